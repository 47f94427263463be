//! The HTTP/1.1 client for JWKS downloads, trace export and the CLI. Proxied requests use
//! [`crate::upstream`] instead.
//!
//! The client does not follow redirects and never sends a request twice. If a pooled connection
//! turns out to be closed, the request moves to a new connection only if none of it was written.

use std::{error::Error, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{HeaderValue, Request, Response, StatusCode, header};
use http_body_util::{BodyExt as _, Full, LengthLimitError, Limited};
use hyper_rustls::HttpsConnector;
use hyper_util::{
    client::legacy::{
        self, Client,
        connect::{HttpConnector, capture_connection},
    },
    rt::{TokioExecutor, TokioTimer},
};
use rustls::{ClientConfig, RootCertStore};

use crate::{host_port::dns_note, tls};

const USER_AGENT: &str = concat!("oncegate/", env!("CARGO_PKG_VERSION"));

#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// Maximum time from the DNS lookup to the last byte of the response.
    pub timeout: Duration,
    pub max_body_bytes: usize,
}

/// The reason a request failed. Messages omit the URL, which may contain a secret.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RequestError {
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
    #[error("the response ({status}) is larger than {} KiB", .limit / 1024)]
    TooLarge { status: StatusCode, limit: usize },
    /// The response is missing, incomplete or malformed.
    #[error("{0}")]
    Response(String),
}

impl RequestError {
    /// Classifies an error that occurred before the response head arrived.
    pub(crate) fn from_client_error(error: legacy::Error) -> Self {
        if !error.is_connect() {
            return Self::Response(root_cause(&error));
        }
        match tls::find_tls_error(&error) {
            Some(cause) => Self::Tls(cause.clone()),
            None => Self::Connect(root_cause(&error)),
        }
    }
}

/// A client that buffers responses. Dropping it closes its idle connections.
#[derive(Debug)]
pub(crate) struct HttpClient {
    client: Client<HttpsConnector<HttpConnector>, Full<Bytes>>,
    limits: Limits,
}

impl HttpClient {
    /// Creates a client. Without `tls`, it trusts no certificate and so works only for `http://`
    /// URLs.
    pub(crate) fn new(tls: Option<&tls::Client>, limits: Limits) -> Self {
        let client = Client::builder(TokioExecutor::new()).build(connector(tls));
        Self { client, limits }
    }

    /// Creates a client for `http://` URLs that reuses no connection after `idle_timeout`.
    pub(crate) fn with_idle_timeout(idle_timeout: Duration, limits: Limits) -> Self {
        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(idle_timeout)
            .build(connector(None));
        Self { client, limits }
    }

    /// Sends a request with an absolute URL and returns the response, whatever its status. Dropping
    /// the future closes the connection.
    ///
    /// # Errors
    /// Fails unless a complete response arrives within the client's [`Limits`].
    pub(crate) async fn send(
        &self,
        mut request: Request<Bytes>,
    ) -> Result<Response<Bytes>, RequestError> {
        request
            .headers_mut()
            .entry(header::USER_AGENT)
            .or_insert(HeaderValue::from_static(USER_AGENT));
        // After a timeout, this handle tells whether a connection had been established. If not,
        // nothing was sent.
        let connection = capture_connection(&mut request);
        let note = request.uri().host().map_or("", dns_note);

        let timeout = self.limits.timeout;
        if let Ok(result) = tokio::time::timeout(timeout, self.exchange(request)).await {
            return result;
        }

        let was_connected = connection.connection_metadata().is_some();
        if was_connected {
            Err(RequestError::Timeout(timeout))
        } else {
            Err(RequestError::Connect(format!("connection timed out{note}")))
        }
    }

    async fn exchange(&self, request: Request<Bytes>) -> Result<Response<Bytes>, RequestError> {
        let result = self.client.request(request.map(Full::new)).await;
        let response = result.map_err(RequestError::from_client_error)?;

        let (head, body) = response.into_parts();
        let limit = self.limits.max_body_bytes;
        match Limited::new(body, limit).collect().await {
            Ok(body) => Ok(Response::from_parts(head, body.to_bytes())),
            Err(error) if error.is::<LengthLimitError>() => Err(RequestError::TooLarge {
                status: head.status,
                limit,
            }),
            Err(error) => Err(RequestError::Response(root_cause(&*error))),
        }
    }
}

/// Returns a connector for `http://` URLs and, with `tls`, for `https://` URLs.
pub(crate) fn connector(tls: Option<&tls::Client>) -> HttpsConnector<HttpConnector> {
    let tls_config = match tls {
        Some(tls) => tls.config(),
        None => Arc::new(config_that_trusts_nothing()),
    };

    // By default, the TCP connector rejects `https://` URLs.
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_nodelay(true);

    HttpsConnector::from((tcp, tls_config))
}

fn config_that_trusts_nothing() -> ClientConfig {
    ClientConfig::builder_with_provider(tls::provider())
        .with_safe_default_protocol_versions()
        .expect("the provider supports the default versions")
        .with_root_certificates(RootCertStore::empty())
        .with_no_client_auth()
}

/// Returns the message of the innermost error. The outer ones are generic, such as
/// `client error (Connect)`.
fn root_cause(mut error: &(dyn Error + 'static)) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}

#[cfg(test)]
mod tests {

    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::{TcpListener, TcpSocket, TcpStream},
    };

    use super::*;

    const LIMITS: Limits = Limits {
        timeout: Duration::from_secs(60),
        max_body_bytes: 1024,
    };

    /// A response that lacks the last byte of its body.
    const TRUNCATED_RESPONSE: &str = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nx";

    async fn listen() -> (TcpListener, String) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/", listener.local_addr().unwrap());
        (listener, url)
    }

    async fn read_head(stream: &mut TcpStream) {
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(stream.read_u8().await.unwrap());
        }
    }

    /// Accepts a connection, reads a request and writes `response`.
    async fn respond(listener: &TcpListener, response: &str) -> TcpStream {
        let (mut stream, _) = listener.accept().await.unwrap();
        read_head(&mut stream).await;
        stream.write_all(response.as_bytes()).await.unwrap();
        stream
    }

    /// Returns the length of the response body, or the error message.
    async fn post(client: &HttpClient, url: &str) -> Result<usize, String> {
        let request = Request::post(url).body(Bytes::new()).unwrap();
        match client.send(request).await {
            Ok(response) => Ok(response.body().len()),
            Err(error) => Err(error.to_string()),
        }
    }

    #[tokio::test]
    async fn post_is_not_resent_when_a_reused_connection_closes() {
        let client = HttpClient::new(None, LIMITS);
        let (listener, url) = listen().await;
        let serve_first = respond(&listener, "HTTP/1.1 204 No Content\r\n\r\n");
        let (first, mut stream) = tokio::join!(post(&client, &url), serve_first);
        assert_eq!(first, Ok(0));

        let read_and_close = async move { read_head(&mut stream).await };
        let (second, ()) = tokio::join!(post(&client, &url), read_and_close);

        assert_eq!(
            second.unwrap_err(),
            "connection closed before message completed"
        );
        // The listener is non-blocking, so `accept` fails at once unless a connection is waiting.
        let next_connection = listener.into_std().unwrap().accept();
        assert!(
            next_connection.is_err(),
            "the client opened another connection"
        );
    }

    #[tokio::test]
    async fn invalid_response_error_names_the_cause() {
        let with_body = |length| format!("HTTP/1.1 404 Not Found\r\n\r\n{}", "x".repeat(length));

        for (response, expected) in [
            (with_body(1024).as_str(), Ok(1024)),
            (
                with_body(1025).as_str(),
                Err("the response (404 Not Found) is larger than 1 KiB"),
            ),
            (
                TRUNCATED_RESPONSE,
                Err("end of file before message length reached"),
            ),
            ("SSH-2.0-hello\r\n", Err("invalid HTTP version parsed")),
        ] {
            let client = HttpClient::new(None, LIMITS);
            let (listener, url) = listen().await;
            let respond_and_close = async { drop(respond(&listener, response).await) };

            let (result, ()) = tokio::join!(post(&client, &url), respond_and_close);

            assert_eq!(result, expected.map_err(str::to_owned));
        }
    }

    #[tokio::test]
    async fn connect_error_names_the_cause() {
        // A socket that is bound but not listening refuses connections, and no other test can take
        // its port.
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let url = format!("http://{}/", socket.local_addr().unwrap());
        let client = HttpClient::new(None, LIMITS);

        let error = post(&client, &url).await.unwrap_err();

        assert!(
            error.starts_with("cannot connect: Connection refused"),
            "{error}"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn timeout_covers_the_tls_handshake() {
        let client = HttpClient::new(None, LIMITS);
        let (_silent_listener, url) = listen().await;

        let result = post(&client, &url.replace("http", "https")).await;

        assert_eq!(result.unwrap_err(), "cannot connect: connection timed out");
    }

    #[tokio::test]
    async fn timeout_covers_the_body_and_closes_the_connection() {
        let client = HttpClient::new(None, LIMITS);
        let (listener, url) = listen().await;
        let stall_until_closed = async {
            let mut stream = respond(&listener, TRUNCATED_RESPONSE).await;
            // With the clock paused, tokio skips ahead to the client's timeout. The read then fails
            // because the client closes the connection.
            tokio::time::pause();
            assert!(stream.read_u8().await.is_err());
        };

        let (result, ()) = tokio::join!(post(&client, &url), stall_until_closed);

        assert_eq!(result.unwrap_err(), "no complete response within 60 s");
    }
}
