//! Renews a claim's lease during the upstream call, and tracks when the store last confirmed it.

use std::{
    convert::Infallible,
    future::poll_fn,
    pin::Pin,
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    task::Poll,
    time::Duration,
};

use super::persist;
use crate::{
    idempotency::{Claim, Expect, SwapResult},
    proxy::{acquire::HeldClaim, inflight::InFlightGuard},
    runtime::{boot_time::BootTime, boxed::boxed},
    store::{Store, StoreError},
    telemetry::metrics::RouteMetrics,
};

/// The lease on one claim.
pub(crate) struct Lease<'a> {
    store: &'a dyn Store,
    claim: &'a Claim,
    route_metrics: &'a RouteMetrics,
    in_flight: &'a InFlightGuard,
    /// When the last acknowledged claim or renewal was sent, in milliseconds since boot. The lease cannot have started
    /// earlier.
    confirmed_at: AtomicU64,
    /// Whether a write for this claim is pending or was never acknowledged, so that it could be applied later.
    delayed_write: AtomicBool,
    renewing: AtomicBool,
}

impl<'a> Lease<'a> {
    pub(crate) fn new(store: &'a dyn Store, held: &'a HeldClaim, route_metrics: &'a RouteMetrics) -> Self {
        Self {
            store,
            claim: &held.claim,
            route_metrics,
            in_flight: &held.in_flight,
            confirmed_at: AtomicU64::new(held.sent_at.as_millis()),
            delayed_write: AtomicBool::new(held.delayed_write),
            renewing: AtomicBool::new(false),
        }
    }

    /// Returns whether less than half the lease has passed since the last confirmation, so that sending the request is
    /// safe. This detects a process that was paused after claiming.
    pub(crate) fn is_fresh(&self) -> bool {
        self.confirmed_at().elapsed() < self.claim.lease / 2
    }

    /// Returns when the last acknowledged claim or renewal was sent.
    pub(crate) fn confirmed_at(&self) -> BootTime {
        BootTime::from_millis(self.confirmed_at.load(Relaxed))
    }

    /// Returns whether an earlier write could recreate the claim after a release.
    pub(crate) fn may_have_delayed_write(&self) -> bool {
        self.delayed_write.load(Relaxed)
    }

    /// Renews three times per lease period, and whenever another request calls `renew_now`. Run this concurrently with
    /// the upstream call.
    pub(crate) async fn renew_forever(&self) -> Infallible {
        let interval = self.claim.lease / 3;
        let mut delay = interval;
        loop {
            tokio::select! {
                () = tokio::time::sleep(delay) => {}
                () = self.in_flight.state().renewal_requested() => {}
            }
            self.renewing.store(true, Relaxed);
            // Boxed because most calls finish before the first renewal.
            let renewal = boxed(|| self.renew()).await;
            self.renewing.store(false, Relaxed);
            delay = match renewal {
                Renewal::Renewed => interval,
                Renewal::Failed => (interval / 4).max(Duration::from_millis(50)),
                // An expired claim cannot be renewed, although its owner can still store an outcome.
                Renewal::Lost => Duration::MAX,
            };
        }
    }

    /// Polls `renewals` until any renewal in progress completes, which takes at most one store timeout. Its result must
    /// be processed before the outcome is written.
    pub(crate) async fn finish_pending_renewal(&self, mut renewals: Pin<&mut impl Future<Output = Infallible>>) {
        poll_fn(|cx| {
            if self.renewing.load(Relaxed)
                && let Poll::Ready(never) = renewals.as_mut().poll(cx)
            {
                match never {}
            }
            if self.renewing.load(Relaxed) { Poll::Pending } else { Poll::Ready(()) }
        })
        .await;
    }

    async fn renew(&self) -> Renewal {
        let sent_at = BootTime::now();
        let before = self.delayed_write.swap(true, Relaxed);
        let renewed = self.store.swap(&self.claim.id, Expect::HeldBy(self.claim.token), &self.claim.renew()).await;
        if !matches!(renewed, Err(StoreError::Indeterminate(_))) {
            self.delayed_write.store(before, Relaxed);
        }
        match renewed {
            Ok(SwapResult::Applied) => {
                self.confirmed_at.store(sent_at.as_millis(), Relaxed);
                self.in_flight.state().confirm_renewal();
                Renewal::Renewed
            }
            Ok(SwapResult::Recreated) => {
                self.confirmed_at.store(sent_at.as_millis(), Relaxed);
                self.route_metrics.record_recreation();
                tracing::error!(
                    record_id = %self.claim.id, route = %self.claim.route,
                    "renewal recreated a missing claim: either the store lost data, possibly including other keys, \
                     or an operator released the key during execution"
                );
                self.in_flight.state().confirm_renewal();
                Renewal::Renewed
            }
            Ok(SwapResult::Conflict { current }) => {
                self.route_metrics.record_lease_lost();
                let (record_id, route) = (&self.claim.id, &self.claim.route);
                match current {
                    Some(current) if current.record.token == self.claim.token => tracing::warn!(
                        %record_id, %route,
                        "lease expired during execution; retries see an unknown outcome until the response arrives"
                    ),
                    Some(current) => {
                        self.in_flight.mark_claim_lost();
                        tracing::warn!(%record_id, %route, "claim was taken over or resolved during execution");
                        persist::check_for_data_loss(self.store, self.claim, self.confirmed_at(), &current.record)
                            .await;
                    }
                    // The store declines to recreate a missing claim only if an operator released it.
                    None => {
                        self.in_flight.mark_claim_lost();
                        tracing::warn!(
                            %record_id, %route,
                            "an operator released the key during execution; the lease is no longer renewed"
                        );
                    }
                }
                Renewal::Lost
            }
            Err(error) => {
                tracing::warn!(record_id = %self.claim.id, %error, "failed to renew a lease; retrying");
                Renewal::Failed
            }
        }
    }
}

enum Renewal {
    Renewed,
    Failed,
    Lost,
}

#[cfg(test)]
mod tests;
