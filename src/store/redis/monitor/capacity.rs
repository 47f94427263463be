//! Decides from a primary's memory usage whether it has room for new claims.

use redis::cmd;

use super::metadata::MetadataKeys;
use crate::store::{
    StoreError,
    health::LowCapacity,
    redis::{
        conn::{NodeConnections, errors},
        info::{info_field, info_number},
    },
    suspension::SuspendReason,
    usage::Space,
};

/// Claims are suspended above this percentage of `maxmemory`, until usage falls to [`RESUME_PERCENT`].
pub(crate) const SUSPEND_PERCENT: u64 = 85;
const RESUME_PERCENT: u64 = 80;

/// Returns whether the node makes room for new records by eviction, so that it is normal for it to be full.
pub(crate) fn makes_room(info: &str, allow_eviction: bool) -> bool {
    allow_eviction && info_field(info, "maxmemory_policy") != Some("noeviction")
}

/// Returns the usage in the `INFO` output, or `None` if the node has no known limit or makes room by eviction.
pub(crate) fn measure(info: &str, allow_eviction: bool) -> Option<Space> {
    let MemoryUsage { used, max } = memory_usage(info)?;
    (max > 0 && !makes_room(info, allow_eviction)).then_some(Space { used, limit: max })
}

/// Returns a report if there is too little free memory. `was_full` selects the lower threshold.
pub(crate) fn check(space: Option<Space>, was_full: bool) -> Option<LowCapacity> {
    let Space { used, limit: max } = space?;
    let max_percent = if was_full { RESUME_PERCENT } else { SUSPEND_PERCENT };
    (used.saturating_mul(100) > max.saturating_mul(max_percent)).then(|| LowCapacity {
        reason: SuspendReason::Full,
        message: format!(
            "Redis is using {} of {} (maxmemory), and the rest is reserved for running executions: raise maxmemory, \
             shorten retention, run `oncegate keys purge`, or use a dedicated Redis",
            format_mib(used),
            format_mib(max)
        ),
    })
}

/// Returns a report if the node rejects writes for lack of memory. `SET XX` on a key that never exists writes nothing,
/// but Redis checks its memory first. While the slot of `keys` is migrating, the test cannot detect a full node.
pub(super) async fn test_write(
    conns: &NodeConnections,
    keys: &MetadataKeys,
) -> Result<Option<LowCapacity>, StoreError> {
    let mut command = cmd("SET");
    command.arg(keys.unused()).arg("").arg("XX");
    match command.query_async::<()>(&mut conns.ordered_connection()).await.map_err(errors::to_store_error) {
        Err(StoreError::Refused(text)) => Ok(errors::is_out_of_memory(&text).then(out_of_memory)),
        reply => reply.map(|()| None),
    }
}

/// Returns the report for a node that replied `OOM`.
pub(super) fn out_of_memory() -> LowCapacity {
    let message = "Redis rejected a write because it is out of memory: raise maxmemory".to_owned();
    LowCapacity { reason: SuspendReason::Full, message }
}

/// A node's memory usage and limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MemoryUsage {
    /// Bytes that count towards `maxmemory`.
    pub(crate) used: u64,
    /// `maxmemory` in bytes, or 0 for no limit.
    pub(crate) max: u64,
}

/// Parses the memory usage from `INFO` output.
pub(crate) fn memory_usage(info: &str) -> Option<MemoryUsage> {
    // Replication and AOF buffers do not count towards `maxmemory`.
    let uncounted = info_number(info, "mem_not_counted_for_evict").unwrap_or_default();
    Some(MemoryUsage {
        used: info_number(info, "used_memory")?.saturating_sub(uncounted),
        max: info_number(info, "maxmemory")?,
    })
}

pub(crate) fn format_mib(bytes: u64) -> String {
    format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claims_stop_above_85_percent_and_resume_at_80() {
        for (used, was_full, is_full) in [(85, false, false), (86, false, true), (81, true, true), (80, true, false)] {
            assert_eq!(
                check(measure(&format!("used_memory:{used}\nmaxmemory:100"), false), was_full).is_some(),
                is_full,
                "{used}"
            );
        }
    }

    #[test]
    fn node_without_a_known_limit_does_not_stay_full() {
        assert_eq!(check(measure("used_memory:99\nmaxmemory:0", false), true), None);
        assert_eq!(check(measure("redis_version:7.0.0", false), true), None);
    }

    #[test]
    fn allow_eviction_lifts_the_limit_only_if_redis_evicts() {
        let info = |policy| format!("used_memory:99\nmaxmemory:100\nmaxmemory_policy:{policy}");
        assert_eq!(measure(&info("allkeys-lru"), true), None);
        assert_eq!(measure(&info("noeviction"), true), Some(Space { used: 99, limit: 100 }));
    }
}
