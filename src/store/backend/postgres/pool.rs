//! Runs statements on pooled connections, within a deadline, and decides what each failure proves.
//!
//! The deadlines are enforced here, because the server's `statement_timeout` does not cover the
//! wait for a synchronous standby.
//!
//! A [`Session`] is one use of a pooled connection. A statement is *abandoned* if its session ends
//! before the result arrives, because it timed out or its caller was cancelled. A *pooler* is an
//! external proxy such as PgBouncer, and not the pool in this file.

use std::{
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use deadpool::{
    Runtime,
    managed::{self, Metrics, Object, PoolError, QueueMode, RecycleError, RecycleResult},
};
use futures_util::FutureExt;
use parking_lot::Mutex;
use tokio::{runtime::Handle, sync::Semaphore, time::timeout};
use tokio_postgres::{
    Client, Error, Row,
    error::{Severity, SqlState},
    types::{ToSql, Type},
};

use super::{
    connect::{ConnectError, Connection, Connector, describe_error},
    server::{FAILOVER_REMEDY, FAILOVER_RISK},
};
use crate::{
    store::{StoreError, checks::suspension::SuspendReason},
    telemetry::LogLimiter,
};

/// How long an abandoned statement may go on before it is cancelled.
const CANCEL_AFTER: Duration = Duration::from_secs(1);

/// How long the cancellation may take.
const CANCEL_TIMEOUT: Duration = Duration::from_millis(500);

/// A statement gets one more `store.timeout` for each multiple of this number of bytes that it
/// transfers. From this size on, its connection is also closed afterwards.
const LARGE_TRANSFER: usize = 2 << 20;

/// The `size` to pass to [`Pool::query`] for a statement that transfers no whole record. Any size
/// below [`LARGE_TRANSFER`] has the same effect.
pub(super) const SMALL_TRANSFER: usize = 0;

/// The parameters of a statement. Giving their types saves the round trip that would prepare it.
pub(super) type Params<'a> = [(&'a (dyn ToSql + Sync), Type)];

/// The connections to the primary. Clones share the same connections.
#[derive(Clone)]
pub(super) struct Pool {
    connections: managed::Pool<Manager>,
}

impl Pool {
    /// Returns an empty pool, which opens connections when they are needed.
    pub(super) fn new(connector: Connector) -> Self {
        let max_connections = connector.address.max_connections;
        let wait_timeout = connector.timeout;
        let manager = Manager {
            connector,
            readers: Semaphore::new(max_connections.div_ceil(2)),
            generation: AtomicU64::new(0),
            problems: Mutex::default(),
        };

        let connections = managed::Pool::builder(manager)
            .max_size(max_connections)
            .queue_mode(QueueMode::Lifo)
            .runtime(Runtime::Tokio1)
            .wait_timeout(Some(wait_timeout))
            .build()
            .expect("invariant: a runtime is set");
        Self { connections }
    }

    /// Opens the first connection.
    pub(super) async fn connect(&self) -> Result<(), ConnectError> {
        // Only an error from connecting matters. On success, the connection stays in the pool.
        let connection = self.connections.get().await;
        if let Err(PoolError::Backend(error)) = connection {
            return Err(error);
        }
        Ok(())
    }

    /// Waits up to `store.timeout` for a connection, and then runs a statement that transfers about
    /// `size` bytes.
    pub(super) async fn query(
        &self,
        sql: &str,
        params: &Params<'_>,
        size: usize,
    ) -> Result<Vec<Row>, StoreError> {
        let session = self.get().await?;
        session.query(sql, params, size).await
    }

    /// Runs a small read like [`query`](Self::query), but on at most half of the connections. Any
    /// number of duplicate requests can read at once, and writes must not queue behind them.
    pub(super) async fn read(
        &self,
        sql: &str,
        params: &Params<'_>,
    ) -> Result<Vec<Row>, StoreError> {
        let wait_for_turn = timeout(self.timeout(), async {
            let permit = self.manager().readers.acquire().await;
            let session = self.get().await;
            (permit, session)
        });
        let (_permit, session) = wait_for_turn.await.map_err(|_| self.unavailable())?;

        session?.query(sql, params, SMALL_TRANSFER).await
    }

    /// Waits up to `store.timeout` for a connection.
    pub(super) async fn get(&self) -> Result<Session, StoreError> {
        let connections = self.connections.clone();
        // The error is dropped here, because `Manager::create` has saved any failure to connect,
        // and `unavailable` reports it.
        let mut checkout = Box::pin(async move { connections.get().await.ok() });

        // An idle connection is ready at the first poll, which saves spawning a task.
        let connection = match checkout.as_mut().now_or_never() {
            Some(connection) => connection,
            None => {
                // In its own task, a slow login can finish after this request has timed out. Later
                // requests then use that connection.
                let task = tokio::spawn(checkout);
                match timeout(self.timeout(), task).await {
                    Ok(Ok(connection)) => connection,
                    Ok(Err(_)) | Err(_) => None,
                }
            }
        };
        let Some(connection) = connection else {
            return Err(self.unavailable());
        };

        Ok(Session {
            pool: self.clone(),
            connection: Some(connection),
            is_running: AtomicBool::new(false),
        })
    }

    /// Returns the error for a statement that got no connection.
    pub(super) fn unavailable(&self) -> StoreError {
        let problems = self.manager().problems.lock();
        let Some(connect_error) = &problems.connect_error else {
            // Every connection is in use, or a login is slow.
            return StoreError::Busy;
        };

        // While other connections are open, the failure to open one more counts as overload. It
        // must not be reported as `Unreachable`, which could let a request bypass the store.
        let has_open_connections = self.connections.status().size > 0;
        if has_open_connections {
            StoreError::Busy
        } else if problems.is_unreachable {
            StoreError::Unreachable(connect_error.clone().into())
        } else {
            StoreError::Refused(connect_error.clone())
        }
    }

    /// Returns the error for work that the server has rolled back with this SQLSTATE `code`. The
    /// codes are listed at <https://www.postgresql.org/docs/current/errcodes-appendix.html>.
    pub(super) fn rolled_back(&self, code: &str, message: &str) -> StoreError {
        const INVALID_TRANSACTION_STATE: &str = "25";
        const INVALID_SCHEMA_NAME: &str = "3F";
        const SERIALIZATION_FAILURE_OR_DEADLOCK: &str = "40";
        const MISSING_OBJECT_OR_PRIVILEGE: &str = "42";
        const INSUFFICIENT_RESOURCES: &str = "53";

        let state = SqlState::from_code(code);
        // The first two characters of a code are its class.
        let class = code.get(..2);

        if class == Some(SERIALIZATION_FAILURE_OR_DEADLOCK) || state == SqlState::LOCK_NOT_AVAILABLE
        {
            // Another writer has the row, so a retry may succeed.
            return StoreError::Busy;
        }
        if state == SqlState::READ_ONLY_SQL_TRANSACTION {
            // A new connection may be able to write, because the server may have been demoted, or
            // only this session may be read-only.
            self.close_connections();
            self.log_failure(message);
            return StoreError::ReadOnly(message.to_owned());
        }

        self.log_failure(message);
        if state == SqlState::DISK_FULL {
            return StoreError::Suspended(SuspendReason::Full);
        }
        match class {
            Some(
                INVALID_TRANSACTION_STATE
                | INVALID_SCHEMA_NAME
                | MISSING_OBJECT_OR_PRIVILEGE
                | INSUFFICIENT_RESOURCES,
            ) => StoreError::Refused(message.to_owned()),
            // This includes class 08, with which a pooler reports a lost server connection.
            Some(_) | None => StoreError::Indeterminate(message.into()),
        }
    }

    /// Closes the idle connections, and keeps those in use from being used again.
    pub(super) fn close_connections(&self) {
        self.manager().generation.fetch_add(1, Relaxed);
        let removed = self.connections.retain(|_, _| false);
        drop(removed);
    }

    pub(super) fn connector(&self) -> &Connector {
        &self.manager().connector
    }

    /// Returns `store.timeout`.
    pub(super) fn timeout(&self) -> Duration {
        self.connector().timeout
    }

    fn manager(&self) -> &Manager {
        self.connections.manager()
    }

    fn log_failure(&self, message: &str) {
        let should_log = self.manager().problems.lock().failure_log.allow();
        if should_log {
            tracing::warn!("a PostgreSQL statement failed: {message}");
        }
    }
}

/// A connection that is in use. Dropping the session returns it to the pool.
#[must_use]
pub(super) struct Session {
    pool: Pool,
    /// This is `None` only while the session ends.
    connection: Option<Object<Manager>>,
    /// Whether a statement has been sent and its result has not arrived.
    is_running: AtomicBool,
}

impl Session {
    /// Runs a statement that transfers about `size` bytes, which determines its time limit.
    pub(super) async fn query(
        mut self,
        sql: &str,
        params: &Params<'_>,
        size: usize,
    ) -> Result<Vec<Row>, StoreError> {
        let timeouts = u32::try_from(1 + size / LARGE_TRANSFER).unwrap_or(u32::MAX);
        let limit = self.pool.timeout().saturating_mul(timeouts);
        let rows = self.query_within(sql, params, limit).await?;

        // A connection's buffers never shrink, and they do not count towards `limits.body_memory`.
        // Closing the connection frees them.
        if size >= LARGE_TRANSFER
            && let Some(pooled) = self.connection.take()
        {
            close(pooled);
        }
        Ok(rows)
    }

    /// Runs a statement, and waits up to `limit` for its result.
    pub(super) async fn query_within(
        &self,
        sql: &str,
        params: &Params<'_>,
        limit: Duration,
    ) -> Result<Vec<Row>, StoreError> {
        self.run(self.client().query_typed(sql, params), limit)
            .await
    }

    /// Runs a `statement` of [`Self::client`] as its own transaction. Success means that the commit
    /// met `synchronous_commit`.
    pub(super) async fn run<T>(
        &self,
        statement: impl Future<Output = Result<T, Error>>,
        limit: Duration,
    ) -> Result<T, StoreError> {
        // A warning from before this statement says nothing about it.
        self.connection().take_warning();

        self.is_running.store(true, Relaxed);
        let result = timeout(limit, statement).await;
        let has_timed_out = result.is_err();
        // After a timeout, the server may still be running the statement.
        self.is_running.store(has_timed_out, Relaxed);
        let warning = self.connection().take_warning();

        let rows = match result {
            Ok(Ok(rows)) => rows,
            Ok(Err(error)) => return Err(self.failed(&error)),
            Err(_) => return Err(self.indeterminate(format!("no reply within {limit:?}"))),
        };

        // If the wait for a standby is cancelled, the commit succeeds with a warning. That warning
        // has no code of its own, so any warning leaves the result in doubt.
        if let Some(warning) = warning {
            return Err(self.indeterminate(format!("PostgreSQL warned: {warning}")));
        }
        Ok(rows)
    }

    /// Returns the error for a statement that failed.
    fn failed(&self, error: &Error) -> StoreError {
        // Only the severity `ERROR` proves a rollback. A `FATAL` error can follow the commit.
        if let Some(reply) = error.as_db_error()
            && reply.parsed_severity() == Some(Severity::Error)
        {
            return self.pool.rolled_back(reply.code().code(), reply.message());
        }
        self.indeterminate(describe_error(error))
    }

    /// Logs and returns the error for a statement that may or may not have been committed.
    fn indeterminate(&self, message: String) -> StoreError {
        self.pool.log_failure(&message);
        StoreError::Indeterminate(message.into())
    }

    pub(super) fn client(&self) -> &Client {
        &self.connection().client
    }

    fn connection(&self) -> &Connection {
        let pooled = self
            .connection
            .as_ref()
            .expect("invariant: the connection is taken only when the session ends");
        &pooled.connection
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        let Some(pooled) = self.connection.take() else {
            return;
        };
        if !*self.is_running.get_mut() {
            // Dropping `pooled` returns the connection to the pool.
            return;
        }

        match Handle::try_current() {
            Ok(runtime) => {
                runtime.spawn(end_abandoned_statement(self.pool.clone(), pooled));
            }
            Err(_) => close(pooled),
        }
    }
}

/// Keeps the connection of an abandoned statement out of the pool until that statement has ended.
/// If it takes too long, cancels the statement and closes the connection.
///
/// Closing the connection is not enough. A server process that waits for a lock or a standby does
/// not notice that its client has gone, and keeps running. Each timeout would then use up another
/// of the database's `max_connections`.
async fn end_abandoned_statement(pool: Pool, pooled: Object<Manager>) {
    let client = &pooled.connection.client;

    // The server answers the check only after the abandoned statement has ended, so the connection
    // can then return to the pool.
    let checked = timeout(CANCEL_AFTER, client.check_connection()).await;
    if let Ok(Ok(())) = checked {
        return;
    }

    // If the host is gone, each idle connection would otherwise cost another timeout.
    pool.close_connections();

    // The results are ignored, because the connection is closed whether or not this works.
    let cancel_token = client.cancel_token();
    let tls = pool.connector().tls.clone();
    let cancel = async {
        let _ = cancel_token.cancel_query(tls).await;
        // A pooler forwards the cancellation only while the connection is open.
        let _ = client.check_connection().await;
    };
    let _ = timeout(CANCEL_TIMEOUT, cancel).await;
    close(pooled);
}

/// Closes a connection, instead of returning it to the pool.
fn close(pooled: Object<Manager>) {
    drop(Object::take(pooled));
}

/// Opens connections for the pool, and decides whether one can be used again.
struct Manager {
    connector: Connector,
    /// Limits the number of connections that [`Pool::read`] uses.
    readers: Semaphore,
    /// [`Pool::close_connections`] raises this number. Connections that were opened under an
    /// earlier value are not used again.
    generation: AtomicU64,
    problems: Mutex<Problems>,
}

struct PooledConnection {
    connection: Connection,
    /// The value of [`Manager::generation`] when the connection was opened.
    generation: u64,
}

impl managed::Manager for Manager {
    type Type = PooledConnection;
    type Error = ConnectError;

    async fn create(&self) -> Result<PooledConnection, ConnectError> {
        let connected = self.connector.connect().await;

        let mut problems = self.problems.lock();
        problems.record_connect(connected.as_ref().err());
        let connection = connected?;

        let host_count = self.connector.address.hosts.len();
        let has_failover_risk = connection.server.has_failover_risk(host_count);
        if has_failover_risk && !problems.has_failover_risk {
            tracing::warn!("{FAILOVER_RISK}; {FAILOVER_REMEDY}");
        }
        problems.has_failover_risk = has_failover_risk;

        Ok(PooledConnection {
            connection,
            generation: self.generation.load(Relaxed),
        })
    }

    async fn recycle(
        &self,
        pooled: &mut PooledConnection,
        _: &Metrics,
    ) -> RecycleResult<ConnectError> {
        let is_closed = pooled.connection.client.is_closed();
        if is_closed || pooled.generation != self.generation.load(Relaxed) {
            return Err(RecycleError::message("closed"));
        }
        Ok(())
    }
}

/// The latest problems, kept so that they are not logged again for every connection or request.
#[derive(Default)]
struct Problems {
    /// The error of the latest attempt to connect, or `None` if it succeeded.
    connect_error: Option<String>,
    /// Whether that error is [`ConnectError::Unreachable`].
    is_unreachable: bool,
    has_failover_risk: bool,
    /// Limits the warnings about failed statements.
    failure_log: LogLimiter<10>,
}

impl Problems {
    /// Records the `error` of an attempt to connect, or its success, and logs any change.
    fn record_connect(&mut self, error: Option<&ConnectError>) {
        self.is_unreachable = matches!(error, Some(ConnectError::Unreachable(_)));

        let message = error.map(ToString::to_string);
        if message == self.connect_error {
            return;
        }
        match &message {
            Some(message) => tracing::warn!("cannot connect to the store: {message}"),
            None => tracing::info!("connected to the store again"),
        }
        self.connect_error = message;
    }
}
