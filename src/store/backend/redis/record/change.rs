//! Changes or deletes a record with a Lua script, which checks a condition and writes atomically.
//!
//! | Script | Condition | Effect |
//! |---|---|---|
//! | `replace_claim.lua` | The record is a claim with a given token. | Overwrites it. |
//! | `write.lua` | Any [`Predicate`]. | Any [`Change`]. |
//! | `delete_unreadable.lua` | The value has a given head. | Deletes it. |

use std::sync::LazyLock;

use oncegate_core::idempotency::{
    ClaimToken, RecordId, RecordPhase, protocol::swap::Predicate, record::codec,
};
use redis::{RedisWrite, ToRedisArgs, Value};

use super::{RecordKey, WrittenOn, to_row};
use crate::store::{
    StoreError,
    backend::{
        Change, HEAD_LEN, Written,
        redis::{
            conn::{Size, errors},
            router::CommandSender,
            scripts::Script,
        },
    },
};

/// The length of a record's state and token, which follow the version byte of its header.
const STATE_AND_TOKEN_LEN: usize = 1 + size_of::<ClaimToken>();

static WRITE: LazyLock<Script> =
    LazyLock::new(|| Script::new(include_str!("../scripts/write.lua")));
static REPLACE_CLAIM: LazyLock<Script> =
    LazyLock::new(|| Script::new(include_str!("../scripts/replace_claim.lua")));
static DELETE_UNREADABLE: LazyLock<Script> =
    LazyLock::new(|| Script::new(include_str!("../scripts/delete_unreadable.lua")));

impl RecordKey<'_> {
    /// Applies `change` if `when` holds.
    ///
    /// Most writes replace the writer's own claim, so the cheap `replace_claim.lua` is tried first
    /// if it can make the write. If it does not find that claim, it writes nothing, and the general
    /// `write.lua` decides.
    pub(crate) async fn write(
        &self,
        sender: CommandSender<'_>,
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
        let mut sender = CommandSender { size, ..sender };

        if let Some(token) = replaceable_claim(when, change) {
            let expected = claimed_state_and_token(token);
            let arguments = (&expected[..], row, retention_ms);

            let replies = REPLACE_CLAIM.run(sender, &self.name, &arguments).await?;
            let is_replaced = replies.values == [Value::Int(1)];
            if is_replaced {
                return Ok(WrittenOn {
                    written: Written::Changed,
                    conns: replies.conns,
                });
            }
            sender = sender.renewed();
        }

        let leaves_tombstone = change.kind.leaves_tombstone();
        let arguments = WriteArguments {
            id: &self.id,
            when,
            row,
            retention_ms,
            tombstone_key: self.tombstone_key(),
            leaves_tombstone,
        };
        let mut replies = Box::pin(WRITE.run(sender, &self.name, &arguments)).await?;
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

    /// Deletes the value if it still has `expected_head`.
    pub(crate) async fn delete_unreadable(
        &self,
        expected_head: &[u8],
    ) -> Result<Written, StoreError> {
        // The value is unreadable, so its token is unknown. A tombstone without a token still shows
        // that the deletion was deliberate.
        let no_token = &[];
        self.ensure_tombstone(no_token).await;

        let mut replies = DELETE_UNREADABLE
            .run(self.sender(), &self.name, &expected_head)
            .await?;
        parse_written(&self.id, replies.take_last()?)
    }
}

/// The arguments of `write.lua`.
struct WriteArguments<'a> {
    id: &'a RecordId,
    when: &'a Predicate,
    row: &'a [u8],
    retention_ms: u64,
    tombstone_key: String,
    leaves_tombstone: bool,
}

impl ToRedisArgs for WriteArguments<'_> {
    fn write_redis_args<W: ?Sized + RedisWrite>(&self, out: &mut W) {
        let phases: Vec<&str> = self.when.phases.iter().map(<&str>::from).collect();
        let token = token_bytes(self.when);
        // Each row holds the first bytes of its record's ID. The script refuses a stored row whose
        // bytes differ from these.
        let id_prefix = codec::id_prefix(self.id);

        // The write may require that the outcome has been unknown for some time. For the script, 0
        // means no such minimum, but `millis` would round a zero duration up to 1.
        let min_unknown_ms = if self.when.min_unknown_for.is_zero() {
            0
        } else {
            codec::millis(self.when.min_unknown_for)
        };

        // The script reads them from `ARGV` in this order, and by these names.
        phases.join(",").write_redis_args(out);
        token.write_redis_args(out);
        id_prefix.write_redis_args(out);
        min_unknown_ms.write_redis_args(out);
        self.row.write_redis_args(out);
        self.retention_ms.write_redis_args(out);
        self.tombstone_key.write_redis_args(out);
        self.leaves_tombstone.write_redis_args(out);
    }
}

/// Returns the token of the claim to replace, or `None` if this write needs `write.lua`.
///
/// `replace_claim.lua` only checks that the record is a claim with a given token, and overwrites
/// it. It cannot delete a record or leave a tombstone. Nor can it check the record's age, which
/// tells a running claim from one whose lease has expired.
fn replaceable_claim(when: &Predicate, change: &Change<'_>) -> Option<ClaimToken> {
    let ignores_age = when.phases.contains(&RecordPhase::Running)
        && when.phases.contains(&RecordPhase::LeaseExpired)
        && when.min_unknown_for.is_zero();
    let only_replaces = change.row.is_some() && !change.kind.leaves_tombstone();

    if ignores_age && only_replaces {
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

fn token_bytes(when: &Predicate) -> &[u8] {
    match &when.token {
        Some(token) => &token.0,
        None => &[],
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
    use std::assert_matches;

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

            assert_matches!(
                parsed,
                Err(StoreError::Indeterminate(_)),
                "{reply:?}: {parsed:?}"
            );
        }
    }
}
