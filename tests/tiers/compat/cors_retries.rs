//! Without `[cors]`, clients on another origin recover from oncegate's errors by themselves.

use std::net::SocketAddr;

use serde_json::json;

use crate::{
    clients::{Client, web_page},
    reverse_proxies::ReverseProxy,
    support::{
        jwt::{hmac_token, now},
        proxy::Proxy,
        redis::RedisServer,
        upstream::{Script, Upstream},
    },
    tools,
};

const ALLOWED_HEADERS: &str = "Authorization, Content-Type, Idempotency-Key";

/// Starts an API that allows every origin itself, even with credentials.
fn api_with_cors() -> Upstream {
    Upstream::start(Script::on_request(|exchange| {
        let origin = exchange.request.header("Origin").unwrap().to_owned();
        let headers = [
            ("Access-Control-Allow-Origin", origin.as_str()),
            ("Access-Control-Allow-Credentials", "true"),
            ("Access-Control-Allow-Headers", ALLOWED_HEADERS),
        ];

        if exchange.request.method == "OPTIONS" {
            return exchange.respond(204, &headers, b"");
        }
        exchange.execute();
        exchange.respond(201, &headers, br#"{"id":"paid"}"#);
    }))
}

fn page_that_calls(api: SocketAddr) -> Client {
    Client::spawn(tools::node("clients/cross_origin.js").arg(format!("http://{api}")))
}

#[test]
fn workbox_keeps_its_queue_while_redis_is_down() {
    let (api, mut redis) = (api_with_cors(), RedisServer::start());
    let proxy = Proxy::builder(&api).store(&redis.url()).start();
    let page = page_that_calls(proxy.address().tcp());
    let step = |name: &str| page.pay(&json!({ "step": name }));
    let pay = |key: &str| page.pay(&json!({ "step": "pay through the worker", "key": key }));

    assert_eq!(pay("online"), "201");
    step("go offline");
    assert_eq!(pay("offline-1"), "TypeError");
    assert_eq!(pay("offline-2"), "TypeError");

    redis.kill();
    step("go online");
    assert_eq!(step("replay the queue"), "2 queued");
    assert_eq!(pay("outage"), "TypeError");
    assert_eq!(step("replay the queue"), "3 queued");
    assert_eq!(api.executions_total(), 1);

    redis.restart();
    proxy.wait_until("the queue is empty", || {
        step("replay the queue") == "0 queued"
    });
    for key in ["online", "offline-1", "offline-2", "outage"] {
        assert_eq!(api.executions(key), 1, "{key}");
    }
}

#[test]
fn axios_retry_outlasts_an_outage_of_redis() {
    let (api, mut redis) = (api_with_cors(), RedisServer::start());
    let proxy = Proxy::builder(&api).store(&redis.url()).start();
    let page = page_that_calls(proxy.address().tcp());

    redis.kill();
    proxy.wait_not_ready();
    let payment = json!({ "step": "pay with axios", "key": "k1", "token": "alice" });
    assert_eq!(page.pay(&payment), "will retry");
    assert_eq!(api.executions_total(), 0);

    redis.restart();
    proxy.wait_ready();
    assert_eq!(page.pay(&json!("continue")), "201 executed");
    assert_eq!(api.executions_total(), 1);
}

#[test]
fn expired_token_is_renewed_if_nginx_adds_the_cors_headers() {
    const SECRET: &str = "signs-the-tokens-of-this-test-only";

    let api = Upstream::payments();
    let proxy = Proxy::builder(&api)
        .set("jwt", &format!("secret = '{SECRET}'"))
        .defaults("scope = ['jwt:sub']")
        .start();
    let nginx = ReverseProxy::nginx_location(&format!(
        "location / {{
            add_header Access-Control-Allow-Origin $http_origin always;
            add_header Access-Control-Allow-Headers '{ALLOWED_HEADERS}' always;
            if ($request_method = OPTIONS) {{ return 204; }}
            proxy_pass http://{};
        }}",
        proxy.address().tcp()
    ));
    let token = |expiry: u64| {
        let claims = json!({ "sub": "alice", "exp": expiry });
        hmac_token(&json!({ "alg": "HS256" }), &claims, SECRET.as_bytes())
    };

    let result = page_that_calls(nginx.port.address).pay(&json!({
        "step": "pay with axios",
        "key": "k1",
        "token": token(now() - 600),
        "renewedToken": token(now() + 600),
    }));

    assert_eq!(result, "201 executed");
    assert_eq!(api.executions_total(), 1);
}

#[test]
fn wildcard_lets_a_script_read_an_error_unless_it_includes_credentials() {
    let (api, browser, page) = (api_with_cors(), Client::node("fetch"), web_page());
    let proxy = Proxy::builder(&api)
        .set("cors", "allow_origins = ['*']")
        .start();
    let fetch = |amount: u32, credentials: &str| {
        browser.pay(&json!({
            "url": format!("http://{}", proxy.address().tcp()),
            "origin": page.url(),
            "token": "alice",
            "key": "k1",
            "amount": amount,
            "credentials": credentials,
        }))
    };

    // The browser has no cookie.
    assert_eq!(fetch(1, "include"), "201 paid executed");
    assert_eq!(fetch(2, "include"), "TypeError");
    assert_eq!(fetch(2, "same-origin"), "422 key-reused mismatch");
    assert_eq!(api.executions_total(), 1);
}
