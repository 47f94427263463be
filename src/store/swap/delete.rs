//! An operator's two deletions that do not use the transition table: that of an unreadable record,
//! and the purge of a completed one.

use std::time::{Duration, Instant};

use oncegate_core::idempotency::{
    ClaimToken, RecordId, RecordPhase, SwapResult, WriteKind, protocol::swap::Predicate,
};

use crate::{
    store::{
        Store, StoreError,
        backend::{Change, Part, When, Written},
    },
    telemetry::metrics::StoreOp,
};

/// Deletes a row without leaving a tombstone.
const PURGE: Change<'static> = Change {
    kind: WriteKind::Purge,
    row: None,
};

impl Store {
    /// Deletes the record only if it cannot be decoded. Such a record has no usable token, so the
    /// write is conditional on the head of its row. A readable or absent record gives `Conflict`.
    pub(super) async fn delete_unreadable(&self, id: &RecordId) -> Result<SwapResult, StoreError> {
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
