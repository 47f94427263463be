//! Large Redis records are read in chunks. A read returns a consistent record or fails, and is
//! skipped when the response is not needed.

use oncegate::internal::store::LoadError;
use oncegate_core::idempotency::{State, record::codec};

use super::{REQUIRED_ACL, open_redis, redis_key, set_user, test_credentials};
use crate::{
    conformance::fixtures::*,
    support::{fault_relay::FaultRelay, upstream::incompressible_bytes},
};

/// The maximum number of record bytes returned by a claim or a script.
const INLINE_BYTES: usize = 16 << 10;
const CHUNK_BYTES: usize = 64 << 10;

/// Returns a claim for the same request with a different token.
fn retry(claim: &Claim) -> Claim {
    Claim {
        token: token(200),
        ..claim.clone()
    }
}

fn body(length: usize) -> Vec<u8> {
    incompressible_bytes(length, 1)
}

async fn insert_completed(store: &Arc<Store>, claim: &Claim, body: Vec<u8>) {
    expect_applied(
        store
            .swap(&claim.id, Expect::Absent, &claim.acquire())
            .await,
    );
    expect_applied(
        store
            .swap(
                &claim.id,
                Expect::HeldBy(claim.token),
                &complete(claim, body),
            )
            .await,
    );
}

fn stored_length(server: &RedisServer, claim: &Claim) -> usize {
    server
        .command(&["STRLEN", &redis_key(claim)])
        .trim_start_matches(':')
        .trim()
        .parse()
        .unwrap()
}

async fn assert_round_trips(settings: &Settings, server: &RedisServer) {
    let store = store::open(settings).await.unwrap();
    let probe = claim(999, 1);
    insert_completed(&store, &probe, body(INLINE_BYTES - 1000)).await;
    // Measure the encoding overhead, which is constant for bodies of about this size.
    let overhead = stored_length(server, &probe) - (INLINE_BYTES - 1000);
    let lengths = [
        INLINE_BYTES - 1,
        INLINE_BYTES,
        INLINE_BYTES + 1,
        INLINE_BYTES + CHUNK_BYTES - 1,
        INLINE_BYTES + CHUNK_BYTES,
        INLINE_BYTES + CHUNK_BYTES + 1,
        1 << 20,
    ];
    for (number, wanted) in (0..).zip(lengths) {
        let mine = claim(number, 1);
        let expected = State::Completed(stored_response(body(wanted - overhead)));
        insert_completed(&store, &mine, body(wanted - overhead)).await;
        let stored = stored_length(server, &mine);
        assert!(
            stored == wanted || wanted > INLINE_BYTES + 1 && stored == wanted + 1,
            "{stored} of {wanted}"
        );
        let replayed = expect_conflict(
            store
                .swap(&mine.id, Expect::Absent, &retry(&mine).acquire())
                .await,
        )
        .unwrap();
        assert_eq!(replayed.record, mine.record(expected.clone()), "{wanted}");
        assert_eq!(
            store.read(&mine.id).await.unwrap().unwrap().record.state,
            expected,
            "{wanted}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_round_trip_at_chunk_boundaries() {
    let server = RedisServer::start_with(&[]);
    assert_round_trips(&settings(Location::Redis(address_of(&server))), &server).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn encrypted_records_round_trip_at_chunk_boundaries() {
    let server = RedisServer::start_with(&[]);
    assert_round_trips(
        &encrypted_settings(Location::Redis(address_of(&server))),
        &server,
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_unknown_record_is_read_in_full() {
    let server = RedisServer::start_with(&[]);
    let store = open_redis(&server).await;

    let mine = claim(1, 1);
    let upstream_response = Some(stored_response(body(300_000)));
    let write = mine.finish(Disposition::Unknown {
        reason: UnknownReason::UpstreamStatus(StatusCode::BAD_GATEWAY),
        response: upstream_response,
    });
    let Write::MarkUnknown(record) = &write else {
        panic!("expected an unknown-outcome write")
    };
    expect_applied(store.swap(&mine.id, Expect::Absent, &mine.acquire()).await);
    expect_applied(
        store
            .swap(&mine.id, Expect::HeldBy(mine.token), &write.clone())
            .await,
    );
    assert_eq!(store.read(&mine.id).await.unwrap().unwrap().record, *record);

    // A retry needs the whole record, so that it can restore it after an aborted takeover.
    let stored = expect_conflict(
        store
            .swap(&mine.id, Expect::Absent, &retry(&mine).acquire())
            .await,
    )
    .unwrap();
    assert!(stored.is_outcome_unknown() && stored.record == *record);

    // A mismatched request does not need the stored response.
    server.command(&["CONFIG", "RESETSTAT"]);
    let stored = expect_conflict(
        store
            .swap(&mine.id, Expect::Absent, &claim(1, 2).acquire())
            .await,
    )
    .unwrap();
    assert!(stored.is_outcome_unknown() && stored.record.token == mine.token);
    assert_eq!(server.calls("getrange"), 1, "only the head should be read");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn response_is_not_read_unless_needed() {
    let server = RedisServer::start_with(&[]);
    let store = open_redis(&server).await;

    let mine = claim(1, 1);
    insert_completed(&store, &mine, body(1 << 20)).await;
    let other_request = claim(1, 2);
    let mut other_caller = retry(&mine);
    other_caller.request.caller = CallerTag([8; 32]);
    for other in [&other_request, &other_caller] {
        server.command(&["CONFIG", "RESETSTAT"]);
        let stored = expect_conflict(store.swap(&mine.id, Expect::Absent, &other.acquire()).await)
            .unwrap()
            .record;
        assert_eq!(
            (stored.token, stored.fingerprint, stored.caller),
            (mine.token, mine.fingerprint, mine.caller)
        );
        assert_eq!((server.calls("set"), server.calls("getrange")), (1, 1));
    }

    server.command(&["CONFIG", "RESETSTAT"]);
    let other_token = token(9);
    for write in [mine.renew(), mark_unknown(&mine), Write::Delete] {
        let stored = expect_conflict(
            store
                .swap(&mine.id, Expect::HeldBy(other_token), &write)
                .await,
        )
        .unwrap();
        assert!(
            matches!(stored.record.state, State::Completed(_)) && stored.record.token == mine.token
        );
    }

    let own = expect_conflict(store.swap(&mine.id, Expect::Absent, &mine.acquire()).await).unwrap();
    assert_eq!(own.record.token, mine.token);
    assert_eq!(
        (server.calls("get"), server.calls("getrange")),
        (0, 8),
        "only headers and first chunks should be read"
    );
}

/// Stores a large record and starts a read that stalls after the inline part and one chunk.
async fn start_stalled_read(
    server: &RedisServer,
    relay: &FaultRelay,
    mine: &Claim,
) -> tokio::task::JoinHandle<Result<SwapResult, StoreError>> {
    let address = relay.address();
    let endpoint = RedisEndpoint::Tcp(address.ip().to_string(), address.port());
    let store = open(Location::Redis(RedisAddress {
        endpoint,
        ..address_of(server)
    }))
    .await
    .unwrap();
    insert_completed(&store, mine, body(1 << 20)).await;
    let second = INLINE_BYTES + CHUNK_BYTES;
    relay.hold_at(format!("\r\n{second}\r\n").as_bytes());
    let (key, again) = (mine.id, retry(mine));
    let reading =
        tokio::spawn(async move { store.swap(&key, Expect::Absent, &again.acquire()).await });
    tokio::task::block_in_place(|| relay.wait_held());
    reading
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn record_deleted_during_read_is_an_error() {
    let server = RedisServer::start_with(&[]);
    let relay = FaultRelay::start(server.address());
    let mine = claim(1, 1);
    let reading = start_stalled_read(&server, &relay, &mine).await;

    assert_eq!(server.command(&["DEL", &redis_key(&mine)]), ":1\r\n");
    relay.restore();
    assert!(matches!(
        reading.await.unwrap(),
        Err(StoreError::NotLoaded(LoadError::Disappeared))
    ));
    assert_eq!(
        server.command(&["EXISTS", &redis_key(&mine)]),
        ":0\r\n",
        "nothing was claimed"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn record_replaced_during_read_is_not_mixed() {
    let server = RedisServer::start_with(&[]);
    let relay = FaultRelay::start(server.address());
    let mine = claim(1, 1);
    let reading = start_stalled_read(&server, &relay, &mine).await;
    // Replace the record with another of the same length.
    let direct = open_redis(&server).await;

    expect_applied(
        direct
            .swap(&mine.id, Expect::AnyState(mine.token), &Write::Delete)
            .await,
    );

    let next = Claim {
        token: token(2),
        ..mine.clone()
    };
    insert_completed(&direct, &next, incompressible_bytes(1 << 20, 2)).await;
    relay.restore();
    assert!(matches!(
        reading.await.unwrap(),
        Err(StoreError::NotLoaded(LoadError::Disappeared))
    ));

    let stored = expect_conflict(
        direct
            .swap(&mine.id, Expect::Absent, &retry(&mine).acquire())
            .await,
    )
    .unwrap();
    assert_eq!(
        stored.record,
        next.record(State::Completed(stored_response(incompressible_bytes(
            1 << 20,
            2
        ))))
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn record_overwritten_with_wrong_type_during_read_is_corrupt() {
    let server = RedisServer::start_with(&[]);
    let relay = FaultRelay::start(server.address());
    let mine = claim(1, 1);
    let reading = start_stalled_read(&server, &relay, &mine).await;
    server.command(&["DEL", &redis_key(&mine)]);
    server.command(&["RPUSH", &redis_key(&mine), "x"]);
    relay.restore();
    let read = reading.await.unwrap();
    assert!(matches!(read, Err(StoreError::Corrupt(_))), "{read:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_chunk_read_is_indeterminate() {
    let server = RedisServer::start_with(&[]);
    set_user(&server, "oncegate", REQUIRED_ACL);
    let credentials = test_credentials();
    let store = open(Location::Redis(RedisAddress {
        credentials,
        ..address_of(&server)
    }))
    .await
    .unwrap();

    let mine = claim(1, 1);
    insert_completed(&store, &mine, body(1 << 20)).await;
    set_user(&server, "oncegate", &format!("{REQUIRED_ACL} -strlen"));
    // The key is known to be in use, so the error must be one that does not permit a bypass.
    let read = store
        .swap(&mine.id, Expect::Absent, &retry(&mine).acquire())
        .await;
    assert!(
        matches!(read, Err(StoreError::Indeterminate(_))),
        "{read:?}"
    );

    set_user(&server, "oncegate", REQUIRED_ACL);
    let attempt = async || {
        store
            .swap(&mine.id, Expect::Absent, &retry(&mine).acquire())
            .await
            .ok()
    };
    assert!(expect_conflict(Ok(poll_until(attempt).await)).is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_readers_all_get_complete_records() {
    let server = RedisServer::start_with(&[]);
    let store = open_redis(&server).await;

    for number in 0..8 {
        insert_completed(&store, &claim(number, 1), body((1 << 20) + number as usize)).await;
    }
    let readers: Vec<_> = (0..64)
        .map(|reader| {
            let (store, mine) = (Arc::clone(&store), claim(reader % 8, 1));
            tokio::spawn(async move {
                store
                    .swap(&mine.id, Expect::Absent, &retry(&mine).acquire())
                    .await
            })
        })
        .collect();
    for (reader, reading) in (0..).zip(readers) {
        let stored = expect_conflict(reading.await.unwrap()).unwrap();
        let expected = stored_response(body((1 << 20) + reader % 8));
        assert!(
            stored.record.state == State::Completed(expected),
            "reader {reader}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn huge_invalid_value_is_rejected_without_reading_it() {
    const SIZE: &str = "60000000";
    let server = RedisServer::start_with(&[]);
    let store = open_redis(&server).await;

    let mine = claim(1, 1);
    let fill = "return redis.call('SET', KEYS[1], string.rep('x', ARGV[1]), 'PX', 86400000)";
    let bytes_transferred = || {
        let stats = server.command(&["INFO", "stats"]);
        let number = |name: &str| {
            stats
                .lines()
                .find_map(|line| line.strip_prefix(name))
                .unwrap()
                .parse::<u64>()
                .unwrap()
        };
        number("total_net_input_bytes:") + number("total_net_output_bytes:")
    };
    assert_eq!(
        server.command(&["EVAL", fill, "1", &redis_key(&mine), SIZE]),
        "+OK\r\n"
    );

    let before = bytes_transferred();
    let claimed = store.swap(&mine.id, Expect::Absent, &mine.acquire()).await;
    assert!(
        matches!(claimed, Err(StoreError::Corrupt(_))),
        "{claimed:?}"
    );

    let read = store.read(&mine.id).await;
    assert!(matches!(read, Err(StoreError::Corrupt(_))), "{read:?}");

    let written = store
        .swap(&mine.id, Expect::HeldBy(mine.token), &complete(&mine, "x"))
        .await;
    assert!(
        matches!(written, Err(StoreError::Corrupt(_))),
        "{written:?}"
    );

    expect_applied(
        store
            .swap(&mine.id, Expect::Unreadable, &Write::Delete)
            .await,
    );
    assert!(
        bytes_transferred() - before < 1 << 20,
        "{} bytes were transferred",
        bytes_transferred() - before
    );
    expect_applied(store.swap(&mine.id, Expect::Absent, &mine.acquire()).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn trailing_garbage_makes_a_large_record_unreadable() {
    let server = RedisServer::start_with(&[]);
    let store = open_redis(&server).await;

    let (good, bad) = (claim(1, 1), claim(2, 1));
    insert_completed(&store, &good, body(1 << 20)).await;
    insert_completed(&store, &bad, body(1 << 20)).await;
    server.command(&["APPEND", &redis_key(&bad), "surplus"]);
    let read = store
        .swap(&bad.id, Expect::Absent, &retry(&bad).acquire())
        .await;
    assert!(
        matches!(
            read,
            Err(StoreError::Corrupt(codec::DecodeError::Corrupt(_)))
        ),
        "{read:?}"
    );

    expect_applied(
        store
            .swap(&bad.id, Expect::Unreadable, &Write::Delete)
            .await,
    );
    assert_eq!(store.read(&bad.id).await.unwrap(), None);

    let stored = expect_conflict(
        store
            .swap(&good.id, Expect::Unreadable, &Write::Delete)
            .await,
    )
    .unwrap();
    assert_eq!(
        stored.record,
        good.record(State::Completed(stored_response(body(1 << 20))))
    );
    assert!(store.read(&good.id).await.unwrap().is_some());
}
