//! Each cluster primary is monitored separately. Data loss, low memory or an outage suspends claims
//! on that node only.

use super::*;
use crate::{
    redis::mentions_data_loss,
    support::{
        http1::DEADLINE,
        proxy::ADMIN_TOKEN,
        redis_topology::{RedisCluster, wait_for},
    },
};

fn tenant_request(key: &str) -> Req {
    Req::pay(key).header("X-API-Key", "tenant")
}

/// Executes `count` new keys, alternating between `proxies`. Returns each key with its node.
fn execute_keys(
    cluster: &RedisCluster,
    proxies: &[&Proxy],
    prefix: &str,
    count: usize,
) -> Vec<(String, usize)> {
    let counts = || {
        cluster
            .nodes
            .iter()
            .map(|node| node.record_keys().len())
            .collect::<Vec<_>>()
    };
    let mut before = counts();
    let keys = (0..count).map(|number| {
        let key = format!("{prefix}{number}");
        // Retry, because a busy machine can exceed `store.timeout`.
        proxies[number % proxies.len()]
            .send_until_settled(&tenant_request(&key))
            .assert_executed(201);
        let now = counts();
        let node = (0..now.len())
            .find(|node| now[*node] > before[*node])
            .unwrap();
        before = now;
        (key, node)
    });
    keys.collect()
}

/// Asserts that new keys are rejected on the `suspended` nodes and executed on the others.
fn expect_suspended(
    cluster: &RedisCluster,
    proxy: &Proxy,
    upstream: &Upstream,
    prefix: &str,
    suspended: &[usize],
) {
    let record_count = |node: usize| cluster.nodes[node].record_keys().len();
    let before: Vec<_> = suspended.iter().map(|node| record_count(*node)).collect();
    let mut rejected = 0;
    let started = Instant::now();
    // Data loss triggers a new config check, which can suspend the other nodes for a second or two.
    // Send batches until they accept about their share.
    let share = BATCH_SIZE * (cluster.nodes.len() - suspended.len()) / cluster.nodes.len();
    let is_open = loop {
        let (more_rejected, executed) =
            send_batch(proxy, upstream, &format!("{prefix}{rejected}-"));
        rejected += more_rejected;
        if executed * 4 >= share * 3 || started.elapsed() > DEADLINE {
            break executed * 4 >= share * 3;
        }
    };
    assert_eq!(
        before,
        suspended
            .iter()
            .map(|node| record_count(*node))
            .collect::<Vec<_>>(),
        "a claim was written to a suspended node"
    );
    assert!(rejected > 0, "{prefix}: no key was rejected");
    assert!(is_open, "{prefix}: healthy nodes were suspended too");
}

const BATCH_SIZE: usize = 24;

/// Sends a batch of new keys. Returns the numbers rejected and executed.
fn send_batch(proxy: &Proxy, upstream: &Upstream, prefix: &str) -> (usize, usize) {
    let (mut rejected, mut executed) = (0, 0);
    for number in 0..BATCH_SIZE {
        let key = format!("{prefix}{number}");
        let response = proxy.send(&tenant_request(&key));
        match response.status {
            503 => {
                response.assert_problem(503, "store-unavailable", "not-executed");
                assert_eq!(upstream.executions(&key), 0, "{key}");
                rejected += 1;
            }
            _ => {
                response.assert_executed(201);
                assert_eq!(upstream.executions(&key), 1, "{key}");
                executed += 1;
            }
        }
    }
    (rejected, executed)
}

#[test]
fn flush_quarantines_only_the_flushed_primary() {
    let cluster = RedisCluster::start(3, 0);
    let upstream = Upstream::payments();
    let proxies = [
        long_lease_proxy_on(&cluster.url(), &upstream).start(),
        long_lease_proxy_on(&cluster.url(), &upstream).start(),
    ];
    let keys = execute_keys(&cluster, &[&proxies[0], &proxies[1]], "k", 30);

    let mut suspended = Vec::new();
    for flushed in [1, 0, 2] {
        cluster.nodes[flushed].command(&["FLUSHALL"]);
        suspended.push(flushed);
        for proxy in &proxies {
            for (key, node) in &keys {
                let response = proxy.send(&tenant_request(key));
                if suspended.contains(node) {
                    response.assert_problem(503, "store-unavailable", "not-executed");
                } else {
                    response.assert_replayed(201);
                }
                assert_eq!(upstream.executions(key), 1, "{key}");
            }
            expect_suspended(
                &cluster,
                proxy,
                &upstream,
                &format!("new{flushed}-{}-", proxy.port()),
                &suspended,
            );
            proxy.wait_until("/readyz has the reason", || {
                proxy.admin_get("/readyz").text().contains("data loss")
            });
            let port = cluster.nodes[flushed].port().to_string();
            proxy.wait_log("an error that names the node", |event| {
                let text = event.to_string();
                event["level"] == "ERROR" && text.contains(&port) && mentions_data_loss(&text)
            });
        }
    }
}

#[test]
fn empty_restart_quarantines_only_that_primary() {
    let mut cluster = RedisCluster::start(3, 0);
    let upstream = Upstream::payments();
    let proxy = long_lease_proxy_on(&cluster.url(), &upstream).start();
    let keys = execute_keys(&cluster, &[&proxy], "k", 20);

    cluster.nodes[1].restart_empty();
    cluster.wait_healthy();
    proxy.wait_until("data loss is detected", || {
        proxy.admin_get("/readyz").text().contains("data loss")
    });
    for (key, node) in &keys {
        let (status, problem_type, idempotency_status) = if *node == 1 {
            (503, "store-unavailable", "not-executed")
        } else {
            (201, "", "replayed")
        };
        proxy
            .send(&tenant_request(key))
            .assert_summary(status, problem_type, idempotency_status);
    }
    expect_suspended(&cluster, &proxy, &upstream, "new", &[1]);
}

/// Simulates a lagging replica of node 2: the epochs exist, but the last claim is missing.
/// `reconnect` gets the claim's slot, and must make the proxy use a new connection for it.
fn lose_last_claim(
    replicas: usize,
    reconnect: impl FnOnce(&mut RedisCluster, u16),
) -> (RedisCluster, Proxy, Upstream) {
    let mut cluster = RedisCluster::start(3, replicas);
    let upstream = Upstream::payments();
    let proxy = long_lease_proxy_on(&cluster.url(), &upstream).start();
    let keys = execute_keys(&cluster, &[&proxy], "k", 20);
    let (lost, _) = keys.iter().rfind(|(_, node)| *node == 2).unwrap();
    let ttl = |redis_key: &String| cluster.nodes[2].command(&["PEXPIRETIME", redis_key]);
    let redis_key = cluster.nodes[2]
        .record_keys()
        .into_iter()
        .max_by_key(ttl)
        .unwrap();
    cluster.nodes[2].command(&["DEL", &redis_key]);
    let slot = cluster.slot(&redis_key);
    reconnect(&mut cluster, slot);
    proxy.wait_until("data loss is detected", || {
        proxy.admin_get("/readyz").text().contains("data loss")
    });
    proxy.wait_log_text("rolled back acknowledged writes");
    proxy
        .send(&tenant_request(lost))
        .assert_problem(503, "store-unavailable", "not-executed");
    assert_eq!(upstream.executions(lost), 1);
    (cluster, proxy, upstream)
}

#[test]
fn primary_that_lost_its_last_claim_is_quarantined() {
    let (cluster, proxy, upstream) = lose_last_claim(0, |cluster, _| cluster.nodes[2].restart());
    expect_suspended(&cluster, &proxy, &upstream, "new", &[2]);
}

#[test]
fn promoted_replica_without_the_last_claim_is_quarantined() {
    lose_last_claim(1, |cluster, _| cluster.failover(5));
}

#[test]
fn last_claim_is_checked_again_after_clusterdown() {
    // A restarted node replies CLUSTERDOWN at first, and may stop partway through a poll.
    // Unassigning one slot has the same effect without depending on timing.
    lose_last_claim(0, |cluster, slot| {
        let (node, slot) = (&cluster.nodes[2], slot.to_string());
        node.command(&["CONFIG", "RESETSTAT"]);
        assert_eq!(node.command(&["CLUSTER", "DELSLOTS", &slot]), "+OK\r\n");

        node.command(&["CLIENT", "KILL", "TYPE", "normal"]);
        wait_for("a rejected read", || {
            node.command(&["INFO", "errorstats"])
                .contains("CLUSTERDOWN")
                .then_some(())
        });
        assert_eq!(node.command(&["CLUSTER", "ADDSLOTS", &slot]), "+OK\r\n");
    });
}

#[test]
fn nearly_full_node_suspends_only_its_own_keys() {
    let cluster = RedisCluster::start(3, 0);
    let upstream = Upstream::payments();
    let proxy = long_lease_proxy_on(&cluster.url(), &upstream).start();

    let keys = execute_keys(&cluster, &[&proxy], "k", 12);
    let node = &cluster.nodes[0];
    let filler = (0..)
        .map(|number| format!("filler{number}"))
        .find(|name| cluster.owner(cluster.slot(name)) == 0)
        .unwrap();
    node.command(&["SETRANGE", &filler, "20971520", "x"]);
    let info = node.command(&["INFO", "memory"]);
    let used: u64 = info
        .lines()
        .find_map(|line| line.strip_prefix("used_memory:"))
        .unwrap()
        .trim()
        .parse()
        .unwrap();
    node.command(&["CONFIG", "SET", "maxmemory", &(used * 10 / 9).to_string()]);
    proxy.wait_until("/readyz has the reason", || {
        proxy.admin_get("/readyz").text().contains("store: full")
    });
    proxy.wait_log("an error that names the setting", |event| {
        event["level"] == "ERROR" && event.to_string().contains("maxmemory")
    });
    expect_suspended(&cluster, &proxy, &upstream, "new", &[0]);

    for (key, _) in &keys {
        proxy.send(&tenant_request(key)).assert_replayed(201);
    }
    node.command(&["DEL", &filler]);
    proxy.wait_ready();
    execute_keys(&cluster, &[&proxy], "after", 12);
}

#[test]
fn long_node_outage_affects_only_its_own_keys() {
    let mut cluster = RedisCluster::start(3, 0);
    let upstream = Upstream::payments();
    let proxy = long_lease_proxy_on(&cluster.url(), &upstream).start();

    // A new instance needs the node that holds the accepted settings, so kill another one.
    let down = (cluster.owner(cluster.slot("oncegate:settings")) + 1) % 3;
    cluster.nodes[down].kill();
    let started = Instant::now();
    let (mut executed, mut late) = (0, 0);
    for number in 0.. {
        let key = format!("k{number}");
        let response = proxy.send(&tenant_request(&key));
        if response.status == 201 {
            executed += 1;
            late += usize::from(started.elapsed() > Duration::from_secs(7));
        } else {
            response.assert_problem(503, "store-unavailable", "not-executed");
        }
        assert_eq!(
            upstream.executions(&key),
            usize::from(response.status == 201),
            "{key}"
        );

        if late >= 5 {
            break;
        }
        assert!(
            started.elapsed() < Duration::from_secs(30),
            "healthy nodes stopped accepting new keys"
        );
    }
    assert_eq!(upstream.executions_total(), executed);

    // An instance started during the outage also uses the healthy nodes.
    let other = long_lease_proxy_on(&cluster.url(), &upstream)
        .skip_ready_wait()
        .start();
    other.wait_until("a new key is accepted", || {
        let key = format!(
            "other{}",
            upstream.executions_total() * 1000 + started.elapsed().subsec_millis() as usize
        );
        other.send(&tenant_request(&key)).status == 201
    });

    cluster.nodes[down].restart();
    proxy.wait_ready();
    assert!(
        !mentions_data_loss(&proxy.log_text()),
        "{}",
        proxy.log_text()
    );
}

#[test]
fn migrating_the_counter_neither_causes_nor_hides_data_loss() {
    let cluster = RedisCluster::start(3, 0);
    let upstream = Upstream::payments();
    let proxies = [
        long_lease_proxy_on(&cluster.url(), &upstream).start(),
        long_lease_proxy_on(&cluster.url(), &upstream).start(),
    ];

    let mut keys = execute_keys(&cluster, &[&proxies[0], &proxies[1]], "k", 20);
    // Repeatedly migrate node 1's first partition, which holds its counters, and its last.
    let slots = cluster.partition_slots();
    for round in 0..3 {
        cluster.move_slot(slots[42 - round], 2);
        cluster.move_slot(slots[21 + round], 0);
        keys.extend(execute_keys(
            &cluster,
            &[&proxies[0], &proxies[1]],
            &format!("r{round}-"),
            9,
        ));
    }
    for proxy in &proxies {
        proxy.wait_ready();
        assert!(
            !mentions_data_loss(&proxy.log_text()),
            "{}",
            proxy.log_text()
        );
    }

    cluster.nodes[1].command(&["FLUSHALL"]);
    for (key, _) in &keys {
        let response = proxies[0].send(&tenant_request(key));
        assert!([201, 503].contains(&response.status), "{response:?}");
        assert_eq!(upstream.executions(key), 1, "{key}");
    }
    for proxy in &proxies {
        expect_suspended(
            &cluster,
            proxy,
            &upstream,
            &format!("new-{}-", proxy.port()),
            &[1],
        );
    }
}

#[test]
fn promoted_replica_is_monitored_without_false_alarm() {
    let cluster = RedisCluster::start(3, 1);
    let upstream = Upstream::payments();
    let proxy = long_lease_proxy_on(&cluster.url(), &upstream).start();
    let keys = execute_keys(&cluster, &[&proxy], "k", 12);

    cluster.failover(4);
    cluster.wait_healthy();
    for (key, _) in &keys {
        proxy
            .send_until_settled(&tenant_request(key))
            .assert_replayed(201);
    }

    for number in 0..12 {
        proxy
            .send_until_settled(&tenant_request(&format!("after{number}")))
            .assert_executed(201);
    }
    assert!(
        !mentions_data_loss(&proxy.log_text()),
        "{}",
        proxy.log_text()
    );

    cluster.nodes[4].command(&["FLUSHALL"]);
    let (mut rejected, before) = (0, upstream.executions_total());
    for (key, _) in &keys {
        rejected += usize::from(proxy.send(&tenant_request(key)).status == 503);
    }
    assert!(rejected > 0);
    assert_eq!(upstream.executions_total(), before);
}

#[test]
fn new_node_is_monitored_once_it_has_slots() {
    let cluster = RedisCluster::start_with_spare(3, 1);
    let upstream = Upstream::payments();
    let proxy = long_lease_proxy_on(&cluster.url(), &upstream).start();

    for slot in cluster.partition_slots().into_iter().take(2) {
        cluster.move_slot(slot, 3);
    }
    cluster.wait_healthy();
    proxy.wait_until("the new node has a record", || {
        let number = upstream.executions_total();
        proxy
            .send_until_settled(&tenant_request(&format!("k{number}")))
            .assert_executed(201);
        !cluster.nodes[3].record_keys().is_empty()
    });
    let keys: Vec<_> = (0..upstream.executions_total())
        .map(|number| format!("k{number}"))
        .collect();
    assert!(
        !mentions_data_loss(&proxy.log_text()),
        "{}",
        proxy.log_text()
    );

    cluster.nodes[3].command(&["FLUSHALL"]);
    let rejected = keys
        .iter()
        .filter(|key| proxy.send(&tenant_request(key)).status == 503)
        .count();
    assert!(rejected > 0);
    assert_eq!(upstream.executions_total(), keys.len());
}

#[test]
fn operator_release_is_not_data_loss() {
    let cluster = RedisCluster::start(3, 0);
    let (upstream, latch) = Upstream::with_latch();
    let proxy = long_lease_proxy_on(&cluster.url(), &upstream).start();

    let mut clients: Vec<_> = (0..6)
        .map(|number| tenant_request(&format!("k{number}")).begin(proxy.address()))
        .collect();
    upstream.wait_requests(6);
    for redis_key in cluster.nodes.iter().flat_map(RedisServer::record_keys) {
        let record_id = redis_key.rsplit(':').next().unwrap().to_owned();
        let release = Req::post(&format!("/records/{record_id}/release"))
            .auth(ADMIN_TOKEN)
            .body("{\"reason\": \"a test\", \"force\": true}");
        assert_eq!(release.send(proxy.admin()).status, 200);
    }

    latch.open();
    for client in &mut clients {
        client.response().assert_executed(201);
    }

    execute_keys(&cluster, &[&proxy], "after", 9);
    assert_eq!(
        proxy.log_count("data loss detected"),
        0,
        "{}",
        proxy.log_text()
    );
}

#[test]
fn eviction_on_one_node_is_detected() {
    let cluster = RedisCluster::start(3, 0);
    let upstream = Upstream::payments();
    let proxy = long_lease_proxy_on(&cluster.url(), &upstream).start();

    execute_keys(&cluster, &[&proxy], "k", 9);
    let node = &cluster.nodes[2];
    let filler = (0..)
        .map(|number| format!("filler{number}"))
        .find(|name| cluster.owner(cluster.slot(name)) == 2)
        .unwrap();
    node.command(&["CONFIG", "SET", "maxmemory-policy", "volatile-ttl"]);
    node.command(&["CONFIG", "SET", "maxmemory", "1mb"]);
    node.command(&["SET", &filler, "x", "PX", "100000"]);
    node.command(&["CONFIG", "SET", "maxmemory", "0"]);
    node.command(&["CONFIG", "SET", "maxmemory-policy", "noeviction"]);
    assert!(!node.command(&["INFO", "stats"]).contains("evicted_keys:0"));
    proxy.wait_until("data loss is detected", || {
        proxy.admin_get("/readyz").text().contains("data loss")
    });
    expect_suspended(&cluster, &proxy, &upstream, "new", &[2]);
}
