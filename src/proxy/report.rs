//! Builds the report from the routes' settings, the observations and the verifications of probes.

mod probe;
mod summary;

use std::{sync::Arc, time::Duration};

use oncegate_core::{
    idempotency::{
        WallMillis,
        policy::{Mode, OnUnknown, risk::Risk},
        shadow::ShadowStats,
    },
    routes::Route,
};
use tokio::time::Instant;

use super::{ConfigSnapshot, Proxy};
use crate::{
    report::{ALL_OFF, ALL_OFF_REMEDY, Finding, Report, Requests, RouteReport, requests},
    runtime::{boot_time::BootTime, descriptors},
    telemetry::timestamp,
    upstream::Upstream,
};

/// Running calls to the upstream are reported once the oldest has run this long.
const SLOW_CALL: Duration = Duration::from_secs(5);

impl Proxy {
    /// Returns the report, without the problems of the store, which the admin API adds.
    pub(crate) fn report(&self) -> Report {
        let config = self.config.load();
        let now = timestamp::now();

        let routes = config.routes.routes.iter().chain([&config.routes.defaults]);
        let routes: Vec<_> = routes
            .map(|route| self.route_report(&config, route, now))
            .collect();

        let mut running = self.in_flight.running_since();
        running.extend(self.observations.calls.running_since());

        let mut report = Report {
            since: timestamp::rfc3339(self.metrics.started_at),
            now: timestamp::rfc3339(now),
            store_id: self.store.id(),
            notes: self.general_notes(&config, &running),
            summary: summary::summarize(&routes, running.len(), self.metrics.started_at, now),
            routes,
            ..Report::default()
        };
        self.observations.add_to(&mut report);
        report
    }

    fn general_notes(&self, config: &ConfigSnapshot, running: &[Instant]) -> Vec<Finding> {
        let waiters = self.in_flight.waiters();
        let mut notes = upstream_notes(&config.upstream, waiters);

        // The note about an outage already counts the waiters.
        let availability = config.upstream.availability();
        let is_outage = availability.is_some_and(|availability| availability.is_outage());
        notes.extend(running_note(running, if is_outage { 0 } else { waiters }));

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

        notes
    }

    fn route_report(
        &self,
        config: &ConfigSnapshot,
        route: &Arc<Route>,
        now: WallMillis,
    ) -> RouteReport {
        let mode = config.routes.effective_mode(route);
        let answers = config.recent_answers(route);

        let mut report = RouteReport {
            name: route.name.to_string(),
            mode: mode.as_str().to_owned(),
            recent: answers.groups(now),
            problems: Vec::from_iter(answers.failing(now)),
            ..RouteReport::default()
        };

        if mode != Mode::Off {
            for risk in Risk::of(&route.policy) {
                let note = Finding::new(risk.kind(), risk.to_string()).remedy(risk.remedy());
                report.notes.push(note);
            }
        }

        config
            .observations(route)
            .add_to(&mut report, route, config.route_metrics(route));

        if mode != Mode::Off && route.is_enforcing() {
            self.add_lost_response(&mut report, route);
        } else {
            let message = "every retry is forwarded, and may execute again";
            report.lost_response = Finding::new("unprotected", message);
        }

        let has_findings = !report.problems.is_empty() || !report.notes.is_empty();
        let is_idle_defaults = route.template().is_none() && is_idle(&report);
        report.listed = has_findings || (mode != Mode::Off && !is_idle_defaults);
        report
    }

    fn add_lost_response(&self, report: &mut RouteReport, route: &Arc<Route>) {
        report.lost_response = match &route.policy.unknown {
            OnUnknown::Hold => {
                let status = route.policy.conflict_status.as_u16();
                let message = format!("an operator decides, and retries get {status} until then");
                Finding::new("operator", message)
            }
            OnUnknown::Retry => {
                let message = "a retry executes again, because unknown = 'retry'";
                Finding::new("executes-again", message)
            }
            OnUnknown::Probe(plan) => {
                let history = self.verifications.history(route);
                let now = BootTime::now();
                probe::add_failed_tests(report, &history, now);
                probe::add_wrong_releases(report, &self.release_verifications.wrong_causes(route));

                probe::lost_response(plan, &history, now)
            }
        };
    }
}

/// Returns whether a route has counted no request since the start.
fn is_idle(route: &RouteReport) -> bool {
    let (requests, shadow) = (route.requests.as_ref(), route.shadow.as_ref());

    requests.is_none_or(|counts| *counts == Requests::default())
        && shadow.is_none_or(|counts| *counts == ShadowStats::default())
}

/// `running` has the start of each running call.
fn running_note(running: &[Instant], waiters: usize) -> Option<Finding> {
    let oldest = running.iter().min()?.elapsed();
    if oldest < SLOW_CALL {
        return None;
    }

    let age = summary::duration_text(oldest);
    let mut message = match running.len() {
        1 => format!("1 request has been running at the API for {age}"),
        count => format!("{count} requests are running at the API, the oldest for {age}"),
    };
    if waiters > 0 {
        message += &format!("; {waiters} more waiting");
    }
    Some(Finding::new("still-running", message))
}

fn upstream_notes(upstream: &Upstream, waiters: usize) -> Vec<Finding> {
    let Some(availability) = upstream.availability() else {
        let message = "the API was unreachable at the latest attempt to connect";
        let note = Finding::new("upstream-unreachable", message)
            .remedy("check the API and `upstream.url`, or run `oncegate doctor`");
        return Vec::from_iter(upstream.is_unreachable().then_some(note));
    };

    // No check can run then, so the results may be old, and the report has that as a problem.
    if descriptors::are_exhausted() {
        return Vec::new();
    }

    let results = availability.results();
    let mut failed = results
        .iter()
        .filter(|result| result.needs_attention(&results));
    if !availability.is_outage() {
        return failed
            .map(|result| {
                Finding::new("health-check", result.to_string()).remedy(result.answer.remedy())
            })
            .collect();
    }

    let message = match waiters {
        0 => "the API is down".to_owned(),
        1 => "the API is down, and 1 request is waiting".to_owned(),
        count => format!("the API is down, and {count} requests are waiting"),
    };

    // Every address is down, so one check shows the cause, and `oncegate doctor` has the others.
    let cause = failed.next().map(|result| format!("{result}; "));
    let remedy = format!("{}run `oncegate doctor`", cause.unwrap_or_default());
    vec![Finding::new("upstream-unreachable", message).remedy(&remedy)]
}
