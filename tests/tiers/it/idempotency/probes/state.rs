//! A probe does not take a declined or pending payment for a success, nor for a missing one.

use serde_json::json;

use crate::{
    idempotency::{
        transfers::{BY_STAMP, Transfers, transfer},
        unreadable::{BODY_LIMIT, GZIP, gzip},
    },
    support::{
        cancel::{cancel, payment, with_verified_callers},
        client::Req,
        probe::{by_method, lose_request, lose_response, not_found, pay, wait_for_checks},
        proxy::{Proxy, ProxyBuilder, run_cli_in},
        repo::read_repo_file,
        report::route,
        upstream::{Exchange, Script, Upstream},
    },
};

const DECLINED: &[u8] = br#"{"error": "declined"}"#;
const REPORTED_FAILURE_IN_LOG: &str = "its response matched outcome.unknown_if";

const BY_STATUS: &str = "";
const BY_KEY: &str = "probe.match = { '/key' = '{key}' }";
const DROPPING_THE_HEADER: &str = "replay.drop_headers = ['X-Error']";
const BY_KEY_AND_STATE: &str = "probe.match = { '/key' = '{key}', '/status' = 'paid' }";

fn builder(api: &Upstream, probe: &str) -> ProxyBuilder {
    with_verified_callers(Proxy::builder(api))
        .defaults("outcome.unknown_if = ['json:/error', 'header:X-Error']")
        .defaults("unknown = 'probe'\nprobe.path = '/payments/{key}'")
        .defaults(BODY_LIMIT)
        .defaults(probe)
}

/// Finds the payment with the key `k`, which has `status`.
fn find(status: &str) -> impl Fn(&mut Exchange) + use<> {
    let row = json!({ "key": "k", "status": status }).to_string();

    move |exchange| match &*exchange.request.target {
        "/payments/k" => exchange.respond(200, &[], row.as_bytes()),
        _ => not_found(exchange),
    }
}

fn decline(exchange: &mut Exchange) {
    exchange.execute();
    exchange.respond(200, &[], DECLINED);
}

#[track_caller]
fn expect_held(proxy: &Proxy, request: &Req) {
    proxy
        .send(request)
        .assert_problem(409, "outcome-unknown", "unknown");
}

#[test]
fn reported_failure_is_not_replayed_as_a_success() {
    let plain = ("X-Other", "1");
    let failing = ("X-Error", "1");
    let too_large = vec![b' '; 2048];

    for (probe, status, header, body) in [
        (BY_STATUS, 200, plain, DECLINED.to_vec()),
        (BY_KEY, 402, plain, DECLINED.to_vec()),
        (BY_KEY, 200, failing, too_large.clone()),
        // These statuses are unknown without a condition too.
        (BY_KEY, 503, GZIP, gzip(DECLINED)),
        (BY_KEY, 503, failing, Vec::new()),
        (BY_KEY, 503, plain, too_large),
        (DROPPING_THE_HEADER, 503, failing, Vec::new()),
    ] {
        let post = move |exchange: &mut Exchange| {
            exchange.execute();
            exchange.respond(status, &[header], &body);
        };
        let api = Upstream::start(by_method(post, find("declined")));
        let proxy = builder(&api, probe).start();

        proxy.send(&payment("k")).assert_marked(status, "unknown");
        expect_held(&proxy, &payment("k"));
        expect_held(&proxy, &cancel(payment("k")));

        proxy.wait_log_text(REPORTED_FAILURE_IN_LOG);
        assert_eq!(api.executions("k"), 1);
    }
}

#[test]
fn reported_failure_outlasts_its_condition() {
    let api = Upstream::start(by_method(decline, find("declined")));
    let proxy = builder(&api, BY_KEY).start();
    proxy.send(&payment("k")).assert_marked(200, "unknown");

    let without_conditions = with_verified_callers(Proxy::builder(&api))
        .defaults("unknown = 'probe'\nprobe.path = '/payments/{key}'");
    proxy.reload(&without_conditions).unwrap();

    expect_held(&proxy, &payment("k"));
    assert_eq!(api.executions("k"), 1);
}

#[test]
fn error_page_of_a_gateway_is_no_reported_failure() {
    let post = |exchange: &mut Exchange| {
        exchange.execute();
        exchange.respond(502, &[], b"<html><body>Bad Gateway<hr></body></html>");
    };
    let api = Upstream::start(by_method(post, find("paid")));
    let proxy = builder(&api, BY_KEY).start();

    proxy.send(&payment("k")).assert_marked(502, "unknown");
    proxy.send(&payment("k")).assert_replayed(200);
    assert_eq!(api.executions("k"), 1);
}

#[test]
fn state_or_lookup_service_overrules_a_reported_failure() {
    let service = Upstream::start(Script::on_request(find("paid")));
    let by_service = format!("probe.upstream = '{}'", service.url());

    for probe in [BY_KEY_AND_STATE, &by_service] {
        let api = Upstream::start(by_method(decline, find("paid")));
        let proxy = builder(&api, BY_KEY).start();
        proxy.send(&payment("k")).assert_marked(200, "unknown");
        expect_held(&proxy, &payment("k"));

        proxy.reload(&builder(&api, probe)).unwrap();
        proxy.send(&payment("k")).assert_replayed(200);
        assert_eq!(api.executions("k"), 1);
    }
}

#[test]
fn reported_failure_that_saved_nothing_does_not_count_against_the_next_attempt() {
    let refuse = |exchange: &mut Exchange| exchange.respond(200, &[], DECLINED);
    let api = Upstream::start(by_method(refuse, not_found));
    let proxy = builder(&api, "probe.settle = '0s'\nprobe.verify = false").start();
    proxy.send(&payment("k")).assert_marked(200, "unknown");

    api.set_script(by_method(lose_response, not_found));
    proxy
        .send(&payment("k"))
        .assert_problem(502, "outcome-unknown", "unknown");

    api.set_script(by_method(pay, find("paid")));
    proxy.send(&payment("k")).assert_replayed(200);
    assert_eq!(api.executions("k"), 1);
}

#[test]
fn explain_names_the_limit_of_a_probe_without_a_state() {
    let api = Upstream::start(by_method(pay, find("paid")));

    for (probe, is_limited) in [(BY_KEY, true), (BY_KEY_AND_STATE, false)] {
        let config = builder(&api, probe);
        config.write();

        let headers = ["-H", "X-User: alice", "-H", "Idempotency-Key: k"];
        let command = [&["explain", "--probe", "POST", "/pay"], &headers[..]].concat();
        let text = run_cli_in(config.dir(), &command).stdout;

        assert!(text.contains("executed: a retry would get 200"), "{text}");
        assert_eq!(text.contains("has no state"), is_limited, "{text}");
    }
}

/// Returns a proxy whose probe could show absence in any list, and lets a retry execute at once.
fn start_with_total(api: &Transfers) -> Proxy {
    Proxy::builder(&api.upstream)
        .defaults(&BY_STAMP.replace("'{stamp}' }", "'{stamp}', '/status' = 'paid' }"))
        .defaults("probe.total = 'header:X-Total-Count'\nprobe.settle = '0s'")
        .start()
}

fn transfer_with_status(key: &str, status: &str) -> Req {
    transfer(key).body(json!({ "status": status }).to_string())
}

#[test]
fn element_in_another_state_is_inconclusive_even_with_a_total() {
    let api = Transfers::start();
    let proxy = start_with_total(&api);
    proxy
        .send(&transfer_with_status("first", "paid"))
        .assert_executed(201);
    wait_for_checks(&proxy, "executed", 1);

    let pending = transfer_with_status("k", "pending");
    api.lose_responses();
    proxy
        .send(&pending)
        .assert_problem(502, "outcome-unknown", "unknown");
    api.recover();

    expect_held(&proxy, &pending);
    proxy.wait_log_text("a result has another state");

    api.state.lock().unwrap().rows[1]["status"] = json!("paid");
    proxy.send(&pending).assert_replayed(200);
    assert_eq!(api.upstream.executions("k"), 1);
}

#[test]
fn check_finds_a_pending_payment() {
    let api = Transfers::start();
    let proxy = start_with_total(&api);
    proxy
        .send(&transfer_with_status("first", "pending"))
        .assert_executed(201);
    wait_for_checks(&proxy, "executed", 1);

    let report = route(&proxy, "_defaults").to_string();
    assert!(
        report.contains("none in the state of a success"),
        "{report}"
    );
    proxy.expect_no_problem();

    let lost = transfer_with_status("k", "pending");
    api.lose_requests();
    proxy
        .send(&lost)
        .assert_problem(502, "outcome-unknown", "unknown");
    api.recover();

    proxy.send(&lost).assert_executed(201);
    assert_eq!(api.upstream.executions("k"), 1);
}

#[test]
fn check_is_inconclusive_if_the_state_is_missing() {
    let api = Transfers::start();
    let proxy = start_with_total(&api);

    proxy.send(&transfer("k")).assert_executed(201);

    wait_for_checks(&proxy, "inconclusive", 1);
    proxy.wait_log_text("lacks a value in probe.match");
}

#[test]
fn check_accepts_the_409_of_a_lookup_service_only_if_the_control_passes() {
    for (status_of_control, verdict) in [(404, "executed"), (409, "inconclusive")] {
        let service = Upstream::start(Script::on_request(move |exchange| {
            match &*exchange.request.target {
                "/payments/first" | "/payments/k" => exchange.respond(409, &[], b""),
                _ => exchange.respond(status_of_control, &[], b""),
            }
        }));
        let api = Upstream::payments();
        let probe = format!("probe.upstream = '{}'\nprobe.settle = '0s'", service.url());
        let proxy = builder(&api, &probe).start();

        proxy.send(&payment("first")).assert_executed(201);
        wait_for_checks(&proxy, verdict, 1);

        api.set_script(Script::on_request(lose_request));
        proxy
            .send(&payment("k"))
            .assert_problem(502, "outcome-unknown", "unknown");
        expect_held(&proxy, &payment("k"));
        assert_eq!(api.requests().len(), 2);
    }
}

#[test]
fn printed_probe_by_key_replays_only_a_paid_payment() {
    const KEY: &str = "8e03978e-40d5-43dd-bc93-6894a57f9324";

    let list = |status: &'static str| {
        by_method(lose_response, move |exchange| {
            let is_found = exchange.request.target == format!("/payments?key={KEY}");
            let rows = Vec::from_iter(is_found.then(|| json!({ "key": KEY, "status": status })));
            exchange.respond(200, &[], json!({ "payments": rows }).to_string().as_bytes());
        })
    };
    let api = Upstream::start(list("declined"));
    let file = read_repo_file("docs/examples/probes.toml");
    let proxy = Proxy::with_printed_file(&api.url(), &file);

    proxy
        .send(&Req::pay(KEY))
        .assert_problem(502, "outcome-unknown", "unknown");
    expect_held(&proxy, &Req::pay(KEY));

    let renewed = Req::pay(KEY).without("Authorization").auth("renewed");
    assert_eq!(proxy.send(&renewed).problem_type(), "caller-changed");

    api.set_script(list("paid"));
    proxy.send(&Req::pay(KEY)).assert_replayed(200);
    assert_eq!(api.executions(KEY), 1);
}
