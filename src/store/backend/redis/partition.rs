//! The fixed partitions of the store, and the names of their keys.
//!
//! All keys of a partition start with `NAMESPACE:{TAG}:`. In a cluster, the hash tag puts them in
//! one slot, so they move, fail over and disappear together. The names are the same on every
//! topology.
//!
//! The rest of a name is one of these:
//!
//! - `ID`, in hex, holds a [`record`](super::record).
//! - `ID:tombstone` and `purged` show that a record was
//!   [deleted](oncegate_core::data_loss::deletion), and not lost.
//! - `epoch`, `quarantine` and `counter:INSTANCE` reveal a [loss](oncegate_core::data_loss).
//! - `unresolved` holds the [`index`](super::index). In the first partition, `reindex` holds the
//!   progress of its rebuild.
//! - `moved` holds a [copy of the mark](super::id_settings) of a moved cluster.
//! - `watermark` holds a dummy value that is written before a wait for replicas.
//! - `test` never exists. Commands are sent for this key to find out whether they are permitted.

use oncegate_core::idempotency::RecordId;

/// The number of partitions. Changing it would hide all existing records.
pub(super) const PARTITIONS: usize = 64;

/// The hash tag of each partition. A cluster has 16,384 slots, or 256 for each partition. Tag `n`
/// hashes to about the middle of slots `256n..256(n + 1)`, so nodes with equal ranges of slots hold
/// equally many partitions.
///
/// The tags are short because every record's name includes one. Changing them would hide all
/// existing records.
const TAGS: [&str; PARTITIONS] = [
    "mm", "ry", "lb", "bu", "aa", "qt", "ap", "ax", "tb", "kv", "dn", "df", "wo", "wg", "gc", "xw",
    "cs", "sf", "lc", "sw", "pc", "pk", "on", "pz", "ja", "zt", "ul", "jx", "fm", "yy", "va", "iu",
    "si", "sa", "ce", "cm", "pd", "op", "pu", "oa", "jf", "ur", "zj", "zb", "ik", "ic", "yg", "fs",
    "bk", "bc", "rg", "ms", "af", "an", "qj", "qb", "dx", "dp", "kh", "da", "xi", "xa", "he", "hm",
];

/// One range of record IDs.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Partition {
    pub(super) number: usize,
    pub(super) prefix: String,
    /// The name of the `epoch` key. It is built in advance, because every claim uses it.
    pub(super) epoch_key: String,
    /// The name of the `unresolved` key, which every claim uses too.
    pub(super) index_key: String,
}

impl Partition {
    pub(super) fn new(namespace: &str, number: usize) -> Self {
        let prefix = format!("{namespace}:{{{}}}:", TAGS[number]);
        Self {
            number,
            epoch_key: format!("{prefix}epoch"),
            index_key: format!("{prefix}unresolved"),
            prefix,
        }
    }

    /// Returns the number of a record's partition: the first six bits of its ID, so that partitions
    /// are in ID order.
    pub(super) fn number_of(id: &RecordId) -> usize {
        usize::from(id.0[0] >> 2)
    }

    pub(super) fn key(&self, name: &str) -> String {
        [&self.prefix, name].concat()
    }

    pub(super) fn record_key(&self, id: &RecordId) -> String {
        let mut digits = [0; 64];
        // Neither call can fail: the buffer has the right length, and hex digits are ASCII.
        let _ = hex::encode_to_slice(id.0, &mut digits);
        self.key(str::from_utf8(&digits).unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::backend::redis::router::slots::slot;

    #[test]
    fn partitions_are_spread_evenly_over_the_slots() {
        for number in 0..PARTITIONS {
            let partition = Partition::new("payments", number);

            let actual_slot = usize::from(slot(&partition.epoch_key));
            let middle_of_range = number * 256 + 128;
            assert!(actual_slot.abs_diff(middle_of_range) < 40, "{partition:?}");
        }
    }

    #[test]
    fn key_names_are_stable() {
        // The first six bits of an ID select its partition: here 0, 0, 1 and 63.
        for (byte, tag) in [(0x00, "mm"), (0x03, "mm"), (0x04, "ry"), (0xff, "hm")] {
            let id = RecordId([byte; 32]);
            let partition = Partition::new("oncegate", Partition::number_of(&id));

            assert_eq!(
                partition.record_key(&id),
                format!("oncegate:{{{tag}}}:{id}")
            );
        }
    }
}
