//! Opens and configures a SQLite connection.

use std::path::Path;

use rusqlite::{Connection, OpenFlags, config::DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE};

use super::{
    error::FileError,
    files::{Files, is_missing_or_empty},
};
use crate::sys;

const CONNECTION_SETTINGS: &str = "
    PRAGMA busy_timeout = 0;

    -- This avoids the -shm file, and the calls that lock the file for each transaction.
    PRAGMA locking_mode = EXCLUSIVE;

    -- Every commit is synced before it returns.
    PRAGMA synchronous = FULL;

    -- On macOS, a plain sync leaves the data in the drive's cache. Linux ignores this setting.
    PRAGMA fullfsync = ON;

    -- Automatic checkpoints ignore I/O errors.
    PRAGMA wal_autocheckpoint = 0;

    -- This shrinks the WAL to 32 MiB after a very large commit.
    PRAGMA journal_size_limit = 33554432;

    -- More than 4 MiB is slower, because a commit that splits a page scans the cache.
    PRAGMA cache_size = -4096;

    -- This overwrites deleted records, including their freed pages.
    PRAGMA secure_delete = ON;

    -- There may be no writable temporary directory.
    PRAGMA temp_store = MEMORY;
";

/// What SQLite does with the write-ahead log (WAL) when the connection is dropped.
#[derive(Clone, Copy)]
pub(super) enum OnClose {
    /// It leaves both files as they are.
    KeepWal,
    /// It copies the WAL into the database file, and deletes the WAL.
    MergeAndDeleteWal,
}

pub(super) fn set_on_close(connection: &Connection, on_close: OnClose) -> rusqlite::Result<()> {
    let skip_checkpoint = match on_close {
        OnClose::KeepWal => true,
        OnClose::MergeAndDeleteWal => false,
    };
    connection.set_db_config(SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, skip_checkpoint)?;
    Ok(())
}

/// Opens a connection to the locked `files`.
pub(super) fn connect(files: &Files) -> Result<Connection, FileError> {
    if files.is_read_only {
        return connect_immutable(&files.path);
    }

    // SQLite gives some relative paths a special meaning, such as `:memory:`.
    let path = files.path.canonicalize()?;
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let connection = Connection::open_with_flags_and_vfs(path, flags, sys::SQLITE_VFS)?;

    // The startup checks may still reject the store, and closing must then leave its files as they
    // were. So an existing WAL is kept, but an empty one, which this connection creates, is not.
    let on_close = if is_missing_or_empty(&files.wal_path)? {
        OnClose::MergeAndDeleteWal
    } else {
        OnClose::KeepWal
    };
    set_on_close(&connection, on_close)?;

    connection.execute_batch(CONNECTION_SETTINGS)?;
    Ok(connection)
}

/// Opens the database file for reading. SQLite takes no lock and does not open the WAL.
pub(super) fn connect_immutable(path: &Path) -> Result<Connection, FileError> {
    let path = path.canonicalize()?;

    // The option `immutable` needs a URI. Every byte of the path is percent-encoded, so that none
    // has a special meaning there.
    let escaped: Vec<_> = path
        .as_os_str()
        .as_encoded_bytes()
        .iter()
        .map(|byte| format!("%{byte:02x}"))
        .collect();

    let uri = format!("file:{}?immutable=1", escaped.concat());
    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_URI;
    Ok(Connection::open_with_flags(uri, flags)?)
}
