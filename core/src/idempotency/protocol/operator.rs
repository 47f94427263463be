//! Rules for resolving and releasing records by hand, and for requests that finish after their
//! record was resolved.
//!
//! To *resolve* an unknown outcome is to state whether the operation was executed. To *release* a
//! record is to delete it. Completed and unknown records can be released, but a live claim or an
//! unreadable record requires `force`.

use super::swap::{Expect, Write};
use crate::idempotency::record::{
    ClaimToken, Record, Resolver, State, StoredRecord,
    response::{NotStored, StoredBody, StoredResponse},
};

/// What is stored if an operator supplies no response. It has no status, so it is never replayed.
const NO_RESPONSE: StoredResponse = StoredResponse {
    status: None,
    headers: Vec::new(),
    body: StoredBody::NotStored(NotStored::Resolved),
};

/// A change that an operator requests through the admin API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OperatorAction {
    /// Sets the result of an operation whose outcome is unknown.
    Resolve(Resolution),
    /// Deletes the record, so that the key can execute again.
    Release {
        /// Whether to also release a live claim or an unreadable record.
        force: bool,
    },
}

/// The actual outcome of an operation, as determined by an operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Resolution {
    /// The upstream did not and will not execute the request. The key becomes free.
    NotExecuted,
    /// The upstream executed the request. Retries receive this response, or `response-not-stored`
    /// if there is none.
    Executed(Option<StoredResponse>),
}

/// The result of reading the record that an action applies to.
#[derive(Clone, Copy, Debug)]
pub enum Lookup<'a> {
    /// There is no record.
    NotFound,
    /// The record cannot be decoded.
    Unreadable,
    /// The current record.
    Record(&'a StoredRecord),
}

/// The reason an operator action is not allowed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ActionError {
    /// There is no record.
    NotFound,
    /// The claim is live and its holder will store the outcome. Only a forced release is allowed.
    InProgress,
    /// The record is completed, so there is nothing to resolve.
    AlreadyCompleted,
    /// The record cannot be decoded. Only a forced release is allowed.
    Unreadable,
}

/// Returns the swap that performs `action`.
///
/// A forced release of a live claim takes two calls. The first marks the record unknown, which
/// stops its holder from renewing it, and the second deletes it.
///
/// `token` must be a fresh [`ClaimToken::for_resolver`]. It replaces the token of a resolved
/// record. If the original request finishes later, its write therefore fails, and its result is
/// compared with the operator's.
///
/// # Errors
/// Fails if the record's state does not allow the action.
pub fn decide(
    action: &OperatorAction,
    lookup: Lookup<'_>,
    token: ClaimToken,
) -> Result<(Expect, Write), ActionError> {
    let current = match lookup {
        Lookup::NotFound => return Err(ActionError::NotFound),
        Lookup::Unreadable => return on_unreadable(action),
        Lookup::Record(current) => current,
    };

    // Each precondition matches the state that was read, so a response stored in the meantime is
    // never overwritten.
    let record = &current.record;
    match record.state {
        State::Completed(_) => on_completed(action, record),
        State::Claimed if !current.is_outcome_unknown() => on_live_claim(action, record),
        State::Claimed | State::Unknown { .. } => Ok(on_unknown_outcome(action, record, token)),
    }
}

fn on_unreadable(action: &OperatorAction) -> Result<(Expect, Write), ActionError> {
    match action {
        OperatorAction::Release { force: true } => Ok((Expect::Unreadable, Write::Delete)),
        OperatorAction::Release { force: false } | OperatorAction::Resolve(_) => {
            Err(ActionError::Unreadable)
        }
    }
}

fn on_completed(action: &OperatorAction, record: &Record) -> Result<(Expect, Write), ActionError> {
    match action {
        OperatorAction::Release { .. } => Ok((Expect::AnyState(record.token), Write::Delete)),
        OperatorAction::Resolve(_) => Err(ActionError::AlreadyCompleted),
    }
}

fn on_live_claim(action: &OperatorAction, record: &Record) -> Result<(Expect, Write), ActionError> {
    match action {
        OperatorAction::Release { force: true } => {
            // This is the first of the two swaps. It uses the holder's token, because only `HeldBy`
            // can mark a live claim unknown.
            let write = Write::MarkUnknown(record.with_lease_expired());
            Ok((Expect::HeldBy(record.token), write))
        }
        OperatorAction::Release { force: false } | OperatorAction::Resolve(_) => {
            Err(ActionError::InProgress)
        }
    }
}

fn on_unknown_outcome(
    action: &OperatorAction,
    record: &Record,
    token: ClaimToken,
) -> (Expect, Write) {
    let write = match action {
        OperatorAction::Release { .. } | OperatorAction::Resolve(Resolution::NotExecuted) => {
            Write::Delete
        }
        OperatorAction::Resolve(Resolution::Executed(supplied)) => {
            let response = supplied.clone().unwrap_or(NO_RESPONSE);
            Write::Complete(record.resolved(token, response))
        }
    };

    (Expect::OutcomeUnknown(record.token), write)
}

/// How a request's result compares with its record, when the record was resolved or claimed again
/// before the request finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[must_use]
pub enum LateOutcome {
    /// The outcome does not contradict the record.
    Consistent,
    /// The request was not executed, but the record was resolved as executed. Retries receive the
    /// wrong result.
    WronglyMarkedExecuted(Resolver),
    /// The request was executed, but its response differs from the one that an operator or probe
    /// stored for replay.
    ResponseDiffers(Resolver),
    /// Another request claimed the key, and this one was or may have been executed too.
    MayHaveRunTwice,
    /// The request was executed, but a client has been told that the operation is cancelled.
    WronglyCancelled,
}

/// Compares a claim holder's final `write` with the `current` record that it conflicted with.
///
/// The write shows what became of the holder's request: `Complete` means executed or cancelled,
/// `MarkUnknown` means perhaps executed, and `Delete` and `Restore` mean not executed.
pub fn classify_late_outcome(write: &Write, current: &Record) -> LateOutcome {
    // This is `Some` if an operator or probe completed the record as executed, and `None` if the
    // record belongs to a request.
    let resolver = current.token.resolver();

    match write {
        Write::Complete(late) => classify_late_completion(late, current),
        Write::MarkUnknown(late) => match resolver {
            // This request has no definite result, so it cannot contradict the operator or probe.
            Some(_) => LateOutcome::Consistent,
            // The record is still this request's own, so no other request has claimed the key.
            None if late.token == current.token => LateOutcome::Consistent,
            None => LateOutcome::MayHaveRunTwice,
        },
        Write::Delete => match resolver {
            Some(resolver) => LateOutcome::WronglyMarkedExecuted(resolver),
            // This request was not executed, so it cannot duplicate a later claim's execution.
            None => LateOutcome::Consistent,
        },
        // An abandoned takeover says nothing about the earlier attempt, which was the one resolved.
        Write::Restore(_) => LateOutcome::Consistent,
        // These writes report no outcome.
        Write::Claim(_) | Write::Renew(_) => LateOutcome::Consistent,
    }
}

/// Compares the completed record that a claim holder could not write with the `current` one.
fn classify_late_completion(late: &Record, current: &Record) -> LateOutcome {
    // A cancellation executes nothing, and its client was not told that it succeeded.
    if late.state.is_cancelled() {
        return LateOutcome::Consistent;
    }
    if current.state.is_cancelled() {
        return LateOutcome::WronglyCancelled;
    }

    // Unless an operator or probe wrote the record, another request has claimed the key.
    let Some(resolver) = current.token.resolver() else {
        return LateOutcome::MayHaveRunTwice;
    };

    // A resolution without a status has no response that could differ.
    if let State::Completed(actual) = &late.state
        && let State::Completed(resolved) = &current.state
        && resolved.status.is_some()
        && !same_status_and_body(actual, resolved)
    {
        return LateOutcome::ResponseDiffers(resolver);
    }

    LateOutcome::Consistent
}

/// Compares two responses. Headers are ignored, because an operator supplies at most one, and a
/// probe's headers belong to a different resource.
fn same_status_and_body(actual: &StoredResponse, resolved: &StoredResponse) -> bool {
    let body = |response: &StoredResponse| match &response.body {
        StoredBody::Full { bytes, .. } => Some(bytes.clone()),
        StoredBody::NotStored(_) | StoredBody::NotLoaded => None,
    };

    actual.status == resolved.status && body(actual) == body(resolved)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use http::StatusCode;

    use super::*;
    use crate::idempotency::{
        Claim, Disposition, RecordSlot, StoreTime, SwapResult, UnknownReason,
        samples::{claim, policy},
    };

    fn sample_claim() -> Claim {
        claim(1, &policy())
    }

    fn operator_token() -> ClaimToken {
        ClaimToken::for_resolver(Resolver::Operator, [7; 12])
    }

    fn response(status: u16, body: &'static str) -> StoredResponse {
        StoredResponse {
            status: StatusCode::from_u16(status).ok(),
            headers: Vec::new(),
            body: StoredBody::Full {
                bytes: body.into(),
                trailers: Vec::new(),
            },
        }
    }

    fn stored(state: State, idle: Duration) -> StoredRecord {
        let record = sample_claim().record(state);
        StoredRecord { record, idle }
    }

    fn unknown_record() -> StoredRecord {
        let state = State::Unknown {
            reason: UnknownReason::ResponseLost,
            response: None,
        };
        stored(state, Duration::ZERO)
    }

    /// Returns a named record in each state.
    fn stored_records() -> [(&'static str, StoredRecord); 4] {
        let lease = sample_claim().lease;
        let over_lease = lease + Duration::from_millis(1);
        let completed = State::Completed(response(201, "paid"));

        [
            ("live", stored(State::Claimed, lease)),
            ("lease expired", stored(State::Claimed, over_lease)),
            ("unknown", unknown_record()),
            ("completed", stored(completed, Duration::ZERO)),
        ]
    }

    /// Returns what is written if an operator resolves [`unknown_record`] without a response.
    fn resolved_without_response() -> Record {
        let action = OperatorAction::Resolve(Resolution::Executed(None));

        let decided = decide(&action, Lookup::Record(&unknown_record()), operator_token());
        let Ok((_, Write::Complete(resolved))) = decided else {
            panic!("{decided:?}")
        };
        resolved
    }

    fn actions() -> [OperatorAction; 5] {
        [
            OperatorAction::Resolve(Resolution::NotExecuted),
            OperatorAction::Resolve(Resolution::Executed(None)),
            OperatorAction::Resolve(Resolution::Executed(Some(response(200, "confirmed")))),
            OperatorAction::Release { force: false },
            OperatorAction::Release { force: true },
        ]
    }

    #[test]
    fn allowed_actions_by_record_state() {
        for (name, current) in stored_records() {
            for action in actions() {
                let case = format!("{action:?} on {name}");
                let expected_error = match (name, &action) {
                    ("live", OperatorAction::Release { force: true }) => None,
                    ("live", _) => Some(ActionError::InProgress),
                    ("completed", OperatorAction::Resolve(_)) => {
                        Some(ActionError::AlreadyCompleted)
                    }
                    _ => None,
                };

                let decided = decide(&action, Lookup::Record(&current), operator_token());
                assert_eq!(decided.clone().err(), expected_error, "{case}");
                let Ok((expect, write)) = decided else {
                    continue;
                };

                // An allowed action must succeed if the record has not changed.
                let written_at = StoreTime(Duration::from_secs(1000));
                let now = StoreTime(written_at.0 + current.idle);
                let mut slot = RecordSlot::new(current.record.clone(), written_at);
                let result = slot.swap(expect, &write, now);
                assert_eq!(result, SwapResult::Applied, "{case}");

                let remaining = slot.get(now).map(|current| current.record);
                assert_eq!(remaining.as_ref(), write.record(), "{case}");
            }
        }
    }

    #[test]
    fn missing_record_allows_no_action_and_unreadable_one_needs_force() {
        for action in actions() {
            let on_missing = decide(&action, Lookup::NotFound, operator_token());
            assert_eq!(on_missing, Err(ActionError::NotFound));

            let on_unreadable = decide(&action, Lookup::Unreadable, operator_token());
            if action == (OperatorAction::Release { force: true }) {
                assert_eq!(on_unreadable, Ok((Expect::Unreadable, Write::Delete)));
            } else {
                assert_eq!(on_unreadable, Err(ActionError::Unreadable));
            }
        }
    }

    #[test]
    fn action_does_not_overwrite_concurrent_completion() {
        let claim = sample_claim();
        let completion = claim.finish(Disposition::Complete(response(201, "paid")));
        let now = StoreTime::default();

        for (name, current) in stored_records() {
            if current.record.state.is_completed() {
                continue;
            }

            for action in actions() {
                let decided = decide(&action, Lookup::Record(&current), operator_token());
                let Ok((expect, write)) = decided else {
                    continue;
                };

                // The holder completes the record after the operator has read it.
                let mut slot = RecordSlot::new(current.record.clone(), now);
                let result = slot.swap(Expect::HeldBy(claim.token), &completion, now);
                assert_eq!(result, SwapResult::Applied);
                let completed = slot.clone();

                let result = slot.swap(expect, &write, now);
                assert!(
                    matches!(result, SwapResult::Conflict { .. }),
                    "{action:?} on {name}"
                );
                assert_eq!(slot, completed);
            }
        }
    }

    #[test]
    fn resolving_changes_only_token_and_state() {
        let original = unknown_record().record;
        let empty_response = StoredResponse {
            status: None,
            headers: Vec::new(),
            body: StoredBody::NotStored(NotStored::Resolved),
        };

        let resolved = resolved_without_response();

        assert_eq!(original.token.resolver(), None);
        assert_eq!(resolved.token.resolver(), Some(Resolver::Operator));
        let expected = Record {
            token: resolved.token,
            state: State::Completed(empty_response),
            ..original
        };
        assert_eq!(resolved, expected);
    }

    #[test]
    fn late_outcome_is_compared_with_resolution() {
        use LateOutcome::{Consistent, MayHaveRunTwice, ResponseDiffers, WronglyMarkedExecuted};
        use Resolver::{Operator, Probe};

        // These are the records that the late write finds.
        let resolved = |resolver, status, body| {
            let token = ClaimToken::for_resolver(resolver, [7; 12]);
            unknown_record()
                .record
                .resolved(token, response(status, body))
        };
        let no_response = resolved_without_response();
        let same_response = resolved(Operator, 201, "paid");
        let other_body = resolved(Operator, 201, "other");
        let other_status = resolved(Operator, 402, "paid");
        let probed = resolved(Probe, 200, "is paid");

        let later_claim = claim(9, &policy());
        let reclaimed = later_claim.record(State::Claimed);
        let re_executed = later_claim.record(State::Completed(response(201, "paid")));

        // These are the late writes.
        let completed = sample_claim().finish(Disposition::Complete(response(201, "paid")));
        let marked_unknown = sample_claim().finish(Disposition::Unknown {
            reason: UnknownReason::ResponseLost,
            response: None,
        });
        let released = sample_claim().finish(Disposition::Release);
        let takeover = Claim {
            previous: Some(Box::new(reclaimed.clone())),
            ..sample_claim()
        };
        let restored = takeover.finish(Disposition::Release);

        for (write, current, expected) in [
            (&completed, &no_response, Consistent),
            (&completed, &same_response, Consistent),
            (&completed, &other_body, ResponseDiffers(Operator)),
            (&completed, &other_status, ResponseDiffers(Operator)),
            (&completed, &probed, ResponseDiffers(Probe)),
            (&completed, &reclaimed, MayHaveRunTwice),
            (&completed, &re_executed, MayHaveRunTwice),
            (&marked_unknown, &no_response, Consistent),
            (&marked_unknown, &same_response, Consistent),
            (&marked_unknown, &probed, Consistent),
            (&marked_unknown, &reclaimed, MayHaveRunTwice),
            (&released, &no_response, WronglyMarkedExecuted(Operator)),
            (&released, &same_response, WronglyMarkedExecuted(Operator)),
            (&released, &probed, WronglyMarkedExecuted(Probe)),
            (&released, &reclaimed, Consistent),
            (&released, &re_executed, Consistent),
            // An aborted takeover does not contradict a resolution, which concerns the earlier
            // execution.
            (&restored, &probed, Consistent),
            (&restored, &reclaimed, Consistent),
        ] {
            let outcome = classify_late_outcome(write, current);
            assert_eq!(outcome, expected, "{write:?} found {current:?}");
        }
    }

    #[test]
    fn only_a_late_execution_contradicts_a_cancellation() {
        let other = claim(2, &policy());
        let cancelled = other.record(State::Completed(StoredResponse::cancellation()));
        let running = other.record(State::Claimed);
        let execution = sample_claim().finish(Disposition::Complete(response(201, "paid")));
        let cancellation =
            sample_claim().finish(Disposition::Complete(StoredResponse::cancellation()));

        for (write, current, expected) in [
            (&execution, &cancelled, LateOutcome::WronglyCancelled),
            (&Write::Delete, &cancelled, LateOutcome::Consistent),
            (&cancellation, &cancelled, LateOutcome::Consistent),
            (&cancellation, &running, LateOutcome::Consistent),
        ] {
            assert_eq!(classify_late_outcome(write, current), expected);
        }
    }
}
