//! Queues writes, and commits those that are waiting in one statement. Most of a small write's cost
//! is that of its statement and its commit.
//!
//! A lone write is sent at once. While its batch runs, the next one gathers. Each write has its own
//! result, unless the statement or the commit fails.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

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

use super::{
    column, decode_row, millis,
    pool::{Params, Pool, Session},
    unexpected_reply,
};
use crate::{
    store::{
        StoreError,
        backend::{Change, When, Written},
    },
    telemetry::log::with_sources,
};

const WRITE: &str = "SELECT * FROM oncegate.write($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, \
     $12, $13, $14, $15)";

/// Each write is a subtransaction, and a transaction with more than 64 slows down every session of
/// the server.
const MAX_WRITES: usize = 64;
/// The most bytes of records in a batch. A larger record is sent alone.
const MAX_BYTES: usize = 1 << 20;
/// How long a running batch delays the next one, unless that is full.
const MAX_DELAY: Duration = Duration::from_millis(5);
/// The pause before a write is queued again because another transaction has locked its row.
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// The arguments of `oncegate.write` for one write.
struct Write {
    id: RecordId,
    kind: WriteKind,
    /// The names of the phases that match, separated by spaces.
    if_phases: String,
    if_token: Option<ClaimToken>,
    if_unknown_for: Duration,
    if_head: Option<Vec<u8>>,
    row: Option<Columns>,
}

struct Columns {
    state: &'static str,
    route: RouteName,
    token: ClaimToken,
    since_epoch: Duration,
    lease: Duration,
    retention: Duration,
    record: Bytes,
}

impl Write {
    fn new(id: &RecordId, when: When<'_>, change: &Change<'_>) -> Self {
        let (phases, if_unknown_for, if_head): (Vec<&str>, _, _) = match when {
            When::Matches(when) => (
                when.phases.iter().map(Into::into).collect(),
                when.min_unknown_for,
                None,
            ),
            When::HasHead(head) => (Vec::new(), Duration::ZERO, Some(head.to_vec())),
        };
        let row = change.row.as_ref().map(|row| Columns {
            state: match row.record.state {
                State::Claimed => "claimed",
                State::Unknown { .. } => "unknown",
                State::Completed(_) => "completed",
            },
            route: row.record.route.clone(),
            token: row.record.token,
            since_epoch: Duration::from_millis(row.record.started_at.0),
            lease: row.record.lease,
            retention: row.record.retention,
            record: row.bytes.clone(),
        });
        Self {
            id: *id,
            kind: change.kind,
            if_phases: phases.join(" "),
            if_token: when.token(),
            if_unknown_for,
            if_head,
            row,
        }
    }

    fn size(&self) -> usize {
        self.row.as_ref().map_or(0, |row| row.record.len())
    }
}

type Reply = oneshot::Sender<Result<Written, StoreError>>;

/// A write's place in the [`Queue`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Ticket {
    /// `None`, which sorts first, for any write but a claim: a running execution must be able to
    /// store its outcome. Each route has one claim in a round, so that a flood on one route does
    /// not delay the others.
    round: Option<u64>,
    arrival: u64,
}

#[derive(Default)]
struct Queue {
    writes: BTreeMap<Ticket, (Write, Reply)>,
    arrivals: u64,
    /// The round of the claim that was sent last.
    round: u64,
    /// The round of each route's latest claim.
    rounds: HashMap<RouteName, u64>,
}

impl Queue {
    fn push(&mut self, write: Write, reply: Reply) -> Ticket {
        let round = write
            .row
            .as_ref()
            .filter(|_| write.kind.starts_execution())
            .map(|row| {
                let round = self.rounds.entry(row.route.clone()).or_default();
                *round = self.round.max(*round + 1);
                *round
            });
        self.arrivals += 1;
        let ticket = Ticket {
            round,
            arrival: self.arrivals,
        };
        self.writes.insert(ticket, (write, reply));
        ticket
    }

    /// Removes the next batch. It is in ID order, because it holds its row locks until the commit.
    fn take_batch(&mut self) -> Vec<(Write, Reply)> {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while let Some(next) = self.writes.first_entry() {
            bytes += next.get().0.size();
            if batch.len() == MAX_WRITES || (bytes > MAX_BYTES && !batch.is_empty()) {
                break;
            }
            let (ticket, (write, reply)) = next.remove_entry();
            self.round = ticket.round.unwrap_or(self.round);
            // A cancelled claim is being released, and the release may have overtaken it.
            if !reply.is_closed() {
                batch.push((write, reply));
            }
        }
        batch.sort_by_key(|(write, _)| write.id);
        batch
    }
}

/// Sends the writes of one namespace.
pub(super) struct Batcher {
    shared: Arc<Shared>,
    _task: AbortOnDropHandle<()>,
}

struct Shared {
    pool: Pool,
    namespace: String,
    queue: Mutex<Queue>,
    queued: Notify,
}

impl Batcher {
    pub(super) fn start(pool: Pool, namespace: String) -> Self {
        let shared = Arc::new(Shared {
            pool,
            namespace,
            queue: Mutex::default(),
            queued: Notify::new(),
        });
        Self {
            _task: AbortOnDropHandle::new(tokio::spawn(Arc::clone(&shared).start_batches())),
            shared,
        }
    }

    /// Waits up to `store.timeout` for its turn and for the row's lock, and then for the commit.
    pub(super) async fn write(
        &self,
        id: &RecordId,
        when: When<'_>,
        change: &Change<'_>,
    ) -> Result<Written, StoreError> {
        let Shared {
            pool,
            queue,
            queued,
            ..
        } = &*self.shared;
        let deadline = Instant::now() + pool.timeout();
        loop {
            let (reply, mut result) = oneshot::channel();
            let ticket = queue.lock().push(Write::new(id, when, change), reply);
            queued.notify_one();
            let result = match timeout_at(deadline, &mut result).await {
                Ok(result) => result,
                Err(_) if queue.lock().writes.remove(&ticket).is_some() => {
                    return Err(pool.unavailable());
                }
                // The write has been sent, and its batch has a timeout of its own.
                Err(_) => result.await,
            };
            match result
                .map_err(|error| StoreError::Indeterminate(error.into()))
                .flatten()
            {
                Err(StoreError::Busy) if Instant::now() + RETRY_DELAY < deadline => {}
                result => return result,
            }
            sleep(RETRY_DELAY).await;
        }
    }
}

impl Shared {
    async fn start_batches(self: Arc<Self>) {
        // One connection is left for reads and checks.
        let max_running = (self.pool.connector().address.max_connections - 1).max(1);
        let (mut running, mut due) = (JoinSet::new(), Instant::now());
        loop {
            let waiting = self.queue.lock().writes.len();
            let can_start = waiting > 0 && running.len() < max_running;
            if can_start && (running.is_empty() || waiting >= MAX_WRITES || Instant::now() >= due) {
                running.spawn(Arc::clone(&self).run_batch());
                due = Instant::now() + MAX_DELAY;
            }
            tokio::select! {
                () = self.queued.notified() => {}
                Some(_) = running.join_next() => {}
                () = sleep_until(due), if can_start => {}
            }
        }
    }

    async fn run_batch(self: Arc<Self>) {
        // The writes are chosen only once there is a connection, so that another batch can send
        // them in the meantime.
        let session = self.pool.get().await;
        let (writes, replies): (Vec<_>, Vec<_>) =
            self.queue.lock().take_batch().into_iter().unzip();
        if writes.is_empty() {
            return;
        }
        let rows = async { self.send(session?, &writes).await }.await;
        // A large record blocks other large writes until it is dropped.
        drop(writes);
        for (index, reply) in replies.into_iter().enumerate() {
            let _ = reply.send(match &rows {
                Ok(rows) => rows
                    .get(index)
                    .ok_or_else(unexpected_reply)
                    .and_then(|row| self.decode(row)),
                Err(error) => Err(copy_error(error)),
            });
        }
    }

    async fn send(&self, session: Session, writes: &[Write]) -> Result<Vec<Row>, StoreError> {
        fn each<'w, T>(writes: &'w [Write], get: impl Fn(&'w Write) -> T) -> Vec<T> {
            writes.iter().map(get).collect()
        }
        fn each_row<'w, T>(writes: &'w [Write], get: impl Fn(&'w Columns) -> T) -> Vec<Option<T>> {
            each(writes, |write| write.row.as_ref().map(&get))
        }
        let params: &Params<'_> = &[
            (&self.namespace, Type::TEXT),
            (&each(writes, |write| &write.id.0[..]), Type::BYTEA_ARRAY),
            (&each(writes, |write| &write.if_phases), Type::TEXT_ARRAY),
            (
                &each(writes, |write| {
                    write.if_token.as_ref().map(|token| &token.0[..])
                }),
                Type::BYTEA_ARRAY,
            ),
            (
                &each(writes, |write| millis(write.if_unknown_for)),
                Type::INT8_ARRAY,
            ),
            (&each(writes, |write| &write.if_head), Type::BYTEA_ARRAY),
            (&each_row(writes, |row| row.state), Type::TEXT_ARRAY),
            (&each_row(writes, |row| &*row.route.0), Type::TEXT_ARRAY),
            (&each_row(writes, |row| &row.token.0[..]), Type::BYTEA_ARRAY),
            (
                &each_row(writes, |row| millis(row.since_epoch)),
                Type::INT8_ARRAY,
            ),
            (&each_row(writes, |row| millis(row.lease)), Type::INT8_ARRAY),
            (
                &each_row(writes, |row| millis(row.retention)),
                Type::INT8_ARRAY,
            ),
            (&each_row(writes, |row| &row.record[..]), Type::BYTEA_ARRAY),
            (
                &each(writes, |write| write.kind.needs_replication()),
                Type::BOOL_ARRAY,
            ),
            (
                &each(writes, |write| write.kind.leaves_tombstone()),
                Type::BOOL_ARRAY,
            ),
        ];
        session
            .query(WRITE, params, writes.iter().map(Write::size).sum())
            .await
    }

    fn decode(&self, row: &Row) -> Result<Written, StoreError> {
        match column(row, "result")? {
            "created" => Ok(Written::Created),
            "changed" => Ok(Written::Changed),
            "conflict" => Ok(Written::Conflict(decode_row(row)?)),
            code => Err(self.pool.rolled_back(code, column(row, "message")?)),
        }
    }
}

/// Repeats the error of a batch for one of its writes.
fn copy_error(error: &StoreError) -> StoreError {
    match error {
        StoreError::Unreachable(source) => StoreError::Unreachable(with_sources(&**source).into()),
        StoreError::Refused(message) => StoreError::Refused(message.clone()),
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

#[cfg(test)]
mod tests {
    use oncegate_core::idempotency::{Record, samples};

    use super::*;
    use crate::store::backend::NewRow;

    type Receiver = oneshot::Receiver<Result<Written, StoreError>>;

    fn push(queue: &mut Queue, id: u8, kind: WriteKind, route: &str, size: usize) -> Receiver {
        let claim = samples::claim(1, &samples::policy()).acquire();
        let record = Record {
            route: route.into(),
            ..claim.record().unwrap().clone()
        };
        let change = Change {
            kind,
            row: Some(NewRow {
                record: &record,
                bytes: vec![0; size].into(),
            }),
        };
        let (reply, receiver) = oneshot::channel();
        queue.push(
            Write::new(&RecordId([id; 32]), When::HasHead(&[]), &change),
            reply,
        );
        receiver
    }

    fn take(queue: &mut Queue) -> Vec<u8> {
        queue
            .take_batch()
            .iter()
            .map(|(write, _)| write.id.0[0])
            .collect()
    }

    #[test]
    fn flood_delays_neither_outcomes_nor_other_routes() {
        let queue = &mut Queue::default();
        let _flood: Vec<_> = (10..250)
            .map(|id| push(queue, id, WriteKind::Claim, "flood", 1))
            .collect();
        assert_eq!(take(queue), Vec::from_iter(10..74));
        let _others = [
            push(queue, 255, WriteKind::Completion, "flood", 1),
            push(queue, 2, WriteKind::Claim, "pay", 1),
            push(queue, 1, WriteKind::Renewal, "flood", 1),
        ];
        assert_eq!(
            take(queue),
            Vec::from_iter([1, 2].into_iter().chain(74..135).chain([255]))
        );
    }

    #[test]
    fn large_record_goes_alone_and_cancelled_write_is_dropped() {
        let queue = &mut Queue::default();
        let _waiting = [(1, 1), (2, MAX_BYTES + 1), (3, 1)]
            .map(|(id, size)| push(queue, id, WriteKind::Completion, "", size));
        drop(push(queue, 4, WriteKind::Claim, "", 1));
        assert_eq!(
            [take(queue), take(queue), take(queue), take(queue)],
            [vec![1], vec![2], vec![3], vec![]]
        );
    }
}
