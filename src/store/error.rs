//! The errors of opening and using a store.

use std::path::PathBuf;

use oncegate_core::idempotency::{protocol::decide::StoreFailure, record::codec::DecodeError};

use super::checks::suspension::SuspendReason;
use crate::{
    BoxError,
    fault::{Cause, Fault},
    telemetry::metrics::StoreErrorKind,
};

/// A failed store operation. Only `Indeterminate` and `UnsafeClaim` can have changed a record.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// No server could be reached, so the operation was not sent.
    #[error("the store cannot be reached")]
    Unreachable(#[source] BoxError),
    /// The store replied with an error, to the operation or to the login.
    #[error("the store rejected the operation: {0}")]
    Refused(Refusal),
    /// The embedded store has failed, and accepts no writes until the process restarts.
    #[error("the store is no longer writable: {0}")]
    Frozen(String),
    /// New claims are suspended.
    #[error("new claims suspended: {0}")]
    Suspended(SuspendReason),
    /// The claim was written, but the store may have lost an earlier record of its key. It must be
    /// released unused.
    #[error("new claims were suspended while this one was being written: {0}")]
    UnsafeClaim(SuspendReason),
    /// The store cannot take the operation at the moment. A retry may succeed.
    #[error(transparent)]
    Busy(BusyReason),
    /// No usable reply arrived. The operation may or may not have been applied.
    #[error("the store did not confirm the operation")]
    Indeterminate(#[source] BoxError),
    /// A record was found, but its response could not be loaded.
    #[error(transparent)]
    NotLoaded(#[from] LoadError),
    /// The stored value cannot be decoded.
    #[error("the record cannot be read: {0}")]
    Corrupt(#[source] DecodeError),
}

/// Why a store is busy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.as_str())]
pub enum BusyReason {
    /// The operation waited too long for its turn, or lost a race.
    Overloaded,
    /// Another session of the database has locked the row or the table.
    Locked,
    /// The open connections are in use, and the latest attempt to open another has failed.
    NoConnection,
}

impl BusyReason {
    fn as_str(self) -> &'static str {
        match self {
            Self::Overloaded => "the store is overloaded",
            Self::Locked => "a table or row of the store is locked",
            Self::NoConnection => "no further connection to the store could be opened",
        }
    }
}

/// The source of a [`StoreError::Indeterminate`] after a timeout or a lost connection.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct NoReply(pub(super) String);

/// Why the response of a record could not be loaded.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub enum LoadError {
    /// It does not fit in the available `limits.body_memory`.
    #[error("stored response exceeds available `limits.body_memory`")]
    MemoryLimit,
    /// A large record takes two reads, and one with an outcome was deleted between them. If a claim
    /// found that record, the claim must not be retried: it would now succeed, and the operation
    /// would execute again.
    #[error("the record was deleted while it was being read")]
    Disappeared,
}

impl StoreError {
    /// Returns the error for an operation that timed out or lost its connection.
    pub(super) fn no_reply(message: impl Into<String>) -> Self {
        Self::Indeterminate(NoReply(message.into()).into())
    }

    pub(crate) fn logged_cause(&self) -> Cause {
        match self {
            Self::Unreachable(_) => Self::unreachable_cause(),
            Self::Refused(refusal) => refusal.cause.logged_cause(),
            Self::Frozen(_) => {
                Fault::StoreError.because("the embedded store has failed, and needs a restart")
            }
            Self::Suspended(reason) | Self::UnsafeClaim(reason) => reason.logged_cause(),
            Self::Busy(reason @ BusyReason::NoConnection) => Fault::StoreError
                .because(reason.as_str())
                .unless_out_of_descriptors(),
            Self::Busy(reason @ (BusyReason::Overloaded | BusyReason::Locked)) => {
                Fault::StoreSlow.because(reason.as_str())
            }
            Self::Indeterminate(source) if source.is::<NoReply>() => {
                Fault::StoreSlow.because("the store did not reply")
            }
            // `for_existing_record` wraps the error that has the cause.
            Self::Indeterminate(source) => source.downcast_ref().map_or(
                Fault::StoreError.because("the store did not confirm the operation"),
                Self::logged_cause,
            ),
            Self::NotLoaded(LoadError::MemoryLimit) => {
                Fault::OutOfMemory.because("`limits.body_memory` is reached")
            }
            Self::NotLoaded(LoadError::Disappeared) => {
                Fault::StoreError.because("the record disappeared")
            }
            Self::Corrupt(error) if error.is_key_mismatch() => Fault::WrongEncryptionKey
                .because("the record was not written with this instance's `store.encryption_key`"),
            Self::Corrupt(_) => Fault::StoreError.because("the record is unreadable"),
        }
    }

    /// Returns the [`logged_cause`](Self::logged_cause) of [`Self::Unreachable`].
    pub(crate) fn unreachable_cause() -> Cause {
        Fault::StoreUnreachable
            .because("the store is unreachable")
            .unless_out_of_descriptors()
    }

    /// Returns the error's category, which determines how the proxy handles a request whose key
    /// could not be claimed.
    pub fn failure(&self) -> StoreFailure {
        match self {
            Self::Unreachable(_) => StoreFailure::Unreachable,
            Self::Refused(_)
            | Self::Frozen(_)
            | Self::Suspended(_)
            | Self::Busy(_)
            | Self::NotLoaded(LoadError::Disappeared) => StoreFailure::Refused,
            Self::UnsafeClaim(_) => StoreFailure::UnsafeClaim,
            Self::Indeterminate(_) => StoreFailure::Indeterminate,
            Self::Corrupt(_) => StoreFailure::Unreadable,
            Self::NotLoaded(LoadError::MemoryLimit) => StoreFailure::MemoryLimit,
        }
    }

    /// Returns the metric label.
    pub(super) fn kind(&self) -> StoreErrorKind {
        match self {
            Self::Unreachable(_) => StoreErrorKind::NotSent,
            Self::Refused(_) | Self::NotLoaded(LoadError::Disappeared) => StoreErrorKind::Refused,
            Self::Frozen(_) => StoreErrorKind::Frozen,
            Self::Suspended(_) | Self::UnsafeClaim(_) => StoreErrorKind::Suspended,
            Self::Busy(_) => StoreErrorKind::Busy,
            Self::Indeterminate(_) => StoreErrorKind::Indeterminate,
            Self::Corrupt(_) => StoreErrorKind::Corrupt,
            Self::NotLoaded(LoadError::MemoryLimit) => StoreErrorKind::MemoryLimit,
        }
    }

    /// Returns whether the store is expected to answer reads, although it refused a claim with this
    /// error. The record is then read instead, so that replays still work.
    pub(super) fn allows_read_instead(&self) -> bool {
        match self {
            Self::Suspended(_) | Self::Refused(_) => true,
            Self::Unreachable(_)
            | Self::Frozen(_)
            | Self::UnsafeClaim(_)
            | Self::Busy(_)
            | Self::Indeterminate(_)
            | Self::NotLoaded(_)
            | Self::Corrupt(_) => false,
        }
    }

    /// Converts an error that occurred after the same store operation had already written or found
    /// a record. Errors that say "nothing happened" become [`Self::Indeterminate`].
    ///
    /// For example, a claim finds a record, and the connection fails before its response is read.
    /// `Unreachable` would let `store_down = "bypass"` forward the request and execute it again.
    #[must_use]
    pub(super) fn for_existing_record(self) -> Self {
        match self {
            Self::Unreachable(_) | Self::Refused(_) | Self::Frozen(_) | Self::Busy(_) => {
                Self::Indeterminate(self.into())
            }
            Self::Suspended(_)
            | Self::UnsafeClaim(_)
            | Self::Indeterminate(_)
            | Self::NotLoaded(_)
            | Self::Corrupt(_) => self,
        }
    }
}

/// A failure to open a store. An unreachable server does not cause one, because its backend keeps
/// reconnecting.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Another process uses the file (exit code 73).
    #[error(
        "the store {} is in use by another process. Only one oncegate may use an embedded store: \
         stop the other process, or move to PostgreSQL or Redis with `oncegate migrate` to run \
         several instances",
        .0.display()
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
    /// The server is reachable but has the wrong version, role, settings, schema or credentials
    /// (exit code 69).
    #[error("{0}")]
    Unusable(String),
}

/// Why a store refused an operation. It is displayed as its message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Refusal {
    pub(super) kind: RefusalKind,
    pub(super) cause: RefusalCause,
    /// The cause and its remedy, for an operator.
    pub message: String,
}

/// The causes of a refusal to which a backend reacts. Only the Redis backend tells them apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RefusalKind {
    /// The user's ACL rules forbid the command.
    DeniedByAcl,
    /// The server does not allow the command for another reason. For example, it requires a
    /// password, or does not support the command.
    NotAllowed,
    OutOfMemory,
    /// The server temporarily accepts only reads, because it lacks replicas or cannot write to
    /// disk.
    WritesBlocked,
    /// The server is a replica.
    Demoted,
    /// The script is not in the server's cache.
    UnknownScript,
    Other,
}

/// The causes of a refusal that the access log tells apart. No decision about a request reads them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RefusalCause {
    Login,
    Permission,
    TooManyConnections,
    /// The server is starting, stopping or failing over, or the connection is being replaced.
    NotReady,
    /// The server has the wrong version, settings or schema.
    Unusable,
    Full,
    DiskFailure,
    ReadOnly,
    MissingReplicas,
    Other,
}

impl RefusalCause {
    fn logged_cause(self) -> Cause {
        Fault::StoreError.because(match self {
            Self::Login => "the login to the store failed",
            Self::Permission => "the store's user lacks a permission",
            Self::TooManyConnections => "the store has too many connections",
            Self::NotReady => "the store is not ready",
            Self::Unusable => "the store failed a check of its settings or schema",
            Self::Full => return SuspendReason::Full.logged_cause(),
            Self::DiskFailure => "the store cannot write to its disk",
            Self::ReadOnly => "the store is read-only",
            Self::MissingReplicas => "the store has too few replicas",
            Self::Other => "the store refused the operation",
        })
    }
}

impl Refusal {
    pub(super) fn new(cause: RefusalCause, message: impl Into<String>) -> Self {
        Self {
            kind: RefusalKind::Other,
            cause,
            message: message.into(),
        }
    }

    /// Sets the cause, unless the refusal has a more exact one.
    #[must_use]
    pub(super) fn with_default_cause(mut self, cause: RefusalCause) -> Self {
        if self.cause == RefusalCause::Other {
            self.cause = cause;
        }
        self
    }

    /// Returns whether the command is forbidden or unsupported, which affects all records.
    pub(super) fn is_permission_error(&self) -> bool {
        match self.kind {
            RefusalKind::DeniedByAcl | RefusalKind::NotAllowed => true,
            RefusalKind::OutOfMemory
            | RefusalKind::WritesBlocked
            | RefusalKind::Demoted
            | RefusalKind::UnknownScript
            | RefusalKind::Other => false,
        }
    }
}

impl From<String> for Refusal {
    fn from(message: String) -> Self {
        Self::new(RefusalCause::Other, message)
    }
}

impl From<&str> for Refusal {
    fn from(message: &str) -> Self {
        message.to_owned().into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_after_a_record_was_found_keeps_its_cause() {
        let refused = StoreError::Refused(Refusal::new(RefusalCause::ReadOnly, "from the server"));

        let error = refused.for_existing_record();

        assert_eq!(error.failure(), StoreFailure::Indeterminate);
        assert_eq!(error.logged_cause().phrase, "the store is read-only");
    }

    #[test]
    fn error_after_a_record_was_found_never_says_that_nothing_happened() {
        for error in [
            StoreError::Unreachable("a test".into()),
            StoreError::Frozen("a test".to_owned()),
            StoreError::Busy(BusyReason::Overloaded),
        ] {
            let error = error.for_existing_record();

            assert_eq!(error.failure(), StoreFailure::Indeterminate, "{error:?}");
        }
    }
}
