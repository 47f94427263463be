//! `POST /records/{id}/resolve` and `POST /records/{id}/release`.
//!
//! To *resolve* an unknown outcome is to state whether the operation was executed. To *release* a
//! record is to delete it. An *attempt* identifies one claim of a key. An operator can name the
//! attempt that they checked, so that their decision is not applied to a later one.
//!
//! Both endpoints take these steps:
//!
//! 1. Read the record.
//! 2. Check that its state allows the action, and that it has the attempt that was named.
//! 3. Write with compare-and-swap. If the record has changed since step 1, the operator gets 409
//!    and the newer record is preserved.
//! 4. Log the change or the failure in the audit log.
//!
//! In step 3, a swap that gets no reply from the store is sent again. Each sending is a *try*.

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

/// [`swap_with_retry`] retries for four times this long. That must be less than the 10 seconds that
/// an admin connection may last (`CONNECTION_TIMEOUT` in `admin/server.rs`).
const STORE_TIMEOUT: Duration = Duration::from_secs(1);

impl Change {
    /// Applies the operator's request to one record, and writes the result to the audit log.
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

        // If the record is resolved as executed, this token replaces that of its claim.
        let operator_token = random_operator_token()?;
        let write = match self
            .check_and_write(store, &record_id, current, operator_token)
            .await
        {
            Ok(write) => write,
            Err(failure) => {
                audit.failed(failure.audit_text());
                return Err(failure.into());
            }
        };

        audit.changed(&describe_write(&write));
        if let Lookup::Record(stored) = current
            && stored.is_outcome_unknown()
        {
            metrics.record_operator_resolution(audit.route);
        }

        let after = if ends_in_deletion(&write) {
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

    /// Performs steps 2 and 3 on the `current` record, and returns the write that was applied.
    /// For the forced release of a running request, that is the first of its two writes.
    async fn check_and_write(
        &self,
        store: &Store,
        record_id: &RecordId,
        current: Lookup<'_>,
        operator_token: ClaimToken,
    ) -> Result<Write, Failure> {
        let (expect, write) =
            operator::decide(&self.action, current, operator_token).map_err(Failure::NotAllowed)?;

        // `current` may be out of date by now. That is safe: a later attempt has another claim
        // token, and the swap expects the one that was read.
        if let Some(named_attempt) = self.attempt
            && let Lookup::Record(stored) = current
            && named_attempt != Attempt::new(stored.record.token, stored.record.started_at)
        {
            return Err(Failure::OtherAttempt);
        }

        let mut result = swap(store, record_id, expect, &write).await?;

        // The forced release of a running request takes two swaps. The first marks the record as
        // unknown, which stops the request from renewing its lease. The second deletes the record
        // only if it is still unknown, so a response that was stored in between is preserved.
        if let Write::MarkUnknown(record) = &write
            && is_marked_unknown(&result.swapped, record.token)
        {
            let still_unknown = Expect::OutcomeUnknown(record.token);
            result = swap(store, record_id, still_unknown, &Write::Delete).await?;
        }

        check_applied(result, &write, operator_token)?;
        Ok(write)
    }
}

async fn swap(
    store: &Store,
    record_id: &RecordId,
    expect: Expect,
    write: &Write,
) -> Result<RetriedSwap, Failure> {
    swap_with_retry(store, record_id, expect, write, STORE_TIMEOUT)
        .await
        .map_err(Failure::Store)
}

/// Returns whether the claim has an unknown outcome after a `MarkUnknown` swap returned `swapped`.
fn is_marked_unknown(swapped: &SwapResult, claim_token: ClaimToken) -> bool {
    match swapped {
        SwapResult::Applied | SwapResult::Recreated => true,
        // Despite the conflict, the same claim may be unknown already. Either an earlier try was
        // applied although its reply was lost, or the outcome has become unknown by itself, for
        // example because the lease has expired.
        SwapResult::Conflict {
            current: Some(stored),
        } => stored.record.token == claim_token && stored.is_outcome_unknown(),
        SwapResult::Conflict { current: None } => false,
    }
}

/// Fails unless `result`, which is that of the last swap, shows that the change was applied.
fn check_applied(
    result: RetriedSwap,
    write: &Write,
    operator_token: ClaimToken,
) -> Result<(), Failure> {
    let current = match result.swapped {
        SwapResult::Applied | SwapResult::Recreated => return Ok(()),
        SwapResult::Conflict { current } => current,
    };

    // An earlier try of this write may have been applied although its reply was lost. The next
    // try then conflicts with its result.
    let had_unanswered_try = result.delayed_write;
    let was_applied_earlier = match &current {
        // The token is random, so no other write can have stored it.
        Some(stored) => stored.record.token == operator_token,
        None => had_unanswered_try && ends_in_deletion(write),
    };
    if was_applied_earlier {
        return Ok(());
    }

    let new_state = state_label(lookup(current.as_ref()));
    Err(Failure::ChangedConcurrently { new_state })
}

/// Returns whether a change that begins with `write` leaves no record. `MarkUnknown` counts,
/// because `check_and_write` follows it with a deletion.
fn ends_in_deletion(write: &Write) -> bool {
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

/// Why step 2 or 3 failed.
enum Failure {
    /// The record's state does not allow the action.
    NotAllowed(ActionError),
    /// The operator named an attempt that is not the record's.
    OtherAttempt,
    /// The store refused the write, or did not confirm it.
    Store(StoreError),
    /// The record changed between the read and the write.
    ChangedConcurrently { new_state: &'static str },
}

impl Failure {
    fn audit_text(&self) -> &'static str {
        match self {
            Self::NotAllowed(ActionError::NotFound) => "record not found",
            Self::NotAllowed(ActionError::InProgress) => "request still in progress",
            Self::NotAllowed(ActionError::AlreadyCompleted) => "outcome already known",
            Self::NotAllowed(ActionError::Unreadable) => "record is unreadable",
            Self::OtherAttempt => "record belongs to another attempt",
            Self::Store(error) => describe_write_error(error),
            Self::ChangedConcurrently { .. } => "record changed concurrently",
        }
    }
}

impl From<Failure> for ApiError {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::NotAllowed(error) => error.into(),
            Failure::OtherAttempt => Self::conflict(
                "The operation was attempted again after you read the record, so `attempt` no \
                 longer matches. Your change was not applied. Check whether the new attempt was \
                 executed.",
            ),
            Failure::Store(error) => error.into(),
            Failure::ChangedConcurrently { new_state } => Self::conflict(format!(
                "The record changed concurrently and is now {new_state}. Your change was not \
                 applied. Check the record before retrying."
            )),
        }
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
