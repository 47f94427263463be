//! Tests for the acquisition state machine. `tests/model` checks its behaviour under concurrency.

use http::StatusCode;

use super::*;
use crate::idempotency::{
    ProbePlan, State, StoredBody, UnknownReason,
    policy::{InFlight, OnStoreDown, OnUnknown},
    probe::ProbePath,
    samples,
};

const SECOND: Duration = Duration::from_secs(1);
const SETTLE: Duration = Duration::from_secs(60);
const CLAIM: Step = Step::Claim { expect: Expect::Absent, previous: None };
const UNAVAILABLE: Step = Step::Reject(Rejection::StoreUnavailable);
const ABSENT: Event = Event::Found(None);
const STORE_DOWN: Event = Event::StoreFailed(StoreFailure::NotApplied);
const UNKNOWN: State = State::Unknown { reason: UnknownReason::ResponseLost, response: None };

/// A state machine and the conditions that it runs under.
#[derive(Clone)]
struct Request {
    machine: Acquire,
    policy: Policy,
    local: Option<LocalExecution>,
    exceeded_limit: Option<Overload>,
    window: Option<Duration>,
}

impl Request {
    /// Allows waiting and bypassing, so that tests can check where those must not happen.
    fn new(unknown: OnUnknown) -> Self {
        let in_flight = InFlight::Wait { timeout: 10 * SECOND };
        let policy = Policy { unknown, in_flight, store_down: OnStoreDown::Bypass, ..samples::policy() };
        Self { machine: Acquire::new(&policy), policy, local: None, exceeded_limit: None, window: None }
    }

    /// Returns a request that has sent its first claim.
    fn claiming(unknown: OnUnknown) -> Self {
        let mut request = Self::new(unknown);
        assert_eq!(request.start(), CLAIM);
        request
    }

    /// Returns a request that is probing an outcome that has been unknown for `age`.
    fn probing(age: Duration) -> Self {
        let path = ProbePath::parse("/payments/{key}").unwrap();
        let plan = ProbePlan {
            path,
            executed: Vec::new(),
            not_executed: Vec::new(),
            search: None,
            status: None,
            settle: SETTLE,
        };
        let mut request = Self::claiming(OnUnknown::Probe(plan));
        assert_eq!(request.next(found(UNKNOWN, age)), Step::Probe);
        request
    }

    fn start(&mut self) -> Step {
        self.next(Event::Start)
    }

    fn next(&mut self, event: Event) -> Step {
        self.after(Duration::ZERO, event)
    }

    fn after(&mut self, elapsed: Duration, event: Event) -> Step {
        let Self { ref policy, local, exceeded_limit, .. } = *self;
        let request = &ClaimRequest { window: self.window, ..samples::claim_request(policy) };
        self.machine.next(event, &Conditions { policy, request, elapsed, local, exceeded_limit })
    }
}

/// Returns the record of an earlier attempt at the same operation.
fn record(state: State) -> Box<Record> {
    Box::new(samples::claim(2, &samples::policy()).record(state))
}

fn found(state: State, idle: Duration) -> Event {
    Event::Found(Some(Box::new(StoredRecord { record: *record(state), idle })))
}

fn live_claim() -> Event {
    found(State::Claimed, SECOND)
}

fn expired_claim() -> Event {
    found(State::Claimed, samples::policy().lease + SECOND)
}

fn completed() -> Event {
    found(State::Completed(response()), SECOND)
}

fn response() -> StoredResponse {
    let body = StoredBody::Full { bytes: "paid".into(), trailers: Vec::new() };
    StoredResponse { status: Some(StatusCode::CREATED), headers: Vec::new(), body }
}

fn in_progress() -> Step {
    Step::Reject(Rejection::InProgress { started_at: record(UNKNOWN).started_at })
}

fn still_unknown() -> Step {
    Step::Reject(Rejection::OutcomeUnknown { since: Some(record(UNKNOWN).started_at) })
}

#[test]
fn new_key_executes_and_completed_key_replays() {
    assert_eq!(Request::claiming(OnUnknown::Hold).next(Event::Done), Step::Execute);
    assert_eq!(Request::claiming(OnUnknown::Hold).next(completed()), Step::Replay(response()));
}

#[test]
fn unusable_claim_is_released_before_anything_else() {
    let mut request = Request::claiming(OnUnknown::Hold);
    assert_eq!(request.next(Event::StoreFailed(StoreFailure::UnsafeClaim)), Step::Release);
    assert_eq!(request.next(Event::Done), UNAVAILABLE);

    let overloaded = Step::Reject(Rejection::Overloaded(Overload::Executions));
    for (refusal, then) in [(Event::Conflict, CLAIM), (Event::LimitReached(Overload::Executions), overloaded)] {
        let mut request = Request::claiming(OnUnknown::Hold);
        assert_eq!(request.next(Event::Done), Step::Execute);
        assert_eq!(request.next(refusal), Step::Release);
        assert_eq!(request.next(Event::Done), then);
    }
}

#[test]
fn conflict_with_own_token_is_a_success() {
    let conflict =
        || SwapResult::Conflict { current: Some(StoredRecord { record: *record(State::Claimed), idle: SECOND }) };
    assert_eq!(Event::from_claim(&samples::claim(2, &samples::policy()), conflict()), Event::Done);
    assert_eq!(Event::from_claim(&samples::claim(1, &samples::policy()), conflict()), live_claim());
}

#[test]
fn wait_timeout_spans_restarts() {
    let mut request = Request::claiming(OnUnknown::Hold);
    assert_eq!(request.next(live_claim()), Step::Wait(10 * SECOND));
    assert_eq!(request.after(4 * SECOND, Event::Done), CLAIM);
    assert_eq!(request.next(Event::Done), Step::Execute);
    // The lease goes stale before the request is sent, and another request claims the key.
    assert_eq!(request.after(SECOND, Event::Start), CLAIM);
    assert_eq!(request.next(live_claim()), Step::Wait(5 * SECOND));
    assert_eq!(request.clone().next(Event::WaitRefused), in_progress());
    assert_eq!(request.after(5 * SECOND, Event::Done), CLAIM);
    assert_eq!(request.next(live_claim()), in_progress());
}

#[test]
fn expired_lease_is_marked_unknown() {
    let mut request = Request::claiming(OnUnknown::Hold);
    assert_eq!(request.next(expired_claim()), Step::MarkExpired(record(State::Claimed)));
    assert_eq!(request.clone().next(Event::Done), still_unknown());
    assert_eq!(request.clone().next(STORE_DOWN), still_unknown());
    assert_eq!(request.next(Event::Conflict), CLAIM);
}

#[test]
fn takeover_carries_previous_record_and_never_bypasses() {
    let mut request = Request::claiming(OnUnknown::Retry);
    let expect = Expect::OutcomeUnknown(record(UNKNOWN).token);
    assert_eq!(request.next(found(UNKNOWN, SECOND)), Step::Claim { expect, previous: Some(record(UNKNOWN)) });
    assert_eq!(request.clone().next(STORE_DOWN), UNAVAILABLE);
    assert_eq!(request.next(Event::Done), Step::Execute);
}

#[test]
fn bypass_requires_unapplied_claim_and_no_known_record() {
    let mut request = Request::claiming(OnUnknown::Hold);
    assert_eq!(request.clone().next(STORE_DOWN), Step::Bypass);
    assert_eq!(request.clone().next(Event::StoreFailed(StoreFailure::Indeterminate)), UNAVAILABLE);
    request.next(live_claim());
    assert_eq!(request.next(Event::Done), CLAIM);
    assert_eq!(request.next(STORE_DOWN), UNAVAILABLE);
}

#[test]
fn key_that_started_executing_locally_is_not_bypassed() {
    for local in [LocalExecution::Executing, LocalExecution::Persisting, LocalExecution::ClaimLost] {
        assert_eq!(Request { local: Some(local), ..Request::claiming(OnUnknown::Hold) }.next(STORE_DOWN), UNAVAILABLE);
    }
}

#[test]
fn key_seen_before_a_restart_is_not_bypassed() {
    let mut request = Request::claiming(OnUnknown::Retry);
    request.next(found(UNKNOWN, SECOND));
    assert_eq!(request.next(Event::Done), Step::Execute);
    assert_eq!(request.start(), CLAIM);
    assert_eq!(request.next(STORE_DOWN), UNAVAILABLE);
}

#[test]
fn disappeared_outcome_is_rejected_unless_it_expired() {
    let mut request = Request::claiming(OnUnknown::Retry);
    request.next(found(UNKNOWN, SECOND));
    assert_eq!(request.after(SECOND, ABSENT), Step::Read);
    assert_eq!(request.clone().next(STORE_DOWN), UNAVAILABLE);
    assert_eq!(request.clone().after(SECOND, ABSENT), UNAVAILABLE);
    assert_eq!(request.after(request.policy.retention, ABSENT), CLAIM);
    assert_eq!(request.clone().next(STORE_DOWN), UNAVAILABLE);
    assert_eq!(request.next(Event::Done), Step::Execute);
}

#[test]
fn execution_confirmed_by_a_probe_is_never_repeated() {
    for resolved in [Event::Done, Event::Conflict] {
        // An expired claim is not a recorded outcome, so only the probe shows that the operation ran.
        let mut request = Request::claiming(Request::probing(SETTLE).policy.unknown);
        assert_eq!(request.next(expired_claim()), Step::Probe);
        request.next(Event::Probed(ProbeOutcome::Executed(response())));
        assert_eq!(request.next(resolved), Step::Read);
        assert_eq!(request.clone().next(ABSENT), UNAVAILABLE);
        assert_eq!(request.clone().next(STORE_DOWN), UNAVAILABLE);
        assert_eq!(request.next(found(UNKNOWN, SETTLE)), Step::Probe);
        assert_eq!(request.next(Event::Probed(ProbeOutcome::NotExecuted)), still_unknown());
    }
}

#[test]
fn request_that_may_not_claim_can_replay_but_not_bypass() {
    let new = || Request::new(OnUnknown::Hold);
    let limit = Overload::NewKeys;
    for (mut request, if_absent) in [
        (Request { exceeded_limit: Some(limit), ..new() }, Step::Reject(Rejection::Overloaded(limit))),
        (Request { local: Some(LocalExecution::Executing), ..new() }, Step::Renew),
    ] {
        assert_eq!(request.start(), Step::Read);
        assert_eq!(request.clone().next(completed()), Step::Replay(response()));
        assert_eq!(request.clone().next(STORE_DOWN), UNAVAILABLE);
        assert_eq!(request.next(ABSENT), if_absent);
    }
}

#[test]
fn local_execution_is_never_claimed_or_taken_over() {
    let mut request = Request { local: Some(LocalExecution::Executing), ..Request::new(OnUnknown::Retry) };
    assert_eq!(request.start(), Step::Read);
    assert_eq!(request.clone().next(expired_claim()), Step::Wait(10 * SECOND));
    for _ in 0..MAX_RENEWALS {
        assert_eq!(request.next(ABSENT), Step::Renew);
        assert_eq!(request.next(Event::Done), Step::Read);
    }
    assert_eq!(request.next(ABSENT), in_progress());
}

#[test]
fn probe_response_is_stored_before_replay() {
    let mut request = Request::probing(SECOND);
    let executed = Event::Probed(ProbeOutcome::Executed(response()));
    assert_eq!(request.next(executed), Step::Resolve(record(UNKNOWN), response()));
    assert_eq!(request.clone().next(STORE_DOWN), UNAVAILABLE);
    assert_eq!(request.next(Event::Done), Step::Read);
    assert_eq!(request.next(completed()), Step::Replay(response()));
}

#[test]
fn probe_miss_allows_takeover_only_after_settle_and_without_local_execution() {
    const MISS: Event = Event::Probed(ProbeOutcome::NotExecuted);
    let expect = Expect::UnknownFor(record(UNKNOWN).token, SETTLE + SECOND - CLOCK_TOLERANCE);
    assert_eq!(Request::probing(SETTLE).after(SECOND, MISS), Step::Claim { expect, previous: None });
    assert_eq!(Request::probing(SETTLE - SECOND).after(SETTLE, MISS), still_unknown());
    assert_eq!(Request::probing(SETTLE).next(Event::Probed(ProbeOutcome::Inconclusive)), still_unknown());
    for local in [LocalExecution::Executing, LocalExecution::Persisting, LocalExecution::ClaimLost] {
        assert_eq!(Request { local: Some(local), ..Request::probing(SETTLE) }.next(MISS), still_unknown());
    }
}

#[test]
fn restarts_conflicts_and_probes_are_bounded() {
    let mut request = Request::new(OnUnknown::Hold);
    for _ in 0..MAX_STARTS {
        assert_eq!(request.start(), CLAIM);
    }
    assert_eq!(request.start(), Step::Reject(Rejection::Overloaded(Overload::StaleClaims)));

    let mut request = Request::claiming(OnUnknown::Hold);
    for _ in 1..MAX_CONFLICTS {
        assert_eq!(request.next(ABSENT), CLAIM);
    }
    assert_eq!(request.next(ABSENT), UNAVAILABLE);
    assert!(request.machine.is_exhausted());

    let mut request = Request::probing(SETTLE);
    for expected in [Step::Probe, still_unknown()] {
        assert_eq!(request.next(Event::Conflict), Step::Read);
        assert_eq!(request.next(found(UNKNOWN, SETTLE)), expected);
    }
}

#[test]
fn unexpected_event_never_executes() {
    assert_eq!(Request::new(OnUnknown::Hold).next(Event::Done), UNAVAILABLE);
    assert_eq!(Request::probing(SETTLE).next(Event::Done), UNAVAILABLE);
}

#[test]
fn waiter_that_may_have_missed_the_window_does_not_claim() {
    let mut request = Request { window: Some(SECOND), ..Request::claiming(OnUnknown::Hold) };
    assert_eq!(request.next(found(State::Claimed, Duration::ZERO)), Step::Wait(SECOND / 4));
    assert_eq!(request.clone().after(SECOND / 4, Event::Done), CLAIM);
    assert!(matches!(request.after(SECOND, Event::Done), Step::Reject(Rejection::InProgress { .. })));
}
