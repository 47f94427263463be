//! One poll of a primary, for all the partitions that it serves.
//!
//! A poll can end early: it stops at the first error, and a poll that a claim started is cancelled
//! at that claim's deadline. This is safe, because a new connection then stays unverified, and a
//! later poll reports any local quarantine.

use std::{iter, time::Duration};

use oncegate_core::data_loss::{
    ConnectionId,
    cause::LossCause,
    counter::CounterReading,
    epoch::{self, EpochReply, PolledEpoch},
    quarantine::Quarantine,
    server::ServerHistory,
};
use redis::{Pipeline, cmd, pipe};

use super::{
    Monitor,
    capacity::{self, Capacity},
    epoch::PartitionReading,
    replies::{self, PollReply},
};
use crate::{
    runtime::boot_time::since_boot,
    store::{
        StoreError,
        backend::redis::{
            conn::errors,
            partition::{PARTITIONS, Partition},
            router::{Primary, Replies},
        },
        checks::suspension::{SuspendReason, SuspensionLog},
    },
};

#[derive(Debug, Default)]
struct History {
    earlier_info: ServerHistory,
    capacity: Capacity,
}

#[derive(Debug, Default)]
pub(super) struct PrimaryState {
    /// This is locked for the whole of a poll, so that claims on a new connection share one poll.
    /// The first claim runs it, and the others then find their partitions verified.
    history: tokio::sync::Mutex<History>,
    log: PrimaryLog,
}

impl Monitor {
    /// Runs the periodic poll, which also logs suspensions and raises the counter.
    pub(super) async fn run_periodic_poll(
        &self,
        primary: &Primary<'_>,
    ) -> Result<Capacity, StoreError> {
        let primary_state = self.primary_state(primary);
        let mut history = primary_state.history.lock().await;
        let polled = self.poll(primary, &mut history).await;
        let capacity = history.capacity.clone();
        drop(history);

        // A poll that failed may still have found a loss.
        let quarantines = self.active_quarantines(&primary.partitions);
        primary_state.log.log_quarantines(primary, &quarantines);
        primary_state.log.log_capacity(primary, &capacity);

        let counter = polled?;
        self.raise_counter(counter_partition(primary)?, counter)
            .await?;
        Ok(capacity)
    }

    /// Runs a poll for a claim in `partition`, unless the partition is already verified on the
    /// primary's current connection.
    ///
    /// `Ok` does not mean that the claim may be sent. The caller must check again that the
    /// partition is verified and not suspended.
    pub(super) async fn poll_unless_verified(
        &self,
        primary: &Primary<'_>,
        partition: &Partition,
    ) -> Result<(), StoreError> {
        let primary_state = self.primary_state(primary);
        let mut history = primary_state.history.lock().await;
        if let Some(conns) = primary.node.connections_if_up()
            && self.state(partition).is_verified_on(conns.id)
        {
            return Ok(());
        }

        match self.poll(primary, &mut history).await {
            Ok(_) => Ok(()),
            // The poll ended early, although Redis replied. For example, a partition has moved to
            // another node (`Suspended`), or one of its keys has the wrong type (`Corrupt`). The
            // caller will find that `partition` is not verified, and can try again.
            Err(StoreError::Suspended(_) | StoreError::Corrupt(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Takes [steps 1 to 5](oncegate_core::data_loss::partition::PartitionState).
    /// Returns the current value of the counter, which is needed to raise it.
    async fn poll(
        &self,
        primary: &Primary<'_>,
        history: &mut History,
    ) -> Result<CounterReading, StoreError> {
        let partitions = &primary.partitions[..];
        let counter_partition = counter_partition(primary)?;

        // If nothing has changed, this is normally the poll's only round trip.
        let sent_at = since_boot();
        let commands = self.poll_commands(counter_partition, partitions);
        let Replies { values, conns, .. } = self
            .router
            .sender_to_node(&primary.node)
            .send(&commands)
            .await?;
        let connection = conns.id;
        let reply = PollReply::parse(values, partitions.len())?;

        self.detect_losses_in_reply(partitions, &reply, sent_at, &mut history.earlier_info);

        history.capacity = capacity::check(
            &self.router,
            counter_partition,
            &reply.info,
            &history.capacity,
        )
        .await?;
        for partition in partitions {
            self.state(partition)
                .record_capacity(history.capacity.low.is_some());
        }

        // This reports the local quarantines. It also detects and reports a missing epoch.
        let reconciled = self
            .reconcile_changes(partitions, counter_partition, &reply, connection)
            .await?;

        let has_rolled_back = self
            .detect_rollback(partitions, &reconciled, connection)
            .await?;
        let counter = if has_rolled_back {
            self.quarantine_locally(partitions, LossCause::RolledBack);
            // This reports the rollback, which starts new epochs. A reading of the counter includes
            // its partition's epoch, so `reconciled.counter` is then outdated.
            let readings = self.reconcile_partitions(partitions, connection).await?;
            counter_in(counter_partition, &readings)?
        } else {
            reconciled.counter
        };

        self.check_migrations_if_reconnected(partitions, connection)
            .await;

        for partition in partitions {
            self.state(partition).verify(connection);
        }
        Ok(counter)
    }

    fn poll_commands(&self, counter_partition: &Partition, partitions: &[&Partition]) -> Pipeline {
        let counter_key = self.counter_key(counter_partition);
        let mut keys = vec![&counter_key];
        keys.extend(partitions.iter().map(|partition| &partition.epoch_key));

        let mut commands = pipe();
        commands.add_command(cmd("INFO"));

        // Some providers charge for each command, so one `MGET` is preferred. A cluster needs
        // separate reads, because it allows only one slot in each command.
        if self.router.is_sharded() {
            for key in keys {
                commands.get(key);
            }
        } else {
            commands.cmd("MGET").arg(keys);
        }
        commands
    }

    /// Quarantines partitions locally if `reply` shows an eviction, a jump of the server's clock,
    /// or a loss during a slot migration. `sent_at` is the time since boot at which its commands
    /// were sent.
    fn detect_losses_in_reply(
        &self,
        partitions: &[&Partition],
        reply: &PollReply,
        sent_at: Duration,
        earlier_info: &mut ServerHistory,
    ) {
        let info = replies::parse_server_info(&reply.info);
        let loss = earlier_info.observe(info, sent_at, self.eviction());
        if let Some(cause) = loss {
            self.quarantine_locally(partitions, cause);
        }

        self.quarantine_lost_exports(partitions, &reply.epochs);
    }

    /// Quarantines the partitions that the primary was *exporting* when it lost its data. `epochs`
    /// has the reply for each of `partitions`.
    ///
    /// In a slot migration, the primary exports a partition by moving its keys, a few at a time, to
    /// another node. If it loses its data halfway, the partition's epoch may be safe on that node,
    /// while the records that had not moved yet are gone. The loss then shows only in the primary's
    /// other partitions. If one of their epochs has disappeared, every partition whose epoch is on
    /// another node counts as lost too.
    fn quarantine_lost_exports(&self, partitions: &[&Partition], epochs: &[EpochReply]) {
        let polled: Vec<_> = iter::zip(partitions, epochs)
            .map(|(partition, reply)| PolledEpoch {
                partition: partition.number,
                known: self.state(partition).known_epoch(),
                reply: *reply,
            })
            .collect();

        for number in epoch::lost_during_export(&polled) {
            let partition = &self.router.partitions[number];
            self.quarantine_locally(&[partition], LossCause::EpochMissing);
        }
    }

    /// Returns whether the primary has rolled back, which shows in one of two ways:
    ///
    /// - The counter is missing, or lower than this instance left it.
    /// - A claim that this instance recently wrote on an earlier connection is missing. That
    ///   reveals the loss of writes that followed the counter's last one.
    ///
    /// This must follow the reconciliation, which forgets the recent claims in each partition with
    /// a new epoch. Their loss is already reported, and must not count a second time.
    async fn detect_rollback(
        &self,
        partitions: &[&Partition],
        reconciled: &Reconciled,
        connection: ConnectionId,
    ) -> Result<bool, StoreError> {
        if reconciled.counter_shows_rollback {
            return Ok(true);
        }
        self.search_for_lost_claim(partitions, connection).await
    }

    /// Looks for a slot migration that a failover has interrupted, if `connection` is new.
    ///
    /// A new connection may lead to a promoted replica that does not know of the migration. That
    /// server would report the records that have already moved to the other node as absent.
    async fn check_migrations_if_reconnected(
        &self,
        partitions: &[&Partition],
        connection: ConnectionId,
    ) {
        let is_new_connection = partitions
            .iter()
            .any(|partition| !self.state(partition).is_verified_on(connection));
        if is_new_connection {
            self.refresh_migrations().await;
        }
    }

    fn active_quarantines(&self, partitions: &[&Partition]) -> Vec<Quarantine> {
        partitions
            .iter()
            .filter_map(|partition| self.state(partition).active_quarantine(self.now()))
            .collect()
    }

    /// Reconciles only the partitions that have changed according to `reply`, the poll's first
    /// read, because that takes more commands.
    async fn reconcile_changes(
        &self,
        partitions: &[&Partition],
        counter_partition: &Partition,
        reply: &PollReply,
        connection: ConnectionId,
    ) -> Result<Reconciled, StoreError> {
        let changes = self.find_changes(partitions, counter_partition, reply, connection);
        let readings = self
            .reconcile_partitions(&changes.partitions, connection)
            .await?;

        let counter = match changes.counter_source {
            CounterSource::PollReply(reading) => reading,
            CounterSource::Reconciliation => counter_in(counter_partition, &readings)?,
        };
        let counter_shows_rollback = readings
            .iter()
            .any(|reading| reading.counter_shows_rollback);
        Ok(Reconciled {
            counter,
            counter_shows_rollback,
        })
    }

    /// A partition is unchanged if it has the epoch that is in memory, has passed an earlier poll
    /// on this connection, and has no loss that the other instances must still be told about. For
    /// `counter_partition`, the counter must also have the value that this instance wrote last.
    fn find_changes<'a>(
        &self,
        partitions: &[&'a Partition],
        counter_partition: &Partition,
        reply: &PollReply,
        connection: ConnectionId,
    ) -> Changes<'a> {
        let mut changed = Vec::new();
        let mut counter_source = CounterSource::Reconciliation;

        for (&partition, &stored_epoch) in iter::zip(partitions, &reply.epochs) {
            let state = self.state(partition);
            let has_changed = !state.is_unchanged(connection, stored_epoch);
            if has_changed {
                changed.push(partition);
                continue;
            }

            if partition == counter_partition {
                match state.unchanged_counter(reply.count) {
                    Some(reading) => counter_source = CounterSource::PollReply(reading),
                    None => changed.push(partition),
                }
            }
        }

        Changes {
            partitions: changed,
            counter_source,
        }
    }
}

/// Returns the partition that holds the primary's counter, which is its first. One counter is
/// enough, because a server rolls back as a whole.
fn counter_partition<'a>(primary: &Primary<'a>) -> Result<&'a Partition, StoreError> {
    let first = primary.partitions.first().copied();
    first.ok_or_else(errors::unexpected_reply)
}

struct Reconciled {
    counter: CounterReading,
    counter_shows_rollback: bool,
}

/// Where a poll gets the counter's current value, which is needed to raise it.
#[derive(Clone, Copy)]
enum CounterSource {
    /// The counter and its partition are unchanged, so the value in the [`PollReply`] is used.
    PollReply(CounterReading),
    /// The counter's partition must be reconciled, which reads the counter again.
    Reconciliation,
}

struct Changes<'a> {
    partitions: Vec<&'a Partition>,
    counter_source: CounterSource,
}

fn counter_in(
    partition: &Partition,
    readings: &[PartitionReading],
) -> Result<CounterReading, StoreError> {
    let reading = readings
        .iter()
        .find(|reading| reading.partition_number == partition.number)
        .ok_or_else(errors::unexpected_reply)?;
    Ok(reading.counter)
}

/// Logs one primary's suspensions. It has no effect on claims.
#[derive(Debug, Default)]
struct PrimaryLog {
    suspensions: SuspensionLog,
}

impl PrimaryLog {
    fn log_quarantines(&self, primary: &Primary<'_>, quarantines: &[Quarantine]) {
        let Some(first) = quarantines.first() else {
            self.suspensions.log_inactive(SuspendReason::DataLoss);
            return;
        };

        let message = format!(
            "{} has {} of {PARTITIONS} partitions that lost data: {}",
            primary.node.description,
            quarantines.len(),
            first.cause
        );
        self.suspensions
            .log_active(SuspendReason::DataLoss, &message);
    }

    fn log_capacity(&self, primary: &Primary<'_>, capacity: &Capacity) {
        match &capacity.low {
            Some(low) => {
                let message = format!("{}: {}", primary.node.description, low.message);
                self.suspensions.log_active(SuspendReason::Full, &message);
            }
            None => self.suspensions.log_inactive(SuspendReason::Full),
        }
    }
}
