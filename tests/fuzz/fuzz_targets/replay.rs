//! Checks that any replayable record produces exactly one HTTP response, with the stored status,
//! headers and body.
#![no_main]

use std::{convert::Infallible, path::Path, sync::OnceLock};

use bytes::Bytes;
use http::{HeaderMap, Response};
use http_body_util::Full;
use hyper::{server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use libfuzzer_sys::fuzz_target;
use oncegate::internal::config;
use oncegate_core::idempotency::{
    ClaimRequest, Decision, Policy, RecordId, StoredBody, StoredRecord,
    protocol::decide,
    record::{
        codec,
        response::{TRACE_LINK_HEADER, is_replayable},
    },
    samples,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

const ID: RecordId = RecordId([0xA5; 32]);

fn policy() -> &'static Policy {
    static POLICY: OnceLock<Policy> = OnceLock::new();
    POLICY.get_or_init(|| {
        let text = "[upstream]\nurl = \"http://127.0.0.1:1\"\n";
        let loaded = config::parse(text, "fuzz.toml", Path::new("/nonexistent"), &|_| None);
        loaded
            .expect("valid configuration")
            .settings
            .routes
            .defaults
            .policy
            .clone()
    })
}

fuzz_target!(|data: &[u8]| {
    let Ok(record) = codec::decode(&ID, &Bytes::copy_from_slice(data)) else {
        return;
    };
    let retry = ClaimRequest {
        caller: record.caller,
        fingerprint: record.fingerprint,
        ..samples::claim_request(policy())
    };
    let current = StoredRecord {
        record,
        idle: std::time::Duration::ZERO,
    };
    let Decision::Replay(stored) = decide::on_existing(policy(), &retry, &current)
    else {
        return;
    };
    let (Some(status), StoredBody::Full { bytes, .. }) = (stored.status, stored.body) else {
        panic!("replay without a stored status and body");
    };
    let mut headers = HeaderMap::new();
    for (name, value) in stored.headers {
        if is_replayable(&name, &policy().replay) {
            let _ = headers.try_append(name, value);
        }
    }
    assert!(
        !headers.contains_key(TRACE_LINK_HEADER),
        "the trace link must not be sent to clients"
    );
    let mut response = Response::new(Full::new(bytes.clone()));
    *response.status_mut() = status;
    *response.headers_mut() = headers.clone();
    let wire = serialize(response);

    let mut buffer = vec![httparse::EMPTY_HEADER; headers.len() + 8];
    let mut parsed = httparse::Response::new(&mut buffer);
    let Ok(httparse::Status::Complete(head)) = parsed.parse(&wire) else {
        panic!(
            "invalid response head: {:?}",
            String::from_utf8_lossy(&wire)
        );
    };
    assert_eq!(parsed.code, Some(status.as_u16()));
    // The server may add only `Content-Length`, `Date` and `Connection`.
    assert!(
        parsed.headers.len() <= headers.len() + 3,
        "{:?}",
        parsed.headers
    );
    for header in parsed.headers.iter() {
        let is_stored = headers
            .get_all(header.name)
            .iter()
            .any(|value| value.as_bytes().trim_ascii() == header.value);
        let added = ["content-length", "date", "connection"]
            .contains(&header.name.to_ascii_lowercase().as_str());
        assert!(is_stored || added, "{header:?}");
    }
    if !matches!(status.as_u16(), 204 | 304) {
        assert_eq!(&wire[head..], &bytes[..]);
    }
});

/// Returns the bytes that hyper sends for `response`.
fn serialize(response: Response<Full<Bytes>>) -> Vec<u8> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .build()
        .expect("a runtime");
    runtime.block_on(async move {
        let (mut client, server) = duplex(1 << 20);
        let service = service_fn(move |_| {
            let response = response.clone();
            async move { Ok::<_, Infallible>(response) }
        });
        let serving = http1::Builder::new()
            .keep_alive(false)
            .serve_connection(TokioIo::new(server), service);
        client
            .write_all(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
            .await
            .expect("the request fits in the buffer");
        let mut wire = Vec::new();
        let (_, read) = tokio::join!(serving, client.read_to_end(&mut wire));
        read.expect("the server closes the connection");
        wire
    })
}
