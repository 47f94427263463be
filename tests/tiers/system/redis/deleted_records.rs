//! A record disappears while a request is using it. Unless it expired, a request that has seen its
//! outcome gets 503 and is not executed. Other keys are unaffected.

use std::{
    sync::{Arc, Mutex},
    thread,
};

use crate::{
    redis::mentions_data_loss,
    support::{
        client::{Req, Response},
        fault_relay::FaultRelay,
        proxy::{ADMIN_TOKEN, Proxy, ProxyBuilder},
        redis::RedisServer,
        sync::Latch,
        upstream::{Script, Upstream, incompressible_bytes},
    },
};

const LARGE: usize = 300 << 10;

fn proxy_via(upstream: &Upstream, relay: &FaultRelay) -> ProxyBuilder {
    let url = format!("redis://{}/0", relay.address());
    Proxy::builder(upstream)
        .store(&url)
        .set("store", "timeout = \"7s\"")
        .defaults("lease = \"30s\"")
}

fn release(proxy: &Proxy, redis_key: &str) {
    let record_id = redis_key.rsplit(':').next().unwrap();
    let release = Req::post(&format!("/records/{record_id}/release"))
        .auth(ADMIN_TOKEN)
        .body("{\"reason\": \"a test\", \"force\": true}");
    assert_eq!(release.send(proxy.admin()).status, 200);
}

fn expect_no_quarantine(proxy: &Proxy) {
    proxy.send(&Req::pay("another")).assert_executed(201);
    assert!(
        !mentions_data_loss(&proxy.log_text()),
        "{}",
        proxy.log_text()
    );
}

/// The responses are large enough that a replay reads them in chunks.
fn large_response_upstream() -> Upstream {
    Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        exchange.respond(201, &[], &incompressible_bytes(LARGE, 1));
    }))
}

/// Sends a retry, runs `action` partway through the read of its stored response, and returns the
/// result.
fn interrupt_replay(proxy: &Proxy, relay: &FaultRelay, action: impl FnOnce()) -> Response {
    // Stall the read of the second chunk. A claim returns the first 16 KiB, and each chunk is 64
    // KiB.
    relay.hold_at(format!("\r\n{}\r\n", (16 + 64) << 10).as_bytes());
    thread::scope(|scope| {
        let replaying = scope.spawn(|| proxy.send(&Req::pay("k1")));
        relay.wait_held();
        action();
        relay.restore();
        replaying.join().unwrap()
    })
}

#[test]
fn record_deleted_during_replay_is_not_reexecuted() {
    for policy in ["store_down = \"reject\"", "store_down = \"bypass\""] {
        let redis = RedisServer::start();
        let relay = FaultRelay::start(redis.address());
        let upstream = large_response_upstream();
        let proxy = proxy_via(&upstream, &relay).defaults(policy).start();

        proxy.send(&Req::pay("k1")).assert_executed(201);
        let redis_key = redis.record_keys().remove(0);
        let retry = interrupt_replay(&proxy, &relay, || drop(redis.command(&["DEL", &redis_key])));
        retry.assert_problem(503, "store-unavailable", "not-executed");
        assert_eq!(upstream.executions("k1"), 1);
        expect_no_quarantine(&proxy);
    }
}

#[test]
fn record_replaced_during_replay_is_replayed_by_the_next_retry() {
    let redis = RedisServer::start();
    let relay = FaultRelay::start(redis.address());
    let upstream = large_response_upstream();
    let proxy = proxy_via(&upstream, &relay).start();
    let other = Proxy::builder(&upstream).store(&redis.url()).start();

    proxy.send(&Req::pay("k1")).assert_executed(201);
    let redis_key = redis.record_keys().remove(0);
    let retry = interrupt_replay(&proxy, &relay, || {
        redis.command(&["DEL", &redis_key]);
        // The other instance never read the record, so it cannot detect the loss.
        other.send(&Req::pay("k1")).assert_executed(201);
    });
    retry.assert_problem(503, "store-unavailable", "not-executed");

    proxy.send(&Req::pay("k1")).assert_replayed(201);
    assert_eq!(upstream.executions("k1"), 2);
    expect_no_quarantine(&proxy);
}

#[test]
fn record_released_during_replay_is_executed_by_the_next_retry() {
    let redis = RedisServer::start();
    let relay = FaultRelay::start(redis.address());
    let upstream = large_response_upstream();
    let proxy = proxy_via(&upstream, &relay).start();
    let other = Proxy::builder(&upstream).store(&redis.url()).start();

    proxy.send(&Req::pay("k1")).assert_executed(201);
    let redis_key = redis.record_keys().remove(0);
    interrupt_replay(&proxy, &relay, || release(&other, &redis_key)).assert_problem(
        503,
        "store-unavailable",
        "not-executed",
    );
    assert_eq!(upstream.executions("k1"), 1);

    proxy.send(&Req::pay("k1")).assert_executed(201);
    assert_eq!(upstream.executions("k1"), 2);
    expect_no_quarantine(&proxy);
}

#[test]
fn record_expiring_during_replay_is_reexecuted() {
    let redis = RedisServer::start();
    let relay = FaultRelay::start(redis.address());
    let upstream = large_response_upstream();
    let proxy = proxy_via(&upstream, &relay)
        .set("upstream", "max_execution = \"60s\"")
        .defaults("retention = \"61s\"")
        .start();

    proxy.send(&Req::pay("k1")).assert_executed(201);
    let redis_key = redis.record_keys().remove(0);
    // Skip to the end of the retention period.
    redis.command(&["PEXPIRE", &redis_key, "3000"]);
    let retry = interrupt_replay(&proxy, &relay, || {
        proxy.wait_until("the record is gone", || redis.record_keys().is_empty());
    });
    retry.assert_executed(201);
    assert_eq!(upstream.executions("k1"), 2);
    expect_no_quarantine(&proxy);
}

/// Starts an upstream that executes each request and closes the connection without responding.
fn disconnecting_upstream() -> Upstream {
    Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        exchange.close();
    }))
}

fn start_with_retry_policy() -> (RedisServer, FaultRelay, Upstream, Proxy) {
    let redis = RedisServer::start();
    let relay = FaultRelay::start(redis.address());
    let upstream = disconnecting_upstream();
    let proxy = proxy_via(&upstream, &relay)
        .defaults("unknown = \"retry\"")
        .start();
    (redis, relay, upstream, proxy)
}

#[test]
fn record_deleted_before_takeover_is_not_reexecuted() {
    let (redis, relay, upstream, proxy) = start_with_retry_policy();

    proxy
        .send(&Req::pay("k1"))
        .assert_problem(502, "outcome-unknown", "unknown");

    let name = redis.record_keys().remove(0);
    // Stall the takeover script.
    relay.hold_at(format!("{name}:tombstone").as_bytes());
    let mut retry = Req::pay("k1").begin(proxy.address());
    relay.wait_held();

    redis.command(&["DEL", &name]);
    relay.restore();
    retry
        .response()
        .assert_problem(503, "store-unavailable", "not-executed");
    assert_eq!(upstream.executions("k1"), 1);
    assert!(redis.record_keys().is_empty(), "nothing was claimed");

    upstream.set_script(Script::pay());
    expect_no_quarantine(&proxy);
}

/// Stops the servers on drop. They are shared with an upstream script, which is never dropped.
struct ServerGuard(Arc<Mutex<Option<(RedisServer, Proxy)>>>);

impl Drop for ServerGuard {
    fn drop(&mut self) {
        drop(self.0.lock().unwrap().take());
    }
}

/// Creates an unknown outcome and retries it. During the probe, the upstream runs `action` on the
/// record, then responds with `probe_status`.
fn interrupt_probe(
    probe_status: u16,
    action: impl Fn(&RedisServer, &Proxy, &str) + Send + Sync + 'static,
) -> (Proxy, Upstream, Response, ServerGuard) {
    let redis = RedisServer::start();
    let upstream = disconnecting_upstream();
    let proxy = Proxy::builder(&upstream)
        .store(&redis.url())
        .set("store", "timeout = \"7s\"")
        .defaults("lease = \"30s\"")
        .defaults("unknown = \"probe\"")
        .defaults("probe = { path = \"/payments/{key}\", settle = \"0s\", verify = false }")
        .start();
    let operator = Proxy::builder(&upstream).store(&redis.url()).start();
    proxy
        .send(&Req::pay("k1"))
        .assert_problem(502, "outcome-unknown", "unknown");
    let redis_key = redis.record_keys().remove(0);
    let servers = Arc::new(Mutex::new(Some((redis, operator))));
    let script_servers = Arc::clone(&servers);
    upstream.set_script(Script::on_request(move |exchange| {
        if exchange.request.method == "GET" {
            let servers = script_servers.lock().unwrap();
            let (redis, operator) = servers.as_ref().unwrap();
            // After a miss, the probe is repeated for the quoted key.
            if !exchange.request.target.contains("%22") {
                action(redis, operator, &redis_key);
            }
            return exchange.respond(probe_status, &[], b"probe response");
        }
        exchange.pay();
    }));
    let retry = proxy.send(&Req::pay("k1"));
    (proxy, upstream, retry, ServerGuard(servers))
}

#[test]
fn record_deleted_during_probe_is_not_reexecuted() {
    for probe_status in [200, 404] {
        let (proxy, upstream, retry, _servers) =
            interrupt_probe(probe_status, |redis, _, redis_key| {
                drop(redis.command(&["DEL", redis_key]))
            });
        retry.assert_problem(503, "store-unavailable", "not-executed");
        assert_eq!(upstream.executions("k1"), 1, "{probe_status}");
        expect_no_quarantine(&proxy);
    }
}

#[test]
fn record_released_during_probe_is_executed_by_the_next_retry() {
    let (proxy, upstream, retry, _servers) =
        interrupt_probe(404, |_, operator, redis_key| release(operator, redis_key));
    retry.assert_problem(503, "store-unavailable", "not-executed");
    assert_eq!(upstream.executions("k1"), 1);
    proxy.send(&Req::pay("k1")).assert_executed(201);
    assert_eq!(upstream.executions("k1"), 2);
    expect_no_quarantine(&proxy);
}

#[test]
fn expired_claim_lost_after_a_probe_confirmed_execution_is_not_reexecuted() {
    let redis = RedisServer::start();
    let (crashed, probing, deleted) = (Latch::new(), Latch::new(), Latch::new());
    let upstream = Upstream::start(Script::on_request({
        let (crashed, probing, deleted) = (crashed.clone(), probing.clone(), deleted.clone());
        move |exchange| {
            if exchange.request.method == "GET" {
                if exchange.request.target != "/payments/k1" {
                    return exchange.respond(404, &[], b"");
                }
                probing.open();
                deleted.wait();
                return exchange.respond(200, &[], b"executed");
            }
            exchange.execute();
            crashed.wait();
            exchange.close();
        }
    }));

    let start = || {
        Proxy::builder(&upstream)
            .store(&redis.url())
            .set("store", "timeout = \"7s\"")
            .defaults("lease = \"10m\"")
            .defaults("unknown = \"probe\"")
            .defaults("probe = { path = \"/payments/{key}\" }")
            .start()
    };
    let (mut first, proxy) = (start(), start());

    let _client = Req::pay("k1").begin(first.address());
    upstream.wait_executions(1);
    first.kill_9();
    crashed.open();
    // A record's age is derived from its TTL, so this ends the lease.
    let redis_key = redis.record_keys().remove(0);
    redis.command(&["EXPIRE", &redis_key, "3600"]);
    let mut retry = Req::pay("k1").begin(proxy.address());
    probing.wait();

    redis.command(&["DEL", &redis_key]);
    deleted.open();
    retry
        .response()
        .assert_problem(503, "store-unavailable", "not-executed");
    assert_eq!(upstream.executions("k1"), 1);
}

#[test]
fn store_failure_while_waiting_is_not_bypassed() {
    let mut redis = RedisServer::start();
    let (upstream, latch) = Upstream::with_latch();
    let other = Proxy::builder(&upstream).store(&redis.url()).start();
    let proxy = Proxy::builder(&upstream)
        .store(&redis.url())
        .defaults("store_down = \"bypass\"")
        .defaults("in_flight = \"wait\"")
        .start();

    let mut first = Req::pay("k1").begin(other.address());
    upstream.wait_requests(1);
    let mut retry = Req::pay("k1").begin(proxy.address());
    proxy.wait_until("the retry waits", || {
        proxy
            .admin_get("/metrics")
            .text()
            .contains("oncegate_waiters{route=\"_defaults\"} 1")
    });

    redis.kill();
    retry
        .response()
        .assert_problem(503, "store-unavailable", "not-executed");

    latch.open();
    first.response().assert_marked(201, "unrecorded");
    assert_eq!(upstream.executions("k1"), 1);
}

/// Removes the claim of a request that one instance is executing, and lets a second instance
/// execute the same key. `check` gets the first instance and a closure that finishes its request.
fn with_replaced_claim(
    lease: &str,
    remove_claim: impl FnOnce(&RedisServer, &Proxy, &str),
    check: impl FnOnce(&Proxy, &Upstream, Box<dyn FnOnce() -> Response>),
) {
    let redis = RedisServer::start();
    let relay = FaultRelay::start(redis.address());
    let latch = Latch::new();
    let held = latch.clone();
    let upstream = Upstream::start(Script::on_request(move |exchange| {
        let is_first = exchange.execute() == 1;
        if is_first {
            held.wait();
        }
        exchange.respond(201, &[], b"once more");
    }));
    let one = Proxy::builder(&upstream)
        .store(&format!("redis://{}/0", relay.address()))
        .defaults(&format!("lease = {lease:?}"))
        .start();
    let two = Proxy::builder(&upstream).store(&redis.url()).start();
    let mut first = Req::pay("k1").begin(one.address());
    upstream.wait_executions(1);
    let redis_key = redis.record_keys().remove(0);
    // Prevent a renewal from recreating the claim.
    relay.stall_requests();
    remove_claim(&redis, &two, &redis_key);
    two.send(&Req::pay("k1")).assert_executed(201);
    relay.restore();
    check(
        &one,
        &upstream,
        Box::new(move || {
            latch.open();
            first.response()
        }),
    );
}

#[test]
fn replaced_claim_is_logged_as_a_possible_duplicate() {
    with_replaced_claim(
        "10m",
        |redis, _, redis_key| drop(redis.command(&["DEL", redis_key])),
        |one, upstream, finish| {
            finish().assert_marked(201, "unrecorded");
            one.wait_log_text("the operation may have run twice");
            assert_eq!(upstream.executions("k1"), 2);
        },
    );
}

#[test]
fn claim_replaced_after_operator_release_is_not_data_loss() {
    for lease in ["10m", "6s"] {
        with_replaced_claim(
            lease,
            |_, two, redis_key| release(two, redis_key),
            |one, _, finish| {
                if lease == "6s" {
                    one.wait_log_text("taken over or resolved during execution");
                }
                finish().assert_marked(201, "unrecorded");
                expect_no_quarantine(one);
            },
        );
    }
}
