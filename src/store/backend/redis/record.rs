//! The commands that read and claim one record.

mod change;
mod deletion;

use std::{sync::Arc, time::Duration};

use oncegate_core::idempotency::{
    RecordId,
    record::codec::{self, DecodeError},
};
use redis::{Cmd, Pipeline, Value, pipe};

use super::{
    conn::{NodeConnections, Size, errors},
    partition::Partition,
    router::{CommandSender, Router},
};
use crate::store::{
    StoreError,
    backend::{HEAD_LEN, NewRow, Row, Written},
};

/// The `PTTL` of a key that does not exist.
pub(super) const PTTL_MISSING: i64 = -2;

/// Bytes per read of a large record. Each read must finish within `store.timeout`, so it is small:
/// a chunk takes about 65 ms on a 1 MB/s link, which concurrent readers share.
const CHUNK_SIZE: isize = 64 << 10;

/// The capacity of a claim's pipeline. It has room for the commands that the caller appends to
/// update the index and to read the partition's epoch.
const MAX_CLAIM_COMMANDS: usize = 6;

pub(super) struct RecordKey<'a> {
    router: &'a Router,
    pub(super) id: RecordId,
    pub(super) partition: &'a Partition,
    pub(super) name: String,
}

impl<'a> RecordKey<'a> {
    pub(super) fn new(router: &'a Router, id: &RecordId) -> Self {
        let partition = router.partition_of(id);
        Self {
            router,
            id: *id,
            partition,
            name: partition.record_key(id),
        }
    }

    /// Returns a sender for the record, with a new `store.timeout`.
    pub(super) fn sender(&self) -> CommandSender<'a> {
        self.router.sender(&self.partition.prefix)
    }

    /// Reads up to `max_len` bytes of the record, and the time since its last write, which is
    /// derived from the TTL. Returns `None` if there is no record.
    ///
    /// A pipeline is not atomic, so the TTL can belong to a write that followed the read of the
    /// bytes. That is safe, because every action that depends on that time is a write whose
    /// condition Redis evaluates again.
    pub(crate) async fn read(
        &self,
        sender: CommandSender<'_>,
        max_len: usize,
    ) -> Result<Option<Row>, StoreError> {
        let mut commands = pipe();
        commands
            .getrange(&self.name, 0, max_len.cast_signed() - 1)
            .pttl(&self.name)
            .strlen(&self.name);

        let (head, pttl, strlen): (Vec<u8>, i64, usize) = match sender.query(&commands).await {
            Ok(replies) => replies,
            // Redis replied `WRONGTYPE`, so the key holds something other than a string. That is an
            // unreadable row, and not an absent one.
            Err(StoreError::Corrupt(error)) => {
                return Ok(Some(Row {
                    bytes: bytes::Bytes::new(),
                    length: 0,
                    idle: Err(error),
                }));
            }
            Err(error) => return Err(error),
        };

        // `GETRANGE` returns an empty string both for a missing key and for an empty value, which
        // is an unreadable row. The later commands tell them apart. The key was missing if it still
        // is, or if it is not empty now, because a record was then written between the commands.
        let is_still_missing = pttl == PTTL_MISSING;
        let has_value_now = strlen > 0;
        if head.is_empty() && (is_still_missing || has_value_now) {
            return Ok(None);
        }
        Ok(Some(to_row(&self.id, head, pttl, strlen)))
    }

    /// Reads the rest of the record that starts with `head`. It is read in chunks over a separate
    /// connection, so that it does not delay claims. Each chunk has its own timeout.
    ///
    /// Returns `None` if the record was deleted meanwhile. If it was replaced, the result has only
    /// the summary of the new record.
    ///
    /// A record can change between chunks, so its summary is read again after each chunk. If the
    /// summary is the same, the chunk belongs to the same record. It cannot have changed and then
    /// changed back, because a stored outcome is final and a token is never reused after deletion.
    pub(crate) async fn read_full(&self, head: &Row) -> Result<Option<Row>, StoreError> {
        let summary = &head.bytes[..head.bytes.len().min(codec::SUMMARY_LEN)];
        let mut bytes = Vec::with_capacity(head.length);
        bytes.extend_from_slice(&head.bytes);

        while bytes.len() < head.length {
            let offset = bytes.len().cast_signed();
            let mut commands = pipe();
            commands
                .getrange(&self.name, offset, offset + CHUNK_SIZE - 1)
                .getrange(&self.name, 0, summary.len().cast_signed() - 1)
                .strlen(&self.name);

            let sender = CommandSender {
                size: Size::Large,
                ..self.sender()
            };
            let (chunk, new_summary, length): (Vec<u8>, Vec<u8>, usize) =
                sender.query(&commands).await?;

            let has_changed = new_summary != summary || length != head.length || chunk.is_empty();
            if has_changed {
                let was_deleted = new_summary.is_empty();
                if was_deleted {
                    return Ok(None);
                }
                return Ok(Some(Row {
                    bytes: new_summary.into(),
                    length,
                    idle: head.idle,
                }));
            }
            bytes.extend_from_slice(&chunk);
        }

        Ok(Some(Row {
            bytes: bytes.into(),
            length: head.length,
            idle: head.idle,
        }))
    }

    /// Returns a pipeline that writes the claim if no record exists, and reads the head and TTL of
    /// whichever record then exists. The caller appends its own commands, and sends it.
    pub(crate) fn claim_commands(&self, NewRow { record, bytes }: &NewRow<'_>) -> Pipeline {
        let mut set = self.command("SET", bytes.len());
        set.arg(&bytes[..])
            .arg("NX")
            .arg("PX")
            .arg(codec::millis(record.retention));

        let no_value_len = 0;
        let mut get_head = self.command("GETRANGE", no_value_len);
        get_head.arg(0).arg(HEAD_LEN - 1);

        let mut commands = Pipeline::with_capacity(MAX_CLAIM_COMMANDS);
        commands
            .add_command(set)
            .add_command(get_head)
            .add_command(self.command("PTTL", no_value_len));
        commands
    }

    /// Starts a command on this key, with room for a value of `value_len` bytes and for the options
    /// of a claim's `SET`, so that building it does not reallocate.
    fn command(&self, name: &str, value_len: usize) -> Cmd {
        const MAX_ARGUMENTS: usize = 6;
        const MAX_NAME_AND_OPTIONS_LEN: usize = 32;

        let max_len = self.name.len() + value_len + MAX_NAME_AND_OPTIONS_LEN;
        let mut command = Cmd::with_capacity(MAX_ARGUMENTS, max_len);
        command.arg(name).arg(&self.name);
        command
    }

    /// Returns the result of a claim. If `replies` do not describe the existing record completely,
    /// this takes another round trip.
    pub(crate) async fn claim_result(
        &self,
        replies: ClaimReplies<'_>,
    ) -> Result<Written, StoreError> {
        let existing = match (replies.set, replies.head, replies.pttl) {
            (Value::Okay, ..) => return Ok(Written::Created),
            // The key existed, and the pipeline has read the head of its record.
            (Value::Nil, Value::BulkString(head), Value::Int(pttl)) if !head.is_empty() => {
                // If `GETRANGE` returned as much as was asked for, the record may be longer.
                let length = match head.len() {
                    HEAD_LEN => Box::pin(self.sender().command(Cmd::strlen(&self.name))).await,
                    whole => Ok(whole),
                };
                let head = std::mem::take(head);
                length.map(|length| Some(to_row(&self.id, head, *pttl, length)))
            }
            // The key existed, but it was deleted after the `SET`, or its value is empty or could
            // not be read. A separate read tells which.
            (Value::Nil, ..) => Box::pin(self.read(self.sender(), HEAD_LEN)).await,
            _ => Err(errors::unexpected_reply()),
        };

        existing
            .map(Written::Conflict)
            // With `store_down = "bypass"`, `Unreachable` would let the request execute although it
            // has a record. This turns such errors into `Indeterminate`.
            .map_err(StoreError::for_existing_record)
    }
}

/// The result of a write, and the node that made it.
pub(super) struct WrittenOn {
    pub(super) written: Written,
    /// The connections to that node, whose replicas may have to acknowledge the write.
    pub(super) conns: Arc<NodeConnections>,
}

/// Builds a row from the replies to three commands, between which the record may have changed:
/// `GETRANGE` for at most the first [`HEAD_LEN`] bytes, `PTTL` and `STRLEN`.
fn to_row(id: &RecordId, head: Vec<u8>, pttl: i64, strlen: usize) -> Row {
    let idle = idle_time(id, &head, pttl);

    let length = match head.len() {
        // `STRLEN` is less than what `GETRANGE` returned, so the record was replaced or deleted
        // between them. The length of the row that `head` came from is unknown. Any length above
        // `HEAD_LEN` shows that bytes may be missing, and `read_full` then detects the change.
        HEAD_LEN if strlen < HEAD_LEN => HEAD_LEN + 1,
        HEAD_LEN => strlen,
        // A short head is the whole record.
        whole => whole,
    };

    Row {
        bytes: head.into(),
        length,
        idle,
    }
}

/// Returns the time since the last write of a record, given its head and the reply to `PTTL`.
///
/// # Errors
/// Fails if the header is invalid or the key has no TTL. oncegate always sets one, so such a value
/// is unreadable, and its request is never executed.
fn idle_time(id: &RecordId, head: &[u8], pttl: i64) -> Result<Duration, DecodeError> {
    let retention = codec::decode_header(id, head)?.retention;

    match u64::try_from(pttl) {
        Ok(remaining_ms) => Ok(retention.saturating_sub(Duration::from_millis(remaining_ms))),
        // The record was deleted just after its head was read.
        Err(_) if pttl == PTTL_MISSING => Ok(Duration::ZERO),
        Err(_) => Err(DecodeError::Corrupt("the Redis key has no expiry")),
    }
}

/// The replies to [`RecordKey::claim_commands`].
pub(crate) struct ClaimReplies<'a> {
    /// `OK` if `SET NX` wrote the claim, and nil if the key existed.
    set: &'a Value,
    /// The head of the record that existed after the `SET`.
    head: &'a mut Value,
    pttl: &'a Value,
}

impl<'a> ClaimReplies<'a> {
    /// Splits the replies to a pipeline that starts with the commands of a claim. Also returns the
    /// replies to the commands that follow those.
    pub(crate) fn split_from(values: &'a mut [Value]) -> Result<(Self, &'a [Value]), StoreError> {
        let [set, head, pttl, later @ ..] = values else {
            return Err(errors::unexpected_reply());
        };
        Ok((Self { set, head, pttl }, later))
    }
}
