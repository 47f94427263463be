//! The report's recent answers, in the cases that need a store server or a long time.

use std::{
    collections::BTreeSet,
    thread,
    time::{Duration, Instant},
};

use crate::support::{
    client::{Req, parallel},
    metrics::Scrape,
    postgres::PostgresServer,
    proxy::Proxy,
    redis::RedisServer,
    repo::read_repo_file,
    report::{wait_for_findings, wait_for_recent},
    shadow::admin_json,
    sync::Latch,
    upstream::{Script, Upstream, incompressible_bytes},
};

#[test]
fn locked_records_table_fails_the_check() {
    let (postgres, upstream) = (PostgresServer::start(), Upstream::payments());
    let proxy = Proxy::builder(&upstream)
        .store(&postgres.url())
        .set("store", "timeout = '500ms'")
        .start();

    let _lock = postgres.begin("LOCK TABLE oncegate.records");
    parallel(5, |number| proxy.send(&Req::pay(&format!("k{number}"))));

    // The requests can fail for different causes, so they may be in several groups.
    proxy.wait_until("the failures are counted", || {
        Scrape::fetch(&proxy).sum("oncegate_requests_failing") == 1.0
    });
    let output = proxy.report(&["--check"]);
    let summary = " since it started: 0 of 5 protected requests got a 2xx.\n";
    assert!(output.stdout.contains(summary), "{output:?}");
    assert!(
        output
            .stdout
            .contains("_defaults  status 503, store-unavailable: "),
        "{output:?}"
    );
    assert_eq!((output.code, upstream.executions_total()), (1, 0));
}

#[test]
fn outage_without_traffic_fails_the_check_after_a_minute() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.respond(200, &[], b"")
    }));
    let proxy = Proxy::builder(&upstream)
        .set("upstream", "health_uri = '/health'")
        .start();
    wait_for_findings(&proxy, &[]);

    let stopped_at = Instant::now();
    upstream.stop();
    wait_for_findings(&proxy, &["warning api api-unreachable"]);
    proxy.expect_no_problem();

    // A minute is longer than the deadline of one wait.
    thread::sleep(Duration::from_secs(50));
    wait_for_findings(&proxy, &["error api api-unreachable"]);
    assert!(stopped_at.elapsed() >= Duration::from_mins(1));
    assert_eq!(proxy.report(&["--check"]).code, 1);
}

/// Returns the types in the HTTP reference, which another test compares with the source.
fn documented_problem_types() -> BTreeSet<String> {
    let page = read_repo_file("docs/reference/http.md");
    let (_, section) = page.split_once("## Problem types\n").unwrap();

    let lines = section.lines().skip_while(|line| !line.starts_with('|'));
    let rows = lines.take_while(|line| line.starts_with('|')).skip(2);
    rows.map(|row| row.split('`').nth(1).unwrap().to_owned())
        .collect()
}

fn recent_problem_types(proxy: &Proxy) -> BTreeSet<String> {
    let report = admin_json(proxy, "/report");

    let routes = report["routes"].as_array().unwrap().iter();
    let groups = routes.flat_map(|route| route["recent"].as_array().unwrap());
    groups
        .filter_map(|group| Some(group["problem"].as_str()?.to_owned()))
        .collect()
}

/// An API whose path says how it fails. `/slow` and `/off` wait for `latch`.
fn failing_api(latch: &Latch) -> Upstream {
    let latch = latch.clone();
    Upstream::start(Script::on_request(move |exchange| {
        match exchange.request.target.as_str() {
            "/slow" | "/off" => latch.wait(),
            "/lost" => exchange.close(),
            "/large" => exchange.respond(201, &[], &incompressible_bytes(5000, 1)),
            "/me" if exchange.request.header("authorization") == Some("Bearer a") => {
                exchange.respond(200, &[], br#"{"id":1}"#);
            }
            "/me" | "/health" => exchange.respond(500, &[], b""),
            _ => exchange.pay(),
        }
    }))
}

fn post(path: &str) -> Req {
    Req::post(path).auth("a").key(path)
}

/// Shuts an instance down while a request waits for the API, and returns the recent problem types.
fn problem_types_of_a_shutdown() -> BTreeSet<String> {
    let latch = Latch::new();
    let upstream = failing_api(&latch);
    let proxy = Proxy::builder(&upstream)
        .set("upstream", "health_uri = '/health'")
        .start();
    proxy.wait_until("the API is down", || {
        Scrape::fetch(&proxy).get("oncegate_upstream_down") == 1.0
    });

    // This request keeps the instance, and so its admin listener, running.
    let _running = Req::get("/slow").begin(proxy.address());
    latch.wait_for_waiters(1);
    let _waiting = post("/pay").begin(proxy.address());
    proxy.wait_for_waiters(1);
    proxy.sigterm();

    wait_for_recent(&proxy, "_defaults", &["1 503 not-executed draining"]);
    let types = recent_problem_types(&proxy);
    latch.open();
    types
}

#[test]
fn every_problem_type_is_counted() {
    let (mut redis, latch) = (RedisServer::start(), Latch::new());
    let upstream = failing_api(&latch);
    let proxy = Proxy::builder(&upstream)
        .store(&redis.url())
        .set("server", "body_timeout = '2s'")
        .defaults("max_request_body = '1KiB'")
        .defaults("max_response_body = '1KiB'")
        .route("name = 'pay'\npath = '/pay'\nkey.required = true")
        .route("name = 'slow'\npath = '/slow'\nmax_executions = 1")
        .route("name = 'off'\npath = '/off'\nmode = 'off'\nresponse_timeout = '1s'")
        .route(
            "name = 'lookup'\npath = '/lookup'\nscope = ['forward-auth']\n\
             forward_auth = { request = 'GET /me', identity = 'json:/id' }",
        )
        .start();

    for path in ["/pay", "/lost", "/large"] {
        proxy.send(&post(path));
    }
    let own_name = upstream.last_request().headers("cdn-loop").join(", ");
    let _running = post("/slow").begin(proxy.address());
    latch.wait_for_waiters(1);

    let cancel = |request: Req| request.header("Idempotency-Cancel", "true");
    let coded = post("/pay").header("Transfer-Encoding", "gzip");
    for (request, problem_type) in [
        (Req::post("/pay").auth("a"), "key-missing"),
        (Req::pay(""), "key-invalid"),
        (Req::post("/pay").key("k"), "caller-unknown"),
        (post("/pay").header("Host", "other"), "request-invalid"),
        (cancel(post("/off")), "cancel-unsupported"),
        (Req::new("TRACE", "/pay").key("k"), "method-not-allowed"),
        (post("/slow"), "in-progress"),
        (Req::post("/slow").auth("a").key("other"), "overloaded"),
        (post("/lost"), "outcome-unknown"),
        (post("/large"), "response-not-stored"),
        (post("/pay").header("X-Tenant-Id", "b"), "caller-changed"),
        (cancel(post("/lookup")), "cancelled"),
        (post("/pay").body([b'x'; 2000]), "request-too-large"),
        (post("/pay").body("other"), "key-reused"),
        (coded.chunked(), "not-implemented"),
        (post("/lookup").auth("b"), "identity-unavailable"),
        (post("/off"), "upstream-timeout"),
        (post("/pay").header("CDN-Loop", &own_name), "loop-detected"),
    ] {
        assert_eq!(proxy.send(&request).problem_type(), problem_type);
    }

    let upload = Req::pay("stalled").head_bytes();
    assert_eq!(proxy.send_raw(upload).response().status, 408);

    latch.open();
    upstream.stop();
    assert_eq!(proxy.send(&Req::pay("no-api")).status, 502);
    redis.kill();
    assert_eq!(proxy.send(&Req::pay("no-store")).status, 503);

    let expected = &documented_problem_types() - &problem_types_of_a_shutdown();
    proxy.wait_until(&format!("the answers include {expected:?}"), || {
        recent_problem_types(&proxy) == expected
    });
    assert_eq!(upstream.executions_total(), 1);
}
