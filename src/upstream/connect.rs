//! Opens upstream connections: TCP or Unix socket connect, and the TLS and HTTP/1.1 handshakes.
//!
//! None of these steps sends request bytes (TCP Fast Open and TLS early data are not used), so a failure here proves
//! that the request was not executed.

use std::{io, path::Path, sync::Arc, time::Duration};

use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use tokio::{
    net::{TcpStream, UnixStream},
    time::sleep,
};

use super::{
    ConnectError, Endpoint, Settings, Target,
    http1::{Http1Connection, Uploads, tracked_io::WriteTracker},
    socket::{Socket, limit_unsent_bytes},
};
use crate::tls;

/// Maximum number of response headers. Higher than hyper's default of 100, because exceeding it loses the response to a
/// request that has already executed.
const MAX_HEADERS: usize = 500;

/// Size limit of hyper's buffer in bytes. It limits the size of the response headers.
const MAX_BUFFER: usize = 512 * 1024;

/// Connecting to a Unix socket with a full backlog fails immediately instead of waiting, so it is retried after this
/// delay.
const BACKLOG_RETRY_DELAY: Duration = Duration::from_millis(5);

/// TCP keepalive timing. A request may run for many minutes, and NAT gateways and firewalls drop idle connections.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(30);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// Connects to `endpoint`. For a TLS target, also performs the handshake, offering the `alpn` protocols. Returns
/// the socket, and whether HTTP/2 was negotiated.
pub(super) async fn dial(
    endpoint: &Endpoint,
    settings: &Settings,
    alpn: &[&[u8]],
) -> Result<(Box<dyn Socket>, bool), ConnectError> {
    let stream = match (&endpoint.target, endpoint.address) {
        (Target::Unix(path), _) => return Ok((Box::new(connect_unix(path).await?), false)),
        // A TCP or TLS endpoint always has an address, so the `Option` becomes a slice of one element.
        (_, address) => TcpStream::connect(address.as_slice()).await.map_err(ConnectError::Connect)?,
    };
    set_socket_options(&stream);
    let Target::Tls { host, .. } = &endpoint.target else { return Ok((Box::new(stream), false)) };
    // Configuration validation always sets `tls` for an https URL.
    let Some(client) = &settings.tls else {
        return Err(ConnectError::Tls("upstream.tls is not configured".to_owned()));
    };
    let stream = client.connect(host, stream, alpn).await.map_err(|error| {
        ConnectError::Tls(tls::explain_error(&error, "upstream.tls").unwrap_or_else(|| error.to_string()))
    })?;
    let negotiated_http2 = stream.get_ref().1.alpn_protocol() == Some(tls::ALPN_H2);
    Ok((Box::new(stream), negotiated_http2))
}

/// Starts an HTTP/1.1 client on `socket` and spawns the task that drives it. `uploads` tracks the request bodies that
/// are still being sent after the upstream has responded.
pub(super) async fn handshake_http1(
    socket: Box<dyn Socket>,
    uploads: &Arc<Uploads>,
) -> Result<Http1Connection, ConnectError> {
    let (tracker, tracked_io) = WriteTracker::new(socket);
    let (sender, connection) = http1::Builder::new()
        .preserve_header_case(true)
        // Use Title-Case for header names whose original case is unknown, such as those from HTTP/2 clients. Some old
        // APIs match `Content-Type` case-sensitively.
        .title_case_headers(true)
        // A gateway may replace a line fold with a space (RFC 9112 §5.2). Refusing it would lose the response.
        .allow_obsolete_multiline_headers_in_responses(true)
        .max_headers(MAX_HEADERS)
        .max_buf_size(MAX_BUFFER)
        .handshake(TokioIo::new(tracked_io))
        .await
        .map_err(ConnectError::Handshake)?;
    let task = tokio::spawn(async move {
        if let Err(error) = connection.with_upgrades().await {
            tracing::debug!(%error, "upstream HTTP/1.1 connection failed");
        }
    });
    Ok(Http1Connection::new(sender, task, tracker, Arc::clone(uploads)))
}

async fn connect_unix(path: &Path) -> Result<UnixStream, ConnectError> {
    loop {
        match UnixStream::connect(path).await {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => sleep(BACKLOG_RETRY_DELAY).await,
            result => return result.map_err(ConnectError::Connect),
        }
    }
}

/// Sets the TCP latency, buffering and keepalive options. Errors are ignored because the connection works without these
/// options.
fn set_socket_options(stream: &TcpStream) {
    let _ = stream.set_nodelay(true);
    limit_unsent_bytes(stream);
    if rustix::net::sockopt::set_socket_keepalive(stream, true).is_ok() {
        let _ = rustix::net::sockopt::set_tcp_keepidle(stream, KEEPALIVE_IDLE);
        let _ = rustix::net::sockopt::set_tcp_keepintvl(stream, KEEPALIVE_INTERVAL);
    }
}
