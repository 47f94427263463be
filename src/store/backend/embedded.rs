//! The embedded backend (`file:PATH`): a SQLite database used by one process at a time.
//!
//! Operations are queued for one writer thread, which owns the only connection. It commits
//! concurrent changes in one transaction, and replies once the write-ahead log (`PATH-wal`) is
//! synced.

mod clock;
mod connection;
mod database;
mod error;
mod files;
mod generation;
mod inspect;
mod integrity;
mod space;
mod tables;
mod writer;

use std::{
    io,
    path::Path,
    sync::mpsc::{self, RecvTimeoutError, SyncSender, TrySendError},
    thread,
    time::{Duration, Instant},
};

use async_trait::async_trait;
use bytes::Bytes;
use oncegate_core::idempotency::RecordId;
use parking_lot::Mutex;
use tokio::{sync::oneshot, time::timeout};

pub(in crate::store) use self::inspect::{inspect, read_settings, sample_rows};
use self::{
    clock::StartupTime,
    database::Database,
    error::FileError,
    tables::Load,
    writer::{Command, Operation, ReplyReceiver, WritePurpose, WriteRequest, Writer},
};
use super::{
    Backend, Change, Part, Row, RowPage, Selection, When, Written,
    listing::{Cursor, Page},
    memory::MemoryBackend,
};
use crate::store::{BusyReason, Health, OpenError, StoreError};

/// The most operations that can wait for the writer. Further ones fail with [`StoreError::Busy`].
const QUEUE_CAPACITY: usize = 16_384;

/// A page is listed in steps of this many rows, so that other operations can run in between. Each
/// row can cost a disk read.
const ROWS_PER_LIST_STEP: usize = 64;

/// Bounds the wait on drop, so that a hung disk cannot prevent the process from exiting.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// A handle to an open embedded store. Dropping it closes the files.
#[derive(Debug)]
pub(crate) struct EmbeddedBackend {
    /// The writer's queue. It is `None` only while the backend is being dropped.
    queue: Option<SyncSender<Command>>,
    /// `store.timeout`.
    timeout: Duration,
    durability_risk: Option<&'static str>,
    /// This channel carries no messages. It disconnects once the writer has closed the files. The
    /// mutex is never locked, and only makes the receiver `Sync`.
    closed: Mutex<mpsc::Receiver<()>>,
}

/// Opens or creates the store at `path`. Blocks on disk I/O and crash recovery.
pub(in crate::store) fn open(
    path: &Path,
    timeout: Duration,
    max_size: u64,
) -> Result<EmbeddedBackend, OpenError> {
    let database =
        Database::open(path, StartupTime::current()).map_err(|error| open_error(path, error))?;

    let writer = Writer::new(database, max_size);
    EmbeddedBackend::start(writer, timeout).map_err(|error| open_error(path, error.into()))
}

/// Opens and locks the store at `path` for reading, or returns an empty backend if there is none.
pub(in crate::store) fn open_read_only(
    path: &Path,
    timeout: Duration,
) -> Result<Box<dyn Backend>, OpenError> {
    let found = Database::open_existing(path).map_err(|error| open_error(path, error))?;
    let Some(database) = found else {
        return Ok(Box::new(MemoryBackend::default()));
    };

    let writer = Writer::read_only(database);
    let backend =
        EmbeddedBackend::start(writer, timeout).map_err(|error| open_error(path, error.into()))?;
    Ok(Box::new(backend))
}

fn open_error(path: &Path, error: FileError) -> OpenError {
    if let FileError::InUse = error {
        return OpenError::InUse(path.to_owned());
    }
    OpenError::File {
        path: path.to_owned(),
        source: error.into(),
    }
}

impl EmbeddedBackend {
    fn start(writer: Writer, timeout: Duration) -> io::Result<Self> {
        let (queue, commands) = mpsc::sync_channel(QUEUE_CAPACITY);
        let (running, closed) = mpsc::channel();
        let durability_risk = writer.durability_risk();

        thread::Builder::new()
            .name("oncegate-store".to_owned())
            .spawn(move || {
                writer.run(&commands);
                // This disconnects `closed`, for which the backend's `drop` waits.
                drop(running);
            })?;

        Ok(Self {
            queue: Some(queue),
            timeout,
            durability_risk,
            closed: Mutex::new(closed),
        })
    }

    /// Runs `operation` on the writer thread by itself, not in a transaction with queued writes.
    async fn run<T: Send + 'static>(
        &self,
        operation: impl FnOnce(&mut Writer) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        self.run_as(Command::Immediate, operation).await
    }

    async fn run_as<T: Send + 'static>(
        &self,
        command: fn(Operation) -> Command,
        operation: impl FnOnce(&mut Writer) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let (reply_to, reply) = oneshot::channel();
        let run_and_reply = move |writer: &mut Writer| {
            let result = operation(writer);
            // Sending fails only if the caller has timed out or was cancelled.
            let _ = reply_to.send(result);
        };

        self.enqueue(command(Box::new(run_and_reply)))?;
        self.wait_for(reply).await
    }

    fn enqueue(&self, command: Command) -> Result<(), StoreError> {
        let Some(queue) = &self.queue else {
            return Err(writer_stopped());
        };
        match queue.try_send(command) {
            Ok(()) => Ok(()),
            Err(TrySendError::Full(_)) => Err(StoreError::Busy(BusyReason::Overloaded)),
            Err(TrySendError::Disconnected(_)) => Err(writer_stopped()),
        }
    }

    /// Waits up to `store.timeout` for the reply to a queued command.
    async fn wait_for<T>(&self, reply: ReplyReceiver<T>) -> Result<T, StoreError> {
        match timeout(self.timeout, reply).await {
            Ok(Ok(result)) => result,
            // The writer dropped the reply channel, as it does when a commit fails.
            Ok(Err(_)) => Err(StoreError::Indeterminate(
                "the embedded store failed during the operation".into(),
            )),
            Err(_) => Err(StoreError::no_reply(
                "the disk operation exceeded store.timeout",
            )),
        }
    }
}

fn writer_stopped() -> StoreError {
    StoreError::Frozen("the embedded store's writer thread has stopped".to_owned())
}

#[async_trait]
impl Backend for EmbeddedBackend {
    async fn write(
        &self,
        id: &RecordId,
        when: When<'_>,
        change: &Change<'_>,
    ) -> Result<Written, StoreError> {
        let purpose = if change.kind.starts_execution() {
            // The deadline precedes the timeout of `wait_for`, after which the result would be
            // `Indeterminate` instead of `Busy`.
            let deadline = Instant::now() + self.timeout * 3 / 4;
            WritePurpose::Claim { deadline }
        } else {
            WritePurpose::Other
        };

        let (reply_to, reply) = oneshot::channel();
        let request = Box::new(WriteRequest::new(id, when, change, purpose, reply_to));
        self.enqueue(Command::Write(request))?;
        self.wait_for(reply).await
    }

    async fn read(&self, id: &RecordId, part: Part<'_>) -> Result<Option<Row>, StoreError> {
        let id = *id;
        let load = match part {
            Part::Head => Load::Head,
            Part::Full(_) => Load::Full,
        };
        self.run(move |writer| writer.read(&id, load)).await
    }

    async fn scan(
        &self,
        which: Selection,
        from: &Cursor,
        limit: usize,
    ) -> Result<Option<RowPage>, StoreError> {
        let Ok(mut after) = from.last_id() else {
            // The cursor is from another kind of backend.
            return Ok(None);
        };

        let mut records = Vec::new();
        let mut remaining = limit;
        while remaining > 0 {
            let step_limit = remaining.min(ROWS_PER_LIST_STEP);
            remaining -= step_limit;

            let list = move |writer: &mut Writer| writer.list(which, after, step_limit);
            let step = self.run_as(Command::AfterCommit, list).await?;
            records.extend(step.records);

            after = step.continue_after;
            if after.is_none() {
                break;
            }
        }

        Ok(Some(Page {
            records,
            next: after.map(Cursor::After),
            // SQLite updates its index with each write, so the index never lacks a record.
            is_complete: true,
        }))
    }

    async fn swap_settings(
        &self,
        expected: Option<&[u8]>,
        new: Option<&[u8]>,
    ) -> Result<Option<Bytes>, StoreError> {
        let expected = expected.map(Bytes::copy_from_slice);
        let new = new.map(Bytes::copy_from_slice);
        self.run(|writer| writer.swap_settings(expected, new)).await
    }

    async fn health(&self) -> Result<Health, StoreError> {
        self.run(|writer| Ok(writer.health())).await
    }

    async fn ping(&self) -> Result<(), StoreError> {
        self.run(|writer| writer.check_writable()).await
    }

    fn durability_risks(&self) -> Vec<String> {
        Vec::from_iter(self.durability_risk.map(str::to_owned))
    }
}

impl Drop for EmbeddedBackend {
    /// Waits for the writer to finish its queue and close the files, so that the next process can
    /// open them without recovery.
    fn drop(&mut self) {
        // The writer stops once its queue is empty and disconnected.
        self.queue = None;

        let waited = self.closed.get_mut().recv_timeout(CLOSE_TIMEOUT);
        if let Err(RecvTimeoutError::Timeout) = waited {
            tracing::error!(
                "timed out closing the embedded store; it will be recovered at the next start"
            );
        }
    }
}

#[cfg(test)]
mod tests;
