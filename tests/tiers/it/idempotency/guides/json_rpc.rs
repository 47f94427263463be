//! Runs the example file for JSON-RPC, changing only the addresses. The `compat` tier runs the
//! file for MCP.

use std::sync::{Arc, Mutex};

use serde_json::{Value, json};

use crate::support::{
    client::Req,
    probe::not_found,
    proxy::Proxy,
    repo::read_repo_file,
    upstream::{Script, Upstream},
};

const KEY: &str = "8e03978e-40d5-43dd-bc93-6894a57f9324";
const JSON: [(&str, &str); 1] = [("Content-Type", "application/json")];

/// The example file in front of an API and its lookup service.
struct Deployment {
    /// Executes each request, and then responds with its `X-Reply`, or closes the connection if it
    /// has none.
    api: Upstream,
    _lookup: Upstream,
    proxy: Proxy,
}

impl Deployment {
    fn start() -> Self {
        let bodies = Arc::new(Mutex::new(String::new()));

        let received = Arc::clone(&bodies);
        let api = Upstream::start(Script::on_request(move |exchange| {
            exchange.execute();
            let body = str::from_utf8(&exchange.request.body.bytes).unwrap();
            received.lock().unwrap().push_str(body);

            match exchange.request.header("X-Reply").map(str::to_owned) {
                Some(reply) => exchange.respond(200, &JSON, reply.as_bytes()),
                None => exchange.close(),
            }
        }));

        let lookup = Upstream::start(Script::on_request(move |exchange| {
            let stamp = exchange.request.target.strip_prefix("/transfers/").unwrap();
            let is_found = bodies.lock().unwrap().contains(stamp);

            if is_found {
                exchange.respond(200, &JSON, result(Value::Null).to_string().as_bytes());
            } else {
                not_found(exchange);
            }
        }));

        let file = read_repo_file("docs/examples/json-rpc.toml");
        let file = file.replace("http://127.0.0.1:9500", &lookup.url());
        let proxy = Proxy::with_printed_file(&api.url(), &file);

        Self {
            api,
            _lookup: lookup,
            proxy,
        }
    }
}

fn call(method: &str, id: u32) -> Value {
    json!({ "jsonrpc": "2.0", "id": id, "method": method, "params": { "amount": 1 } })
}

fn result(id: impl Into<Value>) -> Value {
    json!({ "jsonrpc": "2.0", "id": id.into(), "result": { "transfer": 1 } })
}

fn post(body: &Value) -> Req {
    Req::post("/rpc").auth("a").key(KEY).body(body.to_string())
}

#[test]
fn retry_with_a_new_id_gets_the_result() {
    let deployment = Deployment::start();
    let proxy = &deployment.proxy;

    let first = post(&call("transfer.create", 1)).header("X-Reply", &result(1).to_string());
    proxy.send(&first).assert_executed(200);

    let retry = proxy.send(&post(&call("transfer.create", 2)));
    assert_eq!(retry.assert_replayed(200).json(), result(2));
    assert_eq!(deployment.api.executions(KEY), 1);
}

#[test]
fn other_method_passes_through_with_a_key_and_no_user() {
    let deployment = Deployment::start();

    for id in [1, 2] {
        let login = post(&call("login", id)).without("Authorization");
        let login = login.header("X-Reply", &result(id).to_string());
        deployment.proxy.send(&login).assert_unmarked(200);
    }
    assert_eq!(deployment.api.executions(KEY), 2);
}

#[test]
fn lost_response_is_recovered_with_the_id_of_the_retry() {
    let deployment = Deployment::start();
    let proxy = &deployment.proxy;

    let first = proxy.send(&post(&call("transfer.create", 1)));
    first.assert_problem(502, "outcome-unknown", "unknown");

    let retry = proxy.send(&post(&call("transfer.create", 2)));
    assert_eq!(retry.assert_replayed(200).json(), result(2));
    assert_eq!(deployment.api.executions(KEY), 1);
}

#[test]
fn retry_with_a_renewed_token_does_not_pay_again() {
    let transfer = call("transfer.create", 1);

    for body in [json!([transfer]), transfer] {
        let deployment = Deployment::start();
        let proxy = &deployment.proxy;

        let first = proxy.send(&post(&body));
        first.assert_problem(502, "outcome-unknown", "unknown");

        let retry = proxy.send(&post(&body).without("Authorization").auth("renewed"));
        assert_eq!(retry.problem_type(), "caller-changed");
        assert_eq!(deployment.api.executions(KEY), 1);
    }
}

#[test]
fn invalid_params_after_a_commit_do_not_release_the_key() {
    let error = json!({ "jsonrpc": "2.0", "id": 1, "error": { "code": -32602 } });

    let deployment = Deployment::start();
    let proxy = &deployment.proxy;

    let first = post(&call("transfer.create", 1)).header("X-Reply", &error.to_string());
    proxy.send(&first).assert_marked(200, "unknown");

    let retry = proxy.send(&post(&call("transfer.create", 2)));
    assert_eq!(retry.assert_replayed(200).json(), result(2));
    assert_eq!(deployment.api.executions(KEY), 1);
}

#[test]
fn retry_after_an_expired_session_is_forwarded() {
    let error = json!({ "id": 1, "error": { "code": 100, "message": "Session expired" } });

    let deployment = Deployment::start();
    let proxy = &deployment.proxy;

    let first = post(&call("transfer.create", 1)).header("X-Reply", &error.to_string());
    proxy.send(&first).assert_released(200);

    let retry = post(&call("transfer.create", 2)).header("X-Reply", &result(2).to_string());
    proxy.send(&retry).assert_executed(200);
    proxy.send(&retry).assert_replayed(200);
    assert_eq!(deployment.api.requests().len(), 2);
}

#[test]
fn batch_is_one_operation_and_must_keep_its_ids() {
    let deployment = Deployment::start();
    let proxy = &deployment.proxy;
    let calls = |id| json!([call("transfer.create", id), call("transfer.create", id + 1)]);
    let replies = json!([result(1), { "id": 2, "error": { "code": -32603 } }]);

    let batch = post(&calls(1)).header("X-Reply", &replies.to_string());
    proxy.send(&batch).assert_executed(200);
    let forwarded = deployment.api.last_request().body.bytes;
    assert_eq!(forwarded, calls(1).to_string().as_bytes());

    let retry = proxy.send(&batch);
    assert_eq!(retry.assert_replayed(200).json(), replies);

    let renumbered = proxy.send(&post(&calls(3)));
    renumbered.assert_problem(422, "key-reused", "mismatch");
    assert_eq!(deployment.api.executions(KEY), 1);
}

#[test]
fn calls_without_a_key_become_one_and_get_the_first_id() {
    let api = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        exchange.respond(200, &JSON, result(1).to_string().as_bytes());
    }));
    let route = r#"
        name = "rpc"
        path = "/rpc"
        key = { sources = ["request-hash"], window = "10m" }
        fingerprint = { body = "json", ignore = ["/id"] }
    "#;
    let proxy = Proxy::builder(&api).route(route).start();

    for (id, status) in [(1, "executed"), (2, "replayed")] {
        let body = call("transfer.create", id).to_string();
        let response = proxy.send(&Req::post("/rpc").auth("a").body(body));

        assert_eq!(response.assert_marked(200, status).json(), result(1));
    }
    assert_eq!(api.executions_total(), 1);
}
