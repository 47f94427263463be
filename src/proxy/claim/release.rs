//! Releases a claim in the background, and repeats the release in case a delayed write recreates the claim.

use std::{sync::Arc, time::Duration};

use crate::{
    idempotency::{Claim, Expect, SwapResult},
    proxy::Proxy,
    runtime::shutdown::Phase,
    store::StoreError,
};

/// Releases a claim in a background task, retrying until the store replies. The operation must not have executed under
/// this claim. If the claim replaced another record (`Claim::previous`), that record is restored.
///
/// Shutdown waits only for the store's first reply. If a delayed write recreates the claim after the process exits, the
/// claim becomes an unknown outcome when its lease expires.
pub(super) fn release_in_background(proxy: &Arc<Proxy>, claim: Claim) {
    let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
    let release = PendingRelease { proxy: Arc::clone(proxy), claim };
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
        let mut delay = Duration::from_millis(50);
        loop {
            let store = &self.proxy.store;
            match store.swap(&self.claim.id, Expect::HeldBy(self.claim.token), &self.claim.release()).await {
                Ok(SwapResult::Applied | SwapResult::Recreated) => {
                    tracing::info!(record_id = %self.claim.id, "released an unused claim");
                    return;
                }
                // The claim was never written, is still in transit, or lost to another claim.
                Ok(SwapResult::Conflict { .. }) => return,
                // The store has stopped accepting writes. The claim becomes an unknown outcome when its lease expires.
                Err(StoreError::Frozen(_)) => return,
                Err(error) => {
                    tracing::debug!(record_id = %self.claim.id, %error, "failed to release a claim; retrying")
                }
            }
            tokio::time::sleep(delay).await;
            delay = (delay * 2).min(Duration::from_secs(5));
        }
    }

    /// Repeats the release after one lease period. The claim may have been sent several times, and a delayed copy could
    /// recreate it after the first release.
    async fn repeat_after_lease(self) {
        tokio::time::sleep(self.claim.lease).await;
        // Boxed to keep the sleeping task small.
        Box::pin(self.retry_until_acknowledged()).await;
    }
}
