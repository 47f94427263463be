//! `error_json`, which replaces the body of a route's problems.

use serde_json::{Value, json};

use crate::support::{
    client::{Req, Response},
    proxy::{Proxy, run_cli_in},
    upstream::Upstream,
};

const TEMPLATE: &str = "error_json = { code = 1, error = '{detail}', more = ['{type}', '{a b}'] }";

fn headers_of_any_body(response: &Response) -> Vec<(String, String)> {
    let mut headers = response.headers_except_date();
    headers.retain(|(name, _)| !["Content-Type", "Content-Length"].contains(&name.as_str()));
    headers
}

#[test]
fn only_the_body_and_its_type_change() {
    let upstream = Upstream::payments();
    let builder = || Proxy::builder(&upstream).defaults(r#"key.pattern = '[^"{}\\]+'"#);
    let (plain, proxy) = (builder().start(), builder().defaults(TEMPLATE).start());
    for proxy in [&plain, &proxy] {
        proxy.send(&Req::pay("used")).assert_executed(201);
    }
    upstream.stop();

    for request in [
        Req::pay("used").body("{}"),
        // The detail quotes the pattern.
        Req::pay("{"),
        Req::post("/pay").key("no caller"),
        Req::pay("unreachable"),
        Req::get("/unprotected"),
    ] {
        let (problem, response) = (plain.send(&request), proxy.send(&request));

        let document = problem.json();
        let expected =
            json!({"code": 1, "error": document["detail"], "more": [document["type"], "{a b}"]});
        assert_eq!(response.json(), expected);
        assert_eq!(response.headers("content-type"), ["application/json"]);
        assert_eq!(response.status, problem.status);
        assert_eq!(
            headers_of_any_body(&response),
            headers_of_any_body(&problem)
        );
    }
}

#[test]
fn route_replaces_or_clears_the_template_and_a_browser_gets_the_page() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .defaults(TEMPLATE)
        .defaults("key.required = true")
        .route("name = 'own'\npath = '/own'\nerror_json.failed = true")
        .route("name = 'plain'\npath = '/plain'\nerror_json = {}")
        .start();

    assert_eq!(
        proxy.send(&Req::post("/own")).json(),
        json!({"failed": true})
    );
    proxy
        .send(&Req::post("/plain"))
        .assert_problem(400, "key-missing", "not-executed");

    let navigation = Req::post("/own").header("Accept", "text/html,application/xhtml+xml");
    assert!(
        proxy
            .send(&navigation)
            .text()
            .starts_with("<!DOCTYPE html>")
    );
}

#[test]
fn other_placeholders_are_refused() {
    let upstream = Upstream::payments();

    for (text, expected) in [
        ("{key}", "is not allowed here"),
        ("{header:X-A}", "is not allowed here"),
        ("Error: {detail}", "must be a whole value"),
    ] {
        let config = Proxy::builder(&upstream).defaults(&format!("error_json.a = '{text}'"));
        let (_, log) = config.start_expecting_exit();
        assert!(log.contains(expected), "{log}");
    }
}

#[test]
fn openapi_describes_the_template() {
    let config = Proxy::builder(&Upstream::payments()).defaults(TEMPLATE);
    config.write();
    let document = json!({
        "openapi": "3.1.0",
        "info": {"title": "a", "version": "1"},
        "paths": {"/pay": {"post": {"responses": {"201": {"description": "Paid"}}}}},
    });
    std::fs::write(config.dir().join("api.json"), document.to_string()).unwrap();

    let output = run_cli_in(config.dir(), &["openapi", "api.json"]);

    let document: Value = serde_json::from_str(&output.stdout).unwrap();
    let properties = json!({
        "code": {"type": "number"},
        "error": {"type": "string"},
        "more": {"type": "array", "items": {}},
    });
    assert_eq!(
        document["paths"]["/pay"]["post"]["responses"]["409"]["content"],
        json!({"application/json": {"schema": {"type": "object", "properties": properties}}})
    );
}
