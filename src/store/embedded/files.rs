//! Opens the journal file and detects when either store file is removed or replaced.

use std::{
    ffi::OsString,
    fs::{self, File, Metadata, OpenOptions},
    io,
    os::unix::fs::{MetadataExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

use redb::backends::FileBackend;

use super::open::{parent_directory, with_hint};
use crate::store::BoxError;

/// The paths of the database and the journal, and their identities when opened.
pub(super) struct Files {
    database: (PathBuf, FileId),
    journal: (PathBuf, FileId),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FileId {
    device: u64,
    inode: u64,
}

impl FileId {
    fn of(metadata: &Metadata) -> Self {
        Self { device: metadata.dev(), inode: metadata.ino() }
    }

    /// Returns `false` if `path` is missing or is a different file.
    fn is_at(&self, path: &Path) -> bool {
        match fs::metadata(path) {
            Ok(metadata) => Self::of(&metadata) == *self,
            Err(error) => error.kind() != io::ErrorKind::NotFound,
        }
    }
}

impl Files {
    /// Opens the journal for the database at `path`, creating it unless `must_exist` is set.
    pub(super) fn open_journal(
        path: &Path,
        file: &Metadata,
        must_exist: bool,
    ) -> Result<(FileBackend, Self), BoxError> {
        let journal_path = journal_path_for(path);
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(!must_exist).truncate(false).mode(0o600); // Holds responses.
        let journal = match options.open(&journal_path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && must_exist => {
                return Err(format!(
                    "the store was not closed cleanly and its journal {} is missing, so recent claims would be lost; \
                     restore the journal (always move or copy both files together), or delete the store to discard \
                     all keys",
                    journal_path.display()
                )
                .into());
            }
            opened => opened
                .map_err(|error| format!("cannot open the journal {}: {}", journal_path.display(), with_hint(error)))?,
        };
        if !must_exist {
            // Sync the directory so that the new file survives a power loss.
            File::open(parent_directory(&journal_path)?)?.sync_all()?;
        }
        let (journal_id, database) = (FileId::of(&journal.metadata()?), FileId::of(file));
        if journal_id.device != database.device {
            tracing::warn!(
                journal = %journal_path.display(),
                "the journal is on a different file system from the store and could be lost separately; mount the \
                 store's directory instead of the single file"
            );
        }
        let files = Self { database: (path.to_owned(), database), journal: (journal_path, journal_id) };
        Ok((FileBackend::new(journal)?, files))
    }

    /// Returns the database path.
    pub(super) fn path(&self) -> &Path {
        &self.database.0
    }

    /// Returns whether the open database is still at its path.
    pub(super) fn has_database(&self) -> bool {
        self.database.1.is_at(&self.database.0)
    }

    /// Returns whether the open journal is still at its path.
    pub(super) fn has_journal(&self) -> bool {
        self.journal.1.is_at(&self.journal.0)
    }

    /// Deletes the journal after a clean close. Failure is harmless, because the next start overwrites it.
    pub(super) fn remove_journal(&self) {
        // Do not delete a different file that has replaced the journal.
        if !self.has_journal() {
            return;
        }
        if let Err(error) = fs::remove_file(&self.journal.0) {
            tracing::warn!(file = %self.journal.0.display(), "cannot delete the obsolete journal: {error}");
        }
    }
}

/// Returns the database path with symlinks resolved and `.journal` appended.
pub(super) fn journal_path_for(path: &Path) -> PathBuf {
    let mut name = OsString::from(path.canonicalize().unwrap_or_else(|_| path.to_owned()));
    name.push(".journal");
    name.into()
}
