//! `POST /records/{id}/resolve` and `POST /records/{id}/release`.
//!
//! Both read the record, check that the change is allowed, and write with compare-and-swap. If the record changes in
//! between, the operator gets 409 and the newer record is preserved.

use std::time::Duration;

use http::{HeaderValue, StatusCode, header};
use serde::Deserialize;
use serde_json::json;

use super::{AdminResponse, AuditLog, RecordsRequest, bad_request, record_not_found, store_error_response};
use crate::{
    admin::audit,
    idempotency::{
        ClaimToken, Expect, RecordId, RecordSummary, State, StoredBody, StoredRecord, StoredResponse, SwapResult,
        Write,
        operator::{self, ActionError, Lookup, OperatorAction, Resolution, Resolver},
    },
    store::{
        Store, StoreError,
        retry::{RetriedSwap, swap_with_retry},
    },
    telemetry::metrics::Metrics,
};

/// Limits the retries of a store write. They stop after four times this duration, before the admin connection times
/// out.
const STORE_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_REASON_CHARS: usize = 500;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ActionKind {
    Resolve,
    Release,
}

impl ActionKind {
    fn as_str(self) -> &'static str {
        match self {
            Self::Resolve => "resolve",
            Self::Release => "release",
        }
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ResolveBody {
    executed: bool,
    status: Option<u16>,
    body: Option<String>,
    content_type: Option<String>,
    reason: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ReleaseBody {
    force: Option<bool>,
    reason: Option<String>,
}

/// A validated resolve or release request.
pub(super) struct ChangeRequest {
    pub(super) action: OperatorAction,
    pub(super) reason: String,
}

pub(super) async fn handle(
    store: &dyn Store,
    audit: &AuditLog,
    metrics: &Metrics,
    request: &RecordsRequest<'_>,
    kind: ActionKind,
    record_id: RecordId,
) -> AdminResponse {
    let Some(body) = request.body else {
        return AdminResponse::problem(
            StatusCode::PAYLOAD_TOO_LARGE,
            "The request body is incomplete or larger than 1 MiB.",
        );
    };
    let change = match kind {
        ActionKind::Resolve => parse_resolve(body),
        ActionKind::Release => parse_release(body),
    };
    let change = match change {
        Ok(change) => change,
        Err(detail) => return bad_request(&detail),
    };
    let stored = match store.read(&record_id).await {
        Ok(stored) => Ok(stored),
        Err(StoreError::Corrupt(error)) => Err(error),
        Err(error) => return store_error_response(&error),
    };
    let current = match &stored {
        Ok(None) => Lookup::NotFound,
        Ok(Some(stored)) => Lookup::Record(stored),
        Err(_) => Lookup::Unreadable,
    };
    let Some(token) = random_operator_token() else {
        return AdminResponse::problem(StatusCode::INTERNAL_SERVER_ERROR, "The OS random number generator failed.");
    };
    let decision = operator::decide(&change.action, current, token);
    let mut entry = audit::AuditEntry {
        peer: request.peer,
        action: kind.as_str(),
        record_id,
        route: match current {
            Lookup::Record(stored) => Some(&stored.record.route.0),
            Lookup::NotFound | Lookup::Unreadable => None,
        },
        before: state_label(current),
        after: "",
        force: matches!(change.action, OperatorAction::Release { force: true }),
        reason: &change.reason,
    };
    let (expect, write) = match decision {
        Ok(swap) => swap,
        Err(denied) => {
            let (response, audit_error) = denial_response(denied);
            audit.change_failed(&entry, audit_error);
            return response;
        }
    };
    let RetriedSwap { swapped, delayed_write } = match apply_write(store, &record_id, expect, &write).await {
        Ok(result) => result,
        Err(error) => {
            let audit_error = if matches!(error, StoreError::Indeterminate(_)) {
                "store did not confirm the write, which may have been applied"
            } else {
                "store error"
            };
            audit.change_failed(&entry, audit_error);
            return store_error_response(&error);
        }
    };
    let after = describe_write(&write);
    let deletes_record = !matches!(write, Write::Complete(_));
    let applied = match &swapped {
        SwapResult::Applied | SwapResult::Recreated => true,
        // An earlier attempt deleted the record, but its reply was lost.
        SwapResult::Conflict { current: None } => delayed_write && deletes_record,
        SwapResult::Conflict { current: Some(stored) } => stored.record.token == token,
    };
    if applied {
        entry.after = &after;
        audit.record_changed(&entry);
        if matches!(current, Lookup::Record(stored) if stored.is_outcome_unknown()) {
            metrics.record_operator_resolution(entry.route);
        }
        let state = if deletes_record { "free" } else { "completed" };
        return AdminResponse::json(
            StatusCode::OK,
            &json!({ "id": record_id.to_string(), "before": entry.before, "after": state }),
        );
    }
    let current_state = match &swapped {
        SwapResult::Conflict { current: Some(stored) } => state_label(Lookup::Record(stored)),
        SwapResult::Conflict { current: None } | SwapResult::Applied | SwapResult::Recreated => "free",
    };
    audit.change_failed(&entry, "record changed concurrently");
    let detail = format!(
        "The record changed concurrently and is now {current_state}. Your change was not applied. Check the \
             record before retrying."
    );
    AdminResponse::problem(StatusCode::CONFLICT, &detail)
}

/// Applies `write` with retries. Releasing the record of a running request takes two writes: the record is marked
/// unknown, then deleted only if it is still unknown. A response stored in between is therefore preserved.
async fn apply_write(
    store: &dyn Store,
    record_id: &RecordId,
    expect: Expect,
    write: &Write,
) -> Result<RetriedSwap, StoreError> {
    let result = swap_with_retry(store, record_id, expect, write, STORE_TIMEOUT).await?;
    let Write::MarkUnknown(record) = write else { return Ok(result) };
    let marked_unknown = match &result.swapped {
        SwapResult::Applied | SwapResult::Recreated => true,
        SwapResult::Conflict { current: stored } => {
            stored.as_ref().is_some_and(|stored| stored.record.token == record.token && stored.is_outcome_unknown())
        }
    };
    if marked_unknown {
        return swap_with_retry(store, record_id, Expect::OutcomeUnknown(record.token), &Write::Delete, STORE_TIMEOUT)
            .await;
    }
    Ok(result)
}

fn random_operator_token() -> Option<ClaimToken> {
    let mut random = [0; 12];
    getrandom::fill(&mut random).ok()?;
    Some(ClaimToken::for_resolver(Resolver::Operator, random))
}

fn state_label(current: Lookup<'_>) -> &'static str {
    match current {
        Lookup::NotFound => "free",
        Lookup::Unreadable => "unreadable",
        Lookup::Record(stored) => effective_state_label(stored),
    }
}

fn effective_state_label(stored: &StoredRecord) -> &'static str {
    RecordSummary::from(stored).effective_state().label()
}

/// Describes the new state for the audit log, omitting the response headers and body.
fn describe_write(write: &Write) -> String {
    let completed_status = write.record().and_then(|record| match &record.state {
        State::Completed(response) => Some(response.status),
        State::Claimed | State::Unknown { .. } => None,
    });
    match completed_status {
        None => "free".to_owned(),
        Some(None) => "completed, no response".to_owned(),
        Some(Some(status)) => format!("completed, {}", status.as_u16()),
    }
}

fn denial_response(denied: ActionError) -> (AdminResponse, &'static str) {
    let conflict = |detail| AdminResponse::problem(StatusCode::CONFLICT, detail);
    match denied {
        ActionError::NotFound => (record_not_found(), "record not found"),
        ActionError::InProgress => (
            conflict(
                "The request is still in progress. Wait until it completes or its lease expires. Alternatively, \
                 `release` with `\"force\": true` frees the key now, but a retry may then execute the operation a \
                 second time.",
            ),
            "request still in progress",
        ),
        ActionError::AlreadyCompleted => (
            conflict("The outcome is already known, so the record cannot be resolved. Use `release` to delete it."),
            "outcome already known",
        ),
        ActionError::Unreadable => (
            conflict("The record cannot be read. Use `release` with `\"force\": true` to delete it."),
            "record is unreadable",
        ),
    }
}

pub(super) fn parse_resolve(body: &[u8]) -> Result<ChangeRequest, String> {
    let ResolveBody { executed, status, body, content_type, reason } = parse_json_object(body)?;
    let reason = check_reason(reason)?;
    let Some(status) = status else {
        if body.is_some() || content_type.is_some() {
            return Err("`body` and `content_type` require `status`.".to_owned());
        }
        let resolution = if executed { Resolution::Executed(None) } else { Resolution::NotExecuted };
        return Ok(ChangeRequest { action: OperatorAction::Resolve(resolution), reason });
    };
    if !executed {
        return Err("An operation that was not executed has no response. Remove `status`, `body` and `content_type`."
            .to_owned());
    }
    let Some(status) = StatusCode::from_u16(status).ok().filter(|status| (200..600).contains(&status.as_u16())) else {
        return Err(format!("`status` must be between 200 and 599, got {status}."));
    };
    let bytes = body.unwrap_or_default();
    let is_bodiless = matches!(status, StatusCode::NO_CONTENT | StatusCode::RESET_CONTENT | StatusCode::NOT_MODIFIED);
    if is_bodiless && (!bytes.is_empty() || content_type.is_some()) {
        return Err(format!(
            "A {} response cannot have a body (RFC 9110). Remove `body` and `content_type`.",
            status.as_u16()
        ));
    }
    let headers = match content_type {
        None => Vec::new(),
        Some(text) => {
            let value = HeaderValue::try_from(text.trim())
                .ok()
                .filter(|value| value.to_str().is_ok_and(|text| text.contains('/')));
            vec![(header::CONTENT_TYPE, value.ok_or("`content_type` must be a media type, such as application/json.")?)]
        }
    };
    let response = StoredResponse {
        status: Some(status),
        headers,
        body: StoredBody::Full { bytes: bytes.into(), trailers: Vec::new() },
    };
    Ok(ChangeRequest { action: OperatorAction::Resolve(Resolution::Executed(Some(response))), reason })
}

pub(super) fn parse_release(body: &[u8]) -> Result<ChangeRequest, String> {
    let ReleaseBody { force, reason } = parse_json_object(body)?;
    let reason = check_reason(reason)?;
    Ok(ChangeRequest { action: OperatorAction::Release { force: force.unwrap_or(false) }, reason })
}

/// Parses `body` as a JSON object, regardless of `Content-Type`. Checking that header would only block cross-site
/// requests, which already fail because they lack the admin token.
fn parse_json_object<'a, T: Deserialize<'a>>(body: &'a [u8]) -> Result<T, String> {
    // serde would also accept an array and map its elements to the fields by position.
    if !body.trim_ascii_start().starts_with(b"{") {
        return Err("The request body must be a JSON object.".to_owned());
    }
    serde_json::from_slice(body).map_err(|error| format!("Invalid JSON request body: {error}."))
}

fn check_reason(reason: Option<String>) -> Result<String, String> {
    let reason = reason.unwrap_or_default().trim().to_owned();
    if reason.is_empty() {
        return Err("`reason` is missing or blank. It is required for the audit log.".to_owned());
    }
    if reason.chars().count() > MAX_REASON_CHARS {
        return Err(format!("`reason` is longer than {MAX_REASON_CHARS} characters."));
    }
    Ok(reason)
}
