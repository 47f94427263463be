//! The ways in which a claim attempt can fail in the store, and the rejection for each.
//! [`Acquire`](crate::idempotency::protocol::acquire::Acquire) acts on them.

use crate::idempotency::protocol::rejection::{Overload, Rejection};

/// A store failure, classified by its effect on a claim attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreFailure {
    /// Nothing was sent, because the store cannot be reached. It showed no record, and no
    /// quarantine is running.
    Unreachable,
    /// No claim was created, for any other reason. For example, the store is full, read-only or
    /// overloaded.
    Refused,
    /// The claim was written, but the store may have lost an earlier record of the key. It must be
    /// released unused.
    UnsafeClaim,
    /// The claim may or may not have been written.
    Indeterminate,
    /// A record exists but cannot be decoded.
    Unreadable,
    /// A record exists, but its response does not fit in the available memory budget.
    MemoryLimit,
}

impl StoreFailure {
    /// Returns the rejection for a request whose claim attempt failed in this way.
    #[must_use]
    pub(crate) fn rejection(self) -> Rejection {
        match self {
            Self::MemoryLimit => Rejection::Overloaded(Overload::BodyMemory),
            // The record may be that of an execution, so it is never treated as absent.
            Self::Unreadable => Rejection::OutcomeUnknown { since: None },
            Self::Unreachable | Self::Refused | Self::UnsafeClaim | Self::Indeterminate => {
                Rejection::StoreUnavailable
            }
        }
    }
}
