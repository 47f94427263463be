//! Reads the validity period and identity from an X.509 certificate, without verifying it.

use rustls::pki_types::CertificateDer;
use x509_parser::{
    certificate::X509Certificate, extensions::GeneralName, prelude::FromDer, x509::X509Name,
};

/// A certificate's validity period, in Unix seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Validity {
    /// The start of the period, inclusive.
    pub not_before: i64,
    /// The end of the period, inclusive.
    pub not_after: i64,
}

/// A certificate's status at a given time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExpiryStatus {
    /// The validity period has not started.
    NotYetValid,
    /// The certificate is valid and not close to expiry.
    Valid,
    /// The certificate expires within a week and is in the last third of its validity period.
    ExpiringSoon,
    /// The validity period has ended.
    Expired,
}

const EXPIRY_WARNING_SECONDS: i64 = 7 * 24 * 60 * 60;

impl Validity {
    /// Returns the status at `now`, in Unix seconds.
    pub fn status_at(self, now: i64) -> ExpiryStatus {
        let remaining = self.not_after.saturating_sub(now);
        let period = self.not_after.saturating_sub(self.not_before);

        if now < self.not_before {
            ExpiryStatus::NotYetValid
        } else if remaining < 0 {
            ExpiryStatus::Expired
        } else if remaining < EXPIRY_WARNING_SECONDS && remaining < period / 3 {
            ExpiryStatus::ExpiringSoon
        } else {
            ExpiryStatus::Valid
        }
    }
}

/// The identity in a certificate: its first URI `subjectAltName` if that is non-empty, and
/// otherwise its subject.
///
/// A renewed certificate with the same name has the same identity.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Identity {
    /// A URI such as `spiffe://example.org/payments`.
    Uri(String),
    /// The subject's attributes in order, as pairs of OID (such as `2.5.4.3`) and value.
    Subject(Vec<(String, Vec<u8>)>),
}

impl Identity {
    /// Returns an unambiguous encoding of the identity, in which every part is length-prefixed.
    /// Record IDs are derived from it, so it must never change.
    pub fn encoded(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        let mut append = |text: &[u8]| {
            bytes.extend(u64::try_from(text.len()).unwrap_or(u64::MAX).to_be_bytes());
            bytes.extend(text);
        };

        match self {
            Self::Uri(uri) => {
                append(b"uri");
                append(uri.as_bytes());
            }
            Self::Subject(attributes) => {
                append(b"subject");
                for (kind, value) in attributes {
                    append(kind.as_bytes());
                    append(value);
                }
            }
        }
        bytes
    }
}

/// Returns the validity period, or `None` if the certificate cannot be parsed.
pub(super) fn validity(certificate: &CertificateDer<'_>) -> Option<Validity> {
    let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
    let validity = certificate.validity();
    Some(Validity {
        not_before: validity.not_before.timestamp(),
        not_after: validity.not_after.timestamp(),
    })
}

/// Returns the identity, or `None` if the certificate has none or cannot be parsed.
pub(super) fn identity(certificate: &CertificateDer<'_>) -> Option<Identity> {
    let (_, certificate) = X509Certificate::from_der(certificate).ok()?;

    let Ok(alternative_names) = certificate.subject_alternative_name() else {
        // The extension is repeated or malformed.
        return None;
    };
    if let Some(extension) = alternative_names
        && let Some(uri) = first_uri(&extension.value.general_names)
        && !uri.is_empty()
    {
        return Some(Identity::Uri(uri.to_owned()));
    }

    subject_identity(certificate.subject())
}

fn first_uri<'a>(names: &[GeneralName<'a>]) -> Option<&'a str> {
    for name in names {
        if let GeneralName::URI(uri) = name {
            return Some(uri);
        }
    }
    None
}

/// Returns the identity of `subject`, or `None` if it is empty.
fn subject_identity(subject: &X509Name<'_>) -> Option<Identity> {
    let mut attributes = Vec::new();
    for attribute in subject.iter_attributes() {
        let oid = attribute.attr_type().to_id_string();
        // The value omits its ASN.1 string type, because a CA may choose another one on renewal.
        let value = attribute.attr_value().data.to_vec();
        attributes.push((oid, value));
    }

    if attributes.is_empty() {
        return None;
    }
    Some(Identity::Subject(attributes))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Record IDs are derived from these bytes.
    #[test]
    fn encoded_identity_is_stable_across_versions() {
        let uri = Identity::Uri("u".into()).encoded();
        assert_eq!(uri, b"\0\0\0\0\0\0\0\x03uri\0\0\0\0\0\0\0\x01u");

        let subject = Identity::Subject(vec![("2.5".into(), b"v".to_vec())]).encoded();
        assert_eq!(
            subject,
            b"\0\0\0\0\0\0\0\x07subject\0\0\0\0\0\0\0\x032.5\0\0\0\0\0\0\0\x01v"
        );
    }
}
