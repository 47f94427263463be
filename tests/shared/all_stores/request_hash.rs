//! `request-hash`: identical requests are duplicates while the first one runs and for `key.window`
//! after it ends.

use crate::support::{
    backend::{Backend, each_store},
    client::Req,
    proxy::Proxy,
    settings::with_window,
    sync::Latch,
    upstream::{Script, Upstream},
};

each_store! {
    only_identical_requests_of_one_caller_are_merged => identical_requests;
    window_applies_only_to_completed_hashes => window;
}

/// Waits until a whole window has passed on the store's clock.
fn wait_for_window(proxy: &Proxy) {
    let request = Req::post("/clock").auth("a");
    proxy.send(&request).assert_executed(201);
    proxy.wait_until("the request executes again", || {
        proxy.send(&request).idempotency_status() == "executed"
    });
}

fn identical_requests(backend: &Backend) {
    let upstream = Upstream::payments();
    let proxy = with_window(backend.proxy(&upstream), "1h").start();
    for request in [
        Req::post("/pay").auth("a"),
        Req::post("/pay").auth("b"),
        Req::post("/pay?x").auth("a"),
        Req::post("/pay").auth("a").body(""),
        Req::pay("k1"),
    ] {
        proxy.send(&request).assert_executed(201);
        proxy
            .send(&request.header("X-Attempt", "2"))
            .assert_replayed(201);
    }
    assert_eq!(upstream.executions_total(), 5);
}

fn window(backend: &Backend) {
    let latch = Latch::new();
    let script_latch = latch.clone();
    let upstream = Upstream::start(Script::on_request(move |exchange| {
        if exchange.request.target == "/lost" {
            exchange.execute();
            return exchange.close();
        }
        if exchange.request.target == "/slow" {
            script_latch.wait();
        }
        exchange.pay();
    }));
    let proxy = with_window(backend.proxy(&upstream), "100ms").start();
    let (slow, lost) = (Req::post("/slow").auth("a"), Req::post("/lost").auth("a"));
    let mut first = slow.begin(proxy.address());
    latch.wait_for_waiters(1);
    proxy
        .send(&lost)
        .assert_problem(502, "outcome-unknown", "unknown");
    proxy.send(&Req::pay("k1")).assert_executed(201);

    wait_for_window(&proxy);
    proxy
        .send(&slow)
        .assert_problem(409, "in-progress", "in-progress");
    proxy
        .send(&lost)
        .assert_problem(409, "outcome-unknown", "unknown");
    proxy.send(&Req::pay("k1")).assert_replayed(201);
    latch.open();
    first.response().assert_executed(201);
    assert_eq!(
        ["/slow", "/lost", "k1", "/clock"].map(|operation| upstream.executions(operation)),
        [1, 1, 1, 2]
    );
}
