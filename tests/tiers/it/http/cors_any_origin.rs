//! With `allow_origins = ["*"]`, a script on any origin can read the proxy's own errors, but only
//! if its retry is protected. Without `[cors]`, no script can.

use crate::support::{
    client::{Req, Response},
    probe::{by_method, lose_response},
    proxy::{Proxy, ProxyBuilder},
    upstream::{Script, Upstream, refused_port},
};

const ALLOW_ORIGIN: &str = "access-control-allow-origin";

fn allowing_any_origin(upstream: &Upstream) -> ProxyBuilder {
    Proxy::builder(upstream).set("cors", "allow_origins = ['*']")
}

fn from_script(request: Req) -> Req {
    request.header("Origin", "https://shop.test")
}

#[track_caller]
fn assert_readable(response: &Response) {
    assert_eq!(response.headers(ALLOW_ORIGIN), ["*"], "{response:?}");
    assert!(!response.has_header("access-control-allow-credentials"));

    let exposed = response.headers("access-control-expose-headers").join(",");
    for name in ["Idempotency-Status", "Retry-After"] {
        assert!(exposed.contains(name), "{exposed}");
    }
}

#[test]
fn no_problem_is_readable_without_the_cors_section() {
    let upstream = Upstream::start(Script::on_request(lose_response));
    let proxy = Proxy::builder(&upstream).start();

    for (request, status) in [
        (Req::pay("k1"), 502),
        (Req::pay("k1"), 409),
        (Req::pay("k1").body("{}"), 422),
        (Req::pay("k1").without("authorization"), 400),
    ] {
        let response = proxy.send(&from_script(request));
        assert_eq!(response.status, status);
        assert!(!response.has_header(ALLOW_ORIGIN), "{response:?}");
    }
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn problem_of_a_request_with_a_key_is_readable() {
    let upstream = Upstream::start(Script::on_request(lose_response));
    let proxy = allowing_any_origin(&upstream)
        .defaults("key.sources = ['header:Idempotency-Key', 'json:/key']")
        .start();
    let in_body = |key: &str| {
        Req::post("/pay")
            .auth("a")
            .body(format!(r#"{{"key":"{key}"}}"#))
    };

    for (request, status) in [
        (Req::pay("k1"), 502),
        (Req::pay("k1"), 409),
        (Req::pay("k1").body("{}"), 422),
        (Req::pay("k1").without("authorization"), 400),
        (Req::pay("k1").header("Connection", "Authorization"), 400),
        (Req::pay(""), 400),
        (in_body("k2"), 502),
        (in_body(""), 400),
    ] {
        let response = proxy.send(&from_script(request));
        assert_eq!(response.status, status);
        assert_readable(&response);
    }
    assert_eq!(upstream.executions_total(), 2);
}

/// Parse's SDK drops a queued save whose refusal it cannot read.
#[test]
fn missing_key_is_readable_where_one_is_required() {
    let upstream = Upstream::payments();
    let proxy = allowing_any_origin(&upstream)
        .defaults("key.required = true")
        .start();

    let response = proxy.send(&from_script(Req::post("/pay").auth("a")));

    response.assert_problem(400, "key-missing", "not-executed");
    assert_readable(&response);
    assert_eq!(upstream.executions_total(), 0);
}

#[test]
fn problem_is_not_readable_if_a_retry_would_be_unprotected() {
    let upstream = Upstream::start(Script::on_request(lose_response));
    let proxy = allowing_any_origin(&upstream)
        .route("name = 'off'\npath = '/off'\nmode = 'off'")
        .route("name = 'shadow'\npath = '/shadow'\nmode = 'shadow'")
        .route("name = 'hash'\npath = '/hash'\nmethods = ['POST']\nkey.sources = ['request-hash']")
        .route("name = 'required'\npath = '/required'\nmode = 'shadow'\nkey.required = true")
        .start();
    let with_key = |request: Req| request.auth("a").key("k1");

    for (request, status) in [
        (Req::post("/pay").auth("a"), 502),
        (with_key(Req::post("/off")), 502),
        (with_key(Req::post("/shadow")), 502),
        (with_key(Req::post("/hash")), 502),
        (with_key(Req::new("DELETE", "/pay")), 502),
        (Req::post("/required").auth("a"), 502),
    ] {
        let response = proxy.send(&from_script(request));
        assert_eq!(response.status, status);
        assert!(!response.has_header(ALLOW_ORIGIN), "{response:?}");
    }
}

#[test]
fn problem_of_a_request_that_bypassed_the_store_is_not_readable() {
    let upstream = Upstream::start(Script::on_request(lose_response));
    let proxy = allowing_any_origin(&upstream)
        .store(&format!("redis://127.0.0.1:{}", refused_port()))
        .defaults("store_down = 'bypass'")
        .skip_ready_wait()
        .start();

    let response = proxy.send(&from_script(Req::pay("k1")));

    assert_eq!((response.status, upstream.executions_total()), (502, 1));
    assert!(!response.has_header(ALLOW_ORIGIN), "{response:?}");
}

#[test]
fn responses_of_the_api_and_their_replays_stay_as_they_are() {
    let upstream = Upstream::payments();
    let proxy = allowing_any_origin(&upstream).start();

    for status in ["executed", "replayed"] {
        let response = proxy.send(&from_script(Req::pay("k1")));
        assert!(!response.assert_marked(201, status).has_header(ALLOW_ORIGIN));
    }
}

#[test]
fn preflight_is_left_to_the_api() {
    const ASKED: &str = "authorization,idempotency-key";

    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.respond(204, &[(ALLOW_ORIGIN, "*")], b"");
    }));
    let proxy = allowing_any_origin(&upstream).start();
    let preflight = from_script(Req::new("OPTIONS", "/pay"))
        .header("Access-Control-Request-Method", "POST")
        .header("Access-Control-Request-Headers", ASKED);

    let approval = proxy.send(&preflight);
    assert!(!approval.has_header("access-control-allow-headers"));
    let forwarded = upstream.last_request();
    assert_eq!(forwarded.headers("access-control-request-headers"), [ASKED]);

    upstream.stop();
    let refusal = proxy.send(&preflight);
    assert_eq!(refusal.status, 502);
    assert!(!refusal.has_header(ALLOW_ORIGIN), "{refusal:?}");
}

#[test]
fn element_that_a_probe_has_found_keeps_the_permission_of_the_api() {
    let upstream = Upstream::start(by_method(lose_response, |exchange| {
        exchange.respond(
            200,
            &[(ALLOW_ORIGIN, "https://shop.test")],
            br#"[{"key":"k1"}]"#,
        );
    }));
    let proxy = allowing_any_origin(&upstream)
        .defaults("unknown = 'probe'")
        .defaults("probe = { path = '/payments', results = 'json:', match = { '/key' = '{key}' } }")
        .start();
    let request = from_script(Req::pay("k1"));

    assert_readable(&proxy.send(&request));
    let replay = proxy.send(&request);

    replay.assert_replayed(200);
    assert_eq!(replay.headers(ALLOW_ORIGIN), ["https://shop.test"]);
    assert_eq!(upstream.executions_total(), 1);
}
