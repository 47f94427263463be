//! `POST /records/{id}/resolve` and `POST /records/{id}/release`.
//!
//! Both read the record, check that the change is allowed, and write with compare-and-swap. If the
//! record changes in between, the operator gets 409 and the newer record is preserved.

use std::{net::SocketAddr, time::Duration};

use http::{HeaderValue, StatusCode, header};
use oncegate_core::idempotency::{
    ClaimToken, Expect, RecordId, RecordSummary, State, StoredBody, StoredResponse, SwapResult,
    Write,
    protocol::{
        claim::Attempt,
        operator::{self, ActionError, Lookup, OperatorAction, Resolution},
    },
    record::Resolver,
};

use crate::{
    admin::{
        api_types::{ReleaseRequest, ResolveRequest, StateChange},
        audit::AuditEntry,
        error::ApiError,
    },
    store::{
        Store, StoreError,
        retry::{RetriedSwap, swap_with_retry},
    },
    telemetry::metrics::Metrics,
};

/// The `timeout` for [`swap_with_retry`], which retries for four times as long. That is still
/// shorter than the lifetime of an admin connection.
const STORE_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_REASON_CHARS: usize = 500;

/// A validated resolve or release request.
pub(super) struct Change {
    pub(super) action: OperatorAction,
    pub(super) reason: String,
    /// The attempt that the operator checked, if given.
    attempt: Option<Attempt>,
}

impl Change {
    /// Applies the change to one record and writes the result to the audit log.
    pub(super) async fn apply(
        &self,
        store: &Store,
        metrics: &Metrics,
        peer: SocketAddr,
        record_id: RecordId,
    ) -> Result<StateChange, ApiError> {
        let audit = AuditEntry {
            peer,
            action: if matches!(self.action, OperatorAction::Resolve(_)) {
                "resolve"
            } else {
                "release"
            },
            record_id,
            route: None,
            before: "unavailable",
            force: matches!(self.action, OperatorAction::Release { force: true }),
            reason: &self.reason,
        };
        let stored;
        let current = match store.read(&record_id).await {
            Err(StoreError::Corrupt(_)) => Lookup::Unreadable,
            result => {
                stored = result.inspect_err(|_| audit.failed("store error"))?;
                stored.as_ref().map_or(Lookup::NotFound, Lookup::Record)
            }
        };
        let route = if let Lookup::Record(stored) = current {
            Some(&*stored.record.route.0)
        } else {
            None
        };
        let audit = AuditEntry {
            route,
            before: state_label(current),
            ..audit
        };
        // A record that is resolved as executed gets this new token, which identifies the write
        // below.
        let token = random_operator_token()?;
        let (expect, write) =
            operator::decide(&self.action, current, token).inspect_err(|error| {
                audit.failed(match error {
                    ActionError::NotFound => "record not found",
                    ActionError::InProgress => "request still in progress",
                    ActionError::AlreadyCompleted => "outcome already known",
                    ActionError::Unreadable => "record is unreadable",
                });
            })?;
        // The write expects the token that was read, so the attempt cannot change after this check.
        if let (Some(attempt), Lookup::Record(stored)) = (self.attempt, current)
            && attempt != Attempt::new(stored.record.token, stored.record.started_at)
        {
            audit.failed("record belongs to another attempt");
            return Err(ApiError::conflict(
                "The operation was attempted again after you read the record, so `attempt` no \
                 longer matches. Your change was not applied. Check whether the new attempt was \
                 executed.",
            ));
        }
        let result = apply_write(store, &record_id, expect, &write)
            .await
            .inspect_err(|error| {
                audit.failed(if matches!(error, StoreError::Indeterminate(_)) {
                    "store did not confirm the write, which may have been applied"
                } else {
                    "store error"
                });
            })?;
        // `apply_write` follows `MarkUnknown` with a delete, so only `Complete` leaves a record.
        let deletes_record = !matches!(write, Write::Complete(_));
        match result.swapped {
            SwapResult::Applied | SwapResult::Recreated => {}
            // In these two cases an earlier try of this write was applied, but its reply was lost.
            SwapResult::Conflict { current: None } if result.delayed_write && deletes_record => {}
            SwapResult::Conflict {
                current: Some(stored),
            } if stored.record.token == token => {}
            SwapResult::Conflict { current } => {
                audit.failed("record changed concurrently");
                return Err(ApiError::conflict(format!(
                    "The record changed concurrently and is now {}. Your change was not applied. \
                     Check the record before retrying.",
                    state_label(current.as_ref().map_or(Lookup::NotFound, Lookup::Record))
                )));
            }
        }
        audit.changed(&describe_write(&write));
        if matches!(current, Lookup::Record(stored) if stored.is_outcome_unknown()) {
            metrics.record_operator_resolution(audit.route);
        }
        let after = if deletes_record { "free" } else { "completed" };
        Ok(StateChange {
            id: record_id.to_string(),
            before: audit.before.to_owned(),
            after: after.to_owned(),
        })
    }
}

/// Applies `write` with retries. Releasing the record of a running request takes two writes: the
/// record is marked unknown, then deleted only if it is still unknown. A response stored in between
/// is therefore preserved.
async fn apply_write(
    store: &Store,
    record_id: &RecordId,
    expect: Expect,
    write: &Write,
) -> Result<RetriedSwap, StoreError> {
    let result = swap_with_retry(store, record_id, expect, write, STORE_TIMEOUT).await?;
    let Write::MarkUnknown(record) = write else {
        return Ok(result);
    };
    let marked_unknown = match &result.swapped {
        SwapResult::Applied | SwapResult::Recreated => true,
        // An earlier try was applied but its reply was lost, or the outcome has become unknown by
        // itself.
        SwapResult::Conflict { current: stored } => stored.as_ref().is_some_and(|stored| {
            stored.record.token == record.token && stored.is_outcome_unknown()
        }),
    };
    if marked_unknown {
        return swap_with_retry(
            store,
            record_id,
            Expect::OutcomeUnknown(record.token),
            &Write::Delete,
            STORE_TIMEOUT,
        )
        .await;
    }
    Ok(result)
}

fn random_operator_token() -> Result<ClaimToken, ApiError> {
    let mut random = [0; 12];
    getrandom::fill(&mut random)
        .map_err(|_| ApiError::internal("The OS random number generator failed."))?;
    Ok(ClaimToken::for_resolver(Resolver::Operator, random))
}

fn state_label(current: Lookup<'_>) -> &'static str {
    match current {
        Lookup::NotFound => "free",
        Lookup::Unreadable => "unreadable",
        Lookup::Record(stored) => RecordSummary::from(stored).effective_state().label(),
    }
}

/// Describes the new state for the audit log, omitting the response headers and body.
fn describe_write(write: &Write) -> String {
    match write.record().map(|record| &record.state) {
        Some(State::Completed(StoredResponse {
            status: Some(status),
            ..
        })) => {
            format!("completed, {}", status.as_u16())
        }
        Some(State::Completed(_)) => "completed, no response".to_owned(),
        Some(State::Claimed | State::Unknown { .. }) | None => "free".to_owned(),
    }
}

impl TryFrom<ReleaseRequest> for Change {
    type Error = String;

    fn try_from(ReleaseRequest { force, reason }: ReleaseRequest) -> Result<Self, String> {
        Ok(Self {
            action: OperatorAction::Release {
                force: force.unwrap_or(false),
            },
            reason: check_reason(reason)?,
            attempt: None,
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
        let ResolveRequest {
            executed,
            attempt,
            status,
            body,
            content_type,
            reason,
        } = request;
        let attempt = attempt
            .map(|text| text.parse::<Attempt>())
            .transpose()
            .map_err(|error| format!("{error}."))?;
        let reason = check_reason(reason)?;
        let resolution = match (executed, status) {
            (_, None) if body.is_some() || content_type.is_some() => {
                return Err("`body` and `content_type` require `status`.".to_owned());
            }
            (false, Some(_)) => {
                return Err(
                    "An operation that was not executed has no response. Remove `status`, `body` \
                     and `content_type`."
                        .to_owned(),
                );
            }
            (false, None) => Resolution::NotExecuted,
            (true, None) => Resolution::Executed(None),
            (true, Some(status)) => {
                Resolution::Executed(Some(stored_response(status, body, content_type)?))
            }
        };
        Ok(Self {
            action: OperatorAction::Resolve(resolution),
            reason,
            attempt,
        })
    }
}

fn stored_response(
    status: u16,
    body: Option<String>,
    content_type: Option<String>,
) -> Result<StoredResponse, String> {
    let Some(status) = StatusCode::from_u16(status)
        .ok()
        .filter(|status| (200..600).contains(&status.as_u16()))
    else {
        return Err(format!(
            "`status` must be between 200 and 599, got {status}."
        ));
    };
    let bytes = body.unwrap_or_default();
    let is_bodiless = matches!(
        status,
        StatusCode::NO_CONTENT | StatusCode::RESET_CONTENT | StatusCode::NOT_MODIFIED
    );
    if is_bodiless && (!bytes.is_empty() || content_type.is_some()) {
        return Err(format!(
            "A {} response cannot have a body (RFC 9110). Remove `body` and `content_type`.",
            status.as_u16()
        ));
    }
    let mut headers = Vec::new();
    if let Some(text) = content_type {
        let is_media_type =
            |value: &HeaderValue| value.to_str().is_ok_and(|text| text.contains('/'));
        let value = HeaderValue::try_from(text.trim())
            .ok()
            .filter(is_media_type);
        headers.push((
            header::CONTENT_TYPE,
            value.ok_or("`content_type` must be a media type, such as application/json.")?,
        ));
    }
    let body = StoredBody::Full {
        bytes: bytes.into(),
        trailers: Vec::new(),
    };
    Ok(StoredResponse {
        status: Some(status),
        headers,
        body,
    })
}

/// Returns the operator's justification without surrounding whitespace. Fails if it is missing or
/// too long.
pub(super) fn check_reason(reason: Option<String>) -> Result<String, String> {
    let reason = reason.unwrap_or_default().trim().to_owned();
    if reason.is_empty() {
        return Err("`reason` is missing or blank. It is required for the audit log.".to_owned());
    }
    if reason.chars().count() > MAX_REASON_CHARS {
        return Err(format!(
            "`reason` is longer than {MAX_REASON_CHARS} characters."
        ));
    }
    Ok(reason)
}
