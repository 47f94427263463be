//! Tests for stored responses and header filtering.

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue};

use super::{
    NotStored, StoredBody, StoredResponse, TRACE_LINK_HEADER, is_replayable, replayable_headers, set_trace_link,
    trace_link,
};
use crate::idempotency::policy::ReplayRules;

fn name(name: &str) -> HeaderName {
    name.parse().unwrap()
}

fn names(list: &[&str]) -> Vec<HeaderName> {
    list.iter().map(|text| name(text)).collect()
}

fn replayed_by_default(header: &str) -> bool {
    is_replayable(&name(header), &ReplayRules::default())
}

#[test]
fn per_response_headers_are_not_replayed() {
    for header in [
        "Age",
        "Date",
        "Retry-After",
        "RateLimit",
        "RateLimit-Limit",
        "RateLimit-Policy",
        "RateLimit-Remaining",
        "RateLimit-Reset",
        "X-RateLimit-Limit",
        "X-RateLimit-Remaining",
        "X-RateLimit-Reset-Requests",
        "traceparent",
        "tracestate",
        "Server-Timing",
        "X-Request-Id",
        "Request-Id",
        "X-Correlation-Id",
        "X-Amzn-Trace-Id",
        "X-Amzn-RequestId",
        "CF-Ray",
        "Set-Cookie",
    ] {
        assert!(!replayed_by_default(header), "{header}");
    }
}

#[test]
fn hop_by_hop_and_framing_headers_are_never_replayed() {
    for header in [
        "Connection",
        "Keep-Alive",
        "Proxy-Connection",
        "TE",
        "Trailer",
        "Transfer-Encoding",
        "Upgrade",
        "Content-Length",
        "Idempotency-Status",
        "Idempotent-Replayed",
    ] {
        assert!(!replayed_by_default(header), "{header}");
        let keep = ReplayRules { keep_headers: names(&[header]), drop_headers: Vec::new(), authorize: None };
        assert!(!is_replayable(&name(header), &keep), "{header}");
    }
}

#[test]
fn other_headers_are_replayed() {
    for header in [
        "Content-Type",
        "Content-Encoding",
        "Content-Language",
        "Location",
        "ETag",
        "Last-Modified",
        "Cache-Control",
        "Vary",
        "Link",
        "WWW-Authenticate",
        "Access-Control-Allow-Origin",
        "Server",
        "Via",
        "X-Amz-Id-2",
        "X-RateLimited",
        "X-Rate",
        "Aged",
        "X-Request-Id-Hash",
        "Set-Cookie2",
        "CF-Cache-Status",
        "Traceparent-Like",
    ] {
        assert!(replayed_by_default(header), "{header}");
    }
}

#[test]
fn keep_headers_overrides_defaults() {
    let rules = ReplayRules {
        keep_headers: names(&["Set-Cookie", "X-RateLimit-Limit"]),
        drop_headers: Vec::new(),
        authorize: None,
    };
    assert!(is_replayable(&name("set-cookie"), &rules));
    assert!(is_replayable(&name("x-ratelimit-limit"), &rules));
    assert!(!is_replayable(&name("x-ratelimit-remaining"), &rules));
}

#[test]
fn drop_headers_overrides_defaults() {
    let rules = ReplayRules { keep_headers: Vec::new(), drop_headers: names(&["ETag"]), authorize: None };
    assert!(!is_replayable(&name("etag"), &rules));
    assert!(is_replayable(&name("location"), &rules));
}

#[test]
fn drop_headers_overrides_keep_headers() {
    let rules = ReplayRules {
        keep_headers: names(&["Set-Cookie", "ETag"]),
        drop_headers: names(&["Set-Cookie", "ETag"]),
        authorize: None,
    };
    assert!(!is_replayable(&name("set-cookie"), &rules));
    assert!(!is_replayable(&name("etag"), &rules));
}

#[test]
fn header_order_and_repeats_are_preserved() {
    let mut headers = HeaderMap::new();
    for (header, value) in [
        ("content-type", "text/plain"),
        ("link", "<1>"),
        ("set-cookie", "a=1"),
        ("x-b", "\u{e9}"),
        ("link", "<2>"),
        ("x-request-id", "7"),
        ("link", "<1>"),
        ("x-a", ""),
    ] {
        headers.append(name(header), HeaderValue::from_bytes(value.as_bytes()).unwrap());
    }
    let stored = replayable_headers(&headers, &ReplayRules::default());
    let stored: Vec<(&str, &[u8])> = stored.iter().map(|(name, value)| (name.as_str(), value.as_bytes())).collect();
    assert_eq!(
        stored,
        [
            ("content-type", &b"text/plain"[..]),
            ("link", b"<1>"),
            ("link", b"<2>"),
            ("link", b"<1>"),
            ("x-b", "\u{e9}".as_bytes()),
            ("x-a", b""),
        ]
    );
}

#[test]
fn debug_output_omits_contents() {
    let stored = StoredResponse {
        status: None,
        headers: vec![(name("location"), HeaderValue::from_static("/secret"))],
        body: StoredBody::Full { bytes: Bytes::from_static(b"secret"), trailers: Vec::new() },
    };
    assert_eq!(format!("{stored:?}"), "StoredResponse { status: None, headers: 1 lines, body: 6 bytes, 0 trailers }");
    assert_eq!(format!("{:?}", StoredBody::NotStored(NotStored::Streamed)), "NotStored(streamed)");
}

#[test]
fn trace_link_is_never_replayed() {
    let header = HeaderName::from_static(TRACE_LINK_HEADER);
    let rules = ReplayRules { keep_headers: vec![header.clone()], ..ReplayRules::default() };
    assert!(!is_replayable(&header, &rules) && !is_replayable(&header, &ReplayRules::default()));
    // The upstream cannot forge a trace link either.
    let forged = HeaderMap::from_iter([(header.clone(), HeaderValue::from_static("00-forged"))]);
    assert!(replayable_headers(&forged, &rules).is_empty());
}

#[test]
fn trace_link_must_be_first_header() {
    let line = (name("x-a"), HeaderValue::from_static("1"));
    let mut lines = vec![line.clone()];
    assert_eq!(trace_link(&lines), None);
    set_trace_link(&mut lines, HeaderValue::from_static("00-trace"));
    assert_eq!(trace_link(&lines), Some(&HeaderValue::from_static("00-trace")));
    lines.insert(0, line);
    assert_eq!(trace_link(&lines), None);
    assert_eq!(trace_link(&Vec::new()), None);
}

#[test]
fn detach_releases_shared_buffer() {
    let buffer = Bytes::from(b"text/plain hello 42".to_vec());
    let value = |range| HeaderValue::from_maybe_shared(buffer.slice(range)).unwrap();
    let response = StoredResponse {
        status: None,
        headers: vec![(name("content-type"), value(0..10))],
        body: StoredBody::Full { bytes: buffer.slice(11..16), trailers: vec![(name("x-sum"), value(17..19))] },
    };
    let mut detached = response.clone();
    detached.detach();
    assert!(detached == response);
    drop(response);
    assert!(buffer.is_unique());
}
