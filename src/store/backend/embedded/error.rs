//! The reasons why the store's files cannot be used, each with its remedy.

use std::{io, path::PathBuf};

use rusqlite::ErrorCode;

/// Why a store cannot be opened. Each of these stops oncegate, because starting with an empty store
/// would execute retries again.
#[derive(Debug, thiserror::Error)]
pub(super) enum FileError {
    #[error("the file is locked by another process")]
    InUse,
    /// The path or its file system is unsuitable.
    #[error("{0}")]
    Location(&'static str),
    #[error(
        "the file is not a valid oncegate store; correct store.url, restore the file from a \
         backup, or move it away to discard any keys in it"
    )]
    NotAStore,
    #[error(
        "the file has format version {0}, which this release of oncegate cannot use; run the one \
         that wrote it"
    )]
    UnknownFormat(u8),
    #[error(
        "the store is damaged ({0}); restore it from a backup, or move it away to discard all keys"
    )]
    Damaged(String),
    #[error(
        "the store file is missing or empty, but its write-ahead log {0} exists; restore the store \
         file, or delete the log to discard all keys"
    )]
    MissingDatabase(PathBuf),
    #[error(
        "the store was not closed cleanly and its write-ahead log {0} is missing or empty, so \
         recent claims would be lost; restore the log (always move or copy both files together), \
         or delete the store to discard all keys. If another SQLite program opened the store and \
         merged the log, see docs/guarantee.md"
    )]
    MissingWal(PathBuf),
    #[error(
        "the write-ahead log {0} belongs to another store or a different backup of this one; \
         restore both files from the same backup, or move the log away if that backup has none"
    )]
    WrongWal(PathBuf),
    #[error("{}", with_hint(.0))]
    Io(#[from] io::Error),
    #[error(
        "{0}; check the disk, its free space, and that this user can write to the store's directory"
    )]
    Sqlite(rusqlite::Error),
}

impl From<rusqlite::Error> for FileError {
    fn from(error: rusqlite::Error) -> Self {
        match error.sqlite_error_code() {
            Some(ErrorCode::DatabaseBusy) => Self::InUse,
            // An unknown or absent code means that a table or value is not as the schema defines
            // it.
            Some(ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase | ErrorCode::Unknown)
            | None => Self::Damaged(error.to_string()),
            Some(_) => Self::Sqlite(error),
        }
    }
}

/// Adds a suggested fix to common I/O errors.
pub(super) fn with_hint(error: &io::Error) -> String {
    const HINTS: [(io::ErrorKind, &str); 4] = [
        (
            io::ErrorKind::NotFound,
            "the directory does not exist; mount its volume, or create it for a new store",
        ),
        (
            io::ErrorKind::PermissionDenied,
            "this user needs read and write access; change the owner of the directory",
        ),
        (
            io::ErrorKind::ReadOnlyFilesystem,
            "the file system is mounted read-only; make it writable, or copy the store's \
             directory to a writable volume",
        ),
        (
            io::ErrorKind::IsADirectory,
            "the path is a directory; specify a file inside it",
        ),
    ];

    match HINTS.iter().find(|(kind, _)| *kind == error.kind()) {
        Some((_, hint)) => format!("{hint} ({error})"),
        None => error.to_string(),
    }
}
