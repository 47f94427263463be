//! The counts and findings of each route in `oncegate report`.

use serde_json::{Value, json};

use crate::{
    idempotency::transfers::{BY_STAMP, BY_TIME, Transfers, transfer},
    support::{
        client::{Req, parallel},
        keys,
        metrics::Scrape,
        proxy::{Proxy, log_field, run_cli},
        report::{self, failing_kinds, kinds, route, wait_for_findings, wait_for_totals},
        scripts::execute_and_wait,
        shadow::{PAY, send_and_count},
        sync::Latch,
        upstream::{Script, Upstream},
    },
};

#[test]
fn every_route_is_listed_with_its_requests_and_guarantee() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .route("name = 'pay'\npath = '/pay'\nkey.required = true")
        .route("name = 'mail'\npath = '/mail'\nunknown = 'retry'\nkey.sources = ['json:/id']")
        .route("name = 'watched'\npath = '/watched'\nmode = 'shadow'")
        .route("name = 'off'\npath = '/off'\nmode = 'off'")
        .start();
    proxy.expect_no_problem();

    let post = |path| Req::post(path).auth("a");
    for request in [
        Req::pay("k"),
        Req::pay("k"),
        Req::pay(""),
        post("/pay"),
        Req::get("/pay"),
        post("/other"),
    ] {
        proxy.send(&request);
    }
    proxy.send(&post("/mail"));
    proxy.send(&post("/mail").body(r#"{"id": 1}"#));
    assert_eq!(upstream.executions_total(), 5);

    let expected = json!({
        "executed": 1, "replayed": 1, "released": 0, "unknown": 0, "cancelled": 0, "without_key": 1,
        "server_errors": 0, "rejected": { "key-invalid": 1, "key-missing": 1 }
    });
    assert_eq!(route(&proxy, "pay")["requests"], expected);
    for (name, without_key, lost_response) in [
        ("mail", Some(1), "executes-again"),
        ("watched", None, "unprotected"),
        ("off", None, "unprotected"),
        ("_defaults", Some(1), "operator"),
    ] {
        let route = route(&proxy, name);
        assert_eq!(route["requests"]["without_key"].as_u64(), without_key);
        assert_eq!(route["lost_response"]["kind"], lost_response);
    }

    proxy.reload(&proxy.config).unwrap();
    let text = proxy.report(&[]).stdout;
    let expected = "
  note: the `memory:` store loses all records when oncegate exits
    correct this before you go live
pay (enforce): 1 executed, 1 replayed, 1 without a key, 1 rejected with key-invalid, 1 rejected \
with key-missing
mail (enforce): 1 executed, 1 without a key
  if the API does not answer: a retry executes again";
    assert!(text.contains(expected), "{text}");
    assert_eq!(text.matches("does not answer").count(), 1, "{text}");
    assert!(text.contains("\n_defaults (enforce): 1 without"), "{text}");
}

#[test]
fn outage_counts_as_neither_executed_nor_replayed() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        match exchange.request.target[1..].parse() {
            Ok(status) => exchange.respond(status, &[], b""),
            Err(_) => exchange.close(),
        }
    }));
    let proxy = Proxy::builder(&upstream).start();

    for path in ["/401", "/503", "/close"].repeat(3) {
        proxy.send(&Req::post(path).auth("a").key(path));
    }
    proxy.send(&Req::post("/close"));
    assert_eq!(upstream.requests().len(), 6);

    let expected = json!({
        "executed": 0, "replayed": 0, "released": 3, "unknown": 2, "cancelled": 0, "without_key": 1,
        "server_errors": 0, "rejected": { "outcome-unknown": 4 }
    });
    assert_eq!(route(&proxy, "_defaults")["requests"], expected);
}

#[test]
fn unknown_outcomes_are_counted_and_pass_the_check() {
    let upstream = Upstream::start(Script::on_request(|exchange| exchange.close()));
    let proxy = Proxy::builder(&upstream).start();
    for key in ["k1", "k2"] {
        proxy
            .send(&Req::pay(key))
            .assert_problem(502, "outcome-unknown", "unknown");
    }

    let text = report::report(&proxy, &["--check"]);
    let below_cause = text.lines().nth(3);
    assert_eq!(
        below_cause,
        Some("  warning: 2 unknown outcomes to resolve")
    );
}

#[test]
fn server_errors_and_their_replays_are_a_warning_that_passes_the_check() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        exchange.respond(exchange.request.target[1..].parse().unwrap(), &[], b"");
    }));
    let proxy = Proxy::builder(&upstream).start();
    let post = |path| Req::post(path).auth("a").key(path);
    proxy.send(&post("/402")).assert_executed(402);
    proxy.send(&post("/402")).assert_replayed(402);
    wait_for_findings(&proxy, &[]);

    proxy.send(&post("/500")).assert_executed(500);
    wait_for_findings(&proxy, &["warning api stored-server-error"]);

    for _ in 0..2 {
        proxy.send(&post("/500")).assert_replayed(500);
    }

    let requests = &route(&proxy, "_defaults")["requests"];
    assert_eq!([&requests["executed"], &requests["server_errors"]], [1, 1]);
    assert_eq!(
        Scrape::fetch(&proxy).sum("oncegate_stored_server_errors_total"),
        1.0
    );

    let text = report::report(&proxy, &["--check"]);
    let expected = "; 2 requests were given a replay of the error";
    assert!(text.contains(expected), "{text}");

    let command = text.split("`oncegate keys ").nth(1).unwrap();
    let args: Vec<_> = command.split('`').next().unwrap().split(' ').collect();
    let listed = keys::records(&proxy, &args[1..]);
    assert_eq!(listed.len(), 1);
    assert_eq!(listed[0]["upstream_status"], 500);
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn remedy_for_a_stored_error_says_that_its_record_expires() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        exchange.respond(500, &[], b"");
    }));
    let proxy = Proxy::builder(&upstream)
        .route("name = 'pay'\npath = '/pay'\nkey = { sources = ['request-hash'], window = '1s' }")
        .start();
    let order = Req::post("/pay").auth("a");

    proxy.send(&order).assert_executed(500);
    let findings = wait_for_findings(&proxy, &["warning api stored-server-error"]);
    let remedy = findings[0]["remedy"].as_str().unwrap();
    assert!(remedy.contains("until its record expires"), "{remedy}");

    proxy.wait_until("the record has expired", || !proxy.send(&order).is_replay());
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn missing_key_leads_to_the_guide_for_such_clients_in_both_modes() {
    for mode in ["shadow", "enforce"] {
        let upstream = Upstream::payments();
        let route = format!("name = 'pay'\npath = '/pay'\nmode = '{mode}'\nkey.required = true");
        let proxy = Proxy::builder(&upstream).route(&route).start();

        proxy.wait_until("the report links to the guide", || {
            proxy.send(&Req::post("/pay").auth("a"));
            report::report(&proxy, &[]).contains("docs/guides/without-keys.md")
        });
    }
}

#[test]
fn response_that_arrives_after_the_timeout_is_counted_once() {
    for (status, total) in [
        (201, "10 executed"),
        (401, "10 released"),
        (500, "10 with a stored server error"),
        (502, "10 unknown"),
    ] {
        let latch = Latch::new();
        let upstream = Upstream::start(execute_and_wait(&latch, status, "late"));
        let proxy = Proxy::builder(&upstream)
            .defaults("response_timeout = '1s'")
            .start();
        parallel(10, |key| {
            proxy.send(&Req::pay(&key.to_string())).assert_problem(
                504,
                "outcome-unknown",
                "in-progress",
            );
        });

        latch.open();

        wait_for_totals(&proxy, "_defaults", total);
        assert_eq!(upstream.executions_total(), 10);
    }
}

#[test]
fn retry_without_a_stored_response_counts_as_rejected() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        exchange.respond(201, &[], &[b'x'; 2048]);
    }));
    let proxy = Proxy::builder(&upstream)
        .defaults("max_response_body = '1KiB'")
        .start();

    proxy.send(&Req::pay("k")).assert_executed(201);
    proxy
        .send(&Req::pay("k"))
        .assert_problem(409, "response-not-stored", "executed");

    let requests = &route(&proxy, "_defaults")["requests"];
    assert_eq!(requests["executed"], 1);
    assert_eq!(requests["rejected"], json!({ "response-not-stored": 1 }));
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn store_file_in_memory_is_a_note() {
    let directory = tempfile::tempdir_in("/dev/shm").unwrap();
    let proxy = Proxy::builder(&Upstream::payments())
        .store(&format!("file:{}/records.db", directory.path().display()))
        .set("store", "max_size = '16MiB'")
        .start();

    let risks = report::durability_risks(&proxy);
    assert!(risks.contains("in-memory file system"), "{risks}");
    proxy.wait_log_text(&risks);
}

#[test]
fn header_that_looks_like_a_key_is_named() {
    let upstream = Upstream::payments();
    for mode in ["enforce", "shadow"] {
        for setting in ["", "key.required = true", "key.sources = ['json:/id']"] {
            let proxy = Proxy::builder(&upstream)
                .route(&format!(
                    "name = 'pay'\npath = '/pay'\nmode = '{mode}'\n{setting}"
                ))
                .start();

            proxy.send(
                &Req::post("/pay")
                    .auth("a")
                    .header("X-Idempotency-Key", "secret"),
            );

            proxy.wait_until(&format!("{mode}, {setting}"), || {
                route(&proxy, "pay")["key_like_headers"] == json!(["x-idempotency-key"])
            });
            assert!(!proxy.report(&[]).stdout.contains("secret"));
            proxy.expect_no_problem();
        }
    }
}

#[test]
fn invented_names_do_not_make_the_report_grow() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();

    for number in 0..10 {
        let name = format!("idempoten{number}{}", "x".repeat(200));
        proxy.send(&Req::post("/pay").header(&name, "1"));
        proxy.send(&Req::new(&name, "/pay").key("k"));
    }

    let text = proxy.report(&[]).stdout;
    assert_eq!(text.matches("idempoten9x").count(), 2, "{text}");
    assert!(
        !text.contains("idempoten6x") && !text.contains(&"x".repeat(64)),
        "{text}"
    );
}

#[test]
fn refused_strangers_cause_no_error() {
    let doubts = ["suspected-duplicates", "reference-missing"];
    for (mode, status, length, notes) in [
        ("enforce", 400, 20, &[][..]),
        ("enforce", 401, 20, &[]),
        ("enforce", 200, 20, &[]),
        ("enforce", 200, 100_000, &doubts),
        ("enforce", 302, 0, &doubts),
        ("shadow", 400, 20, &[]),
        ("shadow", 401, 20, &[]),
    ] {
        let upstream = Upstream::start(Script::on_request(move |exchange| {
            let mut body = br#"{"errors":[1]}"#.to_vec();
            body.resize(length, b' ');
            exchange.respond(status, &[], &body);
        }));
        let proxy = Proxy::builder(&upstream)
            .route(&format!(
                "name = 'pay'\npath = '/pay'\nmode = '{mode}'\nreference = ['json:/absent']\n\
                 outcome.unknown_if = ['json:/errors']\nmax_response_body = '64KiB'"
            ))
            .start();

        for number in (0..10).chain(0..10) {
            let request = Req::post("/pay").auth(&number.to_string()).key("k");
            if mode == "shadow" {
                send_and_count(&proxy, &request);
            } else {
                proxy.send(&request);
            }
        }

        let route = route(&proxy, "pay");
        assert!(failing_kinds(&route).is_empty(), "{mode} {status} {length}");

        let mut kinds = kinds(&route);
        kinds.retain(|kind| *kind != "api-refusing");
        assert_eq!(kinds, notes, "{mode} {status} {length}");
    }
}

#[test]
fn unreachable_api_is_a_warning_until_it_is_reached() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();

    upstream.stop();
    assert_eq!(proxy.send(&Req::pay("k")).status, 502);
    wait_for_findings(&proxy, &["warning api api-unreachable"]);
    let text = report::report(&proxy, &["--check"]);
    assert!(text.contains("! API: unreachable"), "{text}");

    upstream.restart();
    proxy.send(&Req::pay("k")).assert_executed(201);
    wait_for_findings(&proxy, &["ended api api-unreachable"]);
}

#[test]
fn shadow_duplicates_are_an_error_until_the_route_enforces() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).route(PAY).start();

    send_and_count(&proxy, &Req::pay("k"));
    proxy.expect_no_problem();

    send_and_count(&proxy, &Req::pay("k"));
    let pay = route(&proxy, "pay");
    assert_eq!(failing_kinds(&pay), ["shadow-duplicates"]);

    let remedy = pay["findings"][0]["remedy"].as_str().unwrap();
    let (question, _) = remedy.split_once("set mode = 'enforce'").unwrap();
    assert!(question.contains("separate operations"), "{remedy}");

    proxy
        .reload(&Proxy::builder(&upstream).route(&PAY.replace("shadow", "enforce")))
        .unwrap();
    // The record ID is another one now, but the credential is not.
    proxy.send(&Req::pay("k")).assert_executed(201);
    proxy.expect_no_problem();
    assert_eq!(upstream.executions("k"), 3);
}

#[test]
fn own_field_that_ten_requests_could_not_supply_is_an_error() {
    let upstream = Upstream::payments();
    let builder = |reference: &str| {
        Proxy::builder(&upstream)
            .defaults("reference = ['json:/typo']\nstamp = 'form:stamp'")
            .route("name = 'inherits'\npath = '/inherits'")
            .route(&format!(
                "name = 'own'\npath = '/own'\nreference = ['path', '{reference}']\n\
                 stamp = 'form:stamp'"
            ))
    };
    let proxy = builder("json:/typo").start();
    let mut keys = 0..;
    let mut send = |path: &str, count: usize| {
        for key in keys.by_ref().take(count) {
            proxy.send(&Req::post(path).auth("a").key(&key.to_string()));
        }
    };
    send("/inherits", 10);
    send("/other", 10);
    send("/own", 9);
    proxy.expect_no_problem();
    send("/own", 1);
    let own = route(&proxy, "own");
    assert_eq!(failing_kinds(&own), ["reference-missing", "stamp-missing"]);
    assert!(
        own["findings"][0]["title"]
            .as_str()
            .unwrap()
            .contains("json:/typo"),
        "{own}"
    );

    proxy.reload(&builder("json:/amount")).unwrap();
    assert_eq!(failing_kinds(&route(&proxy, "own")), ["stamp-missing"]);
    send("/own", 1);
    let form = Req::post("/own")
        .without("Content-Type")
        .header("Content-Type", "application/x-www-form-urlencoded");
    proxy.send(&form.auth("a").key("form").body("a=1"));
    proxy.expect_no_problem();
    assert_eq!(upstream.executions_total(), 32);
}

#[test]
fn unparsable_requests_are_counted_logged_and_noted() {
    const WARNING: &str = "cannot be parsed;";
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .defaults("mode = 'shadow'")
        .start();
    let count = || Scrape::fetch(&proxy).get("oncegate_unparsable_requests_total");
    // Neither a client that leaves nor a request that oncegate rejects itself is counted.
    drop(proxy.send_raw("POST /pay HTTP/1.1\r\nHo"));
    assert_eq!(
        proxy.send_raw("GET / HTTP/1.1\r\n\r\n").response().status,
        400
    );
    let many_headers = format!("GET / HTTP/1.1\r\n{}", "A: secret\r\n".repeat(101));
    let cases = [
        (
            "POST /pay?ids=[\"secret\"] HTTP/1.1\r\n",
            400,
            "invalid URI",
        ),
        ("POST /<secret> HTTP/1.1\r\n", 400, "invalid URI"),
        (
            "POST /pay HTTP/1.1\r\nA: 1\r\n secret\r\n",
            400,
            "invalid HTTP header parsed",
        ),
        (
            "POST /pay HTTP/1.1\r\nContent-Length: secret\r\n",
            400,
            "invalid content-length parsed",
        ),
        ("POST /pay HTTP/1.2\r\n", 400, "invalid HTTP version parsed"),
        (&many_headers, 431, "message head is too large"),
    ];
    for _ in 0..5 {
        for (head, status, cause) in cases {
            assert_eq!(
                proxy
                    .send_raw(format!("{head}Host: a\r\n\r\n"))
                    .response()
                    .status,
                status,
                "{head}"
            );
            let event = proxy.wait_log(cause, |event| {
                log_field(event, "cause").is_some_and(|logged| logged == cause)
            });
            assert_eq!(log_field(&event, "client").unwrap(), "127.0.0.1");
        }
    }
    proxy.wait_until("all are counted", || count() == 30.0);
    assert!(
        proxy.log_count(WARNING) < 30 && proxy.log_count("secret") == 0,
        "{}",
        proxy.log_text()
    );
    assert_eq!(upstream.requests().len(), 0);

    let output = proxy.report(&["--check"]);
    assert!(
        output.code == 0
            && output
                .stdout
                .contains("note: 30 requests could not be parsed"),
        "{output:?}"
    );
}

/// Sends a first transfer, and returns the route's report once its check has ended.
fn after_a_check(proxy: &Proxy, key: &str) -> Value {
    let checks = || Scrape::fetch(proxy).sum("oncegate_probe_checks_total");
    let before = checks();
    proxy.send(&transfer(key)).assert_executed(201);
    proxy.wait_until("the probe is checked", || checks() > before);
    route(proxy, "_defaults")
}

const SETTLE: &str = "probe.settle = '0s'";

#[test]
fn probe_confirms_and_then_recovers() {
    let api = Transfers::start();
    let builder = Proxy::builder(&api.upstream).defaults(BY_STAMP);
    let proxy = builder.start();

    assert_eq!(
        route(&proxy, "_defaults")["lost_response"]["kind"],
        "unchecked"
    );

    let confirms = after_a_check(&proxy, "first")["lost_response"].take();
    assert!(
        confirms["kind"] == "confirms-only" && confirms.to_string().contains("probe.settle"),
        "{confirms}"
    );

    proxy.reload(&builder.defaults(SETTLE)).unwrap();
    assert_eq!(
        route(&proxy, "_defaults")["lost_response"]["kind"],
        "automatic"
    );
    proxy.expect_no_problem();
    assert_eq!(api.upstream.executions_total(), 1);
}

#[test]
fn list_without_a_total_only_confirms() {
    let api = Transfers::start();
    // The API ignores this filter, so the control gets a list that is not empty.
    let probe = BY_STAMP.replace("?reference=", "?ignored=");
    let proxy = Proxy::builder(&api.upstream)
        .defaults(&probe)
        .defaults(SETTLE)
        .start();

    let confirms = after_a_check(&proxy, "first")["lost_response"].take();
    assert!(
        confirms["kind"] == "confirms-only" && confirms.to_string().contains("probe.total"),
        "{confirms}"
    );
    proxy.expect_no_problem();
}

#[test]
fn missed_check_is_an_error() {
    let api = Transfers::start();
    let proxy = Proxy::builder(&api.upstream)
        .defaults(BY_STAMP)
        .defaults(SETTLE)
        .start();
    api.hide_rows(true);
    let route = after_a_check(&proxy, "first");
    assert_eq!(
        (failing_kinds(&route), &route["lost_response"]["kind"]),
        (vec!["probe-missed"], &json!("confirms-only"))
    );

    let remedy = route["findings"][0]["remedy"].as_str().unwrap();
    for cause in ["probe.match", "has lost the write", "unknown_if"] {
        assert!(remedy.contains(cause), "{remedy}");
    }

    // The record has the stamp, with which an operator looks for the operation.
    let shown = run_quoted_command(&proxy, &route["findings"][0]["details"][0]);
    let stamp = api.state.lock().unwrap().rows[0]["reference"].clone();
    assert!(shown.contains(stamp.as_str().unwrap()), "{shown}");
}

/// Runs the `oncegate keys` command that `text` quotes, and returns its output.
fn run_quoted_command(proxy: &Proxy, text: &Value) -> String {
    let quote = text.as_str().unwrap().split('`').nth(1).unwrap();
    let args = quote.strip_prefix("oncegate keys ").unwrap().split(' ');
    keys::expect_success(keys::keys(proxy, &Vec::from_iter(args)))
}

#[test]
fn outcome_without_a_retry_is_left_to_the_operator() {
    let test_by_hand = "test that it says \"not executed\" for a request that you never sent";

    for (probe, needs_test) in [(BY_STAMP, false), (BY_TIME, true)] {
        let api = Transfers::start();
        let builder = Proxy::builder(&api.upstream).defaults(probe);
        let proxy = builder.defaults(SETTLE).start();
        after_a_check(&proxy, "first");
        api.lose_responses();
        let lost = proxy.send(&transfer("left")).json();

        let findings =
            wait_for_findings(&proxy, &["warning api response-lost", "warning unresolved"]);
        let prediction = &route(&proxy, "_defaults")["lost_response"];
        assert_eq!(prediction["kind"], "automatic");
        for remedy in [&findings[1]["remedy"], &prediction["remedy"]] {
            let listed = run_quoted_command(&proxy, remedy);
            assert!(
                listed.contains(lost["record_id"].as_str().unwrap()),
                "{listed}"
            );
        }

        let text = proxy.report(&[]).stdout;
        assert!(text.contains("runs only for a retry"), "{text}");
        assert_eq!(text.contains(test_by_hand), needs_test, "{text}");
        assert_eq!(api.upstream.executions_total(), 2);
    }
}

/// Starts a proxy whose probe gets `status` and `body`, whatever it asks for.
fn with_constant_lookup(status: u16, body: &'static str) -> (Upstream, Proxy) {
    let upstream = Upstream::start(Script::on_request(move |exchange| {
        if exchange.request.method == "GET" {
            exchange.respond(status, &[], body.as_bytes())
        } else {
            exchange.pay()
        }
    }));
    let builder =
        Proxy::builder(&upstream).defaults("unknown = 'probe'\nprobe.path = '/transfers/{key}'");
    let proxy = builder.defaults(SETTLE).start();
    (upstream, proxy)
}

#[test]
fn probe_is_unchecked_until_a_check_finds_an_operation() {
    let (_upstream, proxy) = with_constant_lookup(500, "");

    let route = after_a_check(&proxy, "first");
    assert_eq!(route["lost_response"]["kind"], "unchecked");
}

#[test]
fn control_that_says_executed_is_an_error() {
    let (_upstream, proxy) = with_constant_lookup(200, "<h1>Welcome</h1>");
    let route = after_a_check(&proxy, "first");
    assert_eq!(
        (failing_kinds(&route), &route["lost_response"]["kind"]),
        (vec!["probe-control"], &json!("operator"))
    );
}

#[test]
fn third_inconclusive_check_in_a_row_is_an_error() {
    let (_upstream, proxy) = with_constant_lookup(500, "");
    let checks = || Scrape::fetch(&proxy).sum("oncegate_probe_checks_total");

    assert_eq!(after_a_check(&proxy, "first")["findings"], json!([]));

    // Checks are ten seconds apart.
    let mut keys = 0..;
    for (count, expected) in [(2.0, &[][..]), (3.0, &["probe-inconclusive"])] {
        proxy.wait_until("the next check", || {
            proxy.send(&transfer(&keys.next().unwrap().to_string()));
            checks() == count
        });
        assert_eq!(failing_kinds(&route(&proxy, "_defaults")), expected);
    }
}

#[test]
fn risky_setting_is_a_warning_and_a_note_of_its_route() {
    let upstream = Upstream::payments();
    for (setting, kind) in [
        ("scope = []", "shared-scope"),
        ("outcome.release = ['5xx']", "released-status"),
        ("outcome.release = [500]", "released-status"),
        ("fingerprint.body = 'none'", "ignored-body"),
        ("unknown = 'retry'", "retried-unknown"),
        ("store_down = 'bypass'", "store-bypass"),
    ] {
        let proxy = Proxy::builder(&upstream)
            .route(&format!("name = 'pay'\npath = '/pay'\n{setting}"))
            .route("name = 'safe'\npath = '/safe'")
            .start();

        let notes = wait_for_findings(&proxy, &[&format!("note {kind}")]);
        assert_eq!(notes[0]["routes"], json!(["pay"]), "{setting}");

        let message = notes[0]["title"].as_str().unwrap();
        assert_eq!(proxy.wait_event(message)["level"], "WARN");
        let check = run_cli(&["check", proxy.config.file().to_str().unwrap()]);
        assert_eq!(check.code, 0, "{check:?}");
        assert!(
            check.stderr.contains(&format!("warning: {message}")),
            "{check:?}"
        );
    }
}

#[test]
fn configuration_in_which_every_route_is_off_is_a_warning_and_a_note() {
    let upstream = Upstream::payments();
    let builder = || Proxy::builder(&upstream);
    let catch_all = "name = 'rest'\npath = '/{*rest}'\nmode = 'off'";

    for (config, remedy) in [
        (builder().defaults("mode = 'off'"), "set `mode`"),
        (builder().defaults("methods = []"), "list the methods"),
        (builder().route(catch_all), "its own `[[route]]`"),
    ] {
        let proxy = config.start();

        let warning = proxy.wait_event("no route enforces or shadows, so nothing is protected");
        assert_eq!(warning["level"], "WARN");
        assert!(warning.to_string().contains(remedy), "{warning}");

        let report = report::fetch(&proxy);
        assert_eq!(kinds(&report), ["all-off"]);
        assert!(report.to_string().contains(remedy), "{report}");
    }
}
