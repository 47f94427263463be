//! Opens, recovers, checkpoints and closes the SQLite database.
//!
//! A commit appends the changed pages to the write-ahead log (WAL), as one *frame* each. A
//! *checkpoint* copies them into the database file, after which the WAL starts again.
//!
//! SQLite does not notice if the WAL is missing, or belongs to another store. Each new WAL
//! therefore starts with a [`Generation`], stored as SQLite's `user_version`. Like any write, it
//! reaches the database file with the next copy. At startup, [`integrity`] checks its two parts:
//!
//! - A count of checkpoints shows whether the two files belong together.
//! - The flag `needs_wal` shows whether the database file is incomplete without its WAL. It is set
//!   by [`Database::attach_wal`], and cleared by [`Database::detach_wal`].

use std::{io, path::Path};

use bytes::Bytes;
use oncegate_core::idempotency::{StoreTime, record::codec};
use rusqlite::{Connection, OpenFlags, config::DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE};

use super::{
    clock::{Clock, StartupTime},
    files::{FileError, Files, is_missing_or_empty},
    generation::Generation,
    integrity::{self, APPLICATION_ID, PAGE_SIZE, wal_frames},
    tables::{self, Entry},
};

/// The length of the WAL that triggers a checkpoint, which is about 8 MiB. A longer WAL would need
/// fewer page writes per record, but operations wait for each checkpoint.
const CHECKPOINT_FRAMES: u32 = 2000;

const CONNECTION_SETTINGS: &str = "
    PRAGMA busy_timeout = 0;

    -- This avoids the -shm file, and the calls that lock the file for each transaction.
    PRAGMA locking_mode = EXCLUSIVE;

    -- Every commit is synced before it returns.
    PRAGMA synchronous = FULL;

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

/// An open database. Dropping it without [`Self::close`] writes nothing, like a crash.
pub(super) struct Database {
    pub(super) connection: Connection,
    /// This is declared after the connection, so that the lock is released last.
    pub(super) files: Files,
    /// The store's clock. Each commit saves its reading, for the next start.
    pub(super) clock: Clock,
    /// The stored ID settings, as a copy of the `settings` table.
    pub(super) settings: Option<Bytes>,
    /// The size of the pages in use, as of the last commit.
    pub(super) used_bytes: u64,
    /// The latest generation, which the database file may not have yet.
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
            // Reading the claims can still reveal damage, so it comes before the first write.
            let claims = tables::open_claims(&database.connection, now)?;
            database.attach_wal()?;
            database.mark_unknown(claims, now)?;
        } else {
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

    /// Starts a WAL, and sets `needs_wal` in the database file.
    fn attach_wal(&mut self) -> Result<(), FileError> {
        // From now on, only `close` may let SQLite delete the WAL.
        self.connection
            .set_db_config(SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true)?;
        self.connection.pragma_update(None, "journal_mode", "WAL")?;

        // The journal mode may have just changed, as it does for a copy made by `VACUUM INTO`.
        // Checkpoints then fail until a read has opened the WAL, so this reads an arbitrary value.
        self.connection
            .pragma_query_one::<i32>(None, "user_version")?;

        // The flag must be in the database file before any record is written to the WAL. Otherwise
        // a lost WAL would go unnoticed. The checkpoint copies it there.
        self.copy_wal()?;
        self.start_wal(self.generation.needing_wal())?;
        self.checkpoint()?;

        self.files.sync_and_track_wal()?;
        Ok(())
    }

    /// Replaces the previous process's `claims` with unknown outcomes.
    ///
    /// This needs no encryption key. Only responses and references are encrypted: a claim has no
    /// response, and its references are copied as they are.
    fn mark_unknown(&mut self, claims: Vec<Entry>, now: StoreTime) -> rusqlite::Result<()> {
        let mut unknown = Vec::new();
        for Entry { id, row } in claims {
            // A claim whose retention has ended has no `row`, and is deleted later. An unreadable
            // claim stays as it is, and blocks its key until its retention ends.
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

    /// Saves `settings` in the database file itself, because `oncegate doctor` cannot read the WAL
    /// of a store in use.
    pub(super) fn set_settings(&mut self, settings: Bytes) -> rusqlite::Result<()> {
        self.commit(|transaction| tables::set_settings(transaction, &settings))?;
        self.settings = Some(settings);
        self.checkpoint()
    }

    /// Makes a checkpoint if the WAL has reached [`CHECKPOINT_FRAMES`].
    pub(super) fn checkpoint_if_due(&mut self) -> rusqlite::Result<()> {
        if wal_frames(&self.connection)? >= CHECKPOINT_FRAMES {
            self.checkpoint()?;
        }
        Ok(())
    }

    /// Copies the WAL into the database file, and starts a new WAL with the next count.
    fn checkpoint(&mut self) -> rusqlite::Result<()> {
        self.copy_wal()?;
        self.start_wal(self.generation.next())
    }

    /// Copies the whole WAL into the database file. SQLite would stop early only for the sake of
    /// another connection, and there is none.
    fn copy_wal(&self) -> rusqlite::Result<()> {
        self.connection.execute_batch("PRAGMA wal_checkpoint")
    }

    /// Writes `generation` as the first commit of a new WAL. Call this right after
    /// [`Self::copy_wal`], when SQLite writes the WAL from its beginning again.
    fn start_wal(&mut self, generation: Generation) -> rusqlite::Result<()> {
        self.generation = generation;
        self.connection
            .pragma_update(None, "user_version", generation.to_user_version())
    }

    /// Makes the database file complete without its WAL. Nothing may be committed afterwards.
    pub(super) fn detach_wal(&mut self) -> rusqlite::Result<()> {
        // The first copy moves the records into the file, and the second one clears `needs_wal`.
        self.copy_wal()?;
        self.start_wal(self.generation.self_contained())?;
        self.copy_wal()
    }

    /// Closes the database cleanly, which deletes the WAL.
    pub(super) fn close(mut self) -> rusqlite::Result<()> {
        // An empty commit saves the clock, so that idle time is not counted as downtime.
        self.commit(|_| Ok(()))?;
        self.detach_wal()?;

        // SQLite deletes the WAL only if it may make a checkpoint when the connection is dropped.
        self.connection
            .set_db_config(SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, false)?;
        Ok(())
    }
}

/// Writes the header of a new database. It is one page, so a killed process leaves either an empty
/// or a valid file.
fn create(files: &Files) -> Result<(), FileError> {
    let application_id = i32::from_be_bytes(APPLICATION_ID);
    let random = getrandom::u32().map_err(io::Error::other)?;
    // The count of checkpoints starts at a random number, so that the WAL of another store does not
    // match this one.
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

fn connect(files: &Files) -> Result<Connection, FileError> {
    if files.is_read_only {
        return connect_immutable(&files.path);
    }

    // SQLite gives some relative paths a special meaning, such as `:memory:`.
    let path = files.path.canonicalize()?;
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let connection = Connection::open_with_flags(path, flags)?;

    // By default, closing a connection copies the WAL into the database file and deletes it. If the
    // checks reject the store, its files must stay as they are, so that is turned off if a WAL
    // exists. Otherwise it stays on, to delete the empty WAL that this connection creates.
    let has_wal = !is_missing_or_empty(&files.wal_path)?;
    connection.set_db_config(SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, has_wal)?;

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

/// Runs a `pragma` that returns one number.
fn query_count(connection: &Connection, pragma: &str) -> rusqlite::Result<u32> {
    connection
        .prepare_cached(pragma)?
        .query_row([], |columns| columns.get(0))
}
