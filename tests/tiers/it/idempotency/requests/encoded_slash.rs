//! An ID that contains `%2F` keeps the protection of its route.

use crate::support::{
    client::Req,
    proxy::{Proxy, ProxyBuilder},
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
fn defaults_do_not_take_a_request_from_a_route_that_is_off() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .route("name = 'login'\npath = '/auth/login'\nmode = 'off'")
        .start();

    proxy
        .send(&Req::post("/auth%2Flogin").key("k1"))
        .assert_unmarked(201);
}
