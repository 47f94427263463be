//! The recent answers of one route, and the rules that apply to them.

use std::{mem::discriminant, time::Duration};

use http::StatusCode;
use oncegate_core::{
    idempotency::{Policy, WallMillis, policy::Mode},
    routes::Route,
};

use super::document::{AnswerClass, Party};
use crate::{
    answer::{
        Answer,
        IdempotencyStatus::{self, *},
        ProblemType,
    },
    fault::{Cause, Fault},
    proxy::{
        ConfigSnapshot,
        observe::tally::{RECENT_MINUTES, Tally},
    },
};

/// Fewer answers than this show no pattern, so that one timeout on a quiet route is no error.
pub(super) const MIN_ANSWERS: u64 = 5;

/// Answers are frequent if at least one of this many requests gets them.
const FREQUENT_ONE_IN: u64 = 5;

/// How many full minutes a failure counts, so that a check every five minutes misses none. The
/// alert `OncegateRequestsFailing` must wait two minutes longer, or one burst would fire it.
pub(super) const FAILING_MINUTES: usize = 5;

/// How many minutes decide about a warning.
pub(super) const WARNING_MINUTES: usize = 2;

/// Refusals that come sooner after a success are normal.
const MIN_TIME_WITHOUT_SUCCESS: Duration = Duration::from_secs(30);

pub(super) struct Traffic<'a> {
    pub(super) route: &'a str,
    pub(super) policy: &'a Policy,
    /// The policy's mode, except that a `[defaults]` with nothing to protect is off.
    pub(super) mode: Mode,
    /// This is set for a `[[route]]` that is not off, and that no request has matched.
    pub(super) unused_since: Option<WallMillis>,
    pub(super) answers: Vec<(Answer, Tally)>,
    /// The later results of requests that `answers` has as abandoned, or whose body broke off.
    pub(super) undelivered: Vec<(Answer, Tally)>,
    /// The requests that shadow mode has evaluated, and those that it has skipped for some cause.
    pub(super) evaluations: Vec<(Result<(), Cause>, Tally)>,
}

/// Adds up the `groups` that `is_included` accepts.
pub(super) fn sum<'a, K: 'a>(
    groups: impl IntoIterator<Item = &'a (K, Tally)>,
    is_included: impl Fn(&K) -> bool,
) -> Tally {
    let included = groups.into_iter().filter(|(key, _)| is_included(key));
    included.map(|(_, tally)| *tally).sum()
}

impl<'a> Traffic<'a> {
    pub(super) fn read(config: &'a ConfigSnapshot, now: WallMillis) -> Vec<Self> {
        let read = |route: &'a Route| Self {
            route: &route.name.0,
            policy: &route.policy,
            mode: config.routes.effective_mode(route),
            unused_since: config
                .unused_since(route)
                .filter(|_| route.template().is_some() && route.policy.mode != Mode::Off),
            answers: config.recent_answers(route).read(now),
            undelivered: config.observations(route).undelivered.read(now),
            evaluations: config.observations(route).evaluations.read(now),
        };
        config.routes.all().map(read).collect()
    }

    /// Returns whether `answer` can affect a finding. A stranger can choose the other answers, and
    /// they say nothing about protected requests.
    pub(super) fn is_relevant(&self, answer: &Answer) -> bool {
        !answer.has_no_caller && (self.mode == Mode::Shadow || !answer.is_forwarded_as_configured())
    }

    fn all(&self) -> impl Iterator<Item = &(Answer, Tally)> + Clone {
        self.answers.iter().chain(&self.undelivered)
    }

    pub(super) fn relevant(&self) -> impl Iterator<Item = &(Answer, Tally)> {
        self.all().filter(|(answer, _)| self.is_relevant(answer))
    }

    /// This is the only rule by which answers cause an error. It compares failures with successes
    /// alone, so that a flood of refused requests can neither raise nor hide the error.
    pub(super) fn is_failing(&self) -> bool {
        let protected_successes = sum(self.all(), |one| {
            one.is_new_success() && !one.is(Unprotected)
        });

        let holds_among = |is_included: fn(&Answer) -> bool| {
            let answers = self.all().filter(|(one, _)| is_included(one));
            let successes = sum(answers.clone(), Answer::is_success);
            let failures = sum(answers, Answer::is_failure);
            let holds_within = |minutes| {
                let (failures, successes) = (failures.within(minutes), successes.within(minutes));
                failures >= MIN_ANSWERS && failures * FREQUENT_ONE_IN >= failures + successes
            };

            // A quiet route needs the longer period to collect enough failures. A busy one needs
            // the shorter, in which its earlier successes are outweighed sooner.
            let is_ongoing = failures.within(FAILING_MINUTES) > 0
                && failures.last_at > protected_successes.last_at;
            holds_within(FAILING_MINUTES) || (is_ongoing && holds_within(RECENT_MINUTES))
        };

        // Anyone can get unprotected successes, so those must not hide failed protected requests.
        holds_among(|answer| !answer.has_no_caller) || holds_among(|answer| !answer.is(Unprotected))
    }

    /// Returns whether a new request has succeeded since the route last had `fault`.
    pub(super) fn has_recovered_from(&self, fault: Fault) -> bool {
        let failed = sum(self.relevant(), |answer| answer.fault() == Some(fault));
        sum(self.relevant(), Answer::is_new_success).last_at >= failed.last_at
    }

    /// Returns whether the API keeps refusing requests, while none succeeds.
    pub(super) fn is_refused(&self) -> bool {
        let refusals = sum(self.relevant(), Answer::is_general_refusal);
        let last_success = sum(self.relevant(), Answer::is_new_success).last_at;

        refusals.within(WARNING_MINUTES) >= MIN_ANSWERS
            && refusals.last_at.since(last_success) >= MIN_TIME_WITHOUT_SUCCESS
    }

    /// Returns whether `fault` is frequent among the answers, or among shadow mode's evaluations.
    /// Faults that differ only in their status count together.
    pub(super) fn is_frequent(&self, fault: Fault) -> bool {
        let is_alike =
            |other: Option<Fault>| other.as_ref().map(discriminant) == Some(discriminant(&fault));

        // Neither a stranger's rejections nor the retries of failures may make a fault look rare.
        let answered = sum(self.relevant(), |answer| {
            let is_failed_retry = answer.repeat && !answer.is_success() && answer.fault().is_none();
            !is_failed_retry && (fault.party() == Party::Clients || !answer.is_rejection())
        });
        let failed = sum(self.relevant(), |answer| is_alike(answer.fault()));

        let evaluated = sum(&self.evaluations, |result| {
            result.is_ok() || skip_fault(result).is_some()
        });
        let skipped = sum(&self.evaluations, |result| is_alike(skip_fault(result)));

        is_frequent_part(failed, answered) || is_frequent_part(skipped, evaluated)
    }
}

/// Returns the fault for which shadow mode has skipped an evaluation.
pub(super) fn skip_fault(evaluation: &Result<(), Cause>) -> Option<Fault> {
    evaluation.err()?.fault
}

/// Compares the latest minutes. Those without requests are skipped, for the sake of quiet routes.
fn is_frequent_part(part: Tally, all: Tally) -> bool {
    let minutes = part.by_minute.into_iter().zip(all.by_minute).rev();
    let latest = minutes.filter(|&(_, all)| all > 0).take(WARNING_MINUTES);
    let part: u64 = latest.clone().map(|(part, _)| part).sum();
    let all: u64 = latest.map(|(_, all)| all).sum();

    part > 0 && part * FREQUENT_ONE_IN >= all
}

impl Answer {
    pub(super) fn is(&self, outcome: IdempotencyStatus) -> bool {
        self.outcome == Some(outcome)
    }

    /// Returns `None` for an answer that needs no attention, such as the API's own 4xx.
    pub(super) fn fault(&self) -> Option<Fault> {
        if let Some(fault) = self.cause.and_then(|cause| cause.fault) {
            return Some(fault);
        }
        if let Some(problem) = self.problem {
            return problem.fault();
        }

        let server_error = self.status.filter(StatusCode::is_server_error);
        match self.outcome? {
            Executed => server_error.map(Fault::StoredServerError),
            Unknown | Released | Unprotected => server_error.map(Fault::ServerError),
            NotExecuted => server_error.map(Fault::LookupFailed),
            Unrecorded => Some(Fault::Unrecorded),
            // These come from a record, and say nothing about the API's present state.
            Replayed | InProgress | Mismatch | Cancelled => None,
        }
    }

    /// Returns the fault of the execution whose stored 5xx this replays.
    pub(super) fn replayed_fault(&self) -> Option<Fault> {
        let status = self.status.filter(StatusCode::is_server_error)?;
        self.is(Replayed)
            .then_some(Fault::StoredServerError(status))
    }

    /// Returns whether this counts towards [`Traffic::is_failing`]. The API's own 5xx does so only
    /// if it uses up the key, because a retry can still succeed otherwise. A failed lookup does so
    /// with any status, because the client may get the API's own error.
    pub(super) fn is_failure(&self) -> bool {
        let keeps_key = self.is(Executed) || self.is(Unknown) || self.is(Unrecorded);
        let is_counted_5xx = self.is_server_error() && (self.problem.is_some() || keeps_key);
        let party = self.fault().map(Fault::party);

        (is_counted_5xx || self.cause.is_some_and(Cause::is_failed_lookup))
            && !self.repeat
            && !self.has_no_caller
            && party.is_some_and(|party| party != Party::Clients)
    }

    /// Returns whether this is a redirect with which an application confirms a form. One that has
    /// released its key or left the outcome unknown is not. A 307 or 308 usually precedes the
    /// operation, so it counts only on a route that stores it.
    pub(super) fn is_form_redirect(&self) -> bool {
        let is_stored = self.is(Executed) || self.is(Replayed);

        match self.status.map(u16::from) {
            Some(302 | 303) => is_stored || self.is(Unprotected),
            Some(307 | 308) => is_stored,
            _ => false,
        }
    }

    pub(super) fn is_success(&self) -> bool {
        // A lookup can refuse a caller inside a 200.
        let is_accepted = self.status.is_some_and(|status| status.is_success());
        (is_accepted && !self.is(NotExecuted)) || self.is_form_redirect()
    }

    /// A replay is not new, because it succeeds even while the API is down or the store is full.
    pub(super) fn is_new_success(&self) -> bool {
        self.is_success() && !self.repeat
    }

    pub(super) fn is_stored_execution(&self) -> bool {
        self.is(Executed) && !self.repeat
    }

    pub(super) fn is_delivered_success(&self) -> bool {
        self.is_success() && !self.client_closed
    }

    /// Returns whether the request was refused because its original was still running.
    pub(super) fn is_early_repeat(&self) -> bool {
        self.problem == Some(ProblemType::InProgress)
    }

    /// Returns whether this is the API's own 4xx. One whose outcome is unknown is no refusal,
    /// because the operation may have executed.
    pub(super) fn is_refusal(&self) -> bool {
        self.status.is_some_and(|status| status.is_client_error())
            && self.problem.is_none()
            && !self.is(Unknown)
    }

    /// Returns whether this is a refusal that a broken login, deploy, client or rate limit would
    /// give to every request. A declined card is not.
    pub(super) fn is_general_refusal(&self) -> bool {
        let is_general = matches!(
            self.status.map(u16::from),
            Some(400 | 401 | 403 | 404 | 405 | 422 | 429)
        );
        is_general && self.is_refusal() && !self.repeat && self.fault().is_none()
    }

    /// Returns whether the request was turned away for what its client sent, such as a missing key
    /// or an invented credential.
    fn is_rejection(&self) -> bool {
        match self.fault() {
            Some(fault) => fault.party() == Party::Clients,
            None => self.is_refusal() && !self.is(Executed),
        }
    }

    /// Returns whether this is the API's answer to a request that was not meant to be protected.
    fn is_forwarded_as_configured(&self) -> bool {
        self.is(Unprotected)
            && self.problem.is_none()
            && self.cause.is_none_or(|cause| cause.fault.is_none())
    }

    pub(super) fn class(&self) -> AnswerClass {
        if self.is(Unknown) || self.problem == Some(ProblemType::OutcomeUnknown) {
            AnswerClass::Unknown
        } else if self.repeat && (self.is_delivered_success() || self.problem.is_some()) {
            AnswerClass::Repeat
        } else if self.is_server_error() {
            AnswerClass::ServerError
        } else if !self.is_delivered_success() {
            AnswerClass::Other
        } else if self.is(Unprotected) {
            AnswerClass::Unprotected
        } else {
            AnswerClass::Executed
        }
    }
}

impl Fault {
    /// A limit belongs to whoever fills it, and the configuration belongs to oncegate.
    pub(super) fn party(self) -> Party {
        match self {
            Self::KeyMissing
            | Self::KeyReused
            | Self::CallerUnknown
            | Self::CallerChanged
            | Self::InvalidRequest
            | Self::RequestTooLarge
            | Self::UploadStalled
            | Self::TooManyNewKeys => Party::Clients,
            Self::Unrouted
            | Self::LookupMisconfigured(_)
            | Self::WrongEncryptionKey
            | Self::Loop
            | Self::OutOfMemory
            | Self::OutOfDescriptors
            | Self::Interrupted => Party::Oncegate,
            Self::StoreUnreachable
            | Self::StoreSlow
            | Self::StoreFilling
            | Self::StoreFull
            | Self::StoreSuspended
            | Self::StoreError
            | Self::Unrecorded => Party::Store,
            Self::ApiUnreachable
            | Self::ApiSlow
            | Self::ResponseLost
            | Self::StoredServerError(_)
            | Self::ServerError(_)
            | Self::LookupFailed(_)
            | Self::LookupUnanswered
            | Self::NoSigningKeys => Party::Api,
        }
    }
}

#[cfg(test)]
pub(super) mod samples {
    use std::sync::LazyLock;

    use oncegate_core::idempotency::samples::policy;

    use super::*;
    use crate::proxy::observe::tally::Counters;

    static POLICY: LazyLock<Policy> = LazyLock::new(policy);

    /// This is 30 seconds after the start of a minute.
    pub(crate) const NOW: WallMillis = WallMillis(6_030_000);

    pub(crate) fn ago(seconds: u64) -> WallMillis {
        WallMillis(NOW.0 - seconds * 1000)
    }

    pub(crate) fn answer(status: u16, outcome: IdempotencyStatus) -> Answer {
        Answer {
            status: StatusCode::from_u16(status).ok(),
            outcome: Some(outcome),
            is_protected: outcome != Unprotected,
            repeat: outcome == Replayed,
            ..Answer::default()
        }
    }

    /// Returns an enforcing route that gave each answer so many times, at that time.
    pub(in crate::report) fn route(answers: &[(u64, Answer, WallMillis)]) -> Traffic<'static> {
        let answers = answers.iter().flat_map(|&(count, answer, time)| {
            let counters = Counters::default();
            for _ in 0..count {
                counters.add(answer, time);
            }
            counters.read(NOW)
        });

        Traffic {
            route: "pay",
            policy: &POLICY,
            mode: Mode::Enforce,
            unused_since: None,
            answers: answers.collect(),
            undelivered: Vec::new(),
            evaluations: Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use oncegate_core::idempotency::{IdentityFailure, Overload};

    use super::{
        samples::{ago, answer, route},
        *,
    };
    use crate::proxy::cause;

    #[test]
    fn route_fails_from_five_failures_that_are_a_fifth() {
        for (successes, failures, expected) in [
            (0, 4, false),
            (0, 5, true),
            (20, 5, true),
            (21, 5, false),
            (400, 100, true),
        ] {
            let traffic = route(&[
                (successes, answer(201, Executed), ago(1)),
                (failures, answer(500, Executed), ago(1)),
            ]);

            assert_eq!(traffic.is_failing(), expected, "{successes} {failures}");
        }
    }

    #[test]
    fn failures_count_in_their_minute_and_the_next_five() {
        let is_failing = |age| route(&[(5, answer(500, Executed), ago(age))]).is_failing();

        assert!(is_failing(330));
        assert!(!is_failing(331));
    }

    #[test]
    fn failures_of_15_minutes_count_until_a_new_protected_success() {
        for (last_age, other, expected) in [
            (50, (1, answer(201, Executed), ago(49)), false),
            (50, (1, answer(201, Replayed), ago(49)), true),
            (50, (99, answer(200, Unprotected), ago(49)), true),
            (50, (99, answer(402, Executed), ago(49)), true),
            (50, (20, answer(201, Executed), ago(800)), true),
            (50, (21, answer(201, Executed), ago(800)), false),
            (330, (1, answer(201, Executed), ago(800)), true),
            (331, (1, answer(201, Executed), ago(800)), false),
        ] {
            let failure = |number: u64| (1, answer(500, Executed), ago(last_age + number * 100));
            let traffic = route(&Vec::from_iter((0..5).map(failure).chain([other])));

            assert_eq!(traffic.is_failing(), expected, "{last_age} {other:?}");
        }
    }

    #[test]
    fn requests_without_a_caller_neither_raise_nor_hide_a_failure() {
        let success = Answer {
            has_no_caller: true,
            ..answer(200, Unprotected)
        };
        let failure = Answer {
            status: Some(StatusCode::BAD_GATEWAY),
            problem: Some(ProblemType::UpstreamUnreachable),
            ..success
        };

        assert!(!route(&[(9, failure, ago(1))]).is_failing());
        assert!(route(&[(5, answer(500, Executed), ago(1)), (99, success, ago(1))]).is_failing());
    }

    #[test]
    fn server_error_of_the_api_is_a_failure_only_if_it_uses_up_the_key() {
        for outcome in [Executed, Unknown, Unrecorded] {
            assert!(answer(500, outcome).is_failure(), "{outcome:?}");
        }
        for outcome in [Replayed, Released, Unprotected, NotExecuted] {
            assert!(!answer(500, outcome).is_failure(), "{outcome:?}");
        }
    }

    #[test]
    fn route_is_refused_from_five_recent_refusals_long_after_a_new_success() {
        for (count, age, success_age, expected) in [
            (5, 10, 40, true),
            (4, 10, 40, false),
            (5, 10, 39, false),
            (5, 40, 1, false),
            (5, 150, 3000, true),
            (5, 151, 3000, false),
        ] {
            let traffic = route(&[
                (count, answer(401, Released), ago(age)),
                (1, answer(201, Executed), ago(success_age)),
                (1, answer(201, Replayed), ago(0)),
            ]);

            assert_eq!(
                traffic.is_refused(),
                expected,
                "{count} {age} {success_age}"
            );
        }
    }

    #[test]
    fn limits_and_lookups_belong_to_whoever_can_end_the_failure() {
        let lookup = |status| cause::identity_unavailable(IdentityFailure::NoId(status));

        for (cause, party) in [
            (cause::overloaded(Overload::UpstreamConnections), Party::Api),
            (cause::overloaded(Overload::Executions), Party::Api),
            (cause::overloaded(Overload::StoreSpace), Party::Store),
            (cause::overloaded(Overload::NewKeys), Party::Clients),
            (cause::overloaded(Overload::BodyMemory), Party::Oncegate),
            (
                cause::identity_unavailable(IdentityFailure::NoKeys),
                Party::Api,
            ),
            (lookup(StatusCode::BAD_GATEWAY), Party::Api),
            (lookup(StatusCode::MOVED_PERMANENTLY), Party::Oncegate),
            (lookup(StatusCode::NOT_FOUND), Party::Oncegate),
            (lookup(StatusCode::OK), Party::Oncegate),
        ] {
            assert_eq!(cause.fault.map(Fault::party), Some(party), "{cause:?}");
        }
    }

    #[test]
    fn answers_that_need_no_operator_are_no_failures() {
        let new_keys = Some(cause::overloaded(Overload::NewKeys));
        let executions = Some(cause::overloaded(Overload::Executions));
        let timeout = Some(cause::RESPONSE_TIMEOUT);
        let stalled = Some(cause::UPLOAD_STALLED);

        for (status, problem, cause, expected) in [
            (503, ProblemType::Draining, None, false),
            (503, ProblemType::Overloaded, new_keys, false),
            (503, ProblemType::Overloaded, executions, true),
            (504, ProblemType::InProgress, None, false),
            (504, ProblemType::OutcomeUnknown, None, false),
            (504, ProblemType::ResponseNotStored, None, false),
            (504, ProblemType::CallerChanged, None, false),
            (504, ProblemType::OutcomeUnknown, timeout, true),
            (504, ProblemType::UpstreamTimeout, timeout, true),
            (504, ProblemType::UpstreamTimeout, stalled, false),
            (501, ProblemType::NotImplemented, None, false),
            (508, ProblemType::LoopDetected, None, true),
            (401, ProblemType::CallerUnknown, None, false),
        ] {
            let answer = Answer {
                status: StatusCode::from_u16(status).ok(),
                problem: Some(problem),
                cause,
                ..Answer::default()
            };

            assert_eq!(answer.is_failure(), expected, "{answer:?}");
        }
    }
}
