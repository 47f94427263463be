//! The errors of a migration.

use super::side::Role;

/// Why a migration stopped.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MigrateError {
    /// The file of an embedded store is locked, or cannot be opened. The text is the cause.
    ///
    /// The message is the same as for [`Self::Unavailable`]. The variants are separate because
    /// `oncegate migrate` exits with a different code for each.
    #[error("cannot use the {0}: {1}")]
    File(Role, String),
    /// The store cannot be reached, is misconfigured, or has failed an operation. The text is the
    /// cause.
    #[error("cannot use the {0}: {1}")]
    Unavailable(Role, String),
    /// The store has a claim whose lease is running. The text names that claim.
    #[error(
        "the {0} is in use: {1}. Stop every instance, wait until their leases have ended, and run \
         this again"
    )]
    InUse(Role, String),
    /// Something else wrote to the store during the copy. The text says what has changed.
    #[error(
        "the {0} changed during the copy: {1}. Stop whatever still writes to it, and run this again"
    )]
    Changed(Role, String),
    /// The destination has no space for more records. The text says how that was noticed.
    #[error(
        "the destination is full: {0}. Make room, or raise store.max_size or maxmemory, and run \
         this again"
    )]
    Full(String),
    /// An earlier migration of the source has succeeded. The text is the ID of the store that
    /// received the records.
    #[error(
        "the source has already been moved to the store with the ID {0}, and lacks the records \
         written since. To go back, migrate from that store into an empty one"
    )]
    AlreadyMoved(String),
    /// This run of `oncegate migrate` cannot rely on the source's mark: something else has changed
    /// the source's ID settings, or the source has lost records. The text is the whole message,
    /// with the cause and the remedy.
    #[error("{0}")]
    MarkLost(String),
    /// A check before the copy does not allow the move. The text is the whole message, with the
    /// cause and the remedy.
    #[error("{0}")]
    Rejected(String),
}
