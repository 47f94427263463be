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
mod reporter;
mod route;
mod status;
mod summary;
mod traffic;
mod untrusted_proxy;
mod wording;

use std::collections::HashMap;

use oncegate_core::{
    idempotency::{WallMillis, policy::Mode},
    routes::Route,
};

pub(crate) use self::{
    checks::{Checks, FailedCheck},
    document::Report,
    instances::Instances,
    reporter::Reporter,
};
use self::{counts::Counts, status::Status, traffic::Traffic};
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
    /// The counts of each route, by the route's index.
    counts: Vec<Counts>,
    /// The sums over all instances, by the route's name and its mode there.
    totals: HashMap<(&'a str, Mode), Counts>,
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

        let routes = || config.routes.all();
        let counts = Vec::from_iter(routes().map(|route| Counts::read(config, route)));

        let mut totals: HashMap<_, Counts> = HashMap::new();
        let mut add = |key, counts| totals.entry(key).or_default().add_all(counts);
        for (route, counts) in routes().zip(&counts) {
            add((&*route.name.0, route.policy.mode), counts);
        }
        for (name, route) in others.iter().flat_map(|status| &status.routes) {
            add((name.as_str(), route.mode), &route.counts);
        }

        let now = timestamp::now();
        Self {
            proxy,
            config,
            checks,
            traffic: Traffic::read(config, now),
            counts,
            totals,
            now,
        }
    }

    /// Returns the sums over all instances that have `route` in `mode`, if there are any.
    fn total<'s>(&'s self, route: &'s Route, mode: Mode) -> Option<&'s Counts> {
        self.totals.get(&(&*route.name.0, mode))
    }
}

/// Returns the metrics that show each route's mode, what instances compare, and
/// [`Traffic::is_failing`].
pub(crate) fn samples(proxy: &Proxy) -> Vec<Sample> {
    let config = proxy.config.load();
    let traffic = Traffic::read(&config, timestamp::now());

    let mut samples = protection_samples(proxy, &config);
    for (route, traffic) in config.routes.all().zip(traffic) {
        let help = "The route's current mode; always 1";
        let mode = Sample::gauge("oncegate_route_mode", help, 1.0)
            .with_label("route", traffic.route)
            .with_label("mode", config.compared_mode(route).as_str());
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

/// Returns one digest for all that enforces, and one for each route in shadow mode.
fn protection_samples(proxy: &Proxy, config: &ConfigSnapshot) -> Vec<Sample> {
    let protection = config.protection(&proxy.hash_key);
    let sample = |route: &str, digest: &str| {
        let help = "Digest of the settings in which the instances of one API must agree; always 1";
        Sample::gauge("oncegate_protection_info", help, 1.0)
            .with_label("route", route)
            .with_label("digest", digest)
    };

    let mut samples = vec![sample("", &protection.table.digest)];
    for route in config.routes.all() {
        if config.compared_mode(route) == Mode::Shadow {
            let ids = protection.routes[route.index].ids.as_ref();
            samples.push(sample(
                &route.name.0,
                ids.unwrap_or(&protection.table.defaults),
            ));
        }
    }
    samples
}
