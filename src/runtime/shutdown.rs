//! Graceful shutdown phases, and a handle that tasks use to wait for them.

use std::time::Duration;

use tokio::sync::watch;

/// The progress of a graceful shutdown. Phases only advance.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// Shutdown has not started.
    #[default]
    Running,
    /// The readiness check fails and clients are told to reconnect, but requests are served
    /// (`server.shutdown_delay`).
    NotReady,
    /// The listener is closed. Running requests finish and new ones get 503
    /// (`server.shutdown_grace`).
    Draining,
    /// The grace period has expired. Requests still waiting for the upstream have their outcome
    /// recorded as unknown.
    GraceExpired,
}

/// A handle to observe and advance the shutdown phase. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub struct Shutdown {
    phase: watch::Sender<Phase>,
}

impl Shutdown {
    /// Returns the current phase.
    pub fn phase(&self) -> Phase {
        *self.phase.borrow()
    }

    /// Advances to `phase`, unless it has already been reached.
    pub fn advance(&self, phase: Phase) {
        self.phase.send_if_modified(|current| {
            let is_later = phase > *current;
            if is_later {
                *current = phase;
            }
            is_later
        });
    }

    /// Waits until `phase` or a later one is reached.
    pub async fn reached(&self, phase: Phase) {
        let mut watcher = self.phase.subscribe();
        // Waiting cannot fail, because `self` owns the sender.
        let _ = watcher.wait_for(|current| *current >= phase).await;
    }

    /// Steps through the phases, waiting for `delay` and then `grace`. A concurrent
    /// [`advance`](Self::advance) shortens the waits.
    pub async fn run(&self, delay: Duration, grace: Duration) {
        self.advance(Phase::NotReady);
        let _ = tokio::time::timeout(delay, self.reached(Phase::Draining)).await;

        self.advance(Phase::Draining);
        let _ = tokio::time::timeout(grace, self.reached(Phase::GraceExpired)).await;

        self.advance(Phase::GraceExpired);
    }
}
