//! A route in shadow mode, and its counters.

use serde_json::Value;

use crate::{
    client::Req,
    proxy::{ADMIN_TOKEN, Proxy},
};

pub const PAY: &str = "name = \"pay\"\npath = \"/pay\"\nmode = \"shadow\"";

pub fn admin_json(proxy: &Proxy, path: &str) -> Value {
    Req::get(path).auth(ADMIN_TOKEN).send(proxy.admin()).json()
}

/// Returns the shadow counters of the `pay` route.
pub fn shadow_stats(proxy: &Proxy) -> Value {
    let report = admin_json(proxy, "/report");
    report["routes"]
        .as_array()
        .unwrap()
        .iter()
        .find(|route| route["name"] == "pay")
        .unwrap()["shadow"]
        .clone()
}

/// Sends `request`, waits until it is counted, and returns the status and the updated counters.
pub fn send_and_count(proxy: &Proxy, request: &Req) -> (u16, Value) {
    let sum = |stats: &Value| {
        let rejected: u64 = stats["would_reject"]
            .as_object()
            .map_or(0, |all| all.values().filter_map(Value::as_u64).sum());
        let counter = |name: &str| stats[name].as_u64().unwrap_or_default();
        rejected
            + [
                "would_execute",
                "would_replay",
                "would_block",
                "without_key",
                "not_observed",
            ]
            .map(counter)
            .iter()
            .sum::<u64>()
    };
    let before = sum(&shadow_stats(proxy));
    let response = proxy.send(request);
    assert_eq!(
        response.idempotency_status(),
        "",
        "shadow mode must not add headers"
    );
    assert!(!response.has_header("idempotent-replayed"));
    proxy.wait_until("the request is counted", || {
        sum(&shadow_stats(proxy)) > before
    });
    (response.status, shadow_stats(proxy))
}
