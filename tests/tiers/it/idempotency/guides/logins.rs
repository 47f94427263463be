//! The routes that let a login through where it shares its URL with the protected operations.

use serde_json::json;

use crate::support::{
    client::Req,
    proxy::Proxy,
    repo::{code_blocks, read_repo_file},
    upstream::Upstream,
};

#[test]
fn only_the_login_is_forwarded_with_a_key_and_no_user() {
    for (guide, path, field, login) in [
        ("graphql", "/graphql", "operationName", "Login"),
        ("json-rpc", "/rpc", "method", "login"),
    ] {
        let file = read_repo_file(&format!("docs/examples/{guide}.toml"));
        let guide = format!("docs/guides/{guide}.md");
        let login_route = code_blocks(&guide, "toml fragment").remove(0);
        let api = Upstream::payments();
        let proxy = Proxy::builder(&api)
            .route(login_route.split_once("[[route]]").unwrap().1)
            .route(file.split_once("[[route]]").unwrap().1)
            .start();

        let send = |name: &str| {
            let body = json!({ field: name }).to_string();
            proxy.send(&Req::post(path).key("k").body(body))
        };

        send(login).assert_unmarked(201);
        send("pay").assert_problem(400, "caller-unknown", "not-executed");
        assert_eq!(api.executions_total(), 1);
    }
}
