//! Reads the validity period and identity from an X.509 certificate, without verifying it.

use rustls::pki_types::CertificateDer;
use x509_parser::{certificate::X509Certificate, extensions::GeneralName, prelude::FromDer};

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
        if now < self.not_before {
            ExpiryStatus::NotYetValid
        } else if remaining < 0 {
            ExpiryStatus::Expired
        } else if remaining < EXPIRY_WARNING_SECONDS
            && remaining < self.not_after.saturating_sub(self.not_before) / 3
        {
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
    // A duplicate or malformed `subjectAltName` extension yields no identity.
    if let Some(names) = certificate.subject_alternative_name().ok()? {
        let uri = names.value.general_names.iter().find_map(|name| {
            if let GeneralName::URI(uri) = name {
                Some((*uri).to_owned())
            } else {
                None
            }
        });
        if let Some(uri) = uri.filter(|uri| !uri.is_empty()) {
            return Some(Identity::Uri(uri));
        }
    }
    // Use the decoded text, because a CA may choose another ASN.1 string type on renewal.
    let value = |attribute: &x509_parser::x509::AttributeTypeAndValue<'_>| match attribute.as_str()
    {
        Ok(text) => text.as_bytes().to_vec(),
        Err(_) => attribute.attr_value().data.to_vec(),
    };
    let attributes: Vec<_> = certificate
        .subject()
        .iter_attributes()
        .map(|attribute| (attribute.attr_type().to_id_string(), value(attribute)))
        .collect();
    (!attributes.is_empty()).then_some(Identity::Subject(attributes))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Record IDs are derived from these bytes.
    #[test]
    fn encoded_identity_is_stable_across_versions() {
        assert_eq!(
            Identity::Uri("u".into()).encoded(),
            b"\0\0\0\0\0\0\0\x03uri\0\0\0\0\0\0\0\x01u"
        );
        let subject = Identity::Subject(vec![("2.5".into(), b"v".to_vec())]).encoded();
        assert_eq!(
            subject,
            b"\0\0\0\0\0\0\0\x07subject\0\0\0\0\0\0\0\x032.5\0\0\0\0\0\0\0\x01v"
        );
    }
}
