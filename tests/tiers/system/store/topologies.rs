//! Store-level tests on replicated Redis and Redis Cluster: replica acknowledgement, slot migration
//! and ACLs.

use oncegate::internal::store::Credentials;

use super::{open_redis, redis_key, test_credentials};
use crate::{
    conformance::fixtures::*,
    support::{
        redis::key_beside,
        redis_topology::{RedisCluster, Replicated},
    },
};

const BASE_ACL: &str =
    "+ping +info +select +get +mget +getrange +strlen +set +del +pttl +eval +evalsha";

fn wait_for_replica_settings(location: Location, timeout: Duration) -> Settings {
    Settings {
        wait_replicas: 1,
        timeout,
        ..settings(location)
    }
}

fn set_user(server: &RedisServer, permissions: &str) {
    let rule =
        format!("ACL SETUSER oncegate reset on >secret ~test:* resetchannels -@all {permissions}");
    assert_eq!(
        server.command(&rule.split(' ').collect::<Vec<_>>()),
        "+OK\r\n"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_claim_waits_for_replicas() {
    let redis = Replicated::start(1);
    let address = address_of(&redis.primary);
    let without_wait = open(Location::Redis(address.clone())).await.unwrap();
    let with_wait = store::open(&wait_for_replica_settings(
        Location::Redis(address),
        Duration::from_secs(1),
    ))
    .await
    .unwrap();
    poll_until(async || with_wait.ping().await.ok()).await;

    redis.replicas[0].pause();
    let mine = claim(1, 1);
    // Simulate an earlier attempt whose reply was lost.
    expect_applied(
        without_wait
            .swap(&mine.id, Expect::Absent, &mine.acquire())
            .await,
    );

    let repeated = with_wait
        .swap(&mine.id, Expect::Absent, &mine.acquire())
        .await;
    assert!(
        matches!(repeated, Err(StoreError::Indeterminate(_))),
        "{repeated:?}"
    );

    // A conflict with another owner's record does not wait for replicas.
    let other = poll_until(async || {
        with_wait
            .swap(
                &mine.id,
                Expect::HeldBy(token(9)),
                &complete(&claim(1, 9), "x"),
            )
            .await
            .ok()
    })
    .await;
    assert_eq!(expect_conflict(Ok(other)).unwrap().record.token, mine.token);

    redis.replicas[0].resume();
    let stored = poll_until(async || {
        with_wait
            .swap(&mine.id, Expect::Absent, &mine.acquire())
            .await
            .ok()
    })
    .await;
    assert_eq!(
        expect_conflict(Ok(stored)).unwrap().record.token,
        mine.token
    );

    expect_applied(
        with_wait
            .swap(
                &mine.id,
                Expect::HeldBy(mine.token),
                &complete(&mine, "paid"),
            )
            .await,
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_completion_waits_for_replicas() {
    let redis = Replicated::start(1);
    let address = address_of(&redis.primary);
    let without_wait = open(Location::Redis(address.clone())).await.unwrap();
    let with_wait = store::open(&wait_for_replica_settings(
        Location::Redis(address),
        Duration::from_secs(1),
    ))
    .await
    .unwrap();

    let mine = claim(1, 1);
    expect_applied(
        with_wait
            .swap(&mine.id, Expect::Absent, &mine.acquire())
            .await,
    );

    redis.replicas[0].pause();
    expect_applied(
        without_wait
            .swap(
                &mine.id,
                Expect::HeldBy(mine.token),
                &complete(&mine, "paid"),
            )
            .await,
    );

    let again = with_wait
        .swap(
            &mine.id,
            Expect::HeldBy(mine.token),
            &complete(&mine, "paid"),
        )
        .await;
    assert!(
        matches!(again, Err(StoreError::Indeterminate(_))),
        "{again:?}"
    );

    // Renewals and releases do not wait.
    let other = claim(2, 2);
    expect_applied(
        without_wait
            .swap(&other.id, Expect::Absent, &other.acquire())
            .await,
    );
    expect_applied(
        with_wait
            .swap(&other.id, Expect::HeldBy(other.token), &other.renew())
            .await,
    );
    expect_applied(
        with_wait
            .swap(&other.id, Expect::HeldBy(other.token), &Write::Delete)
            .await,
    );

    redis.replicas[0].resume();
    poll_until(async || {
        match with_wait
            .swap(
                &mine.id,
                Expect::HeldBy(mine.token),
                &complete(&mine, "paid"),
            )
            .await
        {
            Ok(SwapResult::Applied) => Some(()),
            Ok(other) => panic!("{other:?}"),
            Err(_) => None,
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wait_replicas_requires_wait_permission() {
    let redis = Replicated::start(1);
    let address = RedisAddress {
        credentials: test_credentials(),
        ..address_of(&redis.primary)
    };
    set_user(&redis.primary, &format!("{BASE_ACL} +wait"));
    let settings = wait_for_replica_settings(Location::Redis(address), STORE_TIMEOUT);
    let store = store::open(&settings).await.unwrap();

    let mine = claim(1, 1);
    expect_applied(store.swap(&mine.id, Expect::Absent, &mine.acquire()).await);
    expect_applied(
        store
            .swap(&mine.id, Expect::HeldBy(mine.token), &mine.renew())
            .await,
    );
    expect_applied(
        store
            .swap(
                &mine.id,
                Expect::HeldBy(mine.token),
                &complete(&mine, "paid"),
            )
            .await,
    );

    set_user(&redis.primary, BASE_ACL);
    match store::open(&settings).await {
        Err(OpenError::Unusable(reason)) => assert!(
            reason.contains("+wait") && reason.contains("wait'"),
            "{reason}"
        ),
        Err(other) => panic!("{other}"),
        Ok(_) => panic!("the store opened unexpectedly"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn claims_and_outcomes_are_indeterminate_if_their_wait_is_forbidden() {
    let redis = Replicated::start(1);
    let without_wait = open_redis(&redis.primary).await;
    let address = RedisAddress {
        credentials: test_credentials(),
        ..address_of(&redis.primary)
    };
    let settings = wait_for_replica_settings(Location::Redis(address), STORE_TIMEOUT);

    let (holder, if_unknown) = (Expect::HeldBy(token(1)), Expect::OutcomeUnknown(token(1)));
    for number in 1..=4 {
        acquire(&without_wait, &claim(number, 1)).await;
    }
    for unknown in [claim(3, 1), claim(4, 1)] {
        let outcome = mark_unknown(&unknown);
        expect_applied(without_wait.swap(&unknown.id, holder, &outcome).await);
    }

    for (number, expect, write) in [
        (0, Expect::Absent, claim(0, 1).acquire()),
        (1, holder, complete(&claim(1, 1), "paid")),
        (2, holder, mark_unknown(&claim(2, 1))),
        (3, if_unknown, complete(&claim(3, 1), "paid")),
        (4, if_unknown, claim(4, 2).acquire()),
    ] {
        // Each write needs its own store, because one refuses claims after a failed wait.
        set_user(&redis.primary, &format!("{BASE_ACL} +wait"));
        let store = store::open(&settings).await.unwrap();
        poll_until(async || store.ping().await.ok()).await;
        set_user(&redis.primary, BASE_ACL);

        let swapped = store.swap(&record_id(number), expect, &write).await;

        assert!(
            matches!(swapped, Err(StoreError::Indeterminate(_))),
            "{number}: {swapped:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn known_key_is_not_unreachable_if_only_its_index_is_on_a_dead_node() {
    let mut cluster = RedisCluster::start_with_spare(1, 1);
    let store = open(cluster_location(&cluster, Credentials::default()))
        .await
        .unwrap();
    let (first, retry) = (claim(1, 1), claim(1, 2));
    execute(&store, &first).await;

    let index = key_beside("test", &first.id.to_string(), "unresolved");
    cluster.begin_slot_migration(cluster.slot(&index), 1);
    cluster.migrate_keys(0, 1, &[&index]);
    cluster.nodes[1].kill();

    let claimed = store
        .swap(&retry.id, Expect::Absent, &retry.acquire())
        .await;
    assert!(
        matches!(claimed, Err(StoreError::Indeterminate(_))),
        "{claimed:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_that_redirect_to_each_other_are_not_unreachable() {
    let cluster = RedisCluster::start_with_spare(1, 1);
    let settings = Settings {
        timeout: Duration::from_secs(1),
        ..settings(cluster_location(&cluster, Credentials::default()))
    };
    let store = store::open(&settings).await.unwrap();

    // The second node is not told that it imports the slot.
    let mine = claim(1, 1);
    let slot = cluster.slot(&redis_key(&mine)).to_string();
    let migrate = ["CLUSTER", "SETSLOT", &slot, "MIGRATING", &cluster.id(1)];
    assert_eq!(cluster.nodes[0].command(&migrate), "+OK\r\n");

    // On a busy machine, a read can also time out, or find that a connection is not ready.
    poll_until(async || match store.read(&mine.id).await {
        Err(error @ StoreError::Unreachable(_)) => panic!("{error:?}"),
        Err(StoreError::Refused(refusal)) => refusal.message.contains("MOVED").then_some(()),
        Ok(_) | Err(_) => None,
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_are_routed_correctly_during_slot_migration() {
    let cluster = RedisCluster::start(3, 0);
    let store = open(cluster_location(&cluster, Credentials::default()))
        .await
        .unwrap();
    let is_at = |node: usize, claim: &Claim| {
        // A node that does not serve the slot replies with MOVED or ASK.
        cluster.nodes[node].command(&["EXISTS", &redis_key(claim)]) == ":1\r\n"
    };

    for number in [0, 11, 22, 33, 44, 55] {
        let (old, new) = (claim(number, 1), claim(number, 2));
        let slot = cluster.slot(&redis_key(&old));
        let (from, to) = (cluster.owner(slot), (cluster.owner(slot) + 1) % 3);
        if number % 2 == 0 {
            expect_applied(store.swap(&old.id, Expect::Absent, &old.acquire()).await);
        }

        cluster.begin_slot_migration(slot, to);
        if number % 2 == 0 {
            // An existing record stays on the source node and still blocks new claims.
            let stored =
                expect_conflict(store.swap(&new.id, Expect::Absent, &new.acquire()).await).unwrap();
            assert_eq!(stored.record.token, old.token);
            expect_applied(
                store
                    .swap(&old.id, Expect::HeldBy(old.token), &complete(&old, "paid"))
                    .await,
            );
            assert!(is_at(from, &old));
        } else {
            // A new record is created on the target node, and every command follows the redirect.
            assert!(store.read(&old.id).await.unwrap().is_none());
            expect_applied(store.swap(&old.id, Expect::Absent, &old.acquire()).await);
            expect_conflict(store.swap(&new.id, Expect::Absent, &new.acquire()).await).unwrap();
            expect_applied(
                store
                    .swap(&old.id, Expect::HeldBy(old.token), &old.renew())
                    .await,
            );
            expect_applied(
                store
                    .swap(
                        &old.id,
                        Expect::HeldBy(old.token),
                        &complete(&old, vec![1; 100_000]),
                    )
                    .await,
            );
            // This record is read in several chunks, each of which is redirected.
            let mut again = new.clone();
            again.request.fingerprint = old.fingerprint;
            let stored =
                expect_conflict(store.swap(&old.id, Expect::Absent, &again.acquire()).await)
                    .unwrap();
            assert_eq!(
                stored.record.state,
                oncegate_core::idempotency::State::Completed(stored_response(vec![1; 100_000]))
            );
        }

        cluster.finish_slot_migration(slot, to);
        assert!(is_at(to, &old));

        let stored =
            expect_conflict(store.swap(&new.id, Expect::Absent, &new.acquire()).await).unwrap();
        assert!(matches!(
            stored.record.state,
            oncegate_core::idempotency::State::Completed(_)
        ));
    }
    store.ping().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn claims_wait_for_the_replica_of_the_node_that_stores_them() {
    let cluster = RedisCluster::start(2, 1);
    let settings = wait_for_replica_settings(
        cluster_location(&cluster, Credentials::default()),
        Duration::from_secs(1),
    );
    let store = store::open(&settings).await.unwrap();
    poll_until(async || store.ping().await.ok()).await;

    // The partition belongs to node 0, but new records go to node 1, whose replica is node 3.
    let mine = claim(1, 1);
    cluster.begin_slot_migration(cluster.slot(&redis_key(&mine)), 1);
    cluster.nodes[3].pause();
    let unreplicated = store.swap(&mine.id, Expect::Absent, &mine.acquire()).await;
    assert!(
        matches!(unreplicated, Err(StoreError::Indeterminate(_))),
        "{unreplicated:?}"
    );

    cluster.nodes[3].resume();
    let stored = poll_until(async || {
        store
            .swap(&mine.id, Expect::Absent, &mine.acquire())
            .await
            .ok()
    })
    .await;
    assert_eq!(
        expect_conflict(Ok(stored)).unwrap().record.token,
        mine.token
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn primary_with_only_the_slot_of_one_partition_waits_for_its_replica() {
    let cluster = RedisCluster::start_with_spare(1, 3);

    let mine = claim(1, 1);
    cluster.move_slot(cluster.slot(&redis_key(&mine)), 1);
    for (replica, primary) in [(2, 0), (3, 1)] {
        assert_eq!(
            cluster.nodes[replica].command(&["CLUSTER", "REPLICATE", &cluster.id(primary)]),
            "+OK\r\n"
        );
    }

    cluster.wait_replicated();
    let settings = wait_for_replica_settings(
        cluster_location(&cluster, Credentials::default()),
        STORE_TIMEOUT,
    );
    let store = store::open(&settings).await.unwrap();
    poll_until(async || store.ping().await.ok()).await;
    expect_applied(store.swap(&mine.id, Expect::Absent, &mine.acquire()).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_needs_exactly_the_documented_permissions() {
    let cluster = RedisCluster::start(3, 1);
    let all = format!(
        "{BASE_ACL} +wait +asking +cluster|slots +cluster|info +cluster|nodes \
         +cluster|countkeysinslot"
    );
    let set_all = |permissions: &str| {
        cluster
            .nodes
            .iter()
            .for_each(|node| set_user(node, permissions))
    };
    set_all(&all);
    let settings = wait_for_replica_settings(
        cluster_location(&cluster, test_credentials()),
        STORE_TIMEOUT,
    );
    let store = store::open(&settings).await.unwrap();

    let mine = claim(1, 1);
    expect_applied(store.swap(&mine.id, Expect::Absent, &mine.acquire()).await);

    let slot = cluster.slot(&redis_key(&mine));
    cluster.begin_slot_migration(slot, (cluster.owner(slot) + 1) % 3);
    expect_applied(
        store
            .swap(
                &mine.id,
                Expect::HeldBy(mine.token),
                &complete(&mine, "paid"),
            )
            .await,
    );

    cluster.finish_slot_migration(slot, (cluster.owner(slot) + 1) % 3);
    expect_conflict(
        store
            .swap(&mine.id, Expect::Absent, &claim(1, 2).acquire())
            .await,
    )
    .unwrap();

    for permission in all.split(' ').filter(|permission| *permission != "+select") {
        set_all(
            &all.split(' ')
                .filter(|other| *other != permission)
                .collect::<Vec<_>>()
                .join(" "),
        );
        match store::open(&settings).await {
            Err(OpenError::Unusable(reason)) => {
                assert!(reason.contains("ACL SETUSER"), "{permission}: {reason}")
            }
            Err(other) => panic!("{permission}: {other}"),
            Ok(_) => panic!("the store opened without {permission}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn listing_covers_every_node() {
    let cluster = RedisCluster::start(3, 0);
    let store = open(cluster_location(&cluster, Credentials::default()))
        .await
        .unwrap();

    let mut inserted = std::collections::BTreeSet::new();
    for number in 0..60 {
        let mine = claim(number, 1);
        expect_applied(store.swap(&mine.id, Expect::Absent, &mine.acquire()).await);
        inserted.insert(mine.id);
    }

    let mut cursor = Cursor::Start;
    let mut listed = std::collections::BTreeSet::new();
    loop {
        let page = store
            .list(Selection::All, &cursor, 7)
            .await
            .unwrap()
            .unwrap();
        listed.extend(page.records.iter().map(|entry| entry.id));
        match page.next {
            Some(next) => cursor = next.to_string().parse().unwrap(),
            None => break,
        }
    }
    assert_eq!(listed, inserted);

    let beyond: Cursor = "s3-0".parse().unwrap();
    assert_eq!(store.list(Selection::All, &beyond, 7).await.unwrap(), None);
}
