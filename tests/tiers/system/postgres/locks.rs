//! `oncegate doctor` fails while a maintenance job locks a table, or the server is too slow.

use super::{expect_service, proxy};
use crate::support::{
    doctor::{check_status, doctor, row},
    postgres::PostgresServer,
    upstream::Upstream,
};

#[test]
fn doctor_fails_and_names_the_lock() {
    let (postgres, upstream) = (PostgresServer::start(), Upstream::payments());
    let config = proxy(&upstream, &postgres.url()).set("store", "timeout = '3s'");
    let proxy = config.start();
    expect_service(&proxy, &upstream, "before");

    // These are the locks of `VACUUM FULL`, of `CREATE INDEX`, which allows reads, and of `VACUUM`.
    for (table, mode, locks, unknown) in [
        ("records", "ACCESS EXCLUSIVE", "fail", "fail"),
        ("settings", "ACCESS EXCLUSIVE", "fail", "warn"),
        ("records", "SHARE", "fail", "ok"),
        ("records", "SHARE UPDATE EXCLUSIVE", "ok", "ok"),
    ] {
        let _lock = postgres.begin(&format!("LOCK TABLE oncegate.{table} IN {mode} MODE"));

        let (code, rows) = doctor(&config.file());

        assert_eq!(check_status(&rows, "store locks"), locks, "{rows:?}");
        assert_eq!(check_status(&rows, "unknown outcomes"), unknown, "{rows:?}");
        if locks == "fail" {
            let expected = format!("holds a lock on oncegate.{table}");
            assert_eq!(code, 1, "{rows:?}");
            assert!(row(&rows, "store locks").contains(&expected), "{rows:?}");
        }
    }

    expect_service(&proxy, &upstream, "after");
}

#[test]
fn doctor_names_the_disk_and_the_timeout_of_a_slow_server() {
    let (postgres, upstream) = (PostgresServer::start(), Upstream::payments());
    let config = proxy(&upstream, &postgres.url());
    drop(config.start());
    let impatient = config.set("store", "timeout = '50ms'");
    impatient.write();
    let expect_advice = |check| {
        let (_, rows) = doctor(&impatient.file());
        assert_eq!(check_status(&rows, check), "fail", "{rows:?}");
        for suspect in ["disk", "store.timeout"] {
            assert!(row(&rows, check).contains(suspect), "{rows:?}");
        }
    };

    postgres.set("commit_siblings", "0");
    postgres.set("commit_delay", "100000");
    expect_advice("store sync");

    postgres.pause();
    expect_advice("store");
    postgres.resume();
}
