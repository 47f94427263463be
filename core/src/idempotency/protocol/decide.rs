//! The idempotency rules, as pure functions whose results the proxy carries out.

mod admission;
mod existing;
mod outcome;

pub(crate) use self::admission::admit;
pub use self::{
    admission::{Admission, PassthroughReason},
    existing::{Decision, LocalExecution, Settlement, on_existing},
    outcome::{Outcome, on_outcome},
};
use super::rejection::{Overload, Rejection};

/// A store failure, classified by its effect on a claim attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreFailure {
    /// The claim was not sent, because the store cannot be reached.
    ///
    /// Only this failure can let a request bypass the store (`store_down = "bypass"`). An outage
    /// is therefore reported as another variant if the store has already found a record of the key,
    /// or if a quarantine is running.
    Unreachable,
    /// No claim was created, for any other reason. For example, the store is full, read-only or
    /// overloaded.
    Refused,
    /// The claim was written, but the store may have lost an earlier record of the key. The claim
    /// must be released unused.
    UnsafeClaim,
    /// The claim may or may not have been written.
    Indeterminate,
    /// A record exists but cannot be decoded.
    Unreadable,
    /// A record exists, but its response does not fit in the available memory budget.
    MemoryLimit,
}

impl StoreFailure {
    #[must_use]
    pub(crate) fn rejection(self) -> Rejection {
        match self {
            Self::MemoryLimit => Rejection::Overloaded(Overload::BodyMemory),
            // The record may say that the request was executed, so it is never treated as absent.
            // It cannot say since when the outcome has been unknown.
            Self::Unreadable => Rejection::OutcomeUnknown { since: None },
            Self::Unreachable | Self::Refused | Self::UnsafeClaim | Self::Indeterminate => {
                Rejection::StoreUnavailable
            }
        }
    }
}
