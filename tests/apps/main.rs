//! oncegate in front of an unmodified application: Debian's Redmine. Run these tests with `tests/run apps`.
//!
//! Clients retry issue creations until they succeed, while the faults in [`faults`] occur. Nobody resolves a record.
//! [`browser`] uses the web interface instead.

#![expect(clippy::unwrap_used, reason = "test helpers report failures by panicking")]

use test_support as support;

#[path = "../compat/server.rs"]
mod server;
#[path = "../compat/tools.rs"]
#[expect(dead_code, reason = "these tests do not use Python")]
mod tools;

mod browser;
mod faults;
mod redmine;

use std::{
    collections::BTreeMap,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use serde_json::json;

use crate::{
    faults::{Faults, try_send},
    redmine::{API_KEY_HEADER, Redmine, USERS},
    support::{
        client::{Req, parallel},
        http1::Address,
        port::ReservedPort,
        proxy::ProxyBuilder,
    },
};

const OPERATIONS: usize = 200;
const ARRIVAL_INTERVAL: Duration = Duration::from_millis(400);
const RETRY_DELAY: Duration = Duration::from_secs(2);
const GIVE_UP_AFTER: Duration = Duration::from_secs(600);

/// Redmine creates an issue in one transaction, so a probe can decide the outcome of a 500.
const ROUTE: &str = r#"
name = "create-issue"
path = "/projects/{project}/issues.json"
scope = ["header:X-Redmine-API-Key"]
outcome.unknown = [500]
unknown = "probe"
probe.path = "/projects/{project}/issues.json?status_id=*&subject={json:/issue/subject}"
probe.results = "json:/issues"
probe.match = { "/subject" = "{json:/issue/subject}" }
probe.fetch = "/issues/{result:/id}.json"
probe.status = 201
probe.settle = "20s"
"#;

/// Has characters that must be escaped in a query.
fn subject(number: usize) -> String {
    format!("Größe & 100% + order #{number}")
}

/// What one client observed.
struct Answer {
    issue_id: i64,
    attempts: usize,
    is_replay: bool,
}

/// Creates one issue, retrying after a connection failure, a 409 or a 5xx.
fn create_issue(address: &Address, number: usize) -> Answer {
    let request = Req::post("/projects/shop/issues.json")
        .key(&number.to_string())
        .header(API_KEY_HEADER, &redmine::api_key(number % USERS))
        .body(json!({ "issue": { "subject": subject(number) } }).to_string());
    let (started, mut attempts) = (Instant::now(), 0);
    loop {
        attempts += 1;
        let response = try_send(address, &request.bytes());
        if let Some(response) = response.as_ref().filter(|response| response.status != 409 && response.status < 500) {
            assert_eq!(response.status, 201, "{response:?}");
            let issue_id = response.json()["issue"]["id"].as_i64().unwrap();
            return Answer { issue_id, attempts, is_replay: response.is_replay() };
        }
        assert!(started.elapsed() < GIVE_UP_AFTER, "operation {number} never finished: {response:?}");
        let retry_after = response.and_then(|response| response.header("Retry-After")?.parse().ok());
        thread::sleep(retry_after.map_or(RETRY_DELAY, Duration::from_secs));
    }
}

/// Runs all clients, and checks that each has the ID of an issue with its subject. Returns the number of issues.
fn run(name: &str, address: &Address, faults: &Faults) -> usize {
    let answers = parallel(OPERATIONS, |number| {
        thread::sleep(ARRIVAL_INTERVAL * u32::try_from(number).unwrap());
        create_issue(address, number)
    });
    let issues: BTreeMap<i64, String> = faults.redmine.issues();
    let attempts: usize = answers.iter().map(|answer| answer.attempts).sum();
    let replays = answers.iter().filter(|answer| answer.is_replay).count();
    println!("{name}: {OPERATIONS} operations, {attempts} requests, {replays} replays, {} issues", issues.len());
    println!("{name}: {:?}", faults.assert_all_injected(OPERATIONS));
    for (number, answer) in answers.iter().enumerate() {
        assert_eq!(issues.get(&answer.issue_id), Some(&subject(number)));
    }
    issues.len()
}

#[test]
fn every_issue_is_created_exactly_once() {
    let faults = Arc::new(Faults::new(Redmine::start()));
    let (relay, port) = (faults.start_relay(), ReservedPort::new());
    let builder = ProxyBuilder::new(&relay.url()).set("server", &format!("listen = \"{}\"", port.address));
    *faults.proxy.lock().unwrap() = Some(builder.store("file:oncegate.db").route(ROUTE).start());

    assert_eq!(run("with oncegate", &Address::Tcp(port.address), &faults), OPERATIONS);

    let proxy = faults.proxy.lock().unwrap().take().unwrap();
    let page = Req::get("/records?limit=500").auth(support::proxy::ADMIN_TOKEN).send(proxy.admin()).json();
    let states: Vec<_> = page["records"].as_array().unwrap().iter().map(|record| &record["state"]).collect();
    assert_eq!(states, ["completed"; OPERATIONS]);
}

#[test]
fn same_faults_cause_duplicates_without_oncegate() {
    let faults = Arc::new(Faults::new(Redmine::start()));
    let relay = faults.start_relay();
    assert!(run("without oncegate", &Address::Tcp(relay.address()), &faults) > OPERATIONS);
}
