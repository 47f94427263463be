//! End-to-end tests of what is particular to PostgreSQL. `all_stores` covers the features.

mod batches;
mod capacity;
mod connections;
mod listings;
mod locks;
mod outages;
mod replication;
mod schema;
mod wraparound;

use crate::support::{
    client::Req,
    proxy::{Proxy, ProxyBuilder},
    upstream::Upstream,
};

fn proxy(upstream: &Upstream, url: &str) -> ProxyBuilder {
    Proxy::builder(upstream).store(url)
}

/// Checks that `key` is executed once, as soon as the store is available, and then replayed.
#[track_caller]
fn expect_service(proxy: &Proxy, upstream: &Upstream, key: &str) {
    // An earlier attempt may have left a claim that is still being released.
    proxy.wait_until(&format!("{key} is executed"), || {
        proxy.send(&Req::pay(key)).status == 201
    });
    proxy.wait_until(&format!("{key} is replayed"), || {
        proxy.send(&Req::pay(key)).is_replay()
    });
    assert_eq!(upstream.executions(key), 1);
}

#[track_caller]
fn expect_unavailable(proxy: &Proxy, upstream: &Upstream, key: &str) {
    proxy
        .send(&Req::pay(key))
        .assert_problem(503, "store-unavailable", "not-executed");
    assert_eq!(upstream.executions(key), 0);
}

/// Checks that both startup and `doctor` fail with `message`.
#[track_caller]
fn expect_refusal(config: &ProxyBuilder, message: &str) {
    let (code, log) = config.start_expecting_exit();
    assert!(
        code == 69 && log.contains(message) && !log.contains("canary"),
        "{code}: {log}"
    );
    let (code, rows) = crate::support::doctor::doctor(&config.file());
    let report = format!("{rows:?}");
    assert!(
        code == 1 && report.contains(message) && !report.contains("canary"),
        "{code}: {report}"
    );
}
