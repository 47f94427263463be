//! A purge works on a full Redis, and is neither mistaken for data loss nor hides it.

use crate::support::{
    client::Req, keys::purge, proxy::Proxy, redis::RedisServer, redis_topology::RedisCluster,
    upstream::Upstream,
};

#[test]
fn purge_of_a_full_redis_is_not_data_loss() {
    let redis = RedisServer::start();
    purge_and_reconnect(&redis.url(), &[redis]);
}

#[test]
fn purge_of_a_full_cluster_is_not_data_loss() {
    let cluster = RedisCluster::start(3, 0);
    purge_and_reconnect(&cluster.url(), &cluster.nodes);
}

fn purge_and_reconnect(url: &str, nodes: &[RedisServer]) {
    let on_all = |command: &[&str]| nodes.iter().for_each(|node| drop(node.command(command)));
    let upstream = Upstream::payments();
    let start = || {
        Proxy::builder(&upstream)
            .store(url)
            .set("store", "wait_replicas = 0")
            .start()
    };
    let (writer, operator) = (start(), start());
    let pay_all = || {
        for index in 0..150 {
            writer
                .send_until_settled(&Req::pay(&format!("k{index}")))
                .assert_executed(201);
        }
    };
    pay_all();
    on_all(&["CONFIG", "SET", "maxmemory", "1"]);
    operator.wait_not_ready();
    let output = purge(&operator, "--status 201 --all-ages --reason full");
    assert!(output.starts_with("purged 150 of"), "{output}");
    assert!(nodes.iter().all(|node| node.record_keys().is_empty()));
    // After a reconnect, an instance checks that its latest claim still exists.
    on_all(&["CLIENT", "KILL", "TYPE", "normal"]);
    on_all(&["CONFIG", "SET", "maxmemory", "0"]);
    pay_all();
    assert_eq!(
        (upstream.executions_total(), writer.log_count("data loss")),
        (300, 0)
    );

    // These records are newer than the purge, so their absence is data loss.
    for node in nodes {
        node.record_keys()
            .iter()
            .for_each(|key| drop(node.command(&["DEL", key])));
    }
    on_all(&["CLIENT", "KILL", "TYPE", "normal"]);
    writer.wait_log_text("data loss");
}
