//! Shows which ordinary clients pay twice in shadow mode when a reused connection breaks, and that
//! the documented settings prevent it.

use super::{Gateway, program::Language};
use crate::support::{proxy::Proxy, upstream::Script};

const NO_KEY: &str = "";

/// Loses the response to one payment, and expects that the client then paid `payments` times.
#[track_caller]
fn expect_payments(language: Language, variant: &str, key: &str, payments: usize) {
    let script = Script::on_request(|exchange| match exchange.request.method.as_str() {
        "GET" => exchange.respond(200, &[], b"ok"),
        _ => exchange.pay(),
    });
    let gateway = Gateway::start_with(script, |api| {
        Proxy::builder(api).defaults("mode = 'shadow'")
    });
    gateway.network.lose_reply_to(b"POST /");

    let result = language.post_plainly(variant, &gateway.url(), key);

    // A client that resends hides the error from its caller.
    let expected = if payments == 1 {
        "network error"
    } else {
        "201"
    };
    assert_eq!(gateway.network.lost_replies(), 1);
    assert_eq!(
        (result.as_str(), gateway.api.executions_total()),
        (expected, payments)
    );
}

#[test]
fn key_makes_go_pay_twice() {
    expect_payments(Language::Go, "default", NO_KEY, 1);
    expect_payments(Language::Go, "default", "k", 2);
}

#[test]
fn go_pays_once_with_the_lines_of_the_guide() {
    expect_payments(Language::Go, "as in the guide", "k", 1);
    expect_payments(Language::Go, "as in the guide, empty body", "k", 1);
}

#[test]
fn go_pays_once_without_get_body_unless_the_body_is_empty() {
    expect_payments(Language::Go, "GetBody = nil", "k", 1);
    expect_payments(Language::Go, "GetBody = nil, empty body", "k", 2);
}

#[test]
fn only_the_older_client_of_java_resends() {
    expect_payments(Language::Java, "HttpClient", "k", 1);
    expect_payments(Language::Java, "HttpURLConnection", NO_KEY, 2);
    expect_payments(Language::Java, "HttpURLConnection", "k", 2);
    expect_payments(Language::Java, "HttpURLConnection, retryPost=false", "k", 1);
}

#[test]
fn dotnet_resends_only_a_request_without_content() {
    expect_payments(Language::DotNet, "default", "k", 1);
    expect_payments(Language::DotNet, "null content", NO_KEY, 2);
    expect_payments(Language::DotNet, "null content", "k", 2);
    expect_payments(Language::DotNet, "empty content", "k", 1);
}

#[test]
fn ruby_resends_no_post() {
    expect_payments(Language::Ruby, "default", "k", 1);
}

#[test]
fn guzzle_resends_unless_it_closes_its_connections() {
    expect_payments(Language::Php, "default", NO_KEY, 2);
    expect_payments(Language::Php, "default", "k", 2);
    expect_payments(Language::Php, "Connection: close", "k", 1);
}
