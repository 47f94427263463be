//! Servers without room for another client are still reachable, so no request bypasses them.

use std::{io::Write, net::TcpListener};

use super::*;
use crate::support::{
    client::Client,
    fault_relay::FaultRelay,
    redis_topology::{RedisCluster, wait_for},
    upstream::refused_port,
};

/// Lowers the limit of `server`, and returns its only client.
pub(super) fn fill(server: &RedisServer) -> Client {
    let mut client = Client::connect(&server.address());
    client.send(b"CONFIG SET maxclients 1\r\n");
    client.read_until(b"+OK\r\n");
    client
}

pub(super) fn raise_limit(client: &mut Client) {
    client.send(b"CONFIG SET maxclients 100\r\n");
    client.read_until(b"+OK\r\n");
}

/// Starts an instance that may bypass its store. It must refuse a payment, and execute it once
/// after `make_room`. Returns its log.
pub(super) fn expect_refusals_until(
    builder: ProxyBuilder,
    upstream: &Upstream,
    make_room: impl FnOnce(),
) -> String {
    let proxy = builder
        .defaults("store_down = 'bypass'")
        .skip_ready_wait()
        .start();

    expect_20_refusals(&proxy, upstream);
    proxy.wait_log_text("maxclients");

    make_room();
    proxy.wait_ready();
    let payment = Req::pay("k1");
    proxy.send_until_settled(&payment).assert_executed(201);
    proxy.send(&payment).assert_replayed(201);
    assert_eq!(upstream.executions_total(), 1);

    proxy.log_text()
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
    let upstream = Upstream::payments();
    expect_refusals_until(long_lease_proxy_on(&url, &upstream), &upstream, || {
        drop(only_client)
    });
}

#[test]
fn full_cluster_is_not_bypassed_even_if_its_first_seed_is_down() {
    let cluster = RedisCluster::start(3, 0);
    let mut clients: Vec<_> = cluster.nodes.iter().map(fill).collect();

    let dead_seed = format!("://127.0.0.1:{},", refused_port());
    let url = cluster.url().replace("://", &dead_seed);
    let upstream = Upstream::payments();
    expect_refusals_until(long_lease_proxy_on(&url, &upstream), &upstream, || {
        clients.iter_mut().for_each(raise_limit)
    });
}

/// stunnel discards the error of a Redis that has left a command unread. This server stands for
/// both programs, with a Redis that is so busy that accepting takes most of `store.timeout`.
#[test]
fn late_rejection_is_read() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("redis://{}/0", listener.local_addr().unwrap());
    thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            let accept_delay = Duration::from_millis(1200);
            client.set_read_timeout(Some(accept_delay)).unwrap();

            let is_silent = client.peek(&mut [0]).is_err();
            if is_silent {
                let _ = client.write_all(b"-ERR max number of clients reached\r\n");
            }
        }
    });

    let upstream = Upstream::payments();
    let proxy = long_lease_proxy_on(&url, &upstream)
        .set("store", "timeout = '2s'")
        .defaults("store_down = 'bypass'")
        .skip_ready_wait()
        .start();

    proxy.wait_log_text("raise maxclients in Redis");
    expect_20_refusals(&proxy, &upstream);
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
    assert_eq!(proxy.log_count("- Client"), 0);
}
