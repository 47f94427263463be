//! `replay.authorize`: a replay skips the upstream's access checks, so the proxy first sends an
//! authorization request with the caller's credentials.

use std::sync::{
    Arc,
    atomic::{AtomicU16, Ordering::SeqCst},
};

use crate::support::{
    client::Req,
    proxy::{Proxy, ProxyBuilder},
    sync::Latch,
    upstream::{Exchange, Script, Upstream},
};

fn proxy_builder(upstream: &Upstream) -> ProxyBuilder {
    Proxy::builder(upstream).defaults("replay = { authorize = \"GET /me?of=replay\" }")
}

/// Starts a payments upstream that handles `/me` with `authorize`.
fn upstream_with_auth(authorize: impl Fn(&mut Exchange) + Send + Sync + 'static) -> Upstream {
    Upstream::start(Script::on_request(move |exchange| {
        if exchange.request.target.starts_with("/me") {
            authorize(exchange)
        } else {
            exchange.pay()
        }
    }))
}

fn auth_request_count(upstream: &Upstream) -> usize {
    upstream
        .requests()
        .iter()
        .filter(|request| request.target == "/me?of=replay")
        .count()
}

#[test]
fn replay_requires_2xx_from_authorization_endpoint() {
    let status = Arc::new(AtomicU16::new(204));
    let script_status = Arc::clone(&status);
    let upstream = upstream_with_auth(move |exchange| {
        let headers = [
            ("Content-Type", "text/plain"),
            ("WWW-Authenticate", "Bearer realm=\"api\""),
            ("Idempotency-Status", "forged"),
            ("Idempotent-Replayed", "true"),
        ];
        exchange.respond(script_status.load(SeqCst), &headers, b"who are you?");
    });
    let proxy = proxy_builder(&upstream).start();

    proxy.send(&Req::pay("k1")).assert_executed(201);
    assert_eq!(
        auth_request_count(&upstream),
        0,
        "the first request needs no separate authorization"
    );

    for granted in [200, 204, 299] {
        status.store(granted, SeqCst);
        let replay = proxy.send(&Req::pay("k1"));
        replay.assert_replayed(201);
        assert_eq!(replay.text(), "{\"paid\":1}");
    }

    for denied in [400, 401, 403, 404, 500, 503] {
        status.store(denied, SeqCst);
        let response = proxy.send(&Req::pay("k1"));
        assert_eq!(
            (
                response.status,
                response.idempotency_status(),
                response.text().as_str()
            ),
            (denied, "not-executed", "who are you?")
        );
        assert_eq!(response.headers("idempotency-status"), ["not-executed"]);
        assert_eq!(response.header("idempotent-replayed"), None);
        assert_eq!(
            response.header("www-authenticate"),
            Some("Bearer realm=\"api\"")
        );
    }
    assert_eq!(auth_request_count(&upstream), 9);

    // A mismatch replays nothing, so it needs no authorization.
    proxy
        .send(&Req::pay("k1").body("{}"))
        .assert_problem(422, "key-reused", "mismatch");
    assert_eq!(
        (auth_request_count(&upstream), upstream.executions("k1")),
        (9, 1)
    );
}

#[test]
fn redirect_is_never_passed_on() {
    let upstream = Upstream::payments();
    let proxy = proxy_builder(&upstream).start();
    proxy.send(&Req::pay("k1")).assert_executed(201);

    for (redirect, status, problem_type) in [
        (302, 401, "caller-unknown"),
        (303, 401, "caller-unknown"),
        (307, 401, "caller-unknown"),
        (301, 502, "upstream-unreachable"),
        (308, 502, "upstream-unreachable"),
    ] {
        upstream.set_script(Script::on_request(move |exchange| {
            exchange.respond(redirect, &[("Location", "/login")], b"");
        }));

        let response = proxy.send(&Req::pay("k1"));

        response.assert_summary(status, problem_type, "not-executed");
        assert_eq!(response.header("location"), None);
    }
    assert_eq!(
        (auth_request_count(&upstream), upstream.executions("k1")),
        (5, 1)
    );
}

#[test]
fn authorization_request_carries_credentials_but_no_key_or_body() {
    let upstream = upstream_with_auth(|exchange| exchange.respond(200, &[], b"alice"));
    let proxy = proxy_builder(&upstream)
        .defaults("scope = [\"header:X-Session\", \"cookie:sid\"]")
        .set("server", "trusted_proxies = [\"127.0.0.0/8\"]")
        .start();

    let request = Req::pay("k1")
        .auth("token")
        .header("Cookie", "sid=1; theme=dark")
        .header("X-Session", "s")
        .header("X-Other", "o")
        .header("X-Forwarded-For", "9.9.9.9")
        .header("X-HTTP-Method-Override", "DELETE")
        .header("Expect", "100-continue");

    proxy.send(&request).assert_executed(201);
    proxy.send(&request).assert_replayed(201);

    let auth_request = upstream.last_request();
    assert_eq!(
        (auth_request.method.as_str(), auth_request.target.as_str()),
        ("GET", "/me?of=replay")
    );
    assert_eq!(auth_request.headers("authorization"), ["Bearer token"]);
    assert_eq!(auth_request.headers("cookie"), ["sid=1; theme=dark"]);
    assert_eq!(auth_request.headers("x-session"), ["s"]);
    assert_eq!(auth_request.headers("host"), ["api.test"]);

    assert!(
        auth_request
            .header("x-forwarded-for")
            .unwrap()
            .starts_with("9.9.9.9")
    );

    for name in [
        "idempotency-key",
        "x-other",
        "content-type",
        "content-length",
        "x-http-method-override",
        "expect",
    ] {
        assert_eq!(auth_request.header(name), None, "{name}");
    }
    assert!(auth_request.body.bytes.is_empty());
}

#[test]
fn waiting_duplicate_is_authorized_too() {
    let latch = Latch::new();
    let script_latch = latch.clone();
    let upstream = Upstream::start(Script::on_request(move |exchange| {
        if exchange.request.target == "/pay" {
            script_latch.wait();
            exchange.pay();
        } else {
            exchange.respond(403, &[], b"no");
        }
    }));
    let proxy = proxy_builder(&upstream)
        .defaults("in_flight = \"wait\"")
        .start();

    let mut first = Req::pay("k1").begin(proxy.address());
    upstream.wait_requests(1);
    let mut second = Req::pay("k1").begin(proxy.address());
    latch.open();
    first.response().assert_executed(201);

    let response = second.response();
    assert_eq!(
        (
            response.status,
            response.idempotency_status(),
            response.text().as_str()
        ),
        (403, "not-executed", "no")
    );
    assert_eq!(
        (auth_request_count(&upstream), upstream.executions("k1")),
        (1, 1)
    );
}

#[test]
fn failed_authorization_request_prevents_replay() {
    let upstream = upstream_with_auth(|exchange| exchange.close());
    let proxy = proxy_builder(&upstream)
        .defaults("max_response_body = \"1KiB\"")
        .set("upstream", "response_timeout = \"1s\"")
        .start();

    proxy.send(&Req::pay("k1")).assert_executed(201);

    let hang = Latch::new();
    let scripts: Vec<(u16, &str, Script)> = vec![
        (
            502,
            "upstream-unreachable",
            Script::on_request(|exchange| exchange.close()),
        ),
        (
            502,
            "upstream-unreachable",
            Script::on_request(|exchange| exchange.respond(403, &[], &[b'x'; 1025])),
        ),
        (
            502,
            "upstream-unreachable",
            Script::on_request(|exchange| {
                exchange.send(b"HTTP/1.1 403 No\r\nContent-Length: 9\r\n\r\nshort");
                exchange.close();
            }),
        ),
        (
            502,
            "upstream-unreachable",
            Script::on_request(|exchange| {
                exchange.send(
                    b"HTTP/1.1 101 Switching Protocols\r\n\
                      Connection: upgrade\r\nUpgrade: x\r\n\r\n",
                );
                exchange.close();
            }),
        ),
        (
            504,
            "upstream-timeout",
            Script::on_request({
                let hang = hang.clone();
                move |_| hang.wait()
            }),
        ),
    ];
    for (status, problem_type, script) in scripts {
        upstream.set_script(script);
        proxy
            .send(&Req::pay("k1"))
            .assert_summary(status, problem_type, "not-executed");
    }

    hang.open();
    upstream.stop();
    proxy
        .send(&Req::pay("k1"))
        .assert_problem(502, "upstream-unreachable", "not-executed");

    upstream.restart();
    upstream.set_script(Script::on_request(|exchange| {
        exchange.respond(200, &[], &[b'y'; 200_000])
    }));
    proxy.send(&Req::pay("k1")).assert_replayed(201);
    assert_eq!(upstream.executions("k1"), 1);
}
