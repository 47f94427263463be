//! Limits that keep one route or caller from using up the proxy or the store:
//!
//! - [`RouteLimiter`] and [`AbandonedLimiter`] limit what each route does at the same time.
//! - [`NewKeyLimiter`] limits each caller's rate of new keys.
//! - [`refuses_new_keys`] and [`omit_response`] reserve store space.
//!
//! # Reserved store space
//!
//! Anyone can create records, because oncegate does not know which credentials the upstream
//! accepts. The last part of the store is therefore reserved for operations on configured routes,
//! by rules that apply in stages before the store is full. None of them releases a key or affects
//! an existing record.
//!
//! | Store usage | Rule |
//! |---|---|
//! | 60% | A large error response is stored as its status only. |
//! | 70% | Low-priority requests cannot claim new keys. |
//! | 75% | Any large response to a low-priority request is stored as its status only. |
//!
//! Here a response is *large* if it exceeds 4 KiB. A request has *low priority* if it matches no
//! route or a shadow route, while an enforcing `[[route]]` exists.

use std::{
    collections::{HashMap, hash_map::Entry},
    sync::Arc,
    time::Duration,
};

use http::StatusCode;
use oncegate_core::{
    idempotency::{
        Disposition, NotStored, Overload, RouteName, StoredBody, identity::caller::CallerTag,
    },
    routes::{Route, RouteTable},
};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{store::Store, telemetry::LogLimiter};

/// The `limit` that disables a [`RouteLimiter`], as in `max_executions = 0`.
pub(super) const UNLIMITED: usize = 0;

/// The value of `limits.new_keys_per_caller` that disables the limit.
const UNLIMITED_NEW_KEYS: u32 = 0;

/// A semaphore for each route. For example, one limiter counts the running executions
/// (`max_executions`), and another the duplicates that wait for an execution to end.
///
/// Routes without a limit are counted too, because a reload may add one.
#[derive(Debug, Default)]
pub(super) struct RouteLimiter {
    /// The number of permits in use, for each route that has any.
    permits: Mutex<HashMap<RouteName, usize>>,
}

/// Counts as one towards its route's limit until dropped.
#[derive(Debug)]
#[must_use]
pub(super) struct RoutePermit {
    limiter: Arc<RouteLimiter>,
    route: RouteName,
}

impl RouteLimiter {
    /// Returns a permit unless `route` already has `limit` of them.
    pub(super) fn try_acquire(
        self: &Arc<Self>,
        route: &RouteName,
        limit: usize,
    ) -> Option<RoutePermit> {
        let mut permits = self.permits.lock();
        let count = permits.entry(route.clone()).or_default();

        // A new entry has count 0 and never takes this branch, so no empty entry is leaked.
        if limit != UNLIMITED && *count >= limit {
            return None;
        }

        *count += 1;
        Some(RoutePermit {
            limiter: Arc::clone(self),
            route: route.clone(),
        })
    }

    /// Returns whether `try_acquire` would currently fail.
    pub(super) fn is_full(&self, route: &RouteName, limit: usize) -> bool {
        if limit == UNLIMITED {
            return false;
        }

        let permits = self.permits.lock();
        permits.get(route).is_some_and(|count| *count >= limit)
    }
}

impl Drop for RoutePermit {
    fn drop(&mut self) {
        let mut permits = self.limiter.permits.lock();
        if let Entry::Occupied(mut count) = permits.entry(self.route.clone()) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}

/// Limits each route's *abandoned* responses, which are still read from the upstream after their
/// client has disconnected. Slow responses may never end, so they are counted apart from large
/// ones, whose permits they would otherwise use up.
#[derive(Debug, Default)]
pub(super) struct AbandonedLimiter {
    /// Responses whose body arrives too slowly to be buffered before it is forwarded.
    slow: Arc<RouteLimiter>,
    /// Responses whose body is too large to be buffered.
    large: Arc<RouteLimiter>,
}

impl AbandonedLimiter {
    /// Returns a permit unless `route` already has `limit` abandoned responses of the same kind.
    /// The `reason` is `Streamed` for a slow response, and any other counts as a large one.
    pub(super) fn try_acquire(
        &self,
        route: &RouteName,
        reason: NotStored,
        limit: usize,
    ) -> Option<RoutePermit> {
        let limiter = match reason {
            NotStored::Streamed => &self.slow,
            NotStored::TooLarge | NotStored::Broken | NotStored::Resolved => &self.large,
        };
        limiter.try_acquire(route, limit)
    }
}

/// Enforces `limits.new_keys_per_caller`, unless it is 0, with a token bucket for each caller. A
/// new key takes one token, and a bucket holds one second's worth of them.
///
/// Buckets are keyed by caller tag, a hash of the full credentials. If they were keyed by the
/// subject of an unverified JWT, anyone could empty another caller's bucket.
#[derive(Debug, Default)]
pub(super) struct NewKeyLimiter {
    callers: Mutex<HashMap<CallerTag, Bucket>>,
    /// When [`Self::sweep_if_due`] last evicted buckets. This is locked after `callers`.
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
    fn full(limit: u32, now: Instant) -> Self {
        Self {
            tokens: f64::from(limit),
            updated: now,
        }
    }

    /// Returns the bucket as it is at `now`, if it gains `limit` tokens per second.
    #[must_use]
    fn refilled(self, limit: u32, now: Instant) -> Self {
        let limit = f64::from(limit);
        let gained = self.idle_time(now).as_secs_f64() * limit;
        Self {
            tokens: (self.tokens + gained).min(limit),
            updated: now,
        }
    }

    fn has_token(self) -> bool {
        self.tokens >= 1.0
    }

    fn idle_time(self, now: Instant) -> Duration {
        now.saturating_duration_since(self.updated)
    }
}

impl NewKeyLimiter {
    /// Returns whether `caller` has a token available, without consuming it.
    pub(super) fn has_capacity(&self, caller: CallerTag, limit: u32, now: Instant) -> bool {
        if limit == UNLIMITED_NEW_KEYS {
            return true;
        }

        let callers = self.callers.lock();
        match callers.get(&caller) {
            Some(bucket) => bucket.refilled(limit, now).has_token(),
            None => true,
        }
    }

    /// Consumes one token. Returns `false` if `caller` has none left.
    #[must_use]
    pub(super) fn try_consume(&self, caller: CallerTag, limit: u32, now: Instant) -> bool {
        if limit == UNLIMITED_NEW_KEYS {
            return true;
        }

        let mut callers = self.callers.lock();
        if callers.len() >= MAX_CALLERS {
            self.sweep_if_due(&mut callers, now);
        }
        if callers.len() >= MAX_CALLERS && !callers.contains_key(&caller) {
            return true;
        }

        let bucket = callers.entry(caller).or_insert(Bucket::full(limit, now));
        *bucket = bucket.refilled(limit, now);
        if !bucket.has_token() {
            return false;
        }
        bucket.tokens -= 1.0;
        true
    }

    /// Evicts the buckets that have refilled. A sweep visits every bucket, so it runs at most once
    /// per [`FULL_AFTER`], even if the table stays full.
    fn sweep_if_due(&self, callers: &mut HashMap<CallerTag, Bucket>, now: Instant) {
        let mut last_sweep = self.last_sweep.lock();
        if last_sweep.is_some_and(|last| now.saturating_duration_since(last) < FULL_AFTER) {
            return;
        }

        *last_sweep = Some(now);
        callers.retain(|_, bucket| bucket.idle_time(now) < FULL_AFTER);
    }
}

/// Logs which limit was reached, at most once per minute for each limit.
pub(super) fn log_overload(overload: Overload, route: &RouteName) {
    type OncePerMinute = LogLimiter<60>;
    static BODY_MEMORY: OncePerMinute = LogLimiter::new();
    static CONNECTIONS: OncePerMinute = LogLimiter::new();
    static STALE_CLAIMS: OncePerMinute = LogLimiter::new();
    static EXECUTIONS: OncePerMinute = LogLimiter::new();
    static NEW_KEYS: OncePerMinute = LogLimiter::new();
    static STORE_SPACE: OncePerMinute = LogLimiter::new();

    let (limiter, setting) = match overload {
        Overload::BodyMemory => (&BODY_MEMORY, "limits.body_memory"),
        Overload::UpstreamConnections => (&CONNECTIONS, "upstream.max_connections"),
        Overload::StaleClaims => (
            &STALE_CLAIMS,
            "none: the proxy or store is too slow to use a claim within half its lease",
        ),
        Overload::Executions => (&EXECUTIONS, "max_executions"),
        Overload::NewKeys => (&NEW_KEYS, "limits.new_keys_per_caller"),
        Overload::StoreSpace => (
            &STORE_SPACE,
            "maxmemory or store.max_size: the rest is reserved for configured routes",
        ),
    };

    if limiter.allow() {
        tracing::warn!(
            %route, setting,
            "limit reached; rejecting requests with 503 overloaded (logged once per minute)"
        );
    }
}

/// Once this fraction of the store is in use, large error responses are stored as their status
/// only.
const OMIT_ERRORS_RATIO: f64 = 0.6;
/// From this ratio, low-priority requests cannot claim new keys.
const REFUSE_LOW_PRIORITY_RATIO: f64 = 0.7;
/// From this ratio, large responses to low-priority requests are stored as their status only.
/// Thousands of them may already be running when [`REFUSE_LOW_PRIORITY_RATIO`] is reached.
const OMIT_LOW_PRIORITY_RATIO: f64 = 0.75;
/// A response up to this size is always stored. A typical API error is smaller, and a typical error
/// page is larger.
const MAX_SMALL_RESPONSE_BYTES: usize = 4 << 10;

/// Returns whether new keys on `route` must be refused to leave room for the configured routes.
pub(super) fn refuses_new_keys(store: &Store, routes: &RouteTable, route: &Route) -> bool {
    if !has_low_priority(routes, route) {
        return false;
    }

    // During a suspension, the store refuses the claim itself. The request is then handled like any
    // other during that suspension, and not as an overload.
    let usage = store.usage();
    usage.ratio >= REFUSE_LOW_PRIORITY_RATIO && !usage.is_suspended
}

/// Reduces the response in `disposition`, the outcome that is about to be stored, to its status if
/// it is large and the store is short of space. Returns whether it did.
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

    let is_error = response
        .status
        .is_some_and(|status| status >= StatusCode::BAD_REQUEST);
    let omit_from_ratio = if is_error {
        OMIT_ERRORS_RATIO
    } else if has_low_priority(routes, route) {
        OMIT_LOW_PRIORITY_RATIO
    } else {
        return false;
    };

    let is_large = response.size() > MAX_SMALL_RESPONSE_BYTES;
    if is_large && store.usage().ratio >= omit_from_ratio {
        response.headers.clear();
        response.body = StoredBody::NotStored(NotStored::TooLarge);
        return true;
    }
    false
}

/// Returns whether `route` is a shadow route or `[defaults]`, which gets the requests that match no
/// `[[route]]`. Neither has low priority unless there is an enforcing route to reserve space for.
fn has_low_priority(routes: &RouteTable, route: &Route) -> bool {
    let is_defaults = route.index == routes.defaults.index;
    if route.is_enforcing() && !is_defaults {
        return false;
    }
    routes.routes.iter().any(|other| other.is_enforcing())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permits_are_counted_per_route_and_released() {
        const LIMIT: usize = 2;
        let executions = Arc::new(RouteLimiter::default());
        let route = RouteName::from("a");
        let other_route = RouteName::from("b");

        let first = executions.try_acquire(&route, LIMIT).unwrap();
        let second = executions.try_acquire(&route, LIMIT).unwrap();
        assert!(executions.is_full(&route, LIMIT));
        assert!(executions.try_acquire(&route, LIMIT).is_none());
        assert!(!executions.is_full(&other_route, LIMIT));
        assert!(executions.try_acquire(&other_route, LIMIT).is_some());

        drop(first);
        assert!(!executions.is_full(&route, LIMIT));
        let third = executions.try_acquire(&route, LIMIT).unwrap();

        drop((second, third));
        assert!(
            executions.permits.lock().is_empty(),
            "idle routes must be removed"
        );
    }

    #[test]
    fn new_limit_applies_to_running_executions() {
        let executions = Arc::new(RouteLimiter::default());
        let route = RouteName::from("a");
        let running: Vec<_> = (0..5)
            .map(|_| executions.try_acquire(&route, UNLIMITED).unwrap())
            .collect();

        assert!(!executions.is_full(&route, UNLIMITED));
        assert!(executions.is_full(&route, 5));
        assert!(executions.try_acquire(&route, 5).is_none());

        drop(running);
        assert!(executions.try_acquire(&route, 1).is_some());
    }

    fn caller(number: usize) -> CallerTag {
        let bytes = number.to_be_bytes();
        let mut tag = [0; 32];
        tag[..bytes.len()].copy_from_slice(&bytes);
        CallerTag(tag)
    }

    #[test]
    fn new_keys_are_rate_limited_per_caller() {
        const PER_SECOND: u32 = 3;
        let limiter = NewKeyLimiter::default();
        let start = Instant::now();
        let after = |millis| start + Duration::from_millis(millis);
        let has_capacity_at = |millis| limiter.has_capacity(caller(1), PER_SECOND, after(millis));
        let consume_at = |millis| limiter.try_consume(caller(1), PER_SECOND, after(millis));

        for _ in 0..PER_SECOND {
            assert!(has_capacity_at(0));
            assert!(consume_at(0));
        }
        assert!(!has_capacity_at(0));
        assert!(!consume_at(0));
        assert!(
            limiter.has_capacity(caller(2), PER_SECOND, start),
            "other callers must be unaffected"
        );

        // One token refills every 333 ms. A rejected attempt consumes none.
        assert!(!consume_at(300));
        assert!(consume_at(340));
        assert!(!has_capacity_at(341));

        // The burst size is one second's worth of tokens.
        for attempt in 1..=10 {
            assert_eq!(consume_at(60_000), attempt <= PER_SECOND);
        }
    }

    #[test]
    fn capacity_check_and_zero_limit_create_no_bucket() {
        let limiter = NewKeyLimiter::default();
        let now = Instant::now();

        for _ in 0..10 {
            assert!(limiter.has_capacity(caller(1), 1, now));
        }
        assert!(limiter.callers.lock().is_empty());

        for _ in 0..10 {
            assert!(limiter.try_consume(caller(1), UNLIMITED_NEW_KEYS, now));
        }
        assert!(
            limiter.callers.lock().is_empty(),
            "no bucket is needed without a limit"
        );
    }

    #[test]
    fn bucket_count_is_bounded() {
        let limiter = NewKeyLimiter::default();
        let start = Instant::now();

        for number in 0..MAX_CALLERS + 10 {
            assert!(limiter.try_consume(caller(number), 1, start));
        }
        assert_eq!(limiter.callers.lock().len(), MAX_CALLERS);
        assert!(
            !limiter.try_consume(caller(7), 1, start),
            "tracked callers must still be limited"
        );

        // Buckets that have refilled are evicted.
        let later = start + Duration::from_secs(2);
        assert!(limiter.try_consume(caller(MAX_CALLERS), 1, later));
        assert_eq!(limiter.callers.lock().len(), 1);
    }

    #[test]
    fn full_table_is_swept_once_per_second_and_admits_other_callers() {
        let limiter = NewKeyLimiter::default();
        let start = Instant::now();
        for number in 0..MAX_CALLERS {
            assert!(limiter.try_consume(caller(number), 1, start));
        }

        // The sweep at 900 ms finds no refilled bucket, and the next one is not due before 1900 ms.
        let other_caller = caller(usize::MAX);
        for (millis, buckets) in [(900, MAX_CALLERS), (1100, MAX_CALLERS), (1900, 1)] {
            let now = start + Duration::from_millis(millis);
            assert!(limiter.try_consume(other_caller, 1, now));
            assert_eq!(limiter.callers.lock().len(), buckets, "after {millis} ms");
        }
    }
}
