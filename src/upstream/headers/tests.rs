//! Tests for the rewriting of request and response heads.

use std::path::PathBuf;

use http::{Request, Response};
use oncegate_core::idempotency::PeerKind;

use super::*;
use crate::upstream::{
    ForwardedStyle, Target,
    tests::{header_lines, header_map, settings},
};

const STREAMED: RequestKind = RequestKind::Streamed { upgrade: false };
const UPGRADING: RequestKind = RequestKind::Streamed { upgrade: true };

/// The inputs to `rewrite_request`, with defaults that tests override.
#[derive(Clone)]
struct Case {
    method: Method,
    uri: &'static str,
    peer: Option<&'static str>,
    peer_kind: PeerKind,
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
            peer_kind: PeerKind::Untrusted,
            authority: "api.test",
            version: Version::HTTP_11,
            kind: STREAMED,
            settings: Settings {
                // Most tests compare all headers, and would have to repeat the forwarding ones.
                forwarded: ForwardedStyle::None,
                ..settings(Target::Tcp {
                    host: "app".to_owned(),
                    port: 9000,
                })
            },
        }
    }

    fn untrusted(style: ForwardedStyle) -> Self {
        let mut case = Self::new();
        case.settings.forwarded = style;
        case
    }

    fn trusted(style: ForwardedStyle) -> Self {
        Self {
            peer_kind: PeerKind::Trusted,
            ..Self::untrusted(style)
        }
    }

    fn options(uri: &'static str) -> Self {
        Self {
            method: Method::OPTIONS,
            uri,
            ..Self::new()
        }
    }

    fn of_kind(kind: RequestKind) -> Self {
        Self {
            kind,
            ..Self::new()
        }
    }

    fn of_version(version: Version) -> Self {
        Self {
            version,
            ..Self::new()
        }
    }

    fn try_rewrite(&self, lines: &[&str]) -> Result<request::Parts, RewriteError> {
        let request = Request::builder()
            .method(&self.method)
            .uri(self.uri)
            .version(self.version)
            .body(());
        let (mut head, ()) = request.unwrap().into_parts();
        head.headers = header_map(lines);

        let hop = ClientHop {
            peer: self.peer.map(|peer| peer.parse().unwrap()),
            received: &ReceivedRequest::new(head.clone(), self.peer_kind, &[]),
            scheme: "http",
            authority: self.authority,
            pseudonym: &Pseudonym::new("proxy"),
        };
        rewrite_request(head, &hop, self.kind, &self.settings)
    }

    fn rewrite(&self, lines: &[&str]) -> request::Parts {
        self.try_rewrite(lines).unwrap()
    }

    /// Returns the rewritten header lines, without the default `Host` and `CDN-Loop`.
    fn lines(&self, lines: &[&str]) -> Vec<String> {
        let mut sent = header_lines(&self.rewrite(lines).headers);
        sent.retain(|line| line != "host: api.test" && line != "cdn-loop: proxy");
        sent
    }
}

fn rewritten_response(status: u16, lines: &[&str]) -> Vec<String> {
    let response = Response::builder().status(status).body(());
    let (mut head, ()) = response.unwrap().into_parts();
    head.headers = header_map(lines);

    let _trailer_filter = rewrite_response(&mut head);
    header_lines(&head.headers)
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
        let case = Case { uri, ..Case::new() };
        assert_eq!(case.rewrite(&[]).uri.to_string(), expected);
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
        let sent = Case::options(uri).rewrite(&[]);
        assert_eq!(sent.uri.to_string(), expected, "{uri}");
    }

    // A parsed URI does not show whether it ended in `/`. A CORS preflight or an HTTP/2 request is
    // taken to mean the root path, and not the whole server.
    let root = Case::options("http://other.test/");
    let preflight = root.rewrite(&["access-control-request-method: POST"]);
    assert_eq!(preflight.uri, "/");

    let http2_root = Case {
        version: Version::HTTP_2,
        ..root
    };
    assert_eq!(http2_root.rewrite(&[]).uri, "/");
}

#[test]
fn version_is_http11_and_cdn_loop_is_extended_instead_of_via() {
    let lines = ["cdn-loop: a", "cdn-loop: b; c=1", "via: 1.0 fred"];
    for version in [Version::HTTP_10, Version::HTTP_11, Version::HTTP_2] {
        let sent = Case::of_version(version).rewrite(&lines);

        assert_eq!(sent.version, Version::HTTP_11);
        assert_eq!(
            header_lines(&sent.headers),
            [
                "host: api.test",
                "cdn-loop: a, b; c=1, proxy",
                "via: 1.0 fred"
            ]
        );
    }
}

#[test]
fn host_keeps_its_position() {
    let replaced = Case::new().rewrite(&["a: 1", "host: wrong", "b: 2"]);
    assert_eq!(
        header_lines(&replaced.headers),
        ["a: 1", "host: api.test", "b: 2", "cdn-loop: proxy"]
    );

    let added = Case::new().rewrite(&["a: 1"]);
    assert_eq!(
        header_lines(&added.headers),
        ["host: api.test", "a: 1", "cdn-loop: proxy"]
    );
}

#[test]
fn only_one_host_is_forwarded() {
    let sent = Case::new().rewrite(&["host: api.test", "host: other.test"]);
    assert_eq!(
        header_lines(&sent.headers),
        ["host: api.test", "cdn-loop: proxy"]
    );
}

#[test]
fn upstream_host_is_used_by_policy_or_as_fallback() {
    let tcp = |host: &str, port| Target::Tcp {
        host: host.to_owned(),
        port,
    };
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

    let streamed = Case::of_kind(STREAMED).lines(&lines);
    assert_eq!(streamed, ["a: 1", "x-fourth: 1", "trailer: X-Sum"]);

    let protected = Case::of_kind(RequestKind::Protected).lines(&lines);
    assert_eq!(protected, ["a: 1", "x-fourth: 1"]);
}

#[test]
fn connection_cannot_nominate_framing_headers() {
    let lines = [
        "connection: host, content-length, transfer-encoding",
        "host: x",
        "content-length: 3",
    ];
    assert_eq!(Case::new().lines(&lines), ["content-length: 3"]);
}

#[test]
fn expect_is_for_streamed_requests_only() {
    let lines = ["expect: 100-continue"];
    assert_eq!(Case::of_kind(STREAMED).lines(&lines), lines);
    assert!(
        Case::of_kind(RequestKind::Protected)
            .lines(&lines)
            .is_empty()
    );
}

#[test]
fn te_trailers_is_forwarded() {
    for (te, is_forwarded) in [
        ("trailers", true),
        ("gzip, Trailers", true),
        ("gzip", false),
        ("trailers;q=0", false),
    ] {
        let te = format!("te: {te}");
        let lines = Case::new().lines(&["a: 1", &te, "b: 2"]);

        let expected: &[&str] = if is_forwarded {
            &["a: 1", "te: trailers", "b: 2", "connection: TE"]
        } else {
            &["a: 1", "b: 2"]
        };
        assert_eq!(lines, expected, "{te}");
    }
}

#[test]
fn upgrade_is_forwarded_only_when_allowed() {
    let lines = [
        "connection: keep-alive, Upgrade",
        "upgrade: h2c, websocket",
        "upgrade: H2C",
        "sec-websocket-key: k",
    ];
    let upgrading = Case::of_kind(UPGRADING);
    assert_eq!(
        upgrading.lines(&lines),
        [
            "connection: Upgrade",
            "upgrade: websocket",
            "sec-websocket-key: k"
        ]
    );

    for kind in [STREAMED, RequestKind::Protected] {
        assert_eq!(Case::of_kind(kind).lines(&lines), ["sec-websocket-key: k"]);
    }

    let only_h2c = ["connection: upgrade", "upgrade: h2c"];
    assert!(upgrading.lines(&only_h2c).is_empty());

    let http10 = Case {
        version: Version::HTTP_10,
        ..upgrading.clone()
    };
    assert!(!http10.rewrite(&lines).headers.contains_key("upgrade"));

    let with_te = [
        "te: trailers",
        "connection: TE, Upgrade",
        "upgrade: websocket",
    ];
    assert_eq!(upgrading.lines(&with_te), with_te);
}

#[test]
fn http2_cookies_are_joined_and_values_trimmed() {
    let lines = ["cookie: a=1", "x: y", "cookie: b=2", "set-cookie: c"];
    let http2 = Case::of_version(Version::HTTP_2);

    assert_eq!(
        header_lines(&http2.rewrite(&lines).headers),
        [
            "host: api.test",
            "cookie: a=1; b=2",
            "x: y",
            "set-cookie: c",
            "cdn-loop: proxy"
        ]
    );
    assert_eq!(
        Case::of_version(Version::HTTP_11).lines(&lines),
        ["cookie: a=1", "cookie: b=2", "x: y", "set-cookie: c"]
    );

    let padded = http2.rewrite(&["x:  \t y \t"]);
    assert_eq!(padded.headers["x"], "y");
}

#[test]
fn max_forwards_is_decremented_for_options() {
    for (method, value, expected) in [
        (Method::OPTIONS, "5", "4"),
        (Method::OPTIONS, "0", "0"),
        (Method::OPTIONS, "x", "x"),
        (Method::GET, "5", "5"),
    ] {
        let case = Case {
            method,
            ..Case::new()
        };
        let sent = case.rewrite(&[&format!("max-forwards: {value}")]);
        assert_eq!(sent.headers["max-forwards"], expected);
    }
}

#[test]
fn max_forwards_is_capped_at_u32_max() {
    for (value, expected) in [
        ("4294967295", "4294967294"),
        ("4294967296", "4294967295"),
        ("99999999999999999999999999", "4294967295"),
        ("0000000000000000000000005", "4"),
    ] {
        let sent = Case::options("/").rewrite(&[&format!("max-forwards: {value}")]);
        assert_eq!(sent.headers["max-forwards"], expected);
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
    assert_eq!(
        Case::untrusted(ForwardedStyle::None).lines(&FORWARDING_HEADERS),
        ["x-forwarding: kept"]
    );
    assert_eq!(
        Case::untrusted(ForwardedStyle::XForwarded).lines(&FORWARDING_HEADERS),
        [
            "x-forwarding: kept",
            "x-forwarded-for: 192.0.2.1",
            "x-forwarded-host: api.test",
            "x-forwarded-proto: http"
        ]
    );
    assert_eq!(
        Case::untrusted(ForwardedStyle::Forwarded).lines(&FORWARDING_HEADERS),
        [
            "x-forwarding: kept",
            "forwarded: for=192.0.2.1;host=api.test;proto=http"
        ]
    );

    for alias in [
        "X_Forwarded_For",
        "x-forwarded_proto",
        "X_REAL_IP",
        "x_forwarded-Anything",
        "X-ForwardedFor",
    ] {
        let sent = Case::untrusted(ForwardedStyle::None).lines(&[&format!("{alias}: 1")]);
        assert!(sent.is_empty(), "{alias}");
    }
}

#[test]
fn trusted_forwarding_headers_are_preserved_and_only_forwarded_is_extended() {
    let mut preserved = FORWARDING_HEADERS.to_vec();
    preserved.retain(|line| !line.contains('_'));
    for style in [ForwardedStyle::None, ForwardedStyle::XForwarded] {
        assert_eq!(Case::trusted(style).lines(&FORWARDING_HEADERS), preserved);
    }

    let both = Case::trusted(ForwardedStyle::Both)
        .rewrite(&FORWARDING_HEADERS)
        .headers;
    assert_eq!(
        Vec::from_iter(both.get_all("x-forwarded-for")),
        ["198.51.100.1", "198.51.100.2"]
    );
    assert_eq!(
        both["forwarded"],
        "for=198.51.100.1, for=192.0.2.1;host=api.test;proto=http"
    );
}

#[test]
fn nominated_forwarding_header_is_kept_only_from_a_trusted_peer() {
    let mut lines = vec!["connection: x-forwarded-for, cdn-loop", "cdn-loop: other"];
    lines.extend(FORWARDING_HEADERS);

    let sent = Case::trusted(ForwardedStyle::XForwarded)
        .rewrite(&lines)
        .headers;

    assert_eq!(sent["x-forwarded-for"], "198.51.100.1");
    assert_eq!(sent["cdn-loop"], "proxy");

    let sent = Case::untrusted(ForwardedStyle::XForwarded)
        .rewrite(&lines)
        .headers;

    assert_eq!(sent["x-forwarded-for"], "192.0.2.1");
}

#[test]
fn forwarded_addresses_are_quoted_per_rfc_7239() {
    for (peer, x_forwarded, forwarded) in [
        (
            Some("2001:db8::1"),
            Some("2001:db8::1"),
            "for=\"[2001:db8::1]\"",
        ),
        (Some("::ffff:192.0.2.7"), Some("192.0.2.7"), "for=192.0.2.7"),
        (None, None, "for=unknown"),
    ] {
        let case = Case {
            peer,
            authority: "api.test:8080",
            ..Case::untrusted(ForwardedStyle::Both)
        };
        let sent = case.rewrite(&[]).headers;

        let sent_for = sent.get("x-forwarded-for");
        assert_eq!(sent_for.map(|value| value.to_str().unwrap()), x_forwarded);
        assert_eq!(
            sent["forwarded"],
            format!("{forwarded};host=\"api.test:8080\";proto=http")
        );
    }
}

#[test]
fn invalid_authority_is_rejected() {
    let case = Case {
        peer: None,
        authority: "a\r\nX-Injected: 1",
        ..Case::new()
    };
    let error = case.try_rewrite(&[]).unwrap_err();
    assert_eq!(error, RewriteError::InvalidAuthority);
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

    let listed_twice = ["content-length: 5, 5"];
    assert_eq!(
        rewritten_response(200, &listed_twice),
        ["content-length: 5"]
    );

    // `Transfer-Encoding` overrides `Content-Length`, and is itself hop-by-hop.
    let overridden = ["content-length: 5", "transfer-encoding: chunked"];
    assert!(rewritten_response(200, &overridden).is_empty());
}

#[test]
fn empty_response_content_length_is_removed() {
    let lines = ["content-length: ", "a: 1", "b: 2"];
    assert_eq!(rewritten_response(204, &lines), ["a: 1", "b: 2"]);
}

#[test]
fn switching_protocols_response_keeps_upgrade() {
    let lines = [
        "connection: x-hop, upgrade",
        "upgrade: websocket",
        "x-hop: 1",
        "sec-websocket-accept: k",
    ];
    let expected = [
        "connection: Upgrade",
        "upgrade: websocket",
        "sec-websocket-accept: k",
    ];
    assert_eq!(rewritten_response(101, &lines), expected);
    assert_eq!(rewritten_response(426, &lines), ["sec-websocket-accept: k"]);
}
