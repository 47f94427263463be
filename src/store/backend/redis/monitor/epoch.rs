//! Looks for data loss in a partition, and shares it between instances. This is one step of a
//! *poll*, the monitor's check of a primary.
//!
//! It reads three Redis keys of the partition:
//!
//! - `epoch` lists the partition's latest epochs, newest first. Each loss starts a new one.
//! - `quarantine` names the cause of the loss, and expires when the quarantine ends.
//! - This instance's *counter* is a number that another step of the poll keeps raising. It reveals
//!   a *rollback*, such as the restore of an old dump, which can leave the epoch unchanged.
//!
//! An instance *reports* a loss to the others by writing `quarantine` and `epoch`. It *adopts* the
//! values of those keys by copying them into its [`PartitionState`], which is in memory. The
//! *known* epoch is the one that it adopted last.
//!
//! The `quarantine` key is written before the new `epoch` and read after it, so whoever sees the
//! new epoch also sees the quarantine. No script covers both keys, because Redis cannot run one
//! while their partition moves to another node.

use futures_util::future::join_all;
use oncegate_core::{
    data_loss::{
        ConnectionId,
        cause::LossCause,
        counter::CounterReading,
        epoch::{Epoch, EpochList},
        partition::{NextStep, PartitionState},
    },
    idempotency::record::codec,
};
use redis::pipe;

use super::{Monitor, replies::PartitionReply};
use crate::{
    runtime::boot_time::since_boot,
    store::{
        StoreError,
        backend::redis::{
            partition::Partition,
            scripts::{self, Expiry},
        },
        checks::suspension::SuspendReason,
    },
};

/// The most times that one poll reads a partition's keys. Each write is followed by another read,
/// and may have to be repeated if another instance wrote at the same time.
const MAX_READS: usize = 4;

/// This instance's counter in one partition, as it was read together with the adopted epoch.
#[derive(Clone, Copy, Debug)]
pub(super) struct PartitionReading {
    pub(super) partition_number: usize,
    pub(super) counter: CounterReading,
    /// Whether the counter shows a rollback. The caller must then quarantine the partition.
    pub(super) is_rolled_back: bool,
}

impl Monitor {
    /// [Reconciles](Self::reconcile_partition) all `partitions`, and returns their readings.
    pub(super) async fn reconcile_partitions(
        &self,
        partitions: &[&Partition],
        connection: ConnectionId,
    ) -> Result<Vec<PartitionReading>, StoreError> {
        let reconciliations = partitions
            .iter()
            .map(|partition| self.reconcile_partition(partition, connection));

        // One partition that fails must not keep the loss of another from being reported, so every
        // future runs to its end.
        join_all(reconciliations).await.into_iter().collect()
    }

    /// Reads the partition's keys on `connection`, and makes them agree with this instance's state:
    ///
    /// - If a loss has not been reported yet, it reports it and reads again. Either the keys reveal
    ///   that loss, as a missing `epoch` does, or this instance has detected it earlier.
    /// - If the store is new and has no epoch yet, it writes the first one and reads again.
    /// - Otherwise it adopts the stored epoch and quarantine, and returns.
    async fn reconcile_partition(
        &self,
        partition: &Partition,
        connection: ConnectionId,
    ) -> Result<PartitionReading, StoreError> {
        for _ in 0..MAX_READS {
            // The reply must be compared with the state from before the read. That is copied,
            // because a partition that has moved can be polled on its old and new node at once.
            let before = *self.state(partition);
            let reply = self.read_keys(partition, connection).await?;
            let stored_epochs = reply.keys.epochs.as_ref();

            match before.next_step(&reply.keys) {
                NextStep::Adopt(epoch) => {
                    if before.epoch != Some(epoch) {
                        self.forget_tracked_claims(partition);
                    }
                    self.state(partition)
                        .adopt(epoch, reply.keys.quarantine, self.now());

                    let counter = CounterReading {
                        epoch,
                        count: reply.count,
                    };
                    return Ok(PartitionReading {
                        partition_number: partition.number,
                        counter,
                        is_rolled_back: self.shows_rollback(counter, &before),
                    });
                }
                NextStep::StartFirstEpoch => {
                    self.start_epoch(partition, connection, stored_epochs, before.epoch)
                        .await?;
                }
                NextStep::ReportLoss(cause) => {
                    // This comes first, so that claims are refused even if the writes below fail.
                    self.quarantine_locally(&[partition], cause);

                    self.store_quarantine(partition, connection, cause).await?;
                    let epochs_after = self
                        .start_epoch(partition, connection, stored_epochs, before.epoch)
                        .await?;

                    // Another instance may have written `epoch` first. If it knew of no loss, its
                    // list lacks the lost epoch, `before.epoch`. This call then leaves the loss
                    // unreported, and the next iteration reports it again.
                    self.state(partition)
                        .confirm_report(cause, before.epoch, &epochs_after);
                }
            }
        }

        // No read found an epoch to adopt, so a later poll must check the partition again.
        Err(StoreError::Suspended(SuspendReason::DataUnverified))
    }

    async fn read_keys(
        &self,
        partition: &Partition,
        connection: ConnectionId,
    ) -> Result<PartitionReply, StoreError> {
        let quarantine_key = quarantine_key(partition);

        // The counter is read before the epoch. In the other order, a `FLUSHALL` between the reads
        // would show the known epoch without a counter, which looks like a rollback.
        let mut commands = pipe();
        commands
            .get(self.counter_key(partition))
            .get(&partition.epoch_key)
            .get(&quarantine_key)
            .pttl(&quarantine_key);

        let values = self
            .route_on(partition, connection)
            .query(&commands)
            .await?;
        PartitionReply::parse(values)
    }

    /// Stops tracking this instance's claims in a partition whose epoch has changed.
    ///
    /// After a reconnect, the monitor takes the absence of a tracked claim for a loss. A new epoch
    /// means that the loss has been reported already, so those claims would cause a second report.
    fn forget_tracked_claims(&self, partition: &Partition) {
        self.recent_claims
            .lock()
            .forget_where(|id| Partition::number_of(id) == partition.number);
    }

    /// Returns whether `counter` is missing, or lower than this instance had written it `before`
    /// the read. That does not count if the epoch has changed, or if the key may have expired or
    /// been evicted.
    fn shows_rollback(&self, counter: CounterReading, before: &PartitionState) -> bool {
        let Some(last_written) = before.counter else {
            return false;
        };
        last_written.is_rolled_back(counter, since_boot(), self.eviction())
    }

    async fn store_quarantine(
        &self,
        partition: &Partition,
        connection: ConnectionId,
        cause: LossCause,
    ) -> Result<(), StoreError> {
        let cause_name: &str = cause.into();
        let ttl_ms = codec::millis(self.router.settings.quarantine);

        let route = self.route_on(partition, connection);
        let key = quarantine_key(partition);
        // The report must succeed even if Redis is out of memory (OOM).
        scripts::allow_oom(route, "SET", &key, (cause_name, "PX", ttl_ms)).await
    }

    /// Puts a new epoch before the `stored` ones, unless another instance has changed them. Returns
    /// the epochs that are stored afterwards.
    ///
    /// `stored` is `None` if the Redis key was missing. `known` is `None` if this instance has
    /// adopted no epoch yet.
    async fn start_epoch(
        &self,
        partition: &Partition,
        connection: ConnectionId,
        stored: Option<&EpochList>,
        known: Option<Epoch>,
    ) -> Result<EpochList, StoreError> {
        // `with_new_epoch` also lists `known` if `stored` lacks it. That tells the other instances
        // that the loss of that epoch has been reported.
        let previous = stored.cloned().unwrap_or_default();
        let new = previous.with_new_epoch(random_epoch()?, known);

        let route = self.route_on(partition, connection);
        let expected = stored.map(|epochs| epochs.0.as_slice());
        let key = &partition.epoch_key;
        let swapped = scripts::swap(route, key, expected, &new.0, Expiry::Never).await?;
        Ok(EpochList(swapped.stored.unwrap_or_default()))
    }
}

fn quarantine_key(partition: &Partition) -> String {
    partition.key("quarantine")
}

fn random_epoch() -> Result<Epoch, StoreError> {
    let mut bytes = [0; size_of::<Epoch>()];
    getrandom::fill(&mut bytes).map_err(|error| StoreError::Refused(error.to_string().into()))?;
    Ok(Epoch(bytes))
}
