//! Every way an execution can end: the first response, the response to a retry, and the execution
//! count.

use crate::support::{
    backend::{Backend, each_store},
    client::{Client, Req, Response},
    outcomes::{Expected, HELD, LOST, assert_attempt_and_retry},
    proxy::{Proxy, ProxyBuilder},
    sync::Latch,
    upstream::{BlackHole, Exchange, Script, Upstream},
};

each_store! {
    unsent_request_releases_key => never_sent;
    store_status_is_replayed => status_in_store;
    release_status_executes_again => status_in_release;
    unknown_status_blocks_retries => status_in_unknown;
    lost_response_is_unknown => connection_lost;
    execution_continues_after_response_timeout => response_timeout;
    truncated_body_is_classified_by_status => truncated_body;
    large_or_streamed_response_is_not_stored => not_stored;
    slow_response_is_streamed_and_replayed => slow_response;
    response_is_stored_after_client_disconnect => client_disconnected;
    crash_during_execution_is_unknown => proxy_killed;
}

const UNREACHABLE: Expected = (502, "upstream-unreachable", "not-executed");

fn never_sent(backend: &Backend) {
    let upstream = Upstream::payments();
    let proxy = backend.proxy(&upstream).reuse_connections().start();

    // Connection refused, followed by recovery.
    upstream.stop();
    let request = Req::pay("refused");
    proxy
        .send(&request)
        .assert_problem(502, "upstream-unreachable", "not-executed");
    proxy
        .send(&request)
        .assert_problem(502, "upstream-unreachable", "not-executed");
    upstream.restart();
    proxy.send(&request).assert_executed(201);
    assert!(proxy.send(&request).is_replay());
    assert_eq!(upstream.executions("refused"), 1);

    // A pooled connection that closed while idle is replaced transparently.
    proxy.wait_for_reuse();
    upstream.close_idle();
    proxy.send(&Req::pay("stale")).assert_executed(201);
    assert_eq!(upstream.executions("stale"), 1);

    // Connect timeout and DNS failure.
    let hole = BlackHole::open();
    for (key, url) in [
        ("timeout", hole.url()),
        ("dns", "http://upstream.invalid:80".to_owned()),
    ] {
        let proxy = ProxyBuilder::new(&url)
            .set("upstream", "connect_timeout = \"300ms\"")
            .start();
        assert_attempt_and_retry(&proxy, &upstream, key, UNREACHABLE, UNREACHABLE, 0);
    }
}

/// Starts a proxy and an upstream that responds to `/status/NNN` with that status.
fn start_with_status_upstream(backend: &Backend) -> (Upstream, Proxy) {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        let (status, is_declared) = status_of(exchange);
        let headers: &[(&str, &str)] = if is_declared {
            &[("Idempotency-Status", "not-executed")]
        } else {
            &[("Retry-After", "1")]
        };
        let body = format!("status {status}");
        exchange.respond(status, headers, body.as_bytes());
    }));
    let proxy = backend.proxy(&upstream).start();
    (upstream, proxy)
}

fn status_of(exchange: &Exchange) -> (u16, bool) {
    let target = exchange.request.target.strip_prefix("/status/").unwrap();
    let (status, option) = target.split_once('?').unwrap_or((target, ""));
    (status.parse().unwrap(), option == "not-executed")
}

/// POSTs to `/status/{target}` twice, and returns both responses and the execution count.
fn status_twice(upstream: &Upstream, proxy: &Proxy, target: &str) -> (Response, Response, usize) {
    let request = Req::post(&format!("/status/{target}"))
        .auth("a")
        .key(target);
    (
        proxy.send(&request),
        proxy.send(&request),
        upstream.executions(target),
    )
}

fn status_in_store(backend: &Backend) {
    let (upstream, proxy) = start_with_status_upstream(backend);
    for status in [
        200, 201, 202, 203, 204, 206, 299, 300, 301, 302, 303, 304, 305, 399, 400, 402, 406, 410,
        416, 418, 422, 424, 451, 499, 500, 501, 505, 507, 508, 511, 527, 599,
    ] {
        let (first, retry, executions) = status_twice(&upstream, &proxy, &status.to_string());
        first.assert_executed(status);
        retry.assert_replayed(status);
        assert_eq!(retry.body, first.body);
        assert_eq!(executions, 1, "status {status}");
    }
}

fn status_in_release(backend: &Backend) {
    let (upstream, proxy) = start_with_status_upstream(backend);

    let statuses = [
        307, 308, 401, 403, 404, 405, 407, 409, 411, 412, 413, 414, 415, 417, 419, 421, 423, 425,
        426, 428, 429, 431, 521, 523, 525, 526,
    ];
    for target in statuses
        .map(|status| status.to_string())
        .into_iter()
        .chain(["503?not-executed".to_owned()])
    {
        let status = target[..3].parse().unwrap();
        let (first, retry, executions) = status_twice(&upstream, &proxy, &target);
        for response in [&first, &retry] {
            response.assert_released(status);
            assert_eq!(response.text(), format!("status {status}"));
        }
        assert_eq!(executions, 2, "status {target}");
    }
}

fn status_in_unknown(backend: &Backend) {
    let (upstream, proxy) = start_with_status_upstream(backend);
    for status in [408, 502, 503, 504, 520, 522, 524, 530, 600, 999] {
        let (first, retry, executions) = status_twice(&upstream, &proxy, &status.to_string());
        first.assert_marked(status, "unknown");
        assert_eq!(first.text(), format!("status {status}"));
        retry.assert_problem(409, "outcome-unknown", "unknown");
        assert_eq!(executions, 1, "status {status}");
    }
}

fn connection_lost(backend: &Backend) {
    let responses: &[(&str, &[u8])] = &[
        ("garbage", b"\x16\x03\x01\x02\x00garbage\r\n\r\n"),
        ("half a head", b"HTTP/1.1 201 Created\r\nContent-"),
        (
            "an unsolicited 101",
            b"HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: x\r\n\r\n",
        ),
        (
            "only an interim response",
            b"HTTP/1.1 102 Processing\r\n\r\n",
        ),
        (
            "an invalid length",
            b"HTTP/1.1 201 Created\r\nContent-Length: abc\r\n\r\nabc",
        ),
        (
            "two lengths",
            b"HTTP/1.1 201 Created\r\nContent-Length: 3\r\nContent-Length: 4\r\n\r\nabcd",
        ),
        (
            "a folded status line",
            b"HTTP/1.1 201 Created\r\n X-A: 1\r\nContent-Length: 0\r\n\r\n",
        ),
        (
            "a space before the colon",
            b"HTTP/1.1 201 Created\r\nX-A : 1\r\nContent-Length: 0\r\n\r\n",
        ),
        (
            "an unknown coding",
            b"HTTP/1.1 201 Created\r\nTransfer-Encoding: gzip, chunked\r\n\r\n0\r\n\r\n",
        ),
    ];
    let upstream = Upstream::payments();
    let proxy = backend.proxy(&upstream).reuse_connections().start();
    for (name, response) in responses {
        upstream.set_script(Script::on_request(|exchange| {
            exchange.execute();
            exchange.send(response);
            exchange.close();
        }));
        assert_attempt_and_retry(&proxy, &upstream, name, LOST, HELD, 1);
    }
    upstream.set_script(Script::on_request(|exchange| {
        exchange.execute();
        exchange.close();
    }));
    assert_attempt_and_retry(&proxy, &upstream, "EOF", LOST, HELD, 1);
    upstream.set_script(Script::on_request(|exchange| {
        exchange.execute();
        exchange.reset();
    }));
    assert_attempt_and_retry(&proxy, &upstream, "a reset", LOST, HELD, 1);
    // The upstream does not execute, but the proxy cannot detect that.
    upstream.set_script(Script::on_request(|exchange| exchange.close()));
    assert_attempt_and_retry(&proxy, &upstream, "EOF without execution", LOST, HELD, 0);
    // The same failure on a pooled connection.
    upstream.set_script(Script::on_reused(|exchange| {
        exchange.execute();
        exchange.close();
    }));
    let (key, response) = proxy.send_until_reused(&upstream, Req::pay);
    response.assert_summary(LOST.0, LOST.1, LOST.2);
    proxy
        .send(&Req::pay(&key))
        .assert_summary(HELD.0, HELD.1, HELD.2);
    assert_eq!(
        upstream.executions(&key),
        1,
        "the request must not be resent on a new connection"
    );
    // Only part of the request arrived.
    upstream.set_script(Script::on_head(|exchange| {
        exchange.read_exactly(1000);
        exchange.reset();
    }));
    let large = Req::pay("partly").body(vec![b'x'; 900_000]);
    proxy
        .send(&large)
        .assert_problem(502, "outcome-unknown", "unknown");
    proxy
        .send(&large)
        .assert_problem(409, "outcome-unknown", "unknown");
    assert_eq!(upstream.executions("partly"), 0);
}

fn response_timeout(backend: &Backend) {
    let latch = Latch::new();
    let script_latch = latch.clone();
    let upstream = Upstream::start(Script::on_request(move |exchange| {
        exchange.execute();
        script_latch.wait();
        exchange.respond(201, &[], b"late");
    }));
    let proxy = backend
        .proxy(&upstream)
        .set("upstream", "response_timeout = \"200ms\"")
        .start();
    let request = Req::pay("late");
    let first = proxy.send(&request);
    first.assert_problem(504, "outcome-unknown", "in-progress");
    assert_retry_after(&first);
    let retry = proxy.send(&request);
    retry.assert_problem(409, "in-progress", "in-progress");
    assert_retry_after(&retry);
    upstream.wait_executions(1);
    assert!(
        !upstream.is_closed(0),
        "the upstream request should still be running"
    );
    latch.open();
    let late = proxy.send_until_not(&request, "in-progress");
    late.assert_replayed(201);
    assert_eq!(late.text(), "late");
    assert_eq!(upstream.executions("late"), 1);

    // No response within `max_execution`.
    upstream.set_script(Script::on_request(|exchange| {
        exchange.execute();
        exchange.read_to_end();
    }));
    let proxy = backend
        .proxy(&upstream)
        .set("upstream", "response_timeout = \"200ms\"")
        .set("upstream", "max_execution = \"2s\"")
        .start();
    let request = Req::pay("never");
    assert_eq!(proxy.send(&request).status, 504);
    proxy
        .send_until_not(&request, "in-progress")
        .assert_problem(409, "outcome-unknown", "unknown");
    assert_eq!(upstream.executions("never"), 1);
}

#[track_caller]
fn assert_retry_after(response: &Response) {
    let seconds: u32 = response
        .header("retry-after")
        .expect("missing Retry-After")
        .parse()
        .unwrap();
    assert!((1..=30).contains(&seconds), "Retry-After: {seconds}");
}

fn truncated_body(backend: &Backend) {
    let upstream = Upstream::payments();
    let proxy = backend
        .proxy(&upstream)
        .defaults("max_response_body = \"1KiB\"")
        .start();
    let truncated = |status: u16| {
        Script::on_request(move |exchange| {
            exchange.execute();
            exchange
                .send(format!("HTTP/1.1 {status} X\r\nContent-Length: 10\r\n\r\nhalf").as_bytes());
            exchange.close();
        })
    };
    upstream.set_script(truncated(201));
    let request = Req::pay("store");
    let first = proxy.send(&request);
    first.assert_problem(502, "response-not-stored", "executed");
    assert_eq!(first.json()["original_status"], 201);
    let retry = proxy.send(&request);
    retry.assert_problem(409, "response-not-stored", "executed");
    assert_eq!(retry.json()["original_status"], 201);
    assert_eq!(upstream.executions("store"), 1);

    upstream.set_script(truncated(429));
    assert_attempt_and_retry(
        &proxy,
        &upstream,
        "release",
        (502, "response-not-stored", "released"),
        (502, "response-not-stored", "released"),
        2,
    );
    upstream.set_script(truncated(503));
    assert_attempt_and_retry(
        &proxy,
        &upstream,
        "unknown",
        (502, "response-not-stored", "unknown"),
        HELD,
        1,
    );

    // A chunked body truncated by a reset.
    upstream.set_script(Script::on_request(|exchange| {
        exchange.execute();
        exchange.chunked(200, &[]);
        exchange.chunk(b"half");
        exchange.reset();
    }));
    let not_stored = (409, "response-not-stored", "executed");
    assert_attempt_and_retry(
        &proxy,
        &upstream,
        "chunked",
        (502, "response-not-stored", "executed"),
        not_stored,
        1,
    );

    // A response too large to buffer is streamed, so the client receives the truncated body.
    let latch = Latch::new();
    let script_latch = latch.clone();
    upstream.set_script(Script::on_request(move |exchange| {
        exchange.execute();
        exchange.send(b"HTTP/1.1 200 OK\r\nContent-Length: 100000\r\n\r\n");
        exchange.send(&[b'x'; 5000]);
        script_latch.wait();
        exchange.close();
    }));
    let request = Req::pay("streaming");
    let mut client = request.begin(proxy.address());
    let (head, _) = client.final_head().unwrap();
    assert_eq!(head.value("idempotency-status"), Some("executed"));
    latch.open();
    let (rest, closed) = client.read_to_end();
    assert!(
        closed && rest.len() < 100_000,
        "the response should be truncated"
    );
    proxy
        .send(&request)
        .assert_problem(409, "response-not-stored", "executed");
    assert_eq!(upstream.executions("streaming"), 1);
}

fn not_stored(backend: &Backend) {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        let size: usize = exchange
            .request
            .target
            .trim_start_matches('/')
            .parse()
            .unwrap();
        exchange.respond(201, &[], &vec![b'x'; size]);
    }));
    let proxy = backend
        .proxy(&upstream)
        .defaults("max_response_body = \"1KiB\"")
        .start();
    let fits = Req::post("/1024").auth("a").key("fits");
    proxy.send(&fits).assert_executed(201);
    let replay = proxy.send(&fits);
    replay.assert_replayed(201);
    assert_eq!(replay.body.len(), 1024);
    for (key, size) in [("one more", 1025), ("many more", 3_000_000)] {
        let request = Req::post(&format!("/{size}")).auth("a").key(key);
        let first = proxy.send(&request);
        first.assert_executed(201);
        assert_eq!((first.body.len(), first.complete), (size, true));
        let retry = proxy.send(&request);
        retry.assert_problem(409, "response-not-stored", "executed");
        assert_eq!(retry.json()["original_status"], 201);
        assert_eq!(upstream.executions(key), 1);
    }
}

fn slow_response(backend: &Backend) {
    let latch = Latch::new();
    let script_latch = latch.clone();
    let upstream = Upstream::start(Script::on_request(move |exchange| {
        exchange.execute();
        let content_type = exchange.request.operation();
        exchange.chunked(200, &[("Content-Type", &content_type)]);
        for index in 0..10 {
            exchange.chunk(format!("line {index}\n").as_bytes());
            script_latch.wait();
        }
        exchange.last_chunk(&[]);
    }));
    let proxy = backend.proxy(&upstream).start();
    for content_type in ["application/x-ndjson", "text/event-stream"] {
        let request = Req::pay(content_type);
        let mut client = request.begin(proxy.address());
        assert_eq!(
            client.next_head().unwrap().value("idempotency-status"),
            Some("executed")
        );
        for index in 0..10 {
            client.read_until(format!("line {index}\n").as_bytes());
            proxy
                .send(&request)
                .assert_problem(409, "in-progress", "in-progress");
            latch.release_one();
        }
        client.read_until(b"0\r\n\r\n");
        let replay = proxy.send(&request);
        assert_eq!(
            replay.assert_replayed(200).header("content-type"),
            Some(content_type)
        );
        assert_eq!(
            replay.text(),
            (0..10)
                .map(|index| format!("line {index}\n"))
                .collect::<String>()
        );
        assert_eq!(upstream.executions(content_type), 1);
    }
}

fn client_disconnected(backend: &Backend) {
    let (upstream, latch) = Upstream::with_latch();
    let proxy = backend.proxy(&upstream).start();
    let request = Req::pay("gone");
    let client = request.begin(proxy.address());
    upstream.wait_requests(1);
    client.reset();
    let client: Client = request.begin(proxy.address());
    drop(client);
    proxy
        .send(&request)
        .assert_problem(409, "in-progress", "in-progress");
    latch.open();
    proxy
        .send_until_not(&request, "in-progress")
        .assert_replayed(201);
    assert_eq!(upstream.executions("gone"), 1);
    assert_eq!(upstream.requests().len(), 1);
}

fn proxy_killed(backend: &Backend) {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        exchange.read_to_end();
    }));
    let mut proxy = backend.proxy_to_kill(&upstream).start();
    let request = Req::pay("killed");
    let mut client = request.begin(proxy.address());
    upstream.wait_executions(1);
    proxy.kill_9();
    assert!(
        client.try_response_to("POST").is_none(),
        "the connection should close without a response"
    );
    upstream.set_script(Script::pay());
    proxy.restart();
    let retry = proxy.send_until_not(&request, "in-progress");
    if matches!(backend, Backend::Memory) {
        // The memory store loses its records when the process exits.
        retry.assert_executed(201);
        assert_eq!(upstream.executions("killed"), 2);
    } else {
        retry.assert_problem(409, "outcome-unknown", "unknown");
        proxy
            .send(&request)
            .assert_problem(409, "outcome-unknown", "unknown");
        assert_eq!(upstream.executions("killed"), 1);
    }
}
