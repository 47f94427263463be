//! Long matches of patterns leave the worker thread, and have the same results there.

use std::time::Duration;

use serde_json::json;

use crate::support::{
    admin::single_record,
    client::Req,
    http1::DEADLINE,
    metrics::Scrape,
    probe::{by_method, lose_response, with_probe},
    proxy::{Proxy, ProxyBuilder},
    shadow::{send_and_count, shadow_stats},
    upstream::{Exchange, Script, Upstream},
};

/// On a text of `a`s, all 302 parts of this pattern are tested against each byte.
const PATTERN: &str = ".*a.{300}";

fn matching() -> String {
    "a".repeat(2000)
}

fn mismatching() -> String {
    matching() + &"b".repeat(301)
}

/// Returns a configuration with one worker. `PATTERN` in the `lines` of its route is replaced.
fn builder(upstream: &Upstream, lines: &str) -> ProxyBuilder {
    let lines = lines.replace("PATTERN", PATTERN);
    Proxy::builder(upstream)
        .env("TOKIO_WORKER_THREADS", "1")
        .route(&format!("name = 'pay'\npath = '/rpc'\n{lines}"))
}

fn call(text: &str) -> Req {
    let body = json!({ "text": text }).to_string();
    Req::post("/rpc").auth("a").body(body)
}

fn answer(body: String) -> impl Fn(&mut Exchange) + Clone {
    move |exchange| {
        if exchange.request.method == "POST" {
            exchange.execute();
        }
        exchange.respond(200, &[], body.as_bytes());
    }
}

fn cpu_time_off_worker(proxy: &Proxy) -> Duration {
    let worker = proxy.main_thread_cpu_time();
    proxy.cpu_time().saturating_sub(worker)
}

/// Asserts that threads other than the worker do most of the work that `requests` cause.
#[track_caller]
fn expect_off_worker(proxy: &Proxy, requests: impl FnOnce()) {
    let (worker_before, others_before) = (proxy.main_thread_cpu_time(), cpu_time_off_worker(proxy));

    requests();

    let worker = proxy.main_thread_cpu_time() - worker_before;
    let others = cpu_time_off_worker(proxy).saturating_sub(others_before);
    assert!(others > worker, "worker: {worker:?}, others: {others:?}");
}

#[test]
fn when_selects_the_route() {
    let upstream = Upstream::payments();
    let proxy = builder(
        &upstream,
        "mode = 'enforce'\nwhen = ['json:/text~=PATTERN']",
    )
    .defaults("mode = 'off'")
    .start();

    expect_off_worker(&proxy, || {
        proxy.send(&call(&matching()).key("k")).assert_executed(201);
        proxy.send(&call(&matching()).key("k")).assert_replayed(201);
        proxy
            .send(&call(&mismatching()).key("k"))
            .assert_unmarked(201);
    });
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn key_is_tested_in_the_head_in_the_body_and_in_a_malformed_request() {
    let upstream = Upstream::payments();
    let route = "key.sources = ['header:Idempotency-Key', 'json:/text']\n\
                 key.max_length = 4096\nkey.pattern = 'PATTERN'";
    let proxy = builder(&upstream, route).start();
    let in_head: fn(&str) -> Req = |key| call("").key(key);

    for (with_key, key) in [(in_head, matching()), (call, matching() + "a")] {
        expect_off_worker(&proxy, || {
            proxy.send(&with_key(&key)).assert_executed(201);

            let refused = proxy.send(&with_key(&mismatching()));
            refused.assert_problem(400, "key-invalid", "not-executed");
        });
    }
    expect_off_worker(&proxy, || {
        let refused = proxy.send(&in_head(&matching()).header("Host", "second"));
        refused.assert_problem(400, "request-invalid", "not-executed");
    });
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn shadow_mode_tests_a_key_in_the_body() {
    let upstream = Upstream::payments();
    let route = "mode = 'shadow'\nkey.sources = ['json:/text']\n\
                 key.max_length = 4096\nkey.pattern = 'PATTERN'";
    let proxy = builder(&upstream, route).start();

    expect_off_worker(&proxy, || {
        send_and_count(&proxy, &call(&matching()));
        send_and_count(&proxy, &call(&matching()));
    });
    assert_eq!(shadow_stats(&proxy)["would_replay"], 1);
}

#[test]
fn response_is_classified() {
    let upstream = Upstream::payments();
    let proxy = builder(&upstream, "outcome.unknown_if = ['body~=PATTERN']").start();

    for (body, status) in [(matching(), "unknown"), (mismatching(), "executed")] {
        upstream.set_script(Script::on_request(answer(body.clone())));

        expect_off_worker(&proxy, || {
            let response = proxy.send(&call("").key(status));
            assert_eq!(response.assert_marked(200, status).text(), body);
        });
    }
    let retry = proxy.send(&call("").key("executed"));
    assert_eq!(retry.assert_replayed(200).text(), mismatching());
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn response_to_a_probe_is_tested() {
    let upstream = Upstream::start(by_method(lose_response, answer(matching())));
    let builder = builder(&upstream, "outcome.unknown_if = ['body~=PATTERN']");
    let proxy = with_probe(builder, "1h").start();
    let request = call("").key("k");
    assert_eq!(proxy.send(&request).idempotency_status(), "unknown");

    expect_off_worker(&proxy, || {
        let retry = proxy.send(&request);
        retry.assert_problem(409, "outcome-unknown", "unknown");

        upstream.set_script(Script::on_request(answer(mismatching())));
        proxy.send(&request).assert_replayed(200);
    });
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn stored_error_is_tested_before_a_probe_replaces_it() {
    let upstream = Upstream::start(by_method(
        |exchange| exchange.respond(502, &[], matching().as_bytes()),
        answer("paid".to_owned()),
    ));
    let builder = builder(&upstream, "outcome.unknown_if = ['body~=PATTERN']");
    let proxy = with_probe(builder, "1h").start();
    let request = call("").key("k");
    proxy.send(&request).assert_marked(502, "unknown");

    expect_off_worker(&proxy, || {
        let retry = proxy.send(&request);
        retry.assert_problem(409, "outcome-unknown", "unknown");
    });
    proxy.wait_log_text("probe found the operation, but it may have failed");
}

#[test]
fn lookup_can_refuse_the_caller() {
    let refusal = json!({ "error": matching() }).to_string();
    let upstream = Upstream::start(Script::on_request(answer(refusal.clone())));
    let route = "scope = ['forward-auth']\noutcome.release_if = ['json:/error~=PATTERN']\n\
                 forward_auth = { request = 'POST /rpc', identity = 'json:/id', body = { me = 1 } }";
    let proxy = builder(&upstream, route).start();

    expect_off_worker(&proxy, || {
        assert_eq!(proxy.send(&call("").key("k")).text(), refusal);
    });
    assert_eq!(upstream.requests().len(), 1);
}

#[test]
fn long_match_delays_neither_other_payments_nor_the_end_of_a_shutdown() {
    // This is the longest value that a pattern reads. The test never waits for the match to end.
    let upstream = Upstream::start(Script::on_request(answer("a".repeat(1 << 20))));
    let route = "outcome.release_if = ['body~=PATTERN']\nmax_response_body = '2MiB'";
    let mut proxy = builder(&upstream, route)
        .store("file:records.db")
        .set("server", "shutdown_grace = '0s'")
        .start();

    let idle = cpu_time_off_worker(&proxy);
    let _client = call("").key("long").begin(proxy.address());
    proxy.wait_until("the match is running", || {
        cpu_time_off_worker(&proxy) > idle + Duration::from_millis(200)
    });

    upstream.set_script(Script::pay());
    proxy.send(&call("").key("short")).assert_executed(201);

    proxy.sigterm();
    assert_eq!(proxy.wait_exit(DEADLINE), 0);
    proxy.restart();

    single_record(&proxy, "state=unknown");
    let retry = proxy.send(&call("").key("long"));
    retry.assert_problem(409, "outcome-unknown", "unknown");
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn long_matches_delay_no_other_body_and_end_with_their_clients() {
    const QUERIES: usize = 8;
    let upstream = Upstream::payments();
    let proxy = builder(&upstream, "when = ['json:/text~=PATTERN']")
        .route("name = 'form'\npath = '/form'\nkey = { sources = ['request-hash'], window = '1h' }")
        .start();
    let form = Req::new("POST", "/form")
        .auth("a")
        .header("Content-Type", "application/x-www-form-urlencoded")
        .body(format!("note={}", "x".repeat(20_000)));
    proxy.send(&form).assert_executed(201);

    let before = cpu_time_off_worker(&proxy);
    let query = call(&"a".repeat(60_000)).key("k");
    let clients = [(); QUERIES].map(|()| query.begin(proxy.address()));
    proxy.wait_until("a match is running", || {
        cpu_time_off_worker(&proxy) > before + Duration::from_millis(200)
    });

    // The repeat is answered before any of the queries, so it has not waited for them.
    proxy.send(&form).assert_replayed(201);
    assert_eq!(upstream.executions_total(), 1);

    drop(clients);
    proxy.wait_until("the waiting queries are dropped", || {
        let dropped = r#"oncegate_limits_reached_total{limit="long_matches"}"#;
        Scrape::fetch(&proxy).get(dropped) >= (QUERIES / 2) as f64
    });
}
