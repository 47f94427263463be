//! The writer thread, which evaluates operations and commits their changes in batches (group
//! commit).
//!
//! The thread repeats these steps:
//!
//! 1. Wait for a command, and check the files and the free space if that is due.
//! 2. Evaluate the waiting commands against the committed state. A write whose precondition holds
//!    is *staged* in memory. Every other command gets its reply at once, so a replay does not wait
//!    for the disk.
//! 3. Commit the staged writes, and *sweep*: delete some expired records in the same transaction.
//! 4. Reply to the staged writes.
//!
//! A *row* is an encoded record, and its *head* is the row without most of a large response. A
//! write's precondition needs only the head.
//!
//! After an I/O error the writer *freezes*: it still reads, but writes nothing until the process
//! restarts. A writer for a store that is opened only for reading is frozen from the start.
//!
//! A write that fails because of such an I/O error gets one of two errors:
//!
//! - [`StoreError::Frozen`] if it never reached the file, so it certainly was not applied.
//! - [`StoreError::Indeterminate`] if its own commit failed, so it may be in the file.

use std::{
    collections::{BTreeMap, VecDeque},
    panic::{AssertUnwindSafe, catch_unwind},
    sync::mpsc::{Receiver, RecvTimeoutError},
    time::{Duration, Instant},
};

use bytes::Bytes;
use oncegate_core::idempotency::{ClaimToken, RecordId, StoreTime, protocol::swap::Predicate};
use tokio::sync::oneshot;

use super::{
    database::Database,
    space::SpaceLimits,
    tables::{self, Load},
};
use crate::{
    failpoint::{self, Point},
    store::{
        Health, StoreError,
        backend::{Change, Row, Selection, When, Written, tombstones::Tombstones},
    },
};

/// The most commands that are evaluated before a commit.
const MAX_BATCH_COMMANDS: usize = 256;

/// Bounds the response data that one batch holds in memory.
const MAX_BATCH_BYTES: usize = 8 << 20;

/// How often the writer checks its files and the free space, and looks for expired records.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);

/// A batch deletes up to this many expired records plus one per change, so that deletion keeps up
/// under load.
const SWEPT_PER_BATCH: usize = 64;

/// The channel for one reply. Sending fails only if the caller has timed out or was cancelled, so
/// the writer ignores that error.
type ReplySender<T> = oneshot::Sender<Result<T, StoreError>>;
pub(super) type ReplyReceiver<T> = oneshot::Receiver<Result<T, StoreError>>;

/// An operation for the writer thread.
pub(super) enum Command {
    /// A conditional write of a record. If it is applied, it is committed with its batch.
    Write(Box<WriteRequest>),
    /// Any other operation, such as [`Writer::read`]. It does not wait for the batch, and sends its
    /// own reply.
    Immediate(Box<dyn FnOnce(&mut Writer) + Send>),
}

/// The arguments of [`Backend::write`](crate::store::Backend::write), owned so that they can be
/// queued.
pub(super) struct WriteRequest {
    id: RecordId,
    when: OwnedWhen,
    /// The encoded record, or `None` to delete the row.
    row: Option<Bytes>,
    /// The token that gets a tombstone, so that the former holder of the ended claim cannot
    /// recreate it.
    tombstone: Option<ClaimToken>,
    purpose: Purpose,
    reply_to: ReplySender<Written>,
}

/// Whether a write starts an execution. Only such a write is rejected for lack of time or space, so
/// that running executions can still store their outcomes.
#[derive(Clone, Copy)]
pub(super) enum Purpose {
    /// A claim or takeover. It is rejected if it is still queued at its `deadline`, which is
    /// shortly before its caller times out. The caller thus learns that it was not written.
    Claim { deadline: Instant },
    /// Any other write.
    Other,
}

/// A [`When`], the precondition of a write, that owns its data.
enum OwnedWhen {
    Matches(Predicate),
    HasHead(Vec<u8>),
}

impl WriteRequest {
    pub(super) fn new(
        id: &RecordId,
        when: When<'_>,
        change: &Change<'_>,
        purpose: Purpose,
        reply_to: ReplySender<Written>,
    ) -> Self {
        let owned_when = match when {
            When::Matches(predicate) => OwnedWhen::Matches(*predicate),
            When::HasHead(head) => OwnedWhen::HasHead(head.to_vec()),
        };

        Self {
            id: *id,
            when: owned_when,
            row: change.row.as_ref().map(|row| row.bytes.clone()),
            tombstone: Tombstones::token_for(when, change),
            purpose,
            reply_to,
        }
    }

    fn when(&self) -> When<'_> {
        match &self.when {
            OwnedWhen::Matches(predicate) => When::Matches(predicate),
            OwnedWhen::HasHead(head) => When::HasHead(head),
        }
    }
}

/// Staged changes, and the replies to send once they are durable.
#[derive(Default)]
struct Batch {
    changes: BTreeMap<RecordId, StagedChange>,
    /// The total size of the new rows.
    bytes: usize,
    replies: Vec<PendingReply>,
}

struct StagedChange {
    /// The encoded record, or `None` to delete the row.
    row: Option<Bytes>,
    /// The time at which the write's precondition held. It is stored as the time of the write.
    time: StoreTime,
}

struct PendingReply {
    reply_to: ReplySender<Written>,
    written: Written,
}

/// The result of [`Writer::list`].
pub(super) struct ListStep {
    pub(super) records: Vec<(RecordId, Row)>,
    /// The last ID that was visited, if more rows follow it.
    pub(super) continue_after: Option<RecordId>,
}

/// The state of the writer thread.
pub(super) struct Writer {
    database: Database,
    tombstones: Tombstones,
    space: SpaceLimits,
    /// Whether there may be expired records to sweep. While this is set, the writer does not wait
    /// for commands.
    is_sweeping: bool,
    /// Why the writer is frozen, or `None` while it may write. The reason is the first failure, or
    /// that the store was opened with [`Self::read_only`].
    ///
    /// An I/O error freezes the writer for good, because the file's contents are unknown after one.
    /// A repeated sync may falsely succeed, because the kernel has dropped the dirty pages.
    frozen_because: Option<String>,
}

impl Writer {
    /// `max_size` is `store.max_size` in bytes.
    pub(super) fn new(database: Database, max_size: u64) -> Self {
        let mut space = SpaceLimits::new(max_size);
        space.refresh(&database.files.path);

        Self {
            database,
            tombstones: Tombstones::default(),
            space,
            is_sweeping: true,
            frozen_because: None,
        }
    }

    /// Returns a writer that only reads. It starts frozen, so it neither deletes expired records
    /// nor writes when it closes.
    pub(super) fn read_only(database: Database) -> Self {
        let unlimited_size = u64::MAX;
        Self {
            is_sweeping: false,
            frozen_because: Some("it is open for reading".to_owned()),
            ..Self::new(database, unlimited_size)
        }
    }

    /// Processes commands until the store handle is dropped, then closes the database.
    pub(super) fn run(mut self, queue: &Receiver<Command>) {
        // These commands were taken from `queue`, but have not been evaluated.
        let mut backlog = VecDeque::new();
        let mut last_maintenance = Instant::now();

        loop {
            if backlog.is_empty() {
                let max_wait = if self.is_sweeping {
                    Duration::ZERO
                } else {
                    MAINTENANCE_INTERVAL
                };
                match queue.recv_timeout(max_wait) {
                    Ok(command) => backlog.push_back(command),
                    Err(RecvTimeoutError::Timeout) => {}
                    Err(RecvTimeoutError::Disconnected) => break,
                }
            }

            if last_maintenance.elapsed() >= MAINTENANCE_INTERVAL {
                self.maintain();
                last_maintenance = Instant::now();
            }

            // A failed commit or a panic drops the batch's reply channels. Their receiver,
            // `EmbeddedBackend::wait_for`, turns a closed channel into `Indeterminate`.
            let result = catch_unwind(AssertUnwindSafe(|| self.run_batch(&mut backlog, queue)));
            match result {
                Ok(Ok(())) => {}
                Ok(Err(error)) => self.freeze(&error.to_string()),
                Err(_) => self.freeze("the writer thread panicked"),
            }
        }

        self.close();
    }

    /// Measures the free space, checks the files, and starts a sweep.
    fn maintain(&mut self) {
        self.space.refresh(&self.database.files.path);
        self.freeze_if_file_is_gone();
        self.is_sweeping = self.frozen_because.is_none();
    }

    /// Closes the database cleanly, unless the writer is frozen.
    fn close(mut self) {
        self.freeze_if_file_is_gone();
        if self.frozen_because.is_some() {
            return;
        }

        if let Err(error) = self.database.close() {
            tracing::error!(
                "cannot close the embedded store: {error}; it will be recovered at the next start"
            );
        }
    }

    /// Evaluates the commands in `backlog` and `queue` without waiting for more, then commits their
    /// changes.
    fn run_batch(
        &mut self,
        backlog: &mut VecDeque<Command>,
        queue: &Receiver<Command>,
    ) -> rusqlite::Result<()> {
        let mut batch = Batch::default();
        let mut postponed = Vec::new();

        for _ in 0..MAX_BATCH_COMMANDS {
            let next = backlog.pop_front().or_else(|| queue.try_recv().ok());
            match next {
                // A second write to a record must see the first one, so it waits for the commit.
                Some(Command::Write(request)) if batch.changes.contains_key(&request.id) => {
                    postponed.push(request);
                }
                Some(Command::Write(request)) => self.stage_write(*request, &mut batch),
                Some(Command::Immediate(operation)) => operation(self),
                None => break,
            }
            if batch.bytes >= MAX_BATCH_BYTES {
                break;
            }
        }

        // The postponed writes come first in the next batch, in their original order.
        for request in postponed.into_iter().rev() {
            backlog.push_front(Command::Write(request));
        }
        self.commit(batch)
    }

    /// Adds the request's change to `batch`, and records its tombstone, if any. Replies at once if
    /// the write conflicts or fails. Drops a claim whose caller has gone.
    fn stage_write(&mut self, request: WriteRequest, batch: &mut Batch) {
        // A claim whose caller has gone would only expire into an unknown outcome. Other writes are
        // still useful.
        if let Purpose::Claim { .. } = request.purpose
            && request.reply_to.is_closed()
        {
            return;
        }

        let now = self.database.clock.now();
        let result = self
            .read_for_write(&request.id, now)
            .and_then(|current| self.evaluate(&request, current));
        let written = match result {
            Ok(written @ (Written::Created | Written::Changed)) => written,
            unchanged @ (Ok(Written::Conflict(_)) | Err(_)) => {
                let _ = request.reply_to.send(unchanged);
                return;
            }
        };

        if let Some(token) = request.tombstone {
            self.tombstones.add(&request.id, token);
        }

        let change = StagedChange {
            row: request.row,
            time: now,
        };
        batch.bytes += change.row.as_ref().map_or(0, Bytes::len);
        batch.changes.insert(request.id, change);
        batch.replies.push(PendingReply {
            reply_to: request.reply_to,
            written,
        });
    }

    /// Returns the head of the row that a write would replace. A failure freezes the writer.
    fn read_for_write(&mut self, id: &RecordId, now: StoreTime) -> Result<Option<Row>, StoreError> {
        match tables::get(&self.database.connection, id, Load::Head, now) {
            Ok(current) => Ok(current),
            Err(error) => {
                // The write has not been staged, so it certainly is not applied. The error is
                // therefore `Frozen`, and not `Indeterminate`.
                let message = format!("cannot read the store file: {error}");
                self.freeze(&message);
                Err(StoreError::Frozen(message))
            }
        }
    }

    /// Returns the result that the write to the row `current` would have, without applying it.
    /// Fails if it is a claim that [`Self::admit_claim`] rejects.
    fn evaluate(
        &self,
        request: &WriteRequest,
        current: Option<Row>,
    ) -> Result<Written, StoreError> {
        let written = request
            .when()
            .evaluate(&request.id, current, &self.tombstones);
        match written {
            Written::Created | Written::Changed => {
                if let Purpose::Claim { deadline } = request.purpose {
                    self.admit_claim(deadline)?;
                }
            }
            Written::Conflict(_) => {}
        }
        Ok(written)
    }

    /// Rejects a claim if the store is low on space or the claim's `deadline` has passed.
    fn admit_claim(&self, deadline: Instant) -> Result<(), StoreError> {
        if let Some(low_capacity) = self.space.low_capacity(self.database.used_bytes) {
            return Err(StoreError::Suspended(low_capacity.reason));
        }
        if Instant::now() >= deadline {
            return Err(StoreError::Busy);
        }
        Ok(())
    }

    /// Commits the batch along with some deletions of expired records, then sends its replies.
    /// Afterwards, it copies the write-ahead log into the store file (a checkpoint) if that is due.
    /// A frozen writer commits nothing, and rejects every staged write.
    fn commit(&mut self, batch: Batch) -> rusqlite::Result<()> {
        let Batch {
            changes, replies, ..
        } = batch;
        if let Some(reason) = &self.frozen_because {
            for reply in replies {
                let _ = reply.reply_to.send(Err(frozen_error(reason)));
            }
            return Ok(());
        }

        // A sweep continues, batch after batch, until it finds no expired record.
        let mut expired = Vec::new();
        if self.is_sweeping {
            let now = self.database.clock.now();
            let limit = SWEPT_PER_BATCH + changes.len();
            expired = tables::expired(&self.database.connection, now, limit)?;
            self.is_sweeping = !expired.is_empty();
        }
        if changes.is_empty() && expired.is_empty() {
            return Ok(());
        }

        failpoint::hit(Point::BeforeCommit);
        self.database.commit(|transaction| {
            // The deletions come first, because a new record may have an expired record's ID.
            for id in &expired {
                tables::delete_expired(transaction, id)?;
            }
            for (id, change) in &changes {
                match &change.row {
                    Some(row) => tables::put(transaction, id, row, change.time)?,
                    None => tables::delete(transaction, id)?,
                }
            }
            Ok(())
        })?;
        failpoint::hit(Point::AfterCommit);

        for reply in replies {
            let _ = reply.reply_to.send(Ok(reply.written));
        }
        self.database.checkpoint_if_due()
    }

    /// Returns the row for `id`, unless it has expired.
    pub(super) fn read(&mut self, id: &RecordId, load: Load) -> Result<Option<Row>, StoreError> {
        let now = self.database.clock.now();
        tables::get(&self.database.connection, id, load, now)
            .map_err(|error| self.freeze_after("read", &error))
    }

    /// Returns up to `limit` records with IDs greater than `after`. Expired rows are omitted but
    /// count towards the limit, which bounds the work.
    pub(super) fn list(
        &mut self,
        which: Selection,
        after: Option<RecordId>,
        limit: usize,
    ) -> Result<ListStep, StoreError> {
        let now = self.database.clock.now();
        // One extra row is requested, which shows whether more follow.
        let mut entries = tables::list(&self.database.connection, which, after, limit + 1, now)
            .map_err(|error| self.freeze_after("read", &error))?;

        let mut continue_after = None;
        if entries.len() > limit {
            entries.truncate(limit);
            continue_after = entries.last().map(|entry| entry.id);
        }

        let mut records = Vec::new();
        for entry in entries {
            // An expired entry has no row.
            if let Some(row) = entry.row {
                records.push((entry.id, row));
            }
        }
        Ok(ListStep {
            records,
            continue_after,
        })
    }

    /// Stores the ID settings `new`, if given, provided that the stored ones equal `expected`.
    /// Returns those that are stored afterwards. The change is committed at once, not in a batch.
    pub(super) fn swap_settings(
        &mut self,
        expected: Option<Bytes>,
        new: Option<Bytes>,
    ) -> Result<Option<Bytes>, StoreError> {
        if let Some(new) = new
            && self.database.settings == expected
        {
            self.check_writable()?;
            self.database
                .set_settings(new)
                .map_err(|error| self.freeze_after("update", &error))?;
        }
        Ok(self.database.settings.clone())
    }

    pub(super) fn health(&self) -> Health {
        let used = self.database.used_bytes;
        Health {
            low_capacity: self.space.low_capacity(used),
            space: Some(self.space.measure(used)),
            ..Health::default()
        }
    }

    /// Fails if the writer is frozen.
    pub(super) fn check_writable(&self) -> Result<(), StoreError> {
        match &self.frozen_because {
            Some(reason) => Err(frozen_error(reason)),
            None => Ok(()),
        }
    }

    /// Freezes the writer if the store file or its write-ahead log was removed or replaced. Writes
    /// would still succeed on the open file, but the next process would not see them.
    fn freeze_if_file_is_gone(&mut self) {
        if !self.database.files.has_database() {
            self.freeze("the file was removed or replaced while it was open");
            return;
        }

        if self.frozen_because.is_none() && !self.database.files.has_wal() {
            // The log is still open, so `detach_wal` can copy its commits into the store file.
            if let Err(error) = self.database.detach_wal() {
                tracing::error!("cannot copy the write-ahead log into the store file: {error}");
            }
            self.freeze("the write-ahead log was removed or replaced while it was open");
        }
    }

    /// Freezes the writer after the failure of an immediate command, and returns that command's
    /// error. It is [`StoreError::Indeterminate`] even for a read, because the command was
    /// attempted and has no usable result. `action` is a verb for the message.
    fn freeze_after(&mut self, action: &str, error: &rusqlite::Error) -> StoreError {
        let message = format!("cannot {action} the store file: {error}");
        self.freeze(&message);
        StoreError::Indeterminate(message.into())
    }

    /// Stops all writes until the process restarts. Only the first failure is logged and kept.
    fn freeze(&mut self, reason: &str) {
        if self.frozen_because.is_some() {
            return;
        }

        tracing::error!(
            file = %self.database.files.path.display(),
            "the store cannot be written: {reason}. New keys are rejected, but stored responses \
             are still replayed. Free disk space or replace the disk, then restart oncegate"
        );
        self.frozen_because = Some(reason.to_owned());
        self.is_sweeping = false;
    }
}

/// Returns the error for a write that was not attempted, because the writer is frozen.
fn frozen_error(reason: &str) -> StoreError {
    StoreError::Frozen(format!("the store file cannot be written: {reason}"))
}
