//! Enforces `upstream.max_connections`, and shares it between routes.
//!
//! Each route has a *reserve* of a tenth of the limit. Beyond that, all routes draw on one *common*
//! part, whose size lets a single route reach three quarters of the limit. Routes whose requests
//! hang thus leave some permits for the others: three of them hold 192, 25 and 25 of 256.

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
pub struct UpstreamPermit {
    _permits: Arc<(OwnedSemaphorePermit, Option<OwnedSemaphorePermit>)>,
}

impl Permits {
    pub(super) fn new(limit: usize) -> Self {
        let reserve_size = limit / 10;
        let [total, common] =
            [limit, limit - limit / 4 - reserve_size].map(|size| Arc::new(Semaphore::new(size)));
        Self {
            total,
            common,
            reserves: Mutex::default(),
            reserve_size,
        }
    }

    /// See [`super::Upstream::acquire_permit`]. Never returns `None`, because the semaphores are
    /// never closed.
    pub(super) async fn acquire(&self, route: Option<&RouteName>) -> Option<UpstreamPermit> {
        let mut share = None;
        if let Some(route) = route.filter(|_| self.reserve_size > 0) {
            let new_reserve = || Arc::new(Semaphore::new(self.reserve_size));
            let reserve = Arc::clone(
                self.reserves
                    .lock()
                    .entry(route.clone())
                    .or_insert_with(new_reserve),
            );
            share = tokio::select! {
                biased;
                permit = reserve.acquire_owned() => permit.ok(),
                permit = Arc::clone(&self.common).acquire_owned() => permit.ok(),
            };
        }
        let permit = Arc::clone(&self.total).acquire_owned().await.ok()?;
        Some(UpstreamPermit {
            _permits: Arc::new((permit, share)),
        })
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    fn take_all(permits: &Permits, route: Option<&str>) -> Vec<UpstreamPermit> {
        let route = route.map(|name| RouteName(name.into()));
        std::iter::from_fn(|| permits.acquire(route.as_ref()).now_or_never().flatten()).collect()
    }

    #[test]
    fn one_route_gets_three_quarters_and_two_leave_some_for_a_third() {
        for limit in 10..=300 {
            let permits = Permits::new(limit);
            let held = ["a", "b", "c", "d"].map(|route| take_all(&permits, Some(route)));
            let counts = held.each_ref().map(Vec::len);
            assert!(
                counts[0] * 4 >= limit * 3 && counts[2] > 0,
                "{counts:?} of {limit}"
            );
            assert_eq!(
                counts.iter().sum::<usize>() + take_all(&permits, None).len(),
                limit
            );
            assert!(limit != 256 || counts == [192, 25, 25, 14], "{counts:?}");
        }
    }

    #[test]
    fn small_limit_is_not_shared() {
        assert_eq!(take_all(&Permits::new(9), Some("a")).len(), 9);
    }

    #[test]
    fn waiter_takes_a_permit_from_its_reserve_or_the_common_part() {
        for releasing_route in 0..2 {
            let (permits, route) = (Permits::new(20), RouteName("b".into()));
            let mut held = ["a", "b"].map(|route| take_all(&permits, Some(route)));
            let mut waiter = Box::pin(permits.acquire(Some(&route)));
            assert!((&mut waiter).now_or_never().is_none());
            held[releasing_route].pop();
            assert!(waiter.now_or_never().flatten().is_some());
        }
    }
}
