//! The task that determines how enforcement would have handled one request on a shadow route. That
//! is its *prediction*: to execute the request, replay a response, block it while an earlier one
//! runs, or reject it.
//!
//! The task runs while the request is being forwarded, and has no effect on it. It claims a *shadow
//! record*, which is separate from the real record and keeps only a status. If the key has no
//! shadow record yet, the prediction is to execute, and the task stores the request's outcome.
//! Otherwise the existing record determines the prediction.

mod build_claim;

use std::sync::Arc;

use oncegate_core::{
    idempotency::{
        Claim, Disposition, Expect, Rejection, StoredRecord, SwapResult, protocol::decide,
        shadow::ShadowDecision,
    },
    routes::Route,
};
use tokio::sync::oneshot;

use self::build_claim::{BuiltClaim, NoClaim};
use super::{Forwarded, pending::PendingRequest};
use crate::{
    proxy::{ConfigSnapshot, Proxy, request::InboundHead},
    store::StoreError,
};

/// How many times to try each of the two writes: the claim and the outcome.
const MAX_WRITE_TRIES: u32 = 3;

/// All tries to write one claim may take this multiple of `store_timeout` together.
const CLAIM_TIMEOUT_FACTOR: u32 = 4;

/// The result of claiming a shadow record.
enum ClaimResult {
    /// The claim was written, so this task must store the outcome.
    Won,
    /// The key already has a record, which leads to this prediction. The task leaves that record
    /// unchanged, even if enforcement would take it over and the prediction is `Execute`.
    Repeated(ShadowDecision),
}

/// Determines how enforcement would have handled one request.
pub(super) struct Observer {
    pub(super) proxy: Arc<Proxy>,
    pub(super) route: Arc<Route>,
    pub(super) config: Arc<ConfigSnapshot>,
    pub(super) inbound: Arc<InboundHead>,
}

impl Observer {
    /// Observes one request. `request` is an error if its head alone would have been rejected.
    /// `forwarded` completes when the upstream has responded, or forwarding has failed.
    pub(super) async fn run(
        self,
        request: Result<PendingRequest, Rejection>,
        forwarded: oneshot::Receiver<Forwarded>,
    ) {
        // 1. Wait for the body and the caller, and build the claim.
        let built = match request {
            Ok(pending) => self.build_claim(pending).await,
            Err(rejection) => Err(NoClaim::Rejected(rejection)),
        };
        let BuiltClaim { claim, observed } = match built {
            Ok(built) => built,
            Err(no_claim) => {
                self.record_unclaimed(no_claim, forwarded).await;
                return;
            }
        };

        // 2. Claim the shadow record, which determines the prediction.
        let observations = self.config.observations(&self.route);
        let time_limit = self.config.settings.store_timeout * CLAIM_TIMEOUT_FACTOR;
        let claimed = tokio::time::timeout(time_limit, self.claim_record(&claim)).await;
        let Ok(Some(claimed)) = claimed else {
            let reason = "the store is unavailable or is not accepting new keys";
            observations.record_not_observed(&self.route, reason);
            return;
        };

        // 3. Wait for the upstream's response.
        let forwarded = forwarded.await.unwrap_or(Forwarded::DROPPED);

        // 4. Store the outcome.
        let prediction = match claimed {
            ClaimResult::Won => {
                self.store_outcome(&claim, forwarded.disposition).await;
                ShadowDecision::Execute
            }
            ClaimResult::Repeated(prediction) => prediction,
        };

        // 5. Hand the request over for the report.
        if prediction == ShadowDecision::Execute {
            self.proxy.observations.record_execution(
                &self.config,
                &self.route,
                &observed,
                forwarded.effect,
            );
        }
        observations.record_prediction(&self.route, Some(&claim.id), &prediction, forwarded.status);
    }

    /// Counts a request for which no claim was attempted.
    async fn record_unclaimed(&self, cause: NoClaim, forwarded: oneshot::Receiver<Forwarded>) {
        let observations = self.config.observations(&self.route);
        let headers = &self.inbound.parts.headers;

        match cause {
            // These failures are temporary, and say nothing about the request itself.
            NoClaim::Rejected(Rejection::IdentityUnavailable | Rejection::Overloaded(_)) => {
                let reason = "the caller's identity could not be looked up";
                observations.record_not_observed(&self.route, reason);
            }
            NoClaim::Rejected(rejection) => {
                if rejection == Rejection::KeyMissing {
                    observations.record_key_like_header(headers);
                }

                let status = forwarded.await.unwrap_or(Forwarded::DROPPED).status;
                let prediction = ShadowDecision::Reject(rejection.label());
                observations.record_prediction(&self.route, None, &prediction, status);
            }
            NoClaim::NoKey => observations.record_without_key(headers),
            NoClaim::NotObserved(reason) => observations.record_not_observed(&self.route, reason),
        }
    }

    /// Claims the shadow record. Returns `None` if every try failed.
    async fn claim_record(&self, claim: &Claim) -> Option<ClaimResult> {
        let store = &self.proxy.store;

        for _ in 0..MAX_WRITE_TRIES {
            let result = store
                .swap(&claim.id, Expect::Absent, &claim.acquire())
                .await;

            match result {
                Ok(SwapResult::Applied | SwapResult::Recreated) => return Some(ClaimResult::Won),
                Ok(SwapResult::Conflict {
                    current: Some(current),
                }) => return Some(self.predict_from(claim, &current)),
                // The conflicting record has disappeared, so the next try may succeed.
                Ok(SwapResult::Conflict { current: None }) => {}
                // The claim was written, but the store may have lost an earlier record. The request
                // is forwarded in any case, so the claim is kept and gets its outcome.
                Err(StoreError::UnsafeClaim(_)) => return Some(ClaimResult::Won),
                Err(error) => {
                    tracing::debug!(
                        record_id = %claim.id, %error,
                        "failed to claim a shadow record"
                    );
                }
            }
        }

        None
    }

    /// Returns the result of a `claim` that has found the record `current` in the store.
    fn predict_from(&self, claim: &Claim, current: &StoredRecord) -> ClaimResult {
        // An earlier try has written this very claim, but the store's reply was lost.
        if current.record.token == claim.token {
            return ClaimResult::Won;
        }

        let policy = &self.route.policy;
        let decision = decide::on_existing(policy, claim.caller, claim.fingerprint, current);
        ClaimResult::Repeated(ShadowDecision::from_decision(&decision))
    }

    /// Stores the outcome in the shadow record. If the store fails, the record stays claimed, and a
    /// retry finds the request still in progress.
    async fn store_outcome(&self, claim: &Claim, disposition: Disposition) {
        let store = &self.proxy.store;
        let write = claim.finish(disposition);

        for _ in 0..MAX_WRITE_TRIES {
            let expect = Expect::HeldBy(claim.token);
            match store.swap(&claim.id, expect, &write).await {
                Ok(_) => return,
                Err(error) => {
                    tracing::debug!(
                        record_id = %claim.id, %error,
                        "failed to store a shadow outcome"
                    );
                }
            }
        }
    }
}
