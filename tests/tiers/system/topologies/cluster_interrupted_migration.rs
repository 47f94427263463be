//! A slot migration that is interrupted leaves records on a node that requests do not reach.

use super::*;
use crate::support::redis_topology::RedisCluster;

const KEYS: usize = 40;
const INTERRUPTED: &str = "was interrupted, so records may be on a node";

/// The missing records also look like a rollback. Its quarantine must not be what prevents the
/// duplicates.
fn proxy_on(url: &str, upstream: &Upstream) -> ProxyBuilder {
    long_lease_proxy_on(url, upstream).set("store", "quarantine = \"1s\"")
}

/// Executes the keys, and moves the records of node 0, but not its epochs, to `to`. Returns their
/// slots and number.
fn begin_migrations(cluster: &RedisCluster, proxy: &Proxy, to: usize) -> (Vec<u16>, usize) {
    expect_all(proxy, "executed");
    let (slots, records) = (cluster.used_slots(0), cluster.nodes[0].record_keys());
    slots
        .iter()
        .for_each(|slot| cluster.begin_slot_migration(*slot, to));
    records
        .iter()
        .for_each(|record| cluster.migrate_keys(0, to, &[record]));
    (slots, records.len())
}

fn expect_all(proxy: &Proxy, status: &str) {
    for key in 0..KEYS {
        proxy
            .send_until_settled(&Req::pay(&format!("k{key}")))
            .assert_marked(201, status);
    }
}

/// Retries all keys until only the `moved` ones are refused. None may execute.
fn expect_refused(proxy: &Proxy, upstream: &Upstream, moved: usize) {
    proxy.wait_until("the other records are replayed", || {
        let replays = (0..KEYS)
            .filter(|key| proxy.send(&Req::pay(&format!("k{key}"))).is_replay())
            .count();
        assert_eq!(upstream.executions_total(), KEYS);
        replays == KEYS - moved
    });
    proxy.wait_log_text(INTERRUPTED);
}

fn expect_repaired(cluster: &RedisCluster, proxy: &Proxy, upstream: &Upstream) {
    cluster.run_tool("fix", &["--cluster-replace", "--cluster-yes"]);
    proxy.wait_ready();
    expect_all(proxy, "replayed");
    proxy
        .send_until_settled(&Req::pay("new"))
        .assert_executed(201);
    assert_eq!(upstream.executions_total(), KEYS + 1);
}

#[test]
fn failover_of_the_exporting_node_causes_no_duplicate() {
    let (cluster, upstream) = (RedisCluster::start(3, 1), Upstream::payments());
    let builder = proxy_on(&cluster.url(), &upstream).set("store", "wait_replicas = 1");
    let proxy = builder.start();
    cluster.wait_replicated();

    let (_, moved) = begin_migrations(&cluster, &proxy, 1);
    cluster.failover(3);
    // Valkey replicates the state of a migration, so a failover does not interrupt it.
    if cluster.nodes[3]
        .command(&["CLUSTER", "NODES"])
        .contains("->-")
    {
        expect_all(&proxy, "replayed");
        return;
    }
    expect_refused(&proxy, &upstream, moved);

    expect_refused(&builder.skip_ready_wait().start(), &upstream, moved);
    expect_repaired(&cluster, &proxy, &upstream);
}

#[test]
fn cancelled_migration_to_a_node_without_slots_causes_no_duplicate() {
    let (cluster, upstream) = (RedisCluster::start_with_spare(3, 1), Upstream::payments());
    // Only the cluster can tell oncegate of the importing node.
    let url = format!("redis+cluster://127.0.0.1:{}", cluster.nodes[0].port());
    let builder = proxy_on(&url, &upstream).defaults("store_down = \"bypass\"");
    let (slots, moved) = begin_migrations(&cluster, &builder.start(), 3);
    let cancel_on = |node: usize| {
        for slot in &slots {
            cluster.nodes[node].command(&["CLUSTER", "SETSLOT", &slot.to_string(), "STABLE"]);
        }
    };
    let during = builder.start();
    cancel_on(0);
    expect_refused(&during, &upstream, moved);
    let after = builder.skip_ready_wait().start();
    expect_refused(&after, &upstream, moved);
    drop(during);

    // The records stay on the importing node, although it no longer says so.
    cancel_on(3);
    cluster.nodes[3].command(&["CONFIG", "RESETSTAT"]);
    after.wait_until("the keys are counted three more times", || {
        let stats = cluster.nodes[3].command(&["INFO", "commandstats"]);
        let calls = stats
            .split_once("countkeysinslot:calls=")
            .and_then(|(_, rest)| rest.split_once(','));
        calls.is_some_and(|(calls, _)| calls.parse::<usize>().unwrap() >= 3 * slots.len())
    });
    expect_refused(&after, &upstream, moved);
    for slot in &slots {
        cluster.nodes[3].command(&[
            "CLUSTER",
            "SETSLOT",
            &slot.to_string(),
            "IMPORTING",
            &cluster.id(0),
        ]);
    }
    expect_repaired(&cluster, &after, &upstream);
}

#[test]
fn new_keys_are_refused_while_no_node_answers_the_check() {
    let (mut cluster, upstream) = (RedisCluster::start(2, 0), Upstream::payments());
    let proxy = proxy_on(&cluster.url(), &upstream)
        .defaults("store_down = 'bypass'")
        .start();
    proxy.send(&Req::pay("old")).assert_executed(201);

    // The check's connections cannot be opened again, and the others stay logged in.
    for node in &mut cluster.nodes {
        node.command(&["CONFIG", "SET", "requirepass", "secret"]);
        node.set_password(Some("secret"));

        let clients = node.command(&["CLIENT", "LIST"]);
        for client in clients
            .lines()
            .filter(|line| line.contains("cmd=cluster|nodes"))
        {
            let id = client.split(['=', ' ']).nth(1).unwrap();
            node.command(&["CLIENT", "KILL", "ID", id]);
        }
    }
    proxy.wait_not_ready();
    proxy.wait_log_text("no primary answers CLUSTER NODES");
    proxy
        .send(&Req::pay("new"))
        .assert_problem(503, "store-unavailable", "not-executed");
    proxy.send(&Req::pay("old")).assert_replayed(201);

    for node in &cluster.nodes {
        node.command(&["CONFIG", "SET", "requirepass", ""]);
    }
    proxy.wait_ready();
    proxy.send(&Req::pay("new")).assert_executed(201);
    assert_eq!(upstream.executions_total(), 2);
}
