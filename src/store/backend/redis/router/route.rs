//! Sends a pipeline to the Redis node that serves its key, following redirects and failovers.
//!
//! In this file, "key" means a Redis key, and a [`Route`] is a way to a Redis node, not a rule of
//! the configuration. A *rejection* is an error reply that proves that a command was not applied.
//!
//! A command is sent again only after a [`Redirect`], which proves that it was not applied, or if
//! it follows a redirected command in its pipeline. Each redirect is followed like this, until the
//! route's deadline:
//!
//! | Redirect | Cluster | Sentinel |
//! |---|---|---|
//! | `Moved` | Update the slot map, and send to the new owner. | Fail. |
//! | `Ask` | Send once to the node that is *importing* the slot. | Fail. |
//! | `TryAgain` | Refresh the slot map, wait, and send again. | Fail. |
//! | `Demoted` | As for `TryAgain`, and check the role. | Check the role, wait, send again. |
//!
//! On standalone Redis, every redirect is an ordinary error.
//!
//! Futures on rare paths are boxed with `Box::pin`, so that they do not enlarge the future of every
//! request.

use std::{pin::pin, sync::Arc, time::Duration};

use redis::{Cmd, FromRedisValue, Pipeline, ServerError, Value, cmd, pipe};
use tokio::time::{Instant, sleep};

use super::{
    Nodes, Router,
    slots::{Redirect, slot},
    supervisor::SupervisedNode,
};
use crate::store::{
    RedisEndpoint, StoreError,
    backend::redis::conn::{
        NodeConnections, Size,
        errors::{self, to_store_error},
        with_deadline,
    },
    checks::suspension::SuspendReason,
    refusal::RefusalKind,
};

/// Delay before resending a command whose key is temporarily unserved.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Redirects beyond this count are followed after a delay, since they indicate that the nodes' slot
/// maps conflict.
const MAX_IMMEDIATE_REDIRECTS: u32 = 4;

/// Where and how to send commands.
#[derive(Clone, Copy)]
pub(crate) struct Route<'a> {
    pub(crate) router: &'a Router,
    pub(crate) destination: Destination<'a>,
    /// The deadline for the whole operation, including connecting and all redirects.
    pub(crate) deadline: Instant,
    pub(crate) purpose: Purpose,
    pub(crate) size: Size,
    /// If set, nothing is sent unless the key's primary still has [this
    /// connection](NodeConnections::id). After a reconnect, the error is
    /// [`SuspendReason::DataUnverified`]. This keeps a claim off a connection that has not been
    /// checked for data loss.
    pub(crate) required_connection: Option<u64>,
}

/// Determines the node that gets a command.
#[derive(Clone, Copy)]
pub(crate) enum Destination<'a> {
    /// The primary that serves this key.
    Key(&'a str),
    /// This node, whichever keys it serves.
    Node(&'a Arc<SupervisedNode>),
}

/// What commands are for, which determines how they treat a node that has rejected a command.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// The commands start an execution, which is safe only if its outcome can be written later.
    /// They therefore wait while the node's role and permissions are being checked, and are refused
    /// while replicas are missing.
    Claim,
    /// The commands need permissions that requests do not, so their rejection must not delay
    /// claims.
    Listing,
    /// The commands are sent whenever the node is connected, and their rejection is reported to its
    /// supervisor.
    Other,
}

impl Route<'_> {
    /// Runs `commands` in order, normally in one round trip.
    ///
    /// While a slot migrates, each of its keys can be on either node, so each command needs its own
    /// redirect. To keep the order, the commands after a redirected one are sent again too. All but
    /// the first command must therefore be safe to repeat.
    ///
    /// # Errors
    /// Fails if the first command does. An error reply to a later command is one of the values.
    pub(crate) async fn send(self, commands: &Pipeline) -> Result<Replies, StoreError> {
        // Only a command that follows an `ASK` redirect goes to a node that is importing its slot.
        let importing = None;
        let mut replies = self.exchange(commands, importing).await?;

        if let Destination::Key(_) = self.destination
            && let Some(first_redirected) = replies.first_redirected()
        {
            // A slot is moving, or its primary has changed.
            Box::pin(self.resend(commands, first_redirected, &mut replies)).await?;
        }

        if let Some(Value::ServerError(error)) = replies.values.first() {
            return Err(self.report_failure(&replies.node, error));
        }
        Ok(replies)
    }

    /// Like [`send`](Self::send), but fails if any command does, and converts the replies to a
    /// tuple.
    pub(crate) async fn query<T: FromRedisValue>(
        self,
        commands: &Pipeline,
    ) -> Result<T, StoreError> {
        let Replies { values, node, .. } = self.send(commands).await?;

        for value in &values {
            if let Value::ServerError(error) = value {
                return Err(self.report_failure(&node, error));
            }
        }
        errors::convert(Value::Array(values))
    }

    /// Runs one command and converts its reply.
    pub(crate) async fn command<T: FromRedisValue>(self, command: Cmd) -> Result<T, StoreError> {
        let mut commands = pipe();
        commands.add_command(command);

        let (reply,) = self.query::<(T,)>(&commands).await?;
        Ok(reply)
    }

    /// Runs the commands from the index `start` on, one at a time, and replaces their replies.
    async fn resend(
        self,
        commands: &Pipeline,
        start: usize,
        replies: &mut Replies,
    ) -> Result<(), StoreError> {
        replies.values.truncate(start);

        for command in commands.cmd_iter().skip(start) {
            let is_first_command = replies.values.is_empty();
            if is_first_command {
                // This also replaces the node, which must be the one that ran the first command.
                *replies = self.follow_redirects(command).await?;
                if let [Value::ServerError(_)] = replies.values[..] {
                    break;
                }
                continue;
            }

            // Only the first command must use the required connection.
            let on_any_connection = Route {
                required_connection: None,
                ..self
            };
            let result = on_any_connection.follow_redirects(command).await;
            // The first command has run, so a failure no longer proves that nothing was written.
            // Errors such as `Refused` therefore become `Indeterminate`.
            let reply = result.map_err(StoreError::for_existing_record)?;
            replies.values.extend(reply.values);
        }
        Ok(())
    }

    /// Sends one command until it is not redirected, and returns its last reply. A redirect proves
    /// that the command was not applied.
    async fn follow_redirects(self, command: &Cmd) -> Result<Replies, StoreError> {
        // After an `ASK` redirect, this is the node that is importing the slot.
        let mut importing = None;
        let mut redirect_count = 0;

        loop {
            let replies = self.exchange_one(command, importing.as_ref()).await?;
            // `ASK` applies to one attempt only.
            importing = None;

            let [Value::ServerError(error)] = &replies.values[..] else {
                return Ok(replies);
            };
            let Some(redirect) = Redirect::parse(&replies.conns.endpoint, error) else {
                return Ok(replies);
            };

            match (&self.router.nodes, &redirect) {
                (Nodes::Cluster(cluster), Redirect::Moved { slot, owner }) => {
                    cluster.record_moved(*slot, owner);
                }
                (Nodes::Cluster(_), Redirect::Ask(node)) => importing = Some(node.clone()),
                (Nodes::Cluster(cluster), Redirect::TryAgain | Redirect::Demoted) => {
                    cluster.refresh();
                }
                // The supervisor will connect to the primary that the Sentinels have elected.
                (Nodes::Sentinel(_), Redirect::Demoted) => {}
                // No other node can take the command, so the redirect is an ordinary error.
                (
                    Nodes::Sentinel(_),
                    Redirect::Moved { .. } | Redirect::Ask(_) | Redirect::TryAgain,
                )
                | (Nodes::Standalone(_), _) => return Ok(replies),
            }
            if redirect == Redirect::Demoted {
                // This makes the supervisor check the node's role.
                self.report_failure(&replies.node, error);
            }

            if Instant::now() + RETRY_DELAY >= self.deadline {
                return Err(StoreError::Refused(redirect.timeout_message().into()));
            }
            redirect_count += 1;
            if redirect_count > MAX_IMMEDIATE_REDIRECTS || !redirect.names_node() {
                sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Like [`exchange`](Self::exchange) for a single command. The result has only its reply.
    async fn exchange_one(
        self,
        command: &Cmd,
        importing: Option<&RedisEndpoint>,
    ) -> Result<Replies, StoreError> {
        let mut commands = pipe();
        if importing.is_some() {
            // Without `ASKING`, the importing node would redirect the command back.
            commands.add_command(cmd("ASKING"));
        }
        commands.add_command(command.clone());

        let mut replies = self.exchange(&commands, importing).await?;
        let asking_replies = replies.values.len().saturating_sub(1);
        replies.values.drain(..asking_replies);
        Ok(replies)
    }

    /// Sends `commands` once: to the destination or, after an `ASK` redirect, to the node that is
    /// `importing` its slot.
    async fn exchange(
        self,
        commands: &Pipeline,
        importing: Option<&RedisEndpoint>,
    ) -> Result<Replies, StoreError> {
        let node = self.select_node(importing)?;
        let connected = match node.connections_if_up() {
            Some(conns) => Ok(conns),
            None => match self.purpose {
                Purpose::Claim => Box::pin(node.wait_until_up(self.deadline)).await,
                Purpose::Listing | Purpose::Other => {
                    Box::pin(node.wait_for_connections(self.deadline)).await
                }
            },
        };
        let conns = connected.inspect_err(|_| self.router.refresh_slot_map())?;

        // The required connection is that of the slot's owner, so an importing node is exempt.
        let is_other_connection = self
            .required_connection
            .is_some_and(|required| required != conns.id);
        if is_other_connection && importing.is_none() {
            return Err(StoreError::Suspended(SuspendReason::DataUnverified));
        }
        // If the last wait for replicas failed, a claim could not be confirmed, so it is not sent.
        if self.purpose == Purpose::Claim
            && let Some(refusal) = conns.replica_error()
        {
            return Err(StoreError::Refused(refusal));
        }

        let received = with_deadline(self.deadline, pin!(conns.send(self.size, commands))).await;
        let Some(result) = received else {
            self.router.refresh_slot_map();
            return Err(errors::timed_out());
        };

        let values = result.map_err(to_store_error)?;
        Ok(Replies {
            values,
            conns,
            node,
        })
    }

    /// Returns the node to send to. Fails if no cluster node serves the key.
    fn select_node(
        &self,
        importing: Option<&RedisEndpoint>,
    ) -> Result<Arc<SupervisedNode>, StoreError> {
        let key = match self.destination {
            Destination::Node(node) => return Ok(Arc::clone(node)),
            Destination::Key(key) => key,
        };

        match &self.router.nodes {
            Nodes::Standalone(node) | Nodes::Sentinel(node) => Ok(Arc::clone(node)),
            Nodes::Cluster(cluster) => match importing {
                Some(endpoint) => Ok(cluster.node(endpoint)),
                None => cluster.owner(slot(key)),
            },
        }
    }

    /// Classifies an error reply. If it is a rejection that may affect claims, the node's
    /// supervisor is told to check the node. A script that is not cached is no such rejection,
    /// because `Script::run` then sends its text.
    fn report_failure(self, node: &SupervisedNode, error: &ServerError) -> StoreError {
        let failure = to_store_error(error.clone().into());

        if let StoreError::Refused(refusal) = &failure
            && self.purpose != Purpose::Listing
            && refusal.kind != RefusalKind::UnknownScript
        {
            node.report_rejection(refusal);
        }
        failure
    }
}

/// The result of a pipeline.
pub(crate) struct Replies {
    /// The reply to each command, in order.
    pub(crate) values: Vec<Value>,
    /// The connections on which the first command ran.
    pub(crate) conns: Arc<NodeConnections>,
    /// The node that ran the first command.
    node: Arc<SupervisedNode>,
}

impl Replies {
    /// Removes and converts the last value.
    pub(crate) fn take_last<T: FromRedisValue>(&mut self) -> Result<T, StoreError> {
        let last = self.values.pop().unwrap_or(Value::Nil);
        errors::convert(last)
    }

    /// Returns the index of the first value that is a redirect.
    fn first_redirected(&self) -> Option<usize> {
        self.values.iter().position(|value| self.is_redirect(value))
    }

    fn is_redirect(&self, value: &Value) -> bool {
        let Value::ServerError(error) = value else {
            return false;
        };
        Redirect::parse(&self.conns.endpoint, error).is_some()
    }
}
