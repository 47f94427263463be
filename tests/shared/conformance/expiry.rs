//! Tests lease expiry and retention on every store.

use oncegate_core::idempotency::State;

use super::*;

store_tests! {
    settle_delay_starts_at_lease_expiry,
    expired_lease_is_unknown_and_not_free,
    owner_can_complete_after_lease_expiry,
    expired_lease_cannot_be_renewed,
    renewed_lease_does_not_expire,
    lease_expiry_is_recorded_once,
    record_is_deleted_after_retention,
    rejected_claim_does_not_extend_retention,
    repeated_completion_does_not_extend_retention,
    completion_restarts_retention,
}

/// Returns a claim whose lease expires after one millisecond.
fn short_lease_claim(number: u64, owner: u8) -> Claim {
    let mut claim = claim(number, owner);
    claim.request.lease = Duration::from_millis(1);
    claim
}

async fn wait_for_lease_expiry(store: &Instances, claim: &Claim) {
    poll_until(async || {
        store
            .read(&claim.id)
            .await
            .unwrap()
            .filter(StoredRecord::is_outcome_unknown)
    })
    .await;
}

async fn expired_lease_is_unknown_and_not_free(store: Instances) {
    let (old, new) = (short_lease_claim(1, 1), claim(1, 2));
    expect_applied(store.swap(&old.id, Expect::Absent, &old.acquire()).await);
    wait_for_lease_expiry(&store, &old).await;

    let stored =
        expect_conflict(store.swap(&new.id, Expect::Absent, &new.acquire()).await).unwrap();
    assert_eq!(stored.record, old.record(State::Claimed));
    assert!(stored.is_outcome_unknown());

    expect_applied(
        store
            .swap(&new.id, Expect::OutcomeUnknown(old.token), &new.acquire())
            .await,
    );
    expect_conflict(
        store
            .swap(&old.id, Expect::HeldBy(old.token), &complete(&old, "late"))
            .await,
    )
    .unwrap();
}

async fn settle_delay_starts_at_lease_expiry(store: Instances) {
    let settle = Duration::from_millis(300);

    let (old, new) = (short_lease_claim(1, 1), claim(1, 2));
    expect_applied(store.swap(&old.id, Expect::Absent, &old.acquire()).await);
    wait_for_lease_expiry(&store, &old).await;

    let take_over = async || {
        store
            .swap(
                &new.id,
                Expect::UnknownFor(old.token, settle),
                &new.acquire(),
            )
            .await
            .unwrap()
    };
    let mut rejections = 0;
    poll_until(async || match take_over().await {
        SwapResult::Applied => Some(()),
        SwapResult::Conflict { current: stored } => {
            let before = stored
                .expect("the claim still exists")
                .unknown_for()
                .expect("its lease has expired");
            assert!(before < settle, "refused at {before:?}");
            rejections += 1;
            None
        }
        SwapResult::Recreated => panic!("the record was unexpectedly recreated"),
    })
    .await;
    println!("refused {rejections} times");
}

async fn owner_can_complete_after_lease_expiry(store: Instances) {
    let mine = short_lease_claim(1, 1);

    expect_applied(store.swap(&mine.id, Expect::Absent, &mine.acquire()).await);
    wait_for_lease_expiry(&store, &mine).await;

    expect_applied(
        store
            .swap(
                &mine.id,
                Expect::HeldBy(mine.token),
                &complete(&mine, "late"),
            )
            .await,
    );

    let stored = store.read(&mine.id).await.unwrap().unwrap();
    assert_eq!(
        stored.record.state,
        State::Completed(stored_response("late"))
    );
    assert!(!stored.is_outcome_unknown());
}

async fn expired_lease_cannot_be_renewed(store: Instances) {
    let mine = short_lease_claim(1, 1);

    expect_applied(store.swap(&mine.id, Expect::Absent, &mine.acquire()).await);
    wait_for_lease_expiry(&store, &mine).await;

    assert!(
        expect_conflict(
            store
                .swap(&mine.id, Expect::HeldBy(mine.token), &mine.renew())
                .await
        )
        .unwrap()
        .is_outcome_unknown()
    );
}

async fn renewed_lease_does_not_expire(store: Instances) {
    // Renew frequently for longer than the lease. After a stall of a whole lease, start over with a
    // longer one.
    'attempts: for number in 0..6 {
        let lease = Duration::from_millis(500 << number);
        let mut mine = claim(number, 1);
        mine.request.lease = lease;
        let started = std::time::Instant::now();
        let mut last_sent = started;
        expect_applied(store.swap(&mine.id, Expect::Absent, &mine.acquire()).await);

        while last_sent - started < lease * 5 / 4 {
            tokio::time::sleep(lease / 20).await;
            let previous = std::mem::replace(&mut last_sent, std::time::Instant::now());
            let renewed = store
                .swap(&mine.id, Expect::HeldBy(mine.token), &mine.renew())
                .await;
            let stored = store.read(&mine.id).await.unwrap().unwrap();
            if previous.elapsed() >= lease {
                continue 'attempts;
            }
            expect_applied(renewed);
            assert!(!stored.is_outcome_unknown());
        }
        return;
    }
    panic!("the machine is too slow for this test");
}

async fn lease_expiry_is_recorded_once(store: Instances) {
    let mine = short_lease_claim(1, 1);

    expect_applied(store.swap(&mine.id, Expect::Absent, &mine.acquire()).await);
    wait_for_lease_expiry(&store, &mine).await;

    let mark_expired = || Write::MarkUnknown(mine.record(State::Claimed).with_lease_expired());
    expect_applied(
        store
            .swap(
                &mine.id,
                Expect::OutcomeUnknown(mine.token),
                &mark_expired(),
            )
            .await,
    );

    let stored = expect_conflict(
        store
            .swap(
                &mine.id,
                Expect::OutcomeUnknown(mine.token),
                &mark_expired(),
            )
            .await,
    )
    .unwrap();
    assert_eq!(
        stored.record.state,
        State::Unknown {
            reason: UnknownReason::LeaseExpired,
            response: None
        }
    );
}

async fn record_is_deleted_after_retention(store: Instances) {
    for number in 1..=3 {
        let mut mine = claim(number, 1);
        mine.request.retention = Duration::from_millis(500);
        expect_applied(store.swap(&mine.id, Expect::Absent, &mine.acquire()).await);

        // On a slow machine the claim may already have expired, in which case the write recreates
        // it.
        let assert_written = |swapped| {
            assert!(
                matches!(swapped, Ok(SwapResult::Applied | SwapResult::Recreated)),
                "{swapped:?}"
            )
        };
        match number {
            1 => {}
            2 => assert_written(
                store
                    .swap(
                        &mine.id,
                        Expect::HeldBy(mine.token),
                        &complete(&mine, "paid"),
                    )
                    .await,
            ),
            _ => assert_written(
                store
                    .swap(&mine.id, Expect::HeldBy(mine.token), &mark_unknown(&mine))
                    .await,
            ),
        }

        poll_until(async || store.read(&mine.id).await.unwrap().is_none().then_some(())).await;
        let next = claim(number, 2);
        expect_applied(store.swap(&next.id, Expect::Absent, &next.acquire()).await);
        assert_eq!(
            store.read(&next.id).await.unwrap().unwrap().record,
            next.record(State::Claimed)
        );
    }
}

/// Asserts that calling `access` repeatedly does not extend a completed record's retention.
///
/// `access` returns whether the record still existed. If not, the machine was too slow, and the
/// check restarts with a longer retention.
async fn assert_retention_not_extended(
    store: Instances,
    access: impl AsyncFn(&Instances, &Claim) -> bool,
) {
    'attempts: for number in 0..8 {
        let retention = Duration::from_millis(150 << number);
        let mut mine = claim(number, 1);
        mine.request.retention = retention;
        expect_applied(store.swap(&mine.id, Expect::Absent, &mine.acquire()).await);

        if store
            .swap(
                &mine.id,
                Expect::HeldBy(mine.token),
                &complete(&mine, "paid"),
            )
            .await
            .unwrap()
            != SwapResult::Applied
        {
            continue;
        }
        let completed = tokio::time::Instant::now();
        while completed.elapsed() < retention / 2 {
            if !access(&store, &mine).await {
                continue 'attempts;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }

        // If the last access had reset the retention, the record would exist for another half
        // period.
        tokio::time::sleep_until(completed + retention + Duration::from_millis(20)).await;
        assert_eq!(store.read(&mine.id).await.unwrap(), None);
        return;
    }
    panic!("the machine is too slow for this test");
}

async fn rejected_claim_does_not_extend_retention(store: Instances) {
    assert_retention_not_extended(store, async |store, mine| {
        let mut other = claim(99, 2);
        other.request.id = mine.id;
        matches!(
            store.swap(&mine.id, Expect::Absent, &other.acquire()).await,
            Ok(SwapResult::Conflict { current: Some(_) })
        )
    })
    .await;
}

async fn repeated_completion_does_not_extend_retention(store: Instances) {
    assert_retention_not_extended(store, async |store, mine| {
        let again = store
            .swap(
                &mine.id,
                Expect::HeldBy(mine.token),
                &complete(mine, "paid"),
            )
            .await;
        again.unwrap() == SwapResult::Applied
    })
    .await;
}

async fn completion_restarts_retention(store: Instances) {
    let mut short = claim(1, 1);
    short.request.retention = Duration::from_millis(200);
    let long = claim(1, 1);
    expect_applied(
        store
            .swap(&short.id, Expect::Absent, &short.acquire())
            .await,
    );

    // On a slow machine the claim may already have expired, in which case the completion recreates
    // it.
    let swapped = store
        .swap(
            &long.id,
            Expect::HeldBy(long.token),
            &complete(&long, "paid"),
        )
        .await
        .unwrap();
    assert!(matches!(
        swapped,
        SwapResult::Applied | SwapResult::Recreated
    ));

    tokio::time::sleep(Duration::from_millis(300)).await;
    let stored = store.read(&long.id).await.unwrap().unwrap();
    assert_eq!(
        stored.record.state,
        State::Completed(stored_response("paid"))
    );
}
