//! Verifies server certificates for `upstream.tls.verify = false` and for PostgreSQL's `sslmode`,
//! where the *standard rules*, those that rustls applies by default, are too strict.
//!
//! The commands in PostgreSQL's manual create certificates that OpenSSL accepts and rustls does
//! not: X.509 v1, self-signed and marked as a CA, or with the host only in the common name. This
//! module accepts them if they are *trusted directly*: the certificate is itself in the CA file, or
//! a CA in that file without name constraints has signed it.
//!
//! Unless verification is off, the leaf certificate must pass two checks:
//!
//! 1. The leaf is trusted directly, or its chain is valid by the standard rules.
//! 2. One of its alternative names (`subjectAltName`) matches the host. If the leaf is trusted
//!    directly, its common name may match instead. [`Verification::Issuer`] skips this check.
//!
//! The handshake's signatures are verified with the leaf's raw public key, because the usual
//! functions of rustls would reject a v1 certificate.

use std::net::IpAddr;

use rustls::{
    CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    client::{
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor, verify_server_name,
    },
    crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key},
    pki_types::{CertificateDer, ServerName, SignatureVerificationAlgorithm, UnixTime},
    server::ParsedCertificate,
};
use x509_parser::{
    certificate::X509Certificate, extensions::GeneralName, prelude::FromDer, time::ASN1Time,
    x509::X509Version,
};

use super::{Setting, SettingsError, certificates, provider, roots};

/// How a client verifies the server's certificate. In every case, the server must prove that it
/// holds the key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Verification {
    /// The issuer and the host name, by the rules that rustls applies by default.
    #[default]
    Standard,
    /// Only the issuer, like PostgreSQL's `sslmode=verify-ca`. It requires
    /// [`ClientSettings::ca`](super::ClientSettings::ca).
    Issuer,
    /// Like `Issuer`, and also the host name, like `sslmode=verify-full`.
    IssuerAndName,
    /// Any certificate is accepted.
    None,
}

/// Implements every [`Verification`] but the standard one.
#[derive(Debug)]
pub(super) struct Verifier {
    verification: Verification,
    /// The certificates in the CA file.
    trusted: Vec<CertificateDer<'static>>,
    /// The same certificates as trust anchors, for verifying chains.
    roots: RootCertStore,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    /// Creates a verifier that trusts the certificates in the PEM text `ca`, or none without it.
    ///
    /// # Errors
    /// Fails if `ca` has no certificate or an invalid one.
    pub(super) fn new(
        verification: Verification,
        ca: Option<&[u8]>,
    ) -> Result<Self, SettingsError> {
        let mut verifier = Self {
            verification,
            trusted: Vec::new(),
            roots: RootCertStore::empty(),
            algorithms: provider().signature_verification_algorithms,
        };

        if let Some(ca) = ca {
            verifier.trusted =
                certificates(ca).map_err(|reason| SettingsError::new(Setting::Ca, reason))?;
            verifier.roots = roots(ca)?;
        }
        Ok(verifier)
    }

    /// Verifies by the standard rules that `intermediates` lead from the leaf to the CA file.
    fn verify_chain(
        &self,
        leaf_der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let parsed = ParsedCertificate::try_from(leaf_der)?;
        verify_server_cert_signed_by_trust_anchor(
            &parsed,
            &self.roots,
            intermediates,
            now,
            self.algorithms.all,
        )
    }

    /// Returns whether the leaf is valid at `now`, and either is in the CA file or was signed by a
    /// CA in that file that has no name constraints.
    ///
    /// A CA's name constraints limit the names for which it may issue certificates. Such a CA is
    /// excluded, because nothing here would check a common name or a v1 certificate against them.
    fn is_trusted_directly(
        &self,
        leaf_der: &CertificateDer<'_>,
        leaf: &X509Certificate<'_>,
        now: UnixTime,
    ) -> bool {
        let Ok(time) = ASN1Time::from_timestamp(now.as_secs().cast_signed()) else {
            return false;
        };
        if !leaf.validity().is_valid_at(time) {
            return false;
        }

        self.trusted.iter().any(|trusted| {
            trusted == leaf_der || self.is_unconstrained_issuer(trusted, leaf_der, leaf, now)
        })
    }

    /// Returns whether `ca` has no name constraints and has signed the leaf. A leaf other than v1
    /// must also have a valid chain by the standard rules.
    fn is_unconstrained_issuer(
        &self,
        ca: &CertificateDer<'_>,
        leaf_der: &CertificateDer<'_>,
        leaf: &X509Certificate<'_>,
        now: UnixTime,
    ) -> bool {
        let Ok(ca) = parse(ca) else {
            return false;
        };
        let Ok(None) = ca.name_constraints() else {
            return false;
        };

        // Extensions can restrict what a certificate is for, and `verify_chain` checks them. A v1
        // certificate has none, and `verify_chain` would reject it for its version.
        let is_v1 = leaf.version() == X509Version::V1;
        if !is_v1 && self.verify_chain(leaf_der, &[], now).is_err() {
            return false;
        }

        // `verify_chain` accepts any trusted CA, so only this check shows that the signer is `ca`.
        let signed_part = leaf.tbs_certificate.as_ref();
        let signature = &leaf.signature_value.data;
        is_signed_by(&ca, self.algorithms.all, signed_part, signature)
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf_der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.verification == Verification::None {
            return Ok(ServerCertVerified::assertion());
        }

        let leaf = parse(leaf_der)?;
        let is_trusted_directly = self.is_trusted_directly(leaf_der, &leaf, now);
        if !is_trusted_directly {
            self.verify_chain(leaf_der, intermediates, now)?;
        }
        if self.verification == Verification::Issuer {
            return Ok(ServerCertVerified::assertion());
        }

        let has_name = has_alternative_name(leaf_der, host)
            || (is_trusted_directly && has_common_name(&leaf, &host.to_str()));
        if has_name {
            Ok(ServerCertVerified::assertion())
        } else {
            Err(CertificateError::NotValidForName.into())
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let signer = parse(certificate)?;
        let signature = signed.signature();

        // rustls verifies with a raw key only for TLS 1.3. In TLS 1.2, one signature scheme can
        // stand for several algorithms, so each of them is tried.
        for (scheme, algorithms) in self.algorithms.mapping {
            if *scheme == signed.scheme && is_signed_by(&signer, algorithms, message, signature) {
                return Ok(HandshakeSignatureValid::assertion());
            }
        }
        Err(CertificateError::BadSignature.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let signer = parse(certificate)?;
        let public_key = signer.public_key().raw.into();
        verify_tls13_signature_with_raw_key(message, &public_key, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

fn parse<'c>(der: &'c CertificateDer<'_>) -> Result<X509Certificate<'c>, Error> {
    match X509Certificate::from_der(der) {
        Ok((_, certificate)) => Ok(certificate),
        Err(_) => Err(CertificateError::BadEncoding.into()),
    }
}

/// Returns whether the key of `signer` made `signature` for `message` with one of `algorithms`.
fn is_signed_by(
    signer: &X509Certificate<'_>,
    algorithms: &[&dyn SignatureVerificationAlgorithm],
    message: &[u8],
    signature: &[u8],
) -> bool {
    let key = &signer.public_key().subject_public_key.data;
    algorithms
        .iter()
        .any(|algorithm| algorithm.verify_signature(key, message, signature).is_ok())
}

/// Returns whether a `subjectAltName` matches `host`, by the standard rules.
fn has_alternative_name(leaf_der: &CertificateDer<'_>, host: &ServerName<'_>) -> bool {
    ParsedCertificate::try_from(leaf_der)
        .is_ok_and(|parsed| verify_server_name(&parsed, host).is_ok())
}

/// Returns whether the common name matches `host`. Any alternative name of the host's type, IP
/// address or DNS name, overrides the common name, which then never matches (RFC 6125 §6.4.4).
fn has_common_name(leaf: &X509Certificate<'_>, host: &str) -> bool {
    let Some(common_name) = first_common_name(leaf) else {
        return false;
    };
    let alternatives = match leaf.subject_alternative_name() {
        Ok(Some(extension)) => extension.value.general_names.as_slice(),
        Ok(None) => &[],
        Err(_) => return false,
    };

    if host.parse::<IpAddr>().is_ok() {
        let is_overridden = alternatives
            .iter()
            .any(|name| matches!(name, GeneralName::IPAddress(_)));
        !is_overridden && common_name.eq_ignore_ascii_case(host)
    } else {
        let is_overridden = alternatives
            .iter()
            .any(|name| matches!(name, GeneralName::DNSName(_)));
        !is_overridden && matches_dns_name(common_name, host)
    }
}

/// Returns the subject's first common name, or `None` if it is absent or is not UTF-8 text.
fn first_common_name<'c>(certificate: &'c X509Certificate<'_>) -> Option<&'c str> {
    let attribute = certificate.subject().iter_common_name().next()?;
    attribute.as_str().ok()
}

/// Returns whether `host` matches `pattern`, in which a leading `*` stands for one label.
fn matches_dns_name(pattern: &str, host: &str) -> bool {
    if let Some(pattern_parent) = pattern.strip_prefix("*.")
        && let Some((_, host_parent)) = host.split_once('.')
    {
        return pattern_parent.eq_ignore_ascii_case(host_parent);
    }
    pattern.eq_ignore_ascii_case(host)
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType, KeyPair};

    use super::*;

    /// Returns the parameters of an unexpired certificate with these names.
    fn named(common_name: &str, alternatives: &[&str]) -> CertificateParams {
        let alternatives: Vec<_> = alternatives.iter().map(ToString::to_string).collect();
        let mut params = CertificateParams::new(alternatives).unwrap();
        params
            .distinguished_name
            .push(DnType::CommonName, common_name);
        params.not_after = rcgen::date_time_ymd(4000, 1, 1);
        params
    }

    /// Returns whether a trusted, self-signed certificate is accepted for `host`.
    fn accepts(params: CertificateParams, host: &str) -> bool {
        let key = KeyPair::generate().unwrap();
        let certificate = params.self_signed(&key).unwrap();
        let verifier = Verifier {
            verification: Verification::IssuerAndName,
            trusted: vec![certificate.der().clone()],
            roots: RootCertStore::empty(),
            algorithms: provider().signature_verification_algorithms,
        };

        let host = ServerName::try_from(host).unwrap();
        let result =
            verifier.verify_server_cert(certificate.der(), &[], &host, &[], UnixTime::now());
        result.is_ok()
    }

    #[test]
    fn common_name_counts_unless_an_alternative_name_overrides_it() {
        assert!(accepts(named("DB.test", &[]), "db.test"));
        assert!(accepts(named("*.db.test", &[]), "a.db.test"));
        assert!(accepts(named("other.test", &["db.test"]), "db.test"));
        assert!(accepts(named("10.0.0.1", &["db.test"]), "10.0.0.1"));

        assert!(!accepts(named("*.db.test", &[]), "a.b.db.test"));
        assert!(!accepts(named("*.0.0.1", &[]), "10.0.0.1"));
        assert!(!accepts(named("db.test", &["other.test"]), "db.test"));
    }

    #[test]
    fn trusted_certificate_expires() {
        let mut expired = named("db.test", &["db.test"]);
        expired.not_after = rcgen::date_time_ymd(2000, 1, 1);

        assert!(!accepts(expired, "db.test"));
    }
}
