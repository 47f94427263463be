//! Large stored responses are compressed, and are read over a separate Redis connection so that
//! they do not delay claims.

use std::{
    sync::atomic::{AtomicBool, AtomicUsize, Ordering},
    time::{Duration, Instant},
};

use crate::support::{
    client::{Req, parallel},
    fault_relay::FaultRelay,
    proxy::Proxy,
    redis::RedisServer,
    upstream::{Script, Upstream, incompressible_bytes},
};

/// The default `max_response_body`.
const LARGEST: usize = 1 << 20;
const REPLAYS: usize = 64;
/// The number of clients that send small requests with new keys during the replays.
const CLAIM_CLIENTS: usize = 4;
/// The minimum number of requests from each of those clients.
const CLAIMS: usize = 50;

/// Returns a pseudorandom body that is unique to `target`.
fn large_body(target: &str) -> Vec<u8> {
    incompressible_bytes(
        LARGEST,
        target.bytes().fold(0, |salt: u64, byte| {
            salt.wrapping_mul(31).wrapping_add(byte.into())
        }),
    )
}

fn upstream() -> Upstream {
    Upstream::start(Script::on_request(|exchange| {
        if exchange.request.target.starts_with("/large") {
            exchange.execute();
            let body = large_body(&exchange.request.target);
            exchange.respond(200, &[("Content-Type", "application/octet-stream")], &body);
        } else {
            exchange.pay();
        }
    }))
}

/// Uses a store timeout that allows for a busy machine.
fn proxy(upstream: &Upstream, redis: &RedisServer) -> Proxy {
    Proxy::builder(upstream)
        .store(&redis.url())
        .set("store", "timeout = \"1s\"")
        .start()
}

fn request(index: usize) -> Req {
    Req::post(&format!("/large/{index}"))
        .auth("a")
        .key(&format!("large-{index}"))
}

/// Decrements the count of running replays on drop, even after a panic.
struct ReplayGuard<'a>(&'a AtomicUsize);

impl Drop for ReplayGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

/// Sends small requests with new keys until `is_done` returns true. Returns the sorted latencies.
fn measure_claims(
    proxy: &Proxy,
    round: &str,
    is_done: impl Fn(usize) -> bool + Sync,
) -> Vec<Duration> {
    let mut times: Vec<Duration> = parallel(CLAIM_CLIENTS, |client| {
        let mut times = Vec::new();
        while !is_done(times.len()) {
            let request = Req::pay(&format!("{round}-{client}-{}", times.len()));
            let started = Instant::now();
            proxy.send(&request).assert_executed(201);
            times.push(started.elapsed());
        }
        times
    })
    .into_iter()
    .flatten()
    .collect();
    times.sort_unstable();
    times
}

fn p99(sorted: &[Duration]) -> Duration {
    sorted[(sorted.len() * 99 / 100).min(sorted.len() - 1)]
}

/// Replays `keys` large responses to 64 concurrent clients while other clients claim new keys.
/// Checks every response and prints the latencies.
fn replay_while_claiming(proxy: &Proxy, upstream: &Upstream, keys: usize) {
    // Generate the bodies first, so that this does not compete with the replays for CPU.
    let responses: Vec<Vec<u8>> = (0..keys)
        .map(|index| large_body(&format!("/large/{index}")))
        .collect();
    for (index, response) in responses.iter().enumerate() {
        let first = proxy.send(&request(index));
        first.assert_executed(200);
        assert!(first.body == *response);
    }
    let before = measure_claims(proxy, &format!("alone-{keys}"), |sent| sent >= CLAIMS);
    let replaying = AtomicUsize::new(REPLAYS);
    let (mut during, started, elapsed) = (Vec::new(), Instant::now(), AtomicUsize::new(0));
    std::thread::scope(|scope| {
        let claiming = scope.spawn(|| {
            let round = format!("beside-{keys}");
            measure_claims(proxy, &round, |sent| {
                sent >= CLAIMS && replaying.load(Ordering::SeqCst) == 0
            })
        });
        let failed = AtomicBool::new(false);
        parallel(REPLAYS, |reader| {
            let _guard = ReplayGuard(&replaying);
            let index = reader % keys;
            let replay = proxy.send(&request(index));
            let is_correct = replay.status == 200
                && replay.is_replay()
                && replay.idempotency_status() == "replayed"
                && replay.body == responses[index];
            if !is_correct {
                failed.store(true, Ordering::SeqCst);
                eprintln!(
                    "replay {reader}: {:?}, {} bytes",
                    replay.summary(),
                    replay.body.len()
                );
            }
            elapsed.fetch_max(started.elapsed().as_millis() as usize, Ordering::SeqCst);
        });
        assert!(
            !failed.load(Ordering::SeqCst),
            "a replay differs from the original response"
        );
        during = claiming.join().unwrap();
    });
    println!(
        "{REPLAYS} replays of {keys} 1 MiB responses took {} ms; p99 of small requests: {:?} \
         before ({} samples), {:?} during ({} samples)",
        elapsed.load(Ordering::SeqCst),
        p99(&before),
        before.len(),
        p99(&during),
        during.len(),
    );
    let executions = keys + before.len() + during.len();
    assert_eq!(
        upstream.executions_total(),
        executions,
        "each operation was executed once"
    );
}

#[test]
fn stalled_replay_does_not_block_claims() {
    let redis = RedisServer::start_with(&[]);
    let relay = FaultRelay::start(redis.address());
    let upstream = upstream();
    let url = format!("redis://{}/0", relay.address());
    let proxy = Proxy::builder(&upstream)
        .store(&url)
        .set("store", "timeout = \"5s\"")
        .start();

    proxy.send(&request(0)).assert_executed(200);

    // Stall the read of the second chunk. A claim returns the first 16 KiB, and each chunk is 64
    // KiB.
    relay.hold_at(format!("\r\n{}\r\n", (16 + 64) << 10).as_bytes());
    std::thread::scope(|scope| {
        let replaying = scope.spawn(|| proxy.send(&request(0)));
        relay.wait_held();
        for number in 0..20 {
            proxy
                .send(&Req::pay(&format!("small-{number}")))
                .assert_executed(201);
            proxy
                .send(&Req::pay(&format!("small-{number}")))
                .assert_replayed(201);
        }

        // Detecting a mismatch does not require reading the stored response.
        proxy
            .send(&request(0).body("{}"))
            .assert_problem(422, "key-reused", "mismatch");
        assert!(!replaying.is_finished());

        relay.restore();
        let replay = replaying.join().unwrap();
        replay.assert_replayed(200);
        assert!(replay.body == large_body("/large/0"));
    });
    assert_eq!(upstream.executions_total(), 21);
}

#[test]
fn concurrent_replays_of_one_large_response_do_not_starve_claims() {
    let redis = RedisServer::start_with(&[]);
    let upstream = upstream();
    replay_while_claiming(&proxy(&upstream, &redis), &upstream, 1);
}

#[test]
fn concurrent_replays_of_many_large_responses_do_not_starve_claims() {
    let redis = RedisServer::start_with(&[]);
    let upstream = upstream();
    replay_while_claiming(&proxy(&upstream, &redis), &upstream, REPLAYS);
}

#[test]
fn json_is_compressed_to_a_third_in_redis() {
    let redis = RedisServer::start();
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        let payment = |id| {
            format!(
                r#"{{"id":"pay_{id:06}","amount":{},"currency":"EUR"}}"#,
                id * 7
            )
        };
        exchange.respond(
            200,
            &[],
            (0..1_000).map(payment).collect::<String>().as_bytes(),
        );
    }));
    let proxy = proxy(&upstream, &redis);

    let length = proxy.send(&Req::pay("k1")).assert_executed(200).body.len();
    let stored = redis.command(&["STRLEN", &redis.record_keys()[0]]);
    let stored: usize = stored.trim_start_matches(':').trim().parse().unwrap();
    assert!(
        stored * 3 < length,
        "{stored} bytes for a response of {length}"
    );
}
