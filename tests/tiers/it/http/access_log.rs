//! The access log (one line per request, without secrets) and trace context propagation.

use serde_json::Value;

use crate::support::{
    client::Req,
    proxy::{Proxy, log_field},
    upstream::{Script, Upstream},
};

const TRACEPARENT: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

const PAY: &str =
    "name = \"pay\"\npath = \"/pay\"\nmethods = [\"POST\"]\nkey = { required = true }";

/// Returns the access log lines, asserting that there are exactly `n`.
#[track_caller]
fn access_lines(proxy: &Proxy, n: usize) -> Vec<Value> {
    let is_access = |line: &String| line.contains("\"oncegate::access\"");
    let all = || {
        proxy
            .log_lines()
            .into_iter()
            .filter(is_access)
            .collect::<Vec<_>>()
    };
    proxy.wait_until(&format!("there are {n} access lines"), || all().len() >= n);
    // Send a marker request: any unexpected extra line would be logged before the marker's line.
    proxy.send(&Req::get("/the-last"));
    proxy.wait_until("the marker request is logged", || all().len() > n);
    let found = all();
    assert_eq!(found.len(), n + 1, "{found:#?}");
    found[..n]
        .iter()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect()
}

#[track_caller]
fn text<'a>(line: &'a Value, name: &str) -> &'a str {
    log_field(line, name)
        .and_then(Value::as_str)
        .unwrap_or_else(|| panic!("no {name} in {line}"))
}

#[track_caller]
fn number(line: &Value, name: &str) -> f64 {
    log_field(line, name)
        .and_then(Value::as_f64)
        .unwrap_or_else(|| panic!("no {name} in {line}"))
}

#[test]
fn each_request_logs_one_line_with_its_outcome() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).route(PAY).start();
    let pay = || {
        Req::post("/pay?secret=q")
            .auth("a")
            .key("k1")
            .header("X-Request-Id", "req-1")
    };
    proxy
        .send(&pay().header("traceparent", TRACEPARENT))
        .assert_executed(201);
    proxy.send(&pay()).assert_replayed(201);
    proxy
        .send(&pay().body("another"))
        .assert_problem(422, "key-reused", "mismatch");
    proxy
        .send(&Req::post("/pay").auth("a"))
        .assert_problem(400, "key-missing", "not-executed");
    proxy.send(&Req::get("/users/42/orders?secret=q"));
    proxy.send(&Req::new("TRACE", "/"));
    let lines = access_lines(&proxy, 6);
    let [executed, replayed, mismatch, missing, unprotected, rejected] = &lines[..] else {
        unreachable!()
    };

    assert_eq!(
        (
            text(executed, "method"),
            text(executed, "route"),
            text(executed, "path")
        ),
        ("POST", "pay", "/pay")
    );
    assert_eq!(
        (number(executed, "status"), text(executed, "outcome")),
        (201.0, "executed")
    );
    assert_eq!(
        text(executed, "trace_id"),
        "4bf92f3577b34da6a3ce929d0e0e4736"
    );
    assert_eq!(text(executed, "request_id"), "req-1");
    assert_eq!(number(executed, "bytes"), 10.0);
    assert!(number(executed, "duration_ms") >= number(executed, "upstream_ms"));
    assert!(number(executed, "store_ms") > 0.0);
    assert!(log_field(executed, "age_seconds").is_none());

    assert_eq!(text(replayed, "outcome"), "replayed");
    assert_eq!(text(replayed, "record_id"), text(executed, "record_id"));
    assert!(number(replayed, "age_seconds") >= 0.0);
    assert!(
        log_field(replayed, "upstream_ms").is_none() && log_field(replayed, "trace_id").is_none()
    );

    assert_eq!(
        (text(mismatch, "outcome"), text(mismatch, "problem")),
        ("mismatch", "key-reused")
    );
    assert_eq!(
        (number(missing, "status"), text(missing, "problem")),
        (400.0, "key-missing")
    );
    assert!(log_field(missing, "record_id").is_none());

    // The path of an unmatched request is omitted because it may contain secrets.
    assert_eq!(
        (text(unprotected, "route"), text(unprotected, "outcome")),
        ("_defaults", "unprotected")
    );
    assert!(log_field(unprotected, "path").is_none());
    assert_eq!(
        (text(rejected, "route"), number(rejected, "status")),
        ("-", 405.0)
    );
    assert!(!proxy.log_text().contains("secret=q") && !proxy.log_text().contains("/users/42"));
}

#[test]
fn client_disconnect_is_logged() {
    let (arrived_tx, arrived_rx) = std::sync::mpsc::channel();
    let arrived_tx = std::sync::Mutex::new(arrived_tx);
    let (release_tx, release_rx) = std::sync::mpsc::channel::<()>();
    let release_rx = std::sync::Mutex::new(release_rx);
    let upstream = Upstream::start(Script::on_request(move |exchange| {
        arrived_tx.lock().unwrap().send(()).unwrap();
        let _ = release_rx.lock().unwrap().recv();
        exchange.pay();
    }));
    let proxy = Proxy::builder(&upstream).route(PAY).start();

    let client = Req::get("/slow").begin(proxy.address());
    arrived_rx.recv().unwrap();
    client.reset();
    let line = proxy.wait_log("the abandoned request", |event| {
        log_field(event, "target").and_then(Value::as_str) == Some("oncegate::access")
    });
    assert_eq!(
        (text(&line, "route"), text(&line, "outcome")),
        ("_defaults", "abandoned")
    );
    assert!(log_field(&line, "status").is_none());
    drop(release_tx);
}

#[test]
fn warn_level_disables_access_log() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).route(PAY).start();
    let loaded_at = || {
        let text = proxy.admin_get("/metrics").text();
        let line = text
            .lines()
            .find(|line| line.starts_with("oncegate_config_last_reload_timestamp_seconds "));
        line.unwrap().to_owned()
    };

    let reload = |level: &str| {
        let before = loaded_at();
        std::fs::write(
            proxy.config.file(),
            format!("{}[log]\nlevel = \"{level}\"\n", proxy.config.toml()),
        )
        .unwrap();
        proxy.sighup();
        proxy.wait_until("the config is reloaded", || loaded_at() != before);
    };

    reload("warn");
    proxy.send(&Req::pay("k1")).assert_executed(201);

    proxy.send(&Req::get("/"));
    reload("info");
    proxy.send(&Req::pay("k2")).assert_executed(201);
    assert_eq!(text(&access_lines(&proxy, 1)[0], "outcome"), "executed");
}

#[test]
fn request_id_revealing_the_key_is_omitted() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).route(PAY).start();

    for id in [
        "the-key-itself",
        "key-it",
        "\"the-key-itself\"",
        "two words",
        &"x".repeat(129),
    ] {
        proxy.send(&Req::pay("the-key-itself").header("X-Request-Id", id));
    }
    assert!(
        access_lines(&proxy, 5)
            .iter()
            .all(|line| log_field(line, "request_id").is_none()),
        "{}",
        proxy.log_text()
    );
    assert!(!proxy.log_text().contains("key-it"), "{}", proxy.log_text());
}

#[test]
fn request_id_revealing_a_key_in_the_query_is_omitted() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .defaults("key.sources = ['query:key']")
        .start();

    for id in ["s3cret", "harmless"] {
        proxy.send(
            &Req::post("/pay?key=s3cret")
                .auth("a")
                .header("X-Request-Id", id),
        );
    }
    access_lines(&proxy, 2);
    assert_eq!(
        (proxy.log_count("s3cret"), proxy.log_count("harmless")),
        (0, 1)
    );
}

#[test]
fn request_or_trace_id_containing_the_key_is_omitted() {
    const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
    const UUID: &str = "4BF92F35-77B3-4DA6-A3CE-929D0E0E4736";
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).route(PAY).start();
    let traceparent = format!("00-{TRACE}-00f067aa0ba902b7-01");
    let request = |key: &str| proxy.send(&Req::pay(key).header("traceparent", &traceparent));

    proxy.send(&Req::pay("order-1").header("X-Request-Id", "order-1-first-try"));
    for key in [
        TRACE,
        UUID,
        "00f067aa0ba902b7",
        "a3ce929d0e0e4736",
        &traceparent,
    ] {
        request(key).assert_executed(201);
    }

    // A short key often appears in a trace ID by chance, so the trace ID is still logged.
    request("4b").assert_executed(201);

    let lines = access_lines(&proxy, 7);
    let has_ids = |line: &Value| {
        log_field(line, "request_id").is_some() || log_field(line, "trace_id").is_some()
    };
    assert!(!lines[..6].iter().any(has_ids), "{}", proxy.log_text());
    assert_eq!(text(&lines[6], "trace_id"), TRACE);
}

#[test]
fn trace_context_is_forwarded_but_not_replayed() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        exchange.respond(
            201,
            &[(
                "traceparent",
                "00-11111111111111111111111111111111-2222222222222222-01",
            )],
            b"paid",
        );
    }));
    let proxy = Proxy::builder(&upstream).route(PAY).start();
    let traced = |request: Req| {
        request
            .header("traceparent", TRACEPARENT)
            .header("tracestate", "a=b,c=d")
    };

    proxy.send(&traced(Req::pay("k1"))).assert_executed(201);
    let received = upstream.last_request();
    assert_eq!(
        (
            received.headers("traceparent"),
            received.headers("tracestate")
        ),
        (vec![TRACEPARENT], vec!["a=b,c=d"])
    );

    let replay = proxy.send(&traced(Req::pay("k1")));
    replay.assert_replayed(201);
    assert!(!replay.has_header("traceparent"));

    proxy.send(&traced(Req::get("/status")));
    assert_eq!(
        upstream.last_request().headers("traceparent"),
        [TRACEPARENT]
    );

    // Without trace export, even an invalid header is forwarded unchanged.
    proxy.send(&Req::get("/status").header("traceparent", "nonsense"));
    assert_eq!(upstream.last_request().headers("traceparent"), ["nonsense"]);
}

#[test]
fn client_address_honours_only_trusted_proxies() {
    let cases: [(&[&str], &str); 5] = [
        (&[], "127.0.0.1"),
        (&["198.51.100.1, 203.0.113.7, 10.0.0.2"], "203.0.113.7"),
        (&["198.51.100.1", "[2001:db8::1]:4711"], "2001:db8::1"),
        (&["198.51.100.1, secret, 10.0.0.2"], "10.0.0.2"),
        (&["203.0.113.7, ::ffff:10.0.0.2"], "203.0.113.7"),
    ];
    let upstream = Upstream::payments();

    for (networks, is_trusted) in [
        (r#"["127.0.0.0/8", "10.0.0.0/8"]"#, true),
        (r#"["10.0.0.0/8"]"#, false),
    ] {
        let proxy = Proxy::builder(&upstream)
            .set("server", &format!("trusted_proxies = {networks}"))
            .start();

        let mut client = proxy.connect();
        for (lines, _) in cases {
            client.expect_usable(&lines.iter().fold(Req::get("/"), |request, line| {
                request.header("X-Forwarded-For", line)
            }));
        }
        for (line, (_, address)) in access_lines(&proxy, cases.len()).iter().zip(cases) {
            assert_eq!(
                text(line, "client"),
                if is_trusted { address } else { "127.0.0.1" }
            );
        }
    }
}

#[test]
fn client_that_resets_before_it_is_accepted_is_not_trusted() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();
    proxy.sigstop();
    Req::pay("k")
        .header("X-Forwarded-For", "203.0.113.7")
        .begin(proxy.address())
        .reset();
    proxy.sigcont();
    assert_eq!(text(&access_lines(&proxy, 1)[0], "client"), "127.0.0.1");
}
