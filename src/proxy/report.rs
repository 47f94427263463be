//! Works out what each route guarantees, and its problems, from its settings and this instance's
//! traffic.
//!
//! A [`Finding`] is one statement in a report: a kind, a message and perhaps a remedy. A route's
//! report has findings in these places:
//!
//! - A *problem* makes the route count as unhealthy.
//! - A *note* only informs.
//! - `lost_response` says what happens to a retry after the first attempt's response was lost.
//! - `causes` explains why the route has had no *success* yet: no request with a key has got a
//!   stored or replayed 2xx or 3xx.
//!
//! A response is *doubtful* if it does not show whether the upstream accepted the request. For
//! example, a redirect may lead to the new order or to a login page. Anyone can send requests that
//! the upstream refuses, and they must not make a route unhealthy. A finding that rests on doubtful
//! responses is therefore only a note.

mod evidence;
mod probe;
mod traffic;
mod unread_key;

use std::sync::Arc;

use oncegate_core::{
    idempotency::{
        new_key_retries::Cases,
        policy::{Mode, OnUnknown, risk::Risk},
    },
    routes::Route,
};

pub(super) use self::{
    evidence::Evidence,
    traffic::{count_reply, count_request, count_success, find_key_like_header},
    unread_key::UnreadKey,
};
use super::{ConfigSnapshot, Proxy};
use crate::{
    report::{
        ALL_OFF, ALL_OFF_REMEDY, Finding, Report, Requests, RouteReport, SUSPECTED_REMEDY, requests,
    },
    runtime::boot_time::BootTime,
    telemetry::{
        metrics::{Misses, RouteEvent, RouteMetrics},
        timestamp,
    },
};

/// A `reference` or `stamp` field is reported once this many successful requests have lacked it,
/// and none has had it.
const MISSING_FIELD_REQUESTS: u64 = 10;

impl Proxy {
    /// Returns the report on the current routes, for the time since startup.
    pub(crate) fn report(&self) -> Report {
        let config = self.config.load();

        let mut routes = Vec::new();
        for route in config.routes.routes.iter().chain([&config.routes.defaults]) {
            routes.push(self.route_report(&config, route));
        }

        let notes = self.general_notes(&config);
        // These are the most frequent methods and paths that matched no route. They are kept with
        // shadow mode's counts, but are counted in every mode.
        let unmatched = self.shadow.report.unmatched().busiest();
        Report {
            since: Some(timestamp::rfc3339(self.metrics.started_at)),
            until: None,
            store_id: self.store.id(),
            routes,
            notes,
            unmatched,
        }
    }

    /// Returns the notes that are not about one route.
    fn general_notes(&self, config: &ConfigSnapshot) -> Vec<Finding> {
        let mut notes = Vec::new();

        if config.routes.is_all_off() {
            notes.push(Finding::new("all-off", ALL_OFF).remedy(ALL_OFF_REMEDY));
        }

        let unparsable = self.metrics.unparsable_requests.get();
        if unparsable > 0 {
            let message = format!(
                "{} could not be parsed, and did not reach the API",
                requests(unparsable)
            );
            let remedy =
                "the log has the causes and clients (docs/reference/http.md#unparsable-requests)";
            notes.push(Finding::new("unparsable-requests", message).remedy(remedy));
        }

        // Every report states the limits of its detection of duplicates.
        let coverage = "an instance cannot see every duplicate that has no key, or has another key \
             or body; it sees one under another credential only if it handled both attempts";
        notes.push(Finding::new("coverage", coverage));

        notes
    }

    /// Returns the counts and findings of `route`, and the conclusion whether it is protected.
    fn route_report(&self, config: &ConfigSnapshot, route: &Arc<Route>) -> RouteReport {
        let policy = &route.policy;
        let metrics = config.route_metrics(route);
        let tally = &metrics.tally;

        let mut report = RouteReport {
            name: route.name.to_string(),
            mode: policy.mode.as_str().to_owned(),
            ..RouteReport::default()
        };

        // A risk is a setting that weakens the guarantee.
        for risk in Risk::of(policy) {
            let note = Finding::new(risk.kind(), risk.to_string()).remedy(risk.remedy());
            report.notes.push(note);
        }

        // A suspected duplicate is a request that executed again with the same key and fingerprint,
        // because a changed credential gave it another record ID. The cases with a doubtful
        // response have their own counter.
        report.add_suspected_duplicates(tally.suspected_duplicates.get());
        add_doubtful_duplicates(&mut report, tally.doubtful_duplicates.get());

        let new_key_retries = tally.recent_keys.lock().cases();
        add_new_key_retries(&mut report, new_key_retries);
        add_undecided_requests(&mut report, metrics.count(RouteEvent::Undecided));

        if policy.mode == Mode::Shadow {
            report.add_shadow(self.shadow.report.stats(&route.name.0));
        }

        if route.is_enforcing() {
            report.requests = Some(Requests {
                with_key: tally.with_key.get(),
                without_key: Some(tally.without_key.get()),
            });
            self.add_lost_response(&mut report, route);
            add_missing_fields(&mut report, route, metrics);
        } else {
            let message = "every retry is forwarded, and may execute again";
            report.lost_response = Some(Finding::new("unprotected", message));
        }

        let evidence = config.evidence(route);
        evidence.add_unprotected_keys(&mut report);

        // `conclude` reads the problems, so it must come last.
        report.conclude(policy.mode, evidence.success_or_causes(route));
        report
    }

    /// Adds what happens after a lost response on an enforcing route, and the findings about its
    /// probe if it has one.
    fn add_lost_response(&self, report: &mut RouteReport, route: &Arc<Route>) {
        let lost_response = match &route.policy.unknown {
            OnUnknown::Hold => {
                let message = "an operator decides, and retries get 409 until then";
                Finding::new("operator", message)
            }
            OnUnknown::Retry => {
                let message = "a retry executes again, because unknown = 'retry'";
                Finding::new("executes-again", message)
            }
            OnUnknown::Probe(plan) => {
                // `history` has the results of the checks and controls that have tested the probe.
                let history = self.probe_checks.history(route);
                let now = BootTime::now();
                probe::add_failed_tests(report, &history, now);

                // After a lost response, a retry may get a response that the probe has fetched.
                // This reports how such a response differs from the original one.
                probe::add_replay_difference(report, plan, &history);

                // A release was wrong if a probe then found that the operation had been executed.
                probe::add_wrong_releases(report, &self.release_checks.wrong_causes(route));

                probe::lost_response(plan, &history, now)
            }
        };

        report.lost_response = Some(lost_response);
    }
}

/// Adds a note about the suspected duplicates that had a doubtful response, if there are any.
fn add_doubtful_duplicates(report: &mut RouteReport, count: u64) {
    if count == 0 {
        return;
    }

    let message = format!(
        "at least {} may have executed again with the same key, under another credential; the \
         API answered with a redirect or an unreadable body, which can be a success or a refusal",
        requests(count)
    );
    let note = Finding::new("suspected-duplicates", message).remedy(SUSPECTED_REMEDY);
    report.notes.push(note);
}

/// Adds a finding about the executions that seem to have been retried with a new key, if there are
/// any. `cases` counts them.
fn add_new_key_retries(report: &mut RouteReport, cases: Cases) {
    if cases.total == 0 {
        return;
    }

    let mut message = format!(
        "{} whose result did not reach the client seemed to execute again with a new key",
        requests(cases.total)
    );
    // Some client of the route has retried correctly, with the same key. That makes a faulty client
    // less likely, so `is_problem` below is then false.
    if cases.has_repeated_key {
        message += "; keys do get repeated, so the real retry may have reached another instance";
    }
    let remedy = "make the client create one key for each operation, and send it with every retry \
         (docs/guides/write-a-client.md)";

    let finding = Finding::new("new-key-retries", message).remedy(remedy);
    if cases.is_problem() {
        report.problems.push(finding);
    } else {
        report.notes.push(finding);
    }
}

/// Adds a note about the *undecided* requests, if there are any. Their route is not certain,
/// because a `when` condition, such as `json:/op=pay`, names a field that could not be read.
fn add_undecided_requests(report: &mut RouteReport, count: u64) {
    if count == 0 {
        return;
    }

    let message = format!(
        "{} without a key had a `when` field that could not be read",
        requests(count)
    );
    let remedy = "these were forwarded unprotected; with a key, an enforcing route would reject \
         them";
    let note = Finding::new("undecided-requests", message).remedy(remedy);
    report.notes.push(note);
}

/// Adds a finding for each of the route's `reference` and `stamp` fields that no request has had.
fn add_missing_fields(report: &mut RouteReport, route: &Route, metrics: &RouteMetrics) {
    // `own_fields` omits the fields inherited from `[defaults]`, which may be for other routes.
    for field in &route.own_fields.references {
        if let Some(misses) = metrics.tally.references.misses_if_never_present(field) {
            add_missing_field(report, "reference", field, misses);
        }
    }

    if let Some(field) = &route.own_fields.stamp
        && let Some(misses) = metrics.tally.stamps.misses_if_never_present(field)
    {
        add_missing_field(report, "stamp", field, misses);
    }
}

/// Adds the finding that every successful request so far has lacked `field`, unless there were too
/// few to show that it is wrong. `setting` is `reference` or `stamp`.
fn add_missing_field(report: &mut RouteReport, setting: &str, field: &str, misses: Misses) {
    let count = misses.total;
    if count < MISSING_FIELD_REQUESTS {
        return;
    }

    let kind = format!("{setting}-missing");
    let message =
        format!("none of {count} successful requests could supply the {setting} `{field}`");
    let remedy = "correct the setting, and try it on a real request with `oncegate explain`";
    let finding = Finding::new(&kind, message).remedy(remedy);

    // `accepted` counts only the requests whose response was not doubtful.
    if misses.accepted >= MISSING_FIELD_REQUESTS {
        report.problems.push(finding);
    } else {
        report.notes.push(finding);
    }
}
