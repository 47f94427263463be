//! Replay details that do not depend on the store: header filtering, framing and retention.

use std::time::{Duration, Instant};

use crate::support::{
    client::Req,
    proxy::Proxy,
    scripts::{all_bytes, many_headers},
    upstream::{Script, Upstream},
};

/// The proxy regenerates `Content-Length`, which must not make the header order differ in a replay.
#[test]
fn content_length_has_same_position_in_replay() {
    for headers in [
        "X-A: 1\r\nContent-Length: 2\r\nX-B: 2",
        "X-A: 1\r\nX-B: 2\r\nContent-Length: 2",
    ] {
        let upstream = Upstream::start(Script::on_request(move |exchange| {
            exchange.send(format!("HTTP/1.1 200 OK\r\n{headers}\r\n\r\nok").as_bytes());
        }));
        let proxy = Proxy::builder(&upstream).start();

        let responses = [proxy.send(&Req::pay("k1")), proxy.send(&Req::pay("k1"))];
        let orders = responses.map(|response| {
            let generated = ["date", "idempotency-status", "idempotent-replayed"];
            let names = response
                .head
                .headers
                .iter()
                .map(|(name, _)| name.to_ascii_lowercase());
            names
                .filter(|name| !generated.contains(&name.as_str()))
                .collect::<Vec<_>>()
        });
        assert_eq!(
            orders,
            [
                ["x-a", "x-b", "content-length"],
                ["x-a", "x-b", "content-length"]
            ]
        );
    }
}

#[test]
fn keep_headers_and_drop_headers_override_defaults() {
    let upstream = Upstream::start(many_headers());
    let proxy = Proxy::builder(&upstream)
        .defaults(
            "replay = { keep_headers = [\"set-cookie\", \"X-Request-Id\"], drop_headers = \
             [\"Server\", \"etag\"] }",
        )
        .start();

    proxy.send(&Req::pay("k1")).assert_executed(201);

    let replay = proxy.send(&Req::pay("k1"));
    assert_eq!(
        replay.headers("set-cookie"),
        ["session=1; HttpOnly", "theme=dark"]
    );
    assert_eq!(replay.headers("x-request-id"), ["r-1"]);
    assert!(!replay.has_header("server") && !replay.has_header("etag"));
    assert!(
        !replay.has_header("cf-ray"),
        "unlisted headers should follow the default rules"
    );
}

/// An API may sign its `Date`, and the signature is valid only with the stored value.
#[test]
fn replay_has_the_stored_date_only_if_it_is_kept() {
    for (kept, has_stored_date) in [("'Date'", true), ("", false)] {
        let upstream = Upstream::start(many_headers());
        let proxy = Proxy::builder(&upstream)
            .defaults(&format!("replay.keep_headers = [{kept}]"))
            .start();

        let first = proxy.send(&Req::pay("k1"));
        let replay = proxy.send(&Req::pay("k1"));

        let dates = replay.assert_replayed(201).headers("date");
        assert_eq!(dates.len(), 1);
        assert_eq!(dates == first.headers("date"), has_stored_date);
    }
}

#[test]
fn replay_ignores_conditional_and_range_headers() {
    let upstream = Upstream::start(many_headers());
    let proxy = Proxy::builder(&upstream).start();
    proxy.send(&Req::pay("k1")).assert_executed(201);
    let retry = Req::pay("k1")
        .header("If-None-Match", "\"v1\"")
        .header("Range", "bytes=0-1");
    let replay = proxy.send(&retry);
    replay.assert_replayed(201);
    assert_eq!(replay.body, all_bytes());
}

#[test]
fn key_executes_again_after_retention() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .set("upstream", "response_timeout = \"1s\"")
        .set("upstream", "max_execution = \"1s\"")
        .defaults("lease = \"1s\"")
        .defaults("retention = \"3s\"")
        .start();

    let started = Instant::now();
    let mut response = proxy.send(&Req::pay("k1"));
    response.assert_executed(201);
    proxy.wait_until("the retention ends", || {
        response = proxy.send(&Req::pay("k1"));
        response.idempotency_status() != "replayed"
    });
    response.assert_executed(201);
    assert!(
        started.elapsed() >= Duration::from_millis(2990),
        "executed again after {:?}",
        started.elapsed()
    );
    assert_eq!(upstream.executions("k1"), 2);
}

#[test]
fn close_delimited_response_is_replayed_with_content_length() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        exchange.send(b"HTTP/1.0 200 OK\r\nContent-Type: text/plain\r\n\r\nuntil the end");
        exchange.close();
    }));
    let proxy = Proxy::builder(&upstream).start();

    assert_eq!(
        proxy.send(&Req::pay("k1")).assert_executed(200).text(),
        "until the end"
    );

    let mut client = proxy.connect();
    let replay = client.expect_usable(&Req::pay("k1"));
    replay.assert_replayed(200);
    assert_eq!(
        (replay.text().as_str(), replay.header("content-length")),
        ("until the end", Some("13"))
    );
    client.expect_usable(&Req::pay("k1")).assert_replayed(200);
}

#[test]
fn nonstandard_status_is_replayed() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        exchange.send(b"HTTP/1.1 299 Warmly Accepted\r\nContent-Length: 2\r\n\r\nok");
    }));
    let proxy = Proxy::builder(&upstream).start();
    proxy.send(&Req::pay("k1")).assert_executed(299);
    proxy.send(&Req::pay("k1")).assert_replayed(299);
}

#[test]
fn replay_of_a_head_request_keeps_its_content_length() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        exchange.send(b"HTTP/1.1 200 OK\r\nContent-Length: 7\r\n\r\n");
    }));
    let proxy = Proxy::builder(&upstream)
        .route("name = 'head'\npath = '/report'\nmethods = ['HEAD']")
        .start();

    for status in ["executed", "replayed"] {
        let response = Req::new("HEAD", "/report")
            .auth("a")
            .key("k")
            .begin(proxy.address())
            .response_to("HEAD");
        assert_eq!(
            response.assert_marked(200, status).header("content-length"),
            Some("7")
        );
    }
    assert_eq!(upstream.executions("k"), 1);
}

#[test]
fn signed_response_keeps_its_date() {
    const DATE: &str = "Mon, 01 Jan 2001 00:00:00 GMT";

    for (header, dropped, keeps_date) in [
        ("Keygen-Signature", "[]", true),
        ("Signature", "[]", true),
        ("ETag", "[]", false),
        ("Signature", "['Date']", false),
    ] {
        let upstream = Upstream::start(Script::on_request(move |exchange| {
            exchange.execute();
            exchange.respond(201, &[("Date", DATE), (header, "c2lnbmVk")], b"paid");
        }));
        let proxy = Proxy::builder(&upstream)
            .defaults(&format!("replay.drop_headers = {dropped}"))
            .start();

        proxy.send(&Req::pay("k1")).assert_executed(201);
        let replay = proxy.send(&Req::pay("k1"));

        let dates = replay.assert_replayed(201).headers("date");
        assert_eq!(dates.len(), 1, "{replay:?}");
        assert_eq!(dates[0] == DATE, keeps_date, "{header} without {dropped}");
        assert_eq!(replay.header(header), Some("c2lnbmVk"));
        assert_eq!(upstream.executions_total(), 1);
    }
}
