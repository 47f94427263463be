//! Tests for the time limits of a lingering close.

use tokio::{
    io::{DuplexStream, duplex},
    time::Instant,
};

use super::*;

async fn time_to_close(io: DuplexStream, drained: &CancellationToken) -> Duration {
    let started = Instant::now();
    close_with_shutdown(io, drained).await;
    started.elapsed()
}

/// Sends single bytes, within the read timeout, until the connection closes.
async fn send_slowly(mut client: DuplexStream) {
    while client.write_all(b"x").await.is_ok() {
        sleep(READ_TIMEOUT / 2).await;
    }
}

#[tokio::test(start_paused = true)]
async fn close_duration_depends_on_client_activity() {
    let drained = CancellationToken::new();
    let (_silent, io) = duplex(64);
    assert_eq!(time_to_close(io, &drained).await, READ_TIMEOUT);
    let (client, io) = duplex(64);
    tokio::spawn(send_slowly(client));
    assert_eq!(time_to_close(io, &drained).await, MAX_DURATION);
    let (client, io) = duplex(64);
    drop(client);
    assert_eq!(time_to_close(io, &drained).await, Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn shutdown_shortens_close() {
    let drained = CancellationToken::new();
    drained.cancel();
    let (client, io) = duplex(64);
    tokio::spawn(send_slowly(client));
    assert_eq!(time_to_close(io, &drained).await, SHUTDOWN_TIMEOUT);
}
