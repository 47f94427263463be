//! Shutdown while a claim is waiting for Redis.

use std::time::Duration;

use crate::support::{
    client::Req,
    proxy::Proxy,
    redis::RedisServer,
    upstream::{Script, Upstream},
};

/// Sending the request this late would produce an unknown outcome, so it must not be sent even on
/// an idle pooled connection.
#[test]
fn request_claimed_after_grace_is_not_sent() {
    let redis = RedisServer::start();
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.begin_events(b"hello");
        exchange.read_to_end();
    }));
    let mut proxy = Proxy::builder(&upstream)
        .store(&redis.url())
        .set("server", "shutdown_grace = \"1ms\"")
        .set("upstream", "idle_reuse = \"8s\"")
        .set("store", "timeout = \"5s\"")
        .start();

    let mut events = Req::pay("events").begin(proxy.address());
    events.read_until(b"hello\r\n");
    upstream.set_script(Script::pay());
    proxy.wait_for_reuse();
    proxy
        .send_until_reused(&upstream, Req::pay)
        .1
        .assert_executed(201);

    redis.pause();
    let mut client = Req::pay("late").begin(proxy.address());
    assert!(
        client.is_silent_for(Duration::from_millis(500)),
        "the claim should be waiting for Redis"
    );

    proxy.sigterm();
    // The proxy aborts the event stream when the grace period ends.
    events.expect_closed();

    redis.resume();
    // On a slow machine, the process may exit before responding.
    if let Some(response) = client.try_response_to("POST") {
        response.assert_problem(503, "draining", "not-executed");
    }
    assert_eq!(proxy.wait_exit(Duration::from_secs(10)), 0);
    assert_eq!(upstream.executions("late"), 0);
}
