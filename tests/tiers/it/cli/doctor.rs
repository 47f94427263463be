//! Tests the exit codes of `oncegate doctor`, and its checks of the API and the embedded store.

use crate::support::{
    client::Req,
    doctor::{check_status, doctor, row},
    metrics::Scrape,
    proxy::{Proxy, ProxyBuilder, run_cli},
    report::wait_for_findings,
    scripts::execute_and_disconnect,
    upstream::{Script, Upstream, refused_port},
};

/// Configures both of the requests that `doctor` sends to the API.
fn with_checks(upstream: &Upstream) -> ProxyBuilder {
    with_lookup(upstream).set("upstream", "health_uri = '/health'")
}

fn with_lookup(upstream: &Upstream) -> ProxyBuilder {
    Proxy::builder(upstream)
        .defaults("scope = ['forward-auth']")
        .defaults("forward_auth = { request = 'GET /me', identity = 'json:/id' }")
}

/// Asserts that both of those requests cause a warning, and returns the two warnings.
fn api_warnings(config: &ProxyBuilder) -> [String; 2] {
    config.write();
    let (code, rows) = doctor(&config.file());
    assert_eq!(code, 0, "{rows:?}");

    ["health check", "forward-auth"].map(|check| {
        assert_eq!(check_status(&rows, check), "warn");
        row(&rows, check)
    })
}

#[test]
fn connection_without_an_http_response_is_a_warning_with_both_causes() {
    const TLS_ALERT: &[u8] = b"\x15\x03\x03\x00\x02\x02\x46";

    for reply in [b"", TLS_ALERT] {
        let upstream = Upstream::start(Script::on_request(move |exchange| {
            exchange.send(reply);
            exchange.close();
        }));

        for warning in api_warnings(&with_checks(&upstream)) {
            assert!(warning.contains("FastCGI, uwsgi or TLS"), "{warning}");
            assert!(warning.contains("drops unknown hosts"), "{warning}");
        }
    }
}

#[test]
fn doctor_and_the_report_call_only_oncegates_own_508_a_loop() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.respond(508, &[], b"")
    }));
    let config = with_checks(&upstream).set("upstream", "try_duration = '1s'");
    let proxy = config.start();

    wait_for_findings(&proxy, &["warning api api-unreachable"]);
    for warning in api_warnings(&config) {
        assert!(!warning.contains("loop"), "{warning}");
    }

    let looping = config.set(
        "upstream",
        &format!("url = 'http://{}'", proxy.address().tcp()),
    );
    proxy.reload(&looping).unwrap();
    for key in ["a", "b"] {
        assert_eq!(
            proxy.send(&Req::pay(key)).idempotency_status(),
            "not-executed"
        );
    }

    wait_for_findings(&proxy, &["error oncegate loop"]);
    for warning in api_warnings(&looping) {
        assert!(warning.contains("in a loop"), "{warning}");
    }
}

#[test]
fn report_names_a_loop_without_a_health_check_and_counts_each_request_once() {
    for mode in ["enforce", "shadow"] {
        let config = with_lookup(&Upstream::payments()).defaults(&format!("mode = '{mode}'"));
        let proxy = config.start();
        let own_url = format!("url = 'http://{}'", proxy.address().tcp());
        proxy.reload(&config.set("upstream", &own_url)).unwrap();

        for key in ["a", "b", "c", "d", "e", "f"] {
            proxy.send(&Req::pay(key));
        }

        proxy.wait_until("the report counts six requests", || {
            proxy.report(&[]).stdout.contains("6 requests were")
        });
        wait_for_findings(&proxy, &["error oncegate loop"]);
    }
}

#[test]
fn exits_69_if_unreachable_and_78_if_config_is_invalid() {
    let upstream = Upstream::payments();
    let config =
        Proxy::builder(&upstream).store(&format!("redis://127.0.0.1:{}/0", refused_port()));
    config.write();
    let (code, rows) = doctor(&config.file());
    assert_eq!(code, 69, "{rows:?}");
    assert_eq!(check_status(&rows, "store"), "fail");
    assert_eq!(check_status(&rows, "upstream"), "ok");
    assert!(row(&rows, "store").contains("store.url"), "{rows:?}");

    let config = ProxyBuilder::new(&format!("http://127.0.0.1:{}", refused_port()));
    config.write();
    let (code, rows) = doctor(&config.file());
    assert_eq!(code, 69, "{rows:?}");
    assert_eq!(check_status(&rows, "upstream"), "fail");
    assert!(row(&rows, "upstream").contains("upstream.url"), "{rows:?}");

    std::fs::write(config.file(), "[nonsense]\n").unwrap();
    let output = run_cli(&["doctor", "--config", config.file().to_str().unwrap()]);
    assert_eq!(output.code, 78, "{output:?}");
}

#[test]
fn embedded_store_is_checked_while_in_use() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).store("file:records.db").start();
    proxy.send(&Req::pay("k1")).assert_executed(201);
    let (code, rows) = doctor(&proxy.config.file());
    assert_eq!(code, 0, "{rows:?}");
    for check in ["store file", "store disk", "store sync"] {
        assert_ne!(check_status(&rows, check), "fail", "{}", row(&rows, check));
    }
    assert!(
        row(&rows, "store file").contains("in use by an instance"),
        "{}",
        row(&rows, "store file")
    );
    // The temporary file was removed, and the proxy can still use the store.
    let names: Vec<_> = std::fs::read_dir(proxy.config.dir())
        .unwrap()
        .map(|entry| entry.unwrap().file_name())
        .collect();
    assert!(
        !names
            .iter()
            .any(|name| name.to_string_lossy().contains("doctor")),
        "{names:?}"
    );
    proxy.send(&Req::pay("k1")).assert_replayed(201);

    let config = Proxy::builder(&upstream).store("file:nowhere/records.db");
    config.write();
    let (code, rows) = doctor(&config.file());
    assert_eq!(code, 1, "{rows:?}");
    assert!(
        row(&rows, "store directory").contains("create it"),
        "{rows:?}"
    );
}

#[test]
fn unknown_store_format_fails_doctor_and_startup() {
    let upstream = Upstream::payments();
    let config = Proxy::builder(&upstream).store("file:oncegate.db");
    config.write();
    let (file, contents) = (
        config.dir().join("oncegate.db"),
        "another format".repeat(20),
    );
    std::fs::write(&file, &contents).unwrap();
    let message = "not a valid oncegate store";

    let (code, rows) = doctor(&config.file());
    assert_eq!(code, 1, "{rows:?}");
    assert!(row(&rows, "store file").contains(message), "{rows:?}");
    let (code, log) = config.clone().start_expecting_exit();
    assert_eq!(code, 73, "{log}");
    assert!(log.contains(message), "{log}");
    assert_eq!(std::fs::read_to_string(&file).unwrap(), contents);

    std::fs::remove_file(file).unwrap();
    config.start().send(&Req::pay("k1")).assert_executed(201);
}

/// Returns the row about unknown outcomes, for an instance whose admin API is at `address`.
fn unknown_outcomes(config: &ProxyBuilder, address: &str) -> String {
    let config = config
        .clone()
        .set("admin", &format!("listen = '{address}'"));
    config.write();
    row(&doctor(&config.file()).1, "unknown outcomes")
}

#[test]
fn unknown_outcome_is_reported_without_a_token() {
    let upstream = Upstream::start(execute_and_disconnect());
    let config = Proxy::builder(&upstream).route("name = 'idle'\npath = '/idle'");
    let proxy = config.start();
    assert_eq!(proxy.send(&Req::pay("k1")).idempotency_status(), "unknown");
    proxy.wait_until("the outcome is counted", || {
        Req::get("/unknown-count").send(proxy.admin()).json()["records"] == 1
    });

    let row = unknown_outcomes(&config, &proxy.admin_address());
    assert!(row.contains("\"1 unresolved, 0 near the end"), "{row}");
    assert!(row.contains("the first expires in 23h"), "{row}");
}

#[test]
fn unknown_outcomes_that_cannot_be_counted_get_a_warning_with_the_cause() {
    let upstream = Upstream::payments();
    let config = Proxy::builder(&upstream).store("file:records.db");
    let expect = |config: &ProxyBuilder, address: &str, text: &str| {
        let row = unknown_outcomes(config, address);
        assert!(row.contains(text) && row.contains("\"warn\""), "{row}");
    };

    let proxy = config.start();
    proxy.send(&Req::pay("k1")).assert_executed(201);
    proxy.wait_until("the first count has ended", || {
        Scrape::fetch(&proxy).get("oncegate_unknown_index_complete") == 1.0
    });
    let counted = unknown_outcomes(&config, &proxy.admin_address());
    assert!(counted.contains("none in the last count"), "{counted}");

    expect(&config, "off", "the admin API is disabled");

    let other_server = Upstream::start(Script::on_request(|exchange| {
        exchange.respond(503, &[], b"");
    }));
    let address = other_server.address().to_string();
    expect(&config, &address, "answered /unknown-count with 503");

    // The store of a killed instance is the most likely to have unknown outcomes.
    drop(proxy);
    let address = format!("127.0.0.1:{}", refused_port());
    let stopped = config
        .clone()
        .set("admin", &format!("listen = '{address}'"));
    stopped.write();
    let row = row(&doctor(&stopped.file()).1, "instance");
    assert!(
        row.contains("unknown outcomes") && row.contains("\"warn\""),
        "{row}"
    );

    let config = config.store(&format!("redis://{address}/0"));
    expect(&config, &address, "the store is unreachable");
}
