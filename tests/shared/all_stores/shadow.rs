//! Shadow mode uses the store to count duplicates, but still forwards them.

use serde_json::Value;

use crate::support::{
    backend::{Backend, each_store},
    client::Req,
    report::report,
    shadow::{PAY, admin_json, send_and_count},
    upstream::Upstream,
};

each_store! {
    retries_reach_the_upstream_unchanged_and_are_counted => retries;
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
