//! The names of the metadata keys that oncegate stores on each primary.
//!
//! A standalone server has one set of keys. A cluster node has two, in its highest and lowest slots, so that one set
//! remains when the other's slot migrates. `check_epoch.lua` documents the values.

use crate::store::redis::topology::slots::{Keyspace, hash_tag_for};

/// One set of metadata keys. They share a hash tag and cannot collide with record keys.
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

    /// Returns the `KEYS` of `check_epoch.lua`.
    pub(super) fn for_epoch(&self, instance_id: u64) -> [String; 3] {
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

/// Returns the current epoch in a metadata value.
pub(super) fn current_epoch(metadata: &[u8]) -> Option<&[u8]> {
    metadata.get(..16)
}

/// Returns a node's highest and lowest slots that have not `moved`. All instances use this rule, so they share the same
/// metadata keys.
pub(super) fn metadata_slots(keyspace: &Keyspace, moved: &[u16]) -> Vec<Option<u16>> {
    let Keyspace::Slots(slots) = keyspace else { return vec![None] };
    let mut remaining = slots.iter().copied().filter(|slot| !moved.contains(slot));
    [remaining.next_back(), remaining.next()].into_iter().filter(Option::is_some).collect()
}

#[cfg(test)]
mod tests;
