//! A request without a key finds the record of one that has other headers.

use std::assert_matches;

use super::*;

const WINDOW: Duration = Duration::from_secs(60);

// `samples::other_headers` makes the headers of an operation from one of these bytes.
const ON: u8 = 1;
const OFF: u8 = 2;

/// Returns a request for the operation `OFF`, which has sent its claim.
fn switching_off(unknown: OnUnknown) -> Request {
    Request {
        window: Some(WINDOW),
        other_headers: Some(samples::other_headers(OFF)),
        ..Request::claiming(unknown)
    }
}

fn record_of(operation: u8, state: State) -> Record {
    let mut record = Record {
        retention: WINDOW,
        ..*record(state)
    };
    record.set_other_headers(samples::other_headers(operation), [0; 7]);
    record
}

fn running(operation: u8) -> Event {
    found_record(record_of(operation, State::Claimed), SECOND)
}

fn finished(operation: u8) -> Event {
    found_record(record_of(operation, State::Completed(response())), SECOND)
}

fn end_window() -> Step {
    let previous = Record {
        retention: WINDOW - SECOND,
        ..record_of(ON, State::Completed(response()))
    };
    Step::Claim {
        expect: Expect::Completed(previous.token),
        previous: Some(Box::new(previous)),
    }
}

#[test]
fn it_waits_and_then_replaces_the_completed_record() {
    let mut request = switching_off(OnUnknown::Hold);

    assert_eq!(request.next(running(ON)), WAIT);
    assert_eq!(request.next(Event::Done), CLAIM);
    assert_eq!(request.next(finished(ON)), end_window());
    assert_eq!(request.next(Event::Done), Step::Execute);
}

/// Returns the record of `ON` in `state`, after it has ended the window of `OFF`.
fn replacing(state: State) -> Event {
    let mut other = samples::claim(3, &samples::policy());
    other.request.window = Some(WINDOW);
    other.request.other_headers = Some(samples::other_headers(ON));
    other.previous = Some(Box::new(record_of(OFF, State::Completed(response()))));

    found_record(other.record(state), SECOND)
}

/// Returns a retry of `OFF` that has waited for it, and has sent its claim again.
fn waiting_retry() -> Request {
    let mut request = switching_off(OnUnknown::Retry);
    assert_eq!(request.next(running(OFF)), WAIT);
    assert_eq!(request.next(Event::Done), CLAIM);
    request
}

#[test]
fn waiting_retry_is_refused_once_another_operation_has_replaced_its_record() {
    for state in [UNKNOWN, State::Completed(response())] {
        let step = waiting_retry().next(replacing(state));
        assert_eq!(step, Step::Reject(Rejection::WindowEnded));
    }
}

#[test]
fn waiting_retry_gets_the_replay_only_if_the_other_operation_is_released() {
    let refused = || Step::Reject(Rejection::WindowEnded);

    for (found, expected) in [
        (finished(OFF), replay()),
        (replacing(State::Completed(response())), refused()),
        (Event::Found(None), refused()),
    ] {
        let mut request = waiting_retry();
        assert_eq!(request.next(replacing(State::Claimed)), WAIT);
        assert_eq!(request.next(Event::Done), Step::Read);
        assert_eq!(request.next(found), expected);
    }

    let mut request = waiting_retry();
    assert_eq!(request.next(replacing(State::Claimed)), WAIT);
    assert_eq!(request.next(Event::WaitRefused), refused());
}

#[test]
fn ending_a_window_needs_what_a_new_key_needs() {
    let mut request = switching_off(OnUnknown::Hold);
    request.exceeded_limit = Some(Overload::NewKeys);
    assert_eq!(request.next(finished(ON)), overloaded(Overload::NewKeys));

    let mut request = switching_off(OnUnknown::Hold);
    request.upstream = UpstreamAccess::Down;
    let step = request.next(finished(ON));
    assert_matches!(step, Step::WaitForUpstream { .. });

    let mut request = switching_off(OnUnknown::Hold);
    request.upstream = UpstreamAccess::Trial;
    assert_eq!(request.next(finished(ON)), end_window());
}

#[test]
fn only_conflicts_in_a_row_are_limited() {
    let mut request = switching_off(OnUnknown::Hold);
    for _turn in 0..2 * MAX_CONFLICTS {
        assert_eq!(request.next(finished(ON)), end_window());
        assert_eq!(request.next(running(ON)), WAIT);
        assert_eq!(request.next(Event::Done), CLAIM);
    }

    for _conflict in 1..MAX_CONFLICTS {
        assert_eq!(request.next(finished(ON)), end_window());
    }
    let step = request.next(finished(ON));
    assert_eq!(step, Step::Reject(Rejection::TooManyConflicts));
}

#[test]
fn unknown_outcome_is_taken_over_only_with_retry() {
    let unknown = record_of(ON, UNKNOWN);

    for (policy, expected) in [
        (OnUnknown::Hold, still_unknown()),
        (probe_policy(), still_unknown()),
        (OnUnknown::Retry, takeover(Box::new(unknown.clone()))),
    ] {
        let step = switching_off(policy).next(found_record(unknown.clone(), SECOND));
        assert_eq!(step, expected);
    }
}

#[test]
fn record_without_the_headers_of_its_own_attempt_matches_every_retry() {
    let of_other_attempt = Record {
        token: samples::claim(MINE, &samples::policy()).token,
        ..record_of(ON, State::Completed(response()))
    };

    for event in [completed(), found_record(of_other_attempt, SECOND)] {
        assert_eq!(switching_off(OnUnknown::Hold).next(event), replay());
    }
}
