//! The connections to one Redis node. The submodules open them, batch writes, classify errors and
//! wait for replicas.
//!
//! | Connection | Carries |
//! |---|---|
//! | One per worker thread | That worker's small commands, to avoid waking another thread. |
//! | Small | The small commands of all threads that have no connection of their own. |
//! | Large | Transfers of records over 16 KiB, which would delay small commands. |
//! | Replica wait | `WAIT`, which blocks its connection. Only with `store.wait_replicas`. |
//!
//! An address can switch to another server while the connections are being opened. A write could
//! then go to the old server and its `WAIT` to the new one, whose replicas may not have that write.
//! All connections must therefore report the same `run_id`, which identifies the server process.
//!
//! [`Drivers`] is the set of background tasks behind the connections. They perform the I/O, wait
//! for replicas, and send the workers' *heartbeats*: periodic `PING`s that detect a connection that
//! is open but no longer gets replies. When any of these tasks exits, all of the node's connections
//! are replaced.

mod batching;
pub(super) mod connect;
pub(super) mod errors;
pub(super) mod replica_wait;

use std::{
    future::poll_fn,
    io,
    pin::{Pin, pin},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    task::Poll,
    time::Duration,
};

use futures_util::future::join_all;
use parking_lot::Mutex;
use redis::{Pipeline, RedisError, Value, aio::MultiplexedConnection, cmd};
use tokio::{
    runtime::Handle,
    task::{JoinSet, yield_now},
    time::{Instant, sleep, timeout, timeout_at},
};

use self::{
    batching::WriteBatcher,
    connect::{ConnectOptions, Drivers, open, open_batched, query},
    errors::to_store_error,
    replica_wait::ReplicaWaitQueue,
};
use super::info::info_field;
use crate::{
    runtime::workers,
    store::{RedisEndpoint, StoreError, refusal::Refusal},
};

pub(super) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// A node's connections are replaced after this many consecutive timeouts on one of them.
pub(super) const MAX_MISSED_HEARTBEATS: u32 = 3;

/// An unused worker connection is pinged only this often, because some providers charge for each
/// command.
const IDLE_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(30);

/// The next [`NodeConnections::id`].
static NEXT_ID: AtomicU64 = AtomicU64::new(0);

/// Selects the connection for a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Size {
    Small,
    /// A transfer that would delay small commands.
    Large,
}

/// All connections to one node.
///
/// They close when their [`Drivers`] are dropped, even if this handle still exists.
#[derive(Debug)]
pub(super) struct NodeConnections {
    /// Unique within this process, so it changes on every reconnect.
    pub(super) id: u64,
    pub(super) endpoint: RedisEndpoint,
    /// The ID of the server process, or an empty string if `INFO` omits it.
    pub(super) run_id: String,
    small: BatchedConnection,
    large: BatchedConnection,
    /// Each worker's replacement for `small`, or `None` if it could not connect.
    per_worker: Vec<Option<BatchedConnection>>,
    /// `None` unless `store.wait_replicas` is set.
    replicas: Option<ReplicaWaitQueue>,
    /// The error with which Redis rejects writes, or `None` if it accepts them. The periodic checks
    /// in the `preflight` module find it out.
    write_error: Mutex<Option<String>>,
}

impl NodeConnections {
    /// Opens all connections. The caller must discard the whole set when any of the returned
    /// drivers exits.
    pub(crate) async fn connect(
        endpoint: &RedisEndpoint,
        options: &ConnectOptions,
    ) -> Result<(Self, Drivers), RedisError> {
        let mut drivers = Drivers::new();
        let small = BatchedConnection::open(endpoint, options, &mut drivers).await?;
        let large = BatchedConnection::open(endpoint, options, &mut drivers).await?;

        let info: String = query(&small.connection, &cmd("INFO"), options).await?;
        let run_id = info_field(&info, "run_id").unwrap_or_default();
        check_run_id(&large.connection, run_id, options).await?;

        let per_worker = connect_workers(endpoint, options, run_id, &mut drivers).await;

        let mut replicas = None;
        if options.wait_replicas > 0 {
            let connection = open(endpoint, options, &mut drivers).await?;
            check_run_id(&connection, run_id, options).await?;

            let replication_id = info_field(&info, "master_replid").unwrap_or_default();
            let (queue, task) =
                replica_wait::waiter(connection, options, replication_id.to_owned());
            drivers.spawn(task);
            replicas = Some(queue);
        }

        let connections = Self {
            id: NEXT_ID.fetch_add(1, Ordering::Relaxed),
            endpoint: endpoint.clone(),
            run_id: run_id.to_owned(),
            small,
            large,
            per_worker,
            replicas,
            write_error: Mutex::default(),
        };
        Ok((connections, drivers))
    }

    /// Sends `commands` and returns their replies, which may be errors. Small commands use the
    /// current worker's connection, if it has one.
    pub(super) async fn send(
        &self,
        size: Size,
        commands: &Pipeline,
    ) -> Result<Vec<Value>, RedisError> {
        let batched = match size {
            Size::Small => self.current_worker_connection().unwrap_or(&self.small),
            Size::Large => &self.large,
        };
        batched.is_used.store(true, Ordering::Relaxed);
        // While several calls hold such a guard, their socket writes are combined.
        let _in_flight = batched.batcher.enter();

        let skipped_replies = 0;
        let mut connection = batched.connection.clone();
        connection
            .send_packed_commands(commands, skipped_replies, commands.len())
            .await
    }

    /// Returns the connection of the current thread, if it is a worker that has one.
    fn current_worker_connection(&self) -> Option<&BatchedConnection> {
        // Workers are numbered from 1, and all other threads have the number 0.
        let index = workers::current_index().checked_sub(1)?;
        self.per_worker.get(index)?.as_ref()
    }

    /// Returns how many workers have a connection of their own.
    pub(super) fn worker_connections(&self) -> u64 {
        self.per_worker.iter().flatten().count() as u64
    }

    /// Returns the small connection, regardless of the current thread.
    pub(super) fn connection(&self) -> MultiplexedConnection {
        self.small.connection.clone()
    }

    /// Pings the small and the large connection.
    ///
    /// Each worker pings its own connection instead. Its I/O runs on the worker's thread, so from
    /// here a busy worker would look like an outage of Redis.
    pub(crate) async fn ping(&self) -> Result<(), StoreError> {
        for batched in [&self.small, &self.large] {
            batched.ping().await.map_err(to_store_error)?;
        }
        Ok(())
    }

    /// Waits until `store.wait_replicas` replicas have all writes that the primary has acknowledged
    /// so far.
    ///
    /// # Errors
    /// Returns `Indeterminate` if too few replicas acknowledge in time, or `Refused` if a
    /// permission is missing.
    pub(super) async fn wait_for_replicas(&self) -> Result<(), StoreError> {
        let Some(replicas) = &self.replicas else {
            return Ok(());
        };
        replicas.confirm().await
    }

    /// Returns whether `store.wait_replicas` is set.
    pub(super) fn waits_for_replicas(&self) -> bool {
        self.replicas.is_some()
    }

    /// Returns why claims must be refused, if the last replica wait failed.
    pub(super) fn replica_error(&self) -> Option<Refusal> {
        self.replicas.as_ref()?.last_error()
    }

    /// Returns the error with which Redis rejected writes when it was last checked, if any.
    pub(crate) fn write_error(&self) -> Option<String> {
        self.write_error.lock().clone()
    }

    pub(super) fn set_write_error(&self, write_error: Option<String>) {
        *self.write_error.lock() = write_error;
    }
}

/// A connection that combines the socket writes of concurrent commands, to save system calls.
#[derive(Clone, Debug)]
struct BatchedConnection {
    connection: MultiplexedConnection,
    batcher: WriteBatcher,
    /// Whether a command was sent in this heartbeat interval. It is read only for a worker's
    /// connection, which is pinged less often while it is unused.
    is_used: Arc<AtomicBool>,
}

impl BatchedConnection {
    async fn open(
        endpoint: &RedisEndpoint,
        options: &ConnectOptions,
        drivers: &mut Drivers,
    ) -> Result<Self, RedisError> {
        let batcher = WriteBatcher::default();
        let connection = open_batched(&batcher, endpoint, options, drivers).await?;
        Ok(Self {
            connection,
            batcher,
            is_used: Arc::default(),
        })
    }

    async fn ping(&self) -> Result<(), RedisError> {
        let mut connection = self.connection.clone();
        cmd("PING").query_async(&mut connection).await
    }

    /// Sends heartbeats, and returns after [`MAX_MISSED_HEARTBEATS`] of them have timed out in a
    /// row.
    async fn wait_until_unresponsive(self, store_timeout: Duration) {
        let mut missed = 0;
        let mut pinged_at = Instant::now();

        while missed < MAX_MISSED_HEARTBEATS {
            sleep(HEARTBEAT_INTERVAL).await;

            let was_used = self.is_used.swap(false, Ordering::Relaxed);
            let is_idle = !was_used && missed == 0;
            if is_idle && pinged_at.elapsed() < IDLE_HEARTBEAT_INTERVAL {
                continue;
            }

            pinged_at = Instant::now();
            let deadline = pinged_at + store_timeout;
            match with_deadline(deadline, pin!(self.ping())).await {
                // Even an error shows that the connection does not hang.
                Some(_) => missed = 0,
                None => missed += 1,
            }
        }
    }
}

/// A connection whose drivers run on a worker thread.
struct WorkerConnection {
    batched: BatchedConnection,
    drivers: Drivers,
}

impl WorkerConnection {
    /// Opens a connection on `worker`'s runtime.
    ///
    /// Returns `None` if the worker is blocked, connecting fails, or the server's `run_id` differs.
    async fn open_on(
        worker: &Handle,
        endpoint: &RedisEndpoint,
        options: &ConnectOptions,
        run_id: &str,
    ) -> Option<Self> {
        // A worker that cannot run even an empty task in time is blocked. Skipping it here keeps it
        // from delaying the whole node for the much longer `limit` below.
        let empty_task = worker.spawn(async {});
        let Ok(Ok(())) = timeout(options.timeout / 2, empty_task).await else {
            return None;
        };

        // The `JoinSet` aborts the task if this future is dropped.
        let mut opening = JoinSet::new();
        let task = Self::open(endpoint.clone(), options.clone(), run_id.to_owned());
        opening.spawn_on(task, worker);

        // Each step of connecting has its own timeout, and a TLS handshake alone may take four
        // times `options.timeout`. This outer limit leaves room for several slow steps.
        let limit = options.timeout * 8;
        let Ok(Some(Ok(opened))) = timeout(limit, opening.join_next()).await else {
            return None;
        };
        opened.ok()
    }

    /// Opens a connection on the current runtime, and starts its heartbeats.
    async fn open(
        endpoint: RedisEndpoint,
        options: ConnectOptions,
        run_id: String,
    ) -> Result<Self, RedisError> {
        let mut drivers = Drivers::new();
        let batched = BatchedConnection::open(&endpoint, &options, &mut drivers).await?;
        check_run_id(&batched.connection, &run_id, &options).await?;

        // This task exits if the connection hangs, so that the node's connections are replaced.
        drivers.spawn(batched.clone().wait_until_unresponsive(options.timeout));
        Ok(Self { batched, drivers })
    }
}

/// Opens a connection on each worker's runtime. The entry of a worker that fails is `None`.
async fn connect_workers(
    endpoint: &RedisEndpoint,
    options: &ConnectOptions,
    run_id: &str,
    node_drivers: &mut Drivers,
) -> Vec<Option<BatchedConnection>> {
    let attempts = options
        .workers
        .iter()
        .map(|worker| WorkerConnection::open_on(worker, endpoint, options, run_id));

    let mut per_worker = Vec::new();
    for opened in join_all(attempts).await {
        let Some(WorkerConnection {
            batched,
            drivers: mut worker_drivers,
        }) = opened
        else {
            per_worker.push(None);
            continue;
        };

        // This task owns the worker's drivers and exits when one of them does, so all of the
        // node's connections close together.
        node_drivers.spawn(async move {
            worker_drivers.join_next().await;
        });
        per_worker.push(Some(batched));
    }

    if per_worker.iter().any(Option::is_none) {
        tracing::info!(
            "a worker thread has no dedicated Redis connection and is using the shared one"
        );
    }
    per_worker
}

/// Fails unless `connection` leads to the server process `run_id`.
async fn check_run_id(
    connection: &MultiplexedConnection,
    run_id: &str,
    options: &ConnectOptions,
) -> Result<(), RedisError> {
    let info: String = query(connection, &cmd("INFO"), options).await?;
    let reported = info_field(&info, "run_id").unwrap_or_default();
    if reported == run_id {
        return Ok(());
    }

    let text = "connections to this address reached different Redis processes; \
                a failover may be in progress";
    Err(io::Error::other(text).into())
}

/// Runs `operation` until `deadline`, and returns `None` if it has not finished by then.
///
/// On a stalled thread, the timer can fire before a reply that arrived in time has been read. This
/// function therefore lets the other tasks run after the deadline, and polls `operation` once more.
pub(super) async fn with_deadline<T>(
    deadline: Instant,
    mut operation: Pin<&mut impl Future<Output = T>>,
) -> Option<T> {
    if let Ok(result) = timeout_at(deadline, operation.as_mut()).await {
        return Some(result);
    }

    yield_now().await;
    poll_fn(|cx| match operation.as_mut().poll(cx) {
        Poll::Ready(result) => Poll::Ready(Some(result)),
        Poll::Pending => Poll::Ready(None),
    })
    .await
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn reply_ready_at_deadline_is_used() {
        let (sender, receiver) = oneshot::channel();
        // This task is runnable but has not been polled when the deadline passes.
        tokio::spawn(async move { sender.send("done") });

        let reply = with_deadline(Instant::now(), pin!(receiver)).await;

        assert_eq!(reply, Some(Ok("done")));
    }

    #[tokio::test]
    async fn pending_operation_times_out() {
        let (_sender, receiver) = oneshot::channel::<()>();

        let reply = with_deadline(Instant::now(), pin!(receiver)).await;

        assert_eq!(reply, None);
    }
}
