//! The guides about webhooks, forms and other protocols.

use super::terminal::Terminal;
use crate::support::page::Page;

/// The guides that add a route, and how many payments each makes.
const GUIDES: [(&str, usize); 4] = [
    ("webhooks", 2),
    ("graphql", 1),
    ("json-rpc", 1),
    ("soap", 1),
];

const EARLIER_PAYMENT: &str = r#"curl -si http://127.0.0.1:8080/api/payments \
    -H 'Authorization: Bearer alice' -H 'Idempotency-Key: earlier' -d '{"amount": 1}'"#;

#[test]
fn each_guide_sets_up_its_own_example() {
    for (guide, payments) in GUIDES {
        let mut terminal = Terminal::open();
        terminal.follow(&Page::guide(guide));
        terminal.expect_payments(payments);
    }
}

#[test]
fn routes_can_be_added_to_an_oncegate_that_has_records() {
    const SETUP: &str = "Set up an example";

    let mut terminal = Terminal::open();
    terminal.follow(&Page::guide("webhooks").section(SETUP));
    terminal.expect(EARLIER_PAYMENT, "Idempotency-Status: executed");
    let mut total = 1;

    for (guide, payments) in GUIDES {
        terminal.follow(&Page::guide(guide).without(SETUP));
        terminal.expect(EARLIER_PAYMENT, "Idempotency-Status: replayed");

        total += payments;
        terminal.expect_payments(total);
    }
}

#[test]
fn new_key_source_keeps_earlier_records() {
    let mut terminal = Terminal::with_own_oncegate();
    terminal.expect(EARLIER_PAYMENT, "Idempotency-Status: executed");

    terminal.follow(&Page::guide("key-sources"));

    terminal.expect(EARLIER_PAYMENT, "Idempotency-Status: replayed");
    terminal.expect_payments(2);
}

#[test]
fn form_orders_once_after_its_trial() {
    let mut terminal = Terminal::open();
    terminal.follow(&Page::guide("html-forms").without("Protect for a minute"));
    terminal.expect_payments(3);

    terminal.run("order bob 'lamp&email=bob%40example.com'");
    terminal.expect("oncegate keys list", "…bob@example.com…");
}
