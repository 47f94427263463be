//! The model's state: one record, the client attempts, pending store commands and upstream
//! executions.
//!
//! The types are minimal so that every reachable state can be explored. The driver converts them to
//! the real types for each decision.

use oncegate_core::idempotency::protocol::acquire::{Acquire, UpstreamAccess, UpstreamNeed};

/// A compact `ClaimToken`: `attempt * MAX_CLAIMS + claim_index`.
pub(super) type Token = u8;

/// The number of claims, each with its own token, that an attempt may make before it is rejected.
pub(super) const MAX_CLAIMS: u8 = 3;

/// Elapsed model time in seconds. Only the steps `HalfLeaseElapses`, `LeaseExpires` and
/// `RetentionEnds` advance it.
pub(super) type Age = u8;

pub(super) const LEASE: Age = 4;
pub(super) const RETENTION: Age = 100;

/// More than half a lease, and less than a lease.
pub(super) const OVER_HALF_LEASE: Age = 3;
/// More than a lease. Greater ages behave the same until the retention ends.
pub(super) const EXPIRED: Age = 5;

/// `probe.settle`. A claim needs two `LeaseExpires` steps before a "not executed" probe result is
/// trusted.
pub(super) const SETTLE: Age = 5;
/// The age at which a claim has outlasted both its lease and `SETTLE`.
const SETTLED: Age = 2 * EXPIRED;

/// Adds `elapsed` to `age`. Ages between `cap` and `RETENTION` are equivalent, and are merged to
/// limit the state space.
fn add_age(age: Age, elapsed: Age, cap: Age) -> Age {
    let sum = age.saturating_add(elapsed);
    if sum >= RETENTION {
        RETENTION
    } else {
        sum.min(cap)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct World {
    pub(super) record: Option<ModelRecord>,
    /// The tokens that have a tombstone, one bit each.
    pub(super) tombstones: u16,
    /// What a failover would leave. It stays empty unless the budget has one.
    pub(super) replica: Replica,
    pub(super) suspension: Option<Suspension>,
    /// Whether the health checks have marked the upstream down.
    pub(super) is_upstream_down: bool,
    pub(super) attempts: Vec<Attempt>,
    /// Pending store commands, as a sorted multiset. They may be delivered in any order, even after
    /// the sender crashes.
    pub(super) network: Vec<Command>,
    /// For each token, the token of the record that it takes over.
    pub(super) previous: Vec<Option<Token>>,
    /// The tokens whose `previous` record was completed, one bit each.
    pub(super) window_enders: u16,
    /// The execution state of each token's request.
    pub(super) upstream: Vec<UpstreamState>,
    /// A token whose request an operator has confirmed was not and will not be executed.
    pub(super) operator: Option<Token>,
    /// The tokens whose request the upstream has answered with 500, one bit each.
    pub(super) failed: u16,
    pub(super) verdict: Option<Verdict>,
    /// The number of retention periods that have ended.
    pub(super) period: u8,
    /// The number of takeovers in each period.
    pub(super) takeovers: [u8; 2],
    /// The token whose response was stored in each period.
    pub(super) responses: [Option<Token>; 2],
    /// Whether a client has been answered `cancelled` in this period.
    pub(super) is_reported_cancelled: bool,
    pub(super) budget: Budget,
    /// The effect of the last step, for properties to check.
    pub(super) event: Event,
}

/// The store as of the last write that waited for replication.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Replica {
    record: Option<ModelRecord>,
    tombstones: u16,
    responses: [Option<Token>; 2],
}

/// Why the store reports claims as unsafe. A suspension lasts until the end of the run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Suspension {
    OtherRecordLost,
    ThisRecordLost,
}

/// A record, and the time since it was last written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct ModelRecord {
    pub(super) token: Token,
    pub(super) state: RecordState,
    pub(super) idle: Age,
}

impl ModelRecord {
    pub(super) fn is_completed(self) -> bool {
        match self.state {
            RecordState::Completed(_) => true,
            RecordState::Claimed | RecordState::Unknown => false,
        }
    }
}

/// An operator's verdict on a request that has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Verdict {
    /// The record that the operator has checked.
    pub(super) seen: ModelRecord,
    pub(super) executed: bool,
    /// The record that the admin API has read, while it is applying the verdict.
    pub(super) read: Option<ModelRecord>,
}

/// `State` without the data that no rule depends on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum RecordState {
    Claimed,
    /// Holds the response to this token's request, or its cancellation.
    Completed(Token),
    Unknown,
}

/// One client request at one instance.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Attempt {
    /// The number of tokens already used.
    pub(super) claim_index: u8,
    pub(super) phase: RequestPhase,
    pub(super) machine: Acquire,
    /// What the latest wait for the upstream has granted, or `Up` if there was none.
    pub(super) granted: UpstreamAccess,
    /// For a request without a key, the latest record of its own operation that it has found.
    pub(super) repeats: Option<Token>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum RequestPhase {
    /// The client has not sent the request yet.
    Idle,
    /// Waiting for the reply to a claim that was first sent `age` ago.
    Claiming { age: Age },
    /// The store did not reply to the claim in time.
    ClaimTimedOut { expect: Precondition, age: Age },
    /// Reading the record without claiming it.
    Reading,
    /// Waiting for a probe sent `age` ago. It `is_stale` if the upstream has gone down since.
    Probing {
        holder: Token,
        age: Age,
        is_stale: bool,
    },
    /// Waiting for the store to save the probe's response, or to confirm a cancellation.
    Resolving,
    /// Waiting for the store to mark an expired claim as unknown.
    MarkingUnknown,
    /// Waiting for the first request to finish (`in_flight = "wait"`).
    Waiting,
    /// Waiting without a claim, because the upstream is down.
    WaitingForUpstream(UpstreamNeed),
    /// Holding a lease that was requested `age` ago. The request has not been sent.
    Claimed { age: Age },
    /// Waiting for the upstream. `timed_out` is set once the client has received a 504.
    Executing { timed_out: bool },
    /// Waiting for the store to save the outcome.
    Finishing,
    /// The attempt has finished, or its instance crashed.
    Done,
}

/// Whether the upstream has executed a token's request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum UpstreamState {
    /// The request has not been sent, or is known never to execute.
    Unsent,
    /// The request was sent `age` ago. It counts as executed unless proven otherwise, because no
    /// invariant depends on when it executes. The model assumes that a request not executed within
    /// `SETTLE` never will be.
    Sent { period: u8, age: Age },
    /// The upstream confirmed the execution.
    Executed { period: u8 },
}

/// The subset of `Expect` that a claim can use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) enum Precondition {
    Absent,
    OutcomeUnknown(Token),
    UnknownFor(Token, Age),
    Completed(Token),
}

/// One command to the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) struct Command {
    pub(super) token: Token,
    pub(super) op: StoreOp,
    /// Whether the sender is still waiting for the reply.
    pub(super) awaited: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) enum StoreOp {
    /// `Claim::acquire`.
    Claim { expect: Precondition },
    /// `Claim::renew`, sent `age` ago.
    Renew { age: Age },
    /// Stores the upstream's response, or a cancellation.
    Complete,
    /// Stores the claim holder's own outcome as unknown.
    MarkUnknown,
    /// `Claim::release`, which deletes the record or restores the previous one.
    Release,
    /// Marks the expired claim of `holder` as unknown.
    MarkLeaseExpired { holder: Token },
    /// Completes the record of `holder` with a probe's response, under the sender's token.
    Resolve { holder: Token },
    /// Repeats the write of the cancellation of `holder`.
    ConfirmCancellation { holder: Token },
}

/// The remaining number of each kind of fault or event, which bounds the state space.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default)]
pub(super) struct Budget {
    pub(super) half_leases: u8,
    pub(super) lease_expiries: u8,
    pub(super) retentions: u8,
    /// Lost replies and delayed commands.
    pub(super) store_faults: u8,
    pub(super) crashes: u8,
    pub(super) renewals: u8,
    pub(super) response_timeouts: u8,
    /// Wake-ups of a waiting duplicate.
    pub(super) wakes: u8,
    pub(super) operators: u8,
    /// Responses with 500, which are stored whether or not the request was executed.
    pub(super) errors: u8,
    /// How often the verdict on such a request is applied.
    pub(super) verdicts: u8,
    pub(super) suspensions: u8,
    pub(super) failovers: u8,
    /// Clients that disconnect during a cancellation.
    pub(super) disconnects: u8,
    /// Periods in which the upstream is down.
    pub(super) outages: u8,
}

/// The effect of a step, for properties that concern transitions rather than states.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Event {
    Nothing,
    LateResponseCompletesUnknown,
    LateResponseCompletesExpiredClaim,
    LateResponseFenced,
    TakenOver,
    PreviousRestored,
    WindowEnded,
    WindowRestored,
    /// A waiting retry found that another operation had replaced its record.
    RetryOutlivedWindow,
    LeaseMarkedExpired,
    ResolvedByProbe,
    ClaimRecovered,
    ReleasedInBackground,
    UnsafeClaimReleased,
    ClaimAppliedAfterRelease,
    DispatchBlocked,
    RecordDisappeared,
    Recreated,
    Replayed,
    MismatchRejected,
    OtherCredentialRejected,
    OperatorReleased,
    StoredErrorResolved {
        executed: bool,
    },
    VerdictRefusedForLaterAttempt,
    VerdictRefusedForLateError,
    CrashedInFlight,
    /// A request was sent after it had waited for the upstream.
    SentAfterWait(UpstreamAccess),
    /// A cancellation completed its own claim, and was answered `cancelled`.
    Cancelled,
    /// The same, for a claim that took over an unknown outcome.
    CancelledAfterTakeover,
    /// A request that would have executed was answered `cancelled`.
    StoppedByCancellation,
    /// A cancellation's write was refused.
    CancellationFenced,
    Violated(Invariant),
}

/// Invariants that are checked on each transition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Invariant {
    /// A token never changes another token's record.
    Fenced,
    /// A claim is never released if its request may have executed.
    ReleasedOnlyWhenUnsent,
    /// At most one response is stored per period, and it came from the upstream. Only an operator
    /// replaces or deletes it, and only if it is an error. Without a key, the period also ends with
    /// the claim of another operation.
    OneResponse,
    /// A replay is the stored response to the same request.
    CorrectReplay,
    /// A renewal never turns an unknown outcome or a released claim back into a live claim.
    NeverRevived,
    /// A different request or credential always gets the corresponding rejection.
    Mismatch,
    /// No execution starts after an answer `cancelled`.
    CancelledIsFinal,
    /// No answer `cancelled` is given for an operation that may have executed.
    CancelledIsTrue,
    /// A takeover is never sent as a trial.
    TrialIsNew,
    /// A retry without a key that has found its operation's record never executes it again.
    KnownRetryNeverRuns,
    /// A verdict changes only the attempt and the state that the operator has seen.
    VerdictAsSeen,
}

impl World {
    pub(super) fn send(&mut self, command: Command) {
        let index = self.network.partition_point(|other| *other <= command);
        self.network.insert(index, command);
    }

    /// Removes one copy of `command` from the network.
    pub(super) fn take(&mut self, command: Command) {
        let index = self
            .network
            .binary_search(&command)
            .expect("the command is pending");
        self.network.remove(index);
    }

    /// Removes releases that can no longer have an effect, which merges otherwise identical states.
    pub(super) fn drop_noop_releases(&mut self) {
        let held = self.record.map(|record| record.token);
        let network = std::mem::take(&mut self.network);
        let writes = |token| {
            network
                .iter()
                .any(|other| other.token == token && other.op != StoreOp::Release)
        };
        self.network = network
            .iter()
            .filter(|command| {
                command.awaited
                    || command.op != StoreOp::Release
                    || held == Some(command.token)
                    || writes(command.token)
            })
            .copied()
            .collect();
    }

    pub(super) fn replicate(&mut self) {
        if self.budget.failovers > 0 {
            self.replica = Replica {
                record: self.record,
                tombstones: self.tombstones,
                responses: self.responses,
            };
        }
    }

    pub(super) fn is_replica_behind(&self) -> bool {
        self.replica.record != self.record
    }

    pub(super) fn fail_over(&mut self) {
        let promoted = std::mem::take(&mut self.replica);
        self.record = promoted.record;
        self.tombstones = promoted.tombstones;
        self.responses = promoted.responses;

        self.budget.failovers -= 1;
        self.replicate();
    }

    pub(super) fn advance_time(&mut self, time: Age) {
        for record in self.record.iter_mut().chain(&mut self.replica.record) {
            record.idle = add_age(record.idle, time, SETTLED);
        }
        for Attempt { phase, .. } in &mut self.attempts {
            match phase {
                RequestPhase::Claiming { age }
                | RequestPhase::ClaimTimedOut { age, .. }
                | RequestPhase::Claimed { age }
                | RequestPhase::Probing { age, .. } => {
                    *age = add_age(*age, time, EXPIRED);
                }
                RequestPhase::Idle
                | RequestPhase::Reading
                | RequestPhase::MarkingUnknown
                | RequestPhase::Resolving
                | RequestPhase::Waiting
                | RequestPhase::WaitingForUpstream(_)
                | RequestPhase::Executing { .. }
                | RequestPhase::Finishing
                | RequestPhase::Done => {}
            }
        }
        for command in &mut self.network {
            if let StoreOp::Renew { age } = &mut command.op {
                *age = add_age(*age, time, EXPIRED);
            }
        }
        for upstream_state in &mut self.upstream {
            match upstream_state {
                UpstreamState::Sent { age, .. } => *age = add_age(*age, time, EXPIRED),
                UpstreamState::Unsent | UpstreamState::Executed { .. } => {}
            }
        }
        self.network.sort_unstable();
    }

    /// Returns the number of requests that were or may have been executed in `period`.
    pub(super) fn executions(&self, period: u8) -> usize {
        self.upstream
            .iter()
            .filter(|upstream_state| upstream_state.period() == Some(period))
            .count()
    }

    pub(super) fn ends_window(&self, token: Token) -> bool {
        self.window_enders & (1 << token) != 0
    }

    pub(super) fn has_failed(&self, token: Token) -> bool {
        self.failed & (1 << token) != 0
    }

    pub(super) fn phase(&self, attempt: u8) -> RequestPhase {
        self.attempts[usize::from(attempt)].phase
    }

    pub(super) fn set_phase(&mut self, attempt: u8, phase: RequestPhase) {
        self.attempts[usize::from(attempt)].phase = phase;
        if phase == RequestPhase::Done {
            self.attempts[usize::from(attempt)].claim_index = 0;
        }
        // The state machine is not used again. Resetting it merges states that differ only in its
        // history.
        if matches!(phase, RequestPhase::Executing { .. } | RequestPhase::Done) {
            *self.machine(attempt) = Acquire::default();
            self.grant(attempt, UpstreamAccess::Up);
            self.attempts[usize::from(attempt)].repeats = None;
        }
    }

    pub(super) fn begin_outage(&mut self) {
        self.budget.outages -= 1;
        self.is_upstream_down = true;

        for Attempt { phase, .. } in &mut self.attempts {
            if let RequestPhase::Probing { is_stale, .. } = phase {
                *is_stale = true;
            }
        }
    }

    pub(super) fn grant(&mut self, attempt: u8, access: UpstreamAccess) {
        self.attempts[usize::from(attempt)].granted = access;
    }

    pub(super) fn upstream_access(&self, attempt: u8) -> UpstreamAccess {
        let granted = self.attempts[usize::from(attempt)].granted;
        if self.is_upstream_down && granted != UpstreamAccess::Trial {
            UpstreamAccess::Down
        } else {
            granted
        }
    }

    pub(super) fn machine(&mut self, attempt: u8) -> &mut Acquire {
        &mut self.attempts[usize::from(attempt)].machine
    }

    pub(super) fn token(&self, attempt: u8) -> Token {
        attempt * MAX_CLAIMS + self.attempts[usize::from(attempt)].claim_index
    }

    pub(super) fn upstream_state(&self, token: Token) -> UpstreamState {
        self.upstream[usize::from(token)]
    }

    pub(super) fn set_upstream_state(&mut self, token: Token, upstream_state: UpstreamState) {
        self.upstream[usize::from(token)] = upstream_state;
    }
}

impl UpstreamState {
    /// Returns the period in which the request was or may have been executed.
    pub(super) fn period(self) -> Option<u8> {
        match self {
            Self::Unsent => None,
            Self::Sent { period, .. } | Self::Executed { period } => Some(period),
        }
    }

    pub(super) fn may_have_executed(self) -> bool {
        self.period().is_some()
    }
}
