//! Recovery from a crash with two commands, and the size of identifiable records in Redis.

use std::sync::Arc;

use serde_json::{Value, json};

use crate::support::{
    backend::Backend,
    client::Req,
    keys::{expect_success, keys, records},
    proxy::Proxy,
    redis::RedisServer,
    sync::{Latch, Watched},
    upstream::{Exchange, Script, Upstream},
};

fn payment(order: u64) -> Req {
    Req::pay(&format!("key-{order}")).body(json!({ "order_id": order }).to_string())
}

fn order_id(exchange: &Exchange<'_>) -> u64 {
    serde_json::from_slice::<Value>(&exchange.request.body.bytes).unwrap()["order_id"]
        .as_u64()
        .unwrap()
}

#[test]
fn fifty_payments_in_flight_at_a_crash_are_resolved_with_two_commands() {
    let (ledger, latch) = (Arc::new(Watched::new(Vec::new())), Latch::new());
    let upstream = Upstream::start(Script::on_request({
        let (ledger, latch) = (Arc::clone(&ledger), latch.clone());
        move |exchange| {
            if order_id(exchange) < 25 {
                exchange.execute();
                ledger.lock().push(order_id(exchange).to_string());
            }
            latch.wait();
            exchange.close();
        }
    }));
    let backend = Backend::redis();
    let mut proxy = backend
        .proxy(&upstream)
        .defaults("lease = \"6s\"")
        .defaults(r#"reference = ["json:/order_id"]"#)
        .start();
    let _clients: Vec<_> = (0..50)
        .map(|order| payment(order).begin(proxy.address()))
        .collect();
    latch.wait_for_waiters(50);
    proxy.kill_9();
    latch.open();
    assert_eq!(upstream.executions_total(), 25);
    upstream.set_script(Script::pay());
    proxy.restart();
    proxy.wait_until("all leases expire", || {
        records(&proxy, &["--state", "unknown"]).len() == 50
    });

    let export = expect_success(keys(
        &proxy,
        &["list", "--state", "unknown", "--format", "csv"],
    ));
    let mut rows: Vec<Vec<&str>> = export
        .lines()
        .map(|line| line.split(',').collect())
        .collect();
    let [order, verdict, status] = ["json:/order_id", "verdict", "status"]
        .map(|name| rows[0].iter().position(|cell| *cell == name).unwrap());
    for row in &mut rows[1..] {
        let is_booked = ledger.lock().contains(&row[order].to_owned());
        (row[verdict], row[status]) = if is_booked {
            ("executed", "201")
        } else {
            ("not-executed", "")
        };
    }
    let file = proxy.config.dir().join("unknown.csv");
    std::fs::write(
        &file,
        rows.iter()
            .map(|row| row.join(",") + "\r\n")
            .collect::<String>(),
    )
    .unwrap();

    for (summary, retried) in [
        ("50 resolved, 0 already", "executed"),
        ("0 resolved, 50 already", "replayed"),
    ] {
        let output = expect_success(keys(
            &proxy,
            &[
                "resolve",
                "--from",
                file.to_str().unwrap(),
                "--reason",
                "ledger",
            ],
        ));
        assert!(output.contains(summary), "{output}");
        for order in 0..50 {
            proxy
                .send(&payment(order))
                .assert_marked(201, if order < 25 { "replayed" } else { retried });
            assert_eq!(upstream.executions(&format!("key-{order}")), 1);
        }
        assert_eq!(upstream.executions_total(), 50);
    }
}

#[test]
fn details_survive_renewal_and_take_no_space_after_completion() {
    let ((upstream, latch), server) = (Upstream::with_latch(), RedisServer::start());
    let proxy = Proxy::builder(&upstream)
        .store(&server.url())
        .defaults("lease = \"6s\"")
        .start();

    let mut client = Req::pay("k1")
        .header("X-Request-Id", "req-9")
        .begin(proxy.address());
    latch.wait_for_waiters(1);
    let key = server.record_keys().remove(0);
    let expiry = server.command(&["PEXPIRETIME", &key]);
    proxy.wait_until("the lease is renewed", || {
        server.command(&["PEXPIRETIME", &key]) != expiry
    });
    assert_eq!(records(&proxy, &[])[0]["request_id"], "req-9");

    latch.open();
    client.response().assert_executed(201);
    // Format version 1 has no request details.
    assert!(
        server
            .command(&["GETRANGE", &key, "0", "1"])
            .contains("\u{1}C")
    );
    assert_eq!(upstream.executions("k1"), 1);
}
