//! Tests for the acquisition state machine. `tests/tiers/model` checks its behaviour under
//! concurrency.

mod other_operation;

use std::assert_matches;

use http::StatusCode;

use super::*;
use crate::idempotency::{
    CallerTag, Fingerprint, OtherHeaders, State, StoredBody, UnknownReason,
    policy::{InFlight, OnUnknown, Preset},
    samples,
};

const SECOND: Duration = Duration::from_secs(1);
const WAIT_TIMEOUT: Duration = Duration::from_secs(10);
const SETTLE: Duration = Duration::from_secs(60);

// `samples::claim` makes a claim's token from one of these bytes.
const MINE: u8 = 1;
const EARLIER: u8 = 2;

const CLAIM: Step = Step::Claim {
    expect: Expect::Absent,
    previous: None,
};
const WAIT: Step = Step::Wait(WAIT_TIMEOUT);
const DISAPPEARED: Step = Step::Reject(Rejection::RecordDisappeared);
const UNAVAILABLE: Step = Step::Reject(Rejection::StoreUnavailable);

/// The store has no record. After a claim, this means that the write conflicted with a record that
/// is gone by now.
const ABSENT: Event = Event::Found(None);
const STORE_DOWN: Event = Event::StoreFailed(StoreFailure::Unreachable);
const NOT_EXECUTED: Event = Event::Probed(ProbeOutcome::NotExecuted);

const UNKNOWN: State = State::Unknown {
    reason: UnknownReason::ResponseLost,
    response: None,
};

const LOCAL_EXECUTIONS: [LocalExecution; 3] = [
    LocalExecution::Executing,
    LocalExecution::Persisting,
    LocalExecution::ClaimLost,
];

#[derive(Clone)]
struct Request {
    machine: Acquire,
    policy: Policy,
    local: Option<LocalExecution>,
    exceeded_limit: Option<Overload>,
    upstream: UpstreamAccess,
    window: Option<Duration>,
    other_headers: Option<OtherHeaders>,
}

impl Request {
    /// The route allows waiting and bypassing, so that tests can check where those must not happen.
    fn new(unknown: OnUnknown, intent: Intent) -> Self {
        let policy = Policy {
            unknown,
            in_flight: InFlight::Wait {
                timeout: WAIT_TIMEOUT,
            },
            store_down: OnStoreDown::Bypass,
            ..samples::policy()
        };

        Self {
            machine: Acquire::new(&policy, intent),
            policy,
            local: None,
            exceeded_limit: None,
            upstream: UpstreamAccess::Up,
            window: None,
            other_headers: None,
        }
    }

    fn claiming(unknown: OnUnknown) -> Self {
        let mut request = Self::new(unknown, Intent::Execute);
        assert_eq!(request.start(), CLAIM);
        request
    }

    fn cancelling(unknown: OnUnknown) -> Self {
        let mut request = Self::new(unknown, Intent::Cancel);
        assert_eq!(request.start(), CLAIM);
        request
    }

    fn probing(age: Duration) -> Self {
        let mut request = Self::claiming(probe_policy());
        assert_eq!(request.next(found(UNKNOWN, age)), probe());
        request
    }

    fn taking_over() -> Self {
        let mut request = Self::claiming(OnUnknown::Retry);
        let step = request.next(found(UNKNOWN, SECOND));
        assert_eq!(step, takeover(record(UNKNOWN)));
        request
    }

    fn start(&mut self) -> Step {
        self.next(Event::Start)
    }

    fn next(&mut self, event: Event) -> Step {
        self.after(Duration::ZERO, event)
    }

    fn after(&mut self, elapsed: Duration, event: Event) -> Step {
        let request = ClaimRequest {
            window: self.window,
            other_headers: self.other_headers,
            ..samples::claim_request(&self.policy)
        };
        let situation = Situation {
            policy: &self.policy,
            request: &request,
            elapsed,
            local: self.local,
            exceeded_limit: self.exceeded_limit,
            upstream: self.upstream,
        };

        self.machine.next(event, &situation)
    }
}

fn probe_policy() -> OnUnknown {
    OnUnknown::Probe(samples::probe_plan(Some(SETTLE)))
}

fn record(state: State) -> Box<Record> {
    Box::new(samples::claim(EARLIER, &samples::policy()).record(state))
}

fn response() -> StoredResponse {
    let body = StoredBody::Full {
        bytes: "paid".into(),
        trailers: Vec::new(),
    };
    StoredResponse {
        status: Some(StatusCode::CREATED),
        headers: Vec::new(),
        body,
    }
}

fn found_record(record: Record, idle: Duration) -> Event {
    Event::Found(Some(Box::new(StoredRecord { record, idle })))
}

fn found(state: State, idle: Duration) -> Event {
    found_record(*record(state), idle)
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

fn executed() -> Event {
    Event::Probed(ProbeOutcome::Executed(response()))
}

fn takeover(previous: Box<Record>) -> Step {
    Step::Claim {
        expect: Expect::OutcomeUnknown(previous.token),
        previous: Some(previous),
    }
}

fn probe() -> Step {
    Step::Probe(record(UNKNOWN))
}

fn replay() -> Step {
    Step::Replay(response())
}

fn overloaded(limit: Overload) -> Step {
    Step::Reject(Rejection::Overloaded(limit))
}

fn in_progress() -> Step {
    Step::Reject(Rejection::InProgress {
        started_at: record(UNKNOWN).started_at,
    })
}

fn still_unknown() -> Step {
    Step::Reject(Rejection::OutcomeUnknown {
        since: Some(record(UNKNOWN).started_at),
    })
}

#[test]
fn new_key_executes_and_completed_key_replays() {
    let mut request = Request::claiming(OnUnknown::Hold);

    assert_eq!(request.clone().next(Event::Done), Step::Execute);
    assert_eq!(request.next(completed()), replay());
}

#[test]
fn unusable_claim_is_released_before_anything_else() {
    let mut request = Request::claiming(OnUnknown::Hold);
    // The claim was written, but the store may have lost an earlier record of the key.
    let unsafe_claim = Event::StoreFailed(StoreFailure::UnsafeClaim);
    assert_eq!(request.next(unsafe_claim), Step::Release);
    assert_eq!(request.next(Event::Done), UNAVAILABLE);

    // The execution cannot begin, because a local execution has appeared (`Conflict`), or because a
    // limit was reached while the claim was being written.
    let limit = Overload::Executions;
    for (refusal, after_release) in [
        (Event::Conflict, CLAIM),
        (Event::LimitReached(limit), overloaded(limit)),
    ] {
        let mut request = Request::claiming(OnUnknown::Hold);
        assert_eq!(request.next(Event::Done), Step::Execute);
        assert_eq!(request.next(refusal), Step::Release);
        assert_eq!(request.next(Event::Done), after_release);
    }
}

#[test]
fn conflict_with_own_token_is_a_success() {
    let current = StoredRecord {
        record: *record(State::Claimed),
        idle: SECOND,
    };
    let conflict = SwapResult::Conflict {
        current: Some(current),
    };

    // The conflicting record has the token of `EARLIER`. For that owner, it is its own write, whose
    // reply was lost.
    for (owner, expected) in [(EARLIER, Event::Done), (MINE, live_claim())] {
        let claim = samples::claim(owner, &samples::policy());
        assert_eq!(Event::from_claim(&claim, conflict.clone()), expected);
    }
}

#[test]
fn wait_timeout_spans_restarts() {
    let mut request = Request::claiming(OnUnknown::Hold);
    assert_eq!(request.next(live_claim()), Step::Wait(10 * SECOND));
    assert_eq!(request.after(4 * SECOND, Event::Done), CLAIM);
    assert_eq!(request.next(Event::Done), Step::Execute);

    // The request restarts, and finds that another request has claimed the key. Five of the ten
    // seconds are left.
    assert_eq!(request.after(SECOND, Event::Start), CLAIM);
    assert_eq!(request.next(live_claim()), Step::Wait(5 * SECOND));
    assert_eq!(request.clone().next(Event::WaitRefused), in_progress());

    // The rest of the timeout passes.
    assert_eq!(request.after(5 * SECOND, Event::Done), CLAIM);
    assert_eq!(request.next(live_claim()), in_progress());
}

#[test]
fn expired_lease_is_marked_unknown() {
    let mut request = Request::claiming(OnUnknown::Hold);
    let mark_expired = Step::MarkExpired(record(State::Claimed));
    assert_eq!(request.next(expired_claim()), mark_expired);

    assert_eq!(request.clone().next(Event::Done), still_unknown());
    assert_eq!(request.clone().next(STORE_DOWN), still_unknown());
    assert_eq!(request.next(Event::Conflict), CLAIM);
}

#[test]
fn takeover_carries_previous_record_and_never_bypasses() {
    let mut request = Request::taking_over();

    assert_eq!(request.clone().next(STORE_DOWN), UNAVAILABLE);
    assert_eq!(request.next(Event::Done), Step::Execute);
}

#[test]
fn webhook_takes_over_a_different_request_only_on_its_own_route() {
    let step_after = |earlier: &Record| {
        let mut request = Request::claiming(OnUnknown::Retry);
        request.policy.outcome = Preset::Webhook.into();
        request.next(found_record(earlier.clone(), SECOND))
    };
    let other_fingerprint = Fingerprint([0xEE; 32]);
    let other_caller = CallerTag([0xEE; 32]);

    // On its own route, both the request and the caller may differ.
    let mut earlier = record(UNKNOWN);
    earlier.fingerprint = other_fingerprint;
    earlier.caller = other_caller;
    assert_eq!(step_after(&earlier), takeover(earlier));

    // The record of another route must have the same fingerprint.
    let mut earlier = record(UNKNOWN);
    earlier.route = "other".into();
    assert_eq!(step_after(&earlier), takeover(earlier.clone()));

    earlier.fingerprint = other_fingerprint;
    assert_eq!(step_after(&earlier), Step::Reject(Rejection::KeyReused));

    earlier.caller = other_caller;
    assert_eq!(step_after(&earlier), Step::Reject(Rejection::CallerChanged));
}

#[test]
fn bypass_requires_opt_in_an_unreachable_store_and_no_known_record() {
    let request = Request::claiming(OnUnknown::Hold);
    assert_eq!(request.clone().next(STORE_DOWN), Step::Bypass);

    // Only `Unreachable` allows a bypass. After these failures, the request is rejected.
    let unreadable = Step::Reject(Rejection::OutcomeUnknown { since: None });
    for (failure, expected) in [
        (StoreFailure::Refused, UNAVAILABLE),
        (StoreFailure::Indeterminate, UNAVAILABLE),
        (StoreFailure::Unreadable, unreadable),
        (StoreFailure::MemoryLimit, overloaded(Overload::BodyMemory)),
    ] {
        assert_eq!(request.clone().next(Event::StoreFailed(failure)), expected);
    }

    let mut without_opt_in = request.clone();
    without_opt_in.policy.store_down = OnStoreDown::Reject;
    assert_eq!(without_opt_in.next(STORE_DOWN), UNAVAILABLE);

    // The claim met a record, which changed before it could be read.
    let mut conflicted = request.clone();
    assert_eq!(conflicted.next(ABSENT), CLAIM);
    assert_eq!(conflicted.next(STORE_DOWN), UNAVAILABLE);

    let mut waited = request;
    assert_eq!(waited.next(live_claim()), WAIT);
    assert_eq!(waited.next(Event::Done), CLAIM);
    assert_eq!(waited.next(STORE_DOWN), UNAVAILABLE);
}

#[test]
fn key_that_started_executing_locally_is_not_bypassed() {
    for local in LOCAL_EXECUTIONS {
        let mut request = Request::claiming(OnUnknown::Hold);
        request.local = Some(local);

        assert_eq!(request.next(STORE_DOWN), UNAVAILABLE);
    }
}

#[test]
fn key_seen_before_a_restart_is_not_bypassed() {
    let mut request = Request::taking_over();
    assert_eq!(request.next(Event::Done), Step::Execute);

    assert_eq!(request.start(), CLAIM);
    assert_eq!(request.next(STORE_DOWN), UNAVAILABLE);
}

#[test]
fn disappeared_outcome_is_rejected_unless_it_expired() {
    let mut request = Request::taking_over();
    // The unknown outcome vanishes long before its expiry. The request reads instead of claiming,
    // and refuses to execute if the record is still missing.
    assert_eq!(request.after(SECOND, ABSENT), Step::Read);
    assert_eq!(request.clone().next(STORE_DOWN), UNAVAILABLE);
    assert_eq!(request.clone().after(SECOND, ABSENT), DISAPPEARED);

    // Once the retention has passed, the record may simply have expired.
    assert_eq!(request.after(request.policy.retention, ABSENT), CLAIM);
    assert_eq!(request.clone().next(STORE_DOWN), UNAVAILABLE);
    assert_eq!(request.next(Event::Done), Step::Execute);
}

#[test]
fn execution_confirmed_by_a_probe_is_never_repeated() {
    let resolve = Step::Resolve(record(State::Claimed), response());

    for result_of_resolving in [Event::Done, Event::Conflict] {
        // An expired claim may be released at any time, so its absence alone would allow a new
        // claim. Only the probe's verdict makes the request refuse one below.
        let mut request = Request::claiming(probe_policy());
        assert_eq!(
            request.next(expired_claim()),
            Step::Probe(record(State::Claimed))
        );
        assert_eq!(request.next(executed()), resolve);
        assert_eq!(request.next(result_of_resolving), Step::Read);

        assert_eq!(request.clone().next(ABSENT), DISAPPEARED);
        assert_eq!(request.clone().next(STORE_DOWN), UNAVAILABLE);

        // A second probe cannot overrule the first.
        assert_eq!(request.next(found(UNKNOWN, SETTLE)), probe());
        assert_eq!(request.next(NOT_EXECUTED), still_unknown());
    }
}

#[test]
fn request_that_may_not_claim_can_replay_but_not_bypass() {
    let mut over_limit = Request::new(OnUnknown::Hold, Intent::Execute);
    over_limit.exceeded_limit = Some(Overload::NewKeys);

    let mut running_here = Request::new(OnUnknown::Hold, Intent::Execute);
    running_here.local = Some(LocalExecution::Executing);

    for (mut request, if_absent) in [
        (over_limit, overloaded(Overload::NewKeys)),
        (running_here, Step::Renew),
    ] {
        assert_eq!(request.start(), Step::Read);
        assert_eq!(request.clone().next(completed()), replay());
        assert_eq!(request.clone().next(STORE_DOWN), UNAVAILABLE);
        assert_eq!(request.next(ABSENT), if_absent);
    }
}

#[test]
fn local_execution_is_never_claimed_or_taken_over() {
    let mut request = Request::new(OnUnknown::Retry, Intent::Execute);
    request.local = Some(LocalExecution::Executing);

    assert_eq!(request.start(), Step::Read);
    assert_eq!(request.clone().next(expired_claim()), WAIT);

    // The store has lost the record. `Renew` makes the local execution write it again.
    for _ in 0..MAX_RENEWALS {
        assert_eq!(request.next(ABSENT), Step::Renew);
        assert_eq!(request.next(Event::Done), Step::Read);
    }
    assert_eq!(request.next(ABSENT), in_progress());
}

#[test]
fn probe_response_is_stored_before_replay() {
    let mut request = Request::probing(SECOND);
    let resolve = Step::Resolve(record(UNKNOWN), response());

    assert_eq!(request.next(executed()), resolve);
    assert_eq!(request.clone().next(STORE_DOWN), UNAVAILABLE);

    assert_eq!(request.next(Event::Done), Step::Read);
    assert_eq!(request.next(completed()), replay());
}

#[test]
fn probe_miss_allows_takeover_only_after_settle_and_without_local_execution() {
    let settled = Request::probing(SETTLE);
    let min_age = SETTLE + SECOND - CLOCK_TOLERANCE;
    let takeover = Step::Claim {
        expect: Expect::UnknownFor(record(UNKNOWN).token, min_age),
        previous: Some(record(UNKNOWN)),
    };
    assert_eq!(settled.clone().after(SECOND, NOT_EXECUTED), takeover);

    // `probe.settle` must have passed when the probe is sent, not only when it ends.
    let mut sent_too_early = Request::probing(SETTLE - SECOND);
    assert_eq!(sent_too_early.after(SETTLE, NOT_EXECUTED), still_unknown());

    let inconclusive = Event::Probed(ProbeOutcome::Inconclusive);
    assert_eq!(settled.clone().next(inconclusive), still_unknown());

    for local in LOCAL_EXECUTIONS {
        let mut request = settled.clone();
        request.local = Some(local);
        assert_eq!(request.next(NOT_EXECUTED), still_unknown());
    }
}

#[test]
fn restarts_conflicts_and_probes_are_bounded() {
    let mut restarting = Request::new(OnUnknown::Hold, Intent::Execute);
    for _ in 0..MAX_STARTS {
        assert_eq!(restarting.start(), CLAIM);
    }
    assert_eq!(restarting.start(), overloaded(Overload::StaleClaims));

    let mut conflicting = Request::claiming(OnUnknown::Hold);
    for _ in 1..MAX_CONFLICTS {
        assert_eq!(conflicting.next(ABSENT), CLAIM);
    }
    assert_eq!(
        conflicting.next(ABSENT),
        Step::Reject(Rejection::TooManyConflicts)
    );

    let mut probing = Request::probing(SETTLE);
    // The first probe is running. `Conflict` means that the record may have changed, so it is read
    // again. A second probe is allowed, but not a third.
    for expected in [probe(), still_unknown()] {
        assert_eq!(probing.next(Event::Conflict), Step::Read);
        assert_eq!(probing.next(found(UNKNOWN, SETTLE)), expected);
    }
}

#[test]
#[cfg_attr(debug_assertions, should_panic(expected = "does not belong"))]
fn event_before_the_start_never_executes() {
    let mut not_started = Request::new(OnUnknown::Hold, Intent::Execute);
    assert_eq!(not_started.next(Event::Done), UNAVAILABLE);
}

#[test]
#[cfg_attr(debug_assertions, should_panic(expected = "does not belong"))]
fn event_of_another_step_never_executes() {
    let mut probing = Request::probing(SETTLE);
    assert_eq!(probing.next(Event::Done), UNAVAILABLE);
}

#[test]
fn waiter_that_may_have_missed_the_window_does_not_claim() {
    let window = SECOND;
    let mut request = Request::claiming(OnUnknown::Hold);
    request.window = Some(window);

    let fresh_claim = found(State::Claimed, Duration::ZERO);
    assert_eq!(request.next(fresh_claim), Step::Wait(window / 4));

    assert_eq!(request.clone().after(window / 4, Event::Done), CLAIM);
    assert_eq!(request.after(window, Event::Done), in_progress());
}

/// For a cancellation, `Step::Execute` means to store the cancellation. Nothing is sent.
#[test]
fn cancellation_claims_a_new_or_released_key_and_never_bypasses() {
    let mut request = Request::cancelling(OnUnknown::Hold);
    assert_eq!(request.clone().next(STORE_DOWN), UNAVAILABLE);
    assert_eq!(request.clone().next(completed()), replay());

    assert_eq!(request.next(live_claim()), WAIT);
    assert_eq!(request.next(Event::Done), CLAIM);
    assert_eq!(request.next(Event::Done), Step::Execute);
}

#[test]
fn cancelled_key_is_rejected_for_every_intent_once_the_store_confirms_it() {
    let cancelled = State::Completed(StoredResponse::cancellation());
    let confirm = Step::ConfirmCancellation(record(cancelled.clone()));

    for mut request in [
        Request::claiming(OnUnknown::Retry),
        Request::cancelling(OnUnknown::Retry),
    ] {
        assert_eq!(request.next(found(cancelled.clone(), SECOND)), confirm);

        for failure in [Event::Conflict, STORE_DOWN] {
            assert_eq!(request.clone().next(failure), UNAVAILABLE);
        }
        let step = request.next(Event::Done);
        assert_eq!(step, Step::Reject(Rejection::Cancelled));
    }
}

#[test]
fn cancellation_takes_over_only_after_a_probe_has_shown_absence() {
    for unknown in [found(UNKNOWN, SETTLE), expired_claim()] {
        let mut request = Request::cancelling(OnUnknown::Retry);
        assert_eq!(request.next(unknown), still_unknown());
    }

    let after_a_miss = |age| {
        let mut request = Request::cancelling(probe_policy());
        assert_eq!(request.next(found(UNKNOWN, age)), probe());
        request.next(NOT_EXECUTED)
    };
    assert_eq!(after_a_miss(SETTLE - SECOND), still_unknown());
    assert_matches!(after_a_miss(SETTLE), Step::Claim { .. });
}

#[test]
fn cancellation_does_not_claim_a_released_key_that_still_runs_here() {
    for (intent, expected) in [(Intent::Execute, CLAIM), (Intent::Cancel, Step::Read)] {
        let mut request = Request::new(OnUnknown::Hold, intent);
        request.local = Some(LocalExecution::ClaimLost);

        assert_eq!(request.start(), expected);
    }
}

mod upstream_down {
    use super::*;

    const UNREACHABLE: Step = Step::Reject(Rejection::UpstreamUnreachable);

    fn wait_for(need: UpstreamNeed) -> Step {
        Step::WaitForUpstream {
            need,
            max_wait: Duration::MAX,
        }
    }

    fn reading(unknown: OnUnknown) -> Request {
        let mut request = Request::new(unknown, Intent::Execute);
        request.upstream = UpstreamAccess::Down;
        assert_eq!(request.start(), Step::Read);
        request
    }

    fn waiting() -> Request {
        let mut request = reading(OnUnknown::Hold);
        assert_eq!(request.next(ABSENT), wait_for(UpstreamNeed::UpOrTrial));
        request
    }

    #[test]
    fn new_key_is_claimed_only_after_the_wait_and_never_bypassed() {
        for upstream in [UpstreamAccess::Resumed, UpstreamAccess::Trial] {
            let mut request = waiting();
            request.upstream = upstream;

            assert_eq!(request.next(Event::Done), CLAIM);
            assert_eq!(request.clone().next(Event::Done), Step::Execute);
            assert_eq!(request.next(STORE_DOWN), UNAVAILABLE);
        }
    }

    #[test]
    fn record_is_read_once_more_when_time_runs_out() {
        let mut request = waiting();
        request.exceeded_limit = Some(Overload::Executions);
        assert_eq!(request.next(Event::Done), Step::Read);

        assert_eq!(request.clone().next(completed()), Step::Replay(response()));
        assert_eq!(request.next(ABSENT), wait_for(UpstreamNeed::UpOrTrial));
        assert_eq!(request.next(Event::WaitRefused), UNREACHABLE);
    }

    #[test]
    fn cancellation_of_a_new_key_does_not_wait() {
        let mut request = Request::new(OnUnknown::Hold, Intent::Cancel);
        request.upstream = UpstreamAccess::Down;

        assert_eq!(request.start(), CLAIM);
    }

    #[test]
    fn neither_a_takeover_nor_a_probe_is_a_trial() {
        for unknown in [OnUnknown::Retry, probe_policy()] {
            let mut request = reading(unknown);
            request.upstream = UpstreamAccess::Trial;

            assert_eq!(
                request.next(found(UNKNOWN, SETTLE)),
                wait_for(UpstreamNeed::Up)
            );
            let still_unknown = outcome_unknown(record(UNKNOWN).started_at);
            assert_eq!(request.next(Event::WaitRefused), still_unknown);
        }
    }

    #[test]
    fn verdict_from_before_the_wait_is_discarded() {
        for start in [Request::claiming, Request::cancelling] {
            let mut request = start(probe_policy());

            let inconclusive = Event::Probed(ProbeOutcome::Inconclusive);
            for verdict in [NOT_EXECUTED, inconclusive, NOT_EXECUTED] {
                assert_eq!(request.next(found(UNKNOWN, SETTLE)), probe());

                request.upstream = UpstreamAccess::Down;
                assert_eq!(request.next(verdict), wait_for(UpstreamNeed::Up));

                request.upstream = UpstreamAccess::Resumed;
                assert_eq!(request.next(Event::Done), Step::Read);
            }
        }
    }

    #[test]
    fn stale_probe_is_repeated_once_without_a_wait() {
        let stale = || Event::Probed(ProbeOutcome::Stale);
        let mut request = Request::probing(SETTLE);

        assert_eq!(request.next(stale()), Step::Read);
        assert_eq!(request.next(found(UNKNOWN, SETTLE)), probe());
        assert_eq!(request.next(stale()), Step::Read);

        let still_unknown = outcome_unknown(record(UNKNOWN).started_at);
        assert_eq!(request.clone().next(found(UNKNOWN, SETTLE)), still_unknown);

        request.upstream = UpstreamAccess::Down;
        assert_eq!(
            request.next(found(UNKNOWN, SETTLE)),
            wait_for(UpstreamNeed::Up)
        );
    }

    #[test]
    fn lookup_service_is_probed_but_the_takeover_waits() {
        let mut plan = samples::probe_plan(Some(SETTLE));
        plan.upstream = Some("http://lookup".into());
        let mut request = reading(OnUnknown::Probe(plan));

        assert_eq!(request.next(found(UNKNOWN, SETTLE)), probe());
        assert_eq!(request.next(NOT_EXECUTED), wait_for(UpstreamNeed::Up));
    }

    #[test]
    fn refused_connections_do_not_count_as_stale_claims() {
        let mut request = waiting();

        for _ in 0..2 * MAX_STARTS {
            assert_eq!(request.start(), Step::Read);
            assert_eq!(request.next(ABSENT), wait_for(UpstreamNeed::UpOrTrial));
        }
    }

    #[test]
    fn request_hash_is_read_within_each_window() {
        let mut request = reading(OnUnknown::Hold);
        request.window = Some(SECOND * 4);

        let short_wait = Step::WaitForUpstream {
            need: UpstreamNeed::UpOrTrial,
            max_wait: SECOND,
        };
        assert_eq!(request.next(ABSENT), short_wait);

        request.upstream = UpstreamAccess::Resumed;
        assert_eq!(request.clone().after(SECOND, Event::Done), CLAIM);
        assert_eq!(request.after(SECOND * 4, Event::Done), UNREACHABLE);
    }
}
