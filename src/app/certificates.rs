//! Reloads the listener's TLS certificate when its files change, and reports certificate expiry
//! times.

use std::time::Duration;

use tokio::time::{Interval, MissedTickBehavior, interval};

use crate::{
    config::Settings,
    telemetry::metrics::Metrics,
    tls::{
        Client, Validity,
        server::{ReloadError, Server},
    },
};

const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Polls the files named in `server.tls`.
///
/// The file contents are polled. Unlike file system events, polling detects in-place writes,
/// renames and the symlink swaps that Kubernetes uses.
#[derive(Debug)]
pub(super) struct CertificateWatcher {
    ticks: Interval,
    last_error: Option<PollError>,
}

#[derive(Debug)]
struct PollError {
    error: ReloadError,
    is_logged: bool,
}

impl CertificateWatcher {
    pub(super) fn new() -> Self {
        let mut ticks = interval(POLL_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

        Self {
            ticks,
            last_error: None,
        }
    }

    /// Waits until the files differ from `current` and are valid, then returns the new TLS
    /// configuration. Never completes if `current` is `None`, which means that the listener does
    /// not use TLS. Cancel-safe.
    pub(super) async fn changed(&mut self, current: Option<Server>) -> Server {
        loop {
            self.ticks.tick().await;
            let Some(current) = current.clone() else {
                self.last_error = None;
                continue;
            };

            // The read runs on a blocking thread, because a network file system can hang. The next
            // poll waits for this read.
            match tokio::task::spawn_blocking(move || current.reload()).await {
                Ok(Ok(None)) => self.last_error = None,
                Ok(Ok(Some(new))) => {
                    self.last_error = None;
                    return new;
                }
                Ok(Err(error)) => self.log_error(error),
                Err(error) => {
                    tracing::error!(%error, "failed to check the server.tls files for changes");
                }
            }
        }
    }

    /// Logs an error once it has occurred in two consecutive polls. The certificate and key are
    /// separate files, so they briefly mismatch during a normal rotation.
    fn log_error(&mut self, error: ReloadError) {
        let previous = match &mut self.last_error {
            Some(previous) if previous.error == error => previous,
            Some(_) | None => {
                self.last_error = Some(PollError {
                    error,
                    is_logged: false,
                });
                return;
            }
        };

        if previous.is_logged {
            return;
        }
        previous.is_logged = true;

        tracing::error!(
            file = %error.file.display(),
            reason = error.reason,
            "the updated server.tls files cannot be used; keeping the previous certificate"
        );
    }
}

/// Returns the section and validity period of each certificate that oncegate presents to a peer.
pub(super) fn configured(settings: &Settings) -> impl Iterator<Item = (&'static str, Validity)> {
    let server = settings.proxy.tls.as_ref().and_then(Server::validity);
    let upstream = settings.upstream.tls.as_ref().and_then(Client::validity);
    let store = settings.store.tls.as_ref().and_then(Client::validity);

    let sections = [
        ("server.tls", server),
        ("upstream.tls", upstream),
        ("store.tls", store),
    ];
    sections
        .into_iter()
        .filter_map(|(section, validity)| Some((section, validity?)))
}

pub(super) fn publish_expiry(settings: &Settings, metrics: &Metrics) {
    let expiries = configured(settings).map(|(section, validity)| (section, validity.not_after));
    metrics.set_certificate_expiry(expiries);
}
