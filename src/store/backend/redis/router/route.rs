//! Sends a pipeline to the Redis node that serves its key.
//!
//! Only a [`Redirect`] causes commands to be sent again, because it proves that the command was not
//! applied. Redirects are followed until the route's deadline.
//!
//! If a node refuses a command, its supervisor rechecks it. Claims wait for that if the refusal was
//! about a permission or the node's role.

mod redirects;

use std::{pin::pin, sync::Arc};

use redis::{Cmd, FromRedisValue, Pipeline, ServerError, Value, pipe};
use tokio::time::Instant;

use super::{Nodes, Router, slots::slot, supervisor::SupervisedNode};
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

#[derive(Clone, Copy)]
pub(crate) enum Destination<'a> {
    /// The primary that serves this key.
    Key(&'a str),
    /// This node, whichever keys it serves.
    Node(&'a Arc<SupervisedNode>),
}

/// What commands are for, which determines how they relate to the supervisor's recheck.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// The commands start an execution, which is safe only if its outcome can be written later.
    /// Their refusal causes a recheck, and they wait for a recheck of permissions or role.
    Claim,
    /// The commands scan the records or use their index. They neither cause a recheck nor wait for
    /// one. They need extra permissions, whose lack must not delay claims.
    Listing,
    /// The commands' refusal causes a recheck, but they do not wait for one.
    Other,
}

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
    /// The [`NodeConnections::id`] of the connections that must be used. The checks for data loss
    /// set this, and so do the claims that rely on them. Other connections may lead to a server
    /// that has restarted without its data, so nothing is sent on them, and the error is
    /// [`SuspendReason::DataUnverified`].
    pub(crate) required_connection: Option<u64>,
}

pub(crate) struct Replies {
    pub(crate) values: Vec<Value>,
    /// The connections on which the first command ran.
    pub(crate) conns: Arc<NodeConnections>,
    /// The node that ran the first command.
    node: Arc<SupervisedNode>,
}

impl Replies {
    pub(crate) fn take_last<T: FromRedisValue>(&mut self) -> Result<T, StoreError> {
        let last = self.values.pop().unwrap_or(Value::Nil);
        errors::convert(last)
    }
}

/// The node that gets one attempt to send commands.
enum Recipient {
    Destination,
    /// The cluster node that is importing the key's slot, which an `ASK` redirect has named.
    Importing(RedisEndpoint),
}

impl Route<'_> {
    /// Returns this route with a new `store.timeout`, for a further round trip.
    pub(crate) fn renewed(self) -> Self {
        Self {
            deadline: Instant::now() + self.router.settings.timeout,
            ..self
        }
    }

    /// Runs `commands` in order, normally in one round trip.
    ///
    /// While a slot migrates, each of its keys can be on either node, so each command needs its own
    /// redirect. To keep the order, the commands after a redirected one are sent again too. All but
    /// the first command must therefore be safe to repeat.
    ///
    /// # Errors
    /// Fails if the first command does. An error reply to a later command is one of the values.
    pub(crate) async fn send(self, commands: &Pipeline) -> Result<Replies, StoreError> {
        let mut replies = self.send_once(commands, &Recipient::Destination).await?;

        // Commands for a particular node cannot go to another one.
        if let Destination::Key(_) = self.destination
            && let Some(first_redirected) = replies.first_redirected()
        {
            replies = Box::pin(self.resend(commands, first_redirected, replies)).await?;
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

    pub(crate) async fn command<T: FromRedisValue>(self, command: Cmd) -> Result<T, StoreError> {
        let mut commands = pipe();
        commands.add_command(command);

        let (reply,) = self.query::<(T,)>(&commands).await?;
        Ok(reply)
    }

    /// Sends `commands` in one round trip. Redirects and other error replies are values.
    async fn send_once(
        self,
        commands: &Pipeline,
        recipient: &Recipient,
    ) -> Result<Replies, StoreError> {
        let node = self.select_node(recipient)?;
        let connected = match node.connections_if_up() {
            Some(conns) => Ok(conns),
            // Both calls wait for a reconnect. `wait_until_up` also waits for a recheck.
            None => match self.purpose {
                Purpose::Claim => Box::pin(node.wait_until_up(self.deadline)).await,
                Purpose::Listing | Purpose::Other => {
                    Box::pin(node.wait_for_connections(self.deadline)).await
                }
            },
        };
        // If a node is down or does not reply, another one may have taken over its slots.
        let conns = connected.inspect_err(|_| self.router.refresh_slot_map())?;

        self.check_connections(&conns, recipient)?;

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

    fn select_node(&self, recipient: &Recipient) -> Result<Arc<SupervisedNode>, StoreError> {
        let key = match self.destination {
            Destination::Node(node) => return Ok(Arc::clone(node)),
            Destination::Key(key) => key,
        };

        match &self.router.nodes {
            Nodes::Standalone(node) | Nodes::Sentinel(node) => Ok(Arc::clone(node)),
            Nodes::Cluster(cluster) => match recipient {
                Recipient::Destination => cluster.owner(slot(key)),
                Recipient::Importing(endpoint) => Ok(cluster.node(endpoint)),
            },
        }
    }

    fn check_connections(
        &self,
        conns: &NodeConnections,
        recipient: &Recipient,
    ) -> Result<(), StoreError> {
        let required_connection = match recipient {
            Recipient::Destination => self.required_connection,
            // The requirement applies to the slot's owner, whose `ASK` has named this other node.
            Recipient::Importing(_) => None,
        };
        if required_connection.is_some_and(|required| required != conns.id) {
            return Err(StoreError::Suspended(SuspendReason::DataUnverified));
        }

        // With `store.wait_replicas`, replicas must confirm a claim. If they failed to do so at the
        // last attempt, the claim is not sent.
        if self.purpose == Purpose::Claim
            && let Some(refusal) = conns.replica_error()
        {
            return Err(StoreError::Refused(refusal));
        }
        Ok(())
    }

    fn report_failure(self, node: &SupervisedNode, error: &ServerError) -> StoreError {
        let failure = convert_error(error);
        self.tell_supervisor(node, &failure);
        failure
    }

    fn tell_supervisor(self, node: &SupervisedNode, failure: &StoreError) {
        // It is normal that Redis has not cached a script. `Script::run` then sends its text.
        if let StoreError::Refused(refusal) = failure
            && self.purpose != Purpose::Listing
            && refusal.kind != RefusalKind::UnknownScript
        {
            node.report_refusal(refusal);
        }
    }
}

fn convert_error(error: &ServerError) -> StoreError {
    to_store_error(error.clone().into())
}
