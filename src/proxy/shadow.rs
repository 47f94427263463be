//! Shadow mode: forwards requests unprotected, and reports how enforcement would have handled them.
//!
//! Observation must not change the traffic, and delays it only for a `forward-auth` lookup.
//! [`ObservedUpload`] hashes the body as it streams. A detached [`Observer`] task then claims a
//! *shadow record*, which is separate from the real one and keeps only a status, and reports its
//! prediction: to execute the request, replay a response, block it while an earlier one runs, or
//! reject it. Requests that cannot be observed are counted separately. For a repeat, the task also
//! stores one of the [`duplicates`] that an operator can list.

mod duplicates;
mod observer;
mod upload;

use std::{sync::Arc, time::Duration};

use http::{Response, StatusCode};
use http_body_util::BodyExt as _;
use hyper::upgrade::OnUpgrade;
use oncegate_core::{
    idempotency::{
        Caller, Disposition, IdempotencyKey, IdentityFailure, Intent, Outcome, Rejection,
        TokenRejection,
        effect::Effect,
        identity::{
            caller::{BodyCredentials, VerifiedIdentity},
            key_lookup::leaves_hash_absent,
        },
        policy::{KeyRules, response_conditions::ResponseFields},
        protocol::decide,
        record::UnknownReason,
        shadow,
    },
    routes::Route,
};
use tokio::{
    sync::{Semaphore, oneshot},
    time::timeout,
};

use self::{
    observer::Observer,
    upload::{ObservedBody, ObservedUpload},
};
use super::{
    access_log::AccessLog,
    body::{Body, MemoryBudget, Upload},
    limits,
    passthrough::{self, ForwardOutcome, ForwardResult},
    protect::identify::{self, Identified, from_request, with_forward_auth},
    reply::problem::cause,
    request::{self, InboundHead, RequestContext, key_forwarding},
};
use crate::{
    fault::{Fault, LookupKind},
    upstream::{Destination, LastAddress},
};

/// The maximum number of concurrent observations. Further requests are forwarded without one.
const MAX_OBSERVED_REQUESTS: usize = 1024;

/// How long a request waits for its `forward-auth` lookup, including any wait for a connection. The
/// lookup is then cancelled, and the request is forwarded without an observation.
const MAX_LOOKUP_DELAY: Duration = Duration::from_secs(1);

const MEMORY_DIVISOR: u64 = 4;

pub(super) struct ShadowState {
    permits: Arc<Semaphore>,
    /// The memory budget for bodies that must be buffered to compute their fingerprint. It is
    /// separate from the main budget so that enforcing routes are unaffected.
    memory: MemoryBudget,
}

impl ShadowState {
    pub(super) fn new(body_memory: u64) -> Self {
        Self {
            permits: Arc::new(Semaphore::new(MAX_OBSERVED_REQUESTS)),
            memory: MemoryBudget::new(body_memory / MEMORY_DIVISOR),
        }
    }

    pub(super) fn resize(&self, body_memory: u64) {
        self.memory.resize(body_memory / MEMORY_DIVISOR);
    }
}

/// What is known about a request's key once the request has been matched to its route.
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

/// The result of forwarding a request, which [`forward`] sends to the [`Observer`].
struct Forwarded {
    status: Option<StatusCode>,
    /// Whether enforcement would have completed the record, released it or marked it unknown.
    disposition: Disposition,
    effect: Effect,
}

impl Forwarded {
    /// The result that is assumed if [`forward`] is dropped before it has one.
    const DROPPED: Self = Self {
        status: None,
        disposition: Disposition::Unknown {
            reason: UnknownReason::ResponseLost,
            response: None,
        },
        effect: Effect::Unknown,
    };

    /// Without a response, only a request that was never sent releases its key.
    fn was_sent(&self) -> bool {
        self.status.is_some() || self.disposition != Disposition::Release
    }
}

/// Forwards a request unprotected and observes it in the background.
pub(super) async fn forward(
    context: &mut RequestContext,
    key: AdmittedKey,
    upload: impl Upload,
    upgrade: Option<OnUpgrade>,
    access: &mut AccessLog,
) -> Response<Body> {
    let (sender, receiver) = oneshot::channel();
    access.cause = Some(cause::shadowed(context.route()));
    let upload = start_observer(context, key, upload, receiver, access).await;
    let inbound = Arc::clone(&context.inbound);

    let ForwardResult { response, outcome } =
        passthrough::forward(context, upload, upgrade, access).await;

    let status = match outcome {
        ForwardOutcome::Responded => Some(response.status()),
        ForwardOutcome::NotSent | ForwardOutcome::Lost => None,
    };
    if let Some(status) = status {
        access.explain_refusal(&inbound, status);
    }

    let route = context.route();
    let disposition = predict_disposition(route, &inbound, &response, outcome);
    let fields = status.map(|_| ResponseFields {
        headers: response.headers(),
        content: None,
    });
    let forwarded = Forwarded {
        status,
        effect: Effect::of(&route.policy, &disposition, fields),
        disposition,
    };
    // The receiver is gone if the observation was skipped.
    let _ = sender.send(forwarded);

    key_forwarding::warn_about_resending_proxy(route, response.headers());
    response
}

/// Spawns the observer task and returns the body to forward in place of `upload`.
async fn start_observer(
    context: &RequestContext,
    key: AdmittedKey,
    upload: impl Upload,
    forwarded: oneshot::Receiver<Forwarded>,
    access: &mut AccessLog,
) -> Body {
    let (proxy, route) = (&context.proxy, context.route());
    let observations = context.config.observations(route);

    // Shadow records take space too, and enforcing routes have priority as the store fills up.
    if limits::rejects_new_keys(&proxy.store, &context.config.routes, route, Intent::Execute) {
        let cause =
            Fault::StoreFilling.because("the rest of the store is reserved for enforcing routes");
        observations.record_not_observed(route, cause);
        return upload.boxed_unsync();
    }

    let Ok(permit) = Arc::clone(&proxy.shadow.permits).try_acquire_owned() else {
        let cause = Fault::ApiSlow.because("too many concurrent shadow observations");
        observations.record_not_observed(route, cause);
        return upload.boxed_unsync();
    };

    let identifying = PendingIdentity::from_head(context, key);
    let Ok(identity) = timeout(MAX_LOOKUP_DELAY, identifying).await else {
        let cause = Fault::ApiSlow
            .because("took more than a second")
            .about(LookupKind::ForwardAuth);
        observations.record_not_observed(route, cause);
        return upload.boxed_unsync();
    };

    // If the head alone would be rejected, the observer needs no body, so it is not wrapped.
    let (upload, request) = match identity {
        Ok(identity) => {
            if identity.has_no_caller_for_hash(&route.policy.key) {
                access.set_no_caller();
            }

            let (observed_upload, body) = ObservedUpload::new(upload, context);
            let request = PendingRequest { identity, body };
            (observed_upload.boxed_unsync(), Ok(request))
        }
        Err(rejection) => (upload.boxed_unsync(), Err(rejection)),
    };

    let observer = Observer {
        proxy: Arc::clone(proxy),
        config: Arc::clone(&context.config),
        inbound: Arc::clone(&context.inbound),
        route: Arc::clone(route),
        request_id: access.client_ids.request_id.clone(),
    };
    tokio::spawn(async move {
        observer.run(request, forwarded).await;
        drop(permit);
    });

    upload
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
            content: None,
            response: shadow::status_only(response.status()),
        },
        ForwardOutcome::NotSent => Outcome::NotSent,
        ForwardOutcome::Lost => Outcome::Lost(UnknownReason::ResponseLost),
    };

    let head = request::request_head(inbound);
    decide::on_outcome(&route.policy, &head, inbound.transport, outcome)
}

/// A request whose body is still being forwarded.
struct PendingRequest {
    identity: PendingIdentity,
    body: oneshot::Receiver<ObservedBody>,
}

struct PendingIdentity {
    /// `None` if the key depends on the body.
    key: Option<IdempotencyKey>,
    /// This is an error only if `key` is `None`. A request without a key needs no caller, so the
    /// error matters only if the body turns out to have one.
    caller: Result<PendingCaller, Rejection>,
}

impl PendingIdentity {
    /// Fails if enforcement would reject the request whatever its body is.
    ///
    /// If the key and the credentials are known, this waits for the `forward-auth` lookup. Some
    /// frameworks, such as Laravel, save the whole session after each request, so a lookup that ran
    /// beside the request could undo its changes to the session.
    async fn from_head(context: &RequestContext, key: AdmittedKey) -> Result<Self, Rejection> {
        let is_in_body = context.route().policy.scope.reads_body();
        let in_body = |key| Self {
            key,
            caller: Ok(PendingCaller::InBody(detached(context))),
        };

        match key {
            AdmittedKey::Rejected(rejection) => Err(rejection),
            AdmittedKey::Found(key) if is_in_body => Ok(in_body(Some(key))),
            AdmittedKey::InBody if is_in_body => Ok(in_body(None)),
            AdmittedKey::Found(key) => {
                let pending = PendingCaller::identify(context)?;
                let caller = pending.resolve(BodyCredentials::NONE).await?;
                Ok(Self {
                    key: Some(key),
                    caller: Ok(PendingCaller::Known(caller)),
                })
            }
            AdmittedKey::InBody => Ok(Self {
                key: None,
                caller: PendingCaller::identify(context),
            }),
        }
    }

    fn has_no_caller_for_hash(&self, rules: &KeyRules) -> bool {
        let cause = self.caller.as_ref().err();
        rules.has_request_hash() && cause.is_some_and(|cause| leaves_hash_absent(rules, cause))
    }
}

/// A caller, as far as it can be identified without waiting.
enum PendingCaller {
    Known(Caller),
    /// The upstream has yet to be asked. If the key is in the body, the observer task does that.
    ForwardAuth(RequestContext, VerifiedIdentity),
    /// The credentials are in the body, which the observer task parses.
    InBody(RequestContext),
}

/// Returns the context for a lookup, which may run beside the request and must not replace its
/// address in the log.
fn detached(context: &RequestContext) -> RequestContext {
    RequestContext {
        last_address: LastAddress::default(),
        ..context.clone()
    }
}

impl PendingCaller {
    fn identify(context: &RequestContext) -> Result<Self, Rejection> {
        let credentials = identify::verify_with_cached_keys(context, BodyCredentials::NONE)?;
        if context.route().policy.scope.forward_auth.is_some() {
            return Ok(Self::ForwardAuth(detached(context), credentials));
        }

        let caller = from_request(context, BodyCredentials::NONE, &credentials)?;
        Ok(Self::Known(caller))
    }

    async fn resolve(self, body: &BodyCredentials) -> Result<Caller, Rejection> {
        let (context, credentials) = match self {
            Self::Known(caller) => return Ok(caller),
            Self::ForwardAuth(context, credentials) => (context, credentials),
            Self::InBody(context) => {
                let credentials = identify::verify_with_cached_keys(&context, body)?;
                (context, credentials)
            }
        };

        // The future is boxed, so that observers on other routes do not reserve memory for it.
        let lookup = with_forward_auth(&context, body, &Destination::Any, credentials);
        match Box::pin(lookup).await? {
            Identified::Caller(caller) => Ok(caller),
            // A rate limit or a failure says nothing about the request's credentials.
            Identified::Denied(response, cause)
                if response.status() == StatusCode::TOO_MANY_REQUESTS
                    || cause.is_failed_lookup() =>
            {
                let failure = IdentityFailure::NoId(response.status());
                Err(Rejection::IdentityUnavailable(failure))
            }
            // Like a missing JWT, this is refused even if the key is a `request-hash`.
            Identified::Denied(..) | Identified::LoggedOut(_) => {
                Err(Rejection::CallerUnverified(TokenRejection::Missing))
            }
        }
    }
}
