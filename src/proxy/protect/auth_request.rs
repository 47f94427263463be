//! Sends a bodiless request to the upstream to check a client's credentials. `replay.authorize` and
//! `forward-auth` share this mechanism, and probes use the same credentials.

use std::time::Duration;

use bytes::Bytes;
use http::{HeaderName, Request, Response, StatusCode, header, request};
use oncegate_core::idempotency::{
    NotStored, Policy, RouteName, identity::caller, message::request::filter_headers,
    policy::AuthorizeRequest,
};
use tokio::time::timeout;

use crate::{
    BoxError,
    proxy::{
        body::{self, Reservation, ResponseBuffer},
        passthrough,
        reply::{self, IdempotencyStatus, Reply},
        request::RequestContext,
    },
    runtime::shutdown::Phase,
    telemetry::metrics::RequestOutcome,
    upstream::{RequestBody, UpstreamBody, headers},
};

/// How much of an unused body is read and discarded so that the connection can be reused.
const MAX_DRAIN_BYTES: u64 = 64 * 1024;

/// How long discarding an unused body may take.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(100);

/// The reason a request produced no usable response.
#[derive(Debug, thiserror::Error)]
pub(super) enum AuthError {
    #[error("all upstream connections are in use (upstream.max_connections)")]
    Overloaded,
    #[error("no complete response within upstream.response_timeout")]
    TimedOut,
    #[error("the proxy is shutting down")]
    Draining,
    #[error("{0}")]
    Failed(BoxError),
}

impl AuthError {
    pub(super) fn failed(cause: impl Into<BoxError>) -> Self {
        Self::Failed(cause.into())
    }
}

/// A final response from the upstream.
pub(crate) struct AuthResponse {
    pub(super) head: http::response::Parts,
    /// Empty if the body was not requested.
    pub(super) body: Bytes,
    /// Counts `body` against `limits.body_memory`.
    reservation: Reservation,
}

impl AuthResponse {
    /// Converts a response that rejects the client's credentials into the reply for that client.
    pub(super) fn into_denial(self, context: &RequestContext) -> Reply {
        let Self {
            mut head,
            body,
            reservation,
        } = self;

        reply::strip_idempotency_headers(&mut head.headers);
        let body = reservation.attach_to(body);
        let no_trailers = Vec::new();
        let response = reply::buffered(head, body, &no_trailers, &context.inbound.parts.method);

        Reply {
            response,
            status: IdempotencyStatus::NotExecuted,
            outcome: RequestOutcome::Denied,
        }
    }
}

/// Builds the request head for the upstream. See [`with_credentials`].
pub(super) fn build(
    context: &RequestContext,
    policy: &Policy,
    endpoint: &AuthorizeRequest,
) -> Result<request::Parts, AuthError> {
    let RequestContext {
        proxy,
        config,
        inbound,
        ..
    } = context;
    let cannot_forward = || AuthError::failed("the client's credentials cannot be forwarded");

    let head = with_credentials(&inbound.parts, policy, endpoint).ok_or_else(cannot_forward)?;
    inbound
        .rewrite_for_upstream(proxy, config, head, headers::RequestKind::Protected)
        .map_err(|_| cannot_forward())
}

/// Returns a request for `endpoint` with only the credentials, cookies, tenant headers and
/// forwarding headers of `client`. Returns `None` if the credentials make the target too long.
pub(super) fn with_credentials(
    client: &request::Parts,
    policy: &Policy,
    endpoint: &AuthorizeRequest,
) -> Option<request::Parts> {
    let mut head = client.clone();
    head.method = endpoint.method.clone();

    let query = client.uri.query().unwrap_or_default();
    let target = caller::with_query_credentials(&policy.scope, endpoint.target.as_str(), query);
    head.uri = target.parse().ok()?;

    let credentials = caller::credential_headers(policy, &head.headers);
    let is_included = |name: &HeaderName| {
        *name == header::COOKIE || credentials.contains_key(name) || headers::is_forwarding(name)
    };
    head.headers = filter_headers(&head.headers, is_included);

    Some(head)
}

/// Sends the request and waits up to `response_timeout`. Buffers up to `limit` bytes of the
/// response body if `needs_body` accepts the status, and discards the body otherwise.
///
/// # Errors
/// Fails if there is no final response, or if a needed body is truncated or too large.
pub(super) async fn send(
    context: &RequestContext,
    route: &RouteName,
    head: request::Parts,
    limit: u64,
    needs_body: impl Fn(StatusCode) -> bool,
) -> Result<AuthResponse, AuthError> {
    let response_timeout = context.config.upstream.settings().response_timeout;
    let request = Box::new(Request::from_parts(head, body::full(Bytes::new())));
    let call = call_upstream(context, route, request, limit, needs_body);

    tokio::select! {
        result = timeout(response_timeout, call) => result.unwrap_or(Err(AuthError::TimedOut)),
        () = context.proxy.shutdown.reached(Phase::GraceExpired) => Err(AuthError::Draining),
    }
}

/// Does the work of [`send`], without a time limit.
async fn call_upstream(
    context: &RequestContext,
    route: &RouteName,
    request: Box<Request<RequestBody>>,
    limit: u64,
    needs_body: impl Fn(StatusCode) -> bool,
) -> Result<AuthResponse, AuthError> {
    let upstream = &context.config.upstream;
    let permit = upstream
        .acquire_permit(context.config.permit_share(route))
        .await
        .ok_or(AuthError::Overloaded)?;

    let response = passthrough::send(upstream, Some(&permit), request)
        .await
        .map_err(AuthError::failed)?;

    let status = response.status();
    if status.is_informational() {
        let cause = format!("unexpected informational status {}", status.as_u16());
        return Err(AuthError::failed(cause));
    }

    if needs_body(status) {
        read_body(context, response, limit).await
    } else {
        Ok(discard_body(context, response).await)
    }
}

/// Buffers a body of up to `limit` bytes.
async fn read_body(
    context: &RequestContext,
    response: Response<UpstreamBody>,
    limit: u64,
) -> Result<AuthResponse, AuthError> {
    let (head, body) = response.into_parts();
    let stall_timeout = context.config.upstream.settings().response_timeout;

    let mut buffer = ResponseBuffer::new(body, limit, &context.proxy.memory);
    match buffer.read_to_end(stall_timeout).await {
        Ok(()) => Ok(AuthResponse {
            head,
            body: buffer.take_bytes(),
            reservation: buffer.reservation,
        }),
        Err(NotStored::Broken) => Err(AuthError::failed("response body was truncated")),
        Err(_) => {
            let cause = format!("response body exceeds {limit} bytes or limits.body_memory");
            Err(AuthError::failed(cause))
        }
    }
}

/// Reads and discards a short body, so that the connection can be reused.
async fn discard_body(context: &RequestContext, response: Response<UpstreamBody>) -> AuthResponse {
    let (head, body) = response.into_parts();
    let memory = &context.proxy.memory;

    // The result is ignored. If the body is too long, too slow or truncated, the only effect is
    // that the connection cannot be reused.
    let mut buffer = ResponseBuffer::new(body, MAX_DRAIN_BYTES, memory);
    let _ = timeout(DRAIN_TIMEOUT, buffer.read_to_end(DRAIN_TIMEOUT)).await;
    drop(buffer);

    AuthResponse {
        head,
        body: Bytes::new(),
        reservation: memory.reserve(),
    }
}
