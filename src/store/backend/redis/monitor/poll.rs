//! A *poll*: one round of checks for data loss and low memory on one primary, for all the
//! partitions that it serves. [`oncegate_core::data_loss`] explains each check.
//!
//! A poll runs once per second, and before the first claim on a new connection, which may lead to a
//! restarted or promoted server. When it completes, the partitions are *verified* on that
//! connection. Only then does the connection carry their claims.
//!
//! A poll starts by reading `INFO` and two kinds of Redis key:
//!
//! - Each partition's epoch, a random ID that is replaced after each loss. The *known* epoch is the
//!   one that this instance has in memory.
//! - This instance's *counter* on the primary, a number that it raises after each periodic poll. A
//!   lower value later shows a *rollback*, which is a return to older data.
//!
//! A loss is handled in two stages:
//!
//! 1. [`Monitor::quarantine_locally`] makes this instance refuse claims. It changes only memory.
//! 2. [`Monitor::reconcile_partitions`] makes Redis and the memory agree. It *reports* the loss to
//!    the other instances, by writing a quarantine and a new epoch. It then *adopts* the stored
//!    epoch and quarantine, whichever instance wrote them, by copying them into memory.
//!
//! A poll can end early: it stops at the first error, and a poll that a claim started is cancelled
//! at that claim's deadline. This is safe, because partitions become verified only in the last
//! step, and because stage 1 is done before the poll sends anything more. The loss is thus
//! remembered, and a later poll reports it.

mod changes;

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

use self::changes::{Reconciled, counter_in};
use super::{
    Monitor,
    capacity::{self, Capacity},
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

/// What a poll needs to know from the previous one.
#[derive(Debug, Default)]
struct History {
    /// The earlier values of the server's clock and of its count of evicted keys.
    earlier_info: ServerHistory,
    capacity: Capacity,
}

/// The monitor's state for one primary.
#[derive(Debug, Default)]
pub(super) struct PrimaryState {
    /// This is locked for the whole of a poll. Claims that wait for the lock then find their
    /// partitions verified, and need no poll of their own.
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
            && self.is_verified_on(partition, conns.id)
        {
            return Ok(());
        }

        match self.poll(primary, &mut history).await {
            Ok(_) => Ok(()),
            // The poll ended early, because a partition moved to another node or one of its keys
            // has the wrong type. The caller will find that `partition` is not verified.
            Err(StoreError::Suspended(_) | StoreError::Corrupt(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Runs every check once, and then marks the primary's partitions as verified. Returns the
    /// current value of the counter, which is needed to raise it.
    async fn poll(
        &self,
        primary: &Primary<'_>,
        history: &mut History,
    ) -> Result<CounterReading, StoreError> {
        let partitions = &primary.partitions[..];
        let counter_partition = counter_partition(primary)?;

        // Read `INFO`, the counter and all epochs. On an idle primary, this is normally the only
        // round trip.
        let sent_at = since_boot();
        let commands = self.poll_commands(counter_partition, partitions);
        let Replies { values, conns, .. } = self
            .router
            .route_to_node(&primary.node)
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
            self.state(partition).is_full = history.capacity.low.is_some();
        }

        // This reports the losses that were detected above, and any that a missing epoch reveals.
        let reconciled = self
            .reconcile_changes(partitions, counter_partition, &reply, connection)
            .await?;

        let has_rolled_back = self
            .detect_rollback(partitions, &reconciled, connection)
            .await?;
        let counter = if has_rolled_back {
            self.quarantine_locally(partitions, LossCause::RolledBack);
            // The report starts new epochs, so the counter is taken from the reads that follow it.
            let readings = self.reconcile_partitions(partitions, connection).await?;
            counter_in(counter_partition, &readings)?
        } else {
            reconciled.counter
        };

        self.check_migrations_if_reconnected(partitions, connection)
            .await;

        for partition in partitions {
            self.state(partition).verified_on = Some(connection);
        }
        Ok(counter)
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

    /// Quarantines locally the partitions in which `reply` shows a loss. `sent_at` is the time
    /// since boot at which its commands were sent.
    fn detect_losses_in_reply(
        &self,
        partitions: &[&Partition],
        reply: &PollReply,
        sent_at: Duration,
        earlier_info: &mut ServerHistory,
    ) {
        // An eviction or a jump of the server's clock affects all partitions.
        let info = replies::parse_server_info(&reply.info);
        let loss = earlier_info.observe(info, sent_at, self.eviction());
        if let Some(cause) = loss {
            self.quarantine_locally(partitions, cause);
        }

        self.quarantine_lost_exports(partitions, &reply.epochs);
    }

    /// Quarantines the partitions that the primary is *exporting*, if it has lost the epoch of any
    /// other. `epochs` has the reply for each of `partitions`.
    ///
    /// In a slot migration, the primary exports a partition by moving its keys, a few at a time, to
    /// another node. If it loses its data halfway, the partition's epoch may be safe on that node,
    /// while the records that had not moved yet are gone. That epoch then does not show the loss.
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

    /// Returns whether the primary has rolled back: its counter is lower than this instance left
    /// it, or the latest claim that this instance wrote on an earlier connection is missing.
    ///
    /// This must follow the reconciliation, which makes this instance forget its claims in a
    /// partition with a new epoch. That loss is already reported, and must not count a second time.
    async fn detect_rollback(
        &self,
        partitions: &[&Partition],
        reconciled: &Reconciled,
        connection: ConnectionId,
    ) -> Result<bool, StoreError> {
        if reconciled.is_counter_lower {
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
            .any(|partition| !self.is_verified_on(partition, connection));
        if is_new_connection {
            // This check cannot fail. If it gets no reply from a primary, it suspends claims in
            // every partition that is known to be migrating.
            self.refresh_migrations().await;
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
