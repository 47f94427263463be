//! Runs the Lua scripts and parses their replies.
//!
//! Scripts are called with `EVALSHA`, falling back to `EVAL`. Unlike `SCRIPT LOAD`, this needs no extra permission and
//! recovers from a restart or cache flush at any time.

use std::sync::LazyLock;

use bytes::Bytes;
use redis::{Cmd, FromRedisValue, ToRedisArgs, Value, cmd};

use crate::store::{
    StoreError,
    redis::conn::{
        errors::{self, to_store_error},
        routed::RoutedConnection,
    },
};

/// Performs every swap except a new claim.
pub(crate) static SWAP: LazyLock<Script> = LazyLock::new(|| Script::new(include_str!("scripts/swap.lua")));
/// Reads a record's prefix, TTL and length.
pub(crate) static READ: LazyLock<Script> = LazyLock::new(|| Script::new(include_str!("scripts/read.lua")));

/// Reads a record's header for listings.
pub(crate) static READ_SUMMARY: LazyLock<Script> =
    LazyLock::new(|| Script::new(include_str!("scripts/read_summary.lua")));

/// The most record bytes sent or received on a connection that carries claims. Larger records use a separate
/// connection.
pub(crate) const MAX_INLINE_LEN: usize = 16 << 10;

/// A Lua script and its SHA-1 hash.
pub(crate) struct Script {
    text: &'static str,
    hash: String,
}

/// How to invoke a script.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EvalMode {
    /// `EVALSHA`, falling back to `EVAL` if the script is not cached.
    ByHash,
    /// Always `EVAL`. Used to verify that the Redis user may run `EVAL`.
    BySource,
}

/// The reply of the swap or read script.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ScriptReply {
    /// The write was applied, now or by an earlier attempt.
    Done,
    /// The expected record was missing, and the write recreated it.
    Recreated,
    /// No record exists.
    Absent,
    /// A record exists and was not changed.
    Present(RecordPrefix),
    /// The value is not a valid record or has no TTL.
    Unreadable(RecordPrefix),
}

/// The first bytes of a record, with its TTL and total length.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RecordPrefix {
    /// At most [`MAX_INLINE_LEN`] bytes.
    pub(crate) bytes: Bytes,
    /// The remaining TTL in milliseconds, or -1 if there is none.
    pub(crate) pttl: i64,
    /// The total length in bytes.
    pub(crate) length: i64,
}

impl RecordPrefix {
    /// Returns whether `bytes` holds the entire record.
    pub(crate) fn is_complete(&self) -> bool {
        usize::try_from(self.length) == Ok(self.bytes.len())
    }
}

impl Script {
    pub(crate) fn new(text: &'static str) -> Self {
        Self { text, hash: redis::Script::new(text).get_hash().to_owned() }
    }

    /// Starts an `EVALSHA` command. The caller appends the key count, keys and arguments.
    pub(crate) fn by_hash(&self) -> Cmd {
        // Large enough for a typical completed record.
        let mut command = Cmd::with_capacity(12, 1 << 10);
        command.arg("EVALSHA").arg(&self.hash);
        command
    }

    /// Starts an `EVAL` command, which also caches the script.
    pub(crate) fn by_source(&self) -> Cmd {
        let mut command = cmd("EVAL");
        command.arg(self.text);
        command
    }

    /// Runs the script on one record. `arguments` appends the key and the arguments.
    pub(crate) fn run<'a>(
        &'a self,
        connection: &'a mut RoutedConnection,
        mode: EvalMode,
        arguments: impl Fn(&mut Cmd) + Send + 'a,
    ) -> impl Future<Output = Result<ScriptReply, StoreError>> + Send + 'a {
        let reply = self.call(connection, mode, 1, arguments);
        async { parse(reply.await?) }
    }

    /// Runs the script on `keys` and converts the reply.
    pub(crate) async fn query<T: FromRedisValue>(
        &self,
        connection: &mut RoutedConnection,
        keys: &[String],
        arguments: impl ToRedisArgs + Send,
    ) -> Result<T, StoreError> {
        let arguments = move |command: &mut Cmd| {
            command.arg(keys).arg(&arguments);
        };
        let reply = self.call(connection, EvalMode::ByHash, keys.len(), arguments).await?;
        redis::from_redis_value(reply).map_err(|_| StoreError::Indeterminate("unexpected Redis reply to script".into()))
    }

    fn call<'a>(
        &'a self,
        connection: &'a mut RoutedConnection,
        mode: EvalMode,
        keys: usize,
        arguments: impl Fn(&mut Cmd) + Send + 'a,
    ) -> impl Future<Output = Result<Value, StoreError>> + Send + 'a {
        // Not an `async fn`, whose future would store the arguments twice.
        let with_arguments = move |mut command: Cmd| {
            command.arg(keys);
            arguments(&mut command);
            command
        };
        async move {
            if mode == EvalMode::ByHash {
                match with_arguments(self.by_hash()).query_async::<Value>(connection).await {
                    Err(error) if errors::is_unknown_script(&error) => {}
                    reply => return reply.map_err(to_store_error),
                }
            }
            with_arguments(self.by_source()).query_async::<Value>(connection).await.map_err(to_store_error)
        }
    }
}

/// Parses a script reply. An unexpected reply is indeterminate, because it may come from a proxy in front of Redis.
fn parse(reply: Value) -> Result<ScriptReply, StoreError> {
    let unexpected_reply = || StoreError::Indeterminate("unexpected Redis reply to script".into());
    let Value::Array(items) = reply else { return Err(unexpected_reply()) };
    let mut items = items.into_iter();
    let prefix = |bytes: Vec<u8>, pttl, length| RecordPrefix { bytes: bytes.into(), pttl, length };
    match (items.next(), items.next(), items.next(), items.next(), items.next()) {
        (None, ..) => Ok(ScriptReply::Absent),
        (Some(Value::BulkString(status)), None, ..) => match status.as_slice() {
            b"done" => Ok(ScriptReply::Done),
            b"recreated" => Ok(ScriptReply::Recreated),
            b"refused" => Ok(ScriptReply::Absent),
            _ => Err(unexpected_reply()),
        },
        (Some(Value::BulkString(bytes)), Some(Value::Int(pttl)), Some(Value::Int(length)), None, _) => {
            Ok(ScriptReply::Present(prefix(bytes, pttl, length)))
        }
        (
            Some(Value::BulkString(status)),
            Some(Value::BulkString(bytes)),
            Some(Value::Int(pttl)),
            Some(Value::Int(length)),
            None,
        ) => match status.as_slice() {
            b"refused" => Ok(ScriptReply::Present(prefix(bytes, pttl, length))),
            b"unreadable" => Ok(ScriptReply::Unreadable(prefix(bytes, pttl, length))),
            _ => Err(unexpected_reply()),
        },
        _ => Err(unexpected_reply()),
    }
}

#[cfg(test)]
mod tests;
