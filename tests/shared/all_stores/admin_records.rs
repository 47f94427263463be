//! Tests the admin API's `/records` endpoints: listing, showing, resolving and releasing records.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::support::{
    admin::{
        expect_problem, expect_transition, get, id_of, list_all, post, release, resolve,
        single_record,
    },
    backend::{Backend, each_durable_store, each_store},
    client::{Req, parallel},
    proxy::{ADMIN_TOKEN, log_field, run_cli},
    scripts::{execute_and_disconnect, execute_and_wait},
    sync::Latch,
    upstream::{Script, Upstream},
};

each_store! {
    response_supplied_by_operator_is_replayed => resolved_with_response;
    record_resolved_without_response_is_not_reexecuted => resolved_without_response;
    record_resolved_as_not_executed_can_be_retried => not_executed;
    completed_record_can_be_released_but_not_resolved => completed;
    active_claim_needs_force_and_late_response_is_logged => active_claim;
    renewal_does_not_restore_a_force_released_claim => force_released;
    only_one_concurrent_resolution_succeeds => concurrent_resolutions;
    invalid_requests_are_rejected => invalid_requests;
    records_are_paginated_and_filtered => pages;
}

each_durable_store! {
    claim_of_killed_instance_is_listed_as_unknown_without_a_retry => killed;
}

fn resolved_with_response(backend: &Backend) {
    let upstream = Upstream::start(execute_and_disconnect());
    let proxy = backend
        .proxy(&upstream)
        .route("name = \"pay\"\npath = \"/pay\"")
        .start();
    let request = Req::pay("the-very-secret-key").auth("the-very-secret-token");
    assert!(list_all(&proxy, "state=unknown").is_empty());
    proxy
        .send(&request)
        .assert_problem(502, "outcome-unknown", "unknown");

    let listed = single_record(&proxy, "state=unknown");
    assert_eq!(
        (
            &listed["state"],
            &listed["unknown_reason"],
            &listed["route"]
        ),
        (&json!("unknown"), &json!("response_lost"), &json!("pay"))
    );
    let id = id_of(&listed);
    assert_eq!(id.len(), 64);
    let shown = get(&proxy, &format!("/records/{id}"));
    let record = shown.json();
    for name in [
        "id",
        "state",
        "route",
        "since",
        "unknown_reason",
        "changed_at",
        "expires_at",
    ] {
        // Timestamps are recomputed for each request and may differ by a few milliseconds.
        if !name.ends_with("_at") {
            assert_eq!(record[name], listed[name], "{name}");
        }
        assert!(
            record[name].as_str().is_some_and(|text| !text.is_empty()),
            "{name} in {record}"
        );
    }
    let since = record["since"].as_str().unwrap();
    assert!(
        since.starts_with("20") && since.ends_with('Z') && since.len() == 24,
        "{since}"
    );
    assert_eq!(
        (&record["response"], &record["lease_expires_at"]),
        (&Value::Null, &Value::Null)
    );
    assert_eq!(record["retention_seconds"], json!(86_400.0));
    for text in [shown.text(), listed.to_string()] {
        assert!(
            !text.contains("secret") && !text.contains("token") && !text.contains("fingerprint"),
            "{text}"
        );
    }

    let payload = json!({ "executed": true, "status": 201, "body": "{\"id\":\"pay_1\"}",
                        "content_type": "application/json",
                        "reason": "found in the ledger" });
    expect_transition(
        resolve(&proxy, &id, payload.clone()),
        "unknown",
        "completed",
    );
    for _ in 0..2 {
        let replay = proxy.send(&request);
        replay.assert_replayed(201);
        assert_eq!(
            (replay.text().as_str(), replay.header("content-type")),
            ("{\"id\":\"pay_1\"}", Some("application/json"))
        );
        assert!(replay.is_replay());
    }
    assert_eq!(upstream.executions("the-very-secret-key"), 1);
    expect_problem(resolve(&proxy, &id, payload), 409, "known");
    assert!(list_all(&proxy, "state=unknown").is_empty());
    let record = get(&proxy, &format!("/records/{id}")).json();
    assert_eq!(record["state"], json!("completed"));
    assert_eq!(
        record["response"],
        json!({ "stored": true, "status": 201, "bytes": 14 })
    );
    // The resolved record keeps its fingerprint.
    proxy
        .send(&request.body("other"))
        .assert_problem(422, "key-reused", "mismatch");
}

fn resolved_without_response(backend: &Backend) {
    let upstream = Upstream::start(execute_and_disconnect());
    let proxy = backend.proxy(&upstream).start();
    let request = Req::pay("k1");

    proxy
        .send(&request)
        .assert_problem(502, "outcome-unknown", "unknown");

    let id = id_of(&single_record(&proxy, "state=unknown"));
    expect_transition(
        resolve(
            &proxy,
            &id,
            json!({ "executed": true, "reason": "confirmed by the bank" }),
        ),
        "unknown",
        "completed",
    );
    proxy
        .send(&request)
        .assert_problem(409, "response-not-stored", "executed");
    let response = get(&proxy, &format!("/records/{id}")).json()["response"].clone();
    assert_eq!(
        response,
        json!({ "stored": false, "status": null, "reason": "resolved" })
    );

    // A status without a body is stored as a response.
    proxy
        .send(&Req::pay("k2"))
        .assert_problem(502, "outcome-unknown", "unknown");

    let second = id_of(&single_record(&proxy, "state=unknown"));
    let payload = json!({ "executed": true, "status": 204, "reason": "no response body" });
    expect_transition(resolve(&proxy, &second, payload), "unknown", "completed");
    proxy.send(&Req::pay("k2")).assert_replayed(204);
    assert_eq!(
        (upstream.executions("k1"), upstream.executions("k2")),
        (1, 1)
    );
}

fn not_executed(backend: &Backend) {
    let upstream = Upstream::start(execute_and_disconnect());
    let proxy = backend.proxy(&upstream).start();
    for (key, action, payload) in [
        (
            "k1",
            "resolve",
            json!({ "executed": false, "reason": "no trace of it" }),
        ),
        ("k2", "release", json!({ "reason": "let them try again" })),
    ] {
        upstream.set_script(execute_and_disconnect());
        let request = Req::pay(key);
        proxy
            .send(&request)
            .assert_problem(502, "outcome-unknown", "unknown");
        proxy
            .send(&request)
            .assert_problem(409, "outcome-unknown", "unknown");
        let id = id_of(&single_record(&proxy, "state=unknown"));
        expect_transition(post(&proxy, &id, action, &payload), "unknown", "free");
        expect_problem(post(&proxy, &id, action, &payload), 404, "No record");
        expect_problem(get(&proxy, &format!("/records/{id}")), 404, "No record");
        upstream.set_script(Script::pay());
        proxy.send(&request).assert_executed(201);
        proxy.send(&request).assert_replayed(201);
        assert_eq!(
            upstream.executions(key),
            2,
            "expected the original execution and the retry that the operator allowed"
        );
    }
}

fn completed(backend: &Backend) {
    let upstream = Upstream::payments();
    let proxy = backend.proxy(&upstream).start();
    let request = Req::pay("k1");
    proxy.send(&request).assert_executed(201);
    let id = id_of(&single_record(&proxy, "state=completed"));
    for executed in [true, false] {
        expect_problem(
            resolve(&proxy, &id, json!({ "executed": executed, "reason": "r" })),
            409,
            "known",
        );
    }
    proxy.send(&request).assert_replayed(201);
    expect_transition(release(&proxy, &id, false), "completed", "free");
    proxy.send(&request).assert_executed(201);
    assert_eq!(upstream.executions("k1"), 2);
}

fn active_claim(backend: &Backend) {
    let latch = Latch::new();
    let upstream = Upstream::start(execute_and_wait(&latch, 201, "the first"));
    let proxy = backend.proxy(&upstream).start();
    let request = Req::pay("k1");
    let mut first = request.begin(proxy.address());
    upstream.wait_executions(1);
    assert!(list_all(&proxy, "state=unknown").is_empty());
    let record = single_record(&proxy, "state=claimed");
    assert!(
        record["lease_expires_at"].is_string() && record["unknown_reason"].is_null(),
        "{record}"
    );
    let id = id_of(&record);
    for executed in [true, false] {
        expect_problem(
            resolve(&proxy, &id, json!({ "executed": executed, "reason": "r" })),
            409,
            "still in progress",
        );
    }
    expect_problem(release(&proxy, &id, false), 409, "force");
    proxy
        .send(&request)
        .assert_problem(409, "in-progress", "in-progress");

    expect_transition(release(&proxy, &id, true), "claimed", "free");
    upstream.set_script(Script::pay());
    proxy.send(&request).assert_executed(201);
    latch.open();
    let late = first.response();
    late.assert_marked(201, "unrecorded");
    assert_eq!(late.text(), "the first");

    let report = proxy.wait_log("the report", |event| {
        log_field(event, "message")
            .and_then(Value::as_str)
            .is_some_and(|text| text.contains("may have run twice"))
    });
    assert_eq!(
        (&report["level"], log_field(&report, "record_id")),
        (&json!("ERROR"), Some(&json!(id))),
        "{report}"
    );
    proxy.send(&request).assert_replayed(201);
    assert_eq!(upstream.executions("k1"), 2);
}

fn force_released(backend: &Backend) {
    let latch = Latch::new();
    let upstream = Upstream::start(execute_and_wait(&latch, 201, "the first"));
    let proxy = backend
        .proxy(&upstream)
        .defaults("lease = \"4s\"")
        .set("store", "timeout = \"1s\"")
        .start();
    let request = Req::pay("k1");
    let mut first = request.begin(proxy.address());
    upstream.wait_executions(1);
    let id = id_of(&single_record(&proxy, "state=claimed"));
    let address = proxy.admin_address();
    let release = [
        "keys",
        "release",
        &id,
        "--force",
        "--reason",
        "a test",
        "--admin",
        &address,
        "--token",
        ADMIN_TOKEN,
    ];
    let output = run_cli(&release);
    assert_eq!(output.code, 0, "{output:?}");
    // The next renewal, a third of a lease later, must not recreate the claim.
    proxy.wait_log_text("the lease is no longer renewed");
    assert!(list_all(&proxy, "state=claimed").is_empty());
    upstream.set_script(Script::pay());
    proxy.send(&request).assert_executed(201);
    assert_eq!(upstream.executions("k1"), 2);
    latch.open();
    first.response().assert_marked(201, "unrecorded");
    proxy.send(&request).assert_replayed(201);
}

fn concurrent_resolutions(backend: &Backend) {
    let upstream = Upstream::start(execute_and_disconnect());
    let proxy = backend.proxy(&upstream).start();
    for round in 0..6 {
        upstream.set_script(execute_and_disconnect());
        let request = Req::pay(&format!("k{round}"));
        proxy
            .send(&request)
            .assert_problem(502, "outcome-unknown", "unknown");
        let id = id_of(&single_record(&proxy, "state=unknown"));
        let statuses = parallel(6, |operator| {
            let payload = if operator.is_multiple_of(2) {
                json!({
                    "executed": true, "status": 200, "body": operator.to_string(), "reason": "r"
                })
            } else {
                json!({ "executed": false, "reason": "r" })
            };
            resolve(&proxy, &id, payload).status
        });
        let winners: Vec<usize> = (0..6)
            .filter(|operator| statuses[*operator] == 200)
            .collect();
        assert_eq!(winners.len(), 1, "{statuses:?}");
        assert!(
            statuses
                .iter()
                .all(|status| [200, 404, 409].contains(status)),
            "{statuses:?}"
        );
        upstream.set_script(Script::pay());
        let retry = proxy.send(&request);
        if winners[0].is_multiple_of(2) {
            retry.assert_replayed(200);
            assert_eq!(retry.text(), winners[0].to_string());
        } else {
            retry.assert_executed(201);
        }
        release(&proxy, &id, false);
    }
}

fn invalid_requests(backend: &Backend) {
    let upstream = Upstream::start(execute_and_disconnect());
    let proxy = backend.proxy(&upstream).start();
    proxy
        .send(&Req::pay("k1"))
        .assert_problem(502, "outcome-unknown", "unknown");
    let id = id_of(&single_record(&proxy, "state=unknown"));
    let missing_id = "0".repeat(64);
    for (path, part) in [
        ("/records?state=lapsed", "state: unknown variant `lapsed`"),
        ("/records?stat=unknown", "`stat`"),
        ("/records?limit=0", "`limit`"),
        ("/records?limit=501", "`limit`"),
        ("/records?cursor=nonsense", "`cursor`"),
        ("/records?cursor=s7-1", "`cursor`"),
        ("/records/abc", "Invalid record ID"),
        ("/records/%ff", "Invalid record ID"),
        (
            &format!("/records/{}", id.to_uppercase()),
            "Invalid record ID",
        ),
        (&format!("/records/{id}0"), "Invalid record ID"),
        (&format!("/records/{id}?verbose=1"), "verbose"),
    ] {
        expect_problem(get(&proxy, path), 400, part);
    }
    let good = json!({ "executed": true, "reason": "r" });
    expect_problem(resolve(&proxy, &missing_id, good.clone()), 404, "No record");
    expect_problem(release(&proxy, &missing_id, true), 404, "No record");
    expect_problem(
        resolve(&proxy, "abc", good.clone()),
        400,
        "Invalid record ID",
    );
    expect_problem(
        get(&proxy, &format!("/records/{missing_id}")),
        404,
        "No record",
    );
    for (payload, part) in [
        (json!({ "executed": true }), "`reason`"),
        (json!({ "executed": true, "reason": "  " }), "`reason`"),
        (
            json!({ "executed": true, "reason": "r", "unexpected": 1 }),
            "unexpected",
        ),
        (
            json!({ "executed": true, "reason": "r", "status": 99 }),
            "`status`",
        ),
        (
            json!({ "executed": true, "reason": "r", "status": 199 }),
            "`status`",
        ),
        (
            json!({ "executed": true, "reason": "r", "status": 600 }),
            "`status`",
        ),
        (
            json!({ "executed": true, "reason": "r", "status": 204, "body": "x" }),
            "204",
        ),
        (
            json!({ "executed": true, "reason": "r", "body": "x" }),
            "status",
        ),
        (
            json!({ "executed": false, "reason": "r", "status": 200 }),
            "not executed",
        ),
        (json!({ "reason": "r" }), "executed"),
        (json!([]), "JSON"),
    ] {
        expect_problem(resolve(&proxy, &id, payload), 400, part);
    }
    expect_problem(post(&proxy, &id, "release", &json!({})), 400, "`reason`");
    expect_problem(
        post(
            &proxy,
            &id,
            "release",
            &json!({ "reason": "r", "status": 200 }),
        ),
        400,
        "status",
    );
    expect_problem(
        resolve(
            &proxy,
            &id,
            json!({ "executed": true, "reason": "r", "status": 200, "body": "x".repeat(2 << 20) }),
        ),
        413,
        "1 MiB",
    );
    for (method, path, allow) in [
        ("POST", "/records".to_owned(), "GET,HEAD"),
        ("DELETE", format!("/records/{id}"), "GET,HEAD"),
        ("GET", format!("/records/{id}/resolve"), "POST"),
        ("PUT", format!("/records/{id}/release"), "POST"),
    ] {
        let response = Req::new(method, &path)
            .auth(ADMIN_TOKEN)
            .send(proxy.admin());
        assert_eq!(
            (response.status, response.header("allow")),
            (405, Some(allow)),
            "{method} {path}"
        );
    }
    for path in [
        format!("/records/{id}/forget"),
        format!("/records/{id}/resolve/"),
        "/recordsx".to_owned(),
    ] {
        assert_eq!(get(&proxy, &path).status, 404, "{path}");
    }
    // None of these requests changed the record.
    proxy
        .send(&Req::pay("k1"))
        .assert_problem(409, "outcome-unknown", "unknown");
    assert_eq!(single_record(&proxy, "state=unknown")["id"], json!(id));
    assert_eq!(upstream.executions("k1"), 1);
}

fn pages(backend: &Backend) {
    let upstream = Upstream::payments();
    let proxy = backend
        .proxy(&upstream)
        .route("name = \"pay\"\npath = \"/pay\"")
        .route("name = \"refund & more\"\npath = \"/refund\"")
        .start();
    let refund = |key: &str| Req::post("/refund").auth("a").key(key);
    parallel(8, |client| {
        for number in 0..30 {
            proxy
                .send(&Req::pay(&format!("p{client}-{number}")))
                .assert_executed(201);
        }
    });
    upstream.set_script(execute_and_disconnect());
    for number in 0..7 {
        proxy.send(&refund(&format!("r{number}"))).assert_problem(
            502,
            "outcome-unknown",
            "unknown",
        );
    }
    upstream.set_script(Script::pay());
    // Add records while paginating. Each existing record must appear on exactly one page.
    let mut added = 0;
    let (mut times, mut cursor, mut count) = (BTreeMap::<String, usize>::new(), String::new(), 0);
    loop {
        let page = get(&proxy, &format!("/records?limit=50&cursor={cursor}")).json();
        let records = page["records"].as_array().unwrap();
        assert!(records.len() <= 50);
        count += 1;
        for record in records {
            *times.entry(id_of(record)).or_default() += 1;
        }
        for _ in 0..5 {
            added += 1;
            proxy
                .send(&Req::pay(&format!("n{added}")))
                .assert_executed(201);
        }
        match page["cursor"].as_str() {
            Some(next) => next.clone_into(&mut cursor),
            None => break,
        }
    }
    assert!(count >= 5, "{count} pages");
    assert!(
        times.values().all(|&times| times == 1),
        "a record appears on two pages"
    );
    assert!(
        times.len() >= 247,
        "{} of 247 records are listed",
        times.len()
    );

    let unmatched = get(&proxy, "/records?state=unknown&search=absent").json();
    assert_eq!(unmatched["records"], json!([]));
    assert!(unmatched["scanned"].as_u64().unwrap() >= 7, "{unmatched}");

    assert_eq!(list_all(&proxy, "state=unknown").len(), 7);
    assert_eq!(list_all(&proxy, "route=refund+%26+more").len(), 7);
    assert_eq!(
        list_all(&proxy, "route=refund%20%26%20more&state=completed").len(),
        0
    );
    assert_eq!(list_all(&proxy, "route=pay").len(), 240 + added);
    assert_eq!(
        list_all(&proxy, "state=completed&limit=500").len(),
        240 + added
    );
    assert_eq!(list_all(&proxy, "route=nothing").len(), 0);
    assert_eq!(
        get(&proxy, "/records").json()["records"]
            .as_array()
            .unwrap()
            .len(),
        100,
        "default page size"
    );
}

fn killed(backend: &Backend) {
    let latch = Latch::new();
    let upstream = Upstream::start(execute_and_wait(&latch, 201, "never delivered"));
    let mut proxy = backend.proxy_to_kill(&upstream).start();
    let _client = Req::pay("k1").begin(proxy.address());
    upstream.wait_executions(1);
    proxy.kill_9();
    proxy.restart();
    // No retry has touched the record.
    proxy.wait_until("the claim is listed as unknown", || {
        list_all(&proxy, "state=unknown").len() == 1
    });
    let record = single_record(&proxy, "state=unknown");
    assert_eq!(record["unknown_reason"], json!("lease_expired"), "{record}");
    assert!(list_all(&proxy, "state=claimed").is_empty());
    let id = id_of(&record);
    let shown = get(&proxy, &format!("/records/{id}")).json();
    assert_eq!(shown["state"], json!("unknown"), "{shown}");
    let payload =
        json!({ "executed": true, "status": 200, "body": "paid", "reason": "it is in the ledger" });
    expect_transition(resolve(&proxy, &id, payload), "unknown", "completed");
    latch.open();
    let replay = proxy.send(&Req::pay("k1"));
    replay.assert_replayed(200);
    assert_eq!(replay.text(), "paid");
    assert_eq!(upstream.executions("k1"), 1);
}
