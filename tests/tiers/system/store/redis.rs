//! Redis-specific store behaviour: server settings, ACLs, invalid data under oncegate's keys, and
//! outages.

use std::{thread, time::Instant};

use oncegate::internal::{
    runtime::MemoryBudget,
    store::{Credentials, SuspendReason},
};
use oncegate_core::idempotency::{State, record::codec};
use tokio::{runtime, sync::oneshot};

use super::{REQUIRED_ACL, open_redis, redis_key, set_user, test_credentials};
use crate::{
    conformance::fixtures::*,
    support::{fault_relay::FaultRelay, upstream::incompressible_bytes},
};

async fn open_with_timeout(server: &RedisServer, timeout: Duration) -> Arc<Store> {
    let settings = Settings {
        timeout,
        ..settings(Location::Redis(address_of(server)))
    };
    store::open(&settings).await.unwrap()
}

/// Returns the message with which the startup check rejects this Redis.
async fn preflight_error(address: RedisAddress) -> String {
    match open(Location::Redis(address)).await {
        Err(OpenError::Unusable(reason)) => reason,
        Err(other) => panic!("{other}"),
        Ok(_) => panic!("the store opened unexpectedly"),
    }
}

/// Writes arbitrary bytes under the claim's Redis key.
fn set_raw(server: &RedisServer, claim: &Claim, value: &[u8], options: &[&str]) {
    // The harness sends only text, so pass hex and decode it in Lua.
    let hex: String = value.iter().map(|byte| format!("{byte:02x}")).collect();
    let script = "local s = string.gsub(ARGV[1], '..', function(h) return string.char(tonumber(h, \
         16)) end) return redis.call('SET', KEYS[1], s, unpack(ARGV, 2))";
    let name = redis_key(claim);
    let mut args = vec!["EVAL", script, "1", &name, &hex];
    args.extend(options);
    assert_eq!(server.command(&args), "+OK\r\n");
}

#[tokio::test]
async fn stuck_worker_does_not_block_other_threads() {
    let server = RedisServer::start_with(&[]);
    // The first runtime is never driven. The second stops being driven once the store is open.
    let runtimes = [(); 2].map(|()| {
        runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap()
    });
    let workers: Arc<[_]> = runtimes
        .iter()
        .map(|runtime| runtime.handle().clone())
        .collect();
    let [stuck, busy] = runtimes;
    let (stop, stopped) = oneshot::channel::<()>();
    let busy = thread::spawn(move || {
        let _ = busy.block_on(stopped);
        busy
    });
    let settings = Settings {
        timeout: Duration::from_secs(2),
        ..settings(Location::Redis(address_of(&server)))
    };
    let store = store::open_with_budget(&settings, &MemoryBudget::new(u64::MAX), &workers)
        .await
        .unwrap();

    drop(stop);
    let busy = busy.join().unwrap();
    let mine = claim(1, 1);
    expect_applied(store.swap(&mine.id, Expect::Absent, &mine.acquire()).await);
    store.ping().await.unwrap();
    // A runtime cannot be dropped in an async context.
    thread::spawn(move || drop((stuck, busy))).join().unwrap();
}

#[tokio::test]
async fn claims_and_replays_run_no_script() {
    let server = RedisServer::start_with(&[]);
    let store = open_redis(&server).await;
    let assert_native = |what: &str| {
        let stats = server.command(&["INFO", "commandstats"]);
        assert!(
            stats.contains("cmdstat_set:calls=1,") && !stats.contains("cmdstat_eval"),
            "{what}: {stats}"
        );
        server.command(&["CONFIG", "RESETSTAT"]);
    };

    for (number, body) in [(1, vec![1; 100]), (2, incompressible_bytes(200_000, 1))] {
        let (mine, retry) = (
            claim(number, 1),
            Claim {
                token: token(2),
                ..claim(number, 1)
            },
        );
        server.command(&["CONFIG", "RESETSTAT"]);
        expect_applied(store.swap(&mine.id, Expect::Absent, &mine.acquire()).await);
        assert_native("a claim");

        expect_conflict(store.swap(&mine.id, Expect::Absent, &retry.acquire()).await).unwrap();
        assert_native("a concurrent duplicate");

        expect_applied(
            store
                .swap(
                    &mine.id,
                    Expect::HeldBy(mine.token),
                    &complete(&mine, body.clone()),
                )
                .await,
        );

        server.command(&["CONFIG", "RESETSTAT"]);
        let replayed =
            expect_conflict(store.swap(&mine.id, Expect::Absent, &retry.acquire()).await).unwrap();
        assert!(replayed.record.state == State::Completed(stored_response(body)));
        assert_native("a replay");
    }
}

#[test]
fn delayed_poll_does_not_decrease_the_rollback_counter() {
    let server = RedisServer::start_with(&[]);
    let poll = |expected: [&str; 2], count: &str| {
        let script = include_str!("../../../../src/store/backend/redis/scripts/swap.lua");
        server.command(&[
            "EVAL",
            script,
            "1",
            "counter",
            expected[0],
            expected[1],
            count,
            "PX",
            "60000",
        ]);
        server.command(&["GET", "counter"])
    };

    let counts = [
        poll(["absent", ""], "6"),
        poll(["equal", "6"], "7"),
        poll(["equal", "5"], "6"),
        poll(["absent", ""], "1"),
    ];
    assert_eq!(
        counts,
        ["6", "7", "7", "7"].map(|count| format!("$1\r\n{count}\r\n"))
    );
}

#[tokio::test]
async fn renewal_with_lost_reply_does_not_recreate_a_released_record() {
    let server = RedisServer::start_with(&[]);
    let relay = FaultRelay::start(server.address());
    let endpoint = RedisEndpoint::Tcp(relay.address().ip().to_string(), relay.address().port());
    let store = open(Location::Redis(RedisAddress {
        endpoint,
        ..address_of(&server)
    }))
    .await
    .unwrap();
    let operator = open_redis(&server).await;

    let (mine, holder) = (claim(1, 1), Expect::HeldBy(token(1)));
    expect_applied(store.swap(&mine.id, Expect::Absent, &mine.acquire()).await);

    // These two swaps make up a forced release.
    expect_applied(
        operator
            .swap(
                &mine.id,
                holder,
                &Write::MarkUnknown(mine.record(State::Claimed).with_lease_expired()),
            )
            .await,
    );
    expect_applied(
        operator
            .swap(&mine.id, Expect::OutcomeUnknown(mine.token), &Write::Delete)
            .await,
    );

    for write in [mine.renew(), mark_unknown(&mine)] {
        relay.lose_reply_to(redis_key(&mine).as_bytes());
        let lost = poll_until(
            async || match store.swap(&mine.id, holder, &write.clone()).await {
                // The store has not reconnected yet.
                Err(StoreError::Unreachable(_)) => None,
                swapped => Some(swapped),
            },
        );
        assert!(matches!(lost.await, Err(StoreError::Indeterminate(_))));
        assert_eq!(
            server.command(&["EXISTS", &redis_key(&mine)]),
            ":0\r\n",
            "{write:?}"
        );
    }
    assert_eq!(relay.lost_replies(), 2);

    // A late response is still stored.
    let late = poll_until(async || {
        store
            .swap(&mine.id, holder, &complete(&mine, "paid"))
            .await
            .ok()
    })
    .await;
    assert_eq!(late, SwapResult::Recreated);
}

#[tokio::test]
async fn flushed_scripts_are_resent() {
    let server = RedisServer::start_with(&[]);
    let store = open_redis(&server).await;

    let mine = claim(1, 1);
    expect_applied(store.swap(&mine.id, Expect::Absent, &mine.acquire()).await);

    for _ in 0..3 {
        server.command(&["SCRIPT", "FLUSH"]);
        expect_applied(
            store
                .swap(&mine.id, Expect::HeldBy(mine.token), &mine.renew())
                .await,
        );

        server.command(&["SCRIPT", "FLUSH"]);
        assert_eq!(
            store.read(&mine.id).await.unwrap().unwrap().record.state,
            State::Claimed
        );
    }

    let stats = server.command(&["INFO", "commandstats"]);
    assert!(!stats.contains("script|load"), "{stats}");
}

#[tokio::test]
async fn key_ttl_equals_retention() {
    let server = RedisServer::start_with(&[]);
    let store = open_redis(&server).await;

    let mine = claim(1, 1);
    expect_applied(store.swap(&mine.id, Expect::Absent, &mine.acquire()).await);

    let parse_ttl = |reply: String| reply.trim_start_matches(':').trim().parse::<u64>().unwrap();
    let day = 24 * 3_600_000;
    assert!(
        (day - 60_000..=day).contains(&parse_ttl(server.command(&["PTTL", &redis_key(&mine)])))
    );

    let mut brief = claim(2, 1);
    brief.request.retention = Duration::from_micros(1);
    expect_applied(
        store
            .swap(&brief.id, Expect::Absent, &brief.acquire())
            .await,
    );
    poll_until(async || store.read(&brief.id).await.unwrap().is_none().then_some(())).await;
}

#[tokio::test]
async fn invalid_value_is_never_treated_as_free() {
    let server = RedisServer::start_with(&[]);
    let store = open_redis(&server).await;
    let day = ["PX", "86400000"];
    let good = |claim: &Claim| codec::encode(&claim.id, &claim.record(State::Claimed));

    let list = claim(1, 1);
    server.command(&["RPUSH", &redis_key(&list), "x"]);
    let text = claim(2, 1);
    set_raw(&server, &text, b"hello", &day);
    let empty = claim(3, 1);
    set_raw(&server, &empty, b"", &day);
    let future = claim(4, 1);
    set_raw(
        &server,
        &future,
        &[&[9], &good(&future)[1..]].concat(),
        &day,
    );
    let foreign = claim(5, 1);
    set_raw(&server, &foreign, &good(&claim(6, 1)), &day);
    let truncated = claim(7, 1);
    set_raw(&server, &truncated, &good(&truncated)[..130], &day);
    let no_ttl = claim(8, 1);
    set_raw(&server, &no_ttl, &good(&no_ttl), &[]);
    let bad_state = claim(9, 1);
    let mut bytes = good(&bad_state);
    bytes[1] = b'X';
    set_raw(&server, &bad_state, &bytes, &day);

    for mine in [
        &list, &text, &empty, &future, &foreign, &truncated, &no_ttl, &bad_state,
    ] {
        let before = server.command(&["DUMP", &redis_key(mine)]);
        let corrupt = |swapped: Result<_, StoreError>| match swapped {
            Err(StoreError::Corrupt(error)) => error,
            other => panic!("{:?}: {other:?}", mine.id),
        };
        corrupt(store.swap(&mine.id, Expect::Absent, &mine.acquire()).await);
        corrupt(store.read(&mine.id).await.map(|_| SwapResult::Applied));
        for write in [
            mine.acquire(),
            mine.renew(),
            complete(mine, "x"),
            mark_unknown(mine),
            Write::Delete,
        ] {
            // The owner of a claim can overwrite it, even if other parts of it are damaged.
            let is_claim = [&future, &foreign, &truncated, &no_ttl]
                .iter()
                .any(|other| other.id == mine.id);
            for token in [token(9), if is_claim { token(9) } else { mine.token }] {
                for expect in [
                    Expect::HeldBy(token),
                    Expect::OutcomeUnknown(token),
                    Expect::AnyState(token),
                ] {
                    corrupt(store.swap(&mine.id, expect, &write.clone()).await);
                }
            }
        }
        assert_eq!(
            server.command(&["DUMP", &redis_key(mine)]),
            before,
            "the value was modified"
        );
    }
    store.ping().await.unwrap();

    // Invalid values are listed and can be deleted. That deletion never removes a valid record.
    let page = store
        .list(Selection::All, &Cursor::Start, 500)
        .await
        .unwrap()
        .unwrap();
    let unreadable = page
        .records
        .iter()
        .filter(|entry| entry.summary.is_err())
        .count();
    assert_eq!((page.records.len(), unreadable, page.next), (8, 8, None));
    for mine in [
        &list, &text, &empty, &future, &foreign, &truncated, &no_ttl, &bad_state,
    ] {
        expect_applied(
            store
                .swap(&mine.id, Expect::Unreadable, &Write::Delete)
                .await,
        );
        assert_eq!(
            expect_conflict(
                store
                    .swap(&mine.id, Expect::Unreadable, &Write::Delete)
                    .await
            ),
            None
        );
        expect_applied(store.swap(&mine.id, Expect::Absent, &mine.acquire()).await);
        expect_conflict(
            store
                .swap(&mine.id, Expect::Unreadable, &Write::Delete)
                .await,
        )
        .unwrap();
    }
}

#[tokio::test]
async fn listing_among_unrelated_keys_is_bounded_and_complete() {
    let server = RedisServer::start_with(&[]);
    let store = open_redis(&server).await;

    let fill = "for i = 1, 20000 do redis.call('SET', 'other:' .. i, 'x') end return 1";
    assert_eq!(server.command(&["EVAL", fill, "0"]), ":1\r\n");

    // Add a non-record key in this namespace and a record key in another.
    server.command(&["SET", "test:config", "x"]);
    server.command(&[
        "SET",
        &redis_key(&claim(9, 1)).replace("test:", "test2:"),
        "x",
    ]);
    for number in 0..5 {
        let mine = claim(number, 1);
        expect_applied(store.swap(&mine.id, Expect::Absent, &mine.acquire()).await);
    }

    server.command(&["CONFIG", "RESETSTAT"]);
    let (mut record_ids, mut pages, mut cursor) = (Vec::new(), 0, Some(Cursor::Start));
    while let Some(from) = cursor {
        let page = store
            .list(Selection::All, &from, 500)
            .await
            .unwrap()
            .unwrap();
        pages += 1;
        assert!(page.records.len() <= 500);
        record_ids.extend(page.records.into_iter().map(|entry| entry.id));
        cursor = page.next;
    }

    record_ids.sort_unstable();
    assert_eq!(
        record_ids,
        (0..5).map(|number| claim(number, 1).id).collect::<Vec<_>>()
    );
    assert!(pages > 1, "a single page scanned the whole database");

    let stats = server.command(&["INFO", "commandstats"]);
    let calls = |name: &str| {
        stats
            .lines()
            .any(|line| line.starts_with(&format!("cmdstat_{name}:calls=5,")))
    };
    assert!(
        calls("getrange") && calls("pttl"),
        "each record should be read once: {stats}"
    );
    assert!(
        !stats.contains("cmdstat_get:") && !stats.contains("cmdstat_keys"),
        "{stats}"
    );
}

#[tokio::test]
async fn missing_scan_permission_affects_only_listing() {
    let server = RedisServer::start_with(&[]);
    set_user(&server, "oncegate", &REQUIRED_ACL.replace(" +scan", ""));
    let credentials = test_credentials();
    let store = open(Location::Redis(RedisAddress {
        credentials,
        ..address_of(&server)
    }))
    .await
    .unwrap();
    for number in 0..20 {
        let Err(StoreError::Refused(refusal)) =
            store.list(Selection::All, &Cursor::Start, 10).await
        else {
            panic!("listing succeeded unexpectedly")
        };
        let text = refusal.message;
        assert!(text.contains("+scan"), "{text}");
        // Claims keep working.
        let mine = claim(number, 1);
        expect_applied(store.swap(&mine.id, Expect::Absent, &mine.acquire()).await);
        store.ping().await.unwrap();
    }

    // The lack of another permission is not blamed on `SCAN`.
    server.command(&["ACL", "SETUSER", "oncegate", "+scan", "-ping"]);
    let error = poll_until(async || {
        let error = store.list(Selection::All, &Cursor::Start, 10).await.err();
        error.filter(|error| matches!(error, StoreError::Refused(_)))
    })
    .await;
    assert!(error.to_string().contains("'ping'"), "{error}");
}

#[tokio::test]
async fn replica_is_rejected() {
    let server = RedisServer::start_with(&[]);
    server.command(&["REPLICAOF", "127.0.0.1", "1"]);
    let reason = preflight_error(address_of(&server)).await;
    assert!(reason.contains("primary"), "{reason}");
}

#[tokio::test]
async fn revoked_permission_stops_claims_until_restored() {
    for lost in ["-eval -evalsha", "-evalsha", "-getrange", "-pttl"] {
        let server = RedisServer::start_with(&[]);
        set_user(&server, "oncegate", REQUIRED_ACL);
        let credentials = test_credentials();
        let store = open(Location::Redis(RedisAddress {
            credentials,
            ..address_of(&server)
        }))
        .await
        .unwrap();

        let (running, new) = (claim(1, 1), claim(2, 1));
        expect_applied(
            store
                .swap(&running.id, Expect::Absent, &running.acquire())
                .await,
        );

        set_user(&server, "oncegate", &format!("{REQUIRED_ACL} {lost}"));
        // `SET` is still allowed, so new claims would succeed but could not be renewed, and in most
        // cases not completed.
        let write = if lost == "-pttl" {
            running.renew()
        } else {
            complete(&running, "paid")
        };
        let swapped = store
            .swap(&running.id, Expect::HeldBy(running.token), &write)
            .await;
        assert!(
            matches!(swapped, Err(StoreError::Refused(_))),
            "{lost}: {swapped:?}"
        );

        for _ in 0..3 {
            let swapped = store.swap(&new.id, Expect::Absent, &new.acquire()).await;
            let Err(StoreError::Refused(refusal)) = swapped else {
                panic!("{lost}: {swapped:?}")
            };
            let text = refusal.message;
            assert!(
                text.contains("lacks a permission") && text.contains("ACL SETUSER"),
                "{lost}: {text}"
            );

            let pinged = store.ping().await;
            assert!(
                matches!(pinged, Err(StoreError::Refused(_))),
                "{lost}: {pinged:?}"
            );
        }
        assert_eq!(
            server.command(&["EXISTS", &redis_key(&new)]),
            ":0\r\n",
            "{lost}"
        );

        set_user(&server, "oncegate", REQUIRED_ACL);
        poll_until(async || store.ping().await.ok()).await;
        expect_applied(
            store
                .swap(
                    &running.id,
                    Expect::HeldBy(running.token),
                    &complete(&running, "paid"),
                )
                .await,
        );
        expect_applied(store.swap(&new.id, Expect::Absent, &new.acquire()).await);
    }
}

#[tokio::test]
async fn revoked_ping_permission_stops_claims_immediately() {
    let server = RedisServer::start_with(&[]);
    set_user(&server, "oncegate", REQUIRED_ACL);
    let credentials = test_credentials();
    let store = open(Location::Redis(RedisAddress {
        credentials,
        ..address_of(&server)
    }))
    .await
    .unwrap();

    set_user(&server, "oncegate", &format!("{REQUIRED_ACL} -ping"));
    assert!(matches!(store.ping().await, Err(StoreError::Refused(_))));

    let mine = claim(1, 1);
    let swapped = store.swap(&mine.id, Expect::Absent, &mine.acquire()).await;
    let Err(StoreError::Refused(refusal)) = swapped else {
        panic!("{swapped:?}")
    };
    let text = refusal.message;
    assert!(
        text.contains("ping") && text.contains("ACL SETUSER"),
        "{text}"
    );

    set_user(&server, "oncegate", REQUIRED_ACL);
    poll_until(async || store.ping().await.ok()).await;
    expect_applied(store.swap(&mine.id, Expect::Absent, &mine.acquire()).await);
}

#[tokio::test]
async fn wrong_password_and_missing_permission_are_explained() {
    let server = RedisServer::start_with(&[]);
    let user = |username: &str, password: &str| RedisAddress {
        credentials: Credentials {
            username: Some(username.to_owned()),
            password: Some(password.to_owned()),
        },
        ..address_of(&server)
    };
    let set_user = |name: &str, permissions: &str| set_user(&server, name, permissions);
    set_user("oncegate", REQUIRED_ACL);
    let store = open(Location::Redis(RedisAddress {
        database: 3,
        ..user("oncegate", "secret")
    }))
    .await
    .unwrap();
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
                &complete(&mine, vec![1; 40_000]),
            )
            .await,
    );
    assert!(store.read(&mine.id).await.unwrap().is_some());
    store.ping().await.unwrap();

    for (username, password) in [("oncegate", "wrong"), ("nobody", "secret")] {
        let reason = preflight_error(user(username, password)).await;
        assert!(
            reason.contains("store.url") && !reason.contains("secret"),
            "{reason}"
        );
    }
    for permission in [
        "ping", "info", "select", "get", "getrange", "strlen", "set", "del", "pttl", "eval",
        "evalsha",
    ] {
        let fewer: Vec<&str> = REQUIRED_ACL
            .split(' ')
            .filter(|entry| *entry != format!("+{permission}"))
            .collect();
        set_user("less", &fewer.join(" "));
        let reason = preflight_error(RedisAddress {
            database: 3,
            ..user("less", "secret")
        })
        .await;
        assert!(
            reason.contains("ACL SETUSER"),
            "without {permission}: {reason}"
        );
        assert!(
            reason.contains("lacks a permission"),
            "without {permission}: {reason}"
        );
    }
    server.command(&["CONFIG", "SET", "requirepass", "secret"]);
    let reason = preflight_error(address_of(&server)).await;
    assert!(reason.contains("password"), "{reason}");
    let credentials = Credentials {
        username: None,
        password: Some("secret".to_owned()),
    };
    let default = RedisAddress {
        credentials,
        ..address_of(&server)
    };
    open(Location::Redis(default))
        .await
        .unwrap()
        .ping()
        .await
        .unwrap();
}

#[tokio::test]
async fn nonexistent_database_is_rejected() {
    let server = RedisServer::start_with(&[]);
    let reason = preflight_error(RedisAddress {
        database: 99,
        ..address_of(&server)
    })
    .await;
    assert!(reason.contains("database"), "{reason}");
}

#[tokio::test]
async fn store_opens_before_redis_is_available() {
    let mut server = RedisServer::start();
    let address = address_of(&server);
    server.kill();
    let store = open(Location::Redis(address)).await.unwrap();

    let mine = claim(1, 1);
    let started = Instant::now();
    assert!(matches!(
        store.ping().await,
        Err(StoreError::Unreachable(_))
    ));

    let swapped = store.swap(&mine.id, Expect::Absent, &mine.acquire()).await;
    assert!(
        matches!(swapped, Err(StoreError::Unreachable(_))),
        "{swapped:?}"
    );
    assert!(
        started.elapsed() < STORE_TIMEOUT / 2,
        "operations must fail fast while Redis is down: {:?}",
        started.elapsed()
    );

    server.restart();
    poll_until(async || store.ping().await.ok()).await;
    expect_applied(store.swap(&mine.id, Expect::Absent, &mine.acquire()).await);
}

#[tokio::test]
async fn acknowledged_writes_survive_redis_restart() {
    let mut server = RedisServer::start();
    let store = open_redis(&server).await;

    for number in 0..20 {
        let mine = claim(number, 1);
        expect_applied(store.swap(&mine.id, Expect::Absent, &mine.acquire()).await);
        if number % 2 == 0 {
            expect_applied(
                store
                    .swap(
                        &mine.id,
                        Expect::HeldBy(mine.token),
                        &complete(&mine, "paid"),
                    )
                    .await,
            );
        }
    }

    server.restart();
    poll_until(async || store.ping().await.ok()).await;
    for number in 0..20 {
        let mine = claim(number, 1);
        let stored = expect_conflict(
            store
                .swap(&mine.id, Expect::Absent, &claim(number, 2).acquire())
                .await,
        )
        .unwrap();
        let state = if number % 2 == 0 {
            State::Completed(stored_response("paid"))
        } else {
            State::Claimed
        };
        assert_eq!(stored.record, mine.record(state), "record {number}");
    }
}

#[tokio::test]
async fn timed_out_write_is_indeterminate() {
    let server = RedisServer::start_with(&[]);
    let store = open_with_timeout(&server, Duration::from_secs(1)).await;

    let mine = claim(1, 1);
    store.ping().await.unwrap();
    server.pause();
    let started = Instant::now();
    let swapped = store.swap(&mine.id, Expect::Absent, &mine.acquire()).await;
    let elapsed = started.elapsed();
    server.resume();
    assert!(
        matches!(swapped, Err(StoreError::Indeterminate(_))),
        "{swapped:?}"
    );
    assert!(
        elapsed >= Duration::from_secs(1) && elapsed < Duration::from_secs(5),
        "{elapsed:?}"
    );

    // Redis applied the write after resuming, so a retry finds its own token.
    let stored =
        poll_until(
            async || match store.swap(&mine.id, Expect::Absent, &mine.acquire()).await {
                Ok(SwapResult::Conflict { current: stored }) => stored,
                Ok(SwapResult::Applied) => panic!("the first command was not carried out"),
                Ok(SwapResult::Recreated) => panic!("a claim cannot be recreated"),
                Err(_) => None,
            },
        )
        .await;
    assert_eq!(stored.record.token, mine.token);
}

#[tokio::test]
async fn write_on_broken_connection_is_indeterminate_immediately() {
    let mut server = RedisServer::start_with(&[]);
    let store = open_redis(&server).await;

    server.pause();
    let pending = tokio::spawn({
        let store = Arc::clone(&store);
        async move {
            store
                .swap(&claim(1, 1).id, Expect::Absent, &claim(1, 1).acquire())
                .await
        }
    });

    // Give the command time to reach the suspended server's socket.
    tokio::time::sleep(Duration::from_millis(100)).await;
    let started = Instant::now();
    server.kill();
    let swapped = pending.await.unwrap();
    assert!(
        matches!(swapped, Err(StoreError::Indeterminate(_))),
        "{swapped:?}"
    );
    assert!(
        started.elapsed() < STORE_TIMEOUT / 2,
        "{:?}",
        started.elapsed()
    );
}

#[tokio::test]
async fn unresponsive_redis_is_marked_down_and_recovers() {
    let server = RedisServer::start_with(&[]);
    let store = open_with_timeout(&server, Duration::from_millis(500)).await;
    server.pause();
    // After a few failed health checks, operations fail immediately without being sent.
    poll_until(async || {
        matches!(store.ping().await, Err(StoreError::Unreachable(_))).then_some(())
    })
    .await;
    server.resume();
    poll_until(async || store.ping().await.ok()).await;
}

#[tokio::test]
async fn unsafe_setting_at_runtime_suspends_the_store() {
    let mut server = RedisServer::start();
    let store = open_redis(&server).await;

    server.command(&["CONFIG", "SET", "maxmemory-policy", "volatile-ttl"]);
    server.command(&["CLIENT", "KILL", "TYPE", "normal"]);
    let message = poll_until(async || match store.ping().await {
        Err(StoreError::Refused(refusal)) => Some(refusal.message),
        Ok(()) | Err(_) => None,
    })
    .await;
    assert!(message.contains("volatile-ttl"), "{message}");

    let mine = claim(1, 1);
    assert!(matches!(
        store.swap(&mine.id, Expect::Absent, &mine.acquire()).await,
        Err(StoreError::Refused(_))
    ));

    server.command(&["CONFIG", "SET", "maxmemory-policy", "noeviction"]);
    poll_until(async || store.ping().await.ok()).await;
    expect_applied(store.swap(&mine.id, Expect::Absent, &mine.acquire()).await);
    server.kill();
}

#[tokio::test]
async fn primary_demoted_to_replica_is_rejected() {
    let server = RedisServer::start_with(&[]);
    let store = open_redis(&server).await;

    let (mine, new) = (claim(1, 1), claim(2, 1));
    expect_applied(store.swap(&mine.id, Expect::Absent, &mine.acquire()).await);
    expect_applied(
        store
            .swap(
                &mine.id,
                Expect::HeldBy(mine.token),
                &complete(&mine, "paid"),
            )
            .await,
    );

    server.command(&["REPLICAOF", "127.0.0.1", "1"]);
    let swapped = store.swap(&new.id, Expect::Absent, &new.acquire()).await;
    let Err(StoreError::Refused(refusal)) = swapped else {
        panic!("{swapped:?}")
    };
    let text = refusal.message;
    assert!(
        text.contains("READONLY") && text.contains("primary"),
        "{text}"
    );

    poll_until(async || match store.ping().await {
        Err(StoreError::Refused(refusal)) => {
            let is_replica = refusal.message.contains("this Redis is a slave");
            is_replica.then_some(())
        }
        Ok(()) | Err(_) => None,
    })
    .await;
    server.command(&["REPLICAOF", "NO", "ONE"]);
    poll_until(async || store.ping().await.ok()).await;
}

#[tokio::test]
async fn full_redis_rejects_only_new_claims() {
    let server = RedisServer::start_with(&[]);
    let store = open_redis(&server).await;

    let (paid, running, new) = (claim(1, 1), claim(2, 1), claim(3, 1));
    for mine in [&paid, &running] {
        expect_applied(store.swap(&mine.id, Expect::Absent, &mine.acquire()).await);
    }
    expect_applied(
        store
            .swap(
                &paid.id,
                Expect::HeldBy(paid.token),
                &complete(&paid, "paid"),
            )
            .await,
    );

    server.command(&["CONFIG", "SET", "maxmemory", "1"]);
    let swapped = store.swap(&new.id, Expect::Absent, &new.acquire()).await;
    assert!(
        matches!(swapped, Err(StoreError::Suspended(SuspendReason::Full))),
        "{swapped:?}"
    );

    let stored = expect_conflict(
        store
            .swap(&paid.id, Expect::Absent, &claim(1, 2).acquire())
            .await,
    )
    .unwrap();
    assert_eq!(
        stored.record.state,
        State::Completed(stored_response("paid"))
    );

    expect_applied(
        store
            .swap(&running.id, Expect::HeldBy(running.token), &running.renew())
            .await,
    );
    expect_applied(
        store
            .swap(
                &running.id,
                Expect::HeldBy(running.token),
                &complete(&running, vec![1; 50_000]),
            )
            .await,
    );
}

#[tokio::test]
async fn namespaces_are_isolated() {
    let server = RedisServer::start_with(&[]);
    let mine = claim(1, 1);
    let first = open_redis(&server).await;
    let other = Settings {
        namespace: "other".to_owned(),
        ..settings(Location::Redis(address_of(&server)))
    };
    let second = store::open(&other).await.unwrap();

    expect_applied(first.swap(&mine.id, Expect::Absent, &mine.acquire()).await);
    expect_applied(second.swap(&mine.id, Expect::Absent, &mine.acquire()).await);

    // Each namespace has a record and an index.
    assert!(
        server.command(&["DBSIZE"]).starts_with(":4"),
        "{}",
        server.command(&["KEYS", "*"])
    );
}
