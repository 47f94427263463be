//! The errors of request handling, and their conversion into a response, metrics and log fields.

use std::time::Duration;

use http::{HeaderMap, HeaderValue, StatusCode, Version, header, request::Parts};

use super::{
    ConfigSnapshot,
    access_log::AccessLog,
    body::{self, Upload},
    limits,
    reply::{IdempotencyStatus, Reply, problem::Problem},
    request::{RequestContext, validate::ProtocolError},
};
use crate::{
    idempotency::{Rejection, UnknownReason, WallMillis, protocol::rejection::Overload},
    routes::Route,
    telemetry::metrics::RequestOutcome,
};

/// Why a routed request gets a problem document instead of an upstream or stored response.
#[derive(Debug)]
pub(super) enum ProxyError {
    Rejected(Rejection),
    /// The request head cannot be rewritten for the upstream.
    Protocol(ProtocolError),
    /// The client disconnected while waiting for another request with its key.
    ClientDisconnected {
        started_at: WallMillis,
    },
    /// The outcome is unknown, and the upstream may still be processing the first request. The duration is what remains
    /// of `probe.settle`, after which a probe that finds nothing allows a new execution.
    Settling(Rejection, Duration),
    /// The request provably was not sent.
    UpstreamUnreachable,
    /// `response_timeout` has passed. The execution continues in the background.
    StillRunning,
    /// The request may have been sent, and no response arrived.
    NoResponse(UnknownReason),
    /// The upstream responded with this status, but its body was truncated.
    ResponseTruncated(StatusCode, IdempotencyStatus),
    /// The `replay.authorize` request failed or got an unusable response.
    AuthorizationFailed,
    AuthorizationTimedOut,
}

impl From<Rejection> for ProxyError {
    fn from(rejection: Rejection) -> Self {
        Self::Rejected(rejection)
    }
}

impl From<Overload> for ProxyError {
    fn from(limit: Overload) -> Self {
        Self::Rejected(Rejection::Overloaded(limit))
    }
}

impl From<ProtocolError> for ProxyError {
    fn from(error: ProtocolError) -> Self {
        Self::Protocol(error)
    }
}

impl ProxyError {
    /// Returns the problem for the client and the outcome for metrics. Counts and logs a limit that was reached.
    pub(super) fn report(self, context: &RequestContext, route: &Route) -> (Problem, RequestOutcome) {
        if let Self::Rejected(Rejection::Overloaded(limit)) = self {
            context.proxy.metrics.record_limit_reached(limit.into());
            limits::log_overload(limit, &route.name);
        }
        let outcome = match &self {
            Self::Rejected(rejection) | Self::Settling(rejection, _) => RequestOutcome::from_rejection(rejection),
            Self::Protocol(_) => RequestOutcome::Invalid,
            Self::ClientDisconnected { .. } => RequestOutcome::Abandoned,
            Self::UpstreamUnreachable => RequestOutcome::Unreachable,
            Self::StillRunning | Self::NoResponse(_) | Self::ResponseTruncated(..) => RequestOutcome::Executed,
            Self::AuthorizationFailed | Self::AuthorizationTimedOut => RequestOutcome::Denied,
        };
        (Problem::from_error(&self, &route.policy, &context.inbound.parts.headers), outcome)
    }
}

/// Builds the reply for a problem. If the request body is still unread, drains it or closes the connection.
pub(super) async fn problem_reply(
    (problem, outcome): (Problem, RequestOutcome),
    config: &ConfigSnapshot,
    parts: &Parts,
    upload: &mut impl Upload,
    access: &mut AccessLog,
) -> Reply {
    let problem = problem.with_record_id(access.record_id);
    access.set_problem(&problem, outcome);
    // Do not wait for the rest of a body that has already timed out.
    let unread = if problem.close || problem.is_timeout() { UnreadBody::Abandon } else { UnreadBody::Drain };
    let status = problem.idempotency_status;
    let mut response = problem.into_response(&config.settings.problem_base);
    discard_upload(parts, upload, unread, response.headers_mut()).await;
    Reply { response, status, outcome }
}

/// What to do with the part of a request body that has not been read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum UnreadBody {
    Drain,
    Abandon,
}

/// Drains an unread request body so that the connection can be reused. If that is skipped or fails, adds
/// `Connection: close` to the response's `headers`.
pub(super) async fn discard_upload(
    parts: &Parts,
    upload: &mut impl Upload,
    unread: UnreadBody,
    headers: &mut HeaderMap,
) {
    let may_drain = unread == UnreadBody::Drain && !body::expects_continue(&parts.headers);
    let is_consumed = upload.is_fully_read() || (may_drain && body::drain(upload).await);
    if !is_consumed && parts.version != Version::HTTP_2 {
        headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
}
