//! Closing a connection during an upload: the client still receives the response, and the proxy
//! does not linger indefinitely.

use std::{
    io::Write,
    time::{Duration, Instant},
};

use crate::support::{
    client::{Client, Req, in_background},
    http1::DEADLINE,
    proxy::Proxy,
    tls::{TestCa, TlsClient, tls_proxy},
    upstream::{Script, Upstream},
};

/// Larger than all socket and proxy buffers combined.
const LARGE: usize = 48 << 20;

/// Starts an upstream that responds with 413 without reading the body.
fn early_rejecting_upstream() -> Upstream {
    Upstream::start(Script::on_head(|exchange| {
        exchange.respond(413, &[("Connection", "close")], b"too much")
    }))
}

#[test]
fn early_response_reaches_client_that_finishes_uploading_first() {
    let upstream = early_rejecting_upstream();
    let ca = TestCa::new();
    let (plain, tls) = (
        Proxy::builder(&upstream).start(),
        tls_proxy(&ca, &upstream, "").start(),
    );
    let tls_client = TlsClient::trusting(&ca);
    let connections: [&dyn Fn() -> Client; 2] =
        [&|| plain.connect(), &|| tls_client.connect(tls.address())];
    let length = LARGE.to_string();
    let sized = |request: Req| {
        request
            .body("")
            .header("Content-Length", &length)
            .head_bytes()
    };
    let large_head = b"GET / HTTP/1.1\r\nHost: api.test\r\nX-Large: ".to_vec();

    let rest = vec![b'x'; LARGE];
    for connect in connections {
        for (head, status) in [
            // Rejections by the proxy, the upstream and the HTTP parser, and a request with
            // `Connection: close`.
            (sized(Req::pay("k1")), 413),
            (
                sized(
                    Req::pay("k1")
                        .header("Connection", "Upgrade")
                        .header("Upgrade", "h2c"),
                ),
                413,
            ),
            (sized(Req::new("PUT", "/up")), 413),
            (large_head.clone(), 431),
            (
                Req::new("TRACE", "/")
                    .header("Connection", "close")
                    .head_bytes(),
                405,
            ),
        ] {
            let mut client = connect();
            assert!(
                client.send(&[&head, &rest[..]].concat()),
                "connection closed during the upload (expected status {status})"
            );
            assert_eq!(client.response().status, status);
            client.expect_closed();
        }
    }
}

/// Without the header, the client could send another request and be unable to determine whether it
/// executed.
#[test]
fn early_response_has_connection_close() {
    let upstream = Upstream::start(Script::on_head(|exchange| {
        exchange.respond(200, &[], b"early")
    }));
    let proxy = Proxy::builder(&upstream).start();

    let mut client =
        proxy.send_raw("POST /up HTTP/1.1\r\nHost: api.test\r\nContent-Length: 4\r\n\r\n");
    let response = client.response();
    assert_eq!(
        (response.text(), response.header("connection")),
        ("early".into(), Some("close"))
    );

    client.send(b"late");
    client.expect_closed();
}

#[test]
fn response_to_complete_request_keeps_connection_open() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.respond(200, &[], b"ok")
    }));
    let proxy = Proxy::builder(&upstream).start();

    let mut client = proxy.connect();
    for _ in 0..20 {
        client.send(b"POST /up HTTP/1.1\r\nHost: api.test\r\nContent-Length: 4\r\n\r\n");
        client.send(b"late");
        let response = client.response();
        assert_eq!(
            (response.status, response.header("connection")),
            (200, None)
        );
    }
}

#[test]
fn connection_stays_open_while_upstream_is_down() {
    let upstream = early_rejecting_upstream();
    let proxy = Proxy::builder(&upstream).start();

    upstream.stop();
    let mut client = proxy.connect();
    for _ in 0..3 {
        client.send(b"POST /up HTTP/1.1\r\nHost: api.test\r\nContent-Length: 4\r\n\r\nsent");
        let response = client.response();
        assert_eq!(
            (response.status, response.header("connection")),
            (502, None)
        );
    }
}

#[test]
fn endless_upload_is_disconnected() {
    let upstream = early_rejecting_upstream();
    let proxy = Proxy::builder(&upstream).start();
    let before = proxy.descriptors();

    let mut client = proxy.connect();
    client.send(&Req::pay("k1").chunked().head_bytes());
    let (_, socket) = client.raw_socket();
    let (started, mut block) = (Instant::now(), b"100000\r\n".to_vec());
    block.resize(block.len() + (1 << 20), b'x');
    block.extend(b"\r\n");
    while socket.write_all(&block).is_ok() {
        assert!(started.elapsed() < DEADLINE);
    }
    proxy.wait_until("the connection is closed", || proxy.descriptors() <= before);
}

#[test]
fn shutdown_does_not_wait_for_lingering_upload() {
    let upstream = early_rejecting_upstream();
    let mut proxy = Proxy::builder(&upstream).start();

    let mut client = proxy.connect();
    client.send(
        &Req::pay("k1")
            .body("")
            .header("Content-Length", &LARGE.to_string())
            .head_bytes(),
    );
    client.send(&vec![b'x'; 1 << 20]);
    client
        .response()
        .assert_problem(413, "request-too-large", "not-executed");

    let sending = in_background(move || {
        while client.send(b"x") {
            std::thread::sleep(Duration::from_millis(100));
        }
    });
    proxy.sigterm();
    assert_eq!(proxy.wait_exit(DEADLINE), 0);
    sending.join().unwrap();
}
