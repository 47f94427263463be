//! A request whose key would be its hash has no key if it has no caller.

use serde_json::json;

use crate::support::{
    client::Req,
    jwt::{claims, hmac_token},
    keys::{expect_success, records},
    proxy::{Proxy, ProxyBuilder, run_cli},
    report,
    shadow::send_and_count,
    upstream::{Script, Upstream},
};

const HASH: &str = "key.sources = ['request-hash']";
const COOKIE: &str = "scope = ['cookie:sid']";
const JWT_AND_COOKIE: &str = "scope = ['jwt:sub', 'cookie:sid']";
const LOOKUP: &str =
    "scope = ['forward-auth']\nforward_auth = { request = 'GET /me', identity = 'json:/id' }";
const CAUSE: &str = "the credential in `scope` is missing, repeated or split";
const JWT_SECRET: &str = "a secret of at least thirty-two bytes";

fn builder(upstream: &Upstream, settings: &[&str]) -> ProxyBuilder {
    let route = format!("name = 'pay'\npath = '/pay'\n{}", settings.join("\n"));
    let mut builder = Proxy::builder(upstream).route(&route);
    if route.contains("jwt:") {
        builder = builder.set("jwt", &format!("secret = '{JWT_SECRET}'"));
    }
    builder
}

fn start(upstream: &Upstream, settings: &[&str]) -> Proxy {
    builder(upstream, settings).start()
}

fn valid_token() -> String {
    hmac_token(
        &json!({"alg": "HS256"}),
        &claims("a"),
        JWT_SECRET.as_bytes(),
    )
}

fn order() -> Req {
    Req::post("/pay")
}

fn with_cookie(cookie: &str) -> Req {
    order().header("Cookie", cookie)
}

/// A payments API whose `/me` gives every request this answer.
fn api_with_lookup(status: u16, body: &'static str) -> Upstream {
    Upstream::start(Script::on_request(move |exchange| {
        if exchange.request.target == "/me" {
            exchange.respond(status, &[], body.as_bytes());
        } else {
            exchange.pay();
        }
    }))
}

/// Asserts that `request` executes twice without a record, and is counted under its own cause.
#[track_caller]
fn assert_forwarded(upstream: &Upstream, proxy: &Proxy, request: &Req) {
    proxy.send(request).assert_unmarked(201);
    proxy.send(request).assert_unmarked(201);

    assert_eq!(upstream.executions_total(), 2);
    assert!(records(proxy, &[]).is_empty());

    let row = format!("Not protected:\n     2  pay  {CAUSE}");
    proxy.wait_until("the report lists both requests", || {
        proxy.report(&[]).stdout.contains(&row)
    });
    proxy.wait_until("both are counted as having no key", || {
        let route = report::route(proxy, "pay");
        route["requests"]["without_key"] == 2 || route["shadow"]["without_key"] == 2
    });
    proxy.expect_no_problem();
}

#[test]
fn missing_repeated_or_split_cookie_is_forwarded_in_both_modes() {
    for mode in ["mode = 'enforce'", "mode = 'shadow'"] {
        for request in [
            order(),
            with_cookie("misspelled=a"),
            with_cookie("sid=a; sid=b"),
            with_cookie("sid=chunks-2"),
        ] {
            let upstream = Upstream::payments();
            let proxy = start(&upstream, &[HASH, COOKIE, mode]);

            assert_forwarded(&upstream, &proxy, &request);
        }
    }
}

#[test]
fn body_is_neither_limited_nor_normalized() {
    for setting in ["max_request_body = '1KiB'", "fingerprint.body = 'form'"] {
        let upstream = Upstream::payments();
        let proxy = start(&upstream, &[HASH, COOKIE, setting]);
        let body = json!({"event": "x".repeat(4096)}).to_string();

        assert_forwarded(&upstream, &proxy, &order().body(body.clone()));
        assert_eq!(upstream.last_request().body.bytes, body.as_bytes());
    }
}

#[test]
fn body_without_the_routes_other_key_is_forwarded_in_both_modes() {
    for mode in ["mode = 'enforce'", "mode = 'shadow'"] {
        let upstream = Upstream::payments();
        let sources = "key.sources = ['form:submission_id', 'request-hash']";
        let proxy = start(&upstream, &[sources, COOKIE, mode]);

        assert_forwarded(&upstream, &proxy, &order());
    }
}

#[test]
fn notification_in_another_format_than_when_reads_is_forwarded() {
    let upstream = Upstream::payments();
    let proxy = start(&upstream, &[HASH, COOKIE, "when = ['xml:/order']"]);

    proxy.send(&order()).assert_unmarked(201);

    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn guest_whom_the_lookup_accepts_is_forwarded() {
    let upstream = api_with_lookup(200, r#"{"id": "guest"}"#);
    let proxy = start(&upstream, &[HASH, LOOKUP]);

    assert_forwarded(&upstream, &proxy, &order().body("item=1"));
    assert_eq!(upstream.last_request().body.bytes, b"item=1");
}

#[test]
fn repeated_cookie_beside_a_valid_jwt_is_forwarded_in_both_modes() {
    let request = with_cookie("sid=a; sid=b").auth(&valid_token());

    for mode in ["mode = 'enforce'", "mode = 'shadow'"] {
        let upstream = Upstream::payments();
        let proxy = start(&upstream, &[HASH, JWT_AND_COOKIE, mode]);

        assert_forwarded(&upstream, &proxy, &request);
    }
}

#[test]
fn shared_callers_stay_protected() {
    for scope in ["scope = []", "scope = ['cookie:sid']\nanonymous = 'share'"] {
        let upstream = Upstream::payments();
        let proxy = start(&upstream, &[HASH, scope, "key.window = '1h'"]);

        proxy.send(&order()).assert_executed(201);
        proxy.send(&order()).assert_replayed(201);

        assert_eq!(upstream.executions_total(), 1, "{scope}");
    }
}

#[test]
fn strangers_cannot_fail_the_check_while_the_shop_is_down() {
    let upstream = Upstream::payments();
    let proxy = start(&upstream, &[HASH, COOKIE]);
    upstream.stop();

    for _ in 0..6 {
        assert_eq!(proxy.send(&order()).status, 502);
    }

    report::wait_for_recent(&proxy, "pay", &["6 502 unprotected upstream-unreachable"]);
    proxy.expect_no_problem();
}

#[test]
fn explain_agrees() {
    let upstream = Upstream::payments();
    let authorization = format!("Authorization: Bearer {}", valid_token());
    let repeated_cookie = ["-H", &authorization, "-H", "Cookie: sid=a; sid=b"];

    for (scope, flags) in [(COOKIE, &[][..]), (JWT_AND_COOKIE, &repeated_cookie)] {
        let config = builder(&upstream, &[HASH, scope]);
        config.write();
        let file = config.file();
        let args = [
            "explain",
            "POST",
            "/pay",
            "--config",
            file.to_str().unwrap(),
        ];

        let text = expect_success(run_cli(&[&args, flags].concat()));

        assert!(text.contains("no: request-hash needs a caller"), "{text}");
    }
}

#[test]
fn client_or_route_that_asks_for_protection_is_still_refused() {
    let cancellation = |request: Req| request.header("Idempotency-Cancel", "true");
    let repeated_header = order().auth("a").header("Authorization", "Bearer b");
    let required = &[HASH, COOKIE, "key.required = true"][..];
    let header_first = &["key.sources = ['header:Idempotency-Key', 'request-hash']"][..];
    let body_first = &["key.sources = ['json:/id', 'request-hash']"][..];
    let jwt = &[HASH, "scope = ['jwt:sub']"][..];

    for (settings, request, status, problem) in [
        (required, order(), 400, "caller-unknown"),
        (
            required,
            with_cookie("sid=a; sid=b"),
            400,
            "request-invalid",
        ),
        (header_first, order().key("k1"), 400, "caller-unknown"),
        (
            body_first,
            order().body(r#"{"id":"k1"}"#),
            400,
            "caller-unknown",
        ),
        (
            header_first,
            cancellation(order()),
            400,
            "cancel-unsupported",
        ),
        (header_first, repeated_header, 400, "request-invalid"),
        (jwt, order(), 401, "caller-unknown"),
        (jwt, order().auth("invented"), 401, "caller-unknown"),
    ] {
        let upstream = Upstream::payments();
        let proxy = start(&upstream, settings);

        let response = proxy.send(&request);

        assert_eq!(response.status, status, "{settings:?}");
        assert_eq!(response.problem_type(), problem, "{settings:?}");
        assert_eq!(upstream.executions_total(), 0);
    }
}

#[test]
fn lookup_that_fails_or_finds_no_user_is_still_refused() {
    for (lookup_status, body, status) in [(500, "", 503), (401, "", 401), (200, "{}", 401)] {
        let upstream = api_with_lookup(lookup_status, body);
        let proxy = start(&upstream, &[HASH, LOOKUP]);

        assert_eq!(proxy.send(&order()).status, status, "{lookup_status}");
        assert_eq!(upstream.executions_total(), 0);
    }
}

#[test]
fn shadow_mode_tells_a_guest_from_a_user_who_is_logged_out() {
    for (lookup_status, without_key, would_reject) in
        [(200, 1, json!({})), (401, 0, json!({"caller-unknown": 1}))]
    {
        let upstream = api_with_lookup(lookup_status, r#"{"id": "guest"}"#);
        let proxy = start(&upstream, &[HASH, LOOKUP, "mode = 'shadow'"]);

        let (_, stats) = send_and_count(&proxy, &order());

        assert_eq!(stats["without_key"], without_key);
        assert_eq!(stats["would_reject"], would_reject);
        assert_eq!(upstream.executions_total(), 1);
    }
}

#[test]
fn encoded_slash_cannot_take_a_real_key_to_a_route_that_finds_no_caller() {
    let upstream = api_with_lookup(200, r#"{"id": "guest"}"#);
    let proxy = Proxy::builder(&upstream)
        .route("name = 'rest'\npath = '/{*rest}'\nscope = []")
        .route(&format!(
            "name = 'refund'\npath = '/pay/{{id}}/refunds'\n{HASH}\n{LOOKUP}"
        ))
        .start();

    let response = proxy.send(&Req::post("/pay/a%2Fb/refunds").key("k1"));

    assert_eq!(response.problem_type(), "caller-unknown");
    assert_eq!(upstream.executions_total(), 0);
}
