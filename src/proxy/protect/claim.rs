//! [`ClaimGuard`], the owner of a claim from before it is written until its outcome is stored.
//!
//! However its request ends, even if its future is dropped or panics, dropping the guard leaves the
//! record in a safe state.
//!
//! A *delayed write* is a write of the claim, or of a renewal, that got no reply and that the store
//! applies later. It can undo a release:
//!
//! 1. The write of the claim times out.
//! 2. The guard releases the claim. The store finds nothing to delete.
//! 3. The write from step 1 reaches the store, and creates a claim that nobody holds.
//!
//! The guard therefore notes each write that got no reply. After one, a release also goes through
//! `release_in_background`, which repeats it one lease later.

mod lease;
mod persist;

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use oncegate_core::{
    idempotency::{
        Claim, Disposition, Expect, Overload, StoreFailure, SwapResult, UnknownReason, Write,
        protocol::acquire::Event,
    },
    routes::Route,
};

use self::{
    lease::{Lease, Renewer},
    persist::release_in_background,
};
use super::inflight::{ClaimKind, InFlightGuard};
use crate::{
    proxy::{Proxy, body::Reservation, limits::RoutePermit, request::RequestContext},
    runtime::boot_time::BootTime,
    store::{
        StoreError,
        retry::{RetriedSwap, swap_with_retry},
    },
    telemetry::metrics::{RouteEvent, RouteMetrics},
};

/// Owns a claim and the resources that belong to it.
///
/// The normal sequence is [`write`](Self::write), [`register`](Self::register),
/// [`dispatch`](Self::dispatch) and [`finish`](Self::finish). Dropping the guard before `dispatch`
/// releases the claim, or restores the record that it took over. Dropping it between `dispatch` and
/// the end of `finish` stores an unknown outcome.
#[must_use]
pub(super) struct ClaimGuard {
    proxy: Arc<Proxy>,
    route_metrics: Arc<RouteMetrics>,
    store_timeout: Duration,
    claim: Claim,
    lease: Lease,
    in_flight: Option<InFlightGuard>,
    permit: Option<RoutePermit>,
    /// Whether dropping the guard must end the claim, because it is in the store or a delayed write
    /// could still put it there.
    needs_cleanup: bool,
    /// Whether the request may have been executed. This is atomic because renewals borrow the guard
    /// during the upstream call.
    is_dispatched: AtomicBool,
}

impl ClaimGuard {
    pub(super) fn new(context: &RequestContext, route: &Route, claim: Claim) -> Self {
        Self {
            proxy: Arc::clone(&context.proxy),
            route_metrics: Arc::clone(context.config.route_metrics(route)),
            store_timeout: context.config.settings.store_timeout,
            lease: Lease::new(claim.lease, BootTime::now()),
            claim,
            in_flight: None,
            permit: None,
            needs_cleanup: false,
            is_dispatched: AtomicBool::new(false),
        }
    }

    pub(super) fn claim(&self) -> &Claim {
        &self.claim
    }

    /// Writes the claim if the record is as `expect` says: absent, or the one that it takes over.
    /// After a timeout, or if the store is busy, the write is resent with the same token.
    ///
    /// The result is the next input of the `Acquire` state machine: [`Event::Done`] if the claim is
    /// now held, or [`Event::Found`] after a conflict.
    ///
    /// # Errors
    /// Fails if the store does, which may leave the claim written.
    pub(super) async fn write(&mut self, expect: Expect) -> Result<Event, StoreError> {
        // If this future is dropped during the swap, the claim may still be written.
        self.needs_cleanup = true;

        match self.swap(expect, &self.claim.acquire()).await {
            Ok(reply) => {
                let event = Event::from_claim(&self.claim, reply.swapped);

                // `reply` answers the last copy of the write. Even if that conflicted, an earlier
                // copy that timed out could still create the claim.
                let is_held = event == Event::Done;
                self.needs_cleanup = is_held || reply.delayed_write;
                if reply.delayed_write {
                    self.lease.set_delayed_write();
                }

                Ok(event)
            }
            Err(error) => {
                self.log_failed_claim(&error);

                self.needs_cleanup = may_have_written_claim(error.failure());
                // The error does not show whether a copy of the write is still in transit, so a
                // delayed write must be assumed.
                if self.needs_cleanup {
                    self.lease.set_delayed_write();
                }

                Err(error)
            }
        }
    }

    pub(super) fn ensure_permit(&mut self, context: &RequestContext) -> Result<(), Overload> {
        if self.permit.is_none() {
            self.permit = Some(context.route_permit()?);
        }
        Ok(())
    }

    /// Hands the permit to the execution's task, whose response may stream after the claim ends.
    pub(super) fn take_permit(&mut self) -> Option<RoutePermit> {
        self.permit.take()
    }

    /// Adds the claim to the in-flight table.
    ///
    /// Returns `false` if the key seemed to be new ([`ClaimKind::New`]), but the table has another
    /// holder of it. The store may have lost that holder's record, so this claim must not be used.
    #[must_use]
    pub(super) fn register(&mut self, kind: ClaimKind) -> bool {
        self.in_flight = self.proxy.in_flight.register(self.claim.id, kind);
        self.in_flight.is_some()
    }

    pub(super) async fn renew_during<T>(&self, work: Pin<&mut impl Future<Output = T>>) -> T {
        // An unregistered claim cannot be dispatched, so it needs no renewal.
        let Some(in_flight) = &self.in_flight else {
            return work.await;
        };

        let renewer = Renewer {
            store: &self.proxy.store,
            claim: &self.claim,
            lease: &self.lease,
            route_metrics: &self.route_metrics,
            in_flight,
        };
        renewer.renew_during(work).await
    }

    /// Returns whether the request may be sent, and if so, marks it as possibly executed. That
    /// requires a registered claim of whose lease more than half remains.
    ///
    /// Call this after connection checkout, just before each send. Checkout can be slow, and an
    /// expired claim may have been taken over by another request.
    #[must_use]
    pub(super) fn dispatch(&self) -> bool {
        debug_assert!(
            self.needs_cleanup,
            "a dispatched claim must be in the store"
        );

        let may_send = self.in_flight.is_some() && self.lease.is_fresh();

        // A later call that returns `false` does not reset the flag, because the request was sent
        // after the earlier call.
        if may_send {
            self.is_dispatched.store(true, Relaxed);
        }

        may_send
    }

    pub(super) fn is_dispatched(&self) -> bool {
        self.is_dispatched.load(Relaxed)
    }

    /// Releases a claim that was never dispatched. Unlike dropping the guard, this waits for the
    /// store, so that an immediate retry finds the key free.
    pub(super) async fn release(mut self: Box<Self>) {
        debug_assert!(
            !self.is_dispatched(),
            "only its outcome may end a dispatched claim"
        );

        // Other requests may use the permit while this one waits for the store.
        self.permit = None;

        let expect = Expect::HeldBy(self.claim.token);
        let released = self.swap(expect, &self.claim.release()).await;

        // If the claim may still exist or reappear, dropping the guard repeats the release.
        self.needs_cleanup = released.is_err() || self.lease.may_have_delayed_write();
    }

    /// Writes the outcome and returns whether the store has it. A failed write is retried in the
    /// background, where it continues to hold the response's memory `reservation`.
    pub(super) async fn finish(
        mut self: Box<Self>,
        disposition: Disposition,
        reservation: Option<Arc<Reservation>>,
    ) -> bool {
        if let Disposition::Unknown { reason, .. } = disposition {
            self.route_metrics.unknown.inc(reason);
        }

        // The write below may delete the record. A concurrent retry that finds no record while the
        // table says "executing" concludes that the store has lost it, so the table is updated
        // first.
        if let Some(in_flight) = &self.in_flight {
            in_flight.state().mark_persisting();
        }

        let write = self.claim.finish(disposition);
        self.assert_may_end_with(&write);

        let result = self.swap(Expect::HeldBy(self.claim.token), &write).await;
        // From here on, this function starts any retry itself, so `drop` has nothing to do.
        self.needs_cleanup = false;

        // A release is repeated if it failed, or if a delayed write could undo it.
        if write.is_release() && (result.is_err() || self.lease.may_have_delayed_write()) {
            release_in_background(&self.proxy, self.claim.clone());
        }

        match result {
            Ok(reply) => self.report_outcome_write(&write, reply),
            Err(error) => {
                tracing::error!(
                    record_id = %self.claim.id, route = %self.claim.route, %error,
                    "failed to store the outcome; retrying in the background"
                );
                // The retry of a release has been started above.
                if !write.is_release() {
                    self.retry_outcome_in_background(write, reservation);
                }
                false
            }
        }
    }

    /// Checks that `write` agrees with whether the request may have been sent. `Classifier` checks
    /// the reason for a release, because only it has the upstream's result.
    fn assert_may_end_with(&self, write: &Write) {
        debug_assert!(
            match write {
                Write::Complete(record) if record.state.is_cancelled() => !self.is_dispatched(),
                Write::Complete(_) | Write::MarkUnknown(_) => self.is_dispatched(),
                Write::Delete | Write::Restore(_) => true,
                Write::Claim(_) | Write::Renew(_) => false,
            },
            "only a dispatched claim may have an outcome, and it must not be cancelled"
        );
    }

    /// Returns whether the `write` of the outcome took effect. Counts and logs the two unusual
    /// cases: the write recreated a record that the store had lost, or the claim had been replaced.
    fn report_outcome_write(&self, write: &Write, reply: RetriedSwap) -> bool {
        match reply.swapped {
            SwapResult::Applied => true,
            SwapResult::Recreated => {
                self.route_metrics.record(RouteEvent::Recreation);
                persist::log_recreated(&self.claim);
                true
            }
            // A release that finds the claim gone has nothing left to do.
            SwapResult::Conflict { current } if write.is_already_released(current.as_ref()) => true,
            SwapResult::Conflict { current } => {
                self.route_metrics.record(RouteEvent::FenceRejection);
                persist::log_late_outcome(&self.claim, write, current.as_ref());
                false
            }
        }
    }

    /// Retries `write` in a background task. The key stays in the in-flight table until that task
    /// ends, so that `store_down = "bypass"` does not forward a concurrent retry.
    fn retry_outcome_in_background(&mut self, write: Write, reservation: Option<Arc<Reservation>>) {
        // The task keeps the response in memory, so all of it must count towards the budget.
        let reserved_bytes = reservation.as_deref().map_or(0, Reservation::bytes);
        let unreserved_bytes = write.response_size().saturating_sub(reserved_bytes);
        let retry_reservation = self
            .proxy
            .memory
            .reserve_for_background_write(unreserved_bytes);

        let in_flight = self.in_flight.take();
        let held_until_done = (reservation, retry_reservation, in_flight);
        persist::retry_in_background(&self.proxy, self.claim.clone(), write, held_until_done);
    }

    async fn swap(&self, expect: Expect, write: &Write) -> Result<RetriedSwap, StoreError> {
        let store = &self.proxy.store;
        swap_with_retry(store, &self.claim.id, expect, write, self.store_timeout).await
    }

    fn log_failed_claim(&self, error: &StoreError) {
        let record_id = &self.claim.id;

        match error.failure() {
            StoreFailure::Indeterminate => tracing::warn!(
                %record_id, %error,
                "store did not confirm a claim; releasing it in the background"
            ),
            StoreFailure::Unreadable => tracing::warn!(
                %record_id, %error,
                "cannot claim the key because its existing record is unreadable"
            ),
            StoreFailure::MemoryLimit => {
                tracing::debug!(%record_id, "stored response exceeds available `limits.body_memory`");
            }
            // The store logs these causes once, so a warning for each request would add nothing.
            StoreFailure::Unreachable | StoreFailure::Refused | StoreFailure::UnsafeClaim => {
                tracing::debug!(%record_id, %error, "store did not accept a claim");
            }
        }
    }
}

impl Drop for ClaimGuard {
    fn drop(&mut self) {
        if !self.needs_cleanup {
            return;
        }

        if !*self.is_dispatched.get_mut() {
            release_in_background(&self.proxy, self.claim.clone());
            return;
        }

        // The request may have been executed, and `finish` has not run to its end, for example
        // because the task has panicked.
        let reason = UnknownReason::InternalError;
        self.route_metrics.unknown.inc(reason);

        let write = self.claim.finish(Disposition::Unknown {
            reason,
            response: None,
        });

        self.retry_outcome_in_background(write, None);
    }
}

fn may_have_written_claim(failure: StoreFailure) -> bool {
    match failure {
        // An unsafe claim was written but must not be used, because the store may have lost an
        // earlier record of the key.
        StoreFailure::Indeterminate | StoreFailure::UnsafeClaim => true,
        StoreFailure::Unreachable
        | StoreFailure::Refused
        | StoreFailure::Unreadable
        | StoreFailure::MemoryLimit => false,
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::pin::pin;

    use futures_util::FutureExt;
    use oncegate_core::idempotency::{State, samples};
    use parking_lot::Mutex;
    use tokio::time::sleep;

    use super::*;
    use crate::{
        proxy::samples::{Fixture, head},
        store::{checks::suspension::SuspendReason, tests::Faults},
    };

    const UNKNOWN: Disposition = Disposition::Unknown {
        reason: UnknownReason::InternalError,
        response: None,
    };

    pub(in crate::proxy::protect) fn unreachable() -> StoreError {
        StoreError::Unreachable("a test".into())
    }

    fn no_reply() -> StoreError {
        StoreError::Indeterminate("a test".into())
    }

    pub(in crate::proxy::protect) fn time_ago(ago: Duration) -> BootTime {
        let ago_millis = u64::try_from(ago.as_millis()).unwrap();
        BootTime::from_millis(BootTime::now().as_millis() - ago_millis)
    }

    fn claim(fixture: &Fixture) -> Claim {
        samples::claim(1, &fixture.route().policy)
    }

    fn unwritten(fixture: &Fixture, claim: Claim) -> Box<ClaimGuard> {
        Box::new(ClaimGuard::new(&fixture.context, fixture.route(), claim))
    }

    pub(in crate::proxy::protect) async fn written(fixture: &Fixture) -> ClaimGuard {
        let mut guard = *unwritten(fixture, claim(fixture));
        assert_eq!(guard.write(Expect::Absent).await.unwrap(), Event::Done);
        guard
    }

    pub(in crate::proxy::protect) async fn registered(fixture: &Fixture) -> ClaimGuard {
        let mut guard = written(fixture).await;
        assert!(guard.register(ClaimKind::New));
        guard
    }

    async fn dispatched(fixture: &Fixture) -> Box<ClaimGuard> {
        let guard = registered(fixture).await;
        assert!(guard.dispatch());
        Box::new(guard)
    }

    /// Makes a write that no guard knows of.
    async fn apply(fixture: &Fixture, expect: Expect, write: Write) {
        let store = &fixture.context.proxy.store;
        let swapped = store.swap(&claim(fixture).id, expect, &write).await;
        assert!(matches!(
            swapped,
            Ok(SwapResult::Applied | SwapResult::Recreated)
        ));
    }

    pub(in crate::proxy::protect) async fn lose_record(fixture: &Fixture) {
        apply(fixture, Expect::HeldBy(claim(fixture).token), Write::Delete).await;
    }

    pub(in crate::proxy::protect) async fn stored_state(fixture: &Fixture) -> Option<State> {
        let id = claim(fixture).id;

        let stored = fixture.context.proxy.store.read(&id).await.unwrap()?;
        Some(stored.record.state)
    }

    /// Writes the claim of `guard`. Its first copy gets no reply, and is not applied.
    async fn write_twice(guard: &mut ClaimGuard, faults: &Mutex<Faults>) -> Event {
        faults.lock().write_error = Some(no_reply);
        let mut writing = pin!(guard.write(Expect::Absent));
        assert!(writing.as_mut().now_or_never().is_none());

        faults.lock().write_error = None;
        writing.await.unwrap()
    }

    /// Lets a delayed write recreate the claim after its release.
    async fn assert_delayed_write_does_not_block_the_key(fixture: &Fixture) {
        let claim = claim(fixture);

        sleep(claim.lease / 2).await;
        apply(fixture, Expect::Absent, claim.acquire()).await;

        sleep(claim.lease).await;
        assert_eq!(stored_state(fixture).await, None);
    }

    /// Renews the lease of `guard` during an upstream call that takes `time`.
    async fn renew_for(guard: &ClaimGuard, time: Duration) {
        guard.renew_during(pin!(sleep(time))).await;
    }

    /// Returns a time that includes the first renewal, and no second one.
    fn past_first_renewal(guard: &ClaimGuard) -> Duration {
        guard.claim.lease / lease::RENEWALS_PER_LEASE + Duration::from_millis(10)
    }

    #[tokio::test]
    async fn unregistered_claim_is_never_dispatched() {
        let fixture = Fixture::new(head()).await;
        let guard = Box::new(written(&fixture).await);

        let may_send = guard.renew_during(pin!(async { guard.dispatch() })).await;
        assert!(!may_send);

        let is_stored = guard.finish(Disposition::Release, None).await;
        assert!(is_stored);
        assert_eq!(stored_state(&fixture).await, None);
    }

    #[tokio::test]
    async fn guard_dropped_outside_a_runtime_leaves_its_claim_to_expire() {
        for is_dispatched in [false, true] {
            let fixture = Fixture::new(head()).await;
            let mut guard = written(&fixture).await;
            if is_dispatched {
                assert!(guard.register(ClaimKind::New));
                assert!(guard.dispatch());
            }

            // A new thread has no tokio runtime, so the guard cannot start its cleanup task.
            std::thread::spawn(|| drop(guard)).join().unwrap();

            assert!(fixture.context.proxy.outcome_tasks.is_empty());
            assert_eq!(stored_state(&fixture).await, Some(State::Claimed));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn guard_dropped_after_dispatch_stores_an_unknown_outcome() {
        for is_finishing in [false, true] {
            let (fixture, faults) = Fixture::with_store_faults().await;
            let guard = dispatched(&fixture).await;

            if is_finishing {
                faults.lock().write_error = Some(no_reply);
                assert!(guard.finish(UNKNOWN, None).now_or_never().is_none());
                faults.lock().write_error = None;
            } else {
                drop(guard);
            }

            fixture.wait_for_outcome_tasks().await;
            let state = stored_state(&fixture).await;
            assert!(matches!(state, Some(State::Unknown { .. })), "{state:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn delayed_copy_of_a_claim_that_conflicted_is_released() {
        let (fixture, faults) = Fixture::with_store_faults().await;
        let other = samples::claim(2, &fixture.route().policy);
        apply(&fixture, Expect::Absent, other.acquire()).await;

        let mut guard = unwritten(&fixture, claim(&fixture));
        let event = write_twice(&mut guard, &faults).await;
        assert!(matches!(event, Event::Found(Some(_))));
        drop(guard);

        apply(&fixture, Expect::HeldBy(other.token), other.release()).await;
        assert_delayed_write_does_not_block_the_key(&fixture).await;
    }

    #[tokio::test(start_paused = true)]
    async fn delayed_copy_of_an_unused_claim_is_released() {
        let (fixture, faults) = Fixture::with_store_faults().await;
        let mut guard = unwritten(&fixture, claim(&fixture));
        assert_eq!(write_twice(&mut guard, &faults).await, Event::Done);

        guard.release().await;
        assert_delayed_write_does_not_block_the_key(&fixture).await;
    }

    #[tokio::test(start_paused = true)]
    async fn delayed_copy_of_an_unsafe_claim_is_released() {
        let (fixture, faults) = Fixture::with_store_faults().await;
        let mut guard = unwritten(&fixture, claim(&fixture));

        faults.lock().write_error = Some(|| StoreError::UnsafeClaim(SuspendReason::DataLoss));
        assert!(guard.write(Expect::Absent).await.is_err());
        faults.lock().write_error = None;

        guard.release().await;
        assert_delayed_write_does_not_block_the_key(&fixture).await;
    }

    #[tokio::test(start_paused = true)]
    async fn claim_that_a_delayed_renewal_recreates_is_released() {
        let (fixture, faults) = Fixture::with_store_faults().await;
        let guard = dispatched(&fixture).await;

        faults.lock().write_error = Some(no_reply);
        renew_for(&guard, past_first_renewal(&guard)).await;
        faults.lock().write_error = None;

        assert!(guard.finish(Disposition::Release, None).await);
        assert_delayed_write_does_not_block_the_key(&fixture).await;
    }

    #[tokio::test(start_paused = true)]
    async fn failed_release_of_an_unused_claim_is_repeated_before_shutdown() {
        let (fixture, faults) = Fixture::with_store_faults().await;
        let guard = Box::new(written(&fixture).await);

        faults.lock().write_error = Some(unreachable);
        guard.release().await;
        // This lets the first attempts in the background fail too.
        sleep(Duration::from_secs(1)).await;
        faults.lock().write_error = None;

        fixture.wait_for_outcome_tasks().await;
        assert_eq!(stored_state(&fixture).await, None);
    }

    /// Without the record, the next retry would execute as a new key.
    #[tokio::test(start_paused = true)]
    async fn unused_takeover_restores_the_unknown_outcome() {
        for is_dropped in [false, true] {
            let fixture = Fixture::new(head()).await;
            let first = samples::claim(2, &fixture.route().policy);
            apply(&fixture, Expect::HeldBy(first.token), first.finish(UNKNOWN)).await;
            let unknown = stored_state(&fixture).await.unwrap();

            let takeover = Claim {
                previous: Some(Box::new(first.record(unknown.clone()))),
                ..claim(&fixture)
            };
            let mut guard = unwritten(&fixture, takeover);
            let written = guard.write(Expect::OutcomeUnknown(first.token)).await;
            assert_eq!(written.unwrap(), Event::Done);

            if is_dropped {
                drop(guard);
                sleep(Duration::from_secs(1)).await;
            } else {
                guard.release().await;
            }
            assert_eq!(stored_state(&fixture).await, Some(unknown));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn outcome_is_stored_within_a_second_after_an_outage() {
        let (fixture, faults) = Fixture::with_store_faults().await;
        let guard = dispatched(&fixture).await;
        let half_lease = guard.claim.lease / 2;

        faults.lock().write_error = Some(unreachable);
        assert!(!guard.finish(UNKNOWN, None).await);
        sleep(half_lease).await;
        faults.lock().write_error = None;

        sleep(Duration::from_secs(1)).await;
        let state = stored_state(&fixture).await;
        assert!(matches!(state, Some(State::Unknown { .. })), "{state:?}");
    }

    /// The store's clock is not paused, so a recreated record stands in for a renewed lease.
    #[tokio::test(start_paused = true)]
    async fn failed_renewal_is_repeated_before_the_next_one_is_due() {
        let (fixture, faults) = Fixture::with_store_faults().await;
        let guard = dispatched(&fixture).await;
        lose_record(&fixture).await;

        faults.lock().write_error = Some(unreachable);
        let short_outage = async {
            sleep(past_first_renewal(&guard)).await;
            faults.lock().write_error = None;
        };
        tokio::join!(renew_for(&guard, guard.claim.lease / 2), short_outage);

        assert_eq!(stored_state(&fixture).await, Some(State::Claimed));
    }

    #[tokio::test(start_paused = true)]
    async fn failed_renewal_does_not_allow_a_dispatch() {
        let (fixture, faults) = Fixture::with_store_faults().await;
        let mut guard = registered(&fixture).await;
        guard.lease = Lease::new(guard.claim.lease, time_ago(guard.claim.lease / 2));

        faults.lock().write_error = Some(no_reply);
        renew_for(&guard, past_first_renewal(&guard)).await;

        assert!(!guard.dispatch());
    }

    /// The store starts the lease when it applies the renewal, however late its reply arrives.
    #[tokio::test(start_paused = true)]
    async fn renewal_whose_reply_took_half_the_lease_does_not_allow_a_dispatch() {
        const SHORT_LEASE: Duration = Duration::from_millis(100);

        for is_record_lost in [false, true] {
            let (fixture, faults) = Fixture::with_store_faults().await;
            let mut guard = registered(&fixture).await;
            guard.lease = Lease::new(SHORT_LEASE, BootTime::now());
            if is_record_lost {
                lose_record(&fixture).await;
            }

            // A lease uses the real clock.
            let delay_reply = || std::thread::sleep(SHORT_LEASE / 2);
            faults.lock().after_next_write = Some(Box::new(delay_reply));
            renew_for(&guard, past_first_renewal(&guard)).await;

            assert!(faults.lock().after_next_write.is_none());
            assert!(!guard.dispatch());
        }
    }

    /// With `unknown = "retry"`, a retry takes over an expired claim unless this process holds it.
    #[tokio::test(start_paused = true)]
    async fn expired_claim_is_held_until_it_is_taken_over() {
        let fixture = Fixture::new(head()).await;
        let guard = dispatched(&fixture).await;
        let Claim { request, token, .. } = claim(&fixture);
        let in_flight = &fixture.context.proxy.in_flight;

        let mut expiring = claim(&fixture);
        expiring.request.lease = Duration::from_millis(1);
        apply(&fixture, Expect::HeldBy(token), expiring.renew()).await;
        std::thread::sleep(2 * expiring.lease);

        renew_for(&guard, past_first_renewal(&guard)).await;
        assert!(in_flight.holder(&request.id).is_some());

        let takeover = samples::claim(2, &fixture.route().policy);
        apply(&fixture, Expect::OutcomeUnknown(token), takeover.acquire()).await;

        renew_for(&guard, past_first_renewal(&guard)).await;
        assert!(in_flight.holder(&request.id).is_none());
    }
}
