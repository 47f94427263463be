//! Reads records without a script. The rest of a large one is read in chunks over a separate connection, so that it
//! does not delay claims.
//!
//! A pipeline is not atomic, so a record's TTL can belong to a write that followed the read of its head. That is safe,
//! because every action that depends on the age is a write whose condition Redis evaluates again.

use std::time::Duration;

use redis::{FromRedisValue, Pipeline, RedisError, Value, pipe};

use crate::{
    idempotency::{
        RecordId,
        codec::{self, DecodeError},
    },
    store::{
        StoreError,
        backend::{HEAD_LEN, Row},
        redis::{
            RedisBackend,
            conn::{errors::to_store_error, node::NodeConnections},
            topology::Preflight,
        },
    },
};

/// The `PTTL` of a key that does not exist.
pub(crate) const MISSING: i64 = -2;
/// Small enough that, on a 1 MB/s link, all concurrent readers receive a chunk within about 250 ms.
const CHUNK_SIZE: usize = 64 << 10;

/// Builds a row from its first bytes and the replies to `PTTL` and `STRLEN`.
///
/// oncegate always sets a TTL, so a value without one is unreadable and its request is never executed.
pub(crate) fn to_row(id: &RecordId, head: Vec<u8>, pttl: i64, length: usize) -> Row {
    let idle = codec::decode_header(id, &head).and_then(|header| match u64::try_from(pttl) {
        Ok(ttl_ms) => Ok(header.retention.saturating_sub(Duration::from_millis(ttl_ms))),
        // Deleted just after its head was read.
        Err(_) if pttl == MISSING => Ok(Duration::ZERO),
        Err(_) => Err(DecodeError::Corrupt("the Redis key has no expiry")),
    });
    // If the length is that of another write, reading the rest finds the change.
    let length = match head.len() {
        HEAD_LEN if length < HEAD_LEN => HEAD_LEN + 1,
        HEAD_LEN => length,
        whole => whole,
    };
    Row { bytes: head.into(), length, idle }
}

/// Returns the row for a key that holds a list, hash or other value that is not a string.
pub(crate) fn non_string_row() -> Row {
    Row {
        bytes: bytes::Bytes::new(),
        length: 0,
        idle: Err(DecodeError::Corrupt("the Redis key holds a non-string value")),
    }
}

/// Reads a record's head and age.
pub(crate) async fn head(conns: &NodeConnections, id: &RecordId, redis_key: &str) -> Result<Option<Row>, StoreError> {
    let mut commands = pipe();
    commands.getrange(redis_key, 0, HEAD_LEN.cast_signed() - 1).pttl(redis_key).strlen(redis_key);
    match query::<(Vec<u8>, i64, usize)>(conns, false, commands).await {
        // An empty head means that the key was missing at that moment, unless it holds an empty string.
        Ok((head, pttl, length)) if head.is_empty() && (pttl == MISSING || length > 0) => Ok(None),
        Ok((head, pttl, length)) => Ok(Some(to_row(id, head, pttl, length))),
        Err(StoreError::Corrupt(_)) => Ok(Some(non_string_row())),
        Err(error) => Err(error),
    }
}

impl RedisBackend {
    /// See [`Part::Full`](crate::store::backend::Part::Full). Each chunk has its own timeout.
    ///
    /// A record can change between chunks, so its first bytes are read again *after* each chunk. An outcome is final
    /// and a token is never reused after deletion, so unchanged bytes prove that the chunk belongs to the same record.
    pub(crate) async fn read_full(&self, redis_key: &str, head: &Row) -> Result<Option<Row>, StoreError> {
        let start = &head.bytes[..head.bytes.len().min(codec::summary_len(&head.bytes))];
        let mut bytes = Vec::with_capacity(head.length);
        bytes.extend_from_slice(&head.bytes);
        while bytes.len() < head.length {
            let offset = bytes.len().cast_signed();
            let read_chunk = |conns| async move {
                let mut commands = pipe();
                commands.getrange(redis_key, offset, offset + CHUNK_SIZE.cast_signed() - 1);
                commands.getrange(redis_key, 0, start.len().cast_signed() - 1).strlen(redis_key);
                query::<(Vec<u8>, Vec<u8>, usize)>(&conns, true, commands).await
            };
            let (chunk, found, length) = self.run_on_node(redis_key, Preflight::NotRequired, read_chunk).await?;
            if found != start || length != head.length || chunk.is_empty() {
                return Ok((!found.is_empty()).then(|| Row { bytes: found.into(), length, idle: head.idle }));
            }
            bytes.extend_from_slice(&chunk);
        }
        Ok(Some(Row { bytes: bytes.into(), length: head.length, idle: head.idle }))
    }
}

/// Runs a pipeline on one key, and fails with its first error.
async fn query<T: FromRedisValue>(
    conns: &NodeConnections,
    is_large: bool,
    mut commands: Pipeline,
) -> Result<T, StoreError> {
    let mut connection = conns.connection(is_large).with_routed_commands(commands.len());
    let replies: Vec<Result<Value, RedisError>> =
        commands.ignore_errors().query_async(&mut connection).await.map_err(to_store_error)?;
    let replies = replies.into_iter().collect::<Result<_, _>>().map_err(to_store_error)?;
    redis::from_redis_value(Value::Array(replies))
        .map_err(|_| StoreError::Indeterminate("unexpected Redis reply to a read".into()))
}
