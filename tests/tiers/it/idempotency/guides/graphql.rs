//! Runs the example file for GraphQL, changing only the addresses.

use std::sync::{Arc, Mutex};

use serde_json::{Value, json};

use crate::support::{
    client::Req,
    probe::not_found,
    proxy::Proxy,
    repo::read_repo_file,
    upstream::{Script, Upstream},
};

/// Starts the example file. The API responds with 200 and the request's `X-Reply`. The lookup
/// service finds the stamps that the API has received.
fn start() -> (Upstream, Upstream, Proxy) {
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
        let stamp = exchange.request.target.strip_prefix("/transfers/").unwrap();
        let is_found = received.lock().unwrap().contains(stamp);

        if is_found {
            let result = json!({ "data": { "createTransfer": { "id": 1 } } });
            exchange.respond(200, &[], result.to_string().as_bytes());
        } else {
            not_found(exchange);
        }
    }));
    let file = read_repo_file("docs/examples/graphql.toml")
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
    let (api, _lookup, proxy) = start();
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
        proxy.send(&failing).assert_replayed(200);

        assert_eq!(api.last_request().body.bytes, body.to_string().into_bytes());
        assert_eq!(api.executions(key), 1);
    }
}
