//! Sends one write to the backend, and converts its reply into a [`SwapResult`].
//!
//! A store counts as *moved* once `oncegate migrate` has set its mark, in order to copy the records
//! to another store.

use std::time::Instant;

use oncegate_core::idempotency::{
    Expect, RecordId, SwapResult, Write, WriteKind, protocol::swap::Transition,
};

use crate::{
    store::{
        Store, StoreError,
        backend::{Change, When, Written},
        checks::{suspension::SuspendReason, usage::MIN_ESTIMATED_BYTES},
    },
    telemetry::metrics::StoreOp,
};

impl Store {
    pub(super) async fn send(
        &self,
        id: &RecordId,
        expect: Expect,
        write: &Write,
    ) -> Result<SwapResult, StoreError> {
        let started = Instant::now();
        let transition = Transition::new(expect, write);

        let result = self.send_unmetered(id, expect, write, &transition).await;
        self.record_metrics(metric_label(transition.kind), started, &result);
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
        let counts_toward_usage = is_cancellation || response_size >= MIN_ESTIMATED_BYTES;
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

    /// Fails if the store is moved, because a write might then not be copied to the new store.
    pub(super) fn check_not_moved(&self) -> Result<(), StoreError> {
        // `Moved` is the most restrictive reason, so `reason` returns it whenever it is active.
        if self.suspensions.reason() == Some(SuspendReason::Moved) {
            return Err(StoreError::Suspended(SuspendReason::Moved));
        }
        Ok(())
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
