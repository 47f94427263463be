//! `Idempotency-Key` syntax and equality, and attempts to bypass `key.required`.

use crate::support::{client::Req, proxy::Proxy, upstream::Upstream};

/// Builds a POST with one raw `Idempotency-Key` header per value.
fn with_key_headers(values: &[&str]) -> Req {
    values
        .iter()
        .fold(Req::post("/pay").auth("a"), |request, value| {
            request.header("Idempotency-Key", value)
        })
}

#[test]
fn keys_ignore_quoting_and_are_case_sensitive() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();

    proxy
        .send(&with_key_headers(&["\"k1\""]))
        .assert_executed(201);
    proxy.send(&with_key_headers(&["k1"])).assert_replayed(201);
    proxy
        .send(&with_key_headers(&["  \"k1\"  "]))
        .assert_replayed(201);
    proxy.send(&with_key_headers(&["K1"])).assert_executed(201);
    proxy
        .send(&with_key_headers(&[r#""a\"b\\c""#]))
        .assert_executed(201);
    proxy
        .send(&with_key_headers(&[r#""a\"b\\c""#]))
        .assert_replayed(201);
    assert_eq!(upstream.executions_total(), 3);
}

#[test]
fn key_is_forwarded_unchanged() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();
    proxy
        .send(&with_key_headers(&[r#""a\"b c""#]))
        .assert_executed(201);
    assert_eq!(
        upstream.last_request().headers("idempotency-key"),
        [r#""a\"b c""#]
    );
}

#[test]
fn unusual_valid_keys_are_accepted() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();
    let longest = "x".repeat(255);

    let quoted_longest = format!("\"{}\"", "y".repeat(255));
    let keys = [
        "8e03978e-40d5-43e8-bc93-6894a57f9324",
        ":a/b?c=d&e",
        "?1",
        "17",
        "!#$%&'()*+-./:<=>?@[]^_`{|}~",
        "\"a, b; c\"",
        &longest,
        &quoted_longest,
    ];
    for key in keys {
        let response = proxy.send(&with_key_headers(&[key]));
        assert_eq!(
            (response.status, response.idempotency_status()),
            (201, "executed"),
            "{key:?}"
        );
        assert_eq!(
            proxy.send(&with_key_headers(&[key])).idempotency_status(),
            "replayed",
            "{key:?}"
        );
    }
    assert_eq!(upstream.executions_total(), keys.len());
}

#[test]
fn invalid_key_is_rejected() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();
    let too_long = "x".repeat(256);

    let too_long_quoted = format!("\"{}\"", "x".repeat(256));
    let cases: &[(&str, &[&str])] = &[
        ("two lines", &["k1", "k2"]),
        ("two equal lines", &["\"k1\"", "\"k1\""]),
        ("a string over two lines", &["\"foo", "bar\""]),
        ("a list", &["\"a\", \"b\""]),
        ("a bare list", &["a, b"]),
        ("an empty line", &[""]),
        ("an empty string", &["\"\""]),
        ("white space", &["   "]),
        ("256 characters", &[&too_long]),
        ("256 quoted characters", &[&too_long_quoted]),
        ("a non-ASCII byte", &["\u{ff}"]),
        ("a quoted non-ASCII byte", &["\"\u{e9}\""]),
        ("an open quote", &["\"abc"]),
        ("a closing quote", &["abc\""]),
        ("parameters", &["\"abc\";v=1"]),
        ("bare parameters", &["abc;v=1"]),
        ("a quote inside", &["a\"b"]),
        ("a backslash", &["a\\b"]),
        ("a wrong escape", &[r#""a\b""#]),
        ("a space inside", &["a b"]),
        ("a tab inside", &["\"a\tb\""]),
        ("text after the string", &["\"a\" b"]),
    ];
    for (name, values) in cases {
        let mut client = proxy.connect();
        let response = client.expect_usable(&with_key_headers(values));
        assert_eq!(
            response.summary(),
            (400, "key-invalid".to_owned(), "not-executed".to_owned()),
            "{name}"
        );
        // The rejected body was consumed, so the connection is reusable.
        client.expect_usable(&Req::get("/after"));
    }

    assert_eq!(upstream.executions("/after"), cases.len());
    assert_eq!(
        upstream.requests().len(),
        cases.len(),
        "only the follow-up requests should be forwarded"
    );
}

#[test]
fn missing_required_key_is_rejected() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .route("name = \"pay\"\npath = \"/pay\"\nmethods = [\"POST\"]\nkey = { required = true }")
        .start();

    let response = proxy.send(&Req::post("/pay").auth("a"));
    response.assert_problem(400, "key-missing", "not-executed");
    proxy.send(&Req::pay("k1")).assert_executed(201);

    // Other paths and methods need no key.
    proxy
        .send(&Req::post("/other").auth("a"))
        .assert_unmarked(201);
    proxy.send(&Req::get("/pay").auth("a")).assert_unmarked(201);
    assert_eq!(upstream.executions_total(), 3);
}

#[test]
fn equivalent_paths_cannot_bypass_required_key() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .route(
            "name = \"pay\"\npath = \"/api/pay\"\nmethods = [\"POST\"]\nkey = { required = true }",
        )
        .start();

    let equivalent_paths = [
        "/api/pay",
        "/api/pay/",
        "//api//pay",
        "/api/./pay",
        "/api/x/../pay",
        "/%61pi/p%61y",
        "/api%2Fpay",
        "/api%2fpay",
        "/api/pay;v=1",
        "/api;x/pay;y/",
        "/api/%2e/pay",
        "/api/x/%2E%2E/pay",
        "/api/pay?key=1",
        "/api/pay/.",
        "http://api.test/api/pay",
    ];
    for path in equivalent_paths {
        let response = proxy.send(&Req::post(path).auth("a"));
        assert_eq!(
            response.summary(),
            (400, "key-missing".to_owned(), "not-executed".to_owned()),
            "{path}"
        );
    }
    assert_eq!(upstream.executions_total(), 0);

    // Normalization only affects routing. The target is forwarded unchanged.
    proxy
        .send(&Req::post("//api/./p%61y;v=1").auth("a").key("k"))
        .assert_executed(201);
    assert_eq!(upstream.last_request().target, "//api/./p%61y;v=1");
}

#[test]
fn paths_are_case_sensitive_unless_ignore_case() {
    let upstream = Upstream::payments();
    let route = "name = \"pay\"\npath = \"/pay\"\nkey = { required = true }";
    let proxy = Proxy::builder(&upstream).route(route).start();

    proxy
        .send(&Req::post("/PAY").auth("a"))
        .assert_unmarked(201);

    let proxy = Proxy::builder(&upstream)
        .route(&format!("{route}\nignore_case = true"))
        .start();
    proxy
        .send(&Req::post("/PAY").auth("a"))
        .assert_problem(400, "key-missing", "not-executed");
}

#[test]
fn method_override_cannot_bypass_required_key() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .route("name = \"pay\"\npath = \"/pay\"\nmethods = [\"POST\"]\nkey = { required = true }")
        .start();

    for name in [
        "X-HTTP-Method-Override",
        "X-HTTP-Method",
        "X-Method-Override",
    ] {
        for value in ["POST", "post", " POST "] {
            let response = proxy.send(&Req::get("/pay").auth("a").header(name, value));
            assert_eq!(
                (response.status, response.problem_type().as_str()),
                (400, "request-invalid"),
                "{name}: {value}"
            );
        }
        let response = proxy.send(&Req::get("/pay").auth("a").header(name, "DELETE"));
        assert_eq!(response.status, 201, "{name}: DELETE");
    }
    assert_eq!(upstream.executions_total(), 3);
}

#[test]
fn method_override_across_routes_is_rejected() {
    let upstream = Upstream::payments();

    let route = "name = \"change\"\npath = \"/pay\"\nmethods = [\"PATCH\"]\nmode = \"enforce\"\n\
         key = { required = true }";
    for mode in ["enforce", "shadow", "off"] {
        let proxy = Proxy::builder(&upstream)
            .defaults(&format!("mode = \"{mode}\""))
            .route(route)
            .start();
        for request in [
            Req::pay("k1"),
            Req::pay("a,b"),
            Req::pay("k1").without("Idempotency-Key"),
        ] {
            let response = proxy.send(&request.header("X-HTTP-Method-Override", "PATCH"));
            assert_eq!(response.status, 400, "{mode}: {response:?}");
        }
    }
    assert_eq!(upstream.requests().len(), 0);

    // An override is allowed if the same route protects both methods.
    let both = "name = \"pay\"\npath = \"/pay\"\nkey = { required = true }";
    let proxy = Proxy::builder(&upstream).route(both).start();
    proxy
        .send(&Req::pay("k1").header("X-HTTP-Method-Override", "PATCH"))
        .assert_executed(201);
}

#[test]
fn method_case_cannot_bypass_required_key() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .route("name = \"pay\"\npath = \"/pay\"\nkey = { required = true }")
        .start();
    for method in ["post", "Patch"] {
        proxy
            .send(&Req::new(method, "/pay").auth("a"))
            .assert_problem(400, "key-missing", "not-executed");
    }
    assert_eq!(upstream.requests().len(), 0);
}

#[test]
fn request_without_host_is_routed_by_upstream_host() {
    let upstream = Upstream::payments();
    let route = "name = \"pay\"\npath = \"/pay\"\nhost = \"127.0.0.1\"\nkey = { required = true }";
    let proxy = Proxy::builder(&upstream).route(route).start();
    for head in ["POST /pay HTTP/1.1\r\nHost:\r\n", "POST /pay HTTP/1.0\r\n"] {
        let mut client = proxy.send_raw(format!("{head}Content-Length: 0\r\n\r\n"));
        client
            .response()
            .assert_problem(400, "key-missing", "not-executed");
    }
    assert_eq!(upstream.requests().len(), 0);
}

#[test]
fn connection_header_listing_key_or_credentials_is_rejected() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();

    let options = [
        "close, Idempotency-Key",
        "idempotency-key",
        "keep-alive, AUTHORIZATION",
        "X-API-Key",
        "Host",
        "Content-Length",
        "x, \u{ff}, content-length",
        "Transfer-Encoding",
    ];
    for value in options {
        let response = proxy.send(&Req::pay("k1").header("Connection", value));
        assert_eq!(
            response.summary(),
            (400, "request-invalid".to_owned(), "not-executed".to_owned()),
            "{value}"
        );
    }

    let two_lines = Req::pay("k1")
        .header("Connection", "keep-alive")
        .header("Connection", "Idempotency-Key");
    proxy
        .send(&two_lines)
        .assert_problem(400, "request-invalid", "not-executed");
    assert_eq!(upstream.requests().len(), 0);
}

#[test]
fn key_header_is_configurable() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .defaults("key = { header = \"X-Request-Key\" }")
        .start();
    let request = Req::post("/pay").auth("a").header("x-request-key", "k1");
    proxy.send(&request).assert_executed(201);
    proxy.send(&request).assert_replayed(201);
    // `Idempotency-Key` is then an ordinary header.
    proxy.send(&Req::pay("k9")).assert_unmarked(201);
    proxy.send(&Req::pay("k9")).assert_unmarked(201);
    assert_eq!(upstream.executions("k9"), 2);
}

#[test]
fn key_length_and_pattern_are_enforced() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .defaults("key = { max_length = 8, pattern = \"[0-9a-f]+\" }")
        .start();

    proxy
        .send(&with_key_headers(&["\"00ff\""]))
        .assert_executed(201);
    proxy
        .send(&with_key_headers(&["12345678"]))
        .assert_executed(201);

    for key in ["123456789", "xyz", "00ffx", "x00ff", "00FF"] {
        let response = proxy.send(&with_key_headers(&[key]));
        assert_eq!(
            response.summary(),
            (400, "key-invalid".to_owned(), "not-executed".to_owned()),
            "{key}"
        );
    }
}
