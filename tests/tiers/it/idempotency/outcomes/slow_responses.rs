//! A response that is not complete soon after its head is streamed while it is recorded.

use std::time::Duration;

use crate::support::{
    client::{Client, Req, trailer},
    h2_client::H2Client,
    http1::DEADLINE,
    metrics::body_memory,
    proxy::{ADMIN_TOKEN, Proxy},
    sync::Latch,
    tls::{TestCa, TlsClient, tls_proxy},
    upstream::{Exchange, Script, Upstream, incompressible_bytes},
};

/// Starts an upstream that sends `head` and the text `first`, and calls `rest` once the latch is
/// open.
fn paused(
    head: &'static str,
    rest: impl Fn(&mut Exchange) + Send + Sync + 'static,
) -> (Upstream, Latch) {
    let latch = Latch::new();
    let script_latch = latch.clone();
    let upstream = Upstream::start(Script::on_request(move |exchange| {
        exchange.execute();
        let first = if head.contains("chunked") {
            "5\r\nfirst\r\n"
        } else {
            "first"
        };
        exchange.send(format!("HTTP/1.1 {head}\r\n\r\n{first}").as_bytes());
        script_latch.wait();
        rest(exchange);
    }));
    (upstream, latch)
}

const CHUNKED: &str = "201 Created\r\nTrailer: X-Sum\r\nTransfer-Encoding: chunked";
const SIZED: &str = "201 Created\r\nContent-Length: 9";

/// Completes either of the above with the text `last`.
fn finish(exchange: &mut Exchange, head: &str) {
    exchange.send(if head == SIZED {
        b"last"
    } else {
        b"4\r\nlast\r\n0\r\nX-Sum: 9\r\n\r\n"
    });
}

fn request() -> Req {
    Req::pay("k").header("TE", "trailers")
}

/// Sends the request and reads its response up to the pause.
fn begin(proxy: &Proxy, status: &str) -> Client {
    let mut client = request().begin(proxy.address());
    assert_eq!(
        client.next_head().unwrap().value("idempotency-status"),
        Some(status)
    );
    client.read_until(b"first");
    client
}

#[test]
fn both_framings_are_streamed_and_replayed() {
    for (head, end) in [(SIZED, "last"), (CHUNKED, "last\r\n0\r\nX-Sum: 9\r\n\r\n")] {
        let (upstream, latch) = paused(head, move |exchange| finish(exchange, head));
        let proxy = Proxy::builder(&upstream).start();

        let mut client = begin(&proxy, "executed");
        latch.open();
        client.read_until(end.as_bytes());
        let replay = client.expect_usable(&request());
        assert_eq!(replay.assert_replayed(201).text(), "firstlast");
        assert_eq!(
            trailer(&replay, "x-sum").len(),
            usize::from(head == CHUNKED)
        );
        assert_eq!(upstream.executions("k"), 1);
    }
}

#[test]
fn disconnect_does_not_stop_the_recording() {
    let (upstream, latch) = paused(CHUNKED, |exchange| finish(exchange, CHUNKED));
    let proxy = Proxy::builder(&upstream).start();

    begin(&proxy, "executed").reset();
    proxy.wait_event("request");
    latch.open();
    assert_eq!(
        proxy
            .send_until_not(&request(), "in-progress")
            .assert_replayed(201)
            .text(),
        "firstlast"
    );
    assert_eq!(upstream.executions("k"), 1);
}

#[test]
fn client_that_does_not_read_does_not_stop_the_recording() {
    let (upstream, latch) = paused(CHUNKED, |exchange| {
        assert!(
            incompressible_bytes(900_000, 1)
                .chunks(1000)
                .all(|chunk| exchange.chunk(chunk))
        );
        exchange.last_chunk(&[]);
    });
    let expected = [&b"first"[..], &incompressible_bytes(900_000, 1)].concat();
    let proxy = Proxy::builder(&upstream).start();
    let mut client = H2Client::connect_with_window(proxy.address(), 1000);
    let stream = client.start(H2Client::pay("k"), true);
    let retry = Req::pay("k").body("");

    // The recording's reservation is the only one of exactly this size.
    proxy.wait_until("the response is recorded", || {
        body_memory(&proxy) == 65_536.0
    });

    latch.open();
    assert!(
        proxy
            .send_until_not(&retry, "in-progress")
            .assert_replayed(201)
            .body
            == expected
    );
    assert!(client.finish(stream).unwrap().body == expected);
    proxy.wait_until("body memory is released", || body_memory(&proxy) == 0.0);
    assert_eq!(upstream.executions("k"), 1);
}

#[test]
fn body_that_breaks_off_is_aborted_and_its_key_stays_used() {
    for head in [SIZED, CHUNKED] {
        let (upstream, latch) = paused(head, |exchange| exchange.close());
        let proxy = Proxy::builder(&upstream).start();

        let mut client = begin(&proxy, "executed");
        latch.open();
        let (rest, is_closed) = client.read_to_end();
        assert!(is_closed && rest.trim_ascii().is_empty());

        assert_eq!(
            proxy
                .send(&request())
                .assert_problem(409, "response-not-stored", "executed")
                .json()["original_status"],
            201
        );
        assert_eq!(upstream.executions("k"), 1);
    }
}

#[test]
fn body_that_outgrows_the_limit_is_delivered_but_not_kept() {
    let (upstream, latch) = paused(CHUNKED, |exchange| {
        assert!((0..100).all(|_| exchange.chunk(&[b'~'; 1000])));
        exchange.last_chunk(&[]);
    });
    let proxy = Proxy::builder(&upstream)
        .defaults("max_response_body = '10KiB'")
        .start();

    let mut client = begin(&proxy, "executed");
    latch.open();
    let rest = client.read_until(b"\r\n0\r\n\r\n");
    assert_eq!(memchr::memchr_iter(b'~', &rest).count(), 100_000);

    proxy
        .send(&request())
        .assert_problem(409, "response-not-stored", "executed");
    assert_eq!(upstream.executions("k"), 1);
}

#[test]
fn response_that_cannot_be_stored_never_ends() {
    for head in [SIZED, CHUNKED] {
        let (upstream, latch) = paused(head, move |exchange| finish(exchange, head));
        let proxy = Proxy::builder(&upstream).start();

        let mut client = begin(&proxy, "executed");
        // Another execution replaces the claim, so the store refuses this outcome.
        let id = upstream
            .last_request()
            .header("idempotency-record-id")
            .unwrap()
            .to_owned();
        let release =
            Req::post(&format!("/records/{id}/release")).body(r#"{"reason":"r","force":true}"#);
        assert_eq!(release.auth(ADMIN_TOKEN).send(proxy.admin()).status, 200);

        upstream.set_script(Script::pay());
        proxy
            .send_until_not(&request(), "in-progress")
            .assert_executed(201);

        latch.open();
        let (rest, is_closed) = client.read_to_end();
        assert!(
            is_closed && !rest.ends_with(b"last") && !rest.ends_with(b"\r\n\r\n"),
            "{head}"
        );
    }
}

#[test]
fn other_outcomes_are_stored_before_the_head_is_sent() {
    for (head, status, executions) in [
        ("429 Slow Down\r\nContent-Length: 9", "released", 2),
        (
            "200 OK\r\nX-Error: throttled\r\nContent-Length: 9",
            "released",
            2,
        ),
        ("502 Bad Gateway\r\nContent-Length: 9", "unknown", 1),
    ] {
        let (upstream, latch) = paused(head, |exchange| finish(exchange, SIZED));
        let proxy = Proxy::builder(&upstream)
            .defaults("outcome.release_if = ['header:X-Error=throttled']")
            .start();

        let mut client = begin(&proxy, status);
        upstream.set_script(Script::pay());
        assert_eq!(
            proxy.send(&request()).idempotency_status(),
            if executions == 2 {
                "executed"
            } else {
                "unknown"
            }
        );

        latch.open();
        client.read_until(b"last");
        assert_eq!(upstream.executions("k"), executions);
    }
}

#[test]
fn route_whose_outcome_depends_on_the_body_keeps_buffering() {
    let (upstream, latch) = Upstream::events(br#"{"error":"#, br#""throttled"}"#);
    let proxy = Proxy::builder(&upstream)
        .defaults("outcome.release_if = ['json:/error=throttled']")
        .start();
    let mut client = request().begin(proxy.address());
    latch.wait_for_waiters(1);
    assert!(client.is_silent_for(Duration::from_millis(400)));
    latch.open();
    client.response().assert_released(200);
}

fn http_1_0(request: &Req) -> String {
    String::from_utf8(request.bytes())
        .unwrap()
        .replace("HTTP/1.1", "HTTP/1.0")
}

#[test]
fn http_1_0_client_is_told_that_a_body_of_unknown_length_broke_off() {
    let ca = TestCa::new();

    for transport in ["tcp", "tls", "unix"] {
        let (upstream, latch) = paused(CHUNKED, |exchange| exchange.close());
        let proxy = match transport {
            "tls" => tls_proxy(&ca, &upstream, "").start(),
            "unix" => Proxy::builder(&upstream)
                .set("server", "listen = 'unix:proxy.sock'")
                .start(),
            _ => Proxy::builder(&upstream).start(),
        };

        let connect = || {
            if transport == "tls" {
                TlsClient::trusting(&ca).connect(proxy.address())
            } else {
                proxy.connect()
            }
        };

        let mut client = connect();
        client.send(http_1_0(&request()).as_bytes());
        latch.wait_for_waiters(1);
        assert!(
            client.is_silent_for(Duration::from_millis(400)),
            "{transport}"
        );

        latch.open();
        client
            .response()
            .assert_problem(502, "response-not-stored", "executed");

        connect()
            .expect_usable(&request())
            .assert_problem(409, "response-not-stored", "executed");
        assert_eq!(upstream.executions("k"), 1);
    }
}

#[test]
fn http_1_0_response_is_streamed_only_with_a_length_and_holds_no_upstream_connection() {
    for head in [SIZED, CHUNKED] {
        let (upstream, latch) = paused(head, move |exchange| finish(exchange, head));
        let proxy = Proxy::builder(&upstream)
            .set("upstream", "max_connections = 1")
            .start();

        let mut client = proxy.send_raw(http_1_0(&request()));
        latch.wait_for_waiters(1);
        upstream.set_script(Script::pay());
        proxy.send(&Req::pay("other")).assert_executed(201);
        if head == SIZED {
            client.read_until(b"first");
            latch.open();
            client.read_until(b"last");
        } else {
            latch.open();
            assert_eq!(
                client
                    .response()
                    .assert_executed(201)
                    .header("content-length"),
                Some("9")
            );
        }
        assert_eq!(
            proxy.send(&request()).assert_replayed(201).text(),
            "firstlast"
        );
        assert_eq!(upstream.executions("k"), 1);
    }
}

#[test]
fn trailers_of_an_unstored_stream_cannot_set_the_idempotency_status() {
    // On HTTP/1.1, only the trailers that the head declares are sent.
    let head = "201 Created\r\nTrailer: X-Sum, Idempotency-Status\r\nTransfer-Encoding: chunked";
    let (upstream, latch) = paused(head, |exchange| {
        exchange.chunk(&[b'x'; 4096]);
        exchange.last_chunk(&[("X-Sum", "9"), ("Idempotency-Status", "replayed")]);
    });
    latch.open();
    let proxy = Proxy::builder(&upstream)
        .defaults("max_response_body = \"1KiB\"")
        .start();

    let response = proxy.send(&request());
    response.assert_executed(201);
    assert_eq!(
        (
            trailer(&response, "x-sum"),
            trailer(&response, "idempotency-status")
        ),
        (vec!["9"], vec![])
    );

    proxy
        .send(&request())
        .assert_problem(409, "response-not-stored", "executed");
    assert_eq!(upstream.executions("k"), 1);
}

#[test]
fn shutdown_aborts_an_unstored_stream() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.begin_events(&[b'x'; 4096]);
        exchange.chunk(b"first");
        exchange.read_to_end();
    }));
    let builder = Proxy::builder(&upstream).defaults("max_response_body = \"1KiB\"");
    let mut proxy = builder.set("server", "shutdown_grace = \"300ms\"").start();

    let mut client = begin(&proxy, "executed");
    proxy.sigterm();
    assert!(
        client.read_to_end().0.trim_ascii().is_empty(),
        "the stream must not appear complete"
    );
    assert_eq!(proxy.wait_exit(DEADLINE), 0);
}

#[test]
fn draining_is_limited_and_ends_at_shutdown() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        exchange.begin_events(&[b'x'; 4096]);
        exchange.chunk(b"first");
        exchange.read_to_end();
    }));
    let builder = Proxy::builder(&upstream).defaults("max_response_body = \"1KiB\"");
    let mut proxy = builder
        .set("upstream", "max_connections = 1")
        .set("server", "shutdown_grace = \"300ms\"")
        .start();

    for key in ["k1", "k2"] {
        let mut client = Req::pay(key).begin(proxy.address());
        client.read_until(b"first");
        client.reset();
    }

    // One response is aborted, which shows that the other is being drained.
    proxy.wait_log_text("too many responses are being drained");
    proxy.sigterm();
    assert_eq!(proxy.wait_exit(DEADLINE), 0);
    assert_eq!(proxy.log_count("too many responses are being drained"), 1);
    assert_eq!(
        (upstream.executions("k1"), upstream.executions("k2")),
        (1, 1)
    );
}
