//! `Idempotency-Cancel`: what a cancellation stores, and what later requests and operators see.

use crate::support::{
    admin::{get, id_of, single_record},
    backend::{Backend, each_durable_store, each_store},
    cancel::{cancel, expect_cancelled, payment, with_verified_callers},
    encryption::{KEY, with_keys},
    keys::{expect_success, keys, purge},
    probe::{by_method, lose_request, not_found, with_probe},
    upstream::Upstream,
};

each_store! {
    cancelled_key_never_executes => absent_record;
    unknown_outcome_is_cancelled_once_a_probe_shows_absence => probe_shows_absence;
    only_a_purge_of_410_deletes_cancellations => purge_by_status;
}

each_durable_store! {
    encrypted_cancellation_survives_a_crash => restart;
}

fn absent_record(backend: &Backend) {
    let upstream = Upstream::payments();
    let proxy = with_verified_callers(backend.proxy(&upstream)).start();

    let first = proxy.send(&cancel(payment("k1")));
    expect_cancelled(&first);

    for request in [payment("k1"), cancel(payment("k1")), payment("k1")] {
        let later = proxy.send(&request);
        expect_cancelled(&later);
        assert_eq!(later.text(), first.text());
    }

    let other_body = payment("k1").body("{}");
    for request in [other_body.clone(), cancel(other_body)] {
        proxy
            .send(&request)
            .assert_problem(422, "key-reused", "mismatch");
    }
    assert_eq!(upstream.connections(), 0);

    let id = id_of(&single_record(&proxy, ""));
    assert_eq!(first.json()["record_id"], id.as_str());

    let record = get(&proxy, &format!("/records/{id}")).json();
    assert_eq!(record["state"], "completed");
    assert_eq!(record["cancelled"], true);

    let table = expect_success(keys(&proxy, &["list"]));
    assert!(table.contains("cancelled or resolved"), "{table}");

    // A release that does not know the mark replays this response.
    assert_eq!(record["response"]["stored"], true);
    assert_eq!(record["response"]["status"], 410);
}

fn probe_shows_absence(backend: &Backend) {
    let upstream = Upstream::start(by_method(lose_request, not_found));
    let builder = with_verified_callers(backend.proxy(&upstream));
    let proxy = with_probe(builder, "0s").start();
    proxy
        .send(&payment("k1"))
        .assert_problem(502, "outcome-unknown", "unknown");

    expect_cancelled(&proxy.send(&cancel(payment("k1"))));
    expect_cancelled(&proxy.send(&payment("k1")));

    let requests = upstream.requests();
    let posts = requests.iter().filter(|request| request.method == "POST");
    assert_eq!(posts.count(), 1);
}

fn purge_by_status(backend: &Backend) {
    let upstream = Upstream::payments();
    let proxy = with_verified_callers(backend.proxy(&upstream)).start();
    expect_cancelled(&proxy.send(&cancel(payment("k1"))));

    for filter in ["--route _defaults", "--status 4xx", "--status 404,410"] {
        purge(&proxy, &format!("{filter} --all-ages --reason test"));
        expect_cancelled(&proxy.send(&payment("k1")));
    }

    for action in ["--dry-run", "--reason test"] {
        let output = purge(&proxy, &format!("--status 410 --all-ages {action}"));
        assert!(output.contains("includes cancellations"), "{output}");
    }
    proxy.send(&payment("k1")).assert_executed(201);
    assert_eq!(upstream.executions_total(), 1);
}

fn restart(backend: &Backend) {
    let upstream = Upstream::payments();
    let builder = with_verified_callers(backend.proxy(&upstream));
    let mut proxy = with_keys(builder, &format!("[{KEY:?}]")).start();
    expect_cancelled(&proxy.send(&cancel(payment("k1"))));

    proxy.kill_9();
    proxy.restart();

    expect_cancelled(&proxy.send(&payment("k1")));
    assert_eq!(upstream.executions_total(), 0);
}
