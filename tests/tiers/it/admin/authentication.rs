//! Access control on the admin listener.

use std::assert_matches;

use crate::support::{
    client::Req,
    proxy::{ADMIN_TOKEN, Proxy},
    upstream::Upstream,
};

#[test]
fn health_endpoints_need_no_token() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();

    for path in ["/livez", "/readyz"] {
        assert_eq!(proxy.admin_get(path).status, 200, "{path}");
        assert_eq!(
            Req::new("HEAD", path).send(proxy.admin()).status,
            200,
            "{path}"
        );
        let rejected = Req::new("POST", path).send(proxy.admin());
        assert_eq!(rejected.status, 405);
        assert!(rejected.has_header("allow"));
    }
}

#[test]
fn other_endpoints_require_the_token() {
    let upstream = Upstream::payments();
    let mut proxy = Proxy::builder(&upstream).start();

    for path in ["/drain", "/records", "/nothing", "/", "/livez/x"] {
        for request in [
            Req::new("POST", path),
            Req::new("POST", path).auth("wrong"),
            Req::new("POST", path).auth(""),
            Req::new("POST", path).header("Authorization", &format!("Basic {ADMIN_TOKEN}")),
            Req::new("POST", path).auth(&ADMIN_TOKEN[1..]),
            Req::new("POST", path)
                .auth(ADMIN_TOKEN)
                .header("Authorization", "Bearer x"),
            Req::new("POST", path).header("Cookie", &format!("token={ADMIN_TOKEN}")),
            Req::new("POST", &format!("{path}?token={ADMIN_TOKEN}")),
        ] {
            let response = request.send(proxy.admin());
            assert_eq!(response.status, 401, "{path}: {response:?}");
            assert!(
                response
                    .header("www-authenticate")
                    .unwrap()
                    .starts_with("Bearer")
            );
        }
    }
    assert!(proxy.is_running());
    proxy.send(&Req::pay("k1")).assert_executed(201);

    let response = Req::get("/nothing").auth(ADMIN_TOKEN).send(proxy.admin());
    assert_eq!(response.status, 404);

    let response = Req::get("/drain").auth(ADMIN_TOKEN).send(proxy.admin());
    assert_eq!(
        (response.status, response.header("allow")),
        (405, Some("POST"))
    );
}

#[test]
fn other_endpoints_are_forbidden_if_no_token_is_configured() {
    let upstream = Upstream::payments();
    let mut proxy = Proxy::builder(&upstream)
        .set("admin", "token = \"\"")
        .set("admin", "token_file = \"\"")
        .start();

    assert_eq!(proxy.admin_get("/livez").status, 200);
    for request in [
        Req::new("POST", "/drain"),
        Req::new("POST", "/drain").auth(""),
        Req::new("POST", "/drain").auth("x"),
    ] {
        assert_eq!(request.send(proxy.admin()).status, 403);
    }
    assert!(proxy.is_running());
}

#[test]
fn token_is_checked_before_the_body_size() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();
    let path = format!("/records/{}/release", "0".repeat(64));
    let response = Req::new("POST", &path)
        .body("x".repeat(128 << 10))
        .send(proxy.admin());
    assert_eq!(response.status, 401);
    assert_eq!(response.header("cache-control"), Some("no-store"));
    assert_eq!(response.header("x-content-type-options"), Some("nosniff"));
}

#[test]
fn token_can_be_read_from_a_file() {
    let upstream = Upstream::payments();
    let builder = Proxy::builder(&upstream);
    let secret = builder.dir().join("admin.token");
    std::fs::write(&secret, "from-a-file\n").unwrap();
    let proxy = builder
        .set(
            "admin",
            &format!("token = \"${{file:{}}}\"", secret.display()),
        )
        .start();

    assert_eq!(
        Req::get("/nothing")
            .auth("from-a-file")
            .send(proxy.admin())
            .status,
        404
    );
    assert_eq!(
        Req::get("/nothing")
            .auth("other")
            .send(proxy.admin())
            .status,
        401
    );
}

/// The console holds the token, so injected markup must neither run nor send it elsewhere.
#[test]
fn content_security_policy_forbids_other_origins_and_html_strings() {
    let proxy = Proxy::builder(&Upstream::payments()).start();
    let page = proxy.admin_get("/ui/");
    let policy = page.header("Content-Security-Policy").unwrap();

    // Browsers do not derive these directives from `default-src`.
    let mut others: Vec<_> = policy.split("; ").collect();
    for required in [
        "base-uri 'none'",
        "form-action 'none'",
        "require-trusted-types-for 'script'",
        "trusted-types 'none'",
    ] {
        assert!(others.contains(&required), "{required} in {policy}");
        others.retain(|directive| *directive != required);
    }

    for directive in others {
        let (_name, sources) = directive.split_once(' ').unwrap();
        assert_matches!(sources, "'self'" | "'none'", "{directive}");
    }
}

#[test]
fn proxy_listener_forwards_admin_paths() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();
    for path in ["/livez", "/readyz", "/metrics", "/drain"] {
        proxy.send(&Req::get(path)).assert_unmarked(201);
    }
    assert_eq!(upstream.requests().len(), 4);
}

#[test]
fn admin_listener_can_be_disabled() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .set("admin", "token = \"\"")
        .set("admin", "listen = \"off\"")
        .skip_ready_wait()
        .start();
    proxy.send(&Req::pay("k1")).assert_executed(201);
    assert_eq!(proxy.log_count("admin listening"), 0);
}
