//! The report says which party has trouble: the clients, oncegate, the store or the API.

use serde_json::{Value, json};

use crate::support::{
    client::{Req, parallel},
    proxy::{Proxy, ProxyBuilder},
    report::{fetch, report, route, wait_for_recent, wait_for_troubles},
    shadow::send_and_count,
    upstream::{Script, Upstream},
};

const ROUTES: [&str; 3] = ["pay", "refund", "payout"];

/// Answers the lookup of the caller with `lookup`, and executes each POST with `post`.
fn answering(lookup: u16, post: u16) -> Script {
    Script::on_request(move |exchange| match exchange.request.target.as_str() {
        "/health" => exchange.respond(200, &[], b""),
        "/me" => exchange.respond(lookup, &[], br#"{"id":1}"#),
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
        .defaults("forward_auth = { request = 'GET /me', identity = 'json:/id' }");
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

fn first_detail(summary: &Value) -> &str {
    summary["troubles"][0]["details"][0].as_str().unwrap()
}

#[test]
fn parties_without_trouble_show_facts_while_cards_are_declined() {
    let upstream = Upstream::start(answering(200, 402));
    let proxy = shop(&upstream).start();
    parallel(6, |number| proxy.send(&Req::pay(&number.to_string())));
    wait_for_recent(&proxy, "pay", &["6 402 executed"]);

    let parties = &wait_for_troubles(&proxy, &[])["parties"];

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

    let summary = wait_for_troubles(&proxy, &["problem 15 API: answers 500 to the lookup"]);
    assert_eq!(summary["present"], json!([]));

    let output = proxy.report(&["--check"]);
    let line = "\n  ✗ API: answers 500 to the lookup (15 requests on 3 routes were not executed, ";
    assert!(output.stdout.contains(line), "{output:?}");
    assert!(output.stderr.contains("found: requests-failing"));
    assert_eq!((output.code, upstream.executions_total()), (1, 0));
}

#[test]
fn stored_500_is_the_apis_until_it_recovers_and_its_replay_is_not_counted() {
    let upstream = Upstream::start(answering(200, 500));
    let proxy = shop(&upstream).start();

    proxy.send(&post("pay")).assert_executed(500);
    proxy.send(&post("pay")).assert_replayed(500);
    wait_for_recent(&proxy, "pay", &["1 500 executed", "1 500 replayed"]);

    let summary = wait_for_troubles(
        &proxy,
        &["problem 1 API: answers 500, and these are stored"],
    );
    assert_eq!(summary["repeats"]["count"], 0);
    proxy.expect_no_problem();

    upstream.set_script(answering(200, 201));
    proxy.send(&Req::pay("later")).assert_executed(201);
    wait_for_troubles(&proxy, &["note 1 API: answered 500, and these are stored"]);
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn outage_that_has_ended_is_a_note_in_the_past_tense() {
    let upstream = Upstream::start(answering(200, 201));
    let proxy = shop(&upstream).start();

    upstream.stop();
    for name in ROUTES.repeat(5) {
        assert_eq!(proxy.send(&post(name)).status, 503);
    }
    wait_for_troubles(&proxy, &["problem 15 API: unreachable"]);

    upstream.restart();
    proxy.send(&post("pay")).assert_executed(201);

    let summary = wait_for_troubles(&proxy, &["note 15 API: was unreachable"]);
    assert!(first_detail(&summary).ends_with(" ago"), "{summary}");
    assert_eq!(summary["present"], json!([]));
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn outage_that_no_request_has_met_is_still_a_note() {
    let upstream = Upstream::start(answering(200, 201));
    let proxy = shop(&upstream)
        .set("upstream", "health_uri = '/health'")
        .start();
    proxy.send(&post("pay")).assert_executed(201);

    upstream.stop();
    wait_for_troubles(&proxy, &["problem 0 API: unreachable"]);
    upstream.restart();

    let summary = wait_for_troubles(&proxy, &["note 0 API: was unreachable"]);
    assert!(first_detail(&summary).ends_with(" ago"), "{summary}");
}

#[test]
fn hang_stays_the_apis_when_its_connections_are_used_up() {
    let (upstream, latch) = Upstream::with_latch();
    let proxy = Proxy::builder(&upstream)
        .set("upstream", "max_connections = 2")
        .start();
    let _hanging = ["a", "b"].map(|key| Req::pay(key).begin(proxy.address()));
    latch.wait_for_waiters(2);

    let summary = wait_for_troubles(&proxy, &["warning 0 API: slow to answer"]);
    assert!(first_detail(&summary).starts_with("2 requests are running at the API, the oldest"));
    assert!(report(&proxy, &[]).contains("started: 2 still running; "));

    assert_eq!(proxy.send(&Req::pay("c")).problem_type(), "overloaded");
    let summary = wait_for_troubles(&proxy, &["problem 1 API: slow to answer"]);
    let details = &summary["troubles"][0]["details"];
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
    wait_for_troubles(&proxy, &[]);

    proxy.send(&without_key);
    wait_for_troubles(
        &proxy,
        &["warning 5 Clients: requests without a key are refused"],
    );
    proxy.expect_no_problem();
    assert_eq!(upstream.executions_total(), 0);
}

#[test]
fn key_on_a_path_without_a_route_is_a_warning_while_a_route_is_unused() {
    let upstream = Upstream::start(answering(200, 201));
    let proxy = shop(&upstream).start();
    let trouble = "2 oncegate: requests had a key, and no route protects their path";

    // Neither a GET nor a path whose own route is off needs protection.
    proxy.send(&Req::get("/me").key("k"));
    for path in ["login", "refund", "payout", "api/pay", "api/pay"] {
        assert_eq!(proxy.send(&post(path)).status, 201);
    }

    wait_for_troubles(&proxy, &[&format!("warning {trouble}")]);
    let text = report(&proxy, &["--check"]);
    assert!(text.contains("`log.path = true`"), "{text}");
    assert!(text.contains("\npay (enforce)\n  this route has had no request\n"));

    proxy.send(&post("pay")).assert_executed(201);
    wait_for_troubles(&proxy, &[&format!("note {trouble}")]);
    assert_eq!(upstream.executions_total(), 6);
}

#[test]
fn key_on_a_path_without_a_route_is_past_once_a_reload_has_stopped_it() {
    let upstream = Upstream::start(answering(200, 201));
    let config = shop(&upstream);
    let proxy = config.start();
    let trouble = "1 oncegate: requests had a key, and no route";

    proxy.send(&post("api/pay"));
    wait_for_troubles(&proxy, &[&format!("warning {trouble} protects their path")]);

    let corrected = config.route("name = 'api'\npath = '/api/pay'");
    proxy.reload(&corrected).unwrap();
    proxy.send(&post("api/pay")).assert_executed(201);

    wait_for_troubles(&proxy, &[&format!("note {trouble} protected their path")]);
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn shadow_mode_names_the_cause_of_what_it_cannot_evaluate() {
    for (status, trouble) in [
        (301, "warning 1 oncegate: the configured lookup gets a 301"),
        (404, "warning 1 oncegate: the configured lookup gets a 404"),
        (500, "warning 1 API: answers 500 to the lookup"),
    ] {
        let upstream = Upstream::start(answering(status, 201));
        let proxy = shop(&upstream).defaults("mode = 'shadow'").start();

        send_and_count(&proxy, &post("pay"));

        let summary = wait_for_troubles(&proxy, &[trouble]);
        assert!(first_detail(&summary).contains("not evaluated in shadow mode"));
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
