//! The detectable causes of data loss, each with its remedy.

/// How data loss was detected. Its message includes the remedy. Its name is stored in the
/// partition's Redis key `quarantine`, so that other instances learn the cause.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LossCause {
    /// A partition has no epoch.
    #[error(
        "Redis lost oncegate's metadata: it was flushed or restarted empty, a slot was reassigned \
         without its keys, or an allkeys-* policy evicted the key. Turn on appendonly and \
         maxmemory-policy noeviction with CONFIG SET first, wait for the rewrite, and then change \
         redis.conf (docs/reference/redis.md#change-a-redis-in-use). Fail over only to replicas \
         that are in sync"
    )]
    EpochMissing,
    /// A partition has another epoch than this instance last read.
    #[error(
        "Redis lost data: its dataset was replaced, or another instance reported a loss. Check the \
         other instances' logs for the cause"
    )]
    EpochReplaced,
    /// An acknowledged write is missing.
    #[error(
        "Redis rolled back acknowledged writes: an old dump was restored, the append-only file was \
         truncated, or a lagging replica was promoted. Set appendfsync always (or at least \
         everysec), and fail over only to replicas that are in sync"
    )]
    RolledBack,
    /// Redis evicted keys.
    #[error(
        "Redis has evicted keys, possibly including oncegate records: set maxmemory-policy \
         noeviction with CONFIG SET and in its configuration, or move to a dedicated Redis with \
         `oncegate migrate`"
    )]
    Evicted,
    /// The Redis clock jumped forward, expiring records early.
    #[error(
        "the Redis clock jumped forward by more than a minute, so records may have expired early. \
         That is harmless if a paused VM has resumed, as when a laptop wakes. Otherwise, configure \
         the host to slew its clock instead of stepping it"
    )]
    ClockJump,
    /// A claim disappeared while its request was executing.
    #[error(
        "a record was deleted or evicted from Redis before it expired, and others may be missing \
         too: set maxmemory-policy noeviction with CONFIG SET and in its configuration, and \
         leave a shared Redis with `oncegate migrate`"
    )]
    RecordMissing,
}

impl LossCause {
    /// Returns the cause that a `quarantine` key names. A name that this version does not know
    /// still means that another instance has reported a loss.
    pub fn from_stored_name(name: &str) -> Self {
        match name {
            "epoch_missing" => Self::EpochMissing,
            "rolled_back" => Self::RolledBack,
            "evicted" => Self::Evicted,
            "clock_jump" => Self::ClockJump,
            "record_missing" => Self::RecordMissing,
            // The name is `epoch_replaced`, or is unknown.
            _ => Self::EpochReplaced,
        }
    }
}

impl From<LossCause> for &'static str {
    /// Returns the name that a `quarantine` key stores. Other versions read it, so it must not
    /// change.
    fn from(cause: LossCause) -> Self {
        match cause {
            LossCause::EpochMissing => "epoch_missing",
            LossCause::EpochReplaced => "epoch_replaced",
            LossCause::RolledBack => "rolled_back",
            LossCause::Evicted => "evicted",
            LossCause::ClockJump => "clock_jump",
            LossCause::RecordMissing => "record_missing",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_names_are_stable() {
        for (cause, name) in [
            (LossCause::EpochMissing, "epoch_missing"),
            (LossCause::EpochReplaced, "epoch_replaced"),
            (LossCause::RolledBack, "rolled_back"),
            (LossCause::Evicted, "evicted"),
            (LossCause::ClockJump, "clock_jump"),
            (LossCause::RecordMissing, "record_missing"),
        ] {
            assert_eq!(<&str>::from(cause), name);
            assert_eq!(LossCause::from_stored_name(name), cause);
        }
    }

    #[test]
    fn unknown_name_is_still_a_loss() {
        let cause = LossCause::from_stored_name("from_a_later_version");

        assert_eq!(cause, LossCause::EpochReplaced);
    }
}
