//! Tests for `Content-Type` parsing.

use http::{HeaderMap, HeaderValue};
use proptest::prelude::*;

use super::ContentType;
use crate::idempotency::digest::Digest;

fn headers(lines: &[&str]) -> HeaderMap {
    let mut headers = HeaderMap::new();
    for line in lines {
        headers.append("content-type", HeaderValue::from_bytes(line.as_bytes()).unwrap());
    }
    headers
}

fn boundary(lines: &[&str]) -> Option<String> {
    ContentType::from_headers(&headers(lines)).boundary().map(|bytes| String::from_utf8(bytes.to_vec()).unwrap())
}

fn hash(lines: &[&str]) -> [u8; 32] {
    let mut digest = Digest::new("test/v1");
    ContentType::from_headers(&headers(lines)).hash_into(&mut digest);
    digest.finish()
}

#[test]
fn boundary_is_parsed() {
    for line in [
        "multipart/form-data; boundary=abc",
        "multipart/form-data;boundary=abc",
        "Multipart/Mixed ; BOUNDARY=abc ; charset=utf-8",
        "multipart/related; type=\"a;boundary=x\"; boundary=\"abc\"",
        "multipart/form-data; boundary=\"a\\bc\"",
        " multipart/form-data; boundary=abc\t",
    ] {
        assert_eq!(boundary(&[line]).as_deref(), Some("abc"), "{line}");
    }
    assert_eq!(boundary(&["multipart/form-data; boundary=\"a b:c\""]).as_deref(), Some("a b:c"));
    assert_eq!(boundary(&["multipart/form-data; boundary=a=b"]).as_deref(), Some("a=b"));
    assert_eq!(boundary(&[&format!("multipart/form-data; boundary={}", "b".repeat(70))]), Some("b".repeat(70)));
}

#[test]
fn ambiguous_boundary_is_rejected() {
    for line in [
        "multipart/form-data",
        "multipart/form-data; boundary",
        "multipart/form-data; boundary=",
        "multipart/form-data; boundary=\"\"",
        "multipart/form-data; boundary=\"a",
        "multipart/form-data; boundary=\"a\"b",
        "multipart/form-data; boundary=\"a \"",
        "multipart/form-data; boundary=a\"b\"",
        "multipart/form-data; boundary=a; boundary=a",
        "multipart/form-data; boundary=a; Boundary=b",
        "multipart/form-data; boundary=a; boundary =b",
        "multipart/form-data; boundary =a",
        "multipart/form-data; boundary*=utf-8''a",
        "multipart/form-data; boundary=a{b",
        "multipart/form-data; boundary=é",
        "text/plain; boundary=a",
        "multipart; boundary=a",
        "",
    ] {
        assert_eq!(boundary(&[line]), None, "{line}");
    }
    assert_eq!(boundary(&[&format!("multipart/form-data; boundary={}", "b".repeat(71))]), None);
    assert_eq!(boundary(&[]), None);
    assert_eq!(boundary(&["multipart/form-data; boundary=a", "multipart/form-data; boundary=a"]), None);
}

#[test]
fn only_boundary_is_excluded_from_hash() {
    let one = hash(&["multipart/form-data; boundary=a"]);
    assert_eq!(one, hash(&["multipart/form-data; boundary=b"]));
    assert_eq!(one, hash(&["multipart/form-data;boundary=\"c d\""]));
    assert_ne!(one, hash(&["multipart/mixed; boundary=a"]));
    assert_ne!(one, hash(&["multipart/form-data; boundary=a; charset=utf-8"]));
    assert_ne!(one, hash(&["multipart/form-data"]));
}

#[test]
fn ambiguous_boundary_is_hashed_as_sent() {
    assert_ne!(hash(&["multipart/form-data; boundary=\"a"]), hash(&["multipart/form-data; boundary=\"b"]));
    assert_ne!(
        hash(&["multipart/form-data; boundary=a; boundary=b"]),
        hash(&["multipart/form-data; boundary=b; boundary=a"])
    );
}

#[test]
fn other_types_are_hashed_as_sent() {
    assert_eq!(hash(&["text/plain; boundary=a"]), hash(&[" text/plain; boundary=a "]));
    assert_ne!(hash(&["text/plain; boundary=a"]), hash(&["text/plain; boundary=b"]));
    assert_ne!(hash(&["text/plain"]), hash(&["Text/plain"]));
    assert_ne!(hash(&["text/plain;charset=utf-8"]), hash(&["text/plain; charset=utf-8"]));
}

#[test]
fn absent_empty_and_repeated_headers_differ() {
    let hashes = [hash(&[]), hash(&[""]), hash(&["", ""]), hash(&["a", "b"]), hash(&["b", "a"]), hash(&["a, b"])];
    for (index, one) in hashes.iter().enumerate() {
        assert!(!hashes[..index].contains(one), "{index}");
    }
}

#[test]
fn form_requires_form_type_or_no_type() {
    let may_be_form = |lines: &[&str]| ContentType::from_headers(&headers(lines)).may_be_form();
    assert!(may_be_form(&[]));
    assert!(may_be_form(&["application/x-www-form-urlencoded"]));
    assert!(may_be_form(&["Application/X-WWW-Form-URLencoded ; charset=utf-8"]));
    assert!(!may_be_form(&["application/json"]));
    assert!(!may_be_form(&[""]));
    assert!(!may_be_form(&["application/x-www-form-urlencoded", "application/x-www-form-urlencoded"]));
}

proptest! {
    #[test]
    fn arbitrary_values_do_not_panic(line in "(multipart/)?[ -~é]{0,10}(;[ a]?(boundary)?[=\"\\\\;a ]{0,8}){0,3}") {
        hash(&[&line]);
    }
}
