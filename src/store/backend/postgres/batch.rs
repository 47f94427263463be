//! Queues writes, and commits those that are waiting in one statement. Most of a small write's cost
//! is that of its statement and its commit.
//!
//! [`Batcher::write`] adds a write to the [`Queue`]. A background task starts the batches, each in
//! a task of its own. A batch starts if a write is waiting, the limit on running batches allows it,
//! and one of these holds:
//!
//! - No batch is running, so a single write is sent at once.
//! - Enough writes are waiting to fill a batch.
//! - The previous batch started at least [`MAX_DELAY`] ago.
//!
//! Each write has its own result, unless the statement or the commit fails.

mod queue;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use oncegate_core::idempotency::{ClaimToken, RecordId, RouteName, State, WriteKind};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, oneshot},
    task::JoinSet,
    time::{Instant, sleep, sleep_until, timeout_at},
};
use tokio_postgres::{Row, types::Type};
use tokio_util::task::AbortOnDropHandle;

use self::queue::{MAX_WRITES, Queue, ReplySender, Ticket};
use super::{
    column, decode_row, millis,
    pool::{Params, Pool, Session},
    unexpected_reply,
};
use crate::{
    store::{
        StoreError,
        backend::{Change, NewRow, When, Written},
    },
    telemetry::log::with_sources,
};

const WRITE: &str = "SELECT * FROM oncegate.write($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, \
     $12, $13, $14, $15)";

/// How long a running batch delays the next one, unless the next one is full.
const MAX_DELAY: Duration = Duration::from_millis(5);

/// The pause before a write is queued again because another transaction has locked its row.
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// Sends the writes of one namespace.
pub(super) struct Batcher {
    shared: Arc<Shared>,
    _task: AbortOnDropHandle<()>,
}

impl Batcher {
    /// Spawns the task that starts batches. It runs until the `Batcher` is dropped.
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

    /// Performs a write as part of a batch. Waits up to `store.timeout` for its turn and for the
    /// row's lock, and then for the commit.
    pub(super) async fn write(
        &self,
        id: &RecordId,
        when: When<'_>,
        change: &Change<'_>,
    ) -> Result<Written, StoreError> {
        let shared = &*self.shared;
        let deadline = Instant::now() + shared.pool.timeout();

        loop {
            let (reply_to, mut reply) = oneshot::channel();
            let ticket = shared.enqueue(Write::new(id, when, change), reply_to);

            let received = match timeout_at(deadline, &mut reply).await {
                Ok(received) => received,
                Err(_) => {
                    let was_queued = shared.queue.lock().remove(ticket).is_some();
                    if was_queued {
                        // The write was never sent, so it certainly is not applied. It is
                        // reported like any operation that got no connection in time.
                        return Err(shared.pool.no_connection_error());
                    }
                    // The write has been sent, and its batch has a timeout of its own.
                    reply.await
                }
            };

            match received {
                // Nothing was written, for example because the row was locked, so the write is
                // queued again.
                Ok(Err(StoreError::Busy)) if Instant::now() + RETRY_DELAY < deadline => {}
                Ok(written) => return written,
                Err(no_reply) => return Err(StoreError::Indeterminate(no_reply.into())),
            }
            sleep(RETRY_DELAY).await;
        }
    }
}

/// The state that the callers share with the tasks that send batches.
struct Shared {
    pool: Pool,
    namespace: String,
    queue: Mutex<Queue>,
    /// Wakes the task that starts batches.
    write_queued: Notify,
}

impl Shared {
    fn enqueue(&self, write: Write, reply_to: ReplySender) -> Ticket {
        let ticket = self.queue.lock().push(write, reply_to);
        self.write_queued.notify_one();
        ticket
    }

    /// Starts a batch whenever one is due. Never returns.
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

            tokio::select! {
                () = self.write_queued.notified() => {}
                Some(_) = running.join_next() => {}
                () = sleep_until(next_start), if can_start => {}
            }
        }
    }

    /// Takes a batch from the queue, sends it, and passes each result to its caller.
    async fn run_batch(self: Arc<Self>) {
        // The writes are chosen only once there is a connection, so that another batch can send
        // them in the meantime.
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
            Ok(session) => self.send(session, &writes).await,
            Err(error) => Err(error),
        };
        // The bytes of a large record hold a permit that other large writes wait for (see
        // `NewRow::bytes`). Dropping them releases it.
        drop(writes);

        // The statement returns one row for each write, in the same order.
        for (index, caller) in callers.into_iter().enumerate() {
            let written = match &rows {
                Ok(rows) => self.handle_result(rows.get(index)),
                Err(error) => Err(copy_error(error)),
            };
            // This fails only if the caller has been cancelled.
            let _ = caller.send(written);
        }
    }

    /// Calls `oncegate.write`. Each of its array arguments has one element per write.
    async fn send(&self, session: Session, writes: &[Write]) -> Result<Vec<Row>, StoreError> {
        let ids = per_write(writes, |write| write.id.0.as_slice());
        let if_phases = per_write(writes, |write| &write.if_phases);
        let if_token = per_write(writes, |write| {
            write.if_token.as_ref().map(|token| token.0.as_slice())
        });
        let if_unknown_ms = per_write(writes, |write| millis(write.if_unknown_for));
        let if_head = per_write(writes, |write| &write.if_head);

        let new_state = per_new_row(writes, |row| row.state);
        let new_route = per_new_row(writes, |row| &*row.route.0);
        let new_token = per_new_row(writes, |row| row.token.0.as_slice());
        let new_started_ms = per_new_row(writes, |row| millis(row.started_at));
        let new_lease_ms = per_new_row(writes, |row| millis(row.lease));
        let new_retention_ms = per_new_row(writes, |row| millis(row.retention));
        let new_record = per_new_row(writes, |row| &row.record[..]);

        let replicate = per_write(writes, |write| write.kind.needs_replication());
        let tombstone = per_write(writes, |write| write.kind.leaves_tombstone());

        let params: &Params<'_> = &[
            (&self.namespace, Type::TEXT),
            (&ids, Type::BYTEA_ARRAY),
            (&if_phases, Type::TEXT_ARRAY),
            (&if_token, Type::BYTEA_ARRAY),
            (&if_unknown_ms, Type::INT8_ARRAY),
            (&if_head, Type::BYTEA_ARRAY),
            (&new_state, Type::TEXT_ARRAY),
            (&new_route, Type::TEXT_ARRAY),
            (&new_token, Type::BYTEA_ARRAY),
            (&new_started_ms, Type::INT8_ARRAY),
            (&new_lease_ms, Type::INT8_ARRAY),
            (&new_retention_ms, Type::INT8_ARRAY),
            (&new_record, Type::BYTEA_ARRAY),
            (&replicate, Type::BOOL_ARRAY),
            (&tombstone, Type::BOOL_ARRAY),
        ];

        // A large batch is allowed more time.
        let size = writes.iter().map(Write::size).sum();
        session.query_sized(WRITE, params, size).await
    }

    /// Decodes the row that `oncegate.write` returned for one write, and reports an error in it to
    /// the pool.
    fn handle_result(&self, row: Option<&Row>) -> Result<Written, StoreError> {
        let row = row.ok_or_else(unexpected_reply)?;
        match column(row, "result")? {
            "created" => Ok(Written::Created),
            "changed" => Ok(Written::Changed),
            "conflict" => Ok(Written::Conflict(decode_row(row)?)),
            // Any other result is the SQLSTATE code of an error that undid only this write.
            sql_state => {
                let message = column(row, "message")?;
                Err(self.pool.handle_error_code(sql_state, message))
            }
        }
    }
}

/// Returns an array argument with one value of each write.
fn per_write<'w, T>(writes: &'w [Write], value: impl Fn(&'w Write) -> T) -> Vec<T> {
    writes.iter().map(value).collect()
}

/// Returns an array argument with one value of each write's new row, or `NULL` for a deletion.
fn per_new_row<'w, T>(writes: &'w [Write], value: impl Fn(&'w Columns) -> T) -> Vec<Option<T>> {
    per_write(writes, |write| write.new_row.as_ref().map(&value))
}

/// The arguments of `oncegate.write` for one write. The `if_` fields are its precondition.
struct Write {
    id: RecordId,
    kind: WriteKind,
    /// The phases that the record may be in, such as absent or completed, separated by spaces.
    if_phases: String,
    /// The token that an existing record must have, or `None` for any.
    if_token: Option<ClaimToken>,
    /// The least time for which the outcome must have been unknown. Zero sets no minimum.
    if_unknown_for: Duration,
    /// The first bytes that the record must have. This replaces the other conditions when an
    /// unreadable record is deleted, because its phase and token cannot be trusted.
    if_head: Option<Vec<u8>>,
    /// `None` deletes the record.
    new_row: Option<Columns>,
}

impl Write {
    fn new(id: &RecordId, when: When<'_>, change: &Change<'_>) -> Self {
        let mut write = Self {
            id: *id,
            kind: change.kind,
            if_phases: String::new(),
            if_token: when.token(),
            if_unknown_for: Duration::ZERO,
            if_head: None,
            new_row: change.row.as_ref().map(Columns::new),
        };

        match when {
            When::Matches(predicate) => {
                let phases: Vec<&str> = predicate.phases.iter().map(Into::into).collect();
                write.if_phases = phases.join(" ");
                write.if_unknown_for = predicate.min_unknown_for;
            }
            When::HasHead(head) => write.if_head = Some(head.to_vec()),
        }
        write
    }

    /// Returns the size of the new record in bytes.
    fn size(&self) -> usize {
        self.new_row.as_ref().map_or(0, |row| row.record.len())
    }
}

/// The values of a row to store.
struct Columns {
    state: &'static str,
    route: RouteName,
    token: ClaimToken,
    /// When the execution started, as the time since the Unix epoch.
    started_at: Duration,
    lease: Duration,
    retention: Duration,
    /// The encoded record.
    record: Bytes,
}

impl Columns {
    fn new(row: &NewRow<'_>) -> Self {
        let record = row.record;
        let state = match record.state {
            State::Claimed => "claimed",
            State::Unknown { .. } => "unknown",
            State::Completed(_) => "completed",
        };

        Self {
            state,
            route: record.route.clone(),
            token: record.token,
            started_at: Duration::from_millis(record.started_at.0),
            lease: record.lease,
            retention: record.retention,
            record: row.bytes.clone(),
        }
    }
}

/// Copies the error of a batch for one of its writes, because `StoreError` is not `Clone`.
fn copy_error(error: &StoreError) -> StoreError {
    match error {
        StoreError::Unreachable(source) => StoreError::Unreachable(with_sources(&**source).into()),
        StoreError::Refused(refusal) => StoreError::Refused(refusal.clone()),
        StoreError::ReadOnly(message) => StoreError::ReadOnly(message.clone()),
        StoreError::Suspended(reason) => StoreError::Suspended(*reason),
        StoreError::Busy => StoreError::Busy,
        StoreError::Indeterminate(source) => {
            StoreError::Indeterminate(with_sources(&**source).into())
        }
        StoreError::Frozen(_)
        | StoreError::UnsafeClaim(_)
        | StoreError::NotLoaded(_)
        | StoreError::Corrupt(_) => StoreError::Indeterminate(with_sources(error).into()),
    }
}
