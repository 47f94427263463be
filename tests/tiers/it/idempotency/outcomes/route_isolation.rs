//! What one route waits for or sends upstream cannot use up the resources of another route.

use crate::support::{
    client::Req,
    proxy::{Proxy, ProxyBuilder},
    sync::Latch,
    upstream::{Script, Upstream},
};

/// Starts an API that holds every request whose target contains `slow`, and loses the response to
/// `/lost`.
fn api() -> (Upstream, Latch) {
    let latch = Latch::new();
    let held = latch.clone();
    let upstream = Upstream::start(Script::on_request(move |exchange| {
        if exchange.request.target.contains("slow") {
            held.wait();
        }
        match (
            exchange.request.method.as_str(),
            exchange.request.target.as_str(),
        ) {
            ("GET", _) => exchange.respond(200, &[("X-User", "alice")], b"{}"),
            (_, "/lost") => {
                exchange.execute();
                exchange.close();
            }
            _ => exchange.pay(),
        }
    }));
    (upstream, latch)
}

fn with_route(upstream: &Upstream, path: &str, lines: &str) -> ProxyBuilder {
    let builder = Proxy::builder(upstream)
        .defaults("in_flight = 'wait'")
        .defaults("wait_timeout = '60s'");
    builder.route(&format!(
        "name = 'busy'\npath = '{path}'\nmax_executions = 2\n{lines}"
    ))
}

#[test]
fn waiting_duplicates_give_up_their_memory_first() {
    let (upstream, latch) = api();
    let proxy = with_route(&upstream, "/slow", "")
        .set("limits", "body_memory = '4MiB'")
        .start();
    let slow = Req::post("/slow")
        .auth("a")
        .key("k")
        .body(vec![b'x'; 512 << 10]);
    let mut first = slow.begin(proxy.address());
    latch.wait_for_waiters(1);
    let mut waiting = slow.begin(proxy.address());
    proxy.wait_for_waiters(1);

    proxy
        .send(&Req::pay("large").body(vec![b'x'; 1 << 20]))
        .assert_executed(201);
    waiting
        .response()
        .assert_problem(409, "in-progress", "in-progress");
    latch.open();
    first.response().assert_executed(201);
    proxy.send(&slow).assert_replayed(201);
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn one_route_cannot_take_every_waiter() {
    let (upstream, latch) = api();
    let proxy = with_route(&upstream, "/slow", "")
        .set("limits", "waiters = 6")
        .start();
    let [busy, other] = ["/slow", "/slow-too"].map(|path| Req::post(path).auth("a").key(path));

    let mut clients = vec![busy.begin(proxy.address()), other.begin(proxy.address())];
    latch.wait_for_waiters(2);
    clients.extend((0..3).map(|_| busy.begin(proxy.address())));
    proxy.wait_for_waiters(3);
    proxy
        .send(&busy)
        .assert_problem(409, "in-progress", "in-progress");

    clients.extend((0..3).map(|_| other.begin(proxy.address())));
    proxy.wait_for_waiters(6);
    latch.open();
    assert!(
        clients
            .iter_mut()
            .all(|client| client.response().status == 201)
    );
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn lookups_and_probes_count_towards_max_executions() {
    let forward_auth = "scope = ['forward-auth']\nforward_auth = { request = 'GET /slow', identity \
         = 'header:X-User' }";

    for (path, lines, first_status, status) in [
        ("/new", forward_auth, None, 201),
        ("/done", "replay.authorize = 'GET /slow'", Some(201), 201),
        (
            "/lost",
            "unknown = 'probe'\nprobe = { path = '/slow/{key}', verify = false }",
            Some(502),
            200,
        ),
    ] {
        let (upstream, latch) = api();
        let proxy = with_route(&upstream, path, lines)
            .set("upstream", "max_connections = 3")
            .start();
        let requests = ["k1", "k2", "k3"].map(|key| Req::post(path).auth("a").key(key));

        if let Some(status) = first_status {
            assert_eq!(
                requests
                    .each_ref()
                    .map(|request| proxy.send(request).status),
                [status; 3]
            );
        }

        let held = [0, 1].map(|index| requests[index].begin(proxy.address()));
        latch.wait_for_waiters(2);
        let text = proxy
            .send(&requests[2])
            .assert_problem(503, "overloaded", "not-executed")
            .text();
        assert!(text.contains("requests to this endpoint"), "{text}");
        proxy.send(&Req::pay("bystander")).assert_executed(201);

        latch.open();
        assert_eq!(
            held.map(|mut client| client.response().status),
            [status; 2],
            "{path}"
        );

        assert_eq!(proxy.send(&requests[2]).status, status);
        assert_eq!(
            ["k1", "k2", "k3", "bystander"].map(|key| upstream.executions(key)),
            [1; 4]
        );
    }
}

#[test]
fn two_routes_that_hang_leave_upstream_connections_for_a_third() {
    let (upstream, latch) = api();
    let builder = Proxy::builder(&upstream).set("upstream", "max_connections = 16");
    let proxy = builder
        .route("name = 'slow'\npath = '/slow'")
        .route("name = 'pay'\npath = '/pay'")
        .start();
    let request =
        |path: &str, number: usize| Req::post(path).auth("a").key(&format!("{path}-{number}"));

    let mut running = Vec::new();
    for (path, share) in [("/slow", 12), ("/slow/unrouted", 1)] {
        running.extend((0..share).map(|number| request(path, number).begin(proxy.address())));
        latch.wait_for_waiters(running.len());
        let mut excess = request(path, share).begin(proxy.address());
        proxy.send(&Req::pay(path)).assert_executed(201);
        excess
            .response()
            .assert_problem(503, "overloaded", "not-executed");
    }

    latch.open();
    for client in &mut running {
        client.response().assert_executed(201);
    }
    assert_eq!(upstream.executions_total(), 15);
}

#[test]
fn without_routes_all_upstream_connections_are_usable() {
    let (upstream, latch) = Upstream::with_latch();
    let proxy = Proxy::builder(&upstream)
        .set("upstream", "max_connections = 16")
        .start();

    let _running: Vec<_> = (0..16)
        .map(|number| Req::pay(&format!("k{number}")).begin(proxy.address()))
        .collect();
    latch.wait_for_waiters(16);
    proxy
        .send(&Req::pay("excess"))
        .assert_problem(503, "overloaded", "not-executed");
    latch.open();
    upstream.wait_executions(16);
}

#[test]
fn abandoned_streams_are_counted_per_route() {
    let (upstream, latch) = Upstream::events(b"hello", b"");
    let builder = Proxy::builder(&upstream).set("upstream", "max_connections = 1");
    let proxy = builder
        .route("name = 'events'\npath = '/events'")
        .route("name = 'pay'\npath = '/pay'")
        .start();
    let requests = [
        Req::post("/events").auth("a").key("k1"),
        Req::pay("k2"),
        Req::post("/events").auth("a").key("k3"),
    ];

    for (index, request) in requests.iter().enumerate() {
        let mut client = request.begin(proxy.address());
        client.read_until(b"hello");
        client.reset();
        proxy.wait_until("the disconnect is logged", || {
            proxy.log_count("\"bytes\":5,") == index + 1
        });
    }

    proxy
        .send_until_not(&requests[2], "in-progress")
        .assert_problem(409, "response-not-stored", "executed");

    latch.open();
    for request in &requests[..2] {
        assert_eq!(
            proxy
                .send_until_not(request, "in-progress")
                .assert_replayed(200)
                .text(),
            "hello"
        );
    }
    assert_eq!(upstream.executions_total(), 3);
}
