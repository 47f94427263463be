//! Responses whose fields cannot be read.

use std::io::Write;

use flate2::{Compression, write::GzEncoder};

use crate::support::upstream::Exchange;

/// The limit that [`UNREADABLE`] assumes.
pub(super) const BODY_LIMIT: &str = "max_response_body = '1KiB'";

/// Sends a 200 with the header `X-Busy: 1`.
pub(super) type Respond = fn(&mut Exchange);

/// Each way in which `json:/code` can be unreadable.
pub(super) const UNREADABLE: [(&str, Respond); 9] = [
    ("ambiguous", |exchange| {
        respond(exchange, None, br#"{"code": "a", "code": "b"}"#);
    }),
    ("malformed", |exchange| {
        respond(exchange, None, br#"{"code": "a""#);
    }),
    ("truncated", |exchange| {
        exchange.chunked(200, &[BUSY]);
        exchange.chunk(b"{}");
        exchange.close();
    }),
    ("too-large", |exchange| {
        respond(exchange, None, &padded(2000));
    }),
    ("too-large-in-chunks", |exchange| {
        exchange.chunked(200, &[BUSY]);
        exchange.chunk(&padded(2000));
        exchange.last_chunk(&[]);
    }),
    ("too-large-to-decode", |exchange| {
        respond(exchange, Some(GZIP), &gzip(&padded(70_000)));
    }),
    ("corrupt", |exchange| respond(exchange, Some(GZIP), b"{}")),
    ("event-stream", |exchange| {
        let content_type = ("Content-Type", "text/event-stream");
        respond(exchange, Some(content_type), b"data: {\"code\": 1}\n\n");
    }),
    ("html", |exchange| {
        respond(exchange, None, b"<p>Back soon<br></p>");
    }),
];

const BUSY: (&str, &str) = ("X-Busy", "1");

pub(super) const GZIP: (&str, &str) = ("Content-Encoding", "gzip");

pub(super) fn respond(exchange: &mut Exchange, header: Option<(&str, &str)>, body: &[u8]) {
    let mut headers = vec![BUSY];
    headers.extend(header);
    exchange.respond(200, &headers, body);
}

/// Returns an empty object of `length` bytes.
fn padded(length: usize) -> Vec<u8> {
    let mut object = b"{}".to_vec();
    object.resize(length, b' ');
    object
}

pub(super) fn gzip(content: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
    encoder.write_all(content).unwrap();
    encoder.finish().unwrap()
}
