//! The problem types, which `docs/reference/http.md` describes. Clients depend on their names.

use http::StatusCode;
use oncegate_core::idempotency::protocol::rejection::SdkCategory;
use strum::{Display, EnumString, IntoStaticStr, VariantArray};

use crate::fault::Fault;

/// The kind of a problem. It converts to the end of the `type` URI, such as `key-missing`.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Display,
    EnumString,
    IntoStaticStr,
    VariantArray,
)]
#[strum(serialize_all = "kebab-case")]
pub(crate) enum ProblemType {
    /// The route requires a key, and the request has none.
    KeyMissing,
    /// The key has the wrong syntax, or cannot be read.
    KeyInvalid,
    /// The request has no usable credential for the route's `scope`.
    CallerUnknown,
    /// The request is malformed or ambiguous.
    RequestInvalid,
    /// The method is CONNECT or TRACE.
    MethodNotAllowed,
    /// The body did not arrive within `server.body_timeout`.
    RequestTimeout,
    /// An earlier request with this key is still running.
    InProgress,
    /// The operation may or may not have been executed.
    OutcomeUnknown,
    /// The operation was executed, but its response cannot be replayed.
    ResponseNotStored,
    /// The key was first used with another credential or tenant.
    CallerChanged,
    /// The operation was cancelled before it was executed.
    Cancelled,
    /// The cancellation cannot be honoured, and the operation may have been executed.
    CancelUnsupported,
    /// The body exceeds `max_request_body`.
    RequestTooLarge,
    /// The key was used for a different request.
    KeyReused,
    /// The request combines `chunked` with another transfer coding.
    NotImplemented,
    /// The upstream cannot be reached or is down. A protected request was not executed.
    UpstreamUnreachable,
    /// The store is unreachable, or accepts no new keys.
    StoreUnavailable,
    /// The JWT keys could not be fetched, or the `forward-auth` lookup failed.
    IdentityUnavailable,
    /// A limit on memory, connections, requests or space in the store was reached.
    Overloaded,
    /// This instance is shutting down.
    Draining,
    /// An unprotected or `replay.authorize` request timed out.
    UpstreamTimeout,
    /// The upstream routes back to this instance.
    LoopDetected,
}

impl ProblemType {
    /// Returns the status and title that a problem of this type has unless it sets others.
    pub(crate) fn status_and_title(self) -> (StatusCode, &'static str) {
        match self {
            Self::KeyMissing => (StatusCode::BAD_REQUEST, "Idempotency key missing"),
            Self::KeyInvalid => (StatusCode::BAD_REQUEST, "Idempotency key invalid"),
            Self::CallerUnknown => (StatusCode::BAD_REQUEST, "Caller unknown"),
            Self::RequestInvalid => (StatusCode::BAD_REQUEST, "Request invalid"),
            Self::MethodNotAllowed => (StatusCode::METHOD_NOT_ALLOWED, "Method not allowed"),
            Self::RequestTimeout => (StatusCode::REQUEST_TIMEOUT, "Request timeout"),
            Self::InProgress => (StatusCode::CONFLICT, "Request in progress"),
            Self::OutcomeUnknown => (StatusCode::CONFLICT, "Outcome unknown"),
            Self::ResponseNotStored => (StatusCode::CONFLICT, "Response not stored"),
            Self::CallerChanged => (StatusCode::CONFLICT, "Caller changed"),
            Self::Cancelled => (StatusCode::GONE, "Operation cancelled"),
            Self::CancelUnsupported => (StatusCode::BAD_REQUEST, "Cancellation unsupported"),
            Self::RequestTooLarge => (StatusCode::PAYLOAD_TOO_LARGE, "Request too large"),
            Self::KeyReused => (StatusCode::UNPROCESSABLE_ENTITY, "Idempotency key reused"),
            Self::NotImplemented => (
                StatusCode::NOT_IMPLEMENTED,
                "Transfer coding not implemented",
            ),
            Self::UpstreamUnreachable => (StatusCode::BAD_GATEWAY, "Upstream unreachable"),
            Self::StoreUnavailable => (StatusCode::SERVICE_UNAVAILABLE, "Store unavailable"),
            Self::IdentityUnavailable => (StatusCode::SERVICE_UNAVAILABLE, "Identity unavailable"),
            Self::Overloaded => (StatusCode::SERVICE_UNAVAILABLE, "Overloaded"),
            Self::Draining => (StatusCode::SERVICE_UNAVAILABLE, "Shutting down"),
            Self::UpstreamTimeout => (StatusCode::GATEWAY_TIMEOUT, "Upstream timeout"),
            Self::LoopDetected => (StatusCode::LOOP_DETECTED, "Loop detected"),
        }
    }

    /// Returns the fault of a problem whose cause names none.
    pub(crate) fn fault(self) -> Option<Fault> {
        Some(match self {
            Self::KeyMissing => Fault::KeyMissing,
            Self::KeyReused => Fault::KeyReused,
            Self::CallerUnknown => Fault::CallerUnknown,
            Self::CallerChanged => Fault::CallerChanged,
            Self::KeyInvalid
            | Self::RequestInvalid
            | Self::MethodNotAllowed
            | Self::CancelUnsupported
            | Self::NotImplemented => Fault::InvalidRequest,
            Self::RequestTimeout => Fault::UploadStalled,
            Self::RequestTooLarge => Fault::RequestTooLarge,
            Self::LoopDetected => Fault::Loop,
            Self::StoreUnavailable => Fault::StoreError,
            Self::UpstreamUnreachable => Fault::ApiUnreachable,
            Self::UpstreamTimeout | Self::Overloaded => Fault::ApiSlow,
            Self::IdentityUnavailable => Fault::LookupUnanswered,
            // These answer a retry, a cancellation or a shutdown as intended.
            Self::InProgress
            | Self::OutcomeUnknown
            | Self::ResponseNotStored
            | Self::Cancelled
            | Self::Draining => return None,
        })
    }

    pub(crate) fn has_record(self) -> bool {
        match self {
            Self::InProgress
            | Self::OutcomeUnknown
            | Self::ResponseNotStored
            | Self::CallerChanged
            | Self::Cancelled
            | Self::KeyReused => true,
            Self::KeyMissing
            | Self::KeyInvalid
            | Self::CallerUnknown
            | Self::CancelUnsupported
            | Self::RequestInvalid
            | Self::MethodNotAllowed
            | Self::RequestTimeout
            | Self::RequestTooLarge
            | Self::NotImplemented
            | Self::UpstreamUnreachable
            | Self::StoreUnavailable
            | Self::IdentityUnavailable
            | Self::Overloaded
            | Self::Draining
            | Self::UpstreamTimeout
            | Self::LoopDetected => false,
        }
    }

    /// Returns the kind of error that a Stripe-style SDK should raise for this problem.
    pub(crate) fn sdk_category(self) -> SdkCategory {
        match self {
            Self::KeyMissing
            | Self::KeyInvalid
            | Self::KeyReused
            | Self::InProgress
            | Self::CallerChanged => SdkCategory::Idempotency,
            // These count as errors of the API although their status can be 409, because the
            // request did not cause them.
            Self::OutcomeUnknown | Self::ResponseNotStored => SdkCategory::Api,
            Self::CallerUnknown
            | Self::RequestInvalid
            | Self::MethodNotAllowed
            | Self::RequestTimeout
            | Self::Cancelled
            | Self::CancelUnsupported
            | Self::RequestTooLarge
            | Self::NotImplemented
            | Self::UpstreamUnreachable
            | Self::StoreUnavailable
            | Self::IdentityUnavailable
            | Self::Overloaded
            | Self::Draining
            | Self::UpstreamTimeout
            | Self::LoopDetected => {
                let (status, _) = self.status_and_title();
                SdkCategory::from(status)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn reference_lists_exactly_these_types() {
        let reference = include_str!("../../docs/reference/http.md");
        let (_, table) = reference.split_once("| Status | Type | Cause |\n").unwrap();

        let rows = table.lines().take_while(|line| line.starts_with('|'));
        let documented: BTreeSet<_> = rows.filter_map(|row| row.split('`').nth(1)).collect();

        assert_eq!(
            documented,
            ProblemType::VARIANTS.iter().map(<&str>::from).collect()
        );
    }
}
