//! Execution, new-key and memory limits, which must leave records unchanged when they reject a
//! request.

use crate::support::{
    backend::{Backend, each_durable_store, each_store},
    client::{Req, parallel},
    metrics::body_memory,
    sync::Latch,
    upstream::{Script, Upstream},
};

each_store! {
    max_executions_rejects_only_new_keys => route_execution_limit;
    max_executions_holds_under_contention => execution_limit_under_contention;
    new_keys_are_rate_limited_per_caller => new_key_rate_limit;
}

/// Starts an upstream that blocks keys containing `held` on `latch`, and responds to all others
/// with `status` and a 600 kB body.
fn large_response_upstream(status: u16, latch: &Latch) -> Upstream {
    let script_latch = latch.clone();
    Upstream::start(Script::on_request(move |exchange| {
        if exchange
            .request
            .header("idempotency-key")
            .is_some_and(|key| key.contains("held"))
        {
            script_latch.wait();
            return exchange.pay();
        }
        exchange.execute();
        exchange.respond(status, &[], &vec![b'x'; 600_000]);
    }))
}

fn replay_over_memory_limit(backend: &Backend) {
    let latch = Latch::new();
    let upstream = large_response_upstream(201, &latch);
    let proxy = backend
        .proxy(&upstream)
        .set("limits", "body_memory = \"1MiB\"")
        .start();

    proxy.send(&Req::pay("large")).assert_executed(201);
    proxy.wait_until("body memory is released", || body_memory(&proxy) == 0.0);

    let mut blocked = Req::pay("held")
        .body(vec![b'x'; 800_000])
        .begin(proxy.address());
    upstream.wait_requests(2);
    let rejected = proxy.send(&Req::pay("large"));
    rejected.assert_problem(503, "overloaded", "not-executed");
    assert!(rejected.has_header("retry-after"));

    // A mismatch does not load the stored response, so it needs no memory.
    proxy
        .send(&Req::pay("large").body("{}"))
        .assert_problem(422, "key-reused", "mismatch");

    latch.open();
    blocked.response().assert_executed(201);
    proxy.wait_until("body memory is released", || body_memory(&proxy) == 0.0);

    assert_eq!(
        proxy
            .send(&Req::pay("large"))
            .assert_replayed(201)
            .body
            .len(),
        600_000
    );
    proxy.wait_until("body memory is released", || body_memory(&proxy) == 0.0);
    assert_eq!(upstream.executions_total(), 2);
}

fn takeover_over_memory_limit(backend: &Backend) {
    let latch = Latch::new();
    let upstream = large_response_upstream(502, &latch);
    let proxy = backend
        .proxy(&upstream)
        .set("limits", "body_memory = \"1MiB\"")
        .defaults("unknown = \"retry\"")
        .start();

    proxy.send(&Req::pay("large")).assert_marked(502, "unknown");
    proxy.wait_until("body memory is released", || body_memory(&proxy) == 0.0);

    let mut blocked = Req::pay("held")
        .body(vec![b'x'; 800_000])
        .begin(proxy.address());
    upstream.wait_requests(2);
    proxy
        .send(&Req::pay("large"))
        .assert_problem(503, "overloaded", "not-executed");

    latch.open();
    blocked.response().assert_executed(201);
    proxy.wait_until("body memory is released", || body_memory(&proxy) == 0.0);

    // A takeover keeps the previous record in memory in case it has to be restored.
    let (latch, release) = (Latch::new(), Latch::new());
    let (arrived, script_release) = (latch.clone(), release.clone());
    upstream.set_script(Script::on_request(move |exchange| {
        arrived.open();
        script_release.wait();
        exchange.pay();
    }));
    let mut retry = Req::pay("large").begin(proxy.address());
    latch.wait();
    proxy.wait_until("the previous response is counted", || {
        body_memory(&proxy) >= 600_000.0
    });

    release.open();
    retry.response().assert_executed(201);
    proxy.wait_until("body memory is released", || body_memory(&proxy) == 0.0);
}

each_durable_store! {
    replay_over_memory_limit_is_503 => replay_over_memory_limit;
    takeover_over_memory_limit_leaves_record_unchanged => takeover_over_memory_limit;
}

fn route_execution_limit(backend: &Backend) {
    let latch = Latch::new();
    let upstream = Upstream::payments();
    let proxy = backend
        .proxy(&upstream)
        .defaults("max_executions = 1")
        .route("name = \"other\"\npath = \"/other\"")
        .start();

    proxy.send(&Req::pay("known")).assert_executed(201);
    let script_latch = latch.clone();
    upstream.set_script(Script::on_request(move |exchange| {
        script_latch.wait();
        exchange.pay();
    }));
    let mut running = Req::pay("running").begin(proxy.address());
    latch.wait_for_waiters(1);
    for _ in 0..3 {
        let rejected = proxy.send(&Req::pay("beyond"));
        rejected.assert_problem(503, "overloaded", "not-executed");
        assert!(rejected.has_header("retry-after"));
    }

    // Retries are not new executions.
    proxy.send(&Req::pay("known")).assert_replayed(201);
    proxy
        .send(&Req::pay("known").body("other"))
        .assert_problem(422, "key-reused", "mismatch");
    proxy
        .send(&Req::pay("running"))
        .assert_problem(409, "in-progress", "in-progress");

    // The limit is per route.
    let mut other = Req::post("/other")
        .auth("a")
        .key("other")
        .begin(proxy.address());
    latch.wait_for_waiters(2);

    latch.open();
    for client in [&mut running, &mut other] {
        client.response().assert_executed(201);
    }

    proxy.send(&Req::pay("beyond")).assert_executed(201);
    assert_eq!(
        (
            upstream.executions("beyond"),
            upstream.executions("running")
        ),
        (1, 1)
    );
    proxy.wait_log_text("limit reached");
    assert_eq!(
        proxy.log_count("limit reached"),
        1,
        "the warning should be logged only once"
    );
}

fn execution_limit_under_contention(backend: &Backend) {
    const CLIENTS: usize = 20;
    let (upstream, latch) = Upstream::with_latch();
    let proxy = backend
        .proxy(&upstream)
        .defaults("max_executions = 3")
        .start();
    let address = proxy.address().clone();

    let sending = crate::support::client::in_background(move || {
        parallel(CLIENTS, |index| {
            (index, Req::pay(&format!("k{index}")).send(&address))
        })
    });
    latch.wait_for_waiters(3);
    proxy.wait_until("the other requests are rejected", || {
        proxy.log_count("\"status\":503") >= CLIENTS - 3
    });

    latch.open();
    let responses = sending.join().unwrap();
    let executed = responses
        .iter()
        .filter(|(_, response)| response.idempotency_status() == "executed")
        .count();
    assert_eq!(executed, 3, "{responses:?}");

    for (index, response) in responses {
        if response.idempotency_status() != "executed" {
            response.assert_problem(503, "overloaded", "not-executed");
            // A rejected key is still unclaimed.
            proxy
                .send(&Req::pay(&format!("k{index}")))
                .assert_executed(201);
        }
        assert_eq!(upstream.executions(&format!("k{index}")), 1);
    }
}

fn new_key_rate_limit(backend: &Backend) {
    let upstream = Upstream::payments();
    let proxy = backend
        .proxy(&upstream)
        .set("limits", "new_keys_per_caller = 1")
        .start();
    let key = |index: usize| Req::pay(&format!("k{index}"));

    proxy.send(&key(0)).assert_executed(201);
    let responses = parallel(30, |index| proxy.send(&key(index + 1)));
    let rejected: Vec<_> = responses
        .iter()
        .filter(|response| response.status != 201)
        .collect();
    // One key is admitted per second, so the exact count depends on the machine's speed.
    assert!(
        rejected.len() >= 20,
        "only {} of 30 were rejected",
        rejected.len()
    );

    for response in &rejected {
        response.assert_problem(503, "overloaded", "not-executed");
        assert!(response.has_header("retry-after"));
    }
    assert_eq!(
        upstream.executions_total(),
        31 - rejected.len(),
        "rejected requests must not execute"
    );

    // An empty token bucket does not affect replays, mismatches or other callers.
    let mut rate_limited = 0;
    for round in 0..20 {
        rate_limited += usize::from(proxy.send(&Req::pay(&format!("more{round}"))).status == 503);
        proxy.send(&key(0)).assert_replayed(201);
        proxy
            .send(&key(0).body("other"))
            .assert_problem(422, "key-reused", "mismatch");
        proxy
            .send(&key(0).auth(&format!("b{round}")))
            .assert_executed(201);
    }
    assert!(
        rate_limited >= 10,
        "only {rate_limited} of 20 new keys were rejected"
    );

    // A rejected key executes once the bucket has refilled.
    let first = responses
        .iter()
        .position(|response| response.status == 503)
        .unwrap()
        + 1;
    proxy
        .send_until_not(&key(first), "overloaded")
        .assert_executed(201);
    assert_eq!(upstream.executions(&format!("k{first}")), 1);
}
