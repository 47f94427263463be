//! Tests for stripping spoofed identity headers.

use http::{HeaderMap, HeaderName, HeaderValue};

use super::strip_untrusted_headers;

const HEADERS: [(&str, &str); 6] = [
    ("host", "a"),
    ("x-user-id", "alice"),
    ("x_user-id", "b"),
    ("accept", "c"),
    ("x_user_id", "d"),
    ("x-user-id2", "e"),
];

fn headers(lines: &[(&'static str, &'static str)]) -> HeaderMap {
    let line = |&(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value));
    lines.iter().map(line).collect()
}

fn remaining(name: &'static str, trusted: bool) -> Vec<String> {
    let filtered = strip_untrusted_headers(&headers(&HEADERS), &[HeaderName::from_static(name)], trusted)
        .expect("at least one header is removed");
    filtered.iter().map(|(name, value)| format!("{name}: {}", value.to_str().unwrap())).collect()
}

#[test]
fn untrusted_header_and_all_aliases_are_removed() {
    assert_eq!(remaining("x-user-id", false), ["host: a", "accept: c", "x-user-id2: e"]);
    assert_eq!(remaining("x-user-id", true), ["host: a", "x-user-id: alice", "accept: c", "x-user-id2: e"]);
    // If the configured name has underscores, the hyphenated spelling is the alias.
    assert_eq!(remaining("x_user_id", true), ["host: a", "accept: c", "x_user_id: d", "x-user-id2: e"]);
}

#[test]
fn returns_none_when_nothing_is_removed() {
    let name = [HeaderName::from_static("x-user")];
    assert_eq!(strip_untrusted_headers(&headers(&HEADERS), &name, false), None);
    assert_eq!(strip_untrusted_headers(&headers(&HEADERS), &[], false), None);
    let proxied = headers(&[("x-user", "alice"), ("x-user", "bob")]);
    assert_eq!(strip_untrusted_headers(&proxied, &name, true), None);
    assert_eq!(strip_untrusted_headers(&proxied, &name, false), Some(HeaderMap::new()));
}
