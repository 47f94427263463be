//! The result of a probe: a [`Proof`], or the [`Failure`] to get one.

use oncegate_core::idempotency::{Overload, StoredResponse, probe::verdict::InconclusiveReason};

/// What a conclusive probe has shown.
#[must_use]
pub(crate) enum Proof {
    /// The operation was executed, and this response is to be replayed.
    Executed(StoredResponse),
    /// The operation has not been executed so far.
    NotExecuted,
}

/// Why a probe has no result. The messages contain no value from a request or response.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    /// No response has proved either verdict, for this reason.
    #[error("{0}")]
    Inconclusive(String),
    /// The response that would be replayed cannot be tested for an error in its body, so the probe
    /// is inconclusive too. `replay` is never stored. A check compares it with the operation's real
    /// response, which may show the operator what is wrong.
    #[error("{reason}")]
    UnreadableReplay {
        reason: String,
        replay: Box<StoredResponse>,
    },
    #[error("a resource limit was reached")]
    Overloaded(Overload),
}

impl Failure {
    pub(super) fn inconclusive(reason: &str) -> Self {
        Self::Inconclusive(reason.to_owned())
    }

    /// Returns the failure of one request. `label` names it, such as `probe.path` or `control`.
    pub(super) fn of_request(label: &str, cause: &str) -> Self {
        Self::Inconclusive(format!("{label}: {cause}"))
    }
}

impl From<String> for Failure {
    fn from(reason: String) -> Self {
        Self::Inconclusive(reason)
    }
}

impl From<InconclusiveReason> for Failure {
    fn from(reason: InconclusiveReason) -> Self {
        Self::Inconclusive(reason.to_string())
    }
}
