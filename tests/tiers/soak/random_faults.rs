//! Checks the guarantee over thousands of operations while proxies, the store, the network and the
//! upstream fail at random.
//!
//! `tests/tiers/soak/run` scales these tests up with `ONCEGATE_SOAK_OPERATIONS` and
//! `ONCEGATE_SOAK_FAULTS`.

use std::time::Duration;

use crate::simulation::{
    Fault, Plan, Report,
    report::MinimumCoverage,
    run,
    upstream_behavior::{Behavior, BehaviorMix},
};

fn env_number(name: &str, default: usize) -> usize {
    std::env::var(name).map_or(default, |number| {
        number
            .parse()
            .unwrap_or_else(|_| panic!("{name} is not a number"))
    })
}

fn scaled(plan: Plan) -> Plan {
    let operations = env_number("ONCEGATE_SOAK_OPERATIONS", plan.operations);
    let fault_count = env_number("ONCEGATE_SOAK_FAULTS", plan.fault_count);
    Plan {
        operations,
        fault_count,
        ..plan
    }
}

/// About this many clients give up in a run that is not scaled up. In a run with failovers, most of
/// them meet an outage, and neither of their requests wins.
const GIVE_UPS: u64 = 250;
/// The least number of times that each request must win the race with a cancellation.
const MIN_RACES_WON: usize = 2;

fn run_with_faults(plan: Plan) -> Report {
    let plan = scaled(Plan {
        give_ups_per_mille: GIVE_UPS * 1000 / plan.operations as u64,
        ..plan
    });
    let report = run(&plan);
    println!("{report}\n{}\n{}", Report::TABLE_HEADER, report.row());
    let minimum = MinimumCoverage {
        operations: plan.operations,
        faults: plan.fault_count,
        each_fault: 2,
        unknown_per_mille: 10,
    };
    report.assert_passed(&minimum, &plan.faults);
    for (behavior, _) in &plan.behaviors.weights {
        let times = report.behavior_counts.get(behavior).copied().unwrap_or(0);
        assert!(
            times >= 2,
            "upstream behaviour {behavior:?} occurred only {times} times"
        );
    }

    let races = report.cancellation_races();
    println!("{races:?}");
    assert!(races.cancellation_first >= MIN_RACES_WON, "{races:?}");
    assert!(races.execution_first >= MIN_RACES_WON, "{races:?}");
    report
}

#[test]
fn guarantee_holds_on_redis() {
    let report = run_with_faults(Plan {
        operations: 10_000,
        ..Plan::redis()
    });
    assert_eq!(report.reuses, 0);
}

#[test]
fn guarantee_holds_with_connection_reuse() {
    // With a short time, an instance starts to reuse connections before the next fault pauses that.
    let report = run_with_faults(Plan::redis().with_reuse("200ms"));
    assert!(report.reuses > 0);
}

#[test]
fn guarantee_holds_with_health_checks() {
    run_with_faults(Plan::health_checks());
}

#[test]
fn guarantee_holds_with_changing_tokens() {
    run_with_faults(Plan::forward_auth());
}

#[test]
fn guarantee_holds_on_embedded_store() {
    run_with_faults(Plan {
        operations: 10_000,
        ..Plan::embedded()
    });
}

#[test]
fn guarantee_holds_on_postgres() {
    expect_recovery(&run_with_faults(Plan::postgres()));
}

#[test]
fn guarantee_holds_across_postgres_promotions() {
    expect_recovery(&run_with_faults(
        Plan {
            operations: 1_500,
            ..Plan::postgres_pair()
        }
        .seed(6),
    ));
}

/// New keys are executed within a second of the database's return on an idle machine. The limit
/// allows for a busy one.
fn expect_recovery(report: &Report) {
    let gaps = [Fault::KillStore, Fault::SuspendStore, Fault::Failover]
        .map(|fault| report.recovery_times(fault));
    assert!(
        gaps.iter()
            .flatten()
            .all(|gap| *gap < Duration::from_secs(15)),
        "time without service: {gaps:?}"
    );
}

#[test]
fn guarantee_holds_across_sentinel_failovers() {
    // With this seed, the planned operations usually trigger every upstream behaviour, which keeps
    // the run short.
    let report = run_with_faults(
        Plan {
            operations: 1_500,
            ..Plan::sentinel()
        }
        .seed(6),
    );
    let gaps = report.recovery_times(Fault::Failover);
    assert!(gaps.len() >= 2, "{gaps:?}");
    // Failover takes under 4 seconds on an idle machine. The limit allows for a busy one.
    assert!(
        gaps.iter().all(|gap| *gap < Duration::from_secs(30)),
        "seconds without service: {gaps:?}"
    );
}

#[test]
fn guarantee_holds_across_cluster_failovers_and_slot_migrations() {
    run_with_faults(Plan {
        operations: 1_500,
        ..Plan::cluster()
    });
}

/// The number of operations in a run without faults. Each is attempted five times.
const FAULT_FREE_OPERATIONS: usize = 1_000;

/// Uses a long lease and long timeouts, so that a brief stall of the machine does not produce
/// unknown outcomes.
fn run_without_faults(plan: Plan, label: &str, behaviors: BehaviorMix) -> Report {
    let name = format!("{}, {label}", plan.name);
    let mut plan = scaled(Plan {
        name,
        operations: FAULT_FREE_OPERATIONS,
        lease: Duration::from_secs(20),
        ..plan
    })
    .without_faults(behaviors);
    for line in ["response_timeout = \"20s\"", "max_execution = \"20s\""] {
        plan.config.push(("upstream".to_owned(), line.to_owned()));
    }
    let report = run(&plan);
    println!("{report}\n{}\n{}", Report::TABLE_HEADER, report.row());
    let minimum = MinimumCoverage {
        operations: plan.operations,
        faults: 0,
        each_fault: 0,
        unknown_per_mille: 0,
    };
    report.assert_passed(&minimum, &plan.faults);
    report
}

#[test]
fn no_unknown_outcomes_without_faults() {
    for plan in [Plan::redis(), Plan::embedded()] {
        assert_eq!(
            run_without_faults(plan, "no fault", BehaviorMix::healthy())
                .unknown()
                .0,
            0
        );
    }
}

#[test]
fn connection_reuse_alone_causes_no_unknown_outcomes() {
    let plan = Plan::redis().with_reuse("1s");
    let report = run_without_faults(plan, "no fault", BehaviorMix::healthy());

    assert_eq!(report.unknown().0, 0);
    assert!(report.reuses > 0);
}

#[test]
fn idle_connection_closes_rarely_cause_unknown_outcomes() {
    let report = run_without_faults(
        Plan::redis().with_reuse("1s"),
        "idle connections closed",
        BehaviorMix::closing_idle(),
    );
    let (unknown, operations) = (report.unknown().0, report.operations());
    let closed = report
        .behavior_counts
        .get(&Behavior::CloseIdle)
        .copied()
        .unwrap_or(0);
    assert!(
        closed * 5 > operations,
        "only {closed} connections were closed"
    );

    // The first close that an instance notices pauses its reuse of connections, but that close can
    // cross a request.
    assert!(
        unknown <= (operations / 1000).max(4),
        "{unknown} of {operations} are unknown"
    );
}
