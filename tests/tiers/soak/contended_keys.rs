//! Several clients retry the same keys on two instances, while Redis connections break, instances
//! are suspended and the upstream drops responses. No key may execute twice.

use std::{
    collections::HashSet,
    sync::atomic::{AtomicUsize, Ordering},
    thread,
    time::{Duration, Instant},
};

use crate::support::{
    client::{Req, parallel},
    fault_relay::FaultRelay,
    http1::DEADLINE,
    proxy::{Proxy, ProxyBuilder},
    redis::RedisServer,
    sync::Watched,
    upstream::{Script, Upstream},
};

const CLIENTS: usize = 6;
const KEYS: usize = 24;

/// An xorshift64 generator with a fixed seed. Set `ONCEGATE_SOAK_SEED` to vary it.
struct Random(u64);

impl Random {
    fn new(seed: u64) -> Self {
        let chosen =
            std::env::var("ONCEGATE_SOAK_SEED").map_or(0, |seed| seed.parse::<u64>().unwrap());
        Self(seed ^ chosen.wrapping_mul(0x9e37_79b9_7f4a_7c15))
    }

    fn below(&mut self, below: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        usize::try_from(self.0 % below as u64).unwrap()
    }
}

/// Of every twelve requests, drops the response to one and rejects one with 429.
fn unreliable_upstream() -> Script {
    let requests = AtomicUsize::new(0);
    Script::on_request(move |exchange| {
        let number = requests.fetch_add(1, Ordering::SeqCst);
        thread::sleep(Duration::from_millis((number as u64 * 7) % 23));
        match number % 12 {
            3 => {
                exchange.execute();
                exchange.close();
            }
            7 => exchange.respond(429, &[("Retry-After", "1")], b""),
            _ => {
                exchange.execute();
                let body = format!(
                    "{} was request {number}",
                    exchange.request.header("idempotency-key").unwrap()
                );
                exchange.respond(201, &[], body.as_bytes());
            }
        }
    })
}

/// Injects and clears random faults until `stop` is set.
fn inject_faults(relay: &[FaultRelay; 2], proxies: &[Proxy; 2], stop: &Watched<bool>) {
    let mut random = Random::new(0x2545_f491_4f6c_dd1d);
    let pause = |millis: usize| {
        stop.wait_for(Duration::from_millis(millis as u64), |stop| {
            stop.then_some(())
        })
        .is_some()
    };
    loop {
        let target = random.below(2);
        let network = &relay[target];
        let ended = match random.below(7) {
            0 => {
                network.cut();
                pause(20 + random.below(150))
            }
            1 => {
                network.stall_replies();
                pause(20 + random.below(700))
            }
            2 => {
                network.stall_requests();
                pause(20 + random.below(700))
            }
            3 => {
                network.lose_reply_to(b"SET");
                pause(30)
            }
            4 => {
                network.lose_reply_to(crate::support::fault_relay::SWAP_SCRIPT);
                pause(30)
            }
            5 => {
                network.stall_replies();
                let ended = pause(60);
                network.cut();
                ended
            }
            _ => {
                proxies[target].sigstop();
                let ended = pause([50, 300, 700, 1300][random.below(4)]);
                proxies[target].sigcont();
                ended
            }
        };
        network.restore();
        if ended || pause(random.below(60)) {
            return;
        }
    }
}

/// Returns the response body, or `None` if the outcome is unknown.
fn retry_until_final(proxies: &[Proxy; 2], key: &str, random: &mut Random) -> Option<String> {
    let request = Req::pay(key);
    let deadline = Instant::now() + DEADLINE;
    loop {
        let response = proxies[random.below(2)].send(&request);
        match (
            response.status,
            response.problem_type().as_str(),
            response.idempotency_status(),
        ) {
            (201, "", "executed" | "replayed" | "unrecorded") => return Some(response.text()),
            // The owner may still store a late response.
            (409 | 502, "outcome-unknown", "unknown") => return None,
            (409, "in-progress", "in-progress") | (429, "", "released" | "unrecorded") => {}
            (503, "store-unavailable", "not-executed") => {}
            other => panic!("{key}: {other:?}"),
        }
        assert!(
            Instant::now() < deadline,
            "timed out retrying {key}; last response: {:?}",
            response.summary()
        );
        thread::sleep(Duration::from_millis(5 + random.below(20) as u64));
    }
}

#[test]
fn contended_keys_execute_once_under_faults() {
    let redis = RedisServer::start();
    let relay = [0, 1].map(|_| FaultRelay::start(redis.address()));
    let upstream = Upstream::start(unreliable_upstream());
    let proxy = |relay: &FaultRelay| -> ProxyBuilder {
        Proxy::builder(&upstream)
            .store(&format!("redis://{}/0", relay.address()))
            .set("store", "timeout = \"100ms\"")
            .defaults("lease = \"1s\"")
    };
    let proxies = [proxy(&relay[0]).start(), proxy(&relay[1]).start()];
    let stop = Watched::new(false);

    let results: Vec<Vec<Option<String>>> = thread::scope(|scope| {
        let injector = scope.spawn(|| inject_faults(&relay, &proxies, &stop));
        let results = parallel(CLIENTS, |client| {
            let mut random = Random::new(0x5851_f42d_4c95_7f2d ^ (client as u64 + 1));
            (0..KEYS)
                .map(|key| retry_until_final(&proxies, &format!("k{key}"), &mut random))
                .collect()
        });
        stop.update(|stop| *stop = true);
        injector.join().unwrap();
        results
    });

    let mut known = 0;
    for key in 0..KEYS {
        let name = format!("k{key}");
        assert!(
            upstream.executions(&name) <= 1,
            "{name} was executed {} times",
            upstream.executions(&name)
        );

        let responses: HashSet<&String> = results
            .iter()
            .filter_map(|client| client[key].as_ref())
            .collect();
        assert!(
            responses.len() <= 1,
            "{name} has differing responses: {responses:?}"
        );

        known += responses.len();
        assert!(responses.is_empty() || upstream.executions(&name) == 1);

        // After the faults, both instances replay the response, even if it was first sent as
        // `unrecorded`.
        if let Some(response) = responses.iter().next() {
            for proxy in &proxies {
                proxy.wait_until(&format!("{name} is replayed"), || {
                    proxy.send(&Req::pay(&name)).text() == **response
                });
            }
        }
    }
    assert!(
        known >= KEYS / 2,
        "insufficient coverage: only {known} of {KEYS} operations have a known outcome"
    );
}
