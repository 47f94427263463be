//! `unknown = "probe"`: races between a probe, other instances and a late upstream response.

use std::time::Duration;

use crate::support::{
    backend::{Backend, each_store},
    client::{Req, in_background, parallel},
    probe::{by_method, lose_request, not_found, pay, probe_count, with_probe},
    proxy::{ADMIN_TOKEN, log_field},
    settings::short_lease,
    sync::Latch,
    upstream::Upstream,
};

each_store! {
    two_probing_instances_execute_once => two_probing_instances;
    late_response_overrides_pending_404_probe => pending_404_probe;
    late_response_overrides_pending_200_probe => pending_200_probe;
    late_response_differing_from_probe_is_logged => differing_response;
    late_rejection_contradicting_probe_is_logged => contradicting_rejection;
    settle_time_restarts_if_record_changes_during_probe => record_changes_during_probe;
    probe_result_is_ignored_while_request_is_in_flight => request_in_flight;
}

fn two_probing_instances(backend: &Backend) {
    let latch = Latch::new();
    let script_latch = latch.clone();
    let upstream = Upstream::start(by_method(lose_request, not_found));
    let start_proxy = || with_probe(backend.proxy(&upstream), "0s").start();
    let proxies = [start_proxy(), start_proxy()];
    proxies[0]
        .send(&Req::pay("k1"))
        .assert_problem(502, "outcome-unknown", "unknown");
    upstream.set_script(by_method(pay, move |exchange| {
        script_latch.wait();
        not_found(exchange);
    }));
    let addresses = proxies.each_ref().map(|proxy| proxy.address().clone());
    let retries =
        in_background(move || parallel(2, |index| Req::pay("k1").send(&addresses[index])));
    // Both instances are probing before either can take over.
    latch.wait_for_waiters(2);
    latch.open();
    let responses = retries.join().unwrap();
    assert_eq!(
        responses
            .iter()
            .filter(|response| response.idempotency_status() == "executed")
            .count(),
        1,
        "{responses:?}"
    );
    assert_eq!(upstream.executions("k1"), 1);
    for proxy in &proxies {
        proxy
            .send_until_not(&Req::pay("k1"), "in-progress")
            .assert_replayed(201);
    }
}

/// Pauses the owner until its lease expires and a second instance probes. The owner then stores the
/// real response before the probe completes.
fn late_response_during_probe(backend: &Backend, probe_status: u16) {
    let (post, get) = (Latch::new(), Latch::new());
    let (script_post, script_get) = (post.clone(), get.clone());
    let upstream = Upstream::start(by_method(
        move |exchange| {
            exchange.execute();
            script_post.wait();
            exchange.respond(201, &[], b"real response");
        },
        move |exchange| {
            script_get.wait();
            exchange.respond(probe_status, &[], b"probe response");
        },
    ));
    let start_proxy = || with_probe(short_lease(backend.proxy(&upstream)), "0s").start();
    let (owner, other) = (start_proxy(), start_proxy());
    let request = Req::pay("k1");
    let mut first = request.begin(owner.address());
    upstream.wait_executions(1);
    owner.sigstop();
    let address = other.address().clone();
    let retries = in_background(move || {
        loop {
            let response = Req::pay("k1").send(&address);
            if response.problem_type() != "in-progress" {
                return response;
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    });
    get.wait_for_waiters(1);
    post.open();
    owner.sigcont();
    first.response().assert_executed(201);
    get.open();
    let retry = retries.join().unwrap();
    retry.assert_replayed(201);
    assert_eq!(retry.text(), "real response");
    assert_eq!(upstream.executions("k1"), 1);
}

fn pending_404_probe(backend: &Backend) {
    late_response_during_probe(backend, 404);
}

fn pending_200_probe(backend: &Backend) {
    late_response_during_probe(backend, 200);
}

/// Pauses the owner until a second instance has resolved the record by probe. The owner then
/// receives `status` and must log `message`.
fn late_response_after_probe(backend: &Backend, status: u16, message: &str) {
    let post = Latch::new();
    let script_post = post.clone();
    let upstream = Upstream::start(by_method(
        move |exchange| {
            exchange.execute();
            script_post.wait();
            exchange.respond(status, &[], b"real response");
        },
        |exchange| exchange.respond(200, &[], b"probe response"),
    ));
    let start_proxy = || with_probe(short_lease(backend.proxy(&upstream)), "0s").start();
    let (owner, other) = (start_proxy(), start_proxy());
    let request = Req::pay("k1");
    let mut first = request.begin(owner.address());
    upstream.wait_executions(1);
    owner.sigstop();
    other
        .send_until_not(&request, "in-progress")
        .assert_replayed(200);
    let records = Req::get("/records?state=completed")
        .auth(ADMIN_TOKEN)
        .send(other.admin())
        .json();
    let record_id = records["records"][0]["id"].as_str().unwrap().to_owned();
    let record = Req::get(&format!("/records/{record_id}"))
        .auth(ADMIN_TOKEN)
        .send(other.admin())
        .json();
    assert_eq!(
        (
            &record["resolved_by_probe"],
            &record["resolved_by_operator"]
        ),
        (&true.into(), &false.into()),
        "{record}"
    );
    post.open();
    owner.sigcont();
    first.response().assert_marked(status, "unrecorded");
    let event = owner.wait_log(message, |event| event.to_string().contains(message));
    assert_eq!(
        (&event["level"], log_field(&event, "audit")),
        (&"ERROR".into(), Some(&true.into())),
        "{event}"
    );
    assert_eq!(
        log_field(&event, "record_id"),
        Some(&record_id.into()),
        "{event}"
    );
    // The probe's response has already been replayed, so it must not change.
    let retry = owner.send(&request);
    retry.assert_replayed(200);
    assert_eq!(
        (retry.text().as_str(), upstream.executions("k1")),
        ("probe response", 1)
    );
}

fn differing_response(backend: &Backend) {
    late_response_after_probe(
        backend,
        201,
        "a probe resolved this operation with a response that differs",
    );
}

fn contradicting_rejection(backend: &Backend) {
    late_response_after_probe(
        backend,
        429,
        "a probe resolved this operation as executed, but it was not",
    );
}

fn record_changes_during_probe(backend: &Backend) {
    let (post, get) = (Latch::new(), Latch::new());
    let (script_post, script_get) = (post.clone(), get.clone());
    let upstream = Upstream::start(by_method(
        move |exchange| {
            exchange.execute();
            script_post.wait();
            exchange.close();
        },
        move |exchange| {
            script_get.wait();
            not_found(exchange);
        },
    ));
    // Both the lease and `settle` are two seconds.
    let start_proxy = || with_probe(short_lease(backend.proxy(&upstream)), "2s").start();
    let (owner, other) = (start_proxy(), start_proxy());
    let mut first = Req::pay("k1").begin(owner.address());
    upstream.wait_executions(1);
    owner.sigstop();
    // Wait out the lease and `settle`, so that the paused owner appears to have crashed.
    std::thread::sleep(Duration::from_millis(4100));
    let address = other.address().clone();
    let retries = in_background(move || Req::pay("k1").send(&address));
    get.wait_for_waiters(1);
    post.open();
    owner.sigcont();
    first
        .response()
        .assert_problem(502, "outcome-unknown", "unknown");
    get.open();
    // The owner has only just recorded the unknown outcome, so the earlier probe does not apply to
    // it.
    retries
        .join()
        .unwrap()
        .assert_problem(409, "outcome-unknown", "unknown");
    assert_eq!(upstream.executions("k1"), 1);
}

fn request_in_flight(backend: &Backend) {
    let latch = Latch::new();
    let script_latch = latch.clone();
    let upstream = Upstream::start(by_method(
        move |exchange| {
            script_latch.wait();
            exchange.pay();
        },
        not_found,
    ));
    let proxy = with_probe(short_lease(backend.proxy(&upstream)), "0s").start();
    let mut client = Req::pay("k1").begin(proxy.address());
    upstream.wait_requests(1);
    backend.pause();
    // The renewal interval and three store timeouts add up to more than the lease.
    proxy.wait_until("the lease has expired", || {
        proxy.log_count("failed to renew a lease") >= 3
    });
    backend.resume();
    proxy.wait_until("a probe is sent", || {
        proxy.send(&Req::pay("k1"));
        probe_count(&upstream) > 0
    });
    proxy
        .send(&Req::pay("k1"))
        .assert_problem(409, "outcome-unknown", "unknown");
    latch.open();
    client.response().assert_executed(201);
    proxy.send(&Req::pay("k1")).assert_replayed(201);
    assert_eq!(upstream.executions("k1"), 1);
}
