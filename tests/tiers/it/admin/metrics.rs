//! Tests `/metrics`: exact counts, the exposition format, and that labels contain no client data.

use crate::support::{
    client::{Req, in_background, parallel},
    metrics::Scrape,
    proxy::Proxy,
    report,
    sync::Latch,
    upstream::{Script, Upstream, refused_port},
};

const PAY: &str =
    "name = \"pay\"\npath = \"/pay\"\nmethods = [\"POST\"]\nkey = { required = true }";

#[test]
fn each_request_is_counted_once_by_outcome() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).route(PAY).start();
    let before = Scrape::fetch(&proxy);
    before.expect("pay", &[]);
    assert_eq!(
        before.get("oncegate_requests_total{route=\"pay\",mode=\"enforce\",outcome=\"replayed\"}"),
        0.0
    );

    let pay = |key: &str| Req::pay(key);
    proxy.send(&pay("k1")).assert_executed(201);
    for _ in 0..3 {
        proxy.send(&pay("k1")).assert_replayed(201);
    }
    proxy
        .send(&pay("k1").body("another"))
        .assert_problem(422, "key-reused", "mismatch");
    proxy
        .send(&pay("k2").without("Idempotency-Key"))
        .assert_problem(400, "key-missing", "not-executed");
    proxy
        .send(&pay("k3").header("Idempotency-Key", "k4"))
        .assert_problem(400, "key-invalid", "not-executed");
    assert_eq!(proxy.send(&Req::get("/pay/1")).status, 201);

    let after = Scrape::fetch(&proxy);
    after.expect(
        "pay",
        &[
            ("executed", 1),
            ("replayed", 3),
            ("mismatch", 1),
            ("not-executed", 2),
        ],
    );
    after.expect("_defaults", &[("unprotected", 1)]);
    assert_eq!(
        after.get("oncegate_overhead_seconds_count{route=\"pay\",outcome=\"replayed\"}"),
        3.0
    );
    assert_eq!(
        after.get("oncegate_upstream_duration_seconds_count{route=\"pay\",code_class=\"2xx\"}"),
        1.0
    );
    assert_eq!(
        after.get("oncegate_store_operation_seconds_count{op=\"complete\",backend=\"memory\"}"),
        1.0
    );
    assert_eq!(
        after.get("oncegate_executions_in_flight{route=\"pay\"}"),
        0.0
    );
    assert_eq!(after.get("oncegate_store_up{backend=\"memory\"}"), 1.0);
    assert_eq!(after.get("oncegate_connections_limit"), 10_000.0);
}

#[test]
fn overhead_excludes_upstream_time() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        std::thread::sleep(std::time::Duration::from_secs(1));
        exchange.pay();
    }));
    let proxy = Proxy::builder(&upstream).route(PAY).start();

    proxy.send(&Req::pay("k1")).assert_executed(201);
    let scrape = Scrape::fetch(&proxy);
    let overhead = scrape.get("oncegate_overhead_seconds_sum{route=\"pay\",outcome=\"executed\"}");
    let upstream =
        scrape.get("oncegate_upstream_duration_seconds_sum{route=\"pay\",code_class=\"2xx\"}");
    assert!(upstream >= 1.0, "{upstream}");
    assert!(overhead < 1.0, "{overhead}");
}

#[test]
fn only_lookups_that_reach_the_api_are_timed() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        if exchange.request.target.starts_with("/me") {
            std::thread::sleep(std::time::Duration::from_millis(200));
            return exchange.respond(200, &[], br#"{"id":1}"#);
        }
        exchange.pay();
    }));
    let config = |scope: &str| {
        Proxy::builder(&upstream)
            .route("name = 'plain'\npath = '/plain'")
            .route(&format!("{PAY}\n{scope}"))
    };
    let proxy = config(
        "scope = ['forward-auth']\n\
         forward_auth = { request = 'GET /me?secret', identity = 'json:/id', cache_ttl = '5m' }",
    )
    .start();
    let median = |route| {
        report::route(&proxy, route)
            .get("median_lookup_seconds")
            .cloned()
    };

    proxy
        .send(&Req::post("/plain").auth("a").key("k0"))
        .assert_executed(201);
    assert!(
        !proxy
            .admin_get("/metrics")
            .text()
            .contains("oncegate_lookup_seconds_")
    );
    assert!(!report::fetch(&proxy).to_string().contains("median"));

    // The retry finds its caller in the cache.
    proxy.send(&Req::pay("k1")).assert_executed(201);
    proxy.send(&Req::pay("k1")).assert_replayed(201);

    let scrape = Scrape::fetch(&proxy);
    let counts = scrape.sum_by("oncegate_lookup_seconds_count", "route");
    assert_eq!(counts, [("pay".to_owned(), 1.0)].into());
    let seconds = scrape.sum("oncegate_lookup_seconds_sum");
    assert!(seconds >= 0.2, "{seconds}");

    let reported = median("pay").unwrap().as_f64().unwrap();
    assert!(
        (reported / seconds - 1.0).abs() < 0.07,
        "{reported} {seconds}"
    );
    assert_eq!(median("plain"), None);

    let text = report::report(&proxy, &[]);
    let line = format!("\n  `GET /me` takes about {:.0} ms (", reported * 1000.0);
    assert!(text.contains(&line), "{text}");
    assert_eq!(text.matches("median").count(), 1, "{text}");

    let without_lookup = config("").toml();
    let output = proxy.reload_command(&without_lookup, &["--accept-config-change"]);
    assert_eq!((output.code, median("pay")), (0, None), "{output:?}");
}

#[test]
fn blocked_and_waiting_duplicates_are_counted_separately() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        exchange.reset();
    }));
    let proxy = Proxy::builder(&upstream)
        .route(&format!("{PAY}\nin_flight = \"wait\""))
        .start();
    proxy
        .send(&Req::pay("lost"))
        .assert_problem(502, "outcome-unknown", "unknown");
    proxy
        .send(&Req::pay("lost"))
        .assert_problem(409, "outcome-unknown", "unknown");
    let scrape = Scrape::fetch(&proxy);
    scrape.expect("pay", &[("unknown", 2)]);
    assert_eq!(scrape.sum("oncegate_blocked_retries_total"), 1.0);
    assert_eq!(
        scrape.get("oncegate_unknown_outcomes_total{route=\"pay\",reason=\"response_lost\"}"),
        1.0
    );
    assert_eq!(
        scrape.get("oncegate_upstream_failures_total{upstream=\"default\",phase=\"headers\"}"),
        1.0
    );

    let (arrived, arrival) = std::sync::mpsc::channel();
    let (resume, resumed) = std::sync::mpsc::channel();
    let (arrived, resumed) = (
        std::sync::Mutex::new(arrived),
        std::sync::Mutex::new(resumed),
    );
    upstream.set_script(Script::on_request(move |exchange| {
        arrived.lock().unwrap().send(()).unwrap();
        resumed.lock().unwrap().recv().unwrap();
        exchange.pay();
    }));
    let (address, second) = (proxy.address().clone(), proxy.address().clone());
    let first = in_background(move || Req::pay("slow").send(&address));
    arrival.recv().unwrap();
    let waiting = in_background(move || Req::pay("slow").send(&second));
    proxy.wait_until("a duplicate waits", || {
        Scrape::fetch(&proxy).get("oncegate_waiters{route=\"pay\"}") == 1.0
    });
    assert_eq!(
        Scrape::fetch(&proxy).get("oncegate_executions_in_flight{route=\"pay\"}"),
        1.0
    );
    resume.send(()).unwrap();
    first.join().unwrap().assert_executed(201);
    waiting.join().unwrap().assert_replayed(201);
    let scrape = Scrape::fetch(&proxy);
    scrape.expect("pay", &[("unknown", 2), ("executed", 1), ("replayed", 1)]);
    assert_eq!(scrape.get("oncegate_waiters{route=\"pay\"}"), 0.0);
}

#[test]
fn unreachable_upstream_is_counted_as_connect_failure() {
    let proxy = Proxy::builder(&Upstream::payments())
        .set(
            "upstream",
            &format!("url = \"http://127.0.0.1:{}\"", refused_port()),
        )
        .start();

    proxy
        .send(&Req::pay("k1"))
        .assert_problem(502, "upstream-unreachable", "not-executed");
    assert_eq!(proxy.send(&Req::get("/")).status, 502);

    let scrape = Scrape::fetch(&proxy);
    scrape.expect("_defaults", &[("not-executed", 1), ("unprotected", 1)]);
    assert_eq!(
        scrape.get("oncegate_upstream_failures_total{upstream=\"default\",phase=\"connect\"}"),
        2.0
    );
    assert_eq!(scrape.get("oncegate_upstream_unreachable"), 1.0);
}

#[test]
fn truncated_stream_is_counted_unless_caused_by_the_client() {
    let latch = Latch::new();
    let script_latch = latch.clone();
    let upstream = Upstream::start(Script::on_head(move |exchange| {
        let endless = exchange.request.method == "PUT";
        if !endless {
            exchange.read_body();
        }
        exchange.chunked(200, &[("Content-Type", "text/event-stream")]);
        exchange.chunk(b"data: 1\n\n");
        if endless {
            exchange.read_to_end();
        } else if exchange.request.method == "POST" {
            script_latch.wait();
        }
        exchange.close();
    }));
    let proxy = Proxy::builder(&upstream).start();
    let body_failures = || {
        Scrape::fetch(&proxy)
            .get("oncegate_upstream_failures_total{upstream=\"default\",phase=\"body\"}")
    };
    // Neither a malformed upload nor a client disconnect counts as an upstream failure.
    let upload =
        "PUT /up HTTP/1.1\r\nHost: api.test\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nfirst\r\n";
    let mut client = proxy.send_raw(upload);
    client.read_until(b"data: 1\n\n\r\n");
    client.send(b"nonsense\r\n");
    client.expect_closed();
    let mut client = proxy.send_raw(upload);
    client.read_until(b"data: 1\n\n\r\n");
    client.reset();
    upstream.wait_closed(0);
    upstream.wait_closed(1);
    proxy.wait_until("both requests are logged", || {
        proxy.log_count("\"request\"") == 2
    });
    assert_eq!(
        (body_failures(), proxy.log_count("was truncated")),
        (0.0, 0)
    );

    assert!(!proxy.send(&Req::get("/events")).complete);
    proxy.wait_until("the first failure is counted", || body_failures() == 1.0);
    proxy.wait_log_text("upstream response body was truncated on an unprotected request");
    let mut client = Req::pay("k1").begin(proxy.address());
    client.read_until(b"data: 1\n\n\r\n");
    latch.open();
    client.expect_closed();
    proxy.wait_until("the second failure is counted", || body_failures() == 2.0);
    proxy.wait_until("both failures are logged", || {
        proxy.log_count("was truncated") == 2
    });
}

#[test]
fn manual_resolution_is_counted() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        exchange.reset();
    }));
    let proxy = Proxy::builder(&upstream).route(PAY).start();

    proxy
        .send(&Req::pay("k1"))
        .assert_problem(502, "outcome-unknown", "unknown");

    let token = crate::support::proxy::ADMIN_TOKEN;
    let listed = Req::get("/records?state=unknown")
        .auth(token)
        .send(proxy.admin())
        .json();
    let record_id = listed["records"][0]["id"].as_str().unwrap().to_owned();
    let resolve = Req::post(&format!("/records/{record_id}/resolve")).auth(token);
    let response = resolve
        .body("{\"executed\": false, \"reason\": \"looked it up\"}")
        .send(proxy.admin());
    assert_eq!(response.status, 200, "{}", response.text());
    assert_eq!(
        Scrape::fetch(&proxy).get("oncegate_unknown_resolved_total{route=\"pay\",by=\"operator\"}"),
        1.0
    );
}

#[test]
fn reload_preserves_route_counters_and_reports_its_result() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).route(PAY).start();
    proxy.send(&Req::pay("k1")).assert_executed(201);
    let refund = "name = \"refund\"\npath = \"/api/refunds\"\nmethods = [\"POST\"]";
    let toml = proxy.config.toml();
    std::fs::write(proxy.config.file(), format!("{toml}[[route]]\n{refund}\n")).unwrap();
    proxy.sighup();
    proxy.wait_event("reloaded");
    proxy.send(&Req::pay("k1")).assert_replayed(201);
    let scrape = Scrape::fetch(&proxy);
    scrape.expect("pay", &[("executed", 1), ("replayed", 1)]);
    scrape.expect("refund", &[]);
    assert_eq!(
        scrape.get("oncegate_suspected_duplicates_total{route=\"refund\"}"),
        0.0
    );
    assert_eq!(scrape.get("oncegate_config_last_reload_successful"), 1.0);
    let loaded = scrape.get("oncegate_config_last_reload_timestamp_seconds");

    std::fs::write(proxy.config.file(), "nonsense").unwrap();
    proxy.sighup();
    proxy.wait_log_text("not reloaded: the file is not valid; keeping the previous configuration");
    let scrape = Scrape::fetch(&proxy);
    assert_eq!(scrape.get("oncegate_config_last_reload_successful"), 0.0);
    assert_eq!(
        scrape.get("oncegate_config_last_reload_timestamp_seconds"),
        loaded
    );
}

#[test]
fn each_current_route_has_one_mode() {
    let upstream = Upstream::payments();
    let base = Proxy::builder(&upstream);
    let proxy = base
        .clone()
        .defaults("mode = 'shadow'")
        .route(PAY)
        .route("name = 'old'\npath = '/old'\nmode = 'off'")
        .start();
    let expect_modes = |modes: &[(&str, &str)]| {
        let text = proxy.admin_get("/metrics").text();
        let series = text
            .lines()
            .filter_map(|line| line.strip_prefix("oncegate_route_mode"));
        let expected = modes
            .iter()
            .map(|(route, mode)| format!("{{route=\"{route}\",mode=\"{mode}\"}} 1.0"));
        assert_eq!(Vec::from_iter(series), Vec::from_iter(expected));
    };
    expect_modes(&[("pay", "shadow"), ("old", "off"), ("_defaults", "shadow")]);

    let enforcing = base.route(PAY);
    proxy.reload(&enforcing).unwrap();
    expect_modes(&[("pay", "enforce"), ("_defaults", "enforce")]);

    // The alert takes the mode of `_defaults` for that of a missing route.
    for mode in ["enforce", "off"] {
        let catch_all = format!("name = 'rest'\npath = '/{{*rest}}'\nmode = '{mode}'");
        proxy.reload(&enforcing.clone().route(&catch_all)).unwrap();
        expect_modes(&[("pay", "enforce"), ("rest", mode), ("_defaults", mode)]);
    }
}

#[test]
fn shadow_requests_are_counted_by_verdict() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .route(&PAY.replace("required = true", "required = false"))
        .defaults("mode = \"shadow\"")
        .start();
    let found = |verdict: &str| {
        Scrape::fetch(&proxy).get(&format!(
            "oncegate_shadow_verdicts_total{{route=\"pay\",verdict=\"{verdict}\"}}"
        ))
    };

    assert_eq!((found("would_execute"), found("would_replay")), (0.0, 0.0));
    proxy.send(&Req::pay("k1"));
    proxy.wait_until("the first request is counted", || {
        found("would_execute") == 1.0
    });

    proxy.send(&Req::pay("k1"));
    proxy.wait_until("the second request is counted", || {
        found("would_replay") == 1.0
    });
    let scrape = Scrape::fetch(&proxy);
    assert_eq!(
        scrape
            .get("oncegate_requests_total{route=\"pay\",mode=\"shadow\",outcome=\"unprotected\"}"),
        2.0
    );
}

#[test]
fn serves_prometheus_and_openmetrics_formats() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).route(PAY).start();
    parallel(8, |n| proxy.send(&Req::pay(&format!("k{}", n % 2))).status);
    let response = proxy.admin_get("/metrics");
    assert_eq!(
        response.header("content-type"),
        Some("text/plain; version=0.0.4; charset=utf-8")
    );

    let open = Req::get("/metrics")
        .header("Accept", "application/openmetrics-text;version=1.0.0")
        .send(proxy.admin());
    assert_eq!(
        open.header("content-type"),
        Some("application/openmetrics-text; version=1.0.0; charset=utf-8")
    );
    assert!(open.text().ends_with("# EOF\n"));
    assert_eq!(Req::new("HEAD", "/metrics").send(proxy.admin()).status, 200);
    assert_eq!(Req::post("/metrics").send(proxy.admin()).status, 405);
}

#[test]
fn labels_contain_no_client_data() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).route(PAY).start();

    for n in 0..20 {
        let canary = format!("canary{n}");
        let request = Req::new("POST", &format!("/pay?q={canary}"))
            .key(&canary)
            .host(&canary)
            .auth(&canary);
        proxy.send(&request);
        proxy.send(&Req::new(&format!("CANARY{n}"), &format!("/{canary}")).host(&canary));
    }

    let text = proxy.admin_get("/metrics").text();
    assert!(!text.to_lowercase().contains("canary"), "{text}");
}
