//! oncegate in front of unmodified applications: Debian's Redmine, a Django API on PostgreSQL,
//! Parse Server in [`parse`], [`zabbix`], [`wordpress`], and the SOAP and GraphQL servers in
//! [`single_url`]. Run these tests with `tests/run apps`.
//!
//! Clients retry until they succeed, while the faults in [`faults`] occur and another user sends
//! steady traffic. Only for Parse Server does an operator resolve records. [`browser`] uses
//! Redmine's web interface instead. [`visit`] follows one customer through five frameworks, and
//! [`forms`] one whose pages send no key. [`languages`] tests the clients that the manual prints.

use test_support as support;

#[path = "../compat/server.rs"]
mod server;
#[path = "../compat/tools.rs"]
mod tools;

mod bank;
mod browser;
mod duplicates;
mod faults;
mod forms;
mod languages;
mod parse;
mod process_group;
mod redmine;
mod scenarios;
mod shop;
mod single_url;
mod visit;
mod wordpress;
mod zabbix;

use std::{
    collections::BTreeSet,
    fs,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    thread,
    time::{Duration, Instant},
};

use serde_json::{Value, json};

use crate::{
    bank::Bank,
    faults::{App, Faults, try_send},
    redmine::{API_KEY_HEADER, Redmine, USERS},
    support::{
        client::{Req, Response, parallel},
        encryption::write_key_files,
        http1::Address,
        port::ReservedPort,
        proxy::{ADMIN_TOKEN, Proxy, ProxyBuilder},
        upstream::Upstream,
    },
};

const OPERATIONS: usize = 200;
const ARRIVAL_INTERVAL: Duration = Duration::from_millis(400);
const OTHER_TRAFFIC_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_secs(2);
const GIVE_UP_AFTER: Duration = Duration::from_secs(600);

/// Redmine creates an issue in one transaction, so a probe can decide the outcome of a 500.
const REDMINE_ROUTE: &str = r#"
name = "create-issue"
path = "/projects/{project}/issues.json"
scope = ["header:X-Redmine-API-Key"]
outcome.unknown = [500]
unknown = "probe"
probe.path = "/projects/{project}/issues.json?status_id=*&subject={json:/issue/subject}"
probe.results = "json:/issues"
probe.match = { "/subject" = "{json:/issue/subject}" }
probe.timestamp = "/created_on"
probe.total = "json:/total_count"
probe.fetch = "/issues/{result:/id}.json"
probe.status = 201
probe.settle = "20s"
"#;

/// Lacks `probe.path` and `probe.settle`.
const BANK_ROUTE: &str = r#"
name = "transfer"
path = "/transfers"
stamp = "json:/reference"
outcome.unknown = [500]
unknown = "probe"
probe.results = "json:/results"
probe.match = { "/reference" = "{stamp}" }
probe.status = 201
"#;

/// An application behind the relay that injects faults, and optionally behind oncegate.
struct Deployment<A> {
    faults: Arc<Faults<A>>,
    relay: Upstream,
    /// Where clients connect.
    address: Address,
    _port: ReservedPort,
}

impl<A: App> Deployment<A> {
    fn start(app: A, route: Option<&str>) -> Self {
        let faults = Arc::new(Faults::new(app));
        let (relay, port) = (faults.start_relay(), ReservedPort::new());
        let builder = ProxyBuilder::new(&relay.url())
            .set("server", &format!("listen = \"{}\"", port.address));
        *faults.proxy.lock().unwrap() =
            route.map(|route| builder.store("file:oncegate.db").route(route).start());
        let address = Address::Tcp(if route.is_some() {
            port.address
        } else {
            relay.address()
        });
        Self {
            faults,
            relay,
            address,
            _port: port,
        }
    }

    /// Runs oncegate with a whole configuration `file`, changing only its addresses.
    fn with_file(app: A, file: &str) -> Self {
        let faults = Arc::new(Faults::new(app));
        let (relay, port) = (faults.start_relay(), ReservedPort::new());

        let config = ProxyBuilder::new(&relay.url())
            .env("ONCEGATE_UPSTREAM", &relay.url())
            .env("ONCEGATE_ADMIN_TOKEN", ADMIN_TOKEN)
            .flag(&format!("--listen={}", port.address))
            .flag("--admin=127.0.0.1:0");
        fs::write(config.file(), file).unwrap();
        write_key_files(config.dir());

        let mut proxy = Proxy::spawn(config);
        proxy.find_listeners();
        proxy.wait_ready();
        *faults.proxy.lock().unwrap() = Some(proxy);

        Self {
            faults,
            relay,
            address: Address::Tcp(port.address),
            _port: port,
        }
    }

    /// Asserts that only the injected faults of the API can fail `oncegate report --check`, and
    /// that there is no suspected duplicate, if oncegate is deployed.
    fn expect_no_problem(&self) {
        if let Some(proxy) = &*self.faults.proxy.lock().unwrap() {
            let report = support::report::fetch(proxy);
            for kind in support::report::failing_kinds(&report) {
                assert!(
                    ["server-error", "response-lost", "api-slow"].contains(&kind),
                    "{report}"
                );
            }
            assert!(!support::report::kinds(&report).contains(&"suspected-duplicates"));
        }
    }

    /// Runs one client for each operation, and returns its successful body, or `None` if it gave up
    /// after `patience`.
    fn run(
        &self,
        name: &str,
        patience: Duration,
        operation: impl Fn(usize) -> Req + Sync,
        other: impl Fn(usize) -> Req + Sync,
    ) -> Vec<Option<Value>> {
        let (address, is_finished) = (&self.address, AtomicBool::new(false));
        let results = thread::scope(|scope| {
            scope.spawn(|| {
                // The limit ends this thread if a client panics.
                let started = Instant::now();
                for number in (0..).take_while(|_| {
                    !is_finished.load(SeqCst) && started.elapsed() < 2 * GIVE_UP_AFTER
                }) {
                    try_send(
                        address,
                        &other(number).key(&format!("other-{number}")).bytes(),
                    );
                    thread::sleep(OTHER_TRAFFIC_INTERVAL);
                }
            });
            let results = parallel(OPERATIONS, |number| {
                thread::sleep(ARRIVAL_INTERVAL * u32::try_from(number).unwrap());
                send_with_retries::<A>(
                    address,
                    &operation(number).key(&number.to_string()),
                    patience,
                )
            });
            is_finished.store(true, SeqCst);
            results
        });
        let requests: usize = results.iter().map(|(_, attempts)| attempts).sum();
        let responses = || results.iter().map(|(response, _)| response.as_ref());
        let replays = responses()
            .flatten()
            .filter(|response| response.is_replay())
            .count();
        let unfinished = OPERATIONS - responses().flatten().count();
        println!(
            "{name}: {OPERATIONS} operations, {requests} requests, {replays} replays, {unfinished} \
             unfinished"
        );
        let finished = (0..OPERATIONS).filter(|number| results[*number].0.is_some());
        println!("{name}: {:?}", self.faults.assert_all_injected(finished));
        responses()
            .map(|response| response.map(Response::json))
            .collect()
    }
}

/// Retries after a connection failure, a 409, a 5xx or an error inside a 200. Returns the final
/// response and the number of attempts.
fn send_with_retries<A: App>(
    address: &Address,
    request: &Req,
    patience: Duration,
) -> (Option<Response>, usize) {
    let (started, mut attempts) = (Instant::now(), 0);
    while started.elapsed() < patience {
        attempts += 1;
        match try_send(address, &request.bytes()) {
            Some(response) if A::is_success(&response) => return (Some(response), attempts),
            Some(response) if !matches!(response.status, 200 | 409 | 500..) => {
                panic!("{response:?}")
            }
            response => {
                let retry_after =
                    response.and_then(|response| response.header("Retry-After")?.parse().ok());
                thread::sleep(retry_after.map_or(RETRY_DELAY, Duration::from_secs));
            }
        }
    }
    (None, attempts)
}

/// Has characters that must be escaped in a query.
fn subject(number: usize) -> String {
    format!("Größe & 100% + order #{number}")
}

fn new_issue(user: usize, subject: &str) -> Req {
    Req::post("/projects/shop/issues.json")
        .header(API_KEY_HEADER, &redmine::api_key(user % USERS))
        .body(json!({ "issue": { "subject": subject } }).to_string())
}

/// Lets each client create an issue whose subject an older issue already has. Checks that it gets a
/// new issue with that subject, and returns the number of new issues.
fn create_issues(name: &str, route: Option<&str>) -> usize {
    let redmine = Redmine::start();
    let create = |number| new_issue(number, &subject(number));
    (0..OPERATIONS).for_each(|number| {
        assert_eq!(
            try_send(&redmine.address(), &create(number).bytes())
                .unwrap()
                .status,
            201
        )
    });
    redmine.backdate_issues();
    let old = redmine.issues();
    let deployment = Deployment::start(redmine, route);
    let results = deployment.run(name, GIVE_UP_AFTER, create, |number| {
        new_issue(0, &format!("other {number}"))
    });
    deployment.expect_no_problem();
    let mut issues = deployment.faults.app.issues();
    issues.retain(|id, subject| !old.contains_key(id) && !subject.starts_with("other"));
    for (number, result) in results.iter().enumerate() {
        let id = result.as_ref().unwrap()["issue"]["id"].as_i64().unwrap();
        assert_eq!(issues.get(&id), Some(&subject(number)));
    }
    println!("{name}: {} new issues", issues.len());
    issues.len()
}

#[test]
fn every_issue_is_created_exactly_once() {
    assert_eq!(
        create_issues("Redmine with oncegate", Some(REDMINE_ROUTE)),
        OPERATIONS
    );
}

#[test]
fn same_faults_cause_duplicate_issues_without_oncegate() {
    assert!(create_issues("Redmine without oncegate", None) > OPERATIONS);
}

fn new_transfer(user: &str) -> Req {
    Req::post("/transfers")
        .header("Authorization", &format!("Token {user}"))
        .body(r#"{"to": "carol", "amount": 10.5}"#)
}

/// Lets Alice make identical transfers. Checks that no operation has two rows, and that each
/// client's result is the row of its own operation. Returns the number of rows and of clients with
/// a result.
fn make_transfers(name: &str, deployment: &Deployment<Bank>, patience: Duration) -> (usize, usize) {
    let results = deployment.run(
        name,
        patience,
        |_| new_transfer("alice"),
        |_| new_transfer("bob"),
    );
    let (rows, requests) = (
        deployment.faults.app.transfers(),
        deployment.relay.requests(),
    );
    for (number, result) in results.iter().enumerate() {
        let attempts = requests
            .iter()
            .filter(|request| request.operation() == number.to_string());
        let bodies =
            attempts.map(|request| serde_json::from_slice::<Value>(&request.body.bytes).unwrap());
        let stamps: BTreeSet<_> = bodies
            .map(|body| body["reference"].as_str().unwrap().to_owned())
            .collect();
        let own: Vec<_> = rows
            .iter()
            .filter(|(_, reference)| stamps.contains(reference))
            .map(|(id, _)| *id)
            .collect();
        match result {
            Some(result) => assert_eq!(own, [result["id"].as_i64().unwrap()], "operation {number}"),
            None => assert!(own.len() <= 1, "operation {number} has the rows {own:?}"),
        }
    }
    println!("{name}: {} rows", rows.len());
    (rows.len(), results.iter().flatten().count())
}

#[test]
fn every_identical_transfer_is_made_exactly_once() {
    let route =
        format!("{BANK_ROUTE}probe.path = '/transfers?reference={{stamp}}'\nprobe.settle = '20s'");
    let deployment = Deployment::start(Bank::start(), Some(&route));
    assert_eq!(
        make_transfers("Django with oncegate", &deployment, GIVE_UP_AFTER),
        (OPERATIONS, OPERATIONS)
    );
    deployment.expect_no_problem();
}

#[test]
fn same_faults_cause_duplicate_transfers_without_oncegate() {
    let deployment = Deployment::start(Bank::start(), None);
    deployment.run(
        "Django without oncegate",
        GIVE_UP_AFTER,
        |_| new_transfer("alice"),
        |_| new_transfer("bob"),
    );
    let rows = deployment.faults.app.transfers().len();
    println!("Django without oncegate: {rows} rows");
    assert!(rows > OPERATIONS);
}

#[test]
fn search_that_lags_and_loses_writes_is_reported_and_causes_no_duplicate() {
    for settle in ["", "10s"] {
        let route = format!(
            "{BANK_ROUTE}probe.path = '/search?reference={{stamp}}'\nprobe.settle = '{settle}'"
        );
        let deployment = Deployment::start(Bank::start(), Some(&route));

        new_transfer("bob")
            .key("first")
            .send(&deployment.address)
            .assert_executed(201);
        deployment
            .faults
            .proxy
            .lock()
            .unwrap()
            .as_ref()
            .unwrap()
            .wait_log_text("probe missed an operation");

        assert_eq!(
            deployment
                .faults
                .proxy
                .lock()
                .unwrap()
                .as_ref()
                .unwrap()
                .report(&["--check"])
                .code,
            1
        );
        let name = format!("lagging search, settle = {settle:?}");
        let (rows, finished) = make_transfers(&name, &deployment, Duration::from_secs(45));
        // Some operations were committed and never indexed, so a probe that was trusted would have
        // repeated them.
        assert!(rows > finished, "{rows} rows, {finished} finished");
    }
}
