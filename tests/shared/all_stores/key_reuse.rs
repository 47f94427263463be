//! Reusing a key for a different request is rejected in every record state.

use crate::support::{
    backend::{Backend, each_store},
    client::Req,
    upstream::{Script, Upstream},
};

each_store! {
    reused_key_is_422_in_every_state => every_state;
}

/// Returns requests that each differ from `Req::pay(key)` in one fingerprinted part.
fn differing_requests(key: &str) -> Vec<(&'static str, Req)> {
    let same = || {
        Req::new("POST", "/pay")
            .auth("a")
            .key(key)
            .header("Content-Type", "application/json")
    };
    let body = r#"{"amount":1}"#;
    vec![
        ("body", Req::pay(key).body(r#"{"amount":2}"#)),
        (
            "another spelling of the number",
            Req::pay(key).body(r#"{"amount":1.0}"#),
        ),
        ("empty body", Req::pay(key).body("")),
        ("path", Req::post("/pay2").auth("a").key(key)),
        ("look-alike path", Req::post("//pay").auth("a").key(key)),
        ("query", Req::post("/pay?x=1").auth("a").key(key)),
        ("empty query", Req::post("/pay?").auth("a").key(key)),
        (
            "method",
            Req::new("PATCH", "/pay")
                .auth("a")
                .key(key)
                .header("Content-Type", "application/json")
                .body(body),
        ),
        ("authority", Req::pay(key).host("other.test")),
        (
            "content type",
            Req::new("POST", "/pay")
                .auth("a")
                .key(key)
                .header("Content-Type", "text/json")
                .body(body),
        ),
        (
            "no content type",
            Req::new("POST", "/pay").auth("a").key(key).body(body),
        ),
        (
            "content coding",
            same().header("Content-Encoding", "br").body(body),
        ),
        (
            "X-HTTP-Method-Override",
            same().header("X-HTTP-Method-Override", "DELETE").body(body),
        ),
        (
            "X-HTTP-Method",
            same().header("X-HTTP-Method", "DELETE").body(body),
        ),
        (
            "X-Method-Override",
            same().header("X-Method-Override", "DELETE").body(body),
        ),
    ]
}

fn every_state(backend: &Backend) {
    let (upstream, latch) = Upstream::with_latch();
    let proxy = backend.proxy(&upstream).start();

    // In flight.
    let mut client = Req::pay("k1").begin(proxy.address());
    upstream.wait_requests(1);
    for (name, other) in differing_requests("k1") {
        let response = proxy.send(&other);
        assert_eq!(
            response.summary(),
            (422, "key-reused".to_owned(), "mismatch".to_owned()),
            "{name}, in flight"
        );
    }
    proxy
        .send(&Req::pay("k1"))
        .assert_problem(409, "in-progress", "in-progress");

    // Completed.
    latch.open();
    client.response().assert_executed(201);
    for (name, other) in differing_requests("k1") {
        let response = proxy.send(&other);
        assert_eq!(
            response.summary(),
            (422, "key-reused".to_owned(), "mismatch".to_owned()),
            "{name}, completed"
        );
    }
    proxy.send(&Req::pay("k1")).assert_replayed(201);

    // Unknown.
    upstream.set_script(Script::on_request(|exchange| {
        exchange.execute();
        exchange.close();
    }));
    proxy
        .send(&Req::pay("k2"))
        .assert_problem(502, "outcome-unknown", "unknown");
    for (name, other) in differing_requests("k2") {
        let response = proxy.send(&other);
        assert_eq!(
            response.summary(),
            (422, "key-reused".to_owned(), "mismatch".to_owned()),
            "{name}, unknown"
        );
    }
    assert_eq!(upstream.executions_total(), 2);
}
