//! Runs statements on pooled connections, within a deadline, and decides what each failure proves.
//!
//! Deadlines are kept here because `statement_timeout` does not cover the wait for a synchronous
//! standby.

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

/// How long an abandoned statement may go on before it is cancelled, and how long the cancellation
/// may take.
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
        let readers = Semaphore::new(size.div_ceil(2));
        let manager = Manager {
            connector,
            readers,
            generation: AtomicU64::new(0),
            latest: Mutex::default(),
        };
        let builder = managed::Pool::builder(manager)
            .max_size(size)
            .queue_mode(QueueMode::Lifo);
        Self(
            builder
                .runtime(Runtime::Tokio1)
                .wait_timeout(Some(wait))
                .build()
                .expect("invariant: a runtime is set"),
        )
    }

    /// Opens the first connection.
    pub(super) async fn connect(&self) -> Result<(), ConnectError> {
        if let Err(PoolError::Backend(error)) = self.0.get().await {
            Err(error)
        } else {
            Ok(())
        }
    }

    /// Waits up to `store.timeout` for a connection, and then runs a statement that transfers about
    /// `size` bytes.
    pub(super) async fn query(
        &self,
        sql: &str,
        params: &Params<'_>,
        size: usize,
    ) -> Result<Vec<Row>, StoreError> {
        self.get().await?.query(sql, params, size).await
    }

    /// Like [`query`](Self::query), but on at most half of the connections. Any number of
    /// duplicates can read at once, and a batch of writes must not queue behind them.
    pub(super) async fn read(
        &self,
        sql: &str,
        params: &Params<'_>,
    ) -> Result<Vec<Row>, StoreError> {
        let turn = timeout(self.timeout(), async {
            (self.0.manager().readers.acquire().await, self.get().await)
        });
        let (_permit, session) = turn.await.map_err(|_| self.unavailable())?;
        session?.query(sql, params, SMALL_TRANSFER).await
    }

    /// Waits up to `store.timeout` for a connection.
    pub(super) async fn get(&self) -> Result<Session, StoreError> {
        let pool = self.0.clone();
        let mut get = Box::pin(async move { pool.get().await.ok() });
        let connection = match (&mut get).now_or_never() {
            Some(connection) => connection,
            // A task of its own lets a slow login finish, for the benefit of later requests.
            None => timeout(self.timeout(), tokio::spawn(get))
                .await
                .ok()
                .and_then(|task| task.ok()?),
        };
        let connection = connection.ok_or_else(|| self.unavailable())?;
        Ok(Session {
            pool: self.clone(),
            connection: Some(connection),
            is_running: AtomicBool::new(false),
        })
    }

    /// Returns the error for a statement that got no connection.
    pub(super) fn unavailable(&self) -> StoreError {
        // The store is only busy if other connections are open, or if a login is merely slow.
        let latest = self.0.manager().latest.lock();
        match &latest.error {
            Some(_) if self.0.status().size > 0 => StoreError::Busy,
            Some(error) if latest.is_unreachable => StoreError::Unreachable(error.clone().into()),
            Some(refusal) => StoreError::Refused(refusal.clone()),
            None => StoreError::Busy,
        }
    }

    pub(super) fn connector(&self) -> &Connector {
        &self.0.manager().connector
    }

    /// Returns `store.timeout`.
    pub(super) fn timeout(&self) -> Duration {
        self.connector().timeout
    }

    /// Returns the error for work that the server has rolled back with this SQLSTATE `code`.
    pub(super) fn rolled_back(&self, code: &str, message: &str) -> StoreError {
        let state = SqlState::from_code(code);
        // The class is the first two characters. 40 is a serialization failure or deadlock.
        let class = code.get(..2);
        if class == Some("40") || state == SqlState::LOCK_NOT_AVAILABLE {
            // Another writer has the row, so a retry may succeed.
            return StoreError::Busy;
        }
        // The server may have been demoted, or only this session may be read-only.
        if state == SqlState::READ_ONLY_SQL_TRANSACTION {
            self.close_connections();
        }
        self.log_failure(message);
        match class {
            _ if state == SqlState::DISK_FULL => StoreError::Suspended(SuspendReason::Full),
            _ if state == SqlState::READ_ONLY_SQL_TRANSACTION => {
                StoreError::ReadOnly(message.to_owned())
            }
            // An invalid transaction state, a missing schema, object or privilege, or no memory.
            Some("25" | "3F" | "42" | "53") => StoreError::Refused(message.to_owned()),
            // This includes class 08, with which a pooler reports a lost server connection.
            Some(_) | None => StoreError::Indeterminate(message.into()),
        }
    }

    fn log_failure(&self, message: &str) {
        if self.0.manager().latest.lock().failure_log.allow() {
            tracing::warn!("a PostgreSQL statement failed: {message}");
        }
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
    is_running: AtomicBool,
}

impl Session {
    /// Runs a statement that transfers about `size` bytes.
    pub(super) async fn query(
        mut self,
        sql: &str,
        params: &Params<'_>,
        size: usize,
    ) -> Result<Vec<Row>, StoreError> {
        let timeouts = u32::try_from(1 + size / LARGE_TRANSFER).unwrap_or(u32::MAX);
        let rows = self
            .query_within(sql, params, self.pool.timeout().saturating_mul(timeouts))
            .await?;
        if size >= LARGE_TRANSFER {
            // Close the connection, because its buffers never shrink and are outside
            // `limits.body_memory`.
            drop(self.connection.take().map(Object::take));
        }
        Ok(rows)
    }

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
        // Discard any warning from before this statement.
        self.connection().take_warning();
        self.is_running.store(true, Relaxed);
        let result = timeout(limit, statement).await;
        // After a timeout, the server may still be running the statement.
        self.is_running.store(result.is_err(), Relaxed);
        let message = match (result, self.connection().take_warning()) {
            (Ok(Ok(rows)), None) => return Ok(rows),
            // A commit whose wait for a standby is cancelled succeeds, with a warning that has no
            // code of its own.
            (Ok(Ok(_)), Some(warning)) => format!("PostgreSQL warned: {warning}"),
            (Ok(Err(error)), _) => match error.as_db_error() {
                // Only an `ERROR` proves a rollback. A `FATAL` one can follow the commit.
                Some(error) if error.parsed_severity() == Some(Severity::Error) => {
                    return Err(self.pool.rolled_back(error.code().code(), error.message()));
                }
                Some(_) | None => describe_error(&error),
            },
            (Err(_), _) => format!("no reply within {limit:?}"),
        };
        self.pool.log_failure(&message);
        Err(StoreError::Indeterminate(message.into()))
    }

    pub(super) fn client(&self) -> &Client {
        &self.connection().client
    }

    fn connection(&self) -> &Connection {
        &self
            .connection
            .as_ref()
            .expect("invariant: the connection is taken only when the session ends")
            .0
    }
}

impl Drop for Session {
    /// Keeps the connection of an abandoned statement out of the pool until that statement has
    /// ended.
    ///
    /// Closing it would not do. A server process that waits for a lock or a standby does not
    /// notice, so each timeout would use up another of the database's `max_connections`.
    fn drop(&mut self) {
        // Dropping an `Object` returns its connection to the pool. `Object::take` removes it from
        // the pool instead.
        let Some(object) = self
            .connection
            .take()
            .filter(|_| *self.is_running.get_mut())
        else {
            return;
        };
        let Ok(runtime) = Handle::try_current() else {
            return drop(Object::take(object));
        };
        let pool = self.pool.clone();
        runtime.spawn(async move {
            let client = &object.0.client;
            // The check is answered only after the abandoned statement has ended, so the connection
            // is then reusable.
            if let Ok(Ok(())) = timeout(CANCEL_AFTER, client.check_connection()).await {
                return;
            }
            // If the host is gone, each idle connection would otherwise cost another timeout.
            pool.close_connections();
            // A pooler forwards the cancellation only while the connection is open.
            let (token, tls) = (client.cancel_token(), pool.connector().tls.clone());
            let cancel = async {
                (
                    token.cancel_query(tls).await,
                    client.check_connection().await,
                )
            };
            let _ = timeout(CANCEL_TIMEOUT, cancel).await;
            drop(Object::take(object));
        });
    }
}

struct Manager {
    connector: Connector,
    /// See [`Pool::read`].
    readers: Semaphore,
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
        let previous = std::mem::replace(
            &mut latest.error,
            result.as_ref().err().map(ToString::to_string),
        );
        match &latest.error {
            error if *error == previous => {}
            Some(error) => tracing::warn!("cannot connect to the store: {error}"),
            None => tracing::info!("connected to the store again"),
        }
        let connection = result?;
        let has_risk = connection
            .server
            .has_failover_risk(self.connector.address.hosts.len());
        let had_risk = std::mem::replace(&mut latest.has_failover_risk, has_risk);
        if has_risk && !had_risk {
            tracing::warn!("{FAILOVER_RISK}; {FAILOVER_REMEDY}");
        }
        Ok((connection, self.generation.load(Relaxed)))
    }

    async fn recycle(
        &self,
        (connection, generation): &mut Self::Type,
        _: &Metrics,
    ) -> RecycleResult<ConnectError> {
        let is_usable =
            !connection.client.is_closed() && *generation == self.generation.load(Relaxed);
        if is_usable {
            Ok(())
        } else {
            Err(RecycleError::message("closed"))
        }
    }
}
