//! Notices a retry that executed again because its credential had changed.
//!
//! If a route's `scope` identifies callers by a token or session cookie, a retry with a refreshed
//! one gets another record ID, and executes again. oncegate cannot block it, because two callers
//! may really send the same key and request. It only counts and logs the second execution as a
//! *suspected duplicate*, so that the operator can correct the `scope`.
//!
//! Each instance compares only its own recent executions, in memory. That misses some duplicates,
//! but a wrong `scope` keeps causing new ones.
//!
//! Two executions form a *pair* if they have the same key and request but different record IDs, and
//! both may have had an effect. Each execution and each pair has an [`Acceptance`]:
//!
//! - `Doubtful`: a response has no error status, but may still be a refusal, such as a redirect to
//!   a login page. Anyone can cause refusals, so the route's report shows such a pair only as a
//!   note.
//! - `Presumed`: nothing suggests that the upstream refused a request.

mod ending;

use std::{
    array,
    collections::VecDeque,
    hash::{BuildHasher, RandomState},
    time::Duration,
};

use oncegate_core::{
    idempotency::{
        Caller, Claim, Disposition, Fingerprint, IdempotencyKey, WallMillis,
        new_key_retries::{Acceptance, OutcomeCheck},
    },
    routes::Route,
};
use parking_lot::Mutex;

use self::ending::Ending;
use super::ConfigSnapshot;
use crate::{
    report::{SUSPECTED_LOG_TARGET, SUSPECTED_REMEDY},
    telemetry::{LogLimiter, metrics::RouteEvent, timestamp},
};

/// The number of buckets in the hash table of executions. Together they take 1.5 MiB, and hold 98%
/// of the last 50,000 executions.
const BUCKETS: usize = 1024;

/// Each bucket keeps this many of its latest executions.
const BUCKET_SIZE: usize = 64;

/// A hash of a request's key and fingerprint, without its caller.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct RequestHash(u64);

/// An execution that may have had an effect.
#[derive(Clone, Copy)]
struct Execution {
    request: RequestHash,
    /// The first bytes of the record ID, which differs for each caller.
    record_id_prefix: [u8; 4],
    ended_at: WallMillis,
    ending: Ending,
    acceptance: Acceptance,
}

impl Execution {
    /// Returns whether this execution, which began at `started_at`, forms a pair with `old`, which
    /// ended before it.
    fn pairs_with(&self, old: &Self, started_at: WallMillis, retention: Duration) -> bool {
        if old.request != self.request || old.record_id_prefix == self.record_id_prefix {
            return false;
        }

        // After the retention, the request would have executed again with the same credential too.
        let age = Duration::from_millis(started_at.0.saturating_sub(old.ended_at.0));
        if age >= retention {
            return false;
        }

        // `old` is usually the original request. But an original that hangs can end after its
        // retry. So if the two overlapped and this one's outcome is unknown, `old` is the retry.
        let overlaps_old = started_at.0 < old.ended_at.0;
        let old_is_retry = overlaps_old && self.ending == Ending::Unknown;
        if old_is_retry {
            is_suspected(self.ending, old.ending)
        } else {
            is_suspected(old.ending, self.ending)
        }
    }
}

/// Returns whether an `original` request and its `retry` seem both to have had an effect.
fn is_suspected(original: Ending, retry: Ending) -> bool {
    use Ending::{Succeeded, Unconfirmed, Unknown};

    match (original, retry) {
        (Succeeded | Unknown, Succeeded | Unconfirmed) => true,
        // The unread body of an `Unconfirmed` response may have reported an error, after which a
        // retry is correct.
        (Unconfirmed, Succeeded | Unconfirmed) => false,
        // Nothing shows that the retry has executed.
        (Succeeded | Unconfirmed | Unknown, Unknown) => false,
    }
}

/// This instance's recent executions.
pub(super) struct RecentExecutions {
    /// The hasher has a random key, so that a client cannot choose a bucket. SHA-256 would cost
    /// several times as much.
    hasher: RandomState,
    buckets: Vec<Mutex<VecDeque<Execution>>>,
    /// Allows one warning per 60 seconds.
    warnings: LogLimiter<60>,
}

impl RecentExecutions {
    pub(super) fn new() -> Self {
        let buckets = (0..BUCKETS).map(|_| Mutex::default()).collect();
        Self {
            hasher: RandomState::new(),
            buckets,
            warnings: LogLimiter::new(),
        }
    }

    /// Returns the hash by which to compare a request, or `None` if an equal request from another
    /// caller is no sign of a retry. There are two such cases:
    ///
    /// - A caller that was verified, for example by a JWT, keeps its ID when its credential
    ///   changes. Another ID is therefore another user.
    /// - A `request-hash` key is the same for all equal requests, whoever sends them.
    pub(super) fn hash(
        &self,
        route: &Route,
        caller: &Caller,
        key: &IdempotencyKey,
        fingerprint: Fingerprint,
    ) -> Option<RequestHash> {
        if caller.is_verified() || key.is_request_hash() {
            return None;
        }

        // Shadow mode has its own record IDs. Without the mode in the hash, a caller that retries
        // after a change of mode would look like two callers.
        let mode = route.policy.mode as u8;
        let hash = self.hasher.hash_one((mode, key, fingerprint));
        Some(RequestHash(hash))
    }

    /// Remembers how the execution under `claim` has ended. Counts and logs it if it is a suspected
    /// duplicate.
    ///
    /// `disposition` is what becomes of the record. `check` says whether the response could be
    /// tested against the route's `outcome.release_if` and `outcome.unknown_if`.
    pub(super) fn record(
        &self,
        config: &ConfigSnapshot,
        route: &Route,
        request: RequestHash,
        claim: &Claim,
        disposition: &Disposition,
        check: OutcomeCheck,
    ) {
        let Some(ending) = Ending::of(&route.policy, disposition, check) else {
            return;
        };

        let execution = Execution {
            request,
            record_id_prefix: array::from_fn(|index| claim.id.0[index]),
            ended_at: timestamp::now(),
            ending,
            acceptance: ending.acceptance(disposition, check),
        };

        let pair_acceptance = self.insert(execution, claim.started_at, claim.retention);
        if let Some(acceptance) = pair_acceptance {
            self.count_and_log(config, route, claim, acceptance);
        }
    }

    /// Adds `new`, which began at `started_at`. Returns `None` if it forms no pair with an earlier
    /// execution, `Doubtful` if all of its pairs are doubtful, and otherwise `Presumed`.
    fn insert(
        &self,
        new: Execution,
        started_at: WallMillis,
        retention: Duration,
    ) -> Option<Acceptance> {
        let index = new.request.0 as usize % BUCKETS;
        let mut bucket = self.buckets[index].lock();

        // `Doubtful` is less than `Presumed`. So `min` makes a pair doubtful if either execution
        // is, and `max` prefers a pair that is not doubtful.
        let pair_acceptance = bucket
            .iter()
            .filter(|old| new.pairs_with(old, started_at, retention))
            .map(|old| old.acceptance.min(new.acceptance))
            .max();

        if bucket.len() == BUCKET_SIZE {
            bucket.pop_front();
        }
        bucket.push_back(new);
        pair_acceptance
    }

    /// Counts and logs the execution under `claim` as a suspected duplicate.
    fn count_and_log(
        &self,
        config: &ConfigSnapshot,
        route: &Route,
        claim: &Claim,
        acceptance: Acceptance,
    ) {
        let metrics = config.route_metrics(route);
        metrics.record(RouteEvent::SuspectedDuplicate);

        let tally = match acceptance {
            Acceptance::Doubtful => &metrics.tally.doubtful_duplicates,
            Acceptance::Presumed => &metrics.tally.suspected_duplicates,
        };
        let earlier_count = tally.inc();

        // A route's first doubtful pair and its first presumed one are always logged, so that
        // `oncegate report --log` finds every affected route.
        let is_within_limit = self.warnings.allow();
        if is_within_limit || earlier_count == 0 {
            tracing::warn!(
                target: SUSPECTED_LOG_TARGET, record_id = %claim.id, route = %route.name,
                mode = route.policy.mode.as_str(), doubtful = acceptance == Acceptance::Doubtful,
                "suspected duplicate: the same key and request executed again under another \
                 credential; {SUSPECTED_REMEDY}"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::{Ending::*, *};

    const RETENTION: Duration = Duration::from_millis(1000);

    /// Adds an execution that ran during the milliseconds in `time`. Returns whether it is a
    /// suspected duplicate.
    fn add(
        table: &RecentExecutions,
        request: u64,
        record: u8,
        time: Range<u64>,
        ending: Ending,
    ) -> bool {
        let execution = Execution {
            request: RequestHash(table.hasher.hash_one(request)),
            record_id_prefix: [record; 4],
            ended_at: WallMillis(time.end),
            ending,
            acceptance: Acceptance::Presumed,
        };

        let pair_acceptance = table.insert(execution, WallMillis(time.start), RETENTION);
        pair_acceptance.is_some()
    }

    #[test]
    fn second_execution_is_suspected_by_record_time_and_outcome() {
        let request = 7;
        let other_request = 8;

        // The first execution has record 1, and ends at 20. The columns are its ending; the record,
        // time and ending of the second execution; and whether that one is suspected.
        for (first, record, time, second, expected) in [
            (Succeeded, 2, 30..40, Succeeded, true),
            (Unknown, 2, 30..40, Succeeded, true),
            (Succeeded, 1, 30..40, Succeeded, false),
            (Succeeded, 2, 1019..1030, Succeeded, true),
            (Succeeded, 2, 1020..1030, Succeeded, false),
            (Succeeded, 2, 20..40, Unknown, false),
            (Succeeded, 2, 5..40, Unknown, true),
            (Unknown, 2, 5..40, Unknown, false),
            (Unknown, 2, 30..40, Unconfirmed, true),
            (Unconfirmed, 2, 30..40, Unconfirmed, false),
            (Unconfirmed, 2, 5..40, Unknown, true),
        ] {
            let table = RecentExecutions::new();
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
        let table = RecentExecutions::new();
        for request in 0..200_000 {
            assert!(!add(&table, request, first_record, 0..0, Succeeded));
        }

        let capacities = table.buckets.iter().map(|bucket| bucket.lock().capacity());
        let table_bytes = capacities.sum::<usize>() * size_of::<Execution>();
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
