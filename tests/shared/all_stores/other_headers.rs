//! Requests that have the caller and fingerprint of a record, and differ in another header.

use serde_json::json;

use crate::support::{
    admin::{expect_transition, id_of, list_all, resolve, single_record},
    backend::{Backend, each_store},
    client::{Req, parallel},
    scripts::execute_and_disconnect,
    settings::{with_wait, with_window},
    upstream::{Script, Upstream},
};

each_store! {
    other_operation_executes_and_ends_the_window => ends_window;
    other_operation_waits_and_a_waiting_retry_never_runs => waits;
    many_concurrent_operations_all_execute => take_turns;
    released_operation_leaves_the_window_as_it_was => restores_window;
    unknown_operation_that_ended_a_window_is_listed_and_holds_the_others => unknown;
    resolved_record_is_still_kept_from_other_users => resolved;
}

/// Returns a request without a key.
fn switch(state: &str) -> Req {
    Req::post("/light").auth("a").header("X-State", state)
}

fn states(upstream: &Upstream) -> Vec<String> {
    let requests = upstream.requests();
    let states = requests.iter().filter_map(|one| one.header("x-state"));
    states.map(str::to_owned).collect()
}

fn ends_window(backend: &Backend) {
    let upstream = Upstream::payments();
    let proxy = with_window(backend.proxy(&upstream), "1h").start();

    for state in ["on", "off", "on"] {
        let first = proxy.send(&switch(state)).assert_executed(201).text();

        let retry = switch(state)
            .header("X-Request-Id", "2")
            .header("traceparent", "another");
        assert_eq!(proxy.send(&retry).assert_replayed(201).text(), first);
    }
    assert_eq!(states(&upstream), ["on", "off", "on"]);
}

fn waits(backend: &Backend) {
    let (upstream, latch) = Upstream::with_latch();
    let proxy = with_wait(with_window(backend.proxy(&upstream), "1h")).start();

    let mut first = switch("on").begin(proxy.address());
    upstream.wait_requests(1);
    let mut other = switch("off").begin(proxy.address());
    proxy.wait_for_waiters(1);
    let retries = Vec::from_iter((0..5).map(|_| switch("on").begin(proxy.address())));
    proxy.wait_for_waiters(6);
    assert_eq!(states(&upstream), ["on"]);

    latch.open();
    let response = first.response().assert_executed(201).text();
    other.response().assert_executed(201);
    for mut retry in retries {
        let answer = retry.response();
        if answer.is_replay() {
            assert_eq!(answer.text(), response);
        } else {
            answer.assert_problem(409, "outcome-unknown", "unknown");
        }
    }
    assert_eq!(states(&upstream), ["on", "off"]);
}

/// There are more of them than the number of conflicts that one request may have in a row.
fn take_turns(backend: &Backend) {
    let upstream = Upstream::payments();
    let proxy = with_wait(with_window(backend.proxy(&upstream), "1h"))
        .set("limits", "waiters_per_key = 40")
        .start();

    let responses = parallel(40, |number| proxy.send(&switch(&number.to_string())));

    for response in responses {
        response.assert_executed(201);
    }
    assert_eq!(upstream.executions_total(), 40);
}

fn restores_window(backend: &Backend) {
    let upstream = Upstream::payments();
    let proxy = with_window(backend.proxy(&upstream), "1h").start();
    let first = proxy.send(&switch("on")).assert_executed(201).text();

    upstream.set_script(Script::on_request(|exchange| {
        exchange.respond(429, &[], b"");
    }));
    proxy.send(&switch("off")).assert_released(429);

    assert_eq!(proxy.send(&switch("on")).assert_replayed(201).text(), first);
    assert_eq!(states(&upstream), ["on", "off"]);
}

fn unknown(backend: &Backend) {
    let upstream = Upstream::payments();
    let config = with_window(backend.proxy(&upstream), "1h");
    let proxy = config.start();
    proxy.send(&switch("on")).assert_executed(201);
    // On Redis, a listing removes the first operation from the index of unresolved records.
    assert!(list_all(&proxy, "state=unknown").is_empty());

    upstream.set_script(execute_and_disconnect());
    proxy
        .send(&switch("off"))
        .assert_problem(502, "outcome-unknown", "unknown");
    single_record(&proxy, "state=unknown");

    upstream.set_script(Script::pay());
    for state in ["off", "on"] {
        proxy
            .send(&switch(state))
            .assert_problem(409, "outcome-unknown", "unknown");
    }

    proxy.reload(&config.defaults("unknown = 'retry'")).unwrap();
    proxy.send(&switch("dim")).assert_executed(201);
    proxy.send(&switch("dim")).assert_replayed(201);
    proxy.send(&switch("off")).assert_executed(201);
    assert_eq!(states(&upstream), ["on", "off", "dim", "off"]);
}

fn resolved(backend: &Backend) {
    let upstream = Upstream::start(execute_and_disconnect());
    let proxy = backend.proxy(&upstream).start();
    let order = |member| Req::pay("order-1").header("X-Member-Id", member);
    let refuses_other_member = || {
        proxy
            .send(&order("2"))
            .assert_problem(409, "caller-changed", "mismatch");
    };

    proxy
        .send(&order("1"))
        .assert_problem(502, "outcome-unknown", "unknown");
    refuses_other_member();

    let id = id_of(&single_record(&proxy, "state=unknown"));
    let verdict = json!({ "executed": true, "reason": "r", "status": 201, "body": "paid" });
    expect_transition(resolve(&proxy, &id, verdict), "unknown", "completed");
    refuses_other_member();
    proxy.send(&order("1")).assert_replayed(201);
    assert_eq!(upstream.executions_total(), 1);
}
