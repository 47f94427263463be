//! Asks the primaries of a cluster which slots they are moving, and suspends claims in the
//! partitions that an interrupted migration has split.
//!
//! A migration moves a slot's Redis keys to another primary, and the old one redirects commands for
//! those that have moved. If the redirection ends too early, as in a failover, those records look
//! absent, and the slot is *split*. [`oncegate_core::data_loss::migration`] decides when that is
//! so.

use std::{collections::HashMap, time::Instant};

use oncegate_core::data_loss::migration::{ClusterView, NodeId, Slot};
use redis::pipe;

use super::{Monitor, cluster_nodes::NodeReply};
use crate::store::{
    RedisEndpoint,
    backend::redis::{
        conn::connect::ConnectOptions,
        partition::Partition,
        router::{Router, discovery::Discovery, slots::slot},
    },
    checks::suspension::{SuspendReason, SuspensionLog},
};

/// The most queries to all nodes in one check. The first finds the primaries, the second finds the
/// slots that they are moving, and the third counts the keys in those slots.
const MAX_ROUNDS: usize = 3;

/// The state of the search for split slots.
pub(super) struct Migrations {
    /// Separate connections to all primaries. The router's connections do not suffice, because it
    /// ignores a primary that owns no slot yet.
    discovery: Discovery,
    /// The primaries that have not failed.
    primaries: HashMap<NodeId, RedisEndpoint>,
    /// The slots whose keys are counted: those that are moving, and those that were left split.
    watched: Vec<Slot>,
    /// The start of the last check that was completed.
    checked_at: Instant,
    log: SuspensionLog,
}

/// The result of one query to all nodes.
struct Round {
    cluster: ClusterView,
    /// The primaries that the nodes list as not failed.
    primaries: HashMap<NodeId, RedisEndpoint>,
}

impl Monitor {
    /// Updates which partitions of a cluster are split. Callers that wait at the same time share
    /// one check.
    pub(crate) async fn refresh_migrations(&self) {
        let called_at = Instant::now();
        let mut migrations = self.migrations.lock().await;
        // A check that started while this call waited for the lock is recent enough.
        let has_newer_check = migrations.checked_at > called_at;
        if !self.router.is_sharded() || has_newer_check {
            return;
        }

        let started_at = Instant::now();
        let split = migrations.find_split_slots(&self.router).await;
        migrations.checked_at = started_at;

        for partition in &self.router.partitions {
            let slot = slot_of(partition);
            let mut state = self.state(partition);
            // `is_split` refuses claims. `is_migrating` makes each claim repeat this check.
            state.is_migrating = migrations.watched.contains(&slot);
            state.is_split = split.contains(&slot);
        }
        migrations.log_split_slots(&split);
    }
}

impl Migrations {
    pub(super) fn new(router: &Router, opened_at: Instant) -> Self {
        Self {
            discovery: Discovery::new(&[], ConnectOptions::for_redis(&router.settings)),
            primaries: HashMap::new(),
            watched: Vec::new(),
            checked_at: opened_at,
            log: SuspensionLog::default(),
        }
    }

    /// Returns the slots that are split. While a primary does not reply, that includes all those
    /// that are moving.
    ///
    /// A round asks only the known primaries, and counts keys only in the watched slots. It is
    /// repeated if it finds another primary, or other slots to watch.
    async fn find_split_slots(&mut self, router: &Router) -> Vec<Slot> {
        let mut split = Vec::new();

        for _ in 0..MAX_ROUNDS {
            self.update_peers(router);
            let Round { cluster, primaries } = self.query_nodes().await;

            // Only the slots whose keys this round has counted can be judged. The next round counts
            // the partitions' slots that are moving now, and those that are still split.
            split = self.watched.clone();
            split.retain(|slot| cluster.is_split(*slot));
            let watched = cluster.slots_to_watch(router.partitions.iter().map(slot_of), &split);

            let has_new_primary = primaries.keys().any(|id| !self.primaries.contains_key(id));
            let needs_another_round = has_new_primary || watched != self.watched;
            self.watched = watched;
            self.primaries = primaries;
            if !needs_another_round {
                break;
            }
        }

        split
    }

    fn log_split_slots(&self, slots: &[Slot]) {
        if slots.is_empty() {
            self.log.log_inactive(SuspendReason::DataLoss);
            return;
        }

        let message = format!(
            "the migration of slots {slots:?} was interrupted, so records may be on a node that \
             requests do not reach: once all primaries are up, run `redis-cli --cluster fix \
             HOST:PORT --cluster-replace`; see the Redis guide"
        );
        self.log.log_active(SuspendReason::DataLoss, &message);
    }

    /// Selects the nodes to ask: those to which the router is connected, and the listed primaries.
    fn update_peers(&mut self, router: &Router) {
        let connected = router
            .primaries()
            .into_iter()
            .filter_map(|primary| primary.node.connections_if_up())
            .map(|conns| conns.endpoint.clone());
        let listed = self.primaries.values().cloned();
        self.discovery.set_discovered(connected.chain(listed));
    }

    async fn query_nodes(&mut self) -> Round {
        let mut commands = pipe();
        commands.cmd("CLUSTER").arg("NODES");
        for slot in &self.watched {
            commands.cmd("CLUSTER").arg("COUNTKEYSINSLOT").arg(slot);
        }

        let mut nodes = Vec::new();
        let mut primaries = HashMap::new();
        for (source, reply) in self.discovery.query_all(&commands).await {
            let Some(reply) = NodeReply::parse(&source, reply, &self.watched) else {
                continue;
            };
            nodes.extend(reply.own_view);
            primaries.extend(reply.other_primaries);
        }

        let cluster = ClusterView::new(nodes, primaries.keys());
        Round { cluster, primaries }
    }
}

fn slot_of(partition: &Partition) -> Slot {
    slot(&partition.prefix)
}
