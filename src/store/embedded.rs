//! The embedded store (`file:PATH`): a SQLite database used by one process at a time.
//!
//! Operations are queued for one writer thread, which owns the only connection. It commits concurrent changes in one
//! transaction, and replies once the write-ahead log (`PATH-wal`) is synced.

mod clock;
mod database;
mod files;
mod inspect;
mod integrity;
mod row;
mod space;
mod tables;
mod writer;

use std::{
    io,
    path::Path,
    sync::{
        Arc, Mutex, PoisonError,
        mpsc::{self, RecvTimeoutError, SyncSender, TrySendError},
    },
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use tokio::{
    sync::{Semaphore, oneshot},
    task::spawn_blocking,
    time::timeout,
};

pub(super) use self::inspect::{inspect, read_settings};
use self::{
    clock::StartupTime,
    database::Database,
    files::FileError,
    row::Load,
    writer::{Command, RecordReply, ReplySender, SwapRequest, Writer},
};
use super::{
    Health, OpenError, RecordEncoder, Store, StoreError, StoreFuture,
    listing::{Cursor, IndexPage, MAX_PAGE_SIZE, Page, Selection},
    response_memory::charge_to_budget,
};
use crate::{
    idempotency::{Expect, RecordId, StoredRecord, SwapResult, Write},
    runtime::memory_budget::MemoryBudget,
};

/// Maximum operations queued for the writer. Further ones fail with [`StoreError::Busy`].
const QUEUE_CAPACITY: usize = 16_384;

/// Limits the CPU used to read large responses, and the memory they hold before it is charged to the budget.
const MAX_LARGE_READS: usize = 2;

/// A page is listed in steps of this many rows. Each row can cost a disk read, which delays other operations.
const ROWS_PER_LIST_STEP: usize = 64;

/// Bounds the wait on drop, so that a hung disk cannot prevent the process from exiting.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// A handle to an open embedded store. Dropping it closes the files.
#[derive(Debug)]
pub struct EmbeddedStore {
    /// `None` only during drop.
    queue: Option<SyncSender<Command>>,
    large_reads: Arc<Semaphore>,
    encoder: RecordEncoder,
    timeout: Duration,
    memory: MemoryBudget,
    /// Disconnects once the writer has closed the files.
    closed: Mutex<mpsc::Receiver<()>>,
}

/// Opens or creates the store at `path`. Blocks on disk I/O and crash recovery.
pub(super) fn open(
    path: &Path,
    timeout: Duration,
    max_size: u64,
    encoder: RecordEncoder,
) -> Result<EmbeddedStore, OpenError> {
    Database::open(path, StartupTime::current())
        .and_then(|database| Ok(EmbeddedStore::start(database, timeout, max_size, encoder)?))
        .map_err(|error| {
            if matches!(error, FileError::InUse) {
                OpenError::InUse(path.to_owned())
            } else {
                OpenError::File { path: path.to_owned(), source: error.into() }
            }
        })
}

impl EmbeddedStore {
    /// Starts the writer thread.
    fn start(database: Database, timeout: Duration, max_size: u64, encoder: RecordEncoder) -> io::Result<Self> {
        let writer = Writer::new(database, max_size, encoder.clone());
        let (queue, commands) = mpsc::sync_channel(QUEUE_CAPACITY);
        let (running, closed) = mpsc::channel();
        thread::Builder::new().name("oncegate-store".to_owned()).spawn(move || {
            writer.run(&commands);
            drop(running);
        })?;
        Ok(Self {
            queue: Some(queue),
            large_reads: Arc::new(Semaphore::new(MAX_LARGE_READS)),
            encoder,
            timeout,
            memory: MemoryBudget::new(u64::MAX),
            closed: Mutex::new(closed),
        })
    }

    /// Charges the responses this store returns to `memory`.
    pub(super) fn with_memory_budget(mut self, memory: &MemoryBudget) -> Self {
        self.memory = memory.clone();
        self
    }

    /// Queues a command and waits up to `store.timeout` for the reply.
    async fn submit<T>(&self, command: impl FnOnce(ReplySender<T>) -> Command) -> Result<T, StoreError> {
        let (reply_to, reply) = oneshot::channel();
        match self.queue.as_ref().map(|queue| queue.try_send(command(reply_to))) {
            Some(Ok(())) => {}
            Some(Err(TrySendError::Full(_))) => return Err(StoreError::Busy),
            Some(Err(TrySendError::Disconnected(_))) | None => {
                return Err(StoreError::NotSent("the embedded store's writer thread has stopped".into()));
            }
        }
        self.wait_for(reply).await?
    }

    /// Submits a read or swap.
    ///
    /// If its result includes a large response, the command changes nothing and is repeated once a permit is available.
    /// The record is then decoded on a blocking thread, and `to_result` converts it to the command's result.
    async fn submit_for_record<T>(
        &self,
        command: impl Fn(Load, ReplySender<RecordReply<T>>) -> Command,
        to_result: impl FnOnce(Option<StoredRecord>) -> T,
    ) -> Result<T, StoreError> {
        if let RecordReply::Ready(result) = self.submit(|reply_to| command(Load::Head, reply_to)).await? {
            return Ok(result);
        }
        let permit = self.wait_for(Arc::clone(&self.large_reads).acquire_owned()).await?;
        let (row, now) = match self.submit(|reply_to| command(Load::Full, reply_to)).await? {
            RecordReply::Ready(result) => return Ok(result),
            RecordReply::Large(row, now) => (row, now),
        };
        let encoder = self.encoder.clone();
        let decoding = spawn_blocking(move || {
            let _permit = permit;
            row.decode(&encoder)
        });
        let slot = self.wait_for(decoding).await?.map_err(StoreError::Corrupt)?;
        Ok(to_result(slot.get(now)))
    }

    /// Returns up to `limit` records with IDs greater than `after`.
    async fn page(&self, selection: Selection, mut after: Option<RecordId>, limit: usize) -> Result<Page, StoreError> {
        let mut records = Vec::new();
        let mut remaining = limit.clamp(1, MAX_PAGE_SIZE);
        while remaining > 0 {
            let limit = remaining.min(ROWS_PER_LIST_STEP);
            let step = self.submit(|reply_to| Command::List { selection, after, limit, reply_to }).await?;
            records.extend(step.records);
            let Some(Cursor::After(last)) = step.next else { return Ok(Page { records, next: None }) };
            after = Some(last);
            remaining -= limit;
        }
        Ok(Page { records, next: after.map(Cursor::After) })
    }

    /// Waits up to `store.timeout`. Failures are `Indeterminate` even for reads, so that a request whose record may
    /// exist is never forwarded under `store_down = "bypass"`.
    async fn wait_for<T, E>(&self, future: impl Future<Output = Result<T, E>>) -> Result<T, StoreError> {
        match timeout(self.timeout, future).await {
            Ok(Ok(value)) => Ok(value),
            Ok(Err(_)) => Err(StoreError::Indeterminate("the embedded store failed during the operation".into())),
            Err(_) => Err(StoreError::Indeterminate("the disk operation exceeded store.timeout".into())),
        }
    }
}

impl Store for EmbeddedStore {
    fn swap<'a>(&'a self, id: &'a RecordId, expect: Expect, write: &'a Write) -> StoreFuture<'a, SwapResult> {
        Box::pin(async move {
            let command = |load, reply_to| {
                // Earlier than the timeout, so that a delayed claim gets a definite rejection.
                let claim_deadline = Instant::now() + self.timeout * 3 / 4;
                let request = SwapRequest { id: *id, expect, write: write.clone(), load, claim_deadline, reply_to };
                Command::Swap(Box::new(request))
            };
            match self.submit_for_record(command, |current| SwapResult::Conflict { current }).await? {
                SwapResult::Conflict { current: Some(stored) }
                    if matches!(write, Write::Claim(_)) && write.needs_response(&stored.record) =>
                {
                    Ok(SwapResult::Conflict { current: Some(charge_to_budget(&self.memory, stored)?) })
                }
                swapped @ (SwapResult::Applied | SwapResult::Recreated | SwapResult::Conflict { .. }) => Ok(swapped),
            }
        })
    }

    fn read<'a>(&'a self, id: &'a RecordId) -> StoreFuture<'a, Option<StoredRecord>> {
        Box::pin(async move {
            let command = |load, reply_to| Command::Read { id: *id, load, reply_to };
            let found = self.submit_for_record(command, |found| found).await?;
            found.map(|stored| charge_to_budget(&self.memory, stored)).transpose()
        })
    }

    fn is_sharded(&self) -> bool {
        false
    }

    fn swap_settings<'a>(
        &'a self,
        expected: Option<&'a [u8]>,
        new: Option<&'a [u8]>,
    ) -> StoreFuture<'a, Option<Bytes>> {
        let (expected, new) = (expected.map(Bytes::copy_from_slice), new.map(Bytes::copy_from_slice));
        Box::pin(self.submit(move |reply_to| Command::SwapSettings { expected, new, reply_to }))
    }

    fn health(&self) -> StoreFuture<'_, Health> {
        Box::pin(self.submit(|reply_to| Command::Health { reply_to }))
    }

    fn list<'a>(&'a self, from: &'a Cursor, limit: usize) -> StoreFuture<'a, Option<Page>> {
        Box::pin(async move {
            match from {
                Cursor::Start => self.page(Selection::All, None, limit).await.map(Some),
                Cursor::After(id) => self.page(Selection::All, Some(*id), limit).await.map(Some),
                Cursor::Scan { .. } => Ok(None),
            }
        })
    }

    fn list_unresolved(&self, after: Option<RecordId>, limit: usize) -> StoreFuture<'_, IndexPage> {
        Box::pin(async move { self.page(Selection::Unresolved, after, limit).await.map(IndexPage::complete) })
    }

    fn ping(&self) -> StoreFuture<'_, ()> {
        Box::pin(self.submit(|reply_to| Command::Ping { reply_to }))
    }
}

impl Drop for EmbeddedStore {
    /// Waits for the writer to finish its queue and close the files, so that the next process can open them without
    /// recovery.
    fn drop(&mut self) {
        self.queue = None;
        let closed = self.closed.get_mut().unwrap_or_else(PoisonError::into_inner);
        if let Err(RecvTimeoutError::Timeout) = closed.recv_timeout(CLOSE_TIMEOUT) {
            tracing::error!("timed out closing the embedded store; it will be recovered at the next start");
        }
    }
}

#[cfg(test)]
mod tests;
