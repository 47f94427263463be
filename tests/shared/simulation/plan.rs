//! The parameters of a simulation run: store, workload, faults and proxy configuration.

use std::{path::PathBuf, time::Duration};

use super::{fault_injector::Fault, upstream::HEALTH_PATH, upstream_behavior::BehaviorMix};
use crate::support::proxy::binary;

/// The store used in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StoreKind {
    /// The embedded store, which supports only one instance.
    Embedded,
    /// One PostgreSQL server.
    Postgres,
    /// A PostgreSQL primary and its synchronous standby.
    PostgresPair,
    /// Standalone Redis with `appendfsync always`.
    Redis,
    /// A primary, a replica and three Sentinels. Claims wait for the replica.
    Sentinel,
    /// Three primaries with one replica each. Claims wait for the replica.
    Cluster,
}

impl StoreKind {
    /// Returns whether every record that can be read will survive a fault.
    pub(crate) fn reads_are_durable(self) -> bool {
        match self {
            Self::Embedded | Self::Postgres | Self::Redis => true,
            Self::PostgresPair | Self::Sentinel | Self::Cluster => false,
        }
    }
}

/// How oncegate identifies the callers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    /// By their tokens, which never change.
    Token,
    /// By asking the upstream. Tokens change, also between the attempts of one operation.
    ForwardAuth,
}

/// The parameters of one run.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    /// The label in the report.
    pub(crate) name: String,
    /// Seeds the operations, faults and upstream behaviour. `ONCEGATE_SOAK_SEED` overrides it.
    pub(crate) seed: u64,
    pub(crate) store: StoreKind,
    pub(crate) scope: Scope,
    pub(crate) proxies: usize,
    /// The number of addresses on which the upstream listens.
    pub(crate) addresses: usize,
    /// The number of distinct keys. Each gets at least three attempts.
    pub(crate) operations: usize,
    /// For each thousand operations, the number of further ones whose client gives up.
    pub(crate) give_ups_per_mille: u64,
    /// The kinds of fault to cycle through until `fault_count` have been injected.
    pub(crate) faults: Vec<Fault>,
    pub(crate) fault_count: usize,
    /// The minimum and maximum duration of a fault.
    pub(crate) fault_duration: [Duration; 2],
    pub(crate) behaviors: BehaviorMix,
    /// The number of concurrent clients.
    pub(crate) workers: usize,
    /// The maximum delay between two attempts.
    pub(crate) longest_pause: Duration,
    pub(crate) lease: Duration,
    /// The oncegate binary to run.
    pub(crate) binary: PathBuf,
    pub(crate) env: Vec<(String, String)>,
    /// Extra configuration, as pairs of section name and `key = value` line.
    pub(crate) config: Vec<(String, String)>,
    /// Whether a second execution is a violation. False with `unknown = "retry"`.
    pub(crate) at_most_once: bool,
}

impl Plan {
    /// Three instances on standalone Redis, with all applicable faults.
    pub(crate) fn redis() -> Self {
        Self {
            name: "Redis, AOF, 3 instances".to_owned(),
            seed: 1,
            store: StoreKind::Redis,
            scope: Scope::Token,
            proxies: 3,
            addresses: 1,
            operations: 3_000,
            give_ups_per_mille: 0,
            faults: Fault::FOR_REDIS.to_vec(),
            fault_count: 2 * Fault::FOR_REDIS.len(),
            fault_duration: [Duration::from_millis(100), Duration::from_millis(1400)],
            behaviors: BehaviorMix::unreliable(),
            workers: 24,
            longest_pause: Duration::from_millis(400),
            lease: Duration::from_secs(1),
            binary: binary(),
            env: Vec::new(),
            config: Vec::new(),
            at_most_once: true,
        }
    }

    /// Like `redis`, with health checks. About half of the faults outlast `try_duration`, so that
    /// waiters are resumed, sent as trials and refused.
    pub(crate) fn health_checks() -> Self {
        let lines = [
            format!("health_uri = '{HEALTH_PATH}'"),
            "try_duration = '700ms'".to_owned(),
        ];

        Self {
            name: "Redis, AOF, 3 instances, health checks, 2 addresses".to_owned(),
            addresses: 2,
            faults: Fault::FOR_HEALTH_CHECKS.to_vec(),
            fault_count: 3 * Fault::FOR_HEALTH_CHECKS.len(),
            config: lines.map(|line| ("upstream".to_owned(), line)).to_vec(),
            ..Self::redis()
        }
    }

    /// Like `redis`, with the tutorial's scope.
    pub(crate) fn forward_auth() -> Self {
        Self {
            name: "Redis, AOF, 3 instances, `forward-auth` with changing tokens".to_owned(),
            scope: Scope::ForwardAuth,
            ..Self::redis()
        }
    }

    /// One instance on the embedded store.
    pub(crate) fn embedded() -> Self {
        Self {
            name: "embedded, 1 instance".to_owned(),
            store: StoreKind::Embedded,
            proxies: 1,
            faults: Fault::FOR_EMBEDDED.to_vec(),
            fault_count: 4 * Fault::FOR_EMBEDDED.len(),
            ..Self::redis()
        }
    }

    /// Three instances on one PostgreSQL server, with all applicable faults.
    pub(crate) fn postgres() -> Self {
        Self {
            name: "PostgreSQL, 3 instances".to_owned(),
            store: StoreKind::Postgres,
            faults: Fault::FOR_POSTGRES.to_vec(),
            fault_count: 2 * Fault::FOR_POSTGRES.len(),
            ..Self::redis()
        }
    }

    /// Three instances on PostgreSQL, with repeated promotions of a synchronous standby.
    pub(crate) fn postgres_pair() -> Self {
        Self {
            name: "PostgreSQL, synchronous standby, 3 instances".to_owned(),
            store: StoreKind::PostgresPair,
            faults: Fault::FOR_POSTGRES_PAIR.to_vec(),
            fault_count: 2 * Fault::FOR_POSTGRES_PAIR.len(),
            ..Self::redis()
        }
    }

    /// Three instances on Redis Sentinel, with repeated failovers.
    pub(crate) fn sentinel() -> Self {
        Self {
            name: "Sentinel, 1 replica, wait_replicas = 1, 3 instances".to_owned(),
            store: StoreKind::Sentinel,
            faults: Fault::FOR_SENTINEL.to_vec(),
            fault_count: 2 * Fault::FOR_SENTINEL.len(),
            config: vec![("store".to_owned(), "wait_replicas = 1".to_owned())],
            ..Self::redis()
        }
    }

    /// Three instances on Redis Cluster, with failovers and slot migrations.
    pub(crate) fn cluster() -> Self {
        Self {
            name: "Cluster, 3 + 3, wait_replicas = 1, 3 instances".to_owned(),
            store: StoreKind::Cluster,
            faults: Fault::FOR_CLUSTER.to_vec(),
            fault_count: 2 * Fault::FOR_CLUSTER.len(),
            // Nine processes share the cores, so the store timeout must be longer. A node outage
            // still outlasts this.
            lease: Duration::from_secs(3),
            config: vec![("store".to_owned(), "wait_replicas = 1".to_owned())],
            ..Self::redis()
        }
    }

    /// Turns on the reuse of upstream connections, with `idle_reuse` set to a time such as `1s`.
    pub(crate) fn with_reuse(mut self, idle_reuse: &str) -> Self {
        let line = format!("idle_reuse = '{idle_reuse}'");
        self.config.push(("upstream".to_owned(), line));
        self.name += ", connection reuse";
        self
    }

    /// Removes all faults and sets the upstream's behaviour.
    pub(crate) fn without_faults(self, behaviors: BehaviorMix) -> Self {
        Self {
            faults: Vec::new(),
            fault_count: 0,
            behaviors,
            ..self
        }
    }

    pub(crate) fn seed(self, seed: u64) -> Self {
        Self { seed, ..self }
    }

    /// Returns how soon after the last fault every key must have a final response.
    pub(crate) fn settle_within(&self) -> Duration {
        self.lease + Duration::from_secs(5)
    }
}
