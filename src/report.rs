//! Builds the report, which `GET /report` returns, and `oncegate report` and the console show.
//!
//! The proxy only counts, and imports nothing from here. The data flows one way:
//!
//! 1. [`traffic`] reads the proxy's counts, and [`checks`] the state of the store and the API.
//! 2. [`findings`] decides what is wrong and how severe that is, with the help of [`evidence`].
//! 3. [`wording`] puts the findings into words. [`summary`] and [`route`] do so for the counts.
//! 4. [`document`] is the resulting JSON.

mod checks;
pub(crate) mod document;
mod evidence;
mod findings;
mod route;
mod summary;
mod traffic;
mod untrusted_proxy;
mod wording;

use oncegate_core::idempotency::WallMillis;

use self::traffic::Traffic;
pub(crate) use self::{
    checks::{Checks, FailedCheck},
    document::Report,
};
use crate::{
    answer::Answer,
    proxy::{ConfigSnapshot, Proxy},
    telemetry::{metrics::Sample, timestamp},
};

/// Everything from which one report is built.
struct Instance<'a> {
    proxy: &'a Proxy,
    config: &'a ConfigSnapshot,
    checks: Checks,
    /// The recent requests of each route, by the route's index.
    traffic: Vec<Traffic<'a>>,
    now: WallMillis,
}

impl Report {
    pub(crate) fn new(proxy: &Proxy, mut checks: Checks) -> Self {
        let (config, now) = (proxy.config.load(), timestamp::now());
        checks.add_local(proxy, &config.upstream);
        let instance = Instance {
            proxy,
            config: &config,
            checks,
            traffic: Traffic::read(&config, now),
            now,
        };

        let findings = instance.findings();
        let routes = instance.route_reports(&findings);

        Self {
            since: timestamp::rfc3339(proxy.metrics.started_at),
            now: timestamp::rfc3339(now),
            findings: findings.iter().map(|finding| finding.report(now)).collect(),
            summary: instance.summary(&findings, &routes),
            store_id: proxy.store.id(),
            unknown_records: instance.checks.unknown_records,
            routes,
            unmatched: proxy.observations.busiest_unmatched(),
        }
    }
}

/// Returns the metrics that show each route's mode, and [`Traffic::is_failing`].
pub(crate) fn samples(proxy: &Proxy) -> Vec<Sample> {
    let config = proxy.config.load();
    let traffic = Traffic::read(&config, timestamp::now());

    let mut samples = Vec::new();
    for (route, traffic) in config.routes.all().zip(traffic) {
        let help = "The route's current mode; always 1";
        let mode = Sample::gauge("oncegate_route_mode", help, 1.0)
            .with_label("route", traffic.route)
            .with_label("mode", traffic.mode.as_str());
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
