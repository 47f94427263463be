//! Runs the model checker on each policy, and verifies that it detects each mutant.

use oncegate_core::idempotency::{ProbePlan, policy::probe_plan::ProbePath};
use stateright::{Checker, HasDiscoveries};

use super::{
    properties::{
        ALL_ATTEMPTS_FINISH, AT_MOST_ONCE, CANCELLED_IS_FINAL, CANCELLED_IS_TRUE, CORRECT_REPLAY,
        EXECUTION_HAS_RECORD, FENCED, KNOWN_RETRY_NEVER_RUNS, MISMATCH, NEVER_REVIVED, NO_DEADLOCK,
        ONE_RESPONSE, RELEASED_ONLY_UNSENT, TAKEOVERS_ONLY, VERDICT_AS_SEEN,
    },
    *,
};

const REJECT: InFlight = InFlight::Reject;
const WAIT: InFlight = InFlight::Wait {
    timeout: Duration::from_secs(10),
};

const fn client(instance: u8, kind: RequestKind) -> Client {
    Client {
        instance,
        kind,
        intent: Intent::Execute,
    }
}

/// The same request with `Idempotency-Cancel`.
const fn cancellation(instance: u8) -> Client {
    Client {
        instance,
        kind: RequestKind::Retry,
        intent: Intent::Cancel,
    }
}

/// Two attempts through two instances.
const TWO: [Client; 2] = [client(0, RequestKind::Retry), client(1, RequestKind::Retry)];
/// Three attempts through two instances.
const THREE: [Client; 3] = [
    client(0, RequestKind::Retry),
    client(1, RequestKind::Retry),
    client(0, RequestKind::Retry),
];
/// Two attempts, and a different request with the same key.
const WITH_OTHER_REQUEST: [Client; 3] = [
    client(0, RequestKind::Retry),
    client(1, RequestKind::Retry),
    client(1, RequestKind::OtherRequest),
];
/// Two attempts, and a different credential for the same subject.
const WITH_OTHER_CREDENTIAL: [Client; 3] = [
    client(0, RequestKind::Retry),
    client(1, RequestKind::Retry),
    client(1, RequestKind::OtherCredential),
];
/// Two attempts without a key, and another operation through the instance of the first.
const WITH_OTHER_HEADERS: [Client; 3] = [
    client(0, RequestKind::Retry),
    client(1, RequestKind::Retry),
    client(0, RequestKind::OtherHeaders),
];
/// An attempt and its cancellation, through two instances.
const WITH_CANCELLATION: [Client; 2] = [client(0, RequestKind::Retry), cancellation(1)];
/// Two attempts, and a cancellation through the instance of the first.
const TWO_WITH_CANCELLATION: [Client; 3] = [
    client(0, RequestKind::Retry),
    client(1, RequestKind::Retry),
    cancellation(0),
];

fn probe() -> OnUnknown {
    OnUnknown::Probe(ProbePlan {
        body: None,
        upstream: None,
        path: ProbePath::parse("/payments/{key}").expect("a path").into(),
        search: None,
        status: None,
        executed: Vec::new(),
        not_executed: Vec::new(),
        settle: Some(Duration::from_secs(SETTLE.into())),
        verify: false,
    })
}

const NO_FAULTS: Budget = Budget {
    half_leases: 0,
    lease_expiries: 0,
    retentions: 0,
    store_faults: 0,
    crashes: 0,
    renewals: 0,
    response_timeouts: 0,
    wakes: 0,
    operators: 0,
    errors: 0,
    verdicts: 0,
    suspensions: 0,
    failovers: 0,
    disconnects: 0,
    outages: 0,
};

/// Both a request and its retry can fail, and the verdict on one of them is applied twice.
const VERDICT_TWICE: Budget = Budget {
    errors: 2,
    verdicts: 2,
    ..NO_FAULTS
};

/// Explores every reachable state and asserts all properties.
fn assert_holds(name: &str, protocol: Protocol) {
    let checker = protocol.checker().threads(2).spawn_bfs().join();
    println!(
        "model: {name}: {} states, {} of them distinct, depth {}",
        checker.state_count(),
        checker.unique_state_count(),
        checker.max_depth()
    );
    checker.assert_properties();
    assert!(
        checker.unique_state_count() > 1_000,
        "{name}: too few states for a meaningful check"
    );
}

/// Asserts that the checker finds a counterexample to `property`.
fn assert_violates(protocol: Protocol, property: &'static str) {
    let mutant = protocol.mutant.expect("a mutant");
    let found = HasDiscoveries::AnyOf(BTreeSet::from([property]));
    let checker = protocol
        .checker()
        .threads(2)
        .finish_when(found)
        .spawn_bfs()
        .join();
    let Some(path) = checker.discovery(property) else {
        panic!(
            "the mutant {mutant:?} passes \"{property}\" in {} states",
            checker.unique_state_count()
        );
    };
    let steps: Vec<_> = path.into_actions();
    println!(
        "model: mutant {mutant:?} breaks \"{property}\" in {} steps ({} states): {steps:?}",
        steps.len(),
        checker.unique_state_count()
    );
}

// The correct protocol

#[test]
fn upstream_outage_with_crash_and_lease_expiry() {
    let budget = Budget {
        outages: 1,
        crashes: 1,
        lease_expiries: 1,
        ..NO_FAULTS
    };

    for (name, unknown) in [
        ("hold", OnUnknown::Hold),
        ("retry", OnUnknown::Retry),
        ("probe", probe()),
    ] {
        for clients in [TWO, WITH_CANCELLATION] {
            assert_holds(
                &format!(
                    "{name}: outage, crash, lease expiry, {:?}",
                    clients[1].intent
                ),
                Protocol::new(unknown.clone(), REJECT, &clients, budget),
            );
        }
    }
}

const TWO_WAKES: Budget = Budget {
    wakes: 2,
    ..NO_FAULTS
};

#[test]
fn other_operation_ends_the_window_of_a_waiting_retry() {
    for (name, unknown) in [("hold", OnUnknown::Hold), ("retry", OnUnknown::Retry)] {
        for tracks_local_executions in [false, true] {
            let protocol = Protocol {
                tracks_local_executions,
                ..Protocol::new(unknown.clone(), WAIT, &WITH_OTHER_HEADERS, TWO_WAKES)
            };
            assert_holds(&format!("{name}: other headers, waiting"), protocol);
        }
    }
}

#[test]
fn other_operation_ends_a_window_despite_faults() {
    let lost_reply = Budget {
        store_faults: 1,
        ..NO_FAULTS
    };
    let crash = Budget {
        crashes: 1,
        lease_expiries: 1,
        ..NO_FAULTS
    };
    let failover = Budget {
        failovers: 1,
        ..lost_reply
    };
    let outage = Budget {
        outages: 1,
        ..lost_reply
    };

    for (name, budget) in [
        ("lost reply", lost_reply),
        ("crash, lease expiry", crash),
        ("failover, lost reply", failover),
        ("outage, lost reply", outage),
    ] {
        let protocol = Protocol::new(OnUnknown::Hold, REJECT, &WITH_OTHER_HEADERS, budget);
        assert_holds(&format!("hold: other headers, {name}"), protocol);
    }
}

#[test]
fn verdict_on_a_stored_error_applied_twice() {
    let late = Budget {
        lease_expiries: 1,
        ..VERDICT_TWICE
    };
    let faulty = Budget {
        store_faults: 1,
        ..late
    };
    let expiring = Budget {
        retentions: 1,
        ..VERDICT_TWICE
    };
    let failing_over = Budget {
        failovers: 1,
        ..VERDICT_TWICE
    };

    for (name, unknown, clients, budget) in [
        (
            "hold: lost reply, lease expiry",
            OnUnknown::Hold,
            &TWO[..],
            faulty,
        ),
        ("retry: lease expiry", OnUnknown::Retry, &TWO, late),
        ("hold: record expiry", OnUnknown::Hold, &TWO, expiring),
        ("hold: failover", OnUnknown::Hold, &THREE, failing_over),
    ] {
        let protocol = Protocol::new(unknown, REJECT, clients, budget);
        assert_holds(&format!("stored error, {name}"), protocol);
    }
}

#[test]
fn hold_with_crash_lost_reply_and_lease_expiry() {
    let budget = Budget {
        store_faults: 1,
        crashes: 1,
        lease_expiries: 1,
        ..NO_FAULTS
    };
    assert_holds(
        "hold: crash, lost reply, lease expiry",
        Protocol::new(OnUnknown::Hold, REJECT, &THREE, budget),
    );
}

#[test]
fn unsafe_claims_after_data_loss() {
    let budget = Budget {
        suspensions: 1,
        store_faults: 1,
        lease_expiries: 1,
        ..NO_FAULTS
    };

    assert_holds(
        "hold: data loss, lost reply, lease expiry",
        Protocol::new(OnUnknown::Hold, REJECT, &TWO, budget),
    );
    assert_holds(
        "retry: data loss, lost reply, lease expiry",
        Protocol::new(OnUnknown::Retry, REJECT, &TWO, budget),
    );
}

#[test]
fn retry_with_crash_and_lost_reply() {
    let budget = Budget {
        store_faults: 1,
        crashes: 1,
        ..NO_FAULTS
    };
    assert_holds(
        "retry: crash, lost reply",
        Protocol::new(OnUnknown::Retry, REJECT, &THREE, budget),
    );
}

#[test]
fn retry_with_crash_and_lease_expiry() {
    let budget = Budget {
        crashes: 1,
        lease_expiries: 1,
        ..NO_FAULTS
    };
    assert_holds(
        "retry: crash, lease expiry",
        Protocol::new(OnUnknown::Retry, REJECT, &THREE, budget),
    );
}

#[test]
fn probe_with_crash_lost_reply_and_lease_expiry() {
    let crash = Budget {
        crashes: 1,
        lease_expiries: 2,
        ..NO_FAULTS
    };
    let faulty = Budget {
        store_faults: 1,
        lease_expiries: 2,
        ..NO_FAULTS
    };
    let renewed = Budget {
        renewals: 1,
        half_leases: 1,
        ..crash
    };
    let expiring = Budget {
        lease_expiries: 1,
        retentions: 1,
        ..NO_FAULTS
    };

    assert_holds(
        "probe: crash, two lease expiries",
        Protocol::new(probe(), REJECT, &TWO, crash),
    );
    assert_holds(
        "probe: lost reply, two lease expiries",
        Protocol::new(probe(), REJECT, &TWO, faulty),
    );
    assert_holds(
        "probe: crash, renewal, pauses",
        Protocol::new(probe(), REJECT, &TWO, renewed),
    );
    assert_holds(
        "probe: lease and record expiry",
        Protocol::new(probe(), REJECT, &TWO, expiring),
    );

    let three = Budget {
        lease_expiries: 1,
        ..NO_FAULTS
    };
    assert_holds(
        "probe: three attempts, lease expiry",
        Protocol::new(probe(), REJECT, &THREE, three),
    );
}

#[test]
fn hold_and_retry_with_record_expiry() {
    let budget = Budget {
        lease_expiries: 1,
        retentions: 1,
        ..NO_FAULTS
    };
    let with_fault = Budget {
        store_faults: 1,
        ..budget
    };
    let with_crash = Budget {
        crashes: 1,
        response_timeouts: 1,
        ..budget
    };

    assert_holds(
        "hold: lost reply, lease and record expiry",
        Protocol::new(OnUnknown::Hold, REJECT, &TWO, with_fault),
    );
    assert_holds(
        "hold: crash, lease and record expiry",
        Protocol::new(OnUnknown::Hold, REJECT, &TWO, with_crash),
    );
    assert_holds(
        "retry: lease and record expiry",
        Protocol::new(OnUnknown::Retry, REJECT, &TWO, budget),
    );

    let three = Budget {
        retentions: 1,
        ..NO_FAULTS
    };
    assert_holds(
        "hold: three attempts, record expiry",
        Protocol::new(OnUnknown::Hold, REJECT, &THREE, three),
    );
}

#[test]
fn renewals_pauses_and_operator_actions() {
    let budget = Budget {
        lease_expiries: 1,
        renewals: 1,
        ..NO_FAULTS
    };
    let paused = Budget {
        half_leases: 1,
        operators: 1,
        ..budget
    };
    let faulty = Budget {
        store_faults: 1,
        ..budget
    };
    let with_operator = Budget {
        lease_expiries: 1,
        operators: 1,
        store_faults: 1,
        ..NO_FAULTS
    };

    assert_holds(
        "hold: renewal, pauses, operator",
        Protocol::new(OnUnknown::Hold, REJECT, &TWO, paused),
    );
    assert_holds(
        "hold: renewal, lost reply, lease expiry",
        Protocol::new(OnUnknown::Hold, REJECT, &TWO, faulty),
    );
    assert_holds(
        "hold: operator, lost reply, lease expiry",
        Protocol::new(OnUnknown::Hold, REJECT, &TWO, with_operator),
    );

    let two_expiries = Budget {
        lease_expiries: 2,
        ..budget
    };
    assert_holds(
        "retry: renewal, two lease expiries",
        Protocol::new(OnUnknown::Retry, REJECT, &TWO, two_expiries),
    );
}

#[test]
fn different_request_or_credential_is_rejected() {
    let expiry = Budget {
        lease_expiries: 1,
        ..NO_FAULTS
    };
    let fault = Budget {
        store_faults: 1,
        ..NO_FAULTS
    };

    for (name, clients) in [
        ("request", WITH_OTHER_REQUEST),
        ("credential", WITH_OTHER_CREDENTIAL),
    ] {
        assert_holds(
            &format!("hold: other {name}"),
            Protocol::new(OnUnknown::Hold, REJECT, &clients, expiry),
        );
        assert_holds(
            &format!("retry: other {name}"),
            Protocol::new(OnUnknown::Retry, REJECT, &clients, fault),
        );
    }
}

#[test]
fn waiting_duplicate_finishes() {
    let expiry = Budget {
        lease_expiries: 1,
        wakes: 1,
        ..NO_FAULTS
    };
    let crash = Budget {
        crashes: 1,
        wakes: 2,
        ..NO_FAULTS
    };

    assert_holds(
        "hold: waiting",
        Protocol::new(OnUnknown::Hold, WAIT, &THREE, expiry),
    );
    assert_holds(
        "retry: waiting",
        Protocol::new(OnUnknown::Retry, WAIT, &THREE, crash),
    );
}

#[test]
fn duplicates_of_local_execution() {
    let budget = Budget {
        lease_expiries: 1,
        ..NO_FAULTS
    };

    for (name, unknown) in [
        ("hold", OnUnknown::Hold),
        ("retry", OnUnknown::Retry),
        ("probe", probe()),
    ] {
        let protocol = Protocol {
            tracks_local_executions: true,
            ..Protocol::new(unknown, REJECT, &THREE, budget)
        };
        assert_holds(&format!("{name}: local executions, lease expiry"), protocol);
    }
}

#[test]
fn cancellation_races_with_its_operation() {
    let expiry = Budget {
        lease_expiries: 1,
        ..NO_FAULTS
    };
    let faulty = Budget {
        store_faults: 1,
        crashes: 1,
        disconnects: 1,
        ..expiry
    };
    let forgetful = Budget {
        suspensions: 1,
        operators: 1,
        retentions: 1,
        ..expiry
    };
    let settling = Budget {
        lease_expiries: 2,
        store_faults: 1,
        disconnects: 1,
        ..NO_FAULTS
    };

    for (name, unknown, budget) in [
        (
            "hold: lost reply, crash, disconnect",
            OnUnknown::Hold,
            faulty,
        ),
        (
            "retry: lost reply, crash, disconnect",
            OnUnknown::Retry,
            faulty,
        ),
        (
            "retry: data loss, operator, record expiry",
            OnUnknown::Retry,
            forgetful,
        ),
        (
            "probe: lost reply, disconnect, two lease expiries",
            probe(),
            settling,
        ),
    ] {
        let protocol = Protocol::new(unknown, REJECT, &WITH_CANCELLATION, budget);
        assert_holds(&format!("cancellation, {name}"), protocol);
    }
}

#[test]
fn cancellation_races_with_two_attempts() {
    let expiry = Budget {
        lease_expiries: 1,
        ..NO_FAULTS
    };
    let waking = Budget {
        wakes: 1,
        ..NO_FAULTS
    };

    for (name, unknown, in_flight, budget) in [
        ("retry: lease expiry", OnUnknown::Retry, REJECT, expiry),
        ("probe: lease expiry", probe(), REJECT, expiry),
        ("hold: waiting", OnUnknown::Hold, WAIT, waking),
    ] {
        let protocol = Protocol {
            tracks_local_executions: true,
            ..Protocol::new(unknown, in_flight, &TWO_WITH_CANCELLATION, budget)
        };
        assert_holds(&format!("cancellation of two attempts, {name}"), protocol);
    }
}

#[test]
fn repeated_cancellation_survives_a_failover_only_if_it_is_confirmed() {
    let clients = [
        client(0, RequestKind::Retry),
        cancellation(1),
        cancellation(1),
    ];

    for (name, unknown, lease_expiries) in [("retry", OnUnknown::Retry, 1), ("probe", probe(), 2)] {
        let budget = Budget {
            crashes: 1,
            failovers: 1,
            lease_expiries,
            ..NO_FAULTS
        };
        let protocol = Protocol::new(unknown, REJECT, &clients, budget);

        assert_holds(&format!("cancellation, {name}: failover"), protocol.clone());
        assert_violates(
            protocol.mutated(Mutant::CancelledBeforeReplicated),
            CANCELLED_IS_FINAL,
        );
    }
}

// Mutants

fn mutant_on(unknown: OnUnknown, clients: &[Client], budget: Budget, mutant: Mutant) -> Protocol {
    Protocol::new(unknown, REJECT, clients, budget).mutated(mutant)
}

#[test]
fn detects_lease_used_as_ttl() {
    let budget = Budget {
        lease_expiries: 1,
        ..NO_FAULTS
    };

    assert_violates(
        mutant_on(OnUnknown::Hold, &TWO, budget, Mutant::LeaseIsTimeToLive),
        AT_MOST_ONCE,
    );
    assert_violates(
        mutant_on(OnUnknown::Hold, &TWO, budget, Mutant::LeaseIsTimeToLive),
        EXECUTION_HAS_RECORD,
    );
    assert_violates(
        mutant_on(OnUnknown::Retry, &TWO, budget, Mutant::LeaseIsTimeToLive),
        TAKEOVERS_ONLY,
    );
}

#[test]
fn detects_release_on_timeout() {
    let budget = Budget {
        response_timeouts: 1,
        ..NO_FAULTS
    };

    assert_violates(
        mutant_on(OnUnknown::Hold, &TWO, budget, Mutant::ReleaseOnTimeout),
        AT_MOST_ONCE,
    );
    assert_violates(
        mutant_on(OnUnknown::Retry, &TWO, budget, Mutant::ReleaseOnTimeout),
        RELEASED_ONLY_UNSENT,
    );
}

#[test]
fn detects_release_on_lost_response() {
    assert_violates(
        mutant_on(
            OnUnknown::Hold,
            &TWO,
            NO_FAULTS,
            Mutant::ReleaseOnLostResponse,
        ),
        AT_MOST_ONCE,
    );
    assert_violates(
        mutant_on(
            OnUnknown::Retry,
            &TWO,
            NO_FAULTS,
            Mutant::ReleaseOnLostResponse,
        ),
        RELEASED_ONLY_UNSENT,
    );
}

#[test]
fn detects_takeover_on_hold_route() {
    assert_violates(
        mutant_on(OnUnknown::Hold, &TWO, NO_FAULTS, Mutant::TakeoverOnHold),
        AT_MOST_ONCE,
    );
}

#[test]
fn detects_unfenced_completion() {
    let budget = Budget {
        lease_expiries: 1,
        ..NO_FAULTS
    };

    assert_violates(
        mutant_on(OnUnknown::Retry, &TWO, budget, Mutant::UnfencedCompletion),
        FENCED,
    );
    assert_violates(
        mutant_on(OnUnknown::Retry, &TWO, budget, Mutant::UnfencedCompletion),
        ONE_RESPONSE,
    );
}

#[test]
fn detects_execution_after_claim_conflict() {
    assert_violates(
        mutant_on(OnUnknown::Hold, &TWO, NO_FAULTS, Mutant::LoserRuns),
        AT_MOST_ONCE,
    );
    assert_violates(
        mutant_on(OnUnknown::Retry, &TWO, NO_FAULTS, Mutant::LoserRuns),
        TAKEOVERS_ONLY,
    );
}

#[test]
fn detects_execution_without_claim() {
    let budget = Budget {
        lease_expiries: 1,
        retentions: 1,
        ..NO_FAULTS
    };
    assert_violates(
        mutant_on(OnUnknown::Hold, &THREE, budget, Mutant::RunsUnclaimed),
        AT_MOST_ONCE,
    );
}

#[test]
fn detects_renewal_reviving_unknown_outcome() {
    let budget = Budget {
        lease_expiries: 1,
        renewals: 1,
        ..NO_FAULTS
    };

    assert_violates(
        mutant_on(OnUnknown::Hold, &TWO, budget, Mutant::RenewalRevives),
        NEVER_REVIVED,
    );

    // This can execute twice: between an operator's inspection and release, the claim is revived,
    // its request is sent, and its lease expires again.
    let budget = Budget {
        lease_expiries: 2,
        renewals: 1,
        operators: 1,
        ..NO_FAULTS
    };
    assert_violates(
        mutant_on(OnUnknown::Hold, &TWO, budget, Mutant::RenewalRevives),
        AT_MOST_ONCE,
    );
}

#[test]
fn detects_missing_dispatch_guard() {
    let budget = Budget {
        lease_expiries: 1,
        operators: 1,
        ..NO_FAULTS
    };

    assert_violates(
        mutant_on(OnUnknown::Hold, &TWO, budget, Mutant::NoDispatchGuard),
        AT_MOST_ONCE,
    );
    assert_violates(
        mutant_on(OnUnknown::Hold, &TWO, budget, Mutant::NoDispatchGuard),
        EXECUTION_HAS_RECORD,
    );
}

#[test]
fn detects_missing_dispatch_guard_with_probe() {
    // The probe correctly reports "not executed", and then the paused claim holder sends its
    // request.
    let budget = Budget {
        lease_expiries: 2,
        ..NO_FAULTS
    };
    assert_violates(
        mutant_on(probe(), &TWO, budget, Mutant::NoDispatchGuard),
        AT_MOST_ONCE,
    );
}

#[test]
fn detects_probe_without_settle_period() {
    let budget = Budget {
        lease_expiries: 1,
        ..NO_FAULTS
    };
    assert_violates(
        mutant_on(probe(), &TWO, budget, Mutant::ProbeWithoutSettle),
        AT_MOST_ONCE,
    );
}

#[test]
fn detects_unfenced_takeover_after_probe() {
    let budget = Budget {
        lease_expiries: 2,
        ..NO_FAULTS
    };
    assert_violates(
        mutant_on(probe(), &THREE, budget, Mutant::UnfencedTakeover),
        FENCED,
    );
}

#[test]
fn detects_resend_resetting_lease_age() {
    let budget = Budget {
        lease_expiries: 1,
        operators: 1,
        store_faults: 1,
        ..NO_FAULTS
    };
    assert_violates(
        mutant_on(OnUnknown::Hold, &TWO, budget, Mutant::ResendResetsLeaseAge),
        AT_MOST_ONCE,
    );
}

#[test]
fn detects_unfenced_release() {
    let budget = Budget {
        store_faults: 1,
        ..NO_FAULTS
    };

    assert_violates(
        mutant_on(OnUnknown::Hold, &TWO, budget, Mutant::UnfencedRelease),
        FENCED,
    );
    assert_violates(
        mutant_on(OnUnknown::Hold, &THREE, budget, Mutant::UnfencedRelease),
        AT_MOST_ONCE,
    );
}

#[test]
fn detects_unfenced_takeover() {
    let budget = Budget {
        lease_expiries: 1,
        ..NO_FAULTS
    };

    assert_violates(
        mutant_on(OnUnknown::Retry, &TWO, budget, Mutant::UnfencedTakeover),
        FENCED,
    );
    assert_violates(
        mutant_on(OnUnknown::Retry, &TWO, budget, Mutant::UnfencedTakeover),
        ONE_RESPONSE,
    );
}

#[test]
fn detects_unfenced_mark_unknown() {
    let budget = Budget {
        lease_expiries: 1,
        ..NO_FAULTS
    };
    assert_violates(
        mutant_on(OnUnknown::Hold, &TWO, budget, Mutant::UnfencedMarkUnknown),
        ONE_RESPONSE,
    );
}

#[test]
fn detects_execution_of_an_unsafe_claim() {
    let budget = Budget {
        suspensions: 1,
        ..NO_FAULTS
    };
    assert_violates(
        mutant_on(OnUnknown::Hold, &TWO, budget, Mutant::RunsUnsafeClaim),
        AT_MOST_ONCE,
    );
}

#[test]
fn detects_renewal_recreating_a_released_claim() {
    let budget = Budget {
        lease_expiries: 1,
        renewals: 1,
        operators: 1,
        ..NO_FAULTS
    };
    assert_violates(
        mutant_on(OnUnknown::Hold, &TWO, budget, Mutant::IgnoresTombstones),
        NEVER_REVIVED,
    );
}

#[test]
fn detects_verdict_applied_to_a_later_attempt() {
    let protocol = mutant_on(
        OnUnknown::Hold,
        &THREE,
        VERDICT_TWICE,
        Mutant::VerdictIgnoresAttempt,
    );
    assert_violates(protocol, AT_MOST_ONCE);

    let expiring = Budget {
        retentions: 1,
        ..VERDICT_TWICE
    };
    let protocol = mutant_on(OnUnknown::Hold, &TWO, expiring, Mutant::UnfencedVerdict);
    assert_violates(protocol, VERDICT_AS_SEEN);
}

#[test]
fn detects_verdict_applied_to_a_late_error() {
    let budget = Budget {
        lease_expiries: 1,
        ..VERDICT_TWICE
    };
    assert_violates(
        mutant_on(OnUnknown::Hold, &TWO, budget, Mutant::VerdictIgnoresState),
        VERDICT_AS_SEEN,
    );
}

#[test]
fn detects_missing_fingerprint_check() {
    assert_violates(
        mutant_on(
            OnUnknown::Hold,
            &WITH_OTHER_REQUEST,
            NO_FAULTS,
            Mutant::NoFingerprint,
        ),
        MISMATCH,
    );
    assert_violates(
        mutant_on(
            OnUnknown::Hold,
            &WITH_OTHER_REQUEST,
            NO_FAULTS,
            Mutant::NoFingerprint,
        ),
        CORRECT_REPLAY,
    );
}

#[test]
fn detects_aborted_takeover_without_restore() {
    assert_violates(
        mutant_on(OnUnknown::Retry, &TWO, NO_FAULTS, Mutant::NoRestore),
        EXECUTION_HAS_RECORD,
    );
}

#[test]
fn detects_wait_without_timeout() {
    let protocol =
        Protocol::new(OnUnknown::Hold, WAIT, &TWO, NO_FAULTS).mutated(Mutant::WaitsForever);
    assert_violates(protocol.clone(), NO_DEADLOCK);
    assert_violates(protocol, ALL_ATTEMPTS_FINISH);
}

#[test]
fn detects_a_waiting_retry_that_executes_after_its_window_has_ended() {
    for mutant in [Mutant::ForgetsItsWait, Mutant::NoRestore] {
        let protocol = Protocol::new(OnUnknown::Hold, WAIT, &WITH_OTHER_HEADERS, TWO_WAKES);
        assert_violates(protocol.mutated(mutant), KNOWN_RETRY_NEVER_RUNS);
    }
}

#[test]
fn detects_false_cancellations() {
    let budget = Budget {
        lease_expiries: 1,
        ..NO_FAULTS
    };

    for (unknown, mutant, property) in [
        (
            OnUnknown::Retry,
            Mutant::CancelsWithoutProof,
            CANCELLED_IS_TRUE,
        ),
        (
            OnUnknown::Retry,
            Mutant::CancelledAlthoughFenced,
            CANCELLED_IS_TRUE,
        ),
        (
            OnUnknown::Retry,
            Mutant::CancelledBeforeStored,
            CANCELLED_IS_FINAL,
        ),
        (probe(), Mutant::ProbeWithoutSettle, CANCELLED_IS_TRUE),
    ] {
        assert_violates(
            mutant_on(unknown, &WITH_CANCELLATION, budget, mutant),
            property,
        );
    }
}

#[test]
fn detects_verdict_of_an_upstream_that_is_or_was_down() {
    let budget = Budget {
        outages: 1,
        lease_expiries: 1,
        ..NO_FAULTS
    };

    for (clients, property) in [(TWO, AT_MOST_ONCE), (WITH_CANCELLATION, CANCELLED_IS_TRUE)] {
        for mutant in [Mutant::WaitsWithClaim, Mutant::TrustsStaleProbe] {
            assert_violates(mutant_on(probe(), &clients, budget, mutant), property);
        }
    }
}
