//! Checks that all primaries hold the same digest (hash) of the settings that affect record IDs.
//!
//! Each node stores a digest and a generation, which every accepted configuration change increments. The highest
//! generation wins. Nodes with a lower one missed the change and are updated by the next poll.

use std::{sync::LazyLock, time::Duration};

use super::metadata_keys::MetadataKeys;
use crate::{
    idempotency::{NamingDigest, codec},
    store::{
        StoreError,
        admission::SuspendReason,
        config_check::{CONFIG_CHANGE_GRACE, ConfigMatch},
        redis::{conn::node::NodeConnections, ops::scripts::Script},
    },
};

static CHECK_CONFIG: LazyLock<Script> = LazyLock::new(|| Script::new(include_str!("../ops/scripts/check_config.lua")));

/// What a poll does with a node's digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ConfigAction {
    /// Read the digest. Set a missing one only if the store's configuration is already known.
    Compare,
    /// The other nodes have been read, so set a missing digest or replace one that missed a change.
    Propagate,
    /// Replace a different digest (`--accept-config-change`).
    Accept,
    /// The latest change has reached every node, so start its grace period.
    Complete,
}

/// The configuration found in one set of a node's metadata keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct NodeConfig {
    /// The index of the node's settings hash among those that this instance accepts, or `None` if it is not one of
    /// them.
    digest_index: Option<usize>,
    /// The number of configuration changes accepted so far.
    generation: u64,
    /// Whether the latest configuration change is still waiting to reach all nodes.
    change_pending: bool,
}

impl NodeConfig {
    /// Returns `(digest_index, generation)`, or `None` if the node's configuration does not match this instance's.
    fn active(&self) -> Option<(usize, u64)> {
        Some((self.digest_index?, self.generation))
    }
}

/// The combined configuration state of all primaries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct CombinedConfig {
    /// `(digest_index, generation)` of the newest [`NodeConfig`] that matches this instance's settings.
    active: Option<(usize, u64)>,
    /// Whether a node has a conflicting configuration. A node that only missed the latest change does not count.
    mismatch: bool,
    /// Whether some nodes missed a configuration change and need another poll to update them.
    has_outdated_nodes: bool,
    /// Whether the latest configuration change is still waiting to reach all nodes.
    change_pending: bool,
}

/// This instance's configuration, and how it compared with the store's at the last check.
#[derive(Clone, Debug, Default)]
pub(super) struct StoreConfig {
    /// The digests that this instance accepts, preferred first. Empty until the first check.
    pub(super) digests: Vec<NamingDigest>,
    combined: CombinedConfig,
}

impl StoreConfig {
    /// Saves the configurations `found` on all primaries, and returns the action for another poll if one is needed.
    pub(super) fn update(&mut self, found: &[Option<NodeConfig>], is_quarantined: bool) -> Option<ConfigAction> {
        let configs: Vec<_> = found.iter().flatten().copied().collect();
        // Data loss does not resolve a mismatch: the other instances have the quarantine to restore their digest.
        if !(configs.is_empty() && is_quarantined) {
            self.combined = combine(&configs);
        }
        if self.combined.mismatch {
            None
        } else if self.combined.has_outdated_nodes || found.contains(&None) {
            Some(ConfigAction::Propagate)
        } else {
            self.combined.change_pending.then_some(ConfigAction::Complete)
        }
    }

    pub(super) fn is_mismatch(&self) -> bool {
        self.combined.mismatch
    }

    /// Returns the result of the comparison, or `None` if no node has a digest.
    pub(super) fn result(&self) -> Option<ConfigMatch> {
        let matched = self.combined.active.map(|(index, _)| ConfigMatch::Matches(index));
        if self.combined.mismatch { Some(ConfigMatch::Mismatch) } else { matched }
    }

    /// Returns the digest that a claim must read on a node. Fails unless all its `configs` are the active one.
    pub(super) fn digest_for(&self, configs: &[Option<NodeConfig>]) -> Result<NamingDigest, SuspendReason> {
        let CombinedConfig { active, mismatch, .. } = self.combined;
        let is_current = configs.iter().all(|config| config.and_then(|config| config.active()) == active);
        match active.and_then(|(index, _)| self.digests.get(index)) {
            _ if mismatch => Err(SuspendReason::ConfigMismatch),
            Some(digest) if is_current => Ok(*digest),
            Some(_) | None => Err(SuspendReason::ConfigUnverified),
        }
    }
}

/// Runs `check_config.lua`. Returns the stored configuration, if any, and how long claims must wait after its change.
pub(super) async fn check(
    conns: &NodeConnections,
    keys: &MetadataKeys,
    known: &StoreConfig,
    action: ConfigAction,
) -> Result<Option<(NodeConfig, Duration)>, StoreError> {
    let CombinedConfig { active, mismatch, .. } = known.combined;
    let (active_index, generation) = active.unwrap_or_default();
    let (index, code) = match action {
        ConfigAction::Accept => (0, "accept"),
        ConfigAction::Complete => (active_index, "complete"),
        ConfigAction::Compare => (active_index, "compare"),
        ConfigAction::Propagate => (active_index, "propagate"),
    };
    let Some(digest) = known.digests.get(index) else { return Ok(None) };
    // An instance with the wrong configuration must not replace a lost digest with its own.
    let may_set = !mismatch && (active.is_some() || action == ConfigAction::Propagate);
    let arguments = (&digest.0[..], generation, may_set, code, codec::millis(CONFIG_CHANGE_GRACE));
    let reply: Option<(Vec<u8>, u64, i64)> =
        CHECK_CONFIG.query(&mut conns.ordered_connection(), &keys.for_config(), arguments).await?;
    Ok(reply.map(|(stored, generation, grace_ms)| {
        let digest_index = known.digests.iter().position(|digest| stored == digest.0);
        let change_pending = grace_ms == -1;
        let grace =
            if change_pending { CONFIG_CHANGE_GRACE } else { Duration::from_millis(grace_ms.max(0).unsigned_abs()) };
        (NodeConfig { digest_index, generation, change_pending }, grace)
    }))
}

/// Combines the configurations of all reachable nodes.
fn combine(configs: &[NodeConfig]) -> CombinedConfig {
    let recognized = configs.iter().filter_map(NodeConfig::active);
    let active = recognized.reduce(|best, next| {
        let is_better = next.1 > best.1 || (next.1 == best.1 && next.0 < best.0);
        if is_better { next } else { best }
    });
    let generation = active.map_or(0, |(_, generation)| generation);
    let is_same = |config: &NodeConfig| {
        config.digest_index.is_some() && config.digest_index == active.map(|(digest_index, _)| digest_index)
    };
    CombinedConfig {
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
