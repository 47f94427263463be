//! The errors of a migration.

use super::side::Role;

/// Why a migration stopped.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MigrateError {
    #[error("cannot use the {0}: {1}")]
    File(Role, String),
    #[error("cannot use the {0}: {1}")]
    Unavailable(Role, String),
    /// The database has been made read-only, so it has not applied a write of its ID settings.
    #[error("cannot write to the {0}: {1}")]
    ReadOnly(Role, String),
    #[error(
        "the {0} is in use: {1}. Stop every instance, wait until their leases have ended, and run \
         this again"
    )]
    InUse(Role, String),
    #[error(
        "the {0} changed during the copy: {1}. Stop whatever still writes to it, and run this again"
    )]
    Changed(Role, String),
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
    #[error("{0}")]
    Refused(String),
}
