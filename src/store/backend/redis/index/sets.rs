//! The commands with which both a listing and a rebuild read the index.
//!
//! The index has one sorted set in each partition. A set's members start with a record ID in hex,
//! and all have the score 0, so they sort by their text. A set is *complete* if it has a member for
//! every unresolved record of its partition. One special member, the *marker*, says whether it is.

use redis::{Cmd, cmd};

use super::Index;
use crate::store::backend::redis::partition::{PARTITIONS, Partition};

/// The marker of a complete set. Markers start with `~`, so they sort after all IDs.
pub(super) const COMPLETE: &str = "~complete";
/// The marker of a set that a running rebuild will complete.
pub(super) const BUILDING: &str = "~building";

pub(super) type RawMembers = Vec<Vec<u8>>;

/// Returns the command that reads up to `limit` members between two bounds. `order` is `BYLEX` or
/// `BYSCORE`. A bound that starts with `[` is inclusive, and one that starts with `(` is exclusive.
pub(super) fn zrange(
    partition: &Partition,
    order: &str,
    from: &str,
    to: &str,
    limit: usize,
) -> Cmd {
    let offset = 0;
    let mut command = cmd("ZRANGE");
    command
        .arg(&partition.index_key)
        .arg(from)
        .arg(to)
        .arg(order);
    command.arg("LIMIT").arg(offset).arg(limit);
    command
}

pub(super) fn read_marker(partition: &Partition) -> Cmd {
    // Only the marker starts with `~`, and nothing sorts after it.
    let from_tilde = "[~";
    let to_end = "+";
    let limit = 1;
    zrange(partition, "BYLEX", from_tilde, to_end, limit)
}

pub(super) fn is_complete_marker(reply: &[Vec<u8>]) -> bool {
    reply == [COMPLETE.as_bytes()]
}

impl Index {
    /// Returns whether every set is complete, using one command because some providers charge for
    /// each. It also returns `false` if that command fails or cannot be used, as in a cluster.
    pub(super) async fn are_all_complete(&self) -> bool {
        // A record is in only one partition, so the sets can have only a marker in common.
        let common_members = self.combine_sets("ZINTER").await;
        common_members.is_some_and(|members| is_complete_marker(&members))
    }

    /// Runs the command `name`, `ZINTER` or `ZUNION`, on all sets. Returns `None` if it fails, or
    /// in a cluster, where one command cannot cover several slots.
    pub(super) async fn combine_sets(&self, name: &str) -> Option<RawMembers> {
        if self.router.is_sharded() {
            return None;
        }

        let partitions = &self.router.partitions;
        let mut command = cmd(name);
        command.arg(PARTITIONS);
        for partition in partitions {
            command.arg(&partition.index_key);
        }

        // One server has all partitions here, so the route to any of them will do.
        self.route(&partitions[0]).command(command).await.ok()
    }
}
