//! Closes a connection in stages (RFC 9112 §9.6).
//!
//! Closing a socket while the client is still sending causes a TCP reset, which can destroy a
//! response that the client has not read yet.

use std::{
    future::poll_fn,
    io,
    mem::MaybeUninit,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf},
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

/// Total time allowed for a client that keeps sending.
const MAX_DURATION: Duration = Duration::from_secs(10);

/// Time allowed for a client that neither sends nor closes.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// Time allowed once shutdown has drained all requests.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum amount of input to discard.
const MAX_BYTES: usize = 256 << 20;

const READ_BUFFER_BYTES: usize = 64 << 10;

/// Shuts down the write side, then discards input until the client closes or a limit is reached.
pub(super) async fn close(mut io: impl AsyncRead + AsyncWrite + Unpin) {
    let Ok(()) = io.shutdown().await else {
        return;
    };
    let _ = timeout(MAX_DURATION, discard_input(&mut io)).await;
}

/// Like [`close`], but stops [`SHUTDOWN_TIMEOUT`] after `drained` is cancelled.
pub(super) async fn close_with_shutdown(
    io: impl AsyncRead + AsyncWrite + Unpin,
    drained: &CancellationToken,
) {
    let shutdown_deadline = async {
        drained.cancelled().await;
        sleep(SHUTDOWN_TIMEOUT).await;
    };
    tokio::select! {
        () = close(io) => {}
        () = shutdown_deadline => {}
    }
}

/// Discards up to [`MAX_BYTES`] of input. Stops if the client closes, fails or stays silent.
async fn discard_input(io: &mut (impl AsyncRead + Unpin)) {
    let mut remaining = MAX_BYTES;
    while remaining > 0 {
        let discarding = poll_fn(|cx| poll_discard(io, cx));
        let Ok(Ok(length)) = timeout(READ_TIMEOUT, discarding).await else {
            return;
        };
        if length == 0 {
            return;
        }
        remaining = remaining.saturating_sub(length);
    }
}

/// Reads and discards one chunk. The buffer is on the stack so that waiting connections do not each
/// hold one.
fn poll_discard(
    io: &mut (impl AsyncRead + Unpin),
    cx: &mut Context<'_>,
) -> Poll<io::Result<usize>> {
    let mut storage = [MaybeUninit::uninit(); READ_BUFFER_BYTES];
    let mut buffer = ReadBuf::uninit(&mut storage);
    ready!(Pin::new(io).poll_read(cx, &mut buffer))?;
    Poll::Ready(Ok(buffer.filled().len()))
}

#[cfg(test)]
mod tests {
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
}
