//! Runs the example file for GraphQL, changing only the addresses, with responses that the
//! servers of the `compat` tier do not send.

use std::sync::Mutex;

use serde_json::{Value, json};

use crate::support::{
    client::Req,
    metrics::Scrape,
    proxy::Proxy,
    repo::{code_blocks, read_repo_file},
    report,
    upstream::{Script, Upstream},
};

const EXAMPLE: &str = "docs/examples/graphql.toml";

const KEY: &str = "8e03978e-40d5-43dd-bc93-6894a57f9324";

const TRANSFER: &str = "mutation CreateTransfer($input: Details!) { \
                        createTransfer(input: $input) { id userErrors { code } } }";

/// Starts an API that answers a mutation with 200 and its `X-Reply`. It also answers the example's
/// lookup and probe, and finds a transfer for each stamp that a mutation has carried. Its status is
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
        } else if call["variables"].is_null() {
            json!({ "data": { "me": { "id": 1 } } }).to_string()
        } else {
            let reference = &call["variables"]["reference"];
            let latest = transfers.iter().rfind(|one| one["reference"] == *reference);
            let found = Vec::from_iter(latest);
            json!({ "data": { "transfers": found } }).to_string()
        };

        let headers = [("Content-Type", "application/json")];
        exchange.respond(200, &headers, reply.as_bytes());
    }))
}

fn start(file: &str) -> (Upstream, Proxy) {
    let api = start_api();
    let proxy = Proxy::with_printed_file(&api.url(), file);
    (api, proxy)
}

fn call(name: &str, query: &str) -> Value {
    json!({ "operationName": name, "query": query, "variables": { "input": {} } })
}

fn post(key: &str, body: &Value, reply: &Value) -> Req {
    Req::post("/graphql")
        .auth("a")
        .key(key)
        .header("X-Reply", &reply.to_string())
        .body(body.to_string())
}

fn transfer(reply: &Value) -> Req {
    post(KEY, &call("CreateTransfer", TRANSFER), reply)
}

fn error(code: &str) -> Value {
    json!({ "errors": [{ "extensions": { "code": code } }] })
}

fn decline(code: &str) -> Value {
    json!({ "data": { "createTransfer": { "id": null, "userErrors": [{ "code": code }] } } })
}

#[test]
fn only_the_named_mutation_is_stamped_and_recovered() {
    let (api, proxy) = start(&read_repo_file(EXAMPLE));

    // A resolver can pass this on from another service, after it has paid.
    let failing = transfer(&error("GRAPHQL_VALIDATION_FAILED"));
    proxy.send(&failing).assert_marked(200, "unknown");
    let replay = proxy.send(&failing).assert_replayed(200).json();
    assert_eq!(replay["data"]["createTransfer"]["id"], 1);
    assert_eq!(api.executions(KEY), 1);

    let body = call("UpdateProduct", "…");
    for _ in 0..2 {
        let other = post("other", &body, &error("INTERNAL"));
        proxy.send(&other).assert_unmarked(200);
    }
    assert_eq!(api.executions("other"), 2);
}

#[test]
fn no_pattern_reads_a_query_or_a_whole_body() {
    let file = read_repo_file(EXAMPLE);
    let patterns = Vec::from_iter(file.lines().filter(|line| line.contains("~=")));

    assert_eq!(patterns.len(), 1);
    assert!(patterns[0].contains("json:/errors/0/message~="));
}

/// Returns the example with the line that the guide gives for declines that are not saved.
fn file_that_releases_declines() -> String {
    let line = code_blocks("docs/guides/graphql.md", "toml fragment").remove(0);
    format!("{}{line}", read_repo_file(EXAMPLE))
}

#[test]
fn decline_frees_its_key_after_the_change_that_the_guide_describes() {
    let (api, proxy) = start(&file_that_releases_declines());

    let declined = transfer(&decline("INSUFFICIENT_FUNDS"));
    proxy.send(&declined).assert_released(200);

    let paid = transfer(&json!({ "data": { "createTransfer": { "id": 1 } } }));
    proxy.send(&paid).assert_executed(200);
    proxy.send(&paid).assert_replayed(200);
    assert_eq!(api.executions(KEY), 2);
}

#[test]
fn saved_decline_is_not_replayed_as_a_success() {
    let (api, proxy) = start(&read_repo_file(EXAMPLE));
    let declined = transfer(&decline("CARD_DECLINED")).header("X-Status", "DECLINED");

    proxy.send(&declined).assert_marked(200, "unknown");
    proxy
        .send(&declined)
        .assert_problem(409, "outcome-unknown", "unknown");

    proxy.wait_log_text("another state");
    assert_eq!(api.executions(KEY), 1);
}

#[test]
fn saved_decline_is_reported_if_its_code_is_listed() {
    let (_api, proxy) = start(&file_that_releases_declines());
    let declined = transfer(&decline("INSUFFICIENT_FUNDS")).header("X-Status", "DECLINED");

    proxy.send(&declined).assert_released(200);

    proxy.wait_until("the report has the error", || {
        report::failing_kinds(&report::fetch(&proxy)) == ["released-but-executed"]
    });
}

#[test]
fn saved_decline_is_replayed_after_the_change_that_the_file_describes() {
    let file = read_repo_file(EXAMPLE).replace(r#" "json:/data/createTransfer/userErrors","#, "");
    let (api, proxy) = start(&file);
    let reply = decline("CARD_DECLINED");
    let declined = transfer(&reply).header("X-Status", "DECLINED");

    proxy.send(&declined).assert_executed(200);
    assert_eq!(proxy.send(&declined).assert_replayed(200).json(), reply);

    let checks = r#"oncegate_probe_checks_total{route="create-transfer",verdict="executed"}"#;
    proxy.wait_until("the check has passed", || {
        Scrape::fetch(&proxy).get(checks) > 0.0
    });
    proxy.expect_no_problem();
    assert_eq!(api.executions(KEY), 1);
}
