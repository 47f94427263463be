//! Tests for write tracking.

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::UnixStream,
};

use super::*;

fn socket_pair() -> (Arc<WriteTracker>, TrackedIo, UnixStream) {
    let (local, remote) = UnixStream::pair().unwrap();
    let (tracker, socket) = WriteTracker::new(Socket::Unix(local));
    tracker.start_request(true);
    (tracker, socket, remote)
}

#[tokio::test]
async fn head_end_is_found_across_split_writes() {
    let head = b"GET / HTTP/1.1\r\nHost: a\r\r\nX: y\n\r\n\r\n";
    for split in 1..head.len() {
        let (tracker, mut socket, _peer) = socket_pair();
        assert_eq!(tracker.send_state(), SendState::NeverWritten);
        socket.write_all(&head[..split]).await.unwrap();
        assert_eq!(tracker.send_state(), SendState::HeadIncomplete, "{split}");
        socket.write_all(&head[split..]).await.unwrap();
        assert_eq!(tracker.send_state(), SendState::ResponseLost, "{split}");
        socket.write_all(b"body").await.unwrap();
        assert_eq!(tracker.send_state(), SendState::ResponseLost, "{split}");
    }
}

#[tokio::test]
async fn vectored_write_is_counted() {
    let (tracker, mut socket, _peer) = socket_pair();
    let written =
        socket.write_vectored(&[IoSlice::new(b"GET / HTTP/1.1\r\n\r"), IoSlice::new(b"\nbody")]).await.unwrap();
    assert_eq!(written, 22);
    assert_eq!(tracker.send_state(), SendState::ResponseLost);
    assert_eq!(tracker.written.load(Ordering::Acquire), 22);
}

#[tokio::test]
async fn counters_reset_for_each_request() {
    let (tracker, mut socket, _peer) = socket_pair();
    socket.write_all(b"\r\n\r\n").await.unwrap();
    tracker.start_request(true);
    assert_eq!(tracker.send_state(), SendState::NeverWritten);
    socket.write_all(b"\r\n").await.unwrap();
    assert_eq!(tracker.send_state(), SendState::HeadIncomplete);
}

#[tokio::test]
async fn request_is_sent_after_body_end_and_flush() {
    let (tracker, mut socket, _peer) = socket_pair();
    tracker.start_request(false);
    socket.write_all(b"\r\n\r\n").await.unwrap();
    socket.flush().await.unwrap();
    assert!(!tracker.is_sent(), "the body has not ended");
    tracker.mark_body_ended();
    assert!(!tracker.is_sent(), "the last bytes have not been flushed");
    socket.write_all(b"end").await.unwrap();
    socket.flush().await.unwrap();
    assert!(tracker.is_sent());
}

#[tokio::test]
async fn early_response_is_readable_after_peer_closes() {
    let (tracker, mut socket, mut peer) = socket_pair();
    socket.write_all(b"POST / HTTP/1.1\r\n").await.unwrap();
    peer.write_all(b"response").await.unwrap();
    drop(peer);
    socket.write_all(b"\r\n").await.unwrap();
    socket.write_all(b"body").await.unwrap();
    socket.flush().await.unwrap();
    assert_eq!(tracker.send_state(), SendState::HeadIncomplete, "discarded bytes should not be counted");
    assert!(!tracker.is_sent());
    let mut response = [0; 8];
    socket.read_exact(&mut response).await.unwrap();
    assert_eq!(&response, b"response");
    // Closing with unread data produces either EOF or a reset.
    assert!(matches!(socket.read(&mut response).await, Ok(0) | Err(_)));
}

#[tokio::test]
async fn first_write_error_is_returned() {
    let (tracker, mut socket, peer) = socket_pair();
    drop(peer);
    let error = socket.write_all(b"POST / HTTP/1.1\r\n").await.unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::BrokenPipe);
    assert_eq!(tracker.send_state(), SendState::NeverWritten);
    assert!(!tracker.is_sent());
}

#[tokio::test]
async fn socket_is_idle_until_peer_writes_or_closes() {
    let (idle, _socket, _peer) = socket_pair();
    assert!(idle.is_open_and_idle());
    let (readable, _socket, mut peer) = socket_pair();
    peer.write_all(b"x").await.unwrap();
    assert!(!readable.is_open_and_idle());
    let (closed, _socket, peer) = socket_pair();
    drop(peer);
    assert!(!closed.is_open_and_idle());
    let (dropped, socket, _peer) = socket_pair();
    drop(socket);
    assert!(!dropped.is_open_and_idle());
}

#[tokio::test]
async fn dropping_tracked_io_closes_socket() {
    let (_tracker, socket, mut peer) = socket_pair();
    drop(socket);
    assert_eq!(peer.read(&mut [0; 8]).await.unwrap(), 0);
}
