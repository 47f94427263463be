//! Runs the example file for MCP with the clients and servers of the TypeScript and
//! Python SDKs, changing only the addresses. The SDKs give every attempt a new `id`.

use std::process::Command;

use serde_json::{Value, json};

use crate::{
    clients::Client,
    scenarios::{self, key_of},
    server::Server,
    support::{
        client::Req,
        comparison::{Difference, assert_same_except},
        fault_relay::FaultRelay,
        http1::Address,
        port::ReservedPort,
        proxy::Proxy,
        repo::read_repo_file,
    },
    tools,
};

const EXAMPLE: &str = "docs/examples/mcp.toml";

/// Returns the lookup service's result, which the example shows in a comment.
fn printed_result() -> String {
    let file = read_repo_file(EXAMPLE);
    let comment = file.lines().find(|line| line.starts_with("# {"));
    comment.unwrap().trim_start_matches("# ").to_owned()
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

/// An MCP server and its lookup service.
struct Api {
    _server: Server,
    port: ReservedPort,
    lookup_port: ReservedPort,
}

impl Api {
    /// `response_format` is `json`, `sessions` or `events`.
    fn start(sdk: Sdk, response_format: &str) -> Self {
        let (port, lookup_port) = (ReservedPort::new(), ReservedPort::new());
        let mut command = sdk.command("server");
        command.arg(port.address.port().to_string());
        command.arg(lookup_port.address.port().to_string());
        command.arg(printed_result()).arg(response_format);

        Self {
            _server: Server::start(&mut command, port.address),
            port,
            lookup_port,
        }
    }

    fn example_file(&self) -> String {
        read_repo_file(EXAMPLE).replace("127.0.0.1:9500", &self.lookup_port.address.to_string())
    }

    /// Returns the recipient of each execution, in order.
    fn ledger(&self) -> Vec<String> {
        let lookup = Address::Tcp(self.lookup_port.address);
        serde_json::from_value(Req::get("/ledger").send(&lookup).json()).unwrap()
    }
}

/// Runs `application.js` against a new server, once directly and once through oncegate.
fn compare(server: Sdk) {
    let run = |is_proxied: bool| {
        let api = Api::start(server, "json");
        let file = is_proxied.then(|| api.example_file());
        let script = tools::node("mcp/application.js");
        let seen = scenarios::run(script, api.port.address, file.as_deref());
        (seen, api.ledger().join(" "))
    };
    let (direct, direct_ledger) = run(false);
    let (proxied, ledger) = run(true);

    let intended = [
        Difference {
            scenario: "failure after the payment",
            proxied: json!(["tool error", "paid fails-after-commit"]),
            reason: "the probe finds the first transfer",
        },
        Difference {
            scenario: "expiry after the payment",
            proxied: json!(["paid late", "error: caller-changed"]),
            reason: "the renewed retry would pay again, and may come from another user",
        },
        Difference {
            scenario: "lost response",
            proxied: json!(["error: outcome-unknown", "paid lost"]),
            reason: "the network error has a status",
        },
        Difference {
            scenario: "API outage",
            proxied: json!(["error: upstream-unreachable", "paid api"]),
            reason: "the network error has a status",
        },
        Difference {
            scenario: "store outage",
            proxied: json!(["1", "error: store-unavailable", "paid store"]),
            reason: "a transfer that cannot be recorded is refused",
        },
    ];
    assert_same_except(&direct, &proxied, &intended);

    assert_eq!(
        ledger,
        "success ask-decline ask-capability busy fails-after-commit expired late read lost api store"
    );
    assert_eq!(
        direct_ledger,
        "success ask-decline ask-capability busy fails-after-commit fails-after-commit expired \
         late late read lost lost api store store"
    );
}

#[test]
fn agent_sees_the_same_with_the_typescript_server() {
    compare(Sdk::TypeScript);
}

#[test]
fn agent_sees_the_same_with_the_python_server() {
    compare(Sdk::Python);
}

/// An MCP client, oncegate and an MCP server, with a relay that can lose responses on each hop.
struct Deployment {
    client: Client,
    before_proxy: FaultRelay,
    proxy: Proxy,
    before_server: FaultRelay,
    api: Api,
}

impl Deployment {
    fn start(sdk: Sdk, response_format: &str) -> Self {
        let api = Api::start(sdk, response_format);
        Self::with_file(sdk, &api.example_file(), api)
    }

    fn with_file(sdk: Sdk, file: &str, api: Api) -> Self {
        let before_server = FaultRelay::start(Address::Tcp(api.port.address));
        let upstream_url = format!("http://{}", before_server.address());
        let proxy = Proxy::with_printed_file(&upstream_url, file);
        let before_proxy = FaultRelay::start(proxy.address().clone());

        let url = format!("http://{}/mcp", before_proxy.address());
        let client = Client::spawn(sdk.command("client").arg(url));

        Self {
            client,
            before_proxy,
            proxy,
            before_server,
            api,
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
        json!(self.api.ledger())
    }
}

#[test]
fn retry_gets_the_result_after_a_lost_response_or_an_error_that_follows_the_commit() {
    for sdk in [Sdk::TypeScript, Sdk::Python] {
        let deployment = Deployment::start(sdk, "json");
        let hops = [&deployment.before_proxy, &deployment.before_server];
        let mut recipients: Vec<String> = (0..20).map(|number| format!("payee-{number}")).collect();

        // The client's first call gets -32020, because it lacks the header for its argument.
        let call = json!({ "to": "payee-0", "key": key_of("payee-0"), "listed": false });
        assert_eq!(deployment.client.pay(&call), "paid payee-0");

        for (to, relay) in recipients[1..].iter().zip(hops.iter().cycle()) {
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

    assert_eq!(pay("ask-hesitant", "decline"), "declined");
    assert_eq!(pay("ask-hesitant", "accept"), "paid ask-hesitant");
    assert_eq!(pay("ask-hesitant", "decline"), "paid ask-hesitant");

    for (to, relay, request) in [
        ("ask-twice", &deployment.before_proxy, "ask-twice"),
        ("ask-replayed", &deployment.before_proxy, "inputResponses"),
        ("ask-probed", &deployment.before_server, "inputResponses"),
    ] {
        relay.lose_reply_to(request.as_bytes());
        let first = pay(to, "accept");
        assert!(first.starts_with("error: "), "{first}");

        assert_eq!(pay(to, "accept"), format!("paid {to}"));
    }

    assert_eq!(
        deployment.ledger(),
        json!(["ask-hesitant", "ask-twice", "ask-replayed", "ask-probed"])
    );
}

/// Only the older protocol, which has sessions, has the error -32042.
#[test]
fn call_runs_once_after_the_user_has_opened_a_url() {
    let deployment = Deployment::start(Sdk::TypeScript, "sessions");

    let refusal = deployment.pay("unlinked");
    assert!(refusal.contains("URL elicitation required"), "{refusal}");

    for _ in 0..2 {
        assert_eq!(deployment.pay("unlinked"), "paid unlinked");
    }
    assert_eq!(deployment.ledger(), json!(["unlinked"]));
}

#[test]
fn retry_in_a_new_session_gets_its_result_and_keeps_that_session() {
    let deployment = Deployment::start(Sdk::TypeScript, "sessions");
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
    let deployment = Deployment::start(Sdk::TypeScript, "sessions");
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
fn call_with_an_unsupported_version_can_be_corrected() {
    for sdk in [Sdk::TypeScript, Sdk::Python] {
        let deployment = Deployment::start(sdk, "json");
        let send = |version: &str| {
            let meta = json!({
                "idempotencyKey": key_of("k"),
                "io.modelcontextprotocol/protocolVersion": version,
                "io.modelcontextprotocol/clientInfo": { "name": "agent", "version": "1.0.0" },
                "io.modelcontextprotocol/clientCapabilities": {},
            });
            let params =
                json!({ "name": "create_transfer", "arguments": { "to": "bob" }, "_meta": meta });
            let call =
                json!({ "jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": params });

            let request = Req::post("/mcp")
                .auth("alice")
                .without("Host")
                .header("Host", &deployment.api.port.address.to_string())
                .header("Accept", "application/json, text/event-stream")
                .header("MCP-Protocol-Version", version)
                .header("Mcp-Method", "tools/call")
                .header("Mcp-Name", "create_transfer")
                .header("Mcp-Param-To", "bob");
            deployment.proxy.send(&request.body(call.to_string()))
        };

        let refusal = send("2099-01-01").assert_released(400).json();
        assert_eq!(refusal["error"]["code"], -32022);

        send("2026-07-28").assert_executed(200);
        send("2026-07-28").assert_replayed(200);
        assert_eq!(deployment.ledger(), json!(["bob"]));
    }
}

#[test]
fn retry_in_a_new_session_is_refused_without_the_lines_about_sessions() {
    let api = Api::start(Sdk::TypeScript, "sessions");
    let printed = api.example_file();
    let kept: Vec<&str> = printed
        .lines()
        .filter(|line| !line.contains("Mcp-Session-Id"))
        .collect();
    let deployment = Deployment::with_file(Sdk::TypeScript, &kept.join("\n"), api);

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
