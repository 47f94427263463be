//! A retry receives the original status, headers and body, except for per-request headers such as
//! `Date` and `Set-Cookie`.

use crate::support::{
    backend::{Backend, each_durable_store, each_store},
    client::{Req, Response, trailer},
    h2_client::H2Client,
    scripts::{HEADERS, all_bytes, many_headers},
    upstream::{Script, Upstream},
};

each_store! {
    replay_has_original_status_headers_and_body => same_response;
    empty_response_is_replayed => bodyless;
    trailers_are_replayed_if_client_accepts_them => trailers;
    trailers_are_filtered_like_headers => trailer_rules;
    replay_works_over_h2 => over_h2;
}

each_durable_store! {
    replay_survives_restart => after_restart;
}

/// Returns the headers in order with lowercased names, excluding those that the proxy generates.
fn upstream_headers(response: &Response) -> Vec<(String, String)> {
    let generated = [
        "date",
        "content-length",
        "idempotency-status",
        "idempotent-replayed",
    ];
    let headers = response
        .head
        .headers
        .iter()
        .map(|(name, value)| (name.to_ascii_lowercase(), value.clone()));
    headers
        .filter(|(name, _)| !generated.contains(&name.as_str()))
        .collect()
}

fn expected_headers(replay: bool) -> Vec<(String, String)> {
    let included = HEADERS
        .iter()
        .filter(|&&(name, _, included)| name != "Date" && (included || !replay));
    included
        .map(|&(name, value, _)| (name.to_ascii_lowercase(), value.to_owned()))
        .collect()
}

fn same_response(backend: &Backend) {
    let upstream = Upstream::start(many_headers());
    let proxy = backend.proxy(&upstream).start();
    let mut client = proxy.connect();
    let first = client.expect_usable(&Req::pay("k1"));
    first.assert_executed(201);
    assert!(
        !first.has_header("idempotent-replayed"),
        "the upstream's forged header must be removed"
    );
    assert_eq!(first.headers("idempotency-status"), ["executed"]);
    assert_eq!(upstream_headers(&first), expected_headers(false));
    assert_eq!(first.headers("date"), ["Mon, 01 Jan 2001 00:00:00 GMT"]);
    assert_eq!(first.body, all_bytes());

    for _ in 0..3 {
        let replay = client.expect_usable(&Req::pay("k1"));
        replay.assert_replayed(201);
        assert_eq!(replay.headers("idempotent-replayed"), ["true"]);
        assert_eq!(replay.headers("idempotency-status"), ["replayed"]);
        assert_eq!(upstream_headers(&replay), expected_headers(true));
        assert_eq!(replay.headers("content-length"), ["5000"]);
        let date = replay.headers("date");
        assert_eq!(date.len(), 1);
        assert_ne!(
            date,
            ["Mon, 01 Jan 2001 00:00:00 GMT"],
            "a replay has a fresh date"
        );
        assert_eq!(replay.body, all_bytes());
    }
    assert_eq!(upstream.executions("k1"), 1);
}

fn bodyless(backend: &Backend) {
    let upstream = Upstream::payments();
    let proxy = backend.proxy(&upstream).start();
    for status in [200, 204, 304] {
        upstream.set_script(Script::on_request(move |exchange| {
            exchange.execute();
            exchange.respond(status, &[("ETag", "\"1\"")], b"");
        }));
        let key = status.to_string();
        let mut client = proxy.connect();
        client
            .expect_usable(&Req::pay(&key))
            .assert_executed(status);
        let replay = client.expect_usable(&Req::pay(&key));
        replay.assert_replayed(status);
        assert_eq!(
            (replay.body.len(), replay.header("etag")),
            (0, Some("\"1\""))
        );
        // A stray body would corrupt the next response.
        client
            .expect_usable(&Req::pay(&key))
            .assert_replayed(status);
        assert_eq!(upstream.executions(&key), 1);
    }
}

fn trailers(backend: &Backend) {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        exchange.chunked(200, &[("Trailer", "X-Sum")]);
        exchange.chunk(b"hello ");
        exchange.chunk(b"world");
        exchange.last_chunk(&[("X-Sum", "11")]);
    }));
    let proxy = backend.proxy(&upstream).start();
    let request = Req::pay("k1")
        .header("TE", "trailers")
        .header("Connection", "TE");
    for status in ["executed", "replayed", "replayed"] {
        let response = proxy.send(&request);
        response.assert_marked(200, status);
        assert_eq!(response.text(), "hello world");
        assert_eq!(trailer(&response, "x-sum"), ["11"]);
    }
    let response = proxy.send(&Req::pay("k1"));
    assert_eq!(
        (
            response.text().as_str(),
            response.trailers.len(),
            response.complete
        ),
        ("hello world", 0, true)
    );
    assert_eq!(upstream.executions("k1"), 1);
}

fn trailer_rules(backend: &Backend) {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        let names = "X-Sum, Idempotency-Status, Idempotent-Replayed, X-Request-Id";
        exchange.chunked(200, &[("Trailer", names)]);
        exchange.chunk(b"hello");
        exchange.last_chunk(&[
            ("X-Sum", "5"),
            ("Idempotency-Status", "forged"),
            ("Idempotent-Replayed", "true"),
            ("X-Request-Id", "r-1"),
        ]);
    }));
    let proxy = backend.proxy(&upstream).start();
    let request = Req::pay("k1")
        .header("TE", "trailers")
        .header("Connection", "TE");
    for (status, request_ids) in [("executed", &["r-1"][..]), ("replayed", &[])] {
        let response = proxy.send(&request);
        response.assert_marked(200, status);
        assert_eq!(trailer(&response, "x-sum"), ["5"]);
        assert_eq!(trailer(&response, "x-request-id"), request_ids);
        assert!(
            trailer(&response, "idempotency-status").is_empty(),
            "{response:?}"
        );
        assert!(
            trailer(&response, "idempotent-replayed").is_empty(),
            "{response:?}"
        );
    }
}

fn over_h2(backend: &Backend) {
    let upstream = Upstream::start(many_headers());
    let proxy = backend.proxy(&upstream).start();
    let body = br#"{"amount":1}"#;
    proxy.send(&Req::pay("k1")).assert_executed(201);
    let mut h2 = H2Client::connect(proxy.address());
    let replay = h2.send(H2Client::pay("k1"), body);
    assert_eq!(replay.status, 201);
    assert_eq!(replay.header("idempotency-status"), Some("replayed"));
    assert_eq!(replay.header("idempotent-replayed"), Some("true"));
    assert_eq!(replay.header("location"), Some("/payments/17"));
    assert_eq!(replay.headers.get_all("link").iter().count(), 2);
    assert!(!replay.headers.contains_key("connection"));
    assert!(!replay.headers.contains_key("set-cookie"));
    assert_eq!(replay.body, all_bytes());
    let first = h2.send(H2Client::pay("k2"), body);
    assert_eq!(first.header("idempotency-status"), Some("executed"));
    proxy.send(&Req::pay("k2")).assert_replayed(201);
    assert_eq!(upstream.executions_total(), 2);
}

fn after_restart(backend: &Backend) {
    let upstream = Upstream::start(many_headers());
    let mut proxy = backend.proxy(&upstream).start();
    proxy.send(&Req::pay("k1")).assert_executed(201);
    // A response is persisted before the client receives it, so it survives a crash.
    proxy.kill_9();
    proxy.restart();
    let replay = proxy.send(&Req::pay("k1"));
    replay.assert_replayed(201);
    assert_eq!(upstream_headers(&replay), expected_headers(true));
    assert_eq!(replay.body, all_bytes());
    assert_eq!(upstream.executions("k1"), 1);
}
