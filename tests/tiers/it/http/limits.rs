//! Size, time and concurrency limits. A rejected request neither claims its key nor executes.

use std::time::{Duration, Instant};

use crate::support::{
    client::{Req, parallel},
    h2_client::H2Client,
    h2_upstream::CANCEL,
    jwt::jwt,
    metrics::body_memory,
    proxy::Proxy,
    sync::Latch,
    upstream::{Script, Upstream},
};

#[test]
fn oversized_body_is_413_and_claims_nothing() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .defaults("max_request_body = \"1KiB\"")
        .start();

    proxy
        .send(&Req::pay("fits").body(vec![b'x'; 1024]))
        .assert_executed(201);
    proxy
        .send(&Req::pay("fits chunked").body(vec![b'x'; 1024]).chunked())
        .assert_executed(201);

    for request in [
        Req::pay("k1").body(vec![b'x'; 1025]),
        Req::pay("k1").body(vec![b'x'; 1025]).chunked(),
        Req::pay("k1").body(vec![b'x'; 300_000]),
    ] {
        proxy
            .send(&request)
            .assert_problem(413, "request-too-large", "not-executed");
    }
    proxy.send(&Req::pay("k1")).assert_executed(201);

    // Unprotected bodies have no limit.
    proxy
        .send(&Req::post("/pay").body(vec![b'x'; 300_000]))
        .assert_unmarked(201);
    assert_eq!(upstream.executions("k1"), 1);
}

#[test]
fn default_body_limit_is_32_mib_and_the_413_names_it() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();
    let upload = Req::pay("k1").body(vec![b'x'; 3 << 20]);

    proxy.send(&upload).assert_executed(201);
    proxy.send(&upload).assert_replayed(201);

    let oversized = Req::pay("k2")
        .header("Content-Length", "33554433")
        .header("Expect", "100-continue");
    let response = proxy.send_raw(oversized.head_bytes()).response();
    let detail = response
        .assert_problem(413, "request-too-large", "not-executed")
        .json()["detail"]
        .to_string();
    assert!(
        detail.contains("33554432 bytes") && detail.contains("max_request_body"),
        "{detail}"
    );
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn slow_upload_is_408_and_claims_nothing() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .set("server", "body_timeout = \"1s\"")
        .start();
    let request = Req::pay("k1");
    let bytes = request.bytes();

    let mut client = proxy.send_raw(&bytes[..bytes.len() - 1]);
    client
        .response()
        .assert_problem(408, "request-timeout", "not-executed");
    client.expect_closed();

    proxy.send(&request).assert_executed(201);
    assert_eq!(upstream.requests().len(), 1);
}

#[test]
fn header_timeout_closes_connection() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .set("server", "header_timeout = \"1s\"")
        .set("server", "idle_timeout = \"1h\"")
        .start();

    let mut client = proxy.send_raw("GET / HTTP/1.1\r\nHost: api");
    let response = client.try_response_to("GET");
    assert!(response.is_none_or(|response| response.status == 408));
    client.expect_closed();

    // A new connection that sends nothing also times out.
    let mut client = proxy.connect();
    let _ = client.try_response_to("GET");
    assert!(client.read_to_end().1, "the connection should be closed");

    // On a keep-alive connection, the timer starts at the first byte of the next request.
    let mut client = proxy.connect();
    client.expect_usable(&Req::get("/"));
    assert!(
        client.is_silent_for(Duration::from_millis(1500)),
        "header_timeout must not close an idle keep-alive connection"
    );
    client.expect_usable(&Req::get("/"));

    client.send(b"GET / HT");
    let response = client.try_response_to("GET");
    assert!(response.is_none_or(|response| response.status == 408));
    assert_eq!(upstream.requests().len(), 2);
}

#[test]
fn trickling_does_not_extend_header_timeout() {
    let proxy = Proxy::builder(&Upstream::payments())
        .set("server", "header_timeout = \"1s\"")
        .start();

    let mut client = proxy.send_raw("GET / HTTP/1.1\r\nHost: api.test\r\nX-Endless: ");
    proxy.wait_until("the connection is closed", || {
        client.send(b"x");
        !client.is_silent_for(Duration::from_millis(100))
    });
    client.expect_closed();
}

#[test]
fn idle_timeout_closes_keep_alive_connection() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .set("server", "idle_timeout = \"1s\"")
        .set("server", "header_timeout = \"60s\"")
        .start();

    let mut client = proxy.connect();
    let started = Instant::now();
    client.expect_usable(&Req::get("/"));
    client.expect_closed();
    let elapsed = started.elapsed();
    assert!(elapsed >= Duration::from_millis(950), "{elapsed:?}");

    // A connection that is waiting for a response is not idle.
    let latch = Latch::new();
    let script_latch = latch.clone();
    upstream.set_script(Script::on_request(move |exchange| {
        script_latch.wait();
        exchange.pay();
    }));
    let mut client = Req::get("/slow").begin(proxy.address());
    assert!(client.is_silent_for(Duration::from_millis(1500)));

    latch.open();
    assert_eq!(client.response().status, 201);
}

/// The client's connection preface, including an empty SETTINGS frame (RFC 9113 §3.4).
const H2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

#[test]
fn idle_timeout_closes_h2_connection_before_and_after_a_request() {
    let proxy = Proxy::builder(&Upstream::payments())
        .set("server", "idle_timeout = \"1s\"")
        .start();

    let mut unused = proxy.send_raw(H2_PREFACE);
    let mut used = H2Client::connect(proxy.address());
    used.round_trip();

    assert!(unused.read_to_end().1, "the connection should be closed");
    proxy.wait_until("the used connection is closed", || used.is_going_away());
}

/// Returns an HTTP/2 frame (RFC 9113 §4.1).
fn h2_frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

#[test]
fn h2_streams_and_resets_are_limited() {
    const HEADERS: u8 = 1;
    const RST_STREAM: u8 = 3;
    const END_HEADERS: u8 = 4;
    // These are HPACK's codes for `:method: GET`, `:scheme: http` and `:path: /`.
    const GET: &[u8] = b"\x82\x86\x84";
    const MAX_CONCURRENT_STREAMS_200: &[u8] = &[0, 3, 0, 0, 0, 200];

    let proxy = Proxy::builder(&Upstream::payments())
        .set("server", "header_timeout = \"1h\"")
        .set("server", "idle_timeout = \"1h\"")
        .start();

    let mut reset_by_client = Vec::new();
    for stream in (1..).step_by(2).take(100) {
        reset_by_client.extend(h2_frame(HEADERS, END_HEADERS, stream, GET));
        reset_by_client.extend(h2_frame(RST_STREAM, 0, stream, &CANCEL.to_be_bytes()));
    }

    // The proxy must reset a stream whose request has no method.
    let mut reset_by_proxy = Vec::new();
    for stream in (1..).step_by(2).take(2000) {
        reset_by_proxy.extend(h2_frame(HEADERS, END_HEADERS, stream, &GET[1..]));
    }

    for (name, flood) in [("client", reset_by_client), ("proxy", reset_by_proxy)] {
        let mut client = proxy.send_raw(H2_PREFACE);
        client.read_until(MAX_CONCURRENT_STREAMS_200);

        client.send(&flood);
        let (_, is_closed) = client.read_to_end();
        assert!(
            is_closed,
            "resets by the {name} should close the connection"
        );
    }
}

#[test]
fn oversized_headers_are_431() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .set("server", "max_header_bytes = \"16KiB\"")
        .start();

    let large = Req::pay("k1").header("X-Large", &"x".repeat(20_000));
    let mut client = large.begin(proxy.address());
    assert_eq!(client.response().status, 431);

    let many = (0..600).fold(Req::pay("k1"), |request, index| {
        request.header(&format!("X-{index}"), "0123456789abcdef0123456789")
    });
    let mut client = many.begin(proxy.address());
    assert_eq!(client.response().status, 431);

    let long = Req::get(&format!("/{}", "x".repeat(20_000)));
    let mut client = long.begin(proxy.address());
    let status = client.response().status;
    assert!([414, 431].contains(&status), "{status}");

    proxy
        .send(&Req::pay("k1").header("X-Fits", &"x".repeat(12_000)))
        .assert_executed(201);

    // In HTTP/2, the limit applies to the header list size.
    let mut h2 = H2Client::connect(proxy.address());
    let response = h2.try_send(
        H2Client::request("GET", "/").header("x-large", "x".repeat(20_000)),
        b"",
    );
    assert!(response.is_err() || response.is_ok_and(|response| response.status == 431));
    assert_eq!(upstream.requests().len(), 1);
}

#[test]
fn over_100_headers_are_431_over_http2_with_cookie_counted_once() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();
    let mut client = H2Client::connect(proxy.address());
    let mut pay = |key: &str, other_headers: usize, cookies: usize| {
        let mut request = H2Client::pay(key);
        while request.headers_ref().unwrap().len() < other_headers {
            request = request.header("a", "1");
        }
        for _ in 0..cookies {
            request = request.header("cookie", "a=1");
        }
        client.send(request, b"")
    };

    for (other_headers, cookies) in [(101, 0), (1900, 0), (100, 150)] {
        let response = pay("k1", other_headers, cookies);
        assert_eq!(response.status, 431);
        assert_eq!(response.header("content-type"), Some("text/plain"));
    }
    assert_eq!(upstream.requests().len(), 0);
    proxy.wait_log_text("too many headers");

    assert_eq!(pay("k1", 100, 0).status, 201);
    assert_eq!(pay("k2", 99, 150).status, 201);
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn target_over_64_kib_is_414() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .set("server", "max_header_bytes = \"256KiB\"")
        .start();

    let mut client = Req::get(&format!("/{}", "x".repeat(70_000))).begin(proxy.address());
    assert_eq!(client.response().status, 414);

    assert_eq!(
        proxy
            .send(&Req::get(&format!("/{}", "x".repeat(60_000))))
            .status,
        201
    );
    assert_eq!(upstream.requests().len(), 1);
}

#[test]
fn running_requests_without_a_body_count_against_body_memory() {
    let (upstream, latch) = Upstream::with_latch();
    let proxy = Proxy::builder(&upstream)
        .set("limits", "body_memory = \"256KiB\"")
        .start();
    let request = |number: usize| Req::pay(&format!("k{number}")).body("");

    // Each request counts as 1/32 of this budget, and small requests may exceed it by 1/16.
    let running: Vec<_> = (0..34)
        .map(|number| request(number).begin(proxy.address()))
        .collect();
    upstream.wait_requests(34);
    proxy
        .send(&request(34))
        .assert_problem(503, "overloaded", "not-executed");

    latch.open();
    for mut client in running {
        client.response().assert_executed(201);
    }

    proxy.send(&request(34)).assert_executed(201);
    assert_eq!(upstream.executions_total(), 35);
}

#[test]
fn exhausted_body_memory_is_503() {
    let (upstream, latch) = Upstream::with_latch();
    let proxy = Proxy::builder(&upstream)
        .set("limits", "body_memory = \"1MiB\"")
        .defaults("max_request_body = \"900KiB\"")
        .defaults("max_response_body = \"64KiB\"")
        .start();
    let request = |key: &str| Req::pay(key).body(vec![b'x'; 800_000]);

    let mut first = request("k1").begin(proxy.address());
    upstream.wait_requests(1);
    let rejected = proxy.send(&request("k2"));
    rejected.assert_problem(503, "overloaded", "not-executed");
    assert!(rejected.has_header("retry-after"));

    // Chunked bodies count too.
    proxy
        .send(&request("k3").chunked())
        .assert_problem(503, "overloaded", "not-executed");

    // Unprotected bodies are streamed and do not count.
    let mut unprotected = Req::post("/pay")
        .body(vec![b'x'; 800_000])
        .begin(proxy.address());
    upstream.wait_requests(2);

    latch.open();
    unprotected.response().assert_unmarked(201);
    first.response().assert_executed(201);
    proxy.wait_until("body memory is released", || {
        proxy.send(&request("k2")).status == 201
    });
    assert_eq!(upstream.executions("k2"), 1);
}

#[test]
fn queued_request_proceeds_once_an_upstream_connection_is_free() {
    let (upstream, latch) = Upstream::with_latch();
    let proxy = Proxy::builder(&upstream)
        .set("upstream", "max_connections = 1")
        .set("upstream", "connect_timeout = \"20s\"")
        .start();

    let mut running = Req::pay("k1").begin(proxy.address());
    upstream.wait_requests(1);
    let mut queued = Req::pay("k2").begin(proxy.address());
    assert!(queued.is_silent_for(Duration::from_millis(50)));
    assert_eq!(upstream.requests().len(), 1);

    latch.open();
    for client in [&mut running, &mut queued] {
        client.response().assert_executed(201);
    }
}

#[test]
fn request_is_rejected_if_no_upstream_connection_becomes_free() {
    let (upstream, latch) = Upstream::with_latch();
    let proxy = Proxy::builder(&upstream)
        .set("upstream", "max_connections = 2")
        .set("upstream", "connect_timeout = \"2s\"")
        .start();

    let mut running: Vec<_> = (0..2)
        .map(|index| Req::pay(&format!("r{index}")).begin(proxy.address()))
        .collect();
    upstream.wait_requests(2);
    proxy
        .send(&Req::pay("k1"))
        .assert_problem(503, "overloaded", "not-executed");

    latch.open();
    for client in &mut running {
        client.response().assert_executed(201);
    }

    // The claim was released.
    proxy.send(&Req::pay("k1")).assert_executed(201);
    assert_eq!(upstream.executions("k1"), 1);
}

#[test]
fn connections_beyond_the_limit_wait_to_be_accepted() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .set("server", "max_connections = 2")
        .start();

    let mut first = proxy.connect();
    first.expect_usable(&Req::get("/1"));

    let mut second = proxy.connect();
    second.expect_usable(&Req::get("/2"));

    let mut third = Req::get("/3").begin(proxy.address());
    assert!(third.is_silent_for(Duration::from_millis(150)));

    drop(first);
    assert_eq!(third.response().status, 201);
}

#[test]
fn requests_sharing_a_small_pool_all_execute() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .set("upstream", "max_connections = 4")
        .set("upstream", "connect_timeout = \"10s\"")
        .set("upstream", "idle_reuse = \"5s\"")
        .start();
    proxy.wait_for_reuse();

    let before = upstream.connections();
    let summaries = parallel(100, |index| {
        proxy.send(&Req::pay(&format!("k{index}"))).summary()
    });
    assert!(
        summaries
            .iter()
            .all(|summary| summary == &(201, String::new(), "executed".to_owned())),
        "{summaries:?}"
    );

    assert!(
        upstream.connections() <= before + 4,
        "{} connections",
        upstream.connections() - before
    );
}

#[test]
fn body_limits_apply_to_h2() {
    static LARGE: [u8; 2000] = [b'x'; 2000];
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .defaults("max_request_body = \"1KiB\"")
        .set("server", "body_timeout = \"1s\"")
        .start();

    let mut h2 = H2Client::connect(proxy.address());
    let large = h2.send(H2Client::pay("k1"), &LARGE);
    assert_eq!(
        (large.status.as_u16(), large.problem_type().as_str()),
        (413, "request-too-large")
    );
    assert_eq!(large.header("idempotency-status"), Some("not-executed"));

    let mut slow = h2.start(H2Client::pay("k1"), false);
    slow.body
        .send_data(bytes::Bytes::from_static(b"{"), false)
        .unwrap();
    let slow = h2.finish(slow).unwrap();
    assert_eq!(
        (slow.status.as_u16(), slow.problem_type().as_str()),
        (408, "request-timeout")
    );

    // Other streams on the connection are unaffected.
    let complete = h2.send(H2Client::pay("k1"), b"{}");
    assert_eq!(complete.header("idempotency-status"), Some("executed"));
    assert_eq!(upstream.executions("k1"), 1);
    assert_eq!(upstream.requests().len(), 1);
}

#[test]
fn execution_counts_toward_limit_after_disconnect_timeout_and_reload() {
    let (upstream, latch) = Upstream::with_latch();
    let proxy = Proxy::builder(&upstream)
        .set("upstream", "response_timeout = \"300ms\"")
        .start();

    let client = Req::pay("left").begin(proxy.address());
    let mut late = Req::pay("late").begin(proxy.address());
    latch.wait_for_waiters(2);
    client.reset();
    late.response()
        .assert_problem(504, "outcome-unknown", "in-progress");

    // Both executions started before the limit was configured.
    proxy
        .config
        .clone()
        .defaults("max_executions = 2")
        .set("upstream", "response_timeout = \"1m\"")
        .write();
    proxy.sighup();
    proxy.wait_event("reloaded");
    proxy
        .send(&Req::pay("beyond"))
        .assert_problem(503, "overloaded", "not-executed");

    latch.open();
    proxy
        .send_until_not(&Req::pay("left"), "in-progress")
        .assert_replayed(201);
    proxy
        .send_until_not(&Req::pay("late"), "in-progress")
        .assert_replayed(201);
    proxy.send(&Req::pay("beyond")).assert_executed(201);
    assert_eq!(upstream.executions("beyond"), 1);
}

#[test]
fn takeover_over_execution_limit_leaves_record_unchanged() {
    let latch = Latch::new();
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        exchange.close();
    }));
    let proxy = Proxy::builder(&upstream)
        .defaults("max_executions = 1")
        .defaults("unknown = \"retry\"")
        .start();

    proxy
        .send(&Req::pay("lost"))
        .assert_problem(502, "outcome-unknown", "unknown");

    let script_latch = latch.clone();
    upstream.set_script(Script::on_request(move |exchange| {
        script_latch.wait();
        exchange.pay();
    }));
    let mut running = Req::pay("running").begin(proxy.address());
    latch.wait_for_waiters(1);
    proxy
        .send(&Req::pay("lost"))
        .assert_problem(503, "overloaded", "not-executed");

    // The record and its fingerprint are still stored.
    proxy
        .send(&Req::pay("lost").body("other"))
        .assert_problem(422, "key-reused", "mismatch");

    latch.open();
    running.response().assert_executed(201);
    proxy.send(&Req::pay("lost")).assert_executed(201);
    assert_eq!(upstream.executions("lost"), 2);
}

#[test]
fn streaming_response_releases_request_body_memory() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.begin_events(b"hello");
        exchange.read_to_end();
    }));
    let proxy = Proxy::builder(&upstream)
        .set("limits", "body_memory = \"1MiB\"")
        .start();

    let clients: Vec<_> = (1..=4)
        .map(|index| {
            let mut client = Req::pay(&format!("k{index}"))
                .body(vec![b'x'; 700 << 10])
                .begin(proxy.address());
            client.read_until(b"hello");
            proxy.wait_until("only the recordings use memory", || {
                body_memory(&proxy) == f64::from(index << 16)
            });
            client
        })
        .collect();
    drop(clients);
}

#[test]
fn recorded_stream_counts_towards_max_executions_until_it_ends() {
    let (upstream, latch) = Upstream::events(b"hello", b"");
    let proxy = Proxy::builder(&upstream)
        .defaults("max_executions = 2")
        .start();

    let mut connected = Req::pay("stays").begin(proxy.address());
    let mut disconnecting = Req::pay("leaves").begin(proxy.address());
    connected.read_until(b"hello");
    disconnecting.read_until(b"hello");
    proxy
        .send(&Req::pay("beyond"))
        .assert_problem(503, "overloaded", "not-executed");

    disconnecting.reset();
    proxy.wait_until("the disconnect is logged", || {
        proxy.log_count("\"bytes\":5,") == 1
    });
    proxy
        .send(&Req::pay("beyond"))
        .assert_problem(503, "overloaded", "not-executed");

    latch.open();
    connected.read_until(b"0\r\n\r\n");
    assert_eq!(
        proxy
            .send_until_not(&Req::pay("beyond"), "overloaded")
            .text(),
        "hello"
    );
    assert_eq!(upstream.executions_total(), 3);
}

#[test]
fn forged_tokens_do_not_use_the_new_key_limit_of_their_subject() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .set("limits", "new_keys_per_caller = 1")
        .start();
    for signature in ["Zm9yZ2Vk", "Zm9yZ2Vy", "cmVhbGx5"] {
        let token = jwt(r#"{"sub":"alice"}"#, signature);
        proxy
            .send(&Req::pay(signature).auth(&token))
            .assert_executed(201);
    }
    assert_eq!(upstream.executions_total(), 3);
}
