//! Injects faults into the proxies, store, network and upstream, one or two at a time, and clears
//! them again. The seed determines the schedule.

use std::{thread, time::Duration};

use super::{
    deployment::Deployment,
    pacer::Pacer,
    plan::{Plan, StoreKind},
    random::Random,
    upstream_behavior::{Behavior, BehaviorMix},
};
use crate::support::postgres;

/// A kind of fault. Each is cleared after a random duration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Fault {
    /// Kills an instance with SIGKILL and restarts it.
    KillProxy,
    /// Suspends an instance with SIGSTOP and resumes it.
    SuspendProxy,
    /// Stops an instance with SIGTERM and restarts it.
    RestartProxy,
    /// Kills a primary and restarts it after any failover.
    KillStore,
    /// Suspends a primary and resumes it after any failover.
    SuspendStore,
    /// Runs `SCRIPT FLUSH`.
    FlushScripts,
    /// Terminates the PostgreSQL sessions of all instances.
    TerminateSessions,
    /// Closes one instance's store connections and blocks new ones.
    DisconnectStore,
    /// Delays the store's replies to one instance.
    DelayReplies,
    /// Delays one instance's commands to the store.
    DelayRequests,
    /// Delays the store's replies, then closes the connections without delivering them.
    DropDelayed,
    /// Drops the reply to a claim that the store applied.
    LoseClaimReply,
    /// Drops the reply to an outcome write or renewal that the store applied.
    LoseScriptReply,
    /// Makes the upstream refuse connections.
    RefuseUpstream,
    /// Makes one address of the upstream refuse new connections.
    RefuseAddress,
    /// Closes all upstream connections, including those with a response pending.
    DisconnectUpstream,
    /// Makes the upstream misbehave on half of all requests.
    DegradeUpstream,
    /// Makes the health check of a working upstream fail.
    FailHealthCheck,
    /// Promotes a replica while its primary is running.
    Failover,
    /// Migrates cluster slots between primaries.
    MoveSlots,
}

impl Fault {
    pub(crate) const FOR_EMBEDDED: [Self; 6] = [
        Self::KillProxy,
        Self::SuspendProxy,
        Self::RestartProxy,
        Self::RefuseUpstream,
        Self::DisconnectUpstream,
        Self::DegradeUpstream,
    ];

    pub(crate) const FOR_REDIS: [Self; 15] = [
        Self::KillProxy,
        Self::SuspendProxy,
        Self::RestartProxy,
        Self::KillStore,
        Self::SuspendStore,
        Self::FlushScripts,
        Self::DisconnectStore,
        Self::DelayReplies,
        Self::DelayRequests,
        Self::DropDelayed,
        Self::LoseClaimReply,
        Self::LoseScriptReply,
        Self::RefuseUpstream,
        Self::DisconnectUpstream,
        Self::DegradeUpstream,
    ];

    pub(crate) const FOR_HEALTH_CHECKS: [Self; 8] = [
        Self::RefuseUpstream,
        Self::RefuseAddress,
        Self::FailHealthCheck,
        Self::DegradeUpstream,
        Self::KillProxy,
        Self::SuspendProxy,
        Self::RestartProxy,
        Self::DisconnectStore,
    ];

    pub(crate) const FOR_POSTGRES: [Self; 13] = [
        Self::KillProxy,
        Self::SuspendProxy,
        Self::RestartProxy,
        Self::KillStore,
        Self::SuspendStore,
        Self::TerminateSessions,
        Self::DisconnectStore,
        Self::DelayReplies,
        Self::DelayRequests,
        Self::DropDelayed,
        Self::LoseClaimReply,
        Self::LoseScriptReply,
        Self::DegradeUpstream,
    ];

    pub(crate) const FOR_POSTGRES_PAIR: [Self; 6] = [
        Self::Failover,
        Self::KillStore,
        Self::SuspendStore,
        Self::TerminateSessions,
        Self::KillProxy,
        Self::DegradeUpstream,
    ];

    pub(crate) const FOR_SENTINEL: [Self; 7] = [
        Self::Failover,
        Self::KillStore,
        Self::SuspendStore,
        Self::KillProxy,
        Self::SuspendProxy,
        Self::FlushScripts,
        Self::DegradeUpstream,
    ];

    pub(crate) const FOR_CLUSTER: [Self; 7] = [
        Self::Failover,
        Self::KillStore,
        Self::SuspendStore,
        Self::MoveSlots,
        Self::KillProxy,
        Self::FlushScripts,
        Self::DegradeUpstream,
    ];

    fn component(self) -> Component {
        match self {
            Self::KillProxy | Self::SuspendProxy | Self::RestartProxy => Component::Proxy,
            Self::DisconnectStore
            | Self::DelayReplies
            | Self::DelayRequests
            | Self::DropDelayed
            | Self::LoseClaimReply
            | Self::LoseScriptReply => Component::Network,
            Self::KillStore
            | Self::SuspendStore
            | Self::FlushScripts
            | Self::TerminateSessions
            | Self::Failover
            | Self::MoveSlots => Component::Store,
            Self::RefuseUpstream
            | Self::RefuseAddress
            | Self::DisconnectUpstream
            | Self::DegradeUpstream
            | Self::FailHealthCheck => Component::Upstream,
        }
    }
}

/// The part of the system that a fault affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Component {
    /// One instance.
    Proxy,
    /// The network between one instance and the store.
    Network,
    Store,
    Upstream,
}

/// An entry in the fault schedule.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PlannedFault {
    pub(crate) fault: Fault,
    pub(crate) proxy: usize,
    pub(crate) duration: Duration,
}

impl PlannedFault {
    /// Returns the affected instance, or `None` if all are affected.
    fn target(&self) -> Option<usize> {
        match self.fault.component() {
            Component::Proxy | Component::Network => Some(self.proxy),
            Component::Store | Component::Upstream => None,
        }
    }
}

/// The log entry for a fault that was injected.
#[derive(Clone, Copy, Debug)]
pub(crate) struct InjectedFault {
    pub(crate) fault: Fault,
    /// The number of upstream requests in progress from the affected instances when the fault
    /// began.
    pub(crate) in_flight: usize,
    pub(crate) started: Duration,
    /// When a primary was available again, if the fault removed one.
    pub(crate) store_recovered: Option<Duration>,
    pub(crate) ended: Duration,
}

/// Returns the schedule as steps of one or two simultaneous faults. Each kind occurs once per
/// round, in random order.
pub(crate) fn schedule(plan: &Plan) -> Vec<Vec<PlannedFault>> {
    let mut random = Random::new(plan.seed, &[4]);
    let mut planned: Vec<PlannedFault> = Vec::new();
    while planned.len() < plan.fault_count {
        let mut round = plan.faults.clone();
        assert!(
            !round.is_empty(),
            "the plan has a fault count but no fault kinds"
        );
        random.shuffle(&mut round);
        planned.extend(round.into_iter().map(|fault| PlannedFault {
            fault,
            proxy: random.below(plan.proxies),
            duration: random.duration(&(plan.fault_duration[0]..plan.fault_duration[1])),
        }));
    }
    planned.truncate(plan.fault_count);
    let mut steps: Vec<Vec<PlannedFault>> = Vec::new();
    for next in planned {
        match steps.last_mut() {
            Some(step)
                if step.len() == 1
                    && step[0].fault.component() != next.fault.component()
                    && random.per_mille(300) =>
            {
                step.push(next);
            }
            _ => steps.push(vec![next]),
        }
    }
    steps
}

/// Injects the scheduled faults in step with the workload.
pub(crate) fn run_schedule(
    plan: &Plan,
    deployment: &Deployment,
    pacer: &Pacer,
) -> Vec<InjectedFault> {
    let mut injected = Vec::new();
    for step in schedule(plan) {
        if !pacer.wait_due() {
            break;
        }
        let targets: Vec<Option<usize>> = step.iter().map(PlannedFault::target).collect();
        let in_flight = deployment
            .upstream
            .wait_in_flight(&targets, Duration::from_secs(20));
        thread::scope(|scope| {
            let due = step.into_iter().zip(in_flight);
            let faults: Vec<_> = due
                .map(|(planned, in_flight)| {
                    scope.spawn(move || {
                        let started = deployment.now();
                        let store_recovered = inject(plan, deployment, planned);
                        InjectedFault {
                            fault: planned.fault,
                            in_flight,
                            started,
                            store_recovered,
                            ended: deployment.now(),
                        }
                    })
                })
                .collect();
            for fault in faults {
                let fault = fault.join().unwrap();
                // Let the recovered store serve a request before the next fault.
                if let Some(store_recovered) = fault.store_recovered {
                    deployment.wait_served(store_recovered, Duration::from_secs(20));
                }
                injected.push(fault);
                pacer.finish_fault();
            }
        });
    }
    injected
}

/// Injects a fault and clears it. If it removed a primary, returns when one was available again.
fn inject(plan: &Plan, deployment: &Deployment, planned: PlannedFault) -> Option<Duration> {
    let PlannedFault {
        fault,
        proxy,
        duration,
    } = planned;
    match fault {
        Fault::KillProxy => {
            deployment.proxy(proxy).kill_9();
            thread::sleep(duration / 2);
            deployment.restart(proxy);
        }
        Fault::SuspendProxy => {
            deployment.proxy(proxy).sigstop();
            thread::sleep(duration);
            deployment.proxy(proxy).sigcont();
        }
        Fault::RestartProxy => {
            deployment.proxy(proxy).sigterm();
            deployment.proxy(proxy).wait_exit(Duration::from_secs(20));
            deployment.restart(proxy);
        }
        Fault::KillStore => {
            return Some(
                deployment
                    .store()
                    .kill(proxy, duration, || deployment.now()),
            );
        }
        Fault::SuspendStore => {
            return Some(
                deployment
                    .store()
                    .suspend(proxy, duration, || deployment.now()),
            );
        }
        Fault::Failover => return Some(deployment.store().fail_over(proxy, || deployment.now())),
        Fault::FailHealthCheck => {
            deployment.upstream.set_healthy(false);
            thread::sleep(duration);
            deployment.upstream.set_healthy(true);
        }
        Fault::MoveSlots => deployment.store().move_slots(proxy, duration),
        Fault::FlushScripts => deployment.store().flush_scripts(),
        Fault::TerminateSessions => deployment.store().terminate_sessions(),
        Fault::DisconnectStore => {
            deployment.network(proxy).cut();
            thread::sleep(duration);
        }
        Fault::DelayReplies => {
            deployment.network(proxy).stall_replies();
            thread::sleep(duration);
        }
        Fault::DelayRequests => {
            deployment.network(proxy).stall_requests();
            thread::sleep(duration);
        }
        Fault::DropDelayed => {
            deployment.network(proxy).stall_replies();
            thread::sleep(duration / 2);
            deployment.network(proxy).cut();
        }
        Fault::LoseClaimReply | Fault::LoseScriptReply if plan.store == StoreKind::Postgres => {
            let write = if fault == Fault::LoseClaimReply {
                postgres::CLAIM
            } else {
                postgres::OUTCOME
            };
            deployment
                .network(proxy)
                .lose_next_reply_to(write, duration);
        }
        Fault::LoseClaimReply => {
            deployment
                .network(proxy)
                .lose_next_reply_to(b"SET", duration);
        }
        Fault::LoseScriptReply => {
            deployment
                .network(proxy)
                .lose_next_reply_to(crate::support::fault_relay::SWAP_SCRIPT, duration);
        }
        Fault::RefuseUpstream => {
            deployment.upstream.stop();
            thread::sleep(duration / 2);
            deployment.upstream.restart();
        }
        Fault::RefuseAddress => {
            deployment.upstream.stop_listening(proxy % plan.addresses);
            thread::sleep(duration);
            deployment.upstream.restart();
        }
        Fault::DisconnectUpstream => deployment.upstream.close_connections(),
        Fault::DegradeUpstream => {
            deployment.upstream.set_behaviors(degraded_behaviors());
            thread::sleep(duration / 2);
            deployment.upstream.set_behaviors(plan.behaviors.clone());
        }
    }
    if fault.component() == Component::Network {
        deployment.network(proxy).restore();
    }
    None
}

fn degraded_behaviors() -> BehaviorMix {
    use Behavior::*;
    let weights = [
        Slow,
        Late,
        TruncateBody,
        Close,
        Reset,
        TruncateHead,
        Garbage,
        GatewayError,
        Reject,
        Busy,
    ];
    BehaviorMix {
        weights: weights.map(|behavior| (behavior, 50)).to_vec(),
        ..BehaviorMix::unreliable()
    }
}
