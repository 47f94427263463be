//! This build and the binary of an earlier commit take turns on one store, as in an upgrade and a
//! rollback. Run these tests with `tests/run upgrade`, which builds that commit.

use test_support as support;

mod deployment;

use crate::{
    deployment::{Deployment, each_deployment},
    support::{
        admin::{expect_transition, id_of, list_all, release},
        backend::Backend,
        client::Req,
        proxy::{Proxy, stop},
        scripts::{execute_and_disconnect, execute_and_wait},
        sync::Latch,
        upstream::Script,
    },
};

/// Defines a test for each store. Unlike `on_stores!`, it lets the test start several servers.
macro_rules! on_each_store {
    ($($name:ident => $body:ident;)+) => {$(
        mod $name {
            on_each_store!($body: embedded, postgres, redis);
        }
    )+};
    ($body:ident: $($store:ident),+) => {$(
        #[test]
        fn $store() {
            super::$body(super::Backend::$store);
        }
    )+};
}

on_each_store! {
    response_is_replayed => replayed;
    unknown_outcome_is_held => held;
    claim_of_a_killed_process_is_held => killed;
    response_of_a_takeover_is_replayed => taken_over;
}

/// Returns an ordinary payment, and requests whose records remember more about their headers. The
/// upstream counts each as an operation of its own.
fn requests() -> [Req; 4] {
    [
        Req::pay("8e03978e-40d5-43e8-bc93-6894a57f9324"),
        Req::post("/uploads")
            .auth("a")
            .header("Upload-Length", "100"),
        Req::pay("dry-run").header("X-Dry-Run", "true"),
        Req::post("/orders")
            .key("order-1")
            .header("X-API-Key", "shop")
            .header("Cookie", "sessionid=alice"),
    ]
}

/// Lets the upstream execute each request, and lose its response.
fn lose_responses(deployment: &Deployment, proxy: &Proxy) {
    deployment.upstream.set_script(execute_and_disconnect());
    for request in requests() {
        let response = proxy.send(&request);
        response.assert_problem(502, "outcome-unknown", "unknown");
    }

    deployment.upstream.set_script(Script::pay());
}

/// Asserts that each request gets `idempotency_status`, and the response to its `execution`, which
/// counts from 1.
#[track_caller]
fn expect_responses(proxy: &Proxy, idempotency_status: &str, execution: usize) {
    for request in requests() {
        let response = proxy.send(&request);
        response.assert_marked(201, idempotency_status);
        assert_eq!(response.json()["paid"], execution, "{request:?}");
        assert_eq!(response.header("content-type"), Some("application/json"));
    }
}

/// Asserts that each request is refused, and returns the IDs of their records.
#[track_caller]
fn expect_held(proxy: &Proxy) -> Vec<String> {
    for request in requests() {
        let response = proxy.send_until_not(&request, "in-progress");
        response.assert_problem(409, "outcome-unknown", "unknown");
    }

    // An unreadable record would cause the same response, but is not listed as unknown.
    let records = list_all(proxy, "state=unknown");
    assert_eq!(records.len(), requests().len(), "{records:?}");
    records.iter().map(id_of).collect()
}

fn replayed(new_backend: fn() -> Backend) {
    each_deployment(new_backend, "hold", |deployment| {
        let first = deployment.first.start();
        expect_responses(&first, "executed", 1);
        stop(first);

        for config in [&deployment.second, &deployment.first] {
            let proxy = config.start();
            expect_responses(&proxy, "replayed", 1);
            stop(proxy);
        }
        assert_eq!(deployment.upstream.executions_total(), requests().len());
    });
}

fn held(new_backend: fn() -> Backend) {
    each_deployment(new_backend, "hold", |deployment| {
        let first = deployment.first.start();
        lose_responses(deployment, &first);
        stop(first);

        for config in [&deployment.second, &deployment.first] {
            let proxy = config.start();
            expect_held(&proxy);
            stop(proxy);
        }
        assert_eq!(deployment.upstream.executions_total(), requests().len());
    });
}

/// Here the second binary marks the records as unknown, so the first reads what it has rewritten.
fn killed(new_backend: fn() -> Backend) {
    each_deployment(new_backend, "hold", |deployment| {
        let (upstream, latch) = (&deployment.upstream, Latch::new());
        upstream.set_script(execute_and_wait(&latch, 201, "lost"));

        let mut first = deployment.first.start();
        let _clients = requests().map(|request| request.begin(first.address()));
        upstream.wait_executions(requests().len());
        first.kill_9();
        latch.open();
        upstream.set_script(Script::pay());

        let second = deployment.second.start();
        expect_held(&second);
        stop(second);

        let first = deployment.first.start();
        let ids = expect_held(&first);
        assert_eq!(upstream.executions_total(), requests().len());

        for id in ids {
            expect_transition(release(&first, &id, false), "unknown", "free");
        }
        expect_responses(&first, "executed", 2);
        stop(first);
    });
}

fn taken_over(new_backend: fn() -> Backend) {
    each_deployment(new_backend, "retry", |deployment| {
        let first = deployment.first.start();
        lose_responses(deployment, &first);
        stop(first);

        let second = deployment.second.start();
        expect_responses(&second, "executed", 2);
        stop(second);

        for config in [&deployment.first, &deployment.second] {
            let proxy = config.start();
            expect_responses(&proxy, "replayed", 2);
            stop(proxy);
        }
        assert_eq!(deployment.upstream.executions_total(), 2 * requests().len());
    });
}
