//! Detects data loss in individual cluster slots, using one marker key per slot.
//!
//! The first instance to use a cluster creates the markers. A marker follows its slot through failover and migration,
//! so a missing marker means that the slot lost its keys, whichever node served it before. Every claim reads its slot's
//! marker in the same pipeline.
//!
//! A missing marker is recreated together with an expiring quarantine key, which stops all instances from claiming in
//! that slot.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use redis::{Pipeline, RedisError, Value, cmd, pipe};
use tokio::time::{timeout, timeout_at};

use super::LossMonitor;
use crate::store::{
    RedisEndpoint, StoreError,
    admission::SuspendReason,
    redis::{
        conn::{
            errors::{self, to_store_error},
            node::NodeConnections,
            routed::RoutedConnection,
        },
        topology::{
            Preflight, Topology,
            cluster::Node,
            slots::{SLOTS, hash_tag_for, slot},
            target,
        },
    },
};

/// Slots checked per pipeline, limited so that claims on the same connection are not delayed for long.
const BATCH_SIZE: usize = 512;

/// The names of the two Redis keys that show whether a cluster slot lost data.
#[derive(Clone, Debug)]
pub(crate) struct SlotMarker {
    pub(crate) slot: u16,
    /// Exists as long as the slot keeps its data.
    pub(crate) key: String,
    /// Exists while claims in the slot are suspended after data loss.
    pub(crate) quarantine_key: String,
}

/// For each cluster slot, whether it has been checked for data loss and until when its claims are suspended.
#[derive(Debug, Default)]
pub(crate) struct SlotStates {
    /// For each slot, the connection on which it was last checked for data loss, stored as ID + 1 (0 means never). A
    /// restart or migration changes the connection, which triggers a new check.
    verified_on: Vec<u64>,
    quarantined_until: Vec<Option<Instant>>,
}

impl SlotMarker {
    pub(crate) fn new(namespace: &str, slot: u16) -> Self {
        let tag = hash_tag_for(slot).unwrap_or_default();
        Self {
            slot,
            key: format!("{namespace}:{{{tag}}}:mark"),
            quarantine_key: format!("{namespace}:{{{tag}}}:loss-of-slot"),
        }
    }
}

impl SlotStates {
    pub(crate) fn is_quarantined(&self, slot: u16) -> bool {
        self.quarantined_until
            .get(usize::from(slot))
            .is_some_and(|quarantined_until| quarantined_until.is_some_and(|until| Instant::now() < until))
    }

    pub(crate) fn is_any_quarantined(&self) -> bool {
        let now = Instant::now();
        self.quarantined_until.iter().flatten().any(|until| now < *until)
    }

    pub(crate) fn quarantine(&mut self, slots: &[u16], until: Instant) {
        self.quarantined_until.resize(usize::from(SLOTS), None);
        for slot in slots {
            if let Some(quarantined_until) = self.quarantined_until.get_mut(usize::from(*slot)) {
                *quarantined_until = (*quarantined_until).max(Some(until));
            }
        }
    }

    /// Returns the `slots` that have not been checked for data loss on this connection.
    pub(crate) fn unverified(&self, connection_id: u64, slots: &[u16]) -> Vec<u16> {
        slots
            .iter()
            .copied()
            .filter(|slot| self.verified_on.get(usize::from(*slot)) != Some(&(connection_id + 1)))
            .collect()
    }

    pub(crate) fn set_verified(&mut self, connection_id: u64, slots: &[u16]) {
        self.verified_on.resize(usize::from(SLOTS), 0);
        for slot in slots {
            if let Some(verified_on) = self.verified_on.get_mut(usize::from(*slot)) {
                *verified_on = connection_id + 1;
            }
        }
    }

    /// Forces a new data loss check of all slots verified on this connection.
    pub(crate) fn invalidate(&mut self, connection_id: u64) {
        self.verified_on
            .iter_mut()
            .filter(|verified_on| **verified_on == connection_id + 1)
            .for_each(|verified_on| *verified_on = 0);
    }
}

impl LossMonitor {
    /// Checks whether a new claim's slot lost data, using the `replies` for the two keys of `marker`. Returns a reason
    /// if the claim must not be used.
    ///
    /// # Errors
    /// Returns `Indeterminate` if the keys cannot be read.
    pub(crate) async fn check_claim_slot(
        &self,
        conns: &NodeConnections,
        marker: &SlotMarker,
        replies: [Option<Result<Value, RedisError>>; 2],
        topology: &Topology,
    ) -> Result<Option<SuspendReason>, StoreError> {
        let (present, quarantine_ms) = match replies {
            [Some(Ok(Value::BulkString(_))), Some(Ok(Value::Int(quarantine_ms)))] if !conns.is_asking() => {
                (true, quarantine_ms)
            }
            // During a migration each key can be on either node, so read them with redirects. The claim stays in place
            // meanwhile.
            _ => self.read_marker(marker, topology).await.map_err(|error| StoreError::Indeterminate(error.into()))?,
        };
        let remaining = Duration::from_millis(u64::try_from(quarantine_ms).unwrap_or_default());
        let mut state = self.state();
        if present && remaining.is_zero() {
            return Ok(None);
        }
        if present {
            state.quarantine_slots(&[marker.slot], Instant::now() + remaining.min(self.quarantine), &self.namespace);
        } else {
            // The next poll rechecks all of the node's slots and reports the loss to other instances.
            state.slots.invalidate(conns.id());
        }
        drop(state);
        self.log_lost_slots(conns.endpoint(), 1);
        Ok(Some(SuspendReason::DataLoss))
    }

    /// Returns whether the slot of a missing record lost its data, in which case the rest of the node may be intact.
    /// Always `false` outside a cluster.
    pub(crate) async fn is_slot_lost(&self, redis_key: &str, topology: &Topology) -> bool {
        if self.single_primary {
            return false;
        }
        let marker = SlotMarker::new(&self.namespace, slot(redis_key));
        self.state().slots.is_quarantined(marker.slot)
            || self
                .read_marker(&marker, topology)
                .await
                .is_ok_and(|(present, quarantine_ms)| !present || quarantine_ms > 0)
    }

    /// Returns whether the marker exists and the quarantine key's `PTTL`. The reads are separate, so that each can
    /// follow its own redirect.
    async fn read_marker(&self, marker: &SlotMarker, topology: &Topology) -> Result<(bool, i64), StoreError> {
        let deadline = tokio::time::Instant::now() + self.store_timeout / 2;
        let get_marker = |conns: NodeConnections| async move {
            let present = cmd("GET").arg(&marker.key).query_async::<Option<String>>(&mut conns.connection(false)).await;
            present.map_err(to_store_error)
        };
        let get_ttl = |conns: NodeConnections| async move {
            cmd("PTTL")
                .arg(&marker.quarantine_key)
                .query_async::<i64>(&mut conns.connection(false))
                .await
                .map_err(to_store_error)
        };
        let present = topology.run(&marker.key, Preflight::NotRequired, deadline, get_marker).await?.is_some();
        Ok((present, topology.run(&marker.quarantine_key, Preflight::NotRequired, deadline, get_ttl).await?))
    }

    /// Creates a marker key in every slot of a new cluster, so that a missing one later reveals data loss. Fails if any
    /// marker cannot be written.
    pub(crate) async fn create_markers(&self, nodes: &[Node], topology: &Topology) -> Result<(), StoreError> {
        let deadline = tokio::time::Instant::now() + self.store_timeout * 4;
        let tasks = nodes.iter().map(|node| async {
            let conns = node.supervised.get(deadline).await?;
            let slots = topology.slots_of(&conns).await;
            let mut connection = conns.connection(false);
            for slots in slots.chunks(BATCH_SIZE) {
                let mut commands = pipe();
                for slot in slots {
                    commands.cmd("SET").arg(SlotMarker::new(&self.namespace, *slot).key).arg("").arg("NX");
                }
                let result = timeout_at(deadline, run_pipeline(&mut connection, &mut commands)).await;
                let result =
                    result.map_err(|_| StoreError::Indeterminate("no reply within store.timeout".into()))??;
                for (slot, result) in slots.iter().zip(result) {
                    match result {
                        Ok(_) => {}
                        // The slot is migrating. Follow the redirect, because the migration may never finish.
                        Err(error) if errors::is_redirect(&error) => {
                            self.create_marker(*slot, topology, deadline).await?
                        }
                        Err(error) => return Err(to_store_error(error)),
                    }
                }
            }
            self.state().slots.set_verified(conns.id(), &slots);
            Ok(())
        });
        join_all(tasks).await.into_iter().collect()
    }

    async fn create_marker(
        &self,
        slot: u16,
        topology: &Topology,
        deadline: tokio::time::Instant,
    ) -> Result<(), StoreError> {
        let marker = SlotMarker::new(&self.namespace, slot).key;
        let put = |conns: NodeConnections| {
            let mut command = cmd("SET");
            command.arg(&marker).arg("").arg("NX");
            async move { command.query_async::<Value>(&mut conns.connection(false)).await.map_err(to_store_error) }
        };
        topology.run(&marker, Preflight::NotRequired, deadline, put).await.map(drop)
    }

    /// Checks each unverified slot for data loss, and suspends claims in those whose marker key is missing.
    pub(crate) async fn check_markers(&self, topology: &Topology) {
        if !self.state().markers_initialized || self.allow_eviction {
            return;
        }
        let (nodes, _) = topology.primaries();
        join_all(nodes.iter().map(|node| async {
            let checked = timeout(self.store_timeout * 4, self.check_node_markers(node, topology)).await;
            let timed_out = |_| StoreError::Indeterminate("no reply within store.timeout".into());
            if let Err(error) = checked.map_err(timed_out).flatten() {
                tracing::debug!(redis = target::format_endpoint(&node.endpoint), %error, "failed to check slot markers");
            }
        }))
        .await;
    }

    async fn check_node_markers(&self, node: &Node, topology: &Topology) -> Result<(), StoreError> {
        let conns = node.supervised.get(tokio::time::Instant::now() + self.store_timeout).await?;
        let slots = topology.slots_of(&conns).await;
        let endpoint = Some(&node.endpoint);
        let (unverified, unpublished_loss) = {
            let mut state = self.state();
            let unpublished_loss = state.node(endpoint).unpublished_loss;
            (
                if unpublished_loss.is_some() { slots } else { state.slots.unverified(conns.id(), &slots) },
                unpublished_loss,
            )
        };
        let node_lost_data = unpublished_loss.is_some();
        let mut connection = conns.connection(false);
        let mut lost = Vec::new();
        for slots in unverified.chunks(BATCH_SIZE) {
            let present = if node_lost_data {
                vec![Some(false); slots.len()]
            } else {
                markers_present(&mut connection, self, slots).await?
            };
            let slots_where = |wanted: bool| {
                let found = slots.iter().zip(&present).filter(move |(_, present)| **present == Some(wanted));
                found.map(|(slot, _)| *slot).collect::<Vec<_>>()
            };
            let missing = slots_where(false);
            if !missing.is_empty() {
                self.state().quarantine_slots(&missing, Instant::now() + self.quarantine, &self.namespace);
                publish_quarantine(&mut connection, self, &missing).await?;
            }
            self.state().slots.set_verified(conns.id(), &[slots_where(true), missing.clone()].concat());
            lost.extend(missing);
        }
        // Keep the flag if another loss was detected in the meantime.
        self.state().node(endpoint).unpublished_loss.take_if(|when| Some(*when) == unpublished_loss);
        // `NodeState` logs a loss that affects the whole node.
        if !lost.is_empty() && !node_lost_data {
            self.log_lost_slots(&node.endpoint, lost.len());
        }
        Ok(())
    }

    fn log_lost_slots(&self, endpoint: &RedisEndpoint, slots: usize) {
        let redis = target::format_endpoint(endpoint);
        if self.state().node(Some(endpoint)).should_log_loss() {
            tracing::error!(
                redis,
                slots,
                "new claims suspended in cluster slots that lost data: the slots were assigned to this node without \
                 their keys, or the node was emptied while oncegate was not running. Claims resume after the \
                 quarantine. Use replicas for failover, set appendonly yes, and move slots with redis-cli --cluster \
                 reshard"
            );
        } else {
            tracing::debug!(redis, slots, "more cluster slots lost data");
        }
    }
}

async fn run_pipeline(
    connection: &mut RoutedConnection,
    commands: &mut Pipeline,
) -> Result<Vec<Result<Value, RedisError>>, StoreError> {
    commands.ignore_errors().query_async(connection).await.map_err(to_store_error)
}

/// Returns whether each slot's marker exists, or `None` for a slot that has moved or is migrating.
async fn markers_present(
    connection: &mut RoutedConnection,
    monitor: &LossMonitor,
    slots: &[u16],
) -> Result<Vec<Option<bool>>, StoreError> {
    let mut commands = pipe();
    for slot in slots {
        commands.cmd("GET").arg(SlotMarker::new(&monitor.namespace, *slot).key);
    }
    let present = run_pipeline(connection, &mut commands).await?.into_iter().map(|reply| match reply {
        Ok(present) => Ok(Some(present != Value::Nil)),
        Err(error) if errors::is_redirect(&error) => Ok(None),
        Err(error) => Err(to_store_error(error)),
    });
    present.collect()
}

/// Suspends claims in `slots` for all instances. Each quarantine key is written before the missing marker key is
/// recreated, so a concurrent claim always finds one sign of the loss.
async fn publish_quarantine(
    connection: &mut RoutedConnection,
    monitor: &LossMonitor,
    slots: &[u16],
) -> Result<(), StoreError> {
    let quarantine = u64::try_from(monitor.quarantine.as_millis()).unwrap_or(u64::MAX).max(1);
    let mut commands = pipe();
    for slot in slots {
        let SlotMarker { key, quarantine_key, .. } = SlotMarker::new(&monitor.namespace, *slot);
        commands.cmd("SET").arg(quarantine_key).arg("").arg("PX").arg(quarantine).cmd("SET").arg(key).arg("");
    }
    // A slot that has just moved is checked on its new node.
    let failures = run_pipeline(connection, &mut commands).await?.into_iter().filter_map(Result::err);
    failures
        .filter(|error| !errors::is_redirect(error))
        .map(|error| Err(to_store_error(error)))
        .next()
        .unwrap_or(Ok(()))
}

#[cfg(test)]
mod tests;
