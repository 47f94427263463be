//! The index of unresolved records: one sorted set on each primary.
//!
//! Each claim pipeline adds a member after its `SET`, so the index costs no round trip and contains the claims of an
//! instance that dies. A member names the record and the attempt. Removing it can therefore wait for a later pipeline,
//! without racing with a new claim of the same record.
//!
//! Listings check every member against its record, and remove the stale ones that remain.
//!
//! - `shard`: the index of one primary.
//! - `list`: reads and prunes the entries.
//! - `rebuild`: detects an incomplete index and completes it with `SCAN`.

mod list;
mod rebuild;
pub(super) mod shard;

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::time::{Instant, timeout_at};

use self::shard::{Remote, Shard};
use super::{
    conn::{node::NodeConnections, supervisor::SupervisedNode},
    topology::{Primary, Topology},
};
use crate::{
    idempotency::RecordId,
    store::{Settings, StoreError},
};

/// Tracks which index belongs to which primary.
#[derive(Debug)]
pub(super) struct Index {
    topology: Arc<Topology>,
    namespace: String,
    timeout: Duration,
    layout: Mutex<Layout>,
}

/// The shards as of one version of the slot map.
#[derive(Clone, Debug, Default)]
struct Layout {
    version: Option<u64>,
    shards: Vec<(Primary, Arc<Shard>)>,
    covers_all_keys: bool,
}

impl Index {
    pub(super) fn new(topology: Arc<Topology>, settings: &Settings) -> Self {
        Self { topology, namespace: settings.namespace.clone(), timeout: settings.timeout, layout: Mutex::default() }
    }

    /// Returns the node's shard, or `None` for a cluster node that is not known to serve any slot.
    pub(super) fn shard_of(&self, conns: &NodeConnections) -> Option<Arc<Shard>> {
        let is_node = |primary: &Primary| primary.endpoint.as_ref().is_none_or(|known| known == conns.endpoint());
        self.layout().shards.iter().find(|(primary, _)| is_node(primary)).map(|(_, shard)| Arc::clone(shard))
    }

    /// Adds a member in a separate round trip, for the rare write that no claim pipeline has indexed. On failure, the
    /// shard is rebuilt.
    pub(super) async fn add(&self, id: &RecordId, redis_key: &str) {
        let owner = self.layout().shards.iter().find(|(_, shard)| shard.keyspace.contains(redis_key)).cloned();
        let Some((primary, shard)) = owner else { return };
        let shard = &*shard;
        let update =
            |conns: Arc<NodeConnections>| async move { shard.update(&conns, &[id.to_string()], Remote::Add).await };
        // A request is waiting, and its lease is running.
        if on_node(&primary.supervised, Instant::now() + self.timeout / 4, update).await.is_err() {
            shard.report_missed_write();
        }
    }

    fn deadline(&self) -> Instant {
        Instant::now() + self.timeout
    }

    /// Returns the layout, after updating it if the slot map has been polled. A shard outlives a failover, because the
    /// index is replicated, but not a change of its slots.
    fn layout(&self) -> MutexGuard<'_, Layout> {
        let version = Some(self.topology.version());
        let mut layout = self.layout.lock().unwrap_or_else(PoisonError::into_inner);
        if layout.version != version {
            let (primaries, covers_all_keys) = self.topology.primaries();
            let with_shard = |primary: Primary| {
                let keyspace = self.topology.known_keyspace(primary.endpoint.as_ref());
                let shard = match layout.shards.iter().find(|(_, shard)| shard.keyspace.slots() == keyspace.slots()) {
                    Some((_, shard)) => Arc::clone(shard),
                    None => Arc::new(Shard::new(&self.namespace, keyspace, !layout.shards.is_empty())),
                };
                (primary, shard)
            };
            let shards = primaries.into_iter().map(with_shard).collect();
            *layout = Layout { version, shards, covers_all_keys };
        }
        layout
    }
}

/// Runs `operation` on a node. Bypasses `Topology::run`, so that a rejected index command does not hold up claims.
async fn on_node<T, F>(
    node: &SupervisedNode,
    deadline: Instant,
    operation: impl FnOnce(Arc<NodeConnections>) -> F,
) -> Result<T, StoreError>
where
    F: Future<Output = Result<T, StoreError>>,
{
    let conns = node.get(deadline).await?;
    let result = timeout_at(deadline, operation(conns)).await;
    result.unwrap_or_else(|_| Err(StoreError::Indeterminate("no reply within store.timeout".into())))
}
