//! Lists the records on one node with `SCAN`.
//!
//! `SCAN` also visits unrelated keys, and the number of calls per page is bounded, so a page may be short or empty.
//! Only listing and rebuilding the index need the `+scan` permission.

use std::{collections::BTreeSet, sync::LazyLock};

use redis::{RedisError, Value, cmd};
use tokio::time::Instant;

use super::{
    conn::{
        NodeConnections,
        errors::{is_redirect, is_unknown_script, to_store_error},
    },
    record::{non_string_row, to_row},
    redis_key_for,
    scripts::Script,
};
use crate::{
    idempotency::{RecordId, codec},
    store::{StoreError, backend::Row, listing::MAX_PENDING_IDS},
};

static READ_SUMMARY: LazyLock<Script> = LazyLock::new(|| Script::new(include_str!("scripts/read_summary.lua")));

/// Record IDs with the first bytes of their rows.
pub(crate) type Rows = Vec<(RecordId, Row)>;

const MAX_SCANS_PER_PAGE: usize = 16;

/// Where the next page continues.
pub(super) struct Remainder {
    /// The `SCAN` cursor.
    pub(super) position: u64,
    /// IDs that were scanned but did not fit on the page.
    pub(super) pending: Vec<RecordId>,
}

/// Returns up to `limit` records, starting with `pending` and continuing the scan at `position`. The remainder is
/// `None` on the last page.
pub(super) async fn page(
    conns: &NodeConnections,
    namespace: &str,
    mut position: u64,
    mut pending: Vec<RecordId>,
    limit: usize,
    deadline: Instant,
) -> Result<(Rows, Option<Remainder>), StoreError> {
    // Stop scanning halfway to the deadline, to leave time to return a partial page.
    let soft_deadline = Instant::now() + deadline.saturating_duration_since(Instant::now()) / 2;
    let mut records: Rows = Vec::new();
    let mut seen: BTreeSet<RecordId> = pending.iter().copied().collect();
    // Position 0 means both "not started" and "finished". If IDs are pending, the scan has started, so it is finished.
    let mut ended = position == 0 && !pending.is_empty();
    for _ in 0..MAX_SCANS_PER_PAGE {
        // Repeat until the page is full, because some scanned records may no longer exist.
        while !pending.is_empty() && records.len() < limit {
            let batch: Vec<RecordId> = pending.drain(..pending.len().min(limit - records.len())).collect();
            records.extend(read_summaries(conns, namespace, &batch).await?);
        }
        if ended && pending.is_empty() {
            return Ok((records, None));
        }
        if records.len() >= limit || ended || Instant::now() >= soft_deadline {
            break;
        }
        // `COUNT` is only a hint: `SCAN` returns whole hash buckets.
        let (next, found) = scan(conns, namespace, position, limit - records.len()).await?;
        // `SCAN` can return a key more than once.
        pending.extend(found.into_iter().filter(|id| seen.insert(*id)));
        (position, ended) = (next, next == 0);
    }
    // In the unlikely case that the pending IDs do not fit in a cursor, exceed `limit` instead.
    let surplus = pending.split_off(pending.len().min(MAX_PENDING_IDS));
    records.extend(read_summaries(conns, namespace, &surplus).await?);
    if ended && pending.is_empty() {
        return Ok((records, None));
    }
    Ok((records, Some(Remainder { position, pending })))
}

/// Runs one `SCAN` and returns the next position and the record IDs found.
pub(crate) async fn scan(
    conns: &NodeConnections,
    namespace: &str,
    position: u64,
    count: usize,
) -> Result<(u64, Vec<RecordId>), StoreError> {
    let mut command = cmd("SCAN");
    // A valid namespace contains no glob characters.
    command.arg(position).arg("MATCH").arg(format!("{namespace}:*")).arg("COUNT").arg(count);
    let reply: Result<(u64, Vec<Vec<u8>>), _> = command.query_async(&mut conns.connection()).await;
    let (next, redis_keys) = reply.map_err(|error| match error.code() {
        Some("NOPERM") => StoreError::Refused(
            "the Redis user in store.url is not allowed to list keys: run ACL SETUSER <user> +scan".to_owned(),
        ),
        Some(_) | None => to_store_error(error),
    })?;
    let parse_id = |redis_key: &Vec<u8>| {
        let hex = std::str::from_utf8(redis_key).ok()?.strip_prefix(namespace)?.strip_prefix(':')?;
        hex.parse::<RecordId>().ok()
    };
    Ok((next, redis_keys.iter().filter_map(parse_id).collect()))
}

/// Reads record summaries in one round trip, skipping records that no longer exist.
async fn read_summaries(conns: &NodeConnections, namespace: &str, ids: &[RecordId]) -> Result<Rows, StoreError> {
    locate_summaries(conns, namespace, ids).await.map(|(records, _moved)| records)
}

/// Returns the summaries of the records on this node, and the IDs that Redis redirected to another node.
pub(crate) async fn locate_summaries(
    conns: &NodeConnections,
    namespace: &str,
    ids: &[RecordId],
) -> Result<(Rows, Vec<RecordId>), StoreError> {
    if ids.is_empty() {
        return Ok((Vec::new(), Vec::new()));
    }
    let mut pipeline = redis::pipe();
    for (index, id) in ids.iter().enumerate() {
        // The first command loads the script into the cache.
        let command = if index == 0 { READ_SUMMARY.by_source() } else { READ_SUMMARY.by_hash() };
        // One key, then the inclusive end offset for `GETRANGE`.
        pipeline.add_command(command).arg(1).arg(redis_key_for(namespace, id)).arg(codec::SUMMARY_LEN - 1);
    }
    let replies: Vec<Result<Value, RedisError>> =
        pipeline.ignore_errors().query_async(&mut conns.connection()).await.map_err(to_store_error)?;
    if replies.len() != ids.len() {
        return Err(unexpected_reply());
    }
    let (mut records, mut moved) = (Vec::with_capacity(ids.len()), Vec::new());
    for (id, reply) in ids.iter().zip(replies) {
        let reply = match reply {
            // The key may already be on this node while its slot is still being imported. If the first command
            // was redirected, it has not loaded the script.
            Err(error) if is_redirect(&error) || is_unknown_script(&error) => read_migrated(conns, namespace, id).await,
            reply => reply,
        };
        let items = match reply {
            Ok(Value::Array(items)) => items,
            Ok(_) => return Err(unexpected_reply()),
            Err(error) if is_redirect(&error) => {
                moved.push(*id);
                continue;
            }
            Err(error) => return Err(to_store_error(error)),
        };
        // The script returns nothing for a missing key, and only the TTL for a value that is not a string.
        let row = match items.as_slice() {
            [] => continue,
            [Value::Int(_)] => non_string_row(),
            [Value::BulkString(head), Value::Int(pttl)] => to_row(id, head.clone(), *pttl, head.len()),
            _ => return Err(unexpected_reply()),
        };
        records.push((*id, row));
    }
    Ok((records, moved))
}

/// Reads one summary with `ASKING`, which lets a node serve a key in a slot that it is importing.
async fn read_migrated(conns: &NodeConnections, namespace: &str, id: &RecordId) -> Result<Value, RedisError> {
    let mut pipeline = redis::pipe();
    pipeline.cmd("ASKING");
    let last_offset = codec::SUMMARY_LEN - 1;
    pipeline.add_command(READ_SUMMARY.by_source()).arg(1).arg(redis_key_for(namespace, id)).arg(last_offset);
    let mut replies: Vec<Result<Value, RedisError>> =
        pipeline.ignore_errors().query_async(&mut conns.connection()).await?;
    replies.pop().unwrap_or(Ok(Value::Nil))
}

fn unexpected_reply() -> StoreError {
    StoreError::Refused("unexpected Redis reply to summary script".to_owned())
}
