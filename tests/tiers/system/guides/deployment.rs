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

#[test]
fn second_instance_is_added_changed_and_rolled_back() {
    let guide = Page::guide("several-instances");
    let mut terminal = Terminal::with_own_oncegate();
    terminal.install(&["redis-server", "redis-cli", "git"]);
    for step in ["keeps its data", "Point oncegate at Redis"] {
        terminal.follow(&Page::guide("redis").section(step));
    }

    terminal.follow(&guide);

    terminal.follow(&guide.section("Check that it works"));
    terminal.expect(
        "git init -q && git check-ignore admin-token.key",
        "admin-token.key",
    );
    terminal.expect(
        "grep -c 48h oncegate.toml ~/second/oncegate.toml || true",
        "…:0\n…:0",
    );
    for (port, status) in [(8080, "executed"), (8081, "replayed")] {
        terminal.expect(
            &format!(
                "curl -si http://127.0.0.1:{port}/api/payments -H 'Host: api.example' \
                 -H 'Authorization: Bearer alice' -H 'Idempotency-Key: order-1' -d '{{\"amount\": 1}}'"
            ),
            &format!("Idempotency-Status: {status}"),
        );
    }
    terminal.expect_payments(1);

    terminal.stop("second");
    terminal.expect(
        "oncegate report --check --instances 2",
        "error: found 1 of 2 instances…",
    );
}

#[test]
fn removal_goes_on_only_without_unknown_outcomes() {
    let guide = Page::guide("remove");
    let mut terminal = Terminal::with_own_oncegate();
    terminal.cause("An unknown outcome");

    let first_block = guide.blocks().next().unwrap();
    terminal.expect(first_block.text, "…unknown…U-1…");
    for step in ["Find the record", "in your API", "Give your verdict"] {
        terminal.follow(&Page::guide("unknown-outcomes").section(step));
    }
    terminal.expect(
        "pay U-1 '\"drop_response\": true'",
        "Idempotency-Status: replayed",
    );

    terminal.follow(&guide);
    terminal.expect_payments(1);
}
