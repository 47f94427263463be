//! A success or failure of the API counts once, even if its HTTP/2 client has given up.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU16, Ordering::SeqCst},
    },
    thread::sleep,
    time::Duration,
};

use crate::support::{
    h2_client::{H2Client, H2Stream},
    metrics::Scrape,
    proxy::Proxy,
    report::{failing_kinds, fetch, wait_for_findings, wait_for_recent, wait_for_totals},
    sync::Latch,
    upstream::{Exchange, Script, Upstream},
};

const SLOW_LOOKUP: Duration = Duration::from_secs(5);

const FORWARD_AUTH: &str =
    "scope = ['forward-auth']\nforward_auth = { request = 'GET /me', identity = 'json:/id' }";

fn route(name: &str, settings: &str) -> String {
    format!("name = '{name}'\npath = '/{name}'\n{settings}")
}

fn post(path: &str, key: usize) -> http::request::Builder {
    H2Client::request("POST", path)
        .header("Authorization", "Bearer alice")
        .header("Idempotency-Key", key)
}

/// Starts as many payments as it takes to fail a route.
fn start_five(client: &mut H2Client) -> [H2Stream; 5] {
    std::array::from_fn(|key| client.start(post("/pay", key), true))
}

fn give_up(streams: impl IntoIterator<Item = H2Stream>) {
    for mut stream in streams {
        H2Client::reset(&mut stream, h2::Reason::CANCEL);
    }
}

/// Returns a script that calls `finish` once `latch` is open.
fn held(latch: &Latch, finish: fn(&mut Exchange)) -> Script {
    let latch = latch.clone();
    Script::on_request(move |exchange| {
        if exchange.request.method == "POST" {
            exchange.execute();
        }
        latch.wait();
        finish(exchange);
    })
}

fn lose(exchange: &mut Exchange) {
    exchange.reset();
}

fn truncate(exchange: &mut Exchange) {
    exchange.send(b"HTTP/1.1 201 Created\r\nContent-Length: 9\r\n\r\n");
    exchange.close();
}

fn failures(proxy: &Proxy) -> f64 {
    Scrape::fetch(proxy).sum("oncegate_failed_requests_total")
}

#[test]
fn lookup_that_has_run_for_five_seconds_is_a_failure() {
    let (upstream, latch) = (Upstream::payments(), Latch::new());
    let proxy = Proxy::builder(&upstream)
        .route(&route("pay", FORWARD_AUTH))
        .route(&route("replay", "replay.authorize = 'GET /session'"))
        .start();
    let mut client = H2Client::connect(proxy.address());
    assert_eq!(client.send(post("/replay", 0), b"").status, 201);
    upstream.set_script(held(&latch, lose));

    let payments = start_five(&mut client);
    let replay = client.start(post("/replay", 0), true);
    latch.wait_for_waiters(6);
    // The report shows only the oldest call's age, so no event says that all are old enough.
    sleep(SLOW_LOOKUP);
    give_up(payments);
    give_up([replay]);

    proxy.wait_until("all failures are counted", || failures(&proxy) == 6.0);
    wait_for_recent(&proxy, "pay", &["5 abandoned"]);
    let findings = wait_for_findings(&proxy, &["error api api-slow"]).to_string();
    for lookup in ["GET /me", "GET /session"] {
        let detail = format!("`{lookup}` was still running when the client left");
        assert!(findings.contains(&detail), "{findings}");
    }
    assert_eq!(proxy.report(&["--check"]).code, 1);
    assert_eq!(upstream.executions_total(), 1);
    latch.open();
}

#[test]
fn upload_and_waits_are_no_part_of_a_lookup() {
    let (latch, health) = (Latch::new(), Arc::new(AtomicU16::new(200)));
    let (script_latch, script_health) = (latch.clone(), Arc::clone(&health));
    let upstream = Upstream::start(Script::on_request(move |exchange| {
        if exchange.request.target != "/health" {
            script_latch.wait();
        }
        exchange.respond(script_health.load(SeqCst), &[], b"");
    }));
    let key_in_body = format!("{FORWARD_AUTH}\nkey.sources = ['json:/key']");
    let proxy = Proxy::builder(&upstream)
        .set("upstream", "health_uri = '/health'")
        .set("upstream", "try_duration = '1m'")
        .route(&route("pay", "in_flight = 'wait'\nwait_timeout = '1m'"))
        .route(&route("upload", &key_in_body))
        .route(&route("restart", FORWARD_AUTH))
        .start();
    let mut client = H2Client::connect(proxy.address());

    let _original = client.start(post("/pay", 0), true);
    latch.wait_for_waiters(1);
    let retry = client.start(post("/pay", 0), true);
    let json = post("/upload", 0).header("Content-Type", "application/json");
    let mut upload = client.start(json, false);

    health.store(503, SeqCst);
    proxy.wait_log_text("an upstream address is down");
    let restart = client.start(post("/restart", 0), true);
    proxy.wait_for_waiters(2);
    sleep(SLOW_LOOKUP);

    // Both lookups start only now.
    health.store(200, SeqCst);
    upload
        .body
        .send_data(r#"{"key":"k"}"#.into(), true)
        .unwrap();
    latch.wait_for_waiters(3);
    give_up([retry, upload, restart]);

    for route in ["pay", "upload", "restart"] {
        wait_for_recent(&proxy, route, &["1 abandoned"]);
    }
    assert_eq!(failures(&proxy), 0.0);
    latch.open();
}

#[test]
fn success_counts_as_executed() {
    let latch = Latch::new();
    let upstream = Upstream::start(held(&latch, |exchange| exchange.respond(201, &[], b"")));
    let proxy = Proxy::builder(&upstream).route(&route("pay", "")).start();
    let mut client = H2Client::connect(proxy.address());

    let payments = start_five(&mut client);
    latch.wait_for_waiters(5);
    give_up(payments);
    wait_for_recent(&proxy, "pay", &["5 abandoned"]);
    latch.open();

    wait_for_totals(&proxy, "pay", "5 executed");
    assert_eq!(upstream.executions_total(), 5);
}

#[test]
fn lost_or_truncated_response_is_a_failure() {
    for finish in [lose, truncate] {
        let latch = Latch::new();
        let upstream = Upstream::start(held(&latch, finish));
        let proxy = Proxy::builder(&upstream)
            .buffer_responses()
            .route(&route("pay", ""))
            .start();
        let mut client = H2Client::connect(proxy.address());

        let payments = start_five(&mut client);
        latch.wait_for_waiters(5);
        give_up(payments);
        wait_for_recent(&proxy, "pay", &["5 abandoned"]);
        latch.open();

        proxy.wait_until("all failures are counted", || failures(&proxy) == 5.0);
        assert_eq!(failing_kinds(&fetch(&proxy)), ["response-lost"]);

        let scrape = Scrape::fetch(&proxy);
        scrape.expect("pay", &[("abandoned", 5)]);
        assert_eq!(scrape.sum("oncegate_problems_total"), 0.0);
        assert_eq!(upstream.executions_total(), 5);
    }
}

#[test]
fn timeout_and_a_later_loss_are_one_failure_with_or_without_the_client() {
    let latch = Latch::new();
    let upstream = Upstream::start(held(&latch, lose));
    let proxy = Proxy::builder(&upstream)
        .route(&route("pay", "response_timeout = '3s'"))
        .start();
    let mut client = H2Client::connect(proxy.address());

    let [patient, impatient @ ..] = start_five(&mut client);
    latch.wait_for_waiters(5);
    give_up(impatient);
    assert_eq!(client.finish(patient).unwrap().status, 504);
    wait_for_recent(
        &proxy,
        "pay",
        &["4 abandoned", "1 504 in-progress outcome-unknown"],
    );
    wait_for_findings(&proxy, &["error api api-slow"]);

    latch.open();
    proxy.wait_until("the executions have ended", || {
        Scrape::fetch(&proxy).sum("oncegate_executions_in_flight") == 0.0
    });
    assert_eq!(failures(&proxy), 5.0);
    assert_eq!(upstream.executions_total(), 5);
}

#[test]
fn slow_response_that_breaks_off_is_one_failure_with_or_without_the_client() {
    for status in [200, 500] {
        let (head, end) = (Latch::new(), Latch::new());
        let (script_head, script_end) = (head.clone(), end.clone());
        let upstream = Upstream::start(Script::on_request(move |exchange| {
            exchange.execute();
            script_head.wait();
            exchange.send(format!("HTTP/1.1 {status} X\r\nContent-Length: 9\r\n\r\na").as_bytes());
            script_end.wait();
            exchange.close();
        }));
        let proxy = Proxy::builder(&upstream).route(&route("pay", "")).start();
        let mut client = H2Client::connect(proxy.address());

        let [patient, impatient @ ..] = start_five(&mut client);
        head.wait_for_waiters(5);
        give_up(impatient);
        wait_for_recent(&proxy, "pay", &["4 abandoned"]);

        head.open();
        proxy.wait_until("the last client has its head", || {
            Scrape::fetch(&proxy).sum("oncegate_requests_total") == 5.0
        });
        end.open();
        assert!(client.finish(patient).is_err());

        proxy.wait_until("all five have ended and are counted", || {
            let running = Scrape::fetch(&proxy).sum("oncegate_executions_in_flight");
            running == 0.0 && failures(&proxy) >= 5.0
        });
        assert_eq!(proxy.report(&["--check"]).code, 1);
        assert_eq!(failures(&proxy), 5.0);
        assert_eq!(upstream.executions_total(), 5);
    }
}
