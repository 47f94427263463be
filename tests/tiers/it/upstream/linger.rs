//! Connections to gunicorn's ASGI worker stay open until it closes them. The scripted upstream
//! never closes one unless a test says so, like a server whose background tasks never end.

use std::time::{Duration, Instant};

use crate::support::{
    client::Req,
    probe::with_probe,
    proxy::{Proxy, ProxyBuilder, stop},
    sync::Latch,
    tls::TestCa,
    upstream::{Exchange, Script, Upstream},
};

const GUNICORN: (&str, &str) = ("Server", "gunicorn/asgi");
const CLOSE: (&str, &str) = ("Connection", "close");

const LIMIT_WARNING: &str = "cannot keep more connections open";

/// Answers as gunicorn does, except for the targets that name another response.
fn respond(exchange: &mut Exchange) {
    let mut headers = match exchange.request.target.as_str() {
        "/own-error" => return exchange.respond(500, &[], b""),
        "/node" => vec![],
        "/sync-worker" => vec![("Server", "gunicorn")],
        "/last" => vec![GUNICORN, CLOSE],
        _ => vec![GUNICORN],
    };
    if exchange.request.header("connection") == Some("close") {
        headers.push(CLOSE);
    }

    exchange.execute();
    exchange.respond(201, &headers, b"{}");
}

fn gunicorn() -> Upstream {
    Upstream::start(Script::on_request(respond))
}

/// Returns the connections that are still open once the proxy has closed a later one.
fn open_connections(proxy: &Proxy, upstream: &Upstream) -> Vec<usize> {
    proxy.send(&Req::get("/own-error")).assert_unmarked(500);
    let later = upstream.last_request().connection;
    upstream.wait_closed(later);

    (0..later)
        .filter(|index| !upstream.is_closed(*index))
        .collect()
}

/// Sends a GET, and returns whether the upstream was asked to close its connection.
fn is_asked_to_close(proxy: &Proxy, upstream: &Upstream, target: &str) -> bool {
    proxy.send(&Req::get(target));
    upstream.last_request().headers("connection") == ["close"]
}

#[test]
fn connection_stays_open_until_the_server_closes_it() {
    let upstream = gunicorn();
    let proxy = Proxy::builder(&upstream).start();
    let descriptors = proxy.descriptors();

    // Even the first response can announce a close.
    proxy.send(&Req::get("/last")).assert_unmarked(201);
    let response = proxy.send(&Req::pay("k"));
    assert!(!response.assert_executed(201).has_header("connection"));
    proxy.send(&Req::new("HEAD", "/")).assert_unmarked(201);
    proxy.send(&Req::pay("k")).assert_replayed(201);

    assert_eq!(open_connections(&proxy, &upstream), [0, 1, 2]);
    assert_eq!(upstream.executions("k"), 1);

    upstream.close_idle();
    proxy.wait_until("the descriptors are free", || {
        proxy.descriptors() <= descriptors
    });
}

#[test]
fn tls_connection_stays_open() {
    let ca = TestCa::new();
    ca.issue("api", "127.0.0.1");
    let config = ca.server_config("api", &[], false);
    let upstream = Upstream::start_tls(config, Script::on_request(respond));
    let proxy = ProxyBuilder::new(&upstream.https_url())
        .set(
            "upstream",
            &format!("tls = {{ ca = {:?} }}", ca.path("ca.crt")),
        )
        .start();

    proxy.send(&Req::get("/last")).assert_unmarked(201);

    assert_eq!(open_connections(&proxy, &upstream), [0]);
}

#[test]
fn only_an_address_that_last_answered_as_gunicorn_is_asked_to_close() {
    let upstream = gunicorn();
    let builder = Proxy::builder(&upstream);
    let proxy = builder.start();

    for (target, is_asked) in [
        ("/", false),
        ("/own-error", true),
        ("/node", true),
        ("/", false),
        ("/sync-worker", true),
        ("/sync-worker", false),
        ("/", false),
    ] {
        assert_eq!(is_asked_to_close(&proxy, &upstream, target), is_asked);
    }
    for index in [1, 2, 4, 5] {
        upstream.wait_closed(index);
    }

    let changed = builder.set("upstream", "connect_timeout = '5s'");
    proxy.reload(&changed).unwrap();
    assert!(is_asked_to_close(&proxy, &upstream, "/"));
    assert_eq!(open_connections(&proxy, &upstream), [0, 3, 6, 7]);
}

#[test]
fn another_address_is_not_affected() {
    let (asgi, other) = (gunicorn(), Upstream::payments());
    let urls = format!("url = [{:?}, {:?}]", asgi.url(), other.url());
    let proxy = Proxy::builder(&asgi).set("upstream", &urls).start();

    for _ in 0..6 {
        proxy.send(&Req::get("/")).assert_unmarked(201);
    }

    assert_eq!(asgi.last_request().header("connection"), Some("close"));
    assert_eq!(other.requests().len(), 3);
    for request in other.requests() {
        assert_eq!(request.header("connection"), None);
        other.wait_closed(request.connection);
    }
}

#[test]
fn configured_reuse_is_not_affected() {
    let upstream = gunicorn();
    let proxy = Proxy::builder(&upstream).reuse_connections().start();

    let (_, response) = proxy.send_until_reused(&upstream, Req::pay);

    response.assert_executed(201);
    for request in upstream.requests() {
        assert_eq!(request.header("connection"), None);
    }
    (0..upstream.connections()).for_each(|index| upstream.wait_closed(index));
}

#[test]
fn connection_is_closed_after_max_execution() {
    let upstream = gunicorn();
    let proxy = Proxy::builder(&upstream)
        .set("upstream", "response_timeout = '2s'")
        .set("upstream", "max_execution = '2s'")
        .start();

    let started = Instant::now();
    proxy.send(&Req::get("/")).assert_unmarked(201);
    upstream.wait_closed(0);

    assert!(started.elapsed() >= Duration::from_secs(2));
    proxy.wait_log_text("gunicorn has not closed a connection");
}

#[test]
fn connections_take_at_most_a_quarter_of_the_descriptors() {
    let upstream = gunicorn();
    let proxy = Proxy::builder(&upstream)
        .env("TOKIO_WORKER_THREADS", "2")
        .start();
    proxy.limit_descriptors(120);

    for _ in 0..40 {
        proxy.send(&Req::get("/")).assert_unmarked(201);
    }

    (30..40).for_each(|index| upstream.wait_closed(index));
    assert_eq!(open_connections(&proxy, &upstream), Vec::from_iter(0..30));
    proxy.wait_log_text(LIMIT_WARNING);
    assert_eq!(proxy.log_count(LIMIT_WARNING), 1);

    // A connection that the server closes makes room for another.
    upstream.close_idle();
    proxy.wait_until("a connection stays open again", || {
        proxy.send(&Req::get("/")).assert_unmarked(201);
        !open_connections(&proxy, &upstream).is_empty()
    });
}

#[test]
fn limit_of_an_address_holds_across_reloads() {
    let (upstream, other) = (gunicorn(), Upstream::payments());
    let builder = Proxy::builder(&upstream);
    let proxy = builder.start();
    proxy.limit_descriptors(4096);
    for _ in 0..512 {
        proxy.send(&Req::get("/")).assert_unmarked(201);
    }
    assert_eq!(open_connections(&proxy, &upstream).len(), 512);

    let elsewhere = builder
        .clone()
        .set("upstream", &format!("url = {:?}", other.url()));
    for interim in [builder.clone().reuse_connections(), elsewhere] {
        proxy.reload(&interim).unwrap();
        proxy.reload(&builder).unwrap();

        proxy.send(&Req::get("/")).assert_unmarked(201);
        upstream.wait_closed(upstream.last_request().connection);
    }
    assert_eq!(open_connections(&proxy, &upstream).len(), 512);
}

#[test]
fn connections_are_given_up_when_the_descriptors_run_out() {
    let upstream = gunicorn();
    let proxy = Proxy::builder(&upstream).start();
    for _ in 0..10 {
        proxy.send(&Req::get("/")).assert_unmarked(201);
    }
    assert_eq!(open_connections(&proxy, &upstream).len(), 10);

    proxy.limit_descriptors(proxy.descriptors() as u64);
    let _clients = [(); 4].map(|()| proxy.connect());

    (0..10).for_each(|index| upstream.wait_closed(index));
    proxy.send(&Req::pay("k")).assert_executed(201);
}

#[test]
fn connections_delay_neither_requests_nor_shutdown() {
    let upstream = gunicorn();
    let proxy = Proxy::builder(&upstream)
        .set("upstream", "max_connections = 1")
        .set("server", "shutdown_grace = '10m'")
        .start();

    for key in ["a", "b", "c"] {
        proxy.send(&Req::pay(key)).assert_executed(201);
        assert_eq!(upstream.executions(key), 1);
    }
    assert_eq!(open_connections(&proxy, &upstream), [0, 1, 2]);

    stop(proxy);
}

#[test]
fn connection_of_a_probe_stays_open_although_its_body_is_not_read() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        match exchange.request.target.as_str() {
            "/pay" => exchange.close(),
            "/own-error" => respond(exchange),
            _ => exchange.respond(404, &[GUNICORN], &vec![b'x'; 200_000]),
        }
    }));
    let proxy = with_probe(Proxy::builder(&upstream), "1m").start();
    let payment = Req::post("/pay").auth("a").header("Idempotency-Key", "k");

    assert_eq!(proxy.send(&payment).status, 502);
    assert_eq!(proxy.send(&payment).status, 409);

    let probe = upstream.last_request();
    assert_eq!(probe.target, "/payments/k");
    assert!(open_connections(&proxy, &upstream).contains(&probe.connection));
}

/// The application must learn that nobody reads its stream.
#[test]
fn connection_is_closed_when_the_client_leaves_a_stream() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.chunked(200, &[GUNICORN]);
        exchange.chunk(b"first");
    }));
    let proxy = Proxy::builder(&upstream).start();

    let mut client = Req::get("/").begin(proxy.address());
    client.read_until(b"first");
    client.reset();

    upstream.wait_closed(0);
}

/// A stamp divides the body into parts, of which hyper would send only the first.
#[test]
fn upload_is_finished_after_a_response_that_announces_a_close() {
    let latch = Latch::new();
    let script_latch = latch.clone();
    let upstream = Upstream::start(Script::on_head(move |exchange| {
        if exchange.request.method == "GET" {
            return respond(exchange);
        }
        exchange.respond(202, &[GUNICORN, CLOSE], b"accepted");
        script_latch.wait();

        exchange.read_body();
        if exchange.request.body.complete {
            exchange.execute();
        }
    }));
    let proxy = Proxy::builder(&upstream)
        .defaults("stamp = 'json:/stamp'")
        .start();
    proxy.send(&Req::get("/")).assert_unmarked(201);

    let body = format!(r#"{{"file": "{}"}}"#, "x".repeat(12 << 20));
    proxy.send(&Req::pay("k").body(body)).assert_executed(202);
    assert_eq!(upstream.last_request().header("connection"), Some("close"));
    latch.open();

    upstream.wait_executions(2);
    assert_eq!(upstream.executions("k"), 1);
    assert_eq!(open_connections(&proxy, &upstream), [0, 1]);
}
