//! Apollo Client and real GraphQL servers, with the example file for GraphQL between them. Only
//! its addresses are changed.

mod errors;

use std::net::SocketAddr;

use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use crate::{
    clients::Client,
    scenarios::{self, key_of},
    server::Server,
    support::{
        client::Req,
        comparison::{Difference, assert_same_except},
        drill::Drill,
        fault_relay::FaultRelay,
        http1::Address,
        metrics::Scrape,
        port::ReservedPort,
        proxy::Proxy,
        repo::read_repo_file,
    },
    tools,
};

/// Occurs in every request with a persisted query.
const HASH: &[u8] = b"sha256Hash";
/// Occurs in every request with the text of a mutation.
const QUERY: &[u8] = b"mutation Create";

const EXAMPLE: &str = "docs/examples/graphql.toml";

const TRANSFER: &str = "mutation CreateTransfer($input: Details!) { \
                        createTransfer(input: $input) { id userErrors { code } } }";

/// A GraphQL server without any idempotency handling.
struct Api {
    address: SocketAddr,
    /// Where the server answers the tests' own requests.
    control: Address,
    _server: Server,
    _ports: Vec<ReservedPort>,
}

impl Api {
    fn apollo() -> Self {
        Self::node("server.js", &[])
    }

    fn apollo_without_paths() -> Self {
        Self::node("server.js", &["without-paths"])
    }

    fn apollo_without_persisted_queries() -> Self {
        Self::node("server.js", &["without-persisted-queries"])
    }

    fn mercurius() -> Self {
        Self::node("mercurius.js", &[])
    }

    fn node(script: &str, options: &[&str]) -> Self {
        let (api, control) = (ReservedPort::new(), ReservedPort::new());
        let mut command = tools::node(&format!("apollo/{script}"));
        command.arg(api.address.port().to_string());
        command.arg(control.address.port().to_string());
        command.args(options);

        Self {
            address: api.address,
            control: Address::Tcp(control.address),
            _server: Server::start(&mut command, control.address),
            _ports: vec![api, control],
        }
    }

    fn django() -> Self {
        let port = ReservedPort::new();
        let mut gunicorn = tools::python();
        gunicorn.args(["-m", "gunicorn", "--chdir=apollo", "django_server"]);
        gunicorn.args(["--preload", "--timeout=0", "--graceful-timeout=1"]);
        gunicorn.args(["--no-control-socket", "--log-level=error"]);
        gunicorn.arg(format!("--bind={}", port.address));

        Self {
            address: port.address,
            control: Address::Tcp(port.address),
            _server: Server::start(&mut gunicorn, port.address),
            _ports: vec![port],
        }
    }

    fn rows(&self) -> Vec<Value> {
        serde_json::from_value(Req::get("/rows").send(&self.control).json()).unwrap()
    }

    /// Returns the recipient of each transfer, in order.
    fn recipients(&self) -> String {
        let rows = self.rows();
        Vec::from_iter(rows.iter().map(|row| row["to"].as_str().unwrap())).join(" ")
    }
}

/// Runs `application.js` against a new server, once directly and once through oncegate.
fn compare(start_api: fn() -> Api, credentials: &str) {
    let run = |file| {
        let api = start_api();
        let mut script = tools::node("apollo/application.js");
        script.arg(credentials);
        (scenarios::run(script, api.address, file), api.recipients())
    };
    let file = read_repo_file(EXAMPLE);
    let (direct, direct_recipients) = run(None);
    let (proxied, recipients) = run(Some(&file));

    let intended = [
        Difference {
            scenario: "decline",
            proxied: json!([
                "INSUFFICIENT_FUNDS",
                "409 outcome-unknown",
                "422 key-reused"
            ]),
            reason: "the example releases no error of the mutation",
        },
        Difference {
            scenario: "expiry after the payment",
            proxied: json!("late-1"),
            reason: "the probe finds the first transfer",
        },
        Difference {
            scenario: "second click",
            proxied: json!(["twice-1", "twice-1"]),
            reason: "the duplicate gets a replay",
        },
        Difference {
            scenario: "lost response",
            proxied: json!("lost-1"),
            reason: "the probe finds the first transfer",
        },
        Difference {
            scenario: "API outage",
            proxied: json!(["503 identity-unavailable", "api-1"]),
            reason: "the network error has a status",
        },
        Difference {
            scenario: "store outage",
            proxied: json!(["alice", "503 store-unavailable", "store-1"]),
            reason: "a transfer that cannot be recorded is refused",
        },
    ];
    assert_same_except(&direct, &proxied, &intended);

    assert_eq!(recipients, "success expired late twice lost api store");
    assert_eq!(
        direct_recipients,
        "success decline expired late late twice twice lost lost api store store"
    );
}

#[test]
fn application_sees_the_same_with_apollo_server() {
    compare(Api::apollo, "tokens");
}

#[test]
fn application_sees_the_same_with_django() {
    compare(Api::django, "cookies");
}

/// A server behind oncegate, with a relay on each side of oncegate.
struct Deployment {
    client_relay: FaultRelay,
    proxy: Proxy,
    api_relay: FaultRelay,
    api: Api,
}

impl Deployment {
    fn start() -> Self {
        Self::with(Api::apollo())
    }

    fn with(api: Api) -> Self {
        let api_relay = FaultRelay::start(Address::Tcp(api.address));
        let api_url = format!("http://{}", api_relay.address());
        let proxy = Proxy::with_printed_file(&api_url, &read_repo_file(EXAMPLE));

        Self {
            client_relay: FaultRelay::start(proxy.address().clone()),
            proxy,
            api_relay,
            api,
        }
    }

    fn forget_persisted_queries(&self) {
        assert_eq!(Req::post("/forget").send(&self.api.control).status, 200);
    }

    /// Returns the ID of each row that the operation `name` has created.
    fn rows(&self, name: &str) -> Vec<String> {
        let rows = self.api.rows().into_iter();
        rows.filter(|row| row["key"] == key_of(name))
            .map(|row| row["id"].as_str().unwrap().to_owned())
            .collect()
    }

    /// Makes a transfer with Apollo Client, which must get the result of its only execution.
    fn expect_one_execution(&self, client: &Client, name: &str, mode: Mode) {
        let call = json!({ "isPersisted": mode != Mode::FullQuery });
        self.expect_one_execution_of(client, name, call);
    }

    /// The members of `call` replace the default arguments of `client.js`.
    fn expect_one_execution_of(&self, client: &Client, name: &str, mut call: Value) {
        let defaults = json!({
            "url": format!("http://{}", self.client_relay.address()),
            "token": "alice",
            "key": key_of(name),
            "amount": 5,
        });
        for (member, value) in defaults.as_object().unwrap() {
            let members = call.as_object_mut().unwrap();
            members.entry(member).or_insert(value.clone());
        }

        let result = client.pay(&call);
        assert_eq!(self.rows(name), [result], "{name}");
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
                Loss::UpstreamResult => deployment.api_relay.lose_reply_to(executing_request),
            }
            if mode == Mode::NewHash {
                deployment.forget_persisted_queries();
            }

            deployment.expect_one_execution(&client, &format!("{mode:?}-{loss:?}"), mode);
        }
    }

    assert_eq!(deployment.client_relay.lost_replies(), 4);
    assert_eq!(deployment.api_relay.lost_replies(), 3);
    deployment.proxy.expect_no_problem();
}

#[test]
fn persisted_query_runs_once_on_other_servers() {
    let client = Client::node("Apollo Client");

    for start_api in [Api::mercurius, Api::apollo_without_persisted_queries] {
        let deployment = Deployment::with(start_api());

        deployment.expect_one_execution(&client, "new", Mode::NewHash);
        deployment.expect_one_execution(&client, "known", Mode::KnownHash);
        deployment.proxy.expect_no_problem();
    }
}

#[test]
fn persisted_mutation_passes_a_drill() {
    let deployment = Deployment::start();
    let drill = Drill::start(deployment.proxy.address(), 1, &[]);

    let result = Client::node("Apollo Client").pay(&json!({
        "url": drill.url,
        "token": "alice",
        "key": key_of("drill"),
        "amount": 5,
        "isPersisted": true,
    }));

    drill.expect_pass();
    assert_eq!(deployment.rows("drill"), [result]);
}

/// Returns a call of `CreateTransfer` with the text `query`.
fn plain(query: &str) -> Value {
    json!({
        "operationName": "CreateTransfer",
        "query": query,
        "variables": { "input": { "amount": 5 } },
    })
}

/// Like `plain`, and adds the hash of `query`.
fn persisted(query: &str) -> Value {
    let hash = hex::encode(Sha256::digest(query));
    let extensions = json!({ "persistedQuery": { "version": 1, "sha256Hash": hash } });
    with(&plain(query), "extensions", extensions)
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

fn post(token: &str, name: &str, call: &Value) -> Req {
    Req::post("/graphql")
        .auth(token)
        .key(&key_of(name))
        .body(call.to_string())
}

#[test]
fn changed_retry_of_a_persisted_query_never_executes() {
    let deployment = Deployment::start();
    let send = |call: &Value| deployment.proxy.send(&post("alice", "k", call));
    let call = persisted(TRANSFER);
    let other = persisted(&TRANSFER.replace("{ id", "{ receipt"));

    let first = send(&call);
    first.assert_executed(200);

    // The hash names the document, so any text beside it gets that document's result.
    for retry in [
        without(&call, "query"),
        with(&call, "query", other["query"].clone()),
    ] {
        assert_eq!(send(&retry).assert_replayed(200).text(), first.text());
    }

    // One of these takes the other route, which must find the same record.
    for retry in [
        with(&call, "extensions", other["extensions"].clone()),
        without(&call, "extensions"),
        with(&call, "variables", json!({ "input": { "amount": 6 } })),
    ] {
        send(&retry).assert_problem(422, "key-reused", "mismatch");
    }

    assert_eq!(deployment.rows("k").len(), 1);
}

#[test]
fn query_is_compared_unless_the_server_has_verified_its_hash() {
    let deployment = Deployment::start();
    let send = |name, call: &Value| deployment.proxy.send(&post("alice", name, call));
    let other_query = TRANSFER.replace("{ id", "{ receipt");

    let wrong_hash = with(&persisted(TRANSFER), "query", other_query.as_str());
    assert_eq!(send("wrong", &wrong_hash).status, 400);
    assert!(deployment.rows("wrong").is_empty());

    send("plain", &plain(TRANSFER)).assert_executed(200);
    send("plain", &plain(&other_query)).assert_problem(422, "key-reused", "mismatch");
    assert_eq!(deployment.rows("plain").len(), 1);
}

#[test]
fn failures_are_not_taken_for_transfers() {
    let deployment = Deployment::start();
    let proxy = &deployment.proxy;
    let transfer = plain(TRANSFER);

    let stranger = post("forged", "stranger", &transfer);
    proxy.send(&stranger).assert_marked(401, "not-executed");

    let declined = with(
        &transfer,
        "variables",
        json!({ "input": { "amount": 5000 } }),
    );
    let declined = post("alice", "declined", &declined);
    proxy.send(&declined).assert_marked(200, "unknown");

    // Only one request in ten seconds is checked, so a check of either failure would displace this.
    let made = post("alice", "made", &transfer);
    proxy.send(&made).assert_executed(200);
    let passed_checks =
        r#"oncegate_probe_checks_total{route="create-transfer",verdict="executed"}"#;
    proxy.wait_until("the check has passed", || {
        Scrape::fetch(proxy).get(passed_checks) > 0.0
    });

    let executions = ["stranger", "declined", "made"].map(|name| deployment.rows(name).len());
    assert_eq!(executions, [0, 0, 1]);
}

#[test]
fn probe_recovers_a_transfer_only_for_its_own_user() {
    let deployment = Deployment::start();
    let send = |token| deployment.proxy.send(&post(token, "k", &plain(TRANSFER)));

    deployment.api_relay.lose_reply_to(QUERY);
    send("alice").assert_problem(502, "outcome-unknown", "unknown");

    let payload = |id| {
        let payload = json!({ "__typename": "Payload", "id": id, "userErrors": [] });
        json!({ "data": { "createTransfer": payload } })
    };
    let bobs = send("bob").assert_executed(200).json();
    assert_eq!(bobs["data"]["createTransfer"]["id"], "carol-2");

    let replay = send("alice.renewed").assert_replayed(200).json();
    assert_eq!(replay, payload("carol-1"));
    assert_eq!(deployment.rows("k"), ["carol-1", "carol-2"]);
}

#[test]
fn batch_and_unnamed_call_are_not_protected_as_the_file_says() {
    let deployment = Deployment::start();

    for (name, call) in [
        ("unnamed", without(&plain(TRANSFER), "operationName")),
        ("batch", json!([plain(TRANSFER)])),
    ] {
        for _ in 0..2 {
            let response = deployment.proxy.send(&post("alice", name, &call));
            response.assert_unmarked(200);
        }
        assert_eq!(deployment.rows(name).len(), 2, "{name}");
    }
}
