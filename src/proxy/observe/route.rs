//! What traffic has shown about one route.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use http::{HeaderMap, Method, StatusCode};
use oncegate_core::{
    idempotency::{
        Claim, IdentifiedRequest, RecordId, RequestDetails, RouteName,
        effect::Effect,
        record::details::References,
        shadow::{FirstOutcome, LOG_TARGET, NOT_OBSERVED, ShadowDecision, duplicate::Duplicate},
    },
    routes::Route,
};
use parking_lot::Mutex;

use super::{
    durations::RecentDurations,
    shadow::{ShadowStats, Unlisted},
    tally::Counters,
};
use crate::{
    answer::{Answer, IdempotencyStatus, ProblemType},
    fault::Cause,
    proxy::{reply::problem::Problem, request::is_key_like},
    telemetry::{LogLimiter, metrics::Sample, timestamp},
};

/// This uses single quotes, so that its settings can be copied from a JSON log.
pub(crate) const DUPLICATE_REMEDY: &str = "if credentials change between attempts, set scope = \
     ['forward-auth'] or ['jwt:sub'], or key.uniqueness = 'global' for random keys \
     (docs/guides/caller-scope.md)";

/// The observations of one route in one mode, apart from those that its metrics already count.
#[derive(Debug, Default)]
pub(crate) struct RouteObservations {
    /// These three are outside `state`, so that an ordinary request takes no lock.
    without_key: AtomicU64,
    executed: AtomicU64,
    released: AtomicU64,
    state: Mutex<RouteCounts>,
    /// The requests that shadow mode has evaluated, and those that it has skipped for some cause.
    pub(crate) evaluations: Counters<Result<(), Cause>>,
    /// What abandoned requests would have got, and the failures of slow responses that began well.
    pub(crate) undelivered: Counters<Answer>,
    /// The requests with a key that failed only `when`, by the index of the first false condition.
    pub(crate) missed_when: Counters<usize>,
    /// The `forward-auth` lookups that were answered or timed out.
    pub(crate) lookups: RecentDurations,
    duplicate_warnings: LogLimiter<60>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct RouteCounts {
    pub(crate) rejected: BTreeMap<ProblemType, u64>,
    pub(crate) key_like_headers: LatestNames,
    pub(crate) unprotected_methods: LatestNames,
    pub(crate) changed_headers: ChangedHeaders,
    pub(crate) references: FieldCounts,
    pub(crate) stamps: FieldCounts,
    pub(crate) shadow: ShadowStats,
}

/// The requests without a key that executed only because a header differed from an earlier one's.
#[derive(Clone, Debug, Default)]
pub(crate) struct ChangedHeaders {
    pub(crate) requests: u64,
    /// This lacks a header that only the earlier request had, because its record has no names.
    pub(crate) names: LatestNames,
}

impl RouteObservations {
    pub(crate) fn record_without_key(&self, headers: &HeaderMap) {
        self.without_key.fetch_add(1, Relaxed);
        self.record_key_like_header(headers);
    }

    /// Remembers a header such as `X-Idempotency-Key`, of a request in which no key was found.
    pub(crate) fn record_key_like_header(&self, headers: &HeaderMap) {
        if let Some(name) = headers.keys().find(|name| is_key_like(name)) {
            self.state.lock().key_like_headers.add(name.as_str());
        }
    }

    pub(super) fn record_unprotected_method(&self, method: &Method) {
        self.state.lock().unprotected_methods.add(method.as_str());
    }

    /// Counts a `claim` that is about to execute, if it has replaced another operation's record.
    pub(crate) fn record_claim(&self, claim: &Claim, request: IdentifiedRequest<'_>) {
        let Some(previous) = &claim.previous else {
            return;
        };
        if !claim.is_other_operation(previous) {
            return;
        }

        let names = previous
            .other_headers()
            .map(|first| request.select().changed_headers(first));

        let changed = &mut self.state.lock().changed_headers;
        changed.requests += 1;
        for name in names.unwrap_or_default() {
            changed.names.add(name.as_str());
        }
    }

    pub(crate) fn record_executed(&self) {
        self.executed.fetch_add(1, Relaxed);
    }

    pub(crate) fn record_released(&self) {
        self.released.fetch_add(1, Relaxed);
    }

    pub(crate) fn record_rejected(&self, problem: ProblemType) {
        *self.state.lock().rejected.entry(problem).or_default() += 1;
    }

    /// Counts an answer that is in no access line, because the client had left or had its status.
    pub(crate) fn record_undelivered(
        &self,
        status: StatusCode,
        outcome: Option<IdempotencyStatus>,
        problem: Option<&Problem>,
    ) {
        let answer = Answer {
            status: Some(status),
            outcome,
            problem: problem.map(|problem| problem.kind),
            cause: problem.and_then(|problem| problem.cause),
            client_closed: true,
            is_protected: true,
            ..Answer::default()
        };
        self.undelivered.add(answer, timestamp::now());
    }

    pub(crate) fn record_undelivered_problem(&self, problem: &Problem) {
        self.record_undelivered(
            problem.status,
            Some(problem.idempotency_status),
            Some(problem),
        );
    }

    /// Counts whether an execution had the fields that its route names in `reference` and `stamp`.
    pub(super) fn record_fields(&self, route: &Route, details: &RequestDetails, effect: Effect) {
        if let References::Plain(found) = &details.references {
            for field in &route.own_fields.references {
                let is_present = found.iter().any(|reference| reference.source == *field);
                self.state.lock().references.add(field, is_present, effect);
            }
        }

        if let Some(field) = &route.own_fields.stamp {
            self.state
                .lock()
                .stamps
                .add(field, details.stamp.is_some(), effect);
        }
    }

    pub(super) fn warn_of_duplicate(&self, route: &Route, record_id: &RecordId) {
        if self.duplicate_warnings.allow() {
            tracing::warn!(
                target: "oncegate::suspected_duplicates",
                %record_id, route = %route.name, mode = route.policy.mode.as_str(),
                "suspected duplicate: the same key and request executed again under another \
                 credential; {DUPLICATE_REMEDY}"
            );
        }
    }

    /// Counts and logs how enforce mode would have handled a request on a shadow route. `status` is
    /// `None` if the upstream did not respond.
    pub(crate) fn record_prediction(
        &self,
        route: &Route,
        record_id: Option<&RecordId>,
        prediction: &ShadowDecision,
        status: Option<StatusCode>,
    ) {
        self.state
            .lock()
            .shadow
            .add(&route.policy, prediction, status);
        // A request that is rejected before its claim has tested neither the lookup nor the store.
        if record_id.is_some() {
            self.evaluations.add(Ok(()), timestamp::now());
        }

        tracing::info!(
            target: LOG_TARGET, route = %route.name, verdict = prediction.label(),
            reason = prediction.reason(),
            first = prediction.first_outcome().as_ref().map_or("", FirstOutcome::as_str),
            status = status.map(|status| status.as_u16()),
            record_id = record_id.map(tracing::field::display), "shadow"
        );
    }

    pub(crate) fn record_duplicate(&self, duplicate: &Duplicate, unlisted: Option<Unlisted>) {
        self.state.lock().shadow.add_duplicate(duplicate, unlisted);
    }

    /// Counts a request on a shadow route whose `request-hash` equals that of an earlier one.
    pub(crate) fn record_repeated_hash(&self) {
        self.state.lock().shadow.repeated_hashes += 1;
    }

    /// Counts and logs a request that shadow mode could not evaluate.
    pub(crate) fn record_not_observed(&self, route: &Route, cause: Cause) {
        self.state.lock().shadow.not_observed += 1;
        self.evaluations.add(Err(cause), timestamp::now());

        let reason = &*cause.text();
        tracing::info!(
            target: LOG_TARGET, route = %route.name, verdict = NOT_OBSERVED, reason, "shadow"
        );
    }

    pub(crate) fn without_key(&self) -> u64 {
        self.without_key.load(Relaxed)
    }

    pub(crate) fn executed(&self) -> u64 {
        self.executed.load(Relaxed)
    }

    pub(crate) fn released(&self) -> u64 {
        self.released.load(Relaxed)
    }

    pub(crate) fn counts(&self) -> RouteCounts {
        self.state.lock().clone()
    }

    pub(super) fn shadow_samples(&self, route: &RouteName) -> [Sample; 5] {
        let stats = &self.state.lock().shadow;
        let sums = [
            ("would_execute", stats.would_execute),
            ("would_replay", stats.would_replay),
            ("would_block", stats.would_block),
            ("would_reject", stats.would_reject.values().sum()),
            (NOT_OBSERVED, stats.not_observed),
        ];

        let help = "Requests on shadow routes, by the action that enforce mode would have taken";
        sums.map(|(verdict, sum)| {
            Sample::counter("oncegate_shadow_verdicts", help, sum as f64)
                .with_label("route", &route.0)
                .with_label("verdict", verdict)
        })
    }
}

/// The latest different header names or methods. Clients choose them, so if the first ones were
/// kept instead, a few junk requests could hide all others.
#[derive(Clone, Debug, Default)]
pub(crate) struct LatestNames(pub(crate) Vec<String>);

impl LatestNames {
    const MAX_NAMES: usize = 3;
    const MAX_LENGTH: usize = 64;

    fn add(&mut self, name: &str) {
        let name = name.get(..Self::MAX_LENGTH).unwrap_or(name);
        if self.0.iter().any(|known| known == name) {
            return;
        }

        if self.0.len() == Self::MAX_NAMES {
            self.0.remove(0);
        }
        self.0.push(name.to_owned());
    }
}

/// Notices a field, such as `json:/order_id`, that no execution has had. A reload that names
/// another field starts a new count.
#[derive(Clone, Debug, Default)]
pub(crate) struct FieldCounts(BTreeMap<String, FieldCount>);

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FieldCount {
    was_present: bool,
    pub(crate) succeeded: u64,
    pub(crate) doubtful: u64,
}

impl FieldCounts {
    fn add(&mut self, field: &str, is_present: bool, effect: Effect) {
        // `entry` alone would allocate the name for every request.
        let count = match self.0.get_mut(field) {
            Some(count) => count,
            None => self.0.entry(field.to_owned()).or_default(),
        };

        match effect {
            Effect::Succeeded => count.succeeded += 1,
            Effect::Doubtful => count.doubtful += 1,
            Effect::Untested | Effect::Unknown | Effect::Failed => return,
        }
        count.was_present |= is_present;
    }

    /// Returns the executions that have lacked `field`, unless any has had it.
    pub(crate) fn missing(&self, field: &str) -> Option<FieldCount> {
        self.0
            .get(field)
            .filter(|count| !count.was_present)
            .copied()
    }
}
