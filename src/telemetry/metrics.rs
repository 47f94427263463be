//! The Prometheus metrics registry.
//!
//! Label values are route names or fixed strings, never client input, so cardinality is bounded. The request path uses
//! [`RouteMetrics`] and [`StoreMetrics`], which hold their series directly and need only atomic additions.

mod collector;
mod histogram;
mod label_values;
mod process;
mod route;
mod store;

use std::{
    collections::HashMap,
    fmt,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use prometheus_client::{
    encoding::{prometheus_text, text},
    metrics::{
        counter::Counter,
        family::{Family, MetricConstructor},
        gauge::{ConstGauge, Gauge},
    },
    registry::{Metric, Registry},
};

pub use self::{
    collector::Sample,
    histogram::Histogram,
    label_values::{
        CertificateRole, CodeClass, Limit, Outcome, ResolvedBy, StoreErrorKind, StoreOp, UnknownReasonLabel,
        UpstreamPhase,
    },
    route::{GaugeGuard, RouteMetrics},
    store::StoreMetrics,
};
use self::{
    collector::Sampler,
    histogram::{Bounds, OVERHEAD_BUCKETS, REQUEST_BUCKETS},
    label_values::{LabelValue, PerLabel},
    route::labels,
};
use crate::{
    idempotency::{RouteName, WallMillis, policy::Mode},
    telemetry::timestamp,
};

type Labels = Vec<(&'static str, String)>;

#[derive(Clone, Copy, Debug)]
struct HistogramFactory(Bounds);

impl MetricConstructor<Histogram> for HistogramFactory {
    fn new_metric(&self) -> Histogram {
        Histogram::new(self.0)
    }
}

type HistogramFamily = Family<Labels, Histogram, HistogramFactory>;

/// The metric families that have labels.
#[derive(Debug)]
struct Families {
    requests: Family<Labels, Counter>,
    prevented: Family<Labels, Counter>,
    durations: HistogramFamily,
    overheads: HistogramFamily,
    upstream: HistogramFamily,
    executing: Family<Labels, Gauge>,
    waiting: Family<Labels, Gauge>,
    unknown: Family<Labels, Counter>,
    resolved: Family<Labels, Counter>,
    leases_lost: Family<Labels, Counter>,
    fence_rejections: Family<Labels, Counter>,
    recreated: Family<Labels, Counter>,
    failures: Family<Labels, Counter>,
    limits: Family<Labels, Counter>,
    store: StoreFamilies,
    certificates: Family<Labels, Gauge>,
}

/// The metric families for store latency, errors and availability.
#[derive(Debug)]
struct StoreFamilies {
    operations: HistogramFamily,
    errors: Family<Labels, Counter>,
    up: Family<Labels, Gauge>,
}

/// All metrics of one oncegate instance.
pub struct Metrics {
    registry: Mutex<Registry>,
    families: Families,
    /// Keyed by route name and mode. Entries outlive a reload that removes the route, because its requests may still be
    /// running and the route may be added again.
    routes: Mutex<HashMap<(RouteName, &'static str), Arc<RouteMetrics>>>,
    failures: PerLabel<UpstreamPhase, Counter>,
    limits: PerLabel<Limit, Counter>,
    pending_writes: Gauge,
    reload_successful: Gauge,
    reloaded_at: Gauge<f64, std::sync::atomic::AtomicU64>,
}

/// The `route` label for requests that were rejected before routing.
const NO_ROUTE: &str = "_none";

impl Metrics {
    /// Creates the registry. The startup configuration counts as a successful reload.
    #[must_use]
    pub fn new() -> Arc<Self> {
        let mut registry = Registry::default();
        let families = Families::register(&mut registry);
        let failures = PerLabel::new(|phase: &UpstreamPhase| {
            // All routes share one upstream, so the `upstream` label is constant.
            families.failures.get_or_create_owned(&labels(&[("upstream", "default"), ("phase", phase.as_str())]))
        });
        let limits =
            PerLabel::new(|limit: &Limit| families.limits.get_or_create_owned(&labels(&[("limit", limit.as_str())])));
        let pending_writes = Gauge::default();
        registry.register(
            "oncegate_pending_outcome_writes",
            "Outcomes whose write to the store is being retried in the background",
            pending_writes.clone(),
        );
        let reload_successful = Gauge::default();
        registry.register(
            "oncegate_config_last_reload_successful",
            "1 if the last configuration reload succeeded, otherwise 0",
            reload_successful.clone(),
        );
        let reloaded_at = Gauge::default();
        registry.register(
            "oncegate_config_last_reload_timestamp_seconds",
            "Unix time at which the running configuration was loaded",
            reloaded_at.clone(),
        );
        let build = Family::<Labels, ConstInfo>::default();
        let commit = option_env!("ONCEGATE_COMMIT").unwrap_or("unknown");
        drop(build.get_or_create(&labels(&[("version", env!("CARGO_PKG_VERSION")), ("commit", commit)])));
        registry.register("oncegate_build_info", "Version and commit of this build; always 1", build);
        registry.register_collector(Box::new(Sampler(process::samples)));
        let metrics = Self {
            registry: Mutex::new(registry),
            families,
            routes: Mutex::default(),
            failures,
            limits,
            pending_writes,
            reload_successful,
            reloaded_at,
        };
        metrics.record_reload(true);
        Arc::new(metrics)
    }

    /// Returns the metrics for a route, creating them on first use.
    #[must_use]
    pub fn route(&self, name: &RouteName, mode: Mode) -> Arc<RouteMetrics> {
        self.route_series(name, mode.as_str())
    }

    /// Returns the metrics for requests that were rejected before routing.
    #[must_use]
    pub fn no_route(&self) -> Arc<RouteMetrics> {
        self.route_series(&RouteName::from(NO_ROUTE), "none")
    }

    fn route_series(&self, name: &RouteName, mode: &'static str) -> Arc<RouteMetrics> {
        let mut routes = lock(&self.routes);
        let make = || Arc::new(RouteMetrics::new(&self.families, &name.0, mode));
        Arc::clone(routes.entry((name.clone(), mode)).or_insert_with(make))
    }

    /// Returns the sorted names of all routes that have been in shadow mode since startup.
    #[must_use]
    pub fn shadow_routes(&self) -> Vec<RouteName> {
        let routes = lock(&self.routes);
        let mut names: Vec<_> =
            routes.keys().filter(|(_, mode)| *mode == Mode::Shadow.as_str()).map(|(name, _)| name.clone()).collect();
        names.sort_unstable_by(|one, other| one.0.cmp(&other.0));
        names
    }

    /// Counts an unknown outcome resolved by an operator. An unrecognized `route` is counted as `_none`, so that stored
    /// data cannot create new series.
    pub fn record_operator_resolution(&self, route: Option<&str>) {
        let known = route.and_then(|route| {
            let routes = lock(&self.routes);
            routes.iter().find(|((name, _), _)| &*name.0 == route).map(|(_, series)| Arc::clone(series))
        });
        known.unwrap_or_else(|| self.no_route()).record_resolved(ResolvedBy::Operator);
    }

    /// Returns the store metrics with the given `backend` label.
    #[must_use]
    pub fn store(&self, backend: &str) -> StoreMetrics {
        StoreMetrics::new(&self.families.store, backend)
    }

    /// Counts an upstream request that failed in `phase`.
    pub fn record_upstream_failure(&self, phase: UpstreamPhase) {
        self.failures.get(phase).inc();
    }

    /// Counts a request that was rejected because of `limit`.
    pub fn record_limit_reached(&self, limit: Limit) {
        self.limits.get(limit).inc();
    }

    /// Increments the gauge of outcomes still waiting to be written to the store, until the guard is dropped.
    #[must_use]
    pub fn track_pending_write(&self) -> GaugeGuard {
        GaugeGuard::increment(&self.pending_writes)
    }

    /// Records the result of a configuration reload.
    pub fn record_reload(&self, successful: bool) {
        self.reload_successful.set(i64::from(successful));
        if successful {
            let WallMillis(now) = timestamp::now();
            self.reloaded_at.set(now as f64 / 1000.0);
        }
    }

    /// Replaces all certificate expiry gauges. Times are in Unix seconds.
    pub fn set_certificate_expiry(&self, expiry_times: &[(CertificateRole, i64)]) {
        self.families.certificates.clear();
        for (role, expires_at) in expiry_times {
            self.families.certificates.get_or_create_owned(&labels(&[("certificate", role.as_str())])).set(*expires_at);
        }
    }

    /// Registers a callback that provides samples on each scrape.
    pub fn register_sampler(&self, sample: impl Fn() -> Vec<Sample> + Send + Sync + 'static) {
        lock(&self.registry).register_collector(Box::new(Sampler(sample)));
    }

    /// Returns the content type and body for `/metrics`: OpenMetrics if `accept` lists it, else Prometheus text.
    #[must_use]
    pub fn encode(&self, accept: Option<&str>) -> (&'static str, String) {
        let registry = lock(&self.registry);
        let mut text = String::with_capacity(16 << 10);
        let open_metrics = accept.is_some_and(|accept| accept.contains("application/openmetrics-text"));
        // Writing into a string does not fail.
        let _ = if open_metrics {
            text::encode(&mut text, &registry)
        } else {
            prometheus_text::encode(&mut text, &registry)
        };
        (if open_metrics { OPEN_METRICS } else { prometheus_text::CONTENT_TYPE }, text)
    }
}

const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Poisoning is harmless: no critical section can leave the data inconsistent.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl fmt::Debug for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Metrics(…)")
    }
}

/// An info metric: the value is always 1 and the labels carry the data.
#[derive(Debug)]
struct ConstInfo(ConstGauge<u64>);

impl Default for ConstInfo {
    fn default() -> Self {
        Self(ConstGauge::new(1))
    }
}

impl prometheus_client::encoding::EncodeMetric for ConstInfo {
    fn encode(&self, encoder: prometheus_client::encoding::MetricEncoder<'_>) -> Result<(), fmt::Error> {
        self.0.encode(encoder)
    }

    fn metric_type(&self) -> prometheus_client::metrics::MetricType {
        self.0.metric_type()
    }
}

impl prometheus_client::metrics::TypedMetric for ConstInfo {
    const TYPE: prometheus_client::metrics::MetricType = prometheus_client::metrics::MetricType::Gauge;
}

impl Families {
    fn register(registry: &mut Registry) -> Self {
        let histogram = |bounds| HistogramFamily::new_with_constructor(HistogramFactory(bounds));
        Self {
            requests: add(registry, "oncegate_requests", "Requests, by route, mode and outcome", Family::default()),
            prevented: add(
                registry,
                "oncegate_duplicates_prevented",
                "Duplicate requests that were replayed or blocked instead of forwarded",
                Family::default(),
            ),
            durations: add(
                registry,
                "oncegate_request_duration_seconds",
                "Time from receiving the request headers to sending the last response byte",
                histogram(REQUEST_BUCKETS),
            ),
            overheads: add(
                registry,
                "oncegate_overhead_seconds",
                "Latency added by oncegate and its store, excluding upload, upstream and duplicate wait time",
                histogram(OVERHEAD_BUCKETS),
            ),
            upstream: add(
                registry,
                "oncegate_upstream_duration_seconds",
                "Upstream latency, to the end of a buffered response or the headers of a streamed one",
                histogram(REQUEST_BUCKETS),
            ),
            executing: add(
                registry,
                "oncegate_executions_in_flight",
                "Protected requests currently executing",
                Family::default(),
            ),
            waiting: add(
                registry,
                "oncegate_waiters",
                "Duplicate requests currently waiting for the original to finish",
                Family::default(),
            ),
            unknown: add(
                registry,
                "oncegate_unknown_outcomes",
                "Executions with an unknown outcome, as observed by this instance",
                Family::default(),
            ),
            resolved: add(
                registry,
                "oncegate_unknown_resolved",
                "Unknown outcomes resolved on this instance by a probe, a retry or an operator",
                Family::default(),
            ),
            leases_lost: add(
                registry,
                "oncegate_leases_lost",
                "Leases that expired or were taken over while the request was still executing",
                Family::default(),
            ),
            fence_rejections: add(
                registry,
                "oncegate_fence_rejections",
                "Outcome writes rejected because the record had a different fencing token",
                Family::default(),
            ),
            recreated: add(
                registry,
                "oncegate_records_recreated",
                "Records written again after the store lost them or an operator released them",
                Family::default(),
            ),
            failures: add(
                registry,
                "oncegate_upstream_failures",
                "Failed upstream requests, by the phase in which they failed",
                Family::default(),
            ),
            limits: add(
                registry,
                "oncegate_limits_reached",
                "Requests rejected because a limit was reached",
                Family::default(),
            ),
            store: StoreFamilies::register(registry),
            certificates: add(
                registry,
                "oncegate_tls_certificate_expiry_timestamp_seconds",
                "Unix time at which a certificate presented to clients, the upstream or Redis expires",
                Family::default(),
            ),
        }
    }
}

impl StoreFamilies {
    fn register(registry: &mut Registry) -> Self {
        Self {
            operations: add(
                registry,
                "oncegate_store_operation_seconds",
                "Store operation latency",
                HistogramFamily::new_with_constructor(HistogramFactory(OVERHEAD_BUCKETS)),
            ),
            errors: add(
                registry,
                "oncegate_store_errors",
                "Failed store operations, by operation and error kind",
                Family::default(),
            ),
            up: add(
                registry,
                "oncegate_store_up",
                "1 if the store responded to the latest once-per-second check, otherwise 0",
                Family::default(),
            ),
        }
    }
}

/// Registers `metric` and returns a handle to it.
fn add<M: Metric + Clone>(registry: &mut Registry, name: &str, help: &str, metric: M) -> M {
    registry.register(name, help, metric.clone());
    metric
}

#[cfg(test)]
mod tests;
