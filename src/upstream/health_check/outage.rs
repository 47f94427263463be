//! A period in which no address is up, and when its trials are due.
//!
//! The check itself may be broken. After `try_duration`, an occasional new operation is therefore
//! sent to an address that is down. That operation is a *trial*.

use std::time::Duration;

use tokio::time::Instant;

/// The bounds of the time between two trials, which doubles.
const MIN_TRIAL_INTERVAL: Duration = Duration::from_secs(2);
const MAX_TRIAL_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Outage {
    pub(super) started: Instant,
    /// `None` before the first trial.
    next_trial: Option<Instant>,
    trial_interval: Duration,
}

impl Outage {
    pub(super) fn begin(now: Instant) -> Self {
        Self {
            started: now,
            next_trial: None,
            trial_interval: MIN_TRIAL_INTERVAL,
        }
    }

    pub(super) fn trial_due(&self, try_duration: Duration) -> Instant {
        self.next_trial.unwrap_or(self.started + try_duration)
    }

    pub(super) fn with_trial(self, now: Instant) -> Self {
        Self {
            next_trial: Some(now + self.trial_interval),
            trial_interval: MAX_TRIAL_INTERVAL.min(self.trial_interval * 2),
            ..self
        }
    }
}
