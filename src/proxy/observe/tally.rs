//! Counts events for each of the last 15 minutes of the wall clock.

use std::{array, collections::BTreeMap, iter::Sum, ops::AddAssign};

use oncegate_core::idempotency::WallMillis;
use parking_lot::Mutex;

/// The minutes that a tally covers, including the current one.
pub(crate) const RECENT_MINUTES: usize = 15;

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

    /// Returns the count of the current minute and the `minutes` before it.
    pub(crate) fn within(&self, minutes: usize) -> u64 {
        self.by_minute.iter().rev().take(minutes + 1).sum()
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

/// Counts events by their kind `K`, which must have a bounded number of values.
#[derive(Debug)]
pub(crate) struct Counters<K>(Mutex<BTreeMap<K, Counter>>);

impl<K> Default for Counters<K> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Copy + Ord> Counters<K> {
    pub(crate) fn add(&self, kind: K, now: WallMillis) {
        self.0.lock().entry(kind).or_default().add(now);
    }

    /// Returns the kinds that have had a recent event.
    pub(crate) fn read(&self, now: WallMillis) -> Vec<(K, Tally)> {
        let counters = self.0.lock();
        let tallies = counters.iter().map(|(kind, one)| (*kind, one.read(now)));
        tallies.filter(|(_, tally)| tally.count() > 0).collect()
    }

    /// Returns how many events of the included kinds there have ever been.
    pub(crate) fn total(&self, is_included: impl Fn(&K) -> bool) -> u64 {
        let counters = self.0.lock();
        let included = counters.iter().filter(|(kind, _)| is_included(kind));
        included.map(|(_, counter)| counter.total).sum()
    }
}

/// Each slot knows its minute, so the counts expire without traffic, and a clock that is set back
/// cannot keep them.
#[derive(Debug, Default)]
struct Counter {
    total: u64,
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
    fn add(&mut self, now: WallMillis) {
        let minute = minute_of(now);

        let slot = &mut self.slots[Self::index(minute)];
        if slot.minute != minute {
            *slot = Slot { minute, count: 0 };
        }
        slot.count += 1;
        self.total += 1;
        self.last_at = now;
    }

    fn read(&self, now: WallMillis) -> Tally {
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

    fn index(minute: u64) -> usize {
        usize::try_from(minute % RECENT_MINUTES as u64).unwrap_or_default()
    }
}

fn minute_of(time: WallMillis) -> u64 {
    time.0 / 60_000
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(minute: u64, second: u64) -> WallMillis {
        WallMillis((minute * 60 + second) * 1000)
    }

    #[test]
    fn tallies_cover_15_minutes_and_the_total_never_falls() {
        let counters = Counters::default();
        for kind in ["paid", "paid", "refused"] {
            counters.add(kind, at(100, 59));
        }
        counters.add("paid", at(102, 0));
        let counts =
            |now| Vec::from_iter(counters.read(now).iter().map(|(_, tally)| tally.count()));

        let (_, paid) = counters.read(at(103, 0))[0];
        assert_eq!(paid.by_minute[10..], [0, 2, 0, 1, 0]);
        assert_eq!(paid.last_at, at(102, 0));

        assert_eq!(counts(at(114, 59)), [3, 1]);
        assert_eq!(counts(at(115, 0)), [1]);
        assert!(counts(at(117, 0)).is_empty());
        assert!(counts(at(0, 0)).is_empty());

        // This minute has the slot of the first events.
        counters.add("paid", at(130, 0));
        assert_eq!(counts(at(130, 0)), [1]);
        assert_eq!(counters.total(|kind| *kind == "paid"), 4);
    }
}
