//! Commands that read the whole store show their progress, but only on a terminal.

use serde_json::json;

use crate::support::{
    client::Req,
    keys::{expect_success, records, run_shell},
    proxy::Proxy,
    redis::RedisServer,
    scripts::execute_and_disconnect,
    upstream::Upstream,
};

const ERASE_LINE: &str = "\x1b[2K";

#[test]
fn progress_appears_only_on_a_terminal_and_is_erased() {
    let (upstream, source) = (Upstream::payments(), RedisServer::start());
    let proxy = Proxy::builder(&upstream).store(&source.url()).start();
    proxy.send(&Req::pay("k")).assert_executed(201);

    let destination = RedisServer::start();
    let config = Proxy::builder(&upstream).store(&destination.url());
    config.write();
    let migrate = format!(
        "migrate --dry-run --from {} --config {}",
        source.url(),
        config.file().display()
    );

    for (command, progress) in [
        ("keys list", "read 1 record"),
        (
            "keys purge --status 400 --all-ages --reason r",
            "purged 0 of 1 record so far",
        ),
        (migrate.as_str(), "records of the source"),
    ] {
        let piped = run_shell(&proxy, &format!("oncegate {command}"));
        assert!(!piped.stderr.contains(progress), "{piped:?}");

        // `script` provides the terminal, and prints what was written to it.
        let script = format!("TERM=xterm script -qec '\"$BINARY\" {command} > out' /dev/null");
        let terminal = expect_success(run_shell(&proxy, &script));
        assert!(terminal.contains(progress), "{terminal:?}");
        assert!(terminal.ends_with(ERASE_LINE), "{terminal:?}");
        assert_eq!(run_shell(&proxy, "cat out").stdout, piped.stdout);
    }
}

#[test]
fn verdict_file_shows_the_progress_of_both_passes() {
    let upstream = Upstream::start(execute_and_disconnect());
    let proxy = Proxy::builder(&upstream).start();
    assert_eq!(proxy.send(&Req::pay("k")).status, 502);

    let mut rows = records(&proxy, &[]);
    (rows[0]["verdict"], rows[0]["status"]) = (json!("executed"), json!(201));
    std::fs::write(proxy.config.dir().join("rows"), json!(rows).to_string()).unwrap();

    let command = "keys resolve --from rows --dry-run --reason r";
    let piped = run_shell(&proxy, &format!("oncegate {command}"));
    assert_eq!(piped.stderr, "");

    for redirection in ["> out", "| cat > out"] {
        let script =
            format!("TERM=xterm script -qec '\"$BINARY\" {command} {redirection}' /dev/null");
        let terminal = expect_success(run_shell(&proxy, &script));

        for progress in ["shared references: read 0 rows", "finished row 1/1"] {
            assert!(terminal.contains(progress), "{terminal:?}");
        }
        assert!(terminal.ends_with(ERASE_LINE), "{terminal:?}");
        assert_eq!(run_shell(&proxy, "cat out").stdout, piped.stdout);
    }
}
