//! Exporting unknown records and applying verdicts with `keys resolve --from`.

use serde_json::{Value, json};

use crate::support::{
    admin::{expect_problem, post, resolve},
    client::{Req, parallel},
    keys::{apply_verdicts, expect_failure, expect_success, expect_summary, keys, records},
    proxy::{Proxy, run_cli},
    scripts::execute_and_disconnect,
    upstream::{Script, Upstream},
};

/// Leaves one unknown record per verdict, for the keys `k0`, `k1` and so on. Returns the completed
/// export.
fn start(verdicts: &[&str]) -> (Upstream, Proxy, Vec<Value>) {
    let upstream = Upstream::start(execute_and_disconnect());
    let proxy = Proxy::builder(&upstream)
        .defaults(r#"reference = ["key", "json:/order"]"#)
        .start();
    let mut rows = Vec::new();
    for (index, verdict) in verdicts.iter().enumerate() {
        let key = format!("k{index}");
        proxy
            .send(&Req::pay(&key))
            .assert_problem(502, "outcome-unknown", "unknown");
        rows.extend(records(&proxy, &["--state", "unknown", "--search", &key]));
        assert_eq!(
            std::mem::replace(&mut rows[index]["verdict"], json!(verdict)),
            ""
        );
    }
    (upstream, proxy, rows)
}

#[test]
fn file_is_previewed_applied_and_applied_again() {
    let (upstream, proxy, mut rows) = start(&["executed", "not-executed", ""]);
    rows[0]["status"] = json!(201);
    rows[0]["body"] = json!("paid");
    expect_summary(
        &apply_verdicts(&proxy, &rows, &["--dry-run"]),
        0,
        "2 to resolve, 0 already applied, 1 skipped, 0 failed",
    );
    let output = apply_verdicts(&proxy, &rows, &[]);
    expect_summary(
        &output,
        0,
        "2 resolved, 0 already applied, 1 skipped, 0 failed",
    );
    let second = format!(
        "[2/3] line 3  {}  resolved: not executed",
        rows[1]["id"].as_str().unwrap()
    );
    assert_eq!(output.stdout.lines().nth(1), Some(second.as_str()));
    proxy.wait_until("both changes are audited", || {
        proxy.log_count("in the ledger") == 2
    });

    upstream.set_script(Script::pay());
    for status in ["executed", "replayed"] {
        expect_summary(
            &apply_verdicts(&proxy, &rows, &[]),
            0,
            "0 resolved, 2 already applied, 1 skipped, 0 failed",
        );
        assert_eq!(
            proxy.send(&Req::pay("k0")).assert_replayed(201).text(),
            "paid"
        );
        proxy.send(&Req::pay("k1")).assert_marked(201, status);
        proxy
            .send(&Req::pay("k2"))
            .assert_problem(409, "outcome-unknown", "unknown");
    }
    assert_eq!(upstream.executions_total(), 4);
}

#[test]
fn verdict_is_not_applied_to_a_later_attempt() {
    let (upstream, proxy, rows) = start(&["not-executed"]);

    expect_summary(&apply_verdicts(&proxy, &rows, &[]), 0, "1 resolved");
    proxy
        .send(&Req::pay("k0"))
        .assert_problem(502, "outcome-unknown", "unknown");
    expect_summary(
        &apply_verdicts(&proxy, &rows, &[]),
        1,
        "0 resolved, 0 already applied, 0 skipped, 1 failed",
    );

    let (id, attempt) = (
        rows[0]["id"].as_str().unwrap(),
        rows[0]["attempt"].as_str().unwrap(),
    );
    expect_failure(
        &keys(
            &proxy,
            &[
                "resolve",
                id,
                "--not-executed",
                "--attempt",
                attempt,
                "--reason",
                "r",
            ],
        ),
        1,
        "409",
    );

    assert_eq!(
        resolve(
            &proxy,
            id,
            json!({ "executed": false, "attempt": "", "reason": "r" })
        )
        .status,
        400
    );
    proxy
        .send(&Req::pay("k0"))
        .assert_problem(409, "outcome-unknown", "unknown");
    assert_eq!(upstream.executions("k0"), 2);
}

#[test]
fn contradictions_fail_without_stopping_other_rows() {
    let (_upstream, proxy, mut rows) = start(&["executed", "not-executed", "executed", ""]);

    expect_summary(&apply_verdicts(&proxy, &rows, &[]), 0, "3 resolved");
    for (row, verdict) in rows
        .iter_mut()
        .zip(["not-executed", "executed", "executed", "executed"])
    {
        row["verdict"] = json!(verdict);
    }

    rows[2]["status"] = json!(201);
    expect_summary(
        &apply_verdicts(&proxy, &rows, &[]),
        1,
        "1 resolved, 0 already applied, 0 skipped, 3 failed",
    );

    proxy
        .send(&Req::pay("k0"))
        .assert_problem(409, "response-not-stored", "executed");
}

#[test]
fn corrected_response_is_not_already_applied() {
    let (upstream, proxy, mut rows) = start(&["executed"]);
    let body = |id: u32| json!({ "id": id, "padding": "x".repeat(500_000) }).to_string();
    rows[0]["status"] = json!(201);
    rows[0]["body"] = json!(body(77));
    rows[0]["content_type"] = json!("application/json");
    expect_summary(&apply_verdicts(&proxy, &rows, &[]), 0, "1 resolved");

    for flags in [&[][..], &["--dry-run"]] {
        for (name, value) in [
            ("body", json!(body(78))),
            ("body", json!(body(780))),
            ("content_type", json!("application/yaml")),
            ("content_type", json!("")),
            ("status", json!(200)),
        ] {
            let mut corrected = rows.clone();
            corrected[0][name] = value;

            let output = apply_verdicts(&proxy, &corrected, flags);

            assert_eq!(output.code, 1, "{name}: {output:?}");
            let failure = "failed: the record was resolved with a different response";
            assert!(output.stdout.contains(failure), "{name}: {output:?}");
        }

        let unchanged = expect_success(apply_verdicts(&proxy, &rows, flags));
        assert!(unchanged.contains(" 1 already applied"), "{unchanged}");
    }

    let replay = proxy.send(&Req::pay("k0"));
    assert_eq!(replay.assert_replayed(201).text(), body(77));
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn read_token_cannot_test_a_guess_of_a_body() {
    let (_upstream, proxy, mut rows) = start(&["executed", "not-executed"]);
    let with_read_token = proxy.config.clone().set("admin", "read_token = 'reader'");
    proxy.reload(&with_read_token).unwrap();
    rows[0]["status"] = json!(201);
    rows[0]["body"] = json!("1234");
    expect_summary(&apply_verdicts(&proxy, &rows, &[]), 0, "2 resolved");

    let file = proxy.config.dir().join("verdicts.json");
    let [right, wrong] = ["1234", "4321"].map(|guess| {
        rows[0]["body"] = json!(guess);
        std::fs::write(&file, json!(rows).to_string()).unwrap();

        let (path, address) = (file.to_str().unwrap(), proxy.admin_address());
        let command = ["keys", "resolve", "--from", path, "--dry-run", "--reason=r"];
        run_cli(&[&command[..], &["--admin", &address, "--token=reader"]].concat())
    });

    let summary = "0 to resolve, 1 already applied, 0 skipped, 1 failed";
    expect_summary(&right, 1, summary);
    assert!(right.stdout.contains("only the admin token"), "{right:?}");
    assert_eq!(right.stdout, wrong.stdout);
}

#[test]
fn comparison_changes_nothing_and_reveals_no_response_of_the_api() {
    let (upstream, proxy, _) = start(&["executed"]);
    upstream.set_script(Script::pay());
    let paid = proxy.send(&Req::pay("paid")).assert_executed(201).text();
    let compare = |key: &str, mut verdict: Value| {
        let record = records(&proxy, &["--search", key]).remove(0);
        (verdict["attempt"], verdict["reason"]) = (record["attempt"].clone(), json!("r"));
        let response = post(&proxy, record["id"].as_str().unwrap(), "compare", &verdict);
        response.json()["already_applied"].as_bool().unwrap()
    };

    for body in [json!(paid), json!("a wrong guess")] {
        let verdict = json!({ "executed": true, "status": 201, "body": body });
        assert!(compare("paid", verdict));
    }
    assert!(!compare("paid", json!({ "executed": false })));
    for executed in [true, false] {
        assert!(!compare("k0", json!({ "executed": executed })));
    }

    let verdict = json!({ "executed": false, "reason": "r" });
    let without_attempt = post(&proxy, &"0".repeat(64), "compare", &verdict);
    expect_problem(without_attempt, 400, "`attempt`");

    proxy
        .send(&Req::pay("k0"))
        .assert_problem(409, "outcome-unknown", "unknown");
    proxy.send(&Req::pay("paid")).assert_replayed(201);
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn verdict_that_is_already_applied_is_audited() {
    let (_upstream, proxy, rows) = start(&["executed", "not-executed"]);
    expect_summary(&apply_verdicts(&proxy, &rows, &[]), 0, "2 resolved");

    let again = apply_verdicts(&proxy, &rows, &[]);

    expect_summary(&again, 0, "0 resolved, 2 already applied");
    for (row, executed) in rows.iter().zip([true, false]) {
        let line = proxy.wait_log("the audit line", |event| {
            event["message"] == "verdict already applied" && event["record_id"] == row["id"]
        });
        let fields = ["audit", "executed", "reason"].map(|name| &line[name]);
        assert_eq!(json!(fields), json!([true, executed, "in the ledger"]));
    }
}

#[test]
fn concurrent_runs_resolve_each_record_once() {
    let (_upstream, proxy, rows) = start(&["executed", "not-executed"].repeat(3));
    let outputs = parallel(3, |_| expect_success(apply_verdicts(&proxy, &rows, &[])));
    assert_eq!(
        outputs.concat().matches("resolved: ").count(),
        6,
        "{outputs:?}"
    );
}

#[test]
fn malformed_file_changes_nothing_and_a_rejected_token_names_the_line() {
    let (_upstream, mut proxy, rows) = start(&["not-executed", "perhaps"]);

    expect_failure(&apply_verdicts(&proxy, &rows, &[]), 2, "line 3: `verdict`");
    assert_eq!(records(&proxy, &["--state", "unknown"]).len(), 2);

    proxy.config = proxy
        .config
        .clone()
        .set("admin", "token = \"another-token-of-the-tests\"");
    proxy.config.write();
    proxy.kill_9();
    proxy.restart();
    expect_failure(
        &apply_verdicts(&proxy, &rows[..1], &[]),
        69,
        "stopped at line 2",
    );
}

#[test]
fn references_are_inert_in_spreadsheets_and_terminals() {
    let (_upstream, proxy, _) = start(&[]);
    let values = [
        "=1+1",
        "+1",
        "-1",
        "@x",
        " =1",
        "\t=1",
        "a;=1",
        "a;\"=1",
        "a\",=1",
        "a\r\n=1",
        "\x1b[2J\u{9b}\u{202e}",
    ];

    let mut shown = String::new();
    for (index, value) in values.iter().enumerate() {
        let request = Req::pay(&format!("k{index}")).header("X-Request-Id", "=A()");
        let problem = proxy
            .send(&request.body(json!({ "order": value }).to_string()))
            .json();
        shown += &expect_success(keys(
            &proxy,
            &["show", problem["record_id"].as_str().unwrap()],
        ));
    }

    let [text, json, table] = ["text", "json", "csv"]
        .map(|format| expect_success(keys(&proxy, &["list", "--format", format])));
    for output in [&shown, &text, &json, &table] {
        assert!(output.contains("\u{fffd}[2J\u{fffd}\u{fffd}"), "{output:?}");
    }
    assert_eq!(
        [text.lines().count(), table.lines().count()],
        [values.len() + 1; 2]
    );

    for delimiter in *b",;" {
        let reader = csv::ReaderBuilder::new()
            .delimiter(delimiter)
            .flexible(true)
            .from_reader(table.as_bytes());
        for row in reader.into_records().map(Result::unwrap) {
            assert!(
                row.iter()
                    .all(|cell| !cell.trim().starts_with(['=', '+', '-', '@'])),
                "{row:?}"
            );
        }
    }
}

#[test]
fn path_is_kept_until_the_record_is_completed() {
    let upstream = Upstream::start(execute_and_disconnect());
    let eight: Vec<_> = (0..8).map(|index| format!("query:q{index}")).collect();
    let proxy = Proxy::builder(&upstream)
        .route("name = 'off'\npath = '/reset/{secret}'\nkeep_path = false")
        .route(&format!(
            "name = 'full'\npath = '/full'\nreference = {eight:?}"
        ))
        .start();
    let show = |id: &str| {
        expect_success(keys(&proxy, &["show", id, "--format", "json"]))
            .parse::<Value>()
            .unwrap()
    };
    let lose = |target: &str| {
        let problem = proxy.send(&Req::post(target).auth("a").key(target)).json();
        show(problem["record_id"].as_str().unwrap())
    };
    let record = lose("/orders/7/capture?secret=1");
    assert_eq!(
        (&record["path"], record.get("references")),
        (&json!("/orders/7/capture"), None)
    );
    assert_eq!(lose("/reset/abc").get("path"), None);
    let full = lose("/full?q0=a&q1=a&q2=a&q3=a&q4=a&q5=a&q6=a&q7=a");
    assert_eq!(
        (
            full.get("path"),
            full["references"].as_object().unwrap().len()
        ),
        (None, 8)
    );
    for format in ["text", "csv"] {
        let listed = expect_success(keys(
            &proxy,
            &["list", "--search", "orders/7", "--format", format],
        ));
        assert!(
            listed.lines().count() == 2 && listed.contains("/orders/7/capture"),
            "{listed}"
        );
    }

    let id = record["id"].as_str().unwrap();
    expect_success(keys(
        &proxy,
        &["resolve", id, "--executed", "--reason", "r"],
    ));
    upstream.set_script(Script::pay());
    proxy
        .send(&Req::post("/orders/8/capture").auth("a").key("k"))
        .assert_executed(201);
    assert_eq!(records(&proxy, &["--state", "completed"]).len(), 2);
    assert_eq!(records(&proxy, &["--search", "orders"]), [] as [Value; 0]);
}

#[test]
fn response_is_not_attached_if_another_caller_has_the_reference() {
    let (upstream, proxy, _) = start(&[]);
    let order = |caller: &str, key: &str, id: &str| {
        Req::pay(key)
            .auth(caller)
            .body(json!({ "order": id }).to_string())
    };
    let requests = [
        order("victim", "k0", "A-1"),
        order("stranger", "k1", "a-1 "),
        order("stranger", "k2", "B-2"),
        order("victim", "k3", "C-3"),
        order("victim", "k4", "C-3"),
    ];
    let mut rows = Vec::new();
    for (index, request) in requests.iter().enumerate() {
        proxy
            .send(request)
            .assert_problem(502, "outcome-unknown", "unknown");
        rows.extend(records(&proxy, &["--search", &format!("k{index}")]));
        (rows[index]["verdict"], rows[index]["status"]) = (json!("executed"), json!(201));
    }
    // The other caller's record need not be unknown, or in the file.
    upstream.set_script(Script::pay());
    proxy
        .send(&order("victim", "k5", "B-2"))
        .assert_executed(201);

    expect_summary(
        &apply_verdicts(&proxy, &rows, &["--dry-run"]),
        1,
        "2 to resolve, 0 already applied, 0 skipped, 3 failed",
    );
    expect_summary(
        &apply_verdicts(&proxy, &rows, &[]),
        1,
        "2 resolved, 0 already applied, 0 skipped, 3 failed",
    );
    let [victim, stranger] = [0, 1].map(|index| rows[index]["id"].as_str().unwrap());
    let attach = |id, flags: &[&str]| {
        keys(
            &proxy,
            &[&["resolve", id, "--executed", "--reason", "r"], flags].concat(),
        )
    };
    expect_failure(
        &attach(stranger, &["--status", "201"]),
        1,
        "another caller has the same reference",
    );
    for request in &requests[..3] {
        proxy
            .send(request)
            .assert_problem(409, "outcome-unknown", "unknown");
    }

    expect_success(attach(victim, &["--status", "201", "--force"]));
    expect_success(attach(stranger, &[]));
    expect_summary(
        &apply_verdicts(&proxy, &rows[2..], &["--force"]),
        0,
        "1 resolved, 2 already applied",
    );
    proxy.send(&requests[0]).assert_replayed(201);
    proxy
        .send(&requests[1])
        .assert_problem(409, "response-not-stored", "executed");
}

#[test]
fn padding_that_is_shown_differently_does_not_hide_a_shared_reference() {
    let (upstream, proxy, _) = start(&[]);
    let order = |key: &str, id: &str| Req::pay(key).body(json!({ "order": id }).to_string());
    let shortened = format!("E-1{}", " ".repeat(300));
    let ids = [
        ("A-1", "\tA-1"),
        ("B-1", "B-1\r\n"),
        ("C-1", " \u{2028} C-1"),
        ("D-1", "D-\u{200B}1"),
        ("E-1", &shortened),
    ];

    for (id, padded) in ids {
        proxy
            .send(&order(&format!("stranger-{id}"), padded).auth("stranger"))
            .assert_problem(502, "outcome-unknown", "unknown");
    }
    upstream.set_script(Script::pay());
    for (id, _) in ids {
        proxy
            .send(&order(&format!("victim-{id}"), id).auth("victim"))
            .assert_executed(201);
    }

    let mut rows = records(&proxy, &["--state", "unknown"]);
    for row in &mut rows {
        (row["verdict"], row["status"]) = (json!("executed"), json!(201));
    }
    expect_summary(
        &apply_verdicts(&proxy, &rows, &[]),
        1,
        "0 resolved, 0 already applied, 0 skipped, 5 failed",
    );
    assert_eq!(records(&proxy, &["--state", "unknown"]).len(), 5);
    assert_eq!(upstream.executions_total(), 10);
}
