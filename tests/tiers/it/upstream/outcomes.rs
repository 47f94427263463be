//! The outcome of a request when the upstream stalls, times out or closes its connection.

use std::{
    io::{Read, Write},
    os::unix::net::{UnixListener, UnixStream},
    thread,
    time::Duration,
};

use rustix::net::RecvFlags;

use crate::support::{
    client::Req,
    http1::find,
    metrics::body_memory,
    outcomes::{HELD, LOST, assert_attempt_and_retry},
    proxy::{Proxy, ProxyBuilder},
    sync::Latch,
    upstream::{Script, Upstream},
};

#[test]
fn connection_closed_on_accept_has_consistent_outcome() {
    let upstream = Upstream::start(Script::on_accept(|exchange| exchange.close()));
    let proxy = Proxy::builder(&upstream).start();

    let first = proxy.send(&Req::pay("closed"));
    assert_eq!(first.status, 502);
    assert!(upstream.connections() <= 2, "one retry at most");

    upstream.set_script(Script::pay());
    let retry = proxy.send(&Req::pay("closed"));
    // The outcome depends on whether any bytes were written before the close. The retry must be
    // consistent with it.
    match first.idempotency_status() {
        "not-executed" => retry.assert_executed(201),
        "unknown" => retry.assert_problem(409, "outcome-unknown", "unknown"),
        other => panic!("{other}"),
    };
}

#[test]
fn unprotected_request_errors_have_no_idempotency_status() {
    let upstream = Upstream::payments();
    let proxy = Proxy::builder(&upstream)
        .set("upstream", "response_timeout = \"200ms\"")
        .start();

    upstream.set_script(Script::on_request(|exchange| exchange.read_to_end()));
    proxy
        .send(&Req::get("/slow"))
        .assert_unmarked_problem(504, "upstream-timeout");
    // The timeout cancels an unprotected request.
    upstream.wait_closed(0);

    upstream.stop();
    proxy
        .send(&Req::get("/refused"))
        .assert_unmarked_problem(502, "upstream-unreachable");
    proxy
        .send(&Req::post("/refused"))
        .assert_unmarked_problem(502, "upstream-unreachable");
}

#[test]
fn route_can_lengthen_the_response_timeout() {
    let (upstream, latch) = Upstream::with_latch();
    let route =
        "name = 'report'\npath = '/report'\nmethods = ['GET', 'POST']\nresponse_timeout = '50s'";
    let builder = Proxy::builder(&upstream).set("upstream", "response_timeout = \"200ms\"");
    let proxy = builder
        .set("server", "idle_timeout = \"1s\"")
        .route(route)
        .start();
    let keyed = Req::post("/report").auth("a").key("k");

    let mut clients = [&keyed, &Req::post("/report"), &Req::get("/report")]
        .map(|request| request.begin(proxy.address()));
    upstream.wait_requests(3);
    proxy
        .send(&Req::get("/other"))
        .assert_unmarked_problem(504, "upstream-timeout");
    proxy
        .send(&Req::pay("other"))
        .assert_problem(504, "outcome-unknown", "in-progress");
    assert!(
        clients[0].is_silent_for(Duration::from_millis(1200)),
        "`idle_timeout` must not end the wait"
    );

    latch.open();
    for (client, status) in clients.iter_mut().zip(["executed", "", ""]) {
        client.response().assert_marked(201, status);
    }

    proxy.send(&keyed).assert_replayed(201);
    assert_eq!(upstream.executions("k"), 1);
}

#[test]
fn route_can_shorten_the_response_timeout() {
    let (upstream, latch) = Upstream::with_latch();
    let proxy = Proxy::builder(&upstream)
        .route("name = 'all'\npath = '/{*rest}'\nresponse_timeout = '1s'")
        .start();

    proxy
        .send(&Req::post("/unkeyed"))
        .assert_unmarked_problem(504, "upstream-timeout");

    let response = proxy.send(&Req::pay("k"));
    assert_eq!(
        response
            .assert_problem(504, "outcome-unknown", "in-progress")
            .header("retry-after"),
        Some("1")
    );

    latch.open();
    proxy
        .send_until_settled(&Req::pay("k"))
        .assert_replayed(201);
    assert_eq!(upstream.executions("k"), 1);
}

#[test]
fn stalled_response_body_counts_as_truncated() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        exchange.send(b"HTTP/1.1 201 Created\r\nContent-Length: 10\r\n\r\nhalf");
        exchange.read_to_end();
    }));
    let proxy = Proxy::builder(&upstream)
        .buffer_responses()
        .set("upstream", "response_timeout = \"1s\"")
        .start();

    assert_attempt_and_retry(
        &proxy,
        &upstream,
        "stalled",
        (502, "response-not-stored", "executed"),
        (409, "response-not-stored", "executed"),
        1,
    );
}

#[test]
fn recorded_stream_outlives_max_execution() {
    let (upstream, latch) = Upstream::events(b"data: 1\n\n", b"data: 2\n\n");
    let proxy = Proxy::builder(&upstream)
        .set("upstream", "response_timeout = \"1s\"")
        .set("upstream", "max_execution = \"1s\"")
        .start();

    let mut client = Req::pay("long").begin(proxy.address());
    client.read_until(b"data: 1\n\n");
    assert!(
        client.is_silent_for(Duration::from_millis(1500)),
        "max_execution must not close the stream"
    );

    proxy
        .send_until_not(&Req::pay("long"), "in-progress")
        .assert_problem(409, "response-not-stored", "executed");
    proxy.wait_until("the recording is freed", || body_memory(&proxy) == 0.0);
    latch.open();
    client.read_until(b"data: 2\n\n");
}

#[test]
fn trickling_response_is_aborted_at_max_execution() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.execute();
        exchange.chunked(201, &[]);
        // Send often enough to avoid `response_timeout`.
        while exchange.chunk(b".") {
            thread::sleep(Duration::from_millis(20));
        }
    }));
    let proxy = Proxy::builder(&upstream)
        .set("upstream", "response_timeout = \"1s\"")
        .set("upstream", "max_execution = \"2s\"")
        .buffer_responses()
        .start();

    assert_attempt_and_retry(
        &proxy,
        &upstream,
        "trickle",
        (502, "response-not-stored", "executed"),
        (409, "response-not-stored", "executed"),
        1,
    );
}

#[test]
fn responses_over_memory_limit_are_streamed_unstored() {
    let latch = Latch::new();
    let script_latch = latch.clone();
    let upstream = Upstream::start(Script::on_request(move |exchange| {
        exchange.execute();
        script_latch.wait();
        exchange.respond(201, &[], &vec![b'x'; 700_000]);
    }));
    let proxy = Proxy::builder(&upstream)
        .set("limits", "body_memory = \"1MiB\"")
        .start();

    let mut clients: Vec<_> = (0..6)
        .map(|index| Req::pay(&format!("k{index}")).begin(proxy.address()))
        .collect();
    upstream.wait_requests(6);

    latch.open();
    for client in &mut clients {
        let response = client.response();
        response.assert_executed(201);
        assert_eq!((response.body.len(), response.complete), (700_000, true));
    }

    drop(clients);
    for index in 0..6 {
        let key = format!("k{index}");
        let retry = proxy.send_until_not(&Req::pay(&key), "overloaded");
        match retry.status {
            201 => drop(retry.assert_replayed(201)),
            _ => drop(retry.assert_problem(409, "response-not-stored", "executed")),
        }
        assert_eq!(upstream.executions(&key), 1);
    }
}

#[test]
fn partially_written_head_is_an_unknown_outcome() {
    // Some servers treat EOF as the end of the headers and execute the request.
    let lenient = Script::on_accept(|exchange| {
        if !exchange.read_some().is_empty() {
            exchange.execute();
        }
        exchange.close();
    });
    let dir = tempfile::tempdir().unwrap();
    let upstream = Upstream::start_unix(dir.path().join("api.sock"), lenient);
    let proxy = Proxy::builder(&upstream)
        .set("server", "max_header_bytes = \"4MiB\"")
        .start();

    // Larger than the socket buffers.
    let request = Req::pay("k1").header("X-Large", &"a".repeat(2 << 20));
    for expected in [LOST, HELD] {
        proxy
            .send(&request)
            .assert_summary(expected.0, expected.1, expected.2);
    }
    assert_eq!(upstream.executions_total(), 1);
}

#[test]
fn request_that_times_out_before_its_first_byte_is_written_is_not_executed() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("api.sock");
    let listener = UnixListener::bind(&path).unwrap();
    listener.set_nonblocking(true).unwrap();
    let proxy = ProxyBuilder::new(&format!("unix:{}", path.display()))
        .reuse_connections()
        .set("upstream", "response_timeout = \"1s\"")
        .set("upstream", "max_execution = \"1s\"")
        .start();

    // The server responds without reading, so the buffer of a reused connection fills up. A Unix
    // socket accepts a write of this size completely or not at all.
    let (mut streams, mut unread, mut key) =
        (Vec::<UnixStream>::new(), vec![0; 4 << 20], String::new());
    let mut keys = (0..).map(|index| format!("key-{index}-end"));
    proxy.wait_until("a request is not written", || {
        key = keys.next().unwrap();
        let mut client = Req::pay(&key)
            .body(vec![b'x'; 16 << 10])
            .begin(proxy.address());
        while client.is_silent_for(Duration::from_millis(1)) {
            streams.extend(listener.accept().map(|(stream, _)| stream));
            let receiver = streams.iter_mut().rev().find(|stream| {
                let peeked = rustix::net::recv(
                    stream,
                    &mut unread[..],
                    RecvFlags::PEEK | RecvFlags::DONTWAIT,
                );
                peeked.is_ok_and(|(length, _)| find(&unread[..length], key.as_bytes()).is_some())
            });
            if let Some(stream) = receiver {
                // Fails if the request has timed out on a slow machine.
                let _ = stream.write_all(b"HTTP/1.1 201 Created\r\nContent-Length: 0\r\n\r\n");
                break;
            }
        }
        client.response().summary()
            == (
                502,
                "upstream-unreachable".to_owned(),
                "not-executed".to_owned(),
            )
    });

    drop(proxy);
    for mut stream in streams {
        let mut received = Vec::new();
        // A reset ends the data too.
        let _ = stream.read_to_end(&mut received);
        assert_eq!(find(&received, key.as_bytes()), None);
    }
}
