//! `key.forward`, and the warning about proxies that resend keyed requests.

use crate::support::{
    client::Req,
    http1::DEADLINE,
    proxy::Proxy,
    upstream::{Script, Upstream},
};

const KEY_HEADERS: [&str; 3] = ["Idempotency-Key", "X-Idempotency-Key", "X-Operation"];

#[test]
fn key_headers_are_withheld_on_enforcing_routes() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .defaults("key = { header = \"X-Operation\", forward = false }")
        .route("name = \"forward\"\npath = \"/forward\"\nkey.forward = true")
        .route("name = \"shadow\"\npath = \"/shadow\"\nmode = \"shadow\"")
        .route("name = \"off\"\npath = \"/off\"\nmode = \"off\"")
        .start();

    let send = |method: &str, path: &str| {
        let request = Req::new(method, path).auth("a");
        proxy.send(
            &KEY_HEADERS
                .iter()
                .fold(request, |request, name| request.header(name, path)),
        )
    };

    for (method, path, status, is_forwarded) in [
        ("POST", "/pay", "executed", false),
        ("DELETE", "/unprotected", "", false),
        ("POST", "/forward", "executed", true),
        ("POST", "/shadow", "", true),
        ("POST", "/off", "", true),
    ] {
        send(method, path).assert_marked(201, status);
        let received = upstream.last_request();
        assert_eq!(
            KEY_HEADERS.map(|name| received.header(name).is_some()),
            [is_forwarded; 3],
            "{path}"
        );
    }

    send("POST", "/pay").assert_replayed(201);
    assert_eq!(upstream.executions("/pay"), 1);
}

#[test]
fn a_resending_proxy_is_reported_once() {
    for (header, setting, warnings) in [
        (("Server", "Caddy"), "mode = \"enforce\"", 1),
        (("Via", "1.1 edge, 1.1 caddy"), "mode = \"shadow\"", 1),
        (("Server", "Caddy"), "key.forward = false", 0),
        (("Server", "nginx"), "mode = \"enforce\"", 0),
    ] {
        let upstream = Upstream::start(Script::on_request(move |exchange| {
            exchange.respond(201, &[("Server", "gunicorn"), header], b"");
        }));
        let mut proxy = Proxy::builder(&upstream).defaults(setting).start();

        for key in ["k1", "k2"] {
            assert_eq!(proxy.send(&Req::pay(key)).status, 201);
        }

        proxy.sigterm();
        proxy.wait_exit(DEADLINE);
        assert_eq!(
            proxy.log_count("key.forward = false"),
            warnings,
            "{header:?}, {setting}"
        );
    }
}
