//! Determines the caller of a protected request, asking the upstream if necessary.

pub(super) mod authenticate;

use tokio::time::Instant;

use super::{
    access_log::AccessLog,
    auth_request::AuthResponse,
    context::RequestContext,
    forward_auth::{self, Lookup},
};
use crate::{
    idempotency::{
        Caller, Policy, Rejection,
        scope::{self, VerifiedIdentity},
    },
    routes::Route,
};

/// The result of identifying a caller.
pub(super) enum Identified {
    Caller(Caller),
    /// The upstream refused the credentials or asks for some. The client gets this response.
    Denied(Box<AuthResponse>),
}

/// Identifies the caller on an enforcing route. Does not access the store.
pub(super) async fn identify(
    context: &RequestContext,
    route: &Route,
    access: &mut AccessLog,
) -> Result<Identified, Rejection> {
    let policy = &route.policy;
    let verified = authenticate::verify(context, policy).await?;
    if policy.scope.forward_auth.is_some() {
        let started = Instant::now();
        let result = Box::pin(with_forward_auth(context, route, verified)).await;
        access.timings.upstream += started.elapsed();
        return result;
    }
    let caller = from_request(context, policy, &verified)?;
    authenticate::warn_if_unverified_jwt(&caller);
    Ok(Identified::Caller(caller))
}

/// Identifies the caller from `verified` and, if `scope` lists `forward-auth`, from the upstream's answer.
pub(super) async fn with_forward_auth(
    context: &RequestContext,
    route: &Route,
    mut verified: VerifiedIdentity,
) -> Result<Identified, Rejection> {
    let (policy, headers) = (&route.policy, &context.inbound.parts.headers);
    if let Some(settings) = &policy.scope.forward_auth {
        // Reject a repeated `Authorization`: the lookup and the operation might use different values.
        scope::bearer_token(headers).map_err(authenticate::to_rejection)?;
        match forward_auth::look_up(context, route, settings).await? {
            Lookup::Accepted(identity) => verified.upstream = identity,
            Lookup::Denied(response) => return Ok(Identified::Denied(response)),
        }
    }
    from_request(context, policy, &verified).map(Identified::Caller)
}

/// Identifies the caller from `verified` and the credentials in the request itself.
pub(super) fn from_request(
    context: &RequestContext,
    policy: &Policy,
    verified: &VerifiedIdentity,
) -> Result<Caller, Rejection> {
    let parts = &context.inbound.parts;
    Caller::identify(&policy.scope, &parts.headers, parts.uri.query().unwrap_or_default(), verified)
        .map_err(authenticate::to_rejection)
}
