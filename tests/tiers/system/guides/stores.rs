//! The guides about stores and their secrets.

use rustix::process::geteuid;
use tempfile::TempDir;

use super::terminal::Terminal;
use crate::support::{
    page::{CONFIG_FILE, Page},
    postgres,
};

const EXECUTED: &str = "Idempotency-Status: executed";
const REPLAYED: &str = "Idempotency-Status: replayed";

/// The function `pay` retries the payment.
fn terminal_after_a_payment() -> Terminal {
    let mut terminal = Terminal::with_own_oncegate();
    terminal.follow(&Page::guide("migrate").section("Make a test payment"));
    terminal
}

/// Starts a server in `server_dir`, to which PostgreSQL's programs log in as an administrator.
/// As on a managed service, that role is not a superuser.
fn terminal_with_postgres(server_dir: &TempDir) -> Terminal {
    let mut terminal = Terminal::with_own_oncegate();
    terminal.install(&["setpriv"]);
    for name in ["psql", "createdb", "pg_dump", "pg_restore"] {
        terminal.install(&[postgres::program(name).to_str().unwrap()]);
    }

    // PostgreSQL refuses to run as root.
    let mut pg_ctl = postgres::program("pg_ctl").display().to_string();
    if geteuid().is_root() {
        pg_ctl.insert_str(0, "setpriv --reuid=65534 --regid=65534 --clear-groups ");
    }
    terminal.run(&format!(
        "export PGHOST={dir} PGDATA={dir}/data PGUSER=postgres
         {pg_ctl} initdb -o '--username=postgres --auth-host=scram-sha-256 --no-sync'
         {pg_ctl} start --log={dir}/log -o '-k {dir}'
         trap '{pg_ctl} stop --mode=immediate' EXIT
         psql -c 'CREATE USER admin CREATEDB CREATEROLE'
         PGUSER=admin",
        dir = server_dir.path().display()
    ));
    terminal
}

/// Follows the backup guide, given the titles of one store's two sections.
///
/// The function `pay` must have made the only payment so far.
fn back_up_and_restore(terminal: &mut Terminal, backup_title: &str, restore_title: &str) {
    let page = Page::guide("backup");
    let backup = page.section(backup_title);
    let restore = page.section(restore_title);

    // The second round shows that the same commands now copy the restored store.
    for round in 1..=2 {
        let later_payment = format!("(KEY=after-backup-{round}; pay)");
        terminal.follow(&backup);
        terminal.expect(&later_payment, EXECUTED);

        terminal.stop("oncegate");
        terminal.follow(&restore);
        terminal.follow(&page.section("Start on the restored store"));
        terminal.follow(&page.section("Check that it works"));
        terminal.expect("pay", REPLAYED);

        // The guide warns of this duplicate, which also shows that the old store is out of use.
        terminal.expect(&later_payment, EXECUTED);
        terminal.expect(&format!("(KEY=after-restore-{round}; pay)"), EXECUTED);
        wait_for_a_new_date(terminal);
    }

    // A backup that is missing must leave the store in place.
    let commands = restore.blocks().next().unwrap().text;
    terminal.stop("oncegate");
    terminal.run(&format!("! (BACKUP=misspelt; {commands})"));
    terminal.start("oncegate");

    terminal.expect("(KEY=after-restore-1; pay)", REPLAYED);
    terminal.expect_payments(7);
}

/// The guide's dated names change once a second.
fn wait_for_a_new_date(terminal: &mut Terminal) {
    let now = terminal.run("date +%s");
    terminal.wait_for(&format!("test $(date +%s) -gt {now}"), "");
}

#[test]
fn embedded_store_is_backed_up_and_restored() {
    let mut terminal = terminal_after_a_payment();

    back_up_and_restore(&mut terminal, "Embedded store", "Restore the file");
    terminal.expect("ls replaced-*/oncegate.db | wc -l", "2");
}

#[test]
fn redis_is_set_up_backed_up_and_restored() {
    let mut terminal = Terminal::with_own_oncegate();
    terminal.install(&["redis-server", "redis-cli"]);

    terminal.follow(&Page::guide("redis"));

    terminal.run(r#"kill -9 "$(cat ~/redis-data/redis.pid)""#);
    terminal.expect("pay_at 8080", "HTTP/1.1 503 Service Unavailable");
    terminal.start("redis");
    terminal.wait_for("pay_at 8080", REPLAYED);
    terminal.expect_payments(1);

    terminal.stop("second");
    terminal.run("pay() { pay_at 8080; }");
    back_up_and_restore(&mut terminal, "Redis", "Restore Redis's data");
    terminal.expect("ls -d ~/redis-data/replaced-*/appendonly* | wc -l", "2");

    // Redis has converted the snapshot, and keeps later writes with it.
    terminal.restart("redis");
    terminal.wait_for("pay", REPLAYED);
    terminal.wait_for("(KEY=after-restore-2; pay)", REPLAYED);
    terminal.expect_payments(7);
}

#[test]
fn postgresql_is_set_up_backed_up_and_restored() {
    let server_dir = postgres::server_dir();
    let mut terminal = terminal_with_postgres(&server_dir);

    terminal.follow(&Page::guide("postgresql"));
    terminal.follow(&Page::guide("redis").section("Check that it works"));
    terminal.expect_payments(1);

    terminal.stop("second");
    terminal.run("pay() { pay_at 8080; }");
    back_up_and_restore(&mut terminal, "PostgreSQL", "Restore the database");
    terminal.expect("psql --list | grep -c replaced_", "2");
}

#[test]
fn migration_guide_moves_the_records() {
    let mut terminal = Terminal::with_own_oncegate();

    terminal.follow(&Page::guide("migrate"));

    terminal.expect_payments(1);
}

#[test]
fn start_after_a_failed_move_uses_the_old_store() {
    let mut terminal = Terminal::with_own_oncegate();
    let page = Page::guide("migrate").replace("'file:oncegate.db'", "'file:misspelt.db'");
    terminal.follow(&page.section("Make a test payment"));
    terminal.follow(&page.section("Prepare the new configuration"));

    let failed_copy = page
        .section("Copy the records")
        .replace("copied … to moved.db, which already had 0", "error…")
        .replace("$ echo $?\n0", "");
    terminal.follow(&failed_copy);
    terminal.follow(&page.section("Start on the new store"));

    assert!(!terminal.file(CONFIG_FILE).contains("moved.db"));
    terminal.expect("pay", REPLAYED);
    terminal.expect_payments(1);
}

#[test]
fn encryption_guide_replaces_the_key() {
    let mut terminal = Terminal::with_own_oncegate();
    let page = Page::guide("encryption").without("On Kubernetes");

    terminal.follow(&page.without("Remove the old key later"));
    terminal.expect("(KEY=after-the-rotation; pay)", EXECUTED);
    terminal.follow(&page.section("Remove the old key later"));
    terminal.expect("stat -c %a new.key store-password | xargs", "600 600");

    // The test has removed the old key without waiting for its records to expire.
    terminal.expect("pay", "HTTP/1.1 409 …\n…outcome-unknown…");
    terminal.expect("(KEY=after-the-rotation; pay)", REPLAYED);
    terminal.expect_payments(2);
}

#[test]
fn check_of_a_key_rotation_shows_a_skipped_restart() {
    let mut terminal = Terminal::with_own_oncegate();
    let page = Page::guide("encryption");
    let skip_restart = |section: Page| section.replace("<!-- restart oncegate -->", "");
    let expect_warning = |section: Page| {
        section.replace(
            "oncegate.toml is unchanged; …",
            "  [store] is NOT applied until a restart",
        )
    };
    terminal.follow(&page.section("Make a test payment"));

    terminal.follow(&expect_warning(skip_restart(page.section("Add a new key"))));
    terminal.restart("oncegate");

    // This time, only the order of the keys differs.
    terminal.follow(&skip_restart(page.section("Encrypt with the new key")));
    terminal.follow(&expect_warning(page.section("Check that it works")));

    terminal.expect_payments(1);
}

/// Starts a primary on port 6379, its replica on 6380 and a Sentinel, with the password `OLD`.
fn start_replicated_redis(terminal: &mut Terminal) {
    terminal.install(&["redis-server", "redis-cli"]);
    let serve = |terminal: &mut Terminal, name: &str, settings: &str, flags: &str| {
        terminal.run(&format!("mkdir ~/{name}; echo '{settings}' >~/{name}/conf"));
        terminal.serve(name, &format!("cd ~/{name} && redis-server conf {flags}"));
    };

    let node = "requirepass OLD\nmasterauth OLD\nappendonly yes\nrepl-diskless-sync-delay 0";
    let replica = format!("{node}\nport 6380\nreplicaof 127.0.0.1 6379");
    serve(terminal, "primary", node, "");
    serve(terminal, "replica", &replica, "");
    terminal.wait_for("redis-cli -a OLD INFO replication", "…state=online…");

    let sentinel = "sentinel monitor mymaster 127.0.0.1 6379 1\nsentinel auth-pass mymaster OLD";
    serve(terminal, "sentinel", sentinel, "--sentinel");
}

#[test]
fn replica_and_sentinel_reconnect_after_a_password_rotation() {
    let mut terminal = Terminal::with_own_oncegate();
    let page = Page::guide("encryption");
    start_replicated_redis(&mut terminal);

    let store = "[store]
        url = 'redis+sentinel://127.0.0.1:26379/mymaster/0'
        password = '${file:store-password}'
        wait_replicas = 1";
    let config = terminal.file(CONFIG_FILE).replace("[store]", store);
    terminal.write(CONFIG_FILE, &config);
    terminal.write("store-password", "OLD");
    terminal.restart("oncegate");
    terminal.follow(&page.section("Make a test payment"));

    let steps = page.section("Redis").text;
    let mut password = "OLD";
    for step in steps
        .lines()
        .filter(|line| line.starts_with(char::is_numeric))
    {
        match step.split('`').nth(1).unwrap() {
            file @ "store-password" => {
                password = "NEW";
                terminal.write(file, password);
            }
            command @ "oncegate reload" => terminal.expect(command, ""),
            command if command.starts_with("SENTINEL") => {
                terminal.expect(&format!("redis-cli -p 26379 {command}"), "OK");
            }
            command => {
                for port in [6379, 6380] {
                    let client = format!("redis-cli -p {port} -a {password}");
                    terminal.expect(&format!("echo '{command}' | {client}"), "OK");
                }
            }
        }
    }

    // A restart closes the connections that logged in earlier, and tests the saved settings.
    for server in ["oncegate", "sentinel", "replica", "primary"] {
        terminal.stop(server);
    }
    for server in ["primary", "replica", "sentinel", "oncegate"] {
        terminal.start(server);
    }

    terminal.expect("redis-cli AUTH OLD", "WRONGPASS …");
    terminal.wait_for("redis-cli -a NEW CLIENT LIST", "…name=sentinel-…");
    terminal.expect("pay", REPLAYED);
    terminal.wait_for("(KEY=after-the-rotation; pay)", EXECUTED);
    terminal.expect_payments(2);
}

#[test]
fn configuration_guide_changes_no_existing_record() {
    let guide = Page::guide("configuration-changes");
    let mut terminal = terminal_after_a_payment();

    terminal.follow(&guide);

    let config = terminal.file(CONFIG_FILE);
    let new_scope = "scope = ['header:Private-Token']\nretention =";
    let refusal = guide.blocks().find(|block| block.language == "text");
    terminal.write(CONFIG_FILE, &config.replace("retention =", new_scope));
    terminal.expect("oncegate reload", refusal.unwrap().text);

    terminal.write(CONFIG_FILE, &config);
    terminal.follow(&guide.section("Check that it works"));
    terminal.expect("pay", REPLAYED);

    terminal.expect(
        "oncegate keys show --format json $(oncegate keys list | awk '/completed/ { print $1 }')",
        r#"…"retention_seconds": 86400.0,"#,
    );
    terminal.expect_payments(1);
}
