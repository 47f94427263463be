//! A TCP, Unix or TLS socket connected to the upstream, and a TCP option that the client listener also sets.

use std::{
    io,
    os::fd::AsFd,
    pin::Pin,
    task::{Context, Poll},
};

use rustix::net::RecvFlags;
use socket2::SockRef;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::{TcpStream, UnixStream},
};
use tokio_rustls::client::TlsStream;

/// Sets `TCP_NOTSENT_LOWAT` so that write progress reflects how fast the peer reads.
///
/// By default the kernel buffers megabytes and reports the socket writable only after much of that has drained, so a
/// slow but steady reader can appear stalled for minutes. Accepted connections inherit the option from their listener.
/// Errors are ignored.
pub(crate) fn limit_unsent_bytes(tcp: &impl AsFd) {
    const MAX_UNSENT_BYTES: u32 = 128 << 10;
    let _ = SockRef::from(tcp).set_tcp_notsent_lowat(MAX_UNSENT_BYTES);
}

/// A connected socket.
#[derive(Debug)]
pub(super) enum Socket {
    Tcp(TcpStream),
    Unix(UnixStream),
    Tls(Box<TlsStream<TcpStream>>),
}

impl Socket {
    /// Returns whether the socket is open and has no unread data. Uses a system call because the event loop's readiness
    /// state may be stale.
    pub(super) fn is_open_and_idle(&mut self) -> bool {
        let mut byte = [0];
        let flags = RecvFlags::PEEK | RecvFlags::DONTWAIT;
        let peeked = match self {
            Self::Tcp(stream) => rustix::net::recv(stream, &mut byte, flags),
            Self::Unix(stream) => rustix::net::recv(stream, &mut byte, flags),
            Self::Tls(stream) => return tls_is_open_and_idle(stream),
        };
        matches!(peeked, Err(rustix::io::Errno::AGAIN))
    }
}

/// Processes pending TLS records and checks for plaintext or a close. Peeking is not enough, because records such as
/// session tickets can arrive on an idle connection.
fn tls_is_open_and_idle(stream: &mut TlsStream<TcpStream>) -> bool {
    let (tcp, session) = stream.get_mut();
    let mut buffer = [0; 4096];
    loop {
        match session.process_new_packets() {
            Ok(state) if state.plaintext_bytes_to_read() == 0 && !state.peer_has_closed() => {}
            Ok(_) | Err(_) => return false,
        }
        let received = match rustix::net::recv(&*tcp, &mut buffer, RecvFlags::DONTWAIT) {
            Ok((_, received @ 1..)) => received,
            Ok(_) => return false,
            Err(error) => return error == rustix::io::Errno::AGAIN,
        };
        let mut remaining = &buffer[..received];
        while !remaining.is_empty() {
            if session.read_tls(&mut remaining).is_err() || session.process_new_packets().is_err() {
                return false;
            }
        }
    }
}

/// Forwards a method call to the wrapped stream.
macro_rules! delegate {
    ($socket:ident.$method:ident($($argument:expr),*)) => {
        match &mut *$socket {
            Socket::Tcp(stream) => Pin::new(stream).$method($($argument),*),
            Socket::Unix(stream) => Pin::new(stream).$method($($argument),*),
            Socket::Tls(stream) => Pin::new(stream).$method($($argument),*),
        }
    };
}

impl AsyncRead for Socket {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        delegate!(self.poll_read(cx, buf))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        delegate!(self.poll_write(cx, buf))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        delegate!(self.poll_write_vectored(cx, bufs))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        delegate!(self.poll_flush(cx))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        delegate!(self.poll_shutdown(cx))
    }
}
