//! When the client guide's `submitOrder` replaces an order's key, and when it must not.

use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::{Value, json};

use crate::{
    clients::Client,
    support::{
        client::Req,
        proxy::Proxy,
        repo::read_repo_file,
        upstream::{Exchange, Script, Upstream},
    },
};

const FIRST_KEY: &str = "first-key";

fn example_code() -> String {
    read_repo_file("docs/examples/browser/post-once.js")
        + &read_repo_file("docs/examples/browser/submit-order.js")
}

/// A customer with one order.
struct Customer {
    client: Client,
    url: String,
}

impl Customer {
    fn new(url: String) -> Self {
        let client = Client::node("order");
        Self { client, url }
    }

    fn of(proxy: &Proxy) -> Self {
        Self::new(format!("http://127.0.0.1:{}", proxy.port()))
    }

    fn pay(&self, card: &str) -> String {
        self.submit(json!({ "card": card }))
    }

    fn pay_and_lose_the_response(&self, card: &str) {
        let result = self.submit(json!({ "card": card, "isLost": true }));
        assert_eq!(result, "outcome unknown, new keys: 0");
    }

    fn submit(&self, mut call: Value) -> String {
        call["url"] = json!(self.url);
        call["key"] = json!(FIRST_KEY);
        if call["recipe"].is_null() {
            call["recipe"] = json!(example_code());
        }
        self.client.pay(&call)
    }
}

fn refuse(exchange: &mut Exchange<'_>, status: u16, code: &str) {
    exchange.respond(status, &[], json!({ "code": code }).to_string().as_bytes());
}

/// Starts an API that charges the card `valid`, and answers any other with the error that it names.
fn start_api() -> Upstream {
    Upstream::start(Script::on_request(|exchange| {
        let order: Value = serde_json::from_slice(&exchange.request.body.bytes).unwrap();
        match order["card"].as_str().unwrap() {
            "valid" => exchange.pay(),
            code @ "mistyped" => refuse(exchange, 422, code),
            code @ "declined" => refuse(exchange, 402, code),
            code @ "already_paid" => refuse(exchange, 400, code),
            code @ "forbidden" => refuse(exchange, 403, code),
            code => refuse(exchange, 500, code),
        }
    }))
}

#[test]
fn corrected_order_is_paid_once() {
    let api = start_api();
    let proxy = Proxy::builder(&api).start();
    let customer = Customer::of(&proxy);

    assert_eq!(
        customer.pay("mistyped"),
        "422 executed for mistyped, new keys: 1"
    );
    assert_eq!(customer.pay("valid"), "201 executed for valid, new keys: 0");
    assert_eq!(customer.pay("valid"), "201 replayed for valid, new keys: 0");
    assert_eq!(api.executions_total(), 1);
}

#[test]
fn same_card_is_charged_after_a_decline_whose_response_was_lost() {
    let has_funds = AtomicBool::new(false);
    let api = Upstream::start(Script::on_request(move |exchange| {
        let had_funds = has_funds.swap(true, Ordering::SeqCst);
        if had_funds {
            exchange.pay();
        } else {
            refuse(exchange, 402, "declined");
        }
    }));
    let proxy = Proxy::builder(&api).start();
    let customer = Customer::of(&proxy);

    customer.pay_and_lose_the_response("debit");
    assert_eq!(customer.pay("debit"), "402 replayed for debit, new keys: 1");
    assert_eq!(customer.pay("debit"), "201 executed for debit, new keys: 0");
    assert_eq!(api.executions_total(), 1);
}

#[test]
fn double_click_on_a_declined_card_makes_one_new_key() {
    let api = start_api();
    let proxy = Proxy::builder(&api).defaults("in_flight = 'wait'").start();

    let result = Customer::of(&proxy).submit(json!({ "card": "declined", "clicks": 2 }));

    assert!(result.ends_with("for declined, new keys: 1"), "{result}");
    assert_eq!(api.requests().len(), 1);
}

#[test]
fn two_devices_that_get_the_same_refusal_pay_once() {
    let api = start_api();
    let proxy = Proxy::builder(&api).start();
    let customer = Customer::of(&proxy);

    for (device, card, expected) in [
        (1, "declined", "402 executed for declined, new keys: 1"),
        (1, "valid", "201 executed for valid, new keys: 0"),
        (2, "declined", "402 replayed for declined, new keys: 1"),
        (2, "valid", "201 replayed for valid, new keys: 0"),
    ] {
        assert_eq!(
            customer.submit(json!({ "device": device, "card": card })),
            expected
        );
    }
    assert_eq!(api.executions_total(), 1);
}

/// Runs random checkouts in two tabs, and returns the kinds of fault that they had.
fn faults_in_two_tabs(api: &Upstream, mut call: Value) -> String {
    let proxy = Proxy::builder(api).start();
    call["url"] = json!(format!("http://127.0.0.1:{}", proxy.port()));

    Client::node("two tabs").pay(&call)
}

#[test]
fn random_checkouts_in_two_tabs_are_each_paid_once() {
    let api = start_api();

    let faults = faults_in_two_tabs(&api, json!({ "recipe": example_code(), "orders": 150 }));

    assert_eq!(faults, "no fault");
    assert_eq!(api.executions_total(), 150);
}

#[test]
fn random_checkouts_expose_tabs_with_their_own_copies_and_random_keys() {
    let recipe = example_code().replace("`r-${key}`", "`r-${Math.random()}`");
    let call = json!({ "recipe": recipe, "orders": 100, "usesCopies": true });

    let faults = faults_in_two_tabs(&start_api(), call);

    assert_eq!(faults, "paid twice, refused although paid, stuck");
}

#[test]
fn late_click_is_not_sent_with_the_key_of_the_next_order() {
    let api = start_api();
    let proxy = Proxy::builder(&api).start();
    let customer = Customer::of(&proxy);
    customer.pay("valid");

    let result = customer.submit(json!({ "card": "another", "nextKey": "second-key" }));

    assert_eq!(result, "422 mismatch for another, new keys: 0");
    assert_eq!(api.requests().len(), 1);
}

#[test]
fn form_that_another_tab_stores_during_the_search_is_found() {
    let api = start_api();
    let proxy = Proxy::builder(&api).start();
    let customer = Customer::of(&proxy);
    customer.submit(json!({ "device": 2, "card": "valid" }));

    let result = customer.submit(json!({ "card": "another", "lateCard": "valid" }));

    assert_eq!(result, "201 replayed for valid, new keys: 0");
    assert_eq!(api.requests().len(), 1);
}

#[test]
fn edited_form_gets_the_result_of_the_lost_response() {
    for (first_card, expected) in [
        ("valid", "201 replayed for valid, new keys: 0"),
        ("declined", "402 replayed for declined, new keys: 1"),
    ] {
        let api = start_api();
        let proxy = Proxy::builder(&api).start();
        let customer = Customer::of(&proxy);

        customer.pay_and_lose_the_response(first_card);

        assert_eq!(customer.pay("another"), expected);
        assert_eq!(api.requests().len(), 1);
    }
}

#[test]
fn key_is_kept_after_an_error_of_the_api_that_proves_nothing() {
    let api = start_api();

    for (card, answer) in [
        ("forbidden", "403 released"),
        ("already_paid", "400 executed"),
        ("crash", "500 executed"),
    ] {
        let proxy = Proxy::builder(&api).start();
        let result = Customer::of(&proxy).pay(card);
        assert_eq!(result, format!("{answer} for {card}, new keys: 0"));
    }

    let without_oncegate = Customer::new(api.url()).pay("declined");
    assert_eq!(without_oncegate, "402 null for declined, new keys: 0");
}

#[test]
fn key_is_kept_after_not_executed() {
    let api = start_api();
    let proxy = Proxy::builder(&api).defaults("key.max_length = 4").start();

    let result = Customer::of(&proxy).pay("valid");

    assert_eq!(result, "400 not-executed for valid, new keys: 0");
}

#[test]
fn key_is_kept_after_key_reused() {
    let api = start_api();
    let proxy = Proxy::builder(&api).start();
    let from_another_device = Req::post("/payments")
        .auth("alice")
        .key(FIRST_KEY)
        .body(r#"{"card": "valid"}"#);
    proxy.send(&from_another_device).assert_executed(201);

    let result = Customer::of(&proxy).pay("another");

    assert_eq!(result, "422 mismatch for another, new keys: 0");
    assert_eq!(api.requests().len(), 1);
}

#[test]
fn key_is_kept_after_response_not_stored() {
    let api = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        exchange.respond(201, &[], &[b' '; 2048]);
    }));
    let proxy = Proxy::builder(&api)
        .defaults("max_response_body = '1KiB'")
        .start();
    let customer = Customer::of(&proxy);

    customer.pay_and_lose_the_response("valid");

    assert_eq!(customer.pay("valid"), "409 executed for valid, new keys: 0");
    assert_eq!(api.executions_total(), 1);
}

#[test]
fn charge_that_ends_in_500_is_made_once_at_each_step_of_the_rollout() {
    let without_retries = example_code().replace("attempts = 8", "attempts = 1");

    for (mode, recipe, expected) in [
        (
            "mode = 'shadow'",
            without_retries,
            "outcome unknown, new keys: 0",
        ),
        (
            "mode = 'enforce'",
            example_code(),
            "500 executed for valid, new keys: 0",
        ),
    ] {
        let api = Upstream::start(Script::on_request(|exchange| {
            exchange.execute();
            refuse(exchange, 500, "crash");
        }));
        let proxy = Proxy::builder(&api).defaults(mode).start();

        let result = Customer::of(&proxy).submit(json!({ "card": "valid", "recipe": recipe }));

        assert_eq!(result, expected);
        assert_eq!(api.executions_total(), 1);
    }
}
