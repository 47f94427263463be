//! The PostgreSQL backend: one row per record, shared by any number of instances.
//!
//! Every statement is a transaction of its own, is not prepared by name and leaves no session state. No lock is held
//! across a round trip, and a pooler in transaction mode works. The write itself is a function in `schema.sql`.

mod connect;
mod inspect;
mod pool;
mod server;

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use tokio::sync::Mutex;
use tokio_postgres::types::{FromSql, Type};

pub(super) use self::inspect::{check_credentials, inspect, read_settings};
use self::{
    connect::{ConnectError, Connector, Schema},
    pool::{Params, Pool, SMALL_TRANSFER},
};
use super::{
    Cursor, Health, OpenError, Page, PostgresAddress, Settings, StoreError,
    backend::{Backend, Change, HEAD_LEN, Part, Row, RowPage, Selection, When, Written},
};
use crate::idempotency::{
    RecordId, State,
    codec::{MAX_MILLIS, MAX_SUMMARY_LEN},
};

const WRITE: &str = "SELECT * FROM oncegate.write($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14, $15)";

/// The columns that [`decode_row`] takes. `$3` is the number of bytes to return.
const ROW: &str = "CASE WHEN expires_at > clock_timestamp() THEN substring(coalesce(record, '') FOR $3) END AS head, \
    coalesce(octet_length(record), 0) AS length, \
    (extract(epoch FROM clock_timestamp() - written_at) * 1000000)::bigint AS idle_us";

// The ID settings: `$2` is the new value and `$3` the expected one. `set_config` makes only this commit synchronous.
const READ_SETTINGS: &str = "SELECT value FROM oncegate.settings WHERE namespace = $1";
const INSERT_SETTINGS: &str = "INSERT INTO oncegate.settings SELECT $1, $2 \
    WHERE $3 IS NULL AND set_config('synchronous_commit', 'on', true) = 'on' ON CONFLICT DO NOTHING RETURNING value";
const UPDATE_SETTINGS: &str = "UPDATE oncegate.settings SET value = $2 \
    WHERE namespace = $1 AND value = $3 AND set_config('synchronous_commit', 'on', true) = 'on' RETURNING value";

/// Deletes up to `$1` expired rows of any namespace. It skips rows that are being written, and does not hold its locks
/// while it waits for a standby.
const DELETE_EXPIRED: &str = "DELETE FROM oncegate.records WHERE ctid = ANY (ARRAY(\
        SELECT ctid FROM oncegate.records WHERE greatest(expires_at, tombstones_expire_at) < now() \
        ORDER BY greatest(expires_at, tombstones_expire_at) LIMIT $1 FOR UPDATE SKIP LOCKED\
    )) RETURNING set_config('synchronous_commit', 'local', true)";
const DELETE_BATCH: u16 = 500;
/// Enough for a batch of large records. No request waits for it.
const DELETE_TIMEOUT: Duration = Duration::from_secs(30);

/// A [`Backend`] on PostgreSQL 14 or later.
pub(super) struct PostgresBackend {
    pool: Pool,
    namespace: String,
    /// Held while expired rows are being deleted.
    deleting: Arc<Mutex<()>>,
}

impl PostgresBackend {
    /// Connects, checks the server, and creates the schema if it is missing. If the server is unreachable, all of that
    /// happens on a later connection.
    pub(super) async fn open(settings: &Settings, address: &PostgresAddress) -> Result<Self, OpenError> {
        let unusable = |error: ConnectError| OpenError::Unusable(error.to_string());
        let pool = Pool::new(Connector::new(settings, address, Schema::Create).map_err(unusable)?);
        match pool.connect().await {
            Err(error) if !error.is_transient() => return Err(unusable(error)),
            Ok(()) | Err(_) => {}
        }
        Ok(Self { pool, namespace: settings.namespace.clone(), deleting: Arc::default() })
    }

    /// Starts to delete the expired rows in the background, unless that is still in progress.
    fn delete_expired(&self) {
        let Ok(guard) = Arc::clone(&self.deleting).try_lock_owned() else { return };
        let pool = self.pool.clone();
        tokio::spawn(async move {
            let _guard = guard;
            let params: &Params<'_> = &[(&i64::from(DELETE_BATCH), Type::INT8)];
            // The pool logs failures, and the next health check starts over.
            while let Ok(mut session) = pool.get().await {
                let deleted = session.query(DELETE_EXPIRED, params, DELETE_TIMEOUT).await;
                if !deleted.is_ok_and(|rows| rows.len() == usize::from(DELETE_BATCH)) {
                    break;
                }
            }
        });
    }
}

#[async_trait]
impl Backend for PostgresBackend {
    async fn write(&self, id: &RecordId, when: When<'_>, change: &Change<'_>) -> Result<Written, StoreError> {
        let (phases, min_unknown_for, expected_head): (Vec<&str>, _, _) = match when {
            When::Matches(when) => (when.phases.iter().map(Into::into).collect(), when.min_unknown_for, None),
            When::HasHead(head) => (Vec::new(), Duration::ZERO, Some(head)),
        };
        let (token, record) = (when.token(), change.row.as_ref().map(|row| row.record));
        let bytes = change.row.as_ref().map(|row| &row.bytes[..]);
        let state = record.map(|record| match record.state {
            State::Claimed => "claimed",
            State::Unknown { .. } => "unknown",
            State::Completed(_) => "completed",
        });
        // The arguments of `oncegate.write`: the row's key, the condition, the new row (times in ms), two options.
        let params: &Params<'_> = &[
            (&self.namespace, Type::TEXT),
            (&&id.0[..], Type::BYTEA),
            (&phases, Type::TEXT_ARRAY),
            (&token.as_ref().map(|token| &token.0[..]), Type::BYTEA),
            (&micros(min_unknown_for), Type::INT8),
            (&expected_head, Type::BYTEA),
            (&state, Type::TEXT),
            (&record.map(|record| &*record.route.0), Type::TEXT),
            (&record.map(|record| &record.token.0[..]), Type::BYTEA),
            (&record.map(|record| micros(Duration::from_millis(record.started_at.0)) / 1000), Type::INT8),
            (&record.map(|record| micros(record.lease) / 1000), Type::INT8),
            (&record.map(|record| micros(record.retention) / 1000), Type::INT8),
            (&bytes, Type::BYTEA),
            (&change.kind.needs_replication(), Type::BOOL),
            (&change.kind.leaves_tombstone(), Type::BOOL),
        ];
        // The pool extends the timeout for a large transfer.
        let transfer_size = bytes.map_or(SMALL_TRANSFER, <[u8]>::len);
        let rows = self.pool.query(WRITE, params, transfer_size).await?;
        let row = rows.first().ok_or_else(unexpected_reply)?;
        match column(row, "result")? {
            "created" => Ok(Written::Created),
            "changed" => Ok(Written::Changed),
            "conflict" => Ok(Written::Conflict(decode_row(row)?)),
            _ => Err(unexpected_reply()),
        }
    }

    async fn read(&self, id: &RecordId, part: Part<'_>) -> Result<Option<Row>, StoreError> {
        let size = match part {
            Part::Head => HEAD_LEN,
            Part::Full(head) => head.length,
        };
        let sql = format!("SELECT {ROW} FROM oncegate.records WHERE namespace = $1 AND id = $2");
        let params: &Params<'_> =
            &[(&self.namespace, Type::TEXT), (&&id.0[..], Type::BYTEA), (&int4(size), Type::INT4)];
        self.pool.query(&sql, params, size).await?.first().map_or(Ok(None), decode_row)
    }

    async fn scan(&self, which: Selection, from: &Cursor, limit: usize) -> Result<Option<RowPage>, StoreError> {
        let after: &[u8] = match from {
            Cursor::Start => &[],
            Cursor::After(id) => &id.0,
            Cursor::Scan { .. } => return Ok(None),
        };
        let filter = match which {
            Selection::All => "",
            Selection::Unresolved => "AND state IN ('claimed', 'unknown')",
        };
        // Expired rows count towards the limit, which bounds the work. One more row shows that a page follows.
        let sql = format!(
            "SELECT id, {ROW} FROM oncegate.records WHERE namespace = $1 AND id > $2 {filter} \
                 ORDER BY id LIMIT $4 + 1"
        );
        let params: &Params<'_> = &[
            (&self.namespace, Type::TEXT),
            (&after, Type::BYTEA),
            (&int4(MAX_SUMMARY_LEN), Type::INT4),
            (&int4(limit), Type::INT4),
        ];
        let rows = self.pool.query(&sql, params, SMALL_TRANSFER).await?;
        let mut page = Page { records: Vec::new(), next: None, is_complete: true };
        for row in rows.iter().take(limit) {
            let id = RecordId(column::<&[u8]>(row, "id")?.try_into().map_err(|_| unexpected_reply())?);
            page.records.extend(decode_row(row)?.map(|row| (id, row)));
            page.next = (rows.len() > limit).then_some(Cursor::After(id));
        }
        Ok(Some(page))
    }

    async fn swap_settings(&self, expected: Option<&[u8]>, new: Option<&[u8]>) -> Result<Option<Bytes>, StoreError> {
        let params: &Params<'_> = &[(&self.namespace, Type::TEXT), (&new, Type::BYTEA), (&expected, Type::BYTEA)];
        let mut rows = Vec::new();
        if new.is_some() {
            let sql = if expected.is_some() { UPDATE_SETTINGS } else { INSERT_SETTINGS };
            rows = self.pool.query(sql, params, SMALL_TRANSFER).await?;
        }
        // Nothing was written, so read the value. Only a separate statement sees a concurrent writer's row.
        if rows.is_empty() {
            rows = self.pool.query(READ_SETTINGS, &params[..1], SMALL_TRANSFER).await?;
        }
        rows.first().map(|row| column(row, "value").map(Bytes::copy_from_slice)).transpose()
    }

    /// Also starts the deletion of expired rows, because a running proxy calls this about once per second.
    async fn health(&self) -> Result<Health, StoreError> {
        self.ping().await?;
        self.delete_expired();
        Ok(Health::default())
    }

    async fn ping(&self) -> Result<(), StoreError> {
        let rows = self.pool.query(server::QUERY, &[], SMALL_TRANSFER).await?;
        let server = server::Server::decode(rows.first().ok_or_else(unexpected_reply)?)?;
        // A refusal says why the server must not be used at all. A write obstacle only prevents writes for now.
        let problem = server.refusal().or_else(|| server.schema_refusal());
        if problem.is_some() || server.is_read_only {
            // A new connection repeats these checks, and may find another primary.
            self.pool.close_connections();
        }
        problem.or_else(|| server.write_obstacle()).map_or(Ok(()), |problem| Err(StoreError::Refused(problem)))
    }
}

/// Decodes the columns of [`ROW`]. Returns `None` for an expired row.
fn decode_row(row: &tokio_postgres::Row) -> Result<Option<Row>, StoreError> {
    let Some(head) = column::<Option<&[u8]>>(row, "head")? else { return Ok(None) };
    let length = usize::try_from(column::<i32>(row, "length")?).map_err(|_| unexpected_reply())?;
    // The time is negative after the server's clock has stepped back.
    let idle = Duration::from_micros(u64::try_from(column::<i64>(row, "idle_us")?).unwrap_or(0));
    Ok(Some(Row { bytes: Bytes::copy_from_slice(head), length, idle: Ok(idle) }))
}

fn column<'r, T: FromSql<'r>>(row: &'r tokio_postgres::Row, name: &str) -> Result<T, StoreError> {
    row.try_get(name).map_err(|error| StoreError::Indeterminate(error.into()))
}

fn unexpected_reply() -> StoreError {
    StoreError::Indeterminate("unexpected reply from PostgreSQL".into())
}

/// Converts to microseconds, capped so that a timestamp cannot overflow.
fn micros(time: Duration) -> i64 {
    i64::try_from(time.min(Duration::from_millis(MAX_MILLIS)).as_micros()).unwrap_or(i64::MAX)
}

fn int4(number: usize) -> i32 {
    i32::try_from(number).unwrap_or(i32::MAX)
}
