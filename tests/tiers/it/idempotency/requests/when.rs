//! The `when` setting, which tells apart the operations of an API that has one URL.

use std::{
    fs,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use serde_json::{Value, json};

use crate::support::{
    client::Req,
    metrics::Scrape,
    proxy::{Proxy, ProxyBuilder, run_cli, run_cli_in},
    repo::{code_blocks, read_repo_file},
    report,
    shadow::{send_and_count, shadow_stats},
    sync::Latch,
    upstream::{Script, Upstream},
};

const PAY: &str = r#"{"op": "pay"}"#;
const OTHER: &str = r#"{"op": "other"}"#;

/// Returns a configuration with one route on `/api` for each name, condition list and further
/// lines.
fn with_routes(upstream: &Upstream, routes: &[(&str, &str, &str)]) -> ProxyBuilder {
    routes
        .iter()
        .fold(Proxy::builder(upstream), |builder, (name, when, lines)| {
            builder.route(&format!(
                "name = '{name}'\npath = '/api'\nwhen = [{when}]\n{lines}"
            ))
        })
}

fn pay_route(upstream: &Upstream, lines: &str) -> ProxyBuilder {
    with_routes(upstream, &[("pay", "'json:/op=pay'", lines)])
}

fn call(body: impl Into<Vec<u8>>) -> Req {
    Req::post("/api").auth("a").body(body)
}

fn form(body: &str) -> Req {
    call(body)
        .without("Content-Type")
        .header("Content-Type", "application/x-www-form-urlencoded")
}

/// Runs a command with the configuration, and returns its exit code and all of its output.
fn cli(config: &ProxyBuilder, args: &[&str]) -> (i32, String) {
    config.write();
    let output = run_cli_in(
        config.dir(),
        &[args, &["--config", config.file().to_str().unwrap()]].concat(),
    );
    (output.code, output.stdout + &output.stderr)
}

fn wait_for_requests(proxy: &Proxy, route: &str, outcome: &str, count: u32) {
    let series = format!(
        "oncegate_requests_total{{route=\"{route}\",mode=\"enforce\",outcome=\"{outcome}\"}}"
    );
    proxy.wait_until(&series, || {
        Scrape::fetch(proxy).get(&series) == f64::from(count)
    });
}

#[test]
fn only_the_selected_operation_is_stamped() {
    let upstream = Upstream::payments();
    let proxy = pay_route(&upstream, "stamp = 'json:/ref'\nkey.required = true").start();

    for status in ["executed", "replayed"] {
        proxy.send(&call(PAY).key("pay")).assert_marked(201, status);
        proxy
            .send(&call(OTHER).key("other").chunked())
            .assert_marked(201, status);
    }

    proxy
        .send(&call(PAY))
        .assert_problem(400, "key-missing", "not-executed");
    proxy.send(&call(OTHER)).assert_unmarked(201);

    // The routes share their keys, so another operation cannot reuse one.
    proxy
        .send(&call(OTHER).key("pay"))
        .assert_problem(422, "key-reused", "mismatch");

    let bodies: Vec<_> = upstream
        .requests()
        .into_iter()
        .map(|request| request.body.bytes)
        .collect();
    assert!(serde_json::from_slice::<Value>(&bodies[0]).unwrap()["ref"].is_string());
    assert_eq!(bodies[1..], [OTHER.as_bytes(); 2]);
}

#[test]
fn routes_with_conditions_are_tried_first_among_equal_paths() {
    let upstream = Upstream::payments();
    let proxy = with_routes(
        &upstream,
        &[
            ("plain", "", ""),
            ("both", "'query:a=1', 'json:/n=1.5'", ""),
            ("query", "'query:a'", ""),
            ("header", "'header:X-Op=\"pay\"'", ""),
            ("json", "'json:/on'", ""),
            ("form", "'form:op=pay'", ""),
            ("xml", "'xml:/r/pay'", ""),
        ],
    )
    .route("name = 'wide'\npath = '/{*rest}'\nwhen = ['query:wide']")
    .start();

    let at = |target: &str, body: &str| Req::post(target).auth("a").body(body);
    let cases = [
        (at("/api?a=1", r#"{"n": 1.5}"#), "both"),
        (at("/api?a=1", r#"{"n": 1, "on": true}"#), "query"),
        (at("/api?a=2", "not read"), "query"),
        (call("{}").header("X-Op", "\"pay\""), "header"),
        (call(r#"{"on": 0}"#), "json"),
        (form("op=pay"), "form"),
        (call("<r><pay/><pay/></r>"), "xml"),
        (call(r#"{"on": []}"#), "plain"),
        (form("op=other"), "plain"),
        (call("<r/>"), "plain"),
        (call(""), "plain"),
        (at("/api?wide", "{}"), "plain"),
        (at("/other?wide", "{}"), "wide"),
        (at("/other", "{"), "_defaults"),
    ];

    for (index, (request, route)) in cases.iter().enumerate() {
        let keyed = request.clone().key(&index.to_string());
        proxy.send(&keyed).assert_executed(201);
        proxy.send(&keyed).assert_replayed(201);
        proxy.send(request).assert_unmarked(201);

        let count = cases[..=index]
            .iter()
            .filter(|(_, other)| other == route)
            .count()
            .try_into()
            .unwrap();
        wait_for_requests(&proxy, route, "executed", count);
        wait_for_requests(&proxy, route, "unprotected", count);
    }
    assert_eq!(upstream.executions_total(), 2 * cases.len());
}

fn unreadable_requests() -> Vec<Req> {
    let large = format!("{PAY}{}", " ".repeat(300_000));
    vec![
        call(r#"{"op": "other", "op": "pay"}"#),
        call(r#"{"op": "pay""#),
        call(PAY).header("Content-Encoding", "gzip"),
        form("op=pay"),
        call("<op>pay</op>").chunked(),
        call(&large[..2000]),
        call(large).chunked(),
    ]
}

#[test]
fn unreadable_request_without_a_key_is_forwarded_unchanged() {
    let upstream = Upstream::payments();
    let proxy = pay_route(&upstream, "max_request_body = '1KiB'\nstamp = 'json:/ref'").start();
    for request in unreadable_requests() {
        proxy.send(&request).assert_unmarked(201);
        assert!(upstream.last_request().body.bytes == request.body);
    }
    wait_for_requests(&proxy, "pay", "unprotected", 7);
}

#[test]
fn unreadable_request_without_a_key_is_counted_apart_from_readable_ones() {
    let upstream = Upstream::payments();
    let routes = [
        ("list", "'json:/op=list'", "mode = 'off'"),
        ("pay", "'json:/op=pay'", ""),
    ];
    let proxy = with_routes(&upstream, &routes).start();

    for body in [PAY, OTHER, "{", r#"{"op": "list", "op": "pay"}"#] {
        proxy.send(&call(body)).assert_unmarked(201);
    }

    let scrape = Scrape::fetch(&proxy);
    assert_eq!(
        scrape.get("oncegate_undecided_requests_total{route=\"pay\"}"),
        2.0
    );
    assert_eq!(scrape.sum("oncegate_undecided_requests_total"), 2.0);

    let pay = report::route(&proxy, "pay");
    assert_eq!(pay["requests"]["without_key"], 3);
    assert_eq!(report::kinds(&pay), ["undecided-requests"]);
}

#[test]
fn unreadable_request_is_rejected_if_any_possible_route_would_protect_it() {
    let upstream = Upstream::payments();

    for (lines, defaults, has_key) in [
        ("mode = 'enforce'", "mode = 'off'", true),
        ("mode = 'off'", "mode = 'enforce'", true),
        ("key.required = true", "", false),
        ("key.sources = ['json:/id']", "", false),
        ("key.sources = ['request-hash']", "", false),
    ] {
        let proxy = pay_route(&upstream, &format!("max_request_body = '1KiB'\n{lines}"))
            .defaults(defaults)
            .start();
        for request in unreadable_requests() {
            // The proxy may close the connection while the largest body is being sent.
            let request = if request.body.len() > 2000 {
                call(&request.body[..2000]).chunked()
            } else {
                request
            };
            proxy
                .send(&if has_key { request.key("k") } else { request })
                .assert_problem(400, "request-invalid", "not-executed");
        }
    }
    assert_eq!(upstream.requests().len(), 0);
}

#[test]
fn unreadable_request_of_the_reference_gets_the_three_documented_results() {
    let page = "docs/reference/conditions.md";
    let body = r#"{"method": "list", "method": "pay"}"#;
    assert!(read_repo_file(page).contains(body));
    let file = &code_blocks(page, "toml excerpt")[1];
    let [_, pay, transfer] = file.split("[[route]]\n").collect::<Vec<_>>()[..] else {
        panic!("expected two routes in {file}");
    };

    let upstream = Upstream::payments();
    let start = |pay: &str| Proxy::builder(&upstream).route(pay).route(transfer).start();
    let request = || Req::post("/rpc").auth("a").body(body);

    let proxy = start(pay);
    proxy
        .send(&request().key("k"))
        .assert_problem(400, "request-invalid", "not-executed");
    for _ in 0..2 {
        proxy.send(&request()).assert_unmarked(201);
    }

    start(&format!("{pay}key.required = true"))
        .send(&request())
        .assert_problem(400, "request-invalid", "not-executed");
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn route_with_a_false_condition_does_not_count() {
    let upstream = Upstream::payments();
    let routes = [
        ("pay", "'json:/op=pay', 'query:v=2'", "key.required = true"),
        ("list", "'json:/op=list'", ""),
    ];
    let proxy = with_routes(&upstream, &routes).start();

    proxy
        .send(&Req::post("/api?v=1").body("{"))
        .assert_unmarked(201);
    proxy
        .send(&Req::post("/api?v=1&v=2").body(OTHER))
        .assert_unmarked(201);
    proxy.send(&Req::post("/api?v=2").body("{")).assert_problem(
        400,
        "request-invalid",
        "not-executed",
    );
    proxy
        .send(&Req::post("/api?v=1&v=2").body(PAY))
        .assert_problem(400, "request-invalid", "not-executed");
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn selected_route_applies_its_own_body_limit() {
    let upstream = Upstream::payments();
    let routes = [
        ("pay", "'json:/op=pay'", "max_request_body = '1KiB'"),
        ("other", "'json:/op=other'", ""),
    ];
    let proxy = with_routes(&upstream, &routes).start();
    let padded = |body: &str| call(format!("{body}{}", " ".repeat(100_000)));

    proxy
        .send(&padded(PAY).key("k"))
        .assert_problem(413, "request-too-large", "not-executed");
    proxy.send(&padded(OTHER).key("k")).assert_executed(201);
    proxy.send(&padded(PAY)).assert_unmarked(201);
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn upload_is_streamed_on_other_paths_and_beyond_the_limit() {
    for (target, length) in [("/other", 10), ("/api", 2000)] {
        let (arrived, sent) = (Latch::new(), "x".repeat(length));
        let signal = arrived.clone();
        let upstream = Upstream::start(Script::on_head(move |exchange| {
            signal.open();
            exchange.read_body();
            let body = exchange.request.body.bytes.clone();
            exchange.respond(201, &[], &body);
        }));
        let proxy = pay_route(&upstream, "max_request_body = '1KiB'").start();

        let head =
            format!("POST {target} HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n");
        let mut client = proxy.send_raw(format!("{head}{length:x}\r\n{sent}\r\n"));
        arrived.wait();

        client.send(b"3\r\nend\r\n0\r\n\r\n");
        assert_eq!(
            client.response().assert_unmarked(201).text(),
            format!("{sent}end")
        );
    }
}

#[test]
fn truncated_upload_is_not_forwarded() {
    let upstream = Upstream::payments();
    let proxy = pay_route(&upstream, "").start();
    let mut client = proxy.send_raw(
        "POST /api HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n2\r\n{}\r\nzz",
    );
    assert_eq!(client.response().problem_type(), "request-invalid");
    assert_eq!(upstream.requests().len(), 0);
}

#[test]
fn header_in_when_must_not_change_or_be_hidden() {
    let upstream = Upstream::payments();
    let proxy = with_routes(&upstream, &[("action", "'header:X-Op'", "")]).start();

    let request = call("{}").key("k");
    proxy
        .send(&request.clone().header("X-Op", "pay"))
        .assert_executed(201);
    proxy
        .send(&request.clone().header("X-Op", "refund"))
        .assert_problem(422, "key-reused", "mismatch");
    proxy
        .send(&request)
        .assert_problem(422, "key-reused", "mismatch");
    proxy
        .send(&request.header("X-Op", "pay").header("Connection", "X-Op"))
        .assert_problem(400, "request-invalid", "not-executed");
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn key_that_moves_to_the_source_of_another_route_gets_no_replay() {
    let upstream = Upstream::payments();
    let routes = [
        (
            "pay",
            "'header:X-Id'",
            "key.header = 'X-Id'\nreplay.authorize = 'GET /me'",
        ),
        ("rest", "", ""),
    ];
    let proxy = with_routes(&upstream, &routes).start();

    proxy
        .send(&call(PAY).header("X-Id", "k"))
        .assert_executed(201);

    // The route `rest` finds the same record, and would replay it without asking the API.
    proxy
        .send(&call(PAY).key("k"))
        .assert_problem(422, "key-reused", "mismatch");
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn header_that_the_upstream_would_read_differently_does_not_bypass_a_required_key() {
    let upstream = Upstream::payments();
    let pay = ("pay", "'header:X-Op=pay'", "key.required = true");
    let list = ("list", "'header:X-Op=list'", "mode = 'off'");
    let list_by_form = ("list", "'form:op=list'", "mode = 'off'");
    let rest = ("rest", "", "key.required = true");

    let listing = || call("{}").header("X-Op", "list");
    let by_header = vec![
        listing().header("Connection", "X-Op"),
        listing().header("Connection", "keep-alive, x_op"),
        listing().header("Connection", &"a,".repeat(200)),
        listing().header("X_Op", "pay"),
        call("{}").header("X_Op", "pay"),
    ];
    let by_form = vec![form("op=list").header("Connection", "Content-Type")];

    for (routes, requests) in [
        (&[pay][..], &by_header),
        (&[list, rest], &by_header),
        (&[list_by_form, rest], &by_form),
    ] {
        let proxy = with_routes(&upstream, routes).start();
        for request in requests {
            proxy
                .send(request)
                .assert_problem(400, "request-invalid", "not-executed");
        }
        assert_eq!(upstream.executions_total(), 0);
    }

    let proxy = with_routes(&upstream, &[list, rest]).start();
    let harmless = listing().header("Connection", "X-Other");
    proxy.send(&harmless).assert_unmarked(201);
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn array_does_not_bypass_a_route_that_requires_a_key_or_reads_it_from_the_body() {
    let upstream = Upstream::payments();

    for lines in [
        "key.required = true",
        "key.sources = ['json:/id']",
        "key.sources = ['request-hash']",
    ] {
        let proxy = with_routes(&upstream, &[("pay", "'json:/call/m=pay'", lines)]).start();
        for body in [
            r#"[{"call": {"m": "pay"}, "id": 1}]"#,
            r#"{"call": [{"m": "pay"}], "id": 1}"#,
        ] {
            for request in [call(body), call(body).key("k")] {
                proxy
                    .send(&request)
                    .assert_problem(400, "request-invalid", "not-executed");
            }
        }
    }
    assert_eq!(upstream.executions_total(), 0);
}

#[test]
fn other_arrays_go_on_to_the_next_route() {
    for (when, lines) in [
        ("'json:/op=pay'", ""),
        ("'json:/op=pay'", "mode = 'off'\nkey.required = true"),
        ("'json:/op=pay', 'query:v=2'", "key.required = true"),
        ("'json:/1/op=pay'", "key.required = true"),
    ] {
        let upstream = Upstream::payments();
        let proxy = with_routes(&upstream, &[("pay", when, lines)]).start();
        let batch = call(format!("[{PAY}]"));

        for status in ["executed", "replayed"] {
            proxy
                .send(&batch.clone().key("k"))
                .assert_marked(201, status);
        }
        proxy.send(&batch).assert_unmarked(201);

        wait_for_requests(&proxy, "_defaults", "executed", 1);
        assert_eq!(upstream.executions_total(), 2);
    }
}

#[test]
fn each_of_many_routes_gets_its_own_operation() {
    const ROUTES: usize = 30;

    let upstream = Upstream::payments();
    let mut config = Proxy::builder(&upstream);
    for number in 0..ROUTES {
        for (format, prefix) in [
            ("xml", "/Envelope/Body/"),
            ("json", "/params/"),
            ("form", ""),
        ] {
            config = config.route(&format!(
                "name = '{format}{number}'\npath = '/api'\nwhen = ['{format}:{prefix}Op{number}']"
            ));
        }
    }
    let proxy = config.start();

    for number in [0, 7, ROUTES - 1] {
        let xml = format!("<Envelope><Body><Other/><Op{number}/></Body></Envelope>");
        let json = format!(r#"{{"params": {{"Other": 1, "Op{number}": 1}}}}"#);
        let fields = format!("Other=1&Op{number}=1");

        for (format, request) in [
            ("xml", call(xml)),
            ("json", call(json)),
            ("form", form(&fields)),
        ] {
            let route = format!("{format}{number}");
            let request = request.key(&route);
            proxy.send(&request).assert_executed(201);
            proxy.send(&request).assert_replayed(201);

            wait_for_requests(&proxy, &route, "executed", 1);
            assert_eq!(upstream.executions(&route), 1);
        }
    }
}

/// Starts a payment API that also counts the request heads that it has received.
fn upstream_counting_heads() -> (Upstream, impl Fn() -> usize) {
    let heads = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&heads);
    let upstream = Upstream::start(Script::on_head(move |exchange| {
        counter.fetch_add(1, Ordering::SeqCst);
        exchange.read_body();
        exchange.pay();
    }));
    (upstream, move || heads.load(Ordering::SeqCst))
}

#[test]
fn stalled_uploads_do_not_hide_duplicates_from_shadow_mode() {
    const UPLOADS: usize = 49;
    // This many uploads fill a quarter of `body_memory` exactly.
    const FITTING: usize = 32;
    const SENT_BYTES: usize = 8 << 10;

    let (upstream, heads) = upstream_counting_heads();
    let lines = "mode = 'shadow'\nfingerprint.body = 'json'";
    let proxy = pay_route(&upstream, lines)
        .defaults("mode = 'off'")
        .set("limits", "body_memory = '1MiB'")
        .start();

    let upload = call(" ".repeat(SENT_BYTES + 1)).bytes();
    let (start, last_byte) = upload.split_at(upload.len() - 1);
    let stalled: Vec<_> = (0..UPLOADS).map(|_| proxy.send_raw(start)).collect();
    proxy.wait_until("full memory", || heads() >= UPLOADS - FITTING);

    let payment = call(PAY).key("k");
    for count in 0..=10 {
        proxy.send(&payment).assert_unmarked(201);
        proxy.wait_until("a prediction", || {
            let stats = shadow_stats(&proxy);
            stats["would_execute"] == 1 && stats["would_replay"] == count
        });
    }

    // The uploads soon give up half of the memory, which leaves room for a body in several parts.
    proxy.wait_until("free memory", || heads() >= 11 + UPLOADS - FITTING / 2);
    proxy.send(&payment.chunked()).assert_unmarked(201);
    proxy.wait_until("a duplicate", || shadow_stats(&proxy)["would_replay"] == 11);

    for mut client in stalled {
        client.send(last_byte);
        client.response().assert_unmarked(201);
    }
    assert_eq!(shadow_stats(&proxy)["would_reject"], json!({}));
    assert_eq!(upstream.executions("k"), 12);
    assert_eq!(upstream.executions_total(), 12 + UPLOADS);
}

#[test]
fn body_that_shadow_mode_did_not_wait_for_is_not_called_rejected() {
    for (section, limit) in [
        ("server", "body_timeout = '100ms'"),
        ("limits", "body_memory = '4KiB'"),
    ] {
        let (upstream, heads) = upstream_counting_heads();
        let proxy = pay_route(&upstream, "mode = 'shadow'\nmax_request_body = '3KiB'")
            .defaults("mode = 'off'")
            .set(section, limit)
            .start();
        let padded = |length: usize| call(format!("{PAY}{}", " ".repeat(length)));

        for (index, request) in [padded(2000).key("k"), padded(2000)].iter().enumerate() {
            let bytes = request.bytes();
            let (start, last_byte) = bytes.split_at(bytes.len() - 1);
            let mut client = proxy.send_raw(start);
            proxy.wait_until("the forwarded head", || heads() > index);
            client.send(last_byte);
            client.response().assert_unmarked(201);
        }

        let stats = shadow_stats(&proxy);
        assert_eq!(stats["not_observed"], 1, "{limit}");
        assert_eq!(stats["without_key"], 1, "{limit}");
        assert_eq!(stats["would_reject"], json!({}), "{limit}");
        let scrape = Scrape::fetch(&proxy);
        assert_eq!(scrape.sum("oncegate_undecided_requests_total"), 0.0);

        // Enforcement would certainly reject a body that exceeds the route's limit.
        let (_, stats) = send_and_count(&proxy, &padded(4000).key("large"));
        assert_eq!(stats["would_reject"], json!({"request-invalid": 1}));
        assert_eq!(upstream.executions_total(), 3);
    }
}

#[test]
fn encoded_slash_and_method_override_do_not_bypass_a_required_key() {
    let upstream = Upstream::payments();
    let route = "name = 'pay'\npath = '/a/{id}'\nmethods = ['PATCH']\nwhen = ['json:/op=pay']\n\
         key.required = true";
    let proxy = Proxy::builder(&upstream).route(route).start();

    proxy
        .send(&Req::new("PATCH", "/a/1%2F2").body(PAY))
        .assert_problem(400, "key-missing", "not-executed");

    let overridden = Req::post("/a/1")
        .header("X-HTTP-Method-Override", "PATCH")
        .body(PAY);
    proxy
        .send(&overridden)
        .assert_problem(400, "request-invalid", "not-executed");
    proxy
        .send(&Req::new("PATCH", "/a/1%2F2").body(OTHER))
        .assert_unmarked(201);
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn shadow_route_forwards_everything_and_predicts_for_its_operation() {
    for (defaults, unreadable_status) in [("mode = 'off'", 201), ("mode = 'enforce'", 400)] {
        let upstream = Upstream::payments();
        let proxy = pay_route(&upstream, "mode = 'shadow'\nstamp = 'json:/ref'")
            .defaults(defaults)
            .start();

        proxy.send(&call(PAY).key("k")).assert_unmarked(201);
        proxy.wait_until("a first request", || {
            shadow_stats(&proxy)["would_execute"] == 1
        });

        proxy
            .send(&call(PAY).key("k").chunked())
            .assert_unmarked(201);
        proxy.wait_until("a duplicate", || shadow_stats(&proxy)["would_replay"] == 1);
        assert_eq!(
            (
                upstream.executions("k"),
                &upstream.last_request().body.bytes[..]
            ),
            (2, PAY.as_bytes())
        );

        assert_eq!(proxy.send(&call("{").key("bad")).status, unreadable_status);
        if unreadable_status == 201 {
            proxy.wait_until("a rejection", || {
                shadow_stats(&proxy)["would_reject"]["request-invalid"] == 1
            });
        }
    }
}

#[test]
fn conditions_are_part_of_the_id_settings() {
    let upstream = Upstream::payments();
    let pay = ("pay", "'json:/op=pay'", "key.sources = ['json:/id']");
    let proxy = with_routes(&upstream, &[pay]).start();

    proxy
        .send(&call(r#"{"op": "pay", "id": 1}"#))
        .assert_executed(201);

    let error = proxy
        .reload(&with_routes(&upstream, &[("pay", "'json:/op=Pay'", pay.2)]))
        .unwrap_err();
    assert!(error.contains("`when` changes"), "{error}");

    let error = proxy
        .reload(&with_routes(&upstream, &[("v2", "'query:v=2'", ""), pay]))
        .unwrap_err();
    assert!(error.contains("when query:v=2"), "{error}");

    // Neither of these routes can take a request from `pay`.
    proxy
        .reload(&with_routes(
            &upstream,
            &[("rest", "", ""), ("list", "'json:/op=list'", ""), pay],
        ))
        .unwrap();
    proxy
        .send(&call(r#"{"op": "pay", "id": 1}"#))
        .assert_replayed(201);
}

#[test]
fn check_refuses_unsafe_conditions_and_finds_hidden_routes() {
    let upstream = Upstream::payments();

    for (when, lines, message) in [
        (
            "'json:/a/b'",
            "fingerprint = { body = 'json', ignore = ['/a'] }",
            "not covered by the fingerprint",
        ),
        (
            "'xml:/a/b/@c'",
            "fingerprint = { body = 'xml', ignore = ['/a/b'] }",
            "not covered by the fingerprint",
        ),
        (
            "'form:a=1'",
            "fingerprint = { body = 'form', ignore = ['a'] }",
            "not covered by the fingerprint",
        ),
        (
            "'json:/a'",
            "fingerprint.body = 'none'",
            "not covered by the fingerprint",
        ),
        (
            "'json:/a'",
            "fingerprint.body = 'none'\nkey.sources = ['json:/id', 'json:/a']",
            "not covered by the fingerprint",
        ),
        (
            "'json:/a=1'",
            "fingerprint.body = 'none'\nkey.sources = ['json:/a']",
            "not covered by the fingerprint",
        ),
        ("'json:/a=1', 'json:/a=2'", "", "requires two values"),
        ("'json:/a='", "", "invalid condition"),
        ("'op=pay'", "", "invalid condition"),
    ] {
        let (code, output) = cli(&with_routes(&upstream, &[("r", when, lines)]), &["check"]);
        assert!(code == 78 && output.contains(message), "{when}\n{output}");
    }

    assert_eq!(
        cli(
            &Proxy::builder(&upstream).defaults("when = ['query:a']"),
            &["check"]
        )
        .0,
        78
    );

    let ignoring = (
        "rest",
        "",
        "fingerprint = { body = 'json', ignore = ['/meta'] }",
    );
    let (code, output) = cli(
        &with_routes(&upstream, &[("r", "'json:/meta/retry'", ""), ignoring]),
        &["check"],
    );
    assert!(
        code == 0 && output.contains("route `rest` ignores `json:/meta/retry`"),
        "{output}"
    );

    let star = "fingerprint = { body = 'json', ignore = ['/*/retry'] }";
    for (routes, expected) in [
        (&[("r", "'json:/1/retry'", star)][..], "is not covered"),
        (
            &[("r", "'json:/1/retry'", ""), ("rest", "", star)],
            "route `rest` ignores `json:/1/retry`",
        ),
    ] {
        let (_, output) = cli(&with_routes(&upstream, routes), &["check"]);
        assert!(output.contains(expected), "{output}");
    }

    for (first, second, is_hidden) in [
        ("'query:a=1'", "'query:a=1', 'query:b'", true),
        ("'query:a'", "'query:a=1'", true),
        ("'json:/a'", "'json:/a=false'", false),
        ("'query:a=1'", "'query:a=2'", false),
        ("'query:a=1'", "", false),
        ("", "'query:a=1'", false),
    ] {
        let (code, output) = cli(
            &with_routes(&upstream, &[("a", first, ""), ("b", second, "")]),
            &["check"],
        );
        assert_eq!(
            (code, output.contains("can never match")),
            (0, is_hidden),
            "{first} and {second}\n{output}"
        );
    }
}

#[test]
fn explain_names_the_condition_that_failed() {
    let upstream = Upstream::payments();
    let config = pay_route(&upstream, "");

    for (body, expected) in [
        (
            PAY,
            ["pay (/api when json:/op=pay)", "yes: idempotency-key"],
        ),
        (OTHER, ["pay: json:/op=pay is false", "using [defaults]"]),
        (
            r#"{"op": 1, "op": 2}"#,
            [
                "pay: json:/op=pay cannot be read: it appears more than once",
                "rejected: 400",
            ],
        ),
    ] {
        let headers = ["-H", "Idempotency-Key: k", "-H", "Authorization: a"];
        let (_, output) = cli(
            &config,
            &[&["explain", "POST", "/api", "-d", body], &headers[..]].concat(),
        );
        assert!(
            expected.iter().all(|text| output.contains(text)),
            "{output}"
        );
    }
}

#[test]
fn openapi_does_not_require_a_key_that_only_some_operations_need() {
    let upstream = Upstream::payments();
    let config =
        pay_route(&upstream, "mode = 'enforce'\nkey.required = true").defaults("mode = 'off'");

    let document = json!({"openapi": "3.0.3", "paths": {"/api": {"post": {"responses": {}}}}});
    fs::write(config.dir().join("api.json"), document.to_string()).unwrap();
    let (code, output) = cli(&config, &["openapi", "api.json"]);
    assert!(
        code == 0 && output.contains("is routed by `when`; using route `pay`"),
        "{output}"
    );
    assert!(
        output.contains("Idempotency-Key") && output.contains("\"required\": false"),
        "{output}"
    );
}

#[test]
fn query_in_a_path_is_pointed_to_when_and_not_shown() {
    let (code, error) = Proxy::builder(&Upstream::payments())
        .route("name = 'checkout'\npath = '/index.php?route=s3cret'")
        .start_expecting_exit();

    assert_eq!(code, 78);
    assert!(
        error.contains(r#"`when = ["query:NAME=VALUE"]`"#),
        "{error}"
    );
    assert!(!error.contains("s3cret"), "{error}");
}

#[test]
fn field_that_only_a_hidden_route_leaves_out_may_select_a_route() {
    for (of_defaults, of_routes, message) in [
        ("replay.echo = 'json:/op'", "replay.echo = ''", "can read"),
        (
            "fingerprint.ignore = ['/op']",
            "fingerprint.ignore = []",
            "ignores `json:/op`",
        ),
    ] {
        let route = |lines: &str| format!("path = '/rpc'\n{of_routes}\n{lines}");
        let config = ProxyBuilder::new("http://127.0.0.1:9000")
            .defaults("fingerprint.body = 'json'")
            .defaults(of_defaults)
            .route(&route("name = 'pay'\nwhen = ['json:/op=pay']"));

        for (methods, is_reported) in [("'POST', 'PATCH'", false), ("'POST'", true)] {
            let rest = route(&format!("name = 'rest'\nmethods = [{methods}]"));
            config.clone().route(&rest).write();

            let stderr = run_cli(&["check", config.file().to_str().unwrap()]).stderr;

            assert_eq!(stderr.contains(message), is_reported, "{stderr}");
        }
    }
}
