//! Tests for operator actions in every record state, and for the classification of late outcomes.

use std::time::Duration;

use http::StatusCode;

use super::*;
use crate::idempotency::{
    Claim, RecordSlot, Settlement, StoreTime, SwapResult, UnknownReason,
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
        body: StoredBody::Full { bytes: body.into(), trailers: Vec::new() },
    }
}

/// Returns a named record in each state.
fn stored_records() -> [(&'static str, StoredRecord); 4] {
    let claim = sample_claim();
    let stored = |state, idle| StoredRecord { record: claim.record(state), idle };
    [
        ("live", stored(State::Claimed, claim.lease)),
        ("lease expired", stored(State::Claimed, claim.lease + Duration::from_millis(1))),
        ("unknown", stored(State::Unknown { reason: UnknownReason::ResponseLost, response: None }, Duration::ZERO)),
        ("completed", stored(State::Completed(response(201, "paid")), Duration::ZERO)),
    ]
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
    let resolvable = |name: &str| match name {
        "live" => Err(ActionError::InProgress),
        "completed" => Err(ActionError::AlreadyCompleted),
        _ => Ok(()),
    };
    for (name, current) in stored_records() {
        for action in actions() {
            let expected = match &action {
                OperatorAction::Resolve(_) => resolvable(name),
                OperatorAction::Release { force: false } if name == "live" => Err(ActionError::InProgress),
                OperatorAction::Release { .. } => Ok(()),
            };
            let decided = decide(&action, Lookup::Record(&current), operator_token());
            assert_eq!(decided.clone().map(|_| ()), expected, "{action:?} on {name}");
            // An allowed action must succeed if the record has not changed.
            if let Ok((expect, write)) = decided {
                let written_at = StoreTime(Duration::from_secs(1000));
                let now = StoreTime(written_at.0 + current.idle);
                let mut slot = RecordSlot::new(current.record.clone(), written_at);
                assert_eq!(slot.swap(expect, &write.clone(), now), SwapResult::Applied, "{action:?} on {name}");
                let remaining = slot.get(now).map(|current| current.record);
                assert_eq!(remaining.as_ref(), write.record(), "{action:?} on {name}");
            }
        }
    }
    for action in actions() {
        assert_eq!(decide(&action, Lookup::NotFound, operator_token()), Err(ActionError::NotFound));
        let expected = match action {
            OperatorAction::Release { force: true } => Ok((Expect::Unreadable, Write::Delete)),
            OperatorAction::Release { force: false } | OperatorAction::Resolve(_) => Err(ActionError::Unreadable),
        };
        assert_eq!(decide(&action, Lookup::Unreadable, operator_token()), expected);
    }
}

#[test]
fn action_does_not_overwrite_concurrent_completion() {
    let claim = sample_claim();
    for (name, current) in stored_records() {
        if name == "completed" {
            continue;
        }
        for action in actions() {
            let Ok((expect, write)) = decide(&action, Lookup::Record(&current), operator_token()) else { continue };
            let mut slot = RecordSlot::new(current.record.clone(), StoreTime::default());
            let late = claim.settle(Settlement::Complete(response(201, "paid")));
            assert_eq!(slot.swap(Expect::HeldBy(claim.token), &late, StoreTime::default()), SwapResult::Applied);
            let before = slot.clone();
            let result = slot.swap(expect, &write, StoreTime::default());
            assert!(matches!(result, SwapResult::Conflict { .. }), "{action:?} on {name}");
            assert_eq!(slot, before);
        }
    }
}

#[test]
fn resolving_changes_only_token_and_state() {
    let (_, unknown) = &stored_records()[2];
    let decided =
        decide(&OperatorAction::Resolve(Resolution::Executed(None)), Lookup::Record(unknown), operator_token());
    let Ok((_, Write::Complete(resolved))) = decided else { panic!("{decided:?}") };
    assert_eq!(
        Record { token: sample_claim().token, state: State::Claimed, ..resolved.clone() },
        sample_claim().record(State::Claimed)
    );
    assert!(resolved.token.resolver() == Some(Resolver::Operator) && sample_claim().token.resolver().is_none());
    let State::Completed(stored) = resolved.state else { panic!("not completed") };
    assert_eq!((stored.status, stored.body), (None, StoredBody::NotStored(NotStored::Resolved)));
}

#[test]
fn late_outcome_is_compared_with_resolution() {
    let claim = sample_claim();
    let record_with = |token, state| Record { token, ..claim.record(state) };
    let resolved_with = |status, body| record_with(operator_token(), State::Completed(response(status, body)));
    let resolved_without_response = {
        let action = OperatorAction::Resolve(Resolution::Executed(None));
        let (_, unknown) = &stored_records()[2];
        decide(&action, Lookup::Record(unknown), operator_token()).unwrap().1.record().unwrap().clone()
    };
    let reclaimed = record_with(ClaimToken([9; 16]), State::Claimed);
    let re_executed = record_with(ClaimToken([9; 16]), State::Completed(response(201, "paid")));

    let probed = claim
        .record(State::Claimed)
        .resolved(ClaimToken::for_resolver(Resolver::Probe, [7; 12]), response(200, "is paid"));
    // An aborted takeover does not contradict a resolution, which concerns the earlier execution.
    let restored = Claim { previous: Some(Box::new(reclaimed.clone())), ..claim.clone() }.settle(Settlement::Release);

    let completed = claim.settle(Settlement::Complete(response(201, "paid")));
    let marked_unknown = claim.settle(Settlement::Unknown { reason: UnknownReason::ResponseLost, response: None });
    let released = claim.settle(Settlement::Release);
    for (write, current, expected) in [
        (&completed, &resolved_without_response, LateOutcome::Consistent),
        (&completed, &resolved_with(201, "paid"), LateOutcome::Consistent),
        (&completed, &resolved_with(201, "other"), LateOutcome::ResponseDiffers(Resolver::Operator)),
        (&completed, &resolved_with(402, "paid"), LateOutcome::ResponseDiffers(Resolver::Operator)),
        (&completed, &reclaimed, LateOutcome::MayHaveRunTwice),
        (&completed, &re_executed, LateOutcome::MayHaveRunTwice),
        (&completed, &probed, LateOutcome::ResponseDiffers(Resolver::Probe)),
        (&marked_unknown, &probed, LateOutcome::Consistent),
        (&released, &probed, LateOutcome::WronglyMarkedExecuted(Resolver::Probe)),
        (&restored, &probed, LateOutcome::Consistent),
        (&restored, &reclaimed, LateOutcome::Consistent),
        (&marked_unknown, &resolved_without_response, LateOutcome::Consistent),
        (&marked_unknown, &resolved_with(201, "paid"), LateOutcome::Consistent),
        (&marked_unknown, &reclaimed, LateOutcome::MayHaveRunTwice),
        (&released, &resolved_without_response, LateOutcome::WronglyMarkedExecuted(Resolver::Operator)),
        (&released, &resolved_with(201, "paid"), LateOutcome::WronglyMarkedExecuted(Resolver::Operator)),
        (&released, &reclaimed, LateOutcome::Consistent),
        (&released, &re_executed, LateOutcome::Consistent),
    ] {
        assert_eq!(classify_late_outcome(write, current), expected, "{write:?} found {current:?}");
    }
}
