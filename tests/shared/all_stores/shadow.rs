//! Shadow mode uses the store to count duplicates, but still forwards them.

use serde_json::Value;

use crate::support::{
    backend::{Backend, each_store},
    client::Req,
    proxy::{ADMIN_TOKEN, Proxy},
    upstream::Upstream,
};

each_store! {
    retries_reach_the_upstream_unchanged_and_are_counted => retries;
}

pub(crate) const PAY: &str = "name = \"pay\"\npath = \"/pay\"\nmode = \"shadow\"";

fn admin_json(proxy: &Proxy, path: &str) -> Value {
    Req::get(path).auth(ADMIN_TOKEN).send(proxy.admin()).json()
}

/// Returns the shadow counters of the `pay` route.
pub(crate) fn shadow_stats(proxy: &Proxy) -> Value {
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
pub(crate) fn send_and_count(proxy: &Proxy, request: &Req) -> (u16, Value) {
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

pub(crate) fn report(proxy: &Proxy, args: &[&str]) -> String {
    let output = proxy.report(args);
    assert_eq!(output.code, 0, "{output:?}");
    output.stdout
}

fn retries(backend: &Backend) {
    let upstream = Upstream::payments();
    let proxy = backend.proxy(&upstream).route(PAY).start();
    let request = Req::pay("k1").body("amount=1");
    let (status, first) = send_and_count(&proxy, &request);
    assert_eq!(
        (status, &first["would_execute"], &first["would_replay"]),
        (201, &1.into(), &0.into())
    );
    for times in 1..=2_u64 {
        let (status, stats) = send_and_count(&proxy, &request);
        assert_eq!((status, &stats["would_replay"]), (201, &times.into()));
        assert_eq!(stats["duplicates"]["201 -> 201"], times);
    }
    // Another body under the same key, another caller, and another key.
    let (_, stats) = send_and_count(&proxy, &Req::pay("k1").body("amount=2"));
    assert_eq!(stats["would_reject"]["key-reused"], 1);
    let (_, stats) = send_and_count(
        &proxy,
        &Req::post("/pay").auth("b").key("k1").body("amount=1"),
    );
    assert_eq!(stats["would_execute"], 2);
    let (_, stats) = send_and_count(&proxy, &Req::pay("k2").body("amount=1"));
    assert_eq!(stats["would_execute"], 3);
    // All of them were forwarded, with the key.
    assert_eq!(
        (upstream.executions("k1"), upstream.executions("k2")),
        (5, 1)
    );
    assert_eq!(
        upstream.last_request().headers("idempotency-key"),
        ["\"k2\""]
    );
    // The admin API does not list shadow records.
    assert_eq!(
        admin_json(&proxy, "/records")["records"],
        serde_json::json!([])
    );

    let text = report(&proxy, &[]);
    assert!(
        text.contains("3   50.0 %  would have been executed"),
        "{text}"
    );
    assert!(
        text.contains("duplicates that reached the API: 2"),
        "{text}"
    );
    assert!(
        text.contains("201 -> 201   probably executed twice"),
        "{text}"
    );
    let json: Value = serde_json::from_str(&report(&proxy, &["--format", "json"])).unwrap();
    assert_eq!(json["routes"][0]["shadow"], stats);
}
