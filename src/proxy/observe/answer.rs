//! What a request has got. This comes from its access line, so it shows a failure of any cause.

use http::{HeaderMap, StatusCode};
use oncegate_core::idempotency::{Admission, PassthroughReason, Rejection};

use crate::{
    fault::Cause,
    proxy::{IdempotencyStatus, ProblemType, Settings},
    telemetry::metrics::RequestOutcome,
};

/// The fields of an access line that say what the client got. None of them quotes the request, so
/// the number of different answers is bounded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Answer {
    /// `None` if the client left before the response. So are the next three fields then.
    pub(crate) status: Option<StatusCode>,
    /// `None` if a request that would not have been protected was rejected.
    pub(crate) outcome: Option<IdempotencyStatus>,
    pub(crate) problem: Option<ProblemType>,
    pub(crate) cause: Option<Cause>,
    pub(crate) client_closed: bool,
    /// Whether the request repeated an earlier one, and was not forwarded for that reason.
    pub(crate) repeat: bool,
    /// Whether the request was unprotected because `request-hash` found no caller.
    pub(crate) has_no_caller: bool,
}

impl Answer {
    pub(crate) fn logged_outcome(&self) -> Option<&'static str> {
        match self.status {
            Some(_) => self.outcome.map(Into::into),
            None => Some("abandoned"),
        }
    }

    pub(crate) fn logged_problem(&self) -> Option<&'static str> {
        self.problem.map(Into::into)
    }

    pub(crate) fn logged_cause(&self) -> Option<&'static str> {
        self.cause.map(|cause| cause.phrase)
    }
}

/// Returns whether a request has a key, may have one in a body that has not been parsed, would have
/// one if it had a caller, or is refused. Only those are counted.
pub(crate) fn is_counted(admission: &Admission, settings: &Settings, headers: &HeaderMap) -> bool {
    match admission {
        Admission::Protect(_)
        | Admission::Reject(_)
        | Admission::NeedsBody
        | Admission::Passthrough(PassthroughReason::NoCaller)
        | Admission::Shadow(Ok(_) | Err(Rejection::KeyInvalid(_))) => true,
        Admission::Passthrough(_) | Admission::Shadow(Err(_)) => settings.has_key_header(headers),
    }
}

/// Returns whether a request repeated an earlier one, and was not forwarded for that reason.
pub(crate) fn is_repeat(outcome: RequestOutcome) -> bool {
    matches!(
        outcome,
        RequestOutcome::Replayed
            | RequestOutcome::Waited
            | RequestOutcome::Conflict
            | RequestOutcome::UnknownBlocked
            | RequestOutcome::NotStored
    )
}
