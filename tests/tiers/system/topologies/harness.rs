//! Tests of the Redis test harness itself, without oncegate.

use std::time::Duration;

use crate::support::{
    client::Client,
    fault_relay::FaultRelay,
    http1::Address,
    redis::RedisServer,
    redis_topology::{RedisCluster, Replicated, Sentinels, wait_for},
};

#[test]
fn redis_restart_keeps_data_and_relay_injects_faults() {
    let mut redis = RedisServer::start();

    assert_eq!(redis.command(&["SET", "a", "1"]), "+OK\r\n");
    redis.kill();
    redis.restart();
    let relay = FaultRelay::start(redis.address());
    let relay_address = Address::Tcp(relay.address());
    let get = b"*2\r\n$3\r\nGET\r\n$1\r\na\r\n";
    let mut client = Client::connect(&relay_address);
    client.send(get);
    assert_eq!(client.read_exactly(7), b"$1\r\n1\r\n");

    relay.lose_reply_to(b"INCR");
    client.send(b"*2\r\n$4\r\nINCR\r\n$1\r\na\r\n");
    client.expect_closed();
    relay.wait_lost_replies(1);

    let mut client = Client::connect(&relay_address);
    client.send(get);
    assert_eq!(client.read_exactly(7), b"$1\r\n2\r\n");

    relay.stall_replies();
    client.send(get);
    assert!(client.is_silent_for(Duration::from_millis(20)));

    relay.restore();
    assert_eq!(client.read_exactly(7), b"$1\r\n2\r\n");

    relay.cut();
    client.expect_closed();
}

#[test]
fn a_replica_follows_its_primary() {
    let redis = Replicated::start(2);

    assert_eq!(redis.url(), redis.primary.url());

    redis.primary.command(&["SET", "a", "1"]);
    let wait_for_value = |replica: &RedisServer, value: &str| {
        let expected = format!("$1\r\n{value}\r\n");
        wait_for("the replica to catch up", || {
            (replica.command(&["GET", "a"]) == expected).then_some(())
        });
    };
    redis
        .replicas
        .iter()
        .for_each(|replica| wait_for_value(replica, "1"));
    redis.replicas[0].pause();
    redis.primary.command(&["SET", "a", "2"]);
    wait_for_value(&redis.replicas[1], "2");

    redis.replicas[0].resume();
    redis.wait_in_sync();
    wait_for_value(&redis.replicas[0], "2");
}

#[test]
fn sentinels_promote_on_command_and_when_the_primary_dies() {
    let mut topology = Sentinels::start(1);

    assert_eq!(
        topology.url().matches("127.0.0.1:").count(),
        3,
        "{}",
        topology.url()
    );

    let first = topology.primary();
    topology.failover();
    let second = topology.primary();
    assert_ne!(first, second);
    topology.wait_healthy();

    topology.servers[second].kill();
    assert_eq!(topology.wait_switched_from(second), first);
    topology.servers[second].restart();
    topology.wait_healthy();
}

#[test]
fn a_cluster_moves_slots_and_replaces_a_dead_primary() {
    let mut cluster = RedisCluster::start(3, 1);

    assert_eq!(cluster.primaries(), [0, 1, 2]);
    assert_eq!(
        cluster.url().matches("127.0.0.1:").count(),
        6,
        "{}",
        cluster.url()
    );

    let slot = cluster.slot("a");
    let (from, to) = (cluster.owner(slot), (cluster.owner(slot) + 1) % 3);
    cluster.nodes[from].command(&["SET", "a", "1"]);
    cluster.move_slot(slot, to);
    assert_eq!(cluster.owner(slot), to);
    assert_eq!(cluster.nodes[to].command(&["GET", "a"]), "$1\r\n1\r\n");
    cluster.wait_healthy();

    cluster.failover(3);
    assert!(cluster.primaries().contains(&3));
    cluster.wait_replicated();

    cluster.nodes[1].kill();
    cluster.wait_healthy();
    assert!(
        cluster.primaries().contains(&4),
        "{:?}",
        cluster.primaries()
    );
    cluster.nodes[1].restart();
    cluster.wait_healthy();
}
