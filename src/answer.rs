//! What a request has got. The access log, the metrics, the traces and the report all read this.

mod problem_type;

use http::StatusCode;
use strum::{IntoStaticStr, VariantArray, VariantNames};

pub(crate) use self::problem_type::ProblemType;
use crate::fault::Cause;

/// The fields of an access line that say what the client got. None of them quotes the request, so
/// the number of different answers is bounded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Answer {
    /// `None` if the client left before the response. So are the next three fields then.
    pub(crate) status: Option<StatusCode>,
    /// The response's `Idempotency-Status`. Without that header, it is `NotExecuted` if oncegate
    /// refused the request, and otherwise `Unprotected`.
    pub(crate) outcome: Option<IdempotencyStatus>,
    pub(crate) problem: Option<ProblemType>,
    pub(crate) cause: Option<Cause>,
    pub(crate) client_closed: bool,
    /// Whether the idempotency rules produced the response.
    pub(crate) is_protected: bool,
    /// Whether the request repeated an earlier one, and was not forwarded for that reason.
    pub(crate) repeat: bool,
    /// Whether the request was unprotected because `request-hash` found no caller.
    pub(crate) has_no_caller: bool,
}

impl Answer {
    pub(crate) const ABANDONED: &str = "abandoned";

    pub(crate) fn is_server_error(&self) -> bool {
        self.status.is_some_and(|status| status.is_server_error())
    }

    pub(crate) fn logged_outcome(&self) -> &'static str {
        self.outcome.map_or(Self::ABANDONED, Into::into)
    }

    pub(crate) fn logged_problem(&self) -> Option<&'static str> {
        self.problem.map(Into::into)
    }
}

/// The value of the `Idempotency-Status` response header.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, IntoStaticStr, VariantArray, VariantNames,
)]
#[strum(serialize_all = "kebab-case")]
pub enum IdempotencyStatus {
    /// The operation was executed, by this request or an earlier one, and its outcome is stored.
    Executed,
    /// This is the stored response to an earlier request.
    Replayed,
    /// The operation is still running.
    InProgress,
    /// The key was already used for a different request, or with different credentials.
    Mismatch,
    /// The operation may or may not have been executed.
    Unknown,
    /// The upstream responded, but the outcome could not be stored before the response was sent.
    Unrecorded,
    /// The request was forwarded without a claim, for example because it has no key or its route
    /// does not enforce. The client gets this value only if the store was unavailable.
    Unprotected,
    /// The upstream's response has released the claim, for example because its status is in
    /// `outcome.release`. The key can be used again.
    Released,
    /// This request was not forwarded. An earlier one with the same key may have been.
    NotExecuted,
    /// The operation was never executed, and no request with this key will execute it.
    Cancelled,
}

impl IdempotencyStatus {
    pub(crate) fn as_str(self) -> &'static str {
        self.into()
    }
}
