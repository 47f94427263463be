//! Decides whether each partition can accept new claims.
//!
//! A lost record would let a retry execute again, so a detected loss starts a *quarantine* that
//! suspends new claims. Each detection covers a different failure:
//!
//! | Failure | Detected by | Quarantines |
//! |---|---|---|
//! | A partition loses its keys, as in a flush | Its [`epoch`], which each claim reads | The partition |
//! | Rollback to an old dump or a lagging replica | A counter, and the latest claim | The server's partitions |
//! | Eviction or a clock jump | `INFO` | The server's partitions |
//! | A deleted claim | Its holder, who finds no tombstone | The server's partitions |
//!
//! Each primary is [polled](poll) once per second, and before the first claim on a new connection.
//! A quarantine is stored in its partition, so it follows the partition to another node.
//!
//! An interrupted slot [`migration`] hides records without losing them, so it suspends claims until
//! it is repaired.

pub(super) mod capacity;
mod epoch;
mod loss;
mod migration;
mod poll;
mod recent_claims;

use std::{
    collections::HashMap,
    pin::pin,
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use futures_util::future::{join, join_all};
use parking_lot::{Mutex, MutexGuard};
use redis::{Cmd, Value};

use self::{
    epoch::{Counter, Epoch},
    loss::{LossCause, LossCounter, Quarantine},
    migration::Migrations,
    poll::Server,
    recent_claims::RecentClaims,
};
use super::{
    conn::{errors, with_deadline},
    partition::{PARTITIONS, Partition},
    router::{Primary, Router, slots::slot},
};
use crate::store::{
    Health, StoreError,
    checks::suspension::{SuspendReason, Suspensions},
};

/// Polls the primaries, and admits claims based on the results.
pub(super) struct Monitor {
    router: Arc<Router>,
    opened_at: Instant,
    /// A random ID in the name of this instance's counters.
    instance_id: u64,
    /// When claims may start. Set by the first [`check`](Self::check) that reaches the store.
    starts_at: OnceLock<Instant>,
    partitions: [Mutex<PartitionState>; PARTITIONS],
    /// By the description of each primary. After a Sentinel failover, that stays the same.
    servers: Mutex<HashMap<String, Arc<Server>>>,
    claims: Mutex<RecentClaims>,
    losses: Mutex<LossCounter>,
    /// With the start of the last check that was completed.
    migrations: tokio::sync::Mutex<(Migrations, Instant)>,
    /// Logs the partitions that are split. Claims do not read it.
    migration_log: Suspensions,
}

/// What this instance knows about one partition.
#[derive(Clone, Copy, Debug, Default)]
struct PartitionState {
    /// The epoch that it last read.
    epoch: Option<Epoch>,
    /// The connection on which a poll last completed every check. A new one may lead to a restarted
    /// or promoted server.
    verified_on: Option<u64>,
    /// The latest quarantine, which may be over.
    quarantine: Option<Quarantine>,
    /// A loss that is not yet stored in Redis for other instances.
    unreported_loss: Option<LossCause>,
    counter: Option<Counter>,
    is_full: bool,
    is_migrating: bool,
    /// Whether some of its keys are on a node that requests do not reach.
    is_split: bool,
}

/// The conditions under which the absence of a record proves that its key is new.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Preconditions {
    /// The claim is sent on this connection.
    pub(super) connection: u64,
    /// It reads this epoch.
    epoch: Epoch,
    /// If set, [`Monitor::check_migrations`] follows it, because the migration may have been
    /// interrupted.
    pub(super) is_migrating: bool,
}

impl PartitionState {
    fn preconditions(&self) -> Result<Preconditions, SuspendReason> {
        match (self.active_quarantine(), self.verified_on.zip(self.epoch)) {
            (Some(_), _) => Err(SuspendReason::DataLoss),
            (None, _) if self.is_split => Err(SuspendReason::DataLoss),
            (None, None) => Err(SuspendReason::DataUnverified),
            (None, Some(_)) if self.is_full => Err(SuspendReason::Full),
            (None, Some((connection, epoch))) => Ok(Preconditions {
                connection,
                epoch,
                is_migrating: self.is_migrating,
            }),
        }
    }

    fn active_quarantine(&self) -> Option<Quarantine> {
        self.quarantine
            .filter(|quarantine| Instant::now() < quarantine.until)
    }

    /// Starts a quarantine. A running one is never shortened.
    fn extend_quarantine(&mut self, cause: LossCause, length: Duration) {
        let until = Instant::now() + length;
        self.quarantine = Some(Quarantine {
            until: self.quarantine.map_or(until, |old| old.until.max(until)),
            cause,
        });
    }
}

impl Monitor {
    /// Creates a monitor, which starts at the first [`check`](Self::check). Fails if the OS random
    /// number generator fails.
    pub(super) fn new(router: Arc<Router>, opened_at: Instant) -> Result<Self, getrandom::Error> {
        Ok(Self {
            migrations: (Migrations::new(&router), opened_at).into(),
            migration_log: Suspensions::default(),
            router,
            opened_at,
            instance_id: getrandom::u64()?,
            starts_at: OnceLock::new(),
            partitions: std::array::from_fn(|_| Mutex::default()),
            servers: Mutex::default(),
            claims: Mutex::default(),
            losses: Mutex::default(),
        })
    }

    /// Returns the conditions for a claim, or `None` if the monitor has not started, as in a
    /// command-line tool.
    pub(super) fn preconditions(
        &self,
        partition: &Partition,
    ) -> Result<Option<Preconditions>, SuspendReason> {
        self.starts_at
            .get()
            .map(|_| self.state(partition).preconditions())
            .transpose()
    }

    /// Polls the partition's primary, unless that has been done on its current connection. The
    /// caller must then ask for the preconditions again.
    pub(super) async fn verify(
        &self,
        partition: &Partition,
        deadline: tokio::time::Instant,
    ) -> Result<(), StoreError> {
        let primary = self
            .router
            .primary_of(partition)
            .ok_or_else(|| StoreError::Unreachable("no node serves the partition".into()))?;
        let poll = async {
            let server = self.server(&primary);
            let mut history = server.history.lock().await;
            if primary
                .node
                .try_get()
                .is_some_and(|conns| self.state(partition).verified_on == Some(conns.id))
            {
                return Ok(());
            }
            match self.poll(&primary, &mut history).await {
                // A partition moved during the poll, or a key of the monitor holds the wrong type.
                Ok(_) | Err(StoreError::Suspended(_) | StoreError::Corrupt(_)) => Ok(()),
                Err(error) => Err(error),
            }
        };
        with_deadline(deadline, pin!(poll))
            .await
            .ok_or_else(errors::timed_out)?
    }

    /// Checks the `epoch` that a claim read after it was written.
    ///
    /// # Errors
    /// Returns `UnsafeClaim` if the partition has lost data, or `Indeterminate` if the epoch could
    /// not be read.
    pub(super) fn confirm_claim(
        &self,
        partition: &Partition,
        preconditions: Preconditions,
        epoch: Option<&Value>,
    ) -> Result<(), StoreError> {
        let cause = match epoch {
            Some(epoch) if epoch::is_current(epoch, preconditions.epoch) => return Ok(()),
            Some(Value::BulkString(_)) => LossCause::EpochReplaced,
            Some(Value::Nil) => LossCause::EpochMissing,
            Some(_) | None => {
                return Err(StoreError::Indeterminate(
                    "failed to read the epoch after the claim".into(),
                ));
            }
        };
        let mut state = self.state(partition);
        // A poll may already have found a more specific cause. Otherwise the next one reports the
        // loss.
        let cause = state.active_quarantine().map_or(cause, |known| known.cause);
        state.extend_quarantine(cause, self.router.settings.quarantine);
        state.verified_on = None;
        Err(StoreError::UnsafeClaim(SuspendReason::DataLoss))
    }

    /// Starts a quarantine after a claim was lost during its execution.
    pub(super) async fn report_missing_record(&self, partition: &Partition) {
        // The claim may have been evicted, which this setting accepts. The epoch still reveals a
        // flush.
        if self.router.settings.allow_eviction {
            return;
        }
        // If the whole partition was lost, the record says nothing about the rest of its server.
        let is_partition_lost = self.is_lost(partition).await;
        let suspects = match self.router.primary_of(partition) {
            Some(primary) if !is_partition_lost => primary.partitions,
            Some(_) | None => vec![partition],
        };
        self.report_loss(&suspects, LossCause::RecordMissing);
    }

    /// Returns whether the partition is quarantined, or no longer has the epoch that this instance
    /// knows.
    async fn is_lost(&self, partition: &Partition) -> bool {
        let stored = self
            .router
            .route(&partition.prefix)
            .command(Cmd::get(&partition.epoch_key))
            .await;
        let known = *self.state(partition);
        let has_other_epoch = matches!((stored, known.epoch), (Ok(stored), Some(epoch)) if !epoch::is_current(&stored, epoch));
        has_other_epoch || known.active_quarantine().is_some()
    }

    /// Quarantines `partitions` in this instance. The next poll stores the quarantine for the
    /// others.
    fn report_loss(&self, partitions: &[&Partition], cause: LossCause) {
        for partition in partitions {
            let mut state = self.state(partition);
            state.extend_quarantine(cause, self.router.settings.quarantine);
            state.unreported_loss = Some(cause);
        }
    }

    /// Suspends claims in a partition for which Redis replied `OOM`, until a poll finds free
    /// memory.
    pub(super) fn report_full(&self, partition: &Partition) -> StoreError {
        self.state(partition).is_full = true;
        StoreError::Suspended(SuspendReason::Full)
    }

    pub(super) fn recent_claims(&self) -> MutexGuard<'_, RecentClaims> {
        self.claims.lock()
    }

    /// Polls all primaries and returns the store's health. An unreachable primary blocks only its
    /// own partitions.
    pub(super) async fn check(&self) -> Result<Health, StoreError> {
        let starts_at = match self.starts_at.get() {
            Some(starts_at) => *starts_at,
            None => {
                let delay = self.initialize().await?;
                *self.starts_at.get_or_init(|| Instant::now() + delay)
            }
        };
        let mut primaries = self.router.primaries();
        primaries.retain(|primary| !primary.partitions.is_empty());
        self.servers.lock().retain(|name, _| {
            primaries
                .iter()
                .any(|primary| primary.node.description == *name)
        });
        let polls = join_all(primaries.iter().map(|primary| self.check_primary(primary)));
        let (results, ()) = join(polls, self.check_migrations()).await;
        if results.iter().all(Result::is_err) {
            let error = results.into_iter().find_map(Result::err);
            return Err(error.unwrap_or_else(|| StoreError::Unreachable("no node is known".into())));
        }

        let quarantine = self
            .partitions
            .iter()
            .filter_map(|state| state.lock().quarantine)
            .max_by_key(|q| q.until);
        let spaces = results
            .iter()
            .flatten()
            .filter_map(|capacity| capacity.space);
        Ok(Health {
            grace_period: starts_at.saturating_duration_since(Instant::now()),
            space: spaces.max_by(|one, other| one.ratio().total_cmp(&other.ratio())),
            data_losses: self
                .losses
                .lock()
                .count(quarantine, self.router.settings.quarantine),
            low_capacity: None,
        })
    }

    /// Updates which partitions of a cluster are split. Callers that wait at the same time share
    /// one check.
    pub(super) async fn check_migrations(&self) {
        let called_at = Instant::now();
        let (migrations, checked_at) = &mut *self.migrations.lock().await;
        if !self.router.is_sharded() || *checked_at > called_at {
            return;
        }
        let (started_at, slots) = (Instant::now(), migrations.split_slots(&self.router).await);
        *checked_at = started_at;
        for partition in &self.router.partitions {
            let (mut state, slot) = (self.state(partition), slot(&partition.prefix));
            (state.is_migrating, state.is_split) =
                (migrations.watched.contains(&slot), slots.contains(&slot));
        }
        if slots.is_empty() {
            return self.migration_log.resume(SuspendReason::DataLoss);
        }
        let message = format!(
            "the migration of slots {slots:?} was interrupted, so records may be on a node that \
             requests do not reach: once all primaries are up, run `redis-cli --cluster fix \
             HOST:PORT --cluster-replace`; see the Redis guide"
        );
        self.migration_log
            .suspend(SuspendReason::DataLoss, &message);
    }

    fn state(&self, partition: &Partition) -> MutexGuard<'_, PartitionState> {
        self.partitions[partition.number].lock()
    }

    fn server(&self, primary: &Primary<'_>) -> Arc<Server> {
        Arc::clone(
            self.servers
                .lock()
                .entry(primary.node.description.clone())
                .or_default(),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_verified_partition_with_room_and_no_quarantine_admits_claims() {
        let mut state = PartitionState {
            epoch: Some([1; 16]),
            ..PartitionState::default()
        };
        assert_eq!(state.preconditions(), Err(SuspendReason::DataUnverified));
        state.verified_on = Some(7);
        state.extend_quarantine(LossCause::Evicted, Duration::ZERO);
        assert_eq!(
            state.preconditions(),
            Ok(Preconditions {
                connection: 7,
                epoch: [1; 16],
                is_migrating: false
            })
        );
        state.is_full = true;
        assert_eq!(state.preconditions(), Err(SuspendReason::Full));
        // The second call must not shorten the quarantine.
        for length in [Duration::from_secs(600), Duration::ZERO] {
            state.extend_quarantine(LossCause::Evicted, length);
            assert_eq!(state.preconditions(), Err(SuspendReason::DataLoss));
        }
    }
}
