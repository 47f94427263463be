//! Drives the real `Acquire` state machine, and simulates the I/O that the proxy performs for each
//! of its steps.

use std::{sync::LazyLock, time::Duration};

use http::{HeaderMap, Method, StatusCode};
use oncegate_core::idempotency::{
    Disposition, Expect, Intent, Outcome, Policy, ProbePlan, Rejection, RequestHead, StoreFailure,
    StoredResponse, SwapResult,
    policy::{OnUnknown, transport::Transport},
    protocol::{
        acquire::{self, Acquire, ProbeOutcome, Situation, UpstreamAccess},
        decide::{self, LocalExecution},
    },
};

use super::{
    Mutant, Protocol, RequestKind,
    state::{
        Age, Command, EXPIRED, Event, Invariant, LEASE, MAX_CLAIMS, OVER_HALF_LEASE, Precondition,
        RequestPhase, SETTLE, StoreOp, Token, UpstreamState, World,
    },
    store::{response_for, response_token, seconds},
};

const STORE_TIMEOUT: acquire::Event = acquire::Event::StoreFailed(StoreFailure::Indeterminate);

static NO_HEADERS: LazyLock<HeaderMap> = LazyLock::new(HeaderMap::new);

impl Protocol {
    pub(super) fn arrive(&self, world: &mut World, attempt: u8) {
        let intent = if self.mutant == Some(Mutant::CancelsWithoutProof) {
            Intent::Execute
        } else {
            self.clients[usize::from(attempt)].intent
        };
        *world.machine(attempt) = Acquire::new(&self.policy, intent);
        self.start(world, attempt);
    }

    fn start(&self, world: &mut World, attempt: u8) {
        self.report(world, attempt, acquire::Event::Start);
    }

    /// Reports the result of a step whose duration does not matter. Omitting it reduces the state
    /// space.
    pub(super) fn report(&self, world: &mut World, attempt: u8, event: acquire::Event) {
        self.report_after(world, attempt, event, Duration::ZERO);
    }

    /// Passes `event` to the attempt's state machine and begins the step that it returns.
    pub(super) fn report_after(
        &self,
        world: &mut World,
        attempt: u8,
        event: acquire::Event,
        elapsed: Duration,
    ) {
        let token = world.token(attempt);
        let mut request = self.claim(token).request.clone();
        let mut holder = None;
        if let acquire::Event::Found(Some(current)) = &event {
            holder = Some(current.record.token.0[0]);
            if self.mutant == Some(Mutant::NoFingerprint) {
                request.fingerprint = current.record.fingerprint;
            }
        }
        let situation = Situation {
            policy: &self.policy,
            request: &request,
            elapsed,
            local: self.local_execution(world, attempt),
            exceeded_limit: None,
            upstream: if self.mutant == Some(Mutant::WaitsWithClaim) {
                UpstreamAccess::Up
            } else {
                world.upstream_access(attempt)
            },
        };
        let step = world.machine(attempt).next(event, &situation);
        if let Some(holder) = holder {
            if !self.is_keyless() {
                self.check_mismatch(world, token, holder, &step);
            } else if self.kind(holder) == self.kind(token) {
                world.attempts[usize::from(attempt)].repeats = Some(holder);
            }
        }
        self.perform(world, attempt, step, holder);
    }

    /// Begins `step`. `holder` is the token of the record that the attempt has just read.
    fn perform(&self, world: &mut World, attempt: u8, step: acquire::Step, holder: Option<Token>) {
        let token = world.token(attempt);
        match step {
            acquire::Step::Claim { expect, previous } => {
                Self::send_claim(
                    world,
                    attempt,
                    to_precondition(expect),
                    previous.map(|record| record.token.0[0]),
                );
            }
            acquire::Step::Read => world.set_phase(attempt, RequestPhase::Reading),
            // No scenario has both local executions and data loss, so there is no record to
            // recreate.
            acquire::Step::Renew => self.report(world, attempt, acquire::Event::Done),
            acquire::Step::Wait(_) => world.set_phase(attempt, RequestPhase::Waiting),
            acquire::Step::WaitForUpstream { need, .. } => {
                world.grant(attempt, UpstreamAccess::Down);
                world.set_phase(attempt, RequestPhase::WaitingForUpstream(need));
            }
            acquire::Step::MarkExpired(record) => {
                world.set_phase(attempt, RequestPhase::MarkingUnknown);
                world.send(Command {
                    token,
                    op: StoreOp::MarkLeaseExpired {
                        holder: record.token.0[0],
                    },
                    awaited: true,
                });
            }
            acquire::Step::Probe(_) => {
                let holder = holder.expect("a probe follows a read");
                world.set_phase(
                    attempt,
                    RequestPhase::Probing {
                        holder,
                        age: 0,
                        is_stale: false,
                    },
                );
            }
            acquire::Step::Resolve(record, response) => {
                let holder = record.token.0[0];
                assert_eq!(
                    response,
                    response_for(holder),
                    "the stored response must be the probe's"
                );
                world.set_phase(attempt, RequestPhase::Resolving);
                world.send(Command {
                    token,
                    op: StoreOp::Resolve { holder },
                    awaited: true,
                });
            }
            acquire::Step::ConfirmCancellation(record) => {
                self.confirm_cancellation(world, attempt, record.token.0[0]);
            }
            acquire::Step::Execute => {
                // If the state machine executes without having claimed, proceed so that the
                // properties detect it.
                let age = if let RequestPhase::Claiming { age } = world.phase(attempt) {
                    age
                } else {
                    0
                };
                world.set_phase(attempt, RequestPhase::Claimed { age });
            }
            // The release may be delayed, and is then repeated in the background.
            acquire::Step::Release => {
                world.send(Command {
                    token,
                    op: StoreOp::Release,
                    awaited: false,
                });
                self.report(world, attempt, acquire::Event::Done);
                world.event = Event::UnsafeClaimReleased;
            }
            acquire::Step::Replay(response) => {
                let is_error = response.status == Some(StatusCode::INTERNAL_SERVER_ERROR);
                let response = response_token(&response);
                let is_correct = world.responses[usize::from(world.period)] == Some(response)
                    && (is_error || world.upstream_state(response).may_have_executed())
                    && self.kind(response) == self.kind(token);
                world.event = if is_correct {
                    Event::Replayed
                } else {
                    Event::Violated(Invariant::CorrectReplay)
                };
                world.set_phase(attempt, RequestPhase::Done);
            }
            acquire::Step::Reject(Rejection::Cancelled) => {
                if !self.is_cancellation(token) {
                    world.event = Event::StoppedByCancellation;
                }
                Self::answer_cancelled(world);
                world.set_phase(attempt, RequestPhase::Done);
            }
            acquire::Step::Reject(Rejection::WindowEnded) => {
                world.event = Event::RetryOutlivedWindow;
                world.set_phase(attempt, RequestPhase::Done);
            }
            acquire::Step::Reject(_) => world.set_phase(attempt, RequestPhase::Done),
            acquire::Step::Bypass => panic!("no modelled configuration allows {step:?}"),
        }
    }

    /// Returns the state of another attempt that is executing on the same instance.
    fn local_execution(&self, world: &World, attempt: u8) -> Option<LocalExecution> {
        if !self.tracks_local_executions {
            return None;
        }
        let is_local =
            |other: &u8| *other != attempt && self.instance_of(*other) == self.instance_of(attempt);
        self.attempts()
            .filter(is_local)
            .map(|other| world.phase(other))
            .find_map(|phase| {
                if matches!(
                    phase,
                    RequestPhase::Claimed { .. } | RequestPhase::Executing { .. }
                ) {
                    Some(LocalExecution::Executing)
                } else {
                    (phase == RequestPhase::Finishing).then_some(LocalExecution::Persisting)
                }
            })
    }

    /// Sends a claim with the attempt's next token.
    fn send_claim(world: &mut World, attempt: u8, expect: Precondition, previous: Option<Token>) {
        let state = &mut world.attempts[usize::from(attempt)];
        if state.phase != RequestPhase::Idle {
            state.claim_index += 1;
        }
        if state.claim_index == MAX_CLAIMS {
            // The model's bound is lower than the state machine's own retry limit.
            return world.set_phase(attempt, RequestPhase::Done);
        }
        world.set_phase(attempt, RequestPhase::Claiming { age: 0 });
        let token = world.token(attempt);
        world.previous[usize::from(token)] = previous;
        if let Precondition::Completed(_) = expect {
            world.window_enders |= 1 << token;
        }
        world.send(Command {
            token,
            op: StoreOp::Claim { expect },
            awaited: true,
        });
    }

    /// Handles the store's reply to an awaited command.
    pub(super) fn handle_reply(&self, world: &mut World, command: Command, result: SwapResult) {
        let attempt = command.token / MAX_CLAIMS;
        let is_conflict = matches!(result, SwapResult::Conflict { .. });
        let is_missing = matches!(result, SwapResult::Conflict { current: None });
        let event = match command.op {
            StoreOp::Claim { .. } if self.mutant == Some(Mutant::LoserRuns) => acquire::Event::Done,
            StoreOp::Claim { .. } => {
                let event = acquire::Event::from_claim(self.claim(command.token), result);
                let is_unsafe =
                    world.suspension.is_some() && self.mutant != Some(Mutant::RunsUnsafeClaim);
                if is_unsafe && matches!(event, acquire::Event::Done) {
                    acquire::Event::StoreFailed(StoreFailure::UnsafeClaim)
                } else {
                    event
                }
            }
            StoreOp::MarkLeaseExpired { .. }
            | StoreOp::Resolve { .. }
            | StoreOp::ConfirmCancellation { .. }
                if is_conflict =>
            {
                acquire::Event::Conflict
            }
            StoreOp::MarkLeaseExpired { .. }
            | StoreOp::Resolve { .. }
            | StoreOp::ConfirmCancellation { .. } => acquire::Event::Done,
            StoreOp::Complete if self.is_cancellation(command.token) => {
                return self.end_cancellation(world, attempt, &result);
            }
            StoreOp::Renew { .. } | StoreOp::Complete | StoreOp::MarkUnknown | StoreOp::Release => {
                return world.set_phase(attempt, RequestPhase::Done);
            }
        };
        if is_missing {
            world.event = Event::RecordDisappeared;
            if self.mutant == Some(Mutant::RunsUnclaimed) {
                return world.set_phase(attempt, RequestPhase::Claimed { age: 0 });
            }
        } else if is_conflict && event == acquire::Event::Done {
            world.event = Event::ClaimRecovered;
        }
        self.report(world, attempt, event);
    }

    /// Checks that a different credential or request is rejected, whatever the record's state.
    fn check_mismatch(&self, world: &mut World, token: Token, holder: Token, step: &acquire::Step) {
        let (owner, mine) = (self.kind(holder), self.kind(token));
        if owner == mine {
            return;
        }
        let (expected, event) =
            if owner == RequestKind::OtherCredential || mine == RequestKind::OtherCredential {
                (Rejection::CallerChanged, Event::OtherCredentialRejected)
            } else {
                (Rejection::KeyReused, Event::MismatchRejected)
            };
        world.event = if *step == acquire::Step::Reject(expected) {
            event
        } else {
            Event::Violated(Invariant::Mismatch)
        };
    }

    /// Times out `command`, which remains in the network. Delivering it immediately afterwards
    /// models a lost reply.
    pub(super) fn delay(&self, world: &mut World, command: Command) {
        world.take(command);
        world.send(Command {
            awaited: false,
            ..command
        });
        match command.op {
            StoreOp::Claim { expect } => {
                if let RequestPhase::Claiming { age } = world.phase(command.token / MAX_CLAIMS) {
                    world.set_phase(
                        command.token / MAX_CLAIMS,
                        RequestPhase::ClaimTimedOut { expect, age },
                    );
                }
            }
            // Outcome writes are retried for as long as the process runs.
            StoreOp::Complete | StoreOp::MarkUnknown | StoreOp::Release => world.send(command),
            // The request is rejected if one of these writes fails.
            StoreOp::MarkLeaseExpired { .. }
            | StoreOp::Renew { .. }
            | StoreOp::Resolve { .. }
            | StoreOp::ConfirmCancellation { .. } => {
                self.report(world, command.token / MAX_CLAIMS, STORE_TIMEOUT);
            }
        }
    }

    /// Resends a timed-out claim with the same token.
    pub(super) fn resend_claim(&self, world: &mut World, attempt: u8) {
        let RequestPhase::ClaimTimedOut { expect, age } = world.phase(attempt) else {
            return;
        };
        let age = if self.mutant == Some(Mutant::ResendResetsLeaseAge) {
            0
        } else {
            age
        };
        world.set_phase(attempt, RequestPhase::Claiming { age });
        world.send(Command {
            token: world.token(attempt),
            op: StoreOp::Claim { expect },
            awaited: true,
        });
    }

    /// Stops resending a claim, and releases it in the background in case it was written.
    pub(super) fn give_up(&self, world: &mut World, attempt: u8) {
        world.send(Command {
            token: world.token(attempt),
            op: StoreOp::Release,
            awaited: false,
        });
        self.report(world, attempt, STORE_TIMEOUT);
    }

    /// The dispatch guard: a request may be sent only while at least half of its lease remains.
    pub(super) fn may_send(&self, age: u8) -> bool {
        age * 2 <= LEASE || self.mutant == Some(Mutant::NoDispatchGuard)
    }

    /// Releases a claim that failed the dispatch guard or found the upstream down, and starts over.
    pub(super) fn reclaim(&self, world: &mut World, attempt: u8) {
        world.event = Event::DispatchBlocked;
        world.send(Command {
            token: world.token(attempt),
            op: StoreOp::Release,
            awaited: false,
        });
        self.start(world, attempt);
    }

    pub(super) fn probe_executed(&self, world: &mut World, attempt: u8) {
        let RequestPhase::Probing { holder, .. } = world.phase(attempt) else {
            return;
        };
        if let Some(period) = world.upstream_state(holder).period() {
            world.set_upstream_state(holder, UpstreamState::Executed { period });
        }
        self.report(
            world,
            attempt,
            acquire::Event::Probed(ProbeOutcome::Executed(response_for(holder))),
        );
    }

    /// Handles a "not executed" result. It is true now, unless the probe has met an outage, but
    /// final only once the request is older than `SETTLE`.
    pub(super) fn probe_not_executed(&self, world: &mut World, attempt: u8) {
        let RequestPhase::Probing {
            holder,
            age,
            is_stale,
        } = world.phase(attempt)
        else {
            return;
        };

        let is_true = !is_stale && !world.is_upstream_down;
        match world.upstream_state(holder) {
            UpstreamState::Sent { age, .. } if age >= SETTLE && is_true => {
                world.set_upstream_state(holder, UpstreamState::Unsent)
            }
            UpstreamState::Unsent | UpstreamState::Sent { .. } | UpstreamState::Executed { .. } => {
            }
        }

        let outcome = if is_stale && self.mutant != Some(Mutant::TrustsStaleProbe) {
            ProbeOutcome::Stale
        } else {
            ProbeOutcome::NotExecuted
        };
        self.report_after(
            world,
            attempt,
            acquire::Event::Probed(outcome),
            seconds(age),
        );
    }

    pub(super) fn response_timeout(&self, world: &mut World, attempt: u8) {
        world.budget.response_timeouts -= 1;
        if self.mutant == Some(Mutant::ReleaseOnTimeout) {
            world.send(Command {
                token: world.token(attempt),
                op: StoreOp::Release,
                awaited: true,
            });
            world.set_phase(attempt, RequestPhase::Finishing);
        } else {
            world.set_phase(attempt, RequestPhase::Executing { timed_out: true });
        }
    }

    /// Sends the write that completes a cancellation's claim.
    pub(super) fn send_cancellation(&self, world: &mut World, attempt: u8) {
        world.set_phase(attempt, RequestPhase::Finishing);
        world.send(Command {
            token: world.token(attempt),
            op: StoreOp::Complete,
            awaited: true,
        });

        if self.mutant == Some(Mutant::CancelledBeforeStored) {
            Self::answer_cancelled(world);
        }
    }

    /// Handles the store's reply to that write. Unless it was applied, the client gets 503.
    fn end_cancellation(&self, world: &mut World, attempt: u8, result: &SwapResult) {
        let is_takeover = world.previous[usize::from(world.token(attempt))].is_some();
        world.set_phase(attempt, RequestPhase::Done);

        let is_stored = match result {
            SwapResult::Applied | SwapResult::Recreated => true,
            SwapResult::Conflict { .. } => self.mutant == Some(Mutant::CancelledAlthoughFenced),
        };
        if !is_stored {
            world.event = Event::CancellationFenced;
            return;
        }

        world.event = if is_takeover {
            Event::CancelledAfterTakeover
        } else {
            Event::Cancelled
        };
        Self::answer_cancelled(world);
    }

    fn confirm_cancellation(&self, world: &mut World, attempt: u8, holder: Token) {
        if self.mutant == Some(Mutant::CancelledBeforeReplicated) {
            return self.report(world, attempt, acquire::Event::Done);
        }

        world.set_phase(attempt, RequestPhase::Resolving);
        world.send(Command {
            token: world.token(attempt),
            op: StoreOp::ConfirmCancellation { holder },
            awaited: true,
        });
    }

    fn answer_cancelled(world: &mut World) {
        world.is_reported_cancelled = true;
        if world.executions(world.period) > 0 {
            world.event = Event::Violated(Invariant::CancelledIsTrue);
        }
    }

    /// Drops a cancellation's claim guard, whose release then races with the pending write.
    pub(super) fn disconnect(world: &mut World, attempt: u8) {
        world.budget.disconnects -= 1;
        let pending = Command {
            token: world.token(attempt),
            op: StoreOp::Complete,
            awaited: true,
        };

        world.take(pending);
        for op in [StoreOp::Complete, StoreOp::Release] {
            world.send(Command {
                op,
                awaited: false,
                ..pending
            });
        }
        world.set_phase(attempt, RequestPhase::Done);
    }

    pub(super) fn send_request(&self, world: &mut World, attempt: u8) {
        let token = world.token(attempt);
        let is_takeover = world.previous[usize::from(token)].is_some() && !world.ends_window(token);
        match world.upstream_access(attempt) {
            UpstreamAccess::Up | UpstreamAccess::Down => {}
            UpstreamAccess::Trial if is_takeover => {
                world.event = Event::Violated(Invariant::TrialIsNew);
            }
            access @ (UpstreamAccess::Resumed | UpstreamAccess::Trial) => {
                world.event = Event::SentAfterWait(access);
            }
        }
        if world.is_reported_cancelled {
            world.event = Event::Violated(Invariant::CancelledIsFinal);
        }
        if let Some(first) = world.attempts[usize::from(attempt)].repeats
            && world.upstream_state(first).may_have_executed()
            && !is_takeover
        {
            world.event = Event::Violated(Invariant::KnownRetryNeverRuns);
        }

        // Only probes depend on the request's age. Using a constant otherwise reduces the state
        // space.
        let age = if matches!(self.unknown, OnUnknown::Probe(_)) {
            0
        } else {
            EXPIRED
        };
        world.set_upstream_state(
            world.token(attempt),
            UpstreamState::Sent {
                period: world.period,
                age,
            },
        );
        world.set_phase(attempt, RequestPhase::Executing { timed_out: false });
    }

    /// Sends the write that stores the outcome of an upstream call.
    pub(super) fn finish(&self, world: &mut World, attempt: u8, outcome: Outcome<'_>) {
        let lost = matches!(outcome, Outcome::Lost(_));
        let request = RequestHead {
            method: &Method::POST,
            authority: "",
            target: "/",
            headers: &NO_HEADERS,
        };
        let op = match decide::on_outcome(&self.policy, &request, Transport::Plain, outcome) {
            Disposition::Unknown { .. }
                if lost && self.mutant == Some(Mutant::ReleaseOnLostResponse) =>
            {
                StoreOp::Release
            }
            Disposition::Complete(response) => {
                assert_eq!(
                    response,
                    self.completion(world, world.token(attempt)),
                    "the stored response must be the one received"
                );
                StoreOp::Complete
            }
            Disposition::Release => StoreOp::Release,
            Disposition::Unknown { .. } => StoreOp::MarkUnknown,
        };
        world.set_phase(attempt, RequestPhase::Finishing);
        world.send(Command {
            token: world.token(attempt),
            op,
            awaited: true,
        });
    }

    pub(super) fn response_outcome(token: Token, status: StatusCode) -> Outcome<'static> {
        let response = StoredResponse {
            status: Some(status),
            ..response_for(token)
        };
        Outcome::Responded {
            status,
            headers: &NO_HEADERS,
            content: None,
            response,
        }
    }

    /// An acknowledged renewal restarts the lease from the time the renewal was sent.
    pub(super) fn handle_renewal(world: &mut World, command: Command, result: &SwapResult) {
        let attempt = command.token / MAX_CLAIMS;
        let (StoreOp::Renew { age: sent }, SwapResult::Applied | SwapResult::Recreated) =
            (command.op, result)
        else {
            return;
        };
        if let RequestPhase::Claimed { age } = world.phase(attempt)
            && world.token(attempt) == command.token
        {
            world.set_phase(attempt, RequestPhase::Claimed { age: age.min(sent) });
        }
    }
}

fn to_precondition(expect: Expect) -> Precondition {
    match expect {
        Expect::Absent => Precondition::Absent,
        Expect::OutcomeUnknown(holder) => Precondition::OutcomeUnknown(holder.0[0]),
        Expect::UnknownFor(holder, min_age) => {
            // Model ages are whole seconds, so rounding up does not change which records match.
            let min_age =
                Age::try_from(min_age.as_millis().div_ceil(1000)).expect("ages are small");
            Precondition::UnknownFor(holder.0[0], min_age)
        }
        Expect::Completed(holder) => Precondition::Completed(holder.0[0]),
        Expect::HeldBy(_) | Expect::AnyState(_) | Expect::Unreadable => {
            panic!("a claim cannot expect {expect:?}")
        }
    }
}

pub(super) fn mutate_policy(policy: Policy, mutant: Option<Mutant>) -> Policy {
    match mutant {
        Some(Mutant::TakeoverOnHold) => Policy {
            unknown: OnUnknown::Retry,
            ..policy
        },
        Some(Mutant::ProbeWithoutSettle) if let OnUnknown::Probe(plan) = &policy.unknown => {
            Policy {
                unknown: OnUnknown::Probe(ProbePlan {
                    settle: Some(Duration::ZERO),
                    ..plan.clone()
                }),
                ..policy
            }
        }
        Some(_) | None => policy,
    }
}

const _: () = assert!(OVER_HALF_LEASE * 2 > LEASE && OVER_HALF_LEASE < LEASE);
