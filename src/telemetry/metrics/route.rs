//! Per-route metrics. They are created when the configuration is loaded, so requests need no label lookups.

use std::{sync::OnceLock, time::Duration};

use prometheus_client::metrics::{counter::Counter, gauge::Gauge};

use super::{
    Families, Labels,
    histogram::Histogram,
    label_values::{CodeClass, LabelValue, Outcome, PerLabel, ResolvedBy, UnknownReasonLabel},
};
use crate::idempotency::UnknownReason;

/// The metrics of one route, preserved across configuration reloads.
#[derive(Debug)]
pub struct RouteMetrics {
    requests: PerLabel<Outcome, Counter>,
    prevented: Counter,
    durations: PerLabel<Outcome, LazyHistogram>,
    overheads: PerLabel<Outcome, LazyHistogram>,
    upstream: PerLabel<CodeClass, LazyHistogram>,
    executing: Gauge,
    waiting: Gauge,
    unknown: PerLabel<UnknownReasonLabel, Counter>,
    resolved: PerLabel<ResolvedBy, Counter>,
    leases_lost: Counter,
    fence_rejections: Counter,
    recreated: Counter,
}

impl RouteMetrics {
    /// Creates all counters and gauges at zero. Histograms are created on their first observation.
    pub(super) fn new(families: &Families, route: &str, mode: &'static str) -> Self {
        let route_labels = || labels(&[("route", route)]);
        let with = |label: &'static str, value: &'static str| labels(&[("route", route), (label, value)]);
        Self {
            requests: PerLabel::new(|outcome: &Outcome| {
                let request_labels = labels(&[("route", route), ("mode", mode), ("outcome", outcome.as_str())]);
                families.requests.get_or_create_owned(&request_labels)
            }),
            prevented: families.prevented.get_or_create_owned(&route_labels()),
            durations: PerLabel::new(|outcome: &Outcome| {
                LazyHistogram::new(&families.durations, with("outcome", outcome.as_str()))
            }),
            overheads: PerLabel::new(|outcome: &Outcome| {
                LazyHistogram::new(&families.overheads, with("outcome", outcome.as_str()))
            }),
            upstream: PerLabel::new(|class: &CodeClass| {
                LazyHistogram::new(&families.upstream, with("code_class", class.as_str()))
            }),
            executing: families.executing.get_or_create_owned(&route_labels()),
            waiting: families.waiting.get_or_create_owned(&route_labels()),
            unknown: PerLabel::new(|reason: &UnknownReasonLabel| {
                families.unknown.get_or_create_owned(&with("reason", reason.as_str()))
            }),
            resolved: PerLabel::new(|by: &ResolvedBy| families.resolved.get_or_create_owned(&with("by", by.as_str()))),
            leases_lost: families.leases_lost.get_or_create_owned(&route_labels()),
            fence_rejections: families.fence_rejections.get_or_create_owned(&route_labels()),
            recreated: families.recreated.get_or_create_owned(&route_labels()),
        }
    }

    /// Counts a request once its outcome is decided. `overhead` is the latency added by oncegate.
    pub fn record_outcome(&self, outcome: Outcome, overhead: Duration) {
        self.requests.get(outcome).inc();
        if outcome.is_prevented_duplicate() {
            self.prevented.inc();
        }
        self.overheads.get(outcome).observe(overhead);
    }

    /// Records the time until the last response byte was sent.
    pub fn record_duration(&self, outcome: Outcome, total: Duration) {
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

/// Increments a gauge on creation and decrements it on drop.
#[derive(Debug)]
pub struct GaugeGuard(Gauge);

impl GaugeGuard {
    pub(super) fn increment(gauge: &Gauge) -> Self {
        gauge.inc();
        Self(gauge.clone())
    }
}

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        self.0.dec();
    }
}

/// A histogram that is registered on first use. Each route has dozens, and most stay empty.
#[derive(Debug)]
struct LazyHistogram {
    family: super::HistogramFamily,
    labels: Labels,
    histogram: OnceLock<Histogram>,
}

impl LazyHistogram {
    fn new(family: &super::HistogramFamily, labels: Labels) -> Self {
        Self { family: family.clone(), labels, histogram: OnceLock::new() }
    }

    fn observe(&self, elapsed: Duration) {
        self.histogram.get_or_init(|| self.family.get_or_create_owned(&self.labels)).observe(elapsed);
    }
}

pub(super) fn labels(pairs: &[(&'static str, &str)]) -> Labels {
    pairs.iter().map(|(name, value)| (*name, (*value).to_owned())).collect()
}
