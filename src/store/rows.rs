//! Converts between records and a backend's rows.
//!
//! A backend first returns only a row's head: at most [`HEAD_LEN`] bytes from its start. A longer
//! row needs a *second read*, which returns all of it.
//!
//! Only a response of more than `HEAD_LEN` bytes before compression can exhaust memory or a slow
//! link. This file therefore limits how many bytes of such responses are written at once, and loads
//! one only if it is needed.
//!
//! The futures that only large responses need are boxed, to keep that of every request small.

mod compress;
pub(super) mod encoder;
mod shared_reads;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use oncegate_core::idempotency::{
    Record, RecordId, RecordSummary, State, StoredBody, StoredRecord, Write,
    record::codec::DecodeError,
};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{Instant, timeout, timeout_at},
};

use self::{
    encoder::RecordEncoder,
    shared_reads::{ReadKey, SharedReads},
};
use super::{
    BusyReason, LoadError, StoreError,
    backend::{Backend, HEAD_LEN, NewRow, Part, Row},
    settings::Settings,
};
use crate::runtime::{
    blocking,
    memory_budget::{MemoryBudget, MemoryNeed, Reservation, with_guard},
};

/// The most second reads that run at once. This many saturate a connection, while each round trip
/// still meets its timeout.
const MAX_SECOND_READS: usize = 4;

/// The most bytes of large responses that are written at once. Each write makes several copies of
/// its record, which `limits.body_memory` does not count. On a 2 MiB/s link, this much arrives
/// within the default `store.timeout`.
const MAX_LARGE_WRITE_BYTES: u32 = 2 << 20;

const READ_QUEUE_TIMEOUT: Duration = Duration::from_secs(30);

/// What the first read of a row has returned.
#[derive(Clone, Copy)]
enum Contents {
    /// The whole record, which is cheap enough to decode at once.
    Small,
    /// The whole record, with a large response that is decompressed only if it is needed.
    CompressedLarge,
    /// Only the head. The response is still in the backend.
    HeadOnly,
}

impl Contents {
    fn of(row: &Row) -> Self {
        if !row.is_whole() {
            Self::HeadOnly
        } else if compress::decoded_len(&row.bytes) > HEAD_LEN {
            Self::CompressedLarge
        } else {
            Self::Small
        }
    }
}

pub(super) struct RowConverter {
    encoder: Arc<RecordEncoder>,
    budget: MemoryBudget,
    /// `store.timeout`, which limits the wait for `write_permits`.
    timeout: Duration,
    read_permits: Semaphore,
    /// One permit per byte of a large response that is being written.
    write_permits: Arc<Semaphore>,
    shared_reads: SharedReads,
}

impl RowConverter {
    pub(super) fn new(settings: &Settings, budget: &MemoryBudget) -> Self {
        let encoder =
            RecordEncoder::new(&settings.keys).compress_encrypted(settings.compress_encrypted);

        Self {
            encoder: Arc::new(encoder),
            budget: budget.clone(),
            timeout: settings.timeout,
            read_permits: Semaphore::new(MAX_SECOND_READS),
            write_permits: Arc::new(Semaphore::new(MAX_LARGE_WRITE_BYTES as usize)),
            shared_reads: SharedReads::default(),
        }
    }

    /// Encodes a record whose response has `response_size` bytes.
    ///
    /// A large response first waits for write permits, and fails with [`StoreError::Busy`] if that
    /// takes longer than `store.timeout`. The write's own timeout starts only afterwards. If large
    /// writes queued on the connection instead, they could time out and have to be sent again.
    pub(super) async fn encode<'a>(
        &self,
        id: &RecordId,
        record: &'a Record,
        response_size: usize,
    ) -> Result<NewRow<'a>, StoreError> {
        if response_size <= HEAD_LEN {
            return Ok(NewRow {
                record,
                bytes: self.encoder.encode(id, record).into(),
            });
        }

        let permit = Box::pin(self.acquire_write_permit(response_size)).await?;
        let bytes = self.encoder.encode(id, record).into();
        Ok(NewRow {
            record,
            bytes: with_guard(bytes, permit),
        })
    }

    async fn acquire_write_permit(
        &self,
        response_size: usize,
    ) -> Result<OwnedSemaphorePermit, StoreError> {
        // A response that exceeds the limit takes all permits, so it is written alone.
        let count = u32::try_from(response_size)
            .unwrap_or(u32::MAX)
            .min(MAX_LARGE_WRITE_BYTES);

        let acquire = Arc::clone(&self.write_permits).acquire_many_owned(count);
        match timeout(self.timeout, acquire).await {
            Ok(Ok(permit)) => Ok(permit),
            Ok(Err(_)) | Err(_) => Err(StoreError::Busy(BusyReason::Overloaded)),
        }
    }

    pub(super) fn summary(&self, id: &RecordId, row: &Row) -> Result<RecordSummary, DecodeError> {
        self.encoder.decode_summary(id, &row.bytes, row.idle?)
    }

    /// Decodes `row`, the result of a first read. Returns `None` if a second read was needed, and
    /// the record changed or expired before it.
    ///
    /// If the row is the result of a `refused` write, the record may lack what that write does not
    /// need.
    ///
    /// # Errors
    /// Returns `NotLoaded`, `Corrupt` or `Indeterminate`. Never returns `Unreachable`, which could
    /// let a request bypass the store although its record exists.
    pub(super) async fn decode(
        &self,
        backend: &dyn Backend,
        id: &RecordId,
        row: Row,
        refused: Option<&Write>,
    ) -> Result<Option<StoredRecord>, StoreError> {
        let idle = row.idle.map_err(StoreError::Corrupt)?;
        let needs_response =
            |record: &Record| refused.is_none_or(|write| write.needs_response(record));
        let needs_references =
            |record: &Record| refused.is_none_or(|write| write.needs_references(record));

        match Contents::of(&row) {
            Contents::Small => {
                let decoded = self.encoder.decode_partly(id, &row.bytes, needs_references);
                let mut record = decoded.map_err(StoreError::Corrupt)?;
                if needs_response(&record) {
                    attach_reservation(&mut record, self.budget.reserve())?;
                }
                Ok(Some(StoredRecord { record, idle }))
            }
            Contents::CompressedLarge => {
                let mut record = self.decode_without_response(id, &row)?;
                if needs_response(&record) {
                    let decoded = self.encoder.decode(id, &row.bytes);
                    record = decoded.map_err(StoreError::Corrupt)?;
                    attach_reservation(&mut record, self.budget.reserve())?;
                }
                Ok(Some(StoredRecord { record, idle }))
            }
            Contents::HeadOnly => {
                let record = self.decode_without_response(id, &row)?;
                let stored = StoredRecord { record, idle };
                if needs_response(&stored.record) {
                    return Box::pin(self.load_response(backend, id, &row, stored)).await;
                }
                Ok(Some(stored))
            }
        }
    }

    fn decode_without_response(&self, id: &RecordId, row: &Row) -> Result<Record, StoreError> {
        let decoded = self.encoder.decode_prefix(id, &row.bytes);
        decoded.map_err(StoreError::Corrupt)
    }

    pub(super) async fn decode_whole(
        &self,
        backend: &dyn Backend,
        id: &RecordId,
        row: Row,
    ) -> Result<Option<StoredRecord>, StoreError> {
        self.decode(backend, id, row, None).await
    }

    /// Reads the rest of a large row to complete `stored`, which was decoded from `head`.
    ///
    /// Returns `None` if the record has changed or expired in normal use, after which the caller
    /// may try again.
    async fn load_response(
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
            // Claims and unknown outcomes are overwritten in normal use. A completed record is
            // not, so it was deleted before the new one was written, or an operator resolved it.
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

#[derive(derive_more::From)]
enum ReadError {
    Changed,
    Gone,
    #[from]
    Store(StoreError),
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

/// Ties `reservation` to the record's response body, growing it if the body is larger. The memory
/// stays reserved until the last reference to the body is dropped, as when a replay has been sent.
fn attach_reservation(record: &mut Record, mut reservation: Reservation) -> Result<(), StoreError> {
    let response = match &mut record.state {
        State::Completed(response) => Some(response),
        State::Unknown { response, .. } => response.as_mut(),
        State::Claimed => None,
    };

    if let Some(response) = response
        && let StoredBody::Full { bytes, .. } = &mut response.body
        && !bytes.is_empty()
    {
        reserve_for_body(&mut reservation, bytes.len())?;
        let body = std::mem::take(bytes);
        *bytes = reservation.attach_to(body);
    }
    Ok(())
}

/// Grows `reservation` to hold a body of `length` bytes. Fails if the budget has no room, except
/// that a small body may exceed the budget slightly.
fn reserve_for_body(reservation: &mut Reservation, length: usize) -> Result<(), StoreError> {
    // `total_bytes` is what is reserved. `body_length` decides whether the body counts as small.
    let is_reserved = reservation.cover(MemoryNeed::Replay {
        body_length: length as u64,
        total_bytes: length,
    });
    if !is_reserved {
        return Err(LoadError::MemoryLimit.into());
    }
    Ok(())
}
