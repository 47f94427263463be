//! The commands that read, write and delete one record. Every write except a new claim runs a Lua
//! script.
//!
//! In this file, "key" means a Redis key. A [`Route`] is not a route of the configuration: it says
//! where to send commands, on which connection, and by what deadline.
//!
//! A *row* is an encoded record, which is the value of its key. Three prefixes of a row have names.
//! A short row can end within its summary or its head.
//!
//! | Prefix | Length | Content |
//! |---|---|---|
//! | Header | [`codec::HEADER_LEN`] | Fixed fields, such as the state, token and retention. |
//! | Summary | [`codec::SUMMARY_LEN`] | At least everything that precedes the stored response. |
//! | Head | [`HEAD_LEN`] | As much as a first read returns. A longer row is *large*. |
//!
//! A record's *tombstone* is a second key. It lists the tokens of claims that someone other than
//! their holder has ended, and shows that a deletion was not data loss. See [`deletion`].
//!
//! Futures on rare paths are boxed with `Box::pin`, so that they do not enlarge the future of every
//! request.

mod deletion;

use std::{
    sync::{Arc, LazyLock},
    time::Duration,
};

use oncegate_core::idempotency::{
    ClaimToken, RecordId, RecordPhase,
    protocol::swap::Predicate,
    record::codec::{self, DecodeError},
};
use redis::{Cmd, Pipeline, ToRedisArgs, Value, pipe};

use super::{
    conn::{NodeConnections, Size, errors},
    partition::Partition,
    router::{Route, Router},
    scripts::Script,
};
use crate::store::{
    StoreError,
    backend::{Change, HEAD_LEN, NewRow, Row, Written},
};

/// The `PTTL` of a key that does not exist.
pub(super) const PTTL_MISSING: i64 = -2;
/// Bytes per read of a large record. Each read must finish within `store.timeout`, so it is small:
/// a chunk takes about 65 ms on a 1 MB/s link, which concurrent readers share.
const CHUNK_SIZE: isize = 64 << 10;
/// The capacity of a claim's pipeline. It has room for the commands that the caller appends to
/// update the index and to read the partition's epoch.
const MAX_CLAIM_COMMANDS: usize = 6;
/// The length of a record's state and token, which follow the version byte of its header.
const STATE_AND_TOKEN_LEN: usize = 1 + size_of::<ClaimToken>();

static WRITE: LazyLock<Script> = LazyLock::new(|| Script::new(include_str!("scripts/write.lua")));
static REPLACE_CLAIM: LazyLock<Script> =
    LazyLock::new(|| Script::new(include_str!("scripts/replace_claim.lua")));
static DELETE_UNREADABLE: LazyLock<Script> =
    LazyLock::new(|| Script::new(include_str!("scripts/delete_unreadable.lua")));

/// The result of a write, and the node that made it.
pub(super) struct WrittenOn {
    pub(super) written: Written,
    /// The connections to that node, whose replicas may have to acknowledge the write.
    pub(super) conns: Arc<NodeConnections>,
}

/// The replies to [`RecordKey::claim_commands`].
pub(super) struct ClaimReplies<'a> {
    /// `OK` if `SET NX` wrote the claim, and nil if the key existed.
    set: &'a Value,
    /// The head of the record that existed after the `SET`.
    head: &'a mut Value,
    /// That record's remaining TTL.
    pttl: &'a Value,
}

impl<'a> ClaimReplies<'a> {
    /// Splits the replies to a pipeline that starts with the commands of a claim. Also returns the
    /// replies to the commands that follow those.
    pub(super) fn split_from(values: &'a mut [Value]) -> Result<(Self, &'a [Value]), StoreError> {
        let [set, head, pttl, later @ ..] = values else {
            return Err(errors::unexpected_reply());
        };
        Ok((Self { set, head, pttl }, later))
    }
}

/// The Redis key of one record.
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

    /// Returns a route to the record, with a new `store.timeout`.
    pub(super) fn route(&self) -> Route<'a> {
        self.router.route(&self.partition.prefix)
    }

    /// Reads up to `max_len` bytes of the record, and its *idle time*: the time since its last
    /// write, which is derived from the TTL.
    ///
    /// A pipeline is not atomic, so the TTL can belong to a write that followed the read of the
    /// bytes. That is safe, because every action that depends on the idle time is a write whose
    /// condition Redis evaluates again.
    pub(super) async fn read(
        &self,
        route: Route<'_>,
        max_len: usize,
    ) -> Result<Option<Row>, StoreError> {
        let mut commands = pipe();
        commands
            .getrange(&self.name, 0, max_len.cast_signed() - 1)
            .pttl(&self.name)
            .strlen(&self.name);

        let (head, pttl, strlen): (Vec<u8>, i64, usize) = match route.query(&commands).await {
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

        // `GETRANGE` returns an empty string both for a missing key and for an empty value. An
        // empty value is an unreadable row, so the other two replies must tell the cases apart.
        let was_created_after_getrange = head.is_empty() && strlen > 0;
        let was_missing = (head.is_empty() && pttl == PTTL_MISSING) || was_created_after_getrange;
        if was_missing {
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
    pub(super) async fn read_full(&self, head: &Row) -> Result<Option<Row>, StoreError> {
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

            let route = Route {
                size: Size::Large,
                ..self.route()
            };
            let (chunk, new_summary, length): (Vec<u8>, Vec<u8>, usize) =
                route.query(&commands).await?;

            let has_changed = new_summary != summary || length != head.length || chunk.is_empty();
            let was_deleted = has_changed && new_summary.is_empty();
            if was_deleted {
                return Ok(None);
            }
            if has_changed {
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
    /// whichever record then exists.
    pub(super) fn claim_commands(&self, NewRow { record, bytes }: &NewRow<'_>) -> Pipeline {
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
    pub(super) async fn claim_result(
        &self,
        replies: ClaimReplies<'_>,
    ) -> Result<Written, StoreError> {
        let existing = match (replies.set, replies.head, replies.pttl) {
            (Value::Okay, ..) => return Ok(Written::Created),
            // The key existed, and the pipeline has read the head of its record.
            (Value::Nil, Value::BulkString(head), Value::Int(pttl)) if !head.is_empty() => {
                // If `GETRANGE` returned as much as was asked for, the record may be longer.
                let length = match head.len() {
                    HEAD_LEN => Box::pin(self.route().command(Cmd::strlen(&self.name))).await,
                    whole => Ok(whole),
                };
                let head = std::mem::take(head);
                length.map(|length| Some(to_row(&self.id, head, *pttl, length)))
            }
            // The key existed, but it was deleted after the `SET`, or its value is empty or could
            // not be read. A separate read tells which.
            (Value::Nil, ..) => Box::pin(self.read(self.route(), HEAD_LEN)).await,
            _ => Err(errors::unexpected_reply()),
        };

        existing
            .map(Written::Conflict)
            // With `store_down = "bypass"`, `Unreachable` would let the request execute although it
            // has a record. This turns such errors into `Indeterminate`.
            .map_err(StoreError::for_existing_record)
    }

    /// Applies `change` if `when` holds.
    ///
    /// Most writes replace the writer's own claim, so the cheap `replace_claim.lua` is tried first
    /// if it can make the write. If it does not find that claim, it writes nothing, and the general
    /// `write.lua` decides.
    pub(super) async fn write(
        &self,
        route: Route<'_>,
        when: &Predicate,
        change: &Change<'_>,
    ) -> Result<WrittenOn, StoreError> {
        // For the scripts, an empty row is a deletion.
        let (row, retention_ms) = match &change.row {
            Some(row) => (&row.bytes[..], codec::millis(row.record.retention)),
            None => (&[][..], 0),
        };
        let size = if row.len() > HEAD_LEN {
            Size::Large
        } else {
            Size::Small
        };
        let route = Route { size, ..route };

        if let Some(token) = replaceable_claim(when, change) {
            let expected = claimed_state_and_token(token);
            let arguments = (&expected[..], row, retention_ms);

            let replies = REPLACE_CLAIM.run(route, &self.name, &arguments).await?;
            let is_replaced = replies.values == [Value::Int(1)];
            if is_replaced {
                return Ok(WrittenOn {
                    written: Written::Changed,
                    conns: replies.conns,
                });
            }
        }

        let leaves_tombstone = change.kind.leaves_tombstone();
        let arguments = (
            self.predicate_arguments(when),
            row,
            retention_ms,
            self.tombstone_key(),
            leaves_tombstone,
        );
        let mut replies = Box::pin(WRITE.run(route, &self.name, &arguments)).await?;
        let written = parse_written(&self.id, replies.take_last()?)?;

        // `write.lua` normally writes the tombstone itself, but cannot during a slot migration.
        // The reply does not say whether it did, so a missing tombstone is created here.
        if leaves_tombstone && written == Written::Changed {
            Box::pin(self.ensure_tombstone(token_bytes(when))).await;
        }
        Ok(WrittenOn {
            written,
            conns: replies.conns,
        })
    }

    /// Returns the first four arguments of `write.lua`, which are the condition of the write.
    fn predicate_arguments(&self, when: &Predicate) -> impl ToRedisArgs {
        let phase_names: Vec<&str> = when.phases.iter().map(<&str>::from).collect();

        // The write may require that the outcome has been unknown for some time. For the script, 0
        // means no such minimum, but `millis` would round a zero duration up to 1.
        let min_unknown_ms = if when.min_unknown_for.is_zero() {
            0
        } else {
            codec::millis(when.min_unknown_for)
        };

        let phases = phase_names.join(",");
        let token = token_bytes(when);
        // A header holds the start of its record's ID. The script refuses a header with another.
        let id_prefix = codec::id_prefix(&self.id);
        (phases, token, id_prefix, min_unknown_ms)
    }

    /// Deletes the value if it still has `expected_head`.
    pub(super) async fn delete_unreadable(
        &self,
        expected_head: &[u8],
    ) -> Result<Written, StoreError> {
        // The value is unreadable, so its token is unknown. A tombstone without a token still shows
        // that the deletion was deliberate.
        let no_token = &[];
        self.ensure_tombstone(no_token).await;

        let mut replies = DELETE_UNREADABLE
            .run(self.route(), &self.name, &expected_head)
            .await?;
        parse_written(&self.id, replies.take_last()?)
    }
}

/// Returns the token of the claim to replace, or `None` if this write needs `write.lua`.
///
/// `replace_claim.lua` only checks that the record is a claim with a given token, and overwrites
/// it. It cannot check the lease or the idle time, delete a record, or leave a tombstone.
fn replaceable_claim(when: &Predicate, change: &Change<'_>) -> Option<ClaimToken> {
    let ignores_idle_time = when.phases.contains(&RecordPhase::Running)
        && when.phases.contains(&RecordPhase::LeaseExpired)
        && when.min_unknown_for.is_zero();
    let only_replaces = change.row.is_some() && !change.kind.leaves_tombstone();

    if ignores_idle_time && only_replaces {
        when.token
    } else {
        None
    }
}

/// Returns the bytes by which `replace_claim.lua` recognizes the header of the claim `token`.
fn claimed_state_and_token(token: ClaimToken) -> [u8; STATE_AND_TOKEN_LEN] {
    let mut bytes = [0; STATE_AND_TOKEN_LEN];
    bytes[0] = codec::STATE_CLAIMED;
    bytes[1..].copy_from_slice(&token.0);
    bytes
}

/// Returns the token that a record must have, or an empty string for any.
fn token_bytes(when: &Predicate) -> &[u8] {
    match &when.token {
        Some(token) => &token.0,
        None => &[],
    }
}

/// Builds a row from its head and the replies to `PTTL` and `STRLEN`.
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

/// Parses the reply of `write.lua` or `delete_unreadable.lua`. It is a status word or, after a
/// conflict with a record, that record's head, TTL and length.
fn parse_written(id: &RecordId, reply: Value) -> Result<Written, StoreError> {
    if let Value::BulkString(status) = &reply {
        return match status.as_slice() {
            b"changed" => Ok(Written::Changed),
            b"created" => Ok(Written::Created),
            b"absent" => Ok(Written::Conflict(None)),
            _ => Err(errors::unexpected_reply()),
        };
    }

    let (head, pttl, strlen) = errors::convert(reply)?;
    let current = to_row(id, head, pttl, strlen);
    Ok(Written::Conflict(Some(current)))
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
            let parsed = parse_written(&RecordId([1; 32]), reply.clone());

            assert!(
                matches!(parsed, Err(StoreError::Indeterminate(_))),
                "{reply:?}: {parsed:?}"
            );
        }
    }
}
