//! Tests `redis+cluster://`: routing by slot, failover, slot migration and node outages.

use std::{collections::HashSet, ops::Range};

use super::*;
use crate::support::{
    admin::list_all,
    client::parallel,
    doctor::{check_status, doctor, row},
    proxy::ADMIN_TOKEN,
    redis_topology::RedisCluster,
    scripts::execute_and_disconnect,
};

#[test]
fn records_are_distributed_across_nodes() {
    let cluster = RedisCluster::start(3, 0);
    let upstream = Upstream::payments();
    let proxy = proxy_on(&cluster.url(), &upstream).start();
    let keys: Vec<_> = (0..30).map(|number| format!("k{number}")).collect();

    for key in &keys {
        proxy.send(&Req::pay(key)).assert_executed(201);
    }
    for key in &keys {
        proxy.send(&Req::pay(key)).assert_replayed(201);
    }

    let found: Vec<_> = cluster
        .nodes
        .iter()
        .map(|node| node.record_keys().len())
        .collect();
    assert!(
        found.iter().all(|count| *count > 0) && found.iter().sum::<usize>() == 30,
        "{found:?}"
    );

    // One seed node is enough to discover the cluster.
    let seed = format!("redis+cluster://127.0.0.1:{}", cluster.nodes[2].port());
    let other = proxy_on(&seed, &upstream).start();
    for key in &keys {
        other.send(&Req::pay(key)).assert_replayed(201);
    }
    assert_eq!(upstream.executions_total(), 30);
}

#[test]
fn unknown_records_are_found_by_reference_on_every_node() {
    let cluster = RedisCluster::start(3, 0);
    let upstream = Upstream::start(execute_and_disconnect());
    let proxy = proxy_on(&cluster.url(), &upstream)
        .defaults("reference = [\"key\"]")
        .start();

    for key in (10..40).map(|number| format!("order-{number}")) {
        let problem = proxy
            .send(&Req::pay(&key))
            .assert_problem(502, "outcome-unknown", "unknown")
            .json();
        let found = list_all(&proxy, &format!("state=unknown&search={key}"));
        // A scan can return a record twice.
        assert!(
            found
                .iter()
                .all(|record| record["id"] == problem["record_id"]),
            "{found:?}"
        );
        assert_eq!(found[0]["references"]["key"], key);
    }
    assert!(
        cluster
            .nodes
            .iter()
            .all(|node| !node.record_keys().is_empty())
    );
    assert_eq!(upstream.executions_total(), 30);
}

#[test]
fn killed_primary_fails_over_without_duplicates() {
    let mut cluster = RedisCluster::start(3, 1);
    let upstream = Upstream::payments();
    let proxy = proxy_on(&cluster.url(), &upstream)
        .set("store", "wait_replicas = 1")
        .start();

    let load = under_load(&proxy, &upstream, || {
        cluster.nodes[1].kill();
        cluster.wait_healthy();
        let recovered = Instant::now();
        // The promoted node cannot satisfy `wait_replicas` until the old primary rejoins as its
        // replica.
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
        proxy
            .send(&Req::pay(&format!("before{number}")))
            .assert_executed(201);
    }

    let load = under_load(&proxy, &upstream, || {
        for node in 0..3 {
            for slot in cluster.used_slots(node).into_iter().take(12) {
                cluster.begin_slot_migration(slot, (node + 1) % 3);
                thread::sleep(Duration::from_millis(5));
                cluster.finish_slot_migration(slot, (node + 1) % 3);
            }
        }
    });
    assert_eq!((load.unknown, proxy.log_count("data loss")), (0, 0));
    expect_replays(&proxy, &upstream, &load);

    for number in 0..20 {
        proxy
            .send(&Req::pay(&format!("before{number}")))
            .assert_replayed(201);
    }
    assert_eq!(upstream.executions_total(), load.executed.len() + 20);
}

#[test]
fn node_outage_does_not_bypass_records_on_other_nodes() {
    let mut cluster = RedisCluster::start(3, 0);
    let upstream = Upstream::payments();
    let proxy = proxy_on(&cluster.url(), &upstream)
        .defaults("store_down = \"bypass\"")
        .start();

    for number in 0..30 {
        proxy
            .send(&Req::pay(&format!("k{number}")))
            .assert_executed(201);
    }

    let reachable = cluster.nodes[1].record_keys().len() + cluster.nodes[2].record_keys().len();
    cluster.nodes[0].kill();
    proxy.wait_not_ready();

    let retries: Vec<_> = (0..30)
        .map(|number| proxy.send(&Req::pay(&format!("k{number}"))))
        .collect();
    let count = |status: &str| {
        retries
            .iter()
            .filter(|retry| retry.idempotency_status() == status)
            .count()
    };
    assert_eq!(
        (count("replayed"), count("unprotected")),
        (reachable, 30 - reachable)
    );
    assert_eq!(upstream.executions_total(), 60 - reachable);
}

#[test]
fn unfinished_slot_migration_does_not_block_requests() {
    let cluster = RedisCluster::start(3, 0);
    let upstream = Upstream::payments();
    let slot = cluster.partition_slots()[0];
    let owner = cluster.owner(slot);
    cluster.begin_slot_migration(slot, (owner + 1) % 3);
    // As the first instance on this cluster, it creates the epochs.
    let proxy = proxy_on(&cluster.url(), &upstream).start();

    for number in 0..12 {
        proxy
            .send(&Req::pay(&format!("k{number}")))
            .assert_executed(201);
    }

    let slot = cluster.used_slots(owner).pop().unwrap();
    cluster.begin_slot_migration(slot, (owner + 1) % 3);
    assert_eq!(list_all(&proxy, "limit=500").len(), 12);

    for number in 0..12 {
        proxy
            .send(&Req::pay(&format!("k{number}")))
            .assert_replayed(201);
    }
}

#[test]
fn node_outage_returns_503_only_for_its_keys() {
    let mut cluster = RedisCluster::start(3, 0);
    let upstream = Upstream::payments();
    let proxy = proxy_on(&cluster.url(), &upstream).start();

    cluster.nodes[0].kill();
    proxy.wait_not_ready();

    let statuses: Vec<_> = (0..30)
        .map(|number| proxy.send(&Req::pay(&format!("k{number}"))).status)
        .collect();
    let count = |status| {
        statuses
            .iter()
            .filter(|response| **response == status)
            .count()
    };
    assert!(
        count(503) > 0 && count(201) > 10 && count(503) + count(201) == 30,
        "{statuses:?}"
    );
    assert_eq!(upstream.executions_total(), count(201));

    cluster.nodes[0].restart();
    proxy.wait_ready();
    for number in 0..30 {
        proxy.send_until_settled(&Req::pay(&format!("k{number}")));
    }
    assert_eq!(upstream.executions_total(), 30);
}

/// Asserts that the first `primaries` nodes each hold an equal share of the keys in `records`,
/// within 10%.
fn expect_equal_shares(cluster: &RedisCluster, primaries: usize, records: &HashSet<String>) {
    let count = |node: &RedisServer| {
        node.record_keys()
            .iter()
            .filter(|key| records.contains(*key))
            .count()
    };
    let (shares, equal): (Vec<_>, _) = (
        cluster.nodes.iter().map(count).collect(),
        records.len() / primaries,
    );
    assert_eq!(shares.iter().sum::<usize>(), records.len());
    assert!(
        shares[..primaries]
            .iter()
            .all(|share| share.abs_diff(equal) * 10 <= equal),
        "{shares:?}"
    );
}

#[test]
fn primaries_hold_equal_shares_before_and_after_a_rebalance_under_load() {
    let cluster = RedisCluster::start_with_spare(3, 1);
    let upstream = Upstream::payments();
    let proxy = long_lease_proxy_on(&cluster.url(), &upstream).start();

    parallel(4, |client| {
        for number in 0..500 {
            proxy
                .send_until_settled(&Req::pay(&format!("before{client}-{number}")))
                .assert_executed(201);
        }
    });

    let records: HashSet<_> = cluster
        .nodes
        .iter()
        .flat_map(RedisServer::record_keys)
        .collect();
    expect_equal_shares(&cluster, 3, &records);

    let load = under_load(&proxy, &upstream, || {
        cluster.run_tool("rebalance", &["--cluster-use-empty-masters"])
    });
    expect_equal_shares(&cluster, 4, &records);
    expect_replays(&proxy, &upstream, &load);
    assert_eq!((load.unknown, proxy.log_count("data loss")), (0, 0));
    assert_eq!(upstream.executions_total(), load.executed.len() + 2000);
}

#[test]
fn data_imported_from_a_single_server_is_replayed() {
    let (single, cluster, upstream) = (
        RedisServer::start(),
        RedisCluster::start(3, 0),
        Upstream::payments(),
    );

    let pay_all = |url: &str, status| {
        let proxy = proxy_on(url, &upstream).start();
        for number in 0..30 {
            proxy
                .send_until_settled(&Req::pay(&format!("k{number}")))
                .assert_marked(201, status);
        }
        proxy
    };

    pay_all(&single.url(), "executed");
    cluster.run_tool(
        "import",
        &["--cluster-from", &format!("127.0.0.1:{}", single.port())],
    );
    let proxy = pay_all(&cluster.url(), "replayed");

    proxy.send(&Req::pay("new")).assert_executed(201);
    assert_eq!(
        (upstream.executions_total(), proxy.log_count("data loss")),
        (31, 0)
    );
}

#[test]
fn partitions_with_keys_on_two_nodes_work_normally() {
    // With and without the epochs on the node that receives the new records.
    for moved in ["*:epoch", "*:*:????????????????????????????????*"] {
        let (cluster, upstream) = (RedisCluster::start(2, 0), Upstream::payments());
        let builder = || long_lease_proxy_on(&cluster.url(), &upstream);
        let proxy = builder().start();
        let pay_all = |proxy: &Proxy, numbers: Range<usize>, status| {
            for number in numbers {
                proxy
                    .send_until_settled(&Req::pay(&format!("k{number}")))
                    .assert_marked(201, status);
            }
        };
        pay_all(&proxy, 0..20, "executed");
        let slots = &cluster.partition_slots()[..32];
        slots
            .iter()
            .for_each(|slot| cluster.begin_slot_migration(*slot, 1));
        for key in cluster.nodes[0]
            .command(&["KEYS", moved])
            .lines()
            .filter(|line| line.starts_with("oncegate:") && !line.contains(":{status}:"))
        {
            cluster.migrate_keys(0, 1, &[key]);
        }
        pay_all(&proxy, 20..40, "executed");
        let operator = builder().start();
        pay_all(&operator, 0..40, "replayed");

        // The first instance expects its claims to exist after a reconnect, unless it finds their
        // tombstones.
        for record in list_all(&operator, "limit=500") {
            let path = format!("/records/{}/release", record["id"].as_str().unwrap());
            let release = Req::post(&path)
                .auth(ADMIN_TOKEN)
                .body("{\"reason\": \"a test\"}");
            assert_eq!(release.send(operator.admin()).status, 200);
        }
        let tombstones = cluster
            .nodes
            .iter()
            .map(|node| node.command(&["KEYS", "*:tombstone"]).matches('{').count());
        assert_eq!(tombstones.sum::<usize>(), 40);
        cluster
            .nodes
            .iter()
            .for_each(|node| drop(node.command(&["CLIENT", "KILL", "TYPE", "normal"])));
        pay_all(&proxy, 0..40, "executed");
        slots
            .iter()
            .for_each(|slot| cluster.finish_slot_migration(*slot, 1));
        pay_all(&proxy, 0..40, "replayed");
        pay_all(&operator, 40..60, "executed");
        assert_eq!(
            (
                upstream.executions_total(),
                proxy.log_count("data loss"),
                operator.log_count("data loss")
            ),
            (100, 0, 0)
        );
    }
}

#[test]
fn wrong_topology_or_password_is_rejected_at_startup() {
    let cluster = RedisCluster::start(3, 0);
    let single = RedisServer::start_with(&[]);
    let upstream = Upstream::payments();
    let (code, log) = proxy_on(&cluster.nodes[0].url(), &upstream).start_expecting_exit();

    assert!(
        code == 69 && log.contains("redis+cluster://"),
        "{code}: {log}"
    );

    let (code, log) = proxy_on(
        &single.url().replace("redis://", "redis+cluster://"),
        &upstream,
    )
    .start_expecting_exit();
    assert!(
        code == 69 && log.contains("not a cluster node"),
        "{code}: {log}"
    );

    let (code, log) = proxy_on(
        &cluster.url().replace("://", "://:wrong-canary@"),
        &upstream,
    )
    .start_expecting_exit();
    assert!(
        code == 69 && log.contains("store.url") && !log.contains("wrong-canary"),
        "{code}: {log}"
    );
}

#[test]
fn primary_without_a_hostname_is_named_and_never_bypassed() {
    let (cluster, upstream) = (RedisCluster::start(2, 0), Upstream::payments());
    let set = |node: usize, name, value| {
        let reply = cluster.nodes[node].command(&["CONFIG", "SET", name, value]);
        assert_eq!(reply, "+OK\r\n");
    };
    let config = proxy_on(&cluster.url(), &upstream).defaults("store_down = \"bypass\"");
    let proxy = config.start();
    let keys: Vec<_> = (0..30).map(|number| format!("k{number}")).collect();
    for key in &keys {
        proxy.send(&Req::pay(key)).assert_executed(201);
    }

    set(0, "cluster-announce-hostname", "localhost");
    proxy.wait_until("the other node knows the hostname", || {
        let slots = cluster.nodes[1].command(&["CLUSTER", "SLOTS"]);
        slots.contains("localhost")
    });
    for node in 0..2 {
        set(node, "cluster-preferred-endpoint-type", "hostname");
    }

    let cause = format!("no hostname for node {}:", cluster.id(1));
    let is_explained =
        |text: &str| text.contains(&cause) && text.contains("cluster-announce-hostname");
    proxy.wait_until("the log names the node", || is_explained(&proxy.log_text()));
    proxy.wait_not_ready();

    let (_, rows) = doctor(&config.file());
    assert_eq!(check_status(&rows, "store cluster"), "fail");
    assert!(is_explained(&row(&rows, "store cluster")), "{rows:?}");

    let (code, log) = config.start_expecting_exit();
    assert!(code == 69 && is_explained(&log), "{code}: {log}");

    // The other primary still serves its keys.
    let responses = keys.iter().map(|key| proxy.send(&Req::pay(key)));
    let refused = responses.filter(|response| response.status == 503).count();
    assert_eq!(refused, cluster.nodes[1].record_keys().len());

    set(1, "cluster-announce-hostname", "localhost");
    proxy.wait_ready();
    for key in &keys {
        let response = proxy.send_until_settled(&Req::pay(key));
        response.assert_replayed(201);
    }
    assert_eq!(upstream.executions_total(), keys.len());
}

#[test]
fn import_by_a_node_without_a_hostname_is_logged_and_never_bypassed() {
    let (cluster, upstream) = (RedisCluster::start_with_spare(1, 1), Upstream::payments());
    let owner = &cluster.nodes[0];
    owner.command(&["CONFIG", "SET", "cluster-announce-hostname", "localhost"]);
    owner.command(&[
        "CONFIG",
        "SET",
        "cluster-preferred-endpoint-type",
        "hostname",
    ]);
    let proxy = proxy_on(
        &format!("redis+cluster://127.0.0.1:{}", owner.port()),
        &upstream,
    )
    .defaults("store_down = \"bypass\"")
    .start();
    proxy.send(&Req::pay("k")).assert_executed(201);

    let record = owner.record_keys().remove(0);
    let slot = cluster.slot(&record);
    cluster.begin_slot_migration(slot, 1);
    cluster.migrate_keys(0, 1, &[&record]);

    assert_eq!(
        proxy.send(&Req::pay("k")).problem_type(),
        "store-unavailable"
    );
    proxy.wait_log_text(&format!("ASK {slot} ?:{}", cluster.nodes[1].port()));
    proxy.wait_log_text("set cluster-announce-hostname");

    cluster.nodes[1].command(&["CONFIG", "SET", "cluster-announce-hostname", "localhost"]);
    proxy
        .send_until_settled(&Req::pay("k"))
        .assert_replayed(201);
    assert_eq!(upstream.executions("k"), 1);
}
