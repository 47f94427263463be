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

mod body_memory;
mod compress;
pub(super) mod encoder;
mod second_read;
mod shared_reads;

use std::{sync::Arc, time::Duration};

use oncegate_core::idempotency::{
    Record, RecordId, RecordSummary, StoredRecord, record::codec::DecodeError,
};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::timeout,
};

use self::{body_memory::attach_reservation, encoder::RecordEncoder, shared_reads::SharedReads};
use super::{
    backend::{Backend, HEAD_LEN, NewRow, Row},
    error::StoreError,
    settings::Settings,
};
use crate::runtime::memory_budget::{MemoryBudget, with_guard};

/// The most second reads that run at once. This many saturate a connection, while each round trip
/// still meets its timeout.
const MAX_SECOND_READS: usize = 4;

/// The most bytes of large responses that are written at once. Each write makes several copies of
/// its record, which `limits.body_memory` does not count. On an 8 MB/s link, this much arrives
/// within the default `store.timeout`.
const MAX_LARGE_WRITE_BYTES: u32 = 2 << 20;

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

pub(super) struct RowCodec {
    encoder: Arc<RecordEncoder>,
    budget: MemoryBudget,
    /// `store.timeout`, which limits the wait for `write_permits`.
    timeout: Duration,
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
            Ok(Err(_)) | Err(_) => Err(StoreError::Busy),
        }
    }

    pub(super) fn summary(&self, id: &RecordId, row: &Row) -> Result<RecordSummary, DecodeError> {
        self.encoder.decode_summary(id, &row.bytes, row.idle?)
    }

    /// Decodes `row`, the result of a first read. Returns `None` if a second read was needed, and
    /// the record changed or expired before it.
    ///
    /// A large response is loaded only if `needs_response` returns true. That function must not
    /// depend on the response, which may be missing from the record that it receives.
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
        let idle = row.idle.map_err(StoreError::Corrupt)?;

        match Contents::of(&row) {
            Contents::Small => {
                let decoded = self.encoder.decode(id, &row.bytes);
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
        self.decode(backend, id, row, |_| true).await
    }
}
