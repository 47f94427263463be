//! The schema of the embedded store, and its queries.
//!
//! A row of up to [`HEAD_LEN`] bytes is stored whole in the column `head`. A longer one is split so
//! that a query can skip its response: `head` then has just enough to decode everything but the
//! response, and `tail` has the rest.

use std::time::Duration;

use bytes::Bytes;
use oncegate_core::idempotency::{RecordId, RecordPhase, StoreTime, record::codec};
use rusqlite::{Connection, OptionalExtension, Result, ffi, params};

use super::clock::ClockSample;
use crate::store::backend::{HEAD_LEN, Row, Selection};

/// The statements that create the tables.
///
/// Record IDs are random, so a table ordered by ID would write a different page for every change.
/// `records` is in insertion (rowid) order instead: concurrent requests share its last pages, and
/// only the ID index is written at random, once per record.
///
/// Times are on the store's clock, in nanoseconds unless noted. Queries name their columns, so that
/// a later release can add some.
///
/// SQLite stores the text of each `CREATE` statement, so reformatting one changes new database
/// files.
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

/// Returns the whole seconds of `time`, rounded down.
fn to_seconds(time: StoreTime) -> i64 {
    i64::try_from(time.0.as_secs()).unwrap_or(i64::MAX)
}

/// Converts to nanoseconds. For a time since the Unix epoch, the result saturates in the year 2262.
fn to_nanos(time: Duration) -> i64 {
    i64::try_from(time.as_nanos()).unwrap_or(i64::MAX)
}

fn from_nanos(nanos: i64) -> Duration {
    Duration::from_nanos(nanos.cast_unsigned())
}

/// Returns whether the tables of [`SCHEMA`] exist. One transaction creates them all, so any entry
/// in SQLite's catalog shows that.
pub(super) fn exist(connection: &Connection) -> Result<bool> {
    let mut statement = connection.prepare("SELECT 1 FROM sqlite_schema")?;
    statement.exists([])
}

/// Writes the encoded record `row` as of `now`.
pub(super) fn put(
    connection: &Connection,
    id: &RecordId,
    row: &[u8],
    now: StoreTime,
) -> Result<()> {
    // Unlike REPLACE, an upsert keeps the rowid and so does not write to the ID index.
    const UPSERT: &str = "
        INSERT INTO records (id, state, updated_at, expires_at, head, tail)
        VALUES (?1, ?2, ?3, ?4, ?5, ?6)
        ON CONFLICT (id) DO UPDATE
        SET state = ?2, updated_at = ?3, expires_at = ?4, head = ?5, tail = ?6";

    // `oncegate migrate` copies unreadable rows too. They are indexed as unknown outcomes.
    let (phase, retention) = match codec::decode_header(id, row) {
        Ok(header) => (header.phase, header.retention),
        Err(_) => (RecordPhase::Unknown, codec::UNREADABLE_RETENTION),
    };
    // The column `state` is `claimed`, `unknown` or `completed`. The last two are the names of
    // their phases. `decode_header` gives every claim the phase `Running`, whatever its lease.
    let state: &str = if phase == RecordPhase::Running {
        "claimed"
    } else {
        phase.into()
    };

    let updated_at = to_nanos(now.0);
    let retention_end = StoreTime(now.0.saturating_add(retention));
    // The extra second rounds up, so that `expired` never returns a record early.
    let expires_at = to_seconds(retention_end).saturating_add(1);

    let (head, tail) = if row.len() > HEAD_LEN {
        let (head, tail) = row.split_at(codec::SUMMARY_LEN);
        (head, Some(tail))
    } else {
        (row, None)
    };

    let mut statement = connection.prepare_cached(UPSERT)?;
    statement.execute(params![id.0, state, updated_at, expires_at, head, tail])?;
    Ok(())
}

/// One result of a query on the table `records`.
pub(super) struct Entry {
    pub(super) id: RecordId,
    /// This is `None` if the record has expired, but has not been deleted yet.
    pub(super) row: Option<Row>,
}

/// Decodes the columns `id, updated_at, head, length(tail), tail`. A query that skips the tail
/// selects `NULL` in its place.
fn to_entry(columns: &rusqlite::Row<'_>, now: StoreTime) -> Result<Entry> {
    let id = RecordId(columns.get(0)?);
    let updated_at = StoreTime(from_nanos(columns.get(1)?));
    let head = columns.get_ref(2)?.as_blob()?;
    let tail_len: Option<u32> = columns.get(3)?;
    let tail = columns.get_ref(4)?.as_blob_or_null()?.unwrap_or_default();

    let idle = now.since(updated_at);
    let is_expired = match codec::decode_header(&id, head) {
        Ok(header) => idle >= header.retention,
        // An unreadable row is never treated as absent. It blocks its key until it is deleted,
        // at the latest by `delete_expired`.
        Err(_) => false,
    };
    if is_expired {
        return Ok(Entry { id, row: None });
    }

    let row = Row {
        bytes: [head, tail].concat().into(),
        length: head.len() + tail_len.unwrap_or(0) as usize,
        idle: Ok(idle),
    };
    Ok(Entry { id, row: Some(row) })
}

/// How much of a row over [`HEAD_LEN`] bytes to read. Any other row is always read whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Load {
    Head,
    Full,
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
        .query_row([id.0], |columns| to_entry(columns, now))
        .optional()?;
    Ok(entry.and_then(|entry| entry.row))
}

/// Returns the heads of up to `limit` rows in ID order, starting after `after`.
pub(super) fn list(
    connection: &Connection,
    which: Selection,
    after: Option<RecordId>,
    limit: usize,
    now: StoreTime,
) -> Result<Vec<Entry>> {
    const ALL: &str = "
        SELECT id, updated_at, head, length(tail), NULL
        FROM records
        WHERE id > ?
        ORDER BY id";
    const UNRESOLVED: &str = "
        SELECT id, updated_at, head, length(tail), NULL
        FROM records INDEXED BY unresolved
        WHERE state != 'completed' AND id > ?
        ORDER BY id";

    let sql = match which {
        Selection::All => ALL,
        Selection::Unresolved => UNRESOLVED,
    };
    // The empty blob sorts before every ID.
    let after_id: &[u8] = match &after {
        Some(id) => &id.0,
        None => &[],
    };

    connection
        .prepare_cached(sql)?
        .query_map([after_id], |columns| to_entry(columns, now))?
        .take(limit)
        .collect()
}

/// Selects the claimed rows. The first condition is redundant, but SQLite needs it to use the
/// partial index `unresolved`.
pub(super) const OPEN_CLAIMS: &str = "
    SELECT id, updated_at, head, length(tail), NULL
    FROM records
    WHERE state != 'completed' AND state = 'claimed'";

pub(super) fn open_claims(connection: &Connection, now: StoreTime) -> Result<Vec<Entry>> {
    connection
        .prepare(OPEN_CLAIMS)?
        .query_map([], |columns| to_entry(columns, now))?
        .collect()
}

pub(super) fn delete(connection: &Connection, id: &RecordId) -> Result<()> {
    let mut statement = connection.prepare_cached("DELETE FROM records WHERE id = ?")?;
    statement.execute([id.0])?;
    Ok(())
}

/// Bounds the size of the records that [`expired`] returns for deletion, because SQLite reads every
/// page of a record to free it.
const MAX_EXPIRED_BYTES: i64 = 8 << 20;

/// Returns the IDs of up to `limit` expired records, including unreadable ones.
pub(super) fn expired(
    connection: &Connection,
    now: StoreTime,
    limit: usize,
) -> Result<Vec<RecordId>> {
    // Without `+ 0`, SQLite's query planner would recompile the statement for each new value of the
    // parameter.
    const EXPIRED: &str = "
        SELECT id, ifnull(length(tail), 0)
        FROM records
        WHERE expires_at <= ? + 0
        ORDER BY expires_at";

    let mut statement = connection.prepare_cached(EXPIRED)?;
    let mut rows = statement.query([to_seconds(now)])?;

    let mut ids = Vec::new();
    let mut bytes = 0;
    while ids.len() < limit && bytes < MAX_EXPIRED_BYTES {
        let Some(columns) = rows.next()? else {
            break;
        };
        let id = RecordId(columns.get(0)?);
        let tail_len: i64 = columns.get(1)?;

        ids.push(id);
        bytes += tail_len;
    }
    Ok(ids)
}

/// Deletes a row that [`expired`] returned. If nothing is deleted, the index by expiry has a row
/// that the ID index lacks. That is reported as corruption, because `expired` would otherwise
/// return the same row forever.
pub(super) fn delete_expired(connection: &Connection, id: &RecordId) -> Result<()> {
    delete(connection, id)?;

    if connection.changes() == 0 {
        let corrupt = ffi::Error::new(ffi::SQLITE_CORRUPT);
        return Err(rusqlite::Error::SqliteFailure(corrupt, None));
    }
    Ok(())
}

/// Returns the store's clock as of the last commit. SQLite's integers are signed, so `boot_id` is
/// stored as the `i64` with the same bits.
pub(super) fn clock(connection: &Connection) -> Result<ClockSample> {
    connection.query_row(
        "SELECT time, boot_id, since_boot FROM clock",
        [],
        |columns| {
            let time = from_nanos(columns.get(0)?);
            let boot_id: Option<i64> = columns.get(1)?;
            let since_boot = from_nanos(columns.get(2)?);

            Ok(ClockSample {
                time: StoreTime(time),
                boot_id: boot_id.map(i64::cast_unsigned),
                since_boot,
            })
        },
    )
}

pub(super) fn set_clock(connection: &Connection, sample: ClockSample) -> Result<()> {
    const UPSERT: &str = "
        INSERT INTO clock (rowid, time, boot_id, since_boot) VALUES (1, ?1, ?2, ?3)
        ON CONFLICT DO UPDATE SET time = ?1, boot_id = ?2, since_boot = ?3";

    let time = to_nanos(sample.time.0);
    let boot_id = sample.boot_id.map(u64::cast_signed);
    let since_boot = to_nanos(sample.since_boot);

    let mut statement = connection.prepare_cached(UPSERT)?;
    statement.execute((time, boot_id, since_boot))?;
    Ok(())
}

/// Returns the encoded [ID settings](crate::store::checks::id_settings).
pub(super) fn settings(connection: &Connection) -> Result<Option<Bytes>> {
    let value: Option<Vec<u8>> = connection
        .query_row("SELECT value FROM settings", [], |columns| columns.get(0))
        .optional()?;
    Ok(value.map(Bytes::from))
}

pub(super) fn set_settings(connection: &Connection, value: &[u8]) -> Result<()> {
    const UPSERT: &str = "
        INSERT INTO settings (rowid, value) VALUES (1, ?1)
        ON CONFLICT DO UPDATE SET value = ?1";

    connection.execute(UPSERT, [value])?;
    Ok(())
}
