//! One address of the upstream, with its pooled connections, its choice of HTTP version and its
//! health.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use http::HeaderValue;
use parking_lot::Mutex;

use super::{
    ConnectError, ConnectionKind, HostPolicy, HttpVersion, Purpose, Settings, Target, connect,
    http1::{self, Http1Checkout, Http1Connection, Uploads, pool::Pool},
    http2::{Http2Connection, Http2Pool},
};
use crate::tls;

/// An address that is down is skipped for as long as it has been down, within these bounds.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);

/// Whether an address takes requests, from best to worst. One that is not `Up` is *down*, and is
/// skipped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Health {
    Up,
    /// It accepts connections, but loses responses or returns gateway errors. Only another response
    /// shows recovery.
    Failing,
    /// The last attempt to connect failed.
    Unreachable,
}

#[derive(Debug)]
struct Outage {
    health: Health,
    started: Instant,
    retry_at: Instant,
}

/// One address of one entry in `upstream.url`. Dropping it closes its idle connections.
#[derive(Debug, derive_more::Display)]
#[display("{}", pool.address)]
pub struct Endpoint {
    pub(super) target: Target,
    /// `None` for a Unix socket.
    pub(super) address: Option<SocketAddr>,
    /// The `Host` header for this address, if each URL has its own. It replaces the one in the
    /// request, which is built for the first URL before an address is chosen.
    pub(super) host: Option<HeaderValue>,
    http: HttpVersion,
    /// Idle HTTP/1.1 connections.
    pub(super) pool: Arc<Pool>,
    /// Protected requests get separate HTTP/2 connections. An upstream may close a connection after
    /// too many stream resets, so on a shared connection a client could break protected requests by
    /// cancelling unprotected ones.
    http2_protected: Http2Pool,
    /// HTTP/2 connections for all other requests.
    http2_streamed: Http2Pool,
    /// Whether the upstream chose HTTP/1.1 when it was last offered both versions.
    prefers_http1: AtomicBool,
    /// Whether `outage` is set, readable without the lock.
    is_down: AtomicBool,
    outage: Mutex<Option<Outage>>,
    /// The number of consecutive requests that failed after they were sent.
    failures: AtomicU32,
}

impl Endpoint {
    pub(super) fn new(
        target: &Target,
        address: Option<SocketAddr>,
        settings: &Settings,
    ) -> Arc<Self> {
        let has_own_host = settings.host == HostPolicy::Upstream && settings.targets.len() > 1;
        Arc::new(Self {
            target: target.clone(),
            address,
            host: HeaderValue::try_from(target.authority())
                .ok()
                .filter(|_| has_own_host),
            http: settings.http,
            pool: Arc::new(Pool::new(target, address, settings.idle_reuse)),
            http2_protected: Http2Pool::default(),
            http2_streamed: Http2Pool::default(),
            prefers_http1: AtomicBool::new(false),
            is_down: AtomicBool::new(false),
            outage: Mutex::default(),
            failures: AtomicU32::new(0),
        })
    }

    pub(super) fn is_down(&self) -> bool {
        self.is_down.load(Relaxed)
    }

    pub(super) fn health(&self) -> Health {
        self.outage
            .lock()
            .as_ref()
            .map_or(Health::Up, |outage| outage.health)
    }

    /// Returns whether the caller should try this address although it is down. Only one caller gets
    /// `true` per delay.
    pub(super) fn claim_retry(&self, now: Instant) -> bool {
        let mut outage = self.outage.lock();
        let Some(outage) = outage.as_mut().filter(|outage| outage.retry_at <= now) else {
            return false;
        };
        outage.retry_at = now
            + now
                .duration_since(outage.started)
                .clamp(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
        true
    }

    /// Records the result of an attempt to connect, and logs a change.
    pub(super) fn record_attempt(&self, error: Option<&ConnectError>, now: Instant) {
        let Some(error) = error else {
            return self.end_outage(Health::Unreachable);
        };
        if self.begin_outage(Health::Unreachable, now) {
            tracing::warn!(address = %self, %error, "skipping an unreachable upstream address");
        }
    }

    /// Records a response that shows that the application is running.
    pub(super) fn record_success(&self) {
        // Usually nothing changes, so avoid writes to memory that all workers share.
        if self.failures.load(Relaxed) > 0 || self.is_down() {
            self.failures.store(0, Relaxed);
            self.end_outage(Health::Failing);
        }
    }

    /// Records a lost response or a gateway error, and returns the number of consecutive ones.
    pub(super) fn record_failure(&self) -> u32 {
        self.failures.fetch_add(1, Relaxed).saturating_add(1)
    }

    /// Starts to skip the address. Returns `false` if it is already down.
    pub(super) fn begin_outage(&self, health: Health, now: Instant) -> bool {
        let mut outage = self.outage.lock();
        let was_up = outage.is_none();
        outage.get_or_insert(Outage {
            health,
            started: now,
            retry_at: now + MIN_RETRY_DELAY,
        });
        self.is_down.store(true, Relaxed);
        was_up
    }

    /// Stops skipping the address if it has this `health`.
    fn end_outage(&self, health: Health) {
        let mut outage = self.outage.lock();
        if outage.take_if(|outage| outage.health == health).is_some() {
            self.is_down.store(false, Relaxed);
            tracing::info!(address = %self, "an upstream address is reachable again");
        }
    }

    /// Returns a pooled connection. `max_idle` applies to HTTP/2, because the HTTP/1.1 pool has a
    /// stricter rule.
    pub(super) fn take_idle(
        &self,
        purpose: Purpose,
        now: Instant,
        max_idle: Duration,
    ) -> Option<ConnectionKind> {
        if self.allows_http2(purpose)
            && let Some(stream) = self.http2_pool(purpose).take(now, max_idle, None)
        {
            return Some(ConnectionKind::Http2(stream));
        }
        if !self.allows_http1() {
            return None;
        }
        let connection = self.pool.take(now)?;
        Some(ConnectionKind::Http1(Box::new(Http1Checkout::new(
            connection, &self.pool, true,
        ))))
    }

    fn http2_pool(&self, purpose: Purpose) -> &Http2Pool {
        if purpose == Purpose::Protected {
            &self.http2_protected
        } else {
            &self.http2_streamed
        }
    }

    /// Opens a connection, or shares an HTTP/2 connection that another task is opening. The caller
    /// applies the timeout.
    ///
    /// A shared connection must have been active within `reuse_within` or, if that is `None`,
    /// opened after `started`.
    pub(super) async fn connect(
        &self,
        settings: &Settings,
        uploads: &Arc<Uploads>,
        purpose: Purpose,
        started: Instant,
        reuse_within: Option<Duration>,
    ) -> Result<ConnectionKind, ConnectError> {
        let http2_pool = self.http2_pool(purpose);
        // When HTTP/2 is expected, connect one at a time so that concurrent requests share a
        // connection.
        let _connect_guard = if self.expects_http2(purpose) {
            let guard = http2_pool.connect_lock.lock().await;
            let (max_idle, created_after) = match reuse_within {
                Some(max_idle) => (max_idle, None),
                None => (http1::IDLE_TIMEOUT, Some(started)),
            };
            if let Some(stream) = http2_pool.take(Instant::now(), max_idle, created_after) {
                return Ok(ConnectionKind::Http2(stream));
            }
            // If the previous lock holder negotiated HTTP/1.1, unlock so that the other tasks
            // connect in parallel.
            self.expects_http2(purpose).then_some(guard)
        } else {
            None
        };
        let (allows_http1, allows_http2) = (self.allows_http1(), self.allows_http2(purpose));
        let alpn: &[&[u8]] = match (allows_http1, allows_http2) {
            (true, true) => &[tls::ALPN_H2, tls::ALPN_H1],
            (false, true) => &[tls::ALPN_H2],
            (_, false) => &[tls::ALPN_H1],
        };
        let (socket, negotiated_http2) = connect::dial(self, settings, alpn).await?;
        // Without TLS there is no negotiation, and HTTP/2 is allowed only if the configuration
        // requires it.
        if negotiated_http2 || (allows_http2 && !self.is_encrypted()) {
            self.prefers_http1.store(false, Relaxed);
            let scheme = if self.is_encrypted() { "https" } else { "http" };
            Ok(ConnectionKind::Http2(
                http2_pool.put(Http2Connection::handshake(socket, scheme).await?),
            ))
        } else if allows_http1 {
            if allows_http2 {
                self.prefers_http1.store(true, Relaxed);
            }
            let connection = Http1Connection::handshake(socket, uploads).await?;
            Ok(ConnectionKind::Http1(Box::new(Http1Checkout::new(
                connection, &self.pool, false,
            ))))
        } else {
            Err(ConnectError::NotHttp2)
        }
    }

    fn is_encrypted(&self) -> bool {
        matches!(self.target, Target::Tls { .. })
    }

    fn allows_http1(&self) -> bool {
        self.http != HttpVersion::Http2
    }

    fn allows_http2(&self, purpose: Purpose) -> bool {
        match self.http {
            HttpVersion::Http1 => false,
            HttpVersion::Http2 => true,
            HttpVersion::Auto => self.is_encrypted() && purpose != Purpose::Upgrade,
        }
    }

    /// Returns whether a new connection will probably use HTTP/2.
    fn expects_http2(&self, purpose: Purpose) -> bool {
        self.http == HttpVersion::Http2
            || (self.allows_http2(purpose) && !self.prefers_http1.load(Relaxed))
    }
}
