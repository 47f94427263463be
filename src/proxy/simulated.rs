//! Shows `oncegate drill` the errors that a request would get if its outcome were unknown.
//!
//! They depend on the request, its route and the server's settings, so only the drill's target can
//! build them. Nothing is read from the store or sent to the upstream.

use http::{HeaderName, StatusCode};
use oncegate_core::idempotency::{
    RecordId, Rejection, UnknownReason, policy::OnUnknown, protocol::cancel::SimulatedError,
};

use super::{
    access_log::AccessLog,
    body::{UnreadBody, Upload, discard_upload},
    error,
    reply::{
        Reply,
        problem::{Problem, cause, detail::ClientKey},
    },
    request::RequestContext,
};
use crate::{
    answer::{IdempotencyStatus, ProblemType},
    telemetry::timestamp,
};

/// The response header with the status that the simulated error would have.
///
/// The response itself is a 400. Anyone can ask for it, and a load balancer may eject an instance
/// that answers 504.
pub(crate) const SIMULATED_STATUS: HeaderName =
    HeaderName::from_static("oncegate-simulated-status");

pub(super) async fn reply(
    error: SimulatedError,
    context: &RequestContext,
    key: ClientKey,
    upload: &mut impl Upload,
    access: &mut AccessLog,
) -> Reply {
    let (request, policy) = (&context.inbound.parts, &context.route().policy);
    let problem = match (error, &policy.unknown) {
        // With `unknown = "retry"`, a retry is not refused. It executes, and can time out too.
        (SimulatedError::Timeout, _) | (SimulatedError::Retry, OnUnknown::Retry) => {
            error::no_response(UnknownReason::UpstreamTimeout, &policy.unknown, key)
        }
        (SimulatedError::Retry, OnUnknown::Hold | OnUnknown::Probe(_)) => {
            let since = Some(timestamp::now());
            let rejection = Rejection::OutcomeUnknown { since };
            Problem::rejection(&rejection, policy, &request.headers, key)
        }
    };

    let status = problem.status.as_u16().into();
    let mut response = context.problem_response(problem.with_record_id(Some(RecordId([0; 32]))));
    *response.status_mut() = StatusCode::BAD_REQUEST;
    response.headers_mut().insert(SIMULATED_STATUS, status);

    // This is neither an unknown outcome nor a client's fault, so the report leaves it out.
    access.recent_answers = None;
    access.problem = Some(ProblemType::CancelUnsupported);
    access.cause = Some(cause::DRILL);

    discard_upload(request, upload, UnreadBody::Drain, response.headers_mut()).await;
    Reply {
        response,
        status: Some(IdempotencyStatus::NotExecuted),
    }
}
