//! The guides about webhooks, forms and other protocols.

use std::{thread, time::Duration};

use super::terminal::Terminal;
use crate::support::{
    client::Req,
    page::Page,
    proxy::Proxy,
    repo::read_repo_file,
    sync::Latch,
    upstream::{Script, Upstream},
};

/// The guides that add a route for a protocol. Each makes one payment.
const GUIDES: [&str; 2] = ["json-rpc", "soap"];

const EARLIER_PAYMENT: &str = r#"curl -si http://127.0.0.1:8080/api/payments \
    -H 'Authorization: Bearer alice' -H 'Idempotency-Key: earlier' -d '{"amount": 1}'"#;

#[test]
fn each_route_is_added_without_losing_earlier_records() {
    for guide in GUIDES {
        let mut terminal = Terminal::with_own_oncegate();
        terminal.expect(EARLIER_PAYMENT, "Idempotency-Status: executed");

        terminal.follow(&Page::guide(guide));

        terminal.expect(EARLIER_PAYMENT, "Idempotency-Status: replayed");
        terminal.expect_payments(2);
    }
}

#[test]
fn routes_of_all_protocols_fit_in_one_file() {
    let mut terminal = Terminal::with_own_oncegate();
    terminal.follow(&Page::guide("webhooks").section("Add a route"));

    for (earlier, guide) in GUIDES.into_iter().enumerate() {
        terminal.follow(&Page::guide(guide));
        terminal.expect_payments(earlier + 1);
    }
}

#[test]
fn mutation_runs_once_after_the_trial_of_its_probe() {
    let mut terminal = Terminal::with_own_api();
    terminal.follow(&Page::guide("graphql"));
    terminal.expect_payments(2);
}

#[test]
fn graphql_routes_are_added_to_a_running_file_without_losing_its_records() {
    let mut terminal = Terminal::with_own_oncegate();
    terminal.expect(EARLIER_PAYMENT, "Idempotency-Status: executed");

    let example = read_repo_file("docs/examples/graphql.toml");
    let mut sections = example.split("[[route]]");
    let (_, defaults) = sections
        .next()
        .and_then(|head| head.split_once("mode = \"off\""))
        .unwrap();
    let routes = String::from_iter(sections.map(|route| format!("[[route]]{route}{defaults}")));

    let own = terminal.file("oncegate.toml");
    let merged = own.replacen("\n[[route]]", &format!("\n{routes}\n[[route]]"), 1);
    terminal.write("oncegate.toml", &merged);

    let guide = Page::guide("graphql");
    terminal.follow(
        &guide
            .section("Compare the probe's replay with a real response")
            .replace("pay_1", "pay_…"),
    );
    terminal.run("oncegate reload --accept-config-change");
    terminal.follow(
        &guide
            .section("Check that it works")
            .replace("pay_2", "pay_…"),
    );

    terminal.expect(EARLIER_PAYMENT, "Idempotency-Status: replayed");
    terminal.expect_payments(3);
}

#[test]
fn webhook_runs_once_unless_it_is_released() {
    let guide = Page::guide("webhooks");
    let check = guide.section("Check that it works");
    let [forgery, report] = &check.blocks().collect::<Vec<_>>()[..] else {
        panic!("the check should have two blocks");
    };
    let mut terminal = Terminal::with_own_oncegate();
    terminal.expect(EARLIER_PAYMENT, "Idempotency-Status: executed");

    terminal.follow(&guide.section("Add a route"));
    terminal.follow_block(forgery);
    terminal.cause("A redelivered webhook");
    terminal.follow_block(report);
    terminal.expect(EARLIER_PAYMENT, "Idempotency-Status: replayed");
    terminal.expect_payments(2);

    // The example API loses events while this file exists.
    terminal.expect("touch broken; deliver evt_2", "HTTP/1.1 202 Accepted");
    terminal.expect("rm broken; deliver evt_2", "Idempotency-Status: replayed");
    terminal.expect_payments(2);

    terminal.follow(
        &guide
            .section("Handle an event again")
            .replace("evt_1", "evt_2"),
    );
    terminal.expect("deliver evt_2", "Idempotency-Status: executed");
    terminal.expect_payments(3);
}

#[test]
fn new_key_source_keeps_earlier_records() {
    let mut terminal = Terminal::with_own_oncegate();
    terminal.expect(EARLIER_PAYMENT, "Idempotency-Status: executed");

    terminal.follow(&Page::guide("key-sources"));

    terminal.expect(EARLIER_PAYMENT, "Idempotency-Status: replayed");
    terminal.expect_payments(2);
}

#[test]
fn form_orders_once_after_its_trial() {
    let mut terminal = Terminal::with_own_api();
    terminal.follow(&Page::guide("html-forms").without("Protect for a minute"));
    terminal.expect_payments(3);

    terminal.run("order bob 'lamp&email=bob%40example.com'");
    terminal.expect("oncegate keys list", "…bob@example.com…");
}

/// A sender such as MLflow retries after 30 seconds, but never after a 409. If the handler fails
/// after 45 seconds, the event is lost unless the retry has waited for that failure.
#[test]
fn other_senders_retry_waits_for_a_slow_failure_and_runs() {
    let failure = Latch::new();
    let script_failure = failure.clone();
    let handler = Upstream::start(Script::on_request(move |exchange| {
        script_failure.wait();
        exchange.respond(500, &[], b"failed");
    }));

    let file = read_repo_file("docs/examples/webhooks.toml");
    let mut routes = file.split("[[route]]");
    let route = routes.find(|route| route.contains(r#"name = "other-webhooks""#));
    let proxy = Proxy::builder(&handler).route(route.unwrap()).start();
    let delivery = Req::post("/webhooks/other")
        .header("X-Event-Id", "1")
        .header("X-Event-Type", "created");

    let mut first = delivery.begin(proxy.address());
    failure.wait_for_waiters(1);
    handler.set_script(Script::pay());
    let mut retry = delivery.begin(proxy.address());
    proxy.wait_for_waiters(1);

    // The time itself is under test, because the default `wait_timeout` is 10 seconds.
    thread::sleep(Duration::from_secs(15));
    failure.open();

    first.response().assert_released(500);
    retry.response().assert_executed(201);
    proxy.send(&delivery).assert_replayed(201);
    assert_eq!(handler.executions_total(), 1);
}
