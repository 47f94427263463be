//! The system under test: oncegate instances, their store, the network between them, and the
//! upstream.

use std::{
    path::Path,
    sync::{Mutex, MutexGuard, RwLock},
    time::{Duration, Instant},
};

use super::{
    client::{CALLER_HEADER, CANCELLABLE_PATH},
    plan::{Plan, Scope},
    store_servers::StoreServers,
    upstream::{LOOKUP_PATH, RecordingUpstream},
    upstream_behavior::{MAX_EXECUTION, MAX_RESPONSE_BODY, RESPONSE_TIMEOUT},
};
use crate::support::{
    fault_relay::FaultRelay,
    http1::Address,
    proxy::{Proxy, ProxyBuilder},
    sync::Watched,
};

/// The processes and servers of one run. Dropping it stops them all.
pub(crate) struct Deployment {
    clock: Instant,
    pub(crate) upstream: RecordingUpstream,
    proxies: Vec<Mutex<Proxy>>,
    /// The listen address of each instance, which changes on restart.
    addresses: Vec<RwLock<Address>>,
    /// The TCP relay between each instance and the store.
    networks: Vec<FaultRelay>,
    store: Mutex<StoreServers>,
    /// The send time of the latest request that got an `executed` response.
    served: Watched<Duration>,
    /// The reports of data loss by instances that have since been restarted.
    earlier_losses: Mutex<Vec<String>>,
}

fn reported_losses(proxy: &Proxy) -> Vec<String> {
    proxy
        .log_lines()
        .into_iter()
        .filter(|line| line.contains("data loss"))
        .take(3)
        .collect()
}

impl Deployment {
    pub(crate) fn start(plan: &Plan) -> Self {
        let clock = Instant::now();
        let upstream = RecordingUpstream::start(plan, clock);
        let store = StoreServers::start(plan.store);
        let networks = store.networks(plan.proxies);
        let proxies: Vec<Proxy> = (0..plan.proxies)
            .map(|proxy| {
                configure(plan, &upstream)
                    .store(&store.url(networks.get(proxy)))
                    .start()
            })
            .collect();
        let addresses = proxies
            .iter()
            .map(|proxy| RwLock::new(proxy.address().clone()))
            .collect();
        let proxies = proxies.into_iter().map(Mutex::new).collect();
        Self {
            clock,
            upstream,
            proxies,
            addresses,
            networks,
            store: Mutex::new(store),
            served: Watched::default(),
            earlier_losses: Mutex::default(),
        }
    }

    /// Returns the time since the start of the run.
    pub(crate) fn now(&self) -> Duration {
        self.clock.elapsed()
    }

    /// Returns the last known address of an instance.
    pub(crate) fn address(&self, proxy: usize) -> Address {
        self.addresses[proxy].read().unwrap().clone()
    }

    pub(crate) fn proxy(&self, proxy: usize) -> MutexGuard<'_, Proxy> {
        self.proxies[proxy].lock().unwrap()
    }

    /// Restarts an instance that has exited and waits until it is ready.
    pub(crate) fn restart(&self, number: usize) {
        let mut proxy = self.proxy(number);
        self.earlier_losses
            .lock()
            .unwrap()
            .extend(reported_losses(&proxy));
        proxy.restart();
        *self.addresses[number].write().unwrap() = proxy.address().clone();
    }

    /// Records that a request sent at `sent` got an `executed` response.
    pub(crate) fn record_served(&self, sent: Duration) {
        self.served.update(|latest| *latest = sent.max(*latest));
    }

    /// Waits until a request sent after `since` gets an `executed` response.
    pub(crate) fn wait_served(&self, since: Duration, timeout: Duration) {
        self.served
            .wait_for(timeout, |latest| (*latest >= since).then_some(()));
    }

    pub(crate) fn store(&self) -> MutexGuard<'_, StoreServers> {
        self.store.lock().unwrap()
    }

    pub(crate) fn network(&self, proxy: usize) -> &FaultRelay {
        &self.networks[proxy]
    }

    /// Writes each instance's log since its last start to `dir`, for debugging violations.
    pub(crate) fn save_logs(&self, dir: &Path) {
        std::fs::create_dir_all(dir).unwrap();
        for (number, proxy) in self.proxies.iter().enumerate() {
            std::fs::write(
                dir.join(format!("proxy-{number}.log")),
                proxy.lock().unwrap().log_text(),
            )
            .unwrap();
        }
    }

    /// Returns the log lines in which any instance has reported data loss.
    pub(crate) fn reported_losses(&self) -> Vec<String> {
        let earlier = self.earlier_losses.lock().unwrap().clone();
        self.proxies
            .iter()
            .flat_map(|proxy| reported_losses(&proxy.lock().unwrap()))
            .chain(earlier)
            .collect()
    }

    pub(crate) fn wait_ready(&self) {
        for proxy in &self.proxies {
            proxy.lock().unwrap().wait_ready();
        }
    }
}

/// Returns the configuration shared by all instances.
fn configure(plan: &Plan, upstream: &RecordingUpstream) -> ProxyBuilder {
    let millis = |time: Duration| format!("\"{}ms\"", time.as_millis());
    let mut builder = ProxyBuilder::new("")
        .set("upstream", &format!("url = {:?}", upstream.urls()))
        .set("server", "shutdown_grace = \"2s\"")
        .set(
            "upstream",
            &format!("response_timeout = {}", millis(RESPONSE_TIMEOUT)),
        )
        .set(
            "upstream",
            &format!("max_execution = {}", millis(MAX_EXECUTION)),
        )
        .set("store", &format!("timeout = {}", millis(plan.lease / 4)))
        .defaults(&format!("lease = {}", millis(plan.lease)))
        .defaults(&format!("max_response_body = \"{MAX_RESPONSE_BODY}B\""));

    match plan.scope {
        Scope::ForwardAuth => {
            let lookup = format!(
                "{{ request = 'GET {LOOKUP_PATH}', identity = 'json:/id', cache_ttl = '5s' }}"
            );
            builder = builder
                .defaults("scope = ['forward-auth']")
                .defaults(&format!("forward_auth = {lookup}"));
        }
        // Only a verified caller can cancel.
        Scope::Token if plan.give_ups_per_mille > 0 => {
            let route = format!(
                "name = 'cancellable'\npath = '{CANCELLABLE_PATH}'\n\
                 scope = ['trusted-header:{CALLER_HEADER}']"
            );
            builder = builder
                .set("server", "trusted_proxies = ['127.0.0.0/8']")
                .route(&route);
        }
        Scope::Token => {}
    }

    builder.binary = plan.binary.clone();
    builder.environment = plan.env.clone();
    builder.discard_access_log = true;
    for (section, line) in &plan.config {
        builder = builder.set(section, line);
    }
    builder
}
