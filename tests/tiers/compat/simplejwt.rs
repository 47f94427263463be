//! Django REST framework with simplejwt, and oncegate, both configured as the reference prints.

use std::fs;

use serde_json::{Value, json};

use crate::{
    shop::{Shop, post},
    support::{
        client::Req,
        jwt::{hmac_token, now},
        proxy::Proxy,
        repo::code_blocks,
    },
};

const PAGE: &str = "docs/reference/callers.md";
const SECRET: &str = "2f6c1e0b9a8d47c3b5e4f7a1d0c9b8e62f6c1e0b9a8d47c3b5e4f7a1d0c9b8e6";

fn start_as_printed() -> (Shop, Proxy) {
    let shop = Shop::with_variables(vec![
        ("JWT_SIGNING_KEY", SECRET.to_owned()),
        ("SHOP_SETTINGS", code_blocks(PAGE, "python").remove(0)),
    ]);

    let config = shop
        .proxy()
        .env("JWT_SIGNING_KEY", SECRET)
        .env("ONCEGATE_UPSTREAM", &shop.url());
    let blocks = code_blocks(PAGE, "toml fragment");
    let file = blocks.iter().find(|block| block.contains("secret ="));
    fs::write(config.dir().join("oncegate.toml"), file.unwrap()).unwrap();

    let args = ["run", "--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0"];
    (shop, Proxy::spawn_with(&config, &args))
}

fn payment(token: &Value) -> Req {
    post("/payments", &json!({"amount": 1}))
        .key("order-1")
        .auth(token.as_str().unwrap())
}

/// Signs an access token for Alice.
fn access_token(secret: &str, expiry: u64) -> Value {
    let claims = json!({"token_type": "access", "user_id": "1", "jti": "1", "exp": expiry});
    hmac_token(&json!({"alg": "HS256"}), &claims, secret.as_bytes()).into()
}

#[test]
fn only_the_renewed_token_gets_the_lost_response() {
    let (shop, proxy) = start_as_printed();
    let send = |token: &Value| proxy.send(&payment(token));
    let alice = shop.log_in("alice");

    shop.while_slow(|| {
        let client = payment(&alice["access"]).begin(proxy.address());
        proxy.wait_until("the payment", || shop.executions() == 1);
        client.reset();
    });

    let renewed = shop.send(post("/token/refresh", &alice));
    assert_ne!(renewed["access"], alice["access"]);
    let retry = proxy.send_until_not(&payment(&renewed["access"]), "in-progress");
    assert_eq!(retry.assert_replayed(201).json()["id"], "pay_1");

    // A refresh token is another caller, whom the API refuses.
    send(&alice["refresh"]).assert_released(401);

    // The first token shows that the other two fail only by their signature and their expiry.
    send(&access_token(SECRET, now() + 300)).assert_replayed(201);
    send(&access_token("forged", now() + 300)).assert_problem(
        401,
        "caller-unknown",
        "not-executed",
    );
    send(&access_token(SECRET, now() - 300)).assert_problem(401, "caller-unknown", "not-executed");
    assert_eq!(shop.executions(), 1);

    let of_bob = send(&shop.log_in("bob")["access"]);
    assert_eq!(of_bob.assert_executed(201).json()["id"], "pay_2");
    assert_eq!(shop.executions(), 2);
}
