//! Classifies how an execution has ended. `suspected_duplicates` compares the endings of two equal
//! requests, to tell whether both may have had an effect.
//!
//! The classification has two inputs:
//!
//! - The [`Disposition`] says whether the record is completed, released or marked as unknown.
//! - The [`OutcomeCheck`] matters for an upstream that reports errors in the body of a 200. A route
//!   recognizes those with `outcome.release_if` or `outcome.unknown_if`. The check is `BodyNotRead`
//!   if such a condition needs the body and it was not read, and otherwise `Complete`.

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
    /// The record was completed with a 2xx or 3xx, and `Unconfirmed` does not apply.
    Succeeded,
    /// The status was 2xx or 3xx, but the body may have reported an error. This applies only in
    /// shadow mode, which never reads response bodies.
    Unconfirmed,
    /// There was no response, or its status is in `outcome.unknown`.
    Unknown,
}

impl Ending {
    /// Returns how an execution has ended, or `None` if it is assumed to have had no effect: its
    /// claim is released, or the upstream reported an error. Such an error is often an expired
    /// credential, after which a retry with a new one is no sign of a duplicate.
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

                // A response arrived, so either its status or its content made the outcome unknown.
                // The status's class tells which. A header could only have released the key.
                match policy.outcome.class(status, &HeaderMap::new()) {
                    // The status alone would have completed the record. So the content, such as a
                    // match of `outcome.unknown_if`, suggests that the upstream reported an error.
                    StatusClass::Store => None,
                    StatusClass::Release | StatusClass::Unknown => Some(Self::Unknown),
                }
            }
        }
    }

    /// Returns `Doubtful` if the upstream may have refused the request without an error status, and
    /// otherwise `Presumed`. There are two reasons for doubt:
    ///
    /// - The response is a redirect, which may lead to a login page.
    /// - The ending is `Succeeded`, but the body could not be checked for an error.
    pub(super) fn acceptance(self, disposition: &Disposition, check: OutcomeCheck) -> Acceptance {
        let Some(status) = response_status(disposition) else {
            return Acceptance::Presumed;
        };

        match self {
            Self::Succeeded => Acceptance::of(status, check),
            // These endings already express that the result is uncertain, so an unread body adds no
            // doubt. With `Complete`, only the status is judged.
            Self::Unconfirmed | Self::Unknown => Acceptance::of(status, OutcomeCheck::Complete),
        }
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
