//! Client disconnects, half-closes and HTTP/2 resets during uploads and streamed responses.

use std::{
    io::{ErrorKind, Read, Write},
    net::TcpStream,
    time::Duration,
};

use bytes::Bytes;
use h2::Reason;

use crate::support::{
    client::Req,
    h2_client::H2Client,
    proxy::Proxy,
    sync::Latch,
    upstream::{Script, Upstream},
};

#[test]
fn h2_reset_during_upload_does_not_claim_key() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();

    let mut h2 = H2Client::connect(proxy.address());
    for reason in [Reason::NO_ERROR, Reason::CANCEL, Reason::INTERNAL_ERROR] {
        let mut stream = h2.start(H2Client::pay("k1"), false);
        stream
            .body
            .send_data(Bytes::from_static(b"half of it"), false)
            .unwrap();
        H2Client::reset(&mut stream, reason);
        h2.round_trip();
    }

    // The key is still unclaimed.
    proxy.send(&Req::pay("k1")).assert_executed(201);
    assert_eq!(upstream.requests().len(), 1);
}

#[test]
fn unprotected_h2_reset_reaches_upstream_as_truncated_body() {
    let upstream = Upstream::start(Script::on_head(|exchange| {
        exchange.read_body();
        if exchange.request.body.complete {
            exchange.execute();
        }
        exchange.respond(200, &[], b"");
        exchange.close();
    }));
    let proxy = Proxy::builder(&upstream).start();

    let mut h2 = H2Client::connect(proxy.address());
    for (index, reason) in [Reason::NO_ERROR, Reason::CANCEL].into_iter().enumerate() {
        let mut stream = h2.start(H2Client::request("POST", "/upload"), false);
        stream
            .body
            .send_data(Bytes::from_static(b"half of it"), false)
            .unwrap();
        upstream.wait_requests(index + 1);
        H2Client::reset(&mut stream, reason);
        upstream.wait_closed(index);
    }
    assert_eq!(
        upstream.executions_total(),
        0,
        "a truncated body was forwarded as complete"
    );
}

#[test]
fn half_closed_client_receives_response() {
    let (upstream, latch) = Upstream::with_latch();
    let proxy = Proxy::builder(&upstream).start();
    for (index, request) in [Req::pay("k1"), Req::get("/plain")].iter().enumerate() {
        let mut client = request.begin(proxy.address());
        upstream.wait_requests(index + 1);
        client.half_close();
        assert!(client.is_silent_for(Duration::from_millis(30)));
        latch.release_one();
        assert_eq!(client.response().status, 201);
    }
}

#[test]
fn disconnect_cancels_unprotected_request() {
    let upstream = Upstream::start(Script::on_request(|exchange| exchange.read_to_end()));
    let proxy = Proxy::builder(&upstream).start();

    let client = Req::get("/slow").begin(proxy.address());
    upstream.wait_requests(1);
    client.reset();
    upstream.wait_closed(0);

    // Disconnect during the response body.
    upstream.set_script(Script::on_request(|exchange| {
        exchange.chunked(200, &[]);
        exchange.chunk(b"begin");
        exchange.read_to_end();
    }));
    let mut client = Req::get("/stream").begin(proxy.address());
    client.read_until(b"begin");
    drop(client);
    upstream.wait_closed(1);

    // Reset an HTTP/2 stream.
    let mut h2 = H2Client::connect(proxy.address());
    let mut stream = h2.start(H2Client::request("GET", "/slow"), true);
    upstream.wait_requests(3);
    H2Client::reset(&mut stream, Reason::CANCEL);
    upstream.wait_closed(2);
}

#[test]
fn chunked_response_is_stored_after_disconnect() {
    let latch = Latch::new();
    let script_latch = latch.clone();
    let upstream = Upstream::start(Script::on_request(move |exchange| {
        exchange.execute();
        exchange.chunked(200, &[]);
        exchange.chunk(b"begin");
        script_latch.wait();
        exchange.chunk(b" end");
        exchange.last_chunk(&[]);
    }));
    let proxy = Proxy::builder(&upstream).start();

    let client = Req::pay("k1").begin(proxy.address());
    upstream.wait_executions(1);
    client.reset();
    latch.open();
    let replay = proxy.send_until_not(&Req::pay("k1"), "in-progress");
    replay.assert_replayed(200);
    assert_eq!(replay.text(), "begin end");
    assert_eq!(upstream.executions("k1"), 1);
}

#[test]
fn pipelined_requests_execute_once_despite_disconnect() {
    let (upstream, latch) = Upstream::with_latch();
    let proxy = Proxy::builder(&upstream).start();

    let mut client =
        proxy.send_raw([Req::pay("first").bytes(), Req::pay("second").bytes()].concat());
    upstream.wait_requests(1);
    client.half_close();
    latch.open();
    client.response().assert_executed(201);
    client.response().assert_executed(201);
    client.expect_closed();

    // After a reset, the running request completes. The pipelined one may or may not have started.
    let latch = Latch::new();
    let script_latch = latch.clone();
    upstream.set_script(Script::on_request(move |exchange| {
        script_latch.wait();
        exchange.pay();
    }));
    let client = proxy.send_raw([Req::pay("third").bytes(), Req::pay("fourth").bytes()].concat());
    upstream.wait_requests(3);

    client.reset();
    latch.open();
    proxy
        .send_until_not(&Req::pay("third"), "in-progress")
        .assert_replayed(201);

    let fourth = proxy.send_until_not(&Req::pay("fourth"), "in-progress");
    assert_eq!(fourth.status, 201);
    for key in ["first", "second", "third", "fourth"] {
        assert_eq!(upstream.executions(key), 1, "{key}");
    }
}

#[test]
fn half_closed_client_receives_rest_of_stream() {
    let (upstream, latch) = Upstream::events(b"first", b"second");
    let proxy = Proxy::builder(&upstream).start();

    let mut client = Req::pay("k1").begin(proxy.address());
    client.read_until(b"first");
    client.half_close();
    // A half-close resembles a disconnect, but a stream may not be replayable, so the proxy must
    // keep it open.
    assert!(client.is_silent_for(Duration::from_millis(2500)));

    latch.open();
    client.read_until(b"second\r\n0\r\n\r\n");
    assert_eq!(
        proxy.send(&Req::pay("k1")).assert_replayed(200).text(),
        "firstsecond"
    );
}

#[test]
fn number_of_abandoned_streams_is_bounded() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        if exchange.request.target != "/events" {
            return exchange.pay();
        }
        exchange.begin_events(b"hello");
        exchange.read_to_end();
    }));
    let proxy = Proxy::builder(&upstream)
        .set("upstream", "max_connections = 2")
        .start();

    for number in 0..6 {
        let mut client = Req::post("/events")
            .key(&format!("k{number}"))
            .auth("alice")
            .body("{}")
            .begin(proxy.address());
        client.read_until(b"hello");
        client.reset();

        // Different threads handle the resets, so their order is not otherwise fixed.
        proxy.wait_until("the disconnect is logged", || {
            proxy.log_count("\"bytes\":5,") == number + 1
        });
        if number >= 2 {
            // Only the first `max_connections` abandoned streams keep being recorded.
            upstream.wait_closed(number);
            let retry = Req::post("/events")
                .key(&format!("k{number}"))
                .auth("alice")
                .body("{}");
            proxy.send_until_not(&retry, "in-progress").assert_problem(
                409,
                "response-not-stored",
                "executed",
            );
        }
    }
    assert!(!upstream.is_closed(0) && !upstream.is_closed(1));
    proxy.send(&Req::pay("other")).assert_executed(201);
}

#[test]
fn truncated_response_resets_http_1_0_connection() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.chunked(200, &[]);
        exchange.chunk(&[b'x'; 2000]);
        if exchange.request.target == "/whole" {
            return exchange.last_chunk(&[]);
        }
        exchange.close();
    }));
    let proxy = Proxy::builder(&upstream)
        .defaults("max_response_body = \"1KiB\"")
        .start();

    for (target, is_complete) in [("/whole", true), ("/broken", false)] {
        for key in [
            String::new(),
            format!("Idempotency-Key: {target}\r\nAuthorization: alice\r\n"),
        ] {
            let head = format!(
                "POST {target} HTTP/1.0\r\nHost: api.test\r\n{key}Content-Length: 0\r\n\r\n"
            );
            let mut socket = TcpStream::connect(proxy.address().tcp()).unwrap();
            socket.write_all(head.as_bytes()).unwrap();
            let mut response = Vec::new();
            let result = socket
                .read_to_end(&mut response)
                .map_err(|error| error.kind());
            assert!(
                response.starts_with(b"HTTP/1.") && response.len() > 2000,
                "{target} {key}"
            );
            assert_eq!(result.is_ok(), is_complete, "{target} {key}: {result:?}");
        }
    }
}

#[test]
fn proxy_exit_resets_unfinished_http_1_0_response() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.chunked(200, &[]);
        exchange.chunk(&[b'x'; 2000]);
        exchange.read_to_end();
    }));

    for terminate in [Proxy::kill_9, |proxy: &mut Proxy| proxy.sigterm()] {
        let mut proxy = Proxy::builder(&upstream)
            .set("server", "shutdown_grace = \"100ms\"")
            .start();

        let mut socket = TcpStream::connect(proxy.address().tcp()).unwrap();
        socket
            .write_all(b"GET /download HTTP/1.0\r\nHost: api.test\r\n\r\n")
            .unwrap();
        let mut received = Vec::new();
        while !received.ends_with(b"xxx") {
            let mut chunk = [0; 4096];
            let n = socket.read(&mut chunk).unwrap();
            received.extend_from_slice(&chunk[..n]);
        }

        terminate(&mut proxy);
        let result = socket
            .read_to_end(&mut received)
            .map_err(|error| error.kind());
        assert_eq!(result, Err(ErrorKind::ConnectionReset));
    }
}
