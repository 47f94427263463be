//! `probe.upstream`: a lookup service answers the probes instead of the API.

use crate::support::{
    client::Req,
    doctor::{check_status, doctor, row},
    probe::{by_method, lose_request, lose_response, not_found, pay, probe_count, wait_for_checks},
    proxy::{Proxy, ProxyBuilder, run_cli},
    upstream::{Script, Upstream},
};

/// Knows the keys `paid-1` and `paid-12`.
fn lookup() -> Script {
    Script::on_request(|exchange| {
        if matches!(
            &*exchange.request.target,
            "/payments/paid-1" | "/payments/paid-12"
        ) {
            exchange.respond(200, &[("Content-Type", "text/xml")], b"<Envelope/>");
        } else {
            not_found(exchange);
        }
    })
}

fn builder(api: &Upstream, url: &str) -> ProxyBuilder {
    Proxy::builder(api)
        .defaults("unknown = 'probe'\nprobe.path = '/payments/{key}'\nprobe.settle = '0s'")
        .defaults(&format!("probe.upstream = '{url}'"))
}

#[test]
fn probes_checks_and_controls_go_to_the_service_and_clients_do_not() {
    let directory = tempfile::tempdir().unwrap();
    for service in [
        Upstream::start(lookup()),
        Upstream::start_unix(directory.path().join("lookup.sock"), lookup()),
    ] {
        let api = Upstream::start(by_method(lose_response, not_found));
        let proxy = builder(&api, &service.url()).start();
        proxy
            .send(&Req::pay("paid-1"))
            .assert_problem(502, "outcome-unknown", "unknown");
        let replay = proxy.send(&Req::pay("paid-1"));
        replay.assert_replayed(200);
        assert_eq!(
            (&*replay.text(), replay.header("Content-Type")),
            ("<Envelope/>", Some("text/xml"))
        );
        let probe = &service.requests()[0];
        assert_eq!(
            (probe.header("Authorization"), probe.header("Host")),
            (Some("Bearer a"), Some("api.test"))
        );

        api.set_script(by_method(lose_request, not_found));
        proxy
            .send(&Req::pay("lost"))
            .assert_problem(502, "outcome-unknown", "unknown");
        api.set_script(by_method(pay, not_found));
        proxy.send(&Req::pay("paid-12")).assert_executed(201);
        wait_for_checks(&proxy, "executed", 1);
        proxy.send(&Req::pay("lost")).assert_executed(201);
        assert_eq!(
            ["paid-1", "paid-12", "lost"].map(|key| api.executions(key)),
            [1; 3]
        );
        assert_eq!((probe_count(&api), service.requests().len()), (0, 6));

        assert_eq!(proxy.send(&Req::get("/payments/paid-1")).status, 404);
        assert_eq!((probe_count(&api), service.requests().len()), (1, 6));
    }
}

#[test]
fn fetch_goes_to_the_service_of_its_route() {
    let service = Upstream::start(Script::on_request(|exchange| {
        match &*exchange.request.target {
            "/payments/k1" => exchange.respond(200, &[], br#"{"key": "k1", "id": 7}"#),
            "/replies/7" => exchange.respond(200, &[], b"from the service"),
            _ => not_found(exchange),
        }
    }));
    let api = Upstream::start(by_method(lose_response, not_found));
    let proxy = builder(&api, &service.url())
        .route(
            "name = 'pay'\npath = '/pay'\n\
             probe = { match = { '/key' = '{key}' }, fetch = '/replies/{result:/id}' }",
        )
        .route("name = 'direct'\npath = '/direct'\nprobe.upstream = ''")
        .start();

    proxy
        .send(&Req::pay("k1"))
        .assert_problem(502, "outcome-unknown", "unknown");
    assert_eq!(
        proxy.send(&Req::pay("k1")).assert_replayed(200).text(),
        "from the service"
    );
    assert_eq!((probe_count(&api), service.requests().len()), (0, 3));

    let direct = Req::post("/direct").auth("a").key("k2");
    proxy
        .send(&direct)
        .assert_problem(502, "outcome-unknown", "unknown");
    proxy
        .send(&direct)
        .assert_problem(409, "outcome-unknown", "unknown");
    assert_eq!(
        (
            probe_count(&api),
            service.requests().len(),
            api.executions_total()
        ),
        (2, 3, 2)
    );
}

#[test]
fn failure_of_the_service_only_holds_the_record() {
    let (api, service) = (
        Upstream::start(by_method(lose_response, not_found)),
        Upstream::start(lookup()),
    );
    let builder = || builder(&api, &service.url());
    let (proxy, checked) = (builder().start(), builder());

    checked.write();
    assert_eq!(
        check_status(&doctor(&checked.file()).1, "lookup service"),
        "ok"
    );
    proxy
        .send(&Req::pay("paid-1"))
        .assert_problem(502, "outcome-unknown", "unknown");

    service.stop();
    for _ in 0..4 {
        proxy
            .send(&Req::pay("paid-1"))
            .assert_problem(409, "outcome-unknown", "unknown");
    }
    proxy.wait_log_text("(probe.upstream)");

    let (code, rows) = doctor(&checked.file());
    assert!(
        code == 69 && row(&rows, "lookup service").contains(&service.url()),
        "{rows:?}"
    );

    assert_eq!(
        (
            check_status(&rows, "upstream"),
            Req::get("/readyz").send(proxy.admin()).status
        ),
        ("ok", 200)
    );

    service.restart();
    proxy.send(&Req::pay("paid-1")).assert_replayed(200);
    assert_eq!((probe_count(&api), api.executions_total()), (0, 1));
}

#[test]
fn reload_with_another_service_waits_for_a_new_check() {
    let (api, old, new) = (
        Upstream::payments(),
        Upstream::start(lookup()),
        Upstream::start(lookup()),
    );
    let proxy = builder(&api, &old.url()).start();

    proxy.send(&Req::pay("paid-1")).assert_executed(201);
    wait_for_checks(&proxy, "executed", 1);

    api.set_script(by_method(lose_response, not_found));
    proxy
        .send(&Req::pay("k"))
        .assert_problem(502, "outcome-unknown", "unknown");

    proxy.reload(&builder(&api, &new.url())).unwrap();
    proxy
        .send(&Req::pay("k"))
        .assert_problem(409, "outcome-unknown", "unknown");
    assert_eq!(
        (
            old.requests().len(),
            new.requests().len(),
            api.executions("k")
        ),
        (2, 2, 1)
    );
}

#[test]
fn explain_asks_the_service() {
    let (api, service) = (Upstream::payments(), Upstream::start(lookup()));
    let builder = builder(&api, &service.url());

    builder.write();
    let (file, request) = (
        builder.file(),
        [
            "POST",
            "/pay",
            "-H",
            "X-API-Key: a",
            "-H",
            "Idempotency-Key: paid-1",
        ],
    );

    let output = run_cli(
        &[
            &["explain", "--probe", "-c", file.to_str().unwrap()][..],
            &request,
        ]
        .concat(),
    );
    for text in [
        &format!("GET {}/payments/paid-1", service.url()),
        "a retry would get 200 <Envelope/>",
    ] {
        assert!(
            output.code == 0 && output.stdout.contains(text),
            "{output:?}"
        );
    }
    assert!(api.requests().is_empty());
}

#[test]
fn check_refuses_other_addresses() {
    let api = Upstream::payments();

    for (value, message) in [
        ("'https://127.0.0.1:9500'", "does not support TLS"),
        ("'http://127.0.0.1:9500/lookup'", "must not have a path"),
        (
            "'http://user:s3cret@127.0.0.1:9500'",
            "must not contain a user",
        ),
        ("['http://127.0.0.1:9500']", "expected one URL"),
        ("'http://127.0.0.1:8080'", "equals `server.listen`"),
    ] {
        let builder = Proxy::builder(&api)
            .set("server", "listen = \"127.0.0.1:8080\"")
            .defaults(&format!(
                "unknown = 'probe'\nprobe.path = '/{{key}}'\nprobe.upstream = {value}"
            ));

        builder.write();
        let output = run_cli(&["check", builder.file().to_str().unwrap()]);
        let text = output.stdout + &output.stderr;
        assert!(
            output.code == 78 && text.contains(message) && !text.contains("s3cret"),
            "{text}"
        );
    }
}

/// A title with the characters that have a meaning in a URL.
const TITLE: &str = "../a/b?c=d&title=e+f; 100% #é";
const ESCAPED_TITLE: &str = "..%2Fa%2Fb%3Fc%3Dd%26title%3De%2Bf%3B%20100%25%20%23%C3%A9";

fn builder_with_title(api: &Upstream, service: &Upstream) -> ProxyBuilder {
    Proxy::builder(api)
        .defaults("unknown = 'probe'\nprobe.settle = '0s'")
        .defaults("probe.path = '/issues/{key}?title={json:/title}'")
        .defaults(&format!("probe.upstream = '{}'", service.url()))
}

fn issue(key: &str, title: &str) -> Req {
    let body = serde_json::json!({ "title": title });
    Req::pay(key).body(body.to_string())
}

#[test]
fn service_compares_further_values_in_the_query() {
    let service = Upstream::start(Script::on_request(|exchange| {
        let is_found = ["made-1", "made-2", "reused"]
            .iter()
            .any(|key| exchange.request.target == format!("/issues/{key}?title={ESCAPED_TITLE}"));
        if is_found {
            exchange.respond(
                200,
                &[("Content-Type", "application/json")],
                br#"{"paid":1}"#,
            );
        } else {
            not_found(exchange);
        }
    }));
    let api = Upstream::start(by_method(lose_response, not_found));
    let proxy = builder_with_title(&api, &service).start();

    let made = issue("made-1", TITLE);
    proxy
        .send(&made)
        .assert_problem(502, "outcome-unknown", "unknown");
    proxy.send(&made).assert_replayed(200);

    // The service has this key from an earlier operation with another title.
    let reused = issue("reused", "another/title");
    // An empty value is never sent, because a service might not compare it.
    let untitled = issue("untitled", "");
    api.set_script(by_method(lose_request, not_found));
    for request in [&reused, &untitled] {
        proxy
            .send(request)
            .assert_problem(502, "outcome-unknown", "unknown");
    }

    api.set_script(by_method(pay, not_found));
    proxy.send(&issue("made-2", TITLE)).assert_executed(201);
    wait_for_checks(&proxy, "executed", 1);
    proxy.send(&reused).assert_executed(201);
    proxy
        .send(&untitled)
        .assert_problem(409, "outcome-unknown", "unknown");

    let executions = ["made-1", "made-2", "reused", "untitled"].map(|key| api.executions(key));
    assert_eq!(executions, [1, 1, 1, 0]);
}

#[test]
fn service_that_compares_only_the_query_confirms_nothing() {
    let service = Upstream::start(Script::on_request(|exchange| {
        if exchange.request.target.ends_with(ESCAPED_TITLE) {
            exchange.respond(200, &[], b"an older issue with that title");
        } else {
            not_found(exchange);
        }
    }));
    let api = Upstream::start(by_method(lose_request, not_found));
    let proxy = builder_with_title(&api, &service).start();

    let request = issue("lost", TITLE);
    proxy
        .send(&request)
        .assert_problem(502, "outcome-unknown", "unknown");
    proxy
        .send(&request)
        .assert_problem(409, "outcome-unknown", "unknown");

    proxy.wait_log_text("the control also says");
    assert_eq!(api.executions_total(), 0);
}

#[test]
fn query_needs_a_service_and_a_path_that_identifies_the_operation() {
    const SERVICE: &str = "probe.upstream = 'http://127.0.0.1:9500'";
    const COMBINED_KEY: &str = "key.sources = [['json:/a', 'json:/b']]";

    let api = Upstream::payments();
    for (settings, path, message) in [
        (
            &[][..],
            "/issues/{key}?a={json:/a}",
            "requires `probe.match`",
        ),
        (&[SERVICE], "/issues?key={key}", "before the `?`"),
        (&[SERVICE], "/issues/{json:/a}?key={key}", "before the `?`"),
        (
            &[SERVICE, COMBINED_KEY],
            "/issues/{json:/a}?b={json:/b}",
            "before the `?`",
        ),
        (
            &[SERVICE],
            "/issues/{key}?a={header:X-A}",
            "not covered by the fingerprint",
        ),
    ] {
        let settings = settings.join("\n");
        let route = format!(
            "name = 'a'\npath = '/a'\nunknown = 'probe'\nprobe.path = '{path}'\n{settings}"
        );
        let builder = Proxy::builder(&api).route(&route);
        builder.write();
        let output = run_cli(&["check", builder.file().to_str().unwrap()]);

        assert_eq!(output.code, 78, "{path}: {output:?}");
        assert!(output.stderr.contains(message), "{path}: {output:?}");
    }
}
