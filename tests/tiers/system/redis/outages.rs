//! When Redis is down, slow or loses a reply, no request executes twice, and none executes without
//! a claim unless the route allows a bypass.

use std::{
    io::Write,
    net::{Ipv4Addr, TcpStream},
    thread,
    time::{Duration, Instant},
};

use crate::support::{
    client::{Req, parallel},
    fault_relay::FaultRelay,
    proxy::{Proxy, ProxyBuilder},
    redis::RedisServer,
    upstream::{Script, Upstream, incompressible_bytes},
};

fn proxy_via(upstream: &Upstream, relay: &FaultRelay) -> ProxyBuilder {
    Proxy::builder(upstream).store(&format!("redis://{}/0", relay.address()))
}

#[test]
fn outage_returns_503_without_executing() {
    let mut redis = RedisServer::start();
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).store(&redis.url()).start();

    proxy.send(&Req::pay("k1")).assert_executed(201);
    redis.kill();
    let response = proxy.send(&Req::pay("k2"));
    response.assert_problem(503, "store-unavailable", "not-executed");
    assert!(response.has_header("retry-after"));

    // Replays need the store too.
    proxy
        .send(&Req::pay("k1"))
        .assert_problem(503, "store-unavailable", "not-executed");

    // Unprotected requests are still forwarded.
    proxy.send(&Req::get("/x")).assert_unmarked(201);
    proxy.wait_not_ready();
    assert_eq!(proxy.admin_get("/livez").status, 200);

    redis.restart();
    proxy.wait_ready();
    proxy.send(&Req::pay("k1")).assert_replayed(201);
    proxy.send(&Req::pay("k2")).assert_executed(201);
    assert_eq!(
        (upstream.executions("k1"), upstream.executions("k2")),
        (1, 1)
    );
}

#[test]
fn latency_over_half_of_the_timeout_is_no_outage() {
    let (redis, upstream) = (RedisServer::start(), Upstream::payments());
    // Setting up an empty store takes many round trips.
    drop(Proxy::builder(&upstream).store(&redis.url()).start());
    let relay = FaultRelay::start(redis.address());
    relay.delay_replies(Duration::from_millis(310));
    let proxy = proxy_via(&upstream, &relay)
        .set("store", "timeout = '600ms'")
        .start();

    // Each key takes two round trips, so together they outlast three heartbeats.
    for key in 0..7 {
        proxy
            .send(&Req::pay(&format!("k{key}")))
            .assert_executed(201);
    }

    assert_eq!(upstream.executions_total(), 7);
    assert_eq!(proxy.log_count("cannot be reached"), 0);
}

#[test]
fn busy_server_is_logged_with_its_reply() {
    let redis = RedisServer::start_with(&["--busy-reply-threshold", "100"]);
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).store(&redis.url()).start();

    redis.try_command(&["EVAL", "while true do end", "0"]);

    proxy.wait_log_text("the store is not ready: BUSY");
    assert_eq!(proxy.log_count("cannot be reached"), 0);
}

#[test]
fn revoked_permission_stops_executions_until_restored() {
    let redis = RedisServer::start();
    let (upstream, latch) = Upstream::with_latch();
    let acl = |permissions: &str| {
        let args: Vec<&str> = "ACL SETUSER proxy on >secret ~oncegate:*"
            .split(' ')
            .chain(permissions.split(' '))
            .collect();
        assert_eq!(redis.command(&args), "+OK\r\n");
    };

    acl(
        "resetchannels -@all +ping +info +select +get +mget +getrange +strlen +set +del +pttl \
         +eval +evalsha +scan",
    );
    let proxy = Proxy::builder(&upstream)
        .store(&redis.url().replace("://", "://proxy:secret@"))
        .start();

    latch.release_one();
    proxy.send(&Req::pay("k1")).assert_executed(201);

    // This key is claimed before the revocation, but its outcome cannot be stored.
    let mut running = Req::pay("k2").begin(proxy.address());
    upstream.wait_requests(2);
    acl("-eval -evalsha");
    latch.open();
    running.response().assert_marked(201, "unrecorded");

    for key in ["k3", "k4", "k5"] {
        proxy
            .send(&Req::pay(key))
            .assert_problem(503, "store-unavailable", "not-executed");
        assert_eq!(upstream.executions(key), 0);
    }

    proxy.wait_not_ready();
    let logged = proxy.wait_log("the missing permission", |event| {
        event["level"] == "ERROR" && event.to_string().contains("the store cannot be used")
    });
    assert!(
        logged.to_string().contains("eval") && logged.to_string().contains("ACL SETUSER"),
        "{logged}"
    );

    acl("+eval +evalsha");
    proxy.wait_ready();
    proxy.send(&Req::pay("k3")).assert_executed(201);
    proxy
        .send_until_settled(&Req::pay("k2"))
        .assert_replayed(201);
    assert_eq!(
        (upstream.executions("k2"), upstream.executions("k3")),
        (1, 1)
    );
}

/// Returns the command that reads a record's length. The claim pipeline does not contain it.
fn strlen_call(redis_key: &str) -> String {
    format!("STRLEN\r\n${}\r\n{redis_key}\r\n", redis_key.len())
}

#[test]
fn existing_key_is_not_bypassed_when_its_read_is_denied() {
    let redis = RedisServer::start();
    let relay = FaultRelay::start(redis.address());
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        exchange.respond(201, &[], &incompressible_bytes(100_000, 1));
    }));

    let acl = |permissions: &str| {
        let args: Vec<&str> = "ACL SETUSER proxy on >secret ~oncegate:*"
            .split(' ')
            .chain(permissions.split(' '))
            .collect();
        assert_eq!(redis.command(&args), "+OK\r\n");
    };

    acl(
        "resetchannels -@all +ping +info +select +get +mget +getrange +strlen +set +del +pttl \
         +eval +evalsha +scan",
    );
    let other = Proxy::builder(&upstream).store(&redis.url()).start();
    let proxy = Proxy::builder(&upstream)
        .store(&format!("redis://proxy:secret@{}/0", relay.address()))
        .set("store", "timeout = \"500ms\"")
        .defaults("store_down = \"bypass\"")
        .start();

    other.send(&Req::pay("k1")).assert_executed(201);

    // A large record is read in further round trips after the conflicting claim.
    let name = redis.record_keys().remove(0);
    relay.hold_at(strlen_call(&name).as_bytes());
    let mut retry = Req::pay("k1").begin(proxy.address());
    relay.wait_held();

    acl("-strlen");
    relay.restore();
    retry
        .response()
        .assert_problem(503, "store-unavailable", "not-executed");
    assert_eq!(upstream.executions("k1"), 1);
}

#[test]
fn full_redis_is_not_bypassed_when_the_key_lookup_fails() {
    let redis = RedisServer::start();
    let relay = FaultRelay::start(redis.address());
    let upstream = Upstream::payments();
    let proxy = proxy_via(&upstream, &relay)
        .set("store", "timeout = \"500ms\"")
        .defaults("store_down = \"bypass\"")
        .start();

    proxy.send(&Req::pay("k1")).assert_executed(201);
    redis.command(&["CONFIG", "SET", "maxmemory", "1"]);
    // Redis rejects the claim, and the reply to the following read is lost.
    let name = redis.record_keys().remove(0);
    relay.lose_reply_to(strlen_call(&name).as_bytes());
    let retry = proxy.send(&Req::pay("k1"));
    relay.wait_lost_replies(1);
    // The proxy may repeat the read in time to find the record.
    match retry.status {
        503 => retry.assert_problem(503, "store-unavailable", "not-executed"),
        _ => retry.assert_replayed(201),
    };
    assert_eq!(upstream.executions("k1"), 1);
}

#[test]
fn bypassed_request_is_marked_unprotected() {
    let mut redis = RedisServer::start();
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        exchange.respond(201, &[("Idempotent-Replayed", "true")], b"");
    }));
    let proxy = Proxy::builder(&upstream)
        .store(&redis.url())
        .defaults("store_down = \"bypass\"")
        .start();

    proxy.send(&Req::pay("k1")).assert_executed(201);
    redis.kill();
    proxy.wait_not_ready();
    let response = proxy.send(&Req::pay("k2"));
    response.assert_marked(201, "unprotected");
    assert!(
        !response.has_header("idempotent-replayed"),
        "the upstream's replay header must be removed"
    );
    assert_eq!(upstream.executions("k2"), 1);

    redis.restart();
    proxy.wait_ready();
    proxy.send(&Req::pay("k1")).assert_replayed(201);
}

#[test]
fn bypassed_request_withholds_its_key() {
    let (mut redis, upstream) = (RedisServer::start(), Upstream::payments());
    let config = Proxy::builder(&upstream)
        .store(&redis.url())
        .defaults("store_down = \"bypass\"");
    let proxy = config.defaults("key.forward = false").start();
    redis.kill();
    proxy.wait_not_ready();
    proxy.send(&Req::pay("k")).assert_marked(201, "unprotected");
    assert_eq!(upstream.last_request().header("idempotency-key"), None);
}

#[test]
fn key_with_pending_outcome_write_is_not_bypassed() {
    let mut redis = RedisServer::start();
    let (upstream, latch) = Upstream::with_latch();
    let proxy = Proxy::builder(&upstream).store(&redis.url());
    let proxy = proxy.defaults("store_down = \"bypass\"").start();

    let mut client = Req::pay("k1").begin(proxy.address());
    upstream.wait_requests(1);
    redis.kill();
    proxy
        .send(&Req::pay("k1"))
        .assert_problem(503, "store-unavailable", "not-executed");

    latch.open();
    client.response().assert_marked(201, "unrecorded");

    for _ in 0..2 {
        proxy
            .send(&Req::pay("k1"))
            .assert_problem(503, "store-unavailable", "not-executed");
    }

    proxy
        .send(&Req::pay("k2"))
        .assert_marked(201, "unprotected");

    redis.restart();
    // Retries find the claim until the background write completes.
    proxy.wait_until("the response is stored", || {
        proxy.send(&Req::pay("k1")).is_replay()
    });
    assert_eq!(upstream.executions("k1"), 1);
}

#[test]
fn indeterminate_claim_is_not_bypassed() {
    let redis = RedisServer::start();
    let relay = FaultRelay::start(redis.address());
    let upstream = Upstream::payments();
    let proxy = proxy_via(&upstream, &relay)
        .set("store", "timeout = \"250ms\"")
        .defaults("store_down = \"bypass\"")
        .start();

    proxy.send(&Req::pay("warm")).assert_executed(201);
    relay.stall_replies();
    let response = proxy.send(&Req::pay("k1"));
    response.assert_problem(503, "store-unavailable", "not-executed");
    assert_eq!(upstream.executions("k1"), 0);

    // Redis applied the claim. The proxy releases it once replies arrive again.
    relay.restore();
    let retry = proxy.send_until_settled(&Req::pay("k1"));
    retry.assert_executed(201);
    assert_eq!(upstream.executions("k1"), 1);
}

#[test]
fn claim_with_lost_reply_executes_once() {
    let redis = RedisServer::start();
    let relay = FaultRelay::start(redis.address());
    let upstream = Upstream::payments();
    let proxy = proxy_via(&upstream, &relay).start();

    proxy.send(&Req::pay("warm")).assert_executed(201);
    for round in 1..=5 {
        relay.lose_reply_to(b"SET");
        let key = format!("k{round}");
        let first = proxy.send(&Req::pay(&key));
        relay.wait_lost_replies(round);
        // The proxy either repeats the claim and finds its own token, or returns 503 without
        // executing.
        match first.status {
            201 => drop(first.assert_executed(201)),
            _ => drop(first.assert_problem(503, "store-unavailable", "not-executed")),
        }

        let so_far = upstream.executions(&key);
        assert_eq!(so_far, usize::from(first.status == 201));

        let retry = proxy.send_until_settled(&Req::pay(&key));
        assert_eq!(retry.status, 201, "{retry:?}");
        assert_eq!(upstream.executions(&key), 1);
    }
}

#[test]
fn completion_with_lost_reply_is_retried() {
    let redis = RedisServer::start();
    let relay = FaultRelay::start(redis.address());
    let (upstream, latch) = Upstream::with_latch();
    let proxy = proxy_via(&upstream, &relay).start();

    let mut client = Req::pay("k1").begin(proxy.address());
    upstream.wait_requests(1);

    // Match the write to this record, because the periodic checks also run scripts.
    relay.lose_reply_to(format!("{}\r\n$17\r\nI", only_record_key(&redis)).as_bytes());
    latch.open();
    let first = client.response();
    assert_eq!(first.status, 201);
    assert!(
        ["executed", "unrecorded"].contains(&first.idempotency_status()),
        "{first:?}"
    );

    relay.wait_lost_replies(1);
    proxy
        .send_until_not(&Req::pay("k1"), "in-progress")
        .assert_replayed(201);
    assert_eq!(upstream.executions("k1"), 1);
}

#[test]
fn unrecorded_response_is_sent_and_stored_later() {
    let redis = RedisServer::start();
    let relay = FaultRelay::start(redis.address());
    let (upstream, latch) = Upstream::with_latch();
    let proxy = proxy_via(&upstream, &relay).start();

    let mut client = Req::pay("k1").begin(proxy.address());
    upstream.wait_requests(1);
    relay.cut();
    latch.open();
    let first = client.response();
    first.assert_marked(201, "unrecorded");
    assert_eq!(first.text(), "{\"paid\":1}");

    proxy
        .send(&Req::pay("k1"))
        .assert_problem(503, "store-unavailable", "not-executed");

    relay.restore();
    proxy
        .send_until_settled(&Req::pay("k1"))
        .assert_replayed(201);
    assert_eq!(upstream.executions("k1"), 1);
}

#[test]
fn failed_renewals_do_not_abort_the_execution() {
    let redis = RedisServer::start();
    let relay = FaultRelay::start(redis.address());
    let (upstream, latch) = Upstream::with_latch();
    let proxy = proxy_via(&upstream, &relay)
        .defaults("lease = \"1s\"")
        .start();

    let mut client = Req::pay("k1").begin(proxy.address());
    upstream.wait_requests(1);
    relay.cut();
    // Let the lease expire.
    assert!(client.is_silent_for(Duration::from_millis(1500)));

    relay.restore();
    proxy.wait_ready();
    proxy
        .send(&Req::pay("k1"))
        .assert_problem(409, "outcome-unknown", "unknown");

    latch.open();
    client.response().assert_executed(201);
    proxy.send(&Req::pay("k1")).assert_replayed(201);
    assert_eq!(upstream.executions("k1"), 1);
}

#[test]
fn unresponsive_store_returns_503() {
    let redis = RedisServer::start();
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .store(&redis.url())
        .set("store", "timeout = \"250ms\"")
        .start();

    proxy.send(&Req::pay("warm")).assert_executed(201);
    redis.pause();
    let started = Instant::now();
    proxy
        .send(&Req::pay("k1"))
        .assert_problem(503, "store-unavailable", "not-executed");
    let elapsed = started.elapsed();
    assert!(elapsed < Duration::from_secs(5), "{elapsed:?}");

    redis.resume();
    proxy
        .send_until_settled(&Req::pay("k1"))
        .assert_executed(201);
    assert_eq!(upstream.executions("k1"), 1);
}

#[test]
fn proxy_starts_unready_without_its_store() {
    let mut redis = RedisServer::start();
    let upstream = Upstream::payments();
    redis.kill();
    let proxy = Proxy::builder(&upstream)
        .store(&redis.url())
        .skip_ready_wait()
        .start();
    proxy.wait_not_ready();

    assert_eq!(proxy.admin_get("/livez").status, 200);
    proxy
        .send(&Req::pay("k1"))
        .assert_problem(503, "store-unavailable", "not-executed");
    proxy.send(&Req::get("/x")).assert_unmarked(201);

    redis.restart();
    proxy.wait_ready();
    proxy.send(&Req::pay("k1")).assert_executed(201);
    assert_eq!(upstream.executions("k1"), 1);
}

#[test]
fn eviction_policy_is_rejected_at_startup_unless_allowed() {
    let redis = RedisServer::start_with(&["--maxmemory-policy", "allkeys-lru"]);
    let upstream = Upstream::payments();
    let (code, log) = Proxy::builder(&upstream)
        .store(&redis.url())
        .start_expecting_exit();
    assert_eq!(code, 69, "{log}");
    for word in [
        "maxmemory-policy",
        "allkeys-lru",
        "noeviction",
        "store.allow_eviction",
    ] {
        assert!(log.contains(word), "{log}");
    }

    let proxy = Proxy::builder(&upstream)
        .store(&redis.url())
        .set("store", "allow_eviction = true")
        .start();
    proxy.send(&Req::pay("k1")).assert_executed(201);
}

#[test]
fn wrong_password_is_rejected_at_startup() {
    let redis = RedisServer::start_with(&["--requirepass", "right"]);
    let upstream = Upstream::payments();
    let url = |password: &str| {
        redis
            .url()
            .replace("redis://", &format!("redis://:{password}@"))
    };
    let (code, log) = Proxy::builder(&upstream)
        .store(&url("wrong-canary"))
        .start_expecting_exit();

    assert_eq!(code, 69, "{log}");
    assert!(
        !log.contains("wrong-canary"),
        "a password is never logged: {log}"
    );

    let proxy = Proxy::builder(&upstream).store(&url("right")).start();
    proxy.send(&Req::pay("k1")).assert_executed(201);
}

#[test]
fn eviction_policy_set_at_runtime_suspends_claims_without_exiting() {
    let mut redis = RedisServer::start();
    let upstream = Upstream::payments();
    let mut proxy = Proxy::builder(&upstream).store(&redis.url()).start();

    proxy.send(&Req::pay("k1")).assert_executed(201);
    redis.command(&["CONFIG", "SET", "maxmemory-policy", "allkeys-lru"]);
    // The policy is checked on each new connection.
    redis.command(&["CLIENT", "KILL", "TYPE", "normal"]);
    proxy.wait_not_ready();
    proxy
        .send(&Req::pay("k2"))
        .assert_problem(503, "store-unavailable", "not-executed");
    assert!(proxy.is_running());

    redis.command(&["CONFIG", "SET", "maxmemory-policy", "noeviction"]);
    proxy.wait_ready();
    proxy.send(&Req::pay("k2")).assert_executed(201);
    redis.kill();
}

#[test]
fn every_lost_connection_is_reestablished() {
    let redis = RedisServer::start();
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .store(&redis.url())
        .env("TOKIO_WORKER_THREADS", "3")
        .start();

    let connections = || {
        let list = redis.command(&["CLIENT", "LIST"]);
        let from_proxy = list
            .lines()
            .filter(|line| line.starts_with("id=") && !line.contains("cmd=client"));
        from_proxy
            .filter_map(|line| line.split(['=', ' ']).nth(1).map(str::to_owned))
            .collect::<Vec<_>>()
    };

    // One connection per worker thread, one for large records, and one for all other threads.
    assert_eq!(connections().len(), 5);

    for index in 0..5 {
        let lost = connections().swap_remove(index);
        redis.command(&["CLIENT", "KILL", "ID", &lost]);
        proxy.wait_until("the proxy has reconnected", || {
            connections().len() == 5 && !connections().contains(&lost)
        });

        // Each client is assigned to a different worker thread.
        let mut clients = [proxy.connect(), proxy.connect(), proxy.connect()];
        for (thread, client) in clients.iter_mut().enumerate() {
            let key = format!("k{index}-{thread}");
            client.send(&Req::pay(&key).bytes());
            client.response().assert_executed(201);
            client.send(&Req::pay(&key).bytes());
            client.response().assert_replayed(201);
            assert_eq!(upstream.executions(&key), 1);
        }
    }
}

#[test]
fn unreadable_record_blocks_execution() {
    let redis = RedisServer::start();
    let upstream = Upstream::payments();

    for policy in [
        "unknown = \"hold\"",
        "unknown = \"retry\"",
        "store_down = \"bypass\"",
    ] {
        redis.command(&["FLUSHALL"]);
        let proxy = Proxy::builder(&upstream)
            .store(&redis.url())
            .defaults(policy)
            .start();

        let executed = upstream.executions("k1");
        proxy.send(&Req::pay("k1")).assert_executed(201);

        let redis_key = only_record_key(&redis);
        for garbage in ["", "x", "\u{1}\u{2}\u{3}", "{\"state\":\"completed\"}"] {
            redis.command(&["SET", &redis_key, garbage, "KEEPTTL"]);
            let response = proxy.send(&Req::pay("k1"));
            assert_eq!(
                response.summary(),
                (409, "outcome-unknown".to_owned(), "unknown".to_owned()),
                "{policy}, {garbage:?}"
            );
        }

        // A value without a TTL is also invalid.
        redis.command(&["SET", &redis_key, "x"]);
        proxy
            .send(&Req::pay("k1"))
            .assert_problem(409, "outcome-unknown", "unknown");

        redis.command(&["DEL", &redis_key]);
        redis.command(&["RPUSH", &redis_key, "x"]);
        let response = proxy.send(&Req::pay("k1"));
        assert!(
            [409, 503].contains(&response.status),
            "a list where a record should be: {response:?}"
        );
        assert_eq!(upstream.executions("k1"), executed + 1);
    }
}

fn only_record_key(redis: &RedisServer) -> String {
    let [redis_key] = &redis.record_keys()[..] else {
        panic!("expected exactly one record, got {:?}", redis.record_keys())
    };
    redis_key.clone()
}

#[test]
fn full_or_read_only_redis_is_not_bypassed() {
    let redis = RedisServer::start();
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .store(&redis.url())
        .defaults("store_down = \"bypass\"")
        .start();

    for (key, fault, repair) in [
        (
            "full",
            ["CONFIG", "SET", "maxmemory", "1"].as_slice(),
            ["CONFIG", "SET", "maxmemory", "0"].as_slice(),
        ),
        (
            "replica",
            &["REPLICAOF", "127.0.0.1", "1"],
            &["REPLICAOF", "NO", "ONE"],
        ),
    ] {
        proxy.wait_ready();
        redis.command(fault);
        proxy
            .send(&Req::pay(key))
            .assert_problem(503, "store-unavailable", "not-executed");

        proxy.wait_not_ready();
        proxy
            .send(&Req::pay(key))
            .assert_problem(503, "store-unavailable", "not-executed");
        assert_eq!(upstream.executions(key), 0);

        redis.command(repair);
        proxy
            .send_until_settled(&Req::pay(key))
            .assert_executed(201);
        assert_eq!(upstream.executions(key), 1);
    }
}

#[test]
fn slow_redis_is_named_in_the_log() {
    let redis = RedisServer::start();
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .store(&redis.url())
        .set("store", "timeout = '1s'")
        .start();
    proxy.send_until_settled(&Req::pay("known"));
    redis.command(&["CLIENT", "PAUSE", "600000", "WRITE"]);

    proxy
        .send(&Req::pay("k1").header("X-Request-Id", "slow"))
        .assert_problem(503, "store-unavailable", "not-executed");

    let line = proxy.wait_log("the 503", |event| event["request_id"] == "slow");
    assert_eq!(line["cause"], "the store did not reply");
    proxy.wait_log("the warning", |event| {
        event["level"] == "WARN" && event["record_id"] == line["record_id"]
    });
    assert_eq!(upstream.executions("k1"), 0);
}

#[test]
fn redis_with_paused_writes_is_not_bypassed() {
    let redis = RedisServer::start();
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .store(&redis.url())
        .set("store", "timeout = \"1s\"");
    let proxy = proxy.defaults("store_down = \"bypass\"").start();

    proxy.send_until_settled(&Req::pay("known"));
    redis.command(&["CLIENT", "PAUSE", "600000", "WRITE"]);
    // This covers the lost heartbeats, the first attempt to reconnect and its failure.
    proxy.wait_until("the attempt to reconnect fails", || {
        let has_failed = proxy.log_count("but not to writes") > 0;
        assert_eq!(proxy.send(&Req::pay("known")).status, 503);
        has_failed
    });
    assert_eq!(upstream.executions("known"), 1);
}

#[test]
fn redis_that_refuses_connections_is_not_bypassed() {
    for (setting, logged) in [
        ("requirepass other", "NOAUTH"),
        ("maxclients 1", "max number of clients"),
    ] {
        let redis = RedisServer::start();
        let upstream = Upstream::payments();
        let proxy = Proxy::builder(&upstream)
            .store(&redis.url())
            .defaults("store_down = \"bypass\"")
            .start();

        proxy.send(&Req::pay("known")).assert_executed(201);

        // This connection stays open, as the only client.
        let mut admin = TcpStream::connect(("127.0.0.1", redis.port())).unwrap();
        let commands = format!("CONFIG SET {setting}\r\nCLIENT KILL TYPE normal\r\n");
        admin.write_all(commands.as_bytes()).unwrap();
        proxy.wait_log_text(logged);
        for key in ["known", "new"] {
            proxy
                .send(&Req::pay(key))
                .assert_problem(503, "store-unavailable", "not-executed");
        }
        assert_eq!(upstream.executions_total(), 1, "{setting}");
    }
}

#[test]
fn connects_over_unix_socket() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("redis.sock");
    let _redis = RedisServer::start_with(&["--unixsocket", socket.to_str().unwrap()]);
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .store(&format!("redis+unix:{}", socket.display()))
        .start();
    proxy.send(&Req::pay("k1")).assert_executed(201);
    proxy.send(&Req::pay("k1")).assert_replayed(201);
}

#[test]
fn read_only_redis_is_unready_but_still_replays() {
    let redis = RedisServer::start();
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).store(&redis.url()).start();

    proxy.send(&Req::pay("k1")).assert_executed(201);
    redis.command(&["CONFIG", "SET", "min-replicas-to-write", "1"]);
    proxy
        .send(&Req::pay("k2"))
        .assert_problem(503, "store-unavailable", "not-executed");
    proxy.wait_not_ready();
    proxy.wait_log("the rejected write", |event| {
        event["level"] == "ERROR" && event.to_string().contains("NOREPLICAS")
    });

    // A slow start also logs a recovery.
    let recoveries = proxy.log_count("store is healthy again");
    // Continue for longer than a config check stays valid.
    for _ in 0..70 {
        proxy.send(&Req::pay("k1")).assert_replayed(201);
        proxy
            .send(&Req::pay("k2"))
            .assert_problem(503, "store-unavailable", "not-executed");
        assert_eq!(proxy.admin_get("/readyz").status, 503);
        thread::sleep(Duration::from_millis(100));
    }
    assert_eq!(proxy.log_count("store did not confirm a claim"), 0);
    assert_eq!(proxy.log_count("store is healthy again"), recoveries);

    redis.command(&["CONFIG", "SET", "min-replicas-to-write", "0"]);
    proxy.wait_ready();
    proxy.send(&Req::pay("k2")).assert_executed(201);
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn maxclients_error_is_logged() {
    let redis = RedisServer::start();
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).store(&redis.url()).start();

    proxy.send(&Req::pay("k1")).assert_executed(201);

    // This connection survives `CLIENT KILL` and uses the only slot.
    let mut last = TcpStream::connect((Ipv4Addr::LOCALHOST, redis.port())).unwrap();
    last.write_all(b"CONFIG SET maxclients 1\r\nCLIENT KILL TYPE normal\r\n")
        .unwrap();
    proxy.wait_not_ready();
    proxy.wait_log("maxclients", |event| {
        event["level"] == "ERROR" && event.to_string().contains("raise maxclients in Redis")
    });
}

#[test]
fn pending_outcome_is_not_reported_unknown_after_an_outage() {
    let policies = [("retry", "reject"), ("hold", "reject"), ("retry", "wait")];

    parallel(policies.len(), |index| {
        let (unknown, in_flight) = policies[index];
        let mut redis = RedisServer::start();
        let (upstream, latch) = Upstream::with_latch();
        let proxy = Proxy::builder(&upstream)
            .store(&redis.url())
            .defaults(&format!("unknown = {unknown:?}"))
            .defaults(&format!("in_flight = {in_flight:?}"))
            .defaults("lease = \"3s\"")
            .start();
        let keys: Vec<_> = (0..10).map(|number| format!("k{number}")).collect();

        let mut clients: Vec<_> = keys
            .iter()
            .map(|key| Req::pay(key).begin(proxy.address()))
            .collect();
        upstream.wait_requests(10);

        redis.kill();
        latch.open();
        for client in &mut clients {
            client.response().assert_marked(201, "unrecorded");
        }

        // Let all leases expire.
        thread::sleep(Duration::from_millis(3100));
        redis.restart();
        for key in &keys {
            proxy.wait_until("the response is replayed", || {
                let response = proxy.send(&Req::pay(key));
                let problem_type = response.problem_type();
                assert!(
                    ["", "in-progress", "store-unavailable"].contains(&problem_type.as_str()),
                    "{unknown}: {problem_type}"
                );
                response.is_replay()
            });
        }
        assert_eq!(upstream.executions_total(), 10, "{unknown}");
    });
}

#[test]
fn request_that_waited_for_the_upstream_is_not_bypassed() {
    let mut redis = RedisServer::start();
    let upstream = Upstream::payments();
    upstream.stop();
    let proxy = Proxy::builder(&upstream)
        .store(&redis.url())
        .set("upstream", "health_uri = '/health'")
        .set("upstream", "try_duration = '5m'")
        .defaults("store_down = 'bypass'")
        .start();
    let mut waiter = Req::pay("waiter").begin(proxy.address());
    proxy.wait_for_waiters(1);

    redis.kill();
    proxy.wait_not_ready();
    upstream.restart();

    waiter
        .response()
        .assert_problem(503, "store-unavailable", "not-executed");
    proxy
        .send_until_settled(&Req::pay("new"))
        .assert_marked(201, "unprotected");
    assert_eq!(
        ["waiter", "new"].map(|key| upstream.executions(key)),
        [0, 1]
    );
}
