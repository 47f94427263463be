//! The connections to one Redis node. The submodules open them, batch writes, classify errors and
//! wait for replicas.
//!
//! There is a shared connection for small commands, one more per worker thread, one for large
//! records, and one for `WAIT` if `store.wait_replicas` is set.
//!
//! All must report the same `run_id`, which identifies the server process. An address can switch to
//! another server at any time, and a replica acknowledgement from that server would not cover
//! earlier writes.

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
    store::{RedisEndpoint, StoreError},
};

pub(super) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// A node's connections are replaced after this many consecutive timeouts on one of them.
pub(super) const MAX_MISSED_HEARTBEATS: u32 = 3;
/// An unused worker connection is pinged only this often, because some providers charge for each
/// command.
const IDLE_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(30);

static NEXT_ID: AtomicU64 = AtomicU64::new(0);

/// Selects the connection for a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Size {
    Small,
    /// A transfer that would delay small commands.
    Large,
}

/// The connections stay open until their I/O tasks ([`Drivers`]) are dropped, regardless of this
/// handle.
#[derive(Debug)]
pub(super) struct NodeConnections {
    /// Unique within this process, so it changes on every reconnect.
    pub(super) id: u64,
    pub(super) endpoint: RedisEndpoint,
    /// The ID of the server process, or an empty string if `INFO` omits it.
    pub(super) run_id: String,
    small: SharedConnection,
    large: SharedConnection,
    /// Per-worker replacements for `small`, indexed by worker number minus one. `None` if
    /// connecting failed.
    per_worker: Vec<Option<SharedConnection>>,
    replicas: Option<ReplicaWaitQueue>,
    write_error: Mutex<Option<String>>,
}

/// A multiplexed connection and its write batcher.
#[derive(Clone, Debug)]
struct SharedConnection {
    connection: MultiplexedConnection,
    batcher: WriteBatcher,
    /// Whether a command was sent since the last heartbeat.
    is_used: Arc<AtomicBool>,
}

impl SharedConnection {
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

    /// Opens a connection on `worker`'s runtime, which avoids cross-thread wake-ups.
    ///
    /// Returns `None` if the worker is busy, connecting fails, or the server's `run_id` differs.
    /// The worker then uses the shared connection.
    async fn open_on(
        worker: &Handle,
        endpoint: &RedisEndpoint,
        options: &ConnectOptions,
        run_id: &str,
    ) -> Option<(Self, Drivers)> {
        // An empty task shows whether the worker is responsive.
        timeout(options.timeout / 2, worker.spawn(async {}))
            .await
            .ok()?
            .ok()?;
        // Each step of connecting has its own timeout, so allow for all of them.
        let limit = options.timeout * 8;
        let (endpoint, options, run_id) = (endpoint.clone(), options.clone(), run_id.to_owned());
        // The `JoinSet` aborts the task if this future is dropped.
        let mut opening = JoinSet::new();
        opening.spawn_on(
            async move {
                let mut drivers = Drivers::new();
                let shared = Self::open(&endpoint, &options, &mut drivers).await?;
                check_run_id(&shared.connection, &run_id, &options).await?;
                drivers.spawn(wait_until_unresponsive(shared.clone(), options.timeout));
                Ok::<_, RedisError>((shared, drivers))
            },
            worker,
        );
        let Ok(Some(Ok(opened))) = timeout(limit, opening.join_next()).await else {
            return None;
        };
        opened.ok()
    }
}

impl NodeConnections {
    /// Opens all connections. The whole set must be discarded when any of the returned I/O tasks
    /// exits.
    pub(crate) async fn connect(
        endpoint: &RedisEndpoint,
        options: &ConnectOptions,
    ) -> Result<(Self, Drivers), RedisError> {
        let mut drivers = Drivers::new();
        let small = SharedConnection::open(endpoint, options, &mut drivers).await?;
        let large = SharedConnection::open(endpoint, options, &mut drivers).await?;
        let info: String = query(&small.connection, &cmd("INFO"), options).await?;
        let field = |name| info_field(&info, name).unwrap_or_default().to_owned();
        let run_id = field("run_id");
        check_run_id(&large.connection, &run_id, options).await?;
        let workers = options.workers.iter();
        let opening =
            workers.map(|worker| SharedConnection::open_on(worker, endpoint, options, &run_id));
        let mut per_worker = Vec::new();
        for opened in join_all(opening).await {
            per_worker.push(opened.map(|(shared, mut worker_drivers)| {
                // Tie the worker's I/O tasks to the node's, so that all connections close together.
                drivers.spawn(async move { drop(worker_drivers.join_next().await) });
                shared
            }));
        }
        if per_worker.iter().any(Option::is_none) {
            tracing::info!(
                "a worker thread has no dedicated Redis connection and is using the shared one"
            );
        }
        let replicas = match options.wait_replicas {
            0 => None,
            1.. => {
                let wait_connection = open(endpoint, options, &mut drivers).await?;
                check_run_id(&wait_connection, &run_id, options).await?;
                let (replicas, waiter) =
                    replica_wait::waiter(wait_connection, options, field("master_replid"));
                drivers.spawn(waiter);
                Some(replicas)
            }
        };
        let connections = Self {
            id: NEXT_ID.fetch_add(1, Ordering::Relaxed),
            endpoint: endpoint.clone(),
            run_id,
            small,
            large,
            per_worker,
            replicas,
            write_error: Mutex::default(),
        };
        Ok((connections, drivers))
    }

    pub(super) fn worker_connections(&self) -> u64 {
        self.per_worker.iter().flatten().count() as u64
    }

    /// Sends `commands` and returns their replies, which may be errors. Small commands use the
    /// current worker's connection, if it has one.
    pub(super) async fn send(
        &self,
        size: Size,
        commands: &Pipeline,
    ) -> Result<Vec<Value>, RedisError> {
        let own = || {
            self.per_worker
                .get(workers::current_index().checked_sub(1)?)?
                .as_ref()
        };
        let shared = if size == Size::Large {
            &self.large
        } else {
            own().unwrap_or(&self.small)
        };
        shared.is_used.store(true, Ordering::Relaxed);
        let _in_flight = shared.batcher.enter();
        shared
            .connection
            .clone()
            .send_packed_commands(commands, 0, commands.len())
            .await
    }

    /// Returns the shared connection for small commands.
    pub(super) fn connection(&self) -> MultiplexedConnection {
        self.small.connection.clone()
    }

    /// Pings the two shared connections. Workers ping their own, so that a busy worker is not
    /// mistaken for an outage.
    pub(crate) async fn ping(&self) -> Result<(), StoreError> {
        for shared in [&self.small, &self.large] {
            cmd("PING")
                .query_async::<()>(&mut shared.connection.clone())
                .await
                .map_err(to_store_error)?;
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

    /// Returns the error of the last replica wait, if it failed.
    pub(super) fn replica_error(&self) -> Option<String> {
        self.replicas.as_ref()?.last_error()
    }

    /// Returns the error of the last preflight test write, if Redis rejected it.
    pub(crate) fn write_error(&self) -> Option<String> {
        self.write_error.lock().clone()
    }

    pub(super) fn set_write_error(&self, write_error: Option<String>) {
        *self.write_error.lock() = write_error;
    }
}

/// Returns after several consecutive pings time out. A reply that arrived in time is not a timeout,
/// even if a busy thread reads it late.
async fn wait_until_unresponsive(shared: SharedConnection, store_timeout: Duration) {
    let (
        SharedConnection {
            mut connection,
            is_used,
            ..
        },
        mut missed,
        mut pinged_at,
    ) = (shared, 0, Instant::now());
    while missed < MAX_MISSED_HEARTBEATS {
        sleep(HEARTBEAT_INTERVAL).await;
        if !is_used.swap(false, Ordering::Relaxed)
            && missed == 0
            && pinged_at.elapsed() < IDLE_HEARTBEAT_INTERVAL
        {
            continue;
        }
        pinged_at = Instant::now();
        let ping = cmd("PING");
        let reply = with_deadline(
            Instant::now() + store_timeout,
            pin!(ping.query_async::<()>(&mut connection)),
        )
        .await;
        missed = if reply.is_some() { 0 } else { missed + 1 };
    }
}

/// Fails unless `connection` leads to the server process `run_id`.
async fn check_run_id(
    connection: &MultiplexedConnection,
    run_id: &str,
    options: &ConnectOptions,
) -> Result<(), RedisError> {
    let info: String = query(connection, &cmd("INFO"), options).await?;
    let text = "connections to this address reached different Redis processes; a failover may be \
         in progress";
    if info_field(&info, "run_id").unwrap_or_default() == run_id {
        Ok(())
    } else {
        Err(io::Error::other(text).into())
    }
}

/// Runs `operation` until `deadline`, then yields and polls it once more. On a stalled thread, the
/// timer can fire before a reply that arrived in time has been read.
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
        assert_eq!(
            with_deadline(Instant::now(), pin!(receiver)).await,
            Some(Ok("done"))
        );
    }

    #[tokio::test]
    async fn pending_operation_times_out() {
        let (_sender, receiver) = oneshot::channel::<()>();
        assert_eq!(with_deadline(Instant::now(), pin!(receiver)).await, None);
    }
}
