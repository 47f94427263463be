//! Estimates the median of recent durations, in bounded memory.

use std::time::Duration;

use oncegate_core::idempotency::WallMillis;

use super::tally::Counters;

/// A duration is rounded to this many bits, which changes it by at most 6.25%.
const SIGNIFICANT_BITS: u32 = 4;

/// Counts the durations of the last 15 minutes, by their rounded microseconds.
#[derive(Debug, Default)]
pub(crate) struct RecentDurations(Counters<u64>);

impl RecentDurations {
    pub(crate) fn add(&self, duration: Duration, now: WallMillis) {
        let micros = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        let step = 1 << micros.bit_width().saturating_sub(SIGNIFICANT_BITS);
        self.0.add(micros - micros % step + step / 2, now);
    }

    pub(crate) fn median(&self, now: WallMillis) -> Option<Duration> {
        let shortest_first = self.0.read(now);
        let total: u64 = shortest_first.iter().map(|(_, tally)| tally.count()).sum();

        let mut seen = 0;
        for (micros, tally) in shortest_first {
            seen += tally.count();
            if seen * 2 >= total {
                return Some(Duration::from_micros(micros));
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: WallMillis = WallMillis(6_000_000);

    fn median(micros: &[u64]) -> Option<u128> {
        let durations = RecentDurations::default();
        for &one in micros {
            durations.add(Duration::from_micros(one), NOW);
        }
        durations.median(NOW).map(|median| median.as_micros())
    }

    #[test]
    fn median_ignores_outliers() {
        assert_eq!(median(&[]), None);
        assert_eq!(median(&[u64::MAX, 0, 7, 7, 9]), Some(7));
    }

    #[test]
    fn median_is_within_a_sixteenth() {
        for micros in (1..5000).chain([30_000, 60_000_000]) {
            let error = median(&[micros]).unwrap().abs_diff(micros.into());

            assert!(error * 16 <= micros.into(), "{micros}");
        }
    }

    #[test]
    fn old_durations_do_not_count() {
        let durations = RecentDurations::default();
        durations.add(Duration::from_secs(1), NOW);

        assert_eq!(durations.median(WallMillis(NOW.0 + 900_000)), None);
    }
}
