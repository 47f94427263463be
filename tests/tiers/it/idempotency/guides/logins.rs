//! The route that lets a login through where it shares its URL with the protected operations.

use serde_json::json;

use crate::support::{
    client::Req,
    proxy::Proxy,
    repo::code_blocks,
    upstream::{Script, Upstream},
};

#[test]
fn only_the_login_is_forwarded_with_a_key_and_no_user() {
    let guide = "docs/guides/json-rpc.md";
    let login_route = code_blocks(guide, "toml fragment").remove(0);
    let route = code_blocks(guide, "diff").pop().unwrap();
    let route = Vec::from_iter(route.lines().map(|line| line.trim_prefix('+'))).join("\n");

    let api = Upstream::start(Script::pay());
    let proxy = Proxy::with_printed_file(&api.url(), &format!("{login_route}\n{route}"));

    let send = |method: &str| {
        let body = json!({ "method": method }).to_string();
        proxy.send(&Req::post("/rpc").key("k").body(body))
    };

    send("login").assert_unmarked(201);
    send("pay").assert_problem(400, "caller-unknown", "not-executed");
    assert_eq!(api.executions_total(), 1);
}
