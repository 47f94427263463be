//! Tests for the record format: golden files, round trips and corrupt input.

use http::HeaderName;
use proptest::{collection::vec, option, prelude::*};

use super::*;
use crate::idempotency::{
    record::{
        details::{Reference, References, RequestDetails},
        response::set_trace_link,
    },
    samples::record,
};

const ID: RecordId = RecordId([0xA5; 32]);

const TRACEPARENT: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

fn header(name: &'static str, value: &'static str) -> (HeaderName, HeaderValue) {
    (
        HeaderName::from_static(name),
        HeaderValue::from_static(value),
    )
}

fn response() -> StoredResponse {
    StoredResponse {
        status: Some(StatusCode::CREATED),
        headers: vec![
            header("content-type", "application/json"),
            header("link", "</a>; rel=next"),
            header("link", "</b>; rel=prev"),
            header("x-empty", ""),
        ],
        body: StoredBody::Full {
            bytes: Bytes::from_static(b"{\"id\":\"pay_1\"}\n"),
            trailers: vec![header("x-checksum", "9f31")],
        },
    }
}

/// Pairs each record with the bytes that the first release wrote for it.
macro_rules! golden {
    ($($name:literal: $record:expr,)*) => {
        vec![$(($name, $record, include_str!(concat!("../../../../../tests/fixtures/formats/v1/records/", $name, ".hex")))),*]
    };
}

/// Returns every kind of record, with the name and contents of its golden file.
fn golden() -> Vec<(&'static str, Record, &'static str)> {
    let not_stored = |status, reason| {
        record(State::Completed(StoredResponse {
            status,
            headers: Vec::new(),
            body: StoredBody::NotStored(reason),
        }))
    };
    let unknown = |reason, stored| {
        record(State::Unknown {
            reason,
            response: stored,
        })
    };
    let ok = Some(StatusCode::OK);
    let bad_gateway = StatusCode::BAD_GATEWAY;
    let stored = StoredResponse {
        status: Some(bad_gateway),
        ..response()
    };
    let mut traced = response();
    set_trace_link(&mut traced.headers, HeaderValue::from_static(TRACEPARENT));
    golden! {
        "claimed": record(State::Claimed),
        "completed": record(State::Completed(response())),
        "completed-traced": record(State::Completed(traced)),
        "completed-too-large": not_stored(ok, NotStored::TooLarge),
        "completed-streamed": not_stored(ok, NotStored::Streamed),
        "completed-broken": not_stored(ok, NotStored::Broken),
        "completed-resolved": not_stored(None, NotStored::Resolved),
        "unknown-response-lost": unknown(UnknownReason::ResponseLost, None),
        "unknown-upstream-timeout": unknown(UnknownReason::UpstreamTimeout, None),
        "unknown-upstream-status": unknown(UnknownReason::UpstreamStatus(bad_gateway), Some(stored)),
        "unknown-lease-expired": unknown(UnknownReason::LeaseExpired, None),
        "unknown-shutdown": unknown(UnknownReason::Shutdown, None),
        "unknown-internal-error": unknown(UnknownReason::InternalError, None),
    }
}

fn hex(bytes: &[u8]) -> String {
    let lines: Vec<String> = bytes
        .chunks(32)
        .map(|chunk| chunk.iter().map(|byte| format!("{byte:02x}")).collect())
        .collect();
    lines.join("\n") + "\n"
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

fn decoded(bytes: Vec<u8>) -> Result<Record, DecodeError> {
    decode(&ID, &Bytes::from(bytes))
}

#[test]
fn golden_files_round_trip() {
    for (name, record, file) in golden() {
        assert_eq!(decode(&ID, &unhex(file)).as_ref(), Ok(&record), "{name}");
        let encoded = hex(&encode(&ID, &record));
        assert_eq!(
            encoded, file,
            "{name}: the format changed; see docs/upgrading.md"
        );
    }
}

#[test]
fn header_offsets_match_redis_script() {
    let bytes = encode(&ID, &record(State::Claimed));
    assert_eq!(bytes[..2], [VERSION, b'I']);
    assert_eq!(&bytes[2..18], b"0123456789abcdef");
    assert_eq!(bytes[18..26], 30_000u64.to_be_bytes());
    assert_eq!(bytes[26..34], 86_400_000u64.to_be_bytes());
    assert_eq!(bytes[34..50], [0xA5; 16]);
    assert_eq!(
        bytes[HEADER_LEN], 14,
        "the length of the route's name follows the header"
    );
    assert_eq!(bytes.len(), HEADER_LEN + 1 + 14 + 1);
}

#[test]
fn summary_needs_only_a_prefix() {
    for (name, record, _) in golden() {
        let bytes = Bytes::from(encode(&ID, &record));
        let prefix = bytes.slice(..response_offset(&ID, &bytes).unwrap().unwrap_or(bytes.len()));
        let expected = RecordSummary::new(&record, Duration::from_secs(3));
        assert_eq!(
            decode_summary(&ID, &prefix, Duration::from_secs(3)),
            Ok(expected),
            "{name}"
        );
        assert_eq!(
            decode_summary(&RecordId([1; 32]), &prefix, Duration::ZERO),
            Err(DecodeError::WrongId),
            "{name}"
        );
    }
}

#[test]
fn format_of_request_details_is_stable() {
    let details = RequestDetails {
        method: Some(Method::POST),
        request_id: Some("r".to_owned()),
        trace_id: Some(*b"0123456789abcdef"),
        references: References::Plain(vec![Reference {
            source: "key".to_owned(),
            value: "k".to_owned(),
        }]),
        stamp: Some(Stamp {
            uuid: *b"ABCDEFGHIJKLMNOP",
            field_hash: *b"hash",
        }),
        first_started_at: Some(0x0102),
        later_fields: b"\x05later".to_vec(),
    };
    let mut expected = encode(&ID, &record(State::Claimed));
    *expected.last_mut().unwrap() = 68; // The length of the details.
    expected.extend_from_slice(b"\x04POST\x01r\x100123456789abcdef\x14ABCDEFGHIJKLMNOPhash");
    expected.extend_from_slice(b"\x08\0\0\0\0\0\0\x01\x02\x00\x06\x03key\x01k\x05later");
    assert_eq!(
        encode(
            &ID,
            &Record {
                details: Some(Arc::new(details)),
                ..record(State::Claimed)
            }
        ),
        expected
    );
}

#[test]
fn later_fields_are_limited_to_the_room_in_a_summary() {
    let with_later_fields = |length| {
        let details = RequestDetails {
            later_fields: vec![7; length],
            ..RequestDetails::default()
        };
        decoded(encode(
            &ID,
            &Record {
                details: Some(Arc::new(details)),
                ..record(State::Claimed)
            },
        ))
    };
    assert_eq!(
        with_later_fields(256)
            .unwrap()
            .details
            .unwrap()
            .later_fields,
        [7; 256]
    );
    assert_eq!(with_later_fields(257), Err(INVALID_DETAILS));
}

#[test]
fn only_a_plain_record_is_decoded() {
    for encoding in [Encoding::Encrypted as u8, Encoding::Compressed as u8, 3] {
        let mut bytes = encode(&ID, &record(State::Completed(response())));
        bytes[ENCODING_OFFSET] = encoding;
        assert_eq!(decoded(bytes.clone()), Err(INVALID_ENCODING));
        assert_eq!(
            decode_without_response(&ID, &bytes.into()).is_ok(),
            encoding != 3
        );
    }
}

#[test]
fn unsupported_version_is_reported() {
    let mut bytes = encode(&ID, &record(State::Claimed));
    bytes[0] = 2;
    assert_eq!(decoded(bytes), Err(DecodeError::Version(2)));
    assert_eq!(
        decoded(b"\xFFwhatever".to_vec()),
        Err(DecodeError::Version(255))
    );
    assert_eq!(
        decoded(Vec::new()),
        Err(DecodeError::Corrupt("empty value"))
    );
}

#[test]
fn record_under_wrong_id_is_rejected() {
    let bytes = Bytes::from(encode(&ID, &record(State::Completed(response()))));
    let mut other = ID;
    other.0[15] ^= 1;
    assert_eq!(decode(&other, &bytes), Err(DecodeError::WrongId));
}

#[test]
fn invalid_header_bytes_are_rejected() {
    for (good, bad) in [
        ("9f31", "9\r\n1"),
        ("9f31", "9f\n1"),
        ("9f31", "9\0f1"),
        ("x-checksum", "X-checksum"),
        ("x-checksum", "x-check um"),
        ("x-checksum", "x-check\"um"),
    ] {
        let bytes = encode(&ID, &record(State::Completed(response())));
        let at = bytes
            .windows(good.len())
            .position(|window| window == good.as_bytes())
            .unwrap();
        let mut bytes = bytes;
        bytes[at..at + bad.len()].copy_from_slice(bad.as_bytes());
        let message = if good == "9f31" {
            "invalid header value"
        } else {
            "invalid header name"
        };
        assert_eq!(
            decoded(bytes),
            Err(DecodeError::Corrupt(message)),
            "{bad:?}"
        );
    }
}

#[test]
fn invalid_status_is_rejected() {
    let good = encode(&ID, &record(State::Completed(response())));
    let at = HEADER_LEN + 1 + 14 + 1;
    assert_eq!(good[at..at + 2], 201u16.to_be_bytes());
    for (status, message) in [
        (1, "status below 200"),
        (100, "status below 200"),
        (199, "status below 200"),
        (1000, "status out of range"),
        (u16::MAX, "status out of range"),
    ] {
        let mut bytes = good.clone();
        bytes[at..at + 2].copy_from_slice(&status.to_be_bytes());
        assert_eq!(
            decoded(bytes),
            Err(DecodeError::Corrupt(message)),
            "{status}"
        );
    }
    let mut bytes = good;
    bytes[at..at + 2].copy_from_slice(&999u16.to_be_bytes());
    assert!(decoded(bytes).is_ok());
}

#[test]
fn truncation_and_trailing_bytes_are_rejected() {
    for (name, record, _) in golden() {
        let bytes = encode(&ID, &record);
        for length in 0..bytes.len() {
            let result = decoded(bytes[..length].to_vec());
            assert!(
                matches!(result, Err(DecodeError::Corrupt(_))),
                "{name}, the first {length} bytes: {result:?}"
            );
        }
        let mut longer = bytes;
        longer.push(0);
        assert_eq!(
            decoded(longer),
            Err(DecodeError::Corrupt("trailing bytes")),
            "{name}"
        );
    }
}

#[test]
fn huge_length_is_rejected_before_allocation() {
    let head = &encode(&ID, &record(State::Completed(response())))[..HEADER_LEN];
    let huge_length = [0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0x7F];
    // First as the length of the route name, then as the header count.
    assert_eq!(decoded([head, &huge_length].concat()), Err(TRUNCATED));
    assert_eq!(
        decoded([head, &[0, 0, 0, 200], &huge_length].concat()),
        Err(TRUNCATED)
    );
    let overflow = [0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0x7F];
    assert_eq!(
        decoded([head, &overflow].concat()),
        Err(DecodeError::Corrupt("invalid length"))
    );
    let overlong = [0x80, 0x00];
    assert_eq!(
        decoded([head, &overlong].concat()),
        Err(DecodeError::Corrupt("invalid length"))
    );
}

#[test]
fn durations_are_rounded_up_and_clamped() {
    assert_eq!(millis(Duration::ZERO), 1);
    assert_eq!(millis(Duration::from_nanos(1)), 1);
    assert_eq!(millis(Duration::from_micros(1_001)), 2);
    assert_eq!(millis(Duration::from_millis(250)), 250);
    assert_eq!(millis(Duration::MAX), MAX_MILLIS);
    let mut bytes = encode(&ID, &record(State::Claimed));
    bytes[18..26].copy_from_slice(&0u64.to_be_bytes());
    assert_eq!(
        decoded(bytes.clone()),
        Err(DecodeError::Corrupt("duration out of range"))
    );
    bytes[18..26].copy_from_slice(&(MAX_MILLIS + 1).to_be_bytes());
    assert_eq!(
        decoded(bytes),
        Err(DecodeError::Corrupt("duration out of range"))
    );
}

#[test]
fn body_is_decoded_without_copying() {
    let bytes = Bytes::from(encode(&ID, &record(State::Completed(response()))));
    let State::Completed(StoredResponse {
        body: StoredBody::Full { bytes: body, .. },
        ..
    }) = decode(&ID, &bytes).unwrap().state
    else {
        panic!("expected a completed record with a full body");
    };
    assert!(bytes.as_ptr_range().contains(&body.as_ptr()));
}

#[test]
fn too_many_headers_are_rejected() {
    let decode_with_headers = |count| {
        let header = (HeaderName::from_static("a"), HeaderValue::from_static(""));
        let headers = vec![header; count];
        let response = StoredResponse {
            status: Some(StatusCode::OK),
            headers,
            body: StoredBody::NotStored(NotStored::Broken),
        };
        decoded(encode(&ID, &record(State::Completed(response))))
    };
    assert!(decode_with_headers(MAX_HEADERS).is_ok());
    assert_eq!(
        decode_with_headers(MAX_HEADERS + 1),
        Err(DecodeError::Corrupt("too many headers"))
    );
}

fn any_headers() -> impl Strategy<Value = HeaderList> {
    let name =
        "[a-z][a-z0-9-]{0,20}".prop_map(|name| HeaderName::from_bytes(name.as_bytes()).unwrap());
    let value = vec(
        prop_oneof![Just(b'\t'), 0x20u8..=0x7E, 0x80u8..=0xFF],
        0..40,
    )
    .prop_map(|value| HeaderValue::from_bytes(&value).unwrap());
    vec((name, value), 0..6)
}

fn any_response() -> impl Strategy<Value = StoredResponse> {
    let body = prop_oneof![
        (vec(any::<u8>(), 0..300), any_headers()).prop_map(|(bytes, trailers)| StoredBody::Full {
            bytes: bytes.into(),
            trailers
        }),
        prop_oneof![
            Just(NotStored::TooLarge),
            Just(NotStored::Streamed),
            Just(NotStored::Broken),
            Just(NotStored::Resolved)
        ]
        .prop_map(StoredBody::NotStored),
    ];
    (option::of(any_status()), any_headers(), body).prop_map(|(status, headers, body)| {
        StoredResponse {
            status,
            headers,
            body,
        }
    })
}

fn any_status() -> impl Strategy<Value = StatusCode> {
    (200u16..=999).prop_map(|code| StatusCode::from_u16(code).unwrap())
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
    prop_oneof![
        Just(State::Claimed),
        any_response().prop_map(State::Completed),
        (reason, option::of(any_response())).prop_map(|(reason, stored)| State::Unknown {
            reason,
            response: stored
        }),
    ]
}

fn any_details() -> impl Strategy<Value = RequestDetails> {
    let reference = (".{0,8}", ".{0,8}").prop_map(|(source, value)| Reference { source, value });
    let references = prop_oneof![
        vec(reference, 0..3).prop_map(References::Plain),
        vec(any::<u8>(), 0..60).prop_map(References::Encrypted)
    ];
    let stamp = option::of(
        any::<([u8; 16], [u8; 4])>().prop_map(|(uuid, field_hash)| Stamp { uuid, field_hash }),
    );
    let (method, later_fields) = (option::of(Just(Method::POST)), vec(any::<u8>(), 0..8));
    (
        method,
        option::of(".{1,8}"),
        any::<Option<[u8; 16]>>(),
        references,
        stamp,
        any::<Option<u64>>(),
        later_fields,
    )
        .prop_map(
            |(method, request_id, trace_id, references, stamp, first_started_at, later_fields)| {
                RequestDetails {
                    method,
                    request_id,
                    trace_id,
                    references,
                    stamp,
                    first_started_at,
                    later_fields,
                }
            },
        )
}

fn any_record() -> impl Strategy<Value = Record> {
    let duration = (1u64..=MAX_MILLIS).prop_map(Duration::from_millis);
    let digest = any::<[u8; 32]>;
    (
        any::<[u8; 16]>(),
        digest(),
        digest(),
        duration.clone(),
        duration,
        any::<u64>(),
        ".{0,200}",
        any_state(),
        option::of(any_details()),
    )
        .prop_map(
            |(token, fingerprint, caller, lease, retention, started_at, route, state, details)| {
                Record {
                    token: ClaimToken(token),
                    fingerprint: Fingerprint(fingerprint),
                    caller: CallerTag(caller),
                    lease,
                    retention,
                    started_at: WallMillis(started_at),
                    details: details.map(Arc::new),
                    route: RouteName::from(route.as_str()),
                    state,
                }
            },
        )
}

proptest! {
    #[test]
    fn any_record_round_trips(id: [u8; 32], record in any_record()) {
        let id = RecordId(id);
        let bytes = Bytes::from(encode(&id, &record));
        prop_assert_eq!(decode(&id, &bytes), Ok(record));
    }

    #[test]
    fn arbitrary_bytes_do_not_panic(bytes in vec(any::<u8>(), 0..400), versioned: bool) {
        let mut bytes = bytes;
        if let (true, Some(first)) = (versioned, bytes.first_mut()) {
            *first = VERSION;
        }
        let _ = decoded(bytes);
    }

    /// No two byte strings decode to the same record.
    #[test]
    fn encoding_is_unique(
        record in any_record(),
        mutations in vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
    ) {
        let mut bytes = encode(&ID, &record);
        for (at, value) in mutations {
            let at = at.index(bytes.len());
            bytes[at] = value;
        }
        if let Ok(other) = decoded(bytes.clone()) {
            prop_assert_eq!(encode(&ID, &other), bytes);
        }
    }
}

#[test]
fn prefix_decodes_without_response() {
    for (name, record, _) in golden() {
        let bytes = encode(&ID, &record);
        let prefix_len = bytes.len().min(HEADER_LEN + 24);
        let result = decode_without_response(&ID, &Bytes::copy_from_slice(&bytes[..prefix_len]));
        let not_loaded = StoredResponse {
            status: None,
            headers: Vec::new(),
            body: StoredBody::NotLoaded,
        };
        let expected = match record.state {
            State::Completed(_) => Ok(Record {
                state: State::Completed(not_loaded),
                ..record
            }),
            State::Unknown {
                reason,
                response: Some(_),
            } => Ok(Record {
                state: State::Unknown {
                    reason,
                    response: Some(not_loaded),
                },
                ..record
            }),
            State::Claimed | State::Unknown { response: None, .. } => {
                Err(DecodeError::Corrupt("trailing bytes"))
            }
        };
        assert_eq!(result, expected, "{name}");
    }
    let bytes = encode(&ID, &record(State::Completed(response())));
    let other = RecordId([0x5A; 32]);
    assert_eq!(
        decode_without_response(&other, &Bytes::copy_from_slice(&bytes)),
        Err(DecodeError::WrongId)
    );
    for length in 0..HEADER_LEN {
        assert!(
            decode_without_response(&ID, &Bytes::copy_from_slice(&bytes[..length])).is_err(),
            "{length}"
        );
    }
    assert!(decode_without_response(&ID, &Bytes::from(vec![b'x'; 16 << 10])).is_err());
}

#[test]
fn unloaded_response_is_encoded_as_not_replayable() {
    let not_loaded = StoredResponse {
        status: None,
        headers: Vec::new(),
        body: StoredBody::NotLoaded,
    };
    let bytes = encode(&ID, &record(State::Completed(not_loaded)));
    let Ok(Record {
        state: State::Completed(StoredResponse { body, .. }),
        ..
    }) = decode(&ID, &bytes.into())
    else {
        panic!("expected a completed record");
    };
    assert_eq!(body, StoredBody::NotStored(NotStored::Broken));
}
