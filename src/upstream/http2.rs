//! HTTP/2 upstream connections and their pool.
//!
//! A connection gets new requests only if it has received data recently, so that a hung connection
//! does not accumulate requests with unknown outcomes.

mod preface;

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use http::{Request, Response, Uri, Version, header, request, uri::PathAndQuery};
use hyper::client::conn::{
    TrySendError,
    http2::{self, SendRequest},
};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use parking_lot::Mutex;
use tokio_util::{io::InspectReader, task::AbortOnDropHandle};

use self::preface::ReadObserver;
use super::{
    ConnectError, ConnectionKind, IDLE_TIMEOUT, RequestBody, Requirements, Reuse, SendError,
    SendState, UpstreamBody, UpstreamPermit,
    body::TrackedBody,
    headers::{self, trailers::TrailerFilter},
    socket::Socket,
};
use crate::{BoxError, runtime::atomic_instant::AtomicInstant};

/// Maximum concurrent streams per connection, even if the upstream allows more.
const MAX_STREAMS: usize = 100;

/// Flow-control window of one stream, in bytes.
const STREAM_WINDOW: u32 = 128 * 1024;

/// Flow-control window of a connection, in bytes. It exceeds the sum of all stream windows, so that
/// a slow reader cannot block other streams.
const CONNECTION_WINDOW: u32 = STREAM_WINDOW * (MAX_STREAMS as u32 + 1);

/// Maximum size of a response head. Generous, because exceeding it loses the response to a request
/// that has already executed.
const MAX_HEADER_BYTES: u32 = 512 * 1024;

/// Keepalive interval for connections with open streams. gRPC servers reject pings sent more often
/// than every five minutes. TCP keepalive detects a dead host sooner.
const PING_INTERVAL: Duration = Duration::from_secs(310);
const PING_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug)]
pub(super) struct Http2Connection {
    sender: SendRequest<TrackedBody>,
    /// When the connection was opened and when it last received data.
    read_times: Arc<AtomicInstant>,
    active_streams: AtomicUsize,
    /// The concurrent stream limit, from the upstream's first SETTINGS frame. If the upstream
    /// lowers it later, it refuses the excess streams.
    max_streams: usize,
    scheme: &'static str,
    _task: AbortOnDropHandle<()>,
}

/// A reservation for one stream on a connection, released on drop.
#[derive(Debug)]
#[must_use]
pub(super) struct Http2Stream {
    connection: Arc<Http2Connection>,
    pub(super) permit: Option<UpstreamPermit>,
}

impl Drop for Http2Stream {
    fn drop(&mut self) {
        self.connection.active_streams.fetch_sub(1, Relaxed);
    }
}

impl Http2Connection {
    /// Performs the HTTP/2 handshake and waits for the server preface. No request is sent before
    /// that, so a failure proves that nothing was executed. The caller must apply a timeout.
    pub(super) async fn handshake(
        socket: Box<dyn Socket>,
        scheme: &'static str,
    ) -> Result<Self, ConnectError> {
        let read_times = Arc::new(AtomicInstant::default());
        let (mut observer, preface_receiver) = ReadObserver::new(Arc::clone(&read_times));
        let observed_socket =
            InspectReader::new(socket, move |bytes: &[u8]| observer.record_read(bytes));

        let (sender, connection) = http2::Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .max_header_list_size(MAX_HEADER_BYTES)
            .keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(PING_TIMEOUT)
            .handshake(TokioIo::new(observed_socket))
            .await
            .map_err(ConnectError::Handshake)?;
        let task = AbortOnDropHandle::new(tokio::spawn(async move {
            if let Err(error) = connection.await {
                tracing::debug!(%error, "upstream HTTP/2 connection failed");
            }
        }));

        // The channel closes if the connection ends first, or the server does not use HTTP/2.
        let preface = preface_receiver
            .await
            .map_err(|_closed| ConnectError::NotHttp2)?;
        let max_streams = match preface.max_streams {
            Some(announced) => MAX_STREAMS.min(announced as usize),
            None => MAX_STREAMS,
        };

        Ok(Self {
            sender,
            read_times,
            active_streams: AtomicUsize::new(0),
            max_streams,
            scheme,
            _task: task,
        })
    }

    fn meets(&self, requirements: Requirements, now: Instant) -> bool {
        let idle_for = self.time_since_read(now);
        match requirements.reuse {
            Reuse::Allowed { max_http2_idle } => idle_for <= max_http2_idle,
            // The request needs a new connection. One that another task has opened since the
            // request asked for it counts as new.
            Reuse::Forbidden => idle_for <= IDLE_TIMEOUT && self.created() > requirements.started,
        }
    }

    fn created(&self) -> Instant {
        self.read_times.created().into_std()
    }

    fn is_idle(&self) -> bool {
        self.active_streams.load(Relaxed) == 0
    }

    fn time_since_read(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.read_times.last().into_std())
    }

    fn should_retain(&self, now: Instant) -> bool {
        let is_expired = self.is_idle() && self.time_since_read(now) > IDLE_TIMEOUT;
        !self.sender.is_closed() && !is_expired
    }

    /// Reserves a stream if there is capacity. The caller must hold the pool lock, which makes the
    /// check and increment atomic.
    fn reserve_stream(self: &Arc<Self>) -> Option<Http2Stream> {
        if self.sender.is_closed() || self.active_streams.load(Relaxed) >= self.max_streams {
            return None;
        }

        self.active_streams.fetch_add(1, Relaxed);
        Some(Http2Stream {
            connection: Arc::clone(self),
            permit: None,
        })
    }
}

#[derive(Debug, Default)]
pub(super) struct Http2Pool {
    connections: Mutex<Vec<Arc<Http2Connection>>>,
    /// Held while connecting, so that concurrent requests wait and share the new connection.
    pub(super) connect_lock: tokio::sync::Mutex<()>,
}

impl Http2Pool {
    /// Reserves a stream on the newest connection that has capacity and meets `requirements`. Also
    /// removes the connections that have closed or expired.
    pub(super) fn reserve(&self, requirements: Requirements, now: Instant) -> Option<Http2Stream> {
        let mut connections = self.connections.lock();
        let removed: Vec<_> = connections
            .extract_if(.., |connection| !connection.should_retain(now))
            .collect();

        let stream = connections
            .iter()
            .rev()
            .filter(|connection| connection.meets(requirements, now))
            .find_map(Http2Connection::reserve_stream);

        // The removed connections are closed outside the lock.
        drop(connections);
        drop(removed);
        stream
    }

    /// Adds a new connection and reserves its first stream. Also closes all idle connections,
    /// because a new one is opened only when none of them could be used.
    pub(super) fn add_and_reserve(&self, connection: Http2Connection) -> Http2Stream {
        connection.active_streams.store(1, Relaxed);
        let connection = Arc::new(connection);

        let mut connections = self.connections.lock();
        let removed: Vec<_> = connections
            .extract_if(.., |other| other.is_idle())
            .collect();
        connections.push(Arc::clone(&connection));

        // The removed connections are closed outside the lock.
        drop(connections);
        drop(removed);
        Http2Stream {
            connection,
            permit: None,
        }
    }
}

impl Http2Stream {
    /// See [`super::Connection::send`]. Dropping the future resets the stream.
    pub(super) async fn send(
        self,
        request: Box<Request<RequestBody>>,
    ) -> Result<Response<UpstreamBody>, SendError> {
        // The original head is kept, so that an unsent request can be returned unchanged.
        let (original_head, body) = request.into_parts();
        let head = match translate_request(original_head.clone(), self.connection.scheme) {
            Ok(head) => head,
            Err(error) => return Err(unsent_error(original_head, body, error.into())),
        };
        let trailer_filter = TrailerFilter::of_request(&original_head.extensions);
        // Streams share a socket, so the bytes written to it say nothing about one request.
        let write_tracker = None;
        let request =
            Request::from_parts(head, TrackedBody::new(body, write_tracker, trailer_filter));

        let mut sender = self.connection.sender.clone();
        let response = match sender.try_send_request(request).await {
            Ok(response) => response,
            Err(failure) => return Err(send_error(failure, original_head)),
        };

        let (mut head, body) = response.into_parts();
        let trailer_filter = headers::rewrite_response(&mut head);
        let body = UpstreamBody::new(body, ConnectionKind::Http2(self), trailer_filter);
        Ok(Response::from_parts(head, body))
    }
}

/// Headers that HTTP/2 replaces or forbids (RFC 9113 §8.2.2). `TE: trailers` is allowed. hyper sets
/// `Content-Length` again from the body's size hint.
const HTTP1_HEADERS: [header::HeaderName; 5] = [
    header::HOST,
    header::CONNECTION,
    header::UPGRADE,
    header::TRANSFER_ENCODING,
    header::CONTENT_LENGTH,
];

/// Converts a head from [`crate::upstream::headers::rewrite_request`], moving `Host` to
/// `:authority`.
///
/// # Errors
/// Returns an error if the authority and target do not form a valid URI.
fn translate_request(
    mut head: request::Parts,
    scheme: &str,
) -> Result<request::Parts, http::Error> {
    let authority = match head.headers.get(header::HOST) {
        Some(host) => host.as_bytes(),
        None => b"",
    };
    let target = match head.uri.path_and_query() {
        Some(target) => target.clone(),
        None => PathAndQuery::from_static("/"),
    };
    head.uri = Uri::builder()
        .scheme(scheme)
        .authority(authority)
        .path_and_query(target)
        .build()?;

    for name in HTTP1_HEADERS {
        head.headers.remove(name);
    }
    head.version = Version::HTTP_2;
    Ok(head)
}

fn send_error(
    mut failure: TrySendError<Request<TrackedBody>>,
    original_head: request::Parts,
) -> SendError {
    // hyper returns the request only if it never started sending it.
    let unsent_request = failure.take_message();
    let error = failure.into_error();
    if let Some(request) = unsent_request {
        let body = request.into_body().into_inner();
        return unsent_error(original_head, body, error.into());
    }

    let state = if is_refused(&error) {
        SendState::Refused
    } else {
        SendState::ResponseLost
    };
    SendError {
        state,
        request: None,
        source: error.into(),
    }
}

fn unsent_error(head: request::Parts, body: RequestBody, source: BoxError) -> SendError {
    SendError {
        state: SendState::NeverWritten,
        request: Some(Box::new(Request::from_parts(head, body))),
        source,
    }
}

/// Returns whether the upstream guarantees that it did not process the stream (RFC 9113 §8.7): it
/// sent `REFUSED_STREAM`, or a `GOAWAY` whose last stream ID is lower than this stream's ID.
///
/// The stream IDs need no comparison here, because `h2` reports a `GOAWAY` error only to streams
/// above that last ID. Other streams fail with the connection's error.
fn is_refused(error: &hyper::Error) -> bool {
    let mut next_cause: Option<&(dyn std::error::Error + 'static)> = Some(error);
    while let Some(cause) = next_cause {
        if let Some(h2_error) = cause.downcast_ref::<h2::Error>() {
            let is_refused_stream =
                h2_error.is_reset() && h2_error.reason() == Some(h2::Reason::REFUSED_STREAM);
            return h2_error.is_remote() && (is_refused_stream || h2_error.is_go_away());
        }
        next_cause = cause.source();
    }
    false
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use http::{Method, Request};
    use tokio::{io::AsyncWriteExt, net::UnixStream};

    use super::*;
    use crate::upstream::tests::{header_map, with_timeout};

    /// A frame header with the length 0 and the type 4, without flags, on stream 0.
    const EMPTY_SETTINGS_FRAME: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];

    fn translated(method: Method, target: &str, lines: &[&str]) -> request::Parts {
        let request = Request::builder().method(method).uri(target).body(());
        let (mut head, ()) = request.unwrap().into_parts();
        head.headers = header_map(lines);
        translate_request(head, "https").unwrap()
    }

    #[test]
    fn host_becomes_authority_and_http1_headers_are_removed() {
        let lines = [
            "host: api.test:8443",
            "connection: TE, Upgrade",
            "te: trailers",
            "upgrade: websocket",
            "transfer-encoding: chunked",
            "content-length: 3",
            "cookie: a=1; b=2",
        ];

        let head = translated(Method::POST, "/a//b%2f?x=1&&y", &lines);

        assert_eq!(head.uri, "https://api.test:8443/a//b%2f?x=1&&y");
        assert_eq!(head.version, Version::HTTP_2);
        assert_eq!(
            head.headers,
            header_map(&["te: trailers", "cookie: a=1; b=2"])
        );
    }

    #[test]
    fn asterisk_target_is_preserved() {
        let head = translated(Method::OPTIONS, "*", &["host: api.test"]);
        assert_eq!(head.uri.path_and_query().unwrap().as_str(), "*");
        assert_eq!(head.uri.authority().unwrap(), "api.test");
    }

    #[test]
    fn target_without_a_path_becomes_the_root() {
        let head = translated(Method::GET, "other.test:80", &["host: api.test"]);
        assert_eq!(head.uri, "https://api.test/");
    }

    #[tokio::test]
    async fn handshake_fails_if_the_client_preface_cannot_be_written() {
        let (mut socket, _server) = UnixStream::pair().unwrap();
        socket.shutdown().await.unwrap();

        let error = Http2Connection::handshake(Box::new(socket), "http")
            .await
            .unwrap_err();
        assert_matches!(error, ConnectError::Handshake(_), "{error}");
    }

    /// Returns a stream on a new connection, and the server's end of that connection.
    async fn reserved_stream() -> (Http2Stream, UnixStream) {
        let (socket, mut server) = UnixStream::pair().unwrap();
        server.write_all(&EMPTY_SETTINGS_FRAME).await.unwrap();

        let connection = Http2Connection::handshake(Box::new(socket), "http")
            .await
            .unwrap();
        let stream = Http2Pool::default().add_and_reserve(connection);
        (stream, server)
    }

    async fn assert_never_written(stream: Http2Stream, host: &str) {
        let request = Request::post("/pay")
            .header("host", host)
            .body(RequestBody::default())
            .unwrap();

        let error = stream.send(Box::new(request)).await.unwrap_err();

        assert_eq!(error.state, SendState::NeverWritten);
        let request = error.request.expect("the error should return the request");
        assert_eq!(request.uri(), "/pay");
        assert_eq!(request.headers()["host"], host);
    }

    #[tokio::test]
    async fn request_with_invalid_authority_is_never_written() {
        let (stream, _server) = reserved_stream().await;
        assert_never_written(stream, "not a host").await;
    }

    #[tokio::test]
    async fn request_on_connection_closed_after_checkout_is_never_written() {
        let (stream, server) = reserved_stream().await;

        drop(server);
        with_timeout(async {
            while !stream.connection.sender.is_closed() {
                tokio::task::yield_now().await;
            }
        })
        .await;

        assert_never_written(stream, "api.test").await;
    }
}
