//! A per-operation connection wrapper that records redirects and sends `ASKING` during slot migration.
//!
//! `Router::run` follows the recorded redirect.

use std::sync::Arc;

use parking_lot::Mutex;
use redis::{
    Cmd, Pipeline, RedisFuture, ServerError, Value,
    aio::{ConnectionLike, MultiplexedConnection},
    cmd,
};

use super::{batching::WriteBatcher, errors::Redirect};

/// A handle to a shared connection, used for one operation.
#[derive(Clone)]
pub(crate) struct RoutedConnection {
    connection: MultiplexedConnection,
    /// Counts the operations in flight, so that concurrent ones can share a socket write.
    batcher: WriteBatcher,
    /// Whether the operation follows an `ASK` redirect, after which Redis requires `ASKING` before each command.
    asking: bool,
    redirects: RedirectTracker,
    /// The number of leading pipeline commands whose redirects are recorded.
    routed_commands: usize,
}

/// Holds the last redirect that an operation received.
#[derive(Clone, Debug, Default)]
pub(crate) struct RedirectTracker(Arc<Mutex<Option<Redirect>>>);

impl RedirectTracker {
    /// Returns and clears the recorded redirect.
    pub(crate) fn take(&self) -> Option<Redirect> {
        self.0.lock().take()
    }

    fn observe(&self, value: &Value) {
        if let Value::ServerError(error) = value
            && let Some(redirect) = parse_redirect(error)
        {
            *self.0.lock() = Some(redirect);
        }
    }
}

fn parse_redirect(error: &ServerError) -> Option<Redirect> {
    // "<slot> <host>:<port>"
    let mut parts = error.details().unwrap_or_default().split_ascii_whitespace();
    let (slot, node) = (parts.next().and_then(|slot| slot.parse().ok()), parts.next());
    match (error.code(), slot, node) {
        ("MOVED", Some(slot), Some(node)) => Some(Redirect::Moved(slot, node.to_owned())),
        ("ASK", Some(_), Some(node)) => Some(Redirect::Ask(node.to_owned())),
        ("TRYAGAIN" | "CLUSTERDOWN", ..) => Some(Redirect::TryAgain),
        ("READONLY" | "MASTERDOWN", ..) => Some(Redirect::Demoted),
        _ => None,
    }
}

impl RoutedConnection {
    pub(crate) fn new(
        connection: MultiplexedConnection,
        batcher: WriteBatcher,
        asking: bool,
        redirects: RedirectTracker,
    ) -> Self {
        Self { connection, batcher, asking, redirects, routed_commands: 1 }
    }

    /// Records redirects only for the first `commands` of a pipeline. Later commands may use keys in other slots.
    pub(crate) fn with_routed_commands(self, commands: usize) -> Self {
        Self { routed_commands: commands, ..self }
    }
}

impl ConnectionLike for RoutedConnection {
    fn req_packed_command<'a>(&'a mut self, command: &'a Cmd) -> RedisFuture<'a, Value> {
        Box::pin(async move {
            let _in_flight = self.batcher.enter();
            let value = if self.asking {
                let mut pipeline = Pipeline::new();
                pipeline.add_command(cmd("ASKING")).add_command(command.clone());
                let values = self.connection.send_packed_commands(&pipeline, 0, 2).await?;
                values.into_iter().nth(1).unwrap_or(Value::Nil)
            } else {
                self.connection.send_packed_command(command).await?
            };
            self.redirects.observe(&value);
            Ok(value)
        })
    }

    fn req_packed_commands<'a>(
        &'a mut self,
        pipeline: &'a Pipeline,
        offset: usize,
        count: usize,
    ) -> RedisFuture<'a, Vec<Value>> {
        Box::pin(async move {
            let _in_flight = self.batcher.enter();
            let values = if self.asking {
                let mut asking = Pipeline::new();
                for command in pipeline.cmd_iter() {
                    asking.add_command(cmd("ASKING")).add_command(command.clone());
                }
                let values = self.connection.send_packed_commands(&asking, 0, asking.len()).await?;
                // Drop the replies to `ASKING`.
                values.into_iter().skip(1).step_by(2).collect()
            } else {
                self.connection.send_packed_commands(pipeline, offset, count).await?
            };
            values.iter().take(self.routed_commands).for_each(|value| self.redirects.observe(value));
            Ok(values)
        })
    }

    fn get_db(&self) -> i64 {
        self.connection.get_db()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn recorded(line: &str) -> Option<Redirect> {
        let value = redis::parse_redis_value(line.as_bytes()).unwrap();
        let redirects = RedirectTracker::default();
        redirects.observe(&value);
        redirects.take()
    }

    #[test]
    fn redirect_replies_are_recorded() {
        for (line, redirect) in [
            ("-MOVED 3999 127.0.0.1:6381\r\n", Some(Redirect::Moved(3999, "127.0.0.1:6381".to_owned()))),
            ("-MOVED 3999 :6381\r\n", Some(Redirect::Moved(3999, ":6381".to_owned()))),
            ("-ASK 1 redis-3.example:6381\r\n", Some(Redirect::Ask("redis-3.example:6381".to_owned()))),
            ("-TRYAGAIN Multiple keys\r\n", Some(Redirect::TryAgain)),
            ("-CLUSTERDOWN The cluster is down\r\n", Some(Redirect::TryAgain)),
            ("-READONLY You can't write\r\n", Some(Redirect::Demoted)),
            ("-MASTERDOWN Link\r\n", Some(Redirect::Demoted)),
            ("-MOVED\r\n", None),
            ("-MOVED x y\r\n", None),
            ("-ERR else\r\n", None),
            ("+OK\r\n", None),
            ("$5\r\nMOVED\r\n", None),
        ] {
            assert_eq!(recorded(line), redirect, "{line:?}");
        }
    }
}
