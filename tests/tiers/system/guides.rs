//! Follows the quick start, the tutorial and the guides, as they are printed.

mod clients;
mod deployment;
mod operations;
mod protocols;
mod stores;
mod terminal;
mod vendor;

use self::terminal::Terminal;
use crate::support::page::{Page, enforcing_starter};

fn after_tutorial() -> Terminal {
    let mut terminal = Terminal::open();
    terminal.follow(&Page::tutorial());
    // It makes two payments in shadow mode, one after enforcing, and one in the drill.
    terminal.expect_payments(4);
    terminal
}

#[test]
fn quick_start_prints_the_documented_output() {
    let mut terminal = Terminal::open();
    terminal.serve("api", "python3 ~/src/oncegate/docker/legacy_api.py");

    terminal.run("python3 ~/src/oncegate/tests/tiers/system/quick_start.py");

    terminal.expect_payments(1);
}

#[test]
fn git_ignores_the_secrets_and_the_store_of_a_running_starter() {
    let mut terminal = Terminal::with_own_oncegate();
    terminal.install(&["git"]);
    terminal.run("oncegate init --compose compose && touch store-password && git init");

    assert_eq!(
        terminal.run("git ls-files --others --exclude-standard | xargs"),
        ".gitignore compose/.gitignore compose/config/oncegate.toml compose/services.yaml \
         oncegate.toml\n"
    );
}

#[test]
fn tutorial_enforces_the_starter_file() {
    let mut terminal = after_tutorial();
    assert_eq!(terminal.file("oncegate.toml"), enforcing_starter());

    terminal.restart("oncegate");
    terminal.expect("./pay alice $KEY A-2", "Idempotency-Status: replayed");
    terminal.expect_payments(4);

    // The client also keeps its key and fails after an unknown outcome.
    terminal.run(
        "oncegate drill --target http://127.0.0.1:8080 --operations 1 --fault unknown \
         -- ./pay alice $(openssl rand -hex 16) A-4",
    );
    terminal.expect_payments(5);
}

#[test]
fn copy_of_the_route_needs_only_a_reload() {
    let mut terminal = after_tutorial();

    let config = terminal.file("oncegate.toml");
    let mut sections = config.split("\n\n");
    let route = sections.find(|section| section.contains("[[route]]"));
    let copy = route
        .unwrap()
        .replace("create-payment", "copy")
        .replace("/api/", "/");
    terminal.write("oncegate.toml", &format!("{config}{copy}"));
    terminal.run("oncegate reload; sed s,/api/,/, pay > pay-copy; KEY=$(openssl rand -hex 16)");
    terminal.expect("sh pay-copy alice $KEY A-4", "Idempotency-Status: executed");

    terminal.restart("oncegate");
    terminal.expect("sh pay-copy alice $KEY A-4", "Idempotency-Status: replayed");
    terminal.expect("sh pay-copy bob $KEY A-4", "Idempotency-Status: executed");

    let without_openssl = terminal.run(r#"! ./pay alice "$(PATH=; openssl rand -hex 16)" A-5"#);
    assert!(!without_openssl.contains("HTTP/"), "{without_openssl}");
    terminal.expect_payments(6);
}

#[test]
fn tutorials_client_does_not_retry_in_shadow_mode() {
    let mut terminal = Terminal::open();
    for step in [
        "Create a configuration",
        "Start the example API",
        "Start oncegate",
        "Watch a retry pay twice",
    ] {
        terminal.follow(&Page::tutorial().section(step));
    }
    terminal.expect_payments(2);

    terminal.expect(
        r#"./pay alice k1 A-2 '"drop_response": true'"#,
        "HTTP/1.1 502 …",
    );

    terminal.expect_payments(3);
}
