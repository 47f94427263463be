//! Identifying callers and authorizing replays.

mod body_headers;
mod body_scope;
mod body_settings;
mod caller_headers;
mod changing_credentials;
mod client_cert;
mod client_headers;
mod consuming_lookup;
mod digest_challenge;
mod forged_subject;
mod forward_auth;
mod jwks;
mod jwt;
mod jwt_claim_types;
mod jwt_key_encodings;
mod jwt_secret;
mod lookup_by_post;
mod query_scope;
mod replay_authorization;
mod scope;
mod shadow_lookup;
mod suspected_duplicates;
mod tool_headers;
mod trusted_header;

use crate::support::{
    client::Req,
    jwt::{AUDIENCE, ISSUER},
    proxy::{ADMIN_TOKEN, CliOutput, Proxy, ProxyBuilder, run_cli},
    upstream::{Script, Upstream},
};

/// Executes `request` with the header `name`, and asserts that only the same value gets the replay.
fn assert_compared(proxy: &Proxy, request: &Req, name: &str) {
    let with = |value: &str| request.clone().header(name, value);
    proxy.send(&with("A")).assert_executed(201);
    for other in [with("secret-B"), with(""), with("A").header(name, "B")] {
        let text = proxy
            .send(&other)
            .assert_problem(409, "caller-changed", "mismatch")
            .text();
        assert!(
            text.contains(&name.to_lowercase()) && !text.contains("secret-B"),
            "{text}"
        );
    }
    proxy
        .send(request)
        .assert_problem(409, "caller-changed", "mismatch");
    proxy.send(&with("A")).assert_replayed(201);
}

/// Runs `keys show --key k1` with additional arguments.
fn show_record(proxy: &Proxy, more: &[&str]) -> CliOutput {
    let (file, admin) = (proxy.config.file(), proxy.admin_address());
    let mut args = vec![
        "keys",
        "show",
        "--key",
        "k1",
        "--config",
        file.to_str().unwrap(),
    ];
    args.extend(["--admin", admin.as_str(), "--token", ADMIN_TOKEN]);
    args.extend_from_slice(more);
    run_cli(&args)
}

const SCOPE: &str = "scope = [\"forward-auth\"]";

fn forward_auth_proxy(upstream: &Upstream, settings: &str) -> ProxyBuilder {
    let table = format!("forward_auth = {{ request = \"GET /me\", {settings} }}");
    Proxy::builder(upstream).defaults(SCOPE).defaults(&table)
}

/// A payments API whose `/me` identifies the user whose name appears in any header.
fn api_with_users() -> Script {
    Script::on_request(|exchange| {
        if exchange.request.target != "/me" {
            return exchange.pay();
        }
        let headers = &exchange.request.head.headers;
        let user = ["alice", "bob"]
            .iter()
            .position(|user| headers.iter().any(|(_, value)| value.contains(*user)));
        // The ID 0 would be a guest's.
        match user.map(|index| (index + 1).to_string()) {
            Some(id) => exchange.respond(
                200,
                &[("X-User", id.as_str())],
                format!(r#"{{"id":{id}}}"#).as_bytes(),
            ),
            None => exchange.respond(401, &[("WWW-Authenticate", "Token")], b"log in"),
        }
    })
}

/// Configures JWT verification with `keys` in a JWKS file.
fn jwt_proxy(upstream: &Upstream, keys: &str) -> ProxyBuilder {
    let builder = Proxy::builder(upstream)
        .defaults("scope = [\"jwt:sub\"]")
        .set("jwt", "jwks = \"file:jwks.json\"")
        .set("jwt", &format!("issuer = {ISSUER:?}"))
        .set("jwt", &format!("audience = [\"other\", {AUDIENCE:?}]"));
    write_keys(&builder, keys);
    builder
}

fn write_keys(builder: &ProxyBuilder, keys: &str) {
    std::fs::write(builder.dir().join("jwks.json"), keys).unwrap();
}
