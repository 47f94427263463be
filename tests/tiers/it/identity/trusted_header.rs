//! `scope = ["trusted-header:NAME"]`: identifying callers by a header that only trusted proxies may
//! set.

use crate::support::{
    client::Req,
    proxy::{Proxy, ProxyBuilder, run_cli_in},
    upstream::Upstream,
};

/// Configures the scope. `trusted` controls whether the test client is in `server.trusted_proxies`.
fn proxy_builder(upstream: &Upstream, trusted: bool) -> ProxyBuilder {
    let network = if trusted {
        "127.0.0.0/8"
    } else {
        "192.0.2.0/24"
    };
    Proxy::builder(upstream)
        .set("server", &format!("trusted_proxies = [{network:?}]"))
        .route("name = \"pay\"\npath = \"/pay\"\nscope = [\"trusted-header:X-User-Id\"]")
}

fn as_user(user: &str) -> Req {
    Req::post("/pay").key("k1").header("X-User-Id", user)
}

#[test]
fn header_from_trusted_proxy_identifies_caller() {
    let upstream = Upstream::payments();
    let proxy = proxy_builder(&upstream, true).start();

    proxy.send(&as_user("alice")).assert_executed(201);
    assert_eq!(upstream.last_request().headers("x-user-id"), ["alice"]);

    // `Authorization` is not part of this scope.
    proxy.send(&as_user("alice").auth("a")).assert_replayed(201);
    proxy.send(&as_user("bob").auth("a")).assert_executed(201);
    proxy
        .send(&as_user(""))
        .assert_problem(400, "caller-unknown", "not-executed");
    proxy
        .send(&Req::post("/pay").key("k1").auth("a"))
        .assert_problem(400, "caller-unknown", "not-executed");
    proxy
        .send(&as_user("alice").header("x-user-id", "alice"))
        .assert_problem(400, "request-invalid", "not-executed");
    proxy
        .send(&as_user("alice").header("Connection", "X-User-Id"))
        .assert_problem(400, "request-invalid", "not-executed");
    assert_eq!(upstream.executions("k1"), 2);

    // Underscore variants are removed, because the trusted proxy may have passed them on from a
    // client.
    proxy
        .send(
            &as_user("alice")
                .header("X_User_Id", "bob")
                .header("X-User_Id", "bob"),
        )
        .assert_replayed(201);

    proxy.send(
        &Req::get("/pay")
            .header("X-User-Id", "alice")
            .header("x_user-id", "bob"),
    );
    let received = upstream.last_request();
    assert_eq!(received.headers("x-user-id"), ["alice"]);
    assert!(!String::from_utf8_lossy(&received.head.raw).contains("bob"));
}

#[test]
fn explain_says_that_the_header_needs_a_trusted_peer() {
    let upstream = Upstream::payments();
    let explain = |config: &ProxyBuilder, header: &str| {
        config.write();
        let file = config.file();
        let command = ["explain", "--config", file.to_str().unwrap()];
        let request = ["POST", "/pay", "-H", "Idempotency-Key: k1", "-H", header];
        run_cli_in(config.dir(), &[&command[..], &request].concat()).stdout
    };
    let config = proxy_builder(&upstream, false);

    let text = explain(&config, "X-User-Id: alice");
    let condition = "\npeer         assumed to be in server.trusted_proxies (192.0.2.0/24); \
                     x-user-id is accepted from no other\n";
    assert!(text.contains(condition), "{text}");

    let text = explain(&config, "X_User_Id: alice");
    assert!(text.contains("rejected: 400 caller-unknown"), "{text}");

    let on_socket = config.set("server", "listen = 'unix:proxy.sock'");
    let text = explain(&on_socket, "X-User-Id: alice");
    assert!(text.contains("protected    yes"), "{text}");
    assert!(text.contains("\npeer         trusted, like"), "{text}");
    assert!(!text.contains("no other"), "{text}");
}

#[test]
fn forwarding_header_in_scope_still_reveals_an_untrusted_proxy() {
    let upstream = Upstream::payments();
    let proxy = proxy_builder(&upstream, false)
        .defaults("scope = ['trusted-header:X-Real-IP']")
        .start()
        .with_other_peer();

    proxy.send(&Req::get("/").header("X-Real-IP", "203.0.113.7"));

    let received = upstream.last_request();
    assert_eq!(received.headers("x-forwarded-for"), ["192.88.99.0"]);
    assert_eq!(received.headers("x-real-ip"), ["192.88.99.0"]);
}

#[test]
fn header_from_untrusted_peer_is_removed_on_all_routes() {
    let upstream = Upstream::payments();
    let proxy = proxy_builder(&upstream, false).start();

    proxy
        .send(&as_user("alice"))
        .assert_problem(400, "caller-unknown", "not-executed");
    assert_eq!(upstream.requests().len(), 0);

    for name in ["X-User-Id", "x-user-id", "X_User_Id", "X_USER-ID"] {
        let mut requests = 0;
        for request in [
            Req::get("/pay"),
            Req::post("/pay"),
            Req::post("/other").key(name).auth("a"),
            Req::get("/other"),
        ] {
            proxy.send(
                &request
                    .header("Accept", "a/a")
                    .header(name, "alice")
                    .header(name, "alice")
                    .header("X-Z", "z"),
            );
            requests += 1;
        }

        let received = upstream.requests();
        assert_eq!(
            received.len() % requests,
            0,
            "{name}: all requests should be forwarded"
        );
        for request in &received {
            assert!(
                !String::from_utf8_lossy(&request.head.raw).contains("alice"),
                "{name}"
            );

            let mut remaining = request.header_names();
            remaining.retain(|name| ["Accept", "X-Z"].contains(name));
            assert_eq!(
                remaining,
                ["Accept", "X-Z"],
                "other headers should keep their order"
            );
        }
    }
    assert_eq!(upstream.requests().len(), 16);
}

#[test]
fn header_is_removed_from_trailers() {
    let upstream = Upstream::payments();
    let proxy = proxy_builder(&upstream, true).start();
    let mut client = proxy.send_raw(
        "POST /other HTTP/1.1\r\nHost: api.test\r\nTrailer: X-Sum\r\n\
         Transfer-Encoding: chunked\r\n\r\n2\r\n{}\r\n0\r\nX-Sum: 1\r\nX-User-Id: alice\r\n\
         X_User_Id: alice\r\n\r\n",
    );
    client.response().assert_unmarked(201);
    let trailers = upstream.last_request().body.trailers;
    assert_eq!(trailers.len(), 1, "{trailers:?}");
    assert!(trailers[0].0.eq_ignore_ascii_case("x-sum"), "{trailers:?}");
}

#[test]
fn check_rejects_unsafe_trusted_header_config() {
    let dir = tempfile::tempdir().unwrap();
    let check = |text: &str| {
        std::fs::write(
            dir.path().join("a.toml"),
            format!("{text}\n[upstream]\nurl = \"http://127.0.0.1:9000\"\n"),
        )
        .unwrap();
        run_cli_in(dir.path(), &["check", "a.toml"])
    };
    let scope = "[defaults]\nscope = [\"trusted-header:X-User\"]";

    let output = check(scope);
    assert_eq!(output.code, 78, "{output:?}");
    assert!(
        output.stderr.contains("a.toml:2:10") && output.stderr.contains("server.trusted_proxies"),
        "{output:?}"
    );

    assert_eq!(
        check(&format!(
            "[server]\ntrusted_proxies = [\"10.0.0.7/32\"]\n{scope}"
        ))
        .code,
        0
    );

    // Peers on a Unix socket are trusted.
    assert_eq!(
        check(&format!(
            "[server]\nlisten = \"unix:/run/oncegate.sock\"\n{scope}"
        ))
        .code,
        0
    );

    for name in [
        "Authorization",
        "cookie",
        "Host",
        "Content-Type",
        "Idempotency-Key",
        "X-Forwarded-For",
    ] {
        let proxies = "[server]\ntrusted_proxies = [\"10.0.0.7/32\"]";
        let output = check(&format!(
            "{proxies}\n[defaults]\nscope = [\"trusted-header:{name}\"]"
        ));
        assert_eq!(output.code, 78, "{name}: {output:?}");
    }
}

#[test]
fn unix_socket_is_open_only_to_its_owner_and_group() {
    use std::os::unix::fs::PermissionsExt;

    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .set("server", "listen = 'unix:proxy.sock'")
        .start();
    let socket = std::fs::metadata(proxy.config.dir().join("proxy.sock")).unwrap();
    assert_eq!(socket.permissions().mode() & 0o777, 0o660);
}
