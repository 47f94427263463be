//! Counts events for each of the last 15 minutes of the wall clock.

use std::{array, collections::BTreeMap, iter::Sum, ops::AddAssign};

use oncegate_core::idempotency::WallMillis;

use crate::report::RECENT_MINUTES;

/// The recent events of one kind, as of the time of a report.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Tally {
    /// The last one is the current minute.
    pub(crate) by_minute: [u64; RECENT_MINUTES],
    pub(crate) last_at: WallMillis,
}

impl Tally {
    /// Returns whether a tally that is read `now` reaches back to `time`.
    pub(crate) fn covers(time: WallMillis, now: WallMillis) -> bool {
        minute_of(now) < minute_of(time) + RECENT_MINUTES as u64
    }

    pub(crate) fn count(&self) -> u64 {
        self.by_minute.iter().sum()
    }
}

impl AddAssign for Tally {
    fn add_assign(&mut self, other: Self) {
        for (total, count) in self.by_minute.iter_mut().zip(other.by_minute) {
            *total += count;
        }
        self.last_at = self.last_at.max(other.last_at);
    }
}

impl Sum for Tally {
    fn sum<I: Iterator<Item = Self>>(tallies: I) -> Self {
        let mut total = Self::default();
        for tally in tallies {
            total += tally;
        }
        total
    }
}

/// Each slot knows its minute, so the counts expire without traffic, and a clock that is set back
/// cannot keep them.
#[derive(Debug, Default)]
pub(crate) struct Counter {
    slots: [Slot; RECENT_MINUTES],
    last_at: WallMillis,
}

#[derive(Clone, Copy, Debug, Default)]
struct Slot {
    /// Minutes since 1970.
    minute: u64,
    count: u64,
}

impl Counter {
    pub(crate) fn add(&mut self, now: WallMillis) {
        let minute = minute_of(now);

        let slot = &mut self.slots[Self::index(minute)];
        if slot.minute != minute {
            *slot = Slot { minute, count: 0 };
        }
        slot.count += 1;
        self.last_at = now;
    }

    pub(crate) fn read(&self, now: WallMillis) -> Tally {
        let by_minute = array::from_fn(|position| {
            let age = (RECENT_MINUTES - 1 - position) as u64;
            let minute = minute_of(now).wrapping_sub(age);

            let slot = self.slots[Self::index(minute)];
            if slot.minute == minute { slot.count } else { 0 }
        });

        Tally {
            by_minute,
            last_at: self.last_at,
        }
    }

    /// Reads those of `counters` that have had a recent event.
    pub(crate) fn read_all<K: Copy>(
        counters: &BTreeMap<K, Self>,
        now: WallMillis,
    ) -> Vec<(K, Tally)> {
        counters
            .iter()
            .map(|(key, counter)| (*key, counter.read(now)))
            .filter(|(_, tally)| tally.count() > 0)
            .collect()
    }

    fn index(minute: u64) -> usize {
        usize::try_from(minute % RECENT_MINUTES as u64).unwrap_or_default()
    }
}

fn minute_of(time: WallMillis) -> u64 {
    time.0 / 60_000
}
