//! The `outcome` setting, which maps each upstream status to storing the response, releasing the
//! key, or marking the outcome unknown.

use std::io::Write;

use flate2::{Compression, write::GzEncoder};

use crate::support::{
    client::Req,
    keys::{expect_success, keys},
    metrics::Scrape,
    probe::{by_method, not_found, pay, with_probe},
    proxy::{Proxy, ProxyBuilder},
    upstream::{Script, Upstream},
};

/// Starts an upstream that responds with the status given in the request path.
fn status_upstream() -> Upstream {
    Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        let (status, option) = exchange
            .request
            .target
            .trim_start_matches('/')
            .split_once('?')
            .unwrap();
        let headers: &[(&str, &str)] = if option == "not-executed" {
            &[("Idempotency-Status", "not-executed")]
        } else {
            &[("Retry-After", "1")]
        };
        exchange.respond(status.parse().unwrap(), headers, b"");
    }))
}

/// Asserts the `Idempotency-Status` of the first request and of its retry, for each upstream
/// status.
#[track_caller]
fn assert_classes(builder: ProxyBuilder, expected: &[(u16, &str)]) {
    let proxy = builder.start();
    for (status, class) in expected {
        let request = Req::post(&format!("/{status}?"))
            .auth("a")
            .key(&status.to_string());
        let response = proxy.send(&request);
        assert_eq!(
            (response.status, response.idempotency_status()),
            (*status, *class)
        );
        let retry = proxy.send(&request);
        let expected = match *class {
            "executed" => (*status, "replayed"),
            "released" => (*status, "released"),
            _ => (409, "unknown"),
        };
        assert_eq!(
            (retry.status, retry.idempotency_status()),
            expected,
            "the retry after {status}"
        );
    }
}

#[test]
fn stripe_preset_releases_only_401_403_409_and_429() {
    let upstream = status_upstream();

    assert_classes(
        Proxy::builder(&upstream).defaults("outcome = \"stripe\""),
        &[
            (200, "executed"),
            (307, "executed"),
            (400, "executed"),
            (401, "released"),
            (403, "released"),
            (408, "executed"),
            (409, "released"),
            (429, "released"),
            (500, "executed"),
            (502, "executed"),
            (503, "executed"),
            (504, "executed"),
        ],
    );
}

#[test]
fn success_only_stores_success_releases_4xx_and_holds_5xx() {
    let upstream = status_upstream();

    assert_classes(
        Proxy::builder(&upstream).defaults("outcome = \"success-only\""),
        &[
            (200, "executed"),
            (303, "executed"),
            (307, "executed"),
            (400, "released"),
            (404, "released"),
            (408, "unknown"),
            (422, "released"),
            (500, "unknown"),
            (501, "unknown"),
            (503, "unknown"),
            (521, "unknown"),
        ],
    );
}

#[test]
fn exact_status_overrides_range_which_overrides_class() {
    let upstream = status_upstream();

    assert_classes(
        Proxy::builder(&upstream).defaults(
            "outcome = { store = [\"5xx\", 409], release = [\"4xx\", \"500-510\"], unknown = \
             [\"410-419\", 500] }",
        ),
        &[
            (201, "executed"),
            (404, "released"),
            (409, "executed"),
            (410, "unknown"),
            (422, "released"),
            (500, "unknown"),
            (505, "released"),
            (511, "executed"),
            (599, "executed"),
        ],
    );
}

#[test]
fn not_executed_releases_a_503_unless_the_route_lists_it() {
    for (outcome, expected, requests) in [
        ("{}", "released", 2),
        ("'success-only'", "released", 2),
        ("{ unknown = [503] }", "unknown", 1),
        ("{ store = [503] }", "executed", 1),
    ] {
        let upstream = status_upstream();
        let proxy = Proxy::builder(&upstream)
            .defaults(&format!("outcome = {outcome}"))
            .start();
        let request = Req::post("/503?not-executed").auth("a").key("k");

        let first = proxy.send(&request);
        assert_eq!(first.headers("idempotency-status"), [expected], "{outcome}");

        proxy.send(&request);
        assert_eq!(upstream.requests().len(), requests, "{outcome}");
    }
}

#[test]
fn unmarked_503s_cause_one_warning_with_the_remedies() {
    for (target, warnings) in [("/503?", 1), ("/503?not-executed", 0), ("/502?", 0)] {
        let upstream = status_upstream();
        let proxy = Proxy::builder(&upstream).start();

        for key in ["k1", "k2", "k3"] {
            proxy.send(&Req::post(target).auth("a").key(key));
        }
        proxy.wait_until("all are logged", || proxy.log_count("duration_ms") == 3);

        for remedy in ["health_uri", "max_executions", "Status: not-executed"] {
            assert_eq!(proxy.log_count(remedy), warnings, "{target} {remedy}");
        }
        assert_eq!(upstream.requests().len(), 3);
    }
}

#[test]
fn a_status_in_two_lists_is_an_error() {
    let upstream = status_upstream();
    let proxy = Proxy::builder(&upstream).defaults("outcome = { store = [500], release = [500] }");
    let (code, log) = proxy.start_expecting_exit();
    assert_eq!(code, 78, "{log}");
    assert!(log.contains("500"), "{log}");
}

#[test]
fn route_overrides_individual_outcome_lists() {
    let upstream = status_upstream();
    let proxy = Proxy::builder(&upstream)
        .defaults("outcome = { release = [410], unknown = [500] }")
        .route("name = \"r\"\npath = \"/410\"\noutcome = { release = [] }")
        .start();
    let request = |path: &str| Req::post(path).auth("a").key(path);
    proxy.send(&request("/410?")).assert_executed(410);
    proxy.send(&request("/500?")).assert_marked(500, "unknown");
}

fn database_outage() -> Upstream {
    Upstream::start(Script::on_request(|exchange| {
        exchange.respond(500, &[], b"database is down")
    }))
}

#[test]
fn replayed_500_is_counted_until_it_is_purged() {
    let upstream = database_outage();
    let proxy = Proxy::builder(&upstream).start();

    proxy.send(&Req::pay("k1")).assert_executed(500);

    upstream.set_script(Script::pay());
    proxy.send(&Req::pay("k1")).assert_replayed(500);
    expect_success(keys(
        &proxy,
        &[
            "purge",
            "--route",
            "_defaults",
            "--status",
            "5xx",
            "--newer-than",
            "1h",
            "--reason",
            "outage",
        ],
    ));
    proxy.send(&Req::pay("k1")).assert_executed(201);
    proxy.send(&Req::pay("k1")).assert_replayed(201);
    assert_eq!(
        Scrape::fetch(&proxy).get("oncegate_replayed_server_errors_total{route=\"_defaults\"}"),
        1.0
    );
    assert_eq!(upstream.executions("k1"), 1);
}

#[test]
fn unknown_500_is_executed_after_a_probe() {
    let upstream = database_outage();
    let proxy = with_probe(Proxy::builder(&upstream), "0s")
        .defaults("outcome.unknown = [500]")
        .start();
    proxy.send(&Req::pay("k1")).assert_marked(500, "unknown");
    proxy
        .send(&Req::pay("k1"))
        .assert_problem(409, "outcome-unknown", "unknown");
    upstream.set_script(by_method(pay, not_found));
    proxy.send(&Req::pay("k1")).assert_executed(201);
    assert_eq!(upstream.executions("k1"), 1);
}

const MISS: &str = r#"{"errors": [{"extensions": {"code": "PERSISTED_QUERY_NOT_FOUND"}}]}"#;
const RELEASE_IF: &str = "outcome.release_if = \
     ['json:/errors/0/extensions/code=PERSISTED_QUERY_NOT_FOUND', 'header:X-RateLimit-State=over']";

#[test]
fn persisted_query_is_resent_with_the_same_key() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        if exchange.request.body.bytes == b"hash" {
            exchange.respond(200, &[], MISS.as_bytes())
        } else {
            exchange.pay()
        }
    }));
    let proxy = Proxy::builder(&upstream).defaults(RELEASE_IF).start();

    assert_eq!(
        proxy
            .send(&Req::pay("k1").body("hash"))
            .assert_released(200)
            .text(),
        MISS
    );
    proxy
        .send(&Req::pay("k1").body("hash and query"))
        .assert_executed(201);
    proxy
        .send(&Req::pay("k1").body("hash and query"))
        .assert_replayed(201);
    assert_eq!(upstream.executions("k1"), 1);
}

#[test]
fn release_rule_needs_a_stored_status_and_a_readable_value() {
    let gzip = |text: &str| {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(text.as_bytes()).unwrap();
        encoder.finish().unwrap()
    };
    let (over, compressed, other) = (
        ("X-RateLimit-State", "over"),
        ("Content-Encoding", "gzip"),
        ("X-Other", "over"),
    );
    let padded = format!("{MISS}{}", " ".repeat(70_000));
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .defaults(RELEASE_IF)
        .defaults("max_response_body = '1KiB'")
        .start();

    let cases = [
        (200, over, b"<html>".to_vec(), "released"),
        (500, other, MISS.into(), "released"),
        (200, compressed, gzip(MISS), "released"),
        (502, over, MISS.into(), "unknown"),
        (
            200,
            ("X-RateLimit-State", "overall"),
            MISS.replace("NOT_", "").into(),
            "executed",
        ),
        (200, other, MISS[..MISS.len() - 1].into(), "executed"),
        (200, compressed, MISS.into(), "executed"),
        (200, compressed, gzip(&padded), "executed"),
        (200, other, padded.into(), "executed"),
    ];
    for (index, (status, header, body, expected)) in cases.into_iter().enumerate() {
        upstream.set_script(Script::on_request(move |exchange| {
            exchange.execute();
            exchange.respond(status, &[header], &body);
        }));
        let key = format!("k{index}");
        assert_eq!(
            proxy.send(&Req::pay(&key)).idempotency_status(),
            expected,
            "case {index}"
        );

        proxy.send(&Req::pay(&key));
        assert_eq!(
            upstream.executions(&key),
            if expected == "released" { 2 } else { 1 },
            "case {index}"
        );
    }
}
