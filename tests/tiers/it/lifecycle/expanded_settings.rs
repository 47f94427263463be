//! Nothing prints what `${…}` has put in an ID setting.

use std::{fs, process::Command, time::Duration};

use serde_json::json;

use crate::support::{
    backend::Backend,
    client::Req,
    keys::{apply_verdicts, expect_summary, keys, records},
    probe::{by_method, lose_response},
    proxy::{
        ADMIN_TOKEN, Proxy, ProxyBuilder, binary, run_cli_in, run_command, stop, without_settings,
    },
    scripts::execute_and_disconnect,
    upstream::{Exchange, Script, Upstream},
};

const ROUTE: &str = r#"
path = "/pay/${file:secret}"
host = "${file:secret}.test"
when = ["query:token=${file:secret}"]
scope = ["forward-auth", "cookie:${file:secret}"]
key.header = "X-${file:secret}"
forward_auth.request = "GET /me/${file:secret}?app=${file:secret}"
forward_auth.identity = "header:Id-${file:secret}"
"#;

fn set_secret(config: &ProxyBuilder, value: &str) {
    fs::write(config.dir().join("secret"), value).unwrap();
}

#[track_caller]
fn expect_concealed(output: &str, expected: &str) {
    assert!(output.contains(expected), "{output}");
    assert!(!output.to_lowercase().contains("canary"), "{output}");
}

fn run(config: &ProxyBuilder, args: &[&str]) -> String {
    let output = run_cli_in(config.dir(), args);
    output.stdout + &output.stderr
}

#[test]
fn no_log_or_command_prints_an_expanded_value() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.respond(302, &[("Location", "/login")], b"");
    }));
    let config = Backend::Embedded
        .proxy(&upstream)
        .set("log", "level = 'trace'")
        .route(&format!("name = 'pay'{ROUTE}"))
        .route(&format!("name = 'unreachable'{ROUTE}"));
    set_secret(&config, "Canary-1");
    let mut proxy = config.start();

    let target = "/pay/Canary-1?token=Canary-1";
    let request = Req::post(target).host("canary-1.test").auth("a");
    let response = proxy.send(&request.header("X-Canary-1", "k"));
    response.assert_problem(401, "caller-unknown", "not-executed");
    assert_eq!(upstream.requests()[0].target, "/me/Canary-1?app=Canary-1");

    let url = format!("http://canary-1.test{target}");
    let lookup = "GET /me/${file:secret}";
    expect_concealed(&run(&config, &["check"]), "can never match");
    expect_concealed(&run(&config, &["doctor"]), lookup);
    expect_concealed(&run(&config, &["explain", "POST", &url]), lookup);
    expect_concealed(&proxy.report(&[]).stdout, "pay");
    let show = ["keys", "show", "--key", "a b", "--route", "pay"];
    expect_concealed(&run(&config, &show), "${file:secret}");
    let status = Req::get("/overview").auth(ADMIN_TOKEN).send(proxy.admin());
    expect_concealed(&status.text(), "/pay/${file:secret}");

    set_secret(&config, "Canary-2");
    let change = "`forward_auth.request` changes";
    expect_concealed(&proxy.reload(&config).unwrap_err(), change);
    let accepted = proxy.reload_command(&config.toml(), &["--accept-config-change"]);
    expect_concealed(&(accepted.stdout + &accepted.stderr), change);

    proxy.sigterm();
    proxy.wait_exit(Duration::from_secs(10));
    expect_concealed(&proxy.log_text(), lookup);

    set_secret(&config, "Canary-3");
    expect_concealed(&config.start_expecting_exit().1, change);
    expect_concealed(&run(&config, &["doctor"]), change);
    expect_concealed(
        &run(&config, &["migrate", "--from", "file:none.db"]),
        "none.db",
    );
}

#[test]
fn stored_value_stays_concealed_when_its_reference_is_removed() {
    let upstream = Upstream::payments();
    let base = Backend::Embedded.proxy(&upstream);
    let with_route = |path: &str, header: &str| {
        let route = format!("name = 'pay'\npath = '{path}'\nscope = ['header:{header}']");
        base.clone().route(&route)
    };
    stop(with_route("/${HOOK}", "a").env("HOOK", "canary").start());

    let (code, log) = with_route("/pay", "b").start_expecting_exit();

    assert_eq!(code, 78, "{log}");
    expect_concealed(&log, "`path` changes");
    assert!(log.contains("header:a"), "a literal value is shown: {log}");
}

#[test]
fn records_show_references_and_can_be_found_and_resolved() {
    let upstream = Upstream::start(execute_and_disconnect());
    let proxy = Proxy::builder(&upstream)
        .defaults("reference = ['path', 'query:hook', 'query:order']")
        .route("name = 'pay'\npath = '/pay/${V}/{id}'\nwhen = ['query:hook=${T}']")
        .env("V", "canary-path")
        .env("T", "canary-hook")
        .start();

    // The second and third requests miss the route.
    let request = |path: &str| {
        let target = format!("{path}?hook=canary-hook&order=7");
        Req::post(&target).auth("a").key(path)
    };
    for (path, shown) in [
        ("/pay/canary-path/41", "/pay/${V}/41"),
        ("/pay/CANARY-PATH/42", "/pay/${V}/42"),
        ("/pay/canary-path/43/x", "/pay/${V}/43/x"),
    ] {
        let response = proxy.send(&request(path));
        response.assert_problem(502, "outcome-unknown", "unknown");

        for text in [path, &path[1..], shown] {
            let found = records(&proxy, &["--search", text]);
            assert_eq!(found.len(), 1, "{text}");
            assert_eq!(found[0]["path"], shown);
            assert_eq!(
                found[0]["references"],
                json!({"path": shown, "query:hook": "${T}", "query:order": "7"})
            );
        }
    }
    assert_eq!(records(&proxy, &["--search", "canary-hook"]).len(), 3);
    assert_eq!(records(&proxy, &["--search", "canary"]).len(), 0);

    let mut rows = records(&proxy, &["--search", "/pay/${V}/41"]);
    let id = rows[0]["id"].as_str().unwrap();
    expect_concealed(&keys(&proxy, &["show", id]).stdout, "/pay/${V}/41");
    expect_concealed(&keys(&proxy, &["list"]).stdout, "/pay/${V}/42");

    rows[0]["verdict"] = json!("executed");
    rows[0]["status"] = json!(201);
    expect_summary(&apply_verdicts(&proxy, &rows, &[]), 0, "1 resolved");
    let retry = request("/pay/canary-path/41");
    proxy.send(&retry).assert_replayed(201);
    assert_eq!(upstream.executions_total(), 3);
}

#[test]
fn shared_reference_is_found_however_the_file_spelled_its_value() {
    let upstream = Upstream::start(execute_and_disconnect());
    let base = Backend::Embedded
        .proxy(&upstream)
        .defaults("reference = ['path']")
        .env("A", "canary-path")
        .env("B", "canary-path");
    let start = |value: &str| {
        let route = format!("name = 'pay'\npath = '/pay/{value}/{{id}}'");
        base.clone().route(&route).start()
    };
    let request = |caller| Req::post("/pay/canary-path/7").auth(caller).key("k");

    let proxy = start("${A}");
    assert_eq!(proxy.send(&request("alice")).status, 502);
    stop(proxy);

    for value in ["${B}", "canary-path"] {
        let proxy = start(value);
        assert_ne!(proxy.send(&request("bob")).status, 201);

        let mut rows = records(&proxy, &["--search", "/pay/canary-path/7"]);
        assert_eq!(rows.len(), 2, "{value}");
        rows.truncate(1);
        rows[0]["verdict"] = json!("executed");
        rows[0]["status"] = json!(201);
        rows[0]["body"] = json!("a receipt");
        let output = apply_verdicts(&proxy, &rows, &[]);
        let printed = output.stdout + &output.stderr;
        assert!(printed.contains("has the same reference"), "{printed}");
        stop(proxy);
    }
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn record_never_shows_a_path_that_was_not_sent() {
    let upstream = Upstream::start(execute_and_disconnect());
    let base = Backend::Embedded.proxy(&upstream);
    let with_shop = |path: &str, shop: &str| {
        let route = format!("name = 'pay'\npath = '{path}'");
        base.clone().route(&route).env("SHOP", shop).start()
    };

    let proxy = with_shop("/${SHOP}/{id}", "shop-berlin");
    let request = Req::post("/shop-berlin/42").auth("a").key("k");
    assert_eq!(proxy.send(&request).status, 502);
    stop(proxy);

    for path in ["/${SHOP}/{id}", "/v2/${SHOP}/orders/{id}"] {
        let proxy = with_shop(path, "shop-madrid");

        let found = records(&proxy, &["--search", "/shop-berlin/42"]);
        assert_eq!(found[0]["path"], "/shop-berlin/42");
        assert_eq!(records(&proxy, &["--search", "/shop-madrid/42"]).len(), 0);
        stop(proxy);
    }
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn reference_is_concealed_if_it_is_the_whole_value_of_a_condition() {
    let long = "canary".repeat(100);
    for (condition, secret, value, shown) in [
        ("json:/t=${S}", "canary-1", "canary-1", "${S}"),
        ("json:/t=v1.${S}", "canary-1", "v1.canary-1", "v1.${S}"),
        ("json:/t~=${S}|x", "canary-1", "canary-1", "${S}"),
        ("json:/t=${S}", &long, &long, "${S}"),
        ("json:/t~=${S}.+", "order-no", "order-no-7", "order-no-7"),
    ] {
        let upstream = Upstream::start(execute_and_disconnect());
        let route =
            format!("name = 'pay'\npath = '/pay'\nwhen = ['{condition}']\nreference = ['json:/t']");
        let proxy = Proxy::builder(&upstream)
            .route(&route)
            .env("S", secret)
            .start();
        let body = json!({ "t": value }).to_string();

        let response = proxy.send(&Req::post("/pay").auth("a").key("k").body(body));
        response.assert_problem(502, "outcome-unknown", "unknown");

        assert_eq!(records(&proxy, &[])[0]["references"]["json:/t"], shown);
        expect_concealed(&keys(&proxy, &["list"]).stdout, shown);
    }
}

#[test]
fn failed_lookup_is_logged_without_the_name_of_its_field() {
    let answer = |exchange: &mut Exchange| exchange.respond(200, &[], br#"{"id":1}"#);
    let upstream = Upstream::start(Script::on_request(answer));
    let proxy = Proxy::builder(&upstream)
        .route(
            "name = 'pay'\npath = '/pay'\nscope = ['forward-auth']\n\
             forward_auth = { request = 'GET /me', identity = 'json:/${I}' }",
        )
        .env("I", "canary")
        .start();

    proxy.send(&Req::post("/pay").auth("a").key("k"));

    proxy.wait_log_text("is missing, null or empty");
    expect_concealed(&proxy.log_text(), "forward_auth.identity");
}

#[test]
fn probe_gets_the_parameter_of_a_concealed_path() {
    let found = |exchange: &mut Exchange| exchange.respond(200, &[], b"{}");
    let upstream = Upstream::start(by_method(lose_response, found));
    let proxy = Proxy::builder(&upstream)
        .route(
            "name = 'pay'\npath = '/pay/${V}/{id}'\nunknown = 'probe'\n\
             probe = { path = '/find/${V}/{id}/{key}', verify = false }",
        )
        .env("V", "canary")
        .start();
    let request = Req::post("/pay/canary/42").auth("a").key("k");

    assert_eq!(proxy.send(&request).status, 502);
    proxy.send(&request);

    assert_eq!(upstream.last_request().target, "/find/canary/42/k");
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn location_of_a_replay_lacks_the_key_of_the_api() {
    let found = |exchange: &mut Exchange| exchange.respond(200, &[], br#"{"id":1,"key":"k"}"#);

    for (query, location) in [("api_key=${V}", "/canary/1"), ("v=2", "/canary/1?v=2")] {
        let upstream = Upstream::start(by_method(lose_response, found));
        let proxy = Proxy::builder(&upstream)
            .defaults("unknown = 'probe'")
            .defaults(&format!(
                "probe = {{ path = '/find', match.'/key' = '{{key}}', status = 201, \
                 fetch = '/${{V}}/{{result:/id}}?{query}', verify = false }}"
            ))
            .env("V", "canary")
            .start();

        assert_eq!(proxy.send(&Req::pay("k")).status, 502);
        let replay = proxy.send(&Req::pay("k"));

        assert_eq!(replay.header("Location"), Some(location));
        assert_eq!(upstream.executions_total(), 1);
    }
}

#[test]
fn explain_leaves_other_text_alone() {
    let explain = |namespace: &str, version: &str| {
        let config = ProxyBuilder::new("http://127.0.0.1:9")
            .set("store", &format!("namespace = '{namespace}'"))
            .route(&format!(
                "name = 'pay'\npath = '/payments'\nunknown = 'probe'\n\
                 probe = {{ path = '/rpc', match.'/key' = '{{key}}', body.version = '{version}' }}"
            ));
        config.write();

        let headers = ["-HIdempotency-Key: k", "-HAuthorization: Bearer a"];
        run(
            &config,
            &[&["explain", "POST", "/payments"][..], &headers].concat(),
        )
    };

    let literal = explain("payments", "2");
    assert!(literal.contains("record ID"), "{literal}");
    assert_eq!(
        explain("${APP:-payments}", "${VERSION:-2}"),
        literal.replace(r#"{"version":"2"}"#, r#"{"version":"${VERSION}"}"#)
    );
}

#[test]
fn many_routes_with_secrets_need_little_memory() {
    const LIMIT: u64 = 512 << 20;

    let upstream = Upstream::payments();
    let mut config = Proxy::builder(&upstream);
    let proxy = config.start();
    proxy.limit_memory(LIMIT);

    for number in 0..500 {
        let secret = format!("${{HOOK{number}:-canary-{number}-of-the-hook}}");
        config = config.route(&format!(
            "name = 'hook-{number}'\npath = '/hook/{secret}'\nhost = 'hooks.test'"
        ));
    }
    // On a busy machine, a debug build can exceed the time limit for loading a file.
    proxy.wait_until("the file is loaded", || match proxy.reload(&config) {
        Ok(()) => true,
        Err(log) if log.contains("loading the configuration took over") => false,
        Err(log) => panic!("{log}"),
    });
    assert!(proxy.peak_memory() < LIMIT);

    let path = "/hook/canary-7-of-the-hook";
    let request = Req::post(path).host("hooks.test").auth("a").key("k");
    proxy.send(&request).assert_executed(201);
    proxy.send(&request).assert_replayed(201);
    assert_eq!(upstream.executions_total(), 1);

    for (args, expected) in [
        (&["check"][..], "valid"),
        (&["doctor"], "file descriptors"),
        (&["explain", "POST", path], "POST /hook/${HOOK7}"),
        (
            &["keys", "show", "--key", "k"],
            "cannot identify the caller",
        ),
    ] {
        let output = run_command(
            without_settings(&mut Command::new("sh"))
                .args([
                    "-c",
                    &format!(r#"ulimit -d {} && exec "$0" "$@""#, LIMIT >> 10),
                ])
                .arg(binary())
                .args(args)
                .current_dir(config.dir()),
        );
        expect_concealed(&(output.stdout + &output.stderr), expected);
    }
}

#[test]
fn debug_log_shows_a_compared_header_as_the_file_has_it() {
    let long = "canary".repeat(12);
    for mode in ["enforce", "shadow"] {
        let upstream = Upstream::payments();
        let proxy = Proxy::builder(&upstream)
            .set("log", "level = 'trace'")
            .defaults(&format!("mode = '{mode}'"))
            .defaults("fingerprint = { headers = ['X-${A}', '${B}', 'X-Public'] }")
            .defaults("scope = ['header:authorization', 'header:${A}-Tenant']")
            .env("A", "Canary")
            .env("B", &long)
            .start();

        let mut request = Req::pay("k");
        for name in ["X-Canary", &long, "X-Public", "Canary-Tenant"] {
            request = request.header(name, "1");
        }
        assert_eq!(proxy.send(&request).status, 201);

        proxy.wait_log_text("identified the request");
        for label in ["X-${A}=", "${B}=", "x-public="] {
            expect_concealed(&proxy.log_text(), label);
        }
    }
}
