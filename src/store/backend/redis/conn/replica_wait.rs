//! Waits for replicas to acknowledge writes (`store.wait_replicas`).
//!
//! `WAIT` covers only its own connection's writes and blocks that connection. A dedicated task
//! therefore collects all waiting operations, writes a dummy key (the *watermark*) on its own
//! connection, and waits for that write. Replication is ordered, so a replica with the watermark
//! also has every earlier write.
//!
//! That holds only if the server remained the primary since those writes, so each wait also checks
//! the replication ID.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use redis::{Pipeline, RedisError, Value, aio::MultiplexedConnection, cmd, from_redis_value};
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, timeout},
};

use super::{MAX_MISSED_HEARTBEATS, connect::ConnectOptions, errors};
use crate::{
    store::{
        StoreError,
        backend::redis::{
            info::info_field,
            partition::{PARTITIONS, Partition},
        },
    },
    telemetry::LogLimiter,
};

/// The TTL of the dummy key written before each `WAIT`. Longer than any wait.
const WATERMARK_TTL_MS: u64 = 60_000;
/// How often to check whether missing replicas have returned.
const RECHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How many names to try for the dummy key, since a cluster node accepts only keys in its own
/// slots.
const WATERMARK_KEYS: usize = 8192;
/// Writes the dummy key that `WAIT` tracks. `allow-oom` lets replication be confirmed even when
/// Redis is full.
const WATERMARK_SCRIPT: &str =
    "#!lua flags=allow-oom\nreturn redis.call('SET', KEYS[1], '', 'PX', ARGV[1])";

/// Why a write is not known to be replicated.
#[derive(Clone, Debug, thiserror::Error)]
enum WaitError {
    /// Too few replicas acknowledged in time, or the wait failed.
    #[error("{0}")]
    Unconfirmed(String),
    /// The Redis user lacks a required permission.
    #[error("{0}")]
    Forbidden(String),
    /// The server's role or replication ID changed since connecting.
    #[error("Redis changed role during a replica wait")]
    RoleChanged,
    /// The dummy key written before `WAIT` belongs to another cluster node.
    #[error("found no writable slot on this node")]
    WrongNode,
    #[error("Redis did not reply")]
    TimedOut,
}

type Confirmation = Result<(), WaitError>;

/// A handle to the task that waits for one node's replicas.
#[derive(Clone, Debug)]
pub(crate) struct ReplicaWaitQueue {
    queue: mpsc::UnboundedSender<oneshot::Sender<Confirmation>>,
    last_error: Arc<Mutex<Option<String>>>,
}

impl ReplicaWaitQueue {
    /// Waits for replicas to acknowledge all writes that completed before this call.
    pub(crate) async fn confirm(&self) -> Result<(), StoreError> {
        let (sender, confirmed) = oneshot::channel();
        // If the task has ended, this drops `sender`.
        let _ = self.queue.send(sender);
        match confirmed.await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(WaitError::Forbidden(text))) => Err(StoreError::Refused(text)),
            Ok(Err(error)) => Err(StoreError::Indeterminate(error.into())),
            Err(_) => Err(StoreError::Indeterminate(
                "the replica wait connection was closed".into(),
            )),
        }
    }

    /// Returns the error of the last wait, if it failed.
    pub(crate) fn last_error(&self) -> Option<String> {
        self.last_error.lock().clone()
    }
}

/// Returns a queue and the task that serves it. The task exits if the server changes role or stops
/// replying.
pub(crate) fn waiter(
    connection: MultiplexedConnection,
    options: &ConnectOptions,
    replication_id: String,
) -> (ReplicaWaitQueue, impl Future<Output = ()> + Send + 'static) {
    let (queue, requests) = mpsc::unbounded_channel();
    let last_error = Arc::new(Mutex::new(None));
    let waiter = Waiter {
        connection,
        options: options.clone(),
        replication_id,
        key_index: 0,
        key_is_local: false,
        last_error: Arc::clone(&last_error),
        error_log: LogLimiter::new(),
    };
    (ReplicaWaitQueue { queue, last_error }, waiter.run(requests))
}

struct Waiter {
    connection: MultiplexedConnection,
    options: ConnectOptions,
    /// `master_replid`, which changes whenever the server changes role.
    replication_id: String,
    /// Selects the name of the dummy key written before each `WAIT`.
    key_index: usize,
    /// Whether the key selected by `key_index` is known to be in one of this node's slots.
    key_is_local: bool,
    last_error: Arc<Mutex<Option<String>>>,
    error_log: LogLimiter<60>,
}

impl Waiter {
    async fn run(mut self, mut requests: mpsc::UnboundedReceiver<oneshot::Sender<Confirmation>>) {
        let mut timeouts = 0;
        loop {
            let mut batch = Vec::new();
            let is_failing = self.last_error.lock().is_some();
            let receive = requests.recv_many(&mut batch, usize::MAX);
            // While replicas are missing, claims are rejected and the queue may stay empty, so poll
            // for their return.
            let received = if is_failing {
                timeout(RECHECK_INTERVAL, receive).await.ok()
            } else {
                Some(receive.await)
            };
            let is_queue_closed = received == Some(0);
            if is_queue_closed {
                return;
            }
            let confirmed = self.confirm().await;
            timeouts = if matches!(confirmed, Err(WaitError::TimedOut)) {
                timeouts + 1
            } else {
                0
            };
            if let Err(error @ WaitError::RoleChanged) = confirmed {
                tracing::warn!("{error}; reconnecting");
                return;
            }
            self.record_result(&confirmed);
            for waiter in batch {
                // The receiver may already have timed out.
                let _ = waiter.send(confirmed.clone());
            }
            // A middlebox may have dropped just this connection without closing it.
            if timeouts >= MAX_MISSED_HEARTBEATS {
                tracing::warn!(
                    "the replica wait connection is unresponsive; reconnecting to Redis"
                );
                return;
            }
        }
    }

    /// Writes a dummy key and waits for it to replicate. In a cluster, tries key names until one
    /// belongs to this node.
    async fn confirm(&mut self) -> Result<(), WaitError> {
        let deadline = Instant::now() + self.options.timeout * 2;
        loop {
            match self.attempt().await {
                Err(WaitError::WrongNode) if Instant::now() < deadline => {
                    self.key_index = (self.key_index + 1) % WATERMARK_KEYS;
                    self.key_is_local = false;
                }
                result => return result,
            }
        }
    }

    /// Writes the current dummy key, waits for it to replicate, and checks that the server is still
    /// the primary.
    async fn attempt(&mut self) -> Result<(), WaitError> {
        let unconfirmed = |text: String| Err(WaitError::Unconfirmed(text));
        // A node may have only the slot of one partition, or only other slots while its first
        // partition arrives.
        let redis_key = match (
            &self.options.namespace,
            self.key_index / 2,
            self.key_index % 2,
        ) {
            (namespace, number, 0) => format!("{namespace}:watermark:{number}"),
            (namespace, number, _) => {
                Partition::new(namespace, number % PARTITIONS).key("watermark")
            }
        };
        let mut watermark = cmd("EVAL");
        watermark
            .arg(WATERMARK_SCRIPT)
            .arg(1)
            .arg(redis_key)
            .arg(WATERMARK_TTL_MS);
        if !self.key_is_local {
            // Test a new key on its own, to avoid a pointless `WAIT` if it is redirected.
            check_reply(
                round_trip(
                    self.options.timeout,
                    self.connection.send_packed_command(&watermark),
                )
                .await?,
            )?;
            self.key_is_local = true;
        }
        let mut commands = Pipeline::new();
        commands.add_command(watermark);
        // A timeout of zero would wait forever.
        commands
            .cmd("WAIT")
            .arg(self.options.wait_replicas)
            .arg(self.options.timeout.as_millis().max(1) as u64);
        commands.cmd("INFO").arg("replication");
        let send = self
            .connection
            .send_packed_commands(&commands, 0, commands.len());
        let mut replies = round_trip(self.options.timeout * 2, send)
            .await?
            .into_iter()
            .map(check_reply);
        let (Some(written), Some(waited), Some(info)) =
            (replies.next(), replies.next(), replies.next())
        else {
            return unconfirmed("unexpected Redis reply to WAIT pipeline".to_owned());
        };
        written?;
        let confirmed: u32 =
            from_redis_value(waited?).map_err(|error| WaitError::Unconfirmed(error.to_string()))?;
        let info: String =
            from_redis_value(info?).map_err(|error| WaitError::Unconfirmed(error.to_string()))?;
        if info_field(&info, "role") != Some("master")
            || info_field(&info, "master_replid") != Some(&self.replication_id)
        {
            return Err(WaitError::RoleChanged);
        }
        if confirmed < self.options.wait_replicas {
            return unconfirmed(format!(
                "{confirmed} of {} replicas (store.wait_replicas) confirmed a write within {:?}",
                self.options.wait_replicas, self.options.timeout
            ));
        }
        Ok(())
    }

    /// Updates `last_error`, and logs failures (rate-limited) and recovery.
    fn record_result(&mut self, confirmation: &Confirmation) {
        let mut last_error = self.last_error.lock();
        let Err(error) = confirmation else {
            *last_error = None;
            if self.error_log.reset().is_some() {
                tracing::info!("replicas confirm writes again: new keys are accepted");
            }
            return;
        };
        *last_error = Some(error.to_string());
        if !self.error_log.allow() {
            return;
        }
        if let WaitError::Forbidden(_) = error {
            tracing::error!(
                "new keys are rejected because waiting for replicas is not permitted: {error}"
            );
        } else {
            tracing::error!("new keys are rejected: {error}. Check the Redis replicas");
        }
    }
}

async fn round_trip<T>(
    limit: Duration,
    send: impl Future<Output = Result<T, RedisError>>,
) -> Result<T, WaitError> {
    let reply = timeout(limit, send)
        .await
        .map_err(|_| WaitError::TimedOut)?;
    reply.map_err(|error| WaitError::Unconfirmed(error.to_string()))
}

/// Converts an error reply into a [`WaitError`].
fn check_reply(reply: Value) -> Result<Value, WaitError> {
    reply.extract_error().map_err(|error| {
        let text = errors::rejection_message(&error).unwrap_or_else(|| error.to_string());
        match error.code() {
            Some("MOVED" | "ASK" | "TRYAGAIN") => WaitError::WrongNode,
            Some("NOPERM") => WaitError::Forbidden(text),
            // `UNBLOCKED` means that the role changed during `WAIT`.
            Some("READONLY" | "MASTERDOWN" | "UNBLOCKED") => WaitError::RoleChanged,
            Some(_) | None => WaitError::Unconfirmed(text),
        }
    })
}
