//! Reads and swaps a single record through the Lua scripts.
//!
//! The scripts return only the first bytes of a large record, which hold everything except the response. The
//! `chunked_read` module fetches the rest when needed.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::sync::Semaphore;

use super::{
    scripts::{EvalMode, MAX_INLINE_LEN, READ, RecordPrefix, SWAP, ScriptReply},
    tombstone,
};
use crate::{
    idempotency::{
        Expect, Record, RecordId, StoredRecord, Write,
        codec::{self, DecodeError},
    },
    store::{RecordEncoder, StoreError, encoding::compress, redis::conn::node::NodeConnections},
};

/// A record returned by Redis, possibly without its response.
#[derive(Debug)]
pub(crate) struct FoundRecord {
    pub(crate) stored: StoredRecord,
    /// Set if the response was omitted because the record is large.
    pub(crate) partial: Option<PartialRecord>,
}

/// The state needed to finish reading a large record.
#[derive(Debug)]
pub(crate) struct PartialRecord {
    pub(crate) prefix: Bytes,
    /// Whether `prefix` already holds the whole record and only needs decompressing.
    pub(crate) is_complete: bool,
    /// Limits concurrent chunked reads on the record's node.
    pub(crate) read_permits: Arc<Semaphore>,
}

/// The result of a swap before any large response has been fetched.
#[expect(clippy::large_enum_variant, reason = "returned once per round trip; boxing would cost more than moving")]
#[derive(Debug)]
pub(crate) enum SwapOutcome {
    Done,
    Recreated,
    Refused(Option<FoundRecord>),
}

impl SwapOutcome {
    /// Returns the record that caused the swap to be refused.
    pub(crate) fn existing(&self) -> Option<&Record> {
        match self {
            Self::Refused(Some(found)) => Some(&found.stored.record),
            Self::Refused(None) | Self::Done | Self::Recreated => None,
        }
    }
}

/// Runs `swap.lua`, which documents the argument codes.
pub(crate) async fn swap(
    conns: &NodeConnections,
    encoder: &RecordEncoder,
    id: &RecordId,
    redis_key: &str,
    expect: Expect,
    write: &Write,
    mode: EvalMode,
) -> Result<SwapOutcome, StoreError> {
    let (expect, token, min_unknown_age) = match expect {
        Expect::Absent => ("a", [].as_slice(), Duration::ZERO),
        Expect::HeldBy(ref token) => ("h", token.0.as_slice(), Duration::ZERO),
        Expect::OutcomeUnknown(ref token) => ("d", token.0.as_slice(), Duration::ZERO),
        Expect::UnknownFor(ref token, age) => ("s", token.0.as_slice(), age),
        Expect::AnyState(ref token) => ("o", token.0.as_slice(), Duration::ZERO),
        // The script refuses this, because it needs the value's bytes to compare. `clear_unreadable` sends them.
        Expect::Unreadable => ("u", [].as_slice(), Duration::ZERO),
    };
    let kind = match write {
        Write::Claim(_) => "h",
        Write::Renew(_) => "r",
        Write::Complete(_) => "c",
        Write::MarkUnknown(_) => "d",
        Write::Delete => "x",
        Write::Restore(_) => "g",
    };
    let min_unknown_age = if min_unknown_age.is_zero() { 0 } else { codec::millis(min_unknown_age) };
    let record = write.record().map(|record| encoder.encode(id, record)).unwrap_or_default();
    let retention = write.record().map_or(1, |record| codec::millis(record.retention));
    let mut connection = conns.connection(record.len() > MAX_INLINE_LEN);
    let arguments = |command: &mut redis::Cmd| {
        command
            .arg(redis_key)
            .arg(expect)
            .arg(token)
            .arg(kind)
            .arg(&record)
            .arg(retention)
            .arg(codec::id_prefix(id))
            .arg(min_unknown_age)
            .arg(tombstone::key_for(redis_key));
    };
    match SWAP.run(&mut connection, mode, arguments).await? {
        ScriptReply::Done => Ok(SwapOutcome::Done),
        ScriptReply::Recreated => Ok(SwapOutcome::Recreated),
        ScriptReply::Absent => Ok(SwapOutcome::Refused(None)),
        ScriptReply::Present(prefix) => Ok(SwapOutcome::Refused(Some(decode_found(conns, encoder, id, prefix)?))),
        ScriptReply::Unreadable(prefix) => Err(match decode_found(conns, encoder, id, prefix) {
            Err(error) => error,
            Ok(_) => StoreError::Corrupt(DecodeError::Corrupt("the swap script rejected the record header")),
        }),
    }
}

/// Deletes an unreadable value if it still has the prefix and length in `seen`. If `seen` is `None`, deletes it only if
/// it is not a string.
pub(crate) async fn clear_unreadable(
    conns: &NodeConnections,
    redis_key: &str,
    seen: Option<&RecordPrefix>,
) -> Result<SwapOutcome, StoreError> {
    let (token, bytes, length) = seen.map_or(("w", [].as_slice(), 0), |prefix| ("", &prefix.bytes[..], prefix.length));
    let arguments = |command: &mut redis::Cmd| {
        command.arg(redis_key).arg("u").arg(token).arg("x").arg(bytes).arg(1).arg("").arg(length);
    };
    match SWAP.run(&mut conns.connection(false), EvalMode::ByHash, arguments).await? {
        ScriptReply::Done => Ok(SwapOutcome::Done),
        ScriptReply::Absent => Ok(SwapOutcome::Refused(None)),
        ScriptReply::Recreated | ScriptReply::Present(_) | ScriptReply::Unreadable(_) => {
            Err(StoreError::Indeterminate("the record changed while it was being released".into()))
        }
    }
}

/// Reads a record and the time since its last write.
pub(crate) async fn read(
    conns: &NodeConnections,
    encoder: &RecordEncoder,
    id: &RecordId,
    redis_key: &str,
) -> Result<Option<FoundRecord>, StoreError> {
    read_prefix(conns, redis_key).await?.map(|prefix| decode_found(conns, encoder, id, prefix)).transpose()
}

/// Reads the first bytes of a value without decoding them.
pub(crate) async fn read_prefix(conns: &NodeConnections, redis_key: &str) -> Result<Option<RecordPrefix>, StoreError> {
    let arguments = |command: &mut redis::Cmd| {
        command.arg(redis_key);
    };
    match READ.run(&mut conns.connection(false), EvalMode::ByHash, arguments).await? {
        ScriptReply::Present(prefix) => Ok(Some(prefix)),
        ScriptReply::Absent => Ok(None),
        ScriptReply::Done | ScriptReply::Recreated | ScriptReply::Unreadable(_) => {
            Err(StoreError::Indeterminate("unexpected Redis reply to read script".into()))
        }
    }
}

/// Decodes a record and derives its age from the TTL.
///
/// oncegate always sets a TTL, so a value without one is reported as corrupt and its request is never executed.
pub(crate) fn decode_found(
    conns: &NodeConnections,
    encoder: &RecordEncoder,
    id: &RecordId,
    prefix: RecordPrefix,
) -> Result<FoundRecord, StoreError> {
    let is_complete = prefix.is_complete();
    let (record, partial) = decode(conns, encoder, id, prefix.bytes, is_complete)?;
    let Ok(ttl_ms) = u64::try_from(prefix.pttl) else {
        return Err(StoreError::Corrupt(DecodeError::Corrupt("the Redis key has no expiry")));
    };
    let idle = record.retention.saturating_sub(Duration::from_millis(ttl_ms));
    Ok(FoundRecord { stored: StoredRecord { record, idle }, partial })
}

/// Decodes a record. If only its first bytes were fetched, or it would be large once decompressed, the response is left
/// out and the returned [`PartialRecord`] can be used to load it later.
pub(crate) fn decode(
    conns: &NodeConnections,
    encoder: &RecordEncoder,
    id: &RecordId,
    bytes: Bytes,
    is_complete: bool,
) -> Result<(Record, Option<PartialRecord>), StoreError> {
    if is_complete && compress::decoded_len(&bytes) <= MAX_INLINE_LEN {
        return Ok((encoder.decode(id, &bytes).map_err(StoreError::Corrupt)?, None));
    }
    let record = encoder.decode_prefix(id, &bytes).map_err(StoreError::Corrupt)?;
    Ok((record, Some(PartialRecord { prefix: bytes, is_complete, read_permits: conns.read_permits() })))
}
