//! Apollo Client and Apollo Server, with the example file for GraphQL between them. Only its
//! addresses are changed.

use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use crate::{
    clients::Client,
    server::Server,
    support::{
        client::Req, drill::Drill, fault_relay::FaultRelay, http1::Address, metrics::Scrape,
        port::ReservedPort, proxy::Proxy, repo::read_repo_file,
    },
    tools,
};

/// Occurs in every request with a persisted query.
const HASH: &[u8] = b"sha256Hash";
/// Occurs in every request with the text of a mutation.
const QUERY: &[u8] = b"mutation Create";

const TRANSFER: &str =
    "mutation CreateTransfer($input: Details!) { createTransfer(input: $input) { id userErrors } }";
const REFUND: &str =
    "mutation CreateRefund($input: Details!) { createRefund(input: $input) { id userErrors } }";

/// Apollo Server behind oncegate, with a relay on each side of oncegate.
struct Deployment {
    client_relay: FaultRelay,
    proxy: Proxy,
    api_relay: FaultRelay,
    control: Address,
    _server: Server,
    _ports: [ReservedPort; 2],
}

impl Deployment {
    fn start() -> Self {
        let api = ReservedPort::new();
        let control = ReservedPort::new();
        let mut command = tools::node("apollo/server.js");
        command.arg(api.address.port().to_string());
        command.arg(control.address.port().to_string());
        let server = Server::start(&mut command, control.address);

        let api_relay = FaultRelay::start(Address::Tcp(api.address));
        let api_url = format!("http://{}", api_relay.address());
        let file = read_repo_file("docs/examples/graphql.toml");
        let proxy = Proxy::with_printed_file(&api_url, &file);

        Self {
            client_relay: FaultRelay::start(proxy.address().clone()),
            proxy,
            api_relay,
            control: Address::Tcp(control.address),
            _server: server,
            _ports: [api, control],
        }
    }

    fn forget_persisted_queries(&self) {
        assert_eq!(Req::post("/forget").send(&self.control).status, 200);
    }

    /// Returns the ID of each row that a request with `key` has created.
    fn rows(&self, key: &str) -> Vec<String> {
        let rows = Req::get("/rows").send(&self.control).json();
        let rows = rows.as_array().unwrap().iter();
        rows.filter(|row| row["key"] == key)
            .map(|row| row["id"].to_string())
            .collect()
    }

    /// Calls `operation` with Apollo Client, which must get the result of its only execution.
    fn expect_one_execution(&self, client: &Client, key: &str, operation: &str, mode: Mode) {
        let result = client.pay(&json!({
            "url": format!("http://{}", self.client_relay.address()),
            "token": "alice",
            "key": key,
            "amount": 5,
            "operation": operation,
            "isPersisted": mode != Mode::FullQuery,
        }));
        assert_eq!(self.rows(key), [result], "{key}");
    }
}

/// How the server learns the text of a mutation.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Mode {
    /// The client sends a hash, is told that it is unknown, and sends it again with the text.
    NewHash,
    /// The client sends a hash that the server knows.
    KnownHash,
    /// The client does not use persisted queries.
    FullQuery,
}

/// A response that does not arrive.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Loss {
    Nothing,
    /// The client does not learn that its hash is unknown.
    NotFound,
    /// The client does not get the result.
    Result,
    /// oncegate does not get the result, and has to probe.
    UpstreamResult,
}

#[test]
fn every_client_gets_the_result_of_one_execution() {
    let deployment = Deployment::start();
    let client = Client::node("Apollo Client");

    // The calls with a new hash come first, so that the server knows it afterwards.
    let modes = [Mode::NewHash, Mode::KnownHash, Mode::FullQuery];
    let losses = [
        Loss::Nothing,
        Loss::NotFound,
        Loss::Result,
        Loss::UpstreamResult,
    ];

    for operation in ["CreateTransfer", "CreateRefund"] {
        for mode in modes {
            for loss in losses {
                let executing_request = match mode {
                    Mode::KnownHash => HASH,
                    Mode::NewHash | Mode::FullQuery => QUERY,
                };
                match loss {
                    Loss::Nothing => {}
                    Loss::NotFound if mode != Mode::NewHash => continue,
                    Loss::NotFound => deployment.client_relay.lose_reply_to(HASH),
                    Loss::Result => deployment.client_relay.lose_reply_to(executing_request),
                    // The example has a probe only for transfers.
                    Loss::UpstreamResult if operation != "CreateTransfer" => continue,
                    Loss::UpstreamResult => deployment.api_relay.lose_reply_to(executing_request),
                }
                if mode == Mode::NewHash {
                    deployment.forget_persisted_queries();
                }

                let key = format!("{operation}-{mode:?}-{loss:?}");
                deployment.expect_one_execution(&client, &key, operation, mode);
            }
        }
    }

    assert_eq!(deployment.client_relay.lost_replies(), 8);
    assert_eq!(deployment.api_relay.lost_replies(), 3);
    deployment.proxy.expect_no_problem();
}

#[test]
fn persisted_mutation_passes_a_drill() {
    let deployment = Deployment::start();
    let drill = Drill::start(deployment.proxy.address(), 1, &[]);

    let result = Client::node("Apollo Client").pay(&json!({
        "url": drill.url,
        "token": "alice",
        "key": "drill",
        "amount": 5,
        "operation": "CreateTransfer",
        "isPersisted": true,
    }));

    drill.expect_pass();
    assert_eq!(deployment.rows("drill"), [result]);
}

/// Returns a call of `operation` with the text `query`, and with its hash.
fn persisted(operation: &str, query: &str) -> Value {
    let hash = hex::encode(Sha256::digest(query));
    json!({
        "operationName": operation,
        "query": query,
        "variables": { "input": { "amount": 5 } },
        "extensions": { "persistedQuery": { "version": 1, "sha256Hash": hash } },
    })
}

/// Returns `call` with another value of a member.
fn with(call: &Value, member: &str, value: impl Into<Value>) -> Value {
    let mut changed = call.clone();
    changed[member] = value.into();
    changed
}

fn without(call: &Value, member: &str) -> Value {
    let mut changed = call.clone();
    changed.as_object_mut().unwrap().remove(member);
    changed
}

fn post(key: &str, call: &Value) -> Req {
    Req::post("/graphql")
        .auth("alice")
        .key(key)
        .body(call.to_string())
}

#[test]
fn changed_retry_of_a_persisted_query_never_executes() {
    let deployment = Deployment::start();
    let proxy = &deployment.proxy;
    let transfer = persisted("CreateTransfer", TRANSFER);
    let refund = persisted("CreateRefund", REFUND);

    for (key, call, other) in [
        ("transfer", &transfer, &refund),
        ("refund", &refund, &transfer),
    ] {
        let first = proxy.send(&post(key, call));
        first.assert_executed(200);

        // The hash names the operation, so any text beside it gets that operation's result.
        for retry in [
            without(call, "query"),
            with(call, "query", other["query"].clone()),
        ] {
            let replay = proxy.send(&post(key, &retry));
            assert_eq!(replay.assert_replayed(200).text(), first.text());
        }

        // Most of these take another route, which must find the same record.
        for retry in [
            with(call, "operationName", other["operationName"].clone()),
            without(call, "operationName"),
            with(call, "extensions", other["extensions"].clone()),
            without(call, "extensions"),
            with(call, "variables", json!({ "input": { "amount": 6 } })),
        ] {
            let refusal = proxy.send(&post(key, &retry));
            refusal.assert_problem(422, "key-reused", "mismatch");
        }

        assert_eq!(deployment.rows(key).len(), 1, "{key}");
    }
}

#[test]
fn query_is_compared_unless_the_server_has_verified_its_hash() {
    let deployment = Deployment::start();
    let proxy = &deployment.proxy;

    for (operation, query) in [("CreateTransfer", TRANSFER), ("CreateRefund", REFUND)] {
        let call = persisted(operation, query);
        let other_query = query.replace(" userErrors", "");

        let wrong_hash = with(&call, "query", other_query.as_str());
        assert_eq!(
            proxy
                .send(&post(&format!("wrong-{operation}"), &wrong_hash))
                .status,
            400
        );
        assert!(deployment.rows(&format!("wrong-{operation}")).is_empty());

        let no_hash = without(&call, "extensions");
        proxy.send(&post(operation, &no_hash)).assert_executed(200);
        let retry = with(&no_hash, "query", other_query);
        proxy
            .send(&post(operation, &retry))
            .assert_problem(422, "key-reused", "mismatch");
        assert_eq!(deployment.rows(operation).len(), 1);
    }
}

#[test]
fn failures_are_not_taken_for_transfers() {
    let deployment = Deployment::start();
    let proxy = &deployment.proxy;
    let transfer = persisted("CreateTransfer", TRANSFER);

    let stranger = post("stranger", &transfer)
        .without("Authorization")
        .auth("mallory");
    proxy.send(&stranger).assert_marked(401, "not-executed");

    let refused = with(&transfer, "variables", json!({ "input": { "amount": 0 } }));
    proxy
        .send(&post("refused", &refused))
        .assert_marked(200, "unknown");

    // Only one request in ten seconds is checked, so a check of either failure would displace this.
    proxy.send(&post("made", &transfer)).assert_executed(200);
    let passed_checks =
        r#"oncegate_probe_checks_total{route="create-transfer-persisted",verdict="executed"}"#;
    proxy.wait_until("the check has passed", || {
        Scrape::fetch(proxy).get(passed_checks) > 0.0
    });

    let executions = ["stranger", "refused", "made"].map(|key| deployment.rows(key).len());
    assert_eq!(executions, [0, 0, 1]);
}

#[test]
fn probe_recovers_a_transfer_for_a_renewed_token_and_for_no_other_user() {
    let deployment = Deployment::start();
    let call = persisted("CreateTransfer", TRANSFER);
    let send = |token| {
        let request = post("shared", &call).without("Authorization").auth(token);
        deployment.proxy.send(&request)
    };

    deployment.api_relay.lose_reply_to(QUERY);
    send("alice").assert_problem(502, "outcome-unknown", "unknown");

    let other = send("bob").assert_executed(200).json();
    assert_eq!(other["data"]["createTransfer"]["id"], 1);

    let payload = json!({ "__typename": "Payload", "id": 0, "userErrors": [] });
    assert_eq!(
        send("alice-renewed").assert_replayed(200).json(),
        json!({ "data": { "createTransfer": payload } })
    );
    assert_eq!(deployment.rows("shared"), ["0", "1"]);
}

#[test]
fn query_with_a_field_error_is_not_an_unknown_outcome() {
    let deployment = Deployment::start();
    let hashed = persisted("Balance", "query Balance { balance }");

    for (key, call) in [
        ("plain", without(&hashed, "extensions")),
        ("hashed", hashed),
    ] {
        let response = deployment.proxy.send(&post(key, &call));
        let body = response.assert_executed(200).json();
        assert_eq!(body["errors"][0]["path"], json!(["balance"]));
    }
}
