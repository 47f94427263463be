//! Detects Redis data loss and configuration mismatches.
//!
//! A lost record would let a retry execute again, so a detected loss starts a *quarantine* that suspends new claims.
//! Each check covers a different failure:
//!
//! - **Flush or empty restart.** A metadata key holds a hash of the record ID settings and a random *epoch*, which
//!   changes after every loss. Each claim reads this key in the same pipeline.
//! - **Rollback** to an old dump or a lagging replica. The epoch survives this, so each instance also writes a counter
//!   on every poll. A new connection is polled before its first claim.
//! - **Eviction and clock jumps**, detected through `INFO`.
//! - **A cluster slot reassigned without its keys**, detected through a marker key stored in each slot.
//!
//! In a cluster, each primary is monitored and quarantined separately. A quarantined slot stays quarantined if it
//! moves.

pub(super) mod config_check;
pub(super) mod data_loss;
pub(super) mod metadata_keys;
pub(super) mod missing_record;
pub(super) mod node_state;
pub(super) mod poll;
pub(super) mod shared_state;
pub(super) mod slot_markers;

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures_util::future::join_all;
use redis::RedisError;
use tokio::time::timeout_at;

use self::{
    data_loss::LossCause,
    metadata_keys::{KeyNames, epoch_of},
    node_state::NodeState,
    poll::{PollRequest, PollResult},
    shared_state::SharedState,
    slot_markers::SlotMarker,
};
use super::{
    conn::{errors, node::NodeConnections},
    topology::{Preflight, Topology, slots::slot, target},
};
use crate::{
    idempotency::{NamingDigest, RecordId},
    store::{
        Location, RedisEndpoint, Settings, StoreError, StoreStatus, admission::SuspendReason, config_check::ConfigMatch,
    },
};

/// How many recent claims are tracked. If the latest one's record is missing after a reconnect, Redis lost data.
const MAX_RECENT_CLAIMS: usize = 64;
const MAX_RECENT_CLUSTER_CLAIMS: usize = 512;
const MAX_RECENT_TAKEOVERS: usize = 1024;
/// How many times one configuration check may poll the cluster while propagating the configuration to all nodes.
const MAX_POLL_PASSES: usize = 4;

/// Tracks the state of each primary and decides whether it can accept claims.
#[derive(Debug)]
pub(super) struct LossMonitor {
    pub(super) namespace: String,
    /// A random ID in the name of the Redis key that this instance increments to detect rollbacks.
    pub(super) instance_id: u64,
    pub(super) quarantine: Duration,
    pub(super) allow_eviction: bool,
    pub(super) store_timeout: Duration,
    /// True for standalone Redis and Sentinel, false for a cluster.
    pub(super) single_primary: bool,
    pub(super) opened_at: Instant,
    state: Mutex<SharedState>,
}

impl LossMonitor {
    /// Creates a monitor. Fails if the OS random number generator fails.
    pub(super) fn new(settings: &Settings) -> Result<Self, getrandom::Error> {
        let mut id = [0; 8];
        getrandom::fill(&mut id)?;
        Ok(Self {
            namespace: settings.namespace.clone(),
            instance_id: u64::from_be_bytes(id),
            quarantine: settings.quarantine,
            allow_eviction: settings.allow_eviction,
            store_timeout: settings.timeout,
            single_primary: !matches!(settings.location, Location::Cluster(_)),
            opened_at: Instant::now(),
            state: Mutex::default(),
        })
    }

    pub(super) fn is_sharded(&self) -> bool {
        !self.single_primary
    }

    /// Suspends claims on the node that lost a record, unless only the record's cluster slot lost data.
    pub(super) async fn report_missing_record(&self, conns: &NodeConnections, redis_key: &str, topology: &Topology) {
        if !self.is_slot_lost(redis_key, topology).await {
            self.suspect_loss(conns, LossCause::RecordMissing);
        }
    }

    /// Suspends this instance's claims on the node after suspected data loss. The next poll reports the loss to other
    /// instances.
    pub(super) fn suspect_loss(&self, conns: &NodeConnections, cause: LossCause) {
        self.state().node(self.node_key(conns)).suspect_loss(cause, self.quarantine);
    }

    /// Tracks a new claim, so that its record can be verified after a reconnect.
    pub(super) fn track_claim(&self, id: &RecordId, retention: Duration) {
        let mut state = self.state();
        if state.recent_claims.len() == if self.single_primary { MAX_RECENT_CLAIMS } else { MAX_RECENT_CLUSTER_CLAIMS }
        {
            state.recent_claims.pop_front();
        }
        let now = Instant::now();
        state.recent_claims.push_back((*id, now.checked_add(retention / 2).unwrap_or(now)));
    }

    /// Notes that this instance is replacing another request's claim. If it later deletes the record, it must write a
    /// tombstone, or the former holder would report data loss.
    pub(super) fn track_takeover(&self, id: &RecordId) {
        let mut state = self.state();
        if state.takeovers.len() == MAX_RECENT_TAKEOVERS {
            state.takeovers.pop_front();
        }
        state.takeovers.push_back(*id);
    }

    /// Stops tracking a record and returns whether this instance had replaced another request's claim on it.
    pub(super) fn track_release(&self, id: &RecordId) -> bool {
        let mut state = self.state();
        state.recent_claims.retain(|(claimed, _)| claimed != id);
        let before = state.takeovers.len();
        state.takeovers.retain(|taken| taken != id);
        state.takeovers.len() < before
    }

    /// Suspends claims on a node that replied `OOM`, until a poll finds free memory.
    pub(super) fn report_full(&self, conns: &NodeConnections) -> StoreError {
        self.state().node(self.node_key(conns)).full = true;
        StoreError::Suspended(SuspendReason::Full)
    }

    /// Returns the most restrictive suspension on any cluster node or slot. Always `None` outside a cluster.
    pub(super) fn suspend_reason(&self, topology: &Topology) -> Option<SuspendReason> {
        if self.single_primary {
            return None;
        }
        let (nodes, _) = topology.primaries();
        let state = self.state();
        let serving = state
            .nodes
            .iter()
            .filter(|node_state| nodes.iter().any(|node| node_state.endpoint.as_ref() == Some(&node.endpoint)));
        let lost = state.slots.is_any_quarantined().then_some(SuspendReason::DataLoss);
        serving.filter_map(NodeState::suspend_reason).chain(lost).min()
    }

    /// Checks that the node can accept a claim, polling it first if the connection is new.
    ///
    /// Returns the metadata that the claim pipeline must find, or `None` if no configuration check has run.
    ///
    /// # Errors
    /// Fails if claims are suspended or the poll fails.
    pub(super) async fn admit_claim(
        &self,
        conns: &NodeConnections,
        redis_key: &str,
        topology: &Topology,
    ) -> Result<Option<ExpectedMetadata>, StoreError> {
        let endpoint = self.node_key(conns);
        let digests = {
            let mut state = self.state();
            if state.digests.is_empty() {
                return Ok(None);
            }
            (!state.node(endpoint).is_verified(conns.id())).then(|| state.digests.clone())
        };
        if let Some(digests) = &digests {
            let request = PollRequest { digests, accept_change: false, may_write: true, complete_change: false };
            Box::pin(self.poll(conns, topology, &request)).await?;
        }
        let mut state = self.state();
        if state.mismatch {
            return Err(StoreError::Suspended(SuspendReason::ConfigMismatch));
        }
        // A missing marker key shows that a cluster slot lost data, but only if Redis cannot evict keys.
        let marker =
            (!self.single_primary && !self.allow_eviction).then(|| SlotMarker::new(&self.namespace, slot(redis_key)));
        if marker.as_ref().is_some_and(|marker| state.slots.is_quarantined(marker.slot)) {
            return Err(StoreError::Suspended(SuspendReason::DataLoss));
        }
        let active = state.cluster_config.active;
        let node_state = state.node(endpoint);
        if let Some(reason) = node_state.suspend_reason() {
            return Err(StoreError::Suspended(reason));
        }
        let matches = self.single_primary
            || (active.is_some() && node_state.configs.iter().all(|config| config.active() == active));
        match node_state
            .metadata_keys
            .first()
            .and_then(|metadata_keys| Some((&metadata_keys.names, metadata_keys.metadata.as_ref()?)))
        {
            Some((names, metadata)) if matches && node_state.is_verified(conns.id()) => {
                Ok(Some(ExpectedMetadata { names: Arc::clone(names), metadata: metadata.clone(), marker }))
            }
            Some(_) | None => Err(StoreError::Suspended(SuspendReason::ConfigUnverified)),
        }
    }

    /// Returns whether `error` is a redirect for the metadata key. If so, forces a poll before the next claim.
    pub(super) fn handle_metadata_redirect(&self, conns: &NodeConnections, error: &RedisError) -> bool {
        let redirected = !self.single_primary && errors::is_redirect(error);
        if redirected {
            self.state().node(self.node_key(conns)).verified_connection = None;
        }
        redirected
    }

    /// Returns the suspension reason for a claim that read unexpected metadata. If the metadata is missing or its epoch
    /// (a random ID replaced after each data loss) changed, suspends claims on the node.
    pub(super) fn handle_changed_metadata(
        &self,
        conns: &NodeConnections,
        expected: &ExpectedMetadata,
        found: Option<&[u8]>,
    ) -> SuspendReason {
        let mut state = self.state();
        let node_state = state.node(self.node_key(conns));
        // Force a poll before the next claim.
        node_state.verified_connection = None;
        match found {
            Some(found) if epoch_of(found) == epoch_of(&expected.metadata) => SuspendReason::ConfigUnverified,
            Some(_) | None => {
                node_state.quarantined_until = Some(Instant::now() + self.quarantine);
                SuspendReason::DataLoss
            }
        }
    }

    /// Polls all primaries for their configuration, data loss and capacity.
    pub(super) async fn check_config(
        &self,
        topology: &Topology,
        digests: &[NamingDigest],
        accept_change: bool,
    ) -> Result<StoreStatus, StoreError> {
        if !self.single_primary {
            return self.check_cluster(topology, digests, accept_change).await;
        }
        let request = &PollRequest { digests, accept_change, may_write: true, complete_change: false };
        let operation = |conns| async move { self.poll(&conns, topology, request).await };
        let deadline = tokio::time::Instant::now() + self.store_timeout;
        let result = topology.run("", Preflight::NotRequired, deadline, operation).await?;
        let PollResult { config_match, grace_period, data_loss, low_capacity, .. } = result;
        Ok(StoreStatus { config: config_match, grace_period, data_loss, low_capacity })
    }

    /// Polls every cluster primary and checks each slot for data loss.
    ///
    /// An unreachable primary normally blocks only its own slots. A configuration change waits for all primaries,
    /// because an old instance that can reach only the missing one would keep claiming there.
    async fn check_cluster(
        &self,
        topology: &Topology,
        digests: &[NamingDigest],
        accept_change: bool,
    ) -> Result<StoreStatus, StoreError> {
        let status = self.poll_all(topology, digests, accept_change).await;
        self.check_markers(topology).await;
        status
    }

    async fn poll_all(
        &self,
        topology: &Topology,
        digests: &[NamingDigest],
        accept_change: bool,
    ) -> Result<StoreStatus, StoreError> {
        let deadline = tokio::time::Instant::now() + self.store_timeout;
        // Do not create missing metadata until the other nodes' configuration is known.
        let may_write = self.state().cluster_config.active.is_some();
        let mut request = PollRequest { digests, accept_change, may_write, complete_change: false };
        let mut pass = 0;
        loop {
            pass += 1;
            let (nodes, all_slots_served) = topology.primaries();
            let polls = nodes.iter().map(|node| async {
                let conns = node.supervised.get(deadline).await?;
                let timed_out = |_| StoreError::Indeterminate("no reply within store.timeout".into());
                timeout_at(deadline, self.poll(&conns, topology, &request)).await.map_err(timed_out)?
            });
            let polls = join_all(polls).await;
            if !self.state().markers_initialized {
                let has_metadata = self.state().nodes.iter().any(|node_state| !node_state.configs.is_empty());
                // The cluster is new only if every node replied without metadata. The per-slot marker keys are created
                // first, so that other instances do not mistake one that is not written yet for data loss.
                let is_new = !has_metadata && all_slots_served && polls.iter().all(Result::is_ok);
                if has_metadata || (is_new && self.create_markers(&nodes, topology).await.is_ok()) {
                    let mut state = self.state();
                    (state.markers_initialized, state.is_new_cluster) = (true, is_new);
                }
            }
            let unreachable =
                || nodes.iter().zip(&polls).filter_map(|(node, result)| result.is_err().then_some(&node.endpoint));
            let all_polled = all_slots_served && unreachable().next().is_none();
            let cluster_config = self.state().update_cluster_config(nodes.iter().map(|node| &node.endpoint));
            let missing = polls.iter().flatten().any(|result| result.metadata_missing);
            if cluster_config.change_pending && !all_polled {
                self.log_pending_change(unreachable());
            }
            let all_updated = !cluster_config.has_outdated_nodes && !missing;
            let again = missing || cluster_config.has_outdated_nodes || (cluster_config.change_pending && all_polled);
            if pass < MAX_POLL_PASSES && again && !cluster_config.mismatch {
                request = PollRequest {
                    digests,
                    accept_change: false,
                    may_write: true,
                    complete_change: cluster_config.change_pending && all_polled && all_updated,
                };
                continue;
            }
            self.state().is_new_cluster = false;
            let grace_period = polls.iter().flatten().map(|result| result.grace_period).min();
            let Some(grace_period) = grace_period else {
                let error = polls.into_iter().find_map(Result::err);
                return Err(error.unwrap_or_else(|| StoreError::NotSent("no cluster node is known".into())));
            };
            let config_match = match cluster_config.active {
                Some((index, _)) if !cluster_config.mismatch => ConfigMatch::Matches(index),
                None if !cluster_config.mismatch => {
                    return Err(StoreError::Indeterminate("no cluster node has oncegate metadata".into()));
                }
                Some(_) | None => ConfigMatch::Mismatch,
            };
            // `NodeState` enforces and logs suspensions that affect a single node.
            return Ok(StoreStatus { config: config_match, grace_period, data_loss: None, low_capacity: None });
        }
    }

    fn log_pending_change<'a>(&self, unreachable: impl Iterator<Item = &'a RedisEndpoint>) {
        let mut state = self.state();
        let now = Instant::now();
        if state.pending_change_logged.is_none_or(|logged_at| now - logged_at >= Duration::from_secs(60)) {
            state.pending_change_logged = Some(now);
            let unreachable: Vec<_> = unreachable.map(target::format_endpoint).collect();
            tracing::error!(
                unreachable_nodes = unreachable.join(", "),
                "the configuration change has not reached every cluster node: new claims are suspended until all \
                 slots are served and these nodes are reachable"
            );
        }
    }

    /// Returns the key of the node's state. It is `None` outside a cluster, so that the state survives a failover.
    pub(super) fn node_key<'a>(&self, conns: &'a NodeConnections) -> Option<&'a RedisEndpoint> {
        (!self.single_primary).then(|| conns.endpoint())
    }

    pub(super) fn state(&self) -> MutexGuard<'_, SharedState> {
        // Poisoning is harmless: no critical section leaves the state inconsistent.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The metadata that a claim pipeline must read back for the claim to be valid.
#[derive(Clone, Debug)]
pub(super) struct ExpectedMetadata {
    pub(super) names: Arc<KeyNames>,
    pub(super) metadata: Bytes,
    /// In a cluster, the keys that show whether the record's slot lost data.
    pub(super) marker: Option<SlotMarker>,
}
