//! Runs the example file for GraphQL, changing only the addresses.

use std::sync::Mutex;

use serde_json::{Value, json};

use crate::support::{
    client::Req,
    port::ReservedPort,
    proxy::Proxy,
    repo::read_repo_file,
    upstream::{Script, Upstream},
};

const EXAMPLE: &str = "docs/examples/graphql.toml";

/// Starts an API that answers a mutation with 200 and its `X-Reply`. It also answers the example's
/// two queries, and finds a transfer for each stamp that a mutation has carried. Its status is
/// that mutation's `X-Status`, or else `PAID`.
fn start_api() -> Upstream {
    let transfers = Mutex::new(Vec::new());

    Upstream::start(Script::on_request(move |exchange| {
        let call: Value = serde_json::from_slice(&exchange.request.body.bytes).unwrap();
        let mut transfers = transfers.lock().unwrap();

        let reply = if let Some(reply) = exchange.request.header("X-Reply") {
            exchange.execute();
            let reference = &call["variables"]["input"]["reference"];
            let status = exchange.request.header("X-Status").unwrap_or("PAID");
            transfers.push(json!({ "id": 1, "reference": reference, "status": status }));
            reply.to_owned()
        } else if let Some(reference) = call.pointer("/variables/reference") {
            let latest = transfers.iter().rfind(|one| one["reference"] == *reference);
            let found = Vec::from_iter(latest);
            json!({ "data": { "transfers": found } }).to_string()
        } else {
            json!({ "data": { "me": { "id": "a" } } }).to_string()
        };

        let headers = [("Content-Type", "application/json")];
        exchange.respond(200, &headers, reply.as_bytes());
    }))
}

fn post(path: &str, key: &str, body: &Value, reply: &Value) -> Req {
    Req::post(path)
        .auth("a")
        .key(key)
        .header("X-Reply", &reply.to_string())
        .body(body.to_string())
}

#[test]
fn only_the_named_mutation_is_stamped_and_recovered() {
    let api = start_api();
    let proxy = Proxy::with_printed_file(&api.url(), &read_repo_file(EXAMPLE));
    let error = |code| json!({ "errors": [{ "extensions": { "code": code } }] });
    let body = |name: Option<&str>| {
        json!({
            "operationName": name, "query": "…", "variables": { "input": {} }
        })
    };
    let named = body(Some("CreateTransfer"));
    proxy
        .send(&post(
            "/graphql",
            "k",
            &named,
            &error("GRAPHQL_VALIDATION_FAILED"),
        ))
        .assert_released(200);
    let failing = post("/graphql", "k", &named, &error("INTERNAL"));
    proxy.send(&failing).assert_marked(200, "unknown");
    assert_eq!(
        proxy.send(&failing).assert_replayed(200).json()["data"]["createTransfer"]["id"],
        1
    );
    assert_eq!(api.executions("k"), 2);

    for (key, body) in [
        ("other", body(Some("UpdateProduct"))),
        ("unnamed", body(None)),
    ] {
        let failing = post("/graphql", key, &body, &error("UNAUTHENTICATED"));
        proxy.send(&failing).assert_executed(200);
        assert_eq!(api.last_request().body.bytes, body.to_string().into_bytes());

        proxy.send(&failing).assert_replayed(200);
        assert_eq!(api.executions(key), 1);
    }
}

#[test]
fn declined_transfer_is_not_replayed_as_a_success() {
    let api = start_api();
    let proxy = Proxy::with_printed_file(&api.url(), &read_repo_file(EXAMPLE));
    let call = json!({ "operationName": "CreateTransfer", "variables": { "input": {} } });
    let reply = json!({ "data": { "createTransfer": { "userErrors": ["declined"] } } });
    let declined = post("/graphql", "k", &call, &reply).header("X-Status", "DECLINED");

    proxy.send(&declined).assert_marked(200, "unknown");
    proxy
        .send(&declined)
        .assert_problem(409, "outcome-unknown", "unknown");

    proxy.wait_log_text("another state");
    assert_eq!(api.executions("k"), 1);
}

/// Follows the upgrade step for a copy of the example that still has a lookup service.
#[test]
fn probe_can_replace_a_lookup_service_but_the_scope_cannot_change() {
    let example = read_repo_file(EXAMPLE);
    let routes = &example[example.find("[[route]]").unwrap()..];

    let stopped_service = ReservedPort::new();
    let old_probe = format!(
        "unknown = 'probe'\nprobe.upstream = 'http://{}'\nprobe.path = '/transfers/{{stamp}}'",
        stopped_service.address
    );
    let old_file = routes.replace("unknown = \"probe\"", &old_probe);

    let probe = example.lines().filter(|line| line.starts_with("probe."));
    let new_file = format!("[defaults]\n{}\n{routes}", Vec::from_iter(probe).join("\n"));

    let api = start_api();
    let proxy = Proxy::with_printed_file(&api.url(), &old_file);
    let call = json!({ "operationName": "CreateTransfer", "variables": { "input": {} } });
    let failing = post("/graphql", "k", &call, &json!({ "errors": [{}] }));
    proxy.send(&failing).assert_marked(200, "unknown");

    let refusal = proxy.reload_command(&example, &[]);
    assert!(refusal.stderr.contains("changes record IDs"), "{refusal:?}");
    assert_eq!(proxy.reload_command(&new_file, &[]).code, 0);

    proxy.send(&failing).assert_replayed(200);
    assert_eq!(api.executions("k"), 1);
}
