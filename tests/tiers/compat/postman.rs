//! Presses Send twice in the quick start, with Newman, which is Postman's command-line runner.

use serde_json::{Value, json};

use crate::{
    support::{
        client::Req,
        example_api::start_example_api,
        proxy::{Proxy, ProxyBuilder},
        upstream::Upstream,
    },
    tools,
};

fn quick_start(api_url: &str) -> Proxy {
    let free_ports = ["--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0"];
    let args = [&["run", "--upstream", api_url][..], &free_ports].concat();
    Proxy::spawn_with(&ProxyBuilder::new(api_url), &args)
}

fn expect_replay(proxy: &Proxy, body: &Value) {
    let url = format!("http://{}/api/payments", proxy.address().tcp());
    let output = tools::stdout(tools::node("postman.js").args([url, body.to_string()]));
    assert_eq!(output, "201 executed\n201 replayed\n");
}

#[test]
fn payment_is_replayed() {
    let (_api, url) = start_example_api();
    let proxy = quick_start(&url);

    expect_replay(
        &proxy,
        &json!({"mode": "raw", "raw": r#"{"amount": 4200}"#}),
    );

    assert_eq!(proxy.send(&Req::get("/api/payments")).json()["count"], 1);
}

#[test]
fn multipart_upload_is_replayed() {
    let api = Upstream::payments();
    let proxy = quick_start(&api.url());
    let fields = json!([
        {"key": "amount", "value": "4200"},
        {"key": "receipt", "type": "file", "src": "package.json"},
    ]);

    expect_replay(&proxy, &json!({"mode": "formdata", "formdata": fields}));

    let body = String::from_utf8(api.last_request().body.bytes).unwrap();
    assert!(body.contains(include_str!("package.json")), "{body}");
    assert_eq!(api.executions_total(), 1);
}
