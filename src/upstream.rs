//! The HTTP/1.1 and HTTP/2 client for the upstream API.
//!
//! Sending takes two steps, so that after connecting the proxy can check that its lease on the
//! idempotency key is still valid: [`Upstream::checkout`] returns a [`Connection`], and
//! [`Connection::send`] sends one request on it. On failure, [`SendError::state`] reports how much
//! of the request the upstream may have received, which determines whether a retry is safe.
//!
//! Each URL in `upstream.url` is a [`Target`]. [`dns`] resolves it to addresses, each of which is
//! an [`Endpoint`] with its own pools, and [`balancer`] chooses among them. [`headers`] rewrites
//! messages for forwarding. The calling code is responsible for resending a request, and for all
//! timeouts except `connect_timeout`.
//!
//! Three things keep requests from an address. Failed requests make the others *skip* it while
//! there is an alternative (`passive_health`). Only a health check can mark it *down*, which no
//! protected request overrides (`health_check`). Nothing at all is sent while it is *in doubt*
//! whether the address is still the API's (`dns`).

mod attempt;
mod balancer;
mod body;
pub(crate) mod coding;
mod destination;
mod dns;
mod endpoint;
mod error;
pub(crate) mod headers;
mod health_check;
mod http1;
mod http2;
mod last_address;
mod local_ports;
mod passive_health;
mod permits;
mod settings;
mod socket;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use http::{Request, Response, header};
use http_body_util::combinators::UnsyncBoxBody;
use oncegate_core::idempotency::RouteName;
use tokio::time::{timeout, timeout_at};

use self::{
    balancer::Balancer,
    http1::{Http1Checkout, Uploads},
    http2::Http2Stream,
    permits::Permits,
};
pub(crate) use self::{
    body::{UpstreamBody, check_http2_end},
    destination::Destination,
    endpoint::Endpoint,
    error::{ConnectError, SendError, SendState},
    health_check::{
        Availability, CheckAnswer, CheckResult, Monitor, Trial, TrialResult, WaitState,
    },
    http1::tracked_io::WriteProgress,
    last_address::LastAddress,
    permits::UpstreamPermit,
    settings::{ForwardedStyle, HealthUri, HostPolicy, HttpVersion, Origin, Settings, Target},
};
use crate::BoxError;

/// A connection that has been idle for longer is never reused, with either HTTP version.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Takes the place of an `upstream.idle_reuse` of zero on HTTP/2. Its framing keeps requests apart,
/// so its connections are always shared.
const DEFAULT_HTTP2_IDLE_REUSE: Duration = Duration::from_secs(1);

/// The body of an upstream request. Its `size_hint` and `is_end_stream` determine the framing
/// headers.
pub(crate) type RequestBody = UnsyncBoxBody<Bytes, BoxError>;

/// Which idle connections a checkout may reuse before it opens a new one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    /// Reuse any pooled connection. The HTTP/1.1 pool always applies `upstream.idle_reuse` itself.
    Any,
    /// Like `Any`, but an HTTP/2 connection must have received data recently (see
    /// [`Settings::idle_reuse`]). The upstream may be about to close a connection that has been
    /// idle for longer, so use this for a request that is not safe to repeat.
    Recent,
    /// Always use a new connection.
    New,
}

/// The kind of request a connection will carry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnectionPurpose {
    /// A request that has claimed its idempotency key.
    Protected,
    /// A request without a claim and without `Upgrade`.
    Unprotected,
    /// An unprotected `Upgrade` request. Uses HTTP/1.1 unless the configuration requires HTTP/2.
    Upgrade,
}

/// Whether a checkout may use a connection that existed before it began. This is a [`Freshness`]
/// with its time limit looked up in the settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reuse {
    Allowed {
        /// An HTTP/2 connection is reused only if it has received data within this time. The
        /// HTTP/1.1 pool ignores this, and applies its own idle limits.
        max_http2_idle: Duration,
    },
    Forbidden,
}

#[derive(Clone, Copy, Debug)]
struct Requirements {
    purpose: ConnectionPurpose,
    started: Instant,
    reuse: Reuse,
}

#[derive(Debug)]
enum ConnectionKind {
    Http1(Box<Http1Checkout>),
    Http2(Http2Stream),
}

/// An HTTP/1.1 connection or an HTTP/2 stream, reserved for one request.
#[derive(Debug)]
#[must_use]
pub struct Connection {
    inner: ConnectionKind,
    is_reused: bool,
    endpoint: Arc<Endpoint>,
}

impl Connection {
    fn reused(inner: ConnectionKind, endpoint: &Arc<Endpoint>) -> Self {
        Self {
            inner,
            is_reused: true,
            endpoint: Arc::clone(endpoint),
        }
    }

    fn opened(inner: ConnectionKind, endpoint: &Arc<Endpoint>) -> Self {
        Self {
            is_reused: false,
            ..Self::reused(inner, endpoint)
        }
    }

    /// Returns whether the connection was reused from a pool.
    pub fn is_reused(&self) -> bool {
        self.is_reused
    }

    /// Returns the address that the connection leads to, for [`Upstream::reconnect`].
    pub fn endpoint(&self) -> &Arc<Endpoint> {
        &self.endpoint
    }

    /// Attaches a clone of `permit`, so that its place stays taken while the request occupies the
    /// connection. The clone is dropped once the response has ended, or the connection closes.
    /// [`UpstreamBody::release_permit`] drops it earlier.
    pub fn with_permit(mut self, permit: &UpstreamPermit) -> Self {
        match &mut self.inner {
            ConnectionKind::Http1(checkout) => checkout.tracker().hold_permit(permit.clone()),
            ConnectionKind::Http2(stream) => stream.permit = Some(permit.clone()),
        }
        self
    }

    /// Returns a handle to the write progress of the request, or `None` on HTTP/2, where requests
    /// share a socket.
    pub fn progress(&self) -> Option<WriteProgress> {
        match &self.inner {
            ConnectionKind::Http1(checkout) => Some(WriteProgress(Arc::clone(checkout.tracker()))),
            ConnectionKind::Http2(_) => None,
        }
    }

    /// Sends a request prepared by [`headers::rewrite_request`] and waits for the final response
    /// head.
    ///
    /// Sets the framing headers, filters trailers, skips interim (1xx) responses and removes
    /// hop-by-hop headers from the response. There is no timeout. Dropping the future aborts the
    /// request.
    ///
    /// # Errors
    /// Returns a [`SendError`] with how much of the request the upstream may have received.
    pub fn send(
        self,
        request: impl Into<Box<Request<RequestBody>>>,
    ) -> impl Future<Output = Result<Response<UpstreamBody>, SendError>> {
        let Self {
            inner, endpoint, ..
        } = self;
        let mut request = request.into();

        // The request was built before an address was chosen, so its `Host` may name another URL
        // in `upstream.url` than the one that this address belongs to.
        if let Some(host) = &endpoint.host_override
            && let Some(value) = request.headers_mut().get_mut(header::HOST)
        {
            value.clone_from(host);
        }

        async move {
            match inner {
                ConnectionKind::Http1(checkout) => checkout.send(request).await,
                ConnectionKind::Http2(stream) => stream.send(request).await,
            }
        }
    }
}

/// The upstream client, with its connection pools and concurrency limits.
#[derive(Debug)]
pub struct Upstream {
    settings: Settings,
    balancer: Balancer,
    uploads: Arc<Uploads>,
    permits: Permits,
    is_unreachable: AtomicBool,
}

impl Upstream {
    /// Creates a client. Connections are opened on demand. Host names are resolved in tasks on the
    /// current runtime.
    pub fn new(settings: Settings) -> Self {
        Self {
            balancer: Balancer::new(&settings, None),
            permits: Permits::new(settings.max_connections),
            uploads: Arc::default(),
            settings,
            is_unreachable: AtomicBool::new(false),
        }
    }

    /// Returns the client that replaces this one in a reload. It has new connections, but keeps the
    /// waiters and what is known about the addresses.
    pub(crate) fn reconfigure(&self, settings: Settings) -> Self {
        Self {
            balancer: Balancer::new(&settings, Some(&self.balancer)),
            permits: Permits::new(settings.max_connections),
            uploads: Arc::clone(&self.uploads),
            settings,
            is_unreachable: AtomicBool::new(false),
        }
    }

    /// Returns the state of the health checks, or `None` without `health_uri`.
    pub(crate) fn availability(&self) -> Option<&Arc<Availability>> {
        self.balancer.availability()
    }

    /// Returns whether there are health checks, and no address is up.
    pub(crate) fn is_down(&self) -> bool {
        self.availability().is_some_and(|checks| checks.is_outage())
    }

    /// Returns whether an outage keeps requests from `destination`.
    pub(crate) fn is_down_for(&self, destination: &Destination) -> bool {
        destination.needs_up() && self.is_down()
    }

    /// Returns how often the health checks have marked any address down.
    pub(crate) fn times_down(&self) -> u64 {
        self.balancer.times_down()
    }

    /// Returns the settings.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Waits for a permit, or returns `None` after `connect_timeout`.
    ///
    /// A `route` can take only its share of the permits, so that some remain for other routes.
    /// Without a route, any free permit will do.
    pub async fn acquire_permit(&self, route: Option<&RouteName>) -> Option<UpstreamPermit> {
        timeout(self.settings.connect_timeout, self.permits.acquire(route))
            .await
            .ok()?
    }

    /// Waits for unfinished uploads, which occur when the upstream responds before it has read the
    /// whole request body.
    pub async fn wait_for_uploads(&self) {
        self.uploads.wait_for_pending().await;
    }

    /// Returns a pooled or new connection, within `connect_timeout`.
    ///
    /// The addresses are chosen round-robin. One that fails is skipped, unless it is due for a
    /// recovery test. If the chosen address is unreachable, the others are tried. If every address
    /// is skipped, all of them are tried anyway.
    ///
    /// # Errors
    /// Fails if no address provides a connection in time.
    pub async fn checkout(
        &self,
        freshness: Freshness,
        purpose: ConnectionPurpose,
    ) -> Result<Connection, ConnectError> {
        self.checkout_at(
            &Destination::Any,
            freshness,
            purpose,
            &LastAddress::default(),
        )
        .await
    }

    /// Like [`checkout`](Self::checkout), for only the addresses in `destination`. Sets
    /// `last_address` to each address that it tries, and after a failure to that of the error.
    pub(crate) async fn checkout_at(
        &self,
        destination: &Destination,
        freshness: Freshness,
        purpose: ConnectionPurpose,
        last_address: &LastAddress,
    ) -> Result<Connection, ConnectError> {
        // A request that reuses a connection should not pay for a large future. The block drops
        // its variables before the `await`, and the future that connects is boxed.
        let connecting = {
            let requirements = Requirements {
                purpose,
                started: Instant::now(),
                reuse: self.reuse_for(freshness),
            };

            let chosen = self.balancer.choose(destination, requirements.started);

            // If the chosen address is skipped, this is a recovery test, which reuses nothing.
            if let Some(endpoint) = &chosen
                && !endpoint.passive_health.is_skipped()
                && let Some(idle) = endpoint.take_idle(requirements, requirements.started)
            {
                self.set_unreachable(false);
                last_address.set(endpoint);
                return Ok(Connection::reused(idle, endpoint));
            }
            Box::pin(self.connect_to_any(destination, chosen, requirements, last_address))
        };

        let result = connecting.await;
        if !result.as_ref().is_err_and(ConnectError::is_local) {
            self.set_unreachable(result.is_err());
        }

        // The address may have gone down while this request was connecting.
        let connection = result?;
        if !self.balancer.may_use(&connection.endpoint, destination) {
            return Err(ConnectError::Down);
        }
        Ok(connection)
    }

    /// Returns whether the latest [`checkout`](Self::checkout) failed. One that lacked a file
    /// descriptor does not count.
    pub(crate) fn is_unreachable(&self) -> bool {
        self.is_unreachable.load(Relaxed)
    }

    fn set_unreachable(&self, is_unreachable: bool) {
        // Reading first keeps the workers from writing to shared memory for every request.
        if self.is_unreachable() != is_unreachable {
            self.is_unreachable.store(is_unreachable, Relaxed);
        }
    }

    fn reuse_for(&self, freshness: Freshness) -> Reuse {
        let max_http2_idle = match freshness {
            Freshness::Any => IDLE_TIMEOUT,
            Freshness::Recent if self.settings.idle_reuse.is_zero() => DEFAULT_HTTP2_IDLE_REUSE,
            Freshness::Recent => self.settings.idle_reuse,
            Freshness::New => return Reuse::Forbidden,
        };
        Reuse::Allowed { max_http2_idle }
    }

    /// Tries the addresses of `destination`, and starts over if DNS has replaced one. A
    /// restricted request leaves that to its caller, because a new address needs a check first.
    async fn connect_to_any(
        &self,
        destination: &Destination,
        mut chosen: Option<Arc<Endpoint>>,
        requirements: Requirements,
        last_address: &LastAddress,
    ) -> Result<Connection, ConnectError> {
        loop {
            match self
                .try_each(destination, chosen, requirements, last_address)
                .await
            {
                Err(ConnectError::Unlisted) if !destination.is_restricted() => chosen = None,
                result => return result,
            }
        }
    }

    /// Tries each address until one provides a pooled or a new connection. It starts with the
    /// address that the round-robin has `chosen`, if any, and continues with the healthiest.
    async fn try_each(
        &self,
        destination: &Destination,
        chosen: Option<Arc<Endpoint>>,
        requirements: Requirements,
        last_address: &LastAddress,
    ) -> Result<Connection, ConnectError> {
        let started = tokio::time::Instant::from_std(requirements.started);
        let deadline = started + self.settings.connect_timeout;
        // This may have to wait for the first answer from DNS.
        let listing = self.balancer.candidates(destination, chosen.as_ref());
        let candidates = timeout_at(deadline, listing)
            .await
            .map_err(|_elapsed| ConnectError::ConnectTimeout)??;

        let mut failure = None;
        for (index, endpoint) in candidates.iter().enumerate() {
            let time_left = deadline.saturating_duration_since(tokio::time::Instant::now());
            if time_left.is_zero() {
                break;
            }
            last_address.set(endpoint);

            // Only a new connection shows whether a skipped address is reachable again.
            let mut requirements = requirements;
            let is_chosen = index == 0 && chosen.is_some();
            let is_recovery_test = is_chosen && endpoint.passive_health.is_skipped();
            if is_recovery_test {
                requirements.reuse = Reuse::Forbidden;
            }
            if let Some(idle) = endpoint.take_idle(requirements, Instant::now()) {
                return Ok(Connection::reused(idle, endpoint));
            }

            let time_limit =
                balancer::time_for_attempt(endpoint, candidates.get(index + 1), time_left);
            let result = self.connect_to(endpoint, requirements, time_limit).await;
            balancer::record_reachability(endpoint, &result, candidates.len());
            if result.is_err() {
                balancer::bring_check_forward(endpoint, destination);
            }

            match result {
                Ok(connection) => return Ok(connection),
                // The other candidates are out of date too.
                Err(error @ ConnectError::Unlisted) => return Err(error),
                // The last error is reported, except that a failure to open the socket replaces no
                // earlier one. A host name often has an IPv6 address on which nothing listens, and
                // its "connection refused" would hide, for example, a TLS error.
                Err(ConnectError::Connect(_)) if failure.is_some() => {}
                Err(error) => failure = Some((endpoint, error)),
            }
        }

        let (endpoint, error) = failure.ok_or(ConnectError::ConnectTimeout)?;
        last_address.set(endpoint);
        Err(error)
    }

    /// Connects to `endpoint` within `time_limit`. A failure is not recorded.
    async fn connect_to(
        &self,
        endpoint: &Arc<Endpoint>,
        requirements: Requirements,
        time_limit: Duration,
    ) -> Result<Connection, ConnectError> {
        let connecting = endpoint.connect(&self.uploads, requirements);
        let inner = timeout(time_limit, connecting)
            .await
            .unwrap_or(Err(ConnectError::ConnectTimeout))?;

        Ok(Connection::opened(inner, endpoint))
    }

    /// Opens a new connection to `endpoint`, and tries no other address. Use it to resend a request
    /// that may already have reached `endpoint`.
    ///
    /// # Errors
    /// Fails if `endpoint` provides no connection within `connect_timeout`.
    pub async fn reconnect(
        &self,
        endpoint: &Arc<Endpoint>,
        purpose: ConnectionPurpose,
    ) -> Result<Connection, ConnectError> {
        let requirements = Requirements {
            purpose,
            started: Instant::now(),
            reuse: Reuse::Forbidden,
        };
        self.connect_to(endpoint, requirements, self.settings.connect_timeout)
            .await
    }

    /// See [`Balancer::record_result`].
    pub(crate) fn record_result(
        &self,
        endpoint: &Endpoint,
        destination: &Destination,
        result: Result<&Response<UpstreamBody>, &SendError>,
    ) {
        self.balancer.record_result(endpoint, destination, result);
    }
}

/// Opens and closes a connection, including the TLS handshake, without sending a request.
///
/// # Errors
/// Returns the reason the connection failed.
pub(crate) async fn check_connectivity(settings: &Settings) -> Result<(), ConnectError> {
    let upstream = Upstream::new(settings.clone());
    let connection = upstream
        .checkout(Freshness::New, ConnectionPurpose::Unprotected)
        .await?;
    drop(connection);
    Ok(())
}

#[cfg(test)]
pub(crate) mod tests;
