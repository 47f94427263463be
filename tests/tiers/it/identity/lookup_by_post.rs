//! `forward_auth.body`, with a JSON-RPC API that has one URL and reports errors inside a 200.

use serde_json::{Value, json};

use crate::support::{
    admin::list_all,
    client::Req,
    metrics::Scrape,
    proxy::{Proxy, ProxyBuilder, run_cli_in},
    shadow::shadow_stats,
    upstream::{Exchange, Script, Upstream},
};

const BODY: &str =
    "forward_auth.body = { id = 1, method = 'me', params = { session = '{header:X-Session}' } }";

fn json_of(exchange: &Exchange) -> Value {
    serde_json::from_slice(&exchange.request.body.bytes).unwrap()
}

/// A session is `USER:ANYTHING`. The other sessions that it knows give each kind of refusal.
fn api() -> Upstream {
    Upstream::start(Script::on_request(|exchange| {
        let call = json_of(exchange);
        let session = call["params"]["session"].as_str().unwrap_or_default();

        let mut answer = match session.split_once(':') {
            _ if call["method"] == "pay" => json!({"result": exchange.execute()}),
            Some((user, _)) => json!({"result": {"user": user}}),
            None if session == "busy" => json!({"error": {"code": 1}}),
            None if session == "null" => json!({"result": null, "error": {"code": -32602}}),
            None => json!({"error": {"code": -32602}}),
        };
        answer["id"] = call["id"].clone();

        let headers = [("Content-Type", "application/json")];
        exchange.respond(200, &headers, answer.to_string().as_bytes());
    }))
}

fn builder(api: &Upstream) -> ProxyBuilder {
    Proxy::builder(api)
        .defaults("scope = ['forward-auth']")
        .defaults("caller_headers.from_body.X-Session = 'json:/auth'")
        .defaults("forward_auth.request = 'POST /rpc'")
        .defaults(BODY)
        .defaults("forward_auth.identity = 'json:/result/user'")
        .defaults("forward_auth.headers = ['X-Session']")
        .defaults("replay.echo = 'json:/id'")
        .defaults("outcome.release_if = ['json:/error/code=-32602']")
}

fn pay(session: impl Into<Value>, id: u32) -> Req {
    let call = json!({"id": id, "method": "pay", "auth": session.into()});
    Req::post("/rpc").key("k1").body(call.to_string())
}

fn run(config: &ProxyBuilder, args: &[&str]) -> String {
    config.write();
    let output = run_cli_in(config.dir(), args);
    output.stdout + &output.stderr
}

#[test]
fn new_session_gets_the_replay_and_another_user_does_not() {
    let api = api();
    let proxy = builder(&api).start();

    proxy.send(&pay("alice:1", 7)).assert_executed(200);
    let replay = proxy.send(&pay("alice:2", 8));
    assert_eq!(
        replay.assert_replayed(200).json(),
        json!({"result": 1, "id": 8})
    );
    proxy.send(&pay("bob:1", 7)).assert_executed(200);
    assert_eq!(api.executions_total(), 2);

    let lookup = &api.requests()[0];
    assert_eq!((&*lookup.method, &*lookup.target), ("POST", "/rpc"));
    assert_eq!(lookup.headers("content-type"), ["application/json"]);
    assert_eq!(lookup.header("idempotency-key"), None);
    assert_eq!(
        lookup.body.bytes,
        br#"{"id":1,"method":"me","params":{"session":"alice:1"}}"#
    );
}

#[test]
fn credential_stays_one_string() {
    let api = api();
    let proxy = builder(&api).start();

    let session = r#"é:"},"method":"pay","a":{"b":"\" \\ {header:X-Session} ${A}"#;
    proxy.send(&pay(session, 1)).assert_executed(200);

    let lookup: Value = serde_json::from_slice(&api.requests()[0].body.bytes).unwrap();
    assert_eq!(
        lookup,
        json!({"id": 1, "method": "me", "params": {"session": session}})
    );
    assert_eq!(api.executions_total(), 1);
}

#[test]
fn request_without_a_value_has_no_caller_and_causes_no_lookup() {
    let api = api();
    let proxy = builder(&api).start();
    let sharing = builder(&api).defaults("anonymous = 'share'").start();

    let repeated = pay(Value::Null, 1)
        .header("X-Session", "a:1")
        .header("X-Session", "b:1");
    for (proxy, request) in [
        (&proxy, pay(Value::Null, 1)),
        (&proxy, pay("", 1)),
        (&proxy, repeated),
        // The API may accept this credential, so its users must not count as one.
        (&sharing, pay(Value::Null, 1).auth("alice")),
    ] {
        proxy
            .send(&request)
            .assert_problem(400, "caller-unknown", "not-executed");
    }
    assert_eq!(api.requests().len(), 0);

    sharing.send(&pay(Value::Null, 1)).assert_executed(200);
    assert_eq!(api.requests().len(), 1);
}

#[test]
fn routes_with_other_templates_share_neither_an_id_nor_a_response() {
    let api = api();
    let other_body = BODY.replace("'me'", "'admin.me'");
    let proxy = builder(&api)
        .defaults("forward_auth.cache_ttl = '5m'")
        .route(&format!(
            "name = 'admin'\npath = '/rpc'\nwhen = ['query:admin']\n{other_body}"
        ))
        .start();

    proxy.send(&pay("alice:1", 1)).assert_executed(200);
    proxy.send(&pay("alice:1", 2)).assert_replayed(200);
    assert_eq!(api.requests().len(), 2);

    let call = json!({"id": 1, "method": "pay", "auth": "alice:1"}).to_string();
    proxy
        .send(&Req::post("/rpc?admin=1").key("k1").body(call))
        .assert_problem(409, "caller-changed", "mismatch");
    assert_eq!(api.requests().len(), 3);
    assert_eq!(api.executions_total(), 1);
}

#[test]
fn refusal_inside_a_200_reaches_the_client_with_its_own_id() {
    let api = api();
    let proxy = builder(&api).start();

    let refusal = proxy.send(&pay("expired", 42));
    refusal.assert_marked(200, "not-executed");
    assert_eq!(refusal.json(), json!({"error": {"code": -32602}, "id": 42}));

    proxy.wait_log_text("passing on a lookup's error");
    proxy.wait_log("the request", |event| {
        event.to_string().contains("matched outcome.release_if")
    });
    Scrape::fetch(&proxy).expect("_defaults", &[("not-executed", 1)]);
    let report = proxy.report(&[]).stdout;
    assert!(report.contains("matched outcome.release_if"), "{report}");

    // The error takes precedence over the `null`, which shows a user who is logged out.
    let with_null = proxy.send(&pay("null", 1));
    with_null.assert_marked(200, "not-executed");
    proxy
        .send(&pay("busy", 1))
        .assert_problem(503, "identity-unavailable", "not-executed");
    assert_eq!(api.executions_total(), 0);

    proxy.send(&pay("alice:1", 43)).assert_executed(200);
}

/// Starts an API that answers every request with the status in `X-Session` and an error, and
/// oncegate with a condition for that error.
fn failing_lookups(mode: &str) -> (Upstream, Proxy) {
    let api = Upstream::start(Script::on_request(|exchange| {
        let status = exchange.request.header("X-Session").unwrap_or("200");
        let headers = [("Content-Type", "application/json"), ("Location", "/rpc")];
        let body = br#"{"id":1,"error":{"code":1}}"#;
        exchange.respond(status.parse().unwrap(), &headers, body);
    }));
    let proxy = builder(&api)
        .defaults("outcome.unknown_if = ['json:/error']")
        .route(&format!("name = 'pay'\npath = '/{{any}}'\nmode = '{mode}'"))
        .start();
    (api, proxy)
}

#[test]
fn error_in_unknown_if_reaches_the_client_with_any_status_but_a_redirect() {
    let (api, proxy) = failing_lookups("enforce");

    for status in [200, 404, 500, 503] {
        let error = proxy.send(&pay(status.to_string(), 42));
        error.assert_marked(status, "not-executed");
        assert_eq!(error.json(), json!({"id": 42, "error": {"code": 1}}));
    }

    let elsewhere = Req::post("/payments").key("k1").body(r#"{"auth": "200"}"#);
    let cancellation = pay("200", 1).header("Idempotency-Cancel", "true");
    for request in [pay("301", 1), pay("307", 1), elsewhere, cancellation] {
        proxy
            .send(&request)
            .assert_problem(503, "identity-unavailable", "not-executed");
    }

    let only_lookups = api.requests().iter().all(|request| {
        serde_json::from_slice::<Value>(&request.body.bytes).unwrap()["method"] == "me"
    });
    assert!(only_lookups);
    assert_eq!(list_all(&proxy, "").len(), 0);
}

#[test]
fn error_inside_a_200_that_refuses_nobody_fails_the_check() {
    let (_api, proxy) = failing_lookups("enforce");

    for _ in 0..5 {
        proxy
            .send(&pay("200", 1))
            .assert_marked(200, "not-executed");
    }

    proxy.wait_until("the check fails", || proxy.report(&["--check"]).code == 1);
    let report = proxy.report(&[]).stdout;
    assert!(report.contains("with an error inside a 200"), "{report}");
}

#[test]
fn shadow_mode_does_not_blame_the_caller_for_a_failed_lookup() {
    let (_api, proxy) = failing_lookups("shadow");

    proxy.send(&pay("500", 1));

    proxy.wait_until("it is skipped", || {
        shadow_stats(&proxy)["not_observed"] == 1
    });
}

#[test]
fn lookup_asks_for_graphqls_type_only_if_the_client_can_get_its_errors_in_that_type() {
    const GRAPHQL: &str = "application/graphql-response+json";
    let api = api();
    let proxy = builder(&api).start();

    for (path, accept, is_asked) in [
        ("/rpc", format!("text/plain, {GRAPHQL};q=0.5"), true),
        ("/rpc", format!("{GRAPHQL};q=0"), false),
        ("/rpc", "*/*".to_owned(), false),
        ("/payments", GRAPHQL.to_owned(), false),
    ] {
        let request = Req::post(path).key("k1").header("Accept", &accept);
        proxy.send(&request.body(r#"{"auth": "expired"}"#));

        let lookup = api.requests().pop().unwrap();
        let asked = lookup.header("Accept").unwrap();
        assert_eq!(asked.starts_with(GRAPHQL), is_asked, "{path} {accept}");
    }
}

#[test]
fn client_that_reads_the_status_gets_no_refusal_inside_a_200() {
    let api = api();
    let proxy = builder(&api).start();

    let at_other_path = Req::post("/payments")
        .key("k1")
        .body(r#"{"auth": "expired"}"#);
    let cancellation = pay("expired", 1).header("Idempotency-Cancel", "true");
    for request in [at_other_path, cancellation] {
        proxy
            .send(&request)
            .assert_problem(401, "caller-unknown", "not-executed");
    }
    assert_eq!(api.executions_total(), 0);
}

#[test]
fn refusal_has_the_id_even_if_the_credential_is_a_header() {
    let api = api();
    let proxy = builder(&api)
        .route("name = 'a'\npath = '/rpc'\ncaller_headers.from_body = {}")
        .start();

    let refusal = proxy.send(&pay(Value::Null, 42).header("X-Session", "expired"));

    assert_eq!(refusal.assert_marked(200, "not-executed").json()["id"], 42);
}

#[test]
fn negated_condition_is_no_refusal() {
    let api = api();
    let proxy = Proxy::builder(&api)
        .route(&format!(
            "name = 'hook'\npath = '/rpc'\nscope = ['forward-auth']\n{BODY}\n\
             forward_auth.request = 'POST /rpc'\nforward_auth.identity = 'json:/result/user'\n\
             forward_auth.headers = ['X-Session']\n\
             outcome = ['webhook', {{ release_if = ['body!=ok'] }}]"
        ))
        .start();

    proxy
        .send(&pay(Value::Null, 1).header("X-Session", "expired"))
        .assert_problem(503, "identity-unavailable", "not-executed");
}

#[test]
fn changed_template_is_a_change_of_an_id_setting() {
    let api = api();
    let config = builder(&api);
    let proxy = config.start();

    let reordered = config
        .toml()
        .replace("id = 1, method = 'me'", "method = 'me', id = 1");
    assert_eq!(proxy.reload_command(&reordered, &[]).code, 0);

    let refused = proxy.reload_command(&config.toml().replace("'me'", "'you'"), &[]);
    assert!(
        refused.stderr.contains("`forward_auth.body` changes"),
        "{}",
        refused.stderr
    );
}

#[test]
fn shadow_mode_recognizes_a_retry_with_a_new_session() {
    let api = api();
    let proxy = builder(&api)
        .route("name = 'pay'\npath = '/rpc'\nmode = 'shadow'")
        .start();

    for (session, decision) in [("alice:1", "would_execute"), ("alice:2", "would_replay")] {
        proxy.send(&pay(session, 1));
        proxy.wait_until(decision, || shadow_stats(&proxy)[decision] == 1);
    }
}

#[test]
fn doctor_and_explain_use_the_template() {
    let api = api();
    let config = builder(&api);

    let doctor = run(&config, &["doctor"]);
    assert!(
        doctor.contains("gives no ID to an invented credential (200)"),
        "{doctor}"
    );
    assert_eq!(api.executions_total(), 0);

    let explain = [
        "explain",
        "POST",
        "/rpc",
        "-H",
        "Idempotency-Key: k",
        "--data",
        "{}",
    ];
    let text = run(
        &config,
        &[&explain[..], &["-H", "Authorization: Bearer a"]].concat(),
    );
    assert!(text.contains(r#"forward_auth.body {"id":1,"#), "{text}");
    assert!(text.contains("forward_auth.body has no value"), "{text}");
}

#[test]
fn unsafe_or_incomplete_lookup_is_refused() {
    let api = api();

    for (settings, expected) in [
        ("forward_auth.request = 'GET /me'", "requires `POST`"),
        (
            "forward_auth.body.a = '{header:X-Other}'",
            "`{header:X-Other}` is not allowed",
        ),
        (
            "forward_auth.body.a = '{json:/auth}'",
            "`{json:/auth}` is not allowed",
        ),
        ("forward_auth.body.a = '{key}'", "`{key}` is not allowed"),
        (
            "forward_auth.body.a = 'Bearer {header:X-Session}'",
            "must be a whole value",
        ),
        ("forward_auth.body.a = ['${HOME}']", "cannot contain `${…}`"),
        ("forward_auth.body.a = 2027-01-01", "JSON has no dates"),
        ("forward_auth.body.a = nan", "finite"),
        ("forward_auth.body.a = 99999999999999999999", "64 bits"),
        ("forward_auth.body = '{}'", "expected a table"),
        (
            "forward_auth.body.query = '{header:X-Session}'",
            "would let a client choose",
        ),
        (
            "forward_auth.request = 'POST /a?s={header:X-Session}'",
            "is not replaced in this URL",
        ),
        (
            "replay.authorize = 'GET /a/{json:/id}'",
            "is not replaced in this URL",
        ),
        ("replay.authorize = 'POST /a'", "must use GET or HEAD"),
        (
            "forward_auth.body.a = '{sesion}'",
            "is not a placeholder here",
        ),
    ] {
        let config = builder(&api).route(&format!("name = 'a'\npath = '/a'\n{settings}"));
        let text = run(&config, &["check"]);
        assert!(text.contains(expected), "{settings}: {text}");
    }

    for (query, is_refused) in [
        ("{user(by:{form:web}){header:id}}", false),
        ("{user(token:%22{header:Authorization}%22){id}}", true),
    ] {
        let config =
            Proxy::builder(&api).defaults(&format!("replay.authorize = 'GET /g?q={query}'"));
        assert_eq!(
            run(&config, &["check"]).contains("is not replaced"),
            is_refused,
            "{query}"
        );
    }

    let without_body = Proxy::builder(&api)
        .defaults("scope = ['forward-auth']")
        .defaults("forward_auth = { request = 'POST /me', identity = 'json:/id' }");
    assert!(run(&without_body, &["check"]).contains("requires `forward_auth.body`"));
}

#[test]
fn route_can_return_to_a_get_with_a_graphql_query() {
    let api = Upstream::start(Script::on_request(|exchange| {
        exchange.respond(200, &[], br#"{"result":{"user":7}}"#);
    }));
    let proxy = builder(&api)
        .route("name = 'a'\npath = '/rpc'\nforward_auth = { request = 'GET /g?query={me{id}}', body = {} }")
        .start();

    proxy.send(&pay("a", 1)).assert_executed(200);

    let lookup = &api.requests()[0];
    assert_eq!(
        (&*lookup.method, &*lookup.target),
        ("GET", "/g?query={me{id}}")
    );
}
