//! Verifies server certificates by other rules than those of the web, for
//! `upstream.tls.verify = false` and for PostgreSQL's `sslmode`.
//!
//! The commands in PostgreSQL's manual create certificates that OpenSSL accepts and rustls does
//! not: X.509 v1, self-signed and marked as a CA, or with the host only in the common name.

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

/// How a client verifies the server's certificate. In every case, the server must prove that it
/// holds the key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Verification {
    /// The issuer and the host name, by the rules of the web.
    #[default]
    Standard,
    /// The issuer, like libpq. It requires [`ClientSettings::ca`](super::ClientSettings::ca).
    Issuer,
    /// Like `Issuer`, and the host name.
    IssuerAndName,
    /// Any certificate is accepted.
    None,
}

/// Implements every [`Verification`] but the standard one.
#[derive(Debug)]
pub(super) struct Verifier {
    pub(super) verification: Verification,
    /// The trusted certificates, and the same as trust anchors.
    pub(super) trusted: Vec<CertificateDer<'static>>,
    pub(super) roots: RootCertStore,
    pub(super) algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    fn verify_chain(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let leaf = ParsedCertificate::try_from(leaf)?;
        verify_server_cert_signed_by_trust_anchor(
            &leaf,
            &self.roots,
            chain,
            now,
            self.algorithms.all,
        )
    }

    /// Returns whether `leaf` is itself trusted, or was signed by a trusted CA that has no name
    /// constraints. Only such a certificate gets the laxer rules, because they would evade the
    /// constraints in a chain.
    fn is_trusted_directly(
        &self,
        der: &CertificateDer<'_>,
        leaf: &X509Certificate<'_>,
        now: UnixTime,
    ) -> bool {
        let is_issuer = |ca: X509Certificate<'_>| {
            matches!(ca.name_constraints(), Ok(None))
                // A v1 certificate has no extensions, so there is nothing to check but its
                // signature.
                && (leaf.version() == X509Version::V1 || self.verify_chain(der, &[], now).is_ok())
                && is_signed_by(&ca, self.algorithms.all, leaf.tbs_certificate.as_ref(), &leaf.signature_value.data)
        };
        let time = ASN1Time::from_timestamp(now.as_secs().cast_signed());
        time.is_ok_and(|time| leaf.validity().is_valid_at(time))
            && self
                .trusted
                .iter()
                .any(|ca| ca == der || parse(ca).is_ok_and(is_issuer))
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        der: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.verification == Verification::None {
            return Ok(ServerCertVerified::assertion());
        }
        let leaf = parse(der)?;
        let is_direct = self.is_trusted_directly(der, &leaf, now);
        if !is_direct {
            self.verify_chain(der, chain, now)?;
        }
        let has_name = ParsedCertificate::try_from(der)
            .is_ok_and(|leaf| verify_server_name(&leaf, host).is_ok())
            || (is_direct && has_common_name(&leaf, &host.to_str()));
        if has_name || self.verification == Verification::Issuer {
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
        let is_valid = self.algorithms.mapping.iter().any(|(scheme, algorithms)| {
            *scheme == signed.scheme
                && is_signed_by(&signer, algorithms, message, signed.signature())
        });
        if is_valid {
            Ok(HandshakeSignatureValid::assertion())
        } else {
            Err(CertificateError::BadSignature.into())
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature_with_raw_key(
            message,
            &parse(certificate)?.public_key().raw.into(),
            signed,
            &self.algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

fn parse<'c>(der: &'c CertificateDer<'_>) -> Result<X509Certificate<'c>, Error> {
    X509Certificate::from_der(der)
        .map(|(_, certificate)| certificate)
        .map_err(|_| CertificateError::BadEncoding.into())
}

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

/// Returns whether the common name matches `host`, and no alternative name of the host's type
/// overrides it (RFC 6125, section 6.4.4). A leading `*` stands for one label.
fn has_common_name(leaf: &X509Certificate<'_>, host: &str) -> bool {
    let is_address = host.parse::<IpAddr>().is_ok();
    let overrides = |name: &GeneralName<'_>| {
        if is_address {
            matches!(name, GeneralName::IPAddress(_))
        } else {
            matches!(name, GeneralName::DNSName(_))
        }
    };
    let Ok(alternatives) = leaf.subject_alternative_name() else {
        return false;
    };
    let Some(Ok(name)) = leaf
        .subject()
        .iter_common_name()
        .next()
        .map(|name| name.as_str())
    else {
        return false;
    };
    let is_match = match (name.strip_prefix("*."), host.split_once('.')) {
        (Some(domain), Some((_, parent))) if !is_address => domain.eq_ignore_ascii_case(parent),
        _ => name.eq_ignore_ascii_case(host),
    };
    is_match && !alternatives.is_some_and(|names| names.value.general_names.iter().any(overrides))
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType, KeyPair};

    use super::*;

    /// Returns whether a trusted, self-signed certificate with these names is accepted for `host`.
    fn accepts(common_name: &str, alternatives: &[&str], expiry_year: i32, host: &str) -> bool {
        let mut params =
            CertificateParams::new(Vec::from_iter(alternatives.iter().map(|&name| name.into())))
                .unwrap();
        params
            .distinguished_name
            .push(DnType::CommonName, common_name);
        params.not_after = rcgen::date_time_ymd(expiry_year, 1, 1);
        let der = params
            .self_signed(&KeyPair::generate().unwrap())
            .unwrap()
            .der()
            .clone();
        let verifier = Verifier {
            verification: Verification::IssuerAndName,
            trusted: vec![der.clone()],
            roots: RootCertStore::empty(),
            algorithms: crate::tls::provider().signature_verification_algorithms,
        };
        verifier
            .verify_server_cert(&der, &[], &host.try_into().unwrap(), &[], UnixTime::now())
            .is_ok()
    }

    #[test]
    fn common_name_counts_unless_an_alternative_name_overrides_it() {
        assert!(accepts("DB.test", &[], 4000, "db.test"));
        assert!(accepts("*.db.test", &[], 4000, "a.db.test"));
        assert!(accepts("other.test", &["db.test"], 4000, "db.test"));
        assert!(accepts("10.0.0.1", &["db.test"], 4000, "10.0.0.1"));
        assert!(!accepts("*.db.test", &[], 4000, "a.b.db.test"));
        assert!(!accepts("*.0.0.1", &[], 4000, "10.0.0.1"));
        assert!(!accepts("db.test", &["other.test"], 4000, "db.test"));
    }

    #[test]
    fn trusted_certificate_expires() {
        assert!(!accepts("db.test", &["db.test"], 2000, "db.test"));
    }
}
