//! The commands that read, write and delete one record. Every write except a new claim runs a Lua
//! script.
//!
//! Two kinds of key tell the data loss monitor that a record was deleted and not lost.
//!
//! A *tombstone* lists the tokens of a record's claims that were ended by someone other than their
//! holder. It lasts as long as the record would have, which is longer than any instance expects to
//! find that record.
//!
//! A tombstone for each purged record would use much of the memory that the purge frees. Instead,
//! each deletion rewrites the partition's *purge marker*, whose TTL shows when that happened. Redis
//! loses writes from the newest to the oldest, so a marker that is newer than a missing record
//! shows that no rollback removed the record.

use std::{
    sync::{Arc, LazyLock},
    time::Duration,
};

use oncegate_core::idempotency::{
    RecordId, RecordPhase,
    protocol::swap::Predicate,
    record::codec::{self, DecodeError},
};
use redis::{Cmd, Pipeline, Value, pipe};

use super::{
    conn::{NodeConnections, Size, errors},
    partition::Partition,
    router::{Replies, Route, Router},
    scripts::{self, Script},
};
use crate::store::{
    StoreError,
    backend::{Change, HEAD_LEN, NewRow, Row, Written},
};

/// The `PTTL` of a key that does not exist.
pub(super) const MISSING: i64 = -2;
/// Bytes per read of a large record. On a 1 MB/s link, all concurrent readers receive a chunk
/// within about 250 ms.
const CHUNK_SIZE: isize = 64 << 10;
/// The TTL of a purge marker, and therefore the longest time for which an instance may track a
/// claim.
pub(super) const PURGE_MARKER_TTL: Duration = Duration::from_secs(30 * 24 * 3600);

static WRITE: LazyLock<Script> = LazyLock::new(|| Script::new(include_str!("scripts/write.lua")));
static REPLACE_CLAIM: LazyLock<Script> =
    LazyLock::new(|| Script::new(include_str!("scripts/replace_claim.lua")));
static DELETE_UNREADABLE: LazyLock<Script> =
    LazyLock::new(|| Script::new(include_str!("scripts/delete_unreadable.lua")));

/// The result of a write, and the connections to the node that made it.
pub(super) type WrittenOn = (Written, Arc<NodeConnections>);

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

    /// Reads up to `length` bytes of the record, and its age.
    ///
    /// A pipeline is not atomic, so the TTL can belong to a write that followed the read of the
    /// bytes. That is safe, because every action that depends on the age is a write whose condition
    /// Redis evaluates again.
    pub(super) async fn read(
        &self,
        route: Route<'_>,
        length: usize,
    ) -> Result<Option<Row>, StoreError> {
        let mut commands = pipe();
        commands
            .getrange(&self.name, 0, length.cast_signed() - 1)
            .pttl(&self.name)
            .strlen(&self.name);
        match route.query::<(Vec<u8>, i64, usize)>(&commands).await {
            // An empty head means that the key was missing at that moment, unless it holds an empty
            // string.
            Ok((head, pttl, length)) if head.is_empty() && (pttl == MISSING || length > 0) => {
                Ok(None)
            }
            Ok((head, pttl, length)) => Ok(Some(to_row(&self.id, head, pttl, length))),
            // Redis replied `WRONGTYPE`.
            Err(StoreError::Corrupt(error)) => Ok(Some(Row {
                bytes: bytes::Bytes::new(),
                length: 0,
                idle: Err(error),
            })),
            Err(error) => Err(error),
        }
    }

    /// Reads the rest of the record that starts with `head`, or the first bytes of its replacement.
    /// It is read in chunks over a separate connection, so that it does not delay claims. Each
    /// chunk has its own timeout.
    ///
    /// A record can change between chunks, so its first bytes are read again *after* each chunk. An
    /// outcome is final and a token is never reused after deletion, so unchanged bytes prove that
    /// the chunk belongs to the same record.
    pub(super) async fn read_full(&self, head: &Row) -> Result<Option<Row>, StoreError> {
        let start = &head.bytes[..head.bytes.len().min(codec::SUMMARY_LEN)];
        let mut bytes = Vec::with_capacity(head.length);
        bytes.extend_from_slice(&head.bytes);
        while bytes.len() < head.length {
            let (mut commands, offset) = (pipe(), bytes.len().cast_signed());
            commands.getrange(&self.name, offset, offset + CHUNK_SIZE - 1);
            commands
                .getrange(&self.name, 0, start.len().cast_signed() - 1)
                .strlen(&self.name);
            let (chunk, new_start, length): (Vec<u8>, Vec<u8>, usize) = Route {
                size: Size::Large,
                ..self.route()
            }
            .query(&commands)
            .await?;
            if new_start != start || length != head.length || chunk.is_empty() {
                return Ok((!new_start.is_empty()).then(|| Row {
                    bytes: new_start.into(),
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
        // Sized for `SET`'s six arguments, so that building a command does not reallocate.
        let command = |name: &str, value_len| {
            let mut command = Cmd::with_capacity(6, self.name.len() + value_len + 32);
            command.arg(name).arg(&self.name);
            command
        };
        let (mut set, mut get_head) = (command("SET", bytes.len()), command("GETRANGE", 0));
        set.arg(&bytes[..])
            .arg("NX")
            .arg("PX")
            .arg(codec::millis(record.retention));
        get_head.arg(0).arg(HEAD_LEN - 1);
        let mut commands = Pipeline::with_capacity(6);
        commands
            .add_command(set)
            .add_command(get_head)
            .add_command(command("PTTL", 0));
        commands
    }

    /// Interprets the replies to [`claim_commands`](Self::claim_commands).
    pub(super) async fn claim_result(
        &self,
        replies: [&mut Value; 3],
    ) -> Result<Written, StoreError> {
        let existing = match replies {
            [Value::Okay, ..] => return Ok(Written::Created),
            [Value::Nil, Value::BulkString(head), Value::Int(pttl)] if !head.is_empty() => {
                // If `GETRANGE` returned as much as was asked for, the record may be longer.
                let length = match head.len() {
                    HEAD_LEN => Box::pin(self.route().command(Cmd::strlen(&self.name))).await,
                    whole => Ok(whole),
                };
                length.map(|length| Some(to_row(&self.id, std::mem::take(head), *pttl, length)))
            }
            // The key was deleted after the `SET`, or its value is empty or could not be read.
            [Value::Nil, ..] => Box::pin(self.read(self.route(), HEAD_LEN)).await,
            _ => Err(errors::unexpected_reply()),
        };
        existing
            .map(Written::Conflict)
            .map_err(StoreError::for_existing_record)
    }

    /// Applies `change` if `when` holds. `write.lua` documents the arguments.
    pub(super) async fn write(
        &self,
        route: Route<'_>,
        when: &Predicate,
        change: &Change<'_>,
    ) -> Result<WrittenOn, StoreError> {
        let (row, retention_ms) = change.row.as_ref().map_or((&[][..], 0), |row| {
            (&row.bytes, codec::millis(row.record.retention))
        });
        let route = Route {
            size: if row.len() > HEAD_LEN {
                Size::Large
            } else {
                Size::Small
            },
            ..route
        };
        let leaves_tombstone = change.kind.leaves_tombstone();
        // Most writes replace the writer's own claim. Try the cheaper script for that case first.
        if let (Some(_), Some(token)) = (&change.row, when.token)
            && [RecordPhase::Running, RecordPhase::LeaseExpired]
                .iter()
                .all(|phase| when.phases.contains(phase))
            && when.min_unknown_for.is_zero()
            && !leaves_tombstone
        {
            // Bytes 1..18 of the claim's header, which the script compares. It returns 1 if it
            // replaced the claim.
            let mut state_and_token = [codec::STATE_CLAIMED; 17];
            state_and_token[1..].copy_from_slice(&token.0);
            let replies = REPLACE_CLAIM
                .run(
                    route,
                    &self.name,
                    &(&state_and_token[..], row, retention_ms),
                )
                .await?;
            if replies.values == [Value::Int(1)] {
                return Ok((Written::Changed, replies.conns));
            }
        }
        let phases = when
            .phases
            .iter()
            .map(<&str>::from)
            .collect::<Vec<_>>()
            .join(",");
        let token = when.token.as_ref().map_or(&[][..], |token| &token.0);
        let min_unknown_ms = if when.min_unknown_for.is_zero() {
            0
        } else {
            codec::millis(when.min_unknown_for)
        };
        let condition = (phases, token, codec::id_prefix(&self.id), min_unknown_ms);
        let arguments = (
            condition,
            row,
            retention_ms,
            self.tombstone(),
            leaves_tombstone,
        );
        // Boxed because they are rare.
        let written = self.parse(Box::pin(WRITE.run(route, &self.name, &arguments)).await?)?;
        if leaves_tombstone && written.0 == Written::Changed {
            Box::pin(self.ensure_tombstone(token)).await;
        }
        Ok(written)
    }

    /// Deletes the value if it still has `expected_head`.
    pub(super) async fn delete_unreadable(
        &self,
        expected_head: &[u8],
    ) -> Result<Written, StoreError> {
        // The token is unknown, so this only shows that the deletion was deliberate.
        self.ensure_tombstone(&[]).await;
        Ok(self
            .parse(
                DELETE_UNREADABLE
                    .run(self.route(), &self.name, &expected_head)
                    .await?,
            )?
            .0)
    }

    fn parse(&self, mut replies: Replies) -> Result<WrittenOn, StoreError> {
        Ok((parse(&self.id, replies.take_last()?)?, replies.conns))
    }

    fn tombstone(&self) -> String {
        format!("{}:tombstone", self.name)
    }

    /// Creates a tombstone unless there is one. A script cannot create it while the partition moves
    /// to another node.
    async fn ensure_tombstone(&self, token: &[u8]) {
        let arguments = (token, "NX", "PX", codec::millis(PURGE_MARKER_TTL));
        // At worst, a failure makes the deletion look like data loss.
        let _ = scripts::allow_oom(self.route(), "SET", &self.tombstone(), arguments).await;
    }

    /// Rewrites the purge marker. Call this before the deletion.
    pub(super) async fn mark_purge(&self) -> Result<(), StoreError> {
        let arguments = ("", "PX", codec::millis(PURGE_MARKER_TTL));
        scripts::allow_oom(
            self.route(),
            "SET",
            &self.partition.key("purged"),
            arguments,
        )
        .await
    }

    /// Reads the evidence that the record was deleted deliberately.
    pub(super) async fn read_deletion(&self, route: Route<'_>) -> Result<Deletion, StoreError> {
        let mut commands = pipe();
        commands
            .pttl(self.tombstone())
            .pttl(self.partition.key("purged"));
        let (tombstone_ms, marker_ms): (i64, i64) = route.query(&commands).await?;
        // Redis rounds to milliseconds.
        let marker_age =
            |left_ms: u64| PURGE_MARKER_TTL.saturating_sub(Duration::from_millis(left_ms + 1));
        Ok(Deletion {
            has_tombstone: tombstone_ms != MISSING,
            since_purge: marker_ms.try_into().ok().map(marker_age),
        })
    }
}

/// The result of [`RecordKey::read_deletion`]. The default is no evidence.
#[derive(Default)]
pub(super) struct Deletion {
    has_tombstone: bool,
    since_purge: Option<Duration>,
}

impl Deletion {
    /// Returns whether a deletion explains a missing record. `purgeable_for` is how long the record
    /// may have been completed, because only then can it be purged.
    pub(super) fn explains(&self, purgeable_for: Option<Duration>) -> bool {
        self.has_tombstone
            || self
                .since_purge
                .zip(purgeable_for)
                .is_some_and(|(since, period)| since <= period)
    }
}

/// Builds a row from its *head* (the first `HEAD_LEN` bytes, or all if fewer) and the replies to
/// `PTTL` and `STRLEN`.
///
/// oncegate always sets a TTL, so a value without one is unreadable and its request is never
/// executed.
fn to_row(id: &RecordId, head: Vec<u8>, pttl: i64, length: usize) -> Row {
    let idle = codec::decode_header(id, &head).and_then(|header| match u64::try_from(pttl) {
        Ok(ttl_ms) => Ok(header
            .retention
            .saturating_sub(Duration::from_millis(ttl_ms))),
        // Deleted just after its head was read.
        Err(_) if pttl == MISSING => Ok(Duration::ZERO),
        Err(_) => Err(DecodeError::Corrupt("the Redis key has no expiry")),
    });
    // A short head is the whole record. If a full head is longer than `length`, the record was
    // replaced in between. Report that there is more to read, because reading the rest detects the
    // change.
    let length = match head.len() {
        HEAD_LEN if length < HEAD_LEN => HEAD_LEN + 1,
        HEAD_LEN => length,
        whole => whole,
    };
    Row {
        bytes: head.into(),
        length,
        idle,
    }
}

/// Parses the reply of `write.lua`.
fn parse(id: &RecordId, reply: Value) -> Result<Written, StoreError> {
    if let Value::BulkString(status) = &reply {
        return match status.as_slice() {
            b"changed" => Ok(Written::Changed),
            b"created" => Ok(Written::Created),
            b"absent" => Ok(Written::Conflict(None)),
            _ => Err(errors::unexpected_reply()),
        };
    }
    let (head, pttl, length) = errors::convert(reply)?;
    Ok(Written::Conflict(Some(to_row(id, head, pttl, length))))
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
            assert!(
                matches!(parsed, Err(StoreError::Indeterminate(_))),
                "{reply:?}: {parsed:?}"
            );
        }
    }
}
