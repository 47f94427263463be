//! Requests crafted to consume excessive CPU or memory.

use crate::support::{client::Req, http1::DEADLINE, proxy::Proxy, upstream::Upstream};

#[test]
fn tiny_chunks_and_huge_chunk_extensions_use_bounded_memory() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();
    let mut tiny = Req::pay("tiny")
        .header("Transfer-Encoding", "chunked")
        .body("")
        .head_bytes();
    for _ in 0..100_000 {
        tiny.extend_from_slice(b"1\r\nx\r\n");
    }
    tiny.extend_from_slice(b"0\r\n\r\n");
    let mut client = proxy.send_raw(tiny);
    // A debug build needs several seconds of CPU time for this many chunks.
    client.raw_socket().1.set_read_timeout(Some(3 * DEADLINE));
    client.response().assert_executed(201);
    assert_eq!(upstream.last_request().body.bytes.len(), 100_000);

    let mut endless = Req::pay("endless")
        .header("Transfer-Encoding", "chunked")
        .body("")
        .head_bytes();
    endless.extend_from_slice(b"1;");
    endless.resize(endless.len() + (4 << 20), b'x');
    let mut client = proxy.send_raw(endless);
    if let Some(response) = client.try_response_to("POST") {
        assert_eq!(response.status, 400, "{response:?}");
    }
    assert_eq!(upstream.executions("endless"), 0);
    assert!(
        proxy.peak_memory() < 200 << 20,
        "{} MiB",
        proxy.peak_memory() >> 20
    );
}
