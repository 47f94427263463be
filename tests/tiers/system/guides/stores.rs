//! The guides about stores and their secrets.

use rustix::process::geteuid;

use super::terminal::Terminal;
use crate::support::{page::Page, postgres};

const RESTART: &str = "kill $GATE_PID; wait $GATE_PID
    oncegate run >oncegate.log 2>&1 & GATE_PID=$!";
const RETRY_FIRST_PAYMENT: &str = r#"./pay alice "$FIRST_KEY" A-2"#;
const REPLAYED: &str = "Idempotency-Status: replayed";

#[test]
fn redis_guide_keeps_the_earlier_payments() {
    let mut terminal = Terminal::after_tutorial();
    terminal.install(&["redis-server", "redis-cli"]);

    terminal.follow(&Page::guide("redis"));

    terminal.expect(RETRY_FIRST_PAYMENT, REPLAYED);
    terminal.expect_payments(5);
}

#[test]
fn postgresql_guide_keeps_the_earlier_payments() {
    let server_dir = postgres::server_dir();
    let mut terminal = Terminal::after_tutorial();
    terminal.install(&["setpriv", postgres::program("psql").to_str().unwrap()]);

    // PostgreSQL refuses to run as root.
    let mut pg_ctl = postgres::program("pg_ctl").display().to_string();
    if geteuid().is_root() {
        pg_ctl.insert_str(0, "setpriv --reuid=65534 --regid=65534 --clear-groups ");
    }
    terminal.run(&format!(
        "export PGHOST={dir} PGDATA={dir}/data PGUSER=postgres
         {pg_ctl} initdb -o '--username=postgres --auth-host=scram-sha-256 --no-sync'
         {pg_ctl} start --log={dir}/log -o '-k {dir}'",
        dir = server_dir.path().display()
    ));

    terminal.follow(&Page::guide("postgresql"));
    // The production file must also work on this store.
    terminal.follow(&Page::guide("deploy"));

    terminal.expect_payments(5);
    terminal.run(&format!("{pg_ctl} stop"));
}

#[test]
fn migration_guide_moves_the_records_and_back() {
    let mut terminal = Terminal::after_tutorial();

    terminal.follow(&Page::guide("migrate"));

    terminal.expect(RETRY_FIRST_PAYMENT, REPLAYED);
    terminal.expect_payments(4);
}

#[test]
fn encryption_guide_replaces_the_key() {
    let mut terminal = Terminal::after_tutorial();

    terminal.follow(&Page::guide("encryption"));
    terminal.start(RESTART);

    // The test has removed the old key without waiting for its records to expire.
    terminal.expect(RETRY_FIRST_PAYMENT, "HTTP/1.1 409 …\n…outcome-unknown…");
    terminal.expect(r#"./pay alice "$KEY" ROTATE-1"#, REPLAYED);
    terminal.expect_payments(5);
}

#[test]
fn configuration_guide_changes_no_record_id() {
    let mut terminal = Terminal::after_tutorial();

    terminal.follow(&Page::guide("configuration-changes"));

    terminal.expect_payments(4);
}
