//! The guides about operating oncegate.

use super::terminal::Terminal;
use crate::support::page::Page;

const CHECK: &str = "Check that it works";

/// Repeats the payment that has an unknown outcome on the page about the example API.
const RETRY: &str = r#"pay U-1 '"drop_response": true'"#;

fn payment(key: &str) -> String {
    format!(
        r#"curl -sSi http://127.0.0.1:8080/api/payments -H 'Authorization: Bearer alice' \
            -H 'Idempotency-Key: {key}' -d '{{"amount": 4200}}'"#
    )
}

#[test]
fn operator_resolves_an_unknown_outcome_and_a_stored_error() {
    let guide = Page::guide("unknown-outcomes");
    let mut terminal = Terminal::with_own_oncegate();

    terminal.cause("An unknown outcome");
    terminal.follow(&guide.without("Clear stored errors"));
    terminal.expect(
        RETRY,
        r#"HTTP/1.1 201 Created
Idempotency-Status: replayed
{"id": "pay_1", "amount": 4200, "order_id": "U-1", "status": "paid"}"#,
    );
    terminal.expect_payments(1);

    terminal.cause("A stored error");
    terminal.follow(&guide.section("Clear stored errors"));
    terminal.expect(
        "pay U-2",
        "HTTP/1.1 201 Created\nIdempotency-Status: executed",
    );
    terminal.expect_payments(2);

    // An operator may know only the client's key.
    terminal.expect(r#"oncegate keys list --search "$KEY""#, "…U-2…");
    terminal.expect(r#"oncegate keys show --key "$KEY" --identity 1"#, "…U-2…");
}

#[test]
fn probe_recovers_a_lost_response() {
    const SETTLE: &str = "Let a retry pay if the probe finds nothing";

    let guide = Page::guide("probes");
    let mut terminal = Terminal::with_own_oncegate();
    terminal.follow(&guide.without(SETTLE));

    let paid = r#"HTTP/1.1 201 Created
Idempotency-Status: replayed
{"id": "pay_2", "amount": 4200, "reference": "…", "status": "paid"}"#;
    let declined = "HTTP/1.1 409 Conflict\nIdempotency-Status: unknown";
    for (decline, retry) in [(false, paid), (true, declined)] {
        let payment =
            format!(r#"pay '{{"amount": 4200, "decline": {decline}, "drop_response": true}}'"#);
        terminal.run("KEY=$(openssl rand -hex 16)");
        terminal.expect(
            &payment,
            "HTTP/1.1 502 Bad Gateway\nIdempotency-Status: unknown",
        );
        terminal.expect(&payment, retry);
    }

    terminal.follow(&guide.section(SETTLE));
    terminal.expect_payments(3);
}

#[test]
fn payment_waits_for_a_slow_restart() {
    let mut terminal = Terminal::with_own_oncegate();
    terminal.stop("api");
    terminal.serve(
        "api",
        "sleep 15 && python3 ~/src/oncegate/docker/legacy_api.py",
    );

    // The default wait is too short.
    terminal.restart_without_waiting("api");
    terminal.expect(
        &payment("slow"),
        "HTTP/1.1 502 Bad Gateway\nIdempotency-Status: not-executed",
    );
    terminal.wait_for(&payment("slow"), "Idempotency-Status: executed");

    terminal.follow(&Page::guide("deploy-api"));
    // The restart has emptied the list of the example API.
    terminal.expect_payments(1);
}

#[test]
fn cron_job_and_prometheus_notice_an_outage() {
    let guide = Page::guide("monitoring");
    let crontab = guide.blocks().find(|block| block.language == "crontab");
    let cron_job = crontab.unwrap().text.strip_prefix("*/5 * * * * ").unwrap();

    let mut terminal = Terminal::with_own_oncegate();
    terminal.install(&["prometheus", "promtool"]);
    terminal.follow(&guide);
    assert_eq!(terminal.run(cron_job), "");

    terminal.stop("api");
    for key in ["1", "2", "3", "4", "5"] {
        terminal.expect(&payment(key), "HTTP/1.1 502 Bad Gateway");
    }
    terminal.wait_for(
        "oncegate report --check; echo exit code $?",
        "…API: unreachable…\nexit code 1",
    );
    terminal.wait_for(
        "promtool query instant http://127.0.0.1:9095 ALERTS",
        r#"ALERTS{alertname="OncegateUpstreamUnreachable", alertstate="pending", …"page"} => 1 …"#,
    );

    terminal.start("api");
    terminal.expect(cron_job, "error: …");
    terminal.expect_payments(0);
}

#[test]
fn verdict_of_the_console_guide_is_replayed() {
    let guide = Page::guide("console");
    let mut terminal = Terminal::with_own_oncegate();
    terminal.cause("An unknown outcome");
    terminal.follow(&guide.without(CHECK));

    // This stands for the clicks, which the compat tier tests in a browser.
    terminal.run(
        r#"oncegate keys resolve --key "$KEY" --identity 1 --executed --status 201 --reason paid"#,
    );
    terminal.follow(&guide.section(CHECK));
    terminal.expect(RETRY, "HTTP/1.1 201 Created\nIdempotency-Status: replayed");
    terminal.expect_payments(1);
}

#[test]
fn debug_log_explains_a_422_that_is_repeated() {
    let section = Page::read("docs/troubleshooting.md").section("`key-reused`");
    let [edit, search] = &section.blocks().collect::<Vec<_>>()[..] else {
        panic!("the section should have two blocks");
    };
    let mut terminal = Terminal::with_own_oncegate();

    terminal.follow_block(edit);
    terminal.run("oncegate reload");
    terminal.expect(&payment("k"), "HTTP/1.1 201 Created");
    terminal.expect(&payment("k").replace("4200", "4300"), "HTTP/1.1 422 …");

    terminal.follow_block(search);
    terminal.expect_payments(1);
}

#[test]
fn reload_tells_the_old_process_from_a_restarted_one() {
    let mut terminal = Terminal::with_own_oncegate();
    terminal.run(r#"echo 'timeout = "3s"' >>oncegate.toml; oncegate doctor"#);

    // A reader may already have tried a reload.
    for _ in 0..2 {
        terminal.expect("oncegate reload", "…NOT applied until a restart");
    }

    terminal.restart("oncegate");
    terminal.follow(&Page::guide("start-and-stop").section(CHECK));
}
