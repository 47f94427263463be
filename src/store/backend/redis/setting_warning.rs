//! The settings of a Redis server that are allowed but risky.

/// How to change a setting of a Redis that may not keep its records through a restart.
pub(super) const CHANGE_SETTING: &str = "change Redis with CONFIG SET, which needs no restart, and \
     then in redis.conf or the container's command";

/// One risky setting. The message names the risk and its remedy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SettingWarning {
    #[error(
        "a Redis restart can lose all records, and retries would execute again. First run \
         `CONFIG SET appendonly yes appendfsync always`. Wait for the rewrite, until \
         `INFO persistence` shows `aof_rewrite_in_progress:0`, `aof_rewrite_scheduled:0` and \
         `aof_last_bgrewrite_status:ok`. Only then put both settings in redis.conf or the \
         container's command, or Redis restarts empty"
    )]
    NotDurable,
    /// The eviction policy is not known to be `noeviction`, and `store.allow_eviction` permits it.
    #[error(
        "Redis may evict records (store.allow_eviction), and their retries would execute again"
    )]
    Evicting,
    /// The eviction policy also applies to keys without a TTL.
    #[error(
        "an allkeys-* policy can evict oncegate's metadata, which counts as data loss and suspends \
         new keys for store.quarantine: use a volatile-* policy"
    )]
    EvictingMetadata,
    #[error(
        "Redis has no maxmemory and may be killed when the host runs out of memory: set maxmemory \
         well above its usage, with maxmemory-policy noeviction"
    )]
    Unbounded,
    #[error(
        "{connected} replicas are connected and store.wait_replicas is 0: a failover, even a \
         planned one, can lose recent records, and their retries would execute again; set \
         store.wait_replicas to {connected}"
    )]
    ReplicasNotAwaited { connected: u32 },
    #[error(
        "{connected} replicas are connected and store.wait_replicas is {required}: new keys are \
         rejected until enough replicas connect"
    )]
    FewerReplicas { connected: u32, required: u32 },
    #[error(
        "{connected} replicas are connected and store.wait_replicas is {required}: a failover, \
         even a planned one, can lose recent records, and their retries would execute again; set \
         store.wait_replicas to {connected}"
    )]
    MoreReplicas { connected: u32, required: u32 },
}

impl SettingWarning {
    /// Returns whether the setting lets Redis lose records that it has acknowledged.
    pub(crate) fn is_durability_risk(self) -> bool {
        match self {
            Self::NotDurable | Self::Evicting | Self::ReplicasNotAwaited { .. } => true,
            Self::EvictingMetadata
            | Self::Unbounded
            | Self::FewerReplicas { .. }
            | Self::MoreReplicas { .. } => false,
        }
    }

    /// Returns how the setting is changed.
    pub(crate) fn remedy(self) -> &'static str {
        match self {
            Self::NotDurable => {
                "keep to that order; see docs/reference/redis.md#change-a-redis-in-use"
            }
            Self::Evicting | Self::EvictingMetadata | Self::Unbounded => CHANGE_SETTING,
            Self::ReplicasNotAwaited { .. }
            | Self::FewerReplicas { .. }
            | Self::MoreReplicas { .. } => {
                "make store.wait_replicas equal to the number of replicas per primary"
            }
        }
    }
}
