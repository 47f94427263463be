//! An operation that is sent during an [`Outage`], in case the health check itself is broken.

use std::sync::Arc;

use http::StatusCode;

use super::{Availability, CheckAnswer, Outage};
use crate::upstream::Endpoint;

/// The right to send one new operation to an address that is down. Dropping it without a result
/// passes that right to the next request.
#[derive(Debug)]
#[must_use]
pub(crate) struct Trial {
    pub(super) availability: Arc<Availability>,
    pub(in crate::upstream::health_check) endpoint: Arc<Endpoint>,
    /// The check's answer when the trial began.
    pub(in crate::upstream::health_check) answer: CheckAnswer,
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
