//! Tests the index of unresolved records on every store.

use oncegate::internal::store::unresolved::count;

use super::*;

store_tests! {
    index_follows_every_transition,
    index_pages_are_in_id_order,
    count_includes_expired_claims_but_not_shadow_records,
}

async fn index_follows_every_transition(store: Instances) {
    build_index(&store).await;
    // Like the proxy, this uses a new token for each claim attempt. The Redis index depends on
    // that.
    let (first, second) = (claim(1, 1), claim(1, 2));
    let restore = Write::Restore(mark_unknown(&first).record().unwrap().clone());
    let (held, unknown) = (
        Expect::HeldBy(first.token),
        Expect::OutcomeUnknown(first.token),
    );
    for (step, expect, write, is_indexed) in [
        ("claim", Expect::Absent, first.acquire(), true),
        ("release", held, Write::Delete, false),
        ("recreate", held, first.renew(), true),
        (
            "refused completion",
            Expect::HeldBy(second.token),
            complete(&second, "paid"),
            true,
        ),
        ("mark unknown", held, mark_unknown(&first), true),
        ("take over", unknown, second.acquire(), true),
        ("restore", Expect::HeldBy(second.token), restore, true),
        ("resolve", unknown, complete(&first, "paid"), false),
        ("replay", Expect::Absent, claim(1, 3).acquire(), false),
        (
            "operator release",
            Expect::AnyState(first.token),
            Write::Delete,
            false,
        ),
        ("claim again", Expect::Absent, claim(1, 4).acquire(), true),
    ] {
        store.swap(&first.id, expect, &write).await.unwrap();
        assert_eq!(
            indexed(&store).await,
            Some(Vec::from_iter(is_indexed.then_some(first.id))),
            "{step}"
        );
    }

    let mut brief = claim(2, 1);
    brief.request.retention = Duration::from_millis(20);
    acquire(&store, &brief).await;
    poll_until(async || (indexed(&store).await == Some(vec![first.id])).then_some(())).await;
}

async fn index_pages_are_in_id_order(store: Instances) {
    build_index(&store).await;
    let mut expected = Vec::new();
    for number in (0..21).rev() {
        execute(&store, &claim((number << 59) + 1, 1)).await;
        expected.insert(0, acquire(&store, &claim(number << 59, 1)).await);
    }
    assert_eq!(indexed(&store).await, Some(expected));
    // Completed records do not use up the page.
    let page = unresolved_page(&store, &Cursor::Start, 21).await;
    assert_eq!((page.records.len(), page.next), (21, None));
}

async fn count_includes_expired_claims_but_not_shadow_records(store: Instances) {
    build_index(&store).await;
    let lease = Duration::from_millis(1);
    acquire(&store, &claim(1, 1)).await;

    let mut shadow = claim(2, 1);
    shadow.request.lease = lease;
    shadow.request.route = RouteName::from(RouteName::SHADOW);
    acquire(&store, &shadow).await;

    let mut first_to_expire = claim(3, 1);
    first_to_expire.request.lease = lease;
    first_to_expire.request.retention = HOUR;
    acquire(&store, &first_to_expire).await;

    let mut oldest = claim(4, 1);
    oldest.request.lease = lease;
    oldest.request.started_at = WallMillis(0);
    let last = acquire(&store, &oldest).await;

    poll_until(async || {
        store
            .read(&last)
            .await
            .unwrap()
            .filter(StoredRecord::is_outcome_unknown)
    })
    .await;
    let counted = count(&store).await;
    let totals = counted.totals;
    assert!(counted.is_complete);
    assert_eq!((totals.count, totals.expiring), (2, 0));
    assert!(totals.oldest_age > 50 * 365 * 24 * HOUR, "{totals:?}");
    assert!(
        (HOUR / 2..2 * HOUR).contains(&totals.earliest_expiry),
        "{totals:?}"
    );
}
