//! Shadow mode during a Redis outage.

use std::time::{Duration, Instant};

use crate::{
    all_stores::shadow::{PAY, shadow_stats},
    support::{
        client::Req,
        fault_relay::FaultRelay,
        proxy::{Proxy, ProxyBuilder},
        redis::RedisServer,
        upstream::Upstream,
    },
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
        proxy.send(&Req::pay(key)).expect(201, "", "");
    }
    // Requests must not wait for the store, which would take at least a second each.
    assert!(started.elapsed() < Duration::from_secs(3), "{:?}", started.elapsed());
    proxy.wait_until("the requests are counted as not observed", || shadow_stats(&proxy)["not_observed"] == 3);
    relay.cut();
    proxy.send(&Req::pay("k3")).expect(201, "", "");
    assert_eq!((upstream.executions("k1"), upstream.executions_total()), (2, 4));
    assert!(redis.record_keys().is_empty());
}
