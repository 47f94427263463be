//! TLS for both sides of the proxy: [`Client`] connects to servers, and [`server`] accepts clients.
//!
//! All connections use rustls with the aws-lc-rs provider, and TLS 1.2 or 1.3. Early data (0-RTT)
//! is disabled because it can be replayed, which could execute a request twice.

mod advice;
mod certificate;
mod client;
pub(crate) mod server;
mod verifier;

use std::sync::Arc;

use memchr::memmem;
use oncegate_core::idempotency::identity::caller::ClientCertificate;
use rustls::{
    RootCertStore,
    crypto::CryptoProvider,
    pki_types::{
        CertificateDer, PrivateKeyDer,
        pem::{self, PemObject},
    },
};

pub(crate) use self::{
    advice::{explain_error, find_tls_error},
    certificate::{ExpiryStatus, Validity},
    client::{Client, ClientSettings},
    verifier::Verification,
};

pub(crate) const ALPN_H2: &[u8] = b"h2";
pub(crate) const ALPN_H1: &[u8] = b"http/1.1";

/// Replaces the parser's errors, which quote their input. Even a certificate's PEM may hold a key.
const INVALID_PEM: &str = "invalid PEM: expected Base64 between `-----BEGIN …-----` and \
     `-----END …-----`, each on its own line";

/// rustls presents only version 3 certificates. Before OpenSSL 3.2, `openssl x509 -req` makes
/// version 1 unless it adds an extension.
const OLD_VERSION: &str = "the certificate must be X.509 version 3; have it issued again with an \
     extension, for example by passing `openssl x509 -req` an `-extfile` that contains \
     `basicConstraints=CA:FALSE`";

/// An invalid value in [`ClientSettings`] or [`server::ServerSettings`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SettingsError {
    /// The setting that is invalid.
    pub setting: Setting,
    /// A description of the error for the operator.
    pub reason: String,
}

impl SettingsError {
    fn new(setting: Setting, reason: impl ToString) -> Self {
        Self {
            setting,
            reason: reason.to_string(),
        }
    }
}

/// Identifies the setting that a [`SettingsError`] refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Setting {
    /// The trusted CA certificates.
    Ca,
    /// The local certificate chain.
    Cert,
    /// The local private key.
    Key,
    /// The expected server name.
    ServerName,
}

pub(crate) fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::aws_lc_rs::default_provider())
}

/// A certificate chain and its private key, which have not been checked against each other.
struct Credentials {
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
}

impl Credentials {
    /// Parses the PEM text of the `cert` and `key` settings.
    fn parse(cert: &[u8], key: &[u8]) -> Result<Self, SettingsError> {
        let chain =
            certificates(cert).map_err(|reason| SettingsError::new(Setting::Cert, reason))?;
        if chain.first().is_some_and(certificate::is_before_version_3) {
            return Err(SettingsError::new(Setting::Cert, OLD_VERSION));
        }

        let key = private_key(key).map_err(|reason| SettingsError::new(Setting::Key, reason))?;
        Ok(Self { chain, key })
    }

    /// Returns the validity period of the first certificate, or `None` if it cannot be parsed.
    fn validity(&self) -> Option<Validity> {
        certificate::validity(self.chain.first()?)
    }
}

/// Finds the setting at fault when rustls rejects [`Credentials`].
fn credentials_error(error: rustls::Error) -> SettingsError {
    if let rustls::Error::InvalidCertificate(_) = error {
        return SettingsError::new(Setting::Cert, error);
    }
    if let rustls::Error::InconsistentKeys(_) = error {
        let reason = "the private key does not match the certificate";
        return SettingsError::new(Setting::Key, reason);
    }
    SettingsError::new(Setting::Key, error)
}

fn roots(ca: &[u8]) -> Result<RootCertStore, SettingsError> {
    let trusted = certificates(ca).map_err(|reason| SettingsError::new(Setting::Ca, reason))?;

    let mut roots = RootCertStore::empty();
    for certificate in trusted {
        roots
            .add(certificate)
            .map_err(|error| SettingsError::new(Setting::Ca, error))?;
    }
    Ok(roots)
}

/// Returns the certificates in `pem`. Fails with a message if it is malformed or has none.
fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let certificates: Vec<_> = CertificateDer::pem_slice_iter(pem)
        .collect::<Result<_, _>>()
        .map_err(|_| INVALID_PEM.to_owned())?;
    if certificates.is_empty() {
        return Err("no PEM certificate found".to_owned());
    }
    Ok(certificates)
}

/// Returns the first private key in `pem`. Fails with a message if it has no unencrypted one.
fn private_key(pem: &[u8]) -> Result<PrivateKeyDer<'static>, String> {
    const ENCRYPTED: &str = "the private key is protected by a passphrase, which is not \
        supported; decrypt it with `openssl pkey`";

    match PrivateKeyDer::from_pem_slice(pem) {
        Ok(key) => Ok(key),
        Err(_) if memmem::find(pem, b"ENCRYPTED").is_some() => Err(ENCRYPTED.to_owned()),
        Err(pem::Error::NoItemsFound) => Err("no PEM private key found".to_owned()),
        Err(_) => Err(INVALID_PEM.to_owned()),
    }
}

/// Returns the identity of a client that presents the first certificate in `pem`, without verifying
/// it.
///
/// # Errors
/// Fails if `pem` contains no parsable certificate.
pub(crate) fn identity(pem: &[u8]) -> Result<ClientCertificate, String> {
    match certificates(pem)?.first() {
        Some(leaf) if certificate::validity(leaf).is_some() => Ok(certificate::identity(leaf)),
        Some(_) | None => Err("the PEM data is not a valid X.509 certificate".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encrypted_key_and_missing_key_have_distinct_errors() {
        for encrypted in [
            "-----BEGIN ENCRYPTED PRIVATE KEY-----\nMIHs\n-----END ENCRYPTED PRIVATE KEY-----\n",
            "-----BEGIN EC PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\n\nMIHs\n\
             -----END EC PRIVATE KEY-----\n",
        ] {
            let error = private_key(encrypted.as_bytes()).unwrap_err();
            assert!(error.contains("passphrase"));
        }

        let error = private_key(b"hello").unwrap_err();
        assert!(error.contains("no PEM private key found"));
    }
}
