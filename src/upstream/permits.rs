//! Enforces `upstream.max_connections`, and shares it between routes.
//!
//! A *permit* is the right to have one request running at the upstream. Each route has a *reserve*
//! of a tenth of the permits. Beyond that, all routes draw on one *common* part, whose size lets a
//! single route reach three quarters of the limit.
//!
//! For example, a limit of 256 gives reserves of 25 and a common part of 167. A route whose
//! requests hang holds at most 25 + 167 = 192 permits. Two more such routes hold 25 each, which
//! still leaves 14 for the others.

use std::{collections::HashMap, sync::Arc};

use oncegate_core::idempotency::RouteName;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

#[derive(Debug)]
pub(super) struct Permits {
    /// The hard limit. Every request needs one of these, because the reserves of many routes can
    /// add up to more.
    total: Arc<Semaphore>,
    common: Arc<Semaphore>,
    reserves: Mutex<HashMap<RouteName, Arc<Semaphore>>>,
    /// Zero if the limit is too small to share.
    reserve_size: usize,
}

/// A permit counted against `upstream.max_connections`. It is released when the last clone is
/// dropped.
#[derive(Clone, Debug)]
#[must_use]
pub struct UpstreamPermit {
    _held: Arc<HeldPermits>,
}

#[derive(Debug)]
struct HeldPermits {
    _total: OwnedSemaphorePermit,
    /// A permit from the route's reserve or from the common part. `None` if `acquire` was given
    /// no route, or the limit is too small to share.
    _share: Option<OwnedSemaphorePermit>,
}

impl Permits {
    pub(super) fn new(limit: usize) -> Self {
        let reserve_size = limit / 10;
        let max_per_route = limit - limit / 4;
        let common_size = max_per_route - reserve_size;

        Self {
            total: Arc::new(Semaphore::new(limit)),
            common: Arc::new(Semaphore::new(common_size)),
            reserves: Mutex::default(),
            reserve_size,
        }
    }

    /// Waits for a permit within the share of `route`, or for any free one if `route` is `None`.
    /// Never returns `None`, because the semaphores are never closed.
    pub(super) async fn acquire(&self, route: Option<&RouteName>) -> Option<UpstreamPermit> {
        let mut share = None;
        if let Some(route) = route
            && self.reserve_size > 0
        {
            let reserve = self.reserve_of(route);
            // Take whichever is available first. If both are, `biased` chooses the reserve, which
            // leaves the common part to other routes.
            share = tokio::select! {
                biased;
                permit = reserve.acquire_owned() => permit.ok(),
                permit = Arc::clone(&self.common).acquire_owned() => permit.ok(),
            };
        }

        let total = Arc::clone(&self.total).acquire_owned().await.ok()?;
        let held = HeldPermits {
            _total: total,
            _share: share,
        };
        Some(UpstreamPermit {
            _held: Arc::new(held),
        })
    }

    fn reserve_of(&self, route: &RouteName) -> Arc<Semaphore> {
        let mut reserves = self.reserves.lock();
        let reserve = reserves
            .entry(route.clone())
            .or_insert_with(|| Arc::new(Semaphore::new(self.reserve_size)));
        Arc::clone(reserve)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    /// Acquires permits until the next one would have to wait.
    fn take_all(permits: &Permits, route: Option<&str>) -> Vec<UpstreamPermit> {
        let route = route.map(|name| RouteName(name.into()));
        let try_acquire = || permits.acquire(route.as_ref()).now_or_never().flatten();
        std::iter::from_fn(try_acquire).collect()
    }

    #[test]
    fn one_route_gets_three_quarters_and_two_leave_some_for_a_third() {
        for limit in 10..=300 {
            let permits = Permits::new(limit);

            let held = ["a", "b", "c", "d"].map(|route| take_all(&permits, Some(route)));
            let left_over = take_all(&permits, None).len();

            let counts = held.each_ref().map(Vec::len);
            let [first, _, third, _] = counts;
            assert!(first * 4 >= limit * 3, "{counts:?} of {limit}");
            assert!(third > 0, "{counts:?} of {limit}");
            assert_eq!(counts.iter().sum::<usize>() + left_over, limit);
            if limit == 256 {
                assert_eq!(counts, [192, 25, 25, 14]);
            }
        }
    }

    #[test]
    fn small_limit_is_not_shared() {
        assert_eq!(take_all(&Permits::new(9), Some("a")).len(), 9);
    }

    #[test]
    fn waiter_takes_a_permit_from_its_reserve_or_the_common_part() {
        for frees_common_part in [true, false] {
            let permits = Permits::new(20);
            // The first route takes the whole common part, so the second gets only its reserve.
            let mut held_by_first = take_all(&permits, Some("a"));
            let mut held_by_second = take_all(&permits, Some("b"));

            let second_route = RouteName("b".into());
            let mut waiter = Box::pin(permits.acquire(Some(&second_route)));
            assert!((&mut waiter).now_or_never().is_none());

            if frees_common_part {
                held_by_first.pop();
            } else {
                held_by_second.pop();
            }
            assert!(waiter.now_or_never().flatten().is_some());
        }
    }
}
