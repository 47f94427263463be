//! `outcome.unknown_if`, for failures that are reported with a status that is stored.

use std::io::Write;

use flate2::{Compression, write::GzEncoder};

use crate::{
    idempotency::transfers::{BY_STAMP, Transfers, transfer},
    support::{
        client::Req,
        metrics::Scrape,
        probe::{by_method, not_found, pay, probe_count, with_probe},
        proxy::Proxy,
        upstream::{Script, Upstream},
    },
};

const FAILURE: &str = r#"{"errors": [{"code": "DB"}]}"#;

#[test]
fn failure_inside_a_200_is_probed() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.respond(200, &[], FAILURE.as_bytes())
    }));
    let proxy = with_probe(Proxy::builder(&upstream), "0s")
        .defaults("outcome.unknown_if = ['json:/errors']")
        .start();

    assert_eq!(
        proxy
            .send(&Req::pay("k1"))
            .assert_marked(200, "unknown")
            .text(),
        FAILURE
    );

    upstream.set_script(by_method(pay, not_found));
    proxy.send(&Req::pay("k1")).assert_executed(201);
    proxy.send(&Req::pay("k1")).assert_replayed(201);
    assert_eq!(upstream.executions("k1"), 1);
}

#[test]
fn condition_with_a_value_wins_and_then_unknown_if() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .defaults(
            "outcome.unknown_if = ['json:/errors', 'json:/partial=true', 'header:X-Error', \
             'xml:/r/Fault']",
        )
        .defaults("outcome.release_if = ['json:/errors/0/code=AUTH', 'xml:/r/Fault/code=s:Auth']")
        .start();

    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(FAILURE.as_bytes()).unwrap();
    let compressed = encoder.finish().unwrap();
    let coded = |names| ("Content-Encoding", names);
    let plain = ("X-Other", "1");
    let cases: [(_, _, Vec<u8>, _); 15] = [
        (200, plain, FAILURE.into(), "unknown"),
        (200, coded("identity"), FAILURE.into(), "unknown"),
        (200, coded("gzip"), compressed.clone(), "unknown"),
        (200, coded("Identity, gzip"), compressed, "unknown"),
        (200, ("X-Error", ""), "text".into(), "unknown"),
        (
            200,
            plain,
            r#"{"errors": [{"code": "AUTH"}]}"#.into(),
            "released",
        ),
        (
            200,
            plain,
            r#"{"errors": [{"code": "AUTH"}], "partial": true}"#.into(),
            "unknown",
        ),
        (
            200,
            plain,
            r#"{"errors": [], "partial": false}"#.into(),
            "executed",
        ),
        (200, plain, r#"{"errors": null}"#.into(), "executed"),
        (200, plain, r#"{"errors": ["#.into(), "executed"),
        (401, plain, FAILURE.into(), "released"),
        (
            500,
            ("Content-Type", "text/xml; charset=ISO-8859-1"),
            b"<r><Fault>\xE9</Fault></r>".into(),
            "unknown",
        ),
        (
            500,
            plain,
            "<r><Fault><code>s:Auth</code></Fault></r>".into(),
            "released",
        ),
        (
            500,
            plain,
            "<r><Fault><code>s:Auth</code></Fault><Fault/></r>".into(),
            "unknown",
        ),
        (200, plain, "<r><Result/></r>".into(), "executed"),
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

        let retry = proxy.send(&Req::pay(&key));
        assert_eq!(
            retry.problem_type() == "outcome-unknown",
            expected == "unknown",
            "case {index}"
        );
        assert_eq!(
            upstream.executions(&key),
            if expected == "released" { 2 } else { 1 },
            "case {index}"
        );
    }
}

#[test]
fn matching_response_is_not_sampled_by_a_check() {
    let api = Transfers::start();
    let proxy = Proxy::builder(&api.upstream)
        .defaults(BY_STAMP)
        .defaults("outcome.unknown_if = ['json:/amount=0']")
        .start();

    proxy
        .send(&transfer("failed").body(r#"{"amount": 0}"#))
        .assert_marked(201, "unknown");
    proxy.send(&transfer("paid")).assert_executed(201);

    let series = "oncegate_probe_checks_total{route=\"_defaults\",verdict=\"executed\"}";
    proxy.wait_until(series, || Scrape::fetch(&proxy).get(series) == 1.0);

    let stamp = |row: usize| {
        api.state.lock().unwrap().rows[row]["reference"]
            .as_str()
            .unwrap()
            .to_owned()
    };
    let is_probed = |stamp: String| {
        api.upstream
            .requests()
            .iter()
            .any(|request| request.target.ends_with(&stamp))
    };
    assert!(probe_count(&api.upstream) > 0 && !is_probed(stamp(0)) && is_probed(stamp(1)));
}

#[test]
fn invalid_condition_is_refused() {
    let upstream = Upstream::payments();

    for (line, message) in [
        ("outcome.release_if = ['json:/errors']", "requires a value"),
        (
            "outcome.release_if = ['query:a=1']",
            "not a field of a response",
        ),
        (
            "outcome.unknown_if = ['form:a']",
            "not a field of a response",
        ),
        ("outcome.unknown_if = ['json:/a = 1']", "invalid condition"),
    ] {
        let (code, output) = Proxy::builder(&upstream)
            .defaults(line)
            .start_expecting_exit();
        assert!(code == 78 && output.contains(message), "{line}\n{output}");
    }
}
