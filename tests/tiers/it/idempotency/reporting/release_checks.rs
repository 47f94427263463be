//! The report notices a response that releases its key after the API has committed.

use std::sync::Mutex;

use serde_json::{Value, json};

use crate::{
    idempotency::transfers::{BY_STAMP, BY_TIME, Transfers, transfer},
    support::{
        client::Req,
        metrics::Scrape,
        probe::{by_method, probe_count, wait_for_checks},
        proxy::{Proxy, ProxyBuilder},
        report::{failing_kinds, route},
        upstream::{Script, Upstream},
    },
};

const FOUND: &str = "oncegate_released_but_executed_total";

fn builder(upstream: &Upstream, lines: &str) -> ProxyBuilder {
    Proxy::builder(upstream)
        .defaults(BY_STAMP)
        .defaults("probe.settle = '0s'")
        .defaults(lines)
}

/// Makes the API respond with `status` after each commit.
fn set_status(api: &Transfers, status: u16) {
    api.state.lock().unwrap().status = Some(status);
}

fn wait_until_found(proxy: &Proxy, count: u32) {
    proxy.wait_until(FOUND, || {
        Scrape::fetch(proxy).sum(FOUND) == f64::from(count)
    });
}

/// Starts an API that commits each transfer, and then responds with the JSON-RPC error -32602.
fn api_that_fails_after_its_commit() -> Upstream {
    let rows = Mutex::new(Vec::<Value>::new());

    Upstream::start(Script::on_request(move |exchange| {
        let mut rows = rows.lock().unwrap();

        if exchange.request.method == "GET" {
            exchange.respond(200, &[], json!(*rows).to_string().as_bytes());
        } else {
            exchange.execute();
            rows.push(serde_json::from_slice(&exchange.request.body.bytes).unwrap());
            exchange.respond(200, &[], br#"{"error": {"code": -32602}}"#);
        }
    }))
}

#[test]
fn condition_is_a_problem_until_it_is_moved() {
    let api = api_that_fails_after_its_commit();
    let released = builder(&api, "outcome.release_if = ['json:/error/code=-32602']");
    let proxy = released.start();

    for _ in 0..3 {
        proxy.send(&transfer("k")).assert_released(200);
    }
    wait_until_found(&proxy, 1);
    proxy.wait_log_text("probe found an operation whose response released its key");
    assert_eq!(api.executions("k"), 3);
    // One check, and its control.
    assert_eq!(probe_count(&api), 2);

    proxy.reload(&released.defaults("lease = '40s'")).unwrap();
    let report = route(&proxy, "_defaults");
    let findings = &report["findings"];
    assert_eq!(failing_kinds(&report), ["released-but-executed"]);
    assert!(
        findings.to_string().contains("json:/error/code=-32602"),
        "{findings}"
    );

    let corrected = builder(&api, "outcome.unknown_if = ['json:/error/code=-32602']");
    proxy.reload(&corrected).unwrap();
    assert!(failing_kinds(&route(&proxy, "_defaults")).is_empty());
}

#[test]
fn pending_operation_is_found_by_a_probe_that_tests_the_state() {
    let api = Transfers::start();
    let proxy = Proxy::builder(&api.upstream)
        .defaults(&BY_STAMP.replace("'{stamp}' }", "'{stamp}', '/status' = 'paid' }"))
        .start();
    set_status(&api, 429);

    let pending = transfer("k").body(r#"{"status": "pending"}"#);
    proxy.send(&pending).assert_released(429);

    wait_until_found(&proxy, 1);
    assert_eq!(
        failing_kinds(&route(&proxy, "_defaults")),
        ["released-but-executed"]
    );
    assert_eq!(api.upstream.executions("k"), 1);
}

#[test]
fn each_status_is_checked_and_no_other_check_is_displaced() {
    let api = Transfers::start();
    let proxy = builder(&api.upstream, "").start();

    for (status, count) in [(409, 1), (429, 2)] {
        set_status(&api, status);
        proxy.send(&transfer("k")).assert_released(status);
        wait_until_found(&proxy, count);
    }

    let report = route(&proxy, "_defaults");
    let findings = &report["findings"];
    assert!(findings[0].to_string().contains("status 409"), "{findings}");
    assert!(findings[1].to_string().contains("status 429"), "{findings}");
    assert_eq!(
        Scrape::fetch(&proxy).sum("oncegate_probe_checks_total"),
        0.0
    );

    set_status(&api, 201);
    proxy.send(&transfer("k")).assert_executed(201);
    wait_for_checks(&proxy, "executed", 1);
    assert_eq!(api.upstream.executions("k"), 3);
}

#[test]
fn flood_of_refused_requests_costs_one_probe_and_is_no_miss() {
    let api = Transfers::start();
    let proxy = builder(&api.upstream, "").start();
    set_status(&api, 401);
    api.hide_rows(true);

    for number in 0..20 {
        let request = transfer(&format!("stranger-{number}"));
        proxy.send(&request).assert_released(401);
    }
    api.upstream.wait_requests(21);

    set_status(&api, 201);
    api.hide_rows(false);
    proxy.send(&transfer("k")).assert_executed(201);
    wait_for_checks(&proxy, "executed", 1);

    assert_eq!(
        route(&proxy, "_defaults")["lost_response"]["kind"],
        "automatic"
    );
    proxy.expect_no_problem();
    assert_eq!(
        Scrape::fetch(&proxy).sum("oncegate_probe_checks_total"),
        1.0
    );
    // The other two are the check of the success, and its control.
    assert_eq!(probe_count(&api.upstream), 3);
    assert_eq!(api.upstream.executions("k"), 1);
}

#[test]
fn login_page_proves_nothing_and_fails_no_control() {
    let upstream = Upstream::start(by_method(
        |exchange| exchange.respond(401, &[], b""),
        |exchange| {
            exchange.respond(200, &[("Connection", "close")], b"<h1>Log in</h1>");
            exchange.read_to_end();
        },
    ));
    let proxy = Proxy::builder(&upstream)
        .defaults("stamp = 'json:/reference'\nunknown = 'probe'\nprobe.path = '/t/{stamp}'")
        .start();

    proxy.send(&transfer("k")).assert_released(401);
    upstream.wait_requests(3);
    // The proxy closes the connection when it has read the control's response.
    upstream.wait_closed(upstream.last_request().connection);

    assert!(failing_kinds(&route(&proxy, "_defaults")).is_empty());
    let scrape = Scrape::fetch(&proxy);
    assert_eq!(scrape.sum(FOUND), 0.0);
    assert_eq!(scrape.sum("oncegate_probe_control_failures_total"), 0.0);
    assert_eq!(upstream.executions_total(), 0);
}

#[test]
fn only_a_stamped_first_attempt_is_checked() {
    let api = Transfers::start();
    let proxy = builder(&api.upstream, "")
        .route("name = 'unverified'\npath = '/unverified'\nprobe.verify = false")
        .route(&format!("name = 'by-time'\npath = '/by-time'\n{BY_TIME}"))
        .start();
    set_status(&api, 409);

    let unstamped = transfer("unstamped").body(r#"{"reference": "own"}"#);
    let post = |path: &str| Req::post(path).auth("a").key(path).body(r#"{"amount": 1}"#);
    for request in [unstamped, post("/unverified"), post("/by-time")] {
        proxy.send(&request).assert_released(409);
    }

    // This check would not be due if the unstamped request had started one.
    proxy.send(&transfer("k")).assert_released(409);
    wait_until_found(&proxy, 1);
    assert_eq!(probe_count(&api.upstream), 2);
    assert_eq!(api.upstream.executions_total(), 4);
}
