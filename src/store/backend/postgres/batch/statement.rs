//! The statement that applies a batch: one call of the SQL function `oncegate.write`.

use std::time::Duration;

use bytes::Bytes;
use oncegate_core::idempotency::{ClaimToken, RecordId, RouteName, State, WriteKind};
use tokio_postgres::{Row, types::Type};

use crate::store::{
    StoreError,
    backend::{
        Change, NewRow, When, Written,
        postgres::{
            column, decode_row, millis,
            pool::{Params, Pool, Session},
            unexpected_reply,
        },
    },
};

const WRITE: &str = "SELECT * FROM oncegate.write($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, \
     $12, $13, $14, $15)";

/// The values of a row to store.
pub(super) struct Columns {
    state: &'static str,
    pub(super) route: RouteName,
    token: ClaimToken,
    /// When the execution started, as the time since the Unix epoch.
    started_at: Duration,
    lease: Duration,
    retention: Duration,
    record: Bytes,
}

impl Columns {
    fn new(row: &NewRow<'_>) -> Self {
        let record = row.record;
        let state = match record.state {
            State::Claimed => "claimed",
            State::Unknown { .. } => "unknown",
            State::Completed(_) => "completed",
        };

        Self {
            state,
            route: record.route.clone(),
            token: record.token,
            started_at: Duration::from_millis(record.started_at.0),
            lease: record.lease,
            retention: record.retention,
            record: row.bytes.clone(),
        }
    }
}

/// The arguments of `oncegate.write` for one write. The `if_` fields are its precondition.
pub(super) struct Write {
    pub(super) id: RecordId,
    pub(super) kind: WriteKind,
    /// The phases that the record may be in, such as absent or completed, separated by spaces.
    if_phases: String,
    /// The token that an existing record must have, or `None` for any.
    if_token: Option<ClaimToken>,
    /// The least time for which the outcome must have been unknown. Zero sets no minimum.
    if_unknown_for: Duration,
    /// The first bytes that the record must have. This replaces the other conditions when an
    /// unreadable record is deleted, because its phase and token cannot be trusted.
    if_head: Option<Vec<u8>>,
    /// `None` deletes the record.
    pub(super) new_row: Option<Columns>,
}

impl Write {
    pub(super) fn new(id: &RecordId, when: When<'_>, change: &Change<'_>) -> Self {
        let mut write = Self {
            id: *id,
            kind: change.kind,
            if_phases: String::new(),
            if_token: when.token(),
            if_unknown_for: Duration::ZERO,
            if_head: None,
            new_row: change.row.as_ref().map(Columns::new),
        };

        match when {
            When::Matches(predicate) => {
                let phases: Vec<&str> = predicate.phases.iter().map(Into::into).collect();
                write.if_phases = phases.join(" ");
                write.if_unknown_for = predicate.min_unknown_for;
            }
            When::HasHead(head) => write.if_head = Some(head.to_vec()),
        }
        write
    }

    pub(super) fn size(&self) -> usize {
        self.new_row.as_ref().map_or(0, |row| row.record.len())
    }
}

fn per_write<'w, T>(writes: &'w [Write], value: impl Fn(&'w Write) -> T) -> Vec<T> {
    writes.iter().map(value).collect()
}

/// Returns an array argument with one value of each write's new row, or `NULL` for a deletion.
fn per_new_row<'w, T>(writes: &'w [Write], value: impl Fn(&'w Columns) -> T) -> Vec<Option<T>> {
    per_write(writes, |write| write.new_row.as_ref().map(&value))
}

/// Calls `oncegate.write`, and returns one row for each of `writes`, in the same order.
pub(super) async fn send(
    session: Session,
    namespace: &str,
    writes: &[Write],
) -> Result<Vec<Row>, StoreError> {
    let ids = per_write(writes, |write| write.id.0.as_slice());
    let if_phases = per_write(writes, |write| &write.if_phases);
    let if_token = per_write(writes, |write| {
        write.if_token.as_ref().map(|token| token.0.as_slice())
    });
    let if_unknown_ms = per_write(writes, |write| millis(write.if_unknown_for));
    let if_head = per_write(writes, |write| &write.if_head);

    let new_state = per_new_row(writes, |row| row.state);
    let new_route = per_new_row(writes, |row| &*row.route.0);
    let new_token = per_new_row(writes, |row| row.token.0.as_slice());
    let new_started_ms = per_new_row(writes, |row| millis(row.started_at));
    let new_lease_ms = per_new_row(writes, |row| millis(row.lease));
    let new_retention_ms = per_new_row(writes, |row| millis(row.retention));
    let new_record = per_new_row(writes, |row| &row.record[..]);

    // With `replicate`, a retry that finds its own token rewrites the row, so that its commit waits
    // for the standby again. With `tombstone`, the token of the replaced claim is remembered.
    let replicate = per_write(writes, |write| write.kind.needs_replication());
    let tombstone = per_write(writes, |write| write.kind.leaves_tombstone());

    let params: &Params<'_> = &[
        (&namespace, Type::TEXT),
        (&ids, Type::BYTEA_ARRAY),
        (&if_phases, Type::TEXT_ARRAY),
        (&if_token, Type::BYTEA_ARRAY),
        (&if_unknown_ms, Type::INT8_ARRAY),
        (&if_head, Type::BYTEA_ARRAY),
        (&new_state, Type::TEXT_ARRAY),
        (&new_route, Type::TEXT_ARRAY),
        (&new_token, Type::BYTEA_ARRAY),
        (&new_started_ms, Type::INT8_ARRAY),
        (&new_lease_ms, Type::INT8_ARRAY),
        (&new_retention_ms, Type::INT8_ARRAY),
        (&new_record, Type::BYTEA_ARRAY),
        (&replicate, Type::BOOL_ARRAY),
        (&tombstone, Type::BOOL_ARRAY),
    ];

    let size = writes.iter().map(Write::size).sum();
    session.query_sized(WRITE, params, size).await
}

/// Decodes the row that `oncegate.write` returned for one write, and reports an error in it to
/// the pool.
pub(super) fn handle_result(pool: &Pool, row: Option<&Row>) -> Result<Written, StoreError> {
    let row = row.ok_or_else(unexpected_reply)?;
    match column(row, "result")? {
        "created" => Ok(Written::Created),
        "changed" => Ok(Written::Changed),
        "conflict" => Ok(Written::Conflict(decode_row(row)?)),
        // Any other result is the SQLSTATE code of an error that undid only this write.
        sql_state => {
            let message = column(row, "message")?;
            Err(pool.handle_error_code(sql_state, message))
        }
    }
}
