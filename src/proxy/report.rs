//! Builds the report from the routes' settings, the observations and the verifications of probes.

mod probe;
mod summary;

use std::sync::Arc;

use oncegate_core::{
    idempotency::{
        WallMillis,
        policy::{Mode, OnUnknown, risk::Risk},
    },
    routes::Route,
};

use super::{ConfigSnapshot, Proxy};
use crate::{
    report::{ALL_OFF, ALL_OFF_REMEDY, Finding, Report, RouteReport, requests},
    runtime::{boot_time::BootTime, descriptors},
    telemetry::timestamp,
    upstream::Upstream,
};

impl Proxy {
    /// Returns the report, without the problems of the store, which the admin API adds.
    pub(crate) fn report(&self) -> Report {
        let config = self.config.load();
        let now = timestamp::now();

        let routes = config.routes.routes.iter().chain([&config.routes.defaults]);
        let routes: Vec<_> = routes
            .map(|route| self.route_report(&config, route, now))
            .collect();

        let mut report = Report {
            since: timestamp::rfc3339(self.metrics.started_at),
            now: timestamp::rfc3339(now),
            store_id: self.store.id(),
            notes: self.general_notes(&config),
            summary: summary::summarize(&routes, self.metrics.started_at, now),
            routes,
            ..Report::default()
        };
        self.observations.add_to(&mut report);
        report
    }

    fn general_notes(&self, config: &ConfigSnapshot) -> Vec<Finding> {
        let mut notes = upstream_notes(&config.upstream);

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
        report.listed = mode != Mode::Off || has_findings;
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

fn upstream_notes(upstream: &Upstream) -> Vec<Finding> {
    let unreachable = |message| {
        Finding::new("upstream-unreachable", message)
            .remedy("check the API and `upstream.url`, or run `oncegate doctor`")
    };
    let mut notes = Vec::new();

    let Some(availability) = upstream.availability() else {
        if upstream.is_unreachable() {
            notes.push(unreachable(
                "the API was unreachable at the latest attempt to connect",
            ));
        }
        return notes;
    };

    // No check can run then, so the results may be old, and the report has that as a problem.
    if descriptors::are_exhausted() {
        return notes;
    }

    if availability.is_outage() {
        notes.push(unreachable(
            "the API is down, so protected requests wait or get 502",
        ));
    }

    let results = availability.results();
    for result in &results {
        if result.needs_attention(&results) {
            let note = Finding::new("health-check", result.to_string());
            notes.push(note.remedy(result.answer.remedy()));
        }
    }

    notes
}
