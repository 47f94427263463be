//! The embedded store (`file:PATH`): a redb database with a write-ahead journal, used by one process at a time.
//!
//! ```text
//! request --> writer thread --> PATH.journal    one sync per batch, before the reply
//!                  |
//!                  +--> merger thread --> PATH  in the background
//! ```

mod clock;
mod commit;
mod fail_stop_backend;
mod files;
mod inspect;
mod journal;
mod merger;
mod open;
mod overlay;
mod row;
mod space;
mod tables;
mod writer;

use std::{
    sync::{
        Arc,
        mpsc::{self, RecvTimeoutError, Sender},
    },
    time::Duration,
};

pub(super) use open::open;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, oneshot},
    task::spawn_blocking,
    time::{Instant, timeout, timeout_at},
};

pub(super) use self::inspect::inspect;
use self::{overlay::DeferredListing, row::DeferredRead, tables::AccessError};
use super::{
    Store, StoreError, StoreFuture, StoreStatus,
    listing::{Cursor, Page},
    response_memory::charge_to_budget,
};
use crate::{
    idempotency::{Expect, NamingDigest, Record, RecordId, StoredRecord, SwapResult, Write},
    runtime::memory_budget::MemoryBudget,
};

/// Maximum operations queued for the writer. Further callers wait for a permit until their timeout.
const QUEUE_CAPACITY: usize = 4096;

/// Limits the CPU used to read large responses, and the memory they hold before it is charged to the budget.
const MAX_BLOCKING_READS: usize = 2;

/// Bounds the wait on drop, so that a hung disk cannot prevent the process from exiting.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// A handle to an open embedded store. Dropping it closes the files.
#[derive(Debug)]
pub struct EmbeddedStore {
    /// `None` only during drop.
    jobs: Option<Sender<Job>>,
    queue_permits: Arc<Semaphore>,
    read_permits: Arc<Semaphore>,
    timeout: Duration,
    memory: MemoryBudget,
    /// Disconnects once the writer has closed the files.
    closed: std::sync::Mutex<mpsc::Receiver<()>>,
}

/// An entry in the writer's queue.
struct Job {
    command: Command,
    /// Held until the reply is sent, so the queue stays bounded even if callers time out. `None` for a claim that was
    /// postponed because the journal was nearly full.
    permit: Option<OwnedSemaphorePermit>,
}

type ReplySender<T> = oneshot::Sender<Result<T, StoreError>>;

/// An operation for the writer thread.
enum Command {
    Swap(Box<SwapRequest>),
    Read { id: RecordId, reply_to: ReplySender<WriterReply<Option<StoredRecord>>> },
    List { after: Option<RecordId>, limit: usize, reply_to: ReplySender<DeferredListing> },
    CheckConfig(ConfigCheckRequest),
    Ping { reply_to: ReplySender<()> },
}

struct SwapRequest {
    id: RecordId,
    expect: Expect,
    write: Write,
    reply_to: ReplySender<WriterReply<SwapResult>>,
}

/// The result of a read or swap.
enum WriterReply<T> {
    Ready(T),
    /// The record is large. The caller must read it, so that the writer is not blocked.
    Deferred(DeferredRead),
}

/// The arguments of [`Store::check_config`], and the channel for its result.
struct ConfigCheckRequest {
    digests: Vec<NamingDigest>,
    accept_change: bool,
    reply_to: ReplySender<StoreStatus>,
}

impl EmbeddedStore {
    /// Charges the responses this store returns to `memory`.
    pub(super) fn with_memory_budget(mut self, memory: &MemoryBudget) -> Self {
        self.memory = memory.clone();
        self
    }

    /// Queues a command and waits for the reply, within one `store.timeout` overall.
    async fn submit<T>(&self, command: impl FnOnce(ReplySender<T>) -> Command) -> Result<T, StoreError> {
        let deadline = Instant::now() + self.timeout;
        let permit = match timeout_at(deadline, Arc::clone(&self.queue_permits).acquire_owned()).await {
            Ok(Ok(permit)) => permit,
            Ok(Err(closed)) => return Err(StoreError::NotSent(closed.into())),
            Err(_) => return Err(StoreError::NotSent("the embedded store's queue is full".into())),
        };
        let (reply_to, reply) = oneshot::channel();
        let job = Job { command: command(reply_to), permit: Some(permit) };
        match &self.jobs {
            Some(jobs) if jobs.send(job).is_ok() => {}
            Some(_) | None => return Err(StoreError::NotSent("the embedded store's writer thread has stopped".into())),
        }
        match timeout_at(deadline, reply).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(StoreError::Indeterminate("the embedded store failed during the operation".into())),
            Err(_) => Err(StoreError::Indeterminate("the disk operation exceeded store.timeout".into())),
        }
    }

    /// Runs `read` on a blocking thread. Failures are `Indeterminate` or `Corrupt`, so that a request whose record
    /// exists is never forwarded under `store_down = "bypass"`.
    async fn read_blocking<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> Result<T, AccessError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let task = async {
            let permit = Arc::clone(&self.read_permits).acquire_owned().await;
            let read = move || {
                let _permit = permit;
                read()
            };
            spawn_blocking(read).await
        };
        match timeout(self.timeout, task).await {
            Ok(Ok(Ok(found))) => Ok(found),
            Ok(Ok(Err(AccessError::Unreadable(error)))) => Err(StoreError::Corrupt(error)),
            Ok(Ok(Err(AccessError::Database(error)))) => Err(StoreError::Indeterminate(error)),
            Ok(Err(join_error)) => Err(StoreError::Indeterminate(join_error.into())),
            Err(_) => Err(StoreError::Indeterminate("the disk operation exceeded store.timeout".into())),
        }
    }
}

impl Store for EmbeddedStore {
    fn swap<'a>(&'a self, id: &'a RecordId, expect: Expect, write: &'a Write) -> StoreFuture<'a, SwapResult> {
        Box::pin(async move {
            let request = |reply_to| Box::new(SwapRequest { id: *id, expect, write: write.clone(), reply_to });
            let reply = self.submit(|reply_to| Command::Swap(request(reply_to))).await?;
            let swapped = match reply {
                WriterReply::Ready(swapped) => swapped,
                WriterReply::Deferred(deferred) => {
                    SwapResult::Conflict { current: self.read_blocking(|| deferred.read()).await? }
                }
            };
            match swapped {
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
            let found = match self.submit(move |reply_to| Command::Read { id: *id, reply_to }).await? {
                WriterReply::Ready(found) => found,
                WriterReply::Deferred(deferred) => self.read_blocking(|| deferred.read()).await?,
            };
            found.map(|stored| charge_to_budget(&self.memory, stored)).transpose()
        })
    }

    /// Does nothing: this store loses no individual records, so a missing one was deleted or has expired.
    fn check_missing<'a>(&'a self, _id: &'a RecordId, _record: &'a Record, _elapsed: Duration) -> StoreFuture<'a, ()> {
        Box::pin(async { Ok(()) })
    }

    fn is_sharded(&self) -> bool {
        false
    }

    fn check_config<'a>(&'a self, digests: &'a [NamingDigest], accept_change: bool) -> StoreFuture<'a, StoreStatus> {
        Box::pin(self.submit(move |reply_to| {
            Command::CheckConfig(ConfigCheckRequest { digests: digests.to_vec(), accept_change, reply_to })
        }))
    }

    fn list<'a>(&'a self, from: &'a Cursor, limit: usize) -> StoreFuture<'a, Option<Page>> {
        Box::pin(async move {
            let after = match from {
                Cursor::Start => None,
                Cursor::After(id) => Some(*id),
                Cursor::Scan { .. } => return Ok(None),
            };
            let listing = self.submit(move |reply_to| Command::List { after, limit, reply_to }).await?;
            self.read_blocking(|| listing.read()).await.map(Some)
        })
    }

    fn ping(&self) -> StoreFuture<'_, ()> {
        Box::pin(self.submit(|reply_to| Command::Ping { reply_to }))
    }
}

impl Drop for EmbeddedStore {
    /// Waits for the writer to finish its queue and close the files, so that the next process can open them without
    /// recovery.
    fn drop(&mut self) {
        self.jobs = None;
        let closed = self.closed.get_mut().unwrap_or_else(std::sync::PoisonError::into_inner);
        if let Err(RecvTimeoutError::Timeout) = closed.recv_timeout(CLOSE_TIMEOUT) {
            tracing::error!("timed out closing the embedded store; it will be recovered at the next start");
        }
    }
}

#[cfg(test)]
mod tests;
