//! Tests for the headers and trailers of first responses and replays.

use http::HeaderName;
use http_body_util::BodyExt;

use super::*;

fn list(headers: &[(&'static str, &'static str)]) -> HeaderList {
    headers.iter().map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value))).collect()
}

fn map(headers: &[(&'static str, &'static str)]) -> HeaderMap {
    let mut map = HeaderMap::new();
    for (name, value) in list(headers) {
        map.append(name, value);
    }
    map
}

fn lines(headers: &HeaderMap) -> Vec<String> {
    headers.iter().map(|(name, value)| format!("{name}: {}", value.to_str().unwrap())).collect()
}

fn parts(headers: HeaderMap) -> response::Parts {
    let mut response = Response::new(());
    *response.headers_mut() = headers;
    response.into_parts().0
}

#[test]
fn stripping_idempotency_headers_preserves_order() {
    let headers =
        map(&[("b", "1"), ("idempotency-status", "executed"), ("a", "2"), ("idempotent-replayed", "true"), ("b", "3")]);
    assert_eq!(lines(&strip_idempotency_headers(headers)), ["b: 1", "b: 3", "a: 2"]);
}

#[test]
fn cors_exposure_is_appended_to_upstream_value() {
    let mut headers = map(&[("access-control-expose-headers", "ETag")]);
    add_idempotency_headers(&mut headers, IdempotencyStatus::Replayed, true);
    assert_eq!(
        lines(&headers),
        [
            "access-control-expose-headers: ETag",
            "access-control-expose-headers: Idempotency-Status, Idempotent-Replayed",
            "idempotency-status: replayed",
            "idempotent-replayed: true",
        ]
    );
}

#[test]
fn replayed_header_is_only_on_replays() {
    for idempotency_status in [
        IdempotencyStatus::Executed,
        IdempotencyStatus::InProgress,
        IdempotencyStatus::Mismatch,
        IdempotencyStatus::Unknown,
        IdempotencyStatus::Unrecorded,
        IdempotencyStatus::Unprotected,
        IdempotencyStatus::Released,
        IdempotencyStatus::NotExecuted,
    ] {
        let mut headers = HeaderMap::new();
        add_idempotency_headers(&mut headers, idempotency_status, false);
        assert_eq!(lines(&headers), [format!("idempotency-status: {}", idempotency_status.as_str())]);
    }
}

#[tokio::test]
async fn trailers_are_sent_only_if_accepted() {
    let trailers = list(&[("grpc-status", "0"), ("x-sum", "1"), ("x-sum", "2")]);
    let with = buffered(parts(HeaderMap::new()), Bytes::from_static(b"hi"), &trailers, true, &Method::POST);
    assert_eq!(lines(with.headers()), ["trailer: grpc-status, x-sum"]);
    let collected = with.into_body().collect().await.unwrap();
    assert_eq!(collected.trailers().map(lines).unwrap(), ["grpc-status: 0", "x-sum: 1", "x-sum: 2"]);
    let without = buffered(parts(HeaderMap::new()), Bytes::from_static(b"hi"), &trailers, false, &Method::POST);
    assert_eq!(lines(without.headers()), Vec::<String>::new());
    assert!(without.into_body().collect().await.unwrap().trailers().is_none());
}

#[test]
fn framing_headers_are_removed_except_head_length() {
    let headers = map(&[("content-length", "9"), ("transfer-encoding", "chunked"), ("trailer", "x"), ("etag", "1")]);
    let post = buffered(parts(headers.clone()), Bytes::new(), &Vec::new(), false, &Method::POST);
    assert_eq!(lines(post.headers()), ["etag: 1"]);
    let head = buffered(parts(headers), Bytes::new(), &Vec::new(), false, &Method::HEAD);
    assert_eq!(lines(head.headers()), ["content-length: 9", "etag: 1"]);
}

#[test]
fn replay_applies_current_header_rules() {
    let stored = StoredResponse {
        status: Some(StatusCode::CREATED),
        headers: list(&[("x-b", "1"), ("etag", "e"), ("x-b", "2")]),
        body: StoredBody::Full { bytes: Bytes::from_static(b"x"), trailers: Vec::new() },
    };
    let rules =
        ReplayRules { drop_headers: vec![HeaderName::from_static("etag")], keep_headers: Vec::new(), authorize: None };
    let replayed = replay(stored, &rules, false).unwrap();
    assert_eq!(replayed.status(), 201);
    assert_eq!(lines(replayed.headers()), ["x-b: 1", "x-b: 2"]);
}

#[test]
fn te_header_is_parsed_as_list() {
    assert!(wants_trailers(&map(&[("te", "gzip;q=0.5, Trailers")])));
    assert!(wants_trailers(&map(&[("te", "gzip"), ("te", "trailers;q=1")])));
    assert!(!wants_trailers(&map(&[("te", "xtrailers")])));
}
