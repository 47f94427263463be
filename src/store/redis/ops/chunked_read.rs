//! Reads large records in chunks over a separate connection, so that they do not delay claims.
//!
//! A record can change between chunks, so the header is read again *after* each chunk. An outcome is final and a token
//! is never reused after deletion, so an unchanged header proves that the chunk belongs to the same record.
//!
//! Concurrent reads are limited per node, and readers of the same completed record share one read.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, PoisonError, Weak},
    time::Duration,
};

use bytes::Bytes;
use redis::{RedisError, Value, pipe};
use tokio::{
    sync::OnceCell,
    time::{Instant, timeout_at},
};

use super::record::{self, FoundRecord, PartialRecord};
use crate::{
    idempotency::{ClaimToken, Record, RecordId, State, StoredRecord, codec},
    store::{
        StoreError,
        redis::{
            RedisStore,
            conn::{
                errors::{for_existing_record, to_store_error},
                node::NodeConnections,
            },
            topology::Preflight,
        },
        response_memory::{attach_reservation, charge_to_budget},
    },
};

/// Small enough that, on a 1 MB/s link, all concurrent readers receive a chunk within about 250 ms.
const CHUNK_SIZE: usize = 64 << 10;
/// How long a reader waits for a read permit.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum attempts to read a record that keeps changing.
const MAX_READ_ATTEMPTS: usize = 4;

/// The chunked reads in progress.
#[derive(Debug, Default)]
pub(crate) struct SharedReads(Mutex<HashMap<ReadKey, Weak<OnceCell<Record>>>>);

/// The record ID and claim token, which uniquely identify a completed record.
type ReadKey = (RecordId, ClaimToken);

/// One reader's handle to a shared read. Dropping the last handle removes the map entry.
struct SharedRead<'a> {
    reads: &'a SharedReads,
    read_key: ReadKey,
    record: Option<Arc<OnceCell<Record>>>,
}

impl SharedReads {
    fn join(&self, read_key: ReadKey) -> SharedRead<'_> {
        let mut reads = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let existing = reads.get(&read_key).and_then(Weak::upgrade);
        let record = existing.unwrap_or_else(|| {
            let new = Arc::default();
            reads.insert(read_key, Arc::downgrade(&new));
            new
        });
        SharedRead { reads: self, read_key, record: Some(record) }
    }
}

impl Drop for SharedRead<'_> {
    fn drop(&mut self) {
        let mut reads = self.reads.0.lock().unwrap_or_else(PoisonError::into_inner);
        self.record = None;
        if reads.get(&self.read_key).is_some_and(|record| record.strong_count() == 0) {
            reads.remove(&self.read_key);
        }
    }
}

/// One chunk, with the record's header and total length as read after it.
struct Chunk {
    bytes: Vec<u8>,
    header: Vec<u8>,
    length: u64,
}

impl RedisStore {
    /// Reads a record including its response.
    pub(crate) async fn read_record(&self, id: &RecordId) -> Result<Option<StoredRecord>, StoreError> {
        let redis_key = &*self.redis_key(id);
        let read = |conns| async move { record::read(&conns, &self.encoder, id, redis_key).await };
        for _ in 0..MAX_READ_ATTEMPTS {
            let Some(found) = self.run_on_node(redis_key, Preflight::NotRequired, read).await? else { return Ok(None) };
            if let Some(stored) = self.load_response(id, found).await? {
                return Ok(Some(stored));
            }
        }
        Err(StoreError::Indeterminate("the record kept changing while it was being read".into()))
    }

    /// Loads the response of `found` if it was omitted. Returns `None` if the record changed or expired.
    ///
    /// # Errors
    /// Returns `Disappeared` if an outcome was deleted, and otherwise `Corrupt`, `MemoryLimit` or `Indeterminate`. None
    /// of them lets `store_down = "bypass"` forward the request.
    pub(crate) async fn load_response(
        &self,
        id: &RecordId,
        found: FoundRecord,
    ) -> Result<Option<StoredRecord>, StoreError> {
        let FoundRecord { stored, partial } = found;
        let Some(partial) = partial else { return charge_to_budget(&self.budget, stored).map(Some) };
        if partial.is_complete {
            let record = self.encoder.decode(id, &partial.prefix).map_err(StoreError::Corrupt)?;
            return charge_to_budget(&self.budget, StoredRecord { record, idle: stored.idle }).map(Some);
        }
        let started = Instant::now();
        let deadline = started + QUEUE_TIMEOUT;
        let read = match stored.record.state {
            State::Completed(_) => {
                let shared = self.shared_reads.join((*id, stored.record.token));
                let Some(record) = &shared.record else { return Ok(None) };
                record.get_or_try_init(|| self.read_chunks(id, &partial, deadline)).await.cloned()
            }
            State::Claimed | State::Unknown { .. } => self.read_chunks(id, &partial, deadline).await,
        };
        match read {
            Ok(record) => Ok(Some(StoredRecord { record, idle: stored.idle })),
            Err(error @ (ReadError::Changed | ReadError::Gone)) => {
                // A completed record is never overwritten, so any change means that it was deleted first.
                let is_missing = match stored.record.state {
                    State::Completed(_) => true,
                    State::Claimed | State::Unknown { .. } => {
                        stored.record.has_recorded_outcome() && matches!(error, ReadError::Gone)
                    }
                };
                if is_missing && started.elapsed() < stored.min_time_to_live() {
                    return Err(StoreError::Disappeared);
                }
                Ok(None)
            }
            Err(ReadError::Store(error)) => Err(for_existing_record(error)),
        }
    }

    /// Waits for a permit, then reads the rest of the record. Its full size is charged to the budget once, until the
    /// last reader drops the response.
    async fn read_chunks(
        &self,
        id: &RecordId,
        partial: &PartialRecord,
        deadline: Instant,
    ) -> Result<Record, ReadError> {
        let busy =
            || ReadError::Store(StoreError::Indeterminate("too many large responses are being read from Redis".into()));
        // A reader that waited for a failed shared read may already be past its deadline.
        if Instant::now() >= deadline {
            return Err(busy());
        }
        let Ok(Ok(_permit)) = timeout_at(deadline, partial.read_permits.acquire()).await else { return Err(busy()) };
        let header_len = codec::summary_len(&partial.prefix);
        let expected_header = &partial.prefix[..partial.prefix.len().min(header_len)];
        let mut bytes = partial.prefix.to_vec();
        let mut reservation = self.budget.reserve();
        let redis_key = &*self.redis_key(id);
        loop {
            let offset = bytes.len();
            let read = |conns| async move { read_chunk(&conns, redis_key, offset, header_len).await };
            let chunk = self.run_on_node(redis_key, Preflight::NotRequired, read).await.map_err(ReadError::Store)?;
            if chunk.header != expected_header {
                return Err(if chunk.header.is_empty() { ReadError::Gone } else { ReadError::Changed });
            }
            if offset == partial.prefix.len() {
                let length = usize::try_from(chunk.length).unwrap_or(usize::MAX);
                if !reservation.ensure_for_replay(length, chunk.length) {
                    return Err(ReadError::Store(StoreError::MemoryLimit));
                }
                bytes.reserve_exact(length.saturating_sub(offset));
            }
            let is_end = chunk.bytes.is_empty();
            bytes.extend_from_slice(&chunk.bytes);
            if bytes.len() as u64 == chunk.length {
                let decoded = self.encoder.decode(id, &Bytes::from(bytes)).map_err(StoreError::Corrupt);
                let mut record = decoded.map_err(ReadError::Store)?;
                attach_reservation(&mut record, reservation).map_err(ReadError::Store)?;
                return Ok(record);
            }
            if is_end || bytes.len() as u64 > chunk.length {
                return Err(ReadError::Changed);
            }
        }
    }
}

#[derive(Debug)]
enum ReadError {
    /// The record was replaced during the read.
    Changed,
    /// The record was deleted or expired during the read.
    Gone,
    Store(StoreError),
}

/// Reads the chunk at `offset`, followed by the header and length.
async fn read_chunk(
    conns: &NodeConnections,
    redis_key: &str,
    offset: usize,
    header_len: usize,
) -> Result<Chunk, StoreError> {
    let mut commands = pipe();
    commands.cmd("GETRANGE").arg(redis_key).arg(offset).arg(offset + CHUNK_SIZE - 1);
    commands.cmd("GETRANGE").arg(redis_key).arg(0).arg(header_len - 1);
    commands.cmd("STRLEN").arg(redis_key);
    let mut connection = conns.connection(true).with_routed_commands(commands.len());
    let replies: Vec<Result<Value, RedisError>> =
        commands.ignore_errors().query_async(&mut connection).await.map_err(to_store_error)?;
    let replies: Vec<Value> = replies.into_iter().collect::<Result<_, _>>().map_err(to_store_error)?;
    match <[Value; 3]>::try_from(replies) {
        Ok([Value::BulkString(bytes), Value::BulkString(header), Value::Int(length)]) => {
            Ok(Chunk { bytes, header, length: u64::try_from(length).unwrap_or_default() })
        }
        Ok(_) | Err(_) => Err(StoreError::Indeterminate("unexpected Redis reply to chunked read".into())),
    }
}

#[cfg(test)]
mod tests;
