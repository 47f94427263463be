//! The writer thread, which evaluates operations and commits their changes in batches (group
//! commit).
//!
//! Changes are staged in memory until the commit, so every operation is evaluated against durable
//! state. Those that change nothing return immediately, and a replay does not wait for its batch to
//! sync.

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
        Cursor, Health, Page, StoreError,
        backend::{Change, Row, RowPage, Selection, Tombstones, When, Written},
    },
};

const MAX_BATCH_COMMANDS: usize = 256;
/// Bounds the response data that one batch holds in memory.
const MAX_BATCH_BYTES: usize = 8 << 20;
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);
/// A batch deletes up to this many expired records plus one per change, so that deletion keeps up
/// under load.
const SWEPT_PER_BATCH: usize = 64;

pub(super) type ReplySender<T> = oneshot::Sender<Result<T, StoreError>>;

/// An operation for the writer thread.
pub(super) enum Command {
    Write(Box<WriteRequest>),
    /// Any other operation. It does not wait for the batch, and sends its own reply.
    Immediate(Box<dyn FnOnce(&mut Writer) + Send>),
}

/// The arguments of [`Backend::write`](crate::store::Backend::write), owned so that they can be
/// queued.
pub(super) struct WriteRequest {
    id: RecordId,
    /// `None` for [`When::HasHead`], which instead requires the first bytes of the stored row to
    /// equal `head`.
    predicate: Option<Predicate>,
    head: Vec<u8>,
    /// `None` deletes the row.
    row: Option<Bytes>,
    /// The token to add to `tombstones`, so that the former holder of the ended claim cannot
    /// recreate it.
    tombstone: Option<ClaimToken>,
    /// Set for a claim. If it is still queued at this time it is rejected, which leaves the disk to
    /// the requests in flight.
    claim_deadline: Option<Instant>,
    reply_to: ReplySender<Written>,
}

impl WriteRequest {
    pub(super) fn new(
        id: &RecordId,
        when: When<'_>,
        change: &Change<'_>,
        claim_deadline: Option<Instant>,
        reply_to: ReplySender<Written>,
    ) -> Self {
        let (predicate, head) = match when {
            When::Matches(predicate) => (Some(*predicate), Vec::new()),
            When::HasHead(head) => (None, head.to_vec()),
        };
        let (row, tombstone) = (
            change.row.as_ref().map(|row| row.bytes.clone()),
            Tombstones::token_for(when, change),
        );
        Self {
            id: *id,
            predicate,
            head,
            row,
            tombstone,
            claim_deadline,
            reply_to,
        }
    }
}

/// Staged changes, and the replies to send once they are durable.
#[derive(Default)]
struct Batch {
    /// Each new row, or `None` to delete it, and the time at which its predicate held.
    rows: BTreeMap<RecordId, (Option<Bytes>, StoreTime)>,
    bytes: usize,
    replies: Vec<(ReplySender<Written>, Written)>,
    /// Writes to records in `rows`. They are evaluated first in the next batch.
    postponed: Vec<Command>,
}

pub(super) struct Writer {
    database: Database,
    tombstones: Tombstones,
    space: SpaceLimits,
    /// Whether there may be expired records to *sweep* (delete). While set, the writer does not
    /// wait for commands.
    is_sweeping: bool,
    /// The first I/O error. Nothing is written after it: the file's contents are unknown, and a
    /// repeated sync may falsely succeed because the kernel has dropped the dirty pages.
    failure: Option<String>,
}

impl Writer {
    pub(super) fn new(database: Database, max_size: u64) -> Self {
        let mut space = SpaceLimits::new(max_size);
        space.refresh(&database.files.path);
        Self {
            database,
            tombstones: Tombstones::default(),
            space,
            is_sweeping: true,
            failure: None,
        }
    }

    /// Returns a writer that only reads. It neither deletes expired records nor writes when it
    /// closes.
    pub(super) fn read_only(database: Database) -> Self {
        Self {
            is_sweeping: false,
            failure: Some("it is open for reading".to_owned()),
            ..Self::new(database, u64::MAX)
        }
    }

    /// Processes commands until the store handle is dropped, then closes the database.
    pub(super) fn run(mut self, queue: &Receiver<Command>) {
        // Commands that were taken from `queue` but have not been evaluated.
        let mut backlog = VecDeque::new();
        let mut last_maintenance = Instant::now();
        loop {
            if backlog.is_empty() {
                match queue.recv_timeout(if self.is_sweeping {
                    Duration::ZERO
                } else {
                    MAINTENANCE_INTERVAL
                }) {
                    Ok(command) => backlog.push_back(command),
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
            match catch_unwind(AssertUnwindSafe(|| self.run_batch(&mut backlog, queue))) {
                Ok(Ok(())) => {}
                Ok(Err(error)) => self.freeze(&error.to_string()),
                Err(_) => self.freeze("the writer thread panicked"),
            }
        }
        self.check_files();
        if self.failure.is_none()
            && let Err(error) = self.database.close()
        {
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
        for _ in 0..MAX_BATCH_COMMANDS {
            let Some(command) = backlog.pop_front().or_else(|| queue.try_recv().ok()) else {
                break;
            };
            match command {
                Command::Write(ref request) if batch.rows.contains_key(&request.id) => {
                    batch.postponed.push(command)
                }
                Command::Write(request) => self.stage_write(*request, &mut batch),
                Command::Immediate(operation) => operation(self),
            }
            if batch.bytes >= MAX_BATCH_BYTES {
                break;
            }
        }
        batch
            .postponed
            .drain(..)
            .rev()
            .for_each(|command| backlog.push_front(command));
        self.commit(batch)
    }

    /// Commits the batch along with some deletions of expired records, then sends its replies.
    fn commit(&mut self, Batch { rows, replies, .. }: Batch) -> rusqlite::Result<()> {
        if let Some(failure) = &self.failure {
            replies
                .into_iter()
                .for_each(|(reply_to, _)| drop(reply_to.send(Err(frozen(failure)))));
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
            expired
                .iter()
                .try_for_each(|id| tables::delete_expired(transaction, id))?;
            rows.iter()
                .try_for_each(|(id, (row, now))| tables::put(transaction, id, row.as_deref(), *now))
        })?;
        failpoint::hit(Point::AfterCommit);
        replies
            .into_iter()
            .for_each(|(reply_to, reply)| drop(reply_to.send(Ok(reply))));
        self.database.checkpoint_if_due()
    }

    /// Adds the request's change to `batch`, or replies at once if there is none.
    fn stage_write(&mut self, request: WriteRequest, batch: &mut Batch) {
        // Skip a claim whose caller has gone, because it would only expire into an unknown outcome.
        // Other writes are still useful.
        if request.reply_to.is_closed() && request.claim_deadline.is_some() {
            return;
        }
        let now = self.database.clock.now();
        match self.evaluate(&request, now) {
            Ok(written @ (Written::Created | Written::Changed)) => {
                if let Some(token) = request.tombstone {
                    self.tombstones.add(&request.id, token);
                }
                batch.bytes += request.row.as_ref().map_or(0, Bytes::len);
                batch.rows.insert(request.id, (request.row, now));
                batch.replies.push((request.reply_to, written));
            }
            unchanged => drop(request.reply_to.send(unchanged)),
        }
    }

    /// Returns the result that the write would have, without applying it. A claim whose predicate
    /// holds still fails if the store is low on space or `claim_deadline` has passed.
    fn evaluate(&mut self, request: &WriteRequest, now: StoreTime) -> Result<Written, StoreError> {
        let WriteRequest {
            id,
            predicate,
            head,
            claim_deadline,
            ..
        } = request;
        let current =
            tables::get(&self.database.connection, id, Load::Head, now).map_err(|error| {
                let message = format!("cannot read the store file: {error}");
                self.freeze(&message);
                StoreError::Frozen(message)
            })?;
        let when = predicate
            .as_ref()
            .map_or(When::HasHead(head), When::Matches);
        let written = self.tombstones.evaluate(id, when, current);
        if let (Some(deadline), Written::Created | Written::Changed) = (claim_deadline, &written) {
            if let Some(low_capacity) = self.space.low_capacity(self.database.used_bytes) {
                return Err(StoreError::Suspended(low_capacity.reason));
            }
            if Instant::now() >= *deadline {
                return Err(StoreError::Busy);
            }
        }
        Ok(written)
    }

    pub(super) fn read(&mut self, id: &RecordId, load: Load) -> Result<Option<Row>, StoreError> {
        tables::get(
            &self.database.connection,
            id,
            load,
            self.database.clock.now(),
        )
        .map_err(|error| self.fail("read", &error))
    }

    /// Returns one page of records. Expired rows are omitted but count towards `limit`, which
    /// bounds the work.
    pub(super) fn list(
        &mut self,
        which: Selection,
        after: Option<RecordId>,
        limit: usize,
    ) -> Result<RowPage, StoreError> {
        let mut rows = tables::list(
            &self.database.connection,
            which,
            after,
            limit + 1,
            self.database.clock.now(),
        )
        .map_err(|error| self.fail("read", &error))?;
        let has_more = rows.len() > limit;
        rows.truncate(limit);
        let next = rows
            .last()
            .filter(|_| has_more)
            .map(|(id, _)| Cursor::After(*id));
        let records = rows
            .into_iter()
            .filter_map(|(id, row)| Some((id, row?)))
            .collect();
        Ok(Page {
            records,
            next,
            is_complete: true,
        })
    }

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
                .map_err(|error| self.fail("update", &error))?;
        }
        Ok(self.database.settings.clone())
    }

    pub(super) fn health(&mut self) -> Health {
        Health {
            low_capacity: self.space.low_capacity(self.database.used_bytes),
            space: Some(self.space.measure(self.database.used_bytes)),
            ..Health::default()
        }
    }

    /// Stops writing if a file was removed or replaced, because the next process would not see
    /// further claims.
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

    pub(super) fn check_writable(&self) -> Result<(), StoreError> {
        self.failure
            .as_deref()
            .map_or(Ok(()), |failure| Err(frozen(failure)))
    }

    /// Stops all writes and returns the error for the caller.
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
                "the store cannot be written: {failure}. New keys are rejected, but stored \
                 responses are still replayed. Free disk space or replace the disk, then restart \
                 oncegate"
            );
            self.failure = Some(failure.to_owned());
            self.is_sweeping = false;
        }
    }
}

fn frozen(failure: &str) -> StoreError {
    StoreError::Frozen(format!("the store file cannot be written: {failure}"))
}
