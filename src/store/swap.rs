//! [`Store::swap`], and the checks that decide whether a claim may be used.
//!
//! Most writes are simply sent to the backend. A claim needs more care, because it lets a request
//! execute. A claim that was stored but must not be used fails with [`StoreError::UnsafeClaim`],
//! which tells its holder to release it.
//!
//! If the reply to a claim is lost, its holder sends the claim again with the same token. A record
//! with that token is therefore the holder's own claim, stored by an earlier call.

use std::time::{Duration, Instant};

use oncegate_core::idempotency::{
    ClaimToken, Expect, Record, RecordId, RecordPhase, State, StateKind, StoredRecord, SwapResult,
    Write, WriteKind,
    protocol::swap::{Predicate, Transition},
    shadow::duplicate::Duplicate,
};

use super::{
    Store, StoreError,
    backend::{Change, Part, When, Written},
    checks::{suspension::SuspendReason, usage::MIN_ESTIMATED_BYTES},
    error::BusyReason,
};
use crate::{runtime::descriptors, telemetry::metrics::StoreOp};

/// Deletes a row without leaving a tombstone.
const PURGE: Change<'static> = Change {
    kind: WriteKind::Purge,
    row: None,
};

impl Store {
    /// Atomically applies `write` if the record matches `expect`, as specified by
    /// [`Transition::new`].
    ///
    /// Makes one try. On success the write is as durable as the backend allows. If the record
    /// does not match, the result is a *conflict*. It has the existing record, but omits a large
    /// response unless [`Write::needs_response`] is true.
    pub async fn swap(
        &self,
        id: &RecordId,
        expect: Expect,
        write: &Write,
    ) -> Result<SwapResult, StoreError> {
        debug_assert!(
            has_matching_state(write),
            "a write must store the state that its name says"
        );

        // Rare paths are boxed, to keep the future of every request small.
        if let (Expect::Unreadable, Write::Delete) = (expect, write) {
            return Box::pin(self.delete_unreadable(id)).await;
        }
        let Write::Claim(Record { token, .. }) = write else {
            return self.send(id, expect, write).await;
        };

        let written = match self.suspensions.reason() {
            Some(reason) => Err(StoreError::Suspended(reason)),
            None => self.send(id, expect, write).await,
        };

        match written {
            Ok(swapped) => {
                // A claim must not be used if `oncegate migrate` has marked the store. Unless the
                // poll has recently found no mark, `confirm_unmarked` reads now, and fails with
                // `UnsafeClaim` if it cannot rule one out.
                if !self.identity.is_recently_unmarked() && is_claim_stored(*token, &swapped) {
                    Box::pin(self.confirm_unmarked()).await?;
                }

                self.check_new_suspension(*token, swapped)
            }
            // The store takes no new keys but still answers reads, so a replay remains possible. A
            // takeover expects an existing record, which its request has already read.
            Err(refusal) if expect == Expect::Absent && refusal.allows_read_instead() => {
                Box::pin(self.read_instead_of_claim(id, *token, refusal))
                    .await
                    .map_err(|error| self.prevent_unsafe_bypass(error))
            }
            Err(error) => Err(self.prevent_unsafe_bypass(error)),
        }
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
            // The store may have missed an earlier record of this key, so the holder must release
            // the claim unused.
            return Err(StoreError::UnsafeClaim(reason));
        }

        // The claim was not stored. A record that it found must not be replayed if the store has
        // been moved, or if the ID settings are unverified.
        if reason.allows_replay() {
            Ok(swapped)
        } else {
            Err(StoreError::Suspended(reason))
        }
    }

    /// Reads the record whose claim was refused. Returns a conflict with that record if it may be
    /// used, and otherwise an error.
    async fn read_instead_of_claim(
        &self,
        id: &RecordId,
        token: ClaimToken,
        refusal: StoreError,
    ) -> Result<SwapResult, StoreError> {
        let read = self.read(id).await;

        let result = if let StoreError::Suspended(reason) = refusal {
            result_during_suspension(read, token, reason)
        } else {
            result_after_backend_refusal(read, token, refusal)
        };

        debug_assert!(
            !result
                .as_ref()
                .is_ok_and(|swapped| is_claim_stored(token, swapped)),
            "only an acknowledged write may make a claim usable"
        );
        result
    }

    /// Replaces [`StoreError::Unreachable`] with another error if the request must not be forwarded
    /// unprotected. `Unreachable` is the only error after which `store_down = "bypass"` does that.
    fn prevent_unsafe_bypass(&self, error: StoreError) -> StoreError {
        let StoreError::Unreachable(_) = error else {
            return error;
        };

        // Without a descriptor, a store that works cannot be reached either, and any client can use
        // up the descriptors.
        if descriptors::are_exhausted() {
            return StoreError::Busy(BusyReason::NoConnection);
        }

        // A moved store is likely to be shut down, and a bypass would leave no record anywhere. In
        // the other cases, clients may be retrying keys whose records are lost or elsewhere.
        let forbid_bypass = [
            SuspendReason::Moved,
            SuspendReason::TwoStores,
            SuspendReason::DataLoss,
            SuspendReason::AddressUnverified,
        ];
        forbid_bypass
            .into_iter()
            .find(|reason| self.is_suspended_for(*reason))
            .map_or(error, StoreError::Suspended)
    }

    async fn send(
        &self,
        id: &RecordId,
        expect: Expect,
        write: &Write,
    ) -> Result<SwapResult, StoreError> {
        let started = Instant::now();
        let transition = Transition::new(expect, write);

        let result = self.send_unmetered(id, expect, write, &transition).await;
        self.record_metrics(metric_label(transition.kind), started, &result);
        log_write(id, transition.kind, &result);
        result
    }

    async fn send_unmetered(
        &self,
        id: &RecordId,
        expect: Expect,
        write: &Write,
        transition: &Transition,
    ) -> Result<SwapResult, StoreError> {
        // The holder of a claim may still write to a moved store, because `migrate` waits for the
        // outcomes of running executions.
        let is_by_holder = matches!(expect, Expect::HeldBy(_));
        if !is_by_holder {
            self.check_not_moved()?;
        }
        let backend = self.backend()?;

        // A cancellation counts although it is small, because no upstream slows a flood of them.
        let response_size = write.response_size();
        let is_cancellation = write.record().is_some_and(|new| new.state.is_cancelled());
        // A duplicate counts so that a flood of them stops at their share of the store.
        let is_duplicate =
            matches!(write, Write::Claim(new) if Duplicate::in_record(new).is_some());
        let counts_toward_usage =
            is_cancellation || is_duplicate || response_size >= MIN_ESTIMATED_BYTES;
        let pending_usage = if counts_toward_usage {
            let bytes = response_size.max(MIN_ESTIMATED_BYTES);
            Some(self.usage.begin_write(bytes as u64))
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

        // A large row counts against a limit on concurrent writes until it is dropped.
        drop(change);
        drop(pending_usage);

        // The health poll measures the store's size and reports data loss.
        let is_measurement_due = counts_toward_usage && self.usage.is_poll_due();
        let may_have_lost_data = matches!(written, Err(StoreError::UnsafeClaim(_)));
        if is_measurement_due || may_have_lost_data {
            self.recheck.notify_one();
        }

        let current = match written? {
            Written::Created => return Ok(SwapResult::created(expect)),
            Written::Changed => return Ok(SwapResult::Applied),
            Written::Conflict(None) => None,
            Written::Conflict(Some(row)) => self.rows.decode(backend, id, row, Some(write)).await?,
        };
        // The record did not match. That is a `Conflict`, unless the holder of a claim is repeating
        // a completion that is already stored, which counts as `Applied`.
        Ok(SwapResult::refused(expect, write, current))
    }

    /// Fails if the store is moved, because a write might then not be copied to the new store.
    fn check_not_moved(&self) -> Result<(), StoreError> {
        // `Moved` is the most restrictive reason, so `reason` returns it whenever it is active.
        if self.suspensions.reason() == Some(SuspendReason::Moved) {
            return Err(StoreError::Suspended(SuspendReason::Moved));
        }
        Ok(())
    }

    /// Deletes the record only if it cannot be decoded. Such a record has no usable token, so the
    /// write is conditional on the head of its row. A readable or absent record gives `Conflict`.
    async fn delete_unreadable(&self, id: &RecordId) -> Result<SwapResult, StoreError> {
        let changed =
            || StoreError::Indeterminate("the record changed while it was being released".into());

        self.check_not_moved()?;
        let backend = self.backend()?;
        let Some(head) = backend.read(id, Part::Head).await? else {
            return Ok(SwapResult::Conflict { current: None });
        };

        // The response is decoded too, because it can be corrupt even if the head is valid. That
        // may take a second read, and gives `None` if the record has changed or expired by then.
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
}

/// Returns whether the record of `write` is in the state that [`Transition::new`] assumes.
fn has_matching_state(write: &Write) -> bool {
    match write {
        Write::Claim(record) | Write::Renew(record) => record.state == State::Claimed,
        Write::Complete(record) => matches!(record.state, State::Completed(_)),
        Write::MarkUnknown(record) => matches!(record.state, State::Unknown { .. }),
        Write::Restore(record) => record.state != State::Claimed,
        Write::Delete => true,
    }
}

fn is_claim_stored(token: ClaimToken, swapped: &SwapResult) -> bool {
    match swapped {
        SwapResult::Applied | SwapResult::Recreated => true,
        // A conflict with the same token means that an earlier call stored this claim.
        SwapResult::Conflict { current } => current
            .as_ref()
            .is_some_and(|found| found.record.token == token),
    }
}

/// Returns the result of the claim with `token`, which a suspension refused, given the `read` of
/// its record.
fn result_during_suspension(
    read: Result<Option<StoredRecord>, StoreError>,
    token: ClaimToken,
    reason: SuspendReason,
) -> Result<SwapResult, StoreError> {
    match read {
        // An earlier call stored this claim. It must not be used, because a read does not check
        // for data loss or wait for replication, as a successful write does.
        Ok(Some(found)) if found.record.token == token => Err(StoreError::UnsafeClaim(reason)),
        // The store is down as well as suspended. The suspension cannot end until the store is
        // back, so reporting it would hide the outage for as long as that lasts.
        Err(error @ StoreError::Unreachable(_)) => Err(error),
        Ok(_) | Err(_) if reason.allows_replay() => {
            conflict_or_refusal(read, StoreError::Suspended(reason))
        }
        Ok(_) | Err(_) => Err(StoreError::Suspended(reason)),
    }
}

/// Returns the result of the claim with `token`, which the backend refused, given the `read` of its
/// record.
fn result_after_backend_refusal(
    read: Result<Option<StoredRecord>, StoreError>,
    token: ClaimToken,
    refusal: StoreError,
) -> Result<SwapResult, StoreError> {
    match read {
        // An earlier call stored this claim, but only a successful write makes a claim usable. The
        // refusal would say that nothing is stored, so it becomes `Indeterminate`.
        Ok(Some(found)) if found.record.token == token => Err(refusal.for_existing_record()),
        Ok(_) | Err(_) => conflict_or_refusal(read, refusal),
    }
}

/// Returns a conflict with the record that `read` found, or the reason why that record cannot be
/// loaded. If `read` found no record or failed in another way, the `refusal` of the claim stands.
fn conflict_or_refusal(
    read: Result<Option<StoredRecord>, StoreError>,
    refusal: StoreError,
) -> Result<SwapResult, StoreError> {
    match read {
        Ok(current @ Some(_)) => Ok(SwapResult::Conflict { current }),
        Err(error @ (StoreError::Corrupt(_) | StoreError::NotLoaded(_))) => Err(error),
        Ok(None) | Err(_) => Err(refusal),
    }
}

fn log_write(id: &RecordId, kind: WriteKind, result: &Result<SwapResult, StoreError>) {
    let found = || match result {
        Ok(SwapResult::Conflict { current }) => {
            Some(StateKind::from(&current.as_ref()?.record.state).label())
        }
        Ok(SwapResult::Applied | SwapResult::Recreated) | Err(_) => None,
    };

    tracing::debug!(
        record_id = %id,
        write = <&str>::from(kind),
        result = result.as_ref().map_or("failed", <&str>::from),
        found = found(),
        error = result.as_ref().err().map(tracing::field::display),
        "store write"
    );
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
