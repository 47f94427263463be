//! A retry in which a tenant or credential header differs is neither replayed nor executed.

use super::assert_compared;
use crate::support::{
    client::Req,
    probe::{by_method, lose_response, with_probe},
    proxy::Proxy,
    upstream::Upstream,
};

#[test]
fn problem_has_the_id_of_the_existing_record() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();

    proxy
        .send(&Req::pay("k1").header("X-Tenant-Id", "A"))
        .assert_executed(201);

    let other = Req::pay("k1").header("X-Tenant-Id", "B");
    let problem = proxy
        .send(&other)
        .assert_problem(409, "caller-changed", "mismatch")
        .json();
    assert_eq!(
        problem["record_id"],
        upstream
            .last_request()
            .header("idempotency-record-id")
            .unwrap()
    );
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn common_headers_are_compared() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .defaults("anonymous = \"share\"")
        .route("name = \"all\"\npath = \"/all\"\nscope = []")
        .route("name = \"app\"\npath = \"/app\"\nscope = [\"header:X-App\"]")
        .start();

    assert_compared(&proxy, &Req::pay("k1"), "Stripe-Account");
    assert_compared(&proxy, &Req::pay("k2"), "X_API_Key");
    assert_compared(&proxy, &Req::post("/pay").key("k3"), "Private-Token");
    assert_compared(&proxy, &Req::post("/all").key("k4"), "X-Tenant-Id");
    assert_compared(
        &proxy,
        &Req::post("/app").key("k5").header("X-App", "a"),
        "Authorization",
    );

    let hidden = Req::pay("k6")
        .header("Stripe-Account", "A")
        .header("Connection", "Stripe-Account");
    proxy
        .send(&hidden)
        .assert_problem(400, "request-invalid", "not-executed");
    assert_eq!(upstream.executions_total(), 5);
}

#[test]
fn tenant_on_another_forwarded_host_gets_no_replay() {
    for scope in ["", "'header:Authorization'", "'trusted-header:X-User'"] {
        let upstream = Upstream::payments();
        let proxy = Proxy::builder(&upstream)
            .set("server", "trusted_proxies = ['127.0.0.0/8']")
            .defaults(&format!("scope = [{scope}]"))
            .start();

        for (name, first, retry, other) in [
            ("X-Forwarded-Host", "a.test", "a.test", "b.test"),
            (
                "Forwarded",
                "for=_1;host=a",
                "for=_2;host=a",
                "for=_1;host=b",
            ),
        ] {
            let with = |value| Req::pay(name).header("X-User", "1").header(name, value);

            proxy.send(&with(first)).assert_executed(201);
            proxy
                .send(&with(other))
                .assert_problem(409, "caller-changed", "mismatch");
            proxy
                .send(&with(first).header("Connection", name))
                .assert_problem(400, "request-invalid", "not-executed");
            proxy.send(&with(retry)).assert_replayed(201);
        }
        assert_eq!(upstream.executions_total(), 2);
    }
}

#[test]
fn retry_with_a_missing_or_new_signature_gets_no_replay() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .route("name = 'hook'\npath = '/hook'\nscope = []")
        .start();

    for name in ["X-Signature", "X-Hub-Signature-256", "API-Sign", "X-WSSE"] {
        assert_compared(
            &proxy,
            &Req::post("/pay").key(name).header("X-API-Key", "pk"),
            name,
        );
        assert_eq!(upstream.executions(name), 1);
    }

    // `scope = []` ignores credentials, so that a webhook can be signed anew for each delivery.
    for (signature, status) in [("one", "executed"), ("two", "replayed")] {
        proxy
            .send(
                &Req::post("/hook")
                    .key("event")
                    .header("X-Signature", signature),
            )
            .assert_marked(201, status);
    }
    assert_eq!(upstream.executions("event"), 1);
}

#[test]
fn order_and_per_request_headers_are_ignored() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .defaults("key = { header = \"X-Client-Token\" }")
        .start();

    let attempt = |value: &str| {
        let names = [
            "X-Client-Token",
            "X-Request-Id",
            "X-CSRF-Token",
            "X-Signature-Nonce",
        ];
        names
            .iter()
            .fold(Req::post("/pay").auth("a"), |request, name| {
                request.header(name, value)
            })
    };

    proxy
        .send(&attempt("k").header("X-Org", "o").header("X-Team", "t"))
        .assert_executed(201);
    proxy
        .send(&attempt("\"k\"").header("X-Team", "t").header("X-Org", "o"))
        .assert_replayed(201);
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn settings_override_the_rule() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .defaults("scope = [\"header:Authorization\", \"header:Stripe-Account\"]")
        .defaults("caller_headers = { include = [\"X-Ledger\"], exclude = [\"X-Session-Id\"] }")
        .start();

    assert_compared(&proxy, &Req::pay("k1"), "X-Ledger");
    for (key, name, second) in [
        ("k2", "X-Session-Id", "replayed"),
        ("k3", "Stripe-Account", "executed"),
    ] {
        proxy
            .send(&Req::pay(key).header(name, "A"))
            .assert_executed(201);
        proxy
            .send(&Req::pay(key).header(name, "B"))
            .assert_marked(201, second);
    }
    assert_eq!(
        ["k1", "k2", "k3"].map(|key| upstream.executions(key)),
        [1, 1, 2]
    );
}

#[test]
fn other_tenant_cannot_wait_for_the_response() {
    let (upstream, latch) = Upstream::with_latch();
    let proxy = Proxy::builder(&upstream)
        .defaults("in_flight = \"wait\"")
        .start();

    let mut first = Req::pay("k1").begin(proxy.address());
    upstream.wait_requests(1);
    proxy
        .send(&Req::pay("k1").header("Stripe-Account", "B"))
        .assert_problem(409, "caller-changed", "mismatch");

    latch.open();
    first.response().assert_executed(201);
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn probe_asks_about_the_same_tenant() {
    let upstream = Upstream::start(by_method(lose_response, |exchange| {
        let status = if exchange.request.headers("stripe-account") == ["A"] {
            200
        } else {
            404
        };
        exchange.respond(status, &[], b"{}");
    }));
    let proxy = with_probe(Proxy::builder(&upstream), "0s").start();
    let request = Req::pay("k1").header("Stripe-Account", "A");

    proxy
        .send(&request)
        .assert_problem(502, "outcome-unknown", "unknown");
    proxy.send(&request).assert_replayed(200);
    assert_eq!(upstream.executions("k1"), 1);
}
