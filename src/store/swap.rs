//! The writes of a [`Store`], and the checks that decide whether a claim may be used.
//!
//! Most writes are simply sent to the backend. A claim needs more care, because it lets a request
//! execute. It is subject to *suspensions*, the periods in which the store refuses new claims:
//!
//! 1. During a suspension, the claim is refused without being sent.
//! 2. A claim that was stored may be used only if `oncegate migrate` has not *marked* the store,
//!    which it does before it moves the records to another store.
//! 3. A suspension may begin while the claim is being written, so that is checked again.
//! 4. If the claim of a new key was refused, in step 1 or by the backend, the record is read
//!    instead, so that replays still work.
//! 5. [`StoreError::Unreachable`] is the only error after which `store_down = "bypass"` forwards a
//!    request unprotected. If the store is marked or has lost data, another error replaces it.
//!
//! Steps 2 and 3 can fail with [`StoreError::UnsafeClaim`]. It means that the claim is in the
//! store, but must be released unused.
//!
//! A mark causes the suspension [`SuspendReason::Moved`]. Unlike the others, it refuses every
//! write, except those of a request that already holds a claim.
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
    /// Makes one attempt. On success the write is as durable as the backend allows. If the record
    /// does not match, the result is a *conflict*. It has the existing record, but omits a large
    /// response unless [`Write::needs_response`] is true.
    pub async fn swap(
        &self,
        id: &RecordId,
        expect: Expect,
        write: &Write,
    ) -> Result<SwapResult, StoreError> {
        // Rare paths are boxed, to keep the future of every request small.
        if let (Expect::Unreadable, Write::Delete) = (expect, write) {
            return Box::pin(self.delete_unreadable(id)).await;
        }
        let Write::Claim(Record { token, .. }) = write else {
            return self.write(id, expect, write).await;
        };

        // Step 1: send the claim, unless there is a suspension.
        let written = match self.suspensions.reason() {
            Some(reason) => Err(StoreError::Suspended(reason)),
            None => self.write(id, expect, write).await,
        };

        match written {
            Ok(swapped) => {
                // Step 2: rule out a mark. A background task looks for one every second. If it
                // has no recent result, `confirm_unmarked` looks now.
                if !self.identity.is_recently_unmarked() && is_claim_stored(*token, &swapped) {
                    Box::pin(self.confirm_unmarked()).await?;
                }

                // Step 3: check for a suspension that has begun since step 1.
                self.check_new_suspension(*token, swapped)
            }
            // Steps 4 and 5: read the record of a refused claim, and prevent an unsafe bypass.
            Err(refusal) if expect == Expect::Absent && refusal.allows_read_instead() => {
                Box::pin(self.read_instead_of_claim(id, *token, refusal))
                    .await
                    .map_err(|error| self.prevent_unsafe_bypass(error))
            }
            // Step 5, for any other error.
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
        // The holder of a claim may write to a marked store, because `migrate` waits for the
        // outcomes of running executions.
        let is_by_holder = matches!(expect, Expect::HeldBy(_));
        if !is_by_holder {
            self.check_not_moved()?;
        }
        let backend = self.backend()?;

        // A periodic health check measures how full the store is. Until the next one, `usage`
        // estimates that by adding up the larger responses that are written.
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

        // `rows.encode` limits how much is written at once. Dropping the row in `change` lets the
        // next large write start.
        drop(change);
        drop(pending_usage);

        // Run the health check early if so much has been written that the usage must be measured
        // again. Do so too after `UnsafeClaim`, with which a backend says that it may have lost
        // data, so that the health check reports the loss.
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
            // `decode` may need a second read for a large response. It returns `None` if the record
            // has changed or expired by then.
            Written::Conflict(Some(row)) => {
                self.rows
                    .decode(backend, id, row, |current| write.needs_response(current))
                    .await?
            }
        };
        // The record did not match. That is a `Conflict`, unless the holder of a claim is repeating
        // a completion that is already stored, which counts as `Applied`.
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
        // After data loss, after a move or with unverified ID settings, a key that has no record
        // may still have been used. A suspension for lack of space casts no such doubt.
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
    /// Replays are allowed unless the store was moved or its ID settings are unverified.
    ///
    /// | The read finds | Result |
    /// |---|---|
    /// | The claim with `token` | `UnsafeClaim` during a suspension, else `Indeterminate` |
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
                // A refusal would say that nothing is stored. This turns it into `Indeterminate`.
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
        // Clients may still be retrying the keys whose records were lost. A bypass would execute
        // those operations again.
        if self.is_suspended_for(SuspendReason::DataLoss) {
            return StoreError::Suspended(SuspendReason::DataLoss);
        }
        error
    }

    /// Deletes the record only if it cannot be decoded. Such a record has no usable token, so the
    /// write is conditional on the head of its row.
    async fn delete_unreadable(&self, id: &RecordId) -> Result<SwapResult, StoreError> {
        let changed =
            || StoreError::Indeterminate("the record changed while it was being released".into());

        self.check_not_moved()?;
        let backend = self.backend()?;
        let Some(head) = backend.read(id, Part::Head).await? else {
            return Ok(SwapResult::Conflict { current: None });
        };

        // The response is decoded too, because it can be corrupt even if the head is valid.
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

    /// Refuses a write to a marked store, because the store that replaces it would not get it.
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
