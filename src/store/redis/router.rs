//! Routes each operation to the node that serves its key, following redirects and failovers.
//!
//! A `supervisor` keeps each primary connected. `sentinel` and `cluster` find the primaries, using `discovery`.

pub(super) mod cluster;
pub(super) mod discovery;
pub(super) mod sentinel;
pub(super) mod slots;
pub(super) mod supervisor;

use std::{pin::pin, sync::Arc, time::Duration};

use tokio::{
    runtime::Handle,
    time::{Instant, sleep, timeout_at},
};

use self::{
    cluster::{Cluster, Node},
    sentinel::Sentinels,
    slots::{Keyspace, parse_redirect_address, slot},
    supervisor::{SupervisedNode, Target},
};
use super::{
    conn::{
        NodeConnections,
        connect::{self, ConnectOptions},
        errors::{self, Redirect, TopologyKind},
        with_deadline,
    },
    preflight::Requirements,
};
use crate::store::{Location, OpenError, RedisEndpoint, Settings, StoreError};

/// Delay before retrying a slot that is migrating or temporarily unserved.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// Redirects beyond this count are followed after a delay, since they indicate that the nodes' slot maps conflict.
const MAX_IMMEDIATE_REDIRECTS: u32 = 4;

/// A single primary (standalone or Sentinel) or a cluster.
#[derive(Debug)]
pub(super) enum Router {
    Single(TopologyKind, Arc<SupervisedNode>),
    Cluster(Box<Cluster>),
}

/// A node that accepts writes.
#[derive(Clone, Debug)]
pub(super) struct Primary {
    /// Identifies a cluster node. `None` outside a cluster, where a failover can change the address.
    pub(super) endpoint: Option<RedisEndpoint>,
    pub(super) supervised: Arc<SupervisedNode>,
}

/// Whether an operation must wait while its node's role and permissions are being verified again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Preflight {
    /// For claims, which are safe only if the outcome can be written later.
    Required,
    /// For operations that do not start an execution.
    NotRequired,
}

/// The node for an operation's next attempt.
enum Destination {
    /// The primary of the key's slot.
    Owner,
    /// The target of an `ASK` redirect.
    Asking(RedisEndpoint),
}

impl Router {
    /// Starts connecting to the configured deployment.
    pub(super) fn start(settings: &Settings, workers: &Arc<[Handle]>) -> Result<Self, OpenError> {
        let options = ConnectOptions { workers: Arc::clone(workers), ..ConnectOptions::for_redis(settings) };
        let (kind, store_timeout) = (options.kind, settings.timeout);
        let requirements = Requirements::new(settings, kind);
        let target = match &settings.location {
            Location::Redis(address) => Target::Fixed(address.endpoint.clone()),
            Location::Sentinel(address) => {
                let options = ConnectOptions::for_sentinels(settings);
                let sentinels = Sentinels::start(&address.sentinels, &address.master, options, store_timeout);
                Target::Sentinels(Arc::new(sentinels))
            }
            Location::Cluster(address) => {
                let cluster = Cluster::start(&address.seeds, options, requirements, store_timeout);
                return Ok(Self::Cluster(Box::new(cluster)));
            }
            Location::Memory | Location::File(_) | Location::Postgres(_) => {
                return Err(OpenError::Unusable("store.url is not a Redis URL".to_owned()));
            }
        };
        Ok(Self::Single(kind, Arc::new(SupervisedNode::start(target, options, requirements, store_timeout))))
    }

    /// Waits for the first connection attempt to each primary. Fails only if a node is misconfigured.
    pub(super) async fn wait_for_first_connect(&self) -> Result<(), String> {
        match self {
            Self::Single(_, supervised) => supervised.wait_for_connect().await,
            Self::Cluster(cluster) => cluster.wait_for_first_connect().await,
        }
    }

    /// Runs `operation` on the node that serves `redis_key`, following redirects until `deadline`.
    pub(super) async fn run<T, F>(
        &self,
        redis_key: &str,
        preflight: Preflight,
        deadline: Instant,
        operation: impl Fn(NodeConnections) -> F,
    ) -> Result<T, StoreError>
    where
        F: Future<Output = Result<T, StoreError>>,
    {
        let mut destination = Destination::Owner;
        let mut hops = 0;
        loop {
            // Rare paths are boxed to keep this future small.
            let cluster_node;
            let (supervised, endpoint) = match self {
                Self::Single(_, supervised) => (supervised, None),
                Self::Cluster(cluster) => {
                    cluster_node = Box::pin(resolve_node(cluster, redis_key, &destination, deadline)).await?;
                    (&cluster_node.supervised, Some(&cluster_node.endpoint))
                }
            };
            // `try_get` succeeds if the node is connected and verified. A failed wait may mean a stale slot map.
            let conns = match (supervised.try_get(), preflight) {
                (Some(conns), _) => conns,
                (None, Preflight::Required) => {
                    Box::pin(supervised.get_verified(deadline)).await.inspect_err(|_| self.refresh())?
                }
                (None, Preflight::NotRequired) => {
                    Box::pin(supervised.get(deadline)).await.inspect_err(|_| self.refresh())?
                }
            };
            let (conns, redirects) = conns.for_operation(matches!(destination, Destination::Asking(_)));
            let Some(result) = with_deadline(deadline, pin!(operation(conns))).await else {
                self.refresh();
                return Err(StoreError::Indeterminate("no reply within store.timeout".into()));
            };
            // Only a refused operation is known not to have been applied, so nothing else is retried.
            let Err(StoreError::Refused(text)) = result else { return result };
            supervised.report_rejection(&text);
            let Some(redirect) = redirects.take() else { return Err(StoreError::Refused(text)) };
            let Some(next) = self.follow(redirect.clone(), endpoint) else { return Err(StoreError::Refused(text)) };
            destination = next;
            hops += 1;
            let immediate =
                hops <= MAX_IMMEDIATE_REDIRECTS && matches!(redirect, Redirect::Moved(..) | Redirect::Ask(_));
            if Instant::now() + RETRY_DELAY >= deadline {
                return Err(StoreError::Refused(errors::redirect_timeout_message(self.kind(), &redirect, &text)));
            }
            if !immediate {
                Box::pin(sleep(RETRY_DELAY)).await;
            }
        }
    }

    fn kind(&self) -> TopologyKind {
        match self {
            Self::Single(kind, _) => *kind,
            Self::Cluster(_) => TopologyKind::Cluster,
        }
    }

    /// Returns the next destination after a redirect from `endpoint`, or `None` if it cannot be followed.
    fn follow(&self, redirect: Redirect, endpoint: Option<&RedisEndpoint>) -> Option<Destination> {
        match (self, redirect) {
            // A standalone server has no other node to retry on.
            (Self::Single(TopologyKind::Standalone, _), _) => None,
            // With Sentinel, the primary has become a replica. Retry, because the supervisor will find the new one.
            (Self::Single(..), Redirect::Demoted) => Some(Destination::Owner),
            (Self::Single(..), Redirect::Moved(..) | Redirect::Ask(_) | Redirect::TryAgain) => None,
            (Self::Cluster(cluster), Redirect::Moved(slot, node)) => {
                cluster.record_moved(slot, &parse_redirect_address(endpoint?, &node)?);
                Some(Destination::Owner)
            }
            (Self::Cluster(_), Redirect::Ask(node)) => {
                Some(Destination::Asking(parse_redirect_address(endpoint?, &node)?))
            }
            (Self::Cluster(cluster), Redirect::TryAgain | Redirect::Demoted) => {
                cluster.refresh();
                Some(Destination::Owner)
            }
        }
    }

    pub(super) fn is_cluster(&self) -> bool {
        matches!(self, Self::Cluster(_))
    }

    /// Returns the known primaries and whether they cover all keys.
    pub(super) fn primaries(&self) -> (Vec<Primary>, bool) {
        match self {
            Self::Single(_, supervised) => (vec![Primary { endpoint: None, supervised: Arc::clone(supervised) }], true),
            Self::Cluster(cluster) => {
                let (nodes, all_slots_served) = cluster.known_primaries();
                let to_primary = |node: Node| Primary { endpoint: Some(node.endpoint), supervised: node.supervised };
                (nodes.into_iter().map(to_primary).collect(), all_slots_served)
            }
        }
    }

    /// Returns the keys served by the [`Primary`] with this `endpoint`.
    pub(super) async fn keyspace(&self, endpoint: Option<&RedisEndpoint>) -> Keyspace {
        match (self, endpoint) {
            (Self::Cluster(cluster), Some(endpoint)) => Keyspace::Slots(cluster.slots_of(endpoint).await),
            (Self::Single(..), _) | (_, None) => Keyspace::All,
        }
    }

    /// Like [`Self::keyspace`], but does not wait for a pending refresh.
    pub(super) fn known_keyspace(&self, endpoint: Option<&RedisEndpoint>) -> Keyspace {
        match (self, endpoint) {
            (Self::Cluster(cluster), Some(endpoint)) => Keyspace::Slots(cluster.known_slots_of(endpoint)),
            (Self::Single(..), _) | (_, None) => Keyspace::All,
        }
    }

    /// Returns a number that changes with each refresh of the slot map.
    pub(super) fn version(&self) -> u64 {
        match self {
            Self::Single(..) => 0,
            Self::Cluster(cluster) => cluster.polls(),
        }
    }

    /// Requests an immediate refresh of the cluster's slot map.
    pub(super) fn refresh(&self) {
        match self {
            Self::Single(..) => {}
            Self::Cluster(cluster) => cluster.refresh(),
        }
    }

    /// Returns the primary at `index` in address order and whether it is the last, or `None` if out of range.
    pub(super) async fn nth_primary(
        &self,
        index: u16,
        deadline: Instant,
    ) -> Result<Option<(Arc<NodeConnections>, bool)>, StoreError> {
        match (self, index) {
            (Self::Single(_, supervised), 0) => Ok(Some((supervised.get(deadline).await?, true))),
            (Self::Single(..), _) => Ok(None),
            (Self::Cluster(cluster), index) => {
                let mut nodes = cluster.all_primaries()?;
                nodes.sort_by_key(|node| connect::format_endpoint(&node.endpoint));
                let Some(node) = nodes.get(usize::from(index)) else { return Ok(None) };
                Ok(Some((node.supervised.get(deadline).await?, usize::from(index) + 1 == nodes.len())))
            }
        }
    }

    /// Checks that every primary is reachable and accepts writes.
    pub(super) async fn ping(&self, deadline: Instant) -> Result<(), StoreError> {
        match self {
            Self::Single(_, supervised) => ping(supervised, deadline).await,
            Self::Cluster(cluster) => {
                for node in cluster.all_primaries()? {
                    ping(&node.supervised, deadline).await?;
                }
                Ok(())
            }
        }
    }
}

async fn resolve_node(
    cluster: &Cluster,
    redis_key: &str,
    destination: &Destination,
    deadline: Instant,
) -> Result<Node, StoreError> {
    match destination {
        Destination::Asking(endpoint) => Ok(cluster.node(endpoint)),
        Destination::Owner => cluster.owner(slot(redis_key), deadline).await.inspect_err(|_| cluster.refresh()),
    }
}

async fn ping(supervised: &SupervisedNode, deadline: Instant) -> Result<(), StoreError> {
    let conns = supervised.get_verified(deadline).await?;
    if let Some(text) = conns.replica_error().or_else(|| conns.write_error()) {
        return Err(StoreError::Refused(text));
    }
    let pinged = timeout_at(deadline, conns.ping()).await;
    let pinged = pinged.unwrap_or_else(|_| Err(StoreError::Indeterminate("no reply within store.timeout".into())));
    pinged.inspect_err(|error| {
        if let StoreError::Refused(text) = error {
            supervised.report_rejection(text);
        }
    })
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn reply_ready_at_deadline_is_used() {
        let (sender, receiver) = oneshot::channel();
        // This task is runnable but has not been polled when the deadline passes.
        tokio::spawn(async move { sender.send("done") });
        assert_eq!(with_deadline(Instant::now(), pin!(receiver)).await, Some(Ok("done")));
    }

    #[tokio::test]
    async fn pending_operation_times_out() {
        let (_sender, receiver) = oneshot::channel::<()>();
        assert_eq!(with_deadline(Instant::now(), pin!(receiver)).await, None);
    }
}
