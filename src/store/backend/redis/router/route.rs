//! Sends a pipeline to the Redis node that serves its key, following redirects and failovers.
//!
//! In this file, "key" means a Redis key, and a [`Route`] is a way to a Redis node, not a rule of
//! the configuration.
//!
//! Each node has a *supervisor*, a background task that keeps it connected, and checks that it is
//! still a primary and permits oncegate's commands. A *refusal* ([`StoreError::Refused`]) is an
//! error that proves that a command was not applied.
//!
//! A [`Redirect`] is an error reply that asks for the command to be sent elsewhere, or later. It
//! too proves that the command was not applied. Nothing but a redirect causes commands to be sent
//! again. It is followed like this, until the route's deadline:
//!
//! | Redirect | Cluster | Sentinel |
//! |---|---|---|
//! | `Moved` | Update the slot map, and send to the new owner. | Fail. |
//! | `Ask` | Send once to the node that is *importing* the slot. | Fail. |
//! | `TryAgain` | Refresh the slot map, wait, and send again. | Fail. |
//! | `Demoted` | As for `TryAgain`, and tell the supervisor. | Tell it, wait, and send again. |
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

/// The delay before a command is sent again if no node can take it at the moment.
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
    /// Selects the connection. Large transfers have their own, so as not to delay small commands.
    pub(crate) size: Size,
    /// The [`NodeConnections::id`] of the connections that were checked for data loss. A claim sets
    /// this. If the key's primary has reconnected since, it may have restarted without its data, so
    /// nothing is sent and the error is [`SuspendReason::DataUnverified`].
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

/// What commands are for.
///
/// A refusal can make the node's supervisor check the node again. The purpose determines whether
/// the commands cause that check, and whether they wait for it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// The commands start an execution, which is safe only if its outcome can be written later.
    /// They cause the check and wait for it. They are also refused while replicas are missing.
    Claim,
    /// The commands scan the records or use their index. They neither cause the check nor wait for
    /// it. They need extra permissions, whose lack must not delay claims.
    Listing,
    /// The commands cause the check, but do not wait for it.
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
                // `Replies` names the node that ran the first command, so all of it is replaced.
                *replies = self.follow_redirects(command).await?;
                // If the first command fails, so does `send`, and the others are not needed.
                if let [Value::ServerError(_)] = replies.values[..] {
                    break;
                }
                continue;
            }

            // A claim is the first command of its pipeline, so `required_connection` applies only
            // to that command.
            let on_any_connection = Route {
                required_connection: None,
                ..self
            };
            let result = on_any_connection.follow_redirects(command).await;
            // The first command has run, so a failure no longer proves that nothing was written.
            // `for_existing_record` therefore turns errors such as `Refused` into `Indeterminate`.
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
                // This only tells the supervisor. Its error is unused, because the loop goes on.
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
        // Only the last reply is kept, which removes the reply to `ASKING`.
        let last_index = replies.values.len().saturating_sub(1);
        replies.values.drain(..last_index);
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
            // Both calls wait for a reconnect. `wait_until_up` also waits for the supervisor's
            // check of the node.
            None => match self.purpose {
                Purpose::Claim => Box::pin(node.wait_until_up(self.deadline)).await,
                Purpose::Listing | Purpose::Other => {
                    Box::pin(node.wait_for_connections(self.deadline)).await
                }
            },
        };
        // If a node is down or does not reply, another one may have taken over its slots.
        let conns = connected.inspect_err(|_| self.router.refresh_slot_map())?;

        // `required_connection` refers to the slot's owner, so an importing node is exempt.
        let is_other_connection = self
            .required_connection
            .is_some_and(|required| required != conns.id);
        if is_other_connection && importing.is_none() {
            return Err(StoreError::Suspended(SuspendReason::DataUnverified));
        }
        // With `store.wait_replicas`, replicas must confirm a claim. If they failed to do so at the
        // last attempt, the claim is not sent.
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

    /// Converts an error reply. If it is a refusal, this also tells the node's supervisor, except
    /// for a [`Purpose::Listing`] or a script that Redis has not cached. The latter is normal, and
    /// `Script::run` then sends the script's text.
    fn report_failure(self, node: &SupervisedNode, error: &ServerError) -> StoreError {
        let failure = to_store_error(error.clone().into());

        if let StoreError::Refused(refusal) = &failure
            && self.purpose != Purpose::Listing
            && refusal.kind != RefusalKind::UnknownScript
        {
            node.report_refusal(refusal);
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
