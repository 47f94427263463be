//! The task that determines how enforcement would have handled one request on a shadow route. That
//! is its *prediction*: to execute the request, replay a response, block it while an earlier one
//! runs, or reject it.
//!
//! The task runs while the request is being forwarded, and has no effect on it. It claims a *shadow
//! record*, which is separate from the real record and keeps only a status. If the key has no
//! shadow record yet, the prediction is to execute, and the task stores the request's outcome.
//! Otherwise the existing record determines the prediction.
//!
//! A retry with a new key or a new credential can get another record ID, and then looks like a
//! first request. Two *detectors* look for such retries among this instance's recent requests, and
//! the task passes its request to both.

mod build_claim;
mod report;

use std::sync::Arc;

use oncegate_core::{
    idempotency::{
        Claim, Disposition, Expect, Rejection, StoredRecord, SwapResult,
        new_key_retries::OutcomeCheck, protocol::decide, shadow::ShadowDecision,
    },
    routes::Route,
};
use tokio::sync::oneshot;

use self::{
    build_claim::{BuiltClaim, NoClaim},
    report::RouteEvidence,
};
use super::{Forwarded, pending::PendingRequest};
use crate::{
    proxy::{
        ConfigSnapshot, Proxy, new_key_retries::FollowedRequest, reply::IdempotencyStatus,
        request::InboundHead, suspected_duplicates::RequestHash,
    },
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

impl ClaimResult {
    fn prediction(&self) -> &ShadowDecision {
        match self {
            Self::Won => &ShadowDecision::Execute,
            Self::Repeated(prediction) => prediction,
        }
    }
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
        let BuiltClaim {
            claim,
            request_hash,
            followed,
        } = match built {
            Ok(built) => built,
            Err(no_claim) => {
                self.report_unclaimed(no_claim, forwarded).await;
                return;
            }
        };

        // 2. Claim the shadow record, which determines the prediction.
        let time_limit = self.config.settings.store_timeout * CLAIM_TIMEOUT_FACTOR;
        let claimed = tokio::time::timeout(time_limit, self.claim_record(&claim)).await;
        let Ok(Some(claimed)) = claimed else {
            self.report_not_observed("the store is unavailable or is not accepting new keys");
            return;
        };

        // 3. Wait for the upstream's response.
        let forwarded = forwarded.await.unwrap_or(Forwarded::DROPPED);

        // 4. Pass the request to the two detectors. A value is `None` if its detector ignores the
        // request.
        if let Some(followed) = followed {
            self.detect_new_key(followed, &claimed, &forwarded);
        }
        if let Some(hash) = request_hash {
            self.detect_new_credential(hash, &claim, &claimed, &forwarded);
        }

        // 5. Store the outcome, and count the request for the route's report. `evidence` says
        // whether the request shows that the route works.
        let evidence = match &claimed {
            ClaimResult::Won => self.finish_claim(&claim, forwarded.disposition).await,
            ClaimResult::Repeated(prediction) => RouteEvidence::of_repeat(prediction),
        };
        let prediction = claimed.prediction();
        self.report_prediction(Some(&claim.id), prediction, forwarded.status, evidence);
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

    /// Tells the detector of retries with a new key how the request has ended. That detector looks
    /// for an execution whose response did not reach the client, and which was then sent again.
    fn detect_new_key(
        &self,
        followed: FollowedRequest,
        claimed: &ClaimResult,
        forwarded: &Forwarded,
    ) {
        match claimed {
            ClaimResult::Won => {
                followed.record_execution(&forwarded.disposition, self.outcome_check());
            }
            ClaimResult::Repeated(_) => followed.record_repeated_key(),
        }

        if forwarded.is_delivered {
            followed.record_delivery();
        }
    }

    /// Passes the request to the detector of retries with a new credential.
    fn detect_new_credential(
        &self,
        hash: RequestHash,
        claim: &Claim,
        claimed: &ClaimResult,
        forwarded: &Forwarded,
    ) {
        // The detector looks for duplicates that enforcement would let through, so it needs only
        // the requests that would be executed.
        if *claimed.prediction() != ShadowDecision::Execute {
            return;
        }

        let disposition = &forwarded.disposition;
        let check = self.outcome_check();
        let executions = &self.proxy.recent_executions;
        executions.record(&self.config, &self.route, hash, claim, disposition, check);
    }

    /// Tells the detectors whether a 2xx could hide a failure. It could if the route's `outcome`
    /// conditions look for failures in the response body, which shadow mode does not read.
    fn outcome_check(&self) -> OutcomeCheck {
        OutcomeCheck::without_body(&self.route.policy)
    }

    /// Stores the outcome of a request that has won its claim. Returns `Success` if a 2xx or 3xx
    /// was stored, and otherwise the `Idempotency-Status` that describes what happened.
    async fn finish_claim(&self, claim: &Claim, disposition: Disposition) -> RouteEvidence {
        let stores_success = disposition.stores_success();
        let idempotency_status = match disposition {
            Disposition::Complete(_) => IdempotencyStatus::Executed,
            Disposition::Release => IdempotencyStatus::Released,
            Disposition::Unknown { .. } => IdempotencyStatus::Unknown,
        };

        let is_stored = self.store_outcome(claim, disposition).await;

        if !is_stored {
            RouteEvidence::Failure(IdempotencyStatus::Unrecorded.as_str())
        } else if stores_success {
            RouteEvidence::Success
        } else {
            RouteEvidence::Failure(idempotency_status.as_str())
        }
    }

    /// Stores the outcome in the shadow record, and returns whether it has been stored. If the
    /// store fails, the record stays claimed, and a retry finds the request still in progress.
    async fn store_outcome(&self, claim: &Claim, disposition: Disposition) -> bool {
        let store = &self.proxy.store;
        let write = claim.finish(disposition);

        for _ in 0..MAX_WRITE_TRIES {
            let expect = Expect::HeldBy(claim.token);
            match store.swap(&claim.id, expect, &write).await {
                Ok(SwapResult::Applied | SwapResult::Recreated) => return true,
                Ok(SwapResult::Conflict { .. }) => return false,
                Err(error) => {
                    tracing::debug!(
                        record_id = %claim.id, %error,
                        "failed to store a shadow outcome"
                    );
                }
            }
        }

        false
    }
}
