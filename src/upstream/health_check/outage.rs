//! A period in which no address is up, and its trials.
//!
//! The check itself may be broken. After `try_duration`, an occasional new operation is therefore
//! sent to an address that is down. That operation is a *trial*.

use std::{sync::Arc, time::Duration};

use http::StatusCode;
use tokio::time::Instant;

use super::{Availability, request::CheckAnswer};
use crate::upstream::Endpoint;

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

/// The right to send one new operation to an address that is down. Dropping it without a result
/// passes that right to the next request.
#[derive(Debug)]
#[must_use]
pub(crate) struct Trial {
    pub(super) availability: Arc<Availability>,
    pub(super) endpoint: Arc<Endpoint>,
    /// The check's answer when the trial began.
    pub(super) answer: CheckAnswer,
    /// The outage without and with this trial. An unused trial restores the first.
    pub(super) before: Outage,
    pub(super) after: Outage,
    pub(super) result: TrialResult,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TrialResult {
    /// The trial has shown nothing about the API, and has left no record.
    Unused,
    /// The operation got a 2xx or 3xx, which is stored.
    Succeeded,
    /// Any other result.
    Failed,
}

impl Trial {
    /// Returns the result of a trial whose key was released because of `status`.
    ///
    /// Any stranger can get a 401, so a 4xx must not use up the trials. The exception is the status
    /// that the check gets too, which shows that the outage continues.
    pub(crate) fn result_of_release(&self, status: StatusCode) -> TrialResult {
        if status.is_client_error() && self.answer.status() != Some(status) {
            TrialResult::Unused
        } else {
            TrialResult::Failed
        }
    }

    pub(crate) fn finish(mut self, result: TrialResult) {
        self.result = result;
    }
}

impl Drop for Trial {
    fn drop(&mut self) {
        self.availability.end_trial(self);
    }
}
