//! The guides about operating oncegate.

use super::terminal::Terminal;
use crate::support::page::Page;

const CHECK: &str = "Check that it works";

#[test]
fn operator_resolves_an_unknown_outcome_and_a_stored_error() {
    let mut terminal = Terminal::open();
    terminal.follow(&Page::guide("unknown-outcomes"));
    terminal.expect_payments(2);

    // An operator may know only the client's key.
    terminal.expect(r#"oncegate keys list --search "$KEY""#, "…U-2…");
    terminal.expect(r#"oncegate keys show --key "$KEY" --identity 1"#, "…U-2…");
}

#[test]
fn probe_recovers_a_lost_response() {
    let mut terminal = Terminal::open();
    terminal.follow(&Page::guide("probes"));
    terminal.expect_payments(3);
}

#[test]
fn payment_waits_for_a_slow_restart() {
    let mut terminal = Terminal::open();
    terminal.follow(&Page::guide("deploy-api"));
    // The restart has emptied the list of the example API.
    terminal.expect_payments(1);
}

#[test]
fn cron_job_and_prometheus_notice_an_outage() {
    let guide = Page::guide("monitoring");
    let crontab = guide.blocks().find(|block| block.language == "crontab");
    let cron_job = crontab.unwrap().text.strip_prefix("*/5 * * * * ").unwrap();

    let mut terminal = Terminal::open();
    terminal.install(&["prometheus", "promtool"]);
    terminal.follow(&guide.without(CHECK));
    assert_eq!(terminal.run(cron_job), "");

    terminal.follow(&guide.section(CHECK));
    terminal.start("api");
    terminal.expect(cron_job, "error: …");
    terminal.expect_payments(0);
}

#[test]
fn verdict_of_the_console_guide_is_replayed() {
    let guide = Page::guide("console");
    let mut terminal = Terminal::open();
    terminal.follow(&guide.without(CHECK));

    // This stands for the clicks, which the compat tier tests in a browser.
    terminal.run(
        r#"oncegate keys resolve --key "$KEY" --identity 1 --executed --status 201 --reason paid"#,
    );
    terminal.follow(&guide.section(CHECK));
    terminal.expect_payments(1);
}

#[test]
fn debug_log_explains_a_422_that_is_repeated() {
    let mut terminal = Terminal::with_own_oncegate();
    terminal.follow(&Page::read("docs/troubleshooting.md").section("`key-reused`"));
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
