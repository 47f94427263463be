//! Sends commands again after a [`Redirect`], which is an error reply that asks for a command to be
//! sent elsewhere, or later. A redirect proves that the command was not applied.
//!
//! A cluster sends redirects while a slot migrates or has no primary. A former primary sends them
//! after a failover, in a cluster and with Sentinel. They are followed until the route's deadline.

use std::time::Duration;

use redis::{Cmd, Pipeline, Value, cmd, pipe};
use tokio::time::{Instant, sleep};

use super::{Recipient, Replies, Route, convert_error};
use crate::store::{
    StoreError,
    backend::redis::router::{Nodes, slots::Redirect},
};

/// The delay before a command is sent again if no node can take it at the moment.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Redirects beyond this count are followed after a delay, since they indicate that the nodes' slot
/// maps conflict.
const MAX_IMMEDIATE_REDIRECTS: u32 = 4;

impl Replies {
    pub(super) fn first_redirected(&self) -> Option<usize> {
        self.values.iter().position(|value| self.is_redirect(value))
    }

    fn is_redirect(&self, value: &Value) -> bool {
        let Value::ServerError(error) = value else {
            return false;
        };
        Redirect::parse(&self.conns.endpoint, error).is_some()
    }
}

impl Route<'_> {
    /// Runs the commands from the index `start` on, one at a time. Returns `replies` with the new
    /// values for those commands.
    pub(super) async fn resend(
        self,
        commands: &Pipeline,
        start: usize,
        mut replies: Replies,
    ) -> Result<Replies, StoreError> {
        replies.values.truncate(start);
        let mut remaining = commands.cmd_iter().skip(start);

        if start == 0
            && let Some(first_command) = remaining.next()
        {
            // `Replies` names the node that ran the first command, so all of it is replaced.
            replies = self.follow_redirects(first_command).await?;
            // If the first command fails, the whole pipeline does, and the others are not needed.
            if let [Value::ServerError(_)] = replies.values[..] {
                return Ok(replies);
            }
        }

        // `required_connection` keeps a claim from being written on a connection that was not
        // checked for data loss. That write is the first command of its pipeline, and has run.
        let on_any_connection = Route {
            required_connection: None,
            ..self
        };
        for command in remaining {
            let result = on_any_connection.follow_redirects(command).await;
            // The first command has run, so a failure no longer proves that nothing was written.
            let reply = result.map_err(StoreError::for_existing_record)?;
            replies.values.extend(reply.values);
        }
        Ok(replies)
    }

    /// Sends one command until it is not redirected or cannot go elsewhere. Returns its last reply.
    async fn follow_redirects(self, command: &Cmd) -> Result<Replies, StoreError> {
        let mut recipient = Recipient::Destination;
        let mut redirect_count = 0;

        loop {
            let replies = self.send_one_command(command, &recipient).await?;

            let [Value::ServerError(error)] = &replies.values[..] else {
                return Ok(replies);
            };
            let Some(redirect) = Redirect::parse(&replies.conns.endpoint, error) else {
                return Ok(replies);
            };

            recipient = match (&self.router.nodes, &redirect) {
                (Nodes::Cluster(cluster), Redirect::Moved { slot, owner }) => {
                    cluster.record_moved(*slot, owner);
                    Recipient::Destination
                }
                (Nodes::Cluster(_), Redirect::Ask(node)) => Recipient::Importing(node.clone()),
                (Nodes::Cluster(cluster), Redirect::TryAgain) => {
                    cluster.refresh();
                    Recipient::Destination
                }
                (Nodes::Cluster(cluster), Redirect::Demoted) => {
                    cluster.refresh();
                    self.tell_supervisor(&replies.node, &convert_error(error));
                    Recipient::Destination
                }
                // The supervisor will connect to the primary that the Sentinels have elected.
                (Nodes::Sentinel(_), Redirect::Demoted) => {
                    self.tell_supervisor(&replies.node, &convert_error(error));
                    Recipient::Destination
                }
                // No other node can take the command, so the redirect is an ordinary error.
                (
                    Nodes::Sentinel(_),
                    Redirect::Moved { .. } | Redirect::Ask(_) | Redirect::TryAgain,
                )
                | (Nodes::Standalone(_), _) => return Ok(replies),
            };

            if Instant::now() + RETRY_DELAY >= self.deadline {
                return Err(StoreError::Refused(redirect.timeout_message().into()));
            }
            redirect_count += 1;
            if redirect_count > MAX_IMMEDIATE_REDIRECTS || !redirect.names_node() {
                sleep(RETRY_DELAY).await;
            }
        }
    }

    async fn send_one_command(
        self,
        command: &Cmd,
        recipient: &Recipient,
    ) -> Result<Replies, StoreError> {
        let mut commands = pipe();
        if let Recipient::Importing(_) = recipient {
            // Without `ASKING`, the importing node would redirect the command back.
            commands.add_command(cmd("ASKING"));
        }
        commands.add_command(command.clone());

        let mut replies = self.send_once(&commands, recipient).await?;
        // Only the last reply is kept, which removes the reply to `ASKING`.
        let last_index = replies.values.len().saturating_sub(1);
        replies.values.drain(..last_index);
        Ok(replies)
    }
}
