//! The routes that let a login through where it shares its URL with the protected operations.

use serde_json::json;

use crate::support::{
    client::Req,
    proxy::Proxy,
    repo::{code_blocks, read_repo_file},
    upstream::{Script, Upstream},
};

#[test]
fn only_the_login_is_forwarded_with_a_key_and_no_user() {
    for (guide, path, field, login, refusal) in [
        ("graphql", "/graphql", "operationName", "Login", 401),
        ("json-rpc", "/rpc", "method", "login", 400),
    ] {
        let file = read_repo_file(&format!("docs/examples/{guide}.toml"));
        let guide = format!("docs/guides/{guide}.md");
        let login_route = code_blocks(&guide, "toml fragment").remove(0);
        let file = file.replacen("[[route]]", &format!("{login_route}\n[[route]]"), 1);

        let api = Upstream::start(Script::on_request(|exchange| {
            if exchange
                .request
                .body
                .bytes
                .starts_with(br#"{"query":"{ me "#)
            {
                exchange.respond(200, &[], br#"{"data": {"me": null}}"#);
            } else {
                exchange.pay();
            }
        }));
        let proxy = Proxy::with_printed_file(&api.url(), &file);

        let send = |name: &str| {
            let body = json!({ field: name }).to_string();
            proxy.send(&Req::post(path).key("k").body(body))
        };

        send(login).assert_unmarked(201);
        send("pay").assert_problem(refusal, "caller-unknown", "not-executed");
        assert_eq!(api.executions_total(), 1);
    }
}
