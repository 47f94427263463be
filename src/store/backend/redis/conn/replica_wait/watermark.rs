//! The *watermark*: a dummy Redis key that is written before `WAIT`. Replication is ordered, so a
//! replica that has the watermark also has every earlier write to the same primary.
//!
//! A cluster node accepts only keys in its own slots, which the writer of the watermark does not
//! know. It therefore tries one name after another, until the node accepts one.

use redis::{Cmd, cmd};

use crate::store::backend::redis::partition::{PARTITIONS, Partition};

/// The TTL of the watermark, which is longer than any wait.
const TTL_MS: u64 = 60_000;

/// How many names there are. The first one follows the last.
const NAME_COUNT: usize = 8192;

/// Writes the watermark. `allow-oom` lets replication be confirmed even when Redis is full.
const WRITE_SCRIPT: &str =
    "#!lua flags=allow-oom\nreturn redis.call('SET', KEYS[1], '', 'PX', ARGV[1])";

/// The name under which the watermark is written on one node.
#[derive(Default)]
pub(super) struct Watermark {
    name_index: usize,
    /// Whether the node has accepted a write under the current name.
    pub(super) is_name_accepted: bool,
}

impl Watermark {
    /// Changes to the next name, because the node has redirected the current one.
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

    /// Returns the current name. The names alternate between two kinds, because each kind alone
    /// fails on some nodes:
    ///
    /// - An even index gives a name in an arbitrary slot. It rarely hits a node with a single slot.
    /// - An odd index gives a name in a partition's slot. It never hits a node whose first
    ///   partition is still being moved to it.
    fn name(&self, namespace: &str) -> String {
        let number = self.name_index / 2;

        if self.name_index.is_multiple_of(2) {
            format!("{namespace}:watermark:{number}")
        } else {
            Partition::new(namespace, number % PARTITIONS).key("watermark")
        }
    }
}
