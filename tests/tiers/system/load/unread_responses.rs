//! Responses that clients never read must not exhaust memory or affect other requests.

use std::io::Write;

use flate2::{Compression, write::GzEncoder};
use h2::{Reason, RecvStream};

use super::ALLOCATOR_ALLOWANCE_MIB;
use crate::support::{
    backend::Backend,
    bystander::Bystander,
    client::{Client, Req},
    h2_client::{H2Client, H2Stream},
    metrics::{Scrape, body_memory},
    proxy::Proxy,
    sync::Latch,
    upstream::{Script, Upstream},
};

const MIB: u64 = 1 << 20;
/// Responses of this size are buffered even if the budget is exhausted.
const SMALL: usize = 60_000;
const LARGE: usize = 900_000;
/// Responses of this size exceed `max_response_body`.
const STREAMED: usize = 4 << 20;

/// Responds to `/plain?N`, `/gzip?N` and `/header?N` with N bytes. The last adds a 30 kB header.
fn upstream() -> Upstream {
    Upstream::start(Script::on_request(|exchange| {
        let target = exchange.request.target.clone();
        let Some((path, length)) = target.split_once('?') else {
            return exchange.pay();
        };
        exchange.execute();
        let body = vec![b'x'; length.parse().unwrap()];
        if path == "/gzip" {
            let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
            encoder.write_all(&body).unwrap();
            exchange.respond(
                201,
                &[("Content-Encoding", "gzip")],
                &encoder.finish().unwrap(),
            );
        } else if path == "/header" {
            exchange.respond(201, &[("Link", &"x".repeat(30_000))], &body);
        } else {
            exchange.respond(201, &[], &body);
        }
    }))
}

fn start_proxy(backend: &Backend, upstream: &Upstream, budget_mib: u64) -> Proxy {
    let builder = backend
        .proxy(upstream)
        .set("limits", &format!("body_memory = \"{budget_mib}MiB\""));
    builder
        .set("store", "timeout = \"5s\"")
        .defaults("lease = \"30s\"")
        .route("name = \"pay\"\npath = \"/pay\"")
        .start()
}

fn plain(length: usize) -> String {
    format!("/plain?{length}")
}

fn request(target: &str, key: &str) -> Req {
    Req::new("POST", target).auth("a").key(key)
}

fn h2_request(target: &str, key: &str) -> http::request::Builder {
    H2Client::request("POST", target)
        .header("authorization", "Bearer a")
        .header("idempotency-key", key)
}

fn shed_responses(proxy: &Proxy) -> f64 {
    Scrape::fetch(proxy).get("oncegate_limits_reached_total{limit=\"unread_response\"}")
}

/// Sends a request and reads only the head of its response.
fn read_head(proxy: &Proxy, request: &Req) -> Client {
    let mut client = request.begin(proxy.address());
    assert_eq!(
        client.next_head().unwrap().start_line,
        "HTTP/1.1 201 Created"
    );
    client
}

/// Requests 100 replays of `target` on each connection, and never extends the flow-control window
/// of zero.
fn stall_h2_replays(
    proxy: &Proxy,
    target: &str,
    connections: usize,
) -> Vec<(H2Client, Vec<RecvStream>)> {
    proxy
        .send(&request(target, "unread").header("Accept-Encoding", "gzip"))
        .assert_executed(201);
    let stall = |_| {
        let mut client = H2Client::connect_with_window(proxy.address(), 0);
        let streams: Vec<_> = (0..100)
            .map(|_| client.start(h2_request(target, "unread"), true))
            .collect();
        let bodies: Vec<_> = streams
            .into_iter()
            .map(|stream| client.skip_head(stream))
            .collect();
        (client, bodies)
    };
    (0..connections).map(stall).collect()
}

/// Like [`survive_within`], where resident memory may reach 1.5 times the budget.
fn survive<T>(backend: &Backend, budget_mib: u64, attack: impl FnOnce(&Proxy) -> T) {
    survive_within(backend, budget_mib, budget_mib * 3 / 2, attack);
}

/// Runs `attack`, which returns its open connections and executes the key `unread`. Resident memory
/// must stay below `limit_mib`. With a smaller budget than the default, the idle process is not
/// counted.
fn survive_within<T>(
    backend: &Backend,
    budget_mib: u64,
    limit_mib: u64,
    attack: impl FnOnce(&Proxy) -> T,
) {
    let upstream = upstream();
    let proxy = start_proxy(backend, &upstream, budget_mib);
    let idle = if budget_mib < 256 {
        proxy.peak_memory()
    } else {
        0
    };
    let bystander = Bystander::start(&[proxy.address()]);

    let connections = attack(&proxy);
    proxy.wait_until("responses are shed", || shed_responses(&proxy) > 0.0);
    bystander.wait_payments(10);
    let large = request(&plain(LARGE), "large").body(vec![b'x'; LARGE]);
    for status in ["executed", "replayed"] {
        assert_eq!(
            proxy.send(&large).assert_marked(201, status).body.len(),
            LARGE
        );
    }
    bystander.finish(&upstream);

    let peak = (proxy.peak_memory() - idle) / MIB;
    println!("peak memory: {peak} MiB with a budget of {budget_mib} MiB");
    assert!(peak < limit_mib, "{peak} MiB");
    drop(connections);
    proxy.wait_until("body memory is released", || body_memory(&proxy) == 0.0);
    assert_eq!(
        ["unread", "large"].map(|key| upstream.executions(key)),
        [1, 1]
    );
}

#[test]
fn default_budget_fits_the_kubernetes_limit() {
    survive(&Backend::Embedded, 256, |proxy| {
        stall_h2_replays(proxy, &plain(SMALL), 80)
    });
}

#[test]
fn decoded_replays_are_shed() {
    survive(&Backend::redis(), 64, |proxy| {
        stall_h2_replays(proxy, "/gzip?60000", 15)
    });
}

#[test]
fn http1_replays_are_shed() {
    let unread = request(&plain(LARGE), "unread");
    survive(&Backend::redis(), 64, |proxy| {
        (0..150)
            .map(|_| read_head(proxy, &unread))
            .collect::<Vec<_>>()
    });
}

/// Leaves `count` first responses unread, and checks that the oldest is aborted. Its key is
/// `unread`.
fn stall_first_responses(proxy: &Proxy, length: usize, count: usize) -> Vec<Client> {
    let mut oldest = read_head(proxy, &request(&plain(length), "unread"));
    let others = (1..count)
        .map(|number| read_head(proxy, &request(&plain(length), &format!("k{number}"))))
        .collect();
    assert!(oldest.read_to_end().0.len() < length);
    others
}

#[test]
fn shed_first_response_is_replayed() {
    let limit_mib = 64 + ALLOCATOR_ALLOWANCE_MIB;

    survive_within(&Backend::redis(), 64, limit_mib, |proxy| {
        let clients = stall_first_responses(proxy, LARGE, 300);
        assert_eq!(
            proxy
                .send(&request(&plain(LARGE), "unread"))
                .assert_replayed(201)
                .body
                .len(),
            LARGE
        );
        clients
    });
}

#[test]
fn shed_streaming_response_does_not_execute_again() {
    survive(&Backend::redis(), 64, |proxy| {
        let clients = stall_first_responses(proxy, STREAMED, 250);
        proxy
            .send(&request(&plain(STREAMED), "unread"))
            .assert_problem(409, "response-not-stored", "executed");
        clients
    });
}

/// Requests replays over sockets that are never read. Their heads and first `window` bytes queue
/// inside the connection.
fn block_h2_connections(
    proxy: &Proxy,
    target: &str,
    window: u32,
) -> Vec<(H2Client, Vec<H2Stream>)> {
    const CONNECTIONS: u32 = 30;
    proxy.send(&request(target, "unread")).assert_executed(201);
    let series = r#"oncegate_requests_total{route="_defaults",mode="enforce",outcome="replayed"}"#;
    let replays = || Scrape::fetch(proxy).get(series);
    let block = |number: u32| {
        let mut client = H2Client::connect_without_reading(proxy.address(), window);
        let streams = (0..100)
            .map(|_| client.start(h2_request(target, "unread"), true))
            .collect();
        proxy.wait_until("the responses are queued", || {
            replays() >= f64::from(100 * number)
        });
        (client, streams)
    };
    let clients = (1..=CONNECTIONS).map(block).collect();
    let open = || Scrape::fetch(proxy).get("oncegate_connections");
    proxy.wait_until("connections are closed", || open() < f64::from(CONNECTIONS));
    clients
}

#[test]
fn http2_connection_that_is_not_read_is_closed() {
    survive(&Backend::Embedded, 64, |proxy| {
        block_h2_connections(proxy, &plain(SMALL), 1 << 30)
    });
}

#[test]
fn large_headers_without_a_body_are_shed() {
    survive(&Backend::Embedded, 64, |proxy| {
        block_h2_connections(proxy, "/header?0", 0)
    });
}

#[test]
fn large_headers_with_a_small_body_are_shed() {
    survive(&Backend::Embedded, 64, |proxy| {
        block_h2_connections(proxy, "/header?2000", 0)
    });
}

/// A load balancer sends the requests of many clients over one connection.
#[test]
fn shedding_a_stream_keeps_its_connection_open() {
    let upstream = upstream();
    let proxy = start_proxy(&Backend::Embedded, &upstream, 16);

    let mut client = H2Client::connect_with_window(proxy.address(), 1000);
    proxy
        .send(&request(&plain(SMALL), "unread"))
        .assert_executed(201);

    let oldest = client.start(h2_request(&plain(SMALL), "unread"), true);
    let mut unread = Vec::new();
    for number in 0..190 {
        let stream = client.start(h2_request(&plain(SMALL), "unread"), true);
        unread.push(client.skip_head(stream));
        assert_eq!(
            client
                .send(H2Client::pay(&format!("k{number}")), b"{}")
                .status,
            201
        );
    }
    assert_eq!(
        client.read_without_window_updates(oldest).1,
        Some(Reason::CANCEL)
    );
    assert_eq!(upstream.executions_total(), 191);
}

#[test]
fn reading_client_and_quiet_event_stream_are_not_shed() {
    const PART: usize = 512 << 10;
    let finish = Latch::new();
    let script_finish = finish.clone();
    let upstream = Upstream::start(Script::on_request(move |exchange| {
        match exchange.request.target.as_str() {
            "/events" => {
                exchange.chunked(201, &[("Content-Type", "text/event-stream")]);
                exchange.chunk(&[&vec![b'x'; STREAMED][..], b"first"].concat());
                script_finish.wait();
                exchange.chunk(b"last");
                exchange.last_chunk(&[]);
            }
            "/download" => exchange.respond(201, &[], &vec![b'x'; 100 * PART]),
            _ => exchange.respond(201, &[], &vec![b'x'; LARGE]),
        }
    }));
    let proxy = start_proxy(&Backend::Embedded, &upstream, 32);

    let mut events = read_head(&proxy, &request("/events", "events"));
    proxy.wait_until("the event stream is waiting", || {
        body_memory(&proxy) > 100_000.0
    });

    events.read_exactly(STREAMED);
    events.read_until(b"first");
    let mut download = read_head(&proxy, &request("/download", "download"));
    let mut unread = Vec::new();
    for _ in 0..100 {
        unread.push(read_head(&proxy, &request("/other", "unread")));
        download.read_exactly(PART);
    }
    assert!(shed_responses(&proxy) > 0.0);
    finish.open();
    events.read_until(b"last");
}

#[test]
fn streaming_responses_that_fit_the_budget_are_not_shed() {
    let upstream = upstream();
    let proxy = start_proxy(&Backend::Embedded, &upstream, 64);
    let start = |number| read_head(&proxy, &request(&plain(STREAMED), &format!("k{number}")));
    for mut client in (0..100).map(start).collect::<Vec<_>>() {
        client.read_exactly(STREAMED);
    }
    assert_eq!(shed_responses(&proxy), 0.0);
}

#[test]
fn close_delimited_response_on_a_unix_socket_is_not_shed() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.chunked(201, &[]);
        exchange.chunk(&vec![b'x'; STREAMED]);
        exchange.last_chunk(&[]);
    }));
    let builder = Proxy::builder(&upstream).set("limits", "body_memory = \"16MiB\"");
    let listen = format!(
        "listen = \"unix:{}\"",
        builder.dir().join("proxy.sock").display()
    );
    let proxy = builder.set("server", &listen).start();
    let http10 = String::from_utf8(request("/", "old").bytes())
        .unwrap()
        .replace("HTTP/1.1", "HTTP/1.0");

    let mut oldest = proxy.send_raw(http10);
    oldest.next_head().unwrap();
    let _unread: Vec<_> = (0..30)
        .map(|number| read_head(&proxy, &request("/", &format!("k{number}"))))
        .collect();
    assert!(shed_responses(&proxy) > 0.0);
    assert_eq!(oldest.read_to_end().0.len(), STREAMED);
}
