//! Sends a request to the upstream to check a client's credentials.

use std::{mem::DropGuard, time::Duration};

use bytes::Bytes;
use http::{
    HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode, header, request, response,
};
use oncegate_core::{
    idempotency::{
        NotStored, Policy, Rejection, RouteName, StoredBody, StoredResponse,
        identity::{
            caller,
            echo::Echo,
            header_names::{Kind, Name},
            received::is_forwarding,
        },
        message::request::filter_headers,
        policy::{AuthorizeRequest, Mode, Written},
        record::response::ECHO_HASH_HEADER,
    },
    routes::canonical,
};
use tokio::time::{Instant, timeout};
use url::Url;

use crate::{
    BoxError,
    answer::{IdempotencyStatus, ProblemType},
    fault::{Cause, Fault, LookupKind},
    proxy::{
        Proxy,
        body::{self, Reservation, ResponseBuffer},
        error::LoggedOut,
        observe::running::SLOW_CALL,
        passthrough,
        reply::{self, Reply, cors, problem::Problem},
        request::RequestContext,
    },
    runtime::shutdown::Phase,
    telemetry::LogLimiter,
    upstream::{Destination, RequestBody, UpstreamBody},
};

/// How much of an unused body is read and discarded so that the connection can be reused.
const MAX_DISCARD_BYTES: u64 = 64 * 1024;

const DISCARD_TIMEOUT: Duration = Duration::from_millis(100);

#[derive(Debug, thiserror::Error)]
pub(super) enum AuthError {
    #[error("all upstream connections are in use (upstream.max_connections)")]
    Overloaded,
    #[error("no complete response within upstream.response_timeout")]
    TimedOut,
    #[error("the proxy is shutting down")]
    Draining,
    /// The request can be repeated after a wait. This occurs only with `upstream.health_uri`.
    #[error("the upstream is down")]
    UpstreamDown,
    #[error("unexpected status {}", .0.as_u16())]
    Status(StatusCode),
    /// No connection accepted the request.
    #[error("{0}")]
    NotSent(BoxError),
    #[error("{0}")]
    Failed(BoxError),
}

impl AuthError {
    pub(super) fn failed(cause: impl Into<BoxError>) -> Self {
        Self::Failed(cause.into())
    }
}

/// The upstream's response, whose status is never 1xx.
pub(crate) struct AuthResponse {
    pub(super) head: response::Parts,
    /// Empty if the `needs_body` argument of [`send`] returned `false` for the status.
    pub(super) body: Bytes,
    reservation: Reservation,
}

impl AuthResponse {
    pub(crate) fn status(&self) -> StatusCode {
        self.head.status
    }

    /// Takes this response of `endpoint` to mean that the user is logged out. That may be wrong, as
    /// for a redirect to a maintenance page, so it also warns once per minute.
    pub(super) fn into_logged_out(
        self,
        route: &RouteName,
        endpoint: &Written<AuthorizeRequest>,
        cause: Cause,
    ) -> LoggedOut {
        static WARNINGS: LogLimiter<60> = LogLimiter::new();

        if WARNINGS.allow() {
            tracing::warn!(
                %route, %endpoint, status = self.head.status.as_u16(), cause = &*cause.text(),
                "treating a caller as logged out; if users who are logged in get 401 \
                 caller-unknown, check what the endpoint answers (logged once per minute)"
            );
        }

        LoggedOut {
            cause,
            cors_headers: cors::response_headers(&self.head.headers),
        }
    }

    /// Puts the client's value of the `replay.echo` field in place of the lookup's, if the body has
    /// that field.
    ///
    /// # Errors
    /// Fails if there is no memory for that, or the runtime is shutting down.
    pub(super) async fn apply_echo(&mut self, echo: &Echo, proxy: &Proxy) -> Result<(), Rejection> {
        // Only oncegate may say that a response was sent for this value.
        let fields = self
            .head
            .headers
            .iter()
            .filter(|(name, _)| *name != ECHO_HASH_HEADER);
        let mut response = StoredResponse {
            status: Some(self.head.status),
            headers: fields
                .map(|(name, value)| (name.clone(), value.clone()))
                .collect(),
            body: StoredBody::Full {
                bytes: self.body.clone(),
                trailers: Vec::new(),
            },
        };

        let hash = echo.hash(&proxy.hash_key);
        match reply::echo::apply(&mut response, echo, &hash, &proxy.memory).await {
            Ok(()) => {}
            // The body is not JSON, as that of a gateway's 401 may be.
            Err(Rejection::ResponseNotStored { .. }) => return Ok(()),
            Err(rejection) => return Err(rejection),
        }

        if let StoredBody::Full { bytes, .. } = response.body {
            self.head.headers = response.headers.into_iter().collect();
            self.body = bytes;
        }
        Ok(())
    }

    pub(super) fn into_denial(self, context: &RequestContext) -> Reply {
        let Self {
            head,
            body,
            reservation,
        } = self;

        let body = reservation.attach_to(body);
        let no_trailers = Vec::new();
        let response = reply::buffered(head, body, &no_trailers, &context.inbound.parts.method);

        Reply {
            response,
            status: Some(IdempotencyStatus::NotExecuted),
        }
    }
}

/// Returns whether `head`, an answer of `endpoint`, is a redirect of the kind that leads to a login
/// page. A 307 to the endpoint's own path only corrects the URL, so every user would get it.
///
/// No redirect may be passed on. The client would follow it, and take the 200 of its target for the
/// result of the operation.
pub(super) fn is_login_redirect(head: &response::Parts, endpoint: &AuthorizeRequest) -> bool {
    match head.status {
        StatusCode::FOUND | StatusCode::SEE_OTHER => true,
        StatusCode::TEMPORARY_REDIRECT => leads_to_another_path(head, endpoint),
        _ => false,
    }
}

pub(super) fn leads_to_another_path(head: &response::Parts, endpoint: &AuthorizeRequest) -> bool {
    redirect_target(head, endpoint)
        .is_some_and(|target| canonical(target.path()) != canonical(endpoint.target.path()))
}

/// Resolves `Location` against the path of `endpoint` (RFC 9110 §10.2.2), on an invented host.
fn redirect_target(head: &response::Parts, endpoint: &AuthorizeRequest) -> Option<Url> {
    let location = String::from_utf8_lossy(head.headers.get(header::LOCATION)?.as_bytes());
    let base = Url::parse(&format!("http://upstream{}", endpoint.target)).ok()?;
    base.join(&location).ok()
}

/// Builds the request head for `endpoint`: [`with_credentials`], rewritten for the upstream in the
/// same way as a protected request.
pub(super) fn build(
    context: &RequestContext,
    caller_headers: &HeaderMap,
    endpoint: &AuthorizeRequest,
) -> Result<request::Parts, AuthError> {
    let RequestContext {
        proxy,
        config,
        inbound,
        ..
    } = context;
    let policy = &context.route().policy;
    let cannot_forward = || AuthError::failed("the client's credentials cannot be forwarded");

    let head = with_credentials(&inbound.parts, caller_headers, policy, endpoint)
        .ok_or_else(cannot_forward)?;
    inbound
        .rewrite_own_request(proxy, config, head)
        .map_err(|_| cannot_forward())
}

/// Returns a request with the method, path and query of `endpoint`. From `original` and its
/// `caller_headers`, it gets only:
///
/// - the query parameters and headers that identify the caller, such as `Authorization`;
/// - all cookies;
/// - the headers that describe the client, such as `User-Agent`, to which a session may be bound;
/// - the headers that a tool has added, because the upstream may require a platform's signature;
/// - the forwarding headers, such as `X-Forwarded-For`.
///
/// Returns `None` if the added query parameters make the URI too long.
pub(super) fn with_credentials(
    original: &request::Parts,
    caller_headers: &HeaderMap,
    policy: &Policy,
    endpoint: &AuthorizeRequest,
) -> Option<request::Parts> {
    let mut head = original.clone();
    head.method = endpoint.method.clone();

    let query = original.uri.query().unwrap_or_default();
    let target = caller::with_query_credentials(&policy.scope, endpoint.target.as_str(), query);
    head.uri = target.parse().ok()?;

    head.headers = carried_headers(policy, caller_headers);
    Some(head)
}

/// Returns whether a request on a caller's behalf has the header `name`, if the caller's has it.
pub(crate) fn carries(policy: &Policy, name: &HeaderName) -> bool {
    let sent = HeaderMap::from_iter([(name.clone(), HeaderValue::from_static("a"))]);
    name == header::HOST || carried_headers(policy, &sent).contains_key(name)
}

fn carried_headers(policy: &Policy, caller_headers: &HeaderMap) -> HeaderMap {
    let credentials = caller::credential_headers(policy, caller_headers);
    let is_included = |name: &HeaderName| {
        *name == header::COOKIE
            || credentials.contains_key(name)
            || Name::new(name).is(Kind::Client)
            || Name::new(name).is(Kind::Tool)
            || is_forwarding(name)
    };
    filter_headers(caller_headers, is_included)
}

/// Labels the body of a request that oncegate sends by POST.
///
/// # Errors
/// Fails if `head` has no room for another header.
pub(super) fn label_as_json(head: &mut request::Parts) -> Result<(), header::MaxSizeReached> {
    let json = HeaderValue::from_static("application/json");
    head.headers.try_insert(header::CONTENT_TYPE, json)?;
    Ok(())
}

/// Sends the request and waits up to `upstream.response_timeout`. Buffers up to `body_limit` bytes
/// of the response body if `needs_body` accepts the status, and discards the body otherwise.
///
/// # Errors
/// Fails if there is no response or only a 1xx, or if a needed body is truncated or too large.
pub(super) async fn send(
    context: &RequestContext,
    kind: LookupKind,
    destination: &Destination,
    request: Request<Bytes>,
    body_limit: u64,
    needs_body: impl Fn(StatusCode) -> bool,
) -> Result<AuthResponse, AuthError> {
    let response_timeout = context.config.upstream.settings().response_timeout;
    let _running = context.proxy.observations.calls.start();
    let request = Box::new(request.map(body::full));
    let call = call_upstream(context, destination, request, body_limit, needs_body);

    let guard = DropGuard::new(Instant::now(), |started| {
        record_abandoned(context, kind, started);
    });
    let result = tokio::select! {
        result = timeout(response_timeout, call) => result.unwrap_or(Err(AuthError::TimedOut)),
        () = context.proxy.shutdown.reached(Phase::GraceExpired) => Err(AuthError::Draining),
    };
    DropGuard::dismiss(guard);
    result
}

/// Counts a slow lookup as timed out if its request is dropped. HTTP/2 clients that give up before
/// `upstream.response_timeout` would otherwise hide a frozen upstream from the report.
fn record_abandoned(context: &RequestContext, kind: LookupKind, started: Instant) {
    let route = context.route();
    if started.elapsed() >= SLOW_CALL && route.policy.mode == Mode::Enforce {
        let cause = Fault::ApiSlow
            .because("was still running when the client left")
            .about(kind);
        let problem = Problem::new(ProblemType::UpstreamTimeout, "").with_cause(cause);

        let observations = context.config.observations(route);
        observations.record_undelivered_problem(&problem);
    }
}

async fn call_upstream(
    context: &RequestContext,
    destination: &Destination,
    request: Box<Request<RequestBody>>,
    body_limit: u64,
    needs_body: impl Fn(StatusCode) -> bool,
) -> Result<AuthResponse, AuthError> {
    let upstream = &context.config.upstream;
    let permit = upstream
        .acquire_permit(context.config.permit_share(&context.route().name))
        .await
        .ok_or(AuthError::Overloaded)?;

    let sending = passthrough::send(
        upstream,
        Some(&permit),
        destination,
        &context.last_address,
        request,
    );
    let response = match sending.await {
        Ok(received) => received.response,
        Err(error) => {
            let is_refused = destination.is_restricted() && error.is_unprocessed();
            if is_refused || upstream.is_down_for(destination) {
                return Err(AuthError::UpstreamDown);
            }
            if error.is_unprocessed() {
                return Err(AuthError::NotSent(error.into()));
            }
            return Err(AuthError::failed(error));
        }
    };

    let status = response.status();
    if status.is_informational() {
        let cause = format!("unexpected informational status {}", status.as_u16());
        return Err(AuthError::failed(cause));
    }

    if needs_body(status) {
        read_body(context, response, body_limit).await
    } else {
        Ok(discard_body(context, response).await)
    }
}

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
        Err(NotStored::Broken) => {
            let cause = format!("response body was truncated: {}", buffer.describe_error());
            Err(AuthError::failed(cause))
        }
        Err(_) => {
            let cause = format!("response body exceeds {limit} bytes or limits.body_memory");
            Err(AuthError::failed(cause))
        }
    }
}

async fn discard_body(context: &RequestContext, response: Response<UpstreamBody>) -> AuthResponse {
    let (head, body) = response.into_parts();
    let memory = &context.proxy.memory;

    // The result is ignored. If the body is too long, too slow or truncated, the only effect is
    // that the connection cannot be reused.
    let mut buffer = ResponseBuffer::new(body, MAX_DISCARD_BYTES, memory);
    let _ = timeout(DISCARD_TIMEOUT, buffer.read_to_end(DISCARD_TIMEOUT)).await;
    drop(buffer);

    let empty_reservation = memory.reserve();
    AuthResponse {
        head,
        body: Bytes::new(),
        reservation: empty_reservation,
    }
}
