//! The background writes that end a claim: retries of failed outcome writes, and releases. A
//! release is repeated in case a delayed write recreates the claim. Outcomes that conflict with the
//! stored record are logged.

use std::{sync::Arc, time::Duration};

use oncegate_core::idempotency::{
    Claim, Expect, Record, State, StoredRecord, SwapResult, Write,
    protocol::operator::{LateOutcome, classify_late_outcome},
};
use tokio::time::Instant;

use crate::{
    proxy::Proxy,
    runtime::shutdown::Phase,
    store::{Store, StoreError},
    telemetry::{log::AUDIT_TARGET, metrics::GaugeGuard},
};

const MIN_DELAY: Duration = Duration::from_millis(50);

/// Retries an outcome write until the store replies or the shutdown grace period expires, then
/// drops `guards`, which hold the write's memory reservations and the key's in-flight entry.
///
/// While the store rejects the write or is busy, the lease is renewed so that client retries still
/// get `in-progress`.
pub(super) fn retry_in_background(
    proxy: &Arc<Proxy>,
    claim: Claim,
    mut write: Write,
    guards: impl Send + 'static,
) {
    let Ok(runtime) = tokio::runtime::Handle::try_current() else {
        return;
    };
    // Copy the response, so that a long retry does not keep the upstream connection's buffers
    // allocated.
    if let Write::Complete(record) | Write::MarkUnknown(record) = &mut write {
        record.detach_response();
    }
    let proxy = Arc::clone(proxy);
    let tracker = proxy.outcome_tasks.clone();
    let pending_gauge = GaugeGuard::increment(&proxy.metrics.pending_writes);
    runtime.spawn(tracker.track_future(async move {
        tokio::select! {
            () = retry_write(&proxy.store, &claim, write) => {}
            () = proxy.shutdown.reached(Phase::GraceExpired) => {
                tracing::error!(
                    record_id = %claim.id, route = %claim.route,
                    "shutting down before the store recovered; this outcome was not stored and \
                     becomes unknown when its lease expires"
                );
            }
        }
        drop((guards, pending_gauge));
    }));
}

async fn retry_write(store: &Store, claim: &Claim, write: Write) {
    let expect = Expect::HeldBy(claim.token);
    // Retry several times per lease. Once it expires, other instances treat the outcome as unknown.
    let max_delay = (claim.lease / 3).min(Duration::from_secs(1));
    let mut delay = MIN_DELAY;
    let mut next_renewal = Instant::now();
    loop {
        tokio::time::sleep(delay).await;
        delay = (delay * 2).min(max_delay);
        match store.swap(&claim.id, expect, &write).await {
            Ok(SwapResult::Applied) => {
                return tracing::info!(record_id = %claim.id, "outcome stored after retrying");
            }
            Ok(SwapResult::Recreated) => return log_recreated(claim),
            // This claim was already completed or released, for example before its task panicked.
            // Releasing a takeover restores the record that it replaced, `claim.previous`.
            Ok(SwapResult::Conflict {
                current: Some(stored),
            }) if stored.record.token == claim.token
                || claim
                    .previous
                    .as_ref()
                    .is_some_and(|replaced| replaced.token == stored.record.token) =>
            {
                return tracing::info!(record_id = %claim.id, "outcome was already stored");
            }
            Ok(SwapResult::Conflict { current: stored }) => {
                return log_late_outcome(claim, &write, stored.as_ref());
            }
            // A store that is too full or too busy for a response may still accept a renewal.
            Err(
                error @ (StoreError::Refused(_)
                | StoreError::ReadOnly(_)
                | StoreError::Suspended(_)
                | StoreError::Busy),
            ) => {
                let now = Instant::now();
                if now >= next_renewal
                    && store.swap(&claim.id, expect, &claim.renew()).await.is_ok()
                {
                    next_renewal = now + claim.lease / 3;
                }
                // A busy store is making progress. Backing off would leave it idle once its queue
                // is empty.
                if matches!(error, StoreError::Busy) {
                    delay = MIN_DELAY;
                }
            }
            // The store has permanently stopped accepting writes. Retrying would only delay
            // shutdown.
            Err(error @ StoreError::Frozen(_)) => {
                return tracing::error!(
                    record_id = %claim.id, route = %claim.route, %error,
                    "store no longer accepts writes; this outcome was not stored and becomes \
                     unknown when its lease expires"
                );
            }
            // The conflicting record does not currently fit in the memory budget, or was just
            // deleted.
            Err(StoreError::NotLoaded(_)) => {}
            // Retry without a renewal, which would probably fail in the same way.
            Err(
                StoreError::Unreachable(_)
                | StoreError::Indeterminate(_)
                | StoreError::Corrupt(_)
                | StoreError::UnsafeClaim(_),
            ) => {}
        }
    }
}

/// Logs that an outcome write found no claim and recreated the record.
pub(super) fn log_recreated(claim: &Claim) {
    tracing::error!(
        record_id = %claim.id, route = %claim.route,
        "outcome write recreated a missing record: either the store lost data, possibly including \
         other keys, or an operator or probe released the key although the operation may have run"
    );
}

/// Logs an outcome that was not stored because its claim was replaced. Uses the audit log if the
/// outcome contradicts the stored record, or if the operation may have run twice.
pub(super) fn log_late_outcome(claim: &Claim, written: &Write, current: Option<&StoredRecord>) {
    let (record_id, route) = (&claim.id, &claim.route);
    let outcome = describe(written.record());
    let Some(current) = current.map(|stored| &stored.record) else {
        return tracing::info!(
            %record_id, %route, outcome,
            "request finished after its key was released; its outcome was not stored"
        );
    };
    let stored_outcome = describe(Some(current));
    match classify_late_outcome(written, current) {
        LateOutcome::Consistent => {
            tracing::info!(
                %record_id, %route, outcome, stored_outcome,
                "request finished after its claim was replaced; its outcome is consistent with the \
                 stored record"
            );
        }
        LateOutcome::WronglyMarkedExecuted(resolver) => tracing::error!(
            target: AUDIT_TARGET, audit = true, %record_id, %route, outcome, stored_outcome,
            "{resolver} resolved this operation as executed, but it was not; release the record so \
             that a retry can execute it"
        ),
        LateOutcome::ResponseDiffers(resolver) => tracing::error!(
            target: AUDIT_TARGET, audit = true, %record_id, %route, outcome, stored_outcome,
            "{resolver} resolved this operation with a response that differs from the upstream's; \
             retries receive the resolved response"
        ),
        LateOutcome::MayHaveRunTwice => tracing::error!(
            target: AUDIT_TARGET, audit = true, %record_id, %route, outcome, stored_outcome,
            current_token = ?current.token,
            "another request replaced this claim before its outcome was stored; the operation may \
             have run twice"
        ),
        LateOutcome::WronglyCancelled => tracing::error!(
            target: AUDIT_TARGET, audit = true, %record_id, %route, outcome, stored_outcome,
            "this operation was reported as cancelled, but it was executed; undo it in the API"
        ),
    }
}

/// Describes an outcome for the log, without response headers or body.
fn describe(record: Option<&Record>) -> String {
    match record.map(|record| &record.state) {
        None => "not executed".to_owned(),
        Some(State::Claimed) => "claimed".to_owned(),
        Some(State::Completed(response)) if response.is_cancellation() => "cancelled".to_owned(),
        Some(State::Completed(response)) => match response.status {
            Some(status) => format!("executed, {}", status.as_u16()),
            None => "executed".to_owned(),
        },
        Some(State::Unknown { reason, .. }) => format!("unknown, {}", reason.label()),
    }
}

/// Releases a claim in a background task, retrying until the store replies. The operation must not
/// have executed under this claim. If the claim replaced another record (`Claim::previous`), that
/// record is restored.
///
/// Shutdown waits only for the store's first reply. If a delayed write recreates the claim after
/// the process exits, the claim becomes an unknown outcome when its lease expires.
pub(super) fn release_in_background(proxy: &Arc<Proxy>, claim: Claim) {
    let Ok(runtime) = tokio::runtime::Handle::try_current() else {
        return;
    };
    let release = PendingRelease {
        proxy: Arc::clone(proxy),
        claim,
    };
    // A release has no response, so only the task's overhead is reserved.
    let memory = proxy.memory.reserve_for_retry(0);
    let shutdown = proxy.shutdown.clone();
    let tracker = proxy.outcome_tasks.clone();
    runtime.spawn(tracker.track_future(async move {
        tokio::select! {
            () = release.retry_until_acknowledged() => {
                tokio::spawn(async move { release.repeat_after_lease().await });
            }
            () = shutdown.reached(Phase::GraceExpired) => {}
        }
        drop(memory);
    }));
}

struct PendingRelease {
    proxy: Arc<Proxy>,
    claim: Claim,
}

impl PendingRelease {
    async fn retry_until_acknowledged(&self) {
        let mut delay = MIN_DELAY;
        loop {
            let store = &self.proxy.store;
            match store
                .swap(
                    &self.claim.id,
                    Expect::HeldBy(self.claim.token),
                    &self.claim.release(),
                )
                .await
            {
                Ok(SwapResult::Applied | SwapResult::Recreated) => {
                    tracing::info!(record_id = %self.claim.id, "released an unused claim");
                    return;
                }
                // The claim was never written, is still in transit, or lost to another claim.
                Ok(SwapResult::Conflict { .. }) => return,
                // The store has stopped accepting writes. The claim becomes an unknown outcome when
                // its lease expires.
                Err(StoreError::Frozen(_)) => return,
                Err(error) => {
                    tracing::debug!(record_id = %self.claim.id, %error, "failed to release a claim; retrying")
                }
            }
            tokio::time::sleep(delay).await;
            delay = (delay * 2).min(Duration::from_secs(5));
        }
    }

    /// Repeats the release after one lease period. The claim may have been sent several times, and
    /// a delayed copy could recreate it after the first release.
    async fn repeat_after_lease(self) {
        tokio::time::sleep(self.claim.lease).await;
        // Boxed to keep the sleeping task small.
        Box::pin(self.retry_until_acknowledged()).await;
    }
}

#[cfg(test)]
mod tests {
    use oncegate_core::idempotency::{
        Disposition, UnknownReason,
        samples::{self, record},
    };

    use super::*;
    use crate::proxy::samples::{Fixture, head};

    #[tokio::test(start_paused = true)]
    async fn retried_write_ends_and_leaves_the_record_of_a_restored_or_other_claim() {
        let unknown = || Disposition::Unknown {
            reason: UnknownReason::InternalError,
            response: None,
        };
        for is_restored in [true, false] {
            let fixture = Fixture::new(head()).await;
            let (proxy, policy) = (&fixture.context.proxy, &fixture.route().policy);
            let other = samples::claim(2, policy);
            let stored = other.finish(unknown());
            proxy
                .store
                .swap(&other.id, Expect::HeldBy(other.token), &stored)
                .await
                .unwrap();
            let previous = stored
                .record()
                .filter(|_| is_restored)
                .cloned()
                .map(Box::new);
            let claim = Claim {
                previous,
                ..samples::claim(1, policy)
            };
            for write in [claim.finish(unknown()), Write::Delete] {
                retry_in_background(proxy, claim.clone(), write, ());
            }
            proxy.outcome_tasks.close();
            tokio::time::timeout(claim.lease, proxy.outcome_tasks.wait())
                .await
                .unwrap();
            assert_eq!(
                proxy
                    .store
                    .read(&other.id)
                    .await
                    .unwrap()
                    .map(|found| found.record)
                    .as_ref(),
                stored.record()
            );
        }
    }

    #[test]
    fn records_without_an_outcome_are_described() {
        let unknown = State::Unknown {
            reason: UnknownReason::ResponseLost,
            response: None,
        };
        assert_eq!(describe(Some(&record(State::Claimed))), "claimed");
        assert_eq!(describe(Some(&record(unknown))), "unknown, response_lost");
    }
}
