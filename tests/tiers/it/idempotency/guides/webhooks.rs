//! The recipes in `docs/examples/webhooks.toml`, in front of a handler that verifies each
//! sender's signature.

use std::{assert_matches, io::Write as _};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use flate2::{Compression, write::GzEncoder};
use hmac::{Hmac, KeyInit as _, Mac as _};
use serde_json::json;
use sha2::Sha256;

use crate::support::{
    client::Req,
    keys::{expect_success, run_shell},
    metrics::Scrape,
    page::Page,
    proxy::{Proxy, run_cli},
    repo::{code_blocks, inline_code, read_repo_file},
    report,
    scripts::execute_and_disconnect,
    shadow::{PAY, admin_json, send_and_count, shadow_stats},
    sync::Latch,
    upstream::{Exchange, Request, Script, Upstream},
};

const SECRET: &str = "signing secret";
const UTF_16: &[(&str, &str)] = &[("Content-Type", "text/plain;charset=UTF-16")];
const MESSAGE_SID: &str = "MessageSid=SM0123456789abcdef0123456789abcdef";
const SENDERS: [Sender; 3] = [Sender::Stripe, Sender::GitHub, Sender::Standard];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Sender {
    Stripe,
    GitHub,
    Standard,
}

impl Sender {
    fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    fn path(self) -> String {
        format!("/webhooks/{}", self.name())
    }

    /// Starts a working handler, and a proxy with this sender's recipe.
    fn start(self) -> (Upstream, Proxy) {
        let upstream = Upstream::start(self.handler());
        let routes = recipe(&self.name());
        let proxy = Proxy::builder(&upstream).route(&routes).start();
        (upstream, proxy)
    }

    /// Returns the name and value of the signature header.
    fn signature(self, secret: &str, id: &str, time: &str, body: &str) -> (&'static str, String) {
        let sign = |text: &str| {
            let mut mac = Hmac::<Sha256>::new_from_slice(secret.as_bytes()).unwrap();
            mac.update(text.as_bytes());
            mac.finalize().into_bytes().to_vec()
        };
        match self {
            Self::Stripe => (
                "stripe-signature",
                format!(
                    "t={time},v1={}",
                    hex::encode(sign(&format!("{time}.{body}")))
                ),
            ),
            Self::GitHub => (
                "x-hub-signature-256",
                format!("sha256={}", hex::encode(sign(body))),
            ),
            Self::Standard => (
                "webhook-signature",
                format!(
                    "v1,{}",
                    STANDARD.encode(sign(&format!("{id}.{time}.{body}")))
                ),
            ),
        }
    }

    /// Builds a delivery. Each attempt has another timestamp, body and signature.
    fn signed(self, secret: &str, id: &str, attempt: u32) -> Req {
        let time = (1_700_000_000 + attempt).to_string();
        let body =
            format!(r#"{{"data": {{"id": "pi_1"}}, "id": "{id}", "pending_webhooks": {attempt}}}"#);
        let (name, signature) = self.signature(secret, id, &time, &body);
        let request = Req::post(&self.path()).header(name, &signature).body(body);
        match self {
            Self::Stripe => request,
            Self::GitHub => request
                .header("X-GitHub-Delivery", id)
                .header("X-GitHub-Hook-ID", "1"),
            Self::Standard => request
                .header("webhook-id", id)
                .header("webhook-timestamp", &time),
        }
    }

    fn delivery(self, attempt: u32) -> Req {
        self.signed(SECRET, "evt_1", attempt)
    }

    /// Builds a forged delivery whose fingerprint and tenant header differ from the real one's.
    fn forgery(self) -> Req {
        self.signed("guess", "evt_1", 0)
            .without("content-type")
            .header("X-Tenant-Id", "other")
    }

    fn is_authentic(self, request: &Request) -> bool {
        let stripe_time = || {
            request
                .header("stripe-signature")?
                .strip_prefix("t=")?
                .split(',')
                .next()
        };
        let time = request
            .header("webhook-timestamp")
            .or_else(stripe_time)
            .unwrap_or_default();
        let id = request.header("webhook-id").unwrap_or_default();
        let (name, expected) = self.signature(
            SECRET,
            id,
            time,
            &String::from_utf8_lossy(&request.body.bytes),
        );
        request.header(name) == Some(expected.as_str())
    }

    fn handle(self, exchange: &mut Exchange) {
        if self.is_authentic(&exchange.request) {
            exchange.pay()
        } else {
            exchange.respond(400, &[], b"bad signature")
        }
    }

    fn handler(self) -> Script {
        Script::on_request(move |exchange| self.handle(exchange))
    }
}

#[test]
fn event_is_handled_once_after_failures_and_forgeries() {
    for sender in SENDERS {
        let (upstream, proxy) = sender.start();
        proxy.send(&sender.forgery()).assert_released(400);

        for status in [302, 404, 408, 422, 500, 503, 521] {
            upstream.set_script(Script::on_request(move |exchange| {
                exchange.respond(status, &[], b"failed")
            }));
            proxy.send(&sender.delivery(1)).assert_released(status);
        }

        upstream.set_script(sender.handler());
        proxy.send(&sender.delivery(2)).assert_executed(201);
        proxy.send(&sender.delivery(3)).assert_replayed(201);
        assert!(!proxy.send(&sender.forgery()).is_replay());
        assert_eq!(upstream.executions_total(), 1);

        proxy
            .send(&sender.signed(SECRET, "evt_2", 1))
            .assert_executed(201);
        assert_eq!(upstream.executions_total(), 2);
    }
}

#[test]
fn deliveries_during_a_forgery_wait_and_are_handled_once() {
    for sender in SENDERS {
        let (upstream, proxy) = sender.start();
        let latch = Latch::new();
        let script_latch = latch.clone();

        upstream.set_script(Script::on_request(move |exchange| {
            script_latch.wait();
            sender.handle(exchange);
        }));
        let mut forged = sender.forgery().begin(proxy.address());
        latch.wait_for_waiters(1);

        let real = [1, 2].map(|attempt| sender.delivery(attempt).begin(proxy.address()));
        proxy.wait_for_waiters(2);
        latch.open();
        forged.response().assert_released(400);
        assert_eq!(real.map(|mut client| client.response().status), [201, 201]);
        assert_eq!(upstream.executions_total(), 1);
    }
}

#[test]
fn lost_response_follows_the_unknown_policy() {
    for sender in SENDERS {
        let (upstream, proxy) = sender.start();

        upstream.set_script(execute_and_disconnect());
        proxy
            .send(&sender.delivery(1))
            .assert_problem(502, "outcome-unknown", "unknown");

        upstream.set_script(sender.handler());
        // A forgery must not release the unknown outcome.
        proxy.send(&sender.forgery());
        let redelivery = proxy.send(&sender.delivery(2));
        if sender == Sender::GitHub {
            redelivery.assert_executed(201);
            assert_eq!(upstream.executions_total(), 2);
        } else {
            redelivery.assert_problem(409, "outcome-unknown", "unknown");
            assert_eq!(upstream.executions_total(), 1);
        }
    }
}

/// A handler can send its status, and then crash before it has handled the event.
#[test]
fn truncated_200_is_not_acknowledged() {
    let (upstream, proxy) = Sender::Stripe.start();
    upstream.set_script(Script::on_request(|exchange| {
        exchange.send(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n");
        exchange.close();
    }));

    // The first response can be cut off too, so the test does not parse it.
    let _first = Sender::Stripe.delivery(1).begin(proxy.address());
    proxy.wait_event("request");

    let redelivery = proxy.send(&Sender::Stripe.delivery(2));
    redelivery.assert_problem(409, "response-not-stored", "executed");
    assert_eq!(upstream.requests().len(), 1);
}

#[test]
fn forgery_that_crashes_the_handler_does_not_block_a_retrying_route() {
    let sender = Sender::GitHub;
    let (upstream, proxy) = sender.start();
    upstream.set_script(Script::on_request(|exchange| exchange.close()));
    proxy
        .send(&sender.forgery())
        .assert_problem(502, "outcome-unknown", "unknown");
    upstream.set_script(sender.handler());
    proxy.send(&sender.delivery(1)).assert_executed(201);
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn gateway_error_is_like_no_answer() {
    for status in [502, 504, 520, 522, 524] {
        let gateway_error =
            || Script::on_request(move |exchange| exchange.respond(status, &[], b"no answer"));

        // This recipe holds unknown outcomes, and its `release_if` matches the error.
        let upstream = Upstream::start(gateway_error());
        let proxy = Proxy::builder(&upstream).route(&recipe("alipay")).start();
        let event = alipay_event("1");
        proxy.send(&event).assert_marked(status, "unknown");
        proxy
            .send(&event)
            .assert_problem(409, "outcome-unknown", "unknown");
        assert_eq!(upstream.requests().len(), 1);

        // This one retries them, even if the first delivery was forged.
        let sender = Sender::GitHub;
        let (upstream, proxy) = sender.start();
        upstream.set_script(gateway_error());
        proxy
            .send(&sender.forgery())
            .assert_marked(status, "unknown");
        upstream.set_script(sender.handler());
        proxy.send(&sender.delivery(1)).assert_executed(201);
        assert_eq!(upstream.executions_total(), 1);
    }
}

#[test]
fn retrying_route_does_not_replace_an_unknown_outcome_of_another_route() {
    let upstream = Upstream::start(execute_and_disconnect());
    let proxy = Proxy::builder(&upstream)
        .defaults("scope = []\noutcome = 'webhook'\nkey.per_path = false")
        .route("name = 'builds'\npath = '/builds'\nunknown = 'retry'")
        .start();
    let held = Req::post("/orders").key("evt_1");

    proxy
        .send(&held)
        .assert_problem(502, "outcome-unknown", "unknown");
    proxy
        .send(&Req::post("/builds").key("evt_1"))
        .assert_problem(422, "key-reused", "mismatch");
    proxy
        .send(&held)
        .assert_problem(409, "outcome-unknown", "unknown");
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn stripe_event_is_handled_after_its_copy_in_another_version_was_ignored() {
    let upstream = Upstream::start(answer(&[], "ignored"));
    let proxy = Proxy::builder(&upstream).route(&recipe("stripe")).start();
    let deliver = |id: &str, version: Option<&str>| {
        let event = json!({ "id": id, "api_version": version });
        proxy.send(&Req::post("/webhooks/stripe").body(event.to_string()))
    };

    deliver("evt_1", Some("2025-03-31")).assert_executed(200);
    upstream.set_script(Script::pay());

    for status in ["executed", "replayed"] {
        deliver("evt_1", Some("2024-06-20")).assert_marked(201, status);
        deliver("evt_2", None).assert_marked(201, status);
    }
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn each_github_app_handles_a_shared_delivery_once() {
    let (upstream, proxy) = Sender::GitHub.start();
    let delivery = Sender::GitHub.delivery(1).without("X-GitHub-Hook-ID");

    for status in ["executed", "replayed"] {
        for app in ["1", "2"] {
            proxy
                .send(&delivery.clone().header("X-GitHub-Hook-ID", app))
                .assert_marked(201, status);
        }
    }
    assert_eq!(upstream.executions_total(), 2);
}

/// Starts a proxy with the Stripe recipe on `/a` and on `/b/{id}`.
fn with_two_endpoints(upstream: &Upstream) -> Proxy {
    let recipe = recipe("stripe");
    let route = |name, path| {
        recipe
            .replace("stripe-webhooks", name)
            .replace("/webhooks/stripe", path)
    };
    Proxy::builder(upstream)
        .route(&route("a", "/a"))
        .route(&route("b", "/b/{id}"))
        .start()
}

fn event(path: &str) -> Req {
    Req::post(path).body(r#"{"id": "evt_1"}"#)
}

#[test]
fn each_path_gets_the_same_event_once() {
    let upstream = Upstream::payments();
    let proxy = with_two_endpoints(&upstream);
    let (file, admin) = (proxy.config.file(), proxy.admin_address());

    for (path, selector) in [
        ("/a", &["a"][..]),
        ("/b/1", &["b", "--path", "/b/1"]),
        ("/b/2", &["b", "--path", "/b/2/"]),
    ] {
        proxy.send(&event(path)).assert_executed(201);
        proxy.send(&event(path)).assert_replayed(201);

        let show = [
            "keys",
            "show",
            "--config",
            file.to_str().unwrap(),
            "--admin",
            &admin,
            "--key",
            "evt_1",
            "--route",
        ];
        let shown = expect_success(run_cli(&[&show, selector].concat()));
        assert!(
            shown.contains(
                upstream
                    .last_request()
                    .header("idempotency-record-id")
                    .unwrap()
            ),
            "{shown}"
        );
    }

    // A captured delivery cannot be repeated under another spelling of its path.
    proxy.send(&event("/a/")).assert_replayed(201);
    for path in ["/a//", "//a", "/%61", "/A", "/a?x"] {
        proxy
            .send(&event(path))
            .assert_problem(422, "key-reused", "mismatch");
    }
    assert_eq!(upstream.executions_total(), 3);
}

#[test]
fn stranger_cannot_use_up_an_event_id_through_another_handler() {
    let upstream = Upstream::payments();
    let proxy = with_two_endpoints(&upstream);

    for path in [
        "/news/..%2Fa",
        "/news/../a",
        "/news/%2e%2E/a",
        "/news/..;x/a",
        "/./a",
        "/b%2f1",
    ] {
        proxy
            .send(&event(path))
            .assert_problem(400, "request-invalid", "not-executed");
    }
    assert!(upstream.requests().is_empty());

    for path in ["/a", "/b/1", "/b/..1?next=..%2F"] {
        proxy.send(&event(path)).assert_executed(201);
    }
    assert_eq!(upstream.executions_total(), 3);
}

/// Returns the routes of `sender`, without the first `[[route]]`.
fn recipe(sender: &str) -> String {
    let file = read_repo_file("docs/examples/webhooks.toml");
    let routes: Vec<_> = file
        .split("\n\n")
        .filter(|paragraph| paragraph.contains(&format!("/webhooks/{sender}")))
        .map(|paragraph| paragraph.split_once("[[route]]\n").unwrap().1)
        .collect();
    routes.join("\n[[route]]\n")
}

#[test]
fn guide_prints_the_recipe_for_stripe() {
    let diff = code_blocks("docs/guides/webhooks.md", "diff")
        .pop()
        .unwrap();
    let settings: Vec<_> = diff
        .lines()
        .skip(1)
        .map(|line| line.split('#').next().unwrap().trim_matches(['+', ' ']))
        .collect();
    assert_eq!(settings.join("\n"), recipe("stripe"));
}

fn form(sender: &str, body: &str) -> Req {
    let request = Req::new("POST", &format!("/webhooks/{sender}"));
    request
        .header("Content-Type", "application/x-www-form-urlencoded")
        .body(body)
}

fn other_bodies(proxy: &Proxy, sender: &str) -> f64 {
    Scrape::fetch(proxy).get(&format!(
        "oncegate_replayed_other_bodies_total{{route=\"{sender}-webhooks\"}}"
    ))
}

#[test]
fn every_event_about_one_object_is_handled_once() {
    let paypal = |status: &str| {
        form(
            "paypal",
            &format!("txn_id=61E&first_name=Ren%E9&payment_status={status}"),
        )
    };
    let twilio = |status: &str| form("twilio", &format!("{MESSAGE_SID}&MessageStatus={status}"));

    let shopify = |id: &str| {
        let request =
            Req::post("/webhooks/shopify").header("X-Shopify-Shop-Domain", "a.myshopify.com");
        request
            .header("X-Shopify-Webhook-Id", id)
            .header("X-Shopify-Hmac-Sha256", id)
            .body(r#"{"id":1}"#)
    };
    let slack = |id: &str| {
        Req::post("/webhooks/slack").body(format!(r#"{{"event":{{"ts":"1"}},"event_id":"{id}"}}"#))
    };

    for (sender, events) in [
        ("paypal", ["Pending", "Completed"].map(paypal)),
        ("twilio", ["sent", "delivered"].map(twilio)),
        ("shopify", ["w1", "w2"].map(shopify)),
        ("slack", ["Ev1", "Ev2"].map(slack)),
    ] {
        let upstream = Upstream::payments();
        let proxy = Proxy::builder(&upstream).route(&recipe(sender)).start();

        for status in ["executed", "replayed"] {
            for event in &events {
                proxy
                    .send(&event.clone().header("X-Slack-Signature", status))
                    .assert_marked(201, status);
            }
        }
        assert_eq!(
            (upstream.executions_total(), other_bodies(&proxy, sender)),
            (2, 0.0),
            "{sender}"
        );
    }
}

/// The handler accepts every delivery, because Svix's libraries accept a signature for the ID in
/// either header.
#[test]
fn event_does_not_run_again_with_a_second_id_header() {
    for (sender, own, other) in [
        ("svix", "svix-id", "webhook-id"),
        ("standard", "webhook-id", "svix-id"),
    ] {
        let upstream = Upstream::payments();
        let proxy = Proxy::builder(&upstream).route(&recipe(sender)).start();
        let without_id = event(&format!("/webhooks/{sender}"));
        let delivery = |id| without_id.clone().header(own, id);

        proxy.send(&delivery("msg_1")).assert_executed(201);
        proxy.send(&delivery("msg_1")).assert_replayed(201);

        for resent in [
            delivery("msg_1").header(other, "msg_2"),
            delivery("msg_1").header(own, "msg_2"),
            delivery("msg_2").header(other, "msg_1"),
            delivery("msg_2").header(&own.replace('-', "_"), "msg_1"),
            delivery("msg_2").header(&other.replace('-', "_"), "msg_1"),
            without_id.clone().header(other, "msg_1"),
            without_id.clone().header(&own.replace('-', "_"), "msg_1"),
        ] {
            assert_eq!(proxy.send(&resent).status, 400, "{sender}");
        }
        assert_other_content_types_are_refused(&proxy, &delivery("msg_1"), 422);
        assert_eq!(upstream.executions_total(), 1);

        // None of the attempts has used up the next event's ID.
        proxy.send(&delivery("msg_2")).assert_executed(201);
        assert_eq!(upstream.executions_total(), 2);
    }
}

fn assert_other_content_types_are_refused(proxy: &Proxy, delivery: &Req, untyped_status: u16) {
    let untyped = delivery.clone().without("Content-Type");
    assert_eq!(proxy.send(&untyped).status, untyped_status);

    for content_type in [
        "application/x-www-form-urlencoded",
        "application/x-www-form-urlencoded; charset=utf-16",
        "multipart/form-data; boundary=b",
        "application/grpc",
        "text/plain",
        "text/xml",
    ] {
        let response = proxy.send(&untyped.clone().header("Content-Type", content_type));
        assert_matches!(response.status, 400 | 422, "{content_type}: {response:?}");
    }
}

#[test]
fn slack_event_does_not_run_again_as_a_form_but_commands_pass() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).route(&recipe("slack")).start();

    // Read as a form, the first event has no ID, and the others have a field that a user typed.
    for body in [
        r#"{"event_id":"Ev1"}"#,
        r#"{"event_id":"Ev2","event":{"text":"&event_id=Ev3&"}}"#,
        r#"{"event_id":"Ev4","event":{"text":"&ssl_check=1&"}}"#,
    ] {
        let event = Req::post("/webhooks/slack").body(body);
        proxy.send(&event).assert_executed(201);

        assert_other_content_types_are_refused(&proxy, &event, 400);
        proxy.send(&event.key("other")).assert_replayed(201);
        proxy
            .send(&Req::post("/webhooks/slack?ssl_check=1").body(body))
            .assert_problem(422, "key-reused", "mismatch");
    }
    assert_eq!(upstream.executions_total(), 3);

    let command = form("slack", "command=%2Fdeploy&text=now");
    proxy.send(&command).assert_unmarked(201);
    proxy.send(&command).assert_unmarked(201);
    assert_eq!(upstream.executions_total(), 5);
}

/// Bolt for Python or for JavaScript answers each of these unsigned requests with 200.
#[test]
fn slack_ssl_check_cannot_use_up_an_event_id() {
    let upstream = Upstream::start(answer(&[], ""));
    let proxy = Proxy::builder(&upstream).route(&recipe("slack")).start();
    let json = |body: &str| Req::post("/webhooks/slack").body(body);
    let json_and_form = r#" {"event_id":"Ev1","text":"&ssl_check=1&"}"#;

    for forgery in [
        json(r#"{"event_id":"Ev1","ssl_check":"1"}"#),
        json(r#"{"event_id":"Ev1","ssl\u005fcheck":"1"}"#),
        json(r#"{"event_id":"Ev1","ssl_check":null,"ssl_check":"1"}"#),
        json(json_and_form).without("Content-Type"),
        form("slack", json_and_form),
        form("slack", "event_id=Ev1&ssl_check=1"),
        form("slack", r#"event_id=Ev1&payload={"ssl_check":"1"}"#),
    ] {
        let response = proxy.send(&forgery);
        assert_eq!(response.status, 400, "{response:?}");
    }
    proxy
        .send(&form("slack", "ssl_check=1&token=t"))
        .assert_unmarked(200);

    upstream.set_script(acknowledge(""));
    let event = json(r#"{"event_id":"Ev1"}"#);
    proxy.send(&event).assert_executed(200);
    proxy.send(&event).assert_replayed(200);
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn every_recipe_ignores_the_case_of_its_path() {
    let file = read_repo_file("docs/examples/webhooks.toml");
    for route in file.split("[[route]]").skip(1) {
        assert!(route.contains("\nignore_case = true\n"), "{route}");
    }
}

/// Both bodies have the same signature, because Alipay signs the decoded fields, joined by `&`.
#[test]
fn alipay_event_does_not_run_again_with_the_next_field_in_its_id() {
    let upstream = Upstream::start(acknowledge("success"));
    let proxy = Proxy::builder(&upstream).route(&recipe("alipay")).start();

    proxy
        .send(&form("alipay", "notify_id=n1&notify_time=1"))
        .assert_executed(200);
    proxy
        .send(&form("alipay", "notify_id=n1%26notify_time%3D1"))
        .assert_problem(400, "key-invalid", "not-executed");
    assert_eq!(upstream.executions_total(), 1);
}

/// Each forgery has the signature of the real body, because Twilio signs the sorted names and values
/// without any separator.
#[test]
fn twilio_event_does_not_run_again_with_its_fields_divided_differently() {
    let id = "MessageSid=SM0123456789abcdef0123456789abcde";

    for (path, real, forgeries) in [
        ("twilio/messages", "f&To=1", ["fTo1", "&fTo=1"]),
        (
            "twilio",
            "f&MessageStatus=sent&To=1",
            ["f&MessageStatus=sentTo1", "f&MessageStatus=sen&tTo=1"],
        ),
    ] {
        let upstream = Upstream::payments();
        let proxy = Proxy::builder(&upstream).route(&recipe("twilio")).start();
        let deliver = |rest| proxy.send(&form(path, &format!("{id}{rest}")));

        deliver(real).assert_executed(201);
        deliver(real).assert_replayed(201);
        for forgery in forgeries {
            deliver(forgery).assert_problem(400, "key-invalid", "not-executed");
        }
        assert_eq!(upstream.executions_total(), 1);
    }
}

/// Twilio's OpenAPI document allows both cases in the digits of an ID.
#[test]
fn twilio_id_may_have_capital_digits() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).route(&recipe("twilio")).start();
    let body = "MessageSid=MM0123456789ABCDEF0123456789abcdef&MessageStatus=received";

    for path in ["twilio/messages", "twilio"] {
        proxy.send(&form(path, body)).assert_executed(201);
        proxy.send(&form(path, body)).assert_replayed(201);
    }
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn shopify_id_is_one_key_under_both_names() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).route(&recipe("shopify")).start();
    let send = |name| proxy.send(&event("/webhooks/shopify").header(name, "w1"));

    send("Shopify-Webhook-Id").assert_executed(201);
    send("X-Shopify-Webhook-Id").assert_replayed(201);
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn combined_key_needs_every_field_and_keeps_them_apart() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .route(&recipe("paypal"))
        .route(&recipe("twilio"))
        .route(&recipe("slack"))
        .start();
    for body in ["txn_id=a&payment_status=bc", "txn_id=ab&payment_status=c"] {
        proxy.send(&form("paypal", body)).assert_executed(201);
    }
    let (file, admin) = (proxy.config.file(), proxy.admin_address());
    let show = [
        "keys",
        "show",
        "--config",
        file.to_str().unwrap(),
        "--admin",
        &admin,
        "--route",
        "paypal-webhooks",
    ];
    let shown = expect_success(run_cli(
        &[&show[..], &["--key", "ab", "--key", "c"]].concat(),
    ));
    assert!(
        shown.contains(
            upstream
                .last_request()
                .header("idempotency-record-id")
                .unwrap()
        ),
        "{shown}"
    );

    proxy
        .send(&form("paypal", "txn_id=a%09b&payment_status=c"))
        .assert_problem(400, "key-invalid", "not-executed");
    let text = proxy
        .send(&form("twilio", MESSAGE_SID))
        .assert_problem(400, "key-missing", "not-executed")
        .text();
    assert!(
        text.contains("form field MessageSid and form field MessageStatus"),
        "{text}"
    );
    for keyless in [
        form("paypal", "txn_id=a"),
        Req::post("/webhooks/slack").body(r#"{"type":"url_verification"}"#),
    ] {
        proxy.send(&keyless).assert_unmarked(201);
    }
    proxy
        .send(&form("paypal", "txn_id=&payment_status=Completed"))
        .assert_unmarked(201);
    for reason in ["paymentreview", "authorization"] {
        let pending = form(
            "paypal",
            &format!("txn_id=d&payment_status=Pending&pending_reason={reason}"),
        );
        proxy.send(&pending).assert_executed(201);
    }
    assert_eq!(upstream.executions_total(), 7);
}

#[test]
fn event_that_is_dropped_by_an_ambiguous_key_is_counted_and_noted() {
    let upstream = Upstream::payments();
    let route =
        recipe("paypal").replace(r#"["form:txn_id", "form:payment_status"]"#, "'form:txn_id'");
    let proxy = Proxy::builder(&upstream).route(&route).start();

    for (payment, status, count) in [
        ("Pending", "executed", 0.0),
        ("Pending", "replayed", 0.0),
        ("Completed", "replayed", 1.0),
    ] {
        let response = proxy.send(&form(
            "paypal",
            &format!("txn_id=61E&payment_status={payment}"),
        ));
        assert_eq!(
            (
                response.headers("idempotency-status"),
                other_bodies(&proxy, "paypal")
            ),
            (vec![status], count)
        );
    }
    assert_eq!(upstream.executions_total(), 1);

    let notes = report::wait_for_findings(&proxy, &["note replayed-other-body"]);
    assert_eq!(notes[0]["routes"], json!(["paypal-webhooks"]));
    let text = report::report(&proxy, &["--check"]);
    assert!(text.contains("1 request got a replay although"), "{text}");
    assert!(text.contains("they were lost"), "{text}");
}

#[test]
fn retry_is_replayed_despite_what_its_sender_changes() {
    let slack = Req::post("/webhooks/slack").body(r#"{"event_id":"Ev1"}"#);
    let slack_retry = slack
        .clone()
        .header("X-Slack-Retry-Num", "1")
        .header("X-Slack-Retry-Reason", "http_timeout");
    let paypal = |rest| {
        form(
            "paypal",
            &format!("txn_id=1&payment_status=Completed{rest}"),
        )
    };
    let alipay = |time| form("alipay", &format!("notify_id=1&notify_time={time}"));
    let sendgrid = |time| {
        Req::post("/webhooks/batch")
            .header("X-Twilio-Email-Event-Webhook-Timestamp", time)
            .header("X-Twilio-Email-Event-Webhook-Signature", time)
            .body(r#"[{"sg_event_id":"A"}]"#)
    };
    let twilio =
        |token| form("twilio/messages", MESSAGE_SID).header("I-Twilio-Idempotency-Token", token);

    for (sender, first, retry) in [
        ("slack", slack, slack_retry),
        ("paypal", paypal(""), paypal("&resend=true")),
        ("alipay", alipay(1), alipay(2)),
        ("batch", sendgrid("1"), sendgrid("2")),
        ("twilio", twilio("1"), twilio("2")),
    ] {
        let upstream = Upstream::start(acknowledge("success"));
        let proxy = Proxy::builder(&upstream).route(&recipe(sender)).start();

        proxy.send(&first).assert_executed(200);
        proxy.send(&retry).assert_replayed(200);
        assert_eq!(upstream.requests().len(), 1, "{sender}");
    }
}

/// `days` is how long a person can resend an event, according to the sender's documentation.
#[test]
fn record_outlasts_the_senders_resend_button() {
    let with_id = |sender: &str, name| event(&format!("/webhooks/{sender}")).header(name, "msg_1");

    for (sender, delivery, days) in [
        ("stripe", Sender::Stripe.delivery(1), 30.0),
        ("github", Sender::GitHub.delivery(1), 3.0),
        ("svix", with_id("svix", "svix-id"), 90.0),
        // Svix can send the headers of Standard Webhooks.
        ("standard", with_id("standard", "webhook-id"), 90.0),
        (
            "paypal",
            form("paypal", "txn_id=1&payment_status=Completed"),
            28.0,
        ),
    ] {
        let upstream = Upstream::payments();
        let proxy = Proxy::builder(&upstream).route(&recipe(sender)).start();
        proxy.send(&delivery).assert_executed(201);

        let forwarded = upstream.last_request();
        let id = forwarded.header("idempotency-record-id").unwrap();
        let record = admin_json(&proxy, &format!("/records/{id}"));
        let retention = record["retention_seconds"].as_f64().unwrap();
        assert!(retention > days * 86_400.0, "{sender}: {record}");
    }
}

const WECHAT_SUCCESS: &str = "<xml><return_code>SUCCESS</return_code></xml>";

/// The fields of a payment that precede `trade_type` in the signed text.
const WECHAT_PAYMENT: &str = "<out_trade_no>A-1</out_trade_no><result_code>SUCCESS</result_code>\
                              <total_fee>100</total_fee>";

fn wechat_notification(root: &str, fields: &str) -> Req {
    let body = format!("<{root}><return_code>SUCCESS</return_code>{fields}</{root}>");
    Req::new("POST", "/webhooks/wechat-pay")
        .header("Content-Type", "text/xml")
        .body(body)
}

#[test]
fn wechat_notifications_without_an_id_reach_the_handler() {
    let upstream = Upstream::start(acknowledge(WECHAT_SUCCESS));
    let proxy = Proxy::builder(&upstream).route(&recipe("wechat")).start();

    for fields in [
        "<req_info>T87G</req_info>",
        "<req_info>Xq2p</req_info>",
        "<result_code>SUCCESS</result_code><combine_out_trade_no>C-1</combine_out_trade_no>",
        "<result_code>SUCCESS</result_code><change_type>ADD</change_type>",
        "<out_trade_no>A-2</out_trade_no><trade_state>PAY_FAIL</trade_state>",
    ] {
        let response = proxy.send(&wechat_notification("xml", fields));
        assert_eq!(response.assert_unmarked(200).text(), WECHAT_SUCCESS);
    }
    assert_eq!(upstream.executions_total(), 5);
}

#[test]
fn wechat_payment_runs_once_however_its_id_is_written() {
    let upstream = Upstream::start(acknowledge(WECHAT_SUCCESS));
    let proxy = Proxy::builder(&upstream).route(&recipe("wechat")).start();
    let send = |root, rest: &str| {
        proxy.send(&wechat_notification(
            root,
            &format!("{WECHAT_PAYMENT}{rest}"),
        ))
    };
    let real = "<trade_type>APP</trade_type><transaction_id>42</transaction_id>";

    send("xml", real).assert_executed(200);
    send("xml", &format!("{real}<nonce_str>b</nonce_str>")).assert_replayed(200);

    // These have the same signature, which omits the root element and every empty field.
    let joined = "<trade_type>APP&amp;transaction_id=42</trade_type>";
    for (root, rest) in [
        ("other", real.to_owned()),
        ("xml", joined.to_owned()),
        ("xml", format!("{joined}<transaction_id/>")),
        ("xml", format!("{joined}<result_code>SUCCESS</result_code>")),
        ("xml", format!("<transaction_id/>{real}")),
    ] {
        assert_eq!(send(root, &rest).status, 400, "{root}: {rest}");
    }
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn hubspot_has_no_recipe_because_its_retries_differ() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).route(&recipe("batch")).start();

    for attempt in [0, 1] {
        let batch = json!([{ "eventId": 1, "attemptNumber": attempt }]);
        let delivery = Req::post("/webhooks/batch").body(batch.to_string());
        proxy.send(&delivery).assert_executed(201);
    }
    assert_eq!(upstream.executions_total(), 2);

    let guide = read_repo_file("docs/guides/webhooks.md");
    assert!(guide.contains("Add no route for HubSpot"));
    assert!(!read_repo_file("docs/examples/webhooks.toml").contains("HubSpot"));
}

#[test]
fn batch_recipe_loses_no_event() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).route(&recipe("batch")).start();
    let batches = [
        r#"{"events":[{"id":"A"}]}"#,
        r#"{"events":[{"id":"A"},{"id":"B"}]}"#,
    ];

    for status in ["executed", "replayed"] {
        for batch in batches {
            proxy
                .send(
                    &Req::post("/webhooks/batch")
                        .header("X-Signature", status)
                        .body(batch),
                )
                .assert_marked(201, status);
        }
    }

    let handled: Vec<_> = upstream
        .requests()
        .into_iter()
        .map(|request| request.body.bytes)
        .collect();
    assert_eq!(handled, batches.map(str::as_bytes));
}

/// The header with which Asana's handshake sends its secret.
const HOOK_SECRET: &str = "x-hook-secret";

fn handshake_handler() -> Upstream {
    Upstream::start(Script::on_request(|exchange| {
        let secret = exchange.request.header(HOOK_SECRET).unwrap_or("none");
        let secret = secret.to_owned();
        exchange.execute();
        exchange.respond(200, &[(HOOK_SECRET, &secret)], b"");
    }))
}

#[test]
fn batch_recipe_does_not_replay_the_secret_of_a_handshake_to_a_stranger() {
    let upstream = handshake_handler();
    let proxy = Proxy::builder(&upstream).route(&recipe("batch")).start();
    let empty = || Req::new("POST", "/webhooks/batch");

    for (request, status, echoed) in [
        (empty().header(HOOK_SECRET, "real"), "executed", "real"),
        (empty(), "executed", "none"),
        (empty().header(HOOK_SECRET, "guess"), "executed", "guess"),
        (empty().header(HOOK_SECRET, "real"), "replayed", "real"),
    ] {
        let response = proxy.send(&request);
        assert_eq!(response.header(HOOK_SECRET), Some(echoed));
        response.assert_marked(200, status);
    }
    assert_eq!(upstream.executions_total(), 3);
}

fn other_delivery(id: &str, event_type: &str, body: &str) -> Req {
    Req::post("/webhooks/other")
        .header("X-Event-Id", id)
        .header("X-Event-Type", event_type)
        .body(body)
}

#[test]
fn other_senders_event_is_a_repeat_only_if_its_id_type_and_body_are_unchanged() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).route(&recipe("other")).start();
    let events = [
        other_delivery("1", "created", r#"{"order": 1}"#),
        other_delivery("1", "created", r#"{"order": 2}"#),
        other_delivery("1", "updated", r#"{"order": 1}"#),
        other_delivery("2", "created", r#"{"order": 1}"#),
    ];

    for (signature, status) in [("first", "executed"), ("second", "replayed")] {
        for event in &events {
            let delivery = event.clone().header("X-Signature", signature);
            proxy.send(&delivery).assert_marked(201, status);
        }
    }
    assert_eq!(upstream.executions_total(), 4);
}

#[test]
fn other_recipe_does_not_replay_the_secret_of_a_handshake_to_a_stranger() {
    let upstream = handshake_handler();
    let proxy = Proxy::builder(&upstream).route(&recipe("other")).start();
    let empty = || Req::new("POST", "/webhooks/other");

    let handshake = proxy.send(&empty().header(HOOK_SECRET, "real"));
    let stranger = proxy.send(&empty());

    assert_eq!(handshake.header(HOOK_SECRET), Some("real"));
    assert_eq!(stranger.header(HOOK_SECRET), Some("none"));
    assert_eq!(upstream.executions_total(), 2);
}

/// Finds the row of the guide's table that starts with `kind`, and returns its first inline code
/// that starts with `prefix`.
fn printed_for_sender(kind: &str, prefix: &str) -> String {
    let guide = Page::guide("webhooks").text;
    let start = format!("| {kind}");
    let row = guide.lines().find(|line| line.starts_with(&start)).unwrap();

    let code = inline_code(row).find(|code| code.starts_with(prefix));
    code.unwrap().to_owned()
}

/// Returns `other-webhooks` for a sender that has its ID in `field`, and no header for the type.
fn other_recipe_with_id(field: &str) -> String {
    recipe("other")
        .replace(r#", "header:X-Event-Type""#, "")
        .replace("header:X-Event-Id", field)
}

#[test]
fn repeated_array_runs_once_but_another_with_the_same_first_event_runs_too() {
    for (prefix, start, end) in [
        ("json:/0", "[", "]"),
        ("json:/events", r#"{"events":["#, "]}"),
    ] {
        let upstream = Upstream::payments();
        let first_id = printed_for_sender("Sends an array", prefix);
        let route = other_recipe_with_id(&first_id);
        let proxy = Proxy::builder(&upstream).route(&route).start();

        for status in ["executed", "replayed"] {
            for events in [r#"{"id":"A"}"#, r#"{"id":"A"},{"id":"B"}"#] {
                let array = Req::post("/webhooks/other").body(format!("{start}{events}{end}"));
                proxy.send(&array).assert_marked(201, status);
            }
        }

        assert_eq!(upstream.executions_total(), 2);
        assert_eq!(proxy.log_count("inside an array"), 0);
    }
}

#[test]
fn redelivered_array_runs_once_although_each_event_has_a_new_flag() {
    let upstream = Upstream::payments();
    let printed = |prefix| printed_for_sender("Sends an array", prefix);
    let route = other_recipe_with_id(&printed("json:/events"));
    let proxy = Proxy::builder(&upstream)
        .route(&format!("{route}\n{}", printed("fingerprint =")))
        .start();

    let batches = [&["A"][..], &["A", "B"], &["A", "C"], &["A", "B", "B"]];
    for (is_redelivery, status) in [(false, "executed"), (true, "replayed")] {
        for ids in batches {
            let event = |id| json!({ "id": id, "delivery": { "isRedelivery": is_redelivery } });
            let body = json!({ "events": Vec::from_iter(ids.iter().map(event)) });

            let delivery = Req::post("/webhooks/other").body(body.to_string());
            proxy.send(&delivery).assert_marked(201, status);
        }
    }

    assert_eq!(upstream.executions_total(), batches.len());
    assert_eq!(proxy.log_count("`*`"), 0);
}

#[test]
fn array_that_is_too_large_to_normalize_is_compared_byte_for_byte() {
    let upstream = Upstream::payments();
    let printed = |prefix| printed_for_sender("Sends an array", prefix);
    let route = other_recipe_with_id(&printed("json:/events"));
    let route = format!("{route}\n{}", printed("fingerprint ="));
    let delivery = |attempt: u8| {
        let event = json!({ "id": "A", "delivery": attempt, "text": "x".repeat(1000) });
        let body = json!({ "events": vec![event; 1100] });
        Req::post("/webhooks/other").body(body.to_string())
    };

    let proxy = Proxy::builder(&upstream).route(&route).start();
    proxy.send(&delivery(1)).assert_executed(201);
    proxy.send(&delivery(1)).assert_replayed(201);
    proxy.send(&delivery(2)).assert_executed(201);
    proxy.wait_log_text("byte for byte");

    let compressed = delivery(1).header("Content-Encoding", "gzip");
    assert_eq!(proxy.send(&compressed).status, 400);

    let not_a_webhook = route.replace(r#"outcome = "webhook""#, "");
    let proxy = Proxy::builder(&upstream).route(&not_a_webhook).start();
    let refusal = proxy.send(&delivery(1));
    refusal.assert_problem(400, "key-invalid", "not-executed");
    let detail = "1137412 bytes, and the limit is 1048576";
    assert!(refusal.text().contains(detail), "{}", refusal.text());

    assert_eq!(upstream.executions_total(), 2);
}

/// Returns `other-webhooks` with `settings` in place of its `when` and `reference`.
fn other_recipe_with(settings: &str) -> String {
    let route = recipe("other");
    let unedited = route.lines().filter(|line| !line.contains("X-Event-Id"));
    Vec::from_iter(unedited.chain([settings])).join("\n")
}

fn structured_cloud_events_route() -> String {
    let printed = |prefix| printed_for_sender("Sends CloudEvents", prefix);
    other_recipe_with(&[printed("when ="), printed("reference =")].join("\n"))
}

fn binary_cloud_event(id: &str) -> Req {
    Req::post("/webhooks/other")
        .header("ce-id", id)
        .header("ce-type", "sold")
        .header("ce-source", "/shop")
        .body(r#"{"id": "order-7"}"#)
}

#[test]
fn cloud_event_runs_once_in_either_mode() {
    let section = Page::guide("webhooks").section("A sender that is not listed");
    let binary = other_recipe_with(section.blocks().next().unwrap().text);
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .route(&binary.replace("other-webhooks", "binary"))
        .route(&structured_cloud_events_route())
        .start();

    let structured = |source| {
        let event = json!({ "specversion": "1.0", "id": "1", "type": "sold", "source": source });
        Req::new("POST", "/webhooks/other")
            .header(
                "Content-Type",
                "application/cloudevents+json; charset=utf-8",
            )
            .body(event.to_string())
    };
    let deliveries = [
        structured("/shop"),
        structured("/warehouse"),
        binary_cloud_event("2"),
        binary_cloud_event("3"),
    ];

    for status in ["executed", "replayed"] {
        for delivery in &deliveries {
            proxy.send(delivery).assert_marked(201, status);
        }
    }
    assert_eq!(upstream.executions_total(), 4);
}

#[test]
fn route_for_structured_cloud_events_loses_no_binary_ones() {
    let upstream = Upstream::payments();
    let route = structured_cloud_events_route();
    let proxy = Proxy::builder(&upstream).route(&route).start();

    for id in ["1", "2"] {
        proxy.send(&binary_cloud_event(id)).assert_unmarked(201);
    }
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn identical_notices_without_an_id_both_run() {
    for (field, body) in [
        ("header:X-Event-Id", r#"{"changed": "orders"}"#),
        ("json:/id", r#"{"changed": "orders"}"#),
        ("json:/0/id", r#"[{"changed": "orders"}]"#),
    ] {
        let upstream = Upstream::payments();
        let route = other_recipe_with_id(field);
        let proxy = Proxy::builder(&upstream).route(&route).start();

        for _notice in 0..2 {
            let notice = Req::post("/webhooks/other").body(body);
            proxy.send(&notice).assert_unmarked(201);
        }
        assert_eq!(upstream.executions_total(), 2);
    }
}

#[test]
fn other_senders_event_runs_again_until_it_gets_the_answer_that_its_sender_needs() {
    let upstream = Upstream::start(answer(&[], "fail"));
    let outcome = printed_for_sender("Needs a certain answer", "outcome =");
    let route = recipe("other").replace(r#"outcome = "webhook""#, &outcome);
    let proxy = Proxy::builder(&upstream).route(&route).start();
    let delivery = other_delivery("1", "created", "{}");

    proxy.send(&delivery).assert_released(200);

    upstream.set_script(acknowledge("success"));
    proxy.send(&delivery).assert_executed(200);
    proxy.send(&delivery).assert_replayed(200);
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn impatient_senders_event_does_not_wait_for_a_verdict() {
    let upstream = Upstream::start(execute_and_disconnect());
    let setting = printed_for_sender("Gives up within minutes", "unknown");
    let route = format!("{}\n{setting}", recipe("other"));
    let proxy = Proxy::builder(&upstream).route(&route).start();
    let delivery = other_delivery("1", "created", "{}");
    proxy
        .send(&delivery)
        .assert_problem(502, "outcome-unknown", "unknown");

    upstream.set_script(Script::pay());
    proxy.send(&delivery).assert_executed(201);
    proxy.send(&delivery).assert_replayed(201);
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn other_recipe_with_an_id_in_the_body_refuses_another_format() {
    let upstream = Upstream::payments();
    let route = other_recipe_with_id("json:/id");
    let proxy = Proxy::builder(&upstream).route(&route).start();

    proxy.send(&event("/webhooks/other")).assert_executed(201);
    proxy.send(&event("/webhooks/other")).assert_replayed(201);
    proxy
        .send(&form("other", "id=evt_1"))
        .assert_problem(400, "request-invalid", "not-executed");
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn other_senders_event_runs_again_after_the_printed_release() {
    let section = Page::guide("webhooks").section("A sender that is not listed");
    let [settings, commands] = &section.blocks().collect::<Vec<_>>()[..] else {
        panic!("the section should have two blocks");
    };
    let (list, release) = commands.text.split_once('\n').unwrap();

    let upstream = Upstream::payments();
    let route = other_recipe_with(settings.text);
    let proxy = Proxy::builder(&upstream).route(&route).start();

    let delivery = event("/webhooks/other")
        .header("ce-id", "delivery-1")
        .header("ce-type", "order.created")
        .header("ce-source", "https://shop.example/");
    proxy.send(&delivery).assert_executed(201);
    proxy.send(&delivery).assert_replayed(201);

    let records = expect_success(run_shell(&proxy, &list.replace("EVENT_ID", "delivery-1")));
    let (id, _) = records.lines().last().unwrap().split_once(' ').unwrap();
    expect_success(run_shell(&proxy, &release.replace("RECORD_ID", id)));

    proxy.send(&delivery).assert_executed(201);
    assert_eq!(upstream.executions_total(), 2);
}

#[test]
fn check_warns_about_a_key_inside_a_batch() {
    let route = recipe("stripe").replace("json:/id", "json:/events/0/id");
    let builder = Proxy::builder(&Upstream::payments()).route(&route);
    builder.write();
    let output = run_cli(&["check", "--config", builder.file().to_str().unwrap()]);
    assert!(
        output
            .stderr
            .contains("`json:/events/0/id` is inside an array"),
        "{output:?}"
    );
}

/// Returns a handler that answers 200 with `body`, and counts no execution.
fn answer(headers: &'static [(&str, &str)], body: impl Into<Vec<u8>>) -> Script {
    let body = body.into();
    Script::on_request(move |exchange| exchange.respond(200, headers, &body))
}

/// Returns a handler that handles the event, and answers 200 with `body`.
fn acknowledge(body: &'static str) -> Script {
    Script::on_request(move |exchange| {
        exchange.execute();
        exchange.respond(200, &[], body.as_bytes());
    })
}

fn alipay_event(id: &str) -> Req {
    form(
        "alipay",
        &format!("notify_id={id}&trade_status=TRADE_SUCCESS"),
    )
}

#[test]
fn event_is_handled_once_after_failures_inside_a_200() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream).route(&recipe("alipay")).start();
    let event = alipay_event("n1");

    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(b"fail").unwrap();
    let compressed = encoder.finish().unwrap();

    for failure in [
        answer(&[], "fail"),
        answer(&[], ""),
        answer(UTF_16, b"\xFE\xFF\0f\0a\0i\0l"),
        answer(
            &[("Content-Type", "text/html; charset=GBK")],
            "\r\nfailure\n",
        ),
        answer(&[("Content-Encoding", "gzip")], compressed),
    ] {
        upstream.set_script(failure);
        proxy.send(&event).assert_released(200);
    }

    // The preset still applies. By default, a 500 would be stored.
    upstream.set_script(Script::on_request(|exchange| {
        exchange.respond(500, &[], b"")
    }));
    proxy.send(&event).assert_released(500);

    upstream.set_script(acknowledge("success"));
    proxy.send(&event).assert_executed(200);
    let replay = proxy.send(&event);

    assert_eq!(replay.assert_replayed(200).text(), "success");
    assert_eq!(upstream.requests().len(), 7);
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn alipay_event_is_handled_once_with_the_printed_answer_in_capitals() {
    let file = read_repo_file("docs/examples/webhooks.toml");
    let printed = inline_code(&file).find(|code| code.starts_with("body!="));
    let route = recipe("alipay").replace("body!=success", printed.unwrap());

    let upstream = Upstream::start(acknowledge("SUCCESS"));
    let proxy = Proxy::builder(&upstream).route(&route).start();

    proxy.send(&alipay_event("n1")).assert_executed(200);
    proxy.send(&alipay_event("n1")).assert_replayed(200);
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn event_is_handled_once_after_a_failure_in_xml() {
    let upstream = Upstream::start(answer(
        &[],
        "<xml><return_code><![CDATA[FAIL]]></return_code></xml>",
    ));
    let proxy = Proxy::builder(&upstream).route(&recipe("wechat")).start();
    let event = Req::new("POST", "/webhooks/wechat-pay")
        .header("Content-Type", "text/xml")
        .body("<xml><transaction_id><![CDATA[42]]></transaction_id></xml>");

    proxy.send(&event).assert_released(200);

    upstream.set_script(acknowledge(
        "<xml><return_code><![CDATA[SUCCESS]]></return_code></xml>",
    ));
    proxy.send(&event).assert_executed(200);
    proxy.send(&event).assert_replayed(200);
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn delivery_waits_for_a_different_forgery_that_fails_inside_a_200() {
    let latch = Latch::new();
    let script_latch = latch.clone();
    let upstream = Upstream::start(Script::on_request(move |exchange| {
        if exchange.request.header("X-Tenant-Id").is_some() {
            script_latch.wait();
            exchange.respond(200, &[], b"fail");
        } else {
            exchange.execute();
            exchange.respond(200, &[], b"success");
        }
    }));
    let proxy = Proxy::builder(&upstream).route(&recipe("alipay")).start();

    let forgery = alipay_event("n1").header("X-Tenant-Id", "other");
    let mut forged = forgery.begin(proxy.address());
    latch.wait_for_waiters(1);
    let mut real = alipay_event("n1").begin(proxy.address());
    proxy.wait_for_waiters(1);
    latch.open();

    forged.response().assert_released(200);
    real.response().assert_executed(200);
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn body_that_could_hide_a_failure_is_an_unknown_outcome() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .defaults("max_response_body = '1KiB'")
        .route(&recipe("alipay"))
        .start();

    let truncated = Script::on_request(|exchange| {
        exchange.send(b"HTTP/1.1 200 OK\r\nContent-Length: 7\r\n\r\nfail");
        exchange.close();
    });
    let undecodable = answer(&[("Content-Encoding", "gzip")], "fail");
    let too_large = answer(&[], format!("{:2000}", "fail"));

    for (id, script) in [("n1", truncated), ("n2", undecodable), ("n3", too_large)] {
        upstream.set_script(script);
        let first = proxy.send(&alipay_event(id));
        assert_eq!(first.idempotency_status(), "unknown", "{id}: {first:?}");

        let redelivery = proxy.send(&alipay_event(id));
        redelivery.assert_problem(409, "outcome-unknown", "unknown");
    }
    assert_eq!(upstream.requests().len(), 3);
}

#[test]
fn only_a_success_in_xml_is_stored_whatever_its_charset() {
    const GBK: &[(&str, &str)] = &[("Content-Type", "text/xml; charset=GBK")];

    let xml = |code: &str, rest: &[u8]| {
        let start = format!("<xml><return_code>{code}</return_code>");
        [start.as_bytes(), rest, b"</xml>"].concat()
    };
    let event = Req::new("POST", "/webhooks/wechat-pay")
        .header("Content-Type", "text/xml")
        .body("<xml><transaction_id>1</transaction_id></xml>");

    for (script, status, deliveries) in [
        (answer(&[], "OK"), "released", 2),
        (answer(&[], xml("FAIL", b"a & b")), "released", 2),
        (answer(GBK, xml("FAIL", b"\xB7\xF1")), "released", 2),
        (answer(GBK, xml("SUCCESS", b"\xB7\xF1")), "executed", 1),
        (answer(UTF_16, xml("SUCCESS", b"")), "executed", 1),
        (answer(&[], xml("SUCCESS", b"<return_code/>")), "unknown", 1),
    ] {
        let upstream = Upstream::start(script);
        let proxy = Proxy::builder(&upstream).route(&recipe("wechat")).start();

        proxy.send(&event).assert_marked(200, status);
        proxy.send(&event);
        assert_eq!(upstream.requests().len(), deliveries);
    }
}

#[test]
fn probe_does_not_have_to_answer_with_the_success() {
    let upstream = Upstream::start(execute_and_disconnect());
    let probe = "unknown = 'probe'\nprobe = { path = '/events/{key}', verify = false }";
    let route = format!("{}\n{probe}", recipe("alipay"));
    let proxy = Proxy::builder(&upstream).route(&route).start();
    let event = alipay_event("n1");
    proxy
        .send(&event)
        .assert_problem(502, "outcome-unknown", "unknown");

    upstream.set_script(answer(&[], r#"{"id":"n1"}"#));
    proxy.send(&event).assert_replayed(200);
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn shadow_mode_does_not_take_the_unread_body_for_a_failure() {
    let upstream = Upstream::start(acknowledge("success"));
    let route = format!("{PAY}\noutcome = ['webhook', {{ release_if = ['body!=success'] }}]");
    let proxy = Proxy::builder(&upstream).route(&route).start();

    send_and_count(&proxy, &Req::pay("k"));
    send_and_count(&proxy, &Req::pay("k"));
    assert_eq!(shadow_stats(&proxy)["would_replay"], 1);
}

#[test]
fn check_refuses_body_and_negation_in_other_settings() {
    let upstream = Upstream::payments();
    for (setting, remedy) in [
        ("when = ['json:/a!=b']", "`!=` is allowed only"),
        ("outcome.release_if = ['body!=a']", "`!=` is allowed only"),
        (
            "outcome = ['stripe', { release_if = ['body!=a'] }]",
            "`!=` is allowed only",
        ),
        (
            "outcome = ['webhook', { unknown_if = ['body!=a'] }]",
            "`!=` is allowed only",
        ),
        (
            "outcome = ['webhook', { release_if = ['body!=a', 'body!=b'] }]",
            "`!=` twice",
        ),
        ("when = ['body=a']", "only for `outcome.release_if`"),
        ("when = ['body']", "only for `outcome.release_if`"),
        ("key.sources = ['body']", "`request-hash`"),
        ("key.sources = [['form:a', 'body']]", "`json:/POINTER`"),
        ("reference = ['body']", "`json:/POINTER`"),
        ("stamp = 'body'", "`json:/POINTER`"),
        ("forward_auth.identity = 'body'", "`json:/POINTER`"),
        ("probe.total = 'body'", "`json:/POINTER`"),
        (
            "unknown = 'probe'\nprobe.path = '/{key}/{body}'",
            "`{json:/order_id}`",
        ),
    ] {
        let route = format!("name = 'a'\npath = '/a'\n{setting}");
        let builder = Proxy::builder(&upstream).route(&route);
        builder.write();
        let output = run_cli(&["check", builder.file().to_str().unwrap()]);

        assert_eq!(output.code, 78, "{setting}: {output:?}");
        assert!(output.stderr.contains(remedy), "{setting}: {output:?}");
    }
}
