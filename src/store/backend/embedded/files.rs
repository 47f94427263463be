//! The store's two files: the database at `PATH`, and its write-ahead log (WAL) at `PATH-wal`.

use std::{
    fs::{self, File, Metadata, OpenOptions, TryLockError},
    io,
    os::unix::fs::{MetadataExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

use rustix::fs::{Access, access};

use super::error::FileError;
use crate::sys::{self, FileSystem};

const IN_MEMORY: &str = "the store is on an in-memory file system, so a reboot loses all keys";
const IN_CONTAINER: &str = "the store is inside the container and will be deleted with it; stop \
     the container, and copy the store's directory to a volume before you remove it";
const SEPARATE_WAL: &str = "the write-ahead log is on a different file system from the store and \
     could be lost separately; mount the store's directory instead of the single file";

pub(super) fn is_missing_or_empty(path: &Path) -> io::Result<bool> {
    match fs::metadata(path) {
        Ok(metadata) => Ok(metadata.len() == 0),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(true),
        Err(error) => Err(error),
    }
}

/// Returns the database path with symlinks resolved and `-wal` appended.
pub(super) fn wal_path_for(path: &Path) -> PathBuf {
    let resolved = path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let mut wal_path = resolved.into_os_string();
    wal_path.push("-wal");
    wal_path.into()
}

/// Returns the directory that contains `path`, which is `.` for a bare file name.
pub(super) fn parent_directory(path: &Path) -> io::Result<&Path> {
    match path.parent() {
        Some(parent) if parent.as_os_str().is_empty() => Ok(Path::new(".")),
        Some(parent) => Ok(parent),
        None => Err(io::ErrorKind::InvalidFilename.into()),
    }
}

/// Fails if there is a write-ahead log but no database at `path`. Creating a new store would delete
/// the records in that log.
pub(super) fn check_no_orphan_wal(path: &Path) -> Result<(), FileError> {
    let wal = wal_path_for(path);
    if !is_missing_or_empty(&wal)? && is_missing_or_empty(path)? {
        return Err(FileError::MissingDatabase(wal));
    }
    Ok(())
}

/// Rejects file systems with unreliable locks or syncs, which would silently allow duplicate
/// executions. Returns a warning for one that is not persistent or may not enforce locks between
/// machines.
pub(super) fn check_file_system(file: &File) -> Result<Option<&'static str>, FileError> {
    match sys::file_system(file)? {
        FileSystem::Network => Err(FileError::Location(
            "the store is on a network file system, where locks and syncs are unreliable; use a \
             local disk, and take any existing store file and its write-ahead log along",
        )),
        FileSystem::Shared => Ok(Some(
            "the store is on a shared file system that may not enforce locks between machines; \
             make sure that no other instance uses this file",
        )),
        FileSystem::Memory => Ok(Some(IN_MEMORY)),
        FileSystem::Container => Ok(Some(IN_CONTAINER)),
        FileSystem::Local => Ok(None),
    }
}

/// The locked database file and its WAL.
///
/// Two locks protect the file. An `flock` on `database` keeps other oncegate processes out, and
/// SQLite's own POSIX lock keeps other SQLite programs out. A process loses its POSIX locks when it
/// closes any descriptor of the file. `database` must therefore stay open for as long as the SQLite
/// connection does. macOS has only the first lock: see [`sys::SQLITE_VFS`].
pub(super) struct Files {
    pub(super) path: PathBuf,
    pub(super) wal_path: PathBuf,
    pub(super) database: File,
    /// Whether the database was opened without write access. It then has no WAL.
    pub(super) is_read_only: bool,
    /// Identifies the file that was opened, so that its replacement can be detected.
    database_metadata: Metadata,
    /// Identifies the WAL in the same way. It is `None` until [`Self::sync_and_track_wal`].
    wal_metadata: Option<Metadata>,
}

impl Files {
    /// Opens and locks the database file, creating an empty one if there is no store at `path`.
    pub(super) fn lock(path: &Path) -> Result<Self, FileError> {
        // This check comes first, so that a rejected store does not get an empty database file.
        check_no_orphan_wal(path)?;

        // The file holds stored responses, so only its owner may read it. SQLite gives the WAL the
        // same mode.
        let database = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(path)?;
        Self::lock_open_file(path, database)
    }

    /// Opens and locks an existing store that will only be read.
    ///
    /// SQLite needs write access to apply a WAL. The store is therefore opened as by
    /// [`lock`](Self::lock), unless it cannot be written and has no WAL.
    pub(super) fn lock_for_reading(path: &Path) -> Result<Self, FileError> {
        let wal_path = wal_path_for(path);
        let can_write = |path: &Path| access(path, Access::WRITE_OK).is_ok();
        let is_writable = can_write(path) && can_write(parent_directory(&wal_path)?);

        if !is_writable {
            // The lock comes first, so that no instance can create a WAL after the check.
            let mut files = Self::lock_open_file(path, File::open(path)?)?;
            files.is_read_only = true;
            if is_missing_or_empty(&wal_path)? {
                return Ok(files);
            }
            drop(files);
        }

        // For an unwritable store with a WAL, this leads to an error that says what cannot be
        // written.
        Self::lock(path)
    }

    fn lock_open_file(path: &Path, database: File) -> Result<Self, FileError> {
        let database_metadata = database.metadata()?;
        if !database_metadata.is_file() {
            return Err(FileError::Location("the path is not a regular file"));
        }
        if let Some(risk) = check_file_system(&database)? {
            tracing::warn!(file = %path.display(), "{risk}");
        }

        match database.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(FileError::InUse),
            Err(TryLockError::Error(error)) => return Err(error.into()),
        }

        // If `path` was a dangling symlink, an earlier check looked for the WAL beside the link.
        // The target exists now, so this one looks beside the target.
        check_no_orphan_wal(path)?;
        Ok(Self {
            path: path.to_owned(),
            wal_path: wal_path_for(path),
            database,
            is_read_only: false,
            database_metadata,
            wal_metadata: None,
        })
    }

    /// Syncs the directory of the WAL that SQLite has created, and records the identity of the WAL.
    pub(super) fn sync_and_track_wal(&mut self) -> io::Result<()> {
        // New files must survive a power loss. SQLite syncs the directory too, but ignores errors.
        let directory = parent_directory(&self.wal_path)?;
        File::open(directory)?.sync_all()?;

        self.wal_metadata = Some(fs::metadata(&self.wal_path)?);
        if self.is_wal_separate() {
            tracing::warn!(file = %self.wal_path.display(), "{SEPARATE_WAL}");
        }
        Ok(())
    }

    fn is_wal_separate(&self) -> bool {
        self.wal_metadata
            .as_ref()
            .is_some_and(|wal| wal.dev() != self.database_metadata.dev())
    }

    /// Returns how the place of the files can lose records, if it is known to.
    pub(super) fn durability_risk(&self) -> Option<&'static str> {
        match sys::file_system(&self.database).ok()? {
            FileSystem::Memory => Some(IN_MEMORY),
            FileSystem::Container => Some(IN_CONTAINER),
            FileSystem::Local | FileSystem::Shared | FileSystem::Network => {
                self.is_wal_separate().then_some(SEPARATE_WAL)
            }
        }
    }

    pub(super) fn is_database_in_place(&self) -> bool {
        is_at(&self.database_metadata, &self.path)
    }

    pub(super) fn is_wal_in_place(&self) -> bool {
        self.wal_metadata
            .as_ref()
            .is_some_and(|wal| is_at(wal, &self.wal_path))
    }
}

impl Drop for Files {
    /// Unlocks the file explicitly. Closing it would not release the lock while a newly forked
    /// child process shares the descriptor.
    fn drop(&mut self) {
        // `drop` cannot report an error, and the file is closed right afterwards.
        let _ = self.database.unlock();
    }
}

/// Returns whether `file` is still at `path`. An error other than "not found" proves nothing, so it
/// counts as yes.
fn is_at(file: &Metadata, path: &Path) -> bool {
    match fs::metadata(path) {
        Ok(found) => found.dev() == file.dev() && found.ino() == file.ino(),
        Err(error) => error.kind() != io::ErrorKind::NotFound,
    }
}
