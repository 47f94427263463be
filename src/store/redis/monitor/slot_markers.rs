//! Detects data loss in individual cluster slots, using one marker key per slot.
//!
//! The first instance to use a cluster creates the markers. A marker follows its slot through failover and migration,
//! so a missing marker means that the slot lost its keys, whichever node served it before. Every claim reads its slot's
//! marker in the same pipeline.
//!
//! A missing marker is recreated together with an expiring quarantine key, which stops all instances from claiming in
//! that slot.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use futures_util::future::{join_all, try_join_all};
use redis::{Cmd, FromRedisValue, Pipeline, RedisError, Value, cmd, pipe};

use super::metadata::{MetadataKeys, metadata_slots};
use crate::{
    idempotency::codec,
    store::{
        Settings, StoreError,
        redis::{
            conn::{
                NodeConnections,
                errors::{self, to_store_error},
            },
            record::MISSING,
            router::{Preflight, Router, slots::hash_tag_for},
        },
    },
};

/// Slots per pipeline, limited so that polls and claims on the same connection are not delayed for long.
pub(super) const BATCH_SIZE: usize = 128;

/// The names of the two Redis keys that show whether a cluster slot lost data.
#[derive(Debug)]
pub(super) struct SlotMarker {
    pub(super) slot: u16,
    /// Exists as long as the slot keeps its data.
    key: String,
    /// Exists while claims in the slot are suspended after data loss.
    quarantine_key: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SlotStatus {
    Intact,
    /// The slot lost its keys, and no instance has reported it yet.
    Lost,
    /// Claims in the slot are suspended for this much longer.
    Quarantined(Duration),
}

impl SlotStatus {
    /// Interprets the replies to [`SlotMarker::add_reads`].
    pub(super) fn from_ttls(marker_ms: i64, quarantine_ms: i64) -> Self {
        match (marker_ms, quarantine_ms) {
            (MISSING, _) => Self::Lost,
            (_, 1..) => Self::Quarantined(Duration::from_millis(quarantine_ms.unsigned_abs())),
            _ => Self::Intact,
        }
    }
}

impl SlotMarker {
    pub(super) fn new(namespace: &str, slot: u16) -> Self {
        let tag = hash_tag_for(slot).unwrap_or_default();
        Self {
            slot,
            key: format!("{namespace}:{{{tag}}}:mark"),
            quarantine_key: format!("{namespace}:{{{tag}}}:loss-of-slot"),
        }
    }

    /// Appends a `PTTL` for each key.
    pub(super) fn add_reads(&self, commands: &mut Pipeline) {
        commands.pttl(&self.key).pttl(&self.quarantine_key);
    }

    /// Reads the keys separately, because during a migration each can be on either node.
    pub(super) async fn read(&self, topology: &Router, timeout: Duration) -> Result<SlotStatus, StoreError> {
        let Self { key, quarantine_key, .. } = self;
        let marker_ms = query_routed(topology, key, Cmd::pttl(key), timeout).await?;
        let quarantine_ms = query_routed(topology, quarantine_key, Cmd::pttl(quarantine_key), timeout).await?;
        Ok(SlotStatus::from_ttls(marker_ms, quarantine_ms))
    }

    fn create(&self) -> Cmd {
        cmd("SET").arg(&self.key).arg("").arg("NX").to_owned()
    }
}

/// When claims may resume in each slot that lost data.
#[derive(Debug, Default)]
pub(super) struct SlotQuarantines(HashMap<u16, Instant>);

impl SlotQuarantines {
    pub(super) fn is_quarantined(&self, slot: u16) -> bool {
        self.0.get(&slot).is_some_and(|until| Instant::now() < *until)
    }

    pub(super) fn is_any_quarantined(&self) -> bool {
        self.0.values().max().is_some_and(|until| Instant::now() < *until)
    }

    pub(super) fn quarantine(&mut self, slots: &[u16], until: Instant) {
        for slot in slots {
            self.0.entry(*slot).and_modify(|current| *current = until.max(*current)).or_insert(until);
        }
    }
}

/// Creates the markers if the cluster is new, and returns whether it did. A new cluster needs all primaries to be up.
///
/// A cluster is new if no node has a metadata key. The monitor's first poll writes those keys, so this must succeed
/// before it. Otherwise another instance could mistake a marker that is not written yet for data loss.
pub(super) async fn initialize(topology: &Router, settings: &Settings) -> Result<bool, StoreError> {
    let Settings { namespace, timeout, .. } = settings;
    let (primaries, all_slots_served) = topology.primaries();
    let keyspaces = join_all(primaries.iter().map(|primary| topology.keyspace(primary.endpoint.as_ref()))).await;
    // Each primary keeps its metadata keys in its highest and lowest slots.
    let slots: Vec<_> = keyspaces.iter().flat_map(|keyspace| metadata_slots(keyspace, &[])).collect();
    let ttls = join_all(slots.into_iter().map(|slot| async move {
        let key = MetadataKeys::new(namespace, slot).metadata();
        query_routed::<i64>(topology, &key, Cmd::pttl(&key), *timeout).await
    }))
    .await;
    if ttls.iter().flatten().any(|ttl| *ttl != MISSING) {
        return Ok(false);
    }
    // Fail if any node did not reply, because it may have metadata.
    ttls.into_iter().try_for_each(|ttl| ttl.map(drop))?;
    if !all_slots_served {
        return Err(StoreError::Unreachable("some cluster slots are not served by any known node".into()));
    }
    let mut creations = Vec::new();
    for (primary, keyspace) in primaries.iter().zip(&keyspaces) {
        let conns = primary.supervised.get(tokio::time::Instant::now() + *timeout).await?;
        creations.push(async move { create_markers(&conns, keyspace.slots(), topology, settings).await });
    }
    try_join_all(creations).await.map(|_| true)
}

async fn create_markers(
    conns: &NodeConnections,
    slots: &[u16],
    topology: &Router,
    settings: &Settings,
) -> Result<(), StoreError> {
    for slots in slots.chunks(BATCH_SIZE) {
        let markers: Vec<_> = slots.iter().map(|slot| SlotMarker::new(&settings.namespace, *slot)).collect();
        let mut commands = pipe();
        for marker in &markers {
            commands.add_command(marker.create());
        }
        for (marker, reply) in markers.iter().zip(query_local::<Value>(conns, commands).await?) {
            // The slot is migrating. Follow the redirect, because the migration may never finish.
            if reply.is_none() {
                query_routed::<()>(topology, &marker.key, marker.create(), settings.timeout).await?;
            }
        }
    }
    Ok(())
}

/// Returns the `slots` whose marker exists, and those whose marker is missing. A slot that has moved is in neither.
pub(super) async fn partition(
    conns: &NodeConnections,
    namespace: &str,
    slots: &[u16],
) -> Result<(Vec<u16>, Vec<u16>), StoreError> {
    let mut commands = pipe();
    for slot in slots {
        commands.pttl(SlotMarker::new(namespace, *slot).key);
    }
    let (mut intact, mut lost) = (Vec::new(), Vec::new());
    for (slot, ttl) in slots.iter().zip(query_local(conns, commands).await?) {
        match ttl {
            Some(MISSING) => lost.push(*slot),
            Some(_) => intact.push(*slot),
            None => {}
        }
    }
    Ok((intact, lost))
}

/// Suspends claims in `slots` for all instances. Each quarantine key is written before the missing marker key is
/// recreated, so a concurrent claim always finds one sign of the loss.
pub(super) async fn publish_quarantine(
    conns: &NodeConnections,
    settings: &Settings,
    slots: &[u16],
) -> Result<(), StoreError> {
    let mut commands = pipe();
    for slot in slots {
        let marker = SlotMarker::new(&settings.namespace, *slot);
        commands.cmd("SET").arg(&marker.quarantine_key).arg("").arg("PX").arg(codec::millis(settings.quarantine));
        commands.add_command(marker.create());
    }
    // A slot that has just moved is checked on its new node.
    query_local::<Value>(conns, commands).await.map(drop)
}

/// Runs `commands` on one node. A reply is `None` if the key's slot has moved or is migrating; any other error fails
/// the call. There is no timeout, because the supervisor closes a connection that stops responding.
pub(super) async fn query_local<T: FromRedisValue>(
    conns: &NodeConnections,
    mut commands: Pipeline,
) -> Result<Vec<Option<T>>, StoreError> {
    let replies: Vec<Result<T, RedisError>> =
        commands.ignore_errors().query_async(&mut conns.ordered_connection()).await.map_err(to_store_error)?;
    replies.into_iter().map(|reply| errors::unless_moved(reply.map_err(to_store_error))).collect()
}

/// Runs `command` on whichever node has `key`.
async fn query_routed<T: FromRedisValue>(
    topology: &Router,
    key: &str,
    command: Cmd,
    timeout: Duration,
) -> Result<T, StoreError> {
    let command = &command;
    let query = |conns: NodeConnections| async move {
        command.query_async(&mut conns.connection()).await.map_err(to_store_error)
    };
    topology.run(key, Preflight::NotRequired, tokio::time::Instant::now() + timeout, query).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::redis::router::slots::{SLOTS, slot};

    #[test]
    fn marker_keys_hash_to_their_slot() {
        for number in (0..SLOTS).step_by(97).chain([SLOTS - 1]) {
            let SlotMarker { key, quarantine_key, .. } = SlotMarker::new("payments", number);
            assert_eq!((slot(&key), slot(&quarantine_key)), (number, number), "{key} {quarantine_key}");
            assert!(key.starts_with("payments:{") && key != quarantine_key);
        }
    }

    #[test]
    fn quarantine_is_never_shortened() {
        let mut states = SlotQuarantines::default();
        let now = Instant::now();
        assert!(!states.is_quarantined(5) && !states.is_any_quarantined());
        states.quarantine(&[5, SLOTS - 1], now + Duration::from_secs(60));
        states.quarantine(&[5], now);
        assert!(
            states.is_quarantined(5)
                && states.is_quarantined(SLOTS - 1)
                && !states.is_quarantined(6)
                && states.is_any_quarantined()
        );
        let mut expired = SlotQuarantines::default();
        expired.quarantine(&[5], now);
        assert!(!expired.is_quarantined(5) && !expired.is_any_quarantined());
    }
}
