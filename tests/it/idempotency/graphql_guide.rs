//! Runs the files in the guide to GraphQL and JSON-RPC, changing only the addresses.

use std::sync::{Arc, Mutex};

use serde_json::{Value, json};

use crate::{
    all_stores::probe::not_found,
    support::{
        client::Req,
        proxy::Proxy,
        repo::code_blocks,
        upstream::{Script, Upstream},
    },
};

/// Starts the guide's file number `index`. The API responds with 200 and the request's `X-Reply`.
/// The lookup service finds the stamps that the API has received, and responds with `found`, given
/// the last segment of its path.
fn start(index: usize, found: fn(&str) -> Value) -> (Upstream, Upstream, Proxy) {
    let received = Arc::new(Mutex::new(String::new()));
    let bodies = Arc::clone(&received);
    let api = Upstream::start(Script::on_request(move |exchange| {
        exchange.execute();
        *bodies.lock().unwrap() += str::from_utf8(&exchange.request.body.bytes).unwrap();
        let reply = exchange.request.header("X-Reply").unwrap().to_owned();
        exchange.respond(
            200,
            &[("Content-Type", "application/json")],
            reply.as_bytes(),
        );
    }));
    let lookup = Upstream::start(Script::on_request(move |exchange| {
        let target = exchange.request.target.clone();
        if received
            .lock()
            .unwrap()
            .contains(target.split('/').nth(2).unwrap())
        {
            exchange.respond(
                200,
                &[],
                found(target.rsplit('/').next().unwrap())
                    .to_string()
                    .as_bytes(),
            );
        } else {
            not_found(exchange);
        }
    }));
    let file = code_blocks("docs/guides/graphql.md", "toml")[index]
        .replace("http://127.0.0.1:9500", &lookup.url());
    let proxy = Proxy::builder(&api)
        .route(file.split_once("[[route]]").unwrap().1)
        .start();
    (api, lookup, proxy)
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
    let (api, _lookup, proxy) = start(0, |_| json!({ "data": { "createTransfer": { "id": 1 } } }));
    let error = |code| json!({ "errors": [{ "extensions": { "code": code } }] });
    let body = |name: Option<&str>| json!({ "operationName": name, "query": "…", "variables": { "input": {} } });
    let named = body(Some("CreateTransfer"));
    proxy
        .send(&post(
            "/graphql",
            "k",
            &named,
            &error("GRAPHQL_VALIDATION_FAILED"),
        ))
        .expect(200, "", "released");
    let failing = post("/graphql", "k", &named, &error("INTERNAL"));
    proxy.send(&failing).expect(200, "", "unknown");
    assert_eq!(
        proxy.send(&failing).expect(200, "", "replayed").json()["data"]["createTransfer"]["id"],
        1
    );
    assert_eq!(api.executions("k"), 2);

    for (key, body) in [
        ("other", body(Some("UpdateProduct"))),
        ("unnamed", body(None)),
    ] {
        let failing = post("/graphql", key, &body, &error("UNAUTHENTICATED"));
        proxy.send(&failing).expect(200, "", "executed");
        proxy.send(&failing).expect(200, "", "replayed");

        assert_eq!(api.last_request().body.bytes, body.to_string().into_bytes());
        assert_eq!(api.executions(key), 1);
    }
}

#[test]
fn json_rpc_result_is_recovered_with_its_id_and_a_batch_is_one_operation() {
    let (api, _lookup, proxy) = start(
        1,
        |id| json!({ "jsonrpc": "2.0", "id": id.parse::<u32>().unwrap(), "result": 1 }),
    );
    let error = |code: i32| json!({ "error": { "code": code } });
    let call = |id: u32| json!({ "jsonrpc": "2.0", "id": id, "method": "transfer.create", "params": { "amount": 1 } });
    proxy
        .send(&post("/rpc", "invalid", &call(6), &error(-32602)))
        .expect(200, "", "released");
    let failing = |id| post("/rpc", "k", &call(id), &error(-32603));
    proxy.send(&failing(7)).expect(200, "", "unknown");
    proxy
        .send(&failing(8))
        .expect(422, "key-reused", "mismatch");
    assert_eq!(
        proxy.send(&failing(7)).expect(200, "", "replayed").json()["id"],
        7
    );
    let calls = json!([call(1), call(2)]);
    let batch = post(
        "/rpc",
        "batch",
        &calls,
        &json!([{ "result": 1 }, error(-32603)]),
    );
    proxy.send(&batch).expect(200, "", "executed");
    proxy.send(&batch).expect(200, "", "replayed");
    assert_eq!(api.last_request().body.bytes, calls.to_string().as_bytes());
    assert_eq!((api.executions("k"), api.executions("batch")), (1, 1));
}
