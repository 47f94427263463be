//! Runs real oncegate processes under load and random faults, and checks the resulting history.
//!
//! Clients retry operations while a fault injector disrupts the proxies, store, network and
//! upstream. The upstream logs each execution, and the checker compares that log with the clients'
//! responses.
//!
//! [`run`] executes a [`Plan`] and returns a [`Report`]. The soak and crash tests share this
//! module.

pub(crate) mod checker;
pub(crate) mod client;
pub(crate) mod deployment;
pub(crate) mod fault_injector;
pub(crate) mod history;
mod pacer;
pub(crate) mod plan;
pub(crate) mod random;
pub(crate) mod report;
pub(crate) mod store_servers;
pub(crate) mod upstream;
pub(crate) mod upstream_behavior;

use std::{path::Path, thread, time::Duration};

use self::{
    checker::{Expectations, check},
    deployment::Deployment,
    fault_injector::InjectedFault,
    history::Attempt,
    pacer::Pacer,
    upstream_behavior::BehaviorMix,
};
pub(crate) use self::{fault_injector::Fault, plan::Plan, report::Report};

/// Runs the workload and faults of `plan`, then checks the history.
pub(crate) fn run(plan: &Plan) -> Report {
    let plan = &plan.clone().seed(seed(plan.seed));
    eprintln!("{}: ONCEGATE_SOAK_SEED={}", plan.name, plan.seed);
    let deployment = Deployment::start(plan);
    let pacer = Pacer::new(plan.operations, plan.fault_count);
    let (attempts, faults) = thread::scope(|scope| {
        let workload = scope.spawn(|| client::run_workload(plan, &deployment, &pacer));
        let injector = scope.spawn(|| {
            let faults = fault_injector::run_schedule(plan, &deployment, &pacer);
            wait_for_behaviors(plan, &deployment);
            faults
        });
        // End the workload even if the injector panicked.
        let faults = injector.join();
        pacer.stop_faults();
        (workload.join().unwrap(), faults.unwrap())
    });
    recover_and_check(plan, &deployment, attempts, faults)
}

/// Waits until each planned upstream behaviour has occurred twice. Timing decides which operations
/// reach the upstream during faults, so a short run may need extra operations.
fn wait_for_behaviors(plan: &Plan, deployment: &Deployment) {
    let deadline = deployment.now() + Duration::from_secs(180);
    for (behavior, _) in &plan.behaviors.weights {
        while deployment
            .upstream
            .behavior_counts()
            .get(behavior)
            .is_none_or(|&times| times < 2)
            && deployment.now() < deadline
        {
            thread::sleep(Duration::from_millis(50));
        }
    }
}

/// Restores normal operation, retries every key in `attempts` and checks the history.
pub(crate) fn recover_and_check(
    plan: &Plan,
    deployment: &Deployment,
    mut attempts: Vec<Attempt>,
    faults: Vec<InjectedFault>,
) -> Report {
    deployment.upstream.set_behaviors(BehaviorMix::healthy());
    deployment.wait_ready();
    let recovered_at = deployment.now();
    attempts.extend(client::retry_all(plan, deployment, &attempts, recovered_at));
    let upstream_requests = deployment.upstream.requests();
    let expectations = Expectations {
        at_most_once: plan.at_most_once,
        replays_are_durable: plan.store.reads_are_durable(),
        recovered_at,
        settle_within: plan.settle_within(),
    };
    let violations = check(&expectations, &attempts, &upstream_requests);
    if let Ok(dir) = std::env::var("ONCEGATE_SOAK_LOGS") {
        deployment.save_logs(Path::new(&dir));
    }
    Report {
        name: plan.name.clone(),
        seed: plan.seed,
        elapsed: deployment.now(),
        attempts,
        upstream_requests,
        injected: faults,
        behavior_counts: deployment.upstream.behavior_counts(),
        reuses: deployment.upstream.reuses(),
        violations,
        false_quarantines: deployment.reported_losses(),
        unexpected_requests: deployment.upstream.unexpected_requests(),
    }
}

fn seed(default: u64) -> u64 {
    std::env::var("ONCEGATE_SOAK_SEED").map_or(default, |seed| {
        seed.parse().expect("ONCEGATE_SOAK_SEED is a number")
    })
}
