//! The writes of a [`Store`], and the checks that decide whether a claim may be used.
//!
//! A *suspension* is a period in which the store refuses new claims. Other writes continue, except
//! that a store that `oncegate migrate` has marked as *moved* accepts only those of running
//! executions.
//!
//! Most writes are simply sent to the backend. A claim takes these steps:
//!
//! 1. It is sent, unless there is a suspension, which counts as a refusal.
//! 2. If it was stored, a recent read must have shown that the store is not moved.
//! 3. If it was stored or found a record, that result is checked against any suspension that has
//!    begun since step 1.
//! 4. If the claim of a new key was refused, the record is read instead, so that replays still
//!    work.
//! 5. With `store_down = "bypass"`, the proxy forwards a request unprotected after
//!    [`StoreError::Unreachable`], and after no other error. That error is replaced wherever a
//!    bypass could execute a duplicate.
//!
//! [`StoreError::UnsafeClaim`] tells the caller that its claim is in the store, but must be
//! released unused.
//!
//! A *row* is an encoded record, and its *head* is its first bytes, which hold everything but a
//! large response.

use std::time::{Duration, Instant};

use oncegate_core::idempotency::{
    ClaimToken, Expect, Record, RecordId, RecordPhase, SwapResult, Write, WriteKind,
    protocol::swap::{Predicate, Transition},
};

use super::{
    Store, StoreError,
    backend::{Change, Part, When, Written},
    checks::{suspension::SuspendReason, usage::MIN_ESTIMATED_BYTES},
};
use crate::telemetry::metrics::StoreOp;

/// Deletes a row without leaving a tombstone.
const PURGE: Change<'static> = Change {
    kind: WriteKind::Purge,
    row: None,
};

impl Store {
    /// Atomically applies `write` if the record matches `expect`, as specified by
    /// [`Transition::new`].
    ///
    /// Makes one attempt. On success the write is as durable as the backend allows. A refused swap
    /// returns the existing record, but omits a large response unless [`Write::needs_response`] is
    /// true.
    pub async fn swap(
        &self,
        id: &RecordId,
        expect: Expect,
        write: &Write,
    ) -> Result<SwapResult, StoreError> {
        // Rare paths are boxed, because this future is part of every request's.
        if let (Expect::Unreadable, Write::Delete) = (expect, write) {
            return Box::pin(self.delete_unreadable(id)).await;
        }
        let Write::Claim(Record { token, .. }) = write else {
            return self.write(id, expect, write).await;
        };

        // Step 1.
        let written = match self.suspensions.reason() {
            Some(reason) => Err(StoreError::Suspended(reason)),
            None => self.write(id, expect, write).await,
        };

        match written {
            Ok(swapped) => {
                // Step 2. Without such a read, `confirm_unmarked` makes one. It fails with
                // `UnsafeClaim` unless that read finds no mark.
                if !self.identity.is_recently_unmarked() && is_claim_stored(*token, &swapped) {
                    Box::pin(self.confirm_unmarked()).await?;
                }

                // Step 3.
                self.check_new_suspension(*token, swapped)
            }
            // Steps 4 and 5.
            Err(refusal) if expect == Expect::Absent && refusal.allows_read_instead() => {
                Box::pin(self.read_instead_of_claim(id, *token, refusal))
                    .await
                    .map_err(|error| self.prevent_unsafe_bypass(error))
            }
            // Step 5.
            Err(error) => Err(self.prevent_unsafe_bypass(error)),
        }
    }

    /// Sends one write to the backend, and adds it to the metrics.
    async fn write(
        &self,
        id: &RecordId,
        expect: Expect,
        write: &Write,
    ) -> Result<SwapResult, StoreError> {
        let started = Instant::now();
        let transition = Transition::new(expect, write);

        let result = self.write_unmetered(id, expect, write, &transition).await;
        self.record_metrics(metric_label(transition.kind), started, &result);
        result
    }

    /// Encodes and sends one write, and decodes the record that it conflicts with, if any.
    async fn write_unmetered(
        &self,
        id: &RecordId,
        expect: Expect,
        write: &Write,
        transition: &Transition,
    ) -> Result<SwapResult, StoreError> {
        // A running execution must still store its outcome, because `migrate` waits for it.
        let is_by_holder = matches!(expect, Expect::HeldBy(_));
        if !is_by_holder {
            self.check_not_moved()?;
        }
        let backend = self.backend()?;

        // Between two health checks, the store's usage is estimated from the larger responses that
        // are written.
        let response_size = write.response_size();
        let counts_toward_usage = response_size >= MIN_ESTIMATED_BYTES;
        let pending_usage = if counts_toward_usage {
            Some(self.usage.begin_write(response_size as u64))
        } else {
            None
        };

        let row = match write.record() {
            Some(record) => Some(self.rows.encode(id, record, response_size).await?),
            None => None,
        };
        let change = Change {
            kind: transition.kind,
            row,
        };
        let written = backend
            .write(id, When::Matches(&transition.when), &change)
            .await;

        // Only a limited amount of large rows is written at once (see `rows`). Dropping `change`
        // lets the next one start.
        drop(change);
        drop(pending_usage);

        // Two cases need a health check at once: so much has been written that the usage must be
        // measured again, or the backend has found a data loss, which the check reports.
        let is_measurement_due = counts_toward_usage && self.usage.is_check_due();
        let is_unsafe_claim = matches!(written, Err(StoreError::UnsafeClaim(_)));
        if is_measurement_due || is_unsafe_claim {
            self.recheck.notify_one();
        }

        let current = match written? {
            // This gives `Applied` if no record was expected, and otherwise `Recreated`.
            Written::Created => return Ok(SwapResult::created(expect)),
            Written::Changed => return Ok(SwapResult::Applied),
            Written::Conflict(None) => None,
            // The result is `None` if the record changed or expired while its response was read.
            Written::Conflict(Some(row)) => {
                self.rows
                    .decode(backend, id, row, |current| write.needs_response(current))
                    .await?
            }
        };
        // This gives a `Conflict`, except that a holder's repeated completion counts as `Applied`.
        Ok(SwapResult::refused(expect, write, current))
    }

    /// Checks the result of a claim against a suspension that began while it was being written.
    fn check_new_suspension(
        &self,
        token: ClaimToken,
        swapped: SwapResult,
    ) -> Result<SwapResult, StoreError> {
        let Some(reason) = self.suspensions.reason() else {
            return Ok(swapped);
        };
        // A suspension for lack of space casts no doubt on the result.
        if !reason.may_hide_records() {
            return Ok(swapped);
        }

        if is_claim_stored(token, &swapped) {
            // The store may have missed an earlier record of this key, so the caller must release
            // the claim unused.
            return Err(StoreError::UnsafeClaim(reason));
        }

        // The claim found another record. That may be used unless the store was moved or its ID
        // settings are unverified.
        if reason.allows_replay() {
            Ok(swapped)
        } else {
            Err(StoreError::Suspended(reason))
        }
    }

    /// Returns the existing record after a claim was refused with `refusal`, so that replays work
    /// while the store is suspended, full or read-only.
    ///
    /// | The read finds | Result |
    /// |---|---|
    /// | This very claim | An error which says that the claim may be stored |
    /// | Another record, if replays are allowed | A conflict with that record |
    /// | A record that cannot be loaded, if replays are allowed | The error of the read |
    /// | An unreachable store, during a suspension | The error of the read |
    /// | Anything else | `refusal` |
    async fn read_instead_of_claim(
        &self,
        id: &RecordId,
        token: ClaimToken,
        refusal: StoreError,
    ) -> Result<SwapResult, StoreError> {
        let suspension = if let StoreError::Suspended(reason) = refusal {
            Some(reason)
        } else {
            None
        };
        let allows_replay = suspension.is_none_or(SuspendReason::allows_replay);

        match self.read(id).await {
            // An earlier attempt wrote this claim. It must not be used, because a read does not
            // check for data loss or wait for replication, as a successful write does.
            Ok(Some(found)) if found.record.token == token => match suspension {
                Some(reason) => Err(StoreError::UnsafeClaim(reason)),
                // This makes the refusal `Indeterminate`.
                None => Err(refusal.for_existing_record()),
            },
            Ok(current @ Some(_)) if allows_replay => Ok(SwapResult::Conflict { current }),
            Err(error @ (StoreError::Corrupt(_) | StoreError::NotLoaded(_))) if allows_replay => {
                Err(error)
            }
            // The store is down as well as suspended. The suspension cannot end until the store is
            // back, so reporting it would hide the outage for as long as that lasts.
            Err(error @ StoreError::Unreachable(_)) if suspension.is_some() => Err(error),
            Ok(_) | Err(_) => Err(refusal),
        }
    }

    /// Reports a suspension instead of [`StoreError::Unreachable`] whenever it would be unsafe for
    /// `store_down = "bypass"` to forward the request.
    fn prevent_unsafe_bypass(&self, error: StoreError) -> StoreError {
        let StoreError::Unreachable(_) = error else {
            return error;
        };

        // A moved store is likely to be shut down, and a bypass would leave no record anywhere.
        if self.is_suspended_for(SuspendReason::Moved) {
            return StoreError::Suspended(SuspendReason::Moved);
        }
        // The retries of lost keys are expected now, and a bypass would execute them again.
        if self.is_suspended_for(SuspendReason::DataLoss) {
            return StoreError::Suspended(SuspendReason::DataLoss);
        }
        error
    }

    /// Deletes the record only if it cannot be decoded. Such a record has no usable token, so the
    /// write is conditional on its first bytes.
    async fn delete_unreadable(&self, id: &RecordId) -> Result<SwapResult, StoreError> {
        let changed =
            || StoreError::Indeterminate("the record changed while it was being released".into());

        self.check_not_moved()?;
        let backend = self.backend()?;
        let Some(head) = backend.read(id, Part::Head).await? else {
            return Ok(SwapResult::Conflict { current: None });
        };

        // The response is decoded too, because it can be corrupt even if the first bytes are valid.
        match self.rows.decode_whole(backend, id, head.clone()).await {
            Err(StoreError::Corrupt(_)) => {}
            Err(error) => return Err(error),
            Ok(None) => return Err(changed()),
            Ok(current @ Some(_)) => return Ok(SwapResult::Conflict { current }),
        }

        let if_unchanged = When::HasHead(&head.bytes);
        match backend.write(id, if_unchanged, &PURGE).await? {
            Written::Created | Written::Changed => Ok(SwapResult::Applied),
            Written::Conflict(None) => Ok(SwapResult::Conflict { current: None }),
            Written::Conflict(Some(_)) => Err(changed()),
        }
    }

    /// Deletes a completed record, provided that it still has this token. Returns whether it was
    /// deleted.
    ///
    /// Unlike an operator's release, this leaves no tombstone, so it frees space in a full store.
    pub async fn purge(&self, id: &RecordId, token: ClaimToken) -> Result<bool, StoreError> {
        self.check_not_moved()?;
        let backend = self.backend()?;

        let if_completed = Predicate {
            phases: &[RecordPhase::Completed],
            token: Some(token),
            min_unknown_for: Duration::ZERO,
        };
        let started = Instant::now();
        let written = backend
            .write(id, When::Matches(&if_completed), &PURGE)
            .await;
        self.record_metrics(StoreOp::Release, started, &written);

        Ok(written? == Written::Changed)
    }

    /// Refuses a write to a store that is marked as moved, because the new store would not get it.
    fn check_not_moved(&self) -> Result<(), StoreError> {
        // `reason` returns only the most restrictive of the active reasons. `Moved` is the most
        // restrictive of all, so it is returned whenever it is active.
        if self.suspensions.reason() == Some(SuspendReason::Moved) {
            return Err(StoreError::Suspended(SuspendReason::Moved));
        }
        Ok(())
    }
}

/// Returns whether the store holds the claim with `token`, given its reply to that claim.
fn is_claim_stored(token: ClaimToken, swapped: &SwapResult) -> bool {
    match swapped {
        SwapResult::Applied | SwapResult::Recreated => true,
        // A conflict with the same token means that an earlier attempt stored this claim.
        SwapResult::Conflict { current } => current
            .as_ref()
            .is_some_and(|found| found.record.token == token),
    }
}

fn metric_label(kind: WriteKind) -> StoreOp {
    match kind {
        WriteKind::Claim => StoreOp::Claim,
        WriteKind::Takeover => StoreOp::Takeover,
        WriteKind::Renewal => StoreOp::Renew,
        WriteKind::Completion | WriteKind::Resolution => StoreOp::Complete,
        WriteKind::MarkUnknown | WriteKind::MarkExpired => StoreOp::MarkUnknown,
        WriteKind::Release | WriteKind::Restore | WriteKind::OperatorRelease | WriteKind::Purge => {
            StoreOp::Release
        }
    }
}
