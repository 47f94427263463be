//! Performs every write except a new claim, through a Lua script.

use std::sync::LazyLock;

use redis::{Cmd, Value};

use super::{
    deletions::{MARKER_TTL, tombstone_key},
    read::to_row,
    scripts::{EvalMode, Script},
};
use crate::{
    idempotency::{
        RecordId, codec,
        swap::{Condition, Phase},
    },
    store::{
        StoreError,
        backend::{Change, HEAD_LEN, Written},
        redis::conn::node::NodeConnections,
    },
};

static WRITE: LazyLock<Script> = LazyLock::new(|| Script::new(include_str!("scripts/write.lua")));
static REPLACE_CLAIM: LazyLock<Script> = LazyLock::new(|| Script::new(include_str!("scripts/replace_claim.lua")));
static DELETE_UNREADABLE: LazyLock<Script> =
    LazyLock::new(|| Script::new(include_str!("scripts/delete_unreadable.lua")));

/// The arguments of `write.lua`, which documents them.
pub(crate) struct ConditionalWrite<'a> {
    pub(crate) id: &'a RecordId,
    pub(crate) redis_key: &'a str,
    pub(crate) when: &'a Condition,
    pub(crate) change: &'a Change<'a>,
    /// The key of the purge marker, if it is to be rewritten.
    pub(crate) purge_marker: Option<String>,
}

impl ConditionalWrite<'_> {
    pub(crate) async fn run(&self, conns: &NodeConnections, mode: EvalMode) -> Result<Written, StoreError> {
        let is_large = self.change.row.as_ref().is_some_and(|row| row.bytes.len() > HEAD_LEN);
        let mut connection = conns.connection(is_large);
        if let (Some(row), Some(token), EvalMode::ByHash) = (&self.change.row, self.when.token, mode)
            && [Phase::Running, Phase::LeaseExpired].iter().all(|phase| self.when.phases.contains(phase))
            && self.when.min_unknown_for.is_zero()
            && !self.change.tombstone
        {
            let mut state_and_token = [codec::STATE_CLAIMED; 17];
            state_and_token[1..].copy_from_slice(&token.0);
            let arguments = |command: &mut Cmd| {
                let retention_ms = codec::millis(row.record.retention);
                command.arg(self.redis_key).arg(&state_and_token[..]).arg(&row.bytes[..]).arg(retention_ms);
            };
            if REPLACE_CLAIM.call(&mut connection, mode, 1, arguments).await? == Value::Int(1) {
                return Ok(Written::Changed);
            }
        }
        // Boxed because it is rare.
        parse(self.id, Box::pin(WRITE.call(&mut connection, mode, 1, |command| self.add_to(command))).await?)
    }

    fn add_to(&self, command: &mut Cmd) {
        let Self { id, redis_key, when, change, purge_marker } = self;
        let phases = when.phases.iter().map(<&str>::from).collect::<Vec<_>>().join(",");
        let token = when.token.as_ref().map_or(&[][..], |token| &token.0);
        let id_prefix = codec::id_prefix(id);
        let (row, retention_ms) =
            change.row.as_ref().map_or((&[][..], 0), |row| (&row.bytes, codec::millis(row.record.retention)));
        command.arg(redis_key).arg(phases).arg(token).arg(id_prefix).arg(row).arg(retention_ms);
        command.arg(tombstone_key(redis_key));

        let min_unknown_ms = if when.min_unknown_for.is_zero() { 0 } else { codec::millis(when.min_unknown_for) };
        if let Some(marker_key) = purge_marker {
            command.arg(min_unknown_ms).arg("purge_marker").arg(marker_key).arg(codec::millis(MARKER_TTL));
        } else if change.tombstone || min_unknown_ms > 0 {
            command.arg(min_unknown_ms).arg(if change.tombstone { "tombstone" } else { "nothing" });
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
    let arguments = (expected_head, tombstone_key(redis_key), codec::millis(MARKER_TTL));
    parse(id, DELETE_UNREADABLE.query(&mut conns.connection(false), &[redis_key.to_owned()], arguments).await?)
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
