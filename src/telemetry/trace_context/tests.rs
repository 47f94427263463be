//! Tests for `traceparent` parsing.

use http::HeaderValue;

use super::*;

const VALID: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

fn parse_headers(lines: &[&str]) -> Option<String> {
    let mut headers = HeaderMap::new();
    for line in lines {
        headers.append("traceparent", HeaderValue::from_str(line).unwrap());
    }
    TraceContext::from_headers(&headers).map(|context| format!("{} {}", context.trace, context.sampled))
}

#[test]
fn valid_header_yields_trace_id_and_sampled_flag() {
    assert_eq!(parse_headers(&[VALID]).as_deref(), Some("4bf92f3577b34da6a3ce929d0e0e4736 true"));
    assert_eq!(
        parse_headers(&[&VALID.replace("-01", "-00")]).as_deref(),
        Some("4bf92f3577b34da6a3ce929d0e0e4736 false")
    );
    assert_eq!(
        parse_headers(&[&VALID.replace("-01", "-09")]).as_deref(),
        Some("4bf92f3577b34da6a3ce929d0e0e4736 true")
    );
}

#[test]
fn later_versions_may_append_fields() {
    let later = VALID.replace("00-4bf", "01-4bf");
    assert!(parse_headers(&[&later]).is_some());
    assert!(parse_headers(&[&format!("{later}-more")]).is_some());
    assert!(parse_headers(&[&format!("{later}more")]).is_none());
}

#[test]
fn invalid_headers_are_ignored() {
    for line in [
        "",
        "00",
        &VALID.replace("00-4bf", "ff-4bf"),
        &VALID.replace("4bf9", "4BF9"),
        &VALID.replace("4bf9", "4gf9"),
        &VALID.replace("-01", "-1"),
        &VALID.replace("-01", "_01"),
        &format!("{VALID}-more"),
        "00-00000000000000000000000000000000-00f067aa0ba902b7-01",
        "00-4bf92f3577b34da6a3ce929d0e0e4736-0000000000000000-01",
    ] {
        assert_eq!(parse_headers(&[line]), None, "{line}");
    }
    assert_eq!(parse_headers(&[]), None);
    assert_eq!(parse_headers(&[VALID, VALID]), None);
}

#[test]
fn context_round_trips() {
    for line in [VALID, &VALID.replace("-01", "-00"), "00-00000000000000000000000000000001-000000000000000a-01"] {
        assert_eq!(TraceContext::parse(line.as_bytes()).unwrap().to_string(), line);
    }
}
