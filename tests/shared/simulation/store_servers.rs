//! Starts the database servers for a run, and kills, suspends or fails over their primaries.

use std::{thread, time::Duration};

use super::plan::StoreKind;
use crate::support::{
    fault_relay::FaultRelay,
    postgres::{self, PostgresServer},
    redis::RedisServer,
    redis_topology::{RedisCluster, Sentinels},
};

/// The servers behind the store. The embedded store has none.
pub(crate) enum StoreServers {
    Embedded,
    Postgres(PostgresServer),
    /// The primary, then its synchronous standby.
    PostgresPair([PostgresServer; 2]),
    Redis(RedisServer),
    Sentinels(Sentinels),
    Cluster(RedisCluster),
}

impl StoreServers {
    pub(crate) fn start(kind: StoreKind) -> Self {
        match kind {
            StoreKind::Embedded => Self::Embedded,
            StoreKind::Postgres => Self::Postgres(PostgresServer::start()),
            StoreKind::PostgresPair => {
                let primary = PostgresServer::start_with(&["synchronous_standby_names = '*'"]);
                let standby = primary.start_standby();
                Self::PostgresPair([primary, standby])
            }
            StoreKind::Redis => Self::Redis(RedisServer::start_with(&[
                "--appendonly",
                "yes",
                "--appendfsync",
                "always",
            ])),
            StoreKind::Sentinel => Self::Sentinels(Sentinels::start(1)),
            StoreKind::Cluster => Self::Cluster(RedisCluster::start(3, 1)),
        }
    }

    /// Starts a fault-injecting TCP relay between each instance and a single server.
    pub(crate) fn networks(&self, proxies: usize) -> Vec<FaultRelay> {
        match self {
            Self::Redis(server) => (0..proxies)
                .map(|_| FaultRelay::start(server.address()))
                .collect(),
            Self::Postgres(server) => (0..proxies)
                .map(|_| FaultRelay::start(server.address()))
                .collect(),
            // Sentinel and Cluster nodes advertise their own addresses, which would bypass a relay.
            Self::Embedded | Self::PostgresPair(_) | Self::Sentinels(_) | Self::Cluster(_) => {
                Vec::new()
            }
        }
    }

    /// Returns the value for `store.url`, pointing at the relay if there is one.
    pub(crate) fn url(&self, network: Option<&FaultRelay>) -> String {
        match (self, network) {
            (Self::Embedded, _) => "file:records.db".to_owned(),
            (Self::Postgres(_), Some(network)) => postgres::url(&[network.address().port()]),
            (Self::Postgres(server), None) => server.url(),
            (Self::PostgresPair(servers), _) => {
                postgres::url(&servers.each_ref().map(PostgresServer::port))
            }
            (Self::Redis(_), Some(network)) => format!("redis://{}/0", network.address()),
            (Self::Redis(server), None) => server.url(),
            (Self::Sentinels(sentinels), _) => sentinels.url(),
            (Self::Cluster(cluster), _) => cluster.url(),
        }
    }

    fn primaries(&mut self) -> Vec<&mut RedisServer> {
        match self {
            Self::Embedded | Self::Postgres(_) | Self::PostgresPair(_) => Vec::new(),
            Self::Redis(server) => vec![server],
            Self::Sentinels(sentinels) => {
                let primary = sentinels.primary();
                vec![&mut sentinels.servers[primary]]
            }
            Self::Cluster(cluster) => {
                let primaries = cluster.primaries();
                let nodes = cluster.nodes.iter_mut().enumerate();
                nodes
                    .filter(|(index, _)| primaries.contains(index))
                    .map(|(_, node)| node)
                    .collect()
            }
        }
    }

    /// Runs `SCRIPT FLUSH` on every primary.
    pub(crate) fn flush_scripts(&mut self) {
        for server in self.primaries() {
            server.command(&["SCRIPT", "FLUSH"]);
        }
    }

    /// Terminates the sessions of all instances on the PostgreSQL primary.
    pub(crate) fn terminate_sessions(&self) {
        if let Self::Postgres(primary) | Self::PostgresPair([primary, _]) = self {
            primary.terminate_sessions();
        }
    }

    /// Kills a primary, waits for failover if it has a replica, and restarts it after `duration`.
    /// Returns the time at which a primary was available again.
    pub(crate) fn kill(
        &mut self,
        choice: usize,
        duration: Duration,
        now: impl Fn() -> Duration,
    ) -> Duration {
        if let Self::Postgres(primary) | Self::PostgresPair([primary, _]) = self {
            primary.kill();
            thread::sleep(duration);
            if let Self::Postgres(server) = self {
                server.restart();
                return now();
            }
            return self.fail_over(choice, now);
        }
        self.interrupt_primary(
            choice,
            duration,
            now,
            RedisServer::kill,
            RedisServer::restart,
        )
    }

    /// Like `kill`, but with SIGSTOP and SIGCONT, so the server resumes still acting as a primary.
    pub(crate) fn suspend(
        &mut self,
        choice: usize,
        duration: Duration,
        now: impl Fn() -> Duration,
    ) -> Duration {
        if let Self::Postgres(primary) | Self::PostgresPair([primary, _]) = self {
            primary.pause();
            thread::sleep(duration);
            primary.resume();
            return now();
        }
        self.interrupt_primary(
            choice,
            duration,
            now,
            |server| server.pause(),
            |server| server.resume(),
        )
    }

    fn interrupt_primary(
        &mut self,
        choice: usize,
        duration: Duration,
        now: impl Fn() -> Duration,
        stop: impl Fn(&mut RedisServer),
        resume: impl Fn(&mut RedisServer),
    ) -> Duration {
        match self {
            Self::Embedded | Self::Postgres(_) | Self::PostgresPair(_) => now(),
            Self::Redis(server) => {
                stop(server);
                thread::sleep(duration);
                resume(server);
                now()
            }
            Self::Sentinels(sentinels) => {
                let lost = sentinels.primary();
                stop(&mut sentinels.servers[lost]);
                sentinels.wait_switched_from(lost);
                let switched = now();
                thread::sleep(duration);
                resume(&mut sentinels.servers[lost]);
                sentinels.wait_healthy();
                switched
            }
            Self::Cluster(cluster) => {
                let primaries = cluster.primaries();
                let lost = primaries[choice % primaries.len()];
                stop(&mut cluster.nodes[lost]);
                cluster.wait_promoted(&primaries, lost);
                let switched = now();
                thread::sleep(duration);
                resume(&mut cluster.nodes[lost]);
                cluster.wait_replicated();
                switched
            }
        }
    }

    /// Promotes a replica while its primary is running. Returns the time of the promotion.
    pub(crate) fn fail_over(&mut self, choice: usize, now: impl Fn() -> Duration) -> Duration {
        match self {
            Self::Embedded | Self::Postgres(_) | Self::Redis(_) => now(),
            Self::PostgresPair(servers) => {
                // The old primary cannot commit without its standby, even if it is still running.
                servers.swap(0, 1);
                let [promoted, old] = servers;
                promoted.promote();
                old.follow(promoted);
                // Only now can the new primary commit.
                now()
            }
            Self::Sentinels(sentinels) => {
                sentinels.failover();
                let switched = now();
                sentinels.wait_healthy();
                switched
            }
            Self::Cluster(cluster) => {
                let primaries = cluster.primaries();
                let replicas: Vec<usize> = (0..cluster.nodes.len())
                    .filter(|node| !primaries.contains(node))
                    .collect();
                cluster.failover(replicas[choice % replicas.len()]);
                let switched = now();
                cluster.wait_replicated();
                switched
            }
        }
    }

    /// Migrates the slots of a quarter of the partitions to other primaries, a few keys at a time.
    pub(crate) fn move_slots(&mut self, first: usize, duration: Duration) {
        const MOVED: usize = 16;
        let Self::Cluster(cluster) = self else { return };
        for slot in cluster
            .partition_slots()
            .into_iter()
            .skip(first % 4)
            .step_by(4)
        {
            let from = cluster.owner(slot);
            let primaries = cluster.primaries();
            let to = primaries
                .iter()
                .copied()
                .find(|primary| *primary > from)
                .unwrap_or(primaries[0]);
            cluster.begin_slot_migration(slot, to);
            thread::sleep(duration / MOVED as u32);
            cluster.finish_slot_migration(slot, to);
        }
        cluster.wait_healthy();
        // A failure counts as an interruption until each of the three instances has seen the
        // migrations end.
        cluster.wait_migration_checks(cluster.primaries()[0], 12);
    }
}
