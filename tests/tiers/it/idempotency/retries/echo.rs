//! `replay.echo`: a retry with a new JSON-RPC `id` gets the stored result with that `id`.

use std::io::Write;

use flate2::{Compression, write::GzEncoder};
use serde_json::json;

use crate::support::{
    admin::{id_of, resolve, single_record},
    cancel::{cancel, expect_cancelled, with_verified_callers},
    client::{Req, Response, trailer},
    encryption::{KEY, with_keys},
    probe::{by_method, lose_response, not_found},
    proxy::{Proxy, ProxyBuilder},
    scripts::execute_and_disconnect,
    shadow::{PAY, send_and_count, shadow_stats},
    upstream::{Script, Upstream},
};

const ECHO: &str = "replay.echo = 'json:/id'";
const JSON: (&str, &str) = ("Content-Type", "application/json");
const EVENTS: (&str, &str) = ("Content-Type", "text/event-stream");

fn with_echo(upstream: &Upstream) -> ProxyBuilder {
    Proxy::builder(upstream).defaults(ECHO)
}

/// Returns a call with the key `k`. `id` is JSON text.
fn call(id: &str) -> Req {
    Req::pay("k").body(format!(r#"{{"id":{id},"method":"pay"}}"#))
}

/// Returns a result with unusual formatting and a nested `id`, which a replay must keep.
fn result(id: &str) -> String {
    format!("{{ \"result\": {{\"id\": 1, \"sum\": 1.10}},\n \"id\" : {id} }}\n")
}

fn responding(headers: &[(&'static str, &'static str)], body: impl Into<Vec<u8>>) -> Upstream {
    let headers = headers.to_vec();
    let body = body.into();

    Upstream::start(Script::on_request(move |exchange| {
        exchange.execute();
        exchange.respond(200, &headers, &body);
    }))
}

fn gzip(text: &str) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(text.as_bytes()).unwrap();
    encoder.finish().unwrap()
}

#[track_caller]
fn replay(proxy: &Proxy, request: &Req) -> Response {
    let response = proxy.send(request);
    response.assert_replayed(200);
    response
}

#[track_caller]
fn assert_not_replayed(proxy: &Proxy, request: &Req) {
    let response = proxy.send(request);
    response.assert_problem(409, "response-not-stored", "executed");
    assert_eq!(response.json()["original_status"], 200);
}

#[test]
fn retry_gets_its_own_value_and_no_other_byte_changes() {
    let longest = format!("\"{}\"", "x".repeat(255));
    let hostile = r#""\",\"result\":\"<b>\r\n\\""#;

    for is_encrypted in [false, true] {
        let upstream = responding(&[JSON], result("1"));
        let mut config = with_echo(&upstream);
        if is_encrypted {
            config = with_keys(config, &format!("{KEY:?}"));
        }
        let proxy = config.start();

        proxy.send(&call("1")).assert_executed(200);
        for id in ["2", "12345678901234567890123", &longest, hostile, "1"] {
            let response = replay(&proxy, &call(id));
            assert_eq!(response.text(), result(id));
            assert!(!response.has_header("oncegate.echo"));
        }

        assert_eq!(upstream.executions("k"), 1);
    }
}

#[test]
fn retry_with_the_first_value_gets_the_stored_bytes() {
    let body = r#"{"id":"pay_77"}"#;
    let upstream = responding(&[JSON], body);
    let proxy = with_echo(&upstream).start();
    proxy.send(&call("1")).assert_executed(200);

    assert_eq!(replay(&proxy, &call("1")).text(), body);
    assert_eq!(upstream.executions("k"), 1);
}

#[test]
fn request_that_differs_in_more_than_the_value_is_refused() {
    let upstream = responding(&[JSON], result("1"));
    let proxy = with_echo(&upstream).start();
    proxy.send(&call("1")).assert_executed(200);

    for other in [
        call("null"),
        call("[1]"),
        call(&format!("\"{}\"", "x".repeat(256))),
        call(r#"1,"id":2"#),
        Req::pay("k").body(r#"{"method":"pay"}"#),
        Req::pay("k").body(r#"{"id":2,"method":"refund"}"#),
    ] {
        proxy
            .send(&other)
            .assert_problem(422, "key-reused", "mismatch");
    }

    assert_eq!(upstream.executions("k"), 1);
}

#[test]
fn value_is_echoed_in_large_bodies() {
    let padding = " ".repeat(2 << 20);
    let upstream = responding(&[JSON], result("1") + &padding);
    let proxy = with_echo(&upstream)
        .defaults("max_response_body = '4MiB'")
        .start();

    let large_call = |id| call(&format!("{id}{padding}"));
    proxy.send(&large_call(1)).assert_executed(200);

    let response = replay(&proxy, &large_call(20));
    assert!(response.text() == result("20") + &padding);
    assert_eq!(upstream.executions("k"), 1);
}

#[test]
fn changed_response_is_decoded_and_loses_its_digests() {
    let described = [
        ("Content-Encoding", "gzip"),
        ("ETag", "\"v1\""),
        ("Content-Digest", "sha-256=:AA==:"),
        ("Repr-Digest", "sha-256=:AA==:"),
        ("Digest", "sha-256=AA=="),
        ("Content-MD5", "AA=="),
    ];
    let compressed = gzip(&result("1"));
    let upstream = responding(&described, compressed.clone());
    let proxy = with_echo(&upstream).start();

    let accepting = |id| call(id).header("Accept-Encoding", "gzip");
    proxy.send(&accepting("1")).assert_executed(200);

    let changed = replay(&proxy, &accepting("2"));
    let unchanged = replay(&proxy, &accepting("1"));
    assert_eq!(changed.text(), result("2"));
    assert_eq!(unchanged.body, compressed);
    for (name, value) in described {
        assert_eq!(changed.header(name), None);
        assert_eq!(unchanged.header(name), Some(value));
    }

    assert_eq!(upstream.executions("k"), 1);
}

#[test]
fn changed_response_loses_a_digest_in_its_trailers() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        exchange.chunked(200, &[JSON, ("Trailer", "Content-Digest, X-Cost")]);
        exchange.chunk(result("1").as_bytes());
        exchange.last_chunk(&[("Content-Digest", "sha-256=:AA==:"), ("X-Cost", "3")]);
    }));
    let proxy = with_echo(&upstream).start();
    proxy.send(&call("1")).assert_executed(200);

    let response = replay(&proxy, &call("2").header("TE", "trailers"));
    assert_eq!(response.text(), result("2"));
    assert_eq!(trailer(&response, "x-cost"), ["3"]);
    assert!(trailer(&response, "content-digest").is_empty());
}

#[test]
fn value_cannot_add_markup_to_json_that_is_labelled_as_html() {
    let upstream = responding(&[("Content-Type", "text/html")], result("1"));
    let proxy = with_echo(&upstream).start();
    proxy.send(&call("1")).assert_executed(200);

    let response = replay(&proxy, &call(r#""<script>""#));
    assert_eq!(response.text(), result(r#""\u003cscript>""#));
}

#[test]
fn response_without_the_field_is_replayed_unchanged() {
    for body in ["", r#"{"error":"no funds"}"#] {
        let upstream = responding(&[JSON, ("ETag", "\"v1\"")], body);
        let proxy = with_echo(&upstream).start();
        proxy.send(&call("1")).assert_executed(200);

        let response = replay(&proxy, &call("2"));
        assert_eq!(response.text(), body);
        assert_eq!(response.header("ETag"), Some("\"v1\""));
    }
}

#[test]
fn response_that_cannot_be_rewritten_is_replayed_only_for_the_first_value() {
    for (header, body) in [
        (EVENTS, "data: {\"id\":1}\n\n"),
        (JSON, r#"{"id":1,"id":1}"#),
        (("Content-Encoding", "gzip"), r#"{"id":1}"#),
        (("Content-Encoding", "unheard-of"), r#"{"id":1}"#),
    ] {
        let upstream = responding(&[header], body);
        let proxy = with_echo(&upstream).start();
        proxy.send(&call("1")).assert_executed(200);

        assert_not_replayed(&proxy, &call("2"));
        assert_not_replayed(&proxy, &call(r#""1""#));
        assert_eq!(replay(&proxy, &call("1")).text(), body);
        assert_eq!(upstream.executions("k"), 1);
    }
}

#[test]
fn value_of_a_takeover_replaces_that_of_the_lost_attempt() {
    let upstream = Upstream::start(execute_and_disconnect());
    let proxy = with_echo(&upstream).defaults("unknown = 'retry'").start();
    proxy
        .send(&call("1"))
        .assert_problem(502, "outcome-unknown", "unknown");

    upstream.set_script(Script::on_request(|exchange| {
        exchange.execute();
        exchange.respond(200, &[EVENTS], b"data: {\"id\":2}\n\n");
    }));
    proxy.send(&call("2")).assert_executed(200);

    assert_not_replayed(&proxy, &call("1"));
    replay(&proxy, &call("2"));
    assert_eq!(upstream.executions("k"), 2);
}

#[test]
fn waiting_duplicates_each_get_their_own_value() {
    let (upstream, latch) = Upstream::with_latch();
    let release = latch.clone();
    upstream.set_script(Script::on_request(move |exchange| {
        exchange.execute();
        release.wait();
        exchange.respond(200, &[JSON], result("1").as_bytes());
    }));
    let proxy = with_echo(&upstream).defaults("in_flight = 'wait'").start();

    let mut first = call("1").begin(proxy.address());
    upstream.wait_executions(1);
    let duplicates = ["2", "3"].map(|id| (id, call(id).begin(proxy.address())));
    proxy.wait_for_waiters(2);
    latch.open();

    first.response().assert_executed(200);
    for (id, mut duplicate) in duplicates {
        let response = duplicate.response();
        assert_eq!(response.assert_replayed(200).text(), result(id));
    }
    assert_eq!(upstream.executions("k"), 1);
}

#[test]
fn response_from_a_probe_gets_the_value_of_each_retry() {
    let upstream = Upstream::start(by_method(lose_response, |exchange| {
        if exchange.request.target == "/calls/k" {
            exchange.respond(200, &[], result("null").as_bytes());
        } else {
            not_found(exchange);
        }
    }));
    let proxy = with_echo(&upstream)
        .defaults("unknown = 'probe'\nprobe.path = '/calls/{key}'")
        .start();
    proxy
        .send(&call("1"))
        .assert_problem(502, "outcome-unknown", "unknown");

    for id in ["2", "3", "1"] {
        assert_eq!(replay(&proxy, &call(id)).text(), result(id));
    }
    assert_eq!(upstream.executions("k"), 1);
}

#[test]
fn response_from_an_operator_is_replayed_only_if_it_can_be_rewritten() {
    let upstream = Upstream::start(execute_and_disconnect());
    let resolved_with = |body: &str| {
        let proxy = with_echo(&upstream).start();
        proxy
            .send(&call("1"))
            .assert_problem(502, "outcome-unknown", "unknown");

        let record_id = id_of(&single_record(&proxy, "state=unknown"));
        let resolution = json!({ "executed": true, "status": 200, "body": body, "reason": "paid" });
        assert_eq!(resolve(&proxy, &record_id, resolution).status, 200);
        proxy
    };

    let proxy = resolved_with(&result("null"));
    assert_eq!(replay(&proxy, &call("2")).text(), result("2"));

    let proxy = resolved_with("data: {\"id\":null}\n\n");
    assert_not_replayed(&proxy, &call("1"));
    assert_not_replayed(&proxy, &call("2"));
}

#[test]
fn cancellation_holds_for_every_value() {
    let upstream = responding(&[JSON], result("1"));
    let proxy = with_verified_callers(with_echo(&upstream)).start();
    let verified_call = |id| call(id).without("Authorization").header("X-User", "alice");

    let cancelled = proxy.send(&cancel(verified_call("2")));
    expect_cancelled(&cancelled);

    for id in ["1", "2", "3"] {
        let late = proxy.send(&verified_call(id));
        expect_cancelled(&late);
        assert_eq!(late.body, cancelled.body);
    }
    assert_eq!(upstream.executions("k"), 0);
}

#[test]
fn late_cancellation_gets_the_result_with_its_own_value() {
    let upstream = responding(&[JSON], result("1"));
    let proxy = with_verified_callers(with_echo(&upstream)).start();
    let verified_call = |id| call(id).without("Authorization").header("X-User", "alice");

    proxy.send(&verified_call("1")).assert_executed(200);

    let response = replay(&proxy, &cancel(verified_call("2")));
    assert_eq!(response.text(), result("2"));
    assert_eq!(upstream.executions("k"), 1);
}

#[test]
fn shadow_mode_predicts_a_replay_for_a_new_value() {
    let upstream = Upstream::payments();
    let route = format!("{PAY}\n{ECHO}\nfingerprint.body = 'raw'");
    let proxy = Proxy::builder(&upstream).route(&route).start();

    for id in ["1", "2", "null"] {
        send_and_count(&proxy, &call(id));
    }

    let stats = shadow_stats(&proxy);
    assert_eq!(stats["would_replay"], 1, "{stats}");
    assert_eq!(stats["would_reject"]["key-reused"], 1, "{stats}");
}
