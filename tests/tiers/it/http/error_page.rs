//! A browser's navigation gets oncegate's problems as a page.

use std::fs;

use crate::support::{
    client::Req,
    proxy::Proxy,
    upstream::{Script, Upstream},
};

const NAVIGATION: &str = "text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8";
const HTML: &str = "text/html; charset=utf-8";

fn in_browser(request: Req) -> Req {
    request.header("Accept", NAVIGATION)
}

#[test]
fn problem_of_the_api_is_not_replaced() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.respond(500, &[("Content-Type", "application/problem+json")], b"{}");
    }));
    let proxy = Proxy::builder(&upstream).start();

    for request in [Req::get("/"), Req::pay("k1"), Req::pay("k1")] {
        assert_eq!(proxy.send(&in_browser(request)).text(), "{}");
    }
    assert_eq!(upstream.requests().len(), 2);
}

#[test]
fn own_page_is_sent_as_it_is_and_follows_a_reload() {
    const PAGE: &str = "<p>Bitte prüfen Sie Ihr Konto. ${HOME} {record_id}";
    let upstream = Upstream::payments();
    let config = Proxy::builder(&upstream).set("server", "error_page = '${file:error.html}'");
    let file = config.dir().join("error.html");
    fs::write(&file, PAGE).unwrap();
    let proxy = config.start();
    let invalid = Req::pay("\"");

    let page = proxy.send(&in_browser(invalid.clone()));
    assert_eq!(page.assert_marked(400, "not-executed").text(), PAGE);
    assert_eq!(page.header("content-type"), Some(HTML));
    assert_eq!(page.header("content-language"), None);
    assert_eq!(proxy.send(&invalid).problem_type(), "key-invalid");

    fs::write(&file, "<p>Neu").unwrap();
    proxy.reload(&config).unwrap();
    assert_eq!(proxy.send(&in_browser(invalid)).text(), "<p>Neu");
}

#[test]
fn path_in_place_of_a_page_gets_a_warning() {
    let proxy = Proxy::builder(&Upstream::payments())
        .set("server", "error_page = 'error.html'")
        .start();

    proxy.wait_log_text("`server.error_page` looks like a path");
}
