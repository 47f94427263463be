//! The errors of request handling, and their conversion into a response, metrics and log fields.

use std::time::Duration;

use http::{HeaderMap, Response, StatusCode, request::Parts};
use oncegate_core::idempotency::{
    HeaderList, NotStored, Overload, Policy, Rejection, UnknownReason, WallMillis,
    policy::{OnUnknown, json_template::JsonTemplate},
    protocol::rejection::retry_after,
};
use serde_json::json;

use super::{
    ConfigSnapshot,
    access_log::AccessLog,
    body::{Body, UnreadBody, Upload, discard_upload},
    limits,
    reply::{
        Reply,
        problem::{
            Problem, cause,
            detail::{self, ClientKey},
            format::ProblemFormat,
        },
    },
    request::{RequestContext, validate::ProtocolError},
};
use crate::{
    answer::{IdempotencyStatus, ProblemType},
    fault::{Cause, Fault, LookupKind},
};

/// Why a routed request gets a problem document instead of an upstream or stored response.
#[derive(Debug, derive_more::From)]
pub(super) enum ProxyError {
    /// The idempotency rules or a limit reject the request.
    Rejected {
        rejection: Rejection,
        /// A more exact cause for the log than `rejection` holds.
        cause: Option<Cause>,
    },
    #[from]
    Protocol(ProtocolError),
    /// The client disconnected while waiting for another request with its key. `started_at` is when
    /// that other request started.
    ClientDisconnected { started_at: WallMillis },
    /// The outcome is unknown, and the upstream may still be processing the first request. A probe
    /// that finds nothing allows a new execution only once the outcome has been unknown for
    /// `probe.settle`.
    Settling {
        rejection: Rejection,
        /// What remains of `probe.settle`. The client is told to retry after this time.
        remaining: Duration,
    },
    /// `response_timeout` has passed. The execution continues in the background.
    StillRunning,
    /// The request may have been sent, and no response arrived.
    NoResponse(NoAnswer),
    /// The upstream responded, but its body was truncated.
    ResponseTruncated {
        original_status: StatusCode,
        idempotency_status: IdempotencyStatus,
    },
    #[from]
    LoggedOut(LoggedOut),
    /// The `replay.authorize` request, which checks that the caller may get a stored response,
    /// failed or got an unusable response.
    AuthorizationFailed(Fault),
    /// The `replay.authorize` request got no response in time.
    AuthorizationTimedOut,
}

/// Why a request that may have been sent got no response.
#[derive(Clone, Copy, Debug)]
pub(super) struct NoAnswer {
    pub(super) reason: UnknownReason,
    /// The cause for the access log, which is more exact than the stored `reason`.
    pub(super) cause: Cause,
}

/// An answer to a `forward-auth` or `replay.authorize` request that says that nobody is logged in,
/// in a form that the client must not get, such as a redirect.
#[derive(Debug)]
pub(crate) struct LoggedOut {
    pub(super) cause: Cause,
    /// The answer's CORS headers, without which a page on another origin cannot read the 401.
    pub(super) cors_headers: HeaderList,
}

impl From<Rejection> for ProxyError {
    fn from(rejection: Rejection) -> Self {
        Self::Rejected {
            rejection,
            cause: None,
        }
    }
}

impl From<Overload> for ProxyError {
    fn from(limit: Overload) -> Self {
        Rejection::Overloaded(limit).into()
    }
}

impl ProxyError {
    pub(super) fn into_reply(
        self,
        context: &RequestContext,
        headers: &HeaderMap,
        key: ClientKey,
        upload: &mut impl Upload,
        access: &mut AccessLog,
    ) -> impl Future<Output = Reply> {
        let route = context.route();
        if let Some(&Rejection::Overloaded(limit)) = self.rejection() {
            context.proxy.metrics.limits_reached.inc(limit);
            limits::log_overload(limit, &route.name);
        }

        access.is_abandoned = matches!(self, Self::ClientDisconnected { .. })
            || self.rejection() == Some(&Rejection::Overloaded(Overload::LongMatches));
        access.is_refused_repeat = matches!(
            self.rejection(),
            Some(
                Rejection::InProgress { .. }
                    | Rejection::OutcomeUnknown { .. }
                    | Rejection::ResponseNotStored { .. }
            )
        );

        let problem = self.to_problem(&route.policy, headers, key);
        if self.counts_as_rejected() {
            let observations = context.config.observations(route);
            observations.record_rejected(problem.kind);
        }

        context.problem_reply(problem, upload, access)
    }

    /// Returns whether the report counts the request as rejected. Cancellations have their own
    /// count, and a forwarded request is counted when its execution ends.
    fn counts_as_rejected(&self) -> bool {
        match self {
            Self::Rejected {
                rejection: Rejection::Cancelled,
                ..
            }
            | Self::ClientDisconnected { .. }
            | Self::StillRunning
            | Self::NoResponse(_)
            | Self::ResponseTruncated { .. } => false,
            Self::Rejected { .. }
            | Self::Protocol(_)
            | Self::Settling { .. }
            | Self::LoggedOut(_)
            | Self::AuthorizationFailed(_)
            | Self::AuthorizationTimedOut => true,
        }
    }

    fn rejection(&self) -> Option<&Rejection> {
        if let Self::Rejected { rejection, .. } | Self::Settling { rejection, .. } = self {
            Some(rejection)
        } else {
            None
        }
    }

    pub(super) fn to_problem(
        &self,
        policy: &Policy,
        headers: &HeaderMap,
        key: ClientKey,
    ) -> Problem {
        match self {
            Self::Rejected { rejection, cause } => {
                let mut problem = Problem::rejection(rejection, policy, headers, key);
                problem.cause = cause.or(problem.cause);
                problem
            }
            Self::Settling {
                rejection,
                remaining,
            } => {
                // Round up, so that the retry arrives after `probe.settle`.
                let seconds = remaining.as_secs() + 1;
                Problem::rejection(rejection, policy, headers, key).with_retry_after(seconds)
            }
            Self::Protocol(error) => Problem::protocol_error(*error),
            // The response is still needed, because a client that only half-closed its connection
            // can read it.
            Self::ClientDisconnected { started_at } => {
                let in_progress = Rejection::InProgress {
                    started_at: *started_at,
                };
                Problem::rejection(&in_progress, policy, headers, key)
            }
            Self::StillRunning => still_running(policy),
            Self::NoResponse(NoAnswer { reason, cause }) => {
                no_response(*reason, &policy.unknown, key).with_cause(*cause)
            }
            Self::ResponseTruncated {
                original_status,
                idempotency_status,
            } => response_truncated(*original_status, *idempotency_status, key),
            Self::LoggedOut(LoggedOut {
                cause,
                cors_headers,
            }) => Problem::logged_out(cors_headers.clone(), key).with_cause(*cause),
            Self::AuthorizationFailed(fault) => Problem::retryable(
                ProblemType::UpstreamUnreachable,
                "A response is stored for this operation, but the authorization check required to \
                 replay it could not be completed",
                key,
            )
            .with_cause(
                fault
                    .because("failed")
                    .about(LookupKind::ReplayAuthorize)
                    .unless_out_of_descriptors(),
            ),
            Self::AuthorizationTimedOut => Problem::retryable(
                ProblemType::UpstreamTimeout,
                "A response is stored for this operation, but the authorization check required to \
                 replay it timed out",
                key,
            )
            .with_cause(
                Fault::ApiSlow
                    .because("timed out")
                    .about(LookupKind::ReplayAuthorize),
            ),
        }
    }
}

fn still_running(policy: &Policy) -> Problem {
    let detail = "The upstream server has not responded yet and the request is still in progress. \
                  Retry it later, unchanged, to get its response.";

    Problem::new(ProblemType::OutcomeUnknown, detail)
        .with_status(StatusCode::GATEWAY_TIMEOUT)
        .with_title("Outcome not yet known")
        .with_cause(cause::RESPONSE_TIMEOUT)
        .with_idempotency_status(IdempotencyStatus::InProgress)
        .with_retry_after(retry_after(policy.response_timeout, &policy.key))
}

pub(super) fn no_response(
    reason: UnknownReason,
    on_unknown: &OnUnknown,
    key: ClientKey,
) -> Problem {
    let (status, cause) = match reason {
        UnknownReason::UpstreamTimeout | UnknownReason::Shutdown => (
            StatusCode::GATEWAY_TIMEOUT,
            "The upstream server did not respond in time",
        ),
        UnknownReason::ResponseLost
        | UnknownReason::UpstreamStatus(_)
        | UnknownReason::LeaseExpired
        | UnknownReason::InternalError => (
            StatusCode::BAD_GATEWAY,
            "The request was sent to the upstream server, but no response was received",
        ),
    };
    let on_retry = detail::retry_behavior(on_unknown, key);
    let detail = format!("{cause}. The operation may or may not have been executed. {on_retry}.");

    Problem::new(ProblemType::OutcomeUnknown, detail)
        .with_status(status)
        .with_idempotency_status(IdempotencyStatus::Unknown)
}

fn response_truncated(
    original_status: StatusCode,
    idempotency_status: IdempotencyStatus,
    key: ClientKey,
) -> Problem {
    let next_attempt = match key {
        ClientKey::Present => "using a new idempotency key",
        ClientKey::Absent => "sending the request again",
    };
    let detail = format!(
        "The upstream server responded with the status in original_status, but its response body \
         was incomplete. Check the result through the API before {next_attempt}."
    );

    Problem::new(ProblemType::ResponseNotStored, detail)
        .with_status(StatusCode::BAD_GATEWAY)
        .with_title("Upstream response incomplete")
        .with_cause(Fault::ResponseLost.because(cause::not_stored(NotStored::Broken).phrase))
        .with_idempotency_status(idempotency_status)
        .with_member("original_status", Some(json!(original_status.as_u16())))
}

impl RequestContext {
    /// Serializes `problem` for this request's client and route.
    pub(super) fn problem_response(&self, problem: Problem) -> Response<Body> {
        let settings = &self.config.settings;
        problem.into_response(self.problem_format(), self.error_json(), settings)
    }

    pub(super) fn problem_reply(
        &self,
        problem: Problem,
        upload: &mut impl Upload,
        access: &mut AccessLog,
    ) -> impl Future<Output = Reply> {
        let (request, error_json) = (&self.inbound.parts, self.error_json());
        problem_reply(problem, &self.config, error_json, request, upload, access)
    }

    fn error_json(&self) -> Option<&JsonTemplate> {
        Some(self.route().policy.error_json.as_ref()?.expanded())
    }
}

/// Builds the reply for a problem, and records it in `access`. If the request body is still unread,
/// drains it or closes the connection.
pub(super) async fn problem_reply(
    problem: Problem,
    config: &ConfigSnapshot,
    error_json: Option<&JsonTemplate>,
    request: &Parts,
    upload: &mut impl Upload,
    access: &mut AccessLog,
) -> Reply {
    let problem = problem.with_record_id(access.record_id);
    access.set_problem(&problem);

    // Do not wait for the rest of a body that has already timed out.
    let is_timeout = problem.kind == ProblemType::RequestTimeout;
    let unread = if problem.close || is_timeout {
        UnreadBody::Abandon
    } else {
        UnreadBody::Drain
    };

    let format = if problem.kind == ProblemType::LoopDetected {
        ProblemFormat::for_loop(&request.headers)
    } else {
        ProblemFormat::for_request(&request.headers)
    };

    let status = problem.idempotency_status;
    let mut response = problem.into_response(format, error_json, &config.settings);
    discard_upload(request, upload, unread, response.headers_mut()).await;
    Reply {
        response,
        status: Some(status),
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;
    use oncegate_core::idempotency::{
        identity::key::KeyError, policy::Anonymous, protocol::rejection::CancelRejection, samples,
    };

    use super::*;
    use crate::proxy::{self, Settings, body::Body, reply::problem::tests::rejections};

    fn into_document(problem: Problem) -> Response<Body> {
        let settings = Settings {
            problem_base: "urn:oncegate:problem:".to_owned(),
            ..proxy::samples::settings()
        };
        problem.into_response(ProblemFormat::ProblemJson, None, &settings)
    }

    fn all_errors() -> Vec<ProxyError> {
        let cause = Fault::ApiSlow.because("timed out");

        let mut errors = vec![
            ProtocolError::MethodNotAllowed { close: false }.into(),
            ProtocolError::UnsupportedCoding.into(),
            ProtocolError::Loop.into(),
            ProxyError::StillRunning,
            ProxyError::NoResponse(NoAnswer {
                reason: UnknownReason::ResponseLost,
                cause,
            }),
            ProxyError::ResponseTruncated {
                original_status: StatusCode::CREATED,
                idempotency_status: IdempotencyStatus::Executed,
            },
            ProxyError::LoggedOut(LoggedOut {
                cause,
                cors_headers: Vec::new(),
            }),
            ProxyError::AuthorizationFailed(Fault::ApiSlow),
            ProxyError::AuthorizationTimedOut,
        ];
        errors.extend(rejections().into_iter().map(ProxyError::from));
        errors
    }

    struct Texts {
        rejection: Option<Rejection>,
        title: String,
        detail: String,
    }

    /// Returns the texts of every error, under each setting that affects them.
    async fn all_texts(key: ClientKey) -> Vec<Texts> {
        let headers = HeaderMap::from_iter([(http::header::COOKIE, "a=b".parse().unwrap())]);

        let mut texts = Vec::new();
        for (unknown, anonymous) in [
            (OnUnknown::Hold, Anonymous::Reject),
            (OnUnknown::Retry, Anonymous::Share),
            (
                OnUnknown::Probe(samples::probe_plan(None)),
                Anonymous::Reject,
            ),
        ] {
            let mut policy = samples::policy();
            policy.unknown = unknown;
            policy.scope.anonymous = anonymous;

            for error in all_errors() {
                let response = into_document(error.to_problem(&policy, &headers, key));
                let bytes = response.into_body().collect().await.unwrap().to_bytes();
                let document: serde_json::Value = serde_json::from_slice(&bytes).unwrap();

                texts.push(Texts {
                    rejection: error.rejection().cloned(),
                    title: document["title"].as_str().unwrap().to_owned(),
                    detail: document["detail"].as_str().unwrap().to_owned(),
                });
            }
        }
        texts
    }

    #[tokio::test]
    async fn detail_speaks_to_the_client_in_at_most_three_sentences() {
        for key in [ClientKey::Present, ClientKey::Absent] {
            for Texts { detail, .. } in all_texts(key).await {
                assert!(detail.split(". ").count() <= 3, "{detail}");
                assert!(!detail.contains("operator"), "{detail}");
            }
        }
    }

    #[tokio::test]
    async fn not_executed_comes_with_the_earlier_attempt_and_the_key() {
        for key in [ClientKey::Present, ClientKey::Absent] {
            for Texts {
                rejection, detail, ..
            } in all_texts(key).await
            {
                // A cancellation proves that no attempt was executed.
                if !detail.contains("not executed") || rejection == Some(Rejection::Cancelled) {
                    continue;
                }

                let has_warning = detail.contains("but an earlier attempt may have been.")
                    || detail.starts_with("An earlier, identical request");
                assert!(has_warning, "{detail}");

                // Only a request without a key gets `WindowEnded`.
                if key == ClientKey::Present && rejection != Some(Rejection::WindowEnded) {
                    assert!(
                        detail.ends_with("keep the same idempotency key."),
                        "{detail}"
                    );
                }
            }
        }
    }

    #[tokio::test]
    async fn request_without_a_key_hears_of_one_only_if_it_needs_one() {
        // Only a request with a key gets the last two.
        let about_keys = [
            Rejection::KeyMissing,
            Rejection::CancelUnsupported(CancelRejection::NoKey),
            Rejection::KeyInvalid(KeyError::Empty),
            Rejection::Cancelled,
        ];

        for Texts {
            rejection,
            title,
            detail,
        } in all_texts(ClientKey::Absent).await
        {
            let text = format!("{title}: {detail}").to_lowercase();
            let text = text.replace("header:x-api-key", "a credential");
            let is_about_keys = rejection.is_some_and(|reason| about_keys.contains(&reason));
            assert_eq!(text.contains("key"), is_about_keys, "{text}");
        }
    }

    /// Returns the response to `error` on a route with a `response_timeout` of 7 seconds.
    async fn response_to(error: ProxyError) -> Response<String> {
        let policy = Policy {
            response_timeout: Duration::from_secs(7),
            ..samples::policy()
        };
        let problem = error.to_problem(&policy, &HeaderMap::new(), ClientKey::Present);

        let (head, body) = into_document(problem).into_parts();
        let bytes = body.collect().await.unwrap().to_bytes();
        Response::from_parts(head, String::from_utf8(bytes.to_vec()).unwrap())
    }

    #[tokio::test]
    async fn problem_is_uncacheable_rfc_9457_document() {
        let response = response_to(ProxyError::StillRunning).await;

        assert_eq!(response.status(), 504);
        let headers = response.headers();
        assert_eq!(headers["content-type"], "application/problem+json");
        assert_eq!(headers["content-language"], "en");
        assert_eq!(headers["cache-control"], "no-store");
        assert_eq!(headers["retry-after"], "7");

        let detail = "The upstream server has not responded yet and the request is still in \
                      progress. Retry it later, unchanged, to get its response.";
        let document = concat!(
            r#"{"type":"urn:oncegate:problem:outcome-unknown","title":"Outcome not yet known","#,
            r#""status":504,"detail":"DETAIL","message":"DETAIL","#,
            r#""error":{"type":"api_error","code":"outcome-unknown","message":"DETAIL"}}"#,
        );
        assert_eq!(*response.body(), document.replace("DETAIL", detail));
    }

    #[tokio::test]
    async fn truncated_response_includes_original_status() {
        let error = ProxyError::ResponseTruncated {
            original_status: StatusCode::CREATED,
            idempotency_status: IdempotencyStatus::Executed,
        };

        let response = response_to(error).await;

        assert_eq!(response.status(), 502);
        let document: serde_json::Value = serde_json::from_str(response.body()).unwrap();
        assert_eq!(document["original_status"], 201);
    }

    #[tokio::test]
    async fn retry_after_and_allow_depend_on_problem() {
        let timed_out = ProxyError::NoResponse(NoAnswer {
            reason: UnknownReason::UpstreamTimeout,
            cause: Fault::ApiSlow.because("timed out"),
        });
        let response = response_to(timed_out).await;
        assert_eq!(response.headers().get("retry-after"), None);

        let not_allowed = ProtocolError::MethodNotAllowed { close: false };
        let response = response_to(not_allowed.into()).await;
        assert_eq!(
            response.headers()["allow"],
            "GET, HEAD, POST, PUT, PATCH, DELETE, OPTIONS"
        );
    }
}
