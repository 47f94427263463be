//! The Prometheus metrics registry.
//!
//! Label values are route names or fixed strings, never client input, so cardinality is bounded.
//! The request path uses [`RouteMetrics`] and [`StoreMetrics`], which hold their series directly
//! and need no label lookups.

mod label_values;
mod process;
mod route;
mod series;
mod store;

use std::{
    collections::{BTreeSet, HashMap},
    sync::{Arc, atomic::AtomicU64},
};

use oncegate_core::idempotency::{RouteName, WallMillis, policy::Mode};
use parking_lot::Mutex;
use prometheus_client::{
    encoding::{prometheus_text, text},
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};

pub(crate) use self::{
    label_values::{Limit, ProbeVerdict, ResolvedBy, StoreErrorKind, StoreOp, UpstreamPhase},
    route::{RouteEvent, RouteMetrics},
    series::{GaugeGuard, Sample},
    store::StoreMetrics,
};
use self::{
    route::RouteFamilies,
    series::{Labels, PerLabel, Sampler, register, series},
};
use super::timestamp;

/// The values of the `method` label. The last one stands for all others, because clients can invent
/// methods.
const METHODS: [&str; 6] = ["GET", "POST", "PUT", "PATCH", "DELETE", "other"];

/// The `route` label for requests that were rejected before routing.
pub(crate) const NO_ROUTE: &str = "_none";

const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// Identifies a [`RouteMetrics`]. A route has one for each mode, because its request counters have
/// a `mode` label. Its other series are shared by all modes.
#[derive(Debug, PartialEq, Eq, Hash)]
struct RouteKey {
    name: RouteName,
    /// `None` for [`NO_ROUTE`].
    mode: Option<Mode>,
}

/// All metrics of one oncegate instance.
#[derive(Debug)]
pub struct Metrics {
    registry: Mutex<Registry>,
    /// The time at which all counters were zero.
    pub(crate) started_at: WallMillis,
    route_families: RouteFamilies,
    /// Entries outlive a reload that removes the route, because its requests may still be running
    /// and the route may be added again.
    routes: Mutex<HashMap<RouteKey, Arc<RouteMetrics>>>,
    pub(crate) upstream_failures: PerLabel<UpstreamPhase, Counter>,
    pub(crate) limits_reached: PerLabel<Limit, Counter>,
    /// Requests with a key that were forwarded unprotected, for each of [`METHODS`].
    ignored_keys: [Counter; METHODS.len()],
    /// Requests that hyper rejected before they reached the proxy.
    pub(crate) unparsable_requests: Counter,
    certificate_expiry: Family<Labels, Gauge>,
    pub(crate) pending_writes: Gauge,
    reload_successful: Gauge,
    reloaded_at: Gauge<f64, AtomicU64>,
}

impl Metrics {
    /// Creates the registry. The startup configuration counts as a successful reload.
    pub fn new() -> Arc<Self> {
        let mut registry = Registry::default();
        registry.register_collector(Box::new(Sampler(process::samples)));
        register_build_info(&mut registry);

        let failures = register(
            &mut registry,
            "oncegate_upstream_failures",
            "Failed upstream requests, by the phase in which they failed",
        );
        let limits = register(
            &mut registry,
            "oncegate_limits_reached",
            "Requests rejected because a limit was reached",
        );
        let ignored_keys = register(
            &mut registry,
            "oncegate_ignored_keys",
            "Requests with a key that were forwarded unprotected",
        );

        let metrics = Self {
            route_families: RouteFamilies::register(&mut registry),
            started_at: timestamp::now(),
            routes: Mutex::default(),
            // All routes share one upstream, so the `upstream` label is constant.
            upstream_failures: PerLabel::new(|phase| {
                series(&failures, &[("upstream", "default"), ("phase", phase)])
            }),
            limits_reached: PerLabel::new(|limit| series(&limits, &[("limit", limit)])),
            ignored_keys: METHODS.map(|method| series(&ignored_keys, &[("method", method)])),
            unparsable_requests: register(
                &mut registry,
                "oncegate_unparsable_requests",
                "Requests that were rejected because they could not be parsed",
            ),
            certificate_expiry: register(
                &mut registry,
                "oncegate_tls_certificate_expiry_timestamp_seconds",
                "Unix time at which a certificate presented to clients, the upstream or the store \
                 expires",
            ),
            pending_writes: register(
                &mut registry,
                "oncegate_pending_outcome_writes",
                "Outcomes whose write to the store is being retried in the background",
            ),
            reload_successful: register(
                &mut registry,
                "oncegate_config_last_reload_successful",
                "1 if the last configuration reload succeeded, otherwise 0",
            ),
            reloaded_at: register(
                &mut registry,
                "oncegate_config_last_reload_timestamp_seconds",
                "Unix time at which the running configuration was loaded",
            ),
            registry: Mutex::new(registry),
        };

        metrics.record_reload(true);
        Arc::new(metrics)
    }

    /// Returns the metrics for a route, creating them on first use.
    pub fn route(&self, name: &RouteName, mode: Mode) -> Arc<RouteMetrics> {
        self.route_series(name, Some(mode))
    }

    /// Returns the metrics for requests that were rejected before routing.
    pub fn no_route(&self) -> Arc<RouteMetrics> {
        self.route_series(&RouteName::from(NO_ROUTE), None)
    }

    fn route_series(&self, name: &RouteName, mode: Option<Mode>) -> Arc<RouteMetrics> {
        let mut routes = self.routes.lock();

        let key = RouteKey {
            name: name.clone(),
            mode,
        };
        let metrics = routes.entry(key).or_insert_with(|| {
            let mode_label = mode.map_or("none", Mode::as_str);
            Arc::new(RouteMetrics::new(&self.route_families, &name.0, mode_label))
        });
        Arc::clone(metrics)
    }

    /// Returns the names of all routes that have been configured since startup, and `_none`.
    pub fn route_labels(&self) -> BTreeSet<Arc<str>> {
        let mut labels = BTreeSet::from([NO_ROUTE.into()]);
        for key in self.routes.lock().keys() {
            labels.insert(Arc::clone(&key.name.0));
        }
        labels
    }

    /// Counts an unknown outcome resolved by an operator. An unrecognized `route` is counted as
    /// `_none`, so that stored data cannot create new series.
    pub fn record_operator_resolution(&self, route: Option<&str>) {
        let known = route.and_then(|name| self.find_route(name));
        let metrics = known.unwrap_or_else(|| self.no_route());
        metrics.resolved.inc(ResolvedBy::Operator);
    }

    /// Returns the metrics of the route `name` in any of the modes that it has had. Use the result
    /// only for series without a `mode` label, which are the same in every mode.
    fn find_route(&self, name: &str) -> Option<Arc<RouteMetrics>> {
        let routes = self.routes.lock();
        let (_, metrics) = routes.iter().find(|(key, _)| &*key.name.0 == name)?;
        Some(Arc::clone(metrics))
    }

    /// Registers the store metrics with the given `backend` label. Call this only once.
    pub fn register_store(&self, backend: &str) -> StoreMetrics {
        StoreMetrics::register(&mut self.registry.lock(), backend)
    }

    /// Counts a request that has a key but is forwarded unprotected. Returns its `method` label if
    /// it is the first with that label, so that a warning can be logged once per method.
    pub fn record_ignored_key(&self, method: &http::Method) -> Option<&'static str> {
        let other = METHODS.len() - 1;
        let index = METHODS
            .iter()
            .position(|name| method == name)
            .unwrap_or(other);

        let previous_count = self.ignored_keys[index].inc();
        (previous_count == 0).then_some(METHODS[index])
    }

    /// Records the result of a configuration reload.
    pub fn record_reload(&self, successful: bool) {
        self.reload_successful.set(i64::from(successful));
        if successful {
            let WallMillis(now) = timestamp::now();
            self.reloaded_at.set(now as f64 / 1000.0);
        }
    }

    pub(crate) fn has_last_reload_failed(&self) -> bool {
        self.reload_successful.get() == 0
    }

    /// Replaces all certificate expiry gauges. Each item has the section of the configuration that
    /// names a certificate, such as `server.tls`, and that certificate's expiry in Unix seconds.
    pub fn set_certificate_expiry<'a>(&self, expiry_times: impl Iterator<Item = (&'a str, i64)>) {
        self.certificate_expiry.clear();
        for (section, expires_at) in expiry_times {
            series(&self.certificate_expiry, &[("certificate", section)]).set(expires_at);
        }
    }

    /// Registers a callback that is called on each scrape, and returns the current values of
    /// metrics that are kept outside this registry.
    pub fn register_sampler(&self, sample: impl Fn() -> Vec<Sample> + Send + Sync + 'static) {
        self.registry
            .lock()
            .register_collector(Box::new(Sampler(sample)));
    }

    /// Returns the content type and body for `/metrics`: OpenMetrics if `accept` lists it, else
    /// Prometheus text.
    pub fn encode(&self, accept: Option<&str>) -> (&'static str, String) {
        let registry = self.registry.lock();
        let mut text = String::with_capacity(16 << 10);

        let accepts_open_metrics =
            accept.is_some_and(|accept| accept.contains("application/openmetrics-text"));

        // Writing into a string does not fail.
        if accepts_open_metrics {
            let _ = text::encode(&mut text, &registry);
            (OPEN_METRICS, text)
        } else {
            let _ = prometheus_text::encode(&mut text, &registry);
            (prometheus_text::CONTENT_TYPE, text)
        }
    }
}

fn register_build_info(registry: &mut Registry) {
    let family: Family<Labels, Gauge> = register(
        registry,
        "oncegate_build_info",
        "Version and commit of this build; always 1",
    );

    let version = env!("CARGO_PKG_VERSION");
    let commit = option_env!("ONCEGATE_COMMIT").unwrap_or("unknown");
    series(&family, &[("version", version), ("commit", commit)]).set(1);
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use strum::VariantArray;

    use super::*;
    use crate::answer::{Answer, IdempotencyStatus};

    fn answer(outcome: IdempotencyStatus) -> Answer {
        Answer {
            outcome: Some(outcome),
            ..Answer::default()
        }
    }

    fn scrape(metrics: &Metrics) -> String {
        metrics.encode(None).1
    }

    #[track_caller]
    fn assert_has(text: &str, line: &str) {
        assert!(
            text.lines().any(|actual| actual == line),
            "no line {line} in:\n{text}"
        );
    }

    #[test]
    fn every_help_text_is_one_line() {
        let metrics = Metrics::new();
        let _series = metrics.route(&"pay".into(), Mode::Enforce);

        let (_, text) = metrics.encode(Some("application/openmetrics-text"));
        for line in text.lines() {
            let is_valid = ["# ", "oncegate_", "process_"]
                .iter()
                .any(|prefix| line.starts_with(prefix));
            assert!(is_valid, "{line}");
        }
    }

    #[test]
    fn route_series_start_at_zero() {
        let metrics = Metrics::new();
        let _series = metrics.route(&"pay".into(), Mode::Enforce);
        let text = scrape(&metrics);

        for outcome in IdempotencyStatus::VARIANTS {
            let label: &str = outcome.into();
            assert_has(
                &text,
                &format!(
                    "oncegate_requests_total{{route=\"pay\",mode=\"enforce\",outcome=\"{label}\"}} \
                     0"
                ),
            );
        }
        assert_has(
            &text,
            "oncegate_suspected_duplicates_total{route=\"pay\"} 0",
        );
        assert_has(
            &text,
            "oncegate_unknown_outcomes_total{route=\"pay\",reason=\"response_lost\"} 0",
        );
        assert_has(
            &text,
            "oncegate_problems_total{route=\"pay\",problem=\"key-reused\"} 0",
        );
        assert_has(&text, "oncegate_executions_in_flight{route=\"pay\"} 0");
    }

    #[test]
    fn same_route_shares_counters() {
        let metrics = Metrics::new();
        metrics.route(&"pay".into(), Mode::Enforce).record_answer(
            &answer(IdempotencyStatus::Replayed),
            Duration::from_micros(70),
        );
        metrics.route(&"pay".into(), Mode::Enforce).record_answer(
            &answer(IdempotencyStatus::Replayed),
            Duration::from_micros(70),
        );
        assert_has(
            &scrape(&metrics),
            "oncegate_requests_total{route=\"pay\",mode=\"enforce\",outcome=\"replayed\"} 2",
        );
    }

    #[test]
    fn histogram_buckets_are_inclusive_and_cumulative() {
        let metrics = Metrics::new();
        let series = metrics.route(&"pay".into(), Mode::Enforce);
        for elapsed in [
            Duration::from_micros(50),
            Duration::from_micros(51),
            Duration::from_secs(2),
        ] {
            series.record_answer(&answer(IdempotencyStatus::Executed), elapsed);
        }

        let text = scrape(&metrics);
        let bucket = |le: &str| {
            format!(
                "oncegate_overhead_seconds_bucket{{route=\"pay\",outcome=\"executed\",le=\"{le}\"}}"
            )
        };
        assert_has(&text, &format!("{} 1", bucket("5e-05")));
        assert_has(&text, &format!("{} 2", bucket("0.0001")));
        assert_has(&text, &format!("{} 2", bucket("1")));
        assert_has(&text, &format!("{} 3", bucket("+Inf")));
        assert_has(
            &text,
            "oncegate_overhead_seconds_count{route=\"pay\",outcome=\"executed\"} 3",
        );
        assert_has(
            &text,
            "oncegate_overhead_seconds_sum{route=\"pay\",outcome=\"executed\"} 2.000101",
        );
    }

    #[test]
    fn in_flight_gauge_decrements_on_drop() {
        let metrics = Metrics::new();
        let series = metrics.route(&"pay".into(), Mode::Enforce);

        let running = [
            GaugeGuard::increment(&series.executing),
            GaugeGuard::increment(&series.executing),
        ];
        assert_has(
            &scrape(&metrics),
            "oncegate_executions_in_flight{route=\"pay\"} 2",
        );

        drop(running);
        assert_has(
            &scrape(&metrics),
            "oncegate_executions_in_flight{route=\"pay\"} 0",
        );
    }

    #[test]
    fn route_label_is_escaped() {
        let metrics = Metrics::new();
        let _series = metrics.route(&"a\"} 1\nb\\".into(), Mode::Enforce);
        assert_has(
            &scrape(&metrics),
            "oncegate_waiters{route=\"a\\\"} 1\\nb\\\\\"} 0",
        );
    }

    #[test]
    fn unconfigured_route_creates_no_series() {
        let metrics = Metrics::new();
        metrics.record_operator_resolution(Some("removed-route"));
        let text = scrape(&metrics);
        assert!(!text.contains("removed-route"), "{text}");
        assert_has(
            &text,
            "oncegate_unknown_resolved_total{route=\"_none\",by=\"operator\"} 1",
        );
    }

    #[test]
    fn accept_header_selects_openmetrics() {
        let metrics = Metrics::new();
        let (kind, text) = metrics.encode(Some(
            "application/openmetrics-text;version=1.0.0,text/plain;q=0.5",
        ));
        assert!(kind.starts_with("application/openmetrics-text"), "{kind}");
        assert!(text.ends_with("# EOF\n"), "{text}");

        let (kind, text) = metrics.encode(Some("*/*"));
        assert!(kind.starts_with("text/plain; version=0.0.4"), "{kind}");
        assert!(!text.contains("# EOF"), "{text}");
    }

    #[test]
    fn build_and_process_metrics_are_exported() {
        let text = scrape(&Metrics::new());
        assert!(
            text.contains(concat!(
                "oncegate_build_info{version=\"",
                env!("CARGO_PKG_VERSION"),
                "\""
            )),
            "{text}"
        );

        for name in [
            "process_resident_memory_bytes",
            "process_open_fds",
            "process_start_time_seconds",
        ] {
            assert!(
                text.lines()
                    .any(|line| line.starts_with(&format!("{name} "))),
                "no {name} in:\n{text}"
            );
        }
        assert_has(&text, "oncegate_config_last_reload_successful 1");
    }
}
