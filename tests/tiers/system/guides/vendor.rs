//! The job of the guide about calls to a vendor.

use super::terminal::Terminal;
use crate::support::page::Page;

fn terminal_with_job() -> Terminal {
    let guide = Page::guide("vendor-apis");
    let mut terminal = Terminal::with_own_api();

    terminal.follow(&guide.section("Run oncegate in front of the vendor"));
    terminal.follow(&guide.section("Point the workers at oncegate"));
    terminal
}

/// Runs the job for `invoices`, and returns how many calls were executed and replayed.
fn run_job(terminal: &mut Terminal, invoices: &str) -> [usize; 2] {
    let output = terminal.run(&format!("job alice {invoices}"));

    ["executed", "replayed"].map(|status| {
        let header = format!("Idempotency-Status: {status}");
        output.matches(&header).count()
    })
}

#[test]
fn job_pays_each_of_50_invoices_once() {
    let mut terminal = terminal_with_job();

    // The first attempt ends early, and the last one has the invoices in another order.
    assert_eq!(run_job(&mut terminal, "$(seq 20)"), [20, 0]);
    assert_eq!(run_job(&mut terminal, "$(seq 50)"), [30, 20]);
    assert_eq!(run_job(&mut terminal, "$(seq 50 | sort -r)"), [0, 50]);

    terminal.expect_payments(50);
}

/// Unless a key looks random, its retry gets 409 if the vendor has rewritten its session cookie.
#[test]
fn key_with_an_items_id_still_looks_random() {
    let mut terminal = terminal_with_job();

    terminal.run(r#"curl() { command curl -b "sessionid=$SESSION" "$@"; }; SESSION=first"#);
    assert_eq!(run_job(&mut terminal, "1001"), [1, 0]);

    terminal.run("SESSION=rewritten");
    assert_eq!(run_job(&mut terminal, "1001"), [0, 1]);
    terminal.expect_payments(1);
}
