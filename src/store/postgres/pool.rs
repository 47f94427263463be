//! Runs statements on pooled connections, within a deadline, and decides what each failure proves.
//!
//! Deadlines are kept here because `statement_timeout` does not cover the wait for a synchronous standby.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use deadpool::{
    Runtime,
    managed::{self, Metrics, Object, PoolError, QueueMode, RecycleError, RecycleResult},
};
use parking_lot::Mutex;
use tokio::{runtime::Handle, time::timeout};
use tokio_postgres::{
    Error, Row,
    error::{Severity, SqlState},
    types::{ToSql, Type},
};

use super::{
    connect::{ConnectError, Connection, Connector, describe_error},
    server::{FAILOVER_REMEDY, FAILOVER_RISK},
};
use crate::{
    store::StoreError,
    telemetry::{LogLimiter, log::with_sources},
};

/// How long an abandoned statement may go on before it is cancelled, and how long the cancellation may take.
const CANCEL_AFTER: Duration = Duration::from_secs(1);
const CANCEL_TIMEOUT: Duration = Duration::from_millis(500);

/// A statement gets one more `store.timeout` for every so many bytes that it transfers.
const LARGE_TRANSFER: usize = 2 << 20;
/// The `size` for [`Pool::query`] of a statement that transfers no whole record.
pub(super) const SMALL_TRANSFER: usize = 0;

/// The parameters of a statement. Giving their types saves the round trip that would prepare it.
pub(super) type Params<'a> = [(&'a (dyn ToSql + Sync), Type)];

#[derive(Clone)]
pub(super) struct Pool(managed::Pool<Manager>);

impl Pool {
    pub(super) fn new(connector: Connector) -> Self {
        let (size, wait) = (connector.address.max_connections, connector.timeout);
        let manager = Manager { connector, generation: AtomicU64::new(0), latest: Mutex::default() };
        let builder = managed::Pool::builder(manager).max_size(size).queue_mode(QueueMode::Lifo);
        Self(builder.runtime(Runtime::Tokio1).wait_timeout(Some(wait)).build().expect("invariant: a runtime is set"))
    }

    /// Opens the first connection.
    pub(super) async fn connect(&self) -> Result<(), ConnectError> {
        if let Err(PoolError::Backend(error)) = self.0.get().await { Err(error) } else { Ok(()) }
    }

    /// Waits up to `store.timeout` for a connection, and then runs a statement that transfers about `size` bytes.
    pub(super) async fn query(&self, sql: &str, params: &Params<'_>, size: usize) -> Result<Vec<Row>, StoreError> {
        let timeouts = u32::try_from(1 + size / LARGE_TRANSFER).unwrap_or(u32::MAX);
        let mut session = self.get().await?;
        let rows = session.query(sql, params, self.0.manager().connector.timeout.saturating_mul(timeouts)).await?;
        if size >= LARGE_TRANSFER {
            // Close the connection, because its buffers never shrink and are outside `limits.body_memory`.
            drop(session.connection.take().map(Object::take));
        }
        Ok(rows)
    }

    /// Waits up to `store.timeout` for a connection.
    pub(super) async fn get(&self) -> Result<Session, StoreError> {
        // A task of its own lets a slow login finish, for the benefit of later requests.
        let pool = self.0.clone();
        let task = tokio::spawn(async move { pool.get().await });
        let error = match timeout(self.0.manager().connector.timeout, task).await {
            Ok(Ok(Ok(connection))) => {
                return Ok(Session { pool: self.clone(), connection: Some(connection), is_running: false });
            }
            Ok(Ok(Err(PoolError::Backend(error)))) => error.into(),
            Ok(_) | Err(_) => "timed out connecting to PostgreSQL".into(),
        };
        // The store is only busy if other connections are open, or if a login is merely slow.
        let latest = self.0.manager().latest.lock();
        Err(match &latest.error {
            Some(_) if self.0.status().size > 0 => StoreError::Busy,
            Some(_) if latest.is_unreachable => StoreError::Unreachable(error),
            Some(refusal) => StoreError::Refused(refusal.clone()),
            None => StoreError::Busy,
        })
    }

    /// Closes the idle connections, and keeps those in use from being used again.
    pub(super) fn close_connections(&self) {
        self.0.manager().generation.fetch_add(1, Relaxed);
        drop(self.0.retain(|_, _| false));
    }
}

/// A connection that is in use.
pub(super) struct Session {
    pool: Pool,
    connection: Option<Object<Manager>>,
    /// Whether a statement has been sent and its result has not arrived.
    is_running: bool,
}

impl Session {
    /// Runs one statement as its own transaction. Success means that the commit met `synchronous_commit`.
    pub(super) async fn query(
        &mut self,
        sql: &str,
        params: &Params<'_>,
        limit: Duration,
    ) -> Result<Vec<Row>, StoreError> {
        let (connection, _generation) = &**self.connection.as_ref().ok_or(StoreError::Busy)?;
        // Discard any warning from before this statement.
        connection.take_warning();
        self.is_running = true;
        let result = timeout(limit, connection.client.query_typed(sql, params)).await;
        // After a timeout, the server may still be running the statement.
        self.is_running = result.is_err();
        let error = match (result, connection.take_warning()) {
            (Ok(Ok(rows)), None) => return Ok(rows),
            // A commit whose wait for a standby is cancelled succeeds, with a warning that has no code of its own.
            (Ok(Ok(_)), Some(warning)) => StoreError::Indeterminate(format!("PostgreSQL warned: {warning}").into()),
            (Ok(Err(error)), _) => {
                // The server may have been demoted, or only this session may be read-only.
                if error.code() == Some(&SqlState::READ_ONLY_SQL_TRANSACTION) {
                    self.pool.close_connections();
                }
                classify(&error)
            }
            (Err(_), _) => StoreError::Indeterminate(format!("no reply within {limit:?}").into()),
        };
        if self.pool.0.manager().latest.lock().failure_log.allow() {
            tracing::warn!("a PostgreSQL statement failed: {}", with_sources(&error));
        }
        Err(error)
    }
}

impl Drop for Session {
    /// Keeps the connection of an abandoned statement out of the pool until that statement has ended.
    ///
    /// Closing it would not do. A server process that waits for a lock or a standby does not notice, so each timeout
    /// would use up another of the database's `max_connections`.
    fn drop(&mut self) {
        // Dropping an `Object` returns its connection to the pool. `Object::take` removes it from the pool instead.
        let Some(object) = self.connection.take().filter(|_| self.is_running) else { return };
        let Ok(runtime) = Handle::try_current() else { return drop(Object::take(object)) };
        let pool = self.pool.clone();
        runtime.spawn(async move {
            let client = &object.0.client;
            // The check is answered only after the abandoned statement has ended, so the connection is then reusable.
            if let Ok(Ok(())) = timeout(CANCEL_AFTER, client.check_connection()).await {
                return;
            }
            // If the host is gone, each idle connection would otherwise cost another timeout.
            pool.close_connections();
            // A pooler forwards the cancellation only while the connection is open.
            let (token, tls) = (client.cancel_token(), pool.0.manager().connector.tls.clone());
            let cancel = async { (token.cancel_query(tls).await, client.check_connection().await) };
            let _ = timeout(CANCEL_TIMEOUT, cancel).await;
            drop(Object::take(object));
        });
    }
}

/// Only an `ERROR` from PostgreSQL itself proves a rollback. A `FATAL` one can follow the commit, and a pooler reports
/// a lost server connection as an `ERROR` of class 08. The class is the first two characters of the SQLSTATE code.
fn classify(error: &Error) -> StoreError {
    let rolled_back = error.as_db_error().filter(|error| error.parsed_severity() == Some(Severity::Error));
    match rolled_back.and_then(|error| error.code().code().get(..2)) {
        // Read-only, a missing schema, object or privilege, or no disk space or memory.
        Some("25" | "3F" | "42" | "53") => StoreError::Refused(describe_error(error)),
        // A serialization failure or deadlock. Another writer has the row, so a retry may succeed.
        Some("40") => StoreError::Busy,
        Some(_) | None => StoreError::Indeterminate(describe_error(error).into()),
    }
}

struct Manager {
    connector: Connector,
    /// Connections that were opened under an earlier value are not used again.
    generation: AtomicU64,
    latest: Mutex<Latest>,
}

/// The latest problems, kept so that they are not logged again for every connection or request.
#[derive(Default)]
struct Latest {
    /// The error of the latest attempt to connect, or `None` if it succeeded.
    error: Option<String>,
    /// Whether `error` is [`ConnectError::Unreachable`].
    is_unreachable: bool,
    has_failover_risk: bool,
    failure_log: LogLimiter<10>,
}

impl managed::Manager for Manager {
    /// A connection, and the `generation` in which it was opened.
    type Type = (Connection, u64);
    type Error = ConnectError;

    async fn create(&self) -> Result<Self::Type, ConnectError> {
        let result = self.connector.connect().await;
        let mut latest = self.latest.lock();
        latest.is_unreachable = matches!(result, Err(ConnectError::Unreachable(_)));
        let previous = std::mem::replace(&mut latest.error, result.as_ref().err().map(ToString::to_string));
        match &latest.error {
            error if *error == previous => {}
            Some(error) => tracing::warn!("cannot connect to the store: {error}"),
            None => tracing::info!("connected to the store again"),
        }
        let connection = result?;
        let has_risk = connection.server.has_failover_risk(self.connector.address.hosts.len());
        let had_risk = std::mem::replace(&mut latest.has_failover_risk, has_risk);
        if has_risk && !had_risk {
            tracing::warn!("{FAILOVER_RISK}; {FAILOVER_REMEDY}");
        }
        Ok((connection, self.generation.load(Relaxed)))
    }

    async fn recycle(&self, (connection, generation): &mut Self::Type, _: &Metrics) -> RecycleResult<ConnectError> {
        let is_usable = !connection.client.is_closed() && *generation == self.generation.load(Relaxed);
        if is_usable { Ok(()) } else { Err(RecycleError::message("closed")) }
    }
}
