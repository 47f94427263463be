//! Slow readers receive complete responses, while clients that stop reading are disconnected.

use std::{
    io::{Read, Write},
    net::{TcpListener, TcpStream},
    time::{Duration, Instant},
};

use bytes::Bytes;
use h2::Reason;

use crate::support::{
    client::{Req, Response},
    h2_client::H2Client,
    http1::Address,
    proxy::{Proxy, ProxyBuilder},
    sync::Latch,
    tls::{TestCa, TlsClient, tls_proxy},
    upstream::{Script, Upstream},
};

/// Larger than the kernel's socket buffers.
const LARGE: usize = 14 << 20;

fn large_response_upstream() -> Upstream {
    Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        exchange.respond(201, &[], &vec![b'x'; LARGE]);
    }))
}

fn start_proxy(upstream: &Upstream) -> Proxy {
    let proxy = Proxy::builder(upstream)
        .set("server", "idle_timeout = \"1s\"")
        .set("server", "shutdown_grace = \"30s\"");
    // A streamed response is logged only after its client has read it, and some tests wait for the
    // log before reading.
    proxy
        .defaults("max_response_body = \"16MiB\"")
        .buffer_responses()
        .start()
}

#[test]
fn idle_timeout_does_not_truncate_pending_response() {
    let upstream = large_response_upstream();
    let proxy = start_proxy(&upstream);

    let mut slow = Req::pay("k1").begin(proxy.address());
    proxy.wait_log("the request", |event| {
        event["message"] == "request" && event["outcome"] == "executed"
    });

    // Use a second connection as a clock: once it times out, `idle_timeout` has also passed for the
    // slow one.
    let mut idle = proxy.connect();
    idle.send(&Req::new("TRACE", "/").bytes());
    assert_eq!(idle.response().status, 405);
    idle.expect_closed();

    let response = slow.response();
    assert_eq!((response.status, response.body.len()), (201, LARGE));
}

#[test]
fn shutdown_waits_for_slow_reader() {
    let upstream = large_response_upstream();
    let mut proxy = start_proxy(&upstream);

    let mut slow = Req::pay("k1").begin(proxy.address());
    proxy.wait_log("the request", |event| {
        event["message"] == "request" && event["outcome"] == "executed"
    });

    proxy.sigterm();
    proxy.wait_until("the listener is closed", || {
        proxy.address().connect().is_err()
    });
    let response = slow.response();
    assert_eq!((response.status, response.body.len()), (201, LARGE));
    assert_eq!(proxy.wait_exit(Duration::from_secs(20)), 0);
}

/// Starts a relay to the proxy that limits responses to 320 KiB/s for 7 seconds, which is longer
/// than the stall timeout.
fn throttled_relay(proxy: &Proxy) -> Address {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (address, proxy_address) = (listener.local_addr().unwrap(), proxy.address().tcp());
    std::thread::spawn(move || {
        let mut to_client = listener.accept().unwrap().0;
        // Connecting starts the proxy's short `idle_timeout`, so wait until the client has sent
        // something.
        to_client.peek(&mut [0]).unwrap();
        let mut to_proxy = TcpStream::connect(proxy_address).unwrap();
        let (mut request_reader, mut request_writer) = (
            to_client.try_clone().unwrap(),
            to_proxy.try_clone().unwrap(),
        );
        std::thread::spawn(move || std::io::copy(&mut request_reader, &mut request_writer));
        let (started, mut chunk) = (Instant::now(), vec![0; 16 << 10]);
        while let Ok(length @ 1..) = to_proxy.read(&mut chunk)
            && to_client.write_all(&chunk[..length]).is_ok()
        {
            if started.elapsed() < Duration::from_secs(7) {
                std::thread::sleep(Duration::from_millis(50) * length as u32 / chunk.len() as u32);
            }
        }
    });
    Address::Tcp(address)
}

#[test]
fn slow_but_steady_reader_is_not_disconnected() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        let length = exchange.request.target[1..].parse().unwrap();
        exchange.respond(200, &[], &vec![b'x'; length]);
    }));
    let start = |builder: ProxyBuilder| builder.set("server", "idle_timeout = \"500ms\"").start();
    let ca = TestCa::new();
    let (plain, tls) = (
        start(Proxy::builder(&upstream)),
        start(tls_proxy(&ca, &upstream, "")),
    );
    let large = format!("/{LARGE}");
    let is_complete = |response: &Response| response.complete && response.body.len() == LARGE;

    // Wait for each request to arrive before adding load, which could delay it beyond
    // `idle_timeout`.
    let mut tls_reader = TlsClient::trusting(&ca).connect(&throttled_relay(&tls));
    tls_reader.send(&Req::get(&large).bytes());
    upstream.wait_requests(1);

    let mut plain_reader = Req::get(&large).begin(&throttled_relay(&plain));
    upstream.wait_requests(2);
    std::thread::scope(|scope| {
        scope.spawn(|| assert!(is_complete(&plain_reader.response())));
        scope.spawn(|| assert!(is_complete(&tls_reader.response())));
        scope.spawn(|| {
            // With this many streams, an individual stream can go without data for longer than the
            // stall timeout.
            let mut client = H2Client::connect_with_window(&throttled_relay(&plain), 1 << 20);
            let streams: Vec<_> = (0..60)
                .map(|_| client.start(H2Client::request("GET", &format!("/{}", 1 << 20)), true))
                .collect();
            for stream in streams {
                assert_eq!(client.finish(stream).unwrap().body.len(), 1 << 20);
            }
        });
    });
}

#[test]
fn stalled_reader_is_disconnected() {
    let large = vec![b'x'; 32 << 20];
    let upstream = Upstream::start(Script::on_request(move |exchange| {
        exchange.execute();
        exchange.respond(200, &[], &large);
    }));
    let proxy = Proxy::builder(&upstream)
        .set("server", "idle_timeout = \"300ms\"")
        .start();
    let before = proxy.descriptors();

    // The responses exceed the socket buffers, so the proxy's writes block.
    let _streamed = Req::get("/large").begin(proxy.address());
    upstream.wait_requests(1);
    let _protected = Req::pay("k1").begin(proxy.address());
    upstream.wait_executions(2);
    proxy.wait_until("both connections are closed", || {
        proxy.descriptors() <= before + 1
    });

    // The execution is still recorded.
    proxy
        .send(&Req::pay("k1"))
        .assert_problem(409, "response-not-stored", "executed");
    assert_eq!(upstream.executions("k1"), 1);
}

#[test]
fn stalled_h2_stream_is_reset_without_affecting_others() {
    // The last window ends inside a short final chunk.
    for window in [0, 1000, 196_900] {
        let latch = Latch::new();
        let script_latch = latch.clone();
        let upstream = Upstream::start(Script::on_request(move |exchange| {
            if exchange.request.target == "/held" {
                script_latch.wait();
                return exchange.respond(200, &[], b"");
            }
            exchange.execute();
            exchange.respond(201, &[], &[b'x'; 197_000]);
        }));
        let proxy = Proxy::builder(&upstream)
            .set("server", "idle_timeout = \"300ms\"")
            .start();
        let mut client = H2Client::connect_with_window(proxy.address(), window);

        // This stream stays open throughout and must survive.
        let other = client.start(H2Client::request("GET", "/held"), true);
        let streamed = client.start(H2Client::request("GET", "/large"), true);
        let mut protected = client.start(H2Client::pay("k1"), false);

        protected
            .body
            .send_data(Bytes::from_static(b"{}"), true)
            .unwrap();
        for stream in [streamed, protected] {
            let (bytes_read, reset) = client.read_without_window_updates(stream);
            assert_eq!((bytes_read, reset), (window as usize, Some(Reason::CANCEL)));
        }

        latch.open();
        assert_eq!(client.finish(other).unwrap().status, 200);

        // The response was stored despite the reset.
        let mut retry_client = H2Client::connect(proxy.address());
        let replay = retry_client.send(H2Client::pay("k1"), b"{}");
        assert_eq!(
            (replay.status.as_u16(), replay.header("idempotency-status")),
            (201, Some("replayed"))
        );
        assert_eq!((replay.body.len(), upstream.executions("k1")), (197_000, 1));
    }
}
