//! Handles requests: validates them, applies idempotency, and calls the upstream.
//!
//! Requests share the long-lived [`Proxy`], and a [`ConfigSnapshot`] that a reload replaces.

pub(crate) mod access_log;
pub(crate) mod body;
mod error;
mod limits;
mod matching;
pub(crate) mod observe;
mod passthrough;
pub(crate) mod protect;
pub(crate) mod random;
pub(crate) mod reply;
pub(crate) mod request;
#[cfg(test)]
mod samples;
pub(crate) mod service;
mod shadow;
pub(crate) mod simulated;

use std::{
    collections::{BTreeMap, HashMap},
    path::PathBuf,
    sync::{
        Arc, Once, OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use arc_swap::ArcSwap;
use oncegate_core::{
    idempotency::{
        ClaimRequest, HashKey, IdentifiedRequest, RouteName, WallMillis,
        identity::parts::{ComparedParts, PartsKey},
        policy::Mode,
    },
    routes::{ProtectionDigests, Route, RouteDigests, RouteTable},
};
use tokio_util::task::TaskTracker;

pub(crate) use self::reply::problem::{cause, detail::invalid_request, rejection_status};
use self::{
    observe::tally::Counters,
    random::{random_bytes, random_pseudonym},
    request::{InboundHead, request_head},
};
use crate::{
    answer::Answer,
    jwt::Verifier,
    runtime::{memory_budget::MemoryBudget, shutdown::Shutdown},
    store::Store,
    telemetry::{
        metrics::{Metrics, RouteMetrics, Sample},
        otlp::Tracer,
        timestamp,
    },
    tls,
    upstream::{self, Upstream, headers::Pseudonym},
};

/// The address of a listener.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ListenAddress {
    /// `HOST:PORT`. Port 0 selects a free port.
    Tcp(String),
    /// `unix:PATH`
    Unix(PathBuf),
}

/// Settings for serving clients, mostly from `[server]` and `[limits]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The address to listen on.
    pub listen: ListenAddress,
    /// The listener's TLS configuration, or `None` for plaintext.
    pub tls: Option<tls::server::Server>,
    /// Networks whose forwarding headers are trusted.
    pub trusted_proxies: Vec<ipnet::IpNet>,
    /// Headers listed as `trusted-header:NAME` in any route's `scope`. They are removed unless the
    /// peer is a trusted proxy.
    pub trusted_headers: Vec<http::HeaderName>,
    /// Headers that carry the idempotency key on any route.
    pub key_headers: Vec<http::HeaderName>,
    /// Headers that carry the key or identify the caller on any route, and `Idempotency-Cancel`.
    /// They are removed from request trailers.
    pub key_and_scope_headers: Arc<[http::HeaderName]>,
    /// The client settings for each lookup service, by the URL in `probe.upstream`.
    pub lookup_services: BTreeMap<String, upstream::Settings>,
    /// Maximum number of open client connections. Further connections wait in the accept queue.
    pub max_connections: usize,
    /// Maximum size in bytes of the request line plus headers, or of an HTTP/2 header list.
    pub max_header_bytes: usize,
    /// Time allowed to receive a request head, from its first byte.
    pub header_timeout: Duration,
    /// Time for which the body of a protected request may stall, or fall behind 1 KiB per second,
    /// before it gets 408.
    pub body_timeout: Duration,
    /// How long a keep-alive connection may stay idle.
    pub idle_timeout: Duration,
    /// How long to keep serving after shutdown starts and readiness begins to fail.
    pub shutdown_delay: Duration,
    /// How long running requests have to finish after the listener closes.
    pub shutdown_grace: Duration,
    /// Prefix of the `type` URI in every error response (RFC 9457).
    pub problem_base: String,
    /// The HTML that browsers get for every problem, or `None` for the built-in page.
    pub error_page: Option<bytes::Bytes>,
    /// Access for browser scripts on other origins (`[cors]`).
    pub cors: reply::cors::Settings,
    /// Whether to log each request's path instead of its route's template (`log.path`).
    pub log_path: bool,
    /// `store.namespace`, which is hashed into every record ID.
    pub namespace: String,
    /// Maximum total size of buffered bodies, in bytes.
    pub body_memory: u64,
    /// Maximum number of requests that wait for an execution to finish, or for the upstream.
    pub waiters: usize,
    /// Maximum number of waiting concurrent retries per key.
    pub waiters_per_key: usize,
    /// Maximum new keys per caller per second, or 0 for no limit.
    pub new_keys_per_caller: u32,
    /// Timeout for one store command (`store.timeout`).
    pub store_timeout: Duration,
}

impl Settings {
    /// Returns whether `headers` has one from which any route reads its key.
    fn has_key_header(&self, headers: &http::HeaderMap) -> bool {
        self.key_headers
            .iter()
            .any(|name| headers.contains_key(name))
    }
}

/// The reloadable configuration. A reload replaces it atomically, and each request keeps the
/// snapshot it started with.
#[derive(Debug)]
pub struct ConfigSnapshot {
    /// `[server]` and `[limits]`
    pub settings: Settings,
    /// `[[route]]` and `[defaults]`
    pub routes: RouteTable,
    /// The [default mode](RouteTable::default_mode) of `routes`.
    pub(crate) default_mode: Mode,
    digests: OnceLock<RouteDigests>,
    protection: OnceLock<ProtectionDigests>,
    /// The upstream client and its connection pool.
    pub upstream: Arc<Upstream>,
    /// A client for each entry of [`Settings::lookup_services`]. Only probes use them.
    lookup_services: BTreeMap<String, Upstream>,
    /// The JWT verifier, if any route's `scope` has a `jwt:` entry.
    pub verifier: Option<Arc<Verifier>>,
    /// Creates OpenTelemetry spans.
    pub tracer: Tracer,
    /// Metrics for each route, indexed by its position in `routes`.
    route_metrics: Vec<Arc<RouteMetrics>>,
    /// Indexed like `route_metrics`. [`Proxy`] replaces them with those that outlast reloads.
    observations: Vec<Arc<observe::RouteObservations>>,
    /// Indexed like `route_metrics`. A reload keeps those of the routes that keep their name.
    recent_answers: Vec<Arc<Counters<Answer>>>,
    /// Indexed like `route_metrics`. A reload resets a route's usage if it changes what matches.
    usage: Vec<Arc<RouteUsage>>,
    /// The callers that the upstream has identified for the scope `forward-auth`. A reload discards
    /// them, because the upstream may have changed.
    identities: protect::forward_auth::IdentityCache,
    /// Limits the warning about forwarding headers from an untrusted peer to once per snapshot.
    untrusted_peer_warning: Once,
    pub(crate) loaded_at: WallMillis,
}

/// Whether a route has matched a request since it was configured.
#[derive(Debug)]
struct RouteUsage {
    configured_at: WallMillis,
    has_matched: AtomicBool,
}

impl Default for RouteUsage {
    fn default() -> Self {
        Self {
            configured_at: timestamp::now(),
            has_matched: AtomicBool::new(false),
        }
    }
}

impl ConfigSnapshot {
    /// Creates a snapshot and registers metrics for its routes. Routes that existed before a reload
    /// keep their counters.
    pub fn new(
        settings: Settings,
        routes: RouteTable,
        upstream: Arc<Upstream>,
        verifier: Option<Arc<Verifier>>,
        tracer: Tracer,
        metrics: &Metrics,
    ) -> Self {
        let route_metrics = routes
            .all()
            .map(|route| metrics.route(&route.name, route.policy.mode))
            .collect();
        let observations = routes.all().map(|_| Arc::default()).collect();
        let recent_answers = routes.all().map(|_| Arc::default()).collect();
        let lookup_services = settings
            .lookup_services
            .iter()
            .map(|(url, service)| (url.clone(), Upstream::new(service.clone())))
            .collect();

        Self {
            usage: routes.all().map(|_| Arc::default()).collect(),
            default_mode: routes.default_mode(),
            digests: OnceLock::new(),
            protection: OnceLock::new(),
            lookup_services,
            settings,
            routes,
            upstream,
            verifier,
            tracer,
            identities: protect::forward_auth::IdentityCache::default(),
            untrusted_peer_warning: Once::new(),
            loaded_at: timestamp::now(),
            route_metrics,
            observations,
            recent_answers,
        }
    }

    /// Returns the digests of the routes. They are kept, because a reload cannot change `key`.
    pub(crate) fn digests(&self, key: &HashKey) -> &RouteDigests {
        self.digests.get_or_init(|| self.routes.digests(key))
    }

    /// Like [`Self::digests`], for what the routes protect.
    pub(crate) fn protection(&self, key: &HashKey) -> &ProtectionDigests {
        self.protection.get_or_init(|| self.routes.protection(key))
    }

    /// Returns the mode by which instances are compared, both in statuses and in metrics.
    pub(crate) fn compared_mode(&self, route: &Route) -> Mode {
        match route.template() {
            Some(_) => route.active_mode(),
            None => self.default_mode,
        }
    }

    /// Returns the client for the probes of `route`: its lookup service, or else the upstream.
    fn probe_upstream(&self, route: &Route) -> &Upstream {
        if let Some(plan) = route.policy.probe()
            && let Some(url) = &plan.upstream
            && let Some(lookup_service) = self.lookup_services.get(url)
        {
            return lookup_service;
        }
        &self.upstream
    }

    /// Returns the route whose share of `upstream.max_connections` a request counts against.
    /// Without any `[[route]]`, `[defaults]` may use all connections.
    fn permit_share<'r>(&self, route: &'r RouteName) -> Option<&'r RouteName> {
        (!self.routes.routes.is_empty()).then_some(route)
    }

    /// Returns the metrics for `route`, which must belong to this snapshot.
    pub(crate) fn route_metrics(&self, route: &Route) -> &Arc<RouteMetrics> {
        &self.route_metrics[route.index]
    }

    /// Returns the observations for `route`, which must belong to this snapshot.
    pub(crate) fn observations(&self, route: &Route) -> &observe::RouteObservations {
        &self.observations[route.index]
    }

    /// Returns the recent answers of `route`, which must belong to this snapshot.
    pub(crate) fn recent_answers(&self, route: &Route) -> &Arc<Counters<Answer>> {
        &self.recent_answers[route.index]
    }

    /// Returns when `route` was configured, unless a request has matched it since.
    pub(crate) fn unused_since(&self, route: &Route) -> Option<WallMillis> {
        let usage = &self.usage[route.index];
        (!usage.has_matched.load(Relaxed)).then_some(usage.configured_at)
    }

    fn set_matched(&self, route: &Route) {
        // Reading first keeps the workers from writing to shared memory for every request.
        if self.unused_since(route).is_some() {
            self.usage[route.index].has_matched.store(true, Relaxed);
        }
    }

    fn keep_traffic(&mut self, previous: &Self) {
        let old_routes = previous.routes.all();
        let by_name: HashMap<_, _> = old_routes.map(|old| (&old.name, old)).collect();

        for route in self.routes.all() {
            if let Some(old) = by_name.get(&route.name) {
                self.recent_answers[route.index] = Arc::clone(previous.recent_answers(old));

                if old.matcher == route.matcher && old.policy.methods == route.policy.methods {
                    self.usage[route.index] = Arc::clone(&previous.usage[old.index]);
                }
            }
        }
    }
}

/// The budget for bodies that are read only to choose a route is `limits.body_memory` divided by
/// this.
const ROUTING_MEMORY_DIVISOR: u64 = 4;

/// The state shared by all requests of one oncegate instance.
pub struct Proxy {
    pub(crate) config: ArcSwap<ConfigSnapshot>,
    pub(crate) store: Arc<Store>,
    /// The optional HMAC key for record IDs, fingerprints and caller tags.
    pub(crate) hash_key: HashKey,
    parts_key: PartsKey,
    pub(crate) shutdown: Shutdown,
    pub(crate) metrics: Arc<Metrics>,
    /// Metrics for requests that end before routing.
    unrouted_metrics: Arc<RouteMetrics>,
    pub(crate) in_flight: Arc<protect::inflight::InFlightTable>,
    probes: protect::probe::ProbeTable,
    pub(crate) verifications: protect::probe::verification::Verifications,
    pub(crate) release_verifications: protect::probe::release_verification::ReleaseVerifications,
    pub(crate) observations: observe::Observations,
    /// Counts each route's running executions, for `max_executions`.
    execution_limiter: Arc<limits::RouteLimiter>,
    /// Counts each route's waiting concurrent retries.
    waiter_limiter: Arc<limits::RouteLimiter>,
    /// Counts the responses that are still read after their client has disconnected.
    abandoned: limits::AbandonedLimiter,
    new_keys: limits::NewKeyLimiter,
    /// The budget for buffered bodies (`limits.body_memory`).
    pub(crate) memory: MemoryBudget,
    /// The budget for bodies of unprotected requests that are read only to choose a route, as for a
    /// `when` condition. It is separate, so that they cannot take memory from protected requests or
    /// from shadow mode.
    routing_memory: MemoryBudget,
    shadow: shadow::ShadowState,
    /// Running requests and upgraded connections. Shutdown waits for them until the grace period
    /// expires.
    pub(crate) requests: TaskTracker,
    /// Tasks that still have to store an outcome or release a claim. Shutdown gives them a short
    /// time beyond the grace period.
    pub(crate) outcome_tasks: TaskTracker,
    /// This process's name in `CDN-Loop`. A request that arrives with it has looped. The name
    /// is random, so that a chain of two instances is not mistaken for a loop.
    pseudonym: Pseudonym,
}

impl Proxy {
    /// Creates a proxy and resizes `memory` to the configured `limits.body_memory`.
    pub fn new(
        mut config: ConfigSnapshot,
        store: Arc<Store>,
        hash_key: HashKey,
        shutdown: Shutdown,
        metrics: Arc<Metrics>,
        memory: MemoryBudget,
    ) -> Arc<Self> {
        memory.resize(config.settings.body_memory);
        let routing_memory =
            MemoryBudget::new(config.settings.body_memory / ROUTING_MEMORY_DIVISOR);
        let shadow = shadow::ShadowState::new(config.settings.body_memory);

        let observations = observe::Observations::default();
        config.observations = observations.of_routes(&config.routes);

        Arc::new(Self {
            config: ArcSwap::from_pointee(config),
            store,
            parts_key: PartsKey::new(&hash_key, random_bytes()),
            hash_key,
            shutdown,
            unrouted_metrics: metrics.no_route(),
            metrics,
            in_flight: Arc::default(),
            probes: protect::probe::ProbeTable::default(),
            verifications: protect::probe::verification::Verifications::default(),
            release_verifications:
                protect::probe::release_verification::ReleaseVerifications::default(),
            observations,
            execution_limiter: Arc::default(),
            waiter_limiter: Arc::default(),
            abandoned: limits::AbandonedLimiter::default(),
            new_keys: limits::NewKeyLimiter::default(),
            memory,
            routing_memory,
            shadow,
            requests: TaskTracker::new(),
            outcome_tasks: TaskTracker::new(),
            pseudonym: random_pseudonym(),
        })
    }

    /// Replaces the configuration for new requests. Running requests are unaffected.
    pub(crate) fn reload(&self, mut config: ConfigSnapshot) {
        config.observations = self.observations.of_routes(&config.routes);
        config.keep_traffic(&self.config.load());

        let body_memory = config.settings.body_memory;
        self.memory.resize(body_memory);
        self.routing_memory
            .resize(body_memory / ROUTING_MEMORY_DIVISOR);
        self.shadow.resize(body_memory);

        self.config.store(Arc::new(config));
    }

    /// Logs a checksum for each compared part of a request. At `info`, none is computed.
    fn log_parts(
        &self,
        config: &ConfigSnapshot,
        route: &Route,
        inbound: &InboundHead,
        request: IdentifiedRequest<'_>,
        claim: &ClaimRequest,
    ) {
        let parts = || ComparedParts {
            request,
            head: request_head(inbound),
            fingerprint: claim.fingerprint,
            caller: claim.caller,
        };
        let label = |name: &str| config.routes.expansions.name(name);

        tracing::debug!(
            record_id = %claim.id, route = %route.name,
            parts = parts().checksums(&self.parts_key, label),
            "identified the request"
        );
    }

    /// Returns the current values of the metrics that are sampled at scrape time.
    pub(crate) fn samples(&self) -> Vec<Sample> {
        let used_bytes = self.memory.used_bytes();
        let limit_bytes = self.memory.limit_bytes();
        let config = self.config.load();
        let is_jwks_failing = config
            .verifier
            .as_ref()
            .is_some_and(|verifier| verifier.is_failing());

        let mut samples = vec![
            Sample::gauge(
                "oncegate_body_memory_bytes",
                "Memory counted against limits.body_memory",
                used_bytes as f64,
            ),
            Sample::gauge(
                "oncegate_body_memory_limit_bytes",
                "Memory limit for buffered bodies (limits.body_memory)",
                limit_bytes as f64,
            ),
            Sample::gauge(
                "oncegate_waiters_limit",
                "Maximum number of waiting requests (limits.waiters)",
                config.settings.waiters as f64,
            ),
            Sample::gauge(
                "oncegate_upstream_down",
                "1 if no address is up according to upstream.health_uri, otherwise 0",
                f64::from(config.upstream.is_down()),
            ),
            Sample::gauge(
                "oncegate_upstream_unreachable",
                "1 if the latest request that needed a connection to the API got none, otherwise 0",
                f64::from(config.upstream.is_unreachable()),
            ),
            Sample::gauge(
                "oncegate_jwks_refresh_failing",
                "1 if refreshing the JWT verification keys (jwt.jwks) is failing, otherwise 0",
                f64::from(is_jwks_failing),
            ),
        ];

        samples.extend(config.tracer.samples());
        samples.extend(self.observations.shadow_samples());
        samples
    }
}
