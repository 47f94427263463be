//! The model's store. It applies commands with the real `RecordSlot::swap` and checks each against
//! the invariants.

use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;
use oncegate_core::idempotency::{
    Claim, Disposition, Expect, Intent, Record, RecordSlot, State, StoreTime, StoredBody,
    StoredRecord, StoredResponse, SwapResult, UnknownReason, Write, protocol::swap::Transition,
};

use super::{
    Client, Mutant, Protocol, RequestKind,
    state::{
        Age, Command, Event, Invariant, MAX_CLAIMS, ModelRecord, Precondition, RecordState,
        RequestPhase, StoreOp, Token, World,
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
        kind_of(&self.clients, token)
    }

    pub(super) fn is_cancellation(&self, token: Token) -> bool {
        self.clients[usize::from(token / MAX_CLAIMS)].intent == Intent::Cancel
    }

    /// Returns the response with which `token` completes its claim.
    pub(super) fn completion(&self, world: &World, token: Token) -> StoredResponse {
        if world.has_failed(token) {
            return StoredResponse {
                status: Some(StatusCode::INTERNAL_SERVER_ERROR),
                ..response_for(token)
            };
        }
        if !self.is_cancellation(token) {
            return response_for(token);
        }

        StoredResponse {
            body: response_for(token).body,
            ..StoredResponse::cancellation()
        }
    }

    /// Returns the claim for `token`, including the record that it takes over.
    fn claim_with_previous(&self, world: &World, token: Token) -> Claim {
        let drops_previous = self.mutant == Some(Mutant::NoRestore);
        let previous = world.previous[usize::from(token)].filter(|_| !drops_previous);
        let previous = previous.map(|holder| {
            let state = if world.ends_window(token) {
                State::Completed(self.completion(world, holder))
            } else {
                State::Claimed
            };
            Box::new(self.claim_with_previous(world, holder).record(state))
        });
        Claim {
            previous,
            ..self.claim(token).clone()
        }
    }

    fn record_slot(&self, world: &World) -> RecordSlot {
        world.record.map_or_default(|stored| {
            let state = match stored.state {
                RecordState::Claimed => State::Claimed,
                RecordState::Completed(response) if response == stored.token => {
                    State::Completed(self.completion(world, response))
                }
                // A probe or an operator has stored this response.
                RecordState::Completed(response) => State::Completed(response_for(response)),
                RecordState::Unknown => State::Unknown {
                    reason: UnknownReason::ResponseLost,
                    response: None,
                },
            };
            let claim = self.claim_with_previous(world, stored.token);
            let record = self.mutate_record(claim.record(state));
            RecordSlot::new(
                record,
                StoreTime(NOW.0 - Duration::from_secs(stored.idle.into())),
            )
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
            StoreOp::Claim {
                expect: Precondition::Absent,
            } => (Expect::Absent, claim.acquire()),
            StoreOp::Claim {
                expect: Precondition::OutcomeUnknown(holder),
            } => (
                Expect::OutcomeUnknown(self.claim(holder).token),
                claim.acquire(),
            ),
            StoreOp::Claim {
                expect: Precondition::UnknownFor(holder, min_age),
            } => (
                Expect::UnknownFor(self.claim(holder).token, seconds(min_age)),
                claim.acquire(),
            ),
            StoreOp::Claim {
                expect: Precondition::Completed(holder),
            } => (Expect::Completed(self.claim(holder).token), claim.acquire()),
            StoreOp::Renew { .. } => (mine, claim.renew()),
            StoreOp::Complete => (
                mine,
                claim.finish(Disposition::Complete(self.completion(world, command.token))),
            ),
            StoreOp::MarkUnknown => (
                mine,
                claim.finish(Disposition::Unknown {
                    reason: UnknownReason::ResponseLost,
                    response: None,
                }),
            ),
            StoreOp::Release => (mine, claim.finish(Disposition::Release)),
            StoreOp::MarkLeaseExpired { holder } => {
                let expired = self
                    .claim(holder)
                    .record(State::Claimed)
                    .with_lease_expired();
                (
                    Expect::OutcomeUnknown(expired.token),
                    Write::MarkUnknown(expired),
                )
            }
            StoreOp::Resolve { holder } => {
                let unknown = self.claim(holder).record(State::Claimed);
                (
                    Expect::OutcomeUnknown(unknown.token),
                    Write::Complete(unknown.resolved(claim.token, response_for(holder))),
                )
            }
            StoreOp::ConfirmCancellation { holder } => (
                Expect::HeldBy(self.claim(holder).token),
                self.claim(holder)
                    .finish(Disposition::Complete(self.completion(world, holder))),
            ),
        };
        let waits = command.awaited && Transition::new(expect, &write).kind.needs_replication();
        let written_token = write.record().map(|record| record.token.0[0]);

        let before = self.current(world);
        let result = self.swap(world, expect, write);
        self.record_event(world, command, before.as_ref(), &result);
        self.check_invariants(world, expect, before.as_ref());
        if waits && world.record.map(|record| record.token) == written_token {
            world.replicate();
        }

        let is_released = world.tombstones & (1 << command.token) != 0;
        if is_released
            && result == SwapResult::Recreated
            && matches!(command.op, StoreOp::Renew { .. })
        {
            world.event = Event::Violated(Invariant::NeverRevived);
        }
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

    pub(super) fn swap(&self, world: &mut World, expect: Expect, write: Write) -> SwapResult {
        let has_tombstone = |claim: &&Claim| world.tombstones & (1 << claim.token.0[0]) != 0;
        let tombstones = self
            .claims
            .iter()
            .filter(has_tombstone)
            .map(|claim| claim.token)
            .collect();
        let mut slot = RecordSlot {
            tombstones,
            ..self.record_slot(world)
        };
        let write = match write {
            Write::Claim(record) => Write::Claim(self.mutate_record(record)),
            Write::Renew(record) => Write::Renew(self.mutate_record(record)),
            write @ (Write::Complete(_)
            | Write::MarkUnknown(_)
            | Write::Delete
            | Write::Restore(_)) => write,
        };
        let result = match self.mutant {
            Some(mutant) => mutant.swap(&mut slot, expect, &write, NOW),
            None => slot.swap(expect, &write, NOW),
        };
        world.tombstones = slot
            .tombstones
            .iter()
            .fold(world.tombstones, |bits, token| bits | 1 << token.0[0]);
        world.record = slot.entry.as_ref().map(|(record, written_at)| ModelRecord {
            token: record.token.0[0],
            state: match &record.state {
                State::Claimed => RecordState::Claimed,
                State::Completed(response) => RecordState::Completed(response_token(response)),
                State::Unknown { .. } => RecordState::Unknown,
            },
            idle: u8::try_from(NOW.since(*written_at).as_secs()).expect("ages are small"),
        });
        result
    }

    /// Checks a write that has been applied to `world`. `before` is the record prior to the write.
    pub(super) fn check_invariants(
        &self,
        world: &mut World,
        expect: Expect,
        before: Option<&StoredRecord>,
    ) {
        let after = self.current(world);
        if let Some(StoredRecord {
            record:
                Record {
                    state: State::Completed(response),
                    ..
                },
            ..
        }) = &after
        {
            let response = response_token(response);
            let executed = world.upstream_state(response).may_have_executed();
            let first = *world.responses[usize::from(world.period)].get_or_insert(response);
            let needs_execution = !self.is_cancellation(response) && !world.has_failed(response);
            if first != response || (needs_execution && !executed) {
                world.event = Event::Violated(Invariant::OneResponse);
            }
        }
        let Some(before) = before else { return };
        let outcome_unknown = before.is_outcome_unknown();
        let old_record = &before.record;
        if after
            .as_ref()
            .is_some_and(|after| after.record == *old_record)
        {
            return;
        }
        let was_completed = matches!(old_record.state, State::Completed(_));
        let allowed = match expect {
            Expect::Absent | Expect::Unreadable => false,
            Expect::HeldBy(token) | Expect::AnyState(token) => token == old_record.token,
            Expect::Completed(token) => token == old_record.token && was_completed,
            Expect::OutcomeUnknown(token) | Expect::UnknownFor(token, _) => {
                token == old_record.token && outcome_unknown
            }
        };
        if !allowed {
            world.event = Event::Violated(Invariant::Fenced);
        }
        let resolves_error =
            matches!(expect, Expect::Completed(_)) && world.has_failed(old_record.token.0[0]);
        let ends_window = after.as_ref().is_some_and(|after| {
            let [new, old] = [&after.record, old_record].map(|record| record.token.0[0]);
            self.is_keyless()
                && after.record.state == State::Claimed
                && self.kind(new) != self.kind(old)
        });
        if was_completed && !resolves_error && !ends_window {
            world.event = Event::Violated(Invariant::OneResponse);
        }
        match &after {
            None if world
                .upstream_state(old_record.token.0[0])
                .may_have_executed() =>
            {
                world.event = Event::Violated(Invariant::ReleasedOnlyWhenUnsent)
            }
            None => {}
            // Only a release writes a record that has another token than its holder's.
            Some(after)
                if matches!(expect, Expect::HeldBy(holder) if holder != after.record.token)
                    && after.record.token != old_record.token
                    && world
                        .upstream_state(old_record.token.0[0])
                        .may_have_executed() =>
            {
                world.event = Event::Violated(Invariant::ReleasedOnlyWhenUnsent);
            }
            Some(after)
                if outcome_unknown
                    && !after.is_outcome_unknown()
                    && after.record.token == old_record.token =>
            {
                match after.record.state {
                    State::Claimed => world.event = Event::Violated(Invariant::NeverRevived),
                    State::Completed(_) | State::Unknown { .. } => {}
                }
            }
            Some(_) => {}
        }
    }

    /// Records the events that `sometimes` properties check for.
    fn record_event(
        &self,
        world: &mut World,
        command: Command,
        before: Option<&StoredRecord>,
        result: &SwapResult,
    ) {
        let was_marked_unknown =
            before.is_some_and(|before| matches!(before.record.state, State::Unknown { .. }));
        let was_outcome_unknown = before.is_some_and(StoredRecord::is_outcome_unknown);
        let released = !command.awaited
            && world.phase(command.token / MAX_CLAIMS) == RequestPhase::Done
            && !world
                .network
                .iter()
                .any(|other| other.token == command.token && other.op == StoreOp::Release);
        let applied = *result == SwapResult::Applied;
        match command.op {
            StoreOp::Claim {
                expect: Precondition::OutcomeUnknown(_) | Precondition::UnknownFor(..),
            } if applied => {
                world.takeovers[usize::from(world.period)] += 1;
                world.event = Event::TakenOver;
            }
            StoreOp::Claim {
                expect: Precondition::Completed(_),
            } if applied => {
                world.takeovers[usize::from(world.period)] += 1;
                world.responses[usize::from(world.period)] = None;
                world.event = Event::WindowEnded;
            }
            StoreOp::Claim {
                expect: Precondition::Absent,
            } if applied && released => world.event = Event::ClaimAppliedAfterRelease,
            StoreOp::Complete if applied && was_marked_unknown => {
                world.event = Event::LateResponseCompletesUnknown
            }
            StoreOp::Complete if applied && was_outcome_unknown => {
                world.event = Event::LateResponseCompletesExpiredClaim
            }
            StoreOp::Complete if matches!(result, SwapResult::Conflict { .. }) => {
                world.event = Event::LateResponseFenced;
            }
            StoreOp::Release if applied && world.record.is_some_and(ModelRecord::is_completed) => {
                world.event = Event::WindowRestored;
            }
            StoreOp::Release if applied && world.record.is_some() => {
                world.event = Event::PreviousRestored
            }
            StoreOp::Release if applied && !command.awaited => {
                world.event = Event::ReleasedInBackground;
            }
            StoreOp::MarkLeaseExpired { .. } if applied => world.event = Event::LeaseMarkedExpired,
            StoreOp::Resolve { .. } if applied => world.event = Event::ResolvedByProbe,
            StoreOp::Renew { .. } | StoreOp::Complete | StoreOp::MarkUnknown
                if *result == SwapResult::Recreated =>
            {
                world.event = Event::Recreated;
            }
            StoreOp::Claim { .. }
            | StoreOp::Renew { .. }
            | StoreOp::Complete
            | StoreOp::MarkUnknown
            | StoreOp::Release
            | StoreOp::MarkLeaseExpired { .. }
            | StoreOp::Resolve { .. }
            | StoreOp::ConfirmCancellation { .. } => {}
        }
    }
}

/// The operator's token belongs to no client, and stands for the request that it resolves.
pub(super) fn kind_of(clients: &[Client], token: Token) -> RequestKind {
    let client = clients.get(usize::from(token / MAX_CLAIMS));
    client.map_or(RequestKind::Retry, |client| client.kind)
}

pub(super) fn seconds(age: Age) -> Duration {
    Duration::from_secs(age.into())
}

/// Returns the upstream's response for `token`. The body identifies the token.
pub(super) fn response_for(token: Token) -> StoredResponse {
    StoredResponse {
        status: Some(StatusCode::CREATED),
        headers: Vec::new(),
        body: StoredBody::Full {
            bytes: Bytes::copy_from_slice(&[token]),
            trailers: Vec::new(),
        },
    }
}

/// The inverse of `response_for`.
pub(super) fn response_token(response: &StoredResponse) -> Token {
    match &response.body {
        StoredBody::Full { bytes, .. } => bytes[0],
        body @ (StoredBody::NotStored(_) | StoredBody::NotLoaded) => {
            panic!("the model stores only full responses, got {body:?}")
        }
    }
}
