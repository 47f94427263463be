//! The guides about webhooks, forms and other protocols.

use super::terminal::Terminal;
use crate::support::page::Page;

/// The guides that continue the tutorial, and how many payments each makes.
const GUIDES: [(&str, usize); 5] = [
    ("webhooks", 2),
    ("key-sources", 1),
    ("graphql", 1),
    ("json-rpc", 1),
    ("soap", 1),
];

fn follow_after_tutorial(guides: &[(&str, usize)]) {
    let mut terminal = Terminal::after_tutorial();
    let mut total = 4;

    for (guide, payments) in guides {
        terminal.follow(&Page::guide(guide));
        terminal.expect(
            r#"./pay alice "$FIRST_KEY" A-2"#,
            "Idempotency-Status: replayed",
        );

        total += payments;
        terminal.expect_payments(total);
    }
}

#[test]
fn each_guide_continues_the_tutorial_and_keeps_its_records() {
    for guide in GUIDES {
        follow_after_tutorial(&[guide]);
    }
}

#[test]
fn guides_can_be_followed_in_a_row() {
    follow_after_tutorial(&GUIDES);
}

#[test]
fn form_orders_once_after_its_trial() {
    let mut terminal = Terminal::open();
    terminal.follow(&Page::guide("html-forms").without("Protect for a minute"));
    terminal.expect_payments(3);
}
