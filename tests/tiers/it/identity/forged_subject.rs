//! A stranger who forges Alice's JWT subject can block her predictable key. Each documented remedy
//! prevents that.

use crate::support::{
    client::{Req, Response},
    jwt::{Signer, claims, jwks, unsigned},
    proxy::{Proxy, ProxyBuilder},
    upstream::{Script, Upstream},
};

const GUESSED_KEY: &str = "order-1001";

/// Sends the forgery, then Alice's payment with `key` twice. Returns the three responses and the
/// number of executions.
fn attack(
    configure: impl FnOnce(ProxyBuilder) -> ProxyBuilder,
    key: &str,
) -> ([Response; 3], usize) {
    let signer = Signer::es256("k1");
    let token = signer.token(&claims("alice"));
    let authorization = format!("Bearer {token}");
    // Like many frameworks, this API parses the body before it authenticates.
    let upstream = Upstream::start(Script::on_request(move |exchange| {
        if exchange.request.body.bytes == b"{" {
            exchange.respond(400, &[], b"invalid JSON");
        } else if exchange.request.header("authorization") != Some(authorization.as_str()) {
            exchange.respond(401, &[], b"");
        } else if exchange.request.target == "/me" {
            exchange.respond(200, &[("X-User", "alice")], b"");
        } else {
            exchange.pay();
        }
    }));
    let builder = Proxy::builder(&upstream);
    std::fs::write(builder.dir().join("jwks.json"), jwks(&[&signer])).unwrap();
    let proxy = configure(builder).start();
    let forged = unsigned(r#"{"alg":"none"}"#, &claims("alice").to_string()) + ".";
    let forgery = Req::post("/pay").auth(&forged).key(GUESSED_KEY).body("{");
    let payment = Req::post("/pay").auth(&token).key(key).body("{}");
    (
        [&forgery, &payment, &payment].map(|request| proxy.send(request)),
        upstream.executions_total(),
    )
}

#[track_caller]
fn expect_paid(
    ([forgery, payment, retry], executions): ([Response; 3], usize),
    forgery_status: u16,
) {
    payment.assert_executed(201);
    retry.assert_replayed(201);
    assert_eq!((forgery.status, executions), (forgery_status, 1));
}

#[test]
fn default_scope_lets_a_forgery_block_a_predictable_key() {
    let ([forgery, payment, _], executions) = attack(|builder| builder, GUESSED_KEY);
    forgery.assert_executed(400);
    payment.assert_problem(409, "caller-changed", "mismatch");
    assert_eq!(executions, 0);
}

#[test]
fn random_key_is_not_blocked() {
    expect_paid(
        attack(|builder| builder, "8e03978e-40d5-43e8-bc93-6894a57f9324"),
        400,
    );
}

#[test]
fn verified_jwt_refuses_the_forgery() {
    let verify = |builder: ProxyBuilder| {
        builder
            .defaults("scope = ['jwt:sub']")
            .set("jwt", "jwks = 'file:jwks.json'")
    };
    expect_paid(attack(verify, GUESSED_KEY), 401);
}

#[test]
fn forward_auth_refuses_the_forgery() {
    let lookup = "forward_auth = { request = 'GET /me', identity = 'header:X-User' }";

    expect_paid(
        attack(
            |builder| {
                builder
                    .defaults("scope = ['forward-auth']")
                    .defaults(lookup)
            },
            GUESSED_KEY,
        ),
        401,
    );
}
