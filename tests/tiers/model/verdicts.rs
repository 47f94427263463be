//! An operator's verdict on a request that the upstream has answered with 500. It is applied with
//! the real `operator::decide`, at any later time, and more than once.

use http::StatusCode;
use oncegate_core::idempotency::{
    SwapResult,
    protocol::{
        claim::Attempt,
        operator::{self, Lookup, OperatorAction, Resolution, Seen},
        swap::Transition,
    },
};

use super::{
    Mutant, Protocol, Step,
    state::{Event, Invariant, ModelRecord, UpstreamState, Verdict, World},
    store::response_for,
};

impl Protocol {
    pub(super) fn fail(&self, world: &mut World, attempt: u8) {
        let token = world.token(attempt);
        world.budget.errors -= 1;
        world.failed |= 1 << token;

        let outcome = Self::response_outcome(token, StatusCode::INTERNAL_SERVER_ERROR);
        self.finish(world, attempt, outcome);
    }

    pub(super) fn verdict_steps(&self, world: &World, steps: &mut Vec<Step>) {
        match world.verdict {
            None => self.check_steps(world, steps),
            Some(Verdict { read: Some(_), .. }) => steps.push(Step::VerdictWrites),
            Some(Verdict { read: None, .. }) => {
                if world.budget.verdicts > 0 && self.current(world).is_some() {
                    steps.push(Step::VerdictReads);
                }
            }
        }
    }

    /// Adds each verdict that can be true. The record may still be unknown, with the error on its
    /// way to the store.
    fn check_steps(&self, world: &World, steps: &mut Vec<Step>) {
        let (Some(record), Some(current)) = (world.record, self.current(world)) else {
            return;
        };
        let can_be_resolved = record.is_completed() || current.is_outcome_unknown();
        if world.budget.verdicts == 0 || !world.has_failed(record.token) || !can_be_resolved {
            return;
        }

        // The operator looks for the operation, which an attempt before a takeover may have
        // executed too.
        let may_be_unexecuted = match world.upstream_state(record.token) {
            UpstreamState::Unsent => world.executions(world.period) == 0,
            UpstreamState::Sent { .. } => world.executions(world.period) == 1,
            UpstreamState::Executed { .. } => false,
        };
        if may_be_unexecuted {
            steps.push(Step::OperatorChecks { executed: false });
        }
        if world.upstream_state(record.token).may_have_executed() {
            steps.push(Step::OperatorChecks { executed: true });
        }
    }

    pub(super) fn operator_checks(world: &mut World, executed: bool) {
        let seen = world.record.expect("the operator has seen a record");
        if !executed {
            world.set_upstream_state(seen.token, UpstreamState::Unsent);
        }

        world.verdict = Some(Verdict {
            seen: ModelRecord { idle: 0, ..seen },
            executed,
            read: None,
        });
    }

    pub(super) fn verdict_reads(world: &mut World) {
        world.budget.verdicts -= 1;
        world.verdict.as_mut().expect("a verdict").read = world.record;
    }

    /// Decides on the record that was read, which may have changed since, and writes.
    pub(super) fn verdict_writes(&self, world: &mut World) {
        let verdict = world.verdict.as_mut().expect("a verdict");
        let read = verdict.read.take().expect("a record that was read");
        let verdict = *verdict;

        let as_read = World {
            record: Some(read),
            ..world.clone()
        };
        let stored = self.current(&as_read).expect("the record had not expired");
        let action = self.action(verdict, read);
        let token = self.claims.last().expect("the operator's claim").token;
        let Ok((expect, write)) = operator::decide(&action, Lookup::Record(&stored), token) else {
            if verdict.seen.token != read.token {
                world.event = Event::VerdictRefusedForLaterAttempt;
            } else if read.is_completed() && !verdict.seen.is_completed() {
                world.event = Event::VerdictRefusedForLateError;
            }
            return;
        };

        let (replaced, before) = (world.record, self.current(world));
        let waits = Transition::new(expect, &write).kind.needs_replication();
        if self.swap(world, expect, write) != SwapResult::Applied {
            return;
        }
        if !verdict.executed {
            world.responses[usize::from(world.period)] = None;
        }
        if verdict.seen.is_completed() {
            world.event = Event::StoredErrorResolved {
                executed: verdict.executed,
            };
        }

        self.check_invariants(world, expect, before.as_ref());
        if waits {
            world.replicate();
        }
        let is_as_seen = replaced.is_some_and(|record| {
            record.token == verdict.seen.token
                && record.is_completed() == verdict.seen.is_completed()
        });
        if !is_as_seen {
            world.event = Event::Violated(Invariant::VerdictAsSeen);
        }
    }

    fn action(&self, verdict: Verdict, read: ModelRecord) -> OperatorAction {
        let mut seen = verdict.seen;
        if self.mutant == Some(Mutant::VerdictIgnoresAttempt) {
            seen.token = read.token;
        }
        if self.mutant == Some(Mutant::VerdictIgnoresState) {
            seen.state = read.state;
        }

        let claim = self.claim(seen.token);
        let attempt = Attempt::new(claim.token, claim.started_at);
        let resolution = if verdict.executed {
            Resolution::Executed(Some(response_for(verdict.seen.token)))
        } else {
            Resolution::NotExecuted
        };

        if seen.is_completed() {
            OperatorAction::Resolve(Seen::StoredError(attempt), resolution)
        } else {
            OperatorAction::Resolve(Seen::Unknown(Some(attempt)), resolution)
        }
    }
}
