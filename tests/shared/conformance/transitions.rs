//! Tests every record state transition on every store.

use oncegate_core::idempotency::State;

use super::*;

store_tests! {
    takeover_waits_for_the_settle_delay,
    claim_on_absent_record_is_stored,
    second_claim_returns_the_existing_record,
    claim_on_completed_record_returns_its_age,
    repeated_claim_returns_its_own_record,
    response_is_stored_exactly,
    repeated_completion_changes_nothing,
    only_the_owner_can_change_an_active_claim,
    release_deletes_the_record,
    only_an_operator_can_delete_a_completed_record,
    verdict_replaces_or_deletes_only_the_completed_record_with_its_token,
    claim_that_ends_a_window_restores_the_completed_record,
    valid_record_is_not_deleted_as_unreadable,
    unknown_record_stores_the_upstream_response,
    renewal_does_not_revive_an_unknown_record,
    late_response_completes_an_unknown_record,
    takeover_fences_out_the_previous_owner,
    released_takeover_restores_the_unknown_record,
    lease_expiry_does_not_overwrite_an_unknown_reason,
    owner_recreates_a_lost_record,
    only_a_claim_or_its_owner_creates_a_record,
    records_are_independent,
    all_record_states_round_trip,
    ping_succeeds,
}

store_tests!(encrypted: all_record_states_round_trip, response_is_stored_exactly);

async fn swap(
    store: &Instances,
    claim: &Claim,
    expect: Expect,
    write: Write,
) -> Result<SwapResult, StoreError> {
    store.swap(&claim.id, expect, &write).await
}

async fn state(store: &Instances, claim: &Claim) -> Option<State> {
    store
        .read(&claim.id)
        .await
        .unwrap()
        .map(|stored| stored.record.state)
}

async fn insert_claim(store: &Instances, claim: &Claim) {
    expect_applied(swap(store, claim, Expect::Absent, claim.acquire()).await);
}

/// Claims the record, then marks its outcome as unknown.
async fn insert_unknown(store: &Instances, claim: &Claim) {
    insert_claim(store, claim).await;
    expect_applied(
        swap(
            store,
            claim,
            Expect::HeldBy(claim.token),
            mark_unknown(claim),
        )
        .await,
    );
}

async fn claim_on_absent_record_is_stored(store: Instances) {
    let mine = claim(1, 1);
    assert_eq!(store.read(&mine.id).await.unwrap(), None);
    insert_claim(&store, &mine).await;
    let stored = store.read(&mine.id).await.unwrap().unwrap();
    assert_eq!(stored.record, mine.record(State::Claimed));
    assert!(stored.idle < Duration::from_secs(60), "{:?}", stored.idle);
    assert!(!stored.is_outcome_unknown());
}

async fn second_claim_returns_the_existing_record(store: Instances) {
    let (first, second) = (claim(1, 1), claim(1, 2));
    insert_claim(&store, &first).await;
    let stored =
        expect_conflict(swap(&store, &second, Expect::Absent, second.acquire()).await).unwrap();
    assert_eq!(stored.record, first.record(State::Claimed));
    assert!(stored.idle < Duration::from_secs(60));

    expect_applied(
        swap(
            &store,
            &first,
            Expect::HeldBy(first.token),
            complete(&first, "paid"),
        )
        .await,
    );

    let stored =
        expect_conflict(swap(&store, &second, Expect::Absent, second.acquire()).await).unwrap();
    assert_eq!(
        stored.record,
        first.record(State::Completed(stored_response("paid")))
    );
}

async fn claim_on_completed_record_returns_its_age(store: Instances) {
    let (first, second) = (claim(1, 1), claim(1, 2));
    insert_claim(&store, &first).await;
    expect_applied(
        swap(
            &store,
            &first,
            Expect::HeldBy(first.token),
            complete(&first, "paid"),
        )
        .await,
    );

    tokio::time::sleep(Duration::from_millis(100)).await;
    let stored =
        expect_conflict(swap(&store, &second, Expect::Absent, second.acquire()).await).unwrap();
    assert!(
        (Duration::from_millis(50)..Duration::from_secs(60)).contains(&stored.idle),
        "{:?}",
        stored.idle
    );
}

async fn repeated_claim_returns_its_own_record(store: Instances) {
    let mine = claim(1, 1);
    insert_claim(&store, &mine).await;
    let stored =
        expect_conflict(swap(&store, &mine, Expect::Absent, mine.acquire()).await).unwrap();
    assert_eq!(stored.record, mine.record(State::Claimed));
}

async fn response_is_stored_exactly(store: Instances) {
    // Cover all byte values, and sizes on both sides of the threshold for Redis's large-record
    // connection.
    for (number, length) in [(1, 0), (2, 1), (3, 4096), (4, 16 << 10), (5, 1 << 20)] {
        let mine = claim(number, 1);
        let body: Vec<u8> = (0..=255).cycle().take(length).collect();
        insert_claim(&store, &mine).await;
        expect_applied(
            swap(
                &store,
                &mine,
                Expect::HeldBy(mine.token),
                complete(&mine, body.clone()),
            )
            .await,
        );

        // The response is guaranteed only for a matching fingerprint. A store may omit it on a
        // mismatch.
        let again = Claim {
            token: token(2),
            ..mine.clone()
        };
        let stored =
            expect_conflict(swap(&store, &again, Expect::Absent, again.acquire()).await).unwrap();
        assert!(
            stored.record == mine.record(State::Completed(stored_response(body))),
            "response of {length} bytes"
        );

        let other = claim(number, 2);
        let stored = expect_conflict(swap(&store, &other, Expect::Absent, other.acquire()).await)
            .unwrap()
            .record;
        assert_eq!(
            (stored.token, stored.fingerprint),
            (mine.token, mine.fingerprint),
            "response of {length} bytes"
        );
        assert!(
            matches!(stored.state, State::Completed(_)),
            "response of {length} bytes"
        );
    }
}

async fn repeated_completion_changes_nothing(store: Instances) {
    let mine = claim(1, 1);
    insert_claim(&store, &mine).await;
    expect_applied(
        swap(
            &store,
            &mine,
            Expect::HeldBy(mine.token),
            complete(&mine, "first"),
        )
        .await,
    );

    expect_applied(
        swap(
            &store,
            &mine,
            Expect::HeldBy(mine.token),
            complete(&mine, "second"),
        )
        .await,
    );
    assert_eq!(
        state(&store, &mine).await,
        Some(State::Completed(stored_response("first")))
    );

    // Other delayed writes by the owner change nothing either.
    for late in [mine.renew(), mark_unknown(&mine), Write::Delete] {
        let stored =
            expect_conflict(swap(&store, &mine, Expect::HeldBy(mine.token), late).await).unwrap();
        assert_eq!(
            stored.record.state,
            State::Completed(stored_response("first"))
        );
    }
}

async fn only_the_owner_can_change_an_active_claim(store: Instances) {
    let (mine, other) = (claim(1, 1), claim(1, 2));
    insert_claim(&store, &mine).await;
    for expect in [
        Expect::HeldBy(other.token),
        Expect::OutcomeUnknown(other.token),
        Expect::AnyState(other.token),
    ] {
        for write in [
            other.acquire(),
            other.renew(),
            complete(&other, "x"),
            mark_unknown(&other),
            Write::Delete,
        ] {
            let stored =
                expect_conflict(swap(&store, &other, expect, write.clone()).await).unwrap();
            assert_eq!(
                stored.record,
                mine.record(State::Claimed),
                "{expect:?} {write:?}"
            );
        }
    }

    // An active claim cannot be treated as unknown, even with the right token.
    for write in [
        other.acquire(),
        complete(&other, "x"),
        mark_unknown(&other),
        Write::Delete,
    ] {
        expect_conflict(swap(&store, &other, Expect::OutcomeUnknown(mine.token), write).await)
            .unwrap();
    }

    expect_applied(swap(&store, &mine, Expect::HeldBy(mine.token), mine.renew()).await);
    assert_eq!(state(&store, &mine).await, Some(State::Claimed));
}

async fn release_deletes_the_record(store: Instances) {
    let (mine, next) = (claim(1, 1), claim(1, 2));
    insert_claim(&store, &mine).await;
    expect_applied(swap(&store, &mine, Expect::HeldBy(mine.token), Write::Delete).await);
    assert_eq!(state(&store, &mine).await, None);

    // A repeated release is rejected and does not affect a later claim.
    assert_eq!(
        expect_conflict(swap(&store, &mine, Expect::HeldBy(mine.token), Write::Delete).await),
        None
    );

    insert_claim(&store, &next).await;
    let stored =
        expect_conflict(swap(&store, &mine, Expect::HeldBy(mine.token), Write::Delete).await)
            .unwrap();
    assert_eq!(stored.record.token, next.token);
}

async fn only_an_operator_can_delete_a_completed_record(store: Instances) {
    let mine = claim(1, 1);
    insert_claim(&store, &mine).await;
    expect_applied(
        swap(
            &store,
            &mine,
            Expect::HeldBy(mine.token),
            complete(&mine, "paid"),
        )
        .await,
    );
    expect_conflict(swap(&store, &mine, Expect::HeldBy(mine.token), Write::Delete).await).unwrap();
    expect_conflict(
        swap(
            &store,
            &mine,
            Expect::OutcomeUnknown(mine.token),
            Write::Delete,
        )
        .await,
    )
    .unwrap();
    expect_conflict(swap(&store, &mine, Expect::AnyState(token(9)), Write::Delete).await).unwrap();

    for write in [
        mine.acquire(),
        mine.renew(),
        complete(&mine, "x"),
        mark_unknown(&mine),
    ] {
        expect_conflict(swap(&store, &mine, Expect::AnyState(mine.token), write).await).unwrap();
    }

    expect_applied(swap(&store, &mine, Expect::AnyState(mine.token), Write::Delete).await);
    assert_eq!(state(&store, &mine).await, None);
}

async fn verdict_replaces_or_deletes_only_the_completed_record_with_its_token(store: Instances) {
    let (mine, operator) = (claim(1, 1), claim(1, 2));
    let (holder, verdict) = (Expect::HeldBy(mine.token), Expect::Completed(mine.token));
    let replacement = complete(&operator, "paid");
    let refuses_verdict = async || {
        for write in [replacement.clone(), Write::Delete] {
            expect_conflict(swap(&store, &mine, verdict, write).await).unwrap();
        }
    };

    insert_claim(&store, &mine).await;
    refuses_verdict().await;
    expect_applied(swap(&store, &mine, holder, mark_unknown(&mine)).await);
    refuses_verdict().await;

    expect_applied(swap(&store, &mine, holder, complete(&mine, "error")).await);
    expect_applied(swap(&store, &mine, verdict, replacement.clone()).await);
    refuses_verdict().await;
    expect_conflict(swap(&store, &mine, holder, complete(&mine, "error")).await).unwrap();
    let replaced = replacement.record().map(|record| record.state.clone());
    assert_eq!(state(&store, &mine).await, replaced);

    let on_replacement = Expect::Completed(operator.token);
    expect_applied(swap(&store, &mine, on_replacement, Write::Delete).await);
    assert_eq!(state(&store, &mine).await, None);
    assert!(expect_conflict(swap(&store, &mine, on_replacement, replacement).await).is_none());
}

async fn claim_that_ends_a_window_restores_the_completed_record(store: Instances) {
    let (first, mut other) = (claim(1, 1), claim(1, 2));
    let completion = complete(&first, "paid");
    let if_completed = Expect::Completed(first.token);
    other.previous = completion.record().cloned().map(Box::new);

    insert_claim(&store, &first).await;
    expect_conflict(swap(&store, &first, if_completed, other.acquire()).await).unwrap();
    expect_applied(swap(&store, &first, Expect::HeldBy(first.token), completion).await);

    expect_applied(swap(&store, &other, if_completed, other.acquire()).await);
    assert_eq!(state(&store, &other).await, Some(State::Claimed));

    expect_applied(swap(&store, &other, Expect::HeldBy(other.token), other.release()).await);
    let restored = other.previous.map(|record| record.state);
    assert_eq!(state(&store, &first).await, restored);
}

async fn valid_record_is_not_deleted_as_unreadable(store: Instances) {
    let (mine, other) = (claim(1, 1), claim(1, 2));
    for write in [Write::Delete, mine.acquire()] {
        assert_eq!(
            expect_conflict(swap(&store, &mine, Expect::Unreadable, write).await),
            None
        );
    }

    insert_claim(&store, &mine).await;
    expect_conflict(swap(&store, &mine, Expect::Unreadable, Write::Delete).await).unwrap();
    expect_applied(
        swap(
            &store,
            &mine,
            Expect::HeldBy(mine.token),
            complete(&mine, "paid"),
        )
        .await,
    );
    for write in [Write::Delete, mine.acquire(), complete(&other, "x")] {
        expect_conflict(swap(&store, &mine, Expect::Unreadable, write).await).unwrap();
    }
    assert_eq!(
        state(&store, &mine).await,
        Some(State::Completed(stored_response("paid")))
    );
}

async fn unknown_record_stores_the_upstream_response(store: Instances) {
    let mine = claim(1, 1);
    insert_claim(&store, &mine).await;
    let upstream_response = StoredResponse {
        status: Some(StatusCode::BAD_GATEWAY),
        ..stored_response("upstream trouble")
    };
    let reason = UnknownReason::UpstreamStatus(StatusCode::BAD_GATEWAY);
    let write = mine.finish(Disposition::Unknown {
        reason,
        response: Some(upstream_response.clone()),
    });
    expect_applied(swap(&store, &mine, Expect::HeldBy(mine.token), write).await);

    let stored =
        expect_conflict(swap(&store, &claim(1, 2), Expect::Absent, claim(1, 2).acquire()).await)
            .unwrap();
    assert_eq!(
        stored.record,
        mine.record(State::Unknown {
            reason,
            response: Some(upstream_response)
        })
    );
    assert!(stored.is_outcome_unknown());
}

async fn renewal_does_not_revive_an_unknown_record(store: Instances) {
    let mine = claim(1, 1);
    insert_unknown(&store, &mine).await;
    expect_conflict(swap(&store, &mine, Expect::HeldBy(mine.token), mine.renew()).await).unwrap();
    assert_eq!(
        state(&store, &mine).await,
        Some(State::Unknown {
            reason: UnknownReason::ResponseLost,
            response: None
        })
    );
}

async fn late_response_completes_an_unknown_record(store: Instances) {
    let mine = claim(1, 1);
    insert_unknown(&store, &mine).await;
    expect_applied(
        swap(
            &store,
            &mine,
            Expect::HeldBy(mine.token),
            complete(&mine, "late"),
        )
        .await,
    );
    assert_eq!(
        state(&store, &mine).await,
        Some(State::Completed(stored_response("late")))
    );
}

async fn takeover_fences_out_the_previous_owner(store: Instances) {
    let (old, new) = (claim(1, 1), claim(1, 2));
    insert_unknown(&store, &old).await;
    expect_applied(
        swap(
            &store,
            &new,
            Expect::OutcomeUnknown(old.token),
            new.acquire(),
        )
        .await,
    );

    for late in [
        old.renew(),
        complete(&old, "late"),
        mark_unknown(&old),
        Write::Delete,
    ] {
        let stored =
            expect_conflict(swap(&store, &old, Expect::HeldBy(old.token), late).await).unwrap();
        assert_eq!(stored.record, new.record(State::Claimed));
    }

    // The same record cannot be taken over twice.
    expect_conflict(
        swap(
            &store,
            &claim(1, 3),
            Expect::OutcomeUnknown(old.token),
            claim(1, 3).acquire(),
        )
        .await,
    )
    .unwrap();
    expect_applied(
        swap(
            &store,
            &new,
            Expect::HeldBy(new.token),
            complete(&new, "second"),
        )
        .await,
    );
    assert_eq!(
        state(&store, &new).await,
        Some(State::Completed(stored_response("second")))
    );
}

async fn takeover_waits_for_the_settle_delay(store: Instances) {
    let (old, new) = (claim(1, 1), claim(1, 2));
    insert_unknown(&store, &old).await;
    expect_conflict(
        swap(
            &store,
            &new,
            Expect::UnknownFor(old.token, HOUR),
            new.acquire(),
        )
        .await,
    )
    .unwrap();
    expect_conflict(
        swap(
            &store,
            &new,
            Expect::UnknownFor(new.token, Duration::ZERO),
            new.acquire(),
        )
        .await,
    )
    .unwrap();

    for other in [
        old.renew(),
        complete(&old, "x"),
        mark_unknown(&old),
        Write::Delete,
    ] {
        expect_conflict(
            swap(
                &store,
                &old,
                Expect::UnknownFor(old.token, Duration::ZERO),
                other,
            )
            .await,
        )
        .unwrap();
    }

    expect_applied(
        swap(
            &store,
            &new,
            Expect::UnknownFor(old.token, Duration::ZERO),
            new.acquire(),
        )
        .await,
    );
    expect_conflict(
        swap(
            &store,
            &old,
            Expect::HeldBy(old.token),
            complete(&old, "late"),
        )
        .await,
    )
    .unwrap();

    // Active claims and completed records are never taken over.
    expect_conflict(
        swap(
            &store,
            &old,
            Expect::UnknownFor(new.token, Duration::ZERO),
            old.acquire(),
        )
        .await,
    )
    .unwrap();

    expect_applied(
        swap(
            &store,
            &new,
            Expect::HeldBy(new.token),
            complete(&new, "second"),
        )
        .await,
    );
    expect_conflict(
        swap(
            &store,
            &old,
            Expect::UnknownFor(new.token, Duration::ZERO),
            old.acquire(),
        )
        .await,
    )
    .unwrap();
}

async fn released_takeover_restores_the_unknown_record(store: Instances) {
    let old = claim(1, 1);
    insert_claim(&store, &old).await;
    let upstream_response = StoredResponse {
        status: Some(StatusCode::BAD_GATEWAY),
        ..stored_response("upstream trouble")
    };
    let reason = UnknownReason::UpstreamStatus(StatusCode::BAD_GATEWAY);
    let write = old.finish(Disposition::Unknown {
        reason,
        response: Some(upstream_response.clone()),
    });
    expect_applied(swap(&store, &old, Expect::HeldBy(old.token), write).await);

    let previous = store.read(&old.id).await.unwrap().unwrap().record;
    let new = Claim {
        previous: Some(Box::new(previous.clone())),
        ..claim(1, 2)
    };
    expect_applied(
        swap(
            &store,
            &new,
            Expect::OutcomeUnknown(old.token),
            new.acquire(),
        )
        .await,
    );

    // Only the new owner can restore the previous record.
    for expect in [
        Expect::HeldBy(old.token),
        Expect::OutcomeUnknown(new.token),
        Expect::AnyState(new.token),
        Expect::Absent,
    ] {
        expect_conflict(swap(&store, &new, expect, new.release()).await).unwrap();
    }

    expect_applied(
        swap(
            &store,
            &new,
            Expect::HeldBy(new.token),
            new.finish(Disposition::Release),
        )
        .await,
    );

    let stored = store.read(&old.id).await.unwrap().unwrap();
    assert_eq!(stored.record, previous);
    assert!(stored.is_outcome_unknown() && stored.idle < Duration::from_secs(60));

    // A repeated restore is rejected, and the returned record shows that the first one applied.
    let stored =
        expect_conflict(swap(&store, &new, Expect::HeldBy(new.token), new.release()).await)
            .unwrap();
    assert!(new.release().is_already_released(Some(&stored)));
    expect_applied(
        swap(
            &store,
            &old,
            Expect::HeldBy(old.token),
            complete(&old, "late"),
        )
        .await,
    );

    let stored =
        expect_conflict(swap(&store, &new, Expect::HeldBy(new.token), new.release()).await)
            .unwrap();
    assert_eq!(
        stored.record.state,
        State::Completed(stored_response("late"))
    );

    // A restore does not recreate a deleted record.
    expect_applied(swap(&store, &old, Expect::AnyState(old.token), Write::Delete).await);
    assert_eq!(
        expect_conflict(swap(&store, &new, Expect::HeldBy(new.token), new.release()).await),
        None
    );
}

async fn lease_expiry_does_not_overwrite_an_unknown_reason(store: Instances) {
    let mine = claim(1, 1);
    insert_unknown(&store, &mine).await;
    let expired = Write::MarkUnknown(mine.record(State::Claimed).with_lease_expired());
    let stored =
        expect_conflict(swap(&store, &mine, Expect::OutcomeUnknown(mine.token), expired).await)
            .unwrap();
    assert_eq!(
        stored.record.state,
        State::Unknown {
            reason: UnknownReason::ResponseLost,
            response: None
        }
    );
}

async fn owner_recreates_a_lost_record(store: Instances) {
    for (number, write, expected) in [
        (1, claim(1, 1).renew(), State::Claimed),
        (
            2,
            complete(&claim(2, 1), "paid"),
            State::Completed(stored_response("paid")),
        ),
        (
            3,
            mark_unknown(&claim(3, 1)),
            State::Unknown {
                reason: UnknownReason::ResponseLost,
                response: None,
            },
        ),
    ] {
        let mine = claim(number, 1);
        assert_eq!(
            swap(&store, &mine, Expect::HeldBy(mine.token), write)
                .await
                .unwrap(),
            SwapResult::Recreated
        );
        assert_eq!(state(&store, &mine).await, Some(expected));
    }
}

async fn only_a_claim_or_its_owner_creates_a_record(store: Instances) {
    let mine = claim(1, 1);
    let writes = || {
        [
            mine.acquire(),
            mine.renew(),
            complete(&mine, "x"),
            mark_unknown(&mine),
            Write::Delete,
        ]
    };

    for expect in [
        Expect::OutcomeUnknown(mine.token),
        Expect::AnyState(mine.token),
    ] {
        for write in writes() {
            assert_eq!(
                expect_conflict(swap(&store, &mine, expect, write).await),
                None
            );
        }
    }

    for write in writes().into_iter().skip(1) {
        assert_eq!(
            expect_conflict(swap(&store, &mine, Expect::Absent, write).await),
            None
        );
    }

    assert_eq!(
        expect_conflict(swap(&store, &mine, Expect::HeldBy(mine.token), mine.acquire()).await),
        None
    );
    assert_eq!(state(&store, &mine).await, None);
}

async fn records_are_independent(store: Instances) {
    for number in 0..40 {
        insert_claim(&store, &claim(number, 1)).await;
    }
    for number in (0..40).step_by(2) {
        expect_applied(
            swap(
                &store,
                &claim(number, 1),
                Expect::HeldBy(token(1)),
                Write::Delete,
            )
            .await,
        );
    }

    for number in 0..40 {
        let expected = (number % 2 == 1).then_some(State::Claimed);
        assert_eq!(
            state(&store, &claim(number, 1)).await,
            expected,
            "record {number}"
        );
    }
}

async fn all_record_states_round_trip(store: Instances) {
    use oncegate_core::idempotency::NotStored;
    let not_stored = |reason| StoredResponse {
        status: None,
        headers: Vec::new(),
        body: StoredBody::NotStored(reason),
    };
    let unknown = |reason| State::Unknown {
        reason,
        response: None,
    };

    let states = [
        State::Completed(not_stored(NotStored::TooLarge)),
        State::Completed(not_stored(NotStored::Streamed)),
        State::Completed(not_stored(NotStored::Broken)),
        State::Completed(not_stored(NotStored::Resolved)),
        unknown(UnknownReason::ResponseLost),
        unknown(UnknownReason::UpstreamTimeout),
        unknown(UnknownReason::UpstreamStatus(StatusCode::GATEWAY_TIMEOUT)),
        unknown(UnknownReason::LeaseExpired),
        unknown(UnknownReason::Shutdown),
        unknown(UnknownReason::InternalError),
    ];

    for (number, expected) in (0..).zip(states) {
        let mine = claim(number, 1);
        insert_claim(&store, &mine).await;
        let record = mine.record(expected.clone());
        let write = match expected {
            State::Completed(_) => Write::Complete(record.clone()),
            State::Claimed | State::Unknown { .. } => Write::MarkUnknown(record.clone()),
        };
        expect_applied(swap(&store, &mine, Expect::HeldBy(mine.token), write).await);
        assert_eq!(store.read(&mine.id).await.unwrap().unwrap().record, record);
    }
}

async fn ping_succeeds(store: Instances) {
    store.ping().await.unwrap();
}
