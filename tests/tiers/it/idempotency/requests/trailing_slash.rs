//! A trailing slash does not make a different request, and a redirect that only corrects it
//! releases the key.

use crate::support::{
    client::Req,
    proxy::Proxy,
    shadow::{PAY, send_and_count},
    upstream::{Script, Upstream},
};

/// Redirects a request that has `X-Redirect: STATUS LOCATION`, and executes any other.
fn upstream() -> Upstream {
    Upstream::start(Script::on_request(|exchange| {
        let Some(redirect) = exchange.request.header("x-redirect").map(str::to_owned) else {
            return exchange.pay();
        };
        let (status, location) = redirect.split_once(' ').unwrap();
        exchange.respond(status.parse().unwrap(), &[("Location", location)], b"");
    }))
}

#[test]
fn retry_that_starts_before_the_redirect_gets_the_replay() {
    for rules in ["", "key.per_path = true", "key.sources = ['request-hash']"] {
        let upstream = upstream();
        let proxy = Proxy::builder(&upstream)
            .defaults("caller_headers.exclude = ['X-Redirect']")
            .route(&format!("name = 'pay'\npath = '/payments'\n{rules}"))
            .start();

        for status in [301, 307, 308] {
            let request = |path| {
                Req::post(path)
                    .auth("a")
                    .key(&status.to_string())
                    .body(status.to_string())
            };
            let first = request("/payments").header("X-Redirect", &format!("{status} /payments/"));
            proxy.send(&first).assert_released(status);
            proxy.send(&request("/payments/")).assert_executed(201);
            proxy.send(&first).assert_replayed(201);
        }
        assert_eq!(upstream.executions_total(), 3, "{rules}");
    }
}

#[test]
fn only_a_redirect_that_differs_by_the_slash_releases_the_key() {
    let upstream = upstream();
    let proxy = Proxy::builder(&upstream)
        .route("name = 'own'\npath = '/own'\noutcome.store = [301]")
        .start();

    for (target, redirect, expected) in [
        ("/pay/", "301 /pay", "released"),
        ("/pay?a=1", "301 /pay/?a=1", "released"),
        ("/pay", "301 https://API.test:443/pay/", "released"),
        ("/own", "301 /own/", "executed"),
        ("/pay", "302 /pay/", "executed"),
        ("/pay/", "302 /pay", "executed"),
        ("/pay", "303 /pay/", "executed"),
        ("/pay", "301 /pay", "executed"),
        ("/pay", "301 /pay/1", "executed"),
        ("/pay", "301 /pay/?done", "executed"),
        ("/pay", "301 /pay/#done", "executed"),
        ("/pay?a=1", "301 /pay/", "executed"),
        ("/pay", "301 http://other.test/pay/", "executed"),
        ("/", "301 http://api.test", "executed"),
    ] {
        let request = Req::post(target)
            .auth("a")
            .key(&format!("{target} {redirect}"))
            .header("X-Redirect", redirect);
        assert_eq!(
            proxy.send(&request).idempotency_status(),
            expected,
            "{target} {redirect}"
        );
    }
}

#[test]
fn handler_that_saves_and_redirects_to_its_list_executes_once() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        exchange.respond(302, &[("Location", "/orders/")], b"");
    }));
    let proxy = Proxy::builder(&upstream).start();

    for status in ["executed", "replayed", "replayed"] {
        let response = proxy.send(&Req::post("/orders").auth("a").key("k"));
        assert_eq!(
            response.assert_marked(302, status).header("location"),
            Some("/orders/")
        );
    }
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn probe_serves_a_retry_with_the_other_spelling() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        match exchange.request.target.as_str() {
            "/shops/7/payments/k" => exchange.respond(200, &[], b"found"),
            _ if exchange.request.method == "GET" => exchange.respond(404, &[], b""),
            _ => {
                exchange.execute();
                exchange.close();
            }
        }
    }));
    let route = "name = 'pay'\npath = '/shops/{shop}'\nunknown = 'probe'\n\
         probe.path = '/shops/{shop}/payments/{key}'";
    let proxy = Proxy::builder(&upstream).route(route).start();
    let request = |path| Req::post(path).auth("a").key("k");

    proxy
        .send(&request("/shops/7"))
        .assert_problem(502, "outcome-unknown", "unknown");
    assert_eq!(
        proxy
            .send(&request("/shops/7/"))
            .assert_replayed(200)
            .text(),
        "found"
    );
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn shadow_mode_does_not_report_the_followed_redirect_as_a_duplicate() {
    let upstream = upstream();
    let proxy = Proxy::builder(&upstream).route(PAY).start();
    send_and_count(&proxy, &Req::pay("k").header("X-Redirect", "301 /pay/"));
    assert_eq!(
        send_and_count(&proxy, &Req::post("/pay/").auth("a").key("k")).1["would_execute"],
        2
    );
}
