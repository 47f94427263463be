//! Creates claim tokens and releases claims that will not be used.
//!
//! A claim is the exclusive right to execute one operation. [`lease`] renews it during the upstream call, and
//! [`persist`] handles outcome writes that fail or arrive late.

pub(super) mod lease;
pub(super) mod persist;

use std::{sync::Arc, time::Duration};

use super::Proxy;
use crate::{
    idempotency::{Claim, ClaimToken, Expect, SwapResult, operator::Resolver},
    runtime::shutdown::Phase,
    store::StoreError,
    upstream::ViaPseudonym,
};

/// Returns a random claim token.
///
/// # Panics
/// Panics if the OS random number generator fails, since claims are unsafe without unique tokens.
pub(super) fn random_token() -> ClaimToken {
    // Read from the OS on every call. With buffered randomness, two VMs cloned from one snapshot would generate the
    // same tokens, and each would treat the other's claims as its own.
    let mut token = [0; 16];
    getrandom::fill(&mut token).expect("the OS provides random bytes");
    ClaimToken(token)
}

/// Returns a random token that marks a record as resolved by `resolver`.
pub(super) fn resolution_token(resolver: Resolver) -> ClaimToken {
    let [a, b, c, d, e, f, g, h, i, j, k, l, ..] = random_token().0;
    ClaimToken::for_resolver(resolver, [a, b, c, d, e, f, g, h, i, j, k, l])
}

/// Returns a random name for this process in the `Via` header (RFC 9110 §7.6.3).
pub(super) fn random_pseudonym() -> ViaPseudonym {
    let [a, b, c, d, e, f, ..] = random_token().0;
    let name = format!("oncegate-{a:02x}{b:02x}{c:02x}{d:02x}{e:02x}{f:02x}");
    ViaPseudonym::new(&name).expect("ASCII letters, digits and dashes form a valid header value")
}

/// Releases a claim on drop, unless disarmed.
///
/// A request can be cancelled while a store call is pending, for example by an HTTP/2 stream reset. The claim may still
/// be written, and would then block the key with no execution to finish it.
pub(super) struct ClaimGuard<'a> {
    proxy: &'a Arc<Proxy>,
    claim: Option<&'a Claim>,
}

impl<'a> ClaimGuard<'a> {
    pub(super) fn new(proxy: &'a Arc<Proxy>, claim: &'a Claim) -> Self {
        Self { proxy, claim: Some(claim) }
    }

    /// Cancels the release. Call this once the claim is known not to exist, or the caller takes responsibility for it.
    pub(super) fn disarm(mut self) {
        self.claim = None;
    }
}

impl Drop for ClaimGuard<'_> {
    fn drop(&mut self) {
        if let Some(claim) = self.claim {
            release_in_background(self.proxy, claim.clone());
        }
    }
}

/// Releases a claim in a background task, retrying until the store replies. The operation must not have executed under
/// this claim. Releasing a takeover restores the record that it replaced.
///
/// Shutdown waits only for the first reply. A delayed claim write applied after that becomes an unknown outcome when
/// its lease expires.
pub(super) fn release_in_background(proxy: &Arc<Proxy>, claim: Claim) {
    let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
    let release = PendingRelease { proxy: Arc::clone(proxy), claim };
    let shutdown = proxy.shutdown.clone();
    let tracker = proxy.outcome_tasks.clone();
    runtime.spawn(tracker.track_future(async move {
        tokio::select! {
            () = release.retry_until_acknowledged() => {
                tokio::spawn(async move { release.repeat_after_lease().await });
            }
            () = shutdown.reached(Phase::GraceExpired) => {}
        }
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
        self.retry_until_acknowledged().await;
    }
}
