//! The *watermark*: a dummy Redis key that is written before `WAIT`. Replication is ordered, so a
//! replica that has the watermark also has every earlier write to the same primary.
//!
//! In a cluster, a key's name hashes to a *slot*, and a node redirects a write unless it has that
//! slot. The task that writes the watermark does not know its node's slots. It therefore tries one
//! name after another, and keeps the first that the node accepts.

use redis::{Cmd, cmd};

use crate::store::backend::redis::partition::{PARTITIONS, Partition};

/// The TTL of the watermark, which is longer than any wait.
const TTL_MS: u64 = 60_000;

const NAME_COUNT: usize = 8192;

/// Writes the watermark. Unlike a plain `SET`, a script with `allow-oom` works while Redis is full.
const WRITE_SCRIPT: &str =
    "#!lua flags=allow-oom\nreturn redis.call('SET', KEYS[1], '', 'PX', ARGV[1])";

/// The watermark's name on one node. The task does not know which slots a cluster node has, so it
/// tries one name after another, and keeps the first that the node accepts.
#[derive(Default)]
pub(super) struct Watermark {
    name_index: usize,
    /// Whether the node has accepted a write under the current name.
    pub(super) is_name_accepted: bool,
}

impl Watermark {
    pub(super) fn use_next_name(&mut self) {
        self.name_index = (self.name_index + 1) % NAME_COUNT;
        self.is_name_accepted = false;
    }

    pub(super) fn write_command(&self, namespace: &str) -> Cmd {
        let key_count = 1;
        let mut command = cmd("EVAL");
        command
            .arg(WRITE_SCRIPT)
            .arg(key_count)
            .arg(self.name(namespace))
            .arg(TTL_MS);
        command
    }

    /// Returns the current name. Two kinds of name alternate, because neither suits every node:
    ///
    /// - An odd index gives a name in the slot of one of the store's partitions. This soon finds a
    ///   slot of any node that has a partition, even if it has no other slot.
    /// - An even index gives a name in an arbitrary slot. A node needs this while its first
    ///   partition is being moved to it: it already takes writes of records, but the partition's
    ///   slot still belongs to the old node.
    fn name(&self, namespace: &str) -> String {
        let number = self.name_index / 2;

        if self.name_index.is_multiple_of(2) {
            format!("{namespace}:watermark:{number}")
        } else {
            Partition::new(namespace, number % PARTITIONS).key("watermark")
        }
    }
}
