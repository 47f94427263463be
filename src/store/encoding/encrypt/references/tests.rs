//! Tests for the stored form of request details, with and without encryption.

use std::time::Duration;

use bytes::Bytes;
use http::{Method, StatusCode};

use super::*;
use crate::idempotency::{
    Keyring, RouteName, State, StoreKey, StoredBody, StoredResponse, UnknownReason, codec,
    details::{MAX_REFERENCES, MAX_SOURCE_LEN, MAX_VALUE_LEN},
    samples,
};

const ID: RecordId = RecordId([0xA5; 32]);

fn encoder(seed: Option<u8>) -> RecordEncoder {
    RecordEncoder::new(&Keyring::new([seed.map(|seed| StoreKey::new([seed; 32]))]))
}

fn longest(state: State) -> Record {
    let reference = Reference { source: "s".repeat(MAX_SOURCE_LEN), value: "v".repeat(MAX_VALUE_LEN) };
    let details = RequestDetails {
        method: Some(Method::from_bytes(&[b'M'; 64]).unwrap()),
        request_id: Some("i".repeat(128)),
        trace_id: Some([7; 16]),
        references: References::Plain(vec![reference; MAX_REFERENCES]),
    };
    Record {
        details: Some(Arc::new(details)),
        route: RouteName::from("r".repeat(100).as_str()),
        ..samples::record(state)
    }
}

#[test]
fn longest_details_fit_in_a_summary_in_every_version() {
    let body = StoredBody::Full { bytes: vec![b'x'; 20_000].into(), trailers: Vec::new() };
    let response = Some(StoredResponse { status: Some(StatusCode::BAD_GATEWAY), headers: Vec::new(), body });
    let unknown = State::Unknown { reason: UnknownReason::UpstreamStatus(StatusCode::BAD_GATEWAY), response };
    for (seed, state, version) in
        [(None, State::Claimed, 4), (Some(1), State::Claimed, 4), (Some(1), unknown.clone(), 5), (None, unknown, 6)]
    {
        let (encoder, record) = (encoder(seed), longest(state));
        let bytes = Bytes::from(encoder.encode(&ID, &record));
        assert_eq!(bytes[0], version);
        assert_eq!(memchr::memmem::find(&bytes, b"vvvvvvvv").is_none(), seed.is_some());
        assert_eq!(encoder.decode(&ID, &bytes).unwrap(), record);
        let prefix = bytes.slice(..codec::summary_len(&bytes).min(bytes.len()));
        assert_eq!(encoder.decode_summary(&ID, &prefix, Duration::ZERO).unwrap().details, record.details);
        if version > 4 {
            assert_eq!(encoder.decode_prefix(&ID, &prefix).unwrap().details, record.details);
        }
        assert!(!format!("{record:?}").contains("vvvvvvvv"));
    }
}

#[test]
fn undecryptable_references_are_hidden_and_survive_a_rewrite() {
    let (owner, other, claim) = (encoder(Some(1)), encoder(Some(2)), longest(State::Claimed));
    let is_hidden = |record: &Record| record.details.as_ref().unwrap().references.readable().is_empty();
    let read = other.decode(&ID, &owner.encode(&ID, &claim).into()).unwrap();
    assert!(is_hidden(&read));
    let rewritten = other.encode(&ID, &read.with_lease_expired());
    assert_eq!(owner.decode(&ID, &rewritten.into()).unwrap().details, claim.details);

    let elsewhere = RecordId([1; 32]);
    assert!(is_hidden(&owner.decode(&elsewhere, &other.encode(&elsewhere, &read).into()).unwrap()));
}
