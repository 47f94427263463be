//! The guides about deploying oncegate. The packages and kubernetes tiers follow their own guides.

use super::terminal::{Terminal, example_setup};
use crate::support::page::Page;

#[test]
fn load_balancer_reaches_both_ports() {
    let mut terminal = Terminal::with_own_oncegate();

    // The default listeners do not accept connections to this address.
    terminal.follow(&Page::guide("deploy").replace("oncegate1", "127.0.0.2"));

    terminal.expect("curl -i http://127.0.0.2:8080/health", "HTTP/1.1 200 OK");
}

#[test]
fn route_goes_from_shadow_mode_to_enforcing() {
    let mut terminal = Terminal::open();
    terminal.follow(&example_setup().replace(r#"+mode = "enforce""#, r#"+mode = "shadow""#));
    terminal.cause("Duplicates in shadow mode");

    terminal.follow(&Page::guide("shadow-rollout"));

    // There are three payments in shadow mode, and one after enforcing.
    terminal.expect_payments(4);
}

#[test]
fn payment_is_replayed_over_https_and_with_a_client_certificate() {
    let guide = Page::guide("tls");
    let mut terminal = Terminal::with_own_oncegate();

    terminal.follow(&guide);
    terminal.expect_payments(1);
    terminal.expect("curl -i http://127.0.0.1:8080", "HTTP/1.1 400 Bad Request");

    // Repeating a step must not overwrite a key.
    let checksums = "sha256sum *.key tls/*.key clients/*.key clients/*/*.key";
    let before = terminal.run(checksums);
    for block in guide.blocks() {
        if block.text.contains("-keyout") {
            terminal.run(&format!("({}) || true", block.text));
        }
    }
    assert_eq!(terminal.run(checksums), before);
}

#[test]
fn nginx_tells_a_stopped_api_from_a_lost_response() {
    let mut terminal = Terminal::with_own_oncegate();
    terminal.install(&["nginx"]);
    terminal.follow(&Page::guide("example-api").section("Run nginx"));

    terminal.follow(&Page::guide("reverse-proxies"));

    terminal.cause("An unknown outcome");
    terminal.expect_payments(2);

    // This asks nginx itself, because oncegate's health check would hold the payment back.
    terminal.stop("api");
    terminal.expect(
        "curl -i http://127.0.0.1:9080/api/payments -d '{\"amount\": 4200}'",
        "HTTP/1.1 503 Service Temporarily Unavailable\nIdempotency-Status: not-executed",
    );
}
