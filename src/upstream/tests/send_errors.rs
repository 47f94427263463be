//! Tests for the [`SendState`] reported when a request fails.
//!
//! `Connection::send` does not write to the socket. Its first poll checks that the socket is open,
//! and queues the request for the *connection task*, a background task in which hyper does all I/O.

use futures_util::{FutureExt, future::try_join_all};
use parking_lot::Mutex;
use test_support::disconnect;

use super::*;
use crate::BoxError;

const OVER_UNIX_BUFFERS: usize = 4 * 1024 * 1024;

const OVER_TCP_BUFFERS: usize = 16 * 1024 * 1024;

/// Sends a payment to a server that does nothing, and returns the error.
async fn expect_payment_error(connection: Connection) -> SendError {
    let sending = connection.send(post("/pay", "body"));
    with_timeout(sending)
        .await
        .expect_err("the request should fail")
}

/// Sends `request` while `script` acts as the server, and returns the error. The server closes the
/// connection when `script` ends.
async fn expect_send_error<S>(
    connection: Connection,
    request: Request<RequestBody>,
    peer: Peer<S>,
    script: impl AsyncFnOnce(Peer<S>),
) -> SendError {
    let (response, ()) =
        with_timeout(async { tokio::join!(connection.send(request), script(peer)) }).await;
    response.expect_err("the request should fail")
}

#[tokio::test]
async fn close_after_request_is_response_lost() {
    let fixture = TcpFixture::new().await;
    let (connection, peer) = fixture.connect().await;

    let error = expect_send_error(connection, post("/pay", "body"), peer, async |mut peer| {
        peer.read_until("body").await;
    })
    .await;

    assert_eq!(error.state, SendState::ResponseLost);
    assert!(error.request.is_none());
}

#[tokio::test]
async fn close_after_head_is_response_lost() {
    let fixture = TcpFixture::new().await;
    let (connection, peer) = fixture.connect().await;
    let (_sender, unfinished_body) = channel_body();
    let request = Request::post("/pay").body(unfinished_body).unwrap();

    let error = expect_send_error(connection, request, peer, async |mut peer| {
        peer.read_head().await;
    })
    .await;

    assert_eq!(error.state, SendState::ResponseLost);
}

#[tokio::test]
async fn reset_after_request_is_response_lost() {
    let fixture = TcpFixture::new().await;
    let (connection, peer) = fixture.connect().await;

    let error = expect_send_error(connection, post("/pay", "body"), peer, async |mut peer| {
        peer.read_until("body").await;
        // With a linger time of zero, the close that follows is a TCP reset.
        peer.stream.set_zero_linger().unwrap();
    })
    .await;

    assert_eq!(error.state, SendState::ResponseLost);
}

#[tokio::test]
async fn malformed_response_is_response_lost() {
    for garbage in [
        "SSH-2.0-OpenSSH_9.2\r\n\r\n",
        "HTTP/1.1 200 OK\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\nab",
        "HTTP/1.1 200 OK\r\n folded: a\r\n\r\n",
        "HTTP/1.1 200 OK\r\nspaced : a\r\n\r\n",
        "HTTP/1.0 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
        "HTTP/1.1 200 OK\r\nContent-Le",
        "HTTP/1.1 100 Continue\r\n\r\n",
    ] {
        let fixture = TcpFixture::new().await;
        let (connection, peer) = fixture.connect().await;

        let error = expect_send_error(connection, post("/pay", "body"), peer, async |mut peer| {
            peer.read_until("body").await;
            peer.write(garbage).await;
        })
        .await;

        assert_eq!(error.state, SendState::ResponseLost, "{garbage:?}");
    }
}

#[tokio::test]
async fn unsupported_transfer_coding_is_response_lost() {
    for codings in ["gzip, chunked", "chunked, chunked", "gzip", "identity"] {
        let fixture = TcpFixture::with_reuse().await;
        let (connection, peer) = fixture.connect().await;
        let reply = format!("HTTP/1.1 200 OK\r\nTransfer-Encoding: {codings}\r\n\r\n0\r\n\r\n");

        let error = expect_send_error(connection, post("/pay", "body"), peer, async |mut peer| {
            peer.read_until("body").await;
            peer.write(&reply).await;
            peer.wait_closed().await;
        })
        .await;

        assert_eq!(error.state, SendState::ResponseLost, "{codings:?}");
    }
}

#[tokio::test]
async fn unrequested_upgrade_is_response_lost_and_closes() {
    for (offered, switched) in [
        (None, "websocket"),
        (Some("websocket"), "h2c"),
        (Some("websocket"), ""),
    ] {
        let fixture = TcpFixture::with_reuse().await;
        let (connection, peer) = fixture.connect().await;
        let request = match offered {
            Some(protocol) => get_with_header("/ws", "upgrade", protocol),
            None => get("/ws"),
        };
        let reply = format!("HTTP/1.1 101 Switching Protocols\r\nUpgrade: {switched}\r\n\r\n");

        let error = expect_send_error(connection, request, peer, async |mut peer| {
            peer.read_head().await;
            peer.write(&reply).await;
            peer.wait_closed().await;
        })
        .await;

        assert_eq!(error.state, SendState::ResponseLost, "{switched:?}");
    }
}

#[tokio::test]
async fn new_connection_closed_before_send_is_never_written() {
    let fixture = TcpFixture::new().await;
    let (connection, peer) = fixture.connect().await;
    disconnect::close(peer.stream);

    let error = expect_payment_error(connection).await;

    assert_eq!(error.state, SendState::NeverWritten);
    let request = error.request.expect("the error should return the request");
    assert_eq!(request.uri(), "/pay");
    let body = request.into_body().collect().await.unwrap();
    assert_eq!(body.to_bytes(), "body");
}

#[tokio::test]
async fn pooled_connection_closed_after_checkout_is_never_written() {
    let fixture = TcpFixture::with_reuse().await;
    let peer = fixture.add_pooled_connection().await;
    let connection = checkout_any(&fixture.upstream).await.unwrap();
    assert!(connection.is_reused());
    disconnect::close(peer.stream);

    let error = expect_payment_error(connection).await;

    assert_eq!(error.state, SendState::NeverWritten);
    let request = error.request.expect("the error should return the request");
    assert!(
        !request.headers().contains_key("content-length"),
        "the request should be unmodified"
    );
    // The server closed a reused connection without announcing it, and may do so again. The pool
    // therefore *pauses*: for a while, it reuses no connection.
    assert!(pool(&fixture.upstream).is_paused());
}

#[tokio::test]
async fn cancelled_request_reports_whether_it_was_written() {
    let fixture = TcpFixture::new().await;
    for is_written in [false, true] {
        let (connection, mut peer) = fixture.connect().await;
        let progress = connection
            .progress()
            .expect("HTTP/1.1 connections track progress");

        let mut sending = Box::pin(connection.send(get("/pay")));
        // One poll queues the request. The connection task has not written it yet.
        assert!((&mut sending).now_or_never().is_none());
        if is_written {
            peer.read_head().await;
        }

        drop(sending);
        assert_eq!(progress.is_unwritten().await, !is_written);
    }
}

#[tokio::test]
async fn partially_written_head_is_head_incomplete() {
    let fixture = UnixFixture::new();
    let (connection, peer) = fixture.connect().await;
    let request = get_with_header("/pay", "x-large", &"a".repeat(OVER_UNIX_BUFFERS));

    let error = expect_send_error(connection, request, peer, async |mut peer| {
        assert!(peer.read_more().await > 0);
    })
    .await;

    assert_eq!(error.state, SendState::HeadIncomplete);
}

#[tokio::test]
async fn partially_written_body_is_response_lost() {
    let fixture = UnixFixture::new();
    let (connection, peer) = fixture.connect().await;
    let request = post("/pay", vec![b'a'; OVER_UNIX_BUFFERS]);

    let error = expect_send_error(connection, request, peer, async |mut peer| {
        peer.read_head().await;
    })
    .await;

    assert_eq!(error.state, SendState::ResponseLost);
}

#[tokio::test]
async fn failed_request_body_sends_no_final_chunk() {
    let fixture = TcpFixture::new().await;
    let (connection, peer) = fixture.connect().await;
    let body = StreamBody::new(futures_util::stream::iter([
        Ok(Frame::data(Bytes::from_static(b"half"))),
        Err(BoxError::from("the client disconnected")),
    ]));
    let request = Request::post("/upload").body(body.boxed_unsync()).unwrap();
    let mut received = String::new();

    let error = expect_send_error(connection, request, peer, async |mut peer| {
        peer.wait_closed().await;
        received = latin1(&peer.received);
    })
    .await;

    // Two states are acceptable: `NeverWritten` if hyper still buffered the head when the body
    // failed, and `ResponseLost` if it had written the head. So short a head is never written in
    // part.
    assert_ne!(error.state, SendState::HeadIncomplete);
    // The final chunk would make the server take half of the body for all of it.
    assert!(!received.ends_with("0\r\n\r\n"), "{received:?}");
}

const TOO_LARGE: &str = "HTTP/1.1 413 Content Too Large\r\nContent-Length: 3\r\n\r\nbig";

/// Responds with 413 and closes without reading the body.
async fn reject_upload<S: AsyncRead + AsyncWrite + Unpin>(mut peer: Peer<S>) {
    peer.read_head().await;
    peer.write(TOO_LARGE).await;
}

async fn assert_upload_rejected<S: AsyncRead + AsyncWrite + Unpin>(
    connection: Connection,
    peer: Peer<S>,
) {
    let request = post("/upload", vec![b'a'; OVER_TCP_BUFFERS]);

    let (response, ()) =
        with_timeout(async { tokio::join!(connection.send(request), reject_upload(peer)) }).await;

    let response = response.unwrap();
    assert_eq!(response.status(), 413);
    assert_eq!(body_text(response).await, "big");
}

#[tokio::test]
async fn early_response_is_returned_despite_write_error() {
    for idle_reuse in [Duration::ZERO, IDLE_TIMEOUT] {
        let fixture = UnixFixture::with_settings(|settings| settings.idle_reuse = idle_reuse);
        let (connection, peer) = fixture.connect().await;
        assert_upload_rejected(connection, peer).await;
        assert_eq!(idle_count(&fixture.upstream), 0);

        let fixture = TcpFixture::with_settings(|settings| settings.idle_reuse = idle_reuse).await;
        let (connection, peer) = fixture.connect().await;
        assert_upload_rejected(connection, peer).await;
        assert_eq!(idle_count(&fixture.upstream), 0);
    }
}

#[tokio::test]
async fn data_received_before_request_is_not_its_response() {
    let fixture = TcpFixture::new().await;
    let (connection, mut peer) = fixture.connect().await;
    peer.write("HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
        .await;

    let error = expect_payment_error(connection).await;

    assert_eq!(error.state, SendState::NeverWritten);
}

#[tokio::test]
async fn cancelled_send_closes_connection() {
    let fixture = TcpFixture::with_reuse().await;
    let (connection, mut peer) = fixture.connect().await;
    let mut sending = Box::pin(connection.send(post("/pay", "body")));
    tokio::select! {
        _ = &mut sending => panic!("send finished although the server did not respond"),
        _ = peer.read_until("body") => {}
    }

    drop(sending);

    peer.wait_closed().await;
}

type ReceivedPaths = Arc<Mutex<Vec<String>>>;

/// Records and echoes each request's path, then closes without warning after `max_responses`.
async fn serve_then_close(stream: TcpStream, max_responses: usize, received: ReceivedPaths) {
    let mut peer = Peer::new(stream);
    for _ in 0..max_responses {
        // Wait for a whole head. `read_head` would panic if the client closed the connection
        // instead, which is normal here. After this loop, it only takes the head from the buffer.
        while !peer.received.ends_with(HEAD_END.as_bytes()) {
            match peer.stream.read_buf(&mut peer.received).await {
                Ok(0) | Err(_) => return,
                Ok(_) => {}
            }
        }
        let head = peer.read_head().await;
        let path = head.split(' ').nth(1).unwrap().to_owned();
        received.lock().push(path.clone());

        let length = path.len();
        let response = format!("HTTP/1.1 200 OK\r\nContent-Length: {length}\r\n\r\n{path}");
        let written = peer.stream.write_all(response.as_bytes()).await;
        if written.is_err() {
            return;
        }
    }

    // This gives the client a chance to reuse the connection before it sees the close.
    tokio::task::yield_now().await;
}

/// What became of one request to [`serve_then_close`].
#[derive(Clone)]
struct Attempt {
    path: String,
    /// `None` if the request got its response.
    failure: Option<SendState>,
}

async fn attempt(upstream: &Upstream, path: String) -> Attempt {
    let connection = checkout_any(upstream).await.unwrap();
    let failure = match connection.send(get(&path)).await {
        Ok(response) => {
            let echoed = body_text(response).await;
            assert_eq!(echoed, path, "received the response to another request");
            None
        }
        Err(error) => Some(error.state),
    };
    Attempt { path, failure }
}

/// Sends requests from several clients on one new pool.
async fn send_concurrently(settings: &Settings, round: usize) -> Vec<Attempt> {
    let upstream = Arc::new(Upstream::new(settings.clone()));
    pool(&upstream).assume_evidence();

    let mut clients = Vec::new();
    for client in 0..4 {
        let upstream = Arc::clone(&upstream);
        let task = tokio::spawn(async move {
            let mut attempts = Vec::new();
            for request in 0..4 {
                let path = format!("/{round}/{client}/{request}");
                attempts.push(attempt(&upstream, path).await);
            }
            attempts
        });
        clients.push(task);
    }

    let attempts_by_client = with_timeout(try_join_all(clients)).await.unwrap();
    attempts_by_client.concat()
}

/// The server closes each connection without notice after one to four responses, so requests race
/// with those closes. A request that is reported as not sent must never have reached the server,
/// and no request may reach it twice.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn never_written_is_accurate_when_racing_with_close() {
    const MIN_ROUNDS: usize = 75;
    const MAX_ROUNDS: usize = 5000;

    let TcpFixture { listener, upstream } = TcpFixture::with_reuse().await;
    let received = ReceivedPaths::default();
    let server_log = Arc::clone(&received);
    let server = tokio::spawn(async move {
        for max_responses in (1..=4).cycle() {
            let (stream, _) = listener.accept().await.unwrap();
            tokio::spawn(serve_then_close(
                stream,
                max_responses,
                Arc::clone(&server_log),
            ));
        }
    });

    // Once a pool notices an unannounced close, it stops reusing connections for a while, which
    // ends the race. Each round therefore has its own pool. The rounds continue beyond the minimum
    // until a request has failed, which shows that the race has occurred.
    let mut attempts = Vec::new();
    for round in 0.. {
        attempts.extend(send_concurrently(upstream.settings(), round).await);
        let has_failure = attempts.iter().any(|attempt| attempt.failure.is_some());
        if round >= MIN_ROUNDS && has_failure {
            break;
        }
        assert!(
            round < MAX_ROUNDS,
            "no request was sent on a connection that the server was closing"
        );
    }

    let received = received.lock().clone();
    for Attempt { path, failure } in attempts {
        let times_received = received.iter().filter(|other| **other == path).count();
        match failure {
            None => assert_eq!(times_received, 1, "{path}"),
            Some(SendState::NeverWritten | SendState::HeadIncomplete | SendState::Refused) => {
                assert_eq!(times_received, 0, "{path}");
            }
            Some(SendState::ResponseLost) => assert!(times_received <= 1, "{path}"),
        }
    }
    server.abort();
}

/// Forces both results of the race between a request and a close. The server closes after the
/// request has been queued, and before the connection task has run. If that task notices the close
/// first, the request is never written. Otherwise it is written, and its response is lost.
///
/// The server closes only its write side. It goes on reading, so that it sees every byte of the
/// request that is written.
#[test]
fn close_while_request_is_queued_is_never_written_only_if_no_byte_arrives() {
    // A task learns of a close only after the runtime has asked the OS for socket events. With
    // `event_interval(1)`, the runtime does so after every task that it runs. The test can thus
    // control whether that happens before the connection task runs.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .event_interval(1)
        .build()
        .unwrap();

    for (is_noticed_first, expected) in [
        (true, SendState::NeverWritten),
        (false, SendState::ResponseLost),
    ] {
        runtime.block_on(async {
            let fixture = UnixFixture::new();
            let (connection, mut peer) = fixture.connect().await;
            // Let the connection task start and go to sleep, so that no task is waiting to run.
            poll_event_loop().await;

            if is_noticed_first {
                // This empty task only takes the first place in the run queue, ahead of the
                // connection task. After running it, the runtime asks for socket events and learns
                // of the close. Without it, the connection task runs first, and writes the request
                // unaware of the close.
                tokio::spawn(async {});
            }
            let mut sending = Box::pin(connection.send(post("/pay", "body")));
            assert!(
                (&mut sending).now_or_never().is_none(),
                "the request should be queued"
            );

            peer.stream.shutdown().await.unwrap();
            let error = with_timeout(sending).await.unwrap_err();
            peer.wait_closed().await;

            assert_eq!(error.state, expected);
            assert_eq!(peer.received.is_empty(), is_noticed_first);
            assert_eq!(error.request.is_some(), is_noticed_first);
        });
    }
}

#[tokio::test]
async fn failed_first_write_is_never_written() {
    let fixture = UnixFixture::new();
    let (connection, mut peer) = fixture.connect().await;
    // Writes to the server now fail, although the connection looks open.
    rustix::net::shutdown(&peer.stream, rustix::net::Shutdown::Read).unwrap();

    let error = expect_payment_error(connection).await;

    assert_eq!(error.state, SendState::NeverWritten);
    assert_eq!(peer.read_more().await, 0);
}

#[tokio::test]
async fn response_that_arrives_while_first_write_is_blocked_is_rejected() {
    // Fill the socket's buffer, so that the request cannot be written.
    let (socket, server) = UnixStream::pair().unwrap();
    socket.writable().await.unwrap();
    let mut filled = 0;
    while let Ok(written) = socket.try_write(&[0; 4096]) {
        filled += written;
    }

    // A fixture offers no way to fill its socket, so the connection is built here.
    let connection = http1::Http1Connection::handshake(Box::new(socket), &Arc::default())
        .await
        .unwrap();
    let unused_pool = pool(&UnixFixture::new().upstream);
    let checkout = Box::new(Http1Checkout::new(
        connection,
        &unused_pool,
        ConnectionPurpose::Unprotected,
    ));
    let progress = WriteProgress(Arc::clone(checkout.tracker()));
    let mut sending = Box::pin(checkout.send(Box::new(post("/pay", "body"))));
    assert!(
        (&mut sending).now_or_never().is_none(),
        "the request should be queued"
    );
    // Let the connection task take the request and block on the write.
    poll_event_loop().await;

    let mut peer = Peer::new(server);
    peer.write("HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
        .await;

    let error = with_timeout(sending).await.unwrap_err();

    assert_eq!(
        error.to_string(),
        "request never written: the upstream responded before the request was sent"
    );
    assert_eq!(
        progress.is_unwritten().now_or_never(),
        Some(true),
        "the socket must be closed before the request is reported as unsent"
    );
    peer.wait_closed().await;
    assert_eq!(
        peer.received.len(),
        filled,
        "the request must not be written after the error"
    );
}

#[tokio::test]
async fn request_without_room_for_a_framing_header_is_never_written() {
    let fixture = TcpFixture::new().await;
    let (connection, mut peer) = fixture.connect().await;
    let mut request = post("/pay", "body");
    // Fill the header map to its limit, so that `send` cannot add `Content-Length`.
    for index in 0.. {
        let name = HeaderName::try_from(format!("x-{index}")).unwrap();
        let inserted = request.headers_mut().try_insert(name, HeaderValue::from(1));
        if inserted.is_err() {
            break;
        }
    }

    let error = connection.send(request).await.unwrap_err();

    assert_eq!(error.to_string(), "request never written: too many headers");
    assert_eq!(peer.read_more().await, 0);
}
