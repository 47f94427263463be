//! Sends one write to the backend, and converts its reply into a [`SwapResult`].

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
    /// Sends one write to the backend, and adds it to the metrics.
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

    /// Encodes and sends one write, and decodes the record that it conflicts with, if any.
    async fn send_unmetered(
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

    /// Refuses a write to a marked store, because the store that replaces it would not get it.
    pub(super) fn check_not_moved(&self) -> Result<(), StoreError> {
        // `reason` returns only the most restrictive of the active reasons. `Moved` is the most
        // restrictive of all, so it is returned whenever it is active.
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
