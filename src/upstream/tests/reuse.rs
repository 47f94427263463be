//! Tests for HTTP/1.1 connection reuse.

use super::*;
use crate::BoxError;

/// Sends a request on a pooled connection, replies with `response` and returns the body.
async fn send_on_pooled(
    fixture: &TcpFixture,
    peer: &mut Peer<TcpStream>,
    response: &str,
) -> String {
    let connection = fixture
        .upstream
        .checkout(Freshness::Any, Purpose::Streamed)
        .await
        .unwrap();
    assert!(connection.is_reused());
    let (result, ()) = with_timeout(async {
        tokio::join!(connection.send(get("/again")), async {
            peer.read_head().await;
            peer.write(response).await;
        })
    })
    .await;
    body_text(result.unwrap()).await
}

/// Returns whether the connection is reused after `response` has been read.
async fn is_reused_after(request: Request<RequestBody>, response: &str) -> bool {
    let fixture = TcpFixture::new().await;
    let (connection, mut peer) = fixture.connect().await;
    let (result, ()) = with_timeout(async {
        tokio::join!(connection.send(request), async {
            peer.read_head().await;
            peer.write(response).await;
        })
    })
    .await;
    let _ = with_timeout(result.unwrap().into_body().collect()).await;
    // The connection is either closed or pooled, so one branch always completes.
    with_timeout(async {
        tokio::select! {
            () = peer.wait_closed() => false,
            () = wait_for_idle(&fixture.upstream, 1) => fixture.upstream.checkout(Freshness::Any, Purpose::Streamed).await.unwrap().is_reused(),
        }
    })
    .await
}

#[tokio::test]
async fn connection_serves_sequential_requests() {
    let fixture = TcpFixture::new().await;
    let mut peer = fixture.add_pooled_connection().await;
    for round in 0..20 {
        let response = format!(
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\n{round:02}\r\n0\r\n\r\n"
        );
        assert_eq!(
            send_on_pooled(&fixture, &mut peer, &response).await,
            format!("{round:02}")
        );
        wait_for_idle(&fixture.upstream, 1).await;
    }
    // No second connection was ever made.
    let second = timeout(Duration::from_millis(20), fixture.listener.accept()).await;
    assert!(second.is_err());
}

// Multi-threaded, so that the connection task can lag behind the test.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn connection_is_pooled_before_permit_is_released() {
    let fixture = TcpFixture::with_settings(|settings| settings.max_connections = 1).await;
    let mut peer = fixture.add_pooled_connection().await;
    for response in ["Content-Length: 2\r\n\r\nok", "Content-Length: 0\r\n\r\n"].repeat(500) {
        let permit = with_timeout(fixture.upstream.acquire_permit(None))
            .await
            .unwrap();
        let connection = fixture
            .upstream
            .checkout(Freshness::Any, Purpose::Streamed)
            .await
            .unwrap();
        assert!(connection.is_reused(), "opened a second connection");
        let (result, ()) =
            tokio::join!(connection.with_permit(&permit).send(get("/again")), async {
                peer.read_head().await;
                peer.write(&format!("HTTP/1.1 200 OK\r\n{response}")).await;
            });
        drop(permit);
        body_text(result.unwrap()).await;
    }
}

#[tokio::test]
async fn bodyless_responses_allow_reuse() {
    assert!(is_reused_after(get("/"), "HTTP/1.1 204 No Content\r\n\r\n").await);
    assert!(
        is_reused_after(
            get("/"),
            "HTTP/1.1 304 Not Modified\r\nContent-Length: 123\r\n\r\n"
        )
        .await
    );
    let head = Request::head("/").body(empty_body()).unwrap();
    assert!(is_reused_after(head, "HTTP/1.1 200 OK\r\nContent-Length: 123\r\n\r\n").await);
    let head = Request::head("/").body(empty_body()).unwrap();
    assert!(
        is_reused_after(
            head,
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: gzip, chunked\r\n\r\n"
        )
        .await
    );
    assert!(
        is_reused_after(
            get("/"),
            "HTTP/1.1 103 Early Hints\r\n\r\nHTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"
        )
        .await
    );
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
    for scheme in ["NTLM TlRMTVNTUAAB", "negotiate YII="] {
        let mut request = get("/");
        request
            .headers_mut()
            .insert("authorization", scheme.parse().unwrap());
        assert!(
            !is_reused_after(request, "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok").await,
            "{scheme}"
        );
    }
    let challenge =
        "HTTP/1.1 401 Unauthorized\r\nWWW-Authenticate: Basic, NTLM\r\nContent-Length: 2\r\n\r\nno";
    assert!(!is_reused_after(get("/"), challenge).await);
    let mut request = get("/");
    request
        .headers_mut()
        .insert("authorization", "Basic eA==".parse().unwrap());
    assert!(is_reused_after(request, "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok").await);
}

#[tokio::test]
async fn request_body_not_polled_to_end_allows_reuse() {
    // The channel stays open, and hyper stops polling at the declared length.
    struct FixedLengthBody(RequestBody);
    impl http_body::Body for FixedLengthBody {
        type Data = Bytes;
        type Error = BoxError;
        fn poll_frame(
            mut self: std::pin::Pin<&mut Self>,
            cx: &mut std::task::Context<'_>,
        ) -> std::task::Poll<Option<Result<http_body::Frame<Bytes>, BoxError>>> {
            std::pin::Pin::new(&mut self.0).poll_frame(cx)
        }
        fn size_hint(&self) -> http_body::SizeHint {
            http_body::SizeHint::with_exact(4)
        }
    }
    let (sender, body) = channel_body();
    sender
        .send(http_body::Frame::data(Bytes::from_static(b"body")))
        .await
        .unwrap();
    let request = Request::post("/")
        .body(FixedLengthBody(body).boxed_unsync())
        .unwrap();
    let fixture = TcpFixture::new().await;
    let (connection, mut peer) = fixture.connect().await;
    let (response, ()) = tokio::join!(connection.send(request), async {
        peer.read_until("body").await;
        peer.write("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")
            .await;
    });
    assert_eq!(body_text(response.unwrap()).await, "ok");
    wait_for_idle(&fixture.upstream, 1).await;
    drop(sender);
}

#[tokio::test]
async fn close_delimited_body_ends_at_eof() {
    let fixture = TcpFixture::new().await;
    let (connection, mut peer) = fixture.connect().await;
    let (response, ()) = tokio::join!(connection.send(get("/")), async {
        peer.read_head().await;
        peer.write("HTTP/1.1 200 OK\r\n\r\nall of it").await;
    });
    drop(peer);
    assert_eq!(body_text(response.unwrap()).await, "all of it");
    assert_eq!(idle_count(&fixture.upstream), 0);
}

#[tokio::test]
async fn truncated_body_is_an_error() {
    for (head, body) in [
        ("Content-Length: 10", "half"),
        ("Transfer-Encoding: chunked", "4\r\nhalf\r\n"),
    ] {
        let fixture = TcpFixture::new().await;
        let (connection, mut peer) = fixture.connect().await;
        let (response, ()) = tokio::join!(connection.send(get("/")), async {
            peer.read_head().await;
            peer.write(&format!("HTTP/1.1 200 OK\r\n{head}\r\n\r\n{body}"))
                .await;
        });
        drop(peer);
        let mut body = response.unwrap().into_body();
        assert_eq!(
            body.frame().await.unwrap().unwrap().into_data().unwrap(),
            "half"
        );
        assert!(body.frame().await.unwrap().is_err(), "{head}");
        assert_eq!(idle_count(&fixture.upstream), 0);
    }
}

#[tokio::test]
async fn dropping_unread_body_closes_connection() {
    let fixture = TcpFixture::new().await;
    let (connection, mut peer) = fixture.connect().await;
    let (response, ()) = tokio::join!(connection.send(get("/")), async {
        peer.read_head().await;
        peer.write("HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nab")
            .await;
    });
    drop(response);
    peer.wait_closed().await;
    assert_eq!(idle_count(&fixture.upstream), 0);
}

#[tokio::test]
async fn early_response_closes_connection() {
    let fixture = TcpFixture::new().await;
    let (connection, mut peer) = fixture.connect().await;
    let (body, request) = channel_body();
    let request = Request::post("/upload").body(request).unwrap();
    let (response, ()) = tokio::join!(connection.send(request), async {
        peer.read_head().await;
        peer.write("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")
            .await;
    });
    assert_eq!(body_text(response.unwrap()).await, "ok");
    peer.wait_closed().await;
    assert_eq!(idle_count(&fixture.upstream), 0);
    drop(body);
}

#[tokio::test]
async fn closed_pooled_connection_is_replaced() {
    let fixture = TcpFixture::new().await;
    let peer = fixture.add_pooled_connection().await;
    drop(peer);
    poll_event_loop().await;
    let (connection, mut peer) = tokio::join!(
        fixture.upstream.checkout(Freshness::Any, Purpose::Streamed),
        fixture.accept()
    );
    let connection = connection.unwrap();
    assert!(!connection.is_reused() && pool(&fixture.upstream).is_paused());
    let (response, ()) = tokio::join!(connection.send(post("/pay", "body")), async {
        peer.read_until("body").await;
        peer.write("HTTP/1.1 201 Created\r\nContent-Length: 0\r\n\r\n")
            .await;
    });
    assert_eq!(response.unwrap().status(), 201);
}

#[tokio::test]
async fn unexpected_data_closes_idle_connection() {
    let fixture = TcpFixture::new().await;
    let mut peer = fixture.add_pooled_connection().await;
    peer.write("HTTP/1.1 408 Request Timeout\r\nContent-Length: 0\r\n\r\n")
        .await;
    poll_event_loop().await;
    let connection = fixture
        .upstream
        .checkout(Freshness::Any, Purpose::Streamed)
        .await
        .unwrap();
    assert!(!connection.is_reused());
    peer.wait_closed().await;
    assert_eq!(latin1(&peer.received), "");
}

#[tokio::test]
async fn keep_alive_timeout_is_respected() {
    let fixture = TcpFixture::new().await;
    let mut peer = fixture.add_pooled_connection().await;
    let response =
        "HTTP/1.1 200 OK\r\nKeep-Alive: max=10, timeout=0\r\nContent-Length: 2\r\n\r\nok";
    assert_eq!(send_on_pooled(&fixture, &mut peer, response).await, "ok");
    peer.wait_closed().await;
    assert_eq!(idle_count(&fixture.upstream), 0);
}

#[tokio::test]
async fn new_checkout_bypasses_pool() {
    let fixture = TcpFixture::new().await;
    let _peer = fixture.add_pooled_connection().await;
    let connection = fixture
        .upstream
        .checkout(Freshness::New, Purpose::Streamed)
        .await
        .unwrap();
    assert!(!connection.is_reused());
    assert_eq!(idle_count(&fixture.upstream), 1);
}

#[tokio::test]
async fn most_recent_connection_is_reused_first() {
    let fixture = TcpFixture::new().await;
    let mut first = fixture.add_pooled_connection().await;
    let mut second = {
        let (connection, mut peer) = fixture.connect().await;
        let (response, ()) = tokio::join!(connection.send(get("/second")), async {
            peer.read_head().await;
            peer.write("HTTP/1.1 204 No Content\r\n\r\n").await;
        });
        response.unwrap();
        peer
    };
    wait_for_idle(&fixture.upstream, 2).await;
    assert_eq!(
        send_on_pooled(
            &fixture,
            &mut second,
            "HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\n2"
        )
        .await,
        "2"
    );
    wait_for_idle(&fixture.upstream, 2).await;
    assert_eq!(
        send_on_pooled(
            &fixture,
            &mut second,
            "HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\n2"
        )
        .await,
        "2"
    );
    wait_for_idle(&fixture.upstream, 2).await;
    let _newest = fixture
        .upstream
        .checkout(Freshness::Any, Purpose::Streamed)
        .await
        .unwrap();
    assert_eq!(
        send_on_pooled(
            &fixture,
            &mut first,
            "HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\n1"
        )
        .await,
        "1"
    );
}

#[tokio::test]
async fn dropping_upstream_closes_connections() {
    let fixture = TcpFixture::new().await;
    let mut idle_peer = fixture.add_pooled_connection().await;
    let (connection, mut busy_peer) = fixture.connect().await;
    let TcpFixture {
        upstream,
        listener: _listener,
    } = fixture;
    let (response, ()) = tokio::join!(connection.send(get("/")), async {
        busy_peer.read_head().await;
        drop(upstream);
        busy_peer
            .write("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")
            .await;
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
    let fixture = TcpFixture::new().await;
    let _peer = fixture.add_pooled_connection().await;
    let started = Instant::now() - fixture.upstream.settings.connect_timeout;
    let result = fixture
        .upstream
        .connect(None, Purpose::Streamed, started, Some(http1::IDLE_TIMEOUT))
        .await;
    assert!(matches!(result, Err(ConnectError::ConnectTimeout)));
    assert_eq!(pool(&fixture.upstream).len(), 1);
}
