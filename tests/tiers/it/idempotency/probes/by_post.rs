//! `probe.body` and `probe.response`, with a JSON-RPC API that has one URL.

use std::sync::{Arc, Mutex};

use serde_json::{Value, json};

use crate::support::{
    client::Req,
    proxy::{Proxy, ProxyBuilder, run_cli_in},
    upstream::{Script, Upstream},
};

const ROUTE: &str = r#"
name = "create"
path = "/{shop}/rpc"
when = ["json:/action=create"]
replay.echo = "json:/id"
outcome.unknown_if = ["json:/error"]
stamp = "json:/params/note"
unknown = "probe"
probe.path = "/rpc"
probe.results = "json:/result"
probe.match = { "/note" = "{stamp}" }
"#;

const BODY: &str =
    "probe.body = { action = 'find', name = '{json:/params/name}', in = ['{shop}'] }";
const RESPONSE: &str =
    "probe.response = { id = 0, result = { ids = ['{result:/number}'], end = '{result:/end}' } }";

/// Saves the `params` of a `create` and closes the connection, unless they have `lose`. `find`
/// returns the items with a name.
fn api() -> Upstream {
    let items = Arc::new(Mutex::new(Vec::<Value>::new()));

    Upstream::start(Script::on_request(move |exchange| {
        let call: Value = serde_json::from_slice(&exchange.request.body.bytes).unwrap();
        let mut items = items.lock().unwrap();

        if call["action"] == "find" {
            let found = Vec::from_iter(items.iter().filter(|item| item["name"] == call["name"]));
            let answer = if call["name"] == "busy" {
                json!({"result": found, "error": "busy"})
            } else {
                json!({"result": found})
            };
            return exchange.respond(200, &[], answer.to_string().as_bytes());
        }

        let mut item = call["params"].clone();
        if item["lose"] != call["id"] {
            item["number"] = json!(exchange.execute());
            items.push(item);
        }
        exchange.close();
    }))
}

fn builder(api: &Upstream, settings: &[&str]) -> ProxyBuilder {
    Proxy::builder(api).route(&format!("{ROUTE}{}", settings.join("\n")))
}

fn create(key: &str, id: u32, params: &Value) -> Req {
    let call = json!({"id": id, "action": "create", "params": params});
    Req::post("/north/rpc")
        .auth("a")
        .key(key)
        .body(call.to_string())
}

#[track_caller]
fn lose_response(proxy: &Proxy, request: &Req) {
    proxy
        .send(request)
        .assert_problem(502, "outcome-unknown", "unknown");
}

#[test]
fn retry_gets_the_response_that_the_template_builds() {
    let api = api();
    let proxy = builder(&api, &[BODY, RESPONSE]).start();
    let params = json!({"name": "a", "end": null});

    lose_response(&proxy, &create("k", 1, &params));
    for id in [2, 3] {
        let replay = proxy.send(&create("k", id, &params));
        replay.assert_replayed(200);
        assert_eq!(replay.headers("content-type"), ["application/json"]);
        assert_eq!(
            replay.json(),
            json!({"id": id, "result": {"ids": [1], "end": null}})
        );
    }
    assert_eq!(api.executions_total(), 1);

    // The second request is the control.
    let requests = api.requests();
    assert_eq!(requests.len(), 3);
    for probe in &requests[1..] {
        assert_eq!((&*probe.method, &*probe.target), ("POST", "/rpc"));
        assert_eq!(probe.headers("content-type"), ["application/json"]);
        assert_eq!(probe.headers("authorization"), ["Bearer a"]);
        assert_eq!(probe.header("idempotency-key"), None);
        assert_eq!(
            probe.body.bytes,
            br#"{"action":"find","in":["north"],"name":"a"}"#
        );
    }
}

#[test]
fn value_keeps_its_type_and_text_stays_text() {
    let api = api();
    let proxy = builder(&api, &[BODY, "probe.response = { item = '{result:}' }"]).start();

    let hostile = r#"a","action":"create","b":"\" \\ {stamp} }{"#;
    let names = [
        json!(7),
        json!("7"),
        json!(1.5),
        json!(true),
        json!("true"),
        json!(hostile),
    ];
    for (index, name) in names.iter().enumerate() {
        let request = create(&format!("k{index}"), 1, &json!({"name": name}));
        lose_response(&proxy, &request);

        let replay = proxy.send(&request);
        assert_eq!(replay.assert_replayed(200).json()["item"]["name"], *name);
    }
    assert_eq!(api.executions_total(), names.len());
}

#[test]
fn doubt_leaves_the_outcome_unknown() {
    let api = api();
    let proxy = builder(
        &api,
        &[
            BODY,
            RESPONSE,
            "probe.settle = '0s'",
            "probe.verify = false",
        ],
    )
    .start();

    for (key, params, probes) in [
        ("no member for the response", json!({"name": "a"}), 1),
        ("error inside a 200", json!({"name": "busy", "end": 1}), 1),
        // An object could be a filter that the client has chosen, and an API may ignore an empty one.
        ("object", json!({"name": {"$ne": null}}), 0),
        ("empty", json!({"name": ""}), 0),
        ("missing", json!({}), 0),
    ] {
        let request = create(key, 1, &params);
        lose_response(&proxy, &request);
        let before = api.requests().len();

        proxy
            .send(&request)
            .assert_problem(409, "outcome-unknown", "unknown");
        assert_eq!(api.requests().len() - before, probes, "{key}");
    }
    assert_eq!(api.executions_total(), 5);
}

#[test]
fn retry_executes_if_the_search_finds_nothing() {
    let api = api();
    let proxy = builder(&api, &[BODY, "probe.settle = '0s'", "probe.verify = false"]).start();
    let params = json!({"name": "a", "lose": 1});

    lose_response(&proxy, &create("k", 1, &params));
    assert_eq!(api.executions_total(), 0);
    lose_response(&proxy, &create("k", 2, &params));
    proxy.send(&create("k", 3, &params)).assert_replayed(200);
    assert_eq!(api.executions_total(), 1);
}

#[test]
fn control_sends_a_decoy_of_the_same_type() {
    let api = api();

    for (name, placeholder) in [(42, "{json:/params/name}"), (43, "{key}")] {
        let body = format!("probe.body = {{ action = 'find', name = '{placeholder}' }}");
        let proxy = builder(&api, &[&body, "key.sources = ['json:/params/name']"]).start();

        let request = create("unused", 1, &json!({"name": name}));
        lose_response(&proxy, &request);
        proxy.send(&request).assert_replayed(200);

        let control: Value = serde_json::from_slice(&api.last_request().body.bytes).unwrap();
        assert!(
            control["name"].as_u64().is_some_and(|decoy| decoy != name),
            "{control}"
        );
    }
    assert_eq!(api.executions_total(), 2);
}

#[test]
fn probe_lacks_the_header_that_selects_its_route() {
    let api = api();
    let route = ROUTE.replace("json:/action=create", "header:X-Action=create");
    let proxy = Proxy::builder(&api)
        .route(&format!(
            "{route}{BODY}\nfingerprint.headers = ['X-Sandbox']"
        ))
        .start();

    let request = create("k", 1, &json!({"name": "a"}))
        .header("X-Action", "create")
        .header("X-Sandbox", "1");
    lose_response(&proxy, &request);
    proxy.send(&request).assert_replayed(200);

    let probe = api.last_request();
    assert_eq!(
        (probe.header("x-action"), probe.header("x-sandbox")),
        (None, Some("1"))
    );
}

#[test]
fn client_cannot_choose_the_operation_in_the_url_or_another_field() {
    let api = api();

    for (when, path, body, is_refused) in [
        ("query:op=create", "/rpc?do={query:op}", "a = 1", true),
        ("query:op=create", "/rpc?op={stamp}", "a = 1", true),
        ("form:op=create", "/rpc", "do = '{form:op}'", true),
        ("form:op=create", "/rpc", "op = '{form:name}'", true),
        ("json:/a", "/rpc?query={json:/query}", "b = 1", true),
        ("json:/a", "/rpc/{shop}", "b = 1", true),
        ("json:/a", "/rpc/{json:/op}.json", "b = 1", true),
        ("json:/a", "/rpc/do-{json:/a/b}-now/", "b = 1", true),
        ("json:/a", "/rpc/{json:/op?}", "b = 1", true),
        ("json:/a", "/rpc/{json:/op}/run", "b = 1", true),
        ("json:/a", "/{key}/run", "b = 1", true),
        ("json:/a", "/rpc/{shop}.json", "b = 1", true),
        ("json:/a", "/rpc/run;op={shop}", "b = 1", true),
        ("json:/a", "/rpc/{shop}/;v=1", "b = 1", true),
        ("json:/a", "/rpc?{json:/op}", "b = 1", true),
        ("json:/a", "/rpc?{json:/op}=1", "b = 1", true),
        ("json:/a", "/shop-{shop}/{stamp}/find.json", "b = 1", false),
        (
            "json:/a",
            "/rpc",
            "extensions.persistedQuery.sha256Hash = '{json:/h}'",
            true,
        ),
        (
            "json:/a",
            "/{shop}/rpc?find={json:/a}",
            "b = '{json:/a}'",
            false,
        ),
    ] {
        let route = ROUTE
            .replace("json:/action=create", when)
            .replace(r#"probe.path = "/rpc""#, &format!("probe.path = '{path}'"))
            .replace(r#"replay.echo = "json:/id""#, "");
        let config = Proxy::builder(&api).route(&format!("{route}probe.body = {{ {body} }}"));
        config.write();

        let output = run_cli_in(config.dir(), &["check"]);
        let outcome = (
            output.code != 0,
            output.stderr.contains("would let a client choose"),
        );
        assert_eq!(
            outcome,
            (is_refused, is_refused),
            "{path} {body}: {}",
            output.stderr
        );
    }
}

#[test]
fn refusal_of_a_field_in_the_path_names_probes_that_are_accepted() {
    let api = api();
    let check = |path: &str, settings: &str| {
        let route = ROUTE.replace(r#"probe.path = "/rpc""#, &format!("probe.path = '{path}'"));
        let config = Proxy::builder(&api).route(&format!("{route}{settings}"));
        config.write();
        run_cli_in(config.dir(), &["check"])
    };

    let errors = check("/accounts/{json:/account}/search", "probe.body.a = 1").stderr;
    assert!(errors.contains("probe by GET"), "{errors}");
    assert!(errors.contains("`probe.upstream`"), "{errors}");

    let by_service = "probe.upstream = 'http://127.0.0.1:9'\nprobe.body.a = '{json:/account}'";
    for (path, settings) in [
        ("/accounts/{json:/account}/search", ""),
        ("/search", by_service),
    ] {
        let output = check(path, settings);
        assert_eq!(output.code, 0, "{}", output.stderr);
    }
}

#[test]
fn explain_shows_the_body_without_secrets() {
    let api = api();
    let body = "probe.body = { action = 'find', token = '{json:/token}', app = '${file:app}' }";
    let config = builder(&api, &[body]);
    config.write();
    std::fs::write(config.dir().join("app"), r#"canary"of\app"#).unwrap();

    let data = r#"{"action": "create", "token": "canary\"1", "params": {}}"#;
    let headers = ["-H", "Idempotency-Key: k", "-H", "Authorization: Bearer a"];
    let probe = [
        "explain",
        "POST",
        "/north/rpc",
        "--data",
        data,
        "--probe",
        "--stamp",
        "s",
    ];
    let text = run_cli_in(config.dir(), &[&probe[..], &headers].concat()).stdout;

    assert!(text.contains("probe POST /rpc"), "{text}");
    assert!(
        text.contains(r#"/rpc {"action":"find","app":"${file:app}","token":"…"}"#),
        "{text}"
    );
    assert!(!text.contains("canary"), "{text}");
}

#[test]
fn unsafe_or_incomplete_probe_is_refused() {
    const CHOOSES: &str = "would let a client choose";
    let api = api();

    for (settings, expected) in [
        ("probe.body.query = '{json:/query}'", CHOOSES),
        ("probe.body.Method = '{shop}'", CHOOSES),
        ("probe.body.operationName = '{query:op}'", CHOOSES),
        ("probe.body.action = '{json:/action}'", CHOOSES),
        (
            "probe.body.q = 'name:{json:/params/name}'",
            "must be a whole value",
        ),
        ("probe.body.q = '/{shop}'", "must be a whole value"),
        ("probe.body.q = '{json:name}'", "invalid placeholder"),
        (
            "probe.body.q = '{header:X-A}'",
            "not covered by the fingerprint",
        ),
        (
            "probe.body.id = '{json:/id}'",
            "can read the field in `replay.echo`",
        ),
        ("probe.body.q = '{result:/id}'", "is allowed only in"),
        (
            "probe.response.a = '{json:/params/name}'",
            "is not allowed here",
        ),
        (
            "probe.response.a = 1\nprobe.fetch = '/{result:/id}'",
            "cannot be combined",
        ),
    ] {
        let config = builder(&api, &[settings]);
        config.write();

        let output = run_cli_in(config.dir(), &["check"]);
        assert_ne!(output.code, 0, "{settings}");
        assert!(
            output.stderr.contains(expected),
            "{settings}: {}",
            output.stderr
        );
    }

    for name in ["body", "response"] {
        let config = Proxy::builder(&api)
            .defaults("unknown = 'probe'")
            .defaults(&format!("probe = {{ path = '/{{key}}', {name}.a = 1 }}"));
        let (_, log) = config.start_expecting_exit();
        assert!(
            log.contains(&format!("`probe.{name}` requires `probe.match`")),
            "{log}"
        );
    }
}

#[test]
fn bracket_in_the_query_is_named_although_the_line_is_masked() {
    for query in ["filter[key]={key}", "app=${file:app}&filter[key]={key}"] {
        let config = Proxy::builder(&api()).defaults(&format!("probe.path = '/find?{query}'"));
        config.write();
        std::fs::write(config.dir().join("app"), "canary").unwrap();

        let errors = run_cli_in(config.dir(), &["check"]).stderr;
        let cause = "`[` is not allowed in the query; percent-encode it as `%5B`";
        assert!(errors.contains(cause), "{errors}");
        assert!(!errors.contains("canary"), "{errors}");
    }
}
