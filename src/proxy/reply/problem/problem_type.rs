//! The problem types, which `docs/reference/http.md` describes. Clients depend on their names.

use http::StatusCode;
use oncegate_core::idempotency::protocol::rejection::SdkCategory;

use crate::{fault::Fault, report::AnswerClass};

/// The kind of a problem. It converts to the end of the `type` URI, such as `key-missing`.
// A test compares the words between the braces with the reference, so variants have no comments.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::Display, strum::IntoStaticStr,
)]
#[strum(serialize_all = "kebab-case")]
pub(crate) enum ProblemType {
    KeyMissing,
    KeyInvalid,
    CallerUnknown,
    RequestInvalid,
    MethodNotAllowed,
    RequestTimeout,
    InProgress,
    OutcomeUnknown,
    ResponseNotStored,
    CallerChanged,
    Cancelled,
    CancelUnsupported,
    RequestTooLarge,
    KeyReused,
    NotImplemented,
    UpstreamUnreachable,
    StoreUnavailable,
    IdentityUnavailable,
    Overloaded,
    Draining,
    UpstreamTimeout,
    LoopDetected,
}

impl ProblemType {
    /// Returns the status and title that a problem of this type has unless it sets others.
    pub(super) fn status_and_title(self) -> (StatusCode, &'static str) {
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

    pub(crate) fn class(self) -> AnswerClass {
        let (status, _) = self.status_and_title();

        if self == Self::OutcomeUnknown {
            AnswerClass::Unknown
        } else if matches!(self, Self::InProgress | Self::ResponseNotStored) {
            AnswerClass::Repeat
        } else if status.is_server_error() {
            AnswerClass::ServerError
        } else {
            AnswerClass::Other
        }
    }

    pub(super) fn has_record(self) -> bool {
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
    pub(super) fn sdk_category(self) -> SdkCategory {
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
