//! Works out what each route guarantees, and its problems, from its settings and this instance's
//! traffic.
//!
//! To add a problem or a note, push a [`Finding`] in `route_report`. The route's `protection` is
//! derived afterwards.
//!
//! Several findings come from the *checks* of a probe. A check runs the probe for an operation that
//! has just executed, to test whether the probe finds it
//! ([`check`](super::protect::probe::check)).

mod evidence;
mod traffic;
mod unread_key;

use std::sync::Arc;

use oncegate_core::{
    idempotency::{
        ProbePlan,
        new_key_retries::Cases,
        policy::{Mode, OnUnknown, response_conditions::ReleaseCause, risk::Risk},
    },
    routes::Route,
};

pub(super) use self::{
    evidence::Evidence,
    traffic::{count_reply, count_request, count_success, find_key_header},
    unread_key::UnreadKey,
};
use super::{ConfigSnapshot, Proxy, protect::probe::check::History};
use crate::{
    report::{
        ALL_OFF, ALL_OFF_REMEDY, Finding, Report, Requests, RouteReport, SUSPECTED_REMEDY, requests,
    },
    runtime::boot_time::BootTime,
    telemetry::{
        metrics::{RouteEvent, RouteMetrics},
        timestamp,
    },
};

/// A `reference` or `stamp` field is a problem once this many successful requests have lacked it,
/// and none has had it.
const MISSING_FIELD_REQUESTS: u64 = 10;

/// This many inconclusive checks in a row are a problem. Fewer may be due to a restart of the
/// upstream.
const INCONCLUSIVE_CHECKS: u32 = 3;

impl Proxy {
    /// Returns the report on the current routes, for the time since startup.
    pub(crate) fn report(&self) -> Report {
        let config = self.config.load();

        let mut routes = Vec::new();
        for route in config.routes.routes.iter().chain([&config.routes.defaults]) {
            let mut report = self.route_report(&config, route);

            // This adds the findings about ignored keys, and derives the route's `protection`.
            config.evidence(route).conclude(route, &mut report);
            routes.push(report);
        }

        let notes = self.general_notes(&config);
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

        let coverage = "an instance cannot see every duplicate that has no key, or has another key \
             or body; it sees one under another credential only if it handled both attempts";
        notes.push(Finding::new("coverage", coverage));

        notes
    }

    /// Returns the counts, problems and notes of `route`, and what happens after a lost response.
    fn route_report(&self, config: &ConfigSnapshot, route: &Arc<Route>) -> RouteReport {
        let policy = &route.policy;
        let metrics = config.route_metrics(route);
        let tally = &metrics.tally;

        let mut report = RouteReport {
            name: route.name.to_string(),
            mode: policy.mode.as_str().to_owned(),
            ..RouteReport::default()
        };

        for risk in Risk::of(policy) {
            let note = Finding::new(risk.kind(), risk.to_string()).remedy(risk.remedy());
            report.notes.push(note);
        }

        report.add_suspected_duplicates(tally.suspected_duplicates.get());
        add_redirected_duplicates(&mut report, tally.redirected_duplicates.get());
        let cases = tally.recent_keys.lock().cases();
        add_new_key_retries(&mut report, cases);
        add_undecided_requests(&mut report, metrics.count(RouteEvent::Undecided));

        if policy.mode == Mode::Shadow {
            report.add_shadow(self.shadow.report.stats(&route.name.0));
        }

        if route.is_enforcing() {
            report.requests = Some(Requests {
                with_key: tally.with_key.get(),
                without_key: Some(tally.without_key.get()),
            });
            self.add_recovery(&mut report, route);
            add_missing_fields(&mut report, route, metrics);
        } else {
            let message = "every retry is forwarded, and may execute again";
            report.lost_response = Some(Finding::new("unprotected", message));
        }

        report
    }

    /// Adds what happens after a lost response on an enforcing route, and the findings about its
    /// probe if it has one.
    fn add_recovery(&self, report: &mut RouteReport, route: &Arc<Route>) {
        let recovery = match &route.policy.unknown {
            OnUnknown::Hold => {
                let message = "an operator decides, and retries get 409 until then";
                Finding::new("operator", message)
            }
            OnUnknown::Retry => {
                let message = "a retry executes again, because unknown = 'retry'";
                Finding::new("executes-again", message)
            }
            OnUnknown::Probe(plan) => {
                let history = self.probe_checks.history(route);
                let now = BootTime::now();

                add_checks(report, &history, now);
                add_replay_difference(report, plan, &history);
                add_wrong_releases(report, &self.release_checks.wrong_causes(route));
                recovery_by_probe(plan, &history, now)
            }
        };

        report.lost_response = Some(recovery);
    }
}

/// Adds the suspected duplicates that involve a redirect, if there are any. They are only a note,
/// because a stranger who is sent to a login page can cause them.
fn add_redirected_duplicates(report: &mut RouteReport, count: u64) {
    if count == 0 {
        return;
    }

    let message = format!(
        "at least {} may have executed again with the same key, under another credential; the \
         API answered with a redirect, which can be a success or a refusal",
        requests(count)
    );
    let note = Finding::new("suspected-duplicates", message).remedy(SUSPECTED_REMEDY);
    report.notes.push(note);
}

/// Adds the executions that seem to have been retried with a new key, if there are any.
fn add_new_key_retries(report: &mut RouteReport, cases: Cases) {
    if cases.total == 0 {
        return;
    }

    let mut message = format!(
        "{} whose result did not reach the client seemed to execute again with a new key",
        requests(cases.total)
    );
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

/// Adds the requests for which a `when` condition could not be evaluated, if there are any.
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

/// Adds a problem for each of the route's `reference` and `stamp` fields that no request has had.
fn add_missing_fields(report: &mut RouteReport, route: &Route, metrics: &RouteMetrics) {
    for field in &route.own_fields.references {
        // `never_present_in` is the number of requests so far, or 0 if any has had the field.
        let count = metrics.tally.references.never_present_in(field);
        add_missing_field(report, "reference", field, count);
    }

    if let Some(field) = &route.own_fields.stamp {
        let count = metrics.tally.stamps.never_present_in(field);
        add_missing_field(report, "stamp", field, count);
    }
}

/// Adds the problem that `count` requests have all lacked the `field` of `setting`, if there are
/// enough.
fn add_missing_field(report: &mut RouteReport, setting: &str, field: &str, count: u64) {
    if count < MISSING_FIELD_REQUESTS {
        return;
    }

    let kind = format!("{setting}-missing");
    let message =
        format!("none of {count} successful requests could supply the {setting} `{field}`");
    let remedy = "correct the setting, and try it on a real request with `oncegate explain`";
    let problem = Finding::new(&kind, message).remedy(remedy);
    report.problems.push(problem);
}

/// Adds what the checks of a probe have found.
fn add_checks(report: &mut RouteReport, history: &History, now: BootTime) {
    let problems = &mut report.problems;

    if history.has_missed(now) {
        let message =
            "in the last hour, a check of the probe missed an operation that had just executed";
        let remedy = "if the API reports failures inside a 2xx, also in `result` or `data`, list \
             them in outcome.unknown_if; otherwise correct probe.path and probe.match, and use a \
             lookup that reads committed rows";
        problems.push(Finding::new("probe-missed", message).remedy(remedy));
    }

    if history.has_failed_control(now) {
        let message = "in the last hour, the probe's control said \"executed\" for an operation \
             that does not exist";
        let remedy =
            "correct probe.path, or set probe.match so that the body decides instead of the status";
        problems.push(Finding::new("probe-control", message).remedy(remedy));
    }

    let inconclusive = history.inconclusive_in_a_row;
    if inconclusive >= INCONCLUSIVE_CHECKS {
        let message = format!("the last {inconclusive} checks of the probe were inconclusive");
        let remedy = "find the cause in the log, under \"check of the probe was inconclusive\", \
             and correct the probe";
        problems.push(Finding::new("probe-inconclusive", message).remedy(remedy));
    }
}

/// Adds how a recovered response would differ from the real one. A lookup service is written to
/// imitate the API, so it is a problem if its response lacks something.
fn add_replay_difference(report: &mut RouteReport, plan: &ProbePlan, history: &History) {
    let Some(difference) = &history.replay_difference else {
        return;
    };

    let description = &difference.description;
    let message = format!("compared with the API's response, a recovered response {description}");
    let finding = Finding::new("replay-differs", message);

    let uses_lookup_service = plan.upstream.is_some();
    if uses_lookup_service && difference.is_lacking {
        let remedy = "make the lookup service return what the API does, with its Content-Type \
             (docs/guides/lookup-service.md)";
        report.problems.push(finding.remedy(remedy));
    } else {
        let remedy = "if clients depend on that, set probe.status or probe.fetch";
        report.notes.push(finding.remedy(remedy));
    }
}

/// Adds a problem for each cause that has released the key of an executed operation.
fn add_wrong_releases(report: &mut RouteReport, causes: &[ReleaseCause]) {
    for cause in causes {
        let message = format!(
            "{cause} released the key of an operation that had executed, so a retry executes again"
        );
        let remedy = match cause {
            ReleaseCause::Status(_) => "list that status in outcome.unknown or outcome.store",
            ReleaseCause::Condition(_) => "move that condition to outcome.unknown_if",
        };

        let finding = Finding::new("released-but-executed", message).remedy(remedy);
        report.problems.push(finding);
    }
}

/// Returns what happens after a lost response on a route with this probe.
fn recovery_by_probe(plan: &ProbePlan, history: &History, now: BootTime) -> Finding {
    if history.has_failed_control(now) || history.inconclusive_in_a_row >= INCONCLUSIVE_CHECKS {
        let message = "an operator decides, because the probe fails its checks";
        return Finding::new("operator", message);
    }

    if history.has_missed(now) {
        return confirms_only("a check has missed");
    }

    if plan.verify && !history.has_found {
        let message = "the probe is not checked yet, so no retry executes again";
        return Finding::new("unchecked", message);
    }

    // `probe.settle` is how long an outcome must have been unknown before the verdict "not
    // executed" lets a retry execute. Without it, that verdict never does.
    if plan.settle.is_none() {
        // `shows_absence` is `Some(true)` if the control said "not executed", `Some(false)` if it
        // was inconclusive, and `None` if there is no such result.
        return match history.shows_absence {
            Some(false) => {
                confirms_only("probe.settle is not set, and its control cannot show absence")
            }
            Some(true) | None => confirms_only("probe.settle is not set"),
        };
    }

    let message = match history.shows_absence {
        Some(false) => {
            let remedy = "set probe.total for a list, or probe.not_executed for a probe by status";
            return confirms_only("its control cannot show absence").remedy(remedy);
        }
        Some(true) => "recovery is automatic",
        None if plan.verify => {
            "recovery is automatic if the probe can show absence, which it has no control to test"
        }
        None => {
            "recovery is automatic, but the probe is never checked, because probe.verify = false"
        }
    };
    Finding::new("automatic", message)
}

/// Returns the finding that a probe can confirm an execution, but never allows another one.
fn confirms_only(cause: &str) -> Finding {
    let message = format!("the probe only confirms executions, because {cause}");
    Finding::new("confirms-only", message)
}
