//! The task that determines how enforcement would have handled one request on a shadow route. That
//! is its *prediction*: to execute, replay, block or reject the request.
//!
//! [`Observer::run`] takes these steps while the request is being forwarded:
//!
//! 1. It waits for the body and the caller, and builds a claim. It ends here if the request has no
//!    key, would be rejected, or cannot be observed.
//! 2. It claims the *shadow record*, which is separate from the real one and keeps only a status.
//!    If the key already has a shadow record, that record determines the prediction.
//! 3. It waits for the upstream's response.
//! 4. It passes the request to two detectors of duplicates that a record cannot show:
//!    `new_key_retries` (another key) and `suspected_duplicates` (another credential).
//! 5. If it owns the claim, it stores the outcome.
//! 6. It counts and logs the prediction, and adds the request to the route's *evidence*: the counts
//!    from which `oncegate report` tells whether the route would protect anything, or why not.

use std::sync::Arc;

use bytes::BytesMut;
use http::StatusCode;
use oncegate_core::{
    idempotency::{
        Admission, Caller, Claim, ClaimRequest, Disposition, Expect, Fingerprint, IdempotencyKey,
        RecordId, Rejection, RequestHead, StoredRecord, SwapResult,
        new_key_retries::OutcomeCheck,
        protocol::decide,
        record::response::is_success,
        shadow::{self, ShadowDecision},
    },
    routes::Route,
};
use tokio::sync::oneshot;

use super::{Forwarded, pending::PendingRequest, upload::ObservedBody};
use crate::{
    proxy::{
        ConfigSnapshot, Proxy,
        new_key_retries::FollowedRequest,
        random::random_token,
        reply::IdempotencyStatus,
        report::find_key_like_header,
        request::{self, InboundHead},
        suspected_duplicates::RequestHash,
    },
    runtime::blocking,
    store::StoreError,
    telemetry::{shadow_stats::ShadowRegistry, timestamp},
};

/// The most attempts at one write. Only the attempts at a claim also have a common time limit.
const STORE_ATTEMPTS: u32 = 3;

/// All attempts at one claim may take this multiple of `store_timeout`, as on an enforcing route.
const CLAIM_TIMEOUT_FACTOR: u32 = 4;

/// A shadow claim, and its request as the two detectors of duplicates see it.
struct BuiltClaim {
    claim: Claim,
    /// Identifies the request without its caller, for `suspected_duplicates`.
    request_hash: Option<RequestHash>,
    /// Tells `new_key_retries` how the request ended.
    followed: Option<FollowedRequest>,
}

/// Why no shadow claim is attempted.
enum NoClaim {
    /// The body has no key, and the route requires none.
    NoKey,
    /// Enforcement would have rejected the request before its claim.
    Rejected(Rejection),
    /// The request cannot be observed. The text is the reason, for the log.
    NotObserved(&'static str),
}

/// What identifies a request, apart from its caller.
struct KeyAndFingerprint {
    key: IdempotencyKey,
    fingerprint: Fingerprint,
}

/// The result of claiming a shadow record.
struct ClaimResult {
    prediction: ShadowDecision,
    /// Whether the claim was written. Otherwise the key already had a record. The prediction can
    /// then still be `Execute`, if the route retries unknown outcomes.
    owns_claim: bool,
}

impl ClaimResult {
    const WON: Self = Self {
        prediction: ShadowDecision::Execute,
        owns_claim: true,
    };
}

/// What one request adds to the evidence of whether its route would protect anything.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RouteEvidence {
    /// A 2xx or 3xx was stored, or would have been replayed.
    Success,
    /// Enforcement would have rejected the request with this problem type.
    Rejection(&'static str),
    /// Anything else. The report shows the text, such as `released`, after the upstream's status.
    Failure(&'static str),
}

impl RouteEvidence {
    /// Returns the evidence from a request whose key already has a shadow record.
    fn of_repeat(prediction: &ShadowDecision) -> Self {
        match prediction {
            ShadowDecision::Replay { first_status } if first_status.is_some_and(is_success) => {
                Self::Success
            }
            ShadowDecision::Reject(problem_type) => Self::Rejection(problem_type),
            ShadowDecision::Execute | ShadowDecision::Replay { .. } | ShadowDecision::Block => {
                Self::Failure("repeated")
            }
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
    /// Claims the shadow record, waits for the upstream's response, stores its outcome, and reports
    /// the prediction.
    pub(super) async fn run(
        self,
        request: Result<PendingRequest, Rejection>,
        forwarded: oneshot::Receiver<Forwarded>,
    ) {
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

        let time_limit = self.config.settings.store_timeout * CLAIM_TIMEOUT_FACTOR;
        let claimed = tokio::time::timeout(time_limit, self.claim_record(&claim)).await;
        let Ok(Some(ClaimResult {
            prediction,
            owns_claim,
        })) = claimed
        else {
            self.report_not_observed("the store is unavailable or is not accepting new keys");
            return;
        };

        let Forwarded {
            status,
            disposition,
            is_delivered,
        } = forwarded.await.unwrap_or(Forwarded::ABANDONED);

        // Shadow mode does not read response bodies. This tells the detectors whether the route
        // has `outcome` conditions on the body, which `disposition` then does not reflect.
        let check = OutcomeCheck::without_body(&self.route.policy);

        if let Some(followed) = followed {
            if owns_claim {
                followed.record_execution(&disposition, check);
            } else {
                followed.record_repeated_key();
            }
            if is_delivered {
                followed.record_delivery();
            }
        }

        // `suspected_duplicates` looks for duplicates that enforcement would miss, so it needs only
        // the requests that enforcement would execute.
        if prediction == ShadowDecision::Execute
            && let Some(hash) = request_hash
        {
            let executions = &self.proxy.recent_executions;
            executions.record(&self.config, &self.route, hash, &claim, &disposition, check);
        }

        let evidence = if owns_claim {
            self.finish_claim(&claim, disposition).await
        } else {
            RouteEvidence::of_repeat(&prediction)
        };
        self.report_prediction(Some(&claim.id), &prediction, status, evidence);
    }

    /// Waits for the end of the request body and for the caller, and builds the shadow claim.
    async fn build_claim(&self, request: PendingRequest) -> Result<BuiltClaim, NoClaim> {
        // If the upload failed or the upstream stopped reading it, there is no fingerprint.
        let Ok(body) = request.body.await else {
            let reason = "the request body was not read to its end";
            return Err(NoClaim::NotObserved(reason));
        };
        let KeyAndFingerprint { key, fingerprint } =
            self.key_and_fingerprint(request.identity.key, body).await?;

        let pending_caller = request.identity.caller.map_err(NoClaim::Rejected)?;
        let resolved = pending_caller.resolve(&self.route).await;
        let caller = resolved.map_err(NoClaim::Rejected)?;

        Ok(self.new_claim(&caller, &key, fingerprint))
    }

    /// Computes the request's fingerprint. Without a `known_key`, also looks for the key in `body`.
    async fn key_and_fingerprint(
        &self,
        known_key: Option<IdempotencyKey>,
        body: ObservedBody,
    ) -> Result<KeyAndFingerprint, NoClaim> {
        let policy = &self.route.policy;

        match body {
            ObservedBody::Hashed(hasher) => {
                let head = request::request_head(&self.inbound);
                let fingerprint = hasher.fingerprint(&policy.fingerprint, &head);
                let key = known_key.ok_or(NoClaim::NoKey)?;
                Ok(KeyAndFingerprint { key, fingerprint })
            }
            // The reservation keeps the bytes in the memory budget until they have been parsed.
            ObservedBody::Buffered(bytes, _reservation) => self.parse_body(known_key, bytes).await,
            ObservedBody::TooLarge => {
                let limit = policy.max_request_body;
                Err(NoClaim::Rejected(Rejection::RequestTooLarge { limit }))
            }
            ObservedBody::MemoryLimit => {
                let reason = "the request body exceeds the memory available to shadow mode \
                     (limits.body_memory)";
                Err(NoClaim::NotObserved(reason))
            }
        }
    }

    /// Like [`Self::key_and_fingerprint`], for a buffered body. A large one is parsed on another
    /// thread.
    async fn parse_body(
        &self,
        known_key: Option<IdempotencyKey>,
        body: BytesMut,
    ) -> Result<KeyAndFingerprint, NoClaim> {
        let route = Arc::clone(&self.route);
        let inbound = Arc::clone(&self.inbound);
        let length = body.len();

        let parse = move || {
            let head = request::request_head(&inbound);
            let key = match known_key {
                Some(key) => Ok(key),
                None => key_in_body(&route, &head, &body),
            };
            let fingerprint = Fingerprint::compute(&route.policy.fingerprint, &head, &body);
            key.map(|key| KeyAndFingerprint { key, fingerprint })
        };

        let parsed = blocking::run_for_body(length, parse).await;
        parsed.unwrap_or(Err(NoClaim::NotObserved("oncegate is shutting down")))
    }

    /// Creates the shadow claim, and tells `new_key_retries` that its request has begun.
    fn new_claim(
        &self,
        caller: &Caller,
        key: &IdempotencyKey,
        fingerprint: Fingerprint,
    ) -> BuiltClaim {
        let policy = &self.route.policy;

        let request = ClaimRequest {
            id: shadow::record_id(&self.config.settings.namespace, caller, key),
            fingerprint,
            caller: caller.tag_for(key, &policy.scope, &self.inbound.parts.headers),
            route: self.route.name.clone(),
            started_at: timestamp::now(),
            details: None,
            lease: policy.lease,
            retention: policy.retention,
            window: key.window(&policy.key),
        };
        let followed = FollowedRequest::begin(&self.config, &self.route, caller, key, &request);

        // A shadow claim is never renewed, so `claim_request` extends its lease to `max_execution`.
        let max_execution = self.config.upstream.settings().max_execution;
        let shadow_request = shadow::claim_request(request, policy, max_execution);

        // With `store.hash_key`, a record holds HMACs in place of the request's hashes.
        let hmac_request = shadow_request.keyed(&self.proxy.hash_key);
        let taken_over_record = None;
        let claim = hmac_request.to_claim(random_token(), taken_over_record);

        let executions = &self.proxy.recent_executions;
        BuiltClaim {
            claim,
            request_hash: executions.hash(&self.route, caller, key, fingerprint),
            followed,
        }
    }

    /// Claims the shadow record. Returns `None` if every attempt failed.
    async fn claim_record(&self, claim: &Claim) -> Option<ClaimResult> {
        let store = &self.proxy.store;

        for _ in 0..STORE_ATTEMPTS {
            let result = store
                .swap(&claim.id, Expect::Absent, &claim.acquire())
                .await;

            match result {
                Ok(SwapResult::Applied | SwapResult::Recreated) => return Some(ClaimResult::WON),
                Ok(SwapResult::Conflict {
                    current: Some(current),
                }) => return Some(self.predict_from(claim, &current)),
                // The conflicting record has disappeared, so the next attempt may succeed.
                Ok(SwapResult::Conflict { current: None }) => {}
                // The claim was written, but the store may have lost an earlier record. The request
                // is forwarded in any case, so the claim is kept and gets its outcome.
                Err(StoreError::UnsafeClaim(_)) => return Some(ClaimResult::WON),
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
            return ClaimResult::WON;
        }

        let policy = &self.route.policy;
        let decision = decide::on_existing(policy, claim.caller, claim.fingerprint, current);
        ClaimResult {
            prediction: ShadowDecision::from_decision(&decision),
            owns_claim: false,
        }
    }

    /// Stores the outcome of a request that owns its claim, and returns the request's evidence.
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

    /// Adds a request to its route's evidence, and counts and logs its `prediction`. `status` is
    /// `None` if the upstream did not respond.
    fn report_prediction(
        &self,
        record_id: Option<&RecordId>,
        prediction: &ShadowDecision,
        status: Option<StatusCode>,
        new_evidence: RouteEvidence,
    ) {
        let evidence = self.config.evidence(&self.route);
        match new_evidence {
            RouteEvidence::Success => evidence.record_success(),
            RouteEvidence::Rejection(problem_type) => evidence.record_rejection(problem_type),
            RouteEvidence::Failure(label) => evidence.record_failure(status, label),
        }

        let stored_success = new_evidence == RouteEvidence::Success;
        self.prediction_counts().record_verdict(
            &self.route.name,
            record_id,
            prediction,
            status,
            stored_success,
        );
    }

    /// Reports a request for which no claim was attempted.
    async fn report_unclaimed(&self, cause: NoClaim, forwarded: oneshot::Receiver<Forwarded>) {
        match cause {
            // These failures are temporary, and say nothing about the request itself.
            NoClaim::Rejected(Rejection::IdentityUnavailable | Rejection::Overloaded(_)) => {
                self.report_not_observed("the caller's identity could not be looked up");
            }
            NoClaim::Rejected(rejection) => self.report_rejected(&rejection, forwarded).await,
            NoClaim::NoKey => self.report_without_key(forwarded).await,
            NoClaim::NotObserved(reason) => self.report_not_observed(reason),
        }
    }

    /// Reports a request that would have been rejected before its claim.
    async fn report_rejected(
        &self,
        rejection: &Rejection,
        forwarded: oneshot::Receiver<Forwarded>,
    ) {
        let status = forwarded.await.unwrap_or(Forwarded::ABANDONED).status;

        if *rejection == Rejection::KeyMissing {
            self.record_missing_key(status);
        }

        let record_id = None;
        let prediction = ShadowDecision::Reject(rejection.label());
        let evidence = RouteEvidence::Rejection(rejection.label());
        self.report_prediction(record_id, &prediction, status, evidence);
    }

    /// Reports a request whose body turned out to have no key, on a route that requires none.
    async fn report_without_key(&self, forwarded: oneshot::Receiver<Forwarded>) {
        // `record_missing_key` uses the status only if a header looks like a key. Otherwise this
        // task ends without waiting for the response, because the number of observers is limited.
        let has_key_header = find_key_like_header(&self.inbound.parts.headers).is_some();
        let status = if has_key_header {
            forwarded.await.unwrap_or(Forwarded::ABANDONED).status
        } else {
            None
        };

        self.record_missing_key(status);
        self.prediction_counts()
            .record_without_key(&self.route.name);
    }

    /// Adds a request without a key to the route's evidence. A header with a name like
    /// `X-Idempotency-Key` is recorded too, because the client may have sent its key there although
    /// the route does not read it.
    fn record_missing_key(&self, status: Option<StatusCode>) {
        let evidence = self.config.evidence(&self.route);
        let unread_header = find_key_like_header(&self.inbound.parts.headers);

        evidence.record_without_key(unread_header);
        if let Some(header) = unread_header
            && let Some(status) = status
        {
            evidence.record_unread_key(&self.route, header, status);
        }
    }

    fn report_not_observed(&self, reason: &str) {
        self.prediction_counts()
            .record_not_observed(&self.route.name, reason);
    }

    fn prediction_counts(&self) -> &ShadowRegistry {
        &self.proxy.shadow.report
    }
}

/// Returns the key of a request on a shadow route, now that its `body` has been read.
fn key_in_body(
    route: &Route,
    head: &RequestHead<'_>,
    body: &[u8],
) -> Result<IdempotencyKey, NoClaim> {
    if let Admission::Shadow(key) = route.admit(head, Some(body)) {
        key.map_err(NoClaim::Rejected)
    } else {
        Err(NoClaim::NoKey)
    }
}
