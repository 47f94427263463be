//! An ID that contains `%2F` keeps the protection of its route.

use crate::support::{
    client::Req,
    proxy::{Proxy, ProxyBuilder, run_cli_in},
    shadow::send_and_count,
    upstream::Upstream,
};

const REFUNDS: &str = "name = 'pay'\npath = '/payments/{id}/refunds'\nmethods = ['POST']";

fn with_catch_all(upstream: &Upstream, settings: &str, catch_all_mode: &str) -> ProxyBuilder {
    Proxy::builder(upstream)
        .route(&format!("{REFUNDS}\n{settings}"))
        .route(&format!(
            "name = 'rest'\npath = '/{{*rest}}'\nmode = '{catch_all_mode}'"
        ))
}

fn refund() -> Req {
    Req::post("/payments/a%2Fb/refunds?id=k1").auth("a")
}

fn settings_and_requests() -> [(&'static str, Req); 5] {
    let with_body = refund().body(r#"{"id":"k1"}"#);

    [
        ("", refund().key("k1")),
        ("key.sources = ['query:id']", refund()),
        ("key.sources = ['request-hash']", refund()),
        ("key.sources = ['json:/id']", with_body.clone()),
        ("when = ['json:/id=k1']", with_body.key("k1")),
    ]
}

#[test]
fn optional_key_from_any_source_is_enforced() {
    for (settings, request) in settings_and_requests() {
        let upstream = Upstream::payments();
        let shadowing_defaults = Proxy::builder(&upstream)
            .defaults("mode = 'shadow'")
            .route(&format!("{REFUNDS}\nmode = 'enforce'\n{settings}"));

        for builder in [
            with_catch_all(&upstream, settings, "off"),
            with_catch_all(&upstream, settings, "shadow"),
            shadowing_defaults,
        ] {
            let proxy = builder.start();
            proxy.send(&request).assert_executed(201);
            proxy.send(&request).assert_replayed(201);
        }

        assert_eq!(upstream.executions_total(), 3, "{settings}");
    }
}

#[test]
fn optional_key_from_any_source_is_shadowed() {
    for (settings, request) in settings_and_requests() {
        let upstream = Upstream::payments();
        let proxy =
            with_catch_all(&upstream, &format!("mode = 'shadow'\n{settings}"), "off").start();

        let (_, stats) = send_and_count(&proxy, &request);

        assert_eq!(stats["would_execute"], 1, "{settings}");
        assert_eq!(upstream.executions_total(), 1);
    }
}

#[test]
fn request_without_a_key_is_forwarded() {
    for (settings, catch_all_mode, request) in [
        ("", "off", refund()),
        ("key.sources = ['json:/id']", "off", refund()),
        ("key.sources = ['json:/id']", "shadow", refund().key("k1")),
    ] {
        let upstream = Upstream::payments();
        let proxy = with_catch_all(&upstream, settings, catch_all_mode).start();

        proxy.send(&request).assert_unmarked(201);

        assert_eq!(upstream.executions_total(), 1);
    }
}

#[test]
fn enforcing_defaults_take_a_request_from_a_route_that_is_off() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .route("name = 'login'\npath = '/auth/login'\nmode = 'off'")
        .start();
    let login = Req::post("/auth%2Flogin").auth("a").key("k1");

    proxy.send(&login).assert_executed(201);
    proxy.send(&login).assert_replayed(201);

    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn scope_of_the_route_applies_beside_any_enforcing_fallback() {
    const WHEN: &str = "when = ['json:/amount=1']";
    const REQUIRED: &str = "key.required = true";

    for (settings, catch_all) in [
        ("", None),
        ("", Some("")),
        ("", Some(WHEN)),
        ("", Some("key.sources = ['request-hash']")),
        ("key.sources = ['request-hash']", None),
        (WHEN, None),
        (WHEN, Some(WHEN)),
        // Until the body has been read, both readings name the catch-all.
        (WHEN, Some(REQUIRED)),
    ] {
        let upstream = Upstream::payments();
        let mut builder = Proxy::builder(&upstream)
            .route(&format!("{REFUNDS}\nscope = ['cookie:user']\n{settings}"));
        if let Some(lines) = catch_all {
            builder = builder.route(&format!("name = 'rest'\npath = '/{{*rest}}'\n{lines}"));
        }
        let proxy = builder.start();
        let by = |user| refund().key("k1").header("Cookie", user);

        proxy.send(&by("user=1")).assert_executed(201);
        proxy.send(&by("user=1")).assert_replayed(201);
        proxy.send(&by("user=2")).assert_executed(201);
        let renewed = proxy.send(&by("user=1").auth("renewed"));

        assert_eq!(renewed.problem_type(), "caller-changed");
        assert_eq!(upstream.executions_total(), 2, "{settings} {catch_all:?}");
    }
}

#[test]
fn more_specific_route_does_not_take_a_request_from_a_webhook() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .route("name = 'news'\npath = '/news/{id}'")
        .route("name = 'hook'\npath = '/hook'\nkey.per_path = true")
        .start();

    proxy
        .send(&Req::post("/news/..%2Fhook").auth("a").key("k1"))
        .assert_problem(400, "request-invalid", "not-executed");

    assert_eq!(upstream.executions_total(), 0);
}

#[test]
fn dot_segment_escapes_neither_a_wildcard_nor_the_defaults() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .route("name = 'news'\npath = '/news/{id}'\nscope = []")
        .route("name = 'hooks'\npath = '/hooks/{*rest}'\nkey.per_path = true")
        .route("name = 'github'\npath = '/hooks/github/{repo}'")
        .start();

    for path in ["/news/..%2Fpayments", "/hooks/github/..%2Fstripe"] {
        proxy
            .send(&Req::post(path).auth("a").key("k1"))
            .assert_problem(400, "request-invalid", "not-executed");
    }

    assert_eq!(upstream.executions_total(), 0);
}

#[test]
fn proxy_and_explain_take_the_same_reading() {
    const JSON: &str = r#"{"op":"pay"}"#;
    const IN_BODY: &str = "key.sources = ['json:/id']";
    const PAY: &str = "when = ['json:/op=pay']";
    const NO_CALLER: &str = "key.sources = ['request-hash']\nscope = ['cookie:user']";
    let missing_key = format!("{IN_BODY}\nkey.required = true");
    let shadowed_in_body = format!("{IN_BODY}\nmode = 'shadow'");

    // The columns are the settings of `pay` and `rest`, the body, and the route and status.
    for (pay, rest, body, route, status) in [
        ("", "", JSON, "pay", 201),
        ("mode = 'off'", "", JSON, "rest", 201),
        (NO_CALLER, "", JSON, "rest", 201),
        (IN_BODY, "", JSON, "rest", 201),
        (IN_BODY, "max_request_body = '5B'", JSON, "rest", 413),
        (&missing_key, "", JSON, "pay", 400),
        ("", &missing_key, JSON, "pay", 201),
        ("mode = 'shadow'", &missing_key, JSON, "rest", 400),
        (&shadowed_in_body, "mode = 'shadow'", JSON, "pay", 201),
        (PAY, "", "{}", "rest", 201),
        (PAY, "key.required = true", "{", "rest", 400),
        ("", PAY, "{", "pay", 201),
    ] {
        let upstream = Upstream::payments();
        let builder = Proxy::builder(&upstream)
            .route(&format!("{REFUNDS}\n{pay}"))
            .route(&format!("name = 'rest'\npath = '/{{*rest}}'\n{rest}"));
        let proxy = builder.start();

        let response = proxy.send(&refund().key("k1").body(body));
        assert_eq!(response.status, status, "{pay} | {rest}");
        assert_eq!(
            proxy.wait_event("request")["route"],
            route,
            "{pay} | {rest}"
        );
        assert_eq!(upstream.executions_total(), usize::from(status == 201));

        let text = explain_refund(&builder, body);
        let route_line = text.lines().find(|line| line.starts_with("route")).unwrap();
        assert!(route_line.contains(&format!(" {route}")), "{text}");
        assert_eq!(text.contains("rejected: "), status != 201, "{text}");
    }
}

fn explain_refund(builder: &ProxyBuilder, body: &str) -> String {
    let mut arguments = vec!["explain", "POST", "/payments/a%2Fb/refunds", "-d", body];
    for header in [
        "Authorization: Bearer a",
        "Content-Type: application/json",
        "Idempotency-Key: k1",
    ] {
        arguments.extend(["-H", header]);
    }
    run_cli_in(builder.dir(), &arguments).stdout
}
