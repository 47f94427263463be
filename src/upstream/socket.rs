//! A TCP, Unix or TLS socket connected to the upstream.

use std::{fmt, os::fd::AsFd};

use rustix::{
    io::Errno,
    net::{RecvFlags, recv},
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpStream, UnixStream},
};
use tokio_rustls::{client::TlsStream, rustls::ClientConnection};

use crate::BoxError;

/// A connected socket.
pub(super) trait Socket: AsyncRead + AsyncWrite + fmt::Debug + Send + Unpin {
    /// Returns whether the socket is open and has no unread data. Uses a system call because the
    /// event loop's readiness state may be stale.
    fn is_open_and_idle(&mut self) -> bool;
}

impl Socket for TcpStream {
    fn is_open_and_idle(&mut self) -> bool {
        would_block(self)
    }
}

impl Socket for UnixStream {
    fn is_open_and_idle(&mut self) -> bool {
        would_block(self)
    }
}

/// Returns whether a read would have to wait, so that neither data nor a close has arrived.
fn would_block(socket: impl AsFd) -> bool {
    let peeked = recv(socket, &mut [0], RecvFlags::PEEK | RecvFlags::DONTWAIT);
    peeked == Err(Errno::AGAIN)
}

impl Socket for TlsStream<TcpStream> {
    /// Processes pending TLS records and checks for plaintext or a close. Peeking is not enough,
    /// because records such as session tickets can arrive on an idle connection.
    fn is_open_and_idle(&mut self) -> bool {
        let (tcp, session) = self.get_mut();
        let mut buffer = [0; 4096];

        loop {
            let Ok(state) = session.process_new_packets() else {
                return false;
            };
            if state.plaintext_bytes_to_read() > 0 || state.peer_has_closed() {
                return false;
            }

            let length = match recv(&*tcp, &mut buffer, RecvFlags::DONTWAIT) {
                Err(Errno::AGAIN) => return true,
                // The socket has failed, or the peer has closed it.
                Err(_) | Ok((_, 0)) => return false,
                Ok((_, length)) => length,
            };

            let processed = process_records(session, &buffer[..length]);
            if processed.is_err() {
                return false;
            }
        }
    }
}

fn process_records(session: &mut ClientConnection, mut received: &[u8]) -> Result<(), BoxError> {
    while !received.is_empty() {
        session.read_tls(&mut received)?;
        session.process_new_packets()?;
    }
    Ok(())
}
