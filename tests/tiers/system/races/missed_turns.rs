//! A request without a key waits on a paused instance, while operations take turns with its record
//! on another one.

use crate::support::{
    backend::{Backend, on_stores},
    client::Req,
    metrics::Scrape,
    proxy::Proxy,
    settings::{with_wait, with_window},
    sync::Latch,
    upstream::{Script, Upstream},
};

on_stores!([postgres, redis], later_turn_of_the_awaited_operation_hides_nothing => recurring);
on_stores!([postgres, redis], retry_waits_for_the_operation_that_replaced_its_record => replaced);

/// All orders share one record, because they differ only in a header.
fn order(name: &str) -> Req {
    Req::post("/pay").auth("a").header("X-Order", name)
}

fn received_orders(upstream: &Upstream) -> Vec<String> {
    let requests = upstream.requests();
    let names = requests.iter().filter_map(|one| one.header("x-order"));
    names.map(str::to_owned).collect()
}

fn start_instances(backend: &Backend, upstream: &Upstream) -> [Proxy; 2] {
    // A read that is pending during the pause must not time out.
    let config = || backend.proxy(upstream).set("store", "timeout = '7s'");
    [(); 2].map(|()| with_wait(with_window(config(), "1h")).start())
}

/// Waits until the only waiter on `proxy` has read its record as it is now, or has been answered.
fn wait_for_poll(proxy: &Proxy) {
    let polls = |metrics: &Scrape| -> f64 {
        let counts = metrics.sum_by("oncegate_store_operation_seconds_count", "op");
        ["claim", "get"]
            .iter()
            .filter_map(|&op| counts.get(op))
            .sum()
    };
    let before = polls(&Scrape::fetch(proxy));

    // The first poll to finish may have been sent earlier.
    proxy.wait_until("the waiter has read its record", || {
        let metrics = Scrape::fetch(proxy);
        polls(&metrics) >= before + 2.0 || !metrics.requests("all").is_empty()
    });
}

fn recurring(backend: &Backend) {
    let (upstream, latch) = Upstream::with_latch();
    let [busy, paused] = start_instances(backend, &upstream);

    let mut b = order("B").begin(busy.address());
    upstream.wait_requests(1);
    let [mut first_a, mut second_a] = [&busy, &paused].map(|proxy| {
        let client = order("A").begin(proxy.address());
        proxy.wait_for_waiters(1);
        client
    });

    paused.sigstop();
    latch.open();
    b.response().assert_executed(201);
    first_a.response().assert_executed(201);
    for name in ["B", "C"] {
        busy.send(&order(name)).assert_executed(201);
    }
    paused.sigcont();

    // The second A last saw B, and now finds C, whose latest predecessor is B too.
    let response = second_a.response();
    assert_eq!(received_orders(&upstream), ["B", "A", "B", "C"]);
    assert_eq!(upstream.executions_total(), 4);
    response.assert_problem(409, "outcome-unknown", "unknown");
}

fn replaced(backend: &Backend) {
    let (upstream, a_latch) = Upstream::with_latch();
    let [busy, paused] = start_instances(backend, &upstream);

    let mut a = order("A").begin(busy.address());
    a_latch.wait_for_waiters(1);
    let mut retry = order("A").begin(paused.address());
    paused.wait_for_waiters(1);

    paused.sigstop();
    a_latch.open();
    let paid = a.response().assert_executed(201).text();

    let b_latch = Latch::new();
    let script_latch = b_latch.clone();
    upstream.set_script(Script::on_request(move |exchange| {
        script_latch.wait();
        exchange.respond(429, &[], b"");
    }));
    let mut b = order("B").begin(busy.address());
    b_latch.wait_for_waiters(1);

    // The retry finds B's claim in place of A's record, which B's release then restores.
    paused.sigcont();
    wait_for_poll(&paused);
    b_latch.open();
    b.response().assert_released(429);

    assert_eq!(retry.response().assert_replayed(201).text(), paid);
    assert_eq!(received_orders(&upstream), ["A", "B"]);
    assert_eq!(upstream.executions_total(), 1);
}
