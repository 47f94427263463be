//! Opens upstream connections: TCP or Unix socket connect, and the TLS handshake.
//!
//! None of these steps sends request bytes (TCP Fast Open and TLS early data are not used), so a
//! failure here proves that the request was not executed.

use std::{io, path::Path, time::Duration};

use tokio::{
    net::{TcpStream, UnixStream},
    time::sleep,
};

use super::{
    ConnectError, Endpoint, Settings, Target, local_ports,
    socket::{Socket, limit_unsent_bytes},
};
use crate::tls;

/// Connecting to a Unix socket with a full backlog fails immediately instead of waiting, so it is
/// retried after this delay.
const BACKLOG_RETRY_DELAY: Duration = Duration::from_millis(5);

/// TCP keepalive timing. A request may run for many minutes, and NAT gateways and firewalls drop
/// idle connections.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(30);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// Connects to `endpoint`. For a TLS target, also performs the handshake, offering the `alpn`
/// protocols. Returns the socket, and whether HTTP/2 was negotiated.
pub(super) async fn dial(
    endpoint: &Endpoint,
    settings: &Settings,
    alpn: &[&[u8]],
) -> Result<(Box<dyn Socket>, bool), ConnectError> {
    let stream = match (&endpoint.target, endpoint.address) {
        (Target::Unix(path), _) => return Ok((Box::new(connect_unix(path).await?), false)),
        (Target::Tcp { .. } | Target::Tls { .. }, Some(address)) => local_ports::connect(address)
            .await
            .map_err(ConnectError::Connect)?,
        // Only the endpoint of a Unix socket is created without an address.
        (target, None) => return Err(ConnectError::Resolve(format!("{target} has no address"))),
    };
    set_socket_options(&stream);

    let Target::Tls { host, .. } = &endpoint.target else {
        return Ok((Box::new(stream), false));
    };
    // Configuration validation always sets `tls` for an https URL.
    let Some(client) = &settings.tls else {
        return Err(ConnectError::Tls(
            "upstream.tls is not configured".to_owned(),
        ));
    };

    let stream = client.connect(host, stream, alpn).await.map_err(|error| {
        ConnectError::Tls(
            tls::explain_error(&error, "upstream.tls").unwrap_or_else(|| error.to_string()),
        )
    })?;
    let negotiated_http2 = stream.get_ref().1.alpn_protocol() == Some(tls::ALPN_H2);
    Ok((Box::new(stream), negotiated_http2))
}

async fn connect_unix(path: &Path) -> Result<UnixStream, ConnectError> {
    loop {
        match UnixStream::connect(path).await {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                sleep(BACKLOG_RETRY_DELAY).await
            }
            result => return result.map_err(ConnectError::Connect),
        }
    }
}

/// Sets the TCP latency, buffering and keepalive options. Errors are ignored because the connection
/// works without these options.
fn set_socket_options(stream: &TcpStream) {
    let _ = stream.set_nodelay(true);
    limit_unsent_bytes(stream);
    if rustix::net::sockopt::set_socket_keepalive(stream, true).is_ok() {
        let _ = rustix::net::sockopt::set_tcp_keepidle(stream, KEEPALIVE_IDLE);
        let _ = rustix::net::sockopt::set_tcp_keepintvl(stream, KEEPALIVE_INTERVAL);
    }
}
