//! Detects a rollback with a counter that each instance raises on each primary, once per second.
//!
//! After a rollback, the counter is missing or lower than the value that the instance wrote last.
//!
//! A partition's epoch cannot reveal a rollback. It is replaced only when an instance reports a
//! loss, so the earlier state usually has the current epoch.

use std::time::Duration;

use super::{Eviction, epoch::Epoch};

/// The TTL of a counter's key, which removes the counters of instances that have stopped.
pub const COUNTER_TTL: Duration = Duration::from_secs(3600);
/// How long after its last write a missing or lower counter is evidence of a rollback. It is
/// shorter than the TTL, so that an expired counter is never taken for a lost one.
const COUNTER_VALIDITY: Duration = Duration::from_secs(3000);
const _: () = assert!(COUNTER_VALIDITY.as_millis() < COUNTER_TTL.as_millis());

/// A counter as it was read from Redis.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CounterReading {
    /// The epoch of the counter's partition.
    pub epoch: Epoch,
    /// The value, or `None` if the key is missing.
    pub count: Option<u64>,
}

impl CounterReading {
    /// Returns the value to which the counter is raised.
    pub fn next_count(self) -> u64 {
        self.count.unwrap_or(0).saturating_add(1)
    }
}

/// A value that this instance wrote, and that the required replicas acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WrittenCounter {
    /// The epoch of the counter's partition before the write.
    pub epoch: Epoch,
    /// The value.
    pub count: u64,
    /// When the write was acknowledged, as the time since this machine booted.
    pub written_at: Duration,
}

impl WrittenCounter {
    /// Returns whether `reading` shows that Redis has lost this write. `since_boot` is the current
    /// time, on the same clock as `written_at`.
    #[must_use]
    pub fn is_rolled_back(
        self,
        reading: CounterReading,
        since_boot: Duration,
        eviction: Eviction,
    ) -> bool {
        // Only the report of a loss replaces an epoch. That report has started a quarantine
        // already, so the counter need not start another.
        if reading.epoch != self.epoch {
            return false;
        }

        // A counter that may have expired or been evicted proves nothing.
        let age = since_boot.saturating_sub(self.written_at);
        if age >= COUNTER_VALIDITY || eviction == Eviction::Allowed {
            return false;
        }

        reading.count.is_none_or(|stored| stored < self.count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EPOCH: Epoch = Epoch([1; 16]);
    const WRITTEN: WrittenCounter = WrittenCounter {
        epoch: EPOCH,
        count: 5,
        written_at: Duration::from_secs(100),
    };

    fn reading(count: Option<u64>) -> CounterReading {
        CounterReading {
            epoch: EPOCH,
            count,
        }
    }

    #[test]
    fn lower_or_missing_counter_is_a_rollback() {
        for (stored, expected) in [
            (None, true),
            (Some(4), true),
            (Some(5), false),
            // A later write was applied, but not acknowledged.
            (Some(6), false),
        ] {
            let is_rolled_back =
                WRITTEN.is_rolled_back(reading(stored), WRITTEN.written_at, Eviction::Forbidden);

            assert_eq!(is_rolled_back, expected, "{stored:?}");
        }
    }

    #[test]
    fn counter_of_another_epoch_proves_nothing() {
        let reading = CounterReading {
            epoch: Epoch([2; 16]),
            count: None,
        };

        assert!(!WRITTEN.is_rolled_back(reading, WRITTEN.written_at, Eviction::Forbidden));
    }

    #[test]
    fn counter_that_may_have_expired_proves_nothing() {
        assert!(COUNTER_VALIDITY < COUNTER_TTL);

        for (age_secs, expected) in [(2999, true), (3000, false), (3001, false)] {
            let since_boot = WRITTEN.written_at + Duration::from_secs(age_secs);

            let is_rolled_back =
                WRITTEN.is_rolled_back(reading(None), since_boot, Eviction::Forbidden);

            assert_eq!(is_rolled_back, expected, "{age_secs}");
        }
    }

    #[test]
    fn counter_that_may_have_been_evicted_proves_nothing() {
        assert!(!WRITTEN.is_rolled_back(reading(None), WRITTEN.written_at, Eviction::Allowed));
    }

    #[test]
    fn counter_starts_at_one_and_never_wraps() {
        assert_eq!(reading(None).next_count(), 1);
        assert_eq!(reading(Some(5)).next_count(), 6);
        assert_eq!(reading(Some(u64::MAX)).next_count(), u64::MAX);
    }
}
