//! Groups and words the recent answers of all routes.

use std::{cmp::Reverse, collections::BTreeMap};

use oncegate_core::idempotency::{WallMillis, policy::Mode};

use super::{
    traffic::{Traffic, total},
    wording::duration_text,
};
use crate::{
    fault::Cause,
    plural::pluralize,
    proxy::{
        IdempotencyStatus::{NotExecuted, Replayed, Unprotected},
        recent::{Answer, Tally},
        reply::problem::cause,
    },
    report::{AnswerClass, AnswerRow, Answers, RECENT_MINUTES, Repeats, Series},
};

/// The calls to the upstream that have not ended.
#[derive(Clone, Copy, Default)]
pub(super) struct Running {
    pub(super) count: u64,
    pub(super) is_slow: bool,
}

pub(super) fn summarize(
    routes: &[Traffic<'_>],
    running: Running,
    started_at: WallMillis,
    now: WallMillis,
) -> Answers {
    let (mut successes, mut redirects) = (Tally::default(), 0);
    let (mut others, mut unprotected) = (Rows::default(), Rows::default());
    let mut has_unfinished = running.count > 0;
    for route in routes {
        for &(answer, tally) in &route.answers {
            if !is_protected(&answer, route.mode) {
                unprotected.add(route.route, answer, tally);
            } else if answer.is_early_repeat() {
                // A double click is no failure, and its original's answer is counted.
                has_unfinished = true;
            } else if answer.is_delivered_success() {
                successes += tally;
                if answer.is_form_redirect() {
                    redirects += tally.count();
                }
            } else {
                others.add(route.route, answer, tally);
            }
        }
    }
    let (others, unprotected) = (others.into_sorted(now), unprotected.into_sorted(now));

    let protected = successes.count() + others.iter().map(|row| row.count).sum::<u64>();
    let mut headline = match protected {
        0 if !unprotected.is_empty() => "no request was protected".to_owned(),
        0 if has_unfinished => "no request with a key has finished".to_owned(),
        0 => "no request had a key".to_owned(),
        _ => successes_text(successes, redirects, protected, now),
    };
    if running.is_slow {
        headline = format!("{} still running; {headline}", running.count);
    }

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
        Some(_) => answer.outcome.is_some_and(|outcome| outcome != Unprotected),
        None => mode == Mode::Enforce,
    }
}

fn successes_text(successes: Tally, redirects: u64, protected: u64, now: WallMillis) -> String {
    let count = successes.count();
    let answer = match (count - redirects, redirects) {
        (_, 0) => "a 2xx".to_owned(),
        (0, _) => "a form redirect".to_owned(),
        (rest, _) => format!("a 2xx ({rest}) or a form redirect ({redirects})"),
    };

    let mut text = format!(
        "{count} of {} got {answer}",
        pluralize(protected, "protected request")
    );
    if count > 0 {
        text += &format!(
            ", the last {} ago",
            duration_text(now.since(successes.last_at))
        );
    }
    text
}

fn repeats(routes: &[Traffic<'_>]) -> Repeats {
    let count = |is_included: fn(&Answer) -> bool| {
        total(routes, |answer| answer.repeat && is_included(answer)).count()
    };
    let replayed = count(|answer| answer.is(Replayed) && !answer.is_server_error());
    let early = count(Answer::is_early_repeat);
    let refused = count(|answer| !answer.is(Replayed) && !answer.is_early_repeat());

    let parts = [
        (replayed, "got a replay"),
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
    /// For example, `503 store-unavailable: the store is unreachable`.
    Text(String),
    /// The API's own 4xx answers, which share a row whatever their status.
    Refusals(Option<Cause>),
}

impl Label {
    fn of(answer: &Answer) -> Self {
        let Some(status) = answer.status.map(u16::from) else {
            return Self::Text("the client left before the answer".to_owned());
        };

        if answer.is_refusal() {
            let is_shown =
                |cause: &Cause| *cause == cause::USED_UP_BY_LOOKUP || answer.is(Unprotected);
            return Self::Refusals(answer.cause.filter(is_shown));
        }

        let name = answer
            .logged_problem()
            .or(answer.logged_outcome())
            .unwrap_or_default();
        let mut text = match answer.logged_cause() {
            // A success is listed only because it was not protected, so only the cause matters.
            Some(cause) if answer.is_delivered_success() => cause.to_owned(),
            Some(cause) => format!("{status} {name}: {cause}"),
            None => format!("{status} {name}"),
        };
        if answer.client_closed {
            text += ", but the client had left";
        }
        Self::Text(text)
    }
}

/// Returns, for example, `refused by the API (2 with 401 at the login check, 4 with 402)`.
fn refusals_text(answers: &[(Answer, Tally)], cause: Option<Cause>) -> String {
    let mut counts: BTreeMap<_, u64> = BTreeMap::new();
    for (answer, tally) in answers {
        let place = if answer.is(NotExecuted) {
            " at the login check"
        } else {
            ""
        };
        *counts
            .entry((answer.status.map_or(0, u16::from), place))
            .or_default() += tally.count();
    }

    let parts: Vec<_> = counts
        .iter()
        .map(|((status, place), count)| format!("{count} with {status}{place}"))
        .collect();
    let mut text = format!("refused by the API ({})", parts.join(", "));
    if let Some(cause) = cause {
        text += &format!("; {}", cause.phrase);
    }
    text
}

/// The rows of one list.
#[derive(Default)]
struct Rows<'a>(BTreeMap<RowKey<'a>, Row>);

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RowKey<'a> {
    route: &'a str,
    label: Label,
    class: AnswerClass,
    is_own_5xx: bool,
}

#[derive(Default)]
struct Row {
    answers: Vec<(Answer, Tally)>,
    total: Tally,
}

impl<'a> Rows<'a> {
    fn add(&mut self, route: &'a str, answer: Answer, tally: Tally) {
        let key = RowKey {
            route,
            label: Label::of(&answer),
            class: answer.class(),
            is_own_5xx: answer.is_own_server_error(),
        };

        let row = self.0.entry(key).or_default();
        row.answers.push((answer, tally));
        row.total += tally;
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
                    Label::Refusals(cause) => refusals_text(&row.answers, cause),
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
        fault::Fault,
        proxy::{
            IdempotencyStatus::{Executed, InProgress, Released, Unknown},
            reply::problem::ProblemType,
            report::traffic::samples::{NOW, ago, answer, route},
        },
    };

    fn summary(route: Traffic<'_>) -> Answers {
        summarize(&[route], Running::default(), ago(3600), NOW)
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
            (870, "14 min since it started"),
            (871, "last 15 minutes"),
        ] {
            let summary = summarize(&[], Running::default(), ago(uptime), NOW);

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
            "8 of 9 protected requests got a 2xx (5) or a form redirect (3), the last 7 min ago"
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
        assert_eq!(summary.repeats.count, 53);
        assert_eq!(
            summary.repeats.parts,
            [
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
            (2, answer(401, NotExecuted), ago(500)),
            (2, answer(408, Unknown), ago(4)),
            (3, answer(500, Executed), ago(3)),
            (1, down, ago(2)),
        ]));

        let expected = [
            "1, 503 store-unavailable: no reply, 2 s",
            "7, refused by the API (2 with 401 at the login check, 5 with 402), 1 min",
            "3, 500 executed, 3 s",
            "2, 408 unknown, 4 s",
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
