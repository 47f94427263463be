//! Concurrent swaps on one record: exactly one succeeds.

use oncegate_core::idempotency::State;
use tokio::{sync::Barrier, task::JoinSet};

use super::*;

store_tests! {
    one_of_many_concurrent_claims_succeeds,
    one_of_many_concurrent_takeovers_succeeds,
    completion_and_takeover_are_mutually_exclusive,
    concurrent_writes_to_many_records_are_all_stored,
}

const CONTENDERS: u8 = 50;
const ROUNDS: u64 = 10;

/// Starts all swaps simultaneously and returns their results in input order.
async fn race(store: &Instances, swaps: Vec<(RecordId, Expect, Write)>) -> Vec<SwapResult> {
    let start = Arc::new(Barrier::new(swaps.len()));
    let mut racing = JoinSet::new();
    for (index, (id, expect, write)) in swaps.into_iter().enumerate() {
        let (store, start) = (store.clone(), Arc::clone(&start));
        racing.spawn(async move {
            start.wait().await;
            (index, store.swap(&id, expect, &write).await.unwrap())
        });
    }
    let mut outcomes = racing.join_all().await;
    outcomes.sort_by_key(|(index, _)| *index);
    outcomes.into_iter().map(|(_, swapped)| swapped).collect()
}

/// Asserts that exactly one swap succeeded and that all others returned its claim. Returns that
/// claim.
#[track_caller]
fn only_winner(number: u64, outcomes: &[SwapResult]) -> Claim {
    let winners: Vec<usize> = (0..outcomes.len())
        .filter(|&index| outcomes[index] == SwapResult::Applied)
        .collect();
    assert_eq!(winners.len(), 1, "{outcomes:?}");
    let winner = claim(number, u8::try_from(winners[0]).unwrap() + 1);
    for swapped in outcomes
        .iter()
        .filter(|swapped| **swapped != SwapResult::Applied)
    {
        let SwapResult::Conflict {
            current: Some(stored),
        } = swapped
        else {
            panic!("{swapped:?}")
        };
        assert_eq!(stored.record, winner.record(State::Claimed));
    }
    winner
}

async fn one_of_many_concurrent_claims_succeeds(store: Instances) {
    for number in 0..ROUNDS {
        let claims = (1..=CONTENDERS)
            .map(|owner| {
                (
                    record_id(number),
                    Expect::Absent,
                    claim(number, owner).acquire(),
                )
            })
            .collect();
        let winner = only_winner(number, &race(&store, claims).await);
        assert_eq!(
            store
                .read(&record_id(number))
                .await
                .unwrap()
                .unwrap()
                .record,
            winner.record(State::Claimed)
        );
    }
}

async fn one_of_many_concurrent_takeovers_succeeds(store: Instances) {
    for number in 0..ROUNDS {
        let old = claim(number, 200);
        expect_applied(store.swap(&old.id, Expect::Absent, &old.acquire()).await);
        expect_applied(
            store
                .swap(&old.id, Expect::HeldBy(old.token), &mark_unknown(&old))
                .await,
        );

        let claims = (1..=CONTENDERS)
            .map(|owner| {
                (
                    record_id(number),
                    Expect::OutcomeUnknown(old.token),
                    claim(number, owner).acquire(),
                )
            })
            .collect();
        only_winner(number, &race(&store, claims).await);
    }
}

async fn completion_and_takeover_are_mutually_exclusive(store: Instances) {
    for number in 0..ROUNDS * 2 {
        let (old, new) = (claim(number, 1), claim(number, 2));
        expect_applied(store.swap(&old.id, Expect::Absent, &old.acquire()).await);
        expect_applied(
            store
                .swap(&old.id, Expect::HeldBy(old.token), &mark_unknown(&old))
                .await,
        );

        let swaps = vec![
            (old.id, Expect::HeldBy(old.token), complete(&old, "late")),
            (old.id, Expect::OutcomeUnknown(old.token), new.acquire()),
        ];
        let outcomes = race(&store, swaps).await;
        let stored = store.read(&old.id).await.unwrap().unwrap().record;
        match (&outcomes[0], &outcomes[1]) {
            (SwapResult::Applied, SwapResult::Conflict { .. }) => {
                assert_eq!(stored.state, State::Completed(stored_response("late")))
            }
            (SwapResult::Conflict { .. }, SwapResult::Applied) => {
                assert_eq!(stored, new.record(State::Claimed))
            }
            both => panic!("{both:?}"),
        }
    }
}

async fn concurrent_writes_to_many_records_are_all_stored(store: Instances) {
    const RECORDS: u64 = 600;

    let claims = (0..RECORDS)
        .map(|number| {
            (
                record_id(number),
                Expect::Absent,
                claim(number, 1).acquire(),
            )
        })
        .collect();
    assert!(
        race(&store, claims)
            .await
            .iter()
            .all(|swapped| *swapped == SwapResult::Applied)
    );

    let completions = (0..RECORDS)
        .map(|number| {
            let mine = claim(number, 1);
            (
                record_id(number),
                Expect::HeldBy(mine.token),
                complete(&mine, number.to_string()),
            )
        })
        .collect();
    assert!(
        race(&store, completions)
            .await
            .iter()
            .all(|swapped| *swapped == SwapResult::Applied)
    );

    for number in 0..RECORDS {
        let stored = store.read(&record_id(number)).await.unwrap().unwrap();
        assert_eq!(
            stored.record.state,
            State::Completed(stored_response(number.to_string())),
            "record {number}"
        );
    }
}
