//! `store.quarantine` and the count of data losses.

use crate::support::{
    client::Req, metrics::Scrape, proxy::Proxy, redis::RedisServer, redis_topology::RedisCluster,
    upstream::Upstream,
};

fn losses(proxy: &Proxy) -> f64 {
    Scrape::fetch(proxy).get("oncegate_store_data_loss_total")
}

#[test]
fn each_loss_is_counted_once_and_claims_resume_after_the_configured_time() {
    let (redis, upstream) = (RedisServer::start(), Upstream::payments());
    let proxy = Proxy::builder(&upstream)
        .store(&redis.url())
        .set("store", "quarantine = \"3s\"")
        .start();

    assert_eq!(losses(&proxy), 0.0);
    for count in [1.0, 2.0] {
        redis.command(&["FLUSHALL"]);
        let request = Req::pay(&format!("k{count}"));
        proxy.wait_until("the loss is counted", || losses(&proxy) == count);
        proxy.send_until_settled(&request).assert_executed(201);
        assert_eq!(losses(&proxy), count);
    }
}

#[test]
fn loss_on_one_cluster_node_is_counted() {
    let (cluster, upstream) = (RedisCluster::start(2, 0), Upstream::payments());
    let proxy = Proxy::builder(&upstream).store(&cluster.url()).start();
    assert_eq!(losses(&proxy), 0.0);
    cluster.nodes[1].command(&["FLUSHALL"]);
    proxy.wait_until("the loss is counted", || losses(&proxy) > 0.0);
}
