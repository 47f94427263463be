//! A slow store delays payments. They must not then overload the upstream, and their responses must
//! not pile up in memory.

use std::{
    sync::atomic::{AtomicUsize, Ordering::SeqCst},
    time::Duration,
};

use crate::support::{
    client::{Req, parallel},
    fault_relay::FaultRelay,
    h2_client::H2Client,
    metrics::{Scrape, body_memory},
    proxy::{Proxy, ProxyBuilder},
    redis::RedisServer,
    sync::Latch,
    upstream::{Script, Upstream},
};

/// Too large to be compressed, and written over the Redis connection for large records.
const LARGE: usize = 900_000;
const PART_OF_BODY: &[u8] = b"xxxxxxxxxxxxxxxx";

fn large_responses() -> Upstream {
    Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        exchange.respond(201, &[], &vec![b'x'; LARGE]);
    }))
}

fn proxy_behind(relay: &FaultRelay, upstream: &Upstream) -> ProxyBuilder {
    let builder = Proxy::builder(upstream).store(&format!("redis://{}", relay.address()));
    builder
        .set("store", "timeout = \"15s\"")
        .defaults("lease = \"60s\"")
        .buffer_responses()
}

#[test]
fn default_timeout_suffices_for_a_store_that_needs_300_ms() {
    let (redis, upstream) = (RedisServer::start(), Upstream::payments());
    let relay = FaultRelay::start(redis.address());
    relay.delay_replies(Duration::from_millis(300));
    let proxy = Proxy::builder(&upstream)
        .store(&format!("redis://{}", relay.address()))
        .start();

    parallel(20, |number| {
        let request = Req::pay(&format!("k{number}"));
        proxy.send(&request).assert_executed(201);
        proxy.send(&request).assert_replayed(201);
    });

    assert_eq!(upstream.executions_total(), 20);
}

/// Returns an API that holds `capacity` requests until the latch opens, and gives others 503.
fn shedding_api(capacity: usize) -> (Upstream, Latch) {
    let (running, latch) = (AtomicUsize::new(0), Latch::new());
    let script_latch = latch.clone();

    let script = Script::on_request(move |exchange| {
        let others = running.fetch_add(1, SeqCst);
        let status = if others < capacity {
            script_latch.wait();
            exchange.execute();
            201
        } else {
            503
        };

        running.fetch_sub(1, SeqCst);
        exchange.respond(status, &[], b"");
    });
    (Upstream::start(script), latch)
}

#[test]
fn max_connections_keeps_delayed_payments_from_overloading_the_api() {
    const PAYMENTS: usize = 65;
    const CAPACITY: usize = 20;

    for (max_connections, shed) in [(256, PAYMENTS - CAPACITY), (CAPACITY, 0)] {
        let (redis, (upstream, latch)) = (RedisServer::start(), shedding_api(CAPACITY));
        let proxy = Proxy::builder(&upstream)
            .store(&redis.url())
            .set("upstream", &format!("max_connections = {max_connections}"))
            .set("upstream", "connect_timeout = '20s'")
            .start();

        redis.pause();
        let clients: Vec<_> = (0..PAYMENTS)
            .map(|number| Req::pay(&format!("k{number}")).begin(proxy.address()))
            .collect();
        proxy.wait_until("a command has timed out", || {
            Scrape::fetch(&proxy).sum("oncegate_store_errors_total") > 0.0
        });
        redis.resume();

        latch.wait_for_waiters(CAPACITY);
        proxy.wait_until("the API has shed the excess", || {
            Scrape::fetch(&proxy).sum("oncegate_requests_total") >= shed as f64
        });
        latch.open();

        let statuses: Vec<_> = clients
            .into_iter()
            .map(|mut client| client.response().idempotency_status().to_owned())
            .collect();
        let count = |wanted| statuses.iter().filter(|status| *status == wanted).count();
        assert_eq!(count("unknown"), shed, "{statuses:?}");
        assert_eq!(count("executed"), PAYMENTS - shed, "{statuses:?}");
        assert_eq!(upstream.executions_total(), PAYMENTS - shed);
    }
}

#[test]
fn request_counts_towards_max_connections_until_its_outcome_is_stored() {
    let (redis, upstream) = (RedisServer::start(), large_responses());
    let relay = FaultRelay::start(redis.address());
    let builder = proxy_behind(&relay, &upstream).set("upstream", "max_connections = 1");
    let proxy = builder.set("upstream", "connect_timeout = \"1s\"").start();

    relay.hold_at(PART_OF_BODY);
    let mut first = Req::pay("first").begin(proxy.address());
    relay.wait_held();
    proxy
        .send(&Req::pay("second"))
        .assert_problem(503, "overloaded", "not-executed");

    relay.restore();
    first.response().assert_executed(201);

    proxy.send(&Req::pay("second")).assert_executed(201);
    assert_eq!(
        ["first", "second"].map(|key| upstream.executions(key)),
        [1, 1]
    );
}

#[test]
fn responses_that_wait_for_redis_are_not_copied() {
    const REQUESTS: usize = 100;
    let (redis, upstream) = (RedisServer::start(), large_responses());
    let relay = FaultRelay::start(redis.address());
    let proxy = proxy_behind(&relay, &upstream).start();
    let idle = proxy.peak_memory();
    let request = |number| Req::pay(&format!("k{number}"));

    relay.hold_at(PART_OF_BODY);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            parallel(REQUESTS, |number| {
                proxy.send(&request(number)).assert_executed(201).status
            })
        });
        proxy.wait_until("all responses are buffered", || {
            body_memory(&proxy) >= (REQUESTS * LARGE) as f64
        });
        relay.restore();
    });

    let growth = proxy.peak_memory() - idle;
    assert!(
        growth < (2 * REQUESTS * LARGE) as u64,
        "{} MiB",
        growth >> 20
    );

    for number in 0..REQUESTS {
        assert_eq!(
            proxy.send(&request(number)).assert_replayed(201).body.len(),
            LARGE
        );
    }
    assert_eq!(upstream.executions_total(), REQUESTS);
}

/// The link needs longer than the lease for all responses. An expired lease would let a retry
/// execute again.
#[test]
fn leases_are_renewed_while_outcomes_queue_for_a_slow_link() {
    const REQUESTS: usize = 160;
    let (redis, upstream) = (RedisServer::start(), large_responses());
    let relay = FaultRelay::start(redis.address());
    let builder = Proxy::builder(&upstream)
        .set("store", "timeout = \"1s\"")
        .defaults("lease = \"12s\"");
    let builder = builder.defaults("unknown = \"retry\"").buffer_responses();
    let proxy = builder
        .clone()
        .store(&format!("redis://{}", relay.address()))
        .start();
    let other = builder.store(&redis.url()).start();

    relay.throttle_requests(8_000_000);
    let request = |number| Req::pay(&format!("k{number}"));
    let statuses = parallel(REQUESTS, |number| {
        proxy.send(&request(number)).idempotency_status().to_owned()
    });
    assert!(statuses.iter().any(|status| status == "unrecorded"));

    let is_stored = |number| {
        let retry = other.send(&request(number));
        if !retry.is_replay() {
            retry.assert_problem(409, "in-progress", "in-progress");
        }
        retry.is_replay()
    };
    let mut pending: Vec<_> = (0..REQUESTS).collect();
    while !pending.is_empty() {
        let before = pending.len();
        other.wait_until("another outcome is stored", || {
            pending.retain(|&number| !is_stored(number));
            pending.len() < before
        });
    }
    assert_eq!(upstream.executions_total(), REQUESTS);
}

/// Counting the body twice would abort responses that fit, although their clients cannot get a
/// replay yet.
#[test]
fn pending_write_shares_its_body_with_the_unread_response() {
    let (redis, latch) = (RedisServer::start(), Latch::new());
    let script_latch = latch.clone();
    let upstream = Upstream::start(Script::on_request(move |exchange| {
        script_latch.wait();
        exchange.respond(201, &[], &vec![b'x'; LARGE]);
    }));
    let proxy = Proxy::builder(&upstream)
        .store(&redis.url())
        .buffer_responses()
        .start();
    let mut client = H2Client::connect_with_window(proxy.address(), 0);
    let stream = client.start(H2Client::pay("k"), true);
    latch.wait_for_waiters(1);

    redis.command(&["CONFIG", "SET", "min-replicas-to-write", "1"]);
    latch.open();
    let _unread = client.skip_head(stream);
    assert_eq!(
        Scrape::fetch(&proxy).get("oncegate_pending_outcome_writes"),
        1.0
    );
    assert_eq!(body_memory(&proxy) as usize / LARGE, 1);
}

#[test]
fn writes_that_are_retried_in_the_background_count_against_the_budget() {
    const HEADER_BYTES: usize = 50_000;

    for (status, counted, retry) in [(204, HEADER_BYTES, "replayed"), (429, 16 << 10, "released")] {
        let (redis, latch) = (RedisServer::start(), Latch::new());
        let script_latch = latch.clone();
        let upstream = Upstream::start(Script::on_request(move |exchange| {
            exchange.execute();
            script_latch.wait();
            exchange.respond(status, &[("Link", &"x".repeat(HEADER_BYTES))], b"");
        }));
        let proxy = Proxy::builder(&upstream).store(&redis.url()).start();

        let mut client = Req::pay("k").begin(proxy.address());
        latch.wait_for_waiters(1);
        redis.command(&["CONFIG", "SET", "min-replicas-to-write", "1"]);
        latch.open();
        client.response().assert_marked(status, "unrecorded");
        assert!(body_memory(&proxy) >= counted as f64);

        redis.command(&["CONFIG", "SET", "min-replicas-to-write", "0"]);
        proxy.wait_until("body memory is released", || body_memory(&proxy) == 0.0);
        proxy
            .send_until_not(&Req::pay("k"), "store-unavailable")
            .assert_marked(status, retry);
        assert_eq!(
            upstream.executions("k"),
            if retry == "replayed" { 1 } else { 2 }
        );
    }
}
