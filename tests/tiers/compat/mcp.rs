//! Runs the example file for MCP with the clients and servers of the TypeScript and
//! Python SDKs, changing only the addresses. The SDKs give every attempt a new `id`.

use std::process::Command;

use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use crate::{
    clients::Client,
    server::Server,
    support::{
        client::Req,
        fault_relay::FaultRelay,
        http1::Address,
        port::ReservedPort,
        proxy::{Proxy, ProxyBuilder},
        repo::read_repo_file,
    },
    tools,
};

const EXAMPLE: &str = "docs/examples/mcp.toml";

fn printed_routes() -> String {
    let file = read_repo_file(EXAMPLE);
    file.split_once("[[route]]").unwrap().1.to_owned()
}

/// Returns the lookup service's result, which the example shows in a comment.
fn printed_result() -> String {
    let file = read_repo_file(EXAMPLE);
    let comment = file.lines().find(|line| line.starts_with("# {"));
    comment.unwrap().trim_start_matches("# ").to_owned()
}

/// Returns a version 4 UUID, which is the same in every attempt of the operation `name`.
fn key_of(name: &str) -> String {
    let bytes = Sha256::digest(name)[..16].try_into().unwrap();
    let uuid = uuid::Builder::from_random_bytes(bytes).into_uuid();
    uuid.to_string()
}

#[derive(Clone, Copy)]
enum Sdk {
    TypeScript,
    Python,
}

impl Sdk {
    /// `program` is `client` or `server`.
    fn command(self, program: &str) -> Command {
        match self {
            Self::TypeScript => tools::node(&format!("mcp/{program}.js")),
            Self::Python => {
                let mut python = tools::python();
                python.arg(format!("mcp/{program}.py"));
                python
            }
        }
    }
}

/// An MCP client, oncegate and an MCP server, with a relay that can lose responses on each hop.
struct Deployment {
    client: Client,
    before_proxy: FaultRelay,
    _proxy: Proxy,
    before_server: FaultRelay,
    _server: Server,
    lookup_port: ReservedPort,
}

impl Deployment {
    /// `response_format` is `json` or `events`.
    fn start(sdk: Sdk, response_format: &str) -> Self {
        Self::with_routes(sdk, &printed_routes(), response_format)
    }

    fn with_routes(sdk: Sdk, routes: &str, response_format: &str) -> Self {
        let server_port = ReservedPort::new();
        let lookup_port = ReservedPort::new();
        let mut command = sdk.command("server");
        command.arg(server_port.address.port().to_string());
        command.arg(lookup_port.address.port().to_string());
        command.arg(printed_result());
        let server = Server::start(command.arg(response_format), server_port.address);
        let before_server = FaultRelay::start(Address::Tcp(server_port.address));

        let routes = routes.replace("127.0.0.1:9500", &lookup_port.address.to_string());
        let upstream_url = format!("http://{}", before_server.address());
        let proxy = ProxyBuilder::new(&upstream_url).route(&routes).start();
        let before_proxy = FaultRelay::start(proxy.address().clone());

        let url = format!("http://{}/mcp", before_proxy.address());
        let client = Client::spawn(sdk.command("client").arg(url));

        Self {
            client,
            before_proxy,
            _proxy: proxy,
            before_server,
            _server: server,
            lookup_port,
        }
    }

    /// Makes one attempt to pay `to`, and returns its result or error.
    fn pay(&self, to: &str) -> String {
        self.client.pay(&json!({ "to": to, "key": key_of(to) }))
    }

    fn pay_in_new_session(&self, to: &str) -> String {
        self.client
            .pay(&json!({ "to": to, "key": key_of(to), "newSession": true }))
    }

    /// Makes an attempt whose response `relay` loses.
    #[track_caller]
    fn lose_response(&self, relay: &FaultRelay, to: &str) {
        relay.lose_reply_to(to.as_bytes());

        let result = self.pay(to);
        assert!(result.starts_with("error: "), "{result}");
    }

    /// Returns the recipient of each execution, in order.
    fn ledger(&self) -> Value {
        let lookup = Address::Tcp(self.lookup_port.address);
        Req::get("/ledger").send(&lookup).json()
    }
}

#[test]
fn retry_gets_the_result_after_a_lost_response_or_an_error_that_follows_the_commit() {
    for sdk in [Sdk::TypeScript, Sdk::Python] {
        let deployment = Deployment::start(sdk, "json");
        let hops = [&deployment.before_proxy, &deployment.before_server];
        let mut recipients: Vec<String> = (0..20).map(|number| format!("payee-{number}")).collect();

        for (to, relay) in recipients.iter().zip(hops.iter().cycle()) {
            deployment.lose_response(relay, to);
            assert_eq!(deployment.pay(to), format!("paid {to}"));
        }

        let to = "fails-after-commit";
        let first = deployment.pay(to);
        assert!(first.starts_with("tool error: "), "{first}");
        assert_eq!(deployment.pay(to), format!("paid {to}"));
        recipients.push(to.to_owned());

        assert_eq!(deployment.ledger(), json!(recipients));
    }
}

#[test]
fn tool_that_asks_for_confirmation_runs_once() {
    let deployment = Deployment::start(Sdk::Python, "json");
    let pay = |to, answer| {
        deployment
            .client
            .pay(&json!({ "to": to, "key": key_of(to), "answer": answer }))
    };

    assert_eq!(pay("hesitant", "decline"), "declined");
    assert_eq!(pay("hesitant", "accept"), "paid hesitant");
    assert_eq!(pay("hesitant", "decline"), "paid hesitant");

    for (to, relay, request) in [
        ("asked-twice", &deployment.before_proxy, "asked-twice"),
        ("replayed", &deployment.before_proxy, "inputResponses"),
        ("probed", &deployment.before_server, "inputResponses"),
    ] {
        relay.lose_reply_to(request.as_bytes());
        let first = pay(to, "accept");
        assert!(first.starts_with("error: "), "{first}");

        assert_eq!(pay(to, "accept"), format!("paid {to}"));
    }

    assert_eq!(
        deployment.ledger(),
        json!(["hesitant", "asked-twice", "replayed", "probed"])
    );
}

#[test]
fn retry_in_a_new_session_gets_its_result_and_keeps_that_session() {
    let deployment = Deployment::start(Sdk::TypeScript, "json");
    assert_eq!(deployment.pay("payee-1"), "paid payee-1");

    deployment.lose_response(&deployment.before_proxy, "payee-2");
    assert_eq!(deployment.pay_in_new_session("payee-2"), "paid payee-2");

    // This would get 404 if the replay had given the client the ID of the old session.
    assert_eq!(deployment.pay("payee-3"), "paid payee-3");
    assert_eq!(
        deployment.ledger(),
        json!(["payee-1", "payee-2", "payee-3"])
    );
}

#[test]
fn two_sessions_cannot_share_a_result_by_choosing_the_same_key() {
    let deployment = Deployment::start(Sdk::TypeScript, "json");
    let pay_in_new_session = |key: &str| {
        let call = json!({ "to": "carol", "key": key, "newSession": true });
        deployment.client.pay(&call)
    };

    for key in ["transfer-1", "00000000-0000-0000-0000-000000000001"] {
        let refusal = pay_in_new_session(key);
        assert!(refusal.contains("key-invalid"), "{key}: {refusal}");
    }
    assert_eq!(deployment.ledger(), json!([]));

    let version_7 = "019A3F5C-7B2E-7D41-9C68-3E5F0A1B2C4D";
    for key in [&key_of("first"), version_7] {
        assert_eq!(pay_in_new_session(key), "paid carol");
    }
    assert_eq!(deployment.ledger(), json!(["carol", "carol"]));
}

#[test]
fn tool_that_asks_for_confirmation_needs_a_random_key_too() {
    let deployment = Deployment::start(Sdk::Python, "json");

    let call = json!({ "to": "carol", "key": "transfer-1", "answer": "accept" });
    let refusal = deployment.client.pay(&call);

    assert!(refusal.starts_with("error: "), "{refusal}");
    assert_eq!(deployment.ledger(), json!([]));
}

#[test]
fn retry_in_a_new_session_is_refused_without_the_lines_about_sessions() {
    let printed = printed_routes();
    let kept: Vec<&str> = printed
        .lines()
        .filter(|line| !line.contains("Mcp-Session-Id"))
        .collect();
    let deployment = Deployment::with_routes(Sdk::TypeScript, &kept.join("\n"), "json");

    deployment.lose_response(&deployment.before_proxy, "payee-1");
    let retry = deployment.pay_in_new_session("payee-1");
    assert!(retry.contains("caller-changed"), "{retry}");

    assert_eq!(deployment.ledger(), json!(["payee-1"]));
}

#[test]
fn stored_event_stream_is_refused_to_a_new_id_and_not_executed_again() {
    let deployment = Deployment::start(Sdk::TypeScript, "events");
    assert_eq!(deployment.pay("payee-1"), "paid payee-1");

    deployment.lose_response(&deployment.before_proxy, "payee-2");
    let retry = deployment.pay("payee-2");
    assert!(retry.contains("response-not-stored"), "{retry}");

    // `unknown_if` does not see an error inside a stream, so no probe recovers the result.
    let failing = "fails-after-commit";
    assert!(deployment.pay(failing).starts_with("tool error: "));
    let retry = deployment.pay(failing);
    assert!(retry.contains("response-not-stored"), "{retry}");

    assert_eq!(deployment.ledger(), json!(["payee-1", "payee-2", failing]));
}
