//! Watches Redis for data loss and low memory, and admits claims based on the results.
//!
//! [`oncegate_core::data_loss`] explains each check and makes the decisions. The monitor sends the
//! commands, parses the replies, and applies those decisions to its state of each partition.
//!
//! A *poll* is one round of those checks on one primary. It runs once per second, and before the
//! first claim on a new connection, which may lead to a restarted or promoted server. When a poll
//! completes, the primary's partitions are *verified* on that connection, which may then carry
//! their claims.

pub(super) mod capacity;
mod claims;
mod cluster_nodes;
mod counter;
mod epoch;
mod migration;
mod new_store;
mod poll;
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

use self::{capacity::Capacity, migration::Migrations, poll::PrimaryState};
use super::{
    conn::{errors, with_deadline},
    partition::{PARTITIONS, Partition},
    router::{CommandSender, Primary, Router},
};
use crate::store::{Health, StoreError, checks::suspension::SuspendReason};

/// Polls the primaries, and admits claims based on the results.
///
/// The monitor is *started* by the first [`check`](Self::check) that reaches Redis. Until then, it
/// refuses no claim. That is safe in a proxy, whose `Store` suspends all claims until a check has
/// succeeded.
pub(super) struct Monitor {
    router: Arc<Router>,
    /// When the store was opened. It is the origin of [`now`](Self::now).
    opened_at: Instant,
    /// A random ID that gives this instance its own [`counter`] key on each primary.
    instance_id: u64,
    /// The end of the *grace period*, which is unset until the monitor has started.
    ///
    /// An empty Redis may be new, or may have lost everything. Claims may then have to wait for
    /// this period, so that an instance that used it earlier can report the loss. The `Store`
    /// enforces the wait.
    grace_until: OnceLock<Instant>,
    partitions: [Mutex<PartitionState>; PARTITIONS],
    /// What earlier polls found on each primary. The key is `node.description`, the primary's name
    /// in messages. A Sentinel failover does not change that name, so the new primary is compared
    /// with the old one.
    primary_states: Mutex<HashMap<String, Arc<PrimaryState>>>,
    /// This instance's latest claims. After a reconnect, a missing one reveals a loss.
    recent_claims: Mutex<RecentClaims>,
    losses: Mutex<LossCounter>,
    /// What is known of a cluster's slot migrations. The lock is held while the nodes are asked.
    migrations: tokio::sync::Mutex<Migrations>,
}

impl Monitor {
    pub(super) fn new(router: Arc<Router>, opened_at: Instant) -> Result<Self, getrandom::Error> {
        let migrations = Migrations::new(&router, opened_at);
        Ok(Self {
            router,
            opened_at,
            instance_id: getrandom::u64()?,
            grace_until: OnceLock::new(),
            partitions: std::array::from_fn(|_| Mutex::default()),
            primary_states: Mutex::default(),
            recent_claims: Mutex::default(),
            losses: Mutex::default(),
            migrations: tokio::sync::Mutex::new(migrations),
        })
    }

    /// Starts the monitor if necessary, polls all primaries, and returns the store's health.
    ///
    /// # Errors
    /// Fails if the monitor cannot start, or if no poll succeeds. After the start, an unreachable
    /// primary blocks only its own partitions.
    pub(super) async fn check(&self) -> Result<Health, StoreError> {
        let grace_until = self.start().await?;

        let mut primaries = self.router.primaries();
        primaries.retain(|primary| !primary.partitions.is_empty());
        self.forget_primaries_except(&primaries);

        let capacities = self.poll_all(&primaries).await?;
        let spaces = capacities.into_iter().filter_map(|capacity| capacity.space);
        let fullest = spaces.max_by(|one, other| one.ratio().total_cmp(&other.ratio()));

        Ok(Health {
            grace_period: grace_until.saturating_duration_since(Instant::now()),
            space: fullest,
            is_frozen: false,
            data_losses: self.update_loss_count(),
            // Setting this would suspend claims in the whole store. A full primary suspends only
            // its own partitions.
            low_capacity: None,
        })
    }

    /// Starts the monitor unless it has started, and returns the end of the grace period.
    async fn start(&self) -> Result<Instant, StoreError> {
        if let Some(grace_until) = self.grace_until.get() {
            return Ok(*grace_until);
        }

        let grace_period = self.set_up_if_new().await?;
        let grace_until = self
            .grace_until
            .get_or_init(|| Instant::now() + grace_period);
        Ok(*grace_until)
    }

    fn forget_primaries_except(&self, primaries: &[Primary<'_>]) {
        self.primary_states.lock().retain(|description, _| {
            primaries
                .iter()
                .any(|primary| primary.node.description == *description)
        });
    }

    /// Polls all `primaries` at once, and returns the capacities from the polls that succeeded. In
    /// a cluster, it also looks for interrupted slot migrations.
    ///
    /// # Errors
    /// Fails with the first error if no poll succeeds.
    async fn poll_all(&self, primaries: &[Primary<'_>]) -> Result<Vec<Capacity>, StoreError> {
        let polls = primaries
            .iter()
            .map(|primary| self.run_periodic_poll(primary));
        let (results, ()) = join(join_all(polls), self.refresh_migrations()).await;

        let has_successful_poll = results.iter().any(Result::is_ok);
        if has_successful_poll {
            return Ok(results.into_iter().filter_map(Result::ok).collect());
        }

        let first_error = results.into_iter().find_map(Result::err);
        Err(first_error.unwrap_or_else(|| StoreError::Unreachable("no node is known".into())))
    }

    /// Counts the latest quarantine as a loss if it is a new one, and returns the number of losses
    /// since startup.
    fn update_loss_count(&self) -> u64 {
        let latest = self
            .partitions
            .iter()
            .filter_map(|state| state.lock().latest_quarantine())
            .max_by_key(|quarantine| quarantine.until);

        let mut losses = self.losses.lock();
        if let Some(latest) = latest {
            // One loss can be detected many times, and each detection extends the quarantine.
            // `observe` counts detections that are close together as one loss.
            losses.observe(latest, self.router.settings.quarantine);
        }
        losses.count()
    }

    /// Returns what a claim in `partition` must satisfy: the connection that it must use, and the
    /// epoch that it must read. Returns `None` if the monitor has not started, in which case the
    /// claim has no conditions.
    ///
    /// # Errors
    /// Returns the reason for which the partition accepts no claim. After `DataUnverified`, the
    /// caller can use [`poll_for_claim`](Self::poll_for_claim) and try again.
    pub(super) fn preconditions(
        &self,
        partition: &Partition,
    ) -> Result<Option<Preconditions>, SuspendReason> {
        let has_started = self.grace_until.get().is_some();
        if !has_started {
            return Ok(None);
        }

        match self.state(partition).preconditions(|| self.now()) {
            Ok(preconditions) => Ok(Some(preconditions)),
            Err(Refusal::DataLoss) => Err(SuspendReason::DataLoss),
            Err(Refusal::Unverified) => Err(SuspendReason::DataUnverified),
            Err(Refusal::Full) => Err(SuspendReason::Full),
        }
    }

    pub(super) fn suspension(&self, partition: &Partition) -> Option<SuspendReason> {
        self.preconditions(partition).err()
    }

    /// Polls the partition's primary, unless the partition is verified on the current connection.
    ///
    /// `Ok` does not mean that the claim may be sent, because the poll may have found a loss or
    /// ended early. The caller must ask for the [`preconditions`](Self::preconditions) again.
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
        self.state(partition).record_capacity(true);
    }

    /// Quarantines `partitions` in this instance. The next poll reports the loss to the others.
    fn quarantine_locally(&self, partitions: &[&Partition], cause: LossCause) {
        let length = self.router.settings.quarantine;
        for partition in partitions {
            self.state(partition).record_loss(cause, length, self.now());
        }
    }

    /// Returns a way to send commands to `partition` that fails if the partition is no longer
    /// served through `connection`.
    fn sender_on<'a>(
        &'a self,
        partition: &'a Partition,
        connection: ConnectionId,
    ) -> CommandSender<'a> {
        CommandSender {
            required_connection: Some(connection),
            ..self.router.sender(&partition.prefix)
        }
    }

    fn state(&self, partition: &Partition) -> MutexGuard<'_, PartitionState> {
        self.partitions[partition.number].lock()
    }

    fn primary_state(&self, primary: &Primary<'_>) -> Arc<PrimaryState> {
        let mut states = self.primary_states.lock();
        let state = states.entry(primary.node.description.clone()).or_default();
        Arc::clone(state)
    }

    /// Returns the time since the store was opened. `data_loss` takes this as the current time.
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
