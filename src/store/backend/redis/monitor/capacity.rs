//! Decides from a primary's memory usage whether it has room for new claims.

use redis::cmd;

use crate::store::{
    StoreError,
    backend::redis::{
        conn::errors,
        info::{info_field, info_number},
        partition::Partition,
        router::Router,
    },
    checks::{
        health::LowCapacity,
        suspension::SuspendReason,
        usage::{Space, format_mib},
    },
};

/// Claims are suspended above this percentage of `maxmemory`, until usage falls to
/// [`RESUME_PERCENT`].
pub(crate) const SUSPEND_PERCENT: u64 = 85;
const RESUME_PERCENT: u64 = 80;

/// A primary's memory usage.
#[derive(Clone, Debug, Default)]
pub(super) struct Capacity {
    /// `None` if the node has no known limit or makes room by eviction.
    pub(super) space: Option<Space>,
    /// Set while there is too little free memory for new claims.
    pub(super) low: Option<LowCapacity>,
}

/// Returns the capacity of the primary that sent `info` and serves `partition`.
pub(super) async fn check(
    router: &Router,
    partition: &Partition,
    info: &str,
    previous: &Capacity,
) -> Result<Capacity, StoreError> {
    let space = measure(info, router.settings.allow_eviction);
    if space.is_some() || info_number(info, "maxmemory") == Some(0) {
        return Ok(Capacity {
            space,
            low: check_space(space, previous.low.is_some()),
        });
    }
    // The limit may be hidden, or the node may have nothing left to evict. `SET XX` on a key that
    // never exists writes nothing, but Redis checks its memory first.
    let (key, mut write) = (partition.key("test"), cmd("SET"));
    write.arg(&key).arg("").arg("XX");
    let is_full = match router.route(&key).command(write).await {
        Err(StoreError::Refused(text)) => errors::is_out_of_memory(&text),
        reply => reply.map(|()| false)?,
    };
    let message = "Redis rejected a write because it is out of memory: raise maxmemory".to_owned();
    Ok(Capacity {
        space,
        low: is_full.then_some(LowCapacity {
            reason: SuspendReason::Full,
            message,
        }),
    })
}

/// Returns whether the node makes room for new records by eviction, so that it is normal for it to
/// be full.
pub(crate) fn makes_room(info: &str, allow_eviction: bool) -> bool {
    allow_eviction && info_field(info, "maxmemory_policy") != Some("noeviction")
}

/// Returns the usage in the `INFO` output, or `None` if the node has no known limit or makes room
/// by eviction.
pub(crate) fn measure(info: &str, allow_eviction: bool) -> Option<Space> {
    memory_usage(info).filter(|space| space.limit > 0 && !makes_room(info, allow_eviction))
}

/// Returns a report if there is too little free memory. `was_full` selects the lower threshold.
pub(crate) fn check_space(space: Option<Space>, was_full: bool) -> Option<LowCapacity> {
    let Space { used, limit: max } = space?;
    let max_percent = if was_full {
        RESUME_PERCENT
    } else {
        SUSPEND_PERCENT
    };
    (used.saturating_mul(100) > max.saturating_mul(max_percent)).then(|| LowCapacity {
        reason: SuspendReason::Full,
        message: format!(
            "Redis is using {} of {} (maxmemory), and the rest is reserved for running executions: \
             raise maxmemory, shorten retention, run `oncegate keys purge`, or use a dedicated \
             Redis",
            format_mib(used),
            format_mib(max)
        ),
    })
}

/// Parses the memory usage from `INFO` output. The limit is `maxmemory`, or 0 if there is none.
pub(crate) fn memory_usage(info: &str) -> Option<Space> {
    // Replication and AOF buffers do not count towards `maxmemory`.
    let uncounted = info_number(info, "mem_not_counted_for_evict").unwrap_or_default();
    let used = info_number(info, "used_memory")?.saturating_sub(uncounted);
    Some(Space {
        used,
        limit: info_number(info, "maxmemory")?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claims_stop_above_85_percent_and_resume_at_80() {
        for (used, was_full, is_full) in [
            (85, false, false),
            (86, false, true),
            (81, true, true),
            (80, true, false),
        ] {
            assert_eq!(
                check_space(
                    measure(&format!("used_memory:{used}\nmaxmemory:100"), false),
                    was_full
                )
                .is_some(),
                is_full,
                "{used}"
            );
        }
    }

    #[test]
    fn node_without_a_known_limit_does_not_stay_full() {
        assert_eq!(
            check_space(measure("used_memory:99\nmaxmemory:0", false), true),
            None
        );
        assert_eq!(
            check_space(measure("redis_version:7.0.0", false), true),
            None
        );
    }

    #[test]
    fn allow_eviction_lifts_the_limit_only_if_redis_evicts() {
        let info = |policy| format!("used_memory:99\nmaxmemory:100\nmaxmemory_policy:{policy}");
        assert_eq!(measure(&info("allkeys-lru"), true), None);
        assert_eq!(
            measure(&info("noeviction"), true),
            Some(Space {
                used: 99,
                limit: 100
            })
        );
    }
}
