//! Collects what is known about each fault, and decides how urgent it is.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    time::Duration,
};

use oncegate_core::idempotency::{RouteName, WallMillis, policy::Mode};

use super::{traffic::Traffic, wording};
use crate::{
    fault::{Fault, Party},
    proxy::{IdempotencyStatus, recent::Tally},
    report::{Condition, Severity, Trouble, requests},
};

/// A fault is frequent on a route if at least one of this many requests has it.
const FREQUENT_ONE_IN: u64 = 5;

/// How many minutes decide that. Those without requests are skipped, for the sake of quiet routes.
const DECIDING_MINUTES: usize = 2;

/// How long a fault must be absent before it can have ended. The console learns of that within
/// 15 seconds, because it polls every five.
const QUIET_PERIOD: Duration = Duration::from_secs(8);

/// Strangers can cause the clients' faults, so fewer answers are not shown.
const MIN_CLIENT_ANSWERS: u64 = 5;

/// What is known about one fault.
#[derive(Default)]
pub(super) struct Evidence<'a> {
    condition: Option<&'a Condition>,
    answers: Affected<'a>,
    /// The requests that shadow mode could not evaluate, which their clients did not notice.
    skipped: Affected<'a>,
    may_have_executed: bool,
    phrases: BTreeSet<&'static str>,
    /// For [`Fault::Unrouted`], the routes for which the requests may have been meant.
    unused_routes: Vec<&'a str>,
    /// For [`Fault::Unrouted`], whether the routes have been reloaded since its latest request.
    has_new_routes: bool,
}

/// The requests that had one fault.
#[derive(Default)]
struct Affected<'a> {
    tally: Tally,
    routes: Vec<&'a str>,
    /// Whether the fault is frequent on any of `routes`.
    is_frequent: bool,
    /// The latest success on any of `routes`.
    last_success: WallMillis,
}

/// The requests of one route, by their result.
#[derive(Default)]
struct Results {
    all: Tally,
    /// All except the rejections, of which any stranger can cause enough to hide an outage.
    accepted: Tally,
    successes: Tally,
    faults: BTreeMap<Fault, Tally>,
}

impl Results {
    /// Faults that differ only in their status count together.
    fn is_frequent(&self, fault: Fault) -> bool {
        let failed: Tally = self
            .faults
            .iter()
            .filter(|(other, _)| mem::discriminant(*other) == mem::discriminant(&fault))
            .map(|(_, tally)| *tally)
            .sum();
        let all = match fault.party() {
            Party::Clients => self.all,
            Party::Oncegate | Party::Store | Party::Api => self.accepted,
        };

        let minutes = failed.by_minute.into_iter().zip(all.by_minute);
        let deciding = minutes
            .rev()
            .filter(|&(_, all)| all > 0)
            .take(DECIDING_MINUTES);
        let failed: u64 = deciding.clone().map(|(failed, _)| failed).sum();
        let all: u64 = deciding.map(|(_, all)| all).sum();

        failed * FREQUENT_ONE_IN >= all
    }
}

pub(super) fn collect<'a>(
    routes: &[Traffic<'a>],
    conditions: &'a [Condition],
    routes_loaded_at: WallMillis,
) -> BTreeMap<Fault, Evidence<'a>> {
    let mut faults = Faults::default();
    for condition in conditions {
        faults.of(condition.fault).condition = Some(condition);
    }
    for route in routes {
        faults.add_answers(route);
        faults.add_evaluations(route);
    }

    let Faults(mut faults) = faults;
    if let Some(unrouted) = faults.get_mut(&Fault::Unrouted) {
        let unused = routes.iter().filter(|route| route.is_unused);
        unrouted.unused_routes = unused.map(|route| route.route).collect();
        unrouted.has_new_routes = routes_loaded_at > unrouted.answers.tally.last_at;
    }
    faults.retain(|fault, evidence| {
        fault.party() != Party::Clients || evidence.affected().tally.count() >= MIN_CLIENT_ANSWERS
    });
    faults
}

#[derive(Default)]
struct Faults<'a>(BTreeMap<Fault, Evidence<'a>>);

impl<'a> Faults<'a> {
    fn of(&mut self, fault: Fault) -> &mut Evidence<'a> {
        self.0.entry(fault).or_default()
    }

    fn add_answers(&mut self, traffic: &Traffic<'a>) {
        let mut results = Results::default();
        for &(answer, tally) in &traffic.answers {
            // A stranger can choose such an answer, and it says nothing about protected requests.
            if traffic.mode != Mode::Shadow && answer.is_forwarded_as_configured() {
                continue;
            }

            match answer.fault() {
                Some(fault) => {
                    *results.faults.entry(fault).or_default() += tally;
                    let evidence = self.of(fault);
                    evidence.phrases.extend(answer.logged_cause());
                    evidence.may_have_executed |= !answer.is(IdempotencyStatus::NotExecuted);
                }
                // The retries of failed requests must not make their fault look rare.
                None if answer.repeat && !answer.is_success() => continue,
                // A replay succeeds even while the API is down, or the store is full.
                None if answer.is_success() && !answer.repeat => results.successes += tally,
                None => {}
            }

            results.all += tally;
            if !answer.is_rejection() {
                results.accepted += tally;
            }
        }

        for &fault in results.faults.keys() {
            self.of(fault).answers.add(traffic.route, fault, &results);
        }
    }

    fn add_evaluations(&mut self, traffic: &Traffic<'a>) {
        let mut results = Results::default();
        for &(evaluation, tally) in &traffic.evaluations {
            match evaluation {
                Ok(()) => results.successes += tally,
                Err(cause) => {
                    let Some(fault) = cause.fault else { continue };
                    *results.faults.entry(fault).or_default() += tally;
                    self.of(fault).phrases.insert(cause.phrase);
                }
            }
            results.all += tally;
            results.accepted += tally;
        }

        for &fault in results.faults.keys() {
            self.of(fault).skipped.add(traffic.route, fault, &results);
        }
    }
}

impl<'a> Affected<'a> {
    fn add(&mut self, route: &'a str, fault: Fault, results: &Results) {
        self.tally += results.faults[&fault];
        self.routes.push(route);
        self.is_frequent |= results.is_frequent(fault);
        self.last_success = self.last_success.max(results.successes.last_at);
    }
}

impl Evidence<'_> {
    pub(super) fn to_trouble(&self, fault: Fault, party_name: &str, now: WallMillis) -> Trouble {
        let has_ended = self.has_ended(fault, now);

        Trouble {
            party: fault.party(),
            party_name: party_name.to_owned(),
            kind: <&str>::from(fault).to_owned(),
            severity: if has_ended {
                Severity::Note
            } else {
                self.severity(fault)
            },
            has_ended,
            title: wording::title(fault, has_ended),
            count: self.affected().tally.count(),
            details: self.details(fault, now),
            remedy: wording::remedy(fault).to_owned(),
        }
    }

    /// Returns a key by which more urgent faults are greater. Among equally severe ones, an outage
    /// comes first, because it is the likely cause of the others.
    pub(super) fn urgency(&self, trouble: &Trouble) -> impl Ord + use<> {
        (
            trouble.severity,
            self.has_current_condition(),
            !trouble.has_ended,
            trouble.count,
        )
    }

    fn has_current_condition(&self) -> bool {
        self.condition.is_some_and(Condition::is_current)
    }

    fn has_answers(&self) -> bool {
        !self.answers.routes.is_empty()
    }

    /// A request can be in both counts, so only one of them is reported.
    fn affected(&self) -> &Affected<'_> {
        if self.has_answers() {
            &self.answers
        } else {
            &self.skipped
        }
    }

    fn has_ended(&self, fault: Fault, now: WallMillis) -> bool {
        let Affected {
            tally,
            last_success,
            ..
        } = self.affected();
        if self.has_current_condition() || now.since(tally.last_at) < QUIET_PERIOD {
            return false;
        }
        if fault == Fault::Unrouted {
            return self.has_new_routes;
        }

        // These have a condition for as long as they affect clients, so no success is needed.
        let is_checked = matches!(
            fault,
            Fault::ApiUnreachable | Fault::StoreUnreachable | Fault::StoreSuspended
        );
        (is_checked && self.has_answers()) || *last_success >= tally.last_at
    }

    fn severity(&self, fault: Fault) -> Severity {
        let of_requests = if fault == Fault::Unrouted {
            // Many clients send a key with every request, including those that need none.
            if self.unused_routes.is_empty() {
                Severity::Note
            } else {
                Severity::Warning
            }
        } else if self.answers.is_frequent && fault.party() != Party::Clients {
            Severity::Problem
        } else if self.answers.is_frequent || self.skipped.is_frequent {
            Severity::Warning
        } else {
            Severity::Note
        };

        self.condition
            .map_or(of_requests, |condition| condition.severity.max(of_requests))
    }

    fn details(&self, fault: Fault, now: WallMillis) -> Vec<String> {
        let mut details = Vec::from_iter(
            self.condition
                .and_then(|condition| condition.detail.clone()),
        );

        if wording::is_general(fault) {
            details.extend(self.phrases.iter().map(ToString::to_string));
            details.dedup();
        }

        details.extend(self.requests_text(fault, now));
        if !self.unused_routes.is_empty() {
            details.push(format!(
                "no request has matched `{}`",
                self.unused_routes.join("`, `")
            ));
        }
        details
    }

    /// Returns, for example, `7 requests on 3 routes were not executed, the last 2 s ago`.
    fn requests_text(&self, fault: Fault, now: WallMillis) -> Option<String> {
        let Affected { tally, routes, .. } = self.affected();
        let routes = match routes[..] {
            [] => return None,
            _ if fault == Fault::Unrouted => String::new(),
            [RouteName::DEFAULTS] => String::new(),
            [route] => format!(" on `{route}`"),
            _ => format!(" on {} routes", routes.len()),
        };

        let effect = if fault == Fault::Unrouted {
            "forwarded unprotected"
        } else if !self.has_answers() {
            "not evaluated in shadow mode"
        } else if self.may_have_executed {
            "affected"
        } else {
            "not executed"
        };

        let (were, last) = if tally.count() == 1 {
            ("was", "")
        } else {
            ("were", ", the last")
        };
        let age = wording::duration_text(now.since(tally.last_at));
        Some(format!(
            "{}{routes} {were} {effect}{last} {age} ago",
            requests(tally.count())
        ))
    }
}

#[cfg(test)]
mod tests {
    use IdempotencyStatus::{Executed, NotExecuted, Released, Replayed, Unprotected};

    use super::*;
    use crate::proxy::{
        recent::Answer,
        reply::problem::ProblemType,
        report::traffic::samples::{NOW, ago, answer, route},
    };

    fn only_trouble(routes: &[Traffic<'_>]) -> Option<Trouble> {
        let mut faults = collect(routes, &[], ago(900));
        let (fault, evidence) = faults.pop_first()?;
        assert!(faults.is_empty());
        Some(evidence.to_trouble(fault, "", NOW))
    }

    fn refusal(status: u16, problem: ProblemType) -> Answer {
        Answer {
            problem: Some(problem),
            ..answer(status, NotExecuted)
        }
    }

    #[test]
    fn fault_is_a_problem_from_a_fifth_of_the_last_two_minutes_with_requests() {
        for (successes, expected) in [(4, Severity::Problem), (5, Severity::Note)] {
            let quiet = route(&[
                (100, answer(201, Executed), ago(800)),
                (successes, answer(201, Executed), ago(600)),
                (1, answer(500, Executed), ago(300)),
                (9, answer(500, Replayed), ago(290)),
            ]);
            let busy = route(&[(1000, answer(201, Executed), ago(1))]);

            let trouble = only_trouble(&[quiet, busy]).unwrap();

            assert_eq!((trouble.severity, trouble.has_ended), (expected, false));
        }
    }

    #[test]
    fn fault_ends_after_a_quiet_period_and_a_success_that_is_no_replay() {
        for (age, outcome, expected) in [
            (7, Executed, false),
            (8, Replayed, false),
            (8, Executed, true),
        ] {
            let traffic = route(&[
                (9, answer(500, Executed), ago(age)),
                (1, answer(201, outcome), ago(1)),
            ]);

            let trouble = only_trouble(&[traffic]).unwrap();

            assert_eq!(trouble.has_ended, expected, "{age} {outcome:?}");
            assert_eq!(trouble.severity == Severity::Note, expected);
        }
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

            let (fault, evidence) = collect(&routes, &[], NOW).pop_last().unwrap();
            let trouble = evidence.to_trouble(fault, "", NOW);

            assert_eq!(trouble.party, Party::Api);
            assert_eq!(trouble.severity, Severity::Problem, "{flood:?}");
        }
    }

    #[test]
    fn error_of_an_unprotected_request_is_a_trouble_only_in_shadow_mode() {
        for (mode, expected) in [
            (Mode::Off, false),
            (Mode::Enforce, false),
            (Mode::Shadow, true),
        ] {
            let traffic = Traffic {
                mode,
                ..route(&[(1, answer(501, Unprotected), ago(1))])
            };

            assert_eq!(only_trouble(&[traffic]).is_some(), expected, "{mode:?}");
        }
    }

    #[test]
    fn statuses_of_one_fault_count_together() {
        let routes = [route(&[
            (8, answer(201, Executed), ago(9)),
            (1, answer(502, NotExecuted), ago(1)),
            (1, answer(504, NotExecuted), ago(1)),
        ])];

        let faults = collect(&routes, &[], NOW);

        let severities = faults
            .iter()
            .map(|(fault, evidence)| evidence.severity(*fault));
        assert_eq!(Vec::from_iter(severities), [Severity::Problem; 2]);
    }

    #[test]
    fn ordinary_refusals_are_no_trouble() {
        for answer in [
            answer(402, Executed),
            answer(401, NotExecuted),
            refusal(409, ProblemType::InProgress),
            refusal(410, ProblemType::Cancelled),
            refusal(503, ProblemType::Draining),
        ] {
            assert!(only_trouble(&[route(&[(9, answer, ago(1))])]).is_none());
        }
    }
}
