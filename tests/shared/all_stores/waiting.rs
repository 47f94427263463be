//! `in_flight = "wait"`: duplicates wait for the original request and receive its response.

use std::time::Duration;

use crate::support::{
    backend::{Backend, each_store},
    client::Req,
    settings::with_wait,
    sync::Latch,
    upstream::{Script, Upstream},
};

each_store! {
    waiters_receive_the_original_response => woken;
    waiters_act_as_retries_when_the_original_fails => woken_by_failure;
}

fn woken(backend: &Backend) {
    let (upstream, latch) = Upstream::with_latch();
    let proxy = with_wait(backend.proxy(&upstream)).start();
    let mut first = Req::pay("k1").begin(proxy.address());
    upstream.wait_requests(1);
    let mut waiters: Vec<_> = (0..10)
        .map(|_| Req::pay("k1").begin(proxy.address()))
        .collect();
    proxy.wait_for_waiters(10);
    for waiter in &mut waiters {
        assert!(
            waiter.is_silent_for(Duration::from_millis(10)),
            "the duplicate should wait"
        );
    }
    latch.open();
    first.response().assert_executed(201);
    for waiter in &mut waiters {
        let response = waiter.response();
        response.assert_replayed(201);
        assert_eq!(response.text(), "{\"paid\":1}");
    }
    assert_eq!(upstream.executions("k1"), 1);
}

fn woken_by_failure(backend: &Backend) {
    let latch = Latch::new();
    let script_latch = latch.clone();
    let upstream = Upstream::start(Script::on_request(move |exchange| {
        exchange.execute();
        script_latch.wait();
        exchange.close();
    }));
    let proxy = with_wait(backend.proxy(&upstream)).start();
    let mut first = Req::pay("k1").begin(proxy.address());
    upstream.wait_executions(1);
    let mut waiter = Req::pay("k1").begin(proxy.address());
    proxy.wait_for_waiters(1);
    latch.open();
    first
        .response()
        .assert_problem(502, "outcome-unknown", "unknown");
    waiter
        .response()
        .assert_problem(409, "outcome-unknown", "unknown");
    assert_eq!(upstream.executions("k1"), 1);

    // A release lets exactly one of the waiters execute.
    let latch = Latch::new();
    let script_latch = latch.clone();
    upstream.set_script(Script::on_request(move |exchange| {
        if exchange.execute() == 1 {
            script_latch.wait();
            exchange.respond(429, &[], b"");
        } else {
            exchange.respond(201, &[], b"paid");
        }
    }));
    let mut first = Req::pay("k2").begin(proxy.address());
    upstream.wait_executions(2);
    let mut waiters: Vec<_> = (0..5)
        .map(|_| Req::pay("k2").begin(proxy.address()))
        .collect();
    proxy.wait_for_waiters(5);
    latch.open();
    first.response().assert_released(429);
    let mut summaries: Vec<_> = waiters
        .iter_mut()
        .map(|waiter| waiter.response().summary().2)
        .collect();
    summaries.sort();
    assert_eq!(
        summaries,
        ["executed", "replayed", "replayed", "replayed", "replayed"]
    );
    assert_eq!(upstream.executions("k2"), 2);
}
