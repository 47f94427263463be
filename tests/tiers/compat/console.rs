//! The web console in Chromium. Each test prepares a proxy, runs one scenario of `console.js`, and
//! checks the effect.
//!
//! Screenshots are written to `target/tmp/console`.

use std::{
    io::{BufRead, BufReader},
    process::Stdio,
};

use serde_json::json;

use crate::{
    support::{
        backend::{Backend, on_stores},
        client::Req,
        encryption::proxy_with_replaced_keys,
        panics::CheckedStderr,
        proxy::{ADMIN_TOKEN, Proxy, ProxyBuilder, binary},
        redis::RedisServer,
        sync::Latch,
        upstream::{Script, Upstream},
    },
    tools,
};

/// Each view of the records, with a status of the API that puts a resolvable record in it.
pub(crate) const VIEWS: [(&str, u16); 3] = [("Unknown", 502), ("Server errors", 500), ("All", 500)];

pub(crate) fn run_scenario(script: &str, scenario: &str, url: &str, token: &str, argument: &str) {
    let screenshots = concat!(env!("CARGO_TARGET_TMPDIR"), "/console");
    tools::stdout(tools::node(script).args([scenario, url, token, screenshots, argument]));
}

fn browse_url(scenario: &str, url: &str, token: &str, argument: &str) {
    run_scenario("console.js", scenario, url, token, argument);
}

pub(crate) fn browse(scenario: &str, proxy: &Proxy, argument: &str) {
    let address = proxy.admin_address();
    browse_url(
        scenario,
        &format!("http://{address}/ui"),
        ADMIN_TOKEN,
        argument,
    );
}

pub(crate) fn builder(upstream: &Upstream, redis: &RedisServer) -> ProxyBuilder {
    let route = "name = \"create-payment\"\npath = \"/pay\"\nreference = [\"json:/order_id\"]";
    Proxy::builder(upstream).store(&redis.url()).route(route)
}

pub(crate) fn payment(key: &str, order_id: &str) -> Req {
    Req::pay(key).body(json!({ "order_id": order_id }).to_string())
}

/// Has the upstream execute `request` and answer with a 502, whose body is stored.
pub(crate) fn make_unknown(proxy: &Proxy, upstream: &Upstream, request: &Req) {
    upstream.set_script(Script::on_request(|exchange| {
        exchange.execute();
        exchange.respond(502, &[], b"stored-body");
    }));
    assert_eq!(proxy.send(request).idempotency_status(), "unknown");
    upstream.set_script(Script::pay());
}

#[test]
fn fifty_payments_interrupted_by_kill_9_are_resolved_in_two_actions() {
    let orders: Vec<_> = (1..=50).map(|number| format!("order-{number}")).collect();
    // `order-1` is booked and `order-10` is not, so matching by substring would lose payments.
    let booked: Vec<_> = orders.iter().step_by(2).cloned().collect();
    let (redis, latch) = (RedisServer::start(), Latch::new());
    let upstream = Upstream::start(Script::on_request({
        let (booked, latch) = (booked.clone(), latch.clone());
        move |exchange| {
            if booked.contains(&exchange.request.operation()) {
                exchange.execute();
            }
            latch.wait();
            exchange.close();
        }
    }));
    let mut proxy = builder(&upstream, &redis)
        .set("store", "timeout = \"1s\"")
        .defaults("lease = \"4s\"")
        .start();
    let _clients: Vec<_> = orders
        .iter()
        .map(|order| payment(order, order).begin(proxy.address()))
        .collect();
    latch.wait_for_waiters(50);
    proxy.kill_9();
    latch.open();
    upstream.set_script(Script::pay());
    proxy.restart();
    proxy.wait_until("all leases have expired", || {
        let page = Req::get("/records?state=unknown")
            .auth(ADMIN_TOKEN)
            .send(proxy.admin())
            .json();
        page["records"]
            .as_array()
            .is_some_and(|records| records.len() == 50)
    });
    assert_eq!(upstream.executions_total(), 25);

    browse("bulk", &proxy, &booked.join("\n"));

    for order in &orders {
        let expected = if booked.contains(order) {
            "replayed"
        } else {
            "executed"
        };
        proxy
            .send(&payment(order, order))
            .assert_marked(201, expected);
        assert_eq!(upstream.executions(order), 1, "{order}");
    }
    assert_eq!(upstream.executions_total(), 50);
    proxy.wait_until("each action is audited", || {
        proxy.log_count("checked the ledger") == 50
    });
}

#[test]
fn verdict_reaches_only_the_pasted_references_in_every_view() {
    let orders: Vec<_> = (1..=40).map(|number| format!("order-{number}")).collect();
    let (booked, lost) = orders.split_at(5);

    for (view, status) in VIEWS {
        let upstream = Upstream::start(Script::on_request({
            let booked = booked.to_vec();
            move |exchange| {
                if booked.contains(&exchange.request.operation()) {
                    exchange.execute();
                }
                exchange.respond(status, &[], b"");
            }
        }));
        let redis = RedisServer::start();
        let proxy = builder(&upstream, &redis).start();
        let pay = |order: &str| proxy.send(&payment(order, order));
        for order in &orders {
            assert_eq!(pay(order).status, status);
        }
        upstream.set_script(Script::pay());

        browse("pastedList", &proxy, view);

        for order in booked {
            pay(order).assert_problem(409, "response-not-stored", "executed");
        }
        for order in lost {
            pay(order).assert_executed(201);
        }
        for order in &orders {
            assert_eq!(upstream.executions(order), 1, "{view}: {order}");
        }
    }
}

/// Starts a proxy on which the API has answered `order-1` to `order-40` with `status`.
pub(crate) fn proxy_with_forty_records(
    upstream: &Upstream,
    redis: &RedisServer,
    status: u16,
) -> Proxy {
    let proxy = builder(upstream, redis).start();

    upstream.set_script(Script::on_request(move |exchange| {
        exchange.respond(status, &[], b"")
    }));
    for number in 1..=40 {
        let order = format!("order-{number}");
        assert_eq!(proxy.send(&payment(&order, &order)).status, status);
    }
    upstream.set_script(Script::pay());
    proxy
}

#[test]
fn failed_verdict_is_in_sight_has_the_focus_and_keeps_its_row_in_every_view() {
    for (view, status) in VIEWS {
        let (upstream, redis) = (Upstream::payments(), RedisServer::start());
        let proxy = proxy_with_forty_records(&upstream, &redis, status);

        browse("failedVerdict", &proxy, view);

        proxy
            .send(&payment("order-25", "order-25"))
            .assert_executed(201);
    }
}

#[test]
fn tab_and_space_after_a_failure_select_nothing_and_keep_it_in_sight() {
    let (upstream, redis) = (Upstream::payments(), RedisServer::start());
    let proxy = proxy_with_forty_records(&upstream, &redis, 500);

    browse("keysAfterFailure", &proxy, "");
}

#[test]
fn refused_verdict_leads_to_the_record_that_has_become_a_server_error() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .defaults("unknown = 'retry'\nreference = ['key']")
        .start();
    let host = proxy.address().tcp().to_string();
    let request = Req::new("POST", "/pay").host(&host).auth("a").key("k");
    make_unknown(&proxy, &upstream, &request);
    upstream.set_script(Script::on_request(|exchange| {
        exchange.respond(500, &[], b"")
    }));

    browse(
        "changedToServerError",
        &proxy,
        &format!("http://{host}/pay"),
    );
}

#[test]
fn record_of_an_earlier_verdict_does_not_join_the_next_in_any_view() {
    for (view, status) in VIEWS {
        let (upstream, redis) = (Upstream::payments(), RedisServer::start());
        let proxy = proxy_with_forty_records(&upstream, &redis, status);

        browse("selectionAfterVerdict", &proxy, view);

        for order in ["order-3", "order-10", "order-25", "order-26"] {
            proxy.send(&payment(order, order));
        }
        assert_eq!(upstream.executions("order-3"), 1, "{view}");
        assert_eq!(upstream.executions_total(), 1, "{view}");
    }
}

#[test]
fn verdict_keeps_the_place_in_the_list_in_every_view() {
    for (view, status) in VIEWS {
        let (upstream, redis) = (Upstream::payments(), RedisServer::start());
        let proxy = proxy_with_forty_records(&upstream, &redis, status);

        browse("placeAfterVerdict", &proxy, view);
    }
}

#[test]
fn slow_verdict_replaces_its_row_in_place() {
    for view in ["Server errors", "All"] {
        let (upstream, redis) = (Upstream::payments(), RedisServer::start());
        let proxy = proxy_with_forty_records(&upstream, &redis, 500);

        browse("slowVerdict", &proxy, view);
    }
}

#[test]
fn end_of_an_interrupted_batch_is_in_sight_after_a_long_list_and_after_signing_in() {
    let (upstream, redis) = (Upstream::payments(), RedisServer::start());
    let proxy = proxy_with_forty_records(&upstream, &redis, 502);

    browse("interruptedBatch", &proxy, "");
}

#[test]
fn end_of_a_failed_or_stopped_scan_is_in_sight() {
    let (upstream, redis) = (Upstream::payments(), RedisServer::start());
    let proxy = proxy_with_forty_records(&upstream, &redis, 500);

    browse("interruptedScan", &proxy, "");
}

#[test]
fn toolbar_never_covers_the_focused_row() {
    let (upstream, redis) = (Upstream::payments(), RedisServer::start());
    let proxy = proxy_with_forty_records(&upstream, &redis, 502);

    browse("focusedRow", &proxy, "");
}

#[test]
fn axe_finds_no_violation_on_a_phone() {
    let (upstream, redis) = (Upstream::payments(), RedisServer::start());
    let proxy = proxy_with_forty_records(&upstream, &redis, 502);

    browse("phoneAccessibility", &proxy, "");
}

#[test]
fn webhook_needs_a_status_and_fails_alone_in_a_mixed_batch() {
    let (upstream, redis) = (Upstream::payments(), RedisServer::start());
    let route = "name = 'events'\npath = '/events'\noutcome = 'webhook'\nreference = ['key']";
    let proxy = builder(&upstream, &redis).route(route).start();
    let event = Req::post("/events").auth("sender").key("evt-1");
    let order = payment("k", "order-1");
    make_unknown(&proxy, &upstream, &event);
    make_unknown(&proxy, &upstream, &order);

    browse("webhook", &proxy, "");

    proxy.send(&event).assert_replayed(200);
    proxy
        .send(&order)
        .assert_problem(409, "response-not-stored", "executed");
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn one_pasted_or_dropped_reference_selects_only_its_own_record() {
    let (upstream, redis) = (Upstream::payments(), RedisServer::start());
    let proxy = builder(&upstream, &redis).start();
    let lost = payment("order-1", "order-1");
    upstream.set_script(Script::on_request(|exchange| {
        exchange.respond(502, &[], b"")
    }));
    proxy.send(&lost).assert_marked(502, "unknown");
    let booked: Vec<_> = (2..=12).map(|number| format!("order-{number}")).collect();
    for order in &booked {
        let mut request = payment(order, order);
        if order == "order-2" {
            request = request.header("X-Request-Id", "order-1");
        }
        make_unknown(&proxy, &upstream, &request);
    }

    browse("singleReference", &proxy, "");

    proxy.send(&lost).assert_executed(201);
    for order in &booked {
        proxy
            .send(&payment(order, order))
            .assert_problem(409, "outcome-unknown", "unknown");
    }
    assert_eq!(upstream.executions_total(), 12);
}

#[test]
fn references_copied_over_plain_http_select_the_same_records() {
    let (upstream, redis) = (Upstream::payments(), RedisServer::start());
    let proxy = builder(&upstream, &redis).start();
    let references = ["order-2", "x,order-2", " order-2 ", "\"order-2\""];
    for (index, reference) in references.iter().enumerate() {
        make_unknown(&proxy, &upstream, &payment(&format!("k{index}"), reference));
    }
    make_unknown(&proxy, &upstream, &Req::pay("no-reference"));

    let address = proxy.admin_address().replace("127.0.0.1", "remote.test");
    browse_url(
        "copyReferences",
        &format!("http://{address}/ui"),
        ADMIN_TOKEN,
        &json!(references).to_string(),
    );
}

#[test]
fn every_search_counts_the_references_that_it_cannot_read() {
    let upstream = Upstream::payments();
    let proxy = proxy_with_replaced_keys(&Backend::Embedded, &upstream);

    browse("replacedKeys", &proxy, "");
}

/// Starts a proxy on which `order-1` is unknown, `order-2` is a server error and `order-3` is paid.
fn proxy_with_three_states(upstream: &Upstream, redis: &RedisServer) -> Proxy {
    let proxy = builder(upstream, redis)
        .set("admin", "read_token = 'for-support'")
        .set("admin", "show_responses = true")
        .start();

    for (order, status) in [("order-1", 502), ("order-2", 500), ("order-3", 201)] {
        upstream.set_script(Script::on_request(move |exchange| {
            exchange.execute();
            exchange.respond(status, &[], b"");
        }));
        assert_eq!(proxy.send(&payment(order, order)).status, status);
    }
    proxy
}

#[test]
fn read_token_is_offered_no_action() {
    let (upstream, redis) = (Upstream::payments(), RedisServer::start());
    let proxy = proxy_with_three_states(&upstream, &redis);

    browse("readToken", &proxy, "for-support");
}

#[test]
fn every_page_has_its_own_title_and_axe_finds_no_violation() {
    let (upstream, redis) = (Upstream::payments(), RedisServer::start());
    let proxy = proxy_with_three_states(&upstream, &redis);

    browse("accessibility", &proxy, "for-support");
}

#[test]
fn fields_have_enough_contrast_and_forced_colors_hide_nothing() {
    let (upstream, redis) = (Upstream::payments(), RedisServer::start());
    browse("colors", &proxy_with_three_states(&upstream, &redis), "");
}

#[test]
fn rare_failures_keep_their_colors_in_the_chart() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .route("name = 'trial'\npath = '/trial'\nmode = 'shadow'")
        .start();
    proxy.send(&Req::post("/trial").auth("a").key("k"));
    for number in 0..300 {
        let request = Req::pay(&number.to_string());
        proxy.send(&request).assert_executed(201);
    }

    make_unknown(&proxy, &upstream, &Req::pay("lost"));
    upstream.set_script(Script::on_request(|exchange| {
        exchange.respond(500, &[], b"")
    }));
    proxy.send(&Req::pay("failed")).assert_executed(500);

    browse("rareFailures", &proxy, "");
}

#[test]
fn answers_are_in_sight_at_200_percent_zoom() {
    let (upstream, redis) = (Upstream::payments(), RedisServer::start());
    let proxy = proxy_with_three_states(&upstream, &redis);

    browse("zoomedAnswers", &proxy, "");
}

#[test]
fn back_returns_from_a_record_to_the_search_with_its_rows() {
    let (upstream, redis) = (Upstream::payments(), RedisServer::start());
    browse("back", &proxy_with_three_states(&upstream, &redis), "");
}

#[test]
fn sign_in_and_the_empty_loading_and_error_states() {
    let (upstream, redis) = (Upstream::payments(), RedisServer::start());
    browse(
        "states",
        &builder(&upstream, &redis).start(),
        &redis.pid().to_string(),
    );
}

#[test]
fn markup_in_a_reference_is_text_and_the_keyboard_resolves_it() {
    let (upstream, redis) = (Upstream::payments(), RedisServer::start());
    let proxy = builder(&upstream, &redis).start();
    let markup = "\"><img src=x onerror=alert(1)><script>alert(2)</script>";
    let request = payment("k", markup).header("X-Request-Id", "request-7");
    make_unknown(&proxy, &upstream, &request);

    browse("markup", &proxy, markup);

    assert_eq!(
        proxy.send(&request).assert_replayed(201).json(),
        json!({ "id": 7 })
    );
    assert_eq!(upstream.executions("k"), 1);
}

on_stores!(
    [memory, embedded, postgres, redis],
    order_is_found_and_a_stored_500_is_cleared => find_orders_and_clear_errors
);

fn find_orders_and_clear_errors(backend: &Backend) {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        match exchange.request.operation().as_str() {
            "paid" => {
                let body = "<script>alert(1)</script><img src=x onerror=alert(2)>\n\
                    \x1b[2J\u{202e}paid";
                exchange.execute();
                exchange.respond(201, &[("Content-Type", "text/html")], body.as_bytes());
            }
            "committed" => {
                exchange.execute();
                exchange.respond(500, &[], b"");
            }
            "declined" => exchange.respond(402, &[], b""),
            _ => exchange.respond(500, &[], b""),
        }
    }));
    // The order ID is neither the first reference, nor the first in alphabetical order.
    let route = "name = 'create-payment'\npath = '/pay'\n\
        reference = ['key', 'json:/order_id', 'header:X-Channel']";
    let proxy = backend
        .proxy(&upstream)
        .set("admin", "show_responses = true")
        .route(route)
        .start();

    let paid = payment("paid", "order-1").header("X-Channel", "web");
    let rolled_back = payment("rolled-back", "order-2");
    let committed = payment("committed", "order-3");
    let declined = payment("declined", "order-4");
    proxy.send(&paid).assert_executed(201);
    proxy.send(&rolled_back).assert_executed(500);
    proxy.send(&committed).assert_executed(500);
    proxy.send(&declined).assert_executed(402);
    upstream.set_script(Script::pay());

    browse("support", &proxy, "");

    proxy.send(&paid).assert_replayed(201);
    proxy.send(&rolled_back).assert_executed(201);
    proxy
        .send(&committed)
        .assert_problem(409, "response-not-stored", "executed");
    proxy.send(&declined).assert_replayed(402);
    let executions = ["paid", "rolled-back", "committed", "declined"];
    assert_eq!(executions.map(|key| upstream.executions(key)), [1, 1, 1, 0]);
}

#[test]
fn scan_shows_its_first_matches_and_can_be_stopped() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).start();
    for key in ["k1", "k2", "k3"] {
        proxy.send(&Req::pay(key)).assert_executed(201);
    }

    browse("stoppedScan", &proxy, "");
}

#[test]
fn exact_match_is_the_first_row_among_thousands_of_partial_ones() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .defaults("reference = ['key', 'json:/order_id']")
        .start();
    let orders = (1..=4000)
        .map(|number| number.to_string())
        .chain(["5", "5", "5", "x", "y"].map(str::to_owned))
        .chain((1..=100).map(|number| format!("x-{number}")))
        .chain((1..=101).map(|number| format!("y-{number}")));
    for (number, order) in (1_u128..).zip(orders) {
        // The product has digits that look random, as those of a UUID do.
        let key = number.wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835);
        let request = payment(&format!("{key:032x}"), &order);
        proxy.send(&request).assert_executed(201);
    }

    browse("exactMatches", &proxy, "");
}

#[test]
fn search_with_over_a_thousand_exact_matches_can_be_continued() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .defaults("reference = ['json:/order_id']")
        .start();
    for number in 0..1200 {
        let request = payment(&format!("k{number}"), "shared");
        proxy.send(&request).assert_executed(201);
    }

    browse("manyExactMatches", &proxy, "");
}

#[test]
fn second_operator_cannot_overwrite_a_verdict() {
    let (upstream, redis) = (Upstream::payments(), RedisServer::start());
    let proxy = builder(&upstream, &redis).start();
    let request = payment("k", "order-1");
    make_unknown(&proxy, &upstream, &request);

    browse("twoOperators", &proxy, "");

    proxy
        .send(&request)
        .assert_problem(409, "response-not-stored", "executed");
    assert_eq!(upstream.executions("k"), 1);
}

/// Starts a proxy on which `order-1` is unknown for one caller, and paid for another.
pub(crate) fn proxy_with_shared_reference(upstream: &Upstream, redis: &RedisServer) -> Proxy {
    let proxy = builder(upstream, redis).start();
    proxy
        .send(&payment("k", "order-1").auth("other"))
        .assert_executed(201);
    make_unknown(&proxy, upstream, &payment("k", "order-1"));
    proxy
}

#[test]
fn response_for_a_shared_reference_must_be_forced() {
    let (upstream, redis) = (Upstream::payments(), RedisServer::start());
    let proxy = proxy_with_shared_reference(&upstream, &redis);

    browse("sharedReference", &proxy, "");

    proxy.send(&payment("k", "order-1")).assert_replayed(202);
}

#[test]
fn refusal_is_in_sight_and_has_the_focus_at_200_percent_zoom() {
    let (upstream, redis) = (Upstream::payments(), RedisServer::start());
    let proxy = proxy_with_shared_reference(&upstream, &redis);

    browse("zoomedRefusal", &proxy, "");
}

#[test]
fn failure_is_shown_after_the_operator_has_left_the_dialog_or_the_page() {
    let (upstream, redis) = (Upstream::payments(), RedisServer::start());
    let proxy = proxy_with_shared_reference(&upstream, &redis);

    browse("lateFailure", &proxy, "");
}

#[test]
fn overview_shows_traffic_and_shadow_findings() {
    let (upstream, redis) = (Upstream::payments(), RedisServer::start());
    let proxy = builder(&upstream, &redis)
        .route("name = \"create-refund\"\npath = \"/refund\"\nmode = \"shadow\"")
        .route("name = 'everything-else'\npath = '/{*rest}'\nmode = 'off'")
        .start();
    upstream.set_script(Script::on_request(|exchange| {
        exchange.respond(500, &[], b"")
    }));
    proxy
        .send(&payment("failed", "order-2"))
        .assert_executed(500);
    let lost = payment("lost", "order-1");
    make_unknown(&proxy, &upstream, &lost);
    proxy
        .send(&lost)
        .assert_problem(409, "outcome-unknown", "unknown");
    proxy
        .send(
            &Req::post("/refund")
                .auth("a")
                .header("X-Idempotency-Key", "k"),
        )
        .assert_unmarked(201);

    browse("overview", &proxy, &proxy.port().to_string());

    assert_eq!(upstream.executions_total(), 12);
}

#[test]
fn overview_shows_a_duplicate_and_an_unreachable_api_and_instance() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .defaults("unknown = 'retry'")
        .start();
    for token in ["old", "new"] {
        proxy
            .send(&Req::pay("twice").auth(token))
            .assert_executed(201);
    }
    upstream.stop();
    for _ in 0..5 {
        assert_eq!(proxy.send(&Req::pay("k")).status, 502);
    }

    browse("unreachable", &proxy, "");
}

#[test]
fn overview_shows_an_api_that_hangs_while_no_request_arrives() {
    let (upstream, latch) = (Upstream::payments(), Latch::new());
    let proxy = Proxy::builder(&upstream)
        .set("upstream", "health_uri = '/health'")
        .set("admin", "read_token = 'for-support'")
        .start();
    upstream.wait_requests(1);
    upstream.set_script(Script::on_request({
        let latch = latch.clone();
        move |_| latch.wait()
    }));

    browse("frozenApi", &proxy, "for-support");
    latch.open();
}

#[test]
fn incident_fits_the_first_screen_of_a_phone() {
    let (upstream, latch) = (Upstream::payments(), Latch::new());
    let proxy = Proxy::builder(&upstream)
        .set("upstream", "health_uri = '/health'")
        .set("upstream", "try_duration = '5m'")
        .start();
    upstream.set_script(Script::on_request({
        let latch = latch.clone();
        move |exchange| match exchange.request.target.as_str() {
            "/health" => exchange.respond(200, &[], b""),
            "/lost" => exchange.close(),
            _ => latch.wait(),
        }
    }));

    proxy
        .send(&Req::post("/lost").auth("a").key("lost"))
        .assert_problem(502, "outcome-unknown", "unknown");
    let begin = |number: usize| Req::pay(&number.to_string()).begin(proxy.address());
    let _hanging: Vec<_> = (0..8).map(begin).collect();
    latch.wait_for_waiters(8);

    upstream.set_script(Script::on_request(|exchange| {
        exchange.respond(503, &[], b"");
    }));
    proxy.wait_event("an upstream address is down");
    let _waiting = begin(8);
    proxy.wait_for_waiters(1);

    browse("incident", &proxy, "");
    latch.open();
}

#[test]
fn poll_keeps_the_selection_and_the_focus() {
    let (upstream, redis) = (Upstream::payments(), RedisServer::start());
    let proxy = builder(&upstream, &redis).start();
    make_unknown(&proxy, &upstream, &payment("k", "order-1"));

    browse("poll", &proxy, &proxy.port().to_string());

    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn badge_beside_a_uuid_has_one_line() {
    let (upstream, redis) = (Upstream::payments(), RedisServer::start());
    let proxy = builder(&upstream, &redis).start();
    let uuid = "8e03978e-40d5-43e8-bc93-6894a57f9324";
    make_unknown(&proxy, &upstream, &payment(uuid, uuid));

    browse("uuid", &proxy, "");
}

#[test]
fn demo_leaves_payments_to_resolve() {
    let stderr = CheckedStderr::new();
    let mut demo = tools::command(binary())
        .args(["demo", "--keep-running"])
        .stdout(Stdio::piped())
        .stderr(stderr.stdio())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(demo.stdout.take().unwrap()).lines();
    let mut value_after = |label| {
        lines
            .find_map(|line| Some(line.unwrap().trim().strip_prefix(label)?.trim().to_owned()))
            .unwrap()
    };
    let (url, token) = (value_after("Console"), value_after("Token"));

    // Stop the demo even if the scenario fails.
    let result = std::panic::catch_unwind(|| browse_url("demo", &url, &token, ""));
    rustix::process::kill_process(
        rustix::process::Pid::from_child(&demo),
        rustix::process::Signal::TERM,
    )
    .unwrap();
    assert!(demo.wait().unwrap().success());
    result.unwrap();
}
