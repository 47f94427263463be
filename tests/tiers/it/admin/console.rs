//! The console's files and the endpoints behind it. `tests/tiers/compat/console.rs` tests it in a
//! browser.

use serde_json::json;

use crate::support::{
    client::Req,
    proxy::{ADMIN_TOKEN, Proxy},
    report,
    upstream::{Script, Upstream, refused_port},
};

#[test]
fn page_needs_no_token_and_has_a_strict_policy() {
    let proxy = Proxy::builder(&Upstream::payments()).start();

    let page = proxy.admin_get("/ui/");
    let policy = page.header("Content-Security-Policy").unwrap();
    assert_eq!(page.status, 200);

    assert!(
        policy.starts_with("default-src 'none'") && policy.contains("frame-ancestors 'none'"),
        "{policy}"
    );
    assert!(!policy.contains("unsafe"), "{policy}");
    for path in ["/", "/ui"] {
        assert_eq!(proxy.admin_get(path).header("Location"), Some("ui/"));
    }
    for path in ["/overview", "/ui/../overview", "/ui/records"] {
        assert_eq!(proxy.admin_get(path).status, 401, "{path}");
    }
}

#[test]
fn only_same_origin_browser_requests_are_accepted() {
    let proxy = Proxy::builder(&Upstream::payments()).start();

    for (origin, site, status) in [
        ("http://admin.test:9180", None, 200),
        ("https://behind-a-proxy.test", Some("same-origin"), 200),
        ("http://admin.test:8080", None, 403),
        ("http://admin.test:9180.evil.test", None, 403),
        ("https://admin.test:9180", Some("same-site"), 403),
        ("null", None, 403),
    ] {
        let mut request = Req::get("/overview")
            .host("admin.test:9180")
            .auth(ADMIN_TOKEN)
            .header("Origin", origin);
        if let Some(site) = site {
            request = request.header("Sec-Fetch-Site", site);
        }
        assert_eq!(request.send(proxy.admin()).status, status, "{origin}");
    }
}

#[test]
fn report_counts_protected_requests() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();
    for _ in 0..4 {
        proxy.send(&Req::pay("a"));
        proxy
            .send(&Req::pay("a").body("changed"))
            .assert_problem(422, "key-reused", "mismatch");
    }
    proxy.send(&Req::get("/unprotected"));
    upstream.set_script(Script::on_request(|exchange| exchange.close()));
    proxy
        .send(&Req::pay("b"))
        .assert_problem(502, "outcome-unknown", "unknown");

    let overview = Req::get("/overview")
        .auth(ADMIN_TOKEN)
        .send(proxy.admin())
        .json();
    assert_eq!(overview["ready"], true);
    assert_eq!(
        report::route(&proxy, "_defaults")["requests"],
        json!({
            "executed": 1, "server_errors": 0, "replayed": 3, "released": 0,
            "rejected": { "key-reused": 4 }, "unknown": 1, "cancelled": 0, "without_key": 0
        })
    );
}

#[test]
fn overview_has_the_store_without_credentials_and_each_route() {
    let address = format!("127.0.0.1:{}/2", refused_port());
    let config =
        Proxy::builder(&Upstream::payments()).store(&format!("redis://user:secret@{address}"));
    let proxy = config
        .defaults("mode = 'shadow'")
        .route("name = 'a'\npath = '/a'\nhost = 'b'\nmode = 'off'")
        .start();

    let methods = ["POST", "PATCH"];
    assert_eq!(
        Req::get("/overview")
            .auth(ADMIN_TOKEN)
            .send(proxy.admin())
            .json()["configuration"],
        json!({
            "store": { "kind": "redis", "address": address, "namespace": "oncegate" },
            "routes": [
                { "name": "a", "mode": "off", "methods": methods, "host": "b", "path": "/a" },
                { "name": "_defaults", "mode": "shadow", "methods": methods,
                  "host": null, "path": null },
            ],
        })
    );
}
