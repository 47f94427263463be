//! The keys that distinguish a deliberately deleted record from a lost one. `write.lua` writes them.
//!
//! A *tombstone* lists the tokens of a record's claims that were ended by someone other than their holder. It lasts as
//! long as the record would have, which is longer than any instance expects to find that record.
//!
//! A tombstone for each purged record would use much of the memory that the purge frees. Instead, each deletion
//! rewrites one *purge marker* (one per slot in a cluster), whose TTL shows when that happened. Redis loses writes from
//! the newest to the oldest, so a marker that is newer than a missing record shows that no rollback removed the record.

use std::time::Duration;

use crate::store::redis::topology::slots::{hash_tag_for, slot};

/// The TTL of a purge marker, and therefore the longest time for which an instance may track a claim.
pub(crate) const MARKER_TTL: Duration = Duration::from_secs(30 * 24 * 3600);

/// Returns the tombstone's Redis key. Its hash tag is the record's key, so both are in the same cluster slot.
pub(crate) fn tombstone_key(record_key: &str) -> String {
    let namespace = record_key.rsplit_once(':').map_or(record_key, |(namespace, _)| namespace);
    [namespace, ":released:{", record_key, "}"].concat()
}

/// Returns the key of the purge marker that covers the record at `redis_key`.
pub(crate) fn marker_key(namespace: &str, redis_key: &str, is_cluster: bool) -> String {
    if is_cluster {
        format!("{namespace}:{{{}}}:purged", hash_tag_for(slot(redis_key)).unwrap_or_default())
    } else {
        format!("{namespace}:purged")
    }
}

/// Returns whether a purge marker with this `PTTL` was written within the last `period`.
pub(crate) fn is_purged_within(marker_ms: i64, period: Duration) -> bool {
    // Redis rounds to milliseconds.
    u64::try_from(marker_ms).is_ok_and(|left| MARKER_TTL.saturating_sub(Duration::from_millis(left + 1)) <= period)
}
