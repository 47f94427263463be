//! A client connection's socket, with or without TLS, and disconnect detection.
//!
//! One [`Socket`] has two users. hyper reads and writes it through [`Transport`]. Requests see it
//! as a [`Client`], which peeks at it to notice a disconnect while hyper is not reading.

use std::{
    io,
    net::IpAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures_util::{FutureExt, future::BoxFuture};
use oncegate_core::idempotency::identity::caller::CertificateName;
use rustix::net::{RecvFlags, sockopt::set_socket_linger};
use tokio::{
    io::{AsyncRead, AsyncWrite, Interest, ReadBuf, Ready},
    net::{TcpStream, UnixStream},
};
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;

use super::backlog::Backlogs;
use crate::{
    failpoint::{self, Point},
    proxy::request::client::{ClientConnection, ClientState, HalfCloseGrace},
    tls::Identity,
};

/// An accepted client socket.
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

/// How long a client that has closed its write side is assumed to be still reading.
///
/// A FIN can mean either "no more requests" or a full close (RFC 9112 §9.6), and the socket cannot
/// distinguish them. After this long without output, an unprotected request is cancelled. Responses
/// that cannot be replayed get longer: see [`ClientConnection::disconnected_during_response`].
const HALF_CLOSE_GRACE: Duration = Duration::from_secs(2);

/// The client connection that a request arrived on.
pub(super) struct Client {
    pub(super) socket: Arc<Socket>,
    /// The peer's address; `None` on a unix socket.
    pub(super) peer: Option<IpAddr>,
    /// Tracks response data that hyper has accepted but not yet written to the socket.
    pub(super) backlogs: Arc<Backlogs>,
    /// Whether the connection uses TLS.
    is_encrypted: bool,
    /// The identity in the verified client certificate.
    certificate: Option<CertificateName>,
}

impl Client {
    pub(super) fn new(socket: Arc<Socket>, peer: Option<IpAddr>) -> Self {
        Self {
            socket,
            peer,
            backlogs: Arc::default(),
            is_encrypted: false,
            certificate: None,
        }
    }

    /// Records the result of the TLS handshake.
    pub(super) fn with_tls(self, identity: Option<&Identity>) -> Self {
        let certificate = identity.map(|identity| CertificateName(identity.encoded().into()));
        Self {
            is_encrypted: true,
            certificate,
            ..self
        }
    }

    /// Waits for input and returns how many bytes were peeked, or 0 at the end of the stream. With
    /// TLS, input that is short enough to be a `close_notify` alert and is followed by a FIN also
    /// counts as the end, because the alert stays unread while a request is being served.
    async fn peek_len(&self) -> io::Result<usize> {
        let mut buffer = [0_u8; MAX_CLOSE_NOTIFY_BYTES + 1];
        let peeked = self.socket.peek(&mut buffer).await?;
        if !self.is_encrypted || peeked > MAX_CLOSE_NOTIFY_BYTES {
            return Ok(peeked);
        }
        let ready = with_stream!(&*self.socket, |stream| stream
            .ready(Interest::READABLE)
            .await)?;
        Ok(if ready.is_read_closed() { 0 } else { peeked })
    }
}

impl ClientConnection for Client {
    fn peer(&self) -> Option<IpAddr> {
        self.peer
    }

    fn is_encrypted(&self) -> bool {
        self.is_encrypted
    }

    fn certificate(&self) -> Option<&CertificateName> {
        self.certificate.as_ref()
    }

    fn state(&self) -> ClientState {
        match self.peek_len().now_or_never() {
            None | Some(Ok(1..)) => ClientState::Open,
            Some(Ok(0)) => ClientState::Closed,
            Some(Err(_)) => ClientState::Reset,
        }
    }

    fn disconnected(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            loop {
                match self.peek_len().await {
                    Ok(0) => return tokio::time::sleep(HALF_CLOSE_GRACE).await,
                    // Unread upload or pipelined bytes hide a FIN from `peek`, so check again
                    // later.
                    Ok(_) => tokio::time::sleep(HALF_CLOSE_GRACE / 2).await,
                    Err(_) => return,
                }
            }
        })
    }

    fn disconnected_during_response(
        self: Arc<Self>,
        grace: HalfCloseGrace,
        response_timeout: Duration,
    ) -> BoxFuture<'static, ()> {
        let grace = match grace {
            HalfCloseGrace::Short => HALF_CLOSE_GRACE,
            HalfCloseGrace::ResponseTimeout => response_timeout,
        };
        Box::pin(async move {
            loop {
                match self.peek_len().await {
                    Ok(0) => return tokio::time::sleep(grace).await,
                    // Input may stay unread until the response ends, so check the socket's close
                    // flags instead.
                    Ok(_) => match self.socket.readiness().await {
                        // The client has reset the connection.
                        Ok(ready) if ready.is_write_closed() => return,
                        // The unread input may be an upload that the upstream is consuming slowly.
                        Ok(ready) if ready.is_read_closed() => {
                            return tokio::time::sleep(response_timeout).await;
                        }
                        Ok(_) => tokio::time::sleep(HALF_CLOSE_GRACE / 2).await,
                        Err(_) => return,
                    },
                    Err(_) => return,
                }
            }
        })
    }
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
        if let Self::Tcp(stream) = self
            && let Err(error) = set_socket_linger(stream, linger)
        {
            tracing::debug!(%error, "failed to set SO_LINGER on a client connection");
        }
    }

    /// Waits for input and copies it to `buffer` without consuming it.
    async fn peek(&self, buffer: &mut [u8]) -> io::Result<usize> {
        with_stream!(self, |stream| stream
            .async_io(Interest::READABLE, || peek(stream, buffer))
            .await)
    }

    /// Returns the flags that show whether the peer has closed the connection, regardless of unread
    /// input.
    async fn readiness(&self) -> io::Result<Ready> {
        with_stream!(self, |stream| stream
            .ready(Interest::READABLE | Interest::WRITABLE)
            .await)
    }

    /// Returns whether data or an end-of-stream is waiting. Makes a system call only if the socket
    /// is marked readable.
    pub(super) fn has_unread_input(&self) -> bool {
        let mut buffer = [0_u8; 1];
        with_stream!(self, |stream| stream
            .try_io(Interest::READABLE, || peek(stream, &mut buffer))
            .is_ok())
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
}

/// Maximum size of an encrypted `close_notify` record (RFC 8446 §6.1, RFC 5288 §3).
const MAX_CLOSE_NOTIFY_BYTES: usize = 31;

fn peek(socket: impl std::os::fd::AsFd, buffer: &mut [u8]) -> io::Result<usize> {
    let (_, length) = rustix::net::recv(socket, buffer, RecvFlags::PEEK | RecvFlags::DONTWAIT)?;
    Ok(length)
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
            let mut is_short_read = false;
            let read = with_stream!(&*self.0, |stream| {
                stream.try_io(Interest::READABLE, || {
                    let capacity = buf.remaining();
                    // A read that does not fill `buf` has emptied the socket. `WouldBlock` makes
                    // tokio clear its readiness, which saves a system call.
                    is_short_read = (1..capacity).contains(&stream.try_read_buf(buf)?);
                    if is_short_read {
                        Err(io::ErrorKind::WouldBlock.into())
                    } else {
                        Ok(())
                    }
                })
            });
            match read {
                Ok(()) => return Poll::Ready(Ok(())),
                // The read succeeded. The error only made tokio clear the readiness.
                Err(_) if is_short_read => return Poll::Ready(Ok(())),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Poll::Ready(Err(error)),
            }
        }
    }
}

impl SocketIo {
    fn poll_write_with(
        &self,
        cx: &mut Context<'_>,
        mut attempt: impl FnMut(&Socket) -> io::Result<usize>,
    ) -> Poll<io::Result<usize>> {
        loop {
            ready!(with_stream!(&*self.0, |stream| stream.poll_write_ready(cx)))?;
            match attempt(&self.0) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                done => {
                    failpoint::hit(Point::ResponseSent);
                    return Poll::Ready(done);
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
        let result = with_stream!(&*self.0, |stream| rustix::net::shutdown(
            stream,
            rustix::net::Shutdown::Write
        ));
        match result {
            // `NOTCONN` means that the peer closed the connection first.
            Ok(()) | Err(rustix::io::Errno::NOTCONN) => Poll::Ready(Ok(())),
            Err(error) => Poll::Ready(Err(error.into())),
        }
    }
}

/// A client connection, with or without TLS.
pub(super) type Transport = Either<SocketIo, Box<TlsStream<SocketIo>>>;
