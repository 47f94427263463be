//! End-to-end tests on production Redis setups: TLS, replicas, Sentinel and Cluster.

mod cluster;
mod cluster_interrupted_migration;
mod cluster_monitoring;
mod cluster_reshard;
mod cluster_slot_reassignment;
mod maxclients;
mod program;
mod protected_mode;
mod replicas;
mod sentinel;
mod tls;
mod tls_proxy;

use std::{
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use crate::support::{
    client::Req,
    http1::DEADLINE,
    proxy::{Proxy, ProxyBuilder},
    redis::RedisServer,
    tls::TestCa,
    upstream::Upstream,
};

/// Uses a store timeout and lease that allow for many processes sharing few cores.
fn proxy_on(url: &str, upstream: &Upstream) -> ProxyBuilder {
    Proxy::builder(upstream)
        .store(url)
        .set("store", "timeout = \"1s\"")
        .defaults("lease = \"4s\"")
}

/// Allows more time than [`proxy_on`], for tests that never wait for a lease to expire.
fn long_lease_proxy_on(url: &str, upstream: &Upstream) -> ProxyBuilder {
    Proxy::builder(upstream)
        .store(url)
        .set("store", "timeout = \"1s\"")
        .defaults("lease = \"30s\"")
}

/// Verifies the store's certificate with `authority`.
fn trusting(builder: ProxyBuilder, authority: &TestCa) -> ProxyBuilder {
    builder.set("store", &format!("tls.ca = {:?}", authority.path("ca.crt")))
}

/// Checks that a payment is neither executed nor bypassed, however often it is retried.
fn expect_20_refusals(proxy: &Proxy, upstream: &Upstream) {
    for _ in 0..20 {
        proxy
            .send(&Req::pay("k1"))
            .assert_problem(503, "store-unavailable", "not-executed");
    }
    assert_eq!(upstream.executions_total(), 0);
}

const CLIENTS: usize = 4;
/// The load continues until more keys than this have been executed.
const MIN_EXECUTED: usize = 20;

struct Executed {
    key: String,
    body: String,
    /// Whether the outcome was stored before the response was sent.
    recorded: bool,
}

/// The client results of [`under_load`].
struct LoadResult {
    executed: Vec<Executed>,
    /// The number of keys with an unknown outcome.
    unknown: usize,
    /// The longest interval without a final response to any client.
    longest_gap: Duration,
}

/// Runs `fault` while clients send new keys, retrying each until it has a final response.
fn under_load(proxy: &Proxy, upstream: &Upstream, fault: impl FnOnce()) -> LoadResult {
    let done = AtomicBool::new(false);
    let load = Mutex::new(LoadResult {
        executed: Vec::new(),
        unknown: 0,
        longest_gap: Duration::ZERO,
    });
    let served = Mutex::new(Instant::now());
    thread::scope(|scope| {
        for client in 0..CLIENTS {
            let (done, load, served) = (&done, &load, &served);
            scope.spawn(move || {
                for number in 0.. {
                    if done.load(Ordering::SeqCst) {
                        return;
                    }
                    let key = format!("c{client}-{number}");
                    let response = proxy.send_until_settled(&Req::pay(&key));
                    let mut load = load.lock().unwrap();
                    let mut last = served.lock().unwrap();
                    load.longest_gap = load.longest_gap.max(last.elapsed());
                    *last = Instant::now();
                    match (response.status, response.problem_type().as_str()) {
                        (201, _) => {
                            let recorded = response.idempotency_status() != "unrecorded";
                            load.executed.push(Executed {
                                key,
                                body: response.text(),
                                recorded,
                            });
                        }
                        (409, "outcome-unknown") => load.unknown += 1,
                        other => panic!("{key}: {other:?}"),
                    }
                }
            });
        }
        thread::sleep(Duration::from_millis(300));
        fault();
        thread::sleep(Duration::from_millis(300));
        // A panic here would leave the clients running, so the count is asserted after they stop.
        let deadline = Instant::now() + DEADLINE;
        while load
            .lock()
            .is_ok_and(|load| load.executed.len() <= MIN_EXECUTED)
            && Instant::now() < deadline
        {
            thread::sleep(Duration::from_millis(10));
        }
        done.store(true, Ordering::SeqCst);
    });
    let load = load.into_inner().unwrap();
    assert!(
        load.executed.len() > MIN_EXECUTED,
        "only {} keys were executed",
        load.executed.len()
    );
    for Executed { key, .. } in &load.executed {
        assert_eq!(upstream.executions(key), 1, "{key}");
    }
    eprintln!(
        "{} executed, {} of them unrecorded at first, {} unknown, {} executions, longest gap {:?}",
        load.executed.len(),
        load.executed
            .iter()
            .filter(|executed| !executed.recorded)
            .count(),
        load.unknown,
        upstream.executions_total(),
        load.longest_gap
    );
    load
}

/// Asserts that a sample of the executed keys, and all unrecorded ones, are replayed without
/// executing again.
fn expect_replays(proxy: &Proxy, upstream: &Upstream, load: &LoadResult) {
    let before = upstream.executions_total();
    let step = load.executed.len().div_ceil(300).max(1);
    let late = load.executed.iter().filter(|executed| !executed.recorded);
    for Executed {
        key,
        body: response,
        recorded,
    } in load.executed.iter().step_by(step).chain(late)
    {
        let mut replay = proxy.send_until_settled(&Req::pay(key));
        // Unrecorded responses are stored in the background once the store recovers.
        proxy.wait_until("the response is stored", || {
            if !recorded && replay.status != 201 {
                replay = proxy.send_until_settled(&Req::pay(key));
            }
            *recorded || replay.status == 201
        });
        replay.assert_replayed(201);
        assert_eq!(replay.text(), *response, "{key}");
    }
    assert_eq!(upstream.executions_total(), before);
}
mod harness;
