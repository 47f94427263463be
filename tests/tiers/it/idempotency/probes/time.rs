//! `probe.timestamp`, `probe.total` and `{since}`. The unit tests of `probe::verdict` cover each
//! boundary.

use serde_json::json;

use crate::{
    idempotency::transfers::{BY_TIME, Transfers, transfer, unix_time},
    support::{
        client::Req,
        keys::records,
        probe::{by_method, lose_request},
        proxy::{Proxy, run_cli},
        upstream::Upstream,
    },
};

/// Starts an API that already has an equal transfer, made an hour ago.
fn start() -> (Transfers, Proxy) {
    let api = Transfers::start();
    api.state
        .lock()
        .unwrap()
        .rows
        .push(json!({ "id": 1, "amount": 10.5, "created_at": unix_time() - 3600 }));
    let proxy = Proxy::builder(&api.upstream)
        .defaults(BY_TIME)
        .defaults("probe.settle = '0s'\nprobe.verify = false")
        .start();
    (api, proxy)
}

#[test]
fn older_equal_operation_is_not_taken_for_this_one() {
    let (api, proxy) = start();

    api.lose_requests();
    proxy
        .send(&transfer("k"))
        .assert_problem(502, "outcome-unknown", "unknown");

    api.lose_responses();
    proxy
        .send(&transfer("k"))
        .assert_problem(502, "outcome-unknown", "unknown");
    assert_eq!(
        proxy.send(&transfer("k")).assert_replayed(200).json()["id"],
        2
    );
    assert_eq!(api.upstream.executions_total(), 1);
}

#[test]
fn since_refers_to_the_first_attempt_after_takeovers() {
    let (api, proxy) = start();

    api.lose_requests();
    proxy
        .send(&transfer("k"))
        .assert_problem(502, "outcome-unknown", "unknown");

    let first =
        humantime::parse_rfc3339(records(&proxy, &[])[0]["since"].as_str().unwrap()).unwrap();
    let since =
        humantime::format_rfc3339_seconds(first - std::time::Duration::from_secs(5)).to_string();
    let started = unix_time();
    proxy.wait_until("the second has changed", || unix_time() > started);
    for _ in 0..3 {
        proxy
            .send(&transfer("k"))
            .assert_problem(502, "outcome-unknown", "unknown");
    }

    let probes = api
        .upstream
        .requests()
        .into_iter()
        .filter(|request| request.method == "GET");
    let expected = format!("/transfers?since={}", since.replace(':', "%3A"));
    assert_eq!(
        probes.map(|request| request.target).collect::<Vec<_>>(),
        [&*expected; 3]
    );
}

#[test]
fn upstream_with_another_clock_holds_the_record() {
    let (api, proxy) = start();
    api.lose_responses();
    proxy
        .send(&transfer("k"))
        .assert_problem(502, "outcome-unknown", "unknown");
    api.state.lock().unwrap().skew = 600;
    proxy
        .send(&transfer("k"))
        .assert_problem(409, "outcome-unknown", "unknown");
    proxy.wait_log_text("s from this host's clock");
    assert_eq!(api.upstream.executions_total(), 1);
}

#[test]
fn action_is_confirmed_only_by_a_recent_change_of_its_object() {
    for (state, age, status, problem, result) in [
        ("cancelled", 0, 200, "", "replayed"),
        ("captured", 0, 409, "outcome-unknown", "unknown"),
        // These two are sent again, and are lost like the first attempt.
        ("captured", 3600, 502, "outcome-unknown", "unknown"),
        ("cancelled", 3600, 502, "outcome-unknown", "unknown"),
    ] {
        let upstream = Upstream::start(by_method(lose_request, move |exchange| {
            let date = httpdate::fmt_http_date(std::time::SystemTime::now());
            let body = json!({ "status": state, "updated_at": unix_time() - age }).to_string();
            exchange.respond(200, &[("Date", &date), ("ETag", "\"1\"")], body.as_bytes());
        }));
        let route = "name = 'cancel'\npath = '/payments/{id}/cancel'\nunknown = 'probe'\n\
            probe.path = '/payments/{id}'\nprobe.match = { '/status' = 'cancelled' }\n\
            probe.timestamp = '/updated_at'\nprobe.settle = '0s'\nprobe.verify = false";
        let (proxy, request) = (
            Proxy::builder(&upstream).route(route).start(),
            Req::post("/payments/7/cancel").auth("a").key("k"),
        );

        proxy
            .send(&request)
            .assert_problem(502, "outcome-unknown", "unknown");
        assert_eq!(
            proxy
                .send(&request)
                .assert_summary(status, problem, result)
                .has_header("ETag"),
            status == 200
        );
    }
}

#[test]
fn explain_takes_a_sample_time() {
    let (api, _proxy) = start();
    let builder = Proxy::builder(&api.upstream).defaults(BY_TIME);

    builder.write();
    let (file, earlier) = (builder.file(), (unix_time() - 7200).to_string());
    for (options, expected) in [
        (&[][..], "not executed"),
        (&["--time", &earlier], "executed: a retry would get 200"),
    ] {
        let request = [
            "POST",
            "/transfers",
            "-H",
            "X-API-Key: a",
            "-H",
            "Idempotency-Key: k",
            "-d",
            r#"{"amount": 10.5}"#,
        ];
        let output = run_cli(
            &[
                &["explain", "--probe", "-c", file.to_str().unwrap()],
                options,
                &request,
            ]
            .concat(),
        );
        assert!(
            output.code == 0
                && output.stdout.contains(expected)
                && output.stdout.contains("/created_at is"),
            "{output:?}"
        );
    }
}
