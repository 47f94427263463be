//! Tests span structure and attributes, and trace context propagation to the upstream and the
//! access log.

use serde_json::Value;

use crate::{
    collector::{CLIENT, Collector, INTERNAL, SERVER, names, span_named},
    support::{
        client::Req,
        proxy::log_field,
        upstream::{Script, Upstream, refused_port},
    },
};

const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
const PARENT: &str = "00f067aa0ba902b7";

fn traceparent(flags: &str) -> String {
    format!("00-{TRACE}-{PARENT}-{flags}")
}

#[test]
fn execution_has_claim_upstream_and_finish_child_spans() {
    let (collector, upstream) = (Collector::start(), Upstream::payments());
    // With this delay, spans are exported only at shutdown.
    let mut proxy = collector
        .proxy_for(&upstream)
        .env("OTEL_BSP_SCHEDULE_DELAY", "600000")
        .start();
    let request = Req::pay("k1")
        .header("Traceparent", &traceparent("01"))
        .header("tracestate", "a=1,b=2");
    proxy.send(&request).assert_executed(201);
    assert!(
        collector.spans().is_empty(),
        "spans were exported before the batch delay"
    );
    let spans = collector.shut_down_and_collect(&mut proxy);

    assert_eq!(names(&spans), ["POST", "POST pay", "claim", "finish"]);
    let (server, client) = (span_named(&spans, "POST pay"), span_named(&spans, "POST"));
    let (claim, finish) = (span_named(&spans, "claim"), span_named(&spans, "finish"));
    assert!(
        spans
            .iter()
            .all(|span| span.trace == TRACE && span.status == 0)
    );
    assert_eq!((server.parent.as_str(), server.kind), (PARENT, SERVER));
    for (child, kind) in [(client, CLIENT), (claim, INTERNAL), (finish, INTERNAL)] {
        assert_eq!(
            (child.parent.as_str(), child.kind),
            (server.id.as_str(), kind),
            "{child:#?}"
        );
        assert!(
            server.start <= child.start && child.start <= child.end && child.end <= server.end,
            "{spans:#?}"
        );
    }
    assert!(
        claim.end <= client.end && client.start <= finish.end,
        "{spans:#?}"
    );

    let record_id = server.get("oncegate.record_id").to_owned();
    assert!(
        record_id.len() == 64 && record_id.bytes().all(|digit| digit.is_ascii_hexdigit()),
        "{record_id}"
    );
    let mut attributes: Vec<_> = server
        .attributes
        .iter()
        .map(|(name, value)| (name.as_str(), value.as_str()))
        .collect();
    attributes.retain(|(name, _)| *name != "oncegate.record_id");
    assert_eq!(
        attributes,
        [
            ("http.request.method", "POST"),
            ("http.response.status_code", "201"),
            ("http.route", "/pay"),
            ("network.protocol.version", "1.1"),
            ("oncegate.outcome", "executed"),
            ("oncegate.route", "pay"),
            ("url.scheme", "http"),
        ]
    );
    let port = upstream.address().port().to_string();
    let attributes: Vec<_> = client
        .attributes
        .iter()
        .map(|(name, value)| (name.as_str(), value.as_str()))
        .collect();
    assert_eq!(
        attributes,
        [
            ("http.request.method", "POST"),
            ("http.response.status_code", "201"),
            ("server.address", "127.0.0.1"),
            ("server.port", port.as_str()),
        ]
    );
    assert_eq!(
        (claim.get("oncegate.claim"), finish.get("oncegate.finish")),
        ("won", "executed")
    );
    assert_eq!(server.resource["service.name"], "oncegate");
    assert_eq!(
        server.resource["service.version"],
        env!("CARGO_PKG_VERSION")
    );

    // The upstream gets the client span as its parent. Header case, header order and `tracestate`
    // are preserved.
    let forwarded = upstream.last_request();
    assert_eq!(forwarded.headers("traceparent"), [client.traceparent()]);
    assert_eq!(forwarded.headers("tracestate"), ["a=1,b=2"]);
    let at = |name: &str| {
        forwarded
            .header_names()
            .iter()
            .position(|found| *found == name)
    };
    assert!(
        at("Traceparent").unwrap() < at("tracestate").unwrap(),
        "{:?}",
        forwarded.header_names()
    );

    let posted = &collector.requests()[0];
    assert_eq!(
        (posted.method.as_str(), posted.target.as_str()),
        ("POST", "/v1/traces")
    );
    assert_eq!(
        posted.header("content-type"),
        Some("application/x-protobuf")
    );
    assert_eq!(collector.requests().len(), 1, "one batch");
}

#[test]
fn request_without_valid_traceparent_starts_a_new_trace() {
    let (collector, upstream) = (Collector::start(), Upstream::payments());
    let mut proxy = collector.proxy_for(&upstream).start();

    for (key, broken) in [
        ("k1", None),
        ("k2", Some("00-zz")),
        (
            "k3",
            Some(traceparent("01").replace("4bf", "4BF")).as_deref(),
        ),
    ] {
        let mut request = Req::pay(key).header("tracestate", "of=another");
        if let Some(broken) = broken {
            request = request.header("traceparent", broken);
        }
        proxy.send(&request).assert_executed(201);

        let forwarded = upstream.last_request();
        assert_eq!(
            (
                forwarded.headers("traceparent").len(),
                forwarded.headers("tracestate").len()
            ),
            (1, 0),
            "{key}"
        );

        let access_log = proxy.wait_log("its access line", |event| {
            let text = |name: &str| {
                log_field(event, name)
                    .and_then(Value::as_str)
                    .unwrap_or_default()
                    .to_owned()
            };
            text("target") == "oncegate::access"
                && forwarded.headers("traceparent")[0].contains(&format!("-{}-", text("trace_id")))
        });
        assert_eq!(
            log_field(&access_log, "status").and_then(Value::as_u64),
            Some(201)
        );
    }

    let spans = collector.shut_down_and_collect(&mut proxy);
    let roots: Vec<_> = spans
        .iter()
        .filter(|span| span.name == "POST pay")
        .collect();
    assert!(
        roots.len() == 3 && roots.iter().all(|root| root.parent.is_empty()),
        "{roots:#?}"
    );
}

#[test]
fn unsampled_trace_is_propagated_but_not_exported() {
    let (collector, upstream) = (Collector::start(), Upstream::payments());
    let mut proxy = collector.proxy_for(&upstream).start();

    proxy
        .send(&Req::pay("k1").header("traceparent", &traceparent("00")))
        .assert_executed(201);

    let forwarded = upstream.last_request();
    let forwarded = forwarded.header("traceparent").unwrap();
    assert!(
        forwarded.starts_with(&format!("00-{TRACE}-")) && forwarded.ends_with("-00"),
        "{forwarded}"
    );
    proxy.send(&Req::pay("k1")).assert_replayed(201);

    let spans = collector.shut_down_and_collect(&mut proxy);
    // The original was not sampled, so the replay has no link.
    assert_eq!(names(&spans), ["POST pay", "claim"]);
    assert!(
        spans
            .iter()
            .all(|span| span.links.is_empty() && span.trace != TRACE),
        "{spans:#?}"
    );
}

#[test]
fn unprotected_request_is_not_traced() {
    let (collector, upstream) = (Collector::start(), Upstream::payments());
    let route_with_mode =
        |mode: &str| format!("name = \"{mode}\"\npath = \"/{mode}\"\nmode = \"{mode}\"");
    let mut proxy = collector
        .proxy_for(&upstream)
        .route(&route_with_mode("shadow"))
        .route(&route_with_mode("off"))
        .start();

    for request in [
        Req::get("/pay"),
        Req::post("/other"),
        Req::post("/shadow").auth("a").key("k1"),
        Req::post("/off").key("k1"),
    ] {
        for line in [traceparent("01"), traceparent("00"), "no trace".to_owned()] {
            proxy.send(
                &request
                    .clone()
                    .header("traceparent", &line)
                    .header("tracestate", "a=1"),
            );
            let forwarded = upstream.last_request();
            assert_eq!(
                (
                    forwarded.headers("traceparent"),
                    forwarded.headers("tracestate")
                ),
                (vec![line.as_str()], vec!["a=1"])
            );
        }
    }
    assert!(collector.shut_down_and_collect(&mut proxy).is_empty());
}

#[test]
fn errors_are_recorded_on_the_failing_span() {
    let (collector, upstream) = (
        Collector::start(),
        Upstream::start(Script::on_request(|exchange| {
            match exchange
                .request
                .header("idempotency-key")
                .map(|key| key.trim_matches('"'))
            {
                Some("lost") => {
                    exchange.execute();
                    exchange.close();
                }
                Some("refused") => exchange.respond(422, &[], b"no"),
                Some("broken") => exchange.respond(500, &[], b"oh"),
                _ => exchange.pay(),
            }
        })),
    );
    let mut proxy = collector.proxy_for(&upstream).start();
    let send_and_collect =
        |key: &str, status: u16, problem_type: &str, idempotency_status: &str, body: &str| {
            let already = collector.spans().len();
            let request = Req::pay(key).body(body);
            proxy
                .send(&request)
                .assert_summary(status, problem_type, idempotency_status);
            let expected = if key == "k1" && idempotency_status == "mismatch" {
                2
            } else {
                4
            };
            let spans = collector.wait_spans(already + expected)[already..].to_vec();
            assert_eq!(spans.len(), expected, "{spans:#?}");
            spans
        };
    send_and_collect("k1", 201, "", "executed", "{}");
    let mismatch = send_and_collect("k1", 422, "key-reused", "mismatch", "{\"other\":1}");
    let server = span_named(&mismatch, "POST pay");
    assert_eq!(
        (
            server.get("oncegate.outcome"),
            server.get("oncegate.problem"),
            server.status
        ),
        ("mismatch", "key-reused", 0)
    );
    assert_eq!(
        span_named(&mismatch, "claim").get("oncegate.claim"),
        "rejected"
    );

    let refused = send_and_collect("refused", 422, "", "executed", "{}");
    assert_eq!(
        (
            span_named(&refused, "POST").status,
            span_named(&refused, "POST pay").status
        ),
        (2, 0)
    );
    assert_eq!(span_named(&refused, "POST").get("error.type"), "422");
    let broken = send_and_collect("broken", 500, "", "executed", "{}");
    assert_eq!(
        (
            span_named(&broken, "POST").status,
            span_named(&broken, "POST pay").status
        ),
        (2, 2)
    );
    let lost = send_and_collect("lost", 502, "outcome-unknown", "unknown", "{}");
    assert_eq!(span_named(&lost, "POST").get("error.type"), "response_lost");
    assert_eq!(
        span_named(&lost, "finish").get("oncegate.finish"),
        "unknown"
    );
    upstream.stop();
    let unreachable = send_and_collect("k9", 502, "upstream-unreachable", "not-executed", "{}");
    assert_eq!(
        span_named(&unreachable, "POST").get("error.type"),
        "upstream_unreachable"
    );

    proxy
        .send(&Req::post("/pay").auth("a"))
        .assert_problem(400, "key-missing", "not-executed");
    let spans = collector.shut_down_and_collect(&mut proxy);
    let refused: Vec<_> = spans
        .iter()
        .filter(|span| {
            span.attributes
                .get("oncegate.problem")
                .is_some_and(|problem_type| problem_type == "key-missing")
        })
        .collect();
    assert!(
        refused.len() == 1 && !refused[0].attributes.contains_key("oncegate.record_id"),
        "{refused:#?}"
    );
}

#[test]
fn bypassed_request_is_traced() {
    let (collector, upstream) = (Collector::start(), Upstream::payments());
    let url = format!("redis://127.0.0.1:{}/0", refused_port());
    let proxy = collector
        .proxy_for(&upstream)
        .store(&url)
        .defaults("store_down = \"bypass\"")
        .skip_ready_wait();
    let mut proxy = proxy.start();

    proxy
        .send(&Req::pay("k1"))
        .assert_marked(201, "unprotected");

    let forwarded = upstream.last_request();
    let spans = collector.shut_down_and_collect(&mut proxy);
    assert_eq!(names(&spans), ["POST", "POST pay", "claim"]);
    assert_eq!(
        forwarded.headers("traceparent"),
        [span_named(&spans, "POST").traceparent()]
    );
    assert_eq!(
        span_named(&spans, "claim").get("oncegate.claim"),
        "bypassed"
    );
}

#[test]
fn late_response_is_recorded_in_the_original_trace() {
    let (release, held) = std::sync::mpsc::channel::<()>();
    let held = std::sync::Mutex::new(held);
    let collector = Collector::start();
    let upstream = Upstream::start(Script::on_request(move |exchange| {
        let _ = held.lock().unwrap().recv();
        exchange.pay();
    }));
    let mut proxy = collector
        .proxy_for(&upstream)
        .set("upstream", "response_timeout = \"500ms\"")
        .start();

    proxy
        .send(&Req::pay("k1"))
        .assert_problem(504, "outcome-unknown", "in-progress");

    let spans = collector.wait_spans(2);
    let server = span_named(&spans, "POST pay");
    assert_eq!(
        (names(&spans), server.get("oncegate.outcome")),
        (vec!["POST pay", "claim"], "in-progress")
    );

    release.send(()).unwrap();
    let spans = collector.wait_spans(4);
    assert_eq!(names(&spans), ["POST", "POST pay", "claim", "finish"]);
    let (server, finish) = (span_named(&spans, "POST pay"), span_named(&spans, "finish"));
    assert!(
        finish.start > server.end && finish.parent == server.id,
        "{spans:#?}"
    );

    proxy.send(&Req::pay("k1")).assert_replayed(201);
    let spans = collector.shut_down_and_collect(&mut proxy);
    let links: Vec<_> = spans.iter().flat_map(|span| &span.links).collect();
    assert_eq!(links, [&(server.trace.clone(), server.id.clone())]);
}

#[test]
fn fingerprint_uses_the_clients_traceparent() {
    let (collector, upstream) = (Collector::start(), Upstream::payments());
    let proxy = collector
        .proxy_for(&upstream)
        .defaults("fingerprint = { headers = [\"traceparent\"] }")
        .start();
    let first = Req::pay("k1").header("traceparent", &traceparent("01"));
    proxy.send(&first).assert_executed(201);
    proxy.send(&first).assert_replayed(201);
    proxy
        .send(&Req::pay("k1").header("traceparent", &traceparent("00")))
        .assert_problem(422, "key-reused", "mismatch");
}
