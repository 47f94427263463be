//! Builds the report from the routes' settings, the observations and the verifications of probes.

mod answers;
mod evidence;
mod lines;
mod parties;
mod probe;
mod traffic;
mod wording;

use std::{sync::Arc, time::Duration};

use oncegate_core::{
    idempotency::{
        WallMillis,
        policy::{Mode, OnUnknown, risk::Risk},
    },
    routes::Route,
};

use self::{answers::Running, parties::Parties, traffic::Traffic};
use super::{ConfigSnapshot, Proxy};
use crate::{
    fault::Fault,
    report::{
        ALL_OFF, ALL_OFF_REMEDY, Card, Checks, Condition, Kind, Notice, RECENT_MINUTES, Recovery,
        Report, RouteReport, Severity, Summary, requests,
    },
    runtime::{boot_time::BootTime, descriptors},
    telemetry::timestamp,
    upstream::Upstream,
};

/// Running calls to the upstream are reported once the oldest has run this long.
const SLOW_CALL: Duration = Duration::from_secs(5);

impl Proxy {
    /// Builds the report. `checks` has what the admin API knows about the store and the process.
    pub(crate) fn report(&self, mut checks: Checks) -> Report {
        let config = self.config.load();
        let (started_at, now) = (self.metrics.started_at, timestamp::now());

        self.check_upstream(&config.upstream, &mut checks);
        let running = self.check_running(&config.upstream, &mut checks);
        checks.notes.extend(self.general_notes(&config));
        self.observations.add_to(&mut checks, now);

        let (mut routes, mut traffic) = (Vec::new(), Vec::new());
        for route in config.routes.routes.iter().chain([&config.routes.defaults]) {
            let report = self.route_report(&config, route, now);
            traffic.push(Traffic {
                route: &route.name.0,
                mode: report.mode,
                is_unused: is_unused(route, &report),
                answers: config.recent_answers(route).read(now),
                evaluations: config.observations(route).evaluations(now),
            });
            routes.push(report);
        }

        let parties = Parties {
            traffic: &traffic,
            routes: &routes,
            checks: &checks,
            routes_loaded_at: config.loaded_at,
            now,
        };
        let troubles = parties.troubles();
        let summary = Summary {
            parties: parties.states(&troubles),
            troubles,
            present: lines::present(&checks, &routes),
            answers: answers::summarize(&traffic, running, started_at, now),
            predictions: config
                .routes
                .all()
                .filter_map(|route| config.observations(route).prediction(route))
                .collect(),
            notes: lines::notes(&checks.notes),
        };

        Report {
            since: timestamp::rfc3339(started_at),
            now: timestamp::rfc3339(now),
            summary,
            store_id: self.store.id(),
            unknown_records: checks.unknown_records,
            problems: checks.problems,
            notes: checks.notes,
            routes,
            unmatched: self.observations.busiest_unmatched(),
        }
    }

    fn check_upstream(&self, upstream: &Upstream, checks: &mut Checks) {
        let Some(availability) = upstream.availability() else {
            if upstream.is_unreachable() {
                add_outage(
                    checks,
                    "the latest attempt to connect to the API failed".to_owned(),
                );
            }
            return;
        };

        // No check can run then, so the results may be old, and the report has that as a problem.
        if descriptors::are_exhausted() {
            return;
        }

        let results = availability.results();
        let mut failed = results
            .iter()
            .filter(|result| result.needs_attention(&results));
        if !availability.is_outage() {
            checks.notes.extend(failed.map(|result| {
                Notice::new(Kind::HealthCheck, result.to_string()).remedy(result.answer.remedy())
            }));
            let past = availability.time_since_outage().and_then(past_outage);
            checks.conditions.extend(past);
            return;
        }

        // Every address is down, so one check shows the cause. `oncegate doctor` has the others.
        let mut message = failed
            .next()
            .map_or("the API is down".to_owned(), ToString::to_string);
        if let waiters @ 1.. = self.in_flight.waiters() {
            message += &format!("; {} waiting", requests(waiters as u64));
        }
        add_outage(checks, message);
    }

    fn check_running(&self, upstream: &Upstream, checks: &mut Checks) -> Running {
        let mut starts = self.in_flight.running_since();
        starts.extend(self.observations.calls.running_since());

        let oldest = starts
            .iter()
            .min()
            .map_or(Duration::ZERO, |start| start.elapsed());
        let running = Running {
            count: starts.len() as u64,
            is_slow: oldest >= SLOW_CALL,
        };
        if !running.is_slow {
            return running;
        }

        let age = wording::duration_text(oldest);
        let mut message = match running.count {
            1 => format!("1 request has been running at the API for {age}"),
            count => format!("{count} requests are running at the API, the oldest for {age}"),
        };
        // An outage already counts the waiters.
        let waiters = self.in_flight.waiters();
        if waiters > 0 && !upstream.is_down() {
            message += &format!("; {waiters} more waiting");
        }

        checks.notes.push(Notice::new(Kind::StillRunning, &message));
        checks.conditions.push(Condition {
            fault: Fault::ApiSlow,
            severity: Severity::Warning,
            detail: Some(message),
        });
        running
    }

    fn general_notes(&self, config: &ConfigSnapshot) -> Vec<Notice> {
        let mut notes = Vec::new();
        if config.routes.is_all_off() {
            notes.push(Notice::new(Kind::AllOff, ALL_OFF).remedy(ALL_OFF_REMEDY));
        }

        let unparsable = self.metrics.unparsable_requests.get();
        if unparsable > 0 {
            let message = format!(
                "{} could not be parsed, and did not reach the API",
                requests(unparsable)
            );
            let remedy =
                "the log has the causes and clients (docs/reference/http.md#unparsable-requests)";
            notes.push(Notice::new(Kind::UnparsableRequests, message).remedy(remedy));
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

        let forwarded = "every retry is forwarded, and may execute again";
        let mut report = RouteReport {
            name: route.name.to_string(),
            mode,
            listed: false,
            card: Card::default(),
            recent: answers.groups(now),
            requests: None,
            shadow: None,
            key_like_headers: Vec::new(),
            lost_response: Notice::new(Recovery::Unprotected, forwarded),
            problems: Vec::from_iter(answers.failing(now)),
            notes: Vec::new(),
        };

        if mode != Mode::Off {
            report
                .notes
                .extend(Risk::of(&route.policy).into_iter().map(Notice::from));
        }
        config
            .observations(route)
            .add_to(&mut report, route, config.route_metrics(route));
        if mode == Mode::Enforce {
            self.add_lost_response(&mut report, route);
        }

        report.card.facts = facts(route, &report);
        report.card.notes = lines::notes(&report.notes);

        let has_notices = !report.problems.is_empty() || !report.notes.is_empty();
        let is_idle_defaults = route.template().is_none() && is_idle(&report);
        report.listed = has_notices || (mode != Mode::Off && !is_idle_defaults);
        report
    }

    fn add_lost_response(&self, report: &mut RouteReport, route: &Arc<Route>) {
        report.lost_response = match &route.policy.unknown {
            OnUnknown::Hold => {
                let status = route.policy.conflict_status.as_u16();
                let message = format!("an operator decides, and retries get {status} until then");
                Notice::new(Recovery::Operator, message)
            }
            OnUnknown::Retry => {
                let message = "a retry executes again, because unknown = 'retry'";
                Notice::new(Recovery::ExecutesAgain, message)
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

fn add_outage(checks: &mut Checks, message: String) {
    let fault = Fault::ApiUnreachable;
    let note = Notice::new(Kind::UpstreamUnreachable, &message).remedy(wording::remedy(fault));

    checks.notes.push(note);
    checks.conditions.push(Condition {
        fault,
        severity: Severity::Problem,
        detail: Some(message),
    });
}

/// Requests wait for a short outage to end, so there may be no failed answer that shows it.
fn past_outage(age: Duration) -> Option<Condition> {
    let is_recent = age < Duration::from_mins(RECENT_MINUTES as u64);
    let age = wording::duration_text(age);

    is_recent.then(|| Condition {
        fault: Fault::ApiUnreachable,
        severity: Severity::Note,
        detail: Some(format!("its health check failed until {age} ago")),
    })
}

/// Returns whether a route has counted no request since the start.
fn is_idle(report: &RouteReport) -> bool {
    report.card.counts.is_empty() && report.card.predictions.is_empty()
}

/// See [`Traffic::is_unused`].
fn is_unused(route: &Route, report: &RouteReport) -> bool {
    let is_protecting = route.template().is_some() && report.mode != Mode::Off;
    is_protecting && is_idle(report) && report.recent.is_empty()
}

fn facts(route: &Route, report: &RouteReport) -> Vec<String> {
    let mut facts = Vec::new();
    if is_unused(route, report) {
        facts.push("this route has had no request".to_owned());
    }
    for header in &report.key_like_headers {
        facts.push(format!("requests without a key had the header `{header}`"));
    }

    let Notice {
        kind,
        message,
        remedy,
    } = &report.lost_response;
    match kind {
        // These are the defaults of their modes.
        Recovery::Operator | Recovery::Unprotected => {}
        Recovery::ExecutesAgain
        | Recovery::Unchecked
        | Recovery::ConfirmsOnly
        | Recovery::Automatic => {
            facts.push(format!("if the API does not answer: {message}"));
            facts.extend(remedy.clone());
        }
    }
    facts
}
