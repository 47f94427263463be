//! The per-request context: the validated head, the client, and the configuration snapshot.

pub(crate) mod client;
pub(super) mod key_forwarding;
pub(super) mod validate;

use std::{
    mem,
    net::IpAddr,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use http::{HeaderName, Request, StatusCode, Uri, Version, header, request::Parts, uri::Scheme};
use http_body_util::BodyExt;
use oncegate_core::{
    idempotency::{
        CancelHeader, Overload, RequestHead,
        identity::caller::{PeerTrust, strip_untrusted_headers},
        message::request::remove_headers,
        policy::{KeyRules, transport::Transport},
    },
    routes::Route,
};

use self::{
    client::{AbortOnDisconnect, ClientConnection, HalfCloseGrace},
    validate::{ProtocolError, ValidatedHead},
};
use super::{
    ConfigSnapshot, Proxy, body::Body, limits::RoutePermit, reply::error_page::ProblemFormat,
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
    /// This is chosen in advance, because [`Self::take_outbound_head`] takes the headers.
    pub(super) problem_format: ProblemFormat,
    /// The `response_timeout` of the request's route, or that of `[upstream]` until the route is
    /// known.
    pub(super) response_timeout: Duration,
    /// Where the request, or a check of its credentials, was last sent.
    pub(super) last_address: LastAddress,
}

/// A validated request head as received. It is shared with tasks that may outlive the client
/// connection.
pub(super) struct InboundHead {
    pub(super) parts: Parts,
    pub(super) validated: ValidatedHead,
    /// The client's address, or `None` on a Unix socket.
    peer: Option<IpAddr>,
    /// Set if the peer seems to be a proxy that is missing from `server.trusted_proxies`.
    placeholder: Option<Placeholder>,
    is_encrypted: bool,
    /// What is known about TLS, apart from the headers that remain in `parts`.
    pub(super) transport: Transport,
    /// The request's route, if it has `key.forward = false` and so removes the idempotency key's
    /// headers from the outbound head. It is set after routing, when `self` is already in an `Arc`.
    key_removing_route: OnceLock<Arc<Route>>,
    /// Whether the upstream has accepted a `forward-auth` lookup that was sent for this request.
    has_accepted_lookup: AtomicBool,
}

impl RequestContext {
    pub(super) fn new(
        proxy: Arc<Proxy>,
        config: Arc<ConfigSnapshot>,
        client: Arc<dyn ClientConnection>,
        mut parts: Parts,
        validated: ValidatedHead,
    ) -> Self {
        // An upstream that is reached over TLS may take every request for an HTTPS request.
        let uses_tls = client.is_encrypted()
            || config.upstream.settings().tls.is_some()
            || parts.uri.scheme() == Some(&Scheme::HTTPS);
        let mut transport = if uses_tls {
            Transport::MaybeTls
        } else {
            Transport::Plain
        };

        let mut placeholder = None;
        if let Some(header) = parts.headers.keys().find(|name| needs_trust(name))
            && let Some(peer) = client.peer()
            && !is_trusted(&config, Some(peer))
        {
            warn_about_untrusted_peer(&config, peer, header);

            // These two must see the headers before any of them is removed.
            if transport == Transport::Plain {
                transport = Transport::of_request(&parts.headers, &validated.authority);
            }
            placeholder = Placeholder::for_untrusted(peer, &parts.headers);
            if placeholder.is_some() {
                proxy.observations.record_untrusted_proxy(peer);
            }

            // The caller tag must not cover a host that the upstream is not told. A lookup or a
            // probe would ask one tenant, and its answer would be applied to the record of another.
            remove_headers(&mut parts.headers, |name| {
                matches!(name.as_str(), "forwarded" | "x-forwarded-host")
            });
        }
        remove_spoofed_headers(&config, &*client, &mut parts);

        let cancel = CancelHeader::take(&mut parts.headers);
        let inbound = Arc::new(InboundHead {
            parts,
            validated,
            peer: client.peer(),
            placeholder,
            is_encrypted: client.is_encrypted(),
            transport,
            key_removing_route: OnceLock::new(),
            has_accepted_lookup: AtomicBool::new(false),
        });

        Self {
            response_timeout: config.upstream.settings().response_timeout,
            problem_format: ProblemFormat::for_request(&inbound.parts.headers),
            proxy,
            config,
            client,
            inbound,
            cancel,
            last_address: LastAddress::default(),
        }
    }

    /// Applies the route's `response_timeout`, and its `key.forward` to every head that is later
    /// built for the upstream.
    pub(super) fn set_route(&mut self, route: &Arc<Route>) {
        self.response_timeout = route.policy.response_timeout;

        if key_forwarding::is_withheld(&route.policy) {
            self.inbound
                .key_removing_route
                .get_or_init(|| Arc::clone(route));
        }
    }

    /// Makes a streaming response body fail when the client disconnects, which also drops the
    /// upstream's response.
    pub(super) fn abort_on_disconnect(&self, body: Body, grace: HalfCloseGrace) -> Body {
        // HTTP/2 needs no wrapper, because hyper drops the body when the stream is reset.
        if self.inbound.parts.version == Version::HTTP_2 {
            return body;
        }

        let client = Arc::clone(&self.client);
        AbortOnDisconnect::new(body, client, grace, self.response_timeout).boxed_unsync()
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

        let (mut empty, ()) = Request::new(()).into_parts();
        empty.version = inbound.parts.version;
        let head = mem::replace(&mut inbound.parts, empty);

        self.inbound
            .rewrite_for_upstream(&self.proxy, &self.config, head, kind)
    }

    /// Takes one of the `max_executions` permits of `route`: for an execution, a `forward-auth` or
    /// `replay.authorize` request, a probe, or a request that bypasses the store. Without a limit,
    /// these could use up the upstream connections or memory of other routes.
    pub(super) fn route_permit(&self, route: &Route) -> Result<RoutePermit, Overload> {
        self.proxy
            .execution_limiter
            .try_acquire(&route.name, route.policy.max_executions)
            .ok_or(Overload::Executions)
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
        self.rewrite_for_upstream(proxy, config, self.parts.clone(), kind)
    }

    /// Removes hop-by-hop headers from `head` and adds forwarding headers for this request's
    /// client. The head may be that of another request, such as a probe.
    ///
    /// # Errors
    /// Fails if the head has too many headers, or its host is not a valid header value.
    pub(super) fn rewrite_for_upstream(
        &self,
        proxy: &Proxy,
        config: &ConfigSnapshot,
        head: Parts,
        kind: RequestKind,
    ) -> Result<Parts, ProtocolError> {
        let hop = ClientHop {
            peer: self.peer,
            trusted: is_trusted(config, self.peer),
            scheme: if self.is_encrypted { "https" } else { "http" },
            authority: &self.validated.authority,
            pseudonym: &proxy.pseudonym,
            version: self.parts.version,
        };

        let settings = config.upstream.settings();
        let mut outbound = headers::rewrite_request(head, &hop, kind, settings)?;
        if let Some(placeholder) = self.placeholder {
            placeholder.write(&mut outbound.headers, &hop, settings.forwarded)?;
        }
        if let Some(route) = self.key_removing_route.get() {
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

/// Returns whether the peer is in `server.trusted_proxies`. Unix socket peers, which have no
/// address, are always trusted.
pub(super) fn is_trusted(config: &ConfigSnapshot, peer: Option<IpAddr>) -> bool {
    let Some(address) = peer else {
        return true;
    };

    let networks = &config.settings.trusted_proxies;
    networks.iter().any(|network| network.contains(&address))
}

/// Removes spoofed values of the headers that a scope lists as `trusted-header:NAME`. They identify
/// the caller, so only a trusted proxy may set them. This applies on every route, because the
/// upstream may trust them too.
fn remove_spoofed_headers(
    config: &ConfigSnapshot,
    client: &dyn ClientConnection,
    request: &mut Parts,
) {
    let trusted_headers = &config.settings.trusted_headers;
    if trusted_headers.is_empty() {
        return;
    }

    let peer = if is_trusted(config, client.peer()) {
        PeerTrust::Trusted
    } else {
        PeerTrust::Untrusted
    };
    strip_untrusted_headers(&mut request.headers, trusted_headers, peer);
}

/// Warns once that an untrusted peer's forwarding header, such as `X-Forwarded-Proto`, is dropped.
/// If the peer is a load balancer that ends TLS, the upstream then sees plain HTTP, and may
/// redirect in a loop.
fn warn_about_untrusted_peer(config: &ConfigSnapshot, peer: IpAddr, header: &HeaderName) {
    config.untrusted_peer_warning.call_once(|| {
        let mut networks = config.settings.trusted_proxies.clone();
        networks.push(peer.into());

        // The quotes are single, so that the line can be copied from a JSON log.
        let quoted: Vec<_> = networks
            .iter()
            .map(|network| format!("'{network}'"))
            .collect();
        let list = quoted.join(", ");
        tracing::warn!(
            %peer, %header,
            "dropped a forwarding header from an untrusted peer; only if this peer is your load \
             balancer, set `trusted_proxies = [{list}]` in [server] (or --trusted-proxies, or \
             ONCEGATE_TRUSTED_PROXIES)"
        );
    });
}

/// Returns whether `name` is a forwarding header that is kept only from a trusted peer. A name with
/// underscores, such as `X_Forwarded_For`, is dropped from every peer, so trust would not help.
fn needs_trust(name: &HeaderName) -> bool {
    headers::is_forwarding(name) && !name.as_str().contains('_')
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
