//! One address of the upstream, with its pooled connections and its choice of HTTP version.
//!
//! | `upstream.http` | Without TLS | With TLS |
//! |---|---|---|
//! | `1.1` | HTTP/1.1 | HTTP/1.1 |
//! | `2` | HTTP/2 | HTTP/2, or an error if the handshake does not select it |
//! | `auto` | HTTP/1.1 | The upstream's choice, but HTTP/1.1 for an `Upgrade` request |
//!
//! An HTTP/1.1 connection leaves its pool for each request. An HTTP/2 connection stays in its pool,
//! and each request reserves a stream on it.

pub(super) mod connect;

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use http::HeaderValue;
use tokio::sync::Notify;

use self::connect::Transport;
use super::{
    ConnectError, ConnectionKind, ConnectionPurpose, HostPolicy, HttpVersion, Requirements, Reuse,
    Settings, Target,
    dns::host_name::HostName,
    http1::{Http1Checkout, Http1Connection, LingerPolicy, Uploads, pool::Pool},
    http2::{Http2Connection, Http2Pool},
    passive_health::PassiveHealth,
};
use crate::tls;

/// One address of one entry in `upstream.url`. Dropping it closes its idle connections.
#[derive(Debug, derive_more::Display)]
#[display("{}", pool.address)]
pub struct Endpoint {
    pub(super) target: Target,
    /// `None` for a Unix socket.
    pub(super) address: Option<SocketAddr>,
    /// `None` unless the address comes from DNS.
    pub(super) name: Option<Arc<HostName>>,
    pub(super) connect_timeout: Duration,
    /// A replacement for the request's `Host` header. It is set if `Host` must name the upstream.
    /// A request is built before its address is chosen, so until then its `Host` names the first
    /// entry of `upstream.url`, as it was when the request arrived.
    pub(super) host_override: Option<HeaderValue>,
    http: HttpVersion,
    pub(super) tls: Option<tls::Client>,
    /// The idle HTTP/1.1 connections. The pool also has the address as text, for log messages.
    pub(super) pool: Arc<Pool>,
    /// `None` if reuse is on.
    pub(super) linger: Option<Arc<LingerPolicy>>,
    /// Protected requests get separate HTTP/2 connections. An upstream may close a connection after
    /// too many stream resets, so on a shared connection a client could break protected requests by
    /// cancelling unprotected ones.
    http2_protected: Http2Pool,
    http2_unprotected: Http2Pool,
    /// Whether the upstream chose HTTP/1.1 when it was last offered both versions. It predicts the
    /// version of the next connection, but does not change what is offered.
    prefers_http1: AtomicBool,
    pub(super) passive_health: PassiveHealth,
    /// Brings the next health check forward.
    pub(super) check_requested: Notify,
}

/// Endpoints are equal if they stand for the same address, also across a reload.
impl PartialEq for Endpoint {
    fn eq(&self, other: &Self) -> bool {
        self.address == other.address && self.target == other.target
    }
}

impl Endpoint {
    pub(super) fn new(target: &Target, address: Option<SocketAddr>, settings: &Settings) -> Self {
        let host_override = match settings.host {
            HostPolicy::Upstream => HeaderValue::try_from(target.authority()).ok(),
            HostPolicy::Preserve => None,
        };

        let pool = Arc::new(Pool::new(target, address, settings.idle_reuse));
        let passive_health = PassiveHealth::new(pool.address.to_string());
        Self {
            target: target.clone(),
            address,
            name: None,
            connect_timeout: settings.connect_timeout,
            host_override,
            http: settings.http,
            tls: settings.tls.clone(),
            linger: LingerPolicy::new(&pool.address, settings),
            pool,
            http2_protected: Http2Pool::default(),
            http2_unprotected: Http2Pool::default(),
            prefers_http1: AtomicBool::new(false),
            passive_health,
            check_requested: Notify::new(),
        }
    }

    pub(super) fn listed_by(mut self, name: &Arc<HostName>) -> Self {
        self.name = Some(Arc::clone(name));
        self
    }

    /// Returns whether the address is [in doubt](HostName). Its connections are then not
    /// reused, because the API may have gone without closing them.
    fn is_in_doubt(&self) -> bool {
        let listed = self.name.as_ref().zip(self.address);
        listed.is_some_and(|(name, address)| name.is_in_doubt(address))
    }

    fn http2_pool(&self, purpose: ConnectionPurpose) -> &Http2Pool {
        match purpose {
            ConnectionPurpose::Protected => &self.http2_protected,
            ConnectionPurpose::Unprotected | ConnectionPurpose::Upgrade => &self.http2_unprotected,
        }
    }

    fn is_encrypted(&self) -> bool {
        matches!(self.target, Target::Tls { .. })
    }

    fn allows_http1(&self) -> bool {
        self.http != HttpVersion::Http2
    }

    fn allows_http2(&self, purpose: ConnectionPurpose) -> bool {
        match self.http {
            HttpVersion::Http1 => false,
            HttpVersion::Http2 => true,
            HttpVersion::Auto => self.is_encrypted() && purpose != ConnectionPurpose::Upgrade,
        }
    }

    /// Returns whether a new connection will probably use HTTP/2.
    fn expects_http2(&self, purpose: ConnectionPurpose) -> bool {
        match self.http {
            HttpVersion::Http1 => false,
            HttpVersion::Http2 => true,
            HttpVersion::Auto => self.allows_http2(purpose) && !self.prefers_http1.load(Relaxed),
        }
    }

    pub(super) fn take_idle(
        &self,
        requirements: Requirements,
        now: Instant,
    ) -> Option<ConnectionKind> {
        if requirements.reuse == Reuse::Forbidden || self.is_in_doubt() {
            return None;
        }

        let purpose = requirements.purpose;
        if self.allows_http2(purpose)
            && let Some(stream) = self.http2_pool(purpose).reserve(requirements, now)
        {
            return Some(ConnectionKind::Http2(stream));
        }

        if !self.allows_http1() {
            return None;
        }
        let connection = self.pool.take(now)?;
        let checkout = Http1Checkout::reused(connection, &self.pool, purpose);
        Some(ConnectionKind::Http1(Box::new(checkout)))
    }

    /// Opens a connection, or shares an HTTP/2 connection that another task is opening. The caller
    /// applies the timeout. `uploads` tracks HTTP/1.1 request bodies that outlast their response.
    pub(super) async fn connect(
        &self,
        uploads: &Arc<Uploads>,
        requirements: Requirements,
    ) -> Result<ConnectionKind, ConnectError> {
        let purpose = requirements.purpose;

        // When HTTP/2 is expected, tasks connect one at a time. A task that has waited for the lock
        // can then take a stream on the connection that the previous one opened.
        let mut _connect_guard = None;
        if self.expects_http2(purpose) {
            let guard = self.http2_pool(purpose).connect_lock.lock().await;
            if !self.is_in_doubt()
                && let Some(stream) = self
                    .http2_pool(purpose)
                    .reserve(requirements, Instant::now())
            {
                return Ok(ConnectionKind::Http2(stream));
            }

            // The previous task may have negotiated HTTP/1.1, whose connections are not shared. The
            // lock is then released here, so that the other tasks connect in parallel. They also do
            // so if the address is in doubt, or each would wait for a DNS resolution of its own.
            if self.expects_http2(purpose) && !self.is_in_doubt() {
                _connect_guard = Some(guard);
            }
        }

        let transport = connect::dial(self).await?;
        self.handshake(transport, uploads, purpose).await
    }

    /// Makes the TLS and HTTP handshakes on a new connection.
    pub(super) async fn handshake(
        &self,
        transport: Transport,
        uploads: &Arc<Uploads>,
        purpose: ConnectionPurpose,
    ) -> Result<ConnectionKind, ConnectError> {
        let allows_http2 = self.allows_http2(purpose);
        let dialed = transport.secure(self, self.alpn_protocols(purpose)).await?;

        // Without TLS there is no negotiation, and HTTP/2 is allowed only if the configuration
        // requires it.
        let uses_http2 = dialed.negotiated_http2 || (allows_http2 && !self.is_encrypted());
        if uses_http2 {
            self.prefers_http1.store(false, Relaxed);
            let scheme = if self.is_encrypted() { "https" } else { "http" };
            let connection = Box::pin(Http2Connection::handshake(dialed.socket, scheme)).await?;
            let stream = self.http2_pool(purpose).add_and_reserve(connection);
            return Ok(ConnectionKind::Http2(stream));
        }

        if !self.allows_http1() {
            return Err(ConnectError::NotHttp2);
        }
        if allows_http2 {
            self.prefers_http1.store(true, Relaxed);
        }
        let connection = Http1Connection::handshake(dialed.socket, uploads).await?;
        let checkout =
            Http1Checkout::new(connection, &self.pool, purpose).with_linger(self.linger.as_ref());
        Ok(ConnectionKind::Http1(Box::new(checkout)))
    }

    /// Returns the HTTP versions to offer in a TLS handshake, the preferred one first.
    fn alpn_protocols(&self, purpose: ConnectionPurpose) -> &'static [&'static [u8]] {
        if !self.allows_http2(purpose) {
            &[tls::ALPN_H1]
        } else if self.allows_http1() {
            &[tls::ALPN_H2, tls::ALPN_H1]
        } else {
            &[tls::ALPN_H2]
        }
    }
}
