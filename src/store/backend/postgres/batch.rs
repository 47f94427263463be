//! Queues writes, and commits those that are waiting in one statement. Most of a small write's cost
//! is that of its statement and its commit.
//!
//! A batch starts if a write is waiting, the limit on running batches allows it, and one of these
//! holds:
//!
//! - No batch is running, so a single write is sent at once.
//! - Enough writes are waiting to fill a batch.
//! - The previous batch started at least [`MAX_DELAY`] ago.
//!
//! Each write has its own result, unless the statement or the commit fails.

mod queue;
mod statement;

use std::{sync::Arc, time::Duration};

use oncegate_core::idempotency::RecordId;
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, oneshot},
    task::JoinSet,
    time::{Instant, sleep, sleep_until, timeout_at},
};
use tokio_util::task::AbortOnDropHandle;

use self::{
    queue::{MAX_WRITES, Queue, ReplySender, Ticket},
    statement::Write,
};
use super::pool::Pool;
use crate::{
    store::{
        BusyReason, StoreError,
        backend::{Change, When, Written},
        error::NoReply,
    },
    telemetry::log::with_sources,
};

/// How long a running batch delays the next one, unless the next one is full.
const MAX_DELAY: Duration = Duration::from_millis(5);

/// The pause before a write is queued again because another transaction has locked its row.
const RETRY_DELAY: Duration = Duration::from_millis(10);

struct Shared {
    pool: Pool,
    namespace: String,
    queue: Mutex<Queue>,
    write_queued: Notify,
}

pub(super) struct Batcher {
    shared: Arc<Shared>,
    _task: AbortOnDropHandle<()>,
}

impl Batcher {
    pub(super) fn start(pool: Pool, namespace: String) -> Self {
        let shared = Arc::new(Shared {
            pool,
            namespace,
            queue: Mutex::default(),
            write_queued: Notify::new(),
        });

        let task = tokio::spawn(Arc::clone(&shared).start_batches());
        Self {
            shared,
            _task: AbortOnDropHandle::new(task),
        }
    }

    /// Performs a write as part of a batch.
    ///
    /// The write may wait in the queue until `store.timeout` has passed since this call. Once it
    /// has been sent, its result is awaited even after that, because the batch has its own timeout.
    pub(super) async fn write(
        &self,
        id: &RecordId,
        when: When<'_>,
        change: &Change<'_>,
    ) -> Result<Written, StoreError> {
        let shared = &*self.shared;
        let deadline = Instant::now() + shared.pool.timeout();
        let mut was_locked = false;

        loop {
            let (reply_to, mut reply) = oneshot::channel();
            let ticket = shared.enqueue(Write::new(id, when, change), reply_to);

            let received = match timeout_at(deadline, &mut reply).await {
                Ok(received) => received,
                Err(_deadline_passed) => {
                    let was_queued = shared.queue.lock().remove(ticket).is_some();
                    if was_queued {
                        // The write was never sent, so it certainly is not applied. It is
                        // reported like any operation that got no connection in time.
                        let error = shared.pool.no_connection_error();

                        // The lock has used up the time, and may occupy the connections too.
                        if was_locked && let StoreError::Busy(_) = error {
                            return Err(StoreError::Busy(BusyReason::Locked));
                        }
                        return Err(error);
                    }
                    reply.await
                }
            };

            let written = received.map_err(|error| StoreError::Indeterminate(error.into()))?;

            // `Busy` means that nothing was written, for example because the row was locked, so the
            // write can be queued again.
            let is_busy = matches!(written, Err(StoreError::Busy(_)));
            if !is_busy || Instant::now() + RETRY_DELAY >= deadline {
                return written;
            }
            was_locked = matches!(written, Err(StoreError::Busy(BusyReason::Locked)));
            sleep(RETRY_DELAY).await;
        }
    }
}

impl Shared {
    fn enqueue(&self, write: Write, reply_to: ReplySender) -> Ticket {
        let ticket = self.queue.lock().push(write, reply_to);
        self.write_queued.notify_one();
        ticket
    }

    async fn start_batches(self: Arc<Self>) {
        // One connection is left for reads and checks.
        let max_connections = self.pool.connector().address.max_connections;
        let max_running = (max_connections - 1).max(1);

        let mut running = JoinSet::new();
        let mut next_start = Instant::now();
        loop {
            let waiting = self.queue.lock().len();
            let is_full = waiting >= MAX_WRITES;
            let can_start = waiting > 0 && running.len() < max_running;
            let is_due = || running.is_empty() || is_full || Instant::now() >= next_start;
            if can_start && is_due() {
                running.spawn(Arc::clone(&self).run_batch());
                next_start = Instant::now() + MAX_DELAY;
            }

            // The decision can change only with a new write, a finished batch or the delay's end.
            tokio::select! {
                () = self.write_queued.notified() => {}
                Some(_) = running.join_next() => {}
                () = sleep_until(next_start), if can_start => {}
            }
        }
    }

    async fn run_batch(self: Arc<Self>) {
        // The writes are taken only after this wait, so that another batch can send them in the
        // meantime. If there is no connection, the writes that are taken fail with that error.
        let session = self.pool.get().await;
        let (writes, callers): (Vec<Write>, Vec<ReplySender>) = self
            .queue
            .lock()
            .take_batch()
            .into_iter()
            .map(|queued| (queued.write, queued.reply_to))
            .unzip();
        if writes.is_empty() {
            return;
        }

        let rows = match session {
            Ok(session) => statement::send(session, &self.namespace, &writes).await,
            Err(error) => Err(error),
        };
        // The bytes of a large record own a permit of the limit on large writes. They are dropped
        // before the replies are sent, so that the next large write can start.
        drop(writes);

        for (index, caller) in callers.into_iter().enumerate() {
            let written = match &rows {
                Ok(rows) => statement::handle_result(&self.pool, rows.get(index)),
                Err(error) => Err(copy_error(error)),
            };
            let _ = caller.send(written);
        }
    }
}

/// Copies the error of a batch for one of its writes, because `StoreError` is not `Clone`.
fn copy_error(error: &StoreError) -> StoreError {
    match error {
        StoreError::Unreachable(source) => StoreError::Unreachable(with_sources(&**source).into()),
        StoreError::Refused(refusal) => StoreError::Refused(refusal.clone()),
        StoreError::Suspended(reason) => StoreError::Suspended(*reason),
        StoreError::Busy(reason) => StoreError::Busy(*reason),
        StoreError::Indeterminate(source) if source.is::<NoReply>() => {
            StoreError::no_reply(source.to_string())
        }
        StoreError::Indeterminate(source) => {
            StoreError::Indeterminate(with_sources(&**source).into())
        }
        // A PostgreSQL statement never fails with one of these.
        StoreError::Frozen(_)
        | StoreError::UnsafeClaim(_)
        | StoreError::NotLoaded(_)
        | StoreError::Corrupt(_) => StoreError::Indeterminate(with_sources(error).into()),
    }
}
