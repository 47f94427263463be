//! Renews a claim's lease during the upstream call, and tracks when the store last confirmed it. A
//! renewal also recreates the claim if the store has lost its record.

use std::{
    pin::Pin,
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use oncegate_core::idempotency::{Claim, Expect, StoredRecord, SwapResult};

use crate::{
    proxy::protect::inflight::InFlightGuard,
    runtime::boot_time::BootTime,
    store::{Store, StoreError},
    telemetry::metrics::{RouteEvent, RouteMetrics},
};

pub(super) const RENEWALS_PER_LEASE: u32 = 3;

const RETRIES_PER_INTERVAL: u32 = 4;

const MIN_RETRY_DELAY: Duration = Duration::from_millis(50);

/// A delay that never ends, and so stops the periodic renewals.
const NEVER: Duration = Duration::MAX;

pub(super) struct Lease {
    duration: Duration,
    /// When the last acknowledged claim or renewal was sent, in milliseconds since boot. The store
    /// starts the lease when it applies the write, which cannot be earlier. An age that is measured
    /// from here is therefore never too low.
    confirmed_at: AtomicU64,
    delayed_write: AtomicBool,
}

impl Lease {
    /// Creates the lease for a claim that is sent to the store no earlier than `sent_at`.
    pub(super) fn new(duration: Duration, sent_at: BootTime) -> Self {
        Self {
            duration,
            confirmed_at: AtomicU64::new(sent_at.as_millis()),
            delayed_write: AtomicBool::new(false),
        }
    }

    /// Returns whether less than half the lease has passed since the last confirmation, so that
    /// sending the request is safe. This detects a process that was paused after claiming.
    pub(super) fn is_fresh(&self) -> bool {
        let confirmed_at = BootTime::from_millis(self.confirmed_at.load(Relaxed));
        confirmed_at.elapsed() < self.duration / 2
    }

    fn confirm(&self, sent_at: BootTime) {
        self.confirmed_at.store(sent_at.as_millis(), Relaxed);
    }

    pub(super) fn may_have_delayed_write(&self) -> bool {
        self.delayed_write.load(Relaxed)
    }

    pub(super) fn set_delayed_write(&self) {
        self.delayed_write.store(true, Relaxed);
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Renewal {
    Renewed,
    /// The store returned an error. A later attempt may succeed.
    Failed,
    /// The lease has expired, or the claim was replaced or deleted.
    Lost,
}

pub(super) struct Renewer<'a> {
    pub(super) store: &'a Store,
    pub(super) claim: &'a Claim,
    pub(super) lease: &'a Lease,
    pub(super) route_metrics: &'a RouteMetrics,
    pub(super) in_flight: &'a InFlightGuard,
}

impl Renewer<'_> {
    /// Runs `work`, the upstream call and its classification, and returns its output. Meanwhile it
    /// renews the lease three times per lease period, and whenever a concurrent retry asks for it.
    pub(super) async fn renew_during<T>(&self, mut work: Pin<&mut impl Future<Output = T>>) -> T {
        let interval = self.claim.lease / RENEWALS_PER_LEASE;
        let mut delay = interval;

        loop {
            tokio::select! {
                biased;
                output = &mut work => return output,
                () = tokio::time::sleep(delay) => {}
                () = self.in_flight.state().renewal_requested() => {}
            }

            // Most upstream calls finish before the first renewal, so the renewal's future is boxed
            // to keep this one small.
            let mut renewing = Box::pin(self.renew());
            let renewal = tokio::select! {
                renewal = &mut renewing => renewal,
                output = &mut work => {
                    // The renewal must end before the outcome is written. A renewal recreates a
                    // missing claim, so one that arrived after a release would undo it. The wait
                    // takes at most one store timeout.
                    renewing.await;
                    return output;
                }
            };

            delay = match renewal {
                Renewal::Renewed => interval,
                Renewal::Failed => (interval / RETRIES_PER_INTERVAL).max(MIN_RETRY_DELAY),
                // An expired or replaced claim cannot be renewed, so the periodic renewals stop.
                // The loop still waits for `work`, whose outcome may yet be stored.
                Renewal::Lost => NEVER,
            };
        }
    }

    /// Writes one renewal. A success is recorded twice: in `lease` for [`Lease::is_fresh`], and in
    /// `in_flight` to wake the concurrent retries that asked for it.
    async fn renew(&self) -> Renewal {
        let claim = self.claim;
        let expect = Expect::HeldBy(claim.token);

        let sent_at = BootTime::now();
        let result = self.store.swap(&claim.id, expect, &claim.renew()).await;

        match result {
            Ok(SwapResult::Applied) => {
                self.lease.confirm(sent_at);
                self.in_flight.state().confirm_renewal();
                Renewal::Renewed
            }
            Ok(SwapResult::Recreated) => {
                self.lease.confirm(sent_at);
                self.report_recreation();
                self.in_flight.state().confirm_renewal();
                Renewal::Renewed
            }
            Ok(SwapResult::Conflict { current }) => {
                self.report_lost_lease(current.as_ref());
                Renewal::Lost
            }
            Err(error) => {
                // After this error, such as a timeout, the store may still apply the renewal.
                if let StoreError::Indeterminate(_) = error {
                    self.lease.set_delayed_write();
                }
                tracing::warn!(record_id = %claim.id, %error, "failed to renew a lease; retrying");
                Renewal::Failed
            }
        }
    }

    fn report_recreation(&self) {
        self.route_metrics.record(RouteEvent::Recreation);
        tracing::error!(
            record_id = %self.claim.id, route = %self.claim.route,
            "renewal recreated a missing claim: either the store lost data, possibly including \
             other keys, or an operator released the key during execution"
        );
    }

    /// Reports a renewal that the store has refused. `current` is the record that it has now. If
    /// that is no longer this claim, the waiting concurrent retries are woken to read the record
    /// again.
    fn report_lost_lease(&self, current: Option<&StoredRecord>) {
        self.route_metrics.record(RouteEvent::LeaseLost);

        let record_id = &self.claim.id;
        let route = &self.claim.route;
        match current {
            Some(current) if current.record.token == self.claim.token => tracing::warn!(
                %record_id, %route,
                "lease expired during execution; retries see an unknown outcome until the response \
                 arrives"
            ),
            Some(_) => {
                self.in_flight.mark_claim_lost();
                tracing::warn!(
                    %record_id, %route,
                    "claim was taken over or resolved during execution"
                );
            }
            // A missing claim is normally recreated. The store refuses that only if it has a
            // tombstone for the token, which an operator's release leaves.
            None => {
                self.in_flight.mark_claim_lost();
                tracing::warn!(
                    %record_id, %route,
                    "an operator released the key during execution; the lease is no longer renewed"
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, time::Duration};

    use oncegate_core::idempotency::{
        CallerTag, ClaimRequest, ClaimToken, Fingerprint, RecordId, RouteName, WallMillis,
    };

    use super::*;
    use crate::{
        proxy::protect::{
            claim::tests::time_ago,
            inflight::{ClaimKind, InFlightTable},
        },
        store,
        telemetry::metrics::Metrics,
    };

    const LEASE: Duration = Duration::from_secs(30);

    fn claim() -> Claim {
        let request = ClaimRequest {
            id: RecordId([1; 32]),
            fingerprint: Fingerprint([3; 32]),
            caller: CallerTag([4; 32]),
            other_headers: None,
            sender: None,
            route: RouteName::from("r"),
            started_at: WallMillis(0),
            details: None,
            lease: LEASE,
            retention: 100 * LEASE,
            window: None,
            upload_time: Duration::ZERO,
        };
        request.to_claim(ClaimToken([2; 16]), None)
    }

    /// Stores [`claim`], then renews it with `token`.
    async fn renew(lease: &Lease, token: ClaimToken) -> Renewal {
        let store = store::open(&store::tests::settings()).await.unwrap();
        let stored = claim();
        let write = stored.acquire();
        store
            .swap(&stored.id, Expect::Absent, &write)
            .await
            .unwrap();

        let table = Arc::new(InFlightTable::default());
        let in_flight = table.register(stored.id, ClaimKind::New).unwrap();

        let renewer = Renewer {
            store: &store,
            claim: &Claim { token, ..claim() },
            lease,
            route_metrics: &Metrics::new().no_route(),
            in_flight: &in_flight,
        };
        renewer.renew().await
    }

    #[test]
    fn lease_is_fresh_for_half_its_duration() {
        let half = LEASE / 2;
        let almost_half = half - Duration::from_secs(1);

        assert!(Lease::new(LEASE, time_ago(almost_half)).is_fresh());
        assert!(!Lease::new(LEASE, time_ago(half)).is_fresh());
    }

    #[tokio::test]
    async fn only_successful_renewal_refreshes_lease() {
        let lease = Lease::new(LEASE, time_ago(LEASE));

        let other_token = ClaimToken([9; 16]);
        assert_eq!(renew(&lease, other_token).await, Renewal::Lost);
        assert!(!lease.is_fresh());

        assert_eq!(renew(&lease, claim().token).await, Renewal::Renewed);
        assert!(lease.is_fresh());
    }

    #[tokio::test]
    async fn delayed_write_flag_survives_renewal() {
        let lease = Lease::new(LEASE, BootTime::now());
        assert!(!lease.may_have_delayed_write());

        lease.set_delayed_write();
        assert_eq!(renew(&lease, claim().token).await, Renewal::Renewed);

        assert!(lease.may_have_delayed_write());
    }
}
