//! Uploads that never finish must not exhaust memory or connections, or affect other requests.

use bytes::Bytes;

use super::ALLOCATOR_ALLOWANCE_MIB;
use crate::support::{
    backend::Backend,
    bystander::Bystander,
    client::{Client, Req},
    h2_client::H2Client,
    metrics::{Scrape, body_memory},
    proxy::{Proxy, ProxyBuilder},
    upstream::{Script, Upstream},
};

const MIB: u64 = 1 << 20;
const LARGE: usize = 900_000;

fn builder(upstream: &Upstream) -> ProxyBuilder {
    // An upload must not hold an execution permit or an upstream connection, so a few of each are
    // enough.
    let builder = Backend::Embedded
        .proxy(upstream)
        .set("upstream", "max_connections = 4");
    // Only shedding may end an upload, however slow the machine is.
    let builder = builder
        .set("server", "header_timeout = \"1m\"")
        .set("server", "body_timeout = \"10m\"");
    builder
        .set("store", "timeout = \"5s\"")
        .route("name = \"pay\"\npath = \"/pay\"\nmax_executions = 4")
}

fn upload() -> Req {
    Req::pay("stalled")
        .auth("stranger")
        .body(vec![b'x'; 1 << 20])
}

/// Opens `count` connections that each send the head of `request` and `sent` more bytes.
fn stall(proxy: &Proxy, request: &Req, count: usize, sent: usize) -> Vec<Client> {
    let mut bytes = request.bytes();
    bytes.truncate(request.head_bytes().len() + sent);
    let open = |number: usize| {
        // Let a slow machine catch up, or the bystander would time out in the accept queue.
        if number.is_multiple_of(128) {
            assert_eq!(proxy.send(&Req::new("TRACE", "/")).status, 405);
        }
        proxy.send_raw(&bytes)
    };
    (1..=count).map(open).collect()
}

/// Opens one upload and waits until the proxy holds it, so that it is older than any later one.
fn stall_first(proxy: &Proxy) -> Vec<Client> {
    let clients = stall(proxy, &upload(), 1, 1000);
    // The bystander's requests use less memory, and a large response more.
    proxy.wait_until("the upload is waiting", || {
        (48_000.0..200_000.0).contains(&body_memory(proxy))
    });
    clients
}

/// Like [`survive_within`], where resident memory may reach 1.5 times the budget.
fn survive<T>(budget_mib: u64, attack: impl FnOnce(&Proxy) -> T) {
    survive_within(budget_mib, budget_mib * 3 / 2, attack);
}

/// Runs `attack`, which returns its open connections. Resident memory must stay below `limit_mib`.
/// With a smaller budget than the default, the idle process is not counted.
fn survive_within<T>(budget_mib: u64, limit_mib: u64, attack: impl FnOnce(&Proxy) -> T) {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        let length = if exchange.request.target.ends_with("?large") {
            LARGE
        } else {
            10
        };
        exchange.respond(201, &[], &vec![b'x'; length]);
    }));
    let proxy = builder(&upstream)
        .set("limits", &format!("body_memory = \"{budget_mib}MiB\""))
        .start();
    let large_response = Req::post("/pay?large").auth("a").key("large-response");
    proxy.send(&large_response).assert_executed(201);
    let idle = if budget_mib < 256 {
        proxy.peak_memory()
    } else {
        0
    };
    let bystander = Bystander::start(&[proxy.address()]);

    let connections = attack(&proxy);
    let shed = || Scrape::fetch(&proxy).get("oncegate_limits_reached_total{limit=\"body_memory\"}");
    proxy.wait_until("uploads are shed", || shed() > 0.0);
    bystander.wait_payments(10);
    assert_eq!(
        proxy.send(&large_response).assert_replayed(201).body.len(),
        LARGE
    );
    proxy
        .send_until_not(
            &Req::pay("large-request").body(vec![b'x'; LARGE]),
            "overloaded",
        )
        .assert_executed(201);
    bystander.finish(&upstream);

    let peak = (proxy.peak_memory() - idle) / MIB;
    println!("peak memory: {peak} MiB with a budget of {budget_mib} MiB");
    assert!(peak < limit_mib, "{peak} MiB");
    drop(connections);
    proxy.wait_until("body memory is released", || body_memory(&proxy) == 0.0);
    assert_eq!(
        ["stalled", "large-response", "large-request"].map(|key| upstream.executions(key)),
        [0, 1, 1]
    );
}

#[test]
fn default_budget_fits_the_kubernetes_limit() {
    survive(256, |proxy| stall(proxy, &upload(), 1024, 256 << 10));
}

#[test]
fn uploads_of_the_default_maximum_are_shed() {
    survive(256, |proxy| {
        stall(proxy, &upload().body(vec![b'x'; 32 << 20]), 12, 31 << 20)
    });
}

#[test]
fn chunked_uploads_are_shed() {
    survive_within(64, 64 + ALLOCATOR_ALLOWANCE_MIB, |proxy| {
        stall(proxy, &upload().chunked(), 1024, 256 << 10)
    });
}

#[test]
fn numerous_short_uploads_are_shed() {
    survive(64, |proxy| stall(proxy, &upload(), 2000, 20_000));
}

#[test]
fn uploads_with_large_heads_are_shed() {
    survive(64, |proxy| {
        stall(
            proxy,
            &upload().header("X-Padding", &"x".repeat(60_000)),
            1500,
            0,
        )
    });
}

#[test]
fn trickling_does_not_protect_an_upload() {
    survive(64, |proxy| {
        let mut clients = stall_first(proxy);
        for _ in 0..300 {
            clients[0].send(b"x");
            clients.extend(stall(proxy, &upload(), 1, 256 << 10));
        }
        let shed = clients[0].response();
        assert!(
            shed.assert_problem(503, "overloaded", "not-executed")
                .has_header("retry-after")
        );
        clients
    });
}

#[test]
fn http2_uploads_are_shed() {
    let part = Bytes::from(vec![b'x'; 256 << 10]);
    survive(64, |proxy| {
        let (mut clients, mut streams) = (Vec::new(), Vec::new());
        for _ in 0..8 {
            let mut client = H2Client::connect(proxy.address());
            for _ in 0..64 {
                let mut stream = client.start(H2Client::pay("stalled"), false);
                // The stream may already have been shed.
                let _ = stream.body.send_data(part.clone(), false);
                streams.push(stream);
            }
            clients.push(client);
        }
        (clients, streams)
    });
}

#[test]
fn stalled_uploads_give_up_their_connections_at_the_limit() {
    let upstream = Upstream::payments();
    let proxy = builder(&upstream)
        .set("server", "max_connections = 20")
        .start();
    let bystander = Bystander::start(&[proxy.address()]);
    let mut clients = stall_first(&proxy);
    clients.extend(stall(&proxy, &upload(), 24, 10));
    bystander.finish(&upstream);
    clients[0]
        .response()
        .assert_problem(503, "overloaded", "not-executed");
}
