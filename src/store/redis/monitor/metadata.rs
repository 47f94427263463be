//! The metadata keys on each primary, which reveal a flush or rollback.
//!
//! They hold an *epoch*, a random ID that is replaced after each data loss, and a *counter* per instance, which each
//! poll raises. `check_epoch.lua` compares both with what this instance last saw, and documents the values.
//!
//! A standalone server has one set of keys. A cluster node has two, in its highest and lowest slots, so that one set
//! remains when the other's slot migrates.

use std::{
    collections::HashMap,
    sync::{
        LazyLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::Mutex;

use super::node_state::{Epoch, LossCause};
use crate::{
    idempotency::codec,
    runtime::boot_time::BootTime,
    store::{
        RedisEndpoint, Settings, StoreError,
        redis::{
            conn::NodeConnections,
            router::slots::{Keyspace, hash_tag_for},
            scripts::Script,
        },
    },
};

/// One set of metadata keys. They share a hash tag and cannot collide with record keys. The names, including the tag
/// `agreement` that is used outside a cluster, must not change, because existing stores contain them.
#[derive(Debug)]
pub(super) struct MetadataKeys {
    /// `None` outside a cluster.
    pub(super) slot: Option<u16>,
    prefix: String,
}

impl MetadataKeys {
    pub(super) fn new(namespace: &str, slot: Option<u16>) -> Self {
        let tag = slot.and_then(hash_tag_for).unwrap_or_else(|| "agreement".to_owned());
        Self { slot, prefix: format!("{namespace}:{{{tag}}}") }
    }

    /// Returns the key that holds the epoch. Every claim reads it.
    pub(super) fn metadata(&self) -> String {
        self.key("record")
    }

    /// Returns the `KEYS` of `check_epoch.lua`: the epoch, the cause of a quarantine and this instance's counter.
    fn for_epoch(&self, instance_id: u64) -> [String; 3] {
        [self.metadata(), self.key("loss"), self.key(&format!("gate:{instance_id:016x}"))]
    }

    /// Returns a key in the same slot that never exists.
    pub(super) fn unused(&self) -> String {
        self.key("unused")
    }

    fn key(&self, suffix: &str) -> String {
        format!("{}:{suffix}", self.prefix)
    }
}

/// Returns the current epoch in a metadata value, which lists 16-byte epochs from newest to oldest.
pub(super) fn current_epoch(metadata: &[u8]) -> Option<&[u8]> {
    metadata.get(..16)
}

/// Returns a node's highest and lowest slots that have not `moved`. All instances use this rule, so they share the same
/// metadata keys. Outside a cluster, returns a single `None`.
pub(super) fn metadata_slots(keyspace: &Keyspace, moved: &[u16]) -> Vec<Option<u16>> {
    let Keyspace::Slots(slots) = keyspace else { return vec![None] };
    let mut remaining = slots.iter().copied().filter(|slot| !moved.contains(slot));
    [remaining.next_back(), remaining.next()].into_iter().filter(Option::is_some).collect()
}

static CHECK_EPOCH: LazyLock<Script> = LazyLock::new(|| Script::new(include_str!("../scripts/check_epoch.lua")));

/// How long after its last write a missing counter key indicates a rollback. Shorter than the key's one-hour TTL.
const COUNTER_VALIDITY: Duration = Duration::from_secs(3000);

/// The last values of each set of metadata keys. They are kept by slot, so that they still apply after a failover.
#[derive(Debug)]
pub(super) struct Epochs {
    /// A random ID in the name of this instance's counter keys.
    instance_id: u64,
    next_count: AtomicU64,
    known: Mutex<HashMap<Option<u16>, KnownValues>>,
}

#[derive(Clone, Debug, Default)]
struct KnownValues {
    /// The cluster node on which the values were read.
    node: Option<RedisEndpoint>,
    epoch: Vec<u8>,
    /// The last counter value that the required replicas acknowledged, and when.
    confirmed_count: Option<(u64, BootTime)>,
}

/// The result of checking one set of metadata keys.
#[derive(Debug)]
pub(super) struct EpochReply {
    pub(super) slot: Option<u16>,
    pub(super) epoch: Epoch,
    /// Whether this call created the metadata and this instance had read none before.
    pub(super) is_new: bool,
    /// Whether this call started the quarantine.
    pub(super) is_new_loss: bool,
    /// The cause and remaining time of the quarantine.
    pub(super) quarantine: Option<(LossCause, Duration)>,
    /// The counter value that this call wrote.
    count: u64,
}

impl Epochs {
    pub(super) fn new() -> Result<Self, getrandom::Error> {
        Ok(Self { instance_id: getrandom::u64()?, next_count: AtomicU64::new(1), known: Mutex::default() })
    }

    /// Checks one set of keys, and stores `loss` in them for other instances. Fails if their slot has moved.
    pub(super) async fn check(
        &self,
        conns: &NodeConnections,
        keys: &MetadataKeys,
        loss: Option<LossCause>,
        settings: &Settings,
    ) -> Result<EpochReply, StoreError> {
        let mut new_epoch = [0_u8; 16];
        getrandom::fill(&mut new_epoch).map_err(|error| StoreError::Unreachable(error.into()))?;
        let node = keys.slot.map(|_| conns.endpoint().clone());
        let known = self.known.lock().get(&keys.slot).cloned().unwrap_or_default();
        // A counter that may have expired or been evicted proves nothing.
        let expected_count =
            known.confirmed_count.filter(|(_, when)| when.elapsed() < COUNTER_VALIDITY && !settings.allow_eviction);
        let count = self.next_count.fetch_add(1, Relaxed);
        let is_other_node = known.node != node;
        let arguments = (
            &new_epoch[..],
            &known.epoch[..],
            expected_count.map_or(0, |(count, _)| count),
            is_other_node,
            count,
            loss.map_or("", LossCause::script_code),
            codec::millis(settings.quarantine),
        );
        let (id, is_new, is_new_loss, cause, left_ms): (Vec<u8>, bool, bool, String, u64) =
            CHECK_EPOCH.query(&mut conns.ordered_connection(), &keys.for_epoch(self.instance_id), arguments).await?;
        self.known.lock().insert(keys.slot, KnownValues { node, epoch: id.clone(), ..known });
        let quarantine = (left_ms > 0).then(|| (LossCause::from_script_code(&cause), Duration::from_millis(left_ms)));
        Ok(EpochReply {
            slot: keys.slot,
            epoch: Epoch { key: keys.metadata(), slot: keys.slot, id },
            is_new,
            is_new_loss,
            quarantine,
            count,
        })
    }

    /// Treats a counter below the one written for `reply` as a rollback from now on. Call this only once the write is
    /// replicated, because a failover can lose an unreplicated value without losing any claims.
    pub(super) fn confirm(&self, reply: &EpochReply) {
        self.known.lock().entry(reply.slot).or_default().confirmed_count = Some((reply.count, BootTime::now()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::redis::router::slots::slot;

    #[test]
    fn standalone_key_names_are_stable() {
        let keys = MetadataKeys::new("oncegate", None);
        let name = |suffix| format!("oncegate:{{agreement}}:{suffix}");
        assert_eq!(keys.for_epoch(0xab), ["record", "loss", "gate:00000000000000ab"].map(name));
    }

    #[test]
    fn node_uses_highest_and_lowest_slots() {
        let keyspace = Keyspace::Slots((10..20).chain(300..303).collect());
        assert_eq!(metadata_slots(&keyspace, &[]), [Some(302), Some(10)]);
        assert_eq!(metadata_slots(&keyspace, &[302, 10]), [Some(301), Some(11)]);
        assert_eq!(metadata_slots(&Keyspace::Slots(vec![7]), &[]), [Some(7)]);
        assert_eq!(metadata_slots(&Keyspace::Slots(vec![7]), &[7]), []);
        assert_eq!(metadata_slots(&Keyspace::All, &[7]), [None]);
    }

    #[test]
    fn all_keys_hash_to_their_slot() {
        let keys = MetadataKeys::new("oncegate", Some(5460));
        for name in keys.for_epoch(1) {
            assert_eq!(slot(&name), 5460, "{name}");
        }
    }
}
