//! Per-route metrics. They are created when the configuration is loaded, so requests need no label
//! lookups.

use std::{sync::OnceLock, time::Duration};

use oncegate_core::idempotency::record::UnknownReasonKind;
use prometheus_client::{
    metrics::{counter::Counter, family::Family, gauge::Gauge, histogram::Histogram},
    registry::Registry,
};
use strum::{EnumMessage, IntoStaticStr, VariantArray};

use super::{
    label_values::{CodeClass, ProbeVerdict, RequestOutcome, ResolvedBy},
    series::{
        Labels, PerLabel, labels, overhead_histogram, register, register_histogram,
        request_histogram, series,
    },
};

/// The events whose counters have only a `route` label. The doc comment of a variant is its
/// counter's help text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, EnumMessage, IntoStaticStr, VariantArray)]
pub enum RouteEvent {
    /// Requests that executed again with the same key and fingerprint, under another credential
    #[strum(serialize = "oncegate_suspected_duplicates")]
    SuspectedDuplicate,
    /// Executions whose 5xx response is stored for retries
    #[strum(serialize = "oncegate_stored_server_errors")]
    StoredServerError,
    /// Replays of a stored 5xx response
    #[strum(serialize = "oncegate_replayed_server_errors")]
    ReplayedServerError,
    /// Replays to a request whose ignored body differed from the first request's
    #[strum(serialize = "oncegate_replayed_other_bodies")]
    ReplayedOtherBody,
    /// Executions that could not be given a stamp
    #[strum(serialize = "oncegate_unstamped_requests")]
    Unstamped,
    /// Requests without a key that were forwarded unprotected although a field in a condition could
    /// not be read
    #[strum(serialize = "oncegate_undecided_requests")]
    Undecided,
    /// Probes whose control reported that an operation which does not exist was executed
    #[strum(serialize = "oncegate_probe_control_failures")]
    FailedControl,
    /// Sampled requests that the probe found although their response had released the key
    #[strum(serialize = "oncegate_released_but_executed")]
    ReleasedButExecuted,
    /// Leases that expired or were taken over while the request was still executing
    #[strum(serialize = "oncegate_leases_lost")]
    LeaseLost,
    /// Outcome writes rejected because the record had a different fencing token
    #[strum(serialize = "oncegate_fence_rejections")]
    FenceRejection,
    /// Records written again after the store lost them or an operator released them
    #[strum(serialize = "oncegate_records_recreated")]
    Recreation,
}

#[derive(Debug)]
pub(super) struct RouteFamilies {
    requests: Family<Labels, Counter>,
    events: PerLabel<RouteEvent, Family<Labels, Counter>>,
    durations: Family<Labels, Histogram>,
    overheads: Family<Labels, Histogram>,
    upstream: Family<Labels, Histogram>,
    executing: Family<Labels, Gauge>,
    waiting: Family<Labels, Gauge>,
    unknown: Family<Labels, Counter>,
    resolved: Family<Labels, Counter>,
    probe_checks: Family<Labels, Counter>,
}

impl RouteFamilies {
    pub(super) fn register(registry: &mut Registry) -> Self {
        Self {
            requests: register(
                registry,
                "oncegate_requests",
                "Requests, by route, mode and outcome",
            ),
            events: PerLabel::from_variants(|event: RouteEvent| {
                // A line break in a help text would make Prometheus reject the whole scrape.
                let comment = event.get_documentation().unwrap_or_default();
                let help = comment.replace('\n', " ");
                register(registry, event.into(), &help)
            }),
            durations: register_histogram(
                registry,
                "oncegate_request_duration_seconds",
                "Time from receiving the request headers to sending the last response byte",
                request_histogram,
            ),
            overheads: register_histogram(
                registry,
                "oncegate_overhead_seconds",
                "Latency added by oncegate and its store, excluding upload, upstream and duplicate \
                 wait time",
                overhead_histogram,
            ),
            upstream: register_histogram(
                registry,
                "oncegate_upstream_duration_seconds",
                "Upstream latency, to the end of a buffered response or the headers of a streamed \
                 one",
                request_histogram,
            ),
            executing: register(
                registry,
                "oncegate_executions_in_flight",
                "Protected requests currently executing",
            ),
            waiting: register(
                registry,
                "oncegate_waiters",
                "Requests currently waiting for their original, or for an upstream that is down",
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
            probe_checks: register(
                registry,
                "oncegate_probe_checks",
                "Probes of just executed operations, by verdict",
            ),
        }
    }
}

/// A histogram series that is created on first use. Each route has dozens, and most are never used.
#[derive(Debug)]
pub(crate) struct LazyHistogram {
    family: Family<Labels, Histogram>,
    labels: Labels,
    histogram: OnceLock<Histogram>,
}

impl LazyHistogram {
    fn new(family: &Family<Labels, Histogram>, pairs: &[(&'static str, &str)]) -> Self {
        Self {
            family: family.clone(),
            labels: labels(pairs),
            histogram: OnceLock::new(),
        }
    }

    pub(crate) fn observe(&self, elapsed: Duration) {
        let histogram = self
            .histogram
            .get_or_init(|| self.family.get_or_create_owned(&self.labels));
        histogram.observe(elapsed.as_secs_f64());
    }
}

/// The answers that [`RouteTotals`] counts. The first three are values of `Idempotency-Status`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, IntoStaticStr, VariantArray)]
pub(crate) enum AnswerKind {
    Executed,
    Replayed,
    Released,
    /// An error of oncegate's that no other total includes.
    Rejected,
}

/// A summary of one route's counters since startup, for the report.
#[derive(Debug)]
pub(crate) struct RouteTotals {
    pub(crate) executed: u64,
    /// Executions whose 5xx is stored, which `executed` does not include.
    pub(crate) server_errors: u64,
    pub(crate) replayed: u64,
    pub(crate) released: u64,
    /// Executions with an unknown outcome.
    pub(crate) unknown: u64,
    /// Requests that got a 410 because they, or an earlier request, cancelled their operation.
    pub(crate) cancelled: u64,
}

/// The metrics of one route in one mode, preserved across configuration reloads.
///
/// Only `requests` has a `mode` label. The other series are shared with the route's other modes.
#[derive(Debug)]
pub struct RouteMetrics {
    requests: PerLabel<RequestOutcome, Counter>,
    events: PerLabel<RouteEvent, Counter>,
    /// These are for the admin API, and are not exported to Prometheus.
    pub(crate) answers: PerLabel<AnswerKind, Counter>,
    pub(crate) durations: PerLabel<RequestOutcome, LazyHistogram>,
    overheads: PerLabel<RequestOutcome, LazyHistogram>,
    pub(crate) upstream: PerLabel<CodeClass, LazyHistogram>,
    pub(crate) executing: Gauge,
    pub(crate) waiting: Gauge,
    pub(crate) unknown: PerLabel<UnknownReasonKind, Counter>,
    pub(crate) resolved: PerLabel<ResolvedBy, Counter>,
    pub(crate) probe_checks: PerLabel<ProbeVerdict, Counter>,
}

impl RouteMetrics {
    /// Creates all counters and gauges at zero. Histograms are created on their first observation.
    pub(super) fn new(families: &RouteFamilies, route_name: &str, mode: &str) -> Self {
        let route = ("route", route_name);

        Self {
            requests: PerLabel::new(|outcome| {
                series(
                    &families.requests,
                    &[route, ("mode", mode), ("outcome", outcome)],
                )
            }),
            events: PerLabel::from_variants(|event| series(families.events.get(event), &[route])),
            answers: PerLabel::from_variants(|_| Counter::default()),
            durations: PerLabel::new(|outcome| {
                LazyHistogram::new(&families.durations, &[route, ("outcome", outcome)])
            }),
            overheads: PerLabel::new(|outcome| {
                LazyHistogram::new(&families.overheads, &[route, ("outcome", outcome)])
            }),
            upstream: PerLabel::new(|class| {
                LazyHistogram::new(&families.upstream, &[route, ("code_class", class)])
            }),
            executing: series(&families.executing, &[route]),
            waiting: series(&families.waiting, &[route]),
            unknown: PerLabel::new(|reason| {
                series(&families.unknown, &[route, ("reason", reason)])
            }),
            resolved: PerLabel::new(|by| series(&families.resolved, &[route, ("by", by)])),
            probe_checks: PerLabel::new(|verdict| {
                series(&families.probe_checks, &[route, ("verdict", verdict)])
            }),
        }
    }

    pub(crate) fn totals(&self) -> RouteTotals {
        let count = |kind| self.answers.get(kind).get();
        let reasons = UnknownReasonKind::VARIANTS.iter();

        RouteTotals {
            executed: count(AnswerKind::Executed),
            server_errors: self.count(RouteEvent::StoredServerError),
            replayed: count(AnswerKind::Replayed),
            released: count(AnswerKind::Released),
            unknown: reasons.map(|reason| self.unknown.get(*reason).get()).sum(),
            cancelled: self.requests.get(RequestOutcome::Cancelled).get(),
        }
    }

    /// Counts a request once its outcome is decided. `overhead` is the latency added by oncegate.
    pub fn record_outcome(&self, outcome: RequestOutcome, overhead: Duration) {
        self.requests.get(outcome).inc();
        self.overheads.get(outcome).observe(overhead);
    }

    /// Counts an event.
    pub fn record(&self, event: RouteEvent) {
        self.events.get(event).inc();
    }

    /// Returns how often `event` has occurred since startup, in any mode.
    pub fn count(&self, event: RouteEvent) -> u64 {
        self.events.get(event).get()
    }
}
