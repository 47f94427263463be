//! Patterns in conditions, and positions in XML paths.

use std::fs;

use serde_json::json;

use crate::support::{
    client::Req,
    keys::keys,
    proxy::{ProxyBuilder, run_cli_in},
    shadow::{send_and_count, shadow_stats},
    upstream::{Script, Upstream},
};

const MONEY: &str = "when = ['json:/method~=(?i)(pay|refund)']";

/// Returns a configuration that protects only `/rpc`, with one route for each entry of `routes`.
fn config(url: &str, routes: &[&str]) -> ProxyBuilder {
    let mut builder = ProxyBuilder::new(url).defaults("mode = 'off'");
    for (index, lines) in routes.iter().enumerate() {
        builder = builder.route(&format!(
            "name = 'r{index}'\npath = '/rpc'\nmode = 'enforce'\n{lines}"
        ));
    }
    builder
}

fn call(method: &str) -> Req {
    Req::post("/rpc")
        .auth("a")
        .body(json!({ "method": method }).to_string())
}

/// Runs a command on `routes`, and returns its exit code and all of its output.
fn cli(routes: &[&str], args: &[&str]) -> (i32, String) {
    let config = config("http://127.0.0.1:9000", routes);
    config.write();
    let document = json!({"openapi": "3.0.3", "paths": {"/rpc": {"post": {"responses": {}}}}});
    fs::write(config.dir().join("api.json"), document.to_string()).unwrap();

    let file = config.file();
    let args = [args, &["--config", file.to_str().unwrap()]].concat();
    let output = run_cli_in(config.dir(), &args);
    (output.code, output.stdout + &output.stderr)
}

#[test]
fn one_route_protects_each_matching_method_as_an_operation_of_its_own() {
    let upstream = Upstream::payments();
    let proxy = config(&upstream.url(), &[MONEY]).start();

    for method in ["pay", "PAY", "Refund"] {
        proxy.send(&call(method).key(method)).assert_executed(201);
        proxy.send(&call(method).key(method)).assert_replayed(201);
    }
    proxy
        .send(&call("refund").key("pay"))
        .assert_problem(422, "key-reused", "mismatch");
    assert_eq!(upstream.executions_total(), 3);

    for method in ["payout", "repay", "pay\n"] {
        proxy.send(&call(method).key("pay")).assert_unmarked(201);
    }
    assert_eq!(upstream.executions_total(), 6);
}

#[test]
fn matching_methods_without_a_key_do_not_share_a_response() {
    let upstream = Upstream::payments();
    let route = format!("{MONEY}\nkey.sources = ['request-hash']\nkey.window = '1h'");
    let proxy = config(&upstream.url(), &[&route]).start();

    for status in ["executed", "replayed"] {
        for method in ["pay", "refund"] {
            proxy.send(&call(method)).assert_marked(201, status);
        }
    }
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn value_that_is_too_long_for_a_pattern_selects_no_route() {
    const ROUTE: &str = "when = ['json:/method~=a*']\nmax_request_body = '2MiB'";
    const CAUSE: &str = "longer than 64 KiB, the limit for a pattern";
    let upstream = Upstream::payments();
    let proxy = config(&upstream.url(), &[ROUTE]).start();
    let longest = "a".repeat(64 << 10);

    proxy.send(&call(&longest).key("1")).assert_executed(201);
    for too_long in [format!("{longest}a"), longest.repeat(17)] {
        let response = proxy.send(&call(&too_long).key("2"));

        response.assert_problem(400, "request-invalid", "not-executed");
        assert!(response.text().contains(CAUSE), "{}", response.text());
    }
    assert_eq!(upstream.executions_total(), 1);

    let body = json!({ "method": format!("{longest}a") }).to_string();
    let (_, output) = cli(&[ROUTE], &["explain", "POST", "/rpc", "--data", &body]);
    assert!(output.contains(CAUSE), "{output}");
}

#[test]
fn check_says_how_to_write_a_class_that_is_not_ascii() {
    let check = |pattern| cli(&[&format!("when = ['json:/a~={pattern}']")], &["check"]);

    let (code, output) = check("[äö]");
    assert!(code == 78 && output.contains("`(?u:[äö])`"), "{output}");
    assert_eq!(check("(?u:[äö])").0, 0);
}

fn answer(content_type: &'static str, body: &'static [u8], executes: bool) -> Script {
    Script::on_request(move |exchange| {
        if executes {
            exchange.execute();
        }
        exchange.respond(200, &[("Content-Type", content_type)], body);
    })
}

#[test]
fn webhook_runs_once_whatever_follows_its_acknowledgement() {
    for (content_type, success) in [
        ("text/plain", &b"OK7"[..]),
        ("text/plain", b"OK7\r\nWarning: deprecated\n"),
        ("text/plain; charset=GBK", b"OK\xB7\xF1"),
        ("text/plain; charset=unknown", b"OK\xFF"),
    ] {
        let upstream = Upstream::payments();
        let route = "outcome = ['webhook', { release_if = ['body!~=OK.*'] }]";
        let proxy = config(&upstream.url(), &[route]).start();
        let event = call("paid").key("7");

        for failure in [&b"NOT OK7"[..], b"", b"\xFF"] {
            upstream.set_script(answer(content_type, failure, false));
            proxy.send(&event).assert_released(200);
        }

        upstream.set_script(answer(content_type, success, true));
        proxy.send(&event).assert_executed(200);
        proxy.send(&event).assert_replayed(200);
        assert_eq!(upstream.requests().len(), 4);
        assert_eq!(upstream.executions_total(), 1);
    }
}

#[test]
fn pattern_in_unknown_if_takes_precedence_over_a_release() {
    let refusal = br#"{"code": 422, "message": "invalid"}"#;
    let upstream = Upstream::start(answer("application/json", refusal, false));
    let route = "outcome.release_if = ['json:/code~=4..']\n\
                 outcome.unknown_if = ['json:/message~=.*partly.*']";
    let proxy = config(&upstream.url(), &[route]).start();
    let request = call("pay").key("k");

    proxy.send(&request).assert_released(200);

    let failure = br#"{"code": 422, "message": "saved\npartly"}"#;
    upstream.set_script(answer("application/json", failure, true));
    proxy.send(&request).assert_marked(200, "unknown");

    let retry = proxy.send(&request);
    retry.assert_problem(409, "outcome-unknown", "unknown");
    assert_eq!(upstream.requests().len(), 2);
}

#[test]
fn value_that_a_pattern_cannot_read_never_releases_the_key() {
    let vetoed = "outcome = { release_if = ['json:/s=fail'], unknown_if = ['json:/m~=.*late.*'] }";
    let webhook = |field| format!("outcome = ['webhook', {{ release_if = ['{field}!~=OK.*'] }}]");

    for (route, body) in [
        (vetoed, r#"{"s": "fail", "m": "late \ud83d"}"#),
        (vetoed, r#"{"s": "fail", "m": ["late"]}"#),
        (vetoed, r#"{"s": "fail", "m": {"text": "late"}}"#),
        (&webhook("json:/r"), r#"{"r": "OK\ud800"}"#),
        (&webhook("json:/r"), r#"{"r": ["OK"]}"#),
        (&webhook("xml:/r"), "<r>OK<id>7</id></r>"),
    ] {
        let upstream = Upstream::start(answer("text/plain", body.as_bytes(), true));
        let proxy = config(&upstream.url(), &[route]).start();
        let request = call("pay").key("k");

        proxy.send(&request).assert_marked(200, "unknown");
        proxy.send(&request);
        assert_eq!(upstream.executions_total(), 1, "{body}");
    }
}

#[test]
fn value_that_a_pattern_cannot_read_selects_no_route() {
    let upstream = Upstream::payments();
    let proxy = config(&upstream.url(), &["when = ['json:/method~=pay.*']"]).start();

    for method in [r#""pay\ud83d""#, r#"["pay"]"#, r#"{"name": "pay"}"#] {
        let request = call("").key("k").body(format!(r#"{{"method": {method}}}"#));
        proxy
            .send(&request)
            .assert_problem(400, "request-invalid", "not-executed");
    }
    assert_eq!(upstream.executions_total(), 0);
}

#[test]
fn shadow_route_counts_the_requests_that_match() {
    let upstream = Upstream::payments();
    let route = format!("name = 'pay'\npath = '/rpc'\nmode = 'shadow'\n{MONEY}");
    let proxy = ProxyBuilder::new(&upstream.url()).route(&route).start();

    send_and_count(&proxy, &call("PAY").key("k"));
    send_and_count(&proxy, &call("PAY").key("k"));

    assert_eq!(shadow_stats(&proxy)["would_replay"], 1);
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn reload_is_refused_if_a_new_route_may_take_requests_from_a_pattern() {
    let upstream = Upstream::payments();
    let money = format!("{MONEY}\nscope = ['header:X-Api-Key']");

    for (condition, is_refused) in [("=list", false), ("=PAY", true), ("~=p.*", true)] {
        let proxy = config(&upstream.url(), &[&money]).start();

        let added = format!("name = 'new'\npath = '/rpc'\nwhen = ['json:/method{condition}']");
        let toml = fs::read_to_string(proxy.config.file()).unwrap();
        let toml = toml.replacen("[[route]]", &format!("[[route]]\n{added}\n[[route]]"), 1);
        let output = proxy.reload_command(&toml, &[]);

        assert_eq!(output.code != 0, is_refused, "{condition}: {output:?}");
        assert_eq!(
            output.stderr.contains("overlapping routes"),
            is_refused,
            "{output:?}"
        );
    }
}

#[test]
fn check_reports_a_route_only_if_it_is_certainly_hidden() {
    for (first, second, is_hidden) in [
        ("~=a|b", "~=a|b", true),
        ("~=a|b", "=b", true),
        ("", "~=a|b", true),
        ("~=a|b", "=c", false),
        ("~=a|b", "~=a|c", false),
        ("=a", "~=a|b", false),
        ("", "~=true|false", false),
    ] {
        let [first, second] = [first, second].map(|test| format!("when = ['json:/op{test}']"));

        let (code, output) = cli(&[&first, &second], &["check"]);

        assert_eq!(code, 0, "{output}");
        assert_eq!(
            output.contains("can never match"),
            is_hidden,
            "{first}, {second}"
        );
    }
}

#[test]
fn first_position_does_not_disguise_a_hidden_route() {
    for (first, second, is_hidden) in [
        ("[1]=a", "=a", true),
        ("=a", "[1]=a", true),
        ("~=a|b", "[1]=a", true),
        ("[1]", "=a", true),
        ("[1]=a", "=b", false),
        ("[2]=a", "=a", false),
    ] {
        let [first, second] = [first, second].map(|test| format!("when = ['xml:/r/p{test}']"));

        let (code, output) = cli(&[&first, &second], &["check"]);

        let actual = (code, output.contains("can never match"));
        assert_eq!(actual, (0, is_hidden), "{first}, {second}");
    }
}

#[test]
fn check_explains_each_misuse() {
    let ignoring = |field: &str, ignored: &str| {
        format!(
            "when = ['xml:{field}~=a|b']\nfingerprint = {{ body = 'xml', ignore = ['{ignored}'] }}"
        )
    };
    let credential = "scope = ['xml:/r/a']\nkey.uniqueness = 'global'";

    for (route, code, message) in [
        ("when = ['json:/a~=(']", 78, "unclosed group"),
        ("when = ['json:/a~=.{9999}']", 78, "too complex"),
        ("when = ['json:/a!~=b']", 78, "`!~=` is allowed only"),
        ("when = ['json:/a~=b', 'json:/a=c']", 78, "two values"),
        ("when = ['xml:/r/p[1]=a', 'xml:/r/p=b']", 78, "two values"),
        (
            "outcome = ['webhook', { release_if = ['xml:/r/p[1]!=a', 'xml:/r/p!=b'] }]",
            78,
            "twice",
        ),
        (
            "outcome.release_if = ['json:/error~=.+']",
            0,
            "`false` and `0`",
        ),
        ("when = ['header:Op~=a|b']", 0, "this is no pattern"),
        (
            "outcome.release_if = ['body!~=a']",
            78,
            "`!~=` is allowed only",
        ),
        (
            "outcome.release_if = ['json:/error~=.+']",
            0,
            "does not name",
        ),
        (
            "outcome = ['webhook', { release_if = ['body!=a', 'body!~=b'] }]",
            78,
            "twice",
        ),
        (
            &format!("{MONEY}\nfingerprint.body = 'none'"),
            78,
            "not covered",
        ),
        (
            &format!("{MONEY}\nreplay.echo = 'json:/method'"),
            78,
            "can read",
        ),
        (&ignoring("/r/a[2]/b", "/r/a[2]"), 78, "not covered"),
        (&ignoring("/r/a[1]/b", "/r/a"), 78, "not covered"),
        (&ignoring("/r/a/b", "/r[1]/a[1]"), 78, "not covered"),
        (&ignoring("/r/a[2]", "/r/a[21]"), 0, "valid"),
        (
            "key.sources = ['xml:/r/a[0]']",
            78,
            "`Item[2]` is the second",
        ),
        (
            "reference = ['xml:/r/pin[2]']",
            78,
            "indicates a credential",
        ),
        (
            &format!("{credential}\nreference = ['xml:/r/a[1]']"),
            78,
            "as a credential",
        ),
        (
            &format!("{credential}\nkey.sources = ['xml:/r/a[1]']"),
            78,
            "a credential and a key",
        ),
        (
            "key.sources = ['xml:/r/all/e[1]/id']\n\
             fingerprint = { body = 'xml', ignore = ['/r/all'] }",
            0,
            "inside an array",
        ),
    ] {
        let (actual, output) = cli(&[route], &["check"]);

        assert!(
            actual == code && output.contains(message),
            "{route}\n{output}"
        );
    }
}

#[test]
fn explain_and_openapi_follow_a_pattern() {
    for (method, expected) in [
        ("PAY", "r0 (/rpc when json:/method~=(?i)(pay|refund))"),
        ("list", "r0: json:/method~=(?i)(pay|refund) is false"),
    ] {
        let body = json!({ "method": method }).to_string();

        let (_, output) = cli(&[MONEY], &["explain", "POST", "/rpc", "-d", &body]);

        assert!(output.contains(expected), "{output}");
    }

    let (code, output) = cli(&[MONEY], &["openapi", "api.json"]);
    assert!(code == 0 && output.contains("using route `r0`"), "{output}");
}

/// The parameters are a nonce, a password, a key, a token and a title.
const BY_POSITION: &str = r#"
when = ["xml:/call/params/param[5]/value~=title.*"]
scope = ["xml:/call/params/param[2]/value"]
caller_headers.from_body.X-Token = "xml:/call/params/param[4]/value"
key.sources = ["xml:/call/params/param[3]/value"]
key.uniqueness = "caller"
fingerprint = { body = "xml", ignore = ["/call/params/param[1]"] }
reference = ["xml:/call/params/param[5]/value"]
"#;

const PROBE: &str = r#"
unknown = "probe"
probe.path = "/posts/{key}/{xml:/call/params/param[2]/value}"
"#;

fn xml_call(values: [&str; 5]) -> Req {
    let params = values.map(|value| format!("<param><value>{value}</value></param>"));
    Req::new("POST", "/rpc")
        .header("Content-Type", "text/xml")
        .body(format!("<call><params>{}</params></call>", params.concat()))
}

#[test]
fn positions_select_the_route_key_caller_and_ignored_element() {
    let upstream = Upstream::payments();
    let proxy = config(&upstream.url(), &[BY_POSITION]).start();
    let send = |values| proxy.send(&xml_call(values));

    send(["1", "alice", "k", "t", "title"]).assert_executed(201);
    send(["2", "alice", "k", "t", "title"]).assert_replayed(201);
    send(["1", "alice", "k", "t", "title2"]).assert_problem(422, "key-reused", "mismatch");
    assert_eq!(upstream.executions_total(), 1);

    send(["1", "bob", "k", "t", "title"]).assert_executed(201);
    send(["1", "alice", "k2", "t", "title"]).assert_executed(201);
    send(["title", "alice", "k", "t", "other"]).assert_unmarked(201);
    assert_eq!(upstream.executions_total(), 4);
}

#[test]
fn positions_select_a_reference_and_a_placeholder() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        if exchange.request.method == "POST" {
            exchange.execute();
            exchange.close();
        } else if exchange.request.target == "/posts/k/alice" {
            exchange.respond(200, &[], b"<Done/>");
        } else {
            exchange.respond(404, &[], b"");
        }
    }));
    let route = format!("{BY_POSITION}{PROBE}");
    let proxy = config(&upstream.url(), &[&route]).start();
    let request = xml_call(["1", "alice", "k", "t", "title7"]);

    let lost = proxy.send(&request);
    let problem = lost
        .assert_problem(502, "outcome-unknown", "unknown")
        .json();
    let record = keys(&proxy, &["show", problem["record_id"].as_str().unwrap()]);
    assert!(record.stdout.contains("title7"), "{}", record.stdout);

    assert_eq!(proxy.send(&request).assert_replayed(200).text(), "<Done/>");
    assert_eq!(upstream.executions_total(), 1);
}
