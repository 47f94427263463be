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
use rustix::net::{RecvFlags, Shutdown, shutdown, sockopt::set_socket_linger};
use tokio::{
    io::{AsyncRead, AsyncWrite, Interest, ReadBuf, Ready},
    net::{TcpStream, UnixStream},
    time::sleep,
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

/// How often to check for a disconnect while unread input hides it.
const DISCONNECT_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum size of an encrypted `close_notify` record (RFC 8446 §6.1, RFC 5288 §3). It is reached
/// with AES-GCM in TLS 1.2: a header of 5 bytes, a nonce of 8, the alert of 2 and a tag of 16.
const MAX_CLOSE_NOTIFY_BYTES: usize = 31;

/// What a client has sent that hyper has not read yet.
enum Input {
    /// Bytes of an upload or of a pipelined request.
    Data,
    /// The client has closed its write side.
    End,
}

/// The client connection that a request arrived on.
pub(super) struct Client {
    pub(super) socket: Arc<Socket>,
    /// The peer's address, or `None` on a Unix socket.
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
    #[must_use]
    pub(super) fn with_tls(self, identity: Option<&Identity>) -> Self {
        let certificate = identity.map(|identity| CertificateName(identity.encoded().into()));
        Self {
            is_encrypted: true,
            certificate,
            ..self
        }
    }

    /// Waits for input, without consuming it.
    async fn peek_input(&self) -> io::Result<Input> {
        let mut buffer = [0_u8; MAX_CLOSE_NOTIFY_BYTES + 1];
        let peeked = self.socket.peek(&mut buffer).await?;

        // A TLS client sends a `close_notify` alert before its FIN, and the alert stays unread
        // while a request is being served. Input that is short enough to be that alert therefore
        // counts as the end if a FIN follows it.
        if self.is_encrypted && peeked <= MAX_CLOSE_NOTIFY_BYTES {
            let ready = self.socket.ready(Interest::READABLE).await?;
            if ready.is_read_closed() {
                return Ok(Input::End);
            }
        }

        if peeked == 0 {
            Ok(Input::End)
        } else {
            Ok(Input::Data)
        }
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
        match self.peek_input().now_or_never() {
            None | Some(Ok(Input::Data)) => ClientState::Open,
            Some(Ok(Input::End)) => ClientState::Closed,
            Some(Err(_)) => ClientState::Reset,
        }
    }

    fn disconnected(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            loop {
                match self.peek_input().await {
                    // Unread data hides a FIN from `peek`, so check again later.
                    Ok(Input::Data) => sleep(DISCONNECT_POLL_INTERVAL).await,
                    Ok(Input::End) => break,
                    Err(_) => return,
                }
            }
            sleep(HALF_CLOSE_GRACE).await;
        })
    }

    /// Completes at once if the client resets the connection. If it only closes its write side, it
    /// may still be reading, so this completes after a delay. The delay is the one that `grace`
    /// selects, or `response_timeout` if the client's input has not all been read.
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
            let remaining_time = loop {
                match self.peek_input().await {
                    Ok(Input::Data) => {}
                    Ok(Input::End) => break grace,
                    Err(_) => return,
                }

                // The data may stay unread until the response ends, so check the socket's close
                // flags instead.
                let Ok(ready) = self
                    .socket
                    .ready(Interest::READABLE | Interest::WRITABLE)
                    .await
                else {
                    return;
                };
                if ready.is_write_closed() {
                    // The client has reset the connection.
                    return;
                }
                if ready.is_read_closed() {
                    // The unread data may be an upload that the upstream is consuming slowly.
                    break response_timeout;
                }

                sleep(DISCONNECT_POLL_INTERVAL).await;
            };
            sleep(remaining_time).await;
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
        let Self::Tcp(stream) = self else {
            return;
        };
        if let Err(error) = set_socket_linger(stream, linger) {
            tracing::debug!(%error, "failed to set SO_LINGER on a client connection");
        }
    }

    /// Waits for input and copies it to `buffer` without consuming it.
    async fn peek(&self, buffer: &mut [u8]) -> io::Result<usize> {
        with_stream!(self, |stream| {
            let try_peek = || peek(stream, buffer);
            stream.async_io(Interest::READABLE, try_peek).await
        })
    }

    /// Waits until the socket is ready for `interest`. The result also shows whether the peer has
    /// closed the connection, regardless of unread input.
    async fn ready(&self, interest: Interest) -> io::Result<Ready> {
        with_stream!(self, |stream| stream.ready(interest).await)
    }

    /// Returns whether data or an end-of-stream is waiting. Makes a system call only if the socket
    /// is marked readable.
    pub(super) fn has_unread_input(&self) -> bool {
        let mut buffer = [0_u8; 1];
        let peeked = with_stream!(self, |stream| {
            stream.try_io(Interest::READABLE, || peek(stream, &mut buffer))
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
        if peeked == 0 {
            return Ok(None);
        }
        Ok(Some(buffer[0]))
    }

    /// Reads available input into `buf`. Fails with `WouldBlock` if there is none.
    fn try_read(&self, buf: &mut ReadBuf<'_>) -> io::Result<()> {
        let capacity = buf.remaining();
        let mut is_short_read = false;
        let result = with_stream!(self, |stream| {
            stream.try_io(Interest::READABLE, || {
                let length = stream.try_read_buf(buf)?;

                // A read that does not fill `buf` has emptied the socket. tokio does not know that,
                // and would learn it only from another system call that finds nothing. Returning
                // `WouldBlock` tells it now. The data is already in `buf`.
                is_short_read = 0 < length && length < capacity;
                if is_short_read {
                    return Err(io::ErrorKind::WouldBlock.into());
                }
                Ok(())
            })
        });

        // After a short read, the error was meant only for tokio.
        if is_short_read { Ok(()) } else { result }
    }
}

/// Copies available input to `buffer` without consuming it or waiting, and returns its length.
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
                    // Crash tests can kill the process here. In normal builds, this does nothing.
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
