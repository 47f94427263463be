//! The checked properties: safety (`always`), liveness (`eventually`) and reachability
//! (`sometimes`).
//!
//! The reachability properties ensure that the others do not hold vacuously.

use oncegate_core::idempotency::{
    Intent,
    policy::{InFlight, OnUnknown},
    protocol::acquire::UpstreamAccess,
};
use stateright::Property;

use super::{
    Protocol, RequestKind, Step,
    state::{Event, Invariant, RequestPhase, Suspension, World},
};

pub(super) const AT_MOST_ONCE: &str = "hold, probe: at most one execution per retention period";
pub(super) const TAKEOVERS_ONLY: &str =
    "retry, no key: every additional execution requires a takeover";
pub(super) const ONE_RESPONSE: &str =
    "one upstream response is stored per retention period and never replaced";
pub(super) const CORRECT_REPLAY: &str = "a replay is the stored response to the same request";
pub(super) const FENCED: &str = "a token never changes another token's record";
pub(super) const NO_DEADLOCK: &str = "every attempt can make progress";
pub(super) const ALL_ATTEMPTS_FINISH: &str = "every attempt finishes";
pub(super) const NEVER_REVIVED: &str =
    "a renewal never revives an unknown outcome or a released claim";
pub(super) const RELEASED_ONLY_UNSENT: &str =
    "a claim is released only if its request was not executed";
pub(super) const EXECUTION_HAS_RECORD: &str = "an execution has a record until its retention ends";
pub(super) const MISMATCH: &str = "a different request or credential is rejected in every state";
pub(super) const CANCELLED_IS_FINAL: &str = "no execution starts after an answer `cancelled`";
pub(super) const CANCELLED_IS_TRUE: &str = "no operation that executed is answered `cancelled`";
pub(super) const VERDICT_AS_SEEN: &str = "a verdict applies only to the attempt and state seen";
pub(super) const KNOWN_RETRY_NEVER_RUNS: &str =
    "a retry without a key that has found its record never executes again";

fn violates(world: &World, invariant: Invariant) -> bool {
    world.event == Event::Violated(invariant)
}

/// Returns the properties to check, including each `sometimes` property that this configuration can
/// reach.
pub(super) fn for_protocol(protocol: &Protocol) -> Vec<Property<Protocol>> {
    let mut all = vec![
        Property::always(ONE_RESPONSE, |_, world: &World| {
            !violates(world, Invariant::OneResponse)
        }),
        Property::always(CORRECT_REPLAY, |_, world: &World| {
            !violates(world, Invariant::CorrectReplay)
        }),
        Property::always(FENCED, |_, world: &World| {
            !violates(world, Invariant::Fenced)
        }),
        Property::always(NEVER_REVIVED, |_, world: &World| {
            !violates(world, Invariant::NeverRevived)
        }),
        Property::always(RELEASED_ONLY_UNSENT, |_, world: &World| {
            !violates(world, Invariant::ReleasedOnlyWhenUnsent)
        }),
        Property::always(EXECUTION_HAS_RECORD, execution_has_record),
        Property::always(MISMATCH, |_, world: &World| {
            !violates(world, Invariant::Mismatch)
        }),
        Property::always(NO_DEADLOCK, no_deadlock),
        Property::eventually(ALL_ATTEMPTS_FINISH, |_, world: &World| {
            world
                .attempts
                .iter()
                .all(|attempt| attempt.phase == RequestPhase::Done)
        }),
        Property::sometimes("a client gets a replay", |_, world: &World| {
            world.event == Event::Replayed
        }),
    ];
    let executes_once = match &protocol.unknown {
        OnUnknown::Hold | OnUnknown::Probe(_) => !protocol.is_keyless(),
        OnUnknown::Retry => false,
    };
    all.push(if executes_once {
        Property::always(AT_MOST_ONCE, |_, world: &World| {
            (0..2).all(|period| world.executions(period) <= 1)
        })
    } else {
        Property::always(TAKEOVERS_ONLY, |_, world: &World| {
            (0_u8..)
                .zip(world.takeovers)
                .all(|(period, takeovers)| world.executions(period) <= 1 + usize::from(takeovers))
        })
    });

    let mut clients = protocol.clients.iter();
    if clients.any(|client| client.intent == Intent::Cancel) {
        all.extend(with_cancellations(protocol));
    } else {
        all.extend(reachable_with_faults(protocol));
    }
    all.extend(reachable_with_clients(protocol));
    if protocol.is_keyless() {
        all.extend(without_keys(protocol));
    }
    if protocol.budget.outages > 0 {
        all.extend(with_outages());
    }
    if protocol.budget.verdicts > 0 {
        all.extend(with_verdicts(protocol));
    }
    all
}

fn without_keys(protocol: &Protocol) -> Vec<Property<Protocol>> {
    let mut all = vec![
        Property::always(KNOWN_RETRY_NEVER_RUNS, |_, world: &World| {
            !violates(world, Invariant::KnownRetryNeverRuns)
        }),
        Property::sometimes("another operation ends a window", |_, world: &World| {
            world.event == Event::WindowEnded
        }),
        Property::sometimes("a release restores a window", |_, world: &World| {
            world.event == Event::WindowRestored
        }),
    ];
    if protocol.budget.wakes > 0 {
        all.push(Property::sometimes(
            "a waiting retry finds another operation's record",
            |_, world: &World| world.event == Event::RetryOutlivedWindow,
        ));
    }
    all
}

fn with_verdicts(protocol: &Protocol) -> Vec<Property<Protocol>> {
    let mut all = vec![
        Property::always(VERDICT_AS_SEEN, |_, world: &World| {
            !violates(world, Invariant::VerdictAsSeen)
        }),
        Property::sometimes("a stored error is deleted", |_, world: &World| {
            world.event == Event::StoredErrorResolved { executed: false }
        }),
        Property::sometimes("a stored error is replaced", |_, world: &World| {
            world.event == Event::StoredErrorResolved { executed: true }
        }),
        Property::sometimes("a verdict finds a later attempt", |_, world: &World| {
            world.event == Event::VerdictRefusedForLaterAttempt
        }),
    ];
    if protocol.budget.lease_expiries > 0 {
        all.push(Property::sometimes(
            "a verdict on an unknown outcome finds a late error",
            |_, world: &World| world.event == Event::VerdictRefusedForLateError,
        ));
    }
    all
}

fn with_outages() -> [Property<Protocol>; 3] {
    [
        Property::always("a takeover is never a trial", |_, world: &World| {
            !violates(world, Invariant::TrialIsNew)
        }),
        Property::sometimes("a waiter is sent after an outage", |_, world: &World| {
            world.event == Event::SentAfterWait(UpstreamAccess::Resumed)
        }),
        Property::sometimes("a waiter is sent as a trial", |_, world: &World| {
            world.event == Event::SentAfterWait(UpstreamAccess::Trial)
        }),
    ]
}

/// Returns the properties of a configuration in which a client cancels.
fn with_cancellations(protocol: &Protocol) -> Vec<Property<Protocol>> {
    let mut all = vec![
        Property::always(CANCELLED_IS_FINAL, |_, world: &World| {
            !violates(world, Invariant::CancelledIsFinal)
        }),
        Property::always(CANCELLED_IS_TRUE, |_, world: &World| {
            !violates(world, Invariant::CancelledIsTrue)
        }),
        Property::sometimes("a cancellation succeeds", |_, world: &World| {
            world.event == Event::Cancelled
        }),
        Property::sometimes("a cancellation stops a request", |_, world: &World| {
            world.event == Event::StoppedByCancellation
        }),
    ];
    if protocol.budget.lease_expiries == 0 {
        return all;
    }

    match &protocol.unknown {
        OnUnknown::Hold => {}
        OnUnknown::Retry => all.push(Property::sometimes(
            "a cancellation loses its claim",
            |_, world: &World| world.event == Event::CancellationFenced,
        )),
        OnUnknown::Probe(_) => all.push(Property::sometimes(
            "a cancellation follows a not-executed probe result",
            |_, world: &World| world.event == Event::CancelledAfterTakeover,
        )),
    }
    all
}

fn reachable_with_faults(protocol: &Protocol) -> Vec<Property<Protocol>> {
    let budget = protocol.budget;
    let mut all = Vec::new();
    if budget.lease_expiries > 0 {
        all.extend([
            Property::sometimes("the dispatch guard stops a request", |_, world: &World| {
                world.event == Event::DispatchBlocked
            }),
            Property::sometimes(
                "a late response completes an expired claim",
                |_, world: &World| world.event == Event::LateResponseCompletesExpiredClaim,
            ),
        ]);
        match &protocol.unknown {
            OnUnknown::Hold => all.extend([
                Property::sometimes("an expired claim is marked unknown", |_, world: &World| {
                    world.event == Event::LeaseMarkedExpired
                }),
                Property::sometimes(
                    "a late response completes an unknown record",
                    |_, world: &World| world.event == Event::LateResponseCompletesUnknown,
                ),
            ]),
            OnUnknown::Probe(_) => all.extend([
                Property::sometimes("a probe's response is stored", |_, world: &World| {
                    world.event == Event::ResolvedByProbe
                }),
                Property::sometimes(
                    "a takeover follows a not-executed probe result",
                    |_, world: &World| world.event == Event::TakenOver,
                ),
            ]),
            OnUnknown::Retry => all.extend([
                Property::sometimes("an unknown record is taken over", |_, world: &World| {
                    world.event == Event::TakenOver
                }),
                Property::sometimes(
                    "an aborted takeover restores the previous record",
                    |_, world: &World| world.event == Event::PreviousRestored,
                ),
                Property::sometimes(
                    "the response of a superseded token is rejected",
                    |_, world: &World| world.event == Event::LateResponseFenced,
                ),
                Property::sometimes("a takeover executes again", |_, world: &World| {
                    world.executions(world.period) > 1
                }),
            ]),
        }
    }
    if budget.store_faults > 0 {
        all.extend([
            Property::sometimes(
                "a claim is recovered after a lost reply",
                |_, world: &World| world.event == Event::ClaimRecovered,
            ),
            Property::sometimes(
                "a background release deletes the record",
                |_, world: &World| world.event == Event::ReleasedInBackground,
            ),
            Property::sometimes(
                "a delayed claim is applied after its release",
                |_, world: &World| world.event == Event::ClaimAppliedAfterRelease,
            ),
        ]);
    }
    if budget.retentions > 0 {
        all.extend([
            Property::sometimes("an expired key is a new operation", |_, world: &World| {
                world.executions(0) == 1 && world.executions(1) == 1
            }),
            Property::sometimes(
                "a claim holder recreates a missing record",
                |_, world: &World| world.event == Event::Recreated,
            ),
        ]);
    }
    if budget.retentions > 0 && budget.lease_expiries > 0 {
        all.push(Property::sometimes(
            "a record disappears between two store operations",
            |_, world: &World| world.event == Event::RecordDisappeared,
        ));
    }
    if budget.crashes > 0 {
        all.push(Property::sometimes(
            "an instance crashes during an execution",
            |_, world: &World| world.event == Event::CrashedInFlight,
        ));
    }
    if budget.operators > 0 && budget.lease_expiries > 0 {
        all.push(Property::sometimes(
            "an operator releases a key",
            |_, world: &World| world.event == Event::OperatorReleased,
        ));
    }
    all
}

fn reachable_with_clients(protocol: &Protocol) -> Vec<Property<Protocol>> {
    let mut all = Vec::new();
    if protocol.budget.suspensions > 0 {
        all.push(Property::sometimes(
            "a client's unsafe claim is released",
            |_, world: &World| world.event == Event::UnsafeClaimReleased,
        ));
    }
    if protocol
        .clients
        .iter()
        .any(|client| client.kind == RequestKind::OtherRequest)
    {
        all.push(Property::sometimes(
            "a different request is rejected",
            |_, world: &World| world.event == Event::MismatchRejected,
        ));
    }
    if protocol
        .clients
        .iter()
        .any(|client| client.kind == RequestKind::OtherCredential)
    {
        all.push(Property::sometimes(
            "a different credential is rejected",
            |_, world: &World| world.event == Event::OtherCredentialRejected,
        ));
    }
    if protocol.tracks_local_executions {
        all.push(Property::sometimes(
            "a duplicate of a local execution reads instead of claiming",
            |_, world: &World| {
                world
                    .attempts
                    .iter()
                    .any(|attempt| attempt.phase == RequestPhase::Reading)
            },
        ));
    }
    match protocol.policy.in_flight {
        InFlight::Reject => {}
        InFlight::Wait { .. } => all.push(Property::sometimes(
            "a duplicate waits",
            |_, world: &World| {
                world
                    .attempts
                    .iter()
                    .any(|attempt| attempt.phase == RequestPhase::Waiting)
            },
        )),
    }
    all
}

fn execution_has_record(protocol: &Protocol, world: &World) -> bool {
    world.executions(world.period) == 0
        || protocol.current(world).is_some()
        || world.suspension == Some(Suspension::ThisRecordLost)
}

/// Returns whether every unfinished attempt has an enabled step that advances it.
fn no_deadlock(protocol: &Protocol, world: &World) -> bool {
    let mut steps = Vec::new();
    protocol
        .attempts()
        .all(|attempt| match world.phase(attempt) {
            RequestPhase::Done => true,
            RequestPhase::Idle => protocol.attempts().any(|other| {
                world.phase(other) == RequestPhase::Idle && protocol.may_arrive(world, other)
            }),
            RequestPhase::Claiming { .. }
            | RequestPhase::MarkingUnknown
            | RequestPhase::Resolving
            | RequestPhase::Finishing => world
                .network
                .iter()
                .any(|command| command.awaited && command.token == world.token(attempt)),
            RequestPhase::ClaimTimedOut { .. }
            | RequestPhase::Reading
            | RequestPhase::Probing { .. }
            | RequestPhase::Claimed { .. }
            | RequestPhase::Executing { .. }
            | RequestPhase::WaitingForUpstream(_)
            | RequestPhase::Waiting => {
                steps.clear();
                protocol.attempt_steps(world, attempt, &mut steps);
                steps.iter().any(|step| {
                    let progress = [
                        Step::Read(attempt),
                        Step::GiveUp(attempt),
                        Step::Send(attempt),
                        Step::Cancel(attempt),
                        Step::Reclaim(attempt),
                        Step::LoseResponse(attempt),
                        Step::WaitTimeout(attempt),
                        Step::RefuseUpstreamWait(attempt),
                        Step::ProbeFails(attempt),
                    ];
                    progress.contains(step)
                })
            }
        })
}
