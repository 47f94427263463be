//! Each incident is a finding of the right party, whose severity agrees with `--check`.

use serde_json::{Value, json};

use crate::support::{
    backend::Backend,
    client::{Req, parallel},
    encryption::{KEY, OTHER, assert_unreadable, with_keys},
    metrics::Scrape,
    proxy::{Proxy, ProxyBuilder},
    report::{failing_kinds, fetch, report, route, wait_for_findings, wait_for_recent},
    shadow::send_and_count,
    upstream::{Script, Upstream},
};

const ROUTES: [&str; 3] = ["pay", "refund", "payout"];

/// Answers the lookup of the caller with `lookup`, and executes each POST with `post`.
fn answering(lookup: u16, post: u16) -> Script {
    Script::on_request(move |exchange| match exchange.request.target.as_str() {
        "/health" => exchange.respond(200, &[], b""),
        "/me?token=secret" => exchange.respond(lookup, &[], br#"{"id":1}"#),
        _ => {
            exchange.execute();
            exchange.respond(post, &[], b"");
        }
    })
}

/// Protects [`ROUTES`] and no other path, with a lookup of the caller.
fn shop(upstream: &Upstream) -> ProxyBuilder {
    let mut builder = Proxy::builder(upstream)
        .defaults("scope = ['forward-auth']")
        .defaults("forward_auth = { request = 'GET /me?token=secret', identity = 'json:/id' }");
    for name in ROUTES {
        builder = builder.route(&format!(
            "name = '{name}'\npath = '/{name}'\nkey.required = true"
        ));
    }
    builder
        .route("name = 'login'\npath = '/login'\nmode = 'off'")
        .route("name = 'rest'\npath = '/{*rest}'\nmode = 'off'")
}

fn post(route: &str) -> Req {
    Req::post(&format!("/{route}")).auth("a").key(route)
}

/// Pays once with each of `keys`, and asserts the `status` of the answers.
fn pay(proxy: &Proxy, keys: impl IntoIterator<Item = u32>, status: u16) {
    for key in keys {
        assert_eq!(proxy.send(&Req::pay(&key.to_string())).status, status);
    }
}

fn first_detail(findings: &Value) -> &str {
    findings[0]["details"][0].as_str().unwrap()
}

#[test]
fn parties_without_findings_show_facts_while_cards_are_declined() {
    let upstream = Upstream::start(answering(200, 402));
    let proxy = shop(&upstream).start();
    parallel(6, |number| proxy.send(&Req::pay(&number.to_string())));
    wait_for_recent(&proxy, "pay", &["6 402 executed"]);

    wait_for_findings(&proxy, &[]);
    let parties = &fetch(&proxy)["summary"]["parties"];

    let order = [0, 1, 2, 3].map(|index| &parties[index]["party"]);
    assert_eq!(order, ["clients", "oncegate", "store", "api"]);
    assert_eq!(parties[0]["fact"], "6 requests");
    assert_eq!(parties[1]["fact"], "3 routes enforced");
    assert_eq!(upstream.executions_total(), 6);
}

#[test]
fn failing_lookup_is_the_apis_and_is_said_once_for_all_routes() {
    let upstream = Upstream::start(answering(500, 500));
    let proxy = shop(&upstream)
        .set("upstream", "health_uri = '/health'")
        .start();

    for name in ROUTES.repeat(5) {
        assert_eq!(proxy.send(&post(name)).status, 503);
    }

    let findings = wait_for_findings(&proxy, &["error api lookup-failed"]);
    assert_eq!(findings[0]["routes"], json!(["pay", "payout", "refund"]));

    let output = proxy.report(&["--check"]);
    let line = "\n  ✗ API: answers 500 to `GET /me` (15 requests on 3 routes were not executed, ";
    assert!(output.stdout.contains(line), "{output:?}");
    assert!(output.stderr.contains("found: lookup-failed"));
    for hidden in ["secret", "forward-auth", "lookup"] {
        assert!(!output.stdout.contains(hidden), "{output:?}");
    }
    assert_eq!((output.code, upstream.executions_total()), (1, 0));
}

#[test]
fn stored_500s_are_an_error_and_then_a_warning_while_they_are_replayed() {
    let upstream = Upstream::start(answering(200, 500));
    let proxy = shop(&upstream).start();

    pay(&proxy, 0..20, 500);
    wait_for_findings(&proxy, &["error api stored-server-error"]);
    assert_eq!(failing_kinds(&fetch(&proxy)), ["stored-server-error"]);

    upstream.set_script(answering(200, 201));
    pay(&proxy, 20..21, 201);
    wait_for_findings(&proxy, &["ended api stored-server-error"]);

    proxy.send(&Req::pay("0")).assert_replayed(500);
    let findings = wait_for_findings(&proxy, &["warning api stored-server-error"]);
    assert!(findings[0]["remedy"].to_string().contains("--status 5xx"));
    assert_eq!(failing_kinds(&fetch(&proxy)), ["stored-server-error"]);

    // With these, the failures are less than a fifth.
    pay(&proxy, 21..110, 201);
    wait_for_findings(&proxy, &["warning api stored-server-error"]);
    proxy.expect_no_problem();
    assert_eq!(
        Scrape::fetch(&proxy).sum("oncegate_failed_requests_total"),
        20.0
    );
    assert_eq!(upstream.executions_total(), 110);
}

#[test]
fn one_500_with_five_retries_is_a_warning() {
    let upstream = Upstream::start(answering(200, 500));
    let proxy = shop(&upstream).start();

    pay(&proxy, [0; 6], 500);

    wait_for_recent(&proxy, "pay", &["5 500 replayed", "1 500 executed"]);
    wait_for_findings(&proxy, &["warning api stored-server-error"]);
    assert_eq!(
        fetch(&proxy)["summary"]["repeats"],
        json!({ "count": 5, "parts": ["5 got a replay (5 of a server error)"] })
    );
    proxy.expect_no_problem();
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn causes_on_one_route_add_up() {
    let upstream = Upstream::start(answering(200, 500));
    let proxy = shop(&upstream).start();

    pay(&proxy, 0..3, 500);
    upstream.set_script(answering(500, 201));
    pay(&proxy, 3..6, 503);

    wait_for_findings(
        &proxy,
        &["error api stored-server-error", "error api lookup-failed"],
    );
    assert_eq!(proxy.report(&["--check"]).code, 1);
    assert_eq!(upstream.executions_total(), 3);
}

#[test]
fn server_errors_that_use_up_no_key_are_a_warning() {
    for setting in ["mode = 'shadow'", "outcome = 'webhook'"] {
        let upstream = Upstream::start(answering(200, 500));
        let proxy = Proxy::builder(&upstream)
            .route(&format!("name = 'pay'\npath = '/pay'\n{setting}"))
            .start();

        pay(&proxy, 0..9, 500);

        wait_for_findings(&proxy, &["warning api server-error"]);
        assert!(!report(&proxy, &["--check"]).contains("Not protected"));
        assert_eq!(upstream.executions_total(), 9);
    }
}

#[test]
fn refusal_of_every_request_is_a_warning_until_the_next_success() {
    let of_payments = [400, 401, 404, 405, 422, 429].map(|status| (200, status, 6));

    for (lookup, status, executions) in of_payments.into_iter().chain([(403, 403, 1)]) {
        let upstream = Upstream::start(answering(lookup, status));
        let proxy = shop(&upstream).start();

        pay(&proxy, 0..5, status);
        let findings = wait_for_findings(&proxy, &["warning api api-refusing"]);
        assert!(first_detail(&findings).contains(&format!("(5 with {status}")));
        let remedy = findings[0]["remedy"].as_str().unwrap();
        assert!(remedy.contains("#errors-that-follow-a-change"), "{remedy}");
        proxy.expect_no_problem();

        upstream.set_script(answering(200, 201));
        pay(&proxy, 5..6, 201);
        wait_for_findings(&proxy, &[]);
        assert_eq!(upstream.executions_total(), executions);
    }
}

#[test]
fn healthy_shop_with_a_scanner_and_declined_cards_has_only_a_note() {
    let upstream = Upstream::start(answering(200, 201));
    let proxy = shop(&upstream).start();

    pay(&proxy, 0..20, 201);
    upstream.set_script(answering(200, 402));
    pay(&proxy, 20..30, 402);
    upstream.set_script(answering(401, 201));
    pay(&proxy, 30..40, 401);
    parallel(5, |_| proxy.send(&Req::post("/pay")));

    wait_for_findings(&proxy, &["note clients key-missing"]);
    let text = report(&proxy, &["--check"]);
    assert_eq!(text.lines().nth(1), Some("Other answers:"), "{text}");
    assert_eq!(upstream.executions_total(), 30);
}

#[test]
fn wrong_encryption_key_stays_a_warning_while_new_payments_succeed() {
    let upstream = Upstream::start(answering(200, 201));
    let config = Backend::Embedded.proxy(&upstream);
    let start = |key| with_keys(config.clone(), &format!("'{key}'")).start();
    pay(&start(KEY), 0..1, 201);

    let proxy = start(OTHER);
    assert_unreadable(&proxy, &Req::pay("0"));

    // The end of this later fault shows that enough time has passed.
    upstream.set_script(answering(200, 500));
    pay(&proxy, 1..2, 500);
    upstream.set_script(answering(200, 201));
    pay(&proxy, 2..12, 201);

    wait_for_findings(
        &proxy,
        &[
            "warning oncegate wrong-encryption-key",
            "ended api stored-server-error",
        ],
    );
    proxy.expect_no_problem();
    assert_eq!(upstream.executions_total(), 12);
}

#[test]
fn outage_that_has_ended_is_one_line_and_still_fails_the_check() {
    let upstream = Upstream::start(answering(200, 201));
    let proxy = shop(&upstream).start();

    upstream.stop();
    for name in ROUTES.repeat(5) {
        assert_eq!(proxy.send(&post(name)).status, 503);
    }
    wait_for_findings(&proxy, &["error api api-unreachable"]);

    upstream.restart();
    proxy.send(&post("pay")).assert_executed(201);

    let findings = wait_for_findings(&proxy, &["ended api api-unreachable"]);
    assert_eq!(findings[0]["remedy"], Value::Null);

    let output = proxy.report(&["--check"]);
    let line = "\n  - API: was unreachable (15 requests on 3 routes were not executed, ";
    assert!(output.stdout.contains(line), "{output:?}");
    assert_eq!(output.code, 1);
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn short_restart_that_no_request_has_met_passes_the_check() {
    let upstream = Upstream::start(answering(200, 201));
    let proxy = shop(&upstream)
        .set("upstream", "health_uri = '/health'")
        .start();
    proxy.send(&post("pay")).assert_executed(201);

    upstream.stop();
    wait_for_findings(&proxy, &["warning api api-unreachable"]);
    proxy.expect_no_problem();
    upstream.restart();

    let findings = wait_for_findings(&proxy, &["ended api api-unreachable"]);
    proxy.expect_no_problem();
    assert!(first_detail(&findings).ends_with(" ago"), "{findings}");
}

#[test]
fn hang_stays_the_apis_when_its_connections_are_used_up() {
    let (upstream, latch) = Upstream::with_latch();
    let proxy = Proxy::builder(&upstream)
        .set("upstream", "max_connections = 2")
        .start();
    let _hanging = ["a", "b"].map(|key| Req::pay(key).begin(proxy.address()));
    latch.wait_for_waiters(2);

    let findings = wait_for_findings(&proxy, &["warning api api-slow"]);
    assert!(first_detail(&findings).starts_with("2 requests are running at the API, the oldest"));
    assert!(report(&proxy, &[]).contains("started: 2 still running; "));

    assert_eq!(proxy.send(&Req::pay("c")).problem_type(), "overloaded");
    wait_for_recent(&proxy, "_defaults", &["1 503 not-executed overloaded"]);
    let findings = wait_for_findings(&proxy, &["warning api api-slow"]);
    let details = &findings[0]["details"];
    assert_eq!(details[1], "`upstream.max_connections` is reached");

    latch.open();
    upstream.wait_executions(2);
}

#[test]
fn missing_keys_are_the_clients_from_the_fifth_and_only_a_warning() {
    let upstream = Upstream::start(answering(200, 201));
    let proxy = shop(&upstream).start();
    let without_key = Req::post("/pay").auth("a");

    parallel(4, |_| proxy.send(&without_key));
    wait_for_recent(&proxy, "pay", &["4 400 not-executed key-missing"]);
    wait_for_findings(&proxy, &[]);

    proxy.send(&without_key);
    wait_for_findings(&proxy, &["warning clients key-missing"]);
    proxy.expect_no_problem();
    assert_eq!(upstream.executions_total(), 0);
}

#[test]
fn key_on_a_path_without_a_route_is_a_warning_while_a_route_is_unused() {
    let upstream = Upstream::start(answering(200, 201));
    let proxy = shop(&upstream).start();

    // Neither a GET nor a path whose own route is off needs protection.
    proxy.send(&Req::get("/health").key("k"));
    for path in ["login", "refund", "payout", "api/pay", "api/pay"] {
        assert_eq!(proxy.send(&post(path)).status, 201);
    }

    wait_for_findings(&proxy, &["warning oncegate unrouted"]);
    let text = report(&proxy, &["--check"]);
    assert!(
        text.contains("(2 requests with a key and no route"),
        "{text}"
    );
    assert!(text.contains("such requests execute again"), "{text}");
    assert!(text.contains("`log.path = true`"), "{text}");
    assert!(text.contains("\npay (enforce)\n  this route has had no request\n"));

    proxy.send(&post("pay")).assert_executed(201);
    wait_for_findings(&proxy, &["note oncegate unrouted"]);
    assert_eq!(upstream.executions_total(), 6);
}

#[test]
fn key_on_a_path_without_a_route_is_past_once_a_reload_has_stopped_it() {
    let upstream = Upstream::start(answering(200, 201));
    let config = shop(&upstream);
    let proxy = config.start();

    proxy.send(&post("api/pay"));
    let before = wait_for_findings(&proxy, &["warning oncegate unrouted"]);

    let corrected = config.route("name = 'api'\npath = '/api/pay'");
    proxy.reload(&corrected).unwrap();
    proxy.send(&post("api/pay")).assert_executed(201);

    wait_for_findings(&proxy, &["ended oncegate unrouted"]);

    // The other routes have been unused since the start, and not only since the reload.
    proxy.send(&post("cart"));
    let after = wait_for_findings(&proxy, &["warning oncegate unrouted"]);
    assert_eq!(after[0]["title"], before[0]["title"]);
    assert_eq!(upstream.executions_total(), 3);
}

#[test]
fn reload_that_gives_a_busy_route_a_wrong_path_is_a_warning() {
    let upstream = Upstream::payments();
    let config = |path| {
        Proxy::builder(&upstream)
            .defaults("mode = 'off'")
            .route(&format!("name = 'pay'\npath = '{path}'\nmode = 'enforce'"))
    };
    let proxy = config("/pay").start();
    pay(&proxy, 0..9, 201);

    // The route still counts as used after a reload that leaves its path alone.
    proxy
        .reload(&config("/pay").defaults("lease = '40s'"))
        .unwrap();
    proxy.send(&post("other"));
    wait_for_findings(&proxy, &["note oncegate unrouted"]);

    proxy.reload(&config("/typo")).unwrap();
    pay(&proxy, [9, 9], 201);

    let findings = wait_for_findings(&proxy, &["warning oncegate unrouted"]);
    let title = findings[0]["title"].as_str().unwrap();
    assert!(title.starts_with("no request has matched `pay` since 20"));
    assert!(!report(&proxy, &["--check"]).contains("Not protected"));
    assert_eq!(upstream.executions("9"), 2);
}

#[test]
fn shadow_mode_names_the_cause_of_what_it_cannot_evaluate() {
    for (status, expected) in [
        (301, "warning oncegate lookup-misconfigured"),
        (404, "warning oncegate lookup-misconfigured"),
        (500, "warning api lookup-failed"),
    ] {
        let upstream = Upstream::start(answering(status, 201));
        let proxy = shop(&upstream).defaults("mode = 'shadow'").start();

        send_and_count(&proxy, &post("pay"));

        let findings = wait_for_findings(&proxy, &[expected]);
        assert!(
            findings[0]["title"]
                .to_string()
                .contains(&status.to_string())
        );
        assert!(first_detail(&findings).contains("not evaluated in shadow mode"));
        assert_eq!(fetch(&proxy)["summary"]["predictions"], json!([]));
        assert_eq!(upstream.executions_total(), 1);
    }
}

#[test]
fn shadow_repeat_is_marked_only_if_it_may_have_executed_twice() {
    for (status, class) in [(400, "other"), (201, "executed-twice")] {
        let upstream = Upstream::start(answering(200, status));
        let proxy = shop(&upstream).defaults("mode = 'shadow'").start();

        send_and_count(&proxy, &post("pay"));
        send_and_count(&proxy, &post("pay"));

        let row = &route(&proxy, "pay")["card"]["duplicates"][0];
        assert_eq!(row["label"], format!("{status} -> {status}"));
        assert_eq!(row["class"], class);
        assert_eq!(upstream.executions_total(), 2);
    }
}
