//! Opens 10,000 hostile connections. A legitimate client must still be served, memory must stay
//! bounded, and no request may execute without a claim.

use std::{
    collections::HashMap,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
    time::{Duration, Instant},
};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    sync::Semaphore,
    time::timeout,
};

use crate::support::{
    backend::{Backend, on_stores},
    client::{Req, in_background},
    h2_client::H2Client,
    http1::Address,
    proxy::{ADMIN_TOKEN, Proxy},
    upstream::Upstream,
};

/// The behaviour of a hostile connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Attack {
    /// Sends part of the request head, then stalls.
    SlowHead,
    /// Sends nothing.
    Silence,
    /// Sends part of the body, then stalls.
    SlowBody,
    /// Sends a body over the size limit, with `Content-Length` or chunked.
    Oversized,
    /// Sends part of the body, then resets the connection.
    Reset,
    /// Sends the same key as all others. Half of these disconnect without reading the response.
    OneKey,
    /// Sends a unique key.
    ManyKeys,
    /// Sends bytes that are not HTTP.
    Garbage,
}

use Attack::{Garbage, ManyKeys, OneKey, Oversized, Reset, Silence, SlowBody, SlowHead};

/// The number of HTTP/1.1 connections for each attack.
const ATTACKS: [(Attack, usize); 8] = [
    (SlowHead, 3000),
    (Silence, 1500),
    (SlowBody, 1500),
    (Oversized, 500),
    (Reset, 1500),
    (OneKey, 1000),
    (ManyKeys, 500),
    (Garbage, 450),
];
/// The number of HTTP/2 rapid-reset connections, and of streams on each.
const H2_CONNECTIONS: usize = 50;
const H2_STREAMS: usize = 100;

const MIB: u64 = 1 << 20;

on_stores!(
    [embedded, redis],
    client_is_served_among_10000_hostile_connections => serve_during_attack
);

fn serve_during_attack(backend: &Backend) {
    assert_eq!(
        ATTACKS.iter().map(|(_, count)| count).sum::<usize>() + H2_CONNECTIONS,
        10_000
    );
    let upstream = Upstream::payments();
    let proxy = backend
        .proxy(&upstream)
        .set("store", "timeout = \"2s\"")
        .set("server", "max_connections = 15000")
        .set("server", "header_timeout = \"6s\"")
        .set("server", "body_timeout = \"6s\"")
        .set("upstream", "connect_timeout = \"10s\"")
        .set("upstream", "max_connections = 64")
        .set("limits", "body_memory = \"64MiB\"")
        .set("limits", "new_keys_per_caller = 20")
        .defaults("max_request_body = \"64KiB\"")
        .start();
    proxy.send(&Req::pay("before")).assert_executed(201);
    let (idle_descriptors, idle_memory) = (proxy.descriptors(), proxy.peak_memory());

    let done = Arc::new(AtomicBool::new(false));
    let legitimate_client = in_background({
        let (address, done) = (proxy.address().clone(), Arc::clone(&done));
        move || run_legitimate_client(&address, &done)
    });
    let started = Instant::now();
    let resets = in_background({
        let address = proxy.address().clone();
        move || reset_streams(&address)
    });
    let open = run_all_attacks(proxy.address().tcp());
    resets.join().unwrap();
    println!(
        "the attack took {:?}; at most {open} of its connections were open at one time",
        started.elapsed()
    );
    done.store(true, SeqCst);
    let mut latencies = legitimate_client.join().unwrap();
    latencies.sort();
    let percentile = |percent: usize| latencies[(latencies.len() - 1) * percent / 100];
    println!(
        "legitimate client: {} requests, p50 {:?}, p99 {:?}, longest {:?}",
        latencies.len(),
        percentile(50),
        percentile(99),
        percentile(100)
    );
    assert!(
        latencies.len() >= 20,
        "the legitimate client completed only {} requests",
        latencies.len()
    );

    let executed = || upstream.executions_total();
    proxy.wait_until("every execution has a completed record", || {
        completed_record_count(&proxy).is_some_and(|count| count == executed())
    });
    let mut by_key: HashMap<String, usize> = HashMap::new();
    for request in upstream.requests() {
        *by_key
            .entry(
                request
                    .header("idempotency-key")
                    .unwrap_or_default()
                    .to_owned(),
            )
            .or_default() += 1;
    }
    assert!(
        by_key.values().all(|&count| count == 1),
        "each key was executed at most once"
    );
    assert_eq!(
        by_key.len(),
        executed(),
        "nothing was executed without a key"
    );
    let reached = |prefix: &str| by_key.keys().filter(|key| key.contains(prefix)).count();
    for incomplete in ["slow-body", "oversized", "cut"] {
        assert_eq!(
            reached(incomplete),
            0,
            "{incomplete}: an upload that never ended was executed"
        );
    }
    assert_eq!(
        reached("same"),
        1,
        "1,000 requests with one key must execute once"
    );
    println!(
        "{} executions: {} of 500 new keys of one caller, {} of reset streams",
        executed(),
        reached("flood"),
        reached("h2")
    );

    let peak = proxy.peak_memory();
    println!(
        "memory: {} MiB before, at most {} MiB",
        idle_memory / MIB,
        peak / MIB
    );
    // Allow `body_memory` plus 40 KiB per connection, for debug-build overhead and the read buffer.
    let bound = idle_memory + 64 * MIB + 10_000 * 40 * 1024;
    assert!(
        peak < bound,
        "{} MiB, more than {} MiB",
        peak / MIB,
        bound / MIB
    );
    proxy.wait_until("the file descriptors are closed", || {
        proxy.descriptors() <= idle_descriptors + 100
    });
    proxy.send(&Req::pay("after")).assert_executed(201);
    proxy.send(&Req::pay("before")).assert_replayed(201);
}

/// Returns the number of records, or `None` if any is not completed.
fn completed_record_count(proxy: &Proxy) -> Option<usize> {
    let (mut count, mut cursor) = (0, String::new());
    loop {
        let page = Req::get(&format!("/records?limit=500{cursor}"))
            .auth(ADMIN_TOKEN)
            .send(proxy.admin());
        let page = page.json();
        let records = page["records"].as_array()?;
        if records.iter().any(|record| record["state"] != "completed") {
            return None;
        }
        count += records.len();
        match page["cursor"].as_str() {
            Some(next) => cursor = format!("&cursor={next}"),
            None => return Some(count),
        }
    }
}

/// Sends requests with new keys, alternating between a persistent connection and new ones. Asserts
/// that each executes and returns the latencies.
fn run_legitimate_client(address: &Address, done: &AtomicBool) -> Vec<Duration> {
    let mut persistent = crate::support::client::Client::connect(address);
    let mut latencies = Vec::new();
    while !done.load(SeqCst) {
        let request = Req::pay(&format!("bystander-{}", latencies.len())).auth("bystander");
        let started = Instant::now();
        let response = if latencies.len().is_multiple_of(2) {
            persistent.expect_usable(&request)
        } else {
            request.send(address)
        };
        latencies.push(started.elapsed());
        response.assert_executed(201);
        std::thread::sleep(Duration::from_millis(60));
    }
    latencies
}

/// Sends HTTP/2 requests and resets each immediately, until the proxy closes the connection.
fn reset_streams(address: &Address) {
    for connection in 0..H2_CONNECTIONS {
        let mut h2 = H2Client::connect(address);
        for stream in 0..H2_STREAMS {
            let request = H2Client::pay(&format!("h2-{connection}-{stream}"));
            if h2.rapid_reset(request, b"{}").is_err() {
                break;
            }
        }
    }
}

/// Runs all `ATTACKS` to completion. Returns the peak number of open connections.
fn run_all_attacks(address: SocketAddr) -> usize {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap();
    let (open, peak) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
    // Interleave the attack types so that they run concurrently.
    let mut schedule: Vec<(Attack, usize)> = ATTACKS
        .iter()
        .flat_map(|&(attack, count)| (0..count).map(move |index| (attack, index)))
        .collect();
    schedule.sort_by_key(|&(attack, index)| {
        let count = ATTACKS
            .iter()
            .find(|(kind, _)| *kind == attack)
            .map_or(1, |(_, count)| *count);
        index * 10_000 / count
    });
    runtime.block_on(async {
        let connecting = Arc::new(Semaphore::new(CONNECTS_PER_INTERVAL));
        let mut tasks = tokio::task::JoinSet::new();
        for (attack, index) in schedule {
            let (connecting, open, peak) = (
                Arc::clone(&connecting),
                Arc::clone(&open),
                Arc::clone(&peak),
            );
            tasks.spawn(async move {
                let permit = connecting.acquire_owned().await.unwrap();
                let mut stream = timeout(CONNECTION_DEADLINE, TcpStream::connect(address))
                    .await
                    .unwrap()
                    .unwrap();
                tokio::spawn(async move {
                    tokio::time::sleep(CONNECT_INTERVAL).await;
                    drop(permit);
                });
                peak.fetch_max(open.fetch_add(1, SeqCst) + 1, SeqCst);
                timeout(CONNECTION_DEADLINE, run_attack(&mut stream, attack, index))
                    .await
                    .expect("the proxy closes hostile connections");
                if attack == Reset {
                    stream.set_zero_linger().unwrap();
                }
                open.fetch_sub(1, SeqCst);
            });
        }
        while let Some(done) = tasks.join_next().await {
            done.unwrap();
        }
    });
    peak.load(SeqCst)
}

/// Limits the rate to 1,000 connections per second. A higher rate would only test the kernel's
/// listen backlog.
const CONNECTS_PER_INTERVAL: usize = 100;
const CONNECT_INTERVAL: Duration = Duration::from_millis(100);

/// The maximum lifetime of a hostile connection. The proxy's timeouts are much shorter.
const CONNECTION_DEADLINE: Duration = Duration::from_secs(30);

/// Ignores I/O errors, because the proxy may close the connection at any time.
async fn run_attack(stream: &mut TcpStream, attack: Attack, index: usize) {
    let request = |key: &str, length: usize| {
        format!(
            "POST /pay HTTP/1.1\r\nHost: api.test\r\nAuthorization: Bearer {attack:?}\r\n\
             Idempotency-Key: {key}\r\nContent-Length: {length}\r\n\r\n"
        )
        .into_bytes()
    };
    let mut bytes = match attack {
        SlowHead => b"POST /pay HTTP/1.1\r\nHost: api.test\r\nX-Slow: ".to_vec(),
        Silence => Vec::new(),
        SlowBody => request(&format!("slow-body-{index}"), 60_000),
        Oversized if index.is_multiple_of(2) => request(&format!("oversized-{index}"), 10_000_000),
        Oversized => format!(
            "POST /pay HTTP/1.1\r\nHost: api.test\r\nAuthorization: Bearer {attack:?}\r\n\
             Idempotency-Key: oversized-{index}\r\nTransfer-Encoding: chunked\r\n\r\n"
        )
        .into_bytes(),
        Reset => request(&format!("cut-{index}"), 60_000),
        OneKey => request("same", 2),
        ManyKeys => request(&format!("flood-{index}"), 2),
        Garbage => (0..2000_usize)
            .map(|offset| u8::try_from((index * 31 + offset * 7) % 256).unwrap())
            .collect(),
    };
    match attack {
        SlowBody | Reset => bytes.extend_from_slice(&[b'x'; 16 * 1024]),
        OneKey | ManyKeys => bytes.extend_from_slice(b"{}"),
        Oversized => {
            for _ in 0..20 {
                bytes.extend_from_slice(b"2000\r\n");
                bytes.extend_from_slice(&[b'x'; 0x2000]);
                bytes.extend_from_slice(b"\r\n");
            }
        }
        SlowHead | Silence | Garbage => {}
    }
    let sent = stream.write_all(&bytes).await.is_ok();
    match attack {
        Reset => return,
        OneKey | ManyKeys if index.is_multiple_of(2) => return,
        // The connection stays open after the response, so read only once.
        OneKey | ManyKeys if sent => {
            let _ = stream.read(&mut [0; 1024]).await;
            return;
        }
        SlowHead | Silence | SlowBody | Oversized | OneKey | ManyKeys | Garbage => {}
    }
    // Read until the proxy closes the connection.
    let mut buffer = [0; 4096];
    while let Ok(1..) = stream.read(&mut buffer).await {}
}
