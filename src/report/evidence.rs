//! Collects what the checks and all routes show about each fault, and decides how severe it is.

use std::{collections::BTreeMap, time::Duration};

use http::StatusCode;
use oncegate_core::idempotency::WallMillis;

use super::{
    checks::FailedCheck,
    document::{Party, Severity},
    traffic::{FAILING_MINUTES, MIN_ANSWERS, Traffic, WARNING_MINUTES, skip_fault, sum},
};
use crate::{
    answer::{Answer, IdempotencyStatus::NotExecuted},
    fault::{Cause, Fault},
    proxy::observe::tally::Tally,
};

/// How long a fault must be absent before it can have ended. The console learns of that within
/// 15 seconds, because it polls every five.
const QUIET_PERIOD: Duration = Duration::from_secs(8);

/// What is known about one fault.
#[derive(Default)]
pub(super) struct Evidence<'a> {
    pub(super) check: Option<&'a FailedCheck>,
    /// The route and the logged cause of each group of affected requests.
    pub(super) causes: Vec<(&'a Traffic<'a>, Option<Cause>)>,
    pub(super) answers: Tally,
    /// The requests that shadow mode could not evaluate, which their clients did not notice.
    pub(super) skipped: Tally,
    /// For [`Fault::StoredServerError`], the retries that got the error again.
    pub(super) replays: Tally,
    /// For [`Fault::Unrouted`], the routes for which the requests may have been meant.
    pub(super) unused_routes: Vec<&'a Traffic<'a>>,
    pub(super) may_have_executed: bool,
    /// Whether some of `answers` are among the failures of a failing route.
    pub(super) fails_route: bool,
    /// Whether new requests no longer have the fault. Its stored errors may still be replayed.
    pub(super) has_stopped: bool,
}

pub(super) fn collect<'a>(
    routes: &'a [Traffic<'a>],
    checks: &'a [FailedCheck],
    routes_loaded_at: WallMillis,
    now: WallMillis,
) -> BTreeMap<Fault, Evidence<'a>> {
    let mut faults: BTreeMap<_, Evidence<'a>> = BTreeMap::new();
    for check in checks {
        faults.entry(check.fault()).or_default().check = Some(check);
    }

    // While the health check loops, requests are refused as if the API were down.
    let has_loop = faults.contains_key(&Fault::Loop);
    let root_cause = |fault| {
        if has_loop && fault == Fault::ApiUnreachable {
            Fault::Loop
        } else {
            fault
        }
    };

    for route in routes {
        for (answer, tally) in route.relevant() {
            if let Some(fault) = answer.fault().or(answer.replayed_fault()).map(root_cause) {
                faults.entry(fault).or_default().add(route, answer, *tally);
            }
        }
        for (evaluation, tally) in &route.evaluations {
            if let Some(fault) = skip_fault(evaluation).map(root_cause) {
                let evidence = faults.entry(fault).or_default();
                evidence.causes.push((route, evaluation.err()));
                evidence.skipped += *tally;
            }
        }
    }

    // A request in a loop passes twice. On the way back, oncegate's own 508 looks like the API's.
    if faults.contains_key(&Fault::Loop) {
        faults.remove(&Fault::ServerError(StatusCode::LOOP_DETECTED));
    }

    if let Some(unrouted) = faults.get_mut(&Fault::Unrouted) {
        let unused = routes.iter().filter(|route| route.unused_since.is_some());
        unrouted.unused_routes = unused.collect();
    }
    for (&fault, evidence) in &mut faults {
        evidence.has_stopped =
            evidence.is_quiet(now) && evidence.is_repaired(fault, routes, routes_loaded_at);
    }

    // Strangers can cause the clients' faults, so a few of those mean nothing.
    faults.retain(|fault, evidence| {
        fault.party() != Party::Clients || evidence.requests().count() >= MIN_ANSWERS
    });
    faults
}

impl<'a> Evidence<'a> {
    fn add(&mut self, route: &'a Traffic<'a>, answer: &Answer, tally: Tally) {
        self.causes.push((route, answer.cause));
        if answer.replayed_fault().is_some() {
            self.replays += tally;
            return;
        }

        self.answers += tally;
        self.may_have_executed |= !answer.is(NotExecuted);
        self.fails_route |=
            answer.is_failure() && tally.within(FAILING_MINUTES) > 0 && route.is_failing();
    }

    pub(super) fn routes(&self) -> impl Iterator<Item = &'a Traffic<'a>> {
        self.causes.iter().map(|(route, _)| *route)
    }

    /// A request can be both answered and skipped, so only one of the counts is reported.
    pub(super) fn requests(&self) -> Tally {
        match self.answers.count() {
            0 => self.skipped,
            _ => self.answers,
        }
    }

    pub(super) fn check_severity(&self) -> Severity {
        self.check.map_or(Severity::Note, FailedCheck::severity)
    }

    fn is_quiet(&self, now: WallMillis) -> bool {
        let absence = now.since(self.requests().last_at);
        self.check_severity() == Severity::Note && absence >= QUIET_PERIOD
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "a success ends most faults")]
    fn is_repaired(
        &self,
        fault: Fault,
        all_routes: &[Traffic<'_>],
        routes_loaded_at: WallMillis,
    ) -> bool {
        let last_at = self.requests().last_at;
        let answers = self.routes().flat_map(Traffic::relevant);
        let evaluations = self.routes().flat_map(|route| &route.evaluations);
        let is_clean = |answer: &Answer| answer.is_new_success() && answer.fault().is_none();
        let stored = sum(
            all_routes.iter().flat_map(Traffic::relevant),
            Answer::is_stored_execution,
        );

        match fault {
            // New records use the new key, so their success says nothing about the old ones.
            Fault::WrongEncryptionKey => false,
            Fault::Unrouted => routes_loaded_at > last_at,
            // Even a stored 500 shows that the store works.
            Fault::StoreSlow | Fault::StoreError | Fault::Unrecorded
                if stored.last_at > last_at =>
            {
                true
            }
            _ if self.answers.count() == 0 => sum(evaluations, Result::is_ok).last_at >= last_at,
            // A check fails for as long as these affect clients, so no success is needed.
            Fault::ApiUnreachable | Fault::StoreUnreachable | Fault::StoreSuspended => true,
            // One endpoint of the API can be broken while the others work.
            Fault::StoredServerError(_) | Fault::ServerError(_) | Fault::ResponseLost
                if self.fails_route =>
            {
                let mut failing = self.routes().filter(|route| route.is_failing());
                failing.all(|route| route.has_recovered_from(fault))
            }
            _ => sum(answers, is_clean).last_at >= last_at,
        }
    }

    pub(super) fn severity(&self, fault: Fault) -> Severity {
        let needs_attention = if fault == Fault::Unrouted {
            // Many clients send a key with every request, including those that need none.
            !self.unused_routes.is_empty()
        } else {
            fault == Fault::WrongEncryptionKey
                || self.routes().any(|route| route.is_frequent(fault))
        };
        let is_replayed = self.replays.within(WARNING_MINUTES) > 0;

        let of_requests = if self.fails_route && !self.has_stopped {
            Severity::Error
        } else if is_replayed || (needs_attention && !self.has_stopped) {
            Severity::Warning
        } else {
            Severity::Note
        };
        of_requests.max(self.check_severity())
    }
}

#[cfg(test)]
mod tests {
    use oncegate_core::idempotency::policy::Mode;

    use super::{
        Severity::{Error, Note, Warning},
        *,
    };
    use crate::{
        answer::{
            IdempotencyStatus::{Executed, Released, Replayed, Unprotected},
            ProblemType,
        },
        report::traffic::samples::{NOW, ago, answer, route},
    };

    /// Returns the severity of each fault, in the order of the parties.
    fn severities(routes: &[Traffic<'_>]) -> Vec<Severity> {
        collect(routes, &[], ago(900), NOW)
            .iter()
            .map(|(fault, evidence)| evidence.severity(*fault))
            .collect()
    }

    fn refusal(status: u16, problem: ProblemType) -> Answer {
        Answer {
            problem: Some(problem),
            ..answer(status, NotExecuted)
        }
    }

    #[test]
    fn fault_is_a_warning_from_a_fifth_of_the_last_two_minutes_with_requests() {
        for (successes, expected) in [(4, Warning), (5, Note)] {
            let quiet = route(&[
                (100, answer(201, Executed), ago(800)),
                (successes, answer(201, Executed), ago(600)),
                (1, answer(500, Executed), ago(300)),
                (9, answer(500, Replayed), ago(290)),
            ]);
            let busy = route(&[(1000, answer(201, Executed), ago(1))]);

            assert_eq!(severities(&[quiet, busy]), [expected]);
        }
    }

    #[test]
    fn fault_ends_after_a_quiet_period_and_a_success_that_is_no_replay() {
        for (age, outcome, expected) in [
            (7, Executed, Error),
            (8, Replayed, Error),
            (8, Executed, Note),
        ] {
            let traffic = route(&[
                (9, answer(500, Executed), ago(age)),
                (1, answer(201, outcome), ago(1)),
            ]);

            assert_eq!(severities(&[traffic]), [expected], "{age} {outcome:?}");
        }
    }

    #[test]
    fn failure_every_100_seconds_is_an_error_from_the_fifth() {
        let failures = [50, 150, 250, 350, 450].map(|age| (1, answer(500, Executed), ago(age)));

        assert_eq!(severities(&[route(&failures[..4])]), [Warning]);
        assert_eq!(severities(&[route(&failures)]), [Error]);
    }

    #[test]
    fn later_stored_execution_ends_a_failed_write_whatever_its_status() {
        for (fault, outcome, age, has_stopped) in [
            (Fault::StoreSlow, Executed, 1, true),
            (Fault::StoreError, Executed, 1, true),
            (Fault::Unrecorded, Executed, 1, true),
            (Fault::StoreSlow, Executed, 21, false),
            (Fault::StoreSlow, Replayed, 1, false),
            (Fault::StoreFilling, Executed, 1, false),
            (Fault::StoreFull, Executed, 1, false),
        ] {
            let failure = Answer {
                cause: Some(fault.because("a write failed")),
                ..refusal(503, ProblemType::StoreUnavailable)
            };
            let routes = [
                route(&[(5, failure, ago(20))]),
                route(&[(1, answer(500, outcome), ago(age))]),
            ];

            let evidence = &collect(&routes, &[], NOW, NOW)[&fault];
            assert_eq!(evidence.has_stopped, has_stopped, "{fault:?} {outcome:?}");
        }
    }

    #[test]
    fn success_on_another_route_does_not_end_an_error() {
        let broken = route(&[(20, answer(500, Executed), ago(20))]);
        let working = route(&[
            (1, answer(500, Executed), ago(30)),
            (1, answer(201, Executed), ago(1)),
        ]);

        assert_eq!(severities(&[broken, working]), [Error]);
    }

    #[test]
    fn strangers_can_neither_hide_nor_end_an_outage() {
        for flood in [
            refusal(400, ProblemType::KeyMissing),
            answer(401, NotExecuted),
            answer(401, Released),
            answer(200, Unprotected),
        ] {
            let routes = [route(&[
                (6, answer(500, Executed), ago(20)),
                (1000, flood, ago(1)),
            ])];

            assert_eq!(severities(&routes).pop(), Some(Error), "{flood:?}");
        }
    }

    #[test]
    fn error_of_an_unprotected_request_is_a_warning_only_in_shadow_mode() {
        for (mode, expected) in [
            (Mode::Off, None),
            (Mode::Enforce, None),
            (Mode::Shadow, Some(Warning)),
        ] {
            let traffic = Traffic {
                mode,
                ..route(&[(9, answer(501, Unprotected), ago(1))])
            };

            assert_eq!(severities(&[traffic]).pop(), expected, "{mode:?}");
        }
    }

    #[test]
    fn only_the_recent_failures_of_a_failing_route_are_errors() {
        let traffic = route(&[
            (9, refusal(400, ProblemType::KeyMissing), ago(1)),
            (9, refusal(508, ProblemType::LoopDetected), ago(400)),
            (5, answer(500, Executed), ago(1)),
            (9, answer(503, Released), ago(1)),
        ]);

        assert_eq!(severities(&[traffic]), [Warning, Warning, Error, Warning]);
    }

    #[test]
    fn repaired_error_is_a_warning_while_it_is_replayed() {
        for (age, replay_age, severity, fails_route) in [
            (330, 1, Warning, true),
            (331, 150, Warning, false),
            (331, 151, Note, false),
            (3000, 1, Warning, false),
        ] {
            let routes = [route(&[
                (20, answer(500, Executed), ago(age)),
                (1, answer(201, Executed), ago(200)),
                (1, answer(500, Replayed), ago(replay_age)),
            ])];

            let (_, evidence) = collect(&routes, &[], NOW, NOW).pop_first().unwrap();

            assert_eq!(severities(&routes), [severity], "{age} {replay_age}");
            assert_eq!(evidence.fails_route, fails_route, "{age}");
        }
    }

    #[test]
    fn wrong_encryption_key_is_a_warning_until_its_counts_expire() {
        let undecryptable = Answer {
            cause: Some(Fault::WrongEncryptionKey.because("wrong key")),
            ..refusal(503, ProblemType::StoreUnavailable)
        };

        for (age, expected) in [(870, Some(Warning)), (871, None)] {
            let traffic = route(&[
                (1, undecryptable, ago(age)),
                (1000, answer(201, Executed), ago(1)),
            ]);

            assert_eq!(severities(&[traffic]).pop(), expected);
        }
    }

    #[test]
    fn statuses_of_one_fault_count_together() {
        let routes = [route(&[
            (8, answer(201, Executed), ago(9)),
            (1, answer(502, NotExecuted), ago(1)),
            (1, answer(504, NotExecuted), ago(1)),
        ])];

        assert_eq!(severities(&routes), [Warning; 2]);
    }

    #[test]
    fn ordinary_refusals_are_no_fault() {
        for answer in [
            answer(402, Executed),
            answer(401, NotExecuted),
            refusal(409, ProblemType::InProgress),
            refusal(410, ProblemType::Cancelled),
            refusal(503, ProblemType::Draining),
        ] {
            assert!(severities(&[route(&[(9, answer, ago(1))])]).is_empty());
        }
    }
}
