//! The TLS client, PEM parsing and handshake diagnostics. The listener side is in [`server`].
//!
//! All connections use rustls with the aws-lc-rs provider, and TLS 1.2 or 1.3. Early data (0-RTT)
//! is disabled because it can be replayed, which could execute a request twice.

mod certificate;
pub(crate) mod server;
mod verifier;

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use memchr::memmem;
use rustls::{
    AlertDescription, CertificateError, ClientConfig, Error, ProtocolVersion, RootCertStore,
    SignatureScheme,
    client::ResolvesClientCert,
    crypto::CryptoProvider,
    pki_types::{CertificateDer, InvalidDnsNameError, PrivateKeyDer, ServerName, pem::PemObject},
    sign::CertifiedKey,
};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite},
    time::Instant,
};
use tokio_rustls::{TlsConnector, client::TlsStream};

use self::verifier::Verifier;
pub(crate) use self::{
    certificate::{ExpiryStatus, Identity, Validity},
    verifier::Verification,
};

/// The ALPN protocol ID of HTTP/2.
pub(crate) const ALPN_H2: &[u8] = b"h2";
/// The ALPN protocol ID of HTTP/1.1.
pub(crate) const ALPN_H1: &[u8] = b"http/1.1";

/// Unvalidated settings for a TLS [`Client`]. Certificates and keys are PEM, so it must not derive
/// `Debug`.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct ClientSettings {
    /// Trusted CA certificates, or `None` for the system trust store.
    pub ca: Option<Vec<u8>>,
    /// The client certificate, followed by its chain.
    pub cert: Option<Vec<u8>>,
    /// The client's private key.
    pub key: Option<Vec<u8>>,
    /// The name expected in the server's certificate. Defaults to the host being connected to.
    pub server_name: Option<String>,
    /// How the server's certificate is verified.
    pub verification: Verification,
}

/// An invalid value in [`ClientSettings`] or [`server::ServerSettings`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SettingsError {
    /// The setting that is invalid.
    pub setting: Setting,
    /// A description of the error for the operator.
    pub reason: String,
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

/// A validated TLS client configuration. Two clients are equal if their settings are. `Debug` omits
/// the settings, which include the private key.
#[derive(Clone, derive_more::Debug)]
#[debug("Client {{ name: {name:?}, .. }}")]
pub struct Client {
    pub(crate) settings: ClientSettings,
    /// The validity period of the client certificate, if there is one.
    validity: Option<Validity>,
    name: Option<ServerName<'static>>,
    config: Arc<ClientConfig>,
    /// Whether the server has requested a client certificate in any handshake so far.
    cert_requested: Arc<AtomicBool>,
}

impl PartialEq for Client {
    fn eq(&self, other: &Self) -> bool {
        self.settings == other.settings
    }
}

impl Eq for Client {}

impl Client {
    /// Creates a client.
    ///
    /// # Errors
    /// Fails if a setting cannot be parsed, or the certificate and key do not form a pair.
    pub fn new(settings: ClientSettings) -> Result<Self, SettingsError> {
        let invalid = |setting, reason: String| SettingsError { setting, reason };
        let builder = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(|error| invalid(Setting::Ca, error.to_string()))?;
        let builder = if settings.verification == Verification::Standard {
            builder.with_root_certificates(roots(settings.ca.as_deref())?)
        } else {
            let trusted = settings.ca.as_deref().map(certificates).transpose();
            builder
                .dangerous()
                .with_custom_certificate_verifier(Arc::new(Verifier {
                    verification: settings.verification,
                    trusted: trusted
                        .map_err(|reason| invalid(Setting::Ca, reason))?
                        .unwrap_or_default(),
                    roots: if settings.ca.is_some() {
                        roots(settings.ca.as_deref())?
                    } else {
                        RootCertStore::empty()
                    },
                    algorithms: provider().signature_verification_algorithms,
                }))
        };
        let mut validity = None;
        let mut config = match (&settings.cert, &settings.key) {
            (None, None) => builder.with_no_client_auth(),
            (Some(_), None) => {
                return Err(invalid(
                    Setting::Key,
                    "`key` is required when `cert` is set".to_owned(),
                ));
            }
            (None, Some(_)) => {
                return Err(invalid(
                    Setting::Cert,
                    "`cert` is required when `key` is set".to_owned(),
                ));
            }
            (Some(cert), Some(key)) => {
                let chain = certificates(cert).map_err(|reason| invalid(Setting::Cert, reason))?;
                validity = chain.first().and_then(|leaf| certificate::validity(leaf));
                let key = private_key(key).map_err(|reason| invalid(Setting::Key, reason))?;
                builder
                    .with_client_auth_cert(chain, key)
                    .map_err(|error| invalid(Setting::Key, error.to_string()))?
            }
        };
        let name = settings.server_name.as_deref().map(server_name).transpose();
        let name = name.map_err(|error| invalid(Setting::ServerName, error.to_string()))?;
        let cert_requested = Arc::new(AtomicBool::new(false));
        let resolver = Arc::clone(&config.client_auth_cert_resolver);
        config.client_auth_cert_resolver = Arc::new(RecordingResolver {
            resolver,
            cert_requested: Arc::clone(&cert_requested),
        });
        Ok(Self {
            settings,
            validity,
            name,
            config: Arc::new(config),
            cert_requested,
        })
    }

    /// Returns the validity period of the client certificate, or `None` if it is absent or cannot
    /// be parsed.
    pub fn validity(&self) -> Option<Validity> {
        self.validity
    }

    /// Returns the rustls configuration, which does not include [`ClientSettings::server_name`].
    pub(crate) fn config(&self) -> Arc<ClientConfig> {
        Arc::clone(&self.config)
    }

    /// Performs a TLS handshake with `host` over `stream`, offering the protocols in `alpn`.
    ///
    /// A TLS 1.3 server rejects a client certificate only after the client has finished its
    /// handshake. This function waits briefly for that rejection, so that it is not mistaken for a
    /// request that was sent and got no response.
    ///
    /// # Errors
    /// Returns the handshake error. [`explain_error`] turns it into advice.
    pub async fn connect<S>(
        &self,
        host: &str,
        stream: S,
        alpn: &[&[u8]],
    ) -> io::Result<TlsStream<S>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let name = self
            .name
            .clone()
            .map_or_else(|| server_name(host), Ok)
            .map_err(io::Error::other)?;
        let connector = TlsConnector::from(Arc::clone(&self.config));
        let started = Instant::now();
        let protocols = alpn.iter().map(|protocol| protocol.to_vec()).collect();
        let mut stream = connector.with_alpn(protocols).connect(name, stream).await?;
        let is_tls13 = stream.get_ref().1.protocol_version() == Some(ProtocolVersion::TLSv1_3);
        if is_tls13 && self.cert_requested.load(Relaxed) {
            // A certificate rejection arrives after one round trip, about the duration of the
            // handshake. Allow twice that.
            let timeout = MIN_CERT_ACCEPTANCE_WAIT.max(started.elapsed().saturating_mul(2));
            if let Ok(result) =
                tokio::time::timeout(timeout, wait_for_cert_acceptance(&mut stream)).await
            {
                result?;
            }
        }
        Ok(stream)
    }
}

/// Minimum time to wait for a TLS 1.3 server to accept or reject the client certificate. If the
/// server sends nothing, the certificate is assumed to be accepted.
const MIN_CERT_ACCEPTANCE_WAIT: Duration = Duration::from_millis(100);

/// Waits for a session ticket or application data, either of which implies that the server accepted
/// the client certificate. Passes TLS records to the session directly, so that application data
/// stays unread for the caller.
async fn wait_for_cert_acceptance<S: AsyncRead + Unpin>(
    stream: &mut TlsStream<S>,
) -> io::Result<()> {
    let (io, session) = stream.get_mut();
    let mut buffer = [0; 4096];
    loop {
        let state = session
            .process_new_packets()
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        if state.plaintext_bytes_to_read() > 0 || session.tls13_tickets_received() > 0 {
            return Ok(());
        }
        let mut input = match io.read(&mut buffer).await? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            length => &buffer[..length],
        };
        while !input.is_empty() {
            session.read_tls(&mut input)?;
            session
                .process_new_packets()
                .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        }
    }
}

/// Wraps a certificate resolver to record that a server requested a client certificate.
#[derive(Debug)]
struct RecordingResolver {
    resolver: Arc<dyn ResolvesClientCert>,
    cert_requested: Arc<AtomicBool>,
}

impl ResolvesClientCert for RecordingResolver {
    fn resolve(&self, hints: &[&[u8]], schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.cert_requested.store(true, Relaxed);
        self.resolver.resolve(hints, schemes)
    }

    fn has_certs(&self) -> bool {
        self.resolver.has_certs()
    }
}

fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::aws_lc_rs::default_provider())
}

fn server_name(text: &str) -> Result<ServerName<'static>, InvalidDnsNameError> {
    ServerName::try_from(text.to_owned())
}

/// Returns the CA certificates in the PEM text `ca`, or the system's if it is `None`.
fn roots(ca: Option<&[u8]>) -> Result<RootCertStore, SettingsError> {
    let mut roots = RootCertStore::empty();
    let invalid = |reason: String| SettingsError {
        setting: Setting::Ca,
        reason,
    };
    let Some(ca) = ca else {
        // Skip unparsable system certificates, since they could not verify any server.
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        if roots.is_empty() {
            return Err(invalid(
                "no system CA certificates found; install them or configure a CA certificate"
                    .to_owned(),
            ));
        }
        return Ok(roots);
    };
    for certificate in certificates(ca).map_err(invalid)? {
        roots
            .add(certificate)
            .map_err(|error| invalid(error.to_string()))?;
    }
    Ok(roots)
}

fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let certificates: Vec<_> = CertificateDer::pem_slice_iter(pem)
        .collect::<Result<_, _>>()
        .map_err(|error| format!("invalid PEM: {error}"))?;
    if certificates.is_empty() {
        return Err("no PEM certificate found".to_owned());
    }
    Ok(certificates)
}

fn private_key(pem: &[u8]) -> Result<PrivateKeyDer<'static>, String> {
    PrivateKeyDer::from_pem_slice(pem).map_err(|error| {
        if memmem::find(pem, b"ENCRYPTED").is_some() {
            "the private key is protected by a passphrase, which is not supported; decrypt it with \
             `openssl pkey`"
                .to_owned()
        } else {
            format!("no PEM private key found: {error}")
        }
    })
}

/// Returns the identity that a [`server::Server`] would derive from the first certificate in `pem`,
/// without verifying it. Returns `None` if the certificate has neither a URI nor a subject.
///
/// # Errors
/// Fails if `pem` contains no parsable certificate.
pub(crate) fn identity(pem: &[u8]) -> Result<Option<Identity>, String> {
    let certificates = certificates(pem)?;
    // `validity` fails only if the certificate cannot be parsed, which `identity` would report as
    // having no name.
    let leaf = certificates
        .first()
        .filter(|leaf| certificate::validity(leaf).is_some());
    Ok(certificate::identity(
        leaf.ok_or("the PEM data is not a valid X.509 certificate")?,
    ))
}

/// Describes a failed handshake and how to fix it. Returns `None` if `error` is not a TLS error.
///
/// `config_table` is the table to mention in the advice, such as `store.tls`.
pub(crate) fn explain_error(
    error: &(dyn std::error::Error + 'static),
    config_table: &str,
) -> Option<String> {
    let error = find_tls_error(error)?;
    let advice = advice(error, config_table);
    Some(format!("{advice} ({error})"))
}

fn advice(error: &Error, config_table: &str) -> String {
    const OLD_SERVER: &str = "the server may have only old cipher suites or TLS versions; enable \
         TLS 1.3 on it, or TLS 1.2 with ECDHE and AES-GCM or ChaCha20";

    if let Error::InvalidCertificate(reason) = error {
        return certificate_advice(reason, config_table);
    }

    // A server sends this alert if it shares no cipher suite with the client. In TLS 1.2, it also
    // stands for a missing client certificate (RFC 5246 §7.4.1.3, §7.4.6).
    if *error == Error::AlertReceived(AlertDescription::HandshakeFailure) {
        return format!("{OLD_SERVER}. If it has those, it may require {config_table}.cert");
    }
    if is_incompatible(error) {
        return OLD_SERVER.to_owned();
    }

    if let Error::AlertReceived(alert) = error
        && is_client_cert_alert(*alert)
    {
        return format!(
            "the server requires a client certificate that it trusts; check {config_table}.cert \
             and {config_table}.key"
        );
    }

    if matches!(error, Error::InvalidMessage(_)) {
        return "the server did not respond with TLS; check that this is its TLS port".to_owned();
    }
    "the TLS handshake failed".to_owned()
}

fn certificate_advice(reason: &CertificateError, config_table: &str) -> String {
    if matches!(
        reason,
        CertificateError::UnknownIssuer | CertificateError::BadSignature
    ) {
        format!(
            "the server's certificate is not trusted; set {config_table}.ca to the CA certificate \
             that signed it"
        )
    } else if matches!(
        reason,
        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. }
    ) {
        format!(
            "the server's certificate does not match the host name; set \
             {config_table}.server_name to a name in the certificate"
        )
    } else {
        "the server's certificate is invalid; check its validity period and key usage, and that it \
         is an X.509 v3 server certificate rather than a CA certificate"
            .to_owned()
    }
}

/// Returns whether the two sides have no TLS version or algorithm in common.
fn is_incompatible(error: &Error) -> bool {
    matches!(
        error,
        Error::PeerIncompatible(_)
            | Error::AlertReceived(
                AlertDescription::ProtocolVersion | AlertDescription::InsufficientSecurity
            )
    )
}

fn is_client_cert_alert(alert: AlertDescription) -> bool {
    matches!(
        alert,
        AlertDescription::CertificateRequired
            | AlertDescription::BadCertificate
            | AlertDescription::UnsupportedCertificate
            | AlertDescription::CertificateRevoked
            | AlertDescription::CertificateExpired
            | AlertDescription::CertificateUnknown
            | AlertDescription::UnknownCA
            | AlertDescription::DecryptError
            | AlertDescription::AccessDenied
    )
}

/// Finds a rustls error in the chain of error sources.
pub(crate) fn find_tls_error<'e>(
    mut error: &'e (dyn std::error::Error + 'static),
) -> Option<&'e Error> {
    loop {
        if let Some(found) = error.downcast_ref::<Error>() {
            return Some(found);
        }
        // `source()` skips the error wrapped by an `io::Error` or an `Arc`, so unwrap those
        // explicitly.
        error = if let Some(shared) =
            error.downcast_ref::<Arc<dyn std::error::Error + Send + Sync>>()
        {
            &**shared
        } else if let Some(inner) = error
            .downcast_ref::<io::Error>()
            .and_then(io::Error::get_ref)
        {
            inner
        } else {
            error.source()?
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn self_signed() -> (Vec<u8>, Vec<u8>) {
        let generated = rcgen::generate_simple_self_signed(["redis.test".to_owned()]).unwrap();
        (
            generated.cert.pem().into_bytes(),
            generated.signing_key.serialize_pem().into_bytes(),
        )
    }

    fn invalid_setting(settings: ClientSettings) -> Setting {
        Client::new(settings).unwrap_err().setting
    }

    #[test]
    fn error_identifies_invalid_setting() {
        let (cert, key) = self_signed();
        let other = self_signed().1;
        let with = |ca: Option<&[u8]>, cert: Option<&[u8]>, key: Option<&[u8]>| ClientSettings {
            ca: ca.map(<[u8]>::to_vec),
            cert: cert.map(<[u8]>::to_vec),
            key: key.map(<[u8]>::to_vec),
            server_name: None,
            verification: Verification::Standard,
        };
        Client::new(with(Some(&cert), Some(&cert), Some(&key))).unwrap();
        Client::new(with(Some(&cert), None, None)).unwrap();
        assert_eq!(
            invalid_setting(with(Some(b"hello"), None, None)),
            Setting::Ca
        );
        assert_eq!(invalid_setting(with(Some(&key), None, None)), Setting::Ca);
        assert_eq!(
            invalid_setting(with(Some(&cert), Some(&cert), None)),
            Setting::Key
        );
        assert_eq!(
            invalid_setting(with(Some(&cert), None, Some(&key))),
            Setting::Cert
        );
        assert_eq!(
            invalid_setting(with(Some(&cert), Some(&key), Some(&key))),
            Setting::Cert
        );
        assert_eq!(
            invalid_setting(with(Some(&cert), Some(&cert), Some(&cert))),
            Setting::Key
        );
        assert_eq!(
            invalid_setting(with(Some(&cert), Some(&cert), Some(&other))),
            Setting::Key
        );
        let invalid_name = ClientSettings {
            server_name: Some("not a name".to_owned()),
            ..with(Some(&cert), None, None)
        };
        assert_eq!(invalid_setting(invalid_name), Setting::ServerName);
    }

    #[test]
    fn encrypted_key_and_missing_key_have_distinct_errors() {
        for text in [
            "-----BEGIN ENCRYPTED PRIVATE KEY-----\nMIHs\n-----END ENCRYPTED PRIVATE KEY-----\n",
            "-----BEGIN EC PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\n\nMIHs\n\
             -----END EC PRIVATE KEY-----\n",
        ] {
            assert!(
                private_key(text.as_bytes())
                    .unwrap_err()
                    .contains("passphrase")
            );
        }
        assert!(
            private_key(b"hello")
                .unwrap_err()
                .contains("no PEM private key found")
        );
    }

    #[test]
    fn debug_output_redacts_private_key() {
        let (cert, key) = self_signed();
        let settings = ClientSettings {
            ca: Some(cert.clone()),
            cert: Some(cert),
            key: Some(key),
            server_name: None,
            verification: Verification::Standard,
        };
        let client = Client::new(settings).unwrap();
        assert!(!format!("{client:?}").contains("PRIVATE"), "{client:?}");
    }

    #[test]
    fn advice_tells_old_servers_from_missing_client_certificates() {
        for (alert, names_suites, names_certificate) in [
            (AlertDescription::HandshakeFailure, true, true),
            (AlertDescription::ProtocolVersion, true, false),
            (AlertDescription::InsufficientSecurity, true, false),
            (AlertDescription::CertificateRequired, false, true),
        ] {
            let advice = advice(&Error::AlertReceived(alert), "store.tls");
            assert_eq!(advice.contains("cipher suites"), names_suites, "{advice}");
            assert_eq!(
                advice.contains("store.tls.cert"),
                names_certificate,
                "{advice}"
            );
        }
    }

    #[test]
    fn wrapped_tls_error_is_explained() {
        let error = io::Error::new(
            io::ErrorKind::InvalidData,
            Error::InvalidCertificate(CertificateError::UnknownIssuer),
        );
        let wrapped = io::Error::other(error);
        assert!(
            explain_error(&wrapped, "store.tls")
                .unwrap()
                .contains("store.tls.ca")
        );
        assert_eq!(explain_error(&io::Error::other("else"), "store.tls"), None);
    }
}
