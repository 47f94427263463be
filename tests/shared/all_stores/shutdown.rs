//! Graceful shutdown stores the outcome of every in-flight request.

use std::time::{Duration, Instant};

use crate::support::{
    backend::{Backend, each_durable_store, each_store},
    client::Req,
    http1::DEADLINE,
    proxy::wait_listener_closed,
    scripts::blocking_upstream,
};

each_store! {
    sigterm_finishes_in_flight_and_rejects_new_requests => drains;
}

each_durable_store! {
    unfinished_execution_is_unknown_after_grace => grace_ends;
}

fn drains(backend: &Backend) {
    let (upstream, latch) = blocking_upstream();
    let mut proxy = backend.proxy(&upstream).start();
    // Open two idle keep-alive connections and one with a request in flight.
    let mut idle = proxy.connect();
    idle.send(&Req::new("TRACE", "/").bytes());
    assert_eq!(idle.response().status, 405);
    let mut other_idle = proxy.connect();
    other_idle.send(&Req::new("TRACE", "/").bytes());
    assert_eq!(other_idle.response().status, 405);
    let mut running = Req::pay("k1").begin(proxy.address());
    upstream.wait_executions(1);
    proxy.sigterm();
    wait_listener_closed(&proxy);
    idle.send(&Req::pay("k2").bytes());
    let rejected = idle.try_response_to("POST");
    let rejected = rejected.expect("a keep-alive connection should get a response");
    rejected.assert_problem(503, "draining", "not-executed");
    assert!(rejected.has_header("retry-after"));
    assert_eq!(rejected.header("connection"), Some("close"));
    idle.expect_closed();
    other_idle.send(&Req::get("/x").bytes());
    let rejected = other_idle
        .try_response_to("GET")
        .expect("an unprotected request should get a response");
    assert_eq!(
        (rejected.status, rejected.problem_type().as_str()),
        (503, "draining")
    );
    assert!(proxy.is_running());
    latch.open();
    let response = running.response();
    response.assert_executed(201);
    assert_eq!(response.text(), "paid 1");
    assert_eq!(proxy.wait_exit(DEADLINE), 0);
    assert_eq!(upstream.executions_total(), 1);
    if !matches!(backend, Backend::Memory) {
        proxy.restart();
        proxy.send(&Req::pay("k1")).assert_replayed(201);
        proxy.send(&Req::pay("k2")).assert_executed(201);
    }
}

fn grace_ends(backend: &Backend) {
    let (upstream, latch) = blocking_upstream();
    let mut proxy = backend
        .proxy(&upstream)
        .set("server", "shutdown_grace = \"300ms\"")
        .start();
    let mut running = Req::pay("k1").begin(proxy.address());
    upstream.wait_executions(1);
    let started = Instant::now();
    proxy.sigterm();
    let response = running.response();
    response.assert_problem(504, "outcome-unknown", "unknown");
    assert!(!response.has_header("retry-after"));
    assert_eq!(proxy.wait_exit(DEADLINE), 0);
    let elapsed = started.elapsed();
    assert!(elapsed >= Duration::from_millis(290), "{elapsed:?}");
    proxy.restart();
    // The unknown outcome was stored at shutdown, so there is no wait for the lease to expire.
    proxy
        .send(&Req::pay("k1"))
        .assert_problem(409, "outcome-unknown", "unknown");
    latch.open();
    assert_eq!(upstream.executions("k1"), 1);
}
