//! Shadow mode during a Redis outage.

use std::time::{Duration, Instant};

use crate::support::{
    client::Req,
    fault_relay::FaultRelay,
    proxy::{Proxy, ProxyBuilder},
    redis::RedisServer,
    shadow::{PAY, shadow_stats},
    upstream::Upstream,
};

fn proxy_builder(upstream: &Upstream) -> ProxyBuilder {
    Proxy::builder(upstream).route(PAY)
}

#[test]
fn store_outage_does_not_affect_requests() {
    let redis = RedisServer::start();
    let relay = FaultRelay::start(redis.address());
    let upstream = Upstream::payments();
    let proxy = proxy_builder(&upstream)
        .store(&format!("redis://{}/0", relay.address()))
        .set("store", "timeout = \"1s\"")
        .start();

    relay.stall_requests();
    let started = Instant::now();
    for key in ["k1", "k1", "k2"] {
        proxy.send(&Req::pay(key)).assert_unmarked(201);
    }

    // Requests must not wait for the store, which would take at least a second each.
    assert!(
        started.elapsed() < Duration::from_secs(3),
        "{:?}",
        started.elapsed()
    );
    proxy.wait_until("the requests are counted as not observed", || {
        shadow_stats(&proxy)["not_observed"] == 3
    });

    relay.cut();
    proxy.send(&Req::pay("k3")).assert_unmarked(201);
    assert_eq!(
        (upstream.executions("k1"), upstream.executions_total()),
        (2, 4)
    );
    assert!(redis.record_keys().is_empty());
}

#[test]
fn unusable_redis_does_not_stop_a_shadow_instance_and_prevents_a_reload_to_enforce() {
    for (setting, bad, good) in [
        ("requirepass", "other", "secret"),
        ("maxmemory-policy", "allkeys-lru", "noeviction"),
    ] {
        let mut redis =
            RedisServer::start_with(&["--requirepass", "secret", &format!("--{setting}"), bad]);
        redis.set_password(Some(if setting == "requirepass" {
            bad
        } else {
            "secret"
        }));
        let upstream = Upstream::payments();
        let enforcing = Proxy::builder(&upstream).store(&redis.url().replace("://", "://:secret@"));
        let proxy = enforcing.clone().defaults("mode = \"shadow\"").start();
        proxy.wait_log_text("the store cannot be used");
        proxy.send(&Req::pay("k1")).assert_unmarked(201);

        assert!(
            proxy
                .reload(&enforcing)
                .unwrap_err()
                .contains("cannot compare")
        );
        assert_eq!(redis.command(&["CONFIG", "SET", setting, good]), "+OK\r\n");
        proxy.wait_until("the reload succeeds", || proxy.reload(&enforcing).is_ok());
        proxy
            .send_until_settled(&Req::pay("k2"))
            .assert_executed(201);
        assert_eq!(upstream.executions("k2"), 1);
    }
}
