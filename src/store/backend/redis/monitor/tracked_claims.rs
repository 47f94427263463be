//! *Tracks* (remembers) this instance's latest claims, to detect that Redis has lost one.
//!
//! A new connection may lead to a restarted or promoted server that lacks the newest writes. A
//! *poll*, the monitor's check of that server, therefore looks for the record of the newest tracked
//! claim. If it is missing without a harmless reason, Redis has lost data.
//! [`oncegate_core::data_loss::recent_claims`] has the details.
//!
//! A poll skips the claims that are *verified* on its connection. Those are the claims that were
//! written on it, and those that an earlier poll on it has shown to exist.

use std::time::Duration;

use oncegate_core::{
    data_loss::{ConnectionId, Eviction},
    idempotency::RecordId,
};
use redis::Cmd;

use super::Monitor;
use crate::store::{
    StoreError,
    backend::redis::{
        partition::Partition,
        record::{PTTL_MISSING, RecordKey},
    },
};

/// The most claims that one poll looks up. It needs several only if the newest ones are missing for
/// a harmless reason, such as an operator's deletion.
const MAX_CLAIMS_PER_POLL: usize = 24;

impl Monitor {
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
            // A command on this route fails if the partition is no longer served by `connection`.
            let route = || self.route_on(key.partition, connection);

            let pttl: i64 = route().command(Cmd::pttl(&key.name)).await?;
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
            let deletion_evidence = key.read_deletion(route()).await?;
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
