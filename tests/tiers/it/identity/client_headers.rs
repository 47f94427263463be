//! Headers that describe the client, such as `User-Agent`. Some APIs accept a session only together
//! with them, so oncegate's own requests carry them.

use super::{api_with_users, assert_compared, forward_auth_proxy};
use crate::support::{
    client::Req,
    probe::{by_method, lose_response, pay, probe_count, with_probe},
    proxy::Proxy,
    upstream::{Exchange, Script, Upstream},
};

const JSON_ID: &str = "identity = 'json:/id', cache_ttl = '5m'";

const BROWSER: [(&str, &str); 6] = [
    ("User-Agent", "Firefox"),
    ("Origin", "https://shop.test"),
    ("Referer", "https://shop.test/cart"),
    ("Accept-Language", "de"),
    ("X-Requested-With", "XMLHttpRequest"),
    ("X-WP-Nonce", "5f3a9c01de"),
];

fn from_browser(request: Req) -> Req {
    let add = |request: Req, (name, value)| request.header(name, value);
    BROWSER.into_iter().fold(request, add)
}

/// Answers with a user if the request has all headers of [`BROWSER`], and otherwise with 401.
fn check_session(exchange: &mut Exchange) {
    let is_same_browser = BROWSER
        .iter()
        .all(|(name, value)| exchange.request.headers(name) == [*value]);

    let status = if is_same_browser { 200 } else { 401 };
    exchange.respond(status, &[], br#"{"id":1}"#);
}

fn api_with_bound_session() -> Upstream {
    Upstream::start(by_method(pay, check_session))
}

#[test]
fn lookup_carries_them_and_its_answer_is_not_reused_for_others() {
    let upstream = api_with_bound_session();
    let proxy = forward_auth_proxy(&upstream, JSON_ID).start();
    let request = from_browser(Req::post("/pay").key("k1").header("Cookie", "session=1"));

    proxy.send(&request).assert_executed(201);
    for (name, _) in BROWSER {
        let stolen = request.clone().without(name).header(name, "other");
        proxy.send(&stolen).assert_marked(401, "not-executed");
    }
    proxy.send(&request).assert_replayed(201);

    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn authorization_of_a_replay_carries_them() {
    let upstream = api_with_bound_session();
    let proxy = Proxy::builder(&upstream)
        .defaults("replay = { authorize = 'GET /me' }")
        .start();
    let request = from_browser(Req::pay("k1"));

    proxy.send(&request).assert_executed(201);
    proxy.send(&request).assert_replayed(201);

    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn lookup_and_authorization_carry_no_other_nonce() {
    let upstream = Upstream::start(api_with_users());
    let proxy = forward_auth_proxy(&upstream, JSON_ID)
        .defaults("replay = { authorize = 'GET /me' }")
        .start();
    let names = ["X-Nonce", "Nonce", "X-WP-Nonce-Id", "X-CSRF-Token"];
    let add = |request: Req, name| request.header(name, "once");
    let request = names.into_iter().fold(Req::pay("k1").auth("alice"), add);

    proxy.send(&request).assert_executed(201);
    proxy.send(&request).assert_replayed(201);

    let [lookup, payment, authorization] = upstream.requests().try_into().unwrap();
    for name in names {
        let values = [&lookup, &payment, &authorization].map(|request| request.header(name));
        assert_eq!(values, [None, Some("once"), None], "{name}");
    }
}

#[test]
fn probe_carries_them() {
    let upstream = Upstream::start(by_method(lose_response, check_session));
    let proxy = with_probe(Proxy::builder(&upstream), "0s").start();
    let request = from_browser(Req::pay("k1"));

    proxy
        .send(&request)
        .assert_problem(502, "outcome-unknown", "unknown");
    proxy.send(&request).assert_replayed(200);

    assert_eq!(
        (probe_count(&upstream), upstream.executions_total()),
        (1, 1)
    );
}

#[test]
fn they_are_no_credential_even_if_a_setting_lists_them() {
    for settings in [JSON_ID, "identity = 'json:/id', headers = ['User-Agent']"] {
        let upstream = Upstream::start(Script::on_request(check_session));
        let proxy = forward_auth_proxy(&upstream, settings).start();

        proxy
            .send(&from_browser(Req::post("/pay").key("k1")))
            .assert_problem(400, "caller-unknown", "not-executed");

        assert_eq!(upstream.requests().len(), 1);
    }
}

#[test]
fn retry_may_change_all_but_the_origin() {
    let upstream = Upstream::start(api_with_users());
    let proxy = forward_auth_proxy(&upstream, JSON_ID).start();
    let request = Req::pay("k1").auth("alice");

    assert_compared(&proxy, &request, "Origin");
    let in_other_browser = from_browser(request)
        .without("Origin")
        .header("Origin", "A");
    proxy.send(&in_other_browser).assert_replayed(201);

    assert_eq!(upstream.executions_total(), 1);
}
