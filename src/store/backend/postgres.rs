//! The PostgreSQL backend: one row per record, shared by any number of instances.
//!
//! Every statement is a transaction of its own, is not prepared by name and leaves no session
//! state. No lock is held across a round trip, and a pooler in transaction mode works.
//!
//! The session's `search_path` may include a schema that other roles can write to, and a pooler
//! does not let a client change it. A statement must therefore only call a function in
//! `schema.sql`, with no operator or cast of its own.

mod batch;
mod capacity;
mod connect;
mod inspect;
mod pool;
mod server;

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use oncegate_core::idempotency::{
    RecordId,
    record::codec::{MAX_MILLIS, SUMMARY_LEN},
};
use tokio::sync::Mutex;
use tokio_postgres::types::{FromSql, Type};

pub(in crate::store) use self::inspect::{check_credentials, has_tables, inspect};
use self::{
    batch::Batcher,
    capacity::Capacity,
    connect::{ConnectError, Connector, Schema},
    pool::{Params, Pool, SMALL_TRANSFER},
};
use super::{Backend, Change, HEAD_LEN, Part, Row, RowPage, Selection, When, Written};
use crate::store::{
    Cursor, Health, OpenError, Page, PostgresAddress, Settings, StoreError,
    checks::suspension::SuspendReason,
};

const READ: &str = "SELECT * FROM oncegate.read($1, $2, $3)";

/// The number of expired rows that one statement deletes.
const DELETE_BATCH: i32 = 500;
/// Enough for a batch of large records. No request waits for it.
const DELETE_TIMEOUT: Duration = Duration::from_secs(30);

/// A [`Backend`] on PostgreSQL 14 or later.
pub(in crate::store) struct PostgresBackend {
    pool: Pool,
    namespace: String,
    batcher: Batcher,
    capacity: Capacity,
    /// Held while expired rows are being deleted.
    deleting: Arc<Mutex<()>>,
}

impl PostgresBackend {
    /// Connects, checks the server, and creates the schema if it is missing. If the server is
    /// unreachable, all of that happens on a later connection.
    pub(in crate::store) async fn open(
        settings: &Settings,
        address: &PostgresAddress,
    ) -> Result<Self, OpenError> {
        let unusable = |error: ConnectError| OpenError::Unusable(error.to_string());
        let pool = Pool::new(Connector::new(settings, address, Schema::Create).map_err(unusable)?);
        match pool.connect().await {
            Err(error) if !error.is_transient() => return Err(unusable(error)),
            Ok(()) | Err(_) => {}
        }
        let (namespace, capacity) = (settings.namespace.clone(), Capacity::new(settings.max_size));
        Ok(Self {
            batcher: Batcher::start(pool.clone(), namespace.clone()),
            pool,
            namespace,
            capacity,
            deleting: Arc::default(),
        })
    }

    /// Starts to delete the expired rows in the background, unless that is still in progress.
    fn delete_expired(&self) {
        let Ok(guard) = Arc::clone(&self.deleting).try_lock_owned() else {
            return;
        };
        let pool = self.pool.clone();
        tokio::spawn(async move {
            let _guard = guard;
            let (sql, params): (_, &Params<'_>) = (
                "SELECT oncegate.delete_expired($1) AS count",
                &[(&DELETE_BATCH, Type::INT4)],
            );
            // The pool logs failures, and the next health check starts over.
            while let Ok(session) = pool.get().await
                && let Ok(rows) = session.query_within(sql, params, DELETE_TIMEOUT).await
                && rows
                    .first()
                    .is_some_and(|row| matches!(column(row, "count"), Ok(DELETE_BATCH)))
            {
            }
        });
    }

    /// Repeats the checks of a new connection.
    async fn check_server(&self) -> Result<(), StoreError> {
        let session = self.pool.get().await?;
        let reply = session
            .run(
                session.client().simple_query(server::QUERY),
                self.pool.timeout(),
            )
            .await?;
        let server = server::Server::decode(&reply)?;
        drop(session);
        // A refusal says why the server must not be used at all. A write obstacle only prevents
        // writes for now.
        let problem = server
            .refusal(self.pool.connector().assume_durable)
            .or_else(|| server.schema_refusal());
        if problem.is_some() || server.is_read_only {
            // A new connection repeats these checks, and may find another primary.
            self.pool.close_connections();
        }
        problem
            .or_else(|| server.write_obstacle())
            .map_or(Ok(()), |problem| Err(StoreError::Refused(problem)))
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
        if change.kind.starts_execution() {
            self.capacity.check_disk()?;
        }
        let written = self.batcher.write(id, when, change).await;
        if let Err(StoreError::Suspended(SuspendReason::Full)) = written {
            self.capacity
                .record_disk_full(change.row.as_ref().map_or(0, |row| row.bytes.len()));
            // A suspension applies only to claims.
            if !change.kind.starts_execution() {
                return Err(StoreError::Refused(
                    "PostgreSQL has run out of disk space".to_owned(),
                ));
            }
        }
        written
    }

    async fn read(&self, id: &RecordId, part: Part<'_>) -> Result<Option<Row>, StoreError> {
        let size = match part {
            Part::Head => HEAD_LEN,
            Part::Full(head) => head.length,
        };
        let params: &Params<'_> = &[
            (&self.namespace, Type::TEXT),
            (&&id.0[..], Type::BYTEA),
            (&int4(size), Type::INT4),
        ];
        let rows = match part {
            Part::Head => self.pool.read(READ, params).await?,
            // `Store` limits these reads.
            Part::Full(_) => self.pool.query(READ, params, size).await?,
        };
        rows.first().map_or(Ok(None), decode_row)
    }

    async fn scan(
        &self,
        which: Selection,
        from: &Cursor,
        limit: usize,
    ) -> Result<Option<RowPage>, StoreError> {
        let Some(after) = from.in_id_order() else {
            return Ok(None);
        };
        let after = after.as_ref().map_or(&[][..], |id| &id.0);
        // Expired rows count towards the limit, which bounds the work. One more row shows that a
        // page follows.
        let params: &Params<'_> = &[
            (&self.namespace, Type::TEXT),
            (&after, Type::BYTEA),
            (&(which == Selection::Unresolved), Type::BOOL),
            (&int4(SUMMARY_LEN), Type::INT4),
            (&int4(limit + 1), Type::INT4),
            (&millis(self.pool.timeout() / 4), Type::INT8),
        ];
        let rows = self
            .pool
            .query(
                "SELECT * FROM oncegate.scan($1, $2, $3, $4, $5, $6)",
                params,
                SMALL_TRANSFER,
            )
            .await?;
        let mut page = Page {
            records: Vec::new(),
            next: None,
            is_complete: true,
        };
        for row in rows.iter().take(limit) {
            let id = RecordId(
                column::<&[u8]>(row, "id")?
                    .try_into()
                    .map_err(|_| unexpected_reply())?,
            );
            page.records.extend(decode_row(row)?.map(|row| (id, row)));
            page.next =
                (rows.len() > limit || column(row, "is_pause")?).then_some(Cursor::After(id));
        }
        Ok(Some(page))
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
        let rows = self
            .pool
            .query(
                "SELECT oncegate.swap_settings($1, $2, $3) AS value",
                params,
                SMALL_TRANSFER,
            )
            .await?;
        let value: Option<&[u8]> = column(rows.first().ok_or_else(unexpected_reply)?, "value")?;
        Ok(value.map(Bytes::copy_from_slice))
    }

    /// Also starts the deletion of expired rows, because a running proxy calls this about once per
    /// second.
    async fn health(&self) -> Result<Health, StoreError> {
        self.check_server().await?;
        self.delete_expired();
        self.capacity.measure(&self.pool).await
    }

    async fn ping(&self) -> Result<(), StoreError> {
        self.check_server().await?;
        self.capacity.check_disk()
    }
}

/// Decodes the columns of `oncegate.read`. Returns `None` for an expired or absent record.
fn decode_row(row: &tokio_postgres::Row) -> Result<Option<Row>, StoreError> {
    let Some(head) = column::<Option<&[u8]>>(row, "head")? else {
        return Ok(None);
    };
    let length = usize::try_from(column::<i32>(row, "length")?).map_err(|_| unexpected_reply())?;
    // The time is negative after the server's clock has stepped back.
    let idle = Duration::from_micros(u64::try_from(column::<i64>(row, "idle_us")?).unwrap_or(0));
    Ok(Some(Row {
        bytes: Bytes::copy_from_slice(head),
        length,
        idle: Ok(idle),
    }))
}

fn column<'r, T: FromSql<'r>>(row: &'r tokio_postgres::Row, name: &str) -> Result<T, StoreError> {
    row.try_get(name)
        .map_err(|error| StoreError::Indeterminate(error.into()))
}

fn unexpected_reply() -> StoreError {
    StoreError::Indeterminate("unexpected reply from PostgreSQL".into())
}

/// Converts to milliseconds, capped so that a timestamp cannot overflow.
fn millis(time: Duration) -> i64 {
    i64::try_from(time.min(Duration::from_millis(MAX_MILLIS)).as_millis()).unwrap_or(i64::MAX)
}

fn int4(number: usize) -> i32 {
    i32::try_from(number).unwrap_or(i32::MAX)
}
