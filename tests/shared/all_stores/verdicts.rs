//! The type of a verdict's response, its correction, and releases beside a shared reference.

use serde_json::{Value, json};

use crate::support::{
    admin::{expect_problem, expect_transition, get, id_of, resolve},
    backend::{Backend, each_store},
    cancel::{cancel, expect_cancelled, payment, with_verified_callers},
    client::Req,
    keys::{apply_verdicts, expect_failure, expect_summary, keys, records},
    proxy::{CliOutput, Proxy},
    upstream::{Script, Upstream},
};

each_store! {
    response_without_a_type_is_replayed_with_one => missing_type;
    verdict_gets_another_response => replaced;
    only_a_verdict_of_an_operator_is_replaced => not_replaced;
    replacement_follows_the_rules_for_routes_and_references => replacement_rules;
    release_beside_a_refused_response_is_refused => release_and_response;
}

/// Executes, and answers with the key as its status, or else with 502.
fn start(backend: &Backend, references: &str) -> (Upstream, Proxy) {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        let key = exchange.request.header("idempotency-key");
        let status = key.and_then(|key| key.trim_matches('"').parse().ok());
        exchange.respond(status.unwrap_or(502), &[], b"{}");
    }));
    let proxy = backend
        .proxy(&upstream)
        .defaults(&format!("reference = {references}"))
        .route("name = 'keyless'\npath = '/keyless'\nkey.sources = ['request-hash']")
        .start();
    (upstream, proxy)
}

fn record(proxy: &Proxy, reference: &str) -> Value {
    records(proxy, &["--search", reference]).remove(0)
}

/// Runs `keys resolve --executed` for the record, with further space-separated `options`.
fn mark_executed(proxy: &Proxy, record: &Value, options: &str) -> CliOutput {
    let command = format!("resolve {} --executed --reason r {options}", id_of(record));
    keys(proxy, &Vec::from_iter(command.split_whitespace()))
}

fn replace(proxy: &Proxy, record: &Value, options: &str) -> CliOutput {
    let attempt = record["attempt"].as_str().unwrap();
    let options = format!("--replace --attempt {attempt} {options}");
    mark_executed(proxy, record, &options)
}

fn missing_type(backend: &Backend) {
    const JSON: Option<&str> = Some("application/json");
    const TEXT: Option<&str> = Some("text/plain; charset=utf-8");
    let (upstream, proxy) = start(backend, "['key']");

    let cases = [
        (402, "", "", TEXT),
        (402, r#"{"declined": true}"#, "", JSON),
        (402, "{declined", "", TEXT),
        (500, "7", "", TEXT),
        (201, "\n [1]\n", "", JSON),
        (200, "success", "", None),
        (402, "{}", "text/xml", Some("text/xml")),
    ];
    for (number, (status, body, given, expected)) in cases.into_iter().enumerate() {
        let key = format!("key-{number}");
        assert_eq!(proxy.send(&Req::pay(&key)).status, 502);
        let mut row = record(&proxy, &key);
        (row["verdict"], row["status"]) = ("executed".into(), status.into());
        (row["body"], row["content_type"]) = (body.into(), given.into());

        // The second run shows that the stored response has not gained the type.
        for summary in ["1 resolved", "0 resolved, 1 already applied"] {
            expect_summary(&apply_verdicts(&proxy, &[row.clone()], &[]), 0, summary);

            let replay = proxy.send(&Req::pay(&key));
            replay.assert_replayed(status);
            assert_eq!(replay.header("content-type"), expected, "{row}");
            assert_eq!(replay.text(), body);
        }
    }

    // The API's own response stays as it was.
    proxy.send(&Req::pay("402")).assert_executed(402);
    assert_eq!(proxy.send(&Req::pay("402")).header("content-type"), None);
    assert_eq!(upstream.executions_total(), cases.len() + 1);
}

fn replaced(backend: &Backend) {
    let (upstream, proxy) = start(backend, "['key']");
    let request = Req::pay("key");
    assert_eq!(proxy.send(&request).status, 502);
    let unknown = record(&proxy, "key");
    assert_eq!(mark_executed(&proxy, &unknown, "").code, 0);

    let mut row = unknown.clone();
    (row["verdict"], row["status"]) = ("executed".into(), 201.into());
    let output = apply_verdicts(&proxy, &[row], &[]);
    assert!(output.stdout.contains("--replace"), "{output:?}");
    expect_failure(
        &mark_executed(&proxy, &unknown, "--status 201"),
        1,
        "--replace",
    );
    expect_failure(
        &replace(&proxy, &unknown, "--status 201"),
        1,
        "each verdict changes it",
    );
    let response = proxy.send(&request);
    response.assert_problem(409, "response-not-stored", "executed");

    for (earlier, status) in [("no response", 201), ("201", 402)] {
        let current = record(&proxy, "key");
        let output = replace(
            &proxy,
            &current,
            &format!("--status {status} --body [{status}]"),
        );
        assert_eq!(output.code, 0, "{output:?}");
        assert!(output.stderr.contains("acted on it"), "{output:?}");

        let replay = proxy.send(&request);
        replay.assert_replayed(status);
        assert_eq!(replay.json(), json!([status]));
        proxy.wait_log("the audit line has both statuses", |event| {
            event["replaced"] == format!("completed, {earlier}")
                && event["after"] == format!("completed, {status}")
        });

        // A second operator has read the same verdict.
        assert_eq!(replace(&proxy, &current, "--status 200").code, 1);
    }

    assert_eq!(proxy.send(&request.clone().auth("b")).status, 502);
    assert_eq!(upstream.executions_total(), 2);
}

fn not_replaced(backend: &Backend) {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        if exchange.request.method == "GET" {
            return exchange.respond(200, &[], b"{}");
        }
        exchange.execute();
        let status = exchange.request.operation()[..3].parse().unwrap();
        exchange.respond(status, &[], b"original");
    }));
    let proxy = with_verified_callers(backend.proxy(&upstream))
        .defaults("reference = ['key']")
        .defaults("unknown = 'probe'")
        .defaults("probe = { path = '/found/{key}', verify = false }")
        .start();

    for key in ["201", "500", "502-unknown", "502-probed", "502-probed"] {
        proxy.send(&payment(key));
    }
    expect_cancelled(&proxy.send(&cancel(payment("201-cancelled"))));
    let probed = id_of(&record(&proxy, "502-probed"));
    assert_eq!(
        get(&proxy, &format!("/records/{probed}")).json()["resolved_by_probe"],
        true
    );

    let before = records(&proxy, &[]);
    assert_eq!(before.len(), 5);
    for record in &before {
        let output = replace(&proxy, record, "--status 200 --force");
        expect_failure(&output, 1, "no verdict of an operator");

        let now = get(&proxy, &format!("/records/{}", id_of(record))).json();
        assert_eq!(now["attempt"], record["attempt"]);
    }
    assert_eq!(upstream.executions_total(), 4);
}

fn replacement_rules(backend: &Backend) {
    let (_upstream, proxy) = start(backend, "['json:/order']");
    let order = |request: Req, order: &str| request.body(json!({ "order": order }).to_string());

    proxy.send(&order(Req::post("/keyless").auth("a"), "A-1"));
    assert_eq!(mark_executed(&proxy, &record(&proxy, "A-1"), "").code, 0);
    let output = replace(&proxy, &record(&proxy, "A-1"), "--status 201");
    expect_failure(&output, 1, "may be a new order");

    proxy.send(&order(Req::pay("key"), "A-2"));
    assert_eq!(mark_executed(&proxy, &record(&proxy, "A-2"), "").code, 0);
    let resolved = record(&proxy, "A-2");
    proxy.send(&order(Req::pay("201").auth("b"), "A-2"));
    expect_failure(
        &replace(&proxy, &resolved, "--status 201"),
        1,
        "another caller",
    );

    let (id, attempt) = (id_of(&resolved), &resolved["attempt"]);
    let request = |executed, status: Option<u16>| {
        json!({
            "executed": executed, "replace": true, "attempt": attempt, "status": status,
            "reason": "r",
        })
    };
    expect_problem(resolve(&proxy, &id, request(true, None)), 400, "requires");
    expect_problem(
        resolve(&proxy, &id, request(false, Some(201))),
        400,
        "not executed",
    );
    expect_transition(
        resolve(&proxy, &id, request(true, Some(201))),
        "completed",
        "completed",
    );
}

fn release_and_response(backend: &Backend) {
    let (upstream, proxy) = start(backend, "['key', 'json:/order']");
    let order = |caller: &str, order: &str| {
        let body = json!({ "order": order }).to_string();
        Req::pay(&format!("key-of-{caller}"))
            .auth(caller)
            .body(body)
    };
    let [alice, bob, carol] = [("alice", "A-1"), ("bob", " a-1"), ("carol", "C-1")];
    let [mut release, mut response, mut unrelated] = [alice, bob, carol].map(|(caller, id)| {
        assert_eq!(proxy.send(&order(caller, id)).status, 502);
        record(&proxy, &format!("key-of-{caller}"))
    });
    (release["verdict"], unrelated["verdict"]) = ("not-executed".into(), "not-executed".into());
    (response["verdict"], response["status"]) = ("executed".into(), 201.into());
    response["body"] = "Alice's receipt".into();

    let rows = [release, response, unrelated];
    for (flags, summary) in [
        (&["--dry-run"][..], "1 to resolve, 0 already applied"),
        (&[], "1 resolved, 0 already applied"),
        (&[], "0 resolved, 1 already applied"),
    ] {
        let output = apply_verdicts(&proxy, &rows, flags);
        expect_summary(&output, 1, &format!("{summary}, 0 skipped, 2 failed"));

        let first_row = output.stdout.lines().next().unwrap();
        assert!(
            first_row.contains("refused response on line 3"),
            "{output:?}"
        );
    }

    for (caller, id) in [alice, bob] {
        let retry = proxy.send(&order(caller, id));
        retry.assert_problem(409, "outcome-unknown", "unknown");
    }
    assert_eq!(upstream.executions_total(), 3);
    expect_summary(
        &apply_verdicts(&proxy, &rows, &["--force"]),
        0,
        "2 resolved",
    );
}
