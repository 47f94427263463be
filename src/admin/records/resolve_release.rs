//! `POST /records/{id}/resolve` and `POST /records/{id}/release`.
//!
//! To *resolve* an unknown outcome is to state whether the operation was executed. To *release* a
//! record is to delete it. An *attempt* identifies one claim of a key. An operator can name the
//! attempt that they checked, so that their decision is not applied to a later one.
//!
//! Both endpoints read the record, check that the change is allowed (`operator::decide`), and write
//! with compare-and-swap. If the record changes in between, the operator gets 409 and the newer
//! record is preserved.

use std::{net::SocketAddr, time::Duration};

use oncegate_core::idempotency::{
    ClaimToken, Expect, RecordId, RecordSummary, State, StoredRecord, SwapResult, Write,
    protocol::{
        claim::Attempt,
        operator::{self, ActionError, Lookup, OperatorAction},
    },
    record::Resolver,
};

use super::change::Change;
use crate::{
    admin::{api_types::StateChange, audit::AuditEntry, error::ApiError},
    store::{
        Store, StoreError,
        retry::{RetriedSwap, swap_with_retry},
    },
    telemetry::metrics::Metrics,
};

/// The `timeout` for [`swap_with_retry`], which retries for four times as long. These 4 seconds are
/// less than the 10 seconds that an admin connection may last (`CONNECTION_TIMEOUT` in
/// `admin/server.rs`).
const STORE_TIMEOUT: Duration = Duration::from_secs(1);

impl Change {
    /// Applies the change to one record and writes the result to the audit log.
    pub(super) async fn apply(
        &self,
        store: &Store,
        metrics: &Metrics,
        peer: SocketAddr,
        record_id: RecordId,
    ) -> Result<StateChange, ApiError> {
        let mut audit = self.audit_entry(peer, record_id);

        let read = store.read(&record_id).await;
        let current = match read {
            Ok(ref stored) => lookup(stored.as_ref()),
            Err(StoreError::Corrupt(_)) => Lookup::Unreadable,
            Err(error) => {
                audit.failed("store error");
                return Err(error.into());
            }
        };
        audit.before = state_label(current);
        if let Lookup::Record(stored) = current {
            audit.route = Some(&*stored.record.route.0);
        }

        // A record that is resolved as executed gets this new token, which identifies the write.
        let token = random_operator_token()?;
        // If the record's state allows the action, `decide` returns the write and the condition
        // (`expect`) under which the store may apply it.
        let (expect, write) = operator::decide(&self.action, current, token)
            .inspect_err(|error| audit.failed(describe_refusal(*error)))?;

        // This check uses the record that was read, which may be out of date by now. That is safe:
        // a later attempt has another token, and the write expects the token that was read.
        self.check_attempt(current, &audit)?;

        let result = apply_write(store, &record_id, expect, &write)
            .await
            .inspect_err(|error| audit.failed(describe_write_error(error)))?;
        check_applied(result, &write, token, &audit)?;

        audit.changed(&describe_write(&write));
        if let Lookup::Record(stored) = current
            && stored.is_outcome_unknown()
        {
            metrics.record_operator_resolution(audit.route);
        }

        let after = if deletes_record(&write) {
            "free"
        } else {
            "completed"
        };
        Ok(StateChange {
            id: record_id.to_string(),
            before: audit.before.to_owned(),
            after: after.to_owned(),
        })
    }

    /// Returns the audit entry for a record that has not been read yet.
    fn audit_entry(&self, peer: SocketAddr, record_id: RecordId) -> AuditEntry<'_> {
        let (action, force) = match self.action {
            OperatorAction::Resolve(_) => ("resolve", false),
            OperatorAction::Release { force } => ("release", force),
        };

        AuditEntry {
            peer,
            action,
            record_id,
            route: None,
            before: "unavailable",
            force,
            reason: &self.reason,
        }
    }

    /// Fails, and audits the failure, if the operator checked another attempt than the record's.
    fn check_attempt(&self, current: Lookup<'_>, audit: &AuditEntry<'_>) -> Result<(), ApiError> {
        if let Some(checked) = self.attempt
            && let Lookup::Record(stored) = current
            && checked != Attempt::new(stored.record.token, stored.record.started_at)
        {
            audit.failed("record belongs to another attempt");
            return Err(ApiError::conflict(
                "The operation was attempted again after you read the record, so `attempt` no \
                 longer matches. Your change was not applied. Check whether the new attempt was \
                 executed.",
            ));
        }
        Ok(())
    }
}

/// Applies `write` with retries, and returns the result of the last swap.
///
/// `Write::MarkUnknown` stands for the forced release of a running request, which takes two swaps:
///
/// 1. The record is marked unknown, which stops the request from renewing its lease.
/// 2. The record is deleted, but only if it is still unknown. If the request has stored its
///    response in between, that response is preserved.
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

    let is_marked_unknown = match &result.swapped {
        SwapResult::Applied | SwapResult::Recreated => true,
        // Despite the conflict, the same claim may be unknown already. Either an earlier try was
        // applied although its reply was lost, or the outcome has become unknown by itself, for
        // example because the lease has expired.
        SwapResult::Conflict {
            current: Some(stored),
        } => stored.record.token == record.token && stored.is_outcome_unknown(),
        SwapResult::Conflict { current: None } => false,
    };
    if !is_marked_unknown {
        return Ok(result);
    }

    let still_unknown = Expect::OutcomeUnknown(record.token);
    swap_with_retry(
        store,
        record_id,
        still_unknown,
        &Write::Delete,
        STORE_TIMEOUT,
    )
    .await
}

/// Fails, and audits the failure, unless `result` shows that `write` was applied. `token` is the
/// one that the write gives to a record that it completes.
fn check_applied(
    result: RetriedSwap,
    write: &Write,
    token: ClaimToken,
    audit: &AuditEntry<'_>,
) -> Result<(), ApiError> {
    let current = match result.swapped {
        SwapResult::Applied | SwapResult::Recreated => return Ok(()),
        SwapResult::Conflict { current } => current,
    };

    // An earlier try of this write may have been applied although its reply was lost. The retry
    // then conflicts with the result of that try. There are two signs of this:
    // - The record has `token`, which is random and which only this write stores.
    // - The record is gone, this write deletes it, and an earlier try got no reply.
    let was_applied_earlier = match &current {
        Some(stored) => stored.record.token == token,
        None => result.delayed_write && deletes_record(write),
    };
    if was_applied_earlier {
        return Ok(());
    }

    audit.failed("record changed concurrently");
    let state = state_label(lookup(current.as_ref()));
    Err(ApiError::conflict(format!(
        "The record changed concurrently and is now {state}. Your change was not applied. Check \
         the record before retrying."
    )))
}

/// Returns whether [`apply_write`] leaves no record. It follows `MarkUnknown` with a deletion.
fn deletes_record(write: &Write) -> bool {
    match write {
        Write::Delete | Write::MarkUnknown(_) => true,
        Write::Complete(_) | Write::Claim(_) | Write::Renew(_) | Write::Restore(_) => false,
    }
}

fn lookup(stored: Option<&StoredRecord>) -> Lookup<'_> {
    match stored {
        Some(stored) => Lookup::Record(stored),
        None => Lookup::NotFound,
    }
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

/// Says for the audit log why the record's state does not allow the action.
fn describe_refusal(error: ActionError) -> &'static str {
    match error {
        ActionError::NotFound => "record not found",
        ActionError::InProgress => "request still in progress",
        ActionError::AlreadyCompleted => "outcome already known",
        ActionError::Unreadable => "record is unreadable",
    }
}

/// Says for the audit log whether a failed write may have been applied.
fn describe_write_error(error: &StoreError) -> &'static str {
    match error {
        StoreError::Indeterminate(_) => {
            "store did not confirm the write, which may have been applied"
        }
        StoreError::Unreachable(_)
        | StoreError::Refused(_)
        | StoreError::ReadOnly(_)
        | StoreError::Frozen(_)
        | StoreError::Suspended(_)
        | StoreError::UnsafeClaim(_)
        | StoreError::Busy
        | StoreError::NotLoaded(_)
        | StoreError::Corrupt(_) => "store error",
    }
}

/// Describes the new state for the audit log, omitting the response headers and body.
fn describe_write(write: &Write) -> String {
    let response = match write.record().map(|record| &record.state) {
        Some(State::Completed(response)) => response,
        Some(State::Claimed | State::Unknown { .. }) | None => return "free".to_owned(),
    };

    match response.status {
        Some(status) => format!("completed, {}", status.as_u16()),
        None => "completed, no response".to_owned(),
    }
}
