//! Reads the validity period and identity from an X.509 certificate, without verifying it.
//!
//! Record IDs and caller tags are derived from the identity, so its hashes must never change.
//! `x509-cert`, which the PostgreSQL client uses, cannot replace `x509-parser`: it rejects some
//! certificates that rustls accepts.

use oncegate_core::idempotency::identity::{caller::ClientCertificate, digest::Digest};
use rustls::pki_types::CertificateDer;
use x509_parser::{
    asn1_rs::{Any, Tag},
    certificate::X509Certificate,
    extensions::GeneralName,
    oid_registry::OID_X509_EXT_SUBJECT_ALT_NAME,
    prelude::FromDer,
    x509::{X509Name, X509Version},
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

/// Returns the validity period, or `None` if the certificate cannot be parsed.
pub(super) fn validity(certificate: &CertificateDer<'_>) -> Option<Validity> {
    let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
    let validity = certificate.validity();
    Some(Validity {
        not_before: validity.not_before.timestamp(),
        not_after: validity.not_after.timestamp(),
    })
}

/// Returns whether `certificate` is of X.509 version 1 or 2.
pub(super) fn is_before_version_3(certificate: &CertificateDer<'_>) -> bool {
    X509Certificate::from_der(certificate)
        .is_ok_and(|(_, parsed)| matches!(parsed.version(), X509Version::V1 | X509Version::V2))
}

/// Returns the identity of a client that presents `certificate`.
pub(super) fn identity(certificate: &CertificateDer<'_>) -> ClientCertificate {
    read_names(certificate).unwrap_or(ClientCertificate::Unnamed)
}

fn read_names(certificate: &CertificateDer<'_>) -> Option<ClientCertificate> {
    let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
    let issuer = relative_names(certificate.issuer())?;
    let subject = relative_names(certificate.subject())?;

    let extension = certificate.get_extension_unique(&OID_X509_EXT_SUBJECT_ALT_NAME);
    let alternative_names = match extension.ok()? {
        Some(extension) => children(extension.value)?,
        None => Vec::new(),
    };

    let mut first_uri = None;
    for encoded in &alternative_names {
        if let (_, GeneralName::URI(uri)) = GeneralName::from_der(encoded).ok()? {
            first_uri.get_or_insert(uri);
        }
    }

    let name = match first_uri {
        Some("") | None if subject.is_empty() => return None,
        // A renewal that reorders the subject must find its record instead of executing again.
        Some("") | None => hash_unordered("subject", subject.clone()),
        Some(uri) => hash("uri", &[uri]),
    };
    let all_names = [
        hash("issuer", &issuer),
        hash("subject", &subject),
        hash_unordered("alternative names", alternative_names),
    ];
    Some(ClientCertificate::Named {
        name,
        all_names: hash("all names", &all_names),
    })
}

/// Returns a hash of each relative distinguished name (RFC 5280 §4.1.2.4), or `None` if one is
/// malformed. This reads the DER, because `x509-parser` silently drops a malformed attribute and
/// those after it, which would make different names equal.
fn relative_names(name: &X509Name<'_>) -> Option<Vec<[u8; 32]>> {
    let mut hashes = Vec::new();
    for relative_name in children(name.as_raw())? {
        let mut attributes = Vec::new();
        for attribute in children(relative_name)? {
            let [oid, value] = children(attribute)?[..] else {
                return None;
            };
            // A CA may choose another string type on renewal.
            attributes.push(match decode_string(value) {
                Some(text) => hash("text", &[oid, text.as_bytes()]),
                None => hash("der", &[oid, value]),
            });
        }
        hashes.push(hash_unordered("attributes", attributes));
    }
    Some(hashes)
}

/// Splits a DER sequence or set into its encoded elements. Returns `None` if any byte is missing or
/// left over.
fn children(der: &[u8]) -> Option<Vec<&[u8]>> {
    let ([], parent) = Any::from_der(der).ok()? else {
        return None;
    };

    let mut children = Vec::new();
    let mut unread = parent.data;
    while !unread.is_empty() {
        let (rest, _) = Any::from_der(unread).ok()?;
        children.push(&unread[..unread.len() - rest.len()]);
        unread = rest;
    }
    Some(children)
}

/// The string types besides UTF-8, with the bytes of one character. In practice, a `TeletexString`
/// is Latin-1. Frozen: see `docs/upgrading.md`.
const FIXED_WIDTH_STRINGS: [(Tag, usize); 7] = [
    (Tag::PrintableString, 1),
    (Tag::Ia5String, 1),
    (Tag::NumericString, 1),
    (Tag::VisibleString, 1),
    (Tag::TeletexString, 1),
    (Tag::BmpString, 2),
    (Tag::UniversalString, 4),
];

/// Decodes a DER element to Unicode. Returns `None` unless it is a valid string.
fn decode_string(der: &[u8]) -> Option<String> {
    let (_, element) = Any::from_der(der).ok()?;

    // The first byte includes the class, so only universal, primitive types match.
    let tag = Tag(u32::from(*der.first()?));
    if tag == Tag::Utf8String {
        return String::from_utf8(element.data.to_vec()).ok();
    }
    let (_, bytes_per_character) = FIXED_WIDTH_STRINGS
        .into_iter()
        .find(|(listed, _)| *listed == tag)?;

    let characters = element.data.chunks_exact(bytes_per_character);
    if !characters.remainder().is_empty() {
        return None;
    }
    characters
        .map(|bytes| {
            bytes
                .iter()
                .fold(0, |code, &byte| (code << 8) | u32::from(byte))
        })
        .map(char::from_u32)
        .collect()
}

fn hash(label: &str, parts: &[impl AsRef<[u8]>]) -> [u8; 32] {
    let mut digest = Digest::new("oncegate/certificate/v1");
    digest.part(label.as_bytes());
    for part in parts {
        digest.part(part.as_ref());
    }
    digest.finish()
}

fn hash_unordered(label: &str, mut parts: Vec<impl AsRef<[u8]> + Ord>) -> [u8; 32] {
    parts.sort_unstable();
    hash(label, &parts)
}

#[cfg(test)]
mod tests {
    use hex::FromHex;

    use super::*;

    // The ASN.1 tags that certificates use (RFC 5280 §4.1).
    const INTEGER: u8 = 0x02;
    const BIT_STRING: u8 = 0x03;
    const OCTET_STRING: u8 = 0x04;
    const OID: u8 = 0x06;
    const UTF8_STRING: u8 = 0x0c;
    const PRINTABLE_STRING: u8 = 0x13;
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

    fn with_subject(subject: Vec<u8>) -> ClientCertificate {
        let fields = Fields {
            subject,
            ..Fields::default()
        };
        identity(&fields.encode())
    }

    fn with_common_name(string_type: u8, value: &[u8]) -> ClientCertificate {
        with_subject(name(&[attribute(COMMON_NAME, string_type, value)]))
    }

    fn with_extensions(extensions: &[Vec<u8>]) -> ClientCertificate {
        let fields = Fields {
            extensions: extensions.to_vec(),
            ..Fields::default()
        };
        identity(&fields.encode())
    }

    fn default_identity() -> ClientCertificate {
        with_extensions(&[])
    }

    /// Returns the hash that goes into the record ID.
    fn name_of(certificate: &ClientCertificate) -> [u8; 32] {
        match certificate {
            ClientCertificate::Named { name, .. } => *name,
            ClientCertificate::Unnamed => panic!("the certificate has no name"),
        }
    }

    #[test]
    fn strings_are_compared_as_unicode() {
        for (string_type, value, text, is_same) in [
            (PRINTABLE_STRING, &b"me"[..], "me", true),
            (TELETEX_STRING, b"m\xe9", "mé", true),
            (BMP_STRING, b"\0m\x20\xac", "m€", true),
            (UNIVERSAL_STRING, b"\0\0\0m\0\0\x20\xac", "m€", true),
            (BMP_STRING, b"me", "me", false),
            (BMP_STRING, b"\0me", "m", false),
            (BMP_STRING, b"\xd8\0", "\u{fffd}", false),
            (UTF8_STRING, b"\xff", "\u{fffd}", false),
            (BIT_STRING, b"\0me", "\0me", false),
        ] {
            let one = with_common_name(string_type, value);
            let other = with_common_name(UTF8_STRING, text.as_bytes());

            assert_eq!(one == other, is_same, "{value:?}");
            assert_eq!(name_of(&one) == name_of(&other), is_same, "{value:?}");
        }
    }

    #[test]
    fn reordered_subject_keeps_its_record_id() {
        let mut parts =
            [ORGANIZATION, UUID_OID].map(|oid| element(SET, &attribute(oid, UTF8_STRING, b"us")));
        let original = with_subject(sequence(&parts));
        parts.reverse();
        let reordered = with_subject(sequence(&parts));

        assert_eq!(name_of(&original), name_of(&reordered));
        assert_ne!(original, reordered);
    }

    #[test]
    fn subject_is_never_cut_at_a_malformed_attribute() {
        let organization = attribute(ORGANIZATION, UTF8_STRING, b"us");
        let common_name = attribute(COMMON_NAME, UTF8_STRING, b"me");
        let without_value = sequence(&[element(OID, COMMON_NAME)]);
        let truncated = element(SEQUENCE, &[OID, 9]);

        for malformed in [without_value, truncated] {
            let attributes = [organization.clone(), malformed, common_name.clone()];
            assert_eq!(with_subject(name(&attributes)), ClientCertificate::Unnamed);

            let separate = attributes.map(|attribute| element(SET, &attribute));
            assert_eq!(
                with_subject(sequence(&separate)),
                ClientCertificate::Unnamed
            );
        }
    }

    #[test]
    fn record_id_uses_the_first_valid_uri_unless_it_is_empty() {
        let uri = |text: &[u8]| element(URI_NAME, text);
        let by_uri = with_extensions(&[alternative_names(&[uri(b"a:b")])]);

        for (names, expected) in [
            ([uri(b"a:b"), uri(b"a:a")], &by_uri),
            ([element(X400_NAME, &sequence(&[])), uri(b"a:b")], &by_uri),
            ([uri(b"a:\xff"), uri(b"a:b")], &by_uri),
            ([uri(b""), uri(b"a:b")], &default_identity()),
        ] {
            let identity = with_extensions(&[alternative_names(&names)]);
            assert_eq!(name_of(&identity), name_of(expected));
            assert_ne!(identity, *expected);
        }
    }

    #[test]
    fn repeated_or_malformed_alternative_names_give_no_identity() {
        let names = alternative_names(&[element(URI_NAME, b"a:b")]);
        assert_eq!(
            with_extensions(&[names.clone(), names]),
            ClientCertificate::Unnamed
        );

        let not_a_name = alternative_names(&[element(INTEGER, &[1])]);
        assert_eq!(with_extensions(&[not_a_name]), ClientCertificate::Unnamed);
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

    #[test]
    fn identity_is_stable_across_versions() {
        let [subject, name, all_names] = [
            "3cd68ac6b9dd16b75627be0d88938ede50c7a25b599386016d5a0b377ed2c1a3",
            "25362bafc4a738fee2bfcfaaf46fc70458e677c3f79eaae4cdd19e3f96644aae",
            "5805474e7a140d46d9a5bb8c70e1f1e5e524ef6fb97d611e4de03a55a1943ccb",
        ]
        .map(|digits| <[u8; 32]>::from_hex(digits).unwrap());
        let by_uri = with_extensions(&[alternative_names(&[element(URI_NAME, b"a:b")])]);

        assert_eq!(name_of(&default_identity()), subject);
        assert_eq!(by_uri, ClientCertificate::Named { name, all_names });
    }
}
