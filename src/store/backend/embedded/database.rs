//! Opens, recovers, checkpoints and closes the SQLite database.

use std::{io, path::Path};

use bytes::Bytes;
use oncegate_core::idempotency::{RecordId, record::codec};
use rusqlite::{Connection, OpenFlags, config::DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE};

use super::{
    clock::{Clock, StartupTime},
    files::{FileError, Files, is_missing_or_empty},
    integrity::{APPLICATION_ID, Generation, PAGE_SIZE, check_header, wal_frames},
    tables,
};
use crate::store::backend::Row;

/// About 8 MiB. A longer WAL needs fewer page writes per record, but operations wait for each
/// checkpoint.
const CHECKPOINT_FRAMES: u32 = 2000;

const CONNECTION_SETTINGS: &str = "
    PRAGMA busy_timeout = 0;
    PRAGMA locking_mode = EXCLUSIVE;      -- no -shm file, and no lock calls per transaction
    PRAGMA synchronous = FULL;
    PRAGMA wal_autocheckpoint = 0;        -- automatic checkpoints ignore I/O errors
    PRAGMA journal_size_limit = 33554432; -- shrinks the WAL to 32 MiB after a very large commit
    PRAGMA cache_size = -4096;            -- 4 MiB; more is slower, because a commit that splits a page scans the cache
    PRAGMA secure_delete = ON;            -- overwrites deleted records, including their freed pages
    PRAGMA temp_store = MEMORY;           -- there may be no writable temporary directory
";

/// An open database. Dropping it without [`Self::close`] writes nothing, like a crash.
pub(super) struct Database {
    pub(super) connection: Connection,
    /// Declared after the connection, so that the lock is released last.
    pub(super) files: Files,
    pub(super) clock: Clock,
    /// A copy of the `settings` table.
    pub(super) settings: Option<Bytes>,
    /// The size of the pages in use, as of the last commit.
    pub(super) used_bytes: u64,
    generation: Generation,
}

impl Database {
    /// Opens or creates the database, and changes the previous process's claims to unknown
    /// outcomes. An existing file is not written until all checks have passed.
    pub(super) fn open(path: &Path, startup: StartupTime) -> Result<Self, FileError> {
        let files = Files::lock(path)?;
        if is_missing_or_empty(path)? {
            tracing::info!(file = %path.display(), "creating a new, empty store");
            create(&files)?;
        }
        let mut database = Self::load(files, startup)?;
        let (connection, generation, now) = (
            &database.connection,
            database.generation,
            database.clock.now(),
        );
        let has_tables = tables::exist(connection)?;
        let claims = if has_tables {
            tables::open_claims(connection, now)?
        } else {
            Vec::new()
        };

        // All checks have passed, so writing may begin.
        connection.set_db_config(SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true)?;
        connection.pragma_update(None, "journal_mode", "WAL")?;
        // After a change of mode, as for a copy made by `VACUUM INTO`, checkpoints fail until a
        // read opens the WAL.
        connection.pragma_query_one::<i32>(None, "user_version")?;
        // The database file must say that it needs the WAL before any record is written there. The
        // first call writes that flag to the WAL, and the checkpoint copies it into the file.
        database.restart_wal(generation.with_needs_wal(true))?;
        database.checkpoint()?;
        database.files.track_wal()?;

        // An unreadable claim stays and blocks its key until it expires. No encryption key is
        // needed here, because neither the claim nor its replacement contains a response, and
        // encrypted references are only copied.
        let mark_unknown = |(id, row): (RecordId, Option<Row>)| {
            let claim = codec::decode(&id, &row?.bytes).ok()?;
            Some((id, codec::encode(&id, &claim.with_lease_expired())))
        };
        let unknown: Vec<_> = claims.into_iter().filter_map(mark_unknown).collect();
        database.commit(|transaction| {
            if !has_tables {
                transaction.execute_batch(tables::SCHEMA)?;
            }
            unknown
                .iter()
                .try_for_each(|(id, row)| tables::put(transaction, id, Some(row), now))
        })?;
        if !unknown.is_empty() {
            tracing::warn!(
                claims = unknown.len(),
                "requests were in flight when the previous process stopped; their outcome is \
                 unknown, and they will not execute again unless their route allows it"
            );
        }
        Ok(database)
    }

    /// Opens the database without writing to it. Returns `None` if there is none, or its creation
    /// was interrupted.
    pub(super) fn open_existing(path: &Path) -> Result<Option<Self>, FileError> {
        if is_missing_or_empty(path)? {
            return Ok(None);
        }
        let database = Self::load(Files::lock_for_reading(path)?, StartupTime::current())?;
        Ok(tables::exist(&database.connection)?.then_some(database))
    }

    /// Checks the files, and reads the clock and the settings.
    fn load(files: Files, startup: StartupTime) -> Result<Self, FileError> {
        let header = check_header(&files.database, &files.wal_path)?;
        let connection = connect(&files)?;
        let generation = header.check_contents(&connection, &files.wal_path)?;
        let has_tables = tables::exist(&connection)?;
        let last_commit = has_tables.then(|| tables::clock(&connection)).transpose()?;
        let settings = if has_tables {
            tables::settings(&connection)?
        } else {
            None
        };
        Ok(Self {
            connection,
            files,
            clock: Clock::new(startup, last_commit),
            settings,
            used_bytes: 0,
            generation,
        })
    }

    /// Runs `write` in a transaction that also saves the clock. On success the changes are durable.
    pub(super) fn commit(
        &mut self,
        write: impl FnOnce(&Connection) -> rusqlite::Result<()>,
    ) -> rusqlite::Result<()> {
        let transaction = self.connection.transaction()?;
        write(&transaction)?;
        tables::set_clock(&transaction, self.clock.sample())?;
        let count = |pragma| {
            transaction
                .prepare_cached(pragma)?
                .query_row([], |row| row.get::<_, u32>(0))
        };
        let used_pages =
            count("PRAGMA page_count")?.saturating_sub(count("PRAGMA freelist_count")?);
        transaction.commit()?;
        self.used_bytes = u64::from(used_pages) * PAGE_SIZE;
        Ok(())
    }

    /// Saves `settings` in the database file itself, because `oncegate doctor` cannot read the WAL
    /// of a store in use.
    pub(super) fn set_settings(&mut self, settings: Bytes) -> rusqlite::Result<()> {
        self.commit(|transaction| tables::set_settings(transaction, &settings))?;
        self.settings = Some(settings);
        self.checkpoint()
    }

    pub(super) fn checkpoint_if_due(&mut self) -> rusqlite::Result<()> {
        if wal_frames(&self.connection)? < CHECKPOINT_FRAMES {
            Ok(())
        } else {
            self.checkpoint()
        }
    }

    fn checkpoint(&mut self) -> rusqlite::Result<()> {
        self.restart_wal(self.generation.next())
    }

    /// Makes the database file complete without its WAL. Nothing may be committed afterwards.
    pub(super) fn detach_wal(&mut self) -> rusqlite::Result<()> {
        self.restart_wal(self.generation.with_needs_wal(false))?;
        self.connection.execute_batch("PRAGMA wal_checkpoint")
    }

    /// Copies the WAL into the database file, then starts a new WAL with `generation`. The
    /// checkpoint is never partial, because there is no other connection.
    fn restart_wal(&mut self, generation: Generation) -> rusqlite::Result<()> {
        self.connection.execute_batch("PRAGMA wal_checkpoint")?;
        self.generation = generation;
        self.connection
            .pragma_update(None, "user_version", generation.0)
    }

    /// Closes the database cleanly, which deletes the WAL.
    pub(super) fn close(mut self) -> rusqlite::Result<()> {
        // Saves the clock, so that idle time is not counted as downtime.
        self.commit(|_| Ok(()))?;
        self.detach_wal()?;
        self.connection
            .set_db_config(SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, false)
            .map(drop)
    }
}

/// Opens the database file for reading. SQLite takes no lock and does not open the WAL.
pub(super) fn connect_immutable(path: &Path) -> Result<Connection, FileError> {
    let path = path.canonicalize()?;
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

fn connect(files: &Files) -> Result<Connection, FileError> {
    if files.is_read_only {
        return connect_immutable(&files.path);
    }

    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    // SQLite gives some relative paths a special meaning, such as `:memory:`.
    let connection = Connection::open_with_flags(files.path.canonicalize()?, flags)?;
    // If the store is rejected, closing must not apply an existing WAL, but must delete an empty
    // one that was created.
    connection.set_db_config(
        SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE,
        !is_missing_or_empty(&files.wal_path)?,
    )?;
    connection.execute_batch(CONNECTION_SETTINGS)?;
    Ok(connection)
}

/// Writes the header of a new database. It is one page, so a killed process leaves either an empty
/// or a valid file.
fn create(files: &Files) -> Result<(), FileError> {
    let application_id = i32::from_be_bytes(APPLICATION_ID);
    let random = getrandom::u32().map_err(io::Error::other)?;
    let Generation(generation) = Generation(random.cast_signed()).with_needs_wal(false);
    Ok(connect(files)?.execute_batch(&format!(
        "PRAGMA page_size = {PAGE_SIZE};
         PRAGMA journal_mode = MEMORY;
         BEGIN;
         PRAGMA application_id = {application_id};
         PRAGMA user_version = {generation};
         COMMIT;
         PRAGMA journal_mode = WAL;"
    ))?)
}
