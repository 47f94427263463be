//! Tests `redis+cluster://`: routing by slot, failover, slot migration and node outages.

use super::*;
use crate::{
    all_stores::admin_records::{execute_and_disconnect, list_all},
    support::redis_topology::RedisCluster,
};

#[test]
fn records_are_distributed_across_nodes() {
    let cluster = RedisCluster::start(3, 0);
    let upstream = Upstream::payments();
    let proxy = proxy_on(&cluster.url(), &upstream).start();
    let keys: Vec<_> = (0..30).map(|number| format!("k{number}")).collect();
    for key in &keys {
        proxy.send(&Req::pay(key)).expect(201, "", "executed");
    }
    for key in &keys {
        proxy.send(&Req::pay(key)).expect(201, "", "replayed");
    }
    let found: Vec<_> = cluster.nodes.iter().map(|node| record_keys(node).len()).collect();
    assert!(found.iter().all(|count| *count > 0) && found.iter().sum::<usize>() == 30, "{found:?}");
    // One seed node is enough to discover the cluster.
    let seed = format!("redis+cluster://127.0.0.1:{}", cluster.nodes[2].port());
    let other = proxy_on(&seed, &upstream).start();
    for key in &keys {
        other.send(&Req::pay(key)).expect(201, "", "replayed");
    }
    assert_eq!(upstream.executions_total(), 30);
}

#[test]
fn unknown_records_are_found_by_reference_on_every_node() {
    let cluster = RedisCluster::start(3, 0);
    let upstream = Upstream::start(execute_and_disconnect());
    let proxy = proxy_on(&cluster.url(), &upstream).defaults("reference = [\"key\"]").start();
    for key in (10..40).map(|number| format!("order-{number}")) {
        let problem = proxy.send(&Req::pay(&key)).expect(502, "outcome-unknown", "unknown").json();
        let found = list_all(&proxy, &format!("state=unknown&search={key}"));
        // A scan can return a record twice.
        assert!(found.iter().all(|record| record["id"] == problem["record_id"]), "{found:?}");
        assert_eq!(found[0]["references"]["key"], key);
    }
    assert!(cluster.nodes.iter().all(|node| !record_keys(node).is_empty()));
    assert_eq!(upstream.executions_total(), 30);
}

#[test]
fn killed_primary_fails_over_without_duplicates() {
    let mut cluster = RedisCluster::start(3, 1);
    let upstream = Upstream::payments();
    let proxy = proxy_on(&cluster.url(), &upstream).set("store", "wait_replicas = 1").start();
    let load = under_load(&proxy, &upstream, || {
        cluster.nodes[1].kill();
        cluster.wait_healthy();
        let recovered = Instant::now();
        // The promoted node cannot satisfy `wait_replicas` until the old primary rejoins as its replica.
        cluster.nodes[1].restart();
        cluster.wait_healthy();
        proxy.wait_ready();
        let ready_after = recovered.elapsed();
        eprintln!("ready {ready_after:?} after the cluster recovered");
    });
    expect_replays(&proxy, &upstream, &load);
}

#[test]
fn slot_migration_under_load_causes_no_loss_or_duplicates() {
    let cluster = RedisCluster::start(3, 0);
    let upstream = Upstream::payments();
    let proxy = proxy_on(&cluster.url(), &upstream).start();
    for number in 0..20 {
        proxy.send(&Req::pay(&format!("before{number}"))).expect(201, "", "executed");
    }
    let load = under_load(&proxy, &upstream, || {
        for node in 0..3 {
            let slots: Vec<_> =
                record_keys(&cluster.nodes[node]).iter().take(12).map(|redis_key| cluster.slot(redis_key)).collect();
            for slot in slots {
                if cluster.owner(slot) == node {
                    cluster.begin_slot_migration(slot, (node + 1) % 3);
                    thread::sleep(Duration::from_millis(5));
                    cluster.finish_slot_migration(slot, (node + 1) % 3);
                }
            }
        }
    });
    assert_eq!(load.unknown, 0);
    expect_replays(&proxy, &upstream, &load);
    for number in 0..20 {
        proxy.send(&Req::pay(&format!("before{number}"))).expect(201, "", "replayed");
    }
    assert_eq!(upstream.executions_total(), load.executed.len() + 20);
}

#[test]
fn node_outage_does_not_bypass_records_on_other_nodes() {
    let mut cluster = RedisCluster::start(3, 0);
    let upstream = Upstream::payments();
    let proxy = proxy_on(&cluster.url(), &upstream).defaults("store_down = \"bypass\"").start();
    for number in 0..30 {
        proxy.send(&Req::pay(&format!("k{number}"))).expect(201, "", "executed");
    }
    let reachable = record_keys(&cluster.nodes[1]).len() + record_keys(&cluster.nodes[2]).len();
    cluster.nodes[0].kill();
    proxy.wait_not_ready();
    let retries: Vec<_> = (0..30).map(|number| proxy.send(&Req::pay(&format!("k{number}")))).collect();
    let count = |status: &str| retries.iter().filter(|retry| retry.idempotency_status() == status).count();
    assert_eq!((count("replayed"), count("unprotected")), (reachable, 30 - reachable));
    assert_eq!(upstream.executions_total(), 60 - reachable);
}

#[test]
fn unfinished_slot_migration_does_not_block_requests() {
    let cluster = RedisCluster::start(3, 0);
    let upstream = Upstream::payments();
    let owner = cluster.owner(100);
    cluster.begin_slot_migration(100, (owner + 1) % 3);
    // As the first instance on this cluster, it writes the slot markers.
    let proxy = proxy_on(&cluster.url(), &upstream).start();
    for number in 0..12 {
        proxy.send(&Req::pay(&format!("k{number}"))).expect(201, "", "executed");
    }
    let slot = cluster.slot(&record_keys(&cluster.nodes[owner])[0]);
    cluster.begin_slot_migration(slot, (owner + 1) % 3);
    assert_eq!(list_all(&proxy, "limit=500").len(), 12);
    for number in 0..12 {
        proxy.send(&Req::pay(&format!("k{number}"))).expect(201, "", "replayed");
    }
}

#[test]
fn node_outage_returns_503_only_for_its_keys() {
    let mut cluster = RedisCluster::start(3, 0);
    let upstream = Upstream::payments();
    let proxy = proxy_on(&cluster.url(), &upstream).start();
    cluster.nodes[0].kill();
    proxy.wait_not_ready();
    let statuses: Vec<_> = (0..30).map(|number| proxy.send(&Req::pay(&format!("k{number}"))).status).collect();
    let count = |status| statuses.iter().filter(|response| **response == status).count();
    assert!(count(503) > 0 && count(201) > 10 && count(503) + count(201) == 30, "{statuses:?}");
    assert_eq!(upstream.executions_total(), count(201));
    cluster.nodes[0].restart();
    proxy.wait_ready();
    for number in 0..30 {
        proxy.send_until_settled(&Req::pay(&format!("k{number}")));
    }
    assert_eq!(upstream.executions_total(), 30);
}

#[test]
fn preflight_of_a_node_with_one_slot_does_not_try_keys_one_by_one() {
    let cluster = RedisCluster::start_with_spare(3, 1);
    cluster.move_slot(100, 3);
    let upstream = Upstream::payments();
    let proxy = proxy_on(&cluster.url(), &upstream).start();
    let stats = || cluster.nodes[3].command(&["INFO", "commandstats"]);
    proxy.wait_until("the node is polled", || stats().contains("cmdstat_evalsha:"));
    let stats = stats();
    assert!(
        stats.lines().all(|line| !line.starts_with("cmdstat_eval:") || line.contains("rejected_calls=0")),
        "{stats}"
    );
}

#[test]
fn wrong_topology_or_password_is_rejected_at_startup() {
    let cluster = RedisCluster::start(3, 0);
    let single = RedisServer::start_with(&[]);
    let upstream = Upstream::payments();
    let (code, log) = proxy_on(&cluster.nodes[0].url(), &upstream).start_expecting_exit();
    assert!(code == 69 && log.contains("redis+cluster://"), "{code}: {log}");
    let (code, log) = proxy_on(&single.url().replace("redis://", "redis+cluster://"), &upstream).start_expecting_exit();
    assert!(code == 69 && log.contains("not a cluster node"), "{code}: {log}");
    let (code, log) = proxy_on(&cluster.url().replace("://", "://:wrong-canary@"), &upstream).start_expecting_exit();
    assert!(code == 69 && log.contains("store.url") && !log.contains("wrong-canary"), "{code}: {log}");
}
