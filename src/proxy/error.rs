//! The errors of request handling, and their conversion into a response, metrics and log fields.

use std::time::Duration;

use http::{HeaderMap, StatusCode, request::Parts};
use oncegate_core::{
    idempotency::{
        Overload, Policy, Rejection, UnknownReason, WallMillis, protocol::rejection::retry_after,
    },
    routes::Route,
};
use serde_json::json;

use super::{
    ConfigSnapshot,
    access_log::AccessLog,
    body::{UnreadBody, Upload, discard_upload},
    limits,
    reply::{
        IdempotencyStatus, Reply,
        problem::{Problem, ProblemType, detail},
    },
    request::{RequestContext, validate::ProtocolError},
};
use crate::telemetry::metrics::RequestOutcome;

/// Why a routed request gets a problem document instead of an upstream or stored response.
#[derive(Debug, derive_more::From)]
pub(super) enum ProxyError {
    #[from]
    Rejected(Rejection),
    /// The request head cannot be rewritten for the upstream.
    #[from]
    Protocol(ProtocolError),
    /// The client disconnected while waiting for another request with its key.
    ClientDisconnected {
        started_at: WallMillis,
    },
    /// The outcome is unknown, and the upstream may still be processing the first request. The
    /// duration is what remains of `probe.settle`, after which a probe that finds nothing allows a
    /// new execution.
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

impl From<Overload> for ProxyError {
    fn from(limit: Overload) -> Self {
        Self::Rejected(Rejection::Overloaded(limit))
    }
}

impl ProxyError {
    /// Returns the problem for the client and the outcome for metrics. Counts and logs a limit that
    /// was reached.
    pub(super) fn report(
        self,
        context: &RequestContext,
        route: &Route,
    ) -> (Problem, RequestOutcome) {
        if let Self::Rejected(Rejection::Overloaded(limit)) = self {
            context.proxy.metrics.limits_reached.inc(limit);
            limits::log_overload(limit, &route.name);
        }
        let outcome = match &self {
            Self::Rejected(rejection) | Self::Settling(rejection, _) => {
                RequestOutcome::from_rejection(rejection)
            }
            Self::Protocol(_) => RequestOutcome::Invalid,
            Self::ClientDisconnected { .. } => RequestOutcome::Abandoned,
            Self::UpstreamUnreachable => RequestOutcome::Unreachable,
            Self::StillRunning | Self::NoResponse(_) | Self::ResponseTruncated(..) => {
                RequestOutcome::Executed
            }
            Self::AuthorizationFailed | Self::AuthorizationTimedOut => RequestOutcome::Denied,
        };
        (
            self.to_problem(&route.policy, &context.inbound.parts.headers),
            outcome,
        )
    }

    /// Returns the problem for a routed request with these `headers`.
    fn to_problem(&self, policy: &Policy, headers: &HeaderMap) -> Problem {
        let unknown = |status, cause: &str| {
            let on_retry = detail::retry_behavior(policy);
            let detail =
                format!("{cause}. The operation may or may not have been executed. {on_retry}.");
            Problem::new(ProblemType::OutcomeUnknown, detail)
                .with_status(status)
                .idempotency_status(IdempotencyStatus::Unknown)
        };
        match *self {
            Self::Rejected(ref rejection) => Problem::rejection(rejection, policy, headers),
            // Round up, so that the retry arrives after `probe.settle`.
            Self::Settling(ref rejection, remaining) => {
                Problem::rejection(rejection, policy, headers)
                    .with_retry_after(remaining.as_secs() + 1)
            }
            Self::Protocol(error) => Problem::protocol_error(error),
            // The response is still needed, because a client that only half-closed its connection
            // can read it.
            Self::ClientDisconnected { started_at } => {
                Problem::rejection(&Rejection::InProgress { started_at }, policy, headers)
            }
            Self::UpstreamUnreachable => Problem::new(
                ProblemType::UpstreamUnreachable,
                "The upstream server could not be reached. This request was not executed; retry \
                 with the same idempotency key.",
            ),
            Self::StillRunning => Problem::new(
                ProblemType::OutcomeUnknown,
                "The upstream server has not responded yet and the request is still in progress. \
                 Retry later with the same idempotency key to get its response.",
            )
            .with_status(StatusCode::GATEWAY_TIMEOUT)
            .with_title("Outcome not yet known")
            .idempotency_status(IdempotencyStatus::InProgress)
            .with_retry_after(retry_after(policy.response_timeout)),
            Self::NoResponse(UnknownReason::UpstreamTimeout | UnknownReason::Shutdown) => unknown(
                StatusCode::GATEWAY_TIMEOUT,
                "The upstream server did not respond in time",
            ),
            Self::NoResponse(_) => unknown(
                StatusCode::BAD_GATEWAY,
                "The request was sent to the upstream server, but no response was received",
            ),
            Self::ResponseTruncated(original_status, idempotency_status) => Problem::new(
                ProblemType::ResponseNotStored,
                "The upstream server responded with the status in original_status, but its \
                 response body was incomplete. Check the result through the API before using a new \
                 idempotency key.",
            )
            .with_status(StatusCode::BAD_GATEWAY)
            .with_title("Upstream response incomplete")
            .idempotency_status(idempotency_status)
            .with_member("original_status", Some(json!(original_status.as_u16()))),
            Self::AuthorizationFailed => Problem::new(
                ProblemType::UpstreamUnreachable,
                "A response is stored for this idempotency key, but the authorization check \
                 required to replay it could not be completed. This request was not executed; \
                 retry with the same key.",
            ),
            Self::AuthorizationTimedOut => Problem::new(
                ProblemType::UpstreamTimeout,
                "A response is stored for this idempotency key, but the authorization check \
                 required to replay it timed out. This request was not executed; retry with the \
                 same key.",
            ),
        }
    }
}

/// Builds the reply for a problem. If the request body is still unread, drains it or closes the
/// connection.
pub(super) async fn problem_reply(
    (problem, outcome): (Problem, RequestOutcome),
    config: &ConfigSnapshot,
    parts: &Parts,
    upload: &mut impl Upload,
    access: &mut AccessLog,
) -> Reply {
    let problem = problem.with_record_id(access.record_id);
    access.set_problem(problem.kind, outcome);
    // Do not wait for the rest of a body that has already timed out.
    let is_timeout = problem.kind == ProblemType::RequestTimeout;
    let unread = if problem.close || is_timeout {
        UnreadBody::Abandon
    } else {
        UnreadBody::Drain
    };
    let status = problem.idempotency_status;
    let mut response = problem.into_response(&config.settings.problem_base);
    discard_upload(parts, upload, unread, response.headers_mut()).await;
    Reply {
        response,
        status,
        outcome,
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;
    use oncegate_core::idempotency::samples;

    use super::*;

    fn problem(error: &ProxyError) -> Problem {
        let policy = Policy {
            response_timeout: Duration::from_secs(7),
            ..samples::policy()
        };
        error.to_problem(&policy, &HeaderMap::new())
    }

    async fn document(problem: Problem) -> (http::response::Parts, String) {
        let (parts, body) = problem.into_response("urn:oncegate:problem:").into_parts();
        let text = String::from_utf8(body.collect().await.unwrap().to_bytes().to_vec()).unwrap();
        (parts, text)
    }

    #[tokio::test]
    async fn problem_is_uncacheable_rfc_9457_document() {
        let (parts, text) = document(problem(&ProxyError::StillRunning)).await;
        assert_eq!(parts.status, 504);
        assert_eq!(parts.headers["content-type"], "application/problem+json");
        assert_eq!(parts.headers["content-language"], "en");
        assert_eq!(parts.headers["cache-control"], "no-store");
        assert_eq!(parts.headers["retry-after"], "7");
        assert_eq!(
            text,
            "{\"type\":\"urn:oncegate:problem:outcome-unknown\",\"title\":\"Outcome not yet \
             known\",\"status\":504,\"detail\":\"The upstream server has not responded yet and the \
             request is still in progress. Retry later with the same idempotency key to get its \
             response.\",\"error\":{\"type\":\"api_error\",\"code\":\"outcome-unknown\",\"message\":\"The \
             upstream server has not responded yet and the request is still in progress. Retry \
             later with the same idempotency key to get its response.\"}}"
        );
    }

    #[tokio::test]
    async fn truncated_response_includes_original_status() {
        let (parts, text) = document(problem(&ProxyError::ResponseTruncated(
            StatusCode::CREATED,
            IdempotencyStatus::Executed,
        )))
        .await;
        assert_eq!(parts.status, 502);
        let value: serde_json::Value = serde_json::from_str(&text).unwrap();
        assert_eq!(value["original_status"], 201);
    }

    #[tokio::test]
    async fn retry_after_and_allow_depend_on_problem() {
        let aborted = problem(&ProxyError::NoResponse(UnknownReason::UpstreamTimeout));
        assert_eq!(document(aborted).await.0.headers.get("retry-after"), None);
        let (parts, _) = document(Problem::protocol_error(ProtocolError::MethodNotAllowed {
            close: false,
        }))
        .await;
        assert_eq!(
            parts.headers["allow"],
            "GET, HEAD, POST, PUT, PATCH, DELETE, OPTIONS"
        );
    }
}
