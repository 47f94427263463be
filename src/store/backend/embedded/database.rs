//! Opens, recovers, checkpoints and closes the SQLite database.

use std::{io, path::Path};

use bytes::Bytes;
use oncegate_core::idempotency::{StoreTime, record::codec};
use rusqlite::{Connection, ffi};

use super::{
    clock::{Clock, StartupTime},
    connection::{OnClose, connect, set_on_close},
    error::FileError,
    files::{Files, is_missing_or_empty},
    generation::Generation,
    integrity::{self, APPLICATION_ID, PAGE_SIZE},
    tables::{self, Entry},
};

/// The length of the WAL that triggers a checkpoint, which is about 8 MiB. A longer WAL would need
/// fewer page writes per record, but operations wait for each checkpoint.
const CHECKPOINT_FRAMES: u32 = 2000;

/// An open database. Dropping it without [`Self::close`] writes nothing, like a crash.
pub(super) struct Database {
    pub(super) connection: Connection,
    /// This is declared after the connection, so that the lock is released last.
    pub(super) files: Files,
    /// The store's clock. Each commit saves its reading, for the next start.
    pub(super) clock: Clock,
    /// The stored ID settings, as a copy of the `settings` table.
    pub(super) settings: Option<Bytes>,
    /// The size of the pages in use, as of the last commit. It is zero before the first one.
    pub(super) used_bytes: u64,
    /// The latest generation. It reaches the database file only when the current WAL is copied.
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
        let now = database.clock.now();
        if tables::exist(&database.connection)? {
            // Reading the claims can still reveal damage, so it comes before `attach_wal`, which
            // makes the first write.
            let claims = tables::open_claims(&database.connection, now)?;
            database.attach_wal()?;
            database.mark_unknown(claims, now)?;
        } else {
            // The store is new, or its creation was interrupted.
            database.attach_wal()?;
            database.commit(|transaction| transaction.execute_batch(tables::SCHEMA))?;
        }
        Ok(database)
    }

    /// Opens the database without writing to it. Returns `None` if there is none, or its creation
    /// was interrupted.
    pub(super) fn open_existing(path: &Path) -> Result<Option<Self>, FileError> {
        if is_missing_or_empty(path)? {
            return Ok(None);
        }

        let files = Files::lock_for_reading(path)?;
        let database = Self::load(files, StartupTime::current())?;
        if !tables::exist(&database.connection)? {
            return Ok(None);
        }
        Ok(Some(database))
    }

    /// Checks the files, and reads the clock and the settings.
    fn load(files: Files, startup: StartupTime) -> Result<Self, FileError> {
        let header = integrity::check_header(&files.database, &files.wal_path)?;
        let connection = connect(&files)?;
        let generation = header.check_contents(&connection, &files.wal_path)?;

        let mut last_commit = None;
        let mut settings = None;
        if tables::exist(&connection)? {
            last_commit = Some(tables::clock(&connection)?);
            settings = tables::settings(&connection)?;
        }

        Ok(Self {
            connection,
            files,
            clock: Clock::new(startup, last_commit),
            settings,
            used_bytes: 0,
            generation,
        })
    }

    /// Prepares the database for commits: sets `needs_wal` in the database file, and starts a WAL.
    fn attach_wal(&mut self) -> Result<(), FileError> {
        // From now on, only `close` may delete the WAL.
        set_on_close(&self.connection, OnClose::KeepWal)?;
        self.enter_wal_mode()?;

        // The flag must be in the database file before any record is written to the WAL. Otherwise
        // a lost WAL would go unnoticed.
        self.set_generation_in_file(self.generation.needing_wal())?;
        // That has copied the WAL, so a new one starts, as after any checkpoint.
        self.start_wal(self.generation.next())?;

        self.files.sync_and_track_wal()?;
        Ok(())
    }

    /// Switches to WAL mode. A backup made by `VACUUM INTO` is not in that mode yet.
    fn enter_wal_mode(&self) -> rusqlite::Result<()> {
        self.connection.pragma_update(None, "journal_mode", "WAL")?;

        // After a switch, copying the WAL fails until a read has opened it. Any read will do.
        self.connection
            .pragma_query_one::<i32>(None, "user_version")?;
        Ok(())
    }

    /// Brings all earlier commits, and then `generation`, into the database file.
    ///
    /// A generation must be the first commit of a WAL, so the old WAL is copied before it is
    /// written. Like any commit, it then reaches the database file only with another copy.
    fn set_generation_in_file(&mut self, generation: Generation) -> rusqlite::Result<()> {
        self.copy_wal()?;
        self.start_wal(generation)?;
        self.copy_wal()
    }

    /// Copies the whole WAL into the database file. SQLite would stop early only for the sake of
    /// another connection, and there is none.
    fn copy_wal(&self) -> rusqlite::Result<()> {
        self.connection.execute_batch("PRAGMA wal_checkpoint")
    }

    /// Starts a new WAL, with `generation` as its first commit. This must directly follow
    /// [`Self::copy_wal`], because the first commit after a complete copy restarts the WAL.
    fn start_wal(&mut self, generation: Generation) -> rusqlite::Result<()> {
        self.connection
            .pragma_update(None, "user_version", generation.to_user_version())?;
        self.generation = generation;
        Ok(())
    }

    /// Replaces the previous process's `claims` with unknown outcomes.
    ///
    /// This needs no encryption key. Only responses and references are encrypted: a claim has no
    /// response, and its references are copied as they are.
    fn mark_unknown(&mut self, claims: Vec<Entry>, now: StoreTime) -> rusqlite::Result<()> {
        let mut unknown = Vec::new();
        for Entry { id, row } in claims {
            // Two kinds of claim are skipped. One whose retention has ended has no `row`, and is
            // deleted later. An unreadable one blocks its key until its retention ends.
            if let Some(row) = row
                && let Ok(claim) = codec::decode(&id, &row.bytes)
            {
                let replacement = codec::encode(&id, &claim.with_lease_expired());
                unknown.push((id, replacement));
            }
        }

        self.commit(|transaction| {
            for (id, row) in &unknown {
                tables::put(transaction, id, row, now)?;
            }
            Ok(())
        })?;

        if !unknown.is_empty() {
            tracing::warn!(
                claims = unknown.len(),
                "requests were in flight when the previous process stopped; their outcome is \
                 unknown, and they will not execute again unless their route allows it"
            );
        }
        Ok(())
    }

    /// Runs `write` in a transaction that also saves the clock. On success the changes are durable.
    pub(super) fn commit(
        &mut self,
        write: impl FnOnce(&Connection) -> rusqlite::Result<()>,
    ) -> rusqlite::Result<()> {
        let transaction = self.connection.transaction()?;
        write(&transaction)?;
        tables::set_clock(&transaction, self.clock.sample())?;

        let all_pages = query_count(&transaction, "PRAGMA page_count")?;
        let free_pages = query_count(&transaction, "PRAGMA freelist_count")?;
        let used_pages = all_pages.saturating_sub(free_pages);

        transaction.commit()?;
        self.used_bytes = u64::from(used_pages) * PAGE_SIZE;
        Ok(())
    }

    /// Commits the ID settings. A checkpoint follows, because `oncegate doctor` reads only the
    /// database file of a store that is in use.
    pub(super) fn set_settings(&mut self, settings: Bytes) -> rusqlite::Result<()> {
        self.commit(|transaction| tables::set_settings(transaction, &settings))?;
        self.settings = Some(settings);
        self.checkpoint()
    }

    pub(super) fn checkpoint_if_due(&mut self) -> rusqlite::Result<()> {
        if integrity::accepted_frames(&self.connection)? >= CHECKPOINT_FRAMES {
            self.checkpoint()?;
        }
        Ok(())
    }

    /// Copies the WAL into the database file, and starts a new WAL with the next count. It can be
    /// repeated after a [lack of space](Self::lacked_space).
    pub(super) fn checkpoint(&mut self) -> rusqlite::Result<()> {
        self.copy_wal()?;
        self.start_wal(self.generation.next())
    }

    /// Returns whether the `error` of the call that has just failed means only that the disk or a
    /// quota is full. That call has then committed nothing, and has lost no earlier commit:
    ///
    /// - A transaction is committed by its last write to the WAL, so a failed write precedes the
    ///   commit (`walFrames` in SQLite's `wal.c`).
    /// - A checkpoint keeps the WAL until all of it is copied and synced (`walCheckpoint`).
    /// - A failed sync is `SQLITE_IOERR_FSYNC`, even if it lacked space (`unixSync`).
    pub(super) fn lacked_space(&self, error: &rusqlite::Error) -> bool {
        let is_full = match error.sqlite_error().map(|error| error.extended_code.get()) {
            Some(ffi::SQLITE_FULL) => true,
            // SQLite has no code for `EDQUOT`. Its `sqlite3_system_errno` also reads `errno`.
            Some(ffi::SQLITE_IOERR_WRITE) => {
                io::Error::last_os_error().kind() == io::ErrorKind::QuotaExceeded
            }
            Some(_) | None => false,
        };

        let is_rolled_back = self.connection.is_autocommit();
        is_full && is_rolled_back
    }

    /// Makes the database file complete without its WAL. Nothing may be committed afterwards.
    pub(super) fn detach_wal(&mut self) -> rusqlite::Result<()> {
        self.set_generation_in_file(self.generation.self_contained())
    }

    /// Closes the database cleanly, which deletes the WAL.
    pub(super) fn close(mut self) -> rusqlite::Result<()> {
        // The next start measures the downtime from the clock reading of the last commit. This
        // empty commit saves a current one.
        self.commit(|_| Ok(()))?;
        self.detach_wal()?;
        set_on_close(&self.connection, OnClose::MergeAndDeleteWal)
    }
}

/// Writes the header of a new database file. It is one page, so a killed process leaves the file
/// either empty or valid. WAL mode is turned on last, so that the header does not go to a WAL.
fn create(files: &Files) -> Result<(), FileError> {
    let application_id = i32::from_be_bytes(APPLICATION_ID);
    let random = getrandom::u32().map_err(io::Error::other)?;
    let generation = Generation::from_user_version(random.cast_signed()).self_contained();
    let user_version = generation.to_user_version();

    let connection = connect(files)?;
    connection.execute_batch(&format!(
        "PRAGMA page_size = {PAGE_SIZE};
         PRAGMA journal_mode = MEMORY;
         BEGIN;
         PRAGMA application_id = {application_id};
         PRAGMA user_version = {user_version};
         COMMIT;
         PRAGMA journal_mode = WAL;"
    ))?;
    Ok(())
}

/// Runs a `pragma` that returns one number.
fn query_count(connection: &Connection, pragma: &str) -> rusqlite::Result<u32> {
    connection
        .prepare_cached(pragma)?
        .query_row([], |columns| columns.get(0))
}
