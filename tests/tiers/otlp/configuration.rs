//! Tests exporter configuration through `telemetry.otlp_endpoint` and the `OTEL_*` variables, which
//! take precedence.

use crate::{
    collector::{Collector, names, proxy_exporting_to},
    support::{
        client::Req,
        doctor::{doctor, row},
        http1::DEADLINE,
        proxy::{Proxy, ProxyBuilder, run_cli_in},
        tls::TestCa,
        upstream::{Upstream, refused_port},
    },
};

const TRACEPARENT: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

fn proxy_with_unreachable_endpoint(upstream: &Upstream) -> ProxyBuilder {
    proxy_exporting_to(upstream, &format!("http://127.0.0.1:{}", refused_port()))
}

#[test]
fn doctor_resolves_the_name_of_the_collector() {
    let upstream = Upstream::payments();
    let config = proxy_exporting_to(&upstream, "http://localhost:4318");
    config.write();

    let (_, rows) = doctor(&config.file());

    assert!(row(&rows, "dns").contains("localhost resolved in"));
}

#[test]
fn traces_variables_override_general_ones() {
    let (collector, other, upstream) =
        (Collector::start(), Collector::start(), Upstream::payments());
    let base = format!("{}/base/", collector.0.url());
    let mut proxy = proxy_with_unreachable_endpoint(&upstream)
        .env("OTEL_EXPORTER_OTLP_ENDPOINT", &base)
        .start();
    proxy.send(&Req::pay("k1")).assert_executed(201);
    collector.shut_down_and_collect(&mut proxy);
    assert_eq!(collector.requests()[0].target, "/base/v1/traces");

    let endpoint = format!("{}/just/here?token=t", other.0.url());
    let proxy = proxy_with_unreachable_endpoint(&upstream)
        .env("OTEL_EXPORTER_OTLP_ENDPOINT", &base)
        .env("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", &endpoint)
        .env("OTEL_EXPORTER_OTLP_HEADERS", "x-tenant=general")
        .env(
            "OTEL_EXPORTER_OTLP_TRACES_HEADERS",
            "x-tenant=t%201,authorization=Bearer abc",
        );
    let already = collector.requests().len();
    let mut proxy = proxy.start();
    proxy.send(&Req::pay("k1")).assert_executed(201);
    assert_eq!(other.shut_down_and_collect(&mut proxy).len(), 4);
    assert_eq!(collector.requests().len(), already);
    let export = &other.requests()[0];
    assert_eq!(export.target, "/just/here?token=t");
    assert_eq!(
        (export.header("x-tenant"), export.header("authorization")),
        (Some("t 1"), Some("Bearer abc"))
    );
    assert_eq!(
        export.header("host"),
        Some(other.0.address().to_string().as_str())
    );
    assert_eq!(
        proxy.log_count("token=t"),
        0,
        "the endpoint's path and query may contain secrets"
    );
}

#[test]
fn environment_alone_enables_export_and_empty_values_are_ignored() {
    let (collector, upstream) = (Collector::start(), Upstream::payments());
    let config = ProxyBuilder::new(&upstream.url())
        .env("OTEL_EXPORTER_OTLP_ENDPOINT", &collector.0.url())
        .env("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "")
        .env("OTEL_SERVICE_NAME", "payments-proxy")
        .env(
            "OTEL_RESOURCE_ATTRIBUTES",
            "service.name=another,deployment.environment.name=test",
        );
    let url = upstream.url();

    let args = [
        "run",
        "--upstream",
        &url,
        "--listen",
        "127.0.0.1:0",
        "--admin",
        "127.0.0.1:0",
        "--store",
        "memory:",
    ];
    let mut proxy = Proxy::spawn_with(&config, &args);
    proxy.wait_ready();

    proxy.send(&Req::pay("k1")).assert_executed(201);
    let spans = collector.shut_down_and_collect(&mut proxy);
    assert_eq!(names(&spans), ["POST", "POST _defaults", "claim", "finish"]);
    assert_eq!(spans[0].resource["service.name"], "payments-proxy");
    assert_eq!(spans[0].resource["deployment.environment.name"], "test");
}

#[test]
fn disabled_export_leaves_trace_headers_unchanged() {
    let upstream = Upstream::payments();

    for (name, value) in [
        ("OTEL_SDK_DISABLED", "TRUE"),
        ("OTEL_TRACES_EXPORTER", "none"),
        ("", ""),
    ] {
        let collector = Collector::start();
        let mut proxy = match name {
            "" => Proxy::builder(&upstream),
            name => collector
                .proxy_for(&upstream)
                .env("OTEL_EXPORTER_OTLP_ENDPOINT", &collector.0.url())
                .env(name, value),
        };
        proxy
            .environment
            .push(("OTEL_BSP_SCHEDULE_DELAY".to_owned(), "10".to_owned()));
        let mut proxy = proxy.start();

        proxy
            .send(&Req::pay("k1").header("traceparent", TRACEPARENT))
            .assert_executed(201);
        assert_eq!(
            upstream.last_request().headers("traceparent"),
            [TRACEPARENT],
            "{name}"
        );
        assert!(
            !proxy
                .admin_get("/metrics")
                .text()
                .contains("oncegate_spans")
        );
        assert!(
            collector.shut_down_and_collect(&mut proxy).is_empty(),
            "{name}"
        );
    }
}

#[test]
fn sampler_is_read_from_the_environment() {
    let upstream = Upstream::payments();

    for (sampler, argument, sampled, root) in [
        ("always_off", "", 0, 0),
        ("parentbased_always_off", "", 1, 0),
        ("traceidratio", "0", 0, 0),
        ("parentbased_traceidratio", "1", 1, 1),
    ] {
        let collector = Collector::start();
        let proxy = collector
            .proxy_for(&upstream)
            .env("OTEL_TRACES_SAMPLER", sampler);
        let mut proxy = proxy.env("OTEL_TRACES_SAMPLER_ARG", argument).start();

        proxy
            .send(&Req::pay("k1").header("traceparent", TRACEPARENT))
            .assert_executed(201);
        proxy.send(&Req::pay("k2")).assert_executed(201);

        let flag = if root == 1 { "-01" } else { "-00" };
        assert!(
            upstream
                .last_request()
                .header("traceparent")
                .unwrap()
                .ends_with(flag),
            "{sampler}"
        );

        let spans = collector.shut_down_and_collect(&mut proxy);
        assert_eq!(
            spans.len(),
            4 * (sampled + root),
            "{sampler}: {:?}",
            names(&spans)
        );
    }
}

#[test]
fn tls_collector_must_be_trusted() {
    let (authority, upstream) = (TestCa::new(), Upstream::payments());
    authority.issue("server", "127.0.0.1");
    let collector = Collector::over_tls(authority.server_config("server", &["http/1.1"], false));
    let trusting = proxy_exporting_to(&upstream, &collector.0.https_url());
    let ca = authority.path("ca.crt").display().to_string();
    let mut proxy = trusting
        .clone()
        .env("OTEL_EXPORTER_OTLP_CERTIFICATE", &ca)
        .start();
    proxy.send(&Req::pay("k1")).assert_executed(201);
    assert_eq!(collector.shut_down_and_collect(&mut proxy).len(), 4);

    let other = TestCa::new();
    let untrusted_ca = other.path("ca.crt").display().to_string();
    let short_timeout = trusting.env("OTEL_EXPORTER_OTLP_TIMEOUT", "2000");
    let mut proxy = short_timeout
        .env("OTEL_EXPORTER_OTLP_CERTIFICATE", &untrusted_ca)
        .start();
    proxy.send(&Req::pay("k1")).assert_executed(201);
    proxy.wait_log_text("the TLS handshake failed: invalid peer certificate");
    assert_eq!(
        collector.shut_down_and_collect(&mut proxy).len(),
        4,
        "spans were sent to an untrusted collector"
    );
}

#[test]
fn reload_switches_endpoint_without_losing_spans() {
    let (one, other, upstream) = (Collector::start(), Collector::start(), Upstream::payments());
    let config = one
        .proxy_for(&upstream)
        .env("OTEL_BSP_SCHEDULE_DELAY", "600000");
    let mut proxy = config.start();

    proxy.send(&Req::pay("k1")).assert_executed(201);
    config
        .set("telemetry", &format!("otlp_endpoint = {:?}", other.0.url()))
        .write();
    proxy.sighup();
    proxy.wait_event("reloaded");
    one.wait_spans(4);
    proxy.send(&Req::pay("k2")).assert_executed(201);
    assert_eq!(other.shut_down_and_collect(&mut proxy).len(), 4);
    assert_eq!(one.spans().len(), 4);
}

#[test]
fn invalid_variables_are_logged_and_not_fatal() {
    let upstream = Upstream::payments();

    for (name, value, message) in [
        (
            "OTEL_EXPORTER_OTLP_ENDPOINT",
            "collector:4317",
            "the endpoint must be an http or https URL",
        ),
        (
            "OTEL_EXPORTER_OTLP_ENDPOINT",
            "http://u:canary@127.0.0.1:4318",
            "use OTEL_EXPORTER_OTLP_HEADERS",
        ),
        (
            "OTEL_EXPORTER_OTLP_CERTIFICATE",
            "/nonexistent/ca.crt",
            "cannot read /nonexistent/ca.crt",
        ),
        (
            "OTEL_EXPORTER_OTLP_PROTOCOL",
            "grpc",
            "only http/protobuf is supported",
        ),
        (
            "OTEL_EXPORTER_OTLP_COMPRESSION",
            "gzip",
            "compression is not supported",
        ),
        (
            "OTEL_BSP_MAX_QUEUE_SIZE",
            "99999999999999",
            "ignoring OTEL_BSP_MAX_QUEUE_SIZE",
        ),
        (
            "OTEL_BSP_SCHEDULE_DELAY",
            "0",
            "ignoring OTEL_BSP_SCHEDULE_DELAY",
        ),
    ] {
        let collector = Collector::start();
        let mut proxy = collector.proxy_for(&upstream).env(name, value).start();

        proxy.send(&Req::pay("k1")).assert_executed(201);
        proxy.wait_log_text(message);
        assert_eq!(proxy.log_count("canary"), 0);

        proxy.sigterm();
        assert_eq!(proxy.wait_exit(DEADLINE), 0);

        let still_exports = ![
            "OTEL_EXPORTER_OTLP_ENDPOINT",
            "OTEL_EXPORTER_OTLP_CERTIFICATE",
        ]
        .contains(&name);
        assert_eq!(
            collector.spans().len(),
            if still_exports { 4 } else { 0 },
            "{name}"
        );
    }
}

#[test]
fn invalid_endpoint_is_reported_with_its_location() {
    let dir = tempfile::tempdir().unwrap();

    for (endpoint, error) in [
        ("http://127.0.0.1:4318", None),
        ("https://collector.example/otlp", None),
        ("", None),
        ("127.0.0.1:4318", Some("invalid OTLP/HTTP endpoint URL")),
        (
            "grpc://127.0.0.1:4317",
            Some("invalid OTLP/HTTP endpoint URL"),
        ),
        (
            "http://a:b@127.0.0.1:4318",
            Some("must not contain a user or password"),
        ),
    ] {
        let text = format!(
            "[upstream]\nurl = \"http://127.0.0.1:9000\"\n[telemetry]\n\
             otlp_endpoint = {endpoint:?}\n"
        );
        std::fs::write(dir.path().join("c.toml"), text).unwrap();
        let output = run_cli_in(dir.path(), &["check", "c.toml"]);
        assert_eq!(
            output.code,
            if error.is_some() { 78 } else { 0 },
            "{endpoint}: {output:?}"
        );

        let shown = format!("{}{}", output.stdout, output.stderr);
        assert!(
            error.is_none_or(|error| shown.contains(error) && shown.contains("c.toml:4:17")),
            "{shown}"
        );
    }
}
