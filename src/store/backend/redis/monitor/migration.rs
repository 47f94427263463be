//! Asks the primaries of a cluster which slots they are moving, and suspends claims in the
//! partitions that an interrupted migration has split.
//!
//! A migration moves a slot's Redis keys to another primary, and the old one redirects commands for
//! those that have moved. If the redirection ends too early, as in a failover, those records look
//! absent, and the slot is *split*: two primaries have keys of it, and neither redirects to the
//! other. [`oncegate_core::data_loss::migration`] decides that from each primary's key counts.
//!
//! One *check* for split slots consists of up to [`MAX_ROUNDS`] *rounds*. A round asks every known
//! node for its list of nodes and migrations, and for its number of keys in each *watched* slot. A
//! partition's slot is watched from when a round finds it moving until it is neither moving nor
//! split.

use std::{collections::HashMap, time::Instant};

use oncegate_core::data_loss::migration::{ClusterView, NodeId, Slot, SlotState};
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

/// The most rounds in one check. A check that starts with no knowledge needs three: the first finds
/// the primaries, the second finds the slots that they are moving, and the third counts the keys in
/// those slots.
const MAX_ROUNDS: usize = 3;

/// What one check for split slots passes on to the next.
pub(super) struct Migrations {
    /// Sends a round's commands to all nodes, on connections of its own. The router lists only the
    /// primaries that serve a slot, so it misses one that is still receiving its first.
    discovery: Discovery,
    /// The primaries that the nodes listed as not failed in the last round.
    listed_primaries: HashMap<NodeId, RedisEndpoint>,
    /// The slots whose keys the next round counts.
    watched: Vec<Slot>,
    /// The slots that the last round found split.
    split: Vec<Slot>,
    /// Whether any primary replied in the last round.
    has_reply: bool,
    /// The start of the last check that was completed.
    checked_at: Instant,
    log: SuspensionLog,
}

struct Round {
    cluster: ClusterView,
    listed_primaries: HashMap<NodeId, RedisEndpoint>,
}

fn slot_of(partition: &Partition) -> Slot {
    slot(&partition.prefix)
}

impl Monitor {
    /// Updates which partitions of a cluster are split. Callers that wait at the same time share
    /// one check. Does nothing unless Redis is a cluster.
    pub(crate) async fn refresh_migrations(&self) {
        let called_at = Instant::now();
        let mut migrations = self.migrations.lock().await;
        // A check that started while this call waited for the lock is recent enough.
        let has_newer_check = migrations.checked_at > called_at;
        if !self.router.is_sharded() || has_newer_check {
            return;
        }

        let started_at = Instant::now();
        migrations.check(&self.router).await;
        migrations.checked_at = started_at;

        for partition in &self.router.partitions {
            self.state(partition)
                .record_slot(migrations.state_of(slot_of(partition)));
        }
        migrations.log_suspensions();
    }
}

impl Migrations {
    pub(super) fn new(router: &Router, opened_at: Instant) -> Self {
        Self {
            discovery: Discovery::new(&[], ConnectOptions::for_redis(&router.settings)),
            listed_primaries: HashMap::new(),
            watched: Vec::new(),
            split: Vec::new(),
            has_reply: false,
            checked_at: opened_at,
            log: SuspensionLog::default(),
        }
    }

    fn state_of(&self, slot: Slot) -> SlotState {
        if self.split.contains(&slot) {
            SlotState::Split
        } else if self.watched.contains(&slot) {
            SlotState::Moving
        } else if self.has_reply {
            SlotState::Stable
        } else {
            SlotState::Unchecked
        }
    }

    /// Finds the slots that are split. If a primary does not reply, its keys cannot be counted, so
    /// every watched slot is taken to be split.
    async fn check(&mut self, router: &Router) {
        for _ in 0..MAX_ROUNDS {
            self.select_nodes_to_ask(router);
            let mut round = self.run_round().await;
            // A pause of this process times out all queries, which alone must not suspend claims.
            if round.cluster.is_empty() {
                round = self.run_round().await;
            }
            let Round {
                cluster,
                listed_primaries,
            } = round;
            self.has_reply = !cluster.is_empty();

            // This round has counted keys only in the watched slots, so only they can be judged.
            self.split.clone_from(&self.watched);
            self.split.retain(|slot| cluster.is_split(*slot));

            let partition_slots = router.partitions.iter().map(slot_of);
            let next_watched = cluster.slots_to_watch(partition_slots, &self.split);

            // A newly listed primary may not have been asked yet, and the keys of a newly watched
            // slot have not been counted.
            let has_new_primary = listed_primaries
                .keys()
                .any(|id| !self.listed_primaries.contains_key(id));
            let needs_another_round = has_new_primary || next_watched != self.watched;
            self.watched = next_watched;
            self.listed_primaries = listed_primaries;
            if !needs_another_round {
                break;
            }
        }
    }

    fn select_nodes_to_ask(&mut self, router: &Router) {
        let connected = router
            .primaries()
            .into_iter()
            .filter_map(|primary| primary.node.connections_if_up())
            .map(|conns| conns.endpoint.clone());
        let listed = self.listed_primaries.values().cloned();
        self.discovery.set_discovered(connected.chain(listed));
    }

    async fn run_round(&mut self) -> Round {
        let mut commands = pipe();
        commands.cmd("CLUSTER").arg("NODES");
        for slot in &self.watched {
            commands.cmd("CLUSTER").arg("COUNTKEYSINSLOT").arg(slot);
        }

        let mut nodes = Vec::new();
        let mut listed_primaries = HashMap::new();
        for (source, reply) in self.discovery.query_all(&commands).await {
            let Some(reply) = NodeReply::parse(&source, reply, &self.watched) else {
                continue;
            };
            nodes.extend(reply.own_view);
            listed_primaries.extend(reply.other_primaries);
        }

        let cluster = ClusterView::new(nodes, listed_primaries.keys());
        Round {
            cluster,
            listed_primaries,
        }
    }

    fn log_suspensions(&self) {
        if self.has_reply {
            self.log.log_inactive(SuspendReason::DataUnverified);
        } else {
            let message = "no primary answers CLUSTER NODES, so an interrupted slot migration \
                 cannot be ruled out: check that the nodes accept new connections";
            self.log.log_active(SuspendReason::DataUnverified, message);
        }

        let slots = &self.split;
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
}
