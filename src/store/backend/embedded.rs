//! The embedded backend (`file:PATH`): a SQLite database used by one process at a time.
//!
//! Operations are queued for one writer thread, which owns the only connection. It commits
//! concurrent changes in one transaction, and replies once the write-ahead log (`PATH-wal`) is
//! synced.

mod clock;
mod database;
mod files;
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

pub(in crate::store) use self::inspect::{inspect, read_settings};
use self::{
    clock::StartupTime,
    database::Database,
    files::FileError,
    tables::Load,
    writer::{Command, ReplySender, WriteRequest, Writer},
};
use super::{
    Backend, Change, Part, Row, RowPage, Selection, When, Written,
    listing::{Cursor, Page},
};
use crate::store::{Health, OpenError, StoreError};

/// Maximum operations queued for the writer. Further ones fail with [`StoreError::Busy`].
const QUEUE_CAPACITY: usize = 16_384;

/// A page is listed in steps of this many rows. Each row can cost a disk read, which delays other
/// operations.
const ROWS_PER_LIST_STEP: usize = 64;

/// Bounds the wait on drop, so that a hung disk cannot prevent the process from exiting.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// A handle to an open embedded store. Dropping it closes the files.
#[derive(Debug)]
pub(crate) struct EmbeddedBackend {
    /// `None` only during drop.
    queue: Option<SyncSender<Command>>,
    timeout: Duration,
    /// Carries no messages. It disconnects once the writer has closed the files.
    closed: Mutex<mpsc::Receiver<()>>,
}

/// Opens or creates the store at `path`. Blocks on disk I/O and crash recovery.
pub(in crate::store) fn open(
    path: &Path,
    timeout: Duration,
    max_size: u64,
) -> Result<EmbeddedBackend, OpenError> {
    Database::open(path, StartupTime::current())
        .and_then(|database| {
            Ok(EmbeddedBackend::start(
                Writer::new(database, max_size),
                timeout,
            )?)
        })
        .map_err(|error| open_error(path, error))
}

/// Opens and locks the store at `path` for reading, or returns an empty backend if there is none.
pub(in crate::store) fn open_read_only(
    path: &Path,
    timeout: Duration,
) -> Result<Box<dyn Backend>, OpenError> {
    let found = Database::open_existing(path).map_err(|error| open_error(path, error))?;
    let Some(database) = found else {
        return Ok(Box::new(super::memory::MemoryBackend::default()));
    };
    let started = EmbeddedBackend::start(Writer::read_only(database), timeout);
    Ok(Box::new(
        started.map_err(|error| open_error(path, error.into()))?,
    ))
}

fn open_error(path: &Path, error: FileError) -> OpenError {
    if matches!(error, FileError::InUse) {
        OpenError::InUse(path.to_owned())
    } else {
        OpenError::File {
            path: path.to_owned(),
            source: error.into(),
        }
    }
}

impl EmbeddedBackend {
    /// Starts the writer thread.
    fn start(writer: Writer, timeout: Duration) -> io::Result<Self> {
        let (queue, commands) = mpsc::sync_channel(QUEUE_CAPACITY);
        let (running, closed) = mpsc::channel();
        thread::Builder::new()
            .name("oncegate-store".to_owned())
            .spawn(move || {
                writer.run(&commands);
                drop(running);
            })?;
        Ok(Self {
            queue: Some(queue),
            timeout,
            closed: Mutex::new(closed),
        })
    }

    /// Queues a command and waits up to `store.timeout` for the reply.
    async fn submit<T>(
        &self,
        command: impl FnOnce(ReplySender<T>) -> Command,
    ) -> Result<T, StoreError> {
        let (reply_to, reply) = oneshot::channel();
        match self
            .queue
            .as_ref()
            .map(|queue| queue.try_send(command(reply_to)))
        {
            Some(Ok(())) => {}
            Some(Err(TrySendError::Full(_))) => return Err(StoreError::Busy),
            Some(Err(TrySendError::Disconnected(_))) | None => {
                return Err(StoreError::Frozen(
                    "the embedded store's writer thread has stopped".to_owned(),
                ));
            }
        }
        match timeout(self.timeout, reply).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(StoreError::Indeterminate(
                "the embedded store failed during the operation".into(),
            )),
            Err(_) => Err(StoreError::Indeterminate(
                "the disk operation exceeded store.timeout".into(),
            )),
        }
    }

    /// Runs `operation` on the writer thread, outside any batch.
    async fn run<T: Send + 'static>(
        &self,
        operation: impl FnOnce(&mut Writer) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        self.submit(|reply_to| {
            Command::Immediate(Box::new(|writer| drop(reply_to.send(operation(writer)))))
        })
        .await
    }
}

#[async_trait]
impl Backend for EmbeddedBackend {
    async fn write(
        &self,
        id: &RecordId,
        when: When<'_>,
        change: &Change<'_>,
    ) -> Result<Written, StoreError> {
        // Earlier than the timeout, so that a delayed claim gets a definite rejection.
        let claim_deadline = change
            .kind
            .starts_execution()
            .then(|| Instant::now() + self.timeout * 3 / 4);
        let request = move |reply_to| {
            Box::new(WriteRequest::new(
                id,
                when,
                change,
                claim_deadline,
                reply_to,
            ))
        };
        self.submit(move |reply_to| Command::Write(request(reply_to)))
            .await
    }

    async fn read(&self, id: &RecordId, part: Part<'_>) -> Result<Option<Row>, StoreError> {
        let (id, load) = (
            *id,
            if let Part::Head = part {
                Load::Head
            } else {
                Load::Full
            },
        );
        self.run(move |writer| writer.read(&id, load)).await
    }

    async fn scan(
        &self,
        which: Selection,
        from: &Cursor,
        limit: usize,
    ) -> Result<Option<RowPage>, StoreError> {
        // `after` is the ID to continue after, or `None` at the start. Another backend's cursor
        // gets no page.
        let Some(mut after) = from.in_id_order() else {
            return Ok(None);
        };
        let mut records = Vec::new();
        for listed in (0..limit).step_by(ROWS_PER_LIST_STEP) {
            let limit = (limit - listed).min(ROWS_PER_LIST_STEP);
            let step = self
                .run(move |writer| writer.list(which, after, limit))
                .await?;
            records.extend(step.records);
            after = step.next.and_then(|next| next.in_id_order().flatten());
            let is_last_step = after.is_none();
            if is_last_step {
                break;
            }
        }
        Ok(Some(Page {
            records,
            next: after.map(Cursor::After),
            is_complete: true,
        }))
    }

    async fn swap_settings(
        &self,
        expected: Option<&[u8]>,
        new: Option<&[u8]>,
    ) -> Result<Option<Bytes>, StoreError> {
        let (expected, new) = (
            expected.map(Bytes::copy_from_slice),
            new.map(Bytes::copy_from_slice),
        );
        self.run(|writer| writer.swap_settings(expected, new)).await
    }

    async fn health(&self) -> Result<Health, StoreError> {
        self.run(|writer| Ok(writer.health())).await
    }

    async fn ping(&self) -> Result<(), StoreError> {
        self.run(|writer| writer.check_writable()).await
    }
}

impl Drop for EmbeddedBackend {
    /// Waits for the writer to finish its queue and close the files, so that the next process can
    /// open them without recovery.
    fn drop(&mut self) {
        self.queue = None;
        let closed = self.closed.get_mut();
        if let Err(RecvTimeoutError::Timeout) = closed.recv_timeout(CLOSE_TIMEOUT) {
            tracing::error!(
                "timed out closing the embedded store; it will be recovered at the next start"
            );
        }
    }
}

#[cfg(test)]
mod tests;
