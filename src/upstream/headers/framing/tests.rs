//! Tests for request framing headers.

use bytes::Bytes;
use http_body_util::{BodyExt, Empty, Full, StreamBody};

use super::*;
use crate::upstream::BoxError;

fn empty_body() -> RequestBody {
    Empty::new().map_err(|never| match never {}).boxed_unsync()
}

fn five_byte_body() -> RequestBody {
    Full::new(Bytes::from_static(b"hello")).map_err(|never| match never {}).boxed_unsync()
}

fn unknown_length_body() -> RequestBody {
    StreamBody::new(futures_util::stream::pending::<Result<http_body::Frame<Bytes>, BoxError>>()).boxed_unsync()
}

fn framed(method: &str, lines: &[(&str, &str)], body: RequestBody) -> Vec<String> {
    let mut request = Request::builder().method(method).uri("/").body(body).unwrap();
    for (name, value) in lines {
        request.headers_mut().append(HeaderName::from_bytes(name.as_bytes()).unwrap(), value.parse().unwrap());
    }
    let flags = HeaderFlags::scan(request.headers());
    set_framing(&mut request, flags).unwrap();
    request.headers().iter().map(|(name, value)| format!("{name}: {}", value.to_str().unwrap())).collect()
}

#[test]
fn known_length_sets_content_length() {
    assert_eq!(framed("POST", &[("a", "1")], five_byte_body()), ["a: 1", "content-length: 5"]);
    assert_eq!(framed("GET", &[], five_byte_body()), ["content-length: 5"]);
}

#[test]
fn unknown_length_is_chunked() {
    for method in ["GET", "HEAD", "DELETE", "OPTIONS", "POST", "QUERY"] {
        assert_eq!(framed(method, &[], unknown_length_body()), ["transfer-encoding: chunked"], "{method}");
    }
}

#[test]
fn existing_framing_is_replaced_in_place() {
    let lines = [("a", "1"), ("transfer-encoding", "chunked"), ("content-length", "7"), ("b", "2"), ("b", "3")];
    assert_eq!(framed("POST", &lines, five_byte_body()), ["a: 1", "content-length: 5", "b: 2", "b: 3"]);
    assert_eq!(framed("POST", &lines, unknown_length_body()), ["a: 1", "transfer-encoding: chunked", "b: 2", "b: 3"]);
    assert_eq!(framed("GET", &[("content-length", "0"), ("b", "2")], empty_body()), ["content-length: 0", "b: 2"]);
    assert_eq!(
        framed("GET", &[("content-length", "5"), ("content-length", "5")], five_byte_body()),
        ["content-length: 5"]
    );
}

#[test]
fn empty_body_gets_length_only_if_method_expects_body() {
    for (method, lines) in [("GET", &[][..]), ("HEAD", &[]), ("DELETE", &[]), ("POST", &["content-length: 0"])] {
        assert_eq!(framed(method, &[], empty_body()), lines, "{method}");
    }
}
