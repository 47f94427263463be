//! The compare-and-swap operation, which is the only way for a request to change a record.
//!
//! A swap is a precondition ([`Expect`]) and a change ([`Write`]). The state transition table,
//! [`Transition::new`], turns that pair into a purpose ([`WriteKind`]) and a [`Predicate`]. For
//! example, `HeldBy(token)` with `Delete` is a `Release`. Its predicate is that the record has
//! `token` and is not completed. [`RecordSlot`] is the reference implementation of a backend.
//!
//! A backend performs a swap in three steps:
//!
//! 1. It determines the record's [`RecordPhase`] by its own clock, and evaluates the predicate.
//! 2. If the predicate holds, it writes or deletes the record.
//! 3. If that ends someone else's claim, it also keeps a *tombstone* for that claim's token.
//!
//! A claim's *holder* is the request that wrote it. If the holder later finds no record, the
//! tombstone tells two cases apart. Without one (the phase `Absent`), the store has lost the
//! record, and the holder may recreate it. With one (the phase `Released`), someone has ended the
//! claim on purpose, and the holder may only store the upstream's response.
//!
//! Nothing here depends on a route's policy, which [`decide`](super::decide) applies.

use std::time::Duration;

use crate::idempotency::record::{
    ClaimToken, Record, State, StoreTime, StoredRecord, response::StoredResponse,
};

/// What a swap finds under a record ID, at one time on the store's clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RecordPhase {
    /// There is no record, or its retention has ended.
    Absent,
    /// There is no record, and the token that the swap expects has a tombstone: someone other than
    /// its holder has ended that claim. A holder's own release leads to `Absent` instead.
    Released,
    /// A claim whose last write is at most one lease old.
    Running,
    /// A claim whose last write is more than one lease old.
    LeaseExpired,
    /// A record in the state `Unknown`.
    Unknown,
    /// A record in the state `Completed`.
    Completed,
}

impl From<&RecordPhase> for &'static str {
    /// Returns the name that the embedded store writes, and that the Lua scripts and the SQL
    /// function compare. It must never change.
    fn from(phase: &RecordPhase) -> Self {
        match phase {
            RecordPhase::Absent => "absent",
            RecordPhase::Released => "released",
            RecordPhase::Running => "running",
            RecordPhase::LeaseExpired => "lease_expired",
            RecordPhase::Unknown => "unknown",
            RecordPhase::Completed => "completed",
        }
    }
}

impl From<RecordPhase> for &'static str {
    fn from(phase: RecordPhase) -> Self {
        Self::from(&phase)
    }
}

/// The precondition of a swap. If it does not hold, the result is [`SwapResult::Conflict`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Expect {
    /// There is no record, or its retention has ended.
    Absent,
    /// The record has this token. Used by the claim holder to renew or release its claim, or to
    /// store the outcome.
    HeldBy(ClaimToken),
    /// The record has this token and its outcome is unknown at the time of the swap. Used to take
    /// over a claim, mark an expired lease, or let a probe or an operator resolve the record by
    /// completing it. An operator's release can use it too.
    OutcomeUnknown(ClaimToken),
    /// Like `OutcomeUnknown`, and the outcome has been unknown for at least this long.
    ///
    /// Used to claim the key again after a probe reports "not executed". Any write restarts this
    /// time, so a record that was rewritten after the probe was sent does not satisfy it.
    UnknownFor(ClaimToken, Duration),
    /// The record has this token and is completed. Used for an operator's verdict on a
    /// [stored error](super::operator::Seen::StoredError) or on an
    /// [earlier verdict](super::operator::Seen::Verdict), and for the claim that
    /// [ends a window](super::decide::Decision::EndWindow).
    Completed(ClaimToken),
    /// The record has this token, in any state including completed. Used only for an operator's
    /// release.
    AnyState(ClaimToken),
    /// The stored bytes cannot be decoded, so there is no token. Used only for an operator's
    /// release.
    Unreadable,
}

impl Expect {
    fn token(self) -> Option<ClaimToken> {
        match self {
            Self::HeldBy(token)
            | Self::OutcomeUnknown(token)
            | Self::UnknownFor(token, _)
            | Self::Completed(token)
            | Self::AnyState(token) => Some(token),
            Self::Absent | Self::Unreadable => None,
        }
    }

    fn min_unknown_for(self) -> Duration {
        match self {
            Self::UnknownFor(_, minimum) => minimum,
            Self::Absent
            | Self::HeldBy(_)
            | Self::OutcomeUnknown(_)
            | Self::Completed(_)
            | Self::AnyState(_)
            | Self::Unreadable => Duration::ZERO,
        }
    }
}

/// The change that a swap makes. Records are always written whole.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub enum Write {
    /// Creates a claim. Valid with `Absent`, with `OutcomeUnknown` or `UnknownFor` to replace a
    /// record whose outcome is unknown, and with `Completed` to end a window.
    Claim(Record),
    /// Extends the lease. Valid with `HeldBy`, until the outcome becomes unknown.
    Renew(Record),
    /// Stores the response. Valid with `HeldBy` (even after the lease expired), or with
    /// `OutcomeUnknown` or `Completed` to resolve the record.
    Complete(Record),
    /// Marks the outcome as unknown. Valid with `HeldBy`, or with `OutcomeUnknown` for an expired
    /// lease.
    MarkUnknown(Record),
    /// Deletes the record.
    ///
    /// The claim holder uses `HeldBy` when the request was provably not executed. Such a write
    /// never deletes a completed record. An operator uses `OutcomeUnknown`, `Completed`, `AnyState`
    /// or `Unreadable`.
    Delete,
    /// Puts back the record that a takeover replaced, when the request that took over was provably
    /// not executed.
    ///
    /// Valid with `HeldBy`. Never overwrites a completed record and never creates a missing one.
    Restore(Record),
}

impl Write {
    /// Returns the record to write, or `None` for a deletion.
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

    /// Returns the [size](StoredResponse::size) of the response to write, or 0 if there is none.
    pub fn response_size(&self) -> usize {
        let response = self.record().and_then(|record| record.state.response());
        response.map_or(0, StoredResponse::size)
    }

    /// A store that refuses this write returns the `current` record. Returns whether that must
    /// include its response. If not, the store may put [`StoredBody::NotLoaded`] in its place.
    ///
    /// [`StoredBody::NotLoaded`]: crate::idempotency::StoredBody::NotLoaded
    pub fn needs_response(&self, current: &Record) -> bool {
        match self {
            // A retry replays the response of a completed record. It may take over an `Unknown`
            // record, and then needs its response in case it must restore that record.
            Self::Claim(claim) => {
                let is_retry = claim.token != current.token
                    && claim.caller == current.caller
                    && claim.fingerprint == current.fingerprint;
                is_retry && current.state.response().is_some()
            }
            // Another writer has completed the record first, and the two responses are compared.
            Self::Complete(own) => current.state.is_completed() && own.token != current.token,
            Self::Renew(_) | Self::MarkUnknown(_) | Self::Delete | Self::Restore(_) => false,
        }
    }

    /// Like [`needs_response`](Self::needs_response), for the references, which the store may
    /// otherwise leave encrypted.
    pub fn needs_references(&self, current: &Record) -> bool {
        match self {
            // A replay reads none. But a record that is written again must have them under the
            // current key: a cancellation is confirmed, and another operation's may be restored.
            Self::Claim(claim) => {
                !current.state.is_completed()
                    || current.state.is_cancelled()
                    || claim.other_headers() != current.other_headers()
            }
            Self::Renew(_)
            | Self::Complete(_)
            | Self::MarkUnknown(_)
            | Self::Delete
            | Self::Restore(_) => true,
        }
    }

    /// Returns whether this write releases a claim, by deleting it or restoring the previous
    /// record.
    pub fn is_release(&self) -> bool {
        match self {
            Self::Delete | Self::Restore(_) => true,
            Self::Claim(_) | Self::Renew(_) | Self::Complete(_) | Self::MarkUnknown(_) => false,
        }
    }

    /// Returns whether this is a release that the store has refused only because nothing is left to
    /// do: there is no `current` record, or it is the one that a `Restore` would put back.
    pub fn is_already_released(&self, current: Option<&StoredRecord>) -> bool {
        let Some(current) = current else {
            return self.is_release();
        };

        match self {
            Self::Restore(previous) => previous.token == current.record.token,
            Self::Delete
            | Self::Claim(_)
            | Self::Renew(_)
            | Self::Complete(_)
            | Self::MarkUnknown(_) => false,
        }
    }
}

/// The purpose of a swap. One [`Write`] can serve several purposes, depending on its [`Expect`].
/// `Write::Claim`, for example, is a `Claim` with `Absent` and a `Takeover` with `OutcomeUnknown`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum WriteKind {
    /// Claims a key that has no record.
    Claim,
    /// Replaces an unknown outcome with a new claim, or ends a window with one.
    Takeover,
    /// The holder extends its lease.
    Renewal,
    /// The holder stores its response.
    Completion,
    /// The holder stores an unknown outcome.
    MarkUnknown,
    /// The holder deletes its claim.
    Release,
    /// The holder of a takeover puts back the record that it replaced.
    Restore,
    /// Rewrites another request's expired claim as an unknown outcome.
    MarkExpired,
    /// A probe or an operator replaces an unknown outcome with a response, or an operator replaces
    /// a stored error or an earlier verdict.
    Resolution,
    /// An operator deletes a record that may belong to a running execution, so this leaves a
    /// tombstone.
    OperatorRelease,
    /// An operator deletes a completed or unreadable record, without a tombstone. `Store` makes
    /// these writes without [`Transition::new`].
    Purge,
}

impl WriteKind {
    /// Returns whether the write allows a request to be sent. A store that is short of space or may
    /// have lost records refuses only these writes.
    pub fn starts_execution(self) -> bool {
        match self {
            Self::Claim | Self::Takeover => true,
            Self::Renewal
            | Self::Completion
            | Self::MarkUnknown
            | Self::Release
            | Self::Restore
            | Self::MarkExpired
            | Self::Resolution
            | Self::OperatorRelease
            | Self::Purge => false,
        }
    }

    /// Returns whether the write must survive a failover before it is acknowledged.
    pub fn needs_replication(self) -> bool {
        match self {
            Self::Claim
            | Self::Takeover
            | Self::Completion
            | Self::MarkUnknown
            | Self::MarkExpired
            | Self::Resolution => true,
            // A lost renewal is repeated anyway. Losing one of the others only leaves a record that
            // blocks its key, and cannot cause a second execution.
            Self::Renewal | Self::Release | Self::Restore | Self::OperatorRelease | Self::Purge => {
                false
            }
        }
    }

    /// Returns whether the write ends someone else's claim. If so, the backend keeps a tombstone
    /// for that claim's token for as long as the old record would have existed.
    pub fn leaves_tombstone(self) -> bool {
        match self {
            Self::Takeover | Self::Resolution | Self::OperatorRelease => true,
            Self::Claim
            | Self::Renewal
            | Self::Completion
            | Self::MarkUnknown
            | Self::Release
            | Self::Restore
            | Self::MarkExpired
            | Self::Purge => false,
        }
    }
}

/// The fields of a record that a backend needs to evaluate a [`Predicate`] and to apply the
/// retention.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// The phase at the time of the write: `Running`, `Unknown` or `Completed`.
    pub phase: RecordPhase,
    /// The token of the claim that the record belongs to.
    pub token: ClaimToken,
    /// How long after the write a claim stays `Running`.
    pub(crate) lease: Duration,
    /// How long after the write the record exists.
    pub retention: Duration,
}

impl Header {
    fn phase_after(&self, idle: Duration) -> RecordPhase {
        if self.phase == RecordPhase::Running && idle > self.lease {
            RecordPhase::LeaseExpired
        } else {
            self.phase
        }
    }
}

impl From<&Record> for Header {
    fn from(record: &Record) -> Self {
        let phase = match record.state {
            State::Claimed => RecordPhase::Running,
            State::Unknown { .. } => RecordPhase::Unknown,
            State::Completed(_) => RecordPhase::Completed,
        };

        Self {
            phase,
            token: record.token,
            lease: record.lease,
            retention: record.retention,
        }
    }
}

/// The predicate under which a backend applies a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Predicate {
    /// The phases in which the write is allowed.
    pub phases: &'static [RecordPhase],
    /// The token that an existing record must have, or `None` for any.
    pub token: Option<ClaimToken>,
    /// How long an existing record must have been in the phase `LeaseExpired` or `Unknown`. Zero
    /// for most writes.
    pub min_unknown_for: Duration,
}

impl Predicate {
    /// Returns whether the write is allowed on a record that was last written `idle` ago, and whose
    /// retention has not ended.
    #[must_use]
    pub fn matches_record(&self, header: &Header, idle: Duration) -> bool {
        let phase = header.phase_after(idle);
        let unknown_for = match phase {
            RecordPhase::LeaseExpired => idle.saturating_sub(header.lease),
            RecordPhase::Unknown => idle,
            RecordPhase::Absent
            | RecordPhase::Released
            | RecordPhase::Running
            | RecordPhase::Completed => Duration::ZERO,
        };

        self.phases.contains(&phase)
            && self.token.is_none_or(|token| token == header.token)
            && unknown_for >= self.min_unknown_for
    }

    /// Returns whether the write is allowed if there is no record. `has_tombstone` tells whether
    /// someone other than its holder has ended the claim with a given token.
    #[must_use]
    pub fn matches_absent(&self, has_tombstone: impl FnOnce(ClaimToken) -> bool) -> bool {
        let phase = if self.token.is_some_and(has_tombstone) {
            RecordPhase::Released
        } else {
            RecordPhase::Absent
        };
        self.phases.contains(&phase)
    }
}

/// What a swap requires of a backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub struct Transition {
    /// When the write is applied.
    pub when: Predicate,
    /// What the write is for.
    pub kind: WriteKind,
}

impl Transition {
    /// The state transition table. For each precondition and write, it lists the purpose of the
    /// swap and the phases in which the swap is allowed.
    pub fn new(expect: Expect, write: &Write) -> Self {
        use RecordPhase::{Absent, Completed, LeaseExpired, Released, Running, Unknown};
        use Write::{Claim, Complete, Delete, MarkUnknown, Renew, Restore};
        use WriteKind as Kind;

        let allow = |kind, phases| Self {
            kind,
            when: Predicate {
                phases,
                token: expect.token(),
                min_unknown_for: expect.min_unknown_for(),
            },
        };
        // A swap that is allowed in no phase is never applied, so its kind is arbitrary.
        let forbid = || allow(Kind::Release, &[]);

        match expect {
            Expect::Absent => match write {
                Claim(_) => allow(Kind::Claim, &[Absent]),
                Renew(_) | Complete(_) | MarkUnknown(_) | Delete | Restore(_) => forbid(),
            },

            // In the lists below, `Absent` is the phase and not the precondition. It lets a holder
            // recreate a record that the store has lost.
            Expect::HeldBy(_) => match write {
                Renew(_) => allow(Kind::Renewal, &[Running, Absent]),
                // A cancellation never recreates its record. While the record was missing, another
                // request may have executed the operation, and the store may have lost that record
                // too. Storing "cancelled" would then be wrong.
                Complete(record) if record.state.is_cancelled() => {
                    allow(Kind::Completion, &[Running, LeaseExpired, Unknown])
                }
                // This is the only write that is allowed despite a tombstone (`Released`), because
                // the upstream's response is the real outcome.
                Complete(_) => allow(
                    Kind::Completion,
                    &[Running, LeaseExpired, Unknown, Absent, Released],
                ),
                MarkUnknown(_) => {
                    allow(Kind::MarkUnknown, &[Running, LeaseExpired, Unknown, Absent])
                }
                Delete => allow(Kind::Release, &[Running, LeaseExpired, Unknown]),
                Restore(_) => allow(Kind::Restore, &[Running, LeaseExpired, Unknown]),
                Claim(_) => forbid(),
            },

            Expect::OutcomeUnknown(_) => match write {
                Claim(_) => allow(Kind::Takeover, &[LeaseExpired, Unknown]),
                Complete(_) => allow(Kind::Resolution, &[LeaseExpired, Unknown]),
                // A record that is already marked unknown may contain the upstream's response,
                // which the operator needs. Another instance must not overwrite it.
                MarkUnknown(_) => allow(Kind::MarkExpired, &[LeaseExpired]),
                Delete => allow(Kind::OperatorRelease, &[LeaseExpired, Unknown]),
                Renew(_) | Restore(_) => forbid(),
            },

            Expect::UnknownFor(..) => match write {
                Claim(_) => allow(Kind::Takeover, &[LeaseExpired, Unknown]),
                Renew(_) | Complete(_) | MarkUnknown(_) | Delete | Restore(_) => forbid(),
            },

            // A completed record never changes without getting another token, so the swap finds the
            // very response that the operator has judged.
            Expect::Completed(_) => match write {
                Claim(_) => allow(Kind::Takeover, &[Completed]),
                Complete(_) => allow(Kind::Resolution, &[Completed]),
                Delete => allow(Kind::OperatorRelease, &[Completed]),
                Renew(_) | MarkUnknown(_) | Restore(_) => forbid(),
            },

            Expect::AnyState(_) => match write {
                Delete => allow(
                    Kind::OperatorRelease,
                    &[Running, LeaseExpired, Unknown, Completed],
                ),
                Claim(_) | Renew(_) | Complete(_) | MarkUnknown(_) | Restore(_) => forbid(),
            },

            // An unreadable record has no phase, so `Store::swap` deletes it without this table.
            Expect::Unreadable => forbid(),
        }
    }
}

/// The result of a swap.
#[expect(
    clippy::large_enum_variant,
    reason = "returned once per store round trip; boxing would cost more than the move"
)]
#[derive(Clone, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum SwapResult {
    /// The write was applied, or it repeats a `Complete` write that was applied earlier.
    Applied,
    /// A `HeldBy` write found no record, because the store lost it or its retention ended. The
    /// record was written again.
    Recreated,
    /// The precondition or the record's state does not allow the write. Nothing changed.
    Conflict {
        /// The current record. The store may omit its response unless [`Write::needs_response`] is
        /// true.
        current: Option<StoredRecord>,
    },
}

impl SwapResult {
    /// Returns the result of a swap that has written a record where there was none. That is normal
    /// for a new claim. Any other such swap is a holder's, which expected to find its record.
    #[must_use]
    pub fn created(expect: Expect) -> Self {
        if expect == Expect::Absent {
            Self::Applied
        } else {
            Self::Recreated
        }
    }

    /// Returns the result of a swap whose predicate did not hold for `current`.
    ///
    /// That is a conflict, unless the holder is repeating a completion that was already applied.
    /// Such a write is reported as applied, and changes neither the stored response nor its expiry.
    #[must_use]
    pub fn refused(expect: Expect, write: &Write, current: Option<StoredRecord>) -> Self {
        if let Write::Complete(_) = write
            && let Some(StoredRecord { record, .. }) = &current
            && record.state.is_completed()
            && expect == Expect::HeldBy(record.token)
        {
            return Self::Applied;
        }

        Self::Conflict { current }
    }
}

/// An ideal store for one record ID. The model checker runs on it, and every backend is tested
/// against it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecordSlot {
    /// The record, even if its retention has ended, and the time of its last write.
    pub entry: Option<(Record, StoreTime)>,
    /// The tokens that have a tombstone. A backend may forget one when the retention of its record
    /// would have ended.
    pub tombstones: Vec<ClaimToken>,
}

impl RecordSlot {
    /// Creates a slot containing `record`.
    pub fn new(record: Record, written_at: StoreTime) -> Self {
        Self {
            entry: Some((record, written_at)),
            tombstones: Vec::new(),
        }
    }

    /// Returns the record, unless its retention has ended by `now`.
    pub fn get(&self, now: StoreTime) -> Option<StoredRecord> {
        let (record, written_at) = self.entry.as_ref()?;
        let idle = now.since(*written_at);
        if idle >= record.retention {
            return None;
        }

        Some(StoredRecord {
            record: record.clone(),
            idle,
        })
    }

    /// Applies `write` if `expect` holds at `now`.
    ///
    /// Every write restarts the record's retention period. `now` must not decrease between calls.
    #[must_use]
    pub fn swap(&mut self, expect: Expect, write: &Write, now: StoreTime) -> SwapResult {
        let Transition { when, kind } = Transition::new(expect, write);
        let current = self.get(now);

        let is_allowed = match &current {
            Some(current) => when.matches_record(&Header::from(&current.record), current.idle),
            None => when.matches_absent(|token| self.tombstones.contains(&token)),
        };
        if !is_allowed {
            return SwapResult::refused(expect, write, current);
        }

        if kind.leaves_tombstone()
            && let Some(token) = when.token
        {
            self.tombstones.push(token);
        }
        self.entry = write.record().map(|record| (record.clone(), now));

        match current {
            Some(_) => SwapResult::Applied,
            None => SwapResult::created(expect),
        }
    }
}

#[cfg(test)]
mod tests;
