//! Sends each command to the node that serves its key, following redirects and failovers.
//!
//! A `supervisor` keeps each primary connected. `sentinel` and `cluster` find the primaries, using
//! `discovery`.

pub(super) mod cluster;
pub(super) mod discovery;
pub(super) mod sentinel;
pub(super) mod slots;
pub(super) mod supervisor;

use std::{pin::pin, sync::Arc, time::Duration};

use oncegate_core::idempotency::RecordId;
use redis::{Cmd, FromRedisValue, Pipeline, ServerError, Value, cmd, pipe};
use sha2::{Digest, Sha256};
use tokio::{
    runtime::Handle,
    time::{Instant, sleep},
};

use self::{
    cluster::Cluster,
    sentinel::Sentinels,
    slots::{Redirect, slot},
    supervisor::{SupervisedNode, Target},
};
use super::{
    conn::{
        NodeConnections, Size,
        connect::ConnectOptions,
        errors::{self, TopologyKind, to_store_error},
        with_deadline,
    },
    partition::{PARTITIONS, Partition},
};
use crate::store::{
    Location, OpenError, RedisEndpoint, Settings, StoreError, backend::listing::ScanPosition,
    checks::suspension::SuspendReason,
};

/// Delay before resending a command whose key is temporarily unserved.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// Redirects beyond this count are followed after a delay, since they indicate that the nodes' slot
/// maps conflict.
const MAX_IMMEDIATE_REDIRECTS: u32 = 4;

/// The partitions, and the nodes that serve them.
pub(super) struct Router {
    nodes: Nodes,
    pub(super) partitions: [Partition; PARTITIONS],
    pub(super) settings: Settings,
}

enum Nodes {
    /// The same [`SupervisedNode`] stands for each primary that the Sentinels elect.
    Single(TopologyKind, Arc<SupervisedNode>),
    Cluster(Box<Cluster>),
}

/// A node that accepts writes, and the partitions that it was last known to serve.
pub(super) struct Primary<'a> {
    pub(super) node: Arc<SupervisedNode>,
    pub(super) partitions: Vec<&'a Partition>,
}

impl Router {
    /// Connects to the configured deployment, with an additional connection for each runtime in
    /// `workers`. Fails only if a node is misconfigured.
    pub(super) async fn connect(
        settings: &Settings,
        workers: &Arc<[Handle]>,
    ) -> Result<Self, OpenError> {
        let options = ConnectOptions {
            workers: Arc::clone(workers),
            ..ConnectOptions::for_redis(settings)
        };
        let single = |target| {
            Nodes::Single(
                options.kind,
                Arc::new(SupervisedNode::start(target, options.clone())),
            )
        };
        let nodes = match &settings.location {
            Location::Redis(address) => single(Target::Fixed(address.endpoint.clone())),
            Location::Sentinel(address) => {
                let options = ConnectOptions::for_sentinels(settings);
                let sentinels = Sentinels::start(&address.sentinels, &address.master, options);
                single(Target::Sentinels(sentinels))
            }
            Location::Cluster(address) => {
                Nodes::Cluster(Box::new(Cluster::start(&address.seeds, options)))
            }
            Location::Memory | Location::File(_) | Location::Postgres(_) => {
                return Err(OpenError::Unusable(
                    "store.url is not a Redis URL".to_owned(),
                ));
            }
        };
        let connected = match &nodes {
            Nodes::Single(_, node) => node.wait_for_connect().await,
            Nodes::Cluster(cluster) => cluster.wait_for_first_connect().await,
        };
        connected.map_err(OpenError::Unusable)?;
        let partitions = std::array::from_fn(|number| Partition::new(&settings.namespace, number));
        Ok(Self {
            nodes,
            partitions,
            settings: settings.clone(),
        })
    }

    pub(super) fn partition_of(&self, id: &RecordId) -> &Partition {
        &self.partitions[Partition::number_of(id)]
    }

    /// Returns a route for commands on `key` or, if it has a hash tag, on any keys with that tag.
    pub(super) fn route<'a>(&'a self, key: &'a str) -> Route<'a> {
        self.route_to(Destination::Key(key))
    }

    /// Returns a route for commands that concern one server. It follows no redirects.
    pub(super) fn server<'a>(&'a self, node: &'a Arc<SupervisedNode>) -> Route<'a> {
        self.route_to(Destination::Node(node))
    }

    fn route_to<'a>(&'a self, destination: Destination<'a>) -> Route<'a> {
        let deadline = Instant::now() + self.settings.timeout;
        Route {
            router: self,
            destination,
            deadline,
            purpose: Purpose::Other,
            size: Size::Small,
            connection: None,
        }
    }

    /// Returns whether this is a cluster, in which a command must not cover several partitions.
    pub(super) fn is_sharded(&self) -> bool {
        matches!(self.nodes, Nodes::Cluster(_))
    }

    /// Returns the known primaries in address order.
    pub(super) fn primaries(&self) -> Vec<Primary<'_>> {
        match &self.nodes {
            Nodes::Single(_, node) => {
                vec![Primary {
                    node: Arc::clone(node),
                    partitions: self.partitions.iter().collect(),
                }]
            }
            Nodes::Cluster(cluster) => cluster.primaries(&self.partitions),
        }
    }

    pub(super) fn primary_of(&self, partition: &Partition) -> Option<Primary<'_>> {
        self.primaries()
            .into_iter()
            .find(|primary| primary.partitions.contains(&partition))
    }

    /// Like [`primaries`](Self::primaries), but fails unless they serve every key.
    pub(super) fn all_primaries(&self) -> Result<Vec<Primary<'_>>, StoreError> {
        if let Nodes::Cluster(cluster) = &self.nodes {
            cluster.check_coverage()?;
        }
        Ok(self.primaries())
    }

    /// Checks that every primary is reachable and accepts writes.
    pub(super) async fn ping(&self) -> Result<(), StoreError> {
        for Primary { node, .. } in self.all_primaries()? {
            let route = Route {
                purpose: Purpose::Claim,
                ..self.server(&node)
            };
            for size in [Size::Small, Size::Large] {
                let Replies { conns, .. } = Route { size, ..route }.send(pipe().ping()).await?;
                conns
                    .write_error()
                    .map_or(Ok(()), |text| Err(StoreError::Refused(text)))?;
            }
        }
        Ok(())
    }

    /// Runs one step of a `SCAN` over each primary in turn, which visits about `count` keys.
    /// Returns those in the namespace and the position of the next step, if any. Returns `None` if
    /// `position` names no primary.
    pub(super) async fn scan(
        &self,
        position: ScanPosition,
        count: usize,
    ) -> Result<Option<(Vec<Vec<u8>>, Option<ScanPosition>)>, StoreError> {
        let primaries = self.all_primaries()?;
        let Some(Primary { node, .. }) = primaries.get(usize::from(position.node)) else {
            return Ok(None);
        };
        let mut commands = pipe();
        // A valid namespace contains no glob characters.
        let pattern = format!("{}:*", self.settings.namespace);
        commands
            .cmd("SCAN")
            .arg(position.cursor)
            .arg("MATCH")
            .arg(pattern)
            .arg("COUNT")
            .arg(count);
        let ((cursor, keys),) = Route {
            purpose: Purpose::Listing,
            ..self.server(node)
        }
        .query(&commands)
        .await?;
        let next = if cursor == 0 {
            ScanPosition {
                node: position.node + 1,
                cursor,
            }
        } else {
            ScanPosition { cursor, ..position }
        };
        Ok(Some((
            keys,
            (usize::from(next.node) < primaries.len()).then_some(next),
        )))
    }

    /// Returns a hash of which server process has which partitions. A scan can miss keys if it
    /// changes.
    pub(super) async fn layout(&self) -> Result<String, StoreError> {
        let mut hash = Sha256::new();
        for Primary { node, partitions } in self.all_primaries()? {
            hash.update(
                node.get(Instant::now() + self.settings.timeout)
                    .await?
                    .run_id
                    .as_bytes(),
            );
            partitions
                .iter()
                .for_each(|partition| hash.update(&partition.prefix));
        }
        Ok(hex::encode(&hash.finalize()[..8]))
    }

    /// Requests an immediate refresh of a cluster's slot map, which may be stale after a failure.
    fn refresh(&self) {
        if let Nodes::Cluster(cluster) = &self.nodes {
            cluster.refresh();
        }
    }
}

/// Where and how to send commands.
#[derive(Clone, Copy)]
pub(super) struct Route<'a> {
    pub(super) router: &'a Router,
    pub(super) destination: Destination<'a>,
    /// Covers connecting and all redirects.
    pub(super) deadline: Instant,
    pub(super) purpose: Purpose,
    pub(super) size: Size,
    /// If set, nothing is sent unless the key's primary has [this connection](NodeConnections::id).
    /// The error is then [`SuspendReason::DataUnverified`].
    pub(super) connection: Option<u64>,
}

#[derive(Clone, Copy)]
pub(super) enum Destination<'a> {
    Key(&'a str),
    Node(&'a Arc<SupervisedNode>),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// Starts an execution, which is safe only if its outcome can be written later. It therefore
    /// waits while the node's role and permissions are being checked, and is refused while replicas
    /// are missing.
    Claim,
    /// Needs permissions that requests do not, so a rejection must not hold up claims.
    Listing,
    Other,
}

/// The reply to each command of a pipeline, and the node that ran the first.
pub(super) struct Replies {
    pub(super) values: Vec<Value>,
    pub(super) conns: Arc<NodeConnections>,
    node: Arc<SupervisedNode>,
}

impl Route<'_> {
    /// Runs `commands` in order, normally in one round trip. Fails if the first does. The error of
    /// a later command is one of the values.
    ///
    /// While a slot migrates, each of its keys can be on either node, so each command needs its own
    /// redirect. To keep the order, the commands after a redirected one are sent again too. All but
    /// the first must be safe to repeat.
    pub(super) async fn send(self, commands: &Pipeline) -> Result<Replies, StoreError> {
        let mut replies = self.exchange(commands, None).await?;
        if let Destination::Key(_) = self.destination
            && let Some(first) = replies
                .values
                .iter()
                .position(|value| replies.redirect(value).is_some())
        {
            // Rare paths are boxed to keep this future small.
            Box::pin(self.resend(commands, first, &mut replies)).await?;
        }
        match replies.values.first() {
            Some(Value::ServerError(error)) => Err(self.failure(&replies.node, error)),
            Some(_) | None => Ok(replies),
        }
    }

    /// Like [`send`](Self::send), but fails if any command does, and converts the replies to a
    /// tuple.
    pub(super) async fn query<T: FromRedisValue>(
        self,
        commands: &Pipeline,
    ) -> Result<T, StoreError> {
        let Replies { values, node, .. } = self.send(commands).await?;
        if let Some(Value::ServerError(error)) = values
            .iter()
            .find(|value| matches!(value, Value::ServerError(_)))
        {
            return Err(self.failure(&node, error));
        }
        errors::convert(Value::Array(values))
    }

    /// Runs one command and converts its reply.
    pub(super) async fn command<T: FromRedisValue>(self, command: Cmd) -> Result<T, StoreError> {
        self.query::<(T,)>(pipe().add_command(command))
            .await
            .map(|(reply,)| reply)
    }

    /// Runs the commands from `first` on one at a time, and replaces their replies.
    async fn resend(
        self,
        commands: &Pipeline,
        first: usize,
        replies: &mut Replies,
    ) -> Result<(), StoreError> {
        replies.values.truncate(first);
        for command in commands.cmd_iter().skip(first) {
            if replies.values.is_empty() {
                *replies = self.follow_redirects(command).await?;
                if let [Value::ServerError(_)] = replies.values[..] {
                    break;
                }
            } else {
                // The first command has run, so a failure no longer proves that nothing was
                // written.
                let reply = Route {
                    connection: None,
                    ..self
                }
                .follow_redirects(command)
                .await;
                replies
                    .values
                    .extend(reply.map_err(StoreError::for_existing_record)?.values);
            }
        }
        Ok(())
    }

    /// Sends one command until it is not redirected. A redirect proves that the command was not
    /// applied.
    async fn follow_redirects(self, command: &Cmd) -> Result<Replies, StoreError> {
        let (mut importing, mut hops) = (None, 0);
        loop {
            let mut commands = pipe();
            if importing.is_some() {
                commands.add_command(cmd("ASKING"));
            }
            let mut replies = self
                .exchange(commands.add_command(command.clone()), importing.take())
                .await?;
            replies
                .values
                .drain(..replies.values.len().saturating_sub(1));
            let [value @ Value::ServerError(error)] = &replies.values[..] else {
                return Ok(replies);
            };
            let Some(redirect) = replies.redirect(value) else {
                return Ok(replies);
            };
            match (&self.router.nodes, &redirect) {
                (Nodes::Cluster(cluster), Redirect::Moved(slot, node)) => {
                    cluster.record_moved(*slot, node)
                }
                (Nodes::Cluster(_), Redirect::Ask(node)) => importing = Some(node.clone()),
                (Nodes::Cluster(cluster), Redirect::TryAgain | Redirect::Demoted) => {
                    cluster.refresh()
                }
                (Nodes::Single(TopologyKind::Sentinel, _), Redirect::Demoted) => {}
                (Nodes::Single(..), _) => return Ok(replies),
            }
            if redirect == Redirect::Demoted {
                // This makes the supervisor check the node's role.
                self.failure(&replies.node, error);
            }
            if Instant::now() + RETRY_DELAY >= self.deadline {
                return Err(StoreError::Refused(redirect.timeout_message().to_owned()));
            }
            hops += 1;
            if hops > MAX_IMMEDIATE_REDIRECTS
                || matches!(redirect, Redirect::TryAgain | Redirect::Demoted)
            {
                sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Sends `commands` once: to the destination, or to the node that is `importing` its key.
    async fn exchange(
        self,
        commands: &Pipeline,
        importing: Option<RedisEndpoint>,
    ) -> Result<Replies, StoreError> {
        let Self {
            router,
            deadline,
            purpose,
            ..
        } = self;
        let node = match (self.destination, &router.nodes, &importing) {
            (Destination::Node(node), ..) | (_, Nodes::Single(_, node), _) => Arc::clone(node),
            (_, Nodes::Cluster(cluster), Some(endpoint)) => cluster.node(endpoint),
            (Destination::Key(key), Nodes::Cluster(cluster), None) => cluster.owner(slot(key))?,
        };
        let conns = match node.try_get() {
            Some(conns) => Ok(conns),
            None if purpose == Purpose::Claim => Box::pin(node.get_verified(deadline)).await,
            None => Box::pin(node.get(deadline)).await,
        };
        let conns = conns.inspect_err(|_| router.refresh())?;
        if importing.is_none() && self.connection.is_some_and(|id| id != conns.id) {
            return Err(StoreError::Suspended(SuspendReason::DataUnverified));
        }
        if purpose == Purpose::Claim
            && let Some(text) = conns.replica_error()
        {
            return Err(StoreError::Refused(text));
        }
        let values = with_deadline(deadline, pin!(conns.send(self.size, commands))).await;
        let values = values
            .ok_or_else(errors::timed_out)
            .inspect_err(|_| router.refresh())?
            .map_err(to_store_error)?;
        Ok(Replies {
            values,
            conns,
            node,
        })
    }

    /// Classifies an error reply, and reports a rejection to the node's supervisor.
    fn failure(self, node: &SupervisedNode, error: &ServerError) -> StoreError {
        let failure = to_store_error(error.clone().into());
        if let StoreError::Refused(text) = &failure
            && self.purpose != Purpose::Listing
            && !errors::is_unknown_script(text)
        {
            node.report_rejection(text);
        }
        failure
    }
}

impl Replies {
    /// Removes and converts the last value.
    pub(super) fn take_last<T: FromRedisValue>(&mut self) -> Result<T, StoreError> {
        errors::convert(self.values.pop().unwrap_or(Value::Nil))
    }

    fn redirect(&self, value: &Value) -> Option<Redirect> {
        let Value::ServerError(error) = value else {
            return None;
        };
        Redirect::parse(&self.conns.endpoint, error)
    }
}
