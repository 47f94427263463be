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
    ConnectError, ConnectionKind, HostPolicy, HttpVersion, Purpose, Requirements, Settings, Target,
    connect,
    http1::{self, Http1Checkout, Http1Connection, Uploads, pool::Pool},
    http2::{Http2Connection, Http2Pool, Http2Stream},
};
use crate::tls;

/// The bounds of the delay between two retries of an address that is down. The delay equals the
/// time for which the address has been down, so it doubles: retries come after 1, 2, 4, 8 seconds
/// and so on.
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

/// A period in which an address is down.
#[derive(Debug)]
struct Outage {
    health: Health,
    started: Instant,
    /// When one request may next try the address.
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
        let host = if has_own_host {
            HeaderValue::try_from(target.authority()).ok()
        } else {
            None
        };

        Arc::new(Self {
            target: target.clone(),
            address,
            host,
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
        match &*self.outage.lock() {
            Some(outage) => outage.health,
            None => Health::Up,
        }
    }

    /// Returns whether the caller should try this address although it is down. Only one caller gets
    /// `true` per delay.
    #[must_use]
    pub(super) fn claim_retry(&self, now: Instant) -> bool {
        let mut guard = self.outage.lock();
        let Some(outage) = guard.as_mut() else {
            return false;
        };
        if now < outage.retry_at {
            return false;
        }

        let down_for = now.duration_since(outage.started);
        outage.retry_at = now + down_for.clamp(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
        true
    }

    /// Records that an attempt to connect succeeded.
    pub(super) fn record_reachable(&self) {
        self.end_outage(Health::Unreachable);
    }

    /// Records that an attempt to connect failed.
    pub(super) fn record_unreachable(&self, error: &ConnectError, now: Instant) {
        let was_up = self.begin_outage(Health::Unreachable, now);
        if was_up {
            tracing::warn!(address = %self, %error, "skipping an unreachable upstream address");
        }
    }

    /// Records a response that shows that the application is running.
    pub(super) fn record_success(&self) {
        // Usually nothing changes. The check then avoids writes to memory that all workers share.
        if self.failures.load(Relaxed) > 0 || self.is_down() {
            self.failures.store(0, Relaxed);
            self.end_outage(Health::Failing);
        }
    }

    /// Records a lost response or a gateway error, and returns the number of consecutive ones.
    pub(super) fn record_failure(&self) -> u32 {
        self.failures.fetch_add(1, Relaxed).saturating_add(1)
    }

    /// Starts to skip the address, and returns whether it was up until now. An address that is
    /// already down keeps the `health` with which its outage began.
    pub(super) fn begin_outage(&self, health: Health, now: Instant) -> bool {
        let mut outage = self.outage.lock();
        if outage.is_some() {
            return false;
        }

        *outage = Some(Outage {
            health,
            started: now,
            retry_at: now + MIN_RETRY_DELAY,
        });
        self.is_down.store(true, Relaxed);
        true
    }

    /// Stops skipping the address if its outage is of the kind `health`. Each kind has its own
    /// proof of recovery. For example, a successful connect ends `Unreachable` but not `Failing`.
    fn end_outage(&self, health: Health) {
        let mut outage = self.outage.lock();
        let ended = outage.take_if(|outage| outage.health == health);
        if ended.is_some() {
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
        let created_after = None;
        if self.allows_http2(purpose)
            && let Some(stream) = self.http2_pool(purpose).take(now, max_idle, created_after)
        {
            return Some(ConnectionKind::Http2(stream));
        }

        if !self.allows_http1() {
            return None;
        }
        let connection = self.pool.take(now)?;
        let checkout = Http1Checkout::reused(connection, &self.pool);
        Some(ConnectionKind::Http1(Box::new(checkout)))
    }

    /// Opens a connection, or shares an HTTP/2 connection that another task is opening. The caller
    /// applies the timeout.
    pub(super) async fn connect(
        &self,
        settings: &Settings,
        uploads: &Arc<Uploads>,
        requirements: Requirements,
    ) -> Result<ConnectionKind, ConnectError> {
        let purpose = requirements.purpose;

        // When HTTP/2 is expected, tasks connect one at a time, so that they share a connection.
        let mut _connect_guard = None;
        if self.expects_http2(purpose) {
            let guard = self.http2_pool(purpose).connect_lock.lock().await;
            if let Some(stream) = self.share_http2(requirements) {
                return Ok(ConnectionKind::Http2(stream));
            }

            // The previous holder of the lock may have negotiated HTTP/1.1. The lock is then
            // released, so that the other tasks connect in parallel.
            if self.expects_http2(purpose) {
                _connect_guard = Some(guard);
            }
        }

        self.open(settings, uploads, purpose).await
    }

    /// Reserves a stream on an HTTP/2 connection that another task has opened.
    ///
    /// A `max_idle` of `None` asks for a new connection. One that was opened after the checkout
    /// began counts as new.
    fn share_http2(&self, requirements: Requirements) -> Option<Http2Stream> {
        let pool = self.http2_pool(requirements.purpose);
        let now = Instant::now();
        // The last argument of `take` is the time after which the connection must have been opened.
        match requirements.max_idle {
            Some(max_idle) => pool.take(now, max_idle, None),
            None => pool.take(now, http1::IDLE_TIMEOUT, Some(requirements.started)),
        }
    }

    /// Opens a connection with an HTTP version that both sides allow.
    async fn open(
        &self,
        settings: &Settings,
        uploads: &Arc<Uploads>,
        purpose: Purpose,
    ) -> Result<ConnectionKind, ConnectError> {
        let allows_http2 = self.allows_http2(purpose);
        let dialed = connect::dial(self, settings, self.alpn_protocols(purpose)).await?;

        // Without TLS there is no negotiation, and HTTP/2 is allowed only if the configuration
        // requires it.
        let uses_http2 = dialed.negotiated_http2 || (allows_http2 && !self.is_encrypted());
        if uses_http2 {
            self.prefers_http1.store(false, Relaxed);
            let scheme = if self.is_encrypted() { "https" } else { "http" };
            let connection = Http2Connection::handshake(dialed.socket, scheme).await?;
            // `put` adds the connection to the pool, and reserves its first stream for this
            // request.
            let stream = self.http2_pool(purpose).put(connection);
            return Ok(ConnectionKind::Http2(stream));
        }

        if !self.allows_http1() {
            return Err(ConnectError::NotHttp2);
        }
        if allows_http2 {
            self.prefers_http1.store(true, Relaxed);
        }
        let connection = Http1Connection::handshake(dialed.socket, uploads).await?;
        let checkout = Http1Checkout::new(connection, &self.pool);
        Ok(ConnectionKind::Http1(Box::new(checkout)))
    }

    /// Returns the HTTP versions to offer in a TLS handshake, the preferred one first.
    fn alpn_protocols(&self, purpose: Purpose) -> &'static [&'static [u8]] {
        if !self.allows_http2(purpose) {
            &[tls::ALPN_H1]
        } else if self.allows_http1() {
            &[tls::ALPN_H2, tls::ALPN_H1]
        } else {
            &[tls::ALPN_H2]
        }
    }

    fn http2_pool(&self, purpose: Purpose) -> &Http2Pool {
        match purpose {
            Purpose::Protected => &self.http2_protected,
            Purpose::Streamed | Purpose::Upgrade => &self.http2_streamed,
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
        match self.http {
            HttpVersion::Http1 => false,
            HttpVersion::Http2 => true,
            HttpVersion::Auto => self.allows_http2(purpose) && !self.prefers_http1.load(Relaxed),
        }
    }
}
