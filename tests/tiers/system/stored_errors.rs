//! The guide's query for stored errors, and verdicts that race with a late error.

use serde_json::json;

use crate::support::{
    admin::{expect_problem, id_of, resolve},
    backend::{Backend, each_store},
    client::Req,
    keys::{apply_verdicts, expect_summary, records, run_shell},
    page::Page,
    postgres::PostgresServer,
    proxy::Proxy,
    repo::repo_root,
    scripts::execute_and_wait,
    sync::Latch,
    upstream::{Script, Upstream},
};

each_store! {
    verdict_on_an_unknown_outcome_is_not_applied_to_a_late_error => late_error;
}

#[test]
fn guide_clears_the_errors_of_a_bad_release_without_a_duplicate() {
    let orders = [
        ("lost", json!("A-1")),
        ("lost-after-decline", json!("A-4")),
        ("paid", json!("A-2")),
        ("paid-after-decline", json!("A-5")),
        ("paid-pending", json!("A-6")),
        ("paid-refunded", json!("A-7")),
        ("paid-without-status", json!("A-8")),
        ("paid-altered", json!("A\t3")),
        ("paid-without-reference", json!(null)),
    ];
    let request =
        |(key, order): &(&str, _)| Req::pay(key).body(json!({ "order_id": order }).to_string());

    let ledger = PostgresServer::start();
    ledger.sql(
        r"SET ROLE app;
          CREATE TABLE payments (order_id text, status text);
          INSERT INTO payments VALUES
              ('A-2', 'paid'), (E'A\t3', 'paid'), (NULL, 'paid'), ('A-4', 'declined'),
              ('A-5', 'declined'), ('A-5', 'paid'), ('A-6', 'pending'), ('A-7', 'refunded'),
              ('A-8', NULL)",
    );
    let upstream = Upstream::start(Script::on_request(|exchange| {
        if exchange.request.operation().starts_with("paid") {
            exchange.execute();
        }
        exchange.respond(500, &[], b"bad release");
    }));
    let proxy = Proxy::builder(&upstream)
        .route("name = 'create-payment'\npath = '/pay'\nreference = ['json:/order_id']")
        .start();
    for order in &orders {
        proxy.send(&request(order)).assert_executed(500);
    }
    upstream.set_script(Script::pay());

    let guide = Page::guide("unknown-outcomes")
        .section("Resolve many records")
        .replace("~/src/oncegate", &format!("'{}'", repo_root().display()));
    let commands: Vec<_> = guide.blocks().map(|block| block.text).collect();
    let variables = format!(
        "export PGHOST=127.0.0.1 PGPORT={} PGUSER=app PGDATABASE=app\n",
        ledger.port()
    );
    let output = run_shell(&proxy, &(variables + &commands.concat()));
    expect_summary(
        &output,
        0,
        "7 resolved, 0 already applied, 2 skipped, 0 failed",
    );

    for retry in ["executed", "replayed"] {
        let [lost, lost_after_decline, paid @ .., altered, without] =
            orders.each_ref().map(|order| proxy.send(&request(order)));
        lost.assert_marked(201, retry);
        lost_after_decline.assert_marked(201, retry);
        for response in paid {
            response.assert_problem(409, "response-not-stored", "executed");
        }
        altered.assert_replayed(500);
        without.assert_replayed(500);

        let again = run_shell(&proxy, commands.last().unwrap());
        expect_summary(
            &again,
            0,
            "0 resolved, 7 already applied, 2 skipped, 0 failed",
        );
    }
    assert_eq!(orders.map(|(key, _)| upstream.executions(key)), [1; 9]);
}

fn late_error(backend: &Backend) {
    let latch = Latch::new();
    let upstream = Upstream::start(execute_and_wait(&latch, 500, "failed after the commit"));
    let holder = backend.proxy_to_kill(&upstream).start();
    let proxy = backend.proxy(&upstream).start();

    let mut first = Req::pay("k").begin(holder.address());
    latch.wait_for_waiters(1);
    holder.sigstop();
    let mut rows = Vec::new();
    proxy.wait_until("the lease expires", || {
        rows = records(&proxy, &["--state", "unknown"]);
        !rows.is_empty()
    });

    holder.sigcont();
    latch.open();
    first.response().assert_executed(500);
    let completed = records(&proxy, &["--status", "500"]).remove(0);
    assert_eq!(completed["attempt"], rows[0]["attempt"]);

    for verdict in ["not-executed", "executed"] {
        rows[0]["verdict"] = json!(verdict);
        let summary = "0 resolved, 0 already applied, 0 skipped, 1 failed";
        expect_summary(&apply_verdicts(&proxy, &rows, &[]), 1, summary);
    }
    let verdict = json!({ "executed": false, "attempt": rows[0]["attempt"], "reason": "r" });
    expect_problem(
        resolve(&proxy, &id_of(&completed), verdict),
        409,
        "not unknown",
    );

    proxy.send(&Req::pay("k")).assert_replayed(500);
    assert_eq!(upstream.executions_total(), 1);
}
