//! The detectable causes of data loss, those that `INFO` reveals, and the count of losses. Performs
//! no I/O.

use std::time::{Duration, Instant};

use crate::store::backend::redis::info::{info_field, info_number};

/// If the Redis clock gains more than this between two polls, records are assumed to have expired
/// early.
const MAX_CLOCK_JUMP: Duration = Duration::from_secs(60);

/// The period after a loss in which no key is claimed.
#[derive(Clone, Copy, Debug)]
pub(super) struct Quarantine {
    pub(super) until: Instant,
    pub(super) cause: LossCause,
}

/// What one primary's `INFO` showed at the last poll.
#[derive(Debug, Default)]
pub(super) struct InfoHistory {
    /// The Redis clock and the local clock.
    clocks: Option<(Duration, Duration)>,
    /// `run_id` and `evicted_keys`.
    evictions: Option<(String, u64)>,
}

impl InfoHistory {
    /// Returns the loss since the last poll. `sent_at` is the local time since boot at which `info`
    /// was requested.
    pub(super) fn detect_loss(
        &mut self,
        info: &str,
        sent_at: Duration,
        allow_eviction: bool,
    ) -> Option<LossCause> {
        let has_jumped = self.detect_clock_jump(info, sent_at) == Some(true);
        let has_evicted = self.detect_eviction(info) == Some(true) && !allow_eviction;
        has_evicted
            .then_some(LossCause::Evicted)
            .or(has_jumped.then_some(LossCause::ClockJump))
    }

    /// Returns whether the Redis clock jumped forward, or `None` on the first poll or if `info`
    /// lacks the time.
    fn detect_clock_jump(&mut self, info: &str, local: Duration) -> Option<bool> {
        let server = Duration::from_micros(info_number(info, "server_time_usec")?);
        let (server_before, local_before) = self.clocks.replace((server, local))?;
        Some(
            server.saturating_sub(server_before)
                > local.saturating_sub(local_before) + MAX_CLOCK_JUMP,
        )
    }

    /// Returns whether keys were evicted since the last poll, or `None` on the first poll or if
    /// `info` lacks the count.
    fn detect_eviction(&mut self, info: &str) -> Option<bool> {
        let (run_id, count) = (
            info_field(info, "run_id").unwrap_or_default(),
            info_number(info, "evicted_keys")?,
        );
        let (run_before, before) = self.evictions.replace((run_id.to_owned(), count))?;
        // A restart resets the count.
        Some(if run_before == run_id {
            count > before
        } else {
            count > 0
        })
    }
}

/// One loss is detected by several checks and instances. Detections this close together are counted
/// once.
const SAME_LOSS_WINDOW: Duration = Duration::from_secs(5);

/// Counts data losses by the quarantines that they start or extend.
#[derive(Debug, Default)]
pub(super) struct LossCounter {
    count: u64,
    /// The end of the quarantine that was counted last.
    counted_until: Option<Instant>,
}

impl LossCounter {
    /// Returns the number of losses. The `latest` quarantine is a new one if it ends sufficiently
    /// long after the last one counted. `length` is `store.quarantine`.
    pub(super) fn count(&mut self, latest: Option<Quarantine>, length: Duration) -> u64 {
        if let Some(Quarantine { until, .. }) = latest
            && self
                .counted_until
                .is_none_or(|counted| until >= counted + length.min(SAME_LOSS_WINDOW))
        {
            self.count += 1;
            self.counted_until = Some(until);
        }
        self.count
    }
}

/// How data loss was detected. Its name is the value of a `quarantine` key, and its message
/// includes the remedy.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, strum::EnumString, strum::IntoStaticStr, thiserror::Error,
)]
#[strum(serialize_all = "snake_case")]
pub(super) enum LossCause {
    /// A partition has no epoch.
    #[error(
        "Redis lost oncegate's metadata: it was flushed or restarted empty, a slot was reassigned \
         without its keys, or an allkeys-* policy evicted the key. Set appendonly yes, use a \
         dedicated Redis with maxmemory-policy noeviction, and fail over only to replicas that are \
         in sync"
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
         noeviction and use a dedicated Redis"
    )]
    Evicted,
    /// The Redis clock jumped forward, expiring records early.
    #[error(
        "the Redis clock jumped forward by more than a minute, so records expired early: configure \
         the host to slew its clock instead of stepping it"
    )]
    ClockJump,
    /// A claim disappeared while its request was executing.
    #[error(
        "a record was deleted or evicted from Redis before it expired, and others may be missing \
         too: use a dedicated Redis with maxmemory-policy noeviction"
    )]
    RecordMissing,
}

#[cfg(test)]
mod tests {
    use super::{LossCause::*, *};

    const SECOND: Duration = Duration::from_secs(1);

    /// Returns the loss detected in two `INFO` outputs that were requested `interval` apart.
    fn loss_in(
        [first, second]: [&str; 2],
        interval: Duration,
        allow_eviction: bool,
    ) -> Option<LossCause> {
        let mut history = InfoHistory::default();
        assert_eq!(history.detect_loss(first, SECOND, allow_eviction), None);
        history.detect_loss(second, SECOND + interval, allow_eviction)
    }

    #[test]
    fn only_new_evictions_are_data_loss() {
        for (run_id, count, expected) in [
            ("a", 5, None),
            ("a", 6, Some(Evicted)),
            ("b", 0, None),
            ("b", 1, Some(Evicted)),
        ] {
            let second = format!("run_id:{run_id}\nevicted_keys:{count}");
            let outputs = ["run_id:a\nevicted_keys:5", &second];
            assert_eq!(loss_in(outputs, SECOND, false), expected, "{second}");
            assert_eq!(loss_in(outputs, SECOND, true), None, "{second}");
        }
    }

    #[test]
    fn only_a_forward_clock_jump_is_data_loss() {
        for (server, local, expected) in [
            (161, 1, None),
            (162, 1, Some(ClockJump)),
            (700, 600, None),
            (1, 1, None),
        ] {
            let second = format!("server_time_usec:{server}000000");
            assert_eq!(
                loss_in(
                    ["server_time_usec:100000000", &second],
                    SECOND * local,
                    false
                ),
                expected,
                "{second}"
            );
        }
    }
}
