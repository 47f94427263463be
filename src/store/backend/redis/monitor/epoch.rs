//! Reads and writes the two Redis keys with which instances tell each other of a loss in a
//! partition.
//!
//! - `epoch` lists the partition's latest epochs, newest first. Each loss starts a new one.
//! - `quarantine` names the cause of the loss, and expires when the quarantine ends.
//!
//! An instance *reports* a loss by writing both. It *adopts* their values by copying them into its
//! own state of the partition.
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

/// The most times that one check reads the keys, which other instances may be writing at the same
/// time.
const MAX_READS: usize = 4;

/// What a poll found in a partition, after any loss of its keys had been reported.
#[derive(Clone, Copy, Debug)]
pub(super) struct PartitionReading {
    pub(super) partition_number: usize,
    pub(super) counter: CounterReading,
    /// Whether the counter is lower than this instance left it.
    pub(super) is_rolled_back: bool,
}

impl Monitor {
    /// [Reconciles](Self::reconcile_partition) all `partitions`, and returns their readings.
    pub(super) async fn reconcile_partitions(
        &self,
        partitions: &[&Partition],
        connection: ConnectionId,
    ) -> Result<Vec<PartitionReading>, StoreError> {
        let checks = partitions
            .iter()
            .map(|partition| self.reconcile_partition(partition, connection));

        // One partition that fails must not keep the loss of another from being reported, so every
        // check runs to its end.
        join_all(checks).await.into_iter().collect()
    }

    /// Reads the partition's keys on `connection`, and makes them agree with this instance's state:
    ///
    /// - If the keys reveal a loss that nobody has reported, or this instance has detected one
    ///   earlier, it reports that loss and reads again.
    /// - If the store is new and has no epoch yet, it writes the first one and reads again.
    /// - Otherwise it adopts the stored epoch and quarantine, and returns.
    async fn reconcile_partition(
        &self,
        partition: &Partition,
        connection: ConnectionId,
    ) -> Result<PartitionReading, StoreError> {
        for _ in 0..MAX_READS {
            // The reply must be compared with what was known before the read. The state is copied,
            // because a poll of the partition's previous node may change it during the read.
            let known = *self.state(partition);
            let reply = self.read_keys(partition, connection).await?;
            let stored = reply.keys.epochs.as_ref();

            match known.next_step(&reply.keys) {
                NextStep::Adopt(epoch) => return Ok(self.adopt(partition, epoch, &known, &reply)),
                NextStep::StartFirstEpoch => {
                    self.start_epoch(partition, connection, stored, known.epoch)
                        .await?;
                }
                NextStep::ReportLoss(cause) => {
                    // The loss is recorded in memory first, which refuses claims even if the writes
                    // below fail. `confirm_report` then marks it as reported, if the stored list
                    // has the epoch that was lost.
                    self.quarantine_locally(&[partition], cause);
                    self.store_quarantine(partition, connection, cause).await?;
                    let epochs = self
                        .start_epoch(partition, connection, stored, known.epoch)
                        .await?;
                    self.state(partition)
                        .confirm_report(cause, known.epoch, &epochs);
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

        // The counter is read before the epoch. In the other order, a flush between the reads would
        // show the known epoch without a counter, which looks like a rollback.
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

    /// Adopts `epoch` and the quarantine in `reply`, and checks the counter in `reply` for a
    /// rollback. A new epoch also ends the tracking of the partition's recent claims. `known` is
    /// the state before the read that gave `reply`.
    fn adopt(
        &self,
        partition: &Partition,
        epoch: Epoch,
        known: &PartitionState,
        reply: &PartitionReply,
    ) -> PartitionReading {
        if known.epoch != Some(epoch) {
            // A new epoch means that a loss has been reported. Claims from before it may be
            // missing, and a poll that looked for them would report the same loss again.
            self.recent_claims
                .lock()
                .forget_where(|id| Partition::number_of(id) == partition.number);
        }
        self.state(partition)
            .adopt(epoch, reply.keys.quarantine, self.now());

        let counter = CounterReading {
            epoch,
            count: reply.count,
        };
        // `known.counter` is the value that this instance wrote last. A lower reading proves
        // nothing if the epoch has changed, or if the key may have expired or been evicted. That is
        // why the check needs the time and the eviction setting.
        let is_rolled_back = known
            .counter
            .is_some_and(|written| written.is_rolled_back(counter, since_boot(), self.eviction()));
        PartitionReading {
            partition_number: partition.number,
            counter,
            is_rolled_back,
        }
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
        scripts::allow_oom(route, "SET", &key, (cause_name, "PX", ttl_ms)).await
    }

    /// Puts a new epoch before the `stored` ones, unless another instance has changed them. Returns
    /// the epochs that are stored afterwards.
    ///
    /// `stored` is `None` if the Redis key was missing. `known` is the epoch that this instance
    /// adopted last, if any.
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
