//! The HTTP/1.1 client that sends spans to the collector. Reuses one connection and does not follow redirects.

use std::{
    fmt,
    future::Future,
    pin::Pin,
    sync::{Arc, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use http::{HeaderValue, Request, Response, Uri, header, uri::PathAndQuery};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use opentelemetry_http::{HttpClient, HttpError};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
    sync::Mutex,
    time::timeout,
};

use crate::{telemetry::log::with_sources, tls};

const MAX_RESPONSE_BYTES: usize = 64 << 10;

pub(super) struct ExportClient {
    tls: Option<tls::Client>,
    /// The timeout for one attempt, including connecting.
    timeout: Duration,
    connection: Mutex<Option<SendRequest<Full<Bytes>>>>,
    last_error: LastError,
}

/// The cause of the last failed attempt. The OpenTelemetry exporter reports only a generic network error.
#[derive(Clone, Debug, Default)]
pub(super) struct LastError(Arc<std::sync::Mutex<Option<String>>>);

impl LastError {
    fn set(&self, reason: Option<String>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = reason;
    }

    pub(super) fn take(&self) -> Option<String> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

impl ExportClient {
    /// Creates a client. `ca` holds the trusted CA certificates as PEM, or is `None` to use the system roots.
    ///
    /// # Errors
    /// Fails if TLS is enabled and there are no usable CA certificates.
    pub(super) fn new(use_tls: bool, ca: Option<Vec<u8>>, timeout: Duration) -> Result<Self, String> {
        let client = || tls::Client::new(tls::ClientSettings { ca, ..tls::ClientSettings::default() });
        let tls = if use_tls { Some(client().map_err(|error| error.reason)?) } else { None };
        Ok(Self { tls, timeout, connection: Mutex::new(None), last_error: LastError::default() })
    }

    /// Returns a shared handle to the most recent error.
    pub(super) fn last_error(&self) -> LastError {
        self.last_error.clone()
    }

    async fn send(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let (mut parts, body) = request.into_parts();
        let uri = std::mem::take(&mut parts.uri);
        let authority = uri.authority().ok_or("the endpoint has no host")?;
        let target = uri.path_and_query().cloned().unwrap_or_else(|| PathAndQuery::from_static("/"));
        parts.uri = Uri::from(target);
        parts.headers.insert(header::HOST, HeaderValue::from_str(authority.as_str())?);
        let agent = HeaderValue::from_static(concat!("oncegate/", env!("CARGO_PKG_VERSION")));
        parts.headers.entry(header::USER_AGENT).or_insert(agent);
        let request = Request::from_parts(parts, Full::new(body));

        // The lock is uncontended because batches are exported sequentially.
        let mut connection = self.connection.lock().await;
        let (response, sender) = match connection.take().filter(|sender| !sender.is_closed()) {
            None => self.connect_and_send(&uri, request).await?,
            Some(mut sender) => match sender.try_send_request(request).await {
                Ok(response) => (response, sender),
                // If the collector closed the idle connection before the request was written, reconnect.
                Err(mut error) => match error.take_message() {
                    Some(request) => self.connect_and_send(&uri, request).await?,
                    None => return Err(error.into_error().into()),
                },
            },
        };
        let (head, body) = response.into_parts();
        let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await?.to_bytes();
        *connection = Some(sender);
        Ok(Response::from_parts(head, body))
    }

    async fn connect_and_send(
        &self,
        uri: &Uri,
        request: Request<Full<Bytes>>,
    ) -> Result<(Response<hyper::body::Incoming>, SendRequest<Full<Bytes>>), HttpError> {
        let host = uri.host().unwrap_or_default().trim_start_matches('[').trim_end_matches(']');
        let port = uri.port_u16().unwrap_or(if self.tls.is_some() { 443 } else { 80 });
        let stream = TcpStream::connect((host, port)).await.map_err(|error| format!("cannot connect: {error}"))?;
        let mut sender = match &self.tls {
            None => handshake(stream).await?,
            Some(tls) => {
                let tls_stream = tls.connect(host, stream).await;
                let hint = "set OTEL_EXPORTER_OTLP_CERTIFICATE to trust a private CA";
                handshake(tls_stream.map_err(|error| format!("the TLS handshake failed: {error} ({hint})"))?).await?
            }
        };
        let response = sender.send_request(request).await?;
        Ok((response, sender))
    }
}

async fn handshake(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) -> Result<SendRequest<Full<Bytes>>, hyper::Error> {
    let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    // Connection errors surface through the request. The task ends when the sender is dropped.
    tokio::spawn(async move { drop(connection.await) });
    Ok(sender)
}

impl HttpClient for ExportClient {
    fn send_bytes<'life0, 'async_trait>(
        &'life0 self,
        request: Request<Bytes>,
    ) -> Pin<Box<dyn Future<Output = Result<Response<Bytes>, HttpError>> + Send + 'async_trait>>
    where
        'life0: 'async_trait,
        Self: 'async_trait,
    {
        Box::pin(async move {
            let result = match timeout(self.timeout, self.send(request)).await {
                Ok(result) => result,
                Err(_) => Err("export timed out".into()),
            };
            self.last_error.set(result.as_ref().err().map(|error| with_sources(&**error)));
            result
        })
    }
}

impl fmt::Debug for ExportClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ExportClient").field("tls", &self.tls).finish_non_exhaustive()
    }
}
