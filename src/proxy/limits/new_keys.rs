//! Enforces `limits.new_keys_per_caller` with a token bucket for each caller. A new key takes one
//! token, and a bucket holds one second's worth of them.

use std::{collections::HashMap, time::Duration};

use oncegate_core::idempotency::identity::caller::CallerTag;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The value of `limits.new_keys_per_caller` that disables the limit.
const UNLIMITED_NEW_KEYS: u32 = 0;

/// A bucket unused for this long has refilled and can be evicted.
const FULL_AFTER: Duration = Duration::from_secs(1);

/// The maximum number of buckets. Buckets are evicted only at this size, so new callers reach it at
/// any rate. A caller goes unlimited only if the eviction leaves no room, which takes this many
/// callers within about two seconds.
const MAX_CALLERS: usize = 1 << 16;

#[derive(Clone, Copy, Debug)]
struct Bucket {
    tokens: f64,
    updated: Instant,
}

impl Bucket {
    fn full(limit: u32, now: Instant) -> Self {
        Self {
            tokens: f64::from(limit),
            updated: now,
        }
    }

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

/// The buckets of all callers.
///
/// Buckets are keyed by caller tag, a hash of the full credentials. If they were keyed by the
/// subject of an unverified JWT, anyone could empty another caller's bucket.
#[derive(Debug, Default)]
pub(in crate::proxy) struct NewKeyLimiter {
    callers: Mutex<HashMap<CallerTag, Bucket>>,
    /// When [`Self::sweep_if_due`] last evicted buckets. This is locked after `callers`.
    last_sweep: Mutex<Option<Instant>>,
}

impl NewKeyLimiter {
    pub(in crate::proxy) fn has_capacity(
        &self,
        caller: CallerTag,
        limit: u32,
        now: Instant,
    ) -> bool {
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
    pub(in crate::proxy) fn try_consume(
        &self,
        caller: CallerTag,
        limit: u32,
        now: Instant,
    ) -> bool {
        if limit == UNLIMITED_NEW_KEYS {
            return true;
        }

        let mut callers = self.callers.lock();
        if callers.len() >= MAX_CALLERS {
            self.sweep_if_due(&mut callers, now);
        }

        // A caller for whose bucket there is still no room is not limited.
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

#[cfg(test)]
mod tests {
    use super::*;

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
