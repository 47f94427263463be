//! What traffic has shown about one route.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use http::{HeaderMap, Method, StatusCode};
use oncegate_core::{
    idempotency::{
        RecordId, RequestDetails, RouteName,
        effect::Effect,
        policy::Mode,
        record::details::References,
        shadow::{LOG_TARGET, NOT_OBSERVED, ShadowDecision, ShadowStats},
    },
    routes::Route,
};
use parking_lot::Mutex;

use crate::{
    proxy::request::is_key_like,
    report::{Finding, Requests, RouteReport, requests},
    telemetry::{
        LogLimiter,
        metrics::{RouteEvent, RouteMetrics, Sample},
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
    /// Counts by problem type.
    rejected: BTreeMap<&'static str, u64>,
    key_like_headers: LatestNames,
    unprotected_methods: LatestNames,
    references: FieldCounts,
    stamps: FieldCounts,
    shadow: ShadowStats,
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

    pub(crate) fn record_rejection(&self, problem_type: &'static str) {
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
        self.state.lock().shadow.add(prediction, status);

        tracing::info!(
            target: LOG_TARGET, route = %route.name, verdict = prediction.label(),
            reason = prediction.reason(), first = prediction.first_outcome(),
            status = status.map(|status| status.as_u16()),
            record_id = record_id.map(tracing::field::display), "shadow"
        );
    }

    /// Counts a request on a shadow route whose `request-hash` equals that of an earlier one.
    pub(crate) fn record_repeated_hash(&self) {
        self.state.lock().shadow.repeated_hashes += 1;
    }

    /// Counts and logs a request that shadow mode could not evaluate.
    pub(crate) fn record_not_observed(&self, route: &Route, reason: &str) {
        self.state.lock().shadow.not_observed += 1;

        tracing::info!(
            target: LOG_TARGET, route = %route.name, verdict = NOT_OBSERVED, reason, "shadow"
        );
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

    /// Adds the route's counts to `report`, with the findings that follow from them.
    pub(crate) fn add_to(&self, report: &mut RouteReport, route: &Route, metrics: &RouteMetrics) {
        let without_key = self.without_key.load(Relaxed);
        let state = self.state.lock();

        report
            .key_like_headers
            .clone_from(&state.key_like_headers.0);
        match route.policy.mode {
            Mode::Enforce => {
                let totals = metrics.totals();
                let rejected = state.rejected.iter();
                report.requests = Some(Requests {
                    executed: totals.executed,
                    server_errors: totals.server_errors,
                    replayed: totals.replayed,
                    released: totals.released,
                    unknown: totals.unknown,
                    cancelled: totals.cancelled,
                    rejected: rejected
                        .map(|(&name, &count)| (name.to_owned(), count))
                        .collect(),
                    without_key,
                });
            }
            Mode::Shadow => {
                report.shadow = Some(ShadowStats {
                    without_key,
                    ..state.shadow.clone()
                });
            }
            Mode::Off => {}
        }

        state.add_findings(report, route, metrics);
    }
}

impl State {
    fn add_findings(&self, report: &mut RouteReport, route: &Route, metrics: &RouteMetrics) {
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
                .push(Finding::new("shadow-duplicates", message).remedy(remedy));
        }

        let suspected = metrics.count(RouteEvent::SuspectedDuplicate);
        if suspected > 0 {
            let message = format!(
                "{} may have executed again with the same key, under another credential",
                requests(suspected)
            );
            let note = Finding::new("suspected-duplicates", message).remedy(DUPLICATE_REMEDY);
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
                .push(Finding::new("undecided-requests", message).remedy(remedy));
        }

        if !self.unprotected_methods.0.is_empty() {
            let message = format!(
                "requests had a key, but a method that was not protected: {}",
                self.unprotected_methods.0.join(", ")
            );
            let remedy = "if those need protection, add the method to `methods`";
            report
                .notes
                .push(Finding::new("unprotected-method", message).remedy(remedy));
        }

        for field in &route.own_fields.references {
            self.references.add_finding(report, "reference", field);
        }
        if let Some(field) = &route.own_fields.stamp {
            self.stamps.add_finding(report, "stamp", field);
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
    fn add_finding(&self, report: &mut RouteReport, setting: &str, field: &str) {
        let Some(count) = self.0.get(field).filter(|count| !count.was_present) else {
            return;
        };

        let total = count.succeeded + count.doubtful;
        let message =
            format!("none of {total} successful requests could supply the {setting} `{field}`");
        let finding = Finding::new(&format!("{setting}-missing"), message)
            .remedy("correct the setting, and try it on a real request with `oncegate explain`");

        // A stranger can get doubtful responses, and must not be able to fail the health check.
        if count.succeeded >= Self::THRESHOLD {
            report.problems.push(finding);
        } else if total >= Self::THRESHOLD {
            report.notes.push(finding);
        }
    }
}
