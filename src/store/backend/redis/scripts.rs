//! Runs Lua scripts, each on one key.
//!
//! Scripts are called with `EVALSHA`, falling back to `EVAL`. Unlike `SCRIPT LOAD`, this needs no
//! extra permission and recovers from a restart or cache flush at any time.

use std::{sync::LazyLock, time::Duration};

use oncegate_core::idempotency::record::codec;
use redis::{Cmd, Pipeline, ToRedisArgs};

use super::{
    conn::errors,
    router::{Replies, Route},
};
use crate::store::StoreError;

static ALLOW_OOM: LazyLock<Script> =
    LazyLock::new(|| Script::new(include_str!("scripts/allow_oom.lua")));
static SWAP: LazyLock<Script> = LazyLock::new(|| Script::new(include_str!("scripts/swap.lua")));

/// A Lua script and its SHA-1 hash.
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
        route: Route<'_>,
        key: &str,
        arguments: &impl ToRedisArgs,
    ) -> Result<Replies, StoreError> {
        let call = |name: &str, script: &str| {
            // Large enough for a typical completed record.
            let (mut command, mut commands) =
                (Cmd::with_capacity(12, 1 << 10), Pipeline::with_capacity(1));
            command.arg(name).arg(script).arg(1).arg(key).arg(arguments);
            commands.add_command(command);
            commands
        };
        match route.send(&call("EVALSHA", &self.hash)).await {
            Err(StoreError::Refused(text)) if errors::is_unknown_script(&text) => {}
            replies => return replies,
        }
        Box::pin(route.send(&call("EVAL", self.text))).await
    }
}

/// Runs the command `name` on `key`, even if Redis is full.
pub(super) async fn allow_oom(
    route: Route<'_>,
    name: &str,
    key: &str,
    arguments: impl ToRedisArgs,
) -> Result<(), StoreError> {
    ALLOW_OOM
        .run(route, key, &(name, arguments))
        .await
        .map(drop)
}

/// Replaces the value of `key` if it is `expected`, even if Redis is full. The reply is the value
/// afterwards.
pub(super) async fn swap(
    route: Route<'_>,
    key: &str,
    expected: Option<&[u8]>,
    new: &[u8],
    ttl: Option<Duration>,
) -> Result<Replies, StoreError> {
    let expected = expected.map_or(("absent", &[][..]), |value| ("equal", value));
    SWAP.run(
        route,
        key,
        &(expected, new, ttl.map(|ttl| ("PX", codec::millis(ttl)))),
    )
    .await
}
