//! Graceful shutdown: in-flight requests finish and are stored, new ones get 503, and the process
//! exits on time.

use std::time::{Duration, Instant};

use rustix::process::Signal;

use crate::support::{
    client::{Client, Req},
    h2_client::H2Client,
    http1::DEADLINE,
    proxy::{ADMIN_TOKEN, Proxy, wait_listener_closed},
    scripts::blocking_upstream,
    sync::Latch,
    upstream::{Script, Upstream},
};

#[test]
fn shutdown_waits_for_execution_after_client_disconnect() {
    let (upstream, latch) = blocking_upstream();
    let mut proxy = Proxy::builder(&upstream).store("file:records.db").start();

    let client = Req::pay("k1").begin(proxy.address());
    upstream.wait_executions(1);
    client.reset();
    proxy.sigterm();
    wait_listener_closed(&proxy);
    assert!(proxy.is_running());

    latch.open();
    assert_eq!(proxy.wait_exit(DEADLINE), 0);

    proxy.restart();
    proxy.send(&Req::pay("k1")).assert_replayed(201);
}

#[test]
fn shutdown_waits_for_execution_after_504() {
    let (upstream, latch) = blocking_upstream();
    let mut proxy = Proxy::builder(&upstream)
        .store("file:records.db")
        .set("upstream", "response_timeout = \"100ms\"")
        .start();

    proxy
        .send(&Req::pay("k1"))
        .assert_problem(504, "outcome-unknown", "in-progress");

    proxy.sigterm();
    wait_listener_closed(&proxy);
    latch.open();
    assert_eq!(proxy.wait_exit(DEADLINE), 0);

    proxy.restart();
    proxy.send(&Req::pay("k1")).assert_replayed(201);
    assert_eq!(upstream.executions("k1"), 1);
}

#[test]
fn idle_connections_do_not_delay_shutdown() {
    let upstream = Upstream::payments();
    let mut proxy = Proxy::builder(&upstream)
        .set("server", "header_timeout = \"60s\"")
        .start();

    let mut idle: Vec<Client> = (0..5).map(|_| proxy.connect()).collect();
    for client in &mut idle[..3] {
        client.expect_usable(&Req::get("/"));
    }

    proxy.sigterm();
    // The deadline is shorter than `shutdown_grace` and the connections' timeouts.
    assert_eq!(proxy.wait_exit(DEADLINE), 0);
    for client in &mut idle {
        client.expect_closed();
    }
}

#[test]
fn second_signal_skips_grace_period() {
    let (upstream, latch) = blocking_upstream();
    let mut proxy = Proxy::builder(&upstream).store("file:records.db").start();

    let mut running = Req::pay("k1").begin(proxy.address());
    upstream.wait_executions(1);
    proxy.sigterm();
    wait_listener_closed(&proxy);

    proxy.sigterm();
    running
        .response()
        .assert_problem(504, "outcome-unknown", "unknown");
    assert_eq!(proxy.wait_exit(DEADLINE), 0);

    latch.open();
    proxy.restart();
    proxy
        .send(&Req::pay("k1"))
        .assert_problem(409, "outcome-unknown", "unknown");
}

#[test]
fn shutdown_delay_fails_readiness_but_keeps_serving() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .set("server", "shutdown_delay = \"60s\"")
        .start();
    proxy.sigterm();
    proxy.wait_not_ready();
    proxy.send(&Req::pay("k1")).assert_executed(201);
    proxy.send(&Req::get("/")).assert_unmarked(201);
    assert_eq!(proxy.admin_get("/livez").status, 200);

    let mut proxy = Proxy::builder(&upstream)
        .set("server", "shutdown_delay = \"1s\"")
        .start();
    let started = Instant::now();
    proxy.sigterm();
    assert_eq!(proxy.wait_exit(DEADLINE), 0);
    assert!(started.elapsed() >= Duration::from_millis(950));
}

#[test]
fn shutdown_delay_moves_http1_clients_to_new_connections() {
    let (upstream, latch) = blocking_upstream();
    let proxy = Proxy::builder(&upstream)
        .set("server", "shutdown_delay = \"10m\"")
        .start();

    let mut idle = proxy.connect();
    idle.expect_usable(&Req::post("/pay").key("no-caller"))
        .assert_problem(400, "caller-unknown", "not-executed");

    let running = Req::pay("k1").begin(proxy.address());
    upstream.wait_executions(1);
    proxy.sigterm();
    proxy.wait_not_ready();

    latch.open();
    idle.send(&Req::pay("k2").bytes());
    for mut client in [running, idle, Req::pay("k3").begin(proxy.address())] {
        assert_eq!(
            client.response().assert_executed(201).header("connection"),
            Some("close")
        );
        client.expect_closed();
    }
    assert_eq!(upstream.executions_total(), 3);
}

#[test]
fn shutdown_delay_moves_http2_clients_to_new_connections() {
    let (upstream, latch) = blocking_upstream();
    let proxy = Proxy::builder(&upstream)
        .set("server", "shutdown_delay = \"10m\"")
        .start();
    let mut client = H2Client::connect(proxy.address());
    let running = client.start(H2Client::pay("k1"), true);
    upstream.wait_executions(1);
    proxy.sigterm();
    proxy.wait_until("the client has received GOAWAY", || client.is_going_away());
    latch.open();
    assert_eq!(client.finish(running).unwrap().status, 201);

    // A new connection serves a request before it is closed too.
    let mut late = H2Client::connect(proxy.address());
    let stream = late.start(H2Client::pay("k2"), true);
    assert_eq!(late.finish(stream).unwrap().status, 201);
    proxy.wait_until("the late client has received GOAWAY", || {
        late.is_going_away()
    });
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn sigint_and_admin_drain_shut_down_gracefully() {
    let upstream = Upstream::payments();
    let mut proxy = Proxy::builder(&upstream).start();
    proxy.signal(Signal::INT);
    assert_eq!(proxy.wait_exit(DEADLINE), 0);
    let mut proxy = Proxy::builder(&upstream).start();
    let response = Req::new("POST", "/drain")
        .auth(ADMIN_TOKEN)
        .send(proxy.admin());
    assert!((200..300).contains(&response.status), "{response:?}");
    assert_eq!(proxy.wait_exit(DEADLINE), 0);
}

#[test]
fn websocket_is_closed_with_the_listener() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.send(
            b"HTTP/1.1 101 Switching Protocols\r\n\
              Connection: Upgrade\r\nUpgrade: websocket\r\n\r\n",
        );
        exchange.echo();
    }));
    let mut proxy = Proxy::builder(&upstream)
        .set("server", "shutdown_grace = \"10m\"")
        .start();

    let request = Req::get("/chat")
        .header("Connection", "Upgrade")
        .header("Upgrade", "websocket")
        .header("Sec-WebSocket-Key", "dGhlIHNhbXBsZSBub25jZQ==")
        .header("Sec-WebSocket-Version", "13");
    let mut client = request.begin(proxy.address());
    client.next_head().unwrap();
    client.send(b"x");
    client.read_exactly(1);
    proxy.sigterm();
    assert_eq!(proxy.wait_exit(DEADLINE), 0);
    client.expect_closed();
}

#[test]
fn only_event_streams_of_unprotected_gets_end_with_the_listener() {
    let latch = Latch::new();
    let held = latch.clone();
    let upstream = Upstream::start(Script::on_request(move |exchange| {
        let content_type = match exchange.request.target.as_str() {
            "/download" => "text/plain",
            _ => "Text/Event-Stream; charset=utf-8",
        };
        exchange.chunked(200, &[("Content-Type", content_type)]);
        exchange.chunk(b"first");
        held.wait();
        exchange.last_chunk(&[]);
    }));
    let mut proxy = Proxy::builder(&upstream)
        .set("server", "shutdown_grace = '10m'")
        .start();

    let open = |request: Req| {
        let mut client = request.begin(proxy.address());
        client.read_until(b"first");
        client
    };
    let mut events = open(Req::get("/events"));
    let others = [Req::get("/download"), Req::post("/events"), Req::pay("k")].map(open);

    let mut h2 = H2Client::connect(proxy.address());
    let h2_events = h2.start(H2Client::request("GET", "/events"), true);
    let h2_download = h2.start(H2Client::request("GET", "/download"), true);
    latch.wait_for_waiters(6);

    proxy.sigterm();
    assert!(!events.read_to_end().0.ends_with(b"0\r\n\r\n"));
    assert!(h2.finish(h2_events).is_err());

    latch.open();
    for mut client in others {
        client.read_until(b"0\r\n\r\n");
    }
    assert_eq!(h2.finish(h2_download).unwrap().body, b"first");
    assert_eq!(proxy.wait_exit(DEADLINE), 0);
    assert_eq!(upstream.requests().len(), 6);
}

#[test]
fn unread_event_streams_end_with_the_listener() {
    let latch = Latch::new();
    let stalled = latch.clone();
    let upstream = Upstream::start(Script::on_request(move |exchange| {
        exchange.begin_events(b"first");
        // A write times out once all buffers up to the client are full.
        let (_, socket) = exchange.raw_socket();
        socket.set_write_timeout(Some(Duration::from_millis(500)));
        while exchange.chunk(&[b'x'; 1 << 14]) {}
        stalled.wait();
    }));
    let mut proxy = Proxy::builder(&upstream)
        .set("server", "shutdown_grace = '10m'")
        .start();

    let _events = Req::get("/events").begin(proxy.address());
    let mut h2 = H2Client::connect_with_window(proxy.address(), 0);
    let _h2_events = h2.start(H2Client::request("GET", "/events"), true);
    latch.wait_for_waiters(2);

    proxy.sigterm();
    assert_eq!(proxy.wait_exit(DEADLINE), 0);
    latch.open();
}

#[test]
fn waiting_duplicate_gets_a_response_during_shutdown() {
    let (upstream, latch) = blocking_upstream();
    let mut proxy = Proxy::builder(&upstream)
        .defaults("in_flight = \"wait\"")
        .defaults("wait_timeout = \"30s\"")
        .start();

    let mut running = Req::pay("k1").begin(proxy.address());
    upstream.wait_executions(1);
    let mut waiting = Req::pay("k1").begin(proxy.address());
    proxy.wait_for_waiters(1);

    proxy.sigterm();
    wait_listener_closed(&proxy);
    latch.open();
    running.response().assert_executed(201);

    // Any of these responses is valid. A dropped connection is not.
    let response = waiting.response();
    assert!(
        ["replayed", "in-progress", "not-executed"].contains(&response.idempotency_status()),
        "{response:?}"
    );
    assert_eq!(proxy.wait_exit(DEADLINE), 0);
}

#[test]
fn unfinished_stream_is_not_reported_as_unsaved_outcome() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.begin_events(b"hello");
        if exchange.request.target == "/endless" {
            while exchange.chunk(&[b'x'; 1 << 16]) {}
        }
        exchange.read_to_end();
    }));

    for (target, disconnects) in [("/silent", true), ("/silent", false), ("/endless", false)] {
        let mut proxy = Proxy::builder(&upstream)
            .set("server", "shutdown_grace = \"300ms\"")
            .start();

        let mut client = Req::post(target)
            .key("k1")
            .auth("alice")
            .body("{}")
            .begin(proxy.address());
        client.read_until(b"hello");
        let client = if disconnects {
            client.reset();
            None
        } else {
            Some(client)
        };
        proxy.sigterm();
        assert_eq!(proxy.wait_exit(DEADLINE), 0, "{target}");
        assert_eq!(
            proxy.log_count("before all outcomes were stored"),
            0,
            "{target} {disconnects}"
        );

        // The truncated stream must not appear complete.
        assert!(
            client.is_none_or(|mut client| !client.read_to_end().0.ends_with(b"0\r\n\r\n")),
            "{target}"
        );
    }
}

#[test]
fn shutdown_waits_for_stream_that_starts_after_504() {
    let (start_stream, end_stream) = (Latch::new(), Latch::new());
    let script_latch = (start_stream.clone(), end_stream.clone());
    let upstream = Upstream::start(Script::on_request(move |exchange| {
        script_latch.0.wait();
        exchange.begin_events(b"hello");
        script_latch.1.wait();
        exchange.last_chunk(&[]);
        exchange.execute();
    }));
    let mut proxy = Proxy::builder(&upstream)
        .set("upstream", "response_timeout = \"200ms\"")
        .start();

    proxy
        .send(&Req::pay("k1"))
        .assert_problem(504, "outcome-unknown", "in-progress");

    proxy.sigterm();
    wait_listener_closed(&proxy);
    start_stream.open();
    end_stream.wait_for_waiters(1);

    std::thread::sleep(Duration::from_millis(300));
    assert!(
        proxy.is_running() && !upstream.is_closed(0),
        "shutdown should wait for the stream to end"
    );

    end_stream.open();
    assert_eq!(proxy.wait_exit(DEADLINE), 0);
}

#[test]
fn shutdown_waits_for_flow_controlled_h2_response() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        exchange.respond(200, &[], &vec![b'x'; 48 << 10]);
    }));
    let mut proxy = Proxy::builder(&upstream).start();

    // The window is slightly smaller than the response.
    let mut client = H2Client::connect_with_window(proxy.address(), 40_000);
    // Make sure that the proxy has applied the window setting.
    client.round_trip();
    let stream = client.start(H2Client::pay("k1"), true);
    upstream.wait_executions(1);

    proxy.send_until_settled(&Req::pay("k1").body(""));
    client.round_trip();
    proxy.sigterm();
    wait_listener_closed(&proxy);

    std::thread::sleep(Duration::from_millis(300));
    assert!(proxy.is_running());
    assert_eq!(client.finish(stream).unwrap().body.len(), 48 << 10);
    assert_eq!(proxy.wait_exit(DEADLINE), 0);
}
