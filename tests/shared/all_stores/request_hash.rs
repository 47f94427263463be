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
    proxy.send(&request).expect(201, "", "executed");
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
        proxy.send(&request).expect(201, "", "executed");
        proxy
            .send(&request.header("X-Attempt", "2"))
            .expect(201, "", "replayed");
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
    proxy.send(&lost).expect(502, "outcome-unknown", "unknown");
    proxy.send(&Req::pay("k1")).expect(201, "", "executed");

    wait_for_window(&proxy);
    proxy.send(&slow).expect(409, "in-progress", "in-progress");
    proxy.send(&lost).expect(409, "outcome-unknown", "unknown");
    proxy.send(&Req::pay("k1")).expect(201, "", "replayed");
    latch.open();
    first.response().expect(201, "", "executed");
    assert_eq!(
        ["/slow", "/lost", "k1", "/clock"].map(|operation| upstream.executions(operation)),
        [1, 1, 1, 2]
    );
}
