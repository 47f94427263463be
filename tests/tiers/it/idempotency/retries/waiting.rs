//! `in_flight = "wait"`: timeouts and limits for duplicates that wait for the original request.

use std::time::{Duration, Instant};

use crate::support::{
    client::{Req, parallel},
    proxy::Proxy,
    settings::with_wait,
    sync::Latch,
    upstream::Upstream,
};

#[test]
fn wait_timeout_returns_in_progress() {
    let (upstream, latch) = Upstream::with_latch();
    let proxy = with_wait(Proxy::builder(&upstream))
        .defaults("wait_timeout = \"200ms\"")
        .start();

    let mut first = Req::pay("k1").begin(proxy.address());
    upstream.wait_requests(1);
    let started = Instant::now();
    proxy
        .send(&Req::pay("k1"))
        .assert_problem(409, "in-progress", "in-progress");
    assert!(started.elapsed() >= Duration::from_millis(200));

    latch.open();
    first.response().assert_executed(201);
}

#[test]
fn a_mismatch_does_not_wait() {
    let (upstream, latch) = Upstream::with_latch();
    let proxy = with_wait(Proxy::builder(&upstream)).start();
    let mut first = Req::pay("k1").begin(proxy.address());
    upstream.wait_requests(1);
    proxy
        .send(&Req::pay("k1").body("{}"))
        .assert_problem(422, "key-reused", "mismatch");
    latch.open();
    first.response().assert_executed(201);
}

#[test]
fn waiters_over_per_key_limit_are_rejected() {
    let (upstream, latch) = Upstream::with_latch();
    let proxy = with_wait(Proxy::builder(&upstream))
        .set("limits", "waiters_per_key = 3")
        .start();
    assert_waiter_limit(&proxy, &upstream, &latch, 3);
}

#[test]
fn waiters_over_global_limit_are_rejected() {
    let (upstream, latch) = Upstream::with_latch();
    let proxy = with_wait(Proxy::builder(&upstream))
        .set("limits", "waiters = 4")
        .start();
    assert_waiter_limit(&proxy, &upstream, &latch, 4);
}

fn assert_waiter_limit(proxy: &Proxy, upstream: &Upstream, latch: &Latch, limit: usize) {
    let mut first = Req::pay("k1").begin(proxy.address());
    upstream.wait_requests(1);
    // Requests over the limit are rejected while the original is still running.
    let mut waiting: Vec<_> = (0..limit + 5)
        .map(|_| Req::pay("k1").begin(proxy.address()))
        .collect();
    let mut rejected = 0;
    proxy.wait_until("the excess requests are rejected", || {
        waiting.retain_mut(|client| {
            let silent = client.is_silent_for(Duration::from_millis(5));
            if !silent {
                client
                    .response()
                    .assert_problem(409, "in-progress", "in-progress");
                rejected += 1;
            }
            silent
        });
        rejected >= 5
    });
    assert!(
        waiting[0].is_silent_for(Duration::from_millis(100)),
        "the remaining requests should wait"
    );
    assert_eq!((waiting.len(), rejected), (limit, 5));
    latch.open();
    first.response().assert_executed(201);
    for client in &mut waiting {
        client.response().assert_replayed(201);
    }
    assert_eq!(upstream.executions("k1"), 1);
}

#[test]
fn disconnected_waiter_frees_its_slot() {
    let (upstream, latch) = Upstream::with_latch();
    let proxy = with_wait(Proxy::builder(&upstream))
        .set("limits", "waiters_per_key = 1")
        .start();

    let mut first = Req::pay("k1").begin(proxy.address());
    upstream.wait_requests(1);
    let disconnecting = Req::pay("k1").begin(proxy.address());
    proxy.wait_for_waiters(1);
    proxy
        .send(&Req::pay("k1"))
        .assert_problem(409, "in-progress", "in-progress");

    disconnecting.reset();
    proxy.wait_for_waiters(0);
    let mut waiter = Req::pay("k1").begin(proxy.address());
    proxy.wait_for_waiters(1);
    latch.open();
    first.response().assert_executed(201);
    waiter.response().assert_replayed(201);
}

#[test]
fn fifty_concurrent_duplicates_receive_the_same_response() {
    let (upstream, latch) = Upstream::with_latch();
    latch.open();
    let proxy = with_wait(Proxy::builder(&upstream))
        .set("limits", "waiters_per_key = 64")
        .start();

    let responses = parallel(50, |_| proxy.send(&Req::pay("k1")));
    let executed = responses
        .iter()
        .filter(|response| response.idempotency_status() == "executed")
        .count();
    let replayed = responses
        .iter()
        .filter(|response| response.idempotency_status() == "replayed")
        .count();
    assert_eq!((executed, replayed), (1, 49));
    assert!(
        responses
            .iter()
            .all(|response| response.text() == "{\"paid\":1}")
    );
}
