//! Limits on new operations: concurrent executions per route, the rate of new keys per caller, and
//! store space.
//!
//! Anyone can create records, because oncegate does not know which credentials the upstream
//! accepts. The last part of the store is therefore reserved for operations on configured routes,
//! by rules that apply in stages before the store is full. None of them releases a key or affects
//! an existing record.

use std::{
    collections::{HashMap, hash_map::Entry},
    sync::Arc,
    time::Duration,
};

use oncegate_core::{
    idempotency::{
        Disposition, NotStored, Overload, RouteName, StoredBody, identity::caller::CallerTag,
    },
    routes::{Route, RouteTable},
};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{store::Store, telemetry::LogLimiter};

/// The value of `max_executions` that disables the limit.
pub(super) const UNLIMITED: usize = 0;

/// Enforces `max_executions`. Routes without a limit are counted too, because a reload may add one.
#[derive(Debug, Default)]
pub(super) struct ExecutionLimiter {
    running: Mutex<HashMap<RouteName, usize>>,
}

/// Counts as one running execution until dropped.
#[derive(Debug)]
pub(super) struct ExecutionPermit {
    executions: Arc<ExecutionLimiter>,
    route: RouteName,
}

impl ExecutionLimiter {
    /// Returns a permit unless `route` already has `limit` executions.
    pub(super) fn try_acquire(
        self: &Arc<Self>,
        route: &RouteName,
        limit: usize,
    ) -> Option<ExecutionPermit> {
        let mut running = self.running.lock();
        let count = running.entry(route.clone()).or_default();
        // A new entry has count 0 and never takes this branch, so no empty entry is leaked.
        if limit != UNLIMITED && *count >= limit {
            return None;
        }
        *count += 1;
        Some(ExecutionPermit {
            executions: Arc::clone(self),
            route: route.clone(),
        })
    }

    /// Returns whether `try_acquire` would currently fail.
    pub(super) fn is_full(&self, route: &RouteName, limit: usize) -> bool {
        limit != UNLIMITED
            && self
                .running
                .lock()
                .get(route)
                .is_some_and(|count| *count >= limit)
    }
}

impl Drop for ExecutionPermit {
    fn drop(&mut self) {
        let mut running = self.executions.running.lock();
        if let Entry::Occupied(mut count) = running.entry(self.route.clone()) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}

/// Counts each route's responses that are still read after their client has disconnected. Slow
/// responses may never end, so they are counted apart from large ones.
#[derive(Debug, Default)]
pub(super) struct AbandonedLimiter {
    slow: Arc<ExecutionLimiter>,
    large: Arc<ExecutionLimiter>,
}

impl AbandonedLimiter {
    /// Returns a permit unless `route` already has `limit` responses that were not buffered for the
    /// same `reason`.
    pub(super) fn try_acquire(
        &self,
        route: &RouteName,
        reason: NotStored,
        limit: usize,
    ) -> Option<ExecutionPermit> {
        let limiter = if reason == NotStored::Streamed {
            &self.slow
        } else {
            &self.large
        };
        limiter.try_acquire(route, limit)
    }
}

/// Enforces `limits.new_keys_per_caller`, unless it is 0. Each caller has a bucket with one
/// second's worth of tokens.
///
/// Buckets are keyed by caller tag, a hash of the full credentials. If they were keyed by the
/// subject of an unverified JWT, anyone could empty another caller's bucket.
#[derive(Debug, Default)]
pub(super) struct NewKeyLimiter {
    callers: Mutex<HashMap<CallerTag, Bucket>>,
    /// When refilled buckets were last evicted. Locked after `callers`.
    last_sweep: Mutex<Option<Instant>>,
}

#[derive(Clone, Copy, Debug)]
struct Bucket {
    tokens: f64,
    updated: Instant,
}

/// A bucket unused for this long has refilled and can be evicted.
const FULL_AFTER: Duration = Duration::from_secs(1);

/// Maximum number of buckets; further callers are not limited. Reaching it takes this many
/// successful claims in one second, which exceeds the throughput of the stores.
const MAX_CALLERS: usize = 1 << 16;

impl Bucket {
    fn available(self, limit: f64, now: Instant) -> f64 {
        (self.tokens + now.saturating_duration_since(self.updated).as_secs_f64() * limit).min(limit)
    }
}

impl NewKeyLimiter {
    /// Returns whether `caller` has a token available, without consuming it.
    pub(super) fn has_capacity(&self, caller: CallerTag, limit: u32, now: Instant) -> bool {
        limit == 0
            || self
                .callers
                .lock()
                .get(&caller)
                .is_none_or(|bucket| bucket.available(limit.into(), now) >= 1.0)
    }

    /// Consumes one token. Returns `false` if `caller` has none left.
    pub(super) fn try_consume(&self, caller: CallerTag, limit: u32, now: Instant) -> bool {
        if limit == 0 {
            return true;
        }
        let limit = f64::from(limit);
        let mut callers = self.callers.lock();
        if callers.len() >= MAX_CALLERS {
            // A sweep visits every bucket, so a table that stays full must not cause one per
            // request.
            let mut last_sweep = self.last_sweep.lock();
            if last_sweep.is_none_or(|last| now.saturating_duration_since(last) >= FULL_AFTER) {
                *last_sweep = Some(now);
                callers
                    .retain(|_, bucket| now.saturating_duration_since(bucket.updated) < FULL_AFTER);
            }
            if callers.len() >= MAX_CALLERS && !callers.contains_key(&caller) {
                return true;
            }
        }
        let bucket = callers.entry(caller).or_insert(Bucket {
            tokens: limit,
            updated: now,
        });
        let available = bucket.available(limit, now);
        let allowed = available >= 1.0;
        *bucket = Bucket {
            tokens: if allowed { available - 1.0 } else { available },
            updated: now,
        };
        allowed
    }
}

/// Logs which limit was reached, at most once per minute for each limit.
pub(super) fn log_overload(overload: Overload, route: &RouteName) {
    static LIMITERS: [LogLimiter<60>; 6] = [const { LogLimiter::new() }; 6];
    let (index, setting) = match overload {
        Overload::BodyMemory => (0, "limits.body_memory"),
        Overload::UpstreamConnections => (1, "upstream.max_connections"),
        Overload::StaleClaims => (
            2,
            "none: the proxy or store is too slow to use a claim within half its lease",
        ),
        Overload::Executions => (3, "max_executions"),
        Overload::NewKeys => (4, "limits.new_keys_per_caller"),
        Overload::StoreSpace => (
            5,
            "maxmemory or store.max_size: the rest is reserved for configured routes",
        ),
    };
    if LIMITERS[index].allow() {
        tracing::warn!(
            %route, setting,
            "limit reached; rejecting requests with 503 overloaded (logged once per minute)"
        );
    }
}

/// Once this fraction of the store is in use, large error responses are stored as their status
/// only.
const OMIT_ERRORS_RATIO: f64 = 0.6;
/// From this ratio, low-priority requests (which match no route, or a shadow route) cannot claim
/// new keys.
const RESERVE_RATIO: f64 = 0.7;
/// From this ratio, large responses to low-priority requests are stored as their status only.
/// Thousands of such requests may already be running when [`RESERVE_RATIO`] is reached.
const OMIT_UNMATCHED_RATIO: f64 = 0.75;
/// Enough for a typical API error, and less than a typical error page.
const MAX_SMALL_RESPONSE_BYTES: usize = 4 << 10;

/// Returns whether new keys on `route` must be refused to leave room for the configured routes.
pub(super) fn refuses_new_keys(store: &Store, routes: &RouteTable, route: &Route) -> bool {
    if !has_low_priority(routes, route) {
        return false;
    }
    // If the store has suspended all new claims, let it refuse this one too, so that `store_down`
    // applies.
    let usage = store.usage();
    usage.ratio >= RESERVE_RATIO && !usage.is_suspended
}

/// Reduces a large response to its status if the store is short of space. Returns whether it did.
pub(super) fn omit_response(
    store: &Store,
    routes: &RouteTable,
    route: &Route,
    disposition: &mut Disposition,
) -> bool {
    let (Disposition::Complete(response)
    | Disposition::Unknown {
        response: Some(response),
        ..
    }) = disposition
    else {
        return false;
    };
    let threshold = if response.status.is_some_and(|status| status.as_u16() >= 400) {
        OMIT_ERRORS_RATIO
    } else if has_low_priority(routes, route) {
        OMIT_UNMATCHED_RATIO
    } else {
        return false;
    };
    let is_omitted = response.size() > MAX_SMALL_RESPONSE_BYTES && store.usage().ratio >= threshold;
    if is_omitted {
        response.headers.clear();
        response.body = StoredBody::NotStored(NotStored::TooLarge);
    }
    is_omitted
}

/// Returns whether `route` is `[defaults]` or a shadow route, and there is an enforcing route to
/// reserve space for.
fn has_low_priority(routes: &RouteTable, route: &Route) -> bool {
    (route.index == routes.defaults.index || !route.is_enforcing())
        && routes.routes.iter().any(|other| other.is_enforcing())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn route(name: &str) -> RouteName {
        RouteName::from(name)
    }

    #[test]
    fn permits_are_counted_per_route_and_released() {
        let executions = Arc::new(ExecutionLimiter::default());
        let acquire = |name: &str, limit| executions.try_acquire(&route(name), limit);
        let first = acquire("a", 2).expect("first permit");
        let second = acquire("a", 2).expect("second permit");
        assert!(executions.is_full(&route("a"), 2) && acquire("a", 2).is_none());
        assert!(!executions.is_full(&route("b"), 2) && acquire("b", 2).is_some());
        drop(first);
        assert!(!executions.is_full(&route("a"), 2));
        let third = acquire("a", 2).expect("a permit was released");
        drop((second, third));
        assert!(
            executions.running.lock().is_empty(),
            "idle routes must be removed"
        );
    }

    #[test]
    fn new_limit_applies_to_running_executions() {
        let executions = Arc::new(ExecutionLimiter::default());
        let running: Vec<_> = (0..5)
            .map(|_| executions.try_acquire(&route("a"), 0).expect("no limit"))
            .collect();
        assert!(!executions.is_full(&route("a"), 0));
        assert!(
            executions.is_full(&route("a"), 5) && executions.try_acquire(&route("a"), 5).is_none()
        );
        drop(running);
        assert!(executions.try_acquire(&route("a"), 1).is_some());
    }

    fn caller(number: u32) -> CallerTag {
        let mut id = [0; 32];
        id[..4].copy_from_slice(&number.to_be_bytes());
        CallerTag(id)
    }

    #[test]
    fn new_keys_are_rate_limited_per_caller() {
        let (keys, start) = (NewKeyLimiter::default(), Instant::now());
        let at = |millis| start + Duration::from_millis(millis);
        for _ in 0..3 {
            assert!(
                keys.has_capacity(caller(1), 3, at(0)) && keys.try_consume(caller(1), 3, at(0))
            );
        }
        assert!(!keys.has_capacity(caller(1), 3, at(0)) && !keys.try_consume(caller(1), 3, at(0)));
        assert!(
            keys.has_capacity(caller(2), 3, at(0)),
            "other callers must be unaffected"
        );
        // One token refills every 333 ms. A rejected attempt consumes none.
        assert!(!keys.try_consume(caller(1), 3, at(300)));
        assert!(keys.try_consume(caller(1), 3, at(340)));
        assert!(!keys.has_capacity(caller(1), 3, at(341)));
        // The burst size is one second's worth of tokens.
        assert_eq!(
            (0..10)
                .filter(|_| keys.try_consume(caller(1), 3, at(60_000)))
                .count(),
            3
        );
    }

    #[test]
    fn capacity_check_and_zero_limit_create_no_bucket() {
        let (keys, now) = (NewKeyLimiter::default(), Instant::now());
        for _ in 0..10 {
            assert!(keys.has_capacity(caller(1), 1, now));
        }
        assert!(keys.callers.lock().is_empty());
        for _ in 0..10 {
            assert!(keys.try_consume(caller(1), 0, now));
        }
        assert!(
            keys.callers.lock().is_empty(),
            "no bucket is needed without a limit"
        );
    }

    #[test]
    fn bucket_count_is_bounded() {
        let (keys, start) = (NewKeyLimiter::default(), Instant::now());
        let max_callers = u32::try_from(MAX_CALLERS).expect("MAX_CALLERS fits in u32");
        for number in 0..max_callers + 10 {
            assert!(keys.try_consume(caller(number), 1, start));
        }
        assert_eq!(keys.callers.lock().len(), MAX_CALLERS);
        assert!(
            !keys.try_consume(caller(7), 1, start),
            "tracked callers must still be limited"
        );
        // Buckets that have refilled are evicted.
        assert!(keys.try_consume(caller(max_callers), 1, start + Duration::from_secs(2)));
        assert_eq!(keys.callers.lock().len(), 1);
    }

    #[test]
    fn full_table_is_swept_once_per_second_and_admits_other_callers() {
        let (keys, start) = (NewKeyLimiter::default(), Instant::now());
        (0..)
            .take(MAX_CALLERS)
            .for_each(|number| assert!(keys.try_consume(caller(number), 1, start)));
        for (millis, buckets) in [(900, MAX_CALLERS), (1100, MAX_CALLERS), (1900, 1)] {
            assert!(keys.try_consume(caller(u32::MAX), 1, start + Duration::from_millis(millis)));
            assert_eq!(keys.callers.lock().len(), buckets, "after {millis} ms");
        }
    }
}
