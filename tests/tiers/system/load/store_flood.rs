//! Strangers try to fill the store with large responses. Payments on a configured route must be
//! unaffected.

use crate::support::{
    backend::Backend,
    bystander::Bystander,
    client::{Req, parallel},
    keys::purge,
    metrics::Scrape,
    proxy::{Proxy, ProxyBuilder},
    redis::RedisServer,
    redis_topology::RedisCluster,
    sync::Latch,
    upstream::{Script, Upstream, incompressible_bytes},
};

const PAGE_BYTES: usize = 75_000;
/// Together, the pages exceed the free space of every store in these tests.
const REQUESTS: usize = 320;
const CLIENTS: usize = 8;
const PAY_ROUTE: &str = "name = \"pay\"\npath = \"/pay\"";

/// Starts an upstream that responds to `?STATUS` with a large page. Requests for `/held` wait for
/// `latch`.
fn upstream(latch: &Latch) -> Upstream {
    let (page, latch) = (incompressible_bytes(PAGE_BYTES, 1), latch.clone());
    Upstream::start(Script::on_request(move |exchange| {
        let target = exchange.request.target.clone();
        let Some((path, status)) = target.split_once('?') else {
            return exchange.pay();
        };
        exchange.execute();
        if path == "/held" {
            latch.wait();
        }
        exchange.respond(status.parse().unwrap(), &[], &page);
    }))
}

fn flood_request(target: &str, index: usize) -> Req {
    Req::post(target)
        .auth(&format!("invented-{index}"))
        .key(&format!("{target}-{index}"))
}

fn usage(proxy: &Proxy) -> f64 {
    Scrape::fetch(proxy).get("oncegate_store_usage_ratio")
}

fn embedded(upstream: &Upstream, max_size: &str) -> ProxyBuilder {
    Backend::Embedded
        .proxy(upstream)
        .set("store", &format!("max_size = {max_size:?}"))
        .set("store", "timeout = \"5s\"")
}

fn on_redis(upstream: &Upstream, url: &str) -> Proxy {
    let builder = Proxy::builder(upstream)
        .store(url)
        .set("store", "wait_replicas = 0");
    builder
        .set("store", "timeout = \"5s\"")
        .route(PAY_ROUTE)
        .start()
}

#[test]
fn bystander_is_unaffected_on_the_embedded_store() {
    let upstream = upstream(&Latch::new());
    flood_in_every_way(
        &[embedded(&upstream, "16MiB").route(PAY_ROUTE).start()],
        &upstream,
    );
}

#[test]
fn bystander_is_unaffected_on_postgres_with_two_instances() {
    let (backend, upstream) = (Backend::postgres(), upstream(&Latch::new()));
    let builder = backend
        .proxy(&upstream)
        .set("store", "max_size = \"16MiB\"")
        .set("store", "timeout = \"5s\"");
    let builder = builder.route(PAY_ROUTE);
    flood_in_every_way(&[builder.start(), builder.start()], &upstream);
}

#[test]
fn bystander_is_unaffected_on_redis_with_two_instances() {
    let (redis, upstream) = (
        RedisServer::start_with(&["--maxmemory", "24mb"]),
        upstream(&Latch::new()),
    );
    flood_in_every_way(
        &[
            on_redis(&upstream, &redis.url()),
            on_redis(&upstream, &redis.url()),
        ],
        &upstream,
    );
}

#[test]
fn bystander_is_unaffected_on_a_cluster() {
    let (cluster, upstream) = (RedisCluster::start(3, 0), upstream(&Latch::new()));
    for (node, limit) in cluster.nodes.iter().zip(["64mb", "10mb", "64mb"]) {
        node.command(&["CONFIG", "SET", "maxmemory", limit]);
    }
    flood_in_every_way(&[on_redis(&upstream, &cluster.url())], &upstream);
}

fn flood_in_every_way(proxies: &[Proxy], upstream: &Upstream) {
    let proxy = &proxies[0];
    let flood = |target: &str, expected: &[&str]| {
        parallel(CLIENTS, |client| {
            for index in (client..REQUESTS).step_by(CLIENTS) {
                let response = proxies[client % proxies.len()].send(&flood_request(target, index));
                if !expected.contains(&response.idempotency_status()) {
                    response.assert_problem(503, "overloaded", "not-executed");
                    assert!(
                        !target.starts_with("/pay"),
                        "a configured route was refused"
                    );
                    assert_eq!(upstream.executions(&format!("{target}-{index}")), 0);
                }
            }
        });
    };
    let bystander = Bystander::start(&proxies.iter().map(Proxy::address).collect::<Vec<_>>());
    flood("/missing?404", &["released"]);
    assert!(purge(proxy, "--route _defaults --all-ages --dry-run").starts_with("would purge 0 of"));
    proxy
        .send(&flood_request("/early?400", 0))
        .assert_executed(400);
    for target in [
        "/missing?400",
        "/missing?500",
        "/missing?200",
        "/pay?400",
        "/pay?502",
    ] {
        flood(target, &["executed", "unknown"]);
    }
    let refused =
        |proxy| Scrape::fetch(proxy).get("oncegate_limits_reached_total{limit=\"store_space\"}");
    assert!(proxies.iter().map(refused).sum::<f64>() > 0.0);
    proxy.wait_until("the gauge shows the usage", || {
        (0.6..0.85).contains(&usage(proxy))
    });

    // The client gets an error that is not kept, and its key stays used.
    assert_eq!(
        proxy
            .send(&flood_request("/pay?500", 0))
            .assert_executed(500)
            .body
            .len(),
        PAGE_BYTES
    );
    let retry = proxy.send(&flood_request("/pay?500", 0));
    assert_eq!(
        retry
            .assert_problem(409, "response-not-stored", "executed")
            .json()["original_status"],
        500
    );
    proxy
        .send(&flood_request("/pay?502", 0))
        .assert_problem(409, "outcome-unknown", "unknown");
    proxy
        .send(&flood_request("/pay?201", 0))
        .assert_executed(201);
    for (target, status) in [("/pay?201", 201), ("/early?400", 400)] {
        assert_eq!(
            proxy
                .send(&flood_request(target, 0))
                .assert_replayed(status)
                .body
                .len(),
            PAGE_BYTES
        );
    }
    assert_eq!(
        ["/pay?500-0", "/pay?502-0", "/pay?201-0", "/early?400-0"]
            .map(|key| upstream.executions(key)),
        [1; 4]
    );

    purge(proxy, "--route _defaults --all-ages --reason flood");
    proxy.wait_until("the space is free", || usage(proxy) < 0.6);
    proxy
        .send(&flood_request("/later?200", 0))
        .assert_executed(200);
    bystander.finish(upstream);
}

#[test]
fn requests_admitted_to_an_empty_store_cannot_fill_it() {
    let latch = Latch::new();
    let upstream = upstream(&latch);
    // Unrouted requests can use three quarters of the connections.
    let proxy = embedded(&upstream, "8MiB")
        .set("upstream", "max_connections = 300")
        .route(PAY_ROUTE)
        .start();
    let bystander = Bystander::start(&[proxy.address()]);

    let clients: Vec<_> = (0..200)
        .map(|index| flood_request("/held?200", index).begin(proxy.address()))
        .collect();
    latch.wait_for_waiters(clients.len());

    latch.open();
    for mut client in clients {
        assert_eq!(
            client.response().assert_executed(200).body.len(),
            PAGE_BYTES
        );
    }
    bystander.finish(&upstream);
}

#[test]
fn without_enforcing_routes_the_whole_store_is_usable() {
    let upstream = upstream(&Latch::new());

    let shadow_route = "name = \"trial\"\npath = \"/trial\"\nmode = \"shadow\"";
    for builder in [
        embedded(&upstream, "2MiB"),
        embedded(&upstream, "2MiB").route(shadow_route),
    ] {
        let proxy = builder.start();
        let send = |index| proxy.send(&flood_request("/any?200", index));
        let stored = (0..REQUESTS)
            .take_while(|&index| send(index).status == 200)
            .count();
        send(stored).assert_problem(503, "store-unavailable", "not-executed");
        send(stored - 1).assert_replayed(200);
        proxy.wait_until("the store is full", || usage(&proxy) >= 1.0);
    }
}
