//! Tests for HTTP/1.1 connection reuse.

use std::{
    assert_matches,
    pin::Pin,
    task::{Context, Poll},
};

use http_body::{Body, SizeHint};
use test_support::disconnect;

use super::*;
use crate::BoxError;

/// Sends a request on a pooled connection, makes `peer` write `reply`, and returns the body.
async fn send_on_pooled(fixture: &TcpFixture, peer: &mut Peer<TcpStream>, reply: &str) -> String {
    let connection = checkout_any(&fixture.upstream).await.unwrap();
    assert!(connection.is_reused());

    let response = exchange(connection, get("/again"), peer, reply).await;
    body_text(response).await
}

/// Returns whether the connection is reused after `reply` has been read.
async fn is_reused_after(request: Request<RequestBody>, reply: &str) -> bool {
    let fixture = TcpFixture::with_reuse().await;
    let (connection, mut peer) = fixture.connect().await;
    let response = exchange(connection, request, &mut peer, reply).await;
    // The result is ignored, because some replies have an invalid body on purpose.
    let _ = with_timeout(response.into_body().collect()).await;

    // The connection is either closed or pooled, so one branch always completes.
    tokio::select! {
        () = peer.wait_closed() => return false,
        () = wait_for_idle(&fixture.upstream, 1) => {}
    }

    let next = with_timeout(checkout_any(&fixture.upstream)).await.unwrap();
    next.is_reused()
}

#[tokio::test]
async fn connection_is_closed_after_its_response_by_default() {
    let fixture = TcpFixture::new().await;
    let (connection, mut peer) = fixture.connect().await;

    let response = exchange(connection, get("/"), &mut peer, OK_RESPONSE).await;
    assert_eq!(body_text(response).await, "ok");

    peer.wait_closed().await;
    assert_eq!(idle_count(&fixture.upstream), 0);
}

#[tokio::test]
async fn connection_serves_sequential_requests() {
    let fixture = TcpFixture::with_reuse().await;
    let mut peer = fixture.add_pooled_connection().await;
    let head = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n";

    for round in 0..20 {
        let body = format!("{round:02}");
        let reply = format!("{head}2\r\n{body}\r\n0\r\n\r\n");
        assert_eq!(send_on_pooled(&fixture, &mut peer, &reply).await, body);
        wait_for_idle(&fixture.upstream, 1).await;
    }

    // No second connection was ever made.
    let second = timeout(Duration::from_millis(20), fixture.listener.accept()).await;
    assert!(second.is_err());
}

/// With `max_connections = 1`, the next request starts as soon as the only permit is released. The
/// connection must be back in the pool by then, or that request would open a second one. The
/// requests are repeated because this is a race, and the runtime is multi-threaded so that the
/// connection task can lag behind the test.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn connection_is_pooled_before_permit_is_released() {
    let fixture = TcpFixture::with_settings(|settings| {
        settings.idle_reuse = IDLE_TIMEOUT;
        settings.max_connections = 1;
    })
    .await;
    let mut peer = fixture.add_pooled_connection().await;
    let empty_response = "HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n";

    for reply in [OK_RESPONSE, empty_response].repeat(500) {
        let permit = with_timeout(fixture.upstream.acquire_permit(None))
            .await
            .unwrap();
        let connection = checkout_any(&fixture.upstream).await.unwrap();
        assert!(connection.is_reused(), "opened a second connection");

        // The connection keeps a clone of the permit, so dropping `permit` below does not yet
        // release it.
        let connection = connection.with_permit(&permit);
        let response = exchange(connection, get("/again"), &mut peer, reply).await;
        drop(permit);
        body_text(response).await;
    }
}

#[tokio::test]
async fn bodyless_responses_allow_reuse() {
    for reply in [
        "HTTP/1.1 204 No Content\r\n\r\n",
        "HTTP/1.1 304 Not Modified\r\nContent-Length: 123\r\n\r\n",
        "HTTP/1.1 103 Early Hints\r\n\r\nHTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n",
    ] {
        assert!(is_reused_after(get("/"), reply).await, "{reply:?}");
    }

    for reply in [
        "HTTP/1.1 200 OK\r\nContent-Length: 123\r\n\r\n",
        "HTTP/1.1 200 OK\r\nTransfer-Encoding: gzip, chunked\r\n\r\n",
    ] {
        let request = Request::head("/").body(empty_body()).unwrap();
        assert!(is_reused_after(request, reply).await, "{reply:?}");
    }
}

#[tokio::test]
async fn non_persistent_connection_is_closed() {
    for response in [
        "HTTP/1.0 200 OK\r\nContent-Length: 2\r\n\r\nok",
        "HTTP/1.0 200 OK\r\nConnection: keep-alive\r\nContent-Length: 2\r\n\r\nok",
        "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 2\r\n\r\nok",
        "HTTP/1.1 200 OK\r\nConnection: x-hop, Close\r\nContent-Length: 2\r\n\r\nok",
        // Invalid chunk size.
        "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n-1\r\n",
        // Extra bytes after the response.
        "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nokHTTP/1.1 200 OK\r\n\r\n",
        "HTTP/1.1 204 No Content\r\n\r\nx",
    ] {
        assert!(!is_reused_after(get("/"), response).await, "{response:?}");
    }
}

#[tokio::test]
async fn connection_level_auth_prevents_reuse() {
    for credentials in ["NTLM TlRMTVNTUAAB", "negotiate YII="] {
        let request = get_with_header("/", "authorization", credentials);
        assert!(
            !is_reused_after(request, OK_RESPONSE).await,
            "{credentials}"
        );
    }

    let challenge =
        "HTTP/1.1 401 Unauthorized\r\nWWW-Authenticate: Basic, NTLM\r\nContent-Length: 2\r\n\r\nno";
    assert!(!is_reused_after(get("/"), challenge).await);

    let basic = get_with_header("/", "authorization", "Basic eA==");
    assert!(is_reused_after(basic, OK_RESPONSE).await);
}

#[tokio::test]
async fn only_a_body_that_was_probably_read_allows_reuse() {
    for (method, body, status, is_reused) in [
        ("POST", "body", 201, true),
        ("PUT", "body", 200, true),
        ("PATCH", "body", 204, true),
        ("POST", "", 402, true),
        ("DELETE", "", 404, true),
        ("POST", "body", 303, false),
        ("PUT", "body", 402, false),
        ("PATCH", "body", 500, false),
        ("GET", "body", 200, false),
        ("HEAD", "body", 200, false),
        ("DELETE", "body", 204, false),
        ("OPTIONS", "body", 200, false),
    ] {
        let request = Request::builder().method(method).body(full_body(body));
        let reply = format!("HTTP/1.1 {status} X\r\nContent-Length: 0\r\n\r\n");

        assert_eq!(
            is_reused_after(request.unwrap(), &reply).await,
            is_reused,
            "{method} {body:?} {status}"
        );
    }
}

/// A body that declares a length of four bytes.
struct FourByteBody(RequestBody);

impl Body for FourByteBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        Pin::new(&mut self.0).poll_frame(cx)
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(4)
    }
}

#[tokio::test]
async fn request_body_not_polled_to_end_allows_reuse() {
    // The channel stays open, and hyper stops polling at the declared length.
    let (sender, body) = channel_body();
    sender.send(Frame::data(Bytes::from("body"))).await.unwrap();
    let request = Request::post("/")
        .body(FourByteBody(body).boxed_unsync())
        .unwrap();
    let fixture = TcpFixture::with_reuse().await;
    let (connection, mut peer) = fixture.connect().await;

    let (response, ()) = tokio::join!(connection.send(request), async {
        peer.read_until("body").await;
        peer.write(OK_RESPONSE).await;
    });

    assert_eq!(body_text(response.unwrap()).await, "ok");
    wait_for_idle(&fixture.upstream, 1).await;
    drop(sender);
}

#[tokio::test]
async fn close_delimited_body_ends_at_eof() {
    let fixture = TcpFixture::with_reuse().await;
    let (connection, mut peer) = fixture.connect().await;
    let reply = "HTTP/1.1 200 OK\r\n\r\nall of it";

    let response = exchange(connection, get("/"), &mut peer, reply).await;
    drop(peer);

    assert_eq!(body_text(response).await, "all of it");
    assert_eq!(idle_count(&fixture.upstream), 0);
}

#[tokio::test]
async fn truncated_body_is_an_error() {
    for reply in [
        "HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\nhalf",
        "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n4\r\nhalf\r\n",
    ] {
        let fixture = TcpFixture::with_reuse().await;
        let (connection, mut peer) = fixture.connect().await;

        let response = exchange(connection, get("/"), &mut peer, reply).await;
        drop(peer);

        let mut body = response.into_body();
        assert_eq!(next_data(&mut body).await, "half");
        assert!(body.frame().await.unwrap().is_err(), "{reply:?}");
        assert_eq!(idle_count(&fixture.upstream), 0);
    }
}

#[tokio::test]
async fn dropping_unread_body_closes_connection() {
    let fixture = TcpFixture::with_reuse().await;
    let (connection, mut peer) = fixture.connect().await;
    let unfinished_reply = "HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nab";

    let response = exchange(connection, get("/"), &mut peer, unfinished_reply).await;
    drop(response);

    peer.wait_closed().await;
    assert_eq!(idle_count(&fixture.upstream), 0);
}

#[tokio::test]
async fn early_response_closes_connection() {
    let fixture = TcpFixture::with_reuse().await;
    let (connection, mut peer) = fixture.connect().await;
    let (_sender, unfinished_body) = channel_body();
    let request = Request::post("/upload")
        .body(FourByteBody(unfinished_body).boxed_unsync())
        .unwrap();

    let response = exchange(connection, request, &mut peer, OK_RESPONSE).await;
    assert_eq!(body_text(response).await, "ok");

    peer.wait_closed().await;
    assert_eq!(idle_count(&fixture.upstream), 0);
}

#[tokio::test]
async fn closed_pooled_connection_is_replaced() {
    let fixture = TcpFixture::with_reuse().await;
    let peer = fixture.add_pooled_connection().await;
    disconnect::close(peer.stream);
    // Let the connection task notice the close.
    poll_event_loop().await;

    let (connection, mut peer) = tokio::join!(checkout_any(&fixture.upstream), fixture.accept());
    let connection = connection.unwrap();
    assert!(!connection.is_reused());
    // After a close that the server did not announce, the pool reuses no connection for a while.
    assert!(pool(&fixture.upstream).is_paused());

    let (response, ()) = tokio::join!(connection.send(post("/pay", "body")), async {
        peer.read_until("body").await;
        peer.write("HTTP/1.1 201 Created\r\nContent-Length: 0\r\n\r\n")
            .await;
    });
    assert_eq!(response.unwrap().status(), 201);
}

#[tokio::test]
async fn unexpected_data_closes_idle_connection() {
    let fixture = TcpFixture::with_reuse().await;
    let mut peer = fixture.add_pooled_connection().await;

    peer.write("HTTP/1.1 408 Request Timeout\r\nContent-Length: 0\r\n\r\n")
        .await;
    // Let the connection task read the unexpected data.
    poll_event_loop().await;

    let connection = checkout_any(&fixture.upstream).await.unwrap();
    assert!(!connection.is_reused());
    peer.wait_closed().await;
    assert_eq!(latin1(&peer.received), "");
}

/// `timeout=0` announces that the upstream keeps no idle connection, so it is not pooled.
#[tokio::test]
async fn keep_alive_timeout_is_respected() {
    let fixture = TcpFixture::with_reuse().await;
    let mut peer = fixture.add_pooled_connection().await;
    let response =
        "HTTP/1.1 200 OK\r\nKeep-Alive: max=10, timeout=0\r\nContent-Length: 2\r\n\r\nok";
    assert_eq!(send_on_pooled(&fixture, &mut peer, response).await, "ok");

    peer.wait_closed().await;
    assert_eq!(idle_count(&fixture.upstream), 0);
}

#[tokio::test]
async fn new_checkout_bypasses_pool() {
    let fixture = TcpFixture::with_reuse().await;
    let _peer = fixture.add_pooled_connection().await;

    let connection = fixture
        .upstream
        .checkout(Freshness::New, ConnectionPurpose::Unprotected)
        .await
        .unwrap();
    assert!(!connection.is_reused());
    assert_eq!(idle_count(&fixture.upstream), 1);
}

#[tokio::test]
async fn most_recent_connection_is_reused_first() {
    let fixture = TcpFixture::with_reuse().await;
    let mut older_peer = fixture.add_pooled_connection().await;
    let (connection, mut newer_peer) = fixture.connect().await;
    let no_content = "HTTP/1.1 204 No Content\r\n\r\n";
    exchange(connection, get("/second"), &mut newer_peer, no_content).await;
    wait_for_idle(&fixture.upstream, 2).await;

    // A request that used the other connection would get no reply.
    for _ in 0..2 {
        let body = send_on_pooled(&fixture, &mut newer_peer, OK_RESPONSE).await;
        assert_eq!(body, "ok");
        wait_for_idle(&fixture.upstream, 2).await;
    }

    // The older connection is used only while the newer one is busy.
    let _newer = checkout_any(&fixture.upstream).await.unwrap();
    let body = send_on_pooled(&fixture, &mut older_peer, OK_RESPONSE).await;
    assert_eq!(body, "ok");
}

#[tokio::test]
async fn dropping_upstream_closes_connections() {
    let fixture = TcpFixture::with_reuse().await;
    let mut idle_peer = fixture.add_pooled_connection().await;
    let (connection, mut busy_peer) = fixture.connect().await;
    let TcpFixture {
        upstream,
        listener: _listener,
    } = fixture;

    let (response, ()) = tokio::join!(connection.send(get("/")), async {
        busy_peer.read_head().await;
        drop(upstream);
        busy_peer.write(OK_RESPONSE).await;
    });

    idle_peer.wait_closed().await;
    assert_eq!(
        body_text(response.unwrap()).await,
        "ok",
        "the in-flight request should complete"
    );
    busy_peer.wait_closed().await;
}

#[tokio::test]
async fn no_address_is_tried_after_the_connect_timeout() {
    let fixture = TcpFixture::with_reuse().await;
    let _peer = fixture.add_pooled_connection().await;
    // This describes a checkout whose time is already used up. It must fail without even taking the
    // pooled connection.
    let requirements = Requirements {
        purpose: ConnectionPurpose::Unprotected,
        started: Instant::now() - fixture.upstream.settings.connect_timeout,
        reuse: Reuse::Allowed {
            max_http2_idle: IDLE_TIMEOUT,
        },
    };

    let result = fixture
        .upstream
        .connect_to_any(
            &Destination::Any,
            None,
            requirements,
            &LastAddress::default(),
        )
        .await;

    assert_matches!(result, Err(ConnectError::ConnectTimeout));
    assert_eq!(pool(&fixture.upstream).len(), 1);
}
