//! Converts between records and a backend's *rows* (encoded records), within the memory budget.
//!
//! A backend first returns only a row's *head*: at most [`HEAD_LEN`] bytes from its start. The head
//! is often the whole row, and always holds everything but the response. A row is *large* if its
//! head is not all of it, so that its response takes a second read. A response is large if it has
//! more than `HEAD_LEN` bytes before compression.
//!
//! A large response is the only part of a record that can exhaust memory or a slow link, so three
//! limits apply here, for every backend:
//!
//! 1. At most [`MAX_LARGE_WRITE_BYTES`] of large responses are written at once.
//! 2. At most [`MAX_LARGE_READS`] large rows are read at once. Concurrent readers of the same
//!    completed record share one read.
//! 3. A response that was read counts against `limits.body_memory` until the last reference to its
//!    body is dropped, for example once a replay has been sent.

mod compress;
pub(super) mod encoder;
mod shared_reads;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use oncegate_core::idempotency::{
    Record, RecordId, RecordSummary, State, StoredBody, StoredRecord, record::codec::DecodeError,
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
    LoadError,
    backend::{Backend, HEAD_LEN, NewRow, Part, Row},
    error::StoreError,
    settings::Settings,
};
use crate::runtime::{
    blocking,
    memory_budget::{MemoryBudget, Need, Reservation, with_guard},
};

/// The most concurrent reads of large rows. This many saturate a connection, while each round trip
/// still meets its timeout.
const MAX_LARGE_READS: usize = 4;

/// How long a read of a large row waits for its turn.
const READ_QUEUE_TIMEOUT: Duration = Duration::from_secs(30);

/// The most bytes of large rows that are written at once. Each write makes several copies of its
/// record, which are outside `limits.body_memory`. On an 8 MB/s link, this much arrives within the
/// default `store.timeout`.
const MAX_LARGE_WRITE_BYTES: u32 = 2 << 20;

/// Encodes and decodes rows, and limits the reads and writes of large ones.
pub(super) struct RowCodec {
    encoder: Arc<RecordEncoder>,
    budget: MemoryBudget,
    /// `store.timeout`, which limits the wait for `write_permits`.
    timeout: Duration,
    /// One permit per read of a large row.
    read_permits: Semaphore,
    /// One permit per byte of a large response that is being written.
    write_permits: Arc<Semaphore>,
    shared_reads: SharedReads,
}

impl RowCodec {
    pub(super) fn new(settings: &Settings, budget: &MemoryBudget) -> Self {
        Self {
            encoder: Arc::new(RecordEncoder::new(&settings.keys)),
            budget: budget.clone(),
            timeout: settings.timeout,
            read_permits: Semaphore::new(MAX_LARGE_READS),
            write_permits: Arc::new(Semaphore::new(MAX_LARGE_WRITE_BYTES as usize)),
            shared_reads: SharedReads::default(),
        }
    }

    /// Encodes a record whose response has `response_size` bytes.
    ///
    /// A large response first waits for write permits, and fails with [`StoreError::Busy`] if that
    /// takes longer than `store.timeout`. Waiting here leaves the write itself its whole timeout,
    /// which matters because a write that times out has to be sent again.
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

        // `with_guard` keeps the permit until the last reference to the bytes is dropped.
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
            Ok(Err(_)) | Err(_) => Err(StoreError::Busy),
        }
    }

    /// Decodes what a listing shows of a record, from the first bytes of its row.
    pub(super) fn summary(&self, id: &RecordId, row: &Row) -> Result<RecordSummary, DecodeError> {
        self.encoder.decode_summary(id, &row.bytes, row.idle?)
    }

    /// Like [`decode`](Self::decode), and always includes the response.
    pub(super) async fn decode_whole(
        &self,
        backend: &dyn Backend,
        id: &RecordId,
        row: Row,
    ) -> Result<Option<StoredRecord>, StoreError> {
        self.decode(backend, id, row, |_| true).await
    }

    /// Decodes `row`. A large response is read and decoded only if `needs_response` returns true,
    /// which it must decide from the rest of the record. Returns `None` if the record changed or
    /// expired before its response could be read.
    ///
    /// # Errors
    /// Returns `NotLoaded`, `Corrupt` or `Indeterminate`. Never returns `Unreachable`, which could
    /// let a request bypass the store although its record exists.
    pub(super) async fn decode(
        &self,
        backend: &dyn Backend,
        id: &RecordId,
        row: Row,
        needs_response: impl FnOnce(&Record) -> bool,
    ) -> Result<Option<StoredRecord>, StoreError> {
        // `idle` is the time since the last write. A row without it counts as corrupt.
        let idle = row.idle.map_err(StoreError::Corrupt)?;

        let contents = Contents::of(&row);
        let record = match contents {
            Contents::Small => self.encoder.decode(id, &row.bytes),
            Contents::CompressedLarge | Contents::HeadOnly => {
                self.encoder.decode_prefix(id, &row.bytes)
            }
        };
        let mut stored = StoredRecord {
            record: record.map_err(StoreError::Corrupt)?,
            idle,
        };
        if !needs_response(&stored.record) {
            return Ok(Some(stored));
        }

        match contents {
            Contents::Small => {}
            Contents::CompressedLarge => {
                stored.record = self
                    .encoder
                    .decode(id, &row.bytes)
                    .map_err(StoreError::Corrupt)?;
            }
            Contents::HeadOnly => {
                return Box::pin(self.load_response(backend, id, &row, stored)).await;
            }
        }

        let reservation = self.budget.reserve();
        attach_reservation(&mut stored.record, reservation)?;
        Ok(Some(stored))
    }

    /// Reads the rest of a large row to complete `stored`, which was decoded from `head`.
    ///
    /// The record can change between the read of `head` and this one. The result is then `None`,
    /// after which the caller may try again. But if a stored outcome was deleted before it could
    /// expire, another try would treat the key as new. That gives [`LoadError::Disappeared`].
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

        let was_outcome_deleted = match result {
            Ok(record) => {
                return Ok(Some(StoredRecord {
                    record,
                    idle: stored.idle,
                }));
            }
            // The record exists, so an error such as `Unreachable` becomes `Indeterminate`.
            Err(ReadError::Store(error)) => return Err(error.for_existing_record()),
            // Claims and unknown outcomes are overwritten in normal use. A completed record never
            // is, so it must have been deleted before the new one was written.
            Err(ReadError::Changed) => is_completed,
            // A completed or unknown outcome should have stayed. A claim is not an outcome, even
            // after its lease has expired, because its holder may still release it.
            Err(ReadError::Gone) => stored.record.has_recorded_outcome(),
        };

        let may_have_expired = started.elapsed() >= stored.min_time_to_live();
        if was_outcome_deleted && !may_have_expired {
            Err(LoadError::Disappeared.into())
        } else {
            Ok(None)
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

/// What a row from the backend holds, which determines the cost of its response.
#[derive(Clone, Copy)]
enum Contents {
    /// The whole record, which is cheap enough to decode at once.
    Small,
    /// The whole record, with a large response that is decompressed only if it is needed.
    CompressedLarge,
    /// The head of a large row, whose response is still in the backend.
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

/// Why the read of a whole row failed.
#[derive(derive_more::From)]
enum ReadError {
    /// The record was replaced during the read.
    Changed,
    /// The record was deleted or expired during the read.
    Gone,
    #[from]
    Store(StoreError),
}

/// Ties `reservation` to the record's response body, growing it if the body is larger.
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
    let is_reserved = reservation.cover(Need::Replay {
        body_length: length as u64,
        total_bytes: length,
    });
    if !is_reserved {
        return Err(LoadError::MemoryLimit.into());
    }
    Ok(())
}
