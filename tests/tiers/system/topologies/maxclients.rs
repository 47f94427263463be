//! Servers without room for another client are still reachable, so no request bypasses them.

use super::*;
use crate::support::{
    client::Client,
    fault_relay::FaultRelay,
    redis_topology::{RedisCluster, wait_for},
    upstream::refused_port,
};

/// Lowers the limit of `server`, and returns its only client.
fn fill(server: &RedisServer) -> Client {
    let mut client = Client::connect(&server.address());
    client.send(b"CONFIG SET maxclients 1\r\n");
    client.read_until(b"+OK\r\n");
    client
}

fn raise_limit(client: &mut Client) {
    client.send(b"CONFIG SET maxclients 100\r\n");
    client.read_until(b"+OK\r\n");
}

/// Starts an instance that may bypass the store at `url`. It must refuse a payment, and execute it
/// once after `make_room`.
fn expect_refusals_until(url: &str, make_room: impl FnOnce()) {
    let upstream = Upstream::payments();
    let proxy = long_lease_proxy_on(url, &upstream)
        .defaults("store_down = 'bypass'")
        .skip_ready_wait()
        .start();
    let payment = Req::pay("k1");

    for _ in 0..20 {
        proxy
            .send(&payment)
            .assert_problem(503, "store-unavailable", "not-executed");
    }
    proxy.wait_log_text("maxclients");
    assert_eq!(upstream.executions_total(), 0);

    make_room();
    proxy.wait_ready();
    proxy.send_until_settled(&payment).assert_executed(201);
    proxy.send(&payment).assert_replayed(201);
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn full_sentinel_is_not_bypassed() {
    let primary = RedisServer::start();
    let monitor = format!("sentinel monitor mymaster 127.0.0.1 {} 1", primary.port());
    let sentinel = RedisServer::start_sentinel(&[&monitor, "maxclients 1"]);
    // The connection that waited for the Sentinel to start may still count.
    let only_client = wait_for("the Sentinel to accept a client", || {
        let mut client = Client::connect(&sentinel.address());
        client.send(b"PING\r\n");
        (client.read_exactly(5) == b"+PONG").then_some(client)
    });

    let url = format!("redis+sentinel://127.0.0.1:{}/mymaster/0", sentinel.port());
    expect_refusals_until(&url, || drop(only_client));
}

#[test]
fn full_cluster_is_not_bypassed_even_if_its_first_seed_is_down() {
    let cluster = RedisCluster::start(3, 0);
    let mut clients: Vec<_> = cluster.nodes.iter().map(fill).collect();

    let dead_seed = format!("://127.0.0.1:{},", refused_port());
    let url = cluster.url().replace("://", &dead_seed);
    expect_refusals_until(&url, || clients.iter_mut().for_each(raise_limit));
}

/// A full server looks like this if another client leaves before oncegate asks for the cause. The
/// test would miss its deadline if asking took `store.timeout`, which would also delay a failover.
#[test]
fn server_that_replies_after_a_dropped_connection_is_not_unreachable() {
    let (redis, upstream) = (RedisServer::start(), Upstream::payments());
    let relay = FaultRelay::start(redis.address());
    relay.lose_reply_to(b"INFO");

    let proxy = Proxy::builder(&upstream)
        .store(&format!("redis://{}/0", relay.address()))
        .set("store", "timeout = '60s'")
        .defaults("lease = '10m'")
        .skip_ready_wait()
        .start();

    proxy.wait_log_text("it may be near maxclients");
    proxy.wait_log_text("the store is available again");
    assert_eq!(proxy.log_count("cannot be reached"), 0);
}
