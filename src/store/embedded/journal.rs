//! The write-ahead journal: a ring buffer of batches, each synced before it is acknowledged.
//!
//! ```text
//! page 0   magic, random journal ID
//! batches  checksum (16 bytes), position, length, store time (ns), entries
//! entry    record ID, row length (u32::MAX for a deletion), row
//! ```
//!
//! Positions only increase, so data from an earlier pass around the ring is not mistaken for a batch. The checksum
//! includes the random ID, so a crafted response body cannot forge one.

use std::time::Duration;

use bytes::Bytes;
use redb::StorageBackend;
use sha2::{Digest, Sha256};

use super::{fail_stop_backend::FailureLatch, row::nanos, tables::AccessError};
use crate::{
    failpoint::{self, Point},
    idempotency::{RecordId, StoreTime},
};

/// Batches are page-aligned, so a write never modifies a page that holds an acknowledged batch.
const PAGE: u64 = 4096;

const MAGIC: [u8; 16] = *b"oncegate journal";
const FILE_HEADER_LEN: usize = MAGIC.len() + 16;

const CHECKSUM_LEN: usize = 16;
const BATCH_HEADER_LEN: usize = CHECKSUM_LEN + 3 * 8;
const DELETED_ROW: u32 = u32::MAX;

/// The file is extended with zeros in steps, so that most syncs need no metadata update. A larger step would delay one
/// batch by milliseconds.
const GROWTH_STEP: u64 = 128 << 10;

/// Identifies a journal and the position, `from`, of its first batch not yet merged into the database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Checkpoint {
    pub(super) id: u128,
    pub(super) capacity: u64,
    /// Position of the last merged batch. Recovery uses that batch to verify that the journal and the database are not
    /// from different backups.
    pub(super) last: u64,
    pub(super) from: u64,
}

/// A journal error that prevents the store from opening.
#[derive(Debug, thiserror::Error)]
pub(super) enum JournalError {
    #[error(
        "the journal belongs to another store or to a different backup of this one; always move, copy and restore \
         both files together"
    )]
    Mismatch,
    #[error(
        "the journal has unmerged changes from another store or a different backup of this one; restore the matching \
         store file, or delete the journal to discard those changes"
    )]
    Unmerged,
    #[error(
        "the journal is corrupt and claims may be lost; restore both files from a backup, or delete both to discard \
         all keys"
    )]
    Corrupt,
    #[error("cannot read the journal: {0}")]
    Unreadable(#[from] std::io::Error),
    #[error(transparent)]
    Database(#[from] AccessError),
}

/// Encoded changes that are synced together.
pub(super) struct Batch(Vec<u8>);

impl Batch {
    /// Encodes `changes`, in which `None` is a deletion.
    pub(super) fn encode<'a>(changes: impl Iterator<Item = (&'a RecordId, Option<&'a Bytes>)>) -> Self {
        let mut bytes = vec![0; BATCH_HEADER_LEN];
        for (record_id, row) in changes {
            bytes.reserve(row.map_or(0, Bytes::len) + PAGE as usize);
            bytes.extend_from_slice(&record_id.0);
            // The response size limit and the journal capacity both keep rows below 4 GiB.
            let length = row.map_or(DELETED_ROW, |row| u32::try_from(row.len()).unwrap_or(DELETED_ROW - 1));
            bytes.extend_from_slice(&length.to_be_bytes());
            bytes.extend_from_slice(row.map_or(&[], |row| row));
        }
        Self(bytes)
    }

    /// Returns the size in bytes, including padding.
    pub(super) fn len(&self) -> u64 {
        padded(self.0.len() as u64)
    }

    fn finalize(&mut self, id: u128, position: u64, now: StoreTime) {
        let length = self.0.len() as u64;
        for (field, number) in
            self.0[CHECKSUM_LEN..BATCH_HEADER_LEN].chunks_exact_mut(8).zip([position, length, nanos(now)])
        {
            field.copy_from_slice(&number.to_be_bytes());
        }
        let checksum = checksum(id, &self.0[CHECKSUM_LEN..]);
        self.0[..CHECKSUM_LEN].copy_from_slice(&checksum);
        self.0.resize(padded(length) as usize, 0);
    }
}

pub(super) struct Journal<B> {
    file: B,
    failure: FailureLatch,
    checkpoint: Checkpoint,
    /// Position of the last batch.
    last: u64,
    /// Position of the next batch.
    end: u64,
    /// File length in bytes.
    length: u64,
}

impl<B: StorageBackend> Journal<B> {
    /// Initializes `file` as a journal with one empty batch. `previous_id` is the database's last journal, which is
    /// safe to overwrite.
    ///
    /// # Errors
    /// Returns [`JournalError::Unmerged`] if `file` holds changes for a different database.
    pub(super) fn create(
        file: B,
        failure: FailureLatch,
        capacity: u64,
        previous_id: Option<u128>,
    ) -> Result<Self, JournalError> {
        if has_unmerged_batches(&file, previous_id)? {
            return Err(JournalError::Unmerged);
        }
        let mut id = [0; 16];
        getrandom::fill(&mut id).map_err(std::io::Error::other)?;
        let checkpoint = Checkpoint { id: u128::from_be_bytes(id), capacity: padded(capacity), last: 0, from: PAGE };
        let mut journal = Self { file, failure, checkpoint, last: 0, end: PAGE, length: 0 };
        let mut first = Batch::encode(std::iter::empty());
        first.finalize(checkpoint.id, 0, StoreTime::default());
        journal.file.set_len(0)?;
        journal.grow(2 * PAGE)?;
        journal.file.write(0, &header(checkpoint.id))?;
        journal.file.write(PAGE, &first.0)?;
        journal.file.sync_data()?;
        Ok(journal)
    }

    /// Passes each change after `checkpoint` to `apply`, in order. Returns the journal and the latest time replayed.
    pub(super) fn replay(
        file: B,
        failure: FailureLatch,
        checkpoint: Checkpoint,
        mut apply: impl FnMut(&RecordId, Option<&[u8]>) -> Result<(), AccessError>,
    ) -> Result<(Self, StoreTime), JournalError> {
        let length = file.len()?;
        let mut journal = Self { file, failure, checkpoint, last: checkpoint.last, end: checkpoint.from, length };
        let mut found = [0; FILE_HEADER_LEN];
        if length < PAGE || checkpoint.capacity == 0 {
            return Err(JournalError::Mismatch);
        }
        journal.file.read(0, &mut found)?;
        if found != header(checkpoint.id) {
            return Err(JournalError::Mismatch);
        }
        let (mut latest, mut newest) = (StoreTime::default(), None);
        while let Some((time, batch)) = journal.batch_at(journal.end)? {
            latest = latest.max(time);
            journal.last = journal.end;
            journal.end += padded(batch.len() as u64);
            let mut rest = &batch[BATCH_HEADER_LEN..];
            while let Some((id_bytes, tail)) = rest.split_first_chunk() {
                let Some((length, tail)) = tail.split_first_chunk() else { break };
                let length = u32::from_be_bytes(*length);
                let (row, tail) = if length == DELETED_ROW {
                    (None, tail)
                } else {
                    let (row, tail) = tail.split_at_checked(length as usize).ok_or(JournalError::Corrupt)?;
                    (Some(row), tail)
                };
                apply(&RecordId(*id_bytes), row)?;
                rest = tail;
            }
            newest = Some(batch);
        }
        if journal.end == checkpoint.from && journal.batch_at(checkpoint.last)?.is_none() {
            return Err(JournalError::Mismatch);
        }
        // Only the last batch can be partly written, because each is synced before the next. A valid batch after an
        // invalid one therefore means corruption.
        let later_pages = (journal.end + PAGE..checkpoint.last + checkpoint.capacity).step_by(PAGE as usize);
        for position in later_pages {
            if journal.batch_at(position)?.is_some() {
                return Err(JournalError::Corrupt);
            }
        }
        if let Some(batch) = newest {
            // Write and sync the last batch again: the previous process may have died before syncing it, and the next
            // checkpoint depends on it.
            journal.write(journal.last, &batch)?;
        }
        Ok((journal, latest))
    }

    /// Returns the checkpoint for a database that has merged every batch written so far.
    pub(super) fn checkpoint(&self) -> Checkpoint {
        Checkpoint { last: self.last, from: self.end, ..self.checkpoint }
    }

    /// Returns the number of bytes that cannot be overwritten yet.
    pub(super) fn used(&self) -> u64 {
        self.end - self.checkpoint.last
    }

    /// Returns whether any part of the store has failed.
    pub(super) fn has_failed(&self) -> bool {
        self.failure.reason().is_some()
    }

    pub(super) fn capacity(&self) -> u64 {
        self.checkpoint.capacity
    }

    /// Frees the space before `checkpoint`, which must already be committed to the database.
    pub(super) fn release(&mut self, checkpoint: Checkpoint) {
        self.checkpoint = checkpoint;
    }

    pub(super) fn fits(&self, length: u64) -> bool {
        length <= self.checkpoint.capacity - self.used()
    }

    /// Appends a batch, which must fit, and returns whether it is durable. An error permanently stops all writes.
    pub(super) fn append(&mut self, mut batch: Batch, now: StoreTime) -> bool {
        if self.has_failed() {
            return false;
        }
        batch.finalize(self.checkpoint.id, self.end, now);
        match self.write(self.end, &batch.0) {
            Ok(()) => {
                self.last = self.end;
                self.end += batch.0.len() as u64;
                true
            }
            Err(error) => {
                self.failure.set(format!("cannot write to the journal: {error}"));
                false
            }
        }
    }

    /// Writes and syncs `bytes` at `position`, wrapping around the ring.
    fn write(&mut self, position: u64, bytes: &[u8]) -> std::io::Result<()> {
        let offset = position % self.checkpoint.capacity;
        let to_end = (self.checkpoint.capacity - offset).min(bytes.len() as u64);
        let (first, wrapped) = bytes.split_at(to_end as usize);
        self.grow(PAGE + offset + to_end)?;
        failpoint::hit(Point::JournalWrite);
        self.file.write(PAGE + offset, first)?;
        if !wrapped.is_empty() {
            failpoint::hit(Point::JournalWrite);
            self.file.write(PAGE, wrapped)?;
        }
        failpoint::hit(Point::JournalSync);
        self.file.sync_data()
    }

    /// Extends the file to at least `end` bytes.
    fn grow(&mut self, end: u64) -> std::io::Result<()> {
        if end > self.length {
            let length = end.next_multiple_of(GROWTH_STEP).min(PAGE + self.checkpoint.capacity);
            self.file.set_len(length)?;
            self.file.write(self.length, &vec![0; (length - self.length) as usize])?;
            self.length = length;
        }
        Ok(())
    }

    /// Returns the time and unpadded bytes of the batch at `position`, if it is valid.
    fn batch_at(&self, position: u64) -> std::io::Result<Option<(StoreTime, Vec<u8>)>> {
        let mut batch_header = [0; BATCH_HEADER_LEN];
        if !self.read(position, &mut batch_header)? {
            return Ok(None);
        }
        let [at, length, time] = [0, 1, 2]
            .map(|index| u64::from_be_bytes(std::array::from_fn(|byte| batch_header[CHECKSUM_LEN + 8 * index + byte])));
        if at != position || length < BATCH_HEADER_LEN as u64 || length > self.checkpoint.capacity {
            return Ok(None);
        }
        let mut batch = vec![0; length as usize];
        if !self.read(position, &mut batch)?
            || batch[..CHECKSUM_LEN] != checksum(self.checkpoint.id, &batch[CHECKSUM_LEN..])
        {
            return Ok(None);
        }
        Ok(Some((StoreTime(Duration::from_nanos(time)), batch)))
    }

    /// Reads at `position`, wrapping around the ring. Returns `false` if the file is too short.
    fn read(&self, position: u64, out: &mut [u8]) -> std::io::Result<bool> {
        let offset = position % self.checkpoint.capacity;
        let to_end = (self.checkpoint.capacity - offset).min(out.len() as u64);
        if PAGE + offset + to_end > self.length {
            return Ok(false);
        }
        let (first, wrapped) = out.split_at_mut(to_end as usize);
        self.file.read(PAGE + offset, first)?;
        if !wrapped.is_empty() {
            self.file.read(PAGE, wrapped)?;
        }
        Ok(true)
    }
}

/// Returns whether `file` holds changes for another database: its ID is not `previous_id`, and it has more than the
/// initial empty batch.
fn has_unmerged_batches(file: &impl StorageBackend, previous_id: Option<u128>) -> std::io::Result<bool> {
    let (mut found, mut second) = ([0; FILE_HEADER_LEN], [0; BATCH_HEADER_LEN]);
    if file.len()? < 2 * PAGE + BATCH_HEADER_LEN as u64 {
        return Ok(false);
    }
    file.read(0, &mut found)?;
    file.read(2 * PAGE, &mut second)?;
    // If creation was interrupted, the second batch header is still zeros.
    Ok(previous_id.is_none_or(|id| found != header(id)) && second != [0; BATCH_HEADER_LEN])
}

fn header(id: u128) -> [u8; FILE_HEADER_LEN] {
    let mut header = [0; FILE_HEADER_LEN];
    header[..MAGIC.len()].copy_from_slice(&MAGIC);
    header[MAGIC.len()..].copy_from_slice(&id.to_be_bytes());
    header
}

fn checksum(id: u128, content: &[u8]) -> [u8; CHECKSUM_LEN] {
    let hash: [u8; 32] = Sha256::new().chain_update(id.to_be_bytes()).chain_update(content).finalize().into();
    std::array::from_fn(|byte| hash[byte])
}

fn padded(length: u64) -> u64 {
    length.next_multiple_of(PAGE)
}

#[cfg(test)]
mod tests;
