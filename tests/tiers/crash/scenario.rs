//! Runs a scripted scenario on the soak simulation's proxies, client and upstream, then checks the
//! history with the soak checker.

use std::{
    any::Any,
    net::SocketAddr,
    rc::Rc,
    sync::atomic::AtomicU64,
    thread,
    time::{Duration, Instant},
};

use crate::{
    simulation::{
        Plan, Report,
        client::{PendingAttempt, Worker},
        deployment::Deployment,
        history::{AttemptResult, IdempotencyStatus, Operation},
        random::Random,
        recover_and_check,
        store_servers::StoreServers,
        upstream_behavior::{Behavior, BehaviorMix, Reaction},
    },
    support::{
        fault_relay::FaultRelay,
        http1::{Address, DEADLINE},
        proxy::ProxyBuilder,
        redis::RedisServer,
    },
};

pub(crate) struct Scenario<'a> {
    plan: &'a Plan,
    pub(crate) deployment: &'a Deployment,
    client: Worker<'a>,
    /// Servers started by the script that must keep running until the history has been checked.
    extra_servers: Vec<Box<dyn Any>>,
}

/// Runs `script`, clears all faults, retries every key and checks the history.
pub(crate) fn run_scenario(plan: &Plan, script: impl FnOnce(&mut Scenario<'_>)) -> Report {
    let deployment = Deployment::start(plan);
    let ids = AtomicU64::new(0);
    let mut scenario = Scenario {
        plan,
        deployment: &deployment,
        client: Worker::new(plan, &deployment, &ids, Random::new(plan.seed, &[])),
        extra_servers: Vec::new(),
    };
    script(&mut scenario);
    let Scenario {
        client,
        extra_servers,
        ..
    } = scenario;
    let report = recover_and_check(plan, &deployment, client.attempts, Vec::new());
    drop(extra_servers);
    report
}

impl Scenario<'_> {
    /// Keeps `server` running until the history has been checked.
    pub(crate) fn keep(&mut self, server: impl Any) {
        self.extra_servers.push(Box::new(server));
    }

    pub(crate) fn upstream_address(&self) -> SocketAddr {
        self.deployment.upstream.urls()[0]
            .trim_start_matches("http://")
            .parse()
            .unwrap()
    }

    /// Restarts an instance with a relay that withholds the upstream's responses until
    /// [`FaultRelay::restore`].
    pub(crate) fn withhold_responses(&mut self, proxy: usize) -> Rc<FaultRelay> {
        let relay = Rc::new(FaultRelay::start(Address::Tcp(self.upstream_address())));
        relay.stall_replies();
        self.reconfigure(proxy, |config| {
            config.set("upstream", &format!("url = \"http://{}\"", relay.address()))
        });
        self.keep(Rc::clone(&relay));
        relay
    }

    /// Makes the upstream apply `behavior` to all further requests.
    pub(crate) fn set_upstream_behavior(&self, behavior: Behavior) {
        self.deployment.upstream.set_behaviors(always(behavior));
    }

    /// Makes the upstream respond normally again.
    pub(crate) fn restore_upstream(&self) {
        self.deployment
            .upstream
            .set_behaviors(BehaviorMix::healthy());
    }

    /// Finds an operation for which the upstream's reactions to the first two requests satisfy
    /// `predicate`.
    pub(crate) fn find_operation(
        &self,
        behavior: Behavior,
        predicate: fn(&Reaction) -> bool,
    ) -> Operation {
        let operations = (0..).map(|key| Operation { caller: 1, key });
        let is_match = |operation: &Operation| {
            (1..=2).all(|nth| {
                predicate(&always(behavior).reaction(self.plan.seed, *operation, 0, nth))
            })
        };
        operations
            .take(1000)
            .find(is_match)
            .expect("one of the first 1,000 operations matches")
    }

    /// Calls `action` with the standalone Redis server.
    pub(crate) fn with_redis<T>(&self, action: impl FnOnce(&RedisServer) -> T) -> T {
        match &*self.deployment.store() {
            StoreServers::Redis(server) => action(server),
            StoreServers::Embedded
            | StoreServers::Postgres(_)
            | StoreServers::PostgresPair(_)
            | StoreServers::Sentinels(_)
            | StoreServers::Cluster(_) => {
                panic!("the plan does not use standalone Redis")
            }
        }
    }

    /// Kills an instance and restarts it with a changed configuration.
    pub(crate) fn reconfigure(
        &self,
        proxy: usize,
        change: impl FnOnce(ProxyBuilder) -> ProxyBuilder,
    ) {
        let mut running = self.deployment.proxy(proxy);
        running.config = change(running.config.clone());
        running.config.write();
        running.kill_9();
        drop(running);
        self.deployment.restart(proxy);
    }

    pub(crate) fn send_and_wait(&mut self, operation: Operation, variant: u8, proxy: usize) {
        let pending = self.send(operation, variant, proxy);
        self.finish(pending);
    }

    pub(crate) fn send(
        &mut self,
        operation: Operation,
        variant: u8,
        proxy: usize,
    ) -> PendingAttempt {
        self.client.send(operation, variant, proxy, DEADLINE)
    }

    pub(crate) fn finish(&mut self, pending: PendingAttempt) {
        self.client.finish(pending);
    }

    /// Retries for as long as the response has the given `Idempotency-Status`.
    pub(crate) fn retry_while(
        &mut self,
        operation: Operation,
        proxy: usize,
        idempotency_status: IdempotencyStatus,
    ) {
        let deadline = Instant::now() + DEADLINE;
        loop {
            self.send_and_wait(operation, 0, proxy);
            let last = self
                .client
                .attempts
                .last()
                .expect("an attempt was just made");
            if !matches!(&last.result, AttemptResult::Response(response)
                if response.idempotency_status == idempotency_status)
            {
                return;
            }
            assert!(
                Instant::now() < deadline,
                "timed out: {operation} still gets {idempotency_status:?}"
            );
            thread::sleep(Duration::from_millis(50));
        }
    }

    /// Waits until the upstream has recorded `n` requests.
    pub(crate) fn wait_upstream_requests(&self, n: usize) {
        let deadline = Instant::now() + DEADLINE;
        while self.deployment.upstream.requests().len() < n {
            assert!(
                Instant::now() < deadline,
                "timed out waiting for upstream requests"
            );
            thread::sleep(Duration::from_millis(1));
        }
    }
}

fn always(behavior: Behavior) -> BehaviorMix {
    BehaviorMix {
        weights: vec![(behavior, 1000)],
        ..BehaviorMix::healthy()
    }
}
