//! The headers that belong to neither the caller nor the fingerprint. The tests in
//! `all_stores/other_headers.rs` cover what depends on the store.

use std::time::Duration;

use serde_json::json;

use crate::support::{
    client::Req,
    proxy::{Proxy, ProxyBuilder, run_cli},
    report,
    scripts::execute_and_disconnect,
    settings::{with_wait, with_window},
    shadow::{PAY, send_and_count, shadow_stats},
    upstream::{Script, Upstream},
};

const UUID: &str = "8e03978e-40d5-43e8-bc93-6894a57f9324";

fn keyless(upstream: &Upstream) -> ProxyBuilder {
    with_window(Proxy::builder(upstream), "1h")
}

/// Returns an order without a key.
fn order(name: &str, value: &str) -> Req {
    Req::post("/pay").auth("a").header(name, value)
}

// Without a key

#[test]
fn orders_with_an_unlisted_key_header_both_execute() {
    let upstream = Upstream::payments();
    let proxy = keyless(&upstream).start();

    for key in ["1", "2"] {
        let request = order("X-Idempotency-Key", key);
        proxy.send(&request).assert_executed(201);
        proxy.send(&request).assert_replayed(201);
    }
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn headers_from_a_browsers_cache_make_no_other_operation() {
    let upstream = Upstream::payments();
    let proxy = keyless(&upstream).start();
    proxy
        .send(&Req::post("/pay").auth("a"))
        .assert_executed(201);

    for (name, value) in [
        ("If-None-Match", r#""v1""#),
        ("If-None-Match", r#"W/"v1", "*""#),
        ("If-Modified-Since", "Sun, 06 Nov 1994 08:49:37 GMT"),
        ("If-Range", r#""v1""#),
        ("Available-Dictionary", ":aGFzaA==:"),
        ("Dictionary-ID", r#""v1""#),
    ] {
        proxy.send(&order(name, value)).assert_replayed(201);
    }
    assert_eq!(upstream.executions_total(), 1);

    for (name, value) in [
        ("If-None-Match", "*"),
        ("If-Match", r#""v1""#),
        ("If-Match", r#""v2""#),
    ] {
        proxy.send(&order(name, value)).assert_executed(201);
        proxy.send(&order(name, value)).assert_replayed(201);
    }
    assert_eq!(upstream.executions_total(), 4);
}

#[test]
fn other_operation_is_rejected_while_the_first_runs() {
    let (upstream, latch) = Upstream::with_latch();
    let proxy = keyless(&upstream).start();
    let mut first = order("X-State", "on").begin(proxy.address());
    upstream.wait_requests(1);

    let other = order("X-State", "off");
    proxy
        .send(&other)
        .assert_problem(409, "in-progress", "in-progress");

    latch.open();
    first.response().assert_executed(201);
    proxy.send(&other).assert_executed(201);
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn report_names_a_changing_header_and_excluding_it_restores_replays() {
    let upstream = Upstream::payments();
    let config = keyless(&upstream);
    let proxy = config.start();
    let attempt = |hop| order("X-Hop", hop).header("X-Version", "2");

    proxy.send(&attempt("secret-1")).assert_executed(201);
    proxy.send(&attempt("secret-2")).assert_executed(201);

    report::wait_for_findings(&proxy, &["note changed-header"]);
    let text = report::report(&proxy, &[]);
    assert!(text.contains("except for x-hop"), "{text}");
    assert!(text.contains("caller_headers.exclude"), "{text}");
    assert!(
        !text.contains("x-version") && !text.contains("secret"),
        "{text}"
    );

    // The record is older than the setting.
    let excluding = config.defaults("caller_headers.exclude = ['X-Hop']");
    proxy.reload(&excluding).unwrap();
    proxy.send(&attempt("secret-3")).assert_replayed(201);
    assert_eq!(upstream.executions_total(), 2);
    assert!(!proxy.log_text().contains("secret"));
}

#[test]
fn ending_a_window_counts_as_a_new_key() {
    let upstream = Upstream::payments();
    let proxy = keyless(&upstream)
        .set("limits", "new_keys_per_caller = 1")
        .start();

    let mut executed = 0;
    proxy.wait_until("an operation is refused", || {
        let response = proxy.send(&order("X-State", &executed.to_string()));
        executed += usize::from(response.status == 201);
        response.problem_type() == "overloaded"
    });

    let last = order("X-State", &(executed - 1).to_string());
    proxy.send(&last).assert_replayed(201);
    assert_eq!(upstream.executions_total(), executed);
}

#[test]
fn webhook_may_change_any_header() {
    let upstream = Upstream::payments();
    let proxy = keyless(&upstream).defaults("outcome = 'webhook'").start();

    for (name, key) in [("X-Delivery", None), ("X-Dry-Run", Some("k1"))] {
        let delivery = |value| match key {
            Some(key) => order(name, value).key(key),
            None => order(name, value),
        };
        proxy.send(&delivery("1")).assert_executed(201);
        proxy.send(&delivery("2")).assert_replayed(201);
    }
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn window_is_extended_by_the_time_of_the_upload() {
    let upstream = Upstream::payments();
    let proxy = with_window(Proxy::builder(&upstream), "1s").start();
    let bytes = Req::post("/pay").auth("a").bytes();
    let (start, end) = bytes.split_at(bytes.len() - 1);

    let upload = |duration| {
        let mut client = proxy.send_raw(start);
        assert!(client.is_silent_for(duration));
        client.send(end);
        client.response()
    };
    upload(Duration::from_secs(4)).assert_executed(201);
    upload(Duration::from_millis(1500)).assert_replayed(201);
    assert_eq!(upstream.executions_total(), 1);
}

// With a key

#[test]
fn dry_run_does_not_confirm_the_real_request() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();
    let dry_run = Req::pay(UUID).header("X-Dry-Run", "true");

    proxy.send(&dry_run).assert_executed(201);
    for real in [Req::pay(UUID), Req::pay(UUID).header("X-Dry-Run", "false")] {
        proxy
            .send(&real)
            .assert_problem(422, "key-reused", "mismatch");
    }
    proxy.send(&dry_run).assert_replayed(201);
    assert_eq!(upstream.executions_total(), 1);
}

/// Asserts that the users who differ in each kind of header do not get each other's responses.
fn assert_users_are_kept_apart(proxy: &Proxy, upstream: &Upstream) {
    for (key, name, alice, bob) in [
        ("order-1", "Cookie", "sessionid=a", "sessionid=b"),
        ("order-2", "X-Member-Id", "1", "2"),
    ] {
        let order = |key, user| Req::pay(key).header(name, user);

        proxy.send(&order(key, alice)).assert_executed(201);
        for other in [order(key, bob), Req::pay(key)] {
            proxy
                .send(&other)
                .assert_problem(409, "caller-changed", "mismatch");
        }
        proxy.send(&order(key, alice)).assert_replayed(201);
        assert_eq!(upstream.executions(key), 1);
    }

    let with_session = |cookie| Req::pay(UUID).header("Cookie", cookie);
    proxy.send(&with_session("sid=1")).assert_executed(201);
    proxy.send(&with_session("sid=2")).assert_replayed(201);
}

#[test]
fn users_of_one_api_key_are_kept_apart() {
    let upstream = Upstream::payments();
    assert_users_are_kept_apart(&Proxy::builder(&upstream).start(), &upstream);
}

#[test]
fn guests_with_one_id_are_kept_apart() {
    for id in [json!(0), json!("guest")] {
        let upstream = Upstream::start(Script::on_request(move |exchange| {
            if exchange.request.target != "/me" {
                return exchange.pay();
            }
            exchange.respond(200, &[], json!({ "id": id }).to_string().as_bytes());
        }));
        let proxy = Proxy::builder(&upstream)
            .defaults("scope = ['forward-auth']")
            .defaults("forward_auth = { request = 'GET /me', identity = 'json:/id' }")
            .start();
        assert_users_are_kept_apart(&proxy, &upstream);

        let with_token = |token| Req::post("/pay").key("order-3").auth(token);
        proxy.send(&with_token("a")).assert_executed(201);
        proxy
            .send(&with_token("b"))
            .assert_problem(409, "caller-changed", "mismatch");
    }
}

#[test]
fn request_that_gains_a_sign_of_another_sender_gets_no_replay() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        if exchange.request.target != "/me" {
            return exchange.pay();
        }
        exchange.respond(200, &[], br#"{"id":7}"#);
    }));
    let proxy = Proxy::builder(&upstream)
        .defaults("scope = ['forward-auth']")
        .defaults("forward_auth = { request = 'GET /me', identity = 'json:/id' }")
        .start();
    let with_token = |token| Req::post("/pay").key(UUID).auth(token);
    proxy.send(&with_token("sk_live_a")).assert_executed(201);

    for other in [
        with_token("sk_test_a"),
        with_token("sk_live_a").header("X-Member-Id", "2"),
        with_token("sk_live_a").header("X-Forwarded-Prefix", "/shop-b"),
    ] {
        proxy
            .send(&other)
            .assert_problem(409, "caller-changed", "mismatch");
    }

    proxy.send(&with_token("sk_live_b")).assert_replayed(201);
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn excluding_cookie_exempts_the_session_of_an_earlier_record() {
    let upstream = Upstream::payments();
    let config = Proxy::builder(&upstream);
    let proxy = config.start();
    let order = |cookie| Req::pay("order-1").header("Cookie", cookie);
    proxy.send(&order("session=1")).assert_executed(201);

    let excluding = config.defaults("caller_headers.exclude = ['Cookie']");
    proxy.reload(&excluding).unwrap();

    proxy.send(&order("session=2")).assert_replayed(201);
    assert_eq!(upstream.executions_total(), 1);
}

// Predictions

fn shadowing(builder: ProxyBuilder) -> Proxy {
    let key = "key = { sources = ['request-hash'], window = '1h' }";
    builder.route(&format!("{PAY}\n{key}")).start()
}

/// Returns the counts of `would_execute`, `would_replay` and `would_block`.
fn predictions(proxy: &Proxy) -> [u64; 3] {
    let stats = shadow_stats(proxy);
    ["would_execute", "would_replay", "would_block"].map(|name| stats[name].as_u64().unwrap())
}

#[test]
fn shadow_mode_predicts_that_another_operation_ends_the_window() {
    let upstream = Upstream::payments();
    let proxy = shadowing(Proxy::builder(&upstream));

    for (state, request_id, expected) in [
        ("on", "1", [1, 0, 0]),
        ("on", "2", [1, 1, 0]),
        ("off", "3", [2, 1, 0]),
        ("off", "4", [2, 2, 0]),
        ("on", "5", [3, 2, 0]),
    ] {
        send_and_count(
            &proxy,
            &order("X-State", state).header("X-Request-Id", request_id),
        );
        assert_eq!(predictions(&proxy), expected, "request {request_id}");
    }

    let text = report::report(&proxy, &[]);
    assert!(text.contains("except for x-state"), "{text}");
}

#[test]
fn shadow_mode_predicts_the_wait_for_another_operation() {
    for (waits, expected) in [(true, [2, 0, 0]), (false, [1, 0, 1])] {
        let (upstream, latch) = Upstream::with_latch();
        let builder = Proxy::builder(&upstream).env("ONCEGATE_LOG", "debug");
        let proxy = shadowing(if waits { with_wait(builder) } else { builder });

        let mut clients = Vec::new();
        for (state, store_reply) in [("on", "applied"), ("off", "conflict")] {
            clients.push(order("X-State", state).begin(proxy.address()));
            proxy.wait_log_text(&format!(r#""result":"{store_reply}""#));
        }
        latch.open();
        for mut client in clients {
            client.response().assert_unmarked(201);
        }

        proxy.wait_until("both are counted", || predictions(&proxy) == expected);
    }
}

#[test]
fn shadow_mode_predicts_another_operation_after_an_unknown_outcome() {
    for (unknown, expected) in [("hold", [1, 0, 0]), ("retry", [2, 1, 0])] {
        let upstream = Upstream::start(execute_and_disconnect());
        let proxy =
            shadowing(Proxy::builder(&upstream).defaults(&format!("unknown = '{unknown}'")));
        send_and_count(&proxy, &order("X-State", "on"));

        upstream.set_script(Script::pay());
        for _attempt in 0..2 {
            send_and_count(&proxy, &order("X-State", "off"));
        }
        assert_eq!(predictions(&proxy), expected, "{unknown}");
    }
}

/// Returns the lines that `explain` prints about the other headers, without their label.
fn explain(config: &ProxyBuilder, headers: &[&str]) -> Vec<String> {
    config.write();
    let file = config.file();
    let mut args = vec![
        "explain",
        "--config",
        file.to_str().unwrap(),
        "POST",
        "/pay",
    ];
    for header in ["Authorization: a"].iter().chain(headers) {
        args.extend(["-H", header]);
    }

    let output = run_cli(&args).stdout;
    assert!(!output.contains("secret"), "{output}");
    let lines = output
        .lines()
        .skip_while(|line| !line.starts_with("headers"));
    lines
        .take_while(|line| !line.starts_with("record ID"))
        .map(|line| line["headers".len()..].trim().to_owned())
        .collect()
}

#[test]
fn explain_tells_operations_from_retries() {
    let config = keyless(&Upstream::payments());

    let first = explain(&config, &["X-Hop: secret-1", "X-Request-Id: 1"]);
    assert!(first[0].ends_with(" covers x-hop"), "{first:?}");
    assert!(
        first[1].contains("executes, and ends this window"),
        "{first:?}"
    );
    assert_eq!(
        first[2],
        "it gets 409 in-progress while this one runs, and gets 409 outcome-unknown if this one is \
         unknown"
    );

    let retry = explain(&config, &["X-Hop: secret-1", "X-Request-Id: 2"]);
    assert_eq!(retry, first);
    assert_ne!(explain(&config, &["X-Hop: secret-2"])[0], first[0]);

    let lenient = with_wait(config).defaults("unknown = 'retry'");
    assert_eq!(
        explain(&lenient, &[])[2],
        "it waits while this one runs, and executes if this one is unknown"
    );
}

#[test]
fn explain_names_what_a_retry_with_a_key_must_repeat() {
    let config = Proxy::builder(&Upstream::payments());
    let explain_with_key = |key: &str| {
        let key = format!("Idempotency-Key: {key}");
        explain(&config, &[&key, "X-Dry-Run: 1", "Cookie: sid=secret"])
    };

    let dry_run = "422 key-reused if a retry differs in x-dry-run";
    let session = "409 caller-changed if a retry differs in session cookies (see \
                   caller_headers.exclude)";
    assert_eq!(explain_with_key("order-1"), [dry_run, session]);
    assert_eq!(explain_with_key(UUID), [dry_run]);
}
