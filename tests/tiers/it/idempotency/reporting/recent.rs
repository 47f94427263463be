//! The report starts with what requests with a key have got, whatever the cause.

use std::ops::Range;

use regex::Regex;
use serde_json::json;

use crate::support::{
    client::{Req, parallel},
    h2_client::H2Client,
    metrics::Scrape,
    proxy::{Proxy, ProxyBuilder},
    report::{failing_kinds, route, wait_for_findings, wait_for_recent},
    shadow::send_and_count,
    sync::Latch,
    upstream::{Script, Upstream},
};

const PAY: &str = "name = 'pay'\npath = '/pay'";
const FORWARD_AUTH: &str =
    "scope = ['forward-auth']\nforward_auth = { request = 'GET /me', identity = 'json:/id' }";

fn builder(upstream: &Upstream, settings: &str) -> ProxyBuilder {
    Proxy::builder(upstream).route(&format!("{PAY}\n{settings}"))
}

fn payment(number: usize) -> Req {
    Req::pay(&format!("k{number}"))
}

fn pay(proxy: &Proxy, numbers: Range<usize>, status: u16) {
    for number in numbers {
        assert_eq!(proxy.send(&payment(number)).status, status);
    }
}

/// A payments API that answers the lookup of the caller with `status`.
fn with_lookup(status: u16) -> Upstream {
    Upstream::start(Script::on_request(move |exchange| {
        if exchange.request.target == "/me" {
            exchange.respond(status, &[], b"");
        } else {
            exchange.pay();
        }
    }))
}

/// Asserts how the report continues after its window. `…` stands for any age.
#[track_caller]
fn assert_starts_with(proxy: &Proxy, expected: &str) {
    let text = proxy.report(&[]).stdout;

    let expected = format!("This instance, in the … since it started: {expected}");
    let pattern = format!("^{}", regex::escape(&expected)).replace('…', r"\d+ (s|min)");
    assert!(Regex::new(&pattern).unwrap().is_match(&text), "{text}");
}

#[track_caller]
fn assert_has_row(proxy: &Proxy, row: &str) {
    let text = proxy.report(&[]).stdout;
    let expected = format!("\nOther answers:\n     {row}");
    assert!(text.contains(&expected), "{text}");
}

/// Asserts that the report, `--check` and the gauge agree on whether `pay` is failing.
#[track_caller]
fn assert_failing(proxy: &Proxy, expected: bool) {
    let route = route(proxy, "pay");
    let fails_check = !failing_kinds(&route).is_empty();
    assert_eq!(fails_check, expected, "{route}");

    let gauge = Scrape::fetch(proxy).get("oncegate_requests_failing{route=\"pay\"}");
    assert_eq!(gauge, f64::from(expected));
}

#[test]
fn payments_that_hang_fail_the_check() {
    let (upstream, latch) = Upstream::with_latch();
    let proxy = builder(&upstream, "response_timeout = '1s'").start();

    parallel(5, |number| proxy.send(&payment(number)));

    wait_for_recent(&proxy, "pay", &["5 504 in-progress outcome-unknown"]);
    assert_starts_with(&proxy, "0 of 5 protected requests got a 2xx.\n");
    assert_has_row(
        &proxy,
        "5  pay  status 504, outcome-unknown: no response within `response_timeout`  ",
    );
    assert_failing(&proxy, true);

    latch.open();
    upstream.wait_executions(5);
}

#[test]
fn stored_redirects_are_shown() {
    let upstream = Upstream::payments();
    let proxy = builder(&upstream, "").start();
    pay(&proxy, 0..6, 201);

    upstream.set_script(Script::on_request(|exchange| {
        exchange.respond(301, &[("Location", "https://www.api.test/pay")], b"");
    }));
    pay(&proxy, 6..8, 301);

    wait_for_recent(&proxy, "pay", &["6 201 executed", "2 301 executed"]);
    assert_starts_with(
        &proxy,
        "6 of 8 protected requests got a 2xx, most recently … ago.\nOther answers:\n     \
         2  pay  status 301, executed  … ago",
    );
    assert_failing(&proxy, false);
    assert_eq!(upstream.executions_total(), 6);
}

#[test]
fn form_redirects_count_like_a_2xx() {
    let upstream = Upstream::payments();
    let proxy = builder(&upstream, "").start();

    upstream.stop();
    pay(&proxy, 0..5, 502);
    upstream.restart();

    for (numbers, status) in [(0..12, 302), (12..20, 303)] {
        upstream.set_script(Script::on_request(move |exchange| {
            exchange.execute();
            exchange.respond(status, &[("Location", "/thanks")], b"");
        }));
        pay(&proxy, numbers, status);
    }
    let mut answers = vec![
        "12 302 executed",
        "8 303 executed",
        "5 502 not-executed upstream-unreachable",
    ];
    wait_for_recent(&proxy, "pay", &answers);
    assert_failing(&proxy, true);

    // With this replay, the failures are less than a fifth.
    pay(&proxy, 0..1, 302);
    answers.push("1 302 replayed");
    wait_for_recent(&proxy, "pay", &answers);
    assert_failing(&proxy, false);

    assert_starts_with(
        &proxy,
        "21 of 26 protected requests got a redirect to the next page, most recently … ago.\n",
    );
    assert_has_row(&proxy, "5  pay  status 502, upstream-unreachable");
    assert_eq!(
        Scrape::fetch(&proxy).sum("oncegate_failed_requests_total"),
        5.0
    );
    assert_eq!(upstream.executions_total(), 20);
}

fn confirming_with(status: u16) -> Upstream {
    Upstream::start(Script::on_request(move |exchange| {
        exchange.execute();
        exchange.respond(status, &[("Location", "/thanks")], b"");
    }))
}

#[test]
fn redirect_with_307_or_308_counts_only_if_the_route_stores_it() {
    for status in [307, 308] {
        let upstream = confirming_with(status);

        let storing = builder(&upstream, &format!("outcome.store = [{status}]")).start();
        pay(&storing, 0..2, status);
        wait_for_recent(&storing, "pay", &[&format!("2 {status} executed")]);
        assert_starts_with(&storing, "2 of 2 protected requests got a redirect");

        let releasing = builder(&upstream, "").start();
        pay(&releasing, 0..2, status);
        wait_for_recent(&releasing, "pay", &[&format!("2 {status} released")]);
        assert_starts_with(&releasing, "0 of 2 protected requests");

        assert_eq!(upstream.executions_total(), 4);
    }
}

#[test]
fn repeated_form_in_shadow_mode_probably_executed_twice() {
    for (status, setting) in [(302, ""), (307, "outcome.store = [307]")] {
        let upstream = confirming_with(status);
        let proxy = builder(&upstream, &format!("mode = 'shadow'\n{setting}")).start();

        send_and_count(&proxy, &payment(0));
        send_and_count(&proxy, &payment(0));

        let text = proxy.report(&[]).stdout;
        let row = format!("{status} -> {status}   probably executed twice\n");
        assert!(text.contains(&row), "{text}");
        assert_eq!(upstream.executions_total(), 2);
    }
}

#[test]
fn repeated_hash_in_shadow_mode_may_be_two_intended_orders() {
    let settings = "mode = 'shadow'\nkey.window = '1h'\n\
                    key.sources = ['header:Idempotency-Key', 'request-hash']";

    for (request, is_hash) in [(Req::post("/pay").auth("a"), true), (payment(0), false)] {
        let upstream = confirming_with(302);
        let proxy = builder(&upstream, settings).start();

        send_and_count(&proxy, &request);
        send_and_count(&proxy, &request);

        let text = proxy.report(&[]).stdout;
        for caveat in [
            "twice, or two intended orders",
            "may also be two intended orders",
            "docs/guides/without-keys.md",
        ] {
            assert_eq!(text.contains(caveat), is_hash, "{text}");
        }
        assert_eq!(text.contains("set mode = 'enforce'"), !is_hash, "{text}");
        assert_eq!(upstream.executions_total(), 2);
    }
}

#[test]
fn risky_defaults_are_listed_unless_a_catch_all_takes_all_their_requests() {
    let upstream = Upstream::payments();

    for (limit, is_listed) in [
        ("", false),
        ("methods = ['POST']", true),
        ("host = 'a.test'", true),
    ] {
        let rest = format!("name = 'rest'\npath = '/{{*rest}}'\nmode = 'off'\n{limit}");
        let proxy = builder(&upstream, "")
            .defaults("unknown = 'retry'")
            .route(&rest)
            .start();

        let text = proxy.report(&[]).stdout;
        assert_eq!(text.contains("_defaults"), is_listed, "{text}");
        assert!(!text.contains("rest (off)"), "{text}");
        assert_eq!(route(&proxy, "_defaults")["listed"], is_listed);

        // No route lists this method, so the request still gets to the defaults.
        proxy.send(&Req::new("PUT", "/pay").key("k"));
        let text = proxy.report(&[]).stdout;
        assert!(text.contains("was not protected: PUT"), "{text}");
        assert_eq!(text.contains("_defaults (enforce)"), is_listed, "{text}");
    }
}

#[test]
fn refused_lookups_are_shown() {
    let upstream = with_lookup(401);
    let proxy = builder(&upstream, FORWARD_AUTH).start();

    pay(&proxy, 0..6, 401);

    wait_for_recent(&proxy, "pay", &["6 401 not-executed"]);
    assert_starts_with(&proxy, "0 of 6 protected requests got a 2xx.\n");
    assert_has_row(
        &proxy,
        "6  pay  refused by the API (6 with 401 from `GET /me`)  ",
    );
    assert_failing(&proxy, false);
    assert_eq!(upstream.executions_total(), 0);
}

#[test]
fn shadow_line_has_the_refusals() {
    let upstream = Upstream::payments();
    let proxy = builder(&upstream, "mode = 'shadow'\nscope = ['cookie:session']").start();

    for number in 0..3 {
        send_and_count(&proxy, &payment(number));
    }

    wait_for_recent(&proxy, "pay", &["3 201 unprotected"]);
    assert_starts_with(
        &proxy,
        "no request was protected.\n\
         Not protected:\n     3  pay  the route is in shadow mode  … ago\n\
         Enforcing pay would have refused 3 of 3 since the start: caller-unknown\n",
    );
    assert_eq!(upstream.executions_total(), 3);
}

#[test]
fn flood_of_401s_neither_raises_nor_hides_failures() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.respond(401, &[], b"");
    }));
    let proxy = builder(&upstream, "").start();

    pay(&proxy, 0..200, 401);
    wait_for_recent(&proxy, "pay", &["200 401 released"]);
    assert_failing(&proxy, false);

    upstream.stop();
    pay(&proxy, 200..205, 502);
    upstream.restart();
    pay(&proxy, 205..305, 401);

    proxy.wait_until("the failures are counted", || {
        !failing_kinds(&route(&proxy, "pay")).is_empty()
    });
    assert_failing(&proxy, true);
}

#[test]
fn unknown_5xx_of_the_api_is_a_failure_and_its_retry_is_not() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        exchange.respond(503, &[], b"");
    }));
    let proxy = builder(&upstream, "conflict_status = 504").start();

    pay(&proxy, 0..6, 503);
    pay(&proxy, 0..5, 504);

    let expected = ["6 503 unknown", "5 504 unknown outcome-unknown"];
    wait_for_recent(&proxy, "pay", &expected);
    assert_failing(&proxy, true);
    assert_eq!(
        Scrape::fetch(&proxy).sum("oncegate_failed_requests_total"),
        6.0
    );
    assert_eq!(upstream.executions_total(), 6);
}

#[test]
fn only_requests_with_a_key_or_refused_for_none_count_at_any_log_level() {
    let upstream = Upstream::payments();
    let proxy = builder(&upstream, "key.required = true")
        .route("name = 'hook'\npath = '/hook'\nkey.sources = ['header:Webhook-Id']")
        .route("name = 'off'\npath = '/off'\nmode = 'off'")
        .start();
    let quiet = proxy.config.clone().set("log", "level = 'error'");
    assert_eq!(proxy.reload_command(&quiet.toml(), &[]).code, 0);

    for path in ["/hook", "/off", "/other"] {
        proxy.send(&Req::post(path).auth("a")).assert_unmarked(201);
    }
    assert_eq!(proxy.send(&Req::new("TRACE", "/pay")).status, 405);
    assert_starts_with(&proxy, "no request had a key.\n\n");

    proxy.send(&Req::post("/pay").auth("a"));
    proxy.send(&Req::post("/off").key("k"));
    proxy.send(&Req::post("/off").header("Webhook-Id", "k"));
    proxy.send(&Req::post("/other").header("Webhook-Id", "k"));

    wait_for_recent(&proxy, "pay", &["1 400 not-executed key-missing"]);
    wait_for_recent(&proxy, "off", &["2 201 unprotected"]);
    wait_for_recent(&proxy, "_defaults", &["1 201 unprotected"]);
    wait_for_recent(&proxy, "hook", &[]);
    for (name, cause) in [
        ("off", "the route is off"),
        (
            "_defaults",
            "the key is in a header that `key.sources` does not list",
        ),
    ] {
        assert_eq!(route(&proxy, name)["recent"][0]["cause"], cause);
    }
    assert_eq!(proxy.log_count("oncegate::access"), 0);
}

#[test]
fn errors_that_are_stored_after_their_clients_have_left_fail_the_check() {
    let latch = Latch::new();
    let script_latch = latch.clone();
    let upstream = Upstream::start(Script::on_request(move |exchange| {
        exchange.execute();
        script_latch.wait();
        exchange.respond(500, &[], b"");
    }));
    let proxy = builder(&upstream, "").start();

    let mut client = H2Client::connect(proxy.address());
    for count in 1..=5 {
        let mut stream = client.start(H2Client::pay(&count.to_string()), true);
        latch.wait_for_waiters(count);
        H2Client::reset(&mut stream, h2::Reason::CANCEL);
    }
    wait_for_recent(&proxy, "pay", &["5 abandoned"]);
    latch.open();

    wait_for_findings(&proxy, &["error api stored-server-error"]);
    assert_eq!(proxy.report(&["--check"]).code, 1);
    assert_eq!(
        Scrape::fetch(&proxy).sum("oncegate_failed_requests_total"),
        5.0
    );
    assert_starts_with(&proxy, "0 of 5 protected requests got a 2xx.");
    assert_eq!(upstream.executions_total(), 5);
}

#[test]
fn request_whose_client_has_left_is_counted() {
    let (upstream, latch) = Upstream::with_latch();
    let proxy = builder(&upstream, "").start();

    let mut client = H2Client::connect(proxy.address());
    let mut stream = client.start(H2Client::pay("k"), true);
    latch.wait_for_waiters(1);
    H2Client::reset(&mut stream, h2::Reason::CANCEL);

    wait_for_recent(&proxy, "pay", &["1 abandoned"]);
    assert_starts_with(
        &proxy,
        "0 of 1 protected request got a 2xx.\nOther answers:\n     \
         1  pay  the client left before the answer",
    );

    latch.open();
    upstream.wait_executions(1);
}

#[test]
fn success_after_the_client_has_timed_out_is_listed_at_any_log_level() {
    let (upstream, latch) = Upstream::with_latch();
    let proxy = builder(&upstream, "").start();
    let quiet = proxy.config.clone().set("log", "level = 'error'");
    assert_eq!(proxy.reload_command(&quiet.toml(), &[]).code, 0);

    let client = payment(0).begin(proxy.address());
    latch.wait_for_waiters(1);
    drop(client);
    latch.open();

    wait_for_recent(&proxy, "pay", &["1 201 executed"]);
    assert_starts_with(
        &proxy,
        "0 of 1 protected request got a 2xx.\nOther answers:\n     \
         1  pay  status 201, executed, but the client had left",
    );
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn answers_outlast_a_reload_unless_their_route_is_gone() {
    let upstream = Upstream::payments();
    let proxy = builder(&upstream, "").start();
    upstream.stop();
    pay(&proxy, 0..5, 502);
    let failed = "5 502 not-executed upstream-unreachable";
    wait_for_recent(&proxy, "pay", &[failed]);

    let moved = Proxy::builder(&upstream)
        .route("name = 'first'\npath = '/first'")
        .route(PAY);
    proxy.reload(&moved).unwrap();
    upstream.restart();
    pay(&proxy, 0..1, 201);

    wait_for_recent(&proxy, "pay", &[failed, "1 201 executed"]);
    assert_failing(&proxy, true);
    assert_eq!(route(&proxy, "first")["recent"], json!([]));

    let renamed = Proxy::builder(&upstream).route("name = 'renamed'\npath = '/pay'");
    proxy.reload(&renamed).unwrap();
    assert_eq!(Scrape::fetch(&proxy).sum("oncegate_requests_failing"), 0.0);
    proxy.reload(&moved).unwrap();
    assert_eq!(route(&proxy, "pay")["recent"], json!([]));
}
