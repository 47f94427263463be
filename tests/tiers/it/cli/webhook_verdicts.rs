//! The verdict "executed" on a webhook's record needs the status that its sender waits for.

use serde_json::{Value, json};

use crate::support::{
    admin::{expect_problem, get, id_of, resolve},
    client::Req,
    keys::{apply_verdicts, expect_failure, expect_success, expect_summary, keys, records},
    proxy::Proxy,
    scripts::execute_and_disconnect,
    upstream::Upstream,
};

const ROUTE: &str = "name = 'hook'\npath = '/hook'\nscope = []\noutcome = 'webhook'";

fn event() -> Req {
    Req::post("/hook").key("evt_1")
}

/// Starts a proxy, and leaves the outcome of [`event`] unknown. Also returns the exported record.
fn start() -> (Upstream, Proxy, Value) {
    let upstream = Upstream::start(execute_and_disconnect());
    let proxy = Proxy::builder(&upstream).route(ROUTE).start();
    proxy
        .send(&event())
        .assert_problem(502, "outcome-unknown", "unknown");

    let record = records(&proxy, &["--route", "hook"]).remove(0);
    (upstream, proxy, record)
}

fn executed_without_status() -> Value {
    json!({ "executed": true, "reason": "handled" })
}

#[test]
fn verdict_is_refused_until_it_has_a_status() {
    let (upstream, proxy, record) = start();
    let id = id_of(&record);
    let command = ["resolve", &id, "--executed", "--reason", "handled"];

    let refusal = resolve(&proxy, &id, executed_without_status());
    expect_problem(refusal, 422, "status 200");
    expect_failure(&keys(&proxy, &command), 1, "body if the sender expects one");

    let unchanged = get(&proxy, &format!("/records/{id}")).json();
    assert_eq!(unchanged["state"], "unknown");
    assert_eq!(unchanged["attempt"], record["attempt"]);

    let answer = ["--status", "200", "--body", "success"];
    expect_success(keys(&proxy, &[&command[..], &answer].concat()));
    assert_eq!(proxy.send(&event()).assert_replayed(200).text(), "success");
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn only_the_webhook_fails_in_a_file_and_in_its_dry_run() {
    let (upstream, proxy, webhook) = start();
    proxy.send(&Req::pay("k"));
    let payment = records(&proxy, &["--route", "_defaults"]).remove(0);
    let mut rows = [webhook, payment];
    for row in &mut rows {
        row["verdict"] = json!("executed");
    }

    for (flags, label) in [(&["--dry-run"][..], "to resolve"), (&[], "resolved")] {
        let output = apply_verdicts(&proxy, &rows, flags);

        let summary = format!("1 {label}, 0 already applied, 0 skipped, 1 failed");
        expect_summary(&output, 1, &summary);
        let first_row = output.stdout.lines().next().unwrap();
        assert!(first_row.contains("set `status` to 200"), "{output:?}");
    }
    proxy
        .send(&event())
        .assert_problem(409, "outcome-unknown", "unknown");
    proxy
        .send(&Req::pay("k"))
        .assert_problem(409, "response-not-stored", "executed");

    rows[0]["status"] = json!(200);
    let output = apply_verdicts(&proxy, &rows, &[]);
    expect_summary(&output, 0, "1 resolved, 1 already applied");
    proxy.send(&event()).assert_replayed(200);
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn event_that_was_not_executed_needs_no_status() {
    let (upstream, proxy, mut record) = start();
    record["verdict"] = json!("not-executed");

    expect_summary(&apply_verdicts(&proxy, &[record], &[]), 0, "1 resolved");

    proxy.send(&event());
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn record_of_a_renamed_route_needs_no_status() {
    let (_upstream, proxy, record) = start();
    let renamed = proxy.config.toml().replace("'hook'", "'renamed'");
    expect_success(proxy.reload_command(&renamed, &["--accept-config-change"]));

    let response = resolve(&proxy, &id_of(&record), executed_without_status());

    assert_eq!(response.status, 200, "{response:?}");
}
