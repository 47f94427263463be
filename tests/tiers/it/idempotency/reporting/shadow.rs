//! Shadow mode forwards every request unchanged and counts the decisions that enforcement would
//! have made.

use crate::support::{
    client::Req,
    metrics::Scrape,
    proxy::{Proxy, ProxyBuilder},
    report::{self, report},
    shadow::{PAY, send_and_count, shadow_stats},
    upstream::{Script, Upstream, refused_port},
};

fn proxy_builder(upstream: &Upstream) -> ProxyBuilder {
    Proxy::builder(upstream).route(PAY)
}

#[test]
fn would_be_rejections_are_forwarded_and_counted() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .route(&format!(
            "{PAY}\nkey = {{ required = true }}\nmax_request_body = \"10B\""
        ))
        .start();

    let cases = [
        (Req::post("/pay").auth("a"), "key-missing"),
        (
            Req::post("/pay").auth("a").header("Idempotency-Key", "a,b"),
            "key-invalid",
        ),
        (Req::post("/pay").key("k"), "caller-unknown"),
        (
            Req::pay("k").header("Authorization", "Bearer b"),
            "request-invalid",
        ),
        (
            Req::pay("k").header("Connection", "Authorization"),
            "request-invalid",
        ),
        (Req::pay("k").body("01234567890"), "request-too-large"),
    ];
    for (index, (request, reason)) in cases.iter().enumerate() {
        let before = shadow_stats(&proxy)["would_reject"][reason]
            .as_u64()
            .unwrap_or_default();
        let (status, stats) = send_and_count(&proxy, request);
        assert_eq!(status, 201, "{reason}");
        assert_eq!(stats["would_reject"][reason], before + 1, "{reason}");
        assert_eq!(upstream.executions_total(), index + 1);
    }
}

#[test]
fn request_without_key_is_counted_separately() {
    let upstream = Upstream::payments();
    let proxy = proxy_builder(&upstream).start();
    let (status, stats) = send_and_count(&proxy, &Req::post("/pay").auth("a"));
    assert_eq!((status, &stats["without_key"]), (201, &1.into()));
    assert_eq!(
        report(&proxy, &[])
            .matches("pay (shadow): 1 without a key")
            .count(),
        1
    );
}

#[test]
fn concurrent_duplicate_counts_as_would_block() {
    let upstream = Upstream::start(Script::on_head(|exchange| {
        exchange.read_body();
        let n = exchange.execute();
        if n == 1 {
            exchange.read_some();
        }
        exchange.respond(201, &[], b"x");
    }));
    let proxy = proxy_builder(&upstream).start();

    let first = Req::pay("k1").begin(proxy.address());
    upstream.wait_executions(1);

    // Shadow mode forwards a request without waiting for its claim.
    let claims = "oncegate_store_operation_seconds_count{op=\"claim\",backend=\"memory\"}";
    proxy.wait_until("the first request has claimed the key", || {
        Scrape::fetch(&proxy).get(claims) == 1.0
    });

    let (status, stats) = send_and_count(&proxy, &Req::pay("k1"));
    assert_eq!(
        (
            status,
            &stats["would_block"],
            &stats["duplicates"]["running -> 201"]
        ),
        (201, &1.into(), &1.into())
    );
    drop(first);
}

/// Sends a payment and its retry, which `upstream` answers with `statuses`.
fn send_twice(proxy: &Proxy, upstream: &Upstream, key: &str, statuses: [u16; 2]) {
    for status in statuses {
        upstream.set_script(Script::on_request(move |exchange| {
            exchange.respond(status, &[], b"");
        }));
        send_and_count(proxy, &Req::pay(key));
    }
}

#[test]
fn report_says_that_enforcing_would_have_replayed_an_error() {
    let upstream = Upstream::payments();
    let proxy = proxy_builder(&upstream).start();

    send_twice(&proxy, &upstream, "failed", [500, 500]);
    let before = report::fetch(&proxy);
    send_twice(&proxy, &upstream, "repaired", [500, 201]);
    send_twice(&proxy, &upstream, "declined", [402, 201]);

    let text = report(&proxy, &[]);
    for row in [
        "500 -> 500\n",
        "500 -> 201   enforcing would have replayed the error\n",
        "402 -> 201   enforcing would have replayed the error\n",
    ] {
        assert!(text.contains(row), "{row}{text}");
    }
    assert_eq!(
        report::kinds(&report::fetch(&proxy)),
        report::kinds(&before)
    );
}

#[test]
fn report_is_unsure_about_the_replay_of_an_error_if_the_outcome_reads_the_body() {
    for (condition, verb) in [
        ("release_if = ['json:/code=busy']", "may"),
        ("unknown_if = ['json:/errors']", "may"),
        ("release_if = ['header:X-Code=busy']", "would"),
    ] {
        let upstream = Upstream::payments();
        let route = format!("{PAY}\noutcome.{condition}");
        let proxy = Proxy::builder(&upstream).route(&route).start();

        send_twice(&proxy, &upstream, "repaired", [500, 201]);

        let text = report(&proxy, &[]);
        let row = format!("500 -> 201   enforcing {verb} have replayed the error\n");
        assert!(text.contains(&row), "{condition}\n{text}");
    }
}

#[test]
fn retry_after_lost_response_counts_as_outcome_unknown() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        if exchange.execute() == 1 {
            exchange.close();
        } else {
            exchange.respond(201, &[], b"x");
        }
    }));
    let proxy = proxy_builder(&upstream).start();

    let (status, stats) = send_and_count(&proxy, &Req::pay("k1"));
    assert_eq!((status, &stats["would_execute"]), (502, &1.into()));

    let (status, stats) = send_and_count(&proxy, &Req::pay("k1"));
    assert_eq!(
        (status, &stats["would_reject"]["outcome-unknown"]),
        (201, &1.into())
    );
    assert_eq!(stats["duplicates"]["unknown -> 201"], 1);

    // A 429 releases the key, so the retry is not a duplicate.
    upstream.set_script(Script::on_request(|exchange| {
        exchange.respond(429, &[], b"")
    }));
    send_and_count(&proxy, &Req::pay("k2"));
    let (_, stats) = send_and_count(&proxy, &Req::pay("k2"));
    assert_eq!(
        (
            &stats["would_execute"],
            stats["duplicates"].as_object().unwrap().len()
        ),
        (&3.into(), 1)
    );
}

#[test]
fn bodies_are_fingerprinted_while_streaming() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .route(&format!("{PAY}\nfingerprint = {{ body = \"json\" }}"))
        .start();
    let json = |body: &str| {
        Req::pay("k1")
            .without("Content-Type")
            .header("Content-Type", "application/json")
            .body(body)
    };
    send_and_count(&proxy, &json(r#"{"a": 1, "b": 2}"#));
    let (_, stats) = send_and_count(&proxy, &json(r#"{"b":2,"a":1}"#).chunked());
    assert_eq!(stats["would_replay"], 1, "{stats}");
    let (_, stats) = send_and_count(&proxy, &json(r#"{"b":2,"a":3}"#));
    assert_eq!(stats["would_reject"]["key-reused"], 1);

    // The upstream receives the start of the body before the client sends the rest.
    let upstream = Upstream::start(Script::on_head(|exchange| {
        assert_eq!(exchange.read_exactly(5), b"first");
        exchange.execute();
        exchange.read_exactly(6);
        exchange.respond(200, &[], b"");
    }));
    let proxy = proxy_builder(&upstream).start();
    let mut client = proxy.connect();
    client.send(
        b"POST /pay HTTP/1.1\r\nHost: a\r\nAuthorization: a\r\nIdempotency-Key: k\r\n\
          Content-Length: 11\r\n\r\nfirst",
    );
    upstream.wait_executions(1);
    client.send(b"second");
    assert_eq!(client.response().status, 200);
    proxy.wait_until("the request is counted", || {
        would_execute_count(&proxy) == 1
    });
}

fn would_execute_count(proxy: &Proxy) -> u64 {
    shadow_stats(proxy)["would_execute"]
        .as_u64()
        .unwrap_or_default()
}

#[test]
fn shadow_only_config_is_ready_without_a_store() {
    let upstream = Upstream::payments();
    let url = format!("redis://127.0.0.1:{}/0", refused_port());
    let proxy = Proxy::builder(&upstream)
        .defaults("mode = \"shadow\"")
        .store(&url)
        .start();

    assert_eq!(proxy.admin_get("/readyz").status, 200);
    proxy.send(&Req::pay("k1")).assert_unmarked(201);

    let config = std::fs::read_to_string(proxy.config.file()).unwrap();
    std::fs::write(
        proxy.config.file(),
        config.replace("mode = \"shadow\"", "mode = \"enforce\""),
    )
    .unwrap();
    proxy.sighup();
    proxy.wait_log_text("not reloaded: cannot compare");
    assert_eq!(proxy.admin_get("/readyz").status, 200);
}

#[test]
fn enforce_mode_ignores_shadow_records() {
    let upstream = Upstream::payments();
    let proxy = proxy_builder(&upstream).start();

    send_and_count(&proxy, &Req::pay("k1"));
    let config = std::fs::read_to_string(proxy.config.file()).unwrap();
    std::fs::write(
        proxy.config.file(),
        config.replace("mode = \"shadow\"", "mode = \"enforce\""),
    )
    .unwrap();
    proxy.sighup();
    proxy.wait_event("reloaded");
    proxy.send(&Req::pay("k1")).assert_executed(201);
    proxy.send(&Req::pay("k1")).assert_replayed(201);
    assert_eq!(upstream.executions("k1"), 2);
}

#[test]
fn predictions_are_logged_without_the_key() {
    let upstream = Upstream::payments();
    let proxy = proxy_builder(&upstream).start();
    let secret = "4711-secret-key";
    send_and_count(&proxy, &Req::pay(secret));
    send_and_count(&proxy, &Req::pay(secret));
    proxy.wait_log_text("would_replay");
    assert_eq!(proxy.log_count(secret), 0);
}

#[test]
fn default_fingerprint_of_json_is_predicted_on_both_sides_of_its_size_limit() {
    let upstream = Upstream::payments();
    let proxy = proxy_builder(&upstream).start();

    for (index, length) in [1, 70_000].into_iter().enumerate() {
        let text = "x".repeat(length);
        let first = Req::pay(&format!("k{index}")).body(format!(r#"{{"a":1,"b":"{text}"}}"#));
        let reordered = first.clone().body(format!(r#"{{"b":"{text}","a":1}}"#));

        for request in [&first, &first.clone().chunked(), &reordered] {
            send_and_count(&proxy, request);
        }
    }

    let stats = shadow_stats(&proxy);
    assert_eq!(stats["would_replay"], 3, "{stats}");
    assert_eq!(stats["would_reject"]["key-reused"], 1, "{stats}");
}
