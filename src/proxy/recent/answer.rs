//! What a request has got, and what the report makes of that.

use http::StatusCode;

use crate::{
    fault::{Cause, Fault, Party},
    proxy::reply::{IdempotencyStatus, problem::ProblemType},
    report::AnswerClass,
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
    /// Whether the request repeated an earlier one, and was kept from the API for that reason.
    pub(crate) repeat: bool,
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

    pub(crate) fn is(&self, outcome: IdempotencyStatus) -> bool {
        self.outcome == Some(outcome)
    }

    /// Returns `None` for an answer that is no trouble, such as the API's own 4xx.
    pub(crate) fn fault(&self) -> Option<Fault> {
        if let Some(fault) = self.cause.and_then(|cause| cause.fault) {
            return Some(fault);
        }
        if let Some(problem) = self.problem {
            return problem.fault();
        }

        let server_error = self.status.filter(StatusCode::is_server_error);
        match self.outcome? {
            IdempotencyStatus::Executed => server_error.map(Fault::StoredServerError),
            IdempotencyStatus::Unknown
            | IdempotencyStatus::Released
            | IdempotencyStatus::Unprotected => server_error.map(Fault::ServerError),
            IdempotencyStatus::NotExecuted => server_error.map(Fault::LookupFailed),
            IdempotencyStatus::Unrecorded => Some(Fault::Unrecorded),
            // These come from a record, and say nothing about the API's present state.
            IdempotencyStatus::Replayed
            | IdempotencyStatus::InProgress
            | IdempotencyStatus::Mismatch
            | IdempotencyStatus::Cancelled => None,
        }
    }

    /// Returns whether this counts towards `requests-failing`. A repeat has a 5xx of oncegate's
    /// only because of `conflict_status`.
    pub(super) fn is_failure(&self) -> bool {
        self.is_own_server_error()
            && !self.repeat
            && self
                .fault()
                .is_some_and(|fault| fault.party() != Party::Clients)
    }

    /// Returns whether this is a redirect with which an application confirms a form. One that has
    /// released its key or left the outcome unknown is not. A 307 or 308 usually precedes the
    /// operation, so it counts only on a route that stores it.
    pub(crate) fn is_form_redirect(&self) -> bool {
        let is_stored =
            self.is(IdempotencyStatus::Executed) || self.is(IdempotencyStatus::Replayed);

        match self.status.map(u16::from) {
            Some(302 | 303) => is_stored || self.is(IdempotencyStatus::Unprotected),
            Some(307 | 308) => is_stored,
            _ => false,
        }
    }

    pub(crate) fn is_success(&self) -> bool {
        self.status.is_some_and(|status| status.is_success()) || self.is_form_redirect()
    }

    pub(crate) fn is_delivered_success(&self) -> bool {
        self.is_success() && !self.client_closed
    }

    pub(crate) fn is_server_error(&self) -> bool {
        self.status.is_some_and(|status| status.is_server_error())
    }

    pub(crate) fn is_own_server_error(&self) -> bool {
        self.is_server_error() && self.problem.is_some()
    }

    /// Returns whether the request was refused because its original was still running.
    pub(crate) fn is_early_repeat(&self) -> bool {
        self.problem == Some(ProblemType::InProgress)
    }

    /// Returns whether this is the API's own 4xx. One whose outcome is unknown is no refusal,
    /// because the operation may have executed.
    pub(crate) fn is_refusal(&self) -> bool {
        self.status.is_some_and(|status| status.is_client_error())
            && self.problem.is_none()
            && !self.is(IdempotencyStatus::Unknown)
    }

    /// Returns whether the request was turned away for what its client sent, such as a missing key
    /// or an invented credential.
    pub(crate) fn is_rejection(&self) -> bool {
        match self.fault() {
            Some(fault) => fault.party() == Party::Clients,
            None => self.is_refusal() && !self.is(IdempotencyStatus::Executed),
        }
    }

    /// Returns whether this is the API's answer to a request that was not meant to be protected.
    pub(crate) fn is_forwarded_as_configured(&self) -> bool {
        self.is(IdempotencyStatus::Unprotected)
            && self.problem.is_none()
            && self.cause.is_none_or(|cause| cause.fault.is_none())
    }

    pub(crate) fn class(&self) -> AnswerClass {
        if self.is(IdempotencyStatus::Unknown) || self.problem == Some(ProblemType::OutcomeUnknown)
        {
            AnswerClass::Unknown
        } else if self.repeat && (self.is_delivered_success() || self.problem.is_some()) {
            AnswerClass::Repeat
        } else if self.is_server_error() {
            AnswerClass::ServerError
        } else if !self.is_delivered_success() {
            AnswerClass::Other
        } else if self.is(IdempotencyStatus::Unprotected) {
            AnswerClass::Unprotected
        } else {
            AnswerClass::Executed
        }
    }
}

#[cfg(test)]
mod tests {
    use oncegate_core::idempotency::{IdentityFailure, Overload};

    use super::*;
    use crate::proxy::reply::problem::cause;

    #[test]
    fn limits_and_lookups_belong_to_whoever_can_end_the_failure() {
        let lookup = |status| cause::identity_unavailable(IdentityFailure::NoId(status));

        for (cause, party) in [
            (cause::overloaded(Overload::UpstreamConnections), Party::Api),
            (cause::overloaded(Overload::Executions), Party::Api),
            (cause::overloaded(Overload::StoreSpace), Party::Store),
            (cause::overloaded(Overload::NewKeys), Party::Clients),
            (cause::overloaded(Overload::BodyMemory), Party::Oncegate),
            (
                cause::identity_unavailable(IdentityFailure::NoKeys),
                Party::Api,
            ),
            (lookup(StatusCode::BAD_GATEWAY), Party::Api),
            (lookup(StatusCode::MOVED_PERMANENTLY), Party::Oncegate),
            (lookup(StatusCode::NOT_FOUND), Party::Oncegate),
            (lookup(StatusCode::OK), Party::Oncegate),
        ] {
            assert_eq!(cause.fault.map(Fault::party), Some(party), "{cause:?}");
        }
    }

    #[test]
    fn answers_that_need_no_operator_are_no_failures() {
        let new_keys = Some(cause::overloaded(Overload::NewKeys));
        let executions = Some(cause::overloaded(Overload::Executions));
        let timeout = Some(cause::RESPONSE_TIMEOUT);
        let stalled = Some(cause::UPLOAD_STALLED);

        for (status, problem, cause, expected) in [
            (503, ProblemType::Draining, None, false),
            (503, ProblemType::Overloaded, new_keys, false),
            (503, ProblemType::Overloaded, executions, true),
            (504, ProblemType::InProgress, None, false),
            (504, ProblemType::OutcomeUnknown, None, false),
            (504, ProblemType::ResponseNotStored, None, false),
            (504, ProblemType::CallerChanged, None, false),
            (504, ProblemType::OutcomeUnknown, timeout, true),
            (504, ProblemType::UpstreamTimeout, timeout, true),
            (504, ProblemType::UpstreamTimeout, stalled, false),
            (501, ProblemType::NotImplemented, None, false),
            (508, ProblemType::LoopDetected, None, true),
            (401, ProblemType::CallerUnknown, None, false),
        ] {
            let answer = Answer {
                status: StatusCode::from_u16(status).ok(),
                problem: Some(problem),
                cause,
                ..Answer::default()
            };

            assert_eq!(answer.is_failure(), expected, "{answer:?}");
        }
    }
}
