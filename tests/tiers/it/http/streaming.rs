//! Streaming without buffering: server-sent events, uploads, WebSockets and trailers.

use std::time::Duration;

use crate::support::{
    client::{Req, trailer},
    h2_client::H2Client,
    http1::Address,
    proxy::{Proxy, ProxyBuilder},
    sync::Latch,
    upstream::{Script, Upstream, pairs},
};

#[test]
fn events_are_forwarded_as_they_arrive() {
    let latch = Latch::new();
    let script_latch = latch.clone();
    let upstream = Upstream::start(Script::on_request(move |exchange| {
        exchange.chunked(200, &[("Content-Type", "text/event-stream")]);
        for index in 0..3 {
            exchange.chunk(format!("data: {index}\n\n").as_bytes());
            script_latch.wait();
        }
        exchange.last_chunk(&[]);
    }));
    let proxy = Proxy::builder(&upstream).start();

    for request in [Req::get("/events"), Req::post("/events"), Req::pay("k1")] {
        let mut client = request.begin(proxy.address());
        for index in 0..3 {
            client.read_until(format!("data: {index}\n\n").as_bytes());
            latch.release_one();
        }
        client.read_until(b"0\r\n\r\n");
    }
}

#[test]
fn unprotected_upload_is_streamed() {
    let latch = Latch::new();
    let received = latch.clone();
    let upstream = Upstream::start(Script::on_head(move |exchange| {
        let mut bytes = Vec::new();
        while !bytes.ends_with(b"first") && !String::from_utf8_lossy(&bytes).contains("first") {
            let more = exchange.read_some();
            assert!(!more.is_empty());
            bytes.extend(more);
        }
        received.open();
        exchange.close();
        exchange.respond(200, &[], b"early");
    }));
    let proxy = Proxy::builder(&upstream).start();

    let mut client = proxy.send_raw(
        "PUT /up HTTP/1.1\r\nHost: api.test\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nfirst\r\n",
    );
    latch.wait();
    assert_eq!(
        client.response().text(),
        "early",
        "an early response should be forwarded"
    );
}

/// Builds a WebSocket handshake with the sample key from RFC 6455.
fn websocket() -> Req {
    Req::get("/chat")
        .header("Connection", "keep-alive, Upgrade")
        .header("Upgrade", "websocket")
        .header("Sec-WebSocket-Key", "dGhlIHNhbXBsZSBub25jZQ==")
        .header("Sec-WebSocket-Version", "13")
        .header("Sec-WebSocket-Protocol", "chat")
}

const SWITCHING: &[u8] =
    b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
    Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\nSec-WebSocket-Protocol: chat\r\n\r\n";

#[test]
fn websocket_tunnel_supports_half_close() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.send(SWITCHING);
        exchange.echo();
    }));
    let proxy = Proxy::builder(&upstream).start();
    let mut client = websocket().begin(proxy.address());
    let head = client.next_head().unwrap();
    assert!(
        head.start_line.starts_with("HTTP/1.1 101 "),
        "{}",
        head.start_line
    );
    assert_eq!(
        head.value("upgrade")
            .map(str::to_ascii_lowercase)
            .as_deref(),
        Some("websocket")
    );
    assert_eq!(
        head.value("sec-websocket-accept"),
        Some("s3pPLMBiTxaQ9kYGzzhZRbK+xOo=")
    );
    assert_eq!(head.value("sec-websocket-protocol"), Some("chat"));
    let received = upstream.last_request();
    assert_eq!(
        received
            .header("upgrade")
            .map(str::to_ascii_lowercase)
            .as_deref(),
        Some("websocket")
    );
    assert!(
        received
            .headers("connection")
            .concat()
            .to_ascii_lowercase()
            .contains("upgrade")
    );
    assert_eq!(
        received.headers("sec-websocket-key"),
        ["dGhlIHNhbXBsZSBub25jZQ=="]
    );
    for text in ["one", "two", "three"] {
        client.send(text.as_bytes());
        assert_eq!(client.read_exactly(text.len()), text.as_bytes());
    }
    client.half_close();
    client.expect_closed();
    upstream.wait_closed(0);

    // When the upstream half-closes first, the client can still send.
    let latch = Latch::new();
    let arrived = latch.clone();
    upstream.set_script(Script::on_request(move |exchange| {
        exchange.send(SWITCHING);
        exchange.send(b"bye");
        exchange.half_close();
        if exchange.read_exactly(4) == b"late" {
            arrived.open();
        }
        exchange.close();
    }));
    let mut client = websocket().begin(proxy.address());
    client.next_head().unwrap();
    assert_eq!(client.read_exactly(3), b"bye");
    assert_eq!(client.read_to_end(), (Vec::new(), true));
    client.send(b"late");
    latch.wait();
    client.half_close();
}

#[test]
fn a_tunnel_outlives_the_idle_and_response_timeouts() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.send(SWITCHING);
        exchange.echo();
    }));
    let proxy = Proxy::builder(&upstream)
        .set("server", "idle_timeout = \"1s\"")
        .set("upstream", "response_timeout = \"1s\"")
        .start();

    let mut client = websocket().begin(proxy.address());
    client.next_head().unwrap();
    assert!(client.is_silent_for(Duration::from_millis(1500)));

    client.send(b"still here");
    assert_eq!(client.read_exactly(10), b"still here");
}

#[test]
fn websocket_frames_are_not_forwarded_without_101() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.respond(200, &[], b"no upgrade")
    }));
    let proxy = Proxy::builder(&upstream).start();
    let mut bytes = websocket().bytes();
    bytes.extend_from_slice(b"\x81\x05smuggled-frame");
    let mut client = proxy.send_raw(bytes);
    assert_eq!(client.response().text(), "no upgrade");
    assert!(!String::from_utf8_lossy(&upstream.bytes()).contains("smuggled"));
    assert_eq!(upstream.requests().len(), 1);
}

#[test]
fn unexpected_101_is_502() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.send(
            b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: other\r\n\r\n",
        );
        exchange.read_to_end();
    }));
    let proxy = Proxy::builder(&upstream).start();

    assert_eq!(proxy.send(&websocket()).status, 502);
    upstream.set_script(Script::on_request(|exchange| {
        exchange.send(SWITCHING);
        exchange.read_to_end();
    }));
    assert_eq!(
        proxy.send(&Req::get("/")).status,
        502,
        "an unsolicited 101 should be rejected"
    );
}

#[test]
fn upgrade_is_removed_from_protected_request() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();
    let request = Req::pay("k1")
        .header("Connection", "Upgrade")
        .header("Upgrade", "websocket");

    proxy.send(&request).assert_executed(201);
    let received = upstream.last_request();
    assert!(received.headers("upgrade").is_empty());
    assert!(
        !received
            .headers("connection")
            .concat()
            .to_ascii_lowercase()
            .contains("upgrade")
    );

    // `Upgrade: h2c` is removed from unprotected requests too.
    let request = Req::get("/")
        .header("Connection", "Upgrade, HTTP2-Settings")
        .header("Upgrade", "h2c")
        .header("HTTP2-Settings", "AAMAAABkAARAAAAAAAIAAAAA");
    assert_eq!(proxy.send(&request).status, 201);
    assert!(upstream.last_request().headers("upgrade").is_empty());
}

#[test]
fn response_trailers_are_forwarded_if_client_accepts_them() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.chunked(
            200,
            &[
                ("Content-Type", "application/grpc"),
                ("Trailer", "grpc-status, grpc-message"),
            ],
        );
        exchange.chunk(b"\0\0\0\0\x02hi");
        exchange.last_chunk(&[("grpc-status", "0"), ("grpc-message", "fine")]);
    }));
    let proxy = Proxy::builder(&upstream).start();

    let mut h2 = H2Client::connect(proxy.address());
    let call = H2Client::request("POST", "/svc/Method")
        .header("content-type", "application/grpc")
        .header("te", "trailers");
    let response = h2.send(call, b"\0\0\0\0\x02hi");
    assert_eq!(response.body, b"\0\0\0\0\x02hi");
    assert_eq!(response.trailers.get("grpc-status").unwrap(), "0");
    assert_eq!(response.trailers.get("grpc-message").unwrap(), "fine");
    assert_eq!(upstream.last_request().headers("te"), ["trailers"]);

    let response = proxy.send(
        &Req::get("/")
            .header("TE", "trailers")
            .header("Connection", "TE"),
    );
    assert_eq!(trailer(&response, "grpc-status"), ["0"]);

    let response = proxy.send(&Req::get("/"));
    assert_eq!(
        (pairs(&response.trailers), response.complete),
        (vec![], true)
    );

    let response = h2.send(H2Client::request("GET", "/"), b"");
    assert_eq!((response.body.len(), response.trailers.len()), (7, 0));
}

#[test]
fn unprotected_request_trailers_are_forwarded() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.respond(200, &[], b"")
    }));
    let proxy = Proxy::builder(&upstream).start();

    let mut client = proxy.send_raw(
        "PUT / HTTP/1.1\r\nHost: api.test\r\nTrailer: X-Sum\r\nTransfer-Encoding: chunked\r\n\r\n\
         5\r\nhello\r\n0\r\nX-Sum: 5\r\n\r\n",
    );
    assert_eq!(client.response().status, 200);

    let received = upstream.last_request();
    assert_eq!(received.body.bytes, b"hello");
    let trailers: Vec<(String, &str)> = pairs(&received.body.trailers)
        .into_iter()
        .map(|(name, value)| (name.to_ascii_lowercase(), value))
        .collect();
    assert_eq!(trailers, [("x-sum".to_owned(), "5")]);
}

#[test]
fn truncated_unprotected_response_stays_truncated() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.chunked(200, &[]);
        exchange.chunk(b"half");
        exchange.close();
    }));
    let proxy = Proxy::builder(&upstream).start();

    let response = proxy.send(&Req::get("/"));
    assert_eq!((response.status, response.complete), (200, false));

    let mut h2 = H2Client::connect(proxy.address());
    assert!(
        h2.try_send(H2Client::request("GET", "/"), b"").is_err(),
        "the stream is reset"
    );

    upstream.set_script(Script::on_request(|exchange| {
        exchange.send(b"HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\nhalf");
        exchange.reset();
    }));
    assert!(!proxy.send(&Req::get("/")).complete);
}

#[test]
fn http_1_0_response_is_chunked_so_truncation_is_visible() {
    let latch = Latch::new();
    let script_latch = latch.clone();
    let upstream = Upstream::start(Script::on_request(move |exchange| {
        let cut = exchange.request.target.ends_with("/cut");
        exchange.send(b"HTTP/1.0 200 OK\r\nContent-Type: text/event-stream\r\n\r\ndata: 1\n\n");
        script_latch.wait();
        if cut {
            exchange.reset()
        } else {
            exchange.close()
        }
    }));
    let proxy = Proxy::builder(&upstream).start();
    let protected = |path: &str| Req::post(path).auth("a").key(path);

    for request in [Req::get, Req::post, protected] {
        for (path, complete) in [("/cut", false), ("/whole", true)] {
            let mut client = request(path).begin(proxy.address());
            let head = client.next_head().unwrap();
            assert!(
                head.start_line.starts_with("HTTP/1.1 200 "),
                "{}",
                head.start_line
            );
            assert!(head.is_chunked());
            client.read_until(b"data: 1\n\n\r\n");
            latch.release_one();
            if complete {
                client.read_until(b"0\r\n\r\n");
            } else {
                assert_eq!(client.read_to_end(), (Vec::new(), true));
            }
        }
    }
}

#[test]
fn unix_sockets_on_both_sides() {
    let dir = tempfile::tempdir().unwrap();
    let upstream = Upstream::start_unix(dir.path().join("up.sock"), Script::pay());
    let listen = dir.path().join("proxy.sock");
    let proxy = ProxyBuilder::new(&upstream.url())
        .set(
            "server",
            &format!("listen = {:?}", format!("unix:{}", listen.display())),
        )
        .start();

    assert_eq!(proxy.address(), &Address::Unix(listen.clone()));
    proxy.send(&Req::pay("k1")).assert_executed(201);
    proxy.send(&Req::pay("k1")).assert_replayed(201);
    assert_eq!(upstream.executions("k1"), 1);

    // A stale socket file is replaced, but one that is in use is not.
    let config = proxy.config.clone();
    let mut proxy = proxy;
    proxy.kill_9();
    let proxy = config.start();
    proxy.send(&Req::get("/")).assert_unmarked(201);

    let (code, log) = config.start_expecting_exit();
    assert_eq!(code, 71, "{log}");
    proxy.send(&Req::get("/")).assert_unmarked(201);
}

#[test]
fn response_timeout_does_not_apply_between_events() {
    let (upstream, latch) = Upstream::events(b"data: 1\n\n", b"data: 2\n\n");
    let proxy = Proxy::builder(&upstream)
        .set("upstream", "response_timeout = \"1s\"")
        .start();
    for request in [Req::get("/events"), Req::pay("k1")] {
        let mut client = request.begin(proxy.address());
        client.read_until(b"data: 1\n\n");
        assert!(client.is_silent_for(Duration::from_millis(1500)));
        latch.release_one();
        client.read_until(b"data: 2\n\n");
    }
}
