//! Checks that all cluster nodes hold the same digest (hash) of the settings that affect record IDs.
//!
//! Each node stores a digest and a generation, which every accepted configuration change increments. The highest
//! generation wins. Nodes with a lower one missed the change and are updated by the next poll.

use super::metadata_keys::CheckReply;
use crate::idempotency::NamingDigest;

/// The configuration found in one set of a node's metadata keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NodeConfig {
    /// The index of the node's settings hash among those that this instance accepts, or `None` if it is not one of
    /// them.
    pub(crate) digest_index: Option<usize>,
    /// The number of configuration changes accepted so far.
    pub(crate) generation: u64,
    /// Whether the latest configuration change is still waiting to reach all nodes.
    pub(crate) change_pending: bool,
}

impl NodeConfig {
    /// Extracts the configuration from a script reply. Returns `None` if the node has no metadata.
    pub(crate) fn from_reply(reply: &CheckReply, digests: &[NamingDigest]) -> Option<Self> {
        let digest_index = reply.digest.and_then(|digest| digests.iter().position(|known| *known == digest));
        (!reply.metadata.is_empty()).then_some(Self {
            digest_index,
            generation: reply.generation,
            change_pending: reply.change_pending,
        })
    }

    /// Returns `(digest_index, generation)`, or `None` if the node's configuration does not match this instance's.
    pub(crate) fn active(&self) -> Option<(usize, u64)> {
        Some((self.digest_index?, self.generation))
    }
}

/// The combined configuration state of the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ClusterConfig {
    /// `(digest_index, generation)` of the newest [`NodeConfig`] that matches this instance's settings.
    pub(crate) active: Option<(usize, u64)>,
    /// Whether a node has a conflicting configuration. A node that only missed the latest change does not count.
    pub(crate) mismatch: bool,
    /// Whether some nodes missed a configuration change and need another poll to update them.
    pub(crate) has_outdated_nodes: bool,
    /// Whether the latest configuration change is still waiting to reach all nodes.
    pub(crate) change_pending: bool,
}

impl ClusterConfig {
    /// Returns the generation of the active configuration, or 0 if there is none.
    pub(crate) fn generation(&self) -> u64 {
        self.active.map_or(0, |(_, generation)| generation)
    }
}

/// Combines the configurations of all reachable nodes.
pub(crate) fn combine(configs: &[NodeConfig]) -> ClusterConfig {
    let recognized = configs.iter().filter_map(NodeConfig::active);
    let active = recognized.reduce(|best, next| {
        let is_better = next.1 > best.1 || (next.1 == best.1 && next.0 < best.0);
        if is_better { next } else { best }
    });
    let generation = active.map_or(0, |(_, generation)| generation);
    let is_same = |config: &NodeConfig| {
        config.digest_index.is_some() && config.digest_index == active.map(|(digest_index, _)| digest_index)
    };
    ClusterConfig {
        active,
        mismatch: configs
            .iter()
            .any(|config| !is_same(config) && (active.is_none() || config.generation >= generation)),
        has_outdated_nodes: active.is_some() && configs.iter().any(|config| config.generation < generation),
        change_pending: configs.iter().any(|config| is_same(config) && config.change_pending),
    }
}

#[cfg(test)]
mod tests;
