//! Tests that a record keeps its request details through each change of state, and can be found by
//! them.

use serde_json::{Value, json};

use crate::support::{
    admin::get,
    backend::{Backend, each_durable_store, each_store},
    client::Req,
    encryption::{KEY, proxy_with_replaced_keys, with_keys},
    keys::{apply_verdicts, expect_success, keys, records},
    proxy::Proxy,
    scripts::execute_and_disconnect,
    upstream::{Script, Upstream, incompressible_bytes},
};

each_store! {
    details_survive_takeover_and_restore => takeover;
    long_references_are_listed_for_a_large_encrypted_record => large;
}

each_durable_store! {
    encrypted_details_survive_a_crash_and_are_searchable => crash;
    searches_count_the_references_that_replaced_keys_hide => replaced_keys;
}

const REFERENCE: &str = r#"reference = ["json:/order_id", "header:X-Cart"]"#;
const TRACE_ID: &str = "4bf92f3577b34da6a3ce929d0e0e4736";

fn plain_order() -> Req {
    Req::pay("k1").body(r#"{"order_id": "Größe-Order-17"}"#)
}

fn order() -> Req {
    let traceparent = format!("00-{TRACE_ID}-00f067aa0ba902b7-01");
    plain_order()
        .header("X-Cart", "cart-canary")
        .header("X-Request-Id", "req-9")
        .header("traceparent", &traceparent)
}

/// Returns the only record, after checking that the list and the detail view describe [`order`].
#[track_caller]
fn expect_details(proxy: &Proxy, state: &str) -> Value {
    let listed = records(proxy, &["--state", state]);
    assert_eq!(listed.len(), 1, "{listed:?}");
    let shown = get(
        proxy,
        &format!("/records/{}", listed[0]["id"].as_str().unwrap()),
    )
    .json();
    let expected = if state == "completed" {
        [None; 3]
    } else {
        ["POST", "req-9", TRACE_ID].map(Some)
    };
    for record in [&listed[0], &shown] {
        assert_eq!(
            record["references"],
            json!({ "json:/order_id": "Größe-Order-17", "header:x-cart": "cart-canary" })
        );
        assert_eq!(
            ["method", "request_id", "trace_id"].map(|name| record[name].as_str()),
            expected
        );
    }
    shown
}

fn crash(backend: &Backend) {
    let (upstream, latch) = Upstream::with_latch();
    let builder = backend
        .proxy_to_kill(&upstream)
        .defaults(REFERENCE)
        .set("log", "level = \"debug\"");
    let mut proxy = with_keys(builder, &format!("{KEY:?}")).start();
    let _client = order().begin(proxy.address());
    latch.wait_for_waiters(1);
    let claim = expect_details(&proxy, "claimed");
    let id = claim["id"].as_str().unwrap();
    assert_eq!(
        upstream.last_request().headers("idempotency-record-id"),
        [id]
    );
    proxy.kill_9();
    let stored = match backend {
        Backend::Postgres(server) => {
            server.sql("SELECT r, encode(record, 'escape') FROM oncegate.records r")
        }
        Backend::Redis(server) => server.command(&["GET", &server.record_keys()[0]]),
        Backend::Embedded | Backend::Memory => {
            let read = |name: &str| std::fs::read(proxy.config.dir().join(name)).unwrap();
            String::from_utf8_lossy(&["records.db", "records.db-wal"].map(read).concat())
                .into_owned()
        }
    };
    assert!(stored.contains("req-9") && !stored.contains("cart-canary"));

    proxy.restart();
    proxy.wait_until("the lease expires", || {
        !records(&proxy, &["--state", "unknown"]).is_empty()
    });
    assert_eq!(
        expect_details(&proxy, "unknown")["attempt"],
        claim["attempt"]
    );
    for (text, count) in [
        ("GRÖßE-order", 1),
        ("REQ-9", 1),
        (&TRACE_ID[4..20], 1),
        (&id[9..30], 1),
        (&id[9..20], 0),
        ("order_id", 0),
    ] {
        assert_eq!(
            records(&proxy, &["--state", "unknown", "--search", text]).len(),
            count,
            "{text}"
        );
    }
    assert_eq!(
        proxy
            .send(&plain_order())
            .assert_problem(409, "outcome-unknown", "unknown")
            .json()["record_id"],
        id
    );
    expect_details(&proxy, "unknown");
    expect_success(keys(
        &proxy,
        &["resolve", id, "--executed", "--reason", "found"],
    ));
    expect_details(&proxy, "completed");
    assert_eq!(
        (
            proxy.log_count("cart-canary"),
            proxy.log_count("Order-17"),
            upstream.requests().len()
        ),
        (0, 0, 1)
    );
    latch.open();
}

fn replaced_keys(backend: &Backend) {
    let upstream = Upstream::payments();
    let proxy = proxy_with_replaced_keys(backend, &upstream);
    let warning = "the references of 32 records could not be read";

    for (filters, matches, unreadable) in [
        ("search=order-7", 1, 32),
        ("search=order-404", 0, 32),
        ("search=order-7&state=unknown", 1, 2),
        ("search=order-7&route=other", 0, 0),
        ("search=order-7&older_than=1h", 0, 0),
    ] {
        let (mut found, mut counted) = (0, 0);
        let mut cursor = Some(String::new());
        while let Some(position) = cursor {
            let path = format!("/records?{filters}&limit=1&cursor={position}");
            let page = get(&proxy, &path).json();
            found += page["records"].as_array().unwrap().len();
            counted += page["unreadable_references"].as_u64().unwrap();
            cursor = page["cursor"].as_str().map(str::to_owned);
        }
        assert_eq!((found, counted), (matches, unreadable), "{filters}");
    }

    for text in ["order-7", "order-404"] {
        for format in ["text", "csv", "json"] {
            let output = keys(&proxy, &["list", "--search", text, "--format", format]);
            assert!(output.stderr.contains(warning), "{output:?}");

            let stdout = expect_success(output);
            assert_eq!(stdout.contains("order-7"), text == "order-7", "{stdout}");
            if format == "json" {
                let document: Value = serde_json::from_str(&stdout).unwrap();
                assert_eq!(document["unreadable_references"], 32);
            }
        }
    }

    // Attaching a response searches for the record's references, even if they cannot be read.
    let unknown = records(&proxy, &["--state", "unknown"]);
    assert_eq!(unknown.len(), 3);
    for mut row in unknown {
        row["verdict"] = json!("executed");
        row["status"] = json!(201);
        let output = apply_verdicts(&proxy, &[row], &["--dry-run"]);
        assert!(output.stderr.contains(warning), "{output:?}");
    }
}

fn takeover(backend: &Backend) {
    let upstream = Upstream::start(execute_and_disconnect());
    let proxy = backend
        .proxy(&upstream)
        .defaults(REFERENCE)
        .defaults("unknown = \"retry\"")
        .start();
    proxy
        .send(&order())
        .assert_problem(502, "outcome-unknown", "unknown");
    let first = expect_details(&proxy, "unknown");
    proxy
        .send(&plain_order())
        .assert_problem(502, "outcome-unknown", "unknown");
    let second = expect_details(&proxy, "unknown");
    assert_ne!(first["attempt"], second["attempt"]);

    upstream.set_script(Script::on_request(|exchange| {
        exchange.respond(429, &[], b"")
    }));
    assert_eq!(
        proxy
            .send(
                &plain_order()
                    .header("X-Cart", "other")
                    .header("X-Request-Id", "other")
            )
            .status,
        429
    );
    assert_eq!(
        expect_details(&proxy, "unknown")["attempt"],
        second["attempt"]
    );

    upstream.set_script(Script::pay());
    proxy.send(&order()).assert_executed(201);
    expect_details(&proxy, "completed");
    assert_eq!(upstream.executions("k1"), 3);
}

fn large(backend: &Backend) {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        let status = if exchange.request.target == "/pay" {
            201
        } else {
            502
        };
        exchange.respond(status, &[], &incompressible_bytes(40_000, 1));
    }));
    let proxy = with_keys(
        backend.proxy(&upstream).defaults(REFERENCE),
        &format!("{KEY:?}"),
    )
    .start();
    let body = json!({ "order_id": format!("x{}", "é".repeat(40_000)) }).to_string();
    let request = Req::pay("k1").body(body.clone());
    proxy.send(&request).assert_executed(201);
    assert_eq!(
        proxy.send(&request).assert_replayed(201).body,
        incompressible_bytes(40_000, 1)
    );
    proxy
        .send(&Req::post("/other").key("k2").auth("a").body(body))
        .assert_marked(502, "unknown");
    for state in ["completed", "unknown"] {
        let expected = json!({ "json:/order_id": format!("x{}…", "é".repeat(125)) });
        assert_eq!(
            records(&proxy, &["--state", state])[0]["references"],
            expected
        );
    }
    assert_eq!(upstream.requests().len(), 2);
}
