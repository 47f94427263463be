//! A replay's span links to the span of the original execution. The stored trace context is never
//! sent to clients.

use crate::{
    collector::{Collector, Span, proxy_exporting_to, span_named},
    support::{
        backend::{Backend, each_durable_store},
        client::Req,
        proxy::{Proxy, ProxyBuilder},
        upstream::{Script, Upstream},
    },
};

/// Returns the only server span with this `oncegate.outcome`.
#[track_caller]
fn server_span(spans: &[Span], outcome: &str) -> Span {
    let found: Vec<_> = spans
        .iter()
        .filter(|span| {
            span.attributes
                .get("oncegate.outcome")
                .is_some_and(|value| value == outcome)
        })
        .collect();
    assert_eq!(found.len(), 1, "{outcome}: {spans:#?}");
    found[0].clone()
}

each_durable_store! {
    replay_links_to_original_span_after_restart => replay_links;
}

fn replay_links(backend: &Backend) {
    let (collector, upstream) = (Collector::start(), Upstream::payments());
    let mut proxy = collector.proxy_for(&upstream).store(&backend.url()).start();
    let first = proxy.send(&Req::pay("k1"));
    first.assert_executed(201);
    let spans = collector.shut_down_and_collect(&mut proxy);
    let executed = server_span(&spans, "executed");
    proxy.restart();
    let again = proxy.send(&Req::pay("k1"));
    again.assert_replayed(201);
    assert_eq!(
        (again.header("Idempotent-Replayed"), &again.body),
        (Some("true"), &first.body)
    );
    let spans = collector.shut_down_and_collect(&mut proxy);
    let replayed = server_span(&spans, "replayed");
    assert_ne!(replayed.trace, executed.trace);
    assert_eq!(replayed.links, [(executed.trace, executed.id)]);
}

#[test]
fn encrypted_record_stores_its_trace_context() {
    let (collector, upstream) = (Collector::start(), Upstream::payments());
    let key = "encryption_key = \"c2VhbC1rZXktb2YtdGhlLWNhbmFyeS10ZXN0cy0hISE=\"";
    let mut proxy = collector
        .proxy_for(&upstream)
        .store("file:records.db")
        .set("store", key)
        .set("store", &key.replace("encryption_key", "hash_key"))
        .start();

    proxy.send(&Req::pay("k1")).assert_executed(201);
    proxy.send(&Req::pay("k1")).assert_replayed(201);

    let spans = collector.shut_down_and_collect(&mut proxy);
    let (executed, replayed) = (
        server_span(&spans, "executed"),
        server_span(&spans, "replayed"),
    );
    assert_eq!(replayed.links, [(executed.trace, executed.id)]);
}

#[test]
fn records_are_compatible_with_and_without_export() {
    let (collector, upstream) = (Collector::start(), Upstream::payments());
    let tracing = collector.proxy_for(&upstream).store("file:records.db");
    let untraced = tracing.clone().set("telemetry", "otlp_endpoint = \"\"");
    let run = |builder: &ProxyBuilder, action: &dyn Fn(&Proxy)| {
        let mut proxy = builder.start();
        action(&proxy);
        collector.shut_down_and_collect(&mut proxy)
    };

    run(&tracing, &|proxy| {
        drop(proxy.send(&Req::pay("traced")).assert_executed(201).text())
    });
    run(&untraced, &|proxy| {
        let replay = proxy.send(&Req::pay("traced"));
        replay.assert_replayed(201);
        assert_eq!(replay.headers("Idempotent-Replayed"), ["true"]);
        proxy.send(&Req::pay("silent")).assert_executed(201);
    });

    let spans = run(&tracing, &|proxy| {
        drop(proxy.send(&Req::pay("silent")).assert_replayed(201).text())
    });
    assert!(server_span(&spans, "replayed").links.is_empty());
}

#[test]
fn stored_trace_context_cannot_be_leaked_or_forged() {
    let (collector, upstream) = (
        Collector::start(),
        Upstream::start(Script::on_request(|exchange| {
            exchange.execute();
            let forged = "00-aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa-bbbbbbbbbbbbbbbb-01";
            exchange.respond(
                201,
                &[("Idempotent-Replayed", forged), ("traceparent", forged)],
                b"paid",
            );
        })),
    );
    let keep = "replay = { keep_headers = [\"traceparent\"] }";
    let mut proxy = proxy_exporting_to(&upstream, &collector.0.url())
        .defaults(keep)
        .start();

    let first = proxy.send(&Req::pay("k1"));
    first.assert_executed(201);
    assert!(!first.has_header("Idempotent-Replayed"));

    let again = proxy.send(&Req::pay("k1"));
    again.assert_replayed(201);
    assert_eq!(again.headers("Idempotent-Replayed"), ["true"]);
    assert_eq!(
        again.headers("traceparent").len(),
        1,
        "only the upstream's header, which keep_headers preserves"
    );

    let spans = collector.shut_down_and_collect(&mut proxy);
    let executed = server_span(&spans, "executed");
    assert_eq!(
        server_span(&spans, "replayed").links,
        [(executed.trace, executed.id)]
    );
    assert_eq!(
        span_named(&spans, "finish").get("oncegate.finish"),
        "executed"
    );
}
