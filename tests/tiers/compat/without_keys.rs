//! The file of the guide for clients without keys, with a client library that retries by itself.

mod csrf;

use std::sync::atomic::{AtomicUsize, Ordering};

use serde_json::json;

use crate::{
    clients::Client,
    support::{
        fault_relay::FaultRelay,
        page::{Page, enforcing},
        proxy::Proxy,
        upstream::{Script, Upstream},
    },
};

/// The section that lets a retry through after an error.
const CHOICE: &str = "Choose what happens after an error";

/// urllib3 and oncegate, in front of an API.
struct Shop {
    client: Client,
    network: FaultRelay,
    api: Upstream,
    _proxy: Proxy,
}

impl Shop {
    /// Enforces the last file of `page`. The API answers its nth order with `status_of(n)`.
    fn start(page: &Page, status_of: impl Fn(usize) -> u16 + Send + Sync + 'static) -> Self {
        let attempts = AtomicUsize::new(0);
        let api = Upstream::start(Script::on_request(move |exchange| {
            if exchange.request.target == "/health" {
                return exchange.respond(200, &[], b"");
            }

            exchange.execute();
            let attempt = attempts.fetch_add(1, Ordering::Relaxed) + 1;
            let (status, body) = match status_of(attempt) {
                201 => (201, json!({ "id": format!("pay_{attempt}") })),
                error => (error, json!({ "error": { "code": "failed" } })),
            };
            exchange.respond(status, &[], body.to_string().as_bytes());
        }));

        let file = page.without("Enforce").configurations().pop().unwrap();
        let proxy = Proxy::with_printed_file(&api.url(), &enforcing(&file));
        Self {
            client: Client::python("urllib3"),
            network: FaultRelay::start(proxy.address().clone()),
            api,
            _proxy: proxy,
        }
    }

    fn order(&self, user: &str, key: Option<&str>) -> String {
        let url = format!("http://{}/api", self.network.address());
        self.client.pay(&json!({
            "url": url, "token": user, "key": key, "amount": 1, "retried_statuses": [500, 503]
        }))
    }
}

fn guide() -> Page {
    Page::guide("without-keys").without("If you already enforce")
}

#[test]
fn retry_after_a_lost_response_orders_once() {
    for page in [guide().without(CHOICE), guide()] {
        let shop = Shop::start(&page, |_| 201);
        shop.network.lose_reply_to(b"POST /");

        assert_eq!(shop.order("alice", None), "pay_1");

        assert_eq!(shop.network.lost_replies(), 1);
        assert_eq!(shop.api.executions_total(), 1);
    }
}

#[test]
fn two_users_order_twice_and_so_do_two_keys() {
    let shop = Shop::start(&guide().without(CHOICE), |_| 201);

    for _attempt in 0..2 {
        assert_eq!(shop.order("alice", None), "pay_1");
        assert_eq!(shop.order("bob", None), "pay_2");
        assert_eq!(shop.order("alice", Some("k1")), "pay_3");
        assert_eq!(shop.order("alice", Some("k2")), "pay_4");
    }
    assert_eq!(shop.api.executions_total(), 4);
}

#[test]
fn retry_after_an_error_succeeds_only_with_the_choice_and_without_a_key() {
    for (status, refusal) in [(500, "500 failed"), (503, "409 outcome-unknown")] {
        for (page, key, expected) in [
            (guide().without(CHOICE), None, (refusal, 1)),
            (guide(), None, ("pay_2", 2)),
            (guide(), Some("k1"), (refusal, 1)),
        ] {
            let shop = Shop::start(&page, move |attempt| match attempt {
                1 => status,
                _ => 201,
            });

            let result = shop.order("alice", key);

            assert_eq!((&*result, shop.api.executions_total()), expected);
        }
    }
}
