//! The errors of a migration.

use super::side::Role;

/// Why a migration stopped.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MigrateError {
    /// The file of an embedded store is locked, or cannot be opened.
    #[error("cannot use the {0}: {1}")]
    File(Role, String),
    /// The store cannot be reached, is misconfigured, or has failed an operation.
    #[error("cannot use the {0}: {1}")]
    Unavailable(Role, String),
    /// The database has been made read-only, so it has not applied a write of its ID settings.
    #[error("cannot write to the {0}: {1}")]
    ReadOnly(Role, String),
    /// The store has a claim whose lease is running.
    #[error(
        "the {0} is in use: {1}. Stop every instance, wait until their leases have ended, and run \
         this again"
    )]
    InUse(Role, String),
    /// Something else wrote to the store during the copy.
    #[error(
        "the {0} changed during the copy: {1}. Stop whatever still writes to it, and run this again"
    )]
    Changed(Role, String),
    /// The destination has no space for more records.
    #[error(
        "the destination is full: {0}. Make room, or raise store.max_size or maxmemory, and run \
         this again"
    )]
    Full(String),
    /// The source's final mark names the store with this ID.
    #[error(
        "the source has already been moved to the store with the ID {0}, and lacks the records \
         written since. To go back, migrate from that store into an empty one"
    )]
    AlreadyMoved(String),
    /// The source no longer has the mark of this run. The text has the cause and the remedy.
    #[error("{0}")]
    MarkLost(String),
    /// A check before the copy does not allow the move. The text has the cause and the remedy.
    #[error("{0}")]
    Refused(String),
}
