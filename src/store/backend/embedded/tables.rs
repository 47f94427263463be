//! The schema of the embedded store, and its queries.

use std::time::Duration;

use bytes::Bytes;
use oncegate_core::idempotency::{RecordId, RecordPhase, StoreTime, record::codec};
use rusqlite::{Connection, OptionalExtension, Result, ffi, params};

use super::clock::ClockSample;
use crate::store::backend::{HEAD_LEN, Row, Selection};

/// Record IDs are random, so a table ordered by ID would write a different page for every change.
/// `records` is in insertion (rowid) order instead: concurrent requests share its last pages, and
/// only the ID index is written at random, once per record.
///
/// Times are on the store's clock, in nanoseconds unless noted. Queries name their columns, so that
/// a later release can add some.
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
    CREATE INDEX unresolved ON records (id) WHERE state != 'completed';

    -- One row each. `boot_id` and `since_boot` let a restart within one boot ignore the wall clock.
    CREATE TABLE clock (time INTEGER NOT NULL, boot_id INTEGER, since_boot INTEGER NOT NULL) STRICT;
    CREATE TABLE settings (value BLOB NOT NULL) STRICT;
";

/// Selects the claimed rows. The first condition is redundant, but SQLite needs it to use the
/// partial index.
pub(super) const OPEN_CLAIMS: &str = "SELECT id, updated_at, head, length(tail), NULL FROM records \
     WHERE state != 'completed' AND state = 'claimed'";

/// Bounds the data deleted in one sweep, because SQLite reads every page of a large record to free
/// it.
const MAX_SWEPT_BYTES: i64 = 8 << 20;

/// How much of a large row to read. It is split into a head and a tail, so that writes and listings
/// skip its response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Load {
    Head,
    Full,
}

/// A record ID and its row, or `None` if that has expired.
type Entry = (RecordId, Option<Row>);

/// Returns whether the [`SCHEMA`] has been created.
pub(super) fn exist(connection: &Connection) -> Result<bool> {
    connection
        .prepare("SELECT 1 FROM sqlite_schema")?
        .exists([])
}

/// Returns the row for `id`, unless it has expired by `now`.
pub(super) fn get(
    connection: &Connection,
    id: &RecordId,
    load: Load,
    now: StoreTime,
) -> Result<Option<Row>> {
    let sql = match load {
        Load::Head => "SELECT id, updated_at, head, length(tail), NULL FROM records WHERE id = ?",
        Load::Full => "SELECT id, updated_at, head, length(tail), tail FROM records WHERE id = ?",
    };
    let entry = connection
        .prepare_cached(sql)?
        .query_row([id.0], |row| to_entry(row, now))
        .optional()?;
    Ok(entry.and_then(|(_, row)| row))
}

/// Returns the heads of up to `limit` rows in ID order, starting after `after`.
pub(super) fn list(
    connection: &Connection,
    which: Selection,
    after: Option<RecordId>,
    limit: usize,
    now: StoreTime,
) -> Result<Vec<Entry>> {
    let sql = match which {
        Selection::All => {
            "SELECT id, updated_at, head, length(tail), NULL FROM records WHERE id > ? ORDER BY id"
        }
        Selection::Unresolved => {
            "SELECT id, updated_at, head, length(tail), NULL FROM records INDEXED BY unresolved
             WHERE state != 'completed' AND id > ? ORDER BY id"
        }
    };
    let after = after.as_ref().map_or(&[][..], |id| &id.0);
    connection
        .prepare_cached(sql)?
        .query_map([after], |row| to_entry(row, now))?
        .take(limit)
        .collect()
}

pub(super) fn open_claims(connection: &Connection, now: StoreTime) -> Result<Vec<Entry>> {
    connection
        .prepare(OPEN_CLAIMS)?
        .query_map([], |row| to_entry(row, now))?
        .collect()
}

/// Decodes the columns `id, updated_at, head, length(tail), tail`. A query that skips the tail
/// selects `NULL` for it.
fn to_entry(row: &rusqlite::Row<'_>, now: StoreTime) -> Result<Entry> {
    let (id, idle) = (
        RecordId(row.get(0)?),
        now.since(StoreTime(from_nanos(row.get(1)?))),
    );
    let (head, tail) = (
        row.get_ref(2)?.as_blob()?,
        row.get_ref(4)?.as_blob_or_null()?.unwrap_or_default(),
    );
    let length = head.len() + row.get::<_, Option<u32>>(3)?.unwrap_or_default() as usize;
    // An unreadable row blocks its key until it is swept.
    let is_expired = codec::decode_header(&id, head).is_ok_and(|header| idle >= header.retention);
    Ok((
        id,
        (!is_expired).then(|| Row {
            bytes: [head, tail].concat().into(),
            length,
            idle: Ok(idle),
        }),
    ))
}

/// Returns the IDs of up to `limit` expired records, including unreadable ones.
pub(super) fn expired(
    connection: &Connection,
    now: StoreTime,
    limit: usize,
) -> Result<Vec<RecordId>> {
    // Without `+ 0`, the query planner would recompile the statement for each new value.
    let sql = "SELECT id, ifnull(length(tail), 0) FROM records WHERE expires_at <= ? + 0 ORDER BY \
         expires_at";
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

/// Deletes a row that [`expired`] returned. Fails if the ID index lacks it, because sweeping would
/// never finish.
pub(super) fn delete_expired(connection: &Connection, id: &RecordId) -> Result<()> {
    put(connection, id, None, StoreTime::default())?;
    if connection.changes() == 0 {
        return Err(rusqlite::Error::SqliteFailure(
            ffi::Error::new(ffi::SQLITE_CORRUPT),
            None,
        ));
    }
    Ok(())
}

/// Writes the encoded record `row` as of `now`, or deletes the row if it is `None`.
pub(super) fn put(
    connection: &Connection,
    id: &RecordId,
    row: Option<&[u8]>,
    now: StoreTime,
) -> Result<()> {
    let Some(row) = row else {
        return connection
            .prepare_cached("DELETE FROM records WHERE id = ?")?
            .execute([id.0])
            .map(drop);
    };
    // Unlike REPLACE, an upsert keeps the rowid and so does not write to the ID index.
    let sql = "INSERT INTO records (id, state, updated_at, expires_at, head, tail) VALUES (?1, ?2, ?3, ?4, ?5, ?6)
               ON CONFLICT (id) DO UPDATE SET state = ?2, updated_at = ?3, expires_at = ?4, head = ?5, tail = ?6";
    let (phase, retention) = codec::decode_header(id, row).map_or(
        (RecordPhase::Unknown, codec::UNREADABLE_RETENTION),
        |header| (header.phase, header.retention),
    );
    let state = if phase == RecordPhase::Running {
        "claimed"
    } else {
        phase.into()
    };
    // Split only a large record. Its head keeps just the prefix that a listing needs to decode.
    let (head, tail) = row.split_at(if row.len() > HEAD_LEN {
        codec::SUMMARY_LEN
    } else {
        row.len()
    });
    let expires_at = to_seconds(StoreTime(now.0.saturating_add(retention))).saturating_add(1);
    let tail = Some(tail).filter(|tail| !tail.is_empty());
    connection.prepare_cached(sql)?.execute(params![
        id.0,
        state,
        to_nanos(now.0),
        expires_at,
        head,
        tail
    ])?;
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
    let sql = "INSERT INTO clock (rowid, time, boot_id, since_boot) VALUES (1, ?1, ?2, ?3)
               ON CONFLICT DO UPDATE SET time = ?1, boot_id = ?2, since_boot = ?3";
    let values = (
        to_nanos(sample.time.0),
        sample.boot_id.map(u64::cast_signed),
        to_nanos(sample.since_boot),
    );
    connection.prepare_cached(sql)?.execute(values).map(drop)
}

/// Returns the encoded [ID settings](crate::store::checks::id_settings).
pub(super) fn settings(connection: &Connection) -> Result<Option<Bytes>> {
    connection
        .query_row("SELECT value FROM settings", [], |row| {
            row.get::<_, Vec<u8>>(0).map(Bytes::from)
        })
        .optional()
}

pub(super) fn set_settings(connection: &Connection, value: &[u8]) -> Result<()> {
    let sql =
        "INSERT INTO settings (rowid, value) VALUES (1, ?1) ON CONFLICT DO UPDATE SET value = ?1";
    connection.execute(sql, [value]).map(drop)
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
