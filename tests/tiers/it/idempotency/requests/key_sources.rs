//! Keys in JSON bodies, forms and queries. `tests/shared/all_stores/request_hash.rs` covers
//! `request-hash`.

use crate::support::{
    client::Req,
    probe::{by_method, lose_request, lose_response, probe_count, with_probe},
    proxy::{Proxy, ProxyBuilder},
    shadow::{PAY, send_and_count},
    upstream::Upstream,
};

const FORM: &str = "application/x-www-form-urlencoded";
const WITH_HASH: &str = "key.sources = ['json:/id', 'request-hash']";

fn builder(upstream: &Upstream) -> ProxyBuilder {
    Proxy::builder(upstream)
        .defaults(
            "key.sources = ['header:Idempotency-Key', 'query:requestId', 'json:/id', \
             'form:ClientToken']",
        )
        .defaults("max_request_body = '200B'")
}

fn post(content_type: &str, body: &str) -> Req {
    Req::new("POST", "/pay")
        .auth("a")
        .header("Content-Type", content_type)
        .body(body)
}

fn json(body: &str) -> Req {
    post("application/json", body)
}

fn multipart(boundary: &str) -> Req {
    let body = format!(
        "--{boundary}\r\nContent-Disposition: form-data; name=ClientToken\r\n\r\nm\r\n\
         --{boundary}--"
    );
    post(&format!("multipart/form-data; boundary={boundary}"), &body)
}

/// Returns requests that each have a different key.
fn keyed_requests() -> Vec<Req> {
    vec![
        Req::pay("header"),
        Req::post("/pay?requestId=query").auth("a"),
        json(r#"{"id":"k"}"#),
        json(r#"{"id":" k"}"#),
        json(r#"{"id":"\"k\""}"#),
        json(r#"{"id":18446744073709551616}"#),
        json(r#"{"id":18446744073709551617}"#),
        json(r#"{"id":"chunked"}"#).chunked(),
        json(r#"{"id":"continue"}"#).header("Expect", "100-continue"),
        json("\u{feff}{\"id\":\"bom\"}"),
        post("text/plain", r#"{"id":"beacon"}"#),
        post(FORM, r#"{"id":"curl"}"#),
        post(FORM, "a=1&ClientToken=form"),
        post("text/plain", "ClientToken=mislabelled"),
        multipart("one"),
    ]
}

/// Returns requests that may have a key that cannot be used, with the expected status and problem
/// type.
fn rejected_requests() -> Vec<(Req, u16, &'static str)> {
    let invalid = [
        Req::post("/pay?requestId=1&requestId=1").auth("a"),
        json(r#"{"id":"1","\u0069d":"2"}"#),
        json(r#"{"id":"1",}"#),
        json(r#"{"id":1.5}"#),
        json(r#"{"id":""}"#),
        json(r#"{"id":"request-hash\n00"}"#),
        json("{}").header("Content-Encoding", "gzip"),
        post(FORM, "ClientToken=1&ClientToken=2"),
        post("multipart/form-data", "ClientToken=1"),
        post("application/xml", "<id>1</id>"),
        post("application/grpc", r#"{"id":"1"}"#),
    ];
    let large = json(&format!("{}{{\"id\":1}}", " ".repeat(200)));
    let mut all = invalid
        .map(|request| (request, 400, "key-invalid"))
        .to_vec();
    all.extend([
        (
            json(r#"{"id":1}"#).header("Content-Type", FORM),
            400,
            "request-invalid",
        ),
        (
            json(r#"{"id":1}"#).without("authorization"),
            400,
            "caller-unknown",
        ),
        (large.clone(), 413, "request-too-large"),
        (large.chunked(), 413, "request-too-large"),
    ]);
    all
}

#[test]
fn every_source_executes_once() {
    let upstream = Upstream::payments();
    let proxy = builder(&upstream).start();
    for request in keyed_requests() {
        proxy.send(&request).assert_executed(201);
        proxy.send(&request).assert_replayed(201);
    }
    proxy.send(&multipart("two")).assert_replayed(201);
    proxy
        .send(&json(r#"{"id":"k","amount":2}"#))
        .assert_problem(422, "key-reused", "mismatch");
    assert_eq!(upstream.executions_total(), keyed_requests().len());
}

#[test]
fn first_source_present_wins() {
    let upstream = Upstream::payments();
    let proxy = builder(&upstream).start();
    let request = json(r#"{"id":"k"}"#);
    proxy.send(&request.clone().key("1")).assert_executed(201);
    proxy.send(&request).assert_executed(201);
    proxy.send(&request.clone().key("k")).assert_replayed(201);
    proxy
        .send(&request.key(""))
        .assert_problem(400, "key-invalid", "not-executed");
    proxy.send(&json("malformed").key("2")).assert_executed(201);
    assert_eq!(upstream.executions_total(), 3);
}

#[test]
fn unusable_key_is_never_forwarded() {
    let upstream = Upstream::payments();
    let proxy = builder(&upstream).start();
    for (request, status, problem) in rejected_requests() {
        proxy
            .send(&request)
            .assert_summary(status, problem, "not-executed");
    }
    assert_eq!(upstream.requests().len(), 0);
}

#[test]
fn body_without_a_key_is_forwarded_unless_one_is_required() {
    let upstream = Upstream::payments();
    let proxy = builder(&upstream)
        .route("name = 'orders'\npath = '/orders/{id}'\nkey.required = true")
        .start();

    for (content_type, body) in [
        ("application/json", r#"{"id":null}"#),
        (FORM, "a=1"),
        (FORM, ""),
    ] {
        let request = post(content_type, body).without("authorization");
        for request in [request.clone(), request.chunked()] {
            proxy.send(&request).assert_unmarked(201);
            assert_eq!(upstream.last_request().body.bytes, body.as_bytes());
        }
    }

    for path in ["/orders/1", "/orders/1%2F2"] {
        let response = proxy.send(&Req::post(path).auth("a"));
        assert!(
            response
                .assert_problem(400, "key-missing", "not-executed")
                .text()
                .contains("JSON member /id")
        );
    }
    assert_eq!(upstream.executions_total(), 6);
}

#[test]
fn shadow_mode_predicts_every_source_and_forwards_everything() {
    let upstream = Upstream::payments();
    let proxy = builder(&upstream).route(PAY).start();

    for (index, request) in keyed_requests().iter().enumerate() {
        assert_eq!(
            send_and_count(&proxy, request).1["would_execute"],
            index + 1
        );
        assert_eq!(send_and_count(&proxy, request).1["would_replay"], index + 1);
    }

    let mut stats = send_and_count(&proxy, &json("{}").without("authorization")).1;
    assert_eq!(stats["without_key"], 1);

    for (request, _, problem) in rejected_requests() {
        let before = stats["would_reject"][problem].as_u64().unwrap_or_default();
        stats = send_and_count(&proxy, &request).1;
        assert_eq!(stats["would_reject"][problem], before + 1, "{request:?}");
    }
    assert_eq!(
        upstream.executions_total(),
        2 * keyed_requests().len() + 1 + rejected_requests().len()
    );
}

#[test]
fn shadow_mode_applies_the_request_hash_window() {
    let upstream = Upstream::payments();
    let start = |window: &str| {
        Proxy::builder(&upstream)
            .defaults(window)
            .route(&format!("{PAY}\n{WITH_HASH}"))
            .start()
    };
    let proxy = start("key.window = '1h'");

    send_and_count(&proxy, &json("{}"));
    assert_eq!(send_and_count(&proxy, &json("{}")).1["would_replay"], 1);
    assert_eq!(send_and_count(&proxy, &json("[]")).1["would_execute"], 2);

    let proxy = start("key.window = '100ms'");
    proxy.wait_until("the window ends", || {
        send_and_count(&proxy, &json("{}")).1["would_execute"] == 2
    });
}

#[test]
fn probe_uses_a_key_from_the_body_but_never_a_request_hash() {
    let upstream = Upstream::start(by_method(lose_response, |exchange| {
        exchange.respond(200, &[], b"found")
    }));
    let proxy = with_probe(Proxy::builder(&upstream), "0s")
        .route(&format!("name = 'pay'\npath = '/pay'\n{WITH_HASH}"))
        .start();
    let keyed = json(r#"{"id":"é 1"}"#);

    proxy
        .send(&keyed)
        .assert_problem(502, "outcome-unknown", "unknown");
    proxy.send(&keyed).assert_replayed(200);
    assert_eq!(upstream.last_request().target, "/payments/%C3%A9%201");

    proxy
        .send(&json("{}"))
        .assert_problem(502, "outcome-unknown", "unknown");
    proxy
        .send(&json("{}"))
        .assert_problem(409, "outcome-unknown", "unknown");
    assert_eq!(
        (upstream.executions_total(), probe_count(&upstream)),
        (2, 1)
    );
}

/// An earlier request with the same content had the same record ID, so a probe would find that one.
#[test]
fn probe_never_uses_the_record_id_of_a_request_hash() {
    let upstream = Upstream::start(by_method(lose_request, |exchange| {
        exchange.respond(200, &[], b"an earlier payment")
    }));
    let probe = "probe.path = '/payments/{record_id}'";
    let proxy = with_probe(Proxy::builder(&upstream), "0s")
        .route(&format!(
            "name = 'pay'\npath = '/pay'\n{probe}\n{WITH_HASH}"
        ))
        .start();

    proxy
        .send(&json("{}"))
        .assert_problem(502, "outcome-unknown", "unknown");
    proxy
        .send(&json("{}"))
        .assert_problem(409, "outcome-unknown", "unknown");
    assert_eq!(upstream.executions_total(), 0);
}

#[test]
fn keys_are_not_logged_even_as_request_ids() {
    let upstream = Upstream::payments();

    for (mode, harmless_ids) in [("mode = 'enforce'", 1), ("mode = 'shadow'", 0)] {
        let proxy = builder(&upstream)
            .defaults(mode)
            .set("log", "level = 'debug'")
            .start();

        let query = Req::post("/pay?requestId=s3cret").auth("a");
        for request in [
            query,
            json(r#"{"id":"s3cret"}"#),
            json(r#"{"id":"s3cret",}"#),
        ] {
            proxy.send(&request.header("X-Request-Id", "s3cret"));
        }

        proxy.send(&json(r#"{"id":"other"}"#).header("X-Request-Id", "harmless"));
        proxy.wait_until("all requests are logged", || {
            proxy.log_count("\"oncegate::access\"") == 4
        });
        assert_eq!(
            (proxy.log_count("s3cret"), proxy.log_count("harmless")),
            (0, harmless_ids)
        );
    }
}

#[test]
fn request_hash_is_not_replayed_to_other_cookies() {
    let request = |cookie: &str| {
        Req::post("/pay")
            .header("X-API-Key", "shared")
            .header("Cookie", cookie)
            .body("{}")
    };
    let start = |scope: &str| {
        let upstream = Upstream::payments();
        let sources =
            "key = { sources = ['header:Idempotency-Key', 'request-hash'], window = '1h' }";
        let route = format!(
            "name = 'pay'\npath = '/pay'\n{sources}\nscope = ['header:X-API-Key', {scope}]"
        );
        let proxy = Proxy::builder(&upstream)
            .set("server", "trusted_proxies = ['127.0.0.1/32']")
            .route(&route)
            .start();
        (upstream, proxy)
    };

    let (upstream, proxy) = start("");
    proxy.send(&request("session=alice")).assert_executed(201);
    for other in [request("session=bob"), request("").without("Cookie")] {
        assert!(
            proxy
                .send(&other)
                .assert_problem(409, "caller-changed", "mismatch")
                .text()
                .contains("cookies")
        );
    }
    proxy.send(&request("session=alice")).assert_replayed(201);
    // A key from the client identifies the operation by itself.
    proxy.send(&request("seen=1").key("k")).assert_executed(201);
    proxy.send(&request("seen=2").key("k")).assert_replayed(201);
    assert_eq!(upstream.executions_total(), 2);

    for scope in ["'cookie:session'", "'trusted-header:X-User'"] {
        let (upstream, proxy) = start(scope);
        for (user, seen, status) in [
            ("alice", 1, "executed"),
            ("alice", 2, "replayed"),
            ("bob", 2, "executed"),
        ] {
            proxy
                .send(&request(&format!("session={user}; seen={seen}")).header("X-User", user))
                .assert_marked(201, status);
        }
        assert_eq!(upstream.executions_total(), 2);
    }
}

#[test]
fn check_says_that_a_star_is_not_a_wildcard() {
    for line in [
        "key.sources = ['json:/*/id']",
        "fingerprint = { body = 'json', ignore = ['/*_id'] }",
        "scope = ['cookie:session*']",
    ] {
        let builder = Proxy::builder(&Upstream::payments())
            .route(&format!("name = 'pay'\npath = '/pay'\n{line}"));

        builder.write();
        let output = crate::support::proxy::run_cli(&[
            "check",
            "--config",
            builder.file().to_str().unwrap(),
        ]);
        assert!(
            output.stderr.contains("`*` is not a wildcard"),
            "{line}: {output:?}"
        );
    }
}
