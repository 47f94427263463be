//! Works out what each route guarantees, and its problems, from its settings and this instance's
//! traffic.
//!
//! To add a problem or a note, push a [`Finding`] in `route_report`. The route's `protection` is
//! derived afterwards.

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
    telemetry::{metrics::RouteEvent, timestamp},
};

/// A route's own field is a problem once this many successful requests have lacked it, and none
/// has had it.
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
            config.evidence(route).conclude(route, &mut report);
            routes.push(report);
        }

        let mut notes = Vec::new();
        if config.routes.is_all_off() {
            notes.push(Finding::new("all-off", ALL_OFF).remedy(ALL_OFF_REMEDY));
        }
        if let count @ 1.. = self.metrics.unparsable_requests.get() {
            let message = format!(
                "{} could not be parsed, and did not reach the API",
                requests(count)
            );
            let remedy =
                "the log has the causes and clients (docs/reference/http.md#unparsable-requests)";
            notes.push(Finding::new("unparsable-requests", message).remedy(remedy));
        }
        let limits = "an instance cannot see every duplicate that has no key, or has another key \
             or body; it sees one under another credential only if it handled both attempts";
        notes.push(Finding::new("coverage", limits));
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

    /// Returns the counts, problems and notes of `route`, and what happens after a lost response.
    fn route_report(&self, config: &ConfigSnapshot, route: &Arc<Route>) -> RouteReport {
        let (policy, metrics) = (&route.policy, config.route_metrics(route));
        let mut report = RouteReport {
            name: route.name.to_string(),
            mode: policy.mode.as_str().to_owned(),
            lost_response: Some(Finding::new(
                "unprotected",
                "every retry is forwarded, and may execute again",
            )),
            ..RouteReport::default()
        };

        for risk in Risk::of(policy) {
            let note = Finding::new(risk.kind(), risk.to_string()).remedy(risk.remedy());
            report.notes.push(note);
        }

        report.add_suspected_duplicates(metrics.tally.suspected_duplicates.get());
        add_redirected_duplicates(&mut report, metrics.tally.redirected_duplicates.get());
        let cases = metrics.tally.recent_keys.lock().cases();
        add_new_key_retries(&mut report, cases);

        if let count @ 1.. = metrics.count(RouteEvent::Undecided) {
            let message = format!(
                "{} without a key had a `when` field that could not be read",
                requests(count)
            );
            let remedy = "these were forwarded unprotected; with a key, an enforcing route would \
                 reject them";
            report
                .notes
                .push(Finding::new("undecided-requests", message).remedy(remedy));
        }
        if policy.mode == Mode::Shadow {
            report.add_shadow(self.shadow.report.stats(&route.name.0));
        }
        if !route.is_enforcing() {
            return report;
        }
        let tally = &metrics.tally;
        report.requests = Some(Requests {
            with_key: tally.with_key.get(),
            without_key: Some(tally.without_key.get()),
        });
        report.lost_response = Some(match &policy.unknown {
            OnUnknown::Hold => Finding::new(
                "operator",
                "an operator decides, and retries get 409 until then",
            ),
            OnUnknown::Retry => Finding::new(
                "executes-again",
                "a retry executes again, because unknown = 'retry'",
            ),
            OnUnknown::Probe(plan) => {
                let (history, now) = (self.probe_checks.history(route), BootTime::now());
                add_checks(&mut report, &history, now);
                add_replay_difference(&mut report, plan, &history);
                add_wrong_releases(&mut report, &self.release_checks.wrong_causes(route));
                recovery_by_probe(plan, &history, now)
            }
        });
        let references = route
            .own_fields
            .references
            .iter()
            .map(|field| ("reference", field, &tally.references));
        let stamps = route
            .own_fields
            .stamp
            .iter()
            .map(|field| ("stamp", field, &tally.stamps));
        for (setting, field, missing) in references.chain(stamps) {
            if let count @ MISSING_FIELD_REQUESTS.. = missing.never_present_in(field) {
                let message = format!(
                    "none of {count} successful requests could supply the {setting} `{field}`"
                );
                let remedy =
                    "correct the setting, and try it on a real request with `oncegate explain`";
                report
                    .problems
                    .push(Finding::new(&format!("{setting}-missing"), message).remedy(remedy));
            }
        }
        report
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

/// Adds what the checks of a probe have found.
fn add_checks(report: &mut RouteReport, history: &History, now: BootTime) {
    if history.has_missed(now) {
        let message =
            "in the last hour, a check of the probe missed an operation that had just executed";
        let remedy = "if the API reports failures inside a 2xx, also in `result` or `data`, list \
             them in outcome.unknown_if; otherwise correct probe.path and probe.match, and use a \
             lookup that reads committed rows";
        report
            .problems
            .push(Finding::new("probe-missed", message).remedy(remedy));
    }
    if history.has_failed_control(now) {
        let message = "in the last hour, the probe's control said \"executed\" for an operation \
             that does not exist";
        let remedy =
            "correct probe.path, or set probe.match so that the body decides instead of the status";
        report
            .problems
            .push(Finding::new("probe-control", message).remedy(remedy));
    }
    if let count @ INCONCLUSIVE_CHECKS.. = history.inconclusive_in_a_row {
        let message = format!("the last {count} checks of the probe were inconclusive");
        let remedy = "find the cause in the log, under \"check of the probe was inconclusive\", \
             and correct the probe";
        report
            .problems
            .push(Finding::new("probe-inconclusive", message).remedy(remedy));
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

    if plan.upstream.is_some() && difference.is_lacking {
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
    let confirms = |cause| {
        Finding::new(
            "confirms-only",
            format!("the probe only confirms executions, because {cause}"),
        )
    };
    let automatic = |caveat| Finding::new("automatic", format!("recovery is automatic{caveat}"));
    if history.has_failed_control(now) || history.inconclusive_in_a_row >= INCONCLUSIVE_CHECKS {
        return Finding::new(
            "operator",
            "an operator decides, because the probe fails its checks",
        );
    }
    if history.has_missed(now) {
        return confirms("a check has missed");
    }
    if plan.verify && !history.has_found {
        return Finding::new(
            "unchecked",
            "the probe is not checked yet, so no retry executes again",
        );
    }
    match (plan.settle, history.shows_absence) {
        (None, Some(false)) => {
            confirms("probe.settle is not set, and its control cannot show absence")
        }
        (None, _) => confirms("probe.settle is not set"),
        (Some(_), Some(false)) => confirms("its control cannot show absence")
            .remedy("set probe.total for a list, or probe.not_executed for a probe by status"),
        (Some(_), Some(true)) => automatic(""),
        (Some(_), None) if plan.verify => {
            automatic(" if the probe can show absence, which it has no control to test")
        }
        (Some(_), None) => {
            automatic(", but the probe is never checked, because probe.verify = false")
        }
    }
}
