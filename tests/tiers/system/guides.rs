//! Follows the quick start, the tutorial and the guides that continue it, as they are printed.

mod clients;
mod deployment;
mod operations;
mod protocols;
mod stores;
mod terminal;

use self::terminal::Terminal;
use crate::support::{
    page::{Page, tutorial_file},
    repo::read_repo_file,
};

#[test]
fn quick_start_prints_the_documented_output() {
    let mut terminal = Terminal::open();
    terminal.start(r#"python3 "$REPO/docker/legacy_api.py" >api.log 2>&1 &"#);

    terminal.run(r#"python3 "$REPO/tests/tiers/system/quick_start.py""#);

    terminal.expect_payments(1);
}

#[test]
fn tutorial_enforces_its_route_with_its_final_hash_key() {
    let mut terminal = Terminal::after_tutorial();
    assert_eq!(terminal.file("oncegate.toml"), tutorial_file());

    // The unencrypted records of shadow mode are never replayed.
    let findings = terminal.run("kill $GATE_PID; wait $GATE_PID; oncegate doctor");
    assert!(!findings.contains("store encryption"), "{findings}");

    terminal.start("oncegate run >oncegate.log 2>&1 &");
    terminal.expect("./pay alice $FIRST_KEY A-2", "Idempotency-Status: replayed");
    terminal.expect_payments(4);

    // The client also keeps its key and fails after an unknown outcome.
    terminal.run(
        "oncegate drill --target http://127.0.0.1:8080 --operations 1 --fault unknown \
         -- ./pay alice $(uuid) A-4",
    );
    terminal.expect_payments(5);
}

#[test]
fn reader_continues_in_a_new_terminal() {
    let mut terminal = Terminal::after_tutorial();
    let section = Page::tutorial().section("Take a break");
    let steps: Vec<_> = section.blocks().collect();

    terminal.run(steps[0].text);
    terminal.run("cd; unset REPO FIRST_KEY; unset -f uuid");
    terminal.start(steps[1].text);

    terminal.expect("./pay alice $FIRST_KEY A-2", "Idempotency-Status: replayed");
    terminal.expect("./pay alice $(uuid) A-4", "Idempotency-Status: executed");
    terminal.expect_payments(5);
}

#[test]
fn benchmarks_use_the_file_that_the_tutorial_ends_with() {
    let benchmark = read_repo_file("benches/payment/oncegate.toml");

    assert_eq!(
        benchmark.parse::<toml::Table>().unwrap(),
        tutorial_file().parse::<toml::Table>().unwrap()
    );
}

#[test]
fn copy_of_the_route_needs_only_a_reload() {
    let mut terminal = Terminal::after_tutorial();

    let config = terminal.file("oncegate.toml");
    let mut sections = config.split("\n\n");
    let route = sections.find(|section| section.starts_with("[[route]]"));
    let copy = route
        .unwrap()
        .replace("create-payment", "copy")
        .replace("/api/", "/");
    terminal.write("oncegate.toml", &format!("{config}{copy}"));
    terminal.run("oncegate reload; sed s,/api/,/, pay > pay-copy; KEY=$(uuid)");
    terminal.expect("sh pay-copy alice $KEY A-4", "Idempotency-Status: executed");

    terminal.start("kill $GATE_PID; wait $GATE_PID; oncegate run >oncegate.log 2>&1 &");
    terminal.expect("sh pay-copy alice $KEY A-4", "Idempotency-Status: replayed");
    terminal.expect("sh pay-copy bob $KEY A-4", "Idempotency-Status: executed");

    let without_python = terminal.run(r#"! ./pay alice "$(PATH=; uuid)" A-5"#);
    assert!(!without_python.contains("HTTP/"), "{without_python}");
    terminal.expect_payments(6);
}

#[test]
fn tutorials_client_does_not_retry_in_shadow_mode() {
    let mut terminal = Terminal::in_repository();
    for step in [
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
