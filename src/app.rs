//! The process lifecycle: startup, configuration reload and graceful shutdown.

mod certificates;
mod changes;
mod control_loop;
pub(crate) mod doctor;
mod error;
mod fd_limit;
mod peers;
mod reload;
pub(crate) mod sample_probe;
mod scrape_metrics;
mod status;
mod systemd;

use std::{
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use tokio::{net::TcpListener, sync::mpsc, task::JoinHandle};
use tokio_util::sync::CancellationToken;

pub(crate) use self::{control_loop::run, error::AppError};
use self::{peers::OwnInstance, status::StatusWriter};
use crate::{
    admin::{Admin, ReloadRequest},
    config::{Diagnostic, Revision, Settings, Severity},
    jwt::Verifier,
    proxy::{ConfigSnapshot, Proxy},
    report::Reporter,
    runtime::{
        memory_budget::MemoryBudget,
        shutdown::{Phase, Shutdown},
    },
    server::{Server, listener::Listener},
    store::{
        self, OpenError, Store,
        checks::{id_settings::IdCheck, unresolved},
    },
    telemetry::{log::with_sources, metrics::Metrics, otlp::Tracer},
    upstream::{Monitor, Upstream},
};
pub(crate) use crate::{
    proxy::{ListenAddress, invalid_request, rejection_status, simulated::SIMULATED_STATUS},
    runtime::workers,
    store::{checks::id_settings::ChangePermission, migrate},
    telemetry::unsafe_text,
};
pub use crate::{runtime::workers::Workers, telemetry::log};

/// A running oncegate instance. Dropping it does not stop it: call [`App::stop`].
pub struct App {
    settings: Settings,
    /// Hashes of the configuration that was loaded last, with which a reload finds what has
    /// changed.
    revision: Revision,
    store: Arc<Store>,
    upstream: Arc<Upstream>,
    /// Runs the health checks of `upstream`.
    monitor: Monitor,
    verifier: Option<Arc<Verifier>>,
    server: Arc<Server>,
    tracer: Tracer,
    admin: Arc<Admin>,
    /// `None` unless the store is shared.
    status: Option<Arc<StatusWriter>>,
    shutdown: Shutdown,
    metrics: Arc<Metrics>,
    /// This token is cancelled only after the proxy has stopped, so that health checks and metrics
    /// stay available while the last requests finish.
    stop_admin: CancellationToken,
    proxy_task: JoinHandle<()>,
    admin_task: Option<JoinHandle<()>>,
    address: String,
    admin_address: Option<SocketAddr>,
}

/// What an [`App`] needs from its environment. Acquiring these is the last step of a start that can
/// fail, so an instance that fails to start has served nothing.
struct Resources {
    /// The budget of `limits.body_memory`, which the store and the proxy share.
    memory: MemoryBudget,
    store: Arc<Store>,
    proxy_listener: Listener,
    admin_listener: Option<TcpListener>,
    admin_address: Option<SocketAddr>,
    /// The comparison of the ID settings with the store's. It is still pending if the store was
    /// unreachable.
    id_check: IdCheck,
}

impl Resources {
    async fn acquire(
        settings: &Settings,
        permission: ChangePermission,
        workers: &Workers,
        metrics: &Arc<Metrics>,
    ) -> Result<Self, AppError> {
        let memory = MemoryBudget::new(settings.proxy.body_memory);
        let store = open_store(settings, &memory, workers).await?;

        let proxy_listener = bind_proxy(&settings.proxy.listen).await?;
        let admin_listener = bind_admin(settings.admin.listen.as_deref()).await?;
        let admin_address = admin_listener
            .as_ref()
            .and_then(|listener| listener.local_addr().ok());

        let address = proxy_listener.local_address();
        let id_check = start_store_checks(&store, settings, address, permission, metrics).await?;

        Ok(Self {
            memory,
            store,
            proxy_listener,
            admin_listener,
            admin_address,
            id_check,
        })
    }
}

/// Opens the store. An unusable one is fatal only if a route enforces idempotency. Otherwise
/// opening is retried in the background, because shadow mode must not stop traffic.
async fn open_store(
    settings: &Settings,
    memory: &MemoryBudget,
    workers: &Workers,
) -> Result<Arc<Store>, OpenError> {
    let runtimes = workers.runtimes();
    if has_enforcing_route(settings) {
        store::open_with_budget(&settings.store, memory, &runtimes).await
    } else {
        Ok(store::open_or_retry(&settings.store, memory, &runtimes).await)
    }
}

fn has_enforcing_route(settings: &Settings) -> bool {
    settings.routes.enforcing().next().is_some()
}

async fn bind_proxy(listen: &ListenAddress) -> Result<Listener, AppError> {
    let address = match listen {
        ListenAddress::Tcp(address) => address.clone(),
        ListenAddress::Unix(path) => format!("unix:{}", path.display()),
    };

    Listener::bind(listen)
        .await
        .map_err(|source| AppError::Bind {
            key: "server.listen",
            address,
            source,
        })
}

async fn bind_admin(listen: Option<&str>) -> Result<Option<TcpListener>, AppError> {
    let Some(address) = listen else {
        return Ok(None);
    };

    match TcpListener::bind(address).await {
        Ok(listener) => Ok(Some(listener)),
        Err(source) => Err(AppError::Bind {
            key: "admin.listen",
            address: address.to_owned(),
            source,
        }),
    }
}

/// Starts the health checks of `store`, compares its ID settings with `settings`, and registers its
/// metrics. `address` is the proxy's.
async fn start_store_checks(
    store: &Arc<Store>,
    settings: &Settings,
    address: &str,
    permission: ChangePermission,
    metrics: &Arc<Metrics>,
) -> Result<IdCheck, AppError> {
    let backend = settings.store.location.kind();
    let store_metrics = metrics.register_store(backend);
    store.start_health_checks(store_metrics).await;

    let own = OwnInstance {
        store,
        settings,
        address,
    };
    let started = IdCheck::start(Arc::clone(store), settings.id_settings(), permission).await;
    let (id_check, warning) = match started {
        Ok(started) => started,
        Err(mut mismatch) => {
            own.name_peer(&mut mismatch).await;
            return Err(AppError::ConfigChanged(mismatch));
        }
    };
    if let Some(warning) = warning {
        own.log(warning).await;
    }

    scrape_metrics::register_store(metrics, store);
    scrape_metrics::register_store_id(metrics, store, backend);
    Ok(id_check)
}

impl App {
    /// Opens the store, binds the listeners and starts serving with one worker.
    ///
    /// This is for the demo, tests and benchmarks. Unlike [`run`], it compares the ID settings with
    /// the store's only once. If the store is unreachable at that time, the instance never claims a
    /// key.
    ///
    /// # Errors
    /// Fails if the store cannot be used, its ID settings differ, or a listener cannot be bound.
    /// Resources opened so far are released.
    pub async fn start(settings: Settings) -> Result<Self, AppError> {
        let workers = Workers::start(1)
            .map_err(|error| AppError::Internal(format!("cannot start worker threads: {error}")))?;
        let workers = Arc::new(workers);

        // This instance never reloads: the receiver of reload requests is dropped at once, so the
        // admin API rejects them. Only a reload reads the revision, so an empty one is enough.
        let (reloads, _) = mpsc::channel(1);
        let revision = Revision::default();

        // The store keeps its current ID settings and the ones before them, so that a deploy can be
        // reverted. This instance may start with either.
        let permission = ChangePermission::RevertOnly;
        let (app, _id_check) =
            Self::start_on(settings, revision, permission, reloads, &workers).await?;
        Ok(app)
    }

    /// Opens the store, binds the listeners, then spawns the server tasks on `workers`.
    ///
    /// `reloads` gets each `POST /reload`. If the store is unreachable, the caller must use the
    /// returned [`IdCheck`] to compare the ID settings later.
    async fn start_on(
        settings: Settings,
        revision: Revision,
        permission: ChangePermission,
        reloads: mpsc::Sender<ReloadRequest>,
        workers: &Arc<Workers>,
    ) -> Result<(Self, IdCheck), AppError> {
        let metrics = Metrics::new();
        certificates::publish_expiry(&settings, &metrics);

        let Resources {
            memory,
            store,
            proxy_listener,
            admin_listener,
            admin_address,
            id_check,
        } = Resources::acquire(&settings, permission, workers, &metrics).await?;

        // Build the proxy.
        let shutdown = Shutdown::default();
        let upstream = Arc::new(Upstream::new(settings.upstream.clone()));
        let monitor = upstream.monitor();
        let verifier = settings.jwt.clone().map(Verifier::new);
        let no_previous_tracer = Tracer::default();
        let tracer = Tracer::start(&settings.telemetry, &no_previous_tracer);
        let snapshot = ConfigSnapshot::new(
            settings.proxy.clone(),
            settings.routes.clone(),
            Arc::clone(&upstream),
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

        // Build the admin API and the sources of its metrics.
        scrape_metrics::register_report(&metrics, &proxy);
        let address = proxy_listener.local_address().to_owned();
        let reporter = Reporter::new(proxy, &address, &settings.store.keys);
        let unknown = unresolved::spawn_watcher(
            Arc::clone(&store),
            settings.store.timeout,
            &metrics,
            shutdown.clone(),
        );
        let admin_reporter = Arc::clone(&reporter);
        let admin = Admin::new(
            Arc::clone(&store),
            shutdown.clone(),
            reloads,
            Arc::clone(&metrics),
            Box::new(move |checks, statuses, read_at| {
                admin_reporter.report(checks, statuses, read_at)
            }),
            unknown,
        );
        admin.apply_settings(&settings.admin);
        admin.configure(&settings.store, &settings.routes, verifier.clone());
        scrape_metrics::register_server(&metrics, &server);

        let status = settings.store.location.is_shared().then(|| {
            StatusWriter::start(
                Arc::clone(&store),
                Arc::clone(&admin),
                reporter,
                shutdown.clone(),
            )
        });

        // Start serving.
        let serve_proxy = Arc::clone(&server).serve(proxy_listener, Arc::clone(workers));
        let proxy_task = tokio::spawn(serve_proxy);

        let stop_admin = CancellationToken::new();
        let mut admin_task = None;
        if let Some(listener) = admin_listener {
            let stopped = stop_admin.clone().cancelled_owned();
            let serve_admin = Arc::clone(&admin).serve(listener, stopped);
            admin_task = Some(tokio::spawn(serve_admin));
        }

        let app = Self {
            settings,
            revision,
            store,
            upstream,
            monitor,
            verifier,
            server,
            tracer,
            admin,
            status,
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

    /// Returns the proxy's bound address, such as `127.0.0.1:8080` or `unix:/path`.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Returns the admin API's bound address, or `None` if it is disabled.
    pub fn admin_address(&self) -> Option<SocketAddr> {
        self.admin_address
    }

    /// Logs the store and listener addresses, and logs "ready" once the store and JWT keys are
    /// available.
    fn log_startup(&self) {
        let location = &self.settings.store.location;
        tracing::info!(
            kind = location.kind(),
            address = location.address(),
            "store"
        );
        tracing::info!(address = self.address, "listening");
        self.log_admin_startup();

        let route_count = self.settings.routes.routes.len();
        if !has_enforcing_route(&self.settings) {
            tracing::info!(routes = route_count, "ready: no routes are protected");
            return;
        }

        // Startup does not wait for the store or the signing keys.
        tokio::spawn(log_when_ready(
            Arc::clone(&self.store),
            self.verifier.clone(),
            self.shutdown.clone(),
            route_count,
        ));
    }

    fn log_admin_startup(&self) {
        match self.admin_address {
            Some(address) => tracing::info!(%address, "admin listening"),
            None => tracing::info!(
                "admin API disabled: health checks, metrics and `oncegate drain` are unavailable"
            ),
        }

        let admin = &self.settings.admin;
        if admin.listen.is_some() && admin.token.is_none() && admin.read_token.is_none() {
            tracing::info!(
                "admin.token is not set: the admin API serves only health checks and /metrics"
            );
        } else if let Some(address) = self.admin_address {
            tracing::info!(
                url = format!("http://{address}/ui/"),
                "web console; `oncegate token` prints the admin token"
            );
        }
    }
}

const READY_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Logs "ready" once the store and the JWT signing keys are available, unless shutdown starts
/// first.
async fn log_when_ready(
    store: Arc<Store>,
    verifier: Option<Arc<Verifier>>,
    shutdown: Shutdown,
    route_count: usize,
) {
    let mut has_warned = false;
    while shutdown.phase() == Phase::Running {
        match store.ping().await {
            Ok(()) => {
                // Missing signing keys need no warning, because their download logs its own error.
                let has_signing_keys = verifier
                    .as_ref()
                    .is_none_or(|verifier| verifier.readiness().is_ok());
                if has_signing_keys {
                    tracing::info!(routes = route_count, "ready");
                    return;
                }
            }
            Err(_) if has_warned => {}
            Err(error) => {
                has_warned = true;
                tracing::warn!(
                    error = with_sources(&error),
                    "not ready: requests with a key get 503 until this store error is resolved"
                );
            }
        }

        let shutdown_started = shutdown.reached(Phase::NotReady);
        let _ = tokio::time::timeout(READY_POLL_INTERVAL, shutdown_started).await;
    }
}

fn log_diagnostics(diagnostics: &[Diagnostic]) {
    for diagnostic in diagnostics {
        let Diagnostic {
            file,
            line,
            column,
            hint,
            message,
            ..
        } = diagnostic;
        let hint = hint.as_deref();

        match diagnostic.severity {
            Severity::Warning => tracing::warn!(file, line, column, hint, "{message}"),
            Severity::Error => tracing::error!(file, line, column, hint, "{message}"),
        }
    }
}

/// How long to wait for the proxy task once `server.shutdown_grace` has expired.
///
/// The process must then exit within one second (`control_loop::EXIT_MARGIN`). The proxy task takes
/// up to 400 ms of that to store the last outcomes and send the last responses. This timeout is
/// slightly longer, and leaves time to stop the admin API, close the store and flush the log.
const PROXY_STOP_TIMEOUT: Duration = Duration::from_millis(450);

impl App {
    /// Shuts down, skipping `server.shutdown_delay`. Executions still running after `grace` are
    /// recorded as unknown.
    ///
    /// # Errors
    /// Fails if the proxy task panicked or stopped unexpectedly.
    pub async fn stop(mut self, grace: Duration) -> Result<(), AppError> {
        self.begin_shutdown(Duration::ZERO, grace);

        let started = Instant::now();
        let result = self.wait_for_proxy().await;

        let remaining = grace.saturating_sub(started.elapsed());
        self.finish_telemetry(remaining).await;
        self.shut_down_admin().await;
        result
    }

    fn begin_shutdown(&self, delay: Duration, grace: Duration) {
        let shutdown = self.shutdown.clone();
        tokio::spawn(async move { shutdown.run(delay, grace).await });
    }

    /// Waits for the proxy task to finish, giving up [`PROXY_STOP_TIMEOUT`] after the grace period
    /// ends. Cancel-safe, but must not be called again after it has returned.
    async fn wait_for_proxy(&mut self) -> Result<(), AppError> {
        let shutdown = self.shutdown.clone();
        let overdue = async {
            shutdown.reached(Phase::GraceExpired).await;
            tokio::time::sleep(PROXY_STOP_TIMEOUT).await;
        };

        tokio::select! {
            biased;
            joined = &mut self.proxy_task => {
                if let Err(error) = joined {
                    return Err(AppError::Internal(format!("the proxy task failed: {error}")));
                }
                if self.shutdown.phase() == Phase::Running {
                    return Err(AppError::Internal("the proxy stopped unexpectedly".to_owned()));
                }
                Ok(())
            }
            () = overdue => {
                // The proxy task hangs, so it cannot log the outcomes that it has failed to store.
                // The shutdown continues without it.
                tracing::error!(
                    "proxy did not stop in time; unsaved outcomes become unknown when their leases \
                     expire"
                );
                Ok(())
            }
        }
    }

    /// Exports the last spans, and removes the status. Waits for the `remaining` grace period, but
    /// at least `MIN_TIMEOUT`, and at most `MAX_TIMEOUT` so that an unreachable collector or store
    /// cannot delay the exit for long.
    async fn finish_telemetry(&self, remaining: Duration) {
        const MIN_TIMEOUT: Duration = Duration::from_millis(250);
        const MAX_TIMEOUT: Duration = Duration::from_secs(2);

        let timeout = remaining.clamp(MIN_TIMEOUT, MAX_TIMEOUT);
        let remove_status = async {
            if let Some(status) = &self.status {
                let _ = tokio::time::timeout(timeout, status.remove()).await;
            }
        };
        tokio::join!(self.tracer.flush(timeout), remove_status);
    }

    /// Ends the grace period and stops the admin API. Call this after the proxy has stopped.
    async fn shut_down_admin(mut self) {
        // The proxy may have stopped before the end of the grace period. Advancing to the last
        // phase wakes every task that still waits for a phase, such as that of `begin_shutdown`.
        self.shutdown.advance(Phase::GraceExpired);

        self.stop_admin.cancel();

        if let Some(task) = self.admin_task.take() {
            // The result only says whether the task panicked, which does not affect the shutdown.
            let _ = task.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use tokio::net::{TcpListener, TcpStream};

    use super::*;
    use crate::config;

    const NO_VERIFIER: Option<Arc<Verifier>> = None;

    /// Returns minimal settings. `extra_toml` continues the `[store]` table.
    fn settings(extra_toml: &str) -> Settings {
        let text = format!(
            r#"
            [server]
            listen = "127.0.0.1:0"
            [admin]
            listen = "127.0.0.1:0"
            [upstream]
            url = "http://127.0.0.1:9"
            [store]
            url = "memory:"
            {extra_toml}
            "#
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
        let mut proxy_conflict = settings("");
        proxy_conflict.proxy.listen = ListenAddress::Tcp(address.clone());
        let mut admin_conflict = settings("");
        admin_conflict.admin.listen = Some(address.clone());
        let hint = ". Stop the process that is using this address, or choose another address in \
                    the configuration file or with --listen or --admin";

        for (settings, key) in [
            (proxy_conflict, "server.listen"),
            (admin_conflict, "admin.listen"),
        ] {
            let result = App::start(settings).await;

            let message = result.err().expect("the address is taken").to_string();
            let prefix = format!("cannot listen on {address} ({key}): ");
            assert!(message.starts_with(&prefix), "{message}");
            assert!(message.ends_with(hint), "{message}");
        }
    }

    #[tokio::test]
    async fn reload_skips_and_reports_restart_only_settings() {
        let mut app = App::start(settings("")).await.expect("app starts");
        let old = app.settings.clone();
        let mut new = settings(
            r#"
            namespace = "other"
            timeout = "100ms"
            [defaults]
            retention = "48h"
            "#,
        );
        new.proxy.listen = ListenAddress::Tcp("127.0.0.1:1".to_owned());
        new.admin.listen = None;

        let needs_restart = app.apply_settings(new, NO_VERIFIER);

        assert_eq!(needs_restart, ["server.listen", "admin.listen", "[store]"]);
        assert_eq!(app.settings.store, old.store);
        assert_eq!(app.settings.proxy, old.proxy);
        assert_eq!(app.settings.admin, old.admin);
        let retention = app.settings.routes.defaults.policy.retention;
        assert_eq!(retention, Duration::from_hours(48));

        app.stop(Duration::ZERO).await.expect("clean shutdown");
    }

    #[tokio::test]
    async fn reload_keeps_pool_if_upstream_is_unchanged() {
        let mut app = App::start(settings("")).await.expect("app starts");
        let first_pool = Arc::clone(&app.upstream);

        let same_upstream = settings("[defaults]\nretention = \"48h\"");
        let needs_restart = app.apply_settings(same_upstream, NO_VERIFIER);
        assert!(needs_restart.is_empty());
        assert!(Arc::ptr_eq(&first_pool, &app.upstream));

        let mut other_upstream = settings("");
        other_upstream.upstream.idle_reuse = Duration::from_secs(9);
        let needs_restart = app.apply_settings(other_upstream, NO_VERIFIER);
        assert!(needs_restart.is_empty());
        assert!(!Arc::ptr_eq(&first_pool, &app.upstream));
        assert_eq!(app.upstream.settings().idle_reuse, Duration::from_secs(9));

        app.stop(Duration::ZERO).await.expect("clean shutdown");
    }
}
