//! The compare-and-swap operation that every store implements.
//!
//! [`RecordSlot::swap`] is the only way to change a record, and is the specification for all stores. The memory and
//! embedded stores call it directly, and the Redis script is tested against it. Route policy is applied separately, in
//! [`decide`](super::decide).

use std::time::Duration;

use super::record::{ClaimToken, Record, State, StoreTime, StoredRecord};

/// The precondition of a swap. If it does not hold, the result is [`SwapResult::Conflict`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Expect {
    /// There is no record, or the record has expired.
    Absent,
    /// The record has this token. Used by the claim holder to renew or release its claim, or to store the outcome.
    HeldBy(ClaimToken),
    /// The record has this token and its outcome is unknown at the time of the swap. Used to take over a claim, mark an
    /// expired lease, or resolve a record.
    OutcomeUnknown(ClaimToken),
    /// Like `OutcomeUnknown`, and the outcome has been unknown for at least this long.
    ///
    /// Used to claim the key again after a probe reports "not executed". The minimum age excludes a record that was
    /// marked unknown after the probe was sent.
    UnknownFor(ClaimToken, Duration),
    /// The record has this token, in any state including completed. Used only for an operator's release.
    AnyState(ClaimToken),
    /// The stored bytes cannot be decoded, so there is no token. Used only for an operator's release. It never matches
    /// in a [`RecordSlot`], which holds only decoded records.
    Unreadable,
}

/// The change that a swap makes. Records are always written whole.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Write {
    /// Creates a claim. Valid with `Absent`, or with `OutcomeUnknown` or `UnknownFor` to replace a record whose outcome
    /// is unknown.
    Claim(Record),
    /// Extends the lease. Valid with `HeldBy`, until the outcome becomes unknown.
    Renew(Record),
    /// Stores the response. Valid with `HeldBy` (even after the lease expired), or with `OutcomeUnknown` to resolve the
    /// record.
    Complete(Record),
    /// Marks the outcome as unknown. Valid with `HeldBy`, or with `OutcomeUnknown` for an expired lease.
    MarkUnknown(Record),
    /// Deletes the record.
    ///
    /// The claim holder uses `HeldBy` when the request was provably not executed. Such a write never deletes a
    /// completed record. An operator uses `OutcomeUnknown`, `AnyState` or `Unreadable`.
    Delete,
    /// Puts back the unknown-outcome record that a retry's claim replaced, when the retry was provably not executed.
    ///
    /// Valid with `HeldBy`. Never overwrites a completed record and never creates a missing one.
    Restore(Record),
}

impl Write {
    /// Returns the record to write, or `None` for a deletion.
    #[must_use]
    pub fn record(&self) -> Option<&Record> {
        match self {
            Self::Claim(record)
            | Self::Renew(record)
            | Self::Complete(record)
            | Self::MarkUnknown(record)
            | Self::Restore(record) => Some(record),
            Self::Delete => None,
        }
    }

    /// Returns the [size](super::StoredResponse::size) of the response to write, or 0 if there is none.
    #[must_use]
    pub fn response_size(&self) -> usize {
        match self.record().map(|record| &record.state) {
            Some(State::Completed(response) | State::Unknown { response: Some(response), .. }) => response.size(),
            Some(State::Claimed | State::Unknown { response: None, .. }) | None => 0,
        }
    }

    /// Returns whether the writer needs the response in `current` if this write conflicts with that record.
    ///
    /// A retry needs the response to replay it. A request that finishes after another writer completed its record needs
    /// it to compare the two responses. Other writers need only the metadata, so a store may omit the response
    /// ([`StoredBody::NotLoaded`]).
    ///
    /// [`StoredBody::NotLoaded`]: super::StoredBody::NotLoaded
    #[must_use]
    pub fn needs_response(&self, current: &Record) -> bool {
        let is_completed = matches!(current.state, State::Completed(_));
        match self {
            // A claim that replaces an `Unknown` record also needs its response, in case it must restore that record.
            Self::Claim(claim) => {
                matches!(current.state, State::Completed(_) | State::Unknown { response: Some(_), .. })
                    && claim.token != current.token
                    && claim.caller == current.caller
                    && claim.fingerprint == current.fingerprint
            }
            Self::Complete(late) => is_completed && late.token != current.token,
            Self::Renew(_) | Self::MarkUnknown(_) | Self::Delete | Self::Restore(_) => false,
        }
    }

    /// Returns whether this write releases a claim, by deleting it or restoring the previous record.
    #[must_use]
    pub fn is_release(&self) -> bool {
        matches!(self, Self::Delete | Self::Restore(_))
    }

    /// Returns whether this `Delete` or `Restore` is no longer needed, because `current` shows that the record is gone
    /// or already restored. Returns `false` for other writes.
    #[must_use]
    pub fn is_already_released(&self, current: Option<&StoredRecord>) -> bool {
        match (self, current) {
            (Self::Delete | Self::Restore(_), None) => true,
            (Self::Restore(previous), Some(current)) => previous.token == current.record.token,
            (Self::Claim(_) | Self::Renew(_) | Self::Complete(_) | Self::MarkUnknown(_) | Self::Delete, _) => false,
        }
    }
}

/// The result of a swap.
#[expect(
    clippy::large_enum_variant,
    reason = "returned once per store round trip; boxing would cost more than the move"
)]
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SwapResult {
    /// The write was applied, or it repeats a `Complete` write that was applied earlier.
    Applied,
    /// A `HeldBy` write found no record, because the store lost or expired it. The record was written again.
    Recreated,
    /// The precondition or the record's state does not allow the write. Nothing changed.
    Conflict {
        /// The current record. The store may omit its response unless [`Write::needs_response`] is true.
        current: Option<StoredRecord>,
    },
}

/// The storage for one record ID: at most one record, and the time it was last written.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecordSlot {
    entry: Option<(Record, StoreTime)>,
}

/// The effect that a swap will have.
enum Transition {
    Apply,
    /// Like `Apply`, but the writer's record was unexpectedly missing.
    Recreate,
    /// The write was applied before.
    NoOp,
    Conflict,
}

impl RecordSlot {
    /// Creates a slot containing `record`, for example after loading it from disk.
    #[must_use]
    pub fn new(record: Record, written_at: StoreTime) -> Self {
        Self { entry: Some((record, written_at)) }
    }

    /// Copies the response out of shared network buffers, so that a store can retain the slot in memory.
    #[must_use]
    pub fn detached(mut self) -> Self {
        if let Some((record, _)) = &mut self.entry {
            record.detach_response();
        }
        self
    }

    /// Returns the record, unless it has expired by `now`.
    #[must_use]
    pub fn get(&self, now: StoreTime) -> Option<StoredRecord> {
        self.unexpired(now).map(|(record, idle)| StoredRecord { record: record.clone(), idle })
    }

    /// Returns the unexpired record and the time since its last write.
    fn unexpired(&self, now: StoreTime) -> Option<(&Record, Duration)> {
        let (record, written_at) = self.entry.as_ref()?;
        let idle = now.since(*written_at);
        (idle < record.retention).then_some((record, idle))
    }

    /// Returns the record and the time of its last write, even if it has expired.
    #[must_use]
    pub fn entry(&self) -> Option<(&Record, StoreTime)> {
        self.entry.as_ref().map(|(record, written_at)| (record, *written_at))
    }

    /// Returns whether the slot is empty or expired at `now`, so that a store may remove it.
    #[must_use]
    pub fn is_vacant(&self, now: StoreTime) -> bool {
        self.entry.as_ref().is_none_or(|(record, written_at)| now.since(*written_at) >= record.retention)
    }

    /// Applies `write` if `expect` holds at `now`.
    ///
    /// Every write restarts the record's retention period. `now` must not decrease between calls on the same store.
    pub fn swap(&mut self, expect: Expect, write: &Write, now: StoreTime) -> SwapResult {
        let (result, next) = self.plan_swap(expect, write, now);
        if let Some(next) = next {
            *self = next;
        }
        result
    }

    /// Computes a [`swap`](Self::swap) without applying it. Returns the result and the new slot, or `None` if the slot
    /// would not change.
    #[must_use]
    pub fn plan_swap(&self, expect: Expect, write: &Write, now: StoreTime) -> (SwapResult, Option<Self>) {
        let written = || Some(Self { entry: write.record().map(|record| (record.clone(), now)) });
        match transition(expect, write, self.unexpired(now)) {
            Transition::Apply => (SwapResult::Applied, written()),
            Transition::Recreate => (SwapResult::Recreated, written()),
            Transition::NoOp => (SwapResult::Applied, None),
            Transition::Conflict => (SwapResult::Conflict { current: self.get(now) }, None),
        }
    }
}

/// The state transition table. `current` is the unexpired record and the time since its last write.
fn transition(expect: Expect, write: &Write, current: Option<(&Record, Duration)>) -> Transition {
    let Some((record, idle)) = current else {
        return match (expect, write) {
            (Expect::Absent, Write::Claim(_)) => Transition::Apply,
            (Expect::HeldBy(_), Write::Renew(_) | Write::Complete(_) | Write::MarkUnknown(_)) => Transition::Recreate,
            (
                Expect::Absent
                | Expect::HeldBy(_)
                | Expect::OutcomeUnknown(_)
                | Expect::UnknownFor(..)
                | Expect::AnyState(_)
                | Expect::Unreadable,
                _,
            ) => Transition::Conflict,
        };
    };
    let held_by = |token: ClaimToken| record.token == token;
    let outcome_unknown = record.is_outcome_unknown_after(idle);
    let completed = matches!(record.state, State::Completed(_));
    let marked_unknown = matches!(record.state, State::Unknown { .. });
    match (expect, write) {
        (Expect::HeldBy(token), Write::Renew(_)) if held_by(token) && !completed && !outcome_unknown => {
            Transition::Apply
        }
        // A repeated completion changes neither the stored response nor its expiry.
        (Expect::HeldBy(token), Write::Complete(_)) if held_by(token) && completed => Transition::NoOp,
        (Expect::HeldBy(token), Write::Complete(_) | Write::MarkUnknown(_) | Write::Delete | Write::Restore(_))
            if held_by(token) && !completed =>
        {
            Transition::Apply
        }
        // A record that is already marked unknown may contain the upstream's response, which the operator needs.
        // Another instance must not overwrite it.
        (Expect::OutcomeUnknown(token), Write::MarkUnknown(_))
            if held_by(token) && outcome_unknown && !marked_unknown =>
        {
            Transition::Apply
        }
        (Expect::OutcomeUnknown(token), Write::Claim(_) | Write::Complete(_) | Write::Delete)
            if held_by(token) && outcome_unknown =>
        {
            Transition::Apply
        }
        (Expect::UnknownFor(token, min_age), Write::Claim(_))
            if held_by(token) && record.unknown_for(idle).is_some_and(|time| time >= min_age) =>
        {
            Transition::Apply
        }
        (Expect::AnyState(token), Write::Delete) if held_by(token) => Transition::Apply,
        (
            Expect::Absent
            | Expect::HeldBy(_)
            | Expect::OutcomeUnknown(_)
            | Expect::UnknownFor(..)
            | Expect::AnyState(_)
            | Expect::Unreadable,
            _,
        ) => Transition::Conflict,
    }
}

#[cfg(test)]
mod tests;
