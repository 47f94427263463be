//! A claim that someone else ended stays ended, whichever instance its holder uses.

use oncegate::internal::store::{Backend, Change, MemoryBackend};
use oncegate_core::idempotency::{Disposition, State, StoredResponse, WriteKind};
use tokio::join;

use super::*;

store_tests! {
    holder_does_not_recreate_a_released_claim,
    holder_does_not_recreate_a_claim_that_was_taken_over,
    cancellation_does_not_recreate_a_missing_claim,
    each_of_several_releases_is_remembered,
    refused_release_leaves_no_tombstone,
    release_and_renewal_are_mutually_exclusive,
    purge_deletes_only_the_completed_record_with_its_token,
    settings_are_replaced_by_compare_and_swap,
}

store_tests!(
    cluster: each_of_several_releases_is_remembered,
    purge_deletes_only_the_completed_record_with_its_token
);

const GONE: SwapResult = SwapResult::Conflict { current: None };

/// Releases a running claim as an operator does, in two swaps.
async fn force_release(operator: &Store, claim: &Claim) {
    let expired = Write::MarkUnknown(claim.record(State::Claimed).with_lease_expired());
    expect_applied(
        operator
            .swap(&claim.id, Expect::HeldBy(claim.token), &expired)
            .await,
    );
    expect_applied(
        operator
            .swap(
                &claim.id,
                Expect::OutcomeUnknown(claim.token),
                &Write::Delete,
            )
            .await,
    );
}

async fn assert_not_recreated(holder: &Store, claim: &Claim) {
    for write in [claim.renew(), mark_unknown(claim)] {
        let swapped = holder
            .swap(&claim.id, Expect::HeldBy(claim.token), &write)
            .await
            .unwrap();
        assert_eq!(swapped, GONE, "a released claim was recreated");
    }
    assert_eq!(holder.read(&claim.id).await.unwrap(), None);
}

async fn holder_does_not_recreate_a_released_claim(store: Instances) {
    let ([holder, operator], mine) = (store.both(), claim(1, 1));
    expect_applied(holder.swap(&mine.id, Expect::Absent, &mine.acquire()).await);

    force_release(operator, &mine).await;
    assert_not_recreated(holder, &mine).await;

    // A late response is the real outcome, so it is still stored.
    let late = holder
        .swap(
            &mine.id,
            Expect::HeldBy(mine.token),
            &complete(&mine, "paid"),
        )
        .await;
    assert_eq!(late.unwrap(), SwapResult::Recreated);
    assert_eq!(
        operator.read(&mine.id).await.unwrap().unwrap().record.state,
        State::Completed(stored_response("paid"))
    );
}

async fn cancellation_does_not_recreate_a_missing_claim(store: Instances) {
    let [holder, operator] = store.both();
    let lost = claim(1, 1);
    let released = claim(2, 1);
    expect_applied(
        holder
            .swap(&released.id, Expect::Absent, &released.acquire())
            .await,
    );
    force_release(operator, &released).await;

    for claim in [lost, released] {
        let cancel = claim.finish(Disposition::Complete(StoredResponse::cancellation()));
        let swapped = holder
            .swap(&claim.id, Expect::HeldBy(claim.token), &cancel)
            .await;
        assert_eq!(swapped.unwrap(), GONE);
        assert_eq!(operator.read(&claim.id).await.unwrap(), None);
    }
}

async fn holder_does_not_recreate_a_claim_that_was_taken_over(store: Instances) {
    let ([holder, other], old, new) = (store.both(), claim(1, 1), claim(1, 2));
    expect_applied(holder.swap(&old.id, Expect::Absent, &old.acquire()).await);
    expect_applied(
        holder
            .swap(&old.id, Expect::HeldBy(old.token), &mark_unknown(&old))
            .await,
    );

    expect_applied(
        other
            .swap(&new.id, Expect::OutcomeUnknown(old.token), &new.acquire())
            .await,
    );
    expect_applied(
        other
            .swap(&new.id, Expect::HeldBy(new.token), &Write::Delete)
            .await,
    );
    assert_not_recreated(holder, &old).await;

    // The tombstone is for that token only.
    assert_eq!(
        other
            .swap(&new.id, Expect::HeldBy(new.token), &new.renew())
            .await
            .unwrap(),
        SwapResult::Recreated
    );
}

async fn each_of_several_releases_is_remembered(store: Instances) {
    let ([holder, operator], claims) = (store.both(), [claim(1, 1), claim(1, 2), claim(1, 3)]);
    for mine in &claims {
        expect_applied(holder.swap(&mine.id, Expect::Absent, &mine.acquire()).await);
        force_release(operator, mine).await;
        // A second operator releases the same record.
        assert_eq!(
            store
                .swap(&mine.id, Expect::OutcomeUnknown(mine.token), &Write::Delete)
                .await
                .unwrap(),
            GONE
        );
    }
    for mine in &claims {
        assert_not_recreated(holder, mine).await;
    }
}

async fn refused_release_leaves_no_tombstone(store: Instances) {
    let ([holder, operator], mine) = (store.both(), claim(1, 1));
    expect_applied(holder.swap(&mine.id, Expect::Absent, &mine.acquire()).await);
    expect_conflict(
        operator
            .swap(&mine.id, Expect::OutcomeUnknown(mine.token), &Write::Delete)
            .await,
    )
    .unwrap();

    expect_applied(
        holder
            .swap(&mine.id, Expect::HeldBy(mine.token), &Write::Delete)
            .await,
    );
    assert_eq!(
        holder
            .swap(&mine.id, Expect::HeldBy(mine.token), &mine.renew())
            .await
            .unwrap(),
        SwapResult::Recreated
    );
}

async fn release_and_renewal_are_mutually_exclusive(store: Instances) {
    let [holder, operator] = store.both();

    for mine in (0..100).map(|number| claim(number, 1)) {
        expect_applied(holder.swap(&mine.id, Expect::Absent, &mine.acquire()).await);
        let (held, renewal) = (Expect::HeldBy(mine.token), mine.renew());
        let (released, first, second) = join!(
            operator.swap(&mine.id, Expect::AnyState(mine.token), &Write::Delete),
            holder.swap(&mine.id, held, &renewal),
            holder.swap(&mine.id, held, &renewal),
        );
        expect_applied(released);
        assert!(
            [first, second]
                .into_iter()
                .all(|renewed| renewed.unwrap() != SwapResult::Recreated)
        );
        assert_eq!(holder.read(&mine.id).await.unwrap(), None);
    }
}

async fn purge_deletes_only_the_completed_record_with_its_token(store: Instances) {
    let mine = claim(1, 1);
    assert!(!store.purge(&mine.id, mine.token).await.unwrap());

    for (expect, write) in [
        (Expect::Absent, mine.acquire()),
        (Expect::HeldBy(mine.token), mark_unknown(&mine)),
    ] {
        expect_applied(store.swap(&mine.id, expect, &write).await);
        assert!(
            !store.purge(&mine.id, mine.token).await.unwrap(),
            "{write:?}"
        );
    }

    expect_applied(
        store
            .swap(
                &mine.id,
                Expect::HeldBy(mine.token),
                &complete(&mine, "paid"),
            )
            .await,
    );
    assert!(!store.purge(&mine.id, token(2)).await.unwrap());
    assert!(store.purge(&mine.id, mine.token).await.unwrap());
    assert_eq!(store.read(&mine.id).await.unwrap(), None);
}

async fn settings_are_replaced_by_compare_and_swap(store: Instances) {
    for (expected, new, stored) in [
        (None, None, None),
        (Some("a"), Some("b"), None),
        (None, Some("a"), Some("a")),
        (None, Some("b"), Some("a")),
        (Some("b"), Some("c"), Some("a")),
        (Some("a"), None, Some("a")),
        (Some("a"), Some("b"), Some("b")),
        (None, None, Some("b")),
    ] {
        let found = store
            .swap_settings(expected.map(str::as_bytes), new.map(str::as_bytes))
            .await
            .unwrap();
        assert_eq!(found, stored.map(Bytes::from), "{expected:?} to {new:?}");
    }
}

/// Shows that the suite detects this defect: the release through the second instance leaves no
/// shared tombstone.
#[tokio::test]
#[should_panic(expected = "a released claim was recreated")]
async fn suite_fails_a_backend_that_does_not_share_tombstones() {
    let shared = Arc::new(MemoryBackend::default());
    let instance = || {
        intercepted(Arc::clone(&shared), |backend, id, when, change| {
            // The memory backend uses the kind only to decide on a tombstone.
            Box::pin(async move {
                backend
                    .write(
                        id,
                        when,
                        &Change {
                            kind: WriteKind::Purge,
                            ..change.clone()
                        },
                    )
                    .await
            })
        })
    };

    holder_does_not_recreate_a_released_claim(Instances::new(instance(), instance())).await;
}
