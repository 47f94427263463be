//! The time limits of connections that are left for gunicorn's ASGI worker to close.

use tokio::time::{Instant, pause};

use super::*;

#[tokio::test]
async fn connection_that_was_not_asked_to_close_has_a_shorter_time_limit() {
    let fixture = TcpFixture::new().await;
    // Before version 27, gunicorn does not announce a close that the request has asked for.
    let reply = "HTTP/1.1 200 OK\r\nServer: gunicorn/asgi\r\nContent-Length: 2\r\n\r\nok";

    let started = Instant::now();
    let mut peers = Vec::new();
    for _ in 0..2 {
        let (connection, mut peer) = fixture.connect().await;
        let response = exchange(connection, get("/"), &mut peer, reply).await;
        assert_eq!(body_text(response).await, "ok");
        peers.push(peer);
    }

    pause();
    for (peer, minutes) in peers.iter_mut().zip([1, 15]) {
        assert_eq!(peer.stream.read(&mut [0]).await.unwrap(), 0);
        assert_eq!(started.elapsed().as_secs() / 60, minutes);
    }
}
