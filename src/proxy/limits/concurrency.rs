//! Limits what each route does at the same time.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    sync::Arc,
};

use oncegate_core::idempotency::{NotStored, RouteName};
use parking_lot::Mutex;

/// The `limit` that disables a [`RouteLimiter`], as in `max_executions = 0`.
pub(in crate::proxy) const UNLIMITED: usize = 0;

/// A semaphore for each route. Routes without a limit are counted too, because a reload may add
/// one.
#[derive(Debug, Default)]
pub(in crate::proxy) struct RouteLimiter {
    /// The number of permits in use, for each route that has any.
    permits: Mutex<BTreeMap<Arc<str>, usize>>,
}

#[derive(Debug)]
#[must_use]
pub(in crate::proxy) struct RoutePermit {
    limiter: Arc<RouteLimiter>,
    route: RouteName,
}

impl RouteLimiter {
    pub(in crate::proxy) fn try_acquire(
        self: &Arc<Self>,
        route: &RouteName,
        limit: usize,
    ) -> Option<RoutePermit> {
        let mut permits = self.permits.lock();
        let count = permits.entry(Arc::clone(&route.0)).or_default();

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

    pub(in crate::proxy) fn is_full(&self, route: &RouteName, limit: usize) -> bool {
        if limit == UNLIMITED {
            return false;
        }

        let permits = self.permits.lock();
        permits.get(&route.0).is_some_and(|count| *count >= limit)
    }
}

impl Drop for RoutePermit {
    fn drop(&mut self) {
        let mut permits = self.limiter.permits.lock();
        if let Entry::Occupied(mut count) = permits.entry(Arc::clone(&self.route.0)) {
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
pub(in crate::proxy) struct AbandonedLimiter {
    /// Responses whose body was still incomplete 100 ms after their head.
    slow: Arc<RouteLimiter>,
    /// Responses whose body is too large to be buffered.
    large: Arc<RouteLimiter>,
}

impl AbandonedLimiter {
    /// Returns a permit unless `route` already has `limit` abandoned responses of the same kind.
    /// `reason` selects the kind: `Streamed` means slow, and every other value means large.
    pub(in crate::proxy) fn try_acquire(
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
}
