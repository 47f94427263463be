//! One customer's visit to a shop, from login to logout, on five frameworks with their default
//! authentication. oncegate has the tutorial's file, and the customer's page has the client guide's
//! functions, both as printed. `visit/visit.js` has the steps.
//!
//! Each shop in `visit/` has the users `alice` and `bob`, and these endpoints:
//!
//! - `GET /me` returns the user's `id`, or 401.
//! - `POST /api/payments` refuses an invalid `postcode` and the `card` named `declined`. Otherwise
//!   it appends a line of JSON to `$SHOP_DIR/payments`, and returns that line.

use std::{fs, net::SocketAddr, process::Command};

use serde_json::Value;

use crate::{
    bank::gunicorn,
    shop::Shop,
    support::{
        page::{enforcing_starter, starter},
        proxy::Proxy,
        repo::read_repo_file,
        report,
    },
    tools,
};

/// What the customer is told after each submission of each step. A payment's number is its line in
/// the shop's records, so a gap is a payment that the customer never learns of.
const TOLD_BY_THE_SHOP: [&str; 9] = [
    "typo: refused: postcode; payment 1",
    "declined card: refused: declined; payment 2",
    "lost, then renewed: outcome unknown; payment 4",
    "double click: payment 5; payment 6",
    "logged out: please log in; payment 7",
    "lost, then 401: outcome unknown after POST /api/payments: 401; payment 9",
    "lost, then edited: outcome unknown; payment 11",
    "lost decline, then edited: outcome unknown; payment 12",
    "same key: payment 13; payment 14",
];

const TOLD_WHEN_ENFORCING: [&str; 9] = [
    "typo: refused: postcode, executed; payment 1, executed",
    "declined card: refused: declined, executed; payment 2, executed",
    "lost, then renewed: outcome unknown; payment 3, replayed",
    "double click: payment 4, executed; payment 4, replayed",
    "logged out: please log in, not-executed; payment 5, executed",
    "lost, then 401: outcome unknown after POST /api/payments: 401; payment 6, replayed",
    "lost, then edited: outcome unknown; payment 7, replayed, for the earlier form",
    "lost decline, then edited: outcome unknown; \
     refused: declined, replayed, for the earlier form; payment 8, executed",
    "same key: payment 9, executed; payment 10, executed",
];

/// The user and order of each payment that the customers intend.
const INTENDED: [&str; 10] = [
    "alice: typo",
    "alice: declined card",
    "alice: lost, then renewed",
    "alice: double click",
    "alice: logged out",
    "alice: lost, then 401",
    "alice: lost, then edited",
    "alice: lost decline, then edited",
    "alice: same key",
    "bob: same key",
];

/// The payments that a shop makes twice unless oncegate enforces.
const DUPLICATED: [&str; 4] = [
    "alice: lost, then renewed",
    "alice: double click",
    "alice: lost, then 401",
    "alice: lost, then edited",
];

#[derive(Clone, Copy)]
enum Mode {
    Shadow,
    Enforce,
}

impl Shop {
    /// Starts oncegate with the file from `oncegate init`.
    fn oncegate(&self, mode: Mode) -> Proxy {
        let file = match mode {
            Mode::Shadow => starter(),
            Mode::Enforce => enforcing_starter(),
        };

        Proxy::with_printed_file(&self.url(), &file)
    }

    /// Returns the command for a script in `visit/` whose customers connect to `address`.
    fn customer(&self, script: &str, address: SocketAddr) -> Command {
        let functions = read_repo_file("docs/examples/browser/post-once.js")
            + &read_repo_file("docs/examples/browser/submit-order.js");

        let mut node = tools::node(&format!("../apps/visit/{script}"));
        node.env("SHOP", self.name)
            .env("SHOP_DIR", self.dir.path())
            .env("SHOP_URL", format!("http://{address}"))
            .env("CLIENT_GUIDE", functions);
        node
    }

    /// Empties the shop's records of payments, and makes the visit through `address`.
    fn visit(&self, address: SocketAddr) -> Visit {
        let records = self.dir.path().join("payments");
        fs::write(&records, "").unwrap();

        let output = tools::stdout(&mut self.customer("visit.js", address));
        let mut output: Value = serde_json::from_str(&output).unwrap();

        let records = fs::read_to_string(records).unwrap();
        let payments = records.lines().map(|line| {
            let payment: Value = serde_json::from_str(line).unwrap();
            let field = |name: &str| payment[name].as_str().unwrap();
            format!("{}: {}", field("user"), field("order_id"))
        });

        Visit {
            told: serde_json::from_value(output["told"].take()).unwrap(),
            responses: serde_json::from_value(output["responses"].take()).unwrap(),
            payments: payments.collect(),
        }
    }

    fn check_visits(&self) {
        let direct = self.visit(self.port.address);
        let with_duplicates = INTENDED.map(|payment| {
            let times = if DUPLICATED.contains(&payment) { 2 } else { 1 };
            vec![payment; times]
        });
        assert_eq!(direct.told, TOLD_BY_THE_SHOP);
        assert_eq!(direct.payments, with_duplicates.concat());

        let proxy = self.oncegate(Mode::Shadow);
        let shadow = self.visit(proxy.address().tcp());
        assert_eq!(shadow.told, direct.told);
        assert_eq!(shadow.payments, direct.payments);
        for (shadow, direct) in shadow.responses.iter().zip(&direct.responses) {
            assert_eq!(shadow, direct);
        }
        assert_eq!(shadow.responses.len(), direct.responses.len());
        proxy.wait_until("shadow mode has seen a duplicate", || {
            shadow_count(&proxy, "would_replay") > 0
        });

        let proxy = self.oncegate(Mode::Enforce);
        let enforced = self.visit(proxy.address().tcp());
        assert_eq!(enforced.told, TOLD_WHEN_ENFORCING);
        assert_eq!(enforced.payments, INTENDED);
        proxy.expect_no_problem();
    }
}

struct Visit {
    /// Has one entry for each step.
    told: Vec<String>,
    /// The status, headers and body of every response, without their random parts.
    responses: Vec<String>,
    /// The shop's own records, in the form of [`INTENDED`].
    payments: Vec<String>,
}

fn shadow_count(proxy: &Proxy, name: &str) -> u64 {
    let route = report::route(proxy, "create-payment");
    route["shadow"][name].as_u64().unwrap_or_default()
}

#[test]
fn django_with_simplejwt() {
    Shop::start("django", |address| gunicorn("visit.django_shop", address)).check_visits();
}

#[test]
fn express_with_express_session() {
    let shop = Shop::start("express", |address| {
        let mut node = tools::node("../apps/visit/express_shop.js");
        node.arg(address.port().to_string());
        node
    });
    shop.check_visits();
}

#[test]
fn flask_login_with_strong_session_protection() {
    Shop::start("flask", |address| gunicorn("visit.flask_shop", address)).check_visits();
}

#[test]
fn rails_with_devise() {
    let shop = Shop::start("rails", |address| {
        let mut puma = tools::command("puma");
        puma.args(["--bind", &format!("tcp://{address}")])
            .arg("../apps/visit/rails_shop.ru");
        puma
    });
    shop.check_visits();
}

#[test]
fn laravel_with_several_workers() {
    Shop::laravel().check_visits();
}

/// Laravel writes the whole session at the end of every request. A lookup that ran beside the
/// payment could therefore restore the cart that the payment had emptied.
#[test]
fn shadow_mode_does_not_restore_an_emptied_cart_in_laravel() {
    const TRIES: u64 = 60;

    let shop = Shop::laravel();
    let proxy = shop.oncegate(Mode::Shadow);

    let mut customer = shop.customer("cart.js", proxy.address().tcp());
    let returned_carts = tools::stdout(customer.arg(TRIES.to_string()));
    assert_eq!(returned_carts.trim(), "0");

    proxy.wait_until("every payment is counted", || {
        shadow_count(&proxy, "would_execute") + shadow_count(&proxy, "not_observed") == TRIES
    });
    assert_ne!(shadow_count(&proxy, "would_execute"), 0);
}
