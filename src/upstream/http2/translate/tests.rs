//! Tests for converting request heads to HTTP/2.

use http::{HeaderMap, Method, Request};

use super::*;

fn translated(method: Method, target: &'static str, lines: &[(&'static str, &'static str)]) -> request::Parts {
    let mut request = Request::builder().method(method).uri(target);
    for (name, value) in lines {
        request = request.header(*name, *value);
    }
    super::request(request.body(()).unwrap().into_parts().0, "https").unwrap()
}

#[test]
fn host_becomes_authority_and_http1_headers_are_removed() {
    let lines = [
        ("host", "api.test:8443"),
        ("connection", "TE, Upgrade"),
        ("te", "trailers"),
        ("upgrade", "websocket"),
        ("transfer-encoding", "chunked"),
        ("content-length", "3"),
        ("cookie", "a=1; b=2"),
    ];
    let head = translated(Method::POST, "/a//b%2f?x=1&&y", &lines);
    assert_eq!(head.uri, "https://api.test:8443/a//b%2f?x=1&&y");
    assert_eq!(head.version, Version::HTTP_2);
    let expected: HeaderMap = [("te", "trailers"), ("cookie", "a=1; b=2")]
        .map(|(n, v)| (n.parse().unwrap(), v.parse().unwrap()))
        .into_iter()
        .collect();
    assert_eq!(head.headers, expected);
}

#[test]
fn asterisk_target_is_preserved() {
    let head = translated(Method::OPTIONS, "*", &[("host", "api.test")]);
    assert_eq!(head.uri.path_and_query().unwrap().as_str(), "*");
    assert_eq!(head.uri.authority().unwrap(), "api.test");
}
