//! `POST /records/{id}/resolve` and `POST /records/{id}/release`.
//!
//! Both endpoints take these steps:
//!
//! 1. Read the record.
//! 2. Check that its state allows the action, and that it is what the operator has seen.
//! 3. Write with compare-and-swap. If the record has changed since step 1, the operator gets 409
//!    and the newer record is preserved.
//! 4. Log the change or the failure in the audit log, and wait for that line.

use std::time::Duration;

use http::StatusCode;
use oncegate_core::idempotency::{
    ClaimToken, Expect, RecordId, RecordSummary, State, StoredRecord, SwapResult, Write,
    protocol::operator::{self, ActionError, Lookup, OperatorAction, Seen},
    record::Resolver,
    shadow::duplicate::Duplicate,
};

use super::change::Change;
use crate::{
    admin::{
        Admin, api_types::StateChange, audit::AuditEntry, error::ApiError, operator::Operator,
    },
    store::{
        Store, StoreError,
        retry::{RetriedSwap, swap_with_retry},
    },
};

/// The timeout for [`swap_with_retry`], which keeps retrying for four times this long. The retries
/// must end within the 10 seconds that an admin request may take.
const STORE_TIMEOUT: Duration = Duration::from_secs(1);

const REPLACED: &str = "clients may already have got the earlier response, and acted on it; only \
     later retries get the new one";

/// The state in which an applied change leaves the record.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NewState {
    /// The record is deleted, so its key can execute again.
    Free,
    /// The record is completed. `status` is `None` if the operator has supplied no response.
    Completed { status: Option<StatusCode> },
}

impl NewState {
    fn label(self) -> &'static str {
        match self {
            Self::Free => "free",
            Self::Completed { .. } => "completed",
        }
    }

    fn audit_text(self) -> String {
        match self {
            Self::Free => "free".to_owned(),
            Self::Completed { status } => match status {
                Some(status) => format!("completed, {}", status.as_u16()),
                None => "completed, no response".to_owned(),
            },
        }
    }
}

enum Failure {
    NotAllowed(ActionError),
    Store(StoreError),
    ChangedConcurrently { current_state: &'static str },
}

impl Change {
    /// Applies the operator's request to one record, and writes the result to the audit log.
    pub(super) async fn apply(
        &self,
        admin: &Admin,
        operator: Operator,
        record_id: RecordId,
    ) -> Result<StateChange, ApiError> {
        let mut audit = self.audit_entry(operator, record_id);

        let read = admin.store.read(&record_id).await;
        let current = match read {
            Ok(ref stored) => to_lookup(stored.as_ref()),
            Err(StoreError::Corrupt(_)) => Lookup::Unreadable,
            Err(error) => return Err(audit.failed("store error").annotate(error).await),
        };
        audit.set_record(current);

        // If the change completes the record, this token replaces the claim token. The former
        // holder can then no longer overwrite the record, and `check_applied` can recognize it.
        let operator_token = random_operator_token()?;
        let result = self
            .check_and_write(admin, &record_id, current, operator_token)
            .await;
        let new_state = match result {
            Ok(new_state) => new_state,
            Err(failure) => {
                let line = audit.failed(failure.audit_text());
                return Err(line.annotate(failure).await);
            }
        };

        audit.replaced = self.replaced_verdict(current).map(NewState::audit_text);
        let line = audit.changed(&new_state.audit_text());
        if let Lookup::Record(stored) = current
            && stored.is_outcome_unknown()
        {
            admin.metrics.record_operator_resolution(audit.route);
        }

        let mut warnings = line.warnings().await;
        if audit.replaced.is_some() {
            warnings.push(REPLACED.to_owned());
        }

        Ok(StateChange {
            id: record_id.to_string(),
            before: audit.before.to_owned(),
            after: new_state.label().to_owned(),
            warnings,
        })
    }

    /// Returns the state in which the earlier verdict left `current`, if this change replaces it.
    fn replaced_verdict(&self, current: Lookup<'_>) -> Option<NewState> {
        let (OperatorAction::Resolve(Seen::Verdict(_), _), Lookup::Record(stored)) =
            (&self.action, current)
        else {
            return None;
        };

        let status = stored.record.state.response()?.status;
        Some(NewState::Completed { status })
    }

    fn audit_entry(&self, operator: Operator, record_id: RecordId) -> AuditEntry<'_> {
        let (action, force) = match self.action {
            OperatorAction::Resolve(..) => ("resolve", false),
            OperatorAction::Release { force } => ("release", force),
        };

        AuditEntry {
            operator,
            action,
            record_id,
            route: None,
            before: "unavailable",
            replaced: None,
            force,
            reason: &self.reason,
        }
    }

    /// Performs steps 2 and 3 on the `current` record.
    async fn check_and_write(
        &self,
        admin: &Admin,
        record_id: &RecordId,
        current: Lookup<'_>,
        operator_token: ClaimToken,
    ) -> Result<NewState, Failure> {
        let (expect, write) =
            operator::decide(&self.action, current, operator_token).map_err(Failure::NotAllowed)?;
        if let Lookup::Record(stored) = current {
            let rule = admin.response_rule(&stored.record);
            rule.check(&self.action).map_err(Failure::NotAllowed)?;
        }

        // Every write that does not complete the record leads to its deletion.
        let new_state = match write.record().map(|record| &record.state) {
            Some(State::Completed(response)) => NewState::Completed {
                status: response.status,
            },
            Some(State::Claimed | State::Unknown { .. }) | None => NewState::Free,
        };

        let store = &admin.store;
        // `decide` returns `MarkUnknown` only for the forced release of a running request's claim.
        let last_swap = if let Write::MarkUnknown(claim) = &write {
            mark_unknown_and_delete(store, record_id, expect, &write, claim.token).await?
        } else {
            swap(store, record_id, expect, &write).await?
        };

        check_applied(last_swap, new_state, operator_token)?;
        Ok(new_state)
    }
}

/// Deletes the claim of a running request in two swaps, and returns the result of the last swap
/// that was sent.
///
/// The first swap writes `mark_unknown`, which stops the request from renewing its lease. The
/// second deletes the record only if it is still unknown, so a response that was stored in between
/// is preserved.
async fn mark_unknown_and_delete(
    store: &Store,
    record_id: &RecordId,
    expect: Expect,
    mark_unknown: &Write,
    claim_token: ClaimToken,
) -> Result<RetriedSwap, Failure> {
    let first_swap = swap(store, record_id, expect, mark_unknown).await?;

    let is_unknown_now = match &first_swap.swapped {
        SwapResult::Applied | SwapResult::Recreated => true,
        // Despite the conflict, the same claim may be unknown already. Either the write was applied
        // and then repeated because its reply was lost, or the outcome has become unknown by
        // itself, for example because the lease has expired.
        SwapResult::Conflict {
            current: Some(stored),
        } => stored.record.token == claim_token && stored.is_outcome_unknown(),
        SwapResult::Conflict { current: None } => false,
    };
    if !is_unknown_now {
        return Ok(first_swap);
    }

    let still_unknown = Expect::OutcomeUnknown(claim_token);
    swap(store, record_id, still_unknown, &Write::Delete).await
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

/// Fails unless `last_swap` shows that the change has brought the record into `new_state`.
fn check_applied(
    last_swap: RetriedSwap,
    new_state: NewState,
    operator_token: ClaimToken,
) -> Result<(), Failure> {
    let current = match last_swap.swapped {
        SwapResult::Applied | SwapResult::Recreated => return Ok(()),
        SwapResult::Conflict { current } => current,
    };

    // If the store applied the write but its reply was lost, the repeated write can conflict with
    // the result of the first. Such a conflict is a success. `delayed_write` is set if the write
    // was repeated after getting no reply.
    let was_reply_lost = last_swap.delayed_write;
    let was_applied_earlier = match &current {
        // The token is random, so only this change can have stored it.
        Some(stored) => stored.record.token == operator_token,
        // A deletion leaves no token. Its only evidence is a lost reply and a missing record.
        None => was_reply_lost && new_state == NewState::Free,
    };
    if was_applied_earlier {
        return Ok(());
    }

    let current_state = state_label(to_lookup(current.as_ref()));
    Err(Failure::ChangedConcurrently { current_state })
}

pub(super) fn to_lookup(stored: Option<&StoredRecord>) -> Lookup<'_> {
    stored.map_or(Lookup::NotFound, Lookup::Record)
}

fn random_operator_token() -> Result<ClaimToken, ApiError> {
    let mut random = [0; 12];
    getrandom::fill(&mut random)
        .map_err(|_| ApiError::internal("The OS random number generator failed."))?;
    Ok(ClaimToken::for_resolver(Resolver::Operator, random))
}

impl<'a> AuditEntry<'a> {
    /// Adds the state and the route of the record that the action has read.
    pub(super) fn set_record(&mut self, current: Lookup<'a>) {
        self.before = state_label(current);
        if let Lookup::Record(stored) = current {
            self.route = Some(&*stored.record.route.0);
        }
    }
}

fn state_label(current: Lookup<'_>) -> &'static str {
    match current {
        Lookup::NotFound => "free",
        Lookup::Unreadable => "unreadable",
        Lookup::Record(stored) if Duplicate::in_record(&stored.record).is_some() => "duplicate",
        Lookup::Record(stored) => RecordSummary::from(stored).effective_state().label(),
    }
}

impl Failure {
    fn audit_text(&self) -> &'static str {
        match self {
            Self::NotAllowed(ActionError::NotFound) => "record not found",
            Self::NotAllowed(ActionError::InProgress) => "request still in progress",
            Self::NotAllowed(ActionError::AlreadyCompleted | ActionError::AlreadyResolved) => {
                "outcome already known"
            }
            Self::NotAllowed(ActionError::Duplicate) => "record is a duplicate",
            Self::NotAllowed(ActionError::NoVerdict) => "record has no verdict of an operator",
            Self::NotAllowed(ActionError::OtherVerdict) => "record has another verdict",
            Self::NotAllowed(ActionError::Unreadable) => "record is unreadable",
            Self::NotAllowed(ActionError::OtherAttempt) => "record belongs to another attempt",
            Self::NotAllowed(ActionError::NotUnknown | ActionError::NotStoredError) => {
                "record is in another state"
            }
            Self::NotAllowed(
                ActionError::ResponseRequired | ActionError::AcknowledgementRequired,
            ) => "response required",
            Self::NotAllowed(ActionError::ResponseForbidden) => "response not allowed",
            Self::Store(error) => describe_write_error(error),
            Self::ChangedConcurrently { .. } => "record changed concurrently",
        }
    }
}

impl From<Failure> for ApiError {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::NotAllowed(error) => error.into(),
            Failure::Store(error) => error.into(),
            Failure::ChangedConcurrently { current_state } => Self::conflict(format!(
                "The record changed concurrently and is now {current_state}. Your change was not \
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
        | StoreError::Frozen(_)
        | StoreError::Suspended(_)
        | StoreError::UnsafeClaim(_)
        | StoreError::Busy(_)
        | StoreError::NotLoaded(_)
        | StoreError::Corrupt(_) => "store error",
    }
}
