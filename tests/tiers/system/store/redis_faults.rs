//! A Redis that fails between the steps of a claim or of connecting.

use futures_util::poll;
use oncegate::internal::{store::SuspendReason, telemetry::Metrics};
use tokio::task::block_in_place;

use super::redis_key;
use crate::{
    conformance::fixtures::*,
    support::{fault_relay::FaultRelay, upstream::incompressible_bytes},
};

/// Starts a relay to `server`, and returns it with the address for a store.
fn behind_relay(server: &RedisServer) -> (FaultRelay, RedisAddress) {
    let relay = FaultRelay::start(server.address());
    let address = RedisAddress {
        endpoint: RedisEndpoint::Tcp(relay.address().ip().to_string(), relay.address().port()),
        ..address_of(server)
    };
    (relay, address)
}

/// Opens a store that watches for data loss, as that of a proxy does.
async fn open_monitored(address: RedisAddress) -> Arc<Store> {
    let settings = Settings {
        quarantine: HOUR,
        ..settings(Location::Redis(address))
    };
    let store = store::open(&settings).await.unwrap();

    let metrics = Metrics::new().register_store("redis");
    store.start_health_checks(metrics).await;
    poll_until(async || store.ping().await.ok()).await;
    store
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn claim_after_a_flush_is_not_used_if_its_epoch_cannot_be_read() {
    let server = RedisServer::start_with(&[]);
    let (relay, address) = behind_relay(&server);
    let store = open_monitored(address).await;
    execute(&store, &claim(1, 1)).await;

    // The polls wait behind the claim, so only the claim itself can notice the loss.
    let retry = claim(1, 2);
    relay.hold_at(redis_key(&retry).as_bytes());
    let claiming = tokio::spawn(async move {
        store
            .swap(&retry.id, Expect::Absent, &retry.acquire())
            .await
    });
    block_in_place(|| relay.wait_held());

    server.command(&["FLUSHALL"]);
    server.command(&["ACL", "SETUSER", "default", "-get"]);
    relay.restore();

    let claimed = claiming.await.unwrap();
    assert!(
        matches!(claimed, Err(StoreError::Indeterminate(_))),
        "{claimed:?}"
    );
}

#[tokio::test]
async fn new_connection_is_checked_for_lost_records_before_its_first_claim_or_takeover() {
    let (unknown, lost) = (claim(1, 1), claim(2, 1));

    for (retry, expect) in [
        (claim(2, 2), Expect::Absent),
        (claim(1, 2), Expect::OutcomeUnknown(unknown.token)),
    ] {
        let server = RedisServer::start_with(&[]);
        let store = open_monitored(address_of(&server)).await;
        acquire(&store, &unknown).await;
        let (holder, outcome) = (Expect::HeldBy(unknown.token), mark_unknown(&unknown));
        expect_applied(store.swap(&unknown.id, holder, &outcome).await);
        execute(&store, &lost).await;

        // This is what a failover does that loses only the latest writes, and keeps the epochs.
        server.command(&["DEL", &redis_key(&lost)]);
        server.command(&["CLIENT", "KILL", "TYPE", "normal"]);

        poll_until(async || {
            let swapped = store.swap(&retry.id, expect, &retry.acquire()).await;
            match swapped {
                Err(StoreError::Suspended(SuspendReason::DataLoss)) => Some(()),
                Ok(_) | Err(StoreError::UnsafeClaim(_)) => panic!("{expect:?}: {swapped:?}"),
                // The store has not reconnected yet.
                Err(_) => None,
            }
        })
        .await;
    }
}

#[tokio::test]
async fn unexpected_reply_to_a_claim_is_no_success() {
    let server = RedisServer::start_with(&[]);
    let (relay, address) = behind_relay(&server);
    let store = open(Location::Redis(address)).await.unwrap();

    // Redis now stores nothing, and answers the claim's `SET` with a number.
    relay.rewrite_requests(b"*6\r\n$3\r\nSET", b"*6\r\n$6\r\nEXISTS");
    let mine = claim(1, 1);
    let claimed = store.swap(&mine.id, Expect::Absent, &mine.acquire()).await;

    assert!(
        matches!(claimed, Err(StoreError::Indeterminate(_))),
        "{claimed:?}"
    );
}

/// Opens a store, closes its connections, and returns while the first new one is held in its
/// `SELECT`.
async fn hold_reconnect(server: &RedisServer) -> (FaultRelay, Arc<Store>) {
    let (relay, address) = behind_relay(server);
    let location = Location::Redis(RedisAddress {
        database: 1,
        ..address
    });
    let store = open(location).await.unwrap();

    relay.hold_at(b"SELECT");
    relay.close_connections();
    block_in_place(|| relay.wait_held());
    (relay, store)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn store_is_not_unreachable_during_its_first_attempt_to_reconnect() {
    let server = RedisServer::start_with(&[]);
    let (relay, store) = hold_reconnect(&server).await;
    let mine = claim(1, 1);
    let write = mine.acquire();

    let mut claiming = Box::pin(store.swap(&mine.id, Expect::Absent, &write));
    let at_once = poll!(&mut claiming);
    assert!(at_once.is_pending(), "{at_once:?}");

    relay.restore();
    expect_applied(claiming.await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_outcome_reaches_the_server_of_its_claim_if_the_address_moves_during_a_reconnect() {
    let (old, new) = (RedisServer::start_with(&[]), RedisServer::start_with(&[]));
    let (relay, store) = hold_reconnect(&old).await;

    relay.balance(&[new.address()]);
    relay.restore();
    poll_until(async || store.ping().await.ok()).await;

    let mine = claim(1, 1);
    let large = complete(&mine, incompressible_bytes(100_000, 1));
    acquire(&store, &mine).await;
    let holder = Expect::HeldBy(mine.token);
    expect_applied(store.swap(&mine.id, holder, &large).await);
}
