//! Tests for header classification.

use super::*;

fn scan(names: &[&str]) -> HeaderFlags {
    let line = |name: &&str| (HeaderName::from_lowercase(name.as_bytes()).unwrap(), "x".parse().unwrap());
    HeaderFlags::scan(&names.iter().map(line).collect())
}

#[test]
fn scan_classifies_each_special_header() {
    for (expected, names) in [
        (HeaderFlags::HOST, &["host"][..]),
        (HeaderFlags::CONTENT_LENGTH, &["content-length"]),
        (HeaderFlags::TRANSFER_ENCODING, &["transfer-encoding"]),
        (HeaderFlags::UPGRADE, &["upgrade"]),
        (HeaderFlags::CONNECTION, &["connection"]),
        (HeaderFlags::HOP_BY_HOP, &["proxy-connection", "keep-alive", "te", "http2-settings", "proxy-authorization"]),
        (HeaderFlags::VIA, &["via"]),
        (
            HeaderFlags::FORWARDING,
            &["forwarded", "x-forwarded-for", "x_forwarded_proto", "x-real-ip", "x-forwarded-any"],
        ),
        (HeaderFlags::EXPECT_OR_TRAILER, &["expect", "trailer"]),
        (HeaderFlags::MAX_FORWARDS, &["max-forwards"]),
        (HeaderFlags::CREDENTIALS, &["authorization", "www-authenticate"]),
        (HeaderFlags::METHOD_OVERRIDE, &["x-http-method-override", "x_http_method", "x-method-override"]),
        (HeaderFlags::CORRELATION_ID, &["traceparent", "x-request-id"]),
        (HeaderFlags::INVALID_NAME, &["a\"b", "x-forwarded-\"for"]),
    ] {
        for name in names {
            assert_eq!(scan(&["accept", name, "x-other"]), expected, "{name}");
        }
    }
    assert_eq!(
        scan(&["accept", "cookie", "idempotency-key", "tracestate", "date", "set-cookie"]),
        HeaderFlags::default()
    );
    assert_eq!(scan(&["host", "via"]), HeaderFlags::HOST.union(HeaderFlags::VIA));
    assert!(
        scan(&["host", "via"]).has_any(HeaderFlags::UPGRADE.union(HeaderFlags::VIA))
            && !scan(&["host"]).has_any(HeaderFlags::VIA)
    );
}
