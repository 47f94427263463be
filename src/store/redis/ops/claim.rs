//! Claims a new key, or reads its record, in one round trip and without a script.
//!
//! The pipeline sends `SET NX PX`, reads the head and TTL of whichever record then exists, and reads the metadata that
//! shows data loss. It ends with an update of the index, on which no decision depends.

use redis::{Cmd, Pipeline, RedisError, Value};

use super::read::{self, non_string_row, to_row};
use crate::{
    idempotency::{RecordId, codec},
    store::{
        StoreError,
        backend::{HEAD_LEN, NewRow, Row, Written},
        redis::{
            RedisBackend,
            conn::{
                errors::{self, to_store_error},
                node::NodeConnections,
            },
            index::shard::Member,
            is_held_by,
        },
    },
};

type Reply = Result<Value, RedisError>;

impl RedisBackend {
    /// Writes the claim if no record exists, and returns the existing record otherwise.
    pub(crate) async fn claim(
        &self,
        conns: &NodeConnections,
        id: &RecordId,
        redis_key: &str,
        NewRow { record, bytes }: &NewRow<'_>,
    ) -> Result<Written, StoreError> {
        let expected = self.monitor.admit_claim(conns, redis_key).await?;
        let mut commands = Pipeline::with_capacity(8);
        let command = |name: &str, capacity| {
            let mut command = Cmd::with_capacity(6, redis_key.len() + capacity + 32);
            command.arg(name).arg(redis_key);
            command
        };
        let (mut set, mut get_head, get_ttl) =
            (command("SET", bytes.len()), command("GETRANGE", 0), command("PTTL", 0));
        set.arg(&bytes[..]).arg("NX").arg("PX").arg(codec::millis(record.retention));
        get_head.arg(0).arg(HEAD_LEN - 1);
        commands.add_command(set).add_command(get_head).add_command(get_ttl);
        if let Some(expected) = &expected {
            expected.add_reads(&mut commands);
        }
        let (shard, member, index_at) = (self.index.shard_of(conns), Member::new(id, record.token), commands.len());
        if let Some(shard) = &shard {
            shard.add_commands(&member, &mut commands);
        }
        let mut connection = conns.connection(false).with_routed_commands(1);
        let mut replies: Vec<Reply> =
            commands.ignore_errors().query_async(&mut connection).await.map_err(to_store_error)?;
        let Some(([set, head, ttl, metadata @ ..], index)) = replies.split_at_mut_checked(index_at) else {
            return Err(unexpected_reply());
        };

        let written = match set {
            Ok(Value::Okay) => Ok(Written::Created),
            Ok(Value::Nil) => {
                let existing = existing_row(conns, id, redis_key, head, ttl).await;
                existing.map(Written::Conflict).map_err(StoreError::for_existing_record)
            }
            Ok(_) => Err(unexpected_reply()),
            Err(error) => {
                let error = to_store_error(error.clone());
                let is_full = matches!(&error, StoreError::Refused(text) if errors::is_out_of_memory(text));
                Err(if is_full { self.monitor.report_full(conns) } else { error })
            }
        };
        // If the token is ours, an earlier attempt succeeded but its reply was lost. It still needs the checks below.
        if !written.as_ref().is_ok_and(|written| is_held_by(id, written, record.token)) {
            if let (Some(shard), Ok(_)) = (&shard, &written) {
                shard.queue_removal(member);
            }
            return written;
        }
        if let Some(shard) = &shard
            && !matches!(index.first(), Some(Ok(Value::Int(_))))
        {
            shard.report_missed_write();
        }
        if let Some(expected) = expected.filter(|expected| !expected.is_unchanged(metadata)) {
            match Box::pin(self.monitor.verify_claim(conns, redis_key, &expected, metadata)).await {
                Ok(()) => {}
                Err(StoreError::Suspended(reason)) => return Err(StoreError::UnsafeClaim(reason)),
                Err(error) => return Err(error.for_existing_record()),
            }
        }
        if shard.is_none() {
            Box::pin(self.index.add(id, redis_key)).await;
        }
        written
    }
}

/// Returns the record that blocked a claim, given the replies to `GETRANGE` and `PTTL`.
async fn existing_row(
    conns: &NodeConnections,
    id: &RecordId,
    redis_key: &str,
    head: &mut Reply,
    ttl: &Reply,
) -> Result<Option<Row>, StoreError> {
    match (head, ttl) {
        // The key was deleted after the `SET`, or holds an empty string.
        (Ok(Value::BulkString(head)), _) if head.is_empty() => Box::pin(read::head(conns, id, redis_key)).await,
        (Ok(Value::BulkString(head)), Ok(Value::Int(pttl))) => {
            let mut length = head.len();
            if length == HEAD_LEN {
                let (command, mut connection) = (Cmd::strlen(redis_key), conns.connection(false));
                length = Box::pin(command.query_async(&mut connection)).await.map_err(to_store_error)?;
            }
            Ok(Some(to_row(id, std::mem::take(head), *pttl, length)))
        }
        (Err(error), _) if error.code() == Some("WRONGTYPE") => Ok(Some(non_string_row())),
        (Err(error), _) => Err(to_store_error(error.clone())),
        (_, Err(error)) => Err(to_store_error(error.clone())),
        (Ok(_), Ok(_)) => Err(unexpected_reply()),
    }
}

fn unexpected_reply() -> StoreError {
    StoreError::Indeterminate("unexpected Redis reply to claim pipeline".into())
}
