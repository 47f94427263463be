//! A retry receives the original status, headers and body, except for per-request headers such as
//! `Date` and `Set-Cookie`.

use crate::support::{
    backend::{Backend, each_durable_store, each_store},
    client::{Req, Response, trailer},
    h2_client::H2Client,
    upstream::{Script, Upstream},
};

each_store! {
    replay_has_original_status_headers_and_body => same_response;
    empty_response_is_replayed => bodyless;
    trailers_are_replayed_if_client_accepts_them => trailers;
    trailers_are_filtered_like_headers => trailer_rules;
    replay_works_over_h2 => over_h2;
}

each_durable_store! {
    replay_survives_restart => after_restart;
}

/// The upstream's response headers, and whether a replay includes each.
const HEADERS: &[(&str, &str, bool)] = &[
    (
        "Content-Type",
        "application/vnd.api+json; charset=utf-8",
        true,
    ),
    ("Location", "/payments/17", true),
    ("ETag", "\"v1\"", true),
    ("Last-Modified", "Mon, 01 Jan 2001 00:00:00 GMT", true),
    ("Cache-Control", "private, max-age=60", true),
    ("Vary", "Accept", true),
    ("Vary", "Accept-Language", true),
    ("Link", "</a>; rel=next", true),
    ("Link", "</b>; rel=prev", true),
    ("Content-Language", "de", true),
    ("Content-Encoding", "gzip", true),
    ("Access-Control-Allow-Origin", "*", true),
    ("X-Request-Cost", "3", true),
    ("X-Latin", "caf\u{e9}", true),
    ("X-Empty", "", true),
    ("Server", "legacy/1.0", true),
    ("Date", "Mon, 01 Jan 2001 00:00:00 GMT", false),
    ("Age", "7", false),
    ("Retry-After", "5", false),
    ("RateLimit", "\"default\";r=50;t=30", false),
    ("RateLimit-Policy", "\"default\";q=100;w=10", false),
    ("RateLimit-Remaining", "9", false),
    ("X-RateLimit-Limit", "100", false),
    ("X-RateLimit-Reset", "1", false),
    (
        "traceparent",
        "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
        false,
    ),
    ("tracestate", "a=b", false),
    ("Server-Timing", "db;dur=53", false),
    ("X-Request-Id", "r-1", false),
    ("Request-Id", "r-2", false),
    ("X-Correlation-Id", "r-3", false),
    ("X-Amzn-RequestId", "r-4", false),
    ("X-Amzn-Trace-Id", "r-5", false),
    ("CF-Ray", "r-6", false),
    ("Set-Cookie", "session=1; HttpOnly", false),
    ("Set-Cookie", "theme=dark", false),
];

/// Hop-by-hop headers and forged idempotency headers, none of which may reach the client.
const HOP_BY_HOP: &[(&str, &str)] = &[
    ("Connection", "X-Hop, keep-alive"),
    ("X-Hop", "1"),
    ("Keep-Alive", "timeout=5"),
    ("Proxy-Connection", "keep-alive"),
    ("Idempotency-Status", "forged"),
    ("Idempotent-Replayed", "true"),
];

/// Returns a binary body that contains every byte value.
pub(crate) fn all_bytes() -> Vec<u8> {
    (0..=255).cycle().take(5000).collect()
}

pub(crate) fn many_headers() -> Script {
    Script::on_request(|exchange| {
        exchange.execute();
        let headers: Vec<(&str, &str)> = HEADERS
            .iter()
            .map(|&(name, value, _)| (name, value))
            .collect();
        let mut head = b"HTTP/1.1 201 Created\r\n".to_vec();
        for (name, value) in headers.iter().chain(HOP_BY_HOP) {
            head.extend_from_slice(format!("{name}: ").as_bytes());
            head.extend(value.chars().map(|c| u8::try_from(u32::from(c)).unwrap()));
            head.extend_from_slice(b"\r\n");
        }
        let body = all_bytes();
        head.extend_from_slice(format!("Content-Length: {}\r\n\r\n", body.len()).as_bytes());
        head.extend_from_slice(&body);
        exchange.send(&head);
    })
}

/// Returns the headers in order with lowercased names, excluding those that the proxy generates.
fn upstream_headers(response: &Response) -> Vec<(String, String)> {
    let generated = [
        "date",
        "content-length",
        "idempotency-status",
        "idempotent-replayed",
    ];
    let headers = response
        .head
        .headers
        .iter()
        .map(|(name, value)| (name.to_ascii_lowercase(), value.clone()));
    headers
        .filter(|(name, _)| !generated.contains(&name.as_str()))
        .collect()
}

fn expected_headers(replay: bool) -> Vec<(String, String)> {
    let included = HEADERS
        .iter()
        .filter(|&&(name, _, included)| name != "Date" && (included || !replay));
    included
        .map(|&(name, value, _)| (name.to_ascii_lowercase(), value.to_owned()))
        .collect()
}

fn same_response(backend: &Backend) {
    let upstream = Upstream::start(many_headers());
    let proxy = backend.proxy(&upstream).start();
    let mut client = proxy.connect();
    let first = client.expect_usable(&Req::pay("k1"));
    first.expect(201, "", "executed");
    assert!(
        !first.has_header("idempotent-replayed"),
        "the upstream's forged header must be removed"
    );
    assert_eq!(first.headers("idempotency-status"), ["executed"]);
    assert_eq!(upstream_headers(&first), expected_headers(false));
    assert_eq!(first.headers("date"), ["Mon, 01 Jan 2001 00:00:00 GMT"]);
    assert_eq!(first.body, all_bytes());

    for _ in 0..3 {
        let replay = client.expect_usable(&Req::pay("k1"));
        replay.expect(201, "", "replayed");
        assert_eq!(replay.headers("idempotent-replayed"), ["true"]);
        assert_eq!(replay.headers("idempotency-status"), ["replayed"]);
        assert_eq!(upstream_headers(&replay), expected_headers(true));
        assert_eq!(replay.headers("content-length"), ["5000"]);
        let date = replay.headers("date");
        assert_eq!(date.len(), 1);
        assert_ne!(
            date,
            ["Mon, 01 Jan 2001 00:00:00 GMT"],
            "a replay has a fresh date"
        );
        assert_eq!(replay.body, all_bytes());
    }
    assert_eq!(upstream.executions("k1"), 1);
}

fn bodyless(backend: &Backend) {
    let upstream = Upstream::payments();
    let proxy = backend.proxy(&upstream).start();
    for status in [200, 204, 304] {
        upstream.set_script(Script::on_request(move |exchange| {
            exchange.execute();
            exchange.respond(status, &[("ETag", "\"1\"")], b"");
        }));
        let key = status.to_string();
        let mut client = proxy.connect();
        client
            .expect_usable(&Req::pay(&key))
            .expect(status, "", "executed");
        let replay = client.expect_usable(&Req::pay(&key));
        replay.expect(status, "", "replayed");
        assert_eq!(
            (replay.body.len(), replay.header("etag")),
            (0, Some("\"1\""))
        );
        // A stray body would corrupt the next response.
        client
            .expect_usable(&Req::pay(&key))
            .expect(status, "", "replayed");
        assert_eq!(upstream.executions(&key), 1);
    }
}

fn trailers(backend: &Backend) {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        exchange.chunked(200, &[("Trailer", "X-Sum")]);
        exchange.chunk(b"hello ");
        exchange.chunk(b"world");
        exchange.last_chunk(&[("X-Sum", "11")]);
    }));
    let proxy = backend.proxy(&upstream).start();
    let request = Req::pay("k1")
        .header("TE", "trailers")
        .header("Connection", "TE");
    for status in ["executed", "replayed", "replayed"] {
        let response = proxy.send(&request);
        response.expect(200, "", status);
        assert_eq!(response.text(), "hello world");
        assert_eq!(trailer(&response, "x-sum"), ["11"]);
    }
    let response = proxy.send(&Req::pay("k1"));
    assert_eq!(
        (
            response.text().as_str(),
            response.trailers.len(),
            response.complete
        ),
        ("hello world", 0, true)
    );
    assert_eq!(upstream.executions("k1"), 1);
}

fn trailer_rules(backend: &Backend) {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        let names = "X-Sum, Idempotency-Status, Idempotent-Replayed, X-Request-Id";
        exchange.chunked(200, &[("Trailer", names)]);
        exchange.chunk(b"hello");
        exchange.last_chunk(&[
            ("X-Sum", "5"),
            ("Idempotency-Status", "forged"),
            ("Idempotent-Replayed", "true"),
            ("X-Request-Id", "r-1"),
        ]);
    }));
    let proxy = backend.proxy(&upstream).start();
    let request = Req::pay("k1")
        .header("TE", "trailers")
        .header("Connection", "TE");
    for (status, request_ids) in [("executed", &["r-1"][..]), ("replayed", &[])] {
        let response = proxy.send(&request);
        response.expect(200, "", status);
        assert_eq!(trailer(&response, "x-sum"), ["5"]);
        assert_eq!(trailer(&response, "x-request-id"), request_ids);
        assert!(
            trailer(&response, "idempotency-status").is_empty(),
            "{response:?}"
        );
        assert!(
            trailer(&response, "idempotent-replayed").is_empty(),
            "{response:?}"
        );
    }
}

fn over_h2(backend: &Backend) {
    let upstream = Upstream::start(many_headers());
    let proxy = backend.proxy(&upstream).start();
    let body = br#"{"amount":1}"#;
    proxy.send(&Req::pay("k1")).expect(201, "", "executed");
    let mut h2 = H2Client::connect(proxy.address());
    let replay = h2.send(H2Client::pay("k1"), body);
    assert_eq!(replay.status, 201);
    assert_eq!(replay.header("idempotency-status"), Some("replayed"));
    assert_eq!(replay.header("idempotent-replayed"), Some("true"));
    assert_eq!(replay.header("location"), Some("/payments/17"));
    assert_eq!(replay.headers.get_all("link").iter().count(), 2);
    assert!(!replay.headers.contains_key("connection"));
    assert!(!replay.headers.contains_key("set-cookie"));
    assert_eq!(replay.body, all_bytes());
    let first = h2.send(H2Client::pay("k2"), body);
    assert_eq!(first.header("idempotency-status"), Some("executed"));
    proxy.send(&Req::pay("k2")).expect(201, "", "replayed");
    assert_eq!(upstream.executions_total(), 2);
}

fn after_restart(backend: &Backend) {
    let upstream = Upstream::start(many_headers());
    let mut proxy = backend.proxy(&upstream).start();
    proxy.send(&Req::pay("k1")).expect(201, "", "executed");
    // A response is persisted before the client receives it, so it survives a crash.
    proxy.kill_9();
    proxy.restart();
    let replay = proxy.send(&Req::pay("k1"));
    replay.expect(201, "", "replayed");
    assert_eq!(upstream_headers(&replay), expected_headers(true));
    assert_eq!(replay.body, all_bytes());
    assert_eq!(upstream.executions("k1"), 1);
}
