//! Verifies that the soak checker detects real bugs.
//!
//! Each test injects one defect from outside the proxy and runs a deterministic scenario that
//! triggers it. The checker must report exactly the expected violations with the defect, and none
//! without it.
//!
//! Set `ONCEGATE_DEFECT_RUNS=20` to run each scenario 20 times.

use std::{collections::BTreeSet, time::Duration};

use crate::{
    refusing_gateway,
    scenario::{Scenario, run_scenario},
    simulation::{
        Plan, Report,
        checker::Rule,
        history::{IdempotencyStatus, Operation},
        plan::StoreKind,
        upstream_behavior::{Behavior, BehaviorMix},
    },
    support::{fault_relay::FaultRelay, redis::RedisServer},
};

const OPERATION: Operation = Operation { caller: 1, key: 7 };
const IGNORE_BODY: &str = "fingerprint = { body = \"none\" }";

/// How a defect is injected.
#[derive(Clone, Copy)]
enum Defect {
    /// A bug in the failpoint build's store wrapper, by its name in `ONCEGATE_DEFECT`.
    Store(&'static str),
    /// A line in `[defaults]` that gives up a guarantee which the checker still expects.
    Setting(&'static str),
    /// A function that sets up an incorrect relay between the proxy and its store or upstream.
    Relay(fn(&mut Scenario<'_>)),
}

/// Returns a plan without random faults, and with timeouts that leave room for a slow machine.
fn plan(store: StoreKind, proxies: usize) -> Plan {
    let plan = match store {
        StoreKind::Redis => Plan::redis(),
        StoreKind::Embedded => Plan::embedded(),
        StoreKind::Sentinel => Plan::sentinel(),
        StoreKind::Cluster => Plan::cluster(),
        StoreKind::Postgres => Plan::postgres(),
        StoreKind::PostgresPair => Plan::postgres_pair(),
    };
    let plan = with_setting(plan, "upstream", "max_execution = \"60s\"");
    let plan = with_setting(plan, "upstream", "response_timeout = \"30s\"");

    // A restart ends all leases on the embedded store, so no test waits for one to expire there. A
    // long lease allows a store timeout that outlasts a slow fsync.
    let lease_seconds = if store == StoreKind::Embedded { 20 } else { 6 };
    Plan {
        proxies,
        workers: 2,
        lease: Duration::from_secs(lease_seconds),
        ..plan.without_faults(BehaviorMix::healthy())
    }
}

fn with_setting(mut plan: Plan, section: &str, line: &str) -> Plan {
    plan.config.push((section.to_owned(), line.to_owned()));
    plan
}

/// Asserts that `script` violates exactly `rules` with `defect` injected, and no rule without it.
#[track_caller]
fn assert_detected(defect: Defect, plan: &Plan, script: fn(&mut Scenario<'_>), rules: &[Rule]) {
    let baseline = run_scenario(plan, script);
    assert!(
        baseline.violations.is_empty(),
        "without a defect: {}",
        describe_violations(&baseline)
    );
    assert_eq!(baseline.unexpected_requests, Vec::<String>::new());
    let expected: BTreeSet<Rule> = rules.iter().copied().collect();
    let runs = std::env::var("ONCEGATE_DEFECT_RUNS").map_or(1, |runs| runs.parse().unwrap());
    for run in 0..runs {
        let report = match defect {
            Defect::Store(name) => {
                let env = vec![("ONCEGATE_DEFECT".to_owned(), name.to_owned())];
                run_scenario(
                    &Plan {
                        env,
                        ..plan.clone()
                    },
                    script,
                )
            }
            Defect::Setting(line) => {
                run_scenario(&with_setting(plan.clone(), "defaults", line), script)
            }
            Defect::Relay(set_up) => run_scenario(plan, |scenario| {
                set_up(scenario);
                script(scenario);
            }),
        };
        let found: BTreeSet<Rule> = report
            .violations
            .iter()
            .map(|violation| violation.rule)
            .collect();
        assert_eq!(
            found,
            expected,
            "run {run}: {}",
            describe_violations(&report)
        );
    }
}

/// Formats the violations and the timeline of each affected operation.
fn describe_violations(report: &Report) -> String {
    let operations: BTreeSet<Operation> = report
        .violations
        .iter()
        .map(|violation| violation.operation)
        .collect();
    let timelines: Vec<String> = operations
        .iter()
        .map(|operation| report.timeline(*operation))
        .collect();
    let violations: Vec<String> = report.violations.iter().map(ToString::to_string).collect();
    format!("{}\n{}", violations.join("\n"), timelines.join("\n"))
}

/// Kills an instance after the upstream has executed its request, then retries on another instance
/// until the lease expires.
fn kill_owner_during_execution(scenario: &mut Scenario<'_>) {
    let upstream_link = scenario.withhold_responses(0);
    let first = scenario.send(OPERATION, 0, 0);
    scenario.wait_upstream_requests(1);
    scenario.deployment.proxy(0).kill_9();
    scenario.finish(first);
    upstream_link.restore();
    scenario.retry_while(OPERATION, 1, IdempotencyStatus::InProgress);
    scenario.deployment.restart(0);
}

#[test]
fn detects_record_expiring_with_its_lease() {
    let plan = plan(StoreKind::Redis, 2);
    assert_detected(
        Defect::Store("ttl-is-lease"),
        &plan,
        kill_owner_during_execution,
        &[Rule::DuplicateExecution],
    );
}

#[test]
fn detects_reexecution_after_lease_expiry() {
    let plan = plan(StoreKind::Redis, 2);
    assert_detected(
        Defect::Setting("unknown = \"retry\""),
        &plan,
        kill_owner_during_execution,
        &[Rule::DuplicateExecution],
    );
}

#[test]
fn detects_release_after_timeout() {
    fn script(scenario: &mut Scenario<'_>) {
        let upstream_link = scenario.withhold_responses(0);
        scenario.send_and_wait(OPERATION, 0, 0);
        scenario.wait_upstream_requests(1);
        upstream_link.restore();
        scenario.retry_while(OPERATION, 0, IdempotencyStatus::InProgress);
    }

    for store in [StoreKind::Embedded, StoreKind::Redis] {
        // With equal timeouts, the first response is sent only after the execution has been
        // aborted.
        let plan = with_setting(plan(store, 1), "upstream", "max_execution = \"3s\"");
        let plan = with_setting(plan, "upstream", "response_timeout = \"3s\"");
        assert_detected(
            Defect::Store("release-on-timeout"),
            &plan,
            script,
            &[Rule::DuplicateExecution],
        );
    }
}

#[test]
fn detects_completion_without_fencing() {
    fn script(scenario: &mut Scenario<'_>) {
        let upstream_link = scenario.withhold_responses(0);
        let first = scenario.send(OPERATION, 0, 0);
        scenario.wait_upstream_requests(1);
        scenario.deployment.proxy(0).sigstop();
        scenario.retry_while(OPERATION, 1, IdempotencyStatus::InProgress);
        scenario.deployment.proxy(0).sigcont();
        upstream_link.restore();
        scenario.finish(first);
        scenario.send_and_wait(OPERATION, 0, 1);
    }

    let plan = with_setting(plan(StoreKind::Redis, 2), "defaults", "unknown = \"retry\"");
    let plan = Plan {
        at_most_once: false,
        ..plan
    };
    assert_detected(
        Defect::Store("unfenced-completion"),
        &plan,
        script,
        &[Rule::DifferentResponse],
    );
}

#[test]
fn detects_response_sent_before_it_is_stored() {
    fn script(scenario: &mut Scenario<'_>) {
        scenario.send_and_wait(OPERATION, 0, 0);
        scenario.deployment.proxy(0).kill_9();
        scenario.deployment.restart(0);
        scenario.retry_while(OPERATION, 0, IdempotencyStatus::InProgress);
    }

    for store in [StoreKind::Embedded, StoreKind::Redis] {
        assert_detected(
            Defect::Store("response-before-record"),
            &plan(store, 1),
            script,
            &[Rule::LostRecord],
        );
    }
}

#[test]
fn detects_record_id_that_omits_the_caller() {
    fn script(scenario: &mut Scenario<'_>) {
        scenario.send_and_wait(OPERATION, 0, 0);
        scenario.send_and_wait(
            Operation {
                caller: 2,
                ..OPERATION
            },
            0,
            0,
        );
    }

    // Request bodies contain the caller. Exclude them, or a fingerprint mismatch would hide the
    // defect.
    let plan = with_setting(plan(StoreKind::Embedded, 1), "defaults", IGNORE_BODY);
    assert_detected(
        Defect::Setting("scope = []"),
        &plan,
        script,
        &[Rule::ForeignResponse],
    );
}

#[test]
fn detects_skipped_fingerprint_check() {
    fn script(scenario: &mut Scenario<'_>) {
        scenario.send_and_wait(OPERATION, 0, 0);
        scenario.send_and_wait(OPERATION, 1, 0);
    }

    // The second request gets a replay instead of 422.
    let rules = [Rule::ForeignResponse, Rule::LostRecord];
    assert_detected(
        Defect::Setting(IGNORE_BODY),
        &plan(StoreKind::Embedded, 1),
        script,
        &rules,
    );
}

#[test]
fn detects_closed_connection_treated_as_not_sent() {
    fn refuse_after_close(scenario: &mut Scenario<'_>) {
        let (address, gateway) = refusing_gateway::start(scenario.upstream_address());
        scenario.keep(gateway);
        let url = format!("url = \"http://{address}\"");
        scenario.reconfigure(0, |config| {
            config.set("upstream", &url).set("upstream", "http = \"2\"")
        });
    }

    fn script(scenario: &mut Scenario<'_>) {
        let operation = scenario.find_operation(Behavior::Close, |reaction| reaction.executes);
        scenario.set_upstream_behavior(Behavior::Close);
        scenario.send_and_wait(operation, 0, 0);
        scenario.restore_upstream();
        scenario.send_and_wait(operation, 0, 0);
    }

    let rules = [
        Rule::DuplicateExecution,
        Rule::FalseNotExecuted,
        Rule::LostRecord,
    ];

    assert_detected(
        Defect::Relay(refuse_after_close),
        &plan(StoreKind::Embedded, 1),
        script,
        &rules,
    );
}

/// Promotes a lagging replica. With a working `WAIT`, no request executes on a claim that the
/// replica lacks.
#[test]
fn detects_wait_on_the_wrong_connection() {
    /// On a connection that has written nothing, `WAIT` counts the replica at once. A script gives
    /// the same reply.
    fn confirm_immediately(scenario: &mut Scenario<'_>) {
        let script = b"*5\r\n$4\r\nEVAL\r\n$8\r\nreturn 1\r\n$1\r\n0\r\n";
        scenario
            .deployment
            .network(0)
            .rewrite_requests(b"*3\r\n$4\r\nWAIT\r\n", script);
    }

    fn script(scenario: &mut Scenario<'_>) {
        let replication_link = FaultRelay::start(scenario.with_redis(RedisServer::address));
        let replica = replica_of(replication_link.address().port());
        let chained_replica = replica_of(replica.port());
        scenario.with_redis(|primary| {
            primary.command(&["CONFIG", "SET", "repl-diskless-sync-delay", "0"])
        });
        let in_sync = || scenario.with_redis(is_caught_up) && is_caught_up(&replica);
        scenario
            .deployment
            .proxy(0)
            .wait_until("both replicas are in sync", in_sync);
        scenario.reconfigure(0, |config| config.set("store", "wait_replicas = 1"));
        // Let the replica acknowledge all earlier writes, then stall replication.
        let proxy = scenario.deployment.proxy(0);
        proxy.wait_until("the replica has caught up", || {
            scenario.with_redis(is_caught_up)
        });
        drop(proxy);
        replication_link.stall_replies();
        scenario.send_and_wait(OPERATION, 0, 0);
        replication_link.cut();
        replica.command(&["REPLICAOF", "NO", "ONE"]);
        scenario.reconfigure(0, |config| config.store(&replica.url()));
        scenario.keep([replica, chained_replica]);
        scenario.send_and_wait(OPERATION, 0, 0);
    }

    let rules = [
        Rule::DuplicateExecution,
        Rule::DifferentResponse,
        Rule::LostRecord,
    ];

    assert_detected(
        Defect::Relay(confirm_immediately),
        &plan(StoreKind::Redis, 1),
        script,
        &rules,
    );
}

/// Returns whether the only replica of `primary` has acknowledged all writes.
fn is_caught_up(primary: &RedisServer) -> bool {
    let info = primary.command(&["INFO", "replication"]);
    let number = |before: &str| {
        info.split(before)
            .nth(1)
            .and_then(|rest| rest.split([',', '\r']).next())
    };
    info.contains("state=online") && number("offset=") == number("master_repl_offset:")
}

fn replica_of(port: u16) -> RedisServer {
    let durable = [
        "--appendonly",
        "yes",
        "--appendfsync",
        "no",
        "--repl-diskless-sync-delay",
        "0",
    ];
    let replication = [
        "--repl-ping-replica-period",
        "1",
        "--replicaof",
        "127.0.0.1",
        &port.to_string(),
    ];
    RedisServer::start_with(&[&durable[..], &replication[..]].concat())
}
