//! HTTP/2 upstream connections and their pool.
//!
//! A connection gets new requests only if it has received data recently, so that a hung connection does not accumulate
//! requests with unknown outcomes.

mod tracked_io;
mod translate;

use std::{
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use http::{Request, Response};
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tokio_util::task::AbortOnDropHandle;

use self::tracked_io::TrackedIo;
use super::{
    BoxError, ConnectError, HeaderFlags, RequestBody, SendError, SendState, UpstreamBody, UpstreamPermit,
    body::TrackedBody,
    headers::{self, NominatedHeaders},
    pool::IDLE_TIMEOUT,
    socket::Socket,
};
use crate::runtime::atomic_instant::AtomicInstant;

/// Maximum concurrent streams per connection, even if the upstream allows more.
const MAX_STREAMS: usize = 100;

/// Flow-control window of one stream, in bytes.
const STREAM_WINDOW: u32 = 128 * 1024;

/// Flow-control window of a connection, in bytes. It exceeds the sum of all stream windows, so that a slow reader
/// cannot block other streams.
const CONNECTION_WINDOW: u32 = STREAM_WINDOW * 101;

/// Maximum size of a response head. Generous, because exceeding it loses the response to a request that has already
/// executed.
const MAX_HEADER_BYTES: u32 = 512 * 1024;

/// Keepalive interval for connections with open streams. gRPC servers reject pings sent more often than every five
/// minutes. TCP keepalive detects a dead host sooner.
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
    /// The concurrent stream limit, from the upstream's first SETTINGS frame. If the upstream lowers it later, it
    /// refuses the excess streams.
    max_streams: usize,
    /// `http` or `https`
    scheme: &'static str,
    _task: AbortOnDropHandle<()>,
}

/// A reservation for one stream on a connection, released on drop.
#[derive(Debug)]
pub(super) struct Http2Stream {
    connection: Arc<Http2Connection>,
    permit: Option<UpstreamPermit>,
}

impl Drop for Http2Stream {
    fn drop(&mut self) {
        self.connection.active_streams.fetch_sub(1, Relaxed);
    }
}

impl Http2Pool {
    /// Reserves a stream on the newest connection that has capacity, received data within `max_idle` and was opened
    /// after `created_after`.
    pub(super) fn take(&self, now: Instant, max_idle: Duration, created_after: Option<Instant>) -> Option<Http2Stream> {
        let mut connections = self.lock();
        let (retained, dropped) =
            std::mem::take(&mut *connections).into_iter().partition(|connection| connection.should_retain(now));
        *connections = retained;
        let usable = |connection: &&Arc<Http2Connection>| {
            connection.time_since_read(now) <= max_idle
                && created_after.is_none_or(|created_after| connection.read_times.created().into_std() > created_after)
        };
        let stream = connections.iter().rev().filter(usable).find_map(Http2Connection::reserve_stream);
        drop(connections);
        drop::<Vec<_>>(dropped);
        stream
    }

    /// Adds a new connection and reserves its first stream. Also closes all idle connections, because a new one is
    /// opened only when none of them could be used.
    pub(super) fn put(&self, connection: Http2Connection) -> Http2Stream {
        connection.active_streams.store(1, Relaxed);
        let connection = Arc::new(connection);
        let mut connections = self.lock();
        let (retained, dropped): (Vec<_>, Vec<_>) = std::mem::take(&mut *connections)
            .into_iter()
            .partition(|connection| connection.active_streams.load(Relaxed) > 0);
        *connections = retained;
        connections.push(Arc::clone(&connection));
        drop(connections);
        drop(dropped);
        Http2Stream { connection, permit: None }
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Arc<Http2Connection>>> {
        self.connections.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Http2Connection {
    /// Performs the HTTP/2 handshake and waits for the server preface. No request is sent before that, so a failure
    /// proves that nothing was executed. The caller must apply a timeout.
    pub(super) async fn handshake(socket: Socket) -> Result<Self, ConnectError> {
        let scheme = if matches!(socket, Socket::Tls(_)) { "https" } else { "http" };
        let (tracked_io, read_times, preface) = TrackedIo::new(socket);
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
        let preface = preface.await.map_err(|_| ConnectError::NotHttp2)?;
        let max_streams = preface
            .max_streams
            .and_then(|streams| usize::try_from(streams).ok())
            .unwrap_or(MAX_STREAMS)
            .min(MAX_STREAMS);
        Ok(Self { sender, read_times, active_streams: AtomicUsize::new(0), max_streams, scheme, _task: task })
    }

    fn time_since_read(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.read_times.last().into_std())
    }

    fn should_retain(&self, now: Instant) -> bool {
        let idle = self.active_streams.load(Relaxed) == 0 && self.time_since_read(now) > IDLE_TIMEOUT;
        !self.sender.is_closed() && !idle
    }

    /// Reserves a stream if there is capacity. The caller must hold the pool lock, which makes the check and increment
    /// atomic.
    fn reserve_stream(self: &Arc<Self>) -> Option<Http2Stream> {
        let has_capacity = !self.sender.is_closed() && self.active_streams.load(Relaxed) < self.max_streams;
        has_capacity.then(|| {
            self.active_streams.fetch_add(1, Relaxed);
            Http2Stream { connection: Arc::clone(self), permit: None }
        })
    }
}

impl Http2Stream {
    /// See [`super::Connection::with_permit`].
    pub(super) fn hold_permit(&mut self, permit: UpstreamPermit) {
        self.permit = Some(permit);
    }

    /// See [`UpstreamBody::release_permit`].
    pub(super) fn release_permit(&mut self) {
        self.permit = None;
    }

    /// See [`super::Connection::send`]. Dropping the future resets the stream.
    pub(super) async fn send(self, request: Box<Request<RequestBody>>) -> Result<Response<UpstreamBody>, SendError> {
        let (head, body) = request.into_parts();
        let nominated = head.extensions.get::<NominatedHeaders>().cloned().unwrap_or_default();
        let unsent_error = |body, source: BoxError| SendError {
            state: SendState::NeverWritten,
            request: Some(Box::new(Request::from_parts(head.clone(), body))),
            source,
        };
        let translated = match translate::request(head.clone(), self.connection.scheme) {
            Ok(translated) => translated,
            Err(error) => return Err(unsent_error(body, error.into())),
        };
        let request = Request::from_parts(translated, TrackedBody::http2(body, nominated));
        match self.connection.sender.clone().try_send_request(request).await {
            Ok(response) => {
                let (head, body) = response.into_parts();
                let flags = HeaderFlags::scan(&head.headers);
                let nominated = headers::nominated(&head.headers);
                let head = headers::rewrite_response(head, flags, &nominated);
                Ok(Response::from_parts(head, UpstreamBody::http2(body, self, nominated)))
            }
            Err(mut error) => Err(match error.take_message() {
                Some(request) => unsent_error(request.into_body().into_inner(), error.into_error().into()),
                None => {
                    let error = error.into_error();
                    let state = if is_refused(&error) { SendState::Refused } else { SendState::ResponseLost };
                    SendError { state, request: None, source: error.into() }
                }
            }),
        }
    }
}

/// Returns whether the upstream guarantees that it did not process the stream (RFC 9113 §8.7): it sent
/// `REFUSED_STREAM`, or a `GOAWAY` whose last stream ID is lower than this stream's ID.
///
/// `h2` reports a `GOAWAY` error only to streams above that ID. Other streams fail with the connection's error.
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
