//! While PostgreSQL cannot store a claim, new keys get 503. Afterwards, running executions store
//! their outcomes and service resumes.

use std::time::Instant;

use super::{expect_service, expect_unavailable, proxy};
use crate::support::{
    client::{Req, parallel},
    fault_relay::FaultRelay,
    postgres::{self, PostgresServer},
    upstream::Upstream,
};

/// Starts an outage while a request is executing, and ends it after that request has been answered.
fn survives(start: impl FnOnce(&mut PostgresServer), end: impl FnOnce(&mut PostgresServer)) {
    let (mut postgres, (upstream, latch)) = (PostgresServer::start(), Upstream::with_latch());
    let proxy = proxy(&upstream, &postgres.url())
        .set("store", "timeout = \"500ms\"")
        .start();
    latch.release_one();
    expect_service(&proxy, &upstream, "before");
    let mut running = Req::pay("running").begin(proxy.address());
    upstream.wait_requests(2);
    start(&mut postgres);
    latch.open();
    running.response().assert_marked(201, "unrecorded");
    expect_unavailable(&proxy, &upstream, "during");
    end(&mut postgres);
    for key in ["before", "running", "during", "after"] {
        expect_service(&proxy, &upstream, key);
    }
    proxy.wait_ready();
}

#[test]
fn crash_and_restart() {
    survives(PostgresServer::kill, PostgresServer::restart);
}

#[test]
fn hanging_server() {
    survives(|postgres| postgres.pause(), |postgres| postgres.resume());
}

#[test]
fn read_only_database() {
    // A session keeps this setting after it is reset, so oncegate has to reconnect.
    let set = |postgres: &mut PostgresServer| {
        postgres.sql("ALTER DATABASE app SET default_transaction_read_only = on");
        postgres.terminate_sessions();
    };
    survives(set, |postgres| {
        drop(postgres.sql("ALTER DATABASE app RESET ALL"))
    });
}

#[test]
fn read_only_database_gets_new_sessions_once_a_second() {
    for (options, replay_status) in [("", 201), ("?target_session_attrs=read-write", 503)] {
        let (postgres, upstream) = (PostgresServer::start(), Upstream::payments());
        let count_sessions = || -> u64 {
            let query = "SELECT sessions FROM pg_stat_database WHERE datname = 'app'";
            postgres.sql(query).parse().unwrap()
        };
        let proxy = proxy(&upstream, &format!("{}{options}", postgres.url()))
            .set("store", "timeout = '5s'")
            .defaults("store_down = 'bypass'")
            .start();
        expect_service(&proxy, &upstream, "old");

        postgres.sql("ALTER DATABASE app SET default_transaction_read_only = on");
        postgres.terminate_sessions();
        proxy.wait_not_ready();

        let (started, before) = (Instant::now(), count_sessions());
        for number in 0..100 {
            expect_unavailable(&proxy, &upstream, &format!("k{number}"));
            assert_eq!(proxy.send(&Req::pay("old")).status, replay_status);
        }

        // Periodic checks can need connections beside that of the requests.
        let sessions = count_sessions() - before;
        let allowed = 4 * (started.elapsed().as_secs() + 2);
        assert!(sessions <= allowed, "{sessions} > {allowed}");

        postgres.sql("ALTER DATABASE app RESET ALL");
        expect_service(&proxy, &upstream, "new");
        assert_eq!(upstream.executions_total(), 2);
    }
}

#[test]
fn no_free_connections() {
    let limit = |postgres: &mut PostgresServer| {
        postgres.sql("ALTER ROLE app CONNECTION LIMIT 0");
        postgres.terminate_sessions();
    };
    survives(limit, |postgres| {
        drop(postgres.sql("ALTER ROLE app CONNECTION LIMIT -1"))
    });
}

/// Makes every write fail with the error of a full disk, which only root could arrange.
const FILL_DISK: &str = "
    CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE disk_full; END';
    CREATE TRIGGER fail BEFORE INSERT OR UPDATE ON oncegate.records \
    FOR EACH ROW EXECUTE FUNCTION fail()";

#[test]
fn full_disk() {
    survives(
        |postgres| drop(postgres.sql(FILL_DISK)),
        |postgres| drop(postgres.sql("DROP FUNCTION fail CASCADE")),
    );
}

#[test]
fn cause_of_a_refused_claim_is_logged() {
    let (postgres, upstream) = (PostgresServer::start(), Upstream::payments());
    let proxy = proxy(&upstream, &postgres.url())
        .set("store", "timeout = \"5s\"")
        .defaults("lease = \"60s\"")
        .start();
    postgres.sql(FILL_DISK);
    expect_unavailable(&proxy, &upstream, "k1");
    proxy.wait_log_text("disk_full");
}

#[test]
fn known_key_is_replayed_and_new_key_is_not_bypassed_while_writes_fail() {
    for fault in [
        FILL_DISK,
        "ALTER DATABASE app SET default_transaction_read_only = on",
    ] {
        let (postgres, upstream) = (PostgresServer::start(), Upstream::payments());
        let proxy = proxy(&upstream, &postgres.url())
            .defaults("store_down = \"bypass\"")
            .start();

        expect_service(&proxy, &upstream, "k1");

        postgres.sql(fault);
        postgres.terminate_sessions();
        proxy
            .send_until_settled(&Req::pay("k1"))
            .assert_replayed(201);
        expect_unavailable(&proxy, &upstream, "k2");
        assert_eq!(
            (
                upstream.executions("k1"),
                postgres.sql("SELECT count(*) FROM oncegate.records WHERE namespace = 'oncegate'")
            ),
            (1, "1".into())
        );
    }
}

#[test]
fn server_that_refuses_connections_is_bypassed_only_once_it_is_down() {
    let (mut postgres, upstream) = (PostgresServer::start(), Upstream::payments());
    let url = format!("{}?target_session_attrs=read-write", postgres.url());
    let proxy = proxy(&upstream, &url)
        .defaults("store_down = \"bypass\"")
        .start();

    expect_service(&proxy, &upstream, "known");
    for (fault, logged, repair) in [
        ("NOLOGIN", "not permitted to log in", "LOGIN"),
        (
            "CONNECTION LIMIT 0",
            "too many connections",
            "CONNECTION LIMIT -1",
        ),
        (
            "SET default_transaction_read_only = on",
            "read-only",
            "RESET ALL",
        ),
    ] {
        postgres.sql(&format!("ALTER ROLE app {fault}"));
        postgres.terminate_sessions();
        proxy.wait_log("a failed login", |event| {
            let text = event.to_string();
            text.contains("cannot connect to the store") && text.contains(logged)
        });
        for key in ["known", "new"] {
            proxy
                .send(&Req::pay(key))
                .assert_problem(503, "store-unavailable", "not-executed");
        }
        assert_eq!(upstream.executions_total(), 1, "{fault}");

        postgres.sql(&format!("ALTER ROLE app {repair}"));
        expect_service(&proxy, &upstream, "known");
    }

    postgres.kill();
    proxy
        .send_until_settled(&Req::pay("new"))
        .assert_marked(201, "unprotected");
    assert_eq!(upstream.executions("new"), 1);
}

#[test]
fn exhausted_connections_do_not_cause_a_bypass_while_one_is_open() {
    let (postgres, upstream) = (PostgresServer::start(), Upstream::payments());
    postgres.sql("ALTER ROLE app CONNECTION LIMIT 1");
    let proxy = proxy(&upstream, &postgres.url())
        .defaults("store_down = \"bypass\"")
        .start();

    expect_service(&proxy, &upstream, "k1");
    for response in parallel(24, |_| proxy.send(&Req::pay("k1"))) {
        assert!(
            response.is_replay() || response.status == 503,
            "{:?}",
            response.summary()
        );
    }
    assert_eq!(upstream.executions("k1"), 1);
}

#[test]
fn lost_replies_are_recovered_with_the_same_token() {
    let (postgres, upstream) = (PostgresServer::start(), Upstream::payments());
    let relay = FaultRelay::start(postgres.address());
    let proxy = proxy(&upstream, &postgres::url(&[relay.address().port()])).start();

    for (lost, (key, write)) in [("k1", postgres::CLAIM), ("k2", postgres::OUTCOME)]
        .into_iter()
        .enumerate()
    {
        relay.lose_reply_to(write);
        proxy.send(&Req::pay(key)).assert_executed(201);
        relay.wait_lost_replies(lost + 1);
        proxy.send(&Req::pay(key)).assert_replayed(201);
        assert_eq!(upstream.executions(key), 1);
    }
}
