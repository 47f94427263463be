//! Tests for the selection of claims to verify.

use super::*;

const DAY: Duration = Duration::from_secs(24 * 3600);
const OLD: RecordId = RecordId([1; 32]);
const NEW: RecordId = RecordId([2; 32]);

#[test]
fn skipped_claim_stays_unverified() {
    let mut claims = RecentClaims::default();
    claims.add(&OLD, 1, DAY);
    claims.add(&NEW, 1, DAY);
    assert_eq!((claims.unverified(1), claims.unverified(2)), (vec![], vec![NEW, OLD]));
    claims.set_verified(&[OLD], 2);
    assert_eq!((claims.unverified(2), claims.unverified(3)), (vec![NEW], vec![NEW, OLD]));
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
    assert_eq!([claims.may_have_expired(&OLD), claims.may_have_expired(&NEW)], [false, true]);
}

#[test]
fn age_ignores_a_claim_on_the_connection_being_verified() {
    let mut claims = RecentClaims::default();
    claims.add(&OLD, 2, DAY);
    assert_eq!((claims.age(&OLD, 2).is_some(), claims.age(&OLD, 3).is_some()), (false, true));
}
