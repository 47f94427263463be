//! Holds a protected request while the upstream is down (`upstream.try_duration`).
//!
//! The request has no claim meanwhile, so nothing needs to be undone however the wait ends.

use std::{pin::pin, time::Duration};

use futures_util::FutureExt;
use oncegate_core::{
    idempotency::{Rejection, protocol::acquire::Need},
    routes::Route,
};
use tokio::time::{Instant, timeout};

use crate::{
    proxy::{
        access_log::AccessLog,
        request::{RequestContext, ticket::Ticket},
    },
    runtime::shutdown::Phase,
    telemetry::metrics::{GaugeGuard, Limit},
};

impl RequestContext {
    /// Waits until the request may use the upstream, its `try_duration` ends or `max_wait` passes.
    /// [`Self::upstream_access`] then shows whether it may.
    ///
    /// # Errors
    /// Returns `Draining` when the listener closes. Returns `UpstreamUnreachable` if the request
    /// has no time left, a limit forbids waiting, or the client closes its connection.
    pub(super) async fn wait_for_upstream(
        &self,
        route: &Route,
        need: Need,
        max_wait: Duration,
        access: &mut AccessLog,
    ) -> Result<(), Rejection> {
        let Some(ticket) = &self.ticket else {
            return Err(Rejection::UpstreamUnreachable);
        };

        let started = Instant::now();
        let deadline = ticket.arrived + self.config.upstream.settings().try_duration;
        let time_left = deadline.saturating_duration_since(started);

        // A request without time can still be a trial that is due, but gets only one chance.
        if time_left.is_zero() && ticket.has_queued() {
            return Err(Rejection::UpstreamUnreachable);
        }
        ticket.queue();

        let result = tokio::select! {
            biased;
            () = self.proxy.shutdown.reached(Phase::Draining) => Err(Rejection::Draining),
            () = self.client.closed() => Err(Rejection::UpstreamUnreachable),
            result = self.wait_in_queue(ticket, route, need, time_left.min(max_wait)) => result,
        };
        access.timings.waited += started.elapsed();

        // A close behind unread data is noticed only at intervals, so this looks once more.
        if self.client.closed().now_or_never().is_some() {
            return Err(Rejection::UpstreamUnreachable);
        }
        result
    }

    async fn wait_in_queue(
        &self,
        ticket: &Ticket,
        route: &Route,
        need: Need,
        max_wait: Duration,
    ) -> Result<(), Rejection> {
        let Self { proxy, config, .. } = self;

        let mut resumed = pin!(self.resume(ticket, route, need));
        if resumed.as_mut().now_or_never().is_some() {
            return Ok(());
        }
        if max_wait.is_zero() || !ticket.availability().admits_waiter(ticket.arrived) {
            return Err(Rejection::UpstreamUnreachable);
        }

        let limit_reached = || {
            proxy.metrics.limits_reached.inc(Limit::Waiters);
            Rejection::UpstreamUnreachable
        };
        let waiter = proxy.in_flight.count_waiter(config.settings.waiters);
        let _waiter = waiter.ok_or_else(limit_reached)?;
        let _gauge = GaugeGuard::increment(&config.route_metrics(route).waiting);

        tokio::select! {
            _ = timeout(max_wait, resumed) => Ok(()),
            // When memory is low, the request gives up so that its buffered body is freed.
            () = proxy.memory.pressure() => Err(limit_reached()),
        }
    }

    /// Waits for a slot and for a place under the route's `max_executions`.
    async fn resume(&self, ticket: &Ticket, route: &Route, need: Need) {
        let next_slot = || ticket.availability().slot(ticket.arrived, need);
        let limiter = &self.proxy.execution_limiter;
        let mut next_permit = pin!(limiter.acquire(&route.name, route.policy.max_executions));

        let slot = next_slot().await;
        if let Some(permit) = next_permit.as_mut().now_or_never() {
            return ticket.resume(slot, permit);
        }

        // The waiters of a full route must not keep the slots from those of other routes.
        drop(slot);
        let permit = next_permit.await;
        ticket.resume(next_slot().await, permit);
    }
}
