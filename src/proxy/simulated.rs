//! The answers about an unknown outcome with the default settings, for `oncegate drill`.

use http::{HeaderMap, Response};
use oncegate_core::idempotency::{RecordId, UnknownReason, policy::OnUnknown};

use super::{
    body::Body,
    error,
    reply::{
        add_idempotency_headers,
        problem::{Problem, detail::ClientKey},
    },
};
use crate::telemetry::timestamp;

/// Returns the 504 for a request that the upstream has not answered in time.
pub(crate) fn unanswered_request() -> Response<Body> {
    respond(error::no_response(
        UnknownReason::UpstreamTimeout,
        &OnUnknown::Hold,
        ClientKey::Present,
    ))
}

/// Returns the 409 for a retry of that request.
pub(crate) fn held_retry() -> Response<Body> {
    respond(Problem::outcome_unknown(
        &OnUnknown::Hold,
        ClientKey::Present,
        Some(timestamp::now()),
    ))
}

fn respond(problem: Problem) -> Response<Body> {
    let status = problem.idempotency_status;
    let mut response = problem
        .with_record_id(Some(RecordId([0; 32])))
        .into_document("urn:oncegate:problem:");
    add_idempotency_headers(response.headers_mut(), status, &HeaderMap::new());
    response
}
