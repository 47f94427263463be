//! Credentials that change between attempts, as real clients and Django produce them.

use std::{thread, time::Duration};

use serde_json::{Value, json};

use crate::{
    clients::Client,
    shop::{Shop, post},
    support::{client::Req, proxy::Proxy},
    tools,
};

fn payment(scheme: &str, token: &Value) -> Req {
    let authorization = format!("{scheme} {}", token.as_str().unwrap());
    post("/payments", &json!({ "amount": 1 }))
        .key("order-1")
        .header("Authorization", &authorization)
}

#[test]
fn a_refreshed_simplejwt_token_does_not_execute_again() {
    let shop = Shop::start();
    let proxy = shop.proxy().start();
    let tokens = shop.log_in("alice");

    let refreshed = shop.send(post("/token/refresh", &tokens));
    proxy
        .send(&payment("Bearer", &tokens["access"]))
        .assert_executed(201);
    proxy
        .send(&payment("Bearer", &refreshed["access"]))
        .assert_problem(409, "caller-changed", "mismatch");
    assert_eq!(shop.executions(), 1);

    proxy
        .send(&payment("Bearer", &shop.log_in("bob")["access"]))
        .assert_executed(201);
    assert_eq!(shop.executions(), 2);
}

#[test]
fn forward_auth_replays_to_any_valid_credential_of_the_user() {
    let shop = Shop::start();
    let proxy = shop
        .proxy()
        .defaults("scope = [\"forward-auth\"]")
        .defaults("forward_auth = { request = \"GET /me\", identity = \"json:/id\" }")
        .start();
    let jwt = shop.log_in("alice")["access"].take();
    let rotate =
        || shop.send(post("/token/opaque", &json!({})).auth(jwt.as_str().unwrap()))["token"].take();

    let revoked = rotate();
    proxy
        .send(&payment("Token", &rotate()))
        .assert_executed(201);
    proxy
        .send(&payment("Token", &rotate()))
        .assert_replayed(201);
    proxy.send(&payment("Bearer", &jwt)).assert_replayed(201);
    proxy
        .send(&payment("Token", &revoked))
        .assert_marked(401, "not-executed");
    assert_eq!(shop.executions(), 1);

    proxy
        .send(&payment("Bearer", &shop.log_in("bob")["access"]))
        .assert_executed(201);
    assert_eq!(shop.executions(), 2);
}

fn curl(proxy: &Proxy, path: &str, scheme: &[&str], user: &str) -> Value {
    let mut curl = tools::command("curl");
    curl.args([
        "-q",
        "-sS",
        "-H",
        "Idempotency-Key: order-1",
        "-d",
        "amount=1",
        "--user",
        user,
    ])
    .args(scheme);
    serde_json::from_str(&tools::stdout(
        curl.arg(format!("http://{}{path}", proxy.address().tcp())),
    ))
    .unwrap()
}

#[test]
fn requests_signed_by_curl_do_not_execute_again() {
    let shop = Shop::start();
    let proxy = shop.proxy().defaults("anonymous = \"share\"").start();

    for (path, scheme) in [
        ("/", &["--aws-sigv4", "aws:amz:us-east-1:ecs"][..]),
        ("/digest/payments", &["--digest"][..]),
    ] {
        let before = shop.executions();
        assert_eq!(
            curl(&proxy, path, scheme, "alice:secret")["id"],
            format!("pay_{}", before + 1)
        );

        // An AWS signature changes once per second.
        thread::sleep(Duration::from_millis(1100));
        assert_eq!(
            curl(&proxy, path, scheme, "alice:secret")["error"]["code"],
            "caller-changed"
        );
        assert_eq!(
            curl(&proxy, path, scheme, "bob:secret")["id"],
            format!("pay_{}", before + 2)
        );
        assert_eq!(shop.executions(), before + 2);
    }
}

#[test]
fn a_stripe_account_never_gets_the_response_of_another() {
    let (stripe, shop) = (Client::node("stripe-node"), Shop::start());
    let charge = |proxy: &Proxy, account: &str| {
        let url = format!("http://{}", proxy.address().tcp());
        stripe.pay(&json!({ "url": url, "key": "order-1", "amount": 1, "account": account }))
    };
    let proxy = shop.proxy().start();

    assert_eq!(
        ["A", "B", "A"].map(|id| charge(&proxy, id)),
        ["pay_1", "StripeAPIError 409 caller-changed", "pay_1"]
    );

    let proxy = shop
        .proxy()
        .defaults(r#"scope = ["header:Authorization", "header:Stripe-Account"]"#)
        .start();
    assert_eq!(
        ["A", "B", "A"].map(|id| charge(&proxy, id)),
        ["pay_2", "pay_3", "pay_2"]
    );
    assert_eq!(shop.executions(), 3);
}

#[test]
fn django_sessions_behind_one_api_key_do_not_share_a_response() {
    let shop = Shop::start();
    let proxy = shop.proxy().start();
    let [alice, bob] = ["alice", "bob"].map(|member| {
        let login = proxy.send(&post(&format!("/session/{member}"), &json!({})));
        let cookie = login.header("Set-Cookie").unwrap().split(';').next();

        post("/session-payments", &json!({ "amount": 1 }))
            .key("order-1")
            .header("X-API-Key", "built-into-the-app")
            .header("Cookie", cookie.unwrap())
    });

    proxy.send(&alice).assert_executed(201);
    proxy
        .send(&bob)
        .assert_problem(409, "caller-changed", "mismatch");

    let replay = proxy.send(&alice).assert_replayed(201).json();
    assert_eq!(replay["member"], "alice");
    assert_eq!(shop.executions(), 1);
}
