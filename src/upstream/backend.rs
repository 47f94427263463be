//! One address of the upstream, with its pooled connections and its reachability.

use std::{
    fmt,
    net::SocketAddr,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use http::HeaderValue;
use parking_lot::{Mutex, MutexGuard};

use super::{
    ConnectError, ConnectionKind, HostPolicy, HttpVersion, Purpose, Settings, Target,
    connect::{self, ConnectedSocket},
    http1::{self, Http1Checkout, Pool, Uploads},
    http2::{Http2Connection, Http2Pool},
};
use crate::tls;

/// An unreachable address is skipped for as long as it has been unreachable, within these bounds.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);

/// One address of one entry in `upstream.url`. Dropping it closes its idle connections.
#[derive(Debug)]
pub struct Backend {
    pub(super) target: Target,
    /// `None` for a Unix socket.
    pub(super) address: Option<SocketAddr>,
    /// Replaces the `Host` header, which is built for the first URL before an address is chosen.
    pub(super) host: Option<HeaderValue>,
    http: HttpVersion,
    /// Idle HTTP/1.1 connections.
    pub(super) pool: Arc<Pool>,
    /// Protected requests get separate HTTP/2 connections. An upstream may close a connection after too many stream
    /// resets, so on a shared connection a client could break protected requests by cancelling unprotected ones.
    http2_protected: Http2Pool,
    http2_streamed: Http2Pool,
    /// Whether the upstream chose HTTP/1.1 when it was last offered both versions.
    prefers_http1: AtomicBool,
    /// Whether `outage` is set, readable without the lock.
    is_down: AtomicBool,
    /// While the address is unreachable, the time from the first failure to the next retry.
    outage: Mutex<Option<Range<Instant>>>,
}

impl Backend {
    pub(super) fn new(target: &Target, address: Option<SocketAddr>, settings: &Settings) -> Arc<Self> {
        let has_own_host = settings.host == HostPolicy::Upstream && settings.targets.len() > 1;
        Arc::new(Self {
            target: target.clone(),
            address,
            host: HeaderValue::try_from(target.authority()).ok().filter(|_| has_own_host),
            http: settings.http,
            pool: Arc::default(),
            http2_protected: Http2Pool::default(),
            http2_streamed: Http2Pool::default(),
            prefers_http1: AtomicBool::new(false),
            is_down: AtomicBool::new(false),
            outage: Mutex::default(),
        })
    }

    /// Returns whether the last attempt to connect failed.
    pub(super) fn is_down(&self) -> bool {
        self.is_down.load(Relaxed)
    }

    /// Returns whether the caller should try this unreachable address again. Only one caller gets `true` per delay.
    pub(super) fn claim_retry(&self, now: Instant) -> bool {
        let mut outage = self.outage();
        let Some(outage) = outage.as_mut().filter(|outage| outage.end <= now) else { return false };
        outage.end = now + now.duration_since(outage.start).clamp(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
        true
    }

    /// Records the result of an attempt to connect, and logs a change.
    pub(super) fn record_attempt(&self, error: Option<&ConnectError>, now: Instant) {
        let mut outage = self.outage();
        match (error, outage.is_some()) {
            (Some(error), false) => {
                *outage = Some(now..now + MIN_RETRY_DELAY);
                tracing::warn!(address = %self, %error, "skipping an unreachable upstream address");
            }
            (None, true) => {
                *outage = None;
                tracing::info!(address = %self, "an upstream address is reachable again");
            }
            (Some(_), true) | (None, false) => {}
        }
        self.is_down.store(error.is_some(), Relaxed);
    }

    fn outage(&self) -> MutexGuard<'_, Option<Range<Instant>>> {
        self.outage.lock()
    }

    /// Returns a pooled connection that has been idle for at most `max_idle`.
    pub(super) fn take_idle(&self, purpose: Purpose, now: Instant, max_idle: Duration) -> Option<ConnectionKind> {
        let (http1, http2) = self.allowed_versions(purpose);
        let stream = if http2 { self.http2_pool(purpose).take(now, max_idle, None) } else { None };
        match stream {
            Some(stream) => Some(ConnectionKind::Http2(stream)),
            None if http1 => {
                Some(ConnectionKind::Http1(Box::new(Http1Checkout::new(self.pool.take(now, max_idle)?, &self.pool))))
            }
            None => None,
        }
    }

    fn http2_pool(&self, purpose: Purpose) -> &Http2Pool {
        if purpose == Purpose::Protected { &self.http2_protected } else { &self.http2_streamed }
    }

    /// Opens a connection, or shares an HTTP/2 connection that another task is opening. `max_idle` is `None` if the
    /// connection must be new. The caller must apply a timeout.
    pub(super) async fn connect(
        &self,
        settings: &Settings,
        uploads: &Arc<Uploads>,
        purpose: Purpose,
        started: Instant,
        max_idle: Option<Duration>,
    ) -> Result<ConnectionKind, ConnectError> {
        let http2_pool = self.http2_pool(purpose);
        let (http1, http2) = self.allowed_versions(purpose);
        // When HTTP/2 is expected, connect one at a time so that concurrent requests share a connection.
        let _connect_guard = if http2 && !(http1 && self.prefers_http1.load(Relaxed)) {
            let guard = http2_pool.connect_lock.lock().await;
            // A connection opened while this task waited for the lock counts as new.
            let created_after = max_idle.is_none().then_some(started);
            if let Some(stream) =
                http2_pool.take(Instant::now(), max_idle.unwrap_or(http1::IDLE_TIMEOUT), created_after)
            {
                return Ok(ConnectionKind::Http2(stream));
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
        let ConnectedSocket { socket, negotiated_http2 } = connect::dial(self, settings, alpn).await?;
        let encrypted = matches!(self.target, Target::Tls { .. });
        if negotiated_http2 || (http2 && !encrypted) {
            self.prefers_http1.store(false, Relaxed);
            Ok(ConnectionKind::Http2(http2_pool.put(Http2Connection::handshake(socket).await?)))
        } else if http1 {
            self.prefers_http1.fetch_or(http2, Relaxed);
            let connection = connect::handshake_http1(socket, uploads).await?;
            Ok(ConnectionKind::Http1(Box::new(Http1Checkout::new(connection, &self.pool))))
        } else {
            Err(ConnectError::NotHttp2)
        }
    }

    /// Returns whether HTTP/1.1 and HTTP/2, in that order, are allowed for `purpose`.
    fn allowed_versions(&self, purpose: Purpose) -> (bool, bool) {
        let encrypted = matches!(self.target, Target::Tls { .. });
        match self.http {
            HttpVersion::Http1 => (true, false),
            HttpVersion::Http2 => (false, true),
            HttpVersion::Auto => (true, encrypted && purpose != Purpose::Upgrade),
        }
    }
}

impl fmt::Display for Backend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.address {
            Some(address) => address.fmt(f),
            None => self.target.fmt(f),
        }
    }
}
