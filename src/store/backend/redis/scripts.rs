//! Runs Lua scripts, each on one key.
//!
//! Scripts are called with `EVALSHA`, falling back to `EVAL`. Unlike `SCRIPT LOAD`, this needs no
//! extra permission and recovers from a restart or cache flush at any time.

use std::{
    sync::{Arc, LazyLock},
    time::Duration,
};

use oncegate_core::idempotency::record::codec;
use redis::{Cmd, FromRedisValue, Pipeline, ToRedisArgs};

use super::{
    conn::NodeConnections,
    router::{CommandSender, Replies},
};
use crate::store::{StoreError, error::RefusalKind};

static ALLOW_OOM: LazyLock<Script> =
    LazyLock::new(|| Script::new(include_str!("scripts/allow_oom.lua")));
static SWAP: LazyLock<Script> = LazyLock::new(|| Script::new(include_str!("scripts/swap.lua")));

/// The initial capacity of a command's buffers, in arguments and in bytes. It suffices to write a
/// typical completed record without reallocating.
const RESERVED_ARGUMENTS: usize = 12;
const RESERVED_BYTES: usize = 4 << 10;

pub(super) struct Script {
    text: &'static str,
    hash: String,
}

impl Script {
    pub(super) fn new(text: &'static str) -> Self {
        Self {
            text,
            hash: redis::Script::new(text).get_hash().to_owned(),
        }
    }

    /// Runs the script on `key`. The result has one value.
    pub(super) async fn run(
        &self,
        sender: CommandSender<'_>,
        key: &str,
        arguments: &impl ToRedisArgs,
    ) -> Result<Replies, StoreError> {
        match sender
            .send(&call("EVALSHA", &self.hash, key, arguments))
            .await
        {
            Err(StoreError::Refused(refusal)) if refusal.kind == RefusalKind::UnknownScript => {}
            replies => return replies,
        }

        Box::pin(
            sender
                .renewed()
                .send(&call("EVAL", self.text, key, arguments)),
        )
        .await
    }
}

fn call(name: &str, script: &str, key: &str, arguments: &impl ToRedisArgs) -> Pipeline {
    let key_count = 1;
    let mut command = Cmd::with_capacity(RESERVED_ARGUMENTS, RESERVED_BYTES);
    command
        .arg(name)
        .arg(script)
        .arg(key_count)
        .arg(key)
        .arg(arguments);

    let mut commands = Pipeline::with_capacity(1);
    commands.add_command(command);
    commands
}

/// Runs the command `name` on `key`, even if Redis is out of memory (OOM). Redis then rejects plain
/// writes, but not those of a script with the flag `allow-oom`.
pub(super) async fn allow_oom(
    sender: CommandSender<'_>,
    name: &str,
    key: &str,
    arguments: impl ToRedisArgs,
) -> Result<(), StoreError> {
    ALLOW_OOM.run(sender, key, &(name, arguments)).await?;
    Ok(())
}

#[derive(Clone, Copy)]
pub(super) enum Expiry {
    Never,
    After(Duration),
}

/// The result of a [`swap`], whether or not it replaced the value.
pub(super) struct Swapped<T> {
    /// The value that the key has afterwards, or `None` if it is missing.
    pub(super) stored: Option<T>,
    pub(super) conns: Arc<NodeConnections>,
}

/// Replaces the value of `key` with `new` if it is `expected`, even if Redis is full. If `expected`
/// is `None`, the key must be missing.
pub(super) async fn swap<T: FromRedisValue>(
    sender: CommandSender<'_>,
    key: &str,
    expected: Option<&[u8]>,
    new: &[u8],
    expiry: Expiry,
) -> Result<Swapped<T>, StoreError> {
    let (comparison, expected_value) = match expected {
        Some(value) => ("equal", value),
        None => ("absent", &[][..]),
    };
    let set_options = match expiry {
        Expiry::Never => None,
        Expiry::After(ttl) => Some(("PX", codec::millis(ttl))),
    };

    let arguments = (comparison, expected_value, new, set_options);
    let mut replies = SWAP.run(sender, key, &arguments).await?;
    Ok(Swapped {
        stored: replies.take_last()?,
        conns: replies.conns,
    })
}
