//! The writer thread, which evaluates operations and commits their changes in batches (group commit).
//!
//! Changes are staged in memory until the commit, so every operation is evaluated against durable state. Those that
//! change nothing return immediately, and a replay does not wait for its batch to sync.

use std::{
    collections::{BTreeMap, VecDeque},
    panic::{AssertUnwindSafe, catch_unwind},
    sync::mpsc::{Receiver, RecvTimeoutError},
    time::{Duration, Instant},
};

use bytes::Bytes;
use tokio::sync::oneshot;

use super::{
    database::Database,
    row::{Load, NewRow, Row},
    space::SpaceLimits,
    tables,
};
use crate::{
    failpoint::{self, Point},
    idempotency::{Expect, RecordId, RecordSlot, StoreTime, StoredRecord, SwapResult, Write},
    store::{Cursor, Health, ListedRecord, Page, RecordEncoder, StoreError, listing::Selection},
};

const MAX_BATCH_COMMANDS: usize = 256;
/// Bounds the response data that one batch holds in memory.
const MAX_BATCH_BYTES: usize = 8 << 20;
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);
/// A batch deletes up to this many expired records plus one per change, so that deletion keeps up under load.
const SWEPT_PER_BATCH: usize = 64;

pub(super) type ReplySender<T> = oneshot::Sender<Result<T, StoreError>>;

/// An operation for the writer thread.
pub(super) enum Command {
    Swap(Box<SwapRequest>),
    Read { id: RecordId, load: Load, reply_to: ReplySender<RecordReply<Option<StoredRecord>>> },
    List { selection: Selection, after: Option<RecordId>, limit: usize, reply_to: ReplySender<Page> },
    SwapSettings { expected: Option<Bytes>, new: Option<Bytes>, reply_to: ReplySender<Option<Bytes>> },
    Health { reply_to: ReplySender<Health> },
    Ping { reply_to: ReplySender<()> },
}

pub(super) struct SwapRequest {
    pub(super) id: RecordId,
    pub(super) expect: Expect,
    pub(super) write: Write,
    pub(super) load: Load,
    /// A new claim that is still queued at this time is rejected, which leaves the disk to the requests in flight.
    pub(super) claim_deadline: Instant,
    pub(super) reply_to: ReplySender<RecordReply<SwapResult>>,
}

/// The result of a read or swap.
pub(super) enum RecordReply<T> {
    Ready(T),
    /// Nothing changed, and the result is this large record as of this time. The caller decodes it, so that the writer
    /// is not blocked.
    Large(Row, StoreTime),
}

/// Staged changes, and the replies to send once they are durable.
#[derive(Default)]
struct Batch {
    /// `None` deletes the row.
    rows: BTreeMap<RecordId, Option<NewRow>>,
    bytes: usize,
    replies: Vec<(ReplySender<RecordReply<SwapResult>>, RecordReply<SwapResult>)>,
    /// Swaps on records in `rows`. They are evaluated first in the next batch.
    postponed: Vec<Command>,
}

pub(super) struct Writer {
    database: Database,
    encoder: RecordEncoder,
    space: SpaceLimits,
    /// Whether there may be expired records to delete.
    is_sweeping: bool,
    /// The first I/O error. Nothing is written after it: the file's contents are unknown, and a repeated sync may
    /// falsely succeed because the kernel has dropped the dirty pages.
    failure: Option<String>,
}

impl Writer {
    pub(super) fn new(database: Database, max_size: u64, encoder: RecordEncoder) -> Self {
        let mut space = SpaceLimits::new(max_size);
        space.refresh(&database.files.path);
        Self { database, encoder, space, is_sweeping: true, failure: None }
    }

    /// Processes commands until the store handle is dropped, then closes the database.
    pub(super) fn run(mut self, queue: &Receiver<Command>) {
        let mut next = VecDeque::new();
        let mut last_maintenance = Instant::now();
        loop {
            if next.is_empty() {
                match queue.recv_timeout(if self.is_sweeping { Duration::ZERO } else { MAINTENANCE_INTERVAL }) {
                    Ok(command) => next.push_back(command),
                    Err(RecvTimeoutError::Timeout) => {}
                    Err(RecvTimeoutError::Disconnected) => break,
                }
            }
            if last_maintenance.elapsed() >= MAINTENANCE_INTERVAL {
                self.space.refresh(&self.database.files.path);
                self.check_files();
                self.is_sweeping = self.failure.is_none();
                last_maintenance = Instant::now();
            }
            // Callers whose reply channels are dropped by a failure get an indeterminate result.
            match catch_unwind(AssertUnwindSafe(|| self.run_batch(&mut next, queue))) {
                Ok(Ok(())) => {}
                Ok(Err(error)) => self.freeze(&error.to_string()),
                Err(_) => self.freeze("the writer thread panicked"),
            }
        }
        self.check_files();
        if self.failure.is_none()
            && let Err(error) = self.database.close()
        {
            tracing::error!("cannot close the embedded store: {error}; it will be recovered at the next start");
        }
    }

    /// Evaluates the commands in `next` and `queue` without waiting for more, then commits their changes.
    fn run_batch(&mut self, next: &mut VecDeque<Command>, queue: &Receiver<Command>) -> rusqlite::Result<()> {
        let mut batch = Batch::default();
        for _ in 0..MAX_BATCH_COMMANDS {
            let Some(command) = next.pop_front().or_else(|| queue.try_recv().ok()) else { break };
            match command {
                Command::Swap(ref request) if batch.rows.contains_key(&request.id) => batch.postponed.push(command),
                Command::Swap(request) => self.stage_swap(*request, &mut batch),
                Command::Read { id, load, reply_to } => drop(reply_to.send(self.read(&id, load))),
                Command::List { selection, after, limit, reply_to } => {
                    drop(reply_to.send(self.list(selection, after, limit)))
                }
                Command::SwapSettings { expected, new, reply_to } => {
                    drop(reply_to.send(self.swap_settings(expected, new)))
                }
                Command::Health { reply_to } => drop(reply_to.send(Ok(self.health()))),
                Command::Ping { reply_to } => drop(reply_to.send(self.check_writable())),
            }
            if batch.bytes >= MAX_BATCH_BYTES {
                break;
            }
        }
        batch.postponed.drain(..).rev().for_each(|command| next.push_front(command));
        self.commit(batch)
    }

    /// Commits the batch along with some deletions of expired records, then sends its replies.
    fn commit(&mut self, Batch { rows, replies, .. }: Batch) -> rusqlite::Result<()> {
        if let Some(failure) = &self.failure {
            replies.into_iter().for_each(|(reply_to, _)| drop(reply_to.send(Err(frozen(failure)))));
            return Ok(());
        }
        let mut expired = Vec::new();
        if self.is_sweeping {
            let limit = SWEPT_PER_BATCH + rows.len();
            expired = tables::expired(&self.database.connection, self.database.clock.now(), limit)?;
            self.is_sweeping = !expired.is_empty();
        }
        if rows.is_empty() && expired.is_empty() {
            return Ok(());
        }
        failpoint::hit(Point::BeforeCommit);
        self.database.commit(|transaction| {
            // Delete first, because the batch may contain a new record with an expired record's ID.
            expired.iter().try_for_each(|id| tables::delete_expired(transaction, id))?;
            rows.iter().try_for_each(|(id, row)| tables::put(transaction, id, row.as_ref()))
        })?;
        failpoint::hit(Point::AfterCommit);
        replies.into_iter().for_each(|(reply_to, reply)| drop(reply_to.send(Ok(reply))));
        self.database.checkpoint_if_due()
    }

    /// Adds the swap's change to `batch`, or replies at once if there is none.
    fn stage_swap(&mut self, request: SwapRequest, batch: &mut Batch) {
        // Skip a claim whose caller has gone, because it would only expire into an unknown outcome. Other writes are
        // still useful.
        if request.reply_to.is_closed() && matches!(request.write, Write::Claim(_)) {
            return;
        }
        match self.evaluate_swap(&request) {
            Ok((reply, Some(slot))) => {
                let encode = |(record, now)| NewRow::new(record, self.encoder.encode(&request.id, record), now);
                let row = slot.entry().map(encode);
                batch.bytes += row.as_ref().map_or(0, |row| row.bytes.len());
                batch.rows.insert(request.id, row);
                batch.replies.push((request.reply_to, reply));
            }
            unchanged => drop(request.reply_to.send(unchanged.map(|(reply, _)| reply))),
        }
    }

    /// Returns the result of a swap, and the new contents if they change.
    fn evaluate_swap(
        &mut self,
        request: &SwapRequest,
    ) -> Result<(RecordReply<SwapResult>, Option<RecordSlot>), StoreError> {
        let SwapRequest { id, expect, write, .. } = request;
        let is_claim = matches!(write, Write::Claim(_));
        // Checking whether a record is unreadable requires all of it.
        let deletes_unreadable = matches!((expect, write), (Expect::Unreadable, Write::Delete));
        let load = if deletes_unreadable { Load::Full } else { request.load };
        let row = tables::get(&self.database.connection, id, load).map_err(|error| {
            let indeterminate = self.fail("read", &error);
            // Only a claim can lead to a bypass. `Frozen` tells other callers not to retry.
            if is_claim { indeterminate } else { frozen(&error.to_string()) }
        })?;
        let before = match &row {
            Some(row) if deletes_unreadable && row.decode(&self.encoder).is_err() => {
                return Ok((RecordReply::Ready(SwapResult::Applied), Some(RecordSlot::default())));
            }
            Some(row) => row.decode_head(&self.encoder).map_err(StoreError::Corrupt)?,
            None => RecordSlot::default(),
        };
        let now = self.database.clock.now();
        let (swapped, after) = before.plan_swap(*expect, write, now);
        if is_claim && after.is_some() {
            if let Some(low_capacity) = self.space.low_capacity(self.database.used_bytes) {
                return Err(StoreError::Suspended(low_capacity.reason));
            }
            if Instant::now() >= request.claim_deadline {
                return Err(StoreError::Busy);
            }
        }
        let needs_response =
            matches!(&swapped, SwapResult::Conflict { current: Some(stored) } if write.needs_response(&stored.record));
        match row {
            Some(row) if row.is_large && needs_response => Ok((RecordReply::Large(row, now), None)),
            Some(_) | None => Ok((RecordReply::Ready(swapped), after)),
        }
    }

    fn read(&mut self, id: &RecordId, load: Load) -> Result<RecordReply<Option<StoredRecord>>, StoreError> {
        let now = self.database.clock.now();
        Ok(match tables::get(&self.database.connection, id, load).map_err(|error| self.fail("read", &error))? {
            Some(row) if row.is_large => RecordReply::Large(row, now),
            Some(row) => RecordReply::Ready(row.decode(&self.encoder).map_err(StoreError::Corrupt)?.get(now)),
            None => RecordReply::Ready(None),
        })
    }

    /// Expired records count towards `limit`, which bounds the work.
    fn list(&mut self, selection: Selection, after: Option<RecordId>, limit: usize) -> Result<Page, StoreError> {
        let now = self.database.clock.now();
        let mut rows = tables::list(&self.database.connection, selection, after, limit + 1)
            .map_err(|error| self.fail("read", &error))?;
        let has_more = rows.len() > limit;
        rows.truncate(limit);
        let records = rows
            .iter()
            .map(|row| ListedRecord { id: row.id, summary: row.summary(&self.encoder, now) })
            .filter(|listed| !listed.summary.as_ref().is_ok_and(|summary| summary.idle >= summary.retention))
            .collect();
        Ok(Page { records, next: rows.last().filter(|_| has_more).map(|row| Cursor::After(row.id)) })
    }

    fn swap_settings(&mut self, expected: Option<Bytes>, new: Option<Bytes>) -> Result<Option<Bytes>, StoreError> {
        if let Some(new) = new
            && self.database.settings == expected
        {
            self.check_writable()?;
            self.database.set_settings(new).map_err(|error| self.fail("update", &error))?;
        }
        Ok(self.database.settings.clone())
    }

    fn health(&mut self) -> Health {
        Health {
            grace_period: Duration::ZERO,
            data_loss: None,
            low_capacity: self.space.low_capacity(self.database.used_bytes),
            space: Some(self.space.measure(self.database.used_bytes)),
        }
    }

    /// Stops writing if a file was removed or replaced, because the next process would not see further claims.
    fn check_files(&mut self) {
        if !self.database.files.has_database() {
            self.freeze("the file was removed or replaced while it was open");
        } else if self.failure.is_none() && !self.database.files.has_wal() {
            // The open descriptor still works, so the log's contents can be saved.
            if let Err(error) = self.database.detach_wal() {
                tracing::error!("cannot copy the write-ahead log into the store file: {error}");
            }
            self.freeze("the write-ahead log was removed or replaced while it was open");
        }
    }

    fn check_writable(&self) -> Result<(), StoreError> {
        self.failure.as_deref().map_or(Ok(()), |failure| Err(frozen(failure)))
    }

    /// Stops all writes and returns the error for the caller. It is `Indeterminate` even for a read: the record may
    /// exist, so the request must not be forwarded under `store_down = "bypass"`.
    fn fail(&mut self, action: &str, error: &rusqlite::Error) -> StoreError {
        let message = format!("cannot {action} the store file: {error}");
        self.freeze(&message);
        StoreError::Indeterminate(message.into())
    }

    /// Stops all writes until the process restarts.
    fn freeze(&mut self, failure: &str) {
        if self.failure.is_none() {
            tracing::error!(
                file = %self.database.files.path.display(),
                "the store cannot be written: {failure}. New keys are rejected, but stored responses are still \
                 replayed. Free disk space or replace the disk, then restart oncegate"
            );
            self.failure = Some(failure.to_owned());
            self.is_sweeping = false;
        }
    }
}

fn frozen(failure: &str) -> StoreError {
    StoreError::Frozen(format!("the store file cannot be written: {failure}"))
}
