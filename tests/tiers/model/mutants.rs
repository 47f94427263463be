//! Deliberate protocol bugs. Each must violate a property, which shows that the model can detect
//! that kind of bug.

use oncegate_core::idempotency::{Expect, Record, RecordSlot, State, StoreTime, SwapResult, Write};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mutant {
    /// The lease is used as the record's TTL, so an expired lease frees the key.
    LeaseIsTimeToLive,
    /// `response_timeout` releases the claim while the upstream may still be working.
    ReleaseOnTimeout,
    /// A lost response releases the claim.
    ReleaseOnLostResponse,
    /// `unknown = "hold"` behaves like `unknown = "retry"`.
    TakeoverOnHold,
    /// A completion is written without checking the token.
    UnfencedCompletion,
    /// A request executes even though its claim conflicted.
    LoserRuns,
    /// A request executes without a claim when the record disappears between two store operations.
    RunsUnclaimed,
    /// A renewal turns an unknown outcome back into a live claim.
    RenewalRevives,
    /// A request is sent however much of its lease has elapsed.
    NoDispatchGuard,
    /// The lease age is measured from the last resend of a claim, although the first write may have
    /// been applied.
    ResendResetsLeaseAge,
    /// A release deletes the record without checking the token.
    UnfencedRelease,
    /// A takeover checks neither the token nor that the outcome is still unknown.
    UnfencedTakeover,
    /// Fingerprints are not compared.
    NoFingerprint,
    /// An expired claim is marked unknown even if it has been completed in the meantime.
    UnfencedMarkUnknown,
    /// A "not executed" probe result is trusted immediately, although the request may still
    /// execute.
    ProbeWithoutSettle,
    /// An aborted takeover deletes the record instead of restoring the previous one.
    NoRestore,
    /// A retry without a key forgets that it has waited for its own operation.
    ForgetsItsWait,
    /// A waiting duplicate never times out.
    WaitsForever,
    /// A claim that was written after data loss is executed.
    RunsUnsafeClaim,
    /// A renewal recreates a claim that an operator released.
    IgnoresTombstones,
    /// A cancellation takes over an unknown outcome wherever a retry would.
    CancelsWithoutProof,
    /// A cancellation is reported before the store has acknowledged it.
    CancelledBeforeStored,
    /// A request reports a cancellation that it has only read.
    CancelledBeforeReplicated,
    /// A cancellation is reported although the store refused its write.
    CancelledAlthoughFenced,
    /// A request takes over on the verdict of an upstream that is down, and waits with that claim.
    WaitsWithClaim,
    /// A probe's "not executed" counts although the upstream was down for a while during it.
    TrustsStaleProbe,
    /// A verdict applies to whichever attempt the record has.
    VerdictIgnoresAttempt,
    /// A verdict on an unknown outcome applies to an error that has arrived since.
    VerdictIgnoresState,
    /// A verdict on a stored error is written although the record has changed since it was read.
    UnfencedVerdict,
}

impl Mutant {
    /// Runs `RecordSlot::swap` with this bug.
    pub(super) fn swap(
        self,
        slot: &mut RecordSlot,
        expect: Expect,
        write: &Write,
        now: StoreTime,
    ) -> SwapResult {
        if self == Self::IgnoresTombstones {
            slot.tombstones.clear();
        }
        let correct = slot.swap(expect, write, now);
        let SwapResult::Conflict {
            current: Some(current),
        } = &correct
        else {
            return correct;
        };
        let held_by = |expect| match expect {
            Expect::HeldBy(token)
            | Expect::OutcomeUnknown(token)
            | Expect::UnknownFor(token, _)
            | Expect::Completed(token)
            | Expect::AnyState(token) => current.record.token == token,
            Expect::Unreadable => false,
            Expect::Absent => false,
        };
        let force = match self {
            Self::UnfencedCompletion => matches!(write, Write::Complete(_)),
            Self::RenewalRevives => {
                matches!(write, Write::Renew(_)) && held_by(expect) && current.is_outcome_unknown()
            }
            Self::UnfencedRelease => matches!((expect, write), (Expect::HeldBy(_), Write::Delete)),
            Self::UnfencedTakeover => {
                matches!(
                    (expect, write),
                    (
                        Expect::OutcomeUnknown(_) | Expect::UnknownFor(..),
                        Write::Claim(_)
                    )
                )
            }
            Self::UnfencedMarkUnknown => {
                matches!(
                    (expect, write),
                    (Expect::OutcomeUnknown(_), Write::MarkUnknown(_))
                ) && held_by(expect)
            }
            Self::UnfencedVerdict => matches!(expect, Expect::Completed(_)),
            Self::LeaseIsTimeToLive
            | Self::VerdictIgnoresAttempt
            | Self::VerdictIgnoresState
            | Self::ReleaseOnTimeout
            | Self::ReleaseOnLostResponse
            | Self::TakeoverOnHold
            | Self::LoserRuns
            | Self::RunsUnclaimed
            | Self::NoDispatchGuard
            | Self::ResendResetsLeaseAge
            | Self::NoFingerprint
            | Self::ProbeWithoutSettle
            | Self::NoRestore
            | Self::ForgetsItsWait
            | Self::WaitsForever
            | Self::WaitsWithClaim
            | Self::TrustsStaleProbe
            | Self::RunsUnsafeClaim
            | Self::IgnoresTombstones
            | Self::CancelsWithoutProof
            | Self::CancelledBeforeStored
            | Self::CancelledBeforeReplicated
            | Self::CancelledAlthoughFenced => false,
        };
        if !force {
            return correct;
        }
        slot.entry = write.record().map(|record| (record.clone(), now));
        SwapResult::Applied
    }

    /// Applies this bug to a record that is about to be written.
    pub(super) fn mutate_record(self, record: Record) -> Record {
        if self == Self::LeaseIsTimeToLive && record.state == State::Claimed {
            Record {
                retention: record.lease,
                ..record
            }
        } else {
            record
        }
    }
}
