//! What traffic has shown about one route.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use http::{HeaderMap, Method, StatusCode};
use oncegate_core::{
    idempotency::{
        RecordId, RequestDetails, RouteName, WallMillis,
        effect::Effect,
        policy::Mode,
        record::details::References,
        shadow::{FirstOutcome, LOG_TARGET, NOT_OBSERVED, ShadowDecision},
    },
    routes::Route,
};
use parking_lot::Mutex;

use super::shadow::{ShadowStats, by_name};
use crate::{
    fault::Cause,
    proxy::{
        recent::{Counter, Tally},
        reply::problem::ProblemType,
        request::is_key_like,
    },
    report::{AnswerClass, Count, Kind, Notice, Prediction, Requests, RouteReport, requests},
    telemetry::{
        LogLimiter,
        metrics::{RouteEvent, RouteMetrics, Sample},
        timestamp,
    },
};

/// This uses single quotes, so that its settings can be copied from a JSON log.
const DUPLICATE_REMEDY: &str = "if credentials change between attempts, set scope = \
     ['forward-auth'] or ['jwt:sub'], or key.uniqueness = 'global' for random keys \
     (docs/guides/caller-scope.md)";

/// The observations of one route in one mode, apart from those that its metrics already count.
#[derive(Debug, Default)]
pub(crate) struct RouteObservations {
    /// This is outside `state`, so that an ordinary unprotected request takes no lock.
    without_key: AtomicU64,
    state: Mutex<State>,
    duplicate_warnings: LogLimiter<60>,
}

#[derive(Debug, Default)]
struct State {
    rejected: BTreeMap<ProblemType, u64>,
    key_like_headers: LatestNames,
    unprotected_methods: LatestNames,
    references: FieldCounts,
    stamps: FieldCounts,
    shadow: ShadowStats,
    evaluations: BTreeMap<Result<(), Cause>, Counter>,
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

    pub(crate) fn record_rejection(&self, problem_type: ProblemType) {
        *self.state.lock().rejected.entry(problem_type).or_default() += 1;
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
            self.record_evaluation(Ok(()));
        }

        tracing::info!(
            target: LOG_TARGET, route = %route.name, verdict = prediction.label(),
            reason = prediction.reason(),
            first = prediction.first_outcome().as_ref().map_or("", FirstOutcome::as_str),
            status = status.map(|status| status.as_u16()),
            record_id = record_id.map(tracing::field::display), "shadow"
        );
    }

    /// Counts a request on a shadow route whose `request-hash` equals that of an earlier one.
    pub(crate) fn record_repeated_hash(&self) {
        self.state.lock().shadow.repeated_hashes += 1;
    }

    /// Counts and logs a request that shadow mode could not evaluate.
    pub(crate) fn record_not_observed(&self, route: &Route, cause: Cause) {
        self.state.lock().shadow.not_observed += 1;
        self.record_evaluation(Err(cause));

        let reason = cause.phrase;
        tracing::info!(
            target: LOG_TARGET, route = %route.name, verdict = NOT_OBSERVED, reason, "shadow"
        );
    }

    fn record_evaluation(&self, result: Result<(), Cause>) {
        let evaluations = &mut self.state.lock().evaluations;
        evaluations.entry(result).or_default().add(timestamp::now());
    }

    /// Returns the recent requests that shadow mode has evaluated, or has skipped for some cause.
    pub(crate) fn evaluations(&self, now: WallMillis) -> Vec<(Result<(), Cause>, Tally)> {
        Counter::read_all(&self.state.lock().evaluations, now)
    }

    pub(crate) fn prediction(&self, route: &Route) -> Option<Prediction> {
        Some(Prediction {
            route: route.name.to_string(),
            text: self.state.lock().shadow.prediction()?,
        })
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

    /// Adds the route's counts to `report`, with the notices that follow from them.
    pub(crate) fn add_to(&self, report: &mut RouteReport, route: &Route, metrics: &RouteMetrics) {
        let without_key = self.without_key.load(Relaxed);
        let state = self.state.lock();

        report
            .key_like_headers
            .clone_from(&state.key_like_headers.0);
        match route.policy.mode {
            Mode::Enforce => {
                let totals = metrics.totals();
                let requests = Requests {
                    executed: totals.executed,
                    server_errors: totals.server_errors,
                    replayed: totals.replayed,
                    released: totals.released,
                    unknown: totals.unknown,
                    cancelled: totals.cancelled,
                    rejected: by_name(&state.rejected),
                    without_key,
                };
                report.card.counts = state.card_counts(&requests);
                report.requests = Some(requests);
            }
            Mode::Shadow => {
                report.card = state.shadow.card(without_key);
                report.shadow = Some(state.shadow.counts(without_key));
            }
            Mode::Off => {}
        }

        state.add_notices(report, route, metrics);
    }
}

impl State {
    fn card_counts(&self, requests: &Requests) -> Vec<Count> {
        let totals = [
            (requests.executed, "executed", AnswerClass::Executed),
            (
                requests.server_errors,
                "with a stored server error",
                AnswerClass::ServerError,
            ),
            (requests.replayed, "replayed", AnswerClass::Repeat),
            (requests.released, "released", AnswerClass::Other),
            (requests.unknown, "unknown", AnswerClass::Unknown),
            (requests.cancelled, "cancelled", AnswerClass::Other),
            (
                requests.without_key,
                "without a key",
                AnswerClass::Unprotected,
            ),
        ];
        let totals = totals.map(|(count, label, class)| Count::new(count, label, class, None));

        let mut rejected = Vec::from_iter(&self.rejected);
        rejected.sort_by_key(|&(problem, _)| <&str>::from(problem));
        let rejections = rejected.into_iter().map(|(problem, &count)| {
            let label = format!("rejected with {problem}");
            Count::new(count, &label, problem.class(), None)
        });
        totals.into_iter().chain(rejections).flatten().collect()
    }

    fn add_notices(&self, report: &mut RouteReport, route: &Route, metrics: &RouteMetrics) {
        if self.shadow.accepted_repeats > 0 {
            let message = format!(
                "{} repeated an earlier one and reached the API",
                requests(self.shadow.accepted_repeats)
            );
            let remedy = if self.shadow.repeated_hashes > 0 {
                "identical requests may also be two intended orders, of which enforcing would make \
                 one; check the API first (docs/guides/html-forms.md)"
            } else {
                "check the API for duplicates, and set mode = 'enforce' \
                 (docs/guides/shadow-rollout.md)"
            };
            report
                .problems
                .push(Notice::new(Kind::ShadowDuplicates, message).remedy(remedy));
        }

        let suspected = metrics.count(RouteEvent::SuspectedDuplicate);
        if suspected > 0 {
            let message = format!(
                "{} may have executed again with the same key, under another credential",
                requests(suspected)
            );
            let note = Notice::new(Kind::SuspectedDuplicates, message).remedy(DUPLICATE_REMEDY);
            report.notes.push(note);
        }

        let undecided = metrics.count(RouteEvent::Undecided);
        if undecided > 0 {
            let message = format!(
                "{} without a key had a `when` field that could not be read",
                requests(undecided)
            );
            let remedy = "these were forwarded unprotected; with a key, an enforcing route would \
                 reject them";
            report
                .notes
                .push(Notice::new(Kind::UndecidedRequests, message).remedy(remedy));
        }

        if !self.unprotected_methods.0.is_empty() {
            let message = format!(
                "requests had a key, but a method that was not protected: {}",
                self.unprotected_methods.0.join(", ")
            );
            let remedy = "if those need protection, add the method to `methods`";
            report
                .notes
                .push(Notice::new(Kind::UnprotectedMethod, message).remedy(remedy));
        }

        for field in &route.own_fields.references {
            self.references
                .add_notice(report, Kind::ReferenceMissing, "reference", field);
        }
        if let Some(field) = &route.own_fields.stamp {
            self.stamps
                .add_notice(report, Kind::StampMissing, "stamp", field);
        }
    }
}

/// The latest different header names or methods. Clients choose them, so if the first ones were
/// kept instead, a few junk requests could hide all others.
#[derive(Debug, Default)]
struct LatestNames(Vec<String>);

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
#[derive(Debug, Default)]
struct FieldCounts(BTreeMap<String, FieldCount>);

#[derive(Debug, Default)]
struct FieldCount {
    was_present: bool,
    succeeded: u64,
    doubtful: u64,
}

impl FieldCounts {
    /// A field is reported once this many executions have lacked it.
    const THRESHOLD: u64 = 10;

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

    /// `setting` is `reference` or `stamp`.
    fn add_notice(&self, report: &mut RouteReport, kind: Kind, setting: &str, field: &str) {
        let Some(count) = self.0.get(field).filter(|count| !count.was_present) else {
            return;
        };

        let total = count.succeeded + count.doubtful;
        let message =
            format!("none of {total} successful requests could supply the {setting} `{field}`");
        let notice = Notice::new(kind, message)
            .remedy("correct the setting, and try it on a real request with `oncegate explain`");

        // A stranger can get doubtful responses, and must not be able to fail the health check.
        if count.succeeded >= Self::THRESHOLD {
            report.problems.push(notice);
        } else if total >= Self::THRESHOLD {
            report.notes.push(notice);
        }
    }
}
