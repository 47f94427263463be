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

#[cfg(test)]
mod tests {
    use test_support::{
        client::HOST,
        tls::{TestCa, TlsClient},
    };
    use tokio::{io::AsyncWriteExt, net::TcpListener, task::yield_now};
    use tokio_rustls::{TlsAcceptor, TlsConnector, server};

    use super::*;
    use crate::upstream::tests::with_timeout;

    async fn idle_tls_connection() -> (TlsStream<TcpStream>, server::TlsStream<TcpStream>) {
        let ca = TestCa::new();
        ca.issue("api", HOST);
        let acceptor = TlsAcceptor::from(ca.server_config("api", &[], false));
        let (config, name) = TlsClient::trusting(&ca).into_parts();

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let client = TcpStream::connect(address).await.unwrap();
        let (server, _) = listener.accept().await.unwrap();

        let connecting = TlsConnector::from(config).connect(name, client);
        let (mut client, server) = tokio::try_join!(connecting, acceptor.accept(server)).unwrap();
        assert!(client.is_open_and_idle());
        (client, server)
    }

    async fn wait_until_unusable(mut socket: impl Socket) {
        with_timeout(async {
            while socket.is_open_and_idle() {
                yield_now().await;
            }
        })
        .await;
    }

    /// The data would be taken for the response to the next request.
    #[tokio::test]
    async fn tls_connection_with_unread_data_is_not_idle() {
        let (client, mut server) = idle_tls_connection().await;

        server.write_all(b"HTTP/1.1 200 OK").await.unwrap();
        server.flush().await.unwrap();

        wait_until_unusable(client).await;
    }

    #[tokio::test]
    async fn tls_connection_is_closed_as_soon_as_the_server_announces_that() {
        let (client, mut server) = idle_tls_connection().await;

        let (_, session) = server.get_mut();
        session.send_close_notify();
        server.flush().await.unwrap();

        wait_until_unusable(client).await;
    }
}
