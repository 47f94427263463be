//! Tracks which Redis Cluster primary serves each slot, and keeps a connection to each primary.
//!
//! The slot map is polled periodically, more often while a primary is down, and immediately after a
//! routing error. `MOVED` replies patch single slots between polls. Record operations never go to
//! replicas.

use std::{sync::Arc, time::Duration};

use redis::Pipeline;
use tokio::{
    runtime::Handle,
    sync::{Notify, watch},
    time::{Instant, timeout},
};

use tokio_util::task::AbortOnDropHandle;

use super::{
    Primary,
    discovery::{Discovery, PeerReply},
    slots::{ClusterView, SLOTS, is_cluster_disabled, slot},
    supervisor::{SupervisedNode, Target},
};
use crate::{
    store::{
        RedisEndpoint, StoreError,
        backend::redis::{
            conn::connect::ConnectOptions,
            partition::Partition,
            preflight::{self, NodeError},
        },
    },
    telemetry::LogLimiter,
};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
const DEGRADED_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Rate limit for on-demand refreshes.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long a node without slots stays connected after its last use.
const UNUSED_NODE_TTL: Duration = Duration::from_secs(60);
const UNUSED_DOWN_NODE_TTL: Duration = Duration::from_secs(10);

/// A Redis Cluster client. Dropping it stops polling and closes its connections.
pub(crate) struct Cluster {
    map: watch::Sender<SlotMap>,
    refresh: Arc<Notify>,
    factory: NodeFactory,
    _task: AbortOnDropHandle<()>,
}

/// The settings needed to connect to a newly discovered node.
#[derive(Clone)]
struct NodeFactory {
    options: ConnectOptions,
    /// The runtime for supervisor tasks, regardless of which worker discovers the node.
    runtime: Handle,
}

/// The last known assignment of slots to nodes.
struct SlotMap {
    /// For each slot, the index of its primary in `nodes`.
    owners: Vec<Option<usize>>,
    nodes: Vec<Node>,
    /// Set if the last poll failed or none has finished yet.
    error: Option<NodeError>,
    /// Whether any poll has finished.
    is_polled: bool,
}

/// A cluster node and its connections, which a supervisor task checks and reopens.
#[derive(Clone)]
struct Node {
    endpoint: RedisEndpoint,
    supervised: Arc<SupervisedNode>,
    last_used: Instant,
}

impl Cluster {
    /// Starts discovering the cluster through `seeds` and connecting to its primaries.
    pub(crate) fn start(seeds: &[(String, u16)], options: ConnectOptions) -> Self {
        let error = NodeError::Unreachable("no cluster node has replied yet".to_owned());
        let owners = vec![None; usize::from(SLOTS)];
        let map = SlotMap {
            owners,
            nodes: Vec::new(),
            error: Some(error),
            is_polled: false,
        };
        let map = watch::Sender::new(map);
        let refresh = Arc::new(Notify::new());
        let factory = NodeFactory {
            options,
            runtime: Handle::current(),
        };
        let discovery = Discovery::new(seeds, factory.options.clone());
        let task = tokio::spawn(poll_slot_map(
            discovery,
            factory.clone(),
            map.clone(),
            Arc::clone(&refresh),
        ));
        Self {
            map,
            refresh,
            factory,
            _task: AbortOnDropHandle::new(task),
        }
    }

    /// Returns a message if a node fails the preflight checks. An unreachable cluster is not an
    /// error.
    pub(crate) async fn wait_for_first_connect(&self) -> Result<(), String> {
        let mut watcher = self.map.subscribe();
        let nodes = match watcher.wait_for(|map| map.is_polled).await.as_deref() {
            Ok(SlotMap {
                error: Some(NodeError::Unusable(text)),
                ..
            }) => {
                return Err(format!("the cluster cannot be used: {text}"));
            }
            Ok(map) => map.nodes.clone(),
            Err(_) => Vec::new(),
        };
        for node in nodes {
            node.supervised.wait_for_connect().await?;
        }
        Ok(())
    }

    /// Returns the primary for `slot`.
    pub(crate) fn owner(&self, slot: u16) -> Result<Arc<SupervisedNode>, StoreError> {
        let map = self.map.borrow();
        map.owner(slot)
            .map(|node| Arc::clone(&node.supervised))
            .ok_or_else(|| {
                self.refresh();
                map.unserved_error()
            })
    }

    /// Returns the node at `endpoint`, connecting to it if it is new.
    pub(crate) fn node(&self, endpoint: &RedisEndpoint) -> Arc<SupervisedNode> {
        let mut found = None;
        // Returning `false` changes the map without waking its watchers, which wait only for polls.
        self.map.send_if_modified(|map| {
            let index = map.find_or_insert(endpoint, &self.factory);
            found = map.nodes.get(index).cloned();
            false
        });
        found
            .unwrap_or_else(|| self.factory.node(endpoint))
            .supervised
    }

    /// Applies a `MOVED` reply to the map and requests a full refresh.
    pub(crate) fn record_moved(&self, slot: u16, endpoint: &RedisEndpoint) {
        self.map.send_if_modified(|map| {
            let index = map.find_or_insert(endpoint, &self.factory);
            if let Some(owner) = map.owners.get_mut(usize::from(slot)) {
                *owner = Some(index);
            }
            false
        });
        self.refresh();
    }

    /// Requests an immediate poll of the slot map.
    pub(crate) fn refresh(&self) {
        self.refresh.notify_one();
    }

    /// Returns the known primaries in address order, each with those of `partitions` that it
    /// serves.
    pub(super) fn primaries<'a>(&self, partitions: &'a [Partition]) -> Vec<Primary<'a>> {
        let map = self.map.borrow();
        let mut primaries: Vec<_> = map
            .serving()
            .map(|node| Primary {
                node: Arc::clone(&node.supervised),
                partitions: Vec::new(),
            })
            .collect();
        primaries.sort_by(|one, other| one.node.description.cmp(&other.node.description));
        for partition in partitions {
            let Some(owner) = map.owner(slot(&partition.prefix)) else {
                continue;
            };
            if let Some(primary) = primaries
                .iter_mut()
                .find(|primary| Arc::ptr_eq(&primary.node, &owner.supervised))
            {
                primary.partitions.push(partition);
            }
        }
        primaries
    }

    /// Fails if the cluster is unusable or a slot has no primary.
    pub(crate) fn check_coverage(&self) -> Result<(), StoreError> {
        let map = self.map.borrow();
        let is_covered = !matches!(map.error, Some(NodeError::Unusable(_)))
            && map.owners.iter().all(Option::is_some);
        if is_covered {
            Ok(())
        } else {
            Err(map.unserved_error())
        }
    }
}

impl SlotMap {
    fn owner(&self, slot: u16) -> Option<&Node> {
        self.nodes.get((*self.owners.get(usize::from(slot))?)?)
    }

    fn is_healthy(&self) -> bool {
        self.owners.iter().all(Option::is_some)
            && self.serving().all(|node| node.supervised.is_up())
    }

    fn unserved_error(&self) -> StoreError {
        let unassigned =
            || StoreError::Unreachable("some cluster slots are not served by any node".into());
        self.error.clone().map_or_else(unassigned, StoreError::from)
    }

    /// Returns the node's index in `nodes`, adding the node if it is new.
    fn find_or_insert(&mut self, endpoint: &RedisEndpoint, factory: &NodeFactory) -> usize {
        if let Some(index) = self
            .nodes
            .iter()
            .position(|node| node.endpoint == *endpoint)
        {
            self.nodes[index].last_used = Instant::now();
            return index;
        }
        self.nodes.push(factory.node(endpoint));
        self.nodes.len() - 1
    }

    /// Returns the nodes that serve at least one slot.
    fn serving(&self) -> impl Iterator<Item = &Node> {
        let mut serving = vec![false; self.nodes.len()];
        self.owners
            .iter()
            .flatten()
            .for_each(|owner| serving[*owner] = true);
        self.nodes
            .iter()
            .zip(serving)
            .filter_map(|(node, serving)| serving.then_some(node))
    }

    /// Replaces the map with `view`, and drops nodes that have no slots and were not used recently.
    fn update(&mut self, view: &ClusterView, factory: &NodeFactory) {
        let mut owners = vec![None; usize::from(SLOTS)];
        let mut nodes: Vec<Node> = Vec::new();
        // Mark the current owners as used, so that one that loses its slots in this update stays
        // connected for a while.
        for owner in self.owners.iter().flatten() {
            self.nodes[*owner].last_used = Instant::now();
        }
        for (from, to, endpoint) in &view.ranges {
            let index = nodes
                .iter()
                .position(|node| node.endpoint == *endpoint)
                .unwrap_or_else(|| {
                    let known = self.nodes.iter().find(|node| node.endpoint == *endpoint);
                    nodes.push(known.cloned().unwrap_or_else(|| factory.node(endpoint)));
                    nodes.len() - 1
                });
            owners[usize::from(*from)..=usize::from(*to)].fill(Some(index));
        }
        for node in &self.nodes {
            let ttl = if node.supervised.is_up() {
                UNUSED_NODE_TTL
            } else {
                UNUSED_DOWN_NODE_TTL
            };
            if node.last_used.elapsed() < ttl
                && !nodes.iter().any(|known| known.endpoint == node.endpoint)
            {
                nodes.push(node.clone());
            }
        }
        (self.owners, self.nodes, self.error) = (owners, nodes, None);
    }
}

impl NodeFactory {
    fn node(&self, endpoint: &RedisEndpoint) -> Node {
        let target = Target::Fixed(endpoint.clone());
        let _runtime_guard = self.runtime.enter();
        let supervised = SupervisedNode::start(target, self.options.clone());
        Node {
            endpoint: endpoint.clone(),
            supervised: Arc::new(supervised),
            last_used: Instant::now(),
        }
    }
}

/// Keeps `map` up to date. `refresh` triggers an early poll.
async fn poll_slot_map(
    mut discovery: Discovery,
    factory: NodeFactory,
    map: watch::Sender<SlotMap>,
    refresh: Arc<Notify>,
) {
    let (query, error_log) = (view_query(), LogLimiter::<60, NodeError>::new());
    loop {
        discovery.set_discovered(map.borrow().nodes.iter().map(|node| node.endpoint.clone()));
        let view = best_view(discovery.query_all(&query).await, &factory.options);
        match &view {
            Ok(_) if error_log.reset().is_some() => {
                tracing::info!("the cluster is reachable again")
            }
            Ok(_) => {}
            Err(error) if !error_log.allow_for(error.clone()) => {}
            Err(NodeError::Unusable(text)) => tracing::error!("the cluster cannot be used: {text}"),
            Err(error) => tracing::error!("the cluster cannot be reached: {error}"),
        }
        map.send_modify(|map| {
            map.is_polled = true;
            match view {
                Ok(view) => map.update(&view, &factory),
                // Keep the previous assignments. Each node's supervisor tracks its health
                // separately.
                Err(error) => map.error = Some(error),
            }
        });
        let delay = if map.borrow().is_healthy() {
            POLL_INTERVAL
        } else {
            DEGRADED_POLL_INTERVAL
        };
        tokio::time::sleep(MIN_POLL_INTERVAL).await;
        let _ = timeout(delay, refresh.notified()).await;
    }
}

/// Returns the pipeline whose replies [`parse_view`] takes.
pub(crate) fn view_query() -> Pipeline {
    let mut query = Pipeline::new();
    query.cmd("CLUSTER").arg("SLOTS").cmd("CLUSTER").arg("INFO");
    query
}

/// Returns the most current view among the replies, or the most actionable error if there is none.
fn best_view(
    replies: Vec<(RedisEndpoint, PeerReply)>,
    options: &ConnectOptions,
) -> Result<ClusterView, NodeError> {
    let mut best: Option<ClusterView> = None;
    let mut errors = Vec::new();
    for (node, reply) in replies {
        match parse_view(&node, reply, options) {
            Ok(view) => {
                best = Some(if let Some(best) = best {
                    best.better(view)
                } else {
                    view
                })
            }
            Err(error) => errors.push(error.context(&format!("Redis at {node}"))),
        }
    }
    best.ok_or_else(|| {
        let unusable = errors
            .iter()
            .find(|error| matches!(error, NodeError::Unusable(_)));
        let no_nodes = || NodeError::Unreachable("no cluster node is known".to_owned());
        unusable
            .or(errors.first())
            .cloned()
            .unwrap_or_else(no_nodes)
    })
}

pub(crate) fn parse_view(
    node: &RedisEndpoint,
    reply: PeerReply,
    options: &ConnectOptions,
) -> Result<ClusterView, NodeError> {
    let classify = |error| {
        if is_cluster_disabled(&error) {
            let text =
                "the server is not a cluster node: use redis:// in store.url for standalone Redis";
            return NodeError::Unusable(text.to_owned());
        }
        preflight::classify_error(&error, options)
    };
    let mut reply = reply.map_err(classify)?.into_iter();
    let unexpected_reply =
        || NodeError::Unreachable("unexpected reply to CLUSTER SLOTS or CLUSTER INFO".to_owned());
    let (Some(slots), Some(info)) = (reply.next(), reply.next()) else {
        return Err(unexpected_reply());
    };
    let view = ClusterView::parse(node, slots.map_err(classify)?, info.map_err(classify)?)
        .ok_or_else(unexpected_reply)?;
    if view.ranges.is_empty() {
        return Err(NodeError::Unreachable(
            "no slots are assigned yet".to_owned(),
        ));
    }
    Ok(view)
}
