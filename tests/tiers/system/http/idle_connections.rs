//! After one idle second, a keep-alive connection is parked to free its buffers. Parking must be
//! invisible to clients.

use std::time::{Duration, Instant};

use crate::support::{
    client::{Client, Req},
    proxy::Proxy,
    tls::{TestCa, TlsClient, tls_proxy},
    upstream::Upstream,
};

/// Long enough for an idle connection to be parked.
const PARK_WAIT: Duration = Duration::from_millis(1300);

/// Sends requests separated by idle periods, then one request with a pause in the middle.
fn assert_usable_after_idle(mut client: Client, key: &str) {
    client.expect_usable(&Req::pay(key)).assert_executed(201);
    for _ in 0..2 {
        assert!(
            client.is_silent_for(PARK_WAIT),
            "a parked connection should stay open and silent"
        );
        client.expect_usable(&Req::pay(key)).assert_replayed(201);
    }
    assert!(client.is_silent_for(PARK_WAIT));
    let request = Req::pay(key).bytes();
    let (start, rest) = request.split_at(5);
    client.send(start);
    assert!(
        client.is_silent_for(PARK_WAIT),
        "a partial request should keep the connection open"
    );
    client.send(rest);
    client.response().assert_replayed(201);
}

#[test]
fn parked_connection_serves_next_request() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();
    assert_usable_after_idle(proxy.connect(), "k1");
    assert_eq!(upstream.executions("k1"), 1);
}

#[test]
fn parked_tls_connection_serves_next_request() {
    let ca = TestCa::new();
    let upstream = Upstream::payments();
    let proxy = tls_proxy(&ca, &upstream, "").start();
    assert_usable_after_idle(TlsClient::trusting(&ca).connect(proxy.address()), "k1");
    assert_eq!(upstream.executions("k1"), 1);
}

#[test]
fn partial_pipelined_request_survives_idle_period() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();

    let second = Req::pay("k2").bytes();
    let (start, rest) = second.split_at(40);
    let mut client = proxy.send_raw([&Req::pay("k1").bytes(), start].concat());
    client.response().assert_executed(201);
    assert!(client.is_silent_for(PARK_WAIT));

    client.send(rest);
    client.response().assert_executed(201);
    assert_eq!(
        (upstream.executions("k1"), upstream.executions("k2")),
        (1, 1)
    );
}

#[test]
fn trailing_crlf_does_not_start_header_timeout() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .set("server", "header_timeout = \"1s\"")
        .start();

    let mut client = proxy.send_raw([&Req::pay("k1").bytes(), &b"\r\n"[..]].concat());
    client.response().assert_executed(201);
    assert!(
        client.is_silent_for(PARK_WAIT * 2),
        "only idle_timeout should close the connection"
    );
    client.expect_usable(&Req::pay("k1")).assert_replayed(201);

    // Send the CRLF separately, both before and after the connection is parked.
    for _ in 0..2 {
        client.send(b"\r\n");
        assert!(client.is_silent_for(PARK_WAIT * 2));
        client.expect_usable(&Req::pay("k1")).assert_replayed(201);
    }
    assert!(client.is_silent_for(PARK_WAIT));

    client.send(b"\r\n");
    assert!(client.is_silent_for(PARK_WAIT));
    client.expect_usable(&Req::pay("k1")).assert_replayed(201);
}

#[test]
fn parked_connection_closes_on_idle_timeout_and_shutdown() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .set("server", "idle_timeout = \"2s\"")
        .start();
    let mut client = proxy.connect();
    let started = Instant::now();
    client.expect_usable(&Req::get("/"));
    client.expect_closed();
    let elapsed = started.elapsed();
    assert!(
        elapsed >= Duration::from_millis(1900) && elapsed < Duration::from_secs(6),
        "{elapsed:?}"
    );

    let proxy = Proxy::builder(&upstream)
        .set("server", "idle_timeout = \"1m\"")
        .start();
    let mut client = proxy.connect();
    client.expect_usable(&Req::get("/"));
    assert!(client.is_silent_for(PARK_WAIT));
    let started = Instant::now();
    proxy.sigterm();
    client.expect_closed();
    assert!(
        started.elapsed() < Duration::from_secs(5),
        "{:?}",
        started.elapsed()
    );
}
