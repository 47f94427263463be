//! Runs the MCP file in the JSON-RPC guide with the MCP SDK's client and server, changing only the
//! addresses. The SDK gives every attempt a new `id`.

use serde_json::{Value, json};

use crate::{
    clients::Client,
    server::Server,
    support::{
        client::Req,
        fault_relay::FaultRelay,
        http1::Address,
        port::ReservedPort,
        proxy::{Proxy, ProxyBuilder},
        repo::code_blocks,
    },
    tools,
};

fn printed_file() -> String {
    code_blocks("docs/guides/json-rpc.md", "toml").remove(1)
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
    fn start(response_format: &str) -> Self {
        Self::with_file(&printed_file(), response_format)
    }

    fn with_file(file: &str, response_format: &str) -> Self {
        let server_port = ReservedPort::new();
        let lookup_port = ReservedPort::new();
        let mut command = tools::node("mcp/server.js");
        command.arg(server_port.address.port().to_string());
        command.arg(lookup_port.address.port().to_string());
        let server = Server::start(command.arg(response_format), server_port.address);
        let before_server = FaultRelay::start(Address::Tcp(server_port.address));

        let file = file.replace("127.0.0.1:9500", &lookup_port.address.to_string());
        let (_, routes) = file.split_once("[[route]]").unwrap();
        let upstream_url = format!("http://{}", before_server.address());
        let proxy = ProxyBuilder::new(&upstream_url).route(routes).start();
        let before_proxy = FaultRelay::start(proxy.address().clone());

        let url = format!("http://{}/mcp", before_proxy.address());
        let client = Client::spawn(tools::node("mcp/client.js").arg(url));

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
        self.client.pay(&json!({ "to": to }))
    }

    fn pay_in_new_session(&self, to: &str) -> String {
        self.client.pay(&json!({ "to": to, "newSession": true }))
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
fn every_lost_json_response_reaches_the_client_after_one_execution() {
    let deployment = Deployment::start("json");
    let hops = [&deployment.before_proxy, &deployment.before_server];
    let recipients: Vec<String> = (0..20).map(|number| format!("payee-{number}")).collect();

    for (to, relay) in recipients.iter().zip(hops.iter().cycle()) {
        deployment.lose_response(relay, to);
        assert_eq!(deployment.pay(to), format!("paid {to}"));
    }

    assert_eq!(deployment.ledger(), json!(recipients));
}

#[test]
fn tool_error_after_a_commit_is_recovered() {
    let deployment = Deployment::start("json");
    let to = "fails-after-commit";

    let first = deployment.pay(to);
    assert_eq!(first, "tool error: the receipt could not be sent");

    assert_eq!(deployment.pay(to), format!("paid {to}"));
    assert_eq!(deployment.ledger(), json!([to]));
}

#[test]
fn retry_in_a_new_session_gets_its_result_and_keeps_that_session() {
    let deployment = Deployment::start("json");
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
fn retry_in_a_new_session_is_refused_without_the_lines_about_sessions() {
    let printed = printed_file();
    let kept: Vec<&str> = printed
        .lines()
        .filter(|line| !line.contains("Mcp-Session-Id"))
        .collect();
    let deployment = Deployment::with_file(&kept.join("\n"), "json");

    deployment.lose_response(&deployment.before_proxy, "payee-1");
    let retry = deployment.pay_in_new_session("payee-1");
    assert!(retry.contains("caller-changed"), "{retry}");

    assert_eq!(deployment.ledger(), json!(["payee-1"]));
}

#[test]
fn stored_event_stream_is_refused_to_a_new_id_and_not_executed_again() {
    let deployment = Deployment::start("events");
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
