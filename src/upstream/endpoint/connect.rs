//! Opens upstream connections: TCP or Unix socket connect, and the TLS handshake.
//!
//! None of these steps sends request bytes (TCP Fast Open and TLS early data are not used), so a
//! failure here proves that the request was not executed.

use std::{io, path::Path, time::Duration};

use futures_util::TryFutureExt;
use rustix::net::sockopt;
use rustls::AlertDescription;
use tokio::{
    net::{TcpStream, UnixStream},
    time::sleep,
};

use super::Endpoint;
use crate::{
    sys::limit_unsent_bytes,
    tls,
    upstream::{ConnectError, Target, http1::connect_making_room, local_ports, socket::Socket},
};

/// Connecting to a Unix socket with a full backlog fails immediately instead of waiting, so it is
/// retried after this delay.
const BACKLOG_RETRY_DELAY: Duration = Duration::from_millis(5);

/// TCP keepalive timing. A request may run for many minutes, and NAT gateways and firewalls drop
/// idle connections.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(30);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// A socket on which no HTTP has been spoken yet.
pub(super) struct Dialed {
    pub(super) socket: Box<dyn Socket>,
    pub(super) negotiated_http2: bool,
}

impl Dialed {
    fn without_tls(socket: impl Socket + 'static) -> Self {
        Self {
            socket: Box::new(socket),
            negotiated_http2: false,
        }
    }
}

/// A connection that the upstream has accepted, before any TLS handshake.
pub(in crate::upstream) enum Transport {
    Tcp(TcpStream),
    Unix(UnixStream),
}

impl Transport {
    /// Makes the TLS handshake, if the URL of `endpoint` asks for one.
    pub(super) async fn secure(
        self,
        endpoint: &Endpoint,
        alpn: &[&[u8]],
    ) -> Result<Dialed, ConnectError> {
        match (self, &endpoint.target) {
            (Self::Tcp(stream), Target::Tls { host, .. }) => {
                // Without the box, a connection without TLS would move this large future too.
                Box::pin(start_tls(stream, host, endpoint.tls.as_ref(), alpn)).await
            }
            (Self::Tcp(stream), Target::Tcp { .. } | Target::Unix(_)) => {
                Ok(Dialed::without_tls(stream))
            }
            (Self::Unix(stream), _) => Ok(Dialed::without_tls(stream)),
        }
    }
}

pub(in crate::upstream) async fn dial(endpoint: &Endpoint) -> Result<Transport, ConnectError> {
    match &endpoint.target {
        Target::Unix(path) => connect_unix(path).await.map(Transport::Unix),
        Target::Tcp { .. } | Target::Tls { .. } => connect_tcp(endpoint).await.map(Transport::Tcp),
    }
}

async fn connect_tcp(endpoint: &Endpoint) -> Result<TcpStream, ConnectError> {
    // Only the endpoint of a Unix socket is created without an address.
    let Some(address) = endpoint.address else {
        let reason = format!("{} has no address", endpoint.target);
        return Err(ConnectError::Resolve(reason));
    };

    let connecting =
        connect_making_room(|| local_ports::connect(address, endpoint.connect_timeout))
            .map_err(ConnectError::from_io);
    let stream = match &endpoint.name {
        Some(name) => {
            name.connect(address, endpoint.connect_timeout, connecting)
                .await?
        }
        None => connecting.await?,
    };
    set_socket_options(&stream);
    Ok(stream)
}

async fn start_tls(
    stream: TcpStream,
    host: &str,
    client: Option<&tls::Client>,
    alpn: &[&[u8]],
) -> Result<Dialed, ConnectError> {
    // Configuration validation always sets `tls` for an https URL.
    let Some(client) = client else {
        let reason = "upstream.tls is not configured".to_owned();
        return Err(ConnectError::Tls(reason));
    };

    let handshake = client.connect(host, stream, alpn);
    let stream = handshake
        .await
        .map_err(|error| ConnectError::Tls(explain_tls_error(&error)))?;

    let (_tcp, session) = stream.get_ref();
    Ok(Dialed {
        negotiated_http2: session.alpn_protocol() == Some(tls::ALPN_H2),
        socket: Box::new(stream),
    })
}

fn explain_tls_error(error: &io::Error) -> String {
    let no_common_version = rustls::Error::AlertReceived(AlertDescription::NoApplicationProtocol);
    if tls::find_tls_error(error) == Some(&no_common_version) {
        return format!(
            "the server does not support the offered HTTP version; set upstream.http to \"2\" if \
             it has only HTTP/2, or else to \"1.1\" ({error})"
        );
    }

    tls::explain_error(error, "upstream.tls").unwrap_or_else(|| error.to_string())
}

async fn connect_unix(path: &Path) -> Result<UnixStream, ConnectError> {
    loop {
        match connect_making_room(|| UnixStream::connect(path)).await {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                sleep(BACKLOG_RETRY_DELAY).await;
            }
            result => return result.map_err(ConnectError::from_io),
        }
    }
}

/// Sets the TCP latency, buffering and keepalive options. Errors are ignored because the connection
/// works without these options.
fn set_socket_options(stream: &TcpStream) {
    let _ = stream.set_nodelay(true);
    limit_unsent_bytes(stream);

    let keepalive = sockopt::set_socket_keepalive(stream, true);
    if keepalive.is_ok() {
        let _ = sockopt::set_tcp_keepidle(stream, KEEPALIVE_IDLE);
        let _ = sockopt::set_tcp_keepintvl(stream, KEEPALIVE_INTERVAL);
    }
}
