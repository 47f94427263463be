//! The schema of the embedded store, and its queries.

use std::time::Duration;

use bytes::Bytes;
use rusqlite::{Connection, OptionalExtension, Result, ffi, params};

use super::{
    clock::ClockSample,
    row::{Load, NewRow, Row},
};
use crate::{
    idempotency::{RecordId, StoreTime},
    store::listing::Selection,
};

/// Record IDs are random, so a table ordered by ID would write a different page for every change. `records` is in
/// insertion (rowid) order instead: concurrent requests share its last pages, and only the ID index is written at
/// random, once per record.
///
/// Times are on the store's clock, in nanoseconds unless noted.
pub(super) const SCHEMA: &str = "
    CREATE TABLE records (
        id         BLOB NOT NULL UNIQUE,
        state      TEXT NOT NULL,
        updated_at INTEGER NOT NULL,
        expires_at INTEGER NOT NULL, -- seconds, rounded up
        head       BLOB NOT NULL,    -- the encoded record, or the start of a large one
        tail       BLOB              -- the rest; last, so that reading the other columns skips its pages
    ) STRICT;
    CREATE INDEX records_by_expiry ON records (expires_at);

    -- One row each.
    CREATE TABLE clock (time INTEGER NOT NULL, boot_id INTEGER, since_boot INTEGER NOT NULL) STRICT;
    CREATE TABLE settings (value BLOB NOT NULL) STRICT;
";

/// Runs at every start, so that a file without the index gets one. Earlier builds had `open_claims` instead.
pub(super) const UNRESOLVED_INDEX: &str = "
    CREATE INDEX IF NOT EXISTS unresolved ON records (id) WHERE state != 'completed';
    DROP INDEX IF EXISTS open_claims;
";

/// SQLite uses a partial index only if the query repeats its condition.
pub(super) const OPEN_CLAIMS: &str =
    "SELECT id, updated_at, head, length(tail), NULL FROM records WHERE state != 'completed' AND state = 'claimed'";

/// Bounds the data deleted in one sweep, because SQLite reads every page of a large record to free it.
const MAX_SWEPT_BYTES: i64 = 8 << 20;

/// Returns the row for `id`, even if it has expired.
pub(super) fn get(connection: &Connection, id: &RecordId, load: Load) -> Result<Option<Row>> {
    let sql = match load {
        Load::Head => "SELECT id, updated_at, head, length(tail), NULL FROM records WHERE id = ?",
        Load::Full => "SELECT id, updated_at, head, length(tail), tail FROM records WHERE id = ?",
    };
    connection.prepare_cached(sql)?.query_row([id.0], to_row).optional()
}

/// Returns the heads of up to `limit` rows in ID order, starting after `after`.
pub(super) fn list(
    connection: &Connection,
    selection: Selection,
    after: Option<RecordId>,
    limit: usize,
) -> Result<Vec<Row>> {
    let sql = match selection {
        Selection::All => "SELECT id, updated_at, head, length(tail), NULL FROM records WHERE id > ? ORDER BY id",
        Selection::Unresolved => {
            "SELECT id, updated_at, head, length(tail), NULL FROM records INDEXED BY unresolved
             WHERE state != 'completed' AND id > ? ORDER BY id"
        }
    };
    let after = after.as_ref().map_or(&[][..], |id| &id.0);
    connection.prepare_cached(sql)?.query_map([after], to_row)?.take(limit).collect()
}

pub(super) fn open_claims(connection: &Connection) -> Result<Vec<Row>> {
    connection.prepare(OPEN_CLAIMS)?.query_map([], to_row)?.collect()
}

fn to_row(row: &rusqlite::Row<'_>) -> Result<Row> {
    let head = row.get_ref(2)?.as_blob()?;
    let tail = row.get_ref(4)?.as_blob_or_null()?.unwrap_or_default();
    Ok(Row {
        id: RecordId(row.get(0)?),
        updated_at: StoreTime(from_nanos(row.get(1)?)),
        bytes: [head, tail].concat().into(),
        is_large: row.get::<_, Option<i64>>(3)?.is_some(),
    })
}

/// Returns the IDs of up to `limit` expired records, including unreadable ones.
pub(super) fn expired(connection: &Connection, now: StoreTime, limit: usize) -> Result<Vec<RecordId>> {
    // With a plain parameter, the query planner would recompile the statement for each new value.
    let sql = "SELECT id, ifnull(length(tail), 0) FROM records WHERE expires_at <= ? + 0 ORDER BY expires_at";
    let mut statement = connection.prepare_cached(sql)?;
    let mut rows = statement.query([to_seconds(now)])?;
    let (mut ids, mut bytes) = (Vec::new(), 0);
    while ids.len() < limit
        && bytes < MAX_SWEPT_BYTES
        && let Some(row) = rows.next()?
    {
        ids.push(RecordId(row.get(0)?));
        bytes += row.get::<_, i64>(1)?;
    }
    Ok(ids)
}

/// Deletes a row that [`expired`] returned. Fails if the ID index lacks it, because sweeping would never finish.
pub(super) fn delete_expired(connection: &Connection, id: &RecordId) -> Result<()> {
    put(connection, id, None)?;
    if connection.changes() == 0 {
        return Err(rusqlite::Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_CORRUPT), None));
    }
    Ok(())
}

/// Writes the row for `id`, or deletes it if `row` is `None`.
pub(super) fn put(connection: &Connection, id: &RecordId, row: Option<&NewRow>) -> Result<()> {
    let Some(row) = row else {
        return connection.prepare_cached("DELETE FROM records WHERE id = ?")?.execute([id.0]).map(drop);
    };
    // Unlike REPLACE, an upsert keeps the rowid and so does not write to the ID index.
    let sql = "INSERT INTO records VALUES (?1, ?2, ?3, ?4, ?5, ?6)
               ON CONFLICT (id) DO UPDATE SET state = ?2, updated_at = ?3, expires_at = ?4, head = ?5, tail = ?6";
    let (head, tail) = row.split();
    let (updated_at, expires_at) = (to_nanos(row.updated_at.0), to_seconds(row.expires_at).saturating_add(1));
    connection.prepare_cached(sql)?.execute(params![id.0, row.state.label(), updated_at, expires_at, head, tail])?;
    Ok(())
}

/// Returns the store's clock as of the last commit.
pub(super) fn clock(connection: &Connection) -> Result<ClockSample> {
    connection.query_row("SELECT time, boot_id, since_boot FROM clock", [], |row| {
        Ok(ClockSample {
            time: StoreTime(from_nanos(row.get(0)?)),
            boot_id: row.get::<_, Option<i64>>(1)?.map(i64::cast_unsigned),
            since_boot: from_nanos(row.get(2)?),
        })
    })
}

pub(super) fn set_clock(connection: &Connection, sample: ClockSample) -> Result<()> {
    let sql = "REPLACE INTO clock (rowid, time, boot_id, since_boot) VALUES (1, ?, ?, ?)";
    let values = (to_nanos(sample.time.0), sample.boot_id.map(u64::cast_signed), to_nanos(sample.since_boot));
    connection.prepare_cached(sql)?.execute(values).map(drop)
}

/// Returns the value of [`Store::swap_settings`](crate::store::Store::swap_settings).
pub(super) fn settings(connection: &Connection) -> Result<Option<Bytes>> {
    connection.query_row("SELECT value FROM settings", [], |row| row.get::<_, Vec<u8>>(0).map(Bytes::from)).optional()
}

pub(super) fn set_settings(connection: &Connection, value: &[u8]) -> Result<()> {
    connection.execute("REPLACE INTO settings (rowid, value) VALUES (1, ?)", [value]).map(drop)
}

fn to_seconds(time: StoreTime) -> i64 {
    i64::try_from(time.0.as_secs()).unwrap_or(i64::MAX)
}

/// Saturates in the year 2262.
fn to_nanos(time: Duration) -> i64 {
    i64::try_from(time.as_nanos()).unwrap_or(i64::MAX)
}

fn from_nanos(nanos: i64) -> Duration {
    Duration::from_nanos(nanos.cast_unsigned())
}
