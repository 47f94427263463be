//! `probe.results`: a probe that uses a search endpoint, its placeholders, and the settings that
//! `check` refuses.

use std::sync::{Arc, Mutex};

use crate::support::{
    client::Req,
    probe::{by_method, lose_request, lose_response, not_found, pay, probe_count},
    proxy::{Proxy, ProxyBuilder, log_field, run_cli},
    upstream::{Exchange, Upstream},
};

const SEARCH: &str = r#"
probe.path = "/shops/{shop}/payments?order_id={json:/order_id}"
probe.results = "json:/items"
probe.match = { "/order_id" = "{json:/order_id}" }
key.sources = ["json:/order_id"]
"#;
const FOUND: &str = r#"{"id": "pay 1", "order_id": "A-1", "amount": 1.10}"#;

fn builder(upstream: &Upstream, settle: &str, lines: &str) -> ProxyBuilder {
    let route = "name = 'pay'\npath = '/shops/{shop}/payments'\nunknown = 'probe'";
    Proxy::builder(upstream).route(&format!(
        "{route}\nprobe.settle = '{settle}'\nprobe.verify = false\n{lines}"
    ))
}

fn order(key: &str, body: &str) -> Req {
    Req::post("/shops/7/payments").auth("a").key(key).body(body)
}

fn payment() -> Req {
    order("k1", r#"{"order_id": "A-1"}"#)
}

fn list(exchange: &mut Exchange, items: &str) {
    exchange.respond(
        200,
        &[("X-Total", "9")],
        format!(r#"{{"items": [{items}]}}"#).as_bytes(),
    );
}

#[test]
fn matching_element_is_replayed() {
    let search =
        |exchange: &mut Exchange| list(exchange, &format!(r#"{{"order_id": "A-10"}}, {FOUND}"#));
    let upstream = Upstream::start(by_method(lose_response, search));
    let proxy = builder(&upstream, "1h", &format!("{SEARCH}probe.status = 201")).start();

    proxy
        .send(&payment())
        .assert_problem(502, "outcome-unknown", "unknown");

    for _ in 0..2 {
        let response = proxy.send(&payment());
        assert_eq!(response.assert_replayed(201).text(), FOUND);
        assert_eq!(
            (response.header("Content-Type"), response.header("X-Total")),
            (Some("application/json"), None)
        );
    }

    let probe = upstream.last_request();
    assert_eq!(
        (&*probe.target, probe.header("Accept")),
        ("/shops/7/payments?order_id=A-1", Some("application/json"))
    );
    assert_eq!(
        (probe_count(&upstream), upstream.executions_total()),
        (1, 1)
    );
}

#[test]
fn fetched_response_is_replayed_and_a_failed_fetch_holds_the_record() {
    let statuses = Mutex::new(vec![200, 500, 404]);
    let upstream = Upstream::start(by_method(lose_response, move |exchange| {
        if exchange.request.target == "/shops/7/payments/pay%201" {
            exchange.respond(
                statuses.lock().unwrap().pop().unwrap(),
                &[("ETag", "\"1\"")],
                b"the payment",
            );
        } else {
            list(exchange, FOUND);
        }
    }));
    let proxy = builder(
        &upstream,
        "0s",
        &format!(
            "{SEARCH}probe.fetch = '/shops/{{shop}}/payments/{{result:/id}}'\nprobe.status = 201"
        ),
    )
    .start();

    proxy
        .send(&payment())
        .assert_problem(502, "outcome-unknown", "unknown");
    proxy
        .send(&payment())
        .assert_problem(409, "outcome-unknown", "unknown");

    proxy.wait_log_text("probe.fetch: status 404");
    proxy
        .send(&payment())
        .assert_problem(409, "outcome-unknown", "unknown");

    let response = proxy.send(&payment());
    assert_eq!(
        (
            &*response.assert_replayed(201).text(),
            response.header("ETag"),
            response.header("Location")
        ),
        (
            "the payment",
            Some("\"1\""),
            Some("/shops/7/payments/pay%201")
        )
    );
    assert_eq!(
        (
            upstream.last_request().header("Authorization"),
            upstream.executions_total()
        ),
        (Some("Bearer a"), 1)
    );
}

#[test]
fn stored_location_has_no_query_with_a_field_of_the_request() {
    let upstream = Upstream::start(by_method(lose_response, |exchange| list(exchange, FOUND)));
    let fetch = "probe.fetch = '/payments/{result:/id}?password={json:/password}'";
    let lines = format!("{SEARCH}{fetch}\nprobe.status = 201");
    let proxy = builder(&upstream, "0s", &lines).start();
    let request = order("k1", r#"{"order_id": "A-1", "password": "s3cret"}"#);

    proxy
        .send(&request)
        .assert_problem(502, "outcome-unknown", "unknown");
    let replay = proxy.send(&request);

    replay.assert_replayed(201);
    assert_eq!(replay.header("Location"), Some("/payments/pay%201"));
    assert!(upstream.last_request().target.ends_with("?password=s3cret"));
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn result_with_a_slash_is_not_fetched() {
    let upstream = Upstream::start(by_method(lose_response, |exchange| {
        list(exchange, &FOUND.replace("pay 1", "../a"))
    }));
    let proxy = builder(
        &upstream,
        "0s",
        &format!("{SEARCH}probe.fetch = '/payments/{{result:/id}}'"),
    )
    .start();

    proxy
        .send(&payment())
        .assert_problem(502, "outcome-unknown", "unknown");
    proxy
        .send(&payment())
        .assert_problem(409, "outcome-unknown", "unknown");
    proxy.wait_log_text("{result:/id} is not a single path segment");
    assert_eq!(
        (probe_count(&upstream), upstream.executions_total()),
        (1, 1)
    );
}

#[test]
fn quoted_key_in_a_complete_list_is_found() {
    let upstream = Upstream::start(by_method(lose_response, |exchange| {
        exchange.respond(200, &[], br#"{"count": 1, "items": [{"key": "\"k1\""}]}"#);
    }));
    let lines = "probe.path = '/p'\nprobe.results = 'json:/items'\nprobe.total = 'json:/count'\n\
                 probe.match = { '/key' = '{key}' }";
    let proxy = builder(&upstream, "0s", lines).start();
    proxy
        .send(&payment())
        .assert_problem(502, "outcome-unknown", "unknown");
    proxy.send(&payment()).assert_replayed(200);
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn empty_array_executes_only_after_settle() {
    for (settle, executions) in [("0s", 1), ("1h", 0)] {
        let attempts = Mutex::new(vec![pay, lose_request]);
        let post = move |exchange: &mut Exchange| attempts.lock().unwrap().pop().unwrap()(exchange);
        let upstream = Upstream::start(by_method(post, |exchange| list(exchange, "")));
        let proxy = builder(&upstream, settle, SEARCH).start();

        proxy
            .send(&payment())
            .assert_problem(502, "outcome-unknown", "unknown");

        let retry = proxy.send(&payment());
        if executions == 1 {
            retry.assert_executed(201);
        } else {
            let seconds = retry
                .assert_problem(409, "outcome-unknown", "unknown")
                .header("Retry-After")
                .unwrap();
            assert!(
                (3500..=3601).contains(&seconds.parse::<u32>().unwrap()),
                "{seconds}"
            );
        }
        assert_eq!(upstream.executions_total(), executions);
    }
}

#[test]
fn other_responses_hold_the_record_and_the_log_says_why() {
    let answer = Arc::new(Mutex::new((0, String::new())));
    let script_answer = Arc::clone(&answer);
    let upstream = Upstream::start(by_method(lose_response, move |exchange| {
        let (status, body) = script_answer.lock().unwrap().clone();
        exchange.respond(status, &[], body.as_bytes());
    }));
    let proxy = builder(
        &upstream,
        "0s",
        &format!("{SEARCH}max_response_body = '1KiB'"),
    )
    .start();

    proxy
        .send(&payment())
        .assert_problem(502, "outcome-unknown", "unknown");

    for (status, body, reason) in [
        (200, r#"{"items": [{"order_id": "B-2"}]}"#, "0 of 1 results"),
        (
            200,
            &format!(r#"{{"items": [{FOUND}, {FOUND}]}}"#),
            "2 of 2 results",
        ),
        (200, "<html>Sign in</html>", "not JSON"),
        (200, r#"{"items": null}"#, "no array"),
        (
            200,
            &format!(r#"{{"items": []{}}}"#, " ".repeat(2000)),
            "max_response_body",
        ),
        (404, r#"{"items": []}"#, "status 404"),
        (500, r#"{"items": []}"#, "status 500"),
    ] {
        *answer.lock().unwrap() = (status, body.to_owned());
        assert!(
            !proxy
                .send(&payment())
                .assert_problem(409, "outcome-unknown", "unknown")
                .has_header("Retry-After")
        );
        proxy.wait_log(reason, |event| {
            log_field(event, "error").is_some_and(|text| text.to_string().contains(reason))
        });
    }
    assert_eq!(
        (upstream.requests().len(), upstream.executions_total()),
        (8, 1)
    );
    assert!(!proxy.log_text().contains("A-1"));
}

#[test]
fn unusable_value_holds_the_record() {
    let upstream = Upstream::start(by_method(lose_response, |exchange| list(exchange, "")));
    let lines = SEARCH
        .replace(
            "match = {",
            "match = { '/kind' = '{json:/kind}', '/key' = '{key}',",
        )
        .replace("key.sources", "#");
    let proxy = builder(&upstream, "0s", &lines).start();

    let values = [
        "null",
        "\"\"",
        "\".\"",
        "\"..\"",
        "[1]",
        "1, \"order_id\": 2",
    ];
    let bodies = values.map(|value| format!(r#"{{"kind": "a", "order_id": {value}}}"#));
    let mut requests: Vec<_> = bodies
        .iter()
        .chain([&"{}".to_owned()])
        .map(|body| order("k", body))
        .collect();
    for path in [
        "/shops/7;a/payments",
        "/shops/8/../7/payments",
        "/shops%2F7/payments",
        "/shops/%FF/payments",
    ] {
        requests.push(
            Req::post(path)
                .auth("a")
                .body(r#"{"kind": "a", "order_id": 1}"#),
        );
    }

    // The search for this one is sent, but its empty result does not count.
    requests.push(payment());
    for (index, request) in requests.iter().enumerate() {
        let request = request
            .clone()
            .without("Idempotency-Key")
            .key(&format!("k{index}"));
        proxy
            .send(&request)
            .assert_problem(502, "outcome-unknown", "unknown");
        proxy
            .send(&request)
            .assert_problem(409, "outcome-unknown", "unknown");
    }

    proxy.wait_log_text("{json:/kind} is missing");
    assert_eq!(
        (probe_count(&upstream), upstream.executions_total()),
        (1, requests.len())
    );
}

#[test]
fn every_kind_of_placeholder_is_escaped() {
    let upstream = Upstream::start(by_method(lose_response, |exchange| {
        exchange.respond(200, &[], br#"{"k": "k#"}"#)
    }));
    let lines = "probe.path = '/{shop}/{record_id}?k={key}&f={form:f}&q={query:q}\
         &h={header:X-Ref}'\n\
         probe.match = { '/k' = '{key}' }\nfingerprint.headers = ['X-Ref']";
    let proxy = builder(&upstream, "0s", lines).start();
    let request = Req::post("/shops/a%20+%C3%BC/payments/?q=1%262")
        .auth("a")
        .key("k#")
        .header("X-Ref", "a=b");
    let request = request
        .body("f=x+y")
        .without("Content-Type")
        .header("Content-Type", "application/x-www-form-urlencoded");

    let problem = proxy.send(&request).json();
    proxy.send(&request).assert_replayed(200);
    let record_id = problem["record_id"].as_str().unwrap();
    assert_eq!(
        upstream.last_request().target,
        format!("/a%20%2B%C3%BC/{record_id}?k=k%23&f=x%20y&q=1%262&h=a%3Db")
    );
}

fn check(builder: &ProxyBuilder) -> (i32, String) {
    builder.write();
    let output = run_cli(&["check", builder.file().to_str().unwrap()]);
    (output.code, output.stdout + &output.stderr)
}

#[test]
#[expect(clippy::too_many_lines, reason = "this is one table of cases")]
fn check_refuses_probes_that_can_give_a_wrong_answer() {
    const AMBIGUOUS: &str = "cannot tell this attempt from another operation";
    let upstream = Upstream::payments();
    let search = |from: &str, to: &str| SEARCH.replace(from, to);
    let with = |line: &str| format!("{SEARCH}{line}");

    for (lines, message) in [
        (
            "probe.path = '/p?id={key}'",
            "a placeholder in the query requires `probe.match`",
        ),
        (
            "probe.path = '/p/{key}'\nkey.forward = false",
            "`{key}` never reaches the upstream",
        ),
        (
            "probe.path = '/p/{header:Idempotency-Key}'\nkey.forward = false\n\
             fingerprint.headers = ['Idempotency-Key']",
            "never reaches the upstream",
        ),
        (
            "probe.path = '/p/{id}'",
            "`{id}` is not a parameter of the route",
        ),
        (
            "probe.path = '/p/{result:/id}'",
            "allowed only in `probe.fetch`",
        ),
        (
            "probe.path = '/p/{header:X-Ref}'",
            "not covered by the fingerprint",
        ),
        (
            "probe.path = '/p/{form:a}'\nfingerprint = { body = 'form', ignore = ['a'] }",
            "not covered",
        ),
        (
            "probe.path = '/p/{form:a}'\nfingerprint = { body = 'json', ignore = ['/b'] }",
            "not covered",
        ),
        (
            "probe.path = '/p/{json:/a/b}'\nfingerprint = { body = 'json', ignore = ['/a'] }",
            "not covered",
        ),
        (
            "probe.path = '/p/{key}'\nprobe.fetch = '/p/{key}'",
            "`probe.fetch` requires `probe.match`",
        ),
        (
            "probe.path = '/p/{key}'\nprobe.timestamp = '/t'",
            "`probe.timestamp` requires `probe.match`",
        ),
        (
            "probe.path = '/p/{key}'\nprobe.total = 'json:/n'",
            "`probe.total` requires `probe.results`",
        ),
        ("probe.path = '/p/{stamp}'", "requires the route's `stamp`"),
        (
            "probe.path = '/p/{stamp}'\nstamp = 'header:X-Ref'",
            "expected `json:/POINTER` or `form:NAME`",
        ),
        (
            "probe.path = '/p/{stamp}'\nstamp = 'query:r'",
            "a stamp cannot be in the query",
        ),
        (
            "probe.path = '/p/{record_id}'\nkey.sources = ['request-hash']",
            "requires a key that the client sends",
        ),
        ("probe.path = '/p/{shop}'", AMBIGUOUS),
        (
            "probe.path = '/p/{json:/a}'\nkey.sources = ['request-hash']",
            AMBIGUOUS,
        ),
        (
            "probe.path = '/p/{json:/a}'\nkey.sources = [['json:/a', 'json:/b']]",
            AMBIGUOUS,
        ),
        (
            "probe.path = '/p/{json:/a}'\nkey.sources = ['json:/a', 'json:/b']",
            AMBIGUOUS,
        ),
        (
            "probe.path = '/p?k={key}'\nprobe.match = { '/a' = '{json:/a}' }",
            AMBIGUOUS,
        ),
        (&search("key.sources", "#"), AMBIGUOUS),
        (
            &with("probe.timestamp = 'created_at'"),
            "invalid JSON Pointer",
        ),
        (&with("probe.fetch = '/p'"), "needs a placeholder"),
        (
            &search("key.sources", "fingerprint.body = 'none' #"),
            "`{json:/order_id}` is not covered",
        ),
        (
            &with("probe.fetch = '/p/{header:X-Ref}'"),
            "`{header:X-Ref}` is not covered",
        ),
        (&with("probe.status = 204"), "invalid `probe.status`"),
        (
            &search("= \"{json:/order_id}\" }", "= '{header:X-Ref}' }"),
            "`{header:X-Ref}` is not covered",
        ),
        (&search("= \"{json:/order_id}\" }", "= 'paid' }"), AMBIGUOUS),
        (
            &search("= \"{json:/order_id}\" }", "= '{a' }"),
            "the braces are not balanced",
        ),
        (
            &search("= \"{json:/order_id}\" }", "= 1 }"),
            "found integer",
        ),
        (
            &search("probe.match", "# "),
            "`probe.results` requires `probe.match`",
        ),
        (
            &search("\"/order_id\" =", "order_id ="),
            "is not a JSON Pointer",
        ),
        (&search("json:/items", "/items"), "expected `json:/POINTER`"),
    ] {
        let (code, output) = check(&builder(&upstream, "2m", lines));
        assert!(code == 78 && output.contains(message), "{lines}\n{output}");
        let remedies = [
            "`{stamp}`, `{record_id}` or `{key}`",
            "only key source",
            "`probe.timestamp`",
        ];
        assert!(
            message != AMBIGUOUS || remedies.iter().all(|remedy| output.contains(remedy)),
            "{output}"
        );
    }

    let ambiguous = "name = 'a'\npath = '/a/{key}'\nunknown = 'probe'\nprobe.path = '/a/{key}'";
    assert!(
        check(&Proxy::builder(&upstream).route(ambiguous))
            .1
            .contains("is also a parameter of the route")
    );
    for lines in [
        "probe.path = '/p/{record_id}'\nkey.forward = false",
        "probe.path = '/p/{key}'\nkey = { forward = false, sources = ['json:/id'] }",
        "probe.path = '/p/{stamp}'\nstamp = 'form:r'\nkey.sources = ['request-hash']",
        "probe.path = '/p/{json:/a}/{json:/b}'\nkey.sources = [['json:/a', 'json:/b']]",
        &search("probe.results", "#"),
        &search(
            "key.sources",
            "probe.timestamp = '/t'\nfingerprint = { body = 'json', ignore = ['/order'] } #",
        ),
    ] {
        assert_eq!(check(&builder(&upstream, "2m", lines)).0, 0, "{lines}");
    }

    let (code, output) = check(&builder(
        &upstream,
        "2m",
        &with("probe.not_executed = [404]"),
    ));
    assert!(
        code == 0 && output.contains("`not_executed` has no effect"),
        "{output}"
    );
}

#[test]
fn route_replaces_an_inherited_match() {
    let upstream = Upstream::start(by_method(lose_response, |exchange| list(exchange, FOUND)));
    let proxy = builder(&upstream, "0s", SEARCH)
        .defaults("probe.match = { '/other' = '{key}' }")
        .start();
    proxy
        .send(&payment())
        .assert_problem(502, "outcome-unknown", "unknown");
    proxy.send(&payment()).assert_replayed(200);
}

#[test]
fn explain_tries_the_probe_without_executing() {
    let upstream = Upstream::start(by_method(pay, |exchange| {
        match exchange.request.target.rsplit('=').next() {
            Some("A-1") => list(exchange, FOUND),
            Some("A-2") => list(exchange, ""),
            Some("A-4") => list(exchange, FOUND),
            _ => not_found(exchange),
        }
    }));
    let builder = builder(&upstream, "2m", SEARCH);

    builder.write();
    let file = builder.file();
    for (path, id, code, expected) in [
        (
            "/shops/7/payments",
            "A-1",
            0,
            &*format!("executed: a retry would get 200 {FOUND}"),
        ),
        ("/shops/7/payments", "A-2", 0, "not executed"),
        (
            "/shops/7/payments",
            "A-3",
            1,
            "inconclusive: probe.path: status 404",
        ),
        (
            "/shops/7/payments",
            "A-4",
            1,
            r#"/order_id is "A-1", expected "A-4""#,
        ),
        ("/other", "A-1", 1, "does not set `unknown = \"probe\"`"),
    ] {
        let body = format!(r#"{{"order_id": "{id}"}}"#);
        let request = [
            "POST",
            path,
            "-H",
            "Authorization: Bearer a",
            "-H",
            "Idempotency-Key: k1",
            "-d",
            &body,
        ];
        let output = run_cli(
            &[
                &["explain", "--probe", "-c", file.to_str().unwrap()][..],
                &request,
            ]
            .concat(),
        );
        assert!(
            output.code == code && format!("{}{}", output.stdout, output.stderr).contains(expected),
            "{output:?}"
        );
    }
    assert_eq!(
        upstream.last_request().header("Authorization"),
        Some("Bearer a")
    );
    assert_eq!((upstream.requests().len(), probe_count(&upstream)), (4, 4));
}

#[test]
fn explain_shows_the_url_and_a_redirect_without_credentials() {
    let upstream = Upstream::start(by_method(pay, |exchange| {
        let location = exchange.request.target.replace('?', "/?");
        exchange.respond(301, &[("Location", &location)], b"");
    }));

    let lines = "scope = ['query:t']\nstamp = 'json:/r'\n\
         probe.path = '/p?r={stamp}&p={json:/password}'\nprobe.match = { '/r' = '{stamp}' }";
    let builder = builder(&upstream, "2m", lines);
    builder.write();
    let file = builder.file();
    let request = [
        "POST",
        "/shops/7/payments?t=s3cret%2b",
        "-H",
        "Idempotency-Key: k",
        "-d",
        r#"{"password": "s3cret!"}"#,
    ];
    let command = [
        &["explain", "--probe", "-c", file.to_str().unwrap()][..],
        &request,
    ]
    .concat();
    assert!(run_cli(&command).stderr.contains("pass one with --stamp"));

    let output = run_cli(&[&command[..], &["--stamp", "abc"]].concat());
    for line in [
        &*format!("GET {}/p?r=abc&p=…\n", upstream.url()),
        "status 301\n",
        "Location: /p/?r=abc&p=…&t=…\n",
    ] {
        assert!(
            output.code == 1 && output.stdout.contains(line),
            "{line}{output:?}"
        );
    }
    assert!(!format!("{output:?}").contains("s3cret"));
}
