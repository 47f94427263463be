//! Opens, recovers, checkpoints and closes the SQLite database.
//!
//! Opening checks that the database and its write-ahead log (WAL) are complete and belong together.
//! A counter that both contain, the [`Generation`], links them.
//!
//! SQLite treats a missing WAL as empty, applies any WAL that it finds, and stops reading one at
//! the first damaged frame. Each of these would silently lose claims. The checks never write. For
//! the offsets they use, see <https://www.sqlite.org/fileformat.html>.

use std::{fs::File, io, os::unix::fs::FileExt, path::Path};

use bytes::Bytes;
use oncegate_core::idempotency::{RecordId, record::codec};
use rusqlite::{Connection, OpenFlags, config::DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE};

use super::{
    clock::{Clock, StartupTime},
    files::{FileError, Files, is_missing_or_empty},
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

const PAGE_SIZE: u64 = 4096;

/// SQLite's `application_id`: a fixed prefix, and the oldest format version that can use the file.
const APPLICATION_ID: [u8; 4] = [b'o', b'c', b'g', 1];

/// Larger databases are not scanned for damaged pages, because that would delay startup.
const MAX_SCANNED_BYTES: u64 = 64 << 20;

const WAL_MAGIC: [u8; 3] = [0x37, 0x7F, 0x06];
const WAL_HEADER_LEN: usize = 32;
const FRAME_HEADER_LEN: usize = 24;

/// Links a database to its WAL. Stored as SQLite's `user_version`.
///
/// Every WAL starts with a transaction that writes only the generation. The value in the database
/// file can therefore be compared with the value that SQLite reads through the WAL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Generation(i32);

impl Generation {
    /// The lowest bit is set from startup until a clean close.
    fn needs_wal(self) -> bool {
        self.0 & 1 == 1
    }

    fn with_needs_wal(self, needs_wal: bool) -> Self {
        Self(self.0 & !1 | i32::from(needs_wal))
    }

    /// The other bits count checkpoints, starting from a random number.
    pub(super) fn next(self) -> Self {
        Self(self.0.wrapping_add(2))
    }
}

/// The state of the database file without its WAL.
pub(super) struct Header {
    generation: Generation,
    expected_len: u64,
    len: u64,
}

/// Checks that `file` is a store in the current format, and that its WAL exists if it is needed.
/// Does not use SQLite.
pub(super) fn check_header(file: &File, wal: &Path) -> Result<Header, FileError> {
    let bytes = read_at::<100>(file, 0)?.ok_or(FileError::NotAStore)?;
    let field = |at: usize| [bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]];
    let (page_count, user_version, application_id) = (field(28), field(60), field(68));
    if !bytes.starts_with(b"SQLite format 3\0") || application_id[..3] != APPLICATION_ID[..3] {
        return Err(FileError::NotAStore);
    }
    if application_id != APPLICATION_ID {
        return Err(FileError::UnknownFormat(application_id[3]));
    }
    let header = Header {
        generation: Generation(i32::from_be_bytes(user_version)),
        expected_len: u64::from(u32::from_be_bytes(page_count)) * PAGE_SIZE,
        len: file.metadata()?.len(),
    };
    if is_missing_or_empty(wal)? {
        if header.generation.needs_wal() {
            return Err(FileError::MissingWal(wal.to_owned()));
        }
        header.check_length()?;
    }
    Ok(header)
}

impl Header {
    /// Checks the database together with its WAL, and returns the current generation.
    fn check_contents(&self, connection: &Connection, wal: &Path) -> Result<Generation, FileError> {
        let current = Generation(connection.pragma_query_one(None, "user_version")?);
        let needs_wal = self.generation.needs_wal();
        // A WAL in use is one generation ahead of the file. The two are also allowed to be equal,
        // as they are during a checkpoint. The length is not checked then, because the checkpoint
        // may not have extended the file yet.
        let is_wal_ahead = needs_wal && current.with_needs_wal(true) == self.generation.next();
        if is_wal_ahead {
            self.check_length()?;
        } else if current.with_needs_wal(needs_wal) != self.generation {
            return Err(FileError::WrongWal(wal.to_owned()));
        }
        if needs_wal && is_wal_damaged(&File::open(wal)?, wal_frames(connection)?)? {
            return Err(FileError::Damaged(format!(
                "its write-ahead log {} is corrupt",
                wal.display()
            )));
        }
        if self.len <= MAX_SCANNED_BYTES {
            let report: String =
                connection.query_row("PRAGMA integrity_check(1)", [], |row| row.get(0))?;
            if report != "ok" {
                return Err(FileError::Damaged(
                    report.lines().last().unwrap_or_default().to_owned(),
                ));
            }
        }
        Ok(current)
    }

    fn check_length(&self) -> Result<(), FileError> {
        if self.len < self.expected_len {
            return Err(FileError::Damaged(format!(
                "truncated to {} of {} bytes",
                self.len, self.expected_len
            )));
        }
        Ok(())
    }
}

/// Returns the number of committed frames in the WAL. A frame holds one page.
fn wal_frames(connection: &Connection) -> rusqlite::Result<u32> {
    connection
        .prepare_cached("PRAGMA wal_checkpoint(NOOP)")?
        .query_row([], |row| row.get(1))
}

/// Returns whether SQLite discarded acknowledged commits when it accepted only `valid_frames`. One
/// discarded commit can be the unacknowledged result of a power loss. Two cannot, because each is
/// synced before the next begins.
fn is_wal_damaged(wal: &File, valid_frames: u32) -> io::Result<bool> {
    let Some(header) = read_at::<WAL_HEADER_LEN>(wal, 0)?.filter(is_wal_header_valid) else {
        return Ok(true);
    };
    let mut discarded_commits = 0;
    for index in u64::from(valid_frames).. {
        let offset = WAL_HEADER_LEN as u64 + index * (FRAME_HEADER_LEN as u64 + PAGE_SIZE);
        let Some(frame) = read_at::<FRAME_HEADER_LEN>(wal, offset)? else {
            break;
        };
        // Frames from before the last checkpoint have a different salt.
        let (is_commit, has_current_salt) = (frame[4..8] != [0; 4], frame[8..16] == header[16..24]);
        discarded_commits += usize::from(is_commit && has_current_salt);
    }
    Ok(discarded_commits > 1)
}

/// Verifies the magic number and the checksum. SQLite ignores the whole WAL if either is wrong.
fn is_wal_header_valid(header: &[u8; WAL_HEADER_LEN]) -> bool {
    // The last bit of the magic number selects the byte order of the checksummed words.
    let decode = if header[3] & 1 == 1 {
        u32::from_be_bytes
    } else {
        u32::from_le_bytes
    };
    let (words, checksum) = header.as_chunks::<4>().0.split_at(6);
    let (mut first, mut second) = (0_u32, 0_u32);
    for pair in words.chunks_exact(2) {
        first = first.wrapping_add(decode(pair[0])).wrapping_add(second);
        second = second.wrapping_add(decode(pair[1])).wrapping_add(first);
    }
    header.starts_with(&WAL_MAGIC) && checksum == [first.to_be_bytes(), second.to_be_bytes()]
}

/// Returns `None` if the file is too short.
fn read_at<const N: usize>(file: &File, offset: u64) -> io::Result<Option<[u8; N]>> {
    let mut bytes = [0; N];
    match file.read_exact_at(&mut bytes, offset) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
        read => read.map(|()| Some(bytes)),
    }
}
