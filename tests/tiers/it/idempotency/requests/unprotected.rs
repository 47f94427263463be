//! Requests without idempotency protection are forwarded unchanged.

use crate::support::{
    client::Req,
    proxy::Proxy,
    upstream::{Script, Upstream},
};

#[test]
fn unlisted_methods_are_forwarded_with_their_key() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();

    for method in [
        "GET", "HEAD", "OPTIONS", "PUT", "DELETE", "QUERY", "PROPFIND",
    ] {
        let request = Req::new(method, "/x").auth("a").key(method);
        for _ in 0..2 {
            let response = proxy.send(&request);
            assert_eq!(
                (response.status, response.idempotency_status()),
                (201, ""),
                "{method}"
            );
            assert!(!response.has_header("idempotent-replayed"));
        }
        assert_eq!(upstream.executions(method), 2, "{method}");
    }
}

#[test]
fn post_without_key_always_executes() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();
    for _ in 0..3 {
        proxy
            .send(&Req::post("/pay").auth("a"))
            .assert_unmarked(201);
    }
    assert_eq!(upstream.executions("/pay"), 3);
}

#[test]
fn listed_methods_are_protected() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .defaults("methods = [\"PUT\", \"DELETE\"]")
        .start();
    for method in ["PUT", "DELETE"] {
        let request = Req::new(method, "/x").auth("a").key(method).body("x");
        proxy.send(&request).assert_executed(201);
        proxy.send(&request).assert_replayed(201);
    }
    proxy.send(&Req::pay("post")).assert_unmarked(201);
}

#[test]
fn mode_off_leaves_headers_unchanged() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        let headers = [
            ("Idempotency-Status", "mine"),
            ("Idempotent-Replayed", "true"),
        ];
        exchange.respond(201, &headers, b"x");
    }));
    let proxy = Proxy::builder(&upstream).defaults("mode = \"off\"").start();

    for _ in 0..2 {
        let response = proxy.send(&Req::pay("k1"));
        assert_eq!(response.headers("idempotency-status"), ["mine"]);
        assert_eq!(response.headers("idempotent-replayed"), ["true"]);
    }

    proxy.send(&Req::pay("\u{e9}")).assert_marked(201, "mine");
    assert_eq!(upstream.executions("k1"), 2);
}

#[test]
fn grpc_is_forwarded_unless_a_key_is_required() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .route("name = \"pay\"\npath = \"/required\"\nkey = { required = true }")
        .start();

    for content_type in [
        "application/grpc",
        "application/grpc+proto",
        "Application/gRPC-Web",
        "application/grpc-web+proto",
    ] {
        let request = |path: &str| {
            Req::new("POST", path)
                .auth("a")
                .key("k1")
                .header("Content-Type", content_type)
                .body("x")
        };
        proxy.send(&request("/svc/Method")).assert_unmarked(201);
        proxy.send(&request("/svc/Method")).assert_unmarked(201);

        let rejected = proxy.send(&request("/required"));
        assert_eq!(
            (rejected.status, rejected.problem_type().as_str()),
            (400, "request-invalid"),
            "{content_type}"
        );
    }
    assert_eq!(upstream.executions("k1"), 8);
}
