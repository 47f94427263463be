//! This build and the binary of an earlier commit share one store, as in an upgrade and a rollback.
//! Run these tests with `tests/run upgrade`, which builds those commits, and tests against each.

use test_support as support;

mod copied_examples;
mod deployment;
mod requests;
mod rollback;

use std::process::Command;

use serde_json::json;

use crate::{
    deployment::{Deployment, api, each_deployment},
    requests::requests,
    rollback::{current_file_is_kept, old_file_is_put_back},
    support::{
        admin::{expect_transition, id_of, list_all, release, resolve},
        backend::Backend,
        client::Req,
        instances::{entry_for, wait_for_each_other},
        keys::{duplicates, expect_success},
        proxy::{Proxy, binary, run_command, stop, without_settings},
        shadow::{admin_json, send_and_count},
        sync::Latch,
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
    verdict_is_honored => resolved;
    rollback_of_only_the_binary_replays => current_file_is_kept;
    rollback_with_the_old_file_fails_the_check_and_pays_again => old_file_is_put_back;
}

mod running_instances_answer_each_others_retries {
    on_each_store!(rolling: postgres, redis);
}

mod old_instance_ignores_statuses {
    on_each_store!(statuses_ignored: postgres, redis);
}

mod rolling_upgrade_raises_no_finding {
    on_each_store!(rolled_out: postgres, redis);
}

mod old_build_ignores_duplicates {
    on_each_store!(duplicates_ignored: embedded, postgres, redis);
}

/// Lets the upstream execute each request, and lose its response.
fn lose_responses(deployment: &Deployment, proxy: &Proxy) {
    deployment.upstream.set_script(api(|exchange| {
        exchange.execute();
        exchange.close();
    }));
    for request in requests() {
        let response = proxy.send(&request);
        response.assert_problem(502, "outcome-unknown", "unknown");
    }

    deployment
        .upstream
        .set_script(api(|exchange| exchange.pay()));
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
        let script_latch = latch.clone();
        upstream.set_script(api(move |exchange| {
            exchange.execute();
            script_latch.wait();
            exchange.close();
        }));

        let mut first = deployment.first.start();
        let _clients = Vec::from_iter(requests().iter().map(|one| one.begin(first.address())));
        upstream.wait_executions(requests().len());
        first.kill_9();
        latch.open();
        upstream.set_script(api(|exchange| exchange.pay()));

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

fn resolved(new_backend: fn() -> Backend) {
    each_deployment(new_backend, "hold", |deployment| {
        let first = deployment.first.start();
        lose_responses(deployment, &first);
        stop(first);

        // The verdict has no response, because a request without a key would not get it.
        let second = deployment.second.start();
        for id in expect_held(&second) {
            let verdict = json!({ "executed": true, "reason": "a test" });
            expect_transition(resolve(&second, &id, verdict), "unknown", "completed");
        }
        stop(second);

        for config in [&deployment.first, &deployment.second] {
            let proxy = config.start();
            for request in requests() {
                let response = proxy.send(&request);
                response.assert_problem(409, "response-not-stored", "executed");
            }
            stop(proxy);
        }
        assert_eq!(deployment.upstream.executions_total(), requests().len());
    });
}

/// Both binaries run at once. Each retry reaches the second while its request is running on the
/// first, and again afterwards.
fn rolling(new_backend: fn() -> Backend) {
    each_deployment(new_backend, "hold", |deployment| {
        let (upstream, latch) = (&deployment.upstream, Latch::new());
        let script_latch = latch.clone();
        upstream.set_script(api(move |exchange| {
            script_latch.wait();
            exchange.pay();
        }));
        let [first, second] = [deployment.first.start(), deployment.second.start()];

        for request in requests() {
            let mut client = request.begin(first.address());
            latch.wait_for_waiters(1);
            let retry = second.send(&request);
            retry.assert_problem(409, "in-progress", "in-progress");

            latch.release_one();
            client.response().assert_executed(201);
        }

        expect_responses(&second, "replayed", 1);
        assert_eq!(upstream.executions_total(), requests().len());
    });
}

/// Two instances of the first binary are replaced one at a time. A build from before statuses lists
/// no instances, and no other build lists it.
fn rolled_out(new_backend: fn() -> Backend) {
    each_deployment(new_backend, "hold", |deployment| {
        let mut instances = Vec::from([deployment.first.start(), deployment.first.start()]);
        expect_responses(&instances[0], "executed", 1);

        for _ in 0..2 {
            stop(instances.remove(0));
            instances.push(deployment.second.start());

            // After a reload, each has written its status.
            for proxy in &instances {
                proxy.reload(&proxy.config).unwrap();
            }
            let reports = Vec::from_iter(instances.iter().map(|one| admin_json(one, "/report")));
            if reports.iter().all(|report| report["instances"].is_array()) {
                wait_for_each_other(&Vec::from_iter(&instances));
            }

            for proxy in &instances {
                let report = admin_json(proxy, "/report").to_string();
                for kind in ["instances-differ", "other-routes", "status-unreadable"] {
                    assert!(!report.contains(kind), "{report}");
                }
                expect_responses(proxy, "replayed", 1);
            }
        }
        assert_eq!(deployment.upstream.executions_total(), requests().len());
    });
}

/// A rollback finds duplicates in the store, and the next upgrade still lists them.
fn duplicates_ignored(new_backend: fn() -> Backend) {
    each_deployment(new_backend, "hold", |deployment| {
        let shadow = "name = 'pay'\npath = '/shadow'\nmode = 'shadow'";
        let mut configs =
            [&deployment.first, &deployment.second].map(|one| one.clone().route(shadow));
        configs.sort_by_key(|config| config.binary == binary());
        let [old, new] = configs;

        let proxy = new.start();
        let request = Req::post("/shadow")
            .auth("a")
            .key("k")
            .body(r#"{"amount": 7}"#);
        for _ in 0..3 {
            send_and_count(&proxy, &request);
        }
        stop(proxy);

        let proxy = old.start();
        for query in ["", "state=unknown", "state=unreadable"] {
            assert_eq!(list_all(&proxy, query).len(), 0, "{query}");
        }
        expect_responses(&proxy, "executed", 1);
        stop(proxy);

        let proxy = new.start();
        assert_eq!(duplicates(&proxy, &["--search", "7"]).len(), 2);
        expect_responses(&proxy, "replayed", 1);
    });
}

/// Two new instances write statuses, beside an old one that may know none.
fn statuses_ignored(new_backend: fn() -> Backend) {
    each_deployment(new_backend, "hold", |deployment| {
        let [first, second] = [deployment.first.start(), deployment.second.start()];
        let (old, new) = if first.config.binary == binary() {
            (second, first)
        } else {
            (first, second)
        };
        let other = new.config.start();
        new.wait_until("both have a status", || entry_for(&new, &other).is_some());
        other.wait_until("both have a status", || entry_for(&other, &new).is_some());

        expect_responses(&old, "executed", 1);
        expect_responses(&new, "replayed", 1);
        assert_eq!(list_all(&old, "").len(), requests().len());
        assert_eq!(list_all(&old, "state=unreadable").len(), 0);
        assert_eq!(old.admin_get("/readyz").status, 200);
        new.expect_no_problem();

        // A rollback removes one status, and leaves the other one to expire.
        stop(new);
        drop(other);
        let restarted = old.config.start();
        expect_responses(&restarted, "replayed", 1);
        assert_eq!(list_all(&restarted, "").len(), requests().len());

        let embedded = old.config.clone().store(&Backend::Embedded.url());
        embedded.write();
        let migration = run_command(
            without_settings(&mut Command::new(&embedded.binary))
                .args(["migrate", "--from", &deployment.backend.url()])
                .current_dir(embedded.dir()),
        );
        let copied = format!("copied {} records", requests().len());
        assert!(expect_success(migration).starts_with(&copied));
        assert_eq!(deployment.upstream.executions_total(), requests().len());
    });
}

#[test]
fn record_of_an_ordinary_payment_differs_only_by_the_sender_hash() {
    const SENDER_HASH_BYTES: usize = 34;

    each_deployment(Backend::redis, "hold", |deployment| {
        let Backend::Redis(redis) = &deployment.backend else {
            unreachable!("the store is Redis");
        };

        for (config, caller) in [(&deployment.first, "a"), (&deployment.second, "b")] {
            let payment = Req::pay("8e03978e-40d5-43e8-bc93-6894a57f9324")
                .auth(&format!("sk_live_{caller}"))
                .header("Accept", "application/json")
                .header("Cookie", "sessionid=1")
                .header("User-Agent", "shop/1.0")
                .header("X-Forwarded-For", "192.0.2.1")
                .header("X-Request-Id", "1");

            let proxy = config.start();
            proxy.send(&payment).assert_executed(201);
            stop(proxy);
        }

        let keys = redis.record_keys();
        let size = |key: &String| -> usize {
            let reply = redis.command(&["STRLEN", key]);
            reply.trim_start_matches(':').trim().parse().unwrap()
        };
        let sizes = Vec::from_iter(keys.iter().map(size));
        assert_eq!(sizes.len(), 2);

        let growth = sizes[0].abs_diff(sizes[1]);
        assert!([0, SENDER_HASH_BYTES].contains(&growth), "{sizes:?}");
    });
}
