//! The commands that read, write and delete one record. Every write except a new claim runs a Lua script.
//!
//! `write.lua` also writes two kinds of key that tell the data loss monitor that a record was deleted and not lost.
//!
//! A *tombstone* lists the tokens of a record's claims that were ended by someone other than their holder. It lasts as
//! long as the record would have, which is longer than any instance expects to find that record.
//!
//! A tombstone for each purged record would use much of the memory that the purge frees. Instead, each deletion
//! rewrites one *purge marker* (one per slot in a cluster), whose TTL shows when that happened. Redis loses writes from
//! the newest to the oldest, so a marker that is newer than a missing record shows that no rollback removed the record.

use std::{sync::LazyLock, time::Duration};

use redis::{Cmd, FromRedisValue, Pipeline, RedisError, Value, pipe};

use super::{
    conn::{NodeConnections, errors::to_store_error, routed::RoutedConnection},
    router::slots::{hash_tag_for, slot},
    scripts::{EvalMode, Script},
};
use crate::{
    idempotency::{
        RecordId,
        codec::{self, DecodeError},
        swap::{Condition, Phase},
    },
    store::{
        StoreError,
        backend::{Change, HEAD_LEN, Row, Written},
    },
};

/// The `PTTL` of a key that does not exist.
pub(super) const MISSING: i64 = -2;
/// Bytes per read of a large record. On a 1 MB/s link, all concurrent readers receive a chunk within about 250 ms.
pub(super) const CHUNK_SIZE: usize = 64 << 10;
/// The TTL of a purge marker, and therefore the longest time for which an instance may track a claim.
pub(super) const PURGE_MARKER_TTL: Duration = Duration::from_secs(30 * 24 * 3600);

/// Builds a row from its *head* (the first `HEAD_LEN` bytes, or all if fewer) and the replies to `PTTL` and `STRLEN`.
///
/// oncegate always sets a TTL, so a value without one is unreadable and its request is never executed.
pub(super) fn to_row(id: &RecordId, head: Vec<u8>, pttl: i64, length: usize) -> Row {
    let idle = codec::decode_header(id, &head).and_then(|header| match u64::try_from(pttl) {
        Ok(ttl_ms) => Ok(header.retention.saturating_sub(Duration::from_millis(ttl_ms))),
        // Deleted just after its head was read.
        Err(_) if pttl == MISSING => Ok(Duration::ZERO),
        Err(_) => Err(DecodeError::Corrupt("the Redis key has no expiry")),
    });
    // A short head is the whole record. If a full head is longer than `length`, the record was replaced in between.
    // Report that there is more to read, because reading the rest detects the change.
    let length = match head.len() {
        HEAD_LEN if length < HEAD_LEN => HEAD_LEN + 1,
        HEAD_LEN => length,
        whole => whole,
    };
    Row { bytes: head.into(), length, idle }
}

/// Returns the row for a key that holds a list, hash or other value that is not a string.
pub(super) fn non_string_row() -> Row {
    Row {
        bytes: bytes::Bytes::new(),
        length: 0,
        idle: Err(DecodeError::Corrupt("the Redis key holds a non-string value")),
    }
}

/// Reads a record's head and age.
///
/// A pipeline is not atomic, so a record's TTL can belong to a write that followed the read of its head. That is safe,
/// because every action that depends on the age is a write whose condition Redis evaluates again.
pub(crate) async fn head(conns: &NodeConnections, id: &RecordId, redis_key: &str) -> Result<Option<Row>, StoreError> {
    let mut commands = pipe();
    commands.getrange(redis_key, 0, HEAD_LEN.cast_signed() - 1).pttl(redis_key).strlen(redis_key);
    match query::<(Vec<u8>, i64, usize)>(conns.connection(), commands).await {
        // An empty head means that the key was missing at that moment, unless it holds an empty string.
        Ok((head, pttl, length)) if head.is_empty() && (pttl == MISSING || length > 0) => Ok(None),
        Ok((head, pttl, length)) => Ok(Some(to_row(id, head, pttl, length))),
        // Redis replied `WRONGTYPE`.
        Err(StoreError::Corrupt(_)) => Ok(Some(non_string_row())),
        Err(error) => Err(error),
    }
}

/// Runs a pipeline on one key, and fails with its first error.
pub(super) async fn query<T: FromRedisValue>(
    connection: RoutedConnection,
    mut commands: Pipeline,
) -> Result<T, StoreError> {
    let mut connection = connection.with_routed_commands(commands.len());
    let replies: Vec<Result<Value, RedisError>> =
        commands.ignore_errors().query_async(&mut connection).await.map_err(to_store_error)?;
    let replies = replies.into_iter().collect::<Result<_, _>>().map_err(to_store_error)?;
    redis::from_redis_value(Value::Array(replies))
        .map_err(|_| StoreError::Indeterminate("unexpected Redis reply to a read".into()))
}

static WRITE: LazyLock<Script> = LazyLock::new(|| Script::new(include_str!("scripts/write.lua")));
static REPLACE_CLAIM: LazyLock<Script> = LazyLock::new(|| Script::new(include_str!("scripts/replace_claim.lua")));
static DELETE_UNREADABLE: LazyLock<Script> =
    LazyLock::new(|| Script::new(include_str!("scripts/delete_unreadable.lua")));

/// The arguments of `write.lua`, which documents them.
pub(super) struct ConditionalWrite<'a> {
    pub(crate) id: &'a RecordId,
    pub(super) redis_key: &'a str,
    pub(crate) when: &'a Condition,
    pub(crate) change: &'a Change<'a>,
    /// The key of the purge marker, if it is to be rewritten.
    pub(super) purge_marker: Option<String>,
}

impl ConditionalWrite<'_> {
    pub(crate) async fn run(&self, conns: &NodeConnections, mode: EvalMode) -> Result<Written, StoreError> {
        let is_large = self.change.row.as_ref().is_some_and(|row| row.bytes.len() > HEAD_LEN);
        let mut connection = if is_large { conns.large_connection() } else { conns.connection() };
        let key_count = 1;
        // Most writes replace the writer's own claim. Try the cheaper script for that case first. It is
        // skipped with `EvalMode::BySource`, which is used only to test the permission to run `EVAL`.
        if let (Some(row), Some(token), EvalMode::ByHash) = (&self.change.row, self.when.token, mode)
            && [Phase::Running, Phase::LeaseExpired].iter().all(|phase| self.when.phases.contains(phase))
            && self.when.min_unknown_for.is_zero()
            && !self.change.kind.leaves_tombstone()
        {
            // Bytes 1..18 of the claim's header, which the script compares. It returns 1 if it replaced the claim.
            let mut state_and_token = [codec::STATE_CLAIMED; 17];
            state_and_token[1..].copy_from_slice(&token.0);
            let arguments = |command: &mut Cmd| {
                let retention_ms = codec::millis(row.record.retention);
                command.arg(self.redis_key).arg(&state_and_token[..]).arg(&row.bytes[..]).arg(retention_ms);
            };
            if REPLACE_CLAIM.call(&mut connection, mode, key_count, arguments).await? == Value::Int(1) {
                return Ok(Written::Changed);
            }
        }
        // Boxed because it is rare.
        let write = Box::pin(WRITE.call(&mut connection, mode, key_count, |command| self.add_arguments(command)));
        parse(self.id, write.await?)
    }

    fn add_arguments(&self, command: &mut Cmd) {
        let Self { id, redis_key, when, change, purge_marker } = self;
        let phases = when.phases.iter().map(<&str>::from).collect::<Vec<_>>().join(",");
        let token = when.token.as_ref().map_or(&[][..], |token| &token.0);
        let id_prefix = codec::id_prefix(id);
        let (row, retention_ms) =
            change.row.as_ref().map_or((&[][..], 0), |row| (&row.bytes, codec::millis(row.record.retention)));
        command.arg(redis_key).arg(phases).arg(token).arg(id_prefix).arg(row).arg(retention_ms);
        command.arg(tombstone_key(redis_key));

        // The remaining arguments are optional. The string names what the script leaves behind for the monitor.
        let min_unknown_ms = if when.min_unknown_for.is_zero() { 0 } else { codec::millis(when.min_unknown_for) };
        if let Some(marker_key) = purge_marker {
            command.arg(min_unknown_ms).arg("purge_marker").arg(marker_key).arg(codec::millis(PURGE_MARKER_TTL));
        } else if change.kind.leaves_tombstone() || min_unknown_ms > 0 {
            command.arg(min_unknown_ms).arg(if change.kind.leaves_tombstone() { "tombstone" } else { "nothing" });
        }
    }
}

/// Deletes the value if it still has `expected_head`.
pub(crate) async fn delete_unreadable(
    conns: &NodeConnections,
    id: &RecordId,
    redis_key: &str,
    expected_head: &[u8],
) -> Result<Written, StoreError> {
    // The value may have no TTL, so its retention is unknown.
    let arguments = (expected_head, tombstone_key(redis_key), codec::millis(PURGE_MARKER_TTL));
    parse(id, DELETE_UNREADABLE.query(&mut conns.connection(), &[redis_key.to_owned()], arguments).await?)
}

/// Parses a script reply. An unexpected reply is indeterminate, because it may come from a proxy in front of Redis.
fn parse(id: &RecordId, reply: Value) -> Result<Written, StoreError> {
    let unexpected = || StoreError::Indeterminate("unexpected Redis reply to script".into());
    if let Value::BulkString(status) = &reply {
        return match status.as_slice() {
            b"changed" => Ok(Written::Changed),
            b"created" => Ok(Written::Created),
            b"absent" => Ok(Written::Conflict(None)),
            _ => Err(unexpected()),
        };
    }
    let (head, pttl, length) = redis::from_redis_value(reply).map_err(|_| unexpected())?;
    Ok(Written::Conflict(Some(to_row(id, head, pttl, length))))
}

/// Returns the tombstone's Redis key. Its hash tag is the record's key, so both are in the same cluster slot.
pub(super) fn tombstone_key(record_key: &str) -> String {
    let namespace = record_key.rsplit_once(':').map_or(record_key, |(namespace, _)| namespace);
    [namespace, ":released:{", record_key, "}"].concat()
}

/// Returns the key of the purge marker that covers the record at `redis_key`.
pub(super) fn purge_marker_key(namespace: &str, redis_key: &str, is_cluster: bool) -> String {
    if is_cluster {
        format!("{namespace}:{{{}}}:purged", hash_tag_for(slot(redis_key)).unwrap_or_default())
    } else {
        format!("{namespace}:purged")
    }
}

/// Returns whether a purge marker with this `PTTL` was written within the last `period`.
pub(super) fn is_purged_within(marker_ms: i64, period: Duration) -> bool {
    // Redis rounds to milliseconds.
    let marker_age = |left_ms: u64| PURGE_MARKER_TTL.saturating_sub(Duration::from_millis(left_ms + 1));
    u64::try_from(marker_ms).is_ok_and(|left_ms| marker_age(left_ms) <= period)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unexpected_replies_are_indeterminate() {
        let text = |text: &str| Value::BulkString(text.into());
        for reply in [
            Value::Okay,
            Value::Nil,
            Value::Int(1),
            text("done"),
            Value::Array(Vec::new()),
            Value::Array(vec![text("changed")]),
            Value::Array(vec![text("head"), text("pttl"), Value::Int(4)]),
        ] {
            let parsed = parse(&RecordId([1; 32]), reply.clone());
            assert!(matches!(parsed, Err(StoreError::Indeterminate(_))), "{reply:?}: {parsed:?}");
        }
    }
}
