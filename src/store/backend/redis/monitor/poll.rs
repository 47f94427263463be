//! A *poll*: one round of checks for data loss and low memory on one primary, for all the
//! partitions that it serves. [`oncegate_core::data_loss`] explains each check. These terms are
//! used here:
//!
//! - A connection is *verified* once a poll has completed on it. Only then does it carry claims.
//! - The *counter* is a number in Redis that this instance raises after each periodic poll. A lower
//!   value later shows a *rollback*, which is a return to older data.
//! - A primary *exports* a partition while it moves the partition's slot to another node.
//! - To *report* a loss is to store it in Redis, and to *adopt* one is to accept such a report.
//!
//! A poll can end early: it stops at the first error, and a poll that a claim started is cancelled
//! at that claim's deadline. This is safe for two reasons. A new connection becomes verified only
//! in the last step. And each detected loss is recorded in memory before the next round trip, so a
//! later poll reports it.

use std::iter;

use oncegate_core::data_loss::{
    ConnectionId,
    cause::LossCause,
    counter::CounterReading,
    epoch::{self, EpochReply, PolledEpoch},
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
        checks::suspension::{SuspendReason, Suspensions},
    },
};

/// The monitor's state for one primary.
#[derive(Debug, Default)]
pub(super) struct Server {
    /// This is locked for the whole of a poll. Claims that wait for the lock then find the
    /// connection verified, and need no poll of their own.
    history: tokio::sync::Mutex<History>,
    /// Logs the suspensions of its partitions. It only logs; claims are refused because of each
    /// partition's own state.
    log: Suspensions,
}

/// What a poll needs to know from the previous one.
#[derive(Debug, Default)]
struct History {
    /// The earlier values of the server's clock and of its count of evicted keys.
    earlier_info: ServerHistory,
    capacity: Capacity,
}

impl Monitor {
    /// Runs the periodic poll, which also logs suspensions and raises the counter.
    pub(super) async fn check_primary(
        &self,
        primary: &Primary<'_>,
    ) -> Result<Capacity, StoreError> {
        let server = self.server(primary);
        let mut history = server.history.lock().await;
        let polled = self.poll(primary, &mut history).await;
        let capacity = history.capacity.clone();
        drop(history);

        // A poll that failed may still have found a loss.
        self.log_quarantines(primary, &server.log);
        log_capacity(primary, &capacity, &server.log);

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
        if let Some(conns) = primary.node.try_get()
            && self.is_verified_on(partition, conns.id)
        {
            return Ok(());
        }

        match self.poll(primary, &mut history).await {
            Ok(_) => Ok(()),
            // A partition moved during the poll, or a key of the monitor holds the wrong type. The
            // partition stays unverified. `Ok` does not admit the claim, because the caller checks
            // the partition's state again.
            Err(StoreError::Suspended(_) | StoreError::Corrupt(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Runs every check once, and returns the reading of the primary's counter.
    ///
    /// 1. Read `INFO`, the counter and all epochs. On an idle primary, this is normally the only
    ///    round trip.
    /// 2. Look for an eviction or a clock jump, and for partitions that were lost in an export.
    /// 3. Check the free memory.
    /// 4. Check the keys of each partition that has changed, which reports or adopts its loss.
    /// 5. Look for a rollback, and report it in all partitions.
    /// 6. On a new connection, look for an interrupted migration.
    /// 7. Mark the connection as verified, which admits claims on it.
    async fn poll(
        &self,
        primary: &Primary<'_>,
        history: &mut History,
    ) -> Result<CounterReading, StoreError> {
        let partitions = &primary.partitions[..];
        let counter_partition = counter_partition(primary)?;

        // Step 1.
        let sent_at = since_boot();
        let commands = self.poll_commands(counter_partition, partitions);
        let Replies { values, conns, .. } =
            self.router.server(&primary.node).send(&commands).await?;
        let connection = conns.id;
        let reply = PollReply::parse(values, partitions.len())?;

        // Step 2.
        let info = replies::parse_server_info(&reply.info);
        let loss = history.earlier_info.observe(info, sent_at, self.eviction());
        if let Some(cause) = loss {
            self.record_loss(partitions, cause);
        }
        self.record_losses_during_export(partitions, &reply.epochs);

        // Step 3.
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

        // Step 4.
        let mut readings = self
            .check_changed_partitions(partitions, &reply, connection)
            .await?;

        // Step 5. A rollback shows in a lower counter, or in the absence of a recent claim that
        // this instance remembers. If a partition has lost all its keys, step 4 has reported that
        // and forgotten its claims, so they are not mistaken for a rollback of the whole primary.
        let is_counter_lower = readings.iter().any(|reading| reading.is_rolled_back);
        if is_counter_lower || self.has_lost_claim(partitions, connection).await? {
            self.record_loss(partitions, LossCause::RolledBack);
            // Checking the partitions again stores the loss that was just recorded.
            readings = self.check_partitions(partitions, connection).await?;
        }

        // Step 6. A new connection may lead to a promoted replica. The replica may not know that
        // its former primary was exporting a slot, and would then say that the records that have
        // moved are absent.
        let is_new_connection = partitions
            .iter()
            .any(|partition| !self.is_verified_on(partition, connection));
        if is_new_connection {
            self.check_migrations().await;
        }

        // Step 7.
        for partition in partitions {
            self.state(partition).verified_on = Some(connection);
        }

        let counter_reading = readings.first().ok_or_else(errors::unexpected_reply)?;
        Ok(counter_reading.counter)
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

    /// Quarantines the partitions that the primary may have lost while it was exporting them.
    /// `epochs` has the reply for each of `partitions`.
    ///
    /// The epoch of such a partition may already be safe on the other node, and so reveal nothing.
    /// If any known epoch of the primary is missing, all partitions that it is exporting therefore
    /// count as lost.
    fn record_losses_during_export(&self, partitions: &[&Partition], epochs: &[EpochReply]) {
        let polled: Vec<_> = iter::zip(partitions, epochs)
            .map(|(partition, reply)| PolledEpoch {
                partition: partition.number,
                known: self.state(partition).epoch,
                reply: *reply,
            })
            .collect();

        for number in epoch::lost_during_export(&polled) {
            let partition = &self.router.partitions[number];
            self.record_loss(&[partition], LossCause::EpochMissing);
        }
    }

    /// Checks the keys of each partition for which `reply` shows a change, and returns their
    /// readings.
    ///
    /// The first reading is always that of the [`counter_partition`], which is the first of
    /// `partitions`. If it is unchanged, its reading is made from `reply`. Otherwise it is the
    /// first of the changed partitions.
    async fn check_changed_partitions(
        &self,
        partitions: &[&Partition],
        reply: &PollReply,
        connection: ConnectionId,
    ) -> Result<Vec<PartitionReading>, StoreError> {
        let mut readings = Vec::new();
        let mut changed = Vec::new();

        for (&partition, &stored_epoch) in iter::zip(partitions, &reply.epochs) {
            let state = self.state(partition);
            let holds_counter = partitions.first() == Some(&partition);

            // A partition is unchanged if it has the known epoch, is verified on this connection,
            // and has no loss to report. The one with the counter must also still have the value
            // that this instance wrote last.
            if !state.is_unchanged(connection, stored_epoch) {
                changed.push(partition);
            } else if holds_counter {
                match state.unchanged_counter(reply.count) {
                    Some(counter) => readings.push(PartitionReading {
                        counter,
                        is_rolled_back: false,
                    }),
                    None => changed.push(partition),
                }
            }
        }

        let changed_readings = self.check_partitions(&changed, connection).await?;
        readings.extend(changed_readings);
        Ok(readings)
    }

    fn is_verified_on(&self, partition: &Partition, connection: ConnectionId) -> bool {
        self.state(partition).verified_on == Some(connection)
    }

    fn log_quarantines(&self, primary: &Primary<'_>, log: &Suspensions) {
        let quarantines: Vec<_> = primary
            .partitions
            .iter()
            .filter_map(|partition| self.state(partition).active_quarantine(self.now()))
            .collect();
        let Some(first) = quarantines.first() else {
            log.resume(SuspendReason::DataLoss);
            return;
        };

        let message = format!(
            "{} has {} of {PARTITIONS} partitions that lost data: {}",
            primary.node.description,
            quarantines.len(),
            first.cause
        );
        log.suspend(SuspendReason::DataLoss, &message);
    }
}

/// Returns the partition that holds the primary's counter, which is its first. One counter is
/// enough, because a server rolls back as a whole.
fn counter_partition<'a>(primary: &Primary<'a>) -> Result<&'a Partition, StoreError> {
    let first = primary.partitions.first().copied();
    first.ok_or_else(errors::unexpected_reply)
}

fn log_capacity(primary: &Primary<'_>, capacity: &Capacity, log: &Suspensions) {
    match &capacity.low {
        Some(low) => {
            let message = format!("{}: {}", primary.node.description, low.message);
            log.suspend(SuspendReason::Full, &message);
        }
        None => log.resume(SuspendReason::Full),
    }
}
