//! A check compares the response that a probe would replay with the real one.

use serde_json::Value;

use crate::support::{
    client::Req,
    metrics::Scrape,
    probe::{by_method, not_found},
    proxy::Proxy,
    report::{kinds, route},
    upstream::{Script, Upstream},
};

/// A `Content-Type` and a body.
type Content = (&'static str, &'static str);

const JSON: Content = (
    "application/json",
    r#"{"data": {"rows": [{"id": "secret"}]}}"#,
);
const XML: Content = (
    "text/xml; charset=utf-8",
    "<s:Envelope xmlns:s='urn:soap'><b:Id xmlns:b='urn:bank'>secret</b:Id></s:Envelope>",
);

#[derive(Clone, Copy)]
enum Destination {
    Api,
    LookupService,
}

/// Executes with the response `real`, and finds the key `k` with the response `found`.
fn script(real: Content, found: Content) -> Script {
    by_method(
        move |exchange| {
            exchange.execute();
            exchange.respond(200, &[("Content-Type", real.0)], real.1.as_bytes());
        },
        move |exchange| {
            if exchange.request.target == "/payments/k" {
                exchange.respond(200, &[("Content-Type", found.0)], found.1.as_bytes());
            } else {
                not_found(exchange);
            }
        },
    )
}

/// Returns the route's report after one execution and its check.
fn report(destination: Destination, real: Content, found: Content) -> Value {
    let api = Upstream::start(script(real, found));
    let service = Upstream::start(script(real, found));
    let url = match destination {
        Destination::Api => String::new(),
        Destination::LookupService => service.url(),
    };
    let proxy = Proxy::builder(&api)
        .defaults("unknown = 'probe'\nprobe.path = '/payments/{key}'")
        .defaults(&format!("probe.upstream = '{url}'"))
        .defaults("outcome.unknown_if = ['xml:/Envelope/Fault']")
        .start();

    proxy.send(&Req::pay("k")).expect(200, "", "executed");
    proxy.wait_until("the probe is checked", || {
        Scrape::fetch(&proxy).sum("oncegate_probe_checks_total") == 1.0
    });
    assert_eq!(api.executions("k"), 1);

    let report = route(&proxy, "_defaults");
    assert!(!report.to_string().contains("secret"), "{report}");
    report
}

#[test]
fn lookup_service_that_lacks_something_is_a_problem() {
    let other_namespace = "<Envelope xmlns='urn:soap'><Id>secret</Id></Envelope>";
    let other_member = r#"{"data": {"rows": [{"ID": "secret"}]}}"#;

    for (real, found, expected) in [
        (XML, ("text/xml", "hello"), "lacks `/{urn:soap}Envelope`, "),
        (
            XML,
            ("text/xml", other_namespace),
            "lacks `/{urn:soap}Envelope/{urn:bank}Id`",
        ),
        (XML, ("text/html", XML.1), "lacks the media type `text/xml`"),
        (JSON, (JSON.0, other_member), "lacks `/data/rows/*/id`"),
    ] {
        let report = report(Destination::LookupService, real, found);

        assert_eq!(kinds(&report["problems"]), ["replay-differs"], "{report}");
        assert!(
            report["problems"].to_string().contains(expected),
            "{report}"
        );
    }
}

#[test]
fn other_prefixes_and_values_are_no_difference() {
    let found = "<Envelope xmlns='urn:soap'><Id xmlns='urn:bank'>7</Id></Envelope>";
    let report = report(Destination::LookupService, XML, ("TEXT/XML", found));

    assert!(kinds(&report["problems"]).is_empty(), "{report}");
    assert!(kinds(&report["notes"]).is_empty(), "{report}");
}

#[test]
fn addition_or_a_probe_of_the_api_is_only_a_note() {
    let with_more = r#"{"data": {"rows": [{"id": 1}], "more": 1}}"#;

    for (destination, found, expected) in [
        (Destination::LookupService, with_more, "adds `/data/more`"),
        (Destination::Api, r#"{"data": {}}"#, "lacks `/data/rows`"),
    ] {
        let report = report(destination, JSON, (JSON.0, found));

        assert!(kinds(&report["problems"]).is_empty(), "{report}");
        assert_eq!(kinds(&report["notes"]), ["replay-differs"]);
        assert!(report["notes"].to_string().contains(expected), "{report}");
    }
}
