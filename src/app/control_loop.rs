//! Runs an [`App`] until it is told to stop.

use super::*;

/// Runs oncegate until a signal or `POST /drain` shuts it down. The caller must stop `workers`
/// afterwards.
///
/// # Errors
/// Fails if startup fails, if the proxy stops unexpectedly, or if a store that was unreachable at
/// startup turns out to have other settings for record IDs.
pub(crate) async fn run(
    source: ConfigSource,
    mut loaded: LoadedConfig,
    change: ConfigChange,
    workers: &Arc<Workers>,
    log: Log,
) -> Result<(), AppError> {
    let mut signals = Signals::install()
        .map_err(|error| AppError::Internal(format!("cannot install signal handlers: {error}")))?;
    tracing::info!(
        version = env!("CARGO_PKG_VERSION"),
        pid = std::process::id(),
        "oncegate starting"
    );
    failpoint::announce();
    log_diagnostics(&loaded.warnings);
    if source.is_quick_start() {
        tracing::info!(
            "no configuration file, using anonymous = \"share\": requests with no credentials or \
             cookies count as one caller"
        );
    }
    loaded.settings.admin.load_token_file();
    fd_limit::raise(&loaded.settings);
    let (reloads, mut reload_requests) = mpsc::channel(1);
    let (mut app, mut id_check) = tokio::select! {
        started = App::start_on(loaded.settings, change, reloads, workers) => started?,
        // No requests have been accepted yet, so exit without draining.
        () = wait_for_stop_signal(&mut signals) => return Ok(()),
    };
    app.revision = loaded.revision;
    app.log_startup();
    let systemd = SystemdNotifier::from_environment();
    systemd.ready(&app.address);
    let _watchdog = systemd.spawn_watchdog();

    let admin = Arc::clone(&app.admin);
    let mut drain_started: Option<Instant> = None;
    // How long the drain may take, once it has started.
    let mut drain_budget = Duration::ZERO;
    let mut has_stop_signal = false;
    // Set if the store's ID settings turn out to differ. The process then drains and exits with an
    // error.
    let mut mismatch = None;
    let mut certificates = CertificateWatcher::new();
    // A signal that interrupted a reload, to be handled in the next iteration.
    let mut pending_event = None;
    let result = loop {
        let tls = app.settings.proxy.tls.clone();
        let mut reload_request = None;
        let event = match pending_event.take() {
            Some(event) => event,
            None => tokio::select! {
                event = signals.next() => event,
                new = certificates.changed(tls) => {
                    app.replace_certificate(new);
                    continue;
                }
                differences = id_check.watch(), if mismatch.is_none() => {
                    mismatch = Some(differences);
                    ControlEvent::Drain
                }
                () = admin.drain.notified() => ControlEvent::Drain,
                Some(request) = reload_requests.recv() => {
                    reload_request = Some(request);
                    ControlEvent::Reload
                }
                result = app.wait_for_proxy() => break result,
            },
        };
        match event {
            ControlEvent::Reload if drain_started.is_some() => {
                tracing::warn!("not reloaded: shutdown is in progress")
            }
            ControlEvent::Reload => {
                systemd.reloading();
                tokio::select! {
                    () = app.reload(&source, &log, &mut id_check, reload_request) => systemd.ready(&app.address),
                    // A reload can be slow. Cancelling it is safe because it changes nothing before
                    // its last await.
                    event = signals.next() => pending_event = Some(event),
                }
            }
            // A second stop signal ends the grace period immediately. `POST /drain` does not count
            // as a signal, because orchestrators call it from a preStop hook and then send SIGTERM.
            ControlEvent::Stop if has_stop_signal => {
                tracing::warn!(
                    "second signal received, stopping now; running executions are recorded as \
                     unknown"
                );
                app.shutdown.advance(Phase::GraceExpired);
            }
            ControlEvent::Stop | ControlEvent::Drain => {
                has_stop_signal |= event == ControlEvent::Stop;
                if drain_started.is_none() {
                    let (delay, grace) = (
                        app.settings.proxy.shutdown_delay,
                        app.settings.proxy.shutdown_grace,
                    );
                    drain_started = Some(Instant::now());
                    drain_budget = delay.saturating_add(grace);
                    tracing::info!(
                        delay_seconds = delay.as_secs_f64(),
                        grace_seconds = grace.as_secs_f64(),
                        "draining"
                    );
                    systemd.stopping(drain_budget.saturating_add(EXIT_MARGIN));
                    app.begin_shutdown(delay, grace);
                }
            }
        }
    };
    let remaining = drain_started.map_or(Duration::ZERO, |since| {
        drain_budget.saturating_sub(since.elapsed())
    });
    tokio::select! {
        () = app.tracer.flush(trace_flush_timeout(remaining)) => {}
        () = wait_for_stop_signal(&mut signals) => {}
    }
    app.shut_down_admin().await;
    tracing::info!(
        drain_seconds = drain_started.map(|since| since.elapsed().as_secs_f64()),
        "oncegate stopped"
    );
    mismatch.map_or(result, |mismatch| Err(AppError::ConfigChanged(mismatch)))
}

async fn wait_for_stop_signal(signals: &mut Signals) {
    while signals.next().await == ControlEvent::Reload {}
}
