//! What shadow mode knows about a request when it starts to forward it.
//!
//! Forwarding must not wait, so some of what identifies the request is still *pending*: its body, a
//! key in that body, and a caller that only the upstream can name. A separate *observer* task
//! waits for those, and then predicts what enforcement would have done.

use oncegate_core::{
    idempotency::{Caller, IdempotencyKey, Rejection, identity::caller::VerifiedIdentity},
    routes::Route,
};
use tokio::sync::oneshot;

use super::{AdmittedKey, upload::ObservedBody};
use crate::proxy::{
    protect::identify::{self, Identified, from_request, with_forward_auth},
    request::RequestContext,
};

/// A request whose body is still being forwarded.
pub(super) struct PendingRequest {
    pub(super) identity: PendingIdentity,
    pub(super) body: oneshot::Receiver<ObservedBody>,
}

/// What is known about a request's key and caller before its body has been read.
pub(super) struct PendingIdentity {
    /// `None` if the key depends on the body.
    pub(super) key: Option<IdempotencyKey>,
    /// This is an error only if `key` is `None`. A request without a key needs no caller, so the
    /// error matters only if the body turns out to have one.
    pub(super) caller: Result<PendingCaller, Rejection>,
}

impl PendingIdentity {
    /// Fails if enforcement would reject the request whatever its body is.
    pub(super) fn from_head(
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
pub(super) enum PendingCaller {
    Known(Caller),
    /// The observer task asks the upstream, so that the request is not delayed.
    ForwardAuth(RequestContext, VerifiedIdentity),
}

impl PendingCaller {
    fn identify(context: &RequestContext, route: &Route) -> Result<Self, Rejection> {
        let policy = &route.policy;

        // Waiting for a download of new JWT signing keys would delay the request.
        let credentials = identify::verify_with_cached_keys(context, policy)?;
        if policy.scope.forward_auth.is_some() {
            return Ok(Self::ForwardAuth(context.clone(), credentials));
        }

        let caller = from_request(context, policy, &credentials)?;
        Ok(Self::Known(caller))
    }

    /// Returns the caller, after asking the upstream if that is necessary.
    pub(super) async fn resolve(self, route: &Route) -> Result<Caller, Rejection> {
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
