//! Runs Lua scripts.
//!
//! Scripts are called with `EVALSHA`, falling back to `EVAL`. Unlike `SCRIPT LOAD`, this needs no extra permission and
//! recovers from a restart or cache flush at any time.

use redis::{Cmd, FromRedisValue, ToRedisArgs, Value, cmd};

use super::conn::{
    errors::{self, to_store_error},
    routed::RoutedConnection,
};
use crate::store::StoreError;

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

    /// Runs the script. `arguments` appends `key_count` key names and then the script's arguments.
    pub(crate) fn call<'a>(
        &'a self,
        connection: &'a mut RoutedConnection,
        mode: EvalMode,
        key_count: usize,
        arguments: impl Fn(&mut Cmd) + Send + 'a,
    ) -> impl Future<Output = Result<Value, StoreError>> + Send + 'a {
        // Not an `async fn`, whose future would store the arguments twice.
        let with_arguments = move |mut command: Cmd| {
            command.arg(key_count);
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
