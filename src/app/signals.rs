//! Maps Unix signals to stop and reload events.

use std::io;

use tokio::signal::unix::{Signal, SignalKind, signal};

/// A request to stop or reload the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ControlEvent {
    /// SIGTERM, SIGINT
    Stop,
    /// `POST /drain` on the admin API
    Drain,
    /// SIGHUP, or `POST /reload` on the admin API
    Reload,
}

/// Receives SIGTERM, SIGINT and SIGHUP.
#[derive(Debug)]
pub(super) struct Signals {
    terminate: Signal,
    interrupt: Signal,
    hangup: Signal,
}

impl Signals {
    /// Installs the handlers, after which these signals no longer terminate the process.
    pub(super) fn install() -> io::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hangup: signal(SignalKind::hangup())?,
        })
    }

    /// Waits for the next signal. Cancel-safe.
    pub(super) async fn next(&mut self) -> ControlEvent {
        // `recv` returns `None` only after runtime shutdown, when this future is no longer polled.
        tokio::select! {
            _ = self.terminate.recv() => ControlEvent::Stop,
            _ = self.interrupt.recv() => ControlEvent::Stop,
            _ = self.hangup.recv() => ControlEvent::Reload,
        }
    }
}
