//! Summarizes a run, and checks that it had enough load and faults for a pass to be meaningful.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    fmt::{self, Display, Write},
    time::Duration,
};

use super::{
    checker::{ResponseKind, Rule, Violation, classify, response_kind},
    fault_injector::{Fault, InjectedFault},
    history::{Attempt, AttemptResult, Failure, IdempotencyStatus, Operation, UpstreamRequest},
    upstream_behavior::Behavior,
};

/// The history and violations of one run.
#[derive(Debug)]
pub(crate) struct Report {
    pub(crate) name: String,
    pub(crate) seed: u64,
    pub(crate) elapsed: Duration,
    pub(crate) attempts: Vec<Attempt>,
    pub(crate) upstream_requests: Vec<UpstreamRequest>,
    pub(crate) injected: Vec<InjectedFault>,
    pub(crate) behavior_counts: HashMap<Behavior, usize>,
    /// The number of requests that reached the upstream on a reused connection.
    pub(crate) reuses: usize,
    pub(crate) violations: Vec<Violation>,
    /// The log lines that report data loss, which no fault causes.
    pub(crate) false_quarantines: Vec<String>,
    /// Requests received by the upstream that no client sent.
    pub(crate) unexpected_requests: Vec<String>,
}

/// The minimum activity required for a run to pass.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MinimumCoverage {
    pub(crate) operations: usize,
    pub(crate) faults: usize,
    /// The minimum count for each kind of fault.
    pub(crate) each_fault: usize,
    /// The minimum share of operations with an unknown outcome, per thousand.
    pub(crate) unknown_per_mille: usize,
}

/// How often each request won the race between an operation and its cancellation.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CancellationRaces {
    /// The delayed first request was answered `cancelled`.
    pub(crate) cancellation_first: usize,
    /// A cancellation got the replay.
    pub(crate) execution_first: usize,
}

impl Report {
    /// Returns the number of distinct caller and key pairs.
    pub(crate) fn operations(&self) -> usize {
        self.attempts
            .iter()
            .map(|attempt| attempt.operation)
            .collect::<BTreeSet<Operation>>()
            .len()
    }

    /// Returns how many operations were ever reported as unknown, and how many were still unknown
    /// at the end.
    pub(crate) fn unknown(&self) -> (usize, usize) {
        let mut last: BTreeMap<Operation, (Duration, bool, bool)> = BTreeMap::new();
        for attempt in self.attempts.iter().filter(|attempt| attempt.variant == 0) {
            let AttemptResult::Response(response) = &attempt.result else {
                continue;
            };
            let unknown = matches!(
                classify(response),
                Some(ResponseKind::Unknown | ResponseKind::ForwardedUnknown)
            ) || (classify(response) == Some(ResponseKind::Truncated)
                && response.idempotency_status == IdempotencyStatus::Unknown);
            let entry = last.entry(attempt.operation).or_default();
            entry.2 |= unknown;
            if attempt.sent >= entry.0 {
                (entry.0, entry.1) = (attempt.sent, unknown);
            }
        }
        let ever_unknown = last
            .values()
            .filter(|(_, _, ever_unknown)| *ever_unknown)
            .count();
        let still_unknown = last
            .values()
            .filter(|(_, still_unknown, _)| *still_unknown)
            .count();
        (ever_unknown, still_unknown)
    }

    /// Returns, for each occurrence of `fault`, the time from store recovery until a new request
    /// was executed. Sorted ascending.
    pub(crate) fn recovery_times(&self, fault: Fault) -> Vec<Duration> {
        let executed = |attempt: &&Attempt| {
            matches!(&attempt.result, AttemptResult::Response(response)
                if classify(response) == Some(ResponseKind::Executed))
        };
        let mut recovery_times: Vec<Duration> = self
            .injected
            .iter()
            .filter(|injected| injected.fault == fault)
            .filter_map(|injected| {
                let after = injected.store_recovered?;
                let served = self
                    .attempts
                    .iter()
                    .filter(|attempt| attempt.sent >= after)
                    .filter(executed)
                    .map(|attempt| attempt.ended);
                Some(served.min().map_or(Duration::MAX, |served| served - after))
            })
            .collect();
        recovery_times.sort();
        recovery_times
    }

    pub(crate) fn cancellation_races(&self) -> CancellationRaces {
        let mut by_operation: BTreeMap<Operation, Vec<&Attempt>> = BTreeMap::new();
        for attempt in &self.attempts {
            by_operation
                .entry(attempt.operation)
                .or_default()
                .push(attempt);
        }

        let mut races = CancellationRaces::default();
        for attempts in by_operation.values() {
            let first = attempts.iter().min_by_key(|attempt| attempt.id).unwrap();
            if response_kind(first) == Some(ResponseKind::Cancelled) {
                races.cancellation_first += 1;
            }

            let is_too_late = |attempt: &&Attempt| {
                attempt.is_cancellation && response_kind(attempt) == Some(ResponseKind::Replayed)
            };
            if attempts.iter().any(is_too_late) {
                races.execution_first += 1;
            }
        }
        races
    }

    pub(crate) fn violation_count(&self, rule: Rule) -> usize {
        self.violations
            .iter()
            .filter(|violation| violation.rule == rule)
            .count()
    }

    fn response_counts(&self) -> BTreeMap<ResponseKind, usize> {
        let mut counts = BTreeMap::new();
        for attempt in &self.attempts {
            if let AttemptResult::Response(response) = &attempt.result
                && let Some(kind) = classify(response)
            {
                *counts.entry(kind).or_default() += 1;
            }
        }
        counts
    }

    fn failure_count(&self, failure: Failure) -> usize {
        self.attempts
            .iter()
            .filter(|attempt| attempt.result == AttemptResult::Failed(failure))
            .count()
    }

    fn fault_counts(&self) -> BTreeMap<Fault, usize> {
        let mut kinds = BTreeMap::new();
        for injected in &self.injected {
            *kinds.entry(injected.fault).or_default() += 1;
        }
        kinds
    }

    /// Lists the ways in which the run falls short of `minimum`.
    pub(crate) fn coverage_shortfalls(
        &self,
        minimum: &MinimumCoverage,
        planned: &[Fault],
    ) -> Vec<String> {
        let mut shortfalls = Vec::new();
        let mut at_least = |label: &str, actual: usize, needed: usize| {
            if actual < needed {
                shortfalls.push(format!("{label}: {actual}, needed {needed}"));
            }
        };
        let operations = self.operations();
        at_least("operations", operations, minimum.operations);
        at_least("faults", self.injected.len(), minimum.faults);
        let kinds = self.fault_counts();
        for fault in planned {
            at_least(
                &format!("{fault:?}"),
                kinds.get(fault).copied().unwrap_or(0),
                minimum.each_fault,
            );
        }
        let idle = self
            .injected
            .iter()
            .filter(|injected| injected.in_flight == 0)
            .count();
        at_least(
            "faults with a keyed request in flight",
            self.injected.len() - idle,
            self.injected.len(),
        );
        at_least("attempts", self.attempts.len(), 3 * operations);
        at_least(
            "operations of unknown outcome",
            self.unknown().0,
            operations * minimum.unknown_per_mille / 1000,
        );
        shortfalls
    }

    /// The header of the Markdown table for [`Self::row`].
    pub(crate) const TABLE_HEADER: &'static str = "| run | seed | operations | requests | faults | \
         executed | outcome unknown | duplicates | changed responses | foreign responses | false \
         `not-executed` | lost records | not settled | other | time |\n\
         |---|---|---|---|---|---|---|---|---|---|---|---|---|---|---|";

    /// Formats the run as a Markdown table row.
    pub(crate) fn row(&self) -> String {
        let columns: [&dyn Display; 15] = [
            &self.name,
            &self.seed,
            &self.operations(),
            &self.attempts.len(),
            &self.injected.len(),
            &self
                .upstream_requests
                .iter()
                .filter(|request| request.executed)
                .count(),
            &self.unknown().0,
            &self.violation_count(Rule::DuplicateExecution),
            &self.violation_count(Rule::DifferentResponse),
            &self.violation_count(Rule::ForeignResponse),
            &self.violation_count(Rule::FalseNotExecuted),
            &self.violation_count(Rule::LostRecord),
            &self.violation_count(Rule::Unsettled),
            &[
                Rule::PhantomExecution,
                Rule::FalseMismatch,
                Rule::FalseCancelled,
                Rule::InvalidResponse,
            ]
            .map(|rule| self.violation_count(rule))
            .iter()
            .sum::<usize>(),
            &format!("{} s", self.elapsed.as_secs()),
        ];
        columns.iter().fold(String::from("|"), |mut row, column| {
            let _ = write!(row, " {column} |");
            row
        })
    }

    /// Formats the attempts, upstream requests and faults of one operation in time order.
    pub(crate) fn timeline(&self, operation: Operation) -> String {
        let mut events: Vec<(Duration, String)> = Vec::new();
        for attempt in self
            .attempts
            .iter()
            .filter(|attempt| attempt.operation == operation)
        {
            let Attempt {
                id,
                variant,
                proxy,
                result,
                ..
            } = attempt;
            events.push((
                attempt.sent,
                format!("attempt {id} (variant {variant}) sent to instance {proxy}"),
            ));
            events.push((attempt.ended, format!("attempt {id} ended: {result:?}")));
        }
        for request in self
            .upstream_requests
            .iter()
            .filter(|request| request.operation == operation)
        {
            events.push((request.at, format!("upstream: {request:?}")));
        }
        let (from, to) = (
            events.iter().map(|(at, _)| *at).min(),
            events.iter().map(|(at, _)| *at).max(),
        );
        for injected in &self.injected {
            if Some(injected.ended) >= from && Some(injected.started) <= to {
                events.push((
                    injected.started,
                    format!("{:?} until {:?}", injected.fault, injected.ended),
                ));
            }
        }
        events.sort();
        events
            .iter()
            .fold(format!("{operation}:\n"), |mut timeline, (at, event)| {
                let _ = writeln!(timeline, "  {:9.3} {event}", at.as_secs_f64());
                timeline
            })
    }

    /// Asserts that there are no violations and that coverage is sufficient. On failure, prints the
    /// timelines of the first violations.
    #[track_caller]
    pub(crate) fn assert_passed(&self, minimum: &MinimumCoverage, planned: &[Fault]) {
        let mut errors: Vec<String> =
            [&self.unexpected_requests[..], &self.false_quarantines].concat();
        errors.extend(self.violations.iter().take(40).map(ToString::to_string));
        let operations: BTreeSet<Operation> = self
            .violations
            .iter()
            .take(5)
            .map(|violation| violation.operation)
            .collect();
        errors.extend(operations.iter().map(|operation| self.timeline(*operation)));
        errors.extend(
            self.coverage_shortfalls(minimum, planned)
                .into_iter()
                .map(|reason| format!("insufficient coverage: {reason}")),
        );
        let seed = self.seed;
        assert!(
            errors.is_empty(),
            "{self}\nseed {seed}: {} violations\n{}",
            self.violations.len(),
            errors.join("\n")
        );
    }
}

impl Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (ever_unknown, still_unknown) = self.unknown();
        writeln!(
            f,
            "{}, ONCEGATE_SOAK_SEED={}, {:.1} s",
            self.name,
            self.seed,
            self.elapsed.as_secs_f64()
        )?;
        let requests = self.attempts.len();
        writeln!(
            f,
            "  operations {} (different caller and key), requests {requests}",
            self.operations()
        )?;
        let executed = self
            .upstream_requests
            .iter()
            .filter(|request| request.executed)
            .count();
        writeln!(
            f,
            "  at the upstream: {} requests, {executed} executions",
            self.upstream_requests.len()
        )?;
        writeln!(
            f,
            "  outcome unknown: {ever_unknown} operations, {still_unknown} still unknown at the end"
        )?;
        let responses: Vec<String> = self
            .response_counts()
            .iter()
            .map(|(kind, n)| format!("{kind:?} {n}"))
            .collect();
        let failure_kinds = [
            Failure::Refused,
            Failure::ConnectionLost,
            Failure::Abandoned,
            Failure::TimedOut,
        ];
        let failures: Vec<String> = failure_kinds
            .iter()
            .map(|&reason| format!("{reason:?} {}", self.failure_count(reason)))
            .collect();
        writeln!(
            f,
            "  responses: {}; failures: {}",
            responses.join(", "),
            failures.join(", ")
        )?;
        let least = self
            .injected
            .iter()
            .map(|injected| injected.in_flight)
            .min()
            .unwrap_or(0);
        let kinds: Vec<String> = self
            .fault_counts()
            .iter()
            .map(|(fault, n)| format!("{fault:?} {n}"))
            .collect();
        writeln!(
            f,
            "  faults {} (in flight at each: {least} or more): {}",
            self.injected.len(),
            kinds.join(", ")
        )?;
        for fault in [Fault::Failover, Fault::KillStore, Fault::SuspendStore] {
            let recovery_times: Vec<String> = self
                .recovery_times(fault)
                .iter()
                .map(|time| format!("{:.2}", time.as_secs_f64()))
                .collect();
            if !recovery_times.is_empty() {
                writeln!(
                    f,
                    "  {fault:?}: executing again after {} s",
                    recovery_times.join(", ")
                )?;
            }
        }
        let mut behavior_counts: Vec<_> = self
            .behavior_counts
            .iter()
            .map(|(behavior, n)| format!("{behavior:?} {n}"))
            .collect();
        behavior_counts.sort();
        writeln!(f, "  upstream: {}", behavior_counts.join(", "))?;
        writeln!(f, "  requests on reused connections: {}", self.reuses)?;
        let mut by_rule: BTreeMap<Rule, usize> = BTreeMap::new();
        for violation in &self.violations {
            *by_rule.entry(violation.rule).or_default() += 1;
        }
        write!(f, "  violations: {} {by_rule:?}", self.violations.len())
    }
}
