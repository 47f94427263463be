//! The error for a correctly signed JWT names the claim that has the wrong type.

use serde_json::{Value, json};

use super::{jwt_proxy, show_record};
use crate::support::{
    client::Req,
    jwt::{AUDIENCE, ISSUER, Signer, claims_with, hmac_token, jwks},
    proxy::{Proxy, run_cli_in},
    upstream::Upstream,
};

#[track_caller]
fn assert_rejected(proxy: &Proxy, request: Req, expected: &str) {
    let response = proxy.send(&request);
    response.assert_problem(401, "caller-unknown", "not-executed");
    assert!(response.text().contains(expected), "{response:?}");
}

fn assert_registered_claims_are_named(proxy: &Proxy, sign: impl Fn(&Value) -> String) {
    for (name, value) in [
        ("sub", json!({"id": 7})),
        ("sub", json!(["alice"])),
        ("sub", json!(true)),
        ("sub", json!(1.5)),
        ("iss", json!(7)),
        ("iss", json!([ISSUER])),
        ("aud", json!({"name": AUDIENCE})),
        ("aud", json!([AUDIENCE, 7])),
        ("exp", json!("9999999999")),
        ("exp", json!({"at": 1})),
        ("exp", json!(0)),
        ("nbf", json!("0")),
        ("nbf", json!([0])),
        ("nbf", json!(-1)),
    ] {
        let token = sign(&claims_with("alice", name, value));
        let expected = format!("its {name} claim is");
        assert_rejected(proxy, Req::pay("k1").auth(&token), &expected);
    }
}

#[test]
fn registered_claim_is_named_with_a_jwks() {
    let (upstream, signer) = (Upstream::payments(), Signer::es256("k"));
    let proxy = jwt_proxy(&upstream, &jwks(&[&signer])).start();

    assert_registered_claims_are_named(&proxy, |claims| signer.token(claims));

    let untrusted = Signer::es256("k").token(&claims_with("alice", "sub", json!({"id": 7})));
    assert_rejected(&proxy, Req::pay("k1").auth(&untrusted), "trusted key");
    assert_eq!(upstream.executions_total(), 0);
}

#[test]
fn registered_claim_is_named_with_a_secret() {
    const SECRET: &str = "a secret that has more than 32 bytes";
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .defaults("scope = ['jwt:sub']")
        .set("jwt", &format!("secret = {SECRET:?}"))
        .set("jwt", &format!("audience = [{AUDIENCE:?}]"))
        .start();

    assert_registered_claims_are_named(&proxy, |claims| {
        hmac_token(&json!({"alg": "HS256"}), claims, SECRET.as_bytes())
    });
    assert_eq!(upstream.executions_total(), 0);
}

#[test]
fn claim_in_scope_is_named_by_the_proxy_and_the_commands() {
    let (upstream, signer) = (Upstream::payments(), Signer::es256("k"));
    let builder = jwt_proxy(&upstream, &jwks(&[&signer]))
        .route("name = 'shop'\npath = '/shop'\nscope = ['jwt:tenant']");
    let proxy = builder.start();
    let token = signer.token(&claims_with("alice", "tenant", json!({"id": 7})));

    let request = Req::post("/shop").key("k1").auth(&token);
    assert_rejected(&proxy, request, "its tenant claim is");
    assert_eq!(upstream.executions_total(), 0);

    let header = format!("Authorization: Bearer {token}");
    let key = "Idempotency-Key: k1";
    let explained = run_cli_in(
        builder.dir(),
        &["explain", "POST", "/shop", "-H", key, "-H", &header],
    );
    assert!(
        explained.stdout.contains("tenant claim is"),
        "{explained:?}"
    );

    let shown = show_record(&proxy, &["--route", "shop", "--caller", &header]);
    assert!(shown.stderr.contains("(tenant)"), "{shown:?}");
}
