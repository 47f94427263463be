//! Tracks which Redis Cluster primary serves each slot, and keeps a connection to each primary.
//!
//! The slot map is polled periodically, more often while a primary is down, and immediately after a
//! routing error. `MOVED` replies patch single slots between polls. Record operations never go to
//! replicas.
//!
//! A poll asks the known nodes for their *view*, which is one node's account of who serves which
//! slots, and adopts the most current one.

use std::{sync::Arc, time::Duration};

use redis::{Pipeline, RedisError};
use tokio::{
    runtime::Handle,
    sync::{Notify, watch},
    time::{Instant, sleep, timeout},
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

/// The interval while a slot has no primary, or its primary is not up.
const DEGRADED_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The shortest time between two polls, however often a refresh is requested.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How long a node without slots stays connected after its last use.
const UNUSED_NODE_TTL: Duration = Duration::from_secs(60);

/// How long a node without slots is kept after its last use, if it is not up.
const UNUSED_DOWN_NODE_TTL: Duration = Duration::from_secs(10);

/// A Redis Cluster client. Dropping it stops polling and closes its connections.
pub(crate) struct Cluster {
    /// Only a poll notifies the watchers of the map.
    map: watch::Sender<SlotMap>,
    /// Triggers an early poll.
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
    /// The primaries, and the nodes without slots that were used recently, for example as the
    /// target of a redirect.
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
        let map = watch::Sender::new(SlotMap::unpolled());
        let refresh = Arc::new(Notify::new());
        let factory = NodeFactory {
            options,
            runtime: Handle::current(),
        };

        let discovery = Discovery::new(seeds, factory.options.clone());
        let polling = poll_slot_map(
            discovery,
            factory.clone(),
            map.clone(),
            Arc::clone(&refresh),
        );
        let task = tokio::spawn(polling);

        Self {
            map,
            refresh,
            factory,
            _task: AbortOnDropHandle::new(task),
        }
    }

    /// Waits for the first poll, and for the first attempt to connect to each primary.
    ///
    /// # Errors
    /// Returns a message if a node is misconfigured. An unreachable cluster is not an error.
    pub(crate) async fn wait_for_first_connect(&self) -> Result<(), String> {
        for node in self.wait_for_first_poll().await? {
            node.supervised.wait_for_connect().await?;
        }
        Ok(())
    }

    /// Returns the nodes that the first poll has found.
    async fn wait_for_first_poll(&self) -> Result<Vec<Node>, String> {
        let mut watcher = self.map.subscribe();
        let Ok(map) = watcher.wait_for(|map| map.is_polled).await else {
            // The channel cannot close while `self` exists.
            return Ok(Vec::new());
        };

        if let Some(NodeError::Unusable(refusal)) = &map.error {
            return Err(format!("the cluster cannot be used: {refusal}"));
        }
        Ok(map.nodes.clone())
    }

    /// Returns the primary for `slot`. If there is none, requests a poll and fails.
    pub(crate) fn owner(&self, slot: u16) -> Result<Arc<SupervisedNode>, StoreError> {
        let map = self.map.borrow();
        let Some(owner) = map.owner(slot) else {
            self.refresh();
            return Err(map.unserved_error());
        };
        Ok(Arc::clone(&owner.supervised))
    }

    /// Returns the node at `endpoint`, connecting to it if it is new.
    pub(crate) fn node(&self, endpoint: &RedisEndpoint) -> Arc<SupervisedNode> {
        let mut found = None;
        self.modify_without_notifying(|map| {
            let index = map.find_or_insert(endpoint, &self.factory);
            found = map.nodes.get(index).cloned();
        });

        // The closure always sets `found`, so the fallback only avoids an `unwrap`.
        let node = found.unwrap_or_else(|| self.factory.start_node(endpoint));
        node.supervised
    }

    /// Applies a `MOVED` reply to the map and requests a full refresh.
    pub(crate) fn record_moved(&self, slot: u16, endpoint: &RedisEndpoint) {
        self.modify_without_notifying(|map| {
            let index = map.find_or_insert(endpoint, &self.factory);
            if let Some(owner) = map.owners.get_mut(usize::from(slot)) {
                *owner = Some(index);
            }
        });
        self.refresh();
    }

    /// Changes the map without waking its watchers, which wait only for polls.
    fn modify_without_notifying(&self, modify: impl FnOnce(&mut SlotMap)) {
        self.map.send_if_modified(|map| {
            modify(map);
            // This result tells the channel not to notify.
            false
        });
    }

    /// Requests an immediate poll of the slot map.
    pub(crate) fn refresh(&self) {
        self.refresh.notify_one();
    }

    /// Returns the known primaries in address order, each with those of `partitions` that it
    /// serves.
    pub(super) fn primaries<'a>(&self, partitions: &'a [Partition]) -> Vec<Primary<'a>> {
        let map = self.map.borrow();

        let mut primaries = Vec::new();
        for node in map.serving() {
            primaries.push(Primary {
                node: Arc::clone(&node.supervised),
                partitions: Vec::new(),
            });
        }
        // A node's description contains its address.
        primaries.sort_by(|one, other| one.node.description.cmp(&other.node.description));

        for partition in partitions {
            let Some(owner) = map.owner(slot(&partition.prefix)) else {
                continue;
            };
            let primary = primaries
                .iter_mut()
                .find(|primary| Arc::ptr_eq(&primary.node, &owner.supervised));
            if let Some(primary) = primary {
                primary.partitions.push(partition);
            }
        }
        primaries
    }

    /// Fails if the cluster is unusable or a slot has no primary.
    pub(crate) fn check_coverage(&self) -> Result<(), StoreError> {
        let map = self.map.borrow();
        let is_unusable = map.error.as_ref().is_some_and(NodeError::is_unusable);
        if is_unusable || !map.covers_all_slots() {
            return Err(map.unserved_error());
        }
        Ok(())
    }
}

impl SlotMap {
    /// Returns the map before the first poll, in which no slot has a primary.
    fn unpolled() -> Self {
        let error = NodeError::Unreachable("no cluster node has replied yet".to_owned());
        Self {
            owners: vec![None; usize::from(SLOTS)],
            nodes: Vec::new(),
            error: Some(error),
            is_polled: false,
        }
    }

    fn owner(&self, slot: u16) -> Option<&Node> {
        let owner = *self.owners.get(usize::from(slot))?;
        self.nodes.get(owner?)
    }

    fn covers_all_slots(&self) -> bool {
        self.owners.iter().all(Option::is_some)
    }

    fn is_healthy(&self) -> bool {
        self.covers_all_slots() && self.serving().iter().all(|node| node.supervised.is_up())
    }

    /// Returns the error for a slot without a primary. That is the last poll's error, if it failed.
    fn unserved_error(&self) -> StoreError {
        match &self.error {
            Some(error) => error.clone().into(),
            None => StoreError::Unreachable("some cluster slots are not served by any node".into()),
        }
    }

    fn endpoints(&self) -> Vec<RedisEndpoint> {
        self.nodes
            .iter()
            .map(|node| node.endpoint.clone())
            .collect()
    }

    /// Returns the nodes that serve at least one slot.
    fn serving(&self) -> Vec<&Node> {
        let mut has_slots = vec![false; self.nodes.len()];
        for owner in self.owners.iter().flatten() {
            has_slots[*owner] = true;
        }

        let mut serving = Vec::new();
        for (index, node) in self.nodes.iter().enumerate() {
            if has_slots[index] {
                serving.push(node);
            }
        }
        serving
    }

    /// Returns the node's index in `nodes`, adding the node if it is new.
    fn find_or_insert(&mut self, endpoint: &RedisEndpoint, factory: &NodeFactory) -> usize {
        if let Some(index) = index_of(&self.nodes, endpoint) {
            self.nodes[index].last_used = Instant::now();
            return index;
        }

        self.nodes.push(factory.start_node(endpoint));
        self.nodes.len() - 1
    }

    /// Replaces the map with `view`, and drops nodes that have no slots and were not used recently.
    fn update(&mut self, view: &ClusterView, factory: &NodeFactory) {
        // The current owners count as used, so that one that loses its slots in this update stays
        // connected for a while.
        for owner in self.owners.iter().flatten() {
            self.nodes[*owner].last_used = Instant::now();
        }

        let mut owners = vec![None; usize::from(SLOTS)];
        let mut nodes = Vec::new();
        for range in &view.ranges {
            let index = match index_of(&nodes, &range.primary) {
                Some(index) => index,
                None => {
                    nodes.push(self.reuse_or_start(&range.primary, factory));
                    nodes.len() - 1
                }
            };
            let slots = usize::from(range.first)..=usize::from(range.last);
            owners[slots].fill(Some(index));
        }

        for node in &self.nodes {
            let is_listed = index_of(&nodes, &node.endpoint).is_some();
            if !is_listed && node.was_used_recently() {
                nodes.push(node.clone());
            }
        }

        self.owners = owners;
        self.nodes = nodes;
        self.error = None;
    }

    /// Returns the known node at `endpoint` with its connections, or else a new node.
    fn reuse_or_start(&self, endpoint: &RedisEndpoint, factory: &NodeFactory) -> Node {
        match index_of(&self.nodes, endpoint) {
            Some(index) => self.nodes[index].clone(),
            None => factory.start_node(endpoint),
        }
    }
}

fn index_of(nodes: &[Node], endpoint: &RedisEndpoint) -> Option<usize> {
    nodes.iter().position(|node| node.endpoint == *endpoint)
}

impl Node {
    fn was_used_recently(&self) -> bool {
        let ttl = if self.supervised.is_up() {
            UNUSED_NODE_TTL
        } else {
            UNUSED_DOWN_NODE_TTL
        };
        self.last_used.elapsed() < ttl
    }
}

impl NodeFactory {
    /// Spawns a supervisor for the node at `endpoint`.
    fn start_node(&self, endpoint: &RedisEndpoint) -> Node {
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
    let query = view_query();
    let error_log = LogLimiter::new();

    loop {
        let known_nodes = map.borrow().endpoints();
        discovery.set_discovered(known_nodes);
        let replies = discovery.query_all(&query).await;
        let result = best_view(replies, &factory.options);

        match &result {
            Ok(_) => log_recovery(&error_log),
            Err(error) => log_failure(&error_log, error),
        }
        map.send_modify(|map| {
            map.is_polled = true;
            match result {
                Ok(view) => map.update(&view, &factory),
                // The previous assignments remain, because each node's supervisor tracks its health
                // separately.
                Err(error) => map.error = Some(error),
            }
        });

        let delay = if map.borrow().is_healthy() {
            POLL_INTERVAL
        } else {
            DEGRADED_POLL_INTERVAL
        };
        // The next poll starts after `delay`, or earlier if a refresh is requested.
        sleep(MIN_POLL_INTERVAL).await;
        let _ = timeout(delay, refresh.notified()).await;
    }
}

/// Logs a failed poll, repeating an unchanged error at most once per minute.
fn log_failure(error_log: &LogLimiter<60, NodeError>, error: &NodeError) {
    if !error_log.allow_for(error.clone()) {
        return;
    }

    match error {
        NodeError::Unusable(refusal) => tracing::error!("the cluster cannot be used: {refusal}"),
        NodeError::Unreachable(_) | NodeError::NotReady(_) => {
            tracing::error!("the cluster cannot be reached: {error}");
        }
    }
}

fn log_recovery(error_log: &LogLimiter<60, NodeError>) {
    // `reset` returns `Some` only if a failure has been logged since the last recovery.
    let logged_failure = error_log.reset();
    if logged_failure.is_some() {
        tracing::info!("the cluster is reachable again");
    }
}

/// Returns the pipeline whose replies [`parse_view`] takes.
pub(crate) fn view_query() -> Pipeline {
    let mut query = Pipeline::new();
    query.cmd("CLUSTER").arg("SLOTS");
    query.cmd("CLUSTER").arg("INFO");
    query
}

/// Returns the most current view among the replies, or the most actionable error if there is none.
fn best_view(
    replies: Vec<(RedisEndpoint, PeerReply)>,
    options: &ConnectOptions,
) -> Result<ClusterView, NodeError> {
    let mut views = Vec::new();
    let mut errors = Vec::new();
    for (node, reply) in replies {
        match parse_view(&node, reply, options) {
            Ok(view) => views.push(view),
            Err(error) => errors.push(error.context(&format!("Redis at {node}"))),
        }
    }

    // `better` prefers the newer cluster configuration, then a healthy state, then more served
    // slots.
    if let Some(best) = views.into_iter().reduce(ClusterView::better) {
        return Ok(best);
    }
    if let Some(unusable) = errors.iter().find(|error| error.is_unusable()) {
        return Err(unusable.clone());
    }
    match errors.first() {
        Some(error) => Err(error.clone()),
        None => Err(NodeError::Unreachable(
            "no cluster node is known".to_owned(),
        )),
    }
}

/// Parses the reply of `node` to [`view_query`]. A view without any slots is an error.
pub(crate) fn parse_view(
    node: &RedisEndpoint,
    reply: PeerReply,
    options: &ConnectOptions,
) -> Result<ClusterView, NodeError> {
    let classify = |error| classify_error(&error, options);

    let mut results = reply.map_err(classify)?.into_iter();
    let (Some(slots), Some(info)) = (results.next(), results.next()) else {
        return Err(unexpected_reply());
    };
    let slots = slots.map_err(classify)?;
    let info = info.map_err(classify)?;

    let view = ClusterView::parse(node, slots, info).ok_or_else(unexpected_reply)?;
    if view.ranges.is_empty() {
        let text = "no slots are assigned yet";
        return Err(NodeError::Unreachable(text.to_owned()));
    }
    Ok(view)
}

fn classify_error(error: &RedisError, options: &ConnectOptions) -> NodeError {
    if is_cluster_disabled(error) {
        let text =
            "the server is not a cluster node: use redis:// in store.url for standalone Redis";
        return NodeError::Unusable(text.into());
    }
    preflight::classify_error(error, options)
}

fn unexpected_reply() -> NodeError {
    NodeError::Unreachable("unexpected reply to CLUSTER SLOTS or CLUSTER INFO".to_owned())
}
