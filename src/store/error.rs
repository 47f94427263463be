//! The errors of opening and using a store.

use std::path::PathBuf;

use super::suspension::SuspendReason;
use crate::{
    idempotency::{codec::DecodeError, decide::StoreFailure},
    telemetry::metrics::StoreErrorKind,
};

/// A type-erased error.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// A failed store operation.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The operation was never sent, so it was not applied.
    #[error("the store cannot be reached")]
    NotSent(#[source] BoxError),
    /// The store replied with an error. The operation was not applied.
    #[error("the store rejected the operation: {0}")]
    Refused(String),
    /// Writes are disabled until the process restarts. The operation was not applied.
    #[error("the store is no longer writable: {0}")]
    Frozen(String),
    /// New claims are suspended. The operation was not applied.
    #[error("new claims suspended: {0}")]
    Suspended(SuspendReason),
    /// The claim was written, but the store may have lost an earlier record of its key. It must be released unused.
    #[error("new claims were suspended while this one was being written: {0}")]
    UnsafeClaim(SuspendReason),
    /// The store is overloaded. The operation was not applied, and a retry may succeed.
    #[error("the store is overloaded")]
    Busy,
    /// No usable reply arrived. The operation may or may not have been applied.
    #[error("the store did not confirm the operation")]
    Indeterminate(#[source] BoxError),
    /// The record exists, but its response does not fit in the available `limits.body_memory`. Nothing was changed.
    #[error("stored response exceeds available `limits.body_memory`")]
    MemoryLimit,
    /// A record with an outcome was deleted while it was being read. Nothing was changed. A claim must not be repeated,
    /// because it would succeed and execute the operation again.
    #[error("the record was deleted while it was being read")]
    Disappeared,
    /// The stored value cannot be decoded.
    #[error("the record cannot be read: {0}")]
    Corrupt(#[source] DecodeError),
}

impl StoreError {
    /// Returns the error's category, which determines how the proxy handles a request whose key could not be claimed.
    #[must_use]
    pub fn failure(&self) -> StoreFailure {
        match self {
            Self::NotSent(_) | Self::Refused(_) | Self::Frozen(_) => StoreFailure::NotApplied,
            Self::Suspended(reason) if reason.allows_bypass() => StoreFailure::NotApplied,
            // An overloaded store is not down, so it must not be bypassed.
            Self::Suspended(_) | Self::Busy => StoreFailure::ClaimsSuspended,
            Self::Disappeared => StoreFailure::ClaimsSuspended,
            Self::UnsafeClaim(_) => StoreFailure::UnsafeClaim,
            Self::Indeterminate(_) => StoreFailure::Indeterminate,
            Self::Corrupt(_) => StoreFailure::Unreadable,
            Self::MemoryLimit => StoreFailure::MemoryLimit,
        }
    }

    /// Returns the metric label.
    pub(super) fn kind(&self) -> StoreErrorKind {
        match self {
            Self::NotSent(_) => StoreErrorKind::NotSent,
            Self::Refused(_) | Self::Disappeared => StoreErrorKind::Refused,
            Self::Frozen(_) => StoreErrorKind::Frozen,
            Self::Suspended(_) | Self::UnsafeClaim(_) => StoreErrorKind::Suspended,
            Self::Busy => StoreErrorKind::Busy,
            Self::Indeterminate(_) => StoreErrorKind::Indeterminate,
            Self::Corrupt(_) => StoreErrorKind::Corrupt,
            Self::MemoryLimit => StoreErrorKind::MemoryLimit,
        }
    }

    /// Converts "not applied" errors to indeterminate ones, for a record that is known to exist. Otherwise a route with
    /// `store_down = "bypass"` would forward a known duplicate.
    #[must_use]
    pub(super) fn for_existing_record(self) -> Self {
        if matches!(self, Self::NotSent(_) | Self::Refused(_) | Self::Frozen(_) | Self::Busy) {
            Self::Indeterminate(self.into())
        } else {
            self
        }
    }
}

/// A failure to open a store. An unreachable server does not cause one, because its backend keeps reconnecting.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Another process uses the file (exit code 73).
    #[error(
        "the store {} is in use by another process. Only one oncegate may use an embedded store: stop the other \
         process, or set store.url to PostgreSQL or Redis to run several instances", .0.display()
    )]
    InUse(PathBuf),
    /// The file cannot be opened or created, or is not a store (exit code 73).
    #[error("the store {} (store.url) cannot be opened: {source}", path.display())]
    File {
        /// The path of the store file.
        path: PathBuf,
        /// The underlying error.
        #[source]
        source: BoxError,
    },
    /// The server is reachable but has the wrong version, role, settings, schema or credentials (exit code 69).
    #[error("{0}")]
    Unusable(String),
}
