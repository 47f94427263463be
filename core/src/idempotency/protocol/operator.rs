//! Rules for resolving and releasing records by hand.
//!
//! Unknown outcomes and stored errors can be resolved, but only as the operator has [`Seen`] them.
//! An operator's verdict can get another response. Completed and unknown records can be released,
//! but a live claim or an unreadable record requires `force`.

use http::header::CONTENT_TYPE;

use super::{
    claim::Attempt,
    swap::{Expect, Write},
};
use crate::idempotency::{
    policy::Policy,
    record::{
        ClaimToken, Record, Resolver, State, StoredRecord,
        response::{NotStored, StoredBody, StoredResponse},
    },
    shadow::duplicate::Duplicate,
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
    /// Sets the result of an operation whose record does not show whether it was executed.
    Resolve(Seen, Resolution),
    /// Deletes the record, so that the key can execute again.
    Release {
        /// Whether to also release a live claim or an unreadable record.
        force: bool,
    },
}

/// The record as the operator saw it before checking the operation. A verdict applies to no other
/// attempt, and to no other state of the same attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Seen {
    /// An unknown outcome of this attempt, or of whichever attempt the record has.
    Unknown(Option<Attempt>),
    /// A *stored error*: the API has completed this attempt with a status that [`is_error`].
    StoredError(Attempt),
    /// An operator's verdict "executed", which has given the record this attempt.
    Verdict(Attempt),
}

/// Returns whether a record that the API has completed with `status` can be resolved.
pub fn is_error(status: u16) -> bool {
    status >= 400
}

/// Returns whether the verdict "executed" needs a response to replace a stored error with `status`.
/// A 4xx is usually a definite answer, such as a declined payment. Without a response in its place,
/// retries would be told only that the operation was executed.
pub fn needs_replacement(status: u16) -> bool {
    (400..500).contains(&status)
}

/// Whether the verdict "executed" has a response on a route.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ResponseRule {
    /// The operator chooses.
    #[default]
    Optional,
    /// The operator chooses, but the route has `request-hash` beside its keys. A retry without a
    /// key does not get the response, for the reason of [`Self::Forbidden`].
    OnlyForKeys,
    /// The route has the `webhook` preset. Without a response, every redelivery would get 409, so
    /// the sender would keep retrying.
    Required,
    /// The route's only key is `request-hash`. The next identical request may be a new order, which
    /// the response would confirm although it is never made.
    Forbidden,
}

impl ResponseRule {
    /// Returns the rule of a route with this `policy`.
    pub fn of(policy: &Policy) -> Self {
        if policy.outcome.is_webhook() {
            Self::Required
        } else if policy.key.has_only_request_hash() {
            Self::Forbidden
        } else if policy.key.has_request_hash() {
            Self::OnlyForKeys
        } else {
            Self::Optional
        }
    }

    /// Checks an `action` on a record of the route.
    ///
    /// # Errors
    /// Fails if the verdict "executed" lacks a required response, or has a forbidden one.
    pub fn check(self, action: &OperatorAction) -> Result<(), ActionError> {
        let response = match action {
            OperatorAction::Resolve(_, Resolution::Executed(response)) => response,
            OperatorAction::Resolve(_, Resolution::NotExecuted)
            | OperatorAction::Release { .. } => return Ok(()),
        };

        match (self, response) {
            (Self::Required, None) => Err(ActionError::AcknowledgementRequired),
            (Self::Forbidden, Some(_)) => Err(ActionError::ResponseForbidden),
            (Self::Optional | Self::OnlyForKeys, _)
            | (Self::Required, Some(_))
            | (Self::Forbidden, None) => Ok(()),
        }
    }
}

/// The actual outcome of an operation, as determined by an operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Resolution {
    /// The upstream did not and will not execute the request. The key becomes free.
    NotExecuted,
    /// The upstream executed the request. Retries receive this response, or the error
    /// `response-not-stored` if there is none.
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
    /// The record is a success, a cancellation or a probe's result, so there is nothing to resolve.
    AlreadyCompleted,
    /// The record has an operator's verdict, which only a response for [`Seen::Verdict`] replaces.
    AlreadyResolved,
    /// The record is a [`Duplicate`], which no retry ever finds.
    Duplicate,
    /// The verdict is to replace an operator's, but the record has none.
    NoVerdict,
    /// The verdict is to replace an operator's, but not the one that the record has now.
    OtherVerdict,
    /// The verdict is about another attempt.
    OtherAttempt,
    /// The verdict is about an unknown outcome, but the record is a stored error.
    NotUnknown,
    /// The verdict is about a stored error, but the record's outcome is unknown.
    NotStoredError,
    /// The verdict has no response, although the error [`needs_replacement`].
    ResponseRequired,
    /// The verdict has no response, although the route [requires one](ResponseRule::Required).
    AcknowledgementRequired,
    /// The verdict has a response, although the route [takes none](ResponseRule::Forbidden).
    ResponseForbidden,
    /// The record cannot be decoded. Only a forced release is allowed.
    Unreadable,
}

/// Returns the swap that performs `action`.
///
/// A forced release of a live claim takes two swaps, and so two calls of this function. The first
/// swap marks the record unknown, which stops its holder from renewing it. The second deletes it.
///
/// `token` must be a fresh [`ClaimToken::for_resolver`]. It replaces the token of a resolved
/// record. If the original request finishes later, its write therefore fails, and its result is
/// [compared](super::late_outcome) with the operator's.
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
    // never overwritten. A new attempt has another token, which fails the precondition too.
    let record = &current.record;
    if matches!(action, OperatorAction::Resolve(..)) && Duplicate::in_record(record).is_some() {
        return Err(ActionError::Duplicate);
    }

    match record.state {
        State::Completed(_) => on_completed(action, record, token),
        State::Claimed if !current.is_outcome_unknown() => on_live_claim(action, record),
        State::Claimed | State::Unknown { .. } => on_unknown_outcome(action, record, token),
    }
}

fn on_unreadable(action: &OperatorAction) -> Result<(Expect, Write), ActionError> {
    match action {
        OperatorAction::Release { force: true } => Ok((Expect::Unreadable, Write::Delete)),
        OperatorAction::Release { force: false } | OperatorAction::Resolve(..) => {
            Err(ActionError::Unreadable)
        }
    }
}

fn on_completed(
    action: &OperatorAction,
    record: &Record,
    token: ClaimToken,
) -> Result<(Expect, Write), ActionError> {
    let (seen, resolution) = match action {
        OperatorAction::Release { .. } => {
            return Ok((Expect::AnyState(record.token), Write::Delete));
        }
        OperatorAction::Resolve(seen, resolution) => (*seen, resolution),
    };

    if record.token.resolver() == Some(Resolver::Operator) {
        return on_verdict(seen, resolution, record, token);
    }
    seen.check_is_first_verdict()?;

    let status = match record.api_status().map(u16::from) {
        Some(status) if is_error(status) => status,
        Some(_) | None => return Err(ActionError::AlreadyCompleted),
    };
    seen.check_attempt(record)?;

    match (seen, resolution) {
        (Seen::Unknown(_) | Seen::Verdict(_), _) => Err(ActionError::NotUnknown),
        (Seen::StoredError(_), Resolution::Executed(None)) if needs_replacement(status) => {
            Err(ActionError::ResponseRequired)
        }
        (Seen::StoredError(_), _) => {
            let write = resolution.to_write(record, token);
            Ok((Expect::Completed(record.token), write))
        }
    }
}

/// Only the response can change. Deleting the record takes a release, which says what it risks.
fn on_verdict(
    seen: Seen,
    resolution: &Resolution,
    record: &Record,
    token: ClaimToken,
) -> Result<(Expect, Write), ActionError> {
    let (Seen::Verdict(attempt), Resolution::Executed(Some(_))) = (seen, resolution) else {
        return Err(ActionError::AlreadyResolved);
    };
    if attempt != Attempt::new(record.token, record.started_at) {
        return Err(ActionError::OtherVerdict);
    }

    let write = resolution.to_write(record, token);
    Ok((Expect::Completed(record.token), write))
}

fn on_live_claim(action: &OperatorAction, record: &Record) -> Result<(Expect, Write), ActionError> {
    match action {
        OperatorAction::Release { force: true } => {
            // This is the first of the two swaps. Only a holder may mark a live claim unknown, so
            // the swap acts as the holder, with its token.
            let write = Write::MarkUnknown(record.with_lease_expired());
            Ok((Expect::HeldBy(record.token), write))
        }
        OperatorAction::Release { force: false } | OperatorAction::Resolve(..) => {
            Err(ActionError::InProgress)
        }
    }
}

fn on_unknown_outcome(
    action: &OperatorAction,
    record: &Record,
    token: ClaimToken,
) -> Result<(Expect, Write), ActionError> {
    let write = match action {
        OperatorAction::Release { .. } => Write::Delete,
        OperatorAction::Resolve(seen, resolution) => {
            seen.check_is_first_verdict()?;
            seen.check_attempt(record)?;
            match seen {
                Seen::Unknown(_) => resolution.to_write(record, token),
                Seen::StoredError(_) | Seen::Verdict(_) => return Err(ActionError::NotStoredError),
            }
        }
    };

    Ok((Expect::OutcomeUnknown(record.token), write))
}

/// Returns whether the record agrees with the verdict `resolution` on `attempt`.
///
/// A response is compared only with what an operator has stored. The API's own takes precedence
/// over a verdict, and the result must reveal nothing of it.
pub fn is_applied(resolution: &Resolution, attempt: Attempt, lookup: Lookup<'_>) -> bool {
    let current = match lookup {
        Lookup::NotFound => return *resolution == Resolution::NotExecuted,
        Lookup::Unreadable => return false,
        Lookup::Record(current) => current,
    };

    let record = &current.record;
    let is_stored_error = record.api_status().map(u16::from).is_some_and(is_error);
    if current.is_outcome_unknown() || is_stored_error {
        return false;
    }

    // Resolving a record replaces its token, but keeps its start time.
    let resolver = record.token.resolver();
    let held = Attempt::new(record.token, record.started_at);
    let is_same_attempt = held == attempt || (resolver.is_some() && held.is_same_request(attempt));

    // After "not executed", the client is free to retry or to cancel.
    let is_superseded = !is_same_attempt || record.state.is_cancelled();
    match (resolution, &record.state) {
        (Resolution::NotExecuted, _) => is_superseded,
        (Resolution::Executed(_), State::Claimed | State::Unknown { .. }) => false,
        (Resolution::Executed(supplied), State::Completed(stored)) => {
            let supplied = supplied.as_ref();
            let compared = supplied.filter(|_| resolver == Some(Resolver::Operator));
            !is_superseded && compared.is_none_or(|supplied| is_same_response(supplied, stored))
        }
    }
}

/// Compares what an operator can supply. A stored response can have other entries in `headers`.
fn is_same_response(supplied: &StoredResponse, stored: &StoredResponse) -> bool {
    let [supplied_type, stored_type] = [supplied, stored].map(|response| {
        let mut headers = response.headers.iter();
        headers.find(|(name, _)| name == CONTENT_TYPE)
    });

    supplied.status == stored.status && supplied_type == stored_type && supplied.body == stored.body
}

impl Seen {
    fn check_is_first_verdict(self) -> Result<(), ActionError> {
        match self {
            Self::Unknown(_) | Self::StoredError(_) => Ok(()),
            Self::Verdict(_) => Err(ActionError::NoVerdict),
        }
    }

    fn check_attempt(self, record: &Record) -> Result<(), ActionError> {
        let attempt = match self {
            Self::Unknown(None) => return Ok(()),
            Self::Unknown(Some(attempt)) | Self::StoredError(attempt) | Self::Verdict(attempt) => {
                attempt
            }
        };

        if attempt != Attempt::new(record.token, record.started_at) {
            return Err(ActionError::OtherAttempt);
        }
        Ok(())
    }
}

impl Resolution {
    fn to_write(&self, record: &Record, token: ClaimToken) -> Write {
        match self {
            Self::NotExecuted => Write::Delete,
            Self::Executed(supplied) => {
                let response = supplied.clone().unwrap_or(NO_RESPONSE);
                Write::Complete(record.resolved(token, response))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{assert_matches, time::Duration};

    use http::StatusCode;

    use super::*;
    use crate::idempotency::{
        Claim, Disposition, RecordSlot, StoreTime, SwapResult, UnknownReason,
        policy::KeySource,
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

    fn resolved_without_response() -> Record {
        let action = OperatorAction::Resolve(Seen::Unknown(None), Resolution::Executed(None));

        let decided = decide(&action, Lookup::Record(&unknown_record()), operator_token());
        let Ok((_, Write::Complete(resolved))) = decided else {
            panic!("{decided:?}")
        };
        resolved
    }

    fn actions() -> [OperatorAction; 5] {
        [
            OperatorAction::Resolve(Seen::Unknown(None), Resolution::NotExecuted),
            OperatorAction::Resolve(Seen::Unknown(None), Resolution::Executed(None)),
            OperatorAction::Resolve(
                Seen::Unknown(None),
                Resolution::Executed(Some(response(200, "confirmed"))),
            ),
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
                    ("completed", OperatorAction::Resolve(..)) => {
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
    fn verdict_is_applied_only_if_the_record_agrees() {
        let claimed = unknown_record().record;
        let attempt = Attempt::new(claimed.token, claimed.started_at);
        let other_token = ClaimToken::for_resolver(Resolver::Probe, [8; 12]);
        let other_attempt = Attempt::new(other_token, claimed.started_at);

        let with_state = |state| stored(state, Duration::ZERO);
        let completed = |status| with_state(State::Completed(response(status, "api")));
        let resolved = |token, response| StoredRecord {
            record: claimed.resolved(token, response),
            idle: Duration::ZERO,
        };
        let by_operator = |response| resolved(operator_token(), response);
        let mut with_type = response(201, "77");
        with_type
            .headers
            .push((CONTENT_TYPE, "a/b".parse().unwrap()));

        let verdicts = [
            Resolution::NotExecuted,
            Resolution::Executed(None),
            Resolution::Executed(Some(response(201, "77"))),
        ];
        let applied = |attempt, lookup: Lookup<'_>| {
            let verdicts = verdicts.each_ref();
            verdicts.map(|verdict| is_applied(verdict, attempt, lookup))
        };
        let (none, not_executed) = ([false; 3], [true, false, false]);
        let (executed, without_response) = ([false, true, true], [false, true, false]);

        assert_eq!(applied(attempt, Lookup::NotFound), not_executed);
        assert_eq!(applied(attempt, Lookup::Unreadable), none);
        for (record, attempt, expected) in [
            (unknown_record(), attempt, none),
            (unknown_record(), other_attempt, none),
            (with_state(State::Claimed), attempt, none),
            (with_state(State::Claimed), other_attempt, not_executed),
            (completed(500), attempt, none),
            (completed(500), other_attempt, none),
            (completed(201), attempt, executed),
            (completed(201), other_attempt, not_executed),
            (resolved(other_token, response(200, "")), attempt, executed),
            (by_operator(response(201, "77")), attempt, executed),
            (by_operator(response(201, "78")), attempt, without_response),
            (by_operator(response(200, "77")), attempt, without_response),
            (by_operator(with_type), attempt, without_response),
            (by_operator(NO_RESPONSE), attempt, without_response),
        ] {
            let actual = applied(attempt, Lookup::Record(&record));
            assert_eq!(actual, expected, "{record:?}");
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
                assert_matches!(result, SwapResult::Conflict { .. }, "{action:?} on {name}");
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

    fn attempt_of(claim: &Claim) -> Attempt {
        Attempt::new(claim.token, claim.started_at)
    }

    fn completed_with(status: u16) -> StoredRecord {
        stored(State::Completed(response(status, "")), Duration::ZERO)
    }

    fn resolve(
        seen: Seen,
        resolution: Resolution,
        current: &StoredRecord,
    ) -> Result<(Expect, Write), ActionError> {
        let action = OperatorAction::Resolve(seen, resolution);
        decide(&action, Lookup::Record(current), operator_token())
    }

    #[test]
    fn verdict_applies_only_to_the_attempt_and_state_that_were_seen() {
        use ActionError::{NotStoredError, NotUnknown, OtherAttempt};

        let same = attempt_of(&sample_claim());
        // This attempt has the same start time, and differs only in its token.
        let other = attempt_of(&claim(2, &policy()));

        for (seen, on_unknown, on_error) in [
            (Seen::Unknown(None), None, Some(NotUnknown)),
            (Seen::Unknown(Some(same)), None, Some(NotUnknown)),
            (
                Seen::Unknown(Some(other)),
                Some(OtherAttempt),
                Some(OtherAttempt),
            ),
            (Seen::StoredError(same), Some(NotStoredError), None),
            (
                Seen::StoredError(other),
                Some(OtherAttempt),
                Some(OtherAttempt),
            ),
        ] {
            for resolution in [Resolution::NotExecuted, Resolution::Executed(None)] {
                let refusal = |current| resolve(seen, resolution.clone(), &current).err();
                assert_eq!(refusal(unknown_record()), on_unknown, "{seen:?}");
                assert_eq!(refusal(completed_with(500)), on_error, "{seen:?}");
            }
        }
    }

    #[test]
    fn only_an_error_of_the_api_can_be_resolved() {
        let seen_as_it_is = |current: &StoredRecord| {
            let attempt = Attempt::new(current.record.token, current.record.started_at);
            resolve(Seen::StoredError(attempt), Resolution::NotExecuted, current)
        };
        let resolved_by = |resolver| {
            let token = ClaimToken::for_resolver(resolver, [9; 12]);
            let record = unknown_record().record.resolved(token, response(500, ""));
            StoredRecord {
                record,
                idle: Duration::ZERO,
            }
        };
        let cancellation = State::Completed(StoredResponse::cancellation());

        for status in [400, 410, 500, 999] {
            let freed = (Expect::Completed(sample_claim().token), Write::Delete);
            assert_eq!(seen_as_it_is(&completed_with(status)), Ok(freed));
        }
        for current in [
            completed_with(201),
            completed_with(399),
            stored(cancellation, Duration::ZERO),
            resolved_by(Resolver::Probe),
        ] {
            let refusal = seen_as_it_is(&current).err();
            assert_eq!(refusal, Some(ActionError::AlreadyCompleted), "{current:?}");
        }
        let refusal = seen_as_it_is(&resolved_by(Resolver::Operator)).err();
        assert_eq!(refusal, Some(ActionError::AlreadyResolved));
    }

    #[test]
    fn webhook_refuses_only_executed_without_a_response() {
        let bare = OperatorAction::Resolve(Seen::Unknown(None), Resolution::Executed(None));

        for action in actions() {
            let refusal = (action == bare).then_some(ActionError::AcknowledgementRequired);
            let result = ResponseRule::Required.check(&action);
            assert_eq!(result.err(), refusal, "{action:?}");
        }
    }

    #[test]
    fn route_without_keys_refuses_only_a_response() {
        let mut policy = policy();
        assert_eq!(ResponseRule::of(&policy), ResponseRule::Optional);
        policy.key.sources = vec![KeySource::RequestHash];
        let check = |resolution| {
            let action = OperatorAction::Resolve(Seen::Unknown(None), resolution);
            ResponseRule::of(&policy).check(&action)
        };

        let paid = Resolution::Executed(Some(response(201, "paid")));
        assert_eq!(check(paid), Err(ActionError::ResponseForbidden));
        assert_eq!(check(Resolution::Executed(None)), Ok(()));
        assert_eq!(check(Resolution::NotExecuted), Ok(()));
    }

    #[test]
    fn executed_needs_a_response_to_replace_a_client_error() {
        let seen = Seen::StoredError(attempt_of(&sample_claim()));

        for (status, needs_response) in [(400, true), (499, true), (500, false)] {
            let current = completed_with(status);
            let bare = resolve(seen, Resolution::Executed(None), &current);
            let refusal = needs_response.then_some(ActionError::ResponseRequired);
            assert_eq!(bare.err(), refusal, "{status}");

            let paid = response(201, "paid");
            let resolved = current.record.resolved(operator_token(), paid.clone());
            assert_eq!(
                resolve(seen, Resolution::Executed(Some(paid)), &current),
                Ok((
                    Expect::Completed(current.record.token),
                    Write::Complete(resolved)
                ))
            );
        }
    }
}
