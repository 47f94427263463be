//! Builds the report, which `GET /report` returns, and `oncegate report` and the console show.
//!
//! The proxy only counts, and imports nothing from here. The data flows one way:
//!
//! 1. [`traffic`] reads the proxy's counts, and [`checks`] the state of the store and the API.
//! 2. [`findings`] decides what is wrong and how severe that is, with the help of [`evidence`].
//! 3. [`wording`] puts the findings into words. [`summary`] and [`route`] do so for the counts.
//! 4. [`document`] is the resulting JSON.
//!
//! Each instance also keeps a short [`status`] in a shared store. A report adds the [`counts`] in
//! those to its own, and [`instances`] compares them.

mod checks;
mod counts;
pub(crate) mod document;
mod evidence;
mod findings;
mod instances;
mod route;
mod status;
mod summary;
mod traffic;
mod untrusted_proxy;
mod wording;

use std::{cmp::Reverse, collections::HashMap, sync::Arc, time::Duration};

use oncegate_core::{
    idempotency::{WallMillis, policy::Mode, record::codec},
    routes::{Route, RouteDigests},
};
use parking_lot::Mutex;
use tokio::time::Instant;

pub(crate) use self::{
    checks::{Checks, FailedCheck},
    document::Report,
    instances::{Instances, name_list},
};
use self::{
    counts::Counts,
    findings::Finding,
    status::{RouteStatus, Status, word},
    traffic::Traffic,
};
use crate::{
    answer::Answer,
    proxy::{ConfigSnapshot, Proxy, random::random_bytes},
    runtime::shutdown::Phase,
    store::backend::status::{InstanceId, StatusRead},
    telemetry::{metrics::Sample, timestamp},
};

/// Everything from which one report is built.
struct Instance<'a> {
    proxy: &'a Proxy,
    config: &'a ConfigSnapshot,
    checks: Checks,
    /// The recent requests of each route, by the route's index.
    traffic: Vec<Traffic<'a>>,
    /// The sums over the other instances, by the route's name and its mode there.
    other_counts: HashMap<(&'a str, Mode), Counts>,
    now: WallMillis,
}

impl<'a> Instance<'a> {
    fn new(
        proxy: &'a Proxy,
        config: &'a ConfigSnapshot,
        mut checks: Checks,
        others: &'a [Status],
    ) -> Self {
        checks.add_local(proxy, &config.upstream);

        let mut other_counts: HashMap<_, Counts> = HashMap::new();
        for (name, route) in others.iter().flat_map(|status| &status.routes) {
            let sum = other_counts.entry((name.as_str(), route.mode)).or_default();
            sum.add_all(&route.counts);
        }

        let now = timestamp::now();
        Self {
            proxy,
            config,
            checks,
            traffic: Traffic::read(config, now),
            other_counts,
            now,
        }
    }

    /// Returns the sums over all instances that have `route` in `mode`, if there are any.
    fn total(&self, route: &Route, mode: Mode) -> Option<Counts> {
        let mut total = self.other_counts.get(&(&*route.name.0, mode)).cloned();
        if route.policy.mode == mode {
            let own = Counts::read(self.config, route);
            total.get_or_insert_default().add_all(&own);
        }
        total
    }
}

/// Makes the reports and the statuses of one instance.
pub(crate) struct Reporter {
    proxy: Arc<Proxy>,
    pub(crate) id: InstanceId,
    host: String,
    address: String,
    /// The digest of the enforcing routes, and since when it has had that value.
    enforcing: Mutex<(String, Instant)>,
}

impl Reporter {
    /// `address` is the one on which `proxy` listens.
    pub(crate) fn new(proxy: Arc<Proxy>, address: &str) -> Arc<Self> {
        let host = word(&rustix::system::uname().nodename().to_string_lossy());
        Arc::new(Self {
            proxy,
            id: random_bytes(),
            host: if host.is_empty() { "?".into() } else { host },
            address: word(address),
            enforcing: Mutex::new((String::new(), Instant::now())),
        })
    }

    /// Decodes the `stored` statuses, except for this instance's.
    pub(crate) fn others(&self, stored: StatusRead) -> Instances {
        let (mut instances, id) = (Instances::decode(stored), hex::encode(self.id));
        instances.statuses.retain(|status| status.id != id);
        instances
    }

    pub(crate) fn digests(&self) -> RouteDigests {
        let config = self.proxy.config.load();
        config.routes.digests(&self.proxy.hash_key)
    }

    pub(crate) fn report(&self, checks: Checks, others: &Instances) -> Report {
        let (proxy, config) = (&*self.proxy, self.proxy.config.load());
        let instance = Instance::new(proxy, &config, checks, &others.statuses);

        let own_findings = instance.findings();
        let routes = instance.route_reports(&own_findings);
        let status = self.status(&config, &own_findings);

        let mut findings = Vec::from_iter(own_findings.iter().map(|one| one.report(instance.now)));
        findings.extend(others.findings(&status));
        findings.sort_by_key(|finding| Reverse(finding.severity));

        Report {
            since: timestamp::rfc3339(proxy.metrics.started_at),
            now: timestamp::rfc3339(instance.now),
            findings,
            summary: instance.summary(&own_findings, &routes),
            instances: others.list(&status),
            store_id: proxy.store.id(),
            unknown_records: instance.checks.unknown_records,
            routes,
            unmatched: proxy.observations.busiest_unmatched(),
        }
    }

    pub(crate) fn encoded_status(&self, checks: Checks) -> Vec<u8> {
        let config = self.proxy.config.load_full();
        let instance = Instance::new(&self.proxy, &config, checks, &[]);
        self.status(&config, &instance.findings()).encode()
    }

    fn status(&self, config: &ConfigSnapshot, findings: &[Finding<'_>]) -> Status {
        let table = &config.routes;
        let (digests, default_mode) = (table.digests(&self.proxy.hash_key), table.default_mode());

        let routes = table.all().map(|route| {
            let mode = compared_mode(route, default_mode);
            let counts = Counts::read(config, route);
            (route.name.to_string(), RouteStatus { mode, counts })
        });
        let errors = findings.iter().filter(|finding| finding.fails_check());
        let commit = option_env!("ONCEGATE_COMMIT").map_or_default(|commit| format!("+{commit}"));

        Status {
            id: hex::encode(self.id),
            host: self.host.clone(),
            address: self.address.clone(),
            build: word(&format!("{}{commit}", env!("CARGO_PKG_VERSION"))),
            draining: self.proxy.shutdown.phase() > Phase::Running,
            mode_age_ms: codec::millis(self.mode_age(&digests)),
            errors: errors.map(|finding| finding.name().to_owned()).collect(),
            digests,
            default_mode,
            omitted_routes: 0,
            routes: routes.collect(),
            age: Duration::ZERO,
        }
    }

    /// Returns how long the same routes have enforced. Each reload calls this, through its status.
    fn mode_age(&self, digests: &RouteDigests) -> Duration {
        let (digest, since) = &mut *self.enforcing.lock();
        if *digest != digests.enforcing_digest {
            (*digest, *since) = (digests.enforcing_digest.clone(), Instant::now());
        }
        since.elapsed()
    }
}

/// Returns the mode by which instances are compared, both in statuses and by the alert.
fn compared_mode(route: &Route, default_mode: Mode) -> Mode {
    match route.template() {
        Some(_) => route.active_mode(),
        None => default_mode,
    }
}

/// Returns the metrics that show each route's mode, and [`Traffic::is_failing`].
pub(crate) fn samples(proxy: &Proxy) -> Vec<Sample> {
    let config = proxy.config.load();
    let traffic = Traffic::read(&config, timestamp::now());
    let default_mode = config.routes.default_mode();

    let mut samples = Vec::new();
    for (route, traffic) in config.routes.all().zip(traffic) {
        let help = "The route's current mode; always 1";
        let mode = Sample::gauge("oncegate_route_mode", help, 1.0)
            .with_label("route", traffic.route)
            .with_label("mode", compared_mode(route, default_mode).as_str());
        samples.push(mode);

        let help = "1 if the route's recent failures fail `oncegate report --check`, otherwise 0";
        let is_failing = f64::from(traffic.is_failing());
        let gauge = Sample::gauge("oncegate_requests_failing", help, is_failing);

        let help = "Failed requests that count towards oncegate_requests_failing";
        let undelivered = &config.observations(route).undelivered;
        let failures = config.recent_answers(route).total(Answer::is_failure)
            + undelivered.total(Answer::is_failure);
        let counter = Sample::counter("oncegate_failed_requests", help, failures as f64);

        samples.extend([gauge, counter].map(|sample| sample.with_label("route", traffic.route)));
    }
    samples
}
