//! Decides from a primary's memory usage whether it has room for new claims.

use bytesize::ByteSize;
use redis::cmd;

use crate::store::{
    StoreError,
    backend::redis::{
        info::{info_field, info_number},
        partition::Partition,
        router::Router,
    },
    checks::{health::LowCapacity, suspension::SuspendReason, usage::Space},
    error::RefusalKind,
};

/// Claims are suspended above this percentage of `maxmemory`, until usage falls to
/// [`RESUME_PERCENT`].
pub(crate) const SUSPEND_PERCENT: u64 = 85;
const RESUME_PERCENT: u64 = 80;

#[derive(Clone, Debug, Default)]
pub(super) struct Capacity {
    /// `None` if the node has no known limit or makes room by eviction.
    pub(super) space: Option<Space>,
    pub(super) low: Option<LowCapacity>,
}

/// Returns the capacity of the primary that sent `info` and serves `partition`. If `info` cannot
/// tell whether the primary is full, a test write decides.
pub(super) async fn check(
    router: &Router,
    partition: &Partition,
    info: &str,
    previous: &Capacity,
) -> Result<Capacity, StoreError> {
    let space = measure(info, router.settings.allow_eviction);
    let is_unlimited = info_number(info, "maxmemory") == Some(0);

    let low = if space.is_some() || is_unlimited {
        let was_full = previous.low.is_some();
        check_space(space, was_full)
    } else {
        // Either `INFO` omits the usage or the limit, or the node evicts keys. Such a node normally
        // runs at its limit, and is full only when it has nothing left to evict.
        test_write(router, partition).await?
    };
    Ok(Capacity { space, low })
}

async fn test_write(
    router: &Router,
    partition: &Partition,
) -> Result<Option<LowCapacity>, StoreError> {
    // `SET XX` on a key that never exists writes nothing, but Redis checks its memory first.
    let key = partition.key("test");
    let mut write = cmd("SET");
    write.arg(&key).arg("").arg("XX");

    match router.sender(&key).command(write).await {
        Err(StoreError::Refused(refusal)) if refusal.kind == RefusalKind::OutOfMemory => {
            let message = "Redis rejected a write because it is out of memory: raise maxmemory \
                           with CONFIG SET and in its configuration";
            Ok(Some(LowCapacity {
                reason: SuspendReason::Full,
                message: message.to_owned(),
            }))
        }
        // Any other rejection says nothing about the memory.
        Ok(()) | Err(StoreError::Refused(_)) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns whether the node makes room for new records by eviction, so that it is normal for it to
/// be full.
pub(crate) fn makes_room(info: &str, allow_eviction: bool) -> bool {
    allow_eviction && info_field(info, "maxmemory_policy") != Some("noeviction")
}

pub(crate) fn measure(info: &str, allow_eviction: bool) -> Option<Space> {
    let space = memory_usage(info)?;
    if space.limit == 0 || makes_room(info, allow_eviction) {
        return None;
    }
    Some(space)
}

/// Returns `Some` if the node is *full*: it has too little free memory for new claims. If it
/// `was_full` at the previous check, it stays full until usage falls to `RESUME_PERCENT`.
pub(crate) fn check_space(space: Option<Space>, was_full: bool) -> Option<LowCapacity> {
    let Space { used, limit } = space?;
    let max_percent = if was_full {
        RESUME_PERCENT
    } else {
        SUSPEND_PERCENT
    };
    if used.saturating_mul(100) <= limit.saturating_mul(max_percent) {
        return None;
    }

    let message = format!(
        "Redis is using {} of {} (maxmemory), and the rest is reserved for running executions: \
         raise maxmemory with CONFIG SET and in its configuration, shorten retention, or move to \
         a larger Redis with `oncegate migrate`. `oncegate keys purge` frees space too, but its \
         keys can execute again",
        ByteSize(used),
        ByteSize(limit)
    );
    Some(LowCapacity {
        reason: SuspendReason::Full,
        message,
    })
}

/// Parses the memory usage from `INFO` output. The limit is `maxmemory`, or 0 if there is none.
pub(crate) fn memory_usage(info: &str) -> Option<Space> {
    // Replication and AOF buffers do not count towards `maxmemory`.
    let uncounted = info_number(info, "mem_not_counted_for_evict").unwrap_or_default();
    let used = info_number(info, "used_memory")?.saturating_sub(uncounted);
    let limit = info_number(info, "maxmemory")?;
    Some(Space { used, limit })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claims_stop_above_85_percent_and_resume_at_80() {
        let allow_eviction = false;

        // `maxmemory` is 100, so `used` is also the percentage.
        for (used, was_full, is_full) in [
            (85, false, false),
            (86, false, true),
            (81, true, true),
            (80, true, false),
        ] {
            let info = format!("used_memory:{used}\nmaxmemory:100");
            let space = measure(&info, allow_eviction);

            assert_eq!(check_space(space, was_full).is_some(), is_full, "{used}");
        }
    }

    #[test]
    fn node_without_a_known_limit_does_not_stay_full() {
        let was_full = true;
        let allow_eviction = false;

        for info in ["used_memory:99\nmaxmemory:0", "redis_version:7.0.0"] {
            assert_eq!(
                check_space(measure(info, allow_eviction), was_full),
                None,
                "{info}"
            );
        }
    }

    #[test]
    fn allow_eviction_lifts_the_limit_only_if_redis_evicts() {
        let info = |policy| format!("used_memory:99\nmaxmemory:100\nmaxmemory_policy:{policy}");
        let allow_eviction = true;
        let space = Space {
            used: 99,
            limit: 100,
        };

        assert_eq!(measure(&info("allkeys-lru"), allow_eviction), None);
        assert_eq!(measure(&info("noeviction"), allow_eviction), Some(space));
    }
}
