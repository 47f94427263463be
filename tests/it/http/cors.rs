//! CORS: preflight requests are forwarded, and the idempotency headers are exposed to browser scripts.

use crate::support::{
    client::Req,
    proxy::Proxy,
    upstream::{Script, Upstream},
};

#[test]
fn preflight_is_always_forwarded() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.respond(204, &[("Access-Control-Allow-Origin", "https://shop.test")], b"");
    }));
    let proxy = Proxy::builder(&upstream)
        .defaults("methods = [\"OPTIONS\", \"POST\"]")
        .defaults("key = { required = true }")
        .start();
    let preflight = Req::new("OPTIONS", "/pay")
        .header("Origin", "https://shop.test")
        .header("Access-Control-Request-Method", "POST")
        .header("Access-Control-Request-Headers", "idempotency-key");
    let response = proxy.send(&preflight);
    assert_eq!((response.status, response.idempotency_status()), (204, ""));
    assert_eq!(upstream.last_request().method, "OPTIONS");
    // An OPTIONS request that is not a preflight still needs a key.
    proxy.send(&Req::new("OPTIONS", "/pay").auth("a")).expect(400, "key-missing", "not-executed");
}

/// Returns the lowercased names in `Access-Control-Expose-Headers`.
fn exposed_headers(response: &crate::support::client::Response) -> Vec<String> {
    let lines = response.headers("access-control-expose-headers");
    lines.iter().flat_map(|line| line.split(',')).map(|name| name.trim().to_ascii_lowercase()).collect()
}

#[test]
fn idempotency_headers_are_added_to_expose_headers() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        exchange.respond(
            201,
            &[("Access-Control-Allow-Origin", "*"), ("Access-Control-Expose-Headers", "X-Total")],
            b"ok",
        );
    }));
    let proxy = Proxy::builder(&upstream).start();
    let request = Req::pay("k1").header("Origin", "https://shop.test");
    for status in ["executed", "replayed", "replayed"] {
        let response = proxy.send(&request);
        response.expect(201, "", status);
        let mut names = exposed_headers(&response);
        names.sort();
        assert_eq!(names, ["idempotency-status", "idempotent-replayed", "x-total"]);
    }
    // Error responses expose them too.
    let response = proxy.send(&request.clone().body("{}"));
    response.expect(422, "key-reused", "mismatch");
    assert!(exposed_headers(&response).contains(&"idempotency-status".to_owned()));
    // Nothing is added if the request has no `Origin`.
    let response = proxy.send(&Req::pay("k1"));
    assert_eq!(exposed_headers(&response), ["x-total"]);
    let response = proxy.send(&Req::pay("k2"));
    assert_eq!(exposed_headers(&response), ["x-total"]);
    // Responses to unprotected requests are unchanged.
    let response = proxy.send(&Req::get("/").header("Origin", "https://shop.test"));
    assert_eq!(exposed_headers(&response), ["x-total"]);
}
