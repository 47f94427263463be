//! The background writes that end a claim, and the logging of their results.
//!
//! Shutdown waits for the tasks in `proxy.outcome_tasks` until its grace period expires.

use std::{sync::Arc, time::Duration};

use oncegate_core::idempotency::{
    Claim, Expect, Record, State, StoredRecord, SwapResult, Write,
    protocol::late_outcome::{LateOutcome, classify_late_outcome},
};
use tokio::time::Instant;

use super::lease::RENEWALS_PER_LEASE;
use crate::{
    proxy::Proxy,
    runtime::shutdown::Phase,
    store::{Store, StoreError, retry::MAX_BACKGROUND_DELAY},
    telemetry::{log::AUDIT_TARGET, metrics::GaugeGuard},
};

const MIN_DELAY: Duration = Duration::from_millis(50);

const MAX_OUTCOME_DELAY: Duration = Duration::from_secs(1);
const _: () = assert!(MAX_OUTCOME_DELAY.as_millis() <= MAX_BACKGROUND_DELAY.as_millis());

/// Spawns a task that runs [`retry_write`] until that returns or the shutdown grace period expires.
///
/// The task keeps `held_until_done` alive until it ends. The caller passes the write's memory
/// reservations in it, and the claim's entry in this process's table of running executions.
pub(super) fn retry_in_background(
    proxy: &Arc<Proxy>,
    claim: Claim,
    mut write: Write,
    held_until_done: impl Send + 'static,
) {
    // Without a runtime nothing can be written. The claim becomes an unknown outcome when its lease
    // expires.
    let Ok(runtime) = tokio::runtime::Handle::try_current() else {
        return;
    };

    // The response shares buffers with the upstream connection. Detaching copies it, so that a long
    // retry does not keep those buffers allocated.
    if let Write::Complete(record) | Write::MarkUnknown(record) = &mut write {
        record.detach_response();
    }

    let proxy = Arc::clone(proxy);
    let tracker = proxy.outcome_tasks.clone();
    let pending_gauge = GaugeGuard::increment(&proxy.metrics.pending_writes);
    let task = async move {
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
        drop((held_until_done, pending_gauge));
    };
    runtime.spawn(tracker.track_future(task));
}

/// Repeats `write` until it is applied, conflicts with the stored record, or can never succeed.
async fn retry_write(store: &Store, claim: &Claim, write: Write) {
    let expect = Expect::HeldBy(claim.token);
    let renewal_interval = claim.lease / RENEWALS_PER_LEASE;
    let mut next_renewal = Instant::now();

    // Once the lease expires, other instances treat the outcome as unknown. The write is therefore
    // retried several times per lease.
    let max_delay = renewal_interval.min(MAX_OUTCOME_DELAY);
    let mut delay = MIN_DELAY;

    loop {
        tokio::time::sleep(delay).await;
        delay = (delay * 2).min(max_delay);

        match store.swap(&claim.id, expect, &write).await {
            Ok(result) => {
                log_retried_write(claim, &write, result);
                return;
            }
            // The store is up, but has not taken the write. It may still accept a renewal, which is
            // small because it holds no response. The client's retries then still get
            // `in-progress`, and not an unknown outcome.
            Err(
                error @ (StoreError::Refused(_) | StoreError::Suspended(_) | StoreError::Busy(_)),
            ) => {
                let now = Instant::now();
                if now >= next_renewal {
                    // The renewal conflicts if the lease has expired. That does not end the loop,
                    // because an expired claim can still store its outcome.
                    let is_answered = store.swap(&claim.id, expect, &claim.renew()).await.is_ok();
                    if is_answered {
                        next_renewal = now + renewal_interval;
                    }
                }

                // A busy store is making progress. Backing off would leave it idle once its queue
                // is empty.
                if matches!(error, StoreError::Busy(_)) {
                    delay = MIN_DELAY;
                }
            }
            // The store has permanently stopped accepting writes. Retrying would only delay
            // shutdown.
            Err(error @ StoreError::Frozen(_)) => {
                tracing::error!(
                    record_id = %claim.id, route = %claim.route, %error,
                    "store no longer accepts writes; this outcome was not stored and becomes \
                     unknown when its lease expires"
                );
                return;
            }
            // The write conflicted, but the stored record could not be returned: it does not fit in
            // the memory budget at present, or was just deleted. A later attempt may get an answer.
            Err(StoreError::NotLoaded(_)) => {}
            // A renewal would probably fail in the same way, so only the write is retried.
            Err(
                StoreError::Unreachable(_)
                | StoreError::Indeterminate(_)
                | StoreError::Corrupt(_)
                | StoreError::UnsafeClaim(_),
            ) => {}
        }
    }
}

fn log_retried_write(claim: &Claim, write: &Write, result: SwapResult) {
    match result {
        SwapResult::Applied => {
            tracing::info!(record_id = %claim.id, "outcome stored after retrying");
        }
        SwapResult::Recreated => log_recreated(claim),
        SwapResult::Conflict {
            current: Some(current),
        } if has_already_ended(claim, &current.record) => {
            tracing::info!(record_id = %claim.id, "outcome was already stored");
        }
        SwapResult::Conflict { current } => log_late_outcome(claim, write, current.as_ref()),
    }
}

/// Returns whether the conflicting record `current` shows that `claim` was already completed or
/// released. For example, an earlier write was applied although its reply was lost.
fn has_already_ended(claim: &Claim, current: &Record) -> bool {
    // The write expected a claim with this token. If the token matches and the write conflicted all
    // the same, the record already has this claim's outcome.
    let is_own_record = current.token == claim.token;

    // Releasing a takeover restores the record that it replaced.
    let is_restored = claim
        .previous
        .as_ref()
        .is_some_and(|replaced| replaced.token == current.token);

    is_own_record || is_restored
}

pub(super) fn log_recreated(claim: &Claim) {
    tracing::error!(
        record_id = %claim.id, route = %claim.route,
        "outcome write recreated a missing record: either the store lost data, possibly including \
         other keys, or an operator or probe released the key although the operation may have run"
    );
}

/// Logs a *late* outcome, which was not stored because its claim had been replaced or deleted.
/// `current` is what the store has instead. Uses the audit log if the outcome contradicts that
/// record, or if the operation may have run twice.
pub(super) fn log_late_outcome(claim: &Claim, write: &Write, current: Option<&StoredRecord>) {
    let record_id = &claim.id;
    let route = &claim.route;
    let outcome = describe(write.record());

    let Some(current) = current.map(|stored| &stored.record) else {
        tracing::info!(
            %record_id, %route, outcome,
            "request finished after its key was released; its outcome was not stored"
        );
        return;
    };

    let stored_outcome = describe(Some(current));
    match classify_late_outcome(write, current) {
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

/// Describes an outcome for the log, without response headers or body. `None` stands for a write
/// that deletes the record, because its request was not executed.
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
/// The release is repeated one lease later, but shutdown waits only for the first one. If a delayed
/// write recreates the claim after the process exits, it becomes unknown when its lease expires.
pub(super) fn release_in_background(proxy: &Arc<Proxy>, claim: Claim) {
    // Without a runtime, the claim is left to expire.
    let Ok(runtime) = tokio::runtime::Handle::try_current() else {
        return;
    };

    let release = PendingRelease {
        proxy: Arc::clone(proxy),
        claim,
    };
    // A release has no response, so only the task's overhead is reserved.
    let response_bytes = 0;
    let memory = proxy.memory.reserve_for_background_write(response_bytes);

    let shutdown = proxy.shutdown.clone();
    let tracker = proxy.outcome_tasks.clone();
    let task = async move {
        tokio::select! {
            () = release.retry_until_acknowledged() => {
                // This task is not in `outcome_tasks`, so shutdown does not wait for it.
                tokio::spawn(async move { release.repeat_after_lease().await });
            }
            () = shutdown.reached(Phase::GraceExpired) => {}
        }
        drop(memory);
    };
    runtime.spawn(tracker.track_future(task));
}

struct PendingRelease {
    proxy: Arc<Proxy>,
    claim: Claim,
}

impl PendingRelease {
    async fn retry_until_acknowledged(&self) {
        let Self { proxy, claim } = self;
        let expect = Expect::HeldBy(claim.token);
        let mut delay = MIN_DELAY;

        loop {
            match proxy.store.swap(&claim.id, expect, &claim.release()).await {
                Ok(SwapResult::Applied | SwapResult::Recreated) => {
                    tracing::info!(record_id = %claim.id, "released an unused claim");
                    return;
                }
                // The store does not have this claim, so there is nothing to release at present.
                Ok(SwapResult::Conflict { .. }) => return,
                // The store has stopped accepting writes. The claim becomes an unknown outcome when
                // its lease expires.
                Err(StoreError::Frozen(_)) => return,
                Err(error) => tracing::debug!(
                    record_id = %claim.id, %error,
                    "failed to release a claim; retrying"
                ),
            }

            tokio::time::sleep(delay).await;
            delay = (delay * 2).min(MAX_BACKGROUND_DELAY);
        }
    }

    async fn repeat_after_lease(self) {
        tokio::time::sleep(self.claim.lease).await;

        // The future is boxed to keep the sleeping task small.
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

    fn unknown() -> Disposition {
        Disposition::Unknown {
            reason: UnknownReason::InternalError,
            response: None,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn retried_write_ends_and_leaves_the_record_of_a_restored_or_other_claim() {
        for is_restored in [true, false] {
            let fixture = Fixture::new(head()).await;
            let proxy = &fixture.context.proxy;
            let policy = &fixture.route().policy;

            // The store has the unknown outcome of another claim.
            let other = samples::claim(2, policy);
            let other_write = other.finish(unknown());
            let other_record = other_write.record().unwrap();
            let expect = Expect::HeldBy(other.token);
            proxy
                .store
                .swap(&other.id, expect, &other_write)
                .await
                .unwrap();

            let mut claim = samples::claim(1, policy);

            // With `previous`, the claim is a takeover whose release has restored that record.
            if is_restored {
                claim.previous = Some(Box::new(other_record.clone()));
            }

            // Both writes conflict with the stored record.
            for write in [claim.finish(unknown()), Write::Delete] {
                retry_in_background(proxy, claim.clone(), write, ());
            }
            let retries_ended = fixture.wait_for_outcome_tasks();
            tokio::time::timeout(claim.lease, retries_ended)
                .await
                .unwrap();

            let stored = proxy.store.read(&other.id).await.unwrap().unwrap();
            assert_eq!(stored.record, *other_record);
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
