//! Byte-level tests of requests and responses forwarded through a minimal proxy.

use std::sync::Arc;

use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use tokio::io::DuplexStream;

use super::*;
use crate::{
    BoxError,
    upstream::headers::{ClientHop, RequestKind, rewrite_request},
};

async fn forward(
    request: Request<Incoming>,
    upstream: &Upstream,
    kind: RequestKind,
) -> Response<UpstreamBody> {
    let authority = request
        .headers()
        .get("host")
        .map(|host| host.to_str().unwrap().to_owned())
        .unwrap_or_default();
    let hop = ClientHop {
        peer: Some("192.0.2.1".parse().unwrap()),
        trusted: false,
        scheme: "http",
        authority: &authority,
        pseudonym: "proxy",
        version: request.version(),
    };
    let (parts, body) = request.into_parts();
    let parts = rewrite_request(parts, &hop, kind, upstream.settings()).unwrap();
    let body = match kind {
        RequestKind::Protected => full_body(body.collect().await.unwrap().to_bytes()),
        RequestKind::Streamed { .. } => body.map_err(BoxError::from).boxed_unsync(),
    };
    let connection = upstream
        .checkout(Freshness::Any, Purpose::Streamed)
        .await
        .unwrap();
    connection
        .send(Request::from_parts(parts, body))
        .await
        .unwrap()
}

/// Starts a minimal proxy. Returns the client connection and the upstream fixture.
async fn start_proxy(
    fixture: TcpFixture,
    kind: RequestKind,
) -> (Peer<DuplexStream>, Arc<TcpFixture>) {
    let (client, server) = tokio::io::duplex(1 << 20);
    let fixture = Arc::new(fixture);
    let serving = Arc::clone(&fixture);
    tokio::spawn(async move {
        let service = service_fn(|request| {
            let serving = Arc::clone(&serving);
            async move {
                Ok::<_, std::convert::Infallible>(forward(request, &serving.upstream, kind).await)
            }
        });
        let _ = http1::Builder::new()
            .preserve_header_case(true)
            .serve_connection(TokioIo::new(server), service)
            .await;
    });
    (Peer::new(client), fixture)
}

const STREAMED: RequestKind = RequestKind::Streamed { upgrade: false };

/// Sends `request` and returns the head that the upstream receives.
async fn head_at_upstream(kind: RequestKind, request: &str) -> String {
    let (mut client, fixture) = start_proxy(TcpFixture::new().await, kind).await;
    client.write(request).await;
    fixture.accept().await.read_head().await
}

/// Replies to `request` with `response` and returns the bytes that the client receives, up to
/// `end`.
async fn response_at_client(request: &str, response: &str, end: &str) -> String {
    let (mut client, fixture) = start_proxy(TcpFixture::new().await, STREAMED).await;
    client.write(request).await;
    let mut peer = fixture.accept().await;
    peer.read_head().await;
    peer.write(response).await;
    client.read_until(end).await
}

#[tokio::test]
async fn request_header_order_and_case_are_preserved() {
    assert_eq!(
        head_at_upstream(
            STREAMED,
            "GET /a//b/%2e%2E?x=%7e& HTTP/1.1\r\nX-First: 1\r\nHOST: api.test\r\nx-TWICE: a\r\n\
             Accept: */*\r\nX-Twice: b\r\nX-Empty:\r\n\r\n"
        )
        .await,
        "GET /a//b/%2e%2E?x=%7e& HTTP/1.1\r\nX-First: 1\r\nHOST: api.test\r\nx-TWICE: a\r\n\
         X-Twice: b\r\nAccept: */*\r\nX-Empty:\r\nVia: 1.1 proxy\r\n\r\n"
    );
}

#[tokio::test]
async fn hop_by_hop_headers_are_not_forwarded() {
    assert_eq!(
        head_at_upstream(
            STREAMED,
            "GET / HTTP/1.1\r\nHost: api.test\r\nConnection: keep-alive, X-Hop\r\n\
             Connection: \u{e9}, x-other\r\nX-HOP: 1\r\nX-Other: 2\r\nKeep-Alive: timeout=5\r\n\
             Proxy-Connection: keep-alive\r\nTE: gzip\r\nUpgrade: h2c\r\nHTTP2-Settings: AA\r\n\
             Proxy-Authorization: Basic eA==\r\nX-Kept: 3\r\n\r\n"
        )
        .await,
        "GET / HTTP/1.1\r\nHost: api.test\r\nX-Kept: 3\r\nVia: 1.1 proxy\r\n\r\n"
    );
}

#[tokio::test]
async fn unknown_length_body_is_chunked_for_any_method() {
    for method in ["GET", "HEAD", "DELETE", "POST"] {
        let (mut client, fixture) = start_proxy(TcpFixture::new().await, STREAMED).await;
        let head = format!(
            "{method} / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\nX-Last: 1\r\n\r\n"
        );
        client
            .write(&format!("{head}5\r\nhello\r\n0\r\n\r\n"))
            .await;
        let mut peer = fixture.accept().await;
        assert_eq!(
            peer.read_head().await,
            head.replace("X-Last: 1\r\n", "X-Last: 1\r\nVia: 1.1 proxy\r\n")
        );
        assert_eq!(
            peer.read_until("0\r\n\r\n").await,
            "5\r\nhello\r\n0\r\n\r\n"
        );
    }
}

#[tokio::test]
async fn buffered_chunked_body_is_sent_with_content_length() {
    let (mut client, fixture) = start_proxy(TcpFixture::new().await, RequestKind::Protected).await;
    client
        .write(
            "POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\nTrailer: X-T\r\n\
             Expect: 100-continue\r\nX-Last: 1\r\n\r\n5\r\nhello\r\n0\r\nX-T: t\r\n\r\n",
        )
        .await;
    let mut peer = fixture.accept().await;
    assert_eq!(
        peer.read_until("hello").await,
        "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 5\r\nX-Last: 1\r\nVia: 1.1 proxy\r\n\r\n\
         hello"
    );
}

#[tokio::test]
async fn forbidden_request_trailers_are_removed() {
    let (mut client, fixture) = start_proxy(TcpFixture::new().await, STREAMED).await;
    client
        .write(
            "POST / HTTP/1.1\r\nHost: a\r\nConnection: X-Hop\r\n\
             Trailer: X-Sum, X-Hop, Idempotency-Key, X-Forwarded-For, X_Forwarded_For\r\n\
             Transfer-Encoding: chunked\r\n\r\n2\r\nhi\r\n0\r\nX-Sum: 7\r\nX-Hop: 1\r\n\
             Idempotency-Key: k\r\nX-Forwarded-For: 1.1.1.1\r\nX_Forwarded_For: 1.1.1.1\r\n\r\n",
        )
        .await;
    let mut peer = fixture.accept().await;
    peer.read_head().await;
    assert_eq!(
        peer.read_until("\r\n\r\n").await,
        "2\r\nhi\r\n0\r\nX-Sum: 7\r\n\r\n"
    );
}

#[tokio::test]
async fn response_trailers_reach_client_that_accepts_them() {
    let request = "GET / HTTP/1.1\r\nHost: a\r\nTE: trailers\r\nConnection: TE\r\n\r\n";
    assert_eq!(
        head_at_upstream(STREAMED, request).await,
        "GET / HTTP/1.1\r\nHost: a\r\nTE: trailers\r\nConnection: TE\r\nVia: 1.1 proxy\r\n\r\n"
    );
    let response = "HTTP/1.1 200 OK\r\nDate: now\r\nConnection: X-Hop\r\nTrailer: X-Sum, X-Hop\r\n\
         Transfer-Encoding: chunked\r\n\r\n2\r\nhi\r\n0\r\nX-Sum: 7\r\nX-Hop: 1\r\n\r\n";
    assert_eq!(
        response_at_client(request, response, "x-sum: 7\r\n\r\n").await,
        "HTTP/1.1 200 OK\r\nDate: now\r\nTrailer: X-Sum, X-Hop\r\n\
         Transfer-Encoding: chunked\r\n\r\n2\r\nhi\r\n0\r\nx-sum: 7\r\n\r\n"
    );
}

#[tokio::test]
async fn response_header_order_case_and_reason_are_preserved() {
    let response = "HTTP/1.1 200 Fine\r\nServer: x\r\nSET-Cookie: a\r\nDate: now\r\n\
         Connection: X-Hop, \u{e9}\r\nX-Hop: 1\r\nKeep-Alive: timeout=5\r\nSet-cookie: b\r\n\
         Upgrade: h2\r\nVia: 1.0 in\r\nContent-Length: 2\r\n\r\nok";
    assert_eq!(
        response_at_client("GET / HTTP/1.1\r\nHost: a\r\n\r\n", response, "\r\n\r\nok").await,
        "HTTP/1.1 200 Fine\r\nServer: x\r\nSET-Cookie: a\r\nSet-cookie: b\r\nDate: now\r\n\
         Via: 1.0 in\r\nContent-Length: 2\r\n\r\nok"
    );
}

#[tokio::test]
async fn chunked_encoding_overrides_response_content_length() {
    let response = "HTTP/1.1 200 OK\r\nDate: now\r\nContent-Length: 2\r\n\
         Transfer-Encoding: Chunked\r\n\r\na\r\n0123456789\r\n0\r\n\r\n";
    assert_eq!(
        response_at_client("GET / HTTP/1.1\r\nHost: a\r\n\r\n", response, "0\r\n\r\n").await,
        "HTTP/1.1 200 OK\r\nDate: now\r\nTransfer-Encoding: chunked\r\n\r\nA\r\n0123456789\r\n\
         0\r\n\r\n"
    );
}

#[tokio::test]
async fn head_response_keeps_content_length() {
    let response = "HTTP/1.1 200 OK\r\nDate: now\r\nContent-Length: 123\r\n\r\n";
    assert_eq!(
        response_at_client("HEAD / HTTP/1.1\r\nHost: a\r\n\r\n", response, "\r\n\r\n").await,
        response
    );
}

#[tokio::test]
async fn bodyless_response_gets_no_content_length() {
    let head = "HTTP/1.1 200 OK\r\nDate: now\r\n";
    let chunked = format!("{head}Transfer-Encoding: chunked\r\n\r\n");
    assert_eq!(
        response_at_client("HEAD / HTTP/1.1\r\nHost: a\r\n\r\n", &chunked, "\r\n\r\n").await,
        format!("{head}\r\n")
    );
    for status in ["204 No Content", "304 Not Modified"] {
        let response = format!("HTTP/1.1 {status}\r\nDate: now\r\n\r\n");
        assert_eq!(
            response_at_client("GET / HTTP/1.1\r\nHost: a\r\n\r\n", &response, "\r\n\r\n").await,
            response
        );
    }
}

#[tokio::test]
async fn bodies_stream_in_full_duplex() {
    let fixture = TcpFixture::new().await;
    let (connection, mut peer) = fixture.connect().await;
    let (sender, body) = channel_body();
    let request = Request::post("/chat").body(body).unwrap();
    let (response, ()) = tokio::join!(connection.send(request), async {
        peer.read_head().await;
        peer.write("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n")
            .await;
    });
    let mut response = response.unwrap().into_body();
    for chunk in ["one", "two"] {
        sender
            .send(http_body::Frame::data(Bytes::from_static(chunk.as_bytes())))
            .await
            .unwrap();
        assert_eq!(
            peer.read_until(&format!("{chunk}\r\n")).await,
            format!("3\r\n{chunk}\r\n")
        );
        peer.write(&format!("3\r\n{chunk}\r\n")).await;
        assert_eq!(
            response
                .frame()
                .await
                .unwrap()
                .unwrap()
                .into_data()
                .unwrap(),
            chunk
        );
    }
    drop(sender);
    assert_eq!(peer.read_until("0\r\n\r\n").await, "0\r\n\r\n");
    peer.write("0\r\n\r\n").await;
    assert!(response.frame().await.is_none());
    peer.wait_closed().await;
}

#[tokio::test]
async fn response_with_400_headers_is_forwarded() {
    let mut response = "HTTP/1.1 200 OK\r\nDate: now\r\n".to_owned();
    for number in 0..400 {
        response.push_str(&format!("X-{number}: {number}\r\n"));
    }
    response.push_str("Content-Length: 2\r\n\r\nok");
    assert_eq!(
        response_at_client("GET / HTTP/1.1\r\nHost: a\r\n\r\n", &response, "\r\n\r\nok").await,
        response
    );
}

#[tokio::test]
async fn accepted_upgrade_opens_tunnel() {
    let fixture = TcpFixture::new().await;
    let mut request = get("/ws");
    request
        .headers_mut()
        .insert("connection", "Upgrade".parse().unwrap());
    request
        .headers_mut()
        .insert("upgrade", "websocket".parse().unwrap());
    let (connection, mut peer) = fixture.connect().await;
    let (response, ()) =
        tokio::join!(connection.send(request), async {
            peer.read_head().await;
            peer.write(
            "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: WebSocket\r\n\r\n\
             early").await;
        });
    let mut response = response.unwrap();
    let upgraded = with_timeout(hyper::upgrade::on(&mut response))
        .await
        .unwrap();
    let (head, _body) = response.into_parts();
    assert_eq!(head.status, 101);
    assert_eq!(head.headers["connection"], "Upgrade");
    assert_eq!(head.headers["upgrade"], "WebSocket");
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
    let fixture = TcpFixture::new().await;
    let mut request = get("/ws");
    request
        .headers_mut()
        .insert("connection", "Upgrade".parse().unwrap());
    request
        .headers_mut()
        .insert("upgrade", "websocket".parse().unwrap());
    let (connection, mut peer) = fixture.connect().await;
    let (response, ()) = tokio::join!(connection.send(request), async {
        peer.read_head().await;
        peer.write("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")
            .await;
    });
    assert_eq!(body_text(response.unwrap()).await, "ok");
    wait_for_idle(&fixture.upstream, 1).await;
}
