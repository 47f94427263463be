//! A response that a probe has received, and the tests for an API error in it.
//!
//! An *API error* is an error despite the status, as in a 200 with `{"error": "busy"}`. The route's
//! conditions in `outcome.unknown_if` and `outcome.release_if` recognize one.

use http::{HeaderMap, HeaderValue, StatusCode, header};
use oncegate_core::idempotency::{
    StoredBody, WallMillis,
    policy::{
        Policy,
        response_conditions::{PossibleFailure, ResponseFields},
    },
    probe::verdict::ProbeResponse,
};
use serde_json::value::RawValue;

use crate::proxy::reply::content_coding;

/// The response to one of a probe's requests.
pub(super) struct Fetched {
    pub(super) status: StatusCode,
    pub(super) headers: HeaderMap,
    /// [`StoredBody::NotLoaded`] unless the status is in `probe.executed`, which lists the statuses
    /// with which a response can show that the operation was executed.
    pub(super) body: StoredBody,
    pub(super) received_at: WallMillis,
}

impl Fetched {
    /// Returns a response whose body is only `element`, one member of a JSON list in this body.
    pub(super) fn with_element(&self, element: &RawValue) -> Self {
        let mut headers = HeaderMap::new();
        headers.insert(
            header::CONTENT_TYPE,
            HeaderValue::from_static("application/json"),
        );

        Self {
            status: StatusCode::OK,
            headers,
            body: StoredBody::Full {
                bytes: element.get().to_owned().into(),
                trailers: Vec::new(),
            },
            received_at: self.received_at,
        }
    }

    /// Fails if the body has an API error, or cannot be tested for one: it is too large or
    /// unreadable, or the response is a 200 with an empty body or an HTML page. Always succeeds if
    /// none of the route's conditions reads the body.
    pub(super) fn rule_out_api_error(&self, policy: &Policy) -> Result<(), PossibleFailure> {
        if !policy.outcome_reads_body() {
            return Ok(());
        }

        let content = match &self.body {
            StoredBody::Full { bytes, .. } => content_coding::decode_small(&self.headers, bytes),
            StoredBody::NotStored(_) => None,
            // The status is not in `probe.executed`, so it alone decides. For example, a 404 can
            // mean "not executed" although its body describes an error.
            StoredBody::NotLoaded => return Ok(()),
        };
        let fields = ResponseFields {
            headers: &self.headers,
            content: content.as_deref(),
        };
        policy.rule_out_probe_failure(self.status, fields)
    }

    /// Returns whether a header matches `outcome.unknown_if` or `outcome.release_if`.
    pub(super) fn has_api_error_header(&self, policy: &Policy) -> bool {
        let only_headers = ResponseFields {
            headers: &self.headers,
            content: None,
        };
        policy.class_by_conditions(only_headers).is_some()
    }

    /// Returns the response in the form from which `ProbePlan::verdict` decides what it proves.
    pub(super) fn response(&self) -> ProbeResponse<'_> {
        let body = match &self.body {
            StoredBody::Full { bytes, .. } => Some(&bytes[..]),
            StoredBody::NotStored(_) | StoredBody::NotLoaded => None,
        };

        ProbeResponse {
            status: self.status,
            headers: &self.headers,
            body,
            received_at: self.received_at,
        }
    }
}
