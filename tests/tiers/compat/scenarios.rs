//! Runs an application's script against its API, alone or behind oncegate. See `outages.rs`.

use std::{
    net::{SocketAddr, TcpStream},
    process::Command,
    thread,
};

use serde_json::Value;
use sha2::{Digest as _, Sha256};

use crate::{
    outages::{self, Gate},
    support::{fault_relay::FaultRelay, http1::Address, port::ReservedPort, proxy::Proxy, report},
};

/// Returns a version 4 UUID, which is the same in every attempt of the operation `name`.
pub(crate) fn key_of(name: &str) -> String {
    let bytes = Sha256::digest(name)[..16].try_into().unwrap();
    let uuid = uuid::Builder::from_random_bytes(bytes).into_uuid();
    uuid.to_string()
}

/// Returns what `script` saw. With a `file`, it calls `api` through oncegate.
///
/// The script gets the URL as its last argument. The API's first response to a request for the
/// recipient `lost` is lost, if that request comes before the API's outage.
pub(crate) fn run(mut script: Command, api: SocketAddr, file: Option<&str>) -> Value {
    // The API is reached through a relay, so that it keeps its ledger during an outage.
    let port = ReservedPort::new();
    let start_relay = || FaultRelay::start_on(port.address, Address::Tcp(api));
    let relay = start_relay();
    relay.lose_reply_to(b"\"lost\"");
    let mut relay = Some(relay);

    let url = format!("http://{}", port.address);
    let mut gate = file.map(|file| Gate::start(file, |file| Proxy::with_printed_file(&url, file)));
    let entry = gate
        .as_ref()
        .map_or(port.address, |gate| gate.proxy.address().tcp());

    script.arg(format!("http://{entry}"));
    let seen = outages::run(&mut script, gate.as_mut(), |is_running| {
        relay = is_running.then(start_relay);
        while relay.is_none() && TcpStream::connect(port.address).is_ok() {
            thread::yield_now();
        }
    });

    if let Some(gate) = gate {
        expect_only_outages(&gate.proxy);
    }
    seen
}

/// Asserts that the report blames neither the probe nor a release.
fn expect_only_outages(proxy: &Proxy) {
    let report = report::fetch(proxy);

    for kind in report::failing_kinds(&report) {
        let outages = ["api-unreachable", "response-lost", "store-unreachable"];
        assert!(outages.contains(&kind), "{report}");
    }
}
