//! The detectable causes of Redis data loss and their log messages.

/// How data loss was detected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LossCause {
    /// The metadata key is missing.
    MetadataMissing,
    /// The random ID that identifies the Redis dataset changed, or another instance reported a loss.
    EpochChanged,
    /// An acknowledged write is missing.
    RolledBack,
    /// Redis evicted keys.
    Evicted,
    /// The Redis clock jumped forward, expiring records early.
    ClockJump,
    /// A claim disappeared while its request was executing.
    RecordMissing,
}

impl LossCause {
    /// Parses a [`script_code`](Self::script_code). An unknown code is still a loss reported by another instance.
    pub(super) fn from_script_code(code: &str) -> Self {
        let specific = [Self::MetadataMissing, Self::RolledBack, Self::Evicted, Self::ClockJump, Self::RecordMissing];
        specific.into_iter().find(|cause| cause.script_code() == code).unwrap_or(Self::EpochChanged)
    }

    /// Returns the code used by `check_epoch.lua` and stored in Redis.
    pub(super) fn script_code(self) -> &'static str {
        match self {
            Self::MetadataMissing => "gone",
            Self::EpochChanged => "replaced",
            Self::RolledBack => "reverted",
            Self::Evicted => "evicted",
            Self::ClockJump => "clock",
            Self::RecordMissing => "vanished",
        }
    }

    /// Returns the cause and remedy, for the log.
    pub(super) fn message(self) -> &'static str {
        match self {
            Self::MetadataMissing => {
                "Redis lost all data: it was flushed or restarted empty. Set appendonly yes, use a dedicated Redis, \
                 and fail over only to replicas that are in sync"
            }
            Self::EpochChanged => {
                "Redis lost data: its dataset was replaced, or another instance reported a loss. Check the other \
                 instances' logs for the cause"
            }
            Self::RolledBack => {
                "Redis rolled back acknowledged writes: an old dump was restored, the append-only file was \
                 truncated, or a lagging replica was promoted. Set appendfsync always (or at least everysec), and \
                 fail over only to replicas that are in sync"
            }
            Self::Evicted => {
                "Redis has evicted keys, possibly including oncegate records: set maxmemory-policy noeviction and \
                 use a dedicated Redis"
            }
            Self::ClockJump => {
                "the Redis clock jumped forward by more than a minute, so records expired early: configure the host \
                 to slew its clock instead of stepping it"
            }
            Self::RecordMissing => {
                "a record was deleted or evicted from Redis before it expired, and others may be missing too: use a \
                 dedicated Redis with maxmemory-policy noeviction"
            }
        }
    }
}
