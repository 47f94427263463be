//! The writer thread, which evaluates operations and commits their changes in batches (group
//! commit).
//!
//! Commands are evaluated against the committed state. A write whose precondition holds gets its
//! reply after the commit. A conflict or a read gets it at once, so a replay does not wait for the
//! disk.
//!
//! After a write that only lacked space, the writer refuses all writes until a checkpoint succeeds.
//!
//! After any other I/O error it *freezes*: it still reads, but writes nothing until the process
//! restarts. A write that fails for this reason gets one of two errors:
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
        BusyReason, Health, StoreError,
        backend::{Change, Row, Selection, When, Written, tombstones::Tombstones},
        checks::{health::LowCapacity, suspension::SuspendReason},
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

const DISK_FULL: &str = "the store's disk or its quota is full; free disk space";

/// The channel for one reply. Sending fails only if the caller has timed out or was cancelled, so
/// the writer ignores that error.
type ReplySender<T> = oneshot::Sender<Result<T, StoreError>>;
pub(super) type ReplyReceiver<T> = oneshot::Receiver<Result<T, StoreError>>;

/// Whether a write starts an execution. Only such a write is refused for lack of time or space, so
/// that running executions can still store their outcomes.
#[derive(Clone, Copy)]
pub(super) enum WritePurpose {
    /// A claim or takeover. It is refused if it is still queued at its `deadline`, which is shortly
    /// before its caller times out. The caller thus learns that it was not written.
    Claim {
        deadline: Instant,
    },
    Other,
}

/// A [`When`], the precondition of a write, that owns its data.
enum OwnedWhen {
    Matches(Predicate),
    HasHead(Vec<u8>),
}

/// The arguments of [`Backend::write`](crate::store::Backend::write), owned so that they can be
/// queued.
pub(super) struct WriteRequest {
    id: RecordId,
    when: OwnedWhen,
    /// The encoded record, or `None` to delete the row.
    row: Option<Bytes>,
    tombstone: Option<ClaimToken>,
    purpose: WritePurpose,
    reply_to: ReplySender<Written>,
}

impl WriteRequest {
    pub(super) fn new(
        id: &RecordId,
        when: When<'_>,
        change: &Change<'_>,
        purpose: WritePurpose,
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

/// An operation for the writer thread.
pub(super) enum Command {
    /// A conditional write of a record. If it is applied, it is committed with its batch.
    Write(Box<WriteRequest>),
    /// Any other operation, such as [`Writer::read`]. It does not wait for the batch, and sends its
    /// own reply.
    Immediate(Operation),
    /// A step of a listing, which waits for the batch to be committed. Its reply leads straight to
    /// the next step, so the queue might otherwise never be empty, which would delay the commit.
    AfterCommit(Operation),
}

pub(super) type Operation = Box<dyn FnOnce(&mut Writer) + Send>;

/// A change that is waiting for its commit.
struct StagedChange {
    /// The encoded record, or `None` to delete the row.
    row: Option<Bytes>,
    /// The time at which the write's precondition held. It is stored as the time of the write.
    time: StoreTime,
    tombstone: Option<ClaimToken>,
}

/// The reply to a staged write, which is sent only after the commit.
struct PendingReply {
    reply_to: ReplySender<Written>,
    written: Written,
}

/// Staged changes, and the replies to send once they are durable.
#[derive(Default)]
struct Batch {
    changes: BTreeMap<RecordId, StagedChange>,
    /// The total size of the new rows.
    bytes: usize,
    replies: Vec<PendingReply>,
}

impl Batch {
    /// Adds a write whose precondition held at `time`. Its reply will be `written`.
    fn stage(&mut self, request: WriteRequest, written: Written, time: StoreTime) {
        let change = StagedChange {
            row: request.row,
            time,
            tombstone: request.tombstone,
        };
        self.bytes += change.row.as_ref().map_or(0, Bytes::len);
        self.changes.insert(request.id, change);
        self.replies.push(PendingReply {
            reply_to: request.reply_to,
            written,
        });
    }
}

/// Whether the writer may write, and whether it is deleting expired records.
enum State {
    /// The latest sweep has finished, so the writer waits for commands.
    Idle,
    /// There may be expired records, so the writer runs one batch after another without waiting.
    Sweeping,
    /// A write has lacked space, and none is attempted until a checkpoint succeeds.
    ///
    /// The checkpoint starts a new WAL, which reuses the space of the old one. It also discards the
    /// frames of the failed commit, which the next start could otherwise take for damage.
    DiskFull,
    /// The writer has failed, or the store was opened only for reading.
    ///
    /// The writer never leaves this state, because the file's contents are unknown after an I/O
    /// error. A repeated sync may falsely succeed, because the kernel has dropped the dirty pages.
    Frozen { reason: String },
}

pub(super) struct Writer {
    database: Database,
    tombstones: Tombstones,
    space: SpaceLimits,
    state: State,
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
            state: State::Sweeping,
        }
    }

    /// Returns a writer that only reads. It starts frozen, so it neither deletes expired records
    /// nor writes when it closes.
    pub(super) fn read_only(database: Database) -> Self {
        let unlimited_size = u64::MAX;
        Self {
            state: State::Frozen {
                reason: "it is open for reading".to_owned(),
            },
            ..Self::new(database, unlimited_size)
        }
    }

    pub(super) fn durability_risk(&self) -> Option<&'static str> {
        self.database.files.durability_risk()
    }

    /// Processes commands until the store handle is dropped, then closes the database.
    pub(super) fn run(mut self, queue: &Receiver<Command>) {
        // These commands were taken from `queue`, but have not been evaluated.
        let mut backlog = VecDeque::new();
        let mut last_maintenance = Instant::now();

        loop {
            if backlog.is_empty() {
                let max_wait = match self.state {
                    State::Sweeping => Duration::ZERO,
                    State::Idle | State::DiskFull | State::Frozen { .. } => MAINTENANCE_INTERVAL,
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

            // An error or a panic drops the batch's reply channels. A caller whose channel closes
            // without a reply reports `Indeterminate`.
            let result = catch_unwind(AssertUnwindSafe(|| self.run_batch(&mut backlog, queue)));
            match result {
                Ok(Ok(())) => {}
                Ok(Err(error)) => self.freeze(&error.to_string()),
                Err(_) => self.freeze("the writer thread panicked"),
            }
        }

        self.close();
    }

    fn maintain(&mut self) {
        self.space.refresh(&self.database.files.path);
        self.freeze_if_file_is_gone();
        self.recover_if_disk_was_full();
        if self.check_writable().is_ok() {
            self.state = State::Sweeping;
        }
    }

    fn recover_if_disk_was_full(&mut self) {
        match self.state {
            State::DiskFull => {}
            State::Idle | State::Sweeping | State::Frozen { .. } => return,
        }

        match self.database.checkpoint() {
            Ok(()) => {
                tracing::info!("the store file can be written again");
                self.state = State::Idle;
            }
            Err(error) if self.database.lacked_space(&error) => {}
            Err(error) => self.freeze(&error.to_string()),
        }
    }

    /// Enters [`State::DiskFull`] if the write that returned `result` only lacked space. Returns
    /// any other error.
    fn pause_if_disk_full(&mut self, result: rusqlite::Result<()>) -> rusqlite::Result<()> {
        match result {
            Err(error) if self.database.lacked_space(&error) => {
                tracing::error!(
                    file = %self.database.files.path.display(),
                    "{DISK_FULL}. Until then, new keys are rejected and outcomes wait in memory, \
                     so do not restart oncegate"
                );
                self.state = State::DiskFull;
                Ok(())
            }
            Ok(()) | Err(_) => result,
        }
    }

    /// Freezes the writer if the store file or its write-ahead log was removed or replaced. Writes
    /// would still succeed on the open file, but the next process would not see them.
    fn freeze_if_file_is_gone(&mut self) {
        if !self.database.files.is_database_in_place() {
            self.freeze("the file was removed or replaced while it was open");
            return;
        }

        if !self.is_frozen() && !self.database.files.is_wal_in_place() {
            // SQLite still has the old log open, so `detach_wal` can save its commits by copying
            // them into the store file.
            if let Err(error) = self.database.detach_wal() {
                tracing::error!("cannot copy the write-ahead log into the store file: {error}");
            }
            self.freeze("the write-ahead log was removed or replaced while it was open");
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
        let mut after_commit = Vec::new();

        for _ in 0..MAX_BATCH_COMMANDS {
            let next = backlog.pop_front().or_else(|| queue.try_recv().ok());
            match next {
                // A second write to a record must see the first one, so it waits for the commit.
                Some(Command::Write(request)) if batch.changes.contains_key(&request.id) => {
                    postponed.push(request);
                }
                Some(Command::Write(request)) => self.stage_write(*request, &mut batch),
                Some(Command::Immediate(operation)) => operation(self),
                Some(Command::AfterCommit(operation)) => after_commit.push(operation),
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
        self.commit(batch)?;

        for operation in after_commit {
            operation(self);
        }
        Ok(())
    }

    /// Adds the write to `batch` if it can be applied, and otherwise replies at once.
    fn stage_write(&mut self, request: WriteRequest, batch: &mut Batch) {
        // A claim whose caller has gone would only expire into an unknown outcome. Other writes are
        // still useful.
        if let WritePurpose::Claim { .. } = request.purpose
            && request.reply_to.is_closed()
        {
            return;
        }

        let now = self.database.clock.now();
        let written = match self.evaluate(&request, now) {
            Ok(written @ (Written::Created | Written::Changed)) => written,
            unchanged @ (Ok(Written::Conflict(_)) | Err(_)) => {
                let _ = request.reply_to.send(unchanged);
                return;
            }
        };

        batch.stage(request, written, now);
    }

    /// Returns the result that the write would have at `now`, without applying it. Freezes the
    /// writer if the current row cannot be read.
    fn evaluate(&mut self, request: &WriteRequest, now: StoreTime) -> Result<Written, StoreError> {
        let current = match tables::get(&self.database.connection, &request.id, Load::Head, now) {
            Ok(current) => current,
            Err(error) => {
                // The write has not been staged, so it certainly is not applied. The error is
                // therefore `Frozen`, and not `Indeterminate`.
                let message = format!("cannot read the store file: {error}");
                self.freeze(&message);
                return Err(StoreError::Frozen(message));
            }
        };

        let written = request
            .when()
            .evaluate(&request.id, current, &self.tombstones);
        match written {
            Written::Created | Written::Changed => {
                if let WritePurpose::Claim { deadline } = request.purpose {
                    self.admit_claim(deadline)?;
                }
            }
            Written::Conflict(_) => {}
        }
        Ok(written)
    }

    /// Refuses a claim if the store is low on space or the claim's `deadline` has passed.
    fn admit_claim(&self, deadline: Instant) -> Result<(), StoreError> {
        if let Some(low_capacity) = self.space.low_capacity(self.database.used_bytes) {
            return Err(StoreError::Suspended(low_capacity.reason));
        }
        if Instant::now() >= deadline {
            return Err(StoreError::Busy(BusyReason::Overloaded));
        }
        Ok(())
    }

    /// Commits the batch along with some deletions of expired records, then sends its replies.
    ///
    /// Writes are refused here and not while they are staged, because the writer can freeze in the
    /// middle of a batch.
    fn commit(&mut self, batch: Batch) -> rusqlite::Result<()> {
        let expired = self.find_expired(SWEPT_PER_BATCH + batch.changes.len())?;
        if batch.changes.is_empty() && expired.is_empty() {
            return Ok(());
        }

        if self.check_writable().is_ok() {
            let applied = self.apply(&expired, &batch.changes);
            self.pause_if_disk_full(applied)?;
        }

        // The store is still writable only if the batch has been committed.
        for reply in batch.replies {
            let result = self.check_writable().map(|()| reply.written);
            let _ = reply.reply_to.send(result);
        }

        if self.check_writable().is_ok() {
            let checkpointed = self.database.checkpoint_if_due();
            self.pause_if_disk_full(checkpointed)?;
        }
        Ok(())
    }

    fn apply(
        &mut self,
        expired: &[RecordId],
        changes: &BTreeMap<RecordId, StagedChange>,
    ) -> rusqlite::Result<()> {
        failpoint::hit(Point::BeforeCommit);
        self.database.commit(|transaction| {
            // The deletions come first, because a new record may have an expired record's ID.
            for id in expired {
                tables::delete_expired(transaction, id)?;
            }
            for (id, change) in changes {
                match &change.row {
                    Some(row) => tables::put(transaction, id, row, change.time)?,
                    None => tables::delete(transaction, id)?,
                }
            }
            Ok(())
        })?;
        failpoint::hit(Point::AfterCommit);

        for (id, change) in changes {
            if let Some(token) = change.tombstone {
                self.tombstones.add(id, token);
            }
        }
        Ok(())
    }

    /// Returns up to `limit` expired records during a sweep, and none otherwise. Ends the sweep if
    /// there are none left.
    fn find_expired(&mut self, limit: usize) -> rusqlite::Result<Vec<RecordId>> {
        match self.state {
            State::Sweeping => {}
            State::Idle | State::DiskFull | State::Frozen { .. } => return Ok(Vec::new()),
        }

        let now = self.database.clock.now();
        let expired = tables::expired(&self.database.connection, now, limit)?;
        if expired.is_empty() {
            self.state = State::Idle;
        }
        Ok(expired)
    }

    /// Closes the database cleanly, unless it cannot be written.
    fn close(mut self) {
        self.freeze_if_file_is_gone();
        self.recover_if_disk_was_full();
        if self.check_writable().is_err() {
            return;
        }

        if let Err(error) = self.database.close() {
            tracing::error!(
                "cannot close the embedded store: {error}; it will be recovered at the next start"
            );
        }
    }

    /// Stops all writes until the process restarts. Only the first failure is logged and kept.
    fn freeze(&mut self, reason: &str) {
        if self.is_frozen() {
            return;
        }

        tracing::error!(
            file = %self.database.files.path.display(),
            "the store cannot be written: {reason}. New keys are rejected, but stored responses \
             are still replayed. Free disk space or repair the disk, then restart oncegate"
        );
        self.state = State::Frozen {
            reason: reason.to_owned(),
        };
    }

    fn is_frozen(&self) -> bool {
        match self.state {
            State::Frozen { .. } => true,
            State::Idle | State::Sweeping | State::DiskFull => false,
        }
    }
}

/// The result of [`Writer::list`].
pub(super) struct ListStep {
    pub(super) records: Vec<(RecordId, Row)>,
    /// The last ID that was visited, if more rows follow it.
    pub(super) continue_after: Option<RecordId>,
}

/// The operations for a [`Command`] other than a write. They see only committed records.
impl Writer {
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

        let records = entries
            .into_iter()
            .filter_map(|entry| Some((entry.id, entry.row?)))
            .collect();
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
            let updated = self.database.set_settings(new);
            self.pause_if_disk_full(updated)
                .map_err(|error| self.freeze_after("update", &error))?;

            // If only the checkpoint lacked space, the new settings are committed.
            if self.database.settings == expected {
                self.check_writable()?;
            }
        }
        Ok(self.database.settings.clone())
    }

    pub(super) fn health(&self) -> Health {
        let used = self.database.used_bytes;
        let low_capacity = match self.state {
            State::DiskFull => Some(LowCapacity {
                reason: SuspendReason::LowDisk,
                message: DISK_FULL.to_owned(),
            }),
            State::Idle | State::Sweeping | State::Frozen { .. } => self.space.low_capacity(used),
        };

        Health {
            low_capacity,
            is_frozen: self.is_frozen(),
            space: Some(self.space.measure(used)),
            ..Health::default()
        }
    }

    pub(super) fn check_writable(&self) -> Result<(), StoreError> {
        match &self.state {
            State::Idle | State::Sweeping => Ok(()),
            State::DiskFull => Err(StoreError::Suspended(SuspendReason::LowDisk)),
            State::Frozen { reason } => Err(frozen_error(reason)),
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
}

/// Returns the error for a write that was not attempted, because the writer is frozen.
fn frozen_error(reason: &str) -> StoreError {
    StoreError::Frozen(format!("the store file cannot be written: {reason}"))
}
