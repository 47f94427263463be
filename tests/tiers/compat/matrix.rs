//! Runs every client through the same faults, and compares the results with the table in
//! `clients/results.md`.

use std::{
    process::Command,
    sync::atomic::{AtomicUsize, Ordering},
};

use serde_json::{Value, json};

use crate::{
    clients::{Client, curl_script, post_once, web_page},
    shop::Shop,
    support::{
        drill::Drill,
        fault_relay::FaultRelay,
        proxy::{Proxy, ProxyBuilder},
        repo::{code_blocks, read_repo_file},
        upstream::{Script, Upstream},
    },
};

const REFERENCE: &str = "docs/reference/clients.md";
const RESULTS: &str = "tests/tiers/compat/clients/results.md";

/// A proxy, and the unreliable network between it and the client.
struct Endpoint {
    proxy: Proxy,
    network: FaultRelay,
    /// The client's input for a payment with a generated key.
    call: Value,
}

impl Endpoint {
    fn start(config: &ProxyBuilder, mut call: Value) -> Self {
        let proxy = config.start();
        let network = FaultRelay::start(proxy.address().clone());
        call["url"] = json!(format!("http://{}", network.address()));
        Self {
            proxy,
            network,
            call,
        }
    }

    fn keyed_call(&self, key: &str, amount: u32) -> Value {
        let mut call = self.call.clone();
        (call["key"], call["amount"]) = (json!(key), json!(amount));
        call
    }

    fn has_waiter(&self) -> bool {
        let metrics = self.proxy.admin_get("/metrics").text();
        let series = metrics
            .lines()
            .filter(|line| line.starts_with("oncegate_waiters{"));
        series
            .map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap())
            .any(|waiters| waiters > 0.0)
    }

    fn lost_response(&self, client: &Client) -> String {
        self.network.lose_reply_to(b"POST /");
        let result = client.pay(&self.call);
        assert_eq!(self.network.lost_replies(), 1);
        result
    }

    /// Pays through a drill, which must pass if and only if the client gets its payment.
    fn drill(&self, client: &Client) -> String {
        let mut drill = Drill::start(self.proxy.address(), 1, &[]);
        let mut call = self.call.clone();
        call["url"] = json!(drill.url);

        let result = client.pay(&call);
        if result.starts_with("pay_") {
            drill.expect_pass();
        } else {
            drill.ctrl_c().expect_failures(&["not-replayed"]);
        }
        result
    }

    /// Pays through a drill with `--fault unknown`, which must pass.
    fn unknown_drill(&self, client: &Client) -> String {
        let mut drill = Drill::start_unknown(self.proxy.address());
        let mut call = self.call.clone();
        call["url"] = json!(drill.url);

        let result = client.pay(&call);
        let exit_code = u8::from(!result.starts_with("pay_"));
        drill.end_command(exit_code).expect_failures(&[]);
        result
    }

    /// Breaks the client's connection during the payment, which then continues until the retry
    /// waits or gives up.
    fn duplicate_in_flight(&self, client: &Client, shop: &Shop) -> String {
        let (before, mut result) = (shop.executions(), None);
        shop.while_slow(|| {
            client.begin(&self.call);
            self.proxy
                .wait_until("the payment is running", || shop.executions() > before);
            self.network.close_connections();
            self.proxy.wait_until("the client waits or gives up", || {
                result = client.try_result();
                result.is_some() || self.has_waiter()
            });
        });
        result.unwrap_or_else(|| client.result())
    }

    fn changed_body(&self, client: &Client) -> String {
        let first = client.pay(&self.keyed_call("changed", 1));
        assert!(first.starts_with("pay_"), "{first}");
        client.pay(&self.keyed_call("changed", 2))
    }
}

/// Checks the execution count of `scenario`, and formats the caller's result as a table cell.
fn cell(shop: &Shop, executions: u64, scenario: impl FnOnce() -> String) -> String {
    let before = shop.executions();
    let result = scenario();
    assert_eq!(shop.executions() - before, executions, "{result}");
    if result == format!("pay_{}", before + 1) {
        "success".to_owned()
    } else {
        format!("`{result}`")
    }
}

/// Checks the table row named `name`. `settings` are the documented lines of `[defaults]` that the
/// client needs.
fn check_row(name: &str, client: &Client, settings: &[&str], recipe: &str) {
    let documentation = read_repo_file(REFERENCE) + &read_repo_file(RESULTS);
    let (mut shop, page) = (Shop::start(), web_page());
    let mut config = shop
        .proxy()
        .set("cors", &format!("allow_origins = [{:?}]", page.url()));
    for setting in settings {
        assert!(
            documentation.contains(setting),
            "{REFERENCE} does not mention {setting}"
        );
        config = config.defaults(setting);
    }
    let call = json!({
        "amount": 1, "token": shop.log_in("alice")["access"], "origin": page.url(), "recipe": recipe
    });
    config = config.defaults("wait_timeout = \"30s\"");
    let rejecting = Endpoint::start(&config, call.clone());
    let waiting = Endpoint::start(&config.defaults("in_flight = \"wait\""), call);

    let mut cells = vec![
        cell(&shop, 1, || waiting.lost_response(client)),
        cell(&shop, 1, || waiting.duplicate_in_flight(client, &shop)),
        cell(&shop, 1, || rejecting.duplicate_in_flight(client, &shop)),
        cell(&shop, 1, || waiting.changed_body(client)),
        cell(&shop, 1, || {
            shop.while_crashing(|| client.pay(&waiting.call))
        }),
    ];
    assert_eq!(cell(&shop, 1, || waiting.drill(client)), cells[0]);
    assert_eq!(cell(&shop, 1, || waiting.unknown_drill(client)), cells[4]);

    let pay = || client.pay(&waiting.keyed_call("outage", 1));
    shop.stop();
    cells.push(cell(&shop, 0, pay));
    shop.restart();
    assert_eq!(
        cell(&shop, 1, pay),
        "success",
        "the key must be usable after the outage"
    );

    let row = format!("| {name} | {} |", cells.join(" | "));
    assert!(
        documentation.lines().any(|line| line == row),
        "{RESULTS} lacks this row:\n{row}"
    );
}

#[test]
fn stripe_node() {
    check_row("stripe-node", &Client::node("stripe-node"), &[], "");
}

#[test]
fn stripe_python() {
    check_row("stripe-python", &Client::python("stripe-python"), &[], "");
}

#[test]
fn botocore_query_protocol() {
    check_row(
        "botocore, EC2",
        &Client::python("botocore EC2"),
        &[r#"key.sources = ["form:ClientToken"]"#],
        "",
    );
}

#[test]
fn botocore_json_protocol() {
    let settings = [r#"key.sources = ["json:/clientToken"]"#];
    check_row(
        "botocore, ECS",
        &Client::python("botocore ECS"),
        &settings,
        "",
    );
}

#[test]
fn botocore_with_one_caller() {
    let settings = [r#"key.sources = ["json:/clientToken"]"#, "scope = []"];
    check_row(
        "botocore, ECS, one caller",
        &Client::python("botocore ECS"),
        &settings,
        "",
    );
}

#[test]
fn urllib3() {
    check_row("urllib3", &Client::python("urllib3"), &[], "");
}

#[test]
fn axios() {
    check_row("axios", &Client::node("axios"), &[], "");
}

#[test]
fn curl() {
    check_row("curl", &Client::python("curl"), &[], &curl_script());
}

#[test]
fn chromium() {
    check_row("Chromium", &Client::node("Chromium"), &[], &post_once());
}

/// The payment reuses the connection of the page. If that closed without a byte, Chromium would
/// resend the request with its first key, and the drill would pass.
#[test]
fn chromium_with_a_new_key_for_each_retry_fails_a_drill() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        match exchange.request.method.as_str() {
            "GET" => exchange.respond(200, &[("Content-Type", "text/html")], b"<!doctype html>"),
            _ => exchange.pay(),
        }
    }));
    let proxy = Proxy::builder(&upstream).start();
    let mut drill = Drill::start(proxy.address(), 1, &[]);

    let recipe = post_once().replace(r#"-Key": key"#, r#"-Key": crypto.randomUUID()"#);
    Client::node("Chromium").pay(&json!({
        "url": drill.url, "origin": drill.url, "token": "a", "amount": 1, "recipe": recipe
    }));

    let output = drill
        .ctrl_c()
        .expect_failures(&["not-replayed", "wrong-count"]);
    assert!(
        output.contains("differs in header:idempotency-key\n"),
        "{output}"
    );
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn second_call_of_the_documented_function_pays_after_a_probe() {
    // The first request is lost. The next reaches only a router, and the third is executed.
    let posts = AtomicUsize::new(0);
    let upstream = Upstream::start(Script::on_request(move |exchange| {
        match exchange.request.method.as_str() {
            "GET" => exchange.respond(404, &[], b""),
            _ => match posts.fetch_add(1, Ordering::SeqCst) {
                0 => exchange.close(),
                1 => exchange.respond(404, &[], b""),
                _ => exchange.respond(
                    201,
                    &[],
                    format!(r#"{{"id": "pay_{}"}}"#, exchange.execute()).as_bytes(),
                ),
            },
        }
    }));
    let probe =
        "unknown = 'probe'\nprobe = { path = '/payments/{key}', settle = '0s', verify = false }";
    let proxy = Proxy::builder(&upstream).defaults(probe).start();

    let url = format!("http://127.0.0.1:{}", proxy.port());
    let call = json!({ "url": url, "token": "a", "key": "k", "amount": 1, "recipe": post_once() });
    let client = Client::node("Node.js");

    assert_eq!(client.pay(&call), "Error: outcome unknown");
    assert_eq!(upstream.executions_total(), 0);

    assert_eq!(client.pay(&call), "pay_1");
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn printed_clients_take_no_login_page_for_a_success() {
    const TOO_MANY_REDIRECTS: i32 = 47;
    let server = Upstream::start(Script::on_request(|exchange| {
        match exchange.request.method.as_str() {
            "POST" => exchange.respond(302, &[("Location", "/login")], b""),
            _ => exchange.respond(200, &[("Content-Type", "text/html")], br#"{"id": "login"}"#),
        }
    }));
    let url = server.url();

    let call = json!({ "url": url, "origin": url, "amount": 1, "recipe": post_once() });
    for name in ["Node.js", "Chromium"] {
        assert_eq!(Client::node(name).pay(&call), "Error: outcome unknown");
    }

    let tutorial = code_blocks("docs/tutorial.md", "sh").concat();
    let (_, pay) = tutorial.split_once("cat > pay <<'END'").unwrap();
    let (pay, _) = pay.split_once("END").unwrap();
    for script in [pay, &curl_script().replace("https://api.example.com", &url)] {
        let without_delays = format!("sleep() {{ :; }}\n{script}");
        let output = Command::new("sh")
            .args(["-c", &without_delays, "pay", "alice", "key", "order"])
            .envs([("ONCEGATE_DRILL_URL", &*url), ("no_proxy", "*")])
            .envs([("TOKEN", "alice"), ("KEY", "key")])
            .output()
            .unwrap();
        assert_eq!(output.status.code(), Some(TOO_MANY_REDIRECTS), "{output:?}");
    }
}

#[test]
fn documented_function_sends_nothing_without_a_key() {
    let upstream = Upstream::payments();
    let without_key = format!("(url) => ({})(url, 'a', {{}})", post_once());

    let call = json!({ "url": upstream.url(), "recipe": without_key });
    let result = Client::node("Node.js").pay(&call);

    assert_eq!(result, "TypeError: postOnce needs the operation's key");
    assert_eq!(upstream.executions_total(), 0);
}
