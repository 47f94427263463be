//! The negative control: "executed" counts only if the probe does not say the same about random
//! values.

use crate::{
    idempotency::transfers::{BY_TIME, Transfers, transfer},
    support::{
        client::Req,
        metrics::Scrape,
        probe::{
            by_method, lose_request, lose_response, not_found, pay, probe_count, wait_for_checks,
        },
        proxy::{Proxy, run_cli},
        upstream::{Exchange, Upstream},
    },
};

const BY_KEY: &str = "unknown = 'probe'\nprobe.path = '/payments/{key}'";

fn failed_controls(proxy: &Proxy) -> String {
    Scrape::fetch(proxy)
        .get("oncegate_probe_control_failures_total{route=\"_defaults\"}")
        .to_string()
}

#[test]
fn probe_that_finds_anything_reports_no_success() {
    let catch_all: fn(&mut Exchange) =
        |exchange| exchange.respond(200, &[], b"<html>Welcome</html>");
    let null: fn(&mut Exchange) = |exchange| exchange.respond(200, &[], b"null");
    let echo: fn(&mut Exchange) = |exchange| {
        let body = format!(
            r#"{{"key": "{}"}}"#,
            exchange.request.target.rsplit('/').next().unwrap()
        );
        exchange.respond(200, &[], body.as_bytes());
    };
    for (lookup, lines) in [
        (catch_all, ""),
        (null, ""),
        (echo, "probe.match = { '/key' = '{key}' }"),
    ] {
        let upstream = Upstream::start(by_method(lose_request, lookup));
        let proxy = Proxy::builder(&upstream)
            .defaults(BY_KEY)
            .defaults(lines)
            .defaults("probe.settle = '0s'")
            .start();
        proxy
            .send(&Req::pay("k1"))
            .assert_problem(502, "outcome-unknown", "unknown");
        proxy
            .send(&Req::pay("k1"))
            .assert_problem(409, "outcome-unknown", "unknown");
        assert_eq!(
            (&*failed_controls(&proxy), upstream.executions_total()),
            ("1", 0)
        );
        proxy.wait_log_text("the control also says");

        upstream.set_script(by_method(pay, lookup));
        proxy.send(&Req::pay("k2")).assert_executed(201);
        wait_for_checks(&proxy, "inconclusive", 1);
        assert_eq!(failed_controls(&proxy), "2");

        // That check has not earned the probe any trust.
        upstream.set_script(by_method(pay, not_found));
        proxy
            .send(&Req::pay("k1"))
            .assert_problem(409, "outcome-unknown", "unknown");
        assert_eq!(upstream.executions("k1"), 0);
    }
}

#[test]
fn empty_result_is_no_success_although_the_control_passes() {
    for body in ["null", "[]\n"] {
        let upstream = Upstream::start(by_method(lose_request, move |exchange| {
            exchange.respond(
                if exchange.request.target == "/payments/k1" {
                    200
                } else {
                    404
                },
                &[],
                body.as_bytes(),
            );
        }));
        let proxy = Proxy::builder(&upstream).defaults(BY_KEY).start();

        proxy
            .send(&Req::pay("k1"))
            .assert_problem(502, "outcome-unknown", "unknown");
        proxy
            .send(&Req::pay("k1"))
            .assert_problem(409, "outcome-unknown", "unknown");
        assert_eq!(
            (probe_count(&upstream), upstream.executions_total()),
            (2, 0),
            "{body}"
        );
    }
}

#[test]
fn control_must_get_the_status_of_a_lookup() {
    for (status, is_confirmed) in [
        (404, true),
        (410, true),
        (204, true),
        (400, false),
        (302, false),
        (500, false),
    ] {
        let upstream = Upstream::start(by_method(lose_response, move |exchange| {
            exchange.respond(
                if exchange.request.target == "/payments/k1" {
                    200
                } else {
                    status
                },
                &[],
                b"{}",
            );
        }));
        let proxy = Proxy::builder(&upstream)
            .defaults(BY_KEY)
            .defaults("probe.not_executed = [410]")
            .start();

        proxy
            .send(&Req::pay("k1"))
            .assert_problem(502, "outcome-unknown", "unknown");
        assert_eq!(
            proxy.send(&Req::pay("k1")).status,
            if is_confirmed { 200 } else { 409 },
            "{status}"
        );
        assert_eq!(
            (
                probe_count(&upstream),
                upstream.executions_total(),
                &*failed_controls(&proxy)
            ),
            (2, 1, "0")
        );
    }
}

#[test]
fn control_replaces_only_what_identifies_the_operation() {
    let upstream = Upstream::start(by_method(lose_response, |exchange| {
        exchange.respond(
            if exchange.request.target.starts_with("/7/7/") {
                200
            } else {
                404
            },
            &[],
            b"{}",
        );
    }));
    let lines = "unknown = 'probe'\nstamp = 'json:/reference'\nkey.sources = ['json:/order']\n\
                 probe.path = '/{key}/{json:/order}/{stamp}/{record_id}/{json:/amount}'";
    let proxy = Proxy::builder(&upstream).defaults(lines).start();
    let request = Req::post("/pay")
        .auth("a")
        .body(r#"{"order": 7, "amount": 5}"#);

    proxy
        .send(&request)
        .assert_problem(502, "outcome-unknown", "unknown");
    proxy.send(&request).assert_replayed(200);

    let requests = upstream.requests();
    let [probe, control] = [1, 2].map(|index| {
        requests[index]
            .target
            .split('/')
            .skip(1)
            .collect::<Vec<_>>()
    });
    assert!(
        (0..4).all(|index| probe[index] != control[index]),
        "{control:?}"
    );
    assert!(
        control[0].parse::<i32>().unwrap() >= 100_000_000 && control[0] == control[1],
        "{control:?}"
    );
    assert_eq!(
        uuid::Uuid::try_parse(control[2]).unwrap().get_version_num(),
        4
    );
    assert_eq!(
        (hex::decode(control[3]).unwrap().len() * 2, control[4]),
        (probe[3].len(), "5")
    );
    assert_eq!(
        (
            requests[2].header("Authorization"),
            upstream.executions_total()
        ),
        (Some("Bearer a"), 1)
    );
}

#[test]
fn control_keeps_the_quotes_that_the_probe_needed() {
    let upstream = Upstream::start(by_method(lose_response, |exchange| {
        let target = &exchange.request.target;
        exchange.respond(
            if target.starts_with("/payments/%22") && target.ends_with("%22") {
                200
            } else {
                404
            },
            &[],
            b"{}",
        );
    }));
    let proxy = Proxy::builder(&upstream).defaults(BY_KEY).start();

    proxy
        .send(&Req::pay("k1"))
        .assert_problem(502, "outcome-unknown", "unknown");
    proxy
        .send(&Req::pay("k1"))
        .assert_problem(409, "outcome-unknown", "unknown");
    assert_eq!(failed_controls(&proxy), "1");
}

#[test]
fn probe_by_time_has_no_control() {
    let api = Transfers::start();
    let proxy = Proxy::builder(&api.upstream).defaults(BY_TIME).start();
    api.lose_responses();
    proxy
        .send(&transfer("k"))
        .assert_problem(502, "outcome-unknown", "unknown");
    proxy.send(&transfer("k")).assert_replayed(200);
    assert_eq!(
        (probe_count(&api.upstream), api.upstream.executions_total()),
        (1, 1)
    );
}

#[test]
fn explain_runs_the_control() {
    let upstream = Upstream::start(by_method(pay, |exchange| {
        exchange.respond(200, &[], b"null")
    }));
    let builder = Proxy::builder(&upstream).defaults(BY_KEY);

    builder.write();
    let (file, request) = (
        builder.file(),
        [
            "POST",
            "/pay",
            "-H",
            "X-API-Key: a",
            "-H",
            "Idempotency-Key: k1",
        ],
    );

    let output = run_cli(
        &[
            &["explain", "--probe", "-c", file.to_str().unwrap()][..],
            &request,
        ]
        .concat(),
    );
    assert!(
        output.code == 1 && output.stderr.contains("the control also says \"executed\""),
        "{output:?}"
    );
}
