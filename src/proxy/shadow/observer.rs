//! The task that determines how enforcement would have handled one request on a shadow route. That
//! is its *prediction*: to execute, replay, block or reject the request.
//!
//! The task runs while the request is being forwarded, and has no effect on it. It claims a *shadow
//! record*, which is separate from the real record and keeps only a status. If the key has no
//! shadow record yet, the prediction is to execute, and the task stores the request's outcome.
//! Otherwise the existing record determines the prediction.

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

/// How often to try each of the two writes: the claim and the outcome.
const STORE_ATTEMPTS: u32 = 3;

/// All attempts at one claim may take this multiple of `store_timeout`, as on an enforcing route.
const CLAIM_TIMEOUT_FACTOR: u32 = 4;

/// The result of claiming a shadow record.
enum ClaimResult {
    /// The claim was written, so this task must store the outcome.
    Won,
    /// The key already has a record, which leads to this prediction. It is `Execute` if the
    /// record's outcome is unknown and the route retries such requests.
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
        let forwarded = forwarded.await.unwrap_or(Forwarded::ABANDONED);

        // 4. Look for the duplicates that a record cannot show.
        if let Some(followed) = followed {
            self.detect_new_key(followed, &claimed, &forwarded);
        }
        if let Some(hash) = request_hash {
            self.detect_new_credential(hash, &claim, &claimed, &forwarded);
        }

        // 5. Store the outcome, and count the request for the route's report.
        let evidence = match &claimed {
            ClaimResult::Won => self.finish_claim(&claim, forwarded.disposition).await,
            ClaimResult::Repeated(prediction) => RouteEvidence::of_repeat(prediction),
        };
        let prediction = claimed.prediction();
        self.report_prediction(Some(&claim.id), prediction, forwarded.status, evidence);
    }

    /// Claims the shadow record. Returns `None` if every attempt failed.
    async fn claim_record(&self, claim: &Claim) -> Option<ClaimResult> {
        let store = &self.proxy.store;

        for _ in 0..STORE_ATTEMPTS {
            let result = store
                .swap(&claim.id, Expect::Absent, &claim.acquire())
                .await;

            match result {
                Ok(SwapResult::Applied | SwapResult::Recreated) => return Some(ClaimResult::Won),
                Ok(SwapResult::Conflict {
                    current: Some(current),
                }) => return Some(self.predict_from(claim, &current)),
                // The conflicting record has disappeared, so the next attempt may succeed.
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
        // An earlier attempt has written the claim, and its reply was lost.
        if current.record.token == claim.token {
            return ClaimResult::Won;
        }

        let policy = &self.route.policy;
        let decision = decide::on_existing(policy, claim.caller, claim.fingerprint, current);
        ClaimResult::Repeated(ShadowDecision::from_decision(&decision))
    }

    /// Tells the detector of retries with another key how the request has ended.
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

    /// Passes the request to the detector of retries with another credential.
    fn detect_new_credential(
        &self,
        hash: RequestHash,
        claim: &Claim,
        claimed: &ClaimResult,
        forwarded: &Forwarded,
    ) {
        // Only a request that enforcement would execute can be a duplicate that it would miss.
        if *claimed.prediction() != ShadowDecision::Execute {
            return;
        }

        let disposition = &forwarded.disposition;
        let check = self.outcome_check();
        let executions = &self.proxy.recent_executions;
        executions.record(&self.config, &self.route, hash, claim, disposition, check);
    }

    /// Returns whether all of the route's `outcome` conditions were tested. Those on the response
    /// body were not, because shadow mode does not read it.
    fn outcome_check(&self) -> OutcomeCheck {
        OutcomeCheck::without_body(&self.route.policy)
    }

    /// Stores the outcome of a request that has won its claim. Returns whether the route's report
    /// counts the request as a success, or why not.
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

        for _ in 0..STORE_ATTEMPTS {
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
