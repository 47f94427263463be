//! With the forms guide's file, a customer who returns to the confirmation orders once.
//!
//! Chromium caches the response to a POST, and a reload adds its validators to the form's request.

use serde_json::json;

use crate::{
    clients::Client,
    server::Server,
    support::{client::Req, forms_guide, http1::Address, port::ReservedPort, proxy::Proxy},
    tools,
};

const VALIDATORS: [&str; 4] = ["strong-etag", "weak-etag", "last-modified", "both"];

/// The number of times that `reloads.js` reads the confirmation.
const VIEWS: usize = 6;

/// Express, and a customer's browser.
struct Checkout {
    browser: Client,
    _express: Server,
    port: ReservedPort,
}

impl Checkout {
    fn start() -> Self {
        let port = ReservedPort::new();
        let mut node = tools::node("express/checkout.js");
        Self {
            browser: Client::spawn(&mut tools::node("clients/reloads.js")),
            _express: Server::start(node.arg(port.address.port().to_string()), port.address),
            port,
        }
    }

    fn url(&self) -> String {
        format!("http://{}", self.port.address)
    }

    /// Visits the shop at `url` once for each kind of validator, and returns the confirmations.
    fn visit(&self, url: &str) -> [String; 4] {
        VALIDATORS.map(|kind| {
            let basket = format!("{url}/basket/{kind}");
            self.browser.pay(&json!({ "url": basket }))
        })
    }

    fn orders(&self) -> [u64; 4] {
        let express = Address::Tcp(self.port.address);
        let orders = Req::get("/orders").send(&express).json();
        VALIDATORS.map(|kind| orders[kind].as_u64().unwrap())
    }
}

#[test]
fn reload_back_and_forward_order_once_after_each_kind_of_validator() {
    let shop = Checkout::start();
    let proxy = Proxy::with_printed_file(&shop.url(), &forms_guide::enforcing_file());

    let confirmations = shop.visit(&format!("http://{}", proxy.address().tcp()));

    assert_eq!(shop.orders(), [1; 4], "{confirmations:#?}");
    for shown in confirmations {
        assert_eq!(shown, ["Order 1"; VIEWS].join(", "));
    }
}

/// With a strong validator, Chromium asks for the rest of the page with `Range` and `If-Range`.
#[test]
fn reload_of_a_page_that_was_cut_off_orders_once() {
    let shop = Checkout::start();
    let proxy = Proxy::with_printed_file(&shop.url(), &forms_guide::enforcing_file());

    for kind in VALIDATORS {
        let basket = format!("http://{}/basket/{kind}", proxy.address().tcp());
        let visit = json!({ "url": basket, "isCutOff": true });
        assert_eq!(shop.browser.pay(&visit), "Order 1");
    }

    assert_eq!(shop.orders(), [1; 4]);
}

#[test]
fn each_reload_and_click_orders_without_oncegate() {
    let shop = Checkout::start();

    shop.visit(&shop.url());

    assert_eq!(shop.orders(), [4; 4]);
}
