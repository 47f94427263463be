//! The HTTP/1.1 and HTTP/2 client for the upstream API.
//!
//! Sending takes two steps, so that after connecting the proxy can check that its lease on the idempotency key is still
//! valid: [`Upstream::checkout`] returns a [`Connection`], and [`Connection::send`] sends one request on it. On
//! failure, [`SendError::state`] reports how much of the request the upstream may have received, which determines
//! whether a retry is safe.
//!
//! [`headers`] rewrites messages for forwarding. The caller is responsible for retries and for all timeouts except
//! `connect_timeout`.

mod body;
mod connect;
pub mod headers;
mod http1;
mod http2;
mod pool;
mod socket;

use std::{
    io,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::combinators::UnsyncBoxBody;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::timeout,
};

pub use self::{
    body::{UpstreamBody, check_complete},
    headers::{forwarded::ViaPseudonym, presence::HeaderFlags},
    http1::tracked_io::WriteProgress,
    socket::limit_unsent_bytes,
};
use self::{
    connect::ConnectedSocket,
    http1::Http1Checkout,
    http2::{Http2Connection, Http2Pool, Http2Stream},
};
use crate::tls;

/// A type-erased error.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The body of an upstream request. Its `size_hint` and `is_end_stream` determine the framing headers.
pub type RequestBody = UnsyncBoxBody<Bytes, BoxError>;

/// The validated `[upstream]` configuration section.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The upstream address.
    pub target: Target,
    /// The HTTP version to use.
    pub http: HttpVersion,
    /// The TLS client configuration. Always set for [`Target::Tls`].
    pub tls: Option<tls::Client>,
    /// Timeout for opening a connection, including the DNS lookup. Also limits the wait for an [`UpstreamPermit`].
    pub connect_timeout: Duration,
    /// How long to wait for the response headers, and then for each chunk of a response body that is being buffered.
    pub response_timeout: Duration,
    /// Total time limit for a protected request. The request keeps running after `response_timeout`, up to this limit,
    /// so that a slow response can still be stored for retries.
    pub max_execution: Duration,
    /// A protected request does not reuse a connection that has been idle for longer than this.
    pub idle_reuse: Duration,
    /// Maximum number of concurrent protected requests.
    pub max_connections: usize,
    /// The `Host` header to send.
    pub host: HostPolicy,
    /// The forwarding headers to add.
    pub forwarded: ForwardedStyle,
}

/// The upstream address (`upstream.url`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target {
    /// `http://host:port`. The host is resolved for each new connection.
    Tcp {
        /// Host name or IP address, without brackets.
        host: String,
        /// TCP port.
        port: u16,
    },
    /// `https://host:port`
    Tls {
        /// Host name or IP address, without brackets.
        host: String,
        /// TCP port.
        port: u16,
    },
    /// `unix:PATH`
    Unix(PathBuf),
}

impl Target {
    /// Returns the host (or socket path) and port, for trace attributes.
    #[must_use]
    pub fn address(&self) -> (String, Option<u16>) {
        match self {
            Self::Tcp { host, port } | Self::Tls { host, port } => (host.clone(), Some(*port)),
            Self::Unix(path) => (path.display().to_string(), None),
        }
    }
}

/// The HTTP version for upstream connections (`upstream.http`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::EnumString, strum::VariantNames)]
#[strum(serialize_all = "kebab-case")]
pub enum HttpVersion {
    /// Negotiate with ALPN over TLS. Use HTTP/1.1 without TLS.
    Auto,
    /// HTTP/1.1.
    #[strum(serialize = "1.1")]
    Http1,
    /// HTTP/2, with prior knowledge if TLS is not used.
    #[strum(serialize = "2")]
    Http2,
}

/// The `Host` header to send to the upstream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::EnumString, strum::VariantNames)]
#[strum(serialize_all = "kebab-case")]
pub enum HostPolicy {
    /// The value the client sent.
    Preserve,
    /// The authority of `upstream.url`.
    Upstream,
}

/// The forwarding headers to add to upstream requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::EnumString, strum::VariantNames)]
#[strum(serialize_all = "kebab-case")]
pub enum ForwardedStyle {
    /// `X-Forwarded-For`, `X-Forwarded-Host` and `X-Forwarded-Proto`.
    XForwarded,
    /// `Forwarded` (RFC 7239).
    Forwarded,
    /// Both styles.
    Both,
    /// Add nothing. Forwarding headers from untrusted peers are still removed.
    None,
}

/// The upstream client, with its connection pools and concurrency limits.
#[derive(Debug)]
pub struct Upstream {
    settings: Settings,
    /// Idle HTTP/1.1 connections.
    pool: Arc<pool::Pool>,
    /// Protected requests get separate HTTP/2 connections. An upstream may close a connection after too many stream
    /// resets, so on a shared connection a client could break protected requests by cancelling unprotected ones.
    http2_protected: Http2Pool,
    http2_streamed: Http2Pool,
    /// Whether the upstream chose HTTP/1.1 when it was last offered both versions.
    prefers_http1: AtomicBool,
    permits: Arc<Semaphore>,
    /// See [`Self::try_acquire_drain_permit`].
    event_stream_drain_permits: Arc<Semaphore>,
    drain_permits: Arc<Semaphore>,
}

/// A permit counted against `upstream.max_connections`. It is released when the last clone is dropped.
#[derive(Clone, Debug)]
pub struct UpstreamPermit {
    _permit: Arc<OwnedSemaphorePermit>,
}

/// Which idle connections a checkout may reuse before it opens a new one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    /// Any idle connection.
    Any,
    /// A connection idle for at most `idle_reuse`.
    Recent,
    /// Always use a new connection.
    New,
}

/// The kind of request a connection will carry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// A request that has claimed its idempotency key.
    Protected,
    /// A request without idempotency protection that is not a protocol upgrade.
    Streamed,
    /// An `Upgrade` request. Uses HTTP/1.1 unless the configuration requires HTTP/2.
    Upgrade,
}

/// An HTTP/1.1 connection or an HTTP/2 stream, reserved for one request.
#[derive(Debug)]
pub struct Connection {
    inner: ConnectionKind,
    reused: bool,
}

#[derive(Debug)]
enum ConnectionKind {
    Http1(Box<Http1Checkout>),
    Http2(Http2Stream),
}

/// How much of a failed request the upstream may have received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SendState {
    /// No bytes were written to the socket. The request is safe to retry on a new connection.
    NeverWritten,
    /// Part of the head was written. The outcome is unknown, because some servers (such as Python's `http.server`)
    /// treat EOF as the end of the head.
    HeadIncomplete,
    /// The upstream reported that it did not process the HTTP/2 stream, with `REFUSED_STREAM` or `GOAWAY` (RFC 9113
    /// §8.7). The request is safe to retry on a new connection.
    Refused,
    /// The upstream may have received the whole head or more. The outcome is unknown.
    ResponseLost,
}

/// An error from [`Connection::send`].
#[derive(Debug, thiserror::Error)]
#[error("{}: {source}", .state.description())]
pub struct SendError {
    /// How much of the request the upstream may have received.
    pub state: SendState,
    /// The unsent request, if it could be recovered. `None` does not imply that it was written: check `state`.
    pub request: Option<Box<Request<RequestBody>>>,
    /// The underlying error.
    pub source: BoxError,
}

/// A failure to connect to the upstream. No part of the request was sent.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// The DNS lookup failed.
    #[error("cannot resolve the upstream (upstream.url): {0}")]
    Resolve(#[source] io::Error),
    /// The connection was refused, the host was unreachable, or no socket could be created.
    #[error("cannot connect to the upstream (upstream.url): {0}")]
    Connect(#[source] io::Error),
    /// `connect_timeout` expired.
    #[error("timed out connecting to the upstream (upstream.connect_timeout)")]
    ConnectTimeout,
    /// The HTTP handshake failed.
    #[error("HTTP handshake with the upstream failed: {0}")]
    Handshake(#[source] hyper::Error),
    /// The TLS handshake failed. The message includes a suggested fix when one is known.
    #[error("TLS handshake with the upstream failed: {0}")]
    Tls(String),
    /// HTTP/2 was required, but the upstream does not support it.
    #[error("the upstream does not support HTTP/2; set upstream.http = \"auto\" to allow HTTP/1.1")]
    NotHttp2,
}

impl SendState {
    /// Returns a short description for error messages.
    #[must_use]
    pub fn description(self) -> &'static str {
        match self {
            Self::NeverWritten => "request never written",
            Self::HeadIncomplete => "request head not completely written",
            Self::Refused => "request refused before processing",
            Self::ResponseLost => "response lost",
        }
    }
}

impl Upstream {
    /// Creates a client. Connections are opened on demand.
    #[must_use]
    pub fn new(settings: Settings) -> Self {
        let limit = settings.max_connections.min(Semaphore::MAX_PERMITS);
        Self {
            settings,
            pool: Arc::default(),
            http2_protected: Http2Pool::default(),
            http2_streamed: Http2Pool::default(),
            prefers_http1: AtomicBool::new(false),
            permits: Arc::new(Semaphore::new(limit)),
            event_stream_drain_permits: Arc::new(Semaphore::new(limit)),
            drain_permits: Arc::new(Semaphore::new(limit)),
        }
    }

    /// Returns the settings.
    #[must_use]
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Acquires a permit for a protected request. Returns `None` if none is available within `connect_timeout`.
    pub async fn acquire_permit(&self) -> Option<UpstreamPermit> {
        let permit = timeout(self.settings.connect_timeout, Arc::clone(&self.permits).acquire_owned()).await;
        // The semaphore is never closed.
        permit.ok()?.ok().map(|permit| UpstreamPermit { _permit: Arc::new(permit) })
    }

    /// Acquires a permit to keep reading a response after its client has disconnected, or returns `None` at the limit.
    ///
    /// These permits are separate from request permits, so abandoned responses cannot starve protected requests. Event
    /// streams may never end, so they have their own limit. Each limit equals `max_connections`.
    pub fn try_acquire_drain_permit(&self, is_event_stream: bool) -> Option<UpstreamPermit> {
        let semaphore = if is_event_stream { &self.event_stream_drain_permits } else { &self.drain_permits };
        let permit = Arc::clone(semaphore).try_acquire_owned();
        permit.ok().map(|permit| UpstreamPermit { _permit: Arc::new(permit) })
    }

    /// Waits for unfinished uploads, which occur when the upstream responds before it has read the whole request body.
    pub async fn wait_for_uploads(&self) {
        self.pool.pending_uploads.close();
        self.pool.pending_uploads.wait().await;
    }

    /// Returns a connection for one request, reusing a pooled one or connecting within `connect_timeout`.
    pub async fn checkout(&self, freshness: Freshness, purpose: Purpose) -> Result<Connection, ConnectError> {
        let started = Instant::now();
        let max_idle = match freshness {
            Freshness::Any => Some(pool::IDLE_TIMEOUT),
            Freshness::Recent => Some(self.settings.idle_reuse),
            Freshness::New => None,
        };
        if let Some(connection) = max_idle.and_then(|max_idle| self.take_idle(purpose, started, max_idle)) {
            return Ok(connection);
        }
        let deadline = tokio::time::Instant::from_std(started) + self.settings.connect_timeout;
        // Boxed to keep this future small: most requests reuse a connection.
        let connecting = Box::pin(self.connect(purpose, started, max_idle, deadline));
        tokio::time::timeout_at(deadline, connecting).await.unwrap_or(Err(ConnectError::ConnectTimeout))
    }

    /// Returns a pooled connection that has been idle for at most `max_idle`.
    fn take_idle(&self, purpose: Purpose, now: Instant, max_idle: Duration) -> Option<Connection> {
        let (http1, http2) = self.allowed_versions(purpose);
        let stream = if http2 { self.http2_pool(purpose).take(now, max_idle, None) } else { None };
        let inner = match stream {
            Some(stream) => ConnectionKind::Http2(stream),
            None if http1 => {
                ConnectionKind::Http1(Box::new(Http1Checkout::new(self.pool.take(now, max_idle)?, &self.pool)))
            }
            None => return None,
        };
        Some(Connection { inner, reused: true })
    }

    fn http2_pool(&self, purpose: Purpose) -> &Http2Pool {
        if purpose == Purpose::Protected { &self.http2_protected } else { &self.http2_streamed }
    }

    /// Opens a connection, or shares an HTTP/2 connection that another task is opening. `max_idle` is `None` if the
    /// connection must be new.
    async fn connect(
        &self,
        purpose: Purpose,
        started: Instant,
        max_idle: Option<Duration>,
        deadline: tokio::time::Instant,
    ) -> Result<Connection, ConnectError> {
        let http2_pool = self.http2_pool(purpose);
        let (http1, http2) = self.allowed_versions(purpose);
        // When HTTP/2 is expected, connect one at a time so that concurrent requests share a connection.
        let _connect_guard = if http2 && !(http1 && self.prefers_http1.load(Relaxed)) {
            let guard = http2_pool.connect_lock.lock().await;
            // A connection opened while this task waited for the lock counts as new.
            let created_after = max_idle.is_none().then_some(started);
            if let Some(stream) = http2_pool.take(Instant::now(), max_idle.unwrap_or(pool::IDLE_TIMEOUT), created_after)
            {
                return Ok(Connection { inner: ConnectionKind::Http2(stream), reused: false });
            }
            // If the previous lock holder negotiated HTTP/1.1, unlock so that the other tasks connect in parallel.
            Some(guard).filter(|_| !(http1 && self.prefers_http1.load(Relaxed)))
        } else {
            None
        };
        let alpn: &[&[u8]] = match (http1, http2) {
            (true, true) => &[tls::ALPN_H2, tls::ALPN_H1],
            (false, true) => &[tls::ALPN_H2],
            (_, false) => &[tls::ALPN_H1],
        };
        let ConnectedSocket { socket, negotiated_http2 } = connect::dial(&self.settings, alpn, deadline).await?;
        let encrypted = matches!(self.settings.target, Target::Tls { .. });
        let inner = if negotiated_http2 || (http2 && !encrypted) {
            self.prefers_http1.store(false, Relaxed);
            ConnectionKind::Http2(http2_pool.put(Http2Connection::handshake(socket).await?))
        } else if http1 {
            self.prefers_http1.fetch_or(http2, Relaxed);
            let connection = connect::handshake_http1(socket).await?;
            ConnectionKind::Http1(Box::new(Http1Checkout::new(connection, &self.pool)))
        } else {
            return Err(ConnectError::NotHttp2);
        };
        Ok(Connection { inner, reused: false })
    }

    /// Returns whether HTTP/1.1 and HTTP/2, in that order, are allowed for `purpose`.
    fn allowed_versions(&self, purpose: Purpose) -> (bool, bool) {
        let encrypted = matches!(self.settings.target, Target::Tls { .. });
        match self.settings.http {
            HttpVersion::Http1 => (true, false),
            HttpVersion::Http2 => (false, true),
            HttpVersion::Auto => (true, encrypted && purpose != Purpose::Upgrade),
        }
    }
}

impl Connection {
    /// Returns whether the connection was reused from a pool.
    #[must_use]
    pub fn is_reused(&self) -> bool {
        self.reused
    }

    /// Attaches `permit`, which is held until the connection is available for reuse or closed.
    #[must_use]
    pub fn with_permit(mut self, permit: &UpstreamPermit) -> Self {
        match &mut self.inner {
            ConnectionKind::Http1(checkout) => checkout.hold_permit(permit.clone()),
            ConnectionKind::Http2(stream) => stream.hold_permit(permit.clone()),
        }
        self
    }

    /// Returns a handle to the write progress of the request, or `None` on HTTP/2, where requests share a socket.
    #[must_use]
    pub fn progress(&self) -> Option<WriteProgress> {
        match &self.inner {
            ConnectionKind::Http1(checkout) => Some(checkout.progress()),
            ConnectionKind::Http2(_) => None,
        }
    }

    /// Sends a request prepared by [`headers::rewrite_request`] and waits for the final response head.
    ///
    /// Sets the framing headers, filters trailers, skips interim (1xx) responses and removes hop-by-hop headers from
    /// the response. There is no timeout. Dropping the future aborts the request.
    ///
    /// # Errors
    /// Returns a [`SendError`] with how much of the request the upstream may have received.
    pub fn send(
        self,
        request: impl Into<Box<Request<RequestBody>>>,
    ) -> impl Future<Output = Result<Response<UpstreamBody>, SendError>> {
        let request = request.into();
        async move {
            match self.inner {
                ConnectionKind::Http1(checkout) => checkout.send(request).await,
                ConnectionKind::Http2(stream) => stream.send(request).await,
            }
        }
    }
}

/// Opens and closes a connection, including the TLS handshake, without sending a request.
///
/// # Errors
/// Returns the reason the connection failed.
pub async fn check_connectivity(settings: &Settings) -> Result<(), ConnectError> {
    Upstream::new(settings.clone()).checkout(Freshness::New, Purpose::Streamed).await.map(drop)
}

#[cfg(test)]
mod tests;
