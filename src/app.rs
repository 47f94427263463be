//! The process lifecycle: startup, configuration reload and graceful shutdown.
//!
//! [`App`] connects the store, the proxy and the admin API. [`run`] drives it in response to
//! signals.

mod certificates;
mod changes;
mod control_loop;
pub(crate) mod doctor;
mod error;
mod fd_limit;
mod reload;
mod scrape_metrics;
mod signals;
mod systemd;
pub(crate) mod trial_probe;

use std::{
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use oncegate_core::routes::id_settings::IdSettings;
use tokio::{net::TcpListener, sync::mpsc, task::JoinHandle};
use tokio_util::sync::CancellationToken;

pub(crate) use self::{control_loop::run, error::AppError};
use self::{
    certificates::CertificateWatcher,
    error::ReloadError,
    signals::{ControlEvent, Signals},
    systemd::SystemdNotifier,
};
use crate::{
    admin::{Admin, ReloadRequest, api_types::Reloaded},
    config::{
        ConfigSource, Diagnostic, Diagnostics, LoadedConfig, Revision, Settings, Severity,
        min_lease,
    },
    failpoint,
    jwt::Verifier,
    proxy::{ConfigSnapshot, ListenAddress, Proxy},
    runtime::{
        memory_budget::MemoryBudget,
        shutdown::{Phase, Shutdown},
    },
    server::{Server, listener::Listener},
    store::{
        self, Location, OpenError, Store,
        checks::{id_settings::IdCheck, unresolved},
        open::check_credentials,
    },
    telemetry::{
        log::{Log, with_sources},
        metrics::Metrics,
        otlp::Tracer,
    },
    tls,
    upstream::Upstream,
};
pub(crate) use crate::{
    runtime::workers,
    store::{checks::id_settings::ConfigChange, migrate},
};
pub use crate::{runtime::workers::Workers, telemetry::log};

/// Extra time after `server.shutdown_grace` for writing the outcomes of the last requests to the
/// store. The rest of [`EXIT_MARGIN`] is needed to stop the admin API, close the store and flush
/// the log.
const FINAL_WRITE_TIMEOUT: Duration = Duration::from_millis(450);

/// The process exits within `server.shutdown_delay` + `server.shutdown_grace` + this margin.
const EXIT_MARGIN: Duration = Duration::from_secs(1);

/// A running oncegate instance. Dropping it does not stop it: call [`App::stop`].
pub struct App {
    settings: Settings,
    /// The content that `settings` was last loaded from.
    revision: Revision,
    store: Arc<Store>,
    upstream: Arc<Upstream>,
    verifier: Option<Arc<Verifier>>,
    server: Arc<Server>,
    tracer: Tracer,
    admin: Arc<Admin>,
    shutdown: Shutdown,
    metrics: Arc<Metrics>,
    /// Cancelled after the proxy has stopped, so that health checks and metrics stay available
    /// while draining.
    stop_admin: CancellationToken,
    proxy_task: JoinHandle<()>,
    admin_task: Option<JoinHandle<()>>,
    address: String,
    admin_address: Option<SocketAddr>,
}

impl App {
    /// Opens the store, binds the listeners and starts serving with one worker. Unlike [`run`],
    /// this checks the settings that determine record IDs only once, so no key is claimed if the
    /// store is unreachable at that time.
    ///
    /// # Errors
    /// Fails if the store cannot be used or a listener cannot be bound. Resources opened so far are
    /// released.
    pub async fn start(settings: Settings) -> Result<Self, AppError> {
        let workers = Workers::start(1)
            .map_err(|error| AppError::Internal(format!("cannot start worker threads: {error}")))?;
        let (reloads, _) = mpsc::channel(1);
        Self::start_on(
            settings,
            ConfigChange::RollbackOnly,
            reloads,
            &Arc::new(workers),
        )
        .await
        .map(|(app, _)| app)
    }

    /// Opens the store, binds the listeners, then spawns the server tasks on `workers`. `change`
    /// states whether the ID settings may differ from the store's. If the store is unreachable, the
    /// returned [`IdCheck`] compares them later.
    async fn start_on(
        settings: Settings,
        change: ConfigChange,
        reloads: mpsc::Sender<ReloadRequest>,
        workers: &Arc<Workers>,
    ) -> Result<(Self, IdCheck), AppError> {
        let metrics = Metrics::new();
        certificates::publish_expiry(&settings, &metrics);
        let memory = MemoryBudget::new(settings.proxy.body_memory);
        let store = open_store(&settings, &memory, workers).await?;
        let bind_error = |key, address: String| {
            move |source| AppError::Bind {
                key,
                address,
                source,
            }
        };
        let address = match &settings.proxy.listen {
            ListenAddress::Tcp(address) => address.clone(),
            ListenAddress::Unix(path) => format!("unix:{}", path.display()),
        };
        let proxy_listener = Listener::bind(&settings.proxy.listen)
            .await
            .map_err(bind_error("server.listen", address))?;
        let admin_listener = match settings.admin.listen.clone() {
            Some(address) => Some(
                TcpListener::bind(&address)
                    .await
                    .map_err(bind_error("admin.listen", address))?,
            ),
            None => None,
        };
        let admin_address = admin_listener
            .as_ref()
            .and_then(|listener| listener.local_addr().ok());

        store
            .start_health_checks(metrics.register_store(settings.store.location.kind()))
            .await;
        let id_check = IdCheck::start(Arc::clone(&store), settings.id_settings(), change)
            .await
            .map_err(AppError::ConfigChanged)?;
        scrape_metrics::store(&metrics, &store);
        scrape_metrics::store_id(&metrics, &store, settings.store.location.kind());
        let shutdown = Shutdown::default();
        let stop_admin = CancellationToken::new();
        let upstream = Arc::new(Upstream::new(settings.upstream.clone()));
        let verifier = settings.jwt.clone().map(Verifier::new);
        let (routes, pool) = (settings.routes.clone(), Arc::clone(&upstream));
        let no_previous_tracer = Tracer::default();
        let tracer = Tracer::start(&settings.telemetry, &no_previous_tracer);
        let snapshot = ConfigSnapshot::new(
            settings.proxy.clone(),
            routes,
            pool,
            verifier.clone(),
            tracer.clone(),
            &metrics,
        );
        let proxy = Proxy::new(
            snapshot,
            Arc::clone(&store),
            settings.store.hash_key.clone(),
            shutdown.clone(),
            Arc::clone(&metrics),
            memory,
        );
        let server = Server::new(Arc::clone(&proxy));
        let report = Box::new(move || proxy.report());
        let admin = Admin::new(
            Arc::clone(&store),
            shutdown.clone(),
            reloads,
            Arc::clone(&metrics),
            report,
        );
        admin.set_token(&settings.admin);
        admin.configure(&settings.store, &settings.routes, verifier.clone());
        scrape_metrics::server(&metrics, &server);
        unresolved::spawn_watcher(Arc::clone(&store), &metrics, shutdown.clone());

        let address = proxy_listener.local_address().to_owned();
        let proxy_task =
            tokio::spawn(Arc::clone(&server).serve(proxy_listener, Arc::clone(workers)));
        let stopped = stop_admin.clone().cancelled_owned();
        let admin_task = admin_listener
            .map(|listener| tokio::spawn(Arc::clone(&admin).serve(listener, stopped)));
        let app = Self {
            settings,
            revision: Revision::default(),
            store,
            upstream,
            verifier,
            server,
            tracer,
            admin,
            shutdown,
            metrics,
            stop_admin,
            proxy_task,
            admin_task,
            address,
            admin_address,
        };
        Ok((app, id_check))
    }

    /// Logs the store and listener addresses, and logs "ready" once the store and JWT keys are
    /// available.
    fn log_startup(&self) {
        let location = &self.settings.store.location;
        let (kind, address) = (location.kind(), location.address());
        tracing::info!(kind, address, "store");
        tracing::info!(address = self.address, "listening");
        match self.admin_address {
            Some(address) => tracing::info!(%address, "admin listening"),
            None => tracing::info!(
                "admin API disabled: health checks, metrics and `oncegate drain` are unavailable"
            ),
        }
        if self.settings.admin.listen.is_some() && self.settings.admin.token.is_none() {
            tracing::info!(
                "admin.token is not set: the admin API serves only health checks and /metrics"
            );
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
        log_when_ready(
            Arc::clone(&self.store),
            self.verifier.clone(),
            self.shutdown.clone(),
            routes,
        );
    }

    /// Returns the proxy's bound address, such as `127.0.0.1:8080` or `unix:/path`.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Returns the admin API's bound address, or `None` if it is disabled.
    pub fn admin_address(&self) -> Option<SocketAddr> {
        self.admin_address
    }

    /// Shuts down, skipping `server.shutdown_delay`. Executions still running after `grace` are
    /// recorded as unknown.
    ///
    /// # Errors
    /// Fails if the proxy task panicked or stopped unexpectedly.
    pub async fn stop(mut self, grace: Duration) -> Result<(), AppError> {
        self.begin_shutdown(Duration::ZERO, grace);
        let started = Instant::now();
        let result = self.wait_for_proxy().await;
        self.tracer
            .flush(trace_flush_timeout(grace.saturating_sub(started.elapsed())))
            .await;
        self.shut_down_admin().await;
        result
    }

    /// Starts the shutdown sequence in the background.
    fn begin_shutdown(&self, delay: Duration, grace: Duration) {
        let shutdown = self.shutdown.clone();
        tokio::spawn(async move { shutdown.run(delay, grace).await });
    }

    /// Waits for the proxy task to finish, giving up [`FINAL_WRITE_TIMEOUT`] after the grace period
    /// ends. Cancel-safe, but must not be called again after it has returned.
    async fn wait_for_proxy(&mut self) -> Result<(), AppError> {
        let shutdown = self.shutdown.clone();
        let overdue = async {
            shutdown.reached(Phase::GraceExpired).await;
            tokio::time::sleep(FINAL_WRITE_TIMEOUT).await;
        };
        tokio::select! {
            biased;
            result = &mut self.proxy_task => match result {
                Ok(()) if self.shutdown.phase() == Phase::Running => {
                    Err(AppError::Internal("the proxy stopped unexpectedly".to_owned()))
                }
                result => result.map_err(|error| AppError::Internal(format!("the proxy task failed: {error}"))),
            },
            () = overdue => {
                // The proxy logs failed outcome writes itself. This branch covers a proxy task that
                // hangs.
                tracing::error!(
                    "proxy did not stop in time; unsaved outcomes become unknown when their leases \
                     expire");
                Ok(())
            }
        }
    }

    /// Stops the admin API. Call this after the proxy has stopped.
    async fn shut_down_admin(mut self) {
        self.shutdown.advance(Phase::GraceExpired);
        self.stop_admin.cancel();
        if let Some(admin) = self.admin_task.take() {
            let _ = admin.await;
        }
    }
}

/// Opens the store. An unusable one is fatal only if a route enforces idempotency: shadow mode must
/// not stop traffic.
async fn open_store(
    settings: &Settings,
    memory: &MemoryBudget,
    workers: &Workers,
) -> Result<Arc<Store>, OpenError> {
    let is_required = settings.routes.enforcing().next().is_some();
    if is_required {
        store::open_with_budget(&settings.store, memory, &workers.runtimes()).await
    } else {
        Ok(store::open_or_retry(&settings.store, memory, &workers.runtimes()).await)
    }
}

/// Spawns a task that logs "ready" once the store and the JWT signing keys are available. Startup
/// does not wait for them.
fn log_when_ready(
    store: Arc<Store>,
    verifier: Option<Arc<Verifier>>,
    shutdown: Shutdown,
    routes: usize,
) {
    tokio::spawn(async move {
        let mut warned = false;
        let has_keys = || {
            verifier
                .as_ref()
                .is_none_or(|verifier| verifier.readiness().is_ok())
        };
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
                    tracing::warn!(
                        error,
                        "not ready: requests with a key get 503 until this store error is resolved"
                    );
                }
                Err(_) => {}
            }
            let _ = tokio::time::timeout(
                Duration::from_millis(500),
                shutdown.reached(Phase::NotReady),
            )
            .await;
        }
    });
}

/// Returns the timeout for the final span export, given the remaining grace period. It is capped so
/// that an unreachable collector cannot delay the exit for long.
fn trace_flush_timeout(remaining: Duration) -> Duration {
    const MIN: Duration = Duration::from_millis(250);
    const MAX: Duration = Duration::from_secs(2);
    remaining.clamp(MIN, MAX)
}

fn log_diagnostics(diagnostics: &[Diagnostic]) {
    for diagnostic in diagnostics {
        let (file, line, column) = (&diagnostic.file, diagnostic.line, diagnostic.column);
        let hint = diagnostic.hint.as_deref();
        match diagnostic.severity {
            Severity::Warning => tracing::warn!(file, line, column, hint, "{}", diagnostic.message),
            Severity::Error => tracing::error!(file, line, column, hint, "{}", diagnostic.message),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use tokio::net::{TcpListener, TcpStream};

    use super::*;
    use crate::config;

    fn settings(extra_toml: &str) -> Settings {
        let text = format!(
            "[server]\nlisten = \"127.0.0.1:0\"\n[admin]\nlisten = \"127.0.0.1:0\"\n[upstream]\n\
             url = \"http://127.0.0.1:9\"\n[store]\nurl = \"memory:\"\n{extra_toml}"
        );
        config::parse(&text, "test.toml", Path::new(""), &|_| None)
            .expect("a valid configuration")
            .settings
    }

    async fn is_open(address: &str) -> bool {
        TcpStream::connect(address).await.is_ok()
    }

    #[tokio::test]
    async fn stop_closes_both_listeners() {
        let app = App::start(settings("")).await.expect("app starts");
        let address = app.address().to_owned();
        let admin = app.admin_address().expect("an admin listener").to_string();
        assert!(is_open(&address).await);
        assert!(is_open(&admin).await);
        app.stop(Duration::from_secs(5))
            .await
            .expect("clean shutdown");
        assert!(!is_open(&address).await);
        assert!(!is_open(&admin).await);
    }

    #[tokio::test]
    async fn bind_error_includes_config_key_and_hint() {
        let taken = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = taken.local_addr().expect("an address").to_string();
        let mut proxy = settings("");
        proxy.proxy.listen = ListenAddress::Tcp(address.clone());
        let mut admin = settings("");
        admin.admin.listen = Some(address.clone());
        for (settings, key) in [(proxy, "server.listen"), (admin, "admin.listen")] {
            let failure = App::start(settings)
                .await
                .err()
                .expect("the address is taken")
                .to_string();
            assert!(
                failure.starts_with(&format!("cannot listen on {address} ({key}): ")),
                "{failure}"
            );
            assert!(
                failure.ends_with(
                    ". Stop the process that is using this address, or choose another address in \
                     the configuration file or with --listen or --admin"
                ),
                "{failure}"
            );
        }
    }

    #[tokio::test]
    async fn reload_skips_and_reports_restart_only_settings() {
        let mut app = App::start(settings("")).await.expect("app starts");
        let mut new =
            settings("namespace = \"other\"\ntimeout = \"100ms\"\n[defaults]\nretention = \"48h\"");
        new.proxy.listen = ListenAddress::Tcp("127.0.0.1:1".to_owned());
        new.admin.listen = None;
        let old = app.settings.clone();
        assert_eq!(
            app.apply_settings(new),
            ["server.listen", "admin.listen", "[store]"]
        );
        assert_eq!(app.settings.store, old.store);
        assert_eq!(app.settings.proxy, old.proxy);
        assert_eq!(app.settings.admin, old.admin);
        assert_eq!(
            app.settings.routes.defaults.policy.retention,
            Duration::from_secs(48 * 3600)
        );
        app.stop(Duration::ZERO).await.expect("clean shutdown");
    }

    #[tokio::test]
    async fn reload_keeps_pool_if_upstream_is_unchanged() {
        let mut app = App::start(settings("")).await.expect("app starts");
        let pool = Arc::clone(&app.upstream);
        assert!(
            app.apply_settings(settings("[defaults]\nretention = \"48h\""))
                .is_empty()
        );
        assert!(Arc::ptr_eq(&pool, &app.upstream));
        let mut new = settings("");
        new.upstream.idle_reuse = Duration::from_secs(9);
        assert!(app.apply_settings(new).is_empty());
        assert!(!Arc::ptr_eq(&pool, &app.upstream));
        assert_eq!(app.upstream.settings().idle_reuse, Duration::from_secs(9));
        app.stop(Duration::ZERO).await.expect("clean shutdown");
    }
}
