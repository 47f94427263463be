//! The PostgreSQL backend: one row per record, shared by any number of instances.
//!
//! Every statement is a transaction of its own, is not prepared by name and leaves no session
//! state. No lock is held across a round trip. The backend therefore also works through a
//! connection pooler in transaction mode, such as PgBouncer.
//!
//! PostgreSQL looks up operators and unqualified names in the session's `search_path`. That may
//! include a schema in which another role can define them, and so run code with oncegate's
//! privileges. A pooler does not let a client change the path for its session. A statement must
//! therefore only call a function in `schema.sql`, each of which sets a safe path, or one that it
//! qualifies with `pg_catalog`, and use no operator or cast of its own. A simple query can instead
//! set the path for its transaction.
//!
//! The SQL functions return the requested number of a record's first bytes in the column `head`,
//! even if that is the whole record.

mod address;
mod batch;
mod capacity;
mod connect;
mod connect_error;
mod inspect;
mod pool;
mod server;
mod status;
mod tls_connector;

use std::{collections::HashMap, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use oncegate_core::idempotency::{
    RecordId,
    record::codec::{MAX_MILLIS, SUMMARY_LEN},
};
use tokio::sync::Mutex;
use tokio_postgres::{
    SimpleQueryMessage,
    types::{FromSql, Type},
};
use tokio_util::task::AbortOnDropHandle;

pub(in crate::store) use self::inspect::{check_credentials, comparison, has_tables, inspect};
use self::{
    batch::Batcher,
    capacity::Capacity,
    connect::Connector,
    connect_error::ConnectError,
    pool::{Params, Pool},
    server::Server,
};
use super::{
    Backend, Change, HEAD_LEN, Part, Row, RowPage, Selection, When, Written,
    status::{InstanceId, StatusRead},
};
use crate::store::{
    Cursor, Health, OpenError, Page, PostgresAddress, Settings, StoreError,
    checks::{
        address::{AddressCheck, Comparison},
        suspension::SuspendReason,
    },
    error::{Refusal, RefusalCause},
};

const READ: &str = "SELECT * FROM oncegate.read($1, $2, $3)";
const READ_EACH: &str = "SELECT * FROM pg_catalog.unnest($2) AS id, oncegate.read($1, id, $3)";
const SCAN: &str = "SELECT * FROM oncegate.scan($1, $2, $3, $4, $5, $6)";
const SWAP_SETTINGS: &str = "SELECT oncegate.swap_settings($1, $2, $3) AS value";
const DELETE_EXPIRED: &str = "SELECT oncegate.delete_expired($1) AS count";

const DELETE_BATCH: i32 = 500;

/// The time limit of [`DELETE_EXPIRED`]. It is long enough for a batch of large records, and no
/// request waits for it.
const DELETE_TIMEOUT: Duration = Duration::from_secs(30);

/// A [`Backend`] on PostgreSQL 14 or later.
pub(in crate::store) struct PostgresBackend {
    pool: Pool,
    namespace: String,
    batcher: Batcher,
    capacity: Capacity,
    deleting: Arc<Mutex<()>>,
    _address_watch: Option<AbortOnDropHandle<()>>,
}

impl PostgresBackend {
    /// Connects, checks the server, and creates the schema if it is missing. If the server is
    /// unreachable, all of that happens on a later connection.
    ///
    /// # Errors
    /// Fails if the server cannot be used without a change of configuration.
    pub(in crate::store) async fn open(
        settings: &Settings,
        address: &PostgresAddress,
        address_check: Option<Arc<AddressCheck>>,
    ) -> Result<Self, OpenError> {
        let connector = Connector::new(settings, address, address_check.clone());
        let pool = Pool::new(connector.map_err(open_error)?);

        let connected = pool.connect().await;
        if let Err(error) = connected
            && !error.is_transient()
        {
            return Err(open_error(error));
        }

        let address_watch = match address_check {
            Some(check) => Some(
                check
                    .start(Comparison::new(pool.clone(), settings.timeout))
                    .await?,
            ),
            None => None,
        };

        let namespace = settings.namespace.clone();
        let batcher = Batcher::start(pool.clone(), namespace.clone());
        Ok(Self {
            pool,
            namespace,
            batcher,
            capacity: Capacity::new(settings.max_size),
            deleting: Arc::default(),
            _address_watch: address_watch,
        })
    }

    fn start_deleting_expired(&self) {
        let Ok(guard) = Arc::clone(&self.deleting).try_lock_owned() else {
            return;
        };

        let pool = self.pool.clone();
        tokio::spawn(async move {
            let _guard = guard;
            // The pool logs a failure, and the next health poll starts over.
            let _ = delete_expired(&pool).await;
        });
    }

    /// Repeats the checks of a new connection, and fails if the server does not accept writes.
    /// Closes the connections if the server is unusable or read-only.
    async fn check_server(&self) -> Result<(), StoreError> {
        let session = self.pool.get().await?;
        let statement = session.client().simple_query(server::QUERY);
        let reply = session.run(statement, self.pool.timeout()).await?;
        let server = Server::decode(&reply)?;
        // A pooler can change the server of an open connection.
        if !server.is_read_only {
            self.pool.connector().report(&server.id);
        }
        drop(session);
        self.pool.close_superseded();

        let assume_durable = self.pool.connector().assume_durable;
        let refusal = server
            .refusal(assume_durable)
            .or_else(|| server.schema_refusal());
        if let Some(refusal) = refusal {
            // A new connection repeats these checks, and may find another primary.
            self.pool.close_connections();
            return Err(StoreError::Refused(Refusal::new(
                RefusalCause::Unusable,
                refusal,
            )));
        }

        if server.is_read_only {
            self.pool.replace_read_only_connections();
        }
        if let Some(obstacle) = server.write_obstacle() {
            return Err(StoreError::Refused(obstacle));
        }
        Ok(())
    }
}

#[async_trait]
impl Backend for PostgresBackend {
    async fn write(
        &self,
        id: &RecordId,
        when: When<'_>,
        change: &Change<'_>,
    ) -> Result<Written, StoreError> {
        let is_claim = change.kind.starts_execution();
        if is_claim {
            // Once a write has found the disk full, claims are refused until a test write by
            // `health` succeeds.
            self.capacity.check_disk()?;
        }

        let written = self.batcher.write(id, when, change).await;

        if let Err(StoreError::Suspended(SuspendReason::Full)) = written {
            let size = change.row.as_ref().map_or(0, |row| row.bytes.len());
            self.capacity.record_disk_full(size);

            // `Suspended` means that new claims are refused, so another write needs another error.
            if !is_claim {
                let message = "PostgreSQL has run out of disk space";
                return Err(StoreError::Refused(Refusal::new(
                    RefusalCause::Full,
                    message,
                )));
            }
        }
        written
    }

    async fn read(&self, id: &RecordId, part: Part<'_>) -> Result<Option<Row>, StoreError> {
        let max_bytes = match part {
            Part::Head => HEAD_LEN,
            Part::Full(head) => head.length,
        };
        let params: &Params<'_> = &[
            (&self.namespace, Type::TEXT),
            (&id.0.as_slice(), Type::BYTEA),
            (&int4(max_bytes), Type::INT4),
        ];

        let rows = match part {
            Part::Head => self.pool.limited_read(READ, params).await?,
            // `Store` already limits the number of these reads.
            Part::Full(_) => {
                let session = self.pool.get().await?;
                session.query_sized(READ, params, max_bytes).await?
            }
        };
        rows.first().map_or(Ok(None), decode_row)
    }

    async fn read_heads(&self, ids: &[RecordId]) -> Result<HashMap<RecordId, Row>, StoreError> {
        let ids: Vec<&[u8]> = ids.iter().map(|id| id.0.as_slice()).collect();
        let params: &Params<'_> = &[
            (&self.namespace, Type::TEXT),
            (&ids, Type::BYTEA_ARRAY),
            (&int4(HEAD_LEN), Type::INT4),
        ];

        let rows = self.pool.limited_read(READ_EACH, params).await?;
        decode_records(&rows).map(HashMap::from_iter)
    }

    async fn scan(
        &self,
        which: Selection,
        from: &Cursor,
        limit: usize,
    ) -> Result<Option<RowPage>, StoreError> {
        let Ok(after) = from.last_id() else {
            return Ok(None);
        };

        // The empty byte string sorts before every ID.
        let after_id: &[u8] = match &after {
            Some(id) => &id.0,
            None => &[],
        };
        let only_unresolved = which == Selection::Unresolved;
        // An extra row shows that another page follows.
        let max_rows = limit + 1;
        // After this time, the function returns the rows that it has found so far.
        let max_time = self.pool.timeout() / 4;

        let params: &Params<'_> = &[
            (&self.namespace, Type::TEXT),
            (&after_id, Type::BYTEA),
            (&only_unresolved, Type::BOOL),
            (&int4(SUMMARY_LEN), Type::INT4),
            (&int4(max_rows), Type::INT4),
            (&millis(max_time), Type::INT8),
        ];
        let rows = self.pool.query(SCAN, params).await?;

        decode_page(&rows, limit).map(Some)
    }

    async fn swap_settings(
        &self,
        expected: Option<&[u8]>,
        new: Option<&[u8]>,
    ) -> Result<Option<Bytes>, StoreError> {
        let params: &Params<'_> = &[
            (&self.namespace, Type::TEXT),
            (&expected, Type::BYTEA),
            (&new, Type::BYTEA),
        ];
        let rows = self.pool.query(SWAP_SETTINGS, params).await?;

        let stored: Option<&[u8]> = column(first_row(&rows)?, "value")?;
        Ok(stored.map(Bytes::copy_from_slice))
    }

    async fn swap_settings_read_write(
        &self,
        expected: Option<&[u8]>,
        new: &[u8],
    ) -> Result<Option<Bytes>, StoreError> {
        let namespace = bytea(self.namespace.as_bytes());
        let expected = expected.map_or("NULL".to_owned(), bytea);
        let new = bytea(new);
        let query = format!(
            "SET TRANSACTION READ WRITE;
             SET LOCAL search_path = pg_catalog, pg_temp;
             SELECT encode(
                 oncegate.swap_settings(convert_from({namespace}, 'UTF8'), {expected}, {new}), 'hex'
             )"
        );

        let session = self.pool.get().await?;
        let statement = session.client().simple_query(&query);
        let reply = session.run(statement, self.pool.timeout()).await?;

        let stored = first_value(&reply).map(hex::decode).transpose();
        Ok(stored.map_err(|_| unexpected_reply())?.map(Bytes::from))
    }

    async fn write_status(&self, id: &InstanceId, status: &[u8]) -> Result<(), StoreError> {
        status::write(&self.pool, &self.namespace, id, status).await
    }

    async fn remove_status(&self, id: &InstanceId) -> Result<(), StoreError> {
        status::remove(&self.pool, &self.namespace, id).await
    }

    async fn read_statuses(&self) -> StatusRead {
        status::read(&self.pool, &self.namespace).await
    }

    /// Also starts the deletion of expired rows, because a running proxy calls this about once per
    /// second.
    async fn health(&self) -> Result<Health, StoreError> {
        self.check_server().await?;
        self.start_deleting_expired();
        self.capacity.measure(&self.pool).await
    }

    async fn ping(&self) -> Result<(), StoreError> {
        self.check_server().await?;
        self.capacity.check_disk()
    }

    fn durability_risks(&self) -> Vec<String> {
        Vec::from_iter(self.pool.failover_risk())
    }
}

async fn delete_expired(pool: &Pool) -> Result<(), StoreError> {
    let params: &Params<'_> = &[(&DELETE_BATCH, Type::INT4)];
    loop {
        let session = pool.get().await?;
        let rows = session
            .query_within(DELETE_EXPIRED, params, DELETE_TIMEOUT)
            .await?;

        let deleted: i32 = column(first_row(&rows)?, "count")?;
        if deleted != DELETE_BATCH {
            return Ok(());
        }
    }
}

/// Decodes the first `limit` rows of `oncegate.scan`. Expired records are omitted but count towards
/// the limit, which bounds the work.
fn decode_page(rows: &[tokio_postgres::Row], limit: usize) -> Result<RowPage, StoreError> {
    let visited = &rows[..rows.len().min(limit)];
    let records = decode_records(visited)?;

    let mut next = None;
    if let Some(last) = visited.last() {
        // A scan that runs out of time ends with a row that has `is_pause` set. That row is no
        // record, and its ID is how far the scan got.
        let has_more = rows.len() > limit || column(last, "is_pause")?;
        if has_more {
            next = Some(Cursor::After(decode_id(last)?));
        }
    }

    Ok(Page {
        records,
        next,
        // PostgreSQL's index never lacks a record.
        is_complete: true,
    })
}

fn decode_records(rows: &[tokio_postgres::Row]) -> Result<Vec<(RecordId, Row)>, StoreError> {
    let mut records = Vec::new();
    for row in rows {
        let id = decode_id(row)?;
        if let Some(unexpired) = decode_row(row)? {
            records.push((id, unexpired));
        }
    }
    Ok(records)
}

fn decode_id(row: &tokio_postgres::Row) -> Result<RecordId, StoreError> {
    let bytes: &[u8] = column(row, "id")?;
    let id = bytes.try_into().map_err(|_| unexpected_reply())?;
    Ok(RecordId(id))
}

/// Decodes the columns `head`, `length` and `idle_us`, which `oncegate.read`, `oncegate.scan` and
/// `oncegate.write` all return. Returns `None` for an expired or absent record.
fn decode_row(row: &tokio_postgres::Row) -> Result<Option<Row>, StoreError> {
    let head: Option<&[u8]> = column(row, "head")?;
    let Some(head) = head else {
        return Ok(None);
    };

    let length: i32 = column(row, "length")?;
    let length = usize::try_from(length).map_err(|_| unexpected_reply())?;

    // The idle time is negative after the server's clock has stepped back.
    let idle_micros: i64 = column(row, "idle_us")?;
    let idle = Duration::from_micros(u64::try_from(idle_micros).unwrap_or(0));

    Ok(Some(Row {
        bytes: Bytes::copy_from_slice(head),
        length,
        idle: Ok(idle),
    }))
}

fn first_row(rows: &[tokio_postgres::Row]) -> Result<&tokio_postgres::Row, StoreError> {
    rows.first().ok_or_else(unexpected_reply)
}

/// Returns the first value that a simple query has selected, unless it is null.
fn first_value(reply: &[SimpleQueryMessage]) -> Option<&str> {
    for message in reply {
        if let SimpleQueryMessage::Row(row) = message {
            return row.try_get(0).ok()?;
        }
    }
    None
}

/// Returns `bytes` as an SQL expression, because a simple query has no parameters.
fn bytea(bytes: &[u8]) -> String {
    format!("decode('{}', 'hex')", hex::encode(bytes))
}

fn column<'r, T: FromSql<'r>>(row: &'r tokio_postgres::Row, name: &str) -> Result<T, StoreError> {
    row.try_get(name)
        .map_err(|error| StoreError::Indeterminate(error.into()))
}

fn unexpected_reply() -> StoreError {
    StoreError::Indeterminate("unexpected reply from PostgreSQL".into())
}

fn open_error(error: ConnectError) -> OpenError {
    OpenError::Unusable(error.to_string())
}

/// Converts to milliseconds, capped so that a timestamp cannot overflow.
fn millis(time: Duration) -> i64 {
    let capped = time.min(Duration::from_millis(MAX_MILLIS));
    i64::try_from(capped.as_millis()).unwrap_or(i64::MAX)
}

fn int4(number: usize) -> i32 {
    i32::try_from(number).unwrap_or(i32::MAX)
}
