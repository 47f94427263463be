//! The index of unresolved records on Redis: its upkeep, its failures, and cluster changes.

use oncegate::internal::store::{Credentials, IndexProgress};

use super::{open_redis, redis_key};
use crate::{conformance::fixtures::*, support::redis_topology::RedisCluster};

/// The index of the last partition, which holds all records from number 64 on.
const INDEX: &str = "test:{hm}:unresolved";

/// Returns a claim in the partition of [`INDEX`].
fn last(number: u64, owner: u8) -> Claim {
    claim(64 + number, owner)
}

async fn indexed_redis() -> (RedisServer, Arc<Store>) {
    let server = RedisServer::start_with(&[]);
    let store = open_redis(&server).await;
    build_index(&store).await;
    (server, store)
}

fn entries(server: &RedisServer) -> usize {
    server
        .command(&["ZLEXCOUNT", INDEX, "-", "(~"])
        .trim_start_matches(':')
        .trim()
        .parse()
        .unwrap()
}

#[tokio::test]
async fn completions_and_replays_leave_few_entries() {
    let (server, store) = indexed_redis().await;

    for number in 0..100 {
        execute(&store, &last(number, 1)).await;
    }
    assert_eq!(
        entries(&server),
        100 % 8,
        "a claim removes 8 earlier entries at a time"
    );
    // Another instance prunes what an idle or dead one left.
    assert_eq!(indexed(&*open_redis(&server).await).await, Some(vec![]));
    assert_eq!(entries(&server), 0);

    for number in 0..100 {
        expect_conflict(
            store
                .swap(
                    &last(number, 1).id,
                    Expect::Absent,
                    &last(number, 2).acquire(),
                )
                .await,
        )
        .unwrap();
    }
    assert_eq!(
        entries(&server),
        8,
        "the last batch waits for the next claim"
    );
    assert_eq!(indexed(&store).await, Some(vec![]));
    assert_eq!(entries(&server), 0);
}

#[tokio::test]
async fn late_removal_keeps_a_new_claim_of_the_same_id() {
    let (server, store) = indexed_redis().await;

    let id = acquire(&store, &last(1, 1)).await;
    expect_applied(
        store
            .swap(&id, Expect::HeldBy(token(1)), &Write::Delete)
            .await,
    );

    acquire(&*open_redis(&server).await, &last(1, 2)).await;
    for number in 2..40 {
        execute(&store, &last(number, 1)).await;
    }
    assert!(entries(&server) <= 8, "the removals were sent");
    assert_eq!(indexed(&store).await, Some(vec![id]));
}

#[tokio::test]
async fn duplicates_of_a_running_claim_do_not_hide_it_or_repeat_it() {
    let (_server, store) = indexed_redis().await;

    let ids = [
        acquire(&store, &last(1, 1)).await,
        acquire(&store, &last(2, 1)).await,
    ];
    for owner in 2..60 {
        expect_conflict(
            store
                .swap(&ids[0], Expect::Absent, &last(1, owner).acquire())
                .await,
        )
        .unwrap();
        assert_eq!(indexed(&store).await, Some(ids.to_vec()));
    }
}

#[tokio::test]
async fn index_failure_changes_no_swap_and_is_repaired() {
    for fault in [
        &["DEL", INDEX][..],
        &["SET", INDEX, "not a sorted set"],
        &["ZADD", INDEX, "0", "00 is not a record ID"],
        &[
            "EVAL",
            r"redis.call('ZADD', KEYS[1], 0, '00\255')",
            "1",
            INDEX,
        ],
        &["ZADD", INDEX, "0", &"0".repeat(80)],
        &["ZADD", INDEX, "-1", "~"],
        &["ZADD", INDEX, "1", "0"],
        &["ACL", "SETUSER", "default", "-zadd"],
        &["ACL", "SETUSER", "default", "-zrem"],
        &["ACL", "SETUSER", "default", "-zrange"],
        &["ACL", "SETUSER", "default", "resetkeys", "~test:{??}:[^u]*"],
    ] {
        let (server, store) = indexed_redis().await;
        let observer = open_redis(&server).await;
        let before = acquire(&store, &last(1, 1)).await;
        assert!(!server.command(fault).starts_with('-'), "{fault:?}");
        execute(&store, &last(2, 1)).await;
        expect_conflict(
            store
                .swap(&last(2, 1).id, Expect::Absent, &last(2, 2).acquire())
                .await,
        )
        .unwrap();
        let during = acquire(&store, &last(3, 1)).await;
        expect_applied(
            store
                .swap(
                    &during,
                    Expect::HeldBy(token(1)),
                    &mark_unknown(&last(3, 1)),
                )
                .await,
        );
        // An instance that failed to add an entry tells the others in its next maintenance step.
        if fault.contains(&"-zadd") {
            assert_eq!(indexed(&store).await, None);
            drop(store.rebuild_index().await);
        }
        // The entries are all there, but a listing that cannot prune them gives up the index.
        if fault.contains(&"-zrem") {
            assert_eq!(indexed(&observer).await, Some(vec![before, during]));
        }
        assert_eq!(indexed(&observer).await, None, "{fault:?}");
        drop(store.rebuild_index().await);
        store.ping().await.unwrap();

        server.command(&["ACL", "SETUSER", "default", "+@all", "allkeys"]);
        build_index(&store).await;
        assert_eq!(
            indexed(&observer).await,
            Some(vec![before, during]),
            "{fault:?}"
        );
    }
}

#[tokio::test]
async fn index_is_rebuilt_on_a_full_redis_and_listed_on_a_read_only_one() {
    let (server, store) = indexed_redis().await;

    let (open, done) = (
        acquire(&store, &last(1, 1)).await,
        acquire(&store, &last(2, 1)).await,
    );
    server.command(&["SET", INDEX, "not a sorted set"]);
    server.command(&["CONFIG", "SET", "maxmemory", "1"]);
    build_index(&store).await;
    expect_applied(
        store
            .swap(
                &done,
                Expect::HeldBy(token(1)),
                &complete(&last(2, 1), "paid"),
            )
            .await,
    );

    server.command(&["CONFIG", "SET", "min-replicas-to-write", "1"]);
    assert_eq!(indexed(&store).await, Some(vec![open]));
}

#[tokio::test]
async fn interrupted_rebuild_is_finished_by_another_instance() {
    let (server, store) = indexed_redis().await;

    server.command(&[
        "EVAL",
        "for i = 1, 40000 do redis.call('SET', 'other:' .. i, '') end",
        "0",
    ]);
    let mut expected = Vec::new();
    for number in 0..40 {
        expected.push(acquire(&store, &last(number, 1)).await);
    }

    // The second deletion loses what the scan has found so far, so another scan must follow it.
    for _ in 0..2 {
        server.command(&["DEL", INDEX]);
        for _ in 0..2 {
            assert_eq!(
                store.rebuild_index().await.unwrap(),
                IndexProgress::Rebuilding
            );
        }
        assert_eq!(indexed(&store).await, None);
    }

    let other = open_redis(&server).await;
    build_index(&other).await;
    assert_eq!(indexed(&other).await, Some(expected));
}

/// Opens a store on `cluster`, and returns it with the IDs of 30 claims.
async fn claim_on(cluster: &RedisCluster) -> (Arc<Store>, Vec<RecordId>) {
    let store = open(cluster_location(cluster, Credentials::default()))
        .await
        .unwrap();
    build_index(&store).await;
    let mut ids = Vec::new();
    for number in 0..30 {
        execute(&store, &claim(1000 + number, 1)).await;
        ids.push(acquire(&store, &claim(number, 1)).await);
    }
    assert_eq!(indexed(&store).await.as_ref(), Some(&ids));
    (store, ids)
}

/// Asserts that the first complete listing is `expected`.
async fn expect_rebuilt(store: &Store, expected: &[RecordId]) {
    let found = poll_until(async || {
        drop(store.rebuild_index().await);
        indexed(store).await
    });
    assert_eq!(found.await, expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn index_survives_resharding() {
    let cluster = RedisCluster::start_with_spare(3, 1);
    let (store, mut expected) = claim_on(&cluster).await;
    let slot_of = |number| cluster.slot(&redis_key(&claim(number, 1)));

    // New claims in migrating slots go to another primary, and to a node that has no slots yet.
    let migrations = [(30, (cluster.owner(slot_of(30)) + 1) % 3), (31, 3)];
    for (number, to) in migrations {
        cluster.begin_slot_migration(slot_of(number), to);
        expected.push(acquire(&store, &claim(number, 1)).await);
        assert_eq!(indexed(&store).await.as_ref(), Some(&expected));
    }

    for (number, to) in migrations {
        cluster.finish_slot_migration(slot_of(number), to);
    }
    for slot in [slot_of(0), slot_of(1), slot_of(63)] {
        cluster.move_slot(slot, (cluster.owner(slot) + 1) % 3);
    }
    for number in 32..50 {
        expected.push(acquire(&store, &claim(number, 1)).await);
    }
    assert_eq!(
        indexed(&store).await.as_ref(),
        Some(&expected),
        "the index moves with its records"
    );

    let moved = expected.remove(0);
    expect_applied(
        store
            .swap(
                &moved,
                Expect::HeldBy(token(1)),
                &complete(&claim(0, 1), "paid"),
            )
            .await,
    );

    store.invalidate_index().await.unwrap();
    expect_rebuilt(&store, &expected).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn index_survives_a_failover() {
    let cluster = RedisCluster::start(3, 1);
    let (store, mut expected) = claim_on(&cluster).await;
    cluster.wait_replicated();

    let primaries = cluster.primaries();
    cluster.failover((0..6).find(|node| !primaries.contains(node)).unwrap());
    for mine in (30..50).map(|number| claim(number, 1)) {
        poll_until(async || {
            store
                .swap(&mine.id, Expect::Absent, &mine.acquire())
                .await
                .ok()
        })
        .await;
        expected.push(mine.id);
    }
    expect_rebuilt(&store, &expected).await;
}
