//! Detects data loss through this instance's own claims.
//!
//! Between two polls, a request can find a loss in two ways:
//!
//! - Each new claim reads its partition's epoch after it is written. If that is not the epoch that
//!   the last poll found, the partition has lost data since that poll.
//! - The holder of a claim finds its record missing in a later write.
//!
//! After a reconnect, a poll also looks for the newest claims that are not yet verified on the new
//! connection. See [`oncegate_core::data_loss::recent_claims`].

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
                // The claim may have read a new epoch because another instance has reported the
                // loss already. After this call, the next poll therefore reports it only if Redis
                // shows no report. After `quarantine_locally`, it would always do so.
                let length = self.router.settings.quarantine;
                self.state(partition)
                    .record_unsafe_claim(cause, length, self.now());
                Err(StoreError::UnsafeClaim(SuspendReason::DataLoss))
            }
            ClaimVerdict::Indeterminate => Err(StoreError::Indeterminate(
                "failed to read the epoch after the claim".into(),
            )),
        }
    }

    /// Starts a quarantine, because the holder of a claim has found its record missing. Does
    /// nothing with `store.allow_eviction`.
    pub(crate) async fn report_missing_record(&self, partition: &Partition) {
        // The record may have been evicted, which the operator accepts. If the database was flushed
        // instead, the epoch is gone too, and a poll finds that.
        if self.eviction() == Eviction::Allowed {
            return;
        }

        // If this partition is known to have lost data, that explains the missing record.
        // Otherwise the cause is unknown, and may affect every partition of its primary.
        let is_explained = self.has_evidence_of_loss(partition).await;
        let suspects = match self.router.primary_of(partition) {
            Some(primary) if !is_explained => primary.partitions,
            Some(_) | None => vec![partition],
        };
        self.quarantine_locally(&suspects, LossCause::RecordMissing);
    }

    /// Returns whether the partition is quarantined already, or no longer has the epoch that the
    /// last poll found. If the read of the epoch fails, only a quarantine counts.
    async fn has_evidence_of_loss(&self, partition: &Partition) -> bool {
        let route = self.router.route(&partition.prefix);
        let reply = route.command::<Value>(Cmd::get(&partition.epoch_key)).await;

        let stored = reply.as_ref().ok().map(parse_epoch);
        self.state(partition).is_lost(stored, self.now())
    }
}
