//! Notices a retry that executed again because its credential had changed.
//!
//! A refreshed token or session cookie makes a retry a new caller, with its own record. It cannot
//! be blocked, because two callers may really send the same key and request. A wrong `scope` causes
//! this again and again, so it is enough that each instance compares its own recent executions, in
//! memory.

use std::{
    collections::VecDeque,
    hash::{BuildHasher, RandomState},
    time::Duration,
};

use parking_lot::Mutex;

use super::ConfigSnapshot;
use crate::{
    idempotency::{Caller, Claim, Disposition, Fingerprint, IdempotencyKey, WallMillis},
    routes::{
        Route,
        report::{SUSPECTED_LOG_TARGET, SUSPECTED_REMEDY},
    },
    telemetry::{LogLimiter, metrics::RouteEvent, timestamp},
};

/// Each bucket keeps its latest executions. Together they take 1.5 MiB, and have 98% of the last
/// 50,000.
const BUCKETS: usize = 1024;
const BUCKET_SIZE: usize = 64;

/// A hash of a request's key and fingerprint, without its caller.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct RequestHash(u64);

/// An execution that has succeeded, or whose outcome is unknown.
#[derive(Clone, Copy)]
struct Execution {
    request: RequestHash,
    /// The start of the record ID.
    record: [u8; 4],
    ended_at: WallMillis,
    has_succeeded: bool,
}

/// This instance's recent executions.
pub(super) struct RecentExecutions {
    /// Randomly keyed, so that a client cannot choose a bucket. SHA-256 would cost several times as
    /// much.
    hasher: RandomState,
    buckets: Vec<Mutex<VecDeque<Execution>>>,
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
    /// caller is no sign of a retry: a verified caller keeps its ID, and all equal requests have
    /// the same `request-hash` key.
    pub(super) fn hash(
        &self,
        route: &Route,
        caller: &Caller,
        key: &IdempotencyKey,
        fingerprint: Fingerprint,
    ) -> Option<RequestHash> {
        // The mode is included because one caller has other record IDs in shadow mode.
        (!caller.is_verified() && !key.is_request_hash()).then(|| {
            RequestHash(
                self.hasher
                    .hash_one((route.policy.mode as u8, key, fingerprint)),
            )
        })
    }

    /// Remembers how the execution under `claim` has ended. Counts and logs it if it is a suspected
    /// duplicate.
    pub(super) fn record(
        &self,
        config: &ConfigSnapshot,
        route: &Route,
        request: RequestHash,
        claim: &Claim,
        disposition: &Disposition,
    ) {
        let has_succeeded = match disposition {
            Disposition::Complete(stored)
                if stored
                    .status
                    .is_some_and(|code| matches!(code.as_u16(), 200..400)) =>
            {
                true
            }
            Disposition::Unknown { .. } => false,
            Disposition::Complete(_) | Disposition::Release => return,
        };
        let [a, b, c, d, ..] = claim.id.0;
        let execution = Execution {
            request,
            record: [a, b, c, d],
            ended_at: timestamp::now(),
            has_succeeded,
        };
        if !self.insert(execution, claim.started_at, claim.retention) {
            return;
        }
        let metrics = config.route_metrics(route);
        metrics.record(RouteEvent::SuspectedDuplicate);
        // A route's first one is always logged, so that `oncegate report --log` finds every
        // affected route.
        if self.warnings.allow() || metrics.count(RouteEvent::SuspectedDuplicate) == 1 {
            tracing::warn!(
                target: SUSPECTED_LOG_TARGET, record_id = %claim.id, route = %route.name,
                mode = route.policy.mode.as_str(),
                "suspected duplicate: the same key and request executed again under another \
                 credential; {SUSPECTED_REMEDY}"
            );
        }
    }

    /// Adds `new`. Returns whether it and an earlier execution under another record ID are a
    /// suspected duplicate.
    fn insert(&self, new: Execution, started_at: WallMillis, retention: Duration) -> bool {
        let is_duplicate = |old: &Execution| {
            old.request == new.request
                && old.record != new.record
                && Duration::from_millis(started_at.0.saturating_sub(old.ended_at.0)) < retention
                // An attempt that hangs often ends after its retry has succeeded.
                && (new.has_succeeded || (old.has_succeeded && old.ended_at.0 > started_at.0))
        };
        let mut bucket = self.buckets[new.request.0 as usize % BUCKETS].lock();
        let is_suspected = bucket.iter().any(is_duplicate);
        if bucket.len() == BUCKET_SIZE {
            bucket.pop_front();
        }
        bucket.push_back(new);
        is_suspected
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RETENTION: Duration = Duration::from_millis(1000);

    /// Adds an execution that ran during the milliseconds in `time`.
    fn add(
        table: &RecentExecutions,
        request: u64,
        record: u8,
        time: [u64; 2],
        has_succeeded: bool,
    ) -> bool {
        let (request, ended_at) = (
            RequestHash(table.hasher.hash_one(request)),
            WallMillis(time[1]),
        );
        let execution = Execution {
            request,
            record: [record; 4],
            ended_at,
            has_succeeded,
        };
        table.insert(execution, WallMillis(time[0]), RETENTION)
    }

    #[test]
    fn second_execution_is_suspected_by_record_time_and_outcome() {
        // The first execution has record 1, and ends at 20.
        for (first_succeeded, record, time, second_succeeded, expected) in [
            (true, 2, [30, 40], true, true),
            (false, 2, [30, 40], true, true),
            (true, 1, [30, 40], true, false),
            (true, 2, [1019, 1030], true, true),
            (true, 2, [1020, 1030], true, false),
            (true, 2, [20, 40], false, false),
            (true, 2, [5, 40], false, true),
            (false, 2, [5, 40], false, false),
        ] {
            let table = RecentExecutions::new();
            assert!(!add(&table, 7, 1, [10, 20], first_succeeded));
            assert!(!add(&table, 8, record, time, second_succeeded));
            assert_eq!(
                add(&table, 7, record, time, second_succeeded),
                expected,
                "{first_succeeded} {record} {time:?}"
            );
        }
    }

    #[test]
    fn table_has_a_fixed_size_and_keeps_the_latest_executions() {
        let table = RecentExecutions::new();
        (0..200_000).for_each(|request| assert!(!add(&table, request, 1, [0, 0], true)));
        let slots: usize = table
            .buckets
            .iter()
            .map(|bucket| bucket.lock().capacity())
            .sum();
        assert_eq!(slots * size_of::<Execution>(), 1536 << 10);
        let found = |requests: std::ops::Range<u64>| {
            requests
                .filter(|&n| add(&table, n, 2, [0, 0], true))
                .count()
        };
        assert!(found(150_000..151_000) > 900);
        assert_eq!(found(0..1000), 0);
    }
}
