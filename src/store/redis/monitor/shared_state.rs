//! The monitor's mutable state: per-node observations, the cluster configuration and recent claims.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use super::{
    config_check::{ClusterConfig, combine},
    metadata_keys::MetadataKeys,
    node_state::NodeState,
    slot_markers::SlotStates,
};
use crate::{
    idempotency::{NamingDigest, RecordId},
    store::{
        RedisEndpoint,
        redis::{redis_key_for, topology::slots::slot},
    },
};

/// How long to retain the state of a node that serves no slots.
const UNUSED_NODE_TTL: Duration = Duration::from_secs(3600);

/// State shared between the polls and the claim path.
#[derive(Debug, Default)]
pub(crate) struct SharedState {
    /// The hashes of the record ID settings that this instance accepts. Empty until the first poll.
    pub(crate) digests: Vec<NamingDigest>,
    /// Whether any node has a conflicting configuration.
    pub(crate) mismatch: bool,
    pub(crate) cluster_config: ClusterConfig,
    /// One entry per primary.
    pub(crate) nodes: Vec<NodeState>,
    /// This instance's recent claims, oldest first, each with a time until which its record must exist.
    pub(crate) recent_claims: VecDeque<(RecordId, Instant)>,
    /// Records in which this instance recently replaced an unknown outcome with a new claim.
    pub(crate) takeovers: VecDeque<RecordId>,
    pub(crate) slots: SlotStates,
    /// Whether the per-slot marker keys that detect data loss have been created. They are created before any metadata,
    /// so finding metadata on a node also sets this.
    pub(crate) markers_initialized: bool,
    /// Whether this instance initialized the cluster during the current configuration check.
    pub(crate) is_new_cluster: bool,
    /// When a configuration change blocked by unreachable nodes was last logged.
    pub(crate) pending_change_logged: Option<Instant>,
}

impl SharedState {
    /// Returns the state of the node at `endpoint`, creating it if needed.
    pub(crate) fn node(&mut self, endpoint: Option<&RedisEndpoint>) -> &mut NodeState {
        let index =
            self.nodes.iter().position(|node_state| node_state.endpoint.as_ref() == endpoint).unwrap_or_else(|| {
                self.nodes.push(NodeState::new(endpoint));
                self.nodes.len() - 1
            });
        &mut self.nodes[index]
    }

    /// Advances the poll counter for `slot` and returns its metadata keys. If the slot moved from another node, its
    /// last known values move with it.
    pub(crate) fn begin_poll(
        &mut self,
        endpoint: Option<&RedisEndpoint>,
        slot: Option<u16>,
        new: impl FnOnce() -> MetadataKeys,
    ) -> MetadataKeys {
        let matches_slot = |keys: &MetadataKeys| keys.slot == slot;
        if !self.node(endpoint).metadata_keys.iter().any(matches_slot) {
            let moved = self.nodes.iter_mut().find_map(|node_state| {
                let index = node_state.metadata_keys.iter().position(matches_slot)?;
                Some(node_state.metadata_keys.remove(index).into_moved())
            });
            self.node(endpoint).metadata_keys.push(moved.unwrap_or_else(new));
        }
        let metadata_keys = &mut self.node(endpoint).metadata_keys;
        let index = metadata_keys.iter().position(matches_slot).unwrap_or_default();
        metadata_keys[index].advance_counter();
        metadata_keys[index].clone()
    }

    /// Recomputes the cluster configuration from the last poll of each serving node.
    pub(crate) fn update_cluster_config<'a>(
        &mut self,
        serving: impl Iterator<Item = &'a RedisEndpoint>,
    ) -> ClusterConfig {
        let serving: Vec<_> = serving.collect();
        let is_serving =
            |node_state: &NodeState| node_state.endpoint.as_ref().is_some_and(|endpoint| serving.contains(&endpoint));
        self.nodes.retain(|node_state| {
            is_serving(node_state)
                || node_state.last_polled.is_some_and(|polled_at| polled_at.elapsed() < UNUSED_NODE_TTL)
        });
        let configs: Vec<_> = self
            .nodes
            .iter()
            .filter(|node_state| is_serving(node_state))
            .flat_map(|node_state| node_state.configs.clone())
            .collect();
        let cluster_config = combine(&configs);
        (self.mismatch, self.cluster_config) = (cluster_config.mismatch, cluster_config);
        cluster_config
    }

    /// Returns the recent claims whose records must still exist, newest first.
    pub(crate) fn unexpired_claims(&self) -> impl Iterator<Item = RecordId> {
        let now = Instant::now();
        self.recent_claims.iter().rev().filter(move |(_, until)| now < *until).map(|(id, _)| *id)
    }

    /// Suspends new claims in `slots` after data loss. Also stops tracking their earlier claims, so that the same loss
    /// is not reported again.
    pub(crate) fn quarantine_slots(&mut self, slots: &[u16], until: Instant, namespace: &str) {
        self.slots.quarantine(slots, until);
        let slot_states = &self.slots;
        self.recent_claims.retain(|(id, _)| !slot_states.is_quarantined(slot(&redis_key_for(namespace, id))));
    }
}
