//! Tests for response encryption: format stability, authentication, key rotation and malformed
//! input.
//!
//! Tests for the stored form of request details, with and without encryption.

use std::time::Duration;

use bytes::Bytes;
use http::{HeaderName, HeaderValue, Method, StatusCode};
use oncegate_core::idempotency::{
    Keyring, RouteName, State, StoreKey, StoredBody, StoredResponse, UnknownReason,
    record::{
        codec,
        details::{MAX_REFERENCES, MAX_SOURCE_LEN, MAX_VALUE_LEN, Reference},
    },
    samples::record,
};
use proptest::{collection::vec, prelude::*};

use super::*;

const ID: RecordId = RecordId([0xA5; 32]);

fn secret(seed: u8) -> StoreKey {
    StoreKey::new([seed; 32])
}

fn encoder(keys: impl IntoIterator<Item = Option<StoreKey>>) -> RecordEncoder {
    RecordEncoder::new(&Keyring::new(keys))
}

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

/// The encrypted fixtures were produced independently, with libsodium and another HMAC
/// implementation.
#[test]
fn golden_records_decrypt() {
    let secret = StoreKey::new((0..32).collect::<Vec<u8>>().try_into().unwrap());
    let encoder = encoder([Some(secret)]);
    for (name, encrypted, plain) in [
        (
            "completed",
            include_str!("../../../../tests/fixtures/formats/v1/records/completed-encrypted.hex"),
            include_str!("../../../../tests/fixtures/formats/v1/records/completed.hex"),
        ),
        (
            "unknown-upstream-status",
            include_str!(
                "../../../../tests/fixtures/formats/v1/records/unknown-upstream-status-encrypted.hex"
            ),
            include_str!(
                "../../../../tests/fixtures/formats/v1/records/unknown-upstream-status.hex"
            ),
        ),
    ] {
        assert_eq!(
            encoder.decode(&ID, &unhex(encrypted)),
            codec::decode(&ID, &unhex(plain)),
            "{name}"
        );
        assert!(encoder.decode(&ID, &unhex(encrypted)).is_ok(), "{name}");
    }
}

#[test]
fn response_is_encrypted_and_header_is_not() {
    let encoder = encoder([Some(secret(1))]);
    for record in [completed(), unknown(Some(response()))] {
        let (encrypted, plain) = (encoder.encode(&ID, &record), codec::encode(&ID, &record));
        assert_eq!(Encoding::of(&encrypted), Some(Encoding::Encrypted));
        assert_eq!(
            encrypted[..codec::HEADER_LEN - 1],
            plain[..codec::HEADER_LEN - 1]
        );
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
    assert_ne!(
        encoder.encode(&ID, &completed()),
        encoder.encode(&ID, &completed())
    );
}

#[test]
fn first_key_encrypts_and_all_keys_decrypt() {
    let (old, new) = (
        encoder([Some(secret(1))]),
        encoder([Some(secret(2)), Some(secret(1))]),
    );
    let by_old = Bytes::from(old.encode(&ID, &completed()));
    let by_new = Bytes::from(new.encode(&ID, &completed()));
    assert_eq!(new.decode(&ID, &by_old), Ok(completed()));
    assert_eq!(new.decode(&ID, &by_new), Ok(completed()));
    assert_eq!(
        old.decode(&ID, &by_new),
        Err(DecodeError::MissingKey(secret(2).id()))
    );
    let no_keys = encoder([]);
    assert_eq!(
        no_keys.decode(&ID, &by_old),
        Err(DecodeError::MissingKey(secret(1).id()))
    );
    assert!(
        DecodeError::MissingKey(secret(1).id())
            .to_string()
            .contains(&secret(1).id().to_string())
    );
}

#[test]
fn plaintext_is_accepted_only_if_listed() {
    let plain = Bytes::from(codec::encode(&ID, &completed()));
    assert_eq!(
        encoder([Some(secret(1))]).decode(&ID, &plain),
        Err(DecodeError::NotEncrypted)
    );
    let stored = Bytes::from(codec::encode(&ID, &unknown(Some(response()))));
    assert_eq!(
        encoder([Some(secret(1))]).decode(&ID, &stored),
        Err(DecodeError::NotEncrypted)
    );
    let enabling = encoder([Some(secret(1)), None]);
    assert_eq!(enabling.decode(&ID, &plain), Ok(completed()));
    assert_eq!(
        Encoding::of(&enabling.encode(&ID, &completed())),
        Some(Encoding::Encrypted)
    );
    let disabling = encoder([None, Some(secret(1))]);
    assert_eq!(
        Encoding::of(&disabling.encode(&ID, &completed())),
        Some(Encoding::Plain)
    );
    assert_eq!(
        disabling.decode(&ID, &enabling.encode(&ID, &completed()).into()),
        Ok(completed())
    );
}

#[test]
fn moved_or_modified_record_is_rejected() {
    let encoder = encoder([Some(secret(1))]);
    let encrypted = encoder.encode(&ID, &completed());
    // Move it to another ID and adjust the ID tag, so that only authentication can detect the
    // move.
    let mut other = ID;
    other.0[0] ^= 1;
    let mut moved = encrypted.clone();
    moved[34..34 + codec::ID_PREFIX_LEN].copy_from_slice(codec::id_prefix(&other));
    assert_eq!(
        encoder.decode(&other, &moved.into()),
        Err(DecodeError::DecryptionFailed(secret(1).id()))
    );
    // Move it to another ID with the same tag.
    other = ID;
    other.0[31] ^= 1;
    assert_eq!(
        encoder.decode(&other, &encrypted.clone().into()),
        Err(DecodeError::DecryptionFailed(secret(1).id()))
    );
    for offset in 1..encrypted.len() {
        let mut changed = encrypted.clone();
        changed[offset] ^= 1;
        let decoded = encoder.decode(&ID, &changed.into());
        assert!(
            decoded.is_err(),
            "change to byte {offset} was not detected: {decoded:?}"
        );
    }
    // Change the encoding to that of an unencrypted record.
    let mut stripped = encrypted.clone();
    Encoding::Plain.set(&mut stripped);
    assert!(encoder.decode(&ID, &stripped.into()).is_err());
}

#[test]
fn truncated_or_empty_ciphertext_is_rejected() {
    let encoder = encoder([Some(secret(1))]);
    let encrypted = encoder.encode(&ID, &completed());
    for length in 0..encrypted.len() {
        assert!(
            encoder
                .decode(&ID, &encrypted[..length].to_vec().into())
                .is_err(),
            "the first {length} bytes"
        );
    }
    let mut claimed = codec::encode(&ID, &record(State::Claimed));
    Encoding::Encrypted.set(&mut claimed);
    let found = encoder.decode(&ID, &claimed.into());
    assert_eq!(
        found,
        Err(DecodeError::Corrupt(
            "marked as encrypted but has no response"
        ))
    );
}

proptest! {
    #[test]
    fn arbitrary_bytes_never_panic(bytes in vec(any::<u8>(), 0..400), offset in 0usize..300, encrypted: bool) {
        let encoder = encoder([Some(secret(1))]);
        let mut good = encoder.encode(&ID, &completed());
        if encrypted {
            let offset = offset.min(good.len());
            good.truncate(offset);
            good.extend_from_slice(&bytes);
        } else {
            good = bytes;
        }
        let _ = encoder.decode(&ID, &good.into());
    }
}

#[test]
fn prefix_decoding_checks_key_and_encryption() {
    let (encrypted, plain) = (encoder([Some(secret(1))]), encoder([]));
    for record in [completed(), unknown(Some(response()))] {
        let bytes: Bytes = encrypted.encode(&ID, &record).into();
        let prefix = bytes.slice(..bytes.len() - 8);
        let decoded = encrypted.decode_prefix(&ID, &prefix).unwrap();
        assert_eq!(
            (decoded.token, decoded.fingerprint),
            (record.token, record.fingerprint)
        );
        assert_eq!(
            encoder([Some(secret(2))]).decode_prefix(&ID, &prefix),
            Err(DecodeError::MissingKey(secret(1).id()))
        );
        for length in 0..codec::response_offset(&ID, &bytes).unwrap().unwrap() + KeyId::LEN {
            assert!(
                encrypted
                    .decode_prefix(&ID, &bytes.slice(..length))
                    .is_err(),
                "{length}"
            );
        }
        let bytes: Bytes = plain.encode(&ID, &record).into();
        let prefix = bytes.slice(..bytes.len() - 8);
        assert_eq!(
            encrypted.decode_prefix(&ID, &prefix),
            Err(DecodeError::NotEncrypted)
        );
        assert!(plain.decode_prefix(&ID, &prefix).is_ok());
        assert!(
            encoder([Some(secret(1)), None])
                .decode_prefix(&ID, &prefix)
                .is_ok()
        );
    }
}

fn references_encoder(seed: Option<u8>) -> RecordEncoder {
    RecordEncoder::new(&Keyring::new([seed.map(|seed| StoreKey::new([seed; 32]))]))
}

fn longest(state: State) -> Record {
    let reference = Reference {
        source: "s".repeat(MAX_SOURCE_LEN),
        value: "v".repeat(MAX_VALUE_LEN),
    };
    let details = RequestDetails {
        method: Some(Method::from_bytes(&[b'M'; 64]).unwrap()),
        request_id: Some("i".repeat(128)),
        trace_id: Some([7; 16]),
        references: References::Plain(vec![reference; MAX_REFERENCES]),
        stamp: Some(oncegate_core::idempotency::Stamp {
            uuid: [1; 16],
            field_hash: [2; 4],
        }),
        first_started_at: Some(3),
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
    let body = StoredBody::Full {
        bytes: vec![b'x'; 20_000].into(),
        trailers: Vec::new(),
    };
    let response = Some(StoredResponse {
        status: Some(StatusCode::BAD_GATEWAY),
        headers: Vec::new(),
        body,
    });
    let unknown = State::Unknown {
        reason: UnknownReason::UpstreamStatus(StatusCode::BAD_GATEWAY),
        response,
    };
    for (seed, state, encoding) in [
        (None, State::Claimed, Encoding::Plain),
        (Some(1), State::Claimed, Encoding::Plain),
        (Some(1), unknown.clone(), Encoding::Encrypted),
        (None, unknown, Encoding::Compressed),
    ] {
        let (encoder, record) = (references_encoder(seed), longest(state));
        let bytes = Bytes::from(encoder.encode(&ID, &record));
        assert_eq!(Encoding::of(&bytes), Some(encoding));
        assert_eq!(
            memchr::memmem::find(&bytes, b"vvvvvvvv").is_none(),
            seed.is_some()
        );
        assert_eq!(encoder.decode(&ID, &bytes).unwrap(), record);
        let prefix = bytes.slice(..codec::SUMMARY_LEN.min(bytes.len()));
        assert_eq!(
            encoder
                .decode_summary(&ID, &prefix, Duration::ZERO)
                .unwrap()
                .details,
            record.details
        );
        if encoding != Encoding::Plain {
            assert_eq!(
                encoder.decode_prefix(&ID, &prefix).unwrap().details,
                record.details
            );
        }
        assert!(!format!("{record:?}").contains("vvvvvvvv"));
    }
}

#[test]
fn undecryptable_references_are_hidden_and_survive_a_rewrite() {
    let (owner, other, claim) = (
        references_encoder(Some(1)),
        references_encoder(Some(2)),
        longest(State::Claimed),
    );
    let is_hidden = |record: &Record| {
        record
            .details
            .as_ref()
            .unwrap()
            .references
            .readable()
            .is_empty()
    };
    let read = other
        .decode(&ID, &owner.encode(&ID, &claim).into())
        .unwrap();
    assert!(is_hidden(&read));
    let rewritten = other.encode(&ID, &read.with_lease_expired());
    assert_eq!(
        owner.decode(&ID, &rewritten.into()).unwrap().details,
        claim.details
    );

    let elsewhere = RecordId([1; 32]);
    assert!(is_hidden(
        &owner
            .decode(&elsewhere, &other.encode(&elsewhere, &read).into())
            .unwrap()
    ));
}
