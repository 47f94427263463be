//! Starts a quarantine if a request's own write shows that Redis has lost data. That happens in two
//! ways:
//!
//! - Each claim reads its partition's epoch after it is written. If that is not the epoch that the
//!   monitor's last poll found, the partition has lost data in between.
//! - The holder of a claim finds its record missing in a later write.

use oncegate_core::data_loss::{
    Eviction,
    cause::LossCause,
    epoch::EpochReply,
    partition::{ClaimVerdict, Preconditions},
};
use redis::{Cmd, Value};

use super::{Monitor, replies::parse_epoch};
use crate::store::{
    StoreError, backend::redis::partition::Partition, checks::suspension::SuspendReason,
};

impl Monitor {
    /// Compares the `epoch` that a claim read after it was written with the one in `preconditions`,
    /// which is from the last poll. Quarantines the partition if that shows a loss. `epoch` is
    /// `None` if the pipeline had no reply for it.
    ///
    /// # Errors
    /// Returns `UnsafeClaim` if the partition has lost data, or `Indeterminate` if the epoch could
    /// not be read.
    pub(crate) fn confirm_claim(
        &self,
        partition: &Partition,
        preconditions: Preconditions,
        epoch: Option<&Value>,
    ) -> Result<(), StoreError> {
        let epoch = epoch.map_or(EpochReply::Unreadable, parse_epoch);

        match preconditions.check(epoch) {
            ClaimVerdict::Safe => Ok(()),
            ClaimVerdict::Unsafe(cause) => {
                // Unlike `quarantine_locally`, this does not make the next poll report the loss to
                // other instances, because one of them may have replaced the epoch to report it.
                let duration = self.router.settings.quarantine;
                self.state(partition)
                    .record_unsafe_claim(cause, duration, self.now());
                Err(StoreError::UnsafeClaim(SuspendReason::DataLoss))
            }
            ClaimVerdict::Indeterminate => Err(StoreError::Indeterminate(
                "failed to read the epoch after the claim".into(),
            )),
        }
    }

    /// Starts a quarantine, because the holder of a claim has found its record missing.
    pub(crate) async fn report_missing_record(&self, partition: &Partition) {
        // With `store.allow_eviction`, the claim may have been evicted, which the operator accepts.
        // If the database was flushed instead, the epoch is gone too, and a poll finds that.
        if self.eviction() == Eviction::Allowed {
            return;
        }

        // A loss of the whole partition explains the missing record, so only that partition is
        // quarantined. Otherwise the cause is unknown and may affect all partitions of the primary.
        let is_partition_lost = self.is_partition_lost(partition).await;
        let suspects = match self.router.primary_of(partition) {
            Some(primary) if !is_partition_lost => primary.partitions,
            Some(_) | None => vec![partition],
        };
        self.quarantine_locally(&suspects, LossCause::RecordMissing);
    }

    /// Returns whether the partition is quarantined already, or Redis no longer has the epoch that
    /// this instance knows. A read that fails counts as no evidence of a loss.
    async fn is_partition_lost(&self, partition: &Partition) -> bool {
        let route = self.router.route(&partition.prefix);
        let reply = route.command::<Value>(Cmd::get(&partition.epoch_key)).await;

        let stored = reply.as_ref().ok().map(parse_epoch);
        self.state(partition).is_lost(stored, self.now())
    }
}
