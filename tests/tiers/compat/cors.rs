//! What a cross-origin script in Chromium can read, with and without `[cors]`.

use serde_json::json;

use crate::{
    clients::{Client, web_page},
    shop::{Shop, post},
    support::{
        jwt::{hmac_token, now},
        proxy::Proxy,
    },
};

#[test]
fn scripts_on_listed_origins_read_errors_and_replays() {
    let (browser, mut shop, page) = (Client::node("fetch"), Shop::start(), web_page());
    let token = shop.log_in("alice")["access"].as_str().unwrap().to_owned();
    let fetch = |proxy: &Proxy, key: &str, amount: u32, credentials: &str| {
        browser.pay(&json!({
            "url": format!("http://{}", proxy.address().tcp()),
            "origin": page.url(),
            "token": token,
            "key": key,
            "amount": amount,
            "credentials": credentials,
        }))
    };
    let unlisted = shop
        .proxy()
        .set("cors", "allow_origins = [\"https://other.example\"]")
        .start();
    assert_eq!(fetch(&unlisted, "first", 1, "omit"), "TypeError");
    assert_eq!(shop.executions(), 0);

    let config = shop
        .proxy()
        .set("cors", &format!("allow_origins = [{:?}]", page.url()));
    let proxy = config.start();
    assert_eq!(fetch(&proxy, "first", 1, "omit"), "201 pay_1 executed");
    assert_eq!(fetch(&proxy, "first", 2, "omit"), "422 key-reused mismatch");

    // This request has no `Origin`, so its stored response has no CORS headers.
    let host = proxy.address().tcp().to_string();
    let slow = post("/payments", &json!({ "amount": 1 }))
        .host(&host)
        .auth(&token)
        .key("slow");
    let mut original = shop.while_slow(|| {
        let original = slow.begin(proxy.address());
        proxy.wait_until("the payment is running", || shop.executions() == 2);
        assert_eq!(
            fetch(&proxy, "slow", 1, "omit"),
            "409 in-progress in-progress Retry-After"
        );
        original
    });
    original.response().assert_executed(201);
    assert_eq!(fetch(&proxy, "slow", 1, "omit"), "201 pay_2 replayed");

    assert_eq!(fetch(&proxy, "first", 2, "include"), "TypeError");
    let with_credentials = config.set("cors", "allow_credentials = true").start();
    assert_eq!(
        fetch(&with_credentials, "cookies", 1, "include"),
        "201 pay_3 executed"
    );
    assert_eq!(
        fetch(&with_credentials, "cookies", 2, "include"),
        "422 key-reused mismatch"
    );

    shop.stop();
    assert_eq!(
        fetch(&proxy, "outage", 1, "omit"),
        "502 upstream-unreachable not-executed Retry-After"
    );
    assert_eq!(shop.executions(), 3);
}

#[test]
fn script_reads_the_401_of_a_lookup_without_the_cors_section() {
    const SIGNING_KEY: &str = "signs-the-tokens-of-this-test-only";

    let settings = format!(
        "CORS_ALLOW_HEADERS = ['authorization', 'content-type', 'idempotency-key']\n\
         SIMPLE_JWT = {{'SIGNING_KEY': '{SIGNING_KEY}'}}"
    );
    let shop = Shop::with_variables(vec![("SHOP_SETTINGS", settings)]);
    let (browser, page) = (Client::node("fetch"), web_page());

    let start = |path: &str| {
        shop.proxy()
            .defaults("scope = ['forward-auth']")
            .defaults(&format!(
                "forward_auth = {{ request = 'GET {path}', identity = 'json:/id' }}"
            ))
            .start()
    };
    let fetch = |proxy: &Proxy, expiry: u64| {
        let claims = json!({ "token_type": "access", "user_id": "1", "jti": "a", "exp": expiry });
        browser.pay(&json!({
            "url": format!("http://{}", proxy.address().tcp()),
            "origin": page.url(),
            "token": hmac_token(&json!({ "alg": "HS256" }), &claims, SIGNING_KEY.as_bytes()),
            "key": "k1",
            "amount": 1,
            "credentials": "include",
        }))
    };
    let (expired, valid) = (now() - 600, now() + 600);

    let proxy = start("/me");
    assert_eq!(fetch(&proxy, expired), "401 token_not_valid not-executed");
    assert_eq!(shop.executions(), 0);
    assert_eq!(fetch(&proxy, valid), "201 pay_1 executed");
    assert_eq!(fetch(&proxy, expired), "401 token_not_valid not-executed");
    assert_eq!(fetch(&proxy, valid + 1), "201 pay_1 replayed");

    let redirecting = start("/me/logged-out");
    assert_eq!(
        fetch(&redirecting, expired),
        "401 caller-unknown not-executed"
    );
    assert_eq!(shop.executions(), 1);
}
