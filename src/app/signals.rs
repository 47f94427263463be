//! Maps Unix signals to stop and reload events.

use std::io;

use tokio::signal::unix::{Signal, SignalKind, signal};

/// What a signal asks the process to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SignalEvent {
    /// The signal is SIGTERM or SIGINT.
    Stop,
    /// The signal is SIGHUP.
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
    pub(super) async fn next(&mut self) -> SignalEvent {
        // `recv` returns `None` only after runtime shutdown, when this future is no longer polled.
        tokio::select! {
            _ = self.terminate.recv() => SignalEvent::Stop,
            _ = self.interrupt.recv() => SignalEvent::Stop,
            _ = self.hangup.recv() => SignalEvent::Reload,
        }
    }

    /// Waits for SIGTERM or SIGINT, and discards any SIGHUP in the meantime. Cancel-safe.
    pub(super) async fn wait_for_stop(&mut self) {
        loop {
            match self.next().await {
                SignalEvent::Stop => return,
                SignalEvent::Reload => {}
            }
        }
    }
}
