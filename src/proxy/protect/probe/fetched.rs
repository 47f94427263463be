//! A response that a probe has received, and the tests for an API error in it.
//!
//! An *API error* is an error despite the status, as in a 200 with `{"error": "busy"}`. The route's
//! conditions in `outcome.unknown_if` and `outcome.release_if` recognize one.

use bytes::Bytes;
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

    /// Returns the body without its content coding, if it is complete and can be decoded.
    pub(super) fn content(&self) -> Option<Bytes> {
        match &self.body {
            StoredBody::Full { bytes, .. } if bytes.is_empty() => Some(Bytes::new()),
            StoredBody::Full { bytes, .. } => content_coding::decode_small(&self.headers, bytes),
            StoredBody::NotStored(_) | StoredBody::NotLoaded => None,
        }
    }

    /// Fails if the body has an API error, or cannot be tested for one.
    pub(super) fn rule_out_api_error(&self, policy: &Policy) -> Result<(), PossibleFailure> {
        // A 404 can mean "not executed" although its body describes an error.
        if self.body == StoredBody::NotLoaded {
            return Ok(());
        }

        let content = self.content();
        let fields = ResponseFields {
            headers: &self.headers,
            content: content.as_deref(),
        };
        policy.check_probe_body(self.status, fields)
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
