//! The admin API's error type, which is sent as problem details (RFC 9457), and extractors that reject invalid requests
//! with it.

use axum::{
    extract::{FromRequest, FromRequestParts, Path, Request, rejection::QueryRejection},
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use http::{StatusCode, header, request::Parts};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::json;

use crate::{
    idempotency::{RecordId, operator::ActionError, rejection},
    store::StoreError,
};

/// An error response. Its problem type is `about:blank` and its title is the reason phrase of `status`.
#[derive(Debug)]
pub(super) struct ApiError {
    pub(super) status: StatusCode,
    pub(super) detail: String,
}

impl ApiError {
    pub(super) fn new(status: StatusCode, detail: impl Into<String>) -> Self {
        Self { status, detail: detail.into() }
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
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let Self { status, detail } = self;
        let title = status.canonical_reason();
        let code = title.unwrap_or_default().to_ascii_lowercase().replace(' ', "-");
        let body = json!({
            "type": "about:blank",
            "title": title,
            "status": status.as_u16(),
            "detail": detail,
            "error": rejection::sdk_error(status, &code, &detail),
        });
        let challenge =
            (status == StatusCode::UNAUTHORIZED).then_some([(header::WWW_AUTHENTICATE, "Bearer realm=\"oncegate\"")]);
        (status, challenge, [(header::CONTENT_TYPE, "application/problem+json")], format!("{body}\n")).into_response()
    }
}

impl From<QueryRejection> for ApiError {
    fn from(rejection: QueryRejection) -> Self {
        Self::bad_request(format!("{}.", rejection.body_text()))
    }
}

impl From<StoreError> for ApiError {
    /// Includes the store's own message, so use this conversion only in endpoints that require the token.
    fn from(error: StoreError) -> Self {
        let detail = if let StoreError::NotSent(cause) | StoreError::Indeterminate(cause) = &error {
            format!("{error}: {cause}")
        } else {
            error.to_string()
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
                "The request is still in progress. Wait until it completes or its lease expires. Alternatively, \
                 `release` with `\"force\": true` frees the key now, but a retry may then execute the operation a \
                 second time.",
            ),
            ActionError::AlreadyCompleted => Self::conflict(
                "The outcome is already known, so the record cannot be resolved. Use `release` to delete it.",
            ),
            ActionError::Unreadable => {
                Self::conflict("The record cannot be read. Use `release` with `\"force\": true` to delete it.")
            }
        }
    }
}

/// A JSON request or response body.
///
/// Unlike `axum::Json`, it ends responses with a newline and accepts any `Content-Type`, which suits `curl`. Checking
/// that header would only block cross-site requests, which already fail because they lack the admin token.
pub(super) struct Json<T>(pub(super) T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequest<S> for Json<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, state: &S) -> Result<Self, ApiError> {
        let body = Bytes::from_request(request, state).await.map_err(|_| {
            ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, "The request body is incomplete or larger than 1 MiB.")
        })?;
        // serde would also accept an array and map its elements to the fields by position.
        if !body.trim_ascii_start().starts_with(b"{") {
            return Err(ApiError::bad_request("The request body must be a JSON object."));
        }
        let parsed = serde_json::from_slice(&body);
        parsed.map(Self).map_err(|error| ApiError::bad_request(format!("Invalid JSON request body: {error}.")))
    }
}

impl<T: Serialize> IntoResponse for Json<T> {
    fn into_response(self) -> Response {
        match serde_json::to_string(&self.0) {
            Ok(text) => ([(header::CONTENT_TYPE, "application/json")], text + "\n").into_response(),
            Err(error) => ApiError::internal(format!("Cannot serialize the response: {error}.")).into_response(),
        }
    }
}

/// The ID in `/records/{id}`. Rejects a query string, so that a parameter such as `?force=true` is not ignored.
pub(super) struct RecordPath(pub(super) RecordId);

impl<S: Send + Sync> FromRequestParts<S> for RecordPath {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        // A segment that is not UTF-8 gets the same error as any other malformed ID.
        let text = Path::<String>::from_request_parts(parts, state).await.map(|path| path.0).unwrap_or_default();
        let id = text.parse().map_err(|error| ApiError::bad_request(format!("Invalid record ID: {error}.")))?;
        match parts.uri.query() {
            None | Some("") => Ok(Self(id)),
            Some(query) => Err(ApiError::bad_request(format!(
                "Unexpected query `{query:.60}`. This endpoint takes no query parameters."
            ))),
        }
    }
}
