//! Which refusals `postOnce` and `pay.sh` retry, and what that means for an API that refuses after
//! it has charged.

use serde_json::json;

use crate::{
    clients::{Client, curl_script, post_once},
    server::Server,
    support::{
        client::Req,
        fault_relay::FaultRelay,
        page::Page,
        port::ReservedPort,
        proxy::{Proxy, ProxyBuilder},
        upstream::{Script, Upstream},
    },
    tools,
};

/// `postOnce` or `pay.sh`.
struct PrintedClient {
    process: Client,
    recipe: String,
    max_attempts: usize,
    /// What the result contains if the outcome is unknown.
    unknown: &'static str,
}

impl PrintedClient {
    fn all() -> [Self; 3] {
        [
            Self {
                process: Client::node("Node.js"),
                recipe: post_once(),
                max_attempts: 8,
                unknown: "Error: outcome unknown",
            },
            Self::script("curl"),
            Self::script("curl in a strict shell"),
        ]
    }

    fn script(driver: &str) -> Self {
        Self {
            process: Client::python(driver),
            recipe: curl_script(),
            max_attempts: 7,
            unknown: ", unknown",
        }
    }

    /// Always uses the same key.
    fn pay(&self, url: &str) -> String {
        self.process.pay(&json!({
            "url": url, "token": "a", "key": "k", "amount": 1, "recipe": self.recipe
        }))
    }

    /// Pays at a server that gives these `answers`, and then repeats the last. Returns the result
    /// and the number of attempts.
    ///
    /// An answer is `lost`, `silent`, or a status with an optional `Idempotency-Status`.
    fn pay_with_answers(&self, answers: &[&'static str]) -> (String, usize) {
        let answers = answers.to_vec();
        let server = Upstream::start(Script::on_request(move |exchange| {
            let attempt = exchange.execute();
            let mut words = answers[attempt.min(answers.len()) - 1].split(' ');
            let status = match words.next().unwrap() {
                "lost" => return exchange.close(),
                // This returns when the client closes the connection.
                "silent" => return drop(exchange.read_some()),
                status => status.parse().unwrap(),
            };

            // HTTP/2 has only lower-case names.
            let header = words.next().map(|mark| ("idempotency-status", mark));
            let body = br#"{"id": "pay_1", "error": {"code": "denied"}}"#;
            exchange.respond(status, header.as_slice(), body);
        }));

        let result = self.pay(&server.url());
        (result, server.executions_total())
    }
}

#[test]
fn failures_that_are_safe_to_repeat_are_retried() {
    for client in PrintedClient::all() {
        for failure in [
            "lost",
            "408",
            "429",
            "502",
            "503",
            "504",
            "429 not-executed",
            "502 not-executed",
            "503 not-executed",
            "503 released",
            "409 in-progress",
            "502 unknown",
            "200 unknown",
        ] {
            let (result, attempts) = client.pay_with_answers(&[failure, "201 executed"]);
            assert_eq!((&*result, attempts), ("pay_1", 2), "{failure}");
        }
    }
}

#[test]
fn final_failures_are_returned() {
    for client in PrintedClient::all() {
        for answers in [
            &["401 released"][..],
            &["404 released"],
            &["409 released"],
            &["429 released"],
            &["502 released"],
            &["521 released"],
            &["500 executed"],
            &["500 unrecorded"],
            &["503 unprotected"],
            &["422 mismatch"],
            &["410 cancelled"],
            &["503 not-executed", "401 released"],
            &["lost", "402 replayed"],
        ] {
            let (result, attempts) = client.pay_with_answers(answers);
            assert!(result.ends_with(" denied"), "{answers:?}: {result}");
            assert_eq!(attempts, answers.len(), "{answers:?}");
        }
    }
}

#[test]
fn refusal_after_an_attempt_that_may_have_executed_is_an_unknown_outcome() {
    for client in PrintedClient::all() {
        for (answers, expected_attempts) in [
            (["lost", "401 not-executed"], client.max_attempts),
            (["409 in-progress", "403"], client.max_attempts),
            (["500", "401 released"], 2),
            (["lost", "200 released"], 2),
        ] {
            let (result, attempts) = client.pay_with_answers(&answers);
            assert!(result.ends_with(client.unknown), "{answers:?}: {result}");
            assert!(!result.starts_with("pay_"), "{answers:?}: {result}");
            assert_eq!(attempts, expected_attempts, "{answers:?}");
        }
    }
}

#[test]
fn script_tries_once_after_its_edit_for_shadow_mode() {
    let mut script = PrintedClient::script("curl");
    script.recipe = script.recipe.replace("0 1 2 4 8 16 30", "0");

    let (result, attempts) = script.pay_with_answers(&["lost"]);

    assert_eq!((&*result, attempts), ("exit 52 no JSON, unknown", 1));
}

#[test]
fn success_in_shadow_mode_is_returned() {
    for client in PrintedClient::all() {
        let (result, attempts) = client.pay_with_answers(&["201"]);

        assert_eq!((&*result, attempts), ("pay_1", 1));
    }
}

#[test]
fn script_retries_after_a_silent_server() {
    let mut script = PrintedClient::script("curl");
    script.recipe = script.recipe.replace("--max-time 30 ", "--max-time 5 ");

    let (result, attempts) = script.pay_with_answers(&["silent", "201 replayed"]);

    assert_eq!((&*result, attempts), ("pay_1", 2));
}

/// Returns the first block of a section of the guarantee's page.
fn printed(title: &str) -> String {
    let section = Page::read("docs/guarantee.md").section(title);
    section.blocks().next().unwrap().text.to_owned()
}

fn faulty_handler() -> String {
    printed("Errors that follow a change")
}

/// Express behind oncegate, with a mail vendor that refuses every receipt.
struct Checkout {
    proxy: Proxy,
    network: FaultRelay,
    _express: Server,
    _port: ReservedPort,
}

impl Checkout {
    fn start(vendor_status: u16, handler: &str, settings: &str) -> Self {
        let port = ReservedPort::new();
        let mut node = tools::node("express/receipts.js");
        node.arg(port.address.port().to_string())
            .arg(vendor_status.to_string())
            .arg(handler);
        let express = Server::start(&mut node, port.address);

        let proxy = ProxyBuilder::new(&format!("http://{}", port.address))
            .route(&format!("name = 'pay'\npath = '/payments'\n{settings}"))
            .start();
        Self {
            network: FaultRelay::start(proxy.address().clone()),
            proxy,
            _express: express,
            _port: port,
        }
    }

    fn url(&self) -> String {
        format!("http://{}", self.network.address())
    }

    fn charges(&self) -> u32 {
        self.proxy
            .send(&Req::get("/charges"))
            .text()
            .parse()
            .unwrap()
    }
}

#[test]
fn uncaught_error_of_a_vendor_charges_once_for_each_call() {
    for client in PrintedClient::all() {
        for status in [429, 521] {
            let checkout = Checkout::start(status, &faulty_handler(), "");

            for calls in 1..=2 {
                let result = client.pay(&checkout.url());
                assert!(result.ends_with(" no JSON"), "{result}");
                assert_eq!(checkout.charges(), calls, "{status}");
            }
        }
    }
}

#[test]
fn lost_refusal_charges_once_more_and_is_an_unknown_outcome() {
    for client in PrintedClient::all() {
        let checkout = Checkout::start(429, &faulty_handler(), "");
        checkout.network.lose_reply_to(b"POST /");

        let result = client.pay(&checkout.url());

        assert!(result.ends_with(client.unknown), "{result}");
        assert_eq!(checkout.charges(), 2);
    }
}

#[test]
fn each_printed_remedy_charges_once_for_two_calls() {
    let catching = printed("Catch the error in the handler");
    let optional = catching.replace("return ", "// ");
    let storing = printed("Store the refusals");

    for client in PrintedClient::all() {
        for (status, handler, settings, expected) in [
            (429, &catching, "", " receipt_failed"),
            (429, &optional, "", "pay_1"),
            (429, &faulty_handler(), &storing, " no JSON"),
            (521, &faulty_handler(), &storing, client.unknown),
        ] {
            let checkout = Checkout::start(status, handler, settings);

            for _ in 0..2 {
                let result = client.pay(&checkout.url());
                assert!(result.ends_with(expected), "{result}");
                assert_eq!(checkout.charges(), 1, "{result}");
            }
        }
    }
}

#[test]
fn printed_list_keeps_a_relayed_503_unknown() {
    let section = Page::read("docs/guarantee.md").section("Store the refusals");
    let own_list = r#"[408, 503, "520-526"]"#;
    assert!(section.text.contains(own_list));
    let settings = printed("Store the refusals").replace(r#"[408, "520-526"]"#, own_list);

    let api = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        exchange.respond(503, &[("Idempotency-Status", "not-executed")], b"");
    }));
    let proxy = Proxy::builder(&api)
        .defaults("outcome.unknown = [503]")
        .route(&format!("name = 'pay'\npath = '/payments'\n{settings}"))
        .start();

    let script = PrintedClient::script("curl");
    let result = script.pay(&format!("http://{}", proxy.address().tcp()));

    assert!(result.ends_with(script.unknown), "{result}");
    assert_eq!(api.executions_total(), 1);
}
