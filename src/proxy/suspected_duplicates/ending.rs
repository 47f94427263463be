//! Classifies an execution by how it has ended, for the detection of suspected duplicates.
//!
//! An upstream can report an error in the body of a 200. A route recognizes such a body with
//! `outcome.release_if` or `outcome.unknown_if`. The parameter `check` is
//! [`OutcomeCheck::BodyNotRead`] if the route has such conditions and the body was not read.

use http::{HeaderMap, StatusCode};
use oncegate_core::idempotency::{
    Disposition, Policy,
    new_key_retries::{Acceptance, OutcomeCheck},
    policy::{Mode, StatusClass},
    record::response::is_success,
};

/// How an execution that may have had an effect has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ending {
    /// The record was completed with a 2xx or 3xx. On an enforcing route, this applies even if the
    /// body could not be checked for an error. The execution is then doubtful.
    Succeeded,
    /// Shadow mode saw a 2xx or 3xx, but the route recognizes errors by the body, which shadow mode
    /// never reads.
    Unconfirmed,
    /// There was no response, or its status is in `outcome.unknown`.
    Unknown,
}

impl Ending {
    /// Returns `None` if the claim is released, or the upstream reported an error. The error is
    /// often an expired credential, after which a retry with a new one is no sign of a duplicate.
    pub(super) fn of(
        policy: &Policy,
        disposition: &Disposition,
        check: OutcomeCheck,
    ) -> Option<Self> {
        match disposition {
            Disposition::Release => None,
            Disposition::Complete(response) => {
                if !response.status.is_some_and(is_success) {
                    return None;
                }

                if policy.mode == Mode::Shadow && check == OutcomeCheck::BodyNotRead {
                    Some(Self::Unconfirmed)
                } else {
                    Some(Self::Succeeded)
                }
            }
            Disposition::Unknown { .. } => {
                let Some(status) = response_status(disposition) else {
                    return Some(Self::Unknown);
                };

                // The headers are left out, because they never decide whether the class is `Store`.
                match policy.outcome.class(status, &HeaderMap::new()) {
                    // This status would have been stored, so the outcome is unknown because of
                    // `outcome.unknown_if`. Its conditions describe the upstream's errors.
                    StatusClass::Store => None,
                    StatusClass::Release | StatusClass::Unknown => Some(Self::Unknown),
                }
            }
        }
    }

    /// Returns `Doubtful` if the response may be a refusal, and otherwise `Presumed`.
    pub(super) fn acceptance(self, disposition: &Disposition, check: OutcomeCheck) -> Acceptance {
        let Some(status) = response_status(disposition) else {
            return Acceptance::Presumed;
        };

        // `Acceptance::of` doubts a redirect, and a body that was not read. An ending other than
        // `Succeeded` is already uncertain, so its unread body is ignored.
        let relevant_check = match self {
            Self::Succeeded => check,
            Self::Unconfirmed | Self::Unknown => OutcomeCheck::Complete,
        };
        Acceptance::of(status, relevant_check)
    }
}

fn response_status(disposition: &Disposition) -> Option<StatusCode> {
    let response = match disposition {
        Disposition::Complete(response) => Some(response),
        Disposition::Unknown { response, .. } => response.as_ref(),
        Disposition::Release => None,
    };

    response?.status
}
