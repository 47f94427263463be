//! Chromium sends forms that have no key to five applications, directly and through the file of the
//! guide on HTML forms. `forms/visit.js` has the steps, and `docs/testing.md` has the expected
//! counts. An order is a purchase, a bill or an issue, and is named after its step.

mod cookies;

use rusqlite::Connection;

use crate::{
    bank::gunicorn_in,
    redmine::Redmine,
    shop::Shop,
    support::{
        client::parallel, forms_guide, port::ReservedPort, proxy::Proxy, repo::read_repo_file,
    },
    tools,
};

/// The name of the orders that each row of the published table counts, and how many the customers
/// intend.
const INTENDED: [(&str, usize); 11] = [
    ("typo", 1),
    ("double click", 1),
    ("late click", 1),
    ("lost response", 1),
    ("late reload", 1),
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
    /// The route's `when` line, if the path does not select the form.
    when: &'static str,
    health_path: &'static str,
    cookies: &'static [&'static str],
    /// Reads the name of each order from the database. It owns the application's process.
    read_orders: Box<dyn Fn() -> Vec<String>>,
}

#[derive(Clone, Copy)]
enum Entry {
    Direct,
    PrintedFile,
    /// The printed file, with a `retention` that a test can wait for.
    ShortRetention,
    OptionalStep,
    LaravelSettings,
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
            when: "",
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
            when: "",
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
            when: "",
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
            when: "",
            health_path: "/health",
            cookies: &["laravel_session", "XSRF-TOKEN"],
            read_orders: Box::new(move || select(&shop, "SELECT item FROM orders")),
        }
    }

    fn php() -> Self {
        let shop = Shop::php("php", "../apps/forms/php_shop.php");

        Self {
            name: shop.name,
            url: shop.url(),
            form_path: "/index.php",
            when: forms_guide::QUERY_CONDITION,
            health_path: "/health",
            cookies: &["PHPSESSID"],
            read_orders: Box::new(move || select(&shop, "SELECT item FROM orders")),
        }
    }

    fn adapt(&self, file: &str) -> String {
        let address = format!("\"{}\"\n{}", self.form_path, self.when);
        let cookies = self.cookies.join(r#"", "cookie:"#);

        file.replace(r#""/checkout/preview/""#, &address)
            .replace("/health", self.health_path)
            .replace(r#"sessionid", "cookie:csrftoken"#, &cookies)
    }

    /// Runs a scenario of `forms/visit.js`.
    fn browse(&self, scenario: &str, entry: Entry) -> Visit {
        let backend = ReservedPort::new();
        let backend_url = format!("http://{}", backend.address);
        let proxy = entry
            .file()
            .map(|file| Proxy::with_printed_file(&backend_url, &self.adapt(&file)));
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

impl Entry {
    fn file(self) -> Option<String> {
        let file = forms_guide::enforcing_file();

        match self {
            Self::Direct => None,
            Self::PrintedFile => Some(file),
            Self::ShortRetention => {
                // These limits must be shorter than `retention`.
                let limits = "[upstream]\nresponse_timeout = '20s'\nmax_execution = '20s'";
                Some(
                    file.replace("\"20m\"", "'30s'")
                        .replace("[upstream]", limits),
                )
            }
            Self::OptionalStep => Some(forms_guide::with_optional_step(&file)),
            Self::LaravelSettings => Some(forms_guide::with_laravel_settings(&file)),
        }
    }
}

impl Visit {
    fn count(&self, name: &str) -> usize {
        self.orders.iter().filter(|order| *order == name).count()
    }

    fn confirmations(&self, name: &str) -> usize {
        let confirmed = format!("{name}: confirmed");
        self.pages.iter().filter(|page| **page == confirmed).count()
    }

    /// Asserts that no step lost an order, added a duplicate or confirmed an order that does not
    /// exist. A confirmation may be missing only where that has prevented a duplicate.
    fn assert_no_worse_than(&self, direct: &Self) {
        for (name, intended) in INTENDED {
            let (orders, confirmations) = (self.count(name), self.confirmations(name));

            assert!((intended..=direct.count(name)).contains(&orders), "{name}");
            assert!(confirmations <= orders, "{name}");
            if orders == direct.count(name) {
                assert!(confirmations >= direct.confirmations(name), "{name}");
            }
        }
    }

    /// Asserts every page of the scenario `visit`. Each step ends with its confirmation, unless
    /// `unconfirmed` has another page for it.
    fn assert_pages(&self, unconfirmed: &[&str]) {
        let resent = |step: &str| {
            let other = unconfirmed.iter().find(|page| page.starts_with(step));
            other.map_or(format!("{step}: confirmed"), ToString::to_string)
        };

        assert_eq!(
            self.pages,
            [
                "bought again: confirmed",
                "typo: invalid",
                "typo: confirmed",
                "double click: confirmed",
                &resent("late click"),
                "lost response: no connection",
                "lost response: confirmed",
                "late reload: no connection",
                &resent("late reload"),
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

/// Runs a scenario for all entries at the same time, each on its own instance of the application.
fn browse_each<const N: usize>(
    start: fn() -> Site,
    scenario: &str,
    entries: [Entry; N],
) -> [Visit; N] {
    let visits = parallel(N, |index| start().browse(scenario, entries[index]));
    println!("{scenario}: {visits:?}");
    visits.try_into().unwrap()
}

/// Asserts an application's column of the published table. A cell has a count for each of `visits`,
/// and the last row has the totals.
fn assert_published(heading: &str, visits: &[&Visit]) {
    let cell = |count: &dyn Fn(&Visit) -> usize| {
        let counts = visits.iter().map(|visit| count(visit).to_string());
        counts.collect::<Vec<_>>().join(" / ")
    };
    let steps = INTENDED.map(|(name, _)| cell(&|visit| visit.count(name)));
    let total = cell(&|visit| visit.orders.len());

    let page = read_repo_file("docs/testing.md");
    let mut rows = page
        .lines()
        .skip_while(|line| !line.starts_with("| The customer | Oscar |"))
        .take_while(|line| line.starts_with('|'))
        .map(|row| row.split('|').map(str::trim));
    let column = rows.next().unwrap().position(|cell| cell == heading);
    let published = rows.skip(1).map(|mut row| row.nth(column.unwrap()));
    let published: Vec<_> = published.map(Option::unwrap).collect();

    assert_eq!([&steps[..], &[total]].concat(), published);
}

/// Checks an application whose token lasts the session, which rules out the optional step.
fn check_printed_file(start: fn() -> Site, heading: &str) {
    let [direct, printed] = browse_each(start, "visit", [Entry::Direct, Entry::PrintedFile]);

    printed.assert_no_worse_than(&direct);
    printed.assert_pages(&[]);
    assert_published(heading, &[&direct, &printed]);
}

/// Checks an application whose token changes with each load of the page. Returns the visits through
/// the printed file and with the optional step.
fn check_both_files(start: fn() -> Site, heading: &str) -> [Visit; 2] {
    let entries = [Entry::Direct, Entry::PrintedFile, Entry::OptionalStep];
    let [direct, printed, optional] = browse_each(start, "visit", entries);

    printed.assert_no_worse_than(&direct);
    optional.assert_no_worse_than(&direct);
    for (name, intended) in INTENDED {
        assert_eq!(optional.count(name), intended, "{name}");
    }
    assert_published(heading, &[&direct, &printed, &optional]);

    [printed, optional]
}

#[test]
fn django_oscar() {
    let [printed, optional] = check_both_files(Site::oscar, "Oscar");
    printed.assert_pages(&["late reload: refused"]);
    optional.assert_pages(&[]);
}

#[test]
fn ihatemoney() {
    let [printed, optional] = check_both_files(Site::ihatemoney, "ihatemoney");
    printed.assert_pages(&[]);
    optional.assert_pages(&["late click: error page", "lost, other tab: error page"]);
}

#[test]
fn redmine() {
    let [printed, optional] = check_both_files(Site::redmine, "Redmine");
    printed.assert_pages(&[]);
    optional.assert_pages(&["lost, other tab: error page"]);
}

#[test]
fn laravel() {
    check_printed_file(Site::laravel, "Laravel");
}

/// After each double click, the browser gets no cookie, and must still reach its confirmation.
#[test]
fn laravel_settings_stop_a_late_click_and_keep_the_session() {
    let [visit] = browse_each(Site::laravel, "visit", [Entry::LaravelSettings]);

    visit.assert_pages(&[]);
    for (name, intended) in INTENDED {
        // This reload comes after the window.
        let duplicates = usize::from(name == "late reload");
        assert_eq!(visit.count(name), intended + duplicates, "{name}");
    }
}

#[test]
fn plain_php() {
    check_printed_file(Site::php, "PHP");
}

/// This and the next test show why the optional step needs a token that changes.
#[test]
fn identical_form_orders_another_basket_after_15_seconds_unless_the_optional_step_is_taken() {
    let entries = [Entry::Direct, Entry::PrintedFile, Entry::OptionalStep];
    let [direct, printed, optional] = browse_each(Site::php, "anotherBasket", entries);

    assert_eq!(direct.orders, ["first basket", "second basket"]);
    assert_eq!(printed.orders, direct.orders);
    assert_eq!(
        printed.pages,
        ["first basket: confirmed", "second basket: confirmed"]
    );

    assert_eq!(optional.orders, ["first basket"]);
    assert_eq!(optional.pages[1], "second basket: another order confirmed");
}

#[test]
fn identical_form_orders_another_basket_after_a_crash_unless_the_optional_step_is_taken() {
    let entries = [Entry::Direct, Entry::ShortRetention, Entry::OptionalStep];
    let [direct, printed, optional] = browse_each(Site::php, "basketAfterCrash", entries);

    assert_eq!(
        direct.orders,
        ["first basket", "first basket", "second basket"]
    );
    assert_eq!(printed.orders, ["first basket", "second basket"]);
    assert_eq!(
        printed.pages,
        [
            "first basket: error page",
            "first basket: error page",
            "second basket: confirmed"
        ]
    );

    assert_eq!(optional.orders, ["first basket"]);
    assert_eq!(optional.pages[2], "second basket: error page");
}

/// This is the price that the guide states for the optional step.
#[test]
fn optional_step_gives_the_same_form_after_back_the_first_confirmation() {
    let [direct, optional] = browse_each(Site::oscar, "back", [Entry::Direct, Entry::OptionalStep]);

    assert_eq!(direct.orders, ["first basket", "second basket"]);
    assert_eq!(optional.orders, ["first basket"]);
    assert_eq!(
        optional.pages,
        [
            "first basket: confirmed",
            "second basket: another order confirmed"
        ]
    );
}
