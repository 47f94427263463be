//! A step-by-step model of the proxy's request loop, built on the real decision functions.
//!
//! Every write is checked against the invariants when the store applies it.

use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;
use oncegate::idempotency::{
    Claim, Decision, Expect, Outcome, Policy, Record, RecordSlot, Rejection, Settlement, State, StoreTime, StoredBody,
    StoredRecord, StoredResponse, SwapResult, UnknownReason, Write, decide, policy::OnUnknown,
};

use super::{
    Mutant, Protocol, RequestKind,
    state::{
        Age, Command, Event, Invariant, LEASE, MAX_CLAIMS, ModelRecord, OVER_HALF_LEASE, Phase, Precondition,
        RecordState, SETTLE, StoreOp, Token, UpstreamState, World,
    },
};

/// The store's clock. It is constant, because the model tracks ages instead of timestamps.
const NOW: StoreTime = StoreTime(Duration::from_secs(1_000));

impl Protocol {
    // Conversion from model state to the real types

    pub(super) fn claim(&self, token: Token) -> &Claim {
        &self.claims[usize::from(token)]
    }

    pub(super) fn kind(&self, token: Token) -> RequestKind {
        self.clients[usize::from(token / MAX_CLAIMS)].kind
    }

    /// Returns the claim for `token`, including the record that it takes over.
    fn claim_with_previous(&self, world: &World, token: Token) -> Claim {
        let drops_previous = self.mutant == Some(Mutant::NoRestore);
        let previous = world.previous[usize::from(token)].filter(|_| !drops_previous);
        let previous = previous.map(|holder| Box::new(self.claim(holder).record(State::Claimed)));
        Claim { previous, ..self.claim(token).clone() }
    }

    fn record_slot(&self, world: &World) -> RecordSlot {
        world.record.map_or_else(RecordSlot::default, |stored| {
            let state = match stored.state {
                RecordState::Claimed => State::Claimed,
                RecordState::Completed(response) => State::Completed(response_for(response)),
                RecordState::Unknown => State::Unknown { reason: UnknownReason::ResponseLost, response: None },
            };
            let record = self.mutate_record(self.claim(stored.token).record(state));
            RecordSlot::new(record, StoreTime(NOW.0 - Duration::from_secs(stored.idle.into())))
        })
    }

    pub(super) fn current(&self, world: &World) -> Option<StoredRecord> {
        self.record_slot(world).get(NOW)
    }

    fn mutate_record(&self, record: Record) -> Record {
        match self.mutant {
            Some(mutant) => mutant.mutate_record(record),
            None => record,
        }
    }

    // Store

    /// Applies `command` to the record.
    pub(super) fn deliver(&self, world: &mut World, command: Command) -> SwapResult {
        let claim = &self.claim_with_previous(world, command.token);
        let mine = Expect::HeldBy(claim.token);
        let (expect, write) = match command.op {
            StoreOp::Claim { expect: Precondition::Absent } => (Expect::Absent, claim.acquire()),
            StoreOp::Claim { expect: Precondition::OutcomeUnknown(holder) } => {
                (Expect::OutcomeUnknown(self.claim(holder).token), claim.acquire())
            }
            StoreOp::Claim { expect: Precondition::UnknownFor(holder, min_age) } => {
                (Expect::UnknownFor(self.claim(holder).token, seconds(min_age)), claim.acquire())
            }
            StoreOp::Renew { .. } => (mine, claim.renew()),
            StoreOp::Complete => (mine, claim.settle(Settlement::Complete(response_for(command.token)))),
            StoreOp::MarkUnknown => {
                (mine, claim.settle(Settlement::Unknown { reason: UnknownReason::ResponseLost, response: None }))
            }
            StoreOp::Release => (mine, claim.settle(Settlement::Release)),
            StoreOp::MarkLeaseExpired { holder } => {
                let expired = self.claim(holder).record(State::Claimed).with_lease_expired();
                (Expect::OutcomeUnknown(expired.token), Write::MarkUnknown(expired))
            }
            StoreOp::Resolve { holder } => {
                let unknown = self.claim(holder).record(State::Claimed);
                (
                    Expect::OutcomeUnknown(unknown.token),
                    Write::Complete(unknown.resolved(claim.token, response_for(holder))),
                )
            }
        };
        let before = self.current(world);
        let result = self.swap(world, expect, write);
        self.record_event(world, command, before.as_ref(), &result);
        self.check_invariants(world, expect, before.as_ref());
        result
    }

    /// Deletes the record if it still has `token` and an unknown outcome.
    pub(super) fn operator_releases(&self, world: &mut World, token: Token) {
        let expect = Expect::OutcomeUnknown(self.claim(token).token);
        let before = self.current(world);
        if self.swap(world, expect, Write::Delete) == SwapResult::Applied {
            world.event = Event::OperatorReleased;
        }
        self.check_invariants(world, expect, before.as_ref());
    }

    fn swap(&self, world: &mut World, expect: Expect, write: Write) -> SwapResult {
        let mut slot = self.record_slot(world);
        let write = match write {
            Write::Claim(record) => Write::Claim(self.mutate_record(record)),
            Write::Renew(record) => Write::Renew(self.mutate_record(record)),
            write @ (Write::Complete(_) | Write::MarkUnknown(_) | Write::Delete | Write::Restore(_)) => write,
        };
        let result = match self.mutant {
            Some(mutant) => mutant.swap(&mut slot, expect, &write, NOW),
            None => slot.swap(expect, &write, NOW),
        };
        world.record = slot.entry().map(|(record, written_at)| ModelRecord {
            token: record.token.0[0],
            state: match &record.state {
                State::Claimed => RecordState::Claimed,
                State::Completed(response) => RecordState::Completed(response_token(response)),
                State::Unknown { .. } => RecordState::Unknown,
            },
            idle: u8::try_from(NOW.since(written_at).as_secs()).expect("ages are small"),
        });
        result
    }

    /// Checks a write that has been applied to `world`. `before` is the record prior to the write.
    fn check_invariants(&self, world: &mut World, expect: Expect, before: Option<&StoredRecord>) {
        let after = self.current(world);
        if let Some(StoredRecord { record: Record { state: State::Completed(response), .. }, .. }) = &after {
            let response = response_token(response);
            let executed = world.upstream_state(response).may_have_executed();
            let first = *world.responses[usize::from(world.period)].get_or_insert(response);
            if first != response || !executed {
                world.event = Event::Violated(Invariant::OneResponse);
            }
        }
        let Some(before) = before else { return };
        let outcome_unknown = before.is_outcome_unknown();
        let old_record = &before.record;
        if after.as_ref().is_some_and(|after| after.record == *old_record) {
            return;
        }
        let allowed = match expect {
            Expect::Absent | Expect::Unreadable => false,
            Expect::HeldBy(token) | Expect::AnyState(token) => token == old_record.token,
            Expect::OutcomeUnknown(token) | Expect::UnknownFor(token, _) => {
                token == old_record.token && outcome_unknown
            }
        };
        if !allowed {
            world.event = Event::Violated(Invariant::Fenced);
        }
        if matches!(old_record.state, State::Completed(_)) {
            world.event = Event::Violated(Invariant::OneResponse);
        }
        match &after {
            None if world.upstream_state(old_record.token.0[0]).may_have_executed() => {
                world.event = Event::Violated(Invariant::ReleasedOnlyWhenUnsent)
            }
            None => {}
            Some(after)
                if matches!(expect, Expect::HeldBy(_))
                    && after.is_outcome_unknown()
                    && after.record.token != old_record.token
                    && world.upstream_state(old_record.token.0[0]).may_have_executed() =>
            {
                world.event = Event::Violated(Invariant::ReleasedOnlyWhenUnsent);
            }
            Some(after) if outcome_unknown && !after.is_outcome_unknown() && after.record.token == old_record.token => {
                match after.record.state {
                    State::Claimed => world.event = Event::Violated(Invariant::NeverRevived),
                    State::Completed(_) | State::Unknown { .. } => {}
                }
            }
            Some(_) => {}
        }
    }

    /// Records the events that `sometimes` properties check for.
    fn record_event(&self, world: &mut World, command: Command, before: Option<&StoredRecord>, result: &SwapResult) {
        let was_marked_unknown = before.is_some_and(|before| matches!(before.record.state, State::Unknown { .. }));
        let was_outcome_unknown = before.is_some_and(StoredRecord::is_outcome_unknown);
        let released = !command.awaited
            && world.phase(command.token / MAX_CLAIMS) == Phase::Done
            && !world.network.iter().any(|other| other.token == command.token && other.op == StoreOp::Release);
        let applied = *result == SwapResult::Applied;
        match command.op {
            StoreOp::Claim { expect: Precondition::OutcomeUnknown(_) | Precondition::UnknownFor(..) } if applied => {
                world.takeovers[usize::from(world.period)] += 1;
                world.event = Event::TakenOver;
            }
            StoreOp::Claim { expect: Precondition::Absent } if applied && released => {
                world.event = Event::ClaimAppliedAfterRelease
            }
            StoreOp::Complete if applied && was_marked_unknown => world.event = Event::LateResponseCompletesUnknown,
            StoreOp::Complete if applied && was_outcome_unknown => {
                world.event = Event::LateResponseCompletesExpiredClaim
            }
            StoreOp::Complete if matches!(result, SwapResult::Conflict { .. }) => {
                world.event = Event::LateResponseFenced;
            }
            StoreOp::Release if applied && world.record.is_some() => world.event = Event::PreviousRestored,
            StoreOp::Release if applied && !command.awaited => {
                world.event = Event::ReleasedInBackground;
            }
            StoreOp::MarkLeaseExpired { .. } if applied => world.event = Event::LeaseMarkedExpired,
            StoreOp::Resolve { .. } if applied => world.event = Event::ResolvedByProbe,
            StoreOp::Renew { .. } | StoreOp::Complete | StoreOp::MarkUnknown if *result == SwapResult::Recreated => {
                world.event = Event::Recreated;
            }
            StoreOp::Claim { .. }
            | StoreOp::Renew { .. }
            | StoreOp::Complete
            | StoreOp::MarkUnknown
            | StoreOp::Release
            | StoreOp::MarkLeaseExpired { .. }
            | StoreOp::Resolve { .. } => {}
        }
    }

    // Proxy

    /// Sends a claim with the attempt's next token.
    pub(super) fn start_claim(world: &mut World, attempt: u8, expect: Precondition) {
        let state = &mut world.attempts[usize::from(attempt)];
        if state.phase != Phase::Idle {
            state.claim_index += 1;
        }
        if state.claim_index == MAX_CLAIMS {
            // The retry limit is reached, and the client gets a 503.
            return world.set_phase(attempt, Phase::Done);
        }
        world.set_phase(attempt, Phase::Claiming { age: 0 });
        let token = world.token(attempt);
        world.previous[usize::from(token)] = match expect {
            Precondition::OutcomeUnknown(holder) => Some(holder),
            // There is nothing to restore: no record existed, or its request is known not to have executed.
            Precondition::Absent | Precondition::UnknownFor(..) => None,
        };
        world.send(Command { token, op: StoreOp::Claim { expect }, awaited: true });
    }

    /// Handles the store's reply to an awaited command.
    pub(super) fn handle_reply(&self, world: &mut World, command: Command, result: SwapResult) {
        let attempt = command.token / MAX_CLAIMS;
        match (command.op, result) {
            (StoreOp::Claim { .. }, SwapResult::Applied | SwapResult::Recreated) => {
                if let Phase::Claiming { age } = world.phase(attempt) {
                    world.set_phase(attempt, Phase::Claimed { age });
                }
            }
            (StoreOp::Claim { .. }, SwapResult::Conflict { current }) => {
                self.arbitrate(world, attempt, current.as_ref())
            }
            (StoreOp::MarkLeaseExpired { .. }, SwapResult::Conflict { current: None }) => {
                self.handle_missing_record(world, attempt)
            }
            (StoreOp::MarkLeaseExpired { .. }, SwapResult::Conflict { current: Some(_) }) => {
                Self::start_claim(world, attempt, Precondition::Absent)
            }
            // Claim again to read the stored response, which another request may have written first.
            (StoreOp::Resolve { .. }, _) => Self::start_claim(world, attempt, Precondition::Absent),
            (StoreOp::MarkLeaseExpired { .. }, SwapResult::Applied | SwapResult::Recreated)
            | (StoreOp::Renew { .. } | StoreOp::Complete | StoreOp::MarkUnknown | StoreOp::Release, _) => {
                world.set_phase(attempt, Phase::Done);
            }
        }
    }

    fn arbitrate(&self, world: &mut World, attempt: u8, current: Option<&StoredRecord>) {
        let token = world.token(attempt);
        let Phase::Claiming { age } = world.phase(attempt) else { return };
        if self.mutant == Some(Mutant::LoserRuns) {
            return world.set_phase(attempt, Phase::Claimed { age });
        }
        let mut claim = self.claim(token).clone();
        if let (Some(Mutant::NoFingerprint), Some(current)) = (self.mutant, current) {
            claim.fingerprint = current.record.fingerprint;
        }
        let decision = decide::arbitrate(&self.policy, &claim, current);
        self.check_mismatch(world, token, current, &decision);
        match decision {
            Decision::AlreadyClaimed => {
                world.event = Event::ClaimRecovered;
                world.set_phase(attempt, Phase::Claimed { age });
            }
            Decision::TryClaim(Expect::Absent) => self.handle_missing_record(world, attempt),
            Decision::TryClaim(
                Expect::OutcomeUnknown(holder)
                | Expect::UnknownFor(holder, _)
                | Expect::HeldBy(holder)
                | Expect::AnyState(holder),
            ) => {
                Self::start_claim(world, attempt, Precondition::OutcomeUnknown(holder.0[0]));
            }
            // The model has no unreadable records.
            Decision::TryClaim(Expect::Unreadable) => world.event = Event::Violated(Invariant::Fenced),
            Decision::Wait => world.set_phase(attempt, Phase::Waiting),
            Decision::Probe { holder, unknown_for } => {
                let unknown_for = unknown_for.map(|time| u8::try_from(time.as_secs()).expect("ages are small"));
                world.set_phase(attempt, Phase::Probing { holder: holder.0[0], unknown_for, age: 0 });
            }
            Decision::MarkUnknown { holder } => {
                world.set_phase(attempt, Phase::MarkingUnknown);
                world.send(Command { token, op: StoreOp::MarkLeaseExpired { holder: holder.0[0] }, awaited: true });
            }
            Decision::Replay(response) => {
                let response = response_token(&response);
                let is_correct = world.responses[usize::from(world.period)] == Some(response)
                    && world.upstream_state(response).may_have_executed()
                    && self.kind(response) == self.kind(token);
                world.event = if is_correct { Event::Replayed } else { Event::Violated(Invariant::CorrectReplay) };
                world.set_phase(attempt, Phase::Done);
            }
            Decision::Reject(_) => world.set_phase(attempt, Phase::Done),
        }
    }

    /// The record disappeared between two store operations. The request must claim it again before executing.
    fn handle_missing_record(&self, world: &mut World, attempt: u8) {
        world.event = Event::RecordDisappeared;
        if self.mutant == Some(Mutant::RunsUnclaimed) {
            world.set_phase(attempt, Phase::Claimed { age: 0 });
        } else {
            Self::start_claim(world, attempt, Precondition::Absent);
        }
    }

    /// Checks that a different credential or request is rejected, whatever the record's state.
    fn check_mismatch(&self, world: &mut World, token: Token, current: Option<&StoredRecord>, decision: &Decision) {
        let Some(current) = current else { return };
        let (owner, mine) = (self.kind(current.record.token.0[0]), self.kind(token));
        if owner == mine {
            return;
        }
        let (expected, event) = if owner == RequestKind::OtherCredential || mine == RequestKind::OtherCredential {
            (Rejection::CallerChanged, Event::OtherCredentialRejected)
        } else {
            (Rejection::KeyReused, Event::MismatchRejected)
        };
        world.event =
            if *decision == Decision::Reject(expected) { event } else { Event::Violated(Invariant::Mismatch) };
    }

    /// Times out `command`, which remains in the network. Delivering it immediately afterwards models a lost reply.
    pub(super) fn delay(world: &mut World, command: Command) {
        world.take(command);
        world.send(Command { awaited: false, ..command });
        match command.op {
            StoreOp::Claim { expect } => {
                if let Phase::Claiming { age } = world.phase(command.token / MAX_CLAIMS) {
                    world.set_phase(command.token / MAX_CLAIMS, Phase::ClaimTimedOut { expect, age });
                }
            }
            // Outcome writes are retried for as long as the process runs.
            StoreOp::Complete | StoreOp::MarkUnknown | StoreOp::Release => world.send(command),
            // These writes are not needed for safety and are not retried. The client gets a 503.
            StoreOp::MarkLeaseExpired { .. } | StoreOp::Renew { .. } | StoreOp::Resolve { .. } => {
                world.set_phase(command.token / MAX_CLAIMS, Phase::Done);
            }
        }
    }

    /// Resends a timed-out claim with the same token.
    pub(super) fn resend_claim(&self, world: &mut World, attempt: u8) {
        let Phase::ClaimTimedOut { expect, age } = world.phase(attempt) else { return };
        let age = if self.mutant == Some(Mutant::ResendResetsLeaseAge) { 0 } else { age };
        world.set_phase(attempt, Phase::Claiming { age });
        world.send(Command { token: world.token(attempt), op: StoreOp::Claim { expect }, awaited: true });
    }

    /// Responds with 503 and releases the possibly written claim in the background.
    pub(super) fn give_up(world: &mut World, attempt: u8) {
        world.send(Command { token: world.token(attempt), op: StoreOp::Release, awaited: false });
        world.set_phase(attempt, Phase::Done);
    }

    /// The dispatch guard: a request may be sent only while at least half of its lease remains.
    pub(super) fn may_send(&self, age: u8) -> bool {
        age * 2 <= LEASE || self.mutant == Some(Mutant::NoDispatchGuard)
    }

    /// Releases a claim that failed the dispatch guard, and claims again with a new token.
    pub(super) fn reclaim(world: &mut World, attempt: u8) {
        world.event = Event::DispatchBlocked;
        world.send(Command { token: world.token(attempt), op: StoreOp::Release, awaited: false });
        Self::start_claim(world, attempt, Precondition::Absent);
    }

    pub(super) fn probe_executed(&self, world: &mut World, attempt: u8) {
        let Phase::Probing { holder, .. } = world.phase(attempt) else { return };
        if let Some(period) = world.upstream_state(holder).period() {
            world.set_upstream_state(holder, UpstreamState::Executed { period });
        }
        world.set_phase(attempt, Phase::Resolving);
        world.send(Command { token: world.token(attempt), op: StoreOp::Resolve { holder }, awaited: true });
    }

    /// Handles a "not executed" result. It is true now, but final only once the request is older than `SETTLE`.
    pub(super) fn probe_not_executed(&self, world: &mut World, attempt: u8) {
        let Phase::Probing { holder, unknown_for, age } = world.phase(attempt) else { return };
        match world.upstream_state(holder) {
            UpstreamState::Sent { age, .. } if age >= SETTLE => world.set_upstream_state(holder, UpstreamState::Unsent),
            UpstreamState::Unsent | UpstreamState::Sent { .. } | UpstreamState::Executed { .. } => {}
        }
        match unknown_for {
            Some(unknown_for) => Self::start_claim(world, attempt, Precondition::UnknownFor(holder, unknown_for + age)),
            None if self.mutant == Some(Mutant::ProbeWithoutSettle) => {
                Self::start_claim(world, attempt, Precondition::OutcomeUnknown(holder))
            }
            None => world.set_phase(attempt, Phase::Done),
        }
    }

    /// Sends the write that stores the outcome of an upstream call.
    pub(super) fn settle(&self, world: &mut World, attempt: u8, outcome: Outcome) {
        let lost = matches!(outcome, Outcome::Lost(_));
        let op = match decide::settle(&self.policy, outcome) {
            Settlement::Unknown { .. } if lost && self.mutant == Some(Mutant::ReleaseOnLostResponse) => {
                StoreOp::Release
            }
            Settlement::Complete(response) => {
                assert_eq!(
                    response,
                    response_for(world.token(attempt)),
                    "the stored response must be the one received"
                );
                StoreOp::Complete
            }
            Settlement::Release => StoreOp::Release,
            Settlement::Unknown { .. } => StoreOp::MarkUnknown,
        };
        world.set_phase(attempt, Phase::Settling);
        world.send(Command { token: world.token(attempt), op, awaited: true });
    }

    pub(super) fn response_outcome(token: Token, status: StatusCode) -> Outcome {
        let response = StoredResponse { status: Some(status), ..response_for(token) };
        Outcome::Responded { status, retry_after: false, response }
    }

    /// An acknowledged renewal restarts the lease from the time the renewal was sent.
    pub(super) fn handle_renewal(world: &mut World, command: Command, result: &SwapResult) {
        let attempt = command.token / MAX_CLAIMS;
        let (StoreOp::Renew { age: sent }, SwapResult::Applied | SwapResult::Recreated) = (command.op, result) else {
            return;
        };
        if let Phase::Claimed { age } = world.phase(attempt)
            && world.token(attempt) == command.token
        {
            world.set_phase(attempt, Phase::Claimed { age: age.min(sent) });
        }
    }
}

fn seconds(age: Age) -> Duration {
    Duration::from_secs(age.into())
}

/// Returns the upstream's response for `token`. The body identifies the token.
fn response_for(token: Token) -> StoredResponse {
    StoredResponse {
        status: Some(StatusCode::CREATED),
        headers: Vec::new(),
        body: StoredBody::Full { bytes: Bytes::copy_from_slice(&[token]), trailers: Vec::new() },
    }
}

/// The inverse of `response_for`.
fn response_token(response: &StoredResponse) -> Token {
    match &response.body {
        StoredBody::Full { bytes, .. } => bytes[0],
        body @ (StoredBody::NotStored(_) | StoredBody::NotLoaded) => {
            panic!("the model stores only full responses, got {body:?}")
        }
    }
}

pub(super) fn mutate_policy(policy: Policy, mutant: Option<Mutant>) -> Policy {
    match mutant {
        Some(Mutant::TakeoverOnHold) => Policy { unknown: OnUnknown::Retry, ..policy },
        Some(_) | None => policy,
    }
}

const _: () = assert!(OVER_HALF_LEASE * 2 > LEASE && OVER_HALF_LEASE < LEASE);
