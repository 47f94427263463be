//! Per-route metrics. They are created when the configuration is loaded, so requests need no label lookups.

use std::{sync::OnceLock, time::Duration};

use prometheus_client::{
    metrics::{counter::Counter, family::Family, gauge::Gauge, histogram::Histogram},
    registry::Registry,
};
use strum::VariantArray;

use super::{
    label_values::{CodeClass, ProbeVerdict, RequestOutcome, ResolvedBy},
    series::{
        GaugeGuard, Labels, PerLabel, labels, overhead_histogram, register, register_histogram, request_histogram,
        series,
    },
};
use crate::idempotency::{UnknownReason, record::UnknownReasonKind};

/// The metric families that have a `route` label. The help texts in [`Self::register`] describe them.
#[derive(Debug)]
pub(super) struct RouteFamilies {
    requests: Family<Labels, Counter>,
    prevented: Family<Labels, Counter>,
    replayed_errors: Family<Labels, Counter>,
    replayed_other_bodies: Family<Labels, Counter>,
    durations: Family<Labels, Histogram>,
    overheads: Family<Labels, Histogram>,
    upstream: Family<Labels, Histogram>,
    executing: Family<Labels, Gauge>,
    waiting: Family<Labels, Gauge>,
    unknown: Family<Labels, Counter>,
    resolved: Family<Labels, Counter>,
    probe_checks: Family<Labels, Counter>,
    unstamped: Family<Labels, Counter>,
    leases_lost: Family<Labels, Counter>,
    fence_rejections: Family<Labels, Counter>,
    recreated: Family<Labels, Counter>,
}

impl RouteFamilies {
    pub(super) fn register(registry: &mut Registry) -> Self {
        Self {
            requests: register(registry, "oncegate_requests", "Requests, by route, mode and outcome"),
            prevented: register(
                registry,
                "oncegate_duplicates_prevented",
                "Duplicate requests that were replayed or blocked instead of forwarded",
            ),
            replayed_errors: register(registry, "oncegate_replayed_server_errors", "Replays of a stored 5xx response"),
            replayed_other_bodies: register(
                registry,
                "oncegate_replayed_other_bodies",
                "Replays to a request whose ignored body differed from the first request's",
            ),
            durations: register_histogram(
                registry,
                "oncegate_request_duration_seconds",
                "Time from receiving the request headers to sending the last response byte",
                request_histogram,
            ),
            overheads: register_histogram(
                registry,
                "oncegate_overhead_seconds",
                "Latency added by oncegate and its store, excluding upload, upstream and duplicate wait time",
                overhead_histogram,
            ),
            upstream: register_histogram(
                registry,
                "oncegate_upstream_duration_seconds",
                "Upstream latency, to the end of a buffered response or the headers of a streamed one",
                request_histogram,
            ),
            executing: register(registry, "oncegate_executions_in_flight", "Protected requests currently executing"),
            waiting: register(
                registry,
                "oncegate_waiters",
                "Duplicate requests currently waiting for the original to finish",
            ),
            unknown: register(
                registry,
                "oncegate_unknown_outcomes",
                "Executions with an unknown outcome, as observed by this instance",
            ),
            resolved: register(
                registry,
                "oncegate_unknown_resolved",
                "Unknown outcomes resolved on this instance by a probe, a retry or an operator",
            ),
            probe_checks: register(registry, "oncegate_probe_checks", "Probes of just executed operations, by verdict"),
            unstamped: register(registry, "oncegate_unstamped_requests", "Executions that could not be given a stamp"),
            leases_lost: register(
                registry,
                "oncegate_leases_lost",
                "Leases that expired or were taken over while the request was still executing",
            ),
            fence_rejections: register(
                registry,
                "oncegate_fence_rejections",
                "Outcome writes rejected because the record had a different fencing token",
            ),
            recreated: register(
                registry,
                "oncegate_records_recreated",
                "Records written again after the store lost them or an operator released them",
            ),
        }
    }
}

/// A summary of one route's counters since startup, for the admin API.
#[derive(Debug, serde::Serialize)]
pub struct RouteTotals {
    executed: u64,
    replayed: u64,
    rejected: u64,
    unknown: u64,
}

/// The metrics of one route, preserved across configuration reloads.
#[derive(Debug)]
pub struct RouteMetrics {
    requests: PerLabel<RequestOutcome, Counter>,
    prevented: Counter,
    replayed_errors: Counter,
    replayed_other_bodies: Counter,
    durations: PerLabel<RequestOutcome, LazyHistogram>,
    overheads: PerLabel<RequestOutcome, LazyHistogram>,
    upstream: PerLabel<CodeClass, LazyHistogram>,
    executing: Gauge,
    waiting: Gauge,
    unknown: PerLabel<UnknownReasonKind, Counter>,
    resolved: PerLabel<ResolvedBy, Counter>,
    probe_checks: PerLabel<ProbeVerdict, Counter>,
    unstamped: Counter,
    leases_lost: Counter,
    fence_rejections: Counter,
    recreated: Counter,
}

impl RouteMetrics {
    /// Creates all counters and gauges at zero. Histograms are created on their first observation.
    pub(super) fn new(families: &RouteFamilies, route: &str, mode: &str) -> Self {
        let route = ("route", route);
        Self {
            requests: PerLabel::new(|outcome| {
                series(&families.requests, &[route, ("mode", mode), ("outcome", outcome)])
            }),
            prevented: series(&families.prevented, &[route]),
            replayed_errors: series(&families.replayed_errors, &[route]),
            replayed_other_bodies: series(&families.replayed_other_bodies, &[route]),
            durations: PerLabel::new(|outcome| LazyHistogram::new(&families.durations, &[route, ("outcome", outcome)])),
            overheads: PerLabel::new(|outcome| LazyHistogram::new(&families.overheads, &[route, ("outcome", outcome)])),
            upstream: PerLabel::new(|class| LazyHistogram::new(&families.upstream, &[route, ("code_class", class)])),
            executing: series(&families.executing, &[route]),
            waiting: series(&families.waiting, &[route]),
            unknown: PerLabel::new(|reason| series(&families.unknown, &[route, ("reason", reason)])),
            resolved: PerLabel::new(|by| series(&families.resolved, &[route, ("by", by)])),
            probe_checks: PerLabel::new(|verdict| series(&families.probe_checks, &[route, ("verdict", verdict)])),
            unstamped: series(&families.unstamped, &[route]),
            leases_lost: series(&families.leases_lost, &[route]),
            fence_rejections: series(&families.fence_rejections, &[route]),
            recreated: series(&families.recreated, &[route]),
        }
    }

    pub(super) fn totals(&self) -> RouteTotals {
        const REPLAYED: [RequestOutcome; 2] = [RequestOutcome::Replayed, RequestOutcome::Waited];
        const FORWARDED_OR_ABANDONED: [RequestOutcome; 4] = [
            RequestOutcome::Executed,
            RequestOutcome::Passthrough,
            RequestOutcome::Bypassed,
            RequestOutcome::Abandoned,
        ];
        let count = |outcome: &RequestOutcome| self.requests.get(*outcome).get();
        let is_rejected =
            |outcome: &&RequestOutcome| !REPLAYED.contains(outcome) && !FORWARDED_OR_ABANDONED.contains(outcome);
        RouteTotals {
            executed: count(&RequestOutcome::Executed),
            replayed: REPLAYED.iter().map(count).sum(),
            rejected: RequestOutcome::VARIANTS.iter().filter(is_rejected).map(count).sum(),
            unknown: UnknownReasonKind::VARIANTS.iter().map(|reason| self.unknown.get(*reason).get()).sum(),
        }
    }

    /// Counts a request once its outcome is decided. `overhead` is the latency added by oncegate.
    pub fn record_outcome(&self, outcome: RequestOutcome, overhead: Duration) {
        self.requests.get(outcome).inc();
        if outcome.is_prevented_duplicate() {
            self.prevented.inc();
        }
        self.overheads.get(outcome).observe(overhead);
    }

    /// Counts a replay of a stored 5xx response.
    pub fn record_replayed_server_error(&self) {
        self.replayed_errors.inc();
    }

    /// Counts a replay to a request whose body differed, on a route with `fingerprint.body = "none"`.
    pub fn record_replayed_other_body(&self) {
        self.replayed_other_bodies.inc();
    }

    /// Records the time until the last response byte was sent.
    pub fn record_duration(&self, outcome: RequestOutcome, total: Duration) {
        self.durations.get(outcome).observe(total);
    }

    /// Records the duration of an upstream request.
    pub fn record_upstream_duration(&self, class: CodeClass, elapsed: Duration) {
        self.upstream.get(class).observe(elapsed);
    }

    /// Counts an execution as in flight until the guard is dropped.
    #[must_use]
    pub fn track_execution(&self) -> GaugeGuard {
        GaugeGuard::increment(&self.executing)
    }

    /// Counts a duplicate request as waiting until the guard is dropped.
    #[must_use]
    pub fn track_waiter(&self) -> GaugeGuard {
        GaugeGuard::increment(&self.waiting)
    }

    /// Counts an unknown outcome.
    pub fn record_unknown(&self, reason: UnknownReason) {
        self.unknown.get(reason.into()).inc();
    }

    /// Counts the resolution of an unknown outcome.
    pub fn record_resolved(&self, by: ResolvedBy) {
        self.resolved.get(by).inc();
    }

    /// Counts a check of the route's probe.
    pub fn record_probe_check(&self, verdict: ProbeVerdict) {
        self.probe_checks.get(verdict).inc();
    }

    /// Counts an execution that is forwarded without the route's stamp.
    pub fn record_unstamped(&self) {
        self.unstamped.inc();
    }

    /// Counts a running request that lost its lease on a key, because the lease expired or a retry claimed the key.
    pub fn record_lease_lost(&self) {
        self.leases_lost.inc();
    }

    /// Counts an outcome that could not be stored because its request no longer owned the record (the fencing token had
    /// changed).
    pub fn record_fence_rejection(&self) {
        self.fence_rejections.inc();
    }

    /// Counts a record that was missing from the store and was written again.
    pub fn record_recreation(&self) {
        self.recreated.inc();
    }
}

/// A histogram that is registered on first use. Each route has dozens, and most stay empty.
#[derive(Debug)]
struct LazyHistogram {
    family: Family<Labels, Histogram>,
    labels: Labels,
    histogram: OnceLock<Histogram>,
}

impl LazyHistogram {
    fn new(family: &Family<Labels, Histogram>, pairs: &[(&'static str, &str)]) -> Self {
        Self { family: family.clone(), labels: labels(pairs), histogram: OnceLock::new() }
    }

    fn observe(&self, elapsed: Duration) {
        self.histogram.get_or_init(|| self.family.get_or_create_owned(&self.labels)).observe(elapsed.as_secs_f64());
    }
}
