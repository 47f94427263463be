//! Validates a resolve or release request. Each error is the message of a 400.

use std::ops::Range;

use http::{HeaderValue, StatusCode, header};
use oncegate_core::idempotency::{
    StoredBody, StoredResponse,
    protocol::{
        claim::Attempt,
        operator::{OperatorAction, Resolution, Seen},
    },
};

use crate::admin::api_types::{MAX_REASON_CHARS, ReleaseRequest, ResolveRequest, SeenState};

/// The statuses that an operator can store for replay. A 1xx status is not a final response.
const FINAL_STATUSES: Range<u16> = 200..600;

pub(super) struct Change {
    pub(super) action: OperatorAction,
    pub(super) reason: String,
}

impl TryFrom<ReleaseRequest> for Change {
    type Error = String;

    fn try_from(request: ReleaseRequest) -> Result<Self, String> {
        let force = request.force.unwrap_or(false);
        let reason = check_reason(request.reason.as_deref())?;

        Ok(Self {
            action: OperatorAction::Release { force },
            reason,
        })
    }
}

impl ResolveRequest {
    /// Returns the message with which the admin API would reject this request as invalid.
    pub(crate) fn validate(&self) -> Result<(), String> {
        Change::try_from(self.clone()).map(drop)
    }
}

impl TryFrom<ResolveRequest> for Change {
    type Error = String;

    fn try_from(request: ResolveRequest) -> Result<Self, String> {
        let attempt = request
            .attempt
            .as_deref()
            .map(str::parse::<Attempt>)
            .transpose()
            .map_err(|error| format!("{error}."))?;
        let seen = match (request.state, attempt) {
            (_, Some(attempt)) if request.replace && request.status.is_some() => {
                Seen::Verdict(attempt)
            }
            _ if request.replace => {
                return Err("`replace` requires `attempt` and `status`.".to_owned());
            }
            (SeenState::Unknown, _) => Seen::Unknown(attempt),
            (SeenState::Completed, Some(attempt)) => Seen::StoredError(attempt),
            (SeenState::Completed, None) => {
                return Err("`\"state\": \"completed\"` requires `attempt`.".to_owned());
            }
        };
        let reason = check_reason(request.reason.as_deref())?;
        let resolution = resolution(request)?;

        Ok(Self {
            action: OperatorAction::Resolve(seen, resolution),
            reason,
        })
    }
}

fn resolution(request: ResolveRequest) -> Result<Resolution, String> {
    let Some(status) = request.status else {
        if request.body.is_some() || request.content_type.is_some() {
            return Err("`body` and `content_type` require `status`.".to_owned());
        }
        if request.executed {
            return Ok(Resolution::Executed(None));
        }
        return Ok(Resolution::NotExecuted);
    };

    if !request.executed {
        let message = "An operation that was not executed has no response. Remove `status`, \
                       `body` and `content_type`.";
        return Err(message.to_owned());
    }

    let body = request.body.unwrap_or_default();
    let response = stored_response(status, body, request.content_type.as_deref())?;
    Ok(Resolution::Executed(Some(response)))
}

fn stored_response(
    code: u16,
    body: String,
    content_type: Option<&str>,
) -> Result<StoredResponse, String> {
    let status = match StatusCode::from_u16(code) {
        Ok(status) if FINAL_STATUSES.contains(&code) => status,
        Ok(_) | Err(_) => return Err(format!("`status` must be between 200 and 599, got {code}.")),
    };

    let is_bodiless = matches!(
        status,
        StatusCode::NO_CONTENT | StatusCode::RESET_CONTENT | StatusCode::NOT_MODIFIED
    );
    if is_bodiless && (!body.is_empty() || content_type.is_some()) {
        // The console shows this message, and its form has no field for the content type.
        let extra = if body.is_empty() {
            "content type"
        } else {
            "body"
        };
        return Err(format!(
            "A {code} response cannot have a body (RFC 9110). Remove the {extra}, or choose \
             another status."
        ));
    }

    let mut headers = Vec::new();
    if let Some(text) = content_type {
        let value = parse_media_type(text)
            .ok_or("`content_type` must be a media type, such as application/json.")?;
        headers.push((header::CONTENT_TYPE, value));
    }

    Ok(StoredResponse {
        status: Some(status),
        headers,
        body: StoredBody::Full {
            bytes: body.into(),
            trailers: Vec::new(),
        },
    })
}

/// Accepts any ASCII header value that contains a slash.
fn parse_media_type(text: &str) -> Option<HeaderValue> {
    let value = HeaderValue::try_from(text.trim()).ok()?;
    let ascii = value.to_str().ok()?;
    if !ascii.contains('/') {
        return None;
    }
    Some(value)
}

pub(super) fn check_reason(reason: Option<&str>) -> Result<String, String> {
    let reason = reason.unwrap_or_default().trim();
    if reason.is_empty() {
        return Err("`reason` is missing or blank. It is required for the audit log.".to_owned());
    }
    if reason.chars().count() > MAX_REASON_CHARS {
        return Err(format!(
            "`reason` is longer than {MAX_REASON_CHARS} characters."
        ));
    }

    Ok(reason.to_owned())
}
