//! Follows the reference's steps for resharding, while the target lacks its replica.
//!
//! In Redis 8.4 to 8.10, a target that refuses the writes of an atomic slot migration still takes
//! over the slots, and the source then deletes its keys.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

use super::*;
use crate::support::{
    client::parallel,
    page::Page,
    redis_topology::{RedisCluster, wait_for},
    repo::inline_code,
};

const PAYMENTS: usize = 200;

const SOURCE: usize = 0;
const TARGET: usize = 1;
const REPLICA_OF_TARGET: usize = 3;

/// Returns a program of the Redis that `tests/run` installs.
fn recent_redis(program: &str) -> PathBuf {
    Path::new(env!("CARGO_TARGET_TMPDIR"))
        .with_file_name("compat/redis/bin")
        .join(program)
}

/// Returns the code spans of the numbered steps, in their order.
fn printed_steps() -> Vec<String> {
    let section = Page::read("docs/reference/redis.md").section("Reshard a cluster");
    let list = section.text.split("\n\n").nth(1).unwrap();
    inline_code(list).map(str::to_owned).collect()
}

fn run_printed(cluster: &RedisCluster, command: &str) {
    let address = format!("127.0.0.1:{}", cluster.nodes[SOURCE].port());
    let command = command.replace("HOST:PORT", &address);

    let output = Command::new(recent_redis("redis-cli"))
        .args(command.split(' ').skip(1))
        .output()
        .unwrap();
    assert!(output.status.success(), "{command}: {output:?}");
}

/// Starts to move half of the source's slots, with the command that `rebalance` and `reshard` send
/// from redis-cli 8.10 on.
fn move_slots(cluster: &RedisCluster) {
    let target = &cluster.nodes[TARGET];
    let task = target.command(&["CLUSTER", "MIGRATION", "IMPORT", "0", "4095"]);
    assert!(task.starts_with('$'), "{task}");
}

fn wait_for_info(cluster: &RedisCluster, line: &str) {
    for node in [TARGET, SOURCE] {
        wait_for(line, || {
            let info = cluster.nodes[node].command(&["CLUSTER", "INFO"]);
            info.contains(line).then_some(())
        });
    }
}

fn payment(number: usize) -> Req {
    Req::pay(&format!("k{number}"))
}

#[test]
fn printed_steps_lose_no_record_while_the_target_lacks_its_replica() {
    let mut cluster = RedisCluster::start_program(&recent_redis("redis-server"), 2, 1);
    for node in &cluster.nodes {
        node.command(&["CONFIG", "SET", "min-replicas-to-write", "1"]);
    }
    let upstream = Upstream::payments();
    let proxy = long_lease_proxy_on(&cluster.url(), &upstream)
        .set("store", "wait_replicas = 1")
        .set("store", "quarantine = '1s'")
        .start();
    for number in 0..PAYMENTS {
        let response = proxy.send_until_settled(&payment(number));
        response.assert_executed(201);
    }
    let records_of_target = cluster.nodes[TARGET].record_keys().len();

    for step in printed_steps() {
        if step == "redis-cli --cluster rebalance" {
            cluster.nodes[REPLICA_OF_TARGET].kill();
            wait_for("the target to lose its replica", || {
                let info = cluster.nodes[TARGET].command(&["INFO", "replication"]);
                info.contains("connected_slaves:0").then_some(())
            });
            move_slots(&cluster);
            expect_no_unreplicated_payment(&cluster, &proxy, &upstream);
        } else if step.starts_with("redis-cli --cluster") {
            run_printed(&cluster, &step);
        } else if step.starts_with("cluster_slot_migration") {
            wait_for_info(&cluster, &step);
        }
    }

    // The replica must get the moved records too, so it answers the retries.
    cluster.nodes[REPLICA_OF_TARGET].restart();
    cluster.wait_replicated();
    cluster.failover(REPLICA_OF_TARGET);
    cluster.wait_replicated();
    proxy.wait_ready();

    let executions = upstream.executions_total();
    for number in 0..PAYMENTS {
        proxy.send_until_settled(&payment(number));
    }
    assert_eq!(upstream.executions_total() - executions, 0, "duplicates");
    assert_eq!(proxy.log_count("data loss"), 0);

    assert_eq!(cluster.owner(0), REPLICA_OF_TARGET);
    assert!(cluster.nodes[REPLICA_OF_TARGET].record_keys().len() > records_of_target);
    for node in [SOURCE, TARGET] {
        let setting = cluster.nodes[node].command(&["CONFIG", "GET", "min-replicas-to-write"]);
        assert!(setting.ends_with("\r\n1\r\n"), "{setting}");
    }
}

/// Checks that the target's partitions refuse new keys, even if Redis itself accepts their writes.
fn expect_no_unreplicated_payment(cluster: &RedisCluster, proxy: &Proxy, upstream: &Upstream) {
    wait_for("the slots to move", || {
        (cluster.owner(0) == TARGET).then_some(())
    });
    let records_of_source = || cluster.nodes[SOURCE].record_keys().len();
    let before = records_of_source();

    let statuses = parallel(16, |index| proxy.send(&payment(PAYMENTS + index)).status);

    let paid = statuses.iter().filter(|status| **status == 201).count();
    assert!(statuses.contains(&503), "{statuses:?}");
    assert!(paid <= records_of_source() - before, "{statuses:?}");
    assert_eq!(upstream.executions_total(), PAYMENTS + paid);
}
