//! Remembers this instance's recent claims, to check that their records survive a reconnect.
//!
//! A new connection may lead to a restarted or promoted Redis server that lacks the newest writes.
//! The Redis monitor detects most such losses with a [`counter`](super::counter) that it raises
//! once per second. To detect the loss of a claim that was written after the counter, it takes
//! these steps:
//!
//! 1. It lists the claims that are [unverified](RecentClaims::unverified) on the new connection,
//!    and looks for the record of the newest one.
//! 2. If that record exists, the older claims have survived too, because Redis loses the newest
//!    writes first. They all become [verified](RecentClaims::set_verified) on the connection.
//! 3. If it is missing, [`RecentClaims::is_lost`] decides whether that is data loss. If not, the
//!    monitor forgets the claim and looks for the next older one.

use std::{collections::VecDeque, time::Duration};

use super::{
    ConnectionId,
    deletion::{Completed, Deletion, PURGE_MARKER_TTL},
};
use crate::idempotency::RecordId;

/// How many claims are remembered. Each primary is checked with the claims in its own partitions,
/// so this is large enough that each of the 64 partitions is likely to have one.
const MAX_CLAIMS: usize = 512;

/// Returns for how long a record certainly exists. Half the retention leaves a margin for delayed
/// replies and for drift of the Redis clock.
fn certain_lifetime(retention: Duration) -> Duration {
    retention / 2
}

#[derive(Debug)]
struct RecentClaim {
    id: RecordId,
    /// The last connection whose server is known to have received the claim. At first, that is the
    /// connection on which the claim was written.
    verified_on: ConnectionId,
    acknowledged_at: Duration,
    /// Until this time, Redis must have either the record or evidence of its
    /// [deletion](super::deletion). Afterwards both may have expired, so the claim is not checked.
    exists_until: Duration,
    /// Whether `exists_until` was moved to an earlier time, because the record was to be completed
    /// with a shorter retention than its claim had.
    is_shortened: bool,
}

/// The newest claims of this instance that Redis has acknowledged.
#[derive(Debug, Default)]
pub struct RecentClaims {
    /// The claims, oldest first.
    claims: VecDeque<RecentClaim>,
}

impl RecentClaims {
    /// Remembers a claim that was acknowledged on `connection`.
    pub fn add(
        &mut self,
        id: &RecordId,
        connection: ConnectionId,
        retention: Duration,
        now: Duration,
    ) {
        if self.claims.len() == MAX_CLAIMS {
            self.claims.pop_front();
        }

        // A purge leaves only a marker with this TTL as evidence. Once that has expired, a purged
        // record would look like a lost one.
        let lifetime = certain_lifetime(retention).min(PURGE_MARKER_TTL);
        self.claims.push_back(RecentClaim {
            id: *id,
            verified_on: connection,
            acknowledged_at: now,
            exists_until: now + lifetime,
            is_shortened: false,
        });
    }

    /// Notes that the record is about to be completed with this `retention`. On a route with
    /// `key.window`, a completed record has a shorter retention than its claim had.
    pub fn complete(&mut self, id: &RecordId, retention: Duration, now: Duration) {
        let Some(claim) = self.claims.iter_mut().rfind(|claim| claim.id == *id) else {
            return;
        };

        let exists_until = now.saturating_add(certain_lifetime(retention));
        if exists_until < claim.exists_until {
            claim.exists_until = exists_until;
            claim.is_shortened = true;
        }
    }

    /// Returns whether the record may have expired because a completion shortened its retention.
    ///
    /// The backend asks this before it reports that a write found no record. A completion whose
    /// reply was lost is sent again. If the first attempt was applied and the short retention has
    /// passed, the second attempt finds no record, although Redis has lost nothing.
    #[must_use]
    pub fn may_have_expired(&self, id: &RecordId, now: Duration) -> bool {
        let newest = self.claims.iter().rfind(|claim| claim.id == *id);
        newest.is_some_and(|claim| claim.is_shortened && claim.exists_until <= now)
    }

    /// Forgets the claims on a record that was deleted, or that this instance is about to delete.
    pub fn forget(&mut self, id: &RecordId) {
        self.forget_where(|claimed| claimed == id);
    }

    /// Forgets the claims on the records that match `predicate`.
    pub fn forget_where(&mut self, predicate: impl Fn(&RecordId) -> bool) {
        self.claims.retain(|claim| !predicate(&claim.id));
    }

    fn unverified_claims(
        &self,
        connection: ConnectionId,
        now: Duration,
    ) -> impl Iterator<Item = &RecentClaim> {
        self.claims
            .iter()
            .rev()
            .filter(move |claim| claim.verified_on != connection && now < claim.exists_until)
    }

    /// Returns the records that must exist but have not been verified on `connection`, newest
    /// first.
    pub fn unverified(&self, connection: ConnectionId, now: Duration) -> Vec<RecordId> {
        self.unverified_claims(connection, now)
            .map(|claim| claim.id)
            .collect()
    }

    /// Notes that the server behind `connection` has not lost the claims on `ids`.
    pub fn set_verified(&mut self, ids: &[RecordId], connection: ConnectionId) {
        for claim in &mut self.claims {
            if ids.contains(&claim.id) {
                claim.verified_on = connection;
            }
        }
    }

    /// Returns whether Redis has lost the record `id`, which was found missing on `connection`.
    /// `deletion` is the evidence in Redis that an operator has deleted it instead.
    #[must_use]
    pub fn is_lost(
        &self,
        id: &RecordId,
        connection: ConnectionId,
        deletion: Deletion,
        now: Duration,
    ) -> bool {
        let mut unverified = self.unverified_claims(connection, now);
        let Some(claim) = unverified.find(|claim| claim.id == *id) else {
            // The record is no longer expected. For example, this instance released the claim while
            // the monitor was reading from Redis, or `exists_until` has passed.
            return false;
        };

        // A purge deletes only completed records, so it can explain the missing record only if it
        // came after the completion. The time of the completion is not known here, so any purge
        // since the claim counts.
        let claim_age = now.saturating_sub(claim.acknowledged_at);
        !deletion.explains(Completed::Within(claim_age))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const DAY: Duration = Duration::from_secs(24 * 3600);
    const NOW: Duration = Duration::from_secs(100);
    const OLD: RecordId = RecordId([1; 32]);
    const NEW: RecordId = RecordId([2; 32]);

    const FIRST: ConnectionId = 1;
    const LATER: ConnectionId = 2;
    const LATEST: ConnectionId = 3;

    /// Returns claims on `ids` that were acknowledged on the first connection at `NOW`.
    fn claims_on(ids: &[RecordId], retention: Duration) -> RecentClaims {
        let mut claims = RecentClaims::default();
        for id in ids {
            claims.add(id, FIRST, retention, NOW);
        }
        claims
    }

    #[test]
    fn skipped_claim_stays_unverified() {
        let mut claims = claims_on(&[OLD, NEW], DAY);
        assert_eq!(claims.unverified(FIRST, NOW), []);
        assert_eq!(claims.unverified(LATER, NOW), [NEW, OLD]);

        // The monitor skips `NEW`, as it does if that claim is on another primary.
        claims.set_verified(&[OLD], LATER);

        assert_eq!(claims.unverified(LATER, NOW), [NEW]);
        assert_eq!(claims.unverified(LATEST, NOW), [NEW, OLD]);
    }

    #[test]
    fn expired_and_released_claims_need_not_exist() {
        let mut claims = claims_on(&[OLD], Duration::ZERO);
        claims.add(&NEW, FIRST, DAY, NOW);

        claims.forget(&NEW);

        assert_eq!(claims.unverified(LATER, NOW), []);
    }

    #[test]
    fn only_the_named_claim_is_forgotten() {
        let mut claims = claims_on(&[OLD, NEW], DAY);

        claims.forget(&NEW);

        assert_eq!(claims.unverified(LATER, NOW), [OLD]);
    }

    #[test]
    fn claim_must_exist_for_half_its_retention_but_no_longer_than_a_purge_marker() {
        for (retention, lifetime) in [(DAY, DAY / 2), (100 * DAY, PURGE_MARKER_TTL)] {
            let claims = claims_on(&[OLD], retention);
            let end = NOW + lifetime;

            assert_eq!(claims.unverified(LATER, end - SECOND), [OLD]);
            assert_eq!(claims.unverified(LATER, end), []);
            assert_eq!(claims.unverified(LATER, end + SECOND), []);
        }
    }

    #[test]
    fn oldest_claim_makes_room_for_a_new_one() {
        let mut claims = claims_on(&[OLD], DAY);
        for _ in 1..MAX_CLAIMS {
            claims.add(&NEW, FIRST, DAY, NOW);
        }
        assert_eq!(claims.unverified(LATER, NOW).last(), Some(&OLD));

        claims.add(&NEW, FIRST, DAY, NOW);

        assert_eq!(claims.unverified(LATER, NOW), [NEW; MAX_CLAIMS]);
    }

    #[test]
    fn record_completed_with_a_shorter_retention_may_expire() {
        let mut claims = claims_on(&[OLD, NEW], DAY);

        claims.complete(&OLD, DAY, NOW);
        claims.complete(&NEW, Duration::ZERO, NOW);

        assert_eq!(claims.unverified(LATER, NOW), [OLD]);
        assert!(!claims.may_have_expired(&OLD, NOW));
        assert!(claims.may_have_expired(&NEW, NOW));
    }

    #[test]
    fn completed_record_may_expire_after_half_its_new_retention() {
        let mut claims = claims_on(&[OLD], DAY);

        claims.complete(&OLD, 10 * SECOND, NOW);

        assert!(!claims.may_have_expired(&OLD, NOW + 4 * SECOND));
        assert!(claims.may_have_expired(&OLD, NOW + 5 * SECOND));
        assert!(!claims.may_have_expired(&NEW, NOW + 5 * SECOND));
    }

    #[test]
    fn completion_that_does_not_shorten_the_retention_explains_no_expiry() {
        for retention in [DAY, 2 * DAY, Duration::MAX] {
            let mut claims = claims_on(&[OLD], DAY);

            claims.complete(&OLD, retention, NOW);

            assert!(
                !claims.may_have_expired(&OLD, NOW + 9 * DAY),
                "{retention:?}"
            );
        }
    }

    #[test]
    fn completion_belongs_to_the_latest_claim_on_a_record() {
        let mut claims = claims_on(&[OLD, OLD], DAY);

        claims.complete(&OLD, Duration::ZERO, NOW);
        assert!(claims.may_have_expired(&OLD, NOW));

        claims.add(&OLD, FIRST, DAY, NOW);
        assert!(!claims.may_have_expired(&OLD, NOW));
    }

    #[test]
    fn claim_that_was_written_on_the_same_connection_is_not_checked() {
        let claims = claims_on(&[OLD], DAY);

        assert!(!claims.is_lost(&OLD, FIRST, Deletion::default(), NOW));
        assert!(claims.is_lost(&OLD, LATER, Deletion::default(), NOW));
    }

    #[test]
    fn untracked_record_is_not_lost() {
        let claims = claims_on(&[OLD], DAY);

        assert!(!claims.is_lost(&NEW, LATER, Deletion::default(), NOW));
    }

    #[test]
    fn missing_claim_is_lost_unless_a_purge_followed_it() {
        let claims = claims_on(&[OLD], DAY);
        let ten_seconds_later = NOW + 10 * SECOND;

        for (secs_since_purge, expected) in [(10, false), (11, true)] {
            let deletion = Deletion {
                has_tombstone: false,
                since_purge: Some(secs_since_purge * SECOND),
            };

            let is_lost = claims.is_lost(&OLD, LATER, deletion, ten_seconds_later);

            assert_eq!(is_lost, expected, "{deletion:?}");
        }
    }
}
