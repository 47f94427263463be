//! A Digest client sends its first request without credentials, and needs the upstream's 401 in
//! response.

use crate::support::{
    client::Req,
    proxy::Proxy,
    upstream::{Script, Upstream},
};

const CHALLENGE: &str = r#"Basic realm="api", Digest realm="api", nonce="fresh""#;

/// Starts an upstream that requires Digest authentication.
fn digest_upstream() -> Upstream {
    Upstream::start(Script::on_request(|exchange| {
        if exchange
            .request
            .header("authorization")
            .is_some_and(|value| value.contains("fresh"))
        {
            exchange.pay();
        } else {
            exchange.respond(401, &[("WWW-Authenticate", CHALLENGE)], b"log in");
        }
    }))
}

fn anonymous() -> Req {
    Req::post("/api/pay?a=1").key("k1")
}

fn assert_handshake(proxy: &Proxy, first: &Req) {
    let answer = |nonce: &str| {
        anonymous().header(
            "Authorization",
            &format!("Digest username=a, nonce={nonce}"),
        )
    };
    let assert_challenged = |request: &Req| {
        let response = proxy.send(request);
        assert_eq!(
            (response.status, response.header("www-authenticate")),
            (401, Some(CHALLENGE))
        );
    };
    assert_challenged(first);
    assert_challenged(&answer("stale"));
    proxy.send(&answer("fresh1")).assert_executed(201);
    assert_challenged(first);
    proxy
        .send(&answer("fresh2"))
        .assert_problem(409, "caller-changed", "mismatch");
}

#[test]
fn shared_anonymous_caller_obtains_the_challenge() {
    let upstream = digest_upstream();
    let proxy = Proxy::builder(&upstream)
        .defaults("anonymous = \"share\"")
        .start();
    assert_handshake(&proxy, &anonymous());
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn rejected_anonymous_request_causes_no_upstream_request() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();

    // curl starts Digest authentication with a `Content-Type` and an empty body.
    for request in [
        anonymous(),
        Req::post("/orders/7/capture").key("k1").body(""),
    ] {
        proxy
            .send(&request)
            .assert_problem(400, "caller-unknown", "not-executed");
    }
    assert_eq!(upstream.requests().len(), 0);
}
