//! Sends a single HTTP request to the admin API, with time and size limits.

use std::{net::IpAddr, time::Duration};

use bytes::Bytes;
use http::{Request, StatusCode, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper_util::rt::TokioIo;
use tokio::{net::TcpStream, time::timeout};

/// The default value of `admin.listen`.
pub(super) const DEFAULT_ADDRESS: &str = "127.0.0.1:9180";

#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    /// Applies separately to connecting and to receiving the response.
    pub(super) timeout: Duration,
    pub(super) max_body_bytes: usize,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum RequestError {
    /// The connection could not be established.
    Connect(String),
    /// The response was missing, malformed, too large or too slow.
    Response(String),
}

/// Validates the `HOST:PORT` value of `--admin`.
pub(super) fn parse_address(text: &str) -> Result<String, String> {
    match text.rsplit_once(':') {
        Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok() => Ok(text.to_owned()),
        Some(_) | None => Err("expected HOST:PORT, such as 127.0.0.1:9180".to_owned()),
    }
}

/// Converts a listen address to one that a client can connect to, replacing a wildcard IP with loopback.
pub(super) fn connect_address(address: &str) -> String {
    let Some((host, port)) = address.rsplit_once(':') else { return address.to_owned() };
    let bare = host.trim_start_matches('[').trim_end_matches(']');
    match bare.parse::<IpAddr>() {
        Ok(IpAddr::V4(ip)) if ip.is_unspecified() => format!("127.0.0.1:{port}"),
        Ok(IpAddr::V6(ip)) if ip.is_unspecified() => format!("[::1]:{port}"),
        Ok(_) | Err(_) => address.to_owned(),
    }
}

/// Sends `request` and returns the status and body. Control characters are removed so that the body is safe to print.
pub(super) async fn send(
    address: &str,
    request: Request<Full<Bytes>>,
    limits: Limits,
) -> Result<(StatusCode, String), RequestError> {
    let stream = match timeout(limits.timeout, TcpStream::connect(address)).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => return Err(RequestError::Connect(error.to_string())),
        Err(_) => return Err(RequestError::Connect("connection timed out".to_owned())),
    };
    match timeout(limits.timeout, exchange(stream, address, request, limits.max_body_bytes)).await {
        Ok(Ok(response)) => Ok(response),
        Ok(Err(error)) => Err(RequestError::Response(error.to_string())),
        Err(_) => Err(RequestError::Response("response timed out".to_owned())),
    }
}

type BoxError = Box<dyn std::error::Error + Send + Sync>;

async fn exchange(
    stream: TcpStream,
    address: &str,
    mut request: Request<Full<Bytes>>,
    limit: usize,
) -> Result<(StatusCode, String), BoxError> {
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    request.headers_mut().insert(header::HOST, address.parse()?);
    let exchange = async {
        let (head, body) = sender.send_request(request).await?.into_parts();
        let body = Limited::new(body, limit).collect().await?.to_bytes();
        let text: String = String::from_utf8_lossy(&body).chars().filter(|&c| c == '\n' || !c.is_control()).collect();
        Ok((head.status, text))
    };
    tokio::pin!(exchange, connection);
    tokio::select! {
        biased;
        response = &mut exchange => response,
        // The connection can close while the response is still buffered. `exchange` then finishes without further I/O.
        closed = &mut connection => match closed {
            Ok(()) => exchange.await,
            Err(error) => Err(error.into()),
        },
    }
}

/// Returns the message for a [`RequestError::Connect`].
pub(super) fn connect_error(address: &str, reason: &str) -> String {
    format!(
        "cannot connect to the admin API at {address}: {reason}; check that oncegate is running, or pass --admin \
         HOST:PORT"
    )
}
