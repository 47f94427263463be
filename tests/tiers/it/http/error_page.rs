//! A browser's navigation gets oncegate's problems as a page.

use std::{collections::BTreeSet, fs};

use crate::support::{
    cancel::{cancel, payment, with_verified_callers},
    client::{Req, Response},
    proxy::{Proxy, wait_listener_closed},
    repo::table_column,
    upstream::{Script, Upstream, refused_port},
};

const NAVIGATION: &str = "text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8";
const HTML: &str = "text/html; charset=utf-8";

fn in_browser(request: Req) -> Req {
    request.header("Accept", NAVIGATION)
}

/// Has `send` cause the same problem for a program and for a browser, and compares the responses.
/// Returns the problem's type.
#[track_caller]
fn compare(request: Req, mut send: impl FnMut(&Req) -> Response) -> String {
    let problem = send(&request.clone().header("Accept", "*/*"));
    let page = send(&in_browser(request));

    assert_eq!(page.status, problem.status, "{page:?}");
    assert_eq!(page.header("content-type"), Some(HTML), "{page:?}");
    for name in ["idempotency-status", "cache-control", "content-language"] {
        assert_eq!(page.header(name), problem.header(name), "{name}");
    }
    assert_eq!(
        page.has_header("retry-after"),
        problem.has_header("retry-after")
    );

    let (problem_type, document) = (problem.problem_type(), problem.json());
    let record_id = document["record_id"].as_str().unwrap_or_default();
    let text = page.text();
    assert!(text.contains("We could not confirm this request"), "{text}");
    assert!(
        text.contains(&format!("Reference: {problem_type} {record_id}<")),
        "{text}"
    );

    problem_type
}

fn problems_of_requests() -> Vec<String> {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .set("server", "body_timeout = '1s'")
        .defaults("key = { required = true }")
        .defaults("max_request_body = '1KiB'")
        .start();
    proxy.send(&Req::get("/"));
    let own_name = upstream.last_request().headers("cdn-loop").join(", ");

    let mut types = Vec::new();
    for request in [
        Req::post("/pay"),
        Req::pay("\""),
        Req::post("/pay").key("k1"),
        Req::pay("k1").header("Authorization", "again"),
        Req::pay("k1").body("x".repeat(2000)),
        cancel(Req::pay("k1")),
        Req::new("TRACE", "/"),
        Req::get("/").header("Transfer-Encoding", "gzip, chunked"),
        Req::get("/").header("CDN-Loop", &own_name),
    ] {
        types.push(compare(request, |request| proxy.send(request)));
    }

    let without_body = |request: &Req| proxy.send_raw(request.head_bytes()).response();
    types.push(compare(Req::pay("k1"), without_body));

    assert_eq!(upstream.requests().len(), 1);
    types
}

fn problems_of_records() -> Vec<String> {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        match exchange.request.operation().as_str() {
            "lost" => exchange.close(),
            _ => exchange.respond(201, &[], &[b'a'; 2048]),
        }
    }));
    let proxy = with_verified_callers(Proxy::builder(&upstream))
        .defaults("max_response_body = '1KiB'")
        .start();
    proxy.send(&payment("lost"));
    proxy.send(&payment("large"));

    let types = [
        payment("lost"),
        payment("large"),
        payment("large").body("other"),
        payment("large").header("X-Tenant", "other"),
        cancel(payment("new")),
    ]
    .map(|request| compare(request, |request| proxy.send(request)));

    assert_eq!(upstream.executions_total(), 2);
    types.into()
}

fn problems_of_a_slow_api() -> Vec<String> {
    let (upstream, latch) = Upstream::with_latch();
    let proxy = Proxy::builder(&upstream)
        .set("upstream", "response_timeout = '1s'")
        .defaults("max_executions = 1")
        .start();
    let _running = Req::pay("k1").begin(proxy.address());
    latch.wait_for_waiters(1);

    let mut types = Vec::new();
    for request in [Req::pay("k1"), Req::pay("k2"), Req::get("/")] {
        types.push(compare(request, |request| proxy.send(request)));
    }

    let mut idle = vec![proxy.connect(), proxy.connect()];
    for client in &mut idle {
        client.expect_usable(&Req::new("TRACE", "/"));
    }
    proxy.sigterm();
    wait_listener_closed(&proxy);
    types.push(compare(Req::pay("k3"), |request| {
        let mut client = idle.pop().unwrap();
        client.send(&request.bytes());
        client.response()
    }));

    types
}

fn problems_of_an_outage() -> Vec<String> {
    let upstream = Upstream::payments();
    let lookup = "name = 'user'\npath = '/user'\nscope = ['forward-auth']\n\
                  forward_auth = { request = 'GET /me', identity = 'json:/id' }";
    let proxy = Proxy::builder(&upstream)
        .store(&format!("redis://127.0.0.1:{}", refused_port()))
        .route(lookup)
        .skip_ready_wait()
        .start();
    upstream.stop();

    [
        Req::get("/"),
        Req::pay("k1"),
        Req::post("/user").auth("a").key("k1"),
    ]
    .map(|request| compare(request, |request| proxy.send(request)))
    .into()
}

#[test]
fn browser_gets_every_problem_type_as_a_page() {
    let types = [
        problems_of_requests(),
        problems_of_records(),
        problems_of_a_slow_api(),
        problems_of_an_outage(),
    ];

    let documented = table_column("docs/reference/http.md", "Problem types", 1);
    assert_eq!(BTreeSet::from_iter(types.concat()), documented);
}

#[test]
fn problem_of_the_api_is_not_replaced() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.respond(500, &[("Content-Type", "application/problem+json")], b"{}");
    }));
    let proxy = Proxy::builder(&upstream).start();

    for request in [Req::get("/"), Req::pay("k1"), Req::pay("k1")] {
        assert_eq!(proxy.send(&in_browser(request)).text(), "{}");
    }
    assert_eq!(upstream.requests().len(), 2);
}

#[test]
fn own_page_is_sent_as_it_is_and_follows_a_reload() {
    const PAGE: &str = "<p>Bitte prüfen Sie Ihr Konto. ${HOME} {record_id}";
    let upstream = Upstream::payments();
    let config = Proxy::builder(&upstream).set("server", "error_page = '${file:error.html}'");
    let file = config.dir().join("error.html");
    fs::write(&file, PAGE).unwrap();
    let proxy = config.start();
    let invalid = Req::pay("\"");

    let page = proxy.send(&in_browser(invalid.clone()));
    assert_eq!(page.assert_marked(400, "not-executed").text(), PAGE);
    assert_eq!(page.header("content-type"), Some(HTML));
    assert_eq!(page.header("content-language"), None);
    assert_eq!(proxy.send(&invalid).problem_type(), "key-invalid");

    fs::write(&file, "<p>Neu").unwrap();
    proxy.reload(&config).unwrap();
    assert_eq!(proxy.send(&in_browser(invalid)).text(), "<p>Neu");
}

#[test]
fn path_in_place_of_a_page_gets_a_warning() {
    let proxy = Proxy::builder(&Upstream::payments())
        .set("server", "error_page = 'error.html'")
        .start();

    proxy.wait_log_text("`server.error_page` looks like a path");
}
