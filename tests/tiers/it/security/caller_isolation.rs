//! Attempts to read or block another caller's records with crafted identities, guessed keys or
//! forged tokens.

use std::collections::BTreeSet;

use crate::support::{
    client::Req,
    proxy::Proxy,
    upstream::{Script, Upstream},
};

#[test]
fn ambiguous_caller_and_key_combinations_do_not_collide() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .defaults("scope = [\"header:X-User\", \"header:X-Tenant\"]")
        .start();

    // (user, tenant, key) triples that would collide if they were concatenated, decoded or
    // normalized.
    let pairs = [
        ("a", "b", "c:d"),
        ("a", "b:c", "d"),
        ("a:b", "c", "d"),
        ("a:b:c", "", "d"),
        ("", "a:b:c", "d"),
        ("a", "bc", "d"),
        ("ab", "c", "d"),
        ("a", "b", "cd"),
        ("a%3Ab", "c", "d"),
        ("A:b", "c", "d"),
        ("\u{e9}", "c", "d"),
        ("e", "c", "d"),
    ];
    let mut bodies = BTreeSet::new();
    for (index, (user, tenant, key)) in pairs.into_iter().enumerate() {
        let request = Req::post("/pay")
            .header("X-User", user)
            .header("X-Tenant", tenant)
            .key(key);
        let request = request.header("X-Pair", &index.to_string());
        let first = proxy.send(&request);
        first.assert_executed(201);
        bodies.insert(index);
        proxy.send(&request).assert_replayed(201);
    }
    assert_eq!((bodies.len(), upstream.executions_total()), (12, 12));
}

#[test]
fn guessing_keys_does_not_reveal_other_callers_responses() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        let owner = exchange
            .request
            .header("authorization")
            .unwrap_or_default()
            .to_owned();
        exchange.respond(201, &[], owner.as_bytes());
    }));
    let proxy = Proxy::builder(&upstream).start();

    for key in 0..200 {
        proxy
            .send(&Req::pay(&key.to_string()).auth("victim"))
            .assert_executed(201);
    }

    for key in 0..250 {
        let response = proxy.send(&Req::pay(&key.to_string()).auth("attacker"));
        response.assert_executed(201);
        assert_eq!(response.text(), "Bearer attacker", "key {key}");
    }
    assert_eq!(upstream.executions_total(), 450);
}

#[test]
fn forged_token_for_same_subject_gets_no_replay() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        exchange.respond(201, &[("X-Account", "victims-iban")], b"victims-secret");
    }));
    let proxy = Proxy::builder(&upstream).start();
    use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD};
    let part = |json: &str| BASE64_URL_SAFE_NO_PAD.encode(json);
    let claims = part(r#"{"iss":"idp","sub":"victim","aud":"api","exp":4000000000}"#);

    let victim = format!(
        "{}.{claims}.{}",
        part(r#"{"alg":"ES256"}"#),
        part("signature")
    );
    proxy
        .send(&Req::pay("k1").auth(&victim))
        .assert_executed(201);

    let expired = part(r#"{"iss":"idp","sub":"victim","aud":"api","exp":1}"#);
    let audience = part(r#"{"iss":"idp","sub":"victim","aud":"other","exp":4000000000}"#);
    let head = part(r#"{"alg":"ES256"}"#);
    for forged in [
        format!("{}.{claims}.", part(r#"{"alg":"none"}"#)),
        format!("{head}.{claims}."),
        format!("{head}.{claims}.{}", part("another signature")),
        format!(
            "{}.{claims}.{}",
            part(r#"{"alg":"HS256"}"#),
            part("signature")
        ),
        format!("{head}.{expired}.{}", part("signature")),
        format!("{head}.{audience}.{}", part("signature")),
    ] {
        let response = proxy.send(&Req::pay("k1").auth(&forged));
        response.assert_problem(409, "caller-changed", "mismatch");
        assert!(
            !response.text().contains("victims") && !response.has_header("x-account"),
            "{response:?}"
        );
    }
    assert_eq!(upstream.executions("k1"), 1);
}

#[test]
fn rejected_credentials_do_not_reserve_the_key() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        if exchange.request.header("authorization") == Some("Bearer right") {
            exchange.pay();
        } else {
            exchange.respond(401, &[("WWW-Authenticate", "Bearer")], b"no");
        }
    }));
    // With a shared scope, the attacker and the victim address the same record.
    let proxy = Proxy::builder(&upstream).defaults("scope = []").start();

    for _ in 0..3 {
        proxy
            .send(&Req::pay("k1").auth("wrong"))
            .assert_released(401);
    }

    proxy
        .send(&Req::pay("k1").auth("right"))
        .assert_executed(201);
    assert_eq!(upstream.executions("k1"), 1);
}

#[test]
fn host_variations_never_execute_twice() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();

    proxy
        .send(&Req::pay("k1").host("api.test"))
        .assert_executed(201);
    for same in ["API.test", "api.test:80", "api.test:443", "api.test:"] {
        proxy.send(&Req::pay("k1").host(same)).assert_replayed(201);
    }
    for other in ["api.test:8080", "api.test.", "evil.test"] {
        proxy
            .send(&Req::pay("k1").host(other))
            .assert_problem(422, "key-reused", "mismatch");
    }
    assert_eq!(upstream.executions("k1"), 1);
}
