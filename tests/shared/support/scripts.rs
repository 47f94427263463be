//! Upstream behaviours that several tests need.

use crate::{
    sync::Latch,
    upstream::{Script, Upstream},
};

pub fn execute_and_disconnect() -> Script {
    Script::on_request(|exchange| {
        exchange.execute();
        exchange.close();
    })
}

/// Executes the request, then responds once `latch` opens.
pub fn execute_and_wait(latch: &Latch, status: u16, body: &'static str) -> Script {
    let latch = latch.clone();
    Script::on_request(move |exchange| {
        exchange.execute();
        latch.wait();
        exchange.respond(status, &[], body.as_bytes());
    })
}

/// The upstream's response headers, and whether a replay includes each.
pub const HEADERS: &[(&str, &str, bool)] = &[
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
pub fn all_bytes() -> Vec<u8> {
    (0..=255).cycle().take(5000).collect()
}

pub fn many_headers() -> Script {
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

/// Starts an upstream that executes immediately but responds only once the latch opens.
pub fn blocking_upstream() -> (Upstream, Latch) {
    let latch = Latch::new();
    let script_latch = latch.clone();
    let upstream = Upstream::start(Script::on_request(move |exchange| {
        let count = exchange.execute();
        script_latch.wait();
        exchange.respond(201, &[], format!("paid {count}").as_bytes());
    }));
    (upstream, latch)
}

/// Starts an upstream that responds with 429 once and with 201 afterwards.
pub fn busy_once() -> Upstream {
    Upstream::start(Script::on_request(|exchange| match exchange.execute() {
        1 => exchange.respond(429, &[], b"later"),
        _ => exchange.respond(201, &[], b"paid"),
    }))
}
