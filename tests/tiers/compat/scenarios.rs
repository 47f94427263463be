//! Runs an application's script against its API, alone or behind oncegate.
//!
//! The script gets the API's URL as its last argument. To ask for a fault, it prints the fault's
//! name and waits for a line of input. Its last line is what the application saw, by scenario.

use std::{
    net::{SocketAddr, TcpStream},
    process::Command,
    thread,
};

use serde_json::Value;
use sha2::{Digest as _, Sha256};

use crate::{
    clients::Client,
    support::{
        fault_relay::FaultRelay, http1::Address, port::ReservedPort, proxy::Proxy,
        redis::RedisServer, report,
    },
};

/// Returns a version 4 UUID, which is the same in every attempt of the operation `name`.
pub(crate) fn key_of(name: &str) -> String {
    let bytes = Sha256::digest(name)[..16].try_into().unwrap();
    let uuid = uuid::Builder::from_random_bytes(bytes).into_uuid();
    uuid.to_string()
}

/// Returns what `script` saw. With a `file`, it calls `api` through oncegate, on Redis.
pub(crate) fn run(mut script: Command, api: SocketAddr, file: Option<&str>) -> Value {
    // The API is reached through a relay, so that it keeps its ledger during an outage.
    let port = ReservedPort::new();
    let start_relay = || FaultRelay::start_on(port.address, Address::Tcp(api));
    let mut relay = Some(start_relay());

    let mut oncegate = file.map(|file| {
        let store = RedisServer::start();
        let file = file.replace("[store]\n", &format!("[store]\nurl = {:?}\n", store.url()));
        let proxy = Proxy::with_printed_file(&format!("http://{}", port.address), &file);
        (proxy, store)
    });

    let address = oncegate
        .as_ref()
        .map_or(port.address, |(proxy, _)| proxy.address().tcp());
    let client = Client::spawn(script.arg(format!("http://{address}")));

    loop {
        match (client.result().as_str(), &mut oncegate) {
            ("lose response", _) => relay.as_ref().unwrap().lose_reply_to(b"\"lost\""),
            ("stop API", _) => {
                relay = None;
                while TcpStream::connect(port.address).is_ok() {
                    thread::yield_now();
                }
            }
            ("start API", _) => relay = Some(start_relay()),
            ("stop store" | "start store", None) => {}
            ("stop store", Some((_, store))) => store.kill(),
            ("start store", Some((proxy, store))) => {
                proxy.wait_not_ready();
                store.restart();
                proxy.wait_ready();
            }
            (seen, oncegate) => {
                if let Some((proxy, _)) = oncegate {
                    expect_only_outages(proxy);
                }
                return serde_json::from_str(seen).expect(seen);
            }
        }
        client.begin(&Value::Null);
    }
}

/// Asserts that the report blames neither the probe nor a release.
fn expect_only_outages(proxy: &Proxy) {
    let report = report::fetch(proxy);

    for kind in report::failing_kinds(&report) {
        let outages = ["api-unreachable", "response-lost", "store-unreachable"];
        assert!(outages.contains(&kind), "{report}");
    }
}
