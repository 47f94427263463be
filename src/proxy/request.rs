//! The per-request context: the validated head, the client, and the configuration snapshot.

pub(crate) mod client;
pub(super) mod key_forwarding;
mod peer;
pub(super) mod validate;

use std::{
    mem,
    net::IpAddr,
    ops::Deref,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use http::{
    HeaderMap, HeaderName, Request, StatusCode, Uri, Version, header, request::Parts, uri::Scheme,
};
use http_body_util::BodyExt;
use oncegate_core::{
    idempotency::{
        CancelHeader, Overload, ReceivedRequest, RequestHead,
        policy::{KeyRules, transport::Transport},
    },
    routes::Route,
};
use tokio::time::Instant;

use self::{
    client::{AbortOnDisconnect, ClientConnection, HalfCloseGrace},
    validate::{ProtocolError, ValidatedHead},
};
use super::{
    ConfigSnapshot, Proxy, body::Body, limits::RoutePermit, reply::problem::format::ProblemFormat,
};
use crate::upstream::{
    LastAddress,
    headers::{self, ClientHop, Placeholder, RequestKind, RewriteError},
};

/// The state that every stage of request handling needs.
#[derive(Clone)]
pub(crate) struct RequestContext {
    pub(super) proxy: Arc<Proxy>,
    pub(super) config: Arc<ConfigSnapshot>,
    pub(super) client: Arc<dyn ClientConnection>,
    pub(super) inbound: Arc<InboundHead>,
    /// The request's `Idempotency-Cancel` header, which has been removed from `inbound`.
    pub(super) cancel: CancelHeader,
    /// The format of a problem, once [`Self::take_outbound_head`] has taken the headers.
    pub(super) kept_problem_format: Option<ProblemFormat>,
    /// Where the request, or a check of its credentials, was last sent.
    pub(super) last_address: LastAddress,
}

/// A validated request head as received. It is shared with tasks that may outlive the client
/// connection.
pub(super) struct InboundHead {
    received: ReceivedRequest,
    pub(super) validated: ValidatedHead,
    pub(super) arrived: Instant,
    /// The peer's address, or `None` on a Unix socket.
    address: Option<IpAddr>,
    /// Set if the peer seems to be a proxy that is missing from `server.trusted_proxies`.
    placeholder: Option<Placeholder>,
    is_encrypted: bool,
    /// What is known about TLS, apart from the headers that remain in `parts`.
    pub(super) transport: Transport,
    /// It is set after routing, when `self` is already in an `Arc`.
    route: OnceLock<Arc<Route>>,
    /// Whether the upstream has accepted a `forward-auth` lookup that was sent for this request.
    has_accepted_lookup: AtomicBool,
}

impl RequestContext {
    pub(super) fn new(
        proxy: Arc<Proxy>,
        config: Arc<ConfigSnapshot>,
        client: Arc<dyn ClientConnection>,
        parts: Parts,
        validated: ValidatedHead,
    ) -> Self {
        // An upstream that is reached over TLS may take every request for an HTTPS request.
        let uses_tls = client.is_encrypted()
            || config.upstream.settings().tls.is_some()
            || parts.uri.scheme() == Some(&Scheme::HTTPS);

        let address = client.peer();
        let kind = peer::kind_of(&config.settings, address);
        let mut received = ReceivedRequest::new(parts, kind, &config.settings.trusted_headers);

        let transport = match received.sent_by_unlisted_proxy() {
            _ if uses_tls => Transport::MaybeTls,
            Some(sent) => Transport::of_request(sent, &validated.authority),
            None => Transport::Plain,
        };
        let placeholder = address.and_then(|peer| peer::placeholder_for(&config, peer, &received));
        proxy.observations.peers.record(placeholder.and(address));

        let cancel = CancelHeader::take(&mut received.parts.headers, &config.settings.key_headers);
        let inbound = Arc::new(InboundHead {
            received,
            validated,
            arrived: Instant::now(),
            address,
            placeholder,
            is_encrypted: client.is_encrypted(),
            transport,
            route: OnceLock::new(),
            has_accepted_lookup: AtomicBool::new(false),
        });

        Self {
            proxy,
            config,
            client,
            inbound,
            cancel,
            kept_problem_format: None,
            last_address: LastAddress::default(),
        }
    }

    pub(super) fn set_route(&self, route: Arc<Route>) {
        self.inbound.route.get_or_init(|| route);
    }

    /// Returns the request's route, or `[defaults]` until that is known.
    pub(super) fn route(&self) -> &Arc<Route> {
        let route = self.inbound.route.get();
        route.unwrap_or(&self.config.routes.defaults)
    }

    pub(super) fn problem_format(&self) -> ProblemFormat {
        self.kept_problem_format
            .unwrap_or_else(|| ProblemFormat::for_request(&self.inbound.parts.headers))
    }

    /// Makes a streaming response body fail when the client disconnects, which also drops the
    /// upstream's response.
    pub(super) fn abort_on_disconnect(&self, body: Body, grace: HalfCloseGrace) -> Body {
        // HTTP/2 needs no wrapper, because hyper drops the body when the stream is reset.
        if self.inbound.parts.version == Version::HTTP_2 {
            return body;
        }

        let (client, timeout) = (
            Arc::clone(&self.client),
            self.route().policy.response_timeout,
        );
        AbortOnDisconnect::new(body, client, grace, timeout).boxed_unsync()
    }

    pub(super) fn outbound_head(&self, kind: RequestKind) -> Result<Parts, ProtocolError> {
        self.inbound.outbound_head(&self.proxy, &self.config, kind)
    }

    /// Like [`Self::outbound_head`], but avoids the copy if no other task shares `inbound`.
    ///
    /// The head is then moved out, and an empty one with the same HTTP version takes its place.
    /// Callers must therefore read nothing but the version from `inbound.parts` afterwards.
    pub(super) fn take_outbound_head(&mut self, kind: RequestKind) -> Result<Parts, ProtocolError> {
        let Some(inbound) = Arc::get_mut(&mut self.inbound) else {
            return self.outbound_head(kind);
        };

        self.kept_problem_format = Some(ProblemFormat::for_request(&inbound.parts.headers));

        let (mut empty, ()) = Request::new(()).into_parts();
        empty.version = inbound.parts.version;
        let head = mem::replace(&mut inbound.received.parts, empty);

        inbound.rewrite(&self.proxy, &self.config, head, inbound, kind)
    }

    /// Takes one of the `max_executions` permits of the route: for an execution, a `forward-auth` or
    /// `replay.authorize` request, a probe, or a request that bypasses the store. Without a limit,
    /// these could use up the upstream connections or memory of other routes.
    pub(super) fn route_permit(&self) -> Result<RoutePermit, Overload> {
        let route = self.route();
        self.proxy
            .execution_limiter
            .try_acquire(&route.name, route.policy.max_executions)
            .ok_or(Overload::Executions)
    }
}

impl Deref for InboundHead {
    type Target = ReceivedRequest;

    fn deref(&self) -> &ReceivedRequest {
        &self.received
    }
}

impl InboundHead {
    pub(super) fn record_accepted_lookup(&self) {
        self.has_accepted_lookup.store(true, Relaxed);
    }

    /// Returns whether the upstream's `status` refuses a caller whom it has just accepted in the
    /// lookup. Laravel answers 419 if a session or its CSRF token has expired.
    pub(super) fn is_refused_after_lookup(&self, status: StatusCode) -> bool {
        self.has_accepted_lookup.load(Relaxed) && matches!(status.as_u16(), 401 | 403 | 419 | 429)
    }

    pub(super) fn outbound_head(
        &self,
        proxy: &Proxy,
        config: &ConfigSnapshot,
        kind: RequestKind,
    ) -> Result<Parts, ProtocolError> {
        self.rewrite(proxy, config, self.parts.clone(), self, kind)
    }

    /// Rewrites the `head` of a lookup or a probe, which the client's `Connection` cannot affect.
    pub(super) fn rewrite_own_request(
        &self,
        proxy: &Proxy,
        config: &ConfigSnapshot,
        head: Parts,
    ) -> Result<Parts, ProtocolError> {
        let same_peer = ReceivedRequest::of_headers(HeaderMap::new(), self.peer, &[]);
        self.rewrite(proxy, config, head, &same_peer, RequestKind::Protected)
    }

    /// Removes from `head` what does not reach the upstream, and adds forwarding headers for this
    /// request's client. Fails if it has too many headers, or its host is not a valid header value.
    fn rewrite(
        &self,
        proxy: &Proxy,
        config: &ConfigSnapshot,
        mut head: Parts,
        received: &ReceivedRequest,
        kind: RequestKind,
    ) -> Result<Parts, ProtocolError> {
        let hop = ClientHop {
            peer: self.address,
            received,
            scheme: if self.is_encrypted { "https" } else { "http" },
            authority: &self.validated.authority,
            pseudonym: &proxy.pseudonym,
        };

        let added = self.add_local_hosts(&mut head.headers);
        added.map_err(RewriteError::from)?;

        let settings = config.upstream.settings();
        let mut outbound = headers::rewrite_request(head, &hop, kind, settings)?;
        if let Some(placeholder) = self.placeholder {
            placeholder.write(&mut outbound.headers, &hop, settings.forwarded)?;
        }
        if let Some(route) = self.route.get()
            && key_forwarding::is_withheld(&route.policy)
        {
            key_forwarding::remove_key(&mut outbound.headers, &route.policy);
        }

        // The proxy reads the key and the caller only from headers. An upstream that merges
        // trailers into headers must not get values for them that the proxy has never seen.
        if self.may_forward_trailers(&outbound, kind) {
            headers::exclude_from_trailers(&mut outbound, &config.settings.key_and_scope_headers);
        }
        Ok(outbound)
    }

    /// Returns whether trailers may follow the body that is sent with `outbound`.
    fn may_forward_trailers(&self, outbound: &Parts, kind: RequestKind) -> bool {
        match kind {
            // This kind, which also covers probes and authorization requests, has no trailers.
            RequestKind::Protected => false,
            // Only HTTP/2 and chunked bodies can have trailers.
            RequestKind::Streamed { .. } => {
                self.parts.version == Version::HTTP_2
                    || outbound.headers.contains_key(header::TRANSFER_ENCODING)
            }
        }
    }
}

impl From<RewriteError> for ProtocolError {
    fn from(error: RewriteError) -> Self {
        match error {
            RewriteError::TooManyHeaders => Self::Invalid("it has too many headers"),
            RewriteError::InvalidAuthority => {
                Self::Invalid("its host cannot be forwarded to the upstream server")
            }
        }
    }
}

/// Returns whether `name` suggests an idempotency key, as `X-Idempotency-Key` does.
pub(super) fn is_key_like(name: &HeaderName) -> bool {
    // This runs for every header of a request without a key, and `str::contains` costs several
    // times as much on such short text.
    let mut windows = name.as_str().as_bytes().array_windows();
    windows.any(|window| window == b"idempoten")
}

/// Returns whether `name` suggests an idempotency key, but is not in `key.sources`.
pub(super) fn is_unread_key_header(rules: &KeyRules, name: &HeaderName) -> bool {
    is_key_like(name) && rules.headers().all(|source| source != name)
}

/// Returns the view of the request head that is routed and fingerprinted. The path and query are
/// not normalized.
pub(super) fn request_head(inbound: &InboundHead) -> RequestHead<'_> {
    RequestHead {
        method: &inbound.parts.method,
        authority: &inbound.validated.authority,
        target: path_and_query(&inbound.parts.uri),
        headers: &inbound.parts.headers,
    }
}

pub(super) fn path_and_query(uri: &Uri) -> &str {
    uri.path_and_query().map_or("/", |target| target.as_str())
}
