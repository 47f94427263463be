//! The state machine that decides whether a request with an idempotency key is executed, replayed
//! or rejected.
//!
//! [`Acquire`] performs no I/O. Its driver performs each [`Step`] and reports the result as an
//! [`Event`]. The proxy and the model checker are both drivers. These are the usual sequences:
//!
//! | The request finds | Steps |
//! |---|---|
//! | No record | `Claim`, `Execute` |
//! | No record, and the upstream is down | `Read`, `WaitForUpstream`, `Claim`, `Execute` |
//! | A completed record | `Claim`, `Replay` |
//! | A cancellation | `Claim`, `ConfirmCancellation`, `Reject` |
//! | A live claim | `Claim`, `Reject`; or `Claim`, `Wait`, and `Claim` again |
//! | An unknown outcome | See the next table. |
//! | Another operation's completed record | `Claim`, `Claim` as a takeover, `Execute` |
//!
//! | The route's `unknown` setting | Steps |
//! |---|---|
//! | `"hold"` | `Claim`, `MarkExpired` if the record is an expired claim, `Reject` |
//! | `"retry"` | `Claim`, `Claim` as a takeover, `Execute` |
//! | `"probe"`, and the operation ran | `Claim`, `Probe`, `Resolve`, `Read`, `Replay` |
//! | `"probe"`, and it did not run | `Claim`, `Probe`, `Claim` as a takeover, `Execute` |
//!
//! A refused `Claim` returns the existing record, so it also serves as a read. A request that must
//! not create a record uses `Read` instead. [`Acquire::claim_or_read`] makes that choice.
//!
//! While the upstream is down, `WaitForUpstream` also takes the place of a probe or a takeover. The
//! request holds no claim during that step, and afterwards acts on nothing that it learned before.
//!
//! A [cancellation](super::cancel) takes the same steps as any other request, but takes over an
//! unknown outcome only if a probe shows that the operation did not run.

use std::{mem, time::Duration};

use super::{
    cancel::Intent,
    claim::{Claim, ClaimRequest},
    decide::{self, Decision, LocalExecution, Settlement, StoreFailure},
    rejection::{Overload, Rejection},
    swap::{Expect, SwapResult},
    turns::Turns,
};
use crate::idempotency::{
    policy::{OnStoreDown, Policy},
    record::{Record, StoredRecord, WallMillis, response::StoredResponse},
};

/// How many times one request may report [`Event::Start`] without waiting for the upstream. A
/// request starts over if, by the time it is ready to be sent, too little of its lease is left.
const MAX_STARTS: u8 = 4;

/// The number of conflicts after which a request is rejected. Each takeover and each call of
/// [`Acquire::try_again`] counts as one, whatever its cause. The limit prevents an endless loop if
/// the store misbehaves.
const MAX_CONFLICTS: u8 = 32;

/// How many times one request may probe an unknown outcome. A second probe is needed if the record
/// changed during the first, or its address failed.
const MAX_PROBES: u8 = 2;

/// How many times one request may use [`Step::Renew`] to recreate a claim that the store has lost.
const MAX_RENEWALS: u8 = 3;

/// How many times per `key.window` a waiting request reads the record of a `request-hash` key. Once
/// completed, such a record lasts only for `key.window`, so a longer wait could miss it.
const READS_PER_WINDOW: u32 = 4;

/// How much the local clock may gain on the store's clock during a probe, by drift and rounding.
const CLOCK_TOLERANCE: Duration = Duration::from_millis(50);

/// An action that the driver must perform. Any step that uses the store can also result in
/// [`Event::StoreFailed`].
#[derive(Clone, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
#[must_use]
pub enum Step {
    /// Write a claim with a new token, and report [`Event::from_claim`].
    Claim {
        /// The write's precondition: `Absent` for a new key. Any other value replaces a record
        /// whose outcome is unknown, or [ends a window](Decision::EndWindow).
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
    /// Wait until the upstream meets `need`, and report `Done`. The driver keeps the deadline of
    /// `upstream.try_duration`, because lookups share it. It reports `Done` at the deadline too, so
    /// that the record is read once more, and from then on `WaitRefused`.
    WaitForUpstream {
        /// What the request waits for.
        need: UpstreamNeed,
        /// Report `Done` after this time at the latest.
        max_wait: Duration,
    },
    /// Rewrite this expired claim as an unknown outcome. Report `Done` or `Conflict`.
    MarkExpired(Box<Record>),
    /// Probe the upstream for this record's operation. Report `Probed`, or `Conflict` if another
    /// request's probe may have changed the record.
    Probe(Box<Record>),
    /// Complete this record with a probe's response, if its outcome is still unknown. Report `Done`
    /// or `Conflict`.
    Resolve(Box<Record>, StoredResponse),
    /// Repeat the holder's write of this cancelled record, and report `Done` or `Conflict`.
    ///
    /// A read can return a cancellation that no replica has yet. A failover would leave only its
    /// claim, which a delayed request could take over. The store acknowledges the repeated write
    /// only once the record is replicated.
    ConfirmCancellation(Box<Record>),
    /// The key is claimed, so carry out the request's [`Intent`]: send it to the upstream, or store
    /// its cancellation. This step is final, unless the driver cannot begin it. It then reports
    /// `Conflict` if this process turns out to be executing the key already, or `LimitReached` if a
    /// limit was reached while the claim was being written.
    Execute,
    /// Release this request's claim without executing. Report `Done`, even if the release failed
    /// and has to be repeated in the background.
    Release,
    /// Final: replay this response.
    Replay(StoredResponse),
    /// Final: reject the request.
    Reject(Rejection),
    /// Final: forward the request unprotected (`store_down = "bypass"`).
    Bypass,
}

/// Whether a request may use the upstream, according to its health checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum UpstreamAccess {
    /// An address is up, or there are no checks. The request has never had to wait.
    Up,
    /// The request has waited, and may now use an address that is up.
    Resumed,
    /// All addresses are down, but a new operation may be sent to test whether that is true.
    Trial,
    /// The request must wait.
    Down,
}

/// Which [`UpstreamAccess`] a step requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum UpstreamNeed {
    /// An address that is up. A request with an earlier attempt, or a cancellation, needs this.
    Up,
    /// An address that is up, or a trial. This is enough for a new operation.
    UpOrTrial,
}

impl UpstreamAccess {
    /// Returns whether a step with this `need` can go ahead.
    pub fn meets(self, need: UpstreamNeed) -> bool {
        match self {
            Self::Up | Self::Resumed => true,
            Self::Trial => need == UpstreamNeed::UpOrTrial,
            Self::Down => false,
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
    /// The probe did not find the operation, but an address of the API went down meanwhile or did
    /// not accept it. An API that is stopping or starting may answer 404 for an operation that it
    /// has.
    Stale,
    /// A limit prevented the probe from completing.
    Overloaded(Overload),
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
    /// A concurrent change made the step obsolete. A refused claim reports `Found` instead.
    Conflict,
    /// The store operation failed.
    StoreFailed(StoreFailure),
    /// A new execution would exceed this limit.
    LimitReached(Overload),
    /// The request may not wait, for example because too many others do.
    WaitRefused,
    /// The probe finished.
    Probed(ProbeOutcome),
}

impl Event {
    /// Converts the store's reply to a claim. If the store refuses the write because the record
    /// already has the claim's own token, that is a success: an earlier copy of the write was
    /// applied, and its reply was lost.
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
    /// The state of another request that is executing the same key in this process, if any.
    pub local: Option<LocalExecution>,
    /// The resource limit that a new execution would exceed, if any.
    pub exceeded_limit: Option<Overload>,
    /// Whether this request may use the upstream.
    pub upstream: UpstreamAccess,
}

impl Situation<'_> {
    /// Returns whether the route's probe can be sent. A lookup service has no health checks.
    fn can_probe(&self) -> bool {
        let has_lookup_service = self
            .policy
            .probe()
            .is_some_and(|plan| plan.upstream.is_some());
        has_lookup_service || self.upstream.meets(UpstreamNeed::Up)
    }

    /// Returns how long the request may wait without reading its record.
    fn max_wait(&self) -> Duration {
        let window = self.request.window;
        window.map_or(Duration::MAX, |window| window / READS_PER_WINDOW)
    }

    /// Returns whether the last wait has overrun [`Self::max_wait`] and taken as long as
    /// `key.window`. Another request may then have completed and its record expired unnoticed, so
    /// a claim could execute it again.
    fn may_have_missed_record(&self) -> bool {
        self.request
            .window
            .is_some_and(|window| self.elapsed >= window)
    }
}

/// Why a request uses [`Step::Read`] instead of claiming, and so how it continues if there is no
/// record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum IfAbsent {
    /// This process is executing the key: have that request recreate its record, or else reject
    /// this one.
    InProgress,
    /// Wait, because a new execution could not be sent.
    WaitForUpstream,
    /// Reject the request, because a new execution would exceed this limit.
    Overloaded(Overload),
    /// The key had to have a record when the read began. Reject the request if that still holds.
    /// If the record may have expired in the meantime, claim the key.
    Claim,
    /// Reject the request, because its operation has run, and that record is gone.
    WindowEnded,
}

/// How to continue once an unused claim has been released.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum AfterRelease {
    Retry,
    Overloaded(Overload),
    Unavailable,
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
    WaitForUpstream {
        /// When the operation began, if it has a record with an unknown outcome.
        unknown_since: Option<WallMillis>,
    },
    MarkExpired {
        started_at: WallMillis,
    },
    Probe {
        record: Box<Record>,
        settlement: Settlement,
    },
    Resolve,
    ConfirmCancellation,
    Execute,
    Release(AfterRelease),
}

/// The state of one request that tries to claim its key. A repeated [`Event::Start`] resets neither
/// the wait timeout nor the counts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Acquire {
    intent: Intent,
    pending: Pending,
    /// The unused part of `wait_timeout`.
    wait_remaining: Duration,
    /// Whether this request has ever seen a record for its key. If so, it must not bypass the
    /// store.
    has_seen_record: bool,
    /// For how much longer the record that this request last read must exist. If it is missing
    /// before then, it was deleted or lost. This is zero if that record had no outcome yet.
    outcome_ttl: Duration,
    /// Whether a probe has confirmed that the operation was executed. If so, this request never
    /// executes it.
    is_execution_confirmed: bool,
    turns: Turns,

    starts: u8,
    conflicts: u8,
    probes: u8,
    renewals: u8,
}

fn outcome_unknown(started_at: WallMillis) -> Step {
    Step::Reject(Rejection::OutcomeUnknown {
        since: Some(started_at),
    })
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

    /// Returns `step`, and remembers that the next event is its result.
    fn issue(&mut self, pending: Pending, step: Step) -> Step {
        self.pending = pending;
        step
    }

    fn read(&mut self, if_absent: IfAbsent) -> Step {
        self.issue(Pending::Read(if_absent), Step::Read)
    }

    fn release(&mut self, after_release: AfterRelease) -> Step {
        self.issue(Pending::Release(after_release), Step::Release)
    }

    fn advance_time(&mut self, elapsed: Duration) {
        self.wait_remaining = self.wait_remaining.saturating_sub(elapsed);
        self.outcome_ttl = self.outcome_ttl.saturating_sub(elapsed);
    }

    /// Notes that the key has a record, and how long that must still exist. The time is zero for a
    /// claim, even one whose lease has expired, because its holder may release it at any moment.
    fn remember_record(&mut self, current: &StoredRecord, situation: &Situation<'_>) {
        self.has_seen_record = true;

        let ttl_when_read = if current.record.has_recorded_outcome() {
            current.min_time_to_live()
        } else {
            Duration::ZERO
        };
        // The store may have read the record at the very start of the last step, so the whole
        // duration of that step is subtracted.
        self.outcome_ttl = ttl_when_read.saturating_sub(situation.elapsed);
    }

    /// Returns whether the key must have a record, because a probe has found the operation or the
    /// record that this request last read cannot have expired yet.
    fn record_must_exist(&self) -> bool {
        self.is_execution_confirmed || !self.outcome_ttl.is_zero()
    }

    fn is_exhausted(&self) -> bool {
        self.conflicts >= MAX_CONFLICTS
    }

    /// Returns the next step, given the result of the previous one.
    ///
    /// # Panics
    /// An `event` that the previous step cannot have is a bug in the driver. A debug build panics,
    /// and a release build rejects the request.
    pub fn next(&mut self, event: Event, situation: &Situation<'_>) -> Step {
        self.advance_time(situation.elapsed);
        let pending = mem::take(&mut self.pending);

        match (pending, event) {
            (_, Event::Start) => self.start(situation),

            (Pending::Claim | Pending::Takeover, Event::Done) => {
                self.issue(Pending::Execute, Step::Execute)
            }
            (Pending::Claim | Pending::Takeover, Event::Found(found)) => match found {
                Some(current) => self.on_record(*current, situation),
                // The write's precondition failed, but there is no record now.
                None => self.try_again(situation),
            },
            (Pending::Claim, Event::StoreFailed(StoreFailure::Unreachable))
                if self.may_bypass(situation) =>
            {
                Step::Bypass
            }
            // With this failure, the claim was written. But the store may have lost an earlier
            // record of the key, so the claim must not be used.
            (Pending::Claim | Pending::Takeover, Event::StoreFailed(StoreFailure::UnsafeClaim)) => {
                self.release(AfterRelease::Unavailable)
            }
            (Pending::Claim | Pending::Takeover, Event::StoreFailed(failure)) => {
                Step::Reject(failure.rejection())
            }

            (Pending::Execute, Event::Conflict) => self.release(AfterRelease::Retry),
            (Pending::Execute, Event::LimitReached(limit)) => {
                self.release(AfterRelease::Overloaded(limit))
            }

            (Pending::Release(after_release), Event::Done) => match after_release {
                AfterRelease::Retry => self.try_again(situation),
                AfterRelease::Overloaded(limit) => Step::Reject(Rejection::Overloaded(limit)),
                AfterRelease::Unavailable => Step::Reject(Rejection::StoreUnavailable),
            },

            (Pending::Read(if_absent), Event::Found(found)) => match found {
                Some(current) => self.on_record(*current, situation),
                None => self.on_absent(if_absent, situation),
            },
            (Pending::Read(_), Event::StoreFailed(failure)) => Step::Reject(failure.rejection()),

            (Pending::Renew, Event::Done) => self.claim_or_read(situation),

            (Pending::Wait { .. }, Event::Done) if !situation.may_have_missed_record() => {
                self.claim_or_read(situation)
            }
            (Pending::Wait { started_at }, Event::Done | Event::WaitRefused) => {
                self.in_progress(started_at)
            }

            (Pending::WaitForUpstream { .. }, Event::Done)
                if !situation.may_have_missed_record() =>
            {
                self.claim_or_read(situation)
            }
            (Pending::WaitForUpstream { unknown_since }, Event::Done | Event::WaitRefused) => {
                unknown_since.map_or(
                    Step::Reject(Rejection::UpstreamUnreachable),
                    outcome_unknown,
                )
            }

            // The lease has expired, so the outcome is unknown whether or not the write succeeded.
            (Pending::MarkExpired { started_at }, Event::Done | Event::StoreFailed(_)) => {
                outcome_unknown(started_at)
            }
            (Pending::MarkExpired { .. }, Event::Conflict) => self.try_again(situation),

            (Pending::Probe { record, settlement }, Event::Probed(outcome)) => {
                self.on_probe(outcome, record, settlement, situation)
            }
            (Pending::Probe { .. }, Event::Conflict) => self.try_again(situation),

            // The probe's response is not replayed directly. The record is read again, so that the
            // client gets the response that is in the store, whoever wrote it.
            (Pending::Resolve, Event::Done | Event::Conflict) => self.try_again(situation),
            (Pending::Resolve, Event::StoreFailed(failure)) => Step::Reject(failure.rejection()),

            (Pending::ConfirmCancellation, Event::Done) => Step::Reject(Rejection::Cancelled),
            (Pending::ConfirmCancellation, Event::Conflict | Event::StoreFailed(_)) => {
                Step::Reject(Rejection::StoreUnavailable)
            }

            (_, _) => {
                debug_assert!(false, "the driver's event does not belong to its step");
                Step::Reject(Rejection::StoreUnavailable)
            }
        }
    }

    fn start(&mut self, situation: &Situation<'_>) -> Step {
        if self.starts >= MAX_STARTS {
            return Step::Reject(Rejection::Overloaded(Overload::StaleClaims));
        }
        self.starts += 1;

        // A request that starts over may have replaced the record that it read with its own claim,
        // and then released that claim. A missing record would therefore not indicate data loss.
        self.outcome_ttl = Duration::ZERO;

        self.claim_or_read(situation)
    }

    /// Claims the key if this request may create a record. Otherwise only reads the record, so that
    /// a stored response can still be replayed.
    fn claim_or_read(&mut self, situation: &Situation<'_>) -> Step {
        let is_blocked_by_local_execution = match situation.local {
            Some(LocalExecution::Executing | LocalExecution::Persisting) => true,
            // The other request is still running, but its claim is gone, for example because an
            // operator released it. This request may then execute again. But a cancellation must
            // not claim the key, because it would report that the running operation never ran.
            Some(LocalExecution::ClaimLost) => self.intent == Intent::Cancel,
            None => false,
        };
        // If the store has lost the other request's record, a claim would succeed.
        if is_blocked_by_local_execution {
            return self.read(IfAbsent::InProgress);
        }

        if self.turns.has_run() {
            return self.read(IfAbsent::WindowEnded);
        }

        if self.must_wait(UpstreamNeed::UpOrTrial, situation) {
            return self.read(IfAbsent::WaitForUpstream);
        }

        if let Some(limit) = situation.exceeded_limit {
            return self.read(IfAbsent::Overloaded(limit));
        }

        // A claim would hide the loss of a record that must exist, and execute again.
        if self.record_must_exist() {
            return self.read(IfAbsent::Claim);
        }

        let step = Step::Claim {
            expect: Expect::Absent,
            previous: None,
        };
        self.issue(Pending::Claim, step)
    }

    /// Returns whether a claim would be useless, because the request could not be sent. A
    /// cancellation is never sent.
    fn must_wait(&self, need: UpstreamNeed, situation: &Situation<'_>) -> bool {
        self.intent == Intent::Execute && !situation.upstream.meets(need)
    }

    fn try_again(&mut self, situation: &Situation<'_>) -> Step {
        self.conflicts = self.conflicts.saturating_add(1);
        if self.is_exhausted() {
            return Step::Reject(Rejection::TooManyConflicts);
        }

        self.claim_or_read(situation)
    }

    /// Returns whether the request may be forwarded unprotected while the store is unreachable.
    /// There must be no sign of an earlier attempt: no record, no conflict with one, and no request
    /// in this process that started executing the key while the claim was pending.
    fn may_bypass(&self, situation: &Situation<'_>) -> bool {
        let route_allows_it = situation.policy.store_down == OnStoreDown::Bypass;
        let is_new_key = !self.has_seen_record && self.conflicts == 0 && situation.local.is_none();

        // While this request waited, its client may have retried it on any instance.
        let has_waited = situation.upstream != UpstreamAccess::Up;

        self.intent == Intent::Execute && route_allows_it && is_new_key && !has_waited
    }

    fn on_absent(&mut self, if_absent: IfAbsent, situation: &Situation<'_>) -> Step {
        // The store has lost the record of a request that runs in this process. That request's
        // renewal writes the record again.
        if if_absent == IfAbsent::InProgress && self.renewals < MAX_RENEWALS {
            self.renewals += 1;
            return self.issue(Pending::Renew, Step::Renew);
        }

        // The record was deleted or lost. Treating the key as new could execute the operation
        // twice.
        if self.record_must_exist() {
            return Step::Reject(Rejection::RecordDisappeared);
        }

        match if_absent {
            IfAbsent::InProgress => self.in_progress(situation.request.started_at),
            IfAbsent::WindowEnded => Step::Reject(Rejection::WindowEnded),
            IfAbsent::WaitForUpstream => self.wait_for_upstream(None, situation),
            IfAbsent::Overloaded(limit) => Step::Reject(Rejection::Overloaded(limit)),
            IfAbsent::Claim => self.try_again(situation),
        }
    }

    fn on_record(&mut self, current: StoredRecord, situation: &Situation<'_>) -> Step {
        let Situation {
            policy, request, ..
        } = *situation;

        let mut decision = decide::on_existing(policy, request, &current);
        if let Some(local) = situation.local {
            decision = decision.with_local_execution(policy, &current, local);
        }
        let decision = self.turns.observe(request, &current.record, decision);

        self.remember_record(&current, situation);

        let record = current.record;
        match decision {
            Decision::Replay(response) => Step::Replay(response),
            Decision::Reject(Rejection::Cancelled) => {
                let step = Step::ConfirmCancellation(Box::new(record));
                self.issue(Pending::ConfirmCancellation, step)
            }
            Decision::Reject(rejection) => Step::Reject(rejection),
            Decision::Wait => {
                // Many operations can take turns with one record, and each turn causes a conflict
                // for all others. The wait timeout limits how often that happens.
                if request.is_other_operation(&record) {
                    self.conflicts = 0;
                }
                self.wait(record.started_at, situation)
            }
            Decision::EndWindow(completed) => self.end_window(completed, situation),
            Decision::TakeOver(expect) => self.take_over_by_policy(expect, record, situation),
            Decision::MarkUnknown => self.mark_expired(record),
            Decision::Probe(settlement) => self.probe(record, settlement, situation),
        }
    }

    /// Rejects a request that cannot wait any longer. `InProgress` invites a retry, which would
    /// execute an operation again whose window has ended.
    fn in_progress(&self, started_at: WallMillis) -> Step {
        if self.turns.has_run() {
            return Step::Reject(Rejection::WindowEnded);
        }
        Step::Reject(Rejection::InProgress { started_at })
    }

    fn wait(&mut self, started_at: WallMillis, situation: &Situation<'_>) -> Step {
        if self.wait_remaining.is_zero() {
            return self.in_progress(started_at);
        }

        let timeout = self.wait_remaining.min(situation.max_wait());
        self.issue(Pending::Wait { started_at }, Step::Wait(timeout))
    }

    /// `unknown` is the key's record, if its outcome is unknown.
    fn wait_for_upstream(&mut self, unknown: Option<&Record>, situation: &Situation<'_>) -> Step {
        // The request begins afresh after the wait, whose deadline limits how often that happens.
        self.starts = 0;
        self.probes = 0;

        let step = Step::WaitForUpstream {
            need: unknown.map_or(UpstreamNeed::UpOrTrial, |_| UpstreamNeed::Up),
            max_wait: situation.max_wait(),
        };
        let unknown_since = unknown.map(|record| record.started_at);
        self.issue(Pending::WaitForUpstream { unknown_since }, step)
    }

    /// Takes over `record` because the route has `unknown = "retry"`, which needs no proof that the
    /// operation did not run.
    fn take_over_by_policy(
        &mut self,
        expect: Expect,
        record: Record,
        situation: &Situation<'_>,
    ) -> Step {
        let request = situation.request;

        // A record with another fingerprint gets here only on a webhook route. There it may come
        // from a forged delivery, which must not block the real one with the same key. But routes
        // can share a record ID, and another route may forbid executing its request again.
        let is_from_other_route = record.route != request.route;
        let is_other_request = record.fingerprint != request.fingerprint;
        if is_from_other_route && is_other_request {
            let rejection = if record.caller == request.caller {
                Rejection::KeyReused
            } else {
                Rejection::CallerChanged
            };
            return Step::Reject(rejection);
        }

        match self.intent {
            Intent::Execute => self.take_over(expect, Box::new(record), situation),
            // A cancellation tells its client that the operation did not run, so it needs proof.
            Intent::Cancel => outcome_unknown(record.started_at),
        }
    }

    /// Replaces the `completed` record of another operation, under the conditions for a new key.
    fn end_window(&mut self, completed: Box<Record>, situation: &Situation<'_>) -> Step {
        if self.must_wait(UpstreamNeed::UpOrTrial, situation) {
            return self.wait_for_upstream(None, situation);
        }
        if let Some(limit) = situation.exceeded_limit {
            return Step::Reject(Rejection::Overloaded(limit));
        }

        self.replace(Expect::Completed(completed.token), completed)
    }

    /// Claims a key whose outcome is unknown.
    fn take_over(
        &mut self,
        expect: Expect,
        previous: Box<Record>,
        situation: &Situation<'_>,
    ) -> Step {
        if self.must_wait(UpstreamNeed::Up, situation) {
            return self.wait_for_upstream(Some(&previous), situation);
        }

        self.replace(expect, previous)
    }

    /// Writes a claim over `previous`. This counts as a conflict, because it too can fail and be
    /// repeated.
    fn replace(&mut self, expect: Expect, previous: Box<Record>) -> Step {
        self.conflicts = self.conflicts.saturating_add(1);
        if self.is_exhausted() {
            return Step::Reject(Rejection::TooManyConflicts);
        }

        let step = Step::Claim {
            expect,
            previous: Some(previous),
        };
        self.issue(Pending::Takeover, step)
    }

    fn mark_expired(&mut self, record: Record) -> Step {
        let pending = Pending::MarkExpired {
            started_at: record.started_at,
        };
        self.issue(pending, Step::MarkExpired(Box::new(record)))
    }

    fn probe(&mut self, record: Record, settlement: Settlement, situation: &Situation<'_>) -> Step {
        if !situation.can_probe() {
            return self.wait_for_upstream(Some(&record), situation);
        }

        if self.probes >= MAX_PROBES {
            return outcome_unknown(record.started_at);
        }
        self.probes += 1;

        let record = Box::new(record);
        let step = Step::Probe(record.clone());
        self.issue(Pending::Probe { record, settlement }, step)
    }

    fn on_probe(
        &mut self,
        outcome: ProbeOutcome,
        record: Box<Record>,
        settlement: Settlement,
        situation: &Situation<'_>,
    ) -> Step {
        match outcome {
            ProbeOutcome::Executed(response) => {
                self.is_execution_confirmed = true;
                self.issue(Pending::Resolve, Step::Resolve(record, response))
            }
            ProbeOutcome::Stale => self.claim_or_read(situation),
            // The upstream has gone down just after the probe, which makes that stale too.
            ProbeOutcome::NotExecuted | ProbeOutcome::Inconclusive if !situation.can_probe() => {
                self.wait_for_upstream(Some(&record), situation)
            }
            ProbeOutcome::NotExecuted => self.on_not_executed(record, settlement, situation),
            ProbeOutcome::Inconclusive => outcome_unknown(record.started_at),
            ProbeOutcome::Overloaded(limit) => Step::Reject(Rejection::Overloaded(limit)),
        }
    }

    /// Takes over `record` if a probe's "not executed" can be trusted.
    ///
    /// The verdict may still be wrong, as when a router answers 404 for an application that is
    /// down. If the new claim is released, the unknown record is therefore restored, not deleted.
    fn on_not_executed(
        &mut self,
        record: Box<Record>,
        settlement: Settlement,
        situation: &Situation<'_>,
    ) -> Step {
        // Until `probe.settle` has passed, the upstream may still be processing the request.
        let Settlement::Settled { unknown_for } = settlement else {
            return outcome_unknown(record.started_at);
        };

        // The verdict is not trusted while another request in this process is executing the key, or
        // if it contradicts an earlier probe.
        if situation.local.is_some() || self.is_execution_confirmed {
            return outcome_unknown(record.started_at);
        }

        // The verdict applies only to the record as it was before the probe, so the takeover must
        // fail if the record has been rewritten since. The store can tell from the age of the
        // unknown outcome, which each write resets to zero. Suppose that the age was 60 s before a
        // probe that took 2 s (`elapsed`). An unchanged record is now 62 s old, and a rewritten one
        // at most 2 s. The takeover requires 62 s, less the tolerance. That tells them apart as
        // long as `probe.settle` is longer than the tolerance.
        let probe_duration = situation.elapsed.saturating_sub(CLOCK_TOLERANCE);
        let min_age = unknown_for + probe_duration;
        self.take_over(Expect::UnknownFor(record.token, min_age), record, situation)
    }
}

#[cfg(test)]
mod tests;
