//! Exported spans must not contain credentials, keys, URLs, headers or bodies.

use crate::{
    collector::{Collector, names},
    support::{
        client::Req,
        http1::find,
        upstream::{Script, Upstream},
    },
};

const CANARIES: [&str; 9] = [
    "canary-credential",
    "canary-api-key",
    "canary-cookie",
    "canary-key",
    "canary-path",
    "canary-query",
    "canary-body",
    "canary-agent",
    "canary-response",
];

#[test]
fn request_and_response_data_is_not_exported() {
    let collector = Collector::start();
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        if exchange.request.target.ends_with('2') {
            return exchange.close();
        }
        exchange.respond(
            201,
            &[
                ("Set-Cookie", "canary-response"),
                ("X-Response", "canary-response"),
            ],
            b"canary-response",
        );
    }));
    let route = "name = \"items\"\npath = \"/items/{id}\"\nmethods = [\"POST\", \"CANARY-METHOD\"]";
    let mut proxy = collector.proxy_for(&upstream).route(route).start();

    let request = |method: &str, number: usize| {
        Req::new(method, &format!("/items/canary-path?canary-query={number}"))
            .auth("canary-credential")
            .header("X-API-Key", "canary-api-key")
            .header("Cookie", "sid=canary-cookie")
            .header("User-Agent", "canary-agent")
            .header("X-Request-Id", "canary-agent")
            .header("tracestate", "canary=canary-agent")
            .header(
                "traceparent",
                "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01",
            )
            .key(&format!("canary-key-{number}"))
            .body("{\"card\":\"canary-body\"}")
    };

    proxy.send(&request("POST", 1)).assert_executed(201);
    proxy.send(&request("POST", 1)).assert_replayed(201);
    proxy
        .send(&request("POST", 1).body("canary-body-2"))
        .assert_problem(422, "key-reused", "mismatch");
    proxy
        .send(&request("POST", 2))
        .assert_problem(502, "outcome-unknown", "unknown");
    proxy
        .send(&request("CANARY-METHOD", 3))
        .assert_executed(201);

    let spans = collector.shut_down_and_collect(&mut proxy);
    assert_eq!(spans.len(), 4 + 2 + 2 + 4 + 4, "{:?}", names(&spans));

    let sent = collector.0.bytes();
    assert!(find(&sent, b"POST items").is_some() && find(&sent, b"HTTP items").is_some());
    for canary in CANARIES.into_iter().chain(["CANARY"]) {
        assert!(
            find(&sent, canary.as_bytes()).is_none(),
            "{canary} is exported"
        );
    }
}

#[test]
fn trace_id_equal_to_the_idempotency_key_is_replaced() {
    const KEY: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
    let (collector, upstream) = (Collector::start(), Upstream::payments());
    let mut proxy = collector.proxy_for(&upstream).start();

    proxy
        .send(&Req::pay(KEY).header("traceparent", &format!("00-{KEY}-00f067aa0ba902b7-01")))
        .assert_executed(201);

    let spans = collector.shut_down_and_collect(&mut proxy);
    assert_eq!(spans.len(), 4, "{:?}", names(&spans));
    assert!(
        spans
            .iter()
            .all(|span| span.trace != KEY && span.trace == spans[0].trace),
        "{spans:#?}"
    );
    assert_eq!(proxy.log_count(KEY), 0, "{}", proxy.log_text());
}
