//! Opens a connection for each worker thread. Its driver and its heartbeats run on that thread.
//!
//! These connections only save time, so a worker that gets none uses the node's small connection.

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::future::join_all;
use redis::{RedisError, aio::MultiplexedConnection};
use tokio::{
    runtime::Handle,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use super::{
    HEARTBEAT_INTERVAL, MAX_MISSED_HEARTBEATS,
    address::Identified,
    connect::{ConnectOptions, Drivers, open},
    ping, with_deadline,
};
use crate::store::RedisEndpoint;

/// An unused worker connection is pinged only this often, because some providers charge for each
/// command.
const IDLE_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Clone, Debug)]
pub(super) struct WorkerConnection {
    connection: MultiplexedConnection,
    /// Whether a command was sent in this heartbeat interval.
    is_used: Arc<AtomicBool>,
}

/// Opens a connection on each worker's runtime. The entry of a worker that fails is `None`.
pub(super) async fn connect_workers(
    endpoint: &RedisEndpoint,
    options: &ConnectOptions,
    server: &Identified,
    node_drivers: &mut Drivers,
) -> Vec<Option<WorkerConnection>> {
    let attempts = options
        .workers
        .iter()
        .map(|worker| WorkerConnection::open_on(worker, endpoint, options, server));

    let mut per_worker = Vec::new();
    for opened in join_all(attempts).await {
        let Some((connection, mut worker_drivers)) = opened else {
            per_worker.push(None);
            continue;
        };

        // This task owns the worker's drivers and exits when one of them does, so all of the
        // node's connections close together.
        node_drivers.spawn(async move {
            worker_drivers.join_next().await;
        });
        per_worker.push(Some(connection));
    }
    per_worker
}

impl WorkerConnection {
    /// Returns the connection, and marks it as used.
    pub(super) fn for_commands(&self) -> MultiplexedConnection {
        self.is_used.store(true, Ordering::Relaxed);
        self.connection.clone()
    }

    /// Returns `None` if the worker is blocked, connecting fails, or the server's `run_id` differs.
    async fn open_on(
        worker: &Handle,
        endpoint: &RedisEndpoint,
        options: &ConnectOptions,
        server: &Identified,
    ) -> Option<(Self, Drivers)> {
        // A worker that cannot run even an empty task in time is blocked. Skipping it here keeps it
        // from delaying the whole node for the much longer `limit` below.
        let empty_task = worker.spawn(async {});
        let Ok(Ok(())) = timeout(options.timeout / 2, empty_task).await else {
            return None;
        };

        // The `JoinSet` aborts the task if this future is dropped.
        let mut opening = JoinSet::new();
        let task = Self::open(endpoint.clone(), options.clone(), server.clone());
        opening.spawn_on(task, worker);

        // Each step of connecting has its own timeout, and a TLS handshake alone may take four
        // times `options.timeout`. This outer limit leaves room for several slow steps.
        let limit = options.timeout * 8;
        let Ok(Some(Ok(opened))) = timeout(limit, opening.join_next()).await else {
            return None;
        };
        opened.ok()
    }

    async fn open(
        endpoint: RedisEndpoint,
        options: ConnectOptions,
        server: Identified,
    ) -> Result<(Self, Drivers), RedisError> {
        let mut drivers = Drivers::new();
        let connection = open(&endpoint, &options, &mut drivers).await?;
        server.expect_same_server(&connection, &options).await?;
        let opened = Self {
            connection,
            is_used: Arc::default(),
        };

        // This task exits if the connection hangs, so that the node's connections are replaced.
        drivers.spawn(opened.clone().wait_until_unresponsive(options.timeout));
        Ok((opened, drivers))
    }

    /// Sends heartbeats, and returns after [`MAX_MISSED_HEARTBEATS`] have timed out in a row.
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
            match with_deadline(deadline, pin!(ping(&self.connection))).await {
                // Even an error shows that the connection does not hang.
                Some(_) => missed = 0,
                None => missed += 1,
            }
        }
    }
}
