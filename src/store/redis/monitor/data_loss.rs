//! The detectable causes of Redis data loss, their log messages, and the count of losses.

use std::time::{Duration, Instant};

/// One loss is detected by several checks, nodes and instances. Detections this close together are counted once.
const SAME_LOSS_WINDOW: Duration = Duration::from_secs(5);

/// Counts data losses by the quarantines that they start or extend.
#[derive(Debug, Default)]
pub(super) struct LossCounter {
    pub(super) count: u64,
    /// The end of the quarantine that was counted last.
    counted_until: Option<Instant>,
}

impl LossCounter {
    /// Records an active quarantine, which may have been recorded before. `length` is `store.quarantine`.
    pub(super) fn record(&mut self, until: Instant, length: Duration) {
        if self.counted_until.is_none_or(|counted| until >= counted + length.min(SAME_LOSS_WINDOW)) {
            self.count += 1;
            self.counted_until = Some(until);
        }
    }
}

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
                "Redis lost oncegate's metadata: it was flushed or restarted empty, or an allkeys-* policy evicted the \
                 key. Set appendonly yes, use a dedicated Redis with maxmemory-policy noeviction, and fail over only \
                 to replicas that are in sync"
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
