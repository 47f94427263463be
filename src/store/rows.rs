//! Converts between records and a backend's rows, within the memory budget. A row is *large* above
//! [`HEAD_LEN`] bytes.
//!
//! A large response is the only part of a record that can exhaust memory or a slow link, so reads
//! and writes of those are limited here for every backend. A response that was read counts against
//! `limits.body_memory` until the last reference to its body is dropped. For example, a replay
//! holds one until it has been sent.

mod compress;
pub(super) mod encoder;

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
    time::Duration,
};

use oncegate_core::idempotency::{
    ClaimToken, Record, RecordId, RecordSummary, State, StoredBody, StoredRecord,
    record::codec::DecodeError,
};
use parking_lot::Mutex;
use tokio::{
    sync::{OnceCell, Semaphore},
    time::{Instant, timeout, timeout_at},
};

use self::encoder::RecordEncoder;
use super::{
    LoadError,
    backend::{Backend, HEAD_LEN, NewRow, Part, Row},
    error::StoreError,
    settings::Settings,
};
use crate::runtime::{
    blocking,
    memory_budget::{MemoryBudget, Reservation, with_guard},
};

/// Concurrent reads of large rows: enough to saturate a connection while each round trip still
/// meets its timeout.
const MAX_LARGE_READS: usize = 4;
/// How long a read of a large row waits for its turn.
const READ_QUEUE_TIMEOUT: Duration = Duration::from_secs(30);
/// The most bytes of large rows that are written at once. Each write makes several copies of its
/// record, which are outside `limits.body_memory`. On an 8 MB/s link, this much arrives within the
/// default `store.timeout`.
const MAX_LARGE_WRITE_BYTES: u32 = 2 << 20;

pub(super) struct RowCodec {
    encoder: Arc<RecordEncoder>,
    budget: MemoryBudget,
    timeout: Duration,
    read_permits: Semaphore,
    /// One permit per byte.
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
    /// A large one first waits up to `store.timeout` for its turn, and then fails with
    /// [`StoreError::Busy`]. The write gets its own timeout afterwards, because a write that times
    /// out has to be sent again.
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
        // A response that exceeds the limit is written alone.
        let count = u32::try_from(response_size)
            .unwrap_or(u32::MAX)
            .min(MAX_LARGE_WRITE_BYTES);
        let permit = Box::pin(timeout(
            self.timeout,
            Arc::clone(&self.write_permits).acquire_many_owned(count),
        ))
        .await;
        let permit = permit.ok().and_then(Result::ok).ok_or(StoreError::Busy)?;
        Ok(NewRow {
            record,
            bytes: with_guard(self.encoder.encode(id, record).into(), permit),
        })
    }

    pub(super) fn summary(&self, id: &RecordId, row: &Row) -> Result<RecordSummary, DecodeError> {
        self.encoder.decode_summary(id, &row.bytes, row.idle?)
    }

    /// Decodes `row`, and reads the rest of a large one if the record `needs_response`. Returns
    /// `None` if the record changed or expired during that read.
    ///
    /// # Errors
    /// Returns `NotLoaded`, `Corrupt` or `Indeterminate`. Never returns `Unreachable`, because a
    /// record was seen.
    pub(super) async fn decode(
        &self,
        backend: &dyn Backend,
        id: &RecordId,
        row: Row,
        needs_response: impl FnOnce(&Record) -> bool,
    ) -> Result<Option<StoredRecord>, StoreError> {
        // The time since the last write. A row whose age the backend cannot tell counts as corrupt.
        let idle = row.idle.map_err(StoreError::Corrupt)?;
        // A short row can decompress to a large response, so decode that only if it is needed.
        let is_small = row.is_whole() && compress::decoded_len(&row.bytes) <= HEAD_LEN;
        let record = if is_small {
            self.encoder.decode(id, &row.bytes)
        } else {
            self.encoder.decode_prefix(id, &row.bytes)
        };
        let mut stored = StoredRecord {
            record: record.map_err(StoreError::Corrupt)?,
            idle,
        };
        if !needs_response(&stored.record) {
            return Ok(Some(stored));
        }
        if !row.is_whole() {
            return Box::pin(self.load_response(backend, id, &row, stored)).await;
        }
        if !is_small {
            stored.record = self
                .encoder
                .decode(id, &row.bytes)
                .map_err(StoreError::Corrupt)?;
        }
        attach_reservation(&mut stored.record, self.budget.reserve())?;
        Ok(Some(stored))
    }

    /// Completes `stored`, which was decoded from `head`. Readers of the same completed record
    /// share one read.
    async fn load_response(
        &self,
        backend: &dyn Backend,
        id: &RecordId,
        head: &Row,
        stored: StoredRecord,
    ) -> Result<Option<StoredRecord>, StoreError> {
        let (started, is_completed) = (
            Instant::now(),
            matches!(stored.record.state, State::Completed(_)),
        );
        let read = || self.read_full(backend, id, head, started + READ_QUEUE_TIMEOUT);
        let shared = is_completed.then(|| self.shared_reads.join((*id, stored.record.token)));
        let result = match shared.as_ref().and_then(|shared| shared.record.as_ref()) {
            Some(record) => record.get_or_try_init(read).await.cloned(),
            None => read().await,
        };
        let is_outcome_gone = match result {
            Ok(record) => {
                return Ok(Some(StoredRecord {
                    record,
                    idle: stored.idle,
                }));
            }
            Err(ReadError::Store(error)) => return Err(error.for_existing_record()),
            // A completed record is never overwritten, so any change means that it was deleted
            // first.
            Err(ReadError::Changed) => is_completed,
            Err(ReadError::Gone) => stored.record.has_recorded_outcome(),
        };
        // An outcome that is gone before it could have expired was deleted, so the key must not be
        // treated as new.
        if is_outcome_gone && started.elapsed() < stored.min_time_to_live() {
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
        let busy = || {
            StoreError::Indeterminate(
                "too many large responses are being read from the store".into(),
            )
        };
        // A reader that waited for a failed shared read may already be past its deadline.
        if Instant::now() >= deadline {
            return Err(busy().into());
        }
        let _permit = timeout_at(deadline, self.read_permits.acquire())
            .await
            .map_err(|_| busy())?;
        let mut reservation = self.budget.reserve();
        // The second argument is the size of the body. A small one may exceed the budget slightly.
        if !reservation.ensure_for_replay(head.length, head.length as u64) {
            return Err(StoreError::NotLoaded(LoadError::MemoryLimit).into());
        }
        let row = backend
            .read(id, Part::Full(head))
            .await?
            .ok_or(ReadError::Gone)?;
        if !row.is_whole() || !row.bytes.starts_with(&head.bytes) {
            return Err(ReadError::Changed);
        }
        let (encoder, id) = (Arc::clone(&self.encoder), *id);
        let decoded = blocking::run(move || encoder.decode(&id, &row.bytes)).await;
        let mut record = decoded
            .map_err(|error| StoreError::Indeterminate(error.into()))?
            .map_err(StoreError::Corrupt)?;
        attach_reservation(&mut record, reservation)?;
        Ok(record)
    }
}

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
    if let State::Completed(response)
    | State::Unknown {
        response: Some(response),
        ..
    } = &mut record.state
        && let StoredBody::Full { bytes, .. } = &mut response.body
        && !bytes.is_empty()
    {
        if !reservation.ensure_for_replay(bytes.len(), bytes.len() as u64) {
            return Err(LoadError::MemoryLimit.into());
        }
        *bytes = reservation.attach_to(std::mem::take(bytes));
    }
    Ok(())
}

/// The reads of large rows in progress.
#[derive(Debug, Default)]
struct SharedReads(Mutex<HashMap<ReadKey, Weak<OnceCell<Record>>>>);

/// The record ID and claim token, which uniquely identify a completed record.
type ReadKey = (RecordId, ClaimToken);

/// One reader's handle to a shared read. Dropping the last handle removes the map entry.
struct SharedRead<'a> {
    reads: &'a SharedReads,
    read_key: ReadKey,
    /// `None` only during drop, which must release it under the map's lock.
    record: Option<Arc<OnceCell<Record>>>,
}

impl SharedReads {
    fn join(&self, read_key: ReadKey) -> SharedRead<'_> {
        let mut reads = self.0.lock();
        let existing = reads.get(&read_key).and_then(Weak::upgrade);
        let record = existing.unwrap_or_else(|| {
            let new = Arc::default();
            reads.insert(read_key, Arc::downgrade(&new));
            new
        });
        SharedRead {
            reads: self,
            read_key,
            record: Some(record),
        }
    }
}

impl Drop for SharedRead<'_> {
    fn drop(&mut self) {
        let mut reads = self.reads.0.lock();
        self.record = None;
        if reads
            .get(&self.read_key)
            .is_some_and(|record| record.strong_count() == 0)
        {
            reads.remove(&self.read_key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_key(token: u8) -> ReadKey {
        (RecordId([1; 32]), ClaimToken([token; 16]))
    }

    #[test]
    fn read_is_shared_and_removed_with_last_reader() {
        let reads = SharedReads::default();
        let (first, second, other) = (
            reads.join(read_key(1)),
            reads.join(read_key(1)),
            reads.join(read_key(2)),
        );
        let record = |shared: &SharedRead<'_>| Arc::clone(shared.record.as_ref().unwrap());
        assert!(Arc::ptr_eq(&record(&first), &record(&second)));
        assert!(
            !Arc::ptr_eq(&record(&first), &record(&other)),
            "different tokens must not share a read"
        );
        drop(first);
        assert!(Arc::ptr_eq(
            &record(&second),
            &record(&reads.join(read_key(1)))
        ));
        drop((second, other));
        assert_eq!(reads.0.lock().len(), 0);
    }
}
