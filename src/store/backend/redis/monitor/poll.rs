//! A *poll*: one round of checks for data loss and low memory on one primary, for all the
//! partitions that it serves. [`oncegate_core::data_loss`] explains each check.
//!
//! - A connection is *verified* once a poll has completed on it. Only then does it carry claims.
//! - A partition's *epoch* is a random ID in Redis that is replaced after each loss. The *known*
//!   epoch is the one that this instance adopted last.
//! - The *counter* is a number in Redis that this instance raises after each periodic poll. A lower
//!   value later shows a *rollback*, which is a return to older data.
//!
//! A loss is handled in two stages:
//!
//! 1. [`Monitor::quarantine_locally`] makes this instance refuse claims. It changes only memory.
//! 2. [`Monitor::reconcile_partitions`] *reports* the loss, by writing it to Redis for the other
//!    instances. It also *adopts* the epochs and quarantines that they have written.
//!
//! A poll can end early: it stops at the first error, and a poll that a claim started is cancelled
//! at that claim's deadline. This is safe for two reasons. A new connection becomes verified only
//! in the last step. And stage 1 always precedes the next round trip, so a later poll does stage 2.

use std::iter;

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
    primary_log::PrimaryLog,
    replies::{self, PollReply},
};
use crate::{
    runtime::boot_time::since_boot,
    store::{
        StoreError,
        backend::redis::{
            conn::errors,
            partition::Partition,
            router::{Primary, Replies},
        },
    },
};

/// The monitor's state for one primary.
#[derive(Debug, Default)]
pub(super) struct Server {
    /// This is locked for the whole of a poll. Claims that wait for the lock then find the
    /// connection verified, and need no poll of their own.
    history: tokio::sync::Mutex<History>,
    log: PrimaryLog,
}

/// What a poll needs to know from the previous one.
#[derive(Debug, Default)]
struct History {
    /// The earlier values of the server's clock and of its count of evicted keys.
    earlier_info: ServerHistory,
    capacity: Capacity,
}

/// How the first reply of a poll differs from what this instance knows.
struct Changes<'a> {
    /// The partitions that must be reconciled.
    partitions: Vec<&'a Partition>,
    counter: Counter,
}

/// Where a poll gets the reading of the primary's counter.
#[derive(Clone, Copy)]
enum Counter {
    /// The counter and its partition are unchanged, so the first reply has given this reading.
    Unchanged(CounterReading),
    /// The counter's partition must be reconciled, which reads the counter again.
    NeedsRereading,
}

impl Monitor {
    /// Runs the periodic poll, which also logs suspensions and raises the counter.
    pub(super) async fn run_periodic_poll(
        &self,
        primary: &Primary<'_>,
    ) -> Result<Capacity, StoreError> {
        let server = self.server(primary);
        let mut history = server.history.lock().await;
        let polled = self.poll(primary, &mut history).await;
        let capacity = history.capacity.clone();
        drop(history);

        // A poll that failed may still have found a loss.
        let quarantines = self.active_quarantines(&primary.partitions);
        server.log.log_quarantines(primary, &quarantines);
        server.log.log_capacity(primary, &capacity);

        let counter = polled?;
        self.raise_counter(counter_partition(primary)?, counter)
            .await?;
        Ok(capacity)
    }

    /// Runs a poll for a claim in `partition`, unless another poll has verified the primary's
    /// current connection.
    pub(super) async fn poll_unless_verified(
        &self,
        primary: &Primary<'_>,
        partition: &Partition,
    ) -> Result<(), StoreError> {
        let server = self.server(primary);
        let mut history = server.history.lock().await;
        if let Some(conns) = primary.node.connections_if_up()
            && self.is_verified_on(partition, conns.id)
        {
            return Ok(());
        }

        match self.poll(primary, &mut history).await {
            Ok(_) => Ok(()),
            // The poll ended early, because a partition moved or a key of the monitor holds the
            // wrong type. The connection stays unverified, which the claim's next attempt finds.
            Err(StoreError::Suspended(_) | StoreError::Corrupt(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Runs every check once, and returns the reading of the primary's counter.
    async fn poll(
        &self,
        primary: &Primary<'_>,
        history: &mut History,
    ) -> Result<CounterReading, StoreError> {
        let partitions = &primary.partitions[..];
        let counter_partition = counter_partition(primary)?;

        // 1. Read `INFO`, the counter and all epochs. On an idle primary, this is normally the only
        //    round trip.
        let sent_at = since_boot();
        let commands = self.poll_commands(counter_partition, partitions);
        let Replies { values, conns, .. } = self
            .router
            .route_to_node(&primary.node)
            .send(&commands)
            .await?;
        let connection = conns.id;
        let reply = PollReply::parse(values, partitions.len())?;

        // 2. Look for an eviction or a clock jump, and for partitions that were lost while moving.
        let info = replies::parse_server_info(&reply.info);
        let loss = history.earlier_info.observe(info, sent_at, self.eviction());
        if let Some(cause) = loss {
            self.quarantine_locally(partitions, cause);
        }
        self.quarantine_lost_exports(partitions, &reply.epochs);

        // 3. Check the free memory.
        history.capacity = capacity::check(
            &self.router,
            counter_partition,
            &reply.info,
            &history.capacity,
        )
        .await?;
        for partition in partitions {
            self.state(partition).is_full = history.capacity.low.is_some();
        }

        // 4. Report or adopt the loss of each partition that has changed.
        let changes = self.find_changes(partitions, counter_partition, &reply, connection);
        let readings = self
            .reconcile_partitions(&changes.partitions, connection)
            .await?;
        let mut counter = match changes.counter {
            Counter::Unchanged(reading) => reading,
            Counter::NeedsRereading => counter_in(counter_partition, &readings)?,
        };

        // 5. Look for a rollback, and report it in all partitions.
        let has_rolled_back = self
            .detect_rollback(partitions, &readings, connection)
            .await?;
        if has_rolled_back {
            self.quarantine_locally(partitions, LossCause::RolledBack);
            let after_report = self.reconcile_partitions(partitions, connection).await?;
            counter = counter_in(counter_partition, &after_report)?;
        }

        // 6. Look for an interrupted migration, because a new connection may lead to a promoted
        //    replica. It may not know that its former primary was moving a slot, and would then say
        //    that the records that have moved are absent.
        let is_new_connection = partitions
            .iter()
            .any(|partition| !self.is_verified_on(partition, connection));
        if is_new_connection {
            // This returns no error. While a primary does not reply, it refuses claims in every
            // partition that is known to be moving.
            self.refresh_migrations().await;
        }

        // 7. Mark the connection as verified.
        for partition in partitions {
            self.state(partition).verified_on = Some(connection);
        }
        Ok(counter)
    }

    /// Returns whether the primary has rolled back: its counter is lower than this instance left
    /// it, or a recent claim is missing.
    ///
    /// `readings` come from reconciling the changed partitions. That has also forgotten the claims
    /// of each partition with a new epoch, so its loss is not mistaken for a rollback.
    async fn detect_rollback(
        &self,
        partitions: &[&Partition],
        readings: &[PartitionReading],
        connection: ConnectionId,
    ) -> Result<bool, StoreError> {
        let is_counter_lower = readings.iter().any(|reading| reading.is_rolled_back);
        if is_counter_lower {
            return Ok(true);
        }
        self.search_for_lost_claim(partitions, connection).await
    }

    /// Returns the commands whose replies are a [`PollReply`].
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

    /// Quarantines the partitions that the primary may have lost while it was *exporting* them:
    /// moving their keys, a few at a time, to another node. `epochs` has the reply for each of
    /// `partitions`.
    ///
    /// If the primary loses its data halfway, the exported partition's epoch may be safe on the
    /// other node, while the records that had not moved yet are gone. Only the primary's other
    /// partitions then show the loss, because their known epochs are missing.
    fn quarantine_lost_exports(&self, partitions: &[&Partition], epochs: &[EpochReply]) {
        let polled: Vec<_> = iter::zip(partitions, epochs)
            .map(|(partition, reply)| PolledEpoch {
                partition: partition.number,
                known: self.state(partition).epoch,
                reply: *reply,
            })
            .collect();

        for number in epoch::lost_during_export(&polled) {
            let partition = &self.router.partitions[number];
            self.quarantine_locally(&[partition], LossCause::EpochMissing);
        }
    }

    /// Compares `reply` with this instance's state of each of `partitions`.
    ///
    /// A partition is unchanged if it has the known epoch, is verified on this connection, and has
    /// no loss to report. The counter's partition must also have the count that this instance wrote
    /// last.
    fn find_changes<'a>(
        &self,
        partitions: &[&'a Partition],
        counter_partition: &Partition,
        reply: &PollReply,
        connection: ConnectionId,
    ) -> Changes<'a> {
        let mut changed = Vec::new();
        let mut counter = Counter::NeedsRereading;

        for (&partition, &stored_epoch) in iter::zip(partitions, &reply.epochs) {
            let state = self.state(partition);
            let has_changed = !state.is_unchanged(connection, stored_epoch);
            if has_changed {
                changed.push(partition);
                continue;
            }

            if partition == counter_partition {
                match state.unchanged_counter(reply.count) {
                    Some(reading) => counter = Counter::Unchanged(reading),
                    None => changed.push(partition),
                }
            }
        }

        Changes {
            partitions: changed,
            counter,
        }
    }

    fn is_verified_on(&self, partition: &Partition, connection: ConnectionId) -> bool {
        self.state(partition).verified_on == Some(connection)
    }

    fn active_quarantines(&self, partitions: &[&Partition]) -> Vec<Quarantine> {
        partitions
            .iter()
            .filter_map(|partition| self.state(partition).active_quarantine(self.now()))
            .collect()
    }
}

/// Returns the partition that holds the primary's counter, which is its first. One counter is
/// enough, because a server rolls back as a whole.
fn counter_partition<'a>(primary: &Primary<'a>) -> Result<&'a Partition, StoreError> {
    let first = primary.partitions.first().copied();
    first.ok_or_else(errors::unexpected_reply)
}

/// Returns the counter that was read in `partition`. Fails if `readings` has none for it.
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
