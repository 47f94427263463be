//! Tracks this instance's recent claims. If the latest is missing after a reconnect or failover,
//! Redis lost data. A `connection` is the ID of a node's connections, which changes on every
//! reconnect. A claim is *verified* on a connection if it was written there, or if the monitor has
//! since found that it was not lost.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use oncegate_core::idempotency::RecordId;

use crate::store::backend::redis::record::PURGE_MARKER_TTL;

/// Enough to include a claim in every partition.
const MAX_CLAIMS: usize = 512;

#[derive(Debug, Default)]
pub(crate) struct RecentClaims {
    /// Oldest first.
    claims: VecDeque<RecentClaim>,
}

#[derive(Debug)]
struct RecentClaim {
    id: RecordId,
    /// The connection on which the claim was written or last verified.
    connection: u64,
    acknowledged_at: Instant,
    /// The record cannot expire before this time, and neither can a tombstone or purge marker left
    /// by its deletion.
    exists_until: Instant,
    /// Whether a completion with a shorter retention than the claim's has been sent.
    is_shortened: bool,
}

impl RecentClaims {
    /// Tracks a claim that was acknowledged on `connection`.
    pub(crate) fn add(&mut self, id: &RecordId, connection: u64, retention: Duration) {
        if self.claims.len() == MAX_CLAIMS {
            self.claims.pop_front();
        }
        let now = Instant::now();
        // Half the retention leaves a margin for delayed replies and for drift of the Redis clock.
        let exists_until = now + (retention / 2).min(PURGE_MARKER_TTL);
        self.claims.push_back(RecentClaim {
            id: *id,
            connection,
            acknowledged_at: now,
            exists_until,
            is_shortened: false,
        });
    }

    /// Notes that the record is about to be completed. With `key.window`, that shortens its
    /// retention.
    pub(crate) fn complete(&mut self, id: &RecordId, retention: Duration) {
        if let Some(claim) = self.claims.iter_mut().rev().find(|claim| claim.id == *id)
            && let Some(exists_until) = Instant::now().checked_add(retention / 2)
            && exists_until < claim.exists_until
        {
            (claim.exists_until, claim.is_shortened) = (exists_until, true);
        }
    }

    /// Returns whether an earlier attempt to complete the record may have been applied and have
    /// expired since.
    pub(crate) fn may_have_expired(&self, id: &RecordId) -> bool {
        let claim = self.claims.iter().rev().find(|claim| claim.id == *id);
        claim.is_some_and(|claim| claim.is_shortened && claim.exists_until <= Instant::now())
    }

    /// Stops tracking a record that this instance is about to delete.
    pub(crate) fn release(&mut self, id: &RecordId) {
        self.remove(|claimed| claimed == id);
    }

    pub(super) fn remove(&mut self, predicate: impl Fn(&RecordId) -> bool) {
        self.claims.retain(|claim| !predicate(&claim.id));
    }

    /// Returns the claims whose records must exist but have not been verified on `connection`,
    /// newest first.
    pub(super) fn unverified(&self, connection: u64) -> Vec<RecordId> {
        self.expected(connection).map(|claim| claim.id).collect()
    }

    /// Returns the time since the latest claim on `id`, if it is still among the
    /// [unverified](Self::unverified) ones.
    pub(super) fn age(&self, id: &RecordId, connection: u64) -> Option<Duration> {
        self.expected(connection)
            .find(|claim| claim.id == *id)
            .map(|claim| claim.acknowledged_at.elapsed())
    }

    fn expected(&self, connection: u64) -> impl Iterator<Item = &RecentClaim> {
        let now = Instant::now();
        self.claims
            .iter()
            .rev()
            .filter(move |claim| claim.connection != connection && now < claim.exists_until)
    }

    pub(super) fn set_verified(&mut self, ids: &[RecordId], connection: u64) {
        for claim in self
            .claims
            .iter_mut()
            .filter(|claim| ids.contains(&claim.id))
        {
            claim.connection = connection;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Duration = Duration::from_secs(24 * 3600);
    const OLD: RecordId = RecordId([1; 32]);
    const NEW: RecordId = RecordId([2; 32]);

    #[test]
    fn skipped_claim_stays_unverified() {
        let mut claims = RecentClaims::default();
        claims.add(&OLD, 1, DAY);
        claims.add(&NEW, 1, DAY);
        assert_eq!(
            (claims.unverified(1), claims.unverified(2)),
            (vec![], vec![NEW, OLD])
        );
        claims.set_verified(&[OLD], 2);
        assert_eq!(
            (claims.unverified(2), claims.unverified(3)),
            (vec![NEW], vec![NEW, OLD])
        );
    }

    #[test]
    fn expired_and_released_claims_need_not_exist() {
        let mut claims = RecentClaims::default();
        claims.add(&OLD, 1, Duration::ZERO);
        claims.add(&NEW, 1, DAY);
        claims.release(&NEW);
        assert_eq!(claims.unverified(2), []);
    }

    #[test]
    fn record_completed_with_a_shorter_retention_may_expire() {
        let mut claims = RecentClaims::default();
        for (id, retention) in [(OLD, DAY), (NEW, Duration::ZERO)] {
            claims.add(&id, 1, DAY);
            claims.complete(&id, retention);
        }
        assert_eq!(claims.unverified(2), [OLD]);
        assert_eq!(
            [claims.may_have_expired(&OLD), claims.may_have_expired(&NEW)],
            [false, true]
        );
    }

    #[test]
    fn age_ignores_a_claim_on_the_connection_being_verified() {
        let mut claims = RecentClaims::default();
        claims.add(&OLD, 2, DAY);
        assert_eq!(
            (claims.age(&OLD, 2).is_some(), claims.age(&OLD, 3).is_some()),
            (false, true)
        );
    }
}
