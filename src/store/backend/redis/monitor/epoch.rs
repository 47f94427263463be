//! Looks for data loss in a partition, and shares it between instances.
//!
//! Instances share a loss through two Redis keys of the partition:
//!
//! - `epoch` lists the partition's latest epochs, newest first. Each loss starts a new one.
//! - `quarantine` names the cause of the loss, and expires when the quarantine ends.
//!
//! An instance *reports* a loss by writing both keys. It *adopts* their values by copying them into
//! its memory. The *known* epoch is the one that it adopted last.
//!
//! For example, two instances know the epoch A, and Redis is flushed. The first finds `epoch`
//! missing, and reports the loss with a quarantine and the list `[B, A]`. The second finds A still
//! listed, so it does not report the loss again. Both adopt B and the quarantine.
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
        partition::NextStep,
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

#[derive(Clone, Copy, Debug)]
pub(super) struct PartitionReading {
    pub(super) partition_number: usize,
    pub(super) counter: CounterReading,
    /// Whether the counter shows a rollback. This module does not report that loss, so the caller
    /// must start the quarantine.
    pub(super) counter_shows_rollback: bool,
}

impl Monitor {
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

    /// *Reconciles* the partition: makes its keys in Redis and its state in memory agree. It reads
    /// the keys on `connection`, and then takes one of three steps:
    ///
    /// - If there is a loss that no instance has reported, it reports it and reads again. The keys
    ///   can reveal such a loss, or `quarantine_locally` can have noted it in memory.
    /// - If the store is new and has no epoch yet, it writes the first one and reads again.
    /// - Otherwise it adopts the stored epoch and quarantine, and returns.
    async fn reconcile_partition(
        &self,
        partition: &Partition,
        connection: ConnectionId,
    ) -> Result<PartitionReading, StoreError> {
        for _ in 0..MAX_READS {
            // The state can change during the read, because a partition that has moved can be
            // polled on its old and its new node at once. Compared with that newer state, the reply
            // could look like a loss, so it is compared with this copy.
            let before = *self.state(partition);
            let known_epoch = before.known_epoch();
            let reply = self.read_keys(partition, connection).await?;
            let stored_epochs = reply.keys.epochs.as_ref();

            match before.next_step(&reply.keys) {
                NextStep::Adopt(epoch) => {
                    if known_epoch != Some(epoch) {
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
                        counter_shows_rollback: before.shows_rollback(
                            counter,
                            since_boot(),
                            self.eviction(),
                        ),
                    });
                }
                NextStep::StartFirstEpoch => {
                    self.start_epoch(partition, connection, stored_epochs, known_epoch)
                        .await?;
                }
                NextStep::ReportLoss(cause) => {
                    // This comes first, so that claims are refused even if the writes below fail.
                    self.quarantine_locally(&[partition], cause);

                    self.store_quarantine(partition, connection, cause).await?;
                    let epochs_after = self
                        .start_epoch(partition, connection, stored_epochs, known_epoch)
                        .await?;

                    // The loss counts as reported only if `epochs_after` lists `known_epoch`, as in
                    // `[B, A]`. Another instance may have taken the emptied store for a new one,
                    // and written `[B]` first. The next iteration then reports the loss again.
                    self.state(partition)
                        .confirm_report(cause, known_epoch, &epochs_after);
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
            .sender_on(partition, connection)
            .query(&commands)
            .await?;
        PartitionReply::parse(values)
    }

    /// Stops tracking this instance's claims in a partition whose epoch has changed.
    ///
    /// A new epoch means that a loss has been reported already. The claims that it removed must not
    /// cause a second report.
    fn forget_tracked_claims(&self, partition: &Partition) {
        self.recent_claims
            .lock()
            .forget_where(|id| Partition::number_of(id) == partition.number);
    }

    async fn store_quarantine(
        &self,
        partition: &Partition,
        connection: ConnectionId,
        cause: LossCause,
    ) -> Result<(), StoreError> {
        let cause_name: &str = cause.into();
        let ttl_ms = codec::millis(self.router.settings.quarantine);

        let sender = self.sender_on(partition, connection);
        let key = quarantine_key(partition);
        scripts::allow_oom(sender, "SET", &key, (cause_name, "PX", ttl_ms)).await
    }

    /// Puts a new epoch before the `stored` ones, unless another instance has changed them. Returns
    /// the epochs that are stored afterwards.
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

        let sender = self.sender_on(partition, connection);
        let expected = stored.map(|epochs| epochs.0.as_slice());
        let key = &partition.epoch_key;
        let swapped = scripts::swap(sender, key, expected, &new.0, Expiry::Never).await?;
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
