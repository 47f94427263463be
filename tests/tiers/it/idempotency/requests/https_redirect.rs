//! A 301 that moves a plain request to HTTPS releases the key. After a request that may have used
//! TLS, the same response can be a handler's confirmation, and is stored.

use crate::support::{
    client::{HOST, Req},
    proxy::{Proxy, ProxyBuilder},
    report::wait_for_recent,
    shadow::{PAY, send_and_count},
    tls::{TestCa, TlsClient, tls_proxy},
    upstream::{Script, Upstream},
};

const OWN_URL: [(&str, &str); 1] = [("Location", "https://api.test/pay")];

const TRUST_LOOPBACK: &str = "trusted_proxies = ['127.0.0.1']";

/// Executes only requests that are forwarded as HTTPS, and redirects all others.
fn require_https() -> Script {
    Script::on_request(|exchange| {
        if exchange.request.header("x-forwarded-proto") == Some("https") {
            exchange.pay();
        } else {
            exchange.respond(301, &OWN_URL, b"");
        }
    })
}

/// Executes every request, and then redirects to the page of its form (Post/Redirect/Get).
fn save_and_redirect() -> Script {
    Script::on_request(|exchange| {
        exchange.execute();
        exchange.respond(301, &OWN_URL, b"");
    })
}

fn over_https(request: Req) -> Req {
    request.header("X-Forwarded-Proto", "https")
}

#[test]
fn retry_over_https_executes_after_the_redirect() {
    for rules in ["", "key.sources = ['request-hash']"] {
        let upstream = Upstream::start(require_https());
        let proxy = Proxy::builder(&upstream)
            .set("server", TRUST_LOOPBACK)
            .route(&format!("name = 'pay'\npath = '/pay'\n{rules}"))
            .start();
        let plain = Req::pay("k");

        proxy.send(&plain).assert_released(301);
        let forwarded = plain
            .clone()
            .header("X-Forwarded-For", "203.0.113.7")
            .header("X-Forwarded-Proto", "http");
        proxy.send(&forwarded).assert_released(301);
        wait_for_recent(&proxy, "pay", &["2 301 released"]);

        proxy.send(&over_https(plain.clone())).assert_executed(201);
        proxy.send(&plain).assert_replayed(201);
        assert_eq!(upstream.executions_total(), 1, "{rules}");
    }
}

#[test]
fn handler_behind_a_tls_terminator_executes_once() {
    for trust in ["trusted_proxies = []", TRUST_LOOPBACK] {
        let upstream = Upstream::start(save_and_redirect());
        let proxy = Proxy::builder(&upstream).set("server", trust).start();

        for request in [
            over_https(Req::pay("proto")),
            over_https(Req::pay("hop")).header("Connection", "X-Forwarded-Proto"),
            Req::pay("forwarded").header("Forwarded", "for=203.0.113.7;proto=https"),
            Req::pay("no-scheme").header("X-Forwarded-For", "203.0.113.7"),
            Req::pay("ssl").header("X-Forwarded-Ssl", "on"),
            Req::pay("origin").header("Origin", "https://api.test"),
            Req::pay("hidden-origin")
                .header("Origin", "null")
                .header("Sec-Fetch-Site", "same-origin"),
            Req::pay("port").host(&format!("{HOST}:443")),
            Req::post("https://api.test/pay").auth("a").key("target"),
        ] {
            proxy.send(&request).assert_executed(301);
            proxy.send(&request).assert_replayed(301);
        }
        assert_eq!(upstream.executions_total(), 9, "{trust}");
    }
}

#[test]
fn handler_behind_a_tls_listener_executes_once() {
    let ca = TestCa::new();
    let upstream = Upstream::start(save_and_redirect());
    let proxy = tls_proxy(&ca, &upstream, "").start();
    let send = || TlsClient::trusting(&ca).send(proxy.address(), &Req::pay("k"));

    send().assert_executed(301);
    send().assert_replayed(301);
    assert_eq!(upstream.executions_total(), 1);
}

/// Such a handler builds its URL with `https`, even if the client has used plain HTTP.
#[test]
fn handler_that_is_reached_over_tls_executes_once() {
    let ca = TestCa::new();
    ca.issue("server", "127.0.0.1");
    let tls = ca.server_config("server", &["http/1.1"], false);
    let upstream = Upstream::start_tls(tls, save_and_redirect());
    let proxy = ProxyBuilder::new(&upstream.https_url())
        .set("upstream", &format!("tls.ca = {:?}", ca.path("ca.crt")))
        .start();

    proxy.send(&Req::pay("k")).assert_executed(301);
    proxy.send(&Req::pay("k")).assert_replayed(301);
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn route_that_lists_301_stores_the_redirect() {
    let upstream = Upstream::start(save_and_redirect());
    let proxy = Proxy::builder(&upstream)
        .defaults("outcome.store = [301]")
        .start();

    proxy.send(&Req::pay("k")).assert_executed(301);
    proxy.send(&Req::pay("k")).assert_replayed(301);
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn shadow_mode_predicts_both_kinds_of_redirect() {
    let upstream = Upstream::start(require_https());
    let proxy = Proxy::builder(&upstream)
        .set("server", TRUST_LOOPBACK)
        .route(PAY)
        .start();

    send_and_count(&proxy, &Req::pay("moved"));
    let (status, counts) = send_and_count(&proxy, &over_https(Req::pay("moved")));
    assert_eq!(status, 201);
    assert_eq!(counts["would_execute"], 2);

    upstream.set_script(save_and_redirect());
    send_and_count(&proxy, &over_https(Req::pay("saved")));
    let (_, counts) = send_and_count(&proxy, &over_https(Req::pay("saved")));
    assert_eq!(counts["would_execute"], 3);
    assert_eq!(counts["would_replay"], 1);
}
