//! Tests for trailer filtering.

use http::{HeaderName, HeaderValue};

use super::*;
use crate::upstream::headers::nominated;

fn lines(lines: &[&str]) -> HeaderMap {
    let mut headers = HeaderMap::new();
    for line in lines {
        let (name, value) = line.split_once(": ").unwrap();
        headers.append(HeaderName::from_bytes(name.as_bytes()).unwrap(), value.parse().unwrap());
    }
    headers
}

fn header_lines(headers: &HeaderMap) -> Vec<String> {
    let text = |value: &HeaderValue| value.to_str().unwrap().to_owned();
    headers.iter().map(|(name, value)| format!("{name}: {}", text(value))).collect()
}

#[test]
fn forbidden_trailers_are_removed() {
    let trailers = lines(&[
        "x-sum: 1",
        "authorization: x",
        "cookie: x",
        "idempotency-key: x",
        "forwarded: x",
        "x-forwarded-for: x",
        "x_forwarded_for: x",
        "content-length: 1",
        "transfer-encoding: chunked",
        "host: x",
        "te: x",
        "x-hop: 1",
        "x-sum: 2",
        "grpc-status: 0",
    ]);
    let nominated_headers = nominated(&lines(&["connection: X-Hop"]));
    let expected = ["x-sum: 1", "x-sum: 2", "grpc-status: 0"];
    assert_eq!(header_lines(&filter_request(trailers.clone(), &nominated_headers)), expected);
    let response_trailers = filter_response(trailers, &nominated_headers);
    assert!(response_trailers.contains_key("authorization"), "credentials are filtered only from requests");
    for removed in ["content-length", "transfer-encoding", "host", "te", "x-hop"] {
        assert!(!response_trailers.contains_key(removed), "{removed}");
    }
}
