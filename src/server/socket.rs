//! The TCP or Unix socket of a client connection.

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use rustix::net::{RecvFlags, Shutdown, shutdown, sockopt::set_socket_linger};
use tokio::{
    io::{AsyncRead, AsyncWrite, Interest, ReadBuf, Ready},
    net::{TcpStream, UnixStream},
};
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;

use crate::failpoint::{self, Point};

#[derive(Debug)]
pub(super) enum Socket {
    Tcp(TcpStream),
    Unix(UnixStream),
}

/// Evaluates an expression on either kind of stream. The two types have the same methods but no
/// common trait.
macro_rules! with_stream {
    ($socket:expr, |$stream:ident| $body:expr) => {
        match $socket {
            Socket::Tcp($stream) => $body,
            Socket::Unix($stream) => $body,
        }
    };
}

/// Copies available input to `buffer` without consuming it or waiting, and returns its length.
fn try_peek(socket: impl std::os::fd::AsFd, buffer: &mut [u8]) -> io::Result<usize> {
    let (_, length) = rustix::net::recv(socket, buffer, RecvFlags::PEEK | RecvFlags::DONTWAIT)?;
    Ok(length)
}

impl Socket {
    /// Registers the socket with the calling thread's runtime.
    pub(super) fn move_to_current_runtime(self) -> io::Result<Self> {
        match self {
            Self::Tcp(stream) => TcpStream::from_std(stream.into_std()?).map(Self::Tcp),
            Self::Unix(stream) => UnixStream::from_std(stream.into_std()?).map(Self::Unix),
        }
    }

    /// Makes closing the socket send a TCP reset, even if the process crashes. Has no effect on
    /// Unix sockets.
    pub(super) fn reset_on_close(&self) {
        self.set_linger(Some(Duration::ZERO));
    }

    /// Undoes [`Self::reset_on_close`].
    pub(super) fn close_normally(&self) {
        self.set_linger(None);
    }

    fn set_linger(&self, linger: Option<Duration>) {
        let Self::Tcp(stream) = self else {
            return;
        };
        if let Err(error) = set_socket_linger(stream, linger) {
            tracing::debug!(%error, "failed to set SO_LINGER on a client connection");
        }
    }

    /// Waits for input and copies it to `buffer` without consuming it.
    pub(super) async fn peek(&self, buffer: &mut [u8]) -> io::Result<usize> {
        with_stream!(self, |stream| {
            let attempt = || try_peek(stream, buffer);
            stream.async_io(Interest::READABLE, attempt).await
        })
    }

    /// Waits until the socket is ready for `interest`. The result also shows whether the peer has
    /// closed the connection, regardless of unread input.
    pub(super) async fn ready(&self, interest: Interest) -> io::Result<Ready> {
        with_stream!(self, |stream| stream.ready(interest).await)
    }

    /// Returns whether data or an end-of-stream is waiting. Makes a system call only if the socket
    /// is marked readable.
    pub(super) fn has_unread_input(&self) -> bool {
        let mut buffer = [0_u8; 1];
        let peeked = with_stream!(self, |stream| {
            stream.try_io(Interest::READABLE, || try_peek(stream, &mut buffer))
        });
        peeked.is_ok()
    }

    /// Waits for data or the end of the stream.
    pub(super) async fn readable(&self) -> io::Result<()> {
        with_stream!(self, |stream| stream.readable().await)
    }

    /// Returns the first byte without consuming it, or `None` at the end of the stream.
    pub(super) async fn peek_first_byte(&self) -> io::Result<Option<u8>> {
        let mut buffer = [0_u8; 1];
        let peeked = self.peek(&mut buffer).await?;
        Ok((peeked > 0).then_some(buffer[0]))
    }

    /// Reads available input into `buf`. Fails with `WouldBlock` if there is none.
    ///
    /// A *short* read, which returns data but does not fill `buf`, has emptied the socket. It
    /// clears tokio's "readable" flag, which saves a further system call that would find nothing.
    fn try_read(&self, buf: &mut ReadBuf<'_>) -> io::Result<()> {
        let capacity = buf.remaining();
        let mut is_short_read = false;

        // `try_io` clears the flag if its closure returns `WouldBlock`.
        let result = with_stream!(self, |stream| {
            stream.try_io(Interest::READABLE, || {
                let length = stream.try_read_buf(buf)?;
                is_short_read = 0 < length && length < capacity;
                if is_short_read {
                    return Err(io::ErrorKind::WouldBlock.into());
                }
                Ok(())
            })
        });

        if is_short_read {
            // The data is in `buf`, and the error served only to clear the flag.
            return Ok(());
        }
        result
    }
}

/// Implements async I/O on a shared [`Socket`]. Only the connection task reads and writes; requests
/// only peek.
#[derive(Debug)]
pub(super) struct SocketIo(pub(super) Arc<Socket>);

impl AsyncRead for SocketIo {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            ready!(with_stream!(&*self.0, |stream| stream.poll_read_ready(cx)))?;
            match self.0.try_read(buf) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                result => return Poll::Ready(result),
            }
        }
    }
}

impl SocketIo {
    /// Waits until the socket is writable and calls `write`, again if that would block.
    fn poll_write_with(
        &self,
        cx: &mut Context<'_>,
        mut write: impl FnMut(&Socket) -> io::Result<usize>,
    ) -> Poll<io::Result<usize>> {
        loop {
            ready!(with_stream!(&*self.0, |stream| stream.poll_write_ready(cx)))?;
            match write(&self.0) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                result => {
                    failpoint::hit(Point::ResponseSent);
                    return Poll::Ready(result);
                }
            }
        }
    }
}

impl AsyncWrite for SocketIo {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_with(cx, |socket| {
            with_stream!(socket, |stream| stream.try_write(buf))
        })
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_with(cx, |socket| {
            with_stream!(socket, |stream| stream.try_write_vectored(bufs))
        })
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = with_stream!(&*self.0, |stream| shutdown(stream, Shutdown::Write));
        match result {
            // `NOTCONN` means that the peer closed the connection first.
            Ok(()) | Err(rustix::io::Errno::NOTCONN) => Poll::Ready(Ok(())),
            Err(error) => Poll::Ready(Err(error.into())),
        }
    }
}

/// A client connection, with or without TLS.
pub(super) type Transport = Either<SocketIo, Box<TlsStream<SocketIo>>>;
