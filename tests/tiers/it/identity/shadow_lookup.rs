//! The `forward-auth` lookup in shadow mode, which must not change what the API does.

use std::{
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use super::{api_with_users, forward_auth_proxy};
use crate::support::{
    client::{Req, parallel},
    proxy::{Proxy, ProxyBuilder},
    shadow::{PAY, send_and_count, shadow_stats},
    sync::Latch,
    upstream::{Exchange, Script, Upstream},
};

fn shadow_proxy(upstream: &Upstream) -> ProxyBuilder {
    forward_auth_proxy(upstream, "identity = 'json:/id'").route(PAY)
}

/// Starts a payments API that handles the lookup with `look_up`.
fn api_with_lookup(look_up: impl Fn(&mut Exchange) + Send + Sync + 'static) -> Upstream {
    Upstream::start(Script::on_request(move |exchange| {
        if exchange.request.target == "/me" {
            look_up(exchange);
        } else {
            exchange.pay();
        }
    }))
}

/// Starts a payments API whose lookups hang until the returned latch opens.
fn api_with_hanging_lookup() -> (Upstream, Latch) {
    let latch = Latch::new();
    let script_latch = latch.clone();
    let upstream = api_with_lookup(move |exchange| {
        script_latch.wait();
        exchange.respond(200, &[], br#"{"id":1}"#);
    });
    (upstream, latch)
}

fn wait_for_count(proxy: &Proxy, counter: &str, count: usize) {
    proxy.wait_until(&format!("{counter} is {count}"), || {
        shadow_stats(proxy)[counter] == count
    });
}

#[test]
fn refreshed_token_is_recognized() {
    let upstream = Upstream::start(api_with_users());
    let proxy = shadow_proxy(&upstream).start();

    send_and_count(&proxy, &Req::pay("k1").auth("alice1"));
    let (_, stats) = send_and_count(&proxy, &Req::pay("k1").auth("alice2"));

    assert_eq!(stats["would_replay"], 1);
    assert_eq!(upstream.executions("k1"), 2);
}

#[test]
fn lookup_cannot_write_an_old_session_back() {
    // Like Laravel, this API loads the session when a request starts, and saves it at the end.
    let session = Arc::new(Mutex::new("full cart"));
    let script_session = Arc::clone(&session);
    let upstream = Upstream::start(Script::on_request(move |exchange| {
        if exchange.request.target == "/me" {
            let loaded = *script_session.lock().unwrap();
            // This gives a payment that runs at the same time the chance to finish first.
            std::thread::sleep(Duration::from_millis(50));
            *script_session.lock().unwrap() = loaded;
            exchange.respond(200, &[], br#"{"id":1}"#);
        } else {
            *script_session.lock().unwrap() = "empty cart";
            exchange.pay();
        }
    }));
    let proxy = shadow_proxy(&upstream).start();

    let (status, stats) = send_and_count(&proxy, &Req::pay("k1"));

    assert_eq!((status, &stats["would_execute"]), (201, &1.into()));
    assert_eq!(*session.lock().unwrap(), "empty cart");
    let requests = upstream.requests();
    let targets: Vec<_> = requests.iter().map(|request| &request.target).collect();
    assert_eq!(targets, ["/me", "/pay"]);
}

#[test]
fn no_answer_of_the_lookup_stops_a_request() {
    let upstream = api_with_lookup(|exchange| {
        let answer = exchange.request.header("cookie").unwrap();
        match answer.strip_prefix("status=") {
            Some(status) => exchange.respond(status.parse().unwrap(), &[], b"null"),
            None => exchange.close(),
        }
    });
    let proxy = shadow_proxy(&upstream).start();
    let send = |cookie: &str| {
        let (status, _) = send_and_count(&proxy, &Req::pay("k1").header("Cookie", cookie));
        assert_eq!(status, 201, "{cookie}");
    };

    for status in [200, 302, 400, 401, 403, 422] {
        send(&format!("status={status}"));
    }
    assert_eq!(shadow_stats(&proxy)["would_reject"]["caller-unknown"], 6);

    for cookie in ["status=404", "status=429", "status=500", "answer=none"] {
        send(cookie);
    }
    assert_eq!(shadow_stats(&proxy)["not_observed"], 4);
    assert_eq!(upstream.executions("k1"), 10);
}

#[test]
fn requests_are_forwarded_unobserved_while_lookups_hang_or_wait_for_a_connection() {
    const REQUESTS: usize = 8;

    let (upstream, latch) = api_with_hanging_lookup();
    // Both timeouts outlast the test, so only shadow mode's own limit can end a wait.
    let proxy = shadow_proxy(&upstream)
        .set("upstream", "max_connections = 2")
        .set("upstream", "connect_timeout = '60s'")
        .set("upstream", "response_timeout = '120s'")
        .start();

    parallel(REQUESTS, |index| {
        let started = Instant::now();
        let request = Req::pay(&format!("k{index}"));
        proxy.send(&request).assert_unmarked(201);
        assert!(started.elapsed() >= Duration::from_secs(1));
    });

    assert_eq!(upstream.executions_total(), REQUESTS);
    assert_eq!(shadow_stats(&proxy)["not_observed"], REQUESTS);

    // The cancelled lookups have returned their connections.
    latch.open();
    let (_, stats) = send_and_count(&proxy, &Req::pay("later"));
    assert_eq!(stats["would_execute"], 1);
}

#[test]
fn lookup_stays_in_the_background_if_the_key_is_in_the_body() {
    let (upstream, latch) = api_with_hanging_lookup();
    let proxy = shadow_proxy(&upstream)
        .defaults("key = { sources = ['json:/key'] }")
        .start();

    let request = Req::post("/pay").auth("alice").body(r#"{"key":"k1"}"#);
    proxy.send(&request).assert_unmarked(201);
    latch.open();

    wait_for_count(&proxy, "would_execute", 1);
    assert_eq!(shadow_stats(&proxy)["not_observed"], 0);
    assert_eq!(upstream.executions_total(), 1);
}
