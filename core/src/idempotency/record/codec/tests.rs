//! Tests for the record format: golden files, round trips and corrupt input.

use std::assert_matches;

use http::HeaderName;
use proptest::{collection::vec, option, prelude::*};

use super::*;
use crate::idempotency::{
    record::{
        details::{Reference, References, RequestDetails},
        response::set_trace_link,
    },
    samples::{self, record},
};

/// The record ID for which the golden files were written.
const ID: RecordId = RecordId([0xA5; 32]);

/// The length of "create-payment", the route name of [`record`].
const ROUTE_LEN: usize = 14;

/// Where the state data begins in a [`record`], whose details are empty. Each `1` is a length: that
/// of the route name, and that of the details.
const STATE_DATA_OFFSET: usize = HEADER_LEN + 1 + ROUTE_LEN + 1;

const TRACEPARENT: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

fn http_header(name: &'static str, value: &'static str) -> (HeaderName, HeaderValue) {
    (
        HeaderName::from_static(name),
        HeaderValue::from_static(value),
    )
}

fn response() -> StoredResponse {
    StoredResponse {
        status: Some(StatusCode::CREATED),
        headers: vec![
            http_header("content-type", "application/json"),
            http_header("link", "</a>; rel=next"),
            http_header("link", "</b>; rel=prev"),
            http_header("x-empty", ""),
        ],
        body: StoredBody::Full {
            bytes: Bytes::from_static(b"{\"id\":\"pay_1\"}\n"),
            trailers: vec![http_header("x-checksum", "9f31")],
        },
    }
}

struct Golden {
    name: &'static str,
    record: Record,
    /// The contents of the golden file, in hexadecimal.
    file: &'static str,
}

macro_rules! golden {
    ($($name:literal: $state:expr,)*) => {
        vec![$(Golden {
            name: $name,
            record: record($state),
            file: include_str!(concat!(
                "../../../../../tests/fixtures/formats/v1/records/", $name, ".hex"
            )),
        }),*]
    };
}

fn golden() -> Vec<Golden> {
    let not_stored = |status, reason| {
        State::Completed(StoredResponse {
            status,
            headers: Vec::new(),
            body: StoredBody::NotStored(reason),
        })
    };
    let unknown = |reason| State::Unknown {
        reason,
        response: None,
    };
    let ok = Some(StatusCode::OK);

    let bad_gateway = State::Unknown {
        reason: UnknownReason::UpstreamStatus(StatusCode::BAD_GATEWAY),
        response: Some(StoredResponse {
            status: Some(StatusCode::BAD_GATEWAY),
            ..response()
        }),
    };
    let mut traced = response();
    set_trace_link(&mut traced.headers, HeaderValue::from_static(TRACEPARENT));

    golden! {
        "claimed": State::Claimed,
        "completed": State::Completed(response()),
        "completed-traced": State::Completed(traced),
        "completed-too-large": not_stored(ok, NotStored::TooLarge),
        "completed-streamed": not_stored(ok, NotStored::Streamed),
        "completed-broken": not_stored(ok, NotStored::Broken),
        "completed-resolved": not_stored(None, NotStored::Resolved),
        "unknown-response-lost": unknown(UnknownReason::ResponseLost),
        "unknown-upstream-timeout": unknown(UnknownReason::UpstreamTimeout),
        "unknown-upstream-status": bad_gateway,
        "unknown-lease-expired": unknown(UnknownReason::LeaseExpired),
        "unknown-shutdown": unknown(UnknownReason::Shutdown),
        "unknown-internal-error": unknown(UnknownReason::InternalError),
    }
}

fn to_hex(bytes: &[u8]) -> String {
    bytes
        .chunks(32)
        .map(|line| hex::encode(line) + "\n")
        .collect()
}

fn from_hex(file: &str) -> Vec<u8> {
    let digits: String = file.split_whitespace().collect();
    hex::decode(digits).unwrap()
}

fn not_loaded() -> StoredResponse {
    StoredResponse {
        status: None,
        headers: Vec::new(),
        body: StoredBody::NotLoaded,
    }
}

fn encode_claimed() -> Vec<u8> {
    encode(&ID, &record(State::Claimed))
}

fn encode_completed(response: StoredResponse) -> Vec<u8> {
    encode(&ID, &record(State::Completed(response)))
}

fn encode_claimed_with(details: RequestDetails) -> Vec<u8> {
    let mut claimed = record(State::Claimed);
    claimed.details = Some(Arc::new(details));
    encode(&ID, &claimed)
}

fn overwrite(mut bytes: Vec<u8>, offset: usize, replacement: &[u8]) -> Vec<u8> {
    bytes[offset..][..replacement.len()].copy_from_slice(replacement);
    bytes
}

fn decoded(bytes: Vec<u8>) -> Result<Record, DecodeError> {
    decode(&ID, &Bytes::from(bytes))
}

fn decoded_prefix(prefix: &[u8]) -> Result<Record, DecodeError> {
    decode_without_response(&ID, &Bytes::copy_from_slice(prefix))
}

fn corrupt(message: &'static str) -> Result<Record, DecodeError> {
    Err(DecodeError::Corrupt(message))
}

#[test]
fn golden_files_round_trip() {
    for Golden { name, record, file } in golden() {
        assert_eq!(decoded(from_hex(file)).as_ref(), Ok(&record), "{name}");

        let encoded = to_hex(&encode(&ID, &record));
        assert_eq!(
            encoded, file,
            "{name}: the format changed; see docs/upgrading.md"
        );
    }
}

/// The Lua scripts of the Redis backend read the record header at fixed offsets. The values are
/// those of the sample [`record`].
#[test]
fn header_offsets_match_redis_script() {
    let bytes = encode_claimed();

    // The state byte `I` stands for a claim.
    assert_eq!(bytes[..2], [VERSION, b'I']);
    assert_eq!(&bytes[2..18], b"0123456789abcdef", "token");
    assert_eq!(bytes[18..26], 30_000u64.to_be_bytes(), "lease");
    assert_eq!(bytes[26..34], 86_400_000u64.to_be_bytes(), "retention");
    assert_eq!(bytes[34..50], [0xA5; 16], "record ID prefix");
    // The length of the route name follows the record header. A claim has no state data.
    assert_eq!(usize::from(bytes[HEADER_LEN]), ROUTE_LEN);
    assert_eq!(bytes.len(), STATE_DATA_OFFSET);
}

#[test]
fn summary_needs_only_a_prefix() {
    let idle = Duration::from_secs(3);
    let other_id = RecordId([1; 32]);

    for Golden { name, record, .. } in golden() {
        let mut prefix = Bytes::from(encode(&ID, &record));
        if let Some(offset) = response_offset(&ID, &prefix).unwrap() {
            prefix.truncate(offset);
        }

        let summary = decode_summary(&ID, &prefix, idle);
        assert_eq!(summary, Ok(RecordSummary::new(&record, idle)), "{name}");

        let misplaced = decode_summary(&other_id, &prefix, Duration::ZERO);
        assert_eq!(misplaced, Err(DecodeError::WrongId), "{name}");
    }
}

#[test]
fn format_of_request_details_is_stable() {
    let details = RequestDetails {
        method: Some(Method::POST),
        request_id: Some("r".to_owned()),
        trace_id: Some(*b"0123456789abcdef"),
        references: References::Plain(Arc::new([Reference {
            source: "key".to_owned(),
            value: "k".to_owned(),
        }])),
        stamp: Some(Stamp {
            uuid: *b"ABCDEFGHIJKLMNOP",
            field_hash: *b"hash",
        }),
        first_started_at: Some(0x0102),
        other_headers: None,
        sender: None,
        later_fields: b"\x05later".to_vec(),
    };

    // Each part starts with its length in one byte, unless its comment says otherwise.
    let parts: &[&[u8]] = &[
        // The method has 4 bytes.
        b"\x04POST",
        // The request ID has 1 byte.
        b"\x01r",
        // The trace ID has 0x10 bytes.
        b"\x100123456789abcdef",
        // The stamp has 0x14 bytes: 16 for `uuid`, and 4 for `field_hash`.
        b"\x14ABCDEFGHIJKLMNOPhash",
        // The time of the first attempt is a big-endian `u64`.
        b"\x08\0\0\0\0\0\0\x01\x02",
        // The flag 0 means that the references are not encrypted. They have 6 bytes: the source
        // `key` and the value `k`, each after its own length.
        b"\x00\x06\x03key\x01k",
        // The later fields are copied unchanged, and the codec adds no length.
        b"\x05later",
    ];

    // The last byte of a claim without details is the length of the details, 0. The expected bytes
    // have the total length of `parts` there, followed by `parts`.
    let details_len = 68;
    let mut expected = encode_claimed();
    *expected.last_mut().unwrap() = details_len;
    expected.extend(parts.concat());

    assert_eq!(encode_claimed_with(details), expected);
}

#[test]
fn format_of_other_headers_is_stable() {
    let hash = |rules: &[u8; 4], values: &[u8; 12]| HeaderHash {
        rules: *rules,
        values: *values,
    };
    let details = RequestDetails {
        other_headers: Some(AttemptHeaders {
            token: ClaimToken(*b"the claim token."),
            hashes: OtherHeaders {
                operation: hash(b"rul1", b"operation..."),
                user: hash(b"rul2", b"user........"),
                session: hash(b"rul3", b"session....."),
                credentials: hash(b"rul4", b"credentials."),
                filter: HeaderFilter([0xF1; 16]),
            },
            predecessors: [0x0102_0304, 0, 0, 0, 0, 0, 0],
        }),
        later_fields: b"\x05later".to_vec(),
        ..RequestDetails::default()
    };

    // The type `H` and the length 0x7C precede the token.
    let field = [
        &b"H\x7Cthe claim token."[..],
        b"rul1operation...rul2user........rul3session.....rul4credentials.",
        &[0xF1; 16],
        &[1, 2, 3, 4],
        &[0; 24],
    ]
    .concat();
    assert_eq!(field.len(), 2 + 0x7C);

    let encoded = encode_claimed_with(details.clone());
    assert!(encoded.ends_with(&[&field, &details.later_fields[..]].concat()));
    assert_eq!(decoded(encoded).unwrap().details, Some(Arc::new(details)));
}

#[test]
fn format_of_the_sender_hash_is_stable() {
    let other_headers = AttemptHeaders {
        token: ClaimToken([1; 16]),
        hashes: OtherHeaders::default(),
        predecessors: [0; 7],
    };

    for other_headers in [None, Some(other_headers)] {
        let details = RequestDetails {
            other_headers,
            sender: Some(AttemptSender {
                token: ClaimToken(*b"the claim token."),
                hash: HeaderHash {
                    rules: *b"rule",
                    values: *b"sender......",
                },
            }),
            later_fields: b"\x05later".to_vec(),
            ..RequestDetails::default()
        };

        let encoded = encode_claimed_with(details.clone());
        assert!(encoded.ends_with(b"S\x20the claim token.rulesender......\x05later"));
        assert_eq!(decoded(encoded).unwrap().details, Some(Arc::new(details)));
    }
}

#[test]
fn later_fields_are_limited_to_the_room_in_a_summary() {
    let with_later_fields = |length| {
        let details = RequestDetails {
            later_fields: vec![7; length],
            ..RequestDetails::default()
        };
        decoded(encode_claimed_with(details))
    };

    let longest = with_later_fields(256).unwrap();
    assert_eq!(longest.details.unwrap().later_fields, [7; 256]);
    assert_eq!(with_later_fields(257), Err(INVALID_DETAILS));
}

/// The store decrypts and decompresses a record's response before it calls [`decode`].
#[test]
fn only_a_plain_record_is_decoded() {
    const UNDEFINED: u8 = 4;

    for encoding in [
        Encoding::Encrypted as u8,
        Encoding::Compressed as u8,
        Encoding::CompressedEncrypted as u8,
        UNDEFINED,
    ] {
        let mut bytes = encode_completed(response());
        bytes[ENCODING_OFFSET] = encoding;

        // The encoding applies only to the response, so decoding without the response accepts
        // every defined encoding.
        assert_eq!(decoded_prefix(&bytes).is_ok(), encoding != UNDEFINED);
        assert_eq!(decoded(bytes), Err(INVALID_ENCODING));
    }
}

#[test]
fn unsupported_version_is_reported() {
    let mut next_version = encode_claimed();
    next_version[0] = 2;
    assert_eq!(decoded(next_version), Err(DecodeError::Version(2)));

    let other_layout = b"\xFFwhatever".to_vec();
    assert_eq!(decoded(other_layout), Err(DecodeError::Version(255)));

    assert_eq!(decoded(Vec::new()), corrupt("empty value"));
}

#[test]
fn record_under_wrong_id_is_rejected() {
    let bytes = Bytes::from(encode_completed(response()));
    let mut other = ID;
    // This is the last of the 16 bytes of its ID that a record embeds.
    other.0[15] ^= 1;

    assert_eq!(decode(&other, &bytes), Err(DecodeError::WrongId));
}

#[test]
fn invalid_header_bytes_are_rejected() {
    // Each row damages the trailer `x-checksum: 9f31` of `response()`, and keeps its length.
    for (valid, invalid, message) in [
        ("9f31", "9\r\n1", "invalid header value"),
        ("9f31", "9f\n1", "invalid header value"),
        ("9f31", "9\0f1", "invalid header value"),
        ("x-checksum", "X-checksum", "invalid header name"),
        ("x-checksum", "x-check um", "invalid header name"),
        ("x-checksum", "x-check\"um", "invalid header name"),
    ] {
        let bytes = encode_completed(response());
        let offset = memchr::memmem::find(&bytes, valid.as_bytes()).unwrap();

        let damaged = overwrite(bytes, offset, invalid.as_bytes());
        assert_eq!(decoded(damaged), corrupt(message), "{invalid:?}");
    }
}

#[test]
fn invalid_status_is_rejected() {
    let valid = encode_completed(response());
    // In a completed record, the state data starts with the status.
    let with_status =
        |status: u16| overwrite(valid.clone(), STATE_DATA_OFFSET, &status.to_be_bytes());
    assert_eq!(with_status(201), valid);
    assert!(decoded(with_status(999)).is_ok());

    for (status, message) in [
        (1, "status below 200"),
        (100, "status below 200"),
        (199, "status below 200"),
        (1000, "status out of range"),
        (u16::MAX, "status out of range"),
    ] {
        assert_eq!(decoded(with_status(status)), corrupt(message), "{status}");
    }
}

#[test]
fn truncation_and_trailing_bytes_are_rejected() {
    for Golden { name, record, .. } in golden() {
        let bytes = encode(&ID, &record);

        for length in 0..bytes.len() {
            let result = decoded(bytes[..length].to_vec());
            assert_matches!(
                result,
                Err(DecodeError::Corrupt(_)),
                "{name}, the first {length} bytes: {result:?}"
            );
        }

        let mut longer = bytes;
        longer.push(0);
        assert_eq!(decoded(longer), corrupt("trailing bytes"), "{name}");
    }
}

#[test]
fn huge_length_is_rejected_before_allocation() {
    let bytes = encode_completed(response());
    let header = &bytes[..HEADER_LEN];
    // This is 2^63 - 1 in LEB128, where each byte holds seven bits, and its highest bit says that
    // another byte follows.
    let huge = [0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0x7F];

    // The length of the route name is the first field after the record header.
    let huge_route_name = [header, &huge].concat();
    assert_eq!(decoded(huge_route_name), Err(TRUNCATED));

    // The four bytes are an empty route name (0), empty details (0) and the status 200 as a `u16`
    // (0, 200). The number of HTTP headers follows them.
    let huge_header_count = [header, &[0, 0, 0, 200], &huge].concat();
    assert_eq!(decoded(huge_header_count), Err(TRUNCATED));

    // Seven more bits make the number too large for a `u64`.
    let more_than_64_bits = [header, &[0xFF], &huge].concat();
    assert_eq!(decoded(more_than_64_bits), corrupt("invalid length"));

    // Only the shortest encoding of a number is valid, which for zero is one byte.
    let zero_in_two_bytes = [header, &[0x80, 0x00]].concat();
    assert_eq!(decoded(zero_in_two_bytes), corrupt("invalid length"));
}

#[test]
fn durations_are_rounded_up_and_clamped() {
    assert_eq!(millis(Duration::ZERO), 1);
    assert_eq!(millis(Duration::from_nanos(1)), 1);
    assert_eq!(millis(Duration::from_micros(1_001)), 2);
    assert_eq!(millis(Duration::from_millis(250)), 250);
    assert_eq!(millis(Duration::MAX), MAX_MILLIS);
}

#[test]
fn duration_out_of_range_is_rejected() {
    const LEASE_OFFSET: usize = 18;

    for lease in [0, MAX_MILLIS + 1] {
        let bytes = overwrite(encode_claimed(), LEASE_OFFSET, &lease.to_be_bytes());
        assert_eq!(decoded(bytes), corrupt("duration out of range"));
    }
}

#[test]
fn body_is_decoded_without_copying() {
    let encoded = Bytes::from(encode_completed(response()));

    let State::Completed(response) = decode(&ID, &encoded).unwrap().state else {
        panic!("expected a completed record");
    };
    let StoredBody::Full { bytes: body, .. } = response.body else {
        panic!("expected a full body");
    };

    assert!(encoded.as_ptr_range().contains(&body.as_ptr()));
}

#[test]
fn too_many_headers_are_rejected() {
    let with_headers = |count| {
        decoded(encode_completed(StoredResponse {
            status: Some(StatusCode::OK),
            headers: vec![http_header("a", ""); count],
            body: StoredBody::NotStored(NotStored::Broken),
        }))
    };

    assert!(with_headers(MAX_HEADERS).is_ok());
    assert_eq!(with_headers(MAX_HEADERS + 1), corrupt("too many headers"));
}

#[test]
fn prefix_decodes_without_response() {
    // The prefix ends inside the response, if there is one. At most 4 bytes of state data precede
    // a response: an unknown reason, its status, and the flag that says that a response follows.
    const PREFIX_LEN: usize = STATE_DATA_OFFSET + 8;

    for Golden { name, record, .. } in golden() {
        let mut prefix = encode(&ID, &record);
        prefix.truncate(PREFIX_LEN);

        let expected_state = match record.state {
            State::Completed(_) => Ok(State::Completed(not_loaded())),
            State::Unknown {
                reason,
                response: Some(_),
            } => Ok(State::Unknown {
                reason,
                response: Some(not_loaded()),
            }),
            State::Claimed | State::Unknown { response: None, .. } => {
                Err(DecodeError::Corrupt("trailing bytes"))
            }
        };
        let expected = expected_state.map(|state| Record { state, ..record });

        assert_eq!(decoded_prefix(&prefix), expected, "{name}");
    }
}

#[test]
fn invalid_prefix_is_rejected() {
    let bytes = Bytes::from(encode_completed(response()));

    let misplaced = decode_without_response(&RecordId([0x5A; 32]), &bytes);
    assert_eq!(misplaced, Err(DecodeError::WrongId));

    for length in 0..HEADER_LEN {
        assert!(decoded_prefix(&bytes[..length]).is_err(), "{length}");
    }

    let garbage = vec![b'x'; 16 << 10];
    assert!(decoded_prefix(&garbage).is_err());
}

#[test]
fn unloaded_response_is_encoded_as_not_replayable() {
    let bytes = encode_completed(not_loaded());

    let State::Completed(response) = decoded(bytes).unwrap().state else {
        panic!("expected a completed record");
    };
    assert_eq!(response.body, StoredBody::NotStored(NotStored::Broken));
}

// Property tests

fn any_status() -> impl Strategy<Value = StatusCode> {
    (200u16..=999).prop_map(|code| StatusCode::from_u16(code).unwrap())
}

fn any_duration() -> impl Strategy<Value = Duration> {
    (1..=MAX_MILLIS).prop_map(Duration::from_millis)
}

fn any_headers() -> impl Strategy<Value = HeaderList> {
    let name = "[a-z][a-z0-9-]{0,20}".prop_map(|name| name.parse::<HeaderName>().unwrap());

    let value_byte = prop_oneof![Just(b'\t'), 0x20u8..=0x7E, 0x80u8..=0xFF];
    let value = vec(value_byte, 0..40).prop_map(|bytes| HeaderValue::from_bytes(&bytes).unwrap());

    vec((name, value), 0..6)
}

fn any_body() -> impl Strategy<Value = StoredBody> {
    let bytes = vec(any::<u8>(), 0..300).prop_map(Bytes::from);
    let full =
        (bytes, any_headers()).prop_map(|(bytes, trailers)| StoredBody::Full { bytes, trailers });
    let reason = prop_oneof![
        Just(NotStored::TooLarge),
        Just(NotStored::Streamed),
        Just(NotStored::Broken),
        Just(NotStored::Resolved),
    ];

    prop_oneof![full, reason.prop_map(StoredBody::NotStored)]
}

fn any_state() -> impl Strategy<Value = State> {
    let reason = prop_oneof![
        Just(UnknownReason::ResponseLost),
        Just(UnknownReason::UpstreamTimeout),
        any_status().prop_map(UnknownReason::UpstreamStatus),
        Just(UnknownReason::LeaseExpired),
        Just(UnknownReason::Shutdown),
        Just(UnknownReason::InternalError),
    ];
    let completed = any_response().prop_map(State::Completed);
    let unknown = (reason, option::of(any_response()))
        .prop_map(|(reason, response)| State::Unknown { reason, response });

    prop_oneof![Just(State::Claimed), completed, unknown]
}

fn any_references() -> impl Strategy<Value = References> {
    let reference = (".{0,8}", ".{0,8}").prop_map(|(source, value)| Reference { source, value });

    prop_oneof![
        vec(reference, 0..3).prop_map(|list| References::Plain(list.into())),
        vec(any::<u8>(), 0..60).prop_map(References::Encrypted),
    ]
}

prop_compose! {
    fn any_response()(
        status in option::of(any_status()),
        headers in any_headers(),
        body in any_body(),
    ) -> StoredResponse {
        StoredResponse { status, headers, body }
    }
}

prop_compose! {
    fn any_stamp()(uuid: [u8; 16], field_hash: [u8; 4]) -> Stamp {
        Stamp { uuid, field_hash }
    }
}

prop_compose! {
    fn any_details()(
        method in option::of(Just(Method::POST)),
        request_id in option::of(".{1,8}"),
        trace_id in any::<Option<[u8; 16]>>(),
        references in any_references(),
        stamp in option::of(any_stamp()),
        first_started_at in any::<Option<u64>>(),
        other_headers in option::of(any::<u8>()),
        sender in option::of(any::<u8>()),
        later_fields in vec(0..b'H', 0..8),
    ) -> RequestDetails {
        RequestDetails {
            method,
            request_id,
            trace_id,
            references,
            stamp,
            first_started_at,
            other_headers: other_headers.map(|byte| AttemptHeaders {
                token: ClaimToken([byte; 16]),
                hashes: samples::other_headers(byte),
                predecessors: [byte.into(); 7],
            }),
            sender: sender.map(|byte| AttemptSender {
                token: ClaimToken([byte; 16]),
                hash: samples::other_headers(byte).operation,
            }),
            later_fields,
        }
    }
}

prop_compose! {
    fn any_record()(
        token in any::<[u8; 16]>(),
        fingerprint in any::<[u8; 32]>(),
        caller in any::<[u8; 32]>(),
        lease in any_duration(),
        retention in any_duration(),
        started_at in any::<u64>(),
        route in ".{0,200}",
        details in option::of(any_details()),
        state in any_state(),
    ) -> Record {
        Record {
            token: ClaimToken(token),
            fingerprint: Fingerprint(fingerprint),
            caller: CallerTag(caller),
            lease,
            retention,
            started_at: WallMillis(started_at),
            route: RouteName::from(route.as_str()),
            details: details.map(Arc::new),
            state,
        }
    }
}

proptest! {
    #[test]
    fn any_record_round_trips(id: [u8; 32], record in any_record()) {
        let id = RecordId(id);
        let bytes = Bytes::from(encode(&id, &record));
        prop_assert_eq!(decode(&id, &bytes), Ok(record));
    }

    #[test]
    fn arbitrary_bytes_do_not_panic(mut bytes in vec(any::<u8>(), 0..400), has_version: bool) {
        if has_version && !bytes.is_empty() {
            bytes[0] = VERSION;
        }
        let _ = decoded(bytes);
    }

    /// No two byte strings decode to the same record. If damaged bytes still decode, they must
    /// therefore be exactly the encoding of the resulting record.
    #[test]
    fn encoding_is_unique(
        record in any_record(),
        mutations in vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
    ) {
        let mut bytes = encode(&ID, &record);
        for (position, value) in mutations {
            *position.get_mut(&mut bytes) = value;
        }

        if let Ok(other) = decoded(bytes.clone()) {
            prop_assert_eq!(encode(&ID, &other), bytes);
        }
    }
}

#[test]
fn length_takes_a_second_byte_from_128() {
    let mut out = Vec::new();
    put_length(&mut out, 127);
    put_length(&mut out, 128);

    assert_eq!(out, [0x7F, 0x80, 0x01]);
}

#[test]
fn response_of_an_encrypted_record_can_be_located() {
    let mut bytes = encode(&ID, &record(State::Completed(response())));
    Encoding::Encrypted.set(&mut bytes);

    assert_eq!(Encoding::of(&bytes), Some(Encoding::Encrypted));
    assert_eq!(
        response_offset(&ID, &bytes.into()),
        Ok(Some(STATE_DATA_OFFSET))
    );
}
