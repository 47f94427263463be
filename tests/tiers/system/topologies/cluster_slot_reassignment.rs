//! Cluster slots that move without their keys count as data loss and are quarantined on their new
//! node. Slots that move with their keys are unaffected.

use super::*;
use crate::{
    redis::mentions_data_loss,
    support::redis_topology::{RedisCluster, wait_for},
};

/// Executes `count` new keys and returns them grouped by node.
fn execute_keys(
    cluster: &RedisCluster,
    proxies: &[&Proxy],
    prefix: &str,
    count: usize,
) -> Vec<Vec<String>> {
    let counts = || {
        cluster
            .nodes
            .iter()
            .map(|node| node.record_keys().len())
            .collect::<Vec<_>>()
    };
    let mut keys = vec![Vec::new(); cluster.nodes.len()];
    let mut before = counts();
    for number in 0..count {
        let key = format!("{prefix}{number}");
        proxies[number % proxies.len()]
            .send_until_settled(&Req::pay(&key))
            .assert_executed(201);
        let now = counts();
        let node = (0..now.len()).find(|node| now[*node] > before[*node]);
        keys[node.expect("one node has a new record")].push(key);
        before = now;
    }
    keys
}

/// Retries `keys` on all instances for `duration`, asserting that each retry gets 503 and is not
/// executed.
fn expect_quarantined(
    proxies: &[&Proxy],
    upstream: &Upstream,
    keys: &[String],
    duration: Duration,
) {
    let started = Instant::now();
    while started.elapsed() < duration {
        for proxy in proxies {
            for key in keys {
                proxy
                    .send(&Req::pay(key))
                    .assert_problem(503, "store-unavailable", "not-executed");
                assert_eq!(
                    upstream.executions(key),
                    1,
                    "{key} after {:?}",
                    started.elapsed()
                );
                // Without a pause, this loop takes a whole core from the tests that run beside it.
                thread::sleep(Duration::from_millis(10));
            }
        }
    }
}

fn expect_replayed(proxies: &[&Proxy], upstream: &Upstream, keys: &[String]) {
    for proxy in proxies {
        for key in keys {
            proxy
                .send_until_settled(&Req::pay(key))
                .assert_replayed(201);
            assert_eq!(upstream.executions(key), 1, "{key}");
        }
    }
}

/// Asserts that each instance logged data loss exactly once for each of `nodes`.
fn expect_loss_reported(cluster: &RedisCluster, proxies: &[&Proxy], nodes: &[usize]) {
    for (proxy, node) in proxies
        .iter()
        .flat_map(|proxy| nodes.iter().map(move |node| (proxy, node)))
    {
        let address = format!("127.0.0.1:{}", cluster.nodes[*node].port());
        let is_loss_event = |event: &serde_json::Value| {
            let text = event.to_string();
            event["level"] == "ERROR"
                && text.contains(&address)
                && text.contains("new claims suspended")
        };
        let event = proxy.wait_log("the loss", is_loss_event).to_string();
        assert!(mentions_data_loss(&event), "{event}");
        let events = proxy.log_lines();
        let events = events
            .iter()
            .filter_map(|line| serde_json::from_str(line).ok())
            .filter(is_loss_event);
        assert_eq!(events.count(), 1, "{}", proxy.log_text());
        proxy.wait_until("/readyz has the reason", || {
            proxy.admin_get("/readyz").text().contains("data loss")
        });
    }
}

/// Assigns a slot range of the failed node `lost` to the node `to`, without its keys.
fn reassign(cluster: &RedisCluster, lost: usize, slots: (usize, usize), to: usize) {
    let (from, last) = (slots.0.to_string(), slots.1.to_string());
    for node in (0..cluster.nodes.len()).filter(|node| *node != lost) {
        cluster.nodes[node].command(&["CLUSTER", "DELSLOTSRANGE", &from, &last]);
    }
    let reply = cluster.nodes[to].command(&["CLUSTER", "ADDSLOTSRANGE", &from, &last]);
    assert_eq!(reply, "+OK\r\n");
    cluster.nodes[to].command(&["CLUSTER", "BUMPEPOCH"]);
}

fn start_two_proxies(url: &str, upstream: &Upstream) -> [Proxy; 2] {
    // On a busy machine, `redis-cli --cluster fix` can outlast the default quarantine.
    let builder = || long_lease_proxy_on(url, upstream).set("store", "quarantine = \"10m\"");
    [builder().start(), builder().start()]
}

#[test]
fn reassigned_slots_of_failed_primary_are_quarantined() {
    // Either reassign all slots to one node at once, or wait and split them so that one node gets
    // neither end of the range.
    for late in [false, true] {
        let mut cluster = RedisCluster::start(3, 0);
        let upstream = Upstream::payments();
        let proxies = start_two_proxies(&cluster.url(), &upstream);
        let proxies = [&proxies[0], &proxies[1]];

        let keys = execute_keys(&cluster, &proxies, "k", 60);
        cluster.nodes[0].kill();
        if late {
            thread::sleep(Duration::from_secs(7));
            reassign(&cluster, 0, (0, 1000), 1);
            reassign(&cluster, 0, (4400, 5460), 1);
            reassign(&cluster, 0, (1001, 4399), 2);
        } else {
            reassign(&cluster, 0, (0, 5460), 1);
        }
        expect_quarantined(&proxies, &upstream, &keys[0], Duration::from_secs(10));
        expect_replayed(&proxies, &upstream, &[&keys[1][..], &keys[2][..]].concat());
        expect_loss_reported(&cluster, &proxies, &[1]);

        // The quarantine also applies to an instance that starts later.
        let other = long_lease_proxy_on(&cluster.url(), &upstream)
            .skip_ready_wait()
            .start();
        expect_quarantined(&[&other], &upstream, &keys[0], Duration::from_secs(1));

        // The failed node returns empty and without slots.
        cluster.nodes[0].restart_empty();
        expect_quarantined(&proxies, &upstream, &keys[0], Duration::from_secs(3));

        let all = keys.concat();
        assert_eq!(
            all.iter()
                .filter(|key| upstream.executions(key) != 1)
                .count(),
            0
        );
    }
}

#[test]
fn loss_of_middle_slots_is_detected_without_traffic() {
    let mut cluster = RedisCluster::start(3, 0);
    let upstream = Upstream::payments();
    let proxies = start_two_proxies(&cluster.url(), &upstream);
    let proxies = [&proxies[0], &proxies[1]];

    let keys = execute_keys(&cluster, &proxies, "k", 60);
    // Migrate the first and last slot properly. The rest are lost with the node.
    cluster.move_slot(0, 1);
    cluster.move_slot(5460, 1);
    cluster.nodes[0].kill();
    reassign(&cluster, 0, (1, 5459), 2);
    // Background monitoring must detect the loss.
    wait_for("the loss", || {
        proxies
            .iter()
            .any(|proxy| proxy.log_count("partitions that lost data") > 0)
            .then_some(())
    });
    expect_quarantined(&proxies, &upstream, &keys[0], Duration::from_secs(3));
    expect_loss_reported(&cluster, &proxies, &[2]);
}

#[test]
fn slots_of_emptied_primary_stay_quarantined_when_reassigned() {
    // Reassign the slots that had records, all slots, or only both ends of the range.
    for slots in ["keys", "all", "ends"] {
        let mut cluster = RedisCluster::start(3, 0);
        let upstream = Upstream::payments();
        let proxies = start_two_proxies(&cluster.url(), &upstream);
        let proxies = [&proxies[0], &proxies[1]];

        let keys = execute_keys(&cluster, &proxies, "k", 60);
        let used = cluster.used_slots(0);
        cluster.nodes[0].restart_empty();
        let moved: Vec<u16> = match slots {
            "keys" => used,
            "ends" => (0..300).chain(5160..5461).collect(),
            _ => (0..5461).collect(),
        };
        for node in [1, 0, 2] {
            cluster.set_slots(node, &moved, 1);
        }
        expect_quarantined(&proxies, &upstream, &keys[0], Duration::from_secs(8));
        expect_replayed(&proxies, &upstream, &[&keys[1][..], &keys[2][..]].concat());
        // With `ends`, most lost slots stay on the emptied node, so the loss is reported there.
        expect_loss_reported(&cluster, &proxies, &[if slots == "ends" { 0 } else { 1 }]);
    }
}

#[test]
fn slots_repaired_by_redis_cli_are_quarantined() {
    let mut cluster = RedisCluster::start(3, 0);
    let upstream = Upstream::payments();
    let proxies = start_two_proxies(&cluster.url(), &upstream);
    let proxies = [&proxies[0], &proxies[1]];

    let keys = execute_keys(&cluster, &proxies, "k", 60);
    cluster.nodes[0].kill();
    wait_for("the other nodes to detect the failure", || {
        let sees_failure = |node: usize| {
            cluster.nodes[node]
                .command(&["CLUSTER", "INFO"])
                .contains("cluster_slots_fail:5461")
        };
        (sees_failure(1) && sees_failure(2)).then_some(())
    });

    cluster.reassign_orphaned_slots(1);
    cluster.wait_healthy();
    expect_quarantined(&proxies, &upstream, &keys[0], Duration::from_secs(10));
    expect_replayed(&proxies, &upstream, &[&keys[1][..], &keys[2][..]].concat());
    // `redis-cli` distributes the slots arbitrarily, so the reported node varies.
    assert!(
        proxies
            .iter()
            .all(|proxy| proxy.log_count("partitions that lost data") > 0)
    );
}

#[test]
fn slots_taken_from_healthy_primary_without_keys_are_quarantined() {
    let cluster = RedisCluster::start(3, 0);
    let upstream = Upstream::payments();
    let proxy = long_lease_proxy_on(&cluster.url(), &upstream).start();

    let keys = execute_keys(&cluster, &[&proxy], "k", 40);
    let slots = cluster.used_slots(0);
    for node in [1, 2, 0] {
        cluster.set_slots(node, &slots, 1);
    }

    // The old owner gives up slots that contain keys only to a node with a higher epoch.
    cluster.nodes[1].command(&["CLUSTER", "BUMPEPOCH"]);
    wait_for("the slots to be reassigned", || {
        slots
            .iter()
            .all(|slot| cluster.owner(*slot) == 1)
            .then_some(())
    });
    expect_quarantined(&[&proxy], &upstream, &keys[0], Duration::from_secs(4));
    expect_replayed(&[&proxy], &upstream, &[&keys[1][..], &keys[2][..]].concat());
}

#[test]
fn quarantine_follows_slots_across_migrations() {
    let mut cluster = RedisCluster::start_with_spare(3, 1);
    let upstream = Upstream::payments();
    let proxies = start_two_proxies(&cluster.url(), &upstream);
    let proxies = [&proxies[0], &proxies[1]];

    let keys = execute_keys(&cluster, &proxies, "k", 40);
    let slots = cluster.used_slots(0);
    for slot in &slots {
        cluster.move_slot(*slot, 3);
    }
    expect_replayed(&proxies, &upstream, &keys[0]);

    cluster.nodes[3].kill();
    for node in [1, 0, 2] {
        cluster.set_slots(node, &slots, 1);
    }
    cluster.nodes[1].command(&["CLUSTER", "BUMPEPOCH"]);
    expect_quarantined(&proxies, &upstream, &keys[0], Duration::from_secs(8));

    // Migrate them again, to a node that has lost nothing.
    for slot in &slots {
        cluster.move_slot(*slot, 2);
    }
    expect_quarantined(&proxies, &upstream, &keys[0], Duration::from_secs(3));
    expect_loss_reported(&cluster, &proxies, &[1]);
}

#[test]
fn flush_of_exporting_node_is_detected_after_the_epoch_has_moved() {
    let cluster = RedisCluster::start(3, 0);
    let upstream = Upstream::payments();
    let proxy = long_lease_proxy_on(&cluster.url(), &upstream).start();

    proxy
        .send_until_settled(&Req::pay("k1"))
        .assert_executed(201);

    let from = cluster
        .nodes
        .iter()
        .position(|node| !node.record_keys().is_empty())
        .unwrap();
    let (record, to) = (cluster.nodes[from].record_keys().remove(0), (from + 1) % 3);
    let (prefix, _) = record.rsplit_once(':').unwrap();
    cluster.begin_slot_migration(cluster.slot(&record), to);
    cluster.migrate_keys(from, to, &[&format!("{prefix}:epoch")]);
    cluster.nodes[from].command(&["FLUSHALL"]);
    proxy.wait_log_text("partitions that lost data");
    expect_quarantined(
        &[&proxy],
        &upstream,
        &["k1".to_owned()],
        Duration::from_secs(1),
    );
}

#[test]
fn failover_after_slot_migration_is_not_data_loss() {
    let mut cluster = RedisCluster::start(3, 1);
    let upstream = Upstream::payments();
    let proxy = long_lease_proxy_on(&cluster.url(), &upstream).start();

    let keys = execute_keys(&cluster, &[&proxy], "k", 40);
    cluster.move_slot(0, 1);
    let used = cluster.used_slots(0);
    for slot in used.iter().take(5) {
        cluster.move_slot(*slot, 2);
    }
    wait_for("the replica to catch up", || {
        let offset = |node: usize, name: &str| {
            let info = cluster.nodes[node].command(&["INFO", "replication"]);
            info.lines()
                .find_map(|line| line.strip_prefix(name))
                .map(str::to_owned)
        };
        (offset(0, "master_repl_offset:") == offset(3, "slave_repl_offset:")).then_some(())
    });

    // A failure counts as an interruption until the proxy has seen that the migrations have ended.
    cluster.wait_migration_checks(2, 2);
    let before = cluster.primaries();
    cluster.nodes[0].kill();
    cluster.wait_promoted(&before, 0);
    cluster.wait_healthy();
    expect_replayed(&[&proxy], &upstream, &keys.concat());

    for number in 0..30 {
        proxy
            .send_until_settled(&Req::pay(&format!("after{number}")))
            .assert_executed(201);
    }
    assert_eq!(proxy.log_count("lost data"), 0, "{}", proxy.log_text());
    assert!(
        !mentions_data_loss(&proxy.log_text()),
        "{}",
        proxy.log_text()
    );
    assert_eq!(upstream.executions_total(), 40 + 30);
}

#[test]
fn removing_a_drained_node_is_not_data_loss() {
    let mut cluster = RedisCluster::start_with_spare(3, 1);
    let upstream = Upstream::payments();
    let proxies = start_two_proxies(&cluster.url(), &upstream);

    // Use a spare node with only a few slots, so that draining it is fast.
    let keys = execute_keys(&cluster, &[&proxies[0], &proxies[1]], "k", 30);
    let slots = cluster.used_slots(2);
    for (to, proxy) in [(3, &proxies[0]), (1, &proxies[1])] {
        for slot in &slots {
            cluster.move_slot(*slot, to);
        }
        for number in 0..20 {
            proxy
                .send_until_settled(&Req::pay(&format!("to{to}-{number}")))
                .assert_executed(201);
        }
    }

    let map_is_known =
        |proxy: &Proxy| proxy.send_until_settled(&Req::pay(&keys[2][0])).status == 201;
    assert!(proxies.iter().all(map_is_known));

    thread::sleep(Duration::from_secs(4));
    cluster.nodes[3].kill();
    expect_replayed(&[&proxies[0], &proxies[1]], &upstream, &keys.concat());
    for proxy in &proxies {
        assert_eq!(proxy.log_count("lost data"), 0, "{}", proxy.log_text());
    }
    assert_eq!(upstream.executions_total(), 30 + 40);
}

#[test]
fn node_emptied_while_no_instance_ran_is_quarantined() {
    let mut cluster = RedisCluster::start(3, 0);
    let upstream = Upstream::payments();
    let mut proxies = start_two_proxies(&cluster.url(), &upstream);
    let keys = execute_keys(&cluster, &[&proxies[0], &proxies[1]], "k", 40);
    for proxy in &mut proxies {
        proxy.kill_9();
    }
    cluster.nodes[1].restart_empty();
    cluster.wait_healthy();
    let started = Instant::now();
    let proxies = [0, 1].map(|_| {
        long_lease_proxy_on(&cluster.url(), &upstream)
            .skip_ready_wait()
            .start()
    });
    let proxies = [&proxies[0], &proxies[1]];

    expect_quarantined(&proxies, &upstream, &keys[1], Duration::from_secs(8));
    expect_replayed(&proxies, &upstream, &[&keys[0][..], &keys[2][..]].concat());

    for proxy in proxies {
        proxy.wait_until("data loss is reported", || {
            proxy.admin_get("/readyz").text().contains("data loss")
        });
        let address = format!("127.0.0.1:{}", cluster.nodes[1].port());
        proxy.wait_log("an error that names the node", |event| {
            event["level"] == "ERROR" && event.to_string().contains(&address)
        });
    }

    eprintln!("quarantined for at least {:?}", started.elapsed());
    assert_eq!(upstream.executions_total(), 40);
}

#[test]
fn simultaneous_start_on_new_cluster_is_not_data_loss() {
    let cluster = RedisCluster::start(3, 0);
    let upstream = Upstream::payments();
    // Three starting instances keep the machine busy, and a timeout would be logged as an error.
    let builder = || {
        Proxy::builder(&upstream)
            .store(&cluster.url())
            .set("store", "timeout = \"5s\"")
            .defaults("lease = \"30s\"")
    };
    let proxies = [0, 1, 2].map(|_| builder().skip_ready_wait().start());

    for proxy in &proxies {
        proxy.wait_ready();
        assert_eq!(proxy.log_count("\"ERROR\""), 0, "{}", proxy.log_text());
    }
    execute_keys(&cluster, &[&proxies[0], &proxies[1], &proxies[2]], "k", 12);
}

#[test]
fn instance_with_stale_slot_map_respects_the_quarantine() {
    let mut cluster = RedisCluster::start_with_spare(3, 1);
    let upstream = Upstream::payments();
    let proxies = start_two_proxies(&cluster.url(), &upstream);

    let keys = execute_keys(&cluster, &[&proxies[0], &proxies[1]], "k", 40);
    let slots = cluster.used_slots(0);
    // While one instance is suspended, the slots move to another node, lose their keys and move
    // back.
    proxies[1].sigstop();
    for slot in &slots {
        cluster.move_slot(*slot, 3);
    }
    expect_replayed(&[&proxies[0]], &upstream, &keys[0]);

    cluster.nodes[3].kill();
    for node in [0, 1, 2] {
        cluster.set_slots(node, &slots, 0);
    }
    cluster.nodes[0].command(&["CLUSTER", "BUMPEPOCH"]);
    // This instance has already verified those partitions on that node, but its next claim detects
    // the loss.
    expect_quarantined(&[&proxies[0]], &upstream, &keys[0], Duration::from_secs(3));
    proxies[0].wait_log("the loss", |event| {
        event["level"] == "ERROR" && event.to_string().contains("partitions that lost data")
    });

    proxies[1].sigcont();
    expect_quarantined(&[&proxies[1]], &upstream, &keys[0], Duration::from_secs(3));
}

#[test]
fn second_instance_quarantines_only_the_lost_slots() {
    let mut cluster = RedisCluster::start(3, 0);
    let upstream = Upstream::payments();
    let proxies = start_two_proxies(&cluster.url(), &upstream);
    let proxies = [&proxies[0], &proxies[1]];

    let keys = execute_keys(&cluster, &proxies, "k", 60);
    // Suspend one instance until the other has recorded which slots were lost.
    proxies[1].sigstop();
    cluster.nodes[0].kill();
    reassign(&cluster, 0, (0, 5460), 1);
    expect_quarantined(&[proxies[0]], &upstream, &keys[0], Duration::from_secs(3));
    proxies[0].wait_log("the loss", |event| {
        event["level"] == "ERROR" && event.to_string().contains("partitions that lost data")
    });

    proxies[1].sigcont();
    expect_quarantined(&[proxies[1]], &upstream, &keys[0], Duration::from_secs(3));

    let before = cluster.nodes[1].record_keys().len();
    let executed = (0..60)
        .filter(|number| proxies[1].send(&Req::pay(&format!("new{number}"))).status == 201)
        .count();
    assert!(
        cluster.nodes[1].record_keys().len() > before,
        "{executed} of 60 executed, none on node 1\n{}",
        proxies[1].log_text()
    );
    proxies[1].wait_log_text("has 21 of 64 partitions that lost data");
}
