//! The admin API's error type, which is sent as problem details (RFC 9457).

use axum::{
    extract::rejection::QueryRejection,
    response::{IntoResponse, Response},
};
use http::{StatusCode, header};
use oncegate_core::idempotency::protocol::{operator::ActionError, rejection::SdkError};
use serde_json::json;

use crate::store::StoreError;

/// An error response. Its problem type is `about:blank` and its title is the reason phrase of
/// `status`.
#[derive(Debug)]
pub(super) struct ApiError {
    pub(super) status: StatusCode,
    pub(super) detail: String,
}

impl ApiError {
    pub(super) fn new(status: StatusCode, detail: impl Into<String>) -> Self {
        Self {
            status,
            detail: detail.into(),
        }
    }

    pub(super) fn bad_request(detail: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, detail)
    }

    pub(super) fn conflict(detail: impl Into<String>) -> Self {
        Self::new(StatusCode::CONFLICT, detail)
    }

    pub(super) fn internal(detail: impl Into<String>) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, detail)
    }

    /// Appends the `warnings` that a successful response would have had.
    pub(super) fn with_warnings(mut self, warnings: &[String]) -> Self {
        for warning in warnings {
            self.detail = format!("{}. {warning}", self.detail.trim_suffix('.'));
        }
        self
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let Self { status, detail } = self;
        let title = status.canonical_reason();
        let code = title
            .unwrap_or_default()
            .to_ascii_lowercase()
            .replace(' ', "-");

        // `error` repeats the problem in the format that Stripe SDKs expect, as in the proxy's own
        // error responses.
        let body = json!({
            "type": "about:blank",
            "title": title,
            "status": status.as_u16(),
            "detail": detail,
            "error": SdkError { category: status.into(), code: &code, message: &detail },
        });

        let challenge = if status == StatusCode::UNAUTHORIZED {
            Some([(header::WWW_AUTHENTICATE, "Bearer realm=\"oncegate\"")])
        } else {
            None
        };
        let content_type = [(header::CONTENT_TYPE, "application/problem+json")];
        (status, challenge, content_type, format!("{body}\n")).into_response()
    }
}

impl From<QueryRejection> for ApiError {
    fn from(rejection: QueryRejection) -> Self {
        Self::bad_request(format!("{}.", rejection.body_text()))
    }
}

impl From<StoreError> for ApiError {
    /// Includes the store's own message, so use this conversion only in endpoints that require the
    /// token.
    fn from(error: StoreError) -> Self {
        let detail = match &error {
            // The messages of these two errors do not include their cause.
            StoreError::Unreachable(cause) | StoreError::Indeterminate(cause) => {
                format!("{error}: {cause}")
            }
            StoreError::Refused(_)
            | StoreError::Frozen(_)
            | StoreError::Suspended(_)
            | StoreError::UnsafeClaim(_)
            | StoreError::Busy(_)
            | StoreError::NotLoaded(_)
            | StoreError::Corrupt(_) => error.to_string(),
        };

        Self::new(StatusCode::SERVICE_UNAVAILABLE, detail)
    }
}

impl From<ActionError> for ApiError {
    fn from(error: ActionError) -> Self {
        match error {
            ActionError::NotFound => Self::new(
                StatusCode::NOT_FOUND,
                "No record has this ID. The key was never used, was released, or has expired.",
            ),
            ActionError::InProgress => Self::conflict(
                "The request is still in progress. Wait until it completes or its lease expires. \
                 Alternatively, `release` with `\"force\": true` frees the key now, but a retry \
                 may then execute the operation a second time.",
            ),
            ActionError::AlreadyCompleted => Self::conflict(
                "The outcome is already known, so the record cannot be resolved. If you release \
                 it, the next retry executes again.",
            ),
            ActionError::AlreadyResolved => Self::conflict(
                "The outcome is already known, so the record cannot be resolved. If you release \
                 it, the next retry executes again. To give the operator's verdict another \
                 response, send `\"replace\": true` with `status` and the record's current \
                 `attempt` (--executed --replace, with --status and --attempt).",
            ),
            ActionError::Duplicate => Self::conflict(
                "This is a duplicate that shadow mode has listed. It affects no retry, so it takes \
                 no verdict.",
            ),
            ActionError::NoVerdict => Self::conflict(
                "The record has no verdict of an operator, so there is none to replace. The API's \
                 own response, a probe's result and a cancellation cannot be replaced. An unknown \
                 outcome or a stored error takes a verdict without `replace`.",
            ),
            ActionError::OtherVerdict => Self::conflict(
                "`attempt` does not match, because each verdict changes it. Your change was not \
                 applied. Read the record again (`oncegate keys show`), and check that its \
                 verdict is the one that you want to replace.",
            ),
            ActionError::OtherAttempt => Self::conflict(
                "The operation was attempted again after you read the record, so `attempt` no \
                 longer matches. Your change was not applied. Check whether the new attempt was \
                 executed.",
            ),
            ActionError::NotUnknown => Self::conflict(
                "The outcome is not unknown: the API has answered with an error, which is stored. \
                 Your change was not applied. Check again whether the operation was executed. \
                 Then resolve it with its `attempt` and `\"state\": \"completed\"` (--attempt and \
                 --stored-error).",
            ),
            ActionError::NotStoredError => Self::conflict(
                "The record is not a stored error: its outcome is unknown. Your change was not \
                 applied. Read the record, and check it again.",
            ),
            ActionError::ResponseRequired => Self::conflict(
                "The API has refused this request with a 4xx status. If it was executed \
                 nevertheless, supply the response that retries should get, with `status`. A \
                 route whose only key is `request-hash` takes no response, so let such a record \
                 expire.",
            ),
            // Clients take a 409 to mean that the record has changed.
            ActionError::AcknowledgementRequired => Self::new(
                StatusCode::UNPROCESSABLE_ENTITY,
                "This record belongs to a webhook, whose sender keeps retrying until it gets a \
                 success. Your verdict was not applied. Give it again with status 200, and with \
                 the body if the sender expects one.",
            ),
            ActionError::ResponseForbidden => Self::new(
                StatusCode::UNPROCESSABLE_ENTITY,
                "The only key of this record's route is `request-hash`, so the next identical \
                 request may be a new order, which your response would confirm. Your verdict was \
                 not applied. Give it without a response, or release the record once the client \
                 knows the outcome.",
            ),
            ActionError::Unreadable => Self::conflict(
                "The record cannot be read. If its `problem` is that it needs a newer release or \
                 another key, use that. Otherwise `release` with `\"force\": true` deletes it, and \
                 a retry then executes again.",
            ),
        }
    }
}
