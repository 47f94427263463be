//! CORS: preflight requests are forwarded, and the idempotency headers are exposed to browser
//! scripts. With `[cors]`, listed origins can also send the key and read the proxy's own responses.

use crate::support::{
    client::{Req, Response},
    proxy::{Proxy, ProxyBuilder, run_cli_in},
    upstream::{Script, Upstream},
};

#[test]
fn preflight_is_always_forwarded() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.respond(
            204,
            &[("Access-Control-Allow-Origin", "https://shop.test")],
            b"",
        );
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
    proxy
        .send(&Req::new("OPTIONS", "/pay").auth("a"))
        .assert_problem(400, "key-missing", "not-executed");
}

/// Returns the lowercased names in `Access-Control-Expose-Headers`.
fn exposed_headers(response: &Response) -> Vec<String> {
    let lines = response.headers("access-control-expose-headers");
    lines
        .iter()
        .flat_map(|line| line.split(','))
        .map(|name| name.trim().to_ascii_lowercase())
        .collect()
}

#[test]
fn idempotency_headers_are_added_to_expose_headers() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        exchange.respond(
            201,
            &[
                ("Access-Control-Allow-Origin", "*"),
                ("Access-Control-Expose-Headers", "X-Total"),
            ],
            b"ok",
        );
    }));
    let proxy = Proxy::builder(&upstream).start();
    let request = Req::pay("k1").header("Origin", "https://shop.test");

    for status in ["executed", "replayed", "replayed"] {
        let response = proxy.send(&request);
        response.assert_marked(201, status);
        let mut names = exposed_headers(&response);
        names.sort();
        assert_eq!(
            names,
            ["idempotency-status", "idempotent-replayed", "x-total"]
        );
    }

    // Error responses expose them too.
    let response = proxy.send(&request.clone().body("{}"));
    response.assert_problem(422, "key-reused", "mismatch");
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

const SHOP: &str = "https://shop.test";
const OFFICE: &str = "http://office.test:3000";

fn with_cors(upstream: &Upstream) -> ProxyBuilder {
    Proxy::builder(upstream).set(
        "cors",
        r#"allow_origins = ["https://Shop.test:443", "http://office.test:3000"]"#,
    )
}

fn preflight(path: &str, origin: &str, headers: &str) -> Req {
    Req::new("OPTIONS", path)
        .header("Origin", origin)
        .header("Access-Control-Request-Method", "PATCH")
        .header("Access-Control-Request-Headers", headers)
}

/// Returns the allowed origins, and whether credentials are allowed.
fn grant(response: &Response) -> (Vec<&str>, bool) {
    (
        response.headers("access-control-allow-origin"),
        response.headers("access-control-allow-credentials") == ["true"],
    )
}

#[test]
fn problems_are_readable_by_listed_origins_only() {
    let upstream = Upstream::payments();

    upstream.stop();
    for credentials in [false, true] {
        let proxy = with_cors(&upstream)
            .set("cors", &format!("allow_credentials = {credentials}"))
            .start();
        for (request, status) in [
            (Req::pay("k"), 502),
            (Req::get("/"), 502),
            (Req::pay(""), 400),
            (Req::new("TRACE", "/"), 405),
        ] {
            let response = proxy.send(&request.clone().header("Origin", SHOP));
            assert_eq!(
                (response.status, grant(&response)),
                (status, (vec![SHOP], credentials))
            );
            assert_eq!(response.headers("vary"), ["Origin"]);
            assert!(exposed_headers(&response).contains(&"retry-after".to_owned()));
            for origin in [
                "null",
                "http://shop.test",
                "https://shop.test.evil.test",
                "http://office.test",
            ] {
                let response = proxy.send(&request.clone().header("Origin", origin));
                assert_eq!(grant(&response), (vec![], false), "{origin}");
                assert_eq!(response.headers("vary"), ["Origin"]);
            }
        }
    }
}

#[test]
fn upstream_responses_get_no_grant() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.respond(422, &[("Content-Type", "application/problem+json")], b"{}");
    }));
    let proxy = with_cors(&upstream).start();
    for request in [Req::get("/"), Req::pay("k")] {
        assert_eq!(
            grant(&proxy.send(&request.header("Origin", SHOP))),
            (vec![], false)
        );
    }
}

#[test]
fn a_replay_names_the_origin_of_the_retry() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        let headers = [
            ("Access-Control-Allow-Origin", SHOP),
            ("Access-Control-Allow-Credentials", "true"),
        ];
        exchange.respond(201, &headers, b"");
    }));
    let proxy = with_cors(&upstream).start();
    let send = |origin: &str| proxy.send(&Req::pay("k").header("Origin", origin));

    send(SHOP).assert_executed(201);
    assert_eq!(grant(send(SHOP).assert_replayed(201)), (vec![SHOP], true));
    assert_eq!(
        grant(send(OFFICE).assert_replayed(201)),
        (vec![OFFICE], false)
    );
    assert_eq!(grant(&send("https://evil.test")), (vec![SHOP], true));
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn a_denied_replay_is_readable() {
    let upstream = Upstream::payments();
    let proxy = with_cors(&upstream)
        .defaults("replay.authorize = \"GET /me\"")
        .start();
    let request = Req::pay("k").header("Origin", SHOP);

    proxy.send(&request).assert_executed(201);
    upstream.set_script(Script::on_request(|exchange| {
        exchange.respond(401, &[], b"")
    }));
    assert_eq!(
        grant(proxy.send(&request).assert_marked(401, "not-executed")),
        (vec![SHOP], false)
    );
}

#[test]
fn only_an_approved_preflight_allows_the_key_headers() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        let (status, origin) = match exchange.request.target.as_str() {
            "/refused" => (403, SHOP),
            "/failed" => (503, SHOP),
            "/office" => (204, OFFICE),
            "/any" => (200, "*"),
            _ => (204, SHOP),
        };
        let headers = [
            ("Access-Control-Allow-Origin", origin),
            ("Access-Control-Allow-Headers", "authorization"),
        ];
        exchange.respond(status, &headers, b"");
    }));
    let route =
        "name = \"pay\"\npath = \"/pay\"\nkey.sources = [\"header:X-One\", \"header:X-Two\"]";
    let proxy = with_cors(&upstream).route(route).start();

    for (path, origin, requested, forwarded, allowed) in [
        (
            "/pay",
            SHOP,
            "authorization,x-one,x-other,x-two",
            Some("authorization,x-other"),
            "authorization, x-one, x-two",
        ),
        (
            "/any",
            SHOP,
            "Idempotency-Key",
            None,
            "authorization, Idempotency-Key",
        ),
        (
            "/any",
            "https://evil.test",
            "idempotency-key",
            Some("idempotency-key"),
            "authorization",
        ),
        (
            "/pay",
            SHOP,
            "x-one,x-two,X-One,x-one",
            None,
            "authorization, x-one, x-two",
        ),
        ("/refused", SHOP, "idempotency-key", None, "authorization"),
        ("/failed", SHOP, "idempotency-key", None, "authorization"),
        ("/office", SHOP, "idempotency-key", None, "authorization"),
    ] {
        let response = proxy.send(&preflight(path, origin, requested));
        assert_eq!(
            response.headers("access-control-allow-headers"),
            [allowed],
            "{path}"
        );
        assert_eq!(
            upstream
                .last_request()
                .header("access-control-request-headers"),
            forwarded,
            "{path}"
        );
    }
}

#[test]
fn a_keyed_preflight_is_approved_without_caching_while_the_upstream_is_down() {
    let upstream = Upstream::payments();
    let proxy = with_cors(&upstream).start();

    upstream.stop();
    let response = proxy.send(&preflight("/pay", SHOP, "authorization,idempotency-key"));
    assert_eq!(
        (response.status, grant(&response)),
        (204, (vec![SHOP], false))
    );
    assert_eq!(response.headers("access-control-allow-methods"), ["PATCH"]);
    assert_eq!(
        response.headers("access-control-allow-headers"),
        ["authorization, idempotency-key"]
    );
    assert_eq!(response.headers("access-control-max-age"), ["0"]);

    assert_eq!(
        proxy.send(&preflight("/pay", SHOP, "authorization")).status,
        502
    );
    assert_eq!(
        proxy
            .send(&preflight("/pay", "https://evil.test", "idempotency-key"))
            .status,
        502
    );
}

#[test]
fn only_exact_origins_or_a_single_wildcard_can_be_configured() {
    for (line, message) in [
        ("allow_origins = ['*', 'https://shop.test']", "only entry"),
        ("allow_origins = ['https://shop.test', '*']", "only entry"),
        (
            "allow_origins = ['*']\nallow_credentials = true",
            "cannot be combined",
        ),
        ("allow_origins = ['https://*.shop.test']", "wildcard"),
        ("allow_origins = ['null']", "invalid origin"),
        ("allow_origins = ['https://shop.test/']", "invalid origin"),
        (
            "allow_origins = ['https://user@shop.test']",
            "invalid origin",
        ),
        (
            "allow_origins = ['https://shop.test:99999']",
            "invalid origin",
        ),
        ("allow_credentials = true", "requires `allow_origins`"),
    ] {
        let config = ProxyBuilder::new("http://127.0.0.1:9000").set("cors", line);
        config.write();
        let check = run_cli_in(config.dir(), &["check", "oncegate.toml"]);
        assert!(
            check.code != 0 && check.stderr.contains(message),
            "{line}: {check:?}"
        );
    }
}
