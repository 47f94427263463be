//! Counts what the requests with a key were answered in the last 15 minutes, for the report.
//!
//! The counts need only a request's finished access line, so they show a failure whatever its
//! cause. No request acts on them.

mod answer;
mod tally;

use std::{cmp::Reverse, collections::BTreeMap};

use http::HeaderMap;
use oncegate_core::idempotency::{Admission, PassthroughReason, Rejection, WallMillis};
use parking_lot::Mutex;

pub(super) use self::{
    answer::Answer,
    tally::{Counter, Tally},
};
use super::Settings;
use crate::{
    fault::Cause,
    report::{AnswerGroup, Kind, Notice, RECENT_MINUTES, requests},
    telemetry::{metrics::RequestOutcome, timestamp},
};

/// The minutes that decide whether a route's requests are failing. The alert
/// `OncegateRequestsFailing` must wait longer than this, or one burst would fire it.
const FAILING_MINUTES: usize = 5;

/// Fewer failures are no problem, so that a single timeout on a quiet route is none.
const MIN_FAILURES: u64 = 5;

/// With more successes than this for each failure, the failures are less than a fifth.
const MAX_SUCCESSES_PER_FAILURE: u64 = 4;

/// Returns whether a request has a key, may have one in a body that has not been parsed, would have
/// one if it had a caller, or is refused. Only those are counted.
pub(super) fn is_counted(admission: &Admission, settings: &Settings, headers: &HeaderMap) -> bool {
    match admission {
        Admission::Protect(_)
        | Admission::Reject(_)
        | Admission::NeedsBody
        | Admission::Passthrough(PassthroughReason::NoCaller)
        | Admission::Shadow(Ok(_) | Err(Rejection::KeyInvalid(_))) => true,
        Admission::Passthrough(_) | Admission::Shadow(Err(_)) => settings.has_key_header(headers),
    }
}

/// Returns whether a request repeated an earlier one, and was kept from the API for that reason.
pub(super) fn is_repeat(outcome: RequestOutcome) -> bool {
    matches!(
        outcome,
        RequestOutcome::Replayed
            | RequestOutcome::Waited
            | RequestOutcome::Conflict
            | RequestOutcome::UnknownBlocked
            | RequestOutcome::NotStored
    )
}

/// The recent answers of one route.
#[derive(Debug, Default)]
pub(super) struct RecentAnswers(Mutex<Table>);

#[derive(Debug, Default)]
struct Table {
    groups: BTreeMap<Answer, Counter>,
    successes: Counter,
    failures: Counter,
    total_failures: u64,
}

impl RecentAnswers {
    /// Counts a request that has ended.
    pub(super) fn add(&self, answer: Answer, now: WallMillis) {
        let mut table = self.0.lock();
        table.groups.entry(answer).or_default().add(now);

        if answer.is_success() {
            table.successes.add(now);
        } else if answer.is_failure() {
            table.failures.add(now);
            table.total_failures += 1;
        }
    }

    /// Counts a request that has no caller. Anyone can send one, so it can neither raise nor hide
    /// `requests-failing`.
    pub(super) fn add_without_caller(&self, answer: Answer, now: WallMillis) {
        self.0.lock().groups.entry(answer).or_default().add(now);
    }

    /// Returns how many answers have ever counted towards `requests-failing`.
    pub(super) fn total_failures(&self) -> u64 {
        self.0.lock().total_failures
    }

    pub(super) fn read(&self, now: WallMillis) -> Vec<(Answer, Tally)> {
        Counter::read_all(&self.0.lock().groups, now)
    }

    /// Returns the report's `recent`, with the largest group first.
    pub(super) fn groups(&self, now: WallMillis) -> Vec<AnswerGroup> {
        // Answers that differ only in their fault have equal access lines, so they are one group.
        let mut merged: BTreeMap<_, Tally> = BTreeMap::new();
        for (answer, tally) in self.read(now) {
            let cause = answer.logged_cause().map(Cause::no_fault);
            *merged.entry(Answer { cause, ..answer }).or_default() += tally;
        }

        let mut groups = Vec::from_iter(merged.iter().map(|(answer, tally)| AnswerGroup {
            status: answer.status.map(u16::from),
            outcome: answer.logged_outcome().map(str::to_owned),
            problem: answer.logged_problem().map(str::to_owned),
            cause: answer.logged_cause().map(str::to_owned),
            client_closed: answer.client_closed,
            repeat: answer.repeat,
            count: tally.count(),
            last_at: timestamp::rfc3339(tally.last_at),
            by_minute: tally.by_minute,
        }));
        groups.sort_by_key(|group| Reverse(group.count));
        groups
    }

    /// Returns the problem `requests-failing`, if the route has it. Other answers than failures and
    /// successes are ignored, so that a flood of refused requests can neither raise nor hide it.
    pub(super) fn failing(&self, now: WallMillis) -> Option<Notice> {
        let table = self.0.lock();
        let total = |counter: &Counter| {
            counter.read(now).by_minute[RECENT_MINUTES - FAILING_MINUTES..]
                .iter()
                .sum()
        };
        let (failures, successes): (u64, u64) = (total(&table.failures), total(&table.successes));

        if failures < MIN_FAILURES || successes > failures * MAX_SUCCESSES_PER_FAILURE {
            return None;
        }

        let message = format!(
            "in the last {FAILING_MINUTES} minutes, {} got a 5xx instead of the API's answer, and \
             {successes} got a 2xx or a form redirect",
            requests(failures)
        );
        let remedy = "the summary names the party and the cause \
                      (docs/troubleshooting.md#requests-are-failing)";
        Some(Notice::new(Kind::RequestsFailing, message).remedy(remedy))
    }
}

#[cfg(test)]
mod tests {
    use http::StatusCode;

    use super::*;
    use crate::proxy::reply::{IdempotencyStatus, problem::ProblemType};

    const PAID: Answer = Answer {
        status: Some(StatusCode::CREATED),
        outcome: Some(IdempotencyStatus::Executed),
        problem: None,
        cause: None,
        client_closed: false,
        repeat: false,
    };

    const UNAVAILABLE: Answer = Answer {
        status: Some(StatusCode::SERVICE_UNAVAILABLE),
        outcome: Some(IdempotencyStatus::NotExecuted),
        problem: Some(ProblemType::StoreUnavailable),
        ..PAID
    };

    fn at(minute: u64, second: u64) -> WallMillis {
        WallMillis((minute * 60 + second) * 1000)
    }

    fn with_answers(successes: u64, failures: u64, now: WallMillis) -> RecentAnswers {
        let recent = RecentAnswers::default();
        for _ in 0..successes {
            recent.add(PAID, now);
        }
        for _ in 0..failures {
            recent.add(UNAVAILABLE, now);
        }
        recent
    }

    #[test]
    fn groups_cover_15_minutes_in_steps_of_a_minute() {
        let recent = with_answers(2, 1, at(100, 59));
        recent.add(PAID, at(102, 0));
        let counts =
            |now| -> Vec<_> { recent.groups(now).iter().map(|group| group.count).collect() };

        let paid = &recent.groups(at(103, 0))[0];
        assert_eq!(paid.by_minute[10..], [0, 2, 0, 1, 0]);
        assert_eq!(paid.last_at, "1970-01-01T01:42:00.000Z");

        assert_eq!(counts(at(114, 59)), [3, 1]);
        assert_eq!(counts(at(115, 0)), [1]);
        assert!(counts(at(117, 0)).is_empty());

        // This minute has the slot of the first answers.
        recent.add(PAID, at(130, 0));
        assert_eq!(counts(at(130, 0)), [1]);
    }

    #[test]
    fn problem_needs_five_failures_that_are_a_fifth() {
        let now = at(100, 0);
        for (successes, failures, expected) in [
            (0, 4, false),
            (0, 5, true),
            (20, 5, true),
            (21, 5, false),
            (400, 100, true),
        ] {
            let problem = with_answers(successes, failures, now).failing(now);

            assert_eq!(problem.is_some(), expected, "{successes} {failures}");
        }
    }

    #[test]
    fn problem_ends_without_traffic_and_when_the_clock_is_set_back() {
        let recent = with_answers(0, 5, at(100, 0));

        assert!(recent.failing(at(104, 59)).is_some());
        assert_eq!(recent.failing(at(105, 0)), None);
        assert_eq!(recent.failing(at(0, 0)), None);
    }
}
