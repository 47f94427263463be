//! Shadow mode: forwards requests unprotected, and reports how enforcement would have handled them.
//!
//! Observation must not change or delay the traffic. [`ObservedUpload`] hashes the body as it
//! streams. A detached [`Observer`] task then claims a *shadow record*, which is separate from the
//! real one and keeps only a status, and reports its prediction: execute, replay or reject.
//! Requests that cannot be observed are counted separately.

mod upload;

use std::{pin::pin, sync::Arc};

use bytes::BytesMut;
use http::{Response, StatusCode};
use http_body_util::BodyExt as _;
use hyper::upgrade::OnUpgrade;
use oncegate_core::{
    idempotency::{
        Admission, Caller, Claim, ClaimRequest, Disposition, Expect, Fingerprint, IdempotencyKey,
        Outcome, RecordId, Rejection, RequestHead, StoredRecord, SwapResult,
        identity::caller::VerifiedIdentity,
        new_key_retries::OutcomeCheck,
        protocol::decide,
        record::{UnknownReason, response::is_success},
        shadow::{self, ShadowDecision},
    },
    routes::Route,
};
use tokio::sync::{Semaphore, oneshot};

use self::upload::{ObservedBody, ObservedUpload};
use super::{
    ConfigSnapshot, Proxy,
    access_log::AccessLog,
    body::{Body, MemoryBudget, Upload},
    limits,
    new_key_retries::FollowedRequest,
    passthrough::{self, ForwardOutcome, ForwardResult},
    protect::identify::{self, Identified, from_request, with_forward_auth},
    random::random_token,
    reply::IdempotencyStatus,
    report::find_key_header,
    request::{self, InboundHead, RequestContext, client, key_forwarding},
    suspected_duplicates::RequestHash,
};
use crate::{
    runtime::blocking,
    store::StoreError,
    telemetry::{shadow_stats::ShadowRegistry, timestamp},
};

/// The maximum number of concurrent observations. Further requests are forwarded without one.
const MAX_OBSERVED_REQUESTS: usize = 1024;

/// Shadow mode's memory budget is `limits.body_memory` divided by this.
const MEMORY_DIVISOR: u64 = 4;

/// How often a store operation is attempted.
const STORE_ATTEMPTS: u32 = 3;

/// All attempts at one claim may take this multiple of `store_timeout`, as on an enforcing route.
const CLAIM_TIMEOUT_FACTOR: u32 = 4;

/// The state shared by all shadow-mode requests.
pub(super) struct ShadowState {
    /// The counts of each route's predictions.
    pub(super) report: ShadowRegistry,
    /// Each running [`Observer`] holds one of these.
    permits: Arc<Semaphore>,
    /// The memory budget for bodies that must be buffered to compute their fingerprint. It is
    /// separate from the main budget so that enforcing routes are unaffected.
    memory: MemoryBudget,
}

impl ShadowState {
    pub(super) fn new(body_memory: u64) -> Self {
        Self {
            report: ShadowRegistry::default(),
            permits: Arc::new(Semaphore::new(MAX_OBSERVED_REQUESTS)),
            memory: MemoryBudget::new(body_memory / MEMORY_DIVISOR),
        }
    }

    /// Applies a new value of `limits.body_memory`, in bytes.
    pub(super) fn resize(&self, body_memory: u64) {
        self.memory.resize(body_memory / MEMORY_DIVISOR);
    }
}

/// What the admission of a request has shown about its key.
pub(super) enum AdmittedKey {
    Found(IdempotencyKey),
    /// Enforcement would reject the request.
    Rejected(Rejection),
    /// The key depends on the body, which has not been read yet.
    InBody,
}

impl From<Result<IdempotencyKey, Rejection>> for AdmittedKey {
    fn from(key: Result<IdempotencyKey, Rejection>) -> Self {
        match key {
            Ok(key) => Self::Found(key),
            Err(rejection) => Self::Rejected(rejection),
        }
    }
}

/// Forwards a request unprotected and observes it in the background.
pub(super) async fn forward(
    context: &mut RequestContext,
    route: Arc<Route>,
    key: AdmittedKey,
    upload: impl Upload,
    upgrade: Option<OnUpgrade>,
    access: &mut AccessLog,
) -> Response<Body> {
    let (sender, receiver) = oneshot::channel();
    let upload = start_observer(context, Arc::clone(&route), key, upload, receiver);
    let inbound = Arc::clone(&context.inbound);
    let connection = Arc::clone(&context.client);

    let forwarding = pin!(passthrough::forward(context, upload, upgrade, access));
    let awaited = client::await_response(&*connection, forwarding).await;
    let ForwardResult { response, outcome } = awaited.response;

    let status = match outcome {
        ForwardOutcome::Responded => Some(response.status()),
        ForwardOutcome::NotSent | ForwardOutcome::Lost => None,
    };
    let forwarded = Forwarded {
        status,
        disposition: predict_disposition(&route, &inbound, &response, outcome),
        is_delivered: outcome == ForwardOutcome::Responded && !awaited.has_client_left,
    };
    // The receiver is gone if the observation was skipped.
    let _ = sender.send(forwarded);

    key_forwarding::warn_about_resending_proxy(&route, response.headers());
    response
}

/// Returns how enforcement would have recorded the result of a forwarded request.
fn predict_disposition(
    route: &Route,
    inbound: &InboundHead,
    response: &Response<Body>,
    forward_outcome: ForwardOutcome,
) -> Disposition {
    let outcome = match forward_outcome {
        ForwardOutcome::Responded => Outcome::Responded {
            status: response.status(),
            headers: response.headers(),
            // The response body is not observed. It counts as empty, so that the route's conditions
            // on it are ignored.
            content: Some(&[]),
            response: shadow::status_only(response.status()),
        },
        ForwardOutcome::NotSent => Outcome::NotSent,
        ForwardOutcome::Lost => Outcome::Lost(UnknownReason::ResponseLost),
    };

    let head = request::request_head(inbound);
    decide::on_outcome(&route.policy, &head, outcome)
}

/// The result of forwarding a request, which [`forward`] sends to the [`Observer`].
struct Forwarded {
    /// The upstream's status, or `None` if it did not respond.
    status: Option<StatusCode>,
    /// What enforcement would have recorded.
    disposition: Disposition,
    /// Whether the upstream's response goes to a client that is still connected.
    is_delivered: bool,
}

impl Forwarded {
    /// The result that is assumed if [`forward`] is dropped before it has one.
    const ABANDONED: Self = Self {
        status: None,
        disposition: Disposition::Unknown {
            reason: UnknownReason::ResponseLost,
            response: None,
        },
        is_delivered: false,
    };
}

/// Spawns the observer task and returns the body to forward in place of `upload`.
fn start_observer(
    context: &RequestContext,
    route: Arc<Route>,
    key: AdmittedKey,
    upload: impl Upload,
    forwarded: oneshot::Receiver<Forwarded>,
) -> Body {
    let proxy = &context.proxy;

    if limits::refuses_new_keys(&proxy.store, &context.config.routes, &route) {
        let reason = "the rest of the store is reserved for enforcing routes";
        proxy.shadow.report.record_not_observed(&route.name, reason);
        return upload.boxed_unsync();
    }

    let Ok(permit) = Arc::clone(&proxy.shadow.permits).try_acquire_owned() else {
        let reason = "too many concurrent shadow observations";
        proxy.shadow.report.record_not_observed(&route.name, reason);
        return upload.boxed_unsync();
    };

    // The body of a request that would be rejected is not needed.
    let (upload, request) = match PendingIdentity::from_head(context, &route, key) {
        Ok(identity) => {
            let (observed_upload, body) = ObservedUpload::new(upload, context, &route);
            let request = PendingRequest { identity, body };
            (observed_upload.boxed_unsync(), Ok(request))
        }
        Err(rejection) => (upload.boxed_unsync(), Err(rejection)),
    };

    let observer = Observer {
        proxy: Arc::clone(proxy),
        config: Arc::clone(&context.config),
        inbound: Arc::clone(&context.inbound),
        route,
    };
    tokio::spawn(async move {
        observer.run(request, forwarded).await;
        drop(permit);
    });

    upload
}

/// A request whose body is still being forwarded.
struct PendingRequest {
    identity: PendingIdentity,
    body: oneshot::Receiver<ObservedBody>,
}

/// What is known about a request's key and caller before its body has been read.
struct PendingIdentity {
    /// `None` if the key depends on the body.
    key: Option<IdempotencyKey>,
    /// An error here matters only if the body turns out to have a key.
    caller: Result<PendingCaller, Rejection>,
}

impl PendingIdentity {
    /// Fails if enforcement would reject the request whatever its body is.
    fn from_head(
        context: &RequestContext,
        route: &Route,
        key: AdmittedKey,
    ) -> Result<Self, Rejection> {
        match key {
            AdmittedKey::Rejected(rejection) => Err(rejection),
            AdmittedKey::Found(key) => {
                let caller = PendingCaller::identify(context, route)?;
                Ok(Self {
                    key: Some(key),
                    caller: Ok(caller),
                })
            }
            AdmittedKey::InBody => Ok(Self {
                key: None,
                caller: PendingCaller::identify(context, route),
            }),
        }
    }
}

/// A caller, as far as it can be identified without waiting.
enum PendingCaller {
    Known(Caller),
    /// The observer task asks the upstream, so that the request is not delayed.
    ForwardAuth(RequestContext, VerifiedIdentity),
}

impl PendingCaller {
    fn identify(context: &RequestContext, route: &Route) -> Result<Self, Rejection> {
        let policy = &route.policy;

        let credentials = identify::verify_with_cached_keys(context, policy)?;
        if policy.scope.forward_auth.is_some() {
            return Ok(Self::ForwardAuth(context.clone(), credentials));
        }

        let caller = from_request(context, policy, &credentials)?;
        Ok(Self::Known(caller))
    }

    /// Returns the caller, after asking the upstream if that is necessary.
    async fn resolve(self, route: &Route) -> Result<Caller, Rejection> {
        let (context, credentials) = match self {
            Self::Known(caller) => return Ok(caller),
            Self::ForwardAuth(context, credentials) => (context, credentials),
        };

        // The future is boxed, so that observers on other routes do not reserve memory for it.
        match Box::pin(with_forward_auth(&context, route, credentials)).await? {
            Identified::Caller(caller) => Ok(caller),
            Identified::Denied(_) => Err(Rejection::CallerUnknown),
        }
    }
}

/// A shadow claim, and what the report needs to compare its request with others.
struct BuiltClaim {
    claim: Claim,
    request_hash: Option<RequestHash>,
    followed: Option<FollowedRequest>,
}

/// Why no shadow claim is attempted.
enum NoClaim {
    /// The body has no key, and the route requires none.
    NoKey,
    /// Enforcement would have rejected the request before its claim.
    Rejected(Rejection),
    /// The request cannot be observed. The text is the reason, for the log.
    Skipped(&'static str),
}

/// What identifies a request, apart from its caller.
struct KeyAndFingerprint {
    key: IdempotencyKey,
    fingerprint: Fingerprint,
}

/// What an attempt to claim a shadow record has shown.
struct ClaimResult {
    prediction: ShadowDecision,
    /// Whether the claim was written. Otherwise the key already had a record.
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
    /// The request got no stored success. The text is a word such as `released`.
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
struct Observer {
    proxy: Arc<Proxy>,
    route: Arc<Route>,
    config: Arc<ConfigSnapshot>,
    inbound: Arc<InboundHead>,
}

impl Observer {
    /// Claims the shadow record, waits for the upstream's response, stores its outcome, and reports
    /// the prediction.
    async fn run(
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
        let attempt = tokio::time::timeout(time_limit, self.attempt_claim(&claim)).await;
        let Ok(Some(ClaimResult {
            prediction,
            owns_claim,
        })) = attempt
        else {
            self.report_skipped("the store is unavailable or is not accepting new keys");
            return;
        };

        let Forwarded {
            status,
            disposition,
            is_delivered,
        } = forwarded.await.unwrap_or(Forwarded::ABANDONED);

        // Shadow mode does not read response bodies.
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

        // Any other prediction is already reported as a duplicate or a rejection.
        if prediction == ShadowDecision::Execute
            && let Some(hash) = request_hash
        {
            let executions = &self.proxy.recent_executions;
            executions.record(&self.config, &self.route, hash, &claim, &disposition, check);
        }

        let evidence = if owns_claim {
            self.finish(&claim, disposition).await
        } else {
            RouteEvidence::of_repeat(&prediction)
        };
        self.report_prediction(Some(&claim.id), &prediction, status, evidence);
    }

    /// Waits for the end of the request body and for the caller, and builds the shadow claim.
    async fn build_claim(&self, request: PendingRequest) -> Result<BuiltClaim, NoClaim> {
        // If the upload failed or the upstream stopped reading it, there is no fingerprint.
        let Ok(body) = request.body.await else {
            return Err(NoClaim::Skipped("the request body was not read to its end"));
        };
        let KeyAndFingerprint { key, fingerprint } = self.key_and_fingerprint(request.identity.key, body).await?;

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
            ObservedBody::Buffered(bytes, _reservation) => self.parse_body(known_key, bytes).await,
            ObservedBody::TooLarge => {
                let limit = policy.max_request_body;
                Err(NoClaim::Rejected(Rejection::RequestTooLarge { limit }))
            }
            ObservedBody::MemoryLimit => {
                let reason = "the request body exceeds the memory available to shadow mode \
                     (limits.body_memory)";
                Err(NoClaim::Skipped(reason))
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
        parsed.unwrap_or(Err(NoClaim::Skipped("oncegate is shutting down")))
    }

    /// Creates the shadow claim, and starts to follow its request for the report.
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
        let taken_over_record = None;
        let claim = shadow_request
            .keyed(&self.proxy.hash_key)
            .to_claim(random_token(), taken_over_record);

        let executions = &self.proxy.recent_executions;
        BuiltClaim {
            claim,
            request_hash: executions.hash(&self.route, caller, key, fingerprint),
            followed,
        }
    }

    /// Claims the shadow record. Returns `None` if every attempt failed.
    async fn attempt_claim(&self, claim: &Claim) -> Option<ClaimResult> {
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

    /// Stores the outcome of a key's first use.
    async fn finish(&self, claim: &Claim, disposition: Disposition) -> RouteEvidence {
        let stores_success = disposition.stores_success();
        let result = match disposition {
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
            RouteEvidence::Failure(result.as_str())
        }
    }

    /// Stores the outcome in the shadow record, and returns whether it has been stored. If not, a
    /// later retry is reported as a concurrent duplicate.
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
            RouteEvidence::Failure(result) => evidence.record_failure(status, result),
        }

        let stored_success = new_evidence == RouteEvidence::Success;
        self.registry().record_verdict(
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
                self.report_skipped("the caller's identity could not be looked up");
            }
            NoClaim::Rejected(rejection) => self.report_rejected(&rejection, forwarded).await,
            NoClaim::NoKey => self.report_without_key(forwarded).await,
            NoClaim::Skipped(reason) => self.report_skipped(reason),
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
        // The status matters only if a header seems to have the key. Otherwise the observer does
        // not wait for it, so that it frees its place among the `MAX_OBSERVED_REQUESTS` sooner.
        let has_key_header = find_key_header(&self.inbound.parts.headers).is_some();
        let status = if has_key_header {
            forwarded.await.unwrap_or(Forwarded::ABANDONED).status
        } else {
            None
        };

        self.record_missing_key(status);
        self.registry().record_without_key(&self.route.name);
    }

    /// Records a request without a key, and any header in which it seems to have had one.
    fn record_missing_key(&self, status: Option<StatusCode>) {
        let evidence = self.config.evidence(&self.route);
        let unread_header = find_key_header(&self.inbound.parts.headers);

        evidence.record_without_key(unread_header);
        if let Some(header) = unread_header
            && let Some(status) = status
        {
            evidence.record_unread_key(&self.route, header, status);
        }
    }

    fn report_skipped(&self, reason: &str) {
        self.registry()
            .record_not_observed(&self.route.name, reason);
    }

    fn registry(&self) -> &ShadowRegistry {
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
