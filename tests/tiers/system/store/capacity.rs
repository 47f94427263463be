//! A nearly full store rejects new keys, but still replays stored responses and records the
//! outcomes of in-flight requests.

use std::time::Duration;

use crate::support::{
    backend::Backend,
    client::Req,
    proxy::Proxy,
    redis::RedisServer,
    sync::Latch,
    upstream::{Script, Upstream, incompressible_bytes},
};

/// Starts an upstream that responds with `bytes` bytes. The response for the key `slow` waits for
/// `latch`.
fn upstream(bytes: usize, latch: &Latch) -> Upstream {
    let held = latch.clone();
    Upstream::start(Script::on_request(move |exchange| {
        exchange.execute();
        if exchange
            .request
            .header("idempotency-key")
            .is_some_and(|key| key.contains("slow"))
        {
            held.wait();
        }
        exchange.respond(201, &[], &incompressible_bytes(bytes, 1));
    }))
}

/// Sends new keys until the store is full. Returns the number executed.
fn fill(proxy: &Proxy, upstream: &Upstream, prefix: &str) -> usize {
    for index in 0..200 {
        let key = format!("{prefix}{index}");
        let response = proxy.send(&Req::pay(&key));
        if response.status == 503 {
            response.assert_problem(503, "store-unavailable", "not-executed");
            assert!(response.has_header("retry-after"), "{response:?}");
            assert_eq!(upstream.executions(&key), 0);
            return index;
        }
        response.assert_executed(201);
    }
    panic!("the store never filled up");
}

#[test]
fn full_embedded_store_rejects_new_keys_until_records_expire() {
    let latch = Latch::new();
    let upstream = upstream(100_000, &latch);
    let builder = Backend::Embedded
        .proxy(&upstream)
        .set("store", "max_size = \"2MiB\"");
    let builder = builder
        .set("upstream", "response_timeout = \"1s\"")
        .set("upstream", "max_execution = \"20s\"");
    let proxy = builder
        .defaults("retention = \"21s\"")
        .route(PAY_ROUTE)
        .route(LONG_RETENTION_ROUTE)
        .start();

    proxy.send(&long_retention_request()).assert_executed(201);
    let mut slow = Req::pay("slow").begin(proxy.address());
    upstream.wait_executions(2);
    let count = fill(&proxy, &upstream, "k");
    assert!(
        (8..=24).contains(&count),
        "{count} responses of 100 kB in 2 MiB"
    );
    proxy.wait_not_ready();

    let ready = proxy.admin_get("/readyz").text();
    assert!(ready.contains("store: full"), "{ready}");

    proxy.wait_log("an error that names the setting", |event| {
        event["level"] == "ERROR" && event.to_string().contains("store.max_size")
    });

    proxy.send(&Req::pay("k0")).assert_replayed(201);
    proxy
        .send(&Req::pay("k0").body("other"))
        .assert_problem(422, "key-reused", "mismatch");

    latch.open();
    // The client may already have got 504, but the response is stored either way.
    let first = slow.response();
    assert!([201, 504].contains(&first.status), "{first:?}");

    proxy
        .send_until_not(&Req::pay("slow"), "in-progress")
        .assert_replayed(201);

    // Space is reused once records expire.
    let deadline = std::time::Instant::now() + Duration::from_secs(60);
    while proxy.admin_get("/readyz").status != 200 {
        assert!(
            std::time::Instant::now() < deadline,
            "timed out: the store is still full"
        );
        std::thread::sleep(Duration::from_millis(50));
    }

    proxy.send(&Req::pay("after")).assert_executed(201);
    proxy.send(&long_retention_request()).assert_replayed(201);
}

/// Beside other routes, only a configured route can fill the whole store.
const PAY_ROUTE: &str = "name = \"pay\"\npath = \"/pay\"";
const LONG_RETENTION_ROUTE: &str = "name = \"lasting\"\npath = \"/lasting\"\nretention = \"1h\"";

fn long_retention_request() -> Req {
    Req::post("/lasting").auth("a").key("lasting").body("x")
}

#[test]
fn embedded_store_is_still_full_after_restart() {
    let upstream = upstream(100_000, &Latch::new());
    let mut proxy = Backend::Embedded
        .proxy(&upstream)
        .set("store", "max_size = \"1MiB\"")
        .start();
    let count = fill(&proxy, &upstream, "k");
    proxy.kill_9();
    let restarted = proxy.config.clone().skip_ready_wait().start();

    restarted
        .send(&Req::pay("new"))
        .assert_problem(503, "store-unavailable", "not-executed");
    restarted.send(&Req::pay("k0")).assert_replayed(201);

    drop(restarted);
    let larger = proxy
        .config
        .clone()
        .set("store", "max_size = \"4MiB\"")
        .start();
    larger.send(&Req::pay("new")).assert_executed(201);
    assert!(count > 3, "{count}");
}

#[test]
fn full_store_is_not_bypassed() {
    let upstream = upstream(100_000, &Latch::new());
    let proxy = Backend::Embedded
        .proxy(&upstream)
        .set("store", "max_size = \"1MiB\"");
    let proxy = proxy
        .route(PAY_ROUTE)
        .route("name = \"bypass\"\npath = \"/bypass\"\nstore_down = \"bypass\"")
        .start();

    fill(&proxy, &upstream, "k");
    proxy
        .send(&Req::post("/bypass").auth("a").key("b").body("x"))
        .assert_problem(503, "store-unavailable", "not-executed");
    assert_eq!(upstream.executions("b"), 0);
    proxy.send(&Req::pay("k0")).assert_replayed(201);
}

#[test]
fn nearly_full_redis_rejects_new_keys_until_memory_is_freed() {
    let redis = RedisServer::start();
    let latch = Latch::new();
    let upstream = upstream(1000, &latch);
    let proxy = Proxy::builder(&upstream).store(&redis.url()).start();

    proxy.send(&Req::pay("k1")).assert_executed(201);
    let mut slow = Req::pay("slow").begin(proxy.address());
    upstream.wait_executions(2);

    // Add 20 MiB of unrelated data.
    redis.command(&["SETRANGE", "filler", "20971520", "x"]);
    let info = redis.command(&["INFO", "memory"]);
    let used: u64 = info
        .lines()
        .find_map(|line| line.strip_prefix("used_memory:"))
        .unwrap()
        .trim()
        .parse()
        .unwrap();
    redis.command(&["CONFIG", "SET", "maxmemory", &(used * 10 / 9).to_string()]);
    proxy.wait_until("/readyz has the reason", || {
        proxy.admin_get("/readyz").text().contains("store: full")
    });
    proxy.wait_log("an error that names the setting", |event| {
        event["level"] == "ERROR" && event.to_string().contains("maxmemory")
    });
    proxy
        .send(&Req::pay("k2"))
        .assert_problem(503, "store-unavailable", "not-executed");
    proxy.send(&Req::pay("k1")).assert_replayed(201);

    latch.open();
    slow.response().assert_executed(201);

    redis.command(&["DEL", "filler"]);
    proxy.wait_ready();
    proxy.send(&Req::pay("k2")).assert_executed(201);
    assert_eq!(
        (upstream.executions("k1"), upstream.executions("k2")),
        (1, 1)
    );
}

#[test]
fn redis_out_of_memory_error_suspends_claims_immediately() {
    let redis = RedisServer::start();
    let latch = Latch::new();
    let upstream = upstream(1000, &latch);
    let proxy = Proxy::builder(&upstream).store(&redis.url()).start();

    proxy.send(&Req::pay("k1")).assert_executed(201);
    let mut slow = Req::pay("slow").begin(proxy.address());
    upstream.wait_executions(2);
    redis.command(&["CONFIG", "SET", "maxmemory", "1"]);
    proxy
        .send(&Req::pay("k2"))
        .assert_problem(503, "store-unavailable", "not-executed");
    proxy.wait_not_ready();

    latch.open();
    slow.response().assert_executed(201);
    proxy.send(&Req::pay("slow")).assert_replayed(201);

    redis.command(&["CONFIG", "SET", "maxmemory", "0"]);
    proxy.wait_ready();
    proxy.send(&Req::pay("k2")).assert_executed(201);
}

/// Deleting the store file stops all writes, as a failed sync does. Shutdown must not wait for
/// writes that cannot succeed.
#[test]
fn deleted_store_file_stops_writes_without_delaying_shutdown() {
    let latch = Latch::new();
    let upstream = upstream(10, &latch);
    let mut proxy = Backend::Embedded
        .proxy(&upstream)
        .set("server", "shutdown_grace = \"60s\"")
        .start();

    proxy.send(&Req::pay("k1")).assert_executed(201);
    let mut slow = Req::pay("slow").begin(proxy.address());
    upstream.wait_executions(2);

    std::fs::remove_file(proxy.config.dir().join("records.db")).unwrap();
    proxy.wait_log_text("removed or replaced");
    proxy.wait_not_ready();
    proxy
        .send(&Req::pay("k2"))
        .assert_problem(503, "store-unavailable", "not-executed");
    proxy.send(&Req::pay("k1")).assert_replayed(201);
    proxy.wait_until("/readyz has the reason", || {
        proxy.admin_get("/readyz").text().contains("store: refused")
    });

    let metrics = proxy.admin_get("/metrics").text();
    let is_counted = |line: &&str| {
        line.starts_with("oncegate_store_errors_total{")
            && line.contains("op=\"claim\"")
            && line.contains("kind=\"frozen\"")
            && line.ends_with(" 1")
    };
    assert_eq!(metrics.lines().filter(is_counted).count(), 1, "{metrics}");

    latch.open();
    slow.response().assert_marked(201, "unrecorded");
    proxy.wait_log_text("this outcome was not stored");

    proxy.sigterm();
    assert_eq!(proxy.wait_exit(Duration::from_secs(10)), 0);
}

#[test]
fn full_cache_accepts_new_keys_if_eviction_is_allowed() {
    let redis =
        RedisServer::start_with(&["--maxmemory", "16mb", "--maxmemory-policy", "volatile-ttl"]);

    let filler = "x".repeat(100_000);
    (0..200).for_each(|index| {
        drop(redis.command(&["SET", &format!("cache:{index}"), &filler, "EX", "600"]))
    });
    assert!(!redis.command(&["INFO", "stats"]).contains("evicted_keys:0"));

    let latch = Latch::new();
    let upstream = upstream(1000, &latch);
    let builder = Proxy::builder(&upstream)
        .store(&redis.url())
        .set("store", "allow_eviction = true");
    let proxy = builder.route(LONG_RETENTION_ROUTE).start();

    // Losing a running claim to eviction must not suspend other keys.
    let mut slow = Req::pay("slow").begin(proxy.address());
    latch.wait_for_waiters(1);
    redis.command(&["DEL", &redis.record_keys()[0]]);
    latch.open();
    slow.response().assert_executed(201);

    proxy.send(&Req::pay("k")).assert_executed(201);
    proxy.send(&Req::pay("k")).assert_replayed(201);
    assert_eq!(upstream.executions_total(), 2);

    let (_, rows) = crate::support::doctor::doctor(&proxy.config.file());
    assert!(
        rows.iter().any(|row| row
            .to_string()
            .contains("which store.allow_eviction accepts")),
        "{rows:?}"
    );
}
