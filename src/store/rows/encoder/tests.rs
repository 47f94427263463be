//! Tests for the encryption of responses and references: format stability, authentication, key
//! rotation and malformed input.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use http::{HeaderName, HeaderValue, Method, StatusCode};
use oncegate_core::idempotency::{
    KeyId, Keyring, RequestDetails, RouteName, Stamp, State, StoreKey, StoredBody, StoredResponse,
    UnknownReason,
    record::{
        codec,
        details::{MAX_REFERENCES, MAX_SOURCE_LEN, MAX_VALUE_LEN, Reference, References},
    },
    samples::record,
};
use proptest::{collection::vec, prelude::*};

use super::*;

const ID: RecordId = RecordId([0xA5; 32]);

/// Where the fixed-size header of an encoded record holds the first bytes of the record's ID.
const ID_PREFIX_OFFSET: usize = 34;

fn secret(seed: u8) -> StoreKey {
    StoreKey::new([seed; 32])
}

/// Returns an encoder for the entries of `store.encryption_key`, where `None` stands for plaintext.
fn encoder(keys: impl IntoIterator<Item = Option<StoreKey>>) -> RecordEncoder {
    RecordEncoder::new(&Keyring::new(keys))
}

/// Returns a response whose parts all contain "canary", which a test can search for to show that
/// none of them is stored in the clear.
fn response() -> StoredResponse {
    StoredResponse {
        status: Some(StatusCode::CREATED),
        headers: vec![(
            HeaderName::from_static("x-canary"),
            HeaderValue::from_static("canary-in-a-header"),
        )],
        body: StoredBody::Full {
            bytes: Bytes::from_static(b"canary-in-a-body"),
            trailers: vec![(
                HeaderName::from_static("x-trailer"),
                HeaderValue::from_static("canary-in-a-trailer"),
            )],
        },
    }
}

fn completed() -> Record {
    record(State::Completed(response()))
}

fn unknown(stored: Option<StoredResponse>) -> Record {
    record(State::Unknown {
        reason: UnknownReason::UpstreamStatus(StatusCode::BAD_GATEWAY),
        response: stored,
    })
}

/// Decodes a fixture of hexadecimal digits, ignoring any other characters.
fn unhex(text: &str) -> Bytes {
    let digits: Vec<u32> = text
        .chars()
        .filter_map(|digit| digit.to_digit(16))
        .collect();
    digits
        .chunks(2)
        .map(|pair| u8::try_from(pair[0] * 16 + pair[1]).unwrap())
        .collect()
}

/// Returns the key of the encrypted fixtures, which is the bytes 0 to 31.
pub(in crate::store::rows) fn fixture_key() -> StoreKey {
    StoreKey::new(std::array::from_fn(|index| index as u8))
}

pub(in crate::store::rows) fn fixture(name: &str) -> Bytes {
    let root = env!("CARGO_MANIFEST_DIR");
    let path = format!("{root}/tests/fixtures/formats/v1/records/{name}.hex");
    unhex(&std::fs::read_to_string(path).unwrap())
}

/// The encrypted fixtures were produced independently, with libsodium and another HMAC
/// implementation.
#[test]
fn golden_records_decrypt() {
    let encoder = encoder([Some(fixture_key())]);

    for name in ["completed", "unknown-upstream-status"] {
        let encrypted = fixture(&format!("{name}-encrypted"));

        let decrypted = encoder.decode(&ID, &encrypted);

        assert_eq!(decrypted, codec::decode(&ID, &fixture(name)), "{name}");
        assert!(decrypted.is_ok(), "{name}");
    }
}

#[test]
fn response_is_encrypted_and_header_is_not() {
    let encoder = encoder([Some(secret(1))]);

    for record in [completed(), unknown(Some(response()))] {
        let encrypted = encoder.encode(&ID, &record);
        let plain = codec::encode(&ID, &record);

        // The headers differ only in their last byte, which is the encoding.
        let encoding_offset = codec::HEADER_LEN - 1;
        assert_eq!(encrypted[..encoding_offset], plain[..encoding_offset]);
        assert_eq!(Encoding::of(&encrypted), Some(Encoding::Encrypted));

        assert!(!String::from_utf8_lossy(&encrypted).contains("canary"));
        assert_eq!(encoder.decode(&ID, &encrypted.into()), Ok(record));
    }
}

#[test]
fn records_without_response_are_not_encrypted() {
    let encoder = encoder([Some(secret(1))]);

    for record in [record(State::Claimed), unknown(None)] {
        let bytes = encoder.encode(&ID, &record);

        assert_eq!(bytes, codec::encode(&ID, &record));
        assert_eq!(encoder.decode(&ID, &bytes.into()), Ok(record));
    }
}

#[test]
fn encryption_is_randomized() {
    let encoder = encoder([Some(secret(1))]);

    let first = encoder.encode(&ID, &completed());
    let second = encoder.encode(&ID, &completed());

    assert_ne!(first, second);
}

#[test]
fn first_key_encrypts_and_all_keys_decrypt() {
    let old = encoder([Some(secret(1))]);
    let new = encoder([Some(secret(2)), Some(secret(1))]);
    let by_old = Bytes::from(old.encode(&ID, &completed()));
    let by_new = Bytes::from(new.encode(&ID, &completed()));

    assert_eq!(new.decode(&ID, &by_old), Ok(completed()));
    assert_eq!(new.decode(&ID, &by_new), Ok(completed()));
    assert_eq!(
        old.decode(&ID, &by_new),
        Err(DecodeError::MissingKey(secret(2).id()))
    );

    let old_key_id = secret(1).id();
    let error = encoder([]).decode(&ID, &by_old).unwrap_err();
    assert_eq!(error, DecodeError::MissingKey(old_key_id));
    assert!(error.to_string().contains(&old_key_id.to_string()));
}

#[test]
fn plaintext_is_accepted_only_if_listed() {
    let strict = encoder([Some(secret(1))]);
    for record in [completed(), unknown(Some(response()))] {
        let plain = Bytes::from(codec::encode(&ID, &record));
        assert_eq!(strict.decode(&ID, &plain), Err(DecodeError::NotEncrypted));
    }

    // While encryption is being enabled, old records are readable and new ones are encrypted.
    let enabling = encoder([Some(secret(1)), None]);
    let plain = Bytes::from(codec::encode(&ID, &completed()));
    let by_enabling = Bytes::from(enabling.encode(&ID, &completed()));
    assert_eq!(enabling.decode(&ID, &plain), Ok(completed()));
    assert_eq!(Encoding::of(&by_enabling), Some(Encoding::Encrypted));

    // While it is being disabled, old records are readable and new ones are plain.
    let disabling = encoder([None, Some(secret(1))]);
    let by_disabling = disabling.encode(&ID, &completed());
    assert_eq!(disabling.decode(&ID, &by_enabling), Ok(completed()));
    assert_eq!(Encoding::of(&by_disabling), Some(Encoding::Plain));
}

#[test]
fn moved_or_modified_record_is_rejected() {
    let encoder = encoder([Some(secret(1))]);
    let encrypted = encoder.encode(&ID, &completed());
    let unauthentic = Err(DecodeError::DecryptionFailed(secret(1).id()));

    // The record moves to another ID. The ID prefix in its header is adjusted, so that only
    // authentication can detect the move.
    let mut other_id = ID;
    other_id.0[0] ^= 1;
    let mut moved = encrypted.clone();
    moved[ID_PREFIX_OFFSET..][..codec::ID_PREFIX_LEN].copy_from_slice(codec::id_prefix(&other_id));
    assert_eq!(encoder.decode(&other_id, &moved.into()), unauthentic);

    // The record moves to another ID that has the same prefix.
    let mut similar_id = ID;
    similar_id.0[31] ^= 1;
    assert_eq!(
        encoder.decode(&similar_id, &encrypted.clone().into()),
        unauthentic
    );

    // Any changed byte is detected. The loop starts after the first byte, the format version.
    for offset in 1..encrypted.len() {
        let mut changed = encrypted.clone();
        changed[offset] ^= 1;

        let decoded = encoder.decode(&ID, &changed.into());
        assert!(
            decoded.is_err(),
            "change to byte {offset} was not detected: {decoded:?}"
        );
    }

    let mut marked_as_plain = encrypted;
    Encoding::Plain.set(&mut marked_as_plain);
    assert!(encoder.decode(&ID, &marked_as_plain.into()).is_err());
}

#[test]
fn truncated_or_empty_ciphertext_is_rejected() {
    let encoder = encoder([Some(secret(1))]);

    let encrypted = Bytes::from(encoder.encode(&ID, &completed()));
    for length in 0..encrypted.len() {
        let decoded = encoder.decode(&ID, &encrypted.slice(..length));
        assert!(decoded.is_err(), "the first {length} bytes");
    }

    let mut claim = codec::encode(&ID, &record(State::Claimed));
    Encoding::Encrypted.set(&mut claim);
    let expected = DecodeError::Corrupt("marked as encrypted but has no response");
    assert_eq!(encoder.decode(&ID, &claim.into()), Err(expected));
}

proptest! {
    #[test]
    fn arbitrary_bytes_never_panic(
        noise in vec(any::<u8>(), 0..400),
        prefix_len in 0usize..300,
        has_valid_prefix: bool,
    ) {
        let encoder = encoder([Some(secret(1))]);
        let mut bytes = Vec::new();
        if has_valid_prefix {
            bytes = encoder.encode(&ID, &completed());
            bytes.truncate(prefix_len);
        }
        bytes.extend_from_slice(&noise);

        let _ = encoder.decode(&ID, &bytes.into());
    }
}

#[test]
fn prefix_decoding_checks_key_and_encryption() {
    let with_key = encoder([Some(secret(1))]);
    let with_other_key = encoder([Some(secret(2))]);
    let with_key_or_plaintext = encoder([Some(secret(1)), None]);
    let without_key = encoder([]);
    // `decode_prefix` reads a record that is cut off within its response.
    let prefix_of = |bytes: &Bytes| bytes.slice(..bytes.len() - 8);

    for record in [completed(), unknown(Some(response()))] {
        let encrypted = Bytes::from(with_key.encode(&ID, &record));
        let encrypted_prefix = prefix_of(&encrypted);
        let decoded = with_key.decode_prefix(&ID, &encrypted_prefix).unwrap();
        assert_eq!(decoded.token, record.token);
        assert_eq!(decoded.fingerprint, record.fingerprint);
        assert_eq!(
            with_other_key.decode_prefix(&ID, &encrypted_prefix),
            Err(DecodeError::MissingKey(secret(1).id()))
        );

        // A prefix must include the whole key ID.
        let response_offset = codec::response_offset(&ID, &encrypted).unwrap().unwrap();
        for length in 0..response_offset + KeyId::LEN {
            let too_short = encrypted.slice(..length);
            assert!(with_key.decode_prefix(&ID, &too_short).is_err(), "{length}");
        }

        let plain_prefix = prefix_of(&without_key.encode(&ID, &record).into());
        assert_eq!(
            with_key.decode_prefix(&ID, &plain_prefix),
            Err(DecodeError::NotEncrypted)
        );
        assert!(without_key.decode_prefix(&ID, &plain_prefix).is_ok());
        assert!(
            with_key_or_plaintext
                .decode_prefix(&ID, &plain_prefix)
                .is_ok()
        );
    }
}

/// A part of each reference's value in [`with_longest_details`].
const REFERENCE_TEXT: &str = "vvvvvvvv";

/// Returns a record in which every field of the request details has its maximum length.
fn with_longest_details(state: State) -> Record {
    let reference = Reference {
        source: "s".repeat(MAX_SOURCE_LEN),
        value: "v".repeat(MAX_VALUE_LEN),
    };
    let details = RequestDetails {
        method: Some(Method::from_bytes(&[b'M'; 64]).unwrap()),
        request_id: Some("i".repeat(128)),
        trace_id: Some([7; 16]),
        references: References::Plain(vec![reference; MAX_REFERENCES].into()),
        stamp: Some(Stamp {
            uuid: [1; 16],
            field_hash: [2; 4],
        }),
        first_started_at: Some(3),
        other_headers: None,
        sender: None,
        later_fields: vec![9; codec::MAX_LATER_FIELDS_LEN],
    };

    Record {
        details: Some(Arc::new(details)),
        route: RouteName::from("r".repeat(100).as_str()),
        ..record(state)
    }
}

#[test]
fn longest_details_fit_in_a_summary_in_every_encoding() {
    let large_response = StoredResponse {
        status: Some(StatusCode::BAD_GATEWAY),
        headers: Vec::new(),
        body: StoredBody::Full {
            bytes: vec![b'x'; 20_000].into(),
            trailers: Vec::new(),
        },
    };
    let with_response = unknown(Some(large_response)).state;

    // The columns are the key, the record's state, and its encoding.
    for (key, state, encoding) in [
        (None, State::Claimed, Encoding::Plain),
        (Some(secret(1)), State::Claimed, Encoding::Plain),
        (Some(secret(1)), with_response.clone(), Encoding::Encrypted),
        (
            Some(secret(1)),
            with_response.clone(),
            Encoding::CompressedEncrypted,
        ),
        (None, with_response, Encoding::Compressed),
    ] {
        let has_key = key.is_some();
        let encoder = encoder([key]).compress_encrypted(encoding.is_compressed());
        let record = with_longest_details(state);

        let bytes = Bytes::from(encoder.encode(&ID, &record));
        assert_eq!(Encoding::of(&bytes), Some(encoding));
        assert_eq!(encoder.decode(&ID, &bytes).unwrap(), record);

        let are_references_hidden =
            memchr::memmem::find(&bytes, REFERENCE_TEXT.as_bytes()).is_none();
        assert_eq!(are_references_hidden, has_key);
        assert!(!format!("{record:?}").contains(REFERENCE_TEXT));

        // A summary is the record without its response, decoded from its first bytes alone.
        let prefix = bytes.slice(..codec::SUMMARY_LEN.min(bytes.len()));
        let summary = encoder.decode_summary(&ID, &prefix, Duration::ZERO);
        assert_eq!(summary.unwrap().details, record.details);
        if encoding != Encoding::Plain {
            let decoded = encoder.decode_prefix(&ID, &prefix);
            assert_eq!(decoded.unwrap().details, record.details);
        }
    }
}

fn has_readable_references(record: &Record) -> bool {
    let details = record.details.as_ref().unwrap();
    !details.references.readable().is_empty()
}

#[test]
fn undecryptable_references_are_hidden_and_survive_a_rewrite() {
    let owner = encoder([Some(secret(1))]);
    let other = encoder([Some(secret(2))]);
    let claim = with_longest_details(State::Claimed);

    let stored = Bytes::from(owner.encode(&ID, &claim));
    let read_by_other = other.decode(&ID, &stored).unwrap();
    assert!(!has_readable_references(&read_by_other));

    // An instance that cannot decrypt the references writes them back unchanged.
    let rewritten = Bytes::from(other.encode(&ID, &read_by_other.with_lease_expired()));
    let read_by_owner = owner.decode(&ID, &rewritten).unwrap();
    assert_eq!(read_by_owner.details, claim.details);

    // Under another record ID, not even their key decrypts them.
    let other_id = RecordId([1; 32]);
    let moved = Bytes::from(other.encode(&other_id, &read_by_other));
    let read_after_move = owner.decode(&other_id, &moved).unwrap();
    assert!(!has_readable_references(&read_after_move));
}

/// The tag of the response covers the encrypted references too.
#[test]
fn changed_references_are_detected_without_decrypting_them() {
    let encoder = encoder([Some(secret(1))]);
    let stored = encoder.encode(&ID, &with_longest_details(State::Completed(response())));
    let decode = |bytes: Vec<u8>| encoder.decode_partly(&ID, &bytes.into(), |_| false);

    let details = decode(stored.clone()).unwrap().details.unwrap();
    let References::Encrypted(references) = &details.references else {
        panic!("the references should stay encrypted");
    };

    let start = memchr::memmem::find(&stored, references).unwrap();
    for offset in [0, references.len() / 2, references.len() - 1] {
        let mut changed = stored.clone();
        changed[start + offset] ^= 1;

        let expected = DecodeError::DecryptionFailed(secret(1).id());
        assert_eq!(decode(changed), Err(expected));
    }
}
