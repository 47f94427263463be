//! When oncegate runs out of file descriptors, it names its own limit as the cause.

use serde_json::Value;

use crate::support::{
    backend::Backend,
    client::{Client, Req},
    proxy::{Proxy, ProxyBuilder},
    report::{self, failing_kinds, kinds},
    sync::Latch,
    upstream::{Script, Upstream},
};

const CAUSE: &str = "oncegate is out of file descriptors";

/// Starts an API with endless streams at `/events`. It closes every other connection after one
/// response, so that each request needs a new one.
fn api() -> Upstream {
    Upstream::start(Script::on_request(|exchange| {
        let close = ("Connection", "close");
        match exchange.request.target.as_str() {
            "/events" => {
                exchange.begin_events(b"hello");
                exchange.read_to_end();
            }
            "/me" | "/health" => exchange.respond(200, &[close], br#"{"id":1}"#),
            _ => {
                exchange.execute();
                exchange.respond(201, &[close], b"{}");
            }
        }
    }))
}

/// Opens a connection that the proxy has accepted, and has answered without the API.
fn accepted_client(proxy: &Proxy) -> Client {
    let mut client = proxy.connect();
    let invalid = Req::post("/other").auth("a").key("\"");
    assert_eq!(client.expect_usable(&invalid).status, 400);
    client
}

/// Sends `request` on `client`, and returns its access log line.
fn logged(proxy: &Proxy, client: &mut Client, request: &Req, id: &str) -> Value {
    client.send(&request.clone().header("X-Request-Id", id).bytes());
    client.response();
    proxy.wait_log("the request", |event| event["request_id"] == id)
}

/// Sends `request` until it fails for lack of a descriptor, and asserts its `problem`. It may first
/// fail in another way, while the proxy notices that a connection has gone.
#[track_caller]
fn expect_cause(proxy: &Proxy, client: &mut Client, request: &Req, problem: &str) {
    proxy.wait_until("the limit is the cause", || {
        let id = format!("request-{}", proxy.log_lines().len());
        let line = logged(proxy, client, request, &id);
        println!("{line}");
        line["cause"] == CAUSE && line["problem"] == problem
    });
}

#[track_caller]
fn expect_only_the_limit_in_the_report(proxy: &Proxy, limit: u64) {
    let report = report::fetch(proxy);

    assert_eq!(failing_kinds(&report)[0], "out-of-descriptors");
    let message = report["findings"][0]["details"][0].as_str().unwrap();
    assert!(
        message.ends_with(&format!("its limit is {limit}")),
        "{message}"
    );
    assert_eq!(kinds(&report), ["out-of-descriptors"]);
}

#[test]
fn event_streams_use_up_the_limit() {
    const LIMIT: u64 = 128;
    let upstream = api();
    let proxy = Proxy::builder(&upstream).start();
    let mut client = accepted_client(&proxy);
    proxy.limit_descriptors(LIMIT);

    // A stream takes two descriptors, and the connection of one that has failed keeps its own.
    let streams: Vec<_> = (0..LIMIT)
        .map(|_| Req::get("/events").begin(proxy.address()))
        .collect();
    proxy.wait_log_text("failed to accept a connection");
    let waiting_probe = Req::get("/livez").begin(proxy.admin());
    proxy.wait_log_text("failed to accept an admin connection");

    expect_cause(&proxy, &mut client, &Req::pay("k1"), "upstream-unreachable");
    expect_cause(
        &proxy,
        &mut client,
        &Req::get("/page"),
        "upstream-unreachable",
    );

    // In this time, each listener tries again at least five times.
    assert!(client.is_silent_for(std::time::Duration::from_millis(600)));
    assert_eq!(proxy.log_count("failed to accept"), 2);

    drop((streams, waiting_probe));
    expect_only_the_limit_in_the_report(&proxy, LIMIT);
    assert_eq!(upstream.executions("k1"), 0);
}

#[test]
fn connections_held_for_gunicorn_make_room_for_requests() {
    const REQUESTS: usize = 450;
    let latch = Latch::new();
    let script_latch = latch.clone();
    let upstream = Upstream::start(Script::on_request(move |exchange| {
        if exchange.request.method == "POST" {
            script_latch.wait();
            exchange.execute();
        }
        exchange.respond(201, &[("Server", "gunicorn/asgi")], b"{}");
    }));
    let proxy = Proxy::builder(&upstream)
        .set("upstream", "max_connections = 1024")
        .env("TOKIO_WORKER_THREADS", "2")
        .start();
    proxy.limit_descriptors(1024);
    for _ in 0..300 {
        proxy.send(&Req::get("/")).assert_unmarked(201);
    }

    // The clients connect first, so that the descriptors run out while connecting to the API.
    let mut clients: Vec<_> = (0..REQUESTS).map(|_| accepted_client(&proxy)).collect();
    for (index, client) in clients.iter_mut().enumerate() {
        client.send(&Req::pay(&format!("k{index}")).bytes());
    }
    latch.wait_for_waiters(REQUESTS);
    upstream.wait_closed(0);
    latch.open();

    for (index, client) in clients.iter_mut().enumerate() {
        client.response().assert_executed(201);
        assert_eq!(upstream.executions(&format!("k{index}")), 1);
    }
}

/// Starts the proxy, pays once with the key `paid`, and then lets it open no further descriptor.
fn exhausted(config: &ProxyBuilder) -> (Proxy, Client) {
    let proxy = config.start();
    proxy
        .send_until_settled(&Req::pay("paid"))
        .assert_executed(201);

    let client = accepted_client(&proxy);
    proxy.limit_descriptors(3);
    (proxy, client)
}

#[test]
fn lookups_name_the_limit() {
    let forward_auth = "scope = ['forward-auth']\n\
                        forward_auth = { request = 'GET /me', identity = 'json:/id' }";
    let authorize = "replay = { authorize = 'GET /me' }";

    for (settings, request, problem) in [
        (
            forward_auth,
            Req::post("/pay").auth("b").key("new"),
            "identity-unavailable",
        ),
        (authorize, Req::pay("paid"), "upstream-unreachable"),
    ] {
        let upstream = api();
        let route = format!("name = 'pay'\npath = '/pay'\n{settings}");
        let (proxy, mut client) = exhausted(&Proxy::builder(&upstream).route(&route));

        expect_cause(&proxy, &mut client, &request, problem);
        assert_eq!(upstream.executions_total(), 1);
    }
}

#[test]
fn health_check_without_a_descriptor_does_not_count() {
    let upstream = api();
    let config = Proxy::builder(&upstream)
        .set("upstream", "health_uri = '/health'")
        .set("upstream", "try_duration = '1s'")
        .env("ONCEGATE_LOG", "debug");
    let (proxy, mut client) = exhausted(&config);

    proxy.wait_event("skipped a health check");
    expect_cause(
        &proxy,
        &mut client,
        &Req::pay("new"),
        "upstream-unreachable",
    );

    proxy.limit_descriptors(1024);
    expect_only_the_limit_in_the_report(&proxy, 1024);
    proxy.send(&Req::pay("new")).assert_executed(201);

    assert_eq!(proxy.log_count("an upstream address is down"), 0);
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn store_connections_name_the_limit_and_are_not_bypassed() {
    for backend in [Backend::postgres(), Backend::redis()] {
        let upstream = api();
        let (proxy, mut client) =
            exhausted(&backend.proxy(&upstream).defaults("store_down = 'bypass'"));

        // A login that was under way can survive the first attempt to disconnect.
        proxy.wait_until("the store's connections are closed", || match &backend {
            Backend::Postgres(server) => server.terminate_sessions() == 0,
            Backend::Redis(server) => {
                server.command(&["CLIENT", "KILL", "TYPE", "normal"]) == ":0\r\n"
            }
            Backend::Memory | Backend::Embedded => unreachable!(),
        });

        expect_cause(&proxy, &mut client, &Req::pay("paid"), "store-unavailable");
        assert_eq!(upstream.executions_total(), 1);
    }
}
