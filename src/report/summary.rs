//! Words the counts of all routes: a fact about each party, the headline, the chart and its rows.

use std::{cmp::Reverse, collections::BTreeMap};

use oncegate_core::idempotency::{WallMillis, policy::Mode};

use super::{
    Instance,
    checks::{FailedCheck, running_calls},
    document::{
        AnswerClass, AnswerRow, Answers, Party, PartyState, Prediction, Repeats, RouteReport,
        Series, Summary,
    },
    findings::ByRoute,
    traffic::{Traffic, sum},
    wording::{Group, duration_text},
};
use crate::{
    answer::{
        Answer,
        IdempotencyStatus::{Replayed, Unprotected},
    },
    fault::Cause,
    plural::pluralize,
    proxy::{
        cause,
        observe::tally::{RECENT_MINUTES, Tally},
    },
    runtime::shutdown::Phase,
};

impl Instance<'_> {
    pub(super) fn summary(&self, findings: &ByRoute<'_>, routes: &[RouteReport]) -> Summary {
        // Each fact is a measurement. None says that all is well, which nobody can know.
        let requests = total(&self.traffic, |_| true).count();
        let parties = [
            (Party::Clients, "Clients", pluralize(requests, "request")),
            (Party::Oncegate, "oncegate", self.own_fact(routes)),
            (Party::Store, self.proxy.store.name, self.store_fact()),
            (Party::Api, "API", self.api_fact()),
        ];
        let parties = parties.map(|(party, name, fact)| PartyState {
            party,
            name: name.to_owned(),
            fact,
        });

        let (running, started_at) = (running_calls(self.proxy), self.proxy.metrics.started_at);
        let mut answers = summarize(&self.traffic, findings, running.len(), started_at, self.now);
        for check in &self.checks.failed {
            if let FailedCheck::SlowCalls { count, .. } = check {
                answers.headline = format!("{count} still running; {}", answers.headline);
            }
        }

        let predictions = routes.iter().filter_map(|route| {
            Some(Prediction {
                route: route.name.clone(),
                text: route.all_instances.shadow.as_ref()?.prediction()?,
            })
        });
        Summary {
            parties: parties.into(),
            answers,
            predictions: predictions.collect(),
        }
    }

    fn own_fact(&self, routes: &[RouteReport]) -> String {
        if self.proxy.shutdown.phase() > Phase::Running {
            return "draining".to_owned();
        }

        // Without any `[[route]]`, `[defaults]` counts even while it is idle.
        let is_counted = |route: &&RouteReport| route.listed || routes.len() == 1;
        let modes = routes.iter().filter(is_counted).map(|route| route.mode);
        let count = |mode| modes.clone().filter(|other| *other == mode).count();

        match (count(Mode::Enforce), count(Mode::Shadow)) {
            (enforced, 0) => format!("{} enforced", pluralize(enforced, "route")),
            (0, shadowed) => format!("{} in shadow mode", pluralize(shadowed, "route")),
            (enforced, shadowed) => {
                format!("{enforced} of {} routes enforced", enforced + shadowed)
            }
        }
    }

    fn store_fact(&self) -> String {
        // The last measurement of a store that does not answer is out of date.
        if self.checks.failed.iter().any(FailedCheck::is_store_outage) {
            return "usage unknown".to_owned();
        }

        if let Some(ratio) = self.proxy.store.measured_usage() {
            return format!("{:.0}% full", ratio * 100.0);
        }

        let stored = total(&self.traffic, Answer::is_stored_execution);
        format!("{} stored", pluralize(stored.count(), "new answer"))
    }

    fn api_fact(&self) -> String {
        let successes = total(&self.traffic, Answer::is_new_success);
        if successes.count() == 0 {
            return "0 successes".to_owned();
        }
        let age = duration_text(self.now.since(successes.last_at));
        format!("last success {age} ago")
    }
}

fn total(routes: &[Traffic<'_>], is_included: impl Fn(&Answer) -> bool) -> Tally {
    sum(routes.iter().flat_map(|route| &route.answers), is_included)
}

fn summarize(
    routes: &[Traffic<'_>],
    findings: &ByRoute<'_>,
    running: usize,
    started_at: WallMillis,
    now: WallMillis,
) -> Answers {
    let (mut successes, mut redirects) = (Tally::default(), 0);
    let (mut others, mut unprotected) = (Rows::default(), Rows::default());
    let (mut has_unprotected, mut has_unfinished) = (false, running > 0);
    for route in routes {
        for &(answer, tally) in &route.answers {
            if !is_protected(&answer, route.mode) {
                has_unprotected = true;
                if !findings
                    .of(route.route)
                    .any(|one| one.covers(route, &answer))
                {
                    unprotected.add(route, answer, tally);
                }
            } else if answer.is_early_repeat() {
                // A double click is no failure, and its original's answer is counted.
                has_unfinished = true;
            } else if answer.is_delivered_success() {
                successes += tally;
                if answer.is_form_redirect() {
                    redirects += tally.count();
                }
            } else {
                others.add(route, answer, tally);
            }
        }
    }
    let (others, unprotected) = (others.into_sorted(now), unprotected.into_sorted(now));

    let protected = successes.count() + others.iter().map(|row| row.count).sum::<u64>();
    let headline = match protected {
        0 if has_unprotected => "no request was protected".to_owned(),
        0 if has_unfinished => "no request with a key has finished".to_owned(),
        0 => "no request had a key".to_owned(),
        _ => successes_text(successes, redirects, protected, now),
    };

    let period = if Tally::covers(started_at, now) {
        format!("{} since it started", duration_text(now.since(started_at)))
    } else {
        format!("last {RECENT_MINUTES} minutes")
    };

    Answers {
        period: format!("This instance, in the {period}"),
        headline,
        repeats: repeats(routes),
        chart: chart(routes),
        others,
        unprotected,
    }
}

fn is_protected(answer: &Answer, mode: Mode) -> bool {
    match answer.status {
        Some(_) => answer.is_protected,
        None => mode == Mode::Enforce,
    }
}

fn successes_text(successes: Tally, redirects: u64, protected: u64, now: WallMillis) -> String {
    let count = successes.count();
    let answer = match (count - redirects, redirects) {
        (_, 0) => "a 2xx".to_owned(),
        (0, _) => "a redirect to the next page".to_owned(),
        (rest, _) => format!("a 2xx ({rest}) or a redirect to the next page ({redirects})"),
    };

    let requests = pluralize(protected, "protected request");
    let age = duration_text(now.since(successes.last_at));
    match count {
        0 => format!("0 of {requests} got {answer}"),
        _ => format!("{count} of {requests} got {answer}, most recently {age} ago"),
    }
}

fn repeats(routes: &[Traffic<'_>]) -> Repeats {
    let count = |is_included: fn(&Answer) -> bool| {
        total(routes, |answer| answer.repeat && is_included(answer)).count()
    };
    let replayed = count(|answer| answer.is(Replayed));
    let early = count(Answer::is_early_repeat);
    let refused = count(|answer| !answer.is(Replayed) && !answer.is_early_repeat());

    let replay_text = match count(|answer| answer.replayed_fault().is_some()) {
        0 => "got a replay".to_owned(),
        errors => format!("got a replay ({errors} of a server error)"),
    };
    let parts = [
        (replayed, replay_text.as_str()),
        (early, "came while the first was running"),
        (refused, "had no response to replay"),
    ];
    Repeats {
        count: replayed + early + refused,
        parts: parts
            .iter()
            .filter(|(count, _text)| *count > 0)
            .map(|(count, text)| format!("{count} {text}"))
            .collect(),
    }
}

fn chart(routes: &[Traffic<'_>]) -> Vec<Series> {
    let mut by_class: BTreeMap<_, Tally> = BTreeMap::new();
    for (answer, tally) in routes.iter().flat_map(|route| &route.answers) {
        *by_class.entry(answer.class()).or_default() += *tally;
    }

    by_class
        .into_iter()
        .map(|(class, Tally { by_minute, .. })| Series { class, by_minute })
        .collect()
}

/// What a row says about its requests.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Label {
    /// For example, `status 503, store-unavailable: the store is unreachable`.
    Text(String),
    /// The API's own 4xx answers, which share a row whatever their status.
    Refusals { cause: Option<String> },
}

impl Label {
    fn of(route: &Traffic<'_>, answer: &Answer) -> Self {
        let Some(status) = answer.status.map(u16::from) else {
            return Self::Text("the client left before the answer".to_owned());
        };

        let cause_text = |cause| route.cause_text(cause);
        if answer.is_refusal() {
            let is_shown =
                |cause: &Cause| *cause == cause::USED_UP_BY_LOOKUP || answer.is(Unprotected);
            let cause = answer.cause.filter(is_shown).map(cause_text);
            return Self::Refusals { cause };
        }

        let name = answer.logged_problem().unwrap_or(answer.logged_outcome());
        let mut text = match answer.cause.map(cause_text) {
            // A success is listed only because it was not protected, so only the cause matters.
            Some(cause) if answer.is_delivered_success() => cause,
            Some(cause) => format!("status {status}, {name}: {cause}"),
            None => format!("status {status}, {name}"),
        };
        if answer.client_closed {
            text += ", but the client had left";
        }
        Self::Text(text)
    }
}

/// The rows of one list.
#[derive(Default)]
struct Rows<'a>(BTreeMap<RowKey<'a>, Group>);

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RowKey<'a> {
    route: &'a str,
    label: Label,
    class: AnswerClass,
    is_own_5xx: bool,
}

impl<'a> Rows<'a> {
    fn add(&mut self, route: &Traffic<'a>, answer: Answer, tally: Tally) {
        let key = RowKey {
            route: route.route,
            label: Label::of(route, &answer),
            class: answer.class(),
            is_own_5xx: answer.is_server_error() && answer.problem.is_some(),
        };
        self.0.entry(key).or_default().add(route, &answer, tally);
    }

    /// Returns oncegate's own 5xx answers first, and otherwise the largest row first.
    fn into_sorted(self, now: WallMillis) -> Vec<AnswerRow> {
        let mut rows = Vec::from_iter(self.0);
        rows.sort_by_key(|(key, row)| Reverse((key.is_own_5xx, row.total.count())));

        rows.into_iter()
            .map(|(key, row)| AnswerRow {
                count: row.total.count(),
                route: key.route.to_owned(),
                class: key.class,
                text: match key.label {
                    Label::Text(text) => text,
                    Label::Refusals { cause } => {
                        let cause = cause.map_or_default(|cause| format!("; {cause}"));
                        format!("refused by the API ({}){cause}", row.statuses_text())
                    }
                },
                age: duration_text(now.since(row.total.last_at)),
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        answer::{
            IdempotencyStatus::{Executed, InProgress, NotExecuted, Released, Unknown},
            ProblemType,
        },
        fault::Fault,
        report::traffic::samples::{NOW, ago, answer, route},
    };

    fn summary(route: Traffic<'_>) -> Answers {
        summarize(&[route], &ByRoute::new(&[]), 0, ago(3600), NOW)
    }

    fn lines(rows: &[AnswerRow]) -> Vec<String> {
        rows.iter()
            .map(|row| format!("{}, {}, {}", row.count, row.text, row.age))
            .collect()
    }

    #[test]
    fn period_names_the_start_while_the_counts_reach_back_to_it() {
        for (uptime, period) in [
            (27, "27 s since it started"),
            (870, "14 min 30 s since it started"),
            (871, "last 15 minutes"),
        ] {
            let summary = summarize(&[], &ByRoute::new(&[]), 0, ago(uptime), NOW);

            assert_eq!(summary.period, format!("This instance, in the {period}"));
        }
    }

    #[test]
    fn headline_has_the_age_of_the_last_protected_success() {
        let summary = summary(route(&[
            (5, answer(201, Executed), ago(600)),
            (3, answer(303, Replayed), ago(420)),
            (1, answer(302, Released), ago(2)),
            (1, answer(201, Unprotected), ago(1)),
        ]));

        assert_eq!(
            summary.headline,
            "8 of 9 protected requests got a 2xx (5) or a redirect to the next page (3), most \
             recently 7 min ago"
        );
    }

    #[test]
    fn early_repeats_are_no_failures_whatever_their_status() {
        let refused = |outcome, problem| Answer {
            problem: Some(problem),
            repeat: true,
            ..answer(504, outcome)
        };

        let summary = summary(route(&[
            (1, answer(201, Executed), ago(1)),
            (2, answer(500, Replayed), ago(1)),
            (50, refused(InProgress, ProblemType::InProgress), ago(1)),
            (3, refused(Unknown, ProblemType::OutcomeUnknown), ago(1)),
        ]));

        assert!(summary.headline.starts_with("1 of 6 protected requests"));
        assert_eq!(summary.repeats.count, 55);
        assert_eq!(
            summary.repeats.parts,
            [
                "2 got a replay (2 of a server error)",
                "50 came while the first was running",
                "3 had no response to replay"
            ]
        );

        let classes: Vec<_> = summary.others.iter().map(|row| row.class).collect();
        assert_eq!(classes, [AnswerClass::Unknown, AnswerClass::ServerError]);
    }

    #[test]
    fn own_5xx_come_first_and_refusals_share_a_row() {
        let down = Answer {
            problem: Some(ProblemType::StoreUnavailable),
            cause: Some(Fault::StoreSlow.because("no reply")),
            ..answer(503, NotExecuted)
        };

        let summary = summary(route(&[
            (80, answer(201, Executed), ago(1)),
            (4, answer(402, Executed), ago(390)),
            (1, answer(402, Replayed), ago(60)),
            (2, answer(401, Released), ago(500)),
            (2, answer(408, Unknown), ago(4)),
            (3, answer(500, Executed), ago(3)),
            (1, down, ago(2)),
        ]));

        let expected = [
            "1, status 503, store-unavailable: no reply, 2 s",
            "7, refused by the API (2 with 401, 5 with 402), 1 min",
            "3, status 500, executed, 3 s",
            "2, status 408, unknown, 4 s",
        ];
        assert_eq!(lines(&summary.others), expected);
    }

    #[test]
    fn unprotected_requests_are_listed_with_their_cause() {
        let off = |status| Answer {
            cause: Some(Cause::no_fault("the route is off")),
            ..answer(status, Unprotected)
        };
        let mut route = route(&[
            (10, off(200), ago(10)),
            (2, off(302), ago(2)),
            (3, off(402), ago(3)),
            (4, off(404), ago(4)),
            (1, Answer::default(), ago(1)),
        ]);
        route.mode = Mode::Off;

        let expected = [
            "12, the route is off, 2 s",
            "7, refused by the API (3 with 402, 4 with 404); the route is off, 3 s",
            "1, the client left before the answer, 1 s",
        ];
        assert_eq!(lines(&summary(route).unprotected), expected);
    }
}
