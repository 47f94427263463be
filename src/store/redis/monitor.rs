//! Decides whether each Redis primary can accept new claims.
//!
//! One `task` per primary runs two separate checks: data loss (`node_state`) and memory (`capacity`).
//! Standalone Redis and Sentinel have one primary.
//!
//! A lost record would let a retry execute again, so a detected loss starts a *quarantine* that suspends new claims.
//! Each detection covers a different failure:
//!
//! - **Flush or empty restart.** A metadata key holds a random *epoch*, which changes after every loss. Each claim
//!   reads this key in the same pipeline.
//! - **Rollback** to an old dump or a lagging replica. The epoch survives this, so each poll also writes a counter, and
//!   checks the latest claim after a reconnect. A new connection is polled before its first claim.
//! - **Eviction and clock jumps**, detected through `INFO`.
//! - **A deleted claim**, detected when its holder recreates a record that has no tombstone.
//! - **A cluster slot reassigned without its keys**, detected through a marker key stored in each slot.
//!
//! In a cluster, each primary is quarantined separately. A quarantined slot stays quarantined if it moves.
//!
//! Nested locks are taken in this order: node list, node health, slots, claims.

pub(super) mod capacity;
mod metadata;
mod node_state;
mod recent_claims;
mod shared;
mod slot_markers;
mod task;

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::Instant,
};

use futures_util::future::join_all;
use parking_lot::{Mutex, MutexGuard};
use redis::{Pipeline, RedisError, Value};
use tokio::runtime::Handle;

use self::{
    metadata::{Epochs, current_epoch},
    node_state::{Epoch, LossCause, Observation, Status},
    recent_claims::RecentClaims,
    shared::{Scan, Shared},
    slot_markers::{SlotMarker, SlotStatus},
    task::{NodeMonitor, Trigger},
};
use super::{
    conn::{NodeConnections, errors, with_deadline},
    router::{Primary, Router},
};
use crate::store::{Health, RedisEndpoint, Settings, StoreError, health::DataLoss, suspension::SuspendReason};

/// Owns the task of each primary, and admits claims based on their results.
#[derive(Debug)]
pub(super) struct Monitor {
    shared: Arc<Shared>,
    /// Set by the first [`check`](Self::check).
    is_started: AtomicBool,
    nodes: Mutex<Vec<Arc<NodeMonitor>>>,
    /// The runtime for the tasks, regardless of which worker first uses a node.
    runtime: Handle,
}

/// The values that a claim pipeline must read back for the claim to be valid.
#[derive(Debug)]
pub(super) struct ExpectedMetadata {
    epoch: Arc<Epoch>,
    marker: Option<SlotMarker>,
}

impl ExpectedMetadata {
    /// Appends the commands that read the values.
    pub(super) fn add_reads(&self, commands: &mut Pipeline) {
        commands.get(&self.epoch.key);
        if let Some(marker) = &self.marker {
            marker.add_reads(commands);
        }
    }

    /// Returns whether `replies` show unchanged metadata and there is no slot to check, which is the common case.
    /// Otherwise the claim needs [`Monitor::verify_claim`].
    pub(super) fn is_unchanged(&self, replies: &[Result<Value, RedisError>]) -> bool {
        matches!(replies, [Ok(Value::BulkString(found))] if current_epoch(found) == Some(&self.epoch.id[..]))
    }
}

impl Monitor {
    /// Creates a monitor, which starts at the first [`check`](Self::check). Fails if the OS random number generator
    /// fails.
    pub(super) fn new(
        topology: Arc<Router>,
        settings: &Settings,
        opened_at: Instant,
    ) -> Result<Self, getrandom::Error> {
        let shared = Arc::new(Shared {
            topology,
            settings: settings.clone(),
            opened_at,
            epochs: Epochs::new()?,
            claims: Mutex::default(),
            slots: Mutex::default(),
            losses: Mutex::default(),
        });
        Ok(Self { shared, is_started: AtomicBool::new(false), nodes: Mutex::default(), runtime: Handle::current() })
    }

    /// Checks that the node can accept a claim, polling it first if the connection is new.
    ///
    /// Returns the metadata that the claim pipeline must find, or `None` if the monitor has not started.
    ///
    /// # Errors
    /// Fails if claims are suspended or the poll fails.
    pub(super) async fn admit_claim(
        &self,
        conns: &NodeConnections,
        redis_key: &str,
    ) -> Result<Option<ExpectedMetadata>, StoreError> {
        if !self.is_started() {
            return Ok(None);
        }
        let node = self.node_for(conns);
        if node.health().loss.needs_poll(conns.id()) {
            match Box::pin(node.poll(conns, Trigger::Claim)).await {
                // The connection stays unverified, so the claim fails below as suspended.
                Err(StoreError::Refused(text)) if errors::is_cluster_down(&text) => {}
                result => result?,
            }
        }
        self.expected_metadata(&node, conns, redis_key).map(Some).map_err(StoreError::Suspended)
    }

    /// Returns what a claim on `conns` must read back, or the reason that the node or slot accepts no claims.
    fn expected_metadata(
        &self,
        node: &NodeMonitor,
        conns: &NodeConnections,
        redis_key: &str,
    ) -> Result<ExpectedMetadata, SuspendReason> {
        let marker = self.shared.marker_for(redis_key);
        let is_slot_lost = marker.as_ref().is_some_and(|marker| self.shared.slots.lock().is_quarantined(marker.slot));
        let (health, now) = (node.health(), Instant::now());
        match health.loss.status(now) {
            Status::Quarantined { .. } => Err(SuspendReason::DataLoss),
            _ if is_slot_lost => Err(SuspendReason::DataLoss),
            Status::Open { epoch, connection } if connection == conns.id() => {
                health.suspend_reason(now).map_or(Ok(ExpectedMetadata { epoch, marker }), Err)
            }
            Status::Open { .. } | Status::Unverified => Err(SuspendReason::DataUnverified),
        }
    }

    /// Checks the `replies` to [`ExpectedMetadata::add_reads`] after a claim was written.
    ///
    /// # Errors
    /// Returns `Suspended` if the claim must be released. Any other error means that it could not be verified.
    pub(super) async fn verify_claim(
        &self,
        conns: &NodeConnections,
        redis_key: &str,
        expected: &ExpectedMetadata,
        replies: &[Result<Value, RedisError>],
    ) -> Result<(), StoreError> {
        let node = self.node_for(conns);
        if let Some(marker) = &expected.marker {
            let status = match replies {
                [_epoch, Ok(Value::Int(marker_ms)), Ok(Value::Int(quarantine_ms))] if !conns.is_asking() => {
                    SlotStatus::from_ttls(*marker_ms, *quarantine_ms)
                }
                // A redirect (`ASK`) means that the slot is migrating, so its marker may be on either node. Read it
                // again. The claim stays in place meanwhile.
                _ => self.read_slot(marker).await?,
            };
            if status != SlotStatus::Intact {
                self.report_lost_slot(conns, marker.slot, status);
                return Err(StoreError::Suspended(SuspendReason::DataLoss));
            }
        }
        let found = match replies.first() {
            Some(Ok(Value::BulkString(metadata))) => current_epoch(metadata),
            Some(Ok(Value::Nil)) => None,
            // The metadata key's slot moved. The claim is valid if a new poll of the node finds no data loss.
            Some(Err(error)) if errors::is_redirect(error) => {
                node.observe(Observation::MetadataChanged);
                return self.admit_claim(conns, redis_key).await.map(drop);
            }
            Some(_) | None => {
                return Err(StoreError::Indeterminate("failed to read the metadata key after the claim".into()));
            }
        };
        let cause = match found {
            None => LossCause::MetadataMissing,
            Some(epoch) if epoch != expected.epoch.id => LossCause::EpochChanged,
            Some(_) => return Ok(()),
        };
        node.observe(Observation::WrongEpoch(cause));
        Err(StoreError::Suspended(SuspendReason::DataLoss))
    }

    async fn read_slot(&self, marker: &SlotMarker) -> Result<SlotStatus, StoreError> {
        marker.read(&self.shared.topology, self.shared.settings.timeout / 4).await
    }

    /// Quarantines `slot` in this instance. If its quarantine is already in Redis, only the remaining time applies.
    fn report_lost_slot(&self, conns: &NodeConnections, slot: u16, status: SlotStatus) {
        let (node, mut length) = (self.node_for(conns), self.shared.settings.quarantine);
        if let SlotStatus::Quarantined(left) = status {
            length = length.min(left);
        } else {
            // Checking all slot markers finds any other lost slots, and reports them all to other instances.
            node.health().request_scan(Scan::AllSlots);
        }
        self.shared.quarantine_slots(&[slot], Instant::now() + length);
        node.health().log_lost_slots(conns.endpoint(), 1);
    }

    /// Quarantines a node that lost a claim during its execution, unless only the claim's cluster slot lost data.
    pub(super) async fn report_lost_claim(&self, conns: &NodeConnections, redis_key: &str) {
        // The claim may have been evicted, which this setting accepts. The epoch still reveals a flush.
        if self.shared.settings.allow_eviction {
            return;
        }
        if let Some(marker) = self.shared.marker_for(redis_key) {
            let is_quarantined = self.shared.slots.lock().is_quarantined(marker.slot);
            if is_quarantined || self.read_slot(&marker).await.is_ok_and(|status| status != SlotStatus::Intact) {
                return;
            }
        }
        self.node_for(conns).observe(Observation::Loss(LossCause::RecordMissing));
    }

    /// Suspends claims on a node that replied `OOM`, until a poll finds free memory.
    pub(super) fn report_full(&self, conns: &NodeConnections) -> StoreError {
        self.node_for(conns).health().low_capacity.get_or_insert_with(capacity::out_of_memory);
        StoreError::Suspended(SuspendReason::Full)
    }

    pub(super) fn recent_claims(&self) -> MutexGuard<'_, RecentClaims> {
        self.shared.claims.lock()
    }

    /// Returns the most restrictive suspension on any cluster node or slot. A single primary's suspensions apply to the
    /// whole store, so [`check`](Self::check) reports them instead.
    pub(super) fn shard_suspension(&self) -> Option<SuspendReason> {
        if !self.shared.topology.is_cluster() || !self.is_started() {
            return None;
        }
        let lost = self.shared.slots.lock().is_any_quarantined().then_some(SuspendReason::DataLoss);
        let (primaries, _) = self.shared.topology.primaries();
        let now = Instant::now();
        let nodes = self.nodes.lock();
        let serving = nodes.iter().filter(|node| primaries.iter().any(|primary| primary.endpoint == node.endpoint));
        serving.filter_map(|node| node.health().suspend_reason(now)).chain(lost).min()
    }

    /// Polls all primaries and returns the store's health. An unreachable primary blocks only its own slots.
    pub(super) async fn check(&self) -> Result<Health, StoreError> {
        let Shared { topology, settings, .. } = &*self.shared;
        // An empty node is either new or has lost its data. With `may_be_new`, a poll that finds one may delay claims
        // so that other instances can report a loss. A cluster needs that only if its slot markers were just created.
        let mut may_be_new = !topology.is_cluster();
        if topology.is_cluster() && !self.is_started() {
            may_be_new = slot_markers::initialize(topology, settings).await?;
        }
        self.is_started.store(true, SeqCst);
        let (primaries, _) = topology.primaries();
        self.remove_other_nodes(&primaries);
        Ok(self.store_health(&self.poll_all(&primaries, Trigger::Check { may_be_new }).await?))
    }

    /// Returns the nodes that replied within `store.timeout`, or an error if none did.
    async fn poll_all(&self, primaries: &[Primary], trigger: Trigger) -> Result<Vec<Arc<NodeMonitor>>, StoreError> {
        let deadline = tokio::time::Instant::now() + self.shared.settings.timeout;
        let results = join_all(primaries.iter().map(|primary| async move {
            let (conns, node) = (primary.supervised.get(deadline).await?, self.node(primary.endpoint.as_ref()));
            let result = with_deadline(deadline, pin!(node.poll(&conns, trigger))).await;
            if let Some(Err(StoreError::Refused(text))) = &result {
                primary.supervised.report_rejection(text);
            }
            result.ok_or_else(|| StoreError::Indeterminate("no reply within store.timeout".into()))?.map(|()| node)
        }))
        .await;
        if results.iter().any(Result::is_ok) {
            return Ok(results.into_iter().flatten().collect());
        }
        let error = results.into_iter().find_map(Result::err);
        Err(error.unwrap_or_else(|| StoreError::Unreachable("no cluster node is known".into())))
    }

    /// Returns the conditions that apply to the whole store. Those of a cluster node affect only its own claims.
    fn store_health(&self, polled: &[Arc<NodeMonitor>]) -> Health {
        let now = Instant::now();
        let grace_period = polled.iter().map(|node| node.health().grace_left(now)).min().unwrap_or_default();
        let spaces = polled.iter().filter_map(|node| node.health().space);
        let space = spaces.max_by(|one, other| one.ratio().total_cmp(&other.ratio()));
        let (data_losses, is_sharded) = (self.shared.losses.lock().count, self.shared.topology.is_cluster());
        let mut store = Health { grace_period, space, data_losses, is_sharded, ..Health::default() };
        if !is_sharded && let Some(only_primary) = polled.first() {
            let node = only_primary.health();
            store.low_capacity.clone_from(&node.low_capacity);
            if let Status::Quarantined { until, cause } = node.loss.status(now) {
                store.data_loss = Some(DataLoss { message: cause.message().to_owned(), quarantine_left: until - now });
            }
        }
        store
    }

    fn is_started(&self) -> bool {
        self.is_started.load(SeqCst)
    }

    /// Stops the monitors of nodes that are not among `primaries`, once they are not quarantined.
    fn remove_other_nodes(&self, primaries: &[Primary]) {
        self.nodes.lock().retain(|node| {
            primaries.iter().any(|primary| primary.endpoint == node.endpoint)
                || node.health().loss.quarantine(Instant::now()).is_some()
        });
    }

    fn node_for(&self, conns: &NodeConnections) -> Arc<NodeMonitor> {
        self.node(self.shared.topology.is_cluster().then(|| conns.endpoint()))
    }

    /// Returns a primary's monitor, starting it if needed. `endpoint` is `None` outside a cluster.
    fn node(&self, endpoint: Option<&RedisEndpoint>) -> Arc<NodeMonitor> {
        let mut nodes = self.nodes.lock();
        if let Some(node) = nodes.iter().find(|node| node.endpoint.as_ref() == endpoint) {
            return Arc::clone(node);
        }
        let node = Arc::new(NodeMonitor::spawn(&self.runtime, &self.shared, endpoint.cloned()));
        nodes.push(Arc::clone(&node));
        node
    }
}
