//! `/readyz?exclude=store` keeps an instance in its load balancer while Redis is down or full.
//! `/startupz` stops a rollout only if the new instance cannot use Redis at all.

use crate::support::{
    client::Req,
    proxy::{Proxy, run_cli},
    redis::RedisServer,
    upstream::Upstream,
};

fn expect_only_the_store_is_unready(proxy: &Proxy) {
    proxy.wait_not_ready();
    for path in ["/livez", "/readyz?exclude=store"] {
        assert_eq!(proxy.admin_get(path).status, 200, "{path}");
    }
    let admin = proxy.admin_address();
    assert_eq!(
        run_cli(&["healthcheck", "--admin", &admin, "--ready"]).code,
        1
    );
    assert_eq!(
        run_cli(&[
            "healthcheck",
            "--admin",
            &admin,
            "--ready",
            "--exclude",
            "store"
        ])
        .code,
        0
    );
    assert!(proxy.send(&Req::get("/status")).status < 300);
    assert_eq!(
        proxy.send(&Req::pay("k1")).problem_type(),
        "store-unavailable"
    );
}

#[test]
fn running_and_starting_instances_stay_ready_until_they_drain() {
    let (mut redis, upstream) = (RedisServer::start(), Upstream::payments());
    let config = Proxy::builder(&upstream)
        .store(&redis.url())
        .set("server", "shutdown_delay = \"60s\"");
    let proxy = config.start();
    let config = config.skip_ready_wait();
    redis.command(&["CONFIG", "SET", "maxmemory", "1"]);
    expect_only_the_store_is_unready(&proxy);
    expect_only_the_store_is_unready(&config.start());
    redis.kill();
    expect_only_the_store_is_unready(&proxy);
    expect_only_the_store_is_unready(&config.start());
    assert_eq!(upstream.executions("k1"), 0);

    for query in [
        "exclude=stor",
        "exclude=draining",
        "exlude=store",
        "exclude=store&exclude",
    ] {
        assert_eq!(
            proxy.admin_get(&format!("/readyz?{query}")).status,
            400,
            "{query}"
        );
    }
    proxy.sigterm();
    proxy.wait_until("the instance drains", || {
        proxy.admin_get("/readyz?exclude=store").status == 503
    });
}

fn wait_for_startup(proxy: &Proxy) {
    proxy.wait_until("the startup check passes", || {
        proxy.admin_get("/startupz").status == 200
    });
}

#[test]
fn startup_check_fails_without_a_login_in_every_mode() {
    let (mut redis, upstream) = (RedisServer::start(), Upstream::payments());
    let config = Proxy::builder(&upstream)
        .store(&redis.url())
        .skip_ready_wait();
    let shadow = config.clone().defaults("mode = 'shadow'");

    redis.command(&["CONFIG", "SET", "requirepass", "a@b"]);
    assert_eq!(shadow.start().admin_get("/startupz").status, 503);
    wait_for_startup(&config.clone().env("ONCEGATE_STORE_PASSWORD", "a@b").start());

    redis.kill();
    for config in [config, shadow] {
        assert_eq!(config.start().admin_get("/startupz").status, 503);
    }
}

#[test]
fn startup_check_passes_while_redis_is_full_or_quarantined() {
    let (redis, upstream) = (RedisServer::start(), Upstream::payments());
    let config = Proxy::builder(&upstream)
        .store(&redis.url())
        .skip_ready_wait();
    let start = |reason: &str| {
        let proxy = config.start();
        wait_for_startup(&proxy);
        assert!(proxy.admin_get("/readyz").text().contains(reason));
    };
    redis.command(&["CONFIG", "SET", "maxmemory", "1"]);
    start("store: ");
    redis.command(&["CONFIG", "SET", "maxmemory", "0"]);
    let old = config.start();
    old.wait_ready();

    old.send(&Req::pay("k1")).assert_executed(201);
    redis.command(&["CONFIG", "SET", "maxmemory", "1"]);
    start("store: ");
    redis.command(&["CONFIG", "SET", "maxmemory", "0"]);
    redis.command(&["FLUSHALL"]);
    old.wait_until("the loss is detected", || {
        old.admin_get("/readyz").text().contains("data loss")
    });
    start("data loss");
}
