//! Tests paginated record listing on every store.

use std::collections::BTreeMap;

use oncegate_core::idempotency::{RecordSummary, State, StateKind, UnknownReason};

use super::*;

store_tests! {
    each_record_is_listed_once_during_inserts,
    page_size_is_limited,
    listing_returns_summaries_with_effective_state,
    expired_records_are_not_listed,
    cursor_from_another_store_is_rejected,
}

/// Returns a claim with a uniformly distributed record ID, like a real hash.
fn hashed_claim(number: u64) -> Claim {
    let mut id = [0; 32];
    let mut state = number.wrapping_add(1).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    for chunk in id.chunks_mut(8) {
        state ^= state >> 30;
        state = state.wrapping_mul(0xBF58_476D_1CE4_E5B9);
        state ^= state >> 27;
        chunk.copy_from_slice(&state.to_be_bytes());
    }
    let mut claim = claim(number, 1);
    claim.request.id = RecordId(id);
    claim
}

async fn insert_claim(store: &Instances, claim: &Claim) {
    expect_applied(
        store
            .swap(&claim.id, Expect::Absent, &claim.acquire())
            .await,
    );
}

/// Reads all pages, calling `between` after each.
async fn list(
    store: &Instances,
    limit: usize,
    mut between: impl AsyncFnMut(),
) -> Vec<ListedRecord> {
    let (mut records, mut cursor) = (Vec::new(), Some(Cursor::Start));
    while let Some(from) = cursor {
        let page = store
            .list(Selection::All, &from, limit)
            .await
            .unwrap()
            .expect("a cursor of this store");
        assert!(
            page.records.len() <= limit,
            "{} records on a page of {limit}",
            page.records.len()
        );
        records.extend(page.records);
        // Round-trip the cursor through text, as the admin API does.
        cursor = page.next.map(|next| next.to_string().parse().unwrap());
        between().await;
    }
    records
}

async fn each_record_is_listed_once_during_inserts(store: Instances) {
    for number in 0..600 {
        insert_claim(&store, &hashed_claim(number)).await;
    }
    let mut next = 10_000;
    let records = list(&store, 50, async || {
        for _ in 0..20 {
            insert_claim(&store, &hashed_claim(next)).await;
            next += 1;
        }
    })
    .await;
    assert!(next > 10_100, "pages of 50");

    let mut times: BTreeMap<RecordId, usize> = BTreeMap::new();
    for entry in &records {
        *times.entry(entry.id).or_default() += 1;
    }
    for number in 0..600 {
        assert_eq!(
            times.get(&hashed_claim(number).id),
            Some(&1),
            "record {number}"
        );
    }

    for number in 10_000..next {
        assert!(
            times
                .get(&hashed_claim(number).id)
                .is_none_or(|&times| times == 1),
            "record {number}"
        );
    }
}

async fn page_size_is_limited(store: Instances) {
    assert_eq!(list(&store, 10, async || ()).await, []);
    for number in 0..520 {
        insert_claim(&store, &hashed_claim(number)).await;
    }
    for limit in [1, 2, 7, 500] {
        assert_eq!(
            list(&store, limit, async || ()).await.len(),
            520,
            "pages of {limit}"
        );
    }

    for limit in [501, usize::MAX] {
        let page = store
            .list(Selection::All, &Cursor::Start, limit)
            .await
            .unwrap()
            .unwrap();
        assert!(page.records.len() <= 500 && page.next.is_some());
    }
    assert_eq!(
        store
            .list(Selection::All, &Cursor::Start, 0)
            .await
            .unwrap()
            .unwrap()
            .records
            .len(),
        1,
        "a limit of 0 must still make progress"
    );
}

async fn listing_returns_summaries_with_effective_state(store: Instances) {
    let [live, mut expired, paid, lost, bad_gateway] = [1, 2, 3, 4, 5].map(hashed_claim);
    expired.request.lease = Duration::from_millis(1);
    for claim in [&live, &expired, &paid, &lost, &bad_gateway] {
        insert_claim(&store, claim).await;
    }
    let holder = |claim: &Claim| Expect::HeldBy(claim.token);
    expect_applied(
        store
            .swap(
                &paid.id,
                holder(&paid),
                &complete(&paid, vec![b'x'; 600_000]),
            )
            .await,
    );
    expect_applied(
        store
            .swap(&lost.id, holder(&lost), &mark_unknown(&lost))
            .await,
    );
    let reason = UnknownReason::UpstreamStatus(StatusCode::BAD_GATEWAY);
    let write = bad_gateway.finish(Disposition::Unknown {
        reason,
        response: Some(stored_response("no")),
    });
    expect_applied(
        store
            .swap(&bad_gateway.id, holder(&bad_gateway), &write)
            .await,
    );

    let expected = [
        (&live, StateKind::Claimed, StateKind::Claimed),
        (
            &expired,
            StateKind::Claimed,
            StateKind::Unknown(UnknownReason::LeaseExpired),
        ),
        (&paid, StateKind::Completed, StateKind::Completed),
        (
            &lost,
            StateKind::Unknown(UnknownReason::ResponseLost),
            StateKind::Unknown(UnknownReason::ResponseLost),
        ),
        (
            &bad_gateway,
            StateKind::Unknown(reason),
            StateKind::Unknown(reason),
        ),
    ];
    poll_until(async || {
        store
            .read(&expired.id)
            .await
            .unwrap()
            .unwrap()
            .is_outcome_unknown()
            .then_some(())
    })
    .await;
    let records: BTreeMap<RecordId, RecordSummary> = list(&store, 100, async || ())
        .await
        .into_iter()
        .map(|entry| (entry.id, entry.summary.unwrap()))
        .collect();
    assert_eq!(records.len(), expected.len());
    for (claim, written, effective) in expected {
        let summary = &records[&claim.id];
        assert_eq!(
            (summary.state, summary.effective_state()),
            (written, effective)
        );
        assert_eq!(
            *summary,
            RecordSummary {
                state: written,
                ..RecordSummary::new(&claim.record(State::Claimed), summary.idle)
            }
        );
        assert!(summary.idle < Duration::from_secs(60), "{:?}", summary.idle);
    }
}

async fn expired_records_are_not_listed(store: Instances) {
    let retained = hashed_claim(1);
    insert_claim(&store, &retained).await;
    let brief: Vec<Claim> = (2..60)
        .map(|number| {
            let mut claim = hashed_claim(number);
            claim.request.retention = Duration::from_millis(1);
            claim
        })
        .collect();
    for claim in &brief {
        insert_claim(&store, claim).await;
    }
    for claim in &brief {
        poll_until(async || store.read(&claim.id).await.unwrap().is_none().then_some(())).await;
    }
    let records = list(&store, 10, async || ()).await;
    assert_eq!(
        records.iter().map(|entry| entry.id).collect::<Vec<_>>(),
        [retained.id]
    );
}

async fn cursor_from_another_store_is_rejected(store: Instances) {
    let cursors = [0, 60_000]
        .map(|node| format!("s{node}-0").parse::<Cursor>().unwrap())
        .into_iter()
        .chain([Cursor::After(record_id(1))]);
    let mut accepted = 0;
    for cursor in cursors {
        accepted += usize::from(
            store
                .list(Selection::All, &cursor, 10)
                .await
                .unwrap()
                .is_some(),
        );
    }
    assert_eq!(
        accepted, 1,
        "each store accepts exactly one of these cursors"
    );
}
