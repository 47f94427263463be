//! Performs the TLS handshake with a new client, if configured, and detects the HTTP version.

use std::{io, sync::Arc};

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};

use super::{
    client::Client,
    lingering_close,
    socket::{Socket, SocketIo, Transport},
};
use crate::tls::{self, server::Accepted};

/// The first bytes that an HTTP/2 client sends (RFC 9113 §3.4).
const H2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// A connection whose transport and HTTP version are known.
pub(super) struct Negotiated {
    /// The first bytes of the client's HTTP data, which have already been read from `io`.
    pub(super) sniffed: Bytes,
    pub(super) is_h2: bool,
    pub(super) io: Transport,
    pub(super) client: Client,
}

/// Returns `None` if the handshake or the first read fails.
pub(super) async fn negotiate(
    tls: Option<&tls::server::Server>,
    socket: Arc<Socket>,
    client: Client,
) -> Option<Negotiated> {
    match tls {
        Some(tls) => negotiate_tls(tls, socket, client).await,
        None => negotiate_plaintext(socket, client).await,
    }
}

/// Without TLS, a client chooses HTTP/2 by starting with its preface.
async fn negotiate_plaintext(socket: Arc<Socket>, client: Client) -> Option<Negotiated> {
    let mut io = SocketIo(socket);
    let sniffed = sniff(&mut io).await.ok()?;
    Some(Negotiated {
        is_h2: sniffed == H2_PREFACE,
        sniffed,
        io: Transport::Left(io),
        client,
    })
}

/// With TLS, the handshake chooses the HTTP version through ALPN (RFC 7301).
async fn negotiate_tls(
    tls: &tls::server::Server,
    socket: Arc<Socket>,
    client: Client,
) -> Option<Negotiated> {
    let Ok(Some(first_byte)) = socket.peek_first_byte().await else {
        return None;
    };
    // An HTTP request starts with a method name, and a TLS handshake with the byte 0x16.
    if first_byte.is_ascii_uppercase() {
        reject_plaintext(socket).await;
        return None;
    }

    let Accepted {
        mut stream,
        is_h2,
        identity,
    } = match tls.accept(SocketIo(socket)).await {
        Ok(accepted) => accepted,
        Err(error) => {
            tracing::debug!(
                %error,
                peer = client.peer.map(tracing::field::display),
                "TLS handshake with a client failed"
            );
            return None;
        }
    };

    // ALPN has already chosen the version, so the bytes are not inspected here. They are still
    // read, so that the caller's timeout on the negotiation covers the wait for the client's first
    // data, as it does on a plaintext connection.
    let sniffed = sniff(&mut stream).await.ok()?;
    Some(Negotiated {
        sniffed,
        is_h2,
        io: Transport::Right(stream),
        client: client.with_tls(identity),
    })
}

/// Sends a plaintext 400 to a client that used HTTP on the HTTPS port.
async fn reject_plaintext(socket: Arc<Socket>) {
    const RESPONSE: &[u8] = b"HTTP/1.1 400 Bad Request\r\n\
        Content-Type: text/plain\r\n\
        Content-Length: 33\r\n\
        Connection: close\r\n\
        \r\n\
        This port speaks HTTPS, not HTTP\n";

    let mut io = SocketIo(socket);
    let written = io.write_all(RESPONSE).await;
    if written.is_ok() {
        lingering_close::close(io).await;
    }
}

/// Reads enough bytes to distinguish the HTTP/2 preface from an HTTP/1 request line.
async fn sniff(io: &mut (impl AsyncRead + Unpin)) -> io::Result<Bytes> {
    let mut sniffed = BytesMut::with_capacity(H2_PREFACE.len());
    while H2_PREFACE.starts_with(&sniffed) && sniffed.len() < H2_PREFACE.len() {
        let missing = H2_PREFACE.len() - sniffed.len();
        let read = io.take(missing as u64).read_buf(&mut sniffed).await?;
        if read == 0 {
            break;
        }
    }
    Ok(sniffed.freeze())
}
