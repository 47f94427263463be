//! Memory use with large unread responses, and recovery from file descriptor exhaustion.

use std::time::{Duration, Instant};

use crate::support::{
    backend::Backend,
    client::Req,
    metrics::body_memory,
    proxy::Proxy,
    upstream::{Script, Upstream},
};

/// The body exceeds the socket buffers. Uses Redis because the embedded store is slow at this size
/// in debug builds.
#[test]
fn responses_hold_body_memory_until_delivered() {
    const LARGE: usize = 16 << 20;
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        exchange.respond(201, &[], &vec![b'x'; LARGE]);
    }));
    let backend = Backend::redis();
    let proxy = backend
        .proxy(&upstream)
        .set("limits", "body_memory = \"40MiB\"")
        .set("store", "timeout = \"5s\"")
        .defaults("lease = \"30s\"")
        .defaults("max_response_body = \"20MiB\"")
        .start();

    let mut first = Req::pay("large").begin(proxy.address());
    first.next_head().unwrap();
    assert!(body_memory(&proxy) >= LARGE as f64);

    first.read_exactly(LARGE);
    proxy.wait_until("body memory is released", || body_memory(&proxy) == 0.0);
    let mut slow = Req::pay("large").begin(proxy.address());
    proxy.wait_until("the response is counted", || {
        body_memory(&proxy) >= LARGE as f64
    });
    assert_eq!(slow.response().assert_replayed(201).body.len(), LARGE);
    proxy.wait_until("body memory is released", || body_memory(&proxy) == 0.0);
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn accept_backs_off_and_recovers_when_out_of_descriptors() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .set("server", "max_connections = 10000")
        .start();

    proxy.limit_descriptors(64);
    proxy.send(&Req::pay("before")).assert_executed(201);

    let idle_descriptors = proxy.descriptors();
    let connections: Vec<_> = (0..200).map(|_| proxy.connect()).collect();
    proxy.wait_log_text("failed to accept a connection");
    let (started, cpu) = (Instant::now(), proxy.cpu_time());
    std::thread::sleep(Duration::from_millis(1000));
    let busy = (proxy.cpu_time() - cpu).as_secs_f64() / started.elapsed().as_secs_f64();
    println!("{busy:.2} cores used while accept is failing");
    assert!(
        busy < 0.5,
        "the accept loop is spinning: {busy:.2} cores used"
    );

    let warnings = proxy.log_count("failed to accept a connection");
    assert!(warnings < 5, "the warning was logged {warnings} times");

    drop(connections);
    proxy.send(&Req::pay("before")).assert_replayed(201);
    // An execution also needs a descriptor for the upstream.
    proxy.wait_until("the descriptors are closed", || {
        proxy.descriptors() <= idle_descriptors
    });

    proxy.send(&Req::pay("after")).assert_executed(201);
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn unread_large_response_is_not_buffered() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.chunked(200, &[]);
        let chunk = vec![b'x'; 1 << 20];
        (0..8).all(|_| exchange.chunk(&chunk));
        exchange.last_chunk(&[]);
    }));
    let proxy = Proxy::builder(&upstream)
        .defaults("max_response_body = \"64KiB\"")
        .start();
    let before = proxy.peak_memory();

    let clients: Vec<_> = (0..40)
        .map(|index| {
            let mut client = Req::pay(&format!("k{index}")).begin(proxy.address());
            assert_eq!(
                client.next_head().unwrap().start_line.split(' ').nth(1),
                Some("200")
            );
            client
        })
        .collect();
    let growth_mib = (proxy.peak_memory() - before) >> 20;
    assert!(
        growth_mib < 60,
        "{growth_mib} MiB for 40 clients that read nothing"
    );
    drop(clients);
    proxy.wait_until("body memory is released", || body_memory(&proxy) == 0.0);
}
