//! Counts what the requests with a key were answered in the last 15 minutes, for the report.
//!
//! The counts need only a request's finished access line, so they show a failure whatever its
//! cause. No request acts on them.

use std::{array, cmp::Reverse, collections::BTreeMap};

use http::{HeaderMap, StatusCode};
use oncegate_core::idempotency::{Admission, Overload, PassthroughReason, Rejection, WallMillis};
use parking_lot::Mutex;

use super::{Settings, reply::problem::cause};
use crate::{
    report::{AnswerGroup, Finding, RECENT_MINUTES, requests},
    telemetry::{metrics::RequestOutcome, timestamp},
};

/// The minutes that decide whether a route's requests are failing. The alert
/// `OncegateRequestsFailing` must wait longer than this, or one burst would fire it.
const FAILING_MINUTES: usize = 5;
const _: () = assert!(FAILING_MINUTES <= RECENT_MINUTES);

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

/// Returns whether an answer is a redirect with which an application confirms a form. One that has
/// released its key or left the outcome unknown is not. A 307 or 308 usually precedes the
/// operation, so it counts only on a route that stores it.
pub(super) fn is_form_redirect(status: Option<u16>, outcome: Option<&str>) -> bool {
    matches!(
        (status, outcome),
        (Some(302 | 303 | 307 | 308), Some("executed" | "replayed"))
            | (Some(302 | 303), Some("unprotected"))
    )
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

/// Returns whether the recent answers reach back to `time`.
pub(super) fn covers(time: WallMillis, now: WallMillis) -> bool {
    minute_of(now) < minute_of(time) + RECENT_MINUTES as u64
}

/// The fields of an access line that say what the client got.
///
/// The strings are constants and a status has three digits, so the number of different answers is
/// bounded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Answer {
    /// `None` if the client left before the response.
    pub(super) status: Option<StatusCode>,
    pub(super) outcome: Option<&'static str>,
    pub(super) problem: Option<&'static str>,
    pub(super) cause: Option<&'static str>,
    pub(super) client_closed: bool,
    pub(super) repeat: bool,
}

impl Answer {
    fn is_success(&self) -> bool {
        self.status.is_some_and(|status| status.is_success())
            || is_form_redirect(self.status.map(u16::from), self.outcome)
    }

    /// Returns whether this is a 5xx of oncegate's own that an operator has to look into.
    fn is_failure(&self, outcome: RequestOutcome) -> bool {
        let is_server_error = self.status.is_some_and(|status| status.is_server_error());
        if !is_server_error || self.problem.is_none() {
            return false;
        }

        match outcome {
            // These are conflicts, which have a 5xx only because of `conflict_status`.
            RequestOutcome::Conflict
            | RequestOutcome::UnknownBlocked
            | RequestOutcome::NotStored
            | RequestOutcome::CallerChanged => false,
            RequestOutcome::Draining => false,
            // Any client can get a 501, exceed its own limit, or stall its upload.
            RequestOutcome::Invalid => self.status != Some(StatusCode::NOT_IMPLEMENTED),
            RequestOutcome::RejectedOverload => {
                self.cause != Some(cause::overloaded(Overload::NewKeys))
            }
            RequestOutcome::Passthrough => self.cause != Some(cause::UPLOAD_STALLED),
            RequestOutcome::Executed
            | RequestOutcome::Replayed
            | RequestOutcome::Waited
            | RequestOutcome::Mismatch
            | RequestOutcome::Cancelled
            | RequestOutcome::KeyMissing
            | RequestOutcome::Bypassed
            | RequestOutcome::Denied
            | RequestOutcome::RejectedStore
            | RequestOutcome::RejectedIdentity
            | RequestOutcome::RejectedLimit
            | RequestOutcome::Unreachable
            | RequestOutcome::Abandoned => true,
        }
    }
}

/// The recent answers of one route.
#[derive(Debug, Default)]
pub(super) struct RecentAnswers(Mutex<Table>);

#[derive(Debug, Default)]
struct Table {
    groups: BTreeMap<Answer, Group>,
    successes: MinuteCounts,
    failures: MinuteCounts,
    total_failures: u64,
}

impl Table {
    /// Only the first of equal answers allocates.
    fn add_to_group(&mut self, answer: Answer, now: WallMillis) {
        let group = self.groups.entry(answer).or_insert_with(|| Group {
            counts: MinuteCounts::default(),
            last_at: now,
        });
        group.counts.add(now);
        group.last_at = now;
    }
}

#[derive(Debug)]
struct Group {
    counts: MinuteCounts,
    last_at: WallMillis,
}

impl RecentAnswers {
    /// Counts a request that has ended.
    pub(super) fn add(&self, answer: Answer, outcome: RequestOutcome, now: WallMillis) {
        let mut table = self.0.lock();
        table.add_to_group(answer, now);

        if answer.is_success() {
            table.successes.add(now);
        } else if answer.is_failure(outcome) {
            table.failures.add(now);
            table.total_failures += 1;
        }
    }

    /// Counts a request that has no caller. Anyone can send one, so it can neither raise nor hide
    /// `requests-failing`.
    pub(super) fn add_without_caller(&self, answer: Answer, now: WallMillis) {
        self.0.lock().add_to_group(answer, now);
    }

    /// Returns how many answers have ever counted towards `requests-failing`.
    pub(super) fn total_failures(&self) -> u64 {
        self.0.lock().total_failures
    }

    /// Returns the answers of the last 15 minutes, with the largest group first.
    pub(super) fn groups(&self, now: WallMillis) -> Vec<AnswerGroup> {
        let mut groups = Vec::new();
        for (answer, group) in &self.0.lock().groups {
            let by_minute = group.counts.latest(now);
            let count = by_minute.iter().sum();
            if count == 0 {
                continue;
            }

            groups.push(AnswerGroup {
                status: answer.status.map(u16::from),
                outcome: answer.outcome.map(str::to_owned),
                problem: answer.problem.map(str::to_owned),
                cause: answer.cause.map(str::to_owned),
                client_closed: answer.client_closed,
                repeat: answer.repeat,
                count,
                last_at: timestamp::rfc3339(group.last_at),
                by_minute,
            });
        }

        groups.sort_by_key(|group| Reverse(group.count));
        groups
    }

    /// Returns the problem `requests-failing`, if the route has it. Other answers than failures and
    /// successes are ignored, so that a flood of refused requests can neither raise nor hide it.
    pub(super) fn failing(&self, now: WallMillis) -> Option<Finding> {
        let table = self.0.lock();
        let total = |counts: &MinuteCounts| counts.latest::<FAILING_MINUTES>(now).iter().sum();
        let (failures, successes): (u64, u64) = (total(&table.failures), total(&table.successes));

        if failures < MIN_FAILURES || successes > failures * MAX_SUCCESSES_PER_FAILURE {
            return None;
        }

        let message = format!(
            "in the last {FAILING_MINUTES} minutes, oncegate itself answered {} with a 5xx, and \
             {successes} got a 2xx or a form redirect",
            requests(failures)
        );
        let remedy = "the recent answers name the cause \
                      (docs/troubleshooting.md#requests-are-failing)";
        Some(Finding::new("requests-failing", message).remedy(remedy))
    }
}

/// A count for each of the last 15 minutes of the wall clock. Each slot knows its minute, so the
/// counts expire without traffic, and a clock that is set back cannot keep them.
#[derive(Debug, Default)]
struct MinuteCounts([Slot; RECENT_MINUTES]);

#[derive(Clone, Copy, Debug, Default)]
struct Slot {
    /// Minutes since 1970.
    minute: u64,
    count: u64,
}

impl MinuteCounts {
    fn add(&mut self, now: WallMillis) {
        let minute = minute_of(now);

        let slot = &mut self.0[Self::index(minute)];
        if slot.minute != minute {
            *slot = Slot { minute, count: 0 };
        }
        slot.count += 1;
    }

    /// Returns the counts of `MINUTES` minutes, which end with the current one.
    fn latest<const MINUTES: usize>(&self, now: WallMillis) -> [u64; MINUTES] {
        array::from_fn(|position| {
            let age = (MINUTES - 1 - position) as u64;
            let minute = minute_of(now).wrapping_sub(age);

            let slot = self.0[Self::index(minute)];
            if slot.minute == minute { slot.count } else { 0 }
        })
    }

    fn index(minute: u64) -> usize {
        usize::try_from(minute % RECENT_MINUTES as u64).unwrap_or_default()
    }
}

fn minute_of(time: WallMillis) -> u64 {
    time.0 / 60_000
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAID: Answer = Answer {
        status: Some(StatusCode::CREATED),
        outcome: Some("executed"),
        problem: None,
        cause: None,
        client_closed: false,
        repeat: false,
    };

    const UNAVAILABLE: Answer = Answer {
        status: Some(StatusCode::SERVICE_UNAVAILABLE),
        outcome: Some("not-executed"),
        problem: Some("store-unavailable"),
        ..PAID
    };

    fn at(minute: u64, second: u64) -> WallMillis {
        WallMillis((minute * 60 + second) * 1000)
    }

    fn with_answers(successes: u64, failures: u64, now: WallMillis) -> RecentAnswers {
        let recent = RecentAnswers::default();
        for _ in 0..successes {
            recent.add(PAID, RequestOutcome::Executed, now);
        }
        for _ in 0..failures {
            recent.add(UNAVAILABLE, RequestOutcome::RejectedStore, now);
        }
        recent
    }

    #[test]
    fn groups_cover_15_minutes_in_steps_of_a_minute() {
        let recent = with_answers(2, 1, at(100, 59));
        recent.add(PAID, RequestOutcome::Executed, at(102, 0));
        let counts =
            |now| -> Vec<_> { recent.groups(now).iter().map(|group| group.count).collect() };

        let paid = &recent.groups(at(103, 0))[0];
        assert_eq!(paid.by_minute[10..], [0, 2, 0, 1, 0]);
        assert_eq!(paid.last_at, "1970-01-01T01:42:00.000Z");

        assert_eq!(counts(at(114, 59)), [3, 1]);
        assert_eq!(counts(at(115, 0)), [1]);
        assert!(counts(at(117, 0)).is_empty());

        // This minute has the slot of the first answers.
        recent.add(PAID, RequestOutcome::Executed, at(130, 0));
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

    #[test]
    fn answers_that_need_no_operator_are_no_failures() {
        let new_keys = Some(cause::overloaded(Overload::NewKeys));
        let executions = Some(cause::overloaded(Overload::Executions));
        let timeout = Some(cause::RESPONSE_TIMEOUT);
        let stalled = Some(cause::UPLOAD_STALLED);

        for (status, outcome, cause, expected) in [
            (503, RequestOutcome::Draining, None, false),
            (503, RequestOutcome::RejectedOverload, new_keys, false),
            (503, RequestOutcome::RejectedOverload, executions, true),
            (504, RequestOutcome::Conflict, None, false),
            (504, RequestOutcome::UnknownBlocked, None, false),
            (504, RequestOutcome::NotStored, None, false),
            (504, RequestOutcome::CallerChanged, None, false),
            (504, RequestOutcome::Executed, timeout, true),
            (504, RequestOutcome::Passthrough, timeout, true),
            (504, RequestOutcome::Passthrough, stalled, false),
            (501, RequestOutcome::Invalid, None, false),
            (508, RequestOutcome::Invalid, None, true),
            (401, RequestOutcome::Invalid, None, false),
        ] {
            let answer = Answer {
                status: StatusCode::from_u16(status).ok(),
                cause,
                ..UNAVAILABLE
            };

            assert_eq!(answer.is_failure(outcome), expected, "{status} {outcome:?}");
        }
    }
}
