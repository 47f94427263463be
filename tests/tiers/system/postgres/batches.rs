//! Concurrent writes share a commit, but not their failures.

use super::{expect_service, expect_unavailable, proxy};
use crate::support::{
    client::{Req, parallel},
    postgres::PostgresServer,
    upstream::{Script, Upstream},
};

#[test]
fn concurrent_writes_share_commits_and_four_connections() {
    let (postgres, upstream) = (PostgresServer::start(), Upstream::payments());
    let proxy = proxy(&upstream, &postgres.url())
        .set("store", "timeout = \"5s\"")
        .start();

    // Notes the transaction of each write, and makes the first ones wait until the gate is opened.
    postgres.sql(
        "CREATE TABLE writes (transaction xid8); CREATE TABLE gate (); \
         GRANT ALL ON writes, gate TO app;
         CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
             WHILE NOT EXISTS (TABLE public.gate) LOOP PERFORM pg_sleep(0.01); END LOOP;
             INSERT INTO public.writes VALUES (pg_current_xact_id());
             RETURN NEW;
         END $$;
         CREATE TRIGGER note BEFORE INSERT ON oncegate.records \
         FOR EACH ROW WHEN (NEW.namespace = 'oncegate') EXECUTE FUNCTION note()",
    );
    let clients: Vec<_> = (0..60)
        .map(|key| Req::pay(&format!("k{key}")).begin(proxy.address()))
        .collect();
    postgres.wait_for(
        "SELECT count(*) > 0 FROM pg_stat_activity WHERE wait_event = 'PgSleep'",
        "t",
    );

    postgres.sql("INSERT INTO gate DEFAULT VALUES");
    for mut client in clients {
        client.response().assert_executed(201);
    }
    assert_eq!(
        postgres.sql("SELECT count(*), count(DISTINCT transaction) < 30 FROM writes"),
        "60|t"
    );
    assert_eq!(
        postgres.sql("SELECT count(*) <= 4 FROM pg_stat_activity WHERE usename = 'app'"),
        "t"
    );
    assert_eq!(upstream.executions_total(), 60);
}

#[test]
fn locked_and_failing_rows_affect_only_their_own_requests() {
    const BAD: usize = 8;
    let (postgres, upstream) = (PostgresServer::start(), Upstream::payments());
    let proxy = proxy(&upstream, &postgres.url())
        .route("name = \"bad\"\npath = \"/bad\"")
        .start();

    for key in 0..BAD {
        expect_service(&proxy, &upstream, &format!("locked-{key}"));
    }

    // The rows have expired, so a new claim must replace them.
    postgres
        .sql("UPDATE oncegate.records SET expires_at = now(), tombstones_expire_at = 'infinity'");
    postgres.sql("ALTER TABLE oncegate.records ADD CHECK (route <> 'bad')");
    let lock = postgres.begin("SELECT FROM oncegate.records FOR UPDATE");
    parallel(3 * BAD, |client| {
        if client < 2 * BAD {
            let key = format!("locked-{client}");
            let request = if client < BAD {
                Req::pay(&key)
            } else {
                Req::post("/bad").auth("a").key(&key)
            };
            proxy
                .send(&request)
                .assert_problem(503, "store-unavailable", "not-executed");
            return;
        }
        for round in 0..20 {
            let request = Req::pay(&format!("k{client}-{round}"));
            proxy.send(&request).assert_executed(201);
            proxy.send(&request).assert_replayed(201);
        }
    });
    assert_eq!(upstream.executions_total(), BAD + BAD * 20);

    drop(lock);
    proxy.send(&Req::pay("locked-0")).assert_executed(201);
}

#[test]
fn replays_work_among_the_claims_that_a_read_only_database_refuses() {
    let (postgres, upstream) = (PostgresServer::start(), Upstream::payments());
    let proxy = proxy(&upstream, &postgres.url())
        .set("store", "timeout = \"5s\"")
        .start();

    expect_service(&proxy, &upstream, "old");
    postgres.sql("ALTER DATABASE app SET default_transaction_read_only = on");
    postgres.terminate_sessions();
    proxy.wait_not_ready();
    parallel(16, |client| {
        expect_unavailable(&proxy, &upstream, &format!("k{client}"));
        proxy.send(&Req::pay("old")).assert_replayed(201);
    });
}

#[test]
fn reads_of_duplicates_leave_connections_for_writes() {
    let postgres = PostgresServer::start();
    let (upstream, latch) = Upstream::with_latch();
    let builder = proxy(&upstream, &postgres.url())
        .set("store", "timeout = \"60s\"")
        .defaults("lease = \"10m\"");
    let proxy = builder.route("name = \"slow\"\npath = \"/slow\"").start();
    let slow = Req::post("/slow").auth("a").key("slow");

    let mut first = slow.begin(proxy.address());
    upstream.wait_requests(1);

    // Makes every read wait until the gate is opened.
    postgres.sql(
        "CREATE TABLE gate (); GRANT ALL ON gate TO app;
         ALTER FUNCTION oncegate.read RENAME TO read_now;
         CREATE FUNCTION oncegate.read(text, bytea, integer) \
         RETURNS TABLE (head bytea, length integer, idle_us bigint)
         LANGUAGE plpgsql AS $$ BEGIN
             WHILE NOT EXISTS (TABLE public.gate) LOOP PERFORM pg_sleep(0.01); END LOOP;
             RETURN QUERY SELECT * FROM oncegate.read_now($1, $2, $3);
         END $$",
    );
    let duplicates: Vec<_> = (0..50).map(|_| slow.begin(proxy.address())).collect();
    postgres.wait_for(
        "SELECT count(*) >= 2 FROM pg_stat_activity WHERE wait_event = 'PgSleep'",
        "t",
    );

    upstream.set_script(Script::pay());
    for key in 0..20 {
        proxy
            .send(&Req::pay(&format!("k{key}")))
            .assert_executed(201);
    }

    postgres.sql("INSERT INTO gate DEFAULT VALUES");
    for mut duplicate in duplicates {
        duplicate
            .response()
            .assert_problem(409, "in-progress", "in-progress");
    }

    latch.open();
    first.response().assert_executed(201);
    assert_eq!(upstream.executions_total(), 21);
}
