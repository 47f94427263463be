//! Instances that are still running on the source: none executes a request that the destination
//! does not know.

use std::{thread, time::Duration};

use serde_json::json;

use super::{
    concurrently, expect_copied, expect_unavailable, hold_after_listing, mark_of, migrate, order,
    start_migration, upstream, wait_for_mark,
};
use crate::support::{
    admin::{id_of, resolve, single_record},
    backend::Backend,
    client::{Req, parallel},
    fault_relay::FaultRelay,
    keys::{expect_failure, expect_success},
    metrics::Scrape,
    postgres::PostgresServer,
    proxy::Proxy,
    redis::RedisServer,
    redis_topology::RedisCluster,
    upstream::Upstream,
};

const MIGRATIONS: usize = 20;

/// The time between the requests to one instance.
const PACE: Duration = Duration::from_millis(100);

#[test]
fn twenty_moves_from_postgres_under_traffic_execute_nothing_twice() {
    let server = PostgresServer::start_with(&["max_connections = 250"]);
    let source = Backend::Postgres(server);
    parallel(MIGRATIONS, |number| move_under_traffic(&source, number));
}

#[test]
fn twenty_moves_from_redis_under_traffic_execute_nothing_twice() {
    let source = Backend::redis();
    parallel(MIGRATIONS, |number| move_under_traffic(&source, number));
}

fn move_under_traffic(source: &Backend, number: usize) {
    let upstream = Upstream::payments();
    let [old, new] = [source, &Backend::Embedded].map(|backend| {
        backend
            .proxy(&upstream)
            .set("store", &format!("namespace = 'move-{number}'"))
            .set("store", "timeout = '5s'")
    });
    let old_proxy = old.start();

    let mut keys = Vec::new();
    let mut send_new_key = || {
        let key = format!("key-{}", keys.len());
        let response = old_proxy.send(&Req::pay(&key));
        keys.push(key);
        response
    };
    send_new_key().assert_executed(201);

    let migration = start_migration(&source.url(), &new);
    while !migration.is_finished() {
        send_new_key();
        thread::sleep(PACE);
    }
    expect_success(migration.join().unwrap());
    send_new_key().assert_problem(503, "store-unavailable", "not-executed");

    let new_proxy = new.start();
    for key in &keys {
        assert_eq!(new_proxy.send(&Req::pay(key)).status, 201, "{key}");
        assert_eq!(upstream.executions(key), 1, "{key}");
    }
}

#[test]
fn every_instance_stops_using_the_source() {
    concurrently(&[
        || running_and_paused_instances_stop(&Backend::postgres()),
        || running_and_paused_instances_stop(&Backend::redis()),
        instance_that_cannot_read_the_mark_stops,
        read_only_role_sets_the_mark_or_fails,
        abort_resumes_the_instances_and_fails_the_run,
        cluster_stops_without_the_node_of_the_settings,
        cluster_without_a_mark_needs_no_node_for_the_settings,
    ]);
}

fn read_only_role_sets_the_mark_or_fails() {
    let (upstream, _) = upstream();
    let server = PostgresServer::start();
    let running = Proxy::builder(&upstream).store(&server.url()).start();
    running.send(&order("small")).assert_executed(201);

    server.sql(
        "CREATE ROLE reader LOGIN IN ROLE app;
         ALTER ROLE reader SET default_transaction_read_only = on;
         ALTER TABLE oncegate.settings ADD CONSTRAINT frozen CHECK (false) NOT VALID",
    );
    let url = server.url().replace("app@", "reader@");
    let new = Backend::Embedded.proxy(&upstream);
    expect_failure(&migrate(&url, &new, &[]), 69, "frozen");

    server.sql("ALTER TABLE oncegate.settings DROP CONSTRAINT frozen");
    expect_copied(migrate(&url, &new, &[]), 1, 0);
    expect_unavailable(&running, "new");
    new.start().send(&order("new")).assert_executed(201);
    assert_eq!(upstream.executions("new"), 1);
}

fn running_and_paused_instances_stop(source: &Backend) {
    let (upstream, latch) = upstream();
    let instance_relay = FaultRelay::start(source.address());
    let old = source
        .proxy(&upstream)
        .store(&source.url_through(&instance_relay))
        .defaults("store_down = 'bypass'");
    let running = old.start();
    let paused = source.proxy(&upstream).start();
    running.send(&order("small")).assert_executed(201);
    running.send(&order("lost"));
    let mut held_client = order("held").begin(running.address());
    latch.wait_for_waiters(1);
    paused.sigstop();

    let new = Backend::Embedded.proxy(&upstream);
    let relay = FaultRelay::start(source.address());
    let migration = start_migration(&source.url_through(&relay), &new);
    wait_for_mark(&running);
    expect_unavailable(&running, "new");
    expect_unavailable(&running, "small");
    running.wait_not_ready();
    assert!(running.admin_get("/readyz").text().contains("store: moved"));

    // Neither an operator, a reload nor a start changes the marked store.
    let unknown = id_of(&single_record(&running, "state=unknown"));
    let verdict = json!({ "executed": false, "reason": "a test" });
    assert_eq!(resolve(&running, &unknown, verdict).status, 503);
    let with_route = old.clone().route("name = 'added'\npath = '/added'");
    let refusal = running.reload(&with_route).unwrap_err();
    assert!(refusal.contains("marked as moved"), "{refusal}");
    let late = source.proxy(&upstream).flag("--accept-config-change");
    let (code, log) = late.start_expecting_exit();
    assert!(code == 78 && log.contains("--abort"), "{log}");

    // The request ends only after the migration has seen its claim.
    hold_after_listing(source, &relay);
    latch.open();
    assert_eq!(held_client.response().idempotency_status(), "executed");
    relay.restore();
    expect_copied(migration.join().unwrap(), 3, 0);

    // This request is already waiting when the instance wakes up.
    let mut waiting_client = order("new").begin(paused.address());
    paused.sigcont();
    let response = waiting_client.response();
    response.assert_problem(503, "store-unavailable", "not-executed");

    instance_relay.cut();
    running.wait_until("the outage is noticed", || {
        running.admin_get("/readyz").text().contains("unreachable")
    });
    expect_unavailable(&running, "new");

    let proxy = new.start();
    proxy.send(&order("held")).assert_replayed(201);
    proxy.send(&order("new")).assert_executed(201);
    assert_eq!(upstream.executions_total(), 4);
}

fn instance_that_cannot_read_the_mark_stops() {
    let (upstream, _) = upstream();
    let source = Backend::redis();
    let relay = FaultRelay::start(source.address());
    let old = source
        .proxy(&upstream)
        .store(&source.url_through(&relay))
        .defaults("store_down = 'bypass'");
    let proxy = old.start();
    proxy.send(&order("small")).assert_executed(201);

    // From now on, this instance's reads of the settings fail, but its claims work.
    let Backend::Redis(server) = &source else {
        unreachable!()
    };
    server.command(&["LPUSH", "oncegate:the-list", "item"]);
    relay.rewrite_requests(b"oncegate:settings", b"oncegate:the-list");

    let new = Backend::Embedded.proxy(&upstream);
    expect_copied(migrate(&source.url(), &new, &[]), 1, 0);
    proxy.wait_log_text("cannot read the ID settings");
    let readiness = proxy.admin_get("/readyz");
    assert_eq!(readiness.status, 503);
    assert!(readiness.text().contains("cannot read the ID settings"));
    let gauge = "oncegate_store_claims_suspended{reason=\"settings_unreadable\"}";
    assert_eq!(Scrape::fetch(&proxy).get(gauge), 1.0);

    expect_unavailable(&proxy, "new");
    assert_eq!(upstream.executions_total(), 1);
}

fn abort_resumes_the_instances_and_fails_the_run() {
    let (upstream, _) = upstream();
    let source = Backend::redis();
    let old = source.proxy(&upstream);
    let proxy = old.start();
    proxy.send(&order("small")).assert_executed(201);

    let new = Backend::Embedded.proxy(&upstream);
    let migration = start_migration(&source.url(), &new);
    wait_for_mark(&proxy);
    let text = expect_success(migrate(&source.url(), &new, &["--abort"]));
    assert!(text.contains("empty the destination"), "{text}");

    proxy.wait_ready();
    proxy.send(&order("small")).assert_replayed(201);
    proxy.send(&order("new")).assert_executed(201);
    expect_failure(&migration.join().unwrap(), 1, "mark was removed");
    assert_eq!(mark_of(&source, &old), None);

    let text = expect_success(migrate(&source.url(), &new, &["--abort"]));
    assert!(text.contains("is not marked"), "{text}");
    assert_eq!(upstream.executions_total(), 2);
}

fn kill_node_of_the_settings(cluster: &mut RedisCluster) -> usize {
    let node = cluster.owner(cluster.slot("oncegate:settings"));
    cluster.nodes[node].kill();
    node
}

fn cluster_stops_without_the_node_of_the_settings() {
    let (mut cluster, upstream) = (RedisCluster::start(3, 0), Upstream::payments());
    let proxy = Proxy::builder(&upstream).store(&cluster.url()).start();
    proxy.sigstop();

    let new = Backend::Embedded.proxy(&upstream);
    expect_success(migrate(&cluster.url(), &new, &[]));
    kill_node_of_the_settings(&mut cluster);
    proxy.sigcont();

    for key in 0..20 {
        expect_unavailable(&proxy, &format!("k{key}"));
    }
    wait_for_mark(&proxy);
    assert_eq!(upstream.executions_total(), 0);
}

fn cluster_without_a_mark_needs_no_node_for_the_settings() {
    let (mut cluster, upstream) = (RedisCluster::start(3, 0), Upstream::payments());
    let proxy = Proxy::builder(&upstream).store(&cluster.url()).start();
    let keys = || (0..20).map(|key| order(&format!("k{key}")));

    // An aborted move must leave no mark on any node.
    let new = Backend::Embedded.proxy(&upstream);
    let migration = start_migration(&cluster.url(), &new);
    let count_copies = |node: &RedisServer| node.command(&["KEYS", "*:moved"]).matches('{').count();
    proxy.wait_until("each partition is marked", || {
        cluster.nodes.iter().map(count_copies).sum::<usize>() == 64
    });
    wait_for_mark(&proxy);
    expect_success(migrate(&cluster.url(), &new, &["--abort"]));
    proxy.wait_ready();

    // The polls are a second apart, so the last read of the settings is then too old.
    let down = kill_node_of_the_settings(&mut cluster);
    cluster.wait_migration_checks((down + 1) % 3, 12);
    assert_ne!(migration.join().unwrap().code, 0);
    let executed = keys().filter(|key| proxy.send(key).status == 201).count();

    cluster.nodes[down].restart();
    for key in keys() {
        assert_eq!(proxy.send_until_settled(&key).status, 201);
    }
    assert_eq!(executed, 20 - cluster.nodes[down].record_keys().len());
    assert_eq!(upstream.executions_total(), 20);
}
