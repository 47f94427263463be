//! The process lifecycle: startup, configuration reload and graceful shutdown.
//!
//! [`App`] connects the store, the proxy and the admin API. [`run`] drives it in response to signals.

pub mod config_source;
pub mod doctor;
mod fd_limit;
mod reload;
mod scrape_metrics;
mod signals;
mod startup;
mod systemd;
pub(crate) mod trial_probe;

use std::{
    fmt,
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use tokio::{sync::Notify, task::JoinHandle};

pub use self::{config_source::ConfigSource, startup::AppError};
use self::{
    reload::CertificateWatcher,
    signals::{ControlEvent, Signals},
    systemd::SystemdNotifier,
};
use crate::{
    admin::Admin,
    config::{Diagnostic, LoadedConfig, Settings, Severity},
    failpoint,
    jwt::Verifier,
    proxy::ConfigSnapshot,
    runtime::shutdown::{Phase, Shutdown},
    server::Server,
    store::Store,
    telemetry::{log::Log, metrics::Metrics, otlp::Tracer},
    upstream::Upstream,
};
pub use crate::{
    runtime::workers::{self, Workers},
    store::id_settings::ConfigChange,
    telemetry::log,
};

/// Extra time after `server.shutdown_grace` for writing the outcomes of the last requests to the store. The rest of
/// [`EXIT_MARGIN`] is needed to stop the admin API, close the store and flush the log.
const FINAL_WRITE_TIMEOUT: Duration = Duration::from_millis(450);

/// The process exits within `server.shutdown_delay` + `server.shutdown_grace` + this margin.
const EXIT_MARGIN: Duration = Duration::from_secs(1);

/// A running oncegate instance. Dropping it does not stop it: call [`App::stop`].
pub struct App {
    settings: Settings,
    store: Arc<Store>,
    upstream: Arc<Upstream>,
    verifier: Option<Arc<Verifier>>,
    server: Arc<Server>,
    tracer: Tracer,
    admin: Arc<Admin>,
    shutdown: Shutdown,
    metrics: Arc<Metrics>,
    /// Notified by `POST /drain`.
    drain: Arc<Notify>,
    /// Notified after the proxy has stopped, so that health checks and metrics stay available while draining.
    stop_admin: Arc<Notify>,
    proxy_task: JoinHandle<()>,
    admin_task: Option<JoinHandle<()>>,
    address: String,
    admin_address: Option<SocketAddr>,
}

impl App {
    /// Opens the store, binds the listeners and starts serving with one worker. Unlike [`run`], this checks the
    /// settings that determine record IDs only once, so no key is claimed if the store is unreachable at that time.
    ///
    /// # Errors
    /// Fails if the store cannot be used or a listener cannot be bound. Resources opened so far are released.
    pub async fn start(settings: Settings) -> Result<Self, AppError> {
        let workers =
            Workers::start(1).map_err(|error| AppError::Internal(format!("cannot start worker threads: {error}")))?;
        startup::start(settings, ConfigChange::Refused, &Arc::new(workers)).await.map(|(app, _)| app)
    }

    /// Returns the proxy's bound address, such as `127.0.0.1:8080` or `unix:/path`.
    #[must_use]
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Returns the admin API's bound address, or `None` if it is disabled.
    #[must_use]
    pub fn admin_address(&self) -> Option<SocketAddr> {
        self.admin_address
    }

    /// Shuts down, skipping `server.shutdown_delay`. Executions still running after `grace` are recorded as unknown.
    ///
    /// # Errors
    /// Fails if the proxy task panicked or stopped unexpectedly.
    pub async fn stop(mut self, grace: Duration) -> Result<(), AppError> {
        self.begin_shutdown(Duration::ZERO, grace);
        let started = Instant::now();
        let result = self.wait_for_proxy().await;
        self.tracer.flush(trace_flush_timeout(grace.saturating_sub(started.elapsed()))).await;
        self.shut_down_admin().await;
        result
    }

    /// Makes the proxy use the current settings for new connections and requests.
    fn publish_settings(&self) {
        let (proxy, routes) = (self.settings.proxy.clone(), self.settings.routes.clone());
        let (upstream, verifier, tracer) = (Arc::clone(&self.upstream), self.verifier.clone(), self.tracer.clone());
        self.server.reload(ConfigSnapshot::new(proxy, routes, upstream, verifier, tracer, &self.metrics));
        self.metrics.set_certificate_expiry(&reload::certificate_expiry_times(&self.settings));
    }

    /// Starts the shutdown sequence in the background.
    fn begin_shutdown(&self, delay: Duration, grace: Duration) {
        let shutdown = self.shutdown.clone();
        tokio::spawn(async move { shutdown.run(delay, grace).await });
    }

    /// Waits for the proxy task to finish, giving up [`FINAL_WRITE_TIMEOUT`] after the grace period ends. Cancel-safe,
    /// but must not be called again after it has returned.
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
                result => result.map_err(AppError::from_join_error),
            },
            () = overdue => {
                // The proxy logs failed outcome writes itself. This branch covers a proxy task that hangs.
                tracing::error!("proxy did not stop in time; unsaved outcomes become unknown when their leases expire");
                Ok(())
            }
        }
    }

    /// Stops the admin API. Call this after the proxy has stopped.
    async fn shut_down_admin(mut self) {
        self.shutdown.advance(Phase::GraceExpired);
        self.stop_admin.notify_one();
        if let Some(admin) = self.admin_task.take() {
            let _ = admin.await;
        }
    }
}

impl fmt::Debug for App {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("App")
            .field("address", &self.address)
            .field("admin", &self.admin_address)
            .finish_non_exhaustive()
    }
}

/// Runs oncegate until a signal or `POST /drain` shuts it down. The caller must stop `workers` afterwards.
///
/// # Errors
/// Fails if startup fails, if the proxy stops unexpectedly, or if a store that was unreachable at startup turns out to
/// have other settings for record IDs.
pub async fn run(
    source: ConfigSource,
    mut loaded: LoadedConfig,
    change: ConfigChange,
    workers: &Arc<Workers>,
    log: Log,
) -> Result<(), AppError> {
    let mut signals =
        Signals::install().map_err(|error| AppError::Internal(format!("cannot install signal handlers: {error}")))?;
    tracing::info!(version = env!("CARGO_PKG_VERSION"), pid = std::process::id(), "oncegate starting");
    failpoint::announce();
    log_diagnostics(&loaded.warnings);
    if matches!(source, ConfigSource::Flags(_)) {
        tracing::info!(
            "no configuration file, using anonymous = \"share\": requests with no credentials or cookies count as \
             one caller"
        );
    }
    loaded.settings.admin.load_token_file();
    fd_limit::raise(&loaded.settings);
    let (mut app, mut id_check) = tokio::select! {
        started = startup::start(loaded.settings, change, workers) => started?,
        // No requests have been accepted yet, so exit without draining.
        () = wait_for_stop_signal(&mut signals) => return Ok(()),
    };
    app.log_startup();
    let systemd = SystemdNotifier::from_environment();
    systemd.ready(&app.address);
    let watchdog = systemd.spawn_watchdog();

    let drain = Arc::clone(&app.drain);
    let mut draining = None;
    let mut signalled = false;
    let mut mismatch = None;
    let mut certificates = CertificateWatcher::new();
    // A signal that interrupted a reload, to be handled in the next iteration.
    let mut pending_event = None;
    let result = loop {
        let tls = app.settings.proxy.tls.clone();
        let event = match pending_event.take() {
            Some(event) => event,
            None => tokio::select! {
                event = signals.next() => event,
                new = certificates.changed(tls) => {
                    app.replace_certificate(new);
                    continue;
                }
                found = id_check.watch(), if mismatch.is_none() => {
                    mismatch = Some(found);
                    ControlEvent::Drain
                }
                () = drain.notified() => ControlEvent::Drain,
                result = app.wait_for_proxy() => break result,
            },
        };
        match event {
            ControlEvent::Reload if draining.is_some() => tracing::warn!("not reloaded: shutdown is in progress"),
            ControlEvent::Reload => {
                systemd.reloading();
                tokio::select! {
                    () = app.reload(&source, &log, &mut id_check) => systemd.ready(&app.address),
                    // A reload can be slow. Cancelling it is safe because it changes nothing before its last await.
                    event = signals.next() => pending_event = Some(event),
                }
            }
            // A second stop signal ends the grace period immediately. `POST /drain` does not count as a signal, because
            // orchestrators call it from a preStop hook and then send SIGTERM.
            ControlEvent::Stop if signalled => {
                tracing::warn!("second signal received, stopping now; running executions are recorded as unknown");
                app.shutdown.advance(Phase::GraceExpired);
            }
            ControlEvent::Stop | ControlEvent::Drain => {
                signalled |= event == ControlEvent::Stop;
                if draining.is_none() {
                    let (delay, grace) = (app.settings.proxy.shutdown_delay, app.settings.proxy.shutdown_grace);
                    draining = Some((Instant::now(), delay.saturating_add(grace)));
                    tracing::info!(
                        delay_seconds = delay.as_secs_f64(),
                        grace_seconds = grace.as_secs_f64(),
                        "draining"
                    );
                    systemd.stopping(delay.saturating_add(grace).saturating_add(EXIT_MARGIN));
                    app.begin_shutdown(delay, grace);
                }
            }
        }
    };
    let remaining =
        draining.map_or(Duration::ZERO, |(since, budget): (Instant, Duration)| budget.saturating_sub(since.elapsed()));
    tokio::select! {
        () = app.tracer.flush(trace_flush_timeout(remaining)) => {}
        () = wait_for_stop_signal(&mut signals) => {}
    }
    app.shut_down_admin().await;
    if let Some(watchdog) = watchdog {
        watchdog.abort();
    }
    tracing::info!(drain_seconds = draining.map(|(since, _)| since.elapsed().as_secs_f64()), "oncegate stopped");
    mismatch.map_or(result, |mismatch| Err(AppError::ConfigChanged(mismatch)))
}

/// Returns the timeout for the final span export, given the remaining grace period. It is capped so that an unreachable
/// collector cannot delay the exit for long.
fn trace_flush_timeout(remaining: Duration) -> Duration {
    const MIN: Duration = Duration::from_millis(250);
    const MAX: Duration = Duration::from_secs(2);
    remaining.clamp(MIN, MAX)
}

async fn wait_for_stop_signal(signals: &mut Signals) {
    while signals.next().await == ControlEvent::Reload {}
}

fn log_diagnostics(diagnostics: &[Diagnostic]) {
    for diagnostic in diagnostics {
        let (file, line, column) = (&diagnostic.file, diagnostic.line, diagnostic.column);
        let hint = diagnostic.hint.as_deref();
        match diagnostic.severity {
            Severity::Note => tracing::info!(file, line, column, hint, "{}", diagnostic.message),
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
    use crate::{config, store::OpenError};

    fn settings(extra_toml: &str) -> Settings {
        let text = format!(
            "[server]\nlisten = \"127.0.0.1:0\"\n[admin]\nlisten = \"127.0.0.1:0\"\n[upstream]\n\
             url = \"http://127.0.0.1:9\"\n[store]\nurl = \"memory:\"\n{extra_toml}"
        );
        config::parse(&text, "test.toml", Path::new(""), &|_| None).expect("a valid configuration").settings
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
        app.stop(Duration::from_secs(5)).await.expect("clean shutdown");
        assert!(!is_open(&address).await);
        assert!(!is_open(&admin).await);
    }

    #[tokio::test]
    async fn bind_error_includes_config_key_and_hint() {
        let taken = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = taken.local_addr().expect("an address").to_string();
        let mut proxy = settings("");
        proxy.proxy.listen = crate::proxy::ListenAddress::Tcp(address.clone());
        let mut admin = settings("");
        admin.admin.listen = Some(address.clone());
        for (settings, key) in [(proxy, "server.listen"), (admin, "admin.listen")] {
            let failure = App::start(settings).await.expect_err("the address is taken").to_string();
            assert!(failure.starts_with(&format!("cannot listen on {address} ({key}): ")), "{failure}");
            assert!(
                failure.ends_with(
                    ". Stop the process that is using this address, or choose another address in the configuration file \
                     or with --listen or --admin"
                ),
                "{failure}"
            );
        }
    }

    #[tokio::test]
    async fn reload_skips_and_reports_restart_only_settings() {
        let mut app = App::start(settings("")).await.expect("app starts");
        let mut new = settings("namespace = \"other\"\ntimeout = \"100ms\"\n[defaults]\nretention = \"48h\"");
        new.proxy.listen = crate::proxy::ListenAddress::Tcp("127.0.0.1:1".to_owned());
        new.admin.listen = None;
        let old = app.settings.clone();
        assert_eq!(app.apply_settings(new), ["server.listen", "admin.listen", "[store]"]);
        assert_eq!(app.settings.store, old.store);
        assert_eq!(app.settings.proxy, old.proxy);
        assert_eq!(app.settings.admin, old.admin);
        assert_eq!(app.settings.routes.defaults.policy.retention, Duration::from_secs(48 * 3600));
        app.stop(Duration::ZERO).await.expect("clean shutdown");
    }

    #[tokio::test]
    async fn reload_keeps_pool_if_upstream_is_unchanged() {
        let mut app = App::start(settings("")).await.expect("app starts");
        let pool = Arc::clone(&app.upstream);
        assert!(app.apply_settings(settings("[defaults]\nretention = \"48h\"")).is_empty());
        assert!(Arc::ptr_eq(&pool, &app.upstream));
        let mut new = settings("");
        new.upstream.idle_reuse = Duration::from_secs(9);
        assert!(app.apply_settings(new).is_empty());
        assert!(!Arc::ptr_eq(&pool, &app.upstream));
        assert_eq!(app.upstream.settings().idle_reuse, Duration::from_secs(9));
        app.stop(Duration::ZERO).await.expect("clean shutdown");
    }

    #[test]
    fn store_open_errors_map_to_app_errors() {
        let file = std::path::PathBuf::from("oncegate.db");
        assert!(matches!(AppError::from(OpenError::Unusable("evicts".to_owned())), AppError::StoreUnusable(_)));
        assert!(matches!(AppError::from(OpenError::InUse(file.clone())), AppError::StoreFile(_)));
        let broken = OpenError::File { path: file, source: "broken".into() };
        let AppError::StoreFile(text) = AppError::from(broken) else { panic!("expected a store file error") };
        assert_eq!(text, "the store oncegate.db (store.url) cannot be opened: broken");
    }
}
