//! The metadata keys that oncegate stores on each primary, and the script call that checks them.
//!
//! A standalone server has one set of keys. A cluster node has two, in its highest and lowest slots, so that one set
//! remains when the other's slot migrates. `check_metadata.lua` documents the values.

use std::{
    sync::{Arc, LazyLock},
    time::Duration,
};

use bytes::Bytes;
use redis::Value;

use super::data_loss::LossCause;
use crate::{
    idempotency::NamingDigest,
    store::{
        StoreError,
        config_check::CONFIG_CHANGE_GRACE,
        redis::{
            conn::routed::RoutedConnection,
            ops::scripts::Script,
            topology::slots::{hash_tag_for, slot},
        },
    },
};

static CHECK_METADATA: LazyLock<Script> =
    LazyLock::new(|| Script::new(include_str!("../ops/scripts/check_metadata.lua")));

/// How long after its last write a missing counter key indicates a rollback. Shorter than the key's one-hour TTL.
const COUNTER_VALIDITY: Duration = Duration::from_secs(3000);

/// The names of one set of metadata keys. They share a hash tag and cannot collide with record keys.
#[derive(Clone, Debug)]
pub(crate) struct KeyNames {
    /// Holds the hash of the record ID settings, and a random ID (the epoch) replaced after each data loss. Read by
    /// every claim.
    pub(crate) metadata: String,
    config_change: String,
    quarantine: String,
    counter: String,
    /// Holds the number of configuration changes. Used only in a cluster.
    generation: Option<String>,
}

/// One set of metadata keys and their last observed values.
#[derive(Clone, Debug)]
pub(crate) struct MetadataKeys {
    /// `None` outside a cluster.
    pub(crate) slot: Option<u16>,
    pub(crate) names: Arc<KeyNames>,
    /// `None` until a poll has found the metadata.
    pub(crate) metadata: Option<Bytes>,
    /// The last counter value that Redis acknowledged, and when (as time since boot). A lower value indicates a
    /// rollback.
    confirmed_count: Option<(u64, Duration)>,
    next_count: u64,
    /// Whether the values were observed on the slot's previous node.
    moved: bool,
}

/// This instance's arguments to `check_metadata.lua`.
#[derive(Clone, Debug, Default)]
pub(crate) struct CheckArgs {
    /// The hashes of the record ID settings that this instance accepts. The first is preferred.
    pub(crate) digests: Vec<NamingDigest>,
    /// Whether to overwrite the stored hash with the first of `digests`.
    pub(crate) accept_change: bool,
    /// The number of configuration changes known to this instance.
    pub(crate) generation: u64,
    /// Whether the latest configuration change has reached every node, which starts the countdown to resuming claims.
    pub(crate) complete_change: bool,
    /// A locally detected loss to report to other instances.
    pub(crate) suspected_loss: Option<LossCause>,
    /// Whether to create the metadata if it is missing.
    pub(crate) may_write: bool,
    pub(crate) quarantine: Duration,
    /// Disables rollback detection, because its counter key could be evicted.
    pub(crate) allow_eviction: bool,
}

/// The parsed reply of `check_metadata.lua`.
#[derive(Debug)]
pub(crate) struct CheckReply {
    /// The stored settings hash, if it is one of [`CheckArgs::digests`].
    pub(crate) digest: Option<NamingDigest>,
    pub(crate) metadata: Bytes,
    pub(crate) grace_period: Duration,
    pub(crate) quarantine_left: Duration,
    pub(crate) loss: Option<LossCause>,
    /// Whether this call created the metadata and this instance had observed none before.
    pub(crate) is_new: bool,
    /// The number of configuration changes accepted so far.
    pub(crate) generation: u64,
    /// Whether the latest configuration change is still waiting to reach all nodes.
    pub(crate) change_pending: bool,
    count: u64,
}

impl MetadataKeys {
    pub(crate) fn new(namespace: &str, instance_id: u64, slot: Option<u16>) -> Self {
        let tag = slot.and_then(hash_tag_for).unwrap_or_else(|| "agreement".to_owned());
        let name = |suffix: &str| format!("{namespace}:{{{tag}}}:{suffix}");
        let names = KeyNames {
            metadata: name("record"),
            config_change: name("adopted"),
            quarantine: name("loss"),
            counter: name(&format!("gate:{instance_id:016x}")),
            generation: slot.map(|_| name("number")),
        };
        Self { slot, names: Arc::new(names), metadata: None, confirmed_count: None, next_count: 0, moved: false }
    }

    /// Marks the slot as moved to another node. If these keys are missing there, that does not count as data loss on
    /// the whole node; `slot_markers` handles it for the slot. A counter that went backwards still counts.
    pub(crate) fn into_moved(self) -> Self {
        Self { moved: true, ..self }
    }

    /// Returns the minimum value that the counter must have, or `None` if it may have expired or been evicted.
    fn expected_count(&self, now: Duration, allow_eviction: bool) -> Option<u64> {
        let is_valid = |when| now.saturating_sub(when) < COUNTER_VALIDITY && !allow_eviction;
        self.confirmed_count.filter(|(_, when)| is_valid(*when)).map(|(count, _)| count)
    }

    /// Gives the next poll a unique counter value.
    pub(crate) fn advance_counter(&mut self) {
        self.next_count += 1;
    }

    /// Runs `check_metadata.lua` with the current counter value. Fails if the node is unavailable or the slot has
    /// moved.
    pub(crate) async fn check(
        &self,
        connection: &mut RoutedConnection,
        args: &CheckArgs,
        now: Duration,
    ) -> Result<CheckReply, StoreError> {
        let mut new_epoch = [0; 16];
        getrandom::fill(&mut new_epoch).map_err(|error| StoreError::NotSent(error.into()))?;
        let known_epoch = self.metadata.as_deref().map(epoch_of).unwrap_or_default();
        let expected_count = self.expected_count(now, args.allow_eviction).map(|count| count.to_string());
        let flag = |set: bool| if set { "1" } else { "" };
        let KeyNames { metadata, config_change, quarantine, counter, generation } = &*self.names;
        let mut keys = vec![metadata, config_change, quarantine, counter];
        keys.extend(generation);
        let reply = CHECK_METADATA
            .run_raw(connection, &keys, |command| {
                command
                    .arg(&new_epoch)
                    .arg(known_epoch)
                    .arg(expected_count.as_deref().unwrap_or_default())
                    .arg(self.next_count);
                command
                    .arg(args.suspected_loss.map_or("", LossCause::script_code))
                    .arg(flag(args.accept_change))
                    .arg(flag(args.may_write));
                command
                    .arg(millis(CONFIG_CHANGE_GRACE))
                    .arg(millis(args.quarantine))
                    .arg(args.generation)
                    .arg(flag(args.complete_change));
                command.arg(flag(self.moved));
                for digest in &args.digests {
                    command.arg(&digest.0);
                }
            })
            .await?;
        let parsed = CheckReply::parse(reply, &args.digests);
        let parsed =
            parsed.ok_or_else(|| StoreError::Indeterminate("unexpected Redis reply to metadata script".into()))?;
        Ok(CheckReply { count: self.next_count, ..parsed })
    }

    /// Stores the observed values. `confirmed` is when the required replicas acknowledged the poll, or `None` if they
    /// did not.
    pub(crate) fn update(&mut self, reply: &CheckReply, confirmed: Option<Duration>) {
        self.metadata = Some(reply.metadata.clone()).filter(|metadata| !metadata.is_empty());
        self.moved = false;
        // The script does not write the counter when the metadata is missing.
        if let (Some(when), Some(_)) = (confirmed, &self.metadata) {
            self.confirmed_count = Some((reply.count, when));
        }
    }
}

impl CheckReply {
    fn parse(reply: Value, digests: &[NamingDigest]) -> Option<Self> {
        type Reply = (usize, Vec<u8>, u64, u64, String, u8, u64, u8);
        let (position, metadata, grace_period, quarantine_left, loss, is_new, generation, change_pending): Reply =
            redis::from_redis_value(reply).ok()?;
        let loss = match loss.as_str() {
            "" => None,
            code => Some(LossCause::ALL.into_iter().find(|loss| loss.script_code() == code)?),
        };
        Some(Self {
            digest: position.checked_sub(1).and_then(|position| digests.get(position).copied()),
            metadata: metadata.into(),
            grace_period: Duration::from_millis(grace_period),
            quarantine_left: Duration::from_millis(quarantine_left),
            loss,
            is_new: is_new == 1,
            generation,
            change_pending: change_pending == 1,
            count: 0,
        })
    }
}

/// Returns the epoch in a metadata value: the random ID that is replaced after each data loss.
pub(crate) fn epoch_of(metadata: &[u8]) -> &[u8] {
    metadata.get(32..48).unwrap_or_default()
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// The keys that one node serves.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Keyspace {
    /// Every key (standalone Redis or Sentinel).
    All,
    /// The sorted slots of a cluster node.
    Slots(Vec<u16>),
}

impl Keyspace {
    pub(crate) fn contains(&self, redis_key: &str) -> bool {
        match self {
            Self::All => true,
            Self::Slots(slots) => slots.binary_search(&slot(redis_key)).is_ok(),
        }
    }

    /// Returns the highest and lowest slots that have not `moved`. All instances use this rule, so they share the same
    /// metadata keys.
    pub(crate) fn metadata_slots(&self, moved: &[u16]) -> Vec<Option<u16>> {
        match self {
            Self::All => vec![None],
            Self::Slots(slots) => {
                let remaining = || slots.iter().copied().filter(|slot| !moved.contains(slot));
                let (lowest, highest) = (remaining().next(), remaining().next_back());
                highest.into_iter().chain(lowest.filter(|lowest| Some(*lowest) != highest)).map(Some).collect()
            }
        }
    }
}

#[cfg(test)]
mod tests;
