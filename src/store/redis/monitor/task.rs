//! The task that polls one primary: for each periodic store check, and before the first claim on a new connection.
//!
//! Polls run one at a time, and finish even if the requester stops waiting, so a detected loss is never discarded. A
//! check that Redis does not answer fails the whole poll, which leaves the connection unverified.
//!
//! In a cluster, each poll is followed by a *scan* of the node's *slot markers*: one key per slot, whose absence shows
//! that the slot lost its keys. A loss starts a *quarantine*, a period in which new claims are suspended.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::{Mutex, MutexGuard};
use redis::{cmd, pipe};
use tokio::{
    runtime::Handle,
    sync::{mpsc, oneshot},
    task::AbortHandle,
    time::timeout_at,
};

use super::{
    capacity,
    metadata::{EpochReply, MetadataKeys, metadata_slots},
    node_state::{LossCause, Observation},
    shared::{NodeHealth, Scan, Shared},
    slot_markers::{self, BATCH_SIZE, SlotStatus},
};
use crate::{
    runtime::boot_time::since_boot,
    store::{
        RedisEndpoint, StoreError,
        redis::{
            conn::{
                NodeConnections,
                connect::format_endpoint,
                errors::{to_store_error, unless_moved},
            },
            info::info_number,
            record::{self, MISSING},
            redis_key_for,
            router::slots::Keyspace,
        },
        suspension::SuspendReason,
    },
};

/// How long to delay claims on an empty store, which may be new or may have lost its data. Only instances that used it
/// earlier can detect a loss, and they need up to two seconds to reconnect and one more to poll.
const EMPTY_STORE_GRACE: Duration = Duration::from_secs(4);
/// A first contact later than this after startup suggests an outage, in which the store may have lost data.
const LATE_CONNECT_THRESHOLD: Duration = Duration::from_secs(1);
/// The smallest `connected_clients` that suggests a second instance. This one opens up to three connections, not
/// counting those for workers and cluster discovery.
const SHARED_CLIENT_COUNT: u64 = 4;
/// Maximum number of slots to try in one poll while slots are migrating away from the node.
const MAX_SLOT_ATTEMPTS: usize = 24;

/// Why a node is polled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Trigger {
    /// A claim is waiting. The poll is skipped if an earlier one has verified the connection in the meantime.
    Claim,
    /// The periodic store check. `may_be_new` is false for an existing cluster, where an empty node needs no delay
    /// because the slot markers reveal any loss.
    Check { may_be_new: bool },
}

type PollRequest = (NodeConnections, Trigger, oneshot::Sender<Result<(), StoreError>>);

/// A handle to one primary's task. Dropping it stops the task.
#[derive(Debug)]
pub(super) struct NodeMonitor {
    /// `None` outside a cluster, so that the state survives a Sentinel failover.
    pub(super) endpoint: Option<RedisEndpoint>,
    health: Arc<Mutex<NodeHealth>>,
    requests: mpsc::Sender<PollRequest>,
    task: AbortHandle,
}

impl NodeMonitor {
    pub(super) fn spawn(runtime: &Handle, shared: &Arc<Shared>, endpoint: Option<RedisEndpoint>) -> Self {
        let health = Arc::new(Mutex::new(NodeHealth::new(&shared.settings)));
        let (requests, receiver) = mpsc::channel(1);
        let task = Task { shared: Arc::clone(shared), endpoint: endpoint.clone(), health: Arc::clone(&health) };
        Self { endpoint, health, requests, task: runtime.spawn(task.run(receiver)).abort_handle() }
    }

    /// Polls the node through `conns` and updates its health. The caller must apply a timeout.
    pub(super) async fn poll(&self, conns: &NodeConnections, trigger: Trigger) -> Result<(), StoreError> {
        // Track redirects separately: one for a metadata key must not reroute the caller's claim.
        let asking = false;
        let (conns, _) = conns.for_operation(asking);
        let (reply, result) = oneshot::channel();
        // A failed send drops `reply`, which is reported below.
        let _ = self.requests.send((conns, trigger, reply)).await;
        result.await.map_err(|_| StoreError::Indeterminate("the Redis monitor has stopped".into()))?
    }

    pub(super) fn health(&self) -> MutexGuard<'_, NodeHealth> {
        self.health.lock()
    }

    pub(super) fn observe(&self, observation: Observation<'_>) {
        self.health().loss.observe(observation, Instant::now());
    }
}

impl Drop for NodeMonitor {
    fn drop(&mut self) {
        self.task.abort();
    }
}

struct Task {
    shared: Arc<Shared>,
    endpoint: Option<RedisEndpoint>,
    health: Arc<Mutex<NodeHealth>>,
}

impl Task {
    async fn run(self, requests: mpsc::Receiver<PollRequest>) {
        // A scan can read thousands of markers, so it must not delay a poll that a claim is waiting for.
        let (scan, scans) = mpsc::channel(1);
        tokio::join!(self.run_polls(requests, scan), self.run_scans(scans));
    }

    async fn run_polls(&self, mut requests: mpsc::Receiver<PollRequest>, scan: mpsc::Sender<NodeConnections>) {
        while let Some((conns, trigger, reply)) = requests.recv().await {
            let is_verified = trigger == Trigger::Claim && !self.health.lock().loss.needs_poll(conns.id());
            if is_verified || reply.is_closed() {
                let _ = reply.send(Ok(()));
                continue;
            }
            let keyspace = self.keyspace().await;
            let result = self.poll(&conns, &keyspace, trigger).await;
            self.apply_suspension(&keyspace);
            if result.is_err() {
                self.shared.topology.refresh();
            } else if self.shared.uses_markers() {
                // If the channel is full, a scan is already due.
                let _ = scan.try_send(conns);
            }
            let _ = reply.send(result);
        }
    }

    /// Runs every check once. There is no timeout, because the supervisor closes a connection that stops responding.
    async fn poll(&self, conns: &NodeConnections, keyspace: &Keyspace, trigger: Trigger) -> Result<(), StoreError> {
        let replica_deadline = tokio::time::Instant::now() + self.shared.settings.timeout * 3 / 4;
        let info = self.check_info(conns).await?;
        self.check_capacity(conns, keyspace, &info).await?;
        self.check_last_claim(conns, keyspace).await?;
        let loss_to_report = self.health.lock().loss.unreported_loss();
        let delay_if_new = trigger == Trigger::Check { may_be_new: true } && self.may_have_peers(conns, &info);

        // Check two sets of metadata keys. A slot that has moved is replaced by the next candidate.
        let (mut epochs, mut moved) = (Vec::<EpochReply>::new(), Vec::new());
        while epochs.len() < 2 && moved.len() < MAX_SLOT_ATTEMPTS {
            let mut slots = metadata_slots(&self.keyspace().await, &moved).into_iter();
            let Some(slot) = slots.find(|slot| epochs.iter().all(|reply| reply.slot != *slot)) else { break };
            let keys = MetadataKeys::new(&self.shared.settings.namespace, slot);
            if let Some(epoch) = unless_moved(self.check_epoch(conns, &keys, loss_to_report, delay_if_new).await)? {
                epochs.push(epoch);
            } else {
                moved.push(slot.unwrap_or_default());
                self.shared.topology.refresh();
            }
        }

        // Later polls may rely on the counters only once they are replicated. The wait ends before the requester's
        // timeout, so that missing replicas do not fail the poll.
        if conns.replica_error().is_none()
            && let Ok(Ok(())) = timeout_at(replica_deadline, conns.wait_for_replicas()).await
        {
            epochs.iter().for_each(|reply| self.shared.epochs.confirm(reply));
        }
        // There is no epoch if the node has no slots, or all candidates are migrating.
        let epoch = epochs.into_iter().next().ok_or(StoreError::Suspended(SuspendReason::DataUnverified))?.epoch;
        self.health.lock().is_polled = true;
        self.observe(Observation::Polled { connection: conns.id(), epoch, reported: loss_to_report });
        Ok(())
    }

    /// Checks `INFO` for evictions and clock jumps, and returns it.
    async fn check_info(&self, conns: &NodeConnections) -> Result<String, StoreError> {
        let sent_at = since_boot();
        let info: String = cmd("INFO").query_async(&mut conns.ordered_connection()).await.map_err(to_store_error)?;
        self.observe(Observation::Info { text: &info, sent_at });
        Ok(info)
    }

    /// Checks whether the node has room for new claims.
    async fn check_capacity(&self, conns: &NodeConnections, keyspace: &Keyspace, info: &str) -> Result<(), StoreError> {
        let settings = &self.shared.settings;
        let space = capacity::measure(info, settings.allow_eviction);
        let mut low_capacity = capacity::check(space, self.health.lock().low_capacity.is_some());
        // The limit may be hidden, or the node may have nothing left to evict.
        if space.is_none() && info_number(info, "maxmemory") != Some(0) {
            for slot in metadata_slots(keyspace, &[]) {
                let keys = MetadataKeys::new(&settings.namespace, slot);
                low_capacity = low_capacity.or(capacity::test_write(conns, &keys).await?);
            }
        }
        let mut health = self.health.lock();
        (health.space, health.low_capacity) = (space, low_capacity);
        Ok(())
    }

    /// Checks that the node has the latest claim written through an earlier connection. This detects a rollback that
    /// lost only writes made since the last poll.
    async fn check_last_claim(&self, conns: &NodeConnections, keyspace: &Keyspace) -> Result<(), StoreError> {
        let Shared { settings, claims, .. } = &*self.shared;
        if settings.allow_eviction {
            return Ok(());
        }
        let mut candidates = claims.lock().unverified(conns.id());
        candidates.retain(|id| keyspace.contains(&redis_key_for(&settings.namespace, id)));
        for (index, id) in candidates.iter().enumerate().take(MAX_SLOT_ATTEMPTS) {
            let redis_key = redis_key_for(&settings.namespace, id);
            let mut commands = pipe();
            commands.pttl(&redis_key).pttl(record::tombstone_key(&redis_key));
            if let Some(marker) = self.shared.marker_for(&redis_key) {
                marker.add_reads(&mut commands);
            }
            let is_cluster = self.endpoint.is_some();
            commands.pttl(record::purge_marker_key(&settings.namespace, &redis_key, is_cluster));
            let mut ttls = slot_markers::query_local::<i64>(conns, commands).await?;
            let purge_marker = ttls.pop().flatten().unwrap_or(MISSING);
            let mut claims = claims.lock();
            // The TTLs of the record, its tombstone and any slot marker and quarantine key. `None` is a redirect.
            let is_lost = match ttls[..] {
                // Redis loses the newest writes first, so the older claims exist too.
                [Some(record), ..] if record != MISSING => {
                    claims.set_verified(&candidates[index..], conns.id());
                    break;
                }
                // An operator has run a purge since the claim, which can explain the missing record.
                _ if claims.age(id, conns.id()).is_some_and(|age| record::is_purged_within(purge_marker, age)) => false,
                [Some(_), Some(tombstone)] => tombstone == MISSING,
                // If only this slot lost its keys, the rest of the node may be intact.
                [Some(_), Some(tombstone), Some(marker), Some(quarantine)] => {
                    tombstone == MISSING && SlotStatus::from_ttls(marker, quarantine) == SlotStatus::Intact
                }
                // The slot is moving, so a later poll checks this claim. Try an older one.
                _ => continue,
            };
            // This instance may have released the claim during the read.
            if is_lost && claims.unverified(conns.id()).contains(id) {
                drop(claims);
                self.observe(Observation::Loss(LossCause::RolledBack));
                break;
            }
            claims.remove(|claimed| claimed == id);
        }
        Ok(())
    }

    /// Checks one set of metadata keys, and stores `loss` in them. With `delay_if_new`, an empty store delays claims.
    async fn check_epoch(
        &self,
        conns: &NodeConnections,
        keys: &MetadataKeys,
        loss: Option<LossCause>,
        delay_if_new: bool,
    ) -> Result<EpochReply, StoreError> {
        let reply = self.shared.epochs.check(conns, keys, loss, &self.shared.settings).await?;
        if let Some((cause, left)) = reply.quarantine {
            self.observe(Observation::Quarantine { cause, left });
        }
        if reply.is_new_loss {
            self.health.lock().request_scan(Scan::QuarantineAll);
        }
        if reply.is_new && delay_if_new {
            self.health.lock().extend_grace(EMPTY_STORE_GRACE);
        }
        Ok(reply)
    }

    /// Extends the node's quarantine to its slots, and logs any suspension of a cluster node.
    fn apply_suspension(&self, keyspace: &Keyspace) {
        let quarantine = self.health.lock().loss.quarantine(Instant::now());
        match (quarantine, keyspace) {
            (Some((until, _)), Keyspace::Slots(slots)) => self.shared.quarantine_slots(slots, until),
            (Some((until, _)), Keyspace::All) => {
                self.shared.count_loss(until);
                // Stop tracking the earlier claims, so that the same loss is not reported again.
                self.shared.claims.lock().remove(|_| true);
            }
            (None, _) => {}
        }
        if let Some(endpoint) = &self.endpoint {
            self.health.lock().log_suspension(endpoint);
        }
    }

    /// Returns whether another instance may have used this store before it became empty.
    fn may_have_peers(&self, conns: &NodeConnections, info: &str) -> bool {
        let threshold = SHARED_CLIENT_COUNT + u64::from(self.endpoint.is_some()) + conns.worker_connection_count();
        info_number(info, "connected_clients").is_some_and(|count| count >= threshold)
            || self.shared.opened_at.elapsed() > LATE_CONNECT_THRESHOLD
    }

    async fn run_scans(&self, mut scans: mpsc::Receiver<NodeConnections>) {
        let (mut connection, mut checked) = (None, Vec::new());
        while let Some(conns) = scans.recv().await {
            let scan = std::mem::take(&mut self.health.lock().next_scan);
            if connection != Some(conns.id()) || scan != Scan::NewSlots {
                checked.clear();
            }
            connection = Some(conns.id());
            if let Err(error) = self.scan_markers(&conns, scan, &mut checked).await {
                self.health.lock().request_scan(scan);
                tracing::debug!(redis = format_endpoint(conns.endpoint()), %error, "failed to check slot markers");
            }
        }
    }

    /// Checks the node's slots that are not in `checked`, and quarantines those that lost data.
    async fn scan_markers(
        &self,
        conns: &NodeConnections,
        scan: Scan,
        checked: &mut Vec<u16>,
    ) -> Result<(), StoreError> {
        let (settings, keyspace) = (&self.shared.settings, self.keyspace().await);
        if checked == keyspace.slots() {
            return Ok(());
        }
        checked.sort_unstable();
        // A slot that leaves and returns is checked again.
        checked.retain(|slot| keyspace.slots().binary_search(slot).is_ok());
        let unchecked: Vec<_> =
            keyspace.slots().iter().copied().filter(|slot| checked.binary_search(slot).is_err()).collect();
        let mut lost_count = 0;
        for slots in unchecked.chunks(BATCH_SIZE) {
            let (intact, lost) = match scan {
                Scan::NewSlots | Scan::AllSlots => slot_markers::partition(conns, &settings.namespace, slots).await?,
                Scan::QuarantineAll => (Vec::new(), slots.to_vec()),
            };
            if !lost.is_empty() {
                self.shared.quarantine_slots(&lost, Instant::now() + settings.quarantine);
                slot_markers::publish_quarantine(conns, settings, &lost).await?;
            }
            lost_count += lost.len();
            checked.extend(intact.into_iter().chain(lost));
        }
        if lost_count > 0 && scan != Scan::QuarantineAll {
            self.health.lock().log_lost_slots(conns.endpoint(), lost_count);
        }
        Ok(())
    }

    async fn keyspace(&self) -> Keyspace {
        self.shared.topology.keyspace(self.endpoint.as_ref()).await
    }

    fn observe(&self, observation: Observation<'_>) {
        self.health.lock().loss.observe(observation, Instant::now());
    }
}
