//! The pool of connections to the primary.

mod session;

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::{Duration, Instant},
};

use deadpool::{
    Runtime,
    managed::{self, Metrics, PoolError, QueueMode, RecycleError, RecycleResult},
};
use futures_util::FutureExt;
use parking_lot::Mutex;
use tokio::{sync::Semaphore, time::timeout};
use tokio_postgres::{
    Row,
    error::SqlState,
    types::{ToSql, Type},
};

pub(super) use self::session::Session;
use super::{
    connect::{Connection, Connector, Schema},
    connect_error::ConnectError,
    server::{FAILOVER_REMEDY, FAILOVER_RISK},
};
use crate::{
    store::{
        BusyReason, StoreError,
        checks::suspension::SuspendReason,
        error::{Refusal, RefusalCause},
    },
    telemetry::LogLimiter,
};

const INVALID_TRANSACTION_STATE: &str = "25";
const INVALID_SCHEMA_NAME: &str = "3F";
const SERIALIZATION_FAILURE_OR_DEADLOCK: &str = "40";
const MISSING_OBJECT_OR_PRIVILEGE: &str = "42";
const INSUFFICIENT_RESOURCES: &str = "53";

/// How often new connections look for a writable server. Each login starts a server process.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);

/// The parameters of a statement. Giving their types saves the round trip that would prepare it.
pub(super) type Params<'a> = [(&'a (dyn ToSql + Sync), Type)];

/// The latest problems, kept to explain why there is no connection, and so that they are not logged
/// again for every connection or request.
#[derive(Default)]
struct Problems {
    /// The error of the latest attempt to connect, or `None` if it succeeded.
    connect_error: Option<ConnectError>,
    /// When connections were last given up because they could not write.
    unwritable_at: Option<Instant>,
    /// Whether the server of the latest connection could lose records in a failover.
    has_failover_risk: bool,
    failure_log: LogLimiter<10>,
}

impl Problems {
    /// Records the `error` of an attempt to connect, or its success, and logs any change.
    fn record_connect(&mut self, error: Option<&ConnectError>) {
        let previous_message = self.connect_error.as_ref().map(|error| &error.message);
        let message = error.map(|error| &error.message);
        if message != previous_message {
            match message {
                Some(message) => tracing::warn!("cannot connect to the store: {message}"),
                None => tracing::info!("connected to the store again"),
            }
        }

        if error.is_some_and(ConnectError::is_failed_check) {
            self.unwritable_at = Some(Instant::now());
        }
        self.connect_error = error.cloned();
    }

    fn was_just_unwritable(&self) -> bool {
        self.unwritable_at
            .is_some_and(|time| time.elapsed() < RECONNECT_INTERVAL)
    }

    /// Repeats the error of a recent attempt to connect that found no writable server.
    fn check_may_connect(&self) -> Result<(), ConnectError> {
        match &self.connect_error {
            Some(error) if error.is_failed_check() && self.was_just_unwritable() => {
                Err(error.clone())
            }
            Some(_) | None => Ok(()),
        }
    }
}

/// Also holds the state that all clones of a [`Pool`] share.
struct Manager {
    connector: Connector,
    /// Limits the number of connections that [`Pool::limited_read`] uses.
    readers: Semaphore,
    /// [`Pool::close_connections`] raises this number. Connections that were opened under an
    /// earlier value are not used again.
    generation: AtomicU64,
    problems: Mutex<Problems>,
}

struct PooledConnection {
    connection: Connection,
    generation: u64,
}

impl managed::Manager for Manager {
    type Type = PooledConnection;
    type Error = ConnectError;

    async fn create(&self) -> Result<PooledConnection, ConnectError> {
        self.problems.lock().check_may_connect()?;

        // The future is boxed, so that it does not enlarge that of every checkout.
        let connected = Box::pin(self.connector.connect(Schema::Create)).await;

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
        let Connection { login, server } = &pooled.connection;
        if login.client.is_closed()
            || self.connector.is_superseded(&server.id)
            || pooled.generation != self.generation.load(Relaxed)
        {
            return Err(RecycleError::message("closed"));
        }
        Ok(())
    }
}

/// The connections to the primary. Clones share the same connections.
#[derive(Clone)]
pub(super) struct Pool {
    connections: managed::Pool<Manager>,
}

impl Pool {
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

    pub(super) async fn connect(&self) -> Result<(), ConnectError> {
        // Only an error from connecting matters. On success, the connection stays in the pool.
        let connection = self.connections.get().await;
        if let Err(PoolError::Backend(error)) = connection {
            return Err(error);
        }
        Ok(())
    }

    /// Waits up to `store.timeout` for a connection.
    pub(super) async fn get(&self) -> Result<Session, StoreError> {
        let connections = self.connections.clone();
        // `Manager::create` has saved any failure to connect in `Problems`, so it is dropped here.
        let mut checkout = Box::pin(async move { connections.get().await.ok() });

        // An idle connection is ready at the first poll, which saves spawning a task.
        let connection = match checkout.as_mut().now_or_never() {
            Some(checked_out) => checked_out,
            None => {
                // In its own task, a slow login can finish after this request has timed out. Later
                // requests then use that connection.
                let task = tokio::spawn(checkout);
                match timeout(self.timeout(), task).await {
                    Ok(Ok(checked_out)) => checked_out,
                    Ok(Err(_)) | Err(_) => None,
                }
            }
        };
        let Some(connection) = connection else {
            return Err(self.no_connection_error());
        };

        Ok(Session::new(self.clone(), connection))
    }

    pub(super) fn no_connection_error(&self) -> StoreError {
        let problems = self.manager().problems.lock();
        let Some(connect_error) = &problems.connect_error else {
            // Every connection is in use, or a login is slow.
            return StoreError::Busy(BusyReason::Overloaded);
        };

        // While other connections are open, the failure to open one more counts as overload. It
        // must not be reported as `Unreachable`, which could let a request bypass the store.
        let has_open_connections = self.connections.status().size > 0;
        if has_open_connections {
            return StoreError::Busy(BusyReason::NoConnection);
        }
        connect_error.to_store_error()
    }

    /// Returns a warning if the server of the latest connection could lose records in a failover.
    pub(super) fn failover_risk(&self) -> Option<String> {
        let has_risk = self.manager().problems.lock().has_failover_risk;
        has_risk.then(|| format!("{FAILOVER_RISK}; {FAILOVER_REMEDY}"))
    }

    /// Runs a statement that transfers little data. The wait for a connection and the statement may
    /// each take `store.timeout`.
    pub(super) async fn query(
        &self,
        sql: &str,
        params: &Params<'_>,
    ) -> Result<Vec<Row>, StoreError> {
        let session = self.get().await?;
        session.query_within(sql, params, self.timeout()).await
    }

    /// Runs a read on at most half of the connections. Any number of concurrent retries can read at
    /// once, and writes must not queue behind them.
    pub(super) async fn limited_read(
        &self,
        sql: &str,
        params: &Params<'_>,
    ) -> Result<Vec<Row>, StoreError> {
        // One timeout covers both waits. The permit is held until the statement has ended.
        let wait_for_turn = timeout(self.timeout(), async {
            let permit = self.manager().readers.acquire().await;
            let session = self.get().await;
            (permit, session)
        });
        let (_permit, session) = wait_for_turn
            .await
            .map_err(|_| self.no_connection_error())?;

        let session = session?;
        session.query_within(sql, params, self.timeout()).await
    }

    /// Converts an error that the server reported with this SQLSTATE `code`. Logs it, unless it
    /// only calls for a retry, and closes the connections if they can no longer write.
    pub(super) fn handle_error_code(&self, code: &str, message: &str) -> StoreError {
        let error = to_store_error(code, message);
        if let StoreError::Busy(_) = error {
            return error;
        }

        if code == SqlState::READ_ONLY_SQL_TRANSACTION.code() {
            self.replace_read_only_connections();
        }
        self.log_failure(message);
        error
    }

    /// Closes the connections, at most once per [`RECONNECT_INTERVAL`]. A new one may be able to
    /// write, because the server may have been demoted, or only a session may be read-only.
    pub(super) fn replace_read_only_connections(&self) {
        let mut problems = self.manager().problems.lock();
        if problems.was_just_unwritable() {
            return;
        }
        problems.unwritable_at = Some(Instant::now());
        drop(problems);

        self.close_connections();
    }

    /// Closes the idle connections, and keeps those in use from being used again.
    pub(super) fn close_connections(&self) {
        self.manager().generation.fetch_add(1, Relaxed);
        drop(self.connections.retain(|_, _| false));
    }

    /// Closes the idle connections to servers that are no longer in use.
    pub(super) fn close_superseded(&self) {
        let connector = self.connector();
        drop(
            self.connections
                .retain(|pooled, _| !connector.is_superseded(&pooled.connection.server.id)),
        );
    }

    pub(super) fn connector(&self) -> &Connector {
        &self.manager().connector
    }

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

/// Converts an [SQLSTATE code](https://www.postgresql.org/docs/current/errcodes-appendix.html). A
/// code with a meaning of its own takes precedence over its class, the first two characters.
fn to_store_error(code: &str, message: &str) -> StoreError {
    let state = SqlState::from_code(code);
    if state == SqlState::LOCK_NOT_AVAILABLE {
        // Another writer has locked the row or the table, so a retry may succeed.
        return StoreError::Busy(BusyReason::Locked);
    }
    if state == SqlState::DISK_FULL {
        return StoreError::Suspended(SuspendReason::Full);
    }

    let refused = |cause| StoreError::Refused(Refusal::new(cause, message));
    if state == SqlState::READ_ONLY_SQL_TRANSACTION {
        return refused(RefusalCause::ReadOnly);
    }
    if state == SqlState::INSUFFICIENT_PRIVILEGE {
        return refused(RefusalCause::Permission);
    }

    // `Busy` and `Refused` say that the statement had no effect. `Indeterminate` leaves that open.
    match code.get(..2) {
        Some(SERIALIZATION_FAILURE_OR_DEADLOCK) => StoreError::Busy(BusyReason::Overloaded),
        Some(INVALID_SCHEMA_NAME | MISSING_OBJECT_OR_PRIVILEGE) => refused(RefusalCause::Unusable),
        Some(INVALID_TRANSACTION_STATE | INSUFFICIENT_RESOURCES) => refused(RefusalCause::Other),
        // This includes class 08, with which a pooler reports a lost server connection.
        Some(_) | None => StoreError::Indeterminate(message.into()),
    }
}
