//! Downloads a JWKS with one HTTP/1.1 GET request. Redirects are not followed.

use std::{io, time::Duration};

use bytes::Bytes;
use http::{HeaderMap, Request, StatusCode, header};
use http_body_util::{BodyExt, Empty, Limited};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
};
use tokio_util::task::AbortOnDropHandle;

use super::{JwksUrl, refresh::MAX_JWKS_BYTES};

/// Cache lifetime of a response without a usable `Cache-Control` header.
const DEFAULT_TTL: Duration = Duration::from_secs(5 * 60);

/// Bounds for the cache lifetime. The maximum limits how long a revoked key stays in use.
const MIN_TTL_SECS: u64 = 60;
const MAX_TTL_SECS: u64 = 10 * 60;

/// A downloaded JWKS document and its cache lifetime.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct JwksResponse {
    pub(super) body: Vec<u8>,
    pub(super) ttl: Duration,
}

/// An error downloading the JWKS.
#[derive(Debug, thiserror::Error)]
pub(super) enum FetchError {
    #[error("cannot connect: {0}")]
    Connect(#[source] io::Error),
    #[error("TLS failed: {0}; the server's certificate must be signed by a system CA or by a CA in SSL_CERT_FILE")]
    Tls(#[source] io::Error),
    #[error("HTTP request failed: {0}")]
    Http(#[from] hyper::Error),
    #[error("the server returned {0} and redirects are not followed; set jwt.jwks to the final URL")]
    Redirect(StatusCode),
    #[error("the server returned {0}")]
    Status(StatusCode),
    #[error("the response is incomplete or larger than 256 KiB: {0}")]
    Body(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error("cannot build a request for the URL: {0}")]
    Request(#[from] http::Error),
}

/// Downloads the JWKS. The caller must apply a timeout. Dropping the future closes the connection.
pub(super) async fn get(url: &JwksUrl) -> Result<JwksResponse, FetchError> {
    let stream = TcpStream::connect((url.host.as_str(), url.port)).await.map_err(FetchError::Connect)?;
    match &url.tls {
        None => send_get(url, stream).await,
        Some(tls) => send_get(url, tls.connect(&url.host, stream).await.map_err(FetchError::Tls)?).await,
    }
}

async fn send_get(
    url: &JwksUrl,
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) -> Result<JwksResponse, FetchError> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    // Connection errors also surface through the request, so the task's result is ignored.
    let _connection = AbortOnDropHandle::new(tokio::spawn(async move { drop(connection.await) }));
    let request = Request::get(&url.target)
        .header(header::HOST, &url.authority)
        .header(header::ACCEPT, "application/jwk-set+json, application/json")
        .header(header::USER_AGENT, concat!("oncegate/", env!("CARGO_PKG_VERSION")))
        .header(header::CONNECTION, "close")
        .body(Empty::<Bytes>::new())?;
    let (head, body) = sender.send_request(request).await?.into_parts();
    if head.status.is_redirection() {
        return Err(FetchError::Redirect(head.status));
    }
    if head.status != StatusCode::OK {
        return Err(FetchError::Status(head.status));
    }
    let body = Limited::new(body, MAX_JWKS_BYTES).collect().await.map_err(FetchError::Body)?;
    Ok(JwksResponse { body: body.to_bytes().to_vec(), ttl: cache_ttl(&head.headers) })
}

/// Returns the response's `max-age` (RFC 9111 §5.2.2.1), clamped to the allowed range.
fn cache_ttl(headers: &HeaderMap) -> Duration {
    let lines = headers.get_all(header::CACHE_CONTROL).iter().filter_map(|line| line.to_str().ok());
    let directives = lines.flat_map(|line| line.split(',')).map(|directive| directive.trim().to_ascii_lowercase());
    let mut age = None;
    for directive in directives {
        let directive_age = match directive.split_once('=').unwrap_or((&directive, "")) {
            ("no-store" | "no-cache", "") => Some(0),
            ("max-age", seconds) => seconds.trim_matches('"').parse::<u64>().ok(),
            _ => None,
        };
        age = [age, directive_age].into_iter().flatten().min();
    }
    age.map_or(DEFAULT_TTL, |seconds| Duration::from_secs(seconds.clamp(MIN_TTL_SECS, MAX_TTL_SECS)))
}

#[cfg(test)]
mod tests;
