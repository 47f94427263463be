//! Selects the partitions that a poll must *reconcile*, which makes their keys in Redis agree with
//! this instance's state in memory. That takes more commands, so unchanged partitions are skipped.
//!
//! One partition of each primary also holds this instance's *counter*, a number that it keeps
//! raising so that it can notice a return to older data.

use std::iter;

use oncegate_core::data_loss::{ConnectionId, counter::CounterReading};

use crate::store::{
    StoreError,
    backend::redis::{
        conn::errors,
        monitor::{Monitor, epoch::PartitionReading, replies::PollReply},
        partition::Partition,
    },
};

pub(super) struct Reconciled {
    pub(super) counter: CounterReading,
    pub(super) counter_shows_rollback: bool,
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

impl Monitor {
    /// Reconciles only the partitions that have changed according to `reply`, the poll's first
    /// read, because that takes more commands.
    pub(super) async fn reconcile_changes(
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
        let counter_shows_rollback = readings.iter().any(|reading| reading.is_rolled_back);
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

pub(super) fn counter_in(
    partition: &Partition,
    readings: &[PartitionReading],
) -> Result<CounterReading, StoreError> {
    let reading = readings
        .iter()
        .find(|reading| reading.partition_number == partition.number)
        .ok_or_else(errors::unexpected_reply)?;
    Ok(reading.counter)
}
