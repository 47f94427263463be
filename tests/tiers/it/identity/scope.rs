//! Caller scope: each caller has its own keys, and unidentified callers are rejected by default.

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};

use crate::support::{client::Req, jwt::jwt, proxy::Proxy, upstream::Upstream};

#[test]
fn issuer_and_subject_identify_jwt_caller() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();
    let token = |claims: &str| jwt(claims, "c2ln");

    proxy
        .send(&Req::pay("k1").auth(&token(r#"{"iss":"x","sub":"alice"}"#)))
        .assert_executed(201);

    // A different issuer or subject is a different caller.
    proxy
        .send(&Req::pay("k1").auth(&token(r#"{"iss":"y","sub":"alice"}"#)))
        .assert_executed(201);
    proxy
        .send(&Req::pay("k1").auth(&token(r#"{"iss":"x","sub":"bob"}"#)))
        .assert_executed(201);
    proxy
        .send(&Req::pay("k1").auth(&token(r#"{"sub":"alice"}"#)))
        .assert_executed(201);

    // The first caller, with a different token.
    let refreshed = token(r#"{"sub":"alice","iss":"x","exp":9}"#);
    proxy
        .send(&Req::pay("k1").auth(&refreshed))
        .assert_problem(409, "caller-changed", "mismatch");

    // The `Bearer` scheme is recognized case-insensitively.
    let lower = Req::pay("k1")
        .without("authorization")
        .header("Authorization", &format!("bearer {refreshed}"));
    proxy
        .send(&lower)
        .assert_problem(409, "caller-changed", "mismatch");

    // A missing issuer equals an empty one.
    let empty = token(r#"{"iss":"","sub":"alice"}"#);
    proxy
        .send(&Req::pay("k1").auth(&empty))
        .assert_problem(409, "caller-changed", "mismatch");
    assert_eq!(upstream.executions("k1"), 4);
}

#[test]
fn non_jwt_token_is_an_opaque_credential() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();
    let object = URL_SAFE_NO_PAD.encode(r#"{"alg":"none"}"#);
    let subject = URL_SAFE_NO_PAD.encode(r#"{"sub":"alice"}"#);
    let no_subject = URL_SAFE_NO_PAD.encode(r#"{"sub":""}"#);
    let number = URL_SAFE_NO_PAD.encode(r#"{"sub":7}"#);

    let tokens = [
        "opaque".to_owned(),
        "opaque2".to_owned(),
        format!("{object}.{no_subject}.a"),
        format!("{object}.{no_subject}.b"),
        format!("{object}.{number}.a"),
        format!("{object}.{subject}"),
        format!("{object}.{subject}.a.b"),
        format!("bm90anNvbg.{subject}.a"),
        format!("{object}.{subject}.!"),
    ];

    for token in &tokens {
        let response = proxy.send(&Req::pay("k1").auth(token));
        assert_eq!(
            (response.status, response.idempotency_status()),
            (201, "executed"),
            "{token}"
        );
    }
    assert_eq!(upstream.executions("k1"), tokens.len());
}

#[test]
fn jwt_scope_hint_is_logged_once() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();

    for sub in ["alice", "bob"] {
        let token = jwt(&format!(r#"{{"sub":"{sub}"}}"#), "c2ln");
        proxy
            .send(&Req::pay("k1").auth(&token))
            .assert_executed(201);
    }

    proxy.wait_log_text("callers are sending JWTs");
    let warnings: Vec<_> = proxy
        .log_lines()
        .into_iter()
        .filter(|line| line.contains("sending JWTs"))
        .collect();
    assert!(
        warnings.len() == 1 && warnings[0].contains("jwt:sub"),
        "{warnings:?}"
    );
    assert!(!proxy.log_text().contains("alice"));
}

#[test]
fn anonymous_keyed_request_is_rejected_with_advice() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();

    let response = proxy.send(&Req::post("/pay").key("k1"));
    response.assert_problem(400, "caller-unknown", "not-executed");
    let detail = response.json()["detail"].as_str().unwrap().to_owned();
    assert!(
        detail.contains("header:authorization, header:x-api-key"),
        "{detail}"
    );

    // Unprotected requests need no caller.
    proxy.send(&Req::post("/pay")).assert_unmarked(201);
    proxy
        .send(&Req::post("/pay").key("k1").header("X-API-Key", "a"))
        .assert_executed(201);

    let received: Vec<_> = upstream
        .requests()
        .iter()
        .map(|sent| format!("{} {}", sent.method, sent.target))
        .collect();
    assert_eq!(received, ["POST /pay", "POST /pay"]);
}

#[test]
fn anonymous_share_rejects_requests_with_cookies() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .defaults("anonymous = \"share\"")
        .start();
    let request = Req::post("/pay").key("k1");

    proxy.send(&request).assert_executed(201);
    proxy.send(&request).assert_replayed(201);
    proxy
        .send(&request.clone().header("Cookie", "session=1"))
        .assert_problem(400, "caller-unknown", "not-executed");
    proxy
        .send(&request.clone().auth("a").header("Cookie", "session=1"))
        .assert_executed(201);
    assert_eq!(upstream.executions("k1"), 2);
}

#[test]
fn visitor_is_not_told_to_add_a_cookie_that_the_scope_lists() {
    let upstream = Upstream::payments();
    for (anonymous, remedy) in [
        ("reject", "Sign in or start a session"),
        ("share", "Resend it without cookies"),
    ] {
        let proxy = Proxy::builder(&upstream)
            .defaults("scope = ['cookie:session']")
            .defaults(&format!("anonymous = '{anonymous}'"))
            .start();

        let response = proxy.send(&Req::post("/pay").key("k1").header("Cookie", "theme=dark"));
        response.assert_problem(400, "caller-unknown", "not-executed");
        let text = response.text();
        assert!(text.contains(remedy), "{text}");
        assert!(!text.contains("scope"), "{text}");
    }
    assert_eq!(upstream.executions_total(), 0);
}

#[test]
fn empty_scope_is_shared_by_all_callers() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).defaults("scope = []").start();
    proxy
        .send(&Req::post("/pay").key("k1"))
        .assert_executed(201);
    proxy
        .send(&Req::pay("k1").header("Cookie", "a=b"))
        .assert_replayed(201);
    proxy.send(&Req::pay("k1").auth("b")).assert_replayed(201);
    assert_eq!(upstream.executions("k1"), 1);
}

#[test]
fn duplicate_scope_source_is_rejected() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .defaults("scope = [\"header:Authorization\", \"header:X-API-Key\", \"cookie:sid\"]")
        .start();

    let twice = [
        Req::pay("k1").header("Authorization", "Bearer b"),
        Req::pay("k1").header("Authorization", "Bearer a"),
        Req::pay("k1")
            .header("X-API-Key", "1")
            .header("x-api-key", "1"),
        Req::pay("k1").header("Cookie", "sid=1; sid=2"),
        Req::pay("k1")
            .header("Cookie", "sid=1")
            .header("Cookie", "sid=1"),
    ];
    for request in twice {
        proxy
            .send(&request)
            .assert_problem(400, "request-invalid", "not-executed");
    }
    assert_eq!(upstream.requests().len(), 0);
}

#[test]
fn cookie_identifies_caller() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .defaults("scope = [\"cookie:sid\"]")
        .start();
    let request = |cookie: &str| Req::post("/pay").key("k1").header("Cookie", cookie);

    proxy
        .send(&request("sid=1; theme=dark"))
        .assert_executed(201);
    proxy
        .send(&request("theme=light; sid=1"))
        .assert_replayed(201);

    proxy.send(&request("sid=2")).assert_executed(201);
    proxy
        .send(&request("SID=1"))
        .assert_problem(400, "caller-unknown", "not-executed");
    proxy
        .send(&request("xsid=1"))
        .assert_problem(400, "caller-unknown", "not-executed");
    proxy
        .send(&Req::post("/pay").key("k1").auth("a"))
        .assert_problem(400, "caller-unknown", "not-executed");
    assert_eq!(upstream.executions("k1"), 2);
}

#[test]
fn all_present_scope_sources_are_combined() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();

    proxy.send(&Req::pay("k1")).assert_executed(201);
    proxy
        .send(&Req::pay("k1").header("X-API-Key", "1"))
        .assert_executed(201);
    proxy
        .send(&Req::pay("k1").header("X-API-Key", "2"))
        .assert_executed(201);
    proxy
        .send(&Req::pay("k1").header("X-API-Key", "2"))
        .assert_replayed(201);

    // The same value in a different header is a different caller.
    proxy
        .send(&Req::post("/pay").key("k1").header("X-API-Key", "Bearer a"))
        .assert_executed(201);
    assert_eq!(upstream.executions("k1"), 4);
}

#[test]
fn basic_credentials_identify_caller() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();
    let request = |value: &str| Req::post("/pay").key("k1").header("Authorization", value);
    proxy.send(&request("Basic YTpi")).assert_executed(201);
    proxy.send(&request("Basic YTpi")).assert_replayed(201);
    proxy.send(&request("Basic YTpj")).assert_executed(201);
}

#[test]
fn anonymous_retry_that_returns_a_cookie_is_told_to_omit_it() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .defaults("anonymous = 'share'")
        .start();
    let request = Req::post("/pay").key("k1");
    proxy.send(&request).assert_executed(201);

    let response = proxy.send(&request.clone().header("Cookie", "visitor=1"));
    let text = response
        .assert_problem(400, "caller-unknown", "not-executed")
        .text();
    assert!(text.contains("Resend it without cookies"), "{text}");
    assert!(
        !text.contains("credential") && !text.contains("header:"),
        "{text}"
    );

    proxy.send(&request).assert_replayed(201);
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn global_key_is_not_executed_again_when_a_listed_cookie_appears() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .defaults("anonymous = 'share'")
        .defaults("scope = ['cookie:session']")
        .defaults("key.uniqueness = 'global'")
        .start();
    let request = Req::post("/pay").key("k1");

    proxy.send(&request).assert_executed(201);
    proxy
        .send(&request.header("Cookie", "session=1"))
        .assert_problem(409, "caller-changed", "mismatch");
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn cookie_that_is_split_into_chunks_is_refused_whatever_else_the_scope_lists() {
    for settings in [
        "scope = ['cookie:auth']",
        "scope = ['cookie:auth']\nanonymous = 'share'",
        "scope = ['cookie:auth', 'header:Authorization']",
        "scope = ['cookie:auth', 'forward-auth']\n\
         forward_auth = { request = 'GET /me', identity = 'json:/id' }",
    ] {
        let upstream = Upstream::start(super::api_with_users());
        let proxy = Proxy::builder(&upstream)
            .route(&format!("name = 'pay'\npath = '/pay'\n{settings}"))
            .start();
        let send = |cookies: &str| proxy.send(&Req::pay("k1").header("Cookie", cookies));

        for cookies in [
            "auth=chunks-2; authC1=alice; authC2=1",
            "auth=chunks:2; authC1=bob; authC2=2",
        ] {
            send(cookies).assert_problem(400, "caller-unknown", "not-executed");
        }
        proxy.wait_log_text("a cookie that `scope` lists is split into chunks");
        assert_eq!(upstream.executions_total(), 0);

        send("auth=alice; other=chunks-2").assert_executed(201);
        assert_eq!(upstream.executions_total(), 1);
    }
}
