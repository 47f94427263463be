//! Shadow mode: forwards requests unprotected, and reports how enforcement would have handled them.
//!
//! Observation must not change or delay the traffic. [`ObservedUpload`] hashes the body as it
//! streams. A detached [`Observer`] task then claims a *shadow record*, which is separate from the
//! real one and keeps only a status, and reports its prediction: execute, replay or reject.
//! Requests that cannot be observed are counted separately.

mod upload;

use std::{pin::pin, sync::Arc};

use http::{Response, StatusCode};
use http_body_util::BodyExt as _;
use hyper::upgrade::OnUpgrade;
use oncegate_core::{
    idempotency::{
        Admission, Caller, Claim, ClaimRequest, Disposition, Expect, Fingerprint, IdempotencyKey,
        Outcome, Rejection, SwapResult,
        identity::caller::VerifiedIdentity,
        protocol::{acquire::Event, decide},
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
    passthrough::{self, ForwardOutcome},
    protect::{
        claim,
        identify::{self, Identified, from_request, with_forward_auth},
    },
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

/// Maximum number of concurrent observations. Further requests are forwarded without one.
const MAX_OBSERVED_REQUESTS: usize = 1024;
/// Shadow mode's memory budget is `limits.body_memory` divided by this.
const MEMORY_DIVISOR: u64 = 4;
/// Attempts per store operation.
const STORE_ATTEMPTS: u32 = 3;

/// The state shared by all shadow-mode requests.
pub(super) struct ShadowState {
    pub(super) report: ShadowRegistry,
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

    pub(super) fn resize(&self, body_memory: u64) {
        self.memory.resize(body_memory / MEMORY_DIVISOR);
    }
}

/// Forwards a request unprotected and observes it in the background. `key` is `None` if it depends
/// on the body, and an error if enforcement would reject the request.
pub(super) async fn forward(
    context: &mut RequestContext,
    route: Arc<Route>,
    key: Option<Result<IdempotencyKey, Rejection>>,
    upload: impl Upload,
    upgrade: Option<OnUpgrade>,
    access: &mut AccessLog,
) -> Response<Body> {
    let (sender, forwarded) = oneshot::channel();
    let upload = start_observer(context, Arc::clone(&route), key, upload, forwarded);
    let inbound = Arc::clone(&context.inbound);
    let connection = Arc::clone(&context.client);

    let forwarding = pin!(passthrough::forward(context, upload, upgrade, access));
    let awaited = client::await_response(&*connection, forwarding).await;
    let (response, outcome) = awaited.response;
    let is_delivered = outcome == ForwardOutcome::Responded && !awaited.has_client_left;

    let (status, headers) = (response.status(), response.headers());
    let (status, outcome) = match outcome {
        // The body is not observed. It counts as empty, so that `outcome` ignores conditions on it.
        ForwardOutcome::Responded => (
            Some(status),
            Outcome::Responded {
                status,
                headers,
                content: Some(&[]),
                response: shadow::status_only(status),
            },
        ),
        ForwardOutcome::NotSent => (None, Outcome::NotSent),
        ForwardOutcome::Lost => (None, Outcome::Lost(UnknownReason::ResponseLost)),
    };
    let disposition = decide::on_outcome(&route.policy, &request::request_head(&inbound), outcome);

    // The receiver is gone if the observation was skipped.
    let _ = sender.send(Forwarded {
        status,
        disposition,
        is_delivered,
    });
    key_forwarding::warn_about_resending_proxy(&route, response.headers());
    response
}

/// The upstream's status, if it responded, and what enforcement would have recorded.
struct Forwarded {
    status: Option<StatusCode>,
    disposition: Disposition,
    /// Whether the upstream's response goes to a client that is still connected.
    is_delivered: bool,
}

impl Forwarded {
    /// Stands in for the result of a request that was cancelled.
    const CANCELLED: Self = Self {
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
    key: Option<Result<IdempotencyKey, Rejection>>,
    upload: impl Upload,
    forwarded: oneshot::Receiver<Forwarded>,
) -> Body {
    let proxy = &context.proxy;
    if limits::refuses_new_keys(&proxy.store, &context.config.routes, &route) {
        proxy.shadow.report.record_not_observed(
            &route.name,
            "the rest of the store is reserved for enforcing routes",
        );
        return upload.boxed_unsync();
    }
    let Ok(permit) = Arc::clone(&proxy.shadow.permits).try_acquire_owned() else {
        proxy
            .shadow
            .report
            .record_not_observed(&route.name, "too many concurrent shadow observations");
        return upload.boxed_unsync();
    };
    // A caller that cannot be identified matters only if the request turns out to have a key.
    let pending = match key {
        Some(Err(rejection)) => Err(rejection),
        Some(Ok(key)) => identify(context, &route).map(|caller| PendingRequest {
            key: Some(key),
            caller: Ok(caller),
        }),
        None => Ok(PendingRequest {
            key: None,
            caller: identify(context, &route),
        }),
    };
    let (upload, request) = match pending {
        Ok(pending) => {
            let (upload, observed_body) = ObservedUpload::new(upload, context, &route);
            (upload.boxed_unsync(), Ok((pending, observed_body)))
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

fn identify(context: &RequestContext, route: &Route) -> Result<PendingCaller, Rejection> {
    let policy = &route.policy;
    let credentials = identify::verify_with_cached_keys(context, policy)?;
    if policy.scope.forward_auth.is_some() {
        return Ok(PendingCaller::ForwardAuth(context.clone(), credentials));
    }
    from_request(context, policy, &credentials).map(PendingCaller::Known)
}

enum PendingCaller {
    Known(Caller),
    /// The observer task asks the upstream, so that the request is not delayed.
    ForwardAuth(RequestContext, VerifiedIdentity),
}

impl PendingCaller {
    async fn resolve(self, route: &Route) -> Result<Caller, Rejection> {
        let (context, credentials) = match self {
            Self::Known(caller) => return Ok(caller),
            Self::ForwardAuth(context, credentials) => (context, credentials),
        };
        match Box::pin(with_forward_auth(&context, route, credentials)).await? {
            Identified::Caller(caller) => Ok(caller),
            Identified::Denied(_) => Err(Rejection::CallerUnknown),
        }
    }
}

/// What is known about a request before its body has been read.
struct PendingRequest {
    /// `None` if the key depends on the body.
    key: Option<IdempotencyKey>,
    caller: Result<PendingCaller, Rejection>,
}

/// Determines how enforcement would have handled one request.
struct Observer {
    proxy: Arc<Proxy>,
    route: Arc<Route>,
    config: Arc<ConfigSnapshot>,
    inbound: Arc<InboundHead>,
}

impl Observer {
    async fn run(
        self,
        request: Result<(PendingRequest, oneshot::Receiver<ObservedBody>), Rejection>,
        forwarded: oneshot::Receiver<Forwarded>,
    ) {
        let claim = match request {
            Ok((pending, observed_body)) => {
                self.build_claim(pending, observed_body.await.ok()).await
            }
            Err(rejection) => Err(NoClaim::Rejected(rejection)),
        };
        let BuiltClaim {
            claim,
            request_hash,
            followed,
        } = match claim {
            Ok(built) => built,
            Err(NoClaim::Rejected(Rejection::IdentityUnavailable | Rejection::Overloaded(_))) => {
                return self.report_skipped("the caller's identity could not be looked up");
            }
            Err(NoClaim::Rejected(rejection)) => {
                return self.report_rejected(&rejection, forwarded).await;
            }
            Err(NoClaim::NoKey) => return self.report_without_key(forwarded).await,
            Err(NoClaim::Skipped(reason)) => return self.report_skipped(reason),
        };
        // The time for all claim attempts is the same as on an enforcing route.
        let attempt = tokio::time::timeout(
            self.config.settings.store_timeout * 4,
            self.attempt_claim(&claim),
        )
        .await;
        let Ok(Some((prediction, owns_claim))) = attempt else {
            return self.report_skipped("the store is unavailable or is not accepting new keys");
        };
        let Forwarded {
            status,
            disposition,
            is_delivered,
        } = forwarded.await.unwrap_or(Forwarded::CANCELLED);

        if let Some(followed) = followed {
            if owns_claim {
                followed.record_execution(&disposition);
            } else {
                followed.record_repeated_key();
            }
            if is_delivered {
                followed.record_delivery();
            }
        }

        // Any other prediction is already reported as a duplicate or a rejection.
        if let (Some(request), ShadowDecision::Execute) = (request_hash, &prediction) {
            self.proxy.recent_executions.record(
                &self.config,
                &self.route,
                request,
                &claim,
                &disposition,
            );
        }

        let stored_success = if owns_claim {
            self.finish(&claim, status, disposition).await
        } else {
            self.record_repeat(&prediction, status)
        };
        if stored_success {
            self.config.evidence(&self.route).record_success();
        }

        self.proxy.shadow.report.record_verdict(
            &self.route.name,
            Some(&claim.id),
            &prediction,
            status,
            stored_success,
        );
    }

    /// Stores the outcome of a key's first use. Returns whether the store has acknowledged a 2xx or
    /// 3xx.
    async fn finish(
        &self,
        claim: &Claim,
        status: Option<StatusCode>,
        disposition: Disposition,
    ) -> bool {
        let stores_success = disposition.stores_success();
        let result = match disposition {
            Disposition::Complete(_) => IdempotencyStatus::Executed,
            Disposition::Release => IdempotencyStatus::Released,
            Disposition::Unknown { .. } => IdempotencyStatus::Unknown,
        };

        let is_stored = self.store_outcome(claim, disposition).await;
        let evidence = self.config.evidence(&self.route);
        if !is_stored {
            evidence.record_failure(status, IdempotencyStatus::Unrecorded.as_str());
        } else if !stores_success {
            evidence.record_failure(status, result.as_str());
        }
        is_stored && stores_success
    }

    /// Records a request whose key already has a shadow record. Returns whether it would have got a
    /// stored 2xx or 3xx.
    fn record_repeat(&self, prediction: &ShadowDecision, status: Option<StatusCode>) -> bool {
        let evidence = self.config.evidence(&self.route);
        match prediction {
            ShadowDecision::Replay { first_status } if first_status.is_some_and(is_success) => {
                return true;
            }
            ShadowDecision::Reject(problem_type) => evidence.record_rejection(problem_type),
            ShadowDecision::Execute | ShadowDecision::Replay { .. } | ShadowDecision::Block => {
                evidence.record_failure(status, "repeated");
            }
        }
        false
    }

    /// Reports a request that would have been rejected before its claim.
    async fn report_rejected(
        &self,
        rejection: &Rejection,
        forwarded: oneshot::Receiver<Forwarded>,
    ) {
        let status = forwarded.await.unwrap_or(Forwarded::CANCELLED).status;

        if *rejection == Rejection::KeyMissing {
            self.record_missing_key(status);
        }
        let evidence = self.config.evidence(&self.route);
        evidence.record_rejection(rejection.label());

        let record_id = None;
        let stored_success = false;
        self.proxy.shadow.report.record_verdict(
            &self.route.name,
            record_id,
            &ShadowDecision::Reject(rejection.label()),
            status,
            stored_success,
        );
    }

    /// Reports a request whose body turned out to have no key, on a route that requires none.
    async fn report_without_key(&self, forwarded: oneshot::Receiver<Forwarded>) {
        // Waiting holds a permit, and the status matters only if a header seems to have the key.
        let mut status = None;
        if find_key_header(&self.inbound.parts.headers).is_some() {
            status = forwarded.await.unwrap_or(Forwarded::CANCELLED).status;
        }

        self.record_missing_key(status);
        self.proxy
            .shadow
            .report
            .record_without_key(&self.route.name);
    }

    fn record_missing_key(&self, status: Option<StatusCode>) {
        let evidence = self.config.evidence(&self.route);
        let unread_header = find_key_header(&self.inbound.parts.headers);

        evidence.record_without_key(unread_header);
        if let (Some(header), Some(status)) = (unread_header, status) {
            evidence.record_unread_key(&self.route, header, status);
        }
    }

    fn report_skipped(&self, reason: &str) {
        self.proxy
            .shadow
            .report
            .record_not_observed(&self.route.name, reason);
    }

    /// Builds the shadow claim, once the observed body provides the fingerprint and any key that
    /// depends on it.
    async fn build_claim(
        &self,
        pending: PendingRequest,
        observed_body: Option<ObservedBody>,
    ) -> Result<BuiltClaim, NoClaim> {
        // If the upload failed or the upstream stopped reading it, there is no fingerprint.
        let observed_body =
            observed_body.ok_or(NoClaim::Skipped("the request body was not read to its end"))?;
        let (policy, mut key) = (&self.route.policy, pending.key);
        let rules = &policy.fingerprint;
        let head = request::request_head(&self.inbound);
        let fingerprint = match observed_body {
            ObservedBody::Hashed(hasher) => hasher.fingerprint(rules, &head),
            ObservedBody::Buffered(bytes, _reservation) => {
                let (route, inbound, needs_key) = (
                    Arc::clone(&self.route),
                    Arc::clone(&self.inbound),
                    key.is_none(),
                );
                let parsed = blocking::run_for_body(bytes.len(), move || {
                    let head = request::request_head(&inbound);
                    let admission = needs_key.then(|| route.admit(&head, Some(&bytes[..])));
                    (
                        admission,
                        Fingerprint::compute(&route.policy.fingerprint, &head, &bytes),
                    )
                });
                let (admission, fingerprint) = parsed
                    .await
                    .map_err(|_| NoClaim::Skipped("oncegate is shutting down"))?;
                if let Some(Admission::Shadow(found)) = admission {
                    key = Some(found.map_err(NoClaim::Rejected)?);
                }
                fingerprint
            }
            ObservedBody::TooLarge => {
                let limit = self.route.policy.max_request_body;
                return Err(NoClaim::Rejected(Rejection::RequestTooLarge { limit }));
            }
            ObservedBody::MemoryLimit => {
                let reason = "the request body exceeds the memory available to shadow mode \
                     (limits.body_memory)";
                return Err(NoClaim::Skipped(reason));
            }
        };
        let key = key.ok_or(NoClaim::NoKey)?;
        let caller = pending
            .caller
            .map_err(NoClaim::Rejected)?
            .resolve(&self.route)
            .await
            .map_err(NoClaim::Rejected)?;
        let claim_request = ClaimRequest {
            id: shadow::record_id(&self.config.settings.namespace, &caller, &key),
            fingerprint,
            caller: caller.tag_for(&key, &policy.scope, head.headers),
            route: self.route.name.clone(),
            started_at: timestamp::now(),
            details: None,
            lease: policy.lease,
            retention: policy.retention,
            window: key.window(&policy.key),
        };
        let followed =
            FollowedRequest::begin(&self.config, &self.route, &caller, &key, &claim_request);

        let request = shadow::claim_request(
            claim_request,
            policy,
            self.config.upstream.settings().max_execution,
        );
        let taken_over_record = None;
        let claim = request
            .keyed(&self.proxy.hash_key)
            .to_claim(claim::random_token(), taken_over_record);
        let request_hash =
            self.proxy
                .recent_executions
                .hash(&self.route, &caller, &key, fingerprint);

        Ok(BuiltClaim {
            claim,
            request_hash,
            followed,
        })
    }

    /// Claims the shadow record. Returns the prediction and whether the claim succeeded, or `None`
    /// if every attempt failed.
    async fn attempt_claim(&self, claim: &Claim) -> Option<(ShadowDecision, bool)> {
        for _ in 0..STORE_ATTEMPTS {
            let result = self
                .proxy
                .store
                .swap(&claim.id, Expect::Absent, &claim.acquire())
                .await;
            match result.map(|swapped| Event::from_claim(claim, swapped)) {
                // `UnsafeClaim` means that the claim was written, but the store may have lost an
                // earlier record. The request is forwarded in any case, so that claim is kept and
                // gets its outcome.
                Ok(Event::Done) | Err(StoreError::UnsafeClaim(_)) => {
                    return Some((ShadowDecision::Execute, true));
                }
                Ok(Event::Found(Some(current))) => {
                    let decision = decide::on_existing(
                        &self.route.policy,
                        claim.caller,
                        claim.fingerprint,
                        &current,
                    );
                    return Some((ShadowDecision::from_decision(&decision), false));
                }
                // The conflicting record has disappeared.
                Ok(_) => {}
                Err(error) => {
                    tracing::debug!(record_id = %claim.id, %error, "failed to claim a shadow record")
                }
            }
        }
        None
    }

    /// Stores the outcome in the shadow record, and returns whether it has been stored. If not, a
    /// later retry is reported as a concurrent duplicate.
    async fn store_outcome(&self, claim: &Claim, disposition: Disposition) -> bool {
        let write = claim.finish(disposition);
        for _ in 0..STORE_ATTEMPTS {
            match self
                .proxy
                .store
                .swap(&claim.id, Expect::HeldBy(claim.token), &write)
                .await
            {
                Ok(SwapResult::Applied | SwapResult::Recreated) => return true,
                Ok(SwapResult::Conflict { .. }) => return false,
                Err(error) => {
                    tracing::debug!(record_id = %claim.id, %error, "failed to store a shadow outcome")
                }
            }
        }
        false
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
    NoKey,
    Rejected(Rejection),
    Skipped(&'static str),
}
