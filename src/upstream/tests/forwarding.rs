//! Byte-level tests of requests and responses forwarded through a minimal proxy.

use std::{convert::Infallible, sync::Arc};

use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use oncegate_core::idempotency::{PeerKind, ReceivedRequest};
use tokio::io::DuplexStream;

use super::*;
use crate::{
    BoxError,
    upstream::headers::{ClientHop, Pseudonym, RequestKind, rewrite_request},
};

const STREAMED: RequestKind = RequestKind::Streamed { upgrade: false };

const GET_REQUEST: &str = "GET / HTTP/1.1\r\nHost: a\r\n\r\n";
const HEAD_REQUEST: &str = "HEAD / HTTP/1.1\r\nHost: a\r\n\r\n";

/// The end of a chunked body without trailers.
const LAST_CHUNK: &str = "0\r\n\r\n";

async fn forward(
    request: Request<Incoming>,
    upstream: &Upstream,
    kind: RequestKind,
) -> Response<UpstreamBody> {
    let authority = match request.headers().get("host") {
        Some(host) => host.to_str().unwrap().to_owned(),
        None => String::new(),
    };
    let hop = ClientHop {
        peer: Some("192.0.2.1".parse().unwrap()),
        received: &ReceivedRequest::of_headers(request.headers().clone(), PeerKind::Untrusted, &[]),
        scheme: "http",
        authority: &authority,
        pseudonym: &Pseudonym::new("proxy"),
    };

    let (parts, body) = request.into_parts();
    let parts = rewrite_request(parts, &hop, kind, upstream.settings()).unwrap();
    let body = match kind {
        RequestKind::Protected => full_body(body.collect().await.unwrap().to_bytes()),
        RequestKind::Streamed { .. } => body.map_err(BoxError::from).boxed_unsync(),
    };

    let connection = checkout_any(upstream).await.unwrap();
    connection
        .send(Request::from_parts(parts, body))
        .await
        .unwrap()
}

/// Starts a minimal proxy. Returns the client connection and the upstream fixture.
async fn start_proxy(kind: RequestKind) -> (Peer<DuplexStream>, Arc<TcpFixture>) {
    // The tests compare whole heads, and the forwarding headers have tests of their own.
    let fixture = TcpFixture::with_settings(|settings| settings.forwarded = ForwardedStyle::None);
    let fixture = Arc::new(fixture.await);
    let (client, server) = tokio::io::duplex(1024 * 1024);

    let proxy_fixture = Arc::clone(&fixture);
    tokio::spawn(async move {
        let upstream = &proxy_fixture.upstream;
        let service = service_fn(|request| async move {
            Ok::<_, Infallible>(forward(request, upstream, kind).await)
        });
        // The result is ignored, because a test may drop its client in the middle of a request.
        let _ = http1::Builder::new()
            .preserve_header_case(true)
            .serve_connection(TokioIo::new(server), service)
            .await;
    });

    (Peer::new(client), fixture)
}

/// Sends `request` and returns the head that the upstream receives.
async fn head_at_upstream(kind: RequestKind, request: &str) -> String {
    let (mut client, fixture) = start_proxy(kind).await;
    client.write(request).await;
    fixture.accept().await.read_head().await
}

/// Replies to `request` with `response` and returns the bytes that the client receives, up to
/// `end`.
async fn response_at_client(request: &str, response: &str, end: &str) -> String {
    let (mut client, fixture) = start_proxy(STREAMED).await;
    client.write(request).await;

    let mut peer = fixture.accept().await;
    peer.read_head().await;
    peer.write(response).await;

    client.read_until(end).await
}

/// The one change of order is that the lines of a repeated header end up together.
#[tokio::test]
async fn request_header_order_and_case_are_preserved() {
    let request = "\
        GET /a//b/%2e%2E?x=%7e& HTTP/1.1\r\n\
        X-First: 1\r\n\
        HOST: api.test\r\n\
        x-TWICE: a\r\n\
        Accept: */*\r\n\
        X-Twice: b\r\n\
        X-Empty:\r\n\
        \r\n";
    let expected = "\
        GET /a//b/%2e%2E?x=%7e& HTTP/1.1\r\n\
        X-First: 1\r\n\
        HOST: api.test\r\n\
        x-TWICE: a\r\n\
        X-Twice: b\r\n\
        Accept: */*\r\n\
        X-Empty:\r\n\
        Cdn-Loop: proxy\r\n\
        \r\n";

    assert_eq!(head_at_upstream(STREAMED, request).await, expected);
}

/// `\u{e9}` is not ASCII, and must not hide the valid name that follows it in `Connection`.
#[tokio::test]
async fn hop_by_hop_headers_are_not_forwarded() {
    let request = "\
        GET / HTTP/1.1\r\n\
        Host: api.test\r\n\
        Connection: keep-alive, X-Hop\r\n\
        Connection: \u{e9}, x-other\r\n\
        X-HOP: 1\r\n\
        X-Other: 2\r\n\
        Keep-Alive: timeout=5\r\n\
        Proxy-Connection: keep-alive\r\n\
        TE: gzip\r\n\
        Upgrade: h2c\r\n\
        HTTP2-Settings: AA\r\n\
        Proxy-Authorization: Basic eA==\r\n\
        X-Kept: 3\r\n\
        \r\n";
    let expected = "\
        GET / HTTP/1.1\r\n\
        Host: api.test\r\n\
        X-Kept: 3\r\n\
        Cdn-Loop: proxy\r\n\
        \r\n";

    assert_eq!(head_at_upstream(STREAMED, request).await, expected);
}

#[tokio::test]
async fn unknown_length_body_is_chunked_for_any_method() {
    let headers = "Host: a\r\nTransfer-Encoding: chunked\r\nX-Last: 1\r\n";
    let body = "5\r\nhello\r\n0\r\n\r\n";

    for method in ["GET", "HEAD", "DELETE", "POST"] {
        let (mut client, fixture) = start_proxy(STREAMED).await;
        let request = format!("{method} / HTTP/1.1\r\n{headers}\r\n{body}");

        client.write(&request).await;

        let expected_head = format!("{method} / HTTP/1.1\r\n{headers}Cdn-Loop: proxy\r\n\r\n");
        let mut peer = fixture.accept().await;
        assert_eq!(peer.read_head().await, expected_head);
        assert_eq!(peer.read_until(LAST_CHUNK).await, body);
    }
}

#[tokio::test]
async fn buffered_chunked_body_is_sent_with_content_length() {
    let request = "\
        POST / HTTP/1.1\r\n\
        Host: a\r\n\
        Transfer-Encoding: chunked\r\n\
        Trailer: X-T\r\n\
        Expect: 100-continue\r\n\
        X-Last: 1\r\n\
        \r\n\
        5\r\n\
        hello\r\n\
        0\r\n\
        X-T: t\r\n\
        \r\n";
    let expected = "\
        POST / HTTP/1.1\r\n\
        Host: a\r\n\
        Content-Length: 5\r\n\
        X-Last: 1\r\n\
        Cdn-Loop: proxy\r\n\
        \r\n\
        hello";

    let (mut client, fixture) = start_proxy(RequestKind::Protected).await;
    client.write(request).await;

    let mut peer = fixture.accept().await;
    assert_eq!(peer.read_until("hello").await, expected);
}

#[tokio::test]
async fn forbidden_request_trailers_are_removed() {
    let request = "\
        POST / HTTP/1.1\r\n\
        Host: a\r\n\
        Connection: X-Hop\r\n\
        Trailer: X-Sum, X-Hop, Idempotency-Key, X-Forwarded-For, X_Forwarded_For\r\n\
        Transfer-Encoding: chunked\r\n\
        \r\n\
        2\r\n\
        hi\r\n\
        0\r\n\
        X-Sum: 7\r\n\
        X-Hop: 1\r\n\
        Idempotency-Key: k\r\n\
        X-Forwarded-For: 1.1.1.1\r\n\
        X_Forwarded_For: 1.1.1.1\r\n\
        \r\n";

    let (mut client, fixture) = start_proxy(STREAMED).await;
    client.write(request).await;

    let mut peer = fixture.accept().await;
    peer.read_head().await;
    let body = peer.read_until("\r\n\r\n").await;
    assert_eq!(body, "2\r\nhi\r\n0\r\nX-Sum: 7\r\n\r\n");
}

/// `X-Hop` is removed because `Connection` lists it. Unlike a header's name, a trailer's name does
/// not keep its case, so the client gets `x-sum`.
#[tokio::test]
async fn response_trailers_reach_client_that_accepts_them() {
    let request = "GET / HTTP/1.1\r\nHost: a\r\nTE: trailers\r\nConnection: TE\r\n\r\n";
    assert_eq!(
        head_at_upstream(STREAMED, request).await,
        "GET / HTTP/1.1\r\nHost: a\r\nTE: trailers\r\nConnection: TE\r\nCdn-Loop: proxy\r\n\r\n"
    );

    let response = "\
        HTTP/1.1 200 OK\r\n\
        Date: now\r\n\
        Connection: X-Hop\r\n\
        Trailer: X-Sum, X-Hop\r\n\
        Transfer-Encoding: chunked\r\n\
        \r\n\
        2\r\n\
        hi\r\n\
        0\r\n\
        X-Sum: 7\r\n\
        X-Hop: 1\r\n\
        \r\n";
    let expected = "\
        HTTP/1.1 200 OK\r\n\
        Date: now\r\n\
        Trailer: X-Sum, X-Hop\r\n\
        Transfer-Encoding: chunked\r\n\
        \r\n\
        2\r\n\
        hi\r\n\
        0\r\n\
        x-sum: 7\r\n\
        \r\n";

    let received = response_at_client(request, response, "x-sum: 7\r\n\r\n").await;
    assert_eq!(received, expected);
}

#[tokio::test]
async fn response_header_order_case_and_reason_are_preserved() {
    let response = "\
        HTTP/1.1 200 Fine\r\n\
        Server: x\r\n\
        SET-Cookie: a\r\n\
        Date: now\r\n\
        Connection: X-Hop, \u{e9}\r\n\
        X-Hop: 1\r\n\
        Keep-Alive: timeout=5\r\n\
        Set-cookie: b\r\n\
        Upgrade: h2\r\n\
        Via: 1.0 in\r\n\
        Content-Length: 2\r\n\
        \r\n\
        ok";
    let expected = "\
        HTTP/1.1 200 Fine\r\n\
        Server: x\r\n\
        SET-Cookie: a\r\n\
        Set-cookie: b\r\n\
        Date: now\r\n\
        Via: 1.0 in\r\n\
        Content-Length: 2\r\n\
        \r\n\
        ok";

    let received = response_at_client(GET_REQUEST, response, "\r\n\r\nok").await;
    assert_eq!(received, expected);
}

/// hyper decodes the chunks and encodes them again, which turns the chunk size `a` into `A`.
#[tokio::test]
async fn chunked_encoding_overrides_response_content_length() {
    let response = "\
        HTTP/1.1 200 OK\r\n\
        Date: now\r\n\
        Content-Length: 2\r\n\
        Transfer-Encoding: Chunked\r\n\
        \r\n\
        a\r\n\
        0123456789\r\n\
        0\r\n\
        \r\n";
    let expected = "\
        HTTP/1.1 200 OK\r\n\
        Date: now\r\n\
        Transfer-Encoding: chunked\r\n\
        \r\n\
        A\r\n\
        0123456789\r\n\
        0\r\n\
        \r\n";

    let received = response_at_client(GET_REQUEST, response, LAST_CHUNK).await;
    assert_eq!(received, expected);
}

#[tokio::test]
async fn head_response_keeps_content_length() {
    let response = "HTTP/1.1 200 OK\r\nDate: now\r\nContent-Length: 123\r\n\r\n";
    let received = response_at_client(HEAD_REQUEST, response, HEAD_END).await;
    assert_eq!(received, response);
}

#[tokio::test]
async fn bodyless_response_gets_no_content_length() {
    let chunked = "HTTP/1.1 200 OK\r\nDate: now\r\nTransfer-Encoding: chunked\r\n\r\n";
    let received = response_at_client(HEAD_REQUEST, chunked, HEAD_END).await;
    assert_eq!(received, "HTTP/1.1 200 OK\r\nDate: now\r\n\r\n");

    for status in ["204 No Content", "304 Not Modified"] {
        let response = format!("HTTP/1.1 {status}\r\nDate: now\r\n\r\n");
        let received = response_at_client(GET_REQUEST, &response, HEAD_END).await;
        assert_eq!(received, response);
    }
}

#[tokio::test]
async fn bodies_stream_in_full_duplex() {
    let fixture = TcpFixture::with_reuse().await;
    let (connection, mut peer) = fixture.connect().await;
    let (sender, request_body) = channel_body();
    let request = Request::post("/chat").body(request_body).unwrap();
    let reply_head = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n";
    let response = exchange(connection, request, &mut peer, reply_head).await;
    let mut response_body = response.into_body();

    // The upstream echoes each chunk before the next one is sent.
    for text in ["one", "two"] {
        let chunk = format!("3\r\n{text}\r\n");
        sender.send(Frame::data(Bytes::from(text))).await.unwrap();
        assert_eq!(peer.read_until(&chunk).await, chunk);

        peer.write(&chunk).await;
        assert_eq!(next_data(&mut response_body).await, text);
    }

    drop(sender);
    assert_eq!(peer.read_until(LAST_CHUNK).await, LAST_CHUNK);

    peer.write(LAST_CHUNK).await;
    assert!(response_body.frame().await.is_none());

    // A connection whose response began before the end of the request is not reused.
    peer.wait_closed().await;
}

#[tokio::test]
async fn response_with_400_headers_is_forwarded() {
    let mut response = "HTTP/1.1 200 OK\r\nDate: now\r\n".to_owned();
    for number in 0..400 {
        response.push_str(&format!("X-{number}: {number}\r\n"));
    }
    response.push_str("Content-Length: 2\r\n\r\nok");

    let received = response_at_client(GET_REQUEST, &response, "\r\n\r\nok").await;
    assert_eq!(received, response);
}

fn websocket_request() -> Request<RequestBody> {
    let mut request = get("/ws");
    let headers = request.headers_mut();
    headers.insert("connection", HeaderValue::from_static("Upgrade"));
    headers.insert("upgrade", HeaderValue::from_static("websocket"));
    request
}

#[tokio::test]
async fn accepted_upgrade_opens_tunnel() {
    let fixture = TcpFixture::with_reuse().await;
    let (connection, mut peer) = fixture.connect().await;
    let reply = "\
        HTTP/1.1 101 Switching Protocols\r\n\
        Connection: Upgrade\r\n\
        Upgrade: WebSocket\r\n\
        \r\n\
        early";

    let mut response = exchange(connection, websocket_request(), &mut peer, reply).await;
    let upgraded = with_timeout(hyper::upgrade::on(&mut response))
        .await
        .unwrap();
    assert_eq!(response.status(), 101);
    assert_eq!(response.headers()["connection"], "Upgrade");
    assert_eq!(response.headers()["upgrade"], "WebSocket");

    let mut tunnel = Peer::new(TokioIo::new(upgraded));
    assert_eq!(tunnel.read_until("early").await, "early");
    tunnel.write("ping").await;
    assert_eq!(peer.read_until("ping").await, "ping");

    drop(tunnel);
    peer.wait_closed().await;
    assert_eq!(idle_count(&fixture.upstream), 0);
}

#[tokio::test]
async fn declined_upgrade_is_normal_response() {
    let fixture = TcpFixture::with_reuse().await;
    let (connection, mut peer) = fixture.connect().await;

    let response = exchange(connection, websocket_request(), &mut peer, OK_RESPONSE).await;

    assert_eq!(body_text(response).await, "ok");
    wait_for_idle(&fixture.upstream, 1).await;
}
