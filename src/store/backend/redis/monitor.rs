//! Watches Redis for data loss and low memory, and admits claims based on the results.
//!
//! [`oncegate_core::data_loss`] explains each check and makes the decisions. The monitor sends the
//! commands, parses the replies, and applies those decisions to its state of each partition.
//!
//! A *poll* is one round of those checks on one primary. A partition is *verified* on a connection
//! once a poll has completed on it. That is repeated for each new connection, which may lead to a
//! restarted or promoted server.
//!
//! - [`poll`] runs the checks on one primary. That happens once per second, and before the first
//!   claim on a new connection.
//! - [`epoch`], [`counter`] and [`capacity`] are steps of a poll, and [`replies`] parses what they
//!   read. [`primary_log`] logs what a poll has found.
//! - [`claims`] checks and tracks the claims that this instance writes.
//! - [`migration`] looks for interrupted slot migrations in a cluster.
//! - [`new_store`] sets up an empty store, before the first poll.

pub(super) mod capacity;
mod claims;
mod cluster_nodes;
mod counter;
mod epoch;
mod migration;
mod new_store;
mod poll;
mod primary_log;
mod replies;

use std::{
    collections::HashMap,
    pin::pin,
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use futures_util::future::{join, join_all};
use oncegate_core::data_loss::{
    ConnectionId, Eviction,
    cause::LossCause,
    partition::{PartitionState, Preconditions, Refusal},
    quarantine::LossCounter,
    recent_claims::RecentClaims,
};
use parking_lot::{Mutex, MutexGuard};

use self::{migration::Migrations, poll::Server};
use super::{
    conn::{errors, with_deadline},
    partition::{PARTITIONS, Partition},
    router::{Primary, Route, Router},
};
use crate::store::{
    Health, StoreError,
    checks::{suspension::SuspendReason, usage::Space},
};

/// Polls the primaries, and admits claims based on the results.
pub(super) struct Monitor {
    router: Arc<Router>,
    /// When the store was opened. It is the origin of [`now`](Self::now).
    opened_at: Instant,
    /// A random ID in the name of this instance's counters.
    instance_id: u64,
    /// When claims may start, which is later than startup if the store was empty (see
    /// [`new_store`]). The first [`check`](Self::check) that reaches the store sets it, and the
    /// monitor counts as *started* from then on.
    starts_at: OnceLock<Instant>,
    partitions: [Mutex<PartitionState>; PARTITIONS],
    /// The state of each primary, by its node's description. A Sentinel failover does not change
    /// the description, so the new primary is compared with the old one's history.
    servers: Mutex<HashMap<String, Arc<Server>>>,
    recent_claims: Mutex<RecentClaims>,
    losses: Mutex<LossCounter>,
    migrations: tokio::sync::Mutex<Migrations>,
}

impl Monitor {
    /// Creates a monitor, which starts at the first [`check`](Self::check).
    ///
    /// # Errors
    /// Fails if the OS random number generator fails.
    pub(super) fn new(router: Arc<Router>, opened_at: Instant) -> Result<Self, getrandom::Error> {
        let migrations = Migrations::new(&router, opened_at);
        Ok(Self {
            router,
            opened_at,
            instance_id: getrandom::u64()?,
            starts_at: OnceLock::new(),
            partitions: std::array::from_fn(|_| Mutex::default()),
            servers: Mutex::default(),
            recent_claims: Mutex::default(),
            losses: Mutex::default(),
            migrations: tokio::sync::Mutex::new(migrations),
        })
    }

    /// Polls all primaries and returns the store's health. The first call that reaches the store
    /// also starts the monitor.
    ///
    /// # Errors
    /// Fails only if no poll succeeds. An unreachable primary blocks only its own partitions.
    pub(super) async fn check(&self) -> Result<Health, StoreError> {
        let starts_at = self.start().await?;

        let mut primaries = self.router.primaries();
        primaries.retain(|primary| !primary.partitions.is_empty());
        self.forget_servers_except(&primaries);

        let polls = join_all(
            primaries
                .iter()
                .map(|primary| self.run_periodic_poll(primary)),
        );
        let (results, ()) = join(polls, self.refresh_migrations()).await;
        if results.iter().all(Result::is_err) {
            let first_error = results.into_iter().find_map(Result::err);
            return Err(
                first_error.unwrap_or_else(|| StoreError::Unreachable("no node is known".into()))
            );
        }

        let capacities = results.into_iter().filter_map(Result::ok);
        Ok(Health {
            grace_period: starts_at.saturating_duration_since(Instant::now()),
            space: fullest(capacities.filter_map(|capacity| capacity.space)),
            data_losses: self.update_loss_count(),
            // A report here would suspend claims in the whole store. A full primary instead
            // suspends only its own partitions, through their `is_full`.
            low_capacity: None,
        })
    }

    /// Returns what a claim in `partition` must satisfy: the connection that it must use, and the
    /// epoch that it must read. Returns `None` if the monitor has not started, as in a command-line
    /// tool.
    ///
    /// # Errors
    /// Returns the reason for which the partition accepts no claim.
    pub(super) fn preconditions(
        &self,
        partition: &Partition,
    ) -> Result<Option<Preconditions>, SuspendReason> {
        if self.starts_at.get().is_none() {
            return Ok(None);
        }

        match self.state(partition).preconditions(|| self.now()) {
            Ok(preconditions) => Ok(Some(preconditions)),
            Err(Refusal::DataLoss) => Err(SuspendReason::DataLoss),
            Err(Refusal::Unverified) => Err(SuspendReason::DataUnverified),
            Err(Refusal::Full) => Err(SuspendReason::Full),
        }
    }

    /// Returns the reason for which `partition` accepts no claim, if there is one.
    pub(super) fn suspension(&self, partition: &Partition) -> Option<SuspendReason> {
        self.preconditions(partition).err()
    }

    /// Polls the partition's primary, unless that has been done on its current connection.
    ///
    /// `Ok` admits no claim, because the poll may have found a loss or ended early. The caller must
    /// ask for the [`preconditions`](Self::preconditions) again.
    pub(super) async fn poll_for_claim(
        &self,
        partition: &Partition,
        deadline: tokio::time::Instant,
    ) -> Result<(), StoreError> {
        let Some(primary) = self.router.primary_of(partition) else {
            return Err(StoreError::Unreachable(
                "no node serves the partition".into(),
            ));
        };

        let poll = pin!(self.poll_unless_verified(&primary, partition));
        match with_deadline(deadline, poll).await {
            Some(result) => result,
            None => Err(errors::timed_out()),
        }
    }

    /// Suspends claims in a partition for which Redis replied `OOM`, until a poll finds free
    /// memory.
    pub(super) fn report_full(&self, partition: &Partition) {
        self.state(partition).is_full = true;
    }

    /// Starts the monitor unless it has started, and returns when claims may start.
    async fn start(&self) -> Result<Instant, StoreError> {
        if let Some(starts_at) = self.starts_at.get() {
            return Ok(*starts_at);
        }

        let grace_period = self.set_up_if_new().await?;
        Ok(*self.starts_at.get_or_init(|| Instant::now() + grace_period))
    }

    fn forget_servers_except(&self, primaries: &[Primary<'_>]) {
        self.servers.lock().retain(|description, _| {
            primaries
                .iter()
                .any(|primary| primary.node.description == *description)
        });
    }

    /// Counts the latest quarantine as a loss if it is a new one, and returns the number of losses
    /// since startup.
    fn update_loss_count(&self) -> u64 {
        let latest = self
            .partitions
            .iter()
            .filter_map(|state| state.lock().quarantine)
            .max_by_key(|quarantine| quarantine.until);

        let mut losses = self.losses.lock();
        if let Some(latest) = latest {
            // One loss can be detected many times, so `observe` counts this quarantine only if it
            // ends sufficiently long after the one that was counted last.
            losses.observe(latest, self.router.settings.quarantine);
        }
        losses.count()
    }

    /// Quarantines `partitions` in this instance. The next poll reports the loss to the others.
    fn quarantine_locally(&self, partitions: &[&Partition], cause: LossCause) {
        let length = self.router.settings.quarantine;
        for partition in partitions {
            self.state(partition).record_loss(cause, length, self.now());
        }
    }

    /// Returns a route that fails if the partition is no longer served through `connection`.
    fn route_on<'a>(&'a self, partition: &'a Partition, connection: ConnectionId) -> Route<'a> {
        Route {
            required_connection: Some(connection),
            ..self.router.route(&partition.prefix)
        }
    }

    fn state(&self, partition: &Partition) -> MutexGuard<'_, PartitionState> {
        self.partitions[partition.number].lock()
    }

    fn server(&self, primary: &Primary<'_>) -> Arc<Server> {
        let mut servers = self.servers.lock();
        let server = servers.entry(primary.node.description.clone()).or_default();
        Arc::clone(server)
    }

    /// Returns the time on the monotonic clock that `data_loss` calls `now`.
    fn now(&self) -> Duration {
        self.opened_at.elapsed()
    }

    fn eviction(&self) -> Eviction {
        if self.router.settings.allow_eviction {
            Eviction::Allowed
        } else {
            Eviction::Forbidden
        }
    }
}

fn fullest(spaces: impl Iterator<Item = Space>) -> Option<Space> {
    spaces.max_by(|one, other| one.ratio().total_cmp(&other.ratio()))
}
