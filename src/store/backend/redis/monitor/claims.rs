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

use std::time::Duration;

use oncegate_core::{
    data_loss::{
        ConnectionId, Eviction,
        cause::LossCause,
        epoch::EpochReply,
        partition::{ClaimVerdict, Preconditions},
    },
    idempotency::RecordId,
};
use redis::{Cmd, Value};

use super::{Monitor, replies::parse_epoch};
use crate::store::{
    StoreError,
    backend::redis::{
        partition::Partition,
        record::{PTTL_MISSING, RecordKey},
    },
    checks::suspension::SuspendReason,
};

/// The most claims that one poll looks up. It needs several only if the newest ones are missing for
/// a harmless reason, such as an operator's deletion.
const MAX_CLAIMS_PER_POLL: usize = 24;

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
        let sender = self.router.sender(&partition.prefix);
        let reply = sender
            .command::<Value>(Cmd::get(&partition.epoch_key))
            .await;

        let stored = reply.as_ref().ok().map(parse_epoch);
        self.state(partition).is_lost(stored, self.now())
    }

    /// Tracks a claim that `connection` and the required replicas have acknowledged. From now on, a
    /// primary that lacks it has lost data.
    pub(crate) fn track_claim(&self, id: &RecordId, connection: ConnectionId, retention: Duration) {
        self.recent_claims
            .lock()
            .add(id, connection, retention, self.now());
    }

    /// Notes that this instance is about to complete a record with this `retention`, so that its
    /// expiry is not taken for a loss. On a route with `key.window`, a completed record expires
    /// earlier than its claim would have.
    pub(crate) fn expect_completion(&self, id: &RecordId, retention: Duration) {
        self.recent_claims
            .lock()
            .complete(id, retention, self.now());
    }

    /// Stops tracking a record that this instance is about to delete, so that its absence is not
    /// taken for a loss.
    pub(crate) fn expect_deletion(&self, id: &RecordId) {
        self.recent_claims.lock().forget(id);
    }

    /// Returns whether the record may have expired under the shorter retention that was given to
    /// [`Self::expect_completion`].
    ///
    /// A completion whose reply was lost is sent again. If the first attempt was applied and that
    /// retention has passed, the second finds no record, although Redis has lost nothing.
    pub(crate) fn may_have_expired(&self, id: &RecordId) -> bool {
        self.recent_claims.lock().may_have_expired(id, self.now())
    }

    /// Returns whether Redis has lost a tracked claim in `partitions` that is not yet verified on
    /// `connection`. The search starts at the newest claim, and ends at the first one that exists
    /// or is lost. It gives up with `false` after [`MAX_CLAIMS_PER_POLL`] claims.
    ///
    /// With `store.allow_eviction`, the result is always `false`, because a missing claim may have
    /// been evicted.
    pub(super) async fn search_for_lost_claim(
        &self,
        partitions: &[&Partition],
        connection: ConnectionId,
    ) -> Result<bool, StoreError> {
        if self.eviction() == Eviction::Allowed {
            return Ok(false);
        }

        let newest_first = self.unverified_claims(partitions, connection);
        for (index, id) in newest_first.iter().enumerate().take(MAX_CLAIMS_PER_POLL) {
            let key = RecordKey::new(&self.router, id);
            // A command from this sender fails if `connection` no longer serves the partition.
            let sender = || self.sender_on(key.partition, connection);

            let pttl: i64 = sender().command(Cmd::pttl(&key.name)).await?;
            let exists = pttl != PTTL_MISSING;
            if exists {
                // Redis loses the newest writes first, so the older claims exist too.
                let this_and_older = &newest_first[index..];
                self.recent_claims
                    .lock()
                    .set_verified(this_and_older, connection);
                return Ok(false);
            }

            // `is_lost` accepts three harmless reasons: an operator has deleted the record, which
            // leaves evidence in Redis; this instance has just released it; or it may have expired.
            let deletion_evidence = key.read_deletion(sender()).await?;
            let mut claims = self.recent_claims.lock();
            if claims.is_lost(id, connection, deletion_evidence, self.now()) {
                return Ok(true);
            }

            // A harmless absence shows nothing about the older claims, so the search continues.
            claims.forget(id);
        }

        Ok(false)
    }

    fn unverified_claims(
        &self,
        partitions: &[&Partition],
        connection: ConnectionId,
    ) -> Vec<RecordId> {
        let mut ids = self.recent_claims.lock().unverified(connection, self.now());
        ids.retain(|id| {
            let number = Partition::number_of(id);
            partitions
                .iter()
                .any(|partition| partition.number == number)
        });
        ids
    }
}
