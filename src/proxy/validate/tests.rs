//! Tests for request head validation.

use http::Request;

use super::*;

const PSEUDONYM: &str = "oncegate-0123456789ab";

fn head(method: &str, uri: &str, version: Version, headers: &[(&str, &str)]) -> Parts {
    let mut request = Request::builder().method(method).uri(uri).version(version);
    for (name, value) in headers {
        request = request.header(*name, HeaderValue::from_bytes(value.as_bytes()).unwrap());
    }
    request.body(()).unwrap().into_parts().0
}

fn validate(parts: &Parts) -> Result<ValidatedHead, ProtocolError> {
    validate_head(parts, HeaderFlags::scan(&parts.headers), PSEUDONYM)
}

fn h1(method: &str, uri: &str, headers: &[(&str, &str)]) -> Result<ValidatedHead, ProtocolError> {
    validate(&head(method, uri, Version::HTTP_11, headers))
}

fn h2(uri: &str, headers: &[(&str, &str)]) -> Result<ValidatedHead, ProtocolError> {
    validate(&head("GET", uri, Version::HTTP_2, headers))
}

fn authority_of(validated: Result<ValidatedHead, ProtocolError>) -> String {
    validated.unwrap().authority
}

#[test]
fn authority_comes_from_host_header() {
    for host in
        ["api.test", "API.test:8080", "127.0.0.1:1", "[::1]:80", "[::1]", "a_b-c.test", "api.test.", "api.test:"]
    {
        assert_eq!(authority_of(h1("GET", "/p", &[("host", host)])), host);
    }
}

#[test]
fn invalid_host_is_a_framing_error() {
    for host in [
        "a,b",
        "user@api.test",
        "a b",
        "a/b",
        "api.test:x",
        "api.test:99999",
        ":80",
        "a:1:2",
        "[::1",
        "a\u{e9}b",
        "a;b",
        "a'b",
        "a(b)",
        "a%2fb",
        "[::1]b",
    ] {
        assert!(matches!(h1("GET", "/p", &[("host", host)]), Err(ProtocolError::Framing(_))), "{host}");
    }
    assert!(matches!(h1("GET", "/p", &[("host", "a"), ("host", "a")]), Err(ProtocolError::Framing(_))));
    assert!(matches!(h1("GET", "/p", &[]), Err(ProtocolError::Framing(_))));
}

#[test]
fn http_1_0_needs_no_host() {
    assert_eq!(authority_of(validate(&head("GET", "/p", Version::HTTP_10, &[]))), "");
}

#[test]
fn absolute_target_overrides_host() {
    assert_eq!(authority_of(h1("GET", "http://other.test/p", &[("host", "api.test")])), "other.test");
    assert!(
        matches!(h1("GET", "http://other.test/p", &[]), Err(ProtocolError::Framing(_))),
        "Host is required even with an absolute target"
    );
    assert!(matches!(h1("GET", "ftp://other.test/p", &[("host", "a")]), Err(ProtocolError::Invalid(_))));
    assert!(matches!(h1("GET", "http://u@other.test/p", &[("host", "a")]), Err(ProtocolError::Framing(_))));
}

#[test]
fn authority_and_asterisk_forms_are_restricted_by_method() {
    assert!(matches!(h1("GET", "api.test:80", &[("host", "api.test")]), Err(ProtocolError::Invalid(_))));
    assert!(matches!(h1("GET", "*", &[("host", "api.test")]), Err(ProtocolError::Invalid(_))));
    assert!(h1("OPTIONS", "*", &[("host", "api.test")]).is_ok());
}

#[test]
fn h2_host_must_match_authority() {
    assert_eq!(authority_of(h2("http://api.test/p", &[])), "api.test");
    assert_eq!(authority_of(h2("http://api.test/p", &[("host", "API.test")])), "api.test");
    assert!(matches!(h2("http://api.test/p", &[("host", "other.test")]), Err(ProtocolError::Invalid(_))));
    assert!(matches!(h2("http://u@api.test/p", &[]), Err(ProtocolError::Framing(_))));
    assert!(matches!(h2("/p", &[]), Err(ProtocolError::Invalid(_))));
}

#[test]
fn connect_closes_connection_but_trace_does_not() {
    assert_eq!(
        validate(&head("CONNECT", "internal:22", Version::HTTP_11, &[])),
        Err(ProtocolError::MethodNotAllowed { close: true })
    );
    assert_eq!(h1("TRACE", "/p", &[("host", "a")]), Err(ProtocolError::MethodNotAllowed { close: false }));
}

#[test]
fn chunked_is_the_only_transfer_coding() {
    assert!(h1("POST", "/p", &[("host", "a"), ("transfer-encoding", "Chunked")]).is_ok());
    for codings in [
        &["gzip, chunked"][..],
        &["chunked, chunked"],
        &[",chunked"],
        &["chunked", "chunked"],
        &["gzip", "chunked"],
        &[""],
    ] {
        let mut headers = vec![("host", "a")];
        headers.extend(codings.iter().map(|coding| ("transfer-encoding", *coding)));
        assert_eq!(h1("POST", "/p", &headers), Err(ProtocolError::UnsupportedCoding), "{codings:?}");
    }
}

#[test]
fn only_own_pseudonym_in_via_is_a_loop() {
    let via = |via: &str| h1("GET", "/p", &[("host", "a"), ("via", via)]);
    assert!(via("1.1 oncegate-ffffffffffff, 1.1 proxy").is_ok());
    assert_eq!(via(&format!("1.1 front, 1.1 {PSEUDONYM} (comment)")), Err(ProtocolError::Loop));
    assert_eq!(via(&format!("1.1\t{}", PSEUDONYM.to_uppercase())), Err(ProtocolError::Loop));
}

#[test]
fn max_forwards_applies_only_to_options() {
    let options =
        |value: &str| h1("OPTIONS", "/p", &[("host", "a"), ("max-forwards", value)]).map(|i| i.is_final_recipient);
    assert_eq!(options("0"), Ok(true));
    assert_eq!(options("000"), Ok(true));
    assert_eq!(options("5"), Ok(false));
    assert_eq!(options("99999999999999999999999999"), Ok(false));
    assert!(options("x").is_err());
    assert!(options("").is_err());
    assert!(!h1("GET", "/p", &[("host", "a"), ("max-forwards", "0")]).unwrap().is_final_recipient);
}

#[test]
fn quote_in_header_name_is_rejected() {
    // The h2 crate uses `from_lowercase`, which accepts a quote although `from_bytes` does not.
    let name = http::HeaderName::from_lowercase(b"x-a\"b").unwrap();
    let mut parts = head("GET", "http://api.test/p", Version::HTTP_2, &[]);
    parts.headers.insert(name, HeaderValue::from_static("1"));
    assert!(matches!(validate(&parts), Err(ProtocolError::Invalid(_))));
}
