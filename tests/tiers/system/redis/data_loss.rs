//! When Redis loses data, the proxy detects it before executing a request again, logs it, and
//! suspends new claims.

use crate::{
    redis::mentions_data_loss,
    support::{
        client::Req,
        fault_relay::FaultRelay,
        proxy::{ADMIN_TOKEN, Proxy},
        redis::{RedisServer, partition_keys},
        sync::Latch,
        upstream::{Script, Upstream},
    },
};

fn expect_quarantined(proxy: &Proxy, upstream: &Upstream, key: &str) {
    let before = upstream.executions(key);
    proxy
        .send(&Req::pay(key))
        .assert_problem(503, "store-unavailable", "not-executed");
    assert_eq!(upstream.executions(key), before, "{key}");
}

fn expect_loss_reported(proxy: &Proxy, message: &str) {
    proxy.wait_log(message, |event| {
        event["level"] == "ERROR" && event.to_string().contains(message)
    });
    proxy.wait_until("/readyz reports data loss", || {
        proxy.admin_get("/readyz").text().contains("data loss")
    });
}

#[test]
fn flush_is_detected_by_the_next_claim_on_every_instance() {
    for flush in ["FLUSHALL", "FLUSHDB"] {
        let redis = RedisServer::start();
        let upstream = Upstream::payments();
        let proxy = || Proxy::builder(&upstream).store(&redis.url()).start();
        let (one, two) = (proxy(), proxy());

        one.send(&Req::pay("k1")).assert_executed(201);
        redis.command(&[flush]);
        expect_quarantined(&one, &upstream, "k1");
        expect_quarantined(&two, &upstream, "k1");
        expect_loss_reported(&one, "Redis lost");
        expect_loss_reported(&two, "Redis lost");
        // Either instance may be the first to poll.
        assert!((one.log_text() + &two.log_text()).contains("flushed"));

        // The quarantine also applies to an instance that starts later.
        let late = Proxy::builder(&upstream)
            .store(&redis.url())
            .skip_ready_wait()
            .start();
        expect_quarantined(&late, &upstream, "k1");
        expect_loss_reported(&late, "flushed");
        assert_eq!(upstream.executions("k1"), 1);
    }
}

#[test]
fn unacknowledged_claim_after_flush_is_not_used() {
    let redis = RedisServer::start();
    let relay = FaultRelay::start(redis.address());
    let upstream = Upstream::payments();
    let url = format!("redis://{}/0", relay.address());
    let proxy = Proxy::builder(&upstream)
        .store(&url)
        .set("store", "timeout = \"600ms\"")
        .start();

    proxy.send(&Req::pay("k1")).assert_executed(201);
    // Each claim attempt adds its index entry. A rebuild cannot, because it receives no replies.
    proxy.wait_log_text("built the index");

    let claims = || redis.calls("zadd");
    let before = claims();
    relay.stall_replies();
    redis.command(&["FLUSHALL"]);
    let mut retry = Req::pay("k1").begin(proxy.address());
    // Redis applies the first claim, but its reply times out.
    proxy.wait_until("the claim is resent", || claims() >= before + 2);

    relay.restore();
    retry
        .response()
        .assert_problem(503, "store-unavailable", "not-executed");
    assert_eq!(upstream.executions("k1"), 1);
}

#[test]
fn flush_is_detected_without_traffic() {
    let redis = RedisServer::start();
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).store(&redis.url()).start();
    redis.command(&["FLUSHALL"]);
    expect_loss_reported(&proxy, "flushed");
}

#[test]
fn request_in_flight_during_flush_completes_and_is_stored() {
    let redis = RedisServer::start();
    let (upstream, latch) = Upstream::with_latch();
    let proxy = Proxy::builder(&upstream).store(&redis.url()).start();

    let mut client = Req::pay("k1").begin(proxy.address());
    upstream.wait_requests(1);
    redis.command(&["FLUSHALL"]);
    expect_loss_reported(&proxy, "flushed");

    latch.open();
    client.response().assert_executed(201);

    proxy.send(&Req::pay("k1")).assert_replayed(201);
    expect_quarantined(&proxy, &upstream, "k2");
    assert_eq!(upstream.executions("k1"), 1);
}

#[test]
fn restart_without_data_is_detected_and_not_bypassed() {
    let mut redis = RedisServer::start_with(&[]);
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .store(&redis.url())
        .defaults("store_down = \"bypass\"")
        .start();

    proxy.send(&Req::pay("k1")).assert_executed(201);
    redis.restart();
    proxy.wait_until("data loss is detected", || {
        proxy.admin_get("/readyz").text().contains("data loss")
    });
    expect_quarantined(&proxy, &upstream, "k1");
    expect_loss_reported(&proxy, "appendonly");

    // The quarantine also rules out a bypass if Redis then goes down.
    redis.kill();
    proxy.wait_until("the outage is noticed", || {
        proxy.admin_get("/readyz").text().contains("unreachable")
    });
    proxy
        .send(&Req::pay("k1"))
        .assert_problem(503, "store-unavailable", "not-executed");
    assert_eq!(upstream.executions("k1"), 1);
}

#[test]
fn restart_with_data_is_not_data_loss() {
    let mut redis = RedisServer::start();
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).store(&redis.url()).start();

    proxy.send(&Req::pay("k1")).assert_executed(201);

    redis.restart();
    proxy
        .send_until_settled(&Req::pay("k1"))
        .assert_replayed(201);
    proxy
        .send_until_settled(&Req::pay("k2"))
        .assert_executed(201);
    assert!(
        !mentions_data_loss(&proxy.log_text()),
        "{}",
        proxy.log_text()
    );
}

#[test]
fn rollback_to_an_old_snapshot_is_detected() {
    let mut redis = RedisServer::start_with(&["--dbfilename", "dump.rdb"]);
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).store(&redis.url()).start();

    proxy.send(&Req::pay("k0")).assert_executed(201);
    redis.command(&["SAVE"]);
    proxy.send(&Req::pay("k1")).assert_executed(201);

    redis.restart();
    proxy.wait_until("data loss is detected", || {
        proxy.admin_get("/readyz").text().contains("data loss")
    });
    expect_quarantined(&proxy, &upstream, "k1");
    expect_loss_reported(&proxy, "rolled back acknowledged writes");

    // Records in the snapshot are still replayed.
    proxy.send(&Req::pay("k0")).assert_replayed(201);
    assert_eq!(
        (upstream.executions("k0"), upstream.executions("k1")),
        (1, 1)
    );
}

#[test]
fn eviction_is_detected() {
    let redis = RedisServer::start();
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).store(&redis.url()).start();

    proxy.send(&Req::pay("k1")).assert_executed(201);
    redis.command(&["CONFIG", "SET", "maxmemory-policy", "volatile-ttl"]);
    redis.command(&["CONFIG", "SET", "maxmemory", "1mb"]);
    redis.command(&["SET", "filler", "x", "PX", "100000"]);
    redis.command(&["CONFIG", "SET", "maxmemory", "0"]);
    redis.command(&["CONFIG", "SET", "maxmemory-policy", "noeviction"]);
    assert!(!redis.command(&["INFO", "stats"]).contains("evicted_keys:0"));
    proxy.wait_until("data loss is detected", || {
        proxy.admin_get("/readyz").text().contains("data loss")
    });
    expect_quarantined(&proxy, &upstream, "k2");
}

#[test]
fn first_start_and_proxy_restart_are_not_data_loss() {
    let redis = RedisServer::start();
    let upstream = Upstream::payments();
    for key in ["k1", "k2"] {
        let proxy = Proxy::builder(&upstream).store(&redis.url()).start();
        proxy.send(&Req::pay(key)).assert_executed(201);
        assert!(
            !mentions_data_loss(&proxy.log_text()),
            "{}",
            proxy.log_text()
        );
    }
}

#[test]
fn interrupted_first_start_is_not_data_loss() {
    let (redis, upstream) = (RedisServer::start(), Upstream::payments());
    for key in &partition_keys("oncegate", "epoch")[..20] {
        redis.command(&["SET", key, ""]);
    }
    let proxy = Proxy::builder(&upstream).store(&redis.url()).start();
    proxy.send(&Req::pay("k1")).assert_executed(201);
    assert!(
        !mentions_data_loss(&proxy.log_text()),
        "{}",
        proxy.log_text()
    );
}

#[test]
fn partition_lost_while_no_instance_ran_is_detected() {
    let (redis, upstream) = (RedisServer::start(), Upstream::payments());
    let builder = || Proxy::builder(&upstream).store(&redis.url());
    builder().start().send(&Req::pay("k1")).assert_executed(201);
    let record_key = redis.record_keys().remove(0);
    let (prefix, _) = record_key.rsplit_once(':').unwrap();
    redis.command(&["DEL", &record_key, &format!("{prefix}:epoch")]);
    let proxy = builder().skip_ready_wait().start();
    expect_quarantined(&proxy, &upstream, "k1");
    expect_loss_reported(&proxy, "Redis lost");
}

/// Each instance that detects a loss starts an epoch, and Redis keeps only the last eight.
#[test]
fn loss_reported_by_many_instances_is_not_reported_again() {
    let (redis, upstream) = (RedisServer::start(), Upstream::payments());
    let proxy = Proxy::builder(&upstream).store(&redis.url()).start();

    let (key, epochs) = (&partition_keys("oncegate", "epoch")[5], "e".repeat(8 * 16));
    redis.command(&[
        "SET",
        &key.replace("epoch", "quarantine"),
        "evicted",
        "PX",
        "60000",
    ]);
    redis.command(&["SET", key, &epochs]);
    expect_loss_reported(&proxy, "has evicted keys");
    assert!(redis.command(&["GET", key]).contains(&epochs));
}

#[test]
fn rollback_of_polls_without_claims_is_detected() {
    let (mut redis, upstream) = (
        RedisServer::start_with(&["--dbfilename", "dump.rdb"]),
        Upstream::payments(),
    );
    let builder = || Proxy::builder(&upstream).store(&redis.url());
    let idle = builder().start();
    let counter = redis
        .command(&["KEYS", "*:counter:*"])
        .lines()
        .last()
        .unwrap()
        .to_owned();

    let count = || {
        redis
            .command(&["GET", &counter])
            .lines()
            .last()
            .unwrap()
            .parse::<u64>()
            .unwrap()
    };

    redis.command(&["SAVE"]);
    let saved = count();
    // The instance that made the claim is gone by the time that it is lost.
    builder().start().send(&Req::pay("k1")).assert_executed(201);
    idle.wait_until("a later poll is confirmed", || count() > saved + 1);

    redis.restart();
    expect_loss_reported(&idle, "rolled back acknowledged writes");
    expect_quarantined(&idle, &upstream, "k1");
}

#[test]
fn records_deleted_along_with_an_active_claim_are_data_loss() {
    let redis = RedisServer::start();
    let latch = Latch::new();
    let held = latch.clone();
    let upstream = Upstream::start(Script::on_request(move |exchange| {
        if exchange
            .request
            .header("idempotency-key")
            .is_some_and(|key| key.contains("slow"))
        {
            held.wait();
        }
        exchange.pay();
    }));
    let proxy = Proxy::builder(&upstream).store(&redis.url()).start();

    proxy.send(&Req::pay("k1")).assert_executed(201);
    let mut client = Req::pay("slow").begin(proxy.address());
    upstream.wait_requests(2);
    for record_id in redis.record_keys() {
        redis.command(&["DEL", &record_id]);
    }
    latch.open();
    client.response().assert_executed(201);
    expect_quarantined(&proxy, &upstream, "k1");
    expect_loss_reported(&proxy, "deleted or evicted");
    proxy.send(&Req::pay("slow")).assert_replayed(201);
}

#[test]
fn owner_does_not_reexecute_a_deleted_claim() {
    for in_flight in ["reject", "wait"] {
        let redis = RedisServer::start();
        let latch = Latch::new();
        let held = latch.clone();
        let upstream = Upstream::start(Script::on_request(move |exchange| {
            exchange.execute();
            held.wait();
            exchange.respond(201, &[], b"once");
        }));

        // The long lease prevents a scheduled renewal during the test.
        let proxy = Proxy::builder(&upstream)
            .store(&redis.url())
            .defaults("lease = \"10m\"")
            .defaults(&format!("in_flight = \"{in_flight}\""))
            .start();
        let request = Req::pay("k1");

        let mut first = request.begin(proxy.address());
        upstream.wait_executions(1);
        redis.command(&["DEL", &redis.record_keys()[0]]);
        let mut retry = request.begin(proxy.address());
        proxy.wait_log_text("renewal recreated a missing claim");
        assert_eq!(redis.record_keys().len(), 1);
        if in_flight == "reject" {
            retry
                .response()
                .assert_problem(409, "in-progress", "in-progress");
        }

        latch.open();
        first.response().assert_executed(201);
        if in_flight == "wait" {
            retry.response().assert_replayed(201);
        }

        proxy.send(&request).assert_replayed(201);
        assert_eq!(upstream.executions("k1"), 1, "{in_flight}");
    }
}

#[test]
fn operator_release_is_not_data_loss() {
    let redis = RedisServer::start();
    let (upstream, latch) = Upstream::with_latch();
    let proxy = Proxy::builder(&upstream).store(&redis.url()).start();

    let mut client = Req::pay("k1").begin(proxy.address());
    upstream.wait_requests(1);
    let record_id = redis.record_keys()[0]
        .rsplit(':')
        .next()
        .unwrap()
        .to_owned();
    let release = Req::post(&format!("/records/{record_id}/release"))
        .auth(ADMIN_TOKEN)
        .body("{\"reason\": \"a test\", \"force\": true}");
    assert_eq!(release.send(proxy.admin()).status, 200);

    latch.open();
    client.response().assert_executed(201);
    proxy.send(&Req::pay("k2")).assert_executed(201);
    assert_eq!(proxy.admin_get("/readyz").status, 200);
}

/// An instance expects its latest claim to exist for half of the retention, so a tombstone must
/// last at least as long.
#[test]
fn release_through_another_instance_is_not_data_loss_for_the_whole_retention() {
    let redis = RedisServer::start();
    let upstream = Upstream::payments();
    let proxy = || {
        Proxy::builder(&upstream)
            .store(&redis.url())
            .defaults("retention = \"7d\"")
            .start()
    };
    let (one, two) = (proxy(), proxy());

    one.send(&Req::pay("k1")).assert_executed(201);
    let record_id = redis.record_keys()[0]
        .rsplit(':')
        .next()
        .unwrap()
        .to_owned();
    let release = Req::post(&format!("/records/{record_id}/release"))
        .auth(ADMIN_TOKEN)
        .body("{\"reason\": \"a test\"}");
    assert_eq!(release.send(two.admin()).status, 200);

    // Let three days pass for the tombstone.
    let age = "local key = redis.call('KEYS', '*:tombstone')[1] \
               return redis.call('EXPIRE', key, redis.call('TTL', key) - 3 * 86400)";
    assert_eq!(redis.command(&["EVAL", age, "0"]), ":1\r\n");

    redis.command(&["CLIENT", "KILL", "TYPE", "normal"]);
    one.send_until_settled(&Req::pay("k2")).assert_executed(201);
    assert!(!mentions_data_loss(&one.log_text()), "{}", one.log_text());
}

#[test]
fn instance_started_after_a_flush_waits_for_older_instances() {
    let redis = RedisServer::start();
    let upstream = Upstream::payments();
    let builder = || Proxy::builder(&upstream).store(&redis.url());
    let old = builder().start();

    old.send(&Req::pay("k1")).assert_executed(201);
    old.sigstop();
    redis.command(&["FLUSHALL"]);
    let new = builder().skip_ready_wait().start();
    // The new instance cannot detect the loss. It delays claims because other connected clients
    // might report one.
    expect_quarantined(&new, &upstream, "k1");

    old.sigcont();
    expect_loss_reported(&new, "Redis lost");
    expect_loss_reported(&old, "Redis lost");
    expect_quarantined(&new, &upstream, "k1");
    assert_eq!(upstream.executions("k1"), 1);
}

#[test]
fn takeover_and_release_by_another_instance_is_not_data_loss() {
    let redis = RedisServer::start();
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        exchange.close();
    }));
    let proxy = || {
        Proxy::builder(&upstream)
            .store(&redis.url())
            .defaults("unknown = \"retry\"")
            .start()
    };
    let (one, two) = (proxy(), proxy());

    one.send(&Req::pay("k1"))
        .assert_problem(502, "outcome-unknown", "unknown");

    upstream.set_script(Script::on_request(|exchange| {
        exchange.respond(429, &[], b"later")
    }));
    two.send(&Req::pay("k1")).assert_released(429);

    redis.command(&["CLIENT", "KILL", "TYPE", "normal"]);
    upstream.set_script(Script::pay());
    one.send_until_settled(&Req::pay("k2")).assert_executed(201);
    assert!(!mentions_data_loss(&one.log_text()), "{}", one.log_text());
}
