//! Statuses on a store that is full, lacks a replica, fails over or refuses them.

use serde_json::json;

use super::{
    assert_contains, diagnose, finding, reload,
    shared_store::{Holder, REDIS_INDEX, SharedStore, each_shared_store, run},
    start, with_route, write_status,
};
use crate::{
    redis::mentions_data_loss,
    support::{
        client::Req,
        instances::{entry_for, lists, wait_for_each_other},
        proxy::{Proxy, stop},
        report::{self, failing_kinds},
        upstream::Upstream,
    },
};

each_shared_store! {
    full_store_still_takes_statuses => full_store;
    failing_statuses_change_no_request_and_no_readiness => failing_statuses;
}

/// Waits until the report of `reader` has this many replays of `pay`, over all instances.
fn wait_for_replays(reader: &Proxy, replays: u32) {
    reader.wait_until("the report has the replays", || {
        report::route(reader, "pay")["all_instances"]["requests"]["replayed"] == replays
    });
}

fn full_store(store: &SharedStore) {
    let upstream = Upstream::payments();
    let config = || match store.holder() {
        Holder::Redis(_) => store.proxy(&upstream),
        Holder::Postgres(_) => store.proxy(&upstream).set("store", "max_size = '4MiB'"),
    };
    let first = with_route(config(), "enforce").start();
    first.send(&Req::pay("k1")).assert_executed(201);

    for server in store.redis_servers() {
        run(server, "CONFIG SET maxmemory 1");
    }
    if let Holder::Postgres(server) = store.holder() {
        server.sql(
            "INSERT INTO oncegate.records (namespace, id, state, written_at, expires_at, record)
             VALUES ('other', 'x', 'completed', now(), 'infinity', repeat('x', 5000000)::bytea)",
        );
    }
    first.wait_not_ready();
    first
        .send(&Req::pay("k2"))
        .assert_problem(503, "store-unavailable", "not-executed");

    let second = with_route(config(), "enforce").skip_ready_wait().start();
    wait_for_each_other(&[&first, &second]);
    let errors = || entry_for(&first, &second).unwrap()["errors"].take();
    first.wait_until("the second instance reports the store", || {
        errors() == json!(["store-full"])
    });
    assert_eq!(failing_kinds(&report::fetch(&first)), ["store-full"]);

    write_status(&second);
    assert_eq!(errors(), json!(["store-full"]), "after a reload");

    // A status that was stored does not show that there is room for a record.
    second
        .send(&Req::pay("k2"))
        .assert_problem(503, "store-unavailable", "not-executed");
    second.send(&Req::pay("k1")).assert_replayed(201);
    assert_eq!(upstream.executions_total(), 1);

    stop(second);
    assert!(lists(&first, &[&first]));
}

fn failing_statuses(store: &SharedStore) {
    let upstream = Upstream::payments();
    let [first, second] = start(store, &upstream, ["enforce", "enforce"]);

    match store.holder() {
        Holder::Redis(server) => run(server, &format!("SET {REDIS_INDEX} another-type")),
        Holder::Postgres(server) => {
            server.sql(
                "CREATE FUNCTION fail() RETURNS boolean LANGUAGE plpgsql \
                 AS 'BEGIN RAISE disk_full; END';
                 ALTER TABLE oncegate.records ENABLE ROW LEVEL SECURITY;
                 CREATE POLICY no_statuses ON oncegate.records \
                 USING (CASE namespace WHEN 'oncegate/status' THEN public.fail() ELSE true END)",
            );
        }
    }

    for key in ["k1", "k2", "k3", "k4", "k5", "k6"] {
        let output = reload(&first, &first.config);
        assert_contains(output.stdout + &output.stderr, "statuses");

        first.send(&Req::pay(key)).assert_executed(201);
        second.send(&Req::pay(key)).assert_replayed(201);
        assert_eq!(first.admin_get("/readyz").status, 200);
    }
    assert_eq!(upstream.executions_total(), 6);

    assert!(lists(&first, &[&first]));
    let note = finding(&first, "status-unreadable").unwrap();
    assert_eq!(note["severity"], "note");
    assert_contains(&note["title"], "cannot read the statuses");
    first.expect_no_problem();

    let (code, row) = diagnose(&first);
    assert_eq!((code, &row["verdict"]), (0, &json!("warn")), "{row}");
    stop(second);
}

#[test]
fn report_shows_this_instance_while_the_store_is_down() {
    let (mut store, upstream) = (SharedStore::redis(), Upstream::payments());
    let [first, second] = start(&store, &upstream, ["enforce", "enforce"]);
    let SharedStore::Redis(redis) = &mut store else {
        unreachable!()
    };

    redis.kill();
    assert!(lists(&first, &[&first]));
    assert!(finding(&first, "status-unreadable").is_some());
    stop(second);
}

#[test]
fn reload_gives_up_on_a_frozen_store_whatever_its_timeout() {
    let (store, upstream) = (SharedStore::redis(), Upstream::payments());
    let [proxy] = start(&store, &upstream, ["enforce"]);
    let digest = || store.status_of(&proxy)["routes_digest"].take();
    let SharedStore::Redis(redis) = &store else {
        unreachable!()
    };
    write_status(&proxy);
    let old_digest = digest();

    redis.pause();
    let output = reload(&proxy, &proxy.config.clone().defaults("retention = '48h'"));
    assert_contains(output.stdout + &output.stderr, "no reply within 1s");

    redis.resume();
    proxy.wait_until("the status has the new routes", || digest() != old_digest);
}

#[test]
fn status_does_not_wait_for_a_redis_replica() {
    let (mut store, upstream) = (SharedStore::sentinel(), Upstream::payments());
    let [first, second] = start(&store, &upstream, ["enforce", "enforce"]);
    first.send(&Req::pay("k1")).assert_executed(201);
    let SharedStore::Sentinel(redis) = &mut store else {
        unreachable!()
    };
    let primary = redis.primary();

    // Redis shows a write to others before its `WAIT` ends, so only the count can reveal one.
    let waits = redis.servers[primary].calls("wait");
    for _ in 0..10 {
        write_status(&second);
    }
    assert!(redis.servers[primary].calls("wait") < waits + 10);

    redis.servers[1 - primary].kill();
    expect_statuses_without_claims(&first, &second, &upstream);
}

#[test]
fn status_does_not_wait_for_a_postgres_standby() {
    let (mut store, upstream) = (SharedStore::postgres_with_standby(), Upstream::payments());
    // A claim without a standby takes several timeouts. With the usual one, the client gives up.
    let config = with_route(store.proxy(&upstream), "enforce").set("store", "timeout = '2s'");
    let [first, second] = [config.start(), config.start()];
    wait_for_each_other(&[&first, &second]);
    first.send(&Req::pay("k1")).assert_executed(201);
    let SharedStore::Postgres { standby, .. } = &mut store else {
        unreachable!()
    };

    drop(standby.take());
    expect_statuses_without_claims(&first, &second, &upstream);
}

/// Checks that statuses are updated while the store cannot replicate a claim. `k1` has executed.
fn expect_statuses_without_claims(first: &Proxy, second: &Proxy, upstream: &Upstream) {
    second.send(&Req::pay("k1")).assert_replayed(201);
    second
        .send(&Req::pay("k2"))
        .assert_problem(503, "store-unavailable", "not-executed");

    wait_for_replays(first, 1);
    assert_eq!(finding(first, "status-unreadable"), None);
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn statuses_follow_a_sentinel_failover() {
    survives_failover(SharedStore::sentinel());
}

#[test]
fn statuses_follow_a_cluster_failover() {
    survives_failover(SharedStore::cluster_with_replicas(1));
}

#[test]
fn statuses_follow_a_postgres_failover() {
    survives_failover(SharedStore::postgres_with_standby());
}

fn survives_failover(mut store: SharedStore) {
    let upstream = Upstream::payments();
    let [first, second] = start(&store, &upstream, ["enforce", "enforce"]);
    first.send(&Req::pay("k1")).assert_executed(201);

    match &mut store {
        SharedStore::Sentinel(redis) => {
            redis.failover();
            redis.wait_healthy();
        }
        SharedStore::Cluster(cluster) => {
            cluster.failover(cluster.owner(cluster.slot(REDIS_INDEX)) + 3);
            cluster.wait_replicated();
        }
        SharedStore::Postgres { primary, standby } => {
            primary.kill();
            *primary = standby.take().unwrap();
            primary.set("synchronous_standby_names", "");
            primary.promote();
        }
        SharedStore::Redis(_) => unreachable!("a single server cannot fail over"),
    }

    second
        .send_until_settled(&Req::pay("k1"))
        .assert_replayed(201);
    wait_for_replays(&first, 1);
    wait_for_each_other(&[&first, &second]);
    let counts = store.status_of(&second)["routes"]["pay"]["counts"].take();
    assert_eq!(counts["replayed"], 1);

    for proxy in [&first, &second] {
        assert!(!mentions_data_loss(&proxy.log_text()));
    }
    assert_eq!(upstream.executions_total(), 1);
}
