//! Headers that look like credentials, but that a tool adds to each attempt with a new value.

use super::{api_with_users, assert_compared, forward_auth_proxy};
use crate::support::{
    client::Req,
    probe::{by_method, lose_response, with_probe},
    proxy::Proxy,
    upstream::{Script, Upstream},
};

const NAMES: [&str; 3] = [
    "Postman-Token",
    "X-Vercel-Proxy-Signature",
    "X-Vercel-Proxy-Signature-Ts",
];

fn from_tool(request: Req, value: &str) -> Req {
    NAMES
        .iter()
        .fold(request, |request, name| request.header(name, value))
}

fn anonymous() -> Req {
    Req::post("/pay").key("k1")
}

#[test]
fn retry_with_other_values_or_none_is_replayed() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();

    proxy
        .send(&from_tool(Req::pay("k1"), "a"))
        .assert_executed(201);
    for retry in [from_tool(Req::pay("k1"), "b"), Req::pay("k1")] {
        proxy.send(&retry).assert_replayed(201);
    }
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn similar_and_included_names_are_compared() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .defaults("caller_headers.include = ['Postman-Token']")
        .start();

    assert_compared(&proxy, &Req::pay("k1"), "X-Postman-Api-Key");
    assert_compared(&proxy, &Req::pay("k2"), "Postman-Token");
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn they_are_neither_accepted_nor_suggested_as_a_credential() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        match exchange.request.target.as_str() {
            "/me" => exchange.respond(200, &[], br#"{"id": "guest"}"#),
            _ => exchange.pay(),
        }
    }));

    for builder in [
        Proxy::builder(&upstream),
        forward_auth_proxy(&upstream, "identity = 'json:/id'"),
    ] {
        let response = builder.start().send(&from_tool(anonymous(), "a"));

        let text = response
            .assert_problem(400, "caller-unknown", "not-executed")
            .text();
        assert!(
            !text.contains("postman") && !text.contains("vercel"),
            "{text}"
        );
    }
    assert_eq!(upstream.executions_total(), 0);
}

#[test]
fn scope_that_lists_one_gets_a_warning() {
    let builder = Proxy::builder(&Upstream::payments());
    let proxy = builder.defaults("scope = ['header:Postman-Token']").start();

    proxy.wait_log_text("`postman-token` changes between attempts");
}

#[test]
fn lookup_gets_them_and_the_only_credential_may_still_change() {
    let upstream = Upstream::start(api_with_users());
    let proxy = forward_auth_proxy(&upstream, "identity = 'json:/id'").start();

    for (value, status) in [("a", "executed"), ("b", "replayed")] {
        let request = anonymous().header("X-Auth-Token", &format!("alice-{value}"));
        proxy
            .send(&from_tool(request, value))
            .assert_marked(201, status);
    }

    let lookup = upstream.last_request();
    assert_eq!(NAMES.map(|name| lookup.header(name)), [Some("b"); 3]);
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn probe_gets_them() {
    let upstream = Upstream::start(by_method(lose_response, |exchange| {
        let has_all = NAMES
            .iter()
            .all(|name| exchange.request.header(name).is_some());
        exchange.respond(if has_all { 200 } else { 404 }, &[], b"{}");
    }));
    let proxy = with_probe(Proxy::builder(&upstream), "0s").start();
    let send = |value| proxy.send(&from_tool(Req::pay("k1"), value));

    send("a").assert_problem(502, "outcome-unknown", "unknown");
    send("b").assert_replayed(200);
    assert_eq!(upstream.executions_total(), 1);
}
