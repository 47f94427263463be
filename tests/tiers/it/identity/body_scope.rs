//! A field of the body in `scope`.

use super::show_record;
use crate::support::{
    client::Req,
    jwt::{claims, claims_with, hmac_token},
    page::Page,
    proxy::{Proxy, ProxyBuilder},
    shadow::{PAY, send_and_count},
    upstream::Upstream,
};

const FORM: &str = "application/x-www-form-urlencoded";

fn proxy_with(upstream: &Upstream, uniqueness: &str) -> ProxyBuilder {
    Proxy::builder(upstream)
        .defaults("scope = ['json:/token', 'form:token', 'xml:/pay/token']")
        .defaults(&format!("key.uniqueness = '{uniqueness}'"))
}

fn post(content_type: &str, body: &str) -> Req {
    let request = Req::new("POST", "/pay").header("Content-Type", content_type);
    request.body(body)
}

fn json(token: &str) -> Req {
    post("application/json", &format!(r#"{{"token":"{token}"}}"#))
}

/// Returns a request with `token` in each format.
fn in_each_format(token: &str) -> [Req; 4] {
    let part = "Content-Disposition: form-data; name=\"token\"";
    [
        json(token),
        post(FORM, &format!("amount=1&token={token}")),
        post(
            "multipart/form-data; boundary=B",
            &format!("--B\r\n{part}\r\n\r\n{token}\r\n--B--\r\n"),
        ),
        post("text/xml", &format!("<pay><token>{token}</token></pay>")),
    ]
}

#[test]
fn each_secret_has_its_own_keys() {
    let upstream = Upstream::payments();
    let proxy = proxy_with(&upstream, "caller").start();

    let requests = in_each_format("alice")
        .into_iter()
        .zip(in_each_format("bob"));
    for (index, (alice, bob)) in requests.enumerate() {
        let key = format!("order-{index}");
        let (alice, bob) = (alice.key(&key), bob.key(&key));

        proxy.send(&alice).assert_executed(201);
        proxy.send(&bob).assert_executed(201);

        assert_eq!(proxy.send(&alice).assert_replayed(201).json()["paid"], 1);
        assert_eq!(proxy.send(&bob).assert_replayed(201).json()["paid"], 2);
        assert_eq!(upstream.executions(&key), 2);
    }
}

#[test]
fn scope_in_the_reference_pays_once_after_a_new_login() {
    let section = Page::read("docs/reference/body-credentials.md").section("A field in `scope`");
    let printed = section.blocks().next().unwrap().text;
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).defaults(printed).start();
    let pay = |token| proxy.send(&post(FORM, &format!("amount=1&wstoken={token}")).key("k1"));

    pay("alice-1").assert_executed(201);
    pay("alice-1").assert_replayed(201);
    pay("alice-2").assert_problem(409, "caller-changed", "mismatch");
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn renewed_secret_is_refused_with_global_keys() {
    let upstream = Upstream::payments();
    // The secret is compared even if the body is not.
    let proxy = proxy_with(&upstream, "global")
        .defaults("fingerprint.body = 'none'")
        .start();

    let requests = in_each_format("old").into_iter().zip(in_each_format("new"));
    for (index, (old, new)) in requests.enumerate() {
        let key = format!("order-{index}");

        proxy.send(&old.clone().key(&key)).assert_executed(201);
        proxy
            .send(&new.key(&key))
            .assert_problem(409, "caller-changed", "mismatch");
        proxy.send(&old.key(&key)).assert_replayed(201);
    }
    assert_eq!(upstream.executions_total(), 4);
}

#[test]
fn renewed_jwt_finds_the_record_as_it_does_in_a_header() {
    let upstream = Upstream::payments();
    let proxy = proxy_with(&upstream, "caller").start();
    let header = serde_json::json!({"alg": "HS256"});
    let old = hmac_token(&header, &claims("alice"), b"secret");
    let new = claims_with("alice", "jti", serde_json::json!("2"));
    let new = hmac_token(&header, &new, b"secret");

    proxy.send(&json(&old).key("k1")).assert_executed(201);
    proxy
        .send(&json(&new).key("k1"))
        .assert_problem(409, "caller-changed", "mismatch");
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn empty_or_null_field_is_absent() {
    let upstream = Upstream::payments();
    let refusing = proxy_with(&upstream, "caller").start();
    let sharing = proxy_with(&upstream, "caller")
        .defaults("anonymous = 'share'")
        .start();

    let bodies = ["", "{}", r#"{"token":""}"#, r#"{"token":null}"#];
    for (index, body) in bodies.into_iter().enumerate() {
        let request = post("application/json", body).key(&format!("k{index}"));

        refusing
            .send(&request)
            .assert_problem(400, "caller-unknown", "not-executed");
        sharing.send(&request).assert_executed(201);
    }
    assert_eq!(upstream.executions_total(), bodies.len());
}

#[test]
fn unusable_body_is_never_anonymous() {
    let upstream = Upstream::payments();
    let proxy = proxy_with(&upstream, "caller")
        .defaults("anonymous = 'share'")
        .defaults("max_request_body = '64KiB'")
        .start();

    for request in [
        post("application/json", r#"{"token":"alice""#),
        post("application/json", r#"{"token":"alice","token":"bob"}"#),
        post("application/json", r#"{"token":["alice"]}"#),
        post("application/json", r#"[{"token":"alice"}]"#),
        post("application/json; charset=utf-16", "{\0}\0"),
        post(FORM, "token=alice&token=bob"),
        post("text/xml", "<pay><token>alice</token>"),
        post("text/yaml", "token: alice"),
        json("alice").header("Content-Encoding", "gzip"),
        json(&"alice".repeat(4000)),
    ] {
        let response = proxy.send(&request.key("k1"));
        response.assert_problem(400, "request-invalid", "not-executed");
        assert!(!response.text().contains("alice"), "{response:?}");
    }
    proxy
        .send(&json(&"a".repeat(70_000)).key("k1"))
        .assert_problem(413, "request-too-large", "not-executed");

    assert_eq!(upstream.requests().len(), 0);
}

#[test]
fn request_without_a_key_is_forwarded_whatever_its_body_is() {
    let upstream = Upstream::payments();
    let proxy = proxy_with(&upstream, "caller").start();

    proxy.send(&post("text/xml", "<pay>")).assert_unmarked(201);
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn secret_is_no_part_of_a_request_hash() {
    let upstream = Upstream::payments();
    let route = |name: &str| {
        format!(
            "name = '{name}'\npath = '/{name}'\nmethods = ['POST']\n\
             key = {{ sources = ['request-hash'], window = '1m', uniqueness = '{name}' }}"
        )
    };
    let proxy = proxy_with(&upstream, "caller")
        .route(&route("caller"))
        .route(&route("global"))
        .start();
    let send = |path: &str, body: &str| proxy.send(&Req::post(path).body(body));

    send("/caller", r#"{"token":"alice"}"#).assert_executed(201);
    send("/caller", r#"{"token":"alice"}"#).assert_replayed(201);
    send("/caller", r#"{"token":"bob"}"#).assert_executed(201);
    // These have no caller, and their sender has not asked for protection.
    send("/caller", "{}").assert_unmarked(201);
    send("/caller", "{").assert_unmarked(201);
    assert_eq!(upstream.executions("/caller"), 4);

    send("/global", r#"{"token":"old"}"#).assert_executed(201);
    send("/global", r#"{"token":"renewed"}"#).assert_problem(409, "caller-changed", "mismatch");
    assert_eq!(upstream.executions("/global"), 1);
}

#[test]
fn secret_cannot_cancel() {
    let upstream = Upstream::payments();
    let proxy = proxy_with(&upstream, "global").start();

    let cancellation = json("alice").key("k1").header("Idempotency-Cancel", "true");
    proxy
        .send(&cancellation)
        .assert_problem(400, "cancel-unsupported", "not-executed");
    assert_eq!(upstream.executions_total(), 0);
}

#[test]
fn shadow_mode_tells_callers_apart() {
    let upstream = Upstream::payments();
    let proxy = proxy_with(&upstream, "caller").route(PAY).start();
    let raw = |token: &str| post("text/plain", &format!(r#"{{"token":"{token}"}}"#)).key("k1");

    send_and_count(&proxy, &raw("alice"));
    send_and_count(&proxy, &raw("bob"));
    send_and_count(&proxy, &raw("alice"));
    let (status, stats) = send_and_count(&proxy, &raw("\""));

    assert_eq!(status, 201);
    assert_eq!(stats["would_execute"], 2);
    assert_eq!(stats["would_replay"], 1);
    assert_eq!(stats["would_reject"]["request-invalid"], 1);
    assert_eq!(upstream.executions("k1"), 4);
}

#[test]
fn keys_show_finds_the_record_by_the_field() {
    let upstream = Upstream::payments();
    let proxy = proxy_with(&upstream, "caller").start();
    let request = post(FORM, "amount=1&token=alice%2B1").key("k1");
    proxy.send(&request).assert_executed(201);

    let found = show_record(&proxy, &["--data", "token=alice%2B1"]);
    assert_eq!(found.code, 0, "{found:?}");
    assert!(found.stdout.contains("completed"), "{found:?}");

    assert_ne!(show_record(&proxy, &["--data", "token=bob"]).code, 0);
    let missing = show_record(&proxy, &[]);
    assert!(missing.stderr.contains("--data"), "{missing:?}");
}
