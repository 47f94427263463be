//! Chromium orders from a Django shop directly, and through each of the two files for a form.
//! It also reloads oncegate's error page.

use std::fs;

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::{
    outages::{self, Gate},
    server::Server,
    support::{
        comparison::{Difference, assert_same_except},
        forms_guide,
        port::ReservedPort,
        proxy::Proxy,
        repo::read_repo_file,
        upstream::{Script, Upstream},
    },
    tools,
};

/// The heading of oncegate's page for browsers.
const REFUSAL: &str = "We could not confirm this request";

/// The shop's form, as an example file expects it.
#[derive(Clone, Copy)]
struct Form {
    path: &'static str,
    has_hidden_field: bool,
}

impl Form {
    fn start_shop(self, port: &ReservedPort, dir: &TempDir) -> Server {
        let mut gunicorn = tools::python();
        gunicorn
            .args(["-m", "gunicorn", "checkout.django_shop", "--preload"])
            // Chromium opens idle connections, each of which would block a synchronous worker.
            .args(["--threads=8", "--timeout=0", "--graceful-timeout=1"])
            .args(["--no-control-socket", "--log-level=critical"])
            .arg(format!("--bind={}", port.address))
            .env("SHOP_DIR", dir.path())
            .env("CHECKOUT_PATH", self.path)
            .env("HAS_HIDDEN_FIELD", self.has_hidden_field.to_string());
        Server::start(&mut gunicorn, port.address)
    }

    /// Returns what the customer saw, and how many orders the shop has.
    fn visit(self, file: Option<&str>) -> (Value, usize) {
        let (port, dir) = (ReservedPort::new(), tempfile::tempdir().unwrap());
        let mut shop = Some(self.start_shop(&port, &dir));

        let url = format!("http://{}", port.address);
        let mut gate =
            file.map(|file| Gate::start(file, |file| Proxy::with_printed_file(&url, file)));
        let entry = gate
            .as_ref()
            .map_or(port.address, |gate| gate.proxy.address().tcp());

        let mut script = tools::node("checkout/customer.js");
        script.arg(format!("http://{entry}{}", self.path));
        let seen = outages::run(&mut script, gate.as_mut(), |is_running| {
            shop = is_running.then(|| self.start_shop(&port, &dir));
        });

        let orders = fs::read_to_string(dir.path().join("orders")).unwrap();
        (seen, orders.lines().count())
    }

    fn compare(self, file: &str) {
        let (direct, direct_orders) = self.visit(None);
        let (proxied, proxied_orders) = self.visit(Some(file));

        assert_eq!(
            direct["expired credential"],
            json!(["Log in", "Checkout", "Order 3 of alice"])
        );
        assert_eq!(direct["guest"], json!(["Order 4 of guest"]));
        let intended = [
            Difference {
                scenario: "API outage",
                proxied: json!([REFUSAL, "Order 5 of alice"]),
                reason: "oncegate's page replaces the browser's",
            },
            Difference {
                scenario: "store outage",
                proxied: json!([REFUSAL, "Order 6 of alice"]),
                reason: "nothing is ordered without a record, so the reload orders",
            },
            Difference {
                scenario: "form sent twice",
                proxied: json!(["Order 7 of alice", "Order 7 of alice"]),
                reason: "this is the duplicate",
            },
        ];
        assert_same_except(&direct, &proxied, &intended);
        assert_eq!((direct_orders, proxied_orders), (8, 7));
    }
}

#[test]
fn customer_sees_the_same_with_the_file_for_forms() {
    let form = Form {
        path: "/checkout/preview/",
        has_hidden_field: false,
    };
    form.compare(&forms_guide::enforcing_file());
}

#[test]
fn customer_sees_the_same_with_the_file_for_a_hidden_field() {
    let form = Form {
        path: "/checkout",
        has_hidden_field: true,
    };
    form.compare(&read_repo_file("docs/examples/hidden-field.toml"));
}

#[test]
fn reload_of_the_error_page_orders_nothing_if_every_response_rewrites_the_session_cookie() {
    const FORM: &[u8] = br#"<link rel="icon" href="data:,">
        <form method="post" action="/checkout/preview/"><button name="item">Order</button></form>"#;

    let upstream = Upstream::start(Script::on_request(|exchange| {
        if exchange.request.method == "POST" {
            exchange.execute();
        } else {
            let cookie = format!("sessionid={}; Path=/", exchange.request.connection);
            let headers = [("Content-Type", "text/html"), ("Set-Cookie", &cookie)];
            exchange.respond(200, &headers, FORM);
        }
        // The next request then has another connection, and gets another cookie.
        exchange.close();
    }));
    let proxy = Proxy::with_printed_file(&upstream.url(), &forms_guide::enforcing_file());

    let form_url = format!("http://{}/form", proxy.address().tcp());
    let headings = tools::stdout(tools::node("checkout/reload.js").arg(form_url));

    assert_eq!(Vec::from_iter(headings.lines()), [REFUSAL, REFUSAL]);
    assert_eq!(upstream.executions_total(), 1);
}
