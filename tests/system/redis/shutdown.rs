//! Shutdown while a claim is waiting for Redis.

use std::time::Duration;

use crate::{
    all_stores::shutdown::wait_listener_closed,
    support::{client::Req, proxy::Proxy, redis::RedisServer, upstream::Upstream},
};

/// Sending the request this late would produce an unknown outcome, so it must not be sent even on an idle pooled
/// connection.
#[test]
fn request_claimed_after_grace_is_not_sent() {
    let (redis, upstream) = (RedisServer::start(), Upstream::payments());
    let mut proxy = Proxy::builder(&upstream)
        .store(&redis.url())
        .set("server", "shutdown_grace = \"1ms\"")
        .set("store", "timeout = \"5s\"")
        .start();
    proxy.send(&Req::pay("first")).expect(201, "", "executed");
    redis.pause();
    let mut client = Req::pay("late").begin(proxy.address());
    assert!(client.is_silent_for(Duration::from_millis(500)), "the claim should be waiting for Redis");
    proxy.sigterm();
    wait_listener_closed(&proxy);
    redis.resume();
    // On a slow machine, the process may exit before responding.
    if let Some(response) = client.try_response_to("POST") {
        response.expect(503, "draining", "not-executed");
    }
    assert_eq!(proxy.wait_exit(Duration::from_secs(10)), 0);
    assert_eq!(upstream.executions("late"), 0);
}
