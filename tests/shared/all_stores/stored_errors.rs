//! Listing stored errors, and resolving them one by one or with a verdict file.

use serde_json::{Value, json};

use crate::support::{
    admin::{expect_problem, expect_transition, get, id_of, resolve},
    backend::{Backend, each_store},
    cancel::{cancel, expect_cancelled, payment, with_verified_callers},
    keys::{apply_verdicts, expect_failure, expect_success, expect_summary, keys, records},
    proxy::Proxy,
    upstream::{Script, Upstream},
};

each_store! {
    list_is_filtered_by_status_and_time => list_filters;
    verdict_file_applied_twice_executes_once => file_applied_twice;
    verdict_is_not_applied_to_the_error_of_a_retry => error_of_a_retry;
    verdict_needs_the_attempt_and_the_state => attempt_and_state;
    executed_needs_a_response_to_replace_a_4xx => declined_payment;
    success_cancellation_and_resolved_record_are_refused => refused_records;
}

/// Answers with the status that the key starts with. It executes first if the key ends with `paid`.
fn status_from_key() -> Script {
    Script::on_request(|exchange| {
        let key = exchange.request.operation();
        if key.ends_with("paid") {
            exchange.execute();
        }
        exchange.respond(key[..3].parse().unwrap(), &[], b"original");
    })
}

/// Sends one request for each key, in order.
fn start(backend: &Backend, keys: &[&str]) -> (Upstream, Proxy) {
    let upstream = Upstream::start(status_from_key());
    let proxy = with_verified_callers(backend.proxy(&upstream))
        .defaults("reference = ['key']")
        .start();

    for key in keys {
        assert_eq!(proxy.send(&payment(key)).status.to_string(), key[..3]);
    }
    (upstream, proxy)
}

fn export(proxy: &Proxy, key: &str, verdict: &str) -> Value {
    let mut row = records(proxy, &["--search", key]).remove(0);
    row["verdict"] = json!(verdict);
    row
}

fn list_filters(backend: &Backend) {
    let (_upstream, proxy) = start(backend, &["201-a", "402-a", "500-a", "502-a"]);
    let listed = |options: &str| {
        let rows = records(&proxy, &options.split(' ').collect::<Vec<_>>());
        let mut keys: Vec<_> = rows
            .iter()
            .map(|row| row["references"]["key"].as_str().unwrap())
            .collect();
        keys.sort_unstable();
        keys.join(" ")
    };

    assert_eq!(listed("--status 5xx"), "500-a 502-a");
    assert_eq!(listed("--status 5xx --state completed"), "500-a");
    assert_eq!(
        listed("--status 201,400-404 --newer-than 1h"),
        "201-a 402-a"
    );
    assert_eq!(listed("--older-than 1h"), "");
    assert_eq!(listed("--older-than 2000-01-01T00:00:00+02:00"), "");
    assert_eq!(
        listed("--older-than 9999-01-01T00:00:00Z --status 402"),
        "402-a"
    );

    let between = get(&proxy, "/overview").json()["now"].take();
    proxy.wait_until("the clock advances", || {
        get(&proxy, "/overview").json()["now"] != between
    });
    proxy.send(&payment("500-b")).assert_executed(500);
    let newer = format!("--newer-than {}", between.as_str().unwrap());
    assert_eq!(listed(&newer), "500-b");

    let has_verdict = |status| {
        records(&proxy, &["--status", status])[0]
            .get("verdict")
            .is_some()
    };
    assert_eq!(["201", "402", "500"].map(has_verdict), [false, true, true]);

    for (query, cause) in [
        ("status=5", "such as 4xx"),
        ("status=", "such as 4xx"),
        ("newer_than=yesterday", "such as 30m"),
        ("older_than=2h&newer_than=1h", "No record can be both"),
    ] {
        expect_problem(get(&proxy, &format!("/records?{query}")), 400, cause);
    }
}

fn file_applied_twice(backend: &Backend) {
    let keys = ["500-lost", "500-a-paid", "500-b-paid", "500-unchecked"];
    let (upstream, proxy) = start(backend, &keys);
    let mut rows = [
        export(&proxy, "500-lost", "not-executed"),
        export(&proxy, "500-a-paid", "executed"),
        export(&proxy, "500-b-paid", "executed"),
        export(&proxy, "500-unchecked", ""),
    ];
    (rows[2]["status"], rows[2]["body"]) = (json!(201), json!("paid"));
    upstream.set_script(Script::pay());

    expect_summary(
        &apply_verdicts(&proxy, &rows, &["--dry-run"]),
        0,
        "3 to resolve",
    );
    proxy.send(&payment("500-lost")).assert_replayed(500);
    expect_summary(&apply_verdicts(&proxy, &rows, &[]), 0, "3 resolved");

    // The file is applied again before and after the retry that executes.
    for retry in ["executed", "replayed"] {
        let summary = "0 resolved, 3 already applied, 1 skipped, 0 failed";
        expect_summary(&apply_verdicts(&proxy, &rows, &[]), 0, summary);

        let [lost, bare, replaced, unchecked] = keys.map(|key| proxy.send(&payment(key)));
        lost.assert_marked(201, retry);
        bare.assert_problem(409, "response-not-stored", "executed");
        assert_eq!(replaced.assert_replayed(201).text(), "paid");
        unchecked.assert_replayed(500);
    }
    assert_eq!(keys.map(|key| upstream.executions(key)), [1, 1, 1, 0]);
}

fn error_of_a_retry(backend: &Backend) {
    let (upstream, proxy) = start(backend, &["500-a"]);
    let mut rows = [export(&proxy, "500-a", "not-executed")];
    expect_summary(&apply_verdicts(&proxy, &rows, &[]), 0, "1 resolved");

    upstream.set_script(Script::on_request(|exchange| {
        exchange.execute();
        exchange.respond(500, &[], b"original");
    }));
    proxy.send(&payment("500-a")).assert_executed(500);

    for verdict in ["not-executed", "executed"] {
        rows[0]["verdict"] = json!(verdict);
        let output = apply_verdicts(&proxy, &rows, &[]);
        expect_summary(
            &output,
            1,
            "0 resolved, 0 already applied, 0 skipped, 1 failed",
        );
        assert!(
            output
                .stdout
                .contains("a later attempt has stored an error")
        );
    }
    let attempt = &rows[0]["attempt"];
    let stale =
        json!({ "executed": false, "attempt": attempt, "state": "completed", "reason": "r" });
    expect_problem(
        resolve(&proxy, &id_of(&rows[0]), stale),
        409,
        "attempted again",
    );

    proxy.send(&payment("500-a")).assert_replayed(500);
    assert_eq!(upstream.executions_total(), 1);
}

fn attempt_and_state(backend: &Backend) {
    let (upstream, proxy) = start(backend, &["500-a", "502-a"]);
    let mut rows = ["500-a", "502-a"].map(|key| export(&proxy, key, "not-executed"));
    let free = |row: &Value, options: &str| {
        let options = options.replace("ATTEMPT", row["attempt"].as_str().unwrap());
        let command = format!("resolve {} --not-executed --reason r {options}", id_of(row));
        keys(&proxy, &command.split_whitespace().collect::<Vec<_>>())
    };
    let both = "--stored-error --attempt ATTEMPT";

    expect_failure(&free(&rows[0], ""), 1, "--stored-error");
    expect_failure(&free(&rows[0], "--attempt ATTEMPT"), 1, "--stored-error");
    expect_failure(&free(&rows[1], both), 1, "its outcome is unknown");

    (rows[0]["state"], rows[1]["state"]) = (Value::Null, json!("completed"));
    let summary = "0 resolved, 0 already applied, 0 skipped, 2 failed";
    expect_summary(&apply_verdicts(&proxy, &rows, &[]), 1, summary);

    upstream.set_script(Script::pay());
    proxy.send(&payment("500-a")).assert_replayed(500);
    assert!(expect_success(free(&rows[0], both)).ends_with("completed -> free\n"));
    proxy.send(&payment("500-a")).assert_executed(201);
    assert_eq!(proxy.send(&payment("502-a")).status, 409);
    assert_eq!(upstream.executions_total(), 1);
}

fn declined_payment(backend: &Backend) {
    let (upstream, proxy) = start(backend, &["402-paid"]);
    let rows = [export(&proxy, "402-paid", "executed")];
    let (id, attempt) = (id_of(&rows[0]), &rows[0]["attempt"]);
    let mut verdict =
        json!({ "executed": true, "attempt": attempt, "state": "completed", "reason": "r" });

    let summary = "0 resolved, 0 already applied, 0 skipped, 1 failed";
    expect_summary(&apply_verdicts(&proxy, &rows, &[]), 1, summary);
    expect_problem(resolve(&proxy, &id, verdict.clone()), 409, "`status`");
    proxy.send(&payment("402-paid")).assert_replayed(402);

    verdict["status"] = json!(201);
    expect_transition(resolve(&proxy, &id, verdict), "completed", "completed");
    proxy.send(&payment("402-paid")).assert_replayed(201);
    assert_eq!(upstream.executions_total(), 1);
}

fn refused_records(backend: &Backend) {
    let (upstream, proxy) = start(backend, &["201-paid", "502-paid"]);
    expect_cancelled(&proxy.send(&cancel(payment("201-cancelled"))));
    let unknown = id_of(&export(&proxy, "502-paid", ""));
    let as_error = json!({ "executed": true, "status": 500, "reason": "r" });
    expect_transition(resolve(&proxy, &unknown, as_error), "unknown", "completed");

    for (key, status) in [("201-paid", 201), ("201-cancelled", 410), ("502-paid", 500)] {
        let row = export(&proxy, key, "");
        let attempt = &row["attempt"];
        let verdict =
            json!({ "executed": false, "attempt": attempt, "state": "completed", "reason": "r" });

        let refusal = "already known, so the record cannot be resolved. If you release it, the \
                       next retry executes again";
        expect_problem(resolve(&proxy, &id_of(&row), verdict), 409, refusal);
        assert_eq!(proxy.send(&payment(key)).status, status);
    }
    assert_eq!(upstream.executions_total(), 2);
}
