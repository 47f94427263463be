//! The state machine that decides whether a request with an idempotency key is executed, replayed
//! or rejected.
//!
//! [`Acquire`] performs no I/O. Its driver performs each [`Step`] and reports the result as an
//! [`Event`]. The proxy and the model checker are both drivers. A new key takes the steps `Claim`,
//! `Execute`; a retry takes `Claim`, `Replay`.
//!
//! A [cancellation](super::cancel) takes the steps of a retry, but never replaces an outcome that
//! may have been an execution.

use std::time::Duration;

use super::{
    cancel::Intent,
    claim::{Claim, ClaimRequest},
    decide::{self, Decision, LocalExecution, StoreFailure},
    rejection::{Overload, Rejection},
    swap::{Expect, SwapResult},
};
use crate::idempotency::{
    policy::{OnStoreDown, Policy},
    record::{FirstAttempt, Record, StoredRecord, WallMillis, response::StoredResponse},
};

/// How many times one request may report [`Event::Start`]. A request starts over if, by the time it
/// is ready to be sent, too little of its lease is left.
const MAX_STARTS: u8 = 4;
/// The number of write conflicts after which a request is rejected. Prevents an endless loop if the
/// store misbehaves.
const MAX_CONFLICTS: u8 = 32;
/// How many times one request may query the upstream about an unknown outcome. A second query is
/// needed if the record changed during the first.
const MAX_PROBES: u8 = 2;
/// How many times a duplicate request may use [`Step::Renew`] to recreate a claim that the store
/// has lost.
const MAX_RENEWALS: u8 = 3;
/// Allowed drift and rounding between the local and store clocks during a probe. As long as
/// `probe.settle` is longer than this, a record that was rewritten during the probe is still
/// detected.
const CLOCK_TOLERANCE: Duration = Duration::from_millis(50);

/// An action that the caller of [`Acquire::next`] must perform. Any step that uses the store can
/// also result in [`Event::StoreFailed`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub enum Step {
    /// Write a claim with a new token, and report [`Event::from_claim`].
    Claim {
        /// The write's precondition: `Absent` for a new key. Any other value replaces a record
        /// whose outcome is unknown.
        expect: Expect,
        /// The record to restore if the claim is released. See [`Claim::previous`].
        previous: Option<Box<Record>>,
    },
    /// Read the record without claiming it, and report `Found`.
    Read,
    /// Another request in this process is executing this key, but its record is missing. Make that
    /// request renew its claim, which recreates the record, and report `Done`.
    Renew,
    /// Wait at most this long for the record to change. Report `Done`, or `WaitRefused`.
    Wait(Duration),
    /// Rewrite this expired claim as an unknown outcome. Report `Done` or `Conflict`.
    MarkExpired(Box<Record>),
    /// Probe the upstream and report `Probed`, or `Conflict` if another request's probe may have
    /// changed the record.
    Probe(FirstAttempt),
    /// Complete this record with a probe's response, if its outcome is still unknown. Report `Done`
    /// or `Conflict`.
    Resolve(Box<Record>, StoredResponse),
    /// The key is claimed, so carry out the request's [`Intent`]: send it to the upstream, or store
    /// its cancellation. Report `Conflict` instead if this process turns out to be executing the
    /// key already, or `LimitReached` if a limit was reached while the claim was being written.
    Execute,
    /// Release the claim, which must not be executed. Report `Done`, even if that has to be
    /// repeated in the background.
    Release,
    /// Final: replay this response.
    Replay(StoredResponse),
    /// Final: reject the request.
    Reject(Rejection),
    /// Final: forward the request unprotected (`store_down = "bypass"`).
    Bypass,
}

/// The result of a [`Step`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The first event. Reported again if the request released its claim unused and starts over.
    Start,
    /// The step succeeded.
    Done,
    /// The store returned the current record, or `None` if there is none.
    Found(Option<Box<StoredRecord>>),
    /// A concurrent change made the step obsolete.
    Conflict,
    /// The store operation failed.
    StoreFailed(StoreFailure),
    /// A new execution would exceed this limit.
    LimitReached(Overload),
    /// Too many requests are waiting already.
    WaitRefused,
    /// The probe finished.
    Probed(ProbeOutcome),
}

impl Event {
    /// Converts the store's reply to a claim. A conflict with the claim's own token is a success:
    /// an earlier copy of the write was applied, and its reply was lost.
    #[must_use]
    pub fn from_claim(claim: &Claim, result: SwapResult) -> Self {
        match result {
            SwapResult::Applied | SwapResult::Recreated => Self::Done,
            SwapResult::Conflict {
                current: Some(current),
            } if current.record.token == claim.token => Self::Done,
            SwapResult::Conflict { current } => Self::Found(current.map(Box::new)),
        }
    }
}

/// The result of probing the upstream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProbeOutcome {
    /// The operation was executed, and this response is to be replayed.
    Executed(StoredResponse),
    /// The operation has not been executed so far.
    NotExecuted,
    /// The probe failed, or its response proves nothing.
    Inconclusive,
    /// A limit prevented the probe from completing.
    Overloaded(Overload),
}

/// The inputs to a transition other than the event. The driver samples them for each call to
/// [`Acquire::next`].
#[derive(Clone, Copy, Debug)]
pub struct Situation<'a> {
    /// The route's policy.
    pub policy: &'a Policy,
    /// The operation to claim.
    pub request: &'a ClaimRequest,
    /// Time since the previous call to `next`.
    pub elapsed: Duration,
    /// This process's other execution of the key, if any.
    pub local: Option<LocalExecution>,
    /// The resource limit that a new execution would exceed, if any.
    pub exceeded_limit: Option<Overload>,
}

/// The state of one request's attempts to claim its key. Restarting does not reset the wait timeout
/// or retry counts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Acquire {
    intent: Intent,
    pending: Pending,
    /// The unused part of `wait_timeout`.
    wait_remaining: Duration,
    /// Whether this request has ever seen a record for its key. If so, it must not bypass the
    /// store.
    has_seen_record: bool,
    /// How much longer the completed or unknown record that this request last read must exist, or
    /// zero.
    outcome_ttl: Duration,
    /// Whether a probe has confirmed that the operation was executed. If so, this request never
    /// executes it.
    is_executed: bool,
    starts: u8,
    conflicts: u8,
    probes: u8,
    renewals: u8,
}

/// The step that the driver is performing, with the data needed to handle its result.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
enum Pending {
    #[default]
    Nothing,
    Claim,
    Takeover,
    Read(IfAbsent),
    Renew,
    Wait {
        started_at: WallMillis,
    },
    MarkExpired {
        started_at: WallMillis,
    },
    Probe {
        record: Box<Record>,
        unknown_for: Option<Duration>,
    },
    Resolve,
    Execute,
    Release(AfterRelease),
}

/// How to continue once an unused claim has been released.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum AfterRelease {
    Retry,
    Overloaded(Overload),
    Unavailable,
}

/// How to continue if a [`Step::Read`] finds no record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum IfAbsent {
    /// Claim the key, provided that the outcome which this request saw earlier may have expired by
    /// now.
    Claim,
    /// This process is executing the key: have that request recreate its record, or else reject
    /// this one.
    InProgress,
    Overloaded(Overload),
}

impl Acquire {
    /// Creates the state for one request and starts its wait timeout.
    pub fn new(policy: &Policy, intent: Intent) -> Self {
        Self {
            intent,
            wait_remaining: policy.in_flight.wait_timeout(),
            ..Self::default()
        }
    }

    /// Returns the next step, given the result of the previous one.
    pub fn next(&mut self, event: Event, situation: &Situation<'_>) -> Step {
        self.advance_time(situation.elapsed);
        match (std::mem::take(&mut self.pending), event) {
            (_, Event::Start) if self.starts < MAX_STARTS => {
                self.starts += 1;
                // Forget any outcome seen so far. This request may itself have taken over that
                // record and released it, so a missing record would not indicate data loss.
                self.outcome_ttl = Duration::ZERO;
                self.claim_or_read(situation)
            }
            (_, Event::Start) => Step::Reject(Rejection::Overloaded(Overload::StaleClaims)),

            (Pending::Claim | Pending::Takeover, Event::Done) => {
                self.issue(Pending::Execute, Step::Execute)
            }
            (
                Pending::Claim | Pending::Takeover | Pending::Read(_),
                Event::Found(Some(current)),
            ) => self.on_record(*current, situation),
            // The write's precondition failed, but there is no record now.
            (Pending::Claim | Pending::Takeover, Event::Found(None)) => self.retry(situation),

            // The claim was written, but must not be used. `UnsafeClaim`: the store may have lost
            // an earlier record.
            (Pending::Claim | Pending::Takeover, Event::StoreFailed(StoreFailure::UnsafeClaim)) => {
                self.release(AfterRelease::Unavailable)
            }
            (Pending::Execute, Event::Conflict) => self.release(AfterRelease::Retry),
            (Pending::Execute, Event::LimitReached(limit)) => {
                self.release(AfterRelease::Overloaded(limit))
            }
            (Pending::Release(then), Event::Done) => match then {
                AfterRelease::Retry => self.retry(situation),
                AfterRelease::Overloaded(limit) => Step::Reject(Rejection::Overloaded(limit)),
                AfterRelease::Unavailable => Step::Reject(Rejection::StoreUnavailable),
            },

            (Pending::Read(IfAbsent::InProgress), Event::Found(None))
                if self.renewals < MAX_RENEWALS =>
            {
                self.renewals += 1;
                self.issue(Pending::Renew, Step::Renew)
            }
            (Pending::Read(then), Event::Found(None)) => self.on_absent(then, situation),

            // The completed record of a `request-hash` key lasts only for `window`. After a wait
            // that long, the first request may have completed and its record expired unnoticed, so
            // claiming could execute it again.
            (Pending::Wait { started_at }, Event::Done)
                if situation
                    .request
                    .window
                    .is_some_and(|window| situation.elapsed >= window) =>
            {
                Step::Reject(Rejection::InProgress { started_at })
            }
            (Pending::Renew | Pending::Wait { .. }, Event::Done) => self.claim_or_read(situation),
            (Pending::Wait { started_at }, Event::WaitRefused) => {
                Step::Reject(Rejection::InProgress { started_at })
            }

            // The lease has expired, so the outcome is unknown whether or not the write succeeded.
            (Pending::MarkExpired { started_at }, Event::Done | Event::StoreFailed(_)) => {
                outcome_unknown(started_at)
            }
            (
                Pending::Probe {
                    record,
                    unknown_for,
                },
                Event::Probed(outcome),
            ) => self.on_probe(outcome, record, unknown_for, situation),
            (Pending::Resolve, Event::Done)
            | (
                Pending::MarkExpired { .. } | Pending::Probe { .. } | Pending::Resolve,
                Event::Conflict,
            ) => self.retry(situation),

            (Pending::Claim, Event::StoreFailed(StoreFailure::Unreachable))
                if self.may_bypass(situation) =>
            {
                Step::Bypass
            }
            (
                Pending::Claim | Pending::Takeover | Pending::Read(_) | Pending::Resolve,
                Event::StoreFailed(failure),
            ) => Step::Reject(failure.rejection()),
            // The event does not belong to the step, so it is not safe to execute.
            (_, _) => Step::Reject(Rejection::StoreUnavailable),
        }
    }

    /// Returns whether the request was rejected because its record changed during every attempt.
    pub fn is_exhausted(&self) -> bool {
        self.conflicts >= MAX_CONFLICTS
    }

    /// Returns whether the request may be forwarded unprotected while the store is unreachable.
    /// There must be no sign of an earlier attempt: no record, no conflict with one, and no request
    /// in this process that started executing the key while the claim was pending.
    fn may_bypass(&self, situation: &Situation<'_>) -> bool {
        let is_new_key = !self.has_seen_record && self.conflicts == 0 && situation.local.is_none();
        self.intent == Intent::Execute
            && situation.policy.store_down == OnStoreDown::Bypass
            && is_new_key
    }

    /// Claims the key if this request may create a record. Otherwise only reads the record, so that
    /// a stored response can still be replayed.
    fn claim_or_read(&mut self, situation: &Situation<'_>) -> Step {
        let is_running_here = match situation.local {
            Some(LocalExecution::Executing | LocalExecution::Persisting) => true,
            // An operator who releases a running request allows a second execution, but does not
            // undo the first.
            Some(LocalExecution::ClaimLost) => self.intent == Intent::Cancel,
            None => false,
        };

        let if_absent = if is_running_here {
            // Do not claim a key this process is executing, even if the store lost its record.
            IfAbsent::InProgress
        } else if let Some(limit) = situation.exceeded_limit {
            IfAbsent::Overloaded(limit)
        } else if self.has_seen_outcome() {
            // A claim would succeed if the store has lost that outcome, so check that it is still
            // there.
            IfAbsent::Claim
        } else {
            return self.issue(
                Pending::Claim,
                Step::Claim {
                    expect: Expect::Absent,
                    previous: None,
                },
            );
        };
        self.issue(Pending::Read(if_absent), Step::Read)
    }

    /// Counts a conflict and tries again, unless that was the last attempt.
    fn retry(&mut self, situation: &Situation<'_>) -> Step {
        self.conflicts = self.conflicts.saturating_add(1);
        if self.is_exhausted() {
            Step::Reject(Rejection::StoreUnavailable)
        } else {
            self.claim_or_read(situation)
        }
    }

    fn release(&mut self, then: AfterRelease) -> Step {
        self.issue(Pending::Release(then), Step::Release)
    }

    /// Claims a key whose outcome is unknown. This counts as a conflict, because it too can fail
    /// and be repeated.
    fn take_over(&mut self, expect: Expect, previous: Option<Box<Record>>) -> Step {
        self.conflicts = self.conflicts.saturating_add(1);
        if self.is_exhausted() {
            return Step::Reject(Rejection::StoreUnavailable);
        }
        self.issue(Pending::Takeover, Step::Claim { expect, previous })
    }

    /// Handles a record that another request wrote.
    fn on_record(&mut self, current: StoredRecord, situation: &Situation<'_>) -> Step {
        let mut decision = decide::on_existing(
            situation.policy,
            situation.request.caller,
            situation.request.fingerprint,
            &current,
        );
        if let Some(local @ (LocalExecution::Executing | LocalExecution::Persisting)) =
            situation.local
        {
            // This process is still running the original request, so even an expired claim must not
            // be taken over.
            decision = decision.with_local_execution(situation.policy, &current, local);
        }
        self.observe(&current, situation);
        let started_at = current.record.started_at;
        match decision {
            Decision::Replay(response) => Step::Replay(response),
            Decision::Reject(rejection) => Step::Reject(rejection),
            Decision::Wait if !self.wait_remaining.is_zero() => {
                // A completed `request-hash` record lasts only for `window`, so read it several
                // times in that period.
                let limit = situation
                    .request
                    .window
                    .map_or(Duration::MAX, |window| window / 4);
                self.issue(
                    Pending::Wait { started_at },
                    Step::Wait(self.wait_remaining.min(limit)),
                )
            }
            Decision::Wait => Step::Reject(Rejection::InProgress { started_at }),
            // Only a webhook route takes over the record of a different request. Routes share keys,
            // so it must not do that to a record of another route, which may not allow executing
            // again.
            Decision::TryClaim(_)
                if current.record.route != situation.request.route
                    && current.record.fingerprint != situation.request.fingerprint =>
            {
                let is_same_caller = current.record.caller == situation.request.caller;
                Step::Reject(if is_same_caller {
                    Rejection::KeyReused
                } else {
                    Rejection::CallerChanged
                })
            }
            // `unknown = "retry"` allows a takeover without proof that the operation did not run.
            Decision::TryClaim(_) if self.intent == Intent::Cancel => outcome_unknown(started_at),
            Decision::TryClaim(expect) => self.take_over(expect, Some(Box::new(current.record))),
            Decision::MarkUnknown => self.issue(
                Pending::MarkExpired { started_at },
                Step::MarkExpired(Box::new(current.record)),
            ),
            Decision::Probe { unknown_for } if self.probes < MAX_PROBES => {
                self.probes += 1;
                let step = Step::Probe(current.record.first_attempt());
                self.issue(
                    Pending::Probe {
                        record: Box::new(current.record),
                        unknown_for,
                    },
                    step,
                )
            }
            Decision::Probe { .. } => outcome_unknown(started_at),
        }
    }

    /// Handles a probe's result. `unknown_for` is `None` unless `probe.settle` had passed when the
    /// probe was sent.
    fn on_probe(
        &mut self,
        outcome: ProbeOutcome,
        record: Box<Record>,
        unknown_for: Option<Duration>,
        situation: &Situation<'_>,
    ) -> Step {
        match (outcome, unknown_for) {
            (ProbeOutcome::Executed(response), _) => {
                self.is_executed = true;
                self.issue(Pending::Resolve, Step::Resolve(record, response))
            }
            // "Not executed" is final only after `probe.settle`, and if this process is not still
            // sending the request.
            (ProbeOutcome::NotExecuted, Some(unknown_for))
                if situation.local.is_none() && !self.is_executed =>
            {
                // `UnknownFor` requires that the outcome has been unknown for `min_age`. A write
                // resets that age, so the claim fails if the record was rewritten during the probe.
                // The verdict may be wrong, as when a router answers 404 for an application that is
                // down, so a release restores the record.
                let min_age = unknown_for + situation.elapsed.saturating_sub(CLOCK_TOLERANCE);
                self.take_over(Expect::UnknownFor(record.token, min_age), Some(record))
            }
            (ProbeOutcome::NotExecuted | ProbeOutcome::Inconclusive, _) => {
                outcome_unknown(record.started_at)
            }
            (ProbeOutcome::Overloaded(limit), _) => Step::Reject(Rejection::Overloaded(limit)),
        }
    }

    fn on_absent(&mut self, then: IfAbsent, situation: &Situation<'_>) -> Step {
        match then {
            // The record was released or lost. Treating the key as new could execute the operation
            // twice.
            _ if self.has_seen_outcome() => Step::Reject(Rejection::StoreUnavailable),
            IfAbsent::Claim => self.retry(situation),
            IfAbsent::InProgress => Step::Reject(Rejection::InProgress {
                started_at: situation.request.started_at,
            }),
            IfAbsent::Overloaded(limit) => Step::Reject(Rejection::Overloaded(limit)),
        }
    }

    /// Returns whether this request knows of an earlier outcome whose record should still exist.
    fn has_seen_outcome(&self) -> bool {
        self.is_executed || !self.outcome_ttl.is_zero()
    }

    /// Notes that the key has a record, and how long it must still exist. For a claim that is zero,
    /// because its holder may release it at any time.
    fn observe(&mut self, current: &StoredRecord, situation: &Situation<'_>) {
        self.has_seen_record = true;
        let ttl = if current.record.has_recorded_outcome() {
            current.min_time_to_live()
        } else {
            Duration::ZERO
        };
        self.outcome_ttl = ttl.saturating_sub(situation.elapsed);
    }

    fn advance_time(&mut self, elapsed: Duration) {
        self.wait_remaining = self.wait_remaining.saturating_sub(elapsed);
        self.outcome_ttl = self.outcome_ttl.saturating_sub(elapsed);
    }

    fn issue(&mut self, pending: Pending, step: Step) -> Step {
        self.pending = pending;
        step
    }
}

fn outcome_unknown(started_at: WallMillis) -> Step {
    Step::Reject(Rejection::OutcomeUnknown {
        since: Some(started_at),
    })
}

#[cfg(test)]
mod tests {
    //! Tests for the acquisition state machine. `tests/tiers/model` checks its behaviour under
    //! concurrency.

    use http::StatusCode;

    use super::*;
    use crate::idempotency::{
        CallerTag, Fingerprint, State, StoredBody, UnknownReason,
        policy::{InFlight, OnUnknown, Preset},
        samples,
    };

    const SECOND: Duration = Duration::from_secs(1);
    const SETTLE: Duration = Duration::from_secs(60);
    const CLAIM: Step = Step::Claim {
        expect: Expect::Absent,
        previous: None,
    };
    const UNAVAILABLE: Step = Step::Reject(Rejection::StoreUnavailable);
    const ABSENT: Event = Event::Found(None);
    const STORE_DOWN: Event = Event::StoreFailed(StoreFailure::Unreachable);
    const UNKNOWN: State = State::Unknown {
        reason: UnknownReason::ResponseLost,
        response: None,
    };

    /// A state machine and the situation that it runs in.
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
            let in_flight = InFlight::Wait {
                timeout: 10 * SECOND,
            };
            let policy = Policy {
                unknown,
                in_flight,
                store_down: OnStoreDown::Bypass,
                ..samples::policy()
            };
            Self {
                machine: Acquire::new(&policy, Intent::Execute),
                policy,
                local: None,
                exceeded_limit: None,
                window: None,
            }
        }

        /// Returns a request that has sent its first claim.
        fn claiming(unknown: OnUnknown) -> Self {
            let mut request = Self::new(unknown);
            assert_eq!(request.start(), CLAIM);
            request
        }

        /// Returns a cancellation that has sent its first claim.
        fn cancelling(unknown: OnUnknown) -> Self {
            let mut request = Self::new(unknown);
            request.machine = Acquire::new(&request.policy, Intent::Cancel);
            assert_eq!(request.start(), CLAIM);
            request
        }

        /// Returns a request that is probing an outcome that has been unknown for `age`.
        fn probing(age: Duration) -> Self {
            let mut request = Self::claiming(OnUnknown::Probe(samples::probe_plan(Some(SETTLE))));
            assert_eq!(request.next(found(UNKNOWN, age)), probe());
            request
        }

        fn start(&mut self) -> Step {
            self.next(Event::Start)
        }

        fn next(&mut self, event: Event) -> Step {
            self.after(Duration::ZERO, event)
        }

        fn after(&mut self, elapsed: Duration, event: Event) -> Step {
            let Self {
                ref policy,
                local,
                exceeded_limit,
                ..
            } = *self;
            let request = &ClaimRequest {
                window: self.window,
                ..samples::claim_request(policy)
            };
            self.machine.next(
                event,
                &Situation {
                    policy,
                    request,
                    elapsed,
                    local,
                    exceeded_limit,
                },
            )
        }
    }

    /// Returns the record of an earlier attempt at the same operation.
    fn record(state: State) -> Box<Record> {
        Box::new(samples::claim(2, &samples::policy()).record(state))
    }

    fn found(state: State, idle: Duration) -> Event {
        Event::Found(Some(Box::new(StoredRecord {
            record: *record(state),
            idle,
        })))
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

    fn probe() -> Step {
        Step::Probe(record(UNKNOWN).first_attempt())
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
        assert_eq!(
            Request::claiming(OnUnknown::Hold).next(Event::Done),
            Step::Execute
        );
        assert_eq!(
            Request::claiming(OnUnknown::Hold).next(completed()),
            Step::Replay(response())
        );
    }

    #[test]
    fn unusable_claim_is_released_before_anything_else() {
        let mut request = Request::claiming(OnUnknown::Hold);
        assert_eq!(
            request.next(Event::StoreFailed(StoreFailure::UnsafeClaim)),
            Step::Release
        );
        assert_eq!(request.next(Event::Done), UNAVAILABLE);

        let overloaded = Step::Reject(Rejection::Overloaded(Overload::Executions));
        for (refusal, then) in [
            (Event::Conflict, CLAIM),
            (Event::LimitReached(Overload::Executions), overloaded),
        ] {
            let mut request = Request::claiming(OnUnknown::Hold);
            assert_eq!(request.next(Event::Done), Step::Execute);
            assert_eq!(request.next(refusal), Step::Release);
            assert_eq!(request.next(Event::Done), then);
        }
    }

    #[test]
    fn conflict_with_own_token_is_a_success() {
        let conflict = || SwapResult::Conflict {
            current: Some(StoredRecord {
                record: *record(State::Claimed),
                idle: SECOND,
            }),
        };
        assert_eq!(
            Event::from_claim(&samples::claim(2, &samples::policy()), conflict()),
            Event::Done
        );
        assert_eq!(
            Event::from_claim(&samples::claim(1, &samples::policy()), conflict()),
            live_claim()
        );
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
        assert_eq!(
            request.next(expired_claim()),
            Step::MarkExpired(record(State::Claimed))
        );
        assert_eq!(request.clone().next(Event::Done), still_unknown());
        assert_eq!(request.clone().next(STORE_DOWN), still_unknown());
        assert_eq!(request.next(Event::Conflict), CLAIM);
    }

    #[test]
    fn takeover_carries_previous_record_and_never_bypasses() {
        let mut request = Request::claiming(OnUnknown::Retry);
        let expect = Expect::OutcomeUnknown(record(UNKNOWN).token);
        assert_eq!(
            request.next(found(UNKNOWN, SECOND)),
            Step::Claim {
                expect,
                previous: Some(record(UNKNOWN))
            }
        );
        assert_eq!(request.clone().next(STORE_DOWN), UNAVAILABLE);
        assert_eq!(request.next(Event::Done), Step::Execute);
    }

    #[test]
    fn webhook_takes_over_a_different_request_only_on_its_own_route() {
        let own = *record(UNKNOWN);
        let (fingerprint, caller) = (Fingerprint([0xEE; 32]), CallerTag([0xEE; 32]));
        let other_route = Record {
            route: "other".into(),
            ..own.clone()
        };
        for (earlier, rejection) in [
            (
                Record {
                    fingerprint,
                    caller,
                    ..own
                },
                None,
            ),
            (other_route.clone(), None),
            (
                Record {
                    fingerprint,
                    ..other_route.clone()
                },
                Some(Rejection::KeyReused),
            ),
            (
                Record {
                    fingerprint,
                    caller,
                    ..other_route
                },
                Some(Rejection::CallerChanged),
            ),
        ] {
            let mut request = Request::claiming(OnUnknown::Retry);
            request.policy.outcome = Preset::Webhook.into();
            let previous = Some(Box::new(earlier.clone()));
            let takeover = Step::Claim {
                expect: Expect::OutcomeUnknown(earlier.token),
                previous,
            };
            let found = Event::Found(Some(Box::new(StoredRecord {
                record: earlier,
                idle: SECOND,
            })));
            assert_eq!(
                request.next(found),
                rejection.map_or(takeover, Step::Reject)
            );
        }
    }

    #[test]
    fn bypass_requires_opt_in_an_unreachable_store_and_no_known_record() {
        let mut request = Request::claiming(OnUnknown::Hold);
        assert_eq!(request.clone().next(STORE_DOWN), Step::Bypass);
        for (failure, rejection) in [
            (StoreFailure::Refused, Rejection::StoreUnavailable),
            (StoreFailure::Indeterminate, Rejection::StoreUnavailable),
            (
                StoreFailure::Unreadable,
                Rejection::OutcomeUnknown { since: None },
            ),
            (
                StoreFailure::MemoryLimit,
                Rejection::Overloaded(Overload::BodyMemory),
            ),
        ] {
            assert_eq!(
                request.clone().next(Event::StoreFailed(failure)),
                Step::Reject(rejection)
            );
        }
        let mut rejecting = request.clone();
        rejecting.policy.store_down = OnStoreDown::Reject;
        assert_eq!(rejecting.next(STORE_DOWN), UNAVAILABLE);
        // The claim met a record, which changed before it could be read.
        let mut conflicted = request.clone();
        assert_eq!(conflicted.next(Event::Found(None)), CLAIM);
        assert_eq!(conflicted.next(STORE_DOWN), UNAVAILABLE);
        let _ = request.next(live_claim());
        assert_eq!(request.next(Event::Done), CLAIM);
        assert_eq!(request.next(STORE_DOWN), UNAVAILABLE);
    }

    #[test]
    fn key_that_started_executing_locally_is_not_bypassed() {
        for local in [
            LocalExecution::Executing,
            LocalExecution::Persisting,
            LocalExecution::ClaimLost,
        ] {
            assert_eq!(
                Request {
                    local: Some(local),
                    ..Request::claiming(OnUnknown::Hold)
                }
                .next(STORE_DOWN),
                UNAVAILABLE
            );
        }
    }

    #[test]
    fn key_seen_before_a_restart_is_not_bypassed() {
        let mut request = Request::claiming(OnUnknown::Retry);
        let _ = request.next(found(UNKNOWN, SECOND));
        assert_eq!(request.next(Event::Done), Step::Execute);
        assert_eq!(request.start(), CLAIM);
        assert_eq!(request.next(STORE_DOWN), UNAVAILABLE);
    }

    #[test]
    fn disappeared_outcome_is_rejected_unless_it_expired() {
        let mut request = Request::claiming(OnUnknown::Retry);
        let _ = request.next(found(UNKNOWN, SECOND));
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
            // An expired claim is not a recorded outcome, so only the probe shows that the
            // operation ran.
            let mut request = Request::claiming(Request::probing(SETTLE).policy.unknown);
            assert_eq!(request.next(expired_claim()), probe());
            let _ = request.next(Event::Probed(ProbeOutcome::Executed(response())));
            assert_eq!(request.next(resolved), Step::Read);
            assert_eq!(request.clone().next(ABSENT), UNAVAILABLE);
            assert_eq!(request.clone().next(STORE_DOWN), UNAVAILABLE);
            assert_eq!(request.next(found(UNKNOWN, SETTLE)), probe());
            assert_eq!(
                request.next(Event::Probed(ProbeOutcome::NotExecuted)),
                still_unknown()
            );
        }
    }

    #[test]
    fn request_that_may_not_claim_can_replay_but_not_bypass() {
        let new = || Request::new(OnUnknown::Hold);
        let limit = Overload::NewKeys;
        for (mut request, if_absent) in [
            (
                Request {
                    exceeded_limit: Some(limit),
                    ..new()
                },
                Step::Reject(Rejection::Overloaded(limit)),
            ),
            (
                Request {
                    local: Some(LocalExecution::Executing),
                    ..new()
                },
                Step::Renew,
            ),
        ] {
            assert_eq!(request.start(), Step::Read);
            assert_eq!(request.clone().next(completed()), Step::Replay(response()));
            assert_eq!(request.clone().next(STORE_DOWN), UNAVAILABLE);
            assert_eq!(request.next(ABSENT), if_absent);
        }
    }

    #[test]
    fn local_execution_is_never_claimed_or_taken_over() {
        let mut request = Request {
            local: Some(LocalExecution::Executing),
            ..Request::new(OnUnknown::Retry)
        };
        assert_eq!(request.start(), Step::Read);
        assert_eq!(
            request.clone().next(expired_claim()),
            Step::Wait(10 * SECOND)
        );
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
        assert_eq!(
            request.next(executed),
            Step::Resolve(record(UNKNOWN), response())
        );
        assert_eq!(request.clone().next(STORE_DOWN), UNAVAILABLE);
        assert_eq!(request.next(Event::Done), Step::Read);
        assert_eq!(request.next(completed()), Step::Replay(response()));
    }

    #[test]
    fn probe_miss_allows_takeover_only_after_settle_and_without_local_execution() {
        const MISS: Event = Event::Probed(ProbeOutcome::NotExecuted);
        let expect = Expect::UnknownFor(record(UNKNOWN).token, SETTLE + SECOND - CLOCK_TOLERANCE);
        assert_eq!(
            Request::probing(SETTLE).after(SECOND, MISS),
            Step::Claim {
                expect,
                previous: Some(record(UNKNOWN))
            }
        );
        assert_eq!(
            Request::probing(SETTLE - SECOND).after(SETTLE, MISS),
            still_unknown()
        );
        assert_eq!(
            Request::probing(SETTLE).next(Event::Probed(ProbeOutcome::Inconclusive)),
            still_unknown()
        );
        for local in [
            LocalExecution::Executing,
            LocalExecution::Persisting,
            LocalExecution::ClaimLost,
        ] {
            assert_eq!(
                Request {
                    local: Some(local),
                    ..Request::probing(SETTLE)
                }
                .next(MISS),
                still_unknown()
            );
        }
    }

    #[test]
    fn restarts_conflicts_and_probes_are_bounded() {
        let mut request = Request::new(OnUnknown::Hold);
        for _ in 0..MAX_STARTS {
            assert_eq!(request.start(), CLAIM);
        }
        assert_eq!(
            request.start(),
            Step::Reject(Rejection::Overloaded(Overload::StaleClaims))
        );

        let mut request = Request::claiming(OnUnknown::Hold);
        for _ in 1..MAX_CONFLICTS {
            assert_eq!(request.next(ABSENT), CLAIM);
        }
        assert_eq!(request.next(ABSENT), UNAVAILABLE);
        assert!(request.machine.is_exhausted());

        let mut request = Request::probing(SETTLE);
        for expected in [probe(), still_unknown()] {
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
        let mut request = Request {
            window: Some(SECOND),
            ..Request::claiming(OnUnknown::Hold)
        };
        assert_eq!(
            request.next(found(State::Claimed, Duration::ZERO)),
            Step::Wait(SECOND / 4)
        );
        assert_eq!(request.clone().after(SECOND / 4, Event::Done), CLAIM);
        assert!(matches!(
            request.after(SECOND, Event::Done),
            Step::Reject(Rejection::InProgress { .. })
        ));
    }

    #[test]
    fn cancellation_claims_a_new_or_released_key_and_never_bypasses() {
        let mut request = Request::cancelling(OnUnknown::Hold);
        assert_eq!(request.clone().next(STORE_DOWN), UNAVAILABLE);
        assert_eq!(request.clone().next(completed()), Step::Replay(response()));

        assert_eq!(request.next(live_claim()), Step::Wait(10 * SECOND));
        assert_eq!(request.next(Event::Done), CLAIM);
        assert_eq!(request.next(Event::Done), Step::Execute);
    }

    #[test]
    fn cancelled_key_is_rejected_for_every_intent() {
        let cancelled = found(State::Completed(StoredResponse::cancellation()), SECOND);

        for mut request in [
            Request::claiming(OnUnknown::Retry),
            Request::cancelling(OnUnknown::Retry),
        ] {
            let step = request.next(cancelled.clone());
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
            let plan = samples::probe_plan(Some(SETTLE));
            let mut request = Request::cancelling(OnUnknown::Probe(plan));
            assert_eq!(request.next(found(UNKNOWN, age)), probe());
            request.next(Event::Probed(ProbeOutcome::NotExecuted))
        };
        assert_eq!(after_a_miss(SETTLE - SECOND), still_unknown());
        assert!(matches!(after_a_miss(SETTLE), Step::Claim { .. }));
    }

    #[test]
    fn cancellation_does_not_claim_a_released_key_that_still_runs_here() {
        for (intent, expected) in [(Intent::Execute, CLAIM), (Intent::Cancel, Step::Read)] {
            let mut request = Request::new(OnUnknown::Hold);
            request.machine = Acquire::new(&request.policy, intent);
            request.local = Some(LocalExecution::ClaimLost);
            assert_eq!(request.start(), expected);
        }
    }
}
