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

use http::HeaderMap;
use oncegate_core::{
    idempotency::{
        Caller, Claim, Disposition, Fingerprint, IdempotencyKey, Policy, WallMillis,
        policy::{Mode, StatusClass},
        record::response::is_success,
    },
    routes::Route,
};
use parking_lot::Mutex;

use super::ConfigSnapshot;
use crate::{
    report::{SUSPECTED_LOG_TARGET, SUSPECTED_REMEDY},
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
    ending: Ending,
    is_redirected: bool,
}

/// How strongly two executions suggest a duplicate, from weakest to strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Suspicion {
    /// One of them got a 3xx. That can be a success, or a refusal that leads to a login page.
    Redirected,
    /// Nothing suggests that the API refused either of them.
    Accepted,
}

impl Suspicion {
    fn of(first: &Execution, second: &Execution) -> Self {
        if first.is_redirected || second.is_redirected {
            Self::Redirected
        } else {
            Self::Accepted
        }
    }
}

/// How an execution that may have had an effect has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ending {
    /// The response was a stored 2xx or 3xx.
    Succeeded,
    /// The status was that of a success, but the route recognizes errors by the body, which shadow
    /// mode does not read.
    Unconfirmed,
    /// There was no response, or its status is in `outcome.unknown`.
    Unknown,
}

impl Ending {
    /// Returns `None` if the API reported an error. That is often an expired credential, after
    /// which a retry with a new one is no sign of a duplicate.
    fn of(policy: &Policy, disposition: &Disposition) -> Option<Self> {
        match disposition {
            Disposition::Release => None,
            Disposition::Complete(response) => {
                if !response.status.is_some_and(is_success) {
                    return None;
                }

                if policy.mode == Mode::Shadow && policy.outcome_reads_body() {
                    Some(Self::Unconfirmed)
                } else {
                    Some(Self::Succeeded)
                }
            }
            Disposition::Unknown { response, .. } => {
                let Some(status) = response.as_ref().and_then(|response| response.status) else {
                    return Some(Self::Unknown);
                };

                // Headers never decide whether a status is stored.
                match policy.outcome.class(status, &HeaderMap::new()) {
                    // Only `outcome.unknown_if` leaves the outcome of such a status unknown.
                    StatusClass::Store => None,
                    StatusClass::Release | StatusClass::Unknown => Some(Self::Unknown),
                }
            }
        }
    }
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
        let Some(ending) = Ending::of(&route.policy, disposition) else {
            return;
        };

        let [a, b, c, d, ..] = claim.id.0;
        let execution = Execution {
            request,
            record: [a, b, c, d],
            ended_at: timestamp::now(),
            ending,
            is_redirected: is_redirected(disposition),
        };
        let Some(suspicion) = self.insert(execution, claim.started_at, claim.retention) else {
            return;
        };

        let metrics = config.route_metrics(route);
        metrics.record(RouteEvent::SuspectedDuplicate);
        let tally = match suspicion {
            Suspicion::Redirected => &metrics.tally.redirected_duplicates,
            Suspicion::Accepted => &metrics.tally.suspected_duplicates,
        };
        let earlier_count = tally.inc();

        // A route's first one is always logged, so that `oncegate report --log` finds every
        // affected route.
        let is_within_limit = self.warnings.allow();
        if is_within_limit || earlier_count == 0 {
            tracing::warn!(
                target: SUSPECTED_LOG_TARGET, record_id = %claim.id, route = %route.name,
                mode = route.policy.mode.as_str(), redirected = suspicion == Suspicion::Redirected,
                "suspected duplicate: the same key and request executed again under another \
                 credential; {SUSPECTED_REMEDY}"
            );
        }
    }

    /// Adds `new`. Returns a suspicion if it seems to repeat an earlier execution under another
    /// record ID.
    fn insert(
        &self,
        new: Execution,
        started_at: WallMillis,
        retention: Duration,
    ) -> Option<Suspicion> {
        use Ending::{Succeeded, Unconfirmed, Unknown};

        let is_duplicate = |old: &Execution| {
            let age = Duration::from_millis(started_at.0.saturating_sub(old.ended_at.0));
            if old.request != new.request || old.record == new.record || age >= retention {
                return false;
            }

            match (old.ending, new.ending) {
                (Succeeded | Unknown, Succeeded | Unconfirmed) => true,
                // An attempt that hangs often ends after its retry has succeeded.
                (Succeeded | Unconfirmed, Unknown) => old.ended_at.0 > started_at.0,
                (Unconfirmed, Succeeded | Unconfirmed) | (Unknown, Unknown) => false,
            }
        };

        let mut bucket = self.buckets[new.request.0 as usize % BUCKETS].lock();
        let duplicates = bucket.iter().filter(|old| is_duplicate(old));
        let strongest = duplicates.map(|old| Suspicion::of(old, &new)).max();

        if bucket.len() == BUCKET_SIZE {
            bucket.pop_front();
        }
        bucket.push_back(new);
        strongest
    }
}

fn is_redirected(disposition: &Disposition) -> bool {
    let response = match disposition {
        Disposition::Complete(response) => Some(response),
        Disposition::Unknown { response, .. } => response.as_ref(),
        Disposition::Release => None,
    };

    let status = response.and_then(|response| response.status);
    status.is_some_and(|status| status.is_redirection())
}

#[cfg(test)]
mod tests {
    use super::{Ending::*, *};

    const RETENTION: Duration = Duration::from_millis(1000);

    /// Adds an execution that ran during the milliseconds in `time`.
    fn add(
        table: &RecentExecutions,
        request: u64,
        record: u8,
        time: [u64; 2],
        ending: Ending,
    ) -> bool {
        let (request, ended_at) = (
            RequestHash(table.hasher.hash_one(request)),
            WallMillis(time[1]),
        );
        let execution = Execution {
            request,
            record: [record; 4],
            ended_at,
            ending,
            is_redirected: false,
        };
        table
            .insert(execution, WallMillis(time[0]), RETENTION)
            .is_some()
    }

    #[test]
    fn second_execution_is_suspected_by_record_time_and_outcome() {
        // The first execution has record 1, and ends at 20.
        for (first, record, time, second, expected) in [
            (Succeeded, 2, [30, 40], Succeeded, true),
            (Unknown, 2, [30, 40], Succeeded, true),
            (Succeeded, 1, [30, 40], Succeeded, false),
            (Succeeded, 2, [1019, 1030], Succeeded, true),
            (Succeeded, 2, [1020, 1030], Succeeded, false),
            (Succeeded, 2, [20, 40], Unknown, false),
            (Succeeded, 2, [5, 40], Unknown, true),
            (Unknown, 2, [5, 40], Unknown, false),
            (Unknown, 2, [30, 40], Unconfirmed, true),
            (Unconfirmed, 2, [30, 40], Unconfirmed, false),
            (Unconfirmed, 2, [5, 40], Unknown, true),
        ] {
            let table = RecentExecutions::new();
            assert!(!add(&table, 7, 1, [10, 20], first));
            assert!(!add(&table, 8, record, time, second));
            assert_eq!(
                add(&table, 7, record, time, second),
                expected,
                "{first:?} {record} {time:?}"
            );
        }
    }

    #[test]
    fn table_has_a_fixed_size_and_keeps_the_latest_executions() {
        let table = RecentExecutions::new();
        (0..200_000).for_each(|request| assert!(!add(&table, request, 1, [0, 0], Succeeded)));
        let slots: usize = table
            .buckets
            .iter()
            .map(|bucket| bucket.lock().capacity())
            .sum();
        assert_eq!(slots * size_of::<Execution>(), 1536 << 10);
        let found = |requests: std::ops::Range<u64>| {
            requests
                .filter(|&n| add(&table, n, 2, [0, 0], Succeeded))
                .count()
        };
        assert!(found(150_000..151_000) > 900);
        assert_eq!(found(0..1000), 0);
    }
}
