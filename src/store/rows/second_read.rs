//! The second read of a *large* row, which is one that is longer than its head.
//!
//! The first read returned the head, which holds everything but the response. The second one
//! returns the whole row. The record can be replaced or deleted between the two.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use oncegate_core::idempotency::{Record, RecordId, State, StoredRecord};
use tokio::time::{Instant, timeout_at};

use super::{
    RowCodec,
    body_memory::{attach_reservation, reserve_for_body},
    shared_reads::ReadKey,
};
use crate::{
    runtime::blocking,
    store::{
        LoadError, StoreError,
        backend::{Backend, Part, Row},
    },
};

const READ_QUEUE_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(derive_more::From)]
enum ReadError {
    Changed,
    Gone,
    #[from]
    Store(StoreError),
}

impl RowCodec {
    /// Reads the rest of a large row to complete `stored`, which was decoded from `head`.
    ///
    /// Returns `None` if the record has changed or expired in normal use, after which the caller
    /// may try again.
    pub(super) async fn load_response(
        &self,
        backend: &dyn Backend,
        id: &RecordId,
        head: &Row,
        stored: StoredRecord,
    ) -> Result<Option<StoredRecord>, StoreError> {
        let started = Instant::now();
        let read = || self.read_full(backend, id, head, started + READ_QUEUE_TIMEOUT);

        // Only a completed record never changes, so only its read can be shared.
        let is_completed = match stored.record.state {
            State::Completed(_) => true,
            State::Claimed | State::Unknown { .. } => false,
        };
        let result = if is_completed {
            let key = ReadKey {
                id: *id,
                token: stored.record.token,
            };
            // One reader runs `read`, and the others wait for its record. If it fails, the next
            // reader runs its own.
            let shared = self.shared_reads.join(key);
            shared.record().get_or_try_init(read).await.cloned()
        } else {
            read().await
        };

        match result {
            Ok(record) => Ok(Some(StoredRecord {
                record,
                idle: stored.idle,
            })),
            // `Unreachable` could let the request bypass the store although its record exists, so
            // such errors become `Indeterminate`.
            Err(ReadError::Store(error)) => Err(error.for_existing_record()),
            // Claims and unknown outcomes are overwritten in normal use. A completed record never
            // is, so it must have been deleted before the new one was written.
            Err(ReadError::Changed) => {
                if is_completed {
                    check_may_have_expired(&stored, started)?;
                }
                Ok(None)
            }
            // A stored outcome, completed or unknown, should stay until its retention ends. A claim
            // may vanish at any time, because its holder can release it even with an expired lease.
            Err(ReadError::Gone) => {
                if stored.record.has_recorded_outcome() {
                    check_may_have_expired(&stored, started)?;
                }
                Ok(None)
            }
        }
    }

    /// Waits until `deadline` for a permit, then reads the whole row. Its size is charged to the
    /// budget beforehand.
    async fn read_full(
        &self,
        backend: &dyn Backend,
        id: &RecordId,
        head: &Row,
        deadline: Instant,
    ) -> Result<Record, ReadError> {
        let queue_timeout = || {
            StoreError::Indeterminate(
                "too many large responses are being read from the store".into(),
            )
        };

        // A reader that waited for a failed shared read may already be past its deadline.
        if Instant::now() >= deadline {
            return Err(queue_timeout().into());
        }
        let _permit = timeout_at(deadline, self.read_permits.acquire())
            .await
            .map_err(|_| queue_timeout())?;

        // The body's length is not known yet, so the row's length is reserved as an estimate.
        let mut reservation = self.budget.reserve();
        reserve_for_body(&mut reservation, head.length)?;

        let Some(row) = backend.read(id, Part::Full(head)).await? else {
            return Err(ReadError::Gone);
        };
        if !row.is_whole() || !row.bytes.starts_with(&head.bytes) {
            return Err(ReadError::Changed);
        }

        let mut record = self.decode_off_thread(*id, row.bytes).await?;
        attach_reservation(&mut record, reservation)?;
        Ok(record)
    }

    /// Decodes a large row on another thread, because its decryption would delay other requests.
    async fn decode_off_thread(&self, id: RecordId, bytes: Bytes) -> Result<Record, StoreError> {
        let encoder = Arc::clone(&self.encoder);
        match blocking::run(move || encoder.decode(&id, &bytes)).await {
            Ok(decoded) => decoded.map_err(StoreError::Corrupt),
            Err(task_error) => Err(StoreError::Indeterminate(task_error.into())),
        }
    }
}

/// Checks that expiry can explain why the outcome in `stored`, which was seen at `seen_at`, is no
/// longer in the store.
///
/// # Errors
/// Returns [`LoadError::Disappeared`] if it was deleted before it could expire. The caller must not
/// try again then, because it would treat the key as new.
fn check_may_have_expired(stored: &StoredRecord, seen_at: Instant) -> Result<(), LoadError> {
    if seen_at.elapsed() < stored.min_time_to_live() {
        return Err(LoadError::Disappeared);
    }
    Ok(())
}
