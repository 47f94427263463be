//! Holds a protected request while the upstream is down (`upstream.try_duration`).
//!
//! The request has no claim meanwhile, so nothing needs to be undone however the wait ends.

use std::{pin::pin, sync::Arc, time::Duration};

use futures_util::FutureExt;
use oncegate_core::idempotency::{Rejection, protocol::acquire::UpstreamNeed};
use tokio::time::{Instant, timeout};

use crate::{
    proxy::{access_log::AccessLog, request::RequestContext},
    runtime::shutdown::Phase,
    telemetry::metrics::{GaugeGuard, Limit},
    upstream::{Availability, WaitState},
};

impl RequestContext {
    /// Waits until the request may go on, its `try_duration` ends or `max_wait` passes, and returns
    /// the state that follows `before`. In the last two cases, the upstream may still be down.
    ///
    /// # Errors
    /// Returns `Draining` when the listener closes. Returns `UpstreamUnreachable` if the request
    /// has no time left, a limit forbids waiting, or the client closes its connection.
    pub(super) async fn wait_for_upstream(
        &self,
        before: WaitState,
        need: UpstreamNeed,
        max_wait: Duration,
        access: &mut AccessLog,
    ) -> Result<WaitState, Rejection> {
        let upstream = &self.config.upstream;
        let Some(availability) = upstream.availability() else {
            return Err(Rejection::UpstreamUnreachable);
        };

        let (arrived, started) = (self.inbound.arrived, Instant::now());
        let deadline = arrived + upstream.settings().try_duration;
        let time_left = deadline.saturating_duration_since(started);

        // A request without time can still be a trial that is due, but gets only one chance.
        if time_left.is_zero() && before.has_waited() {
            return Err(Rejection::UpstreamUnreachable);
        }
        // A trial that this request cannot use goes to another one.
        drop(before);

        let max_wait = max_wait.min(time_left);
        let result = tokio::select! {
            biased;
            () = self.proxy.shutdown.reached(Phase::Draining) => Err(Rejection::Draining),
            () = self.client.closed() => Err(Rejection::UpstreamUnreachable),
            result = self.wait_in_queue(availability, arrived, need, max_wait) => result,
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
        availability: &Arc<Availability>,
        arrived: Instant,
        need: UpstreamNeed,
        max_wait: Duration,
    ) -> Result<WaitState, Rejection> {
        let Self { proxy, config, .. } = self;

        // A trial that is due needs no wait, so no limit applies to it.
        let mut waiting = pin!(availability.wait(arrived, need));
        if let Some(state) = waiting.as_mut().now_or_never() {
            return Ok(state);
        }
        if max_wait.is_zero() || !availability.admits_waiter(arrived) {
            return Err(Rejection::UpstreamUnreachable);
        }

        let limit_reached = || {
            proxy.metrics.limits_reached.inc(Limit::Waiters);
            Rejection::UpstreamUnreachable
        };
        let waiter = proxy.in_flight.count_waiter(config.settings.waiters);
        let _waiter = waiter.ok_or_else(limit_reached)?;
        let _gauge = GaugeGuard::increment(&config.route_metrics(self.route()).waiting);

        tokio::select! {
            state = timeout(max_wait, waiting) => Ok(state.unwrap_or(WaitState::Resumed)),
            // When memory is low, the request gives up so that its buffered body is freed.
            () = proxy.memory.pressure() => Err(limit_reached()),
        }
    }
}
