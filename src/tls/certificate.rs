//! Reads the validity period and identity from an X.509 certificate, without verifying it.
//!
//! A client certificate's identity can name the caller, and is then part of its record IDs. A
//! parser that read it differently would change those IDs, so that retries would execute again.
//! `x509-cert`, which the PostgreSQL client uses, cannot replace `x509-parser`: it reorders the
//! attributes of some subjects, and rejects some certificates that rustls accepts. The tests have
//! examples of both.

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
    /// Without the second condition, a short-lived certificate would always have this status.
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

    // The ASN.1 tags that certificates use (RFC 5280 §4.1).
    const INTEGER: u8 = 0x02;
    const BIT_STRING: u8 = 0x03;
    const OCTET_STRING: u8 = 0x04;
    const OID: u8 = 0x06;
    const UTF8_STRING: u8 = 0x0c;
    const TELETEX_STRING: u8 = 0x14;
    const UTC_TIME: u8 = 0x17;
    const GENERALIZED_TIME: u8 = 0x18;
    const UNIVERSAL_STRING: u8 = 0x1c;
    const BMP_STRING: u8 = 0x1e;
    const SEQUENCE: u8 = 0x30;
    const SET: u8 = 0x31;
    const VERSION: u8 = 0xa0;
    const EXTENSIONS: u8 = 0xa3;

    // The tags of alternative names (RFC 5280 §4.2.1.6).
    const URI_NAME: u8 = 0x86;
    const X400_NAME: u8 = 0xa3;

    // Encoded object identifiers.
    const COMMON_NAME: &[u8] = b"\x55\x04\x03";
    const ORGANIZATION: &[u8] = b"\x55\x04\x0a";
    const SUBJECT_ALT_NAME: &[u8] = b"\x55\x1d\x11";
    const ED25519: &[u8] = b"\x2b\x65\x70";
    /// The OID of the UUID `f81d4fae-7dec-11d0-a765-00a0c91e6bf6`, whose last arc has 128 bits.
    const UUID_OID: &[u8] =
        b"\x69\x83\xf0\x9d\xa7\xeb\xcf\xde\xe0\xc7\xa1\xa7\xb2\xc0\x94\x8c\xc8\xf9\xd7\x76";

    /// Encodes a DER element.
    fn element(tag: u8, content: &[u8]) -> Vec<u8> {
        let [high, low] = u16::try_from(content.len()).unwrap().to_be_bytes();
        let length: &[u8] = match content.len() {
            0..=0x7f => &[low],
            0x80..=0xff => &[0x81, low],
            _ => &[0x82, high, low],
        };
        [&[tag], length, content].concat()
    }

    fn sequence(elements: &[Vec<u8>]) -> Vec<u8> {
        element(SEQUENCE, &elements.concat())
    }

    fn attribute(oid: &[u8], string_type: u8, value: &[u8]) -> Vec<u8> {
        sequence(&[element(OID, oid), element(string_type, value)])
    }

    /// Encodes a name that has all `attributes` in one relative distinguished name.
    fn name(attributes: &[Vec<u8>]) -> Vec<u8> {
        sequence(&[element(SET, &attributes.concat())])
    }

    fn extension(oid: &[u8], value: &[u8]) -> Vec<u8> {
        sequence(&[element(OID, oid), element(OCTET_STRING, value)])
    }

    fn alternative_names(names: &[Vec<u8>]) -> Vec<u8> {
        extension(SUBJECT_ALT_NAME, &sequence(names))
    }

    /// The encoded fields of a certificate, for the cases that rcgen cannot generate.
    struct Fields {
        version: Vec<u8>,
        serial: Vec<u8>,
        not_before: Vec<u8>,
        subject: Vec<u8>,
        extensions: Vec<Vec<u8>>,
    }

    impl Default for Fields {
        /// Returns the fields of a v3 certificate for `CN=me`, valid from 2020 to the end of 9999.
        fn default() -> Self {
            Self {
                version: element(VERSION, &element(INTEGER, &[2])),
                serial: element(INTEGER, &[1]),
                not_before: element(UTC_TIME, b"200101000000Z"),
                subject: name(&[attribute(COMMON_NAME, UTF8_STRING, b"me")]),
                extensions: Vec::new(),
            }
        }
    }

    impl Fields {
        /// Returns a certificate whose key and signature consist of zeros.
        fn encode(self) -> CertificateDer<'static> {
            let algorithm = sequence(&[element(OID, ED25519)]);
            let issuer = name(&[attribute(COMMON_NAME, UTF8_STRING, b"ca")]);
            let not_after = element(GENERALIZED_TIME, b"99991231235959Z");
            // A bit string starts with its number of unused bits. An Ed25519 key then has 32 bytes,
            // and a signature 64.
            let public_key = sequence(&[algorithm.clone(), element(BIT_STRING, &[0; 33])]);

            let mut signed_fields = vec![
                self.version,
                self.serial,
                algorithm.clone(),
                issuer,
                sequence(&[self.not_before, not_after]),
                self.subject,
                public_key,
            ];
            if !self.extensions.is_empty() {
                signed_fields.push(element(EXTENSIONS, &sequence(&self.extensions)));
            }

            let signature = element(BIT_STRING, &[0; 65]);
            sequence(&[sequence(&signed_fields), algorithm, signature]).into()
        }
    }

    fn identity_with_subject(attributes: &[Vec<u8>]) -> Option<Identity> {
        let fields = Fields {
            subject: name(attributes),
            ..Fields::default()
        };
        identity(&fields.encode())
    }

    fn identity_with_extensions(extensions: &[Vec<u8>]) -> Option<Identity> {
        let fields = Fields {
            extensions: extensions.to_vec(),
            ..Fields::default()
        };
        identity(&fields.encode())
    }

    /// Returns the identity of a subject with these OIDs and values.
    fn subject(attributes: &[(&str, &[u8])]) -> Option<Identity> {
        let owned = attributes
            .iter()
            .map(|&(oid, value)| (oid.to_owned(), value.to_vec()));
        Some(Identity::Subject(owned.collect()))
    }

    fn default_identity() -> Option<Identity> {
        subject(&[("2.5.4.3", b"me")])
    }

    #[test]
    fn attributes_of_one_relative_name_are_not_sorted() {
        let organization = attribute(ORGANIZATION, UTF8_STRING, b"us");
        let common_name = attribute(COMMON_NAME, UTF8_STRING, b"me");

        let identity = identity_with_subject(&[organization, common_name]);

        assert_eq!(
            identity,
            subject(&[("2.5.4.10", b"us"), ("2.5.4.3", b"me")])
        );
    }

    #[test]
    fn values_are_not_transcoded_or_validated() {
        let cases: [(u8, &[u8]); 4] = [
            (BMP_STRING, b"\0m\0e"),
            (UNIVERSAL_STRING, b"\0\0\0m\0\0\0e"),
            (TELETEX_STRING, b"m\xe9"),
            (UTF8_STRING, b"m\xff"),
        ];
        for (string_type, value) in cases {
            let identity = identity_with_subject(&[attribute(COMMON_NAME, string_type, value)]);
            assert_eq!(identity, subject(&[("2.5.4.3", value)]), "{string_type}");
        }
    }

    #[test]
    fn unusual_attribute_types_keep_their_text() {
        let cases = [
            // An OID with an arc of more than 64 bits is written in hexadecimal. The `bigint`
            // feature of `asn1-rs` would change that.
            (
                UUID_OID,
                "69 83 f0 9d a7 eb cf de e0 c7 a1 a7 b2 c0 94 8c c8 f9 d7 76",
            ),
            // This is 2.999.1, whose first two arcs share two bytes. The parser wrongly takes both
            // from the first byte. The text is part of record IDs, so it must stay as it is.
            (b"\x88\x37\x01", "3.16.55.1"),
        ];
        for (oid, text) in cases {
            let identity = identity_with_subject(&[attribute(oid, UTF8_STRING, b"me")]);
            assert_eq!(identity, subject(&[(text, b"me")]));
        }
    }

    #[test]
    fn unusable_alternative_names_are_skipped() {
        let uri = element(URI_NAME, b"a:b");
        let x400_address = element(X400_NAME, &sequence(&[]));
        let invalid_utf8 = element(URI_NAME, b"a:\xff");
        for skipped in [x400_address, invalid_utf8] {
            let names = alternative_names(&[skipped, uri.clone()]);
            let expected = Identity::Uri("a:b".to_owned());
            assert_eq!(identity_with_extensions(&[names]), Some(expected));
        }
    }

    #[test]
    fn empty_first_uri_selects_the_subject() {
        let names = alternative_names(&[element(URI_NAME, b""), element(URI_NAME, b"a:b")]);

        assert_eq!(identity_with_extensions(&[names]), default_identity());
    }

    #[test]
    fn repeated_or_malformed_alternative_names_give_no_identity() {
        let names = alternative_names(&[element(URI_NAME, b"a:b")]);
        assert_eq!(identity_with_extensions(&[names.clone(), names]), None);

        let not_a_name = alternative_names(&[element(INTEGER, &[1])]);
        assert_eq!(identity_with_extensions(&[not_a_name]), None);
    }

    #[test]
    fn other_fields_do_not_affect_the_identity() {
        let version_1 = Fields {
            version: Vec::new(),
            ..Fields::default()
        };
        let negative_serial = Fields {
            serial: element(INTEGER, &[0xff]),
            ..Fields::default()
        };
        let long_serial = Fields {
            serial: element(INTEGER, &[1; 32]),
            ..Fields::default()
        };
        let private_extension = Fields {
            extensions: vec![extension(UUID_OID, b"")],
            ..Fields::default()
        };

        for fields in [version_1, negative_serial, long_serial, private_extension] {
            assert_eq!(identity(&fields.encode()), default_identity());
        }
    }

    #[test]
    fn validity_may_last_from_before_1970_to_9999() {
        let fields = Fields {
            not_before: element(UTC_TIME, b"691231235959Z"),
            ..Fields::default()
        };

        let expected = Validity {
            not_before: -1,
            not_after: 253_402_300_799,
        };
        assert_eq!(validity(&fields.encode()), Some(expected));
    }

    /// Record IDs are derived from these bytes. Each part follows its length, which is a big-endian
    /// number of 8 bytes.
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
