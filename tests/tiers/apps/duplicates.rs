//! Two instances in shadow mode list the transfers that the faults have made twice.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    thread,
};

use serde_json::json;

use crate::{
    ARRIVAL_INTERVAL, OPERATIONS, RETRY_DELAY,
    bank::Bank,
    faults::{App, Fault, Faults, planned_fault, try_send},
    new_transfer,
    support::{
        client::parallel, http1::Address, keys::duplicates, port::ReservedPort,
        proxy::ProxyBuilder, redis::RedisServer,
    },
};

const ROUTE: &str = r#"
name = "transfer"
path = "/transfers"
mode = "shadow"
reference = ["json:/reference"]
"#;

/// Retries until the transfer succeeds, each time through the other instance.
fn transfer(instances: &[Address; 2], number: usize) {
    let body = json!({"to": "carol", "amount": 10.5, "reference": number.to_string()});
    let request = new_transfer("alice").body(body.to_string());
    let request = request.key(&number.to_string()).bytes();

    for address in instances.iter().cycle().skip(number / 50 % 2).take(300) {
        if try_send(address, &request).is_some_and(|response| Bank::is_success(&response)) {
            return;
        }
        thread::sleep(RETRY_DELAY);
    }
    panic!("transfer {number} never succeeded");
}

#[test]
fn every_transfer_that_is_twice_in_the_database_is_listed() {
    let faults = Arc::new(Faults::new(Bank::start()));
    let (relay, redis) = (faults.start_relay(), RedisServer::start());
    let ports = [ReservedPort::new(), ReservedPort::new()];
    let [killed, spared] = ports.each_ref().map(|port| {
        let builder = ProxyBuilder::new(&relay.url()).store(&redis.url());
        let listen = format!("listen = '{}'", port.address);
        builder.set("server", &listen).route(ROUTE).start()
    });
    *faults.proxy.lock().unwrap() = Some(killed);

    let addresses = ports.each_ref().map(|port| Address::Tcp(port.address));
    parallel(OPERATIONS, |number| {
        thread::sleep(ARRIVAL_INTERVAL * u32::try_from(number).unwrap());
        transfer(&addresses, number);
    });
    println!("{:?}", faults.assert_all_injected(0..OPERATIONS));

    let mut rows: BTreeMap<usize, usize> = BTreeMap::new();
    for (_, reference) in faults.app.transfers() {
        *rows.entry(reference.parse().unwrap()).or_default() += 1;
    }
    rows.retain(|_, count| *count > 1);
    assert!(rows.len() >= OPERATIONS / 10, "{rows:?}");

    let listed = || -> BTreeSet<usize> {
        let rows = duplicates(&spared, &[]);
        let references = rows.iter().map(|row| &row["references"]["json:/reference"]);
        let numbers = references.map(|text| text.as_str().unwrap().parse().unwrap());
        numbers.collect()
    };
    // An instance that is killed can have forwarded a request without recording it.
    let may_be_unobserved = |number| planned_fault(number) == Some(Fault::ProxyKilledAfterCommit);
    spared.wait_until("every transfer with two rows is listed", || {
        let listed = listed();
        let mut twice = rows.keys();
        twice.all(|number| listed.contains(number) || may_be_unobserved(*number))
    });

    let listed = listed();
    let missing = rows.keys().filter(|number| !listed.contains(number));
    println!(
        "{} transfers have two rows, {} are listed, and {} are missing",
        rows.len(),
        listed.len(),
        missing.count()
    );
    assert!(listed.len() < OPERATIONS);
}
