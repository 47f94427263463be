//! Settings, upstream handlers and counters for the tests of probes.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::SeqCst},
};

use crate::{
    metrics::Scrape,
    proxy::{Proxy, ProxyBuilder},
    upstream::{Exchange, Script, Upstream},
};

/// Enables probing on all routes, without checks. A "not executed" result is ignored until `settle`
/// has elapsed.
pub fn with_probe(builder: ProxyBuilder, settle: &str) -> ProxyBuilder {
    builder.defaults("unknown = \"probe\"").defaults(&format!(
        "probe = {{ path = \"/payments/{{key}}\", settle = {settle:?}, verify = false }}"
    ))
}

/// Returns a script that handles probes with `get` and all other requests with `post`.
pub fn by_method(
    post: impl Fn(&mut Exchange) + Send + Sync + 'static,
    get: impl Fn(&mut Exchange) + Send + Sync + 'static,
) -> Script {
    Script::on_request(move |exchange| {
        if exchange.request.method == "GET" {
            get(exchange)
        } else {
            post(exchange)
        }
    })
}

/// Executes, then disconnects without responding.
pub fn lose_response(exchange: &mut Exchange) {
    exchange.execute();
    exchange.close();
}

pub fn pay(exchange: &mut Exchange) {
    exchange.pay();
}

/// Disconnects without executing.
pub fn lose_request(exchange: &mut Exchange) {
    exchange.close();
}

pub fn not_found(exchange: &mut Exchange) {
    exchange.respond(404, &[], b"no such payment");
}

pub fn probe_count(upstream: &Upstream) -> usize {
    upstream
        .requests()
        .iter()
        .filter(|request| request.method == "GET")
        .count()
}

/// The current and peak number of concurrent probes.
#[derive(Clone, Default)]
pub struct ConcurrencyGauge(Arc<(AtomicUsize, AtomicUsize)>);

impl ConcurrencyGauge {
    pub fn track(&self, work: impl FnOnce()) {
        let now = self.0.0.fetch_add(1, SeqCst) + 1;
        self.0.1.fetch_max(now, SeqCst);
        work();
        self.0.0.fetch_sub(1, SeqCst);
    }

    pub fn peak(&self) -> usize {
        self.0.1.load(SeqCst)
    }
}

pub fn wait_for_checks(proxy: &Proxy, verdict: &str, count: u32) {
    let series =
        format!("oncegate_probe_checks_total{{route=\"_defaults\",verdict=\"{verdict}\"}}");
    proxy.wait_until(&series, || {
        Scrape::fetch(proxy).get(&series) == f64::from(count)
    });
}
