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
    label_values::{CodeClass, ProbeVerdict, ResolvedBy},
    series::{
        Labels, PerLabel, labels, overhead_histogram, register, register_histogram,
        request_histogram, series,
    },
};
use crate::answer::{Answer, IdempotencyStatus, ProblemType};

/// The events whose counters have only a `route` label. The doc comment of a variant is its
/// counter's help text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, EnumMessage, IntoStaticStr, VariantArray)]
pub enum RouteEvent {
    /// Requests that were forwarded unprotected because the store was down
    #[strum(serialize = "oncegate_bypassed_requests")]
    Bypassed,
    /// Retries that were refused because an earlier attempt's outcome is unknown
    #[strum(serialize = "oncegate_blocked_retries")]
    BlockedRetry,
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
    problems: Family<Labels, Counter>,
    events: PerLabel<RouteEvent, Family<Labels, Counter>>,
    durations: Family<Labels, Histogram>,
    overheads: Family<Labels, Histogram>,
    lookups: Family<Labels, Histogram>,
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
            problems: register(
                registry,
                "oncegate_problems",
                "Error responses from oncegate itself, by problem type",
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
                "Latency added by oncegate and its store, excluding upload, upstream and \
                 duplicate wait time and, unless in shadow mode, the forward-auth lookup",
                overhead_histogram,
            ),
            lookups: register_histogram(
                registry,
                "oncegate_lookup_seconds",
                "Latency of forward-auth lookups that were answered or timed out",
                request_histogram,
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

/// The series of one value of the label `outcome`.
#[derive(Debug)]
struct OutcomeSeries {
    requests: Counter,
    duration: LazyHistogram,
    overhead: LazyHistogram,
}

/// The metrics of one route in one mode, preserved across configuration reloads.
///
/// Only the request counter has a `mode` label. The route's modes share all other series.
#[derive(Debug)]
pub struct RouteMetrics {
    answered: PerLabel<IdempotencyStatus, OutcomeSeries>,
    abandoned: OutcomeSeries,
    problems: PerLabel<ProblemType, Counter>,
    events: PerLabel<RouteEvent, Counter>,
    pub(crate) lookup: LazyHistogram,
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
        let outcome_series = |outcome| {
            let outcome = ("outcome", outcome);
            OutcomeSeries {
                requests: series(&families.requests, &[route, ("mode", mode), outcome]),
                duration: LazyHistogram::new(&families.durations, &[route, outcome]),
                overhead: LazyHistogram::new(&families.overheads, &[route, outcome]),
            }
        };

        Self {
            answered: PerLabel::new(outcome_series),
            abandoned: outcome_series(Answer::ABANDONED),
            problems: PerLabel::new(|name| series(&families.problems, &[route, ("problem", name)])),
            events: PerLabel::from_variants(|event| series(families.events.get(event), &[route])),
            lookup: LazyHistogram::new(&families.lookups, &[route]),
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

    fn series_of(&self, answer: &Answer) -> &OutcomeSeries {
        match answer.outcome {
            Some(outcome) => self.answered.get(outcome),
            None => &self.abandoned,
        }
    }

    /// Counts a request once it has its answer. `overhead` is the latency added by oncegate.
    pub(crate) fn record_answer(&self, answer: &Answer, overhead: Duration) {
        let series = self.series_of(answer);
        series.requests.inc();
        series.overhead.observe(overhead);

        if let Some(problem) = answer.problem {
            self.problems.inc(problem);
            if answer.repeat && problem == ProblemType::OutcomeUnknown {
                self.record(RouteEvent::BlockedRetry);
            }
        }
    }

    pub(crate) fn record_duration(&self, answer: &Answer, total: Duration) {
        self.series_of(answer).duration.observe(total);
    }

    /// Returns how many requests have had `outcome` since startup, in this mode.
    pub(crate) fn requests(&self, outcome: IdempotencyStatus) -> u64 {
        self.answered.get(outcome).requests.get()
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
