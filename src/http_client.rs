//! The HTTP/1.1 client for JWKS downloads, trace export and the CLI. Proxied requests use [`crate::upstream`] instead.
//!
//! The client does not follow redirects and never sends a request twice. If a pooled connection turns out to be closed,
//! the request moves to a new connection only if none of it was written.

use std::{error::Error, iter, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{HeaderValue, Request, Response, StatusCode, header};
use http_body_util::{BodyExt as _, Full, LengthLimitError, Limited};
use hyper_rustls::HttpsConnector;
use hyper_util::{
    client::legacy::{
        Client,
        connect::{HttpConnector, capture_connection},
    },
    rt::TokioExecutor,
};
use rustls::{ClientConfig, RootCertStore};

use crate::tls;

/// The limits for one request.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Maximum time from the DNS lookup to the last byte of the response.
    pub timeout: Duration,
    /// Maximum size of the response body.
    pub max_body_bytes: usize,
}

/// The reason a request failed. Messages omit the URL, which may contain a secret.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// The URL or a header is invalid.
    #[error("invalid URL or header")]
    Invalid(#[from] http::Error),
    /// The connection could not be established, so nothing was sent.
    #[error("cannot connect: {0}")]
    Connect(String),
    /// The server is not trusted or does not support TLS.
    #[error("the TLS handshake failed: {0}")]
    Tls(rustls::Error),
    /// The connection was established, but the response did not arrive in time.
    #[error("no complete response within {} s", .0.as_secs_f64())]
    Timeout(Duration),
    /// The response body exceeds the limit.
    #[error("the response ({status}) is larger than {} KiB", .limit / 1024)]
    TooLarge {
        /// The response status.
        status: StatusCode,
        /// The limit in bytes.
        limit: usize,
    },
    /// The response is missing, incomplete or malformed.
    #[error("{0}")]
    Response(String),
}

/// A client that buffers responses. Dropping it closes its idle connections.
#[derive(Debug)]
pub struct HttpClient {
    client: Client<HttpsConnector<HttpConnector>, Full<Bytes>>,
    limits: Limits,
}

impl HttpClient {
    /// Creates a client. Without `tls`, it trusts no certificate and so works only for `http://` URLs.
    #[must_use]
    pub fn new(tls: Option<&tls::Client>, limits: Limits) -> Self {
        let config = tls.map_or_else(
            || Arc::new(ClientConfig::builder().with_root_certificates(RootCertStore::empty()).with_no_client_auth()),
            tls::Client::config,
        );
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        Self { client: Client::builder(TokioExecutor::new()).build(HttpsConnector::from((tcp, config))), limits }
    }

    /// Sends a request with an absolute URL and returns the response, whatever its status. Dropping the future closes
    /// the connection.
    ///
    /// # Errors
    /// Fails unless a complete response arrives within the client's [`Limits`].
    pub async fn send(&self, mut request: Request<Bytes>) -> Result<Response<Bytes>, RequestError> {
        let agent = HeaderValue::from_static(concat!("oncegate/", env!("CARGO_PKG_VERSION")));
        request.headers_mut().entry(header::USER_AGENT).or_insert(agent);
        let connection = capture_connection(&mut request);
        match tokio::time::timeout(self.limits.timeout, self.exchange(request)).await {
            Ok(result) => result,
            Err(_) if connection.connection_metadata().is_some() => Err(RequestError::Timeout(self.limits.timeout)),
            Err(_) => Err(RequestError::Connect("connection timed out".to_owned())),
        }
    }

    async fn exchange(&self, request: Request<Bytes>) -> Result<Response<Bytes>, RequestError> {
        let response = self.client.request(request.map(Full::new)).await.map_err(|error| {
            match (error.is_connect(), tls::find_tls_error(&error)) {
                (true, Some(cause)) => RequestError::Tls(cause.clone()),
                (true, None) => RequestError::Connect(root_cause(&error)),
                (false, _) => RequestError::Response(root_cause(&error)),
            }
        })?;
        let (head, body) = response.into_parts();
        let limit = self.limits.max_body_bytes;
        match Limited::new(body, limit).collect().await {
            Ok(body) => Ok(Response::from_parts(head, body.to_bytes())),
            Err(error) if error.is::<LengthLimitError>() => Err(RequestError::TooLarge { status: head.status, limit }),
            Err(error) => Err(RequestError::Response(root_cause(&*error))),
        }
    }
}

/// Returns the message of the innermost error. The outer ones are generic, such as `client error (Connect)`.
fn root_cause(error: &(dyn Error + 'static)) -> String {
    iter::successors(Some(error), |&error| error.source()).last().unwrap_or(error).to_string()
}

#[cfg(test)]
mod tests;
