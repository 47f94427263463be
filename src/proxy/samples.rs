//! A request context for unit tests, with a memory store and an upstream socket that the test
//! controls.

use std::{net::IpAddr, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use http::{Request, request::Parts};
use oncegate_core::{
    idempotency::{
        Caller, HashKey, IdempotencyKey, IdentifiedRequest, RouteName,
        identity::caller::BodyCredentials, identity::caller::ClientCertificate, policy::ScopeRules,
        samples,
    },
    routes::{Matcher, OwnFields, Route, RouteTable},
};
use parking_lot::Mutex;
use tempfile::TempDir;
use test_support::panics::PanicCheck;
use tokio::net::UnixListener;

use super::{
    ConfigSnapshot, ListenAddress, Proxy, Settings,
    reply::cors,
    request::{
        RequestContext,
        client::{ClientConnection, HalfCloseGrace},
        validate::validate_head,
    },
};
use crate::{
    runtime::{memory_budget::MemoryBudget, shutdown::Shutdown},
    store::{self, Store, tests::Faults},
    telemetry::{metrics::Metrics, otlp::Tracer},
    upstream::{self, HttpVersion, Target, Upstream},
};

/// Long enough that only a test with a paused clock reaches it.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The ways in which a test can vary its [`Fixture`].
#[derive(Default)]
pub(super) struct Options {
    pub(super) store: Option<Arc<Store>>,
    pub(super) upstream_http: Option<HttpVersion>,
    pub(super) hash_key: Option<HashKey>,
}

/// A request on the `[defaults]` route, and the listener of its upstream.
pub(super) struct Fixture {
    pub(super) context: RequestContext,
    pub(super) key: IdempotencyKey,
    pub(super) caller: Caller,
    pub(super) upstream: UnixListener,
    _directory: TempDir,
    _panics: PanicCheck,
}

impl Fixture {
    pub(super) async fn new(head: Parts) -> Self {
        Self::with_options(head, Options::default()).await
    }

    pub(super) async fn with_store_faults() -> (Self, Arc<Mutex<Faults>>) {
        let (store, faults) = store::tests::stub();
        let options = Options {
            store: Some(store),
            ..Options::default()
        };
        (Self::with_options(head(), options).await, faults)
    }

    pub(super) async fn with_options(head: Parts, options: Options) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let socket_path = directory.path().join("api.sock");
        let listener = UnixListener::bind(&socket_path).unwrap();

        let proxy = proxy_for(Target::Unix(socket_path), options).await;
        let config = proxy.config.load_full();
        let client = Arc::new(ConnectedClient);
        let validated = validate_head(&head, proxy.pseudonym.as_str()).unwrap();
        let context = RequestContext::new(proxy, config, client, head, validated);

        let (everyone, headers) = (ScopeRules::default(), &context.inbound.parts.headers);
        let caller = Caller::identify(
            &everyone,
            headers,
            "",
            BodyCredentials::NONE,
            &Default::default(),
        );

        Self {
            caller: caller.unwrap(),
            context,
            key: IdempotencyKey::parse(b"k1", &samples::policy().key).unwrap(),
            upstream: listener,
            _directory: directory,
            _panics: PanicCheck::new(),
        }
    }

    pub(super) fn route(&self) -> &Arc<Route> {
        &self.context.config.routes.defaults
    }

    pub(super) fn identified<'a>(&'a self, route: &'a Route) -> IdentifiedRequest<'a> {
        let RequestContext {
            proxy,
            config,
            inbound,
            ..
        } = &self.context;
        IdentifiedRequest::new(
            &route.policy,
            inbound,
            BodyCredentials::NONE,
            &self.key,
            &self.caller,
            &config.settings.namespace,
            &proxy.hash_key,
        )
    }

    /// Waits for the executions and background writes, as a shutdown does.
    pub(super) async fn wait_for_outcome_tasks(&self) {
        let tasks = &self.context.proxy.outcome_tasks;
        tasks.close();
        tasks.wait().await;
    }
}

pub(super) fn head() -> Parts {
    let request = Request::post("/payments").header("host", "api.test");
    let (head, ()) = request.body(()).unwrap().into_parts();
    head
}

async fn proxy_for(target: Target, options: Options) -> Arc<Proxy> {
    let upstream_settings = upstream::Settings {
        http: options.upstream_http.unwrap_or(HttpVersion::Http1),
        max_execution: TIMEOUT,
        ..upstream::tests::settings(target)
    };
    let defaults = Route {
        name: RouteName::DEFAULTS.into(),
        matcher: Matcher::any(),
        policy: samples::policy(),
        index: 0,
        own_fields: OwnFields::default(),
        written: "{}".into(),
    };
    let routes = RouteTable {
        routes: Vec::new(),
        defaults: Arc::new(defaults),
        authority: upstream_settings.authority(),
        expansions: Default::default(),
    };

    let upstream = Arc::new(Upstream::new(upstream_settings));
    let verifier = None;
    let tracer = Tracer::default();
    let metrics = Metrics::new();
    let config = ConfigSnapshot::new(settings(), routes, upstream, verifier, tracer, &metrics);

    let store = match options.store {
        Some(store) => store,
        None => store::open(&store::tests::settings()).await.unwrap(),
    };
    let hash_key = options.hash_key.unwrap_or(HashKey::PLAIN);
    let shutdown = Shutdown::default();

    // `Proxy::new` resizes the budget to `body_memory`.
    let memory = MemoryBudget::new(0);
    Proxy::new(config, store, hash_key, shutdown, metrics, memory)
}

pub(super) fn settings() -> Settings {
    Settings {
        listen: ListenAddress::Tcp("127.0.0.1:0".to_owned()),
        tls: None,
        trusted_proxies: Vec::new(),
        trusted_headers: Vec::new(),
        key_headers: Vec::new(),
        key_and_scope_headers: Arc::default(),
        lookup_services: [].into(),
        max_connections: 1,
        max_header_bytes: 8 << 10,
        header_timeout: TIMEOUT,
        body_timeout: TIMEOUT,
        idle_timeout: TIMEOUT,
        shutdown_delay: TIMEOUT,
        shutdown_grace: TIMEOUT,
        problem_base: String::new(),
        error_page: None,
        cors: cors::Settings {
            allow_origins: cors::AllowedOrigins::None,
            allow_credentials: false,
            key_headers: Vec::new(),
        },
        log_path: false,
        namespace: "test".to_owned(),
        body_memory: 1 << 20,
        waiters: 1,
        waiters_per_key: 1,
        new_keys_per_caller: 0,
        store_timeout: TIMEOUT,
    }
}

/// A client on a Unix socket that never disconnects.
struct ConnectedClient;

impl ClientConnection for ConnectedClient {
    fn peer(&self) -> Option<IpAddr> {
        None
    }

    fn is_encrypted(&self) -> bool {
        false
    }

    fn certificate(&self) -> Option<&ClientCertificate> {
        None
    }

    fn response_aborter(&self) -> Box<dyn FnOnce() + Send> {
        Box::new(|| {})
    }

    fn closed(&self) -> BoxFuture<'_, ()> {
        self.disconnected()
    }

    fn disconnected(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::pending())
    }

    fn disconnected_during_response(
        self: Arc<Self>,
        _: HalfCloseGrace,
        _: Duration,
    ) -> BoxFuture<'static, ()> {
        Box::pin(std::future::pending())
    }
}
