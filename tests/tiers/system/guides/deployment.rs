//! The guides about deploying oncegate. The packages and kubernetes tiers follow their own guides.

use super::terminal::Terminal;
use crate::support::page::Page;

/// Asserts that the reader can go on to another guide, and that the API has made `payments`.
fn expect_tutorial_still_works(terminal: &mut Terminal, payments: usize) {
    terminal.run("kill -0 $GATE_PID $API_PID");
    terminal.expect("./pay alice $FIRST_KEY A-2", "Idempotency-Status: replayed");
    terminal.expect_payments(payments);
}

#[test]
fn production_file_keeps_the_tutorials_records() {
    let mut terminal = Terminal::after_tutorial();
    terminal.follow(&Page::guide("deploy"));
    expect_tutorial_still_works(&mut terminal, 4);
}

#[test]
fn new_route_goes_from_shadow_mode_to_enforcing() {
    let mut terminal = Terminal::after_tutorial();
    terminal.follow(&Page::guide("shadow-rollout"));
    // The guide makes three payments in shadow mode, and one after enforcing.
    expect_tutorial_still_works(&mut terminal, 8);
}

#[test]
fn payment_is_replayed_over_https() {
    let mut terminal = Terminal::after_tutorial();
    terminal.follow(&Page::guide("tls"));
    expect_tutorial_still_works(&mut terminal, 4);
}

#[test]
fn nginx_tells_a_stopped_api_from_a_lost_response() {
    let mut terminal = Terminal::after_tutorial();
    terminal.install(&["nginx"]);
    terminal.follow(&Page::guide("reverse-proxies"));
    expect_tutorial_still_works(&mut terminal, 6);
}
