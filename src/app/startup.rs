//! The startup sequence: opens the store, binds the listeners, then spawns the server tasks.

use std::{io, sync::Arc, time::Duration};

use tokio::{
    net::TcpListener,
    sync::Notify,
    task::{JoinError, JoinHandle},
};

use super::{App, ConfigChange, reload, scrape_metrics};
use crate::{
    admin::Admin,
    config::Settings,
    jwt::Verifier,
    proxy::{ConfigSnapshot, ListenAddress, Proxy},
    runtime::{
        memory_budget::MemoryBudget,
        shutdown::{Phase, Shutdown},
        workers::Workers,
    },
    server::{Server, listener::Listener},
    store::{
        self, Location, OpenError, RedisEndpoint, Store,
        id_settings::{IdCheck, Mismatch},
        unresolved,
    },
    telemetry::{log::with_sources, metrics::Metrics, otlp::Tracer, shadow_stats::ShadowRegistry},
    upstream::Upstream,
};

/// A fatal error during startup or while running.
#[derive(Debug, thiserror::Error)]
pub enum AppError {
    /// The store is reachable but failed its startup checks.
    #[error("{0}")]
    StoreUnusable(String),
    /// The store's file is in use or cannot be opened.
    #[error("{0}")]
    StoreFile(String),
    /// The settings that determine record IDs differ from the store's.
    #[error("{0}. To proceed, {remedy}", remedy = Mismatch::REMEDY)]
    ConfigChanged(Mismatch),
    /// A listener cannot be bound.
    #[error("cannot listen on {address} ({key}): {source}. {}", bind_hint(source))]
    Bind {
        /// The configuration key: `server.listen` or `admin.listen`.
        key: &'static str,
        /// The configured address.
        address: String,
        /// The underlying OS error.
        source: io::Error,
    },
    /// Threads or signal handlers could not be set up, or the proxy task failed.
    #[error("{0}")]
    Internal(String),
}

impl AppError {
    pub(super) fn from_join_error(error: JoinError) -> Self {
        Self::Internal(format!("the proxy task failed: {error}"))
    }
}

impl From<OpenError> for AppError {
    fn from(error: OpenError) -> Self {
        match error {
            OpenError::InUse(_) | OpenError::File { .. } => Self::StoreFile(error.to_string()),
            OpenError::Unusable(_) => Self::StoreUnusable(error.to_string()),
        }
    }
}

fn bind_hint(error: &io::Error) -> &'static str {
    let kind = error.kind();
    if kind == io::ErrorKind::AddrInUse {
        "Stop the process that is using this address, or choose another address in the configuration file or with \
         --listen or --admin"
    } else if kind == io::ErrorKind::PermissionDenied {
        "Use a port above 1023 or grant CAP_NET_BIND_SERVICE. A Unix socket needs a writable directory"
    } else if kind == io::ErrorKind::AddrNotAvailable {
        "Use an address of this machine, or 0.0.0.0 or [::] for all interfaces"
    } else {
        "Use HOST:PORT, or unix:PATH in an existing directory"
    }
}

/// See [`App::start`].
pub(super) async fn start(
    settings: Settings,
    change: ConfigChange,
    workers: &Arc<Workers>,
) -> Result<(App, IdCheck), AppError> {
    let metrics = Metrics::new();
    metrics.set_certificate_expiry(&reload::certificate_expiry_times(&settings));
    let memory = MemoryBudget::new(settings.proxy.body_memory);
    let store = open_store(&settings, &memory, workers).await?;
    let proxy_listener = Listener::bind(&settings.proxy.listen).await.map_err(|source| AppError::Bind {
        key: "server.listen",
        address: format_listen_address(&settings.proxy.listen),
        source,
    })?;
    let admin_listener = match &settings.admin.listen {
        Some(address) => Some(bind_admin(address).await?),
        None => None,
    };
    let admin_address = admin_listener.as_ref().and_then(|listener| listener.local_addr().ok());

    store.start_health_checks(metrics.register_store(settings.store.location.kind())).await;
    let id_check =
        IdCheck::start(Arc::clone(&store), settings.id_settings(), change).await.map_err(AppError::ConfigChanged)?;
    scrape_metrics::store(&metrics, &store);
    let shutdown = Shutdown::new();
    let drain = Arc::new(Notify::new());
    let stop_admin = Arc::new(Notify::new());
    let shadow_stats = Arc::new(ShadowRegistry::default());
    let (admin_stats, admin_drain) = (Arc::clone(&shadow_stats), Arc::clone(&drain));
    let admin = Admin::new(
        &settings.admin,
        Arc::clone(&store),
        admin_stats,
        shutdown.clone(),
        admin_drain,
        Arc::clone(&metrics),
    );
    let upstream = Arc::new(Upstream::new(settings.upstream.clone()));
    let verifier = settings.jwt.clone().map(Verifier::new);
    admin.configure_readiness(&settings.routes, verifier.clone());
    let (routes, pool) = (settings.routes.clone(), Arc::clone(&upstream));
    let tracer = Tracer::start(&settings.telemetry, &Tracer::default());
    let snapshot =
        ConfigSnapshot::new(settings.proxy.clone(), routes, pool, verifier.clone(), tracer.clone(), &metrics);
    scrape_metrics::shadow_stats(&metrics, &shadow_stats);
    let proxy = Proxy::new(
        snapshot,
        Arc::clone(&store),
        settings.store.hash_key.clone(),
        shadow_stats,
        shutdown.clone(),
        Arc::clone(&metrics),
        memory,
    );
    let server = Server::new(proxy);
    scrape_metrics::server(&metrics, &server);
    unresolved::spawn_watcher(Arc::clone(&store), &metrics, shutdown.clone());

    let address = proxy_listener.local_address().to_owned();
    let proxy_task = tokio::spawn(Arc::clone(&server).serve(proxy_listener, Arc::clone(workers)));
    let admin_task = admin_listener.map(|listener| {
        let stop_admin = Arc::clone(&stop_admin);
        tokio::spawn(Arc::clone(&admin).serve(listener, async move { stop_admin.notified().await }))
    });
    let app = App {
        settings,
        store,
        upstream,
        verifier,
        server,
        tracer,
        admin,
        shutdown,
        metrics,
        drain,
        stop_admin,
        proxy_task,
        admin_task,
        address,
        admin_address,
    };
    Ok((app, id_check))
}

/// Opens the store. An unusable one is fatal only if a route enforces idempotency: shadow mode must not stop traffic.
async fn open_store(settings: &Settings, memory: &MemoryBudget, workers: &Workers) -> Result<Arc<Store>, OpenError> {
    let is_required = settings.routes.enforcing().next().is_some();
    if is_required {
        store::open_with_budget(&settings.store, memory, &workers.runtimes()).await
    } else {
        Ok(store::open_or_retry(&settings.store, memory, &workers.runtimes()).await)
    }
}

async fn bind_admin(address: &str) -> Result<TcpListener, AppError> {
    TcpListener::bind(address).await.map_err(|source| AppError::Bind {
        key: "admin.listen",
        address: address.to_owned(),
        source,
    })
}

fn format_listen_address(listen: &ListenAddress) -> String {
    match listen {
        ListenAddress::Tcp(address) => address.clone(),
        ListenAddress::Unix(path) => format!("unix:{}", path.display()),
    }
}

impl App {
    /// Logs the store and listener addresses, and logs "ready" once the store and JWT keys are available.
    pub(super) fn log_startup(&self) {
        let location = &self.settings.store.location;
        let (kind, address) = (location.kind(), store_address(location));
        tracing::info!(kind, address, "store");
        tracing::info!(address = self.address, "listening");
        match self.admin_address {
            Some(address) => tracing::info!(%address, "admin listening"),
            None => tracing::info!("admin API disabled: health checks, metrics and `oncegate drain` are unavailable"),
        }
        if self.settings.admin.listen.is_some() && self.settings.admin.token.is_none() {
            tracing::info!("admin.token is not set: the admin API serves only /livez, /readyz and /metrics");
        } else if let Some(address) = self.admin_address {
            tracing::info!(
                url = format!("http://{address}/ui/"),
                "web console; `oncegate token` prints the admin token"
            );
        }
        let routes = self.settings.routes.routes.len();
        if self.settings.routes.enforcing().next().is_none() {
            tracing::info!(routes, "ready: no routes are protected");
            return;
        }
        drop(log_when_ready(Arc::clone(&self.store), self.verifier.clone(), self.shutdown.clone(), routes));
    }
}

/// Spawns a task that logs "ready" once the store and the JWT signing keys are available. Startup does not wait for
/// them.
fn log_when_ready(
    store: Arc<Store>,
    verifier: Option<Arc<Verifier>>,
    shutdown: Shutdown,
    routes: usize,
) -> JoinHandle<()> {
    tokio::spawn(async move {
        let mut warned = false;
        let has_keys = || verifier.as_ref().is_none_or(|verifier| verifier.readiness().is_ok());
        while shutdown.phase() == Phase::Running {
            match store.ping().await {
                // The JWKS refresh task has already logged its error.
                Ok(()) if !has_keys() => {}
                Ok(()) => {
                    tracing::info!(routes, "ready");
                    return;
                }
                Err(error) if !warned => {
                    warned = true;
                    let error = with_sources(&error);
                    tracing::warn!(error, "not ready: requests with a key get 503 until this store error is resolved");
                }
                Err(_) => {}
            }
            let _ = tokio::time::timeout(Duration::from_millis(500), shutdown.reached(Phase::NotReady)).await;
        }
    })
}

/// Formats the store's address for the log, without credentials.
fn store_address(location: &Location) -> String {
    match location {
        Location::Memory => String::new(),
        Location::File(path) => path.display().to_string(),
        Location::Postgres(postgres) => {
            format!("{}/{}", format_addresses(&postgres.hosts), postgres.database.as_deref().unwrap_or_default())
        }
        Location::Redis(redis) => match &redis.endpoint {
            RedisEndpoint::Tcp(host, port) | RedisEndpoint::Tls(host, port) => {
                format!("{}/{}", format_host_port(host, *port), redis.database)
            }
            RedisEndpoint::Unix(path) => format!("unix:{}/{}", path.display(), redis.database),
        },
        Location::Sentinel(redis) => {
            format!("{}/{}/{}", format_addresses(&redis.sentinels), redis.master, redis.database)
        }
        Location::Cluster(redis) => format_addresses(&redis.seeds),
    }
}

fn format_addresses(addresses: &[(String, u16)]) -> String {
    addresses.iter().map(|(host, port)| format_host_port(host, *port)).collect::<Vec<_>>().join(",")
}

fn format_host_port(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}
