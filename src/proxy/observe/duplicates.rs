//! Notices a retry that executed again because its credential had changed.
//!
//! If a route's `scope` identifies callers by a token or session cookie, a retry with a refreshed
//! one gets another record ID, and executes again. oncegate cannot block it, because two callers
//! may really send the same key and request. It only counts and logs the second execution as a
//! *suspected duplicate*, so that the operator can correct the `scope`.
//!
//! Each instance compares only its own recent executions, in memory. That misses some duplicates,
//! but a wrong `scope` keeps causing new ones.

use std::{
    array,
    collections::VecDeque,
    hash::{BuildHasher, RandomState},
    time::Duration,
};

use oncegate_core::{
    idempotency::{ClaimRequest, IdempotencyKey, RecordId, WallMillis, effect::Effect},
    routes::Route,
};
use parking_lot::Mutex;

/// The number of buckets in the hash table of executions. Together they take 1.5 MiB, and hold 98%
/// of the last 50,000 executions.
const BUCKETS: usize = 1024;

/// Each bucket keeps this many of its latest executions.
const BUCKET_SIZE: usize = 64;

/// An execution that has not ended yet.
pub(super) struct Started {
    pub(super) id: RecordId,
    /// A hash of the key and the fingerprint, without the caller.
    request: u64,
    at: WallMillis,
    retention: Duration,
}

struct Ended {
    request: u64,
    /// The first bytes of the record ID, which differs for each caller.
    id_prefix: [u8; 4],
    at: WallMillis,
    effect: Effect,
}

/// This instance's recent executions.
pub(super) struct RecentExecutions {
    /// The hasher has a random key, so that a client cannot choose a bucket.
    hasher: RandomState,
    buckets: Vec<Mutex<VecDeque<Ended>>>,
}

impl Default for RecentExecutions {
    fn default() -> Self {
        Self {
            hasher: RandomState::new(),
            buckets: (0..BUCKETS).map(|_| Mutex::default()).collect(),
        }
    }
}

impl RecentExecutions {
    pub(super) fn start(
        &self,
        route: &Route,
        key: &IdempotencyKey,
        claim: &ClaimRequest,
    ) -> Started {
        // Shadow mode has its own record IDs. Without the mode in the hash, a caller that retries
        // after a change of mode would look like two callers.
        let mode = route.policy.mode as u8;

        Started {
            id: claim.id,
            request: self.hasher.hash_one((mode, key, claim.fingerprint)),
            at: claim.started_at,
            retention: claim.retention,
        }
    }

    /// Adds an execution that ends `now`, and returns whether it is a suspected duplicate.
    pub(super) fn insert(&self, started: &Started, now: WallMillis, effect: Effect) -> bool {
        let new = Ended {
            request: started.request,
            id_prefix: array::from_fn(|index| started.id.0[index]),
            at: now,
            effect,
        };
        let mut bucket = self.buckets[new.request as usize % BUCKETS].lock();

        let is_suspected = bucket
            .iter()
            .filter(|old| old.request == new.request && old.id_prefix != new.id_prefix)
            // After the retention, the same credential would have executed again too.
            .filter(|old| started.at.since(old.at) < started.retention)
            .any(|old| {
                // An original that hangs can end after its retry.
                if effect == Effect::Unknown && started.at.0 < old.at.0 {
                    seem_both_executed(effect, old.effect)
                } else {
                    seem_both_executed(old.effect, effect)
                }
            });

        if bucket.len() == BUCKET_SIZE {
            bucket.pop_front();
        }
        bucket.push_back(new);
        is_suspected
    }
}

fn seem_both_executed(original: Effect, retry: Effect) -> bool {
    use Effect::{Doubtful, Failed, Succeeded, Unknown, Untested};

    match (original, retry) {
        (Succeeded | Doubtful | Unknown, Succeeded | Doubtful | Untested) => true,
        // An untested body may have reported an expired token, after which a retry is correct.
        (Untested | Failed, _) | (_, Unknown | Failed) => false,
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::{Effect::*, *};

    const RETENTION: Duration = Duration::from_millis(1000);

    /// Adds an execution that ran during the milliseconds in `time`. Returns whether it is a
    /// suspected duplicate.
    fn add(
        table: &RecentExecutions,
        request: u64,
        record: u8,
        time: Range<u64>,
        effect: Effect,
    ) -> bool {
        let started = Started {
            id: RecordId([record; 32]),
            request: table.hasher.hash_one(request),
            at: WallMillis(time.start),
            retention: RETENTION,
        };
        table.insert(&started, WallMillis(time.end), effect)
    }

    #[test]
    fn second_execution_is_suspected_by_record_time_and_outcome() {
        let request = 7;
        let other_request = 8;

        // The first execution has record 1, and ends at 20. The columns are its effect; the record,
        // time and effect of the second execution; and whether that one is suspected.
        for (first, record, time, second, expected) in [
            (Succeeded, 2, 30..40, Succeeded, true),
            (Unknown, 2, 30..40, Succeeded, true),
            (Doubtful, 2, 30..40, Doubtful, true),
            (Succeeded, 1, 30..40, Succeeded, false),
            (Succeeded, 2, 1019..1030, Succeeded, true),
            (Succeeded, 2, 1020..1030, Succeeded, false),
            (Succeeded, 2, 20..40, Unknown, false),
            (Succeeded, 2, 5..40, Unknown, true),
            (Unknown, 2, 5..40, Unknown, false),
            (Unknown, 2, 30..40, Untested, true),
            (Untested, 2, 30..40, Untested, false),
            (Untested, 2, 5..40, Unknown, true),
        ] {
            let table = RecentExecutions::default();
            assert!(!add(&table, request, 1, 10..20, first));
            assert!(!add(&table, other_request, record, time.clone(), second));

            let is_suspected = add(&table, request, record, time.clone(), second);

            assert_eq!(is_suspected, expected, "{first:?} {record} {time:?}");
        }
    }

    #[test]
    fn table_has_a_fixed_size_and_keeps_the_latest_executions() {
        let first_record = 1;
        let second_record = 2;
        let table = RecentExecutions::default();
        for request in 0..200_000 {
            assert!(!add(&table, request, first_record, 0..0, Succeeded));
        }

        let capacities = table.buckets.iter().map(|bucket| bucket.lock().capacity());
        let table_bytes = capacities.sum::<usize>() * size_of::<Ended>();
        assert_eq!(table_bytes, 1536 << 10);

        let count_remembered = |requests: Range<u64>| {
            let mut count = 0;
            for request in requests {
                let is_suspected = add(&table, request, second_record, 0..0, Succeeded);
                count += usize::from(is_suspected);
            }
            count
        };
        // Over 90% of the executions from 50,000 ago are remembered, and none of the oldest.
        assert!(count_remembered(150_000..151_000) > 900);
        assert_eq!(count_remembered(0..1000), 0);
    }
}
