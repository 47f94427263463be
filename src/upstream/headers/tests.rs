//! Tests for request and response header rewriting.

use std::path::PathBuf;

use http::{Request, Response};

use super::*;
use crate::upstream::{ForwardedStyle, tests::settings};

const STREAMED: RequestKind = RequestKind::Streamed { upgrade: false };
const UPGRADING: RequestKind = RequestKind::Streamed { upgrade: true };

/// The inputs to `rewrite_request`, with defaults that tests override.
#[derive(Clone)]
struct Case {
    method: Method,
    uri: &'static str,
    peer: Option<&'static str>,
    trusted: bool,
    authority: &'static str,
    version: Version,
    kind: RequestKind,
    settings: Settings,
}

impl Case {
    fn new() -> Self {
        Self {
            method: Method::GET,
            uri: "/",
            peer: Some("192.0.2.1"),
            trusted: false,
            authority: "api.test",
            version: Version::HTTP_11,
            kind: STREAMED,
            settings: settings(Target::Tcp { host: "app".to_owned(), port: 9000 }),
        }
    }

    fn style(style: ForwardedStyle, trusted: bool) -> Self {
        let mut case = Self { trusted, ..Self::new() };
        case.settings.forwarded = style;
        case
    }

    fn parts(&self, lines: &[&str]) -> request::Parts {
        let mut request = Request::builder().method(&self.method).uri(self.uri).version(self.version).body(()).unwrap();
        for line in lines {
            let (name, value) = line.split_once(": ").unwrap();
            // Encode as Latin-1.
            let value: Vec<u8> = value.chars().map(|character| u8::try_from(u32::from(character)).unwrap()).collect();
            request
                .headers_mut()
                .append(HeaderName::from_bytes(name.as_bytes()).unwrap(), HeaderValue::from_bytes(&value).unwrap());
        }
        request.into_parts().0
    }

    fn rewrite(&self, lines: &[&str]) -> request::Parts {
        let hop = ClientHop {
            peer: self.peer.map(|peer| peer.parse().unwrap()),
            trusted: self.trusted,
            scheme: "http",
            authority: self.authority,
            pseudonym: &ViaPseudonym::new("proxy").unwrap(),
            version: self.version,
        };
        let parts = self.parts(lines);
        let flags = HeaderFlags::scan(&parts.headers);
        rewrite_request(parts, flags, &hop, self.kind, &self.settings).unwrap()
    }

    /// Returns the rewritten header lines, without the default `Host` and `Via`.
    fn lines(&self, lines: &[&str]) -> Vec<String> {
        let mut sent = header_lines(&self.rewrite(lines).headers);
        sent.retain(|line| line != "host: api.test" && line != "via: 1.1 proxy");
        sent
    }
}

fn header_lines(headers: &HeaderMap) -> Vec<String> {
    let text = |value: &HeaderValue| value.as_bytes().iter().map(|byte| char::from(*byte)).collect::<String>();
    headers.iter().map(|(name, value)| format!("{name}: {}", text(value))).collect()
}

fn rewritten_response(status: u16, lines: &[&str]) -> Vec<String> {
    let mut response = Response::builder().status(status).body(()).unwrap();
    *response.headers_mut() = Case::new().parts(lines).headers;
    let parts = response.into_parts().0;
    let flags = HeaderFlags::scan(&parts.headers);
    let nominated = nominated(&parts.headers);
    header_lines(&rewrite_response(parts, flags, &nominated).headers)
}

#[test]
fn target_becomes_origin_form_without_normalization() {
    for (uri, expected) in [
        ("/", "/"),
        ("//evil/x", "//evil/x"),
        ("/a/%2F/../b;p?q=%20&&", "/a/%2F/../b;p?q=%20&&"),
        ("/a?", "/a?"),
        ("http://other.test/p?q", "/p?q"),
        ("http://other.test", "/"),
        ("http://other.test?q", "/?q"),
        ("*", "*"),
    ] {
        assert_eq!(Case { uri, ..Case::new() }.rewrite(&[]).uri.to_string(), expected);
    }
}

#[test]
fn server_wide_options_uses_asterisk_form() {
    for (uri, expected) in [
        ("*", "*"),
        ("http://other.test", "*"),
        ("http://other.test/a", "/a"),
        ("http://other.test?q", "/?q"),
        ("/", "/"),
    ] {
        let case = Case { method: Method::OPTIONS, uri, ..Case::new() };
        assert_eq!(case.rewrite(&[]).uri.to_string(), expected, "{uri}");
    }
    let root = Case { method: Method::OPTIONS, uri: "http://other.test/", ..Case::new() };
    assert_eq!(root.rewrite(&["access-control-request-method: POST"]).uri, "/");
    assert_eq!(Case { version: Version::HTTP_2, ..root }.rewrite(&[]).uri, "/");
}

#[test]
fn version_is_http11_and_via_records_client_version() {
    for (version, via) in [(Version::HTTP_10, "1.0"), (Version::HTTP_11, "1.1"), (Version::HTTP_2, "2.0")] {
        let sent =
            Case { version, ..Case::new() }.rewrite(&["via: 1.0 fred", "via: 1.1 p.example.net (Apache)", "a: b"]);
        assert_eq!(sent.version, Version::HTTP_11);
        let via = format!("via: 1.0 fred, 1.1 p.example.net (Apache), {via} proxy");
        assert_eq!(header_lines(&sent.headers), ["host: api.test", &via, "a: b"]);
    }
}

#[test]
fn host_keeps_its_position() {
    let lines = ["a: 1", "host: wrong", "b: 2"];
    assert_eq!(
        header_lines(&Case::new().rewrite(&lines).headers),
        ["a: 1", "host: api.test", "b: 2", "via: 1.1 proxy"]
    );
    assert_eq!(header_lines(&Case::new().rewrite(&["a: 1"]).headers), ["host: api.test", "a: 1", "via: 1.1 proxy"]);
}

#[test]
fn upstream_host_is_used_by_policy_or_as_fallback() {
    let tcp = |host: &str, port| Target::Tcp { host: host.to_owned(), port };
    for (target, expected) in [
        (tcp("app", 9000), "app:9000"),
        (tcp("app", 80), "app"),
        (tcp("::1", 9000), "[::1]:9000"),
        (tcp("::1", 80), "[::1]"),
        (Target::Unix(PathBuf::from("/run/app.sock")), "localhost"),
    ] {
        let mut case = Case::new();
        case.settings.targets = vec![target];
        case.settings.host = HostPolicy::Upstream;
        assert_eq!(case.rewrite(&["host: api.test"]).headers["host"], expected);
        case.settings.host = HostPolicy::Preserve;
        case.authority = "";
        assert_eq!(case.rewrite(&[]).headers["host"], expected);
    }
}

#[test]
fn hop_by_hop_and_nominated_headers_are_removed() {
    let lines = [
        "connection: close, X-Hop ,,x-second",
        "a: 1",
        "connection: \u{ff}\u{e9}, X-Third",
        "x-hop: 1",
        "x-second: 1",
        "x-third: 1",
        "x-fourth: 1",
        "keep-alive: timeout=5",
        "proxy-connection: keep-alive",
        "te: gzip, deflate;q=0.5",
        "trailer: X-Sum",
        "upgrade: websocket",
        "http2-settings: AAMAAABkAAQAAP__",
        "proxy-authorization: Basic eA==",
    ];
    assert_eq!(Case::new().lines(&lines), ["a: 1", "x-fourth: 1", "trailer: X-Sum"]);
    let protected = Case { kind: RequestKind::Protected, ..Case::new() };
    assert_eq!(protected.lines(&lines), ["a: 1", "x-fourth: 1"]);
}

#[test]
fn connection_cannot_nominate_framing_headers() {
    let lines = ["connection: host, content-length, transfer-encoding", "host: x", "content-length: 3"];
    assert_eq!(Case::new().lines(&lines), ["content-length: 3"]);
}

#[test]
fn expect_is_for_streamed_requests_only() {
    assert_eq!(Case::new().lines(&["expect: 100-continue"]), ["expect: 100-continue"]);
    assert!(Case { kind: RequestKind::Protected, ..Case::new() }.lines(&["expect: 100-continue"]).is_empty());
}

#[test]
fn te_trailers_is_forwarded() {
    for (te, is_forwarded) in [("trailers", true), ("gzip, Trailers", true), ("gzip", false), ("trailers;q=0", false)] {
        let te = format!("te: {te}");
        let lines = Case::new().lines(&["a: 1", &te, "b: 2"]);
        let expected: &[&str] =
            if is_forwarded { &["a: 1", "te: trailers", "b: 2", "connection: TE"] } else { &["a: 1", "b: 2"] };
        assert_eq!(lines, expected, "{te}");
    }
}

#[test]
fn upgrade_is_forwarded_only_when_allowed() {
    let lines = ["connection: keep-alive, Upgrade", "upgrade: h2c, websocket", "upgrade: H2C", "sec-websocket-key: k"];
    let upgraded = ["connection: Upgrade", "upgrade: websocket", "sec-websocket-key: k"];
    let case = |kind, version| Case { kind, version, ..Case::new() };
    assert_eq!(case(UPGRADING, Version::HTTP_11).lines(&lines), upgraded);
    assert_eq!(case(STREAMED, Version::HTTP_11).lines(&lines), ["sec-websocket-key: k"]);
    assert_eq!(case(RequestKind::Protected, Version::HTTP_11).lines(&lines), ["sec-websocket-key: k"]);
    assert!(case(UPGRADING, Version::HTTP_11).lines(&["connection: upgrade", "upgrade: h2c"]).is_empty());
    assert!(!case(UPGRADING, Version::HTTP_10).rewrite(&lines).headers.contains_key("upgrade"));
    let both = ["te: trailers", "connection: TE, Upgrade", "upgrade: websocket"];
    assert_eq!(
        case(UPGRADING, Version::HTTP_11).lines(&both),
        ["te: trailers", "connection: TE, Upgrade", "upgrade: websocket"]
    );
}

#[test]
fn http2_cookies_are_joined_and_values_trimmed() {
    let lines = ["cookie: a=1", "x: y", "cookie: b=2", "set-cookie: c"];
    let case = |version| Case { version, ..Case::new() };
    let joined = case(Version::HTTP_2).rewrite(&lines);
    assert_eq!(
        header_lines(&joined.headers),
        ["host: api.test", "cookie: a=1; b=2", "x: y", "set-cookie: c", "via: 2.0 proxy"]
    );
    assert_eq!(case(Version::HTTP_11).lines(&lines), ["cookie: a=1", "cookie: b=2", "x: y", "set-cookie: c"]);
    let padded = case(Version::HTTP_2).rewrite(&["x:  \t y \t"]);
    assert_eq!(padded.headers["x"], "y");
}

#[test]
fn max_forwards_is_decremented_for_options() {
    for (method, value, expected) in
        [(Method::OPTIONS, "5", "4"), (Method::OPTIONS, "0", "0"), (Method::OPTIONS, "x", "x"), (Method::GET, "5", "5")]
    {
        let case = Case { method, ..Case::new() };
        assert_eq!(case.rewrite(&[&format!("max-forwards: {value}")]).headers["max-forwards"], expected);
    }
}

#[test]
fn max_forwards_is_capped_at_u32_max() {
    let options = Case { method: Method::OPTIONS, ..Case::new() };
    for (value, expected) in [
        ("4294967295", "4294967294"),
        ("4294967296", "4294967295"),
        ("99999999999999999999999999", "4294967295"),
        ("0000000000000000000000005", "4"),
    ] {
        assert_eq!(options.rewrite(&[&format!("max-forwards: {value}")]).headers["max-forwards"], expected);
    }
}

/// Headers that either a proxy or a spoofing client could send.
const FORWARDING_HEADERS: [&str; 9] = [
    "x-forwarded-for: 198.51.100.1",
    "x-forwarded-for: 198.51.100.2",
    "x-forwarded-host: shop.test",
    "x-forwarded-proto: https",
    "x-forwarded-prefix: /shop",
    "forwarded: for=198.51.100.1",
    "x-real-ip: 198.51.100.1",
    "x_forwarded_for: 198.51.100.1",
    "x-forwarding: kept",
];

#[test]
fn untrusted_forwarding_headers_are_removed() {
    assert_eq!(Case::style(ForwardedStyle::None, false).lines(&FORWARDING_HEADERS), ["x-forwarding: kept"]);
    assert_eq!(
        Case::style(ForwardedStyle::XForwarded, false).lines(&FORWARDING_HEADERS),
        ["x-forwarding: kept", "x-forwarded-for: 192.0.2.1", "x-forwarded-host: api.test", "x-forwarded-proto: http"]
    );
    assert_eq!(
        Case::style(ForwardedStyle::Forwarded, false).lines(&FORWARDING_HEADERS),
        ["x-forwarding: kept", "forwarded: for=192.0.2.1;host=api.test;proto=http"]
    );
    for alias in ["X_Forwarded_For", "x-forwarded_proto", "X_REAL_IP", "x_forwarded-Anything", "X-ForwardedFor"] {
        let line = format!("{alias}: 1");
        assert!(Case::style(ForwardedStyle::None, false).lines(&[&line]).is_empty(), "{alias}");
    }
}

#[test]
fn trusted_forwarding_headers_are_extended() {
    let preserved = [
        "x-forwarded-host: shop.test",
        "x-forwarded-proto: https",
        "x-forwarded-prefix: /shop",
        "forwarded: for=198.51.100.1",
        "x-real-ip: 198.51.100.1",
        "x-forwarding: kept",
    ];
    let mut none = vec!["x-forwarded-for: 198.51.100.1", "x-forwarded-for: 198.51.100.2"];
    none.extend(preserved);
    assert_eq!(Case::style(ForwardedStyle::None, true).lines(&FORWARDING_HEADERS), none);
    let mut x_forwarded = vec!["x-forwarded-for: 198.51.100.1, 198.51.100.2, 192.0.2.1"];
    x_forwarded.extend(preserved);
    assert_eq!(Case::style(ForwardedStyle::XForwarded, true).lines(&FORWARDING_HEADERS), x_forwarded);
    let both = Case::style(ForwardedStyle::Both, true).rewrite(&FORWARDING_HEADERS).headers;
    assert_eq!(both["x-forwarded-for"], "198.51.100.1, 198.51.100.2, 192.0.2.1");
    assert_eq!(both["forwarded"], "for=198.51.100.1, for=192.0.2.1;host=api.test;proto=http");
}

#[test]
fn nominated_forwarding_header_is_replaced() {
    let mut lines = vec!["connection: x-forwarded-for, via", "via: 1.1 other"];
    lines.extend(FORWARDING_HEADERS);
    let sent = Case::style(ForwardedStyle::XForwarded, true).rewrite(&lines).headers;
    assert_eq!(sent["x-forwarded-for"], "192.0.2.1");
    assert_eq!(sent["via"], "1.1 proxy");
}

#[test]
fn forwarded_addresses_are_quoted_per_rfc_7239() {
    for (peer, x_forwarded, forwarded) in [
        (Some("2001:db8::1"), Some("2001:db8::1"), "for=\"[2001:db8::1]\""),
        (Some("::ffff:192.0.2.7"), Some("192.0.2.7"), "for=192.0.2.7"),
        (None, None, "for=unknown"),
    ] {
        let case = Case { peer, authority: "api.test:8080", ..Case::style(ForwardedStyle::Both, false) };
        let sent = case.rewrite(&[]).headers;
        assert_eq!(sent.get("x-forwarded-for").map(|value| value.to_str().unwrap()), x_forwarded);
        assert_eq!(sent["forwarded"], format!("{forwarded};host=\"api.test:8080\";proto=http"));
    }
}

#[test]
fn invalid_authority_is_rejected() {
    let hop = ClientHop {
        peer: None,
        trusted: false,
        scheme: "http",
        authority: "a\r\nX-Injected: 1",
        pseudonym: &ViaPseudonym::new("proxy").unwrap(),
        version: Version::HTTP_11,
    };
    let result = rewrite_request(Case::new().parts(&[]), HeaderFlags::default(), &hop, STREAMED, &Case::new().settings);
    assert_eq!(result.unwrap_err(), RewriteError::InvalidAuthority);
}

#[test]
fn response_hop_by_hop_headers_are_removed() {
    let lines = [
        "date: now",
        "connection: X-Hop",
        "set-cookie: a",
        "connection: \u{e9}, x-other",
        "x-hop: 1",
        "x-other: 1",
        "keep-alive: timeout=5",
        "upgrade: h2,h2c",
        "set-cookie: b",
        "trailer: X-Sum",
        "via: 1.1 inner",
        "proxy-authenticate: Basic",
        "content-length: 5",
        "content-length: 5",
    ];
    let expected = [
        "date: now",
        "set-cookie: a",
        "set-cookie: b",
        "trailer: X-Sum",
        "via: 1.1 inner",
        "proxy-authenticate: Basic",
        "content-length: 5",
    ];
    assert_eq!(rewritten_response(200, &lines), expected);
    assert_eq!(rewritten_response(200, &["content-length: 5, 5"]), ["content-length: 5"]);
    assert!(rewritten_response(200, &["content-length: 5", "transfer-encoding: chunked"]).is_empty());
}

#[test]
fn switching_protocols_response_keeps_upgrade() {
    let lines = ["connection: x-hop, upgrade", "upgrade: websocket", "x-hop: 1", "sec-websocket-accept: k"];
    let expected = ["connection: Upgrade", "upgrade: websocket", "sec-websocket-accept: k"];
    assert_eq!(rewritten_response(101, &lines), expected);
    assert_eq!(rewritten_response(426, &lines), ["sec-websocket-accept: k"]);
}
