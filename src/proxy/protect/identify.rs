//! Determines the caller of a protected request, asking the upstream if necessary.
//!
//! A Bearer token is verified if the route's `scope` has a `jwt:` entry. A client certificate was
//! already verified during the TLS handshake. If `scope` lists `forward-auth`, the request's
//! credentials are sent to an endpoint of the upstream, which replies with the caller's ID.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use oncegate_core::idempotency::{
    Caller, IdentityFailure, Rejection, TokenRejection,
    identity::caller::{
        BodyCredentials, VerifiedIdentity, VerifiedToken, bearer_token, signed::is_ntlm,
    },
};
use tokio::time::Instant;

use super::{
    auth_request::AuthResponse,
    forward_auth::{self, Lookup},
};
use crate::{
    fault::Cause,
    jwt::{Verifier, VerifyError},
    proxy::{
        access_log::AccessLog,
        error::LoggedOut,
        request::{RequestContext, request_head},
    },
    upstream::Destination,
};

#[must_use]
pub(crate) enum Identified {
    Caller(Caller),
    /// The upstream rejected the `forward-auth` request. The client gets this response.
    Denied(Box<AuthResponse>, Cause),
    LoggedOut(LoggedOut),
}

/// Identifies the caller on an enforcing route. Does not access the store. A `forward-auth` lookup
/// goes to `destination`.
pub(crate) async fn identify(
    context: &RequestContext,
    body: &BodyCredentials,
    destination: &Destination,
    access: &mut AccessLog,
) -> Result<Identified, Rejection> {
    // This may wait for a JWKS refresh.
    let token = match token_to_verify(context, body)? {
        Some(UnverifiedToken { token, verifier }) => Some(verifier.verify(token).await?),
        None => None,
    };
    let verified = with_certificate(context, token);

    if context.route().policy.scope.forward_auth.is_some() {
        let started = Instant::now();

        // The future is boxed, so that requests on other routes do not reserve memory for it.
        let result = Box::pin(with_forward_auth(context, body, destination, verified)).await;
        access.timings.upstream += started.elapsed();
        return result;
    }

    let caller = from_request(context, body, &verified)?;
    warn_if_unverified_jwt(&caller);
    Ok(Identified::Caller(caller))
}

/// Identifies the caller from `verified` and, if `scope` lists `forward-auth`, from the upstream's
/// answer.
pub(crate) async fn with_forward_auth(
    context: &RequestContext,
    body: &BodyCredentials,
    destination: &Destination,
    mut verified: VerifiedIdentity,
) -> Result<Identified, Rejection> {
    if let Some(settings) = &context.route().policy.scope.forward_auth {
        // The token is not needed here. `bearer_token` is called because it fails on a repeated
        // `Authorization` header, of which the upstream might use one value for the lookup and
        // another for the operation.
        let headers = body.headers(&context.inbound.parts.headers);
        bearer_token(headers)?;

        match forward_auth::look_up(context, headers, destination, settings).await? {
            Lookup::Accepted(identity) => verified.upstream = identity,
            Lookup::Denied(response, cause) => return Ok(Identified::Denied(response, cause)),
            Lookup::LoggedOut(logged_out) => return Ok(Identified::LoggedOut(logged_out)),
        }
    }

    let caller = from_request(context, body, &verified)?;
    Ok(Identified::Caller(caller))
}

pub(crate) fn from_request(
    context: &RequestContext,
    body: &BodyCredentials,
    verified: &VerifiedIdentity,
) -> Result<Caller, Rejection> {
    let (scope, head) = (
        &context.route().policy.scope,
        request_head(&context.inbound),
    );
    Caller::identify(scope, head.headers, head.query(), body, verified).map_err(Into::into)
}

/// Returns the request's verified credentials, without waiting for a JWKS refresh. Shadow mode uses
/// this to avoid delaying requests.
pub(crate) fn verify_with_cached_keys(
    context: &RequestContext,
    body: &BodyCredentials,
) -> Result<VerifiedIdentity, Rejection> {
    let token = match token_to_verify(context, body)? {
        Some(UnverifiedToken { token, verifier }) => Some(verifier.verify_cached(token)?),
        None => None,
    };
    Ok(with_certificate(context, token))
}

fn with_certificate(context: &RequestContext, token: Option<VerifiedToken>) -> VerifiedIdentity {
    VerifiedIdentity {
        token,
        certificate: context.client.certificate().cloned(),
        upstream: None,
    }
}

struct UnverifiedToken<'a> {
    token: &'a [u8],
    verifier: &'a Verifier,
}

/// Returns the request's Bearer token, or `None` if the route's `scope` has no `jwt:` entry.
fn token_to_verify<'a>(
    context: &'a RequestContext,
    body: &'a BodyCredentials,
) -> Result<Option<UnverifiedToken<'a>>, Rejection> {
    if !context.route().policy.scope.requires_jwt() {
        return Ok(None);
    }

    let Some(token) = bearer_token(body.headers(&context.inbound.parts.headers))? else {
        return Err(Rejection::CallerUnverified(TokenRejection::Missing));
    };

    // Configuration validation ensures that a `jwt:` scope has a verifier.
    let Some(verifier) = context.config.verifier.as_deref() else {
        return Err(Rejection::IdentityUnavailable(IdentityFailure::NoKeys));
    };

    Ok(Some(UnverifiedToken { token, verifier }))
}

impl From<VerifyError> for Rejection {
    fn from(error: VerifyError) -> Self {
        match error {
            VerifyError::Rejected(reason) => {
                Self::CallerUnverified(TokenRejection::Invalid(reason.description()))
            }
            VerifyError::KeysUnavailable => Self::IdentityUnavailable(IdentityFailure::NoKeys),
        }
    }
}

/// Warns once per process if a request uses NTLM, with or without a key.
pub(crate) fn warn_if_ntlm(headers: &http::HeaderMap) {
    static WARNED: AtomicBool = AtomicBool::new(false);

    let Some(credential) = headers.get(http::header::AUTHORIZATION) else {
        return;
    };
    if !is_ntlm(credential.as_bytes()) {
        return;
    }

    if !WARNED.swap(true, Relaxed) {
        tracing::warn!(
            "a client is using NTLM, which cannot work through oncegate because it authenticates a \
             connection and not a request; use Kerberos or another scheme"
        );
    }
}

/// Warns once per process if a caller was identified by the subject of an unverified JWT.
fn warn_if_unverified_jwt(caller: &Caller) {
    static WARNED: AtomicBool = AtomicBool::new(false);

    if !caller.uses_unverified_jwt() {
        return;
    }

    if !WARNED.swap(true, Relaxed) {
        tracing::warn!(
            "callers are sending JWTs that oncegate does not verify, so a retry with a refreshed \
             token gets 409 caller-changed instead of a replay, or executes again if the claim \
             that identifies the user (such as `id`) changes with each token; set scope = \
             [\"jwt:sub\"] (or your tokens' own claims) with jwt.jwks or jwt.secret to verify \
             them, or use scope = [\"forward-auth\"]"
        );
    }
}
