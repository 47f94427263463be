//! HTTP/2 upstream connections and their pool.
//!
//! A connection gets new requests only if it has received data recently, so that a hung connection
//! does not accumulate requests with unknown outcomes. [`ReadObserver`] records the time of each
//! read, and parses the server's *preface*, its first SETTINGS frame, which proves that it speaks
//! HTTP/2 and holds its stream limit.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use http::{Request, Response, Uri, Version, header, request, uri::PathAndQuery};
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio_util::{io::InspectReader, task::AbortOnDropHandle};

use super::{
    ConnectError, ConnectionKind, RequestBody, SendError, SendState, UpstreamBody, UpstreamPermit,
    body::TrackedBody,
    headers::{self, NominatedHeaders},
    http1::IDLE_TIMEOUT,
    socket::Socket,
};
use crate::{BoxError, runtime::atomic_instant::AtomicInstant};

/// Maximum concurrent streams per connection, even if the upstream allows more.
const MAX_STREAMS: usize = 100;

/// Flow-control window of one stream, in bytes.
const STREAM_WINDOW: u32 = 128 * 1024;

/// Flow-control window of a connection, in bytes. It exceeds the sum of all stream windows, so that
/// a slow reader cannot block other streams.
const CONNECTION_WINDOW: u32 = STREAM_WINDOW * 101;

/// Maximum size of a response head. Generous, because exceeding it loses the response to a request
/// that has already executed.
const MAX_HEADER_BYTES: u32 = 512 * 1024;

/// Keepalive interval for connections with open streams. gRPC servers reject pings sent more often
/// than every five minutes. TCP keepalive detects a dead host sooner.
const PING_INTERVAL: Duration = Duration::from_secs(310);
const PING_TIMEOUT: Duration = Duration::from_secs(20);

/// A set of shared HTTP/2 connections.
#[derive(Debug, Default)]
pub(super) struct Http2Pool {
    connections: Mutex<Vec<Arc<Http2Connection>>>,
    /// Held while connecting, so that concurrent requests wait and share the new connection.
    pub(super) connect_lock: tokio::sync::Mutex<()>,
}

/// An open HTTP/2 connection and the task that drives it.
#[derive(Debug)]
pub(super) struct Http2Connection {
    sender: SendRequest<TrackedBody>,
    /// When the connection was opened and when it last received data.
    read_times: Arc<AtomicInstant>,
    active_streams: AtomicUsize,
    /// The concurrent stream limit, from the upstream's first SETTINGS frame. If the upstream
    /// lowers it later, it refuses the excess streams.
    max_streams: usize,
    /// `http` or `https`
    scheme: &'static str,
    _task: AbortOnDropHandle<()>,
}

/// A reservation for one stream on a connection, released on drop.
#[derive(Debug)]
pub(super) struct Http2Stream {
    connection: Arc<Http2Connection>,
    pub(super) permit: Option<UpstreamPermit>,
}

impl Drop for Http2Stream {
    fn drop(&mut self) {
        self.connection.active_streams.fetch_sub(1, Relaxed);
    }
}

impl Http2Pool {
    /// Reserves a stream on the newest connection that has capacity, received data within
    /// `max_idle` and was opened after `created_after`.
    pub(super) fn take(
        &self,
        now: Instant,
        max_idle: Duration,
        created_after: Option<Instant>,
    ) -> Option<Http2Stream> {
        let mut connections = self.connections.lock();
        let dropped: Vec<_> = connections
            .extract_if(.., |connection| !connection.should_retain(now))
            .collect();
        let usable = |connection: &&Arc<Http2Connection>| {
            connection.time_since_read(now) <= max_idle
                && created_after.is_none_or(|created_after| {
                    connection.read_times.created().into_std() > created_after
                })
        };
        let stream = connections
            .iter()
            .rev()
            .filter(usable)
            .find_map(Http2Connection::reserve_stream);
        // Close the removed connections outside the lock.
        drop(connections);
        drop(dropped);
        stream
    }

    /// Adds a new connection and reserves its first stream. Also closes all idle connections,
    /// because a new one is opened only when none of them could be used.
    pub(super) fn put(&self, connection: Http2Connection) -> Http2Stream {
        connection.active_streams.store(1, Relaxed);
        let connection = Arc::new(connection);
        let mut connections = self.connections.lock();
        let dropped: Vec<_> = connections
            .extract_if(.., |other| other.active_streams.load(Relaxed) == 0)
            .collect();
        connections.push(Arc::clone(&connection));
        drop(connections);
        drop(dropped);
        Http2Stream {
            connection,
            permit: None,
        }
    }
}

impl Http2Connection {
    /// Performs the HTTP/2 handshake and waits for the server preface. No request is sent before
    /// that, so a failure proves that nothing was executed. The caller must apply a timeout.
    pub(super) async fn handshake(
        socket: Box<dyn Socket>,
        scheme: &'static str,
    ) -> Result<Self, ConnectError> {
        let (read_times, (sender, preface)) =
            (Arc::new(AtomicInstant::default()), oneshot::channel());
        let mut observer = ReadObserver {
            read_times: Arc::clone(&read_times),
            preface: Some((Vec::new(), sender)),
        };
        let tracked_io =
            InspectReader::new(socket, move |bytes: &[u8]| observer.record_read(bytes));
        let (sender, connection) = http2::Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .max_header_list_size(MAX_HEADER_BYTES)
            .keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(PING_TIMEOUT)
            .handshake(TokioIo::new(tracked_io))
            .await
            .map_err(ConnectError::Handshake)?;
        let task = AbortOnDropHandle::new(tokio::spawn(async move {
            if let Err(error) = connection.await {
                tracing::debug!(%error, "upstream HTTP/2 connection failed");
            }
        }));
        // The channel closes if the connection ends first, or the server does not use HTTP/2.
        let preface = preface.await.map_err(|_| ConnectError::NotHttp2)?;
        let max_streams = preface
            .max_streams
            .map_or(MAX_STREAMS, |streams| MAX_STREAMS.min(streams as usize));
        Ok(Self {
            sender,
            read_times,
            active_streams: AtomicUsize::new(0),
            max_streams,
            scheme,
            _task: task,
        })
    }

    fn time_since_read(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.read_times.last().into_std())
    }

    fn should_retain(&self, now: Instant) -> bool {
        let is_expired =
            self.active_streams.load(Relaxed) == 0 && self.time_since_read(now) > IDLE_TIMEOUT;
        !self.sender.is_closed() && !is_expired
    }

    /// Reserves a stream if there is capacity. The caller must hold the pool lock, which makes the
    /// check and increment atomic.
    fn reserve_stream(self: &Arc<Self>) -> Option<Http2Stream> {
        let has_capacity =
            !self.sender.is_closed() && self.active_streams.load(Relaxed) < self.max_streams;
        has_capacity.then(|| {
            self.active_streams.fetch_add(1, Relaxed);
            Http2Stream {
                connection: Arc::clone(self),
                permit: None,
            }
        })
    }
}

impl Http2Stream {
    /// See [`super::Connection::send`]. Dropping the future resets the stream.
    pub(super) async fn send(
        self,
        request: Box<Request<RequestBody>>,
    ) -> Result<Response<UpstreamBody>, SendError> {
        let (head, body) = request.into_parts();
        // *Nominated* headers are those listed in `Connection`. They are hop-by-hop, so trailers
        // must omit them too.
        let nominated = head
            .extensions
            .get::<NominatedHeaders>()
            .cloned()
            .unwrap_or_default();
        let unsent_error = |body, source: BoxError| SendError {
            state: SendState::NeverWritten,
            request: Some(Box::new(Request::from_parts(head.clone(), body))),
            source,
        };
        let translated = match translate_request(head.clone(), self.connection.scheme) {
            Ok(translated) => translated,
            Err(error) => return Err(unsent_error(body, error.into())),
        };
        let request = Request::from_parts(translated, TrackedBody::new(body, None, nominated));
        match self
            .connection
            .sender
            .clone()
            .try_send_request(request)
            .await
        {
            Ok(response) => {
                let (head, body) = response.into_parts();
                let nominated = headers::nominated(&head.headers);
                let head = headers::rewrite_response(head, &nominated);
                Ok(Response::from_parts(
                    head,
                    UpstreamBody::new(body, ConnectionKind::Http2(self), nominated),
                ))
            }
            // hyper returns the request only if it never started sending it.
            Err(mut error) => Err(match error.take_message() {
                Some(request) => {
                    unsent_error(request.into_body().into_inner(), error.into_error().into())
                }
                None => {
                    let error = error.into_error();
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
            }),
        }
    }
}

/// Returns whether the upstream guarantees that it did not process the stream (RFC 9113 §8.7): it
/// sent `REFUSED_STREAM`, or a `GOAWAY` whose last stream ID is lower than this stream's ID.
///
/// `h2` reports a `GOAWAY` error only to streams above that ID. Other streams fail with the
/// connection's error.
fn is_refused(error: &hyper::Error) -> bool {
    let mut source: Option<&(dyn std::error::Error + 'static)> = Some(error);
    while let Some(error) = source {
        if let Some(error) = error.downcast_ref::<h2::Error>() {
            let refused = error.is_reset() && error.reason() == Some(h2::Reason::REFUSED_STREAM);
            return error.is_remote() && (refused || error.is_go_away());
        }
        source = error.source();
    }
    false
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
    let authority = head.headers.get(header::HOST).cloned();
    let target = head
        .uri
        .path_and_query()
        .cloned()
        .unwrap_or_else(|| PathAndQuery::from_static("/"));
    head.uri = Uri::builder()
        .scheme(scheme)
        .authority(authority.as_ref().map_or(&b""[..], |host| host.as_bytes()))
        .path_and_query(target)
        .build()?;
    for name in HTTP1_HEADERS {
        head.headers.remove(name);
    }
    head.version = Version::HTTP_2;
    Ok(head)
}

/// Length (3 bytes), type, flags and stream ID (RFC 9113 §4.1).
const FRAME_HEADER_LEN: usize = 9;

/// The SETTINGS frame type, which a server must send first (RFC 9113 §3.4).
const SETTINGS_FRAME: u8 = 4;

/// The identifier of `SETTINGS_MAX_CONCURRENT_STREAMS`. Each setting is a 2-byte identifier and a
/// 4-byte value (RFC 9113 §6.5.1).
const MAX_CONCURRENT_STREAMS: [u8; 2] = [0, 3];

/// Inspects the data from a socket before it reaches hyper.
struct ReadObserver {
    read_times: Arc<AtomicInstant>,
    /// The partial first frame and the channel for the result. `None` once parsing has finished.
    preface: Option<(Vec<u8>, oneshot::Sender<ServerPreface>)>,
}

/// The server's initial SETTINGS frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ServerPreface {
    /// `SETTINGS_MAX_CONCURRENT_STREAMS`, if present.
    max_streams: Option<u32>,
}

impl ReadObserver {
    fn record_read(&mut self, bytes: &[u8]) {
        if bytes.is_empty() {
            return;
        }
        self.read_times.touch();
        let Some((buffer, _)) = &mut self.preface else {
            return;
        };
        buffer.extend(
            bytes
                .iter()
                .take(MAX_PREFACE_LEN.saturating_sub(buffer.len())),
        );
        match parse_preface(buffer) {
            ParsedPreface::Incomplete => {}
            ParsedPreface::Complete(preface) => {
                if let Some((_, sender)) = self.preface.take() {
                    // The receiver is gone if the connect timeout has expired.
                    let _ = sender.send(preface);
                }
            }
            ParsedPreface::NotHttp2 => self.preface = None,
        }
    }
}

/// Maximum bytes buffered for the preface, far more than a real SETTINGS frame needs.
const MAX_PREFACE_LEN: usize = 4096;

enum ParsedPreface {
    Incomplete,
    Complete(ServerPreface),
    NotHttp2,
}

fn parse_preface(buffer: &[u8]) -> ParsedPreface {
    let Some((header, payload)) = buffer.split_first_chunk::<FRAME_HEADER_LEN>() else {
        return ParsedPreface::Incomplete;
    };
    let [length_high, length_middle, length_low, frame_type, ..] = *header;
    if frame_type != SETTINGS_FRAME {
        return ParsedPreface::NotHttp2;
    }
    let length = u32::from_be_bytes([0, length_high, length_middle, length_low]);
    let length = usize::try_from(length).unwrap_or(usize::MAX);
    match payload.get(..length) {
        Some(settings) => {
            let (settings, _) = settings.as_chunks::<6>();
            // If the setting is repeated, the last value applies.
            let max_streams = settings
                .iter()
                .rev()
                .find_map(|[id_high, id_low, value @ ..]| {
                    ([*id_high, *id_low] == MAX_CONCURRENT_STREAMS)
                        .then(|| u32::from_be_bytes(*value))
                });
            ParsedPreface::Complete(ServerPreface { max_streams })
        }
        None if buffer.len() < MAX_PREFACE_LEN => ParsedPreface::Incomplete,
        None => ParsedPreface::NotHttp2,
    }
}

#[cfg(test)]
mod tests {
    use http::{HeaderMap, Method, Request};
    use tokio::{io::AsyncWriteExt, net::UnixStream};

    use super::*;

    fn translated(
        method: Method,
        target: &'static str,
        lines: &[(&'static str, &'static str)],
    ) -> request::Parts {
        let mut request = Request::builder().method(method).uri(target);
        for (name, value) in lines {
            request = request.header(*name, *value);
        }
        translate_request(request.body(()).unwrap().into_parts().0, "https").unwrap()
    }

    #[test]
    fn host_becomes_authority_and_http1_headers_are_removed() {
        let lines = [
            ("host", "api.test:8443"),
            ("connection", "TE, Upgrade"),
            ("te", "trailers"),
            ("upgrade", "websocket"),
            ("transfer-encoding", "chunked"),
            ("content-length", "3"),
            ("cookie", "a=1; b=2"),
        ];
        let head = translated(Method::POST, "/a//b%2f?x=1&&y", &lines);
        assert_eq!(head.uri, "https://api.test:8443/a//b%2f?x=1&&y");
        assert_eq!(head.version, Version::HTTP_2);
        let expected: HeaderMap = [("te", "trailers"), ("cookie", "a=1; b=2")]
            .map(|(n, v)| (n.parse().unwrap(), v.parse().unwrap()))
            .into_iter()
            .collect();
        assert_eq!(head.headers, expected);
    }

    #[test]
    fn asterisk_target_is_preserved() {
        let head = translated(Method::OPTIONS, "*", &[("host", "api.test")]);
        assert_eq!(head.uri.path_and_query().unwrap().as_str(), "*");
        assert_eq!(head.uri.authority().unwrap(), "api.test");
    }

    #[test]
    fn target_without_a_path_becomes_the_root() {
        assert_eq!(
            translated(Method::GET, "other.test:80", &[("host", "api.test")]).uri,
            "https://api.test/"
        );
    }

    fn frame(kind: u8, payload: &[u8]) -> Vec<u8> {
        let mut frame = u32::try_from(payload.len()).unwrap().to_be_bytes()[1..].to_vec();
        frame.extend([kind, 0, 0, 0, 0, 0]);
        frame.extend(payload);
        frame
    }

    /// Parses each prefix of `bytes` in turn. Returns `None` if they are not a server preface.
    fn parse_incrementally(bytes: &[u8]) -> Option<ServerPreface> {
        for length in 0..bytes.len() {
            match parse_preface(&bytes[..length]) {
                ParsedPreface::Incomplete => {}
                ParsedPreface::Complete(_) => panic!("preface parsed from only {length} bytes"),
                ParsedPreface::NotHttp2 => return None,
            }
        }
        match parse_preface(bytes) {
            ParsedPreface::Complete(preface) => Some(preface),
            ParsedPreface::Incomplete | ParsedPreface::NotHttp2 => None,
        }
    }

    #[test]
    fn parses_split_preface_and_rejects_other_data() {
        assert_eq!(
            parse_incrementally(&frame(SETTINGS_FRAME, &[])),
            Some(ServerPreface { max_streams: None })
        );
        let settings = [
            0, 4, 0, 0, 0, 9, 0, 3, 0, 0, 1, 0, 0, 3, 0, 0, 0, 7, 0, 5, 0, 0, 64, 0,
        ];
        assert_eq!(
            parse_incrementally(&frame(SETTINGS_FRAME, &settings)),
            Some(ServerPreface {
                max_streams: Some(7)
            })
        );
        assert_eq!(parse_incrementally(&frame(7, &[0; 8])), None);
        assert_eq!(
            parse_incrementally(b"HTTP/1.1 400 Bad Request\r\n\r\n"),
            None
        );
        assert_eq!(
            parse_incrementally(&frame(SETTINGS_FRAME, &vec![0; MAX_PREFACE_LEN])),
            None
        );
    }

    #[test]
    fn preface_is_reported_when_its_last_byte_is_read() {
        let (sender, mut preface) = oneshot::channel();
        let read_times = Arc::new(AtomicInstant::default());
        let mut observer = ReadObserver {
            read_times,
            preface: Some((Vec::new(), sender)),
        };
        for byte in frame(SETTINGS_FRAME, &[0, 3, 0, 0, 0, 7]) {
            assert_eq!(preface.try_recv(), Err(oneshot::error::TryRecvError::Empty));
            observer.record_read(&[byte]);
        }
        assert_eq!(
            preface.try_recv(),
            Ok(ServerPreface {
                max_streams: Some(7)
            })
        );
    }

    #[tokio::test]
    async fn handshake_fails_if_the_client_preface_cannot_be_written() {
        let (mut socket, _server) = UnixStream::pair().unwrap();
        socket.shutdown().await.unwrap();
        let error = Http2Connection::handshake(Box::new(socket), "http")
            .await
            .unwrap_err();
        assert!(matches!(error, ConnectError::Handshake(_)), "{error}");
    }

    async fn reserved_stream() -> (Http2Stream, UnixStream) {
        let (socket, mut server) = UnixStream::pair().unwrap();
        server.write_all(&frame(SETTINGS_FRAME, &[])).await.unwrap();
        (
            Http2Pool::default().put(
                Http2Connection::handshake(Box::new(socket), "http")
                    .await
                    .unwrap(),
            ),
            server,
        )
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
        let closed = async {
            while !stream.connection.sender.is_closed() {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(20), closed)
            .await
            .unwrap();
        assert_never_written(stream, "api.test").await;
    }
}
