//! Limits the *waiters*, which are requests that wait for another one with the same key.

use crate::proxy::{
    limits::{RoutePermit, UNLIMITED},
    protect::{inflight::Waiter, operation::Operation},
    request::RequestContext,
};

/// The registration of a waiter. Dropping it frees the request's place under all three limits.
pub(super) struct Waiting<'a> {
    /// Counts this request among the waiters of its key and of the process, and wakes it.
    pub(super) waiter: Waiter<'a>,
    /// Counts this request among the waiters of its route.
    _permit: RoutePermit,
}

impl<'a> Waiting<'a> {
    /// Returns `None` if the route, the key or the whole process has too many waiters.
    pub(super) fn try_start(operation: &'a Operation<'a>) -> Option<Self> {
        let RequestContext { proxy, config, .. } = operation.context;
        let route = operation.route;
        let max_total = config.settings.waiters;
        let max_per_key = config.settings.waiters_per_key;

        // Any route may use the first half of `limits.waiters`. After that, a route gets another
        // waiter only if it has fewer waiters than its `max_executions`. This leaves the second
        // half to the routes that have few.
        let max_per_route = if proxy.in_flight.waiters() < max_total / 2 {
            UNLIMITED
        } else {
            route.policy.max_executions
        };

        let permit = proxy
            .waiter_limiter
            .try_acquire(&route.name, max_per_route)?;
        let waiter =
            proxy
                .in_flight
                .add_waiter(operation.claim_request.id, max_per_key, max_total)?;
        Some(Self {
            waiter,
            _permit: permit,
        })
    }
}
