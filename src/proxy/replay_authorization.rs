//! Authorizes a replay with the upstream (`replay.authorize`).
//!
//! A replay skips the upstream's own authentication, so a revoked credential could still read a stored response. This
//! optional check sends the caller's credentials to a configured endpoint first. Only a 2xx response allows the replay.

use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response, StatusCode, Uri, header};
use tokio::time::timeout;

use super::{
    body::{self, Body, BoxError, Buffered, GuardedBody},
    context::RequestContext,
    error::Problem,
    passthrough, response,
};
use crate::{
    idempotency::{Policy, Rejection, policy::AuthorizeRequest, rejection::Overload, scope},
    runtime::shutdown::Phase,
    upstream::{RequestBody, UpstreamBody, headers},
};

/// The result of a replay authorization check.
pub(super) enum Authorization {
    Granted,
    /// The upstream returned this non-2xx response, which is sent instead of the replay.
    Denied(Box<Response<Body>>),
    /// The upstream was unreachable, timed out, or sent an unusable response.
    Failed(Problem),
    /// The proxy is overloaded or shutting down.
    Rejected(Rejection),
}

/// How much of a 2xx body is read and discarded so that the connection can be reused.
const MAX_DRAIN_BYTES: u64 = 64 << 10;
const DRAIN_TIMEOUT: Duration = Duration::from_millis(100);

/// Calls the authorization endpoint, waiting up to `response_timeout`. Logs the cause of a failure.
pub(super) async fn authorize(context: &RequestContext, policy: &Policy, endpoint: &AuthorizeRequest) -> Authorization {
    let Some(request) = build_request(context, policy, endpoint) else {
        return Authorization::Failed(Problem::authorization_unreachable());
    };
    let upstream = &context.config.upstream;
    let call = async {
        let Some(permit) = upstream.acquire_permit().await else {
            return Ok(Authorization::Rejected(Rejection::Overloaded(Overload::UpstreamConnections)));
        };
        let upstream_response = passthrough::send(upstream, &permit, Box::new(request)).await?;
        interpret_response(context, policy, upstream_response).await
    };
    let result = tokio::select! {
        result = timeout(upstream.settings().response_timeout, call) => result,
        () = context.proxy.shutdown.reached(Phase::GraceExpired) => return Authorization::Rejected(Rejection::Draining),
    };
    let (error, problem) = match result {
        Ok(Ok(authorization)) => return authorization,
        Ok(Err(error)) => (error, Problem::authorization_unreachable()),
        Err(_) => ("no complete response within upstream.response_timeout".into(), Problem::authorization_timeout()),
    };
    tracing::warn!(%endpoint, %error, "replay authorization request failed; the stored response was not replayed");
    Authorization::Failed(problem)
}

/// Builds the authorization request. Copies only credentials, `Host` and forwarding headers from the client's request.
fn build_request(
    context: &RequestContext,
    policy: &Policy,
    endpoint: &AuthorizeRequest,
) -> Option<Request<RequestBody>> {
    let mut head = context.inbound.parts.clone();
    head.method = endpoint.method.clone();
    head.uri = Uri::from(endpoint.target.clone());
    let sources = scope::credential_headers(&policy.scope, &context.inbound.parts.headers);
    let is_included = |name: &http::HeaderName| {
        *name == header::AUTHORIZATION
            || *name == header::COOKIE
            || sources.contains_key(name)
            || headers::is_forwarding(name)
    };
    head.headers = http::HeaderMap::new();
    for (name, value) in context.inbound.parts.headers.iter().filter(|(name, _)| is_included(name)) {
        head.headers.try_append(name.clone(), value.clone()).ok()?;
    }
    let head = context.outbound_head_from(head, headers::RequestKind::Protected).ok()?;
    Some(Request::from_parts(head, body::full(Bytes::new())))
}

/// Treats any 2xx response as approval, and buffers any other response for the client.
///
/// # Errors
/// Fails if a denial cannot be forwarded because it is a 1xx response, truncated, or too large.
async fn interpret_response(
    context: &RequestContext,
    policy: &Policy,
    upstream_response: Response<UpstreamBody>,
) -> Result<Authorization, BoxError> {
    let (mut head, body) = upstream_response.into_parts();
    let stall_timeout = context.config.upstream.settings().response_timeout;
    let memory = &context.proxy.memory;
    if head.status.is_success() {
        drop(timeout(DRAIN_TIMEOUT, body::buffer_response(body, MAX_DRAIN_BYTES, DRAIN_TIMEOUT, memory)).await);
        return Ok(Authorization::Granted);
    }
    if head.status < StatusCode::OK {
        return Err(format!("unexpected informational status {}", head.status.as_u16()).into());
    }
    head.headers = response::strip_idempotency_headers(head.headers);
    match body::buffer_response(body, policy.max_response_body, stall_timeout, memory).await {
        Buffered::Complete { bytes, reservation, .. } => {
            let response = response::buffered(head, bytes, &Vec::new(), false, &context.inbound.parts.method);
            Ok(Authorization::Denied(Box::new(response.map(|body| GuardedBody::boxed(body, reservation)))))
        }
        Buffered::TooLarge { .. } => Err("response body exceeds max_response_body".into()),
        Buffered::Truncated => Err("response body was truncated".into()),
    }
}
