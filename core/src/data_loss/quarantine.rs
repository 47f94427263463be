//! The period after a loss in which new claims are refused, and the count of losses.
//!
//! Records that Redis has lost look like new idempotency keys, so their retries would execute
//! again. After a loss, a partition therefore refuses new claims for `store.quarantine`.
//!
//! A quarantine is stored in its partition's Redis key `quarantine`, so other instances adopt it,
//! and it follows the partition to another node.

use std::time::Duration;

use super::cause::LossCause;

/// One loss is detected by several checks and instances. Detections this close together are counted
/// once.
const SAME_LOSS_WINDOW: Duration = Duration::from_secs(5);

/// A quarantine as this instance knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quarantine {
    /// The point in time at which it ends, on this instance's monotonic clock.
    pub until: Duration,
    /// The latest loss that started or extended it.
    pub cause: LossCause,
}

impl Quarantine {
    pub(super) fn is_active(self, now: Duration) -> bool {
        now < self.until
    }
}

/// A quarantine as it was read from Redis.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredQuarantine {
    /// The cause of the loss, which is the value of the Redis key.
    pub cause: LossCause,
    /// How much longer the quarantine lasts, which is the TTL of the Redis key.
    pub remaining: Duration,
}

/// Counts data losses by the quarantines that they start or extend.
#[derive(Debug, Default)]
pub struct LossCounter {
    count: u64,
    counted_until: Option<Duration>,
}

impl LossCounter {
    /// Counts the `latest` quarantine, unless it belongs to the loss that was counted last.
    ///
    /// The aim is to compare the times of two detections, but a quarantine holds only its end.
    /// Every quarantine has the same `length`, which is `store.quarantine`, so two ends are as far
    /// apart as the two detections, and the ends are compared instead.
    pub fn observe(&mut self, latest: Quarantine, length: Duration) {
        // A detection after the previous quarantine has ended is always a new loss, so the window
        // is never longer than a quarantine.
        let window = length.min(SAME_LOSS_WINDOW);
        let is_new_loss = self
            .counted_until
            .is_none_or(|counted| latest.until >= counted + window);

        if is_new_loss {
            self.count += 1;
            self.counted_until = Some(latest.until);
        }
    }

    /// Returns the number of losses so far.
    pub fn count(&self) -> u64 {
        self.count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quarantines_that_end_close_together_are_one_loss() {
        // The columns are `store.quarantine` in seconds, the second at which each observed
        // quarantine ends, and the expected number of losses.
        for (length, ends, expected) in [
            (60, vec![], 0),
            (60, vec![100], 1),
            (60, vec![100, 100], 1),
            (60, vec![100, 104], 1),
            (60, vec![100, 105], 2),
            // The window starts at the quarantine that was counted, not at the last one seen.
            (60, vec![100, 104, 108], 2),
            (60, vec![100, 105, 109], 2),
            // A quarantine of 2 seconds shortens the window from 5 seconds to 2.
            (2, vec![100, 101], 1),
            (2, vec![100, 102], 2),
        ] {
            let mut losses = LossCounter::default();

            for end in &ends {
                let latest = Quarantine {
                    until: Duration::from_secs(*end),
                    cause: LossCause::Evicted,
                };
                losses.observe(latest, Duration::from_secs(length));
            }

            assert_eq!(losses.count(), expected, "{length}, {ends:?}");
        }
    }
}
