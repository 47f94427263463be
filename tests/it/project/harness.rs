//! Tests of the test harness itself, without oncegate.

use std::time::Duration;

use crate::support::{
    client::{Client, Req, parallel},
    h2_client::H2Client,
    http1::Address,
    upstream::{BlackHole, Script, Upstream, pairs, refused_port},
};

fn address_of(upstream: &Upstream) -> Address {
    Address::Tcp(upstream.address())
}

#[test]
fn upstream_counts_executions_and_records_requests() {
    let upstream = Upstream::payments();
    let mut client = Client::connect(&address_of(&upstream));
    let first = client.expect_usable(&Req::pay("k1"));
    assert_eq!((first.status, first.text().as_str(), first.complete), (201, "{\"paid\":1}", true));
    let second = client.expect_usable(&Req::pay("k1").chunked());
    assert_eq!(second.text(), "{\"paid\":2}");
    assert_eq!(upstream.executions("k1"), 2);
    assert_eq!(upstream.executions("k2"), 0);
    assert_eq!(upstream.connections(), 1);
    let requests = upstream.requests();
    assert_eq!(requests[0].body.bytes, br#"{"amount":1}"#);
    assert_eq!(requests[1].body.bytes, br#"{"amount":1}"#);
    assert_eq!(requests[1].header_names().last(), Some(&"Transfer-Encoding"));
    let mut expected = Req::pay("k1").bytes();
    expected.extend(Req::pay("k1").chunked().bytes());
    assert_eq!(upstream.bytes(), expected);
}

#[test]
fn latch_delays_the_response() {
    let (upstream, latch) = Upstream::with_latch();
    let mut client = Req::pay("k1").begin(&address_of(&upstream));
    upstream.wait_requests(1);
    latch.wait_for_waiters(1);
    assert!(client.is_silent_for(Duration::from_millis(20)));
    latch.open();
    assert_eq!(client.response().status, 201);
}

#[test]
fn chunks_trailers_and_interim_responses_are_read() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.send(b"HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n");
        exchange.chunked(200, &[("Trailer", "X-Sum")]);
        exchange.chunk(b"hello ");
        exchange.chunk(b"world");
        exchange.last_chunk(&[("X-Sum", "11")]);
    }));
    let response = Req::get("/").send(&address_of(&upstream));
    assert_eq!(response.interim.len(), 1);
    assert_eq!(response.text(), "hello world");
    assert_eq!(pairs(&response.trailers), [("X-Sum", "11")]);
    assert!(response.complete);
}

#[test]
fn truncated_body_is_detected() {
    let upstream = Upstream::start(Script::on_request(|exchange| {
        exchange.send(b"HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\nhalf");
        exchange.close();
    }));
    let response = Req::get("/").send(&address_of(&upstream));
    assert_eq!((response.text().as_str(), response.complete), ("half", false));
    upstream.set_script(Script::on_request(|exchange| {
        exchange.chunked(200, &[]);
        exchange.chunk(b"half");
        exchange.reset();
    }));
    let response = Req::get("/").send(&address_of(&upstream));
    assert!(!response.complete);
    upstream.wait_closed(1);
}

#[test]
fn upstream_can_stop_and_restart() {
    let upstream = Upstream::payments();
    upstream.stop();
    assert!(address_of(&upstream).connect().is_err());
    upstream.restart();
    assert_eq!(Req::pay("k1").send(&address_of(&upstream)).status, 201);
    assert!(Address::Tcp(([127, 0, 0, 1], refused_port()).into()).connect().is_err());
}

#[test]
fn black_hole_times_out_connections() {
    let hole = BlackHole::open();
    let address = hole.url().strip_prefix("http://").unwrap().parse().unwrap();
    let error = std::net::TcpStream::connect_timeout(&address, Duration::from_millis(50)).unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::TimedOut);
}

#[test]
fn a_unix_upstream_serves_and_an_echo_ends_after_half_close() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("up.sock");
    let _upstream = Upstream::start_unix(
        path.clone(),
        Script::on_request(|exchange| {
            exchange.send(b"HTTP/1.1 101 Switching Protocols\r\nUpgrade: echo\r\nConnection: Upgrade\r\n\r\n");
            exchange.echo();
        }),
    );
    let mut client = Req::get("/").begin(&Address::Unix(path));
    assert_eq!(client.next_head().unwrap().start_line, "HTTP/1.1 101 Switching Protocols");
    client.send(b"ping");
    assert_eq!(client.read_exactly(4), b"ping");
    client.half_close();
    client.expect_closed();
}

#[test]
fn parallel_runs_all_at_once() {
    let upstream = Upstream::payments();
    let responses = parallel(50, |index| Req::pay(&format!("k{index}")).send(&address_of(&upstream)).status);
    assert_eq!(responses, vec![201; 50]);
    assert_eq!(upstream.executions_total(), 50);
}

#[test]
fn h2_client_fails_against_http_1_server() {
    let upstream = Upstream::start(Script::on_accept(|exchange| {
        exchange.read_head();
        exchange.send(b"HTTP/1.1 505 No\r\n\r\n");
    }));
    let mut client = H2Client::connect(&address_of(&upstream));
    assert!(client.try_send(H2Client::request("GET", "/"), b"").is_err());
}
