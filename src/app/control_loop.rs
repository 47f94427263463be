//! Runs an [`App`] as a process: starts it, handles signals and admin requests, and shuts it down.

use std::{
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    sync::mpsc,
};
use tokio_util::task::AbortOnDropHandle;

use super::{
    App, AppError, certificates::CertificateWatcher, fd_limit, log_diagnostics,
    systemd::SystemdNotifier,
};
use crate::{
    admin::{Admin, ReloadRequest},
    config::{ConfigSource, LoadedConfig},
    failpoint,
    runtime::{shutdown::Phase, workers::Workers},
    store::checks::id_settings::{ChangePermission, IdCheck, Mismatch, Warning},
    telemetry::log::Log,
    tls,
};

/// The process exits within `server.shutdown_delay` + `server.shutdown_grace` + this margin.
const EXIT_MARGIN: Duration = Duration::from_secs(1);

enum Event {
    Signal(SignalEvent),
    /// The admin API has received `POST /drain`.
    DrainRequested,
    /// The admin API has received `POST /reload`.
    ReloadRequested(ReloadRequest),
    /// The files named in `server.tls` hold a new, valid certificate.
    CertificateChanged(tls::server::Server),
    /// A store that was unreachable at startup has answered, and its ID settings cause a warning or
    /// differ from those of this instance.
    IdSettingsCompared(Result<Warning, Mismatch>),
    /// The proxy has stopped, or has failed to stop in time.
    ProxyEnded(Result<(), AppError>),
}

#[derive(Clone, Copy)]
struct Drain {
    started: Instant,
    /// How long the drain may take: `server.shutdown_delay` plus `server.shutdown_grace`.
    budget: Duration,
}

/// A started [`App`] and the sources of the events that control it.
///
/// The fields from `certificates` on are declared, and so dropped, in the reverse order of their
/// creation.
struct ControlLoop {
    app: App,
    drain: Option<Drain>,
    has_stop_signal: bool,
    /// How the store's ID settings turned out to differ. If this is set, the process drains and
    /// then exits with this error.
    mismatch: Option<Mismatch>,
    certificates: CertificateWatcher,
    admin: Arc<Admin>,
    /// The task that pings systemd's watchdog. Dropping the handle stops it.
    _watchdog: Option<AbortOnDropHandle<()>>,
    systemd: SystemdNotifier,
    id_check: IdCheck,
    reload_requests: mpsc::Receiver<ReloadRequest>,
    signals: Signals,
    log: Log,
    source: ConfigSource,
}

/// Runs oncegate until a signal or `POST /drain` shuts it down. The caller must stop `workers`
/// afterwards. `permission` says whether the ID settings may differ from those in the store.
///
/// # Errors
/// Fails if startup fails, if the proxy stops unexpectedly, or if a store that was unreachable at
/// startup turns out to have other ID settings.
pub(crate) async fn run(
    source: ConfigSource,
    mut loaded: LoadedConfig,
    permission: ChangePermission,
    workers: &Arc<Workers>,
    log: Log,
) -> Result<(), AppError> {
    let mut signals = Signals::install()
        .map_err(|error| AppError::Internal(format!("cannot install signal handlers: {error}")))?;

    log_starting(&loaded);
    loaded.settings.admin.load_token_file();
    fd_limit::raise(&loaded.settings);

    let (reloads, reload_requests) = mpsc::channel(1);
    let (app, id_check) = tokio::select! {
        started = App::start_on(loaded.settings, loaded.revision, permission, reloads, workers) => {
            started?
        }
        // No requests have been accepted yet, so the process can exit without draining.
        () = signals.wait_for_stop() => return Ok(()),
    };
    app.log_startup();

    let systemd = SystemdNotifier::from_environment();
    systemd.ready(&app.address);
    let watchdog = systemd.spawn_watchdog();

    let admin = Arc::clone(&app.admin);
    let mut control = ControlLoop {
        app,
        drain: None,
        has_stop_signal: false,
        mismatch: None,
        certificates: CertificateWatcher::new(),
        admin,
        _watchdog: watchdog,
        systemd,
        id_check,
        reload_requests,
        signals,
        log,
        source,
    };
    let proxy_result = control.handle_events().await;
    control.finish(proxy_result).await
}

fn log_starting(loaded: &LoadedConfig) {
    tracing::info!(
        version = env!("CARGO_PKG_VERSION"),
        pid = std::process::id(),
        "oncegate starting"
    );
    failpoint::announce();
    log_diagnostics(&loaded.warnings);
}

impl ControlLoop {
    /// Handles one event at a time until the proxy ends, and returns the proxy's result.
    async fn handle_events(&mut self) -> Result<(), AppError> {
        loop {
            match self.next_event().await {
                Event::Signal(SignalEvent::Stop) => self.on_stop_signal(),
                Event::Signal(SignalEvent::Reload) => self.reload(None).await,
                Event::DrainRequested => self.start_draining(),
                Event::ReloadRequested(request) => self.reload(Some(request)).await,
                Event::CertificateChanged(tls_server) => self.app.replace_certificate(tls_server),
                Event::IdSettingsCompared(Ok(warning)) => {
                    self.app.own_instance().log(warning).await
                }
                Event::IdSettingsCompared(Err(mut mismatch)) => {
                    self.start_draining();
                    self.app.own_instance().name_peer(&mut mismatch).await;
                    self.mismatch = Some(mismatch);
                }
                Event::ProxyEnded(result) => return result,
            }
        }
    }

    async fn next_event(&mut self) -> Event {
        let current_tls = self.app.settings.proxy.tls.clone();
        tokio::select! {
            signal = self.signals.next() => Event::Signal(signal),
            new = self.certificates.changed(current_tls) => Event::CertificateChanged(new),
            result = self.id_check.watch(), if self.mismatch.is_none() => {
                Event::IdSettingsCompared(result)
            }
            () = self.admin.drain.notified() => Event::DrainRequested,
            Some(request) = self.reload_requests.recv() => Event::ReloadRequested(request),
            result = self.app.wait_for_proxy() => Event::ProxyEnded(result),
        }
    }

    /// Drains on the first stop signal, and ends the grace period on the second.
    ///
    /// `POST /drain` does not count as a signal, because orchestrators call it from a preStop hook
    /// and then send SIGTERM.
    fn on_stop_signal(&mut self) {
        if self.has_stop_signal {
            tracing::warn!(
                "second signal received, stopping now; running executions are recorded as unknown"
            );
            self.app.shutdown.advance(Phase::GraceExpired);
            return;
        }

        self.has_stop_signal = true;
        self.start_draining();
    }

    fn start_draining(&mut self) {
        if self.drain.is_some() {
            return;
        }

        let delay = self.app.settings.proxy.shutdown_delay;
        let grace = self.app.settings.proxy.shutdown_grace;
        let budget = delay.saturating_add(grace);
        self.drain = Some(Drain {
            started: Instant::now(),
            budget,
        });

        tracing::info!(
            delay_seconds = delay.as_secs_f64(),
            grace_seconds = grace.as_secs_f64(),
            "draining"
        );
        self.systemd.stopping(budget.saturating_add(EXIT_MARGIN));
        self.app.begin_shutdown(delay, grace);
    }

    /// Reloads the configuration, unless the process is draining.
    ///
    /// `request` is the `POST /reload` that waits for the result, or `None` for SIGHUP. If its
    /// reload is skipped or interrupted, it is dropped unanswered, and the admin API replies 409.
    async fn reload(&mut self, mut request: Option<ReloadRequest>) {
        if self.drain.is_some() {
            tracing::warn!("not reloaded: shutdown is in progress");
            return;
        }

        loop {
            self.systemd.reloading();
            let waiting = request.take();

            // A reload can be slow, so a signal cancels it. That is safe, because `App::reload`
            // changes the settings only after its last await.
            let interruption = tokio::select! {
                () = self.app.reload(&self.source, &self.log, &mut self.id_check, waiting) => {
                    self.systemd.ready(&self.app.address);
                    return;
                }
                signal = self.signals.next() => signal,
            };

            match interruption {
                SignalEvent::Stop => {
                    self.on_stop_signal();
                    return;
                }
                // The loop starts the reload again.
                SignalEvent::Reload => {}
            }
        }
    }

    /// Stops what remains after the proxy has ended, and returns the result of the process.
    async fn finish(mut self, proxy_result: Result<(), AppError>) -> Result<(), AppError> {
        let remaining = match self.drain {
            Some(drain) => drain.budget.saturating_sub(drain.started.elapsed()),
            None => Duration::ZERO,
        };
        tokio::select! {
            () = self.app.finish_telemetry(remaining) => {}
            // A stop signal ends the wait for the trace collector and the store.
            () = self.signals.wait_for_stop() => {}
        }
        self.app.shut_down_admin().await;

        let drain_seconds = self
            .drain
            .map(|drain| drain.started.elapsed().as_secs_f64());
        tracing::info!(drain_seconds, "oncegate stopped");

        match self.mismatch {
            Some(mismatch) => Err(AppError::ConfigChanged(mismatch)),
            None => proxy_result,
        }
    }
}

/// What a signal asks the process to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SignalEvent {
    Stop,
    Reload,
}

#[derive(Debug)]
struct Signals {
    terminate: Signal,
    interrupt: Signal,
    hangup: Signal,
}

impl Signals {
    /// Installs the handlers, after which these signals no longer terminate the process.
    fn install() -> io::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hangup: signal(SignalKind::hangup())?,
        })
    }

    /// Waits for the next signal. Cancel-safe.
    async fn next(&mut self) -> SignalEvent {
        // `recv` returns `None` only after runtime shutdown, when this future is no longer polled.
        tokio::select! {
            _ = self.terminate.recv() => SignalEvent::Stop,
            _ = self.interrupt.recv() => SignalEvent::Stop,
            _ = self.hangup.recv() => SignalEvent::Reload,
        }
    }

    /// Waits for SIGTERM or SIGINT, and discards any SIGHUP in the meantime. Cancel-safe.
    async fn wait_for_stop(&mut self) {
        loop {
            match self.next().await {
                SignalEvent::Stop => return,
                SignalEvent::Reload => {}
            }
        }
    }
}
