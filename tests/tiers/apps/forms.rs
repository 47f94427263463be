//! Chromium sends forms that have no key to four unmodified applications, directly and through the
//! file of the guide on HTML forms. `forms/visit.js` has the steps, and the guide's table has the
//! expected counts. An order is a purchase, a bill or an issue, and is named after its step.

use std::thread;

use rusqlite::Connection;

use crate::{
    bank::gunicorn_in,
    redmine::Redmine,
    shop::Shop,
    support::{forms_guide, port::ReservedPort, proxy::Proxy, repo::read_repo_file},
    tools,
};

/// The name of the orders that each row of the guide's table counts, and how many the customers
/// intend.
const INTENDED: [(&str, usize); 10] = [
    ("typo", 1),
    ("double click", 1),
    ("late click", 1),
    ("lost response", 1),
    ("lost, other tab", 1),
    ("two customers", 2),
    ("after Back", 1),
    ("crash", 1),
    ("bought again", 2),
    ("logged out", 0),
];

/// A running application, and what its owner changes in the guide's file.
struct Site {
    /// Selects the application in `forms/shops.js`.
    name: &'static str,
    url: String,
    form_path: &'static str,
    health_path: &'static str,
    cookies: &'static [&'static str],
    /// Reads the name of each order from the database. It owns the application's process.
    read_orders: Box<dyn Fn() -> Vec<String>>,
}

#[derive(Clone, Copy)]
enum Entry {
    Direct,
    Enforcing,
}

#[derive(Debug)]
struct Visit {
    /// The page after each submission or reload, as `ORDER: PAGE`.
    pages: Vec<String>,
    orders: Vec<String>,
}

impl Site {
    fn oscar() -> Self {
        let shop = python_shop("oscar");
        let query = "SELECT notes FROM order_order \
                     JOIN order_shippingaddress address ON address.id = shipping_address_id";

        Self {
            name: shop.name,
            url: shop.url(),
            form_path: "/checkout/preview/",
            health_path: "/static/oscar/favicon.ico",
            cookies: &["sessionid", "csrftoken"],
            read_orders: Box::new(move || select(&shop, query)),
        }
    }

    fn ihatemoney() -> Self {
        let shop = python_shop("ihatemoney");

        Self {
            name: shop.name,
            url: shop.url(),
            form_path: "/{project}/add",
            health_path: "/healthcheck",
            cookies: &["session"],
            // The demonstration project starts with three bills.
            read_orders: Box::new(move || select(&shop, "SELECT what FROM bill WHERE id > 3")),
        }
    }

    fn redmine() -> Self {
        let redmine = Redmine::start();

        Self {
            name: "redmine",
            url: redmine.url(),
            form_path: "/projects/{project}/issues",
            health_path: "/favicon.ico",
            cookies: &["Redmine"],
            read_orders: Box::new(move || redmine.issues().into_values().collect()),
        }
    }

    fn laravel() -> Self {
        let shop = Shop::laravel();

        Self {
            name: shop.name,
            url: shop.url(),
            form_path: "/checkout",
            health_path: "/health",
            cookies: &["laravel_session", "XSRF-TOKEN"],
            read_orders: Box::new(move || select(&shop, "SELECT item FROM orders")),
        }
    }

    fn file(&self) -> String {
        let cookies = self.cookies.join(r#"", "cookie:"#);

        forms_guide::enforcing_file()
            .replace("/checkout/preview/", self.form_path)
            .replace("/health", self.health_path)
            .replace(r#"sessionid", "cookie:csrftoken"#, &cookies)
    }

    /// Runs a scenario of `forms/visit.js`.
    fn browse(&self, scenario: &str, entry: Entry) -> Visit {
        let backend = ReservedPort::new();
        let backend_url = format!("http://{}", backend.address);
        let proxy = match entry {
            Entry::Direct => None,
            Entry::Enforcing => Some(Proxy::with_printed_file(&backend_url, &self.file())),
        };
        let entry_address = proxy
            .as_ref()
            .map_or(backend.address, |proxy| proxy.address().tcp());

        let pages = tools::stdout(
            tools::node("../apps/forms/visit.js")
                .args([scenario, self.name, &self.url])
                .arg(backend.address.port().to_string())
                .arg(format!("http://{entry_address}")),
        );
        if let Some(proxy) = proxy {
            proxy.expect_no_problem();
        }

        Visit {
            pages: pages.lines().map(str::to_owned).collect(),
            orders: (self.read_orders)(),
        }
    }
}

impl Visit {
    /// Returns the count for each row of the guide's table, of which the last is the total.
    fn counts(&self) -> Vec<usize> {
        let count = |name| self.orders.iter().filter(|order| *order == name).count();
        let steps = INTENDED.iter().map(|(name, _)| count(name));
        steps.chain([self.orders.len()]).collect()
    }
}

fn python_shop(name: &'static str) -> Shop {
    Shop::start(name, |address| {
        gunicorn_in(name, &format!("forms.{name}_shop"), address)
    })
}

fn select(shop: &Shop, query: &str) -> Vec<String> {
    let database = Connection::open(shop.dir.path().join("shop.db")).unwrap();
    let mut statement = database.prepare(query).unwrap();

    let rows = statement.query_map([], |row| row.get(0)).unwrap();
    rows.map(Result::unwrap).collect()
}

/// Returns a column of the guide's table of results.
fn published_counts(heading: &str) -> Vec<usize> {
    let guide = read_repo_file(forms_guide::PAGE);
    let mut rows = guide
        .lines()
        .skip_while(|line| !line.starts_with("| The customer |"))
        .take_while(|line| line.starts_with('|'))
        .map(|row| row.split('|').map(|cell| cell.trim_matches([' ', '*'])));

    let column = rows.next().unwrap().position(|cell| cell == heading);
    rows.skip(1)
        .map(|mut row| row.nth(column.unwrap()).unwrap().parse().unwrap())
        .collect()
}

/// Makes both visits at the same time, each on its own instance of the application. In the steps
/// `cookie_rewritten`, the form is sent again with a newer cookie, which does not get the replay.
fn check_visits(start: fn() -> Site, heading: &str, cookie_rewritten: &[&str]) {
    let (direct, enforced) = thread::scope(|scope| {
        let direct = scope.spawn(|| start().browse("visit", Entry::Direct));
        let enforced = start().browse("visit", Entry::Enforcing);
        (direct.join().unwrap(), enforced)
    });
    println!("{heading}, directly: {direct:?}");

    let resent = |step: &str| {
        if cookie_rewritten.contains(&step) {
            format!("{step}: error page")
        } else {
            format!("{step}: confirmed")
        }
    };
    assert_eq!(
        enforced.pages,
        [
            "bought again: confirmed",
            "typo: invalid",
            "typo: confirmed",
            "double click: confirmed",
            &resent("late click"),
            "lost response: no connection",
            "lost response: confirmed",
            "lost, other tab: no connection",
            &resent("lost, other tab"),
            "two customers: confirmed",
            "two customers: confirmed",
            "after Back: confirmed",
            "crash: error page",
            "crash: error page",
            "bought again: confirmed",
            "logged out: refused",
        ]
    );

    let counts = enforced.counts();
    assert_eq!(counts[..INTENDED.len()], INTENDED.map(|(_, count)| count));
    assert_eq!(counts, published_counts("Each with oncegate"));
    assert_eq!(direct.counts(), published_counts(heading));
}

#[test]
fn django_oscar() {
    check_visits(Site::oscar, "Oscar", &[]);
}

#[test]
fn ihatemoney() {
    let cookie_rewritten = ["late click", "lost, other tab"];
    check_visits(Site::ihatemoney, "ihatemoney", &cookie_rewritten);
}

#[test]
fn redmine() {
    check_visits(Site::redmine, "Redmine", &["lost, other tab"]);
}

#[test]
fn laravel() {
    check_visits(Site::laravel, "Laravel", &["late click", "lost, other tab"]);
}

/// This is the limit with which the guide starts.
#[test]
fn same_form_after_back_gets_the_first_confirmation_although_the_basket_has_changed() {
    let direct = Site::oscar().browse("back", Entry::Direct);
    assert_eq!(direct.orders, ["first basket", "second basket"]);

    let enforced = Site::oscar().browse("back", Entry::Enforcing);
    assert_eq!(enforced.orders, ["first basket"]);
    assert_eq!(
        enforced.pages,
        [
            "first basket: confirmed",
            "second basket: another order confirmed"
        ]
    );
}
